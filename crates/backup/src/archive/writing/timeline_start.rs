//! Starts a new timeline from a new snapshot, and detects a timeline that has lost its snapshots.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Repository, SigningKey};
use etcdr_schemas::checksums::Checksum;
use etcdr_schemas::stream::{
    STREAM_FORMAT, SegmentKind, StreamHash, TimelineAfter, TimelineId, TimelineRecord,
};
use etcdr_schemas::{ClusterId, Revision};
use etcdr_setup::backup_cache::{BackupCacheLoader, is_unavailable, merge_listings};
use etcdr_setup::settings::{Settings, query_secondaries_in_background};
use futures_util::future::join;

use super::archiver::{ArchiveSession, Archiver, ResumePosition, newest_timeline};
use super::changes::WatchReader;
use super::segment_keys::SegmentKeys;
use crate::Error;
use crate::archive::graph::ends::follows_break;
use crate::archive::graph::recovery_point::{FoundPoint, PointName};
use crate::archive::graph::search::find_by_timeline_id;
use crate::archive::graph::separate_cache_misses;
use crate::archive::graph::staleness::last_change_of_timeline;
use crate::archive::graph::timeline_records::{
    ResolvedTimelineRecord, is_corruption, read_or_rebuild_record,
};
use crate::archive::graph::timelines::Timeline;
use crate::archive::reading::finder::decide_with_newest_timelines;
use crate::archive::reading::records::read_timeline_record;
use crate::archive::retention::expiration::ArchiveRetentionWindow;

/// The maximum number of segment headers searched for the last hash that the members agreed on.
/// This covers more than a day of merged segments.
const MAX_SEARCHED_HEADERS: usize = 1000;

/// The maximum number of timelines that may start within an hour because their predecessor is
/// unreadable.
const MAX_TIMELINES_PER_HOUR: usize = 4;

/// The maximum number of snapshots without data that are skipped in search of a base snapshot.
const MAX_LOST_BASE_SNAPSHOTS: usize = 16;

const ALREADY_STARTED: &str = "another agent has already started a new timeline";

/// A timeline that is open for writing, with a watch positioned at its end.
pub(super) struct ActiveTimeline<'a> {
    pub(super) position: ResumePosition,
    pub(super) reader: WatchReader<'a>,
}

impl<'a> Archiver<'a> {
    /// Returns the last revision of a timeline on which the members agreed, according to the
    /// segment headers. Falls back to the revision of the base snapshot.
    async fn last_agreed_revision(
        &self,
        repository: &Repository,
        timeline: TimelineId,
    ) -> Result<Revision, Error> {
        let cluster = &self.settings.config.cluster;
        let packs = repository.segments_of(cluster, timeline, SegmentKind::Pack).await?;
        let last =
            BackupCacheLoader::decide(repository, cluster, |it| it.last_segments(timeline)).await?;
        for segment in merge_listings([&packs[..], &last]).iter().rev().take(MAX_SEARCHED_HEADERS) {
            let header = match repository.segment_header(segment).await {
                Err(error) if is_corruption(&error) || is_unavailable(&error) => continue,
                header => header?,
            };
            let is_unanimous =
                |hash: &StreamHash<Checksum>| hash.agreed.len() > 1 && hash.dissented.is_empty();
            if let Some(hash) = header.hash_kv.filter(is_unanimous) {
                return Ok(hash.revision);
            }
        }

        let resolved = read_timeline_record(repository, cluster, timeline).await?;
        Ok(resolved.map(|resolved| resolved.record.base.revision()).unwrap_or_default())
    }

    /// Returns the newest recovery point of a timeline, with a base snapshot whose data still
    /// exists. A lifecycle rule can delete the data and leave the manifest. Also rewrites the
    /// timeline record if it is missing or corrupt.
    ///
    /// # Errors
    /// Returns [`Error::NoBase`] if there is no such point, which calls for a new timeline.
    pub(super) async fn find_restorable_end(
        &self,
        loader: &mut BackupCacheLoader<'_>,
        timeline: TimelineId,
    ) -> Result<FoundPoint, Error> {
        let (repository, cluster) = (loader.source.repository, loader.source.cluster);
        if let Some(ResolvedTimelineRecord { record, stored_record_problem: Some(why), .. }) =
            loader.load_until_decided(|cache| read_or_rebuild_record(cache, timeline)).await?
            && (self.rank)() == 0
        {
            tracing::warn!(history = %timeline, why, "rewriting the timeline record");
            repository.repair_timeline(&record).await?;
        }

        let mut why = "no snapshot remains that the archived changes can be replayed on";
        while loader.cache.damaged_snapshots.len() < MAX_LOST_BASE_SNAPSHOTS {
            let find = loader.load_until_decided(|cache| {
                separate_cache_misses(find_by_timeline_id(cache, timeline, PointName::Now))
            });
            let point = match find.await? {
                Err(Error::NotCovered { before, .. }) => {
                    why = if before.is_some() { "the change archive has a gap" } else { why };
                    break;
                }
                point => point.map_err(Error::unwrap_shared_object_error)?,
            };

            let Ok(Ok(base)) = loader.cache.manifest(&point.base) else { return Ok(point) };
            let image = &base.manifest.image;
            match repository.stored_image(cluster, &image.key).await {
                Ok(stored) if stored.as_ref().is_none_or(|it| it.size != image.stored_size) => {
                    loader.cache.damaged_snapshots.insert(point.base);
                }
                // A failed request, such as one that the agent's policy denies, proves no loss.
                _ => return Ok(point),
            }
        }
        Err(Error::NoBase { why: why.to_owned() })
    }

    pub(super) fn loader<'r>(&'r self, repository: &'r Repository) -> BackupCacheLoader<'r> {
        BackupCacheLoader::new(repository, &self.settings.config.cluster, (self.clock)())
    }

    /// Returns `true` if too many timelines were started in the last hour. This happens if an agent
    /// without a signing key makes each timeline unusable for agents that require signatures.
    pub(super) async fn has_many_recent_timelines(
        &self,
        session: &ArchiveSession,
    ) -> Result<bool, Error> {
        let cluster = &self.settings.config.cluster;
        let now = (self.clock)();
        let mut timelines = session.repository.timelines(cluster).await?;
        timelines.retain(|timeline| timeline.cluster_id == session.member_status.cluster_id);

        let Some(earlier) = timelines.iter().rev().nth(MAX_TIMELINES_PER_HOUR) else {
            return Ok(false);
        };
        let record = read_timeline_record(&session.repository, cluster, *earlier).await?;
        Ok(record.is_some_and(|resolved| now - resolved.record.begun_at < TimeDelta::hours(1)))
    }

    /// Starts a timeline from a new snapshot, because `reason` ended the timeline `ended`. Returns
    /// `None` while it is another agent's turn to start one, or if another agent has done so.
    ///
    /// The watch is opened before the snapshot is taken, so that no revision is missed however long
    /// the snapshot takes.
    pub(super) async fn start_timeline(
        &self,
        session: &ArchiveSession,
        ended: Option<TimelineId>,
        reason: &Error,
    ) -> Result<Option<ActiveTimeline<'a>>, Error> {
        // A standby whose member differs must not replace the timeline of a healthy writer.
        if !matches!(reason, Error::NoBase { .. }) && (self.rank)() > 0 {
            return Err(Error::NoBase { why: reason.to_string() });
        }
        if !(self.may_begin)().await {
            return Ok(None);
        }

        // The reason does not apply to a timeline that has started since. Try to join that one.
        let newest = session.newest_timeline(&self.settings.config.cluster).await?;
        if newest > ended {
            return Ok(None);
        }
        next_timeline_id(session.member_status.cluster_id, newest)?;
        self.create_timeline(session, newest, reason).await.map(Some)
    }

    /// Opens a watch, takes the base snapshot and writes the timeline record. `primary_newest` is
    /// the newest timeline in the primary repository.
    async fn create_timeline(
        &self,
        session: &ArchiveSession,
        primary_newest: Option<TimelineId>,
        reason: &Error,
    ) -> Result<ActiveTimeline<'a>, Error> {
        let ArchiveSession { repository, client, member_status } = session;
        let was_outvoted = matches!(reason, Error::Outvoted { .. });
        let why = if let Error::NoBase { why } = reason { why.clone() } else { reason.to_string() };
        let cluster = &self.settings.config.cluster;

        // Read the archive before querying etcd. Other agents extend the old timeline until they
        // notice the new one, so etcd was rolled back only if it is behind what had been archived
        // before the query.
        let primary_reached =
            last_archived_revision(self.loader(repository), primary_newest).await?;
        let keys = Box::pin(SegmentKeys::load(self, repository)).await?;
        let mut reader = self.open_watch(client).await?;
        let watch_start = reader.start_after;

        // Changes are copied between repositories, so a timeline ID must be unique across all of
        // them.
        let replica_lookup =
            newest_timeline_in_replicas(self.settings, member_status.cluster_id, (self.clock)());
        let (base, replica_newest) =
            reader.read_during_deferring_error(join((self.take_base)(), replica_lookup)).await;
        let base = base.map_err(|why| Error::NoBase { why })?;
        let newest = primary_newest.max(replica_newest.map(|(timeline, _)| timeline));
        if base.revision() < watch_start {
            let why = format!("snapshot {base} is older than the revision where the watch started");
            return Err(Error::NoBase { why });
        }

        // A secondary repository may already have a copy of a timeline that another agent started
        // during the snapshot. The conditional write would not detect that one.
        let listed = reader.read_during_deferring_error(session.newest_timeline(cluster)).await?;
        if listed > primary_newest {
            return Err(Error::NoBase { why: ALREADY_STARTED.to_owned() });
        }

        let timeline = next_timeline_id(member_status.cluster_id, newest)?;
        let previous = match newest {
            None => {
                let loader = &mut self.loader(repository);
                let last = decide_with_newest_timelines(loader, Timeline::load_last).await?;
                last.map(|timeline| timeline.id)
            }
            newest => newest,
        };
        let (reached, now) = match (primary_newest, replica_newest) {
            (None, Some((_, reached))) => {
                (reached, reader.read_during_deferring_error(client.current_revision()).await?)
            }
            _ => (primary_reached, watch_start),
        };

        // A new cluster ID indicates a restore, and a lower revision indicates a rollback.
        let mut apart = matches!(reason, Error::Parted { .. }) || newest.is_none() || reached > now;
        if let Some(previous) = newest.filter(|_| !apart && !was_outvoted) {
            let check = BackupCacheLoader::decide(repository, cluster, |it| {
                follows_break(it, previous, &base)
            });
            apart = reader.read_during_deferring_error(check).await?;
        }
        let agreed_until = match previous.filter(|_| was_outvoted) {
            Some(previous) => Some(self.last_agreed_revision(repository, previous).await?),
            None => None,
        };
        if reached > now {
            tracing::warn!(%reached, %now, "the cluster was rolled back to an earlier revision");
        }

        tracing::info!(why, snapshot = %base, "starting a new timeline from a new snapshot");
        let wrap_secret = |key: &SigningKey| {
            key.wrap(&repository.checksum_keys().secret_for_writing(repository.id(), key))
        };
        let record = TimelineRecord {
            format: STREAM_FORMAT,
            cluster: self.settings.config.cluster.clone(),
            timeline,
            begun_at: (self.clock)(),
            base,
            after: previous.map(|timeline| TimelineAfter { timeline, why, apart, agreed_until }),
            by: self.agent.to_owned(),
            secret: keys.key_for_checksums().map(wrap_secret),
        };
        let position = self.write_timeline_record(repository, &record).await?;
        Ok(ActiveTimeline { position, reader })
    }

    /// Writes the record of a new timeline, places a hold on its base snapshot, and returns the
    /// position at which archiving starts.
    async fn write_timeline_record(
        &self,
        repository: &Repository,
        record: &TimelineRecord,
    ) -> Result<ResumePosition, Error> {
        if !repository.begin_timeline(record).await? {
            return Err(Error::NoBase { why: ALREADY_STARTED.to_owned() });
        }
        let TimelineRecord { cluster, base, .. } = record;
        let retention =
            ArchiveRetentionWindow::new(self.settings.config.stream.keep.span(), (self.clock)());
        if let Err(error) = retention.hold_snapshot(repository, cluster, *base, self.agent).await {
            tracing::warn!(%error, snapshot = %base, "cannot place a hold on the base snapshot");
        }

        Ok(ResumePosition {
            timeline: record.timeline,
            base_snapshot: record.base,
            start_after: record.base.revision(),
            newest_segment_header: None,
            secret: record.secret,
        })
    }
}

/// Returns the ID of the timeline after `newest`.
fn next_timeline_id(
    cluster_id: ClusterId,
    newest: Option<TimelineId>,
) -> Result<TimelineId, Error> {
    let Some(newest) = newest else { return Ok(TimelineId { cluster_id, number: 0 }) };
    let number = newest.number.checked_add(1).ok_or_else(|| Error::NoBase {
        why: format!("timeline {newest} has the highest possible number; use another cluster name"),
    })?;
    Ok(TimelineId { cluster_id, number })
}

/// Returns the last archived revision of a timeline, ignoring segments that are unreadable or lack
/// a required signature.
async fn last_archived_revision(
    mut loader: BackupCacheLoader<'_>,
    timeline: Option<TimelineId>,
) -> Result<Revision, Error> {
    let Some(timeline) = timeline else { return Ok(Revision::default()) };
    let last =
        decide_with_newest_timelines(&mut loader, |cache| last_change_of_timeline(cache, timeline))
            .await?;
    Ok(last.map(|last| last.revision).unwrap_or_default())
}

/// Returns the newest timeline of an etcd cluster in the secondary repositories, with its last
/// archived revision.
async fn newest_timeline_in_replicas(
    settings: &Settings,
    cluster_id: ClusterId,
    now: DateTime<Utc>,
) -> Option<(TimelineId, Revision)> {
    let cluster = &settings.config.cluster;
    let lookups = query_secondaries_in_background(settings, |replica| async move {
        let timelines = replica.timelines(cluster).await?;
        let newest = newest_timeline(&replica, cluster, timelines, cluster_id).await?;
        // The timeline's ID must not be reused, even if its segments are unreadable.
        let reached =
            last_archived_revision(BackupCacheLoader::new(&replica, cluster, now), newest);
        Ok(newest.zip(Some(reached.await.unwrap_or_default())))
    });
    lookups.await.into_iter().filter_map(|(_, newest)| newest).max()
}
