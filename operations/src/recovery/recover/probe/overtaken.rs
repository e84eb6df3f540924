//! Decides whether the cluster has overtaken an interrupted recovery, without side effects.
//!
//! The operator agreed to discard the writes that existed when the recovery started. If someone has
//! started etcd since, resuming would discard others.

use etcdr_schemas::{Revision, Term};

use super::facts::RecoveryFacts;
use crate::recovery::recover::host::journal::{Journal, Origin};
use crate::recovery::recover::request::Action;

/// The Raft term of restored data on which etcd has never run.
const RESTORE_TERM: Term = Term(1);

/// Returns the reason to abandon a `journal` that has not replaced the data yet, if there is one.
pub(crate) fn find_overtaking(
    action: &Action,
    facts: &RecoveryFacts,
    journal: &Journal,
) -> Option<String> {
    if let Some(revision) = own_progress(facts, journal) {
        return Some(format!("this host's member has advanced to revision {revision}"));
    }
    // The cluster that a host joins is expected to advance.
    if matches!(journal.origin, Origin::Cluster(_)) {
        return None;
    }

    let known = journal.highest_revision?.max(journal.own_revision.unwrap_or_default());
    let mut peers =
        facts.peers.iter().filter_map(|peer| Some((peer, peer.state.status()?.revision)));
    if let Some((peer, revision)) = peers.find(|(_, revision)| *revision > known) {
        return Some(format!("{} has advanced to revision {revision}", peer.member.name));
    }
    let saved = facts.backups.recovery_points.iter().filter_map(|point| point.revision).max();
    if let Some(revision) = saved.filter(|saved| *saved > known && !facts.are_backups_from_clone) {
        return Some(format!("the backups have advanced to revision {revision}"));
    }

    // A command that names its source again accepts what cannot be read.
    let local = facts.database.iter().flat_map(|data| &data.skipped);
    let mut skipped = local.chain(&facts.backups.skipped).filter(|_| *action == Action::Recover);
    let unreadable = skipped.find(|it| it.is_unreadable() && it.may_be_newer_than(Some(known)))?;
    Some(format!("{} cannot be checked for later writes", unreadable.entry.name))
}

/// Returns the revision of this host's member if it has accepted writes since the stop.
fn own_progress(facts: &RecoveryFacts, journal: &Journal) -> Option<Revision> {
    // The recovery may have been killed between the restore and its receipt.
    let term = facts.database.as_ref().and_then(|data| data.raft_position).map(|(term, _)| term);
    if term == Some(RESTORE_TERM) && !facts.own_member_state.is_running() {
        return None;
    }

    facts.own_highest_revision().filter(|revision| {
        match journal.own_revision.or(journal.highest_revision) {
            Some(at_stop) => *revision > at_stop,
            // With its manifest parked, etcd has not been started again, but has yet to stop.
            None => {
                facts.own_member_state.status_if_serving().is_some()
                    && !facts.is_etcd_manifest_parked
            }
        }
    })
}
