//! Locates and reads the files that define a unit, on this host or among saved host files.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use etcdr_repository::{FileContent, HostFile};

use super::syntax::{parse_environment_file, parse_unit_file};
use crate::support::text_file::read_text;

/// The directory of the administrator's units and drop-ins.
pub(crate) const LOCAL_UNITS_DIR: &str = "/etc/systemd/system";
/// The directory of the units and drop-ins that last until the next reboot.
pub(crate) const RUNTIME_UNITS_DIR: &str = "/run/systemd/system";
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
pub(crate) struct UnitFiles<'a> {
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
    pub(crate) const fn on_disk(host_name: &'a str) -> Self {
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
        let entries = self.reads_disk.then(|| fs::read_dir(directory).ok()).flatten();
        let on_disk = entries.into_iter().flatten().flatten().take(MAX_DIR_ENTRIES);
        let saved = self.saved.iter().filter(|file| file.path.parent() == Some(directory));

        let names = on_disk.map(|entry| entry.file_name());
        let names = names.chain(saved.filter_map(|file| Some(file.path.file_name()?.to_owned())));
        names.filter_map(|name| name.into_string().ok()).collect()
    }

    /// Returns the names of the services that may run `program`: the administrator's own, and those
    /// that are named after it.
    pub(crate) fn service_names(&self, program: &str) -> BTreeSet<String> {
        let enabled = Path::new(LOCAL_UNITS_DIR).join("multi-user.target.wants");
        let directories = UNIT_DIRS.iter().map(Path::new).chain([enabled.as_path()]);
        let names = directories.flat_map(|directory| {
            let is_local = directory == Path::new(LOCAL_UNITS_DIR);
            self.list(directory).into_iter().filter(move |name| is_local || name.contains(program))
        });

        let is_service = |name: &String| name.ends_with(".service") && !name.contains("@.");
        names.filter(is_service).map(|name| self.resolve_alias(&name)).collect()
    }

    /// Returns the unit that `name` is an alias of, or else `name`.
    pub(super) fn resolve_alias(&self, name: &str) -> String {
        let mut paths = UNIT_DIRS.iter().map(|directory| Path::new(directory).join(name));
        let path = paths.find(|path| self.reads_disk && path.symlink_metadata().is_ok());
        let target = path.and_then(|path| fs::read_link(path).ok()).unwrap_or_default();
        let target = target.file_name().and_then(|name| name.to_str());
        target.filter(|it| it.ends_with(".service") && !it.contains("@.")).unwrap_or(name).into()
    }

    /// Returns the path and the text of a unit's file and of its drop-ins, in the order in which
    /// they apply. The list is empty if the unit does not exist or is masked.
    pub(super) fn read_unit(&self, name: &str) -> Result<Vec<(PathBuf, String)>, UnitError> {
        let template = name.split_once('@').map(|(prefix, _)| format!("{prefix}@.service"));
        let names: Vec<_> = [name.to_owned()].into_iter().chain(template).collect();
        let in_unit_dirs = |name: &String| UNIT_DIRS.map(|dir| Path::new(dir).join(name));
        let read = |path: PathBuf| Ok::<_, UnitError>(self.read(&path)?.map(|text| (path, text)));

        let mut fragments =
            names.iter().flat_map(in_unit_dirs).filter_map(|path| read(path).transpose());
        let fragment = fragments
            .find(|it| !(self.ignores_masks && it.as_ref().is_ok_and(|(_, text)| text.is_empty())));
        let Some(fragment) = fragment.transpose()?.filter(|(_, text)| !text.is_empty()) else {
            return Ok(Vec::new());
        };

        // `etcd-events.service` also has the drop-ins of `etcd-.service` and of all services.
        let prefixes = name.rmatch_indices('-').filter_map(|(index, _)| name.get(..=index));
        let owners = names.iter().cloned().chain(prefixes.map(|it| format!("{it}.service")));
        let mut drop_ins = BTreeMap::new();
        for owner in owners.chain(["service".to_owned()]) {
            for directory in in_unit_dirs(&format!("{owner}.d")) {
                for file in self.list(&directory) {
                    if file.ends_with(".conf") && !file.starts_with(TEMPORARY_DROP_IN_PREFIX) {
                        drop_ins.entry(file.clone()).or_insert(directory.join(file));
                    }
                }
            }
        }

        let drop_ins = drop_ins.into_values().filter_map(|path| read(path).transpose());
        [Ok(fragment)].into_iter().chain(drop_ins).collect()
    }

    /// Returns the mount points in `/etc/fstab` and in the administrator's mount units.
    pub(crate) fn configured_mount_points(&self) -> Vec<PathBuf> {
        let read = |path: &Path| self.read(path).ok().flatten().unwrap_or_default();
        let mut points = mount_points(&read(Path::new("/etc/fstab")));

        let directory = Path::new(LOCAL_UNITS_DIR);
        for name in self.list(directory).iter().filter(|name| name.ends_with(".mount")) {
            let assignments = parse_unit_file(&read(&directory.join(name))).into_iter();
            points.extend(assignments.filter(|(key, _)| key == "Where").map(|(_, it)| it.into()));
        }
        points
    }
}

/// Returns the mount points of a table in the format of fstab(5).
pub(super) fn mount_points(table: &str) -> Vec<PathBuf> {
    let entries = table.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = entries.filter_map(|line| line.split_whitespace().nth(1));
    points.filter(|it| it.starts_with('/')).map(|it| it.replace("\\040", " ").into()).collect()
}

/// Returns `true` if a saved file has settings, and the file at its path has only comments. A
/// package installs such a file as a template.
pub(crate) fn replaces_template(saved: &HostFile) -> bool {
    let is_comment = |line: &str| line.is_empty() || line.starts_with('#');
    saved.path.is_file()
        && saved_text(saved).is_some_and(|text| !parse_environment_file(&text).is_empty())
        && read_text(&saved.path).is_ok_and(|text| text.lines().map(str::trim).all(is_comment))
}

fn saved_text(file: &HostFile) -> Option<String> {
    let FileContent::Bytes(bytes) = &file.content else { return None };
    Some(String::from_utf8_lossy(bytes).into_owned())
}
