//! Diagnoses the cluster and this host from the [`RecoveryFacts`], without side effects.

use etcdr_schemas::lineage::{BreakKind, relate};

use super::probe::facts::RecoveryFacts;
use super::probe::members::{MemberState, MemberStatus, Peer};
use crate::kubernetes::kubeadm::is_shared_across_hosts;

/// The diagnosis of the cluster and this host. If several situations apply, the diagnosis is the
/// one that must be fixed first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Situation {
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
    /// This host's member serves a different Kubernetes cluster than the one in the backups.
    OtherCluster,
    /// Another member has newer data than this host.
    PeerIsNewer,
    /// A member is running, but cannot be queried.
    PeersUnqueryable,
    /// The change archive is still growing, so the cluster is serving elsewhere.
    ArchiveAdvancing,

    // The host itself needs attention.
    /// The snapshots contain host files of other kubeadm hosts, but none of this host.
    NoSavedFiles,
    /// Host files are missing, and can be restored from a snapshot.
    FilesLost,
    /// Host files are missing, and no snapshot contains them.
    FilesMissing,
    /// This host's CAs or server token differ from the saved ones.
    OtherAuthorities,
    /// The kubelet is not running.
    KubeletStopped,
    /// Certificates on this host have expired.
    CertificatesExpired,
    /// The disk that contains the data directory is full.
    DiskFull,
}

impl Situation {
    /// Returns the stable code that identifies this situation in reports.
    #[must_use]
    pub const fn code(self) -> &'static str {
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
            Self::NoSavedFiles => "no_saved_files",
            Self::FilesLost => "files_lost",
            Self::FilesMissing => "files_missing",
            Self::OtherAuthorities => "other_authorities",
            Self::KubeletStopped => "kubelet_stopped",
            Self::CertificatesExpired => "certificates_expired",
            Self::DiskFull => "disk_full",
        }
    }

    /// Returns `true` if a restore fixes this situation. Any objection to such a restore only asks
    /// the operator to choose a source.
    #[must_use]
    pub const fn needs_restore(self) -> bool {
        matches!(self, Self::QuorumLost | Self::EmptyCluster)
    }
}

/// The result of a diagnosis: a [`Situation`], or a more specific finding that replaces it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// No more specific finding applies.
    Situation(Situation),
    /// etcd is healthy, but this host's API server is not ready.
    ApiServerDown,
    /// This host's member started moments ago on intact data, and is not serving yet.
    MemberStarting,
    /// etcd is configured to listen on an IP address that this host does not have.
    AddressChanged,
}

impl Verdict {
    /// Returns the stable code that identifies this verdict in reports.
    #[must_use]
    pub const fn code(self) -> &'static str {
        match self {
            Self::Situation(situation) => situation.code(),
            Self::ApiServerDown => "api_server_down",
            Self::MemberStarting => "member_starting",
            Self::AddressChanged => "address_changed",
        }
    }

    /// Returns `true` if a restore is the remedy.
    #[must_use]
    pub const fn needs_restore(self) -> bool {
        matches!(self, Self::Situation(situation) if situation.needs_restore())
    }
}

/// Returns the verdict for a diagnosed situation.
pub(crate) fn refine(facts: &RecoveryFacts, situation: Situation) -> Verdict {
    let is_etcd_healthy = matches!(situation, Situation::Healthy | Situation::ObjectsDeleted);
    if facts.host_health.lost_address.is_some() && !facts.own_member_state.is_running() {
        Verdict::AddressChanged
    } else if situation == Situation::MemberLost && facts.is_own_member_starting {
        Verdict::MemberStarting
    } else if is_etcd_healthy && !facts.api_server_problems.is_empty() {
        Verdict::ApiServerDown
    } else {
        Verdict::Situation(situation)
    }
}

/// Returns the situation that must be fixed first.
pub(crate) fn diagnose(facts: &RecoveryFacts) -> Situation {
    // Check this first, because the API server of a replaced host may be serving stale data.
    if is_own_cluster_replaced(facts) {
        return Situation::Replaced;
    }
    if let Some(problem) = diagnose_host(facts) {
        return problem;
    }

    match (facts.own_status_if_serving(), facts.serving_peer()) {
        (Some(own_status), _) => diagnose_serving_cluster(facts, own_status),
        (None, Some(_)) if facts.is_stopped_with_original_data && has_usable_data(facts) => {
            Situation::Stopped
        }
        (None, Some(_)) => Situation::MemberLost,
        (None, None) => diagnose_new_lineage(facts).unwrap_or_else(|| diagnose_outage(facts)),
    }
}

/// Returns `true` if a peer serves an etcd cluster that took over from this host's.
fn is_own_cluster_replaced(facts: &RecoveryFacts) -> bool {
    let own = facts
        .own_state()
        .filter(|_| facts.own_status_if_serving().is_some() || facts.local_revision().is_some());
    let peer = facts.serving_peer().and_then(|(peer, _)| peer.state.lineage_state());
    own.zip(peer).is_some_and(|(own, peer)| {
        let kind = relate(&own, &peer).break_kind(&own, &peer);
        peer.is_other_cluster(&own) && kind.is_some_and(|kind| !kind.is_loss())
    })
}

/// Returns `true` if this host's member could rejoin its cluster with its existing data.
fn has_usable_data(facts: &RecoveryFacts) -> bool {
    facts.local_revision().is_some() && !facts.serves_wrong_data()
}

/// Returns the most urgent problem of the host itself, or `None` if there is none.
fn diagnose_host(facts: &RecoveryFacts) -> Option<Situation> {
    let health = &facts.host_health;
    let has_only_shared_files =
        facts.backups.host_files.as_ref().is_some_and(|saved| saved.is_from_other_host);
    // Without usable data, the host needs a restore or a join. Both also restore the host files and
    // start the kubelet.
    let are_files_the_cause = has_usable_data(facts) || !health.missing_files.is_empty();
    let needs_kubelet =
        facts.own_member_state.status_if_serving().is_none() && !health.needs_restorable_files;

    let problems = [
        (facts.member.is_none() && has_only_shared_files, Situation::NoSavedFiles),
        (
            health.missing_files.iter().any(|file| is_shared_across_hosts(file)),
            Situation::FilesMissing,
        ),
        (
            !health.mismatched_ca_files.is_empty() && facts.own_status_if_serving().is_none(),
            Situation::OtherAuthorities,
        ),
        (health.needs_restorable_files && are_files_the_cause, Situation::FilesLost),
        (!health.missing_files.is_empty(), Situation::FilesMissing),
        (health.is_kubelet_stopped && needs_kubelet, Situation::KubeletStopped),
        (!health.expired_certificates.is_empty(), Situation::CertificatesExpired),
        (health.is_disk_full(), Situation::DiskFull),
    ];
    problems.into_iter().find_map(|(applies, situation)| applies.then_some(situation))
}

/// Diagnoses a cluster in which this host's member serves the current data.
fn diagnose_serving_cluster(facts: &RecoveryFacts, own_status: &MemberStatus) -> Situation {
    if running_former_peers(facts).next().is_some() {
        Situation::StalePeers
    } else if let Some(alarm) = diagnose_alarms(own_status) {
        alarm
    } else if failed_peers(facts).next().is_some() {
        Situation::PeerDown
    } else if facts.backups.recent_mass_deletion.is_some() {
        Situation::ObjectsDeleted
    } else {
        Situation::Healthy
    }
}

fn diagnose_alarms(status: &MemberStatus) -> Option<Situation> {
    let alarms = [("CORRUPT", Situation::CorruptAlarm), ("NOSPACE", Situation::NoSpace)];
    let is_raised = |kind| status.alarms.iter().any(|alarm| alarm.kind == kind);
    alarms.into_iter().find_map(|(kind, situation)| is_raised(kind).then_some(situation))
}

/// Returns the problem of a cluster that clients use after a loss, if it has one. That cluster may
/// be the right one, so it is repaired whichever side the operator chooses later.
fn diagnose_new_lineage(facts: &RecoveryFacts) -> Option<Situation> {
    facts.backup_splits.iter().find(|split| split.needs_choice())?;
    match facts.own_member_state.status_if_serving() {
        Some(own) => diagnose_alarms(own),
        None => facts.serving_peer_after_loss().map(|_| Situation::MemberLost),
    }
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
        MemberState::Unqueryable(_) => false,
        _ => true,
    })
}

/// Returns the responding peer with the highest revision, if that revision is higher than any that
/// this host can restore. The peer does not need to have quorum.
pub(crate) fn peer_with_newer_data(facts: &RecoveryFacts) -> Option<(&Peer, &MemberStatus)> {
    let responding = facts.peers.iter().filter_map(|peer| Some((peer, peer.state.status()?)));
    let newer = responding.filter(|(peer, status)| {
        !facts.lacks_backed_up_data(&peer.state)
            && Some(status.revision) > facts.max_restorable_revision()
    });
    newer.max_by_key(|(_, status)| status.revision)
}

/// Diagnoses a cluster in which no member is known to be serving the current data.
fn diagnose_outage(facts: &RecoveryFacts) -> Situation {
    let serving = || facts.member_states().filter(|state| state.status_if_serving().is_some());
    let is_this_cluster = |state: &MemberState| {
        state.status().is_some_and(|status| match facts.cluster_uid() {
            Some(uid) => status.cluster_uid.as_deref() == Some(uid),
            None => {
                status.records.matched.is_some()
                    && facts.break_from_backups(state) != Some(BreakKind::Reset)
            }
        })
    };

    // A cluster that was started by accident keeps its ID, or at first has a low revision.
    let is_unrelated = |own: &MemberStatus| {
        Some(own.cluster_id) != facts.backups.cluster_id
            && facts.backups.loss.is_none()
            && facts.backup_revision().is_some_and(|revision| own.revision >= revision)
    };
    if facts.own_member_state.status_if_serving().is_some_and(is_unrelated) {
        Situation::OtherCluster
    } else if serving().any(is_this_cluster) {
        Situation::Behind
    } else if facts.member_states().any(|state| matches!(state, MemberState::Unqueryable(_))) {
        Situation::PeersUnqueryable
    } else if facts.is_archive_advancing {
        Situation::ArchiveAdvancing
    } else if peer_with_newer_data(facts).is_some() {
        Situation::PeerIsNewer
    } else if serving().next().is_some() {
        Situation::EmptyCluster
    } else {
        Situation::QuorumLost
    }
}
