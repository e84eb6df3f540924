//! Starts the agent and connects its main loop to the HTTP pages and the admin API.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use etcdr_schemas::report::Named as _;
use etcdr_schemas::{Diagnose, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::stop::StopFlag;
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::{Clock, Error as SetupError};
use etcdr_upkeep::prune::{self, Mode, Rules, WhenFull};
use futures_util::future::{BoxFuture, JoinAll, join_all};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;

use crate::Error;
use crate::admin::{self, Admin, AnyFailure, Listener, RepositoryAccess};
use crate::command::Command;
use crate::event::Event;
use crate::log::Log;
use crate::metrics::Metrics;
use crate::pages::{self, Pages};
use crate::run::{self, AgentOptions, ConfigLoader, DrillProgram};
use crate::status::{AgentInfo, AgentStatus, Limits};

/// The process-level inputs and callbacks that the calling binary provides to the agent.
pub struct AgentEnvironment {
    /// Reloads the configuration.
    pub load: Box<ConfigLoader>,
    /// The name of this agent.
    pub name: String,
    /// A random string that identifies this run of the agent.
    pub instance: String,
    /// The etcdr version to record in snapshot manifests.
    pub tool_version: String,
    /// Returns the current time.
    pub clock: Arc<Clock>,
    /// Generates random numbers for snapshot IDs.
    pub random: Box<dyn Fn() -> u32 + Send + Sync>,
    /// The program that runs drills.
    pub drill: DrillProgram,
    /// Reports the agent's state to the service manager, such as systemd.
    pub notify: Box<dyn Fn(Notice) + Send + Sync>,
    /// The maximum time between two [`Notice::Alive`] notifications, or `None` if there is no
    /// watchdog.
    pub watchdog: Option<Duration>,
}

/// A notification to the service manager that started the process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notice {
    /// The agent has started.
    Ready,
    /// The agent's main loop is still running.
    Alive,
    /// The agent is shutting down.
    Stopping,
}

/// The maximum number of commands that can wait for the main loop.
const COMMAND_QUEUE_CAPACITY: usize = 16;
/// The extra time, after the configured grace period, before a stopping agent is aborted.
const SHUTDOWN_GRACE_MARGIN: Duration = Duration::from_secs(2);
/// The time that the HTTP and admin servers have to shut down after the main loop has ended.
const SERVER_DRAIN_TIMEOUT: Duration = Duration::from_secs(4);

/// Converts a configured listen address to the form that `--agent` accepts.
fn admin_client_address(listen: &str) -> Option<String> {
    match listen {
        "" => None,
        unix if unix.starts_with("unix:") => Some(unix.to_owned()),
        tcp => Some(format!("https://{tcp}")),
    }
}

/// Runs an agent until `stop` is raised, then finishes or aborts the work in progress within the
/// configured grace period. SIGHUP reloads the configuration.
///
/// # Errors
/// Returns an error if the agent cannot start, most commonly because a listen address cannot be
/// bound.
pub async fn serve(
    settings: Settings,
    outside: AgentEnvironment,
    stop: &StopFlag,
) -> Result<(), Error> {
    let AgentEnvironment { name, tool_version, clock, notify, .. } = outside;
    let notify: Arc<dyn Fn(Notice) + Send + Sync> = Arc::from(notify);
    let info = AgentInfo {
        name: name.clone(),
        cluster: settings.config.cluster.clone(),
        repository: settings.location().ok().map(|location| location.to_string()),
        admin: admin_client_address(&settings.config.agent.admin.listen),
        version: tool_version.clone(),
        started_at: clock(),
    };
    let status = Arc::new(AgentStatus::new(info, Limits::from_config(&settings.config)));
    let metrics = Arc::new(Metrics::new());

    let (commands, command_receiver) = mpsc::channel(COMMAND_QUEUE_CAPACITY);
    let stopping = stop.request_grace_period(settings.config.agent.grace.0 + SHUTDOWN_GRACE_MARGIN);
    spawn_reload_on_sighup(stop, commands.clone());

    let (shutdown_sender, shutdown) = watch::channel(false);
    let reloaded = watch::Sender::new(settings.clone());
    let context = ServerContext {
        settings: &settings,
        reloaded: reloaded.subscribe(),
        commands: &commands,
        status: &status,
        metrics: &metrics,
        clock: &clock,
    };
    let servers = context.spawn_servers(&shutdown).await?;
    notify(Notice::Ready);
    if let Some(timeout) = outside.watchdog {
        spawn_watchdog_notifier(timeout, Arc::clone(&status), Arc::clone(&notify));
    }

    let status_for_liveness = Arc::clone(&status);
    let status_for_limits = Arc::clone(&status);
    let start = AgentOptions {
        settings,
        load: outside.load,
        name,
        instance: outside.instance,
        tool_version,
        upkeep: Arc::clone(&status.upkeep),
        observer: event_observer(status, metrics, Arc::clone(&clock)),
        clock,
        random: outside.random,
        drill: outside.drill,
        turned: Arc::new(move || status_for_liveness.mark_alive()),
        configured: Box::new(move |config| {
            status_for_limits.set_limits(Limits::from_config(config));
            reloaded.send_modify(|settings| settings.config.clone_from(config));
        }),
    };
    let result = run::run(start, command_receiver, stopping).await;

    // The servers stop only now, so that the status is available until the last snapshot ends.
    shutdown_sender.send_replace(true);
    let _ = tokio::time::timeout(SERVER_DRAIN_TIMEOUT, servers).await;
    notify(Notice::Stopping);
    drop(commands);
    result
}

/// Returns a callback that passes each event to the log, the metrics and the status.
fn event_observer(
    status: Arc<AgentStatus>,
    metrics: Arc<Metrics>,
    clock: Arc<Clock>,
) -> Arc<dyn Fn(&Event) + Send + Sync> {
    let log = Log::default();
    Arc::new(move |event| {
        log.record(event);
        metrics.apply(event);
        status.apply(event, clock());
    })
}

/// Spawns a task that requests a configuration reload on each SIGHUP.
fn spawn_reload_on_sighup(stop: &StopFlag, commands: mpsc::Sender<Command>) {
    let mut hangups = stop.hangups();
    tokio::spawn(async move {
        while hangups.changed().await.is_ok() {
            if commands.send(Command::Reload).await.is_err() {
                return;
            }
        }
    });
}

/// Spawns a task that sends [`Notice::Alive`] twice per watchdog `timeout` while the agent is
/// alive.
fn spawn_watchdog_notifier(
    timeout: Duration,
    status: Arc<AgentStatus>,
    notify: Arc<dyn Fn(Notice) + Send + Sync>,
) {
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(timeout / 2).await;
            if status.is_alive() {
                notify(Notice::Alive);
            }
        }
    });
}

/// The shared state from which the HTTP and admin servers answer requests.
struct ServerContext<'a> {
    settings: &'a Settings,
    /// The settings as of the last reload.
    reloaded: watch::Receiver<Settings>,
    commands: &'a mpsc::Sender<Command>,
    status: &'a Arc<AgentStatus>,
    metrics: &'a Arc<Metrics>,
    clock: &'a Arc<Clock>,
}

impl ServerContext<'_> {
    /// Spawns the HTTP and admin servers, which run until `shutdown` becomes `true`. Failing to
    /// bind an address is fatal, because the agent could not be monitored.
    async fn spawn_servers(
        &self,
        shutdown: &watch::Receiver<bool>,
    ) -> Result<JoinAll<JoinHandle<()>>, Error> {
        let shutdown_signal = || {
            let mut shutdown = shutdown.clone();
            async move {
                let _ = shutdown.wait_for(|is_requested| *is_requested).await;
            }
        };

        let config = &self.settings.config.agent;
        let mut tasks = Vec::new();
        if !config.http.is_empty() {
            let listener = bind_tcp_listener(&config.http).await?;
            tasks.push(tokio::spawn(pages::serve(
                listener,
                self.status_pages(),
                shutdown_signal(),
            )));
        }

        if let Some(listener) = Listener::bind(&config.admin)? {
            let admin = self.admin_service();
            let signal = shutdown_signal();
            tasks.push(tokio::spawn(async move {
                if let Err(error) = admin::serve(listener, admin, signal).await {
                    tracing::error!(%error, "admin API server stopped");
                }
            }));
        }
        Ok(join_all(tasks))
    }

    fn status_pages(&self) -> Pages {
        Pages {
            status: Arc::clone(self.status),
            metrics: Arc::clone(self.metrics),
            clock: Arc::clone(self.clock),
            hosts: self.settings.config.agent.http_hosts.clone(),
        }
    }

    fn admin_service(&self) -> Admin {
        let settings = self.reloaded.clone();
        let clock = Arc::clone(self.clock);
        Admin {
            commands: self.commands.clone(),
            status: Arc::clone(self.status),
            clock: Arc::clone(self.clock),
            repository: Arc::new(ConfiguredRepository { settings, clock }),
            signs: self.settings.config.repository.signing_key.is_some(),
        }
    }
}

/// Binds a TCP listener to `address`, which is `host:port` or `:port`.
pub(crate) async fn bind_tcp_listener(address: &str) -> Result<TcpListener, Error> {
    // As in Go programs, an empty host means all addresses of this host.
    let port = address.strip_prefix(':').and_then(|port| port.parse::<u16>().ok());

    let bound = match port {
        Some(port) => {
            let wildcards = [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()];
            TcpListener::bind(&wildcards.map(|ip| SocketAddr::new(ip, port))[..]).await
        }
        None => TcpListener::bind(address).await,
    };
    bound.map_err(|source| {
        SetupError::Local { what: format!("cannot listen on {address}"), source }.into()
    })
}

/// The admin API's access to the configured repository.
struct ConfiguredRepository {
    settings: watch::Receiver<Settings>,
    clock: Arc<Clock>,
}

impl RepositoryAccess for ConfiguredRepository {
    fn list(&self) -> BoxFuture<'_, Result<Vec<SnapshotId>, AnyFailure>> {
        Box::pin(async {
            let settings = self.settings.borrow().clone();
            let repository = settings.open().await.map_err(box_error)?;
            let listing = repository.list(&settings.config.cluster).await.map_err(box_error)?;
            Ok(listing.ids)
        })
    }

    fn plan_prune(&self) -> BoxFuture<'_, Result<String, AnyFailure>> {
        Box::pin(async {
            let settings = self.settings.borrow().clone();
            let config = &settings.config;
            let repository = settings.open().await.map_err(box_error)?;
            let now = (self.clock)();

            let rules = Rules::from_config(config).map_err(box_error)?;
            let memory = Memory::from_settings(&settings);
            let plan = prune::run(
                &repository,
                &config.cluster,
                rules,
                &memory,
                now,
                Mode::DryRun,
                WhenFull::Fail,
            );
            let report = plan.await.map_err(box_error)?;
            Ok(serde_json::to_string(&report.report()).unwrap_or_default())
        })
    }
}

fn box_error<E: Diagnose + Send + Sync + 'static>(error: E) -> AnyFailure {
    Box::new(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn address_without_a_host_binds_all_interfaces() {
        let address = bind_tcp_listener(":0").await.unwrap().local_addr().unwrap();
        assert!(address.ip().is_unspecified(), "{address}");
        for invalid in ["", ":", "2383", "nowhere.invalid:x"] {
            assert!(bind_tcp_listener(invalid).await.is_err(), "{invalid}");
        }
    }
}
