//! Tables of snapshot sequences, and the lineages and alarms that follow from them.

use chrono::TimeDelta;
use etcdr_schemas::lineage::{Fingerprint, LineageRecord, RecordRange};
use etcdr_schemas::{ClusterId, RaftIndex, Revision};

use super::*;
use crate::newest::SnapshotTime;
use crate::{ChecksumKeys, SigningKey, sign};

mod archive;

fn minute(minute: i64) -> DateTime<Utc> {
    DateTime::from_timestamp(1_800_000_000 + minute * 60, 0).unwrap()
}

/// A snapshot's minute, etcd cluster, revision and raft index.
type Counters = (i64, u64, i64, u64);

/// A repository that is filled as saves would fill it.
#[derive(Default, Clone)]
struct Snapshots {
    candidates: Vec<Candidate>,
    states: SnapshotStates,
}

impl Snapshots {
    fn add(&mut self, counters: Counters, record: impl Fn(&State) -> Option<LineageRecord>) {
        let (at, cluster, revision, index) = counters;
        let id = SnapshotId::new(minute(at), Revision(revision), 0);
        let mut state = State::new(Some(ClusterId(cluster)), id.revision(), Some(RaftIndex(index)));
        state.snapshot = Some((id, None));
        state.snapshot = Some((id, record(&state)));
        self.candidates.push(Candidate {
            id,
            taken: SnapshotTime::At(id.time()),
            cluster_id: state.cluster_id,
            imported: false,
            lineage: state.record().map(Into::into),
            stored_size: 1,
            proof: VerificationStatus::ReadBack,
        });
        self.states.insert_state(id, state, false);
    }

    /// Adds a snapshot as an older version would have.
    fn add_unrecorded(&mut self, counters: Counters) {
        self.add(counters, |_| None);
    }

    /// Adds a snapshot whose save saw the first `seen` snapshots.
    fn save_seeing(&mut self, seen: usize, counters: Counters) {
        let earlier = self.candidates[..seen].iter().rev();
        let earlier = earlier.map(|candidate| self.states.get(&candidate.id).unwrap().clone());
        let predecessors = Predecessors::from_states(earlier, Some(ClusterId(counters.1)));
        self.add(counters, |state| {
            let (id, _) = state.snapshot.as_ref()?;
            Some(predecessors.assign(*id, &state.clone().current(), Fingerprint::default()))
        });
    }

    fn save(&mut self, counters: Counters) {
        self.save_seeing(self.candidates.len(), counters);
    }

    /// Adds a snapshot that has the given number of keys without a lease.
    fn save_with_keys(&mut self, counters: Counters, keys: u64) {
        let earlier = self.candidates.iter().rev();
        let earlier = earlier.map(|candidate| self.states.get(&candidate.id).unwrap().clone());
        let predecessors = Predecessors::from_states(earlier, Some(ClusterId(counters.1)));
        let fingerprint = Fingerprint { unleased_keys: Some(keys), ..Fingerprint::default() };
        self.add(counters, |state| {
            let (id, _) = state.snapshot.as_ref()?;
            Some(predecessors.assign(*id, &state.clone().current(), fingerprint.clone()))
        });
        let id = self.candidates.last().unwrap().id;
        self.states.snapshots.get_mut(&id).unwrap().0.fingerprint = fingerprint;
    }

    fn lineages(&self) -> Lineages {
        Lineages::new(&self.candidates, &self.states)
    }

    /// Returns the revisions of the snapshots that end a lineage.
    fn ends(&self) -> Vec<i64> {
        self.lineages().last_snapshots().iter().map(|id| id.revision().0).collect()
    }

    /// Returns the revision that the alarm for the last snapshot points to, if it is active.
    fn alarm(&self, minutes_later: i64) -> Option<i64> {
        let newest = self.candidates.last().unwrap().id;
        let now = newest.time() + TimeDelta::minutes(minutes_later);
        let loss = self.lineages().loss_before(&newest, now).filter(|loss| loss.is_active);
        loss.map(|loss| loss.last.revision().0)
    }
}

#[test]
fn breaks_end_lineages_and_losses_raise_the_alarm() {
    const BUMPED: i64 = 1_000_000_100;
    // The snapshots after one at revision 100, the revisions that end a lineage, and the alarm if
    // the saves recorded their lineages and if they did not.
    type Case = (&'static str, &'static [Counters], &'static [i64], Option<i64>, Option<i64>);
    let cases: [Case; 9] = [
        ("writes", &[(60, 1, 150, 260)], &[], None, None),
        ("reset", &[(60, 1, 1, 4), (120, 1, 5, 9)], &[100], Some(100), Some(100)),
        ("reset, overtaken", &[(60, 1, 1, 4), (120, 1, 150, 155)], &[100], Some(100), None),
        ("overtaken at once", &[(60, 1, 150, 155)], &[100], Some(100), None),
        (
            "reset twice",
            &[(60, 1, 1, 4), (70, 1, 9, 14), (80, 1, 1, 4)],
            &[100, 9],
            Some(100),
            Some(100),
        ),
        ("restored", &[(60, 2, BUMPED, 4)], &[100], None, None),
        ("bumped rollback", &[(60, 1, BUMPED, 4)], &[100], Some(100), None),
        (
            "reset, then restored",
            &[(60, 1, 1, 4), (70, 1, 9, 14), (80, 1, BUMPED, 4)],
            &[100, 9],
            None,
            None,
        ),
        ("two live clusters", &[(60, 2, 9, 14), (70, 1, 150, 260)], &[9, 150], None, None),
    ];
    for (name, later, ends, alarm, alarm_after_upgrade) in cases {
        let (mut recorded, mut unrecorded) = (Snapshots::default(), Snapshots::default());
        for counters in [(0, 1, 100, 200)].iter().chain(later) {
            recorded.save(*counters);
            unrecorded.add_unrecorded(*counters);
        }
        assert_eq!((&*recorded.ends(), recorded.alarm(0)), (ends, alarm), "{name}");
        let found = (&*unrecorded.ends(), unrecorded.alarm(0));
        assert_eq!(found, (ends, alarm_after_upgrade), "{name}, by an older version");
    }
}

#[test]
fn alarm_over_an_empty_start_lasts_until_the_cluster_has_had_a_write() {
    for (last_revision, expected) in [(1, Some(100)), (2, None)] {
        let mut snapshots = Snapshots::default();
        snapshots.save((0, 1, 100, 200));
        for hour in 1..=100 {
            snapshots.save((hour * 60, 1, 1, 4));
        }
        snapshots.save((101 * 60, 1, last_revision, 5));
        assert_eq!(snapshots.alarm(365 * 24 * 60), expected, "at revision {last_revision}");
    }
}

#[test]
fn rules_apply_to_each_side_that_is_backed_up_beside_another() {
    use etcdr_schemas::config::Retention;

    use crate::retention::{Policy, decide};

    // The revisions of two clusters with one ID, or of one cluster that was reset, and the kept.
    let cases: [(&[i64], &[i64]); 2] = [
        (&[100, 10, 110, 20, 120, 30], &[30, 120, 20, 110]),
        (&[100, 110, 10, 20, 30], &[30, 20, 110]),
    ];
    for (revisions, expected) in cases {
        let mut snapshots = Snapshots::default();
        for (hour, revision) in (0..).zip(revisions) {
            let side = u32::from(*revision < 100);
            let name = SnapshotId::new(minute(i64::from(side) * 60), Revision(1), side);
            let earlier = snapshots.candidates.first().map(|first| first.id);
            snapshots.add((hour * 60, 1, *revision, revision.cast_unsigned()), |state| {
                let mut record = LineageRecord::first(name, Fingerprint::default());
                let first = State::new(state.cluster_id, Revision(100), None);
                let verdict = relate(&first, &state.clone().current());
                let lineage = LineageId::starting_at(SnapshotId::new(minute(0), Revision(1), 0));
                record.checks.extend(earlier.map(|id| Check::new(id, Some(lineage), verdict)));
                Some(record)
            });
        }

        let retention = Retention { keep_last: Some(2), ..Retention::default() };
        let policy = Policy::new(&retention).unwrap().with_lineages(&snapshots.lineages());
        let mut verdicts = decide(&policy, &snapshots.candidates, &BTreeMap::new());
        verdicts.retain(crate::retention::RetentionVerdict::keeps);
        let kept: Vec<_> = verdicts.iter().map(|kept| kept.candidate.id.revision().0).collect();
        assert_eq!(kept, expected, "{revisions:?}");
    }
}

#[test]
fn suspect_snapshot_with_the_last_writes_of_a_lineage_is_its_highest() {
    let mut snapshots = Snapshots::default();
    snapshots.save((0, 1, 100, 200));
    snapshots.add_unrecorded((10, 1, 108, 210));
    snapshots.candidates[1].proof = VerificationStatus::Suspect;
    let highest = snapshots.lineages().highest_snapshots();
    assert_eq!(highest, BTreeSet::from([snapshots.candidates[1].id]));
}

#[test]
fn reset_after_a_restore_points_to_the_restored_cluster() {
    const BUMPED: i64 = 1_000_000_100;
    // The snapshots between one at revision 100 and the restore, and the revision after the reset.
    let cases: [(&[Counters], i64); 4] =
        [(&[], 1), (&[(60, 1, 1, 4)], 1), (&[(60, 1, 1, 4)], 5), (&[(60, 1, 9, 14)], 5)];
    for (between, revision) in cases {
        let mut snapshots = Snapshots::default();
        let restored = [(120, 2, BUMPED, 4), (180, 2, BUMPED + 50, 60)];
        for counters in [(0, 1, 100, 200)].iter().chain(between).chain(&restored) {
            snapshots.save(*counters);
        }
        let live = State::new(Some(ClusterId(1)), Revision(revision), None).current();
        let live_loss = snapshots.lineages().loss_before_live(&live, minute(200));
        assert_eq!(live_loss.map(|loss| loss.last.revision().0), Some(BUMPED + 50), "{between:?}");

        for at in [240, 300] {
            snapshots.save((at, 1, revision, 9));
            assert_eq!(snapshots.alarm(0), Some(BUMPED + 50), "{between:?}");
            assert_eq!(snapshots.lineages().breaks().len(), between.len() + 2, "{between:?}");
        }
    }
}

#[test]
fn alarm_clears_after_a_day_or_32_snapshots_even_if_they_were_pruned() {
    let mut overtaken = Snapshots::default();
    [(0, 1, 100, 200), (60, 1, 150, 155)].into_iter().for_each(|counters| overtaken.save(counters));
    assert_eq!((overtaken.alarm(1400), overtaken.alarm(1500)), (Some(100), None));

    let mut behind = Snapshots::default();
    behind.save((0, 1, 100, 200));
    for number in 1..=33 {
        behind.save((60 * number, 1, 2, 5));
        behind.candidates.drain(1..behind.candidates.len() - 1);
        assert_eq!(behind.alarm(10_000), (number <= 32).then_some(100), "snapshot {number}");
        assert_eq!(behind.lineages().breaks().len(), 1, "the mark stays");
    }
}

#[test]
fn two_names_for_one_history_are_one_lineage() {
    // Two agents save at the same time after a reset.
    let mut snapshots = Snapshots::default();
    snapshots.save((0, 1, 100, 200));
    snapshots.save_seeing(1, (60, 1, 2, 5));
    snapshots.save_seeing(1, (61, 1, 3, 6));
    snapshots.save((120, 1, 9, 12));
    assert_eq!((snapshots.ends(), snapshots.alarm(0)), (vec![100], Some(100)));
    assert_eq!(snapshots.lineages().breaks().len(), 1);

    // A snapshot is saved in an empty repository during a failover, and is copied back.
    snapshots.save_seeing(0, (180, 1, 20, 23));
    snapshots.save((240, 1, 30, 33));
    assert_eq!((snapshots.ends(), snapshots.alarm(0)), (vec![100], Some(100)));
}

/// Returns the state that a save stores. Each of `ranges` starts at the first revision, and is
/// given as its last revision and the sum of its records. The last one is the snapshot's own.
fn save_with_records(earlier: &[&State], at: i64, ranges: &[(i64, u64)]) -> State {
    let to_range = |&(last, sum): &(i64, u64)| {
        RecordRange::new((Revision::FIRST, Revision(last)), false, (1, sum))
    };
    let id = SnapshotId::new(minute(at), Revision(ranges.last().unwrap().0), 0);
    let mut state = State::new(Some(ClusterId(1)), id.revision(), None).current();
    state.fingerprint.ranges = ranges.iter().map(to_range).collect();

    let predecessors =
        Predecessors::from_states(earlier.iter().copied().cloned(), state.cluster_id);
    state.snapshot = Some((id, Some(predecessors.assign(id, &state, Fingerprint::default()))));
    state.fingerprint.ranges.drain(..ranges.len() - 1);
    state
}

#[test]
fn save_after_a_failover_names_the_snapshot_whose_data_is_lost() {
    let first = save_with_records(&[], 0, &[(50, 1)]);
    let dated_in_future = save_with_records(&[], 900, &[(50, 1)]);
    // A save in an empty repository gives the history a second name.
    let failover = save_with_records(&[], 60, &[(60, 2)]);
    let later = save_with_records(&[&failover, &first], 120, &[(50, 1), (60, 2), (100, 3)]);

    type Case<'a> = (&'a str, [&'a State; 2], &'a [(i64, u64)], Option<i64>);
    let cases: [Case<'_>; 5] = [
        ("no break", [&later, &first], &[(50, 1), (100, 3), (150, 4)], None),
        ("rollback past both names", [&later, &first], &[(50, 9), (100, 9), (150, 4)], Some(100)),
        ("rollback within one name", [&later, &first], &[(50, 1), (100, 9), (150, 4)], Some(100)),
        ("reset during the failover", [&failover, &first], &[(50, 9), (60, 2), (70, 4)], Some(50)),
        (
            "and a wrong clock",
            [&failover, &dated_in_future],
            &[(50, 9), (60, 2), (70, 4)],
            Some(50),
        ),
    ];
    let found = cases.map(|(name, earlier, ranges, _)| {
        let origin = save_with_records(&earlier, 180, ranges).record().unwrap().origin;
        (name, origin.map(|origin| origin.previous.revision().0))
    });
    assert_eq!(found, cases.map(|(name, .., lost)| (name, lost)));
}

#[test]
fn wrong_clock_neither_causes_nor_hides_a_break() {
    let mut continued = Snapshots::default();
    [(0, 1, 100, 200), (-120, 1, 150, 260), (60, 1, 160, 270)]
        .into_iter()
        .for_each(|counters| continued.save(counters));
    assert_eq!((continued.ends(), continued.alarm(0)), (vec![], None));

    let mut reset = Snapshots::default();
    reset.save((0, 1, 100, 200));
    reset.save((-120, 1, 1, 4));
    reset.save((60, 1, 5, 9));
    assert_eq!((reset.ends(), reset.alarm(0)), (vec![100], Some(100)));
}

#[test]
fn suspect_and_imported_snapshots_start_no_break() {
    for is_imported in [false, true] {
        let mut snapshots = Snapshots::default();
        snapshots.add_unrecorded((0, 1, 100, 200));
        snapshots.add_unrecorded((60, 1, 5, 9));
        snapshots.candidates[1].imported = is_imported;
        snapshots.states.snapshots.get_mut(&snapshots.candidates[1].id).unwrap().1 = !is_imported;
        snapshots.add_unrecorded((120, 1, 150, 260));
        assert_eq!(snapshots.lineages().breaks(), []);
    }
}

#[test]
fn stale_hosts_are_a_split_brain_until_they_join() {
    const BUMPED: i64 = 1_000_000_100;
    const STALE: (Counters, &[u32]) = ((70, 1, 120, 230), &[1, 2, 3]);
    // The restored cluster's hosts, the later snapshots with theirs, the cluster that is known to
    // serve, and the result.
    type Case = (&'static str, &'static [u32], &'static [(Counters, &'static [u32])], u64, bool);
    let cases: [Case; 7] = [
        ("restored", &[1], &[], 2, false),
        ("the stale side serves", &[1], &[], 1, true),
        ("the stale side has saved", &[1], &[STALE], 2, true),
        ("the stale side was behind", &[1], &[((70, 1, 90, 205), &[1, 2, 3])], 2, true),
        ("one has joined", &[1], &[STALE, ((80, 2, BUMPED + 1, 9), &[1, 2])], 2, false),
        ("a clone", &[7], &[STALE], 2, false),
        ("all data was lost", &[1], &[((70, 1, 1, 4), &[1, 2, 3])], 1, false),
    ];
    for (name, hosts, later, serving, expected) in cases {
        let mut snapshots = Snapshots::default();
        let first = [((0, 1, 100, 200), STALE.1), ((60, 2, BUMPED, 4), hosts)];
        for (counters, hosts) in first.iter().chain(later) {
            snapshots.save(*counters);
            let id = snapshots.candidates.last().unwrap().id;
            snapshots.states.snapshots.get_mut(&id).unwrap().0.hosts = hosts.to_vec();
        }
        let lineages = snapshots.lineages();
        let split = lineages.split_brain(Some(ClusterId(serving)), minute(90));
        assert_eq!(split.is_some(), expected, "{name}");

        // What the stale side saved later is not a point before the restore.
        let restore = lineages.breaks().remove(0);
        assert_eq!(restore.last_snapshot.map(|id| id.revision().0), Some(100), "{name}");
    }
}

#[test]
fn resolved_split_brain_stays_resolved_after_later_restores() {
    const BUMP: i64 = 1_000_000_000;
    // Each snapshot with its hosts, and whether the clusters are interleaved afterward.
    let steps: [(Counters, &[u32], Option<bool>); 8] = [
        ((0, 1, 100, 200), &[1, 2, 3], Some(false)),
        ((10, 2, BUMP + 100, 4), &[1], Some(false)),
        ((20, 1, 120, 230), &[1, 2, 3], None),
        ((30, 2, BUMP + 110, 20), &[1], Some(true)),
        ((40, 1, 130, 250), &[1, 2, 3], Some(true)),
        ((50, 2, BUMP + 120, 40), &[1, 2, 3], Some(false)),
        ((60, 3, 2 * BUMP + 120, 4), &[1], Some(false)),
        ((70, 4, 3 * BUMP + 120, 4), &[1], Some(false)),
    ];
    let mut snapshots = Snapshots::default();
    for (counters, hosts, expected) in steps {
        snapshots.save(counters);
        let id = snapshots.candidates.last().unwrap().id;
        snapshots.states.snapshots.get_mut(&id).unwrap().0.hosts = hosts.to_vec();
        let clusters = snapshots.lineages().clusters(&snapshots.candidates);
        let is_interleaved = !clusters.interleaved.is_empty();
        assert_eq!(is_interleaved, expected.unwrap_or(is_interleaved), "{counters:?}");
    }
}

#[test]
fn restore_over_another_kubernetes_cluster_is_a_restore() {
    let state = |cluster, revision, uid| {
        let mut state = State::new(Some(ClusterId(cluster)), Revision(revision), None);
        state.fingerprint.set_kube_system_uid(uid);
        state
    };
    let (empty, restored) = (state(1, 200, "new"), state(2, 1_000_000_900, "old"));
    assert_eq!(relate(&empty, &restored).break_kind(&empty, &restored), Some(BreakKind::Restore));
}

#[test]
fn snapshot_before_another_secret_is_kept() {
    // The secret of each snapshot, where 0 is none, and the indexes of those that must be kept.
    let alternating = [1, 2].repeat(6);
    let cases: [(&[u8], &[usize]); 6] = [
        (&[1, 1, 1], &[]),
        (&[0, 0, 1, 1], &[]),
        (&[1, 1, 2, 2], &[1]),
        (&[1, 0, 0], &[0]),
        (&[1, 2, 2, 1], &[0, 2]),
        (&alternating, &[3, 4, 5, 6, 7, 8, 9, 10]),
    ];
    let signing_keys = [(); 2]
        .map(|()| SigningKey::parse(&sign::generate().unwrap().secret_file, "a key").unwrap());
    let secrets =
        signing_keys.map(|key| ChecksumKeys::new(Some(&key), &[]).secret_for_writing("", &key));
    for (used, expected) in cases {
        let mut snapshots = Snapshots::default();
        for (step, secret) in (1_u8..).zip(used) {
            snapshots.save((step.into(), 1, step.into(), step.into()));
            if let Some(index) = usize::from(*secret).checked_sub(1) {
                let id = snapshots.candidates.last().unwrap().id;
                snapshots.states.insert_secret(id, secrets[index].id());
            }
        }

        let expected: Vec<_> = expected.iter().map(|it| snapshots.candidates[*it].id).collect();
        assert_eq!(snapshots.lineages().uncompared_snapshots(), expected, "{used:?}");
    }
}

#[test]
fn alarm_over_an_empty_start_waits_for_half_of_the_keys() {
    // The keys of the second and of the 40th snapshot after 100 were lost, and whether it stays.
    for (early, late, stays) in [(1, 1, true), (49, 49, true), (1, 50, false), (50, 1, false)] {
        let mut snapshots = Snapshots::default();
        snapshots.save_with_keys((0, 1, 100, 200), 100);
        for number in 1..=40 {
            let keys = match number {
                2 => early,
                40 => late,
                _ => 1,
            };
            let revision = number * 10;
            snapshots
                .save_with_keys((number * 60, 1, revision, revision.cast_unsigned() + 4), keys);
        }
        // A reader may have only the newest manifests, and the last one before the break.
        snapshots.candidates.drain(1..8);
        assert_eq!(snapshots.alarm(7 * 24 * 60).is_some(), stays, "{early} and {late}");
    }
}

#[test]
fn acceptance_ends_the_alarm_of_its_own_loss_only() {
    let mut snapshots = Snapshots::default();
    for (counters, keys) in [((0, 1, 90, 190), 90), ((30, 1, 100, 200), 100), ((60, 1, 2, 5), 1)] {
        snapshots.save_with_keys(counters, keys);
    }
    let ids: Vec<_> = snapshots.candidates.iter().map(|candidate| candidate.id).collect();
    let copy_of_last = SnapshotId::new(ids[1].time(), ids[1].revision(), 7);

    for (accepted, stays) in
        [(ids[0], true), (ids[1], false), (copy_of_last, false), (ids[2], true)]
    {
        let lineages = snapshots.lineages().with_accepted_losses(vec![accepted]);
        let loss = lineages.loss_before(&ids[2], minute(61)).unwrap();
        assert_eq!(loss.is_reported(), stays, "{accepted}");
    }
}
