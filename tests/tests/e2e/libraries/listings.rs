//! Ranged listings are complete although SeaweedFS skips a directory that the offset names.

use chrono::{DateTime, TimeDelta};
use etcdr_repository::{Lineage, ListingScope, Repository, StoreOptions, layout};
use etcdr_schemas::ClusterName;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::memory_bucket::{self, MemoryBucket, Object};
use serde_json::json;

#[tokio::test]
async fn listing_includes_the_directory_at_which_it_starts() {
    let bucket = MemoryBucket::start();
    let _backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
    let variables = bucket.env().into_iter().map(|(name, value)| (name.into(), value)).collect();
    let options = StoreOptions { variables, ..StoreOptions::default() };
    let repository =
        Repository::open(&memory_bucket::URL.parse().unwrap(), &options).await.unwrap();

    let now = DateTime::from_timestamp(1_800_000_000, 0).unwrap();
    let lineage = Lineage { name: ClusterName::default(), cluster_id: None };
    let lock = json!({ "stage": "working", "instance": "a", "agent": "a", "written_at": now });
    for key in [
        layout::staging(&lineage.name, now, 0),
        layout::claim(&lineage, "daily", now - TimeDelta::days(3), 0),
        layout::claim(&lineage, "daily", now, 0),
    ] {
        let object = Object { bytes: lock.to_string().into(), modified: now };
        bucket.contents().objects.insert(key.into(), object);
    }

    let objects = repository.list_objects(&lineage.name, ListingScope::Snapshots).await.unwrap();
    let locks = repository.recent_open_claims(&lineage, "daily", 9, now).await.unwrap();
    assert_eq!((objects.images.len(), locks.len()), (1, 2));
}
