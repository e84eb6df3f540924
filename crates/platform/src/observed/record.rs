//! The record of a member's process, which stands in for it while etcd is down or its host is lost.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fmt, fs, io};

use etcdr_repository::HostFile;
use etcdr_setup::support::go_yaml;
use etcdr_setup::support::text_file::read_text;
use serde::{Deserialize, Serialize};

use super::cgroup::Engine;
use crate::Error;
use crate::layout::host_file_error;
use crate::process::resolve_in_root;
use crate::process_settings::ProcessSettings;
use crate::saved::regular_file_content;

/// It is outside `/etc/etcdr`, where a second saved file would make a recovery restore the agent's
/// configuration without its secrets.
pub const RECORD_PATH: &str = "/etc/etcdr-member/member.json";
pub(super) const VERSION: u32 = 1;
pub(super) const DIRECTORY_SETTINGS: [&str; 2] = ["data-dir", "wal-dir"];

/// The way in which a host runs its member. All paths are those of the host, unless marked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub(super) version: u32,
    /// What starts the member.
    pub starter: Starter,
    /// The settings that a recovery depends on, by the names of their flags.
    pub(super) settings: BTreeMap<String, String>,
    /// The directories in `settings` that etcd reaches through a symbolic link, as it names them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) linked_directories: BTreeMap<String, PathBuf>,
    /// The URLs at which a client on this host can reach the member, best first.
    pub client_urls: Vec<String>,
    /// The data directory as etcd sees it.
    pub(super) inner_data_dir: PathBuf,
    /// `true` if the addresses in the member's URLs need not be the host's.
    pub(super) has_own_network: bool,
    /// The owner of the data, as an argument of `chown`.
    pub(super) owner: String,
    /// The settings, certificates and definitions that a replacement of the host needs.
    pub(crate) files: Vec<PathBuf>,
}

/// The thing that an operator stops and starts to control the member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Starter {
    /// A systemd unit, by its name.
    Unit(String),
    /// A container engine.
    Container(Container),
    /// Something that etcdr cannot identify, such as a shell.
    Unknown,
}

/// A container. Its ID is not recorded, because it changes whenever the container is created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    pub(super) engine: Engine,
    pub(super) name: String,
    pub(super) compose: Option<Compose>,
}

/// The service of a Compose project.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Compose {
    pub(super) project: String,
    pub(super) service: String,
    pub(super) directory: PathBuf,
    pub(super) files: Vec<PathBuf>,
    /// The values of `--env-file`, which replace the project's `.env`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) env_files: Vec<PathBuf>,
}

impl Record {
    /// Reads this host's record, if it has one.
    pub fn read() -> Result<Option<Self>, Error> {
        let path = Path::new(RECORD_PATH);
        let text = match read_text(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(host_file_error(path))?,
        };

        let record = Self::parse(text.as_bytes()).map_err(host_file_error(path))?;
        Ok(Some(record.on_this_host()))
    }

    /// Returns the record among saved files, if they have one.
    pub(crate) fn find(files: &[HostFile]) -> Result<Option<Self>, Error> {
        let Some(file) = files.iter().find(|file| is_record(file)) else { return Ok(None) };
        let Some(bytes) = regular_file_content(file) else { return Ok(None) };

        let record = Self::parse(bytes).map_err(host_file_error(RECORD_PATH.as_ref()))?;
        Ok(Some(record))
    }

    fn parse(bytes: &[u8]) -> io::Result<Self> {
        let document: serde_json::Value = serde_json::from_slice(bytes)?;
        if document.get("version") != Some(&VERSION.into()) {
            return Err(io::Error::other("the record needs a newer version of etcdr"));
        }

        let record: Self = serde_json::from_value(document)?;
        if !record.data_dir().is_absolute() || record.client_urls.is_empty() {
            return Err(io::Error::other("the record lacks a data directory or a client URL"));
        }
        Ok(record)
    }

    /// Returns the record with the directories that etcd would use on this host now. A link may
    /// have moved since the record was written, as a snap's does at each refresh.
    pub(crate) fn on_this_host(mut self) -> Self {
        let has_host_paths = self.inner_data_dir == self.data_dir();
        let is_configured_here = has_host_paths && !matches!(self.starter, Starter::Container(_));

        for name in DIRECTORY_SETTINGS {
            let named = if is_configured_here && let Some(path) = self.configured_directory(name) {
                path
            } else if let Some(link) = self.linked_directories.get(name) {
                link.clone()
            } else {
                continue;
            };
            if let Some(current) = resolve_in_root(&named, |link| fs::read_link(link).ok()) {
                self.settings.insert(name.to_owned(), current.display().to_string());
            }
        }

        if has_host_paths {
            self.inner_data_dir = self.data_dir();
        }
        self
    }

    /// Returns the directory that etcd's configuration file names, if this host has it or a link
    /// to it.
    fn configured_directory(&self, name: &str) -> Option<PathBuf> {
        for file in &self.files {
            let Ok(text) = read_text(file) else { continue };
            let Some(document) = go_yaml::parse(&text) else { continue };
            let Some(value) = document[name].as_str() else { continue };

            let directory = PathBuf::from(value);
            let is_known = directory.is_dir() || directory.ancestors().any(Path::is_symlink);
            if directory.is_absolute() && is_known {
                return Some(directory);
            }
        }
        None
    }

    /// Returns the record as it is stored.
    pub fn to_text(&self) -> String {
        serde_json::to_string_pretty(self).unwrap_or_default() + "\n"
    }

    pub(super) fn etcd_settings(&self) -> ProcessSettings {
        ProcessSettings::from_flags(self.settings.clone().into_iter().collect())
    }

    /// Returns the data directory, as a path of this host.
    pub fn data_dir(&self) -> PathBuf {
        self.etcd_settings().data_dir()
    }

    /// Returns `true` if `name`, with or without `.service`, is the unit that starts the member.
    pub fn has_unit(&self, name: &str) -> bool {
        self.starter == Starter::Unit(format!("{}.service", name.trim_end_matches(".service")))
    }

    /// Returns `true` if both records are of the same member, at different times.
    pub fn is_same_member(&self, other: &Self) -> bool {
        match (&self.starter, &other.starter) {
            (Starter::Container(own), Starter::Container(other)) => {
                own.engine == other.engine && own.name == other.name
            }
            (Starter::Unit(own), Starter::Unit(other)) => own == other,
            (Starter::Unknown, Starter::Unknown) => self.data_dir() == other.data_dir(),
            _ => false,
        }
    }

    /// Returns `true` if any machine can run the member without a change of its settings.
    pub(crate) fn is_portable(&self) -> bool {
        self.has_own_network && self.etcd_settings().urls("initial-cluster", "").len() <= 1
    }

    /// Returns the record with `endpoint` as the first client URL.
    pub fn with_endpoint(mut self, endpoint: &str) -> Self {
        self.client_urls.retain(|url| url != endpoint);
        self.client_urls.insert(0, endpoint.to_owned());
        self
    }

    /// Returns the record with the operator's data directory. etcd's own name for it means the
    /// recorded one, because a restore to that path on the host would miss the volume.
    pub(crate) fn with_data_dir(mut self, directory: Option<&Path>) -> Self {
        if let Some(directory) = directory
            && directory != self.inner_data_dir
        {
            let directory = std::path::absolute(directory).unwrap_or_else(|_| directory.into());
            self.settings.insert("data-dir".to_owned(), directory.display().to_string());
        }
        self
    }
}

pub(crate) fn is_record(file: &HostFile) -> bool {
    file.path == Path::new(RECORD_PATH)
}

impl fmt::Display for Starter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unit(name) => f.write_str(name),
            Self::Container(Container { engine, name, .. }) => {
                write!(f, "the {} container {name}", engine.program())
            }
            Self::Unknown => f.write_str("a process without a unit"),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A record of version 1, which every later release must read.
    const STORED: &str = r#"{
        "version": 1,
        "starter": {"container": {"engine": "docker", "name": "app-etcd-1", "compose": {
            "project": "app", "service": "etcd", "directory": "/app", "files": ["/app/c.yaml"]}}},
        "settings": {"name": "cp1", "data-dir": "/d"},
        "client_urls": ["http://127.0.0.1:12379"],
        "inner_data_dir": "/etcd",
        "has_own_network": true,
        "owner": "1001:0",
        "files": ["/app/c.yaml"]
    }"#;

    pub(crate) fn record() -> Record {
        Record::parse(STORED.as_bytes()).unwrap()
    }

    #[test]
    fn record_is_read_back_or_rejected() {
        assert_eq!(Record::parse(record().to_text().as_bytes()).unwrap(), record());
        for (old, new) in [
            ("\"version\": 1", "\"version\": 2"),
            ("\"/d\"", "\"d\""),
            ("\"docker\"", "\"rm -rf\""),
            ("\"http://127.0.0.1:12379\"", ""),
            ("}", ""),
        ] {
            assert!(Record::parse(STORED.replace(old, new).as_bytes()).is_err(), "{new}");
        }
    }

    #[test]
    fn directories_follow_the_links_and_the_configuration_of_the_host() {
        // The recorded link, the directory in etcd's configuration file, and the result.
        let cases = [
            (None, None, "230"),
            (Some("current"), None, "231"),
            (None, Some("current"), "231"),
            (Some("current"), Some("other"), "other"),
            (Some("dangling"), None, "232"),
            (None, Some("dangling"), "232"),
            (None, Some("current/lost"), "231/lost"),
            (Some("absent"), None, "absent"),
            (None, Some("absent"), "230"),
        ];
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().canonicalize().unwrap().join(name);
        for name in ["230", "231", "other"] {
            fs::create_dir(path(name)).unwrap();
        }
        for (link, target) in [("current", "231"), ("dangling", "232")] {
            std::os::unix::fs::symlink(target, path(link)).unwrap();
        }

        for (link, configured, expected) in cases {
            let mut record = record().with_data_dir(Some(&path("230")));
            record.starter = Starter::Unit("snap.etcd.etcd.service".to_owned());
            record.inner_data_dir = path("230");
            record.linked_directories.extend(link.map(|it| ("data-dir".to_owned(), path(it))));
            record.files = vec![path("etcd.conf.yml")];
            let text = configured.map(|it| format!("data-dir: {}", path(it).display()));
            fs::write(path("etcd.conf.yml"), text.unwrap_or_default()).unwrap();

            let read = Record::parse(record.to_text().as_bytes()).unwrap();
            assert_eq!(read.on_this_host().data_dir(), path(expected), "{link:?} {configured:?}");
        }
    }

    #[test]
    fn path_in_the_container_means_the_volume() {
        for (given, expected) in [(None, "/d"), (Some("/etcd"), "/d"), (Some("/new"), "/new")] {
            let record = record().with_data_dir(given.map(Path::new));
            assert_eq!(record.data_dir(), Path::new(expected));
        }
    }
}
