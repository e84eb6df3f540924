//! `etcdr recover`: turns the flags into a recovery request, and prints its progress and outcome.

mod render;

use std::path::PathBuf;
use std::sync::Arc;

use clap::ArgGroup;
use etcdr_agent::admin::{Client, Credentials};
use etcdr_operations::kubeadm::MANIFESTS;
use etcdr_operations::recover::{self, Action, AgentFailure, Context, JoinOptions, Mode, Request};
use etcdr_operations::stop::StopFlag;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::plan::Selection;
use etcdr_schemas::{ExitCode, HasNotices as _, NoProgress, Notice, Revision};
use futures_util::FutureExt as _;

use super::agent::host_name;
use super::comparison;
use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::resolve::{MomentFlags, RecoveryPointLookup};
use crate::{context, environment, output, scratch};

/// The help heading of the flags for control planes with several hosts.
const MULTIPLE_HOSTS_HEADING: &str = "Multiple hosts";

/// Diagnose and recover a kubeadm control plane
///
/// Run this as root on a control plane host. Without --yes, it changes nothing: it reports what is
/// wrong, checks that the fix would work, and prints one command for each host.
///
/// A restore verifies the source, stops etcd and the API server, replaces the data directory, and
/// confirms that both serve the restored data. Nothing is deleted. To resume an interrupted
/// recovery, run the same command again.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr recover
  etcdr recover --yes
  etcdr recover --to @2026-12-24T01:43:40Z --restore
  etcdr recover --undo
  etcdr recover --reclaim-space --yes
With multiple hosts, run --join on every other host, then restore the last one:
  etcdr recover --join https://10.0.0.1:2379 --wait --yes
  etcdr recover --others-stopped --yes")]
#[command(group = ArgGroup::new("what")
    .args(["to", "from", "undo", "files", "reclaim_space", "stop", "join"]))]
pub(super) struct Args {
    /// Recovery point to restore. One of now, @TIME, @rREVISION, latest or a snapshot ID [default:
    /// the most recent intact data, local or backed up]
    #[arg(long, value_name = "NAME")]
    to: Option<SnapshotName>,

    /// Restore a copy of the database in this data directory
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,

    /// Apply the changes
    #[arg(long)]
    yes: bool,

    /// Proceed even if the diagnosis recommends something else
    #[arg(long)]
    restore: bool,

    /// Roll back to the data from before the last recovery
    #[arg(long)]
    undo: bool,

    /// Restore missing host files. Starts etcd if its manifest was missing and its data is intact
    #[arg(long)]
    files: bool,

    /// Compact and defragment etcd, and disarm its NOSPACE alarm
    #[arg(long)]
    reclaim_space: bool,

    /// Run all checks and list the steps, even if the cluster is healthy
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,

    /// Directory of the static pod manifests
    #[arg(long, value_name = "DIR", default_value = MANIFESTS)]
    manifests: PathBuf,

    /// etcd's data directory, on a host without kubeadm's manifests
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Rejoin the cluster at URL as a new member, replacing this host's member
    #[arg(long, value_name = "URL", help_heading = MULTIPLE_HOSTS_HEADING)]
    join: Option<String>,

    /// With --join: stop etcd and the API server now, and wait for the restored cluster
    #[arg(long, requires = "join", help_heading = MULTIPLE_HOSTS_HEADING)]
    wait: bool,

    /// With --join: latest revision of the host being restored; it identifies the restored cluster
    #[arg(long, value_name = "REVISION", requires = "join", help_heading = MULTIPLE_HOSTS_HEADING)]
    #[arg(value_parser = clap::value_parser!(i64).range(0..))]
    seed_revision: Option<i64>,

    /// With --join: join even if this host has writes that the cluster lacks
    #[arg(long, requires = "join", help_heading = MULTIPLE_HOSTS_HEADING)]
    rollback: bool,

    /// Confirm that etcd is stopped on all other hosts
    #[arg(long, help_heading = MULTIPLE_HOSTS_HEADING)]
    others_stopped: bool,

    /// Confirm that HOST is lost and will stay powered off; repeatable
    #[arg(long, value_name = "HOST", help_heading = MULTIPLE_HOSTS_HEADING)]
    give_up: Vec<String>,

    /// Only stop etcd and the API server on this host
    #[arg(long, help_heading = MULTIPLE_HOSTS_HEADING)]
    stop: bool,
}

impl Args {
    /// Adds the environment variables of `snapshot save` to the configuration overrides, so that
    /// they apply to the snapshots saved during a recovery.
    pub(super) fn add_overrides(overrides: &mut ConfigOverrides) {
        let signing_key = environment::non_empty_variable("ETCDR_SIGNING_KEY").map(PathBuf::from);
        overrides.set_path("ETCDR_SIGNING_KEY", "repository.signing_key", signing_key.as_deref());

        let recipients = Vec::from_iter(environment::non_empty_variable("ETCDR_RECIPIENT"));
        overrides.set_list("ETCDR_RECIPIENT", "repository.recipients", &recipients);
    }

    pub(super) async fn run(mut self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let name = self.to.clone().unwrap_or(SnapshotName::now());
        let selected = RecoveryPointLookup::new(global, MomentFlags::default())
            .select_repository(&name)
            .await?;
        let global = &selected.global;
        self.to = self.to.and(Some(selected.value));

        let request = self.into_request(global)?;
        let agent_address = &global.settings.config.agent.admin.listen;
        let save_with_agent = || save_snapshot_via_agent(agent_address.clone()).boxed_local();
        let context = Context {
            settings: &global.settings,
            host_name: host_name(),
            version: context::VERSION,
            random: u64::from_le_bytes(context::random_bytes()?),
            clock: Arc::new(context::now),
            new_file: &scratch::create_file_near_data_dir,
            save_with_agent: &save_with_agent,
            on_event: &render::print_recovery_event,
            stop,
        };
        let (outcome, situation) = recover::run_with_diagnosis(&request, &context).await?;

        let mut report = outcome.report;
        if outcome.is_executed {
            let undo = outcome.undo_command;
            output::print(global.output, report, |report| {
                render::render_recovery_result(report, undo.as_deref())
            })?;
            return Ok(outcome.code);
        }

        // A comparison reads two whole databases, which is too slow for the initial diagnosis.
        let is_detailed = request.mode == Mode::DryRun
            || request.mode == Mode::Diagnose && request.action != Action::Recover;
        if let Some(source) = report.source.as_ref().filter(|_| is_detailed) {
            let database = recover::database_in(source.name.as_ref());
            let name = database.map_or(source.name.clone(), |path| path.display().to_string());
            report.comparison =
                comparison::compare_with_latest_backup(global, &name, Selection::default()).await;
        }

        output::print(global.output, report, |report| {
            render::render_recovery_preview(report, situation)
        })?;
        outcome.warning.iter().for_each(output::print_notice);
        outcome.failure.map_or(Ok(outcome.code), |error| Err(error.into()))
    }

    fn into_request(self, global: &Global) -> Result<Request> {
        let options = JoinOptions {
            wait: self.wait,
            seed_revision: self.seed_revision.map(Revision),
            rollback: self.rollback,
        };
        // clap allows at most one of these.
        let actions = [
            self.to.map(Action::RestoreBackup),
            self.from.map(Action::RestoreDirectory),
            self.join.map(|url| Action::Join(url, options)),
            self.undo.then_some(Action::Undo),
            self.files.then_some(Action::RestoreFiles),
            self.reclaim_space.then_some(Action::ReclaimSpace),
            self.stop.then_some(Action::Stop),
        ];
        let mode = match (self.yes, self.dry_run) {
            (true, _) => Mode::Execute,
            (false, true) => Mode::DryRun,
            (false, false) => Mode::Diagnose,
        };

        let global_arguments = global.to_arguments().into_iter();
        Ok(Request {
            action: actions.into_iter().flatten().next().unwrap_or_default(),
            mode,
            force: self.restore,
            give_up: self.give_up,
            others_stopped: self.others_stopped,
            manifests: context::absolute_path(&self.manifests)?,
            data_dir: self.data_dir,
            global_arguments: global_arguments.map(|word| word.display().to_string()).collect(),
        })
    }
}

/// Requests a snapshot from the agent at `address`, and returns the notices of the save.
async fn save_snapshot_via_agent(address: String) -> Result<Vec<Notice>, AgentFailure> {
    let client = Client::connect(&address, &Credentials::default()).await;
    let client = client.map_err(|error| AgentFailure::Unreachable(error.to_string()))?;

    let saved = client.save(&NoProgress).await;
    let saved = saved.map_err(|error| AgentFailure::Failed(error.to_string()))?;
    Ok(saved.notices())
}
