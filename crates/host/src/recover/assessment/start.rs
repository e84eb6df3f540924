//! Decides whether etcd may be started on this host's data, without side effects.

use etcdr_platform::etcd_log::shows_lost_entries;
use etcdr_recovery::restore::revision::was_restored_after_revision;
use etcdr_schemas::Revision;

use super::faults::Fault;
use crate::recover::host::local::LocalDatabase;
use crate::recover::probe::facts::RecoveryFacts;

/// Whether etcd may run on this host's data. Starting it could revive an old cluster next to a
/// restored one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StartCheck {
    Safe,
    /// Nothing speaks against it, but the data cannot be compared with the backups.
    Unverified,
    /// A recovery has stopped this host or another one.
    Held,
    /// The backups come from a cluster that was restored after this data was written.
    LaterRestore,
    /// The named member is in another etcd cluster.
    OtherCluster(String),
    /// The named member has this cluster's ID but not its data, so the two would mix their logs.
    OtherData(String),
    /// The data directory is not that of a current member.
    NotAMember,
    /// etcd would leave its cluster, and start one of its own.
    ForceNewCluster,
    /// The backups have writes that this data lacks.
    Behind,
    /// The member has acknowledged Raft entries that this data lacks.
    LogBehind,
}

impl StartCheck {
    /// Returns `true` if starting etcd may be advised.
    pub(crate) const fn allows_start(&self) -> bool {
        matches!(self, Self::Safe | Self::Unverified)
    }

    /// Returns the reason why etcd must not be started, if there is one.
    pub(crate) fn describe_objection(&self) -> Option<String> {
        Some(match self {
            Self::Safe | Self::Unverified => return None,
            Self::Held => "a recovery has stopped a member".to_owned(),
            Self::LaterRestore => "the backups show that the cluster was restored".to_owned(),
            Self::OtherCluster(name) => format!("{name} is in another etcd cluster"),
            Self::OtherData(name) => {
                format!("{name} is running with other data. If it started empty, stop it first")
            }
            Self::NotAMember => "its data is not that of a current member".to_owned(),
            Self::ForceNewCluster => "force-new-cluster would split the cluster".to_owned(),
            Self::LogBehind => {
                "it has lost writes that it acknowledged, so it must rejoin".to_owned()
            }
            Self::Behind => {
                "the backups have writes that it lacks. Start with a member that has them"
                    .to_owned()
            }
        })
    }

    /// Returns the stable code that identifies this result in reports.
    pub(crate) const fn code(&self) -> &'static str {
        match self {
            Self::Safe => "safe",
            Self::Unverified => "unverified",
            Self::Held => "held",
            Self::LaterRestore => "later_restore",
            Self::OtherCluster(_) => "other_cluster",
            Self::OtherData(_) => "other_data",
            Self::NotAMember => "not_a_member",
            Self::ForceNewCluster => "force_new_cluster",
            Self::Behind => "behind",
            Self::LogBehind => "log_behind",
        }
    }
}

/// Decides whether etcd may run on the data that it would use once `fault` is repaired.
pub(crate) fn check_start(facts: &RecoveryFacts, fault: &Fault) -> StartCheck {
    let has_stopped_peer = facts.peers.iter().any(|peer| {
        !peer.state.is_running() && facts.members_declared_stopped.contains(&peer.member.id)
    });
    // A hold is the first step for moved data, possibly on every host.
    let is_moved = matches!(fault, Fault::DataMoved(_));
    let is_held = facts.is_held || has_stopped_peer;
    if is_held && !is_moved || facts.unfinished_journal().is_some() {
        return StartCheck::Held;
    }

    let check = check_data(facts, fault);
    if check == StartCheck::Safe && has_stopped_peer { StartCheck::Unverified } else { check }
}

/// Like [`check_start`], whether or not a recovery has stopped a member.
pub(crate) fn check_data(facts: &RecoveryFacts, fault: &Fault) -> StartCheck {
    // Data that cannot be read may belong to any cluster.
    if matches!(fault, Fault::NotMounted(_)) {
        let mut serving = facts.peers.iter().filter_map(|peer| peer.state.status_if_serving());
        let is_removed = serving.any(|status| facts.is_excluded_by(status));
        return if is_removed { StartCheck::NotAMember } else { StartCheck::Unverified };
    }

    let is_in_place = !matches!(fault, Fault::DataMoved(_));
    if is_in_place && facts.local_revision().is_none() {
        return StartCheck::NotAMember;
    }
    let data = if is_in_place { facts.database.as_ref() } else { facts.former_database() };
    let (Some(data), Some(member)) = (data, &facts.member) else {
        return StartCheck::NotAMember;
    };
    if data.cluster_id.is_none()
        || data.restorable_revision() <= Some(Revision::FIRST)
        || !data.members.iter().any(|listed| member.is(listed))
    {
        return StartCheck::NotAMember;
    }
    if member.forces_new_cluster() && !facts.peers.is_empty() {
        return StartCheck::ForceNewCluster;
    }

    if has_lost_entries(facts, fault, data) {
        return StartCheck::LogBehind;
    }

    check_against_cluster(facts, data, is_in_place)
}

/// Like [`check_data`], for a data directory whose member's settings are unknown.
pub(crate) fn check_data_of_unknown_member(facts: &RecoveryFacts) -> StartCheck {
    match &facts.database {
        Some(data) if facts.local_revision() > Some(Revision::FIRST) => {
            check_against_cluster(facts, data, true)
        }
        _ => StartCheck::NotAMember,
    }
}

fn check_against_cluster(
    facts: &RecoveryFacts,
    data: &LocalDatabase,
    is_in_place: bool,
) -> StartCheck {
    if let Some(objection) = check_against_peers(facts, data) {
        return objection;
    }
    check_against_backups(facts, data, is_in_place)
}

/// Returns `true` if the member has acknowledged Raft entries that `data` lacks. On that data, it
/// could help to elect a leader without them.
fn has_lost_entries(facts: &RecoveryFacts, fault: &Fault, data: &LocalDatabase) -> bool {
    if let Fault::Exited(error) = fault {
        return shows_lost_entries(error);
    }

    // The member has joined from the other directory, and has not applied its log yet.
    let has_joined = matches!(fault, Fault::DataMoved(_))
        && !facts.peers.is_empty()
        && !facts.serves_wrong_data();
    if has_joined
        && let Some(current) = &facts.database
        && current.cluster_id == data.cluster_id
        && let Some((term, index)) = current.raft_position
        && let Some((old_term, old_index)) = data.raft_position
    {
        return term >= old_term && index > old_index;
    }
    false
}

/// Returns the objection that a responding member raises against `data`, if any.
fn check_against_peers(facts: &RecoveryFacts, data: &LocalDatabase) -> Option<StartCheck> {
    for peer in &facts.peers {
        let Some(status) = peer.state.status() else { continue };
        if Some(status.cluster_id) != data.cluster_id {
            // A host that a recovery gave up has an older cluster, which this one ignores.
            let revision = data.restorable_revision().unwrap_or_default();
            if peer.is_former_member && was_restored_after_revision(revision, status.revision) {
                continue;
            }
            return Some(StartCheck::OtherCluster(peer.member.name.clone()));
        }
        if facts.lacks_backed_up_data(&peer.state) {
            return Some(StartCheck::OtherData(peer.member.name.clone()));
        }
        if peer.state.status_if_serving().is_some() && facts.is_excluded_by(status) {
            return Some(StartCheck::NotAMember);
        }
    }
    None
}

/// Compares `data` with the backups. `is_in_place` means that it is in the data directory.
fn check_against_backups(
    facts: &RecoveryFacts,
    data: &LocalDatabase,
    is_in_place: bool,
) -> StartCheck {
    let mut revision = data.restorable_revision();
    if is_in_place {
        revision = revision.max(facts.local_revision());
    }
    let revision = revision.unwrap_or_default();

    let highest =
        if facts.foreign_backups.is_some() { None } else { facts.backups.highest_revision };
    let saved = facts.backup_revision();
    let is_other_cluster = facts.backups.cluster_id.is_some_and(|id| Some(id) != data.cluster_id);
    if highest.max(saved).is_some_and(|highest| was_restored_after_revision(highest, revision))
        || is_other_cluster && saved > Some(revision)
    {
        return StartCheck::LaterRestore;
    }

    let lacks_writes = facts.backup_splits.iter().any(|split| {
        let [backups, _] = &split.sides;
        is_in_place && split.own_side().is_some() && backups.has_client_writes
    });
    // Raft brings a member up to date if another one has the writes, and etcd does not apply the
    // end of its WAL until it has a quorum.
    let mut responding = facts.peers.iter().filter_map(|peer| peer.state.status());
    let catches_up = responding
        .any(|status| Some(status.cluster_id) == data.cluster_id && Some(status.revision) >= saved);
    let is_running = is_in_place && facts.own_member_state.is_running();

    if lacks_writes || saved > Some(revision) && !catches_up && !is_running {
        StartCheck::Behind
    } else if saved.is_none() && facts.serving_peer().is_none() {
        StartCheck::Unverified
    } else {
        StartCheck::Safe
    }
}
