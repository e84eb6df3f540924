//! Starts a new timeline from a new snapshot, and detects a timeline that has lost its snapshots.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Identities, Repository};
use etcdr_schemas::lineage::State;
use etcdr_schemas::stream::{
    HistoryAfter, HistoryId, HistoryRecord, STREAM_FORMAT, SegmentKind, StreamHash,
};
use etcdr_schemas::{ClusterId, ClusterName, Revision, SnapshotId};
use futures_util::future::join;

use super::archiver::{ArchiveSession, Archiver, ResumePosition, newest_timeline};
use super::changes::WatchReader;
use crate::Error;
use crate::archive::graph::ends::follows_break;
use crate::archive::graph::recovery_point::{FoundMoment, MomentName};
use crate::archive::graph::search::find_by_timeline_id;
use crate::archive::graph::separate_cache_misses;
use crate::archive::graph::timeline_records::is_corruption;
use crate::archive::graph::timelines::Timeline;
use crate::archive::reading::finder::Finder;
use crate::archive::reading::records::read_timeline_record;
use crate::archive::retention::expiration::ArchiveRetentionWindow;
use crate::backup_cache::{BackupCacheLoader, is_unavailable, merge_listings};
use crate::setup::settings::{Settings, query_secondaries_in_background};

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

/// The reason for starting a new timeline. Each variant holds a description for the user.
pub(super) enum NewTimelineReason {
    /// Revisions are missing between the previous timeline and the cluster's current state.
    RevisionGap(String),
    /// The cluster's records differ from those in the previous timeline.
    Diverged(String),
    /// The previous timeline was archived from a member whose data differs from the majority's.
    MemberOutvoted(String),
}

impl NewTimelineReason {
    fn into_description(self) -> String {
        let (Self::RevisionGap(why) | Self::Diverged(why) | Self::MemberOutvoted(why)) = self;
        why
    }
}

impl<'a> Archiver<'a> {
    /// Returns the last revision of a timeline on which the members agreed, according to the
    /// segment headers. Falls back to the revision of the base snapshot.
    async fn last_agreed_revision(
        &self,
        repository: &Repository,
        history: HistoryId,
    ) -> Result<Revision, Error> {
        let cluster = &self.settings.config.cluster;
        let packs = repository.segments_of(cluster, history, SegmentKind::Pack).await?;
        let last =
            BackupCacheLoader::decide(repository, cluster, |it| it.last_segments(history)).await?;
        for segment in merge_listings([&packs[..], &last]).iter().rev().take(MAX_SEARCHED_HEADERS) {
            let head = match repository.segment_head(segment).await {
                Err(error) if is_corruption(&error) || is_unavailable(&error) => continue,
                head => head?,
            };
            let is_unanimous =
                |hash: &StreamHash| hash.agreed.len() > 1 && hash.dissented.is_empty();
            if let Some(hash) = head.hash_kv.filter(is_unanimous) {
                return Ok(hash.revision);
            }
        }

        let resolved = read_timeline_record(repository, cluster, history).await?;
        Ok(resolved.map(|resolved| resolved.record.base.revision()).unwrap_or_default())
    }

    /// Returns the newest recovery point of a timeline, with a base snapshot whose data still
    /// exists. A lifecycle rule can delete the data and leave the manifest.
    ///
    /// # Errors
    /// Returns [`Error::NoBase`] if there is no such point, which calls for a new timeline.
    pub(super) async fn find_restorable_end(
        &self,
        repository: &Repository,
        history: HistoryId,
    ) -> Result<FoundMoment, Error> {
        let cluster = &self.settings.config.cluster;
        let no_identities = Identities::default();
        let loader = BackupCacheLoader::new(repository, cluster, &no_identities);
        let mut cache = loader.empty_cache((self.clock)());

        let mut why = "no snapshot remains that the archived changes can be replayed on";
        while cache.damaged_snapshots.len() < MAX_LOST_BASE_SNAPSHOTS {
            let find = loader.load_until_decided(&mut cache, |cache| {
                separate_cache_misses(find_by_timeline_id(cache, history, MomentName::Now))
            });
            let point = match Box::pin(find).await? {
                Err(Error::NotCovered { before, .. }) => {
                    why = if before.is_some() { "the change archive has a gap" } else { why };
                    break;
                }
                point => point.map_err(Error::unwrap_shared_object_error)?,
            };

            let Ok(Ok(base)) = cache.manifest(&point.base) else { return Ok(point) };
            let image = &base.manifest.image;
            match repository.stored_image(cluster, &image.key).await {
                Ok(stored) if stored.as_ref().is_none_or(|it| it.size != image.stored_size) => {
                    cache.damaged_snapshots.insert(point.base);
                }
                // A failed request, such as one that the agent's policy denies, proves no loss.
                _ => return Ok(point),
            }
        }
        Err(Error::NoBase { why: why.to_owned() })
    }

    /// Returns the newest timeline among all etcd clusters that were saved under this cluster name.
    pub(super) async fn last_timeline(
        &self,
        repository: &Repository,
    ) -> Result<Option<Timeline>, Error> {
        let cluster = &self.settings.config.cluster;
        let no_identities = Identities::default();
        let finder = Finder::new(repository, cluster, &no_identities, (self.clock)());
        Ok(finder.timelines().await?.last().copied())
    }

    /// Returns `true` if too many timelines were started in the last hour. This happens if an agent
    /// without a signing key makes each timeline unusable for agents that require signatures.
    pub(super) async fn has_many_recent_timelines(
        &self,
        session: &ArchiveSession,
    ) -> Result<bool, Error> {
        let cluster = &self.settings.config.cluster;
        let now = (self.clock)();
        let mut histories = session.repository.histories(cluster).await?;
        histories.retain(|history| history.cluster_id == session.member_status.cluster_id);

        let Some(earlier) = histories.iter().rev().nth(MAX_TIMELINES_PER_HOUR) else {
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
        ended: Option<HistoryId>,
        reason: NewTimelineReason,
    ) -> Result<Option<ActiveTimeline<'a>>, Error> {
        // A standby whose member differs must not replace the timeline of a healthy writer.
        if let NewTimelineReason::Diverged(message) | NewTimelineReason::MemberOutvoted(message) =
            &reason
            && (self.rank)() > 0
        {
            return Err(Error::NoBase { why: message.clone() });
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
        primary_newest: Option<HistoryId>,
        reason: NewTimelineReason,
    ) -> Result<ActiveTimeline<'a>, Error> {
        let ArchiveSession { repository, client, member_status } = session;
        let has_diverged = matches!(reason, NewTimelineReason::Diverged(_));
        let was_outvoted = matches!(reason, NewTimelineReason::MemberOutvoted(_));
        let why = reason.into_description();
        let cluster = &self.settings.config.cluster;

        // Read the archive before querying etcd. Other agents extend the old timeline until they
        // notice the new one, so etcd was rolled back only if it is behind what had been archived
        // before the query.
        let primary_reached = match primary_newest {
            Some(newest) => {
                last_archived_revision(repository, cluster, newest, (self.clock)()).await?
            }
            None => Revision::default(),
        };
        let mut reader = self.open_watch(client).await?;
        let watch_start = reader.start_after;

        // Changes are copied between repositories, so a timeline ID must be unique across all of
        // them.
        let replica_lookup =
            newest_timeline_in_replicas(self.settings, member_status.cluster_id, (self.clock)());
        let (base, replica_newest) =
            reader.read_during_deferring_error(join((self.take_base)(), replica_lookup)).await;
        let base = base.map_err(|why| Error::NoBase { why })?;
        let newest = primary_newest.max(replica_newest.map(|(history, _)| history));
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

        let history = next_timeline_id(member_status.cluster_id, newest)?;
        let previous = match newest {
            None => self.last_timeline(repository).await?.map(|timeline| timeline.id),
            newest => newest,
        };
        let (reached, now) = match (primary_newest, replica_newest) {
            (None, Some((_, reached))) => {
                (reached, reader.read_during_deferring_error(client.current_revision()).await?)
            }
            _ => (primary_reached, watch_start),
        };

        // A new cluster ID indicates a restore, and a lower revision indicates a rollback.
        let mut apart = has_diverged || newest.is_none() || reached > now;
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
        let record = HistoryRecord {
            format: STREAM_FORMAT,
            cluster: self.settings.config.cluster.clone(),
            history,
            begun_at: (self.clock)(),
            base,
            after: previous.map(|history| HistoryAfter { history, why, apart, agreed_until }),
            by: self.agent.to_owned(),
        };
        let position = self.write_timeline_record(repository, &record).await?;
        Ok(ActiveTimeline { position, reader })
    }

    /// Writes the record of a new timeline, places a hold on its base snapshot, and returns the
    /// position at which archiving starts.
    async fn write_timeline_record(
        &self,
        repository: &Repository,
        record: &HistoryRecord,
    ) -> Result<ResumePosition, Error> {
        if !repository.begin_history(record).await? {
            return Err(Error::NoBase { why: ALREADY_STARTED.to_owned() });
        }
        self.hold_base_snapshot(repository, record.base).await;

        Ok(ResumePosition {
            timeline: record.history,
            base_snapshot: record.base,
            start_after: record.base.revision(),
            newest_segment_header: None,
        })
    }

    /// Protects the base snapshot of a new timeline from pruning. A failure is only logged.
    async fn hold_base_snapshot(&self, repository: &Repository, base: SnapshotId) {
        let config = &self.settings.config;
        let retention = ArchiveRetentionWindow::new(config.stream.keep, (self.clock)());
        if let Err(error) =
            retention.hold_snapshot(repository, &config.cluster, base, self.agent).await
        {
            tracing::warn!(%error, snapshot = %base, "cannot place a hold on the base snapshot");
        }
    }
}

/// Returns the ID of the timeline after `newest`.
fn next_timeline_id(cluster_id: ClusterId, newest: Option<HistoryId>) -> Result<HistoryId, Error> {
    let Some(newest) = newest else { return Ok(HistoryId { cluster_id, number: 0 }) };
    let number = newest.number.checked_add(1).ok_or_else(|| Error::NoBase {
        why: format!("timeline {newest} has the highest possible number; use another cluster name"),
    })?;
    Ok(HistoryId { cluster_id, number })
}

/// Returns the last archived revision of a timeline, ignoring segments that are unreadable or lack
/// a required signature.
async fn last_archived_revision(
    repository: &Repository,
    cluster: &ClusterName,
    history: HistoryId,
    now: DateTime<Utc>,
) -> Result<Revision, Error> {
    let no_identities = Identities::default();
    let finder = Finder::new(repository, cluster, &no_identities, now);
    Ok(finder.last_change_in_timeline(history).await?.map(|last| last.revision).unwrap_or_default())
}

/// Returns the newest timeline of an etcd cluster in the secondary repositories, with its last
/// archived revision.
async fn newest_timeline_in_replicas(
    settings: &Settings,
    cluster_id: ClusterId,
    now: DateTime<Utc>,
) -> Option<(HistoryId, Revision)> {
    let cluster = &settings.config.cluster;
    let lookups = query_secondaries_in_background(settings, |replica| async move {
        let histories = replica.histories(cluster).await?;
        let newest = newest_timeline(&replica, cluster, histories, cluster_id).await?;
        let Some(newest) = newest else { return Ok(None) };

        // The timeline's ID must not be reused, even if its segments are unreadable.
        let reached =
            last_archived_revision(&replica, cluster, newest, now).await.unwrap_or_default();
        Ok(Some((newest, reached)))
    });
    lookups.await.into_iter().filter_map(|(_, newest)| newest).max()
}
