//! `etcdr recover`: turns the flags into a recovery request, and prints its progress and outcome.

mod login;
mod render;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use clap::ArgGroup;
use etcdr_agent::admin::{Client, Credentials};
use etcdr_backup::lookup::PendingChoice;
use etcdr_host::recover::{
    self, Action, AgentFailure, Context, JoinOptions, LeaseChoice, Mode, Outcome, Request,
};
use etcdr_platform::MANIFESTS;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::plan::Selection;
use etcdr_schemas::{ExitCode, NoProgress, Notice, Revision};
use etcdr_setup::support::stop::StopFlag;
use futures_util::FutureExt as _;
use login::LoginFlags;

use super::agent::host_name;
use super::comparison;
use crate::failure::Result;
use crate::options::{Global, parse_unit_name};
use crate::overrides::ConfigOverrides;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{context, environment, output, scratch};

/// The help heading of the flags for control planes with several hosts.
const MULTIPLE_HOSTS_HEADING: &str = "Multiple hosts";
const MOVE_HEADING: &str = "Another address or machine";
const SYSTEMD_HEADING: &str = "etcd under systemd";

/// Diagnose and recover etcd on kubeadm, k3s, systemd or in a container
///
/// Run this as root on an etcd host. Without --yes, it changes nothing: it reports what is
/// wrong, checks that the fix would work, and prints one command for each host. If the data is
/// intact, it first prints why etcd does not serve, and the steps that need no restore.
///
/// A restore verifies the source, stops etcd and any API server next to it, replaces the data, and
/// confirms that they serve the restored data. Nothing is deleted. To resume an interrupted
/// recovery, run the same command again.
///
/// Exit codes:
///
/// - 0: The printed commands passed their checks, or the recovery succeeded and was confirmed.
///
/// - 1: A step failed or its outcome could not be confirmed, or the current keys fill the quota.
///
/// - 3: The cluster is healthy, a different action is recommended, you must choose a source, newer
///   data may exist, or a check failed; or the recovery was confirmed and follow-up tasks remain.
///
/// - 11: Another recovery is running on this host.
///
/// - 12: The API server would not be able to decrypt the source, or no server token matches it.
///
/// - 20: The source is corrupt.
///
/// - 21: Other members may be running; data that may be newer cannot be evaluated; the cluster to
///   join is the wrong one; a file is missing; the static pod manifest is not supported; etcd could
///   not serve afterward; there is nothing to undo; a move is not possible; a declaration about
///   clients is missing; or `--yes` was passed on a host whose etcd settings cannot be
///   determined.
///
/// If a check fails, `recover` normally exits with code 3. With `--dry-run` or `--yes`, it exits
/// with the code for the specific failure instead.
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
    ///
    /// Without this flag, etcdr chooses the source with the highest revision among this host's data
    /// directory, the change archive and the snapshots, provided that they belong to one lineage.
    /// It uses the database in the data directory only if every page is intact and the
    /// `kube-system` namespace has the same UID as in the backups. At equal revisions it prefers
    /// the data directory, because the change archive lacks changes to users and roles. It never
    /// chooses data without writes, or the backups of a cluster with other peer addresses.
    #[arg(long, value_name = "NAME")]
    to: Option<SnapshotName>,

    /// Restore a copy of this data directory or snapshot file, which may be compressed
    ///
    /// When you restore from a data directory, etcdr also recovers the writes in the WAL, even if
    /// the database is corrupt. A restore with `--from` or `--undo` does not need the repository.
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,

    /// Apply the changes
    ///
    /// For a restore on kubeadm, etcdr performs these steps in order:
    ///
    /// - Verifies the source, checks the available disk space, and tests that the keys in this
    ///   host's `EncryptionConfiguration` can decrypt the stored values. If a value was encrypted
    ///   by a KMS provider, etcdr checks only that the provider is configured.
    ///
    /// - Tries to save a snapshot of the current data, and continues with a warning if the snapshot
    ///   fails.
    ///
    /// - Moves the static pod manifests for etcd and the API server to
    ///   `/etc/kubernetes/etcdr-recovery`, restarts the kubelet, and stops etcd and the API server.
    ///   It also ends the controller manager and the scheduler, so that they drop their caches.
    ///
    /// - Restores the data into the directory that `etcd.yaml` mounts. The new revision is higher
    ///   than any revision that clients have seen. The old data directory is moved aside, so
    ///   nothing is deleted.
    ///
    /// - Starts etcd and checks its cluster ID, revision and data hash (HashKV). etcdr then starts
    ///   the API server and waits until it is ready and can list Secrets.
    ///
    /// - Restarts the controller manager, the scheduler and the kubelet.
    ///
    /// - Tries to save a snapshot of the restored cluster.
    ///
    /// If the repository does not respond within four seconds, etcdr skips both snapshots, and does
    /// not compare the WAL with the backups.
    ///
    /// `recover` records its progress in a journal, so that the next run can resume an interrupted
    /// recovery. If you pass `--to`, `--from`, `--join` or `--undo`, the recovery resumes only if
    /// the interrupted run used the same flag and value. On kubeadm, the journal is in the
    /// `etcdr-recovery` directory, next to the static pod manifest directory.
    ///
    /// Until the data has been replaced, resuming repeats the checks. If this member, another
    /// member or the backups have advanced since the stop, or if this member has run on other
    /// data, etcdr abandons the recovery and diagnoses the host again.
    ///
    /// If the restore had already finished, repeating the command restores again, and `--undo`
    /// reverts only that last run. In a later outage, the same command is a recovery of its own.
    #[arg(long)]
    yes: bool,

    /// Proceed even if the diagnosis recommends something else
    ///
    /// `--force` is another name for this flag.
    ///
    /// After a reset, a rollback or a split brain, the diagnosis counts the changes on each side:
    ///
    /// - The counts exclude revision bumps. After a compaction, they are estimates, because the
    ///   records next to the break may be gone.
    ///
    /// - Without the decryption key, etcdr can compare a member with the backups only by its
    ///   revision, its Raft index and the breaks that the backups record.
    ///
    /// - An empty Kubernetes cluster creates objects on its own, and these do not require a choice:
    ///   everything in `kube-system`, `kube-public` and `kube-node-lease`; kinds that controllers
    ///   create, such as Events, Pods and ReplicaSets; each namespace's built-in objects; and
    ///   cluster-scoped objects other than Namespaces, PersistentVolumes and CRDs. If you created
    ///   such objects yourself, they remain only in the old data directory.
    #[arg(long, visible_alias = "force")]
    restore: bool,

    /// Roll back to the data from before the last recovery
    #[arg(long)]
    undo: bool,

    /// Restore missing host files. Starts etcd if its manifest was missing and its data is intact
    ///
    /// When etcdr restores a host or joins it to a cluster, it also restores any missing host
    /// files, such as certificates and static pod manifests. etcdr uses the most recent backup of
    /// these files, and never overwrites a file that already exists. Of another host's files, it
    /// restores only those that all hosts share, such as the CAs.
    ///
    /// If a unit's environment file contains only comments, etcdr renames it to `FILE.etcdr-before`
    /// and restores the saved one. If it has a package's default settings, etcdr prints the command
    /// that moves it aside.
    #[arg(long)]
    files: bool,

    /// Compact and defragment etcd, and disarm its NOSPACE alarm
    ///
    /// The command performs the same health checks as scheduled defragmentation, and it changes
    /// nothing in etcd while a member is unreachable or a CORRUPT alarm is active. It works in
    /// three steps:
    ///
    /// - etcdr compacts etcd to the current revision. If continuous backup is running, etcdr
    ///   compacts only up to the last archived revision, so that no change is discarded before it
    ///   is archived. However, if the change archive is unreachable or archiving has stopped, etcdr
    ///   prints a warning and compacts to the current revision anyway.
    ///
    /// - etcdr defragments the members one at a time, ending with the leader.
    ///
    /// - etcdr disarms the alarm if every member's database is now far enough below the quota. The
    ///   required margin is 16 MiB or 10% of the quota, whichever is smaller.
    ///
    /// After you reclaim space, the Kubernetes API server may log one failed compaction before it
    /// continues normally.
    #[arg(long)]
    reclaim_space: bool,

    /// Run all checks and list the steps, even if the cluster is healthy
    ///
    /// The preview also shows which objects would be removed or brought back. You get the same
    /// preview when you select the source with `--to`, `--from` or `--undo`. The list of objects
    /// requires a repository.
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,

    /// Directory of the static pod manifests
    ///
    /// `etcdr recover` reads the static pod manifests `etcd.yaml` and `kube-apiserver.yaml` from
    /// the `--manifests` directory, or else etcd's systemd unit. It ignores systemd if
    /// `SYSTEMD_OFFLINE` is `1`.
    ///
    /// During the restore, etcdr adds `--initial-cluster-state=existing` to the static pod manifest
    /// `etcd.yaml`, so that etcd does not start an empty cluster if the data is lost again. If the
    /// manifest does not list each flag on its own line, etcdr rewrites the manifest as JSON and
    /// keeps the original as `/etc/kubernetes/etcdr-recovery/etcd.before.yaml`. `recover` refuses
    /// to run if `etcd.yaml` uses `--config-file`.
    #[arg(long, value_name = "DIR", default_value = MANIFESTS)]
    manifests: PathBuf,

    /// etcd's data directory, on a host without kubeadm's manifests
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// systemd unit that runs etcd [default: detected]
    ///
    /// etcdr reads the member's settings from the unit, its drop-ins, its environment files and
    /// etcd's `--config-file`. If several units run etcd, select one with `--unit`. etcdr
    /// replaces systemd's specifiers, such as `%H` and `%m`, and refuses an unknown one only in a
    /// setting that it needs.
    ///
    /// If etcd does not exit within 15 seconds of the stop, etcdr kills it.
    ///
    /// etcdr gives the data directory to the unit's user, and enables the unit. It does not edit
    /// your files, but adds drop-ins:
    ///
    /// - `/etc/systemd/system/etcd.service.d/zz-etcdr-hold.conf`: While etcd is held down, it does
    ///   not start, even after a reboot.
    ///
    /// - `/run/systemd/system/etcd.service.d/zz-etcdr-join.conf`: During a join, etcd starts as a
    ///   new member.
    ///
    /// - `/etc/systemd/system/etcd.service.d/etcdr-require-data.conf`: After a recovery, etcd fails
    ///   to start without data, instead of forming an empty cluster.
    ///
    /// The journal is in `/var/lib/etcdr-recovery`.
    ///
    /// Update `etcdr-require-data.conf` if you move the data directory, and remove it before you
    /// add the member by other means. `etcdr config check` prints the command that adds it to a
    /// healthy cluster.
    #[arg(long, value_name = "NAME", help_heading = SYSTEMD_HEADING)]
    #[arg(value_parser = parse_unit_name)]
    unit: Option<String>,

    /// Keep or drop the leased keys of an older source
    #[arg(long, value_name = "CHOICE", help_heading = SYSTEMD_HEADING)]
    #[arg(value_parser = ["keep", "drop"])]
    leases: Option<String>,

    /// Accept that the restore loses the cluster's v2 keys
    #[arg(long, help_heading = SYSTEMD_HEADING)]
    discard_v2_keys: bool,

    /// Rejoin the cluster at URL as a new member, replacing this host's member
    ///
    /// etcdr removes the old member from the cluster, moves the old data aside, and adds the host
    /// back as a learner. Once the learner has caught up, etcdr promotes it to a voting member. If
    /// the host's Node was deleted, etcdr gives the new Node the control-plane label and taint of
    /// the other hosts. etcdr refuses to replace a member if the remaining members would lose
    /// quorum.
    ///
    /// The cluster at URL must have a peer address, including the port, of this member's cluster,
    /// or have been restored from it. Otherwise, etcdr shows both, and requires `--restore`.
    #[arg(long, value_name = "URL", help_heading = MULTIPLE_HOSTS_HEADING)]
    join: Option<String>,

    /// With --join: stop etcd and the API server now, and wait for the restored cluster
    ///
    /// With `--wait`, a host waits up to 12 hours for the restored cluster to start. The waiting
    /// hosts then join one at a time. To cancel the wait, press Ctrl-C and then run
    /// `etcdr recover --undo --yes`.
    #[arg(long, requires = "join", help_heading = MULTIPLE_HOSTS_HEADING)]
    wait: bool,

    /// With --join: latest revision of the host being restored; it identifies the restored cluster
    ///
    /// Without this flag, a waiting host identifies the restored cluster by three properties: the
    /// cluster has the same `kube-system` UID as before, has a new cluster ID, and does not list
    /// the waiting host as a member.
    #[arg(long, value_name = "REVISION", requires = "join", help_heading = MULTIPLE_HOSTS_HEADING)]
    #[arg(value_parser = clap::value_parser!(i64).range(0..))]
    seed_revision: Option<i64>,

    /// With --join: join even if this host has writes that the cluster lacks
    ///
    /// Before it discards the writes of a running member, etcdr tries to save a snapshot of that
    /// member. The old data directory is kept too.
    #[arg(long, requires = "join", help_heading = MULTIPLE_HOSTS_HEADING)]
    rollback: bool,

    /// Confirm that etcd is stopped on all other hosts
    #[arg(long, help_heading = MULTIPLE_HOSTS_HEADING)]
    others_stopped: bool,

    /// Confirm that every kube-apiserver, or with --leases drop every lease holder, is stopped
    ///
    /// A restore of Kubernetes data needs this flag if an API server runs on a host without a
    /// member: if this host has none, or if k3s has a server without etcd.
    #[arg(long, help_heading = MULTIPLE_HOSTS_HEADING)]
    clients_stopped: bool,

    /// Confirm that HOST is lost and will stay powered off; repeatable
    ///
    /// etcdr checks once, for two seconds, that HOST does not respond. It watches the change
    /// archive for signs of a running cluster only until the last change is 11 seconds old.
    ///
    /// With `--join`, etcdr removes HOST's member, because etcd adds none while a voter is down. It
    /// refuses if that member answers, if the leader's metrics show it as connected, or if the
    /// voters that answer do not form a quorum. `--undo` cannot add the member again.
    #[arg(long, value_name = "HOST", help_heading = MULTIPLE_HOSTS_HEADING)]
    give_up: Vec<String>,

    /// Only stop etcd and the API server on this host
    ///
    /// etcdr also records the stop in the repository, provided that the host has write access (and
    /// the signing key, if signatures are required). For the next 12 hours, this record confirms
    /// that the host has stopped. If all of the other hosts have recorded their stops, you can
    /// restore without `--others-stopped`.
    #[arg(long, help_heading = MULTIPLE_HOSTS_HEADING)]
    stop: bool,

    /// Run the member HOST on this machine, at this machine's address
    ///
    /// HOST is this machine's own member, or a lost one whose files are in the backups. The member
    /// and its Node keep their name. Intact data is kept if this is the only member, or if the
    /// others have a quorum. Otherwise, the move is part of a restore or a join. `--dry-run` lists
    /// each file that changes.
    ///
    /// On kubeadm, etcdr replaces the address in the manifests, the kubeconfigs, and the ConfigMaps
    /// `cluster-info`, `kube-proxy` and `kubeadm-config`. kubeadm issues the certificates that lack
    /// the address or have expired, with their old names and for one year. That needs a kubeadm of
    /// the cluster's minor version, and valid CAs with their keys.
    ///
    /// Under systemd, etcdr edits only the files that it restores. For your own settings and
    /// certificates, it prints what to change.
    ///
    /// A move is refused while the old cluster answers at the old address. The flag has no effect
    /// on a machine that has the settings of another member.
    #[arg(long, value_name = "HOST", help_heading = MOVE_HEADING)]
    #[arg(conflicts_with_all = ["undo", "files", "reclaim_space", "stop"])]
    move_from: Option<String>,

    /// Restore a copy on this spare machine, while production keeps running
    ///
    /// The copy runs only etcd and, on kubeadm, the API server. No controller, other static pod or
    /// restored pod starts, also after a reboot. It gets no agent, and writes nothing to the
    /// repository. `--move-from` selects the host whose files it uses, and `--undo` removes it.
    ///
    /// A rehearsal is refused on a machine that has a member, a kubelet.conf or the address of a
    /// member. It is available on kubeadm and under systemd.
    #[arg(long, help_heading = MOVE_HEADING)]
    #[arg(conflicts_with_all = ["undo", "files", "reclaim_space", "stop", "join", "peer_address"])]
    rehearsal: bool,

    /// The member's new address, if this machine has several
    #[arg(long, value_name = "IP", help_heading = MOVE_HEADING)]
    address: Option<IpAddr>,

    /// The new address of another member; repeatable [default: from updated settings]
    #[arg(long, value_name = "HOST=IP", requires = "move_from", help_heading = MOVE_HEADING)]
    #[arg(value_parser = parse_peer_address)]
    peer_address: Vec<(String, IpAddr)>,

    #[command(flatten)]
    login: LoginFlags,
}

fn parse_peer_address(text: &str) -> Result<(String, IpAddr), &'static str> {
    if let Some((name, address)) = text.split_once('=')
        && let Ok(address) = address.parse()
    {
        return Ok((name.to_owned(), address));
    }
    Err("expected a member's name and its IP address, such as cp2=10.0.0.12")
}

impl Args {
    /// Adds the login to the configuration overrides, and the variables of `snapshot save`, so that
    /// they apply to the snapshots saved during a recovery.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        self.login.add_overrides(overrides);
        let signing_key = environment::non_empty_variable("ETCDR_SIGNING_KEY").map(PathBuf::from);
        overrides.set_path("ETCDR_SIGNING_KEY", "repository.signing_key", signing_key.as_deref());

        let recipients = Vec::from_iter(environment::non_empty_variable("ETCDR_RECIPIENT"));
        overrides.set_list("ETCDR_RECIPIENT", "repository.recipients", &recipients);
    }

    pub(super) async fn run(mut self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let started = Instant::now();
        recover::skip_unresponsive_primary(&self.action(), &global.settings).await;
        let name = self.to.clone().unwrap_or(SnapshotName::now());
        let lookup = RecoveryPointLookup::new(global, PointFlags::default());
        let choice = lookup.resolver.begin_choice(&name).await;
        let selected = lookup.report_selection(choice.selection.clone())?;
        let global = &selected.global;
        if self.to.is_some() {
            self.to = Some(selected.value);
        }

        let request = self.into_request(global, choice)?;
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
            on_event: &super::progress_text::print_recovery_event,
            stop,
        };
        let Outcome {
            mut report,
            briefing,
            code,
            is_executed,
            is_fix_enough,
            undo_command,
            failure,
            warning,
        } = recover::run(&request, &context).await?;

        let briefing = output::escape_report_strings(briefing);
        if is_executed {
            report.milliseconds = started.elapsed().as_millis().try_into().ok();
            output::print(global.output, report, |report| {
                render::render_result(report, &briefing, undo_command.as_deref())
            })?;
            return Ok(code);
        }

        // A comparison reads two whole databases, which is too slow for the initial diagnosis.
        let is_detailed = request.mode == Mode::DryRun
            || request.mode == Mode::Diagnose && request.action != Action::Recover;
        if is_detailed && let Some(source) = &report.source {
            let name = match recover::database_in(source.name.as_ref()) {
                Some(database) => database.display().to_string(),
                None => source.name.clone(),
            };
            report.comparison =
                comparison::compare_with_latest_backup(global, &name, Selection::default()).await;
        }

        // A fix stays the last thing on the screen.
        if is_fix_enough && let Some(warning) = &warning {
            output::print_notice(warning);
        }
        output::print(global.output, report, |report| {
            render::render_preview(report, &briefing, is_fix_enough)
        })?;
        if !is_fix_enough && let Some(warning) = &warning {
            output::print_notice(warning);
        }

        match failure {
            Some(error) => Err(error.into()),
            None => Ok(code),
        }
    }

    fn action(&self) -> Action {
        // clap allows at most one of these flags.
        if let Some(name) = &self.to {
            Action::RestoreBackup(name.clone())
        } else if let Some(directory) = &self.from {
            Action::RestoreDirectory(directory.clone())
        } else if let Some(url) = &self.join {
            let options = JoinOptions {
                wait: self.wait,
                seed_revision: self.seed_revision.map(Revision),
                rollback: self.rollback,
            };
            Action::Join(url.clone(), options)
        } else if self.undo {
            Action::Undo
        } else if self.files {
            Action::RestoreFiles
        } else if self.reclaim_space {
            Action::ReclaimSpace
        } else if self.stop {
            Action::Stop
        } else {
            Action::Recover
        }
    }

    fn into_request(self, global: &Global, choice: PendingChoice) -> Result<Request> {
        let mode = if self.yes {
            Mode::Execute
        } else if self.dry_run {
            Mode::DryRun
        } else {
            Mode::Diagnose
        };
        let leases = match self.leases.as_deref() {
            Some("drop") => Some(LeaseChoice::Drop),
            Some(_) => Some(LeaseChoice::Keep),
            None => None,
        };

        let global_arguments = global.to_arguments().into_iter();
        Ok(Request {
            action: self.action(),
            mode,
            force: self.restore,
            give_up: self.give_up,
            others_stopped: self.others_stopped,
            manifests: context::absolute_path(&self.manifests)?,
            data_dir: self.data_dir,
            global_arguments: global_arguments.map(|word| word.display().to_string()).collect(),
            login_arguments: self.login.to_arguments(),
            unit: self.unit,
            ignores_units: environment::is_systemd_offline(),
            leases,
            clients_stopped: self.clients_stopped,
            discard_v2_keys: self.discard_v2_keys,
            move_from: self.move_from,
            address: self.address,
            peer_addresses: self.peer_address.into_iter().collect(),
            rehearsal: self.rehearsal,
            is_detailed: crate::details::are_enabled(),
            choice: Some(choice),
            manual_stop: None,
        })
    }
}

/// Requests a snapshot from the agent at `address`, and returns the notices of the save.
async fn save_snapshot_via_agent(address: String) -> Result<Vec<Notice>, AgentFailure> {
    let client = Client::connect(&address, &Credentials::default()).await;
    let client = client.map_err(|error| AgentFailure::Unreachable(error.to_string()))?;

    let saved = client.save(&NoProgress).await;
    let saved = saved.map_err(|error| AgentFailure::Failed(error.to_string()))?;
    Ok(saved.notices)
}
