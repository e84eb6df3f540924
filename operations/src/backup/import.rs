//! Stores a snapshot file as a snapshot of the repository.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use chrono::{DateTime, SubsecRound as _, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::{Committed, Recent, Repository, SealOptions, SigningKey};
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::facts::{ImageFacts, Membership};
use etcdr_restore_engine::stream::{Form, as_snapshot_file};
use etcdr_schemas::manifest::{self, Image, ImageKind, Manifest, Source};
use etcdr_schemas::{
    ClusterId, ClusterName, HasNotices as _, Notice, NoticeKind, Progress, SnapshotId, Subcommand,
    message,
};
use futures_util::stream;
use tokio::sync::mpsc;

use crate::backup::capture::Saved;
use crate::backup::capture::ingest::{self, Ingested, Target};
use crate::{Clock, Error};

/// What to import, and how.
pub struct ImportRequest {
    /// Name of the cluster in the repository.
    pub cluster: ClusterName,
    /// What the manifest names as the source: the file's path.
    pub label: String,
    /// How the image is packed.
    pub seal: SealOptions,
    /// Signs the manifest.
    pub signing_key: Option<SigningKey>,
    /// Random part of the snapshot's id.
    pub nonce: u32,
    /// Version recorded in the manifest.
    pub tool_version: String,
    /// When the file was taken. It is never the time of the import.
    pub taken_at: TakenAt,
}

/// When a file was taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakenAt {
    /// Somebody said so.
    Said(DateTime<Utc>),
    /// The file was last written then.
    FileTime(DateTime<Utc>),
    /// The file's name has this time, and the file is a later copy.
    FileName(DateTime<Utc>),
    /// Nobody knows.
    Unknown,
}

/// Before this no file of etcd's was written: a time of before it is what archives and images of
/// containers write where they keep none.
const FIRST: i64 = 1_356_998_400; // 2013-01-01

impl TakenAt {
    /// Of a file that was last written then.
    #[must_use]
    pub fn of_file(modified: Option<DateTime<Utc>>, now: DateTime<Utc>) -> Self {
        let limit = now.checked_add_signed(SKEW).unwrap_or(now);
        let possible = |time: &DateTime<Utc>| time.timestamp() >= FIRST && *time <= limit;
        modified.filter(possible).map_or(Self::Unknown, |time| Self::FileTime(time.min(now)))
    }

    const fn time(self) -> Option<DateTime<Utc>> {
        match self {
            Self::Said(time) | Self::FileTime(time) | Self::FileName(time) => Some(time),
            Self::Unknown => None,
        }
    }
}

/// Blocking chunks of an unpacked file: a snapshot file, or a copy of `member/snap/db`.
pub type Chunks = Box<dyn Iterator<Item = io::Result<Bytes>> + Send>;

/// Chunks between the reading thread and the upload; each is at most a few MiB.
const QUEUE: usize = 4;

/// Stores a file as a snapshot, with the same checks that a capture makes.
///
/// # Errors
/// [`Error`]; no manifest was written.
pub async fn import(
    repository: &Repository,
    request: ImportRequest,
    chunks: Chunks,
    clock: &Clock,
    progress: &Arc<dyn Progress>,
) -> Result<Saved, Error> {
    // The id has the time at which the data was taken: what sorts and prunes by it is right then.
    let taken_at = request.taken_at.time().map(|time| time.trunc_subsecs(0));
    let started_at = taken_at.unwrap_or_else(clock);
    let (send, mut receive) = mpsc::channel(QUEUE);
    let reader = tokio::task::spawn_blocking(move || read(chunks, &send));
    let stream = stream::poll_fn(move |context| receive.poll_recv(context));
    progress.begin("importing", None);
    let target = Target {
        repository,
        cluster: &request.cluster,
        seal: request.seal,
        started_at,
        nonce: request.nonce,
        pace: None,
    };
    let Ingested { id, proven, scanned, .. } = ingest::run(target, stream, progress).await?;
    let form = reader.await.ok().flatten();
    let facts = scanned.facts;
    let origin = origin(repository, &request.cluster, &facts.membership, clock()).await;
    let image = proven.describe(scanned.plain_sha256);
    let manifest = Manifest {
        cluster_id: origin.cluster_id,
        started_at,
        taken_at,
        finished_at: clock(),
        tool_version: request.tool_version,
        ..manifest(id, request.cluster, request.label, &facts, image)
    };
    let mut notes = notes(&manifest, request.taken_at, &origin);
    notes.extend(facts.empty_note());
    let Committed { manifest, succession } =
        repository.commit(manifest, request.signing_key.as_ref()).await?;
    let warnings = warnings(form, &manifest.id);
    Ok(Saved::new(manifest, succession).with_notices(warnings).with_notices(notes))
}

/// The manifest of a file, as far as its bytes tell.
pub(crate) fn manifest(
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

/// Whose a file is.
struct Origin {
    /// The etcd cluster, where that can be found out.
    cluster_id: Option<ClusterId>,
    /// The cluster that is saved under this name.
    current: Option<ClusterId>,
}

/// An image lists its members and not the id of its cluster. Where snapshots of this name list one
/// of these members, the file is of their cluster; otherwise the id is computed, as if these were
/// the first members.
async fn origin(
    repository: &Repository,
    cluster: &ClusterName,
    membership: &Membership,
    now: DateTime<Utc>,
) -> Origin {
    let computed = membership.cluster_id();
    let known = async {
        let listing = repository.list(cluster).await?;
        let mut recent = Recent::of(repository, cluster, &listing, now);
        recent.more().await?;
        let manifests = recent.snapshots().iter().filter_map(|one| one.loaded.as_ref());
        let of_them = |manifest: &Manifest| {
            manifest.members.iter().any(|member| membership.members.contains(&member.id))
        };
        let found = manifests.map(|loaded| &loaded.manifest).find(|manifest| of_them(manifest));
        let found = found.and_then(|manifest| manifest.cluster_id);
        Ok::<_, etcdr_repository::Error>((found, recent.clusters().current))
    };
    // The import does not depend on it.
    let (found, current) = known.await.unwrap_or_default();
    Origin { cluster_id: found.or(computed), current }
}

fn notes(manifest: &Manifest, taken_at: TakenAt, origin: &Origin) -> Vec<Notice> {
    let counts = |time: DateTime<Utc>, whose: &str| {
        let time = time.format("%Y-%m-%d %H:%M:%S UTC");
        NoticeKind::ImportTakenAt.with(message![
            format!("the snapshot is dated {time}{whose}. Retention rules use this time; run "),
            Subcommand::SnapshotHold,
            " to exempt the snapshot from them"
        ])
    };
    let mut notes = vec![match taken_at {
        TakenAt::Said(time) => counts(time, ""),
        TakenAt::FileTime(time) => {
            counts(time, ", the file's modification time (override with --taken-at TIME)")
        }
        TakenAt::FileName(time) => {
            counts(time, ", the time in the file name (override with --taken-at TIME)")
        }
        TakenAt::Unknown => NoticeKind::ImportTimeUnknown.with(
            "the snapshot's time is unknown, so the snapshot is never treated as the latest. To \
             set the time, import the file with --taken-at TIME",
        ),
    }];
    match (origin.cluster_id, origin.current) {
        (Some(own), Some(current)) if own != current => {
            notes.push(NoticeKind::ImportOtherCluster.with(format!(
                "the snapshot is from etcd cluster {own}, but {} currently refers to {current}, \
                 so `latest` will not select this snapshot",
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

fn warnings(form: Option<Form>, id: &SnapshotId) -> Vec<Notice> {
    match form {
        Some(Form::RawDatabase) => vec![NoticeKind::ImportRawDatabase.with(message![
            "the file is a raw database without a checksum, so earlier corruption would go \
             undetected. Check the data with ",
            Subcommand::Verify.command().value(id).args(["--level", "structure"])
        ])],
        _ => Vec::new(),
    }
}

/// Runs on a blocking thread. An error is sent as the last item of the channel, and `None` is
/// returned.
fn read(chunks: Chunks, send: &mpsc::Sender<Result<Bytes, EngineError>>) -> Option<Form> {
    let mut out = |bytes| {
        let gone = |_| io::Error::other("the upload was aborted");
        send.blocking_send(Ok(bytes)).map_err(gone)
    };
    match as_snapshot_file(chunks, &mut out) {
        Ok(form) => Some(form),
        Err(error) => {
            // A receiver that is gone has an error of its own to report.
            let _ = send.blocking_send(Err(error));
            None
        }
    }
}
