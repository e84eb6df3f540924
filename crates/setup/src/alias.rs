//! Detects two configured repositories that are actually the same storage location.
//!
//! One location can be reachable through two URLs, a symlink or two mounts. Deleting from the
//! second repository would then also delete from the first.
//!
//! Repositories with different IDs are distinct. Repositories with the same ID are either the same
//! location, or one is a byte-for-byte copy of the other, made by `cp -a` or bucket replication. To
//! distinguish these cases, a small test object is written to one and looked up in the other.

use std::iter::once;
use std::time::Duration;

use crate::OperationError as _;
use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository, SnapshotName, StoreOptions};
use etcdr_schemas::ClusterName;
use etcdr_schemas::units::Span;
use tokio::time::sleep;

use crate::Error;
use crate::settings::Settings;
use crate::write_condition::{self, ProbeWriter};

/// The relationship between the storage locations of two repositories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Relation {
    /// The repositories are independent.
    Distinct,
    /// The repositories have the same ID but different locations, so one is a complete copy of the
    /// other.
    Replica,
    /// The repositories are the same location.
    Same,
    /// The relationship could not be determined, for the given reason.
    Unknown(String),
}

/// The time for which failed requests to the other repository are retried.
const RETRY_TIMEOUT: Span = Span::seconds(5);

/// The delays before each lookup of the test object. With two-way replication, deletions propagate
/// too, so the repositories count as the same even though the object arrives late.
const TEST_LOCK_LOOKUP_DELAYS: [Duration; 3] =
    [Duration::ZERO, Duration::from_secs(2), Duration::from_secs(6)];

/// The maximum number of parent directories to search for an enclosing repository.
const MAX_PARENT_DIRS_SEARCHED: usize = 16;

/// Opens the selected repository for an operation that deletes from it or changes its keys.
///
/// # Errors
/// Fails if the repository cannot be opened. For a secondary repository, returns
/// [`Error::OneRepository`] if it is an alias of another configured repository, and
/// [`Error::MaybeOneRepository`] if that cannot be ruled out.
pub async fn open_distinct(
    settings: &Settings,
    writer: ProbeWriter<'_>,
    now: DateTime<Utc>,
) -> Result<Repository, Error> {
    let repository = settings.open().await?;
    let config = &settings.config.repository;
    if !config.is_copy() {
        return Ok(repository);
    }

    for other_config in settings.config.copies() {
        let name = config.name.clone();
        let other = other_config.name.clone();
        match relation(settings, &repository, &other, writer, now).await {
            Relation::Distinct | Relation::Replica => {}
            Relation::Same => return Err(Error::OneRepository { name, other }),
            Relation::Unknown(reason) => {
                return Err(Error::MaybeOneRepository { name, other, why: reason });
            }
        }
    }
    Ok(repository)
}

/// Opens the secondary repository `name` as the target of a copy. Records written to it are signed
/// with the selected repository's signing key.
///
/// # Errors
/// Fails if the repository cannot be opened. Returns [`Error::OneRepository`] if it is an alias of
/// the selected repository, or of one that precedes it in the configuration.
pub async fn open_target(
    settings: &Settings,
    name: &str,
    writer: ProbeWriter<'_>,
    now: DateTime<Utc>,
) -> Result<Repository, Error> {
    let repository = settings.at(name)?.open().await?.with_signer(settings.signing_key()?);
    for other in preceding_repositories(settings, name) {
        if relation(settings, &repository, other, writer, now).await == Relation::Same {
            return Err(Error::OneRepository { name: name.to_owned(), other: other.to_owned() });
        }
    }
    Ok(repository)
}

/// Returns the names of the selected repository and of the secondary repositories that precede
/// `name` in the configuration.
pub fn preceding_repositories<'a>(
    settings: &'a Settings,
    name: &'a str,
) -> impl Iterator<Item = &'a str> {
    let secondaries = settings.config.copies().map(|secondary| secondary.name.as_str());
    once(settings.config.repository.display_name())
        .chain(secondaries.take_while(move |other| *other != name))
}

/// Opens the configured repository named `other`, and determines its relationship to `repository`.
pub async fn relation(
    settings: &Settings,
    repository: &Repository,
    other: &str,
    writer: ProbeWriter<'_>,
    now: DateTime<Utc>,
) -> Relation {
    let mut other_settings = match settings.at(other) {
        Ok(other_settings) => other_settings,
        Err(error) => return Relation::Unknown(error.to_string()),
    };
    other_settings.config.repository.retry_for = RETRY_TIMEOUT;

    let cluster = &settings.config.cluster;
    match other_settings.open().await {
        Ok(other) => compare(repository, &other, cluster, writer, now).await,
        Err(error)
            if is_known_distinct_repository(repository, &other_settings, &error, now).await =>
        {
            Relation::Distinct
        }
        Err(error) => Relation::Unknown(error.to_string()),
    }
}

/// Determines the relationship between two open repositories. If their IDs are equal, this writes a
/// test object to `repository`.
pub async fn compare(
    repository: &Repository,
    other: &Repository,
    cluster: &ClusterName,
    writer: ProbeWriter<'_>,
    now: DateTime<Utc>,
) -> Relation {
    if repository.info().repository_id != other.info().repository_id {
        return Relation::Distinct;
    }

    match is_test_lock_visible_in_other(repository, other, cluster, writer, now).await {
        Ok(true) => Relation::Same,
        Ok(false) => Relation::Replica,
        Err(error) => Relation::Unknown(format!(
            "both repositories have the same repository ID, and the write test failed: {error}"
        )),
    }
}

/// Writes a test lock to `repository`, and returns `true` if the lock appears in `other`.
async fn is_test_lock_visible_in_other(
    repository: &Repository,
    other: &Repository,
    cluster: &ClusterName,
    writer: ProbeWriter<'_>,
    now: DateTime<Utc>,
) -> Result<bool, RepositoryError> {
    // The suffix avoids a collision with this agent's conditional write test.
    let instance = format!("{}-alias", writer.instance);
    let slot = write_condition::test_lock_slot(cluster, &instance, now);
    let newest = repository.newest_claim(&slot).await?;
    let mut number = newest.map_or(0, |claim| claim.number + 1);
    let record = write_condition::test_lock_record(&instance, writer.agent, now);

    // Create a new lock rather than reuse one, because another task of this process deletes its
    // own.
    while !repository.write_claim(&slot, number, &record).await? {
        number += 1;
    }

    let mut is_visible = Ok(false);
    for delay in TEST_LOCK_LOOKUP_DELAYS {
        sleep(delay).await;
        let lookup = other.newest_claim(&slot).await;
        is_visible =
            lookup.map(|claim| claim.is_some_and(|claim| claim.record.instance == instance));
        if !matches!(is_visible, Ok(false)) {
            break;
        }
    }

    // Without delete permission, garbage collection removes the test lock later.
    let _ = repository.delete_claim(&slot, number).await;
    is_visible
}

/// Returns `true` if `repository` is certainly distinct from another one that failed to open.
///
/// The evidence is the other repository's ID in the local state, its absence, or a latest snapshot
/// that was copied into `repository` from elsewhere.
async fn is_known_distinct_repository(
    repository: &Repository,
    other_settings: &Settings,
    error: &Error,
    now: DateTime<Utc>,
) -> bool {
    let repository_id = &repository.info().repository_id;
    let pin = other_settings.state().ok().flatten().and_then(|folder| folder.pin().ok().flatten());
    if let Some(pin) = pin {
        return pin.repository_id != *repository_id;
    }
    if error.is_missing() {
        return true;
    }

    let cluster = &other_settings.config.cluster;
    let latest = SnapshotName::latest();
    let read_latest = async {
        let id = repository.resolve(cluster, &latest, now).await?;
        repository.manifest(cluster, &id).await
    };
    match read_latest.await {
        Ok(loaded) => {
            loaded.manifest.repository_id.is_some_and(|origin_id| origin_id != *repository_id)
        }
        // The repository has no snapshots that could be lost.
        Err(RepositoryError::UnknownSnapshot { .. } | RepositoryError::UnknownCluster { .. }) => {
            true
        }
        Err(error) => matches!(error, RepositoryError::OtherRepository { .. }),
    }
}

/// Returns the name of the configured repository whose directory contains the repository `name`, if
/// any. Losing the outer repository would also lose the inner one.
pub async fn enclosing(settings: &Settings, name: &str) -> Option<String> {
    let inner = settings.at(name).ok()?;
    let mut location = inner.location().ok()?;
    let options = inner.store_options().ok()?;
    let options = StoreOptions { retries: 0, ..options };

    let mut others = Vec::new();
    for config in inner.config.copies() {
        if let Ok(other) = async { inner.at(&config.name)?.open().await }.await {
            others.push((config.name.clone(), other.info().repository_id.clone()));
        }
    }

    for _ in 0..MAX_PARENT_DIRS_SEARCHED {
        location = location.parent()?;
        let Ok(outer) = Repository::open(&location, &options).await else { continue };
        let outer_id = &outer.info().repository_id;
        if let Some((name, _)) = others.iter().find(|(_, id)| id == outer_id) {
            return Some(name.clone());
        }
    }
    None
}
