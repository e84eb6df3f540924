//! Tests that a deletion is reported only if it happened, and that it needs no batch requests.

mod cloud;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use chrono::Duration;
use etcdr_repository::{
    Error, Lineage, Location, Repository, Slot, StoreOptions, SweepOptions, layout,
};
use etcdr_schemas::ClusterName;
use etcdr_schemas::claim::{ClaimRecord, ClaimStage};
use etcdr_schemas::report::PruneOutcome;
use etcdr_schemas::stream::SegmentKind;
use object_store::ObjectStoreExt as _;
use object_store::memory::InMemory;
use object_store::multipart::MultipartStore as _;

use self::cloud::Handling::{Applies, Ignores, OmitsFirst, Responds};
use self::cloud::{CloudEndpoint, Handling, Provider};
use crate::support::s3::S3Server;
use crate::support::{
    AgeKeys, compressible_bytes, id_at_hour, init_test_repository, list_object_keys, save,
    test_hold, test_repository_info, test_seal_options, time_at_hour,
};

const TIMELINE: &str = "0000000000000001-0000";
const SEGMENT_COUNT: usize = 5;
const NOT_FOUND: Handling = Responds(404, "");

/// An operation that deletes objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operation {
    DeleteSnapshot,
    DeleteSegments,
    CollectGarbage,
    ReleaseHold,
    /// The deletion with which `config check` tests the storage backend.
    DeleteLock,
}

impl Operation {
    const ALL: [Self; 5] = [
        Self::DeleteSnapshot,
        Self::DeleteSegments,
        Self::CollectGarbage,
        Self::ReleaseHold,
        Self::DeleteLock,
    ];

    /// Returns a substring of the keys of exactly those objects that the operation deletes.
    fn target(self) -> String {
        match self {
            Self::DeleteSnapshot => format!("/manifests/{}", id_at_hour(0)),
            Self::DeleteSegments => "/live/".to_owned(),
            Self::CollectGarbage => format!("/manifests/{}", id_at_hour(7)),
            Self::ReleaseHold => "/holds/".to_owned(),
            Self::DeleteLock => "/claims/_check/".to_owned(),
        }
    }

    /// Runs the operation, and returns `true` if it reports that its objects are gone.
    async fn run(self, repository: &Repository) -> Result<bool, Error> {
        let (cluster, now) = (&ClusterName::default(), time_at_hour(9));
        let inventory = repository.inventory(cluster).await.unwrap();
        match self {
            Self::DeleteSnapshot => {
                let id = id_at_hour(0);
                let deletions = vec![(id, "a test".to_owned())];
                let recorded = repository.record_pruned(cluster, &inventory, deletions, None, now);
                let recorded = recorded.await.unwrap();
                let outcome = repository.delete_snapshot(cluster, &id, &recorded, now, false);
                Ok(outcome.await? != PruneOutcome::Withheld)
            }
            Self::DeleteSegments => {
                let timeline = TIMELINE.parse().unwrap();
                let segments = repository.segments_of(cluster, timeline, SegmentKind::Live);
                let segments = segments.await.unwrap();
                assert_eq!(segments.len(), SEGMENT_COUNT);
                Ok(repository.delete_segments(&Vec::from_iter(&segments)).await? == 0)
            }
            Self::CollectGarbage => {
                let now = now + Duration::days(365_000);
                let options = SweepOptions { now, age: Duration::zero(), dry_run: false };
                Ok(repository.sweep(cluster, &inventory, options).await?.withheld == 0)
            }
            Self::ReleaseHold => repository.release(cluster, &id_at_hour(1)).await.map(|_| true),
            Self::DeleteLock => repository.delete_claim(&lock_slot(), 0).await.map(|()| true),
        }
    }
}

fn lock_slot() -> Slot {
    let lineage = Lineage { name: ClusterName::default(), cluster_id: None };
    Slot { lineage, schedule: "_check".to_owned(), tick: time_at_hour(1) }
}

async fn write_lock(repository: &Repository) {
    let record = ClaimRecord {
        instance: "a".to_owned(),
        agent: "a".to_owned(),
        member: None,
        written_at: time_at_hour(1),
        stage: ClaimStage::Done { ids: Vec::new() },
    };
    assert!(repository.write_claim(&lock_slot(), 0, &record).await.unwrap());
}

/// Returns a repository's objects, among which every [`Operation`] has something to delete.
async fn objects_to_delete() -> Arc<InMemory> {
    let (objects, keys) = (Arc::new(InMemory::new()), AgeKeys::new());
    let repository = init_test_repository(objects.clone(), &keys).await;
    for hour in 0..2 {
        let data = compressible_bytes(1000);
        save(&repository, hour, &data, test_seal_options(&keys), None).await.unwrap();
    }
    repository.hold(&ClusterName::default(), &test_hold(1)).await.unwrap();
    write_lock(&repository).await;

    let segments = (1..=SEGMENT_COUNT)
        .map(|first| format!("default/deltas/live/{TIMELINE}/{first:020}.seg.zst.age"));
    let orphaned_signature = format!("default/manifests/{}.json.minisig", id_at_hour(7));
    for key in segments.chain([orphaned_signature]) {
        objects.put(&key.into(), "contents".into()).await.unwrap();
    }
    objects
}

/// Runs `operation` on an endpoint with a copy of `original`. Returns whether the operation
/// reported success, whether its objects are gone, and the number of single deletions.
async fn observe(
    original: &InMemory,
    provider: Provider,
    (batches, single_deletions): (Handling, Handling),
    operation: Operation,
) -> (Result<bool, Error>, bool, usize) {
    let (objects, count) = (Arc::new(original.fork()), Arc::new(AtomicUsize::new(0)));
    let endpoint = CloudEndpoint {
        provider,
        batches,
        single_deletions,
        objects: Arc::clone(&objects),
        single_deletion_count: Arc::clone(&count),
    };

    let reported = operation.run(&endpoint.open_repository().await).await;

    let keys = list_object_keys(objects.as_ref()).await;
    let is_gone = !keys.iter().any(|key| key.contains(&operation.target()));
    (reported, is_gone, count.load(Ordering::Relaxed))
}

#[tokio::test(flavor = "multi_thread")]
async fn deletion_is_reported_exactly_if_it_happened() {
    // The handling of batches and of single deletions, and whether objects can be deleted.
    let cases = [
        ((Applies, Applies), true),
        ((NOT_FOUND, Applies), true),
        ((Responds(200, ""), Applies), true),
        ((OmitsFirst, Applies), true),
        ((Ignores, Applies), true),
        ((NOT_FOUND, NOT_FOUND), false),
        ((NOT_FOUND, Responds(404, "NoSuchKey")), false),
        ((NOT_FOUND, Responds(403, "")), false),
    ];
    let original = objects_to_delete().await;
    let mut failures = Vec::new();
    for &provider in Provider::ALL {
        for (handling, expected) in cases {
            for operation in Operation::ALL {
                let (reported, is_gone, _) =
                    observe(&original, provider, handling, operation).await;
                if matches!(reported, Ok(true)) != expected || is_gone != expected {
                    let case = format!("{provider:?} {handling:?} {operation:?}");
                    failures.push(format!("{case}: reported {reported:?}, gone: {is_gone}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoint_with_batches_gets_no_single_deletions_of_segments() {
    let original = objects_to_delete().await;
    for &provider in Provider::ALL {
        let (reported, is_gone, single_deletions) =
            observe(&original, provider, (Applies, Applies), Operation::DeleteSegments).await;
        assert_eq!((reported.unwrap(), is_gone, single_deletions), (true, true, 0), "{provider:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn test_lock_reveals_an_endpoint_that_ignores_deletions() {
    let original = objects_to_delete().await;
    for &provider in Provider::ALL {
        let (reported, ..) =
            observe(&original, provider, (Ignores, Ignores), Operation::DeleteLock).await;
        assert!(reported.is_err(), "{provider:?}");
    }
}

#[cfg(feature = "azure")]
#[tokio::test(flavor = "multi_thread")]
async fn protected_azure_blob_is_withheld() {
    let original = objects_to_delete().await;
    for (status, code) in [
        (403, "AuthorizationPermissionMismatch"),
        (409, "BlobImmutableDueToPolicy"),
        (409, "BlobImmutableDueToLegalHold"),
        (409, "SnapshotsPresent"),
        (412, "LeaseIdMissing"),
    ] {
        let handling = (Responds(status, code), Responds(status, code));
        let (reported, ..) =
            observe(&original, Provider::Azure, handling, Operation::DeleteSnapshot).await;
        assert!(matches!(reported, Ok(false)), "{code}: {reported:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn object_on_an_unmounted_disk_does_not_count_as_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("repository");
    let (location, info) =
        (Location::directory(root.clone()), test_repository_info(&AgeKeys::new()));
    let repository = Repository::init(&location, &StoreOptions::default(), info).await.unwrap();
    write_lock(&repository).await;
    repository.delete_claim(&lock_slot(), 1).await.expect("a missing object is no failure");

    std::fs::rename(&root, dir.path().join("unmounted")).unwrap();
    std::fs::create_dir(&root).unwrap();

    let deleted = repository.delete_claim(&lock_slot(), 0).await;
    assert!(matches!(deleted, Err(Error::RepositoryMissing { .. })), "{deleted:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn incomplete_upload_that_is_still_listed_does_not_count_as_aborted() {
    let (server, cluster) = (S3Server::start().await, ClusterName::default());
    let (location, info) = ("s3://bucket".parse().unwrap(), test_repository_info(&AgeKeys::new()));
    let repository = Repository::init(&location, &server.options(), info).await.unwrap();
    let key = layout::staging(&cluster, time_at_hour(0), 1);
    server.client().create_multipart(&key).await.unwrap();
    write_lock(&repository).await;
    server.interceptor.reject("AbortMultipartUpload", "NoSuchUpload", usize::MAX);

    let inventory = repository.inventory(&cluster).await.unwrap();
    let now = time_at_hour(0) + Duration::days(365_000);
    let options = SweepOptions { now, age: Duration::zero(), dry_run: false };
    let swept = repository.sweep(&cluster, &inventory, options).await.unwrap();

    assert_eq!(swept.withheld, 1, "{swept:?}");
}
