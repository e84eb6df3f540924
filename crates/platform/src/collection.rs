//! Reads the listed host files, and those that their manifests and units name.

mod discovery;
mod own_secrets;
mod selection;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Component, Path, PathBuf};

use etcdr_repository::{FileContent, HostFile};
use etcdr_schemas::file_watch::{self, Access};
use etcdr_schemas::{Message, Notice, NoticeKind, Sha256Digest, message};

pub use self::selection::FileSelection;
use super::kubeadm::find_pod;
use super::kubeadm::named_files::{self, Naming};
use super::layout::API_SERVER;
use super::observed::record::RECORD_PATH;
use super::saved::regular_file_content;
use super::systemd::units::{Service, Unit, UnitError, UnitFiles};

/// The maximum total size of all host files. A control-plane host has about 100 KiB.
const MAX_TOTAL_BYTES: u64 = 4 << 20;
/// The maximum number of files and directories to visit.
const MAX_VISITED_PATHS: usize = 1000;

/// Files that many healthy hosts lack. kubeadm writes `super-admin.conf` on the first host only,
/// and `instance-config.yaml` only in recent versions. The chart guesses the name of k3s's unit,
/// and an update removes the record of a member that has become a unit of its own.
const OPTIONAL_FILES: [&str; 4] =
    ["super-admin.conf", "instance-config.yaml", "k3s.service", RECORD_PATH];
/// The static pods whose files come first.
const COMPONENTS: [&str; 3] = [API_SERVER, "kube-controller-manager.yaml", "kube-scheduler.yaml"];
const HOST_NAME_FILE: &str = "/proc/sys/kernel/hostname";

/// The host files that were read, and a warning for each file that was skipped.
#[derive(Debug, Default)]
pub struct CollectedHostFiles {
    /// The files, by their absolute paths.
    pub files: BTreeMap<PathBuf, HostFile>,
    /// One warning for each file that was left out.
    pub warnings: Vec<Notice>,
    /// The inode number and change time of each file, taken before it was read.
    inodes_and_ctimes: BTreeMap<PathBuf, (u64, i64, i64)>,
    /// The paths that have a warning.
    reported: BTreeSet<PathBuf>,
    total_bytes: u64,
    entry_count: usize,
}

/// Reads the given files, and the given directories recursively.
///
/// If they include the static pod manifest of a control-plane component, the files that it names
/// are read too, because they have no fixed paths. If they include etcd's systemd unit, so are its
/// drop-ins, settings and certificates. The files of other components get the space that remains.
pub fn collect(selection: FileSelection) -> CollectedHostFiles {
    let label = Path::new("the host files");
    match file_watch::access(Access::Read, label, move |_| Ok(read_all(&selection))) {
        Ok(collected) => collected,
        Err(error) => {
            let warning =
                NoticeKind::FilesNotSaved.with(format!("cannot save the host files: {error}"));
            CollectedHostFiles { warnings: vec![warning], ..CollectedHostFiles::default() }
        }
    }
}

fn read_all(selection: &FileSelection) -> CollectedHostFiles {
    let mut collected = CollectedHostFiles::default();
    for path in &selection.paths {
        collected.add_configured_path(&path.components().collect::<PathBuf>());
    }

    let listed: Vec<_> = collected.files.values().cloned().collect();
    for name in COMPONENTS {
        let Some(pod) = find_pod(&listed, name) else { continue };
        let unparsed =
            named_files::visit(&pod, |path, naming| collected.add_named_file(path, naming));
        for path in unparsed {
            collected.report_unparsed(&path);
        }
    }

    let host_name = host_name().unwrap_or_default();
    let names = collected.files.keys().filter_map(|path| path.file_name()?.to_str());
    let units: Vec<_> =
        names.filter(|name| name.ends_with(".service")).map(str::to_owned).collect();
    for name in units {
        match files_of_unit(&name, &UnitFiles::on_disk(&host_name)) {
            Ok(paths) => {
                for path in paths {
                    collected.add_path_or_warn(&path, fs::metadata(&path));
                }
            }
            Err(reason @ UnitError::Unreadable { .. }) => {
                let text = format!("cannot save the settings and certificates of {name}: {reason}");
                collected.warnings.push(NoticeKind::FilesSkipped.with(text));
            }
            // The unit does not run etcd itself, so only the listed files are saved.
            Err(UnitError::Unsupported(_)) => {}
        }
    }

    let units = UnitFiles::on_disk(&host_name);
    discovery::add_further_files(&mut collected, &listed, selection, &units);
    collected.resolve_symlinked_paths();
    collected
}

fn files_of_unit(name: &str, files: &UnitFiles<'_>) -> Result<Vec<PathBuf>, UnitError> {
    if let Some(service) = Service::read(name, files)?
        && service.distribution().is_some()
    {
        return Ok(service.definition_files);
    }

    let Some(unit) = Unit::read(name, files)? else { return Ok(Vec::new()) };
    let is_script = unit.check_program().is_err();
    let mut paths = unit.files();
    // A script may start a container, whose paths are not those of the host.
    if is_script {
        paths.retain(|path| path.exists());
    }
    Ok(paths)
}

/// Returns the file or directory that a link points to, if both are in the same directory.
fn sibling_link_target(link: &Path, target: &Path) -> Option<PathBuf> {
    let sibling = link.with_file_name(target.file_name()?);
    if link.with_file_name(target) != sibling || !link.exists() {
        return None;
    }
    Some(sibling)
}

impl CollectedHostFiles {
    /// Returns a value that changes with the files and reveals nothing about their contents.
    pub fn fingerprint(&self) -> Sha256Digest {
        let mut text = Vec::new();
        for (path, (inode, seconds, nanoseconds)) in &self.inodes_and_ctimes {
            text.extend(path.as_os_str().as_encoded_bytes());
            text.extend(format!("\0{inode} {seconds} {nanoseconds}\0").bytes());
        }
        Sha256Digest::of(&text)
    }

    /// Adds a path from the configuration. A missing optional file is skipped without a warning.
    fn add_configured_path(&mut self, path: &Path) {
        // A link to a file is followed, because its target would not be saved.
        let metadata = if path.is_dir() { fs::symlink_metadata(path) } else { fs::metadata(path) };
        let is_absent =
            metadata.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound);
        if is_absent && OPTIONAL_FILES.iter().any(|name| path.ends_with(name)) {
            return;
        }
        self.add_path_or_warn(path, metadata);
    }

    /// Adds a file that a static pod names, and returns its contents.
    fn add_named_file(&mut self, path: &Path, naming: Naming) -> Option<Vec<u8>> {
        let metadata = fs::metadata(path);
        let is_needed = match (naming, &metadata) {
            (Naming::Flag, _) => true,
            // A field may also name a socket or a directory for logs.
            (_, Ok(metadata)) => metadata.is_file(),
            (Naming::AbsolutePath, Err(_)) => true,
            (Naming::Mention | Naming::Word, Err(error)) => {
                error.kind() == io::ErrorKind::PermissionDenied
            }
        };
        if is_needed {
            self.add_path_or_warn(path, metadata);
        }
        self.content(path)
    }

    /// Returns the contents of a file that has been read.
    fn content(&self, path: &Path) -> Option<Vec<u8>> {
        if let Some(file) = self.files.get(path)
            && let Some(bytes) = regular_file_content(file)
        {
            return Some(bytes.to_vec());
        }

        let target = self.files.get(&path.canonicalize().ok()?)?;
        Some(regular_file_content(target)?.to_vec())
    }

    /// Records a warning, unless `path` already has one.
    fn report(&mut self, path: &Path, kind: NoticeKind, text: impl Into<Message>) {
        if self.reported.insert(path.to_owned()) {
            self.warnings.push(kind.with(text.into()));
        }
    }

    fn report_unparsed(&mut self, path: &Path) {
        let name = path.display();
        let text = format!("cannot save the files that {name} names: it is not valid YAML");
        self.report(path, NoticeKind::FilesNamedSkipped, text);
    }

    /// Moves files whose path leads through a saved symlink to their real path. An archive with an
    /// entry below a symlink would be rejected when it is read.
    fn resolve_symlinked_paths(&mut self) {
        let below_links: Vec<_> =
            self.files.keys().filter(|path| self.is_below_link(path)).cloned().collect();

        for path in below_links {
            let Some(file) = self.files.remove(&path) else { continue };
            if let Some(parent) = path.parent()
                && let Ok(directory) = fs::canonicalize(parent)
                && let Some(name) = path.file_name()
            {
                let path = directory.join(name);
                self.files.insert(path.clone(), HostFile { path, ..file });
            }
        }
    }

    fn is_below_link(&self, path: &Path) -> bool {
        path.ancestors().skip(1).any(|ancestor| self.files.contains_key(ancestor))
    }

    /// Adds a file or directory, or records a warning if it cannot be read.
    fn add_path_or_warn(&mut self, path: &Path, metadata: io::Result<fs::Metadata>) {
        self.entry_count += 1;
        let result = match metadata {
            Ok(metadata) => self.read_path(path, &metadata),
            Err(error) => Err(error),
        };

        if let Err(error) = result {
            let text = message![
                format!("cannot save host file {} (listed in ", path.display()),
                Message::code("files"),
                format!("): {error}")
            ];
            self.report(path, NoticeKind::FilesSkipped, text);
        }
    }

    /// Reads a file, a symlink or a directory tree into this collection.
    fn read_path(&mut self, path: &Path, metadata: &fs::Metadata) -> io::Result<()> {
        if path.components().any(|part| part == Component::ParentDir) {
            return Err(io::Error::other("the path contains `..`"));
        }
        if self.files.contains_key(path) {
            return Ok(());
        }

        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                if self.entry_count >= MAX_VISITED_PATHS {
                    return Err(io::Error::other(format!(
                        "there are more than {MAX_VISITED_PATHS} files"
                    )));
                }
                let entry = entry?;
                self.add_path_or_warn(&entry.path(), entry.metadata());
            }
            return Ok(());
        }

        let mut linked_directory = None;
        let content = if metadata.is_symlink() {
            // Preserve links within a directory. The kubelet expects its certificate to be such a
            // link and rejects a regular file, and kubespray links `pki` to `ssl`. Follow any other
            // link, because its target would not be restored.
            let target = fs::read_link(path)?;
            let Some(sibling) = sibling_link_target(path, &target) else {
                return self.read_path(path, &fs::metadata(path)?);
            };
            if sibling.is_dir() {
                linked_directory = Some(sibling);
            }
            FileContent::Link(target)
        } else if metadata.is_file() {
            // A bind mount of a single file keeps showing it after the file has been replaced.
            if metadata.nlink() == 0 {
                return Err(io::Error::other("the file was replaced; restart the agent to see it"));
            }
            let mut bytes = Vec::new();
            let remaining = MAX_TOTAL_BYTES - self.total_bytes;
            File::open(path)?.take(remaining + 1).read_to_end(&mut bytes)?;
            if bytes.len() as u64 > remaining {
                let limit_mib = MAX_TOTAL_BYTES >> 20;
                return Err(io::Error::other(format!(
                    "the host files exceed the total size limit of {limit_mib} MiB"
                )));
            }
            self.total_bytes += bytes.len() as u64;
            FileContent::Bytes(bytes)
        } else {
            return Err(io::Error::other("not a regular file or directory"));
        };

        let file = HostFile {
            path: path.into(),
            mode: metadata.mode() & 0o777,
            uid: metadata.uid(),
            gid: metadata.gid(),
            content,
        };
        self.files.insert(path.into(), file);
        self.inodes_and_ctimes
            .insert(path.into(), (metadata.ino(), metadata.ctime(), metadata.ctime_nsec()));

        if let Some(directory) = linked_directory {
            self.add_path_or_warn(&directory, fs::symlink_metadata(&directory));
        }
        Ok(())
    }
}

/// Returns the name of this host, or `None` if it cannot be read.
pub fn host_name() -> Option<String> {
    // The agent's unit hides the kernel's settings.
    let text = match fs::read_to_string(HOST_NAME_FILE) {
        Ok(text) => text,
        Err(_) => fs::read_to_string("/etc/hostname").ok()?,
    };
    Some(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;
    use std::os::unix::net::UnixListener;

    use super::*;

    fn collect(paths: &[PathBuf]) -> CollectedHostFiles {
        super::collect(FileSelection::of_paths(paths))
    }

    #[test]
    fn unreadable_paths_produce_warnings_and_other_files_are_saved() {
        type CreateBadPath = fn(&Path);
        let cases: [(CreateBadPath, &str); 5] = [
            (|_| {}, "No such file"),
            (|path| fs::write(path, vec![0; 5 << 20]).unwrap(), "limit of 4 MiB"),
            (|path| drop(UnixListener::bind(path).unwrap()), "not a regular file"),
            (|path| symlink(path, path).unwrap(), "symbolic links"),
            (
                |path| {
                    fs::create_dir(path).unwrap();
                    symlink(path, path.join("a")).unwrap();
                    symlink(path, path.join("b")).unwrap();
                },
                "there are more than 1000 files",
            ),
        ];

        for (create_bad_path, reason) in cases {
            let dir = tempfile::tempdir().unwrap();
            let [bad, good] = ["bad", "good"].map(|name| dir.path().join(name));
            create_bad_path(&bad);
            fs::write(&good, "key").unwrap();

            let collected = collect(&[bad, good.clone()]);
            assert!(
                collected.warnings.iter().any(|warning| warning.text.to_string().contains(reason)),
                "{reason}"
            );
            assert_eq!(collected.files.into_keys().collect::<Vec<_>>(), [good]);
        }
    }

    #[test]
    fn files_that_only_some_hosts_have_are_saved_or_skipped_silently() {
        let dir = tempfile::tempdir().unwrap();
        let paths = ["super-admin.conf", "instance-config.yaml", "admin.conf"]
            .map(|name| dir.path().join(name));
        let absent = collect(&paths);
        assert_eq!(absent.warnings.len(), 1);
        assert!(absent.warnings[0].text.to_string().contains("/admin.conf"));

        paths.iter().for_each(|path| fs::write(path, "x").unwrap());
        assert_eq!(collect(&paths).files.len(), 3);
    }

    #[test]
    fn files_that_any_component_names_are_saved_or_reported() {
        for component in COMPONENTS {
            let dir = tempfile::tempdir().unwrap();
            let [manifest, config, nested, lost] =
                [component, "config.yaml", "nested.yaml", "lost"].map(|it| dir.path().join(it));
            fs::write(&manifest, format!("['--config={}']", config.display())).unwrap();
            let fields = format!("path: nested.yaml, key: word, tokenFile: {}", lost.display());
            fs::write(&config, format!("{{{fields}, logPath: {}}}", dir.path().display())).unwrap();
            fs::write(&nested, "").unwrap();

            let collected = collect(std::slice::from_ref(&manifest));
            let [warning] = &collected.warnings[..] else { panic!("{:?}", collected.warnings) };
            assert!(warning.text.to_string().contains("/lost"), "{warning:?}");
            assert_eq!(collected.files.into_keys().collect::<Vec<_>>(), [config, manifest, nested]);
        }
    }

    #[test]
    fn a_linked_directory_is_saved_once_with_its_link() {
        let configurations: [&[&str]; 6] = [
            &["pki"],
            &["pki/"],
            &["pki", "ssl"],
            &["pki/etcd/ca.key", "pki"],
            &["pki", "pki/etcd"],
            &[""],
        ];
        for is_absolute in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            let root = dir.path().canonicalize().unwrap();
            fs::create_dir_all(root.join("ssl/etcd")).unwrap();
            fs::write(root.join("ssl/etcd/ca.key"), "key").unwrap();
            let target = if is_absolute { root.join("ssl") } else { "ssl".into() };
            symlink(&target, root.join("pki")).unwrap();

            for names in configurations {
                let collected =
                    collect(&names.iter().map(|name| root.join(name)).collect::<Vec<_>>());
                let saved: Vec<_> =
                    collected.files.into_values().map(|file| (file.path, file.content)).collect();
                let expected = [
                    (root.join("pki"), FileContent::Link(target.clone())),
                    (root.join("ssl/etcd/ca.key"), FileContent::Bytes("key".into())),
                ];
                assert_eq!(saved, expected, "{names:?}");
                assert!(collected.warnings.is_empty(), "{names:?}");
            }
        }
    }

    #[test]
    fn fingerprint_changes_on_every_modification_even_with_equal_contents() {
        type Change = fn(&Path) -> io::Result<()>;
        let changes: [Change; 5] = [
            |dir| fs::write(dir.join("a"), "2"),
            // Restore the original contents.
            |dir| fs::write(dir.join("a"), "1"),
            |dir| fs::write(dir.join("b"), "1"),
            |dir| fs::rename(dir.join("b"), dir.join("c")),
            |dir| fs::remove_file(dir.join("a")),
        ];
        let dir = tempfile::tempdir().unwrap();
        let fingerprint = || collect(&[dir.path().into()]).fingerprint();
        fs::write(dir.path().join("a"), "1").unwrap();
        let mut fingerprints = vec![fingerprint()];
        assert_eq!(fingerprint(), fingerprints[0]);

        for change in changes {
            // The ctime has the resolution of the kernel's timer tick.
            std::thread::sleep(std::time::Duration::from_millis(20));
            change(dir.path()).unwrap();
            assert!(!fingerprints.contains(&fingerprint()));
            fingerprints.push(fingerprint());
        }
    }
}
