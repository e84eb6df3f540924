//! Finds why this host's etcd does not serve, and whether it may be started, without side effects.

use std::path::PathBuf;

use etcdr_schemas::Revision;

use super::diagnosis::Diagnosis;
use super::host::local::LocalDatabase;
use super::probe::facts::{RecoveryFacts, was_restored_after_revision};
use super::probe::members::{MemberState, Peer};
use super::probe::split::Split;
use crate::platform::etcd_log::{rejected_flag, shows_lost_entries};
use crate::platform::status::{ProcessState, StartObstacle};
use crate::support::process_settings::flag_of_variable;

/// The flags that a restore or a join sets itself.
const REPLACED_FLAGS: [&str; 2] = ["initial-cluster", "initial-cluster-state"];

/// A reason why etcd does not serve that has nothing to do with its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// A recovery holds etcd down.
    Held,
    /// This mount point of the data directory is not mounted.
    NotMounted(PathBuf),
    /// The member's data is in this directory, but its settings name another.
    DataMoved(PathBuf),
    DiskReadOnly(PathBuf),
    UnitMasked(String),
    /// The unit runs etcd as this user, who does not exist.
    UserMissing(String),
    CannotStart(StartObstacle),
    /// This unit of the container runtime is not running.
    RuntimeStopped(&'static str),
    KubeletStopped,
    CertificatesExpired(Vec<PathBuf>),
    DiskFull,
    DuplicateManifest(PathBuf),
    ImageUnavailable(String),
    /// etcd exits with this error because of a flag or a variable that is still set.
    FlagRejected {
        flag: String,
        error: String,
    },
    /// etcd exits with this error.
    Exited(String),
    Stopped,
    /// The process with this ID and name has locked the database.
    DatabaseLocked(i32, String),
    /// etcd is suspended. This command resumes it.
    Frozen(String),
    /// etcd was killed in this way. Like the start limit, that may be a symptom of corrupt data.
    Killed(String),
    StartLimit,
    /// etcd, the kubelet or an election may need this many more seconds.
    Starting(u64),
    /// This peer certificate has this problem.
    PeerCertificate(PathBuf, &'static str),
    /// The members with these peer URLs run, but this host cannot connect to those URLs.
    PeerUrlsBlocked(Vec<String>),
    /// etcd runs, but too few of the other members do.
    PeersDown,
    Unknown,
}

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

impl Cause {
    /// Returns the stable code that identifies this cause in reports.
    pub(crate) const fn code(&self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::NotMounted(_) => "not_mounted",
            Self::DataMoved(_) => "data_moved",
            Self::DiskReadOnly(_) => "disk_read_only",
            Self::UnitMasked(_) => "unit_masked",
            Self::UserMissing(_) => "user_missing",
            Self::CannotStart(obstacle) => obstacle.code,
            Self::RuntimeStopped(_) => "runtime_stopped",
            Self::KubeletStopped => "kubelet_stopped",
            Self::CertificatesExpired(_) => "certificates_expired",
            Self::DiskFull => "disk_full",
            Self::DuplicateManifest(_) => "duplicate_manifest",
            Self::ImageUnavailable(_) => "image_unavailable",
            Self::FlagRejected { .. } => "flag_rejected",
            Self::Exited(_) => "exited",
            Self::Stopped => "stopped",
            Self::DatabaseLocked(..) => "database_locked",
            Self::Frozen(_) => "frozen",
            Self::Killed(_) => "killed",
            Self::StartLimit => "start_limit",
            Self::Starting(_) => "starting",
            Self::PeerCertificate(..) => "peer_certificate",
            Self::PeerUrlsBlocked(_) => "peer_urls_blocked",
            Self::PeersDown => "peers_down",
            Self::Unknown => "unknown",
        }
    }

    /// Returns `true` if this is a known cause on this host, and not just a symptom.
    pub(crate) const fn is_known_and_local(&self) -> bool {
        !matches!(
            self,
            Self::Held | Self::Killed(_) | Self::StartLimit | Self::PeersDown | Self::Unknown
        )
    }

    /// Describes the cause in a clause.
    pub(crate) fn describe(&self) -> String {
        match self {
            Self::Held => "a recovery holds etcd down".to_owned(),
            Self::NotMounted(point) => format!("{} is not mounted", point.display()),
            Self::DataMoved(directory) => format!(
                "this member's data is in {}, but its settings name another directory",
                directory.display()
            ),
            Self::DiskReadOnly(directory) => {
                format!("{} is on a read-only or failed file system", directory.display())
            }
            Self::UnitMasked(unit) => format!("{unit} is masked"),
            Self::UserMissing(user) => format!("etcd's user, {user}, does not exist"),
            Self::CannotStart(obstacle) => obstacle.summary.clone(),
            Self::RuntimeStopped(unit) => format!("the container runtime, {unit}, is not running"),
            Self::KubeletStopped => "the kubelet is not running".to_owned(),
            Self::CertificatesExpired(files) => {
                let files: Vec<_> = files.iter().map(|file| file.to_string_lossy()).collect();
                format!("certificates have expired: {}", files.join(", "))
            }
            Self::DiskFull => "the disk is full".to_owned(),
            Self::DuplicateManifest(path) => {
                format!("the kubelet also runs a copy of a manifest, {}", path.display())
            }
            Self::ImageUnavailable(image) => format!("the kubelet cannot pull the image {image}"),
            Self::FlagRejected { error, .. } | Self::Exited(error) => {
                format!("etcd fails to run: {error}")
            }
            Self::Stopped => "etcd is stopped, and has not failed".to_owned(),
            Self::DatabaseLocked(pid, name) => {
                format!("process {pid} ({name}) has locked the database")
            }
            Self::Frozen(_) => "etcd's process is frozen".to_owned(),
            Self::Killed(how) => format!("etcd was killed {how}, which may be only a symptom"),
            Self::StartLimit => {
                "the unit has reached its start limit, which is only a symptom".to_owned()
            }
            Self::Starting(_) => "etcd is still starting".to_owned(),
            Self::PeerCertificate(file, problem) => {
                format!("the peer certificate {} {problem}", file.display())
            }
            Self::PeerUrlsBlocked(urls) => {
                format!("this host cannot connect to running members at {}", urls.join(", "))
            }
            Self::PeersDown => "etcd is running, but too few other members are".to_owned(),
            Self::Unknown => "unknown".to_owned(),
        }
    }
}

impl StartCheck {
    /// Returns `true` if starting etcd may be advised.
    pub(crate) const fn allows_start(&self) -> bool {
        matches!(self, Self::Safe | Self::Unverified)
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

/// Returns the cause to fix first, or `None` if etcd serves, if its data is the problem, or if the
/// diagnosis is itself the cause.
pub(crate) fn find_cause(facts: &RecoveryFacts, diagnosis: Diagnosis) -> Option<Cause> {
    use Diagnosis as D;
    let is_outage = matches!(
        diagnosis,
        D::QuorumLost
            | D::EmptyCluster
            | D::MemberLost
            | D::MemberStarting
            | D::PeerIsNewer
            | D::PeersUnqueryable
            | D::ArchiveAdvancing
            | D::KubeletStopped
            | D::CertificatesExpired
            | D::DiskFull
    );
    // The old address explains whatever etcd has logged.
    if !is_outage
        || facts.moving().is_some()
        || facts.service.is_none()
        || facts.own_status_if_serving().is_some()
    {
        return None;
    }

    if let Some(point) = &facts.host_health.unmounted_disk {
        return Some(Cause::NotMounted(point.clone()));
    }
    if let Some(data) = &facts.former_database {
        return Some(Cause::DataMoved(data.directory().to_owned()));
    }
    let is_intact = facts.local_revision().is_some() && !facts.serves_wrong_data();
    if !is_intact || facts.local_restorable_revision() <= Some(Revision::FIRST) {
        return None;
    }
    let held = facts.is_held.then_some(Cause::Held);
    let cause = held.or(service_causes(facts).next()).unwrap_or_else(|| cause_in_cluster(facts));
    match facts.service.as_ref()?.time_to_start {
        Some(time) if cause == Cause::Unknown => {
            Some(Cause::Starting((time.as_secs() + 1).next_multiple_of(10)))
        }
        _ if cause == Cause::Unknown && diagnosis == D::MemberStarting => None,
        _ => Some(cause),
    }
}

/// Returns the problems of this host that keep etcd from running, in the order to fix them.
fn service_causes(facts: &RecoveryFacts) -> impl Iterator<Item = Cause> {
    let health = &facts.host_health;
    let service = facts.service.clone().unwrap_or_default();
    let is_down = service.process != ProcessState::Running;

    let mut expired = health.expired_certificates.clone();
    expired.extend(health.expired_member_certificates.iter().map(|(_, file)| file.clone()));
    expired.sort();
    expired.dedup();

    let causes = [
        health.read_only_directory.clone().map(Cause::DiskReadOnly),
        service.masked_unit.filter(|_| is_down).map(Cause::UnitMasked),
        service.missing_user.filter(|_| is_down).map(Cause::UserMissing),
        if is_down { service.start_obstacle.map(Cause::CannotStart) } else { None },
        service.stopped_runtime.filter(|_| is_down).map(Cause::RuntimeStopped),
        (health.is_kubelet_stopped && is_down).then_some(Cause::KubeletStopped),
        (!expired.is_empty()).then_some(Cause::CertificatesExpired(expired)),
        health.is_disk_full().then_some(Cause::DiskFull),
        health.duplicate_manifests.first().cloned().map(Cause::DuplicateManifest),
        service.lock_holder.map(|(pid, name)| Cause::DatabaseLocked(pid, name)),
        cause_in_process(facts, service.process),
    ];
    causes.into_iter().flatten()
}

fn cause_in_process(facts: &RecoveryFacts, process: ProcessState) -> Option<Cause> {
    Some(match process {
        ProcessState::Running => return None,
        ProcessState::Stopped => Cause::Stopped,
        ProcessState::ImageUnavailable(image) => Cause::ImageUnavailable(image),
        ProcessState::Frozen(resume) => Cause::Frozen(resume),
        ProcessState::Killed(how) => Cause::Killed(how),
        ProcessState::StartLimit => Cause::StartLimit,
        ProcessState::Unknown => Cause::Unknown,
        ProcessState::Failed(error) => {
            let Some((flag, value)) = rejected_flag(&error) else {
                return Some(Cause::Exited(error));
            };
            let current = facts.member.as_ref().and_then(|member| match flag_of_variable(flag) {
                Some(setting) => member.platform.setting(&setting),
                None => member.platform.argument(flag),
            });
            if current.is_some_and(|current| value.is_none_or(|value| value == current)) {
                Cause::FlagRejected { flag: flag.to_owned(), error }
            } else {
                // The flag has been corrected since.
                Cause::Stopped
            }
        }
    })
}

/// Returns the reason why an etcd that is running has no quorum.
fn cause_in_cluster(facts: &RecoveryFacts) -> Cause {
    let rejected = facts.service.as_ref().and_then(|it| it.rejected_certificate.clone());
    if let Some((file, problem)) = rejected.filter(|_| !facts.peers.is_empty()) {
        Cause::PeerCertificate(file, problem)
    } else if !facts.has_running_majority() {
        Cause::PeersDown
    } else if facts.blocked_peer_urls.is_empty() {
        Cause::Unknown
    } else {
        Cause::PeerUrlsBlocked(facts.blocked_peer_urls.iter().map(|it| it.1.clone()).collect())
    }
}

/// Returns a cause which proves that etcd could not serve after a restore or a join.
pub(crate) fn find_blocker(facts: &RecoveryFacts, is_join: bool) -> Option<Cause> {
    let health = &facts.host_health;
    let service = facts.service.clone()?;

    // A file of CAs may also have a valid one.
    let expired = health.expired_member_certificates.iter().filter(|(flag, _)| match *flag {
        "cert-file" => !health.accepts_any_certificate,
        "peer-cert-file" => is_join,
        _ => false,
    });
    let expired: Vec<_> = expired.map(|(_, file)| file.clone()).collect();

    let is_blocked =
        |peer: &Peer| facts.blocked_peer_urls.iter().any(|it| it.0 == peer.member.name);
    let is_cut_off = is_join
        && !facts.blocked_peer_urls.is_empty()
        && facts.current_peers().filter(|peer| peer.state.is_running()).all(is_blocked);
    let blocked = facts.blocked_peer_urls.iter().map(|(_, urls)| urls.clone());

    let blockers = [
        health.read_only_directory.clone().map(Cause::DiskReadOnly),
        service.masked_unit.map(Cause::UnitMasked),
        service.missing_user.map(Cause::UserMissing),
        service
            .start_obstacle
            .filter(|obstacle| {
                obstacle.is_current || facts.local_revision().is_some() && !facts.is_held
            })
            .map(Cause::CannotStart),
        // Stopping the service may end another etcd, but no other program.
        service
            .lock_holder
            .filter(|(_, name)| name != "etcd")
            .map(|(pid, name)| Cause::DatabaseLocked(pid, name)),
        service
            .stopped_runtime
            .filter(|_| !service.kubelet_starts_runtime)
            .map(Cause::RuntimeStopped),
        (!expired.is_empty()).then_some(Cause::CertificatesExpired(expired)),
        cause_in_process(facts, service.process).filter(|cause| match cause {
            Cause::FlagRejected { flag, .. } => {
                !REPLACED_FLAGS.contains(&flag_of_variable(flag).as_deref().unwrap_or(flag))
            }
            cause => matches!(cause, Cause::ImageUnavailable(_)),
        }),
        is_cut_off.then(|| Cause::PeerUrlsBlocked(blocked.collect())),
    ];
    blockers.into_iter().flatten().next()
}

/// Decides whether etcd may run on the data that it would use once `cause` is fixed.
pub(crate) fn check_start(facts: &RecoveryFacts, cause: &Cause) -> StartCheck {
    let is_declared = |peer: &Peer| {
        !peer.state.is_running() && facts.members_declared_stopped.contains(&peer.member.id)
    };
    let has_stopped_peer = facts.peers.iter().any(is_declared);
    // A hold is the first step for moved data, possibly on every host.
    let is_moved = matches!(cause, Cause::DataMoved(_));
    let is_held = facts.is_held || has_stopped_peer;
    if is_held && !is_moved || facts.unfinished_journal().is_some() {
        return StartCheck::Held;
    }

    match check_data(facts, cause) {
        StartCheck::Safe if has_stopped_peer => StartCheck::Unverified,
        check => check,
    }
}

/// Like [`check_start`], whether or not a recovery has stopped a member.
pub(crate) fn check_data(facts: &RecoveryFacts, cause: &Cause) -> StartCheck {
    let data = match cause {
        // Data that cannot be read may belong to any cluster.
        Cause::NotMounted(_) => {
            let mut serving = facts.peers.iter().filter_map(|peer| peer.state.status_if_serving());
            let is_removed = serving.any(|status| facts.is_excluded_by(status));
            return if is_removed { StartCheck::NotAMember } else { StartCheck::Unverified };
        }
        Cause::DataMoved(_) => facts.former_database.as_ref(),
        _ => facts.database.as_ref().filter(|_| facts.local_revision().is_some()),
    };
    let Some((data, member)) = data.zip(facts.member.as_ref()) else {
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

    if has_lost_entries(facts, cause, data) {
        return StartCheck::LogBehind;
    }

    let is_in_place = !matches!(cause, Cause::DataMoved(_));
    check_against_peers(facts, data)
        .unwrap_or_else(|| check_against_backups(facts, data, is_in_place))
}

/// Returns `true` if the member has acknowledged Raft entries that `data` lacks. On that data, it
/// could help to elect a leader without them.
fn has_lost_entries(facts: &RecoveryFacts, cause: &Cause, data: &LocalDatabase) -> bool {
    match cause {
        Cause::Exited(error) => shows_lost_entries(error),
        // The member has joined from the other directory, and has not applied its log yet.
        Cause::DataMoved(_) if !facts.peers.is_empty() && !facts.serves_wrong_data() => {
            let current = facts.database.as_ref().filter(|it| it.cluster_id == data.cluster_id);
            let positions = current.and_then(|it| it.raft_position.zip(data.raft_position));
            positions.is_some_and(|((term, index), (old_term, old_index))| {
                term >= old_term && index > old_index
            })
        }
        _ => false,
    }
}

/// Returns the objection that a responding member raises against `data`, if any.
fn check_against_peers(facts: &RecoveryFacts, data: &LocalDatabase) -> Option<StartCheck> {
    facts.peers.iter().find_map(|peer| {
        let status = peer.state.status()?;
        let name = peer.member.name.clone();
        if Some(status.cluster_id) != data.cluster_id {
            // A host that a recovery gave up has an older cluster, which this one ignores.
            let revision = data.restorable_revision().unwrap_or_default();
            let is_stale =
                peer.is_former_member && was_restored_after_revision(revision, status.revision);
            (!is_stale).then_some(StartCheck::OtherCluster(name))
        } else if facts.lacks_backed_up_data(&peer.state) {
            Some(StartCheck::OtherData(name))
        } else {
            let is_removed =
                peer.state.status_if_serving().is_some() && facts.is_excluded_by(status);
            is_removed.then_some(StartCheck::NotAMember)
        }
    })
}

/// Compares `data` with the backups. `is_in_place` means that it is in the data directory.
fn check_against_backups(
    facts: &RecoveryFacts,
    data: &LocalDatabase,
    is_in_place: bool,
) -> StartCheck {
    let revision = data.restorable_revision().max(facts.local_revision().filter(|_| is_in_place));
    let revision = revision.unwrap_or_default();
    let highest = facts.backups.highest_revision.filter(|_| facts.foreign_backups.is_none());
    let saved = facts.backup_revision();
    let is_other_cluster = facts.backups.cluster_id.is_some_and(|id| Some(id) != data.cluster_id);
    if highest.max(saved).is_some_and(|highest| was_restored_after_revision(highest, revision))
        || is_other_cluster && saved > Some(revision)
    {
        return StartCheck::LaterRestore;
    }

    let lacks_writes = |split: &Split| {
        let [backups, _] = &split.sides;
        is_in_place && split.own_side().is_some() && backups.has_client_writes
    };
    // Raft brings a member up to date if another one has the writes, and etcd does not apply the
    // end of its WAL until it has a quorum.
    let has_writes = |state: &MemberState| {
        state
            .status()
            .is_some_and(|it| Some(it.cluster_id) == data.cluster_id && Some(it.revision) >= saved)
    };
    let catches_up = facts.peers.iter().any(|peer| has_writes(&peer.state));
    let is_running = is_in_place && facts.own_member_state.is_running();

    if facts.backup_splits.iter().any(lacks_writes)
        || saved > Some(revision) && !catches_up && !is_running
    {
        StartCheck::Behind
    } else if saved.is_none() && facts.serving_peer().is_none() {
        StartCheck::Unverified
    } else {
        StartCheck::Safe
    }
}
