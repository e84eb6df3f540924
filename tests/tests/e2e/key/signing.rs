//! Rotating the signing key with `keygen`. The `year` scenario covers the installed hosts.

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;

use crate::one_member_cluster;

#[test]
fn keys_directory_verifies_each_key_until_it_is_retired_or_dropped() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let dir = backup.path("rotated");
    let keygen =
        |flags: &[&str]| backup.run(&[&["keygen", "--dir", &dir, "-o", "json"], flags].concat());
    let public_key = |flags| keygen(flags).assert_ok().json()["signing_public_key"].take();
    let save = |key: &str| {
        let key = format!("{dir}/{key}");
        backup.run(&["snapshot", "save", "--signing-key", &key]).assert_ok();
        backup.snapshot_ids().into_iter().max().unwrap()
    };
    let is_trusted = |id: &String| {
        let key = format!("{dir}/signing.pub");
        backup.run(&["verify", id, "--level=manifest", "--public-key", &key, "--warnings-ok"]).code
            == 0
    };
    let other_keys =
        || ["identity.txt", "drill.key"].map(|it| fs::read(format!("{dir}/{it}")).unwrap());

    let first = public_key(&[]);
    let (unchanged, before) = (other_keys(), save("signing.key"));
    keygen(&["--rotate-signing-key"]).assert_ok();
    let (in_overlap, second) = (save("signing.key.previous"), save("signing.key"));
    wait_for_next_second();
    let current = public_key(&["--rotate-signing-key", "--overlap", "1s"]);
    wait_for_next_second();
    let snapshots = [before, in_overlap, second, save("signing.key.previous"), save("signing.key")];
    assert_eq!(snapshots.each_ref().map(is_trusted), [true, true, true, false, true]);

    keygen(&["--drop-key", current.as_str().unwrap()]).assert_code(12);
    keygen(&["--drop-key", first.as_str().unwrap()]).assert_ok();
    assert_eq!(snapshots.each_ref().map(is_trusted), [false, false, true, false, true]);
    assert_eq!(other_keys(), unchanged);
}
