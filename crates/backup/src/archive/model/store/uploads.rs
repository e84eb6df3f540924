//! Uploads to a simulated storage backend, which may stall and arrive much later. Without
//! conditional writes, the product's ballot chooses the contents of each object.

use std::collections::BTreeMap;

use etcdr_repository::ballot::{Ballot, Vote};
use etcdr_schemas::stream::{TimelineId, TimelineRecord};
use etcdr_schemas::{MemberId, Sha256Digest};

use super::{Segment, SegmentKey, Store};

/// A request has timed out, and the agent does not know whether it will arrive.
#[derive(Debug)]
pub(in crate::archive::model) struct Stalled;

#[derive(Clone)]
pub(in crate::archive::model) enum Object {
    Segment(Box<Segment>),
    Record(Box<TimelineRecord>),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Segment(SegmentKey),
    Record(TimelineId),
}

impl Object {
    const fn key(&self) -> Key {
        match self {
            Self::Segment(segment) => Key::Segment(segment.key()),
            Self::Record(record) => Key::Record(record.timeline),
        }
    }

    /// Hashes the plain form. The signing keys are random, and must not decide a vote.
    fn sha256(&self) -> Sha256Digest {
        let text = match self {
            Self::Segment(segment) => {
                let mut header = segment.header.clone();
                (header.sum, header.secret) = (header.plain_sum().unwrap().into(), None);
                header.extra.remove("end_position");
                if let Some(start) = header.plain_start() {
                    header.set_start_position(start);
                }
                serde_json::to_vec(&header)
            }
            Self::Record(record) => {
                serde_json::to_vec(&TimelineRecord { secret: None, ..*record.clone() })
            }
        };
        Sha256Digest::of(&text.unwrap())
    }
}

/// The upload of an object, or of a vote for it.
struct Request(Object, Option<Vote>);

#[derive(Default)]
pub(in crate::archive::model) struct Uploads {
    pub(in crate::archive::model) ignores_conditions: bool,
    /// The number of requests that succeed before one stalls.
    pub(in crate::archive::model) stalls_after: Option<usize>,
    /// The late segments that have taken a free key in a timeline that another history had
    /// continued meanwhile. A conditional write does not prevent that either.
    pub(in crate::archive::model) late_rivals: Vec<SegmentKey>,
    stalled: Vec<Request>,
    votes: BTreeMap<Key, BTreeMap<Vote, Object>>,
}

impl Uploads {
    pub(in crate::archive::model) const fn has_stalled(&self) -> bool {
        !self.stalled.is_empty()
    }

    /// Lets a day pass, after which no request arrives, and `prune` deletes the votes.
    pub(in crate::archive::model) fn expire(&mut self) {
        self.stalled.clear();
        self.votes.clear();
    }
}

impl Store {
    pub(in crate::archive::model) fn upload_segment(
        &mut self,
        segment: Segment,
    ) -> Result<bool, Stalled> {
        self.upload(Object::Segment(Box::new(segment)))
    }

    /// Creates an object as an agent does. Returns `false` if its key has other contents.
    pub(in crate::archive::model) fn upload(&mut self, own: Object) -> Result<bool, Stalled> {
        let key = own.key();
        if !self.uploads.ignores_conditions {
            let is_free = !self.has(key);
            return self.send(Request(own, None)).map(|()| is_free);
        }

        let sha256 = own.sha256();
        let mut ballot = Ballot::new(MemberId::default(), sha256);
        let mut chosen = own;
        while let Some(vote) = ballot.next_vote() {
            let mut stored = self.uploads.votes.get(&key).into_iter().flatten();
            if let Some((_, proposed)) = stored.find(|(it, _)| it.sha256() == vote.sha256()) {
                chosen = proposed.clone();
            }
            self.send(Request(chosen.clone(), Some(vote)))?;
            ballot.observe(&Vec::from_iter(self.uploads.votes[&key].keys().copied()));
        }

        let is_created = !self.has(key) && chosen.sha256() == sha256;
        if !self.has(key) {
            let rival = self.key_of_rival(&chosen).filter(|_| !is_created);
            self.send(Request(chosen, None))?;
            self.uploads.late_rivals.extend(rival);
        }
        let disposable = ballot.disposable_votes();
        self.uploads.votes.entry(key).or_default().retain(|vote, _| !disposable.contains(vote));
        Ok(is_created)
    }

    /// Lets one of the stalled requests arrive.
    pub(in crate::archive::model) fn deliver(&mut self, number: usize) {
        if let Some(index) = number.checked_rem(self.uploads.stalled.len()) {
            let request = self.uploads.stalled.remove(index);
            let rival = self.key_of_rival(&request.0).filter(|_| request.1.is_none());
            self.uploads.late_rivals.extend(rival);
            self.receive(request);
        }
    }

    fn has(&self, key: Key) -> bool {
        match key {
            Key::Segment(key) => self.segment(&key).is_some(),
            Key::Record(timeline) => self.records().contains_key(&timeline),
        }
    }

    /// Returns the key of a segment if it is free, and its timeline has another history.
    fn key_of_rival(&self, object: &Object) -> Option<SegmentKey> {
        let Object::Segment(late) = object else { return None };
        let differs = |it: &Segment| !it.end.includes(&late.end) && !late.end.includes(&it.end);
        let has_other_history = self.segments_of(late.header.timeline).into_iter().any(differs);
        (has_other_history && !self.has(object.key())).then(|| late.key())
    }

    fn send(&mut self, request: Request) -> Result<(), Stalled> {
        let remaining = self.uploads.stalls_after;
        self.uploads.stalls_after = remaining.and_then(|count| count.checked_sub(1));
        if remaining == Some(0) {
            self.uploads.stalled.push(request);
            return Err(Stalled);
        }
        self.receive(request);
        Ok(())
    }

    fn receive(&mut self, Request(object, vote): Request) {
        let key = object.key();
        match (object, vote) {
            (object, Some(vote)) => {
                self.uploads.votes.entry(key).or_default().insert(vote, object);
            }
            _ if self.has(key) && !self.uploads.ignores_conditions => {}
            (Object::Record(record), None) => self.put_record(*record),
            (Object::Segment(segment), None) => {
                self.segments.remove(&segment.key());
                self.create_segment(*segment);
            }
        }
    }
}
