//! Runs real etcd and a real agent through random sequences of breaks and other events, and
//! compares what etcdr reports with the true history.
//!
//! `ETCDR_TEST_ROUNDS` sets the number of seeds, and `ETCDR_TEST_SEED` sets the first seed.

use std::collections::BTreeSet;

use etcdr_schemas::SnapshotId;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::{shifted_clock_env, wait_for_next_second};
use etcdr_tests::fleet::Agent;
use etcdr_tests::process::run_to_exit;
use etcdr_tests::versions::{self, EtcdVersion};
use etcdr_tests::workload::Rng;
use serde_json::Value;

use super::history::{History, Log};
use crate::stream::{archiving_agent, wait_for_archive};

/// The number of rounds in a sequence. Each has some events and ends with a snapshot.
const ROUNDS: usize = 6;

#[test]
#[ignore = "extended: slow"]
fn random_histories_on_the_newest_etcd() {
    check_seeds(versions::newest());
}

#[test]
#[ignore = "extended: older etcd versions"]
fn random_histories_on_the_oldest_etcd() {
    check_seeds(versions::oldest());
}

/// The outcomes of the comparisons between consecutive snapshots.
#[derive(Debug, Default)]
struct Tally {
    continued: usize,
    detected: usize,
    /// Breaks that were not reported and left no evidence.
    unknown: usize,
    false_breaks: Vec<String>,
    missed_breaks: Vec<String>,
}

fn check_seeds(version: &EtcdVersion) {
    let first = std::env::var("ETCDR_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    let mut tally = Tally::default();
    for seed in (first..).take(etcdr_tests::rounds(2)) {
        eprintln!("etcd {}, seed {seed}, so far {tally:?}", version.text());
        Sequence::new(version, seed).run(&mut tally);
    }
    eprintln!("etcd {}: {tally:?}", version.text());
    assert!(tally.false_breaks.is_empty() && tally.missed_breaks.is_empty(), "{tally:#?}");
}

/// A snapshot, and the truth about it.
#[derive(Debug, Clone)]
struct Saved {
    id: SnapshotId,
    raft_index: i64,
    /// The number of breaks before the snapshot.
    epoch: usize,
    log: Log,
}

struct Sequence {
    agent: Option<Agent>,
    history: History,
    backup: BackupFixture,
    rng: Rng,
    /// The events so far, for failure messages.
    events: Vec<String>,
    /// The snapshots in the order in which they were taken, including pruned ones.
    saved: Vec<Saved>,
    /// The final log of each ended epoch.
    ended: Vec<Log>,
    /// The number of snapshots that have been compared with their predecessors.
    checked: usize,
    /// The snapshots that end a lineage, which no prune may delete.
    protected: BTreeSet<SnapshotId>,
}

impl Sequence {
    fn new(version: &EtcdVersion, seed: u64) -> Self {
        let backup = BackupFixture::new();
        let mut history = History::start(version, &backup);
        history.key_count = if seed.is_multiple_of(2) { 10 } else { 70 };
        Self {
            agent: None,
            history,
            backup,
            rng: Rng(seed),
            events: vec![format!("etcd {}, seed {seed}", version.text())],
            saved: Vec::new(),
            ended: Vec::new(),
            checked: 1,
            protected: BTreeSet::new(),
        }
    }

    fn run(mut self, tally: &mut Tally) {
        self.history.write(20 + self.rng.below(60));
        self.history.set_checkpoint();
        for round in 0..ROUNDS {
            if round > 0 && self.rng.below(2) == 0 {
                self.cause_break();
            }
            for _ in 0..1 + self.rng.below(4) {
                self.cause_other_event();
            }
            self.save();
            self.check_new_snapshots(tally);
            if self.rng.below(3) == 0 {
                self.prune();
            }
        }
        self.stop_agent();
        self.check_new_snapshots(tally);
        self.prune();
        self.check_printed_names();
    }

    fn cause_break(&mut self) {
        self.stop_agent();
        self.ended.push(self.history.log.clone());
        let event = match self.rng.below(6) {
            0 => {
                self.history.reset();
                "reset"
            }
            1 | 2 => {
                self.history.revert_disk();
                "reverted disk"
            }
            choice @ (3 | 4) => {
                self.history.restore_with_etcd_tool(choice == 4);
                if choice == 4 { "bumped stock restore" } else { "stock restore" }
            }
            _ => {
                let ids = self.backup.snapshot_ids();
                let exists = |saved: &&Saved| ids.contains(&saved.id.to_string());
                let source = self.saved.iter().rfind(exists).unwrap().clone();
                self.history.restore_with_etcdr(&self.backup, &source.id.to_string());
                self.history.log =
                    Log { compacted: self.history.cluster().revision(), ..source.log };
                "restore by etcdr"
            }
        };
        self.events.push(event.to_owned());
    }

    fn cause_other_event(&mut self) {
        let choice = self.rng.below(16);
        // The agent's snapshots are attributed to the state in which it is stopped.
        if choice >= 8 {
            self.stop_agent();
        }

        let history = &mut self.history;
        match choice {
            0..6 => history.write(1 + self.rng.below(90)),
            6 => history.grant_leases(self.rng.below(60)),
            7 => self.start_agent(),
            8 | 9 => history.compact(1 + i64::try_from(self.rng.below(20)).unwrap()),
            10 => history.delete_all(),
            11 => drop(history.cluster().ctl(&["defrag"])),
            12 => {
                history.stop();
                history.boot(if self.rng.below(2) == 0 { &["--force-new-cluster"] } else { &[] });
            }
            13 => {
                // etcd derives the member ID from the time in seconds, and never reuses one.
                wait_for_next_second();
                let add = ["member", "add", "x", "--learner", "--peer-urls=http://127.0.0.1:1"];
                let id = history.cluster().ctl_json(&add)["member"]["ID"].as_u64().unwrap();
                history.cluster().ctl(&["member", "remove", &format!("{id:x}")]);
            }
            14 => {
                let file = history.checkpoint_file().unwrap();
                self.backup.run_json(&["snapshot", "import", &file]);
            }
            _ => history.set_checkpoint(),
        }
        self.events.push(format!("event {choice}"));
    }

    fn start_agent(&mut self) {
        if self.agent.is_none() {
            let mut agent = archiving_agent(&self.backup, "one", self.history.cluster().endpoint());
            agent.start(&self.backup);
            let agents = [agent];
            wait_for_archive(self.history.cluster(), &agents);
            self.agent = agents.into_iter().next();
            self.record_snapshots();
        }
    }

    fn stop_agent(&mut self) {
        if let Some(agent) = self.agent.take() {
            wait_for_archive(self.history.cluster(), &[agent]);
            self.record_snapshots();
        }
    }

    /// Takes a snapshot, sometimes with a wrong clock or after a failover to another repository.
    fn save(&mut self) {
        self.backup.use_cluster(self.history.cluster());
        let save = ["snapshot", "save", "--warnings-ok"];
        let choice = self.rng.below(8);
        if choice == 0 {
            let other = format!("file://{}", self.backup.path(&format!("{}", self.events.len())));
            let in_other = |args: &[&str]| {
                self.backup.run(&[args, &["--repository", &other]].concat()).assert_ok()
            };
            wait_for_next_second();
            in_other(&["init", "--recipient", &self.backup.recipient()]);
            in_other(&save);
            in_other(&["copy", "--all", "--to", &self.backup.repository, "--warnings-ok"]);
            self.record_snapshots();
            wait_for_next_second();
        }

        let mut command = self.backup.command(&save);
        if choice == 1 {
            let shift = if self.rng.below(2) == 0 { 7200 } else { -7200 };
            let (name, library) = shifted_clock_env(self.backup.dir(), shift);
            command.env(name, library);
        }
        run_to_exit(&mut command, &[]).assert_ok();
        self.record_snapshots();
        self.events.push(format!("save {choice}"));
    }

    /// Attributes the snapshots that have appeared since the last call to the current history.
    fn record_snapshots(&mut self) {
        let list = self.backup.run_json(&["snapshot", "list"]);
        for entry in list["snapshots"].as_array().unwrap().iter().rev() {
            let id: SnapshotId = entry["id"].as_str().unwrap().parse().unwrap();
            if entry["imported"] == false && self.saved.iter().all(|saved| saved.id != id) {
                let raft_index = entry["raft_index"].as_i64().unwrap_or_default();
                let log = self.history.log.until(id.revision().0);
                self.saved.push(Saved { id, raft_index, epoch: self.ended.len(), log });
            }
        }
    }

    fn reported_breaks(&self) -> Vec<Value> {
        self.backup.run_json(&["timeline"])["breaks"].as_array().cloned().unwrap_or_default()
    }

    fn saved(&self, id: &Value) -> &Saved {
        self.saved.iter().find(|saved| *id == saved.id.to_string()).unwrap()
    }

    /// Compares each new snapshot with its predecessor, in the report and in truth.
    fn check_new_snapshots(&mut self, tally: &mut Tally) {
        let breaks = self.reported_breaks();
        let context = format!("{:?}: {breaks:?}", self.events);
        let is_false = |report: &&Value| {
            self.saved(&report["previous"]).epoch == self.saved(&report["first_snapshot"]).epoch
        };
        if breaks.iter().any(|report| is_false(&report)) {
            tally.false_breaks.push(context.clone());
        }

        for pair in self.saved[self.checked - 1..].windows(2) {
            let [earlier, later] = pair else { continue };
            if earlier.epoch == later.epoch || later.log.changes.starts_with(&earlier.log.changes) {
                tally.continued += 1;
            } else if self.are_apart(earlier, later) {
                tally.detected += 1;
                self.protected.insert(earlier.id);
            } else if evidence_survives(earlier, later) {
                tally.missed_breaks.push(format!("{} {}: {context}", earlier.id, later.id));
            } else {
                tally.unknown += 1;
            }
        }
        self.checked = self.saved.len();
    }

    /// Returns `true` if a prune would keep the state of `earlier` although `later` exists.
    fn are_apart(&self, earlier: &Saved, later: &Saved) -> bool {
        let plan = self.backup.run_json(&["prune", "--keep-last", "1", "--dry-run"]);
        let ends_lineage = |row: &&Value| {
            let reasons = row["reasons"].as_array().unwrap();
            reasons
                .iter()
                .any(|reason| reason["rule"] == "newest_verified" || reason["rule"] == "future")
        };
        let mut kept = plan["snapshots"].as_array().unwrap().iter().filter(ends_lineage);
        let has_state = |id: &Value| {
            let other = self.saved.iter().find(|saved| *id == saved.id.to_string());
            other.is_some_and(|other| other.log.changes.starts_with(&earlier.log.changes))
        };
        let breaks = self.reported_breaks();
        let is_reported =
            |report: &Value| self.saved(&report["first_snapshot"]).epoch == later.epoch;
        let is_resumed = self.saved.iter().any(|older| {
            older.epoch < earlier.epoch && later.log.changes.starts_with(&older.log.changes)
        });
        kept.any(|row| has_state(&row["id"])) && (is_resumed || breaks.iter().any(is_reported))
    }

    /// Prunes as much as possible, and checks that the last state of each lineage remains.
    fn prune(&mut self) {
        self.backup.run_json(&["prune", "--keep-last", "1"]);
        self.events.push("prune".to_owned());
        let ids = self.backup.snapshot_ids();
        let remaining = || self.saved.iter().filter(|saved| ids.contains(&saved.id.to_string()));
        for last in self.saved.iter().filter(|saved| self.protected.contains(&saved.id)) {
            let includes_it = |saved: &Saved| saved.log.changes.starts_with(&last.log.changes);
            assert!(remaining().any(includes_it), "{} was pruned: {:?}", last.id, self.events);
        }
    }

    /// Restores the last point before each break under the name that etcdr printed.
    fn check_printed_names(&self) {
        for report in self.reported_breaks() {
            let Some(snapshot) = report["last_snapshot"].as_str() else { continue };
            let saved = self.saved(&report["last_snapshot"]);
            match report["last_change"].as_str() {
                None => self.history.assert_restores(&self.backup, snapshot, &saved.log),
                Some(name) => {
                    let revision = name[2..].split('@').next().unwrap().parse().unwrap();
                    let log = self.ended.get(saved.epoch).unwrap_or(&self.history.log);
                    self.history.assert_restores(&self.backup, name, &log.until(revision));
                }
            }
        }
    }
}

/// Returns `true` if the counters or any remaining record show that `later` diverged.
fn evidence_survives(earlier: &Saved, later: &Saved) -> bool {
    let writes = later.id.revision().0 - earlier.id.revision().0;
    let shared = earlier.id.revision().0;
    let is_additional = |change| !earlier.log.changes.contains(change);
    !(0..=later.raft_index - earlier.raft_index).contains(&writes)
        || later.log.records().filter(|change| change.revision <= shared).any(is_additional)
}
