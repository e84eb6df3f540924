//! One full snapshot of a live cluster: ask, stream, store, read back, record.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::ConnectOptions;
use etcdr_repository::{
    Committed, ProvenImage, Recipients, Repository, SealOptions, SigningKey, Succession,
};
use etcdr_restore_engine::facts::ImageFacts;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::claim::Trigger;
use etcdr_schemas::config::CaptureConfig;
use etcdr_schemas::manifest::{self, FilesArchive, ImageKind, Manifest, Source as ManifestSource};
use etcdr_schemas::{
    ClusterName, HasNotices as _, MemberId, Message, Notice, NoticeKind, Progress, SnapshotId,
    message,
};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::backup::host_files;
use crate::setup::settings::Settings;
use crate::support::schedule::in_window;
use crate::{Clock, Error};
use comparison::Comparison;
use health::Health;
use ingest::{Ingested, Target};
use question::{NoAnswer, Question, ask};
use source::Source;

pub(crate) use agreement::{Answer, MemberHash, weigh};
pub use attempt::{may_retry, unsigned_warning};
pub use compare::hash_at;
pub(crate) use compare::keeps_hashes;
pub use health::{ReachError, reach, reported_alarms};
pub use pace::Pace;
pub use policy::AgreementPolicy;
pub use question::PATIENCE;

mod agreement;
mod attempt;
mod compare;
mod comparison;
pub(crate) mod health;
pub(crate) mod ingest;
mod pace;
pub(crate) mod policy;
pub(crate) mod question;
pub mod quorum;
pub(crate) mod source;
pub(crate) mod v2_store;

/// What to save, and how.
pub struct SaveRequest {
    /// Name of the cluster in the repository.
    pub cluster: ClusterName,
    /// Endpoints to choose from.
    pub endpoints: Vec<ConnectOptions>,
    /// Revisions by which the chosen member may be behind the newest that answers.
    pub max_lag: u64,
    /// Time without progress after which the stream counts as dead.
    pub stall_timeout: Duration,
    /// How the image is packed.
    pub seal: SealOptions,
    /// Files and folders of this host that are saved with it.
    pub files: Vec<PathBuf>,
    /// Signs the manifest.
    pub signing_key: Option<SigningKey>,
    /// Random part of the snapshot's id.
    pub nonce: u32,
    /// Version recorded in the manifest.
    pub tool_version: String,
    /// What the snapshot is taken for, where it is not taken by hand.
    pub trigger: Option<Trigger>,
    /// How fast and for how long etcd may be asked; `None` as fast as it goes.
    pub pace: Option<Arc<Pace>>,
    /// How the members are compared before.
    pub agreement: AgreementPolicy,
}

impl SaveRequest {
    /// A save by hand, as the settings describe it.
    ///
    /// # Errors
    /// When the password or the signing key cannot be read.
    pub fn new(
        settings: &Settings,
        recipients: Option<Recipients>,
        nonce: u32,
        tool_version: &str,
        now: DateTime<Utc>,
    ) -> Result<Self, Error> {
        let config = &settings.config;
        Ok(Self {
            cluster: config.cluster.clone(),
            endpoints: settings.endpoints()?,
            max_lag: config.capture.max_lag,
            stall_timeout: config.etcd.stall_timeout.0,
            seal: settings.seal(recipients),
            files: config.files.iter().map(PathBuf::from).collect(),
            signing_key: settings.signing_key()?,
            nonce,
            tool_version: tool_version.to_owned(),
            trigger: None,
            pace: Some(Pace::new(&config.capture, config.etcd.metrics_url.clone())),
            agreement: AgreementPolicy::of(&config.agreement, in_window(&config.agreement, now)),
        })
    }
}

/// A snapshot that exists.
#[derive(Debug)]
pub struct Saved {
    /// Its manifest, as stored.
    pub manifest: Manifest,
    /// What a person should check; the manifest's `suspect` reasons among them.
    pub warnings: Vec<String>,
    /// What follows from what was asked for.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
    /// How it follows the other snapshots of its name. Not among the warnings: an agent shows it as
    /// a state that lasts.
    pub succession: Succession,
    /// Whether the cluster had no quorum.
    pub without_quorum: bool,
    /// How long each stage took.
    pub stages: Stages,
}

etcdr_schemas::has_notices!(Saved { warnings: Warning, notes: Note });

impl Saved {
    /// Creates the result for a stored snapshot, without notices or timings.
    #[must_use]
    pub fn new(manifest: Manifest, succession: Succession) -> Self {
        Self {
            manifest,
            warnings: Vec::new(),
            notes: Vec::new(),
            notices: Vec::new(),
            succession,
            without_quorum: false,
            stages: Stages::default(),
        }
    }

    /// What is to be said of the etcd clusters behind its name.
    #[must_use]
    pub fn lineage(&self) -> LineageRemarks {
        LineageRemarks::of(&self.manifest, &self.succession)
    }

    /// Returns all warnings and notes, including those of [`Self::lineage`].
    #[must_use]
    pub fn all_notices(&self) -> Vec<Notice> {
        [self.notices(), self.lineage().notices()].concat()
    }

    /// Returns the text of all warnings.
    #[deprecated(note = "use `all_notices`, which also returns the codes")]
    #[must_use]
    pub fn all_warnings(&self) -> Vec<String> {
        self.all_notices()
            .into_iter()
            .filter(Notice::is_warning)
            .map(|notice| notice.text)
            .collect()
    }
}

/// Takes one full snapshot, of the member that is asked when its data agrees with that of the
/// others.
///
/// Only the stream is needed. What else is asked of etcd (status, members, alarms, a linearizable
/// read, hashes) has short deadlines, and what is not answered is recorded in the manifest.
///
/// Of several members, hashes are compared first. Where a majority disagrees with the chosen
/// member, one of the majority is saved in its place. Where there is no majority, one snapshot of
/// each side is taken and marked suspect; the first that is returned is that of the chosen member.
/// `gate` is asked right before a manifest is written: its refusal means that none is, and it may
/// give a time after which it must not be written any more.
///
/// When this returns `Ok`, and only then, the snapshots exist.
///
/// # Errors
/// [`Error`], or that of the gate; no manifest was written, or, where there is no majority, not
/// that of every side.
pub async fn save<G: Gate>(
    repository: &Repository,
    request: SaveRequest,
    clock: &Clock,
    progress: &Arc<dyn Progress>,
    gate: &G,
) -> Result<Vec<Saved>, G::Error> {
    let began = Instant::now();
    let source = source::choose(request.endpoints.clone(), request.max_lag).await?;
    let cluster = source.status().map(|status| status.cluster_id);
    let (health, earlier) = tokio::join!(
        health::examine(&source),
        comparison::earlier(repository, &request.cluster, cluster),
    );
    let examine = began.elapsed();
    let mut run = Saving {
        repository,
        request: &request,
        clock,
        progress,
        health: &health,
        stages: Stages { examine, ..Stages::default() },
    };
    // Hashes come before the stream and never beside it, also where there is one member only: etcd
    // blocks writes while it computes one, and computes longer while it streams.
    let asked = Instant::now();
    let compared =
        comparison::compare(&source, &health, &request.agreement, earlier, clock()).await;
    run.stages.agreement = asked.elapsed();
    let mut saved = Vec::new();
    let sides = sides(source, &health, compared).await;
    for (number, (source, compared)) in sides.into_iter().enumerate() {
        let image = run.store_image(&source, number).await?;
        saved.push(run.record(image, &source, compared, gate).await?);
    }
    Ok(saved)
}

/// Time for a commit that no claim limits.
const NO_LIMIT: Duration = Duration::from_secs(86_400);

/// Most sides of a cluster without majority that are saved.
const MAX_SIDES: usize = 3;

/// The members to save from: one, or one of each side where there is no majority.
async fn sides(source: Source, health: &Health, compared: Comparison) -> Vec<(Source, Comparison)> {
    let Some(own) = source.member() else { return vec![(source, compared)] };
    let wanted = compared.verdict.sources(own);
    let mut sides = Vec::new();
    for members in wanted.into_iter().take(MAX_SIDES).filter(|members| !members.contains(&own)) {
        if let Some(other) = reach_one(&members, health).await {
            let compared = compared.seen_from(&other);
            sides.push((other, compared));
        }
    }
    // A majority that cannot be streamed from is no reason to have nothing: what there is, is
    // marked suspect.
    if sides.is_empty() || !compared.verdict.has_majority() {
        sides.insert(0, (source, compared));
    }
    sides
}

/// The first of some members that has what the cluster has, after a wait for it; `None`, and a
/// warning, when there is none.
async fn reach_one(members: &[MemberId], health: &Health) -> Option<Source> {
    let mut reason = "none of those members responded".to_owned();
    for one in health.others.iter().filter(|one| members.contains(&one.status.member_id)) {
        let read = match health.lost() {
            None => ask(Question::LinearizableRead, one.client.current_revision()).await.map(drop),
            Some(_) => Ok(()),
        };
        match read {
            Ok(()) => {
                let (client, options) = (one.client.clone(), one.options.clone());
                return Some(Source { client, options, status: Ok(one.status.clone()) });
            }
            Err(failed) => reason = failed.reason,
        }
    }
    tracing::warn!(%reason, "cannot take a snapshot from the members whose data differs");
    None
}

/// One run of a save, which may take more than one snapshot.
struct Saving<'a> {
    repository: &'a Repository,
    request: &'a SaveRequest,
    clock: &'a Clock,
    progress: &'a Arc<dyn Progress>,
    health: &'a Health,
    stages: Stages,
}

/// Bytes that are stored and proven.
struct Image {
    ingested: Ingested,
    started_at: DateTime<Utc>,
    /// For how long etcd's stream was open, where that was watched.
    held: Option<Duration>,
}

impl Saving<'_> {
    /// Stores the bytes of one member. `number` counts the snapshots of one run, so that their ids
    /// differ.
    async fn store_image(&self, source: &Source, number: usize) -> Result<Image, Error> {
        let started_at = (self.clock)();
        let pace = self.request.pace.as_deref();
        let watched = self.request.pace.as_ref();
        // Without quorum nobody writes, and a read that is waited for would slow down what may be
        // the last chance.
        let watched = watched.filter(|_| self.health.lost().is_none());
        let _watching = watched.and_then(|pace| pace.watch(&source.client, &source.options));
        // Counted from before the request: etcd opens its read transaction when the request
        // arrives.
        pace.inspect(|pace| pace.opening());
        let silent = self.health.silent;
        let stream = source.open(silent, self.request.stall_timeout).await?;
        pace.inspect(|pace| pace.opened(stream.total()));
        self.progress.begin("saving", Some(stream.total()));
        let number = u32::try_from(number).unwrap_or(u32::MAX);
        let target = Target {
            repository: self.repository,
            cluster: &self.request.cluster,
            seal: self.request.seal.clone(),
            started_at,
            nonce: self.request.nonce.wrapping_add(number),
            pace,
        };
        let ingested = ingest::run(target, stream, self.progress).await?;
        Ok(Image { ingested, started_at, held: pace.map(Pace::held) })
    }

    /// Writes the manifest.
    async fn record<G: Gate>(
        &self,
        image: Image,
        source: &Source,
        compared: Comparison,
        gate: &G,
    ) -> Result<Saved, G::Error> {
        let Image { ingested: Ingested { id, proven, scanned, timing }, started_at, held } = image;
        let (health, facts) = (self.health, scanned.facts);
        let dissent = compared.verdict.suspect.iter().cloned();
        let suspect: Vec<_> = dissent.chain(health.suspicions(facts.revision)).collect();
        let unasked: Vec<_> = health.unasked.iter().chain(&compared.verdict.unasked).collect();
        let mut warnings = health.warnings.clone();
        warnings.extend(
            unasked.iter().map(|failed| NoticeKind::EtcdQueryFailed.with(failed.sentence())),
        );
        let (files, unsaved) = self.store_host_files(&id).await;
        warnings.extend(unsaved);
        let recorded = bounded(&warnings);
        warnings.splice(
            0..0,
            suspect.iter().map(|reason| NoticeKind::SnapshotSuspect.with(reason.clone())),
        );
        let (status, in_use) = (source.status(), source.status().map(|one| one.db_size_in_use));
        let (hash_kv, agreement) = compared.clone().record(id, started_at, in_use);
        let manifest = Manifest {
            format: manifest::FORMAT,
            kind: ImageKind::Full,
            id,
            cluster: self.request.cluster.clone(),
            repository_id: None,
            cluster_id: status.map(|status| status.cluster_id),
            members: health.members.clone(),
            source: source_entry(source, health, &facts),
            revision: facts.revision,
            compact_revision: facts.compact_revision,
            raft_term: facts.raft_term,
            raft_index: facts.raft_index,
            db_size: facts.db_size,
            db_size_in_use: in_use,
            started_at,
            taken_at: None,
            finished_at: (self.clock)(),
            image: proven.describe(scanned.plain_sha256),
            files,
            hash_kv,
            agreement: Some(agreement),
            alarms: health.alarms.clone(),
            unasked: unasked.into_iter().map(NoAnswer::record).collect(),
            warnings: recorded,
            suspect,
            trigger: self.request.trigger.clone(),
            tool_version: self.request.tool_version.clone(),
            previous_manifest_sha256: None,
            replaces: None,
            extra: serde_json::Map::new(),
        };
        let began = Instant::now();
        let Committed { manifest, succession } = self.commit(manifest, proven, gate).await?;
        let mut stages = Stages { commit: began.elapsed(), ..timing.into_stages(self.stages) };
        if let Some(held) = held {
            stages.stream = held;
        }
        let without_quorum = health.lost().is_some();
        Ok(Saved { without_quorum, stages, ..Saved::new(manifest, succession) }
            .with_notices(warnings.into_iter().chain(facts.empty_note())))
    }

    async fn store_host_files(&self, id: &SnapshotId) -> (Option<FilesArchive>, Vec<Notice>) {
        let SaveRequest { cluster, files, seal, trigger, .. } = self.request;
        let agent = trigger.as_ref().map(|trigger| trigger.agent.clone());
        host_files::store(self.repository, cluster, id, files, seal.recipients.as_ref(), agent)
            .await
    }

    /// Makes the snapshot exist. When the time is over, the request may still reach the store:
    /// nobody knows then whether the manifest exists, and the error says so.
    async fn commit<G: Gate>(
        &self,
        manifest: Manifest,
        proven: ProvenImage,
        gate: &G,
    ) -> Result<Committed, G::Error> {
        // Asked last, when the image is proven: while it streamed, another agent may have taken the
        // tick over. The write must end within the limit, because after it another agent may
        // commit.
        let limit = match gate.may_commit(&manifest).await {
            Ok(limit) => limit.unwrap_or(NO_LIMIT),
            Err(error) => {
                // Whoever may commit has an image of its own; no manifest will name this one.
                let _ = self.repository.discard(proven).await;
                return Err(error);
            }
        };
        let id = manifest.id;
        let commit = self.repository.commit(manifest, self.request.signing_key.as_ref());
        let committed = tokio::time::timeout(limit, commit).await;
        Ok(committed.map_err(|_| Error::CommitUnsure { id, limit })?.map_err(Error::from)?)
    }
}

// Who says whether a snapshot may be committed.

/// Decides, right before a manifest is written, whether it may be.
pub trait Gate: Send + Sync {
    /// Why it may not be committed, or why there is nothing to commit.
    type Error: From<Error> + Send;

    /// Whether a snapshot with this manifest may be committed, and for how long from now; `None`
    /// for ever.
    ///
    /// # Errors
    /// Then it must not be.
    fn may_commit<'a>(
        &'a self,
        manifest: &'a Manifest,
    ) -> BoxFuture<'a, Result<Option<Duration>, Self::Error>>;
}

/// The gate of a caller that contends with nobody.
#[derive(Debug, Clone, Copy)]
pub struct Always;

impl Gate for Always {
    type Error = Error;

    fn may_commit<'a>(&'a self, _: &'a Manifest) -> BoxFuture<'a, Result<Option<Duration>, Error>> {
        Box::pin(async { Ok(None) })
    }
}

// What a new snapshot says of the etcd clusters that are saved under its name. Pure.

/// What is to be said of how a snapshot follows the others of its name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LineageRemarks {
    /// Needs a look: other clusters save under this name, too.
    pub warning: Option<String>,
    /// Expected after a restore, and said once.
    pub note: Option<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
}

etcdr_schemas::has_notices!(LineageRemarks { warning: Warning, note: Note });

impl LineageRemarks {
    /// Of a snapshot that was just written.
    #[must_use]
    pub fn of(manifest: &Manifest, succession: &Succession) -> Self {
        let name = &manifest.cluster;
        let own = manifest.cluster_id.map_or("?".to_owned(), |id| id.to_string());
        match succession {
            Succession::Same => Self::default(),
            Succession::Switched { from } => {
                Self::default().with_notices([NoticeKind::ClusterSwitched.with(format!(
                    "{name} now refers to etcd cluster {own} instead of {from}. This is expected \
                     after a restore. Otherwise, two clusters are sharing one name, and each \
                     needs its own --cluster name."
                ))])
            }
            Succession::Interleaved { clusters } => {
                let others = clusters.iter().filter(|id| Some(**id) != manifest.cluster_id);
                let others: Vec<_> = others.map(ToString::to_string).collect();
                Self::default().with_notices([NoticeKind::ClusterInterleaved.with(message![
                    format!(
                        "more than one etcd cluster is backed up under the name {name}: {own} \
                         (this one) and {}. If etcd restarted empty after losing its data, \
                         restore the other cluster with now@{}. If both clusters are live, give \
                         each its own --cluster name, or set ",
                        others.join(", "),
                        others.first().map_or("ID", String::as_str)
                    ),
                    Message::code("cluster"),
                    " in its configuration. Until then, ",
                    Message::code("latest"),
                    format!(" is rejected as ambiguous, so use latest@{own}.")
                ])])
            }
        }
    }
}

// Parts of a manifest.

/// Most warnings that a manifest records, and the most characters of each.
const MAX_WARNINGS: (usize, usize) = (32, 500);

/// Warnings as a manifest records them: a bounded number, each of bounded length.
fn bounded(warnings: &[Notice]) -> Vec<String> {
    let (most, characters) = MAX_WARNINGS;
    let cut = |warning: &Notice| warning.text.chars().take(characters).collect();
    warnings.iter().take(most).map(cut).collect()
}

/// Where the bytes came from, as far as the member said.
fn source_entry(source: &Source, health: &Health, facts: &ImageFacts) -> ManifestSource {
    let status = source.status();
    ManifestSource {
        member_id: source.member(),
        endpoint: source.options.endpoint.clone(),
        server_version: status.map(|status| status.version.clone()),
        storage_version: facts.storage_version.clone(),
        v2_keys: health.v2_keys,
    }
}

// How long the stages of a capture took.

/// How long each stage of a capture took.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stages {
    /// Status, members, alarms.
    pub examine: Duration,
    /// HashKV of all members.
    pub agreement: Duration,
    /// From the first to the last byte of etcd's stream: for so long its read transaction was open.
    pub stream: Duration,
    /// From the last byte of the stream to the last byte in the store.
    pub upload: Duration,
    /// Reading the stored image back.
    pub read_back: Duration,
    /// Signature and manifest.
    pub commit: Duration,
}

// How often a capture that failed is tried again, and after which pauses.

/// Longest pause between two tries.
const MAX_PAUSE: Duration = Duration::from_secs(300);

/// The tries of one capture, which are counted: a whole capture costs etcd and the store more than
/// a request, whose tries are limited by time.
#[derive(Debug, Clone, Copy)]
pub struct Tries {
    backoff: Backoff,
    left: u32,
    failed: u32,
}

impl Tries {
    /// As the configuration asks for them.
    #[must_use]
    pub const fn of(config: &CaptureConfig) -> Self {
        let backoff = Backoff { first: config.retry_pause.0, most: MAX_PAUSE };
        Self { backoff, left: config.retries, failed: 0 }
    }

    /// The pause before the next try; `None` when there is none.
    pub fn again(&mut self, random: u32) -> Option<Duration> {
        self.left = self.left.checked_sub(1)?;
        self.failed += 1;
        Some(self.backoff.pause(self.failed, random))
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::units::Span;

    use super::*;

    #[test]
    fn tries_are_counted_and_pauses_grow() {
        let config =
            CaptureConfig { retries: 3, retry_pause: Span::seconds(5), ..Default::default() };
        let mut tries = Tries::of(&config);
        let pauses = [(); 5].map(|()| tries.again(u32::MAX).map(|pause| pause.as_secs()));
        assert_eq!(pauses, [Some(5), Some(10), Some(20), None, None]);
        let none = CaptureConfig { retries: 0, ..config };
        assert_eq!(Tries::of(&none).again(0), None);
    }
}
