//! Finds what keeps this host's etcd from serving, apart from its data, without side effects.

use std::path::PathBuf;

use etcdr_schemas::Revision;

use crate::platform::etcd_log::rejected_flag;
use crate::platform::process_settings::flag_of_variable;
use crate::platform::status::{Persistence, ProcessState, ServiceStatus, StartObstacle};
use crate::recover::probe::facts::RecoveryFacts;
use crate::restore::members::Peer;

/// The flags that a restore or a join sets itself.
const REPLACED_FLAGS: [&str; 2] = ["initial-cluster", "initial-cluster-state"];

/// A reason why etcd does not serve that has nothing to do with its data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fault {
    /// A recovery holds etcd down.
    Held,
    /// This mount point of the data directory is not mounted.
    NotMounted(PathBuf),
    /// The member's data is in this directory, but its settings name another.
    DataMoved(PathBuf),
    DiskReadOnly(PathBuf),
    /// The platform does not get as far as running etcd.
    CannotStart(StartObstacle),
    CertificatesExpired(Vec<PathBuf>),
    DiskFull,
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
    /// etcd, what starts it or an election may need this many more seconds.
    Starting(u64),
    /// This peer certificate has this problem.
    PeerCertificate(PathBuf, &'static str),
    /// The members with these peer URLs run, but this host cannot connect to those URLs.
    PeerUrlsBlocked(Vec<String>),
    /// etcd runs, but too few of the other members do.
    PeersDown,
    Unknown,
}

impl Fault {
    /// Returns the stable code that identifies this cause in reports.
    pub(crate) const fn code(&self) -> &'static str {
        match self {
            Self::Held => "held",
            Self::NotMounted(_) => "not_mounted",
            Self::DataMoved(_) => "data_moved",
            Self::DiskReadOnly(_) => "disk_read_only",
            Self::CannotStart(obstacle) => obstacle.code,
            Self::CertificatesExpired(_) => "certificates_expired",
            Self::DiskFull => "disk_full",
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
        match self {
            Self::Held | Self::Killed(_) | Self::StartLimit | Self::PeersDown | Self::Unknown => {
                false
            }
            Self::NotMounted(_)
            | Self::DataMoved(_)
            | Self::DiskReadOnly(_)
            | Self::CannotStart(_)
            | Self::CertificatesExpired(_)
            | Self::DiskFull
            | Self::FlagRejected { .. }
            | Self::Exited(_)
            | Self::Stopped
            | Self::DatabaseLocked(..)
            | Self::Frozen(_)
            | Self::Starting(_)
            | Self::PeerCertificate(..)
            | Self::PeerUrlsBlocked(_) => true,
        }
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
            Self::CannotStart(obstacle) => obstacle.summary.clone(),
            Self::CertificatesExpired(files) => {
                let files: Vec<_> = files.iter().map(|file| file.to_string_lossy()).collect();
                format!("certificates have expired: {}", files.join(", "))
            }
            Self::DiskFull => "the disk is full".to_owned(),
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

/// Returns the fault to repair first, or `None` if etcd serves or if its data is the problem.
pub(super) fn find_fault(facts: &RecoveryFacts) -> Option<Fault> {
    let service = facts.service.as_ref()?;
    // The old address explains whatever etcd has logged.
    if facts.moving().is_some() || facts.own_status_if_serving().is_some() {
        return None;
    }

    if let Some(point) = &facts.host_health.unmounted_disk {
        return Some(Fault::NotMounted(point.clone()));
    }
    if let Some(data) = &facts.former_database {
        return Some(Fault::DataMoved(data.directory().to_owned()));
    }
    let is_intact = facts.local_revision().is_some() && !facts.serves_wrong_data();
    if !is_intact || facts.local_restorable_revision() <= Some(Revision::FIRST) {
        return None;
    }
    let held = facts.is_held.then_some(Fault::Held);
    let fault = held.or(fault_on_host(facts, service)).unwrap_or_else(|| fault_in_cluster(facts));
    let time_to_start = service.time_to_start.filter(|_| fault == Fault::Unknown);
    Some(time_to_start.map_or(fault, |it| Fault::Starting((it.as_secs() + 1).next_multiple_of(10))))
}

/// Returns the first of the faults that keep etcd from running on this host.
fn fault_on_host(facts: &RecoveryFacts, service: &ServiceStatus) -> Option<Fault> {
    let health = &facts.host_health;
    let obstacle = service.obstacles.first().or(health.stopped_manager.as_ref());
    let obstacle = obstacle.filter(|_| service.process != ProcessState::Running);

    let mut expired = health.expired_certificates.clone();
    expired.extend(health.expired_member_certificates.iter().map(|(_, file)| file.clone()));
    expired.sort();
    expired.dedup();

    let faults = [
        health.read_only_directory.clone().map(Fault::DiskReadOnly),
        obstacle.cloned().map(Fault::CannotStart),
        (!expired.is_empty()).then_some(Fault::CertificatesExpired(expired)),
        health.is_disk_full().then_some(Fault::DiskFull),
        health.rival_definition.clone().map(Fault::CannotStart),
        service.lock_holder.clone().map(|(pid, name)| Fault::DatabaseLocked(pid, name)),
        fault_in_process(facts, service.process.clone()),
    ];
    faults.into_iter().flatten().next()
}

fn fault_in_process(facts: &RecoveryFacts, process: ProcessState) -> Option<Fault> {
    Some(match process {
        ProcessState::Running => return None,
        ProcessState::Stopped => Fault::Stopped,
        ProcessState::Obstructed(obstacle) => Fault::CannotStart(obstacle),
        ProcessState::Frozen(resume) => Fault::Frozen(resume),
        ProcessState::Killed(how) => Fault::Killed(how),
        ProcessState::StartLimit => Fault::StartLimit,
        ProcessState::Unknown => Fault::Unknown,
        ProcessState::Failed(error) => {
            // A record has too few settings to show whether a flag has been corrected.
            let rejected = rejected_flag(&error).filter(|_| facts.manual_control().is_none());
            let Some((flag, value)) = rejected else {
                return Some(Fault::Exited(error));
            };
            let current = facts.member.as_ref().and_then(|member| match flag_of_variable(flag) {
                Some(setting) => member.platform.setting(&setting),
                None => member.platform.argument(flag),
            });
            if current.is_some_and(|current| value.is_none_or(|value| value == current)) {
                Fault::FlagRejected { flag: flag.to_owned(), error }
            } else {
                // The flag has been corrected since.
                Fault::Stopped
            }
        }
    })
}

/// Returns the reason why an etcd that is running has no quorum.
fn fault_in_cluster(facts: &RecoveryFacts) -> Fault {
    let rejected = facts.service.as_ref().and_then(|it| it.rejected_certificate.clone());
    if let Some((file, problem)) = rejected.filter(|_| !facts.peers.is_empty()) {
        Fault::PeerCertificate(file, problem)
    } else if !facts.has_running_majority() {
        Fault::PeersDown
    } else if facts.blocked_peer_urls.is_empty() {
        Fault::Unknown
    } else {
        Fault::PeerUrlsBlocked(facts.blocked_peer_urls.iter().map(|it| it.1.clone()).collect())
    }
}

/// Returns the faults which prove that etcd could not serve after a restore or a join.
pub(crate) fn find_blockers(facts: &RecoveryFacts, is_join: bool) -> Vec<Fault> {
    let health = &facts.host_health;
    let Some(service) = facts.service.clone() else { return Vec::new() };

    // A file of CAs may also have a valid one.
    let expired = health.expired_member_certificates.iter().filter(|(flag, _)| {
        *flag == "cert-file" && !health.accepts_any_certificate
            || *flag == "peer-cert-file" && is_join
    });
    let expired: Vec<_> = expired.map(|(_, file)| file.clone()).collect();

    let is_blocked =
        |peer: &Peer| facts.blocked_peer_urls.iter().any(|it| it.0 == peer.member.name);
    let is_cut_off = is_join
        && !facts.blocked_peer_urls.is_empty()
        && facts.current_peers().filter(|peer| peer.state.is_running()).all(is_blocked);
    let blocked = facts.blocked_peer_urls.iter().map(|(_, urls)| urls.clone());

    let remains = |obstacle: &StartObstacle| match obstacle.persistence {
        Persistence::Remains => true,
        Persistence::UnlessDataIsLost => facts.local_revision().is_some() && !facts.is_held,
        Persistence::Ends => false,
    };
    let in_process = fault_in_process(facts, service.process).filter(|fault| {
        if let Fault::FlagRejected { flag, .. } = fault {
            return !REPLACED_FLAGS.contains(&flag_of_variable(flag).as_deref().unwrap_or(flag));
        }
        matches!(fault, Fault::CannotStart(obstacle) if remains(obstacle))
    });
    // Stopping the service may end another etcd, but no other program.
    let lock_holder = service.lock_holder.filter(|(_, name)| name != "etcd");

    let mut blockers = Vec::from_iter(health.read_only_directory.clone().map(Fault::DiskReadOnly));
    blockers.extend(service.obstacles.into_iter().filter(remains).map(Fault::CannotStart));
    blockers.extend(lock_holder.map(|(pid, name)| Fault::DatabaseLocked(pid, name)));
    blockers.extend((!expired.is_empty()).then_some(Fault::CertificatesExpired(expired)));
    blockers.extend(in_process);
    blockers.extend(is_cut_off.then(|| Fault::PeerUrlsBlocked(blocked.collect())));
    blockers
}
