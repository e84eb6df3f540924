//! Commands that work on all clusters of a repository, or on one shard of them.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_operations::exit_code;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::ClusterFailure;
use etcdr_schemas::{ClusterName, ExitCode, Sha256Digest};

use crate::failure::{Failure, Result};
use crate::files::Files;
use crate::options::{Global, duration};
use crate::{context, environment, exit, output};

/// Kubernetes gives each pod of an Indexed Job its number in this variable.
const INDEX: &str = "JOB_COMPLETION_INDEX";

/// Which clusters.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ClusterFlags {
    /// Process every cluster in the repository, one at a time
    #[arg(long)]
    pub(crate) all_clusters: bool,

    /// Process only shard I of N, counting from 0. If only N is given, I is read from
    /// JOB_COMPLETION_INDEX
    #[arg(long, value_name = "I/N", requires = "all_clusters", value_parser = shard)]
    pub(crate) shard: Option<Shard>,
}

/// What a shard that is started again does not repeat.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct RepeatFlag {
    /// With --shard, skip clusters whose report is newer than this, so that a restarted shard does
    /// not repeat work
    #[arg(long, value_name = "TIME", requires = "shard", value_parser = duration)]
    #[arg(default_value = "12h")]
    repeat_after: Duration,
}

impl RepeatFlag {
    /// Whether a report of this time stands for the work. One that is dated ahead does not.
    pub(crate) fn counts(self, written: DateTime<Utc>) -> bool {
        (context::now() - written).to_std().is_ok_and(|age| age < self.repeat_after)
    }
}

/// One of several parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shard {
    index: u64,
    count: u64,
}

fn shard(text: &str) -> Result<Shard, String> {
    Shard::parse(text, environment::variable(INDEX).as_deref())
}

impl Shard {
    fn parse(text: &str, variable: Option<&str>) -> Result<Self, String> {
        let parts = text.split_once('/').or(variable.map(|index| (index, text)));
        let (index, count) =
            parts.ok_or(format!("expected I/N, such as 0/4, because {INDEX} is not set"))?;
        match (index.parse(), count.parse()) {
            (Ok(index), Ok(count)) if index < count => Ok(Self { index, count }),
            _ => Err(format!(
                "invalid shard {index:?} of {count:?}: shards are numbered from 0, so \
                     with 4 shards, for example, use 0/4 to 3/4"
            )),
        }
    }

    /// By the name alone: clusters that come and go move no other one to another shard.
    fn has(self, cluster: &ClusterName) -> bool {
        let digest = Sha256Digest::of(cluster.as_str().as_bytes());
        let number = digest.as_bytes().first_chunk().map_or(0, |first| u64::from_be_bytes(*first));
        number % self.count == self.index
    }
}

impl ClusterFlags {
    /// The clusters to work on. `files` are those of the repository, where it holds files.
    pub(crate) async fn list(
        self,
        global: &Global,
        files: Option<&Files<'_>>,
    ) -> Result<Vec<ClusterName>> {
        let mut all = match files {
            Some(files) => files.repository.clusters().await?,
            None => global.open().await?.clusters().await?,
        };
        if let Some(shard @ Shard { index, count }) = self.shard {
            let total = all.len();
            all.retain(|cluster| shard.has(cluster));
            if !global.quiet {
                let total = counted(total, "cluster");
                output::say(format!("shard {index}/{count} has {} of {total}", all.len()));
            }
        }
        Ok(all)
    }

    /// Whether this run looks after what belongs to no cluster.
    pub(crate) fn is_first(self) -> bool {
        self.shard.is_none_or(|shard| shard.index == 0)
    }
}

/// What became of the clusters so far. One that fails does not stop the others.
#[derive(Debug, Default)]
pub(crate) struct Outcomes {
    pub(crate) codes: Vec<ExitCode>,
    pub(crate) failures: Vec<ClusterFailure>,
}

impl Outcomes {
    /// Notes and says an error. One that holds for all clusters is given back.
    pub(crate) fn fail(&mut self, cluster: ClusterName, error: Failure) -> Result<()> {
        match exit::code(&error) {
            ExitCode::Interrupted | ExitCode::Usage | ExitCode::Config => return Err(error),
            code => self.codes.push(code),
        }
        let report = exit::explain(&error, &[]);
        output::say(format!("error: {cluster}: {}", report.error));
        output::say(format!(" next: {}", report.next));
        self.failures.push(ClusterFailure { cluster, error: report.error });
        Ok(())
    }

    /// The gravest exit code.
    pub(crate) fn code(&self) -> ExitCode {
        exit_code::most_severe(&self.codes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_typed_or_comes_from_the_job() {
        assert_eq!(Shard::parse("1/4", Some("3")), Ok(Shard { index: 1, count: 4 }));
        assert_eq!(Shard::parse("4", Some("3")), Ok(Shard { index: 3, count: 4 }));
        for (text, variable) in [("4", None), ("4/4", None), ("0/0", None), ("4", Some("x"))] {
            assert!(Shard::parse(text, variable).is_err(), "{text}");
        }
    }

    /// Shards of two versions may run side by side. The numbers are those of Python's hashlib.
    #[test]
    fn the_division_is_even_and_never_changes() {
        let names = || (0..1000).map(|number| format!("c{number}").parse().unwrap());
        let size = |index| names().filter(|name| Shard { index, count: 4 }.has(name)).count();
        assert_eq!([0, 1, 2, 3].map(size), [258, 227, 280, 235]);
    }
}
