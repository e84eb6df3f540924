//! Runs the checks on the restored cluster while it is running.
//!
//! The read-only checks come first. Short leases can expire during the checks and delete their
//! keys, so keys are counted at the restored revision.

mod contents;
mod probes;
mod saved_files;
mod workload;

use std::ffi::OsString;

use etcdr_node::{Client, Error as NodeError, LocalCluster};
use etcdr_schemas::Diagnose as _;
use tokio::time::Instant;

use super::abort::{ScenarioAbort, is_host_failure, summarize_member_failure};
use super::runner::{RestoredCluster, ScenarioRunner};

/// A running restored cluster, together with the data that it is expected to contain.
pub(super) struct RunningCluster<'a> {
    pub(super) cluster: LocalCluster,
    pub(super) restored: &'a RestoredCluster,
    /// One client per member, in member order.
    pub(super) clients: Vec<Client>,
    /// The time at which the members were started. Lease TTLs count from this time.
    pub(super) started_at: Instant,
}

impl ScenarioRunner<'_> {
    /// Runs all checks, and returns the cluster, which is still running.
    pub(super) async fn run_checks<'a>(
        &mut self,
        restored: &'a RestoredCluster,
        cluster: LocalCluster,
        started_at: Instant,
    ) -> Result<RunningCluster<'a>, ScenarioAbort> {
        let mut live = RunningCluster { cluster, restored, clients: Vec::new(), started_at };
        for index in 0..self.member_names().len() {
            let client = live.cluster.client(index).await;
            live.clients.push(client.map_err(|error| {
                failed_request_abort(super::names::HEALTHY, "a response from etcd", &error)
            })?);
        }

        self.check_cluster_contents(&mut live).await?;
        Box::pin(self.check_saved_files(&mut live)).await?;
        self.run_user_probes(&live).await?;
        self.run_modifying_checks(&mut live).await?;
        Ok(live)
    }
}

impl RunningCluster<'_> {
    /// Returns the client of the first member.
    pub(super) fn first_client(&self) -> Result<&Client, ScenarioAbort> {
        let no_members = || {
            ScenarioAbort::inconclusive(super::names::HEALTHY, "a running member", "no members", "")
        };
        self.clients.first().ok_or_else(no_members)
    }

    /// Converts an error during a check into an abort.
    ///
    /// The backup is blamed only if a member has exited for a reason other than a host failure.
    pub(super) async fn error_to_abort(
        &mut self,
        check: &'static str,
        expected: &str,
        error: &NodeError,
    ) -> ScenarioAbort {
        for index in 0..self.clients.len() {
            if let Err(exit_error) = self.cluster.check_alive(index).await {
                return if is_host_failure(&exit_error) {
                    failed_request_abort(check, expected, &exit_error)
                } else {
                    ScenarioAbort::bad_backup(
                        check,
                        expected,
                        summarize_member_failure(&exit_error),
                    )
                };
            }
        }
        failed_request_abort(check, expected, error)
    }
}

/// Creates an inconclusive abort, because a failed request is no evidence of a bad backup.
fn failed_request_abort(check: &'static str, expected: &str, error: &NodeError) -> ScenarioAbort {
    let advice = error.diagnosis().next;
    ScenarioAbort::inconclusive(check, expected, summarize_member_failure(error), advice)
}

/// Returns the `ETCDCTL_USER` variable for the cluster, or `None` if authentication is disabled.
pub(super) fn etcdctl_user_env_var(cluster: &LocalCluster) -> Option<(OsString, OsString)> {
    let options = cluster.connect_options(0).ok()?;
    let credentials = format!("{}:{}", options.user?, options.password?.expose());
    Some(("ETCDCTL_USER".into(), credentials.into()))
}
