//! Provides the external inputs of the commands: the clock, randomness, the environment, key files
//! and the repository.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_repository::{Identities, Location, Repository};
use etcdr_schemas::repository::RepositoryInfo;
use etcdr_setup::alias;
use etcdr_setup::write_condition::ProbeWriter;

use crate::environment;
use crate::exit::CliError;
use crate::failure::{Failure, FailureContext as _, Result};
use crate::options::Global;

/// The version of etcdr, as recorded in snapshot manifests and receipts.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");
/// The version of etcdr for display, including the commit if it is known.
pub(crate) const VERSION_TEXT: &str = env!("ETCDR_VERSION_TEXT");

/// Returns the current time.
#[expect(clippy::disallowed_methods, reason = "the one place that asks the clock")]
pub(crate) fn now() -> DateTime<Utc> {
    Utc::now()
}

/// Returns `N` random bytes from the operating system.
pub(crate) fn random_bytes<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes)
        .map_err(Failure::from_undiagnosed_error)
        .context("cannot get random numbers from the operating system")?;
    Ok(bytes)
}

/// Returns a random string of `2 * N` hex digits.
pub(crate) fn random_hex<const N: usize>() -> Result<String> {
    Ok(random_bytes::<N>()?.iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Makes `path` absolute without resolving symbolic links, so that a printed command works in any
/// directory.
pub(crate) fn absolute_path(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path)
        .with_context(|| format!("cannot determine the absolute path of {}", path.display()))
}

/// Starts `work` on tokio's blocking thread pool at once, and returns its future result.
pub(crate) fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T>> {
    let task = tokio::task::spawn_blocking(work);
    async {
        task.await
            .map_err(Failure::from_undiagnosed_error)
            .context("a worker thread exited unexpectedly")
    }
}

impl Global {
    /// Returns the location of the repository, or a usage error if no repository is specified.
    pub(crate) fn repository_location(&self) -> Result<Location> {
        if !self.has_repository() {
            return Err(CliError::usage(
                "no repository specified",
                "Pass --repository URL, set ETCDR_REPOSITORY, or set `repository.url` in the \
                 configuration. Example URLs: file:///var/backups/etcd, s3://bucket/prefix.",
            )
            .into());
        }
        Ok(self.settings.location()?)
    }

    /// Returns `true` if a flag, an environment variable or the configuration file specifies a
    /// repository.
    pub(crate) fn has_repository(&self) -> bool {
        !self.settings.config.repository.url.is_empty()
    }

    /// Opens the repository. If a public key is configured, snapshot manifests without a valid
    /// signature are rejected.
    pub(crate) async fn open_repository(&self) -> Result<Repository> {
        self.repository_location()?;
        Ok(self.settings.open().await?)
    }

    /// Opens the repository that stores drill and audit reports.
    pub(crate) async fn open_reports_repository(&self) -> Result<Repository> {
        if !self.has_repository() {
            self.repository_location()?;
        }
        Ok(self.settings.open_reports().await?)
    }

    /// Opens the repository for a command that deletes objects or changes keys. Rejects a secondary
    /// repository that is an alias of another configured repository.
    pub(crate) async fn open_unaliased_repository(&self) -> Result<Repository> {
        self.repository_location()?;
        let instance = random_hex::<8>()?;
        Ok(alias::open_distinct(&self.settings, storage_probe_writer(&instance), now()).await?)
    }

    /// Loads the decryption keys from all configured key files.
    pub(crate) fn load_identities(&self) -> Result<Identities> {
        Ok(self.settings.identities()?)
    }
}

/// Identifies this command as the writer of a storage backend probe. `instance` is a random ID for
/// this run.
pub(crate) const fn storage_probe_writer(instance: &str) -> ProbeWriter<'_> {
    ProbeWriter { instance, agent: "a command" }
}

/// Returns the current user's directory for local state, or `None` if the environment does not
/// specify one.
pub(crate) fn user_state_dir() -> Option<PathBuf> {
    etcdr_user_dir("XDG_STATE_HOME", ".local/state")
}

/// Returns the directory that caches repository data between commands, or `None` if the user has no
/// home directory.
pub(crate) fn cache_dir() -> Option<PathBuf> {
    etcdr_user_dir("XDG_CACHE_HOME", ".cache")
}

/// Returns the `etcdr` subdirectory of the XDG base directory in `variable`.
fn etcdr_user_dir(variable: &str, home_subdir: &str) -> Option<PathBuf> {
    Some(xdg_base_dir(variable, home_subdir)?.join("etcdr"))
}

/// Returns the XDG base directory in `variable`, or else `home_subdir` under `$HOME`. Variables
/// that contain a relative path are ignored.
pub(crate) fn xdg_base_dir(variable: &str, home_subdir: &str) -> Option<PathBuf> {
    let dir_from_env = |name: &str| {
        environment::non_empty_variable(name).map(PathBuf::from).filter(|path| path.is_absolute())
    };
    dir_from_env(variable).or_else(|| Some(dir_from_env("HOME")?.join(home_subdir)))
}

/// Returns the directory that contains the running binary.
pub(crate) fn binary_dir() -> Option<PathBuf> {
    Some(std::env::current_exe().ok()?.parent()?.to_owned())
}

/// Returns the environment variables that configure object storage backends.
pub(crate) fn object_store_env_vars() -> BTreeMap<String, String> {
    let prefixes = ["AWS_", "GOOGLE_", "AZURE_"];
    // Unrelated variables may not be valid UTF-8. A storage variable with an invalid value is
    // rejected, by name, only when a backend needs it.
    std::env::vars_os()
        .filter_map(|(name, value)| {
            let name = name.into_string().ok()?;
            let is_storage_variable = prefixes.iter().any(|prefix| name.starts_with(prefix));
            is_storage_variable.then(|| (name, value.to_string_lossy().into_owned()))
        })
        .collect()
}

/// Creates the contents of `etcdr.json` for a new repository.
pub(crate) fn new_repository_info(
    recipients: Vec<String>,
    unencrypted: bool,
) -> Result<RepositoryInfo> {
    Ok(RepositoryInfo {
        format: etcdr_schemas::repository::FORMAT,
        repository_id: random_hex::<16>()?,
        created_at: now(),
        recipients,
        unencrypted,
        conditional_writes: None,
        extra: serde_json::Map::new(),
    })
}
