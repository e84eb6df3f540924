//! Compares what etcdr restores, reports and advises with the true states of a cluster.

use std::collections::BTreeMap;
use std::path::PathBuf;

use etcdr_schemas::SnapshotId;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::versions::EtcdVersion;
use serde_json::Value;

use super::history::{Log, restored_keys};
use super::site::has_segment_ending_at;

/// The codes of the warnings that report lost data.
const ALARM_CODES: [&str; 5] = [
    "revision.went_back",
    "snapshot.revision.back",
    "cluster.started_empty",
    "went_back",
    "stream.forked",
];

/// The faults that were found, each with its description.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) restores: usize,
    pub(super) alarms: usize,
    /// Restores that gave a state that never existed, or another one than the name means.
    pub(super) wrong_states: Vec<String>,
    /// States that were backed up, that the cluster lacks, and that no listed name restores.
    pub(super) lost_ends: Vec<String>,
    /// Alarms although the cluster has every write.
    pub(super) false_alarms: Vec<String>,
    /// Advised names that cannot be restored, or whose writes the cluster has.
    pub(super) harmful_advice: Vec<String>,
}

impl Tally {
    pub(super) fn counts(&self) -> String {
        format!(
            "{} restores and {} alarms: {} wrong states, {} lost ends, {} false alarms, {} \
             harmful advice",
            self.restores,
            self.alarms,
            self.wrong_states.len(),
            self.lost_ends.len(),
            self.false_alarms.len(),
            self.harmful_advice.len()
        )
    }

    #[track_caller]
    pub(super) fn assert_no_faults(&self) {
        let faults =
            [&self.wrong_states, &self.lost_ends, &self.false_alarms, &self.harmful_advice];
        assert!(faults.iter().all(|faults| faults.is_empty()), "{}: {self:#?}", self.counts());
    }
}

/// The truth about one sequence of events.
pub(super) struct Judge<'a> {
    version: &'a EtcdVersion,
    pub(super) tally: &'a mut Tally,
    /// The events so far, for the descriptions of faults.
    pub(super) events: Vec<String>,
    /// The logs that clusters have had. Every prefix is a state that existed.
    existed: Vec<Log>,
    /// The states that an agent has archived or spooled, with the directory of its spool.
    backed_up: Vec<(Log, PathBuf)>,
    /// The states that pinned names have restored.
    pinned: BTreeMap<String, Log>,
}

impl<'a> Judge<'a> {
    pub(super) fn new(version: &'a EtcdVersion, tally: &'a mut Tally, title: String) -> Self {
        let (existed, backed_up, pinned) = Default::default();
        Self { version, tally, events: vec![title], existed, backed_up, pinned }
    }

    pub(super) fn record_state(&mut self, log: &Log) {
        self.existed.retain(|earlier| !log.includes(earlier));
        self.existed.push(log.clone());
    }

    pub(super) fn record_backup(&mut self, log: &Log, spool: PathBuf) {
        self.record_state(log);
        self.backed_up.retain(|(earlier, _)| !log.includes(earlier));
        if !self.backed_up.iter().any(|(further, _)| further.includes(log)) {
            self.backed_up.push((log.clone(), spool));
        }
    }

    /// Runs all checks. `serving` has the log of each running cluster, and `statuses` the status of
    /// its agent. A single cluster must have been backed up in full.
    pub(super) fn check(&mut self, backup: &BackupFixture, serving: &[&Log], statuses: &[Value]) {
        serving.iter().for_each(|log| self.record_state(log));
        match (self.restore(backup, "now"), serving) {
            (Ok(now), [only]) if now.changes != only.changes => {
                let fault = self.describe(&format!("now is {:?}", now.changes.last()));
                self.tally.wrong_states.push(fault);
            }
            (Err(error), [_]) => self.tally.wrong_states.push(self.describe(&error)),
            _ => {}
        }
        self.check_alarms(backup, serving, statuses);
        self.check_ends(backup, serving);
    }

    /// Checks that each pinned name still means the same state, unless it has expired.
    pub(super) fn check_pinned_names(&mut self, backup: &BackupFixture) {
        for (name, before) in std::mem::take(&mut self.pinned) {
            if self.restore(backup, &name).is_ok_and(|after| after.changes != before.changes) {
                self.tally.wrong_states.push(self.describe(&format!("{name} has changed")));
            }
        }
    }

    /// Restores what each alarm advises, which must be data that a running cluster lacks.
    fn check_alarms(&mut self, backup: &BackupFixture, serving: &[&Log], statuses: &[Value]) {
        let dir = backup.path("planned");
        let commands = [
            &["restore", "now", "--data-dir", &dir, "--dry-run"][..],
            &["restore", "latest", "--snapshot-only", "--data-dir", &dir, "--dry-run"],
            &["audit", "--no-report", "--level", "manifest"],
            &["status", "--all-clusters"],
        ];
        let mut alarms = Vec::new();
        for command in commands {
            let output = backup.run(&[command, &["--output", "json"]].concat());
            assert_ne!(output.code, 2, "{}", output.stderr);
            let offered = output.offered_names();
            let Some((_, others)) = offered.split_last() else {
                collect_alarms(&output.json(), &mut alarms);
                continue;
            };
            for name in others {
                alarms.push(format!("`{}` is refused for {name}", command[1]));
            }
        }
        statuses.iter().for_each(|status| collect_alarms(&status["warnings"], &mut alarms));

        let is_lacking = |log: &Log| serving.iter().any(|serving| !serving.includes(log));
        self.tally.alarms += alarms.len();
        for alarm in alarms {
            if !self.existed.iter().any(is_lacking) {
                self.tally.false_alarms.push(self.describe(&alarm));
            }
            let Some(name) = advised_name(&alarm) else { continue };
            if !self.restore(backup, name).is_ok_and(|advised| is_lacking(&advised)) {
                self.tally.harmful_advice.push(self.describe(&alarm));
            }
        }
    }

    /// Checks that each state that was backed up is in every running cluster, or can be restored
    /// under a listed name, unless it is still in the spool of an agent that has been stopped.
    fn check_ends(&mut self, backup: &BackupFixture, serving: &[&Log]) {
        let parts = backup.run_json(&["stream", "status"])["parts"].clone();
        let snapshots = backup.snapshot_ids();
        let keys = backup.object_keys();
        let forks =
            keys.iter().filter_map(|key| key.split_once("/forks/")?.1.strip_suffix(".json"));
        for (end, spool) in self.backed_up.clone() {
            let revision = end.changes.last().map_or(1, |change| change.revision);
            if serving.iter().all(|serving| serving.includes(&end)) {
                continue;
            }

            let reaching = parts.as_array().unwrap().iter().filter_map(|part| {
                let (first, last) = (part["first"].as_i64()?, part["last"].as_i64()?);
                let name = format!("@r{}@{}", revision.max(first), part["history"].as_str()?);
                (last >= revision).then_some(name)
            });
            let is_late_enough =
                |id: &&String| id.parse::<SnapshotId>().unwrap().revision().0 >= revision;
            let mut names: Vec<_> =
                reaching.chain(snapshots.iter().filter(is_late_enough).cloned()).collect();
            names.extend(forks.clone().map(|fork| format!("@r{revision}@{fork}")));
            names.sort_by_key(|name| !self.pinned.get(name).is_some_and(|it| it.includes(&end)));

            if !names
                .iter()
                .any(|name| self.restore(backup, name).is_ok_and(|it| it.includes(&end)))
                && !has_segment_ending_at(&spool, revision)
            {
                let fault = self.describe(&format!("none of {names:?} has revision {revision}"));
                self.tally.lost_ends.push(fault);
                self.backed_up.retain(|(other, _)| other.changes != end.changes);
            }
        }
    }

    /// Restores `name` and returns the state that it gives, which must have existed.
    fn restore(&mut self, backup: &BackupFixture, name: &str) -> Result<Log, String> {
        if let Some(log) = self.pinned.get(name) {
            return Ok(log.clone());
        }
        let keys = restored_keys(self.version, backup, name)?;
        self.tally.restores += 1;

        // Values are unique and grow, so the highest one identifies the last write.
        let last_value = keys.values().max().copied();
        let until_last_write = |log: &Log| {
            let last = log.changes.iter().find(|change| change.value == last_value);
            Some(log.until(last.map_or(0, |last| last.revision))).filter(|log| log.keys() == keys)
        };
        let Some(log) = self.existed.iter().find_map(until_last_write) else {
            let fault = format!("{name} gives a state that never existed: {keys:?}");
            self.tally.wrong_states.push(self.describe(&fault));
            return Err(format!("cannot judge {name}"));
        };
        if name != "now" {
            self.pinned.insert(name.to_owned(), log.clone());
        }
        Ok(log)
    }

    fn describe(&self, fault: &str) -> String {
        format!("{}: {fault}", self.events.join(", "))
    }
}

/// Collects the text of each active alarm in a JSON report.
fn collect_alarms(report: &Value, alarms: &mut Vec<String>) {
    match report {
        Value::Array(items) => items.iter().for_each(|item| collect_alarms(item, alarms)),
        Value::Object(fields) => {
            let code = fields.get("code").or(fields.get("kind")).and_then(Value::as_str);
            if code.is_some_and(|code| ALARM_CODES.contains(&code))
                && report["severity"] != "notice"
            {
                alarms
                    .push(fields.values().filter_map(Value::as_str).collect::<Vec<_>>().join(" "));
            }
            fields.values().for_each(|field| collect_alarms(field, alarms));
        }
        _ => {}
    }
}

/// Returns the point that an alarm advises to restore, which is the last one that it names.
fn advised_name(alarm: &str) -> Option<&str> {
    let words = alarm.split_whitespace().map(|word| word.trim_matches(['`', '\'', '.', ',', ';']));
    words.rev().find(|word| word.starts_with('@') || word.parse::<SnapshotId>().is_ok())
}
