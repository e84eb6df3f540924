//! Builds the notices that describe the recovered, uncertain and lost data of a salvage.

use std::collections::BTreeSet;

use etcdr_restore_engine::salvage::ReadableRecords;
use etcdr_schemas::lineage::Relation;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{RejectedBase, RevisionRange, Salvage, SalvageBase, StopReason};
use etcdr_schemas::{Notice, NoticeKind, Revision, Subcommand, message};

use super::base_selection::ReplayBaseSelection;
use crate::Error;

/// The advice for a directory in which etcd can apply more entries than a restore.
pub(crate) const START_ETCD_ADVICE: &str = "To keep those writes, start etcd on the original data \
    directory instead. If the cluster has permanently lost its quorum, copy the directory first, \
    and start etcd once with --force-new-cluster.";

fn format_entry_count(count: u64) -> String {
    if count == 1 { "1 WAL entry".to_owned() } else { format!("{count} WAL entries") }
}

/// Returns the notices for a WAL replay: the base, the replayed entries, any loss, and the
/// assumptions.
pub(super) fn wal_replay_notices(
    salvage: &Salvage,
    selection: &ReplayBaseSelection,
) -> Vec<Notice> {
    let wal = &selection.wal_survey;
    let is_uncertain = is_uncertain(selection);
    let mut notices = Vec::from_iter(replay_base_warning(salvage, is_uncertain));

    let replayed = salvage.last_index.0 - salvage.base_index.0;
    if replayed > 0 {
        notices.push(NoticeKind::SalvageReplayed.with(format!(
            "Replayed {}, from revision {} to {}.",
            format_entry_count(replayed),
            salvage.base_revision,
            salvage.revision
        )));
    }
    if salvage.uncommitted_entries > 0 {
        notices.push(NoticeKind::SalvageUncommitted.with(format!(
            "The last {} may be uncommitted. Such entries are included because etcd may have \
             acknowledged them.",
            format_entry_count(salvage.uncommitted_entries)
        )));
    }

    match (describe_lost_writes(salvage), wal.first_damage()) {
        (Some(loss), None) if etcd_replays_more(salvage) => {
            notices.push(NoticeKind::SalvageStopped.with(format!("{loss} {START_ETCD_ADVICE}")));
        }
        (Some(loss), _) => notices.push(NoticeKind::SalvageStopped.with(loss)),
        (None, Some(damage)) => notices.push(NoticeKind::SalvageWalDamaged.with(format!(
            "The WAL is damaged, but only in a part that is not needed: {}. Check the disk.",
            damage.message
        ))),
        (None, None) => {}
    }

    if selection.tails.is_undecided() {
        notices.push(NoticeKind::SalvageForcedNewCluster.with(format!(
            "etcd was started with --force-new-cluster, which discarded the last WAL entries. \
             Neither the database nor a backup shows whether etcd had already applied them. The \
             result {} discarded entries. If that is wrong, later revisions are shifted and later \
             transactions may be missing. If you can, use a snapshot from after that start.",
            if selection.tails.includes_discarded(wal, salvage) { "includes" } else { "omits the" }
        )));
    }
    let assumptions = describe_assumptions(salvage, selection).into_iter();
    notices.extend(assumptions.map(|text| NoticeKind::SalvageAssumed.with(text)));
    notices
}

/// Returns `true` if the replay stopped at an entry that etcd applies when it starts on the intact
/// database.
pub fn etcd_replays_more(salvage: &Salvage) -> bool {
    is_intact_database(salvage)
        && salvage.stop.as_ref().is_some_and(|stop| stop.reason == StopReason::NotReproducible)
}

/// Returns `true` if the base is the member's database, and nothing was found wrong with it.
pub fn is_intact_database(salvage: &Salvage) -> bool {
    salvage.base == SalvageBase::Database
        && salvage.rejected_bases.iter().all(|it| it.base != salvage.base)
}

/// Returns `true` if the WAL has entries whose effect on the result could not be established.
pub(super) fn is_uncertain(selection: &ReplayBaseSelection) -> bool {
    selection.tails.is_undecided()
        || selection.comparison.as_ref().is_some_and(|it| it.undecided_requests > 0)
}

/// Describes the parts of the base for which the WAL has no evidence.
fn describe_assumptions(salvage: &Salvage, selection: &ReplayBaseSelection) -> Vec<String> {
    if salvage.base == SalvageBase::Empty {
        let text = "The WAL starts at entry 1, so the cluster is assumed to have started empty. \
                    If its first member started on a copied database, those keys are missing.";
        return vec![text.to_owned()];
    }
    let Some(comparison) = &selection.comparison else { return Vec::new() };

    // A snapshot has a checksum, and a missing WAL has its own warning.
    let is_relevant =
        salvage.base != SalvageBase::Snapshot && selection.wal_survey.position().is_some();
    let unchecked = comparison.unchecked_revision.filter(|_| is_relevant).map(|revision| {
        format!(
            "The WAL does not go back far enough to confirm the records up to revision \
             {revision}. They are assumed to be correct."
        )
    });
    let undecided = (comparison.undecided_requests > 0).then(|| {
        format!(
            "The outcome of {} before entry {} cannot be reconstructed. The stored records are \
             assumed to reflect that outcome.",
            counted(comparison.undecided_requests, "request"),
            salvage.base_index.0 + 1
        )
    });
    unchecked.into_iter().chain(undecided).collect()
}

/// Describes the writes that a replay does not recover. Returns `None` if nothing can be missing.
pub(super) fn describe_lost_writes(salvage: &Salvage) -> Option<String> {
    let stop = salvage.stop.as_ref().map(|stop| {
        let remainder = match stop.entries_left {
            0 => "Any later writes are lost".to_owned(),
            1 => "At least 1 later WAL entry was not replayed".to_owned(),
            count => format!("At least {count} later WAL entries were not replayed"),
        };
        format!(
            "The WAL replay stops after entry {} (revision {}): {}. {remainder}.",
            salvage.last_index.0, salvage.revision, stop.message
        )
    });
    let lost_revisions = (!salvage.lost_revisions.is_empty()).then(|| {
        let revisions = format_revision_ranges(&salvage.lost_revisions);
        if salvage.base == SalvageBase::Empty {
            return format!(
                "The replay never reaches revisions {revisions}, which the WAL or the corrupt \
                 database names, so keys are missing. Restore a snapshot if there is one. To \
                 recover any readable records from the database, pass --allow-data-loss."
            );
        }
        format!(
            "Revisions {revisions} exist only in the corrupt database. To recover the readable \
             records from that database, pass --allow-data-loss."
        )
    });
    [stop, lost_revisions]
        .into_iter()
        .flatten()
        .reduce(|stop, lost_revisions| format!("{stop} {lost_revisions}"))
}

/// Returns a warning if the base is neither the member's intact database nor a snapshot.
fn replay_base_warning(salvage: &Salvage, is_uncertain: bool) -> Option<Notice> {
    // The warning already names the database, so its reason needs no label.
    let cause =
        format_rejection_reasons(&salvage.rejected_bases, |base| base != SalvageBase::Database);
    let is_rejected = |base| salvage.rejected_bases.iter().any(|rejected| rejected.base == base);
    let problem = match salvage.base {
        SalvageBase::Snapshot => return None,
        SalvageBase::Database if !is_rejected(SalvageBase::Database) => return None,
        SalvageBase::Database => {
            "The database is damaged, but etcdr uses it because no other source recovers as much \
             data."
                .to_owned()
        }
        SalvageBase::DatabaseWithoutFreelist => {
            "The database is corrupt, so it is rebuilt from its records and the WAL. Its freelist \
             is not used."
                .to_owned()
        }
        SalvageBase::Empty => {
            "The database is corrupt or unusable, so it is rebuilt from the WAL alone.".to_owned()
        }
        base if is_rejected(SalvageBase::Database) => format!(
            "The database is corrupt or unusable, so it is rebuilt from {} and the WAL.",
            replay_base_name(base)
        ),
        base => {
            format!(
                "The database is outdated, so it is rebuilt from {} and the WAL.",
                replay_base_name(base)
            )
        }
    };

    let outcome = if salvage.revision <= Revision::FIRST {
        " The result has no keys. If `etcdctl backup` wrote the directory, it left out v3 data."
    } else if is_replay_lossless(salvage) && !is_uncertain {
        " No write in this member's WAL was lost."
    } else {
        ""
    };
    let cause = if cause.is_empty() { cause } else { format!(" Cause: {cause}.") };
    Some(NoticeKind::SalvageBase.with(format!("{problem}{outcome}{cause}")))
}

/// Returns `true` if the replay recovered every write in the WAL. A base that is used despite its
/// rejection may itself lack writes.
pub(super) fn is_replay_lossless(salvage: &Salvage) -> bool {
    let is_base_rejected =
        salvage.rejected_bases.iter().any(|rejected| rejected.base == salvage.base);
    describe_lost_writes(salvage).is_none() && !is_base_rejected
}

/// Returns the notices for a restore that keeps only the readable records of a corrupt database.
pub(crate) fn readable_records_notices(
    salvage: &Salvage,
    records: &ReadableRecords,
) -> Vec<Notice> {
    let mut text = format!(
        "Only the readable records of the corrupt database are restored, up to revision {}. Keys \
         may be missing, deleted or outdated objects may reappear, and a value on a damaged page \
         may be wrong.",
        records.revision
    );
    if !records.lost_revisions.is_empty() {
        text += &format!(
            " Lost or incomplete revisions: {}.",
            format_revision_ranges(&records.lost_revisions)
        );
    }
    if records.is_end_lost {
        text += &format!(" Any revisions after {} are lost.", records.revision);
    }
    if !records.lost_buckets.is_empty() {
        text += &format!(
            " Lost or incomplete buckets: {}. Check the leases, users and roles, and whether \
             authentication is enabled.",
            records.lost_buckets.join(", ")
        );
    }

    let stop = salvage.stop.as_ref().filter(|stop| stop.entries_left > 0).map(|stop| {
        let text =
            format!("Up to {} WAL entries were not replayed: {}.", stop.entries_left, stop.message);
        NoticeKind::SalvageStopped.with(text)
    });
    [NoticeKind::SalvageDataLoss.with(text)].into_iter().chain(stop).collect()
}

/// Returns a notice that the backup `name` has a higher revision than the salvaged data.
pub(crate) fn higher_backup_notice(
    (name, backup): (&str, Revision),
    restored: Revision,
    relation: Relation,
) -> Notice {
    let (kind, comparison) = match relation {
        Relation::Continues => (
            NoticeKind::SalvageBackupNewer,
            format!("but the backups reach revision {backup}. To keep the later writes"),
        ),
        Relation::Diverged | Relation::Unrelated => (
            NoticeKind::RevisionWentBack,
            format!(
                "and the newest backup, at revision {backup}, belongs to another lineage. Each has \
                 data that the other lacks. To restore the backup"
            ),
        ),
        _ => (
            NoticeKind::SalvageBackupNewer,
            format!(
                "but the backups reach revision {backup}. It is unknown whether they contain this \
                 member's writes, because they may predate a rollback. To restore the backup"
            ),
        ),
    };
    kind.with(message![
        format!("This member's data ends at revision {restored}, {comparison}, run "),
        Subcommand::Restore.command().value(name).args(["--data-dir", "NEW-DIR"]),
        " instead."
    ])
}

/// Returns a notice that `error` prevented the comparison with the backups.
pub(crate) fn unchecked_backups_notice(error: &Error) -> Notice {
    NoticeKind::SalvageBackupsUnchecked
        .with(format!("Cannot check whether the backups have later writes: {error}"))
}

/// Formats the rejected bases with their reasons. Bases in the same file can have the same reason,
/// which is listed only once.
pub(crate) fn format_rejected_bases(rejected: &[RejectedBase]) -> String {
    format_rejection_reasons(rejected, |_| true)
}

/// Joins the distinct reasons, labeling each with its base if `needs_label` returns `true`.
fn format_rejection_reasons(
    rejected: &[RejectedBase],
    needs_label: fn(SalvageBase) -> bool,
) -> String {
    let mut seen = BTreeSet::new();
    let distinct = rejected.iter().filter(|base| seen.insert(&base.reason));
    let reasons = distinct.map(|RejectedBase { base, reason }| {
        if needs_label(*base) {
            format!("{}: {reason}", replay_base_name(*base))
        } else {
            reason.clone()
        }
    });
    reasons.collect::<Vec<_>>().join("; ")
}

/// Returns the name of a base for use in messages.
pub(super) const fn replay_base_name(base: SalvageBase) -> &'static str {
    match base {
        SalvageBase::Database => "the database",
        SalvageBase::DatabaseWithoutFreelist => "the database without its freelist",
        SalvageBase::SnapDb => "a *.snap.db file from the leader",
        SalvageBase::OlderMetaPage => "the older meta page",
        SalvageBase::Empty => "an empty database",
        SalvageBase::Snapshot => "a snapshot",
        SalvageBase::ReadableRecords => "the readable records",
    }
}

fn format_revision_ranges(ranges: &[RevisionRange]) -> String {
    let text = |RevisionRange { first, last }: &RevisionRange| {
        if first == last { first.to_string() } else { format!("{first} to {last}") }
    };
    ranges.iter().map(text).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::RaftIndex;
    use etcdr_schemas::report::{ReplayStop, StopReason};

    use super::*;

    #[test]
    fn only_complete_replay_on_intact_base_is_reported_as_lossless() {
        let complete = Salvage {
            base: SalvageBase::Empty,
            base_index: RaftIndex(0),
            base_revision: Revision(1),
            last_index: RaftIndex(9),
            revision: Revision(5),
            uncommitted_entries: 0,
            stop: None,
            lost_revisions: Vec::new(),
            rejected_bases: vec![RejectedBase {
                base: SalvageBase::Database,
                reason: "bad page".to_owned(),
            }],
        };
        let stop = ReplayStop {
            reason: StopReason::Mismatch,
            message: "mismatch".to_owned(),
            entries_left: 0,
        };
        let lost_revisions = vec![RevisionRange { first: Revision(6), last: Revision(7) }];
        let cases = [
            (Salvage { stop: Some(stop), ..complete.clone() }, false),
            (Salvage { lost_revisions, ..complete.clone() }, false),
            (Salvage { base: SalvageBase::Database, ..complete.clone() }, false),
            (complete, true),
        ];

        for (salvage, is_lossless) in cases {
            let text = replay_base_warning(&salvage, false).unwrap().text;
            assert_eq!(
                text.to_string().contains("No write in this member's WAL"),
                is_lossless,
                "{text}"
            );
            assert!(text.to_string().ends_with("bad page."), "{text}");
        }
    }
}
