//! `etcdr restore`: plans a restore from the flags, and writes the data directories.

mod command;
mod content;
pub(super) mod etcdutl_compat;
mod refusal;
mod render;
mod replay;
mod targets;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::ArgGroup;
use content::ContentFlags;
use etcdr_backup::Error as BackupError;
use etcdr_backup::archive::BuiltPoint;
use etcdr_backup::lookup::{BuildOptions, Choice, PendingChoice, Purpose, Reference, Resolution};
use etcdr_recovery::Error;
use etcdr_recovery::restore::{self, Fallback, OpenedSource, PlannedRestore};
use etcdr_repository::ReadMemory;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::plan::{Bump, FileOwner, RestoreOptions};
use etcdr_schemas::Diagnose;
use etcdr_schemas::report::{History, RestorePlan, Salvage, SalvageBase, WithAssumptions};
use etcdr_schemas::{ExitCode, HasNotices as _, Notice, NoticeKind, TargetVersion};
use etcdr_setup::support::stop::StopFlag;
use etcdr_upkeep::exit_code;
use replay::ReplayFlags;
use targets::{RestoreMembership, TargetFlags};
use tokio::time::Instant;

use super::choice::with_choices;
use super::comparison;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{context, details, output, progress, replicas, scratch};

/// Restore a backup into data directories for a new cluster
///
/// Restores one member (--data-dir and --name, with the flags of `etcdutl snapshot restore`) or all
/// members of a new cluster (--all-members). The data is written next to the target, verified, and
/// only then renamed into place. An existing data directory is an error unless you pass --replace,
/// which moves it aside.
///
/// A receipt next to each data directory records what was done and how to start etcd. A data
/// directory that is a mount point, such as a container's volume, also gets one inside.
///
/// If you restore each member on its own host, pass the same `--initial-cluster`,
/// `--initial-cluster-token`, `--bump-revision N` and exclusion flags on every host. Do not rely on
/// the default token and revision bump, because they can differ from one run to the next.
///
/// When you restore the first member, etcdr prints the complete command for each of the other
/// members (the `member_commands` field of the restore plan). These commands refer to the data
/// by a pinned name instead of `now`, and use absolute paths for the repository and other files.
#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("where").args(["data_dir", "all_members"]).required(true))]
#[command(group = ArgGroup::new("what").args(["snapshot", "file"]).required(true))]
#[command(after_long_help = "Examples:
  etcdr restore now --data-dir /var/lib/etcd --name a \\
    --initial-cluster a=https://10.0.0.1:2380 --dry-run
  etcdr restore now --all-members restored \\
    --initial-cluster a=https://10.0.0.1:2380,b=https://10.0.0.2:2380
  etcdr restore --file backup.db --data-dir /var/lib/etcd
  etcdr restore --file /var/lib/etcd --data-dir /var/lib/etcd --replace
  etcdr restore latest --replay /var/lib/etcd --data-dir /var/lib/etcd --replace")]
pub(super) struct Args {
    /// Recovery point to restore, such as now or @TIME. Also accepts latest, latest~N, a snapshot
    /// ID or a unique part of one, and @rREVISION. With a change archive, now, @TIME and @rREVISION
    /// select an exact point in time
    ///
    /// If now, latest or @TIME would leave newer restorable data behind, or if a loss alarm is
    /// active for now or latest, etcdr exits with code 21 and prints a command for each choice.
    /// For latest, archived changes count as newer data unless you pass `--snapshot-only`.
    ///
    /// For a point in time:
    ///
    /// - Timestamps record when the agent received each change, according to the agent's clock.
    ///
    /// - Users, roles and the authentication setting come from the snapshot that the restore starts
    ///   from. For a time, etcdr uses the accounts of the last snapshot before it, and warns if
    ///   they may have changed in between (`restore.older_auth`).
    ///
    /// - During a restore, etcdr builds a temporary database next to the target directory, and
    ///   deletes that database afterward. `--dry-run`, `verify` and `inspect` build an encrypted
    ///   database in `TMPDIR` instead, and `drill` builds it in the drill's sandbox.
    ///
    /// - Leases are restored with their original TTLs. Because etcd's watch API does not report
    ///   TTLs, the agent looks up the TTL of each new lease separately, within about a second. A
    ///   lease that had already ended gets a TTL of 60 seconds (`pitr.lease_ended`). A lease whose
    ///   TTL was never recorded gets the longest known TTL, at least 1 hour
    ///   (`pitr.lease_ttl_unknown`).
    ///
    /// After a break, the agents start a new timeline, and the changes from before the break stay
    /// in the previous one. A time before the break still selects the data at that time.
    ///
    /// If you ask for a revision that was discarded, etcdr exits with code 21 and prints the name
    /// that selects it, such as `@r190309@cdf818194e3a8c32-0000`. If etcdr cannot compare both
    /// sides, it uses the earlier side and prints the name of the later one.
    ///
    /// A restore that raises the revision but keeps the cluster ID counts as a rollback, unless
    /// etcdr can prove that it lost nothing or it follows another rollback within a day.
    ///
    /// Restoring to a point within a gap has two limitations:
    ///
    /// - You must specify a revision rather than a time, because etcdr has no timestamps for the
    ///   changes in the gap.
    ///
    /// - Some leases may lose their original TTL, because etcdr reads the TTLs from the first
    ///   snapshot after the gap. A lease that was active at your recovery point may have expired or
    ///   been revoked before that snapshot was taken. If such a lease has keys attached, etcdr
    ///   restores it with a TTL of 60 seconds.
    #[arg(value_name = "NAME")]
    snapshot: Option<SnapshotName>,

    /// Restore a snapshot file or data directory instead. Accepts a snapshot file or a copy of
    /// member/snap/db (plain, .gz, .zst, .zip, .tar or .tar.gz), or the data directory of a stopped
    /// member, even a corrupt one
    #[arg(long, value_name = "FILE", conflicts_with = "snapshot_only")]
    file: Option<PathBuf>,

    /// Do not verify the checksum at the end of the snapshot
    #[arg(long)]
    skip_hash_check: bool,

    /// How far to bump the revision. With `auto`, it ends up above the cluster's highest known
    /// revision. N adds N and requires --mark-compacted, and 0 leaves it unchanged
    ///
    /// By default (`--bump-revision auto`), etcdr raises the revision above the highest revision
    /// that the repository has recorded for this cluster, and marks all earlier revisions as
    /// compacted. This forces watchers and Kubernetes informers to relist instead of keeping a
    /// stale cache.
    #[arg(long, value_name = "auto|N|0", default_value = "auto")]
    #[arg(value_parser = parse_revision_bump)]
    bump_revision: Bump,

    /// Mark all revisions before the bumped one as compacted; implied by --bump-revision auto
    #[arg(long)]
    mark_compacted: bool,

    /// etcd minor version that will run on the restored data [default: compatible with 3.4 to 3.7]
    ///
    /// The data of a later 3.x version keeps its version, so this flag is rejected for it.
    ///
    /// To make the data compatible with the target version, etcdr makes the same changes as an etcd
    /// downgrade:
    ///
    /// - If the target version is older than 3.6, etcdr removes the `storageVersion` field.
    ///
    /// - If the target version is 3.6 or later and `storageVersion` is higher than the target,
    ///   etcdr sets the field to the target version.
    ///
    /// - etcdr removes the recorded cluster version. The restored members agree on a new one.
    ///
    /// - If a downgrade is pending, etcdr cancels it.
    ///
    /// Unlike an etcd downgrade, this conversion does not need to check the WAL for entries from a
    /// newer version, because a restored member starts with a new WAL.
    #[arg(long, value_name = "3.x")]
    target_version: Option<TargetVersion>,

    /// Show the plan without changing anything
    ///
    /// The dry run also compares the backup that you are restoring with the latest recovery point
    /// in the repository. The plan's `comparison` field shows how many objects the restore would
    /// remove, bring back or change, grouped by kind and namespace.
    ///
    /// The dry-run comparison takes `--exclude-prefix` and `--only-prefix` into account, but
    /// ignores the other exclusion flags. If etcdr cannot read one of the two backups that it
    /// compares, it prints a note instead of the comparison.
    #[arg(long)]
    dry_run: bool,

    /// Move an existing data directory aside
    ///
    /// The output shows the new location of the old data and the command that moves it back
    /// (`undo_command`). Before it moves the old data, etcdr records the original path, the time
    /// and the undo instructions in a text file. The file's path is the new location of the old
    /// data followed by `.etcdr-receipt.txt`.
    ///
    /// The restore fails if etcd is still using the directory. To detect a running etcd, the
    /// command looks for the locks that etcd holds on its database and WAL files. If you pass
    /// `--wal-dir`, it checks that directory for locks too.
    ///
    /// etcdr keeps the database locked while it swaps the old and new directories, so an etcd
    /// process that starts during the swap has to wait. If any process has opened one of the old
    /// files, etcdr undoes the swap and exits with code 11. etcdr can detect open files only on the
    /// local host, not on other clients of a network file system.
    ///
    /// etcdr replaces the data atomically if all of the member's data is in one directory and the
    /// file system supports `RENAME_EXCHANGE` (ext4, XFS, Btrfs, tmpfs). In that case, the data
    /// directory always contains either the old data or the new data, even if etcdr is killed.
    /// Otherwise, for example with a separate WAL directory, there is a brief period in which it
    /// contains neither.
    ///
    /// The data directory can be a symbolic link or a mount point, and so can its subdirectories
    /// `member`, `member/snap` and `member/wal`. etcdr keeps the link or mount point, and replaces
    /// only the files in the directory. The old files move to a `.etcdr-moved-…` subdirectory. If
    /// anything else is mounted below `member`, even with a bind mount, the restore fails.
    ///
    /// Files in the data directory that are not etcd's, such as certificates or snapshots, stay at
    /// their paths. Only etcd's files then move to such a subdirectory.
    ///
    /// New files get the owner, mode, ACL and SELinux label of the files that they replace, and new
    /// directories get all extended attributes of the old directories. If etcdr does not have
    /// permission to set these attributes, it prints a warning with the command that you need to
    /// run. If there are no old files to replace, the new files belong to the current user, and the
    /// restore receipt includes a `chown` command to change the owner.
    #[arg(long)]
    replace: bool,

    /// Restore even if the old cluster is still serving, or the target contains a data directory
    ///
    /// etcdr first asks the old members for three seconds, with the configured or saved
    /// certificates. If they still serve the old cluster, and the restored member takes the peer
    /// address or the data directory of one of them, the restore would create a second cluster, so
    /// it exits with code 21. So does the restore of a single member while an old member is silent.
    /// A dry run only reports that. If no member can be asked, the restore proceeds.
    #[arg(long)]
    force: bool,

    /// Give the restored files and their directory to this user and group [default: the owner of
    /// the old files]
    #[arg(long, value_name = "UID:GID", value_parser = parse_owner)]
    owner: Option<(u32, u32)>,

    /// Use the previous snapshot if this one is damaged; a warning reports the fallback
    ///
    /// If etcdr skips a corrupt snapshot, it prints the name of that snapshot and exits with code
    /// 3.
    ///
    /// For a point in time:
    ///
    /// - If the base snapshot is corrupt, the restore starts from another snapshot and replays the
    ///   changes made after that snapshot.
    ///
    /// - If a segment is corrupt, the restore uses another copy of the same changes if one exists.
    ///   The last few minutes of changes are stored twice. If there is no other copy, add
    ///   `--fallback`. etcdr then restores the last state before the corrupt segment if you asked
    ///   for `now`, and otherwise the last snapshot before your recovery point.
    #[arg(long, conflicts_with = "file")]
    fallback: bool,

    #[command(flatten)]
    point: PointFlags,

    #[command(flatten)]
    targets: TargetFlags,

    #[command(flatten)]
    content: ContentFlags,

    #[command(flatten)]
    replay: ReplayFlags,

    /// Whether the command emulates `etcdutl snapshot restore`. If so, a successful restore exits
    /// with code 0, even if it has warnings or was already carried out.
    #[arg(skip)]
    like_etcdutl: bool,

    /// Whether the source alone determines the bump, instead of `bump_revision`.
    #[arg(skip)]
    has_fixed_bump: bool,
}

/// The source of one attempt to restore.
struct SourceRequest {
    reference: Reference,
    /// The choice for the name that the user typed, or `None` for a file.
    choice: Option<PendingChoice>,
    /// The answers that the lookups share. Dropping it makes later requests reach the bucket.
    read_memory: Option<ReadMemory>,
}

/// The engine checks a stream of bytes, and does not know the file that it comes from.
fn with_name_of_corrupt_file(failure: Failure, path: &Path) -> Failure {
    let path = path.display().to_string();
    if failure.diagnosis.code == ExitCode::Damaged && !failure.to_string().contains(&path) {
        failure.context(format!("cannot restore {path}"))
    } else {
        failure
    }
}

/// Parses the value of `--bump-revision`.
fn parse_revision_bump(text: &str) -> Result<Bump, String> {
    match text {
        "auto" => Ok(Bump::AUTO),
        number => match number.parse() {
            Ok(amount) if amount >= 0 => Ok(Bump::By(amount)),
            _ => Err("expected auto, 0 or a positive number".to_owned()),
        },
    }
}

/// Parses the value of `--owner`. chown(2) takes the highest ID to mean "unchanged".
fn parse_owner(text: &str) -> Result<(u32, u32), String> {
    let parse = |id: &str| id.parse().ok().filter(|id| *id != u32::MAX);
    let ids = text.split_once(':').and_then(|(uid, gid)| parse(uid).zip(parse(gid)));
    ids.ok_or_else(|| "expected two numbers, such as 1001:1001".to_owned())
}

impl Args {
    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let mut global = global.clone();
        let memory = ReadMemory::default();
        *global.settings = global.settings.remembering(&memory);
        let mut read_memory = Some(memory);
        if self.dry_run {
            // The plan and both sides of the comparison usually read the same snapshot.
            *global.settings = global.settings.with_shared_downloads();
        }
        let global = &global;

        let Some(name) = &self.snapshot else {
            let missing_source = || {
                CliError::usage(
                    "nothing to restore",
                    "Pass the name of a snapshot, or use --file to specify a file.",
                )
            };
            let path = self.file.as_ref().ok_or_else(missing_source)?;
            let mut request = SourceRequest {
                reference: Reference::Path(path.clone()),
                choice: None,
                read_memory,
            };
            let result = self.restore_from_source(global, &mut request, &[], &[], &stop).await;
            return result.map_err(|failure| with_name_of_corrupt_file(failure, path));
        };

        let lookup = RecoveryPointLookup::new(global, self.point);
        let choice = lookup.resolver.begin_choice(name).await;
        let mut selection = choice.selection.clone();
        selection.notices.extend(choice.left_behind.notices());

        let selected = lookup.report_selection(selection)?;
        let global = &selected.global;
        let mut source = Fallback::new(selected.value.clone(), self.point.snapshot_only);
        loop {
            let reference = Reference::Name(source.name.clone());
            let mut request = SourceRequest {
                reference,
                choice: Some(choice.clone()),
                read_memory: read_memory.take(),
            };
            let result = self
                .restore_from_source(
                    global,
                    &mut request,
                    &selected.notices,
                    &source.notices,
                    &stop,
                )
                .await;
            let Err(failure) = result else { return result };
            if refusal::is_refusal(&failure) {
                return Err(failure);
            }

            if let Reference::Name(failed) = request.reference {
                source.name = failed;
            }
            let scratch_dir = std::env::temp_dir();
            if self.fallback
                && let Some(error) = operation_error(&failure)
                && source.step_back(&global.settings, error, &scratch_dir, context::now()).await?
            {
                continue;
            }
            return Err(replicas::with_replica_hint(global, name, failure).await);
        }
    }

    /// Resolves the source and plans its restore. For a point in time, also returns the database
    /// built for it, which the caller must keep until the plan has been executed.
    async fn plan_restore(
        &self,
        global: &Global,
        request: &mut SourceRequest,
        earlier_notices: Vec<Notice>,
    ) -> Result<(PlannedRestore, Option<BuiltPoint>)> {
        let (mut opened, built) = self.open_restore_source(global, request).await?;
        opened.add_notices(earlier_notices);

        let name = pinned_source_name(&opened.source().label, built.as_ref());
        let (mut command, repository_flags) = match &self.file {
            Some(file) => (command::restore_of_file(file)?, String::new()),
            None => (command::restore_of_name(&name), command::repository_flags(global)?),
        };
        command = command
            + &repository_flags
            + &self.replay.flags_for_other_host(self.file.as_deref(), self.source_wal_dir())?
            + &self.owner.map(|(uid, gid)| format!(" --owner {uid}:{gid}")).unwrap_or_default()
            + if self.force { " --force" } else { "" };
        let members = self.targets.resolve_membership(&opened.source().members, self.replace)?;
        opened.add_notices(members.inferred_values_notice.clone());

        let highest_replaced =
            self.replace.then(|| restore::highest_replaced(&members.targets)).flatten();
        let low_revision_warning = restore::low_revision_warning(
            self.bump_revision,
            opened.source().facts.revision,
            highest_replaced,
        );
        opened.add_notices(low_revision_warning);

        let mut bump = self.bump_revision;
        if self.has_fixed_bump {
            bump = opened.fixed_bump().await?;
        } else if !self.like_etcdutl
            && let Bump::Auto { highest_seen, .. } = &mut bump
        {
            *highest_seen = highest_replaced.max(restore::highest_in_receipts(&members.targets));
        }

        let history = self.revision_history_to_keep(built.is_some());
        let options = self.build_restore_options(command, name, history, members, bump)?;
        Ok((opened.plan(RestoreOptions { repository_flags, ..options })?, built))
    }

    /// Restores one source, or prints the plan for a dry run.
    ///
    /// `repository_notices` have already been printed. `fallback_notices` name the newer sources
    /// that could not be used.
    async fn restore_from_source(
        &self,
        global: &Global,
        request: &mut SourceRequest,
        repository_notices: &[Notice],
        fallback_notices: &[Notice],
        stop: &StopFlag,
    ) -> Result<ExitCode> {
        let progress = progress::for_stderr(global.quiet);
        let earlier_notices = [repository_notices, fallback_notices].concat();
        let (planned, built) = self.plan_restore(global, request, earlier_notices).await?;
        // The checks for a running cluster must see the repository as it is now.
        request.read_memory = None;

        // Hide the notice about the default token for a single member. It has no peers, so members
        // of an earlier restore with the same token cannot pose as them.
        let hides_token = planned.report().members.len() == 1 && !details::are_enabled();
        let print_new_notices = |notices: &[Notice]| {
            let unprinted = notices.iter().filter(|notice| !repository_notices.contains(notice));
            let unprinted = unprinted
                .filter(|notice| !(hides_token && notice.is(NoticeKind::RestoreDefaultToken)));
            output::print_notices(&unprinted.cloned().collect::<Vec<_>>(), global.quiet);
        };

        if self.like_etcdutl && planned.is_carried_out() {
            let render_text = |plan: &RestorePlan| format!("already restored: {}", plan.source);
            output::print(global.output, planned.into_report(), render_text)?;
            return Ok(ExitCode::Done);
        }

        let notices = refusal::check(self, &planned, global).await?;
        let planned = planned.with_notices(notices);

        if self.dry_run {
            let preflight = planned.preflight();
            let mut report = planned.into_report();
            let source = pinned_source_name(&report.source, built.as_ref());
            let selection =
                self.content.to_content_selection(self.revision_history_to_keep(built.is_some()));
            // The comparison reads the source by its name, which does not include a replay.
            if report.salvage.as_ref().is_none_or(replay_left_source_unchanged) {
                report.comparison =
                    comparison::compare_with_latest_backup(global, &source, selection).await;
            }

            let notices = report.notices();
            output::print(global.output, WithAssumptions::new(report, &notices), |plan| {
                render::render_restore_plan(&plan.report, self.replace)
            })?;
            // Print the notices last, so that the steps do not scroll them off the screen.
            print_new_notices(&notices);
            // Check the preflight result only now, so that a rejected plan is still printed.
            let preflight_notices = preflight?;
            output::print_notices(&preflight_notices, global.quiet);
            return Ok(exit_code::of_notices(&[notices, preflight_notices].concat()));
        }

        let printed = planned.report().notices();
        print_new_notices(&printed);
        let receipt = planned.carry_out(Arc::new(context::now), progress, stop).await?;
        let notices = receipt.plan.notices();
        output::print_notices(notices.get(printed.len()..).unwrap_or_default(), global.quiet);

        output::print_notices(unit_note(&receipt.plan).as_slice(), global.quiet);

        if self.like_etcdutl && !global.quiet {
            for member in &receipt.plan.members {
                output::print_stderr(format!("added member {} {}", member.id, member.name));
            }
        }
        output::print(global.output, WithAssumptions::new(receipt, &notices), |receipt| {
            render::render_receipt(&receipt.report)
        })?;
        Ok(if self.like_etcdutl { ExitCode::Done } else { exit_code::of_notices(&notices) })
    }

    /// Returns how much revision history to keep when building the database.
    ///
    /// By default, a point in time omits history that the restore would compact immediately,
    /// because the changes between two snapshots may exceed etcd's quota.
    fn revision_history_to_keep(&self, is_point_in_time: bool) -> History {
        if !is_point_in_time {
            return History::All;
        }
        let will_compact = self.bump_revision == Bump::AUTO || self.mark_compacted;
        self.content
            .to_content_selection(if will_compact { History::Current } else { History::All })
            .history
    }

    /// Resolves and opens the source. For a point in time, also returns the database built for it.
    /// Dropping that value deletes the database, unless a restore has moved it into place.
    /// Replaces a snapshot's name in `request` with its ID.
    async fn open_restore_source(
        &self,
        global: &Global,
        request: &mut SourceRequest,
    ) -> Result<(OpenedSource, Option<BuiltPoint>)> {
        let lookup = RecoveryPointLookup::in_one_repository(global, self.point);
        let SourceRequest { reference, choice, .. } = request;
        lookup.require_repository(reference)?;
        let resolver = &lookup.resolver;

        // A dry run must not create anything at the target, not even a directory.
        let data_dir = (!self.dry_run).then(|| self.targets.first_output_dir()).transpose()?;
        let create_file = || scratch::create_file_near_data_dir(data_dir.as_deref());
        let options = BuildOptions {
            purpose: Purpose::Restore,
            history: self.revision_history_to_keep(true),
            file: if self.dry_run { &scratch::create_encrypted_file } else { &create_file },
            progress: &resolver.progress,
        };

        let started_at = Instant::now();
        let found = match (&*reference, &*choice) {
            (Reference::Name(name), Some(choice)) => choice.resolve(resolver, name, options).await,
            _ => resolver.choose(reference, options).await,
        };

        let Resolution { result, mut notices, .. } = found.into_resolution();
        if let Some(id) = result.as_ref().ok().and_then(Choice::snapshot_id) {
            *reference = Reference::Name(id.into());
        }

        let opened = async {
            let skip_hash_check = self.skip_hash_check;
            let Some(replay) = self.replay.to_replay_options(self.source_wal_dir()) else {
                return restore::open_source(resolver, result?, skip_hash_check).await;
            };
            let open = restore::open_with_replay(
                resolver,
                result?,
                skip_hash_check,
                &replay,
                &create_file,
            );
            Box::pin(open).await
        };

        // On success, the notices are printed later, together with the plan's notices.
        let (opened, built) = match opened.await {
            Ok(opened) => opened,
            Err(error @ Error::Backup(BackupError::AmbiguousName(_))) => {
                return Err(with_choices(error, "restore"));
            }
            Err(error) => {
                output::print_notices(&notices, global.quiet);
                return Err(error.into());
            }
        };
        if built.is_some() && self.dry_run {
            let seconds = started_at.elapsed().as_secs_f64();
            notices.push(NoticeKind::RestoreBuildTime.with(format!(
                "building the database took {seconds:.1} s; the actual restore will build it again"
            )));
        }
        Ok((opened.with_leading_notices(notices), built))
    }

    /// Returns `--wal-dir` if it is also the source's WAL directory, which is the case when a data
    /// directory without a WAL is restored in place.
    fn source_wal_dir(&self) -> Option<&Path> {
        let source = self.file.as_ref()?.canonicalize().ok()?;
        let is_in_place = source == self.targets.data_dir.as_ref()?.canonicalize().ok()?;
        self.targets
            .wal_dir
            .as_deref()
            .filter(|_| is_in_place && !source.join("member/wal").exists())
    }

    /// Builds the restore engine's options from the flags and the resolved members.
    fn build_restore_options(
        &self,
        command: String,
        pinned_name: String,
        history: History,
        RestoreMembership { cluster, targets, .. }: RestoreMembership,
        bump: Bump,
    ) -> Result<RestoreOptions> {
        Ok(RestoreOptions {
            target_version: self.target_version,
            bump,
            mark_compacted: self.mark_compacted,
            replace: self.replace,
            skip_hash_check: self.skip_hash_check,
            keep_alarms: self.content.keep_alarms,
            selection: self.content.to_content_selection(history),
            owner: self.owner.map(|(uid, gid)| FileOwner { uid, gid }),
            has_receipt_in_volume: !self.like_etcdutl,
            pinned_name: if self.snapshot.is_some() { Some(pinned_name) } else { None },
            ..RestoreOptions::new(
                command,
                cluster,
                self.targets.cluster_token_or_random()?,
                targets,
                context::now(),
            )
        })
    }
}

/// Returns a name that always means the restored data. `label` identifies a point in time only by
/// its revision, which a rollback reuses.
fn pinned_source_name(label: &str, built: Option<&BuiltPoint>) -> String {
    built.map_or_else(|| label.to_owned(), |built| built.found.pinned_name())
}

/// Returns a note if this host's systemd unit would not start on the one member that was written.
fn unit_note(plan: &RestorePlan) -> Option<Notice> {
    let written: Vec<_> = plan.members.iter().filter(|it| it.data_dir.is_some()).collect();
    let [member] = written[..] else { return None };
    let data_dir =
        member.data_dir.as_deref().filter(|_| !crate::environment::is_systemd_offline())?;
    let wal_dir = member.wal_dir.as_deref().map(Path::new);
    etcdr_platform::systemd::units::restore_note(
        data_dir.as_ref(),
        wal_dir,
        &super::agent::host_name(),
    )
}

/// Returns `true` if the replay left the source's data as it was.
fn replay_left_source_unchanged(salvage: &Salvage) -> bool {
    matches!(salvage.base, SalvageBase::Database | SalvageBase::Snapshot)
        && salvage.revision == salvage.base_revision
}

/// Returns the error if an operation has failed, rather than a check of the command line.
fn operation_error(failure: &Failure) -> Option<&(dyn Diagnose + Sync + 'static)> {
    if let Some(error) = failure.downcast_ref::<Error>() {
        return Some(error);
    }
    if let Some(error) = failure.downcast_ref::<BackupError>() {
        return Some(error);
    }
    Some(failure.downcast_ref::<etcdr_setup::Error>()?)
}
