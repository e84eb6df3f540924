//! `etcdr key list` accounts for every backup, because operators discard keys by it.

use std::fs;

use crate::compatibility::{WITH_HOST_FILES, open_archived_repository};

#[test]
fn backup_that_cannot_be_read_is_named_and_never_omitted() {
    let backup = open_archived_repository(&WITH_HOST_FILES);
    let list = |flags: &[&str]| backup.run(&[&["key", "list", "-o", "json"], flags].concat());
    let intact = list(&[]).assert_ok().json()["recipients"].take();
    assert!(intact[0]["snapshots"] == 3 && intact[0]["segments"].as_u64() > Some(0), "{intact}");

    backup.run(&["keygen", "--dir", "other"]).assert_ok();
    let untrusted = list(&["--public-key", "other/signing.pub"]).assert_code(3).json();
    assert_eq!(untrusted["recipients"][0]["snapshots"], 3);

    for part in ["/manifests/", ".seg."] {
        let key = backup.object_keys().into_iter().find(|key| key.contains(part)).unwrap();
        let bytes = fs::read(backup.object_path(&key)).unwrap();
        fs::write(backup.object_path(&key), "{").unwrap();
        let report = list(&[]).assert_code(3).json();
        assert!(report["warnings"][0].as_str().unwrap().contains(&key), "{report}");
        fs::write(backup.object_path(&key), bytes).unwrap();
    }
}
