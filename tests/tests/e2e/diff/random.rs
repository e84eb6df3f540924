//! Checks `diff` against the test's own record of a random history, with gaps and compactions.
//!
//! `ETCDR_TEST_ROUNDS` sets the number of seeds, and `ETCDR_TEST_SEED` sets the first seed.

use std::collections::BTreeMap;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::rounds;
use etcdr_tests::workload::Rng;
use serde_json::{Value, json};

use super::{column, put_object};
use crate::stream::{start_archiving, wait_for_archive};

const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// The record of the cluster at a recovery point.
#[derive(Clone, Default)]
struct Record {
    revision: i64,
    /// The specification and the status of each object.
    objects: BTreeMap<&'static str, (usize, usize)>,
    /// Each write so far that changed a specification, with its manager unless it is a deletion.
    edits: Vec<(&'static str, Value)>,
    writes: usize,
    events: usize,
    gaps: usize,
}

impl Record {
    fn write_randomly(&mut self, cluster: &Cluster, rng: &mut Rng) {
        self.writes += 1;
        let name = NAMES[rng.below(NAMES.len())];
        let manager = format!("m{}", self.writes);
        let old = self.objects.get(name).copied();
        let (spec, status) = match (rng.below(6), old) {
            (0, _) => {
                self.events += 1;
                return put_object(cluster, "events", &manager, &manager, json!({}));
            }
            (1, Some(_)) => {
                cluster.ctl(&["del", &format!("/registry/deployments/shop/{name}")]);
                self.objects.remove(name);
                return self.edits.push((name, Value::Null));
            }
            (2 | 3, Some((spec, _))) => (spec, self.writes),
            _ => (rng.below(3), self.writes),
        };

        put_object(cluster, "deployments", name, &manager, json!({"spec": spec, "status": status}));
        if self.spec(name) != Some(spec) {
            self.edits.push((name, manager.into()));
        }
        self.objects.insert(name, (spec, status));
    }

    fn spec(&self, name: &str) -> Option<usize> {
        Some(self.objects.get(name)?.0)
    }
}

#[test]
#[ignore = "extended: slow"]
fn diff_agrees_with_the_record_of_a_random_history() {
    let first: u64 = std::env::var("ETCDR_TEST_SEED").map_or(1, |seed| seed.parse().unwrap());
    for seed in (first..).take(rounds(1)) {
        eprintln!("seed {seed}");
        check_history(Rng(seed));
    }
}

fn check_history(mut rng: Rng) {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.put("/registry/namespaces/shop", "{}");

    let mut record = Record::default();
    let mut points = Vec::new();
    let gap_step = 2 + rng.below(3);
    for step in 0..7 {
        if step == gap_step {
            agents[0].kill();
            record.gaps += 1;
        }
        for _ in 0..6 + rng.below(6) {
            record.write_randomly(&cluster, &mut rng);
        }
        if step == gap_step {
            cluster.ctl(&["compaction", &cluster.revision().to_string()]);
            agents[0].start(&backup);
        }

        cluster.put("/tick", step.to_string());
        record.revision = wait_for_archive(&cluster, &agents);
        points.push(record.clone());
        if rng.below(2) == 0 {
            cluster.ctl(&["compaction", &record.revision.to_string()]);
            backup.save();
        }
    }

    for (index, from) in points.iter().enumerate() {
        for to in &points[index + 1..] {
            check_report(&diff(&backup, from, to), from, to);
        }
    }
}

fn diff(backup: &BackupFixture, from: &Record, to: &Record) -> Value {
    let [from, to] = [from, to].map(|point| format!("@r{}", point.revision));
    backup.run_json(&["diff", &from, &to, "-n", "shop"])
}

fn check_report(report: &Value, from: &Record, to: &Record) {
    let mut status_only = 0;
    for name in NAMES {
        let field = |field| column(report, field)[name].take();
        let (before, after) = (from.spec(name), to.spec(name));
        let change = match (before, after) {
            _ if before == after => {
                status_only += usize::from(from.objects.get(name) != to.objects.get(name));
                assert_eq!(field("change"), Value::Null, "{name}: {report:#}");
                continue;
            }
            (None, _) => "created",
            (_, None) => "deleted",
            _ => {
                let spec =
                    json!({"path": "spec", "change": "changed", "before": before, "after": after});
                assert_eq!(field("fields"), json!([spec]), "{name}: {report:#}");
                "changed"
            }
        };
        assert_eq!([field("change"), field("revert")], [change, "included"], "{name}: {report:#}");

        let mut expected = Vec::new();
        for (edited, manager) in &to.edits[from.edits.len()..] {
            if *edited == name && from.gaps == to.gaps {
                expected.push(manager);
            }
        }
        let writes = field("writes");
        let managers = writes.as_array().into_iter().flatten().map(|write| &write["manager"]);
        let expected = &expected[expected.len().saturating_sub(10)..];
        assert_eq!(managers.collect::<Vec<_>>(), expected, "{name}: {report:#}");
    }

    let routine = to.events - from.events;
    let omitted = json!({"routine": routine, "status_only": status_only, "over_limit": 0});
    assert_eq!(report["omitted"], omitted, "{report:#}");
}
