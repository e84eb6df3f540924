//! Describes the members that run on this host, as far as root manages them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use etcdr_schemas::{ClusterId, MemberId};

use super::engine::Inspection;
use super::record::{DIRECTORY_SETTINGS, Record, Starter, VERSION};
use super::starter::find_starter;
use crate::Error;
use crate::platform::process::{EtcdProcess, Process};
use crate::platform::process_settings::ProcessSettings;
use crate::platform::readdress::first_address;
use crate::platform::status::query;
use crate::platform::systemd::units::{UnitFiles, defining_files};
use crate::platform::this_host::{has_address, has_url, port_of};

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
pub(crate) struct Observation {
    pub(crate) pid: i32,
    /// The IDs in its WAL.
    pub(crate) ids: (ClusterId, MemberId),
    /// Its record, which is usable only if it has a client URL, and if `has_volume`.
    pub(crate) record: Record,
    /// `false` if the data is in a container's own layer, where a recovery cannot restore it.
    pub(crate) has_volume: bool,
    /// The certificates and keys that only the container has.
    pub(crate) unreachable_files: Vec<PathBuf>,
}

impl Observation {
    pub(crate) async fn all() -> Vec<Self> {
        let mut found = Vec::new();
        for etcd in EtcdProcess::all() {
            found.extend(Self::of(&etcd).await);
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
        let is_wal_apart = etcd.wal_dir != etcd.data_dir.join("member/wal");
        let mut paths = vec![("data-dir", data_dir), ("wal-dir", wal_dir.filter(|_| is_wal_apart))];
        let on_host = |name| (name, settings.path(name).and_then(|it| process.host_path(&it)));
        paths.extend(TLS_SETTINGS.map(on_host));

        let mut named = settings.referenced_files();
        let is_unreachable = |file: &&PathBuf| process.host_path(file).is_none();
        let unreachable_files = named.iter().filter(is_unreachable).cloned().collect();
        named.extend(settings.config_file().map(Path::to_owned));
        let named = named.iter().filter_map(|file| process.host_path(file));

        let record = Record {
            version: VERSION,
            files: defining_files_of(&starter).into_iter().chain(named).collect(),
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
    pub(crate) fn has_port_of(&self, endpoint: &str) -> bool {
        self.record.client_urls.iter().any(|url| port_of(url) == port_of(endpoint))
    }

    /// Returns `true` if `endpoint` is one of the member's URLs, or has its port on this host.
    pub(crate) fn is_served_at(&self, endpoint: &str) -> bool {
        self.record.client_urls.iter().any(|url| url == endpoint)
            || self.has_port_of(endpoint) && has_url("", endpoint)
    }

    /// Names the process in a message.
    pub(crate) fn describe(&self) -> String {
        match &self.record.starter {
            Starter::Unknown => format!("process {}", self.pid),
            starter => format!("process {} of {starter}", self.pid),
        }
    }
}

/// Returns this host's record, or the observation of its member if that is running.
pub(crate) async fn current_record() -> Result<Option<Record>, Error> {
    let Some(stored) = Record::read()? else { return Ok(None) };
    Ok(Some(refresh(stored, Observation::all().await)))
}

fn refresh(stored: Record, running: Vec<Observation>) -> Record {
    let usable = running.into_iter().filter(|it| it.has_volume).map(|it| it.record);
    let own: Vec<_> = usable.filter(|record| record.is_same_member(&stored)).collect();
    let Ok([mut record]) = <[Record; 1]>::try_from(own) else { return stored };
    // The stored endpoint has been proved to work with the agent's certificates.
    let proved = stored.client_urls.first();
    record.client_urls.sort_by_key(|url| Some(url) != proved);
    record.client_urls.extend(proved.filter(|_| record.client_urls.is_empty()).cloned());
    record
}

/// Returns the ID of the process that has the port of a local `endpoint`, and its description.
pub(crate) async fn find_port_holder(endpoint: &str) -> (Option<i32>, String) {
    if let Some(etcd) = Observation::all().await.iter().find(|it| it.has_port_of(endpoint)) {
        return (Some(etcd.pid), etcd.describe());
    }
    let pid = port_of(endpoint).and_then(etcdr_node::find_listener);
    let describe = |pid| format!("process {pid} ({})", Process(pid).name());
    (pid, pid.map_or("another process".to_owned(), describe))
}

fn this_process() -> Process {
    Process(rustix::process::getpid().as_raw_nonzero().get())
}

fn recorded_settings(
    settings: &ProcessSettings,
    has_own_network: bool,
    host_paths: Vec<(&str, Option<PathBuf>)>,
) -> BTreeMap<String, String> {
    let names = PLAIN_SETTINGS.iter().chain(LISTEN_SETTINGS.iter().filter(|_| !has_own_network));
    let plain = names.filter_map(|name| Some((*name, settings.get(name)?.to_owned())));
    let paths = host_paths.into_iter().filter_map(|(name, it)| Some((name, it?.to_str()?.into())));
    plain.chain(paths).map(|(name, value)| (name.to_owned(), value)).collect()
}

/// Returns the directories whose setting leads through a link that the host has too.
fn linked_directories(etcd: &EtcdProcess) -> BTreeMap<String, PathBuf> {
    let directories = DIRECTORY_SETTINGS.into_iter().zip([&etcd.data_dir, &etcd.wal_dir]);
    let linked = directories.filter_map(|(name, open)| {
        let named = etcd.settings.path(name)?;
        let is_link = named != *open && named.canonicalize().is_ok_and(|it| it == *open);
        (is_link && etcd.process.host_path(open)? == *open).then(|| (name.to_owned(), named))
    });
    linked.collect()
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
    let listening = settings.urls("listen-client-urls", "http://localhost:2379");
    let published = listening.iter().flat_map(|url| Some(container?.published_urls(url)));
    // The server's certificate may name only the host's own address.
    let is_on_host = |url: &String| {
        first_address(url)
            .is_some_and(|it| !it.is_loopback() && !it.is_unspecified() && has_address(it))
    };
    let advertised = settings.urls("advertise-client-urls", "").into_iter().filter(is_on_host);
    published.flatten().chain(advertised).collect()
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
        Starter::Container(container) => {
            let projects = container.compose.iter();
            projects
                .flat_map(|it| it.files.iter().cloned().chain([it.directory.join(".env")]))
                .collect()
        }
        Starter::Unknown => Vec::new(),
    };
    // A generator writes the files in /run again at each boot.
    files.retain(|file| file.is_file() && !file.starts_with("/run"));
    files
}

#[cfg(test)]
pub(crate) mod tests {
    use super::super::record::tests::record;
    use super::*;

    /// Returns a member with a published port, which the unit `name` starts, or else the container
    /// of [`record`].
    pub(crate) fn observation(unit: Option<&str>, data_dir: &str, port: u16) -> Observation {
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
