//! `etcdr restore`: plans a restore from the flags, and writes the data directories.

mod command;
mod content;
pub(super) mod etcdutl_compat;
mod render;
mod replay;
mod targets;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::ArgGroup;
use etcdr_operations::archive::BuiltMoment;
use etcdr_operations::exit_code;
use etcdr_operations::resolve::{BuildOptions, Reference, Resolution};
use etcdr_operations::restore::{self, Fallback, OpenedSource, PlannedRestore};
use etcdr_operations::stop::StopFlag;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::plan::{Bump, RestoreOptions};
use etcdr_schemas::report::{History, RestorePlan, Salvage, SalvageBase};
use etcdr_schemas::{ExitCode, HasNotices as _, Notice, NoticeKind, Revision, TargetVersion};
use tokio::time::Instant;

use super::comparison;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{MomentFlags, RecoveryPointLookup};
use crate::scratch;
use crate::{context, details, output, progress, replicas};
use content::ContentFlags;
use replay::ReplayFlags;
use targets::{RestoreMembership, TargetFlags};

/// Restore a backup into data directories for a new cluster
///
/// Restores one member (--data-dir and --name, with the flags of `etcdutl snapshot restore`) or all
/// members of a new cluster (--all-members). The data is written next to the target, verified, and
/// only then renamed into place. An existing data directory is an error unless you pass --replace,
/// which moves it aside.
///
/// A receipt next to each data directory records what was done and how to start etcd.
#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("where").args(["data_dir", "all_members"]).required(true))]
#[command(group = ArgGroup::new("what").args(["snapshot", "file"]).required(true))]
#[command(after_long_help = "Examples:
  etcdr restore latest --data-dir /var/lib/etcd --name a \\
    --initial-cluster a=https://10.0.0.1:2380 --dry-run
  etcdr restore latest --all-members restored \\
    --initial-cluster a=https://10.0.0.1:2380,b=https://10.0.0.2:2380
  etcdr restore --file backup.db --data-dir /var/lib/etcd
  etcdr restore --file /var/lib/etcd --data-dir /var/lib/etcd --replace
  etcdr restore latest --replay /var/lib/etcd --data-dir /var/lib/etcd --replace")]
pub(super) struct Args {
    /// Recovery point to restore, such as latest, now or @TIME. Also accepts latest~N, a snapshot
    /// ID or a unique part of one, and @rREVISION. With a change archive, now, @TIME and @rREVISION
    /// select an exact point in time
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
    #[arg(long, value_name = "auto|N|0", default_value = "auto")]
    #[arg(value_parser = parse_revision_bump)]
    bump_revision: Bump,

    /// Mark all revisions before the bumped one as compacted; implied by --bump-revision auto
    #[arg(long)]
    mark_compacted: bool,

    /// etcd minor version that will run on the restored data [default: compatible with 3.4 to 3.7]
    #[arg(long, value_name = "3.x")]
    target_version: Option<TargetVersion>,

    /// Show the plan without changing anything
    #[arg(long)]
    dry_run: bool,

    /// Move an existing data directory aside
    #[arg(long)]
    replace: bool,

    /// Use the previous snapshot if this one is damaged; a warning reports the fallback
    #[arg(long, conflicts_with = "file")]
    fallback: bool,

    #[command(flatten)]
    moment: MomentFlags,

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

impl Args {
    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let Some(name) = &self.snapshot else {
            let missing_source = || {
                CliError::usage(
                    "nothing to restore",
                    "Pass the name of a snapshot, or use --file to specify a file.",
                )
            };
            let reference = Reference::Path(self.file.clone().ok_or_else(missing_source)?);
            return self.restore_from_source(global, &reference, &[], &[], &stop).await;
        };

        let selected =
            RecoveryPointLookup::new(global, self.moment).select_repository(name).await?;
        let global = &selected.global;
        let mut source = Fallback::new(selected.value.clone(), self.moment.snapshot_only);
        loop {
            let reference = Reference::Name(source.name.clone());
            let result = self
                .restore_from_source(
                    global,
                    &reference,
                    &selected.notices,
                    &source.notices(),
                    &stop,
                )
                .await;
            let Err(failure) = result else { return result };

            let scratch_dir = std::env::temp_dir();
            if let Some(error) = failure.downcast_ref().filter(|_| self.fallback)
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
        reference: &Reference,
        earlier_notices: Vec<Notice>,
    ) -> Result<(PlannedRestore, Option<BuiltMoment>)> {
        let (mut opened, built) = self.open_restore_source(global, reference).await?;
        opened.add_notices(earlier_notices);

        let name = pinned_source_name(&opened.source().label, built.as_ref());
        let command = command::restore_command_for_other_host(self.file.as_deref(), &name, global)?
            + &self.replay.flags_for_other_host(self.file.as_deref(), self.source_wal_dir())?;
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

        let options = self.build_restore_options(
            command,
            self.revision_history_to_keep(built.is_some()),
            members,
            highest_replaced,
        )?;
        Ok((opened.plan(options)?, built))
    }

    /// Restores one source, or prints the plan for a dry run.
    ///
    /// `repository_notices` have already been printed. `fallback_notices` name the newer sources
    /// that could not be used.
    async fn restore_from_source(
        &self,
        global: &Global,
        reference: &Reference,
        repository_notices: &[Notice],
        fallback_notices: &[Notice],
        stop: &StopFlag,
    ) -> Result<ExitCode> {
        let progress = progress::for_stderr(global.quiet);
        let earlier_notices = [repository_notices, fallback_notices].concat();
        let (planned, built) = self.plan_restore(global, reference, earlier_notices).await?;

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
            output::print(global.output, report, |plan| {
                render::render_restore_plan(plan, self.replace)
            })?;
            // Print the notices last, so that the steps do not scroll them off the screen.
            print_new_notices(&notices);
            // Check the preflight result only now, so that a rejected plan is still printed.
            let preflight_notices = preflight?.notices();
            output::print_notices(&preflight_notices, global.quiet);
            return Ok(exit_code::of_notices(&[notices, preflight_notices].concat()));
        }

        let printed = planned.report().notices();
        print_new_notices(&printed);
        let receipt = planned.carry_out(Arc::new(context::now), progress, stop).await?;
        let notices = receipt.plan.notices();
        output::print_notices(notices.get(printed.len()..).unwrap_or_default(), global.quiet);

        if self.like_etcdutl && !global.quiet {
            for member in &receipt.plan.members {
                output::print_stderr(format!("added member {} {}", member.id, member.name));
            }
        }
        output::print(global.output, receipt, render::render_receipt)?;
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
    async fn open_restore_source(
        &self,
        global: &Global,
        reference: &Reference,
    ) -> Result<(OpenedSource, Option<BuiltMoment>)> {
        let lookup = RecoveryPointLookup::in_one_repository(global, self.moment);
        lookup.require_repository(reference)?;
        let resolver = &lookup.resolver;

        // A dry run must not create anything at the target, not even a directory.
        let data_dir = (!self.dry_run).then(|| self.targets.first_output_dir()).transpose()?;
        let create_file = || scratch::create_file_near_data_dir(data_dir.as_deref());
        let options = BuildOptions {
            history: self.revision_history_to_keep(true),
            file: &create_file,
            progress: &resolver.progress,
        };

        let started_at = Instant::now();
        let Resolution { result, mut notices, .. } = resolver.build(reference, options).await;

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
        let (opened, built) =
            opened.await.inspect_err(|_| output::print_notices(&notices, global.quiet))?;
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
        history: History,
        RestoreMembership { cluster, targets, .. }: RestoreMembership,
        highest_replaced: Option<Revision>,
    ) -> Result<RestoreOptions> {
        let mut bump = self.bump_revision;
        if let Bump::Auto { highest_seen, .. } = &mut bump {
            *highest_seen = highest_replaced;
        }
        Ok(RestoreOptions {
            target_version: self.target_version,
            bump,
            mark_compacted: self.mark_compacted,
            replace: self.replace,
            skip_hash_check: self.skip_hash_check,
            keep_alarms: self.content.keep_alarms,
            selection: self.content.to_content_selection(history),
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
fn pinned_source_name(label: &str, built: Option<&BuiltMoment>) -> String {
    built.map_or_else(|| label.to_owned(), |built| built.found.pinned_name())
}

/// Returns `true` if the replay left the source's data as it was.
fn replay_left_source_unchanged(salvage: &Salvage) -> bool {
    matches!(salvage.base, SalvageBase::Database | SalvageBase::Snapshot)
        && salvage.revision == salvage.base_revision
}
