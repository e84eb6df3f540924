//! The previous names of renamed public items, kept for compatibility.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, ConnectOptions};
use etcdr_repository::{
    ClusterObjects, Error as RepositoryError, HostFile, ListedSegment, Repository, SnapshotName,
    Succession, VerificationStatus,
};
use etcdr_restore_engine::Error as EngineError;
use etcdr_schemas::config::{AgreementConfig, CaptureConfig, Config, FlagValue, Problem};
use etcdr_schemas::manifest::{Manifest, Member};
use etcdr_schemas::recovery::RecoveryPlan;
use etcdr_schemas::report::{AuditSettings, CopiedChanges, Finding, PlantedDefect, StoredKey};
use etcdr_schemas::stream::{HistoryId, StreamHash};
use etcdr_schemas::units::Span;
use etcdr_schemas::{
    ClusterId, ClusterName, MemberId, Progress, Quorum, Revision, Sha256Digest, SnapshotId,
};
use serde_json::Value;
use tokio::sync::watch;

use crate::Error;
use crate::archive::coverage::RevisionSpan;
use crate::archive::{
    Archiver, Finder, FoundMoment, KnownSnapshots, LastChange, MomentName, OldSegments,
    SurveyedHistory, WrittenMoment,
};
use crate::audit::Selection;
use crate::capture::quorum::{ReadOutcome, VoterResponses};
use crate::capture::{AgreementPolicy, LineageRemarks, Pace, ReachError, RetryBudget};
use crate::copy::{CopiedUntil, CopyChanges, Survey};
use crate::drill::defects::DefectFacts;
use crate::drill::open::TemporaryCluster;
use crate::drill::{Caller, DrillRequest};
use crate::drill_reports::StoredDrills;
use crate::files::{ClusterFiles, FileRepository, FoundFile};
use crate::get::Version;
use crate::import::TakenAt;
use crate::key_pairs::KeyFault;
use crate::keys::KeyChange;
use crate::kubeadm::Host;
use crate::maintenance::plan::Forecast;
use crate::maintenance::{Members, Refusal};
use crate::member::join::{Obstacle, OtherMembers, RejoiningMember};
use crate::member::record::Disk;
use crate::member::{EtcdSettings, NodeFolder, Order};
use crate::recover::{Journal, Recovery, SavedFiles};
use crate::replicas::Replica;
use crate::settings::Settings;
use crate::state::{SeenChanges, SeenSnapshot, SeenSnapshots, StateFolder};
use crate::stop::StopFlag;
use crate::trust::memory::Memory;
use crate::trust::memory::changes::MissingChanges;
use crate::trust::recipients::Change;
use crate::trust::{RecipientAssessment, RecipientChoice, TrustedRecipients};

// Modules, enums and tuple structs keep all their uses only through a re-export, which Rust cannot
// mark as deprecated.
pub use crate::OperationKind as Work;
pub use crate::archive::{
    BuiltMoment as BuiltPoint, FoundMoment as FoundPoint, MomentName as PointName,
    WrittenMoment as WrittenPoint, finder as point, follower as following,
};
pub use crate::capture::AlwaysCommit as Always;
pub use crate::capture::quorum::ReadOutcome as Read;
pub use crate::member::StartMode as Formation;
pub use crate::recover::RecoveryPhase as Done;
pub use crate::replicas::Replica as Elsewhere;
pub use crate::trust::memory as newest;
pub use crate::trust::recipients::PinState as Kept;
pub use crate::{archive as stream, replicas as elsewhere};

/// Renamed to [`crate::copy::TransferThrottle`].
#[deprecated(note = "renamed to `TransferThrottle`")]
pub type Turn = crate::copy::TransferThrottle;

/// Renamed to [`crate::archive::coverage::RevisionSpan`].
#[deprecated(note = "renamed to `RevisionSpan`")]
pub type HeldRevisions = RevisionSpan;

/// Renamed to [`crate::archive::coverage::find_path`].
#[deprecated(note = "renamed to `find_path`")]
pub fn way(ranges: &[RevisionSpan], base: Revision, to: Revision) -> Result<Vec<usize>, Revision> {
    crate::archive::coverage::find_path(ranges, base, to)
}

/// Renamed to [`crate::archive::coverage::contiguous_ranges`].
#[deprecated(note = "renamed to `contiguous_ranges`")]
pub fn runs(ranges: impl IntoIterator<Item = RevisionSpan>) -> Vec<RevisionSpan> {
    crate::archive::coverage::contiguous_ranges(ranges)
}

/// Renamed to [`crate::archive::coverage::candidate_segments`].
#[deprecated(note = "renamed to `candidate_segments`")]
pub fn between(listed: &[ListedSegment], base: Revision, to: Revision) -> Range<usize> {
    crate::archive::coverage::candidate_segments(listed, base, to)
}

/// Renamed to [`crate::archive::check::check_headers`].
#[deprecated(note = "renamed to `check_headers`")]
pub fn surface(histories: &[SurveyedHistory], snapshots: &[SnapshotId]) -> Vec<Finding> {
    crate::archive::check::check_headers(histories, snapshots)
}

/// Renamed to [`crate::archive::check::missing_change_findings`].
#[deprecated(note = "renamed to `missing_change_findings`")]
pub fn missing(missing_changes: &[MissingChanges], findings: &[Finding]) -> Vec<Finding> {
    crate::archive::check::missing_change_findings(missing_changes, findings)
}

/// Renamed to [`crate::archive::random_restorable_second`].
#[deprecated(note = "renamed to `random_restorable_second`")]
pub fn any_second(
    snapshots: &[SnapshotId],
    histories: &[SurveyedHistory],
    random: u64,
) -> Option<DateTime<Utc>> {
    crate::archive::random_restorable_second(snapshots, histories, random)
}

/// Renamed to [`crate::archive::HoldEntry`].
#[deprecated(note = "renamed to `HoldEntry`")]
pub type Held = crate::archive::HoldEntry;

/// Renamed to [`crate::archive::required_snapshots`].
#[deprecated(note = "renamed to `required_snapshots`")]
pub async fn needed(
    repository: &Repository,
    cluster: &ClusterName,
    snapshots: KnownSnapshots<'_>,
    expired: Option<&OldSegments>,
    now: DateTime<Utc>,
) -> Result<BTreeSet<SnapshotId>, RepositoryError> {
    crate::archive::required_snapshots(repository, cluster, snapshots, expired, now).await
}

/// Renamed to [`crate::archive::infer_agent_retention`].
#[deprecated(note = "renamed to `infer_agent_retention`")]
pub async fn kept_by_agents(
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> Result<Span, RepositoryError> {
    crate::archive::infer_agent_retention(repository, cluster, now).await
}

/// Renamed to [`crate::archive::ArchiveProgress`].
#[deprecated(note = "renamed to `ArchiveProgress`")]
pub type Archived = crate::archive::ArchiveProgress;

/// Renamed to [`crate::archive::BaseSnapshotThrottle`].
#[deprecated(note = "renamed to `BaseSnapshotThrottle`")]
pub type BasePace = crate::archive::BaseSnapshotThrottle;

/// Renamed to [`crate::archive::accounts::stale_accounts_warning`].
#[deprecated(note = "renamed to `stale_accounts_warning`")]
pub fn older_accounts(
    moment: &FoundMoment,
    written: &WrittenMoment,
) -> Result<Option<String>, EngineError> {
    crate::archive::accounts::stale_accounts_warning(moment, written)
}

/// Renamed to [`crate::capture::RetryBudget`].
#[deprecated(note = "renamed to `RetryBudget`")]
pub type Tries = RetryBudget;

/// Renamed to [`crate::capture::SaveOutcome`].
#[deprecated(note = "renamed to `SaveOutcome`")]
pub type Saved = crate::capture::SaveOutcome;

/// Renamed to [`crate::capture::connect_to_member`].
#[deprecated(note = "renamed to `connect_to_member`")]
pub async fn reach(
    member: &Member,
    options: &ConnectOptions,
) -> Result<(Client, ConnectOptions), ReachError> {
    crate::capture::connect_to_member(member, options).await
}

/// Renamed to [`crate::capture::ETCD_QUERY_TIMEOUT`].
#[deprecated(note = "renamed to `ETCD_QUERY_TIMEOUT`")]
pub const PATIENCE: Duration = crate::capture::ETCD_QUERY_TIMEOUT;

/// Renamed to [`crate::capture::quorum::VoterResponses`].
#[deprecated(note = "renamed to `VoterResponses`")]
pub type Voices = VoterResponses;

/// Renamed to [`crate::capture::quorum::evaluate_quorum`].
#[deprecated(note = "renamed to `evaluate_quorum`")]
pub fn judge(read: ReadOutcome, responses: VoterResponses) -> Option<Quorum> {
    crate::capture::quorum::evaluate_quorum(read, responses)
}

/// Renamed to [`crate::state::SeenSnapshots`].
#[deprecated(note = "renamed to `SeenSnapshots`")]
pub type Seen = SeenSnapshots;

/// Renamed to [`crate::write_condition::ProbeWriter`].
#[deprecated(note = "renamed to `ProbeWriter`")]
pub type By<'a> = crate::write_condition::ProbeWriter<'a>;

/// Renamed to [`crate::write_condition::ProbeResult`].
#[deprecated(note = "renamed to `ProbeResult`")]
pub type Probed = crate::write_condition::ProbeResult;

/// Renamed to [`crate::settings::CommandLineOptions`].
#[deprecated(note = "renamed to `CommandLineOptions`")]
pub type TypedOnly = crate::settings::CommandLineOptions;

/// Renamed to [`crate::alias::preceding_repositories`].
#[deprecated(note = "renamed to `preceding_repositories`")]
pub fn before<'a>(settings: &'a Settings, name: &'a str) -> impl Iterator<Item = &'a str> {
    crate::alias::preceding_repositories(settings, name)
}

/// Renamed to [`crate::key_pairs::is_used_for_saving`].
#[deprecated(note = "renamed to `is_used_for_saving`")]
pub fn saves(config: &Config) -> bool {
    crate::key_pairs::is_used_for_saving(config)
}

/// Renamed to [`crate::key_pairs::check_signing_keys`].
#[deprecated(note = "renamed to `check_signing_keys`")]
pub fn signing(settings: &Settings) -> Option<KeyFault> {
    crate::key_pairs::check_signing_keys(settings)
}

/// Renamed to [`crate::trust::RecipientChoice`].
#[deprecated(note = "renamed to `RecipientChoice`")]
pub type Chosen = RecipientChoice;

/// Renamed to [`crate::trust::RecipientAssessment`].
#[deprecated(note = "renamed to `RecipientAssessment`")]
pub type Weighed = RecipientAssessment;

/// Renamed to [`crate::trust::preview_recipients`].
#[deprecated(note = "renamed to `preview_recipients`")]
pub async fn look(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<RecipientChoice, Error> {
    crate::trust::preview_recipients(settings, repository, now).await
}

/// Renamed to [`crate::trust::assess_recipients`].
#[deprecated(note = "renamed to `assess_recipients`")]
pub async fn weigh(
    settings: &Settings,
    repository: &Repository,
    now: DateTime<Utc>,
) -> Result<RecipientAssessment, Error> {
    crate::trust::assess_recipients(settings, repository, now).await
}

/// Renamed to [`crate::trust::recipients::ListedRecipients`].
#[deprecated(note = "renamed to `ListedRecipients`")]
pub type Listed = crate::trust::recipients::ListedRecipients;

/// Renamed to [`crate::drill_reports::MAX_REPORTS`].
#[deprecated(note = "renamed to `MAX_REPORTS`")]
pub const MOST: usize = crate::drill_reports::MAX_REPORTS;

/// Renamed to [`crate::drill_reports::StoredDrills`].
#[deprecated(note = "renamed to `StoredDrills`")]
pub type KeptDrills = StoredDrills;

/// Renamed to [`crate::drill_reports::read_for_cluster`].
#[deprecated(note = "renamed to `read_for_cluster`")]
pub async fn of_cluster(
    settings: &Settings,
    repository: &Repository,
    cluster: &ClusterName,
    max_reports: usize,
    now: DateTime<Utc>,
) -> Result<StoredDrills, Error> {
    crate::drill_reports::read_for_cluster(settings, repository, cluster, max_reports, now).await
}

/// Renamed to [`crate::prune::delete_expired_changes`].
#[deprecated(note = "renamed to `delete_expired_changes`")]
pub async fn old_changes(settings: &Settings, now: DateTime<Utc>) {
    crate::prune::delete_expired_changes(settings, now).await;
}

/// Renamed to [`crate::copy::CopyContext`].
#[deprecated(note = "renamed to `CopyContext`")]
pub type Attendants<'a> = crate::copy::CopyContext<'a>;

/// Renamed to [`crate::audit::read_snapshot_results`].
#[deprecated(note = "renamed to `read_snapshot_results`")]
pub async fn proofs(
    repository: &Repository,
    cluster: &ClusterName,
    objects: &ClusterObjects,
    now: DateTime<Utc>,
) -> Result<BTreeMap<SnapshotId, VerificationStatus>, RepositoryError> {
    crate::audit::read_snapshot_results(repository, cluster, objects, now).await
}

/// Renamed to [`crate::drill::DrillResult`].
#[deprecated(note = "renamed to `DrillResult`")]
pub type Drilled = crate::drill::DrillResult;

/// Renamed to [`crate::drill::inject_defect`].
#[deprecated(note = "renamed to `inject_defect`")]
pub async fn plant(
    settings: &Settings,
    request: &DrillRequest,
    caller: &Caller,
    facts: &DefectFacts,
) -> Result<PlantedDefect, Error> {
    crate::drill::inject_defect(settings, request, caller, facts).await
}

/// Renamed to [`crate::drill::open::TemporaryCluster`].
#[deprecated(note = "renamed to `TemporaryCluster`")]
pub type Running = TemporaryCluster;

/// Renamed to [`crate::verify::verified_snapshots`].
#[deprecated(note = "renamed to `verified_snapshots`")]
pub fn found_good(settings: &Settings) -> BTreeSet<SnapshotId> {
    crate::verify::verified_snapshots(settings)
}

/// Renamed to [`crate::replicas::find_replicas`].
#[deprecated(note = "renamed to `find_replicas`")]
pub async fn look_in_replicas(
    settings: &Settings,
    name: &SnapshotName,
    now: DateTime<Utc>,
) -> Vec<Replica> {
    crate::replicas::find_replicas(settings, name, now).await
}

/// Renamed to [`crate::replicas::replicas_containing`].
#[deprecated(note = "renamed to `replicas_containing`")]
pub async fn holding(settings: &Settings, ids: &[SnapshotId]) -> Vec<(String, Vec<SnapshotId>)> {
    crate::replicas::replicas_containing(settings, ids).await
}

/// Renamed to [`crate::files::MAX_RECENT_FILES`].
#[deprecated(note = "renamed to `MAX_RECENT_FILES`")]
pub const RECENT: usize = crate::files::MAX_RECENT_FILES;

/// Renamed to [`crate::get::KeyMatches`].
#[deprecated(note = "renamed to `KeyMatches`")]
pub type Found = crate::get::KeyMatches;

/// Renamed to [`crate::recover::MIN_FREE_BYTES`].
#[deprecated(note = "renamed to `MIN_FREE_BYTES`")]
pub const FULL: u64 = crate::recover::MIN_FREE_BYTES;

/// Renamed to [`crate::member::join::RejoiningMember`].
#[deprecated(note = "renamed to `RejoiningMember`")]
pub type Returning = RejoiningMember;

/// Renamed to [`crate::member::join::OtherMembers`].
#[deprecated(note = "renamed to `OtherMembers`")]
pub type Others = OtherMembers;

/// Renamed to [`crate::member::examine::mark_disk`].
#[deprecated(note = "renamed to `mark_disk`")]
pub fn mark(data_dir: &Path, id: &str) -> io::Result<Disk> {
    crate::member::examine::mark_disk(data_dir, id)
}

/// Renamed to [`crate::member::moment::PointInTimeImport`].
#[deprecated(note = "renamed to `PointInTimeImport`")]
pub type Folding<'a> = crate::member::moment::PointInTimeImport<'a>;

/// Renamed to [`crate::member::recover::ProposalRequest`].
#[deprecated(note = "renamed to `ProposalRequest`")]
pub type Proposing<'a> = crate::member::recover::ProposalRequest<'a>;

/// Renamed to [`crate::member::recover::PreparedRestore`].
#[deprecated(note = "renamed to `PreparedRestore`")]
pub type Prepared = crate::member::recover::PreparedRestore;

/// Renamed to [`crate::member::recover::read_confirmed_plan`].
#[deprecated(note = "renamed to `read_confirmed_plan`")]
pub async fn confirmed(
    repository: &Repository,
    cluster: &ClusterName,
    lost: ClusterId,
) -> Result<Option<RecoveryPlan>, Error> {
    crate::member::recover::read_confirmed_plan(repository, cluster, lost).await
}

/// Renamed to [`crate::member::find_startup_blocker`].
#[deprecated(note = "renamed to `find_startup_blocker`")]
pub fn hindrance(settings: &EtcdSettings) -> Option<String> {
    crate::member::find_startup_blocker(settings)
}

/// Renamed to [`crate::undelete::PendingWrite`].
#[deprecated(note = "renamed to `PendingWrite`")]
pub type Lost = crate::undelete::PendingWrite;

/// Renamed to [`crate::restore::OpenedSource`].
#[deprecated(note = "renamed to `OpenedSource`")]
pub type Opened = crate::restore::OpenedSource;

/// Renamed to [`crate::restore::PlannedRestore`].
#[deprecated(note = "renamed to `PlannedRestore`")]
pub type Planned = crate::restore::PlannedRestore;

/// Renamed to [`crate::restore::previous_snapshot`].
#[deprecated(note = "renamed to `previous_snapshot`")]
pub async fn snapshot_before(
    repository: &Repository,
    cluster: &ClusterName,
    damaged: &SnapshotId,
    now: DateTime<Utc>,
) -> Result<Option<SnapshotId>, Error> {
    crate::restore::previous_snapshot(repository, cluster, damaged, now).await
}

/// Renamed to [`crate::maintenance::ObservedMember`].
#[deprecated(note = "renamed to `ObservedMember`")]
pub type MemberSeen = crate::maintenance::ObservedMember;

/// Renamed to [`crate::maintenance::RoundConditions`].
#[deprecated(note = "renamed to `RoundConditions`")]
pub type Situation = crate::maintenance::RoundConditions;

/// Renamed to [`crate::maintenance::plan::require_no_snapshot_stream`].
#[deprecated(note = "renamed to `require_no_snapshot_stream`")]
pub fn may_begin(member: MemberId, streams: Option<u64>) -> Result<(), Refusal> {
    crate::maintenance::plan::require_no_snapshot_stream(member, streams)
}

/// Renamed to [`crate::maintenance::plan::compaction_revision`].
#[deprecated(note = "renamed to `compaction_revision`")]
pub fn compact_at(current: Revision, keep: u64) -> Option<Revision> {
    crate::maintenance::plan::compaction_revision(current, keep)
}

impl AgreementPolicy {
    /// Renamed to [`Self::new`].
    #[deprecated(note = "renamed to `new`")]
    pub const fn of(config: &AgreementConfig, in_window: bool) -> Self {
        Self::new(config, in_window)
    }
}

impl Change {
    /// Renamed to [`Self::is_content_change`].
    #[deprecated(note = "renamed to `is_content_change`")]
    pub const fn is_of_content(&self) -> bool {
        self.is_content_change()
    }
}

impl CopyChanges<'_> {
    /// Renamed to [`Self::copy_all`].
    #[deprecated(note = "renamed to `copy_all`")]
    pub async fn all(
        &self,
        should_continue: &(dyn Fn() -> bool + Send + Sync),
    ) -> Result<(CopiedChanges, Option<CopiedUntil>), Error> {
        self.copy_all(should_continue).await
    }

    /// Renamed to [`Self::copy_new_segments`].
    #[deprecated(note = "renamed to `copy_new_segments`")]
    pub async fn next(&self, until: &mut CopiedUntil) -> Result<CopiedChanges, Error> {
        self.copy_new_segments(until).await
    }
}

impl EtcdSettings {
    /// Renamed to [`Self::from_flags`].
    #[deprecated(note = "renamed to `from_flags`")]
    pub fn of_flags(flags: &BTreeMap<String, FlagValue>) -> Result<Self, Vec<Problem>> {
        Self::from_flags(flags)
    }

    /// Renamed to [`Self::from_file`].
    #[deprecated(note = "renamed to `from_file`")]
    pub fn of_file(document: Value) -> Result<Self, Vec<Problem>> {
        Self::from_file(document)
    }

    /// Renamed to [`Self::listen_urls`].
    #[deprecated(note = "renamed to `listen_urls`")]
    pub fn listens(&self) -> Vec<String> {
        self.listen_urls()
    }

    /// Renamed to [`Self::advertised_peer_urls`].
    #[deprecated(note = "renamed to `advertised_peer_urls`")]
    pub fn advertised(&self) -> Option<Vec<String>> {
        self.advertised_peer_urls()
    }
}

impl FileRepository {
    /// Renamed to [`Self::examine_files`].
    #[deprecated(note = "renamed to `examine_files`")]
    pub async fn look(
        &self,
        cluster: &ClusterName,
        min_complete: usize,
    ) -> Result<ClusterFiles, Error> {
        self.examine_files(cluster, min_complete).await
    }
}

impl Finder<'_> {
    /// Renamed to [`Self::verify_hash`].
    #[deprecated(note = "renamed to `verify_hash`")]
    pub async fn prove(
        &self,
        point: &FoundMoment,
        progress: Arc<dyn Progress>,
    ) -> Result<Option<StreamHash>, Error> {
        self.verify_hash(point, progress).await
    }
}

impl Forecast {
    /// Renamed to [`Self::time_until_quota`].
    #[deprecated(note = "renamed to `time_until_quota`")]
    pub fn left(&self, quota: u64) -> Option<Duration> {
        self.time_until_quota(quota)
    }
}

impl FoundFile {
    /// Renamed to [`Self::has_id`].
    #[deprecated(note = "renamed to `has_id`")]
    pub fn is(&self, id: &SnapshotId) -> bool {
        self.has_id(id)
    }
}

impl FoundMoment {
    /// Renamed to [`Self::uses_later_snapshot`].
    #[deprecated(note = "renamed to `uses_later_snapshot`")]
    pub fn is_cut_back(&self) -> bool {
        self.uses_later_snapshot()
    }
}

impl Host {
    /// Renamed to [`Self::single_member_initial_cluster`].
    #[deprecated(note = "renamed to `single_member_initial_cluster`")]
    pub fn alone(&self) -> String {
        self.single_member_initial_cluster()
    }

    /// Renamed to [`Self::connect_options`].
    #[deprecated(note = "renamed to `connect_options`")]
    pub fn connect(&self) -> ConnectOptions {
        self.connect_options()
    }
}

impl KeyChange {
    /// Renamed to [`Self::replace_all`].
    #[deprecated(note = "renamed to `replace_all`")]
    pub fn to_only(repository: &Repository, recipients: &[String]) -> Result<Self, Error> {
        Self::replace_all(repository, recipients)
    }
}

impl LastChange {
    /// Renamed to [`Self::should_report_loss`].
    #[deprecated(note = "use `Loss::is_active`")]
    #[expect(deprecated, reason = "forwards to the later name")]
    pub fn is_told(&self, reached: Option<Revision>, now: DateTime<Utc>) -> bool {
        self.should_report_loss(reached, now)
    }
}

impl LineageRemarks {
    /// Renamed to [`Self::new`].
    #[deprecated(note = "renamed to `new`")]
    pub fn of(manifest: &Manifest, succession: &Succession) -> Self {
        Self::new(manifest, succession)
    }
}

impl Members {
    /// Renamed to [`Self::new`].
    #[deprecated(note = "renamed to `new`")]
    pub const fn through(options: ConnectOptions) -> Self {
        Self::new(options)
    }
}

impl Memory {
    /// Renamed to [`Self::from_settings`].
    #[deprecated(note = "renamed to `from_settings`")]
    pub fn of(settings: &Settings) -> Self {
        Self::from_settings(settings)
    }
}

impl MomentName {
    /// Renamed to [`Self::from_snapshot_name`].
    #[deprecated(note = "renamed to `from_snapshot_name`")]
    pub fn of(name: &SnapshotName) -> Option<Self> {
        Self::from_snapshot_name(name)
    }
}

impl NodeFolder {
    /// Renamed to [`Self::write_order`].
    #[deprecated(note = "renamed to `write_order`")]
    pub fn order(&self, order: &Order) -> io::Result<()> {
        self.write_order(order)
    }

    /// Renamed to [`Self::remove_record`].
    #[deprecated(note = "renamed to `remove_record`")]
    pub fn forget(&self) -> io::Result<()> {
        self.remove_record()
    }
}

impl Obstacle {
    /// Renamed to [`Self::is_transient`].
    #[deprecated(note = "renamed to `is_transient`")]
    pub const fn passes(&self) -> bool {
        self.is_transient()
    }
}

impl OtherMembers {
    /// Renamed to [`Self::query`].
    #[deprecated(note = "renamed to `query`")]
    pub async fn ask(
        connect: &ConnectOptions,
        endpoints: &[String],
        own: Option<MemberId>,
    ) -> Result<Self, Obstacle> {
        Self::query(connect, endpoints, own).await
    }

    /// Renamed to [`Self::find_by_name_and_peer_urls`].
    #[deprecated(note = "renamed to `find_by_name_and_peer_urls`")]
    pub fn namesake(&self, own: &RejoiningMember) -> Option<MemberId> {
        self.find_by_name_and_peer_urls(own)
    }
}

impl Pace {
    /// Renamed to [`Self::stream_duration`].
    #[deprecated(note = "renamed to `stream_duration`")]
    pub fn held(&self) -> Duration {
        self.stream_duration()
    }
}

impl Recovery {
    /// Renamed to [`Self::new`].
    #[deprecated(note = "renamed to `new`")]
    pub fn at(manifests: &Path) -> Self {
        Self::new(manifests)
    }

    /// Renamed to [`Self::write_journal`].
    #[deprecated(note = "renamed to `write_journal`")]
    pub fn note(&self, journal: &Journal) -> Result<(), Error> {
        self.write_journal(journal)
    }

    /// Renamed to [`Self::restore_missing_files`].
    #[deprecated(note = "renamed to `restore_missing_files`")]
    pub fn put_back(&self, files: &[HostFile]) -> Result<usize, Error> {
        self.restore_missing_files(files)
    }
}

impl Refusal {
    /// Renamed to [`Self::is_transient`].
    #[deprecated(note = "renamed to `is_transient`")]
    pub const fn passes(&self) -> bool {
        self.is_transient()
    }
}

impl RetryBudget {
    /// Renamed to [`Self::new`].
    #[deprecated(note = "renamed to `new`")]
    pub const fn of(config: &CaptureConfig) -> Self {
        Self::new(config)
    }

    /// Renamed to [`Self::next_delay`].
    #[deprecated(note = "renamed to `next_delay`")]
    pub fn again(&mut self, random: u32) -> Option<Duration> {
        self.next_delay(random)
    }
}

impl SavedFiles {
    /// Renamed to [`Self::mismatched_ca_files`].
    #[deprecated(note = "renamed to `mismatched_ca_files`")]
    pub fn other_authorities(&self) -> Vec<PathBuf> {
        self.mismatched_ca_files()
    }
}

impl SeenChanges {
    /// Renamed to [`Self::timeline_key`].
    #[deprecated(note = "renamed to `timeline_key`")]
    pub const fn line(&self) -> (HistoryId, SnapshotId) {
        self.timeline_key()
    }
}

impl SeenSnapshots {
    /// Renamed to [`Self::for_cluster`].
    #[deprecated(note = "renamed to `for_cluster`")]
    pub fn of<'a>(&'a self, cluster: &'a ClusterName) -> impl Iterator<Item = &'a SeenSnapshot> {
        self.for_cluster(cluster)
    }
}

impl Selection {
    /// Renamed to [`Self::matches`].
    #[deprecated(note = "renamed to `matches`")]
    pub fn fits(&self, settings: &AuditSettings) -> bool {
        self.matches(settings)
    }
}

impl StateFolder {
    /// Renamed to [`Self::new`].
    #[deprecated(note = "renamed to `new`")]
    pub fn of(dir: &Path, url: &str, endpoints: &BTreeMap<&str, &str>) -> Self {
        Self::new(dir, url, endpoints)
    }
}

impl StopFlag {
    /// Renamed to [`Self::request_grace_period`].
    #[deprecated(note = "renamed to `request_grace_period`")]
    pub fn wind_up(&self, grace: Duration) -> watch::Receiver<bool> {
        self.request_grace_period(grace)
    }
}

impl Survey {
    /// Renamed to [`Self::count_in_target`].
    #[deprecated(note = "renamed to `count_in_target`")]
    pub fn there(&self) -> u64 {
        self.count_in_target()
    }

    /// Renamed to [`Self::ids_in_target`].
    #[deprecated(note = "renamed to `ids_in_target`")]
    pub fn ids_there(&self) -> BTreeSet<SnapshotId> {
        self.ids_in_target()
    }

    /// Renamed to [`Self::origin_repository_ids`].
    #[deprecated(note = "renamed to `origin_repository_ids`")]
    pub fn homes(&self) -> BTreeSet<&str> {
        self.origin_repository_ids()
    }
}

impl SurveyedHistory {
    /// Renamed to [`Self::last_hashed_revision`].
    #[deprecated(note = "renamed to `last_hashed_revision`")]
    pub fn hashed(&self) -> Option<Revision> {
        self.last_hashed_revision()
    }
}

impl TakenAt {
    /// Renamed to [`Self::from_modification_time`].
    #[deprecated(note = "renamed to `from_modification_time`")]
    pub fn of_file(modified: Option<DateTime<Utc>>, now: DateTime<Utc>) -> Self {
        Self::from_modification_time(modified, now)
    }
}

impl TemporaryCluster {
    /// Renamed to [`Self::wait_for_exit`].
    #[deprecated(note = "renamed to `wait_for_exit`")]
    pub async fn ended(&mut self) -> Error {
        self.wait_for_exit().await
    }
}

impl TrustedRecipients {
    /// Renamed to [`Self::load`].
    #[deprecated(note = "renamed to `load`")]
    pub async fn of(
        settings: &Settings,
        repository: &Repository,
        now: DateTime<Utc>,
    ) -> Result<Self, Error> {
        Self::load(settings, repository, now).await
    }
}

impl Version {
    /// Renamed to [`Self::into_stored_key`].
    #[deprecated(note = "renamed to `into_stored_key`")]
    pub fn stored(self, key: &[u8]) -> StoredKey {
        self.into_stored_key(key)
    }
}

impl WrittenMoment {
    /// Renamed to [`Self::append_checksum`].
    #[deprecated(note = "renamed to `append_checksum`")]
    pub async fn seal(&mut self) -> Result<Sha256Digest, Error> {
        self.append_checksum().await
    }
}

impl<'a> Archiver<'a> {
    /// Renamed to [`Self::run_until_stopped`].
    #[deprecated(note = "renamed to `run_until_stopped`")]
    pub async fn keep_on(
        &'a self,
        stop: watch::Receiver<bool>,
        on_failure: &(dyn Fn(&Error) + Sync),
    ) {
        self.run_until_stopped(stop, on_failure).await;
    }
}

impl<'a> Finder<'a> {
    /// Renamed to [`Self::find_in_timeline`].
    #[deprecated(note = "renamed to `find_in_timeline`")]
    pub async fn find_of(
        &self,
        history: HistoryId,
        name: MomentName,
    ) -> Result<FoundMoment, Error> {
        self.find_in_timeline(history, name).await
    }
}
