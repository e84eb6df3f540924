//! Imports an existing snapshot file into the repository.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use chrono::{DateTime, SubsecRound as _, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::{Committed, RecentSnapshots, Repository, SealOptions, SigningKey};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::facts::{ImageFacts, Membership};
use etcdr_restore_engine::stream::{FileFormat, SnapshotScanner, as_snapshot_file};
use etcdr_schemas::manifest::{self, Image, ImageKind, Manifest, Source};
use etcdr_schemas::{
    ClusterId, ClusterName, Notice, NoticeKind, Progress, SnapshotId, Subcommand, message,
};
use etcdr_setup::Clock;
use futures_util::stream;
use tokio::sync::mpsc;

use super::Stages;
use crate::Error;
use crate::save::SaveOutcome;
use crate::save::ingest::{self, SnapshotUploadTarget, UploadedSnapshot};

/// The parameters of [`import`].
pub struct ImportRequest {
    /// The cluster name under which the snapshot is stored.
    pub cluster: ClusterName,
    /// The source to record in the manifest, usually the file's path.
    pub label: String,
    /// The compression and encryption options for the snapshot data.
    pub seal: SealOptions,
    /// The key that signs the manifest, or `None` to leave the manifest unsigned.
    pub signing_key: Option<SigningKey>,
    /// The random part of the snapshot ID.
    pub nonce: u32,
    /// The etcdr version to record in the manifest.
    pub tool_version: String,
    /// The time at which the snapshot was originally taken, as opposed to the time of the import.
    pub taken_at: TakenAt,
}

/// The time at which a snapshot file was taken, and the source of that information.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakenAt {
    /// The time was specified explicitly, for example with `--taken-at`.
    Said(DateTime<Utc>),
    /// The time is the file's modification time.
    FileTime(DateTime<Utc>),
    /// The time comes from the file name, because the file itself is a later copy.
    FileName(DateTime<Utc>),
    /// The time is unknown.
    Unknown,
}

/// The earliest plausible Unix time for an etcd snapshot. Earlier times are placeholders, which
/// tarballs and container images use when they do not preserve modification times.
const MIN_PLAUSIBLE_TIMESTAMP: i64 = 1_356_998_400; // 2013-01-01

impl TakenAt {
    /// Derives the time from a file's modification time. Returns [`Self::Unknown`] if that time is
    /// missing, implausibly old or too far in the future.
    #[must_use]
    pub(crate) fn from_modification_time(
        modified: Option<DateTime<Utc>>,
        now: DateTime<Utc>,
    ) -> Self {
        let latest_plausible = now.checked_add_signed(SKEW).unwrap_or(now);
        let is_plausible = |time: &DateTime<Utc>| {
            time.timestamp() >= MIN_PLAUSIBLE_TIMESTAMP && *time <= latest_plausible
        };
        modified.filter(is_plausible).map_or(Self::Unknown, |time| Self::FileTime(time.min(now)))
    }

    const fn time(self) -> Option<DateTime<Utc>> {
        match self {
            Self::Said(time) | Self::FileTime(time) | Self::FileName(time) => Some(time),
            Self::Unknown => None,
        }
    }
}

/// A blocking iterator over the decompressed chunks of a snapshot file or a copy of
/// `member/snap/db`.
pub type Chunks = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// The capacity of the channel between the reader thread and the upload. Each chunk is at most a
/// few MiB.
const MAX_QUEUED_CHUNKS: usize = 4;

/// Stores a file as a snapshot, with the same checks as a snapshot of a live cluster.
///
/// # Errors
/// Returns an [`Error`] if the file is invalid or cannot be stored. No manifest is written in that
/// case.
pub async fn import(
    repository: &Repository,
    request: ImportRequest,
    chunks: Chunks,
    clock: &Clock,
    progress: &Arc<dyn Progress>,
) -> Result<SaveOutcome, Error> {
    // The ID contains the time at which the snapshot was taken, so that sorting and retention work
    // correctly.
    let taken_at = request.taken_at.time().map(|time| time.trunc_subsecs(0));
    let started_at = taken_at.unwrap_or_else(clock);

    let (sender, mut receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    let reader = tokio::task::spawn_blocking(move || send_chunks_to_upload(chunks, &sender));
    let stream = stream::poll_fn(move |context| receiver.poll_recv(context));

    progress.begin("importing", None);
    let target = SnapshotUploadTarget {
        repository,
        cluster: &request.cluster,
        encoding_options: request.seal,
        started_at,
        snapshot_id_nonce: request.nonce,
        stream_throttle: None,
        size: 0,
        scanner: SnapshotScanner::new(),
    };
    let UploadedSnapshot { id, verified_object, scan_result, .. } =
        ingest::store_snapshot_stream(target, stream, progress).await?;
    let form = reader.await.ok().flatten();

    let facts = scan_result.facts;
    let origin = identify_cluster(repository, &request.cluster, &facts.membership, clock()).await;
    let image = verified_object.describe(scan_result.plain_sha256);
    let manifest = Manifest {
        cluster_id: origin.cluster_id,
        started_at,
        taken_at,
        finished_at: clock(),
        tool_version: request.tool_version,
        ..build_manifest(id, request.cluster, request.label, &facts, image)
    };
    let mut notes = import_notes(&manifest, request.taken_at, &origin);
    notes.extend(facts.empty_note());

    let Committed { manifest, succession } =
        repository.commit(manifest, request.signing_key.as_ref()).await?;
    let notices = import_warnings(form, &manifest.id).into_iter().chain(notes).collect();
    Ok(SaveOutcome {
        manifest,
        notices,
        succession,
        without_quorum: false,
        stages: Stages::default(),
    })
}

/// Builds a manifest for an imported file, containing only the information found in the file
/// itself.
pub fn build_manifest(
    id: SnapshotId,
    cluster: ClusterName,
    label: String,
    facts: &ImageFacts,
    image: Image,
) -> Manifest {
    Manifest {
        format: manifest::FORMAT,
        kind: ImageKind::Imported,
        id,
        cluster,
        repository_id: None,
        cluster_id: None,
        members: Vec::new(),
        source: Source {
            endpoint: label,
            storage_version: facts.storage_version.clone(),
            ..Source::default()
        },
        revision: facts.revision,
        compact_revision: facts.compact_revision,
        raft_term: facts.raft_term,
        raft_index: facts.raft_index,
        db_size: facts.db_size,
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
        tool_version: String::new(),
        previous_manifest_sha256: None,
        files: None,
        replaces: None,
        extra: serde_json::Map::new(),
    }
}

/// The etcd cluster that an imported file came from, and the one that its cluster name refers to.
struct ImportedFileOrigin {
    /// The ID of the file's etcd cluster, or `None` if it cannot be determined.
    cluster_id: Option<ClusterId>,
    /// The ID of the etcd cluster that is currently backed up under the cluster name.
    current_cluster_id: Option<ClusterId>,
}

/// Determines the etcd cluster that an imported file came from.
///
/// A snapshot file lists its members, but not its cluster ID. If a recent snapshot under this
/// cluster name shares a member with the file, its cluster ID is used. Otherwise, the ID is
/// computed as if the listed members had founded the cluster.
async fn identify_cluster(
    repository: &Repository,
    cluster: &ClusterName,
    membership: &Membership,
    now: DateTime<Utc>,
) -> ImportedFileOrigin {
    let computed_id = membership.cluster_id();
    let lookup = async {
        let listing = repository.list(cluster).await?;
        let mut recent = RecentSnapshots::new(repository, cluster, &listing, now);
        recent.load_next_window().await?;

        let manifests = recent.snapshots().iter().filter_map(|snapshot| snapshot.loaded.as_ref());
        let shares_member = |manifest: &Manifest| {
            manifest.members.iter().any(|member| membership.members.contains(&member.id))
        };
        let matching =
            manifests.map(|loaded| &loaded.manifest).find(|manifest| shares_member(manifest));
        let matching_id = matching.and_then(|manifest| manifest.cluster_id);
        Ok::<_, etcdr_repository::Error>((matching_id, recent.clusters().current))
    };

    // A failed lookup does not prevent the import.
    let (matching_id, current_cluster_id) = lookup.await.unwrap_or_default();
    ImportedFileOrigin { cluster_id: matching_id.or(computed_id), current_cluster_id }
}

/// Returns notes on the time assigned to an imported snapshot, and on whether `latest` can select
/// it.
fn import_notes(
    manifest: &Manifest,
    taken_at: TakenAt,
    origin: &ImportedFileOrigin,
) -> Vec<Notice> {
    let time_note = |time: DateTime<Utc>, time_source: &str| {
        let time = time.format("%Y-%m-%d %H:%M:%S UTC");
        NoticeKind::ImportTakenAt.with(message![
            format!(
                "the snapshot is dated {time}{time_source}. Retention rules use this time; run "
            ),
            Subcommand::SnapshotHold,
            " to exempt the snapshot from them"
        ])
    };
    let mut notes = vec![match taken_at {
        TakenAt::Said(time) => time_note(time, ""),
        TakenAt::FileTime(time) => {
            time_note(time, ", the file's modification time (override with --taken-at TIME)")
        }
        TakenAt::FileName(time) => {
            time_note(time, ", the time in the file name (override with --taken-at TIME)")
        }
        TakenAt::Unknown => NoticeKind::ImportTimeUnknown.with(
            "the snapshot's time is unknown, so the snapshot is treated as the oldest. To \
             set the time, import the file with --taken-at TIME",
        ),
    }];

    match (origin.cluster_id, origin.current_cluster_id) {
        (Some(imported), Some(current)) if imported != current => {
            notes.push(NoticeKind::ImportOtherCluster.with(format!(
                "the snapshot is from etcd cluster {imported}, but {} currently refers to \
                 {current}, so `latest` will not select this snapshot",
                manifest.cluster
            )));
        }
        (None, Some(current)) => notes.push(NoticeKind::ImportClusterUnknown.with(format!(
            "cannot tell whether the snapshot is from etcd cluster {current}, which {} currently \
             refers to, so `latest` will not select this snapshot",
            manifest.cluster
        ))),
        _ => {}
    }
    notes
}

/// Returns a warning if the imported file is a raw database, which has no checksum.
fn import_warnings(form: Option<FileFormat>, id: &SnapshotId) -> Vec<Notice> {
    match form {
        Some(FileFormat::RawDatabase) => vec![NoticeKind::ImportRawDatabase.with(message![
            "the file is a raw database without a checksum, so earlier corruption would go \
             undetected. Check the data with ",
            Subcommand::Verify.command().value(id).args(["--level", "structure"])
        ])],
        _ => Vec::new(),
    }
}

/// Converts `chunks` to the snapshot file format, sends them to the upload, and returns the file's
/// original format.
///
/// This function blocks. On failure, it sends the error as the last item and returns `None`.
fn send_chunks_to_upload(
    chunks: Chunks,
    sender: &mpsc::Sender<Result<Bytes, EngineError>>,
) -> Option<FileFormat> {
    let mut send_chunk = |bytes| {
        let aborted_error = |_| io::Error::other("the upload was aborted");
        sender.blocking_send(Ok(bytes)).map_err(aborted_error)
    };
    match as_snapshot_file(chunks, &mut send_chunk) {
        Ok(form) => Some(form),
        Err(error) => {
            // If the receiver has been dropped, the upload reports its own error.
            let _ = sender.blocking_send(Err(error));
            None
        }
    }
}
