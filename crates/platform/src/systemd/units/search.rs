//! Finds the unit that runs this host's etcd member.

use std::path::Path;
use std::{fmt, fs};

use etcdr_node::ProcessFilter;
use etcdr_schemas::address::port_of;
use etcdr_schemas::config::Config;

use super::files::UnitFiles;
use super::unit::{Unit, real};
use crate::process::Process;
use crate::process_settings::ProcessSettings;
use crate::this_host::{self};

/// The units that are assumed to run etcd, even if their command does not show it.
const WELL_KNOWN_UNITS: [&str; 2] = ["etcd.service", "etcdr-node.service"];

/// The criteria that select a unit.
#[derive(Debug, Clone, Copy, Default)]
pub struct UnitSearch<'a> {
    /// The name of the unit, with or without `.service`.
    pub name: Option<&'a str>,
    /// The data directory that the unit's etcd must use.
    pub data_dir: Option<&'a Path>,
    /// The configured etcd endpoint.
    pub endpoint: Option<&'a str>,
}

/// The reason why no unit can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UnitProblem {
    /// Each of these units may be the one.
    Ambiguous(Vec<String>),
    /// The settings of a unit cannot be determined, or do not meet the criteria.
    Unusable {
        /// The name of the unit.
        unit: String,
        /// The cause, as a clause.
        reason: String,
    },
    /// This unit describes a member, but something else may run that member now.
    Masked(String),
    /// This unit runs a Kubernetes server that has no etcd member, for this reason.
    NoEtcd {
        /// The name of the unit.
        unit: String,
        /// The cause, as a clause.
        reason: &'static str,
    },
}

/// An etcd process of a system service.
#[derive(Debug, Clone)]
pub(crate) struct RunningEtcd {
    pub(super) unit: String,
    /// The settings, or `None` if this user cannot read them.
    pub(super) settings: Option<ProcessSettings>,
}

impl fmt::Display for UnitProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ambiguous(units) => write!(f, "select one of {} with --unit", units.join(", ")),
            Self::Unusable { unit, reason } => write!(f, "cannot use {unit}: {reason}"),
            Self::NoEtcd { unit, reason } => write!(f, "{unit} runs no etcd: {reason}"),
            Self::Masked(unit) => write!(f, "{unit} is masked. If it runs this member, unmask it"),
        }
    }
}

impl UnitSearch<'_> {
    /// Searches this host's disk and processes. Returns `None` if no unit runs etcd.
    pub(crate) fn find_on_host(&self, host_name: &str) -> Result<Option<Unit>, UnitProblem> {
        self.find_in_view(&UnitFiles::on_disk(host_name))
    }

    /// Searches a view of this host's files, and this host's processes.
    pub(crate) fn find_in_view(&self, files: &UnitFiles<'_>) -> Result<Option<Unit>, UnitProblem> {
        self.find(files, &running_etcd_processes())
    }

    /// Searches `files` and the units of the `running` processes.
    pub(crate) fn find(
        &self,
        files: &UnitFiles<'_>,
        running: &[RunningEtcd],
    ) -> Result<Option<Unit>, UnitProblem> {
        let mut names = files.service_names("etcd");
        names.extend(running.iter().map(|process| process.unit.clone()));
        if let Some(name) = self.name {
            let unit = format!("{}.service", name.trim_end_matches(".service"));
            names = [files.resolve_alias(&unit)].into();
        }

        let mut candidates = Vec::new();
        let mut mismatch = None;
        for name in names {
            let process = running.iter().find(|process| process.unit == name);
            let is_expected = self.name.is_some() || process.is_some();

            let candidate = match Unit::read(&name, files) {
                Ok(Some(unit)) => {
                    if let Some(reason) = self.mismatch(&unit, files.host_name) {
                        mismatch = Some(UnitProblem::Unusable { unit: name, reason });
                        continue;
                    }
                    match check_unit(&unit, files, process) {
                        Ok(()) => Ok(unit),
                        Err(reason) => Err(reason),
                    }
                }
                Ok(None) if is_expected => Err("it does not exist, or is masked".to_owned()),
                Err(reason) if is_expected || WELL_KNOWN_UNITS.contains(&name.as_str()) => {
                    Err(reason.to_string())
                }
                Ok(None) | Err(_) => continue,
            };
            candidates.push((name, candidate));
        }

        if candidates.len() > 1 {
            let names = candidates.into_iter().map(|(name, _)| name).collect();
            return Err(UnitProblem::Ambiguous(names));
        }
        match candidates.pop() {
            Some((_, Ok(unit))) => Ok(Some(unit)),
            Some((name, Err(reason))) => Err(UnitProblem::Unusable { unit: name, reason }),
            None if let Some(problem) = mismatch => Err(problem),
            None => Ok(None),
        }
    }

    /// Returns the reason why `unit` does not meet the criteria, or `None` if it does.
    pub(crate) fn mismatch(&self, unit: &Unit, host_name: &str) -> Option<String> {
        let data_dir = unit.settings.data_dir();
        if self.data_dir.is_some_and(|wanted| real(wanted) != real(&data_dir)) {
            return Some(format!("its data directory is {}", data_dir.display()));
        }

        let endpoint = self.endpoint?;
        // The default endpoint was not necessarily chosen, so it selects nothing.
        if self.name.is_some() || endpoint == Config::default().etcd.endpoint {
            return None;
        }
        if serves_endpoint(unit, endpoint, host_name) {
            return None;
        }
        Some(format!("it does not serve the configured endpoint {endpoint}"))
    }
}

/// Returns `true` if `endpoint` is a client URL of the unit, or has its port on this host.
pub(crate) fn serves_endpoint(unit: &Unit, endpoint: &str, host_name: &str) -> bool {
    let is_local = this_host::has_url(host_name, endpoint);
    let urls = unit.settings.client_urls();
    urls.iter().any(|url| url == endpoint || (is_local && port_of(url) == port_of(endpoint)))
}

/// Checks that the unit's files describe the etcd that systemd starts, and the one that runs.
fn check_unit(
    unit: &Unit,
    files: &UnitFiles<'_>,
    process: Option<&RunningEtcd>,
) -> Result<(), String> {
    if files.reads_disk {
        unit.check_program()?;
    }

    let Some(RunningEtcd { settings: Some(running), .. }) = process else { return Ok(()) };
    check_same_directory(&running.data_dir(), &unit.settings.data_dir())?;
    check_same_directory(&running.wal_dir(), &unit.settings.wal_dir())
}

fn check_same_directory(used: &Path, configured: &Path) -> Result<(), String> {
    let used = real(used);
    let configured = real(configured);
    if used == configured {
        return Ok(());
    }
    Err(format!(
        "etcd is running on {}, but its next start would use {}",
        used.display(),
        configured.display()
    ))
}

/// Returns `true` if systemd manages the processes that this process sees.
pub(crate) fn is_systemd_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
        && fs::read_to_string("/proc/1/comm").is_ok_and(|name| name.trim_end() == "systemd")
}

/// Returns the etcd processes of system services, except those of drills.
fn running_etcd_processes() -> Vec<RunningEtcd> {
    let mut running = Vec::new();
    for pid in ProcessFilter::in_host_network("etcd").pids() {
        let Some(unit) = service_of(&Process(pid).cgroups()) else { continue };
        let settings = Process(pid).etcd_settings();
        if !unit.starts_with("etcdr-") || WELL_KNOWN_UNITS.contains(&unit.as_str()) {
            running.push(RunningEtcd { unit, settings });
        }
    }
    running
}

/// Returns the system service that the content of `/proc/PID/cgroup` names.
pub(crate) fn service_of(cgroups: &str) -> Option<String> {
    for line in cgroups.lines() {
        let Some(path) = systemd_cgroup_path(line) else { continue };
        let unit = path.rsplit('/').next().unwrap_or(path);
        if !path.contains("/user.slice/") && unit.ends_with(".service") {
            return Some(unit.to_owned());
        }
    }
    None
}

/// Returns the path in a line about the unified hierarchy, or about systemd's own in cgroup v1.
fn systemd_cgroup_path(line: &str) -> Option<&str> {
    if let Some(path) = line.strip_prefix("0::") {
        return Some(path);
    }
    let (_, path) = line.split_once(":name=systemd:")?;
    Some(path)
}
