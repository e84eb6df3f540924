//! `etcdr upkeep`: installs and removes the nightly prune, audit and drill.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::ArgMatches;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::parser::ValueSource;
use etcdr_host::install::upkeep::{self, Request};
use etcdr_schemas::ExitCode;
use etcdr_schemas::report::{UpkeepInstallReport, UpkeepTask};
use etcdr_schemas::units::Span;
use etcdr_setup::support::wait::Event;

use super::agent::install::new_context;
use super::progress_text::{format_list_item, print_recovery_event, render_instructions};
use crate::agent_flags::FLAGS_REJECTED_BY_UPKEEP;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::{context, details, environment, output};

/// The subcommands of `etcdr upkeep`.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Set up the nightly prune, audit and drill on a host without etcd
    ///
    /// Run it as root, after the first `agent install`. Without --yes, it checks the keys, the
    /// credentials and the etcd binary, and shows the retention policy and what it would delete.
    ///
    /// With --yes, it writes each task's configuration and secrets to `/etc/etcdr/upkeep/TASK`,
    /// which the other tasks cannot read. It then runs the audit, the drill and a dry run of the
    /// prune under systemd. If they pass, it enables the timers. Otherwise, it puts the previous
    /// files back. It deletes no backup, and keeps the settings that its flags do not set.
    ///
    /// If the default retention policy would delete snapshots that an earlier prune has kept, it
    /// lists them, leaves the prune's timer off, and exits with code 3.
    ///
    /// Exit codes: 3 if a check or a task has a warning; 21 if the host runs a member or lacks a
    /// suitable etcd binary; 64 if a file differs without --update, or if the tasks are installed
    /// for another cluster name or repository.
    Install(InstallArgs),
    /// Remove what `upkeep install` set up on this host
    ///
    /// Without --yes, it lists the files. The backups, the binary and the local state stay, and
    /// each configuration is kept as `etcdr.yaml.previous`.
    Uninstall {
        /// Tasks to remove, separated by commas [default: all]
        #[arg(long, value_name = "TASKS", value_delimiter = ',', value_parser = task_parser())]
        tasks: Vec<UpkeepTask>,

        /// Apply the changes
        #[arg(long)]
        yes: bool,
    },
    /// Record the end of a task's service, and call the heartbeat URL (for internal use)
    #[command(hide = true)]
    Heartbeat {
        /// Task that has ended
        #[arg(value_parser = task_parser())]
        task: UpkeepTask,

        /// Time between the runs of the task
        #[arg(long, value_name = "TIME", default_value = "1d", env = "ETCDR_UPKEEP_PERIOD")]
        period: Span,
    },
}

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr upkeep install --repository s3://backups/etcd --credentials upkeep.env --keys keys --yes
  etcdr upkeep install --update --credentials new.env --yes")]
pub(super) struct InstallArgs {
    /// Tasks to set up, separated by commas. Other tasks stay as they are [default: all, or the
    /// installed ones with --update]
    #[arg(long, value_name = "TASKS", value_delimiter = ',', value_parser = task_parser())]
    tasks: Vec<UpkeepTask>,

    /// Directory with the keys from `etcdr keygen`. Each task gets copies of those it needs
    ///
    /// The prune and the audit need signing.key and signing.pub. The drill needs identity.txt,
    /// drill.key, drill.pub and signing.pub.
    #[arg(long, value_name = "DIR")]
    keys: Option<PathBuf>,

    /// Accept unsigned backups, for agents that were installed with --unsigned
    #[arg(long)]
    unsigned: bool,

    /// File with the storage credentials as NAME=value lines. It is copied to this host
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,

    /// URL of a dead man's switch, which is called while every task has succeeded within two days
    ///
    /// Warnings count as success. If a task finds a damaged backup, the calls stop at once.
    #[arg(long, value_name = "URL")]
    heartbeat_url: Option<String>,
    /// Withhold the heartbeat if the newest recovery point is older than this [default: 26h]
    #[arg(long, value_name = "TIME")]
    max_age: Option<Span>,

    /// Directory of the etcd binary for the drill [default: found in PATH]
    #[arg(long, value_name = "DIR")]
    etcd_bin_dir: Option<PathBuf>,

    /// Replace the binary, credentials, keys or settings. Omitted flags keep their values
    #[arg(long)]
    update: bool,

    /// Apply the changes
    #[arg(long)]
    yes: bool,
}

pub(super) fn reject_ignored_flags(matches: &ArgMatches) -> Result<(), CliError> {
    for (id, flag) in FLAGS_REJECTED_BY_UPKEEP {
        if matches.value_source(id) == Some(ValueSource::CommandLine) {
            let next = "Remove it. Use --repository for the repository, and --keys for the keys.";
            return Err(CliError::usage(format!("this command does not use {flag}"), next));
        }
    }
    Ok(())
}

fn task_parser() -> impl TypedValueParser<Value = UpkeepTask> {
    PossibleValuesParser::new(UpkeepTask::ALL.map(UpkeepTask::name)).try_map(|name| {
        UpkeepTask::ALL.into_iter().find(|task| task.name() == name).ok_or("unknown task")
    })
}

impl Command {
    pub(super) const fn is_installation(&self) -> bool {
        !matches!(self, Self::Heartbeat { .. })
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let has_warning = AtomicBool::new(false);
        let on_event = |event: Event<'_>| {
            has_warning.fetch_or(matches!(event, Event::Notice(_)), Ordering::Relaxed);
            print_recovery_event(event);
        };
        let context = new_context(&on_event)?;

        match self {
            Self::Install(args) => {
                let report = upkeep::install(&args.into_request(global)?, &context).await?;
                output::print(global.output, report, render_installation)?;
            }
            Self::Uninstall { tasks, yes } => {
                let report = upkeep::uninstall(&tasks, yes, &context).await?;
                let words = ["Files to remove", "Removed", "No longer scheduled"];
                output::print(global.output, report, |report| render_text(report, words))?;
            }
            Self::Heartbeat { task, period } => {
                // systemd sets this variable to the exit code, or to the name of a signal.
                let status = environment::non_empty_variable("EXIT_STATUS");
                let code = status.and_then(|status| status.parse().ok());
                let now = context::now();
                for task in upkeep::conclude_run(task, code, period, &global.settings, now).await? {
                    output::print_stderr(format!(
                        "no heartbeat until the {} succeeds",
                        task.name()
                    ));
                }
            }
        }
        Ok(if has_warning.load(Ordering::Relaxed) { ExitCode::Warnings } else { ExitCode::Done })
    }
}

impl InstallArgs {
    fn into_request(self, global: &Global) -> Result<Request> {
        let absolute =
            |path: Option<PathBuf>| path.as_deref().map(context::absolute_path).transpose();
        let (repository, cluster, store_cacert) = global.repository_flags();

        Ok(Request {
            tasks: self.tasks,
            repository,
            cluster,
            store_cacert: absolute(store_cacert)?,
            credentials: absolute(self.credentials)?,
            keys: absolute(self.keys)?,
            public_key: absolute(global.typed_public_key())?,
            max_age: self.max_age,
            is_unsigned: self.unsigned,
            heartbeat_url: self.heartbeat_url,
            etcd_bin_dir: absolute(self.etcd_bin_dir)?,
            search_path: std::env::var_os("PATH"),
            variables: environment::network_variables(),
            is_update: self.update,
            is_confirmed: self.yes,
        })
    }
}

fn render_installation(report: &UpkeepInstallReport) -> String {
    let mut lines = Vec::new();
    if report.applied && !details::are_enabled() {
        lines.push(format!(
            "Tested and installed on {}: {}.",
            report.host,
            report.tasks.join(", ")
        ));
        lines.extend(report.schedule.iter().map(|line| format_list_item(line)));
    } else {
        lines.push(render_text(report, ["Files to write", "Wrote", "Tested and installed"]));
    }
    if report.applied && report.instructions.is_empty() {
        lines.push(
            "Next, delete the keys and credentials that you have copied to this host.".into(),
        );
    }
    lines.extend(render_instructions(&report.instructions));
    lines.join("\n")
}

fn render_text(report: &UpkeepInstallReport, [planned, done, result]: [&str; 3]) -> String {
    let mut lines = vec![format!("Host {}", report.host)];
    lines.extend(report.plan.iter().map(|line| format_list_item(line)));
    if !report.files.is_empty() {
        lines.push(if report.applied { done } else { planned }.to_owned());
        lines.extend(report.files.iter().map(|path| format_list_item(path)));
    }
    if !report.tasks.is_empty() {
        lines.push(if report.applied {
            format!("\n{result}: {}.", report.tasks.join(", "))
        } else {
            "\nNothing was changed. To apply this plan, run this command with --yes.".to_owned()
        });
    }
    lines.join("\n")
}
