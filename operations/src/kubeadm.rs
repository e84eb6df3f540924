//! A control-plane host as kubeadm sets it up. etcd and the API server are static pods: their
//! manifests say where data, keys and addresses are, and the kubelet runs what lies in that folder.
//!
//! kubeadm writes one flag a line (`    - --name=cp1`). Only these lines are read and changed, so
//! comments, order and everything else of a manifest stay as they are.

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use etcdr_node::ConnectOptions;
use etcdr_repository::{FileContent, HostFile};
use etcdr_schemas::MemberId;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::report::EncryptionKey;

/// Where kubeadm puts manifests.
pub const MANIFESTS: &str = "/etc/kubernetes/manifests";

/// Upper bound of a manifest, in bytes.
const MAX_MANIFEST: u64 = 1 << 20;

/// The manifest of a static pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaticPod {
    text: String,
}

/// The flag in a line: its name, and where its value is.
fn flag_in(line: &str) -> Option<(&str, Range<usize>)> {
    let item = line.trim_start().strip_prefix("- ")?.trim_start();
    let flag = item.trim_start_matches(['"', '\'']);
    let (name, rest) = flag.strip_prefix("--")?.split_once('=')?;
    let end = match item.chars().next() {
        Some(quote @ ('"' | '\'')) => rest.find(quote)?,
        _ => rest.find(" #").unwrap_or(rest.len()),
    };
    let (begin, value) = (line.len() - rest.len(), rest.get(..end)?.trim_end());
    Some((name, begin..begin + value.len()))
}

impl StaticPod {
    /// Reads a manifest; `None` where there is none.
    ///
    /// # Errors
    /// When it cannot be read, or is no text.
    pub fn read(path: &Path) -> io::Result<Option<Self>> {
        let file = match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut text = String::new();
        file.take(MAX_MANIFEST).read_to_string(&mut text)?;
        Ok(Some(Self { text }))
    }

    /// A manifest that was saved with a snapshot.
    pub(crate) fn saved(file: &HostFile) -> Option<Self> {
        let FileContent::Bytes(bytes) = &file.content else { return None };
        Some(Self { text: String::from_utf8(bytes.clone()).ok()? })
    }

    /// The manifest.
    #[must_use]
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The flags, each with its value.
    fn flags(&self) -> impl DoubleEndedIterator<Item = (&str, &str)> {
        let flag = |line| flag_in(line).and_then(|(name, at)| Some((name, line.get(at)?)));
        self.text.lines().filter_map(flag)
    }

    /// The value of a flag; the last one counts, as for the program.
    #[must_use]
    pub fn flag(&self, name: &str) -> Option<&str> {
        self.flags().rfind(|(found, _)| *found == name).map(|(_, value)| value)
    }

    /// A flag as the program gets it.
    pub(crate) fn argument(&self, name: &str) -> String {
        format!("--{name}={}", self.flag(name).unwrap_or_default())
    }

    /// The files that flags name: keys, certificates, configurations.
    pub(crate) fn files(&self) -> impl Iterator<Item = &str> {
        let is_file = |name: &str| {
            let ends = ["file", "config", "certificate", "key"];
            ends.iter().any(|end| name.ends_with(end)) && !name.contains("log")
        };
        let file = move |(name, value): (_, &str)| is_file(name) && value.starts_with('/');
        self.flags().filter(move |flag| file(*flag)).map(|(_, value)| value)
    }

    /// This manifest with another value of a flag. One that is not there yet follows `after`;
    /// `None` where neither is there.
    #[must_use]
    pub fn with_flag(&self, name: &str, new: &str, after: &str) -> Option<Self> {
        let at = if self.flag(name).is_some() { name } else { after };
        let (mut text, mut changed) = (String::new(), false);
        for line in self.text.split_inclusive('\n') {
            let found = flag_in(line).filter(|(found, _)| *found == at).map(|(_, value)| value);
            let mut line = line.to_owned();
            if let Some(value) = found {
                changed = true;
                if at == name {
                    line.replace_range(value, new);
                } else {
                    let indent = line.len() - line.trim_start().len();
                    line = format!("{line}{}- --{name}={new}\n", " ".repeat(indent));
                }
            }
            text.push_str(&line);
        }
        changed.then_some(Self { text })
    }
}

/// What the manifests of a control-plane host say.
#[derive(Debug, Clone)]
pub struct Host {
    /// That of etcd.
    pub etcd: StaticPod,
    /// That of the API server; none where it is gone.
    pub api_server: Option<StaticPod>,
    /// Name of the member.
    pub name: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Where its log is, if not there.
    pub wal_dir: Option<PathBuf>,
    /// Where its peers reach it.
    pub peer_urls: String,
}

impl Host {
    /// Reads the manifests in these folders, of which the first that has one counts. `None` where
    /// no etcd of kubeadm is.
    ///
    /// # Errors
    /// When one cannot be read.
    pub fn read(folders: &[&Path]) -> io::Result<Option<Self>> {
        let read = |name: &str| {
            let mut found = folders.iter().map(|folder| StaticPod::read(&folder.join(name)));
            found.find_map(Result::transpose).transpose()
        };
        let api_server = read(API_SERVER)?;
        Ok(read(ETCD)?.and_then(|etcd| Self::new(etcd, api_server)))
    }

    /// `None` where the manifest of etcd is not as kubeadm writes it.
    pub(crate) fn new(etcd: StaticPod, api_server: Option<StaticPod>) -> Option<Self> {
        Some(Self {
            name: etcd.flag("name")?.into(),
            data_dir: etcd.flag("data-dir")?.into(),
            wal_dir: etcd.flag("wal-dir").map(PathBuf::from),
            peer_urls: etcd.flag("initial-advertise-peer-urls")?.into(),
            etcd,
            api_server,
        })
    }

    /// Its member as the only one of a cluster, as `--initial-cluster` has it.
    #[must_use]
    pub fn alone(&self) -> String {
        let urls = self.peer_urls.split(',').map(|url| format!("{}={url}", self.name));
        urls.collect::<Vec<_>>().join(",")
    }

    /// How the member of this host is reached, with the keys that kubeadm made for health checks.
    #[must_use]
    pub fn connect(&self) -> ConnectOptions {
        let urls = self.etcd.flag("listen-client-urls").unwrap_or_default();
        let local = urls.split(',').find(|url| url.contains("//127.0.0.1:"));
        let endpoint = local.or_else(|| urls.split(',').next()).filter(|url| !url.is_empty());
        let cacert = self.etcd.flag("trusted-ca-file").map(PathBuf::from);
        let folder = cacert.as_deref().and_then(Path::parent).map(Path::to_owned);
        let key =
            |ending| folder.as_ref().map(|dir| dir.join(format!("healthcheck-client.{ending}")));
        ConnectOptions {
            cacert,
            cert: key("crt"),
            key: key("key"),
            ..ConnectOptions::new(endpoint.unwrap_or("https://127.0.0.1:2379"))
        }
    }

    /// The members that the manifest names, with clients on the port of this one. It may be out of
    /// date, and has no ids.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        let endpoint = self.connect().endpoint;
        let port = endpoint.rsplit_once(':').map_or("2379", |(_, port)| port);
        let member = |pair: &str| {
            let (name, url) = pair.split_once('=')?;
            Some(Member {
                id: MemberId(0),
                name: name.to_owned(),
                peer_urls: vec![url.to_owned()],
                client_urls: vec![format!("{}:{port}", url.rsplit_once(':')?.0)],
                learner: false,
            })
        };
        let pairs = self.etcd.flag("initial-cluster").unwrap_or_default();
        pairs.split(',').filter_map(member).collect()
    }

    /// The certificates that the pods show.
    #[must_use]
    pub fn certificates(&self) -> Vec<PathBuf> {
        let flags = ["cert-file", "peer-cert-file", "tls-cert-file", "etcd-certfile"];
        let pods = std::iter::once(&self.etcd).chain(&self.api_server);
        let found = pods.flat_map(|pod| flags.iter().filter_map(|flag| pod.flag(flag)));
        found.map(PathBuf::from).collect()
    }

    /// Where the API server of this host answers, and who signed its certificate.
    #[must_use]
    pub fn api_url(&self) -> Option<(String, PathBuf)> {
        let pod = self.api_server.as_ref()?;
        let address = pod.flag("advertise-address").unwrap_or("127.0.0.1");
        let address =
            if address.contains(':') { format!("[{address}]") } else { address.to_owned() };
        let port = pod.flag("secure-port").unwrap_or("6443");
        let authority = pod.flag("client-ca-file")?;
        Some((format!("https://{address}:{port}"), PathBuf::from(authority)))
    }

    /// The file that says how the API server encrypts what it stores.
    #[must_use]
    pub fn encryption_config(&self) -> Option<&Path> {
        let pod = self.api_server.as_ref()?;
        pod.flag("encryption-provider-config").map(Path::new)
    }

    /// Files that both pods name and that are not there: authorities, keys, the encryption
    /// configuration.
    #[must_use]
    pub fn missing_files(&self) -> Vec<PathBuf> {
        let pods = std::iter::once(&self.etcd).chain(&self.api_server);
        let mut missing: Vec<_> = pods
            .flat_map(StaticPod::files)
            .map(PathBuf::from)
            .filter(|file| !file.exists())
            .collect();
        missing.sort();
        missing.dedup();
        missing
    }
}

/// Keys that values of a store are sealed with and that an API server does not know, by its file of
/// `--encryption-provider-config`.
#[must_use]
pub fn unknown_keys(config: Option<&Path>, needed: &[EncryptionKey]) -> Vec<String> {
    let config = config.and_then(|file| StaticPod::read(file).ok().flatten());
    let text = config.map(|config| config.text).unwrap_or_default();
    let names =
        text.lines().filter_map(|line| line.trim_start_matches([' ', '-']).strip_prefix("name:"));
    let names: Vec<_> = names.map(|name| name.trim().trim_matches(['"', '\''])).collect();
    let unknown = needed.iter().filter(|one| !names.contains(&one.key.as_str()));
    unknown.map(|one| format!("{} {} ({} values)", one.provider, one.key, one.values)).collect()
}

/// Whether a file belongs to a certificate authority or to the key of service accounts.
#[must_use]
pub fn is_authority(file: &Path) -> bool {
    let name = file.file_stem().and_then(|name| name.to_str()).unwrap_or_default();
    name == "sa" || name == "ca" || name.ends_with("-ca")
}

/// Whether a file that a flag names was made once for the whole cluster: kubeadm makes only the
/// certificates of a host anew.
pub(crate) fn is_shared(file: &Path) -> bool {
    is_authority(file) || !file.extension().is_some_and(|end| end == "crt" || end == "key")
}

/// The manifest of etcd.
pub const ETCD: &str = "etcd.yaml";
/// The manifest of the API server.
pub const API_SERVER: &str = "kube-apiserver.yaml";

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const POD: &str = "spec:\n  containers:\n  - command:\n    - etcd\n    \
        - --name=cp1 # the host\n    - \"--data-dir=/var/lib/etcd\"\n    \
        # - --name=other\n    - --initial-cluster=cp1=https://10.0.0.1:2380\n    \
        - --cert-file=/no/such/server.crt\n    - --etcd-prefix=/registry\n    \
        - --log-file=/var/log/a\n    image: etcd\n";

    #[test]
    fn flags_are_read_and_changed_where_they_stand() {
        let pod = StaticPod { text: POD.to_owned() };
        let read = [
            ("name", Some("cp1")),
            ("data-dir", Some("/var/lib/etcd")),
            ("initial-cluster", Some("cp1=https://10.0.0.1:2380")),
            ("initial-cluster-state", None),
        ];
        for (name, value) in read {
            assert_eq!(pod.flag(name), value, "{name}");
        }
        // The flag, its new value, and the lines that are new.
        let changes = [
            ("name", "cp2", "    - --name=cp2 # the host\n"),
            ("data-dir", "/d", "    - \"--data-dir=/d\"\n"),
            ("initial-cluster", "a=b,c=d", "    - --initial-cluster=a=b,c=d\n"),
            ("initial-cluster-state", "existing", "    - --initial-cluster-state=existing\n"),
        ];
        for (name, value, line) in changes {
            let changed = pod.with_flag(name, value, "initial-cluster").unwrap();
            assert_eq!(changed.flag(name), Some(value));
            let new: Vec<_> =
                changed.text.split_inclusive('\n').filter(|line| !POD.contains(line)).collect();
            assert_eq!(new, [line]);
            let gone = POD.lines().filter(|line| !changed.text.contains(line)).count();
            assert_eq!(gone, usize::from(pod.flag(name).is_some()), "{name}");
        }
        assert_eq!(pod.with_flag("a", "b", "c"), None);
        assert_eq!(pod.files().collect::<Vec<_>>(), ["/no/such/server.crt"]);
    }

    #[test]
    fn a_host_says_how_it_is_reached() {
        let folder = tempfile::tempdir().unwrap();
        let host = || Host::read(&[Path::new("/no/such"), folder.path()]).unwrap();
        assert!(host().is_none());
        let etcd = "- --name=cp1\n- --data-dir=/d\n- --initial-advertise-peer-urls=https://h:2380\n\
            - --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379\n\
            - --trusted-ca-file=/pki/etcd/ca.crt\n";
        fs::write(folder.path().join(ETCD), etcd).unwrap();
        let api =
            "- --advertise-address=fd00::1\n- --secure-port=6444\n- --client-ca-file=/pki/ca.crt\n";
        fs::write(folder.path().join(API_SERVER), api).unwrap();
        let host = host().unwrap();
        let connect = host.connect();
        assert_eq!(connect.endpoint, "https://127.0.0.1:2379");
        assert_eq!(connect.cert.unwrap(), Path::new("/pki/etcd/healthcheck-client.crt"));
        let (url, _) = host.api_url().unwrap();
        assert_eq!(url, "https://[fd00::1]:6444");
        let key = |name: &str| EncryptionKey {
            provider: "aescbc:v1".into(),
            key: name.into(),
            values: 2,
        };
        let needed = [key("old"), key("new")];
        assert_eq!(unknown_keys(host.encryption_config(), &needed).len(), 2);
        let config = folder.path().join("encryption.yaml");
        fs::write(&config, "- aescbc:\n    keys:\n    - name: new\n      secret: x\n").unwrap();
        let api = format!("{api}- --encryption-provider-config={}\n", config.display());
        let host = Host { api_server: Some(StaticPod { text: api }), ..host };
        let unknown = unknown_keys(host.encryption_config(), &needed);
        assert_eq!(unknown, ["aescbc:v1 old (2 values)"]);
        assert_eq!(host.missing_files().len(), 2);
    }
}
