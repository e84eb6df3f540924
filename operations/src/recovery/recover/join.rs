//! Replaces this host's member with a new member of a serving cluster.
//!
//! [`crate::recovery::member::join`] decides each membership change, as it does for the supervisor. Every
//! step is derived from the current member list, so an interrupted join can simply be repeated.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::{ClusterId, Revision};

use super::error::RecoverError;
use super::host_control::{Recovery, file_error};
use super::members::{self, MemberState, MemberStatus};
use super::target::{Expectation, Rejection};
use super::wait::{OnEvent, POD_TIMEOUT, Wait};
use crate::Error;
use crate::kubernetes::kubeadm::Host;
use crate::recovery::member::aside::move_aside;
use crate::recovery::member::join::{Obstacle, Others, Returning, Step};

/// How long `--wait` waits for the restored cluster.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// How long a learner, this one or another, may take to receive all data.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long the cluster may be unable to take a member before this host is stopped.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(10);

/// A join of this host to the cluster at `url`.
pub(super) struct Join<'a> {
    pub(super) recovery: &'a Recovery,
    pub(super) host: &'a Host,
    pub(super) url: &'a str,
    /// The cluster at the URL, once it has been identified.
    pub(super) cluster_id: Option<ClusterId>,
    pub(super) on_event: OnEvent<'a>,
}

/// Checks what can be known before this host is stopped.
pub(super) async fn check_join(
    host: &Host,
    connect: &ConnectOptions,
    url: &str,
    expectation: &Expectation,
    on_event: OnEvent<'_>,
) -> Result<(), Error> {
    let connect = connect.at(url);
    connect.check()?;
    if host.client_url() == url {
        return Err(cannot_join(url, "that URL belongs to this host's own member"));
    }
    let local_writes = expectation.check_local_writes(expectation.options.seed_revision);
    local_writes.map_err(|rejection| expectation.error(rejection, url))?;
    if expectation.options.wait {
        return Ok(());
    }

    let target = identify(&connect, expectation, on_event).await?;
    let mut wait = Wait::start(on_event);
    loop {
        let obstacle = match ask(&connect, host, Some(target.cluster_id)).await {
            Ok((others, own)) => others.next_once_stopped(&own).err(),
            Err(obstacle) => Some(obstacle),
        };
        match obstacle {
            None | Some(Obstacle::AnotherLearner(_)) => return Ok(()),
            Some(obstacle) => retry(&mut wait, PREFLIGHT_TIMEOUT, url, &obstacle).await?,
        }
    }
}

/// Returns the status of the expected cluster at the endpoint. With `--wait`, it waits for that
/// cluster to appear.
pub(super) async fn identify(
    connect: &ConnectOptions,
    expectation: &Expectation,
    on_event: OnEvent<'_>,
) -> Result<MemberStatus, Error> {
    let url = &connect.endpoint;
    let is_waiting = expectation.options.wait;
    let timeout = if is_waiting { RESTORE_TIMEOUT } else { PREFLIGHT_TIMEOUT };

    let mut wait = Wait::start(on_event);
    loop {
        let (reason, is_final) = match members::query(connect).await {
            MemberState::Serving(status) => match compact_revision(connect).await {
                Err(error) => (error.to_string(), false),
                Ok(compacted) => match expectation.judge(&status, compacted) {
                    Ok(()) => return Ok(status),
                    Err(Rejection::WrongCluster(reason)) if is_waiting => (reason, false),
                    Err(rejection) => return Err(expectation.error(rejection, url).into()),
                },
            },
            state => {
                let is_down = !state.is_running();
                (format!("the member at that URL {}", state.describe()), is_down && !is_waiting)
            }
        };

        let cluster = if is_waiting { "the restored cluster" } else { "the cluster" };
        if is_final || !wait.retry(timeout, &format!("{cluster} at {url}: {reason}")).await {
            return Err(cannot_join(url, reason));
        }
    }
}

async fn compact_revision(connect: &ConnectOptions) -> Result<Option<Revision>, etcdr_node::Error> {
    Client::connect(connect).await?.compact_revision(None).await
}

/// Asks the cluster for its members. Any member at this host's peer URLs is the lost one, unless it
/// is a learner that has not started yet.
async fn ask(
    connect: &ConnectOptions,
    host: &Host,
    cluster_id: Option<ClusterId>,
) -> Result<(Others, Returning), Obstacle> {
    let others = Others::ask(connect, std::slice::from_ref(&connect.endpoint), None).await?;

    let mut peer_urls: Vec<_> = host.peer_urls.split(',').map(str::to_owned).collect();
    peer_urls.sort();
    let mut own = Returning { name: host.name.clone(), peer_urls, lost: None, cluster_id };
    let previous = others.member_at(&own).filter(|found| !found.learner || !found.name.is_empty());
    own.lost = previous.map(|member| member.id);
    Ok((others, own))
}

/// Waits before the next attempt, or fails if the obstacle is permanent or has lasted too long.
async fn retry(
    wait: &mut Wait<'_>,
    timeout: Duration,
    url: &str,
    obstacle: &Obstacle,
) -> Result<(), Error> {
    let (timeout, waiting_for) = match obstacle {
        Obstacle::AnotherLearner(id) => (
            CATCH_UP_TIMEOUT,
            format!("member {id} to finish joining; etcd admits only one learner at a time"),
        ),
        _ => (timeout, format!("the cluster to accept this member: {obstacle}")),
    };
    if obstacle.passes() && wait.retry(timeout, &waiting_for).await {
        return Ok(());
    }
    Err(cannot_join(url, obstacle.to_string()))
}

fn cannot_join(url: &str, reason: impl Into<String>) -> Error {
    RecoverError::CannotJoin { url: url.to_owned(), reason: reason.into() }.into()
}

/// The state of a join after one attempt to advance it.
enum Progress {
    Advanced,
    /// The kubelet has not started the new member yet.
    Starting,
    /// The learner has started, but etcd does not promote it yet.
    CatchingUp,
    Voting,
}

impl Join<'_> {
    fn connect(&self) -> ConnectOptions {
        self.host.connect().at(self.url)
    }

    /// Removes this host's old member from the cluster, and moves its data aside. The host must be
    /// stopped.
    pub(super) async fn retire_old_member(&self, now: DateTime<Utc>) -> Result<(), Error> {
        let mut wait = Wait::start(self.on_event);
        while let Err(obstacle) = self.remove_old_member().await {
            retry(&mut wait, POD_TIMEOUT, self.url, &obstacle).await?;
        }
        self.move_data_aside(now)
    }

    async fn remove_old_member(&self) -> Result<(), Obstacle> {
        let (others, own) = ask(&self.connect(), self.host, self.cluster_id).await?;
        if own.lost.is_none() {
            return Ok(());
        }
        others.carry_out(&others.next(&own)?, &own).await
    }

    fn move_data_aside(&self, now: DateTime<Utc>) -> Result<(), Error> {
        let Host { data_dir, wal_dir, .. } = self.host;
        let why = "the member joined a cluster, which gives it its data";
        let moved = move_aside(data_dir, wal_dir.as_deref(), why, None, now);
        moved.map(drop).map_err(file_error(data_dir))
    }

    /// Adds a learner, starts it, and promotes it once it has caught up.
    pub(super) async fn become_voter(&self, now: DateTime<Utc>) -> Result<(), Error> {
        let mut wait = Wait::start(self.on_event);
        // The time since which the join has been neither queued nor catching up.
        let mut stalled_since = wait.elapsed();

        loop {
            let progress = self.advance(now).await?;
            if matches!(progress, Ok(Progress::CatchingUp) | Err(Obstacle::AnotherLearner(_))) {
                stalled_since = wait.elapsed();
            }
            let timeout = (stalled_since + POD_TIMEOUT).min(2 * CATCH_UP_TIMEOUT);

            let waiting_for = match progress {
                Ok(Progress::Voting) => return Ok(()),
                Ok(Progress::Advanced | Progress::Starting) => "the kubelet to start etcd",
                Ok(Progress::CatchingUp) => "etcd to receive the cluster's data",
                Err(obstacle) => {
                    retry(&mut wait, timeout, self.url, &obstacle).await?;
                    continue;
                }
            };
            if !wait.retry(timeout, waiting_for).await {
                let reason = format!("timed out waiting for {waiting_for}");
                return Err(Error::PodSilent { program: "etcd", reason });
            }
        }
    }

    async fn advance(&self, now: DateTime<Utc>) -> Result<Result<Progress, Obstacle>, Error> {
        let (others, own) = match ask(&self.connect(), self.host, self.cluster_id).await {
            Ok(reply) => reply,
            Err(obstacle) => return Ok(Err(obstacle)),
        };
        if self.cluster_id.is_some_and(|expected| expected != others.cluster_id()) {
            return Ok(Err(Obstacle::OtherCluster(others.cluster_id())));
        }

        // The old member is gone by now, so a member that has started here is the new one.
        if let Some(member) = others.member_at(&own).filter(|_| own.lost.is_some()) {
            if self.recovery.is_stopped() {
                self.recovery.unpark()?;
            }
            if !member.learner {
                return Ok(Ok(Progress::Voting));
            }
            let is_promoted = others.promote(member.id).await.is_ok();
            return Ok(Ok(if is_promoted { Progress::Advanced } else { self.learner().await }));
        }

        Ok(match others.next(&own) {
            Ok(Step::Start { initial_cluster, .. }) => {
                self.recovery.place_etcd(&initial_cluster)?;
                Ok(self.learner().await)
            }
            Ok(step) => {
                // An earlier learner was removed, and its data is of no use to the next one.
                if !self.recovery.is_stopped() {
                    self.recovery.stop_pods(self.host, self.on_event).await?;
                    self.move_data_aside(now)?;
                }
                others.carry_out(&step, &own).await.map(|()| Progress::Advanced)
            }
            Err(obstacle) => Err(obstacle),
        })
    }

    /// A learner has no name until it has received all data, so its process shows the progress.
    async fn learner(&self) -> Progress {
        let process = self.host.etcd_process();
        let is_running = tokio::task::spawn_blocking(move || process.is_running()).await;
        if is_running.unwrap_or(false) { Progress::CatchingUp } else { Progress::Starting }
    }

    /// Disarms the CORRUPT alarms of members that no longer exist, which would block all writes.
    pub(super) async fn disarm_stale_alarms(&self) -> Result<(), Error> {
        let client = Client::connect(&self.connect()).await?;
        let members = client.member_list(true).await?;

        for alarm in client.alarms().await? {
            // An alarm for member 0 does not say which member is corrupt.
            let is_gone = alarm.member_id.0 != 0
                && !members.iter().any(|member| member.id == alarm.member_id);
            if alarm.kind == "CORRUPT" && is_gone {
                client.maintenance().disarm_corrupt(alarm.member_id).await?;
            }
        }
        Ok(())
    }
}
