//! Looks up snapshots in the secondary repositories.

use chrono::{DateTime, Utc};
use etcdr_repository::newest::{self, WINDOW};
use etcdr_repository::{Candidate, Identities, RecentSnapshots, Repository, SnapshotName};
use etcdr_schemas::{ClusterId, ClusterName, Notice, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::settings::secondaries::{query_secondaries, unreachable_notice};

use crate::Error;
use crate::archive::Finder;
use crate::lookup::{Query, Stored};

/// A secondary repository that contains a requested recovery point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replica {
    /// The name of the repository.
    pub repository: String,
    /// The number of snapshots of the cluster in this repository.
    pub snapshots: usize,
    /// The name of the recovery point in this repository: a snapshot ID, or the name of a point in
    /// time.
    pub wanted: String,
}

/// Returns the secondary repositories that contain the recovery point `name`. Repositories that do
/// not respond in time are omitted.
pub async fn find_replicas(
    settings: &Settings,
    name: &SnapshotName,
    now: DateTime<Utc>,
) -> Vec<Replica> {
    let cluster = &settings.config.cluster;
    let replies = query_secondaries(settings, |repository| async move {
        let query = Query::new(name, false);
        let identities =
            if query.is_point_in_time() { settings.identities()? } else { Identities::none() };
        let finder = Finder::new(&repository, cluster, &identities, now);
        let snapshot_count = repository.list(cluster).await?.ids.len();

        let id = match query.find(&finder, &mut Vec::new()).await {
            Ok(Stored::PointInTime(point)) => return Ok((snapshot_count, point.pinned_name())),
            Ok(Stored::Snapshot(snapshot)) => snapshot.id,
            // The nearest snapshot still helps if the change archive does not cover the name.
            Err(_) => repository.resolve(cluster, &finder.snapshot_name(name).await?, now).await?,
        };
        // A snapshot with an untrusted or corrupt manifest does not help.
        repository.manifest(cluster, &id).await?;
        Ok((snapshot_count, id.to_string()))
    });

    let to_replica = |(repository, reply): (String, Result<_, Error>)| {
        reply.ok().map(|(snapshot_count, wanted)| Replica {
            repository,
            snapshots: snapshot_count,
            wanted,
        })
    };
    replies.await.into_iter().filter_map(to_replica).collect()
}

/// Returns the name of each secondary repository that contains any of `ids`, with the IDs that it
/// contains.
pub async fn replicas_containing(
    settings: &Settings,
    ids: &[SnapshotId],
) -> Vec<(String, Vec<SnapshotId>)> {
    let cluster = &settings.config.cluster;
    let replies = query_secondaries(settings, |repository| async move {
        let listed = repository.list(cluster).await?.ids;
        Ok::<_, Error>(ids.iter().filter(|id| listed.contains(id)).copied().collect::<Vec<_>>())
    });
    let responses = replies.await.into_iter().filter_map(|(name, ids)| Some((name, ids.ok()?)));
    responses.filter(|(_, ids)| !ids.is_empty()).collect()
}

/// The snapshots of a cluster in one secondary repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecondarySnapshots {
    /// The name of the repository.
    pub repository: String,
    /// All listed snapshots.
    pub ids: Vec<SnapshotId>,
    /// The newest restorable snapshot.
    pub newest: Option<Candidate>,
}

/// Lists a cluster's snapshots in each secondary repository. Also returns a note for each
/// repository that is unreachable.
pub async fn snapshots(
    settings: &Settings,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> (Vec<SecondarySnapshots>, Vec<Notice>) {
    let replies = query_secondaries(settings, |repository| async move {
        let listing = repository.list(cluster).await?;
        let recent = RecentSnapshots::new(&repository, cluster, &listing, now);
        let newest = newest_restorable_snapshot(&repository, &recent, None).await?;
        Ok::<_, Error>((listing.ids, newest))
    });

    let mut listings = Vec::new();
    let mut notes = Vec::new();
    for (repository, reply) in replies.await {
        match reply {
            Ok((ids, newest)) => listings.push(SecondarySnapshots { repository, ids, newest }),
            Err(error) => notes.push(unreachable_notice(&repository, &error)),
        }
    }
    (listings, notes)
}

/// Returns the newest snapshot that is trusted, not suspect, and stored in full. With `cluster_id`,
/// snapshots of other etcd clusters are ignored.
///
/// # Errors
/// Fails if the repository cannot be read.
pub async fn newest_restorable(
    repository: &Repository,
    cluster: &ClusterName,
    cluster_id: Option<ClusterId>,
    now: DateTime<Utc>,
) -> Result<Option<Candidate>, Error> {
    let listing = repository.list(cluster).await?;
    newest_restorable_snapshot(
        repository,
        &RecentSnapshots::new(repository, cluster, &listing, now),
        cluster_id,
    )
    .await
}

/// Returns the newest restorable snapshot among the first [`WINDOW`] entries of `recent`.
pub(crate) async fn newest_restorable_snapshot(
    repository: &Repository,
    recent: &RecentSnapshots<'_>,
    cluster_id: Option<ClusterId>,
) -> Result<Option<Candidate>, Error> {
    let mut stored_in_full: Vec<Candidate> = Vec::new();
    for id in recent.order().iter().take(WINDOW) {
        // Only a higher revision can outrank a snapshot with a later date.
        if stored_in_full.iter().any(|later| later.id.revision() >= id.revision()) {
            continue;
        }
        let Some(snapshot) = recent.load_snapshot(id).await? else { continue };
        let Some(loaded) = &snapshot.loaded else { continue };
        let candidate = snapshot.candidate;
        let is_other_cluster = cluster_id.is_some() && candidate.cluster_id != cluster_id;
        if is_other_cluster || !candidate.proof.is_healthy() {
            continue;
        }

        let manifest = &loaded.manifest;
        let stored = repository.stored_image(&manifest.cluster, &manifest.image.key).await?;
        if stored.is_some_and(|stored| stored.size == manifest.image.stored_size) {
            stored_in_full.push(candidate);
        }
    }
    let Some(last_dated) = stored_in_full.first() else { return Ok(None) };
    Ok(newest::restorable(&stored_in_full, last_dated.cluster_id))
}
