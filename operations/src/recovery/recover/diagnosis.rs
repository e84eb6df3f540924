//! Decides what is wrong. This is a pure function of the [`Facts`].

use super::facts::Facts;
use super::members::{MemberState, MemberStatus, Peer};
use crate::kubernetes::kubeadm::is_shared;

/// The diagnosis. If several apply, it is the one to deal with first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Situation {
    // The cluster is serving, and so is this member.
    /// No problem was found.
    Healthy,
    /// The backups show that objects were deleted.
    ObjectsDeleted,
    /// Another member is down or serves other data.
    PeerDown,
    /// Hosts that a recovery excluded are running with their old data.
    StalePeers,
    /// etcd has raised a NOSPACE alarm.
    NoSpace,
    /// etcd has raised a CORRUPT alarm.
    CorruptAlarm,

    // The cluster is serving without this member.
    /// This member is not serving, but another member is.
    MemberLost,
    /// This host belongs to a cluster that a recovery replaced.
    Replaced,
    /// `recover` stopped this host, and has not replaced its data.
    Stopped,

    // A restore is the answer.
    /// No member is serving.
    QuorumLost,
    /// The only serving member lost its data and started a new cluster.
    EmptyCluster,

    // No member is known to serve, but a restore on this host could do harm.
    /// A member serves this cluster's data, at a lower revision than is known.
    Behind,
    /// This member serves a cluster that the backups are not from.
    OtherCluster,
    /// Another member has newer data than this host.
    PeerIsNewer,
    /// A member is running, but cannot be queried.
    PeersUnqueryable,
    /// The change archive is still growing, so the cluster is serving elsewhere.
    ArchiveAdvancing,

    // The host itself needs attention.
    /// The snapshots only have the files of other kubeadm hosts.
    NoSavedFiles,
    /// Files are missing that a snapshot has.
    FilesLost,
    /// Files are missing that no snapshot has.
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
    /// Returns the stable code for reports.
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

    /// Returns whether a restore is the remedy. An objection to the restore then only asks the user
    /// to make a choice.
    #[must_use]
    pub const fn needs_restore(self) -> bool {
        matches!(self, Self::QuorumLost | Self::EmptyCluster)
    }
}

pub(super) fn diagnose(facts: &Facts) -> Situation {
    // This comes first, because the API server of a replaced host may be serving stale data.
    if is_replaced(facts) {
        return Situation::Replaced;
    }
    if let Some(problem) = host_problem(facts) {
        return problem;
    }

    match (facts.own_serving(), facts.serving_peer()) {
        (Some(own), _) => diagnose_serving(facts, own),
        (None, Some(_)) if facts.is_only_stopped && has_usable_data(facts) => Situation::Stopped,
        (None, Some(_)) => Situation::MemberLost,
        (None, None) => diagnose_outage(facts),
    }
}

fn is_replaced(facts: &Facts) -> bool {
    facts.serving_peer().is_some_and(|(_, peer)| {
        let own_revision = facts.own_serving().map(|own| own.revision).max(facts.local_revision());
        facts.own_cluster_id().is_some_and(|own| own != peer.cluster_id)
            && own_revision.is_some_and(|own| own < peer.revision)
    })
}

/// Returns whether this member could rejoin its cluster on the data that it has.
fn has_usable_data(facts: &Facts) -> bool {
    facts.local_revision().is_some() && !facts.serves_wrong_data()
}

fn host_problem(facts: &Facts) -> Option<Situation> {
    let health = &facts.health;
    let has_only_shared_files =
        facts.backups.files.as_ref().is_some_and(|saved| saved.is_from_other_host);
    // A restore or a join restores the files too, and then starts the kubelet.
    let are_files_the_cause = has_usable_data(facts) || !health.missing.is_empty();
    let needs_kubelet = facts.own.serving().is_none() && !health.needs_restorable;

    let problems = [
        (facts.host.is_none() && has_only_shared_files, Situation::NoSavedFiles),
        (health.missing.iter().any(|file| is_shared(file)), Situation::FilesMissing),
        (
            !health.other_authorities.is_empty() && facts.own_serving().is_none(),
            Situation::OtherAuthorities,
        ),
        (health.needs_restorable && are_files_the_cause, Situation::FilesLost),
        (!health.missing.is_empty(), Situation::FilesMissing),
        (health.is_kubelet_stopped && needs_kubelet, Situation::KubeletStopped),
        (!health.expired.is_empty(), Situation::CertificatesExpired),
        (health.is_disk_full(), Situation::DiskFull),
    ];
    problems.into_iter().find_map(|(applies, situation)| applies.then_some(situation))
}

fn diagnose_serving(facts: &Facts, own: &MemberStatus) -> Situation {
    if stale_peers(facts).next().is_some() {
        Situation::StalePeers
    } else if own.alarms.iter().any(|alarm| alarm.kind == "CORRUPT") {
        Situation::CorruptAlarm
    } else if own.alarms.iter().any(|alarm| alarm.kind == "NOSPACE") {
        Situation::NoSpace
    } else if failed_peers(facts).next().is_some() {
        Situation::PeerDown
    } else if facts.backups.deletion.is_some() {
        Situation::ObjectsDeleted
    } else {
        Situation::Healthy
    }
}

/// Returns the hosts that run etcd although they are no longer members.
pub(super) fn stale_peers(facts: &Facts) -> impl Iterator<Item = &Peer> {
    facts.peers.iter().filter(|peer| peer.is_former && peer.state.is_running())
}

/// Returns the members that are down, or that serve other data than this host.
pub(super) fn failed_peers(facts: &Facts) -> impl Iterator<Item = &Peer> {
    facts.current_peers().filter(|peer| match &peer.state {
        MemberState::Serving(status) => {
            facts.is_foreign(status.cluster_uid.as_deref())
                || !status.members.iter().any(|member| member.name == facts.name)
                    && facts.host.is_some()
        }
        MemberState::Unqueryable(_) => false,
        _ => true,
    })
}

/// Returns the member without quorum that has the newest data, if that is newer than this host's.
pub(super) fn newer_peer(facts: &Facts) -> Option<(&Peer, &MemberStatus)> {
    let responding = facts.peers.iter().filter_map(|peer| Some((peer, peer.state.status()?)));
    let newer = responding.filter(|(_, status)| {
        !facts.is_foreign(status.cluster_uid.as_deref())
            && Some(status.revision) > facts.known_revision()
    });
    newer.max_by_key(|(_, status)| status.revision)
}

fn diagnose_outage(facts: &Facts) -> Situation {
    let serving = || facts.states().filter_map(MemberState::serving);
    let is_this_cluster = |status: &MemberStatus| {
        status.cluster_uid.is_some() && status.cluster_uid.as_deref() == facts.cluster_uid()
    };

    // An accidental cluster is young. One with more history than the backups is another cluster.
    let own_and_backups = facts.own.serving().zip(facts.backup_revision());
    if own_and_backups.is_some_and(|(own, backups)| own.revision >= backups) {
        Situation::OtherCluster
    } else if serving().any(is_this_cluster) {
        Situation::Behind
    } else if facts.states().any(|state| matches!(state, MemberState::Unqueryable(_))) {
        Situation::PeersUnqueryable
    } else if facts.is_archive_advancing {
        Situation::ArchiveAdvancing
    } else if newer_peer(facts).is_some() {
        Situation::PeerIsNewer
    } else if serving().next().is_some() {
        Situation::EmptyCluster
    } else {
        Situation::QuorumLost
    }
}
