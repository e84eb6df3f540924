//! Places the binary, and writes the text of the units that run it.

use std::fs;
use std::path::{Path, PathBuf};

use etcdr_platform::systemd::units::LOCAL_UNITS_DIR;
use etcdr_schemas::ExitCode;
use rustix::fs::{StatVfsMountFlags, statvfs};

use super::changes::{FileKind, PlannedFile};
use super::error::refusal;
use crate::Error;

pub(super) const AGENT_UNIT: &str = "etcdr-agent.service";
pub(super) const AUDIT_UNIT: &str = "etcdr-audit.service";
pub(super) const PACKAGED_UNITS_DIR: &str = "/usr/lib/systemd/system";
const PACKAGED_PROGRAM: &str = "/usr/bin/etcdr";
/// The places for the binary, best first. The example units name the first one.
const PROGRAM_PATHS: [&str; 2] = ["/usr/local/bin/etcdr", "/opt/bin/etcdr"];

macro_rules! units {
    ($($name:literal),*) => {
        &[$(($name, include_str!(concat!("../../../../examples/systemd/", $name)))),*]
    };
}
/// The units that the packages contain too.
pub(super) const UNITS: &[(&str, &str)] = units![
    "etcdr-agent.service",
    "etcdr-audit.service",
    "etcdr-audit.timer",
    "etcdr-drill.service",
    "etcdr-drill.timer",
    "etcdr-prune.service",
    "etcdr-prune.timer"
];

/// The binary that the units run.
#[derive(Default)]
pub(super) struct Program {
    pub(super) path: &'static str,
    /// This program, or `None` if a package provides it and the units.
    pub(super) content: Option<Vec<u8>>,
}

impl Program {
    pub(super) fn read() -> Result<Self, Error> {
        if Path::new(PACKAGED_UNITS_DIR).join(AGENT_UNIT).exists() {
            return Ok(Self { path: PACKAGED_PROGRAM, content: None });
        }
        let content = fs::read("/proc/self/exe")?;
        let is_usable = |path: &&str| {
            let unusable = StatVfsMountFlags::RDONLY | StatVfsMountFlags::NOEXEC;
            let mount = Path::new(path).ancestors().find_map(|it| statvfs(it).ok());
            mount.is_some_and(|mount| !mount.f_flag.intersects(unusable))
                || fs::read(path).is_ok_and(|existing| existing == content)
        };
        let Some(path) = PROGRAM_PATHS.into_iter().find(is_usable) else {
            let reason = format!("cannot write a program to {}", PROGRAM_PATHS.join(" or "));
            return Err(refusal(ExitCode::NotCovered, reason, "Make one of them writable."));
        };
        Ok(Self { path, content: Some(content) })
    }

    /// Plans the binary and the units of `tasks`, such as `audit`, unless a package has them.
    pub(super) fn plan_files(&self, tasks: &[&str]) -> Vec<PlannedFile> {
        let Some(content) = self.content.clone() else { return Vec::new() };
        let units = UNITS.iter().filter(|(name, _)| tasks.iter().any(|task| name.contains(task)));
        let units =
            units.map(|(name, text)| unit_file(name, text.replace(PROGRAM_PATHS[0], self.path)));
        [PlannedFile::new(self.path, FileKind::Program, content)].into_iter().chain(units).collect()
    }
}

pub(super) fn unit_path(name: &str) -> PathBuf {
    Path::new(LOCAL_UNITS_DIR).join(name)
}

/// Plans a unit, or a drop-in such as `a.service.d/b.conf`.
pub(super) fn unit_file(name: &str, text: String) -> PlannedFile {
    PlannedFile::new(unit_path(name), FileKind::Text, text)
}

/// Formats a path as one word of a directive.
pub(super) fn unit_word(prefix: &str, path: &Path) -> Result<String, Error> {
    let is_special = |it: char| it.is_control() || ":\"'\\".contains(it);
    let Some(text) = path.to_str().filter(|text| !text.contains(is_special)) else {
        let reason = format!("a systemd unit cannot name the path {path:?}");
        return Err(refusal(ExitCode::NotCovered, reason, "Rename it, or move it elsewhere."));
    };
    let word = format!("{prefix}{}", text.replace('%', "%%"));
    Ok(if word.contains(' ') { format!("\"{word}\"") } else { word })
}
