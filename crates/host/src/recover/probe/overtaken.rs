//! Decides whether the cluster has overtaken an interrupted recovery, without side effects.
//!
//! The operator agreed to discard the writes that existed when the recovery started. If someone has
//! started etcd since, on the same data or on other data, resuming would discard others.

use etcdr_schemas::{Revision, Term};

use super::facts::{ClusterFacts, JournalState};
use crate::recover::host::journal::{Journal, Origin};
use crate::recover::host::local::{LocalDatabase, WalReplayState};
use crate::recover::request::Action;

/// The Raft term of restored data on which etcd has never run.
const RESTORE_TERM: Term = Term(1);

/// Determines whether an interrupted recovery would still replace the data, and whether it may.
pub(super) fn find_journal_state(action: &Action, facts: &ClusterFacts) -> JournalState {
    let Some(journal) = &facts.journal else { return JournalState::Settled };
    if !journal.awaits_replacement(&facts.data_dir) {
        return JournalState::Settled;
    }
    let Some(reason) = find_overtaking(action, facts, journal) else {
        return JournalState::Pending;
    };

    let holds_api_server =
        facts.member.as_ref().is_some_and(|member| member.platform.is_api_server_held());
    JournalState::Abandoned { reason, holds_api_server }
}

/// Returns the reason to abandon a `journal` that has not replaced the data yet, if there is one.
pub(crate) fn find_overtaking(
    action: &Action,
    facts: &ClusterFacts,
    journal: &Journal,
) -> Option<String> {
    if let Some(revision) = revision_if_ever_started(facts) {
        if has_advanced(facts, journal, revision) {
            return Some(format!("this host's member has advanced to revision {revision}"));
        }
        if has_other_data(facts, journal, revision) {
            return Some(format!(
                "this host's member has run on other data, up to revision {revision}"
            ));
        }
    }

    // The cluster that a host joins is expected to advance.
    if matches!(journal.origin, Origin::Cluster(_)) {
        return None;
    }

    let known = journal.highest_revision?.max(journal.own_revision.unwrap_or_default());
    for peer in &facts.peers {
        let Some(status) = peer.state.status() else { continue };
        let revision = status.revision;
        if revision > known {
            return Some(format!("{} has advanced to revision {revision}", peer.member.name));
        }
    }

    let saved = facts.backups.recovery_points.iter().filter_map(|point| point.revision).max();
    if let Some(revision) = saved
        && revision > known
        && !facts.are_backups_from_clone
    {
        return Some(format!("the backups have advanced to revision {revision}"));
    }

    // A command that names its source again accepts what cannot be read.
    if *action != Action::Recover {
        return None;
    }
    let local = facts.database.iter().flat_map(|data| &data.skipped);
    let unreadable = local
        .chain(&facts.backups.skipped)
        .find(|skipped| skipped.is_unreadable() && skipped.may_be_newer_than(Some(known)))?;
    Some(format!("{} cannot be checked for later writes", unreadable.entry.name))
}

/// Returns `true` unless the stopped member's `data` is known to end where the `journal` records.
pub(crate) fn may_have_later_writes(data: &LocalDatabase, journal: &Journal) -> bool {
    data.highest_revision() > journal.own_revision
        || data.has_unreadable_part()
        || data.wal == WalReplayState::Locked
}

/// Returns the revision of this host's member, unless etcd has never run on its data.
fn revision_if_ever_started(facts: &ClusterFacts) -> Option<Revision> {
    // The recovery may have been killed between the restore and its receipt.
    if let Some(data) = &facts.database
        && let Some((term, _)) = data.raft_position
        && term == RESTORE_TERM
        && !facts.own_member_state.is_running()
    {
        return None;
    }
    facts.own_highest_revision()
}

/// Returns `true` if this host's member, which is at `revision`, has gone on since the stop.
fn has_advanced(facts: &ClusterFacts, journal: &Journal, revision: Revision) -> bool {
    match journal.own_revision.or(journal.highest_revision) {
        Some(at_stop) => revision > at_stop,
        // With its manifest parked, etcd has not been started again, but has yet to stop.
        None => facts.own_member_state.status_if_serving().is_some() && !facts.is_held,
    }
}

/// Returns `true` if this host's data has been replaced, as by `etcdctl snapshot restore`. Its
/// `revision` then says nothing about new writes, unless the database is empty.
fn has_other_data(facts: &ClusterFacts, journal: &Journal, revision: Revision) -> bool {
    let Some(data) = &facts.database else { return false };
    if revision <= Revision::FIRST {
        return false;
    }

    if let Some(recorded) = journal.directory_birth
        && let Some(current) = data.directory_birth
        && recorded != current
    {
        return true;
    }

    // A database file can lag behind its WAL, so it does not prove that the revision went back.
    let is_revision_exact = facts.own_member_state.status_if_serving().is_some()
        || data.wal_replay_summary().is_some() && data.skipped.is_empty();
    is_revision_exact && Some(revision) < journal.own_revision
}
