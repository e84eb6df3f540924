//! The public forms of the request, the diagnosis and the entry point. They only convert.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use chrono::{DateTime, Utc};
use etcdr_schemas::report::{RecoverCause, Unevaluated};

use super::cause::{Cause, check_start, find_cause};
use super::context::Context;
use super::diagnosis::{Diagnosis, diagnose, diagnose_cluster};
use super::report::remedy::Remedy;
use super::request::{Action, LeaseChoice, Mode, RecoveryRequest};
use super::{Outcome, run_request};
use crate::Error;
use crate::snapshots::resolve::LeftBehind;

/// Diagnoses this host, and runs the recovery if the request's mode is [`Mode::Execute`].
///
/// # Errors
/// Returns an error if the host cannot be examined, or if a step of the recovery fails. After a
/// failed step, repeating the request resumes the recovery from the journal.
pub async fn run(request: &Request, context: &Context<'_>) -> Result<Outcome, Error> {
    run_with_diagnosis(request, context).await.map(|(outcome, _)| outcome)
}

/// Like [`run`], but also returns the diagnosis as a [`Situation`]. The report contains only the
/// code of the diagnosis.
///
/// # Errors
/// Returns the same errors as [`run`].
pub async fn run_with_diagnosis(
    request: &Request,
    context: &Context<'_>,
) -> Result<(Outcome, Situation), Error> {
    let (outcome, facts, _) =
        run_request(&to_private(request, &Options::default()), context).await?;
    Ok((outcome, to_situation(diagnose_cluster(&facts))))
}

/// Like [`run`], with the options for a systemd host. Also returns the [`Verdict`] and the cause.
///
/// # Errors
/// Returns the same errors as [`run`].
pub async fn run_to_conclusion(
    request: &Request,
    options: &Options,
    context: &Context<'_>,
) -> Result<Conclusion, Error> {
    let request = &to_private(request, options);
    let (outcome, facts, omissions) = run_request(request, context).await?;
    let diagnosis = diagnose(&facts);

    let is_diagnosis = request.action == Action::Recover && !outcome.is_executed;
    let cause = find_cause(&facts, diagnosis).filter(|_| is_diagnosis);
    let is_fixable =
        |cause: &Cause| cause.is_known_and_local() && check_start(&facts, cause).allows_start();
    let is_fix_enough = cause.as_ref().is_some_and(is_fixable)
        && request.mode == Mode::Diagnose
        && !request.force
        && !omissions.need_attention();
    let cause = cause.map(|cause| Remedy { request, facts: &facts }.report(&cause));
    Ok(Conclusion {
        outcome,
        verdict: to_verdict(diagnosis),
        cause,
        is_fix_enough,
        unevaluated: omissions.unevaluated(),
        abandoned_recovery: facts.abandoned_journal().map(|journal| journal.began_at),
    })
}

/// The outcome of a run, with the diagnosis that it rests on.
#[derive(Debug)]
#[non_exhaustive]
pub struct Conclusion {
    /// The report and the exit code.
    pub outcome: Outcome,
    /// The diagnosis.
    pub verdict: Verdict,
    /// The reason why this host's etcd does not serve its data, if the run looked for one.
    pub cause: Option<RecoverCause>,
    /// `true` if the steps of `cause` should end the outage, and no restore was asked for.
    pub is_fix_enough: bool,
    /// The data that could not be evaluated and may be newer than the source.
    pub unevaluated: Vec<Unevaluated>,
    /// The start of the interrupted recovery that the cluster has overtaken, if there is one.
    pub abandoned_recovery: Option<DateTime<Utc>>,
}

/// The options for one run of `etcdr recover`.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The action that the operator selected.
    pub action: Action,
    /// The mode, which determines whether the action is executed or only previewed.
    pub mode: Mode,
    /// `true` to proceed even if the diagnosis recommends a different action.
    pub force: bool,
    /// The names of the members that the operator declares lost (`--give-up`).
    pub give_up: Vec<String>,
    /// `true` if the operator declares that all other members are stopped (`--others-stopped`).
    pub others_stopped: bool,
    /// The absolute path of the static pod manifests directory.
    pub manifests: PathBuf,
    /// The etcd data directory of a host without static pods, or `None` to detect it.
    pub data_dir: Option<PathBuf>,
    /// The command-line arguments that select the repository and the keys. They are appended to
    /// every suggested command.
    pub global_arguments: Vec<String>,
}

/// Further options, most of them for a host whose etcd runs as a systemd unit.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Options {
    /// The unit that runs etcd, or `None` to detect it.
    pub unit: Option<String>,
    /// `true` to treat this host as one without systemd.
    pub ignores_systemd: bool,
    /// The treatment of the source's leased keys.
    pub leases: Option<LeaseChoice>,
    /// `true` if the operator declares that the API servers or the lease holders are stopped.
    pub clients_stopped: bool,
    /// `true` if the operator accepts the loss of the v2 keys.
    pub discard_v2_keys: bool,
    /// The newer data outside the selected repository.
    pub left_behind: LeftBehind,
    /// The member that this machine runs at another address from now on (`--move-from`).
    pub move_from: Option<String>,
    /// That address, or `None` if this host has only one.
    pub address: Option<IpAddr>,
    /// The new addresses of other members, by name.
    pub peer_addresses: BTreeMap<String, IpAddr>,
}

fn to_private(request: &Request, options: &Options) -> RecoveryRequest {
    let (request, options) = (request.clone(), options.clone());
    RecoveryRequest {
        action: request.action,
        mode: request.mode,
        force: request.force,
        give_up: request.give_up,
        others_stopped: request.others_stopped,
        manifests: request.manifests,
        data_dir: request.data_dir,
        global_arguments: request.global_arguments,
        unit: options.unit,
        ignores_systemd: options.ignores_systemd,
        leases: options.leases,
        clients_stopped: options.clients_stopped,
        discard_v2_keys: options.discard_v2_keys,
        move_from: options.move_from,
        address: options.address,
        peer_addresses: options.peer_addresses,
        left_behind: options.left_behind.0,
    }
}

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
#[non_exhaustive]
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
        }
    }

    /// Returns `true` if a restore is the remedy.
    #[must_use]
    pub const fn needs_restore(self) -> bool {
        matches!(self, Self::Situation(situation) if situation.needs_restore())
    }
}

pub(super) const fn to_verdict(diagnosis: Diagnosis) -> Verdict {
    match diagnosis {
        Diagnosis::ApiServerDown => Verdict::ApiServerDown,
        Diagnosis::MemberStarting => Verdict::MemberStarting,
        Diagnosis::AddressChanged => Verdict::AddressChanged,
        Diagnosis::SettingsDiffer => Verdict::SettingsDiffer,
        other => Verdict::Situation(to_situation(other)),
    }
}

/// Returns the situation of the same name, or the closest one for a more specific finding.
const fn to_situation(diagnosis: Diagnosis) -> Situation {
    match diagnosis {
        Diagnosis::Healthy | Diagnosis::ApiServerDown => Situation::Healthy,
        Diagnosis::ObjectsDeleted => Situation::ObjectsDeleted,
        Diagnosis::PeerDown => Situation::PeerDown,
        Diagnosis::StalePeers => Situation::StalePeers,
        Diagnosis::NoSpace => Situation::NoSpace,
        Diagnosis::CorruptAlarm => Situation::CorruptAlarm,
        Diagnosis::MemberLost | Diagnosis::MemberStarting | Diagnosis::AddressChanged => {
            Situation::MemberLost
        }
        Diagnosis::Replaced => Situation::Replaced,
        Diagnosis::Stopped => Situation::Stopped,
        Diagnosis::QuorumLost => Situation::QuorumLost,
        Diagnosis::EmptyCluster => Situation::EmptyCluster,
        Diagnosis::Behind => Situation::Behind,
        Diagnosis::OtherCluster => Situation::OtherCluster,
        Diagnosis::PeerIsNewer => Situation::PeerIsNewer,
        Diagnosis::PeersUnqueryable => Situation::PeersUnqueryable,
        Diagnosis::ArchiveAdvancing => Situation::ArchiveAdvancing,
        Diagnosis::NoSavedFiles => Situation::NoSavedFiles,
        Diagnosis::FilesLost | Diagnosis::SettingsDiffer => Situation::FilesLost,
        Diagnosis::FilesMissing => Situation::FilesMissing,
        Diagnosis::OtherAuthorities => Situation::OtherAuthorities,
        Diagnosis::KubeletStopped => Situation::KubeletStopped,
        Diagnosis::CertificatesExpired => Situation::CertificatesExpired,
        Diagnosis::DiskFull => Situation::DiskFull,
    }
}
