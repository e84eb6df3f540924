//! Finds what keeps this host's etcd from serving, apart from its data, without side effects.

use std::path::PathBuf;

use etcdr_platform::etcd_log::{NewerData, rejected_flag};
use etcdr_platform::process_settings::flag_of_variable;
use etcdr_platform::status::{Persistence, ProcessState, ServiceStatus, StartObstacle};
use etcdr_schemas::Revision;

use crate::recover::probe::facts::RecoveryFacts;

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
    /// etcd exits because a newer version has upgraded the data.
    EtcdTooOld(NewerData),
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
            Self::EtcdTooOld(_) => "etcd_too_old",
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
            | Self::EtcdTooOld(_)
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
            Self::EtcdTooOld(data) => {
                format!("etcd is older than its data, which needs {}", data.needed_etcd())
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
    let service = facts.service()?;
    // The old address explains whatever etcd has logged.
    if facts.moving().is_some() || facts.own_status_if_serving().is_some() {
        return None;
    }

    if let Some(point) = &facts.host_health.unmounted_disk {
        return Some(Fault::NotMounted(point.clone()));
    }
    if let Some(data) = facts.former_database() {
        return Some(Fault::DataMoved(data.directory().to_owned()));
    }
    let is_intact = facts.local_revision().is_some() && !facts.serves_wrong_data();
    if !is_intact || facts.local_restorable_revision() <= Some(Revision::FIRST) {
        return None;
    }
    if facts.is_held {
        return Some(Fault::Held);
    }

    let fault = match fault_on_host(facts, service) {
        Some(fault) => fault,
        None => fault_in_cluster(facts),
    };
    if fault == Fault::Unknown
        && let Some(time) = service.time_to_start
    {
        return Some(Fault::Starting((time.as_secs() + 1).next_multiple_of(10)));
    }
    Some(fault)
}

/// Returns the first of the faults that keep etcd from running on this host.
fn fault_on_host(facts: &RecoveryFacts, service: &ServiceStatus) -> Option<Fault> {
    let health = &facts.host_health;
    if let Some(directory) = &health.read_only_directory {
        return Some(Fault::DiskReadOnly(directory.clone()));
    }
    if service.process != ProcessState::Running
        && let Some(obstacle) = service.obstacles.first().or(health.stopped_manager.as_ref())
    {
        return Some(Fault::CannotStart(obstacle.clone()));
    }

    let mut expired = health.expired_certificates.clone();
    expired.extend(health.expired_member_certificates.iter().map(|(_, file)| file.clone()));
    expired.sort();
    expired.dedup();
    if !expired.is_empty() {
        return Some(Fault::CertificatesExpired(expired));
    }

    if health.is_disk_full() {
        return Some(Fault::DiskFull);
    }
    if let Some(rival) = &health.rival_definition {
        return Some(Fault::CannotStart(rival.clone()));
    }
    if let Some((pid, name)) = &service.lock_holder {
        return Some(Fault::DatabaseLocked(*pid, name.clone()));
    }
    fault_in_process(facts, service.process.clone())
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
        ProcessState::Failed(error) => fault_in_error(facts, error),
    })
}

/// Returns the fault of an etcd that has exited with `error`.
fn fault_in_error(facts: &RecoveryFacts, error: String) -> Fault {
    if let Some(data) = NewerData::from_error(&error) {
        return Fault::EtcdTooOld(data);
    }
    // A record has too few settings to show whether a flag has been corrected.
    if facts.manual_control().is_some() {
        return Fault::Exited(error);
    }
    let Some((flag, rejected_value)) = rejected_flag(&error) else { return Fault::Exited(error) };

    let Some(member) = &facts.member else { return Fault::Stopped };
    let current = match flag_of_variable(flag) {
        Some(setting) => member.platform.setting(&setting),
        None => member.platform.argument(flag),
    };
    if let Some(current) = current
        && rejected_value.is_none_or(|value| value == current)
    {
        return Fault::FlagRejected { flag: flag.to_owned(), error };
    }
    // The flag has been corrected since.
    Fault::Stopped
}

/// Returns the reason why an etcd that is running has no quorum.
fn fault_in_cluster(facts: &RecoveryFacts) -> Fault {
    if !facts.peers.is_empty()
        && let Some(service) = facts.service()
        && let Some((file, problem)) = &service.rejected_certificate
    {
        Fault::PeerCertificate(file.clone(), problem)
    } else if !facts.has_running_majority() {
        Fault::PeersDown
    } else if blocked_urls(facts).is_empty() {
        Fault::Unknown
    } else {
        Fault::PeerUrlsBlocked(blocked_urls(facts))
    }
}

/// Returns the faults which prove that etcd could not serve after a restore or a join.
pub(crate) fn find_blockers(facts: &RecoveryFacts, is_join: bool) -> Vec<Fault> {
    let health = &facts.host_health;
    let Some(service) = facts.service().cloned() else { return Vec::new() };

    let mut blockers = Vec::new();
    if let Some(directory) = &health.read_only_directory {
        blockers.push(Fault::DiskReadOnly(directory.clone()));
    }
    for obstacle in service.obstacles {
        if outlasts_recovery(facts, &obstacle) {
            blockers.push(Fault::CannotStart(obstacle));
        }
    }
    // Stopping the service may end another etcd, but no other program.
    if let Some((pid, name)) = service.lock_holder
        && name != "etcd"
    {
        blockers.push(Fault::DatabaseLocked(pid, name));
    }

    // A file of CAs may also have a valid one.
    let mut expired = Vec::new();
    for (flag, file) in &health.expired_member_certificates {
        let blocks_clients = *flag == "cert-file" && !health.accepts_any_certificate;
        let blocks_peers = *flag == "peer-cert-file" && is_join;
        if blocks_clients || blocks_peers {
            expired.push(file.clone());
        }
    }
    if !expired.is_empty() {
        blockers.push(Fault::CertificatesExpired(expired));
    }

    if let Some(fault) = fault_in_process(facts, service.process) {
        let remains = match &fault {
            Fault::FlagRejected { flag, .. } => {
                !REPLACED_FLAGS.contains(&flag_of_variable(flag).as_deref().unwrap_or(flag))
            }
            Fault::CannotStart(obstacle) => outlasts_recovery(facts, obstacle),
            _ => false,
        };
        if remains {
            blockers.push(fault);
        }
    }

    if is_join && is_cut_off(facts) {
        blockers.push(Fault::PeerUrlsBlocked(blocked_urls(facts)));
    }
    blockers
}

/// Returns `true` if `obstacle` would still be there after a restore or a join.
fn outlasts_recovery(facts: &RecoveryFacts, obstacle: &StartObstacle) -> bool {
    match obstacle.persistence {
        Persistence::Remains => true,
        Persistence::UnlessDataIsLost => facts.local_revision().is_some() && !facts.is_held,
        Persistence::Ends => false,
    }
}

/// Returns `true` if this host cannot connect to the peer URLs of any running member.
fn is_cut_off(facts: &RecoveryFacts) -> bool {
    let Some(outage) = &facts.outage else { return false };
    let blocked = &outage.blocked_peer_urls;
    let mut running = facts.current_peers().filter(|peer| peer.state.is_running());
    !blocked.is_empty()
        && running.all(|peer| blocked.iter().any(|(name, _)| *name == peer.member.name))
}

fn blocked_urls(facts: &RecoveryFacts) -> Vec<String> {
    let Some(outage) = &facts.outage else { return Vec::new() };
    outage.blocked_peer_urls.iter().map(|(_, urls)| urls.clone()).collect()
}
