//! The public form of an assessment, and its stable codes.

use super::assessment::Problem;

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
    /// This host's member serves a different cluster than the one in the backups.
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
pub enum Verdict {
    /// No more specific finding applies.
    Situation(Situation),
    /// etcd is healthy, but this host's API server is not ready.
    ApiServerDown,
    /// This host's member started moments ago on intact data, and is not serving yet.
    MemberStarting,
    /// etcd's settings or its member list have an IP address that this host does not have.
    AddressChanged,
    /// The unit has default settings, which keep the saved ones from being restored.
    SettingsDiffer,
    /// This host has no member, and its API server uses an etcd on other hosts.
    EtcdElsewhere,
    /// This host has the copy that a rehearsal has restored.
    Rehearsal,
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
            Self::SettingsDiffer => "settings_differ",
            Self::EtcdElsewhere => "etcd_elsewhere",
            Self::Rehearsal => "rehearsal",
        }
    }

    /// Returns `true` if a restore is the remedy.
    #[must_use]
    pub const fn needs_restore(self) -> bool {
        matches!(self, Self::Situation(situation) if situation.needs_restore())
    }
}

pub(super) const fn to_verdict(problem: Problem) -> Verdict {
    match problem {
        Problem::ApiServerDown => Verdict::ApiServerDown,
        Problem::MemberStarting => Verdict::MemberStarting,
        Problem::AddressChanged => Verdict::AddressChanged,
        Problem::SettingsDiffer => Verdict::SettingsDiffer,
        Problem::EtcdElsewhere => Verdict::EtcdElsewhere,
        Problem::Rehearsal => Verdict::Rehearsal,
        Problem::Healthy => Verdict::Situation(Situation::Healthy),
        Problem::ObjectsDeleted => Verdict::Situation(Situation::ObjectsDeleted),
        Problem::PeerDown => Verdict::Situation(Situation::PeerDown),
        Problem::StalePeers => Verdict::Situation(Situation::StalePeers),
        Problem::NoSpace => Verdict::Situation(Situation::NoSpace),
        Problem::CorruptAlarm => Verdict::Situation(Situation::CorruptAlarm),
        Problem::MemberLost => Verdict::Situation(Situation::MemberLost),
        Problem::Replaced => Verdict::Situation(Situation::Replaced),
        Problem::Stopped => Verdict::Situation(Situation::Stopped),
        Problem::QuorumLost => Verdict::Situation(Situation::QuorumLost),
        Problem::EmptyCluster => Verdict::Situation(Situation::EmptyCluster),
        Problem::Behind => Verdict::Situation(Situation::Behind),
        Problem::OtherCluster => Verdict::Situation(Situation::OtherCluster),
        Problem::PeerIsNewer => Verdict::Situation(Situation::PeerIsNewer),
        Problem::PeersUnqueryable => Verdict::Situation(Situation::PeersUnqueryable),
        Problem::ArchiveAdvancing => Verdict::Situation(Situation::ArchiveAdvancing),
        Problem::NoSavedFiles => Verdict::Situation(Situation::NoSavedFiles),
        Problem::FilesLost => Verdict::Situation(Situation::FilesLost),
        Problem::FilesMissing => Verdict::Situation(Situation::FilesMissing),
        Problem::OtherAuthorities => Verdict::Situation(Situation::OtherAuthorities),
        Problem::ManagerStopped => Verdict::Situation(Situation::KubeletStopped),
        Problem::CertificatesExpired => Verdict::Situation(Situation::CertificatesExpired),
        Problem::DiskFull => Verdict::Situation(Situation::DiskFull),
    }
}

/// Returns the situation of the same name, or the closest one for a more specific finding.
pub(super) const fn to_situation(problem: Problem) -> Situation {
    match to_verdict(problem) {
        Verdict::Situation(situation) => situation,
        Verdict::ApiServerDown => Situation::Healthy,
        Verdict::MemberStarting | Verdict::AddressChanged => Situation::MemberLost,
        Verdict::SettingsDiffer => Situation::FilesLost,
        Verdict::EtcdElsewhere => Situation::PeersUnqueryable,
        Verdict::Rehearsal => Situation::OtherCluster,
    }
}
