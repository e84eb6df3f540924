//! Tests that the deletion log distinguishes deliberately deleted snapshots from lost ones.
//!
//! The tests prune, remove, replace and restore manifests and forge log pages. After each change,
//! they check the links of the manifest chain.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI64, Ordering};

use chrono::{DateTime, Duration, Utc};
use etcdr_repository::inventory::ManifestEntry;
use etcdr_repository::{
    Chain, Error, Inventory, Location, PublicKey, RecordedDeletions, Repository, SigningKey,
    StoreOptions, SweepOptions, layout, sign,
};
use etcdr_schemas::ledger::{LedgerChanges, LedgerEntry, LedgerPage, MAX_PAGE_BYTES};
use etcdr_schemas::report::{PruneOutcome, SweptKind};
use etcdr_schemas::stream::{STREAM_FORMAT, TimelineId, TimelineRecord};
use etcdr_schemas::{ClusterId, ClusterName, Revision, Sha256Digest, SnapshotId};
use object_store::path::Path;

use crate::support::{
    AgeKeys, compressible_bytes, id_at_hour, save, test_repository_info, test_seal_options,
    time_at_hour,
};

/// A repository on disk with one snapshot for each hour in a range.
struct Fixture {
    repository: Repository,
    root: PathBuf,
    prune_runs: AtomicI64,
    _dir: tempfile::TempDir,
}

impl Fixture {
    async fn new(hours: Range<u32>) -> Self {
        let keys = AgeKeys::new();
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("repository");
        let location = Location::directory(root.clone());
        let created =
            Repository::init(&location, &StoreOptions::default(), test_repository_info(&keys))
                .await;
        let repository = created.unwrap();
        for hour in hours {
            save(&repository, hour, &compressible_bytes(5_000), test_seal_options(&keys), None)
                .await
                .unwrap();
        }
        Self { repository, root, prune_runs: AtomicI64::new(0), _dir: dir }
    }

    fn file_path(&self, key: &Path) -> PathBuf {
        self.root.join(key.as_ref())
    }

    fn get(&self, key: &Path) -> Vec<u8> {
        std::fs::read(self.file_path(key)).unwrap()
    }

    fn put(&self, key: &Path, bytes: &[u8]) {
        std::fs::create_dir_all(self.file_path(key).parent().unwrap()).unwrap();
        std::fs::write(self.file_path(key), bytes).unwrap();
    }

    fn remove(&self, key: &Path) {
        std::fs::remove_file(self.file_path(key)).unwrap();
    }

    /// Removes a manifest without recording the deletion.
    fn lose_manifest(&self, hour: u32) {
        self.remove(&layout::manifest(&cluster(), &id_at_hour(hour)));
    }

    /// Records `deletions` in the deletion log. Each call uses a later time, as real prune runs do.
    async fn record(
        &self,
        inventory: &Inventory,
        deletions: Vec<(SnapshotId, String)>,
    ) -> RecordedDeletions {
        let now = far_future() + Duration::seconds(self.prune_runs.fetch_add(1, Ordering::Relaxed));
        self.repository.record_pruned(&cluster(), inventory, deletions, None, now).await.unwrap()
    }

    async fn delete(&self, hour: u32, recorded: &RecordedDeletions) -> PruneOutcome {
        let cluster = cluster();
        let id = id_at_hour(hour);
        self.repository.delete_snapshot(&cluster, &id, recorded, far_future(), true).await.unwrap()
    }

    /// Deletes the snapshots for `hours` in one prune run, without garbage collection.
    async fn prune(&self, hours: &[u32]) {
        let inventory = self.repository.inventory(&cluster()).await.unwrap();
        let deletions =
            hours.iter().map(|hour| (id_at_hour(*hour), "unneeded".to_owned())).collect();
        let recorded = self.record(&inventory, deletions).await;
        for hour in hours {
            assert_eq!(self.delete(*hour, &recorded).await, PruneOutcome::Deleted);
        }
    }

    async fn chain(&self, hour: u32) -> Chain {
        let loaded = self.repository.manifest(&cluster(), &id_at_hour(hour)).await.unwrap();
        self.repository.chain(&loaded).await.unwrap()
    }

    /// Asserts that `chain` is broken, and returns the number of unusable log pages.
    #[track_caller]
    fn assert_broken(chain: &Chain) -> usize {
        match chain {
            Chain::Broken { unusable_pages } => unusable_pages.len(),
            other => panic!("not broken: {other:?}"),
        }
    }

    /// Runs garbage collection with the grace period `age`. Returns the number of log pages
    /// removed.
    async fn sweep(&self, age: Duration) -> usize {
        let inventory = self.repository.inventory(&cluster()).await.unwrap();
        let sweep_options = SweepOptions { now: far_future(), age, dry_run: false };
        let swept = self.repository.sweep(&cluster(), &inventory, sweep_options).await.unwrap();
        swept.objects.iter().filter(|object| object.kind == SweptKind::Ledger).count()
    }

    /// Returns the paths of all pages of the deletion log.
    fn pages(&self) -> Vec<PathBuf> {
        let dir = std::fs::read_dir(self.file_path(&layout::ledger(&cluster()))).unwrap();
        dir.map(|entry| entry.unwrap().path()).collect()
    }

    /// Moves the modification time of every log page three days back.
    fn backdate_pages(&self) {
        for page in self.pages() {
            let file = std::fs::File::options().append(true).open(page).unwrap();
            let modified = file.metadata().unwrap().modified().unwrap();
            file.set_modified(modified - std::time::Duration::from_secs(3 * 86_400)).unwrap();
        }
    }

    /// Writes a log page directly, without deleting any snapshot.
    fn forge_page(&self, nonce: u32, snapshots: Vec<LedgerEntry>) {
        let page = LedgerPage {
            format: 1,
            cluster: cluster(),
            repository_id: None,
            written_at: time_at_hour(9),
            snapshots,
            changes: Vec::new(),
            extra: serde_json::Map::new(),
        };
        self.put(
            &layout::ledger_page(&cluster(), time_at_hour(9), nonce),
            &page.to_json().unwrap(),
        );
    }

    fn manifest_sha256(&self, hour: u32) -> Sha256Digest {
        Sha256Digest::of(&self.get(&layout::manifest(&cluster(), &id_at_hour(hour))))
    }
}

fn cluster() -> ClusterName {
    ClusterName::default()
}

/// Returns a time later than every object that these tests write, regardless of the current date.
fn far_future() -> DateTime<Utc> {
    time_at_hour(0) + Duration::days(365_000)
}

fn forged_entry(
    id: SnapshotId,
    digest: Sha256Digest,
    previous: Option<Sha256Digest>,
) -> LedgerEntry {
    LedgerEntry {
        id,
        manifest_sha256: digest,
        previous_manifest_sha256: previous,
        cluster_id: None,
        imported: false,
        never_here: false,
        noted_at: time_at_hour(9),
        by: None,
        reason: "forged".to_owned(),
        extra: serde_json::Map::new(),
    }
}

#[tokio::test]
async fn pruned_snapshots_keep_the_chain_intact_and_lost_ones_break_it() {
    let fixture = Fixture::new(0..8).await;
    fixture.prune(&[1, 2]).await;
    fixture.prune(&[3, 6]).await;
    assert_eq!(fixture.pages().len(), 2);

    // The chain passes through three snapshots, pruned in two runs, and reaches an existing one.
    assert_eq!(fixture.chain(4).await, Chain::Pruned(id_at_hour(3)));
    assert_eq!(fixture.chain(7).await, Chain::Pruned(id_at_hour(6)));
    assert_eq!(fixture.chain(5).await, Chain::Follows(id_at_hour(4)));

    // Lose the predecessor of a pruned snapshot.
    fixture.lose_manifest(5);
    assert_eq!(Fixture::assert_broken(&fixture.chain(7).await), 0);
    fixture.lose_manifest(0);
    assert_eq!(fixture.chain(4).await, Chain::Pruned(id_at_hour(3)), "the oldest may stand alone");

    // Lose the direct predecessor of an existing snapshot.
    let fixture = Fixture::new(0..3).await;
    fixture.lose_manifest(1);
    Fixture::assert_broken(&fixture.chain(2).await);
}

#[tokio::test]
async fn oldest_snapshot_may_follow_a_pruned_snapshot() {
    let fixture = Fixture::new(0..3).await;
    fixture.prune(&[0, 1]).await;
    assert_eq!(fixture.chain(2).await, Chain::Pruned(id_at_hour(1)));
}

#[tokio::test]
async fn gap_requires_a_log_entry_with_the_checksum_of_the_missing_manifest() {
    let fixture = Fixture::new(0..4).await;
    let previous_sha256 = fixture.manifest_sha256(0);
    let correct_sha256 = fixture.manifest_sha256(1);
    let key = layout::manifest(&cluster(), &id_at_hour(1));
    let manifest = fixture.get(&key);

    // A killed prune run has logged the deletion but not deleted the manifest.
    fixture.forge_page(1, vec![forged_entry(id_at_hour(1), correct_sha256, Some(previous_sha256))]);
    assert_eq!(fixture.chain(2).await, Chain::Follows(id_at_hour(1)));

    // A modified manifest still exists, so it does not count as pruned.
    fixture.put(&key, &[manifest.as_slice(), b"\n"].concat());
    Fixture::assert_broken(&fixture.chain(2).await);
    fixture.put(&key, &manifest);
    fixture.remove(&layout::ledger_page(&cluster(), time_at_hour(9), 1));

    fixture.lose_manifest(1);
    Fixture::assert_broken(&fixture.chain(2).await);
    fixture.forge_page(
        2,
        vec![forged_entry(id_at_hour(1), Sha256Digest::of(b"wrong"), Some(previous_sha256))],
    );
    Fixture::assert_broken(&fixture.chain(2).await);

    // The entry has the correct checksum, but its predecessor never existed.
    fixture.forge_page(
        3,
        vec![forged_entry(id_at_hour(1), correct_sha256, Some(Sha256Digest::of(b"nowhere")))],
    );
    Fixture::assert_broken(&fixture.chain(2).await);
    fixture.remove(&layout::ledger_page(&cluster(), time_at_hour(9), 3));
    fixture.forge_page(4, vec![forged_entry(id_at_hour(1), correct_sha256, Some(previous_sha256))]);
    assert_eq!(fixture.chain(2).await, Chain::Pruned(id_at_hour(1)));
}

#[tokio::test]
async fn malicious_log_pages_are_reported_and_ignored() {
    let fixture = Fixture::new(0..4).await;
    let sha256_1 = fixture.manifest_sha256(1);
    let sha256_0 = fixture.manifest_sha256(0);
    fixture.lose_manifest(1);

    // The entries contain a cycle and a self-reference.
    let a = Sha256Digest::of(b"a");
    let b = Sha256Digest::of(b"b");
    let cycle = [
        (id_at_hour(1), sha256_1, a),
        (id_at_hour(5), a, b),
        (id_at_hour(6), b, a),
        (id_at_hour(7), sha256_0, sha256_0),
    ];
    let cycle = cycle.map(|(id, digest, previous)| forged_entry(id, digest, Some(previous)));
    fixture.forge_page(1, cycle.to_vec());
    assert_eq!(Fixture::assert_broken(&fixture.chain(2).await), 0);
    fixture.remove(&layout::ledger_page(&cluster(), time_at_hour(9), 1));

    let page = |nonce| layout::ledger_page(&cluster(), time_at_hour(9), nonce);
    fixture.put(&page(2), b"{");
    fixture.put(&page(3), br#"{"format":7}"#);
    let oversized = vec![b' '; usize::try_from(MAX_PAGE_BYTES).unwrap() + 1];
    fixture.put(&page(4), &oversized);
    fixture.put(&Path::from("default/pruned/README"), b"x");
    let Chain::Broken { unusable_pages } = fixture.chain(2).await else { panic!("not broken") };
    let reasons: Vec<_> = unusable_pages.iter().map(|page| page.reason.as_str()).collect();
    assert_eq!(reasons.len(), 3, "{reasons:?}");
    assert!(reasons.iter().any(|reason| reason.contains("format 7")), "{reasons:?}");

    // Readable pages are still used alongside the unusable ones.
    fixture.forge_page(5, vec![forged_entry(id_at_hour(1), sha256_1, Some(sha256_0))]);
    assert_eq!(fixture.chain(2).await, Chain::Pruned(id_at_hour(1)));

    // Garbage collection deletes none of the pages.
    assert_eq!(fixture.sweep(Duration::zero()).await, 0);
}

#[tokio::test]
async fn log_page_is_removed_once_no_manifest_needs_it() {
    const NO_GRACE: Duration = Duration::zero();
    const LONG_GRACE: Duration = Duration::days(2);
    let fixture = Fixture::new(0..7).await;
    fixture.prune(&[1]).await;
    fixture.prune(&[2]).await;
    assert_eq!(fixture.sweep(NO_GRACE).await, 0, "3 leads to both");
    assert_eq!(fixture.chain(3).await, Chain::Pruned(id_at_hour(2)));

    fixture.prune(&[0]).await;
    fixture.backdate_pages();
    assert_eq!(fixture.sweep(LONG_GRACE).await, 0, "0 can be brought back, and 3 is to lead there");

    let key = layout::manifest(&cluster(), &id_at_hour(4));
    let manifest = fixture.get(&key);
    fixture.put(&key, b"{");
    assert_eq!(fixture.sweep(NO_GRACE).await, 0, "one that cannot be read may follow any");
    fixture.put(&key, &manifest);
    assert_eq!((fixture.sweep(NO_GRACE).await, fixture.pages().len()), (2, 1));
    assert_eq!(fixture.chain(3).await, Chain::Pruned(id_at_hour(2)));

    fixture.backdate_pages();
    fixture.prune(&[3]).await;
    assert_eq!(fixture.sweep(LONG_GRACE).await, 0, "3 can be brought back, and follows 2");
    assert_eq!((fixture.sweep(NO_GRACE).await, fixture.pages().len()), (1, 1));
    assert_eq!(fixture.chain(4).await, Chain::Pruned(id_at_hour(3)));

    fixture.prune(&[4]).await;
    std::fs::remove_dir_all(fixture.root.join("default/deleted")).unwrap();
    assert_eq!(fixture.sweep(LONG_GRACE).await, 0, "young");
    assert_eq!((fixture.sweep(NO_GRACE).await, fixture.pages().len()), (1, 1));
    assert_eq!(fixture.chain(5).await, Chain::Pruned(id_at_hour(4)));
}

#[tokio::test]
async fn many_deletions_are_recorded_once_in_bounded_pages() {
    let fixture = Fixture::new(0..1).await;
    let entries = (0..2_500u32).map(|hour| {
        let entry = ManifestEntry {
            cluster_id: None,
            kind: etcdr_schemas::manifest::ImageKind::Full,
            taken_at: None,
            image: "x".into(),
            stored_size: 1,
            home: None,
            suspect: false,
            sha256: Sha256Digest::of(&hour.to_le_bytes()),
            previous: None,
            replaces: None,
            save: etcdr_schemas::manifest::SaveId::default(),
            recipients: None,
            trusted: true,
        };
        (id_at_hour(hour), entry)
    });
    let inventory =
        Inventory { entries: entries.collect::<BTreeMap<_, _>>(), ..Inventory::default() };

    for times in 0..2 {
        let deletions = inventory.entries.keys().map(|id| (*id, "x".repeat(1_000))).collect();
        fixture.record(&inventory, deletions).await;
        assert_eq!(fixture.pages().len(), 3, "after {times} more");
    }
}

#[tokio::test]
async fn small_log_pages_are_merged_without_losing_entries() {
    const LONG_GRACE: Duration = Duration::days(2);
    let fixture = Fixture::new(0..36).await;
    for hour in 1..33 {
        fixture.prune(&[hour]).await;
    }
    assert_eq!(fixture.sweep(LONG_GRACE).await, 0, "young");

    // This entry is not needed, so the merged page must omit it.
    fixture.forge_page(7, vec![forged_entry(id_at_hour(99), Sha256Digest::of(b"x"), None)]);
    fixture.backdate_pages();
    let read = |page: PathBuf| (page.clone(), std::fs::read(page).unwrap());
    let before: Vec<_> = fixture.pages().into_iter().map(read).collect();

    assert_eq!((fixture.sweep(LONG_GRACE).await, fixture.pages().len()), (33, 1));
    assert_eq!(fixture.chain(33).await, Chain::Pruned(id_at_hour(32)));
    let merged = LedgerPage::from_json(&cluster(), &std::fs::read(&fixture.pages()[0]).unwrap());
    let merged = merged.unwrap();
    let ids: Vec<_> = merged.snapshots.iter().map(|entry| entry.id).collect();
    assert_eq!(ids, (1..33).map(id_at_hour).collect::<Vec<_>>());
    assert!(merged.snapshots.iter().all(|entry| entry.reason == "unneeded"));

    // Simulate a kill after the merged page was written but before the old pages were deleted. The
    // entries are duplicated until the next garbage collection.
    for (path, bytes) in before {
        std::fs::write(path, bytes).unwrap();
    }
    assert_eq!(fixture.chain(33).await, Chain::Pruned(id_at_hour(32)));
    fixture.backdate_pages();
    // The test's clock does not advance, so the merged page already exists and is kept.
    assert_eq!((fixture.sweep(LONG_GRACE).await, fixture.pages().len()), (33, 1));
    assert_eq!(fixture.chain(33).await, Chain::Pruned(id_at_hour(32)));
}

#[tokio::test]
async fn snapshot_is_not_deleted_without_a_log_entry() {
    let fixture = Fixture::new(0..3).await;
    assert_eq!(fixture.delete(1, &RecordedDeletions::default()).await, PruneOutcome::Withheld);

    // A manifest that changed after its deletion was logged is not deleted either.
    let inventory = fixture.repository.inventory(&cluster()).await.unwrap();
    let recorded = fixture.record(&inventory, vec![(id_at_hour(1), String::new())]).await;
    let key = layout::manifest(&cluster(), &id_at_hour(1));
    let manifest = fixture.get(&key);
    fixture.put(&key, &[manifest.as_slice(), b"\n"].concat());
    assert_eq!(fixture.delete(1, &recorded).await, PruneOutcome::Withheld);
    assert_eq!(fixture.repository.list(&cluster()).await.unwrap().ids.len(), 3);
    fixture.put(&key, &manifest);
    assert_eq!(fixture.delete(1, &recorded).await, PruneOutcome::Deleted);
}

#[tokio::test]
async fn deleted_revision_range_is_logged_until_its_timeline_is_deleted() {
    const LONG_GRACE: Duration = Duration::days(2);
    let fixture = Fixture::new(0..1).await;
    let repository = &fixture.repository;
    let [first, second] = [0, 1].map(|number| TimelineId { cluster_id: ClusterId(7), number });
    for timeline in [first, second] {
        let record = TimelineRecord {
            format: STREAM_FORMAT,
            cluster: cluster(),
            timeline,
            begun_at: time_at_hour(0),
            base: id_at_hour(0),
            after: None,
            by: "a".to_owned(),
            secret: None,
        };
        assert!(repository.begin_timeline(&record).await.unwrap());
    }

    let record_changes = async |timeline, until, seconds| {
        let noted_at = time_at_hour(1) + Duration::seconds(seconds);
        let extra = serde_json::Map::new();
        let changes = LedgerChanges { timeline, until: Revision(until), noted_at, extra };
        assert!(repository.record_old_changes(&cluster(), changes).await.unwrap());
    };
    let deleted_until = async || {
        let ledger = repository.ledger(&cluster()).await.unwrap();
        [first, second].map(|timeline| ledger.changes_until(timeline).map(|until| until.0))
    };

    assert_eq!(deleted_until().await, [None, None]);
    record_changes(second, 5, 0).await;
    for hour in 1..=3 {
        record_changes(first, 10 * hour, hour).await;
    }

    // A prune run that deleted fewer revisions finishes last.
    record_changes(first, 4, 9).await;
    assert_eq!((deleted_until().await, fixture.sweep(LONG_GRACE).await), ([Some(30), Some(5)], 0));
    fixture.backdate_pages();
    assert_eq!((fixture.sweep(LONG_GRACE).await, fixture.pages().len()), (3, 2));
    assert_eq!(deleted_until().await, [Some(30), Some(5)]);

    // Many pages with the same revision are merged into one.
    for seconds in 10..50 {
        record_changes(first, 30, seconds).await;
    }
    fixture.backdate_pages();
    fixture.sweep(LONG_GRACE).await;
    assert_eq!((deleted_until().await, fixture.pages().len()), ([Some(30), Some(5)], 1));

    repository.delete_timeline(&cluster(), first).await.unwrap();
    repository.delete_timeline(&cluster(), second).await.unwrap();
    fixture.backdate_pages();
    assert_eq!((fixture.sweep(LONG_GRACE).await, deleted_until().await), (1, [None; 2]));
}

#[tokio::test]
async fn no_deletion_from_a_signed_cluster_is_logged_without_its_key() {
    let (own, other) = (sign::generate().unwrap(), sign::generate().unwrap());
    // The signed one of twelve snapshots, whether the public key is configured, and the signer.
    let cases = [
        (None, false, None, true),
        (Some(1), false, None, true),
        (Some(2), false, None, false),
        (Some(11), false, None, false),
        (None, true, None, false),
        (Some(11), true, Some(&other), false),
        (Some(11), true, Some(&own), true),
        (Some(11), false, Some(&own), true),
    ];
    let fixture = Fixture::new(0..12).await;
    for (number, (signed_hour, has_public_key, signer, is_allowed)) in (0..).zip(cases) {
        let signature = signed_hour.map(|hour| layout::signature(&cluster(), &id_at_hour(hour)));
        signature.iter().for_each(|key| fixture.put(key, b"a signature"));
        let signer = signer.map(|pair| SigningKey::parse(&pair.secret_file, "test").unwrap());
        let mut repository = fixture.repository.clone().with_signer(signer);
        if has_public_key {
            repository =
                repository.with_public_key(PublicKey::parse(&own.public_file, "").unwrap());
        }

        let (cluster, noted_at) = (cluster(), time_at_hour(20 + number));
        let inventory = repository.inventory(&cluster).await.unwrap();
        let deletions = vec![(id_at_hour(0), String::new())];
        let snapshot = repository.record_pruned(&cluster, &inventory, deletions, None, noted_at);
        let timeline = TimelineId { cluster_id: ClusterId(7), number: 0 };
        let changes =
            LedgerChanges { timeline, until: Revision(9), noted_at, extra: serde_json::Map::new() };
        let changes = repository.record_old_changes(&cluster, changes);
        for error in [snapshot.await.err(), changes.await.err()] {
            let is_refused = matches!(error, Some(Error::UnsignedDeletion { .. }));
            assert_eq!((error.is_none(), is_refused), (is_allowed, !is_allowed), "case {number}");
        }
        signature.iter().for_each(|key| fixture.remove(key));
    }
}

#[tokio::test]
async fn only_an_operator_signs_past_deletions() {
    let mut fixture = Fixture::new(0..36).await;
    for hour in 1..34 {
        fixture.prune(&[hour]).await;
    }
    let mut pages = fixture.pages();
    pages.sort();
    std::fs::write(pages[0].with_added_extension("minisig"), "forged").unwrap();
    fixture.put(&layout::ledger_page(&cluster(), time_at_hour(9), 1), b"{");
    fixture.backdate_pages();

    let pair = sign::generate().unwrap();
    let signer = || SigningKey::parse(&pair.secret_file, "test").unwrap();
    let public_key = PublicKey::parse(&pair.public_file, "test").unwrap();
    let verifier = fixture.repository.clone().with_public_key(public_key);
    let trusted_count = async || verifier.ledger(&cluster()).await.unwrap().deleted_ids().len();
    fixture.repository = fixture.repository.with_signer(Some(signer()));

    assert_eq!(fixture.sweep(Duration::days(2)).await, 0, "a merge would sign the pages");
    assert_eq!(trusted_count().await, 0);

    let unsigned = fixture.repository.unsigned_deletions(&cluster()).await.unwrap();
    let listed: Vec<_> = unsigned.pages.iter().map(|page| page.contents.snapshots[0].id).collect();
    assert_eq!(listed, (1..34).map(id_at_hour).collect::<Vec<_>>());
    assert!(unsigned.pages[0].bad_signature && !unsigned.pages[1].bad_signature);
    assert_eq!((unsigned.unusable.len(), trusted_count().await), (1, 0));

    fixture.repository.sign_deletions(&unsigned, &signer()).await.unwrap();
    assert!(fixture.repository.unsigned_deletions(&cluster()).await.unwrap().pages.is_empty());
    assert_eq!(fixture.sweep(Duration::days(2)).await, 66, "the signed pages are merged");
    assert_eq!(trusted_count().await, 33);
}
