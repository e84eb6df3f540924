//! Describes the members that run on this host, as far as root manages them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use etcdr_schemas::address::port_of;
use etcdr_schemas::{ClusterId, MemberId};

use super::engine::Inspection;
use super::record::{Container, DIRECTORY_SETTINGS, Record, Starter, VERSION};
use super::starter::find_starter;
use crate::Error;
use crate::process::{EtcdProcess, Process};
use crate::process_settings::ProcessSettings;
use crate::readdress::first_address;
use crate::status::query;
use crate::systemd::units::{UnitFiles, defining_files};
use crate::this_host::{has_address, has_url};

/// The settings that are recorded as they are. Any other may be a secret.
const PLAIN_SETTINGS: [&str; 6] = [
    "name",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "advertise-client-urls",
    "force-new-cluster",
];
/// The settings whose addresses are the host's only on its network.
const LISTEN_SETTINGS: [&str; 3] =
    ["listen-client-urls", "listen-peer-urls", "listen-metrics-urls"];
/// The settings that name the files with which a client connects.
const TLS_SETTINGS: [&str; 6] = [
    "trusted-ca-file",
    "cert-file",
    "key-file",
    "peer-trusted-ca-file",
    "peer-cert-file",
    "peer-key-file",
];

/// A running member.
#[derive(Debug, Clone)]
pub struct Observation {
    /// The ID of its process on this host.
    pub pid: i32,
    /// The IDs in its WAL.
    pub ids: (ClusterId, MemberId),
    /// Its record, which is usable only if it has a client URL, and if `has_volume`.
    pub record: Record,
    /// `false` if the data is in a container's own layer, where a recovery cannot restore it.
    pub has_volume: bool,
    /// The certificates and keys that only the container has.
    pub unreachable_files: Vec<PathBuf>,
}

impl Observation {
    /// Returns every member that runs on this host, including those in containers.
    pub async fn all() -> Vec<Self> {
        let mut found = Vec::new();
        for etcd in EtcdProcess::all() {
            if let Some(observation) = Self::of(&etcd).await {
                found.push(observation);
            }
        }
        found
    }

    async fn of(etcd: &EtcdProcess) -> Option<Self> {
        let EtcdProcess { process, settings, .. } = etcd;
        let (starter, container) = find_starter(*process).await?;
        let has_own_network = !process.shares("ns/net", this_process());

        let data_dir = process.host_path(&etcd.data_dir);
        let wal_dir = process.host_path(&etcd.wal_dir);
        let has_volume = data_dir.is_some() && wal_dir.is_some();

        let mut paths = vec![("data-dir", data_dir)];
        if etcd.wal_dir != etcd.data_dir.join("member/wal") {
            paths.push(("wal-dir", wal_dir));
        }
        for name in TLS_SETTINGS {
            if let Some(path) = settings.path(name) {
                paths.push((name, process.host_path(&path)));
            }
        }

        let mut files = defining_files_of(&starter);
        let mut unreachable_files = Vec::new();
        for file in settings.referenced_files() {
            match process.host_path(&file) {
                Some(on_host) => files.push(on_host),
                None => unreachable_files.push(file),
            }
        }
        if let Some(config_file) = settings.config_file()
            && let Some(on_host) = process.host_path(config_file)
        {
            files.push(on_host);
        }

        let record = Record {
            version: VERSION,
            files,
            starter,
            settings: recorded_settings(settings, has_own_network, paths),
            linked_directories: linked_directories(etcd),
            client_urls: client_urls(settings, has_own_network, container.as_ref()),
            inner_data_dir: etcd.data_dir.clone(),
            has_own_network,
            owner: owner_of(*process).await?,
        };
        Some(Self { pid: process.0, ids: etcd.ids, record, has_volume, unreachable_files })
    }

    /// Returns `true` if the member has the port of `endpoint`.
    pub fn has_port_of(&self, endpoint: &str) -> bool {
        self.record.client_urls.iter().any(|url| port_of(url) == port_of(endpoint))
    }

    /// Returns `true` if `endpoint` is one of the member's URLs, or has its port on this host.
    pub fn is_served_at(&self, endpoint: &str) -> bool {
        self.record.client_urls.iter().any(|url| url == endpoint)
            || (self.has_port_of(endpoint) && has_url("", endpoint))
    }

    /// Names the process in a message.
    pub fn describe(&self) -> String {
        match &self.record.starter {
            Starter::Unknown => format!("process {}", self.pid),
            starter => format!("process {} of {starter}", self.pid),
        }
    }
}

/// Returns this host's record, or the observation of its member if that is running.
pub async fn current_record() -> Result<Option<Record>, Error> {
    let Some(stored) = Record::read()? else { return Ok(None) };
    Ok(Some(refresh(stored, Observation::all().await)))
}

fn refresh(stored: Record, running: Vec<Observation>) -> Record {
    let mut own = Vec::new();
    for observation in running {
        if observation.has_volume && observation.record.is_same_member(&stored) {
            own.push(observation.record);
        }
    }
    if own.len() != 1 {
        return stored;
    }
    let mut record = own.remove(0);

    // The stored endpoint has been proved to work with the agent's certificates.
    if let Some(proved) = stored.client_urls.first() {
        record.client_urls.sort_by_key(|url| url != proved);
        if record.client_urls.is_empty() {
            record.client_urls.push(proved.clone());
        }
    }
    record
}

/// Returns the ID of the process that has the port of a local `endpoint`, and its description.
pub async fn find_port_holder(endpoint: &str) -> (Option<i32>, String) {
    if let Some(etcd) = Observation::all().await.iter().find(|etcd| etcd.has_port_of(endpoint)) {
        return (Some(etcd.pid), etcd.describe());
    }
    if let Some(port) = port_of(endpoint)
        && let Some(pid) = etcdr_node::find_listener(port)
    {
        return (Some(pid), format!("process {pid} ({})", Process(pid).name()));
    }
    (None, "another process".to_owned())
}

fn this_process() -> Process {
    Process(rustix::process::getpid().as_raw_nonzero().get())
}

fn recorded_settings(
    settings: &ProcessSettings,
    has_own_network: bool,
    host_paths: Vec<(&str, Option<PathBuf>)>,
) -> BTreeMap<String, String> {
    let mut names = PLAIN_SETTINGS.to_vec();
    if !has_own_network {
        names.extend(LISTEN_SETTINGS);
    }

    let mut recorded = BTreeMap::new();
    for name in names {
        if let Some(value) = settings.get(name) {
            recorded.insert(name.to_owned(), value.to_owned());
        }
    }
    for (name, path) in host_paths {
        if let Some(path) = path
            && let Some(value) = path.to_str()
        {
            recorded.insert(name.to_owned(), value.to_owned());
        }
    }
    recorded
}

/// Returns the directories whose setting leads through a link that the host has too.
fn linked_directories(etcd: &EtcdProcess) -> BTreeMap<String, PathBuf> {
    let mut linked = BTreeMap::new();
    for (name, open) in DIRECTORY_SETTINGS.into_iter().zip([&etcd.data_dir, &etcd.wal_dir]) {
        let Some(named) = etcd.settings.path(name) else { continue };
        let is_link = named != *open && named.canonicalize().is_ok_and(|real| real == *open);
        if is_link && etcd.process.host_path(open).as_ref() == Some(open) {
            linked.insert(name.to_owned(), named);
        }
    }
    linked
}

/// Returns the URLs at which the host can reach the member.
fn client_urls(
    settings: &ProcessSettings,
    has_own_network: bool,
    container: Option<&Inspection>,
) -> Vec<String> {
    if !has_own_network {
        return settings.client_urls();
    }

    let mut urls = Vec::new();
    if let Some(container) = container {
        for url in settings.urls("listen-client-urls", "http://localhost:2379") {
            urls.extend(container.published_urls(&url));
        }
    }

    // The server's certificate may name only the host's own address.
    for url in settings.urls("advertise-client-urls", "") {
        let Some(address) = first_address(&url) else { continue };
        if !address.is_loopback() && !address.is_unspecified() && has_address(address) {
            urls.push(url);
        }
    }
    urls
}

/// Returns the owner as an argument of `chown`. The host's users have other IDs on another machine,
/// whereas a container's have no names on the host.
async fn owner_of(process: Process) -> Option<String> {
    let (user, group) = process.owner()?;
    if process.shares("root", this_process()) {
        let entry = query("getent", &["passwd", &user.to_string()]).await;
        if let Some((name, _)) = entry.split_once(':') {
            return Some(format!("{name}:"));
        }
    }
    Some(format!("{user}:{group}"))
}

fn defining_files_of(starter: &Starter) -> Vec<PathBuf> {
    let mut files = match starter {
        Starter::Unit(name) => {
            let host_name = rustix::system::uname().nodename().to_string_lossy().into_owned();
            defining_files(name, &UnitFiles::on_disk(&host_name))
        }
        Starter::Container(Container { compose: Some(project), .. }) => {
            let mut files = project.files.clone();
            files.push(project.directory.join(".env"));
            files
        }
        Starter::Container(_) | Starter::Unknown => Vec::new(),
    };

    // A generator writes the files in /run again at each boot.
    files.retain(|file| file.is_file() && !file.starts_with("/run"));
    files
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::super::record::tests::record;
    use super::*;

    /// Returns a member with a published port, which the unit `name` starts, or else the container
    /// of [`record`].
    fn observation(unit: Option<&str>, data_dir: &str, port: u16) -> Observation {
        let mut record = record().with_data_dir(Some(data_dir.as_ref()));
        record.client_urls = vec![format!("http://127.0.0.1:{port}")];
        record.starter = unit.map_or(record.starter, |name| Starter::Unit(name.to_owned()));
        let ids = (ClusterId(1), MemberId(1));
        Observation { pid: 7, ids, record, has_volume: true, unreachable_files: Vec::new() }
    }

    #[test]
    fn only_the_recorded_starter_replaces_the_record() {
        let own = observation(None, "/moved", 12379);
        let decoy = observation(Some("decoy.service"), "/decoy", 12379);
        for (running, expected) in [
            (vec![], "/d"),
            (vec![decoy.clone()], "/d"),
            (vec![decoy, own.clone()], "/moved"),
            (vec![Observation { has_volume: false, ..own }], "/d"),
        ] {
            assert_eq!(refresh(record(), running).data_dir(), Path::new(expected));
        }
    }

    #[test]
    fn record_has_no_secret_and_no_address_of_another_network() {
        let flags = ["name", "root-password", "initial-cluster-token", "listen-peer-urls"];
        let settings = ProcessSettings::from_flags(flags.map(|it| (it.into(), "a".into())).into());
        for (has_own_network, expected) in
            [(true, &["name"][..]), (false, &["listen-peer-urls", "name"])]
        {
            let recorded = recorded_settings(&settings, has_own_network, Vec::new());
            assert_eq!(Vec::from_iter(recorded.keys()), expected);
        }
    }
}
