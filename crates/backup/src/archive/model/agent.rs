//! A simulated agent. It makes the requests of a real one in the same order, and leaves the
//! placement of its changes to the product.

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::evidence::Findings;
use etcdr_restore_engine::segment::{Encoder, ReceiveTime};
use etcdr_schemas::checksums::ChecksumSecret;
use etcdr_schemas::lineage::State;
use etcdr_schemas::stream::{
    Position, STREAM_FORMAT, SegmentBody, SegmentHeader, SegmentKind, SegmentWriter, TimelineAfter,
    TimelineBeginning, TimelineId, TimelineRecord,
};
use etcdr_schemas::{ClusterName, MemberId, RaftIndex, Revision, Sha256Digest};

use super::etcd::{Change, Data, Etcd};
use super::keys::{HostKeys, read_header};
use super::save::{compare, save};
use super::spool::{Spool, headers_around, revision_sums};
use super::store::{Host, Object, Segment, Snapshot, Stalled, Store};
use crate::Error;
use crate::archive::PointName;
use crate::archive::graph::ends::follows_break;
use crate::archive::graph::timelines::Timeline;
use crate::archive::graph::{search, separate_cache_misses};
use crate::archive::writing::placement::{AppendDecision, Trail, decide_append, position_after};
use crate::archive::writing::timeline_join::{StartRecords, decide_join, has_start, start_records};
use crate::save::member_records::RecordComparison;

pub(super) struct Agent {
    name: &'static str,
    pub(super) host: Host,
    pub(super) keys: HostKeys,
    pub(super) is_cut_off: bool,
    watch: Option<Watch>,
    /// The run and the revision from which the agent watches while it waits for a segment.
    waits_from: Option<(usize, Revision)>,
    spool: Spool,
}

/// The state of an agent that has joined a timeline.
#[derive(Clone)]
struct Watch {
    timeline: TimelineId,
    beginning: TimelineBeginning,
    secret: Option<ChecksumSecret>,
    run: usize,
    /// The true time at which the watch started. Earlier changes are received late.
    since: DateTime<Utc>,
    written: Position,
    /// The position after the last merged segment.
    merged: Position,
    wrote_last_segment: bool,
}

/// The reason why an agent cannot continue a timeline.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Obstacle {
    Gap,
    Diverged,
    /// The agent cannot compare its member with the timeline, which lacks no revision.
    Undecided,
    /// An upload has stalled, and the agent starts over.
    Stalled,
}

impl From<Stalled> for Obstacle {
    fn from(Stalled: Stalled) -> Self {
        Self::Stalled
    }
}

impl Agent {
    pub(super) fn new(name: &'static str) -> Self {
        let (host, keys, spool) = Default::default();
        Self { name, host, keys, is_cut_off: false, watch: None, waits_from: None, spool }
    }

    /// Ends the process. The spool remains.
    pub(super) fn stop(&mut self) {
        (self.watch, self.waits_from) = (None, None);
    }

    /// Runs the agent until it has written or spooled every change that it can.
    pub(super) fn run(&mut self, store: &mut Store, etcd: &Etcd) {
        // A standby notices a new timeline at once, and the writer as late as its next merge.
        let is_replaced = |watch: &Watch| {
            !self.is_cut_off && !watch.wrote_last_segment && is_replaced(store, watch.timeline)
        };
        let watch = self.watch.take().filter(|it| it.run == etcd.run && !is_replaced(it));

        if self.is_cut_off {
            self.watch = watch.or_else(|| self.continue_spool(store, etcd));
            if let Some(mut watch) = self.watch.take() {
                self.spool_pending(store, etcd, &mut watch);
                self.watch = Some(watch);
            }
            return;
        }

        let waits_from = self.waits_from.take().filter(|(run, _)| *run == etcd.run);
        let opened = watch.ok_or(()).or_else(|()| {
            let later = self.continue_spool(store, etcd).map(|_| &etcd.data);
            if self.spool.upload(store, (self.host, &self.keys.open()), later)?.has_gap {
                return Err(Obstacle::Gap);
            }
            join(store, etcd, self, waits_from.map(|(_, revision)| revision))
        });
        let flushed = opened.and_then(|watch| {
            self.keys.remember(watch.secret);
            self.flush(store, etcd, watch)
        });
        self.watch = match flushed {
            Ok(watch) => Some(watch),
            Err(Obstacle::Undecided) => {
                self.waits_from = waits_from.or(Some((etcd.run, etcd.revision())));
                None
            }
            Err(Obstacle::Stalled) => None,
            Err(obstacle) => self.start_timeline(store, etcd, obstacle),
        };
    }

    pub(super) fn upload_spool(&mut self, store: &mut Store) {
        self.stop();
        if !self.is_cut_off {
            let _ = self.spool.upload(store, (self.host, &self.keys.open()), None);
        }
    }

    /// Returns the last point that the agent reports as archived, unless it has spooled changes.
    pub(super) fn archived(&self) -> Option<(TimelineId, Revision)> {
        let watch = self.watch.as_ref().filter(|_| self.spool.last().is_none())?;
        Some((watch.timeline, watch.written.revision))
    }

    /// Replaces the short segments since the last merge with one merged segment.
    pub(super) fn merge(&mut self, store: &mut Store, etcd: &Etcd) {
        let can_merge = !self.is_cut_off && self.spool.last().is_none();
        let Some(mut watch) = self.watch.clone().filter(|it| can_merge && it.run == etcd.run)
        else {
            return;
        };
        if is_replaced(store, watch.timeline) {
            return self.stop();
        }

        let end = etcd.data.until(watch.written.revision);
        let start = std::mem::replace(&mut watch.merged, watch.written);
        let pack = self.build_segment(store, &watch, (start, &end), SegmentKind::Pack);
        if pack.is_some_and(|pack| matches!(store.upload_segment(pack), Ok(true))) {
            let is_merged = |it: &&Segment| {
                it.header.kind == SegmentKind::Live
                    && it.before() >= start.revision
                    && end.includes(&it.end)
            };
            let own = store.segments_of(watch.timeline).into_iter().filter(is_merged);
            for key in own.map(Segment::key).collect::<Vec<_>>() {
                store.delete_segment(&key);
            }
        }
        self.watch = Some(watch);
    }

    /// Returns a watch at the end of the spool, if the cluster still has its last segment.
    fn continue_spool(&self, store: &Store, etcd: &Etcd) -> Option<Watch> {
        let last = self.spool.last().filter(|last| {
            last.header.timeline.cluster_id == etcd.id
                && etcd.compacted <= last.before()
                && etcd.data.includes(&last.end)
        })?;
        let header = read_header(&last.header, &self.keys.open());
        header.plain_sum()?;
        let start = (header.timeline, header.begun.clone()?, header.known_secret);
        Some(Watch::new(store, etcd, start, position_after(&header)))
    }

    fn spool_pending(&mut self, store: &Store, etcd: &Etcd, watch: &mut Watch) {
        let range = (watch.written, &etcd.data);
        if let Some(segment) = self.build_segment(store, watch, range, SegmentKind::Live) {
            (watch.written, watch.wrote_last_segment) = (position_after(&segment.header), true);
            self.spool.push(segment);
        }
    }

    fn flush(
        &mut self,
        store: &mut Store,
        etcd: &Etcd,
        mut watch: Watch,
    ) -> Result<Watch, Obstacle> {
        let Ok(uploaded) =
            self.spool.upload(store, (self.host, &self.keys.open()), Some(&etcd.data))
        else {
            self.spool_pending(store, etcd, &mut watch);
            return Ok(watch);
        };
        if uploaded.has_gap {
            return Err(Obstacle::Gap);
        }

        let mut has_conflict = uploaded.has_conflict;
        while !has_conflict {
            match self.place_pending(store, etcd, &watch) {
                AppendDecision::Append => {
                    let range = (watch.written, &etcd.data);
                    let segment = self.build_segment(store, &watch, range, SegmentKind::Live);
                    let Some(segment) = segment else { return Ok(watch) };
                    let is_free = store.segment(&segment.key()).is_none();
                    assert!(is_free, "the key of an append is taken");
                    let end = position_after(&segment.header);
                    match store.upload_segment(segment.clone()) {
                        Ok(true) => {}
                        Ok(false) => continue,
                        Err(Stalled) => self.spool.push(segment),
                    }
                    (watch.written, watch.wrote_last_segment) = (end, true);
                    return Ok(watch);
                }
                AppendDecision::Adopt(position) => {
                    (watch.written, watch.wrote_last_segment) = (position, false);
                }
                // The agent has all of the cluster's changes, so the timeline has other ones.
                AppendDecision::Wait { .. } | AppendDecision::Conflict { .. } => {
                    has_conflict = true;
                }
            }
        }

        if !self.host.is_old {
            self.spool_pending(store, etcd, &mut watch);
            // A real agent repeats this upload before it starts a timeline.
            while self.spool.upload(store, (self.host, &self.keys.open()), None).is_err() {}
        }
        Err(Obstacle::Diverged)
    }

    fn place_pending(&self, store: &Store, etcd: &Etcd, watch: &Watch) -> AppendDecision {
        let written = watch.written;
        if !self.host.is_old {
            let mut own = Trail::new(written);
            own.extend(revision_sums(&etcd.data, written.revision));
            return decide_append(
                &own,
                &headers_around(store, watch.timeline, own.span(), &self.keys.open()),
            );
        }

        // An older version compares only a short segment that takes its key.
        let next = Revision(written.revision.0 + 1);
        match store.segment(&(watch.timeline, next, SegmentKind::Live)) {
            None => AppendDecision::Append,
            Some(peer) if etcd.data.includes(&peer.end) => {
                AppendDecision::Adopt(Position::anchored_at(peer.header.last))
            }
            Some(_) => AppendDecision::Conflict { revision: next },
        }
    }

    fn start_timeline(
        &mut self,
        store: &mut Store,
        etcd: &Etcd,
        obstacle: Obstacle,
    ) -> Option<Watch> {
        let newest = store.timelines().rfind(|id| id.cluster_id == etcd.id);
        let previous = newest.or_else(|| Some(last_timeline(store)?.id));
        let archived = newest.into_iter().flat_map(|id| store.segments_of(id));
        let is_behind = archived.map(|it| it.header.last).max() > Some(etcd.revision());

        let base = save(store, etcd, self.host, &mut self.keys);
        let starts_lineage =
            newest.is_none_or(|it| store.decide(|cache| follows_break(cache, it, &base)));
        let apart = obstacle == Obstacle::Diverged || is_behind || starts_lineage;

        let timeline =
            TimelineId { cluster_id: etcd.id, number: newest.map_or(0, |id| id.number + 1) };
        let after = previous.map(|timeline| TimelineAfter {
            timeline,
            why: String::new(),
            apart,
            agreed_until: None,
        });
        let secret = self.keys.secret_for_writing();
        let record = TimelineRecord {
            format: STREAM_FORMAT,
            cluster: ClusterName::default(),
            timeline,
            begun_at: base.time(),
            base,
            after: after.clone(),
            by: self.name.to_owned(),
            secret: self.keys.signing_key().zip(secret).map(|(key, secret)| key.wrap(&secret)),
        };
        let start = Position::anchored_at(base.revision());
        let is_first = store.upload(Object::Record(Box::new(record))).ok()?;
        let beginning = TimelineBeginning { base, after };
        is_first.then(|| Watch::new(store, etcd, (timeline, beginning, secret), start))
    }

    /// Builds the segment from `start` to `end`, unless it would be empty.
    fn build_segment(
        &self,
        store: &Store,
        watch: &Watch,
        (start, end): (Position, &Data),
        kind: SegmentKind,
    ) -> Option<Segment> {
        let changes = end.changes_after(start.revision);
        let (first, last) = (changes.first()?, changes.last()?);
        let received_at = |it: &Change| it.written_at.max(watch.since) + self.host.clock_error;
        let to_time = |change: &&Change| ReceiveTime {
            revision: change.revision,
            millis: received_at(change).timestamp_millis().unsigned_abs(),
            late: change.written_at < watch.since,
        };
        let mut encoder = Encoder::default();
        changes.iter().for_each(|it| encoder.row(it.row_key(), &it.message).unwrap());
        let encoded = encoder.finish(&changes.iter().map(to_time).collect::<Vec<_>>(), b"");

        let (agent, instance, server) = (self.name.to_owned(), String::new(), String::new());
        let (stored_sha256, recipients) = (Sha256Digest::of(b""), Vec::new());
        let mut header = SegmentHeader {
            format: STREAM_FORMAT,
            kind,
            cluster: ClusterName::default(),
            timeline: watch.timeline,
            repository_id: None,
            first: first.revision,
            last: last.revision,
            rows: encoded.rows,
            sum: encoded.sum.into(),
            from: received_at(first),
            to: received_at(last),
            until: (kind == SegmentKind::Live).then_some(store.now + self.host.clock_error),
            late: last.written_at < watch.since,
            writer: SegmentWriter { agent, instance, member: MemberId(1), server },
            body: SegmentBody { stored_size: 1, stored_sha256, frames: 1, recipients },
            hash_kv: None,
            accounts: None,
            changed_accounts: None,
            begun: Some(watch.beginning.clone()),
            secret: None,
            known_secret: None,
            extra: serde_json::Map::new(),
        };
        if !self.host.is_old {
            header.set_start_position(start);
        }
        if let Some((key, secret)) = self.keys.signing_key().zip(watch.secret) {
            header.secret = Some(key.wrap(&secret));
            header.encrypt_checksums(secret);
        }

        let times = encoded.blocks.into_iter().find(|block| block.first() == Some(&b'T'))?;
        Some(Segment { header, times, end: end.clone(), run: watch.run })
    }
}

impl Watch {
    fn new(
        store: &Store,
        etcd: &Etcd,
        start: (TimelineId, TimelineBeginning, Option<ChecksumSecret>),
        written: Position,
    ) -> Self {
        let (timeline, beginning, secret) = start;
        let (run, since) = (etcd.run, store.now);
        Self {
            timeline,
            beginning,
            secret,
            run,
            since,
            written,
            merged: written,
            wrote_last_segment: false,
        }
    }
}

/// Continues the cluster's newest timeline if etcd is proved to have its changes.
fn join(
    store: &Store,
    etcd: &Etcd,
    agent: &Agent,
    waits_from: Option<Revision>,
) -> Result<Watch, Obstacle> {
    let timeline = last_timeline(store).filter(|it| it.id.cluster_id == etcd.id);
    let timeline = timeline.ok_or(Obstacle::Gap)?;
    let timeline_id = timeline.id;
    let plan = store.decide(|cache| {
        separate_cache_misses(search::find_by_timeline_id(cache, timeline_id, PointName::Now))
    });
    let base = plan.ok().and_then(|plan| store.snapshot(&plan.base)).ok_or(Obstacle::Gap)?;

    let record = &store.records()[&timeline_id];
    let mut segments = store.segments_of(timeline_id);
    let newest = segments.iter().copied().max_by_key(|it| (it.header.last, it.header.first));
    let last = newest.map_or(record.base.revision(), |it| it.header.last);
    let live = State::new(Some(etcd.id), etcd.revision(), Some(RaftIndex(etcd.raft_index)));
    let mut findings = Findings { earlier: Some(&base.state), ..Findings::default() };
    let readable_after = etcd.compacted.min(waits_from.unwrap_or(etcd.compacted));
    let keys = agent.keys.open();
    let wrapped = newest.and_then(|it| it.header.secret).into_iter().chain(record.secret);
    let secret = wrapped.filter_map(|wrapped| keys.find(&wrapped)).next();
    let is_decryptable = record.secret.is_none() || secret.is_some();
    segments.retain(|it| is_decryptable && it.header.first > readable_after);
    let to_obstacle = |error| match error {
        Error::Parted { .. } => Obstacle::Diverged,
        _ => Obstacle::Gap,
    };
    if etcd.revision() < last
        || matches!(compare(etcd, &segments), RecordComparison::Different { .. })
    {
        return Err(Obstacle::Diverged);
    }
    decide_join((&timeline, last), &live, findings, true).map_err(to_obstacle)?;

    if newest.is_none() && is_decryptable {
        let first = store.snapshot(&record.base);
        let compared = Some(base).filter(|it| has_start(&timeline, &it.state)).or(first);
        let Snapshot { etcd: saved, state, .. } = compared.ok_or(Obstacle::Gap)?;
        let has_hash = etcd.permits_hashes && saved.compacted == etcd.compacted;
        findings.same_hash = has_hash.then(|| etcd.data.includes(&saved.data));
        findings.same_records = match start_records(&timeline, state, etcd.compacted) {
            StartRecords::Empty => Some(true),
            StartRecords::Range(range) => Some(etcd.data.includes(&saved.data.until(range.last))),
            StartRecords::Unavailable => None,
        };
        // An older version joins on the counters alone.
        findings.same_records = findings.same_records.or(agent.host.is_old.then_some(true));
    }
    let can_watch = readable_after <= newest.map_or(last, Segment::before);
    if !is_decryptable
        || decide_join((&timeline, last), &live, findings, can_watch)
            .map_err(to_obstacle)?
            .is_some()
    {
        // No other agent acts during a step, so a revision that is not stored ends the wait.
        let author = newest.map_or(&record.by, |it| &it.header.writer.agent);
        let waits = !agent.host.is_old && author != agent.name && etcd.revision() == last;
        return Err(if waits { Obstacle::Undecided } else { Obstacle::Gap });
    }

    let written = newest.map_or(Position::anchored_at(last), |it| position_after(&it.header));
    let beginning = TimelineBeginning { base: record.base, after: record.after.clone() };
    Ok(Watch::new(store, etcd, (timeline_id, beginning, secret), written))
}

fn last_timeline(store: &Store) -> Option<Timeline> {
    store.decide(|cache| Timeline::load_all(cache, None)).last().copied()
}

fn is_replaced(store: &Store, timeline: TimelineId) -> bool {
    store.timelines().any(|id| id.cluster_id == timeline.cluster_id && id > timeline)
}
