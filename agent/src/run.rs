//! The agent's main loop, which manages the background tasks and handles requests.
//!
//! Each schedule has a task that waits for its runs (`capturing`) and competes for them with the
//! other agents (`claims`). An agent takes one snapshot at a time. Further tasks run maintenance,
//! and monitor the members and alarms (`monitor`) and the repository (`store_monitor`). On
//! shutdown, all tasks are stopped within the grace period.
//!
//! The loop receives requests as [`Command`]s, and reports [`Event`]s to an observer.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etcdr_backup::archive::{ArchiveProgress, SeenRevisions};
use etcdr_repository::{Lineage, StoreWatch};
use etcdr_schemas::config::{Config, Problem};
use etcdr_schemas::pause::{SharedPause, find_pause};
use etcdr_schemas::{ClusterId, SnapshotId};
use etcdr_setup::Clock;
use etcdr_setup::settings::Settings;
use etcdr_upkeep::maintenance::ObservedMember;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tasks::BackgroundTasks;
use tokio::sync::{mpsc, watch as channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::Error;
use crate::claims::AgentIdentity;
use crate::command::Command;
use crate::event::{Event, FailureCause, cluster_of};
use crate::interlock::{self, LockLivenessTracker};
use crate::status::KnownUpkeep;

mod archive_monitor;
mod archiving;
mod copying;
mod defragmenting;
pub(crate) mod drilling;
mod heartbeat;
mod host_files;
mod maintenance_tasks;
mod membership;
mod monitor;
mod pauses;
mod requests;
mod saving;
mod size_monitor;
mod snapshot_source;
mod snapshot_turn;
mod store_monitor;
mod takeover;
mod tasks;
mod trust;
mod upkeep_monitor;

pub use drilling::DrillProgram;

/// The settings, callbacks and environment that [`run`] needs to start an agent.
pub struct AgentOptions {
    /// The initial settings.
    pub settings: Settings,
    /// Reloads the configuration.
    pub load: Box<ConfigLoader>,
    /// The name of this agent.
    pub name: String,
    /// A random ID that distinguishes this process from other runs of the same agent.
    pub instance: String,
    /// The etcdr version to record in snapshot manifests.
    pub tool_version: String,
    /// Returns the current time.
    pub clock: Arc<Clock>,
    /// Generates random numbers for snapshot IDs and retry jitter.
    pub random: Box<dyn Fn() -> u32 + Send + Sync>,
    /// The command that runs a drill.
    pub drill: DrillProgram,
    /// Receives every event.
    pub observer: Arc<dyn Fn(&Event) + Send + Sync>,
    /// Receives the parts of the status that are not events, such as the last prune.
    pub upkeep: Arc<KnownUpkeep>,
    /// Called about once per second to signal that the main loop is responsive.
    pub turned: Arc<dyn Fn() + Send + Sync>,
    /// Called with the new configuration after each reload that takes effect.
    pub configured: Box<dyn Fn(&Config) + Send + Sync>,
}

/// A callback that reloads and validates the configuration.
pub type ConfigLoader = dyn Fn() -> Result<Settings, Vec<Problem>> + Send + Sync;

/// The interval at which the configuration file is checked for changes.
const CONFIG_RELOAD_INTERVAL: Duration = Duration::from_secs(5);
/// The part of the shutdown grace period that is reserved for cleanup.
const SHUTDOWN_CLEANUP_RESERVE: Duration = Duration::from_secs(4);

/// The state that all of the agent's tasks share.
struct SharedState {
    settings: channel::Sender<Arc<Settings>>,
    identity: AgentIdentity,
    tool_version: String,
    clock: Arc<Clock>,
    random_u32: Box<dyn Fn() -> u32 + Send + Sync>,
    drill_program: DrillProgram,
    event_observer: Arc<dyn Fn(&Event) + Send + Sync>,
    /// Held while this agent takes a snapshot or defragments, so that these never overlap.
    snapshot_defragment_mutex: tokio::sync::Mutex<()>,
    /// The liveness of the defragmentation locks that snapshots have waited for.
    defragmentation_liveness: Mutex<LockLivenessTracker>,
    /// The names of the schedules that are paused on this agent only.
    locally_paused_schedules: Mutex<BTreeSet<String>>,
    /// The cluster-wide pauses, as last read from the repository.
    cluster_pauses: Mutex<pauses::SchedulePauseCache>,
    /// The most recent status of each member.
    members: channel::Sender<Vec<ObservedMember>>,
    /// The members whose data differs from the majority's.
    outvoted_members: Mutex<snapshot_source::OutvotedMembers>,
    /// The member outages and quorum loss that have already been reported.
    reported_health: Mutex<monitor::ReportedClusterHealth>,
    /// The etcd cluster ID, or `None` until a member has responded.
    cluster_id: Mutex<Option<ClusterId>>,
    /// The current position of the change archive.
    archive_progress: channel::Sender<Option<ArchiveProgress>>,
    /// The revisions that the change archive must reach for the heartbeat to be sent.
    seen_revisions: Mutex<SeenRevisions>,
    /// The ID and etcd cluster ID of this agent's last snapshot, if that snapshot is healthy.
    last_saved_snapshot: channel::Sender<Option<(SnapshotId, Option<ClusterId>)>>,
    /// The number of snapshots that this agent is currently taking.
    snapshots_in_progress: channel::Sender<usize>,
    /// Notified when the repository has changed and should be listed again.
    repository_changed: tokio::sync::Notify,
    /// Tracks how long the higher-priority agents have been inactive.
    peer_inactivity: monitor::PeerInactivityTracker,
    /// The availability and recipients of the primary repository.
    primary_repository_state: Arc<store_monitor::PrimaryRepositoryState>,
    /// The cluster's last prune, audit and drill.
    upkeep: Arc<KnownUpkeep>,
    /// The current shutdown phase.
    shutdown_phase: channel::Sender<ShutdownPhase>,
}

/// The progress of the agent's shutdown, in chronological order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ShutdownPhase {
    /// No shutdown has been requested.
    Running,
    /// Running operations may finish, but no new operations start.
    Draining,
    /// Running operations are aborted.
    Aborting,
}

impl SharedState {
    fn settings(&self) -> Arc<Settings> {
        Arc::clone(&self.settings.borrow())
    }

    fn emit_event(&self, event: &Event) {
        (self.event_observer)(event);
    }

    /// Emits an event for a storage or network failure. `is_write` is `true` if a write failed.
    fn report_store_failure(&self, error: &Error, is_write: bool) {
        let is_missing = error.is_repository_missing();
        self.emit_event(&Event::StoreFailed {
            error: error.to_string(),
            next: error.configuration_advice(),
            write: is_write,
            gone: is_missing,
        });
    }

    /// Emits an event for a failed snapshot. If the storage backend is the cause, also emits a
    /// storage failure, so that both are reported as one problem.
    fn report_snapshot_failure(&self, schedule: Option<&str>, error: &Error, will_retry: bool) {
        let schedule = schedule.map(str::to_owned);
        let message = error.to_string();
        let cause = FailureCause::from_error(error);
        self.emit_event(&Event::SaveFailed { schedule, error: message, cause, again: will_retry });
        if cause == FailureCause::Store {
            self.report_store_failure(error, true);
        }
    }

    /// Returns the cluster name, together with the etcd cluster ID if it is known.
    fn cluster_identity(&self) -> Lineage {
        let cluster_id = self.cluster_id.lock().map_or(None, |id| *id);
        Lineage { name: self.settings().config.cluster.clone(), cluster_id }
    }

    /// Updates the etcd cluster ID from the status of the members that responded.
    fn update_cluster_id(&self, members: &[ObservedMember]) {
        if let Some(cluster_id) = cluster_of(members) {
            self.set_cluster_id(cluster_id);
        }
    }

    fn set_cluster_id(&self, cluster_id: ClusterId) {
        if let Ok(mut current) = self.cluster_id.lock() {
            *current = Some(cluster_id);
        }
    }

    /// Waits until the shutdown has reached `phase`.
    async fn wait_for_shutdown(&self, phase: ShutdownPhase) {
        let mut shutdown = self.shutdown_phase.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = shutdown.wait_for(|shutdown| *shutdown >= phase).await;
    }

    /// Returns `true` if `schedule` is paused on this agent.
    fn is_paused_locally(&self, schedule: &str) -> bool {
        self.locally_paused_schedules.lock().is_ok_and(|paused| paused.contains(schedule))
    }

    /// Returns `true` if any schedule is paused neither on this agent nor cluster-wide.
    fn has_active_schedule(&self) -> bool {
        let is_active =
            |name: &str| !self.is_paused_locally(name) && self.cluster_pause(name).is_none();
        self.settings().config.schedules.iter().any(|schedule| is_active(&schedule.name))
    }

    /// Returns the cluster-wide pause that applies to `schedule`, based on recently read state.
    fn cluster_pause(&self, schedule: &str) -> Option<SharedPause> {
        let cache = self.cluster_pauses.lock().ok()?;
        find_pause(cache.pauses(Instant::now()), schedule).cloned()
    }
}

/// Runs the agent until `stop` becomes `true`, and then finishes or aborts the running operations
/// within the grace period.
///
/// # Errors
/// Fails only if the agent cannot work at all. Failures that may be transient are reported as
/// events.
pub async fn run(
    start: AgentOptions,
    mut commands: mpsc::Receiver<Command>,
    mut stop: channel::Receiver<bool>,
) -> Result<(), Error> {
    let paused_names = paused_schedule_names(&start.settings.config);
    let (primary_state, observer) =
        store_monitor::PrimaryRepositoryState::wrap_observer(start.observer);
    let wait_observer = Arc::clone(&observer);
    let watch = StoreWatch::new(move |wait| wait_observer(&Event::StoreWait(wait.clone())));

    let shared = Arc::new(SharedState {
        settings: channel::Sender::new(Arc::new(Settings { watch, ..start.settings })),
        identity: AgentIdentity { instance_id: start.instance, name: start.name },
        tool_version: start.tool_version,
        clock: start.clock,
        random_u32: start.random,
        drill_program: start.drill,
        event_observer: observer,
        primary_repository_state: primary_state,
        snapshot_defragment_mutex: tokio::sync::Mutex::default(),
        defragmentation_liveness: Mutex::default(),
        locally_paused_schedules: Mutex::new(paused_names),
        cluster_pauses: Mutex::default(),
        members: channel::Sender::new(Vec::new()),
        outvoted_members: Mutex::default(),
        reported_health: Mutex::default(),
        cluster_id: Mutex::default(),
        archive_progress: channel::Sender::new(None),
        seen_revisions: Mutex::default(),
        last_saved_snapshot: channel::Sender::new(None),
        snapshots_in_progress: channel::Sender::new(0),
        repository_changed: tokio::sync::Notify::new(),
        peer_inactivity: monitor::PeerInactivityTracker::default(),
        upkeep: start.upkeep,
        shutdown_phase: channel::Sender::new(ShutdownPhase::Running),
    });
    let mut tasks = BackgroundTasks::default();
    start_background_tasks(&mut tasks, &shared, &stop);

    let mut requests = JoinSet::new();
    let mut last_reload = Instant::now();
    let mut reloader = ConfigReloader::new(start.load, start.configured);
    let mut heartbeat = tokio::time::interval(Duration::from_secs(1));
    while !*stop.borrow() {
        tokio::select! {
            _ = stop.changed() => {}
            command = commands.recv() => match command {
                Some(Command::Reload) => reload_config(&shared, &mut reloader, true),
                Some(command) => requests::spawn_command(&mut requests, &shared, command),
                // All command senders are gone, but the schedules keep running.
                None => sleep(Duration::from_secs(1)).await,
            },
            _ = heartbeat.tick() => {
                (start.turned)();
                if last_reload.elapsed() >= CONFIG_RELOAD_INTERVAL {
                    last_reload = Instant::now();
                    reload_config(&shared, &mut reloader, false);
                }
                start_background_tasks(&mut tasks, &shared, &stop);
            }
            Some(result) = requests.join_next() => report_request_panic(&shared, result),
        }
    }

    shared.shutdown_phase.send_replace(ShutdownPhase::Draining);
    shared.emit_event(&Event::Stopping);
    shut_down(&shared, tasks, requests).await;
    Ok(())
}

fn paused_schedule_names(config: &Config) -> BTreeSet<String> {
    let paused = config.schedules.iter().filter(|schedule| schedule.paused);
    paused.map(|schedule| schedule.name.clone()).collect()
}

fn report_request_panic(shared: &SharedState, result: Result<(), tokio::task::JoinError>) {
    if let Err(error) = result
        && error.is_panic()
    {
        let error = tasks::panic_message(error.into_panic().as_ref());
        shared.emit_event(&Event::TaskFailed { task: "request".to_owned(), error });
    }
}

/// A function that creates a long-running background task.
type BackgroundTaskFn = fn(Arc<SharedState>, channel::Receiver<bool>) -> BoxFuture<'static, ()>;

/// Starts each task that the configuration requires and that is not running yet. A task that is no
/// longer required exits on its own.
fn start_background_tasks(
    tasks: &mut BackgroundTasks,
    shared: &Arc<SharedState>,
    stop: &channel::Receiver<bool>,
) {
    tasks.reap_exited(|task, error| {
        shared.emit_event(&Event::TaskFailed { task: task.to_owned(), error });
    });

    for schedule in &shared.settings().config.schedules {
        let shared = Arc::clone(shared);
        let name = schedule.name.clone();
        let stop = stop.clone();
        tasks.start(&schedule.name, move || {
            saving::run_snapshot_schedule(shared, name, stop).boxed()
        });
    }

    for task in maintenance_tasks::MaintenanceTask::ALL {
        if task.cron_and_time_zone(&shared.settings().config).is_some() {
            let shared = Arc::clone(shared);
            let stop = stop.clone();
            let name = format!("_{}", task.name());
            tasks.start(&name, move || {
                maintenance_tasks::run_on_schedule(shared, task, stop).boxed()
            });
        }
    }

    for repository in shared.settings().config.copies() {
        let name = &repository.name;
        tasks.start(&format!("{}{name}", interlock::REPLICATION_LOCK_PREFIX), || {
            copying::replicate_snapshots(Arc::clone(shared), name.clone(), stop.clone()).boxed()
        });
        if repository.copy && shared.settings().config.stream.enabled {
            tasks.start(&format!("_changes-{}", repository.name), || {
                copying::replicate_change_archive(Arc::clone(shared), name.clone(), stop.clone())
                    .boxed()
            });
        }
    }

    if !shared.settings().config.files.is_empty() {
        let shared = Arc::clone(shared);
        let stop = stop.clone();
        tasks.start("_files", move || host_files::watch_host_files(shared, stop).boxed());
    }

    let archiving: (&str, BackgroundTaskFn) =
        ("_stream", |shared, stop| archiving::archive_changes(shared, stop).boxed());
    let archiving = shared.settings().config.stream.enabled.then_some(archiving);
    // Each monitor has its own task, so that one unresponsive service does not block the others.
    let monitors: [(&str, BackgroundTaskFn); 8] = [
        ("_members", |shared, stop| monitor::watch_members(shared, stop).boxed()),
        ("_membership", |shared, stop| membership::watch_membership(shared, stop).boxed()),
        ("_certificates", |shared, stop| monitor::watch_certificates(shared, stop).boxed()),
        ("_store", |shared, stop| store_monitor::watch_repository(shared, stop).boxed()),
        ("_size", |shared, stop| size_monitor::watch_size(shared, stop).boxed()),
        ("_upkeep", |shared, stop| upkeep_monitor::watch_upkeep(shared, stop).boxed()),
        ("_takeover", |shared, stop| takeover::watch_for_takeover(shared, stop).boxed()),
        ("_ticks", |shared, stop| monitor::watch_schedules(shared, stop).boxed()),
    ];
    for (name, create_task) in monitors.into_iter().chain(archiving) {
        tasks.start(name, || create_task(Arc::clone(shared), stop.clone()));
    }
}

/// The callbacks and state for reloading the configuration.
struct ConfigReloader {
    load: Box<ConfigLoader>,
    on_reloaded: Box<dyn Fn(&Config) + Send + Sync>,
    /// The problems that made the last reload fail. Empty if that reload succeeded.
    last_problems: Vec<Problem>,
}

impl ConfigReloader {
    fn new(load: Box<ConfigLoader>, on_reloaded: Box<dyn Fn(&Config) + Send + Sync>) -> Self {
        Self { load, on_reloaded, last_problems: Vec::new() }
    }
}

/// Reloads the configuration. If the new configuration is invalid, the old one stays in use.
///
/// Unless the reload was requested explicitly, an unchanged result is not reported again.
fn reload_config(
    shared: &SharedState,
    ConfigReloader { load, on_reloaded, last_problems }: &mut ConfigReloader,
    is_requested: bool,
) {
    match load() {
        Ok(new) => {
            let old = shared.settings();
            let watch = old.watch.clone();
            let ignores_condition = old.ignores_condition;
            let (user_state, used_recipients) =
                (old.user_state.clone(), old.used_recipients.clone());
            let new = Settings { watch, user_state, ignores_condition, used_recipients, ..new };
            let is_unchanged = new.config == shared.settings().config && last_problems.is_empty();
            last_problems.clear();

            if is_requested || !is_unchanged {
                warn_if_restart_required(&shared.settings().config, &new.config);
                on_reloaded(&new.config);
                shared.settings.send_replace(Arc::new(new));
                shared.emit_event(&Event::Reloaded);
            }
        }
        Err(problems) if !is_requested && problems == *last_problems => {}
        Err(problems) => {
            last_problems.clone_from(&problems);
            shared.emit_event(&Event::ReloadRefused { problems });
        }
    }
}

/// Logs a warning for each changed setting that takes effect only after a restart.
fn warn_if_restart_required(old: &Config, new: &Config) {
    let restart_only_settings = [
        ("agent.http", old.agent.http != new.agent.http),
        ("agent.http_hosts", old.agent.http_hosts != new.agent.http_hosts),
        ("agent.admin", old.agent.admin != new.agent.admin),
        ("agent.name", old.agent.name != new.agent.name),
        ("agent.log_format", old.agent.log_format != new.agent.log_format),
        ("agent.log_level", old.agent.log_level != new.agent.log_level),
        ("capture.nice", old.capture.nice != new.capture.nice),
        ("cluster", old.cluster != new.cluster),
    ];
    for (key, _) in restart_only_settings.into_iter().filter(|(_, changed)| *changed) {
        tracing::warn!(key, "setting changed; restart the agent to apply it");
    }
}

/// Stops all tasks within the shutdown grace period.
///
/// Lets a running snapshot finish, and then takes a final snapshot if a schedule requests one. Any
/// work that remains at the deadline is aborted: its upload is canceled, and its scheduled run is
/// left to other agents.
async fn shut_down(
    shared: &Arc<SharedState>,
    mut tasks: BackgroundTasks,
    mut requests: JoinSet<()>,
) {
    let grace = shared.settings().config.agent.grace.0.saturating_sub(SHUTDOWN_CLEANUP_RESERVE);
    let deadline = Instant::now() + grace;
    let drain = async {
        tasks.join_all().await;
        while requests.join_next().await.is_some() {}
        saving::take_shutdown_snapshot(shared).await;
    };
    if timeout_at(deadline, drain).await.is_err() {
        tracing::warn!("shutdown grace period expired; aborting running operations");
        shared.shutdown_phase.send_replace(ShutdownPhase::Aborting);
    }

    let cleanup = async {
        tasks.join_all().await;
        while requests.join_next().await.is_some() {}
    };
    if timeout(SHUTDOWN_CLEANUP_RESERVE / 2, cleanup).await.is_err() {
        // Aborted tasks stop at their next await point.
        tasks.abort_all();
        requests.abort_all();
    }
}
