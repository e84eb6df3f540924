//! Includes in a survey the snapshots that agents saved to a secondary repository during a
//! failover.

use chrono::{DateTime, Utc};
use etcdr_backup::lookup::replicas::newest_restorable;
use etcdr_repository::Candidate;
use etcdr_schemas::report::ClusterStatus;
use etcdr_schemas::{HasNotices as _, NoticeKind};
use etcdr_setup::settings::Settings;
use etcdr_setup::settings::secondaries::{query_secondaries, unreachable_notice};
use etcdr_setup::support::fan_out::fan_out;
use futures_util::TryStreamExt as _;

use super::Survey;

/// The maximum number of clusters that are looked up concurrently in one repository.
const MAX_CONCURRENT_LOOKUPS: usize = 16;

/// Updates the survey of the primary repository with newer snapshots from the repositories that its
/// agents copy into. [`super::repositories`] leaves those out, because they repeat its clusters.
pub async fn add_secondaries(primary: &mut Survey, settings: &Settings, now: DateTime<Utc>) {
    let mut settings = settings.clone();
    let has_agents = settings.config.has_etcd() && !settings.config.repository.url.is_empty();
    settings.config.repositories.retain(|secondary| has_agents && secondary.copy);

    // A repository that was never listed has no clusters yet.
    let mut names: Vec<_> = primary.clusters.iter().map(|status| status.cluster.clone()).collect();
    if names.is_empty() {
        names.push(settings.config.cluster.clone());
    }

    let names = &names;
    let replies = query_secondaries(&settings, |repository| async move {
        let look_up = |name| newest_restorable(&repository, name, None, now);
        let throttled = || repository.throttled_requests();
        let lookups = fan_out(names.iter().collect(), MAX_CONCURRENT_LOOKUPS, throttled, look_up);
        lookups.try_collect::<Vec<_>>().await
    });
    for (repository, reply) in replies.await {
        let snapshots = match reply {
            Ok(snapshots) => snapshots,
            Err(error) => {
                primary.repository.add_notice(unreachable_notice(&repository, &error));
                continue;
            }
        };
        for (cluster, snapshot) in names.iter().zip(snapshots) {
            let Some(snapshot) = snapshot else { continue };
            if primary.clusters.is_empty() {
                let cluster = cluster.clone();
                primary.clusters.push(ClusterStatus {
                    cluster,
                    seen_at: now,
                    ..Default::default()
                });
            }

            let status = primary.clusters.iter_mut().find(|status| status.cluster == *cluster);
            if status.is_some_and(|status| update_newest_snapshot(status, &snapshot)) {
                primary.repository.add_notice(NoticeKind::ReplicaNewest.with(format!(
                    "the latest snapshot of {cluster} is in repository {repository}"
                )));
            }
        }
    }
}

/// Makes `snapshot` the cluster's newest snapshot if it is newer. Returns `true` if it was.
fn update_newest_snapshot(status: &mut ClusterStatus, snapshot: &Candidate) -> bool {
    let is_newer = snapshot.taken.time() > status.taken_at;
    if is_newer {
        status.newest = Some(snapshot.id.to_string());
        status.newest_bytes = Some(snapshot.stored_size);
        status.taken_at = snapshot.taken.time();
    }
    is_newer
}
