//! Finds the etcd versions that are installed on this host.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::{process, skip};

/// With Go's default of 100, garbage collection is up to a third of the start of etcd's programs.
pub(crate) const GO_GC_PERCENT: &str = "400";

/// The minor versions that the gate tests.
const GATE_MINORS: [u32; 3] = [5, 6, 7];

/// An installed etcd version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct EtcdVersion {
    /// The major, minor and patch numbers.
    pub number: (u32, u32, u32),
    /// The directory that contains `etcd`, `etcdctl` and, since 3.5, `etcdutl`.
    pub dir: PathBuf,
}

impl EtcdVersion {
    /// Returns the full version, such as `3.5.30`.
    #[must_use]
    pub fn text(&self) -> String {
        format!("{}.{}.{}", self.number.0, self.number.1, self.number.2)
    }

    /// Returns the major and minor version, such as `3.5`.
    #[must_use]
    pub fn minor(&self) -> String {
        format!("{}.{}", self.number.0, self.number.1)
    }

    /// Returns the path of one of this version's binaries.
    #[must_use]
    pub fn tool(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    /// Returns an `etcdctl` command whose timeouts outlast a stall of the host. Later flags can
    /// shorten them.
    #[must_use]
    pub fn etcdctl(&self) -> Command {
        let mut etcdctl = process::command(self.tool("etcdctl"));
        etcdctl.args(["--dial-timeout=20s", "--command-timeout=20s"]);
        etcdctl.env("GOGC", GO_GC_PERCENT);
        etcdctl
    }

    /// Returns the path of the tool that restores snapshots: `etcdutl`, or `etcdctl` in versions
    /// without `etcdutl`.
    #[must_use]
    pub fn restore_tool(&self) -> PathBuf {
        let etcdutl = self.tool("etcdutl");
        if etcdutl.exists() { etcdutl } else { self.tool("etcdctl") }
    }
}

/// Returns the versions of the gate, oldest first: the newest installed release of each minor
/// version, without 3.4 unless that is the only one. With `ETCDR_TEST_EVERY_PATCH`, returns
/// [`all_releases`].
#[must_use]
pub fn versions() -> &'static [EtcdVersion] {
    static VERSIONS: OnceLock<Vec<EtcdVersion>> = OnceLock::new();
    if env::var_os("ETCDR_TEST_EVERY_PATCH").is_some() {
        return all_releases();
    }
    VERSIONS.get_or_init(|| {
        let minors = all_releases().chunk_by(|a, b| a.number.1 == b.number.1);
        let mut newest: Vec<_> = minors.filter_map(|releases| releases.last()).cloned().collect();
        if newest.len() > 1 {
            newest.retain(|version| version.number.1 >= GATE_MINORS[0]);
        }
        newest
    })
}

/// Returns all installed releases, oldest first, for behavior that changed in a patch release.
///
/// The search covers `.cache/etcd` and the colon-separated directories in `ETCDR_TEST_ETCD`. If
/// these contain no etcd, the first one in `ETCD_BIN_DIR` or `PATH` is used.
///
/// # Panics
/// Panics if no etcd is installed.
#[must_use]
pub fn all_releases() -> &'static [EtcdVersion] {
    static RELEASES: OnceLock<Vec<EtcdVersion>> = OnceLock::new();
    RELEASES.get_or_init(|| {
        let installed = find_installed_versions();
        assert!(!installed.is_empty(), "cannot find etcd: run `make setup`, or set ETCD_BIN_DIR");
        installed
    })
}

/// Returns the [`versions`] except the newest, oldest first. Records a skip if one of the gate's
/// minor versions is missing.
///
/// # Panics
/// Panics instead under `CI=true`, so that CI cannot pass without testing all of them.
#[must_use]
pub fn older() -> &'static [EtcdVersion] {
    let all = versions();
    for minor in GATE_MINORS {
        if !all.iter().any(|version| version.number.1 == minor) {
            skip::record_unless_ci(&format!("not run on etcd 3.{minor}; see `make setup`"));
        }
    }
    &all[..all.len() - 1]
}

/// Declares two tests for a function that takes an [`EtcdVersion`]: `newest_etcd` in the quick tier
/// and `older_etcd` in the extended tier.
#[macro_export]
macro_rules! test_each_version {
    ($name:ident) => {
        mod $name {
            #[test]
            fn newest_etcd() {
                super::$name($crate::versions::newest());
            }

            #[test]
            #[ignore = "extended: older etcd versions"]
            fn older_etcd() {
                $crate::versions::older().iter().for_each(super::$name);
            }
        }
    };
}

/// Returns the newest installed etcd version.
#[must_use]
pub fn newest() -> &'static EtcdVersion {
    &versions()[versions().len() - 1]
}

/// Returns the oldest of [`all_releases`], for behavior that later versions have dropped.
#[must_use]
pub fn oldest() -> &'static EtcdVersion {
    &all_releases()[0]
}

/// Returns the newest installed release of a minor version, or else records a skip.
#[must_use]
pub fn of_minor(minor: u32) -> Option<&'static EtcdVersion> {
    let found = all_releases().iter().rfind(|version| version.number.1 == minor);
    if found.is_none() {
        skip::record(&format!("needs etcd 3.{minor}"));
    }
    found
}

fn find_installed_versions() -> Vec<EtcdVersion> {
    let cache_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.cache/etcd");
    let cached_dirs =
        cache_dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    let configured_dirs = env::var_os("ETCDR_TEST_ETCD").unwrap_or_default();
    let mut installed: Vec<_> = cached_dirs
        .chain(env::split_paths(&configured_dirs))
        .filter_map(|dir| probe_directory(&dir))
        .collect();

    if installed.is_empty() {
        let path = env::var_os("PATH").unwrap_or_default();
        let bin_dir = env::var_os("ETCD_BIN_DIR").map(PathBuf::from);
        installed.extend(
            bin_dir
                .into_iter()
                .chain(env::split_paths(&path))
                .find_map(|dir| probe_directory(&dir)),
        );
    }

    installed.sort();
    installed.dedup_by(|a, b| a.number == b.number);
    installed
}

/// Returns the etcd version in `dir`, or `None` if `etcd` or `etcdctl` is missing or the version
/// cannot be parsed.
fn probe_directory(dir: &Path) -> Option<EtcdVersion> {
    let etcd = dir.join("etcd");
    if !etcd.exists() || !dir.join("etcdctl").exists() {
        return None;
    }

    let output = process::run(&etcd, &["--version"]);
    let text = output.stdout_text();
    let version_text = text.lines().find_map(|line| line.strip_prefix("etcd Version: "))?;
    let mut parts = version_text.split(['.', '-', '+']).map_while(|part| part.trim().parse().ok());
    let number = (parts.next()?, parts.next()?, parts.next()?);
    Some(EtcdVersion { number, dir: dir.to_owned() })
}
