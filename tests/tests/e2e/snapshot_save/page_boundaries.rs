//! Saves and imports of a database in which a page ends within the key of the newest record.

use std::fs;

use etcdr_restore_engine::mvcc::RowKey;
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_tests::backup::BackupFixture;

use crate::one_member_cluster;

#[test]
fn snapshot_has_the_revision_of_a_key_that_crosses_the_end_of_a_page() {
    const NEWEST: Revision = Revision(3);

    // The length of the second etcd key is encoded as an underscore, so that the bytes at the start
    // of the next page are a valid revision too.
    for (bytes_in_page, key) in [(8, "/b".to_owned()), (10, "/".repeat(95))] {
        let mut backup = BackupFixture::new();
        let cluster = one_member_cluster(&mut backup);
        cluster.ctl(&["put", "/a", &"0".repeat(4018 - bytes_in_page)]);
        cluster.put(&key, "small");

        let file = backup.path("plain.db");
        cluster.ctl(&["snapshot", "save", &file]);
        let row_key = RowKey::put(NEWEST, 0).encode();
        let bytes = fs::read(&file).unwrap();
        let offset = bytes.windows(RowKey::LEN).position(|window| window == row_key).unwrap();
        assert_eq!(offset % 4096, 4096 - bytes_in_page, "etcd has arranged the leaf differently");

        backup.run(&["snapshot", "save"]).assert_ok();
        backup.run(&["snapshot", "import", &file, "--cluster", "imported"]).assert_ok();
        for name in ["default", "imported"] {
            let list = backup.run_json(&["snapshot", "list", "--cluster", name]);
            let id: SnapshotId = list["snapshots"][0]["id"].as_str().unwrap().parse().unwrap();
            assert_eq!(id.revision(), NEWEST, "{name}");
        }
    }
}
