//! Says what is wrong with the cluster and this host, and why, without side effects.

pub(super) mod faults;
pub(super) mod start;

use etcdr_node::TlsFault;
use etcdr_recovery::restore::members::{MemberState, MemberStatus, Peer};
use etcdr_schemas::Revision;
use etcdr_schemas::lineage::{BreakKind, relate};

use self::faults::{Fault, find_fault};
use self::start::{StartCheck, check_start};
use super::probe::facts::RecoveryFacts;
use super::probe::split::Split;

/// The result of examining the facts. A run has exactly one.
#[derive(Debug, Clone)]
pub(crate) struct Assessment {
    /// The problem that must be fixed first.
    pub(crate) problem: Problem,
    /// The same, once any move that the facts propose is part of the request.
    pub(crate) after_move: Problem,
    /// The state of the members, whatever problems this host has.
    pub(crate) members: Problem,
    /// The reason why this host's etcd does not serve, unless its data or the problem explains it.
    pub(crate) cause: Option<Cause>,
}

/// A fault, and whether etcd may run on this host's data once that is repaired.
#[derive(Debug, Clone)]
pub(crate) struct Cause {
    pub(crate) fault: Fault,
    pub(crate) start: StartCheck,
}

/// The diagnosis of the cluster and this host. Of several problems, it is the one to fix first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Problem {
    // The cluster is serving, and so is this host's member.
    /// No problem was found.
    Healthy,
    /// The backups show that objects were deleted.
    ObjectsDeleted,
    /// Another member is down or serves different data.
    PeerDown,
    /// Hosts that a recovery excluded from the cluster are still running with their old data.
    StalePeers,
    /// etcd has raised a NOSPACE alarm.
    NoSpace,
    /// etcd has raised a CORRUPT alarm.
    CorruptAlarm,

    // The cluster is serving without this host's member.
    /// This member is not serving, but another member is.
    MemberLost,
    /// This host belongs to a cluster that a recovery replaced.
    Replaced,
    /// `etcdr recover` stopped this host, but has not replaced its data.
    Stopped,

    // The cluster must be restored.
    /// No member is serving.
    QuorumLost,
    /// The only serving member lost its data and started a new cluster.
    EmptyCluster,

    // No member is known to be serving the current data, but a restore on this host could do harm.
    /// A member serves this cluster's data, but was rolled back or has split off.
    Behind,
    /// This host's member serves a different cluster than the one in the backups.
    OtherCluster,
    /// Another member has newer data than this host.
    PeerIsNewer,
    /// A member is running, but cannot be queried.
    PeersUnqueryable,
    /// The change archive is still growing, so the cluster is serving elsewhere.
    ArchiveAdvancing,

    // The host itself needs attention.
    /// This host has no member, and its API server uses an etcd on other hosts.
    EtcdElsewhere,
    /// This host has the copy that a rehearsal has restored.
    Rehearsal,
    /// The snapshots contain host files of other kubeadm hosts, but none of this host.
    NoSavedFiles,
    /// Host files are missing, and can be restored from a snapshot.
    FilesLost,
    /// Host files are missing, and no snapshot contains them.
    FilesMissing,
    /// This host's CAs or server token differ from the saved ones.
    OtherAuthorities,
    /// The program that starts etcd, such as the kubelet, is not running.
    ManagerStopped,
    /// Certificates on this host have expired.
    CertificatesExpired,
    /// The disk that contains the data directory is full.
    DiskFull,

    // Findings that are more specific than the state of the cluster.
    /// etcd is healthy, but this host's API server is not ready.
    ApiServerDown,
    /// This host's member started moments ago on intact data, and is not serving yet.
    MemberStarting,
    /// etcd's settings or its member list have an IP address that this host does not have.
    AddressChanged,
    /// The unit has default settings, which keep the saved ones from being restored.
    SettingsDiffer,
}

impl Problem {
    /// Returns the stable code that identifies this problem in reports.
    pub(crate) const fn code(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::ObjectsDeleted => "objects_deleted",
            Self::PeerDown => "peer_down",
            Self::StalePeers => "stale_peers",
            Self::NoSpace => "no_space",
            Self::CorruptAlarm => "corrupt_alarm",
            Self::MemberLost => "member_lost",
            Self::Replaced => "replaced",
            Self::Stopped => "stopped",
            Self::QuorumLost => "quorum_lost",
            Self::EmptyCluster => "empty_cluster",
            Self::Behind => "behind",
            Self::OtherCluster => "other_cluster",
            Self::PeerIsNewer => "peer_is_newer",
            Self::PeersUnqueryable => "peers_unqueryable",
            Self::ArchiveAdvancing => "archive_advancing",
            Self::EtcdElsewhere => "etcd_elsewhere",
            Self::Rehearsal => "rehearsal",
            Self::NoSavedFiles => "no_saved_files",
            Self::FilesLost => "files_lost",
            Self::FilesMissing => "files_missing",
            Self::OtherAuthorities => "other_authorities",
            Self::ManagerStopped => "kubelet_stopped",
            Self::CertificatesExpired => "certificates_expired",
            Self::DiskFull => "disk_full",
            Self::ApiServerDown => "api_server_down",
            Self::MemberStarting => "member_starting",
            Self::AddressChanged => "address_changed",
            Self::SettingsDiffer => "settings_differ",
        }
    }

    /// Returns `true` if a restore is the remedy.
    pub(crate) const fn needs_restore(self) -> bool {
        matches!(self, Self::QuorumLost | Self::EmptyCluster)
    }

    /// Returns `true` if a fault on this host may be the reason for the problem.
    const fn may_have_cause(self) -> bool {
        match self {
            Self::QuorumLost
            | Self::EmptyCluster
            | Self::MemberLost
            | Self::MemberStarting
            | Self::PeerIsNewer
            | Self::PeersUnqueryable
            | Self::ArchiveAdvancing
            | Self::ManagerStopped
            | Self::CertificatesExpired
            | Self::DiskFull => true,
            Self::Healthy
            | Self::ObjectsDeleted
            | Self::PeerDown
            | Self::StalePeers
            | Self::NoSpace
            | Self::CorruptAlarm
            | Self::Replaced
            | Self::Stopped
            | Self::Behind
            | Self::OtherCluster
            | Self::EtcdElsewhere
            | Self::Rehearsal
            | Self::NoSavedFiles
            | Self::FilesLost
            | Self::FilesMissing
            | Self::OtherAuthorities
            | Self::ApiServerDown
            | Self::AddressChanged
            | Self::SettingsDiffer => false,
        }
    }
}

impl Cause {
    pub(crate) fn new(facts: &RecoveryFacts, fault: Fault) -> Self {
        Self { start: check_start(facts, &fault), fault }
    }

    /// Returns `true` if `problem` is this very fault, so that its fix leaves nothing to advise.
    pub(crate) const fn solves(&self, problem: Problem) -> bool {
        self.start.allows_start()
            && matches!(
                (problem, &self.fault),
                (Problem::ManagerStopped, Fault::CannotStart(_))
                    | (Problem::CertificatesExpired, Fault::CertificatesExpired(_))
                    | (Problem::DiskFull, Fault::DiskFull)
                    | (Problem::MemberStarting, Fault::Starting(_))
            )
    }
}

pub(crate) fn assess(facts: &RecoveryFacts) -> Assessment {
    let members = diagnose_members(facts);
    // Check this first, because the API server of a replaced host may be serving stale data.
    let cluster = if is_own_cluster_replaced(facts) {
        Problem::Replaced
    } else {
        diagnose_host(facts).unwrap_or(members)
    };

    let after_move = specify(facts, cluster);
    let problem = match &facts.proposal {
        None => after_move,
        Some(_) if after_move == Problem::SettingsDiffer => after_move,
        Some(proposal) if proposal.is_bare => Problem::NoSavedFiles,
        Some(_) => Problem::AddressChanged,
    };
    Assessment { problem, after_move, members, cause: find_cause(facts, problem) }
}

fn find_cause(facts: &RecoveryFacts, problem: Problem) -> Option<Cause> {
    if !problem.may_have_cause() {
        return None;
    }
    let fault = find_fault(facts)?;
    // The problem already explains why etcd does not serve.
    if problem == Problem::MemberStarting && fault == Fault::Unknown {
        return None;
    }
    Some(Cause::new(facts, fault))
}

/// Returns a finding that is more specific than the state of the `cluster`, or else that state.
fn specify(facts: &RecoveryFacts, cluster: Problem) -> Problem {
    let is_etcd_healthy = matches!(cluster, Problem::Healthy | Problem::ObjectsDeleted);
    if cluster == Problem::Rehearsal {
        cluster
    } else if !facts.host_health.default_settings.is_empty() {
        Problem::SettingsDiffer
    } else if facts.host_health.lost_address.is_some() && !facts.own_member_state.is_running() {
        Problem::AddressChanged
    } else if cluster == Problem::MemberLost && facts.is_own_member_starting {
        Problem::MemberStarting
    } else if is_etcd_healthy && facts.has_api_server_problem() {
        Problem::ApiServerDown
    } else {
        cluster
    }
}

fn diagnose_members(facts: &RecoveryFacts) -> Problem {
    if let Some(own_status) = facts.own_status_if_serving() {
        return diagnose_serving_cluster(facts, own_status);
    }
    if facts.serving_peer().is_some() {
        if facts.is_stopped_with_original_data && has_usable_data(facts) {
            return Problem::Stopped;
        }
        return Problem::MemberLost;
    }
    if let Some(problem) = diagnose_new_lineage(facts) {
        return problem;
    }
    diagnose_outage(facts)
}

/// Returns `true` if a peer serves an etcd cluster that took over from this host's.
fn is_own_cluster_replaced(facts: &RecoveryFacts) -> bool {
    if facts.own_status_if_serving().is_none() && facts.local_revision().is_none() {
        return false;
    }
    let Some(own) = facts.own_state() else { return false };
    let Some((peer, _)) = facts.serving_peer() else { return false };
    let Some(peer) = peer.state.lineage_state() else { return false };

    let kind = relate(&own, &peer).break_kind(&own, &peer);
    peer.is_other_cluster(&own) && kind.is_some_and(|kind| !kind.is_loss())
}

/// Returns `true` if this host's member could rejoin its cluster with its existing data.
fn has_usable_data(facts: &RecoveryFacts) -> bool {
    facts.local_revision().is_some() && !facts.serves_wrong_data()
}

/// Returns the most urgent problem of the host itself, or `None` if there is none.
fn diagnose_host(facts: &RecoveryFacts) -> Option<Problem> {
    let health = &facts.host_health;
    let has_only_shared_files =
        facts.backups.host_files.as_ref().is_some_and(|saved| saved.is_from_other_host);
    // Without usable data, the host needs a restore or a join. Both also restore the host files and
    // start what runs etcd. An operator needs the files earlier, to create and stop that.
    let are_files_the_cause = has_usable_data(facts) && facts.moving().is_none()
        || !health.missing_files.is_empty()
        || facts.manual_control().is_some();
    let needs_manager =
        facts.own_member_state.status_if_serving().is_none() && !health.needs_restorable_files;

    if facts.is_rehearsal() && !facts.is_rehearsing() {
        Some(Problem::Rehearsal)
    } else if facts.external_etcd.is_some() {
        Some(Problem::EtcdElsewhere)
    } else if facts.member.is_none() && has_only_shared_files {
        Some(Problem::NoSavedFiles)
    } else if health.lacks_shared_file() {
        Some(Problem::FilesMissing)
    } else if !health.mismatched_ca_files.is_empty() && facts.own_status_if_serving().is_none() {
        Some(Problem::OtherAuthorities)
    } else if health.needs_restorable_files && are_files_the_cause {
        Some(Problem::FilesLost)
    } else if !health.missing_files.is_empty() {
        Some(Problem::FilesMissing)
    } else if health.stopped_manager.is_some() && needs_manager {
        Some(Problem::ManagerStopped)
    } else if !health.expired_certificates.is_empty() {
        Some(Problem::CertificatesExpired)
    } else if health.is_disk_full() {
        Some(Problem::DiskFull)
    } else {
        None
    }
}

/// Diagnoses a cluster in which this host's member serves the current data.
fn diagnose_serving_cluster(facts: &RecoveryFacts, own_status: &MemberStatus) -> Problem {
    if running_former_peers(facts).next().is_some() {
        Problem::StalePeers
    } else if let Some(alarm) = diagnose_alarms(own_status) {
        alarm
    } else if failed_peers(facts).next().is_some() {
        Problem::PeerDown
    } else if facts.foreign_backups.is_some() {
        Problem::OtherCluster
    } else if facts.backups.recent_mass_deletion.is_some() {
        Problem::ObjectsDeleted
    } else {
        Problem::Healthy
    }
}

fn diagnose_alarms(status: &MemberStatus) -> Option<Problem> {
    if status.alarms.iter().any(|alarm| alarm.kind == "CORRUPT") {
        Some(Problem::CorruptAlarm)
    } else if status.alarms.iter().any(|alarm| alarm.kind == "NOSPACE") {
        Some(Problem::NoSpace)
    } else {
        None
    }
}

/// Returns the problem of a cluster that clients use after a loss, if it has one. That cluster may
/// be the right one, so it is repaired whichever side the operator chooses later.
fn diagnose_new_lineage(facts: &RecoveryFacts) -> Option<Problem> {
    if !facts.backup_splits.iter().any(Split::needs_choice) {
        return None;
    }
    if let Some(own) = facts.own_member_state.status_if_serving() {
        return diagnose_alarms(own);
    }
    if facts.serving_peer_after_loss().is_some() {
        return Some(Problem::MemberLost);
    }
    None
}

/// Returns the peers that still run etcd although they are no longer members.
pub(crate) fn running_former_peers(facts: &RecoveryFacts) -> impl Iterator<Item = &Peer> {
    facts.peers.iter().filter(|peer| peer.is_former_member && peer.state.is_running())
}

/// Returns the members that are down, or that serve different data than this host.
pub(crate) fn failed_peers(facts: &RecoveryFacts) -> impl Iterator<Item = &Peer> {
    facts.current_peers().filter(|peer| match &peer.state {
        MemberState::Serving(status) => {
            facts.lacks_backed_up_data(&peer.state) || facts.is_excluded_by(status)
        }
        // Every server that has the cluster's token also has its CAs.
        MemberState::Unqueryable(reason) => {
            facts.tokens().is_some() && reason.contains(&TlsFault::UnknownIssuer.to_string())
        }
        MemberState::NoQuorum(_)
        | MemberState::NoLogin(_)
        | MemberState::NotReady
        | MemberState::ConnectionRefused
        | MemberState::Unreachable => true,
    })
}

/// Returns the responding peer with the highest revision, if that revision is higher than any that
/// this host can restore. The peer does not need to have quorum.
pub(crate) fn peer_with_newer_data(facts: &RecoveryFacts) -> Option<(&Peer, Revision)> {
    let responding = facts.peers.iter().filter_map(|peer| Some((peer, peer.state.revision()?)));
    let newer = responding.filter(|(peer, revision)| {
        !facts.lacks_backed_up_data(&peer.state)
            && Some(*revision) > facts.max_restorable_revision()
    });
    newer.max_by_key(|(_, revision)| *revision)
}

/// Diagnoses a cluster in which no member is known to be serving the current data.
fn diagnose_outage(facts: &RecoveryFacts) -> Problem {
    if facts.own_member_state.status_if_serving().is_some_and(|own| is_unrelated(facts, own)) {
        Problem::OtherCluster
    } else if facts.member_states().any(|state| serves_this_cluster(facts, state)) {
        Problem::Behind
    } else if facts.member_states().any(|state| matches!(state, MemberState::Unqueryable(_))) {
        Problem::PeersUnqueryable
    } else if facts.is_archive_advancing {
        Problem::ArchiveAdvancing
    } else if peer_with_newer_data(facts).is_some() {
        Problem::PeerIsNewer
    } else if facts.member_states().any(|state| state.status_if_serving().is_some()) {
        Problem::EmptyCluster
    } else {
        Problem::QuorumLost
    }
}

/// Returns `true` if this host's member has nothing to do with the backups.
fn is_unrelated(facts: &RecoveryFacts, own: &MemberStatus) -> bool {
    // A cluster that was started by accident keeps its ID, or at first has a low revision.
    Some(own.cluster_id) != facts.backups.cluster_id
        && facts.backups.loss.is_none()
        && facts.backup_revision().is_some_and(|revision| own.revision >= revision)
}

/// Returns `true` if a member serves data of the cluster to recover, however old that data is.
fn serves_this_cluster(facts: &RecoveryFacts, state: &MemberState) -> bool {
    let Some(status) = state.status_if_serving() else { return false };
    match facts.cluster_uid() {
        Some(uid) => status.cluster_uid.as_deref() == Some(uid),
        None => {
            status.records.matched.is_some()
                && facts.break_from_backups(state) != Some(BreakKind::Reset)
        }
    }
}
