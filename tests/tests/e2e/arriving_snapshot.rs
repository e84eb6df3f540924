//! A snapshot that is saved while a command runs does not change what `latest` means to it.

use std::collections::BTreeMap;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::memory_bucket::{self, MemoryBucket};
use etcdr_tests::versions;
use serde_json::Value;

/// A bucket with three snapshots.
struct Snapshots {
    backup: BackupFixture,
    bucket: MemoryBucket,
    ids: [String; 3],
}

impl Snapshots {
    fn save() -> Self {
        let bucket = MemoryBucket::start();
        let mut backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
        let cluster = Cluster::new(versions::newest(), 1, &backup.dir().join("live"));
        backup.use_cluster(&cluster);
        let ids = ["a", "b", "c"].map(|key| {
            cluster.put(key, "value");
            backup.save()
        });
        backup.unset_env("ETCDCTL_ENDPOINTS");
        backup.set_env("ETCD_BIN_DIR", versions::newest().dir.to_str().unwrap());
        Self { backup, bucket, ids }
    }

    /// Runs a command on a new host. The last snapshot appears after that many `listings` of the
    /// snapshots. Returns the report, and the number of listings in all.
    fn run(&mut self, line: &str, listings: usize) -> (Value, usize) {
        let mut contents = self.bucket.contents();
        let last: BTreeMap<_, _> =
            contents.objects.extract_if(.., |key, _| key.contains(&self.ids[2])).collect();
        contents.arriving.0 = listings;
        contents.arriving.1.extend(last);
        contents.log.clear();
        drop(contents);

        let host = tempfile::tempdir().unwrap();
        let dir = host.path().to_str().unwrap();
        self.backup.set_env("XDG_STATE_HOME", dir);
        let line = format!("{} -o json", line.replace("DIR", dir));
        let output = self.backup.run(&line.split(' ').collect::<Vec<_>>());
        assert!(matches!(output.code, 0 | 3), "`{line}`, {listings} listings: {output:?}");
        let report = serde_json::from_slice(&output.stdout).unwrap();
        (report, self.bucket.contents().snapshot_listings())
    }

    /// Returns the reports of `line` if the last snapshot appears after each listing in turn.
    fn reports(&mut self, line: &str) -> Vec<Value> {
        let (_, listings) = self.run(line, usize::MAX);
        assert!(listings > 0, "{line}");
        (1..=listings).map(|listings| self.run(line, listings).0).collect()
    }
}

#[test]
fn drill_keeps_to_one_snapshot() {
    let mut snapshots = Snapshots::save();
    for line in ["drill latest", "drill latest --scenario corrupt-latest"] {
        for report in snapshots.reports(line) {
            assert_eq!(report["verdict"], "proven", "{report:#}");
        }
    }
}

#[test]
fn fallback_blames_only_the_snapshot_that_it_has_read() {
    let mut snapshots = Snapshots::save();
    let [first, corrupt, last] = snapshots.ids.clone();
    for (key, object) in &mut snapshots.bucket.contents().objects {
        if key.contains(&format!("/images/{corrupt}")) {
            object.bytes = vec![0; object.bytes.len()].into();
        }
    }

    let line = "restore latest --snapshot-only --fallback --name m --data-dir DIR/data";
    for report in snapshots.reports(line) {
        let text = report.to_string();
        assert!(text.contains(&format!("{corrupt} is corrupt; restoring {first}")), "{text}");
        assert!(!text.contains(&format!("{last} is corrupt")), "{text}");
    }
}
