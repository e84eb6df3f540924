//! Continues an existing timeline once the member is proved to have the same changes.

use std::time::Duration;

use etcdr_node::Client;
use etcdr_repository::ListedSegment;
use etcdr_repository::lineages::evidence::{Findings, Placement, Reason};
use etcdr_schemas::Revision;
use etcdr_schemas::checksums::WrappedSecret;
use etcdr_schemas::lineage::{RecordRange, State};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::{SegmentHeader, TimelineId};
use tokio::time::timeout;

use super::archiver::{ArchiveSession, Archiver, ResumePosition, UNKNOWN_SECRET};
use super::offline_start::StorageOutageReader;
use super::timeline_start::ActiveTimeline;
use crate::Error;
use crate::archive::graph::timeline_records::read_or_rebuild_record;
use crate::archive::graph::timelines::Timeline;
use crate::archive::reading::finder::decide_with_newest_timelines;
use crate::save::member_records::{
    MAX_CATCH_UP_REVISIONS, RecordComparison, compare_with_member, has_record_range,
    read_earlier_headers, read_last_segments, timeline_watch_gate,
};
use crate::save::policy::HashTiming;
use crate::save::watch_gate::WatchGate;

/// The timeout for reading the last records of a snapshot from the member.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(15);

/// What an archiver remembers from one attempt to join a timeline to the next.
#[derive(Default)]
pub(super) struct JoinHistory {
    /// The timeline that was last joined or started.
    last_timeline: Option<TimelineId>,
    /// The timeline whose writer did not keep up. Waiting for it again would put off this agent's
    /// turn to start a new one.
    given_up: Option<TimelineId>,
    /// A timeline and its last revision, if they were too far behind the cluster to be continued.
    /// The distance only grows, so etcd is not probed again.
    unreachable_end: Option<(TimelineId, Revision)>,
}

impl JoinHistory {
    /// Records that the archiver has joined or started `timeline`.
    pub(super) const fn record_joined(&mut self, timeline: TimelineId) {
        (self.last_timeline, self.given_up) = (Some(timeline), None);
    }
}

/// The result of an attempt to join a timeline from the past.
enum JoinAttempt<'a> {
    Joined(Box<ActiveTimeline<'a>>),
    /// The member cannot be compared with the end of the timeline, or cannot catch up from there.
    Undecided(String),
}

/// A timeline as an agent has read it from the repository.
struct StoredTimeline {
    timeline: Timeline,
    /// The segments at its end.
    segments: Vec<ListedSegment>,
    /// The last archived revision, or that of the first snapshot.
    last: Revision,
    /// The snapshot from which the end is restored.
    base: Option<Manifest>,
}

/// The records by which a member can be compared with the start of a timeline.
#[derive(Debug, Clone, Copy)]
pub(in crate::archive) enum StartRecords {
    /// The timeline starts without data, which every state continues.
    Empty,
    Range(RecordRange),
    Unavailable,
}

/// Returns the records of `snapshot` that a member must have to lie on `timeline`, given that the
/// member was compacted up to revision `compacted`.
pub(in crate::archive) fn start_records(
    timeline: &Timeline,
    snapshot: &State,
    compacted: Revision,
) -> StartRecords {
    let start = timeline.base_snapshot.revision();
    let is_comparable = |it: &&RecordRange| {
        it.first > compacted
            && it.records > 0
            && it.last >= start
            && it.last.0.saturating_sub(it.first.0) < MAX_CATCH_UP_REVISIONS
    };
    match snapshot.fingerprint.ranges.last().filter(is_comparable) {
        _ if start <= Revision::FIRST => StartRecords::Empty,
        Some(range) if has_start(timeline, snapshot) => StartRecords::Range(*range),
        _ => StartRecords::Unavailable,
    }
}

/// Returns `true` if `snapshot` is proved to have the state at which `timeline` starts.
pub(in crate::archive) fn has_start(timeline: &Timeline, snapshot: &State) -> bool {
    timeline.place(snapshot, timeline.base_snapshot.revision()).is_proved()
}

/// Decides whether a member may continue `timeline`, which ends at revision `last`. Returns the
/// reason to wait for a later segment instead, if there is one. `can_watch` is `true` if a watch
/// can start before the newest segment, which the writer then compares before it appends anything.
///
/// # Errors
/// Fails if the member needs a new timeline.
pub(in crate::archive) fn decide_join(
    (timeline, last): (&Timeline, Revision),
    live: &State,
    findings: Findings<'_>,
    can_watch: bool,
) -> Result<Option<String>, Error> {
    let first = timeline.base_snapshot;
    match timeline.archived(None).place(live, last, findings) {
        // An upgrade of etcd can also change the hash, so this is no proof of a break.
        Placement::Refuted(Reason::Hash | Reason::Records) => Err(Error::NoBase {
            why: format!("the member's data differs from that of snapshot {first}"),
        }),
        Placement::Refuted(_) => {
            let shared = findings.earlier.map_or(first.revision(), |base| base.revision);
            let what = "the cluster has a new Raft log".to_owned();
            Err(Error::Parted { what, first: Revision(shared.0 + 1) })
        }
        Placement::Unknown if last == first.revision() => {
            Ok(Some(format!("cannot compare the member with snapshot {first}")))
        }
        _ if can_watch => Ok(None),
        _ => Ok(Some("etcd has compacted the revisions needed to resume archiving".to_owned())),
    }
}

/// Returns the cluster's current revision. Fails if it is behind the archived revision `last`.
pub(super) async fn current_revision_from(
    client: &Client,
    last: Revision,
) -> Result<Revision, Error> {
    // This read is linearizable, so a member that lags briefly is not mistaken for a rollback.
    let current = client.current_revision().await?;
    if current < last {
        let what = format!("the cluster went back from revision {last} to {current}");
        return Err(Error::Parted { what, first: Revision(current.0 + 1) });
    }
    Ok(current)
}

impl<'a> Archiver<'a> {
    /// Continues `newest`, the newest timeline of the cluster.
    ///
    /// The watch starts at the first revision of the newest segment, so that the segment's records
    /// can be compared with the member's. `offline` may have read those records already. It is
    /// consumed only on success.
    pub(super) async fn resume_newest_timeline(
        &self,
        session: &ArchiveSession,
        newest: Option<TimelineId>,
        offline: &mut Option<StorageOutageReader<'a>>,
        joins: &mut JoinHistory,
    ) -> Result<ActiveTimeline<'a>, Error> {
        let ArchiveSession { repository, client, member_status } = session;
        let cluster = &self.settings.config.cluster;
        let no_base = |why: String| Err(Error::NoBase { why });

        let Some(timeline_id) = newest else {
            return no_base("no changes have been archived for this cluster".to_owned());
        };
        // Undoing a restore brings back the old cluster, which then needs a new timeline to become
        // the newest again.
        let mut loader = self.loader(repository);
        let timeline = decide_with_newest_timelines(&mut loader, Timeline::load_last).await?;
        if timeline.is_some_and(|last| last.id.cluster_id != timeline_id.cluster_id) {
            return no_base("another etcd cluster was archived in the meantime".to_owned());
        }
        let (segments, header) = read_last_segments(repository, cluster, timeline_id).await?;
        let Some(timeline) = timeline.filter(|last| last.id == timeline_id) else {
            return no_base(format!("timeline {timeline_id} cannot be read"));
        };

        let first = timeline.base_snapshot.revision();
        let last = header.as_ref().map_or(first, |header| header.last);
        let end = self.find_restorable_end(&mut loader, timeline_id).await?;
        let record =
            loader.load_until_decided(|it| read_or_rebuild_record(it, timeline_id)).await?;
        let base = loader
            .cache
            .manifest(&end.base)
            .ok()
            .and_then(|it| it.clone().ok())
            .map(|it| it.manifest);
        drop(loader);
        let current = current_revision_from(client, last).await?;
        let raft_index = client.status().await?.raft_index;
        let live = State::new(Some(member_status.cluster_id), current, Some(raft_index));
        let earlier = base.as_ref().map(State::from_manifest);
        let findings = Findings { earlier: earlier.as_ref(), ..Findings::default() };
        // The counters can refute the member before anything is compared.
        decide_join((&timeline, last), &live, findings, true)?;

        let stored_secrets = [
            header.as_ref().and_then(|it| it.secret),
            record.as_ref().and_then(|it| it.record.secret),
        ];
        let is_known = |secret: &WrappedSecret| repository.checksum_keys().find(secret).is_some();
        let secret = stored_secrets.into_iter().flatten().max_by_key(is_known);
        let author = header
            .as_ref()
            .map(|header| header.writer.agent.clone())
            .or(record.map(|it| it.record.by));
        let position = ResumePosition {
            timeline: timeline_id,
            base_snapshot: end.base,
            start_after: header.as_ref().map_or(first, |header| Revision(header.first.0 - 1)),
            newest_segment_header: header,
            secret,
        };
        let stored = StoredTimeline { timeline, segments, last, base };
        let attempt = self.join_from_end(session, &stored, (&position, &live), offline, joins);
        let why = match Box::pin(attempt).await? {
            JoinAttempt::Joined(timeline) => return Ok(*timeline),
            JoinAttempt::Undecided(why) => why,
        };

        // Agents may share a name, but this one knows which timeline it was on.
        let has_other_writer = author.is_some_and(|author| author != self.agent)
            || joins.last_timeline.is_some_and(|own| own != timeline_id);
        if has_other_writer && offline.is_none() && joins.given_up != Some(timeline_id) {
            tracing::info!(why, "waiting for another agent's next segment");
            let wait = self.wait_for_comparable_segment(session, position);
            if let Some(timeline) = Box::pin(wait).await? {
                return Ok(timeline);
            }
            joins.given_up = Some(timeline_id);
        }
        no_base(why)
    }

    /// Compares the member with what the timeline has so far, and opens a watch from its end.
    async fn join_from_end(
        &self,
        session: &ArchiveSession,
        stored: &StoredTimeline,
        (position, live): (&ResumePosition, &State),
        offline: &mut Option<StorageOutageReader<'a>>,
        joins: &mut JoinHistory,
    ) -> Result<JoinAttempt<'a>, Error> {
        let (start_after, last) = (position.start_after, stored.last);
        let joined = |reader| {
            Ok(JoinAttempt::Joined(Box::new(ActiveTimeline { position: position.clone(), reader })))
        };
        let too_far_behind = Ok(JoinAttempt::Undecided(format!(
            "the change archive ends at revision {last}, which is too far behind to catch up"
        )));
        if joins.unreachable_end == Some((position.timeline, last)) {
            return too_far_behind;
        }
        if !position.is_decryptable(&session.repository) {
            return Ok(JoinAttempt::Undecided(UNKNOWN_SECRET.to_owned()));
        }

        // The watch that continues the timeline takes precedence over the comparisons.
        let compacted = session.client.compact_revision(None).await?.unwrap_or_default();
        let gate = &mut timeline_watch_gate(&session.client);
        let is_reachable = compacted <= start_after
            && live.revision.0 - start_after.0 <= MAX_CATCH_UP_REVISIONS
            && gate.allows(Revision(start_after.0 + 1)).await?;
        let findings = if let Some(header) = &position.newest_segment_header {
            compare_earlier_segments(session, gate, &stored.segments, header, compacted).await?;
            Findings::default()
        } else {
            self.compare_with_start(session, gate, stored, compacted).await?
        };
        let has_read = offline.as_ref().is_some_and(|it| it.reader.start_after <= start_after);
        let can_watch = has_read || compacted <= start_after;
        if let Some(why) = decide_join((&stored.timeline, last), live, findings, can_watch)? {
            return Ok(JoinAttempt::Undecided(why));
        }

        if let Some(offline) = offline.take_if(|_| has_read) {
            return joined(offline.reader);
        }
        if is_reachable && let Some(reader) = self.open_watch_after(gate, start_after).await? {
            *offline = None;
            return joined(reader);
        }
        joins.unreachable_end = Some((position.timeline, last));
        too_far_behind
    }

    /// Compares the member's HashKV or its last records with those of a snapshot. This is the only
    /// evidence about a timeline without changes.
    async fn compare_with_start(
        &self,
        ArchiveSession { repository, client, member_status }: &ArchiveSession,
        gate: &mut WatchGate<'_>,
        StoredTimeline { timeline, base, .. }: &StoredTimeline,
        compacted: Revision,
    ) -> Result<Findings<'static>, Error> {
        let mut findings = Findings::default();
        let mut manifest = base.clone();
        if manifest.as_ref().is_none_or(|it| !has_start(timeline, &State::from_manifest(it))) {
            let first = repository.manifest(&self.settings.config.cluster, &timeline.base_snapshot);
            manifest = first.await.ok().map(|loaded| loaded.manifest);
        }
        let Some(manifest) = manifest else { return Ok(findings) };
        let state = State::from_manifest(&manifest);

        let timing = HashTiming::from_last_full(manifest.last_full().as_ref(), (self.clock)());
        let permit = self.agreement_policy().permit_hash(timing, member_status.db_size_in_use);
        let saved = manifest.hash_kv.filter(|it| it.agreed.contains(&member_status.member_id));
        if let Some(saved) =
            saved.filter(|it| permit.is_ok() && it.compact_revision.max(0) >= compacted.0)
            && let Ok(live) = client.hash_kv(Some(saved.revision)).await
            && live.compact_revision == saved.compact_revision
        {
            let covers_start = saved.revision >= timeline.base_snapshot.revision();
            findings.same_hash = Some(live.hash == saved.hash).filter(|it| !it || covers_start);
        }

        // Most saves compute no hash, because that blocks the member's writes.
        if findings.same_hash.is_none() {
            findings.same_records = match start_records(timeline, &state, compacted) {
                StartRecords::Empty => Some(true),
                StartRecords::Unavailable => None,
                StartRecords::Range(range) => {
                    let compared = timeout(COMPARISON_TIMEOUT, has_record_range(gate, range));
                    compared.await.unwrap_or(Ok(None))?
                }
            };
        }
        Ok(findings)
    }
}

/// Compares the segments before the newest one with the member's records.
///
/// Comparing only the newest segment is not enough. A cluster that was rolled back may produce
/// the same final changes again, for example when a deployment is repeated.
async fn compare_earlier_segments(
    session: &ArchiveSession,
    gate: &mut WatchGate<'_>,
    segments: &[ListedSegment],
    newest: &SegmentHeader,
    compacted: Revision,
) -> Result<(), Error> {
    let ArchiveSession { repository, member_status, .. } = session;
    let mut headers = read_earlier_headers(repository, segments, newest.first, compacted).await?;
    headers.retain(|header| header.last <= newest.last);

    let RecordComparison::Different { first, archived_from } =
        compare_with_member(gate, headers).await?
    else {
        return Ok(());
    };
    let what = format!(
        "the changes on member {} differ from those archived from member {archived_from}",
        member_status.member_id
    );
    Err(Error::Parted { what, first })
}
