//! Whether two repositories of a configuration are one, reached by two URLs, by a link, or by two
//! mounts: whoever deletes from the second one would delete from the first.
//!
//! Repositories with two ids are two. With one id, they are one place, or one was made from the
//! other byte by byte: by `cp -a`, or by a bucket that is replicated. A small object tells. It is
//! written into one, and looked for in the other.

use std::iter::once;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository, SnapshotName, StoreOptions};
use etcdr_schemas::ClusterName;
use etcdr_schemas::units::Span;
use tokio::time::sleep;

use crate::setup::settings::{Error, Settings};
use crate::setup::write_condition::{self, By};

/// What another repository is to one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Relation {
    /// Another place.
    Distinct,
    /// Another place with the same id: one was copied from the other as a whole.
    Replica,
    /// The same place.
    Same,
    /// Nobody can say, for this reason.
    Unknown(String),
}

/// For how long another repository is tried.
const PATIENCE: Span = Span::seconds(5);

/// Pauses before the object is looked for in the other repository. Two that are replicated in both
/// directions are one for whoever deletes, and it gets there a little later.
const PAUSES: [Duration; 3] = [Duration::ZERO, Duration::from_secs(2), Duration::from_secs(6)];

/// Most folders above a repository that are looked into.
const MAX_DEPTH: usize = 16;

/// Opens the repository that is worked on, for whoever deletes from it or changes its keys.
///
/// # Errors
/// Those of opening it; [`Error::OneRepository`] and [`Error::MaybeOneRepository`] for a further
/// repository that is another one of the configuration, or may be.
pub async fn open_distinct(
    settings: &Settings,
    by: By<'_>,
    now: DateTime<Utc>,
) -> Result<Repository, Error> {
    let repository = settings.open().await?;
    let own = &settings.config.repository;
    if !own.is_copy() {
        return Ok(repository);
    }
    for one in settings.config.copies() {
        let (name, other) = (own.name.clone(), one.name.clone());
        match relation(settings, &repository, &other, by, now).await {
            Relation::Distinct | Relation::Replica => {}
            Relation::Same => return Err(Error::OneRepository { name, other }),
            Relation::Unknown(why) => return Err(Error::MaybeOneRepository { name, other, why }),
        }
    }
    Ok(repository)
}

/// Opens a further repository for copies from the one that is worked on, and signs there with the
/// same key what is noted of them.
///
/// # Errors
/// Those of opening it; [`Error::OneRepository`] where it is that one, or one that comes before it
/// in the configuration.
pub async fn open_target(
    settings: &Settings,
    name: &str,
    by: By<'_>,
    now: DateTime<Utc>,
) -> Result<Repository, Error> {
    let repository = settings.at(name)?.open().await?.with_signer(settings.signing_key()?);
    for other in before(settings, name) {
        if relation(settings, &repository, other, by, now).await == Relation::Same {
            let (name, other) = (name.to_owned(), other.to_owned());
            return Err(Error::OneRepository { name, other });
        }
    }
    Ok(repository)
}

/// The repositories that come before one in the configuration.
pub fn before<'a>(settings: &'a Settings, name: &'a str) -> impl Iterator<Item = &'a str> {
    let further = settings.config.copies().map(|one| one.name.as_str());
    once(settings.config.repository.called()).chain(further.take_while(move |one| *one != name))
}

/// What another repository of the configuration is to this one.
pub async fn relation(
    settings: &Settings,
    repository: &Repository,
    other: &str,
    by: By<'_>,
    now: DateTime<Utc>,
) -> Relation {
    let mut there = match settings.at(other) {
        Ok(there) => there,
        Err(error) => return Relation::Unknown(error.to_string()),
    };
    there.config.repository.retry_for = PATIENCE;
    let cluster = &settings.config.cluster;
    match there.open().await {
        Ok(other) => compare(repository, &other, cluster, by, now).await,
        Err(error) if is_elsewhere(repository, &there, &error, now).await => Relation::Distinct,
        Err(error) => Relation::Unknown(error.to_string()),
    }
}

/// What another repository is to this one, into which a small object is written where both have one
/// id.
pub async fn compare(
    repository: &Repository,
    other: &Repository,
    cluster: &ClusterName,
    by: By<'_>,
    now: DateTime<Utc>,
) -> Relation {
    if repository.info().repository_id != other.info().repository_id {
        return Relation::Distinct;
    }
    match is_seen(repository, other, cluster, by, now).await {
        Ok(true) => Relation::Same,
        Ok(false) => Relation::Replica,
        Err(error) => Relation::Unknown(format!(
            "both repositories have the same repository ID, and the write test failed: {error}"
        )),
    }
}

/// Whether what is written into one repository is in the other.
async fn is_seen(
    repository: &Repository,
    other: &Repository,
    cluster: &ClusterName,
    by: By<'_>,
    now: DateTime<Utc>,
) -> Result<bool, RepositoryError> {
    // No agent's trial of the store has this name.
    let instance = format!("{}-alias", by.instance);
    let slot = write_condition::slot(cluster, &instance, now);
    let newest = repository.newest_claim(&slot).await?;
    let mut number = newest.map_or(0, |claim| claim.number + 1);
    let record = write_condition::record(&instance, by.agent, now);
    // One of its own: another task of this run deletes what it has written.
    while !repository.write_claim(&slot, number, &record).await? {
        number += 1;
    }
    let mut seen = Ok(false);
    for pause in PAUSES {
        sleep(pause).await;
        let found = other.newest_claim(&slot).await;
        seen = found.map(|found| found.is_some_and(|claim| claim.record.instance == instance));
        if !matches!(seen, Ok(false)) {
            break;
        }
    }
    // Where nothing may be deleted, a sweep does it later.
    let _ = repository.delete_claim(&slot, number).await;
    seen
}

/// Whether a repository is surely another place than one that cannot be opened: by what this
/// machine knows of that one, or because the newest snapshot came here as a copy.
async fn is_elsewhere(
    repository: &Repository,
    there: &Settings,
    error: &Error,
    now: DateTime<Utc>,
) -> bool {
    let own = &repository.info().repository_id;
    let pin = there.state().ok().flatten().and_then(|folder| folder.pin().ok().flatten());
    if let Some(pin) = pin {
        return pin.repository_id != *own;
    }
    if error.is_missing() {
        return true;
    }
    let cluster = &there.config.cluster;
    let newest = SnapshotName::latest();
    let read = async {
        let id = repository.resolve(cluster, &newest, now).await?;
        repository.manifest(cluster, &id).await
    };
    match read.await {
        Ok(loaded) => loaded.manifest.repository_id.is_some_and(|home| home != *own),
        // There is nothing to lose.
        Err(RepositoryError::UnknownSnapshot { .. } | RepositoryError::UnknownCluster { .. }) => {
            true
        }
        Err(error) => matches!(error, RepositoryError::OtherRepository { .. }),
    }
}

/// The repository of the configuration in whose folders this one lies: both are lost together.
pub async fn enclosing(settings: &Settings, name: &str) -> Option<String> {
    let there = settings.at(name).ok()?;
    let (mut at, options) = (there.location().ok()?, there.store_options().ok()?);
    let options = StoreOptions { retries: 0, ..options };
    let mut others = Vec::new();
    for one in there.config.copies() {
        if let Ok(other) = async { there.at(&one.name)?.open().await }.await {
            others.push((one.name.clone(), other.info().repository_id.clone()));
        }
    }
    for _ in 0..MAX_DEPTH {
        at = at.parent()?;
        let Ok(found) = Repository::open(&at, &options).await else { continue };
        let found = &found.info().repository_id;
        if let Some((name, _)) = others.iter().find(|(_, id)| id == found) {
            return Some(name.clone());
        }
    }
    None
}
