//! Tests of uploads that stall and arrive late, on a backend without conditional writes.

use std::sync::{Arc, Mutex};

use chrono::TimeDelta;
use etcdr_repository::holds::holders::{
    combine_holders, extend_hold_for_archive, list_holders, merge_holds, new_archive_hold,
};
use etcdr_repository::{HoldState, PackedBlocks, Repository, SealedSegment};
use etcdr_schemas::hold::Hold;
use etcdr_schemas::stream::{RowSum, TimelineId, TimelineRecord};
use etcdr_schemas::{ClusterId, ClusterName, Sha256Digest};
use futures_util::future::join_all;
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};
use serde_json::json;
use tokio::sync::Notify;

use super::{ConditionalCreate, LimitedStore, init, limited_store};
use crate::support::{AgeKeys, id_at_hour, list_object_keys, test_hold, time_at_hour};

const TIMELINE: TimelineId = TimelineId { cluster_id: ClusterId(1), number: 0 };

/// Holds back one upload at a time, which fails for its sender.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    sent: Mutex<Vec<Path>>,
    stall_at: Mutex<Option<usize>>,
    held: Mutex<Vec<(Path, PutPayload)>>,
    stalled: Notify,
}

impl Stalls {
    pub(super) async fn intercept(
        &self,
        key: &Path,
        body: &PutPayload,
    ) -> object_store::Result<()> {
        tokio::task::yield_now().await;
        let mut sent = self.sent.lock().unwrap();
        let stalls = *self.stall_at.lock().unwrap() == Some(sent.len());
        sent.push(key.clone());
        if !stalls {
            return Ok(());
        }
        self.held.lock().unwrap().push((key.clone(), body.clone()));
        self.stalled.notify_waiters();
        Err(object_store::Error::Generic { store: "test", source: "stalled".into() })
    }

    fn stall_after(&self, uploads: Option<usize>) {
        self.sent.lock().unwrap().clear();
        *self.stall_at.lock().unwrap() = uploads;
    }

    /// Runs a writer that stops when the upload after its first `uploads` stalls.
    async fn run<T>(&self, uploads: usize, writer: impl Future<Output = T>) -> Option<T> {
        self.stall_after(Some(uploads));
        let result = tokio::select! {
            biased;
            () = self.stalled.notified() => None,
            result = writer => Some(result),
        };
        self.stall_after(None);
        result
    }
}

/// Lets the newest stalled upload arrive. Returns `false` if there is none.
async fn deliver(store: &LimitedStore) -> bool {
    let Some((key, body)) = store.stalls.held.lock().unwrap().pop() else { return false };
    store.inner.put(&key, body).await.is_ok()
}

async fn unconditional_repository() -> (Arc<LimitedStore>, Repository) {
    let store = limited_store(ConditionalCreate::Ignored, true);
    let repository = init(&store, &AgeKeys::new()).await.unwrap();
    (store, repository)
}

async fn keys_with(store: &LimitedStore, part: &str) -> Vec<Path> {
    let keys = list_object_keys(&store.inner).await.into_iter();
    keys.filter(|key| key.contains(part)).map(Path::from).collect()
}

/// An object that several agents want to create, each with other contents.
#[derive(Debug, Clone, Copy)]
enum Object {
    Segment(&'static str),
    Record,
}

impl Object {
    const ALL: [Self; 3] = [Self::Segment("live"), Self::Segment("pack"), Self::Record];

    async fn create(self, repository: &Repository, agent: u8) -> etcdr_repository::Result<bool> {
        let (name, time) = (agent.to_string(), time_at_hour(0));
        let Self::Segment(kind) = self else {
            let record = TimelineRecord {
                format: 1,
                cluster: ClusterName::default(),
                timeline: TIMELINE,
                begun_at: time,
                base: id_at_hour(0),
                after: None,
                by: name,
                secret: None,
            };
            return repository.begin_timeline(&record).await;
        };

        let header = json!({
            "format": 1, "kind": kind, "cluster": "default", "history": TIMELINE,
            "first": 2, "last": 2 + agent, "rows": 1, "sum": RowSum::default(),
            "from": time, "to": time,
            "writer": {"agent": name, "instance": "", "member": name, "server": ""},
            "body": {"stored_size": 0, "stored_sha256": Sha256Digest::of(b""), "frames": 0},
        });
        let header = serde_json::from_value(header).unwrap();
        let segment = SealedSegment::seal(header, PackedBlocks::new()?, None, None).await?;
        repository.write_segment(&segment).await
    }

    async fn author(self, repository: &Repository) -> u8 {
        let cluster = ClusterName::default();
        let name = if let Self::Record = self {
            repository.timeline(&cluster, TIMELINE).await.unwrap().0.by
        } else {
            let listed = repository.segments(&cluster, TIMELINE).await.unwrap();
            repository.checked_segment_header(&listed[0]).await.unwrap().writer.agent
        };
        name.parse().unwrap()
    }
}

#[tokio::test]
async fn late_uploads_never_change_an_object_of_the_archive() {
    // The uploads of the writer and of its first successor that stall.
    let stalls = (0..3).flat_map(|first| (0..6).map(move |second| (first, second)));
    for (object, stalls) in stalls.flat_map(|stalls| Object::ALL.map(|it| (it, stalls))) {
        let (store, repository) = unconditional_repository().await;
        assert!(store.stalls.run(stalls.0, object.create(&repository, 2)).await.is_none());
        let second = store.stalls.run(stalls.1, object.create(&repository, 3)).await;
        let third = object.create(&repository, 1).await.unwrap();

        let author = object.author(&repository).await;
        assert!(second.is_none_or(|it| it.unwrap() == (author == 3)), "{object:?} {stalls:?}");
        assert_eq!(third, author == 1, "{object:?} {stalls:?}");
        while deliver(&store).await {
            assert_eq!(object.author(&repository).await, author, "{object:?} {stalls:?}");
        }
    }
}

#[tokio::test]
async fn one_of_several_simultaneous_writers_succeeds() {
    for object in Object::ALL {
        let (_, repository) = unconditional_repository().await;
        let results = join_all([1, 2, 3].map(|agent| object.create(&repository, agent))).await;
        let author = object.author(&repository).await;
        for (agent, is_created) in (1..).zip(results) {
            assert_eq!(is_created.unwrap(), agent == author, "{object:?}");
        }
    }
}

#[tokio::test]
async fn deleted_key_keeps_its_contents_while_an_upload_may_arrive() {
    // The same call repeats the stalled upload, or a later one does, as for a spooled segment.
    for is_abandoned in [false, true] {
        let (store, repository) = unconditional_repository().await;
        let segment = Object::Segment("live");
        if is_abandoned {
            store.stalls.run(2, segment.create(&repository, 2)).await;
        } else {
            store.stalls.stall_after(Some(2));
        }
        assert!(segment.create(&repository, 2).await.unwrap());

        store.inner.delete(&keys_with(&store, "/live/").await[0]).await.unwrap();
        assert!(!segment.create(&repository, 1).await.unwrap(), "{is_abandoned}");
        assert_eq!(segment.author(&repository).await, 2);
    }
}

#[tokio::test]
async fn corrupt_proposal_is_named_and_never_stored() {
    let (store, repository) = unconditional_repository().await;
    let segment = Object::Segment("live");
    store.stalls.run(2, segment.create(&repository, 1)).await;
    let proposal = &keys_with(&store, ".proposed").await[0];
    store.inner.put(proposal, "other bytes".into()).await.unwrap();

    let error = segment.create(&repository, 2).await.unwrap_err();
    assert!(error.to_string().contains(proposal.as_ref()), "{error}");
    assert_eq!(keys_with(&store, "/live/").await, []);
    assert!(segment.create(&repository, 1).await.unwrap());
}

#[tokio::test]
async fn only_a_backend_without_conditional_writes_gets_more_uploads() {
    // The uploads for a segment and a hold, and the votes that remain.
    for (on_create, allows_deletes, expected) in [
        (ConditionalCreate::Enforced, true, (2, 0)),
        (ConditionalCreate::Ignored, true, (5, 0)),
        (ConditionalCreate::NotImplemented, true, (5, 0)),
        (ConditionalCreate::NoHardLinks, false, (5, 2)),
    ] {
        let store = limited_store(on_create, allows_deletes);
        let repository = init(&store, &AgeKeys::new()).await.unwrap();
        store.stalls.stall_after(None);
        assert!(Object::Segment("live").create(&repository, 1).await.unwrap());
        Change::Place("a", 10).apply(&repository, 0).await;

        let uploads = store.stalls.sent.lock().unwrap().len();
        assert_eq!((uploads, keys_with(&store, "/votes/").await.len()), expected, "{on_create:?}");
    }
}

/// An update of a hold. Each number is the hour at which the protection ends.
#[derive(Debug, Clone, Copy)]
enum Change {
    Place(&'static str, u32),
    Release(&'static str),
    Archive(u32),
}

impl Change {
    async fn apply(self, repository: &Repository, minute: i64) {
        let (id, now) = (id_at_hour(0), time_at_hour(1) + TimeDelta::minutes(minute));
        let change = |state| {
            let existing = if let Some(HoldState::Holds(hold)) = state { Some(hold) } else { None };
            Some(match (self, existing) {
                (Self::Place(by, hour), existing) => {
                    let (by, expires_at) = (Some(by.to_owned()), Some(time_at_hour(hour)));
                    let hold = Hold { by, expires_at, created_at: now, ..test_hold(0) };
                    existing.map_or(hold.clone(), |existing| merge_holds(existing, hold))
                }
                (Self::Archive(hour), Some(hold)) => {
                    extend_hold_for_archive(hold, Some(time_at_hour(hour)))
                }
                (Self::Archive(hour), None) => new_archive_hold(id, None, now, time_at_hour(hour)),
                (Self::Release(by), existing) => {
                    let hold = existing?;
                    let mut others = list_holders(&hold);
                    others.retain(|holder| holder.by.as_deref() != Some(by));
                    combine_holders(others, &hold).unwrap_or(Hold { expires_at: Some(now), ..hold })
                }
            })
        };
        repository.change_hold(&ClusterName::default(), &id, now, change).await.unwrap();
    }
}

#[tokio::test]
async fn late_update_of_a_hold_keeps_what_was_added_since() {
    use Change::*;
    // The updates, the one whose combined object arrives last, and the resulting owners and expiry.
    let cases: [(&[Change], i64, &str, u32); 8] = [
        (&[Place("a", 10), Place("b", 20)], 0, "ab", 20),
        (&[Archive(10), Place("b", 20)], 0, "b", 20),
        (&[Place("a", 10), Archive(20)], 0, "a", 20),
        (&[Archive(10), Archive(20)], 0, "", 20),
        (&[Place("a", 5), Archive(10), Place("a", 20)], 1, "a", 20),
        (&[Place("a", 20), Place("a", 10)], 0, "a", 10),
        (&[Place("a", 20), Release("a"), Place("b", 10)], 1, "b", 10),
        (&[Place("a", 10), Place("b", 20), Release("b")], 0, "a", 10),
    ];
    for (changes, late, owners, hour) in cases {
        let (store, repository) = unconditional_repository().await;
        for (minute, change) in (0..).zip(changes) {
            store
                .stalls
                .run(if minute == late { 1 } else { 9 }, change.apply(&repository, minute))
                .await;
        }
        assert!(deliver(&store).await);

        let (cluster, id) = (ClusterName::default(), id_at_hour(0));
        let holds = repository.holds(&cluster, time_at_hour(2)).await.unwrap();
        let HoldState::Holds(hold) = &holds[&id] else { panic!("{changes:?}: {holds:?}") };
        let actual: String = list_holders(hold).into_iter().filter_map(|it| it.by).collect();
        assert_eq!((&*actual, hold.expires_at), (owners, Some(time_at_hour(hour))), "{changes:?}");

        assert!(repository.release(&cluster, &id).await.unwrap());
        assert_eq!(keys_with(&store, "/holds/").await, []);
    }
}
