//! Tests that the deletion log stays short where agents delete expired changes and nobody prunes.

use chrono::TimeDelta;
use etcdr_repository::{Repository, StoreOptions, sign};
use etcdr_schemas::ledger::LedgerChanges;
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterId, ClusterName, Revision};
use etcdr_setup::settings::Settings;
use etcdr_upkeep::prune::delete_expired_changes;

use crate::support::{AgeKeys, test_repository_info, time_at_hour};

#[tokio::test(flavor = "multi_thread")]
async fn agent_merges_the_pages_that_its_hourly_deletions_leave() {
    let dir = tempfile::tempdir().unwrap();
    let mut settings = Settings::default();
    settings.config.repository.url = format!("file://{}", dir.path().display());
    let location = settings.config.repository.url.parse().unwrap();
    let info = test_repository_info(&AgeKeys::new());
    let repository = Repository::init(&location, &StoreOptions::default(), info).await.unwrap();

    let keys = tempfile::tempdir().unwrap();
    let pair = sign::generate().unwrap();
    let write_key = |name: &str, text: &str| {
        std::fs::write(keys.path().join(name), text).unwrap();
        Some(keys.path().join(name).display().to_string())
    };
    settings.config.repository.signing_key = write_key("signing.key", &pair.secret_file);
    settings.config.repository.public_key = write_key("signing.pub", &pair.public_file);
    let repository = repository
        .with_signer(settings.signing_key().unwrap())
        .with_public_key(settings.public_key().unwrap().unwrap());

    let cluster = ClusterName::default();
    let timeline = TimelineId { cluster_id: ClusterId(7), number: 0 };
    let start = time_at_hour(0);
    for hour in 1..=72 {
        let (until, noted_at) = (Revision(hour), start + TimeDelta::hours(hour));
        let changes = LedgerChanges { timeline, until, noted_at, extra: serde_json::Map::new() };
        assert!(repository.record_old_changes(&cluster, changes).await.unwrap());
    }
    let pages = || {
        let entries = dir.path().join("default/pruned").read_dir().unwrap();
        let paths = entries.map(|entry| entry.unwrap().path());
        paths
            .filter(|path| path.extension().unwrap() == "json")
            .collect::<std::collections::BTreeSet<_>>()
    };
    for (hour, page) in (1..).zip(pages()) {
        let stored_at = start + TimeDelta::hours(hour);
        std::fs::File::open(page).unwrap().set_modified(stored_at.into()).unwrap();
    }

    let mut ambiguous = settings.clone();
    ambiguous.config.stream.keep = "6m".parse().unwrap();
    delete_expired_changes(&ambiguous, start + TimeDelta::hours(72)).await;
    assert_eq!(pages().len(), 72, "an ambiguous period deletes nothing");
    let mut keyless = settings.clone();
    keyless.config.repository.signing_key = None;
    delete_expired_changes(&keyless, start + TimeDelta::hours(72)).await;
    assert_eq!(pages().len(), 72, "an agent without the signing key deletes nothing");

    delete_expired_changes(&settings, start + TimeDelta::hours(72)).await;

    assert!(pages().len() <= 25, "only the last day's pages and a merged one: {:?}", pages());
    let log = repository.ledger(&cluster).await.unwrap();
    assert_eq!(log.changes_until(timeline), Some(Revision(72)));
}
