//! Lets the agent read the private files that it needs, and no others.
//!
//! `CAP_DAC_READ_SEARCH` opens every file that a process can see, so the agent gets an empty root
//! with read-only bind mounts. Directories are mounted rather than files, because a mounted file
//! does not follow a renewal that replaces it.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use etcdr_repository::HostFile;
use etcdr_schemas::config::Config;
use serde_json::Value;

/// The directories that many programs share. A file directly in one of them is mounted alone.
const SHARED_DIRECTORIES: [&str; 11] = [
    "/",
    "/etc",
    "/home",
    "/opt",
    "/root",
    "/run",
    "/srv",
    "/tmp",
    "/var",
    "/var/lib",
    "/var/lib/kubelet",
];
/// The paths that the program, name resolution, TLS and the search for etcd's unit need.
pub(super) const SYSTEM_PATHS: [&str; 4] = [
    "/usr -/bin -/lib -/lib64 /etc/etcdr /run/systemd/notify -/run/systemd/resolve",
    "-/etc/hosts -/etc/hostname -/etc/machine-id -/etc/nsswitch.conf -/etc/resolv.conf",
    "-/etc/ld.so.cache -/etc/localtime -/etc/os-release",
    "-/etc/ssl/certs -/etc/pki/ca-trust -/etc/pki/tls/certs",
];
/// The directory in which a recovery adds drop-ins to etcd's unit.
const UNITS_DIRECTORY: &str = etcdr_platform::systemd::units::LOCAL_UNITS_DIR;
/// The limits of the search for other private files in a mounted directory.
const MAX_DEPTH: usize = 4;
const MAX_ENTRIES: usize = 1000;

/// The part of the file system that the agent sees.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Access {
    pub(super) mounted: Vec<PathBuf>,
    /// The private files and directories under `mounted` that the agent does not need.
    pub(super) hidden: Vec<PathBuf>,
}

impl Access {
    /// Returns the view in which the `needed` paths are readable, or `None` if any user can read
    /// them. It includes the directory of `program`, which need not exist yet.
    pub(super) fn read(needed: &[PathBuf], program: &Path) -> Option<Self> {
        let targets = needed.iter().filter_map(|path| path.canonicalize().ok());
        let needed: BTreeSet<_> = needed.iter().cloned().chain(targets).collect();
        // The units hide the home directories.
        let is_unreadable = |path: &Path| is_private(path) || path == Path::new("/home");
        if !needed.iter().flat_map(|path| path.ancestors()).any(is_unreadable) {
            return None;
        }

        let mut mounts: BTreeSet<_> = needed.iter().map(|path| mount_for(path)).collect();
        if needed.iter().any(|path| path.extension() == Some("service".as_ref())) {
            mounts.insert(UNITS_DIRECTORY.into());
        }
        mounts.extend(program.parent().map(|directory| {
            let is_in_usr = directory.starts_with("/usr");
            directory.canonicalize().ok().filter(|_| is_in_usr).unwrap_or_else(|| directory.into())
        }));
        let is_outermost = |path: &&PathBuf| {
            let is_system = ["/usr", "/lib"].iter().any(|system| path.starts_with(system));
            !is_system && !path.ancestors().skip(1).any(|above| mounts.contains(above))
        };
        let mounted: Vec<_> = mounts.iter().filter(is_outermost).cloned().collect();

        let mut hidden = Vec::new();
        for directory in &mounted {
            find_other_private_paths(directory, &needed, MAX_DEPTH, &mut hidden);
        }
        hidden.sort();
        Some(Self { mounted, hidden })
    }
}

/// The paths that the agent and the audit see, if they need private files.
#[derive(Default)]
pub(super) struct Views {
    pub(super) agent: Option<Access>,
    pub(super) audit: Option<Access>,
}

impl Views {
    /// Finds the files that `config` names, or has `saved`. Both services need the `storage` files.
    pub(super) fn read(
        config: &Config,
        saved: &[HostFile],
        storage: &[PathBuf],
        program: &Path,
    ) -> Self {
        let mut needed: Vec<_> = saved.iter().map(|file| file.path.clone()).collect();
        needed.extend(config.files.iter().map(PathBuf::from).chain(storage.iter().cloned()));

        let mut document = serde_json::to_value(config).unwrap_or_default();
        if let Some(sections) = document.as_object_mut().filter(|_| config.drills.cron.is_none()) {
            // Only the agent's own drills need the decryption key.
            sections.remove("restore");
        }
        find_named_files(&document, &mut needed);
        needed.retain(|path| !path.starts_with("/etc/etcdr"));
        Self { agent: Access::read(&needed, program), audit: Access::read(storage, program) }
    }
}

fn find_named_files(value: &Value, found: &mut Vec<PathBuf>) {
    match value {
        Value::Object(map) => map.values().for_each(|it| find_named_files(it, found)),
        Value::Array(items) => items.iter().for_each(|it| find_named_files(it, found)),
        Value::String(it) if it.starts_with('/') && Path::new(it).is_file() => {
            found.push(it.into());
        }
        _ => {}
    }
}

fn mount_for(path: &Path) -> PathBuf {
    let is_own_directory = |parent: &&Path| {
        let is_home = parent.parent() == Some("/home".as_ref());
        !path.is_dir() && !is_home && !SHARED_DIRECTORIES.iter().any(|it| *parent == Path::new(it))
    };
    path.parent().filter(is_own_directory).unwrap_or(path).to_owned()
}

fn is_private(path: &Path) -> bool {
    let required = if path.is_dir() { 0o005 } else { 0o004 };
    fs::metadata(path).is_ok_and(|metadata| metadata.mode() & required != required)
}

fn find_other_private_paths(
    directory: &Path,
    needed: &BTreeSet<PathBuf>,
    depth: usize,
    found: &mut Vec<PathBuf>,
) {
    if depth == 0 || needed.contains(directory) {
        return;
    }
    for entry in fs::read_dir(directory).into_iter().flatten().flatten().take(MAX_ENTRIES) {
        let path = entry.path();
        if path.is_symlink() {
            continue;
        }
        if is_private(&path) && !needed.iter().any(|it| it.starts_with(&path)) {
            found.push(path);
        } else {
            find_other_private_paths(&path, needed, depth - 1, found);
        }
    }
}
