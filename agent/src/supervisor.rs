//! The supervisor (`etcdr node`), which keeps one etcd member running.
//!
//! The supervisor checks the member's data before each start, and restarts etcd when it exits. If
//! the data is lost and the configuration allows it, the member rejoins its cluster as a new
//! member.
//!
//! A single loop performs one action at a time (`SupervisorAction`) and reports its [`NodePhase`].
//! The loop runs on its own thread, so the agent in the same process cannot block it. etcd can
//! outlive this process, in which case the next supervisor finds it through the lock on its data
//! directory.

use std::ffi::OsString;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, io};

use etcdr_node::{DataDirHolder, DetachedMember, DetachedMemberSpec, EtcdBinary, MemberStarter};
use etcdr_platform::member_record::{MemberRecord, NodeFolder, Order};
use etcdr_recovery::node::etcd_settings::{EtcdSettings, StartMode};
use etcdr_recovery::node::examine::{Condition, Examination};
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::config::{OnDataLoss, OnSupervisorDeath, Validation};
use etcdr_schemas::diagnose::wrap_in_io_error;
use etcdr_schemas::report::{Finding, NodeStatus};
use etcdr_schemas::{ClusterId, Message, NodePhase, Progress, Subcommand, message};
use etcdr_setup::Clock;
use etcdr_setup::settings::Settings;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::Error;

mod monitoring;
mod recover;

/// The interval at which the supervisor checks for operator requests.
const OPERATOR_REQUEST_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The fixed delay before a failed check or start is retried.
const FIXED_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The interval at which the supervisor signals that it is alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The initial backoff after repeated failures. If the failures persist, the delay grows to one
/// eighth of the time since the first failure.
const RETRY_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(1), most: Duration::from_secs(60) };
/// The maximum delay between retries.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(600);

/// The advice for a failure to read or write the state directory.
const STATE_DIR_ADVICE: &str = "Check that node.state_dir is readable and writable.";

/// The configuration and dependencies of a supervisor. Start it with [`Supervisor::run`].
pub struct Supervisor {
    /// The `node` configuration, and the settings for connecting to etcd and the repository.
    pub settings: Settings,
    /// The flags or configuration file with which etcd is started.
    pub etcd: EtcdSettings,
    /// The etcd binary.
    pub binary: EtcdBinary,
    /// The launcher through which etcd is started.
    pub starter: MemberStarter,
    /// The environment variables of the etcd process.
    pub environment: Vec<(OsString, OsString)>,
    /// Returns the current time.
    pub clock: Arc<Clock>,
    /// Generates random numbers for snapshot IDs.
    pub random: Box<dyn Fn() -> u32 + Send + Sync>,
    /// The etcdr version to record in snapshot manifests.
    pub tool_version: String,
    /// A random ID that is written to the data disk, so that the disk can be recognized later.
    pub disk_id: String,
    /// Whether to create a new cluster even if the repository has snapshots with this cluster name.
    pub bootstrap_empty: bool,
    /// Called about once per second to signal that the supervisor loop is responsive.
    pub alive: Box<dyn Fn() + Send + Sync>,
}

/// The desired state of a supervisor, which the caller can change while the supervisor runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DesiredState {
    /// Keep the member running.
    Member,
    /// Stop the member, and then exit.
    End,
    /// Exit and leave the member running, for the next supervisor to take over.
    HandOver,
}

/// The next action of the supervisor loop.
enum SupervisorAction {
    /// Check the data directory.
    CheckDataDir,
    /// Start etcd.
    StartEtcd(StartMode),
    /// Monitor the running member.
    MonitorMember(Box<DetachedMember>),
    /// Apply `node.on_data_loss`, because the data is lost or corrupt for the given reason.
    HandleDataLoss(String),
    /// Rejoin the cluster as a new member.
    ReplaceMember {
        reason: String,
        /// Client URLs of other members, in addition to those in the local state.
        endpoints: Vec<String>,
        /// Whether an operator or a recovery plan requested the replacement.
        is_requested: bool,
        /// The ID of a cluster that was recovered without this member. If set, the member joins
        /// that cluster instead of its previous one.
        recovered_cluster: Option<ClusterId>,
    },
    /// Wait for `delay` or for an operator request, and then try again.
    RetryAfter { reason: String, advice: Message, delay: Duration },
    /// Wait for an operator request, because manual intervention is needed.
    AwaitOperator { reason: String, advice: Message },
}

/// The state of a running supervisor.
struct SupervisorLoop {
    supervisor: Supervisor,
    state_dir: NodeFolder,
    phase: NodePhase,
    /// The current series of consecutive failures, if any.
    failure_streak: Option<FailureStreak>,
    /// Whether this thread is the parent of the running etcd process.
    is_etcd_parent: bool,
    /// The most recently reported status, which is used to avoid duplicate log messages.
    last_status: String,
    /// A problem found by the data check that does not prevent etcd from starting.
    data_check_warning: Option<Finding>,
}

/// A series of consecutive failed attempts.
#[derive(Debug, Clone, Copy)]
struct FailureStreak {
    count: u32,
    since: Instant,
}

impl FailureStreak {
    /// Adds a failure to the `previous` series, or starts a new series.
    fn extend(previous: Option<Self>) -> Self {
        let Self { count, since } = previous.unwrap_or(Self { count: 0, since: Instant::now() });
        Self { count: count.saturating_add(1), since }
    }

    /// Returns the time to wait before the next attempt.
    fn retry_delay(self) -> Duration {
        let min_delay = self.since.elapsed() / 8;
        RETRY_BACKOFF.pause(self.count, u32::MAX).max(min_delay).min(MAX_RETRY_DELAY)
    }
}

impl Supervisor {
    /// Supervises the member until `wanted` changes from [`DesiredState::Member`]. Returns `true`
    /// if a member was handed over and the calling thread is its parent.
    pub async fn run(self, mut wanted: watch::Receiver<DesiredState>) -> bool {
        let state_dir = NodeFolder::new(&self.settings.config.node.state_dir);
        let mut supervisor_loop = SupervisorLoop {
            supervisor: self,
            state_dir,
            phase: NodePhase::Checking,
            failure_streak: None,
            is_etcd_parent: false,
            last_status: String::new(),
            data_check_warning: None,
        };
        let mut action = SupervisorAction::CheckDataDir;
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL);
        let alive = std::mem::replace(&mut supervisor_loop.supervisor.alive, Box::new(|| ()));

        loop {
            let next_action = {
                let work = supervisor_loop.perform_action(action);
                tokio::pin!(work);
                loop {
                    tokio::select! {
                        _ = wanted.wait_for(|wanted| *wanted != DesiredState::Member) => break None,
                        next = &mut work => break Some(next),
                        _ = heartbeat.tick() => alive(),
                    }
                }
            };

            match next_action {
                Some(next) => action = next,
                None if *wanted.borrow() == DesiredState::HandOver => {
                    return supervisor_loop.is_etcd_parent;
                }
                None => {
                    supervisor_loop.stop_member().await;
                    return false;
                }
            }
        }
    }
}

impl SupervisorLoop {
    /// Performs `action`, and returns the action that follows it.
    async fn perform_action(&mut self, action: SupervisorAction) -> SupervisorAction {
        match action {
            SupervisorAction::CheckDataDir => self.check_data_dir().await,
            SupervisorAction::StartEtcd(formation) => self.start_etcd(&formation).await,
            SupervisorAction::MonitorMember(member) => self.monitor_member(member).await,
            SupervisorAction::HandleDataLoss(reason) => self.handle_data_loss(reason),
            SupervisorAction::ReplaceMember {
                reason,
                endpoints,
                is_requested,
                recovered_cluster,
            } => self.replace_member(&reason, &endpoints, is_requested, recovered_cluster).await,
            SupervisorAction::RetryAfter { reason, advice, delay } => {
                self.report_status(NodePhase::Waiting, &reason, advice, None);
                self.sleep_unless_requested(delay).await.unwrap_or(SupervisorAction::CheckDataDir)
            }
            SupervisorAction::AwaitOperator { reason, advice } => {
                self.report_status(NodePhase::Resting, &reason, advice, None);
                self.wait_for_requested_action().await
            }
        }
    }

    /// Waits for an operator to submit a request through the state directory.
    async fn wait_for_operator_request(&self) -> Order {
        loop {
            match self.state_dir.take_order() {
                Ok(Some(order)) => return order,
                Ok(None) => {}
                Err(error) => tracing::warn!(%error, "cannot read a request to the supervisor"),
            }
            sleep(OPERATOR_REQUEST_POLL_INTERVAL).await;
        }
    }

    /// Sleeps for `delay` while etcd is not running. If an operator submits a request in the
    /// meantime, returns early with the action for that request.
    async fn sleep_unless_requested(&mut self, delay: Duration) -> Option<SupervisorAction> {
        tokio::time::timeout(delay, self.wait_for_requested_action()).await.ok()
    }

    /// Waits for an operator request that applies while etcd is not running, and returns its
    /// action.
    async fn wait_for_requested_action(&mut self) -> SupervisorAction {
        let action = loop {
            match self.wait_for_operator_request().await {
                Order::Retry => break SupervisorAction::CheckDataDir,
                Order::Adopt => break self.adopt_data_dir(),
                Order::Replace { endpoints } => {
                    break SupervisorAction::ReplaceMember {
                        reason: "an operator requested the replacement of this member".to_owned(),
                        endpoints,
                        is_requested: true,
                        recovered_cluster: None,
                    };
                }
                Order::Leave => {
                    tracing::warn!("ignoring the request to leave because etcd is not running");
                }
            }
        };
        self.failure_streak = None;
        action
    }

    /// Removes the member record, so that the next check accepts the data directory as it is.
    fn adopt_data_dir(&self) -> SupervisorAction {
        match self.state_dir.remove_record() {
            Ok(()) => SupervisorAction::CheckDataDir,
            Err(error) => self.retry_soon(&error.to_string(), STATE_DIR_ADVICE),
        }
    }

    /// Returns an action that retries after the fixed [`FIXED_RETRY_DELAY`].
    fn retry_soon(&self, reason: &str, advice: impl Into<Message>) -> SupervisorAction {
        SupervisorAction::RetryAfter {
            reason: reason.to_owned(),
            advice: advice.into(),
            delay: FIXED_RETRY_DELAY,
        }
    }

    /// Records a failure, and returns an action that retries with a growing delay. Use this for
    /// problems that may go away without an operator.
    fn retry_with_backoff(&mut self, reason: String, advice: Message) -> SupervisorAction {
        let failures = FailureStreak::extend(self.failure_streak);
        self.failure_streak = Some(failures);
        SupervisorAction::RetryAfter { reason, advice, delay: failures.retry_delay() }
    }

    /// Returns `true` if `phase` and `reason` match the most recently reported status.
    fn is_status_unchanged(&self, phase: NodePhase, reason: &str) -> bool {
        self.last_status == status_line(phase, reason)
    }

    /// Logs the supervisor's status if it has changed, and writes it to the state directory for
    /// `etcdr node status`. `why` explains the status, and `next` is advice for the operator.
    fn report_status(
        &mut self,
        phase: NodePhase,
        why: &str,
        next: impl Into<Message>,
        etcd_pid: Option<i32>,
    ) {
        let next: Message = next.into();
        debug_assert!(self.phase.may_become(phase), "{:?} to {phase:?}", self.phase);
        self.phase = phase;

        let status_line = status_line(phase, why);
        if self.last_status != status_line {
            match phase {
                NodePhase::Resting => {
                    tracing::error!(
                        why,
                        next = next.to_string(),
                        "supervisor needs manual intervention"
                    );
                }
                NodePhase::Waiting => {
                    tracing::warn!(why, next = next.to_string(), "supervisor will retry");
                }
                _ => tracing::info!(phase = phase.name(), why, "supervisor status changed"),
            }
        }
        self.last_status = status_line;

        let status = NodeStatus {
            phase,
            why: why.to_owned(),
            next,
            since: (self.supervisor.clock)(),
            etcdr_pid: std::process::id(),
            etcd_pid,
            etcd_version: self.supervisor.binary.version().to_string(),
        };
        if let Err(error) = self.state_dir.write_status(&status) {
            tracing::warn!(%error, "cannot write to the supervisor's state directory");
        }
    }
}

fn status_line(phase: NodePhase, reason: &str) -> String {
    format!("{} {reason}", phase.name())
}

// Starting and stopping the member.

/// Creates the data directory with mode 0700, unless it already exists.
fn create_data_dir(dir: &Path) -> io::Result<()> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

impl SupervisorLoop {
    async fn start_etcd(&mut self, formation: &StartMode) -> SupervisorAction {
        if let Err(error) = self.prepare_etcd_start(formation) {
            return self.retry_soon(
                &error.to_string(),
                "Fix the reported error. The supervisor retries automatically.",
            );
        }

        let command_line =
            self.supervisor.etcd.command_line(formation, &self.state_dir.etcd_file());
        if let Some(content) = &command_line.file
            && let Err(error) = self.state_dir.write_etcd_file(content)
        {
            return self.retry_soon(&error.to_string(), STATE_DIR_ADVICE);
        }

        let node = &self.supervisor.settings.config.node;
        let start = DetachedMemberSpec {
            etcd: self.supervisor.binary.path(),
            args: &command_line.args,
            data_dir: self.supervisor.etcd.data_dir(),
            environment: &self.supervisor.environment,
            stops_with_us: node.on_supervisor_death == OnSupervisorDeath::Stop,
        };
        match DetachedMember::start(&self.supervisor.starter, &start) {
            Ok(member) => {
                self.is_etcd_parent = true;
                SupervisorAction::MonitorMember(Box::new(member))
            }
            Err(error) => self.retry_soon(
                &error.to_string(),
                "Fix the reported error. The supervisor retries automatically.",
            ),
        }
    }

    /// Creates the data directory if the member has no data, and clears the clean shutdown flag. If
    /// etcd then exits uncleanly, its data gets a full check before the next start.
    fn prepare_etcd_start(&self, formation: &StartMode) -> io::Result<()> {
        let data_dir = self.supervisor.etcd.data_dir();
        if *formation != StartMode::Continued {
            create_data_dir(data_dir)?;
        }
        match self.state_dir.record()? {
            Some(record) if record.clean => {
                let record = MemberRecord { clean: false, ..record };
                self.state_dir.write_record(&record)
            }
            _ => Ok(()),
        }
    }

    /// Stops the member because the supervisor is shutting down.
    async fn stop_member(mut self) {
        let holder = DataDirHolder::find(self.supervisor.etcd.data_dir());
        let Ok(DataDirHolder::Member(mut member)) = holder else {
            return self.report_status(NodePhase::Stopping, "etcd is not running", "", None);
        };

        self.report_status(NodePhase::Stopping, "stopping etcd", "", Some(member.id()));
        member.stop(self.supervisor.settings.config.node.grace.0).await;
        self.record_clean_shutdown();
        self.report_status(NodePhase::Stopping, "etcd has stopped", "", None);
    }

    /// Records that etcd was stopped on request, so that its data does not need a full check.
    fn record_clean_shutdown(&self) {
        let result = self.state_dir.record().and_then(|record| match record {
            Some(record) => self.state_dir.write_record(&MemberRecord { clean: true, ..record }),
            None => Ok(()),
        });
        if let Err(error) = result {
            tracing::warn!(%error, "cannot write to the supervisor's state directory");
        }
    }
}

// Checking the data directory before a start.

/// Returns the advice for a member whose data is lost.
fn lost_data_advice() -> Message {
    message![
        "If the other members have quorum, run ",
        Subcommand::NodeReplace,
        " to rejoin as a new member. Otherwise, restore a snapshot (see ",
        Subcommand::Restore.args(["--help"]),
        "), then run ",
        Subcommand::NodeAdopt,
        "."
    ]
}

/// Returns the advice for a data directory that belongs to another member or cluster.
fn foreign_data_advice() -> Message {
    message![
        "If you restored this data, run ",
        Subcommand::NodeAdopt,
        ". Otherwise, put this member's own data back in the data directory."
    ]
}

impl SupervisorLoop {
    /// Checks the data directory and decides what to do. If etcd is already running, takes over its
    /// supervision.
    async fn check_data_dir(&mut self) -> SupervisorAction {
        self.report_status(NodePhase::Checking, "checking the data directory", "", None);
        self.data_check_warning = None;

        let data_dir = self.supervisor.etcd.data_dir().to_owned();
        match DataDirHolder::find(&data_dir) {
            Ok(DataDirHolder::Member(member)) => {
                self.is_etcd_parent = false;
                return SupervisorAction::MonitorMember(member);
            }
            Ok(DataDirHolder::Nobody) => {}
            Ok(DataDirHolder::Unseen) => {
                let reason = format!(
                    "{} is in use by a process that is not visible to the supervisor",
                    data_dir.display()
                );
                return self.retry_soon(
                    &reason,
                    "Stop that process. It may be running in another container.",
                );
            }
            Err(error) => {
                let advice = "Move the data directory to a local disk. Without file locks, two \
                    etcd processes could use the directory at the same time.";
                return self.retry_soon(&error.to_string(), advice);
            }
        }

        let record = match self.state_dir.record() {
            Ok(record) => record,
            Err(error) => {
                let reason = format!("cannot read the member's local state: {error}");
                return self.retry_soon(
                    &reason,
                    message![
                        "Repair the state file, or discard it with ",
                        Subcommand::NodeAdopt,
                        "."
                    ],
                );
            }
        };

        match self.examine_member_data(record).await {
            Condition::Fresh => self.plan_first_start().await,
            Condition::Sound { remark } => {
                self.data_check_warning = remark;
                if let Some(Finding { message, advice, .. }) = &self.data_check_warning {
                    tracing::warn!(
                        found = message,
                        next = advice.to_string(),
                        "data directory check found a problem; starting etcd anyway"
                    );
                }
                SupervisorAction::StartEtcd(StartMode::Continued)
            }
            Condition::Foreign { member, cluster, why: reason } => {
                match self.resume_recovery(member, cluster).await {
                    Some(next) => next,
                    None => self.retry_soon(&reason, foreign_data_advice()),
                }
            }
            Condition::Lost(reason) | Condition::Damaged(reason) => {
                SupervisorAction::HandleDataLoss(reason)
            }
            Condition::Unchecked { why: reason, next } => self.retry_soon(&reason, next),
        }
    }

    /// Examines the data on a blocking thread. If a full check times out, falls back to a quick
    /// check of only the data that etcd reads at startup.
    async fn examine_member_data(&self, record: Option<MemberRecord>) -> Condition {
        let node = &self.supervisor.settings.config.node;
        let was_unclean_shutdown = record.as_ref().is_some_and(|record| !record.clean);
        let is_full_check = node.validation == Validation::Full || was_unclean_shutdown;

        let is_canceled = Arc::new(AtomicBool::new(false));
        let spawn_check = |pages: Option<DataCheckCancellation>| {
            let settings = self.supervisor.etcd.clone();
            let etcd = self.supervisor.binary.version();
            let record = record.clone();
            tokio::task::spawn_blocking(move || {
                let pages = pages.as_ref().map(|cancellation| cancellation as &dyn Progress);
                Examination { settings: &settings, record: record.as_ref(), etcd, pages }.run()
            })
        };

        let mut check =
            spawn_check(is_full_check.then(|| DataCheckCancellation(Arc::clone(&is_canceled))));
        let result = match tokio::time::timeout(node.max_validation.0, &mut check).await {
            Ok(result) => result,
            Err(_) => {
                is_canceled.store(true, Ordering::Relaxed);
                let _ = check.await;
                tracing::warn!(
                    limit = %node.max_validation,
                    "full data check timed out; falling back to a quick check"
                );
                spawn_check(None).await
            }
        };
        result.unwrap_or_else(|error| Condition::Unchecked {
            why: format!("cannot check the data directory: {error}"),
            next: "Report this bug and include the log.".into(),
        })
    }

    /// Decides how to start a member that has neither data nor local state. The member creates a
    /// new cluster, unless the repository has snapshots that should be restored instead.
    async fn plan_first_start(&self) -> SupervisorAction {
        if self.supervisor.bootstrap_empty {
            return SupervisorAction::StartEtcd(StartMode::New);
        }

        let settings = &self.supervisor.settings;
        let snapshot_count = async {
            let repository = settings.open().await?;
            Ok::<_, Error>(repository.list(&settings.config.cluster).await?.ids.len())
        };
        match snapshot_count.await {
            Ok(0) => SupervisorAction::StartEtcd(StartMode::New),
            Ok(count) => SupervisorAction::AwaitOperator {
                reason: format!(
                    "this member has no data, but the repository has snapshots of cluster {} \
                     ({count} found)",
                    settings.config.cluster
                ),
                advice: message![
                    "Restore a snapshot (see ",
                    Subcommand::Restore.args(["--help"]),
                    ") and run ",
                    Subcommand::NodeRetry,
                    ", or join a running cluster with ",
                    Subcommand::NodeReplace.args(["--endpoint", "URL"]),
                    ". To create an empty cluster instead, start once with --bootstrap-empty."
                ],
            },
            Err(error) => self.retry_soon(
                &format!("cannot check the repository for snapshots of this cluster: {error}"),
                "Make sure that this host can access the repository. To create an empty cluster \
                 anyway, start once with --bootstrap-empty.",
            ),
        }
    }

    /// Returns the action that `node.on_data_loss` prescribes for lost or corrupt data.
    fn handle_data_loss(&self, reason: String) -> SupervisorAction {
        match self.supervisor.settings.config.node.on_data_loss {
            OnDataLoss::Join | OnDataLoss::Recover => SupervisorAction::ReplaceMember {
                reason,
                endpoints: Vec::new(),
                is_requested: false,
                recovered_cluster: None,
            },
            OnDataLoss::Fail => {
                SupervisorAction::AwaitOperator { reason, advice: lost_data_advice() }
            }
        }
    }
}

/// A [`Progress`] implementation that interrupts a data check once its flag is set.
struct DataCheckCancellation(Arc<AtomicBool>);

impl Progress for DataCheckCancellation {
    fn begin(&self, _: &'static str, _: Option<u64>) {}

    fn advance(&self, _: u64) {}

    fn end(&self) {}

    fn go_on(&self) -> io::Result<()> {
        if self.0.load(Ordering::Relaxed) {
            Err(wrap_in_io_error(etcdr_setup::support::stop::Interrupted))
        } else {
            Ok(())
        }
    }
}
