//! Checks the invariants after each step of a history.

use std::collections::BTreeMap;

use etcdr_repository::{Lineages, Loss, SnapshotName};
use etcdr_schemas::Revision;
use etcdr_schemas::stream::HistoryId;

use super::etcd::Data;
use super::facts::{Facts, has_gap_or_conflict};
use super::restore::{
    Failure, Restored, restore_now, restore_pinned, restore_point, restore_printed,
};
use super::steps::Step;
use super::store::{Segment, Snapshot, Store};
use super::upkeep::KEEP;
use super::world::World;
use crate::archive::graph::ends::{archived_timelines, losses_before};
use crate::archive::graph::forks::Fork;
use crate::archive::graph::ranges::{RestorableRange, restorable_ranges};
use crate::archive::graph::timelines::Timeline;
use crate::archive::reading::forks::describe_if_lost;
use crate::archive::{MomentName, SearchScope};
use crate::setup::trust::known::{ALL_REVISIONS, UncachedObjects};

/// A broken invariant.
#[derive(Debug)]
pub(super) struct Fault {
    pub(super) rule: &'static str,
    pub(super) details: String,
}

type Verdict = Result<(), Fault>;

fn require(holds: bool, rule: &'static str, details: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(Fault { rule, details: details() }) }
}

/// A history in progress.
pub(super) struct Trial {
    pub(super) world: World,
    facts: Facts,
    /// The states that pinned names have restored.
    meanings: BTreeMap<(HistoryId, Revision), Data>,
    /// The cases in which the stored evidence cannot decide an invariant.
    pub(super) undecidable: Vec<&'static str>,
}

impl Trial {
    pub(super) fn new() -> Self {
        let (facts, meanings, undecidable) = Default::default();
        Self { world: World::new(), facts, meanings, undecidable }
    }

    pub(super) fn step(&mut self, step: Step) -> Verdict {
        let version = self.world.store.version;
        let is_upkeep = matches!(step, Step::Prune(_) | Step::Copy);
        let before = is_upkeep.then(|| self.restorable_points());
        self.world.apply(step);

        self.facts.has_split |= step == Step::Split;
        self.facts.has_old_writer |= matches!(step, Step::SwitchVersion(_));
        self.facts.has_wrong_clock |= matches!(step, Step::SetClock(_, minutes) if minutes != 0);
        if self.world.store.version == version && !is_upkeep {
            return Ok(());
        }
        self.facts.update(&self.world.store);

        let now = self.check_now()?;
        self.check_listing()?;
        if let Some(before) = before {
            self.check_kept(&before, step)?;
        }
        if let Step::Prune(keep_last) = step {
            self.check_freed(keep_last)?;
        }
        self.check_alarms(now.as_ref())
    }

    /// Returns the restored state, or the reason for a refusal. Fails if the state never existed.
    fn existed(
        &mut self,
        result: Result<Restored, Failure>,
    ) -> Result<Result<Restored, String>, Fault> {
        match result {
            Ok(restored) => Ok(Ok(restored)),
            Err(Failure::Refused(why)) => Ok(Err(why)),
            Err(Failure::Spliced(history, details)) => {
                let is_by_revision = self.facts.timelines_by_revision.contains(&history);
                require(is_by_revision, "1: every plan yields a state that existed", || details)?;
                self.undecidable.push("a join with a segment of an older version");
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
                let has_reason = facts.serving().is_none()
                    || store.timelines().any(|history| has_gap_or_conflict(store, history));
                return require(has_reason, "1: now has a plan", || why).map(|()| None);
            }
        };

        let rule = "1: now is the furthest state of its history";
        for furthest in facts.furthest.get(&now.run).into_iter().chain(facts.serving()) {
            require(now.data.includes(furthest), rule, || {
                format!("now is {:?}, but the repository has {furthest:?}", now.data)
            })?;
        }
        Ok(Some(now))
    }

    /// Restores a pinned name, which must mean the same state as before.
    fn check_pinned(
        &mut self,
        point: (HistoryId, Revision),
    ) -> Result<Result<Data, String>, Fault> {
        let restored = self.existed(restore_pinned(&self.world.store, point))?;
        let restored = restored.map(|restored| restored.data);
        if let Ok(data) = &restored {
            let meaning = self.meanings.entry(point).or_insert_with(|| data.clone());
            require(meaning == data, "1: a pinned name keeps its meaning", || {
                format!("@r{}@{} was {meaning:?} and is {data:?}", point.1, point.0)
            })?;
        }
        Ok(restored)
    }

    // Invariant 2.

    fn listed_ranges(&self) -> Vec<(HistoryId, RestorableRange)> {
        let ranges = self.world.store.decide(|cache| {
            UncachedObjects::collect_all(Timeline::load_all(cache, None)?.iter().map(|timeline| {
                let ranges = restorable_ranges(cache, timeline, ALL_REVISIONS)?;
                Ok(ranges.into_iter().map(|range| (timeline.id, range)).collect::<Vec<_>>())
            }))
        });
        ranges.concat()
    }

    fn check_listing(&mut self) -> Verdict {
        let ranges = self.listed_ranges();
        for (history, range) in &ranges {
            // The revisions in between take turns.
            let first = range.base.revision().0;
            let turn = i64::try_from(self.world.store.version).unwrap();
            let between = Revision(first + turn % (range.last.0 - first).max(1));
            let mut last = None;
            for revision in [between, range.last] {
                match self.check_pinned((*history, revision))? {
                    Ok(data) => last = Some(data),
                    Err(why) => {
                        require(why.is_empty(), "2: every listed point has a plan", || {
                            format!("@r{revision}@{history} of {range:?}: {why}")
                        })?;
                        last = None;
                    }
                }
            }

            let is_shown_twice = ranges.iter().any(|(other_history, other)| {
                (other_history, other) != (history, range)
                    && (other.base.time()..=other.until).contains(&range.until)
                    && other.last != range.last
            });
            if let Some(last) = last.filter(|_| range.last_at.is_some()) {
                self.check_time((*history, range), &last, is_shown_twice)?;
            }
        }
        Ok(())
    }

    fn check_time(
        &mut self,
        (history, range): (HistoryId, &RestorableRange),
        last: &Data,
        is_shown_twice: bool,
    ) -> Verdict {
        // A time cannot choose between two clusters that ran at once, or that seem to have.
        let is_ambiguous = is_shown_twice || self.facts.has_split || self.facts.has_wrong_clock;
        let scope =
            if is_ambiguous { SearchScope::Timeline(history) } else { SearchScope::Cluster(None) };
        let name = MomentName::At(range.until);
        let selected = self.existed(restore_point(&self.world.store, name, scope))?;
        let selected = selected.map(|restored| restored.data);

        let holds = selected.as_ref().map_or_else(String::is_empty, |data| data == last);
        require(holds, "2: a listed time selects the revision shown with it", || {
            format!("{name} gives {selected:?}, but {history} shows {range:?}")
        })
    }

    // Invariant 3.

    /// Returns the names of the ends of all timelines, forks and snapshots, with their states.
    fn restorable_points(&self) -> Vec<(String, Data)> {
        let store = &self.world.store;
        let mut names: Vec<_> = store.snapshots().map(|it| it.manifest.id.to_string()).collect();
        for history in store.records().keys() {
            let segments = store.segments_of(*history);
            let is_end =
                |last| !segments.iter().any(|it| it.before() <= last && last < it.head.last);
            let ends = segments.iter().map(|it| it.head.last).filter(|last| is_end(*last));
            names.extend(ends.map(|last| SnapshotName::in_timeline(last, *history).to_string()));
        }
        let restore = |name: String| Some((name.clone(), restore_printed(store, &name).ok()?.data));
        names.into_iter().filter_map(restore).collect()
    }

    fn check_kept(&mut self, before: &[(String, Data)], step: Step) -> Verdict {
        let after = self.restorable_points();
        let store = &self.world.store;
        let newest = store.snapshots().max_by_key(|it| it.stored_at).map(|it| &it.etcd.data);
        for (name, data) in before {
            if after.iter().any(|(_, remaining)| remaining.includes(data)) {
                continue;
            }
            let is_lost = newest.is_some_and(|newest| self.facts.is_proved_lost(data, newest));
            let is_serving = self.facts.serving() == Some(data);
            require(step != Step::Copy && !is_lost && !is_serving, "3: every end is kept", || {
                format!("{name}, which was {data:?}, is gone")
            })?;
            self.undecidable.push("an end that no save could compare with the cluster");
        }

        for (point, data) in self.meanings.clone() {
            let is_recent = data.written_at().is_some_and(|at| self.world.store.now - at < KEEP);
            let restored = self.check_pinned(point)?;
            if restored.is_err() {
                self.meanings.retain(|other, _| *other != point || !is_recent);
            }
            let is_kept = restored.as_ref().err().is_none_or(String::is_empty);
            require(is_kept || !is_recent, "3: the retention period is kept", || {
                format!("@r{}@{}: {restored:?}", point.1, point.0)
            })?;
        }
        Ok(())
    }

    /// Checks that nothing is left of the serving run before its last snapshot that has expired.
    fn check_freed(&self, keep_last: u32) -> Verdict {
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
        let has_no_other_run = |history| store.segments_of(history).iter().all(|it| it.run == run);

        let rule = "3: expired objects are deleted";
        let mut segments = store.segments().filter(|it| !it.head.history.is_fork());
        let left =
            segments.find(|it| is_useless(it.head.last) && has_no_other_run(it.head.history));
        require(left.is_none(), rule, || format!("{:?} is left", left.map(Segment::key)))?;

        // A segment that is kept may start before the snapshot that has expired.
        let is_base = |snapshot: &Snapshot| {
            let range = |it: &Segment| it.before()..=it.head.last;
            store.segments().any(|it| range(it).contains(&snapshot.etcd.revision()))
        };
        own.by_ref().take(keep_last as usize).for_each(drop);
        let left = own.find(|it| is_useless(it.etcd.revision()) && !is_base(it));
        require(left.is_none(), rule, || format!("{:?} is left", left.map(|it| it.manifest.id)))
    }

    // Invariant 4.

    fn check_alarms(&mut self, now: Option<&Restored>) -> Verdict {
        let store = &self.world.store;
        let Ok(latest) = store.latest(&SnapshotName::latest()) else { return Ok(()) };
        let latest = store.snapshot(&latest).unwrap();
        let (listed, alarms) = (listed_alarms(store), alarms(store));

        let names = |losses: &[Loss]| losses.iter().map(Loss::pinned_name).collect::<Vec<_>>();
        let rule = "4: all commands agree on the breaks";
        require(names(&listed) == names(&alarms), rule, || {
            format!("a listing reports {listed:?}, and a restore {alarms:?}")
        })?;
        let plan = now.and_then(|now| now.plan.as_ref().filter(|_| now.run == latest.etcd.run));
        if let Some(plan) = plan.filter(|_| !self.facts.has_split && !self.facts.has_wrong_clock) {
            require(plan.set_back.is_some() != alarms.is_empty(), rule, || {
                format!("now reports {:?}, and latest {alarms:?}", plan.set_back)
            })?;
        }

        let serving = self.facts.serving().unwrap_or(&latest.etcd.data).clone();
        let is_comparable = !self.facts.has_old_writer
            && store.snapshots().all(|snapshot| snapshot.etcd.compacted.0 == 0);
        for name in names(&alarms).into_iter().chain(fork_alarms(store)) {
            let advised = self.existed(restore_printed(&self.world.store, &name))?;
            let advised = advised.map(|restored| restored.data);
            require(
                advised.as_ref().err().is_none_or(String::is_empty),
                "4: advice works",
                || format!("{name}: {advised:?}"),
            )?;

            if advised.as_ref().is_ok_and(|advised| serving.includes(advised)) {
                require(!is_comparable, "4: an alarm names only lost data", || {
                    format!("{name} is {advised:?}, which {serving:?} includes")
                })?;
                self.undecidable
                    .push("a break after which no save could prove that nothing is lost");
            }
        }
        Ok(())
    }
}

/// Returns the losses for which `restore latest` warns.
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
