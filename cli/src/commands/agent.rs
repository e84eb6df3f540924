//! `etcdr agent`: runs the agent, or asks a running one to pause, resume or defragment.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use etcdr_agent::{AgentEnvironment, DrillProgram, Notice};
use etcdr_node::SpawnOptions;
use etcdr_platform::systemd::units::unit_using_port;
use etcdr_schemas::config::Config;
use etcdr_schemas::{Diagnosis, ExitCode, file_watch};
use etcdr_setup::agent_state::DefaultStateDir;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::stop::StopFlag;
use sd_notify::NotifyState;
use tokio::runtime::{Handle, RuntimeFlavor};

use crate::commands::status::AgentFiles;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::{Global, LogFormat};
use crate::{agent_flags, child, config, context, output};

mod host_tools;
pub(super) mod install;
mod ready;
mod schedules;

/// Run the backup agent next to an etcd member
///
/// The agent takes snapshots on a schedule. Run one agent for each member. The agents coordinate
/// through the repository and write no keys to etcd.
///
/// All settings come from the configuration file (--config), which is reloaded on SIGHUP and
/// whenever it changes. On SIGTERM, the agent finishes or aborts its current work within
/// `agent.grace`.
///
/// With `etcd: none`, the agent runs in monitor-only mode and takes no snapshots. It reports on all
/// clusters in its repositories, and runs drills on the latest external snapshots.
///
/// You can start the agent before the repository exists. In that case, the agent logs a single
/// message about the missing repository and keeps retrying. After you create the repository with
/// `etcdr init`, continuous backup starts within a few seconds, and the schedules start within a
/// minute.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_long_help = "Examples:
  etcdr agent --config /etc/etcdr/etcdr.yaml
  etcdr agent pause --all")]
pub(in crate::commands) struct Args {
    #[command(subcommand)]
    request: Option<Request>,
}

/// A request to a running agent, or another subcommand of `etcdr agent`.
#[derive(Debug, clap::Subcommand)]
enum Request {
    /// Set up the agent on this etcd host, as a systemd service
    ///
    /// Run this as root on each host of a kubeadm control plane, or of an etcd under systemd.
    /// Without --yes, it checks etcd, the repository and the keys, and shows what it would do.
    ///
    /// With --yes, it creates the repository if it is absent, writes the configuration and the
    /// units, and starts the agent. It succeeds once a verified snapshot has this host's files and
    /// the change archive is current. It does not restart or reconfigure etcd, and keeps the
    /// settings that its flags do not set. To finish an interrupted run, run the same command
    /// again.
    ///
    /// Exit codes: 3 if a check has a warning; 12 if the repository has other keys; 21 if the host
    /// is not supported or the cluster name is taken; 64 if an existing file differs without
    /// --update, or if the agent backs up another cluster or to another repository.
    Install(Box<install::Args>),
    /// Remove what `agent install` set up on this host
    ///
    /// Without --yes, it lists the files. etcd, the backups, the binary and the local state stay,
    /// and the configuration is kept as `etcdr.yaml.previous`.
    Uninstall {
        /// Apply the changes
        #[arg(long)]
        yes: bool,
    },
    /// Restart the agent's service when a path in its sandbox is outdated (for internal use)
    #[command(hide = true)]
    WatchSandbox,
    /// Pause one or all schedules, on this agent or on all agents
    ///
    /// A pause does not interrupt a snapshot that is already in progress. It also does not affect
    /// on-demand snapshots (`snapshot save --agent`), `on_shutdown` snapshots, pruning,
    /// defragmentation or compaction. Drills are not paused either.
    ///
    /// Exit codes: 1 if the schedule does not exist, or if no etcd member responds and the cluster
    /// ID is unknown; 3 if nothing changed. If etcdr cannot write to the repository, nothing is
    /// paused.
    Pause(schedules::Args),
    /// Resume paused schedules and catch up on a missed run
    ///
    /// A single-agent pause and a cluster-wide pause are independent of each other, and a schedule
    /// runs only if neither applies. If you lift one pause while the other is still in effect,
    /// `agent resume` reports the remaining pause and exits with code 3.
    ///
    /// If you have paused all schedules, you can resume just one with
    /// `agent resume SCHEDULE --all`. The other schedules stay paused, because the command replaces
    /// the overall pause with a separate pause for each of them. The list of schedules comes from
    /// the configuration of the agent that you contacted.
    Resume(schedules::Args),
    /// Check that the agent can save snapshots (readiness probe)
    ///
    /// Exits with code 0 if the agent is ready. Otherwise it prints the cause and what to do, which
    /// Kubernetes shows in `kubectl describe pod`.
    ///
    /// An agent is ready when all of the following are true:
    ///
    /// - At least one etcd member has responded recently.
    ///
    /// - The storage backend has responded recently, and the last snapshot was written
    ///   successfully.
    ///
    /// - The agent is not shutting down.
    Ready(ready::Args),
    /// Install etcdr and its configuration on the container's host
    ///
    /// No container can be started while the cluster is down, so the host needs its own copy of
    /// etcdr. That copy automatically uses the `etcdr.yaml` next to it. The files are checked every
    /// minute, and each is replaced atomically if it differs.
    ///
    /// The copies of the configuration files have mode 0600. If a copy fails, the command prints a
    /// warning and tries again a minute later. With `--once`, the command copies the files once and
    /// exits. In that mode, a failed copy causes exit code 1.
    HostTools(host_tools::Args),
    /// Defragment the members now, one at a time and the leader last
    ///
    /// `agent defragment` exits with code 1 and prints the reason if it could not finish.
    Defragment {
        /// Include members that are below the configured thresholds
        #[arg(long)]
        force: bool,

        #[command(flatten)]
        agent: AgentAddress,
    },
}

/// The flags for connecting to a running agent.
#[derive(Debug, clap::Args)]
struct AgentAddress {
    /// Agent address. Either unix:///path/to/agent.sock or https://HOST:PORT [default: the socket
    /// in `agent.admin.listen`, or unix:///run/etcdr/agent.sock]
    #[arg(long, value_name = "URL", env = "ETCDR_AGENT")]
    agent: Option<String>,

    #[command(flatten)]
    files: AgentFiles,
}

impl Request {
    async fn run(self, global: &Global, stop: &StopFlag) -> Result<ExitCode> {
        match self {
            Self::Install(args) => args.run(global).await,
            Self::Uninstall { yes } => install::uninstall(yes, global).await,
            Self::WatchSandbox => {
                file_watch::enable(wait_off_the_runtime);
                let watch = etcdr_host::install::watch_sandbox(&|| notify_systemd(Notice::Ready));
                watch.await
            }
            Self::Pause(args) => args.run(global, true).await,
            Self::Resume(args) => args.run(global, false).await,
            Self::Ready(args) => args.run(global).await,
            Self::HostTools(args) => args.run(stop).await,
            Self::Defragment { force, agent } => {
                let client = agent.files.connect_to_agent(agent.agent.as_deref(), global).await?;
                let (lines, is_complete) = client.defragment(force).await?;
                match lines.as_slice() {
                    [] => output::print_stderr("no member needed defragmentation"),
                    lines => output::print_lines(lines)?,
                }
                Ok(if is_complete { ExitCode::Done } else { ExitCode::Failed })
            }
        }
    }
}

/// Loads the agent's settings into `global`. They come only from the configuration file, never from
/// flags.
pub(in crate::commands) fn load_settings(global: &mut Global) -> Result<(), CliError> {
    let path = global.required_config_path()?;
    let settings = config::load_agent_settings(&path);
    let settings = settings.map_err(|problems| config::invalid_config_error(&path, &problems))?;

    global.cluster = settings.config.cluster.clone();
    *global.settings = settings;
    Ok(())
}

/// Rejects command-line flags for settings that an agent reads only from its configuration file.
/// The corresponding environment variables are meant for other commands on the host, and are
/// ignored.
pub(in crate::commands) fn reject_ignored_flags(matches: &ArgMatches) -> Result<(), CliError> {
    let is_on_command_line = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
    let Some((_, flag, key)) =
        agent_flags::FLAGS_REJECTED_BY_AGENT.into_iter().find(|(id, ..)| is_on_command_line(id))
    else {
        return Ok(());
    };

    Err(CliError {
        what: format!(
            "the agent does not accept {flag}: it reads its settings only from the configuration \
             file"
        ),
        diagnosis: Diagnosis::permanent(
            ExitCode::Config,
            "Nothing was started.",
            format!("Remove the flag, and set `{key}` in the configuration file."),
        ),
    })
}

/// Rejects `--identity` for an installation, which never stores a decryption key.
pub(in crate::commands) fn reject_decryption_key(matches: &ArgMatches) -> Result<(), CliError> {
    if matches.value_source("identity") != Some(ValueSource::CommandLine) {
        return Ok(());
    }
    let next = "Remove --identity, and keep that key off the etcd hosts.";
    Err(CliError::usage("the agent needs no decryption key", next))
}

impl Args {
    /// Returns `true` if this process runs the agent itself, rather than one of its subcommands.
    pub(super) const fn is_daemon(&self) -> bool {
        self.request.is_none()
    }

    pub(super) const fn is_installation(&self) -> bool {
        matches!(
            self.request,
            Some(Request::Install(_) | Request::Uninstall { .. } | Request::WatchSandbox)
        )
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        if let Some(request) = self.request {
            return request.run(global, &stop).await;
        }

        let path = global.required_config_path()?;
        log_startup(global, &path);
        file_watch::enable(wait_off_the_runtime);
        let file_notices = config::agent_file_notices(&global.settings, &path);
        for notice in [global.settings.server_encryption_notices(), file_notices].concat() {
            tracing::info!(code = notice.code, "{}", notice.text);
        }
        let (settings, _state_dir) = with_default_state_dir(global);
        let watchdog = sd_notify::watchdog_enabled();
        let environment = build_agent_environment(global, &path, notify_systemd, watchdog)?;

        if settings.config.has_etcd() {
            etcdr_agent::serve(settings, environment, &stop).await?;
        } else {
            etcdr_agent::night_watch::serve(settings, environment, &stop).await?;
        }

        tracing::info!("stopped");
        Ok(ExitCode::Done)
    }
}

/// Returns the agent's settings with a default for `agent.state_dir`, which the second value
/// reserves. An agent without a usable directory still takes backups.
pub(in crate::commands) fn with_default_state_dir(
    global: &Global,
) -> (Settings, Option<DefaultStateDir>) {
    let mut settings = (*global.settings).clone();
    if settings.config.agent.state_dir.is_some() {
        return (settings, None);
    }
    // In monitor-only mode, there is no spool, and drills run as commands.
    if !settings.config.has_etcd() {
        settings.user_state = context::user_state_dir();
        return (settings, None);
    }

    let reserved = DefaultStateDir::reserve(context::user_state_dir(), &settings.config);
    let reserved = reserved.inspect_err(|error| {
        tracing::warn!(%error, "running without local state and spool; set agent.state_dir");
    });
    settings.user_state = reserved.as_ref().ok().map(|dir| dir.path.clone());
    (settings, reserved.ok())
}

/// Waits for a slow file without delaying other tasks, whose requests to etcd would time out.
#[expect(clippy::disallowed_methods, reason = "synchronous code reads keys and the local state")]
fn wait_off_the_runtime(wait: &mut dyn FnMut()) {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(wait),
        _ => wait(),
    }
}

/// Initializes logging for a long-running process, and logs its startup message.
pub(in crate::commands) fn log_startup(global: &Global, path: &Path) {
    init_logging(global);
    let config = path.display();
    let version = context::VERSION;
    tracing::info!(agent = agent_name(global), %config, version, "starting");

    let default = Config::default().agent.http;
    if global.settings.config.agent.http.is_empty()
        && let Some(unit) = unit_using_port(&default)
    {
        tracing::warn!("running without HTTP, because {unit} uses {default}; set agent.http");
    }
}

/// Initializes logging with the format and level in the agent's configuration.
pub(in crate::commands) fn init_logging(global: &Global) {
    let agent = &global.settings.config.agent;
    let configured = if agent.log_format.is_json() { LogFormat::Json } else { LogFormat::Text };
    // Unlike other flags, `--log-format` overrides the file, because it does not affect backups.
    let format = global.log_format.unwrap_or(configured);
    crate::start_logging(format, &log_directives(&agent.log_level), true);
}

/// Returns the configured name of the agent, or else the host name.
pub(in crate::commands) fn agent_name(global: &Global) -> String {
    global.settings.config.agent.name.clone().unwrap_or_else(host_name)
}

/// Builds the agent's interface to this process, including the clock, randomness and the
/// configuration loader.
pub(in crate::commands) fn build_agent_environment(
    global: &Global,
    path: &Path,
    notify: impl Fn(Notice) + Send + Sync + 'static,
    watchdog: Option<Duration>,
) -> Result<AgentEnvironment> {
    let config_path = path.to_owned();
    Ok(AgentEnvironment {
        drill: drill_program(path)?,
        load: Box::new(move || config::load_agent_settings(&config_path)),
        name: agent_name(global),
        instance: context::random_hex::<8>()?,
        tool_version: context::VERSION.to_owned(),
        clock: Arc::new(context::now),
        random: Box::new(|| context::random_bytes().map_or(0, u32::from_le_bytes)),
        notify: Box::new(notify),
        watchdog,
    })
}

/// Returns the command that the agent runs for a drill: this binary with the agent's configuration
/// file. Environment variables that would override the file are removed, because an agent uses only
/// the file.
fn drill_program(config: &Path) -> Result<DrillProgram> {
    let config = context::absolute_path(config)?.display().to_string();
    let is_override = |name: &OsStr| name.to_string_lossy().starts_with("ETCD");
    let environment = std::env::vars_os().filter(|(name, _)| !is_override(name)).collect();

    Ok(DrillProgram {
        program: "/proc/self/exe".into(),
        args: ["drill", "now", "--quiet", "--output", "json", "--config", &config]
            .map(str::to_owned)
            .to_vec(),
        surroundings: SpawnOptions {
            environment,
            starter: Some(child::child_process_launcher()),
            ..SpawnOptions::default()
        },
    })
}

/// Sends a state change to systemd. Does nothing if the process does not run under systemd.
fn notify_systemd(notice: Notice) {
    let state = match notice {
        Notice::Ready => NotifyState::Ready,
        Notice::Alive => NotifyState::Watchdog,
        Notice::Stopping => NotifyState::Stopping,
    };
    let _ = sd_notify::notify(&[state]);
}

/// Returns the log filter directives for `level`.
///
/// `object_store` logs every retry at `info`, which would flood the log during a long storage
/// outage. The agent reports the outcome of those requests itself.
fn log_directives(level: &str) -> String {
    match level {
        "info" => "info,object_store=warn".to_owned(),
        other => other.to_owned(),
    }
}

/// Returns the host name.
pub(super) fn host_name() -> String {
    let uname = rustix::system::uname();
    uname.nodename().to_string_lossy().into_owned()
}
