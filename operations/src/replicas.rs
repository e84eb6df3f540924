//! What the other configured repositories hold, for somebody whose repository does not answer, or
//! whose snapshot is damaged.

use chrono::{DateTime, Utc};
use etcdr_repository::{Identities, Repository, SnapshotName};
use etcdr_schemas::{ClusterName, Revision, SnapshotId};

use crate::Error;
use crate::archive::MomentName;
use crate::archive::finder::Finder;
use crate::settings::{LIMIT, PATIENCE, Settings, each_further};

/// What another repository holds of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// Its name.
    pub repository: String,
    /// How many snapshots.
    pub snapshots: usize,
    /// What was asked for, as that repository has it: the id of a snapshot, or the name of a moment
    /// between two of them.
    pub wanted: String,
}

#[doc(hidden)]
pub use Replica as Elsewhere;

/// Asks the other configured repositories for a snapshot. Those that do not answer in time, or do
/// not have it, are left out.
pub async fn look(settings: &Settings, name: &SnapshotName, now: DateTime<Utc>) -> Vec<Replica> {
    let cluster = &settings.config.cluster;
    let found = each_further(settings, |opened| async move {
        let listing = opened.list(cluster).await?;
        if let Some(moment) = MomentName::of(name) {
            let (repository, identities) = (&opened, &settings.identities()?);
            let finder = Finder::new(repository, cluster, identities, now);
            if let Ok(Some(_)) = finder.find(moment, name.cluster_id()).await {
                return Ok((listing.ids.len(), name.to_string()));
            }
        }
        let wanted = opened.resolve_in(cluster, &listing, name, now).await?.id;
        // One whose manifest cannot be believed there is no help.
        opened.manifest(cluster, &wanted).await?;
        Ok((listing.ids.len(), wanted.to_string()))
    });
    let found = found.await.into_iter();
    found
        .map(|(repository, (snapshots, wanted))| Replica { repository, snapshots, wanted })
        .collect()
}

/// Which of these snapshots the other configured repositories have: names, each with some of them.
pub async fn holding(settings: &Settings, ids: &[SnapshotId]) -> Vec<(String, Vec<SnapshotId>)> {
    let cluster = &settings.config.cluster;
    let found = each_further(settings, |opened| async move {
        let listed = opened.list(cluster).await?.ids;
        Ok(ids.iter().filter(|id| listed.contains(id)).copied().collect::<Vec<_>>())
    });
    found.await.into_iter().filter(|(_, ids)| !ids.is_empty()).collect()
}

/// A further repository that has the newest state of all that answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewestCopy {
    /// Its name.
    pub repository: String,
    /// Whether the first one answered. If not, it may have more.
    pub first_answers: bool,
}

/// Asks all repositories what `now` is. `None`: that of the first one counts, or its error.
pub async fn newest(
    settings: &Settings,
    name: &SnapshotName,
    now: DateTime<Utc>,
) -> Option<NewestCopy> {
    settings.config.copies().next()?;
    let cluster = &settings.config.cluster;
    let further =
        each_further(
            settings,
            |opened| async move { last_state(&opened, cluster, name, now).await },
        );
    let mut impatient = settings.clone();
    impatient.config.repository.retry_for = PATIENCE;
    let (first, further) = tokio::join!(tokio::time::timeout(LIMIT, impatient.open()), further);
    let first = match first {
        Ok(Ok(opened)) => match last_state(&opened, cluster, name, now).await {
            Ok(state) => Some(state),
            Err(Error::Repository(error)) if error.store_fault().is_some() => None,
            Err(_) => return None,
        },
        _ => None,
    };
    let repository = newer_than(first, further)?;
    Some(NewestCopy { repository, first_answers: first.is_some() })
}

/// When a cluster had which revision.
type ClusterState = (DateTime<Utc>, Revision);

/// A later state with a lower revision is of a cluster that lost its data, or of a wrong clock; an
/// earlier one with a higher revision is from before a restore. Neither is chosen unasked.
fn newer_than(first: Option<ClusterState>, further: Vec<(String, ClusterState)>) -> Option<String> {
    let (mut best, mut name) = (first, None);
    for (repository, state) in further {
        if best.is_none_or(|(at, revision)| state.0 >= at && state.1 > revision) {
            (best, name) = (Some(state), Some(repository));
        }
    }
    name
}

async fn last_state(
    repository: &Repository,
    cluster: &ClusterName,
    name: &SnapshotName,
    now: DateTime<Utc>,
) -> Result<ClusterState, Error> {
    let identities = Identities::none();
    let finder = Finder::new(repository, cluster, &identities, now);
    if let Some(found) = finder.find(MomentName::Now, name.cluster_id()).await? {
        return Ok((found.at.unwrap_or(found.base.time()), found.revision));
    }
    let id = repository.resolve(cluster, name, now).await?;
    repository.manifest(cluster, &id).await?;
    Ok((id.time(), id.revision()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_repository_is_taken_only_for_a_later_and_higher_state() {
        let state =
            |(second, revision)| (DateTime::from_timestamp(second, 0).unwrap(), Revision(revision));
        for (first, a, b, expected) in [
            (Some((5, 5)), (4, 4), (5, 5), None),
            (Some((5, 5)), (6, 5), (6, 1), None),
            (Some((5, 5)), (4, 9), (6, 6), Some("b")),
            (Some((5, 5)), (7, 7), (6, 6), Some("a")),
            (None, (1, 1), (1, 1), Some("a")),
        ] {
            let further = vec![("a".to_owned(), state(a)), ("b".to_owned(), state(b))];
            assert_eq!(newer_than(first.map(state), further).as_deref(), expected, "{a:?} {b:?}");
        }
    }
}
