//! Reads this host's etcd processes from `/proc`.

mod paths;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use etcdr_restore_engine::restore::wal_ids;
use etcdr_schemas::{ClusterId, MemberId};
use etcdr_setup::support::text_file::read_text;

use self::paths::host_paths;
pub(super) use self::paths::{rebase, resolve_in_root};
use super::layout::DATABASE;
use crate::mountinfo::parse_mounts;
use crate::process_settings::{ProcessSettings, flag_of_variable};

/// The maximum number of a process's descriptors that are examined. etcd opens its database before
/// it accepts clients, so the descriptor has a low number.
const MAX_DESCRIPTORS: usize = 100_000;

/// Any process on this host. Its methods return nothing once it has exited.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Process(pub(super) i32);

/// A process that has an etcd database and its WAL open. Paths are those that the process sees.
#[derive(Debug, Clone)]
pub(super) struct EtcdProcess {
    pub(super) process: Process,
    pub(super) data_dir: PathBuf,
    pub(super) wal_dir: PathBuf,
    pub(super) ids: (ClusterId, MemberId),
    pub(super) settings: ProcessSettings,
}

impl EtcdProcess {
    /// Returns the members that run on this host, except the temporary ones of etcdr.
    pub(super) fn all() -> Vec<Self> {
        Process::all().filter_map(Self::read).filter(|etcd| !etcd.is_temporary()).collect()
    }

    fn is_temporary(&self) -> bool {
        self.process.parent().is_some_and(|parent| parent.name() == "etcdr")
    }

    fn read(process: Process) -> Option<Self> {
        let files = process.open_files();
        let database = files.iter().find(|path| path.ends_with(DATABASE))?;
        let segment = files.iter().find(|path| path.extension() == Some("wal".as_ref()))?;

        let wal_dir = process.own_path(segment.parent()?)?;
        Some(Self {
            process,
            data_dir: process.own_path(database.ancestors().nth(3)?)?,
            ids: wal_ids(&process.access(&wal_dir)?)?,
            wal_dir,
            settings: process.etcd_settings()?,
        })
    }
}

impl Process {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(Self))
    }

    pub(super) fn file(self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.0).into()
    }

    fn text(self, name: &str) -> String {
        read_text(&self.file(name)).unwrap_or_default()
    }

    pub(super) fn name(self) -> String {
        self.text("comm").trim_end().to_owned()
    }

    pub(super) fn cgroups(self) -> String {
        self.text("cgroup")
    }

    pub(super) fn command_line(self) -> Vec<String> {
        self.text("cmdline").split_terminator('\0').map(str::to_owned).collect()
    }

    /// Returns the first number in a line of `status`.
    fn status<T: std::str::FromStr>(self, key: &str) -> Option<T> {
        let status = self.text("status");
        let values = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
        values.split_whitespace().next()?.parse().ok()
    }

    fn parent(self) -> Option<Self> {
        self.status("PPid").map(Self)
    }

    pub(super) fn session_leader(self) -> Option<Self> {
        self.status("NSsid").map(Self)
    }

    /// Returns the IDs of its user and group. The kernel maps them to those of the host.
    pub(super) fn owner(self) -> Option<(u32, u32)> {
        Some((self.status("Uid")?, self.status("Gid")?))
    }

    /// Returns `true` if both processes have the same entry, such as `ns/net` or `root`.
    pub(super) fn shares(self, entry: &str, other: Self) -> bool {
        is_same_file(&self.file(entry), &other.file(entry))
    }

    fn open_files(self) -> Vec<PathBuf> {
        let descriptors = fs::read_dir(self.file("fd")).into_iter().flatten().flatten();
        let descriptors = descriptors.take(MAX_DESCRIPTORS);
        descriptors.filter_map(|descriptor| fs::read_link(descriptor.path()).ok()).collect()
    }

    /// Returns the path that the process sees, given the one in a link of `/proc`.
    fn own_path(self, linked: &Path) -> Option<PathBuf> {
        rebase(linked, &fs::read_link(self.file("root")).ok()?, Path::new("/"))
    }

    fn through_root(self, resolved: &Path) -> Option<PathBuf> {
        rebase(resolved, Path::new("/"), &self.file("root"))
    }

    fn resolve(self, path: &Path) -> Option<PathBuf> {
        resolve_in_root(path, |link| fs::read_link(self.through_root(link)?).ok())
    }

    /// Returns the path through which this process can read a file that the other one sees.
    pub(super) fn access(self, path: &Path) -> Option<PathBuf> {
        self.through_root(&self.resolve(path)?)
    }

    /// Returns the host's path of a file that the process sees, confirmed by device and inode.
    pub(super) fn host_path(self, path: &Path) -> Option<PathBuf> {
        let resolved = self.resolve(path)?;
        let file = self.through_root(&resolved)?;
        let own = parse_mounts(&self.text("mountinfo"));
        let host = parse_mounts(&read_text("/proc/self/mountinfo".as_ref()).ok()?);

        if is_same_file(path, &file) {
            return Some(path.to_owned());
        }
        let candidates = host_paths(&resolved, &own, &host);
        candidates.into_iter().find(|candidate| is_same_file(candidate, &file))
    }

    /// Reads the settings of an etcd, or returns `None` if this user cannot read them.
    pub(super) fn etcd_settings(self) -> Option<ProcessSettings> {
        let environ = read_text(&self.file("environ")).ok()?;
        let mut environment = BTreeMap::new();
        for variable in environ.split_terminator('\0') {
            if let Some((name, value)) = variable.split_once('=')
                && flag_of_variable(name).is_some()
            {
                environment.insert(name.to_owned(), value.to_owned());
            }
        }

        let working_dir = self.own_path(&fs::read_link(self.file("cwd")).ok()?)?;
        let command_line = self.command_line();
        let arguments = command_line.get(1..)?;
        let settings = ProcessSettings::read(arguments, &environment, working_dir, |path| {
            Ok::<_, String>(self.read_visible_file(path))
        });
        settings.ok()
    }

    /// Reads a file by the path at which the process sees it.
    fn read_visible_file(self, path: &Path) -> Option<String> {
        read_text(&self.access(path)?).ok()
    }
}

/// Returns `true` if both paths exist, and lead to one inode.
pub fn is_same_file(first: &Path, second: &Path) -> bool {
    let Ok(first) = fs::metadata(first) else { return false };
    let Ok(second) = fs::metadata(second) else { return false };
    first.dev() == second.dev() && first.ino() == second.ino()
}
