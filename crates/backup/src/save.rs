//! Takes a full snapshot of a live cluster.
//!
//! A save queries the cluster, uploads the snapshot stream, reads the data back, and writes the
//! manifest.

use std::sync::Arc;
use std::time::Duration;

pub(crate) use agreement::{HashResponse, MemberHash, compare_hashes};
pub use attempt::{may_retry, unsigned_warning};
use chrono::{DateTime, Utc};
use comparison::{HashComparison, PreviousHashComparison};
use etcdr_node::ConnectOptions;
use etcdr_platform::collection::FileSelection;
use etcdr_repository::{
    Committed, Predecessors, ProvenImage, Recipients, Repository, SealOptions, SigningKey,
    Succession,
};
use etcdr_restore_engine::facts::ImageFacts;
use etcdr_restore_engine::lineage::Measured;
use etcdr_restore_engine::schema::UntestedData;
use etcdr_restore_engine::stream::SnapshotScanner;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::claim::Trigger;
use etcdr_schemas::config::SaveConfig;
use etcdr_schemas::ids::ordered_nonce;
use etcdr_schemas::manifest::{self, FilesArchive, ImageKind, Manifest, Source as ManifestSource};
use etcdr_schemas::{
    ClusterName, MemberId, Message, Notice, NoticeKind, Progress, SnapshotId, Subcommand, message,
};
use etcdr_setup::Clock;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::schedule::in_window;
use futures_util::future::BoxFuture;
pub use hash_requests::hash_at;
use health::ClusterHealth;
pub use health::connect_to_member;
use ingest::{SnapshotUploadTarget, UploadedSnapshot};
pub use pace::Pace;
pub use policy::AgreementPolicy;
pub use query::ETCD_QUERY_TIMEOUT;
use query::{FailedQuery, OptionalEtcdQuery, run_optional_query};
use source::SourceMember;
use timelines::ObservedTimelines;
use tokio::time::Instant;

use crate::Error;
use crate::save::ancestor::AncestorCheck;

mod agreement;
pub mod ancestor;
mod attempt;
mod comparison;
mod hash_requests;
pub mod health;
pub mod host_files;
pub mod import;
pub(crate) mod ingest;
mod lineage;
pub(crate) mod member_records;
mod pace;
pub(crate) mod policy;
pub mod query;
pub mod source;
pub(crate) mod timeline_answers;
mod timelines;
pub mod v2_store;
pub mod watch_gate;

/// The parameters of [`save`].
pub struct SaveRequest {
    /// The cluster name under which the snapshot is stored.
    pub cluster: ClusterName,
    /// The endpoints from which the source member is chosen.
    pub endpoints: Vec<ConnectOptions>,
    /// The maximum number of revisions by which the source member may lag behind the most
    /// up-to-date member that responds.
    pub max_lag: u64,
    /// The time without progress after which the snapshot stream is aborted.
    pub stall_timeout: Duration,
    /// The compression and encryption options for the snapshot data.
    pub seal: SealOptions,
    /// The host files and directories to save along with the snapshot.
    pub files: FileSelection,
    /// The key that signs the manifest, or `None` to leave the manifest unsigned.
    pub signing_key: Option<SigningKey>,
    /// A random number for the snapshot ID. See [`ordered_nonce`].
    pub nonce: u32,
    /// The etcdr version to record in the manifest.
    pub tool_version: String,
    /// The reason why an agent takes the snapshot, or `None` for a manual save.
    pub trigger: Option<Trigger>,
    /// The limits on the rate and duration of the snapshot stream, or `None` for no limits.
    pub pace: Option<Arc<Pace>>,
    /// The policy for comparing the members' hashes before the snapshot is taken.
    pub agreement: AgreementPolicy,
}

impl SaveRequest {
    /// Creates the request for a manual save from the settings.
    ///
    /// # Errors
    /// Fails if the etcd password or the signing key cannot be read.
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
            files: FileSelection::of(settings),
            signing_key: settings.signing_key()?,
            nonce,
            tool_version: tool_version.to_owned(),
            trigger: None,
            pace: Some(Pace::new(&config.capture, config.etcd.metrics_url.clone())),
            agreement: AgreementPolicy::new(&config.agreement, in_window(&config.agreement, now)),
        })
    }
}

/// A snapshot that has been committed to the repository.
#[derive(Debug)]
pub struct SaveOutcome {
    /// The manifest, as stored in the repository.
    pub manifest: Manifest,
    /// The warnings and notes, including the manifest's `suspect` reasons.
    pub notices: Vec<Notice>,
    /// The relationship to earlier snapshots with the same cluster name. It is kept separate from
    /// `notices`, because an agent reports it as a persistent condition.
    pub succession: Succession,
    /// Whether the cluster had lost quorum when the snapshot was taken.
    pub without_quorum: bool,
    /// The duration of each stage of the save.
    pub stages: Stages,
}

impl SaveOutcome {
    /// Returns the notice about other etcd clusters that use the same cluster name.
    #[must_use]
    pub fn lineage(&self) -> Option<Notice> {
        lineage_notice(&self.manifest, &self.succession)
    }

    /// Returns all warnings and notes, including those of [`Self::lineage`].
    #[must_use]
    pub fn all_notices(&self) -> Vec<Notice> {
        self.notices.iter().cloned().chain(self.lineage()).collect()
    }
}

/// Takes a full snapshot of the cluster and commits it to the repository.
///
/// Only the snapshot stream is required. All other etcd queries (status, members, alarms, a
/// linearizable read and hashes) have short timeouts, and the manifest records those that fail.
///
/// The members' hashes are compared first. If a majority disagrees with the chosen member, the
/// snapshot is taken from a member of that majority instead. If there is no majority, one snapshot
/// is taken from each group of matching members and marked as suspect. The chosen member's
/// snapshot is returned first.
///
/// `gate` is consulted immediately before each manifest is written. It can reject the commit, or
/// limit the time that the commit may take.
///
/// `check` is applied before the first snapshot of a restored cluster.
///
/// The snapshots are only guaranteed to exist if this function returns `Ok`.
///
/// # Errors
/// Returns an [`Error`] or the gate's error. No manifest has been written in that case, except that
/// some groups may already have been saved if there is no majority.
/// Returns [`Error::AncestorRunning`] if the save must wait for an operator.
pub async fn save<G: Gate>(
    repository: &Repository,
    request: SaveRequest,
    check: Option<&AncestorCheck>,
    clock: &Clock,
    progress: &Arc<dyn Progress>,
    gate: &G,
) -> Result<Vec<SaveOutcome>, G::Error> {
    let examine_start = Instant::now();
    let source = source::choose_source_member(request.endpoints.clone(), request.max_lag).await?;
    let cluster_id = source.status().map(|status| status.cluster_id);
    // The earlier snapshots are read before the linearizable read, so that the new snapshot must
    // include all of them unless the history broke.
    let recent = lineage::read_recent_manifests(repository, &request.cluster, clock()).await;
    let is_first = recent.iter().all(|manifest| manifest.cluster_id != cluster_id);
    let mut ancestor_warning = None;
    if let Some(check) = check.filter(|_| is_first || cluster_id.is_none()) {
        let member = (&source.options, source.status());
        ancestor_warning = Box::pin(check.admit(repository, member, clock())).await?;
    }

    let health = health::query_health(&source).await;
    let previous = PreviousHashComparison::find(&recent, cluster_id);
    let examine = examine_start.elapsed();

    let mut context = SnapshotSaveContext {
        repository,
        request: &request,
        clock,
        progress,
        health: &health,
        recent: &recent,
        predecessors: Predecessors::select(&recent, cluster_id),
        stage_durations: Stages { examine, ..Stages::default() },
    };

    // Request the hashes before opening the stream, even if there is only one member. etcd blocks
    // writes while it computes a hash, and the computation takes longer during a snapshot.
    let comparison_start = Instant::now();
    let comparison =
        comparison::compare_member_hashes(&source, &health, &request, previous, clock()).await;
    context.stage_durations.agreement = comparison_start.elapsed();

    let mut snapshots = Vec::new();
    let sources = select_source_members(source, &health, comparison).await;
    for (index, (source, comparison)) in sources.into_iter().enumerate() {
        let image = context.store_snapshot_data(&source, index).await?;
        snapshots.push(context.write_manifest(image, &source, comparison, gate).await?);
    }
    if let Some(first) = snapshots.first_mut() {
        first.notices.extend(ancestor_warning);
    }
    if let Some((check, cluster_id)) = check.zip(cluster_id) {
        check.end_wait(cluster_id);
    }
    Ok(snapshots)
}

/// The timeout for a commit if the gate sets no limit.
const DEFAULT_COMMIT_TIMEOUT: Duration = Duration::from_secs(86_400);

/// The maximum number of member groups that are saved when there is no majority.
const MAX_SAVED_MEMBER_GROUPS: usize = 3;

/// Returns the members to take snapshots from, each with the comparison result for its manifest.
///
/// This is a single member if there is a majority, and one member of each group otherwise.
async fn select_source_members(
    source: SourceMember,
    health: &ClusterHealth,
    comparison: HashComparison,
) -> Vec<(SourceMember, HashComparison)> {
    let Some(source_id) = source.member_id() else { return vec![(source, comparison)] };
    let groups = comparison
        .verdict
        .member_groups_to_save(source_id)
        .into_iter()
        .take(MAX_SAVED_MEMBER_GROUPS);

    let mut sources = Vec::new();
    for group in groups.filter(|group| !group.contains(&source_id)) {
        if let Some(other) = find_up_to_date_member(&group, health).await {
            let comparison = comparison.for_source_member(&other);
            sources.push((other, comparison));
        }
    }

    // If no member of the majority is usable, a suspect snapshot of the original source is better
    // than no snapshot.
    if sources.is_empty() || !comparison.verdict.has_majority() {
        sources.insert(0, (source, comparison));
    }
    sources
}

/// Returns the first member of `group` that catches up with the cluster, as confirmed by a
/// linearizable read. The read is skipped without quorum. Logs a warning if no member qualifies.
async fn find_up_to_date_member(
    group: &[MemberId],
    health: &ClusterHealth,
) -> Option<SourceMember> {
    let mut reason = "none of those members responded".to_owned();
    for member in
        health.other_members.iter().filter(|member| group.contains(&member.status.member_id))
    {
        let read = match health.lost_quorum() {
            None => run_optional_query(
                OptionalEtcdQuery::LinearizableRead,
                member.client.current_revision(),
            )
            .await
            .map(drop),
            Some(_) => Ok(()),
        };
        match read {
            Ok(()) => {
                return Some(SourceMember {
                    client: member.client.clone(),
                    options: member.options.clone(),
                    status: Ok(member.status.clone()),
                });
            }
            Err(failure) => reason = failure.reason,
        }
    }

    tracing::warn!(%reason, "cannot take a snapshot from the members whose data differs");
    None
}

/// The state shared by all snapshots that one call to [`save`] takes.
struct SnapshotSaveContext<'a> {
    repository: &'a Repository,
    request: &'a SaveRequest,
    clock: &'a Clock,
    progress: &'a Arc<dyn Progress>,
    health: &'a ClusterHealth,
    /// The newest manifests from before this save, newest first.
    recent: &'a [Manifest],
    predecessors: Predecessors,
    stage_durations: Stages,
}

/// Snapshot data that has been uploaded and read back, but has no manifest yet.
struct StoredSnapshotData {
    ingested: UploadedSnapshot,
    started_at: DateTime<Utc>,
    /// The time for which the snapshot stream was open, or `None` if it was not measured.
    stream_duration: Option<Duration>,
    timelines: ObservedTimelines,
}

impl SnapshotSaveContext<'_> {
    /// Uploads the snapshot stream of `source`. `index` numbers the snapshots of one save, so that
    /// their IDs differ.
    async fn store_snapshot_data(
        &self,
        source: &SourceMember,
        index: usize,
    ) -> Result<StoredSnapshotData, Error> {
        let started_at = (self.clock)();
        let pace = self.request.pace.as_deref();

        // Without quorum there are no writes to protect, and waiting for a read would slow down
        // what may be the last chance of a backup.
        let monitored_pace =
            self.request.pace.as_ref().filter(|_| self.health.lost_quorum().is_none());
        let _monitor = monitored_pace
            .and_then(|pace| pace.start_latency_monitor(&source.client, &source.options));

        // Start the timer first, because etcd opens its read transaction when the request arrives.
        pace.inspect(|pace| pace.start_stream_timer());
        let stream = source
            .open_snapshot_stream(self.health.is_source_unresponsive, self.request.stall_timeout)
            .await?;
        pace.inspect(|pace| pace.set_total_bytes(stream.total()));
        self.progress.begin("saving", Some(stream.total()));

        let reported = source.status().map(|status| status.revision).unwrap_or_default();
        let revision = self.health.revision.max(reported);
        let random = self.request.nonce.wrapping_add(u32::try_from(index).unwrap_or(u32::MAX));
        let target = SnapshotUploadTarget {
            repository: self.repository,
            cluster: &self.request.cluster,
            encoding_options: self.request.seal.clone(),
            started_at,
            snapshot_id_nonce: ordered_nonce(started_at, random),
            stream_throttle: pace,
            size: stream.total(),
            scanner: SnapshotScanner::new()
                .measuring(revision, self.predecessors.ranges())
                .sent_by(source.status().and_then(|status| status.version.parse().ok())),
        };
        let upload = async {
            let ingested = ingest::store_snapshot_stream(target, stream, self.progress).await?;
            Ok((ingested, pace.map(Pace::stream_duration)))
        };

        let archive = (self.repository, &self.request.cluster);
        let ((ingested, stream_duration), timelines) =
            ObservedTimelines::collect_during(archive, source, self.recent, upload).await?;
        Ok(StoredSnapshotData { ingested, started_at, stream_duration, timelines })
    }

    /// Stores the host files, then builds and commits the manifest for `image`.
    async fn write_manifest<G: Gate>(
        &self,
        image: StoredSnapshotData,
        source: &SourceMember,
        comparison: HashComparison,
        gate: &G,
    ) -> Result<SaveOutcome, G::Error> {
        let StoredSnapshotData { ingested, started_at, stream_duration, timelines } = image;
        let UploadedSnapshot { id, verified_object, scan_result, measured, untested, timing } =
            ingested;
        let health = self.health;
        let facts = scan_result.facts;

        let mismatches = comparison.verdict.suspect_reasons.iter().cloned();
        let suspect: Vec<_> = mismatches.chain(health.suspect_reasons(facts.revision)).collect();
        let failed_queries: Vec<_> =
            health.failed_queries.iter().chain(&comparison.verdict.failed_queries).collect();

        let mut warnings = save_warnings(health, &failed_queries, untested.as_ref());
        let (files, file_warnings) = self.store_host_files(&id).await;
        warnings.extend(file_warnings);
        let manifest_warnings = truncate_warnings(&warnings);
        let to_warning = |reason: &String| NoticeKind::SnapshotSuspect.with(reason.clone());
        warnings.splice(0..0, suspect.iter().map(to_warning));

        let db_size_in_use = source.status().map(|status| status.db_size_in_use);
        let (hash_kv, agreement) =
            comparison.clone().into_manifest_fields(id, started_at, db_size_in_use);
        let manifest = Manifest {
            format: manifest::FORMAT,
            kind: ImageKind::Full,
            id,
            cluster: self.request.cluster.clone(),
            repository_id: None,
            cluster_id: source.status().map(|status| status.cluster_id),
            members: health.members.clone(),
            source: manifest_source(source, health, &facts),
            revision: facts.revision,
            compact_revision: facts.compact_revision,
            raft_term: facts.raft_term,
            raft_index: facts.raft_index,
            db_size: facts.db_size,
            db_size_in_use,
            started_at,
            taken_at: None,
            finished_at: (self.clock)(),
            image: verified_object.describe(scan_result.plain_sha256),
            files,
            hash_kv,
            agreement: Some(agreement),
            alarms: health.alarms.clone(),
            unasked: failed_queries.into_iter().map(FailedQuery::to_manifest_entry).collect(),
            warnings: manifest_warnings,
            suspect,
            trigger: self.request.trigger.clone(),
            tool_version: self.request.tool_version.clone(),
            previous_manifest_sha256: None,
            replaces: None,
            extra: serde_json::Map::new(),
        };

        let manifest = self.add_history(manifest, measured, source, &timelines);

        let commit_start = Instant::now();
        let Committed { manifest, succession } =
            self.commit_manifest(manifest, verified_object, gate).await?;
        let mut stages = timing.fill_stage_durations(self.stage_durations);
        stages.commit = commit_start.elapsed();
        stages.stream = stream_duration.unwrap_or(stages.stream);

        let without_quorum = health.lost_quorum().is_some();
        let notices = warnings.into_iter().chain(facts.empty_note()).collect();
        Ok(SaveOutcome { manifest, notices, succession, without_quorum, stages })
    }

    /// Returns the manifest with its lineage record and its answers about timelines.
    fn add_history(
        &self,
        manifest: Manifest,
        measured: Option<Measured>,
        source: &SourceMember,
        timelines: &ObservedTimelines,
    ) -> Manifest {
        let reported_index = source.status().map(|status| status.raft_index);
        let mut manifest = lineage::assign(manifest, measured, reported_index, &self.predecessors);
        timelines.record_in(&mut manifest, self.recent);
        manifest
    }

    /// Stores the configured host files for snapshot `id`, and returns their archive and any
    /// warnings.
    async fn store_host_files(&self, id: &SnapshotId) -> (Option<FilesArchive>, Vec<Notice>) {
        let SaveRequest { cluster, files, seal, trigger, .. } = self.request;
        let agent = trigger.as_ref().map(|trigger| trigger.agent.clone());
        host_files::store(self.repository, cluster, id, files, seal.recipients.as_ref(), agent)
            .await
    }

    /// Commits the manifest if the gate allows it. After a timeout, the request may still reach the
    /// storage backend, so the error reports that the outcome is unknown.
    async fn commit_manifest<G: Gate>(
        &self,
        manifest: Manifest,
        verified: ProvenImage,
        gate: &G,
    ) -> Result<Committed, G::Error> {
        // Consult the gate last, because another agent may have taken over the scheduled run during
        // the upload. The write must finish within the limit, after which another agent may commit.
        let limit = match gate.may_commit(&manifest).await {
            Ok(limit) => limit.unwrap_or(DEFAULT_COMMIT_TIMEOUT),
            Err(error) => {
                // The agent that may commit has its own snapshot data, so no manifest will refer to
                // this upload.
                let _ = self.repository.discard(verified).await;
                return Err(error);
            }
        };

        let id = manifest.id;
        let commit = self.repository.commit(manifest, self.request.signing_key.as_ref());
        let committed = tokio::time::timeout(limit, commit).await;
        Ok(committed.map_err(|_| Error::CommitUnsure { id, limit })?.map_err(Error::from)?)
    }
}

// Permission to commit a snapshot.

/// A check that runs immediately before a manifest is written, and can prevent the commit.
pub trait Gate: Send + Sync {
    /// The error returned when the gate rejects the commit, or when the save fails earlier.
    type Error: From<Error> + Send;

    /// Checks that `manifest` may be committed, and returns the time left for the commit. `None`
    /// means that there is no limit.
    ///
    /// # Errors
    /// An error means that the manifest must not be written.
    fn may_commit<'a>(
        &'a self,
        manifest: &'a Manifest,
    ) -> BoxFuture<'a, Result<Option<Duration>, Self::Error>>;
}

/// A [`Gate`] that allows every commit, for callers that do not compete for a lock.
#[derive(Debug, Clone, Copy)]
pub struct AlwaysCommit;

impl Gate for AlwaysCommit {
    type Error = Error;

    fn may_commit<'a>(&'a self, _: &'a Manifest) -> BoxFuture<'a, Result<Option<Duration>, Error>> {
        Box::pin(async { Ok(None) })
    }
}

// Notices about etcd clusters that share a cluster name.

/// Returns the notice about other etcd clusters under the name of a snapshot that has just been
/// committed. A switch to another cluster is expected after a restore, and is reported only once.
fn lineage_notice(manifest: &Manifest, succession: &Succession) -> Option<Notice> {
    let name = &manifest.cluster;
    let cluster_id = manifest.cluster_id.map_or("?".to_owned(), |id| id.to_string());

    match succession {
        Succession::Same => None,
        Succession::Switched { from } => Some(NoticeKind::ClusterSwitched.with(format!(
            "{name} now refers to etcd cluster {cluster_id} instead of {from}. This is \
                     expected after a restore. Otherwise, two clusters are sharing one name, and \
                     each needs its own --cluster name."
        ))),
        Succession::Interleaved { clusters } => {
            let other_ids = clusters.iter().filter(|id| Some(**id) != manifest.cluster_id);
            let other_ids: Vec<_> = other_ids.map(ToString::to_string).collect();
            Some(NoticeKind::ClusterInterleaved.with(message![
                format!(
                    "more than one etcd cluster is backed up under the name {name}: \
                         {cluster_id} (this one) and {}. If etcd restarted empty after losing its \
                         data, ",
                    other_ids.join(", "),
                ),
                Subcommand::Timeline,
                " shows the last point before that. If a recovery replaced one of them, run ",
                Subcommand::Recover,
                ". Otherwise, give each its own --cluster name, or set ",
                Message::code("cluster"),
                " in its configuration. Until then, ",
                Message::code("latest"),
                format!(" is rejected as ambiguous, so use latest@{cluster_id}.")
            ]))
        }
    }
}

// Parts of a manifest.

/// The maximum number of warnings in a manifest.
const MAX_MANIFEST_WARNINGS: usize = 32;
/// The maximum length of each warning in a manifest, in characters.
const MAX_WARNING_CHARS: usize = 500;

/// Returns the warnings about the cluster and its data.
fn save_warnings(
    health: &ClusterHealth,
    failed_queries: &[&FailedQuery],
    untested: Option<&UntestedData>,
) -> Vec<Notice> {
    let unknown = untested.and_then(UntestedData::describe_unknown).map(|text| {
        let advice =
            "Upgrade etcdr. Until then, only an export and etcdutl can restore the backups";
        NoticeKind::EtcdUnknownContents.with(format!("{text}. {advice}"))
    });
    let failures =
        failed_queries.iter().map(|it| NoticeKind::EtcdQueryFailed.with(it.render_text()));
    unknown.into_iter().chain(health.warnings.clone()).chain(failures).collect()
}

/// Returns the text of the warnings, limited in number and length to fit in a manifest.
fn truncate_warnings(warnings: &[Notice]) -> Vec<String> {
    let truncate =
        |warning: &Notice| warning.text.to_string().chars().take(MAX_WARNING_CHARS).collect();
    warnings.iter().take(MAX_MANIFEST_WARNINGS).map(truncate).collect()
}

/// Builds the manifest's description of the member that the snapshot was taken from.
fn manifest_source(
    source: &SourceMember,
    health: &ClusterHealth,
    facts: &ImageFacts,
) -> ManifestSource {
    let status = source.status();
    ManifestSource {
        member_id: source.member_id(),
        endpoint: source.options.endpoint.clone(),
        server_version: status.map(|status| status.version.clone()),
        storage_version: facts.storage_version.clone(),
        v2_keys: health.has_v2_keys,
    }
}

// Timings.

/// The duration of each stage of a save.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stages {
    /// The time spent querying the cluster's status, members and alarms.
    pub examine: Duration,
    /// The time spent comparing the members' HashKV values.
    pub agreement: Duration,
    /// The time from the first to the last byte of the snapshot stream, during which etcd's read
    /// transaction was open.
    pub stream: Duration,
    /// The time from the end of the snapshot stream until the upload completed.
    pub upload: Duration,
    /// The time spent reading the stored snapshot data back.
    pub read_back: Duration,
    /// The time spent signing and writing the manifest.
    pub commit: Duration,
}

// Retries.

/// The maximum delay between two attempts.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// The retry budget and backoff for a failed snapshot.
///
/// Storage requests are retried for a limited time. Snapshots are retried a limited number of times
/// instead, because each attempt is expensive for etcd and for the storage backend.
#[derive(Debug, Clone, Copy)]
pub struct RetryBudget {
    backoff: Backoff,
    retries_left: u32,
    failures: u32,
}

impl RetryBudget {
    /// Creates a retry budget from the `capture` settings.
    #[must_use]
    pub const fn new(config: &SaveConfig) -> Self {
        let backoff = Backoff { first: config.retry_pause.0, most: MAX_RETRY_DELAY };
        Self { backoff, retries_left: config.retries, failures: 0 }
    }

    /// Records a failure and returns the delay before the next attempt, or `None` if no retries are
    /// left. `random` determines the jitter.
    pub fn next_delay(&mut self, random: u32) -> Option<Duration> {
        self.retries_left = self.retries_left.checked_sub(1)?;
        self.failures += 1;
        Some(self.backoff.pause(self.failures, random))
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::units::Span;

    use super::*;

    #[test]
    fn retries_are_limited_and_delays_grow() {
        let config = SaveConfig { retries: 3, retry_pause: Span::seconds(5), ..Default::default() };
        let mut tries = RetryBudget::new(&config);
        let delays = [(); 5].map(|()| tries.next_delay(u32::MAX).map(|delay| delay.as_secs()));
        assert_eq!(delays, [Some(5), Some(10), Some(20), None, None]);

        let no_retries = SaveConfig { retries: 0, ..config };
        assert_eq!(RetryBudget::new(&no_retries).next_delay(0), None);
    }
}
