//! What a drill is asked to do: everything that a configuration may hold, and what the caller lends
//! it.

use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use etcdr_node::{ChildStarter, EtcdBinary};
use etcdr_repository::SnapshotName;
use etcdr_schemas::report::DrillScenario;
use etcdr_schemas::{ClusterName, Progress, TargetVersion};

use super::defects::Defect;
use crate::Clock;
use crate::support::stop::StopFlag;

/// What a drill is asked to do.
#[derive(Debug, Clone)]
pub struct DrillRequest {
    /// The cluster whose snapshots are restored.
    pub cluster: ClusterName,
    /// Which snapshot.
    pub snapshot: Choice,
    /// Whether a name may mean a moment of the archive.
    pub moments: bool,
    /// What is rehearsed, one after the other.
    pub scenarios: Vec<DrillScenario>,
    /// Members of the restored cluster: 1 or 3. Scenarios of lost members take 3.
    pub members: u32,
    /// Where the drill makes a directory of its own, which only its user can enter.
    pub sandbox: PathBuf,
    /// Whether that directory stays.
    pub keep: bool,
    /// What the drill may take.
    pub limits: Limits,
    /// The etcd that is started.
    pub etcd: EtcdChoice,
    /// Priority of the members, from 0 (that of the caller) to 19 (the lowest).
    pub nice: u8,
    /// What the user wants to know besides.
    pub probes: Probes,
    /// Whether values of Kubernetes' objects are decoded.
    pub kubernetes: bool,
    /// Whether a damaged newest snapshot makes way for the one before it.
    pub fallback: bool,
    /// A defect that is planted, and must be found.
    pub defect: Option<Defect>,
}

/// Which snapshot is restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Choice {
    /// The one of this name.
    Named(SnapshotName),
    /// An old one by chance, or a second of the archive.
    Random,
}

/// What a drill may take. It is estimated before anything is fetched.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Largest database, in bytes.
    pub db_size: Option<u64>,
    /// Most memory of all members, in bytes.
    pub memory: Option<u64>,
    /// Longest time of one scenario.
    pub time: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { db_size: None, memory: None, time: Duration::from_secs(3600) }
    }
}

/// Where etcd is looked for, and which one is taken.
#[derive(Debug, Clone, Default)]
pub struct EtcdChoice {
    /// Directories with an etcd, or with one folder for each version. None: the search path.
    pub dirs: Vec<PathBuf>,
    /// The search path, as `PATH` holds it.
    pub path: Option<OsString>,
    /// The minor that is wanted. None: that of the lost cluster, else the next newer one.
    pub minor: Option<TargetVersion>,
}

impl EtcdChoice {
    /// Every etcd of these places.
    pub(super) async fn locate(&self) -> Result<Vec<EtcdBinary>, etcdr_node::Error> {
        if self.dirs.is_empty() {
            return Ok(vec![EtcdBinary::locate(None, self.path.as_deref()).await?]);
        }
        let mut all = Vec::new();
        for dir in &self.dirs {
            all.extend(EtcdBinary::locate_all(dir).await?);
        }
        Ok(all)
    }
}

/// What the user wants to know of the restored cluster.
#[derive(Debug, Clone, Default)]
pub struct Probes {
    /// Keys that must be there.
    pub keys: Vec<String>,
    /// How many keys must begin with a prefix.
    pub prefixes: Vec<ExpectedPrefix>,
    /// Commands for a shell that must end with 0. They find the members in `ETCDCTL_ENDPOINTS`.
    pub commands: Vec<OsString>,
    /// The environment of these commands.
    pub environment: Vec<(OsString, OsString)>,
}

/// How many keys must begin with a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpectedPrefix {
    /// The prefix.
    pub prefix: String,
    /// The fewest.
    pub min: u64,
    /// The most.
    pub max: u64,
}

impl std::str::FromStr for ExpectedPrefix {
    type Err = String;

    /// `PREFIX=MIN..MAX`; each of both numbers may be left out.
    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!(
                "invalid value {text:?}: expected PREFIX=MIN..MAX, for example \
                 /registry/pods/=100..900"
            )
        };
        let (prefix, range) = text.rsplit_once('=').ok_or_else(wrong)?;
        let (min, max) = range.split_once("..").ok_or_else(wrong)?;
        let number = |text: &str, absent| match text {
            "" => Ok(absent),
            text => text.parse().map_err(|_| wrong()),
        };
        let (min, max) = (number(min, 0)?, number(max, u64::MAX)?);
        if min > max {
            return Err(wrong());
        }
        Ok(Self { prefix: prefix.to_owned(), min, max })
    }
}

/// What a drill takes from its caller: it asks for neither time nor chance itself.
#[derive(Clone)]
pub struct Caller {
    /// The clock.
    pub clock: Arc<Clock>,
    /// Shows what is under way.
    pub progress: Arc<dyn Progress>,
    /// Asks the drill to end; it tears everything down first.
    pub stop: StopFlag,
    /// Makes members end with the process, whatever ends it.
    pub starter: Option<ChildStarter>,
    /// A random number.
    pub nonce: u64,
    /// Version of etcdr.
    pub tool_version: String,
    /// The agent that runs the drill; none for a command.
    pub by: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_expected_as_often_as_is_typed() {
        let cases = [
            ("/a/=1..9", Some(("/a/", 1, 9))),
            ("/a=b/=5..", Some(("/a=b/", 5, u64::MAX))),
            ("=..3", Some(("", 0, 3))),
            ("/a/=3..1", None),
            ("/a/=x..1", None),
            ("/a/", None),
            ("/a/=7", None),
        ];
        for (text, want) in cases {
            let want = want.map(|(prefix, min, max)| ExpectedPrefix {
                prefix: str::to_owned(prefix),
                min,
                max,
            });
            assert_eq!(text.parse().ok(), want, "{text}");
        }
    }
}
