//! Goal: when everything is encrypted to others, each snapshot can be opened at every moment, and
//! at the end by the new recipient alone, whatever the store does meanwhile. Method: a store that
//! is gone from each of its operations on, one that loses an answer, and one that lies.

#![allow(missing_docs, clippy::unwrap_used, reason = "a test, its helpers too")]
#![expect(clippy::disallowed_methods, reason = "the store's clock is the real one")]

#[path = "../../repository/tests/repository/support/mod.rs"]
mod support;

use std::collections::BTreeMap;
use std::sync::Arc;

use chrono::Utc;
use etcdr_operations::keys::{Error, RotateRequest, Rotated};
use etcdr_operations::prune::{self, Mode, Rules};
use etcdr_operations::settings::Settings;
use etcdr_operations::trust::memory::Memory;
use etcdr_repository::keys::{AgePair, generate};
use etcdr_repository::{
    Identities, Location, Recipients, Repository, SealOptions, SigningKey, sign,
};
use etcdr_schemas::config::Retention;
use etcdr_schemas::report::{PruneAction, PruneRule, RotateOutcome, RotatedSnapshot};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterName, Hidden, SnapshotId};
use object_store::ObjectStore;
use object_store::memory::InMemory;

use support::fault::{Fault, FaultStore, How};
use support::liar::{Lie, LyingStore};
use support::{drain, hold, id, noise, patience, save};

/// Snapshots of the hours 1 to 3, of which the second is held.
const HOURS: std::ops::RangeInclusive<u32> = 1..=3;
const HELD: u32 = 2;

struct Bench {
    repository: Repository,
    old: AgePair,
    new: AgePair,
    signer: SigningKey,
}

fn data(hour: u32) -> Vec<u8> {
    noise(90_000, hour)
}

impl Bench {
    async fn new(store: Arc<dyn ObjectStore>) -> Self {
        let (old, new) = (generate(), generate());
        let keys = support::Keys {
            recipients: Recipients::parse(&[&old.recipient]).unwrap(),
            identities: Identities::none(),
        };
        let pair = sign::generate().unwrap();
        let signer = || SigningKey::parse(&pair.secret_file, "test").unwrap();
        let repository = support::init(store, &keys).await.with_signer(Some(signer()));
        for hour in HOURS {
            let options = SealOptions { level: 1, ..support::options(&keys) };
            save(&repository, hour, &data(hour), options, Some(&signer())).await.unwrap();
        }
        repository.hold(&ClusterName::default(), &hold(HELD)).await.unwrap();
        let signer = signer();
        Self { repository, old, new, signer }
    }

    /// As another process would: nothing is remembered.
    async fn reopened(&self, store: Arc<dyn ObjectStore>) -> Repository {
        Repository::open_on(store, &Location::memory(), patience()).await.unwrap()
    }

    async fn rotate(&self, seed: u64) -> Result<Rotated, Error> {
        let both = format!("{}{}", self.old.identity_file, self.new.identity_file);
        let request = RotateRequest {
            repository: &self.repository,
            clusters: &[ClusterName::default()],
            identities: &Identities::parse(&both, "test").unwrap(),
            recipients: &Recipients::parse(&[&self.new.recipient]).unwrap(),
            are_named: true,
            signing_key: Some(&self.signer),
            untried: false,
            memory: &Memory::of(&Settings::default()),
            seed,
            tool_version: "test",
        };
        request.run(&Utc::now, &Hidden).await
    }

    /// Every hour has a snapshot that one of the two opens, and that is whole; the held one is
    /// held. Returns how many snapshots there are, and how many only the old key opens.
    async fn check(&self, repository: &Repository, context: &str) -> (usize, usize) {
        let cluster = ClusterName::default();
        let ids = repository.list(&cluster).await.unwrap().ids;
        let holds = repository.holds(&cluster, Utc::now()).await.unwrap();
        let mut by_hour: BTreeMap<i64, Vec<SnapshotId>> = BTreeMap::new();
        let mut old = 0;
        for one in &ids {
            let manifest = repository.manifest(&cluster, one).await.unwrap().manifest;
            let of = |pair: &AgePair| Identities::parse(&pair.identity_file, "test").unwrap();
            let image = match repository.open_image(&manifest.image, &of(&self.new)).await {
                Ok(image) => image,
                Err(_) => {
                    old += 1;
                    repository.open_image(&manifest.image, &of(&self.old)).await.unwrap()
                }
            };
            let hour = HOURS.into_iter().find(|hour| id(*hour).time() == one.time()).unwrap();
            let (bytes, error) = drain(&image).await;
            assert_eq!((bytes == data(hour), error), (true, None), "{context}: {one}");
            by_hour.entry(hour.into()).or_default().push(*one);
        }
        assert_eq!(by_hour.len(), HOURS.count(), "{context}: {ids:?}");
        let held = by_hour[&i64::from(HELD)].iter().all(|one| holds.contains_key(one));
        assert!(held, "{context}: {holds:?}");
        (ids.len(), old)
    }

    async fn finish(&self, context: &str) {
        let done = self.rotate(999).await.unwrap();
        assert!(done.failure.is_none(), "{context}: {done:?}");
        let found = self.check(&self.repository, context).await;
        assert_eq!(found, (HOURS.count(), 0), "{context}: {done:?}");
        let again = self.rotate(1000).await.unwrap().report;
        assert_eq!((again.snapshots.len(), again.current), (0, 3), "{context}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "extended: exhaustive loop"]
async fn a_store_that_goes_away_at_any_moment_costs_no_snapshot() {
    for (how, step) in [(How::Broken, 2), (How::Lost, 5)] {
        let (mut at, mut failed) = (0, 0);
        loop {
            let inner = Arc::new(InMemory::new());
            let store = FaultStore::new(inner.clone());
            let bench = Bench::new(Arc::new(store.clone())).await;
            // Gone for good, as to a process that is killed; or one answer is lost.
            let to = if how == How::Broken { u64::MAX } else { at + 1 };
            store.set(Some(Fault { from: at, to, how }));
            let done = bench.rotate(at).await;
            let over = store.operations() <= at;
            store.set(None);
            let context = format!("{how:?} from {at} on");
            failed += usize::from(done.is_err() || done.is_ok_and(|done| done.failure.is_some()));
            bench.check(&bench.reopened(inner).await, &context).await;
            bench.finish(&context).await;
            if over {
                break;
            }
            at += step;
        }
        assert!(at > 60, "{how:?} ended at {at}");
        assert!(failed > 25 || how == How::Lost, "{how:?} failed {failed} times");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_that_changes_what_is_written_costs_no_snapshot() {
    let kinds = [
        ("/images/", ".part"),
        ("/images/", ".age"),
        ("/pieces/", ".sha256"),
        ("/holds/", ".json"),
        ("/manifests/", ".minisig"),
        ("/manifests/", ".json"),
        ("/pruned/", ".json"),
        ("/deleted/", ".json"),
    ];
    for lie in Lie::OF_WRITES {
        for (part, end) in kinds {
            let context = format!("{lie:?} {part}*{end}");
            let store = LyingStore::default();
            let bench = Bench::new(Arc::new(store.clone())).await;
            store.lie(lie, part, end);
            let done = bench.rotate(1).await;
            assert!(store.repent() > 0, "{context}: nothing was written");
            let quiet = done.is_ok_and(|done| {
                let rotated = |row: &RotatedSnapshot| row.outcome == RotateOutcome::Rotated;
                done.failure.is_none() && done.report.snapshots.iter().all(rotated)
            });
            assert!(!quiet, "{context}: nobody heard of it");
            bench.check(&bench.repository, &context).await;
            bench.finish(&context).await;
        }
    }
}

/// The store kept the old ones; so it is also with copies of what was encrypted anew elsewhere.
#[tokio::test(flavor = "multi_thread")]
async fn a_prune_takes_the_old_ones_and_counts_each_snapshot_once() {
    let store = LyingStore::default();
    let bench = Bench::new(Arc::new(store.clone())).await;
    store.lie(Lie::Keep, "/manifests/", ".json");
    let done = bench.rotate(1).await.unwrap();
    assert!(store.repent() > 0 && done.failure.is_none(), "{done:?}");
    let kept = |row: &RotatedSnapshot| row.outcome == RotateOutcome::Withheld;
    assert!(done.report.snapshots.iter().all(kept), "{done:?}");
    assert_eq!(bench.check(&bench.repository, "both are there").await, (6, 3));

    let policy = Retention { keep_last: Some(3), ..Retention::default() };
    let (cluster, memory) = (ClusterName::default(), Memory::of(&Settings::default()));
    let (grace, mode) = (Span::days(1), Mode::Execute { by: None });
    let now = Utc::now();
    let rules = Rules { retention: &policy, grace, changes: Span::days(7) };
    let pruned = prune::run(&bench.repository, &cluster, rules, &memory, now, mode);
    let pruned = pruned.await.unwrap();
    let gone: Vec<_> =
        pruned.snapshots.iter().filter(|row| row.action == PruneAction::Delete).collect();
    assert_eq!(gone.len(), 2, "{pruned:?}");
    assert!(gone.iter().all(|row| row.reasons[0].rule == PruneRule::Replaced), "{pruned:?}");
    assert_eq!(bench.check(&bench.repository, "the held one stays").await, (4, 1));
    bench.finish("the rest").await;
}

/// Whoever can write to the store says that something of his own has taken a snapshot's place.
#[tokio::test(flavor = "multi_thread")]
async fn what_somebody_else_puts_in_the_place_of_a_snapshot_is_not_taken_for_it() {
    let bench = Bench::new(Arc::new(InMemory::new())).await;
    let cluster = ClusterName::default();
    let new = support::Keys {
        recipients: Recipients::parse(&[&bench.new.recipient]).unwrap(),
        identities: Identities::none(),
    };
    // Of the same time, for the new recipient, and of other content.
    let at = SnapshotId::new(id(1).time(), id(1).revision(), 77);
    let options = support::options(&new);
    let upload = bench.repository.begin_image(&cluster, options, at.time(), 77, ());
    let mut upload = upload.await.unwrap();
    upload.write(data(9).into()).await.unwrap();
    let (staged, ()) = upload.finish().await.unwrap();
    let stored = bench.repository.publish_image(staged, &at).await.unwrap();
    let proven = bench.repository.read_back(&stored).await.unwrap();
    let true_one = bench.repository.manifest(&cluster, &id(1)).await.unwrap().manifest;
    let image = proven.describe(true_one.image.plain_sha256);
    let forged =
        etcdr_schemas::manifest::Manifest { id: at, image, replaces: Some(id(1)), ..true_one };
    bench.repository.commit_as_it_is(forged, None).await.unwrap();

    let done = bench.rotate(1).await.unwrap();
    assert!(done.failure.is_none(), "{done:?}");
    let row = done.report.snapshots.iter().find(|row| row.id == id(1)).unwrap();
    assert_eq!(row.outcome, RotateOutcome::Rotated);
    let taken = row.replaced_by.unwrap();
    assert_ne!(taken, at);
    let manifest = bench.repository.manifest(&cluster, &taken).await.unwrap().manifest;
    let identity = Identities::parse(&bench.new.identity_file, "test").unwrap();
    let image = bench.repository.open_image(&manifest.image, &identity).await.unwrap();
    assert!(drain(&image).await.0 == data(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_begun_without_the_keys_that_it_needs() {
    let bench = Bench::new(Arc::new(InMemory::new())).await;
    let recipients = Recipients::parse(&[&bench.new.recipient]).unwrap();
    let memory = Memory::of(&Settings::default());
    let old = Identities::parse(&bench.old.identity_file, "test").unwrap();
    let none = Identities::none();
    let clusters = [ClusterName::default()];
    let request = RotateRequest {
        repository: &bench.repository,
        clusters: &clusters,
        identities: &old,
        recipients: &recipients,
        are_named: false,
        signing_key: Some(&bench.signer),
        untried: false,
        memory: &memory,
        seed: 1,
        tool_version: "test",
    };
    let before = bench.repository.list(&clusters[0]).await.unwrap().ids;
    let error = request.run(&Utc::now, &Hidden).await.unwrap_err();
    assert!(matches!(error, Error::UntriedRecipients { .. }), "{error}");
    let unsigned = RotateRequest { signing_key: None, ..request };
    let error = unsigned.run(&Utc::now, &Hidden).await.unwrap_err();
    assert!(matches!(error, Error::NoSigningKey), "{error}");
    let nobody = RotateRequest { identities: &none, signing_key: Some(&bench.signer), ..unsigned };
    let error = nobody.run(&Utc::now, &Hidden).await.unwrap_err();
    assert!(matches!(error, Error::NoIdentity), "{error}");
    assert_eq!(bench.repository.list(&clusters[0]).await.unwrap().ids, before);
    let planned = nobody.plan().await.unwrap();
    assert_eq!((planned.snapshots.len(), planned.current), (3, 0));
    // The new key is with somebody else.
    let untried = RotateRequest { identities: &old, untried: true, ..nobody };
    let done = untried.run(&Utc::now, &Hidden).await.unwrap();
    assert!(done.failure.is_none(), "{done:?}");
    assert_eq!(bench.check(&bench.repository, "untried").await, (3, 0));
}
