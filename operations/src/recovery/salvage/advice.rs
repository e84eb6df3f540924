//! Recommends the command that recovers the most data from a data directory.

use etcdr_schemas::lineage::Relation;
use etcdr_schemas::report::{Salvage, SalvageBase};
use etcdr_schemas::{Message, Subcommand, SuggestedCommand, message};

use super::backups::BackupSummary;
use super::member_dir::MemberDir;
use super::{Assessment, notices};
use crate::Error;

const REJOIN_ADVICE: &str =
    "If the cluster still has a quorum, replace this member and let it rejoin.";

/// Returns the recommended command, with a description of the data that it would lose. `can_start`
/// is `true` if etcd can start on the directory as it is.
pub(super) fn recommend_next_step(
    dir: &MemberDir,
    can_start: bool,
    assessment: &Assessment,
    backups: &Result<Option<BackupSummary>, Error>,
) -> Message {
    let mut caveats = Message::default();
    let wal_may_be_elsewhere = !dir.has_separate_wal() && is_wal_missing_or_outdated(assessment);
    if wal_may_be_elsewhere {
        let inspect = Subcommand::Inspect.command().value(dir.path.display());
        caveats = message![
            " The WAL is missing or outdated. If etcd keeps the WAL in another directory, first \
             run ",
            inspect.args(["--wal-dir", "WAL-DIR"]),
            "."
        ];
    }
    if let Err(error) = backups {
        caveats = caveats.then(format!(" The backups could not be checked: {error}."));
    }

    let backups = backups.as_ref().ok().and_then(Option::as_ref);
    let Some((command, outcome)) = best_restore_command(dir, assessment, backups) else {
        let reasons = notices::format_rejected_bases(&assessment.rejected_bases);
        let outcome = format!(
            " The data cannot be recovered from this directory alone ({reasons}). Use another \
             member's data directory, or a snapshot."
        );
        return message![REJOIN_ADVICE, caveats, outcome];
    };

    // Without `--wal-dir`, a restore refuses to replace a database whose WAL may be elsewhere.
    let complete = |command: SuggestedCommand| {
        let mut command = command.args(["--data-dir"]).value(dir.path.display());
        if dir.has_separate_wal() || wal_may_be_elsewhere {
            command = command.args(["--wal-dir"]).value(dir.wal.display());
        }
        command.args(["--replace"])
    };

    let situation = if can_start { "etcd can start on this directory." } else { REJOIN_ADVICE };
    let condition = " If the cluster has permanently lost its quorum, run ";
    let advice = message![situation, caveats, condition, complete(command), ". ", outcome];
    match backups.and_then(|backups| alternative_backup(assessment, backups)) {
        Some((reason, command)) => message![advice, reason, complete(command), "."],
        None => advice,
    }
}

/// Returns the command that restores the newest backup, with its introduction, if that backup may
/// have writes that the directory lacks but is not known to include the directory's writes.
fn alternative_backup(
    assessment: &Assessment,
    backups: &BackupSummary,
) -> Option<(String, SuggestedCommand)> {
    let local = assessment.salvage.as_ref()?;
    let (name, revision) = &backups.newest_recovery_point;
    let relation = if backups.relation.is_break() {
        "belongs to another lineage, so it lacks this directory's latest writes"
    } else if backups.relation == Relation::Unknown && local.revision < *revision {
        "has a higher revision, but it is unknown whether it contains this directory's writes: it \
         may predate a rollback"
    } else {
        return None;
    };

    let reason = format!(
        " The newest backup, at revision {revision}, {relation}. To restore that backup instead, \
         run "
    );
    Some((reason, Subcommand::Restore.command().value(name)))
}

fn is_wal_missing_or_outdated(assessment: &Assessment) -> bool {
    let database_index = assessment.salvage.as_ref().map(|salvage| salvage.base_index);
    assessment.wal.is_none_or(|wal| Some(wal.last_index) < database_index)
}

/// Returns the restore command that recovers the most data and a description of its outcome, or
/// `None` if nothing can be recovered.
fn best_restore_command(
    dir: &MemberDir,
    assessment: &Assessment,
    backups: Option<&BackupSummary>,
) -> Option<(SuggestedCommand, String)> {
    let local = assessment.salvage.as_ref();
    let from_directory = Subcommand::Restore.args(["--file"]).value(dir.path.display());

    // A verified snapshot is a better base than the older meta page or an empty database.
    let replayable = backups.and_then(|backups| backups.replayable_snapshot.as_ref());
    let replayable = replayable.filter(|(_, tail)| {
        local.is_none_or(|local| {
            let is_last_resort =
                matches!(local.base, SalvageBase::OlderMetaPage | SalvageBase::Empty);
            tail.last > local.last_index.0 || tail.last == local.last_index.0 && is_last_resort
        })
    });

    let snapshot_recovers_more = replayable
        .is_some_and(|(_, tail)| local.is_none_or(|local| tail.last > local.last_index.0));
    let continuing =
        backups.filter(|backups| local.is_none() || backups.relation == Relation::Continues);
    let newer_backup =
        continuing.map(|backups| &backups.newest_recovery_point).filter(|(_, revision)| {
            !snapshot_recovers_more && local.is_none_or(|local| local.revision < *revision)
        });

    if let Some((name, revision)) = newer_backup {
        let outcome = format!(
            "This restores the newest backup, at revision {revision}. That backup is newer than \
             anything that can be recovered from this directory. Any later writes are lost."
        );
        return Some((Subcommand::Restore.command().value(name), outcome));
    }
    if let Some((id, tail)) = replayable {
        let loss = match &tail.damage {
            Some(damage) => format!("Any later writes are lost: {}.", damage.message),
            None => "That is the last entry in this member's WAL.".to_owned(),
        };
        let outcome = format!(
            "This replays the WAL on top of that snapshot, up to entry {}. {loss}",
            tail.last
        );
        let command = Subcommand::Restore.command().value(id).args(["--replay"]);
        return Some((command.value(dir.wal.display()), outcome));
    }
    if let Some(local) = local {
        let command = match dir.has_separate_wal().then(|| dir.wal.display()) {
            Some(wal) => from_directory.args(["--replay"]).value(wal),
            None => from_directory,
        };
        return Some((command, describe_local_recovery(local)));
    }

    let revision = assessment.newest_readable_revision?;
    let outcome = format!(
        "This keeps the readable records, up to revision {revision}. Keys may be missing, and \
         deleted or outdated objects may reappear. If you can, use another member's data \
         directory or a snapshot instead."
    );
    Some((from_directory.args(["--allow-data-loss"]), outcome))
}

fn describe_local_recovery(salvage: &Salvage) -> String {
    let loss = if notices::is_replay_lossless(salvage) {
        "No write that reached this member's WAL is lost.".to_owned()
    } else {
        notices::describe_lost_writes(salvage)
            .unwrap_or_else(|| "The database is damaged, so some writes may be missing.".to_owned())
    };
    let source = match salvage.base {
        SalvageBase::Empty => "the WAL alone".to_owned(),
        base => format!("{} and the WAL", notices::replay_base_name(base)),
    };
    format!("This recovers revision {} from {source}. {loss}", salvage.revision)
}
