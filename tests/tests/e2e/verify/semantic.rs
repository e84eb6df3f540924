//! `verify --level semantic` on a snapshot of a live member and on a snapshot file.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::versions::EtcdVersion;
use etcdr_tests::wording::wording;
use etcdr_tests::{test_each_version, versions, workload};

use crate::reported_hash_kv;

fn snapshot_hash_matches_live_cluster(version: &EtcdVersion) {
    let mut backup = BackupFixture::new();
    let cluster = Cluster::new(version, 1, &PathBuf::from(backup.path("live")));
    let load = workload::write(&cluster, 11, 8);
    backup.use_cluster(&cluster);
    backup.save();

    let report = backup.run_json(&["verify", "latest", "--level", "semantic"]);
    assert_eq!(report["ok"], true, "{report}");
    let contents = &report["contents"];
    assert_eq!(contents["hash_kv_matches"], true, "{report}");
    assert_eq!(reported_hash_kv(contents), cluster.hash_kv(load.revision)[0]);
    let live_keys = etcdr_tests::oracle::keys_at(&cluster, None).len();
    assert_eq!(contents["live"]["keys"], live_keys, "{contents}");
    assert_eq!(contents["leases"]["count"], 3, "{contents}");
    assert_eq!(contents["leases"]["dangling_keys"], 0, "{contents}");
}
test_each_version!(snapshot_hash_matches_live_cluster);

#[test]
fn file_contents_are_reported_as_text_and_json() {
    let source = SourceSnapshot::for_version(versions::newest());
    let backup = BackupFixture::without_repository();
    let file = source.file.display().to_string();

    let output = backup.run(&["verify", "--file", &file, "--level", "semantic"]).assert_ok();
    let text = output.stdout_text();
    assert!(
        text.contains(wording("verify.level-passed"))
            && text.contains(wording("verify.resources-heading")),
        "{text}"
    );

    let report = backup.run_json(&["verify", "--file", &file, "--level", "semantic"]);
    assert_eq!(reported_hash_kv(&report["contents"]), source.hash_kv);
    assert_eq!(report["contents"]["hash_kv_matches"], serde_json::Value::Null);
}
