//! Selects the clusters for commands that process a whole repository, or one shard of its clusters.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::ClusterFailure;
use etcdr_schemas::{ClusterName, ExitCode, Sha256Digest};
use etcdr_upkeep::exit_code;

use crate::failure::{Failure, Result};
use crate::files::ExternalSnapshots;
use crate::options::{Global, parse_duration};
use crate::{context, environment, exit, output};

/// The environment variable in which Kubernetes passes each pod of an Indexed Job its index.
const JOB_INDEX_VAR: &str = "JOB_COMPLETION_INDEX";

/// The flags that select all clusters in a repository, or one shard of them.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ClusterFlags {
    /// Process every cluster in the repository
    #[arg(long)]
    pub(crate) all_clusters: bool,

    /// Process only shard I of N, counting from 0. If only N is given, I is read from
    /// JOB_COMPLETION_INDEX
    ///
    /// etcdr assigns each cluster to a shard based on the SHA-256 hash of the cluster name. Adding
    /// or removing a cluster therefore does not move other clusters to a different shard.
    #[arg(long, value_name = "I/N", requires = "all_clusters", value_parser = parse_shard)]
    pub(crate) shard: Option<ClusterShard>,
}

/// The flag that keeps a restarted shard from repeating recent work.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct RepeatFlag {
    /// With --shard, skip clusters whose report is newer than this, so that a restarted shard does
    /// not repeat work
    ///
    /// If your job runs more often than this period, pass a shorter duration. For each skipped
    /// cluster, etcdr prints the report from the earlier run, and that report still affects the
    /// exit code.
    ///
    /// `audit` skips clusters with a complete audit at the same level, and resumes incomplete
    /// audits. `drill` skips clusters whose last drill of the same scenarios passed or found a bad
    /// backup.
    ///
    /// Audit and drill reports for snapshots from other tools are stored on the local host, in
    /// `agent.state_dir`. Keep this directory when you restart a shard. Otherwise, the shard checks
    /// those snapshots again.
    #[arg(long, value_name = "TIME", requires = "shard", value_parser = parse_duration)]
    #[arg(default_value = "12h")]
    repeat_after: Duration,
}

impl RepeatFlag {
    /// Returns `true` if a report from `written_at` is recent enough to skip its cluster. A report
    /// dated in the future is not.
    pub(crate) fn is_report_recent(self, written_at: DateTime<Utc>) -> bool {
        (context::now() - written_at).to_std().is_ok_and(|age| age < self.repeat_after)
    }
}

/// One of `count` disjoint subsets of the clusters in a repository, numbered from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ClusterShard {
    index: u64,
    count: u64,
}

/// Parses the value of `--shard`.
fn parse_shard(text: &str) -> Result<ClusterShard, String> {
    ClusterShard::parse(text, environment::non_empty_variable(JOB_INDEX_VAR).as_deref())
}

impl ClusterShard {
    /// Parses `I/N`, or a plain `N` if `job_index` provides the index.
    fn parse(text: &str, job_index: Option<&str>) -> Result<Self, String> {
        let parts = text.split_once('/').or(job_index.map(|index| (index, text)));
        let (index, count) = parts
            .ok_or(format!("expected I/N, such as 0/4, because {JOB_INDEX_VAR} is not set"))?;
        match (index.parse(), count.parse()) {
            (Ok(index), Ok(count)) if index < count => Ok(Self { index, count }),
            _ => Err(format!(
                "invalid shard {index:?} of {count:?}: shards are numbered from 0, so \
                     with 4 shards, for example, use 0/4 to 3/4"
            )),
        }
    }

    /// Returns `true` if `cluster` belongs to this shard. The result depends only on the name, so
    /// adding or removing a cluster never moves another one to a different shard.
    fn contains(self, cluster: &ClusterName) -> bool {
        let digest = Sha256Digest::of(cluster.as_str().as_bytes());
        let hash = digest.as_bytes().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes));
        hash % self.count == self.index
    }
}

impl ClusterFlags {
    /// Lists the clusters to process. `files` must be set if the repository contains external
    /// snapshots.
    pub(crate) async fn list_clusters(
        self,
        global: &Global,
        files: Option<&ExternalSnapshots<'_>>,
    ) -> Result<Vec<ClusterName>> {
        let mut clusters = match files {
            Some(files) => files.repository.clusters().await?,
            None => global.open_repository().await?.clusters().await?,
        };

        if let Some(shard @ ClusterShard { index, count }) = self.shard {
            let total = clusters.len();
            clusters.retain(|cluster| shard.contains(cluster));
            if !global.quiet {
                let total = counted(total, "cluster");
                output::print_stderr(format!(
                    "shard {index}/{count} has {} of {total}",
                    clusters.len()
                ));
            }
        }

        Ok(clusters)
    }

    /// Returns `true` if this run is shard 0 or is not sharded. That run also handles objects that
    /// belong to no cluster.
    pub(crate) fn is_first_shard(self) -> bool {
        self.shard.is_none_or(|shard| shard.index == 0)
    }
}

/// The results of the clusters processed so far. A failure in one cluster does not stop the others.
#[derive(Debug, Default)]
pub(crate) struct ClusterOutcomes {
    /// The exit code of each cluster.
    pub(crate) exit_codes: Vec<ExitCode>,
    /// The clusters that failed, with their error messages.
    pub(crate) failures: Vec<ClusterFailure>,
}

impl ClusterOutcomes {
    /// Records and prints the error of one cluster. An error that affects all clusters is returned
    /// instead.
    pub(crate) fn record_failure(&mut self, cluster: ClusterName, error: Failure) -> Result<()> {
        match exit::exit_code_for_error(&error) {
            ExitCode::Interrupted | ExitCode::Usage | ExitCode::Config => return Err(error),
            code => self.exit_codes.push(code),
        }

        let report = exit::build_error_report(&error, &[]);
        output::print_stderr(format!("error: {cluster}: {}", report.error));
        output::print_stderr(format!(" next: {}", report.next));
        self.failures.push(ClusterFailure { cluster, error: report.error });
        Ok(())
    }

    /// Returns the most severe exit code of all clusters.
    pub(crate) fn exit_code(&self) -> ExitCode {
        exit_code::most_severe(&self.exit_codes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_index_comes_from_flag_or_job_variable() {
        assert_eq!(ClusterShard::parse("1/4", Some("3")), Ok(ClusterShard { index: 1, count: 4 }));
        assert_eq!(ClusterShard::parse("4", Some("3")), Ok(ClusterShard { index: 3, count: 4 }));
        for (text, job_index) in [("4", None), ("4/4", None), ("0/0", None), ("4", Some("x"))] {
            assert!(ClusterShard::parse(text, job_index).is_err(), "{text}");
        }
    }

    /// Shards may run different versions of etcdr at the same time, so the assignment must never
    /// change. The expected sizes were computed with Python's hashlib.
    #[test]
    fn shard_assignment_is_even_and_stable() {
        let names = || (0..1000).map(|number| format!("c{number}").parse().unwrap());
        let size =
            |index| names().filter(|name| ClusterShard { index, count: 4 }.contains(name)).count();
        assert_eq!([0, 1, 2, 3].map(size), [258, 227, 280, 235]);
    }
}
