//! Names the files and the units of a task.

use std::fmt;
use std::path::{Path, PathBuf};

use etcdr_schemas::report::UpkeepTask;

use crate::install::units::unit_path;

pub(super) const UPKEEP_DIR: &str = "/etc/etcdr/upkeep";
pub(super) const CONFIG: &str = "etcdr.yaml";
pub(super) const CREDENTIALS: &str = "store.env";
pub(super) const STORE_CACERT: &str = "store-ca.pem";
pub(super) const HEARTBEAT_URL: &str = "heartbeat-url";
pub(super) const MAX_AGE: &str = "max-age";
pub(super) const REPOSITORY_ID: &str = "repository-id";
/// A marker that exists from the first change until the task has passed with its new files.
pub(super) const UNCONFIRMED: &str = "unconfirmed";
/// The files that an installation can write into a task's directory.
pub(super) const FILES: [&str; 12] = [
    "identity.txt",
    "signing.key",
    "signing.pub",
    "drill.key",
    "drill.pub",
    CREDENTIALS,
    STORE_CACERT,
    HEARTBEAT_URL,
    MAX_AGE,
    REPOSITORY_ID,
    UNCONFIRMED,
    CONFIG,
];

/// A task on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Task(pub(super) UpkeepTask);

impl Task {
    /// Returns the `named` tasks, or all if none is named, in the order in which they run.
    pub(super) fn select(named: &[UpkeepTask]) -> Vec<Self> {
        let all = [UpkeepTask::Audit, UpkeepTask::Drill, UpkeepTask::Prune].into_iter();
        all.filter(|task| named.is_empty() || named.contains(task)).map(Self).collect()
    }

    pub(super) fn installed() -> Vec<Self> {
        Self::select(&[]).into_iter().filter(|task| task.drop_in().exists()).collect()
    }

    pub(super) fn directory(self) -> PathBuf {
        Path::new(UPKEEP_DIR).join(self.0.name())
    }

    pub(super) fn file(self, name: &str) -> PathBuf {
        self.directory().join(name)
    }

    pub(super) fn group(self) -> String {
        format!("etcdr-{self}")
    }

    pub(super) fn state_directory(self) -> PathBuf {
        Path::new("/var/lib").join(self.group())
    }

    pub(super) fn service(self) -> String {
        format!("etcdr-{self}.service")
    }

    pub(super) fn timer(self) -> String {
        format!("etcdr-{self}.timer")
    }

    /// Returns the path of the drop-in, which sorts before the one of `systemctl edit`.
    pub(super) fn drop_in(self) -> PathBuf {
        unit_path(&format!("{}.d/10-upkeep.conf", self.service()))
    }
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.name())
    }
}
