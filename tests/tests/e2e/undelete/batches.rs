//! `undelete` writes many keys in few transactions, within the limits of the target.

use std::fmt::Write as _;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::versions;
use serde_json::json;

use super::incidents::undelete;
use super::safety::put_object;

fn start_cluster(backup: &mut BackupFixture, flag: &str) -> Cluster {
    let settings = ClusterSettings { server_args: vec![flag.into()], ..ClusterSettings::default() };
    let cluster =
        Cluster::with_settings(versions::newest(), 1, &backup.dir().join("live"), settings);
    backup.use_cluster(&cluster);
    cluster.put("/marker", "1");
    cluster
}

#[test]
fn plain_keys_share_revisions_and_objects_of_one_kind_do_not() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup, "--max-txn-ops=40");
    for group in 0..8 {
        let mut script = "\n".to_owned();
        for number in 0..32 {
            writeln!(script, "put /app/{group}/{number} v").unwrap();
        }
        cluster.ctl_with_stdin(&["txn"], (script + "\n\n").as_bytes());
    }
    for path in ["secrets/a/x", "secrets/a/y", "secrets/a/z"] {
        put_object(&cluster, path, json!({}));
    }
    backup.save();

    // etcd rejects 128 and 64 operations, and takes 32.
    for (prefix, keys, revisions) in [("/app/", 256, 8), ("/registry/", 3, 3)] {
        cluster.ctl(&["del", prefix, "--prefix"]);
        let before = cluster.revision();
        undelete(&backup, &format!("latest {prefix} --prefix")).assert_ok();
        assert_eq!(cluster.ctl_json(&["get", prefix, "--prefix"])["count"], keys);
        assert_eq!(cluster.revision() - before, revisions, "{prefix}");
    }
}

#[test]
#[ignore = "extended: 70 MiB of values"]
fn a_large_deletion_is_undone_only_if_it_fits_the_quota() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup, &format!("--quota-backend-bytes={}", 130 << 20));
    for number in 0..70 {
        cluster.put(&format!("/app/{number}"), vec![b'x'; 1 << 20]);
    }
    backup.save();
    cluster.ctl(&["del", "/app/", "--prefix"]);

    let revision = cluster.revision();
    undelete(&backup, "/app/ --prefix").assert_code(1).assert_stderr("quota");
    assert_eq!(cluster.revision(), revision);

    cluster.put("/marker", "2");
    cluster.ctl(&["compact", "--physical", &cluster.revision().to_string()]);
    cluster.ctl(&["defrag"]);
    undelete(&backup, "/app/ --prefix").assert_ok();
    assert_eq!(cluster.ctl_json(&["get", "/app/", "--prefix", "--keys-only"])["count"], 70);
    // The values are too large for one response.
    undelete(&backup, "latest /app/ --prefix").assert_code(3);
}
