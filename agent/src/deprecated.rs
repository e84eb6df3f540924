//! The previous names of renamed public items, kept for compatibility.

use chrono::{DateTime, Utc};
use etcdr_schemas::config::Config;
use etcdr_schemas::report::{ClustersReport, DrillStatus};

use crate::event::{Event, FailureCause};
use crate::log::Log;
use crate::status::{AgentStatus, Limits};

// Modules, enums and tuple structs keep all their uses only through a re-export, which Rust cannot
// mark as deprecated.
pub use crate::DesiredState as Wanted;
pub use crate::event::{ArchiveUpdate as ArchiveSeen, ArchiveUpdate as StreamSeen};

/// Renamed to [`crate::event::ObservedMember`].
#[deprecated(note = "renamed to `ObservedMember`")]
pub type MemberSeen = crate::event::ObservedMember;

/// Renamed to [`crate::maintenance::RoundConditions`].
#[deprecated(note = "renamed to `RoundConditions`")]
pub type Situation = crate::maintenance::RoundConditions;

/// Renamed to [`crate::run::AgentOptions`].
#[deprecated(note = "renamed to `AgentOptions`")]
pub type Start = crate::run::AgentOptions;

/// Renamed to [`crate::run::ConfigLoader`].
#[deprecated(note = "renamed to `ConfigLoader`")]
pub type Load = crate::run::ConfigLoader;

/// Renamed to [`crate::status::AgentInfo`].
#[deprecated(note = "renamed to `AgentInfo`")]
pub type About = crate::status::AgentInfo;

/// Renamed to [`crate::AgentEnvironment`].
#[deprecated(note = "renamed to `AgentEnvironment`")]
pub type Outside = crate::AgentEnvironment;

/// Renamed to [`crate::format::last_passed_drill`].
#[deprecated(note = "renamed to `last_passed_drill`")]
pub fn proven(drills: &DrillStatus, now: DateTime<Utc>) -> String {
    crate::format::last_passed_drill(drills, now)
}

/// Renamed to [`crate::metrics::MetricDefinition`].
#[deprecated(note = "renamed to `MetricDefinition`")]
pub type Row = crate::metrics::MetricDefinition;

/// Renamed to [`crate::metrics::encode_clusters`].
#[deprecated(note = "renamed to `encode_clusters`")]
pub fn of_clusters(report: &ClustersReport) -> String {
    crate::metrics::encode_clusters(report)
}

/// Renamed to [`crate::event::CapturedSnapshot`].
#[deprecated(note = "renamed to `CapturedSnapshot`")]
pub type Captured = crate::event::CapturedSnapshot;

/// Renamed to [`crate::event::ScheduleState`].
#[deprecated(note = "renamed to `ScheduleState`")]
pub type ScheduleSeen = crate::event::ScheduleState;

/// Renamed to [`crate::event::CatalogSummary`].
#[deprecated(note = "renamed to `CatalogSummary`")]
pub type CatalogSeen = crate::event::CatalogSummary;

/// Renamed to [`crate::event::ListedSnapshot`].
#[deprecated(note = "renamed to `ListedSnapshot`")]
pub type SnapshotSeen = crate::event::ListedSnapshot;

/// Renamed to [`crate::event::PruneSummary`].
#[deprecated(note = "renamed to `PruneSummary`")]
pub type PruneSeen = crate::event::PruneSummary;

/// Renamed to [`crate::event::SnapshotReplication`].
#[deprecated(note = "renamed to `SnapshotReplication`")]
pub type CopiesSeen = crate::event::SnapshotReplication;

/// Renamed to [`crate::event::ArchiveReplication`].
#[deprecated(note = "renamed to `ArchiveReplication`")]
pub type ChangesSeen = crate::event::ArchiveReplication;

impl AgentStatus {
    /// Renamed to [`Self::mark_alive`].
    #[deprecated(note = "renamed to `mark_alive`")]
    pub fn tick(&self) {
        self.mark_alive();
    }

    /// Renamed to [`Self::liveness_failure`].
    #[deprecated(note = "renamed to `liveness_failure`")]
    pub fn why_dead(&self) -> Option<String> {
        self.liveness_failure()
    }

    /// Renamed to [`Self::is_local_member_serving`].
    #[deprecated(note = "renamed to `is_local_member_serving`")]
    pub fn own_member_serves(&self) -> bool {
        self.is_local_member_serving()
    }
}

impl FailureCause {
    /// Renamed to [`Self::from_error`].
    #[deprecated(note = "renamed to `from_error`")]
    pub const fn of(error: &crate::Error) -> Self {
        Self::from_error(error)
    }
}

impl Limits {
    /// Renamed to [`Self::from_config`].
    #[deprecated(note = "renamed to `from_config`")]
    pub fn of(config: &Config) -> Self {
        Self::from_config(config)
    }
}

impl Log {
    /// Renamed to [`Self::record`].
    #[deprecated(note = "renamed to `record`")]
    pub fn line(&self, event: &Event) {
        self.record(event);
    }
}
