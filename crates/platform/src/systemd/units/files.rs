//! Locates and reads the files that define a unit, on this host or among saved host files.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::{fs, io};

use etcdr_repository::{FileContent, HostFile};
use etcdr_setup::support::text_file::read_text;

use super::syntax::{parse_environment_file, parse_unit_file};

/// The directory of the administrator's units and drop-ins.
pub const LOCAL_UNITS_DIR: &str = "/etc/systemd/system";
/// The directory of the units and drop-ins that last until the next reboot.
pub const RUNTIME_UNITS_DIR: &str = "/run/systemd/system";
/// The start of the names of the drop-ins that exist only during a recovery. systemd applies
/// drop-ins in the order of their names.
pub(crate) const TEMPORARY_DROP_IN_PREFIX: &str = "zz-etcdr-";

/// The unit search path of systemd.unit(5), highest precedence first.
const UNIT_DIRS: [&str; 11] = [
    "/etc/systemd/system.control",
    "/run/systemd/system.control",
    "/run/systemd/transient",
    "/run/systemd/generator.early",
    LOCAL_UNITS_DIR,
    RUNTIME_UNITS_DIR,
    "/run/systemd/generator",
    "/usr/local/lib/systemd/system",
    "/usr/lib/systemd/system",
    "/lib/systemd/system",
    "/run/systemd/generator.late",
];
const MAX_DIR_ENTRIES: usize = 10_000;

/// The reason why the etcd settings of a unit cannot be determined.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UnitError {
    #[error("cannot read {}: {cause}", path.display())]
    Unreadable { path: PathBuf, cause: io::Error },
    /// The files do not describe an etcd that etcdr supports.
    #[error("{0}")]
    Unsupported(String),
}

impl From<String> for UnitError {
    fn from(reason: String) -> Self {
        Self::Unsupported(reason)
    }
}

/// A view of a host's files.
#[derive(Debug, Clone, Copy)]
pub struct UnitFiles<'a> {
    /// The name of the host, which units refer to as `%H`.
    pub(crate) host_name: &'a str,
    /// `true` if the view includes this host's disk.
    pub(crate) reads_disk: bool,
    /// The saved files, which stand in for files that are missing from the disk.
    pub(crate) saved: &'a [HostFile],
    /// The files that are about to replace those on the disk. They are among the saved ones too.
    pub(crate) staged: &'a [HostFile],
    /// `true` if a masked unit has the definition that its mask hides.
    pub(crate) ignores_masks: bool,
}

impl<'a> UnitFiles<'a> {
    /// Reads only the unit files that exist on this host now.
    pub const fn on_disk(host_name: &'a str) -> Self {
        Self { host_name, reads_disk: true, saved: &[], staged: &[], ignores_masks: false }
    }

    pub(crate) const fn saved(host_name: &'a str, saved: &'a [HostFile]) -> Self {
        Self { host_name, reads_disk: false, saved, staged: &[], ignores_masks: false }
    }

    /// Returns the text of a file, or `None` if there is no such file.
    pub(crate) fn read(&self, path: &Path) -> Result<Option<String>, UnitError> {
        let saved = self.saved.iter().find(|file| file.path == path);
        let is_staged = self.staged.iter().any(|file| file.path == path);
        if self.reads_disk && !is_staged && !saved.is_some_and(replaces_template) {
            match read_text(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(cause) => return Err(UnitError::Unreadable { path: path.to_owned(), cause }),
                Ok(text) => return Ok(Some(text)),
            }
        }
        Ok(saved.and_then(saved_text))
    }

    /// Returns the names of the entries of a directory.
    pub(crate) fn list(&self, directory: &Path) -> BTreeSet<String> {
        let mut names = Vec::new();
        if self.reads_disk
            && let Ok(entries) = fs::read_dir(directory)
        {
            let readable = entries.filter_map(Result::ok).take(MAX_DIR_ENTRIES);
            names.extend(readable.map(|entry| entry.file_name()));
        }

        for file in self.saved {
            if file.path.parent() == Some(directory)
                && let Some(name) = file.path.file_name()
            {
                names.push(name.to_owned());
            }
        }
        names.into_iter().filter_map(|name| name.into_string().ok()).collect()
    }

    /// Returns the names of the services that may run `program`: the administrator's own, and those
    /// that are named after it.
    pub(crate) fn service_names(&self, program: &str) -> BTreeSet<String> {
        let enabled = Path::new(LOCAL_UNITS_DIR).join("multi-user.target.wants");
        let directories = UNIT_DIRS.iter().map(Path::new).chain([enabled.as_path()]);

        let mut names = BTreeSet::new();
        for directory in directories {
            let is_local = directory == Path::new(LOCAL_UNITS_DIR);
            for name in self.list(directory) {
                if (is_local || name.contains(program)) && is_runnable_service(&name) {
                    names.insert(self.resolve_alias(&name));
                }
            }
        }
        names
    }

    /// Returns the unit that `name` is an alias of, or else `name`.
    pub(super) fn resolve_alias(&self, name: &str) -> String {
        if !self.reads_disk {
            return name.to_owned();
        }

        let path = in_unit_dirs(name).into_iter().find(|path| path.symlink_metadata().is_ok());
        if let Some(path) = path
            && let Ok(target) = fs::read_link(path)
            && let Some(target_name) = target.file_name().and_then(OsStr::to_str)
            && is_runnable_service(target_name)
        {
            return target_name.to_owned();
        }
        name.to_owned()
    }

    /// Returns the path and the text of a unit's file and of its drop-ins, in the order in which
    /// they apply. The list is empty if the unit does not exist or is masked.
    pub(super) fn read_unit(&self, name: &str) -> Result<Vec<(PathBuf, String)>, UnitError> {
        let mut names = vec![name.to_owned()];
        if let Some((prefix, _)) = name.split_once('@') {
            names.push(format!("{prefix}@.service"));
        }
        let Some(fragment) = self.read_fragment(&names)? else { return Ok(Vec::new()) };

        // `etcd-events.service` also has the drop-ins of `etcd-.service` and of all services.
        let prefixes = name.rmatch_indices('-').filter_map(|(index, _)| name.get(..=index));
        names.extend(prefixes.map(|prefix| format!("{prefix}.service")));
        names.push("service".to_owned());

        let mut files = vec![fragment];
        for path in self.find_drop_ins(&names) {
            if let Some(text) = self.read(&path)? {
                files.push((path, text));
            }
        }
        Ok(files)
    }

    /// Returns the path and the text of the first unit file with one of these `names`, unless it is
    /// masked. A mask reads as an empty file.
    fn read_fragment(&self, names: &[String]) -> Result<Option<(PathBuf, String)>, UnitError> {
        for path in names.iter().flat_map(|name| in_unit_dirs(name)) {
            let Some(text) = self.read(&path)? else { continue };
            if !text.is_empty() {
                return Ok(Some((path, text)));
            }
            if !self.ignores_masks {
                return Ok(None);
            }
        }
        Ok(None)
    }

    /// Returns the drop-ins of the `owners`, sorted by name. The first with a name hides the rest.
    fn find_drop_ins(&self, owners: &[String]) -> Vec<PathBuf> {
        let mut drop_ins = BTreeMap::new();
        for owner in owners {
            for directory in in_unit_dirs(&format!("{owner}.d")) {
                for file in self.list(&directory) {
                    if file.ends_with(".conf") && !file.starts_with(TEMPORARY_DROP_IN_PREFIX) {
                        drop_ins.entry(file.clone()).or_insert(directory.join(file));
                    }
                }
            }
        }
        drop_ins.into_values().collect()
    }

    /// Returns the mount points in `/etc/fstab` and in the administrator's mount units.
    pub fn configured_mount_points(&self) -> Vec<PathBuf> {
        let mut points = match self.read(Path::new("/etc/fstab")) {
            Ok(Some(table)) => mount_points(&table),
            Ok(None) | Err(_) => Vec::new(),
        };

        let directory = Path::new(LOCAL_UNITS_DIR);
        for name in self.list(directory).iter().filter(|name| name.ends_with(".mount")) {
            let Ok(Some(text)) = self.read(&directory.join(name)) else { continue };
            for (key, value) in parse_unit_file(&text) {
                if key == "Where" {
                    points.push(value.into());
                }
            }
        }
        points
    }
}

/// Returns the path of `name` in each of the [`UNIT_DIRS`].
fn in_unit_dirs(name: &str) -> Vec<PathBuf> {
    UNIT_DIRS.iter().map(|directory| Path::new(directory).join(name)).collect()
}

/// Returns `true` for the name of a service that is not a template.
fn is_runnable_service(name: &str) -> bool {
    name.ends_with(".service") && !name.contains("@.")
}

/// Returns the mount points of a table in the format of fstab(5).
pub(super) fn mount_points(table: &str) -> Vec<PathBuf> {
    let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = entries.filter_map(|line| line.split_whitespace().nth(1));
    let absolute = points.filter(|point| point.starts_with('/'));
    absolute.map(|point| point.replace("\\040", " ").into()).collect()
}

/// Returns `true` if a saved file has settings, and the file at its path has only comments. A
/// package installs such a file as a template.
pub(crate) fn replaces_template(saved: &HostFile) -> bool {
    saved.path.is_file()
        && saved_text(saved).is_some_and(|text| !parse_environment_file(&text).is_empty())
        && read_text(&saved.path).is_ok_and(|text| has_only_comments(&text))
}

fn has_only_comments(text: &str) -> bool {
    text.lines().map(str::trim).all(|line| line.is_empty() || line.starts_with('#'))
}

fn saved_text(file: &HostFile) -> Option<String> {
    let FileContent::Bytes(bytes) = &file.content else { return None };
    Some(String::from_utf8_lossy(bytes).into_owned())
}
