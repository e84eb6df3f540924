//! Runs real etcd and real agents through splits, storage outages, breaks and late prunes. After
//! each step, the restored keys, the alarms and their advice are compared with the true history.
//!
//! `ETCDR_TEST_ROUNDS` sets the number of seeds, and `ETCDR_TEST_SEED` sets the first seed.

use std::fs::File;
use std::time::{Duration, Instant};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::{shifted_clock_env, wait_for_next_second};
use etcdr_tests::versions;
use etcdr_tests::workload::Rng;

use super::history::History;
use super::judge::{Judge, Tally};
use super::site::Site;

/// The number of steps in a random sequence, before its prunes.
const STEPS: usize = 3;

#[derive(Debug, Clone, Copy)]
enum Step {
    Save,
    /// Compacts all but the current revision.
    Compact,
    Break(Break),
    /// The agent spools some writes during a storage outage, which may end with a break.
    Outage(Option<Break>),
    /// A second cluster starts from a copy of the disk, with its own agent. One side then stops.
    Split {
        is_first_cut_off: bool,
        does_second_survive: bool,
    },
    /// Saves and prunes after 10, 20 and 30 days.
    PruneWeeksLater,
}

#[derive(Debug, Clone, Copy)]
enum Break {
    Reset,
    RevertedDisk,
    StockRestore {
        is_bumped: bool,
    },
    LosslessRestore,
    RestoreByEtcdr,
    /// A reset is backed up, and then the cluster starts on its old disk again.
    DiskComesBack,
}

#[test]
#[ignore = "long: each sequence takes a minute"]
fn random_disasters_lose_nothing() {
    let first = std::env::var("ETCDR_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut tally = Tally::default();
    for seed in (first..).take(etcdr_tests::rounds(1)) {
        let start = Instant::now();
        let mut rng = Rng(seed);
        let mut steps: Vec<_> = (0..STEPS).flat_map(|_| random_steps(&mut rng)).collect();
        steps.push(Step::PruneWeeksLater);

        let mut sequence = Sequence::start(seed, &mut tally);
        steps.into_iter().for_each(|step| sequence.apply(step));
        drop(sequence);
        eprintln!("seed {seed} took {:.0?}; so far {}", start.elapsed(), tally.counts());
    }
    tally.assert_no_faults();
}

/// Returns a disaster, sometimes after a snapshot or a compaction.
fn random_steps(rng: &mut Rng) -> Vec<Step> {
    let breaks = [
        Break::Reset,
        Break::RevertedDisk,
        Break::StockRestore { is_bumped: rng.below(2) == 0 },
        Break::LosslessRestore,
        Break::RestoreByEtcdr,
        Break::DiskComesBack,
    ];
    let disaster = match rng.below(8) {
        0..3 => Step::Break(breaks[rng.below(breaks.len())]),
        3 => Step::Outage(None),
        4 | 5 => Step::Outage(Some(breaks[rng.below(4)])),
        _ => Step::Split {
            is_first_cut_off: rng.below(2) == 0,
            does_second_survive: rng.below(2) == 0,
        },
    };
    let others = [Step::Save, Step::Compact].into_iter().filter(|_| rng.below(3) == 0);
    others.chain([disaster]).collect()
}

#[test]
#[ignore = "extended: slow"]
fn every_command_reports_a_disk_that_was_reverted_after_the_last_snapshot() {
    let mut tally = Tally::default();
    let mut sequence = Sequence::start(1, &mut tally);
    sequence.apply(Step::Break(Break::RevertedDisk));
    sequence.save();

    for command in [&["timeline"][..], &["snapshot", "list"]] {
        let breaks = sequence.backup.run_json(command)["breaks"].clone();
        assert_eq!(breaks.as_array().map(Vec::len), Some(1), "{command:?}: {breaks:#}");
    }
    assert_eq!(sequence.backup.run(&["audit", "--no-report"]).code, 3);
    drop(sequence);
    assert!(tally.alarms > 0);
    tally.assert_no_faults();
}

#[test]
#[ignore = "extended: slow"]
fn lossless_restore_of_an_archived_cluster_raises_no_alarm() {
    let mut tally = Tally::default();
    Sequence::start(1, &mut tally).apply(Step::Break(Break::LosslessRestore));
    tally.assert_no_faults();
}

/// The base snapshot of a later timeline has no HashKV, so only its records tell the sides apart.
#[test]
#[ignore = "extended: slow"]
fn agent_does_not_join_an_empty_timeline_of_the_other_side() {
    let mut tally = Tally::default();
    let mut sequence = Sequence::start(1, &mut tally);
    sequence.site.kill_agent();
    sequence.site.history.set_checkpoint();
    let mut second = Site::new(&sequence.backup, "two", sequence.site.history.fork());
    second.history.write(30);
    second.history.grant_leases(20);

    // The first side starts a timeline after a rollback, and writes nothing to it.
    sequence.resume();
    sequence.site.kill_agent();
    sequence.site.history.revert_disk();
    sequence.site.history.write(3);
    sequence.site.start_agent(&sequence.backup);
    sequence.wait_for_archive();
    sequence.site.kill_agent();

    sequence.site = second;
    wait_for_next_second();
    sequence.resume();
    sequence.site.history.assert_restores(&sequence.backup, "now", &sequence.site.history.log);
}

#[test]
fn cluster_id_that_returns_after_a_reset_is_not_a_second_cluster() {
    let mut backup = BackupFixture::new();
    let mut history = History::start(versions::newest(), &backup);
    let save = |backup: &mut BackupFixture, history: &History| {
        backup.use_cluster(history.cluster());
        backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();
    };
    history.write(20);
    save(&mut backup, &history);
    history.restore_with_etcdr(&backup, "latest");
    history.write(5);
    save(&mut backup, &history);
    history.reset();
    save(&mut backup, &history);

    let live_clusters = backup.run_json(&["snapshot", "list"])["live_clusters"].clone();
    assert!(live_clusters.as_array().map_or(0, Vec::len) < 2, "{live_clusters}");
    let audit = backup.run_json(&["audit", "--no-report"]).to_string();
    assert!(audit.contains("\"snapshot.revision.back\""), "{audit}");
    assert!(!audit.contains("\"snapshot.cluster.interleaved\""), "{audit}");
}

struct Sequence<'a> {
    site: Site,
    judge: Judge<'a>,
    rng: Rng,
    backup: BackupFixture,
}

impl<'a> Sequence<'a> {
    fn start(seed: u64, tally: &'a mut Tally) -> Self {
        let backup = BackupFixture::new();
        let mut history = History::start(versions::newest(), &backup);
        history.key_count = if seed.is_multiple_of(3) { 10 } else { 1000 };
        history.write(20);

        let site = Site::new(&backup, "one", history);
        let judge = Judge::new(versions::newest(), tally, format!("seed {seed}"));
        let mut sequence = Self { site, judge, rng: Rng(!seed), backup };
        sequence.resume();
        sequence
    }

    fn apply(&mut self, step: Step) {
        self.judge.events.push(format!("{step:?}"));
        match step {
            Step::Save => self.save(),
            Step::Compact => self.site.history.compact(0),
            Step::Break(kind) => {
                self.prepare_rollback();
                self.write();
                self.wait_for_archive();
                self.cause_break(kind);
                self.resume();
            }
            Step::Outage(kind) => {
                self.prepare_rollback();
                self.spool_writes();
                kind.into_iter().for_each(|kind| self.cause_break(kind));
                self.site.reconnect();
                self.resume();
            }
            Step::Split { is_first_cut_off, does_second_survive } => {
                self.split(is_first_cut_off, does_second_survive);
            }
            Step::PruneWeeksLater => self.prune_weeks_later(),
        }
        self.judge.check(&self.backup, &[&self.site.history.log], &[self.site.status()]);
    }

    fn write(&mut self) {
        self.site.history.write(1 + self.rng.below(25));
        self.judge.record_state(&self.site.history.log);
    }

    fn save(&mut self) {
        wait_for_next_second();
        self.backup.use_cluster(self.site.history.cluster());
        self.backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();
    }

    fn wait_for_archive(&mut self) {
        self.site.wait_for_archive();
        self.judge.record_backup(&self.site.history.log, self.site.state_dir.clone());
    }

    /// Restarts the agent, and archives some more writes.
    fn resume(&mut self) {
        self.site.start_agent(&self.backup);
        self.site.wait_for_archive();
        self.write();
        self.wait_for_archive();
    }

    /// Sets the state that the next rollback or fork returns to. This restarts etcd.
    fn prepare_rollback(&mut self) {
        self.site.kill_agent();
        self.site.history.set_checkpoint();
        self.site.start_agent(&self.backup);
        self.site.wait_for_archive();
    }

    fn spool_writes(&mut self) {
        self.site.cut_off();
        self.write();
        self.site.wait_for_spool();
        self.judge.record_backup(&self.site.history.log, self.site.state_dir.clone());
    }

    /// Stops the agent and causes a break. The cluster may get some writes before the agent is
    /// back.
    fn cause_break(&mut self, kind: Break) {
        self.site.kill_agent();
        let history = &mut self.site.history;
        match kind {
            Break::Reset => history.reset(),
            Break::RevertedDisk => history.revert_disk(),
            Break::StockRestore { is_bumped } => history.restore_with_etcd_tool(is_bumped),
            Break::LosslessRestore => {
                history.set_checkpoint();
                history.restore_with_etcd_tool(false);
            }
            Break::RestoreByEtcdr => {
                history.restore_with_etcdr(&self.backup, "now");
                history.log.compacted = history.cluster().revision();
            }
            Break::DiskComesBack => {
                history.reset();
                self.resume();
                self.site.kill_agent();
                self.site.history.bring_back_disk();
            }
        }
        if self.rng.below(2) == 0 {
            self.write();
        }
    }

    fn split(&mut self, is_first_cut_off: bool, does_second_survive: bool) {
        self.prepare_rollback();
        let name = format!("side{}", self.judge.events.len());
        let mut second = Site::new(&self.backup, &name, self.site.history.fork());
        if is_first_cut_off {
            self.spool_writes();
        } else {
            self.write();
            self.wait_for_archive();
        }

        second.start_agent(&self.backup);
        second.try_to_archive();
        second.history.write(1 + self.rng.below(25));
        if second.try_to_archive() {
            self.judge.record_backup(&second.history.log, second.state_dir.clone());
        }
        if is_first_cut_off {
            self.site.reconnect();
        }
        self.write();
        if self.site.try_to_archive() {
            self.judge.record_backup(&self.site.history.log, self.site.state_dir.clone());
        }

        // The agents would otherwise change the archive during the checks.
        let statuses = [self.site.status(), second.status()];
        self.site.kill_agent();
        second.kill_agent();
        self.judge.check(&self.backup, &[&self.site.history.log, &second.history.log], &statuses);

        if does_second_survive {
            std::mem::swap(&mut self.site, &mut second);
        }
        drop(second);
        wait_for_next_second();
        self.resume();
    }

    /// Leaves the clock of all later commands ahead, and the agent stopped.
    fn prune_weeks_later(&mut self) {
        self.site.kill_agent();
        for days in [10, 20, 30] {
            let shift = Duration::from_secs(days * 86_400);
            let (name, library) =
                shifted_clock_env(self.backup.dir(), shift.as_secs().try_into().unwrap());
            self.backup.set_env(&name, &library);

            let earlier = self.backup.object_keys();
            self.write();
            self.save();
            for key in self.backup.object_keys().iter().filter(|key| !earlier.contains(key)) {
                let file = File::open(self.backup.object_path(key)).unwrap();
                file.set_modified(file.metadata().unwrap().modified().unwrap() + shift).unwrap();
            }
            self.backup.run_json(&["prune", "--keep-last", "1", "--grace", "0s"]);
        }
        self.judge.check_pinned_names(&self.backup);
    }
}
