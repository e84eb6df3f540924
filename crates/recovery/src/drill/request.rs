//! Defines the options of a drill and the services that its caller provides.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use etcdr_node::{ChildStarter, EtcdBinary};
use etcdr_repository::SnapshotName;
use etcdr_schemas::report::DrillScenario;
use etcdr_schemas::{ClusterName, Progress, TargetVersion};
use etcdr_setup::Clock;
use etcdr_setup::support::stop::StopFlag;

use super::defects::Defect;

/// The options of a drill.
#[derive(Debug, Clone)]
pub struct DrillRequest {
    /// The cluster whose snapshots are restored.
    pub cluster: ClusterName,
    /// The snapshot to restore.
    pub snapshot: Choice,
    /// Whether the drill may restore a point in time from the change archive.
    pub points: bool,
    /// The scenarios to run, in order.
    pub scenarios: Vec<DrillScenario>,
    /// The number of members in the restored cluster: 1 or 3. Scenarios that lose members always
    /// use 3.
    pub members: u32,
    /// The directory in which the drill creates its private sandbox.
    pub sandbox: PathBuf,
    /// Whether to keep the sandbox after the drill.
    pub keep: bool,
    /// The limits on database size, memory and time.
    pub limits: Limits,
    /// The etcd binary to start.
    pub etcd: EtcdChoice,
    /// The nice value of the members, from 0 (the caller's priority) to 19 (the lowest).
    pub nice: u8,
    /// Additional checks defined by the user.
    pub probes: Probes,
    /// Whether to check that Kubernetes objects can be decoded.
    pub kubernetes: bool,
    /// Whether to fall back to the previous snapshot if the requested one is corrupt.
    pub fallback: bool,
    /// A defect to inject in order to test the drill itself.
    pub defect: Option<Defect>,
}

/// The recovery point that a drill restores.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    /// The recovery point with this name.
    Named(SnapshotName),
    /// A random point in time in the change archive, or a random snapshot if none is available.
    Random,
}

/// The resource limits of a drill. They are compared with an estimate before any download.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum database size in bytes, or `None` for no limit.
    pub db_size: Option<u64>,
    /// The maximum total memory of all members in bytes, or `None` for no limit.
    pub memory: Option<u64>,
    /// The maximum duration of one scenario.
    pub time: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { db_size: None, memory: None, time: Duration::from_secs(3600) }
    }
}

/// The locations to search for etcd binaries, and the version to use.
#[derive(Debug, Clone, Default)]
pub struct EtcdChoice {
    /// Directories that contain an etcd binary, or one subdirectory per version. If this is empty,
    /// `path` is searched instead.
    pub dirs: Vec<PathBuf>,
    /// The value of the `PATH` environment variable.
    pub path: Option<OsString>,
    /// The etcd minor version to use. `None` prefers the version of the backed-up cluster, and then
    /// the next newer one.
    pub minor: Option<TargetVersion>,
}

impl EtcdChoice {
    /// Returns all etcd binaries in the configured locations.
    pub(super) async fn locate_binaries(&self) -> Result<Vec<EtcdBinary>, etcdr_node::Error> {
        if self.dirs.is_empty() {
            return Ok(vec![EtcdBinary::locate(None, self.path.as_deref()).await?]);
        }

        let mut binaries = Vec::new();
        for dir in &self.dirs {
            binaries.extend(EtcdBinary::locate_all(dir).await?);
        }
        Ok(binaries)
    }
}

/// User-defined checks of the restored cluster.
#[derive(Debug, Clone, Default)]
pub struct Probes {
    /// The etcd keys that must exist.
    pub keys: Vec<String>,
    /// The expected numbers of keys under given prefixes.
    pub prefixes: Vec<ExpectedPrefix>,
    /// Shell commands that must exit with code 0. `ETCDCTL_ENDPOINTS` is set to the members'
    /// endpoints.
    pub commands: Vec<OsString>,
    /// The environment variables for `commands`.
    pub environment: Vec<(OsString, OsString)>,
}

/// A key prefix and the allowed range for its number of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedPrefix {
    /// The etcd key prefix.
    pub prefix: String,
    /// The minimum number of keys, inclusive.
    pub min: u64,
    /// The maximum number of keys, inclusive.
    pub max: u64,
}

impl std::str::FromStr for ExpectedPrefix {
    type Err = String;

    /// Parses `PREFIX=MIN..MAX`. Either bound may be omitted.
    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "invalid value {text:?}: expected PREFIX=MIN..MAX, for example \
                 /registry/pods/=100..900"
            )
        };
        let (prefix, range) = text.rsplit_once('=').ok_or_else(invalid)?;
        let (min, max) = range.split_once("..").ok_or_else(invalid)?;

        let parse_bound = |text: &str, default| match text {
            "" => Ok(default),
            text => text.parse().map_err(|_| invalid()),
        };
        let min = parse_bound(min, 0)?;
        let max = parse_bound(max, u64::MAX)?;

        if min > max {
            return Err(invalid());
        }
        Ok(Self { prefix: prefix.to_owned(), min, max })
    }
}

/// The services that the caller provides to a drill, including time and randomness.
#[derive(Clone)]
pub struct Caller {
    /// The source of the current time.
    pub clock: Arc<Clock>,
    /// The receiver of progress updates.
    pub progress: Arc<dyn Progress>,
    /// The signal to stop early. The drill cleans up before it returns.
    pub stop: StopFlag,
    /// The launcher that makes child processes exit with this process, even if it is killed.
    pub starter: Option<ChildStarter>,
    /// A random number, used for IDs, cluster tokens and random choices.
    pub nonce: u64,
    /// The version of etcdr.
    pub tool_version: String,
    /// The name of the agent that runs the drill, or `None` for a manual drill.
    pub by: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expected_prefix_parses_optional_bounds() {
        let cases = [
            ("/a/=1..9", Some(("/a/", 1, 9))),
            ("/a=b/=5..", Some(("/a=b/", 5, u64::MAX))),
            ("=..3", Some(("", 0, 3))),
            ("/a/=3..1", None),
            ("/a/=x..1", None),
            ("/a/", None),
            ("/a/=7", None),
        ];
        for (text, expected) in cases {
            let expected = expected.map(|(prefix, min, max)| ExpectedPrefix {
                prefix: str::to_owned(prefix),
                min,
                max,
            });
            assert_eq!(text.parse().ok(), expected, "{text}");
        }
    }
}
