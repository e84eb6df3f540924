//! The spool of a simulated agent. The product decides where each of its segments goes.

use std::collections::VecDeque;

use etcdr_repository::ChecksumKeys;
use etcdr_repository::precedence::sent_header;
use etcdr_schemas::Revision;
use etcdr_schemas::stream::{
    Position, RowSum, SegmentHeader, SegmentKind, TimelineBeginning, TimelineId,
};
use etcdr_setup::backup_cache::UncachedObjects;

use super::etcd::Data;
use super::keys::read_header;
use super::store::{HeldPoint, Host, Segment, Stalled, Store};
use crate::archive::PointName;
use crate::archive::graph::coverage::RevisionSpan;
use crate::archive::graph::forks::Fork;
use crate::archive::graph::{search, separate_cache_misses};
use crate::archive::reading::joins::add_record;
use crate::archive::writing::fork_writer::new_record;
use crate::archive::writing::placement::{Comparison, RevisionSums, SpoolDecision, Trail};

#[derive(Default)]
pub(super) struct Spool(VecDeque<Segment>);

/// What an upload has found, each of which ends the timeline.
#[derive(Default)]
pub(super) struct Uploaded {
    pub(super) has_conflict: bool,
    /// Whether other segments had both keys of a segment.
    pub(super) has_gap: bool,
}

impl Spool {
    pub(super) fn push(&mut self, segment: Segment) {
        self.0.push_back(segment);
    }

    pub(super) fn last(&self) -> Option<&Segment> {
        self.0.back()
    }

    /// Empties the spool. `later` is the cluster's state, if a watch continues the spool.
    pub(super) fn upload(
        &mut self,
        store: &mut Store,
        (host, keys): (Host, &ChecksumKeys),
        later: Option<&Data>,
    ) -> Result<Uploaded, Stalled> {
        if host.is_old {
            self.0.drain(..).for_each(|file| upload_by_revision(store, file));
            return Ok(Uploaded::default());
        }

        let mut uploaded = Uploaded::default();
        let mut taken_keys = Vec::new();
        while let Some(file) = self.0.front().cloned() {
            let files = self.oldest_run(keys);
            let own = self.trail(&files, later);
            let span =
                own.as_ref().map_or((files[0].first, files.last().unwrap().last), Trail::span);
            let stored = headers_around(store, file.header.timeline, span, keys);
            let comparison = match &own {
                Some(own) => Comparison::new(own, &stored),
                None => Comparison::without_secret(&files, &stored),
            };
            let fork = find_fork(store, &file.header);
            let follows_conflict = fork.as_ref().is_some_and(|fork| fork.differs);

            let decision = comparison.decide_spooled(&file.header, &stored, follows_conflict);
            let free_kind = match decision {
                SpoolDecision::Upload(kind) => [kind, SegmentKind::Pack, SegmentKind::Live]
                    .into_iter()
                    .find(|kind| !taken_keys.contains(kind)),
                _ => None,
            };
            uploaded.has_conflict |= decision == SpoolDecision::Conflict;
            if let Some(kind) = free_kind {
                let header = sent_header(&file.header, kind, store.now + host.clock_error);
                if !store.upload_segment(Segment { header, ..file.clone() })? {
                    taken_keys.push(kind);
                    continue;
                }
            } else if decision == SpoolDecision::Delete {
                let is_stored = store.segments().any(|it| it.end.includes(&file.end));
                assert!(is_stored, "the only copy of {:?} is deleted", file.end);
            } else {
                uploaded.has_gap |= matches!(decision, SpoolDecision::Upload(_));
                store_in_fork(store, file, fork, decision == SpoolDecision::Conflict);
            }
            self.0.pop_front();
            taken_keys.clear();
        }
        Ok(uploaded)
    }

    /// Returns the headers of the oldest file and of those that continue it.
    fn oldest_run(&self, keys: &ChecksumKeys) -> Vec<SegmentHeader> {
        let mut headers: Vec<SegmentHeader> = Vec::new();
        for file in &self.0 {
            let start = (file.header.timeline, file.before());
            if headers.last().is_some_and(|previous| (previous.timeline, previous.last) != start) {
                break;
            }
            headers.push(read_header(&file.header, keys));
        }
        headers
    }

    /// Returns the positions of those `files` and of the changes that continue them, or `None`
    /// without their secret.
    fn trail(&self, files: &[SegmentHeader], later: Option<&Data>) -> Option<Trail> {
        let start = files[0].plain_start();
        let mut trail = Trail::new(start.unwrap_or(Position::anchored_at(self.0[0].before())));
        for (header, file) in files.iter().zip(&self.0) {
            let end = vec![(header.last, header.plain_sum()?)];
            let has_sums = header.start_position().is_some();
            trail.extend(if has_sums { revision_sums(&file.end, file.before()) } else { end });
        }
        if let Some(later) = later.filter(|_| files.len() == self.0.len()) {
            trail.extend(revision_sums(later, trail.end().revision));
        }
        Some(trail)
    }
}

/// Returns the checksums from `after` up to each later revision of `data`.
pub(super) fn revision_sums(data: &Data, after: Revision) -> RevisionSums {
    let mut sum = RowSum::default();
    let changes = data.changes_after(after).into_iter();
    changes
        .map(|change| {
            sum = add_record(sum, change.row_key(), &change.message);
            (change.revision, sum)
        })
        .collect()
}

/// Returns the headers of a timeline that overlap or touch the revisions `first` to `last`.
pub(super) fn headers_around(
    store: &Store,
    timeline: TimelineId,
    (first, last): RevisionSpan,
    keys: &ChecksumKeys,
) -> Vec<SegmentHeader> {
    let touches = |it: &&Segment| it.header.last.0 + 1 >= first.0 && it.before() <= last;
    let segments = store.segments_of(timeline).into_iter().filter(touches);
    segments.map(|it| read_header(&it.header, keys)).collect()
}

/// Uploads a segment as older versions do, unless the timeline has all of its revisions.
fn upload_by_revision(store: &mut Store, file: Segment) {
    let mut reached = file.before();
    for stored in store.segments_of(file.header.timeline) {
        if stored.before() <= reached {
            reached = reached.max(stored.header.last);
        }
    }
    if reached < file.header.last && !store.create_segment(file.clone()) {
        store.create_segment(with_kind(&file, SegmentKind::Pack));
    }
}

fn with_kind(segment: &Segment, kind: SegmentKind) -> Segment {
    Segment { header: SegmentHeader { kind, ..segment.header.clone() }, ..segment.clone() }
}

fn find_fork(store: &Store, header: &SegmentHeader) -> Option<Fork> {
    let forks = store.decide(|cache| {
        UncachedObjects::collect_all(store.forks().map(|id| Fork::load(cache, id)))
    });
    let taking = forks.into_iter().flatten().filter(|fork| fork.takes(header));
    taking.max_by_key(|fork| fork.end.writer.agent == header.writer.agent)
}

fn store_in_fork(store: &mut Store, mut file: Segment, fork: Option<Fork>, differs: bool) {
    let timeline = file.header.timeline;
    let mut record = fork.map(|fork| fork.record).unwrap_or_else(|| {
        let mut ids = TimelineId::FORK_NUMBERS.map(|number| TimelineId { number, ..timeline });
        let id = ids.find(|id| !store.records().contains_key(id)).unwrap();
        new_record(&file.header, id, differs, store.now)
    });
    let after = record.after.as_mut().unwrap();
    after.apart |= differs;

    let revision = after.agreed_until.unwrap();
    let start = store.decide(|cache| {
        let name = PointName::Revision(revision);
        separate_cache_misses(search::find_by_timeline_id(cache, timeline, name))
    });
    if let (true, Ok(start)) = (after.apart, start) {
        store.holds.push(HeldPoint { base: start.base, timeline, revision });
    }

    file.header.timeline = record.timeline;
    file.header.begun = Some(TimelineBeginning { base: record.base, after: record.after.clone() });
    store.put_record(record);
    store.create_segment(file);
}
