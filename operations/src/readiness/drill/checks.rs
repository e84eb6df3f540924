//! What the running members are asked. First all that changes nothing: short leases expire
//! meanwhile, and keys with them, so keys are counted at the revision that was restored.

mod held;
mod probes;
mod works;

use std::ffi::OsString;

use etcdr_node::{Client, Error as NodeError, LocalCluster};
use etcdr_schemas::Diagnose as _;
use tokio::time::Instant;

use super::abort::{Abort, brief, is_of_the_machine};
use super::rehearsal::{Rehearsal, Restored};

/// A running cluster, and what it must be.
pub(super) struct Live<'a> {
    pub(super) cluster: LocalCluster,
    pub(super) restored: &'a Restored,
    /// One for each member.
    pub(super) clients: Vec<Client>,
    /// When the members began to count the time of leases.
    pub(super) since: Instant,
}

impl Rehearsal<'_> {
    /// Makes all checks. The cluster still runs afterwards.
    pub(super) async fn prove<'a>(
        &mut self,
        restored: &'a Restored,
        cluster: LocalCluster,
        since: Instant,
    ) -> Result<Live<'a>, Abort> {
        let mut live = Live { cluster, restored, clients: Vec::new(), since };
        for index in 0..self.names().len() {
            let client = live.cluster.client(index).await;
            live.clients.push(
                client.map_err(|e| halted(super::names::HEALTHY, "a response from etcd", &e))?,
            );
        }
        self.held(&mut live).await?;
        self.probes(&live).await?;
        self.works(&mut live).await?;
        Ok(live)
    }
}

impl Live<'_> {
    /// The first member.
    pub(super) fn first(&self) -> Result<&Client, Abort> {
        let none =
            || Abort::surroundings(super::names::HEALTHY, "a running member", "no members", "");
        self.clients.first().ok_or_else(none)
    }

    /// What an error means that came in the middle of a check. A member that ended by itself, on
    /// data with which it had begun to serve, accuses the data.
    pub(super) async fn abort(
        &mut self,
        check: &'static str,
        want: &str,
        error: &NodeError,
    ) -> Abort {
        for index in 0..self.clients.len() {
            if let Err(died) = self.cluster.check_alive(index).await {
                return if is_of_the_machine(&died) {
                    halted(check, want, &died)
                } else {
                    Abort::backup(check, want, brief(&died))
                };
            }
        }
        halted(check, want, error)
    }
}

/// An answer that did not come says nothing about the backup.
fn halted(check: &'static str, want: &str, error: &NodeError) -> Abort {
    let next = error.diagnosis().advice();
    Abort::surroundings(check, want, brief(error), next)
}

/// How etcdctl logs in, where authentication is on.
pub(super) fn user(cluster: &LocalCluster) -> Option<(OsString, OsString)> {
    let options = cluster.connect_options(0).ok()?;
    let user = format!("{}:{}", options.user?, options.password?);
    Some(("ETCDCTL_USER".into(), user.into()))
}
