//! Derives a server's etcd member from its settings, and from the files that it generates.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use etcdr_repository::HostFile;
use etcdr_schemas::Sha256Digest;
use etcdr_setup::support::go_yaml;
use serde_json::{Map, Value};

use super::settings::ServerSettings;
use crate::process_settings::ProcessSettings;
use crate::readdress::first_address;
use crate::server_commands::ServerCommands;
use crate::server_token::Token;
use crate::systemd::units::{Service, Unit, UnitError, UnitFiles};
use crate::this_host::default_address;

/// The files in which a server records its member's name and settings.
pub(super) const NAME_FILE: &str = "db/etcd/name";
pub(super) const GENERATED_CONFIG: &str = "db/etcd/config";
pub(super) const SQLITE_FILE: &str = "db/state.db";
pub(super) const NODE_PASSWORD: &str = "/etc/rancher/node/password";
/// The suffix that `with-node-id` adds to the Node's name.
pub(super) const NODE_ID: &str = "/etc/rancher/node/id";
/// The generated settings that remain true. A reset leaves `force-new-cluster` among the others.
const LASTING_SETTINGS: [&str; 3] = ["listen-metrics-urls", "quota-backend-bytes", "wal-dir"];

/// A server of k3s or RKE2.
pub(super) struct Server {
    /// Its unit, with the settings that it gives etcd.
    pub(super) unit: Unit,
    pub(super) settings: ServerSettings,
    pub(super) commands: ServerCommands,
    /// The token in the user's settings.
    pub(super) token: Option<Token>,
    /// `true` if the server has run an etcd member.
    pub(super) has_member: bool,
    /// The URL at which clients on this host reach etcd.
    pub(super) local_url: String,
}

impl Server {
    /// Reads the unit `name`. Returns `None` if it runs no server.
    pub(super) fn read(name: &str, files: &UnitFiles<'_>) -> Result<Option<Self>, UnitError> {
        let Some(mut service) = Service::read(name, files)? else { return Ok(None) };
        let Some(distribution) = service.distribution() else { return Ok(None) };
        let settings = ServerSettings::read(&service, distribution, files)?;

        let default_root = Path::new("/var/lib/rancher").join(distribution);
        let root = settings.path("data-dir").unwrap_or(default_root);
        let defaults = ServerCommands::with_defaults(distribution, &root);
        let port = settings.get("supervisor-port").or(settings.get("https-listen-port"));
        let commands = ServerCommands {
            program: service.program.clone(),
            unit: name.to_owned(),
            config_file: settings.config_file.clone(),
            unit_flags: settings.printable_flags(),
            port: port.unwrap_or_default().parse().unwrap_or(defaults.port),
            ..defaults
        };

        service.definition_files.extend(settings.files.iter().cloned());
        let token_text = match settings.path("token-file") {
            Some(path) if path != commands.path("token") => {
                let text = files.read(&path)?;
                service.definition_files.push(path);
                text
            }
            _ => settings.get("token").map(str::to_owned),
        };

        let name = files.read(&commands.path(NAME_FILE))?.filter(|name| !name.trim().is_empty());
        let has_member = name.is_some();
        let etcd = etcd_settings(&settings, &commands, name, files)?;
        Ok(Some(Self {
            local_url: etcd.get("listen-client-urls").unwrap_or_default().to_owned(),
            unit: Unit::new(service, etcd)?,
            token: token_text.and_then(|text| Token::parse(text.as_bytes())),
            settings,
            commands,
            has_member,
        }))
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.commands.path(name)
    }

    /// Returns `true` if a recovery may stop and start this server.
    pub(super) fn is_automated(&self) -> bool {
        self.commands.distribution == "k3s"
    }

    /// Returns `true` unless this host's disk is known to have no WAL.
    pub(super) fn has_wal(&self) -> bool {
        self.unit.settings.wal_dir().try_exists().unwrap_or(true)
    }

    /// Returns `true` if this host's server has started without etcd.
    pub(super) fn uses_sqlite(&self) -> bool {
        !self.has_wal() && self.path(SQLITE_FILE).exists()
    }

    /// Returns the reason why the settings rule out a member on this host.
    pub(super) fn other_datastore(&self) -> Option<&'static str> {
        if self.settings.get("datastore-endpoint").is_some() {
            return Some("it uses an external datastore");
        }
        if self.settings.is_enabled("disable-etcd") {
            return Some("it sets disable-etcd");
        }
        None
    }

    /// Returns the paths that a replacement machine needs. The chart lists those that always exist.
    pub(super) fn host_files(&self) -> Vec<PathBuf> {
        let directory = Path::new("/etc/rancher").join(self.commands.distribution);
        let mut others = vec![self.commands.config_file.clone(), self.commands.drop_in_dir()];
        for setting in ["token-file", "agent-token-file"] {
            if let Some(path) = self.settings.path(setting) {
                others.push(path);
            }
        }
        others.retain(|path| !path.starts_with(&directory) && *path != self.path("token"));

        let own = ["token", "tls", "cred", NAME_FILE, GENERATED_CONFIG].map(|name| self.path(name));
        let mut paths = Vec::from(own);
        paths.extend([directory, NODE_PASSWORD.into(), NODE_ID.into()]);
        if let Some(unit_file) = self.unit.definition_files.first() {
            paths.push(unit_file.clone());
        }
        paths.extend(others);
        paths
    }

    /// Returns `true` if `file` is one of the files that have the server's settings.
    pub(super) fn is_defined_by(&self, file: &HostFile) -> bool {
        self.unit.definition_files.contains(&file.path)
    }
}

/// Returns the settings that the server gives etcd at its next start.
fn etcd_settings(
    settings: &ServerSettings,
    commands: &ServerCommands,
    name: Option<String>,
    files: &UnitFiles<'_>,
) -> Result<ProcessSettings, UnitError> {
    let text = files.read(&commands.path(GENERATED_CONFIG))?.unwrap_or_default();
    // k3s writes this file anew at each start, so a corrupt one must not prevent a recovery.
    let document: Map<String, Value> = go_yaml::parse_as(&text).unwrap_or_default();
    let generated = ProcessSettings::from_document(document);
    let addresses = generated.client_urls().into_iter().filter_map(|url| first_address(&url));
    let (loopback, others): (Vec<_>, Vec<_>) = addresses.partition(IpAddr::is_loopback);

    let configured = settings.get("node-ip").and_then(first_address);
    let mut address = configured.or(others.first().copied());
    if address.is_none() && files.reads_disk {
        address = default_address();
    }
    let loopback = loopback.first().copied().unwrap_or(Ipv4Addr::LOCALHOST.into());

    // The server takes the name from its file, and expects the Node's name with a suffix.
    let name = match name {
        Some(name) => name,
        None => {
            let node = settings.get("node-name").unwrap_or(files.host_name).to_lowercase();
            format!("{node}-{:.8}", Sha256Digest::of(node.as_bytes()).to_string())
        }
    };

    let mut values = vec![
        ("name", name.trim().to_owned()),
        ("data-dir", commands.path("db/etcd").display().to_string()),
        ("trusted-ca-file", commands.path("tls/etcd/server-ca.crt").display().to_string()),
        ("listen-client-urls", https_url(loopback, 2379)),
        ("force-new-cluster", settings.is_enabled("cluster-reset").to_string()),
    ];
    if let Some(address) = address {
        values.push(("advertise-client-urls", https_url(address, 2379)));
        values.push(("initial-advertise-peer-urls", https_url(address, 2380)));
        // A reset, which is how RKE2 is recovered, adopts a new address on its own.
        if commands.distribution == "k3s" {
            values.push(("listen-peer-urls", https_url(address, 2380)));
        }
    }
    for name in LASTING_SETTINGS {
        if let Some(value) = generated.get(name) {
            values.push((name, value.to_owned()));
        }
    }

    let flags = values.into_iter().map(|(name, value)| (name.to_owned(), value));
    Ok(ProcessSettings::from_flags(flags.collect()))
}

fn https_url(address: IpAddr, port: u16) -> String {
    format!("https://{}", SocketAddr::new(address, port))
}
