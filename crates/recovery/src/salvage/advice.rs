//! Recommends the command that recovers the most data from a data directory.
//!
//! Every candidate is planned as the restore would plan it, and its description comes from that
//! plan.

use std::io;
use std::sync::Arc;

use etcdr_backup::lookup::Resolver;
use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::salvage::write_readable_records;
use etcdr_schemas::lineage::Relation;
use etcdr_schemas::report::{RejectedBase, SalvageBase, WalPosition};
use etcdr_schemas::{
    Message, Notice, RaftIndex, Revision, SnapshotId, Subcommand, SuggestedCommand, message,
};
use tokio::task::spawn_blocking;

use super::backups::NewestBackups;
use super::base_selection::ReplayBaseSelection;
use super::member_dir::MemberDir;
use super::notices;
use super::plan::{ReplayPlan, prefers_snapshot};
use crate::Error;

const REJOIN_ADVICE: &str =
    "If the cluster still has a quorum, replace this member and let it rejoin.";

/// The sources that a restore would accept in place of a data directory.
#[derive(Default)]
pub(super) struct RestoreSources {
    pub(super) wal: Option<WalPosition>,
    /// The replay on a base in the directory.
    pub(super) local: Option<ReplayPlan>,
    rejected_bases: Vec<RejectedBase>,
    /// The replay on the newest snapshot, if it is preferable to the local one.
    on_snapshot: Option<(SnapshotId, ReplayPlan)>,
    /// The name and the revision of the newest recovery point.
    backup: Option<(String, Revision)>,
    /// The reason why the backups cannot be listed or read.
    backup_error: Option<Error>,
    /// The revision that `--allow-data-loss` reaches, if there is no other source.
    readable_revision: Option<Revision>,
}

impl RestoreSources {
    /// Plans a restore from each source that could be the best.
    pub(super) async fn plan(
        resolver: &Resolver<'_>,
        dir: &MemberDir,
        selection: ReplayBaseSelection,
    ) -> Result<Self, Error> {
        let wal = selection.wal_survey.position();
        let rejected_bases = selection.rejected_bases.clone();
        let has_readable_records = selection.newest_readable_revision.is_some();
        let mut sources = Self { wal, rejected_bases, ..Self::default() };

        let found = Box::pin(NewestBackups::find(resolver, wal.map(|wal| wal.cluster_id))).await;
        let backups = found.map_err(|error| sources.backup_error = Some(error)).ok().flatten();
        let snapshot_index = backups.as_ref().and_then(|backups| backups.snapshot.raft_index);
        let snapshot_tail = snapshot_index.map(|index| selection.wal_survey.tail(index.0));
        if selection.best_replay.is_some() {
            sources.local = Some(plan_and_relate(resolver, selection, backups.as_ref()).await?);
        }

        if let Some(backups) = &backups {
            let reachable = snapshot_tail.filter(|tail| tail.covered_from.is_some());
            let reachable = reachable.map(|tail| RaftIndex(tail.last));
            let added = sources.add_backups(resolver, dir, backups, reachable).await;
            sources.backup_error = added.err();
        }

        if has_readable_records
            && sources.best_replay().is_none()
            && sources.newer_backup().is_none()
        {
            let database = dir.database.clone();
            let progress = Arc::clone(&resolver.progress);
            let copy = move || write_readable_records(&database, io::empty(), progress.as_ref());
            sources.readable_revision = spawn_blocking(copy).await?.ok().map(|(_, it)| it.revision);
        }
        Ok(sources)
    }

    /// Returns the advice, and the notices of the replay that it recommends. `is_intact` is `true`
    /// if the inspection found nothing that prevents etcd from starting.
    pub(super) fn recommend(&self, dir: &MemberDir, is_intact: bool) -> (Message, Vec<Notice>) {
        let local = self.local.as_ref().map(|local| &local.salvage);
        // Unlike the selection of a base, the inspection does not check the records.
        let is_intact =
            is_intact && self.rejected_bases.iter().all(|it| it.base != SalvageBase::Database);
        let wal_may_be_elsewhere = !dir.has_separate_wal()
            && self.wal.is_none_or(|wal| {
                local.is_some_and(|local| wal.last_index < local.base_index && local.stop.is_some())
            });
        let caveats = self.caveats(dir, wal_may_be_elsewhere);

        let Some((command, outcome, notices)) = self.best_restore(dir) else {
            let reasons = notices::format_rejected_bases(&self.rejected_bases);
            let outcome = format!(
                " The data cannot be recovered from this directory alone ({reasons}). Use another \
                 member's data directory, or a snapshot."
            );
            return (message![REJOIN_ADVICE, caveats, outcome], Vec::new());
        };

        // Without `--wal-dir`, a restore refuses to replace a database whose WAL may be elsewhere.
        let complete = |command: SuggestedCommand| {
            let mut command = command.args(["--data-dir"]).value(dir.path.display());
            if dir.has_separate_wal() || wal_may_be_elsewhere {
                command = command.args(["--wal-dir"]).value(dir.wal.display());
            }
            command.args(["--replace"])
        };
        let alternative = self.alternative_backup();
        let alternative =
            alternative.map(|(reason, command)| message![reason, complete(command), "."]);
        let alternative = alternative.unwrap_or_default();

        let loss = self.best_replay().and_then(|best| notices::describe_lost_writes(&best.salvage));
        if let Some(loss) =
            loss.filter(|_| is_intact && local.is_some_and(notices::etcd_replays_more))
        {
            let advice = format!(
                "etcd can start on this directory, and keeps more than a replay by etcdr. \
                 {loss} {}",
                notices::START_ETCD_ADVICE
            );
            let newer = self.newer_backup().map(|(_, revision)| {
                let text = format!(" If etcd ends up below revision {revision}, run ");
                message![text, complete(command), "."]
            });
            return (message![advice, caveats, newer.unwrap_or(alternative)], Vec::new());
        }

        let can_start = is_intact && local.is_some_and(|local| local.stop.is_none());
        let situation = if can_start { "etcd can start on this directory." } else { REJOIN_ADVICE };
        let condition = " If the cluster has permanently lost its quorum, run ";
        (
            message![situation, caveats, condition, complete(command), ". ", outcome, alternative],
            notices,
        )
    }

    /// Adds the newest backup, and the replay on the newest snapshot. `reachable` is the last entry
    /// that the WAL has after that snapshot, if it covers the snapshot.
    async fn add_backups(
        &mut self,
        resolver: &Resolver<'_>,
        dir: &MemberDir,
        backups: &NewestBackups,
        reachable: Option<RaftIndex>,
    ) -> Result<(), Error> {
        self.backup = Some(backups.newest_recovery_point());
        backups.require_readable().await?;
        let local = self.local.as_ref().map(|local| &local.salvage);
        if !reachable.is_some_and(|last_index| prefers_snapshot(local, last_index)) {
            return Ok(());
        }

        let copy = backups.download_snapshot(&resolver.scratch).await?;
        let dir = dir.clone();
        let scratch = resolver.scratch.clone();
        let progress = Arc::clone(&resolver.progress);
        let select = move || {
            ReplayBaseSelection::from_snapshot(
                &copy.current_path(),
                &dir,
                &scratch,
                progress.as_ref(),
            )
        };
        let selection = match spawn_blocking(select).await? {
            Err(EngineError::WalMismatch { .. }) => return Ok(()),
            selection => selection?,
        };

        let plan = ReplayPlan::new(selection, Some(backups), &resolver.scratch, &resolver.progress);
        let (plan, _) = Box::pin(plan).await?;
        if prefers_snapshot(local, plan.salvage.last_index) {
            self.on_snapshot = Some((backups.snapshot.id, plan));
        }
        Ok(())
    }

    fn best_replay(&self) -> Option<&ReplayPlan> {
        self.on_snapshot.as_ref().map(|(_, plan)| plan).or(self.local.as_ref())
    }

    /// Returns the newest backup if it is readable, and has all that the best replay has and more.
    fn newer_backup(&self) -> Option<&(String, Revision)> {
        self.backup.as_ref().filter(|(_, revision)| {
            self.backup_error.is_none()
                && self.best_replay().is_none_or(|best| {
                    best.relation == Some(Relation::Continues) && best.salvage.revision < *revision
                })
        })
    }

    /// Returns the restore command that recovers the most data, with a description of its outcome
    /// and the notices of its replay. Returns `None` if nothing can be recovered.
    fn best_restore(&self, dir: &MemberDir) -> Option<(SuggestedCommand, String, Vec<Notice>)> {
        if let Some((name, revision)) = self.newer_backup() {
            let outcome = format!(
                "This restores the newest backup, at revision {revision}. That backup is newer \
                 than anything that can be recovered from this directory. Any later writes are \
                 lost."
            );
            return Some((Subcommand::Restore.command().value(name), outcome, Vec::new()));
        }

        let mut command = match &self.on_snapshot {
            Some((id, _)) => Subcommand::Restore.command().value(id),
            None => Subcommand::Restore.args(["--file"]).value(dir.path.display()),
        };
        if let Some(plan) = self.best_replay() {
            if self.on_snapshot.is_some() || dir.has_separate_wal() {
                command = command.args(["--replay"]).value(dir.wal.display());
            }
            return Some((command, describe_replay(plan), plan.notices.clone()));
        }

        let outcome = format!(
            "This keeps the readable records, up to revision {}. Keys may be missing, and deleted \
             or outdated objects may reappear. If you can, use another member's data directory or \
             a snapshot instead.",
            self.readable_revision?
        );
        Some((command.args(["--allow-data-loss"]), outcome, Vec::new()))
    }

    /// Returns the command that restores the newest backup, with its introduction, if that backup
    /// may have writes that the best replay lacks but is not known to include the replay's writes.
    fn alternative_backup(&self) -> Option<(String, SuggestedCommand)> {
        let best = self.best_replay()?;
        let (name, revision) = self.backup.as_ref()?;
        let relation = if best.relation?.is_break() {
            "belongs to another lineage, so it lacks this directory's latest writes"
        } else if best.relation == Some(Relation::Unknown) && best.salvage.revision < *revision {
            "has a higher revision, but it is unknown whether it contains this directory's writes: \
             it may predate a rollback"
        } else {
            return None;
        };

        let reason = format!(
            " The newest backup, at revision {revision}, {relation}. To restore that backup \
             instead, run "
        );
        Some((reason, Subcommand::Restore.command().value(name)))
    }

    fn caveats(&self, dir: &MemberDir, wal_may_be_elsewhere: bool) -> Message {
        let mut caveats = Message::default();
        if wal_may_be_elsewhere {
            let inspect = Subcommand::Inspect.command().value(dir.path.display());
            caveats = message![
                " The WAL is missing or outdated. If etcd keeps the WAL in another directory, \
                 first run ",
                inspect.args(["--wal-dir", "WAL-DIR"]),
                "."
            ];
        }
        match &self.backup_error {
            Some(error) => caveats.then(format!(" The backups could not be checked: {error}.")),
            None => caveats,
        }
    }
}

/// Plans the replay on a local base. Unlike a restore, also relates it to an earlier backup, which
/// may belong to another lineage.
async fn plan_and_relate(
    resolver: &Resolver<'_>,
    selection: ReplayBaseSelection,
    backups: Option<&NewestBackups>,
) -> Result<ReplayPlan, Error> {
    let plan = ReplayPlan::new(selection, backups, &resolver.scratch, &resolver.progress);
    let (mut plan, replay) = Box::pin(plan).await?;
    if let Some(backups) = backups.filter(|_| plan.relation.is_none()) {
        plan.relation = Some(backups.relate_to(replay).await?.1);
    }
    Ok(plan)
}

fn describe_replay(plan: &ReplayPlan) -> String {
    let salvage = &plan.salvage;
    let loss = match notices::describe_lost_writes(salvage) {
        Some(loss) => loss,
        None if !notices::is_replay_lossless(salvage) => {
            "The database is damaged, so some writes may be missing.".to_owned()
        }
        None if plan.is_uncertain => {
            "The replay reaches the end of the WAL, but the effect of some entries is uncertain."
                .to_owned()
        }
        None => "No write that reached this member's WAL is lost.".to_owned(),
    };
    let source = match salvage.base {
        SalvageBase::Empty => "the WAL alone".to_owned(),
        base => format!("{} and the WAL", notices::replay_base_name(base)),
    };
    format!("This recovers revision {} from {source}. {loss}", salvage.revision)
}
