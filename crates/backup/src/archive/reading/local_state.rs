//! Reports the positions that only this host's state directory shows.

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_schemas::ClusterName;
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;

use super::spool::add_spool;
use crate::archive::graph::seen::{Place, Position, Seen};

/// Adds the changes that wait in this host's spool, if they can be newer than `chosen`.
pub(crate) fn add_spools(
    seen: &mut Seen,
    memory: &Memory,
    cluster: &ClusterName,
    chosen: Position,
) {
    if seen.may_exceed(&chosen) {
        memory.spool_dirs(cluster).iter().for_each(|dir| add_spool(seen, dir, chosen));
    }
}

/// Adds the newest backups that this host has seen in the repository of `settings`, which cannot be
/// read because of `error`. A repository that can be read is compared with them directly.
pub(crate) fn add_local_state(
    seen: &mut Seen,
    (settings, error): (&Settings, &str),
    counts_changes: bool,
    now: DateTime<Utc>,
) {
    let memory = Memory::from_settings(settings);
    let cluster = &settings.config.cluster;
    let name = format!("repository {}", settings.config.repository.display_name());
    let source = (Place::LocalState(error.to_owned()), name.as_str());

    for snapshot in memory.read_seen_snapshots().newest {
        if snapshot.cluster == *cluster {
            seen.add_snapshot_id(source.clone(), snapshot.id, snapshot.cluster_id);
        }
    }
    for changes in memory.read_seen_archive(now).entries {
        if counts_changes && changes.cluster == *cluster {
            let timeline = ArchivedTimeline::new(changes.timeline, changes.base, false, None);
            seen.add_change(source.clone(), timeline, (changes.last, changes.at));
        }
    }
}
