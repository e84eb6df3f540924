//! Finds the unit that runs this host's etcd member.

use std::fmt;
use std::fs;
use std::path::Path;

use etcdr_node::ProcessFilter;
use etcdr_schemas::config::Config;

use super::files::UnitFiles;
use super::unit::{Unit, real};
use crate::platform::process::Process;
use crate::platform::process_settings::ProcessSettings;
use crate::platform::this_host::{self, port_of};

/// The units that are assumed to run etcd, even if their command does not show it.
const WELL_KNOWN_UNITS: [&str; 2] = ["etcd.service", "etcdr-node.service"];

/// The criteria that select a unit.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct UnitSearch<'a> {
    /// The name of the unit, with or without `.service`.
    pub(crate) name: Option<&'a str>,
    pub(crate) data_dir: Option<&'a Path>,
    /// The configured etcd endpoint.
    pub(crate) endpoint: Option<&'a str>,
}

/// The reason why no unit can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum UnitProblem {
    /// Each of these units may be the one.
    Ambiguous(Vec<String>),
    /// The settings of a unit cannot be determined, or do not meet the criteria.
    Unusable { unit: String, reason: String },
    /// This unit describes a member, but something else may run that member now.
    Masked(String),
    /// This unit runs a Kubernetes server that has no etcd member, for this reason.
    NoEtcd { unit: String, reason: &'static str },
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
            let unusable = |reason: String| UnitProblem::Unusable { unit: name.clone(), reason };
            let is_expected = self.name.is_some() || process.is_some();

            match Unit::read(&name, files) {
                Ok(Some(unit)) => match self.mismatch(&unit, files.host_name) {
                    Some(reason) => mismatch = Some(unusable(reason)),
                    None => {
                        let checked = check_unit(&unit, files, process).map_err(unusable);
                        candidates.push((name, checked.map(|()| unit)));
                    }
                },
                Ok(None) if is_expected => {
                    let problem = unusable("it does not exist, or is masked".to_owned());
                    candidates.push((name, Err(problem)));
                }
                Err(reason) if is_expected || WELL_KNOWN_UNITS.contains(&name.as_str()) => {
                    let problem = unusable(reason.to_string());
                    candidates.push((name, Err(problem)));
                }
                Ok(None) | Err(_) => {}
            }
        }

        if candidates.len() > 1 {
            return Err(UnitProblem::Ambiguous(candidates.into_iter().map(|it| it.0).collect()));
        }
        candidates.pop().map(|(_, result)| result).or(mismatch.map(Err)).transpose()
    }

    /// Returns the reason why `unit` does not meet the criteria, or `None` if it does.
    pub(crate) fn mismatch(&self, unit: &Unit, host_name: &str) -> Option<String> {
        let data_dir = unit.settings.data_dir();
        if self.data_dir.is_some_and(|wanted| real(wanted) != real(&data_dir)) {
            return Some(format!("its data directory is {}", data_dir.display()));
        }

        // The default endpoint was not necessarily chosen, so it selects nothing.
        let is_chosen = |it: &&str| self.name.is_none() && *it != Config::default().etcd.endpoint;
        let endpoint = self.endpoint.filter(is_chosen)?;
        (!serves_endpoint(unit, endpoint, host_name))
            .then(|| format!("it does not serve the configured endpoint {endpoint}"))
    }
}

/// Returns `true` if `endpoint` is a client URL of the unit, or has its port on this host.
pub(crate) fn serves_endpoint(unit: &Unit, endpoint: &str, host_name: &str) -> bool {
    let is_local = this_host::has_url(host_name, endpoint);
    let urls = unit.settings.client_urls();
    urls.iter().any(|url| url == endpoint || is_local && port_of(url) == port_of(endpoint))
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

    let directories = |it: &ProcessSettings| [it.data_dir(), it.wal_dir()].map(|dir| real(&dir));
    let Some(running) = process.and_then(|process| process.settings.as_ref()) else {
        return Ok(());
    };
    let mut pairs = directories(running).into_iter().zip(directories(&unit.settings));
    pairs.find(|(used, configured)| used != configured).map_or(Ok(()), |(used, configured)| {
        let [used, configured] = [used.display(), configured.display()];
        Err(format!("etcd is running on {used}, but its next start would use {configured}"))
    })
}

/// Returns `true` if systemd manages the processes that this process sees.
pub(crate) fn is_systemd_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
        && fs::read_to_string("/proc/1/comm").is_ok_and(|name| name.trim_end() == "systemd")
}

/// Returns the etcd processes of system services, except those of drills.
fn running_etcd_processes() -> Vec<RunningEtcd> {
    let read_process = |pid| {
        let unit = service_of(&Process(pid).cgroups())?;
        Some(RunningEtcd { unit, settings: Process(pid).etcd_settings() })
    };
    let is_member = |process: &RunningEtcd| {
        !process.unit.starts_with("etcdr-") || WELL_KNOWN_UNITS.contains(&process.unit.as_str())
    };
    let pids = ProcessFilter::in_host_network("etcd").pids().into_iter();
    pids.filter_map(read_process).filter(is_member).collect()
}

/// Returns the system service that the content of `/proc/PID/cgroup` names.
pub(crate) fn service_of(cgroups: &str) -> Option<String> {
    let paths = cgroups.lines().filter_map(|line| {
        line.strip_prefix("0::").or_else(|| Some(line.split_once(":name=systemd:")?.1))
    });
    let mut units =
        paths.filter(|it| !it.contains("/user.slice/")).flat_map(|it| it.rsplit('/').next());
    units.find(|unit| unit.ends_with(".service")).map(str::to_owned)
}
