//! The previous names of renamed public items, kept for compatibility.

use std::io;

use chrono::{DateTime, NaiveDateTime, Utc};
use serde_json::Value;

use crate::config::{Config, CopyConfig, RepositoryConfig};
use crate::manifest::{HashKv, Manifest};
use crate::pause::SharedPause;
use crate::report::{DrillStage, StreamPart};
use crate::stream::HistoryId;
use crate::units::LocalTimeMapping;
use crate::{Diagnose, ExitCode, Hold, SnapshotId, Zone};

// Modules, enums and tuple structs keep all their uses only through a re-export, which Rust cannot
// mark as deprecated.
pub use crate::NoProgress as Hidden;
pub use crate::config::ResolveConfigError as Refused;
pub use crate::units::LocalTimeMapping as Shown;

/// Renamed to [`crate::config::normalize_values`].
#[deprecated(note = "renamed to `normalize_values`")]
pub fn understood(document: Value, source_text: &dyn Fn(&str) -> Option<String>) -> Value {
    crate::config::normalize_values(document, source_text)
}

/// Renamed to [`crate::config::SettingOverride`].
#[deprecated(note = "renamed to `SettingOverride`")]
pub type Typed = crate::config::SettingOverride;

/// Renamed to [`crate::config::EXTERNAL_URL_PREFIX`].
#[deprecated(note = "renamed to `EXTERNAL_URL_PREFIX`")]
pub const FILES: &str = crate::config::EXTERNAL_URL_PREFIX;

/// Renamed to [`crate::diagnose::wrap_in_io_error`].
#[deprecated(note = "renamed to `wrap_in_io_error`")]
pub fn carry(error: impl Diagnose + Send + Sync + 'static) -> io::Error {
    crate::diagnose::wrap_in_io_error(error)
}

/// Renamed to [`crate::diagnose::wrapped_error`].
#[deprecated(note = "renamed to `wrapped_error`")]
pub fn carried(error: &io::Error) -> Option<&(dyn Diagnose + Send + Sync + 'static)> {
    crate::diagnose::wrapped_error(error)
}

/// Renamed to [`crate::diagnose::take_wrapped_error`].
#[deprecated(note = "renamed to `take_wrapped_error`")]
pub fn uncarry<T: Diagnose + 'static>(error: io::Error) -> Result<T, io::Error> {
    crate::diagnose::take_wrapped_error(error)
}

/// Renamed to [`crate::pause::find_pause`].
#[deprecated(note = "renamed to `find_pause`")]
pub fn holding<'a>(pauses: &'a [SharedPause], schedule: &str) -> Option<&'a SharedPause> {
    crate::pause::find_pause(pauses, schedule)
}

impl Config {
    /// Renamed to [`Self::active_repository`].
    #[deprecated(note = "renamed to `active_repository`")]
    pub fn worked_on(&self) -> CopyConfig {
        self.active_repository()
    }
}

impl DrillStage {
    /// Renamed to [`Self::is_recovery_step`].
    #[deprecated(note = "renamed to `is_recovery_step`")]
    pub const fn is_way_back(self) -> bool {
        self.is_recovery_step()
    }
}

impl ExitCode {
    /// Renamed to [`Self::from_failure_code`].
    #[deprecated(note = "renamed to `from_failure_code`")]
    pub fn of_failure(number: u32) -> Self {
        Self::from_failure_code(number)
    }
}

impl Hold {
    /// Renamed to [`Self::is_active`].
    #[deprecated(note = "renamed to `is_active`")]
    pub fn holds(&self, now: DateTime<Utc>) -> bool {
        self.is_active(now)
    }
}

impl Manifest {
    /// Renamed to [`Self::compared_hashes`].
    #[deprecated(note = "renamed to `compared_hashes`")]
    pub fn compared(&self) -> Option<&HashKv> {
        self.compared_hashes()
    }
}

impl RepositoryConfig {
    /// Renamed to [`Self::display_name`].
    #[deprecated(note = "renamed to `display_name`")]
    pub fn called(&self) -> &str {
        self.display_name()
    }
}

impl StreamPart {
    /// Renamed to [`Self::from_base_snapshot`].
    #[deprecated(note = "renamed to `from_base_snapshot`")]
    pub fn none(history: HistoryId, base: SnapshotId) -> Self {
        Self::from_base_snapshot(history, base)
    }
}

impl Zone {
    /// Renamed to [`Self::resolve_local_time`].
    #[deprecated(note = "renamed to `resolve_local_time`")]
    pub fn moments(&self, local_time: NaiveDateTime) -> Option<LocalTimeMapping> {
        self.resolve_local_time(local_time)
    }
}
