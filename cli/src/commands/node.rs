//! `etcdr node`: runs an etcd member and its agent as one service, or controls such a service.

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use etcdr_agent::{DesiredState, Notice, Supervisor};
use etcdr_node::{Error as NodeError, EtcdBinary, HelperProcess, SpawnOptions};
use etcdr_recovery::node::etcd_settings::EtcdSettings;
use etcdr_schemas::config::{NodeConfig, Problem};
use etcdr_schemas::{Diagnosis, ExitCode};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::stop::StopFlag;
use sd_notify::NotifyState;
use tokio::sync::{oneshot, watch};

use super::agent;
use crate::exit::CliError;
use crate::failure::{Failure, FailureContext as _, Result};
use crate::options::Global;
use crate::{child, config, context, restart};

mod requests;

/// Supervise an etcd member and its agent as one service
///
/// The supervisor checks the member's data before each start, restarts etcd when it exits, and
/// takes snapshots as `etcdr agent` does. By default, if the supervisor crashes, etcd keeps running
/// and the next supervisor takes it over.
///
/// All settings come from the configuration file (--config), with etcd's own settings under `node`.
/// SIGHUP reloads the etcdr binary and the configuration without restarting etcd.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(super) struct Args {
    #[command(subcommand)]
    request: Option<requests::Request>,

    /// Start a new, empty cluster even if the repository has snapshots for this cluster name
    ///
    /// When a supervisor starts with no etcd data and no record of its member in `node.state_dir`,
    /// it bootstraps the cluster from `initial-cluster`. However, if the repository already has
    /// snapshots under the cluster's name, the supervisor waits for you to act instead. This
    /// prevents an empty cluster from replacing a cluster that you could restore.
    #[arg(long)]
    bootstrap_empty: bool,
}

/// The time allowed for shutdown in addition to the grace periods of the agent and etcd. After
/// that, the shutdown is abandoned.
const SUPERVISOR_STOP_MARGIN: Duration = Duration::from_secs(10);
/// The time to wait for the agent to stop, in addition to its grace period.
const AGENT_STOP_MARGIN: Duration = Duration::from_secs(6);
/// The time allowed for a new etcdr binary to check the configuration before a reload.
const CONFIG_CHECK_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before a failed agent is restarted. etcd keeps running in the meantime.
const AGENT_RESTART_DELAY: Duration = Duration::from_secs(10);

impl Args {
    /// Returns `true` if this process runs the supervisor, rather than sending a request to one.
    pub(super) const fn runs_supervisor(&self) -> bool {
        self.request.is_none()
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        if let Some(request) = self.request {
            return request.run(global, stop).await;
        }

        let path = global.required_config_path()?;
        agent::log_startup(global, &path);
        let (settings, _state_dir) = agent::with_default_state_dir(global);
        let grace_periods = settings.config.agent.grace.0 + settings.config.node.grace.0;

        // The agent and the member stop on their own, one after the other. Register the graceful
        // shutdown before any slow step, because an etcd started by a previous etcdr process may be
        // running and must be stopped too.
        let _ = stop.request_grace_period(grace_periods + SUPERVISOR_STOP_MARGIN);
        let mut hangups = stop.hangups();

        let supervisor = build_supervisor(&settings, &path, self.bootstrap_empty).await?;
        let (wanted_sender, wanted) = watch::channel(DesiredState::Member);

        // The supervisor gets its own thread, which inherits this thread's priority. If one of the
        // agent's low-priority threads started etcd, etcd would inherit that low priority.
        let thread_builder = std::thread::Builder::new().name("supervisor".to_owned());
        let thread_builder = thread_builder.stack_size(crate::THREAD_STACK_BYTES);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (alive_guard, supervisor_exited) = oneshot::channel::<()>();
        let supervisor_thread = thread_builder.spawn(move || {
            let is_parent = runtime.block_on(supervisor.run(wanted));
            drop(alive_guard);
            // The kernel treats the exit of the spawning thread as the death of the parent. An etcd
            // that is set to exit with its parent would exit if another thread called `exec`.
            if is_parent { Err(restart::exec_installed_binary()) } else { Ok(()) }
        })?;
        let _ = sd_notify::notify(&[NotifyState::Ready]);

        let agent_stop = StopFlag::default();
        let wait_for_shutdown = async {
            tokio::select! {
                () = stop.raised() => {}
                () = wait_for_reload_signal(&mut hangups, &path) => {}
            }
            agent_stop.raise();
            Ok(())
        };
        let agent = run_agent_with_restarts(global, &path, &settings, &agent_stop);
        let agent_deadline = async {
            agent_stop.raised().await;
            tokio::time::sleep(settings.config.agent.grace.0 + AGENT_STOP_MARGIN).await;
        };

        tokio::select! {
            result = async { tokio::try_join!(wait_for_shutdown, agent) } => drop(result?),
            () = agent_deadline => {
                tracing::warn!("the agent did not stop in time; continuing without it");
            }
            // The supervisor exits only on request, so an exit at this point is a failure.
            _ = supervisor_exited => {
                return Err(Failure::from_message("the supervisor failed but left etcd running"));
            }
        }

        // Linux refuses to create a thread while another calls `exec`, so this one starts first.
        let joining = context::run_blocking(move || supervisor_thread.join());
        let is_reload = !stop.is_raised();
        wanted_sender.send_replace(if is_reload {
            DesiredState::HandOver
        } else {
            DesiredState::End
        });
        joining
            .await?
            .map_err(|_| Failure::from_message("the supervisor failed but left etcd running"))??;
        if is_reload {
            return Err(restart::exec_installed_binary())
                .context("cannot start the new etcdr binary");
        }

        let _ = sd_notify::notify(&[NotifyState::Stopping]);
        tracing::info!("stopped");
        Ok(ExitCode::Done)
    }
}

/// Waits for a SIGHUP. Keeps waiting if the installed binary or the configuration is unusable.
async fn wait_for_reload_signal(hangups: &mut watch::Receiver<u64>, path: &Path) {
    loop {
        // The sender lives as long as the stop flag.
        let _ = hangups.changed().await;
        match check_new_binary(path).await {
            Ok(()) => return tracing::info!("reloading; etcd keeps running"),
            Err(why) => tracing::error!(
                why,
                "reload rejected; continuing with the current binary and configuration"
            ),
        }
    }
}

/// Validates the configuration, first in this process and then with the installed etcdr binary.
async fn check_new_binary(path: &Path) -> Result<(), String> {
    let config = config::load_agent_config(path).and_then(|config| etcd_settings(&config.node));
    config.map_err(|problems| config::invalid_config_error(path, &problems).to_string())?;

    let program = PathBuf::from(restart::invoked_program());
    let args = ["config", "check", "--offline", "--config", &path.display().to_string()];
    let environment = std::env::vars_os().collect();
    let surroundings = SpawnOptions { environment, ..SpawnOptions::default() };
    let check = async {
        let mut process = HelperProcess::start(&program, &args.map(str::to_owned), &surroundings)?;
        Ok::<_, NodeError>((process.wait_for_exit().await?, process.last_lines()))
    };

    let reject = |cause: String| format!("cannot switch to {}: {cause}", program.display());
    match tokio::time::timeout(CONFIG_CHECK_TIMEOUT, check).await {
        Ok(Ok((status, _))) if status.success() => Ok(()),
        Ok(Ok((status, output))) => Err(reject(format!("{status} {output}"))),
        Ok(Err(error)) => Err(reject(error.to_string())),
        Err(_) => Err(reject("the configuration check with the new binary timed out".to_owned())),
    }
}

/// Runs the agent until `stop` is raised, and restarts it when it fails. etcd is not affected.
async fn run_agent_with_restarts(
    global: &Global,
    path: &Path,
    settings: &Settings,
    stop: &StopFlag,
) -> Result<()> {
    while !stop.is_raised() {
        let outside = agent::build_agent_environment(global, path, |_: Notice| (), None)?;
        let settings = settings.clone();
        let task_stop = stop.clone();
        let agent_task =
            tokio::spawn(async move { etcdr_agent::serve(settings, outside, &task_stop).await });
        let why = match agent_task.await {
            Ok(Ok(())) => continue,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.to_string(),
        };

        tracing::error!(why, "the agent exited and will be restarted; etcd keeps running");
        tokio::select! {
            () = tokio::time::sleep(AGENT_RESTART_DELAY) => {}
            () = stop.raised() => {}
        }
    }
    Ok(())
}

/// Builds the supervisor from the `node` settings. `path` is the configuration file.
async fn build_supervisor(
    settings: &Settings,
    path: &Path,
    bootstrap_empty: bool,
) -> Result<Supervisor> {
    let node = &settings.config.node;
    let has_watchdog = sd_notify::watchdog_enabled().is_some();

    Ok(Supervisor {
        etcd: etcd_settings(node)
            .map_err(|problems| config::invalid_config_error(path, &problems))?,
        binary: locate_etcd(node).await?,
        settings: settings.clone(),
        starter: child::etcd_member_launcher(),
        environment: std::env::vars_os()
            .filter(|(name, _)| is_variable_passed_to_etcd(name))
            .collect(),
        clock: Arc::new(context::now),
        random: Box::new(|| context::random_bytes().map_or(0, u32::from_le_bytes)),
        tool_version: context::VERSION.to_owned(),
        disk_id: context::random_hex::<16>()?,
        bootstrap_empty,
        alive: Box::new(move || {
            if has_watchdog {
                let _ = sd_notify::notify(&[NotifyState::Watchdog]);
            }
        }),
    })
}

/// Returns the problems for which the supervisor would not start. A configuration without etcd's
/// settings is not for a supervisor, and has none. `is_offline` skips the files that it names.
pub(super) async fn find_problems(node: &NodeConfig, is_offline: bool) -> Vec<Problem> {
    if node.flags.is_empty() && (is_offline || node.config_file.is_none()) {
        return Vec::new();
    }

    let mut problems = etcd_settings(node).err().unwrap_or_default();
    if !is_offline && let Err(error) = locate_etcd(node).await {
        problems.push(Problem::new("node.etcd_bin_dir", error.to_string()));
    }
    problems
}

fn etcd_settings(node: &NodeConfig) -> Result<EtcdSettings, Vec<Problem>> {
    EtcdSettings::from_node(node, config::read_etcd_config)
}

/// Finds the etcd binary in `node.etcd_bin_dir` if set, or else next to etcdr, or else on `PATH`.
async fn locate_etcd(node: &NodeConfig) -> Result<EtcdBinary> {
    if let Some(dir) = &node.etcd_bin_dir {
        return Ok(EtcdBinary::locate(Some(Path::new(dir)), None).await?);
    }

    let etcdr_path: PathBuf =
        std::env::current_exe().context("cannot determine the path of the etcdr binary")?;
    match EtcdBinary::locate(etcdr_path.parent(), None).await {
        Err(NodeError::BinaryMissing { .. }) => {
            let path = std::env::var_os("PATH");
            let located = EtcdBinary::locate(None, path.as_deref()).await;
            Ok(located.map_err(|error| CliError {
                what: error.to_string(),
                diagnosis: Diagnosis::permanent(
                    ExitCode::Config,
                    "Nothing was started.",
                    "Install etcd, or set node.etcd_bin_dir to the directory that contains it.",
                ),
            })?)
        }
        located => Ok(located?),
    }
}

/// Returns `true` if the environment variable is passed on to etcd.
///
/// etcd's own variables would override the supervisor's decisions, and etcd has no use for storage
/// credentials. systemd's variables are withheld because this process reports the service's state.
fn is_variable_passed_to_etcd(name: &OsStr) -> bool {
    const WITHHELD_PREFIXES: [&str; 7] =
        ["ETCD", "AWS_", "GOOGLE_", "AZURE_", "NOTIFY_SOCKET", "WATCHDOG_", "LISTEN_"];
    let name: OsString = name.to_owned();
    let name = name.to_string_lossy();
    !WITHHELD_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overrides_and_credentials_are_withheld_from_etcd() {
        let passed = ["HOME", "GOMAXPROCS", "SSL_CERT_DIR", "https_proxy"];
        let withheld = ["ETCD_FORCE_NEW_CLUSTER", "ETCDR_REPOSITORY", "AWS_SECRET_ACCESS_KEY"];
        assert!(passed.iter().all(|name| is_variable_passed_to_etcd(OsStr::new(name))));
        assert!(!withheld.iter().any(|name| is_variable_passed_to_etcd(OsStr::new(name))));
    }
}
