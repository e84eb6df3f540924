//! Gives an agent without `agent.state_dir` a default directory for its local state and its spool.

use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use etcdr_schemas::Sha256Digest;
use etcdr_schemas::config::Config;

use super::state::STATE_DIR;

/// The default directory of a running agent, which stays reserved until this value is dropped.
#[derive(Debug)]
pub struct DefaultStateDir {
    /// The directory.
    pub path: PathBuf,
    _lock: File,
}

impl DefaultStateDir {
    /// Reserves the user's state directory, or the installer's if the user has none.
    ///
    /// # Errors
    /// Fails if the directory is not writable, or if another agent uses it for the same cluster
    /// and repository. Two agents must not share a spool.
    pub fn reserve(user_state: Option<PathBuf>, config: &Config) -> io::Result<Self> {
        let path = user_state.unwrap_or_else(|| STATE_DIR.into());
        match lock(&path, config) {
            Ok(lock) => Ok(Self { path, _lock: lock }),
            Err(error) => Err(io::Error::other(format!("cannot use {}: {error}", path.display()))),
        }
    }
}

fn lock(dir: &Path, config: &Config) -> io::Result<File> {
    DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    let url = Sha256Digest::of(config.repository.url.as_bytes()).to_string();
    let file = File::create(dir.join(format!("agent-{}-{url:.16}.lock", config.cluster)))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(std::fs::TryLockError::WouldBlock) => Err(io::Error::other("another agent uses it")),
        Err(std::fs::TryLockError::Error(error)) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_agent_of_a_cluster_gets_the_directory() {
        let home = tempfile::tempdir().unwrap();
        let reserve = |cluster: &str| {
            let config = Config { cluster: cluster.parse().unwrap(), ..Config::default() };
            DefaultStateDir::reserve(Some(home.path().join("state")), &config)
        };

        let first = reserve("a").unwrap();
        assert!(reserve("a").is_err());
        reserve("b").unwrap();
        drop(first);
        reserve("a").unwrap();
    }
}
