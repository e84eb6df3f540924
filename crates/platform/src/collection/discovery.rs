//! Adds the files of every static pod, of the kubelet, and of the member's container.
//!
//! etcdr does not know these programs, so it takes only regular files that look like settings, and
//! only into the space that the other host files have left.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use etcdr_repository::HostFile;
use etcdr_schemas::{Message, NoticeKind, message};

use super::own_secrets::OwnSecrets;
use super::{COMPONENTS, CollectedHostFiles, FileSelection, MAX_VISITED_PATHS};
use crate::agent_config::CONFIG_DIR;
use crate::kubeadm::host::StaticPod;
use crate::kubeadm::named_files::{self, Naming, has_yaml_extension};
use crate::kubeadm::{find_pod, kubelet};
use crate::layout::ETCD;
use crate::observed::definition;
use crate::observed::record::{RECORD_PATH, Record};
use crate::saved::regular_file_content;
use crate::systemd::units::UnitFiles;

/// A larger file is data or a program.
const MAX_FILE_BYTES: u64 = 256 << 10;
/// The paths that every machine has of its own, or that last only until a reboot.
const MACHINE_PATHS: [&str; 21] = [
    "/dev",
    "/proc",
    "/run",
    "/sys",
    "/var/log",
    "/var/run",
    "/lib",
    "/usr/lib",
    "/usr/share",
    "/etc/group",
    "/etc/hostname",
    "/etc/hosts",
    "/etc/localtime",
    "/etc/machine-id",
    "/etc/nsswitch.conf",
    "/etc/os-release",
    "/etc/passwd",
    "/etc/resolv.conf",
    "/etc/shadow",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/certs/ca-certificates.crt",
];
/// The extensions of the files that a running program creates.
const RUNTIME_EXTENSIONS: [&str; 5] = ["lock", "log", "pid", "sock", "socket"];
/// The endings of the names of files that have no extension.
const FILE_NAME_ENDINGS: [&str; 5] = ["file", "kubeconfig", "credentials", "password", "token"];

struct Discovery<'a> {
    collected: &'a mut CollectedHostFiles,
    secrets: OwnSecrets,
}

/// Adds the files that the `listed` manifests and the member's record lead to.
pub(super) fn add_further_files(
    collected: &mut CollectedHostFiles,
    listed: &[HostFile],
    selection: &FileSelection,
    units: &UnitFiles<'_>,
) {
    let mut discovery = Discovery { collected, secrets: selection.secrets.read() };
    let mut unparsed = Vec::new();

    let record = match &selection.planned_record {
        Some(planned) if !listed.is_empty() => Ok(Some(planned.clone())),
        _ => Record::find(listed),
    };
    match record {
        Ok(Some(record)) => {
            unparsed =
                definition::visit(&record, units, |path, naming| discovery.add(path, naming));
        }
        Ok(None) => {}
        Err(error) => discovery.report_definition(RECORD_PATH, &error),
    }

    if find_pod(listed, ETCD).is_some() {
        match kubelet::own_files(units) {
            Ok(files) => {
                unparsed.extend(named_files::follow(
                    files,
                    |path| Some(path.to_owned()),
                    |path, naming| discovery.add(path, naming),
                ));
            }
            Err(error) => discovery.report_definition(kubelet::KUBELET_UNIT, &error),
        }
    }

    for file in find_manifests(listed) {
        let Some(pod) = StaticPod::from_host_file(file) else {
            if has_yaml_extension(&file.path) {
                unparsed.push(file.path.clone());
            }
            continue;
        };
        for container in pod.containers_with_mounts() {
            if runs_etcdr(&container) {
                continue;
            }
            unparsed.extend(named_files::visit_container(&container, |path, naming| {
                discovery.add(path, naming)
            }));
        }
    }

    for path in unparsed {
        collected.report_unparsed(&path);
    }
}

/// Returns the files that the kubelet reads as manifests. Copies in other directories do not count.
fn find_manifests(listed: &[HostFile]) -> impl Iterator<Item = &HostFile> {
    let parents = listed.iter().filter_map(|file| file.path.parent());
    let mut directories: BTreeSet<_> =
        parents.filter(|parent| parent.ends_with("manifests")).collect();
    for name in COMPONENTS.iter().chain([&ETCD]) {
        if let Some(first) = listed.iter().find(|file| file.path.ends_with(name))
            && let Some(parent) = first.path.parent()
        {
            directories.insert(parent);
        }
    }

    listed.iter().filter(move |file| {
        regular_file_content(file).is_some()
            && file.path.parent().is_some_and(|parent| directories.contains(parent))
            && !is_hidden(&file.path)
    })
}

fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

/// Returns `true` if the name is that of a file, such as `haproxy.cfg` or `Corefile`, but not
/// `conf.d`.
fn has_file_name(path: &Path) -> bool {
    if let Some(extension) = path.extension() {
        return extension != "d";
    }
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
    FILE_NAME_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

fn runs_etcdr(container: &StaticPod) -> bool {
    let Some(image) = container.image() else { return false };
    let name_and_tag = image.rsplit('/').next().unwrap_or_default();
    name_and_tag.split([':', '@']).next() == Some("etcdr")
}

fn is_excluded(path: &Path) -> bool {
    let real = path.canonicalize().unwrap_or_else(|_| PathBuf::from(path));
    !path.is_absolute()
        || path.starts_with(CONFIG_DIR)
        || real.starts_with(CONFIG_DIR)
        || MACHINE_PATHS.iter().any(|machine_path| path.starts_with(machine_path))
        || RUNTIME_EXTENSIONS.iter().any(|extension| path.extension() == Some(extension.as_ref()))
}

impl Discovery<'_> {
    /// Adds a file or a warning about it, and returns its contents.
    fn add(&mut self, path: &Path, naming: Naming) -> Option<Vec<u8>> {
        if is_excluded(path) {
            return None;
        }
        if !self.collected.files.contains_key(path)
            && let Err(error) = self.read(path, naming)
        {
            let text = message![
                format!("cannot save host file {}, which a saved file names: ", path.display()),
                format!("{error}. To save it, make it readable and list it in "),
                Message::code("files")
            ];
            self.collected.report(path, NoticeKind::FilesNamedSkipped, text);
        }
        self.collected.content(path)
    }

    fn read(&mut self, path: &Path, naming: Naming) -> io::Result<()> {
        let is_certain = match naming {
            Naming::Flag => true,
            // A directory that the agent cannot see looks like a missing file.
            Naming::AbsolutePath => has_file_name(path),
            Naming::Mention => has_file_name(path) && !path.parent().is_some_and(Path::is_dir),
            Naming::Word => false,
        };
        let metadata = match fs::metadata(path) {
            Err(error) if is_certain || error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(error);
            }
            Ok(metadata) if metadata.is_file() => metadata,
            Ok(_) | Err(_) => return Ok(()),
        };
        if metadata.len() > MAX_FILE_BYTES {
            let error = io::Error::other(format!("it is larger than {} KiB", MAX_FILE_BYTES >> 10));
            return if is_certain { Err(error) } else { Ok(()) };
        }
        if self.collected.files.len() >= MAX_VISITED_PATHS {
            return Err(io::Error::other(format!("there are more than {MAX_VISITED_PATHS} files")));
        }

        self.collected.read_path(path, &metadata)?;
        let content = self.collected.content(path).unwrap_or_default();
        if self.secrets.are_in(path, &content) {
            self.collected.files.remove(path);
            self.collected.inodes_and_ctimes.remove(path);
            self.collected.total_bytes -= content.len() as u64;
            return Err(io::Error::other("it has a private key or the credentials of etcdr"));
        }
        Ok(())
    }

    fn report_definition(&mut self, name: &str, error: &dyn std::error::Error) {
        let text = format!("cannot save the files that {name} names: {error}");
        self.collected.report(name.as_ref(), NoticeKind::FilesNamedSkipped, text);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use etcdr_setup::settings::Settings;

    use super::super::collect;
    use super::*;

    /// Collects `manifests/NAME`. Returns the other saved files, then the reported ones with `!`.
    fn collect_with(root: &Path, name: &str, manifest: &str, mut settings: Settings) -> String {
        let directory = root.join("manifests");
        drop(fs::remove_dir_all(&directory));
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join(name), manifest).unwrap();
        settings.config.files.push(directory.display().to_string());

        let collected = collect(FileSelection::of(&settings));
        let saved = collected.files.keys().filter(|path| !path.starts_with(&directory));
        let relative = |path: &Path| path.strip_prefix(root).unwrap().display().to_string();
        let reported = collected.reported.iter().map(|path| relative(path) + "!");
        assert_eq!(collected.reported.len(), collected.warnings.len());
        saved.map(|path| relative(path)).chain(reported).collect::<Vec<_>>().join(" ")
    }

    /// Returns a manifest in which `/in` is `root`, and whose second container has the `fields`.
    fn pod(root: &Path, fields: &str) -> String {
        let root = root.display();
        format!(
            "spec:
              containers: [{{}}, {{volumeMounts: [{{name: a, mountPath: /in}}], {fields}}}]
              volumes:
              - {{name: a, hostPath: {{path: {root}}}}}
              - {{name: b, hostPath: {{path: {root}/key}}}}
              - {{name: c, hostPath: {{path: {root}/lost, type: File}}}}\n---\n"
        )
    }

    #[test]
    fn files_of_any_static_pod_are_saved_or_reported() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let large = "x".repeat(300 << 10);
        for (name, text) in [
            ("config", "{keyFile: key, socketPath: /in/kms.sock, dataPath: /in/data}\n---\n"),
            ("key", "x"),
            ("broken.yaml", "["),
            ("other.toml", "[a]\nb = ["),
            ("large", &large),
        ] {
            fs::write(root.join(name), text).unwrap();
        }

        let cases = [
            ("args: [--config=/in/config]", "config key"),
            ("args: [-config-file-path, /in/key]", "key"),
            ("args: [serve, /in/key, /in/absent, /in/output.json, /in/large, /in]", "key"),
            ("env: [{name: CREDENTIALS, value: /in/key}]", "key"),
            ("volumeMounts: [{name: b, mountPath: /b}, {name: c, mountPath: /c}]", "key lost!"),
            ("args: [--config=/in/lost, --key=/in/large]", "large! lost!"),
            (
                "args: [--config=/in/broken.yaml, --file=/in/other.toml]",
                "broken.yaml other.toml broken.yaml!",
            ),
            ("args: [--log-file, /in/key, --pid-file=/in/a.pid, --config=/in/../in2/key]", ""),
            ("args: [--config=/in/key], image: 'ghcr.io/etcdr/etcdr:1'", ""),
            ("args: [", "manifests/kms.yaml!"),
        ];
        for (fields, expected) in cases {
            let found = collect_with(root, "kms.yaml", &pod(root, fields), Settings::default());
            assert_eq!(found, expected, "{fields}");
        }

        let manifest = pod(root, "args: [--config=/in/key]");
        for (name, expected) in [(ETCD, "key"), ("kms.json", "key"), (".kms.yaml", "")] {
            assert_eq!(collect_with(root, name, &manifest, Settings::default()), expected);
        }
        let unmounted = format!("spec: {{containers: [args: [--config={}/key]]}}", root.display());
        assert_eq!(collect_with(root, "kms.yaml", &unmounted, Settings::default()), "");
    }

    #[test]
    fn file_in_a_directory_that_cannot_be_seen_is_reported() {
        // The volume's path below `lb`, its type, more of the mount, an argument, and whether they
        // name the file `a.cfg`.
        let cases = [
            ("a.cfg", "File", "", "", true),
            ("a.cfg", "FileOrCreate", "", "", true),
            ("a.cfg", "", "", "", true),
            ("", "", "subPath: a.cfg", "", true),
            ("", "Directory", "", "/in/a.cfg", true),
            ("", "", "", "/in/state", false),
            ("conf.d", "", "", "", false),
            ("v1.2", "DirectoryOrCreate", "", "", false),
            ("a.log", "FileOrCreate", "", "", false),
        ];
        for (path, kind, mount, argument, is_named) in cases {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path();
            let manifest = format!(
                "spec:
                  containers:
                  - {{args: ['{argument}'], volumeMounts: [{{name: a, mountPath: /in, {mount}}}]}}
                  volumes: [{{name: a, hostPath: {{path: {}, type: '{kind}'}}}}]",
                root.join("lb").join(path).display()
            );
            let collect = || collect_with(root, "lb.yaml", &manifest, Settings::default());
            assert_eq!(collect(), if is_named { "lb/a.cfg!" } else { "" }, "{manifest}");

            fs::create_dir(root.join("lb")).unwrap();
            fs::write(root.join("lb/a.cfg"), "x").unwrap();
            assert_eq!(collect(), if is_named { "lb/a.cfg" } else { "" }, "{manifest}");
        }
    }

    #[test]
    fn unseen_volume_without_a_type_is_reported_if_it_is_named_like_a_file() {
        let dir = tempfile::tempdir().unwrap();
        for (name, expected) in
            [("Corefile", "Corefile!"), ("kubeconfig", "kubeconfig!"), ("data", "")]
        {
            let manifest = format!(
                "spec:
                  containers: [volumeMounts: [{{name: a, mountPath: /in}}]]
                  volumes: [{{name: a, hostPath: {{path: {}}}}}]",
                dir.path().join(name).display()
            );
            let found = collect_with(dir.path(), "dns.yaml", &manifest, Settings::default());
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn own_secrets_are_saved_only_if_they_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        let path = |name: &str| root.join(name).display().to_string();
        let store = format!("AWS_SECRET_ACCESS_KEY=from-a-file\nAWS_TOKEN_FILE={}", path("token"));
        let signing = etcdr_repository::sign::generate().unwrap();
        let cases = [
            ("store.env", store.as_str(), false),
            ("link", "", false),
            ("token", "x", false),
            ("copy", "PASSWORD=from-a-file", false),
            ("variable", "secret: from-a-variable", false),
            ("identity", "AGE-SECRET-KEY-1QQ", false),
            ("signing.key", &signing.secret_file, false),
            ("signing.pub", &signing.public_file, true),
            ("kms.env", "AWS_SECRET_ACCESS_KEY=of-the-plug-in", true),
        ];
        cases.iter().for_each(|(name, text, _)| fs::write(path(name), text).unwrap());
        fs::remove_file(path("link")).and_then(|()| symlink("token", path("link"))).unwrap();
        let mut settings = Settings::default();
        settings.config.repository.credentials_file = Some(path("store.env"));
        settings.variables.insert("AZURE_CLIENT_SECRET".into(), "from-a-variable".into());

        for (name, _, is_saved) in cases {
            let manifest = pod(root, &format!("args: [--config=/in/{name}]"));
            let expected = if is_saved { name.to_owned() } else { format!("{name}!") };
            assert_eq!(collect_with(root, "a.yaml", &manifest, settings.clone()), expected);

            let mut listing = settings.clone();
            listing.config.files.push(path(name));
            assert_eq!(collect_with(root, "a.yaml", &manifest, listing), name);
        }
    }

    #[test]
    fn discovered_file_displaces_none_of_the_api_server() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        fs::write(root.join("first"), vec![0; 200 << 10]).unwrap();
        fs::write(root.join("needed"), vec![0; (4 << 20) - (100 << 10)]).unwrap();
        let api_server = root.join(COMPONENTS[0]);
        fs::write(&api_server, format!("['--config={}/needed']", root.display())).unwrap();
        let mut settings = Settings::default();
        settings.config.files.push(api_server.display().to_string());

        let found = collect_with(root, "a.yaml", &pod(root, "args: [/in/first]"), settings);
        assert_eq!(found, "kube-apiserver.yaml needed first!");
    }
}
