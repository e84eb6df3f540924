//! Finds the etcd binaries on this host.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_schemas::EtcdVersion;

use crate::error::Error;
use crate::process::{self, ToolOutput};

/// An etcd server binary and the tools installed alongside it.
#[derive(Debug, Clone)]
pub struct EtcdBinary {
    etcd: PathBuf,
    etcdctl: Option<PathBuf>,
    etcdutl: Option<PathBuf>,
    version: EtcdVersion,
}

/// A command-line tool that ships with etcd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    /// The command-line client.
    Etcdctl,
    /// The offline utility, available since etcd 3.5.
    Etcdutl,
}

impl Tool {
    const fn name(self) -> &'static str {
        match self {
            Self::Etcdctl => "etcdctl",
            Self::Etcdutl => "etcdutl",
        }
    }
}

/// The maximum number of etcd versions that [`EtcdBinary::locate_all`] inspects.
const MAX_INSPECTED_ETCD_VERSIONS: usize = 64;
const VERSION_QUERY_TIMEOUT: Duration = Duration::from_secs(10);

impl EtcdBinary {
    /// Finds `etcd` and queries its version. Searches `dir` if it is set, and otherwise `path`,
    /// which has the format of the `PATH` variable.
    ///
    /// The tools are taken only from the same directory, so that their version matches the
    /// server's.
    ///
    /// # Errors
    /// Returns [`Error::BinaryMissing`] if there is no `etcd` binary, and [`Error::Run`] if the
    /// binary does not report an etcd version.
    pub async fn locate(dir: Option<&Path>, path: Option<&OsStr>) -> Result<Self, Error> {
        let dirs: Vec<PathBuf> = match (dir, path) {
            // etcd runs in another working directory.
            (Some(dir), _) => vec![std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned())],
            // Skip relative entries, which could run any file in the working directory.
            (None, Some(path)) => {
                std::env::split_paths(path).filter(|dir| dir.is_absolute()).collect()
            }
            (None, None) => Vec::new(),
        };

        let bin_dir = dirs.iter().find(|dir| is_program(&dir.join("etcd")));
        let bin_dir = bin_dir.ok_or_else(|| Error::BinaryMissing {
            tool: "etcd",
            searched: dir.map_or_else(|| "PATH".into(), |dir| dir.display().to_string()),
        })?;

        let find_tool =
            |tool: Tool| Some(bin_dir.join(tool.name())).filter(|path| is_program(path));
        let etcd = bin_dir.join("etcd");
        Ok(Self {
            version: query_version(&etcd).await?,
            etcdctl: find_tool(Tool::Etcdctl),
            etcdutl: find_tool(Tool::Etcdutl),
            etcd,
        })
    }

    /// Finds the etcd binary in `dir` or, if there is none, the binaries in its subdirectories,
    /// each of which holds one version.
    ///
    /// # Errors
    /// Returns [`Error::BinaryMissing`] if there is no `etcd` binary, and [`Error::Run`] if a
    /// binary does not report an etcd version.
    pub async fn locate_all(dir: &Path) -> Result<Vec<Self>, Error> {
        if is_program(&dir.join("etcd")) {
            return Ok(vec![Self::locate(Some(dir), None).await?]);
        }

        let mut version_dirs: Vec<PathBuf> =
            dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()).collect();
        version_dirs.retain(|version_dir| is_program(&version_dir.join("etcd")));
        version_dirs.sort();
        version_dirs.truncate(MAX_INSPECTED_ETCD_VERSIONS);

        let mut binaries = Vec::new();
        for version_dir in version_dirs {
            binaries.push(Self::locate(Some(&version_dir), None).await?);
        }

        let searched = dir.display().to_string();
        if binaries.is_empty() {
            Err(Error::BinaryMissing { tool: "etcd", searched })
        } else {
            Ok(binaries)
        }
    }

    /// Returns the version of the server binary.
    #[must_use]
    pub const fn version(&self) -> EtcdVersion {
        self.version
    }

    /// Returns the path of the server binary.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.etcd
    }

    /// Returns the path of a tool, or `None` if it is not installed.
    #[must_use]
    pub fn tool(&self, tool: Tool) -> Option<&Path> {
        match tool {
            Tool::Etcdctl => self.etcdctl.as_deref(),
            Tool::Etcdutl => self.etcdutl.as_deref(),
        }
    }

    /// Runs a tool to completion, without inheriting any etcd settings from the environment.
    ///
    /// # Errors
    /// Returns [`Error::BinaryMissing`] if the tool is not installed, and [`Error::Run`] if it
    /// cannot be started, exceeds `timeout`, or prints more than 64 MiB. A nonzero exit status is
    /// not an error; see [`ToolOutput::success`].
    pub async fn run<I, S>(
        &self,
        tool: Tool,
        args: I,
        timeout: Duration,
    ) -> Result<ToolOutput, Error>
    where
        I: IntoIterator<Item = S>,
        S: AsRef<OsStr>,
    {
        let path = self.tool(tool).ok_or_else(|| Error::BinaryMissing {
            tool: tool.name(),
            searched: self.etcd.parent().unwrap_or(&self.etcd).display().to_string(),
        })?;
        process::run_to_completion(path, args, timeout).await
    }
}

fn is_program(path: &Path) -> bool {
    path.is_file()
}

async fn query_version(etcd: &Path) -> Result<EtcdVersion, Error> {
    let output = process::run_to_completion(etcd, ["--version"], VERSION_QUERY_TIMEOUT).await?;
    parse_version(&output.stdout).ok_or_else(|| Error::Run {
        program: etcd.to_owned(),
        reason: "its --version output does not contain an etcd version".into(),
    })
}

/// Parses the output of `etcd --version`, which starts with a line like `etcd Version: 3.5.30`.
fn parse_version(stdout: &str) -> Option<EtcdVersion> {
    stdout.lines().next()?.strip_prefix("etcd Version: ")?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_version_accepts_only_etcd_output() {
        let version = parse_version("etcd Version: 3.4.23\nGit SHA: x\n").unwrap();
        assert_eq!(version, "3.4.23".parse().unwrap());
        assert!(parse_version("GNU coreutils 9.1").is_none());
        assert!(parse_version("").is_none());
    }

    #[tokio::test]
    async fn locate_reports_a_missing_binary() {
        let dir = tempfile::tempdir().unwrap();
        let error = EtcdBinary::locate(Some(dir.path()), None).await.unwrap_err();
        assert!(error.to_string().contains(&dir.path().display().to_string()), "{error}");

        let path = Some(OsStr::new("relative:"));
        let error = EtcdBinary::locate(None, path).await.unwrap_err();
        assert!(matches!(error, Error::BinaryMissing { .. }), "{error}");
    }
}
