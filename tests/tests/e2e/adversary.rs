//! Tests how etcdr responds to an attacker who can write to the bucket but has none of the keys.
//!
//! Every kind of attack is applied to every kind of object. Each command then runs, and its outcome
//! (refused, noticed or harmless) is compared with a committed table ([`TABLES`]). Run with
//! `ETCDR_BLESS=1` to regenerate the tables.

mod attack;
mod commands;
mod kills;
mod lying_store;
mod running_agent;
pub(crate) mod scenario;

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use attack::{Action, Target, apply_attack};
use commands::{Baseline, Outcome, TestedCommand};
use scenario::{HostProfile, Scenario};

/// The name of each outcome table, and the kind of host that it describes.
const TABLES: [(&str, HostProfile); 3] = [
    ("known-with-key", HostProfile { has_local_state: true, has_keys: true }),
    ("new-with-key", HostProfile { has_local_state: false, has_keys: true }),
    ("known-without-key", HostProfile { has_local_state: true, has_keys: false }),
];

/// The number of attacks that run concurrently.
const CONCURRENCY: usize = 4;

/// One row of an outcome table: an attack and the outcome of each command after it.
struct AttackResult {
    target: Target,
    action: Action,
    outcomes: Vec<Outcome>,
}

#[test]
#[ignore = "extended: exhaustive loop"]
fn bucket_tampering_is_refused_noticed_or_harmless() {
    let scenario = Scenario::new();
    let attacks: Vec<_> = all_attacks().collect();
    for (name, profile) in TABLES {
        let results = run_attacks(&scenario, profile, &attacks);
        assert_matches_table(name, &render_table(&results));
        results.iter().for_each(|result| assert_not_fooled(profile, result));
    }
}

/// Runs a diagonal of each table, which has nearly every target and every action.
#[test]
#[ignore = "extended: slow"]
fn sample_of_bucket_tampering_matches_the_tables() {
    let scenario = Scenario::new();
    for (offset, (name, profile)) in TABLES.into_iter().enumerate() {
        let diagonal = all_attacks().skip(3 * offset).step_by(Action::ALL.len() + 1);
        let results = run_attacks(&scenario, profile, &diagonal.collect::<Vec<_>>());
        assert!(results.len() > Target::ALL.len() / 2, "{name}: too few attacks apply");

        let table = std::fs::read_to_string(table_path(name)).unwrap();
        for row in render_table(&results).lines() {
            assert!(table.lines().any(|expected| expected == row), "{name} lacks the row\n{row}");
        }
        results.iter().for_each(|result| assert_not_fooled(profile, result));
    }
}

fn all_attacks() -> impl Iterator<Item = (Target, Action)> {
    Target::ALL.into_iter().flat_map(|target| Action::ALL.map(|action| (target, action)))
}

fn run_attacks(
    scenario: &Scenario,
    profile: HostProfile,
    attacks: &[(Target, Action)],
) -> Vec<AttackResult> {
    let host = scenario.create_host(profile);
    let baselines = &TestedCommand::ALL.map(|command| command.record_baseline(&host));
    drop(host);

    let next_index = AtomicUsize::new(0);
    let results = Mutex::new(Vec::new());

    std::thread::scope(|scope| {
        for _ in 0..CONCURRENCY {
            scope.spawn(|| {
                while let Some((target, action)) =
                    attacks.get(next_index.fetch_add(1, Ordering::Relaxed))
                {
                    if let Some(result) = run_attack(scenario, profile, baselines, *target, *action)
                    {
                        results.lock().unwrap().push(result);
                    }
                }
            });
        }
    });

    let mut results = results.into_inner().unwrap();
    results.sort_by_key(|result| {
        attacks.iter().position(|attack| *attack == (result.target, result.action))
    });
    results
}

/// Applies one attack to a fresh host and runs every command. Returns `None` if the attack does not
/// apply to the target.
fn run_attack(
    scenario: &Scenario,
    profile: HostProfile,
    baselines: &[Baseline],
    target: Target,
    action: Action,
) -> Option<AttackResult> {
    let host = scenario.create_host(profile);
    if !apply_attack(&host, target, action) {
        return None;
    }

    let mut outcomes = Vec::new();
    for (command, baseline) in TestedCommand::ALL.iter().zip(baselines) {
        let (outcome, output) = command.run_and_classify(&host, baseline);
        if std::env::var_os("ETCDR_TEST_SHOW").is_some() {
            let target = target.name();
            let action = action.name();
            eprintln!("{target}, {action}, {}: {outcome:?}\n{}", command.name(), output.stderr);
        }
        outcomes.push(outcome);
    }
    Some(AttackResult { target, action, outcomes })
}

/// Asserts that no command silently accepted forged data or lost genuine data. This must be true on
/// every host that has the keys.
fn assert_not_fooled(profile: HostProfile, result: &AttackResult) {
    let AttackResult { target, action, outcomes } = result;
    let attack = format!("{}: {}: {outcomes:?}", target.name(), action.name());
    // Only a host that has seen a hold can detect its deletion.
    let is_undetectable =
        !profile.has_local_state && (*target, *action) == (Target::Hold, Action::Delete);
    assert!(
        !profile.has_keys || is_undetectable || !outcomes.contains(&Outcome::Fooled),
        "{attack}"
    );
}

fn render_table(results: &[AttackResult]) -> String {
    let mut text = format!("{:<38}", "attack");
    let append_cells = |text: &mut String, cells: &mut dyn Iterator<Item = &str>| {
        cells.for_each(|cell| write!(text, "{cell:<9}").unwrap());
        text.truncate(text.trim_end().len());
        text.push('\n');
    };

    append_cells(&mut text, &mut TestedCommand::ALL.iter().map(|command| command.name()));
    for result in results {
        let attack = format!("{}: {}", result.target.name(), result.action.name());
        write!(text, "{attack:<38}").unwrap();
        append_cells(&mut text, &mut result.outcomes.iter().map(|outcome| outcome.label()));
    }
    text
}

fn table_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/e2e/adversary/{name}.txt"))
}

/// Compares `actual` with the committed table `name`, or overwrites the table if `ETCDR_BLESS` is
/// set.
fn assert_matches_table(name: &str, actual: &str) {
    let file = table_path(name);
    if std::env::var_os("ETCDR_BLESS").is_some() {
        return std::fs::write(file, actual).unwrap();
    }

    let expected = std::fs::read_to_string(&file).unwrap_or_default();
    let actual: Vec<_> = actual.lines().collect();
    let expected: Vec<_> = expected.lines().collect();
    if actual.len() != expected.len() {
        let rows_only_in = |rows: &[&str], other_rows: &[&str]| {
            let other_labels: BTreeSet<_> = other_rows.iter().map(|row| row.get(..40)).collect();
            let unmatched = rows.iter().filter(|row| !other_labels.contains(&row.get(..40)));
            unmatched.map(|row| format!("  {row}\n")).collect::<String>()
        };
        let added = rows_only_in(&actual, &expected);
        let removed = rows_only_in(&expected, &actual);
        panic!("{name}: new rows\n{added}rows that are gone\n{removed}");
    }

    let mismatches = actual.iter().zip(expected).filter(|(actual, expected)| *actual != expected);
    let mismatches: Vec<_> = mismatches
        .map(|(actual, expected)| format!("found    {actual}\nexpected {expected}\n"))
        .collect();
    assert!(mismatches.is_empty(), "{name}\n{:9}{}\n{}", "", actual[0], mismatches.concat());
}
