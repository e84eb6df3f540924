//! The JSON reports that commands print.
//!
//! Each report has a `"schema": "etcdr/<name>/v1"` field and a JSON Schema under `schemas/json`.
//! Within v1, a report may gain fields, but existing fields are never removed or changed.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Message;
use crate::message::json::{Describe, NextFields};

mod audit;
mod clusters;
mod config_check;
mod contents;
mod copy;
mod demo;
mod diff;
mod drill;
mod drill_history;
mod drill_period;
mod finding;
mod health;
pub mod inspect;
mod install;
mod keys;
mod node;
mod notice;
mod objects;
mod prune;
mod recover;
mod restore;
mod revert;
mod salvage;
mod snapshot;
mod status;
mod stream;
mod timeline;
mod trust;
pub mod undelete;
mod upkeep;
mod verify;
mod version;

pub use audit::{
    ArchiveAudit, AuditInventory, AuditOrder, AuditOutcome, AuditReader, AuditReport, AuditResult,
    AuditSample, AuditSet, AuditSettings, AuditState, AuditTotals, AuditVerdict, DamagedChanges,
    SegmentRange,
};
pub use clusters::{
    ClusterFailure, ClusterProblem, ClusterStatus, ClusterUpkeep, ClustersReport, CopySet,
    DrillSet, ProblemKind, RepositoryStatus,
};
pub use config_check::{Checked, ConfigCheck, ConfigCheckReport};
pub use contents::{
    AuthSummary, Breakdown, Contents, Counted, DanglingLease, EncryptionKey, LeaseSummary,
    OfflineHash, Tally,
};
pub use copy::{CopiedChanges, CopiedSnapshot, CopyOutcome, CopyReport, CopyTotals};
pub use demo::{DemoReport, DemoStage};
pub use diff::{
    ChangeKind, DiffReport, FieldDifference, ObjectDifference, ObjectWrite, OmittedDifferences,
    RevertState,
};
pub use drill::{
    DefectOutcome, DrillCheck, DrillDefects, DrillOutcome, DrillReport, DrillRpo, DrillRun,
    DrillStage, DrillStep, DrillVerdict, DrilledSnapshot, PlantedDefect,
};
pub use drill_history::{DoubtfulReport, DrillHistory, DrillSummary, ProvenRestore};
pub use drill_period::{
    AuditEvidence, AuditSummary, DrillDay, DrillEvidence, DrillPeriod, PeriodResult,
    ReportSignature, UnprotectedTime,
};
pub use finding::{Finding, FindingKind, Severity};
pub use health::{Health, HealthLevel, HealthState};
pub use inspect::InspectReport;
pub use install::{InstallReport, UpkeepInstallReport};
pub use keys::{
    KeyChangeReport, KeyListReport, KeyRotateReport, KeyTestReport, RecipientUse, RotateOutcome,
    RotatedChanges, RotatedSnapshot, TriedKey,
};
pub use node::{NodeStatus, NodeStatusReport};
pub use notice::{DrillEvent, DrillNotice};
pub use objects::{
    Comparison, KindChanges, LostObjects, OpenReport, UndeleteReport, UnreadRevisions,
};
pub use prune::{
    DeleteReport, HoldReport, PruneAction, PruneOutcome, PruneReason, PruneReport, PruneRule,
    PruneTotals, PrunedSnapshot, SweptKind, SweptObject,
};
pub use recover::{
    Instead, RecoverCause, RecoverInstruction, RecoverMember, RecoverPoint, RecoverReport,
    RecoverSource, RecoverStep,
};
pub use restore::{
    CheckStep, DanglingLeases, DropReason, DroppedKeys, History, KubernetesFacts, MemberCommand,
    MovedAside, Placeholder, PlannedBump, PlannedExpiry, PlannedMember, PlannedRebuild, Rebuilt,
    RestorePlan, RestoreReceipt,
};
pub use revert::{
    BusyWriter, LeftOutWriter, NextStep, RecentChange, RecentChangesReport, RevertAction,
    RevertOutcome, RevertReport, RevertedObject,
};
pub use salvage::{
    RejectedBase, ReplayStop, RevisionRange, Salvage, SalvageAdvice, SalvageBase, StopReason,
    WalPosition, WithAssumptions,
};
pub use snapshot::{
    ExportReport, FileList, FileState, SavedFileReport, SignatureState, SnapshotFile, SnapshotList,
    SnapshotReport, SnapshotStatusReport, SnapshotSummary, StoredKey, StoredKeysReport, TimeSource,
    Unusable,
};
pub use status::{
    CertificateStatus, CopyStatus, DrillStatus, FailureStatus, MemberStatus, NewestStatus,
    PruneStatus, QuotaStatus, SaveStatus, ScheduleStatus, StatusReport, StatusWarning, StoreStatus,
    StoredStatus, TimelineEntry, TimelineOutcome, VerifyStatus,
};
pub use stream::{
    HashedRevision, KeyChange, KeyHistoryReport, PrunedStream, StreamLag, StreamPart, StreamReport,
    StreamStatus, StreamVerifyReport,
};
pub use timeline::{BreakReport, PeriodKind, TimelinePeriod, TimelineReport};
pub use trust::{
    KnownRepository, RepositoryStateReport, SeenNewest, UnsignedDeletionsReport, UnsignedPage,
};
pub use upkeep::{Upkeep, UpkeepOutcome, UpkeepRun, UpkeepTask};
pub use verify::{VerifyReport, VerifyVerdict};
pub use version::{FormatVersions, VersionReport};

pub use crate::level::Level;
pub use crate::scenario::DrillScenario;

/// A report, tagged with the name of its schema.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Report<T> {
    /// The schema name, in the form `etcdr/<name>/v1`.
    pub schema: String,
    /// The report itself.
    #[serde(flatten)]
    pub body: T,
}

/// A report type that has a schema name.
pub trait Named {
    /// The `<name>` part of the schema name `etcdr/<name>/v1`.
    const THING: &'static str;

    /// Wraps the value in a [`Report`] that is tagged with its schema name.
    fn report(self) -> Report<Self>
    where
        Self: Sized,
    {
        Report { schema: format!("etcdr/{}/v1", Self::THING), body: self }
    }
}

/// Implements [`Named`] for each report type in a table.
macro_rules! impl_named {
    ($($type:ty => $name:literal,)*) => {
        $(impl Named for $type {
            const THING: &'static str = $name;
        })*
    };
}

impl_named! {
    InitReport => "init",
    InstallReport => "agent-install",
    UpkeepInstallReport => "upkeep-install",
    KeygenReport => "keygen",
    SnapshotReport => "snapshot",
    SnapshotList => "snapshot-list",
    ExportReport => "export",
    StoredKeysReport => "stored-keys",
    SavedFileReport => "snapshot-file",
    SnapshotStatusReport => "snapshot-status",
    VerifyReport => "verify",
    InspectReport => "inspect",
    RestorePlan => "restore-plan",
    RestoreReceipt => "restore-receipt",
    DemoReport => "demo",
    AuditReport => "audit",
    AuditSet => "audit-set",
    DrillReport => "drill",
    DrillSet => "drill-set",
    CopySet => "copy-set",
    FileList => "file-list",
    ClustersReport => "clusters",
    DrillDefects => "drill-defects",
    DrillHistory => "drill-history",
    DrillPeriod => "drill-period",
    DrillNotice => "drill-notice",
    ConfigCheckReport => "config-check",
    StatusReport => "status",
    StreamReport => "stream",
    StreamVerifyReport => "stream-verify",
    KeyHistoryReport => "key-history",
    TimelineReport => "timeline",
    RecoverReport => "recover",
    DiffReport => "diff",
    RecentChangesReport => "recent-changes",
    RevertReport => "revert",
    UndeleteReport => "undelete",
    OpenReport => "open",
    KeyListReport => "key-list",
    KeyTestReport => "key-test",
    KeyRotateReport => "key-rotate",
    KeyChangeReport => "key-change",
    NodeStatusReport => "node-status",
    PruneReport => "prune",
    DeleteReport => "delete",
    HoldReport => "hold",
    CopyReport => "copied",
    RepositoryStateReport => "repository-state",
    UnsignedDeletionsReport => "unsigned-deletions",
    VersionReport => "version",
    ErrorReport => "error",
}

/// The report of `etcdr init`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct InitReport {
    /// The repository URL, with secrets removed.
    pub repository: String,
    /// The repository ID.
    pub repository_id: String,
    /// The default recipients (public keys that snapshots are encrypted to).
    pub recipients: Vec<String>,
    /// Whether the storage backend supports conditional writes (create if absent). If it does not,
    /// two agents can acquire the same lock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conditional_writes: Option<bool>,
}

/// The report of `etcdr keygen`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct KeygenReport {
    /// The age recipient (public key).
    pub recipient: String,
    /// The minisign public key, in base64.
    pub signing_public_key: String,
    /// The files that were written.
    pub files: Vec<String>,
}

/// The report that a failed command prints with `--output json`.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = Describe("next", "The recommended next step."))]
pub struct ErrorReport {
    /// The error message.
    pub error: String,
    /// What the failure left unchanged or intact.
    pub safe: String,
    /// The recommended next step.
    #[serde(flatten, with = "NextFields")]
    pub next: Message,
    /// The exit code.
    pub exit_code: u8,
}
