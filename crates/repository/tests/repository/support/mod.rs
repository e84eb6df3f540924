//! Shared test helpers: repositories, test data, a complete save, and faulty storage backends.

#![allow(dead_code, reason = "each test binary uses its own part of this")]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails")]

pub(crate) mod fault;
pub(crate) mod link;
pub(crate) mod s3;
pub(crate) mod silent_fault;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use chrono::{DateTime, TimeZone, Utc};
use etcdr_repository::{
    Identities, Location, Recipients, Repository, RetryPolicy, SealOptions, SealedImage,
    SigningKey, keys,
};
use etcdr_schemas::hold::Hold;
use etcdr_schemas::manifest::{FORMAT, ImageKind, Manifest, Source};
use etcdr_schemas::repository::RepositoryInfo;
use etcdr_schemas::{ClusterName, Revision, RunningSha256, Sha256Digest, SnapshotId};
use object_store::ObjectStore;

/// Returns a retry policy that allows about a dozen attempts but is short enough for tests of
/// permanent failures.
pub(crate) fn test_retry_policy() -> RetryPolicy {
    RetryPolicy::new(Duration::from_millis(1), Duration::from_millis(60))
}

pub(crate) type Store = Arc<dyn ObjectStore>;

/// An age key pair generated for one test.
pub(crate) struct AgeKeys {
    pub(crate) recipients: Recipients,
    pub(crate) identities: Identities,
}

impl AgeKeys {
    pub(crate) fn new() -> Self {
        let pair = keys::generate();
        Self {
            recipients: Recipients::parse(&[pair.recipient]).unwrap(),
            identities: Identities::parse(&pair.identity_file, "test").unwrap(),
        }
    }
}

/// Returns the contents of `etcdr.json` for a repository that encrypts to `keys`.
pub(crate) fn test_repository_info(keys: &AgeKeys) -> RepositoryInfo {
    RepositoryInfo {
        format: 1,
        repository_id: "0123456789abcdef0123456789abcdef".to_owned(),
        created_at: time_at_hour(0),
        recipients: keys.recipients.texts().to_vec(),
        unencrypted: false,
        conditional_writes: None,
        extra: serde_json::Map::new(),
    }
}

/// Initializes a repository in `store` that encrypts to `keys`.
pub(crate) async fn init_test_repository(store: Store, keys: &AgeKeys) -> Repository {
    Repository::init_on(store, &Location::memory(), test_retry_policy(), test_repository_info(keys))
        .await
        .unwrap()
}

/// Returns the time `hour` hours after a fixed start time.
pub(crate) fn time_at_hour(hour: u32) -> DateTime<Utc> {
    Utc.with_ymd_and_hms(2026, 11, 22, 0, 0, 0).unwrap() + chrono::Duration::hours(hour.into())
}

/// Returns the ID of the test snapshot taken at `hour`. Its revision is `1000 + hour`.
pub(crate) fn id_at_hour(hour: u32) -> SnapshotId {
    SnapshotId::new(time_at_hour(hour), Revision(1000 + i64::from(hour)), hour)
}

/// Returns `size` pseudorandom bytes, which do not compress.
pub(crate) fn incompressible_bytes(size: usize, seed: u32) -> Vec<u8> {
    let mut state = u64::from(seed).wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut bytes = Vec::with_capacity(size + 8);
    while bytes.len() < size {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes.truncate(size);
    bytes
}

/// Returns `size` bytes of Kubernetes-like keys, which compress well.
pub(crate) fn compressible_bytes(size: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(size + 64);
    for n in 0u64.. {
        if bytes.len() >= size {
            break;
        }
        bytes.extend(format!("/registry/pods/default/web-{:x}\n", n * 2_654_435_761).bytes());
    }
    bytes.truncate(size);
    bytes
}

/// Saves `data` as the snapshot for `hour`, with the same steps as the agent.
pub(crate) async fn save(
    repository: &Repository,
    hour: u32,
    data: &[u8],
    options: SealOptions,
    signer: Option<&SigningKey>,
) -> etcdr_repository::Result<Manifest> {
    let cluster = ClusterName::default();
    let id = id_at_hour(hour);
    let hasher = RunningSha256::new();

    let mut upload = repository.begin_image(&cluster, options, id.time(), hour, hasher, 0).await?;
    for chunk in data.chunks(64 << 10) {
        upload.write(Bytes::copy_from_slice(chunk)).await?;
    }
    let (staged, _) = upload.finish().await?;

    let stored = repository.publish_image(staged, &id).await?;
    let verified = match repository.read_back(&stored).await {
        Ok(verified) => verified,
        Err(error) => {
            let _ = repository.discard(stored).await;
            return Err(error);
        }
    };

    let image = verified.describe(Sha256Digest::of(data));
    Ok(repository.commit(test_manifest(&id, data, image), signer).await?.manifest)
}

/// Returns a hold without an expiry time for the snapshot taken at `hour`.
pub(crate) fn test_hold(hour: u32) -> Hold {
    Hold {
        snapshot: id_at_hour(hour),
        reason: "a test".to_owned(),
        by: None,
        created_at: time_at_hour(2),
        expires_at: None,
        stream: None,
        holders: Vec::new(),
        of_archive: Some(false),
        extra: serde_json::Map::new(),
    }
}

/// Returns a minimal manifest for a full snapshot of `data`.
pub(crate) fn test_manifest(
    id: &SnapshotId,
    data: &[u8],
    image: etcdr_schemas::manifest::Image,
) -> Manifest {
    Manifest {
        format: FORMAT,
        kind: ImageKind::Full,
        id: *id,
        cluster: ClusterName::default(),
        repository_id: None,
        cluster_id: None,
        members: Vec::new(),
        source: Source::default(),
        revision: id.revision(),
        compact_revision: None,
        raft_term: None,
        raft_index: None,
        db_size: data.len() as u64 - 32,
        db_size_in_use: None,
        started_at: id.time(),
        taken_at: None,
        finished_at: id.time(),
        image,
        hash_kv: None,
        agreement: None,
        alarms: Vec::new(),
        unasked: Vec::new(),
        warnings: Vec::new(),
        suspect: Vec::new(),
        trigger: None,
        tool_version: "test".to_owned(),
        previous_manifest_sha256: None,
        files: None,
        replaces: None,
        extra: serde_json::Map::new(),
    }
}

/// Returns options that compress quickly and encrypt to `keys`.
pub(crate) fn test_seal_options(keys: &AgeKeys) -> SealOptions {
    SealOptions { level: 1, workers: 2, ..SealOptions::new(Some(keys.recipients.clone())) }
}

/// Reads the snapshot data sequentially. Returns the bytes read and the message of the error that
/// stopped the read, if any.
pub(crate) async fn read_image_to_end(image: &SealedImage) -> (Vec<u8>, Option<String>) {
    let chunks = image.chunks();
    let read_all = move || {
        let mut bytes = Vec::new();
        for chunk in chunks {
            match chunk {
                Ok(chunk) => bytes.extend_from_slice(&chunk),
                Err(error) => return (bytes, Some(error.to_string())),
            }
        }
        (bytes, None)
    };
    tokio::task::spawn_blocking(read_all).await.unwrap()
}

/// Returns the sorted keys of all objects in `store`.
pub(crate) async fn list_object_keys(store: &dyn ObjectStore) -> Vec<String> {
    use futures_util::TryStreamExt;

    let objects: Vec<_> = store.list(None).try_collect().await.unwrap();
    let mut keys: Vec<String> = objects.iter().map(|meta| meta.location.to_string()).collect();
    keys.sort();
    keys
}
