//! Checks the invariants after each step of a history.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_repository::{Lineages, Loss, SnapshotName};
use etcdr_schemas::stream::{TimelineAnswer, TimelineCheck, TimelineId};
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::backup_cache::{ALL_REVISIONS, UncachedObjects};

use super::agent::Agent;
use super::etcd::Data;
use super::facts::{Facts, has_gap_or_conflict};
use super::restore::{
    Failure, Restored, restore_now, restore_pinned, restore_point, restore_printed,
};
use super::steps::{Break, Step};
use super::store::{Segment, Snapshot, Store};
use super::upkeep::KEEP;
use super::world::World;
use crate::archive::graph::ends::{archived_timelines, losses_before};
use crate::archive::graph::forks::Fork;
use crate::archive::graph::ranges::{RestorableRange, restorable_ranges};
use crate::archive::graph::timelines::Timeline;
use crate::archive::reading::forks::describe_if_lost;
use crate::archive::{PointName, Position, SearchScope, Seen};

// The cases that the stored evidence cannot decide.

const LATE_END: &str = "undecidable: a listing cannot compare a late segment of another history";
const NO_POSITION: &str = "undecidable: a segment of an older version has no position";
const OLD_WRITER: &str = "undecidable: an older version did not record what it saw";
const RETURNED_ID: &str = "undecidable: cluster IDs alternate, as if two clusters were running";
const UNCOMPARED_BASE: &str = "undecidable: a listing cannot compare the base of expired changes";
const UNKNOWN_SECRET: &str = "undecidable: a save could not decrypt the checksums to compare";
const UNSEEN_BREAK: &str = "undecidable: no save could see a break, or none followed it";

// The cases that the product decides without evidence that may exist.

const MISDATED_SNAPSHOT: &str = "limit: `latest` follows the times of snapshots, and one is wrong";
const MISDATED_CHANGE: &str = "limit: times show which timeline went on, and one is wrong";

const STATE_EXISTED: &str = "1: every plan yields a state that existed";

/// A broken invariant.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) rule: &'static str,
    pub(super) details: String,
}

type Judgment = Result<(), Fault>;

fn require(holds: bool, rule: &'static str, details: impl FnOnce() -> String) -> Judgment {
    if holds { Ok(()) } else { Err(Fault { rule, details: details() }) }
}

/// A history in progress.
pub(super) struct Trial {
    pub(super) world: World,
    facts: Facts,
    /// The states that pinned names have restored.
    meanings: BTreeMap<(TimelineId, Revision), Data>,
    /// The points that agents have reported as archived.
    reported: BTreeSet<(TimelineId, Revision)>,
    /// The ranges that the last listing showed.
    listed: Vec<(TimelineId, RestorableRange)>,
    /// The last backed-up state before an unintended break, until the next snapshot.
    end_before_accident: Option<Data>,
    /// The reasons why an invariant could not be kept.
    pub(super) excuses: Vec<&'static str>,
}

impl Trial {
    pub(super) fn new() -> Self {
        let (facts, meanings, reported, listed, excuses) = Default::default();
        Self {
            world: World::new(),
            facts,
            meanings,
            reported,
            listed,
            end_before_accident: None,
            excuses,
        }
    }

    pub(super) fn step(&mut self, step: Step) -> Judgment {
        let version = self.world.store.version;
        let is_upkeep = matches!(step, Step::Prune(_) | Step::Copy | Step::CopyRecent);
        let before = is_upkeep.then(|| self.restorable_points());
        if let Step::Break(kind) = step {
            let is_accident =
                matches!(kind, Break::Reset | Break::RevertDisk | Break::StockRestore);
            let backed_up = self.facts.furthest.get(&self.world.sides[0].run);
            self.end_before_accident = backed_up.cloned().filter(|_| is_accident);
        }
        let is_late = matches!(step, Step::Deliver(_)) && self.world.store.uploads.has_stalled();
        let reported = if is_late { self.reported_states() } else { BTreeMap::new() };
        self.world.apply(step);
        self.reported.extend(self.world.agents.iter().filter_map(Agent::archived));

        self.facts.has_split |= step == Step::Split;
        self.facts.has_old_writer |= matches!(step, Step::SwitchVersion(_));
        self.facts.has_wrong_clock |= matches!(step, Step::SetClock(_, minutes) if minutes != 0);
        if self.world.store.version == version && !is_upkeep {
            return Ok(());
        }
        self.facts.update(&self.world.store, &self.world.sides);

        self.check_reported(&reported)?;
        let now = self.check_now()?;
        now.iter().try_for_each(|now| self.check_left_behind(now))?;
        self.check_listing(is_upkeep)?;
        if let Some(before) = before {
            self.check_kept(&before, step)?;
        }
        if let Step::Prune(keep_last) = step {
            let verdict = self.check_freed(keep_last);
            self.excuse(verdict, &[(self.facts.has_unknown_secret, UNKNOWN_SECRET)])?;
        }
        self.check_alarms(now.as_ref())?;
        self.check_alarm_is_raised()
    }

    /// Returns the number of stored segments, and how many of them end with a refused revision.
    pub(super) fn count_refused_points(&self) -> [usize; 2] {
        let store = &self.world.store;
        let is_refused =
            |it: &&Segment| restore_pinned(store, (it.header.timeline, it.header.last)).is_err();
        [store.segments().count(), store.segments().filter(is_refused).count()]
    }

    /// Passes a fault on, unless one of the model's facts excuses it.
    fn excuse(&mut self, verdict: Judgment, excuses: &[(bool, &'static str)]) -> Judgment {
        let Some((_, excuse)) = excuses.iter().find(|(applies, _)| *applies) else {
            return verdict;
        };
        self.excuses.extend(verdict.err().map(|_| *excuse));
        Ok(())
    }

    /// Returns the restored state, or the reason for a refusal, which is empty if it is excused.
    /// Fails if the state never existed.
    fn existed(
        &mut self,
        result: Result<Restored, Failure>,
    ) -> Result<Result<Restored, String>, Fault> {
        match result {
            Ok(restored) => Ok(Ok(restored)),
            Err(Failure::Refused(why)) => Ok(Err(why)),
            Err(Failure::Spliced(timeline, details)) => {
                let is_by_revision = self.facts.timelines_by_revision.contains(&timeline);
                let fault = Fault { rule: STATE_EXISTED, details };
                self.excuse(Err(fault), &[(is_by_revision, NO_POSITION)])?;
                Ok(Err(String::new()))
            }
        }
    }

    // Invariant 1.

    fn check_now(&mut self) -> Result<Option<Restored>, Fault> {
        let now = self.existed(restore_now(&self.world.store))?;
        let (store, facts) = (&self.world.store, &self.facts);
        let now = match now {
            Ok(now) => now,
            Err(why) => {
                let has_reason = why.is_empty()
                    || facts.serving().is_none()
                    || store
                        .timelines()
                        .any(|it| is_newest(store, it) && has_gap_or_conflict(store, it));
                let has_returned = store.snapshots().any(|one| {
                    let mut others = store.snapshots().map(|other| &other.etcd);
                    others.any(|other| other.run < one.etcd.run && other.id > one.etcd.id)
                });
                let is_ambiguous = has_returned && store.latest(&SnapshotName::latest()).is_err();
                let verdict = require(has_reason, "1: now has a plan", || why);
                let is_misdated =
                    has_misdated_snapshot(store) && store.latest(&SnapshotName::latest()).is_err();
                let excuses = [(is_ambiguous, RETURNED_ID), (is_misdated, MISDATED_SNAPSHOT)];
                return self.excuse(verdict, &excuses).map(|()| None);
            }
        };

        let mut furthest = facts.furthest.get(&now.run).into_iter().chain(facts.serving());
        let missed = furthest.find(|furthest| !now.data.includes(furthest));
        let verdict =
            require(missed.is_none(), "1: now is the furthest state of its history", || {
                format!("now is {:?}, but the repository has {missed:?}", now.data)
            });
        // Changes that no snapshot confirms may also be a late upload from before the break.
        let last_run = facts.furthest.keys().next_back().copied();
        let stops_short =
            |missed: &Data| missed.includes(&now.data) && missed.revision() > now.data.revision();
        let is_unsaved = missed.is_some_and(|missed| !stops_short(missed))
            && store.snapshots().all(|snapshot| Some(snapshot.etcd.run) < last_run);
        let has_rivals = facts.has_split || store.timelines().count() > 1;
        let excuses = [
            (self.has_old_objects(), OLD_WRITER),
            (has_misdated_snapshot(store), MISDATED_SNAPSHOT),
            (facts.has_wrong_clock && has_rivals, MISDATED_CHANGE),
            (is_unsaved, UNSEEN_BREAK),
        ];
        self.excuse(verdict, &excuses).map(|()| Some(now))
    }

    fn check_left_behind(&mut self, now: &Restored) -> Judgment {
        let store = &self.world.store;
        let latest = || store.latest(&SnapshotName::latest()).ok().map(Position::from);
        let chosen = now.plan.as_ref().map(Position::from).or_else(latest);
        let seen = store.decide(|cache| {
            Seen::new(PointName::Now, None).with_archive(cache, PointName::Now, chosen)
        });
        let left = seen.left_behind(chosen);

        let saved = store.snapshots().map(|snapshot| &snapshot.etcd.data);
        let mut stored = saved.chain(store.segments().map(|segment| &segment.end));
        let is_newer = |it: &Data| it.revision() > now.data.revision() && it.includes(&now.data);
        let is_true = left.is_empty() || stored.any(is_newer);
        drop(stored);
        let verdict = require(is_true, "1: data that is called newer continues now", || {
            format!("now is {:?}, and leaves {left:?}", now.data)
        });
        let excuses = [
            (self.has_old_objects(), OLD_WRITER),
            (has_misdated_snapshot(store), MISDATED_SNAPSHOT),
        ];
        self.excuse(verdict, &excuses)
    }

    fn has_old_objects(&self) -> bool {
        !self.facts.timelines_by_revision.is_empty()
            || self.world.store.snapshots().any(|snapshot| snapshot.host.is_old)
    }

    /// Returns `true` if a late segment has met another history where an older version has written.
    fn has_unranked_rivals(&self, timeline: TimelineId) -> bool {
        self.world.store.uploads.late_rivals.iter().any(|(own, ..)| *own == timeline)
            && self.facts.timelines_by_revision.contains(&timeline)
    }

    /// Restores a pinned name, which must mean the same state as before.
    fn check_pinned(
        &mut self,
        point: (TimelineId, Revision),
    ) -> Result<Result<Data, String>, Fault> {
        let restored = self.existed(restore_pinned(&self.world.store, point))?;
        let restored = restored.map(|restored| restored.data);
        if let Ok(data) = &restored
            && let Some(meaning) = self.meanings.insert(point, data.clone())
        {
            let verdict = require(
                meaning.has_same_records(data),
                "1: a pinned name keeps its meaning",
                || format!("@r{}@{} was {meaning:?} and is {data:?}", point.1, point.0),
            );
            let is_by_revision = self.facts.timelines_by_revision.contains(&point.0);
            let is_old = self.has_old_objects() && !self.facts.is_proved_lost(&meaning, data);
            self.excuse(verdict, &[(is_by_revision, NO_POSITION), (is_old, OLD_WRITER)])?;
        }
        Ok(restored)
    }

    // Invariant 2.

    fn listed_ranges(&self) -> Vec<(TimelineId, RestorableRange)> {
        let ranges = self.world.store.decide(|cache| {
            UncachedObjects::collect_all(Timeline::load_all(cache, None)?.iter().map(|timeline| {
                let ranges = restorable_ranges(cache, timeline, ALL_REVISIONS)?;
                Ok(ranges.into_iter().map(|range| (timeline.id, range)).collect::<Vec<_>>())
            }))
        });
        ranges.concat()
    }

    /// Checks the ranges that have changed, or else all. The others take turns, as do the revisions
    /// within a range.
    fn check_listing(&mut self, checks_all: bool) -> Judgment {
        let ranges = self.listed_ranges();
        let earlier = std::mem::replace(&mut self.listed, ranges.clone());
        let turn = self.world.store.version;
        for (index, listed @ (timeline, range)) in (turn..).zip(&ranges) {
            if !checks_all && index % 4 != 0 && earlier.contains(listed) {
                continue;
            }
            let first = range.base.revision().0;
            let between = Revision(first + turn.cast_signed() % (range.last.0 - first).max(1));
            let mut last = None;
            for revision in [between, range.last] {
                match self.check_pinned((*timeline, revision))? {
                    Ok(data) => last = Some(data),
                    Err(why) => {
                        let verdict =
                            require(why.is_empty(), "2: every listed point has a plan", || {
                                format!("@r{revision}@{timeline} of {range:?}: {why}")
                            });
                        let is_by_revision = self.facts.timelines_by_revision.contains(timeline);
                        let is_foreign =
                            is_foreign_to_expired(&self.world.store, *timeline, range.base);
                        let is_late = is_in_late_end(&self.world.store, (*timeline, revision));
                        let excuses = [
                            (is_by_revision, NO_POSITION),
                            (is_foreign, UNCOMPARED_BASE),
                            (is_late, LATE_END),
                        ];
                        self.excuse(verdict, &excuses)?;
                        last = None;
                    }
                }
            }

            let is_shown_twice = ranges.iter().any(|(other_history, other)| {
                (other_history, other) != (timeline, range)
                    && (other.base.time()..=other.until).contains(&range.until)
                    && other.last != range.last
            });
            if let Some(last) = last.filter(|_| range.last_at.is_some()) {
                self.check_time((*timeline, range), &last, is_shown_twice)?;
            }
        }
        Ok(())
    }

    fn check_time(
        &mut self,
        (timeline, range): (TimelineId, &RestorableRange),
        last: &Data,
        is_shown_twice: bool,
    ) -> Judgment {
        // A time cannot choose between two clusters that ran at once, or that seem to have.
        let is_ambiguous = is_shown_twice || self.facts.has_split || self.facts.has_wrong_clock;
        let scope =
            if is_ambiguous { SearchScope::Timeline(timeline) } else { SearchScope::Cluster(None) };
        let name = PointName::At(range.until);
        let selected = self.existed(restore_point(&self.world.store, name, scope))?;
        let selected = selected.map(|restored| restored.data);

        let holds = selected.as_ref().map_or_else(String::is_empty, |data| data == last);
        let verdict = require(holds, "2: a listed time selects the revision shown with it", || {
            format!("{name} gives {selected:?}, but {timeline} shows {range:?}")
        });
        let is_ended_by_old_version = self
            .world
            .store
            .snapshots()
            .any(|it| it.host.is_old && it.manifest.id.time() == range.until);
        let is_unseen = selected.is_ok_and(|data| {
            data.revision() == range.last && !self.facts.is_proved_lost(last, &data)
        });
        let excuses = [
            (self.facts.timelines_by_revision.contains(&timeline), NO_POSITION),
            (is_ended_by_old_version, OLD_WRITER),
            (is_unseen, UNSEEN_BREAK),
            (is_foreign_to_expired(&self.world.store, timeline, range.base), UNCOMPARED_BASE),
        ];
        self.excuse(verdict, &excuses)
    }

    // Invariant 3.

    /// Returns the names of the ends of all timelines, forks and snapshots, with their states.
    fn restorable_points(&self) -> Vec<(String, Data)> {
        let store = &self.world.store;
        let mut names: Vec<_> = store.snapshots().map(|it| it.manifest.id.to_string()).collect();
        for timeline in store.records().keys() {
            let segments = store.segments_of(*timeline);
            let is_end =
                |last| !segments.iter().any(|it| it.before() <= last && last < it.header.last);
            let ends = segments.iter().map(|it| it.header.last).filter(|last| is_end(*last));
            names.extend(ends.map(|last| SnapshotName::in_timeline(last, *timeline).to_string()));
        }
        let restore = |name: String| Some((name.clone(), restore_printed(store, &name).ok()?.data));
        names.into_iter().filter_map(restore).collect()
    }

    fn check_kept(&mut self, before: &[(String, Data)], step: Step) -> Judgment {
        let after = self.restorable_points();
        let store = &self.world.store;
        let newest = store.snapshots().max_by_key(|it| it.stored_at).map(|it| &it.etcd.data);
        for (name, data) in before {
            if after.iter().any(|(_, remaining)| remaining.includes(data)) {
                continue;
            }
            let remaining = || after.iter().map(|(_, remaining)| remaining).chain(newest);
            let is_lost = self.facts.is_proved_lost_by_all(data, remaining);
            let is_serving = self.facts.serving() == Some(data);
            let fork = name.parse().ok().and_then(|name: SnapshotName| name.timeline());
            let fork = fork.filter(|id| id.is_fork()).and_then(|id| store.records().get(&id));
            let may_be_duplicate =
                fork.and_then(|it| it.after.as_ref()).is_some_and(|it| !it.apart);
            // A snapshot is subject only to the `--keep-*` rules.
            let is_retained = name.starts_with('@')
                && step != Step::CopyRecent
                && data.written_at().is_some_and(|at| store.now - at < KEEP);
            let describe = || format!("{name}, which was {data:?}, is gone");
            require(!is_retained, "3: the retention period is kept", describe)?;
            let may_expire = step != Step::Copy && !is_serving && (!is_lost || may_be_duplicate);
            require(may_expire, "3: every end is kept", describe)?;
        }

        for (point, data) in self.meanings.clone() {
            // A snapshot without changes is subject only to the `--keep-*` rules.
            let store = &self.world.store;
            let is_change =
                store.records().get(&point.0).is_some_and(|it| it.base.revision() < point.1);
            let is_recent = is_change && data.written_at().is_some_and(|at| store.now - at < KEEP);
            let restored = self.check_pinned(point)?;
            let is_kept = restored.as_ref().err().is_none_or(String::is_empty);
            // `--since` leaves out the base of the first changes after that time.
            if !is_kept && step == Step::CopyRecent {
                self.meanings.remove(&point);
                continue;
            }
            let verdict = require(is_kept || !is_recent, "3: the retention period is kept", || {
                format!("@r{}@{}: {restored:?}", point.1, point.0)
            });
            self.excuse(verdict, &[(self.has_unranked_rivals(point.0), NO_POSITION)])?;
        }
        Ok(())
    }

    /// Checks that nothing is left of the serving run before its last snapshot that has expired.
    fn check_freed(&self, keep_last: u32) -> Judgment {
        let (store, facts) = (&self.world.store, &self.facts);
        let Some(newest) = store.snapshots().max_by_key(|it| it.stored_at) else { return Ok(()) };
        if facts.has_split || facts.has_wrong_clock || !store.holds.is_empty() {
            return Ok(());
        }

        let run = newest.etcd.run;
        let mut own = store.snapshots().filter(|it| it.etcd.run == run);
        let has_expired = |it: &&Snapshot| newest.stored_at - it.stored_at > KEEP;
        let Some(expired) = own.clone().find(has_expired) else { return Ok(()) };
        let is_useless = |revision| revision < expired.etcd.revision();
        let has_no_other_run = |timeline| {
            let first = store.records().get(&timeline).and_then(|it| store.snapshot(&it.base));
            first.is_none_or(|it| it.etcd.run == run)
                && store.segments_of(timeline).iter().all(|it| it.run == run)
        };
        // An earlier timeline expires as a whole, once an expired snapshot has passed its end.
        let overtakes_next = |timeline| {
            store.timelines().any(|next| next > timeline)
                && store
                    .segments_of(timeline)
                    .iter()
                    .any(|it| it.header.last > expired.etcd.revision())
        };

        let rule = "3: expired objects are deleted";
        let mut segments = store.segments().filter(|it| !it.header.timeline.is_fork());
        let left = segments.find(|it| {
            let timeline = it.header.timeline;
            is_useless(it.header.last) && has_no_other_run(timeline) && !overtakes_next(timeline)
        });
        require(left.is_none(), rule, || format!("{:?} is left", left.map(Segment::key)))?;

        // A snapshot may be the base of a kept segment, or the end of a timeline or lineage.
        let is_base = |snapshot: &Snapshot| {
            let range = |it: &Segment| it.before()..=it.header.last;
            let revision = snapshot.etcd.revision();
            store.segments().any(|it| range(it).contains(&revision))
                || store.timelines().any(|it| store.first_revision(it) == revision)
                || facts.furthest.range(..run).any(|(_, end)| end.includes(&snapshot.etcd.data))
        };
        let precedes_other_secret = |snapshot: &Snapshot| {
            let later = store.snapshots().filter(|it| it.manifest.id > snapshot.manifest.id);
            let next = later.min_by_key(|it| it.manifest.id);
            let secret = snapshot.secret.map(|it| it.id);
            secret.is_some() && next.is_some_and(|next| next.secret.map(|it| it.id) != secret)
        };
        own.by_ref().take(keep_last as usize).for_each(drop);
        let left = own.find(|it| {
            is_useless(it.etcd.revision()) && !is_base(it) && !precedes_other_secret(it)
        });
        require(left.is_none(), rule, || format!("{:?} is left", left.map(|it| it.manifest.id)))
    }

    // Invariant 4.

    /// Checks that the first snapshot after an accident raises an alarm if its save saw a loss.
    fn check_alarm_is_raised(&mut self) -> Judgment {
        let (store, facts, etcd) = (&self.world.store, &self.facts, &self.world.sides[0]);
        let Some(first) = store.snapshots().find(|it| it.etcd.run == etcd.run) else {
            return Ok(());
        };
        let is_lost = |end: &Data| facts.is_proved_lost(end, &first.etcd.data);
        let Some(end) = self.end_before_accident.take().filter(is_lost) else { return Ok(()) };

        let alarms = alarms(store).into_iter().map(|loss| loss.pinned_name());
        let names: Vec<_> = alarms.chain(fork_alarms(store)).collect();
        // A new cluster that is not behind is a replacement, and only clocks order two sides.
        let is_replacement = first.etcd.revision() >= end.revision()
            && store.snapshots().any(|it| it.etcd.id != first.etcd.id);
        let is_raised =
            !names.is_empty() || is_replacement || facts.has_split || facts.has_wrong_clock;
        let verdict =
            require(is_raised, "4: a loss raises an alarm", || format!("{end:?} is lost"));
        let is_ambiguous = store.latest(&SnapshotName::latest()).is_err();
        let excuses = [
            (self.has_old_objects(), OLD_WRITER),
            (is_ambiguous, RETURNED_ID),
            (!first.unknown_secrets.is_empty(), UNKNOWN_SECRET),
        ];
        self.excuse(verdict, &excuses)
    }

    fn check_alarms(&mut self, now: Option<&Restored>) -> Judgment {
        let store = &self.world.store;
        let Ok(latest) = store.latest(&SnapshotName::latest()) else { return Ok(()) };
        let Snapshot { etcd: latest, host, .. } = store.snapshot(&latest).unwrap();
        let (latest, is_old) = (latest.clone(), host.is_old);
        let names = |losses: Vec<Loss>| losses.iter().map(Loss::pinned_name).collect::<Vec<_>>();
        let proved = names(alarms(store).into_iter().filter(|loss| loss.is_proved).collect());
        let (listed, alarms) = (names(listed_alarms(store)), names(alarms(store)));
        let forks = fork_alarms(store);

        let is_sequential = !self.facts.has_split && !self.facts.has_wrong_clock;
        let plan = now.and_then(|now| now.plan.as_ref()).filter(|plan| {
            is_sequential && store.snapshot(&plan.base).is_some_and(|it| it.etcd.run == latest.run)
        });
        let set_back = plan.map(|plan| plan.set_back);
        let agree = listed == alarms && set_back.is_none_or(|it| it.is_none() == alarms.is_empty());
        let verdict = require(agree, "4: all commands agree on the breaks", || {
            format!("a listing reports {listed:?}, latest {alarms:?}, and now {set_back:?}")
        });
        let is_misdated = has_misdated_snapshot(store);
        self.excuse(verdict, &[(is_old, OLD_WRITER), (is_misdated, MISDATED_SNAPSHOT)])?;

        let serving = self.facts.serving().unwrap_or(&latest.data).clone();
        for name in alarms.into_iter().chain(forks) {
            let point =
                name.parse().ok().and_then(|it: SnapshotName| it.timeline().zip(it.revision()));
            let timeline = point.map(|(timeline, _)| timeline);
            let is_by_revision =
                timeline.is_some_and(|it| self.facts.timelines_by_revision.contains(&it));
            let advised = match self.existed(restore_printed(&self.world.store, &name))? {
                Ok(advised) => advised.data,
                Err(why) => {
                    let verdict =
                        require(why.is_empty(), "4: advice works", || format!("{name}: {why}"));
                    let is_late = point.is_some_and(|it| is_in_late_end(&self.world.store, it));
                    self.excuse(verdict, &[(is_by_revision, NO_POSITION), (is_late, LATE_END)])?;
                    continue;
                }
            };
            let rule = "4: an alarm names only lost data";
            // An alarm may call a loss possible, unless a save could have ruled it out.
            let is_undecided =
                !proved.contains(&name) && !self.facts.is_proved_contained(&name, latest.run);
            let verdict = require(is_undecided || !serving.includes(&advised), rule, || {
                format!("{name} is {advised:?}, which {serving:?} includes")
            });
            let store = &self.world.store;
            let excuses = [
                (is_old, OLD_WRITER),
                (has_misdated_snapshot(store), MISDATED_SNAPSHOT),
                (timeline.is_some_and(|it| self.has_unranked_rivals(it)), NO_POSITION),
                (self.facts.has_unknown_secret, UNKNOWN_SECRET),
            ];
            self.excuse(verdict, &excuses)?;
        }
        Ok(())
    }

    // Invariant 5.

    fn reported_states(&self) -> BTreeMap<(TimelineId, Revision), Data> {
        let restore = |it: &_| Some((*it, restore_pinned(&self.world.store, *it).ok()?.data));
        self.reported.iter().filter_map(restore).collect()
    }

    fn check_reported(&mut self, before: &BTreeMap<(TimelineId, Revision), Data>) -> Judgment {
        before.iter().try_for_each(|(point @ (timeline, revision), data)| {
            let after = restore_pinned(&self.world.store, *point).map(|it| it.data);
            let verdict = require(
                after.as_ref().ok() == Some(data),
                "5: a late upload loses nothing",
                || format!("@r{revision}@{timeline} was {data:?} and is {after:?}"),
            );
            self.excuse(verdict, &[(self.has_unranked_rivals(*timeline), NO_POSITION)])
        })
    }
}

/// Returns `true` if `timeline` has expired changes, the snapshot `base` is of another history, and
/// no save has found that.
fn is_foreign_to_expired(store: &Store, timeline: TimelineId, base: SnapshotId) -> bool {
    let Some(base) = store.snapshot(&base) else { return false };
    let is_lacked =
        |it: &TimelineCheck| it.timeline == timeline && it.answer == TimelineAnswer::Lacks;
    let segments = store.segments_of(timeline);
    let mut written = segments.iter().filter_map(|it| it.end.written_at());
    !base.state.timeline_checks.iter().any(is_lacked)
        && segments.iter().all(|it| !it.end.includes(&base.etcd.data))
        && written.any(|at| store.now - at >= KEEP)
}

/// Returns `true` if only a late segment of another history has the revision of `point`.
fn is_in_late_end(store: &Store, (timeline, revision): (TimelineId, Revision)) -> bool {
    let mut containing = store.segments_of(timeline);
    containing.retain(|it| (it.header.first..=it.header.last).contains(&revision));
    !containing.is_empty()
        && containing.iter().all(|it| store.uploads.late_rivals.contains(&it.key()))
}

/// Returns `true` if no later timeline has the same cluster ID.
fn is_newest(store: &Store, timeline: TimelineId) -> bool {
    !store.timelines().any(|other| other.cluster_id == timeline.cluster_id && other > timeline)
}

fn has_misdated_snapshot(store: &Store) -> bool {
    store.snapshots().any(|snapshot| !snapshot.host.clock_error.is_zero())
}

/// Returns the losses for which `restore latest` refuses.
pub(super) fn alarms(store: &Store) -> Vec<Loss> {
    let Ok(latest) = store.latest(&SnapshotName::latest()) else { return Vec::new() };
    let manifest = &store.snapshot(&latest).unwrap().manifest;
    let mut losses = store.decide(|cache| losses_before(cache, manifest));
    losses.retain(|loss| loss.is_active);
    losses
}

/// Returns the names of the forks for which `status` warns.
pub(super) fn fork_alarms(store: &Store) -> Vec<String> {
    let forks = store.decide(|cache| {
        UncachedObjects::collect_all(store.forks().map(|id| {
            Fork::load(cache, id)?.map_or(Ok(None), |fork| describe_if_lost(cache, &fork))
        }))
    });
    let active = forks.into_iter().flatten().filter(|fork| fork.is_alarm_active(store.now));
    active.map(|fork| fork.name.to_string()).collect()
}

/// Returns the lineages as `snapshot list`, `status` and `audit` derive them, from all manifests.
pub(super) fn lineages(store: &Store) -> Lineages {
    Lineages::with_timelines(
        &store.candidates(),
        &store.states(),
        &store.decide(archived_timelines),
    )
}

fn listed_alarms(store: &Store) -> Vec<Loss> {
    let Ok(latest) = store.latest(&SnapshotName::latest()) else { return Vec::new() };
    let mut losses = lineages(store).losses_before(&latest, store.now);
    losses.retain(|loss| loss.is_active);
    losses
}
