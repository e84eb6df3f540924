//! Decides which jobs a tier consists of.

use anyhow::{Result, ensure};

use crate::job::{Job, Lane, Work};
use crate::suites::{END_TO_END, Test};
use crate::table::{self, Row, TestId};

/// The rows of the table that belong to the extended tier, each with its files as Git pathspecs.
/// `check` runs such a row only if these files have changed since the row last passed.
const GATE_ROWS: [(&str, &[&str]); 6] = [
    ("e2e packaging::published_packages_are_complete_and_run", PACKAGING_FILES),
    ("e2e packaging::binary_that_needs_a_newer_libc_is_not_packaged", PACKAGING_FILES),
    ("e2e examples::timing::alert_rules_distinguish_two_clusters", &["examples/prometheus"]),
    ("kube values", KUBE_FILES),
    ("kube two-hosts-lost", KUBE_FILES),
    ("systemd two-hosts-lost", SYSTEMD_FILES),
];
const PACKAGING_FILES: &[&str] = &[
    "scripts/dist*",
    "scripts/copy-libraries",
    "scripts/debian-systems",
    "scripts/needed-libc",
    "examples/config",
    "examples/systemd",
    "tests/tests/e2e/packaging.rs",
];
const KUBE_FILES: &[&str] = &[
    "tests/hosts.sh",
    "tests/kube",
    "charts",
    "scripts/copy-libraries",
    "scripts/kube-packages",
    "tests/etcd/3.6",
    "crates/platform",
    "crates/host/src/recover/host*",
];
const SYSTEMD_FILES: &[&str] = &[
    "tests/hosts.sh",
    "tests/systemd",
    "examples/systemd",
    "scripts/copy-libraries",
    "scripts/dist-deb",
    "scripts/dist-root",
    "crates/platform",
    "crates/host/src/recover/host*",
];

/// Filters for the tests of `test_each_version!`, and for those that loop over the versions.
const VERSION_FILTERS: [&str; 15] = [
    "newest_etcd",
    "libraries::hashkv::",
    "libraries::restore_boots::",
    "restore::round_trip::",
    "rebuilt_three_member_",
    "_of_every_version",
    "store_loss_and_upgrade_",
    "every_restored_revision_",
    "cached_compaction_hashes_",
    "node::member_that_lost_its_data_",
    "node::members_restart_before_",
    "node::etcd_version_that_",
    "node::reconfiguration::cluster_survives_",
    "node::reconfiguration::rejoining_member_",
    "rolling_upgrade_under_load_",
];

/// A selection of tests. The usage text describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tier {
    Quick,
    Extended,
    All,
    Check,
    CheckExtended,
    Versions,
    Long,
    Kube,
    Systemd,
    Stale,
}

/// Everything that could run.
pub(crate) struct Inventory {
    pub(crate) tests: Vec<Test>,
    pub(crate) rows: Vec<Row>,
    /// The skips of the last run of the quick tier, one `TEST: REASON` per line.
    pub(crate) skipped_by_quick: String,
}

impl Tier {
    pub(crate) fn parse(name: &str) -> Option<Self> {
        Some(match name {
            "quick" => Self::Quick,
            "extended" => Self::Extended,
            "all" => Self::All,
            "check" => Self::Check,
            "check-extended" => Self::CheckExtended,
            "versions" => Self::Versions,
            "long" => Self::Long,
            "kube" => Self::Kube,
            "systemd" => Self::Systemd,
            "stale" => Self::Stale,
            _ => return None,
        })
    }

    /// Returns `true` if the tier updates the table. Those of CI's gate modify no file.
    pub(crate) fn records_passes(self) -> bool {
        matches!(self, Self::Check | Self::Long | Self::Kube | Self::Systemd | Self::Stale)
    }
}

/// Returns the jobs of a tier in the order in which they start. `has_changed` reports whether files
/// differ from those in a commit.
pub(crate) fn plan(
    tier: Tier,
    filters: &[String],
    inventory: &Inventory,
    has_changed: impl Fn(&str, &[&str]) -> bool,
) -> Result<Vec<Job>> {
    let is_whole = filters.is_empty();
    let selects = |filter: &String, id: &TestId| {
        let names_a_row = matches!(tier, Tier::Kube | Tier::Systemd)
            && inventory.rows.iter().any(|row| row.id.name == *filter);
        if names_a_row { id.name == *filter } else { id.name.contains(filter) }
    };
    let matches = |id: &TestId| is_whole || filters.iter().any(|filter| selects(filter, id));
    let is_row = |id: &TestId| inventory.rows.iter().any(|row| row.id == *id);
    if is_whole && !matches!(tier, Tier::Kube | Tier::Systemd) {
        check_names(tier, inventory)?;
    }

    let tests: Vec<&TestId> = (inventory.tests.iter())
        .filter(|test| includes_test(tier, test, &inventory.skipped_by_quick))
        .map(|test| &test.id)
        .filter(|id| matches(id) && (!is_row(id) || !is_whole || tier == Tier::Versions))
        .collect();
    let mut rows: Vec<&Row> = (inventory.rows.iter())
        .filter(|row| matches(&row.id) && includes_row(tier, is_whole, row, &has_changed))
        .collect();
    for filter in filters {
        let mut selected = tests.iter().copied().chain(rows.iter().map(|row| &row.id));
        ensure!(selected.any(|id| id.name.contains(filter)), "no test in this tier has {filter:?}");
    }

    if tier == Tier::Stale {
        rows.sort_by_key(|row| row.last_pass.as_ref().map(|pass| &pass.commit.time));
        return Ok(rows.iter().map(|row| row_job(&row.id)).collect());
    }
    let mut jobs = if is_whole { background_jobs(tier) } else { Vec::new() };
    jobs.extend(suite_jobs(&tests));
    jobs.extend(rows.iter().map(|row| row_job(&row.id)));
    jobs.sort_by_key(|job| job.lane);
    Ok(jobs)
}

/// Fails if a renamed or deleted test would silently drop out of a tier.
fn check_names(tier: Tier, Inventory { tests, rows, .. }: &Inventory) -> Result<()> {
    for Row { id, .. } in rows.iter().filter(|row| script_of(&row.id).is_none()) {
        let exists = tests.iter().any(|test| test.id == *id && test.is_ignored);
        ensure!(exists, "{} has a row for {id}, which is not an ignored test", table::PATH);
    }
    if tier == Tier::Versions {
        for filter in VERSION_FILTERS {
            let exists = tests.iter().any(|test| test.id.name.contains(filter));
            ensure!(exists, "no test has {filter:?}; update VERSION_FILTERS");
        }
    }
    Ok(())
}

fn includes_test(tier: Tier, test: &Test, skipped_by_quick: &str) -> bool {
    let name = &test.id.name;
    match tier {
        Tier::Quick => !test.is_ignored,
        Tier::Extended | Tier::CheckExtended => {
            let mut skips = skipped_by_quick.lines().filter_map(|line| line.split_once(": "));
            test.is_ignored || skips.any(|(skipped, _)| skipped == name)
        }
        Tier::All | Tier::Check => true,
        Tier::Versions => {
            VERSION_FILTERS.iter().any(|filter| name.contains(filter))
                && !name.ends_with("older_etcd")
        }
        Tier::Long | Tier::Kube | Tier::Systemd | Tier::Stale => false,
    }
}

fn includes_row(
    tier: Tier,
    is_whole: bool,
    row: &Row,
    has_changed: impl Fn(&str, &[&str]) -> bool,
) -> bool {
    let gate_row = GATE_ROWS.iter().find(|(id, _)| *id == row.id.to_string());
    let is_outdated =
        |files| row.last_pass.as_ref().is_none_or(|pass| has_changed(&pass.commit.hash, files));
    match tier {
        Tier::Quick | Tier::Versions => false,
        Tier::Extended | Tier::CheckExtended | Tier::All => is_whole && gate_row.is_some(),
        Tier::Check => is_whole && gate_row.is_some_and(|(_, files)| is_outdated(files)),
        Tier::Long => script_of(&row.id).is_none() && gate_row.is_none(),
        Tier::Kube => row.id.suite == "kube",
        Tier::Systemd => row.id.suite == "systemd",
        Tier::Stale => true,
    }
}

fn background_jobs(tier: Tier) -> Vec<Job> {
    const DOCTESTS: (&str, &str) = ("doctests", "cargo test --workspace --locked --doc");
    const LINT: (&str, &str) = ("lint", "make lint");
    let commands = match tier {
        Tier::Quick | Tier::All => vec![DOCTESTS],
        Tier::Check => vec![LINT, DOCTESTS],
        Tier::CheckExtended => vec![LINT],
        _ => Vec::new(),
    };
    let to_job = |(name, command): (&str, &str)| Job {
        name: name.to_owned(),
        lane: Lane::Background,
        work: Work::Command(command.split(' ').map(String::from).collect()),
        row: None,
    };
    commands.into_iter().map(to_job).collect()
}

/// Returns one job for each suite, and another for its `timing` tests. The tests of a suite run in
/// one process, because they share expensive fixtures.
fn suite_jobs(tests: &[&TestId]) -> Vec<Job> {
    let mut jobs = Vec::new();
    for tests in tests.chunk_by(|first, second| first.suite == second.suite) {
        let suite = &tests[0].suite;
        let (timing, parallel): (Vec<_>, Vec<_>) =
            tests.iter().map(|test| test.name.clone()).partition(|name| is_timing(name));
        let lane = if suite == END_TO_END { Lane::EndToEnd } else { Lane::Unit };

        for (suffix, lane, names) in [("", lane, parallel), (" timing", Lane::Alone, timing)] {
            if !names.is_empty() {
                let work = Work::Tests { suite: suite.clone(), names };
                jobs.push(Job { name: format!("{suite}{suffix}"), lane, work, row: None });
            }
        }
    }
    jobs
}

fn row_job(id: &TestId) -> Job {
    let (lane, work) = match script_of(id) {
        Some((lane, script)) => (lane, Work::Command(vec![script.to_owned(), id.name.clone()])),
        None => (
            if is_timing(&id.name) { Lane::Alone } else { Lane::Long },
            Work::Tests { suite: id.suite.clone(), names: vec![id.name.clone()] },
        ),
    };
    Job { name: id.to_string(), lane, work, row: Some(id.clone()) }
}

/// Returns the lane and the program of a row that is not a Rust test.
fn script_of(id: &TestId) -> Option<(Lane, &'static str)> {
    match id.suite.as_str() {
        "kube" => Some((Lane::Kube, "tests/kube/run")),
        "systemd" => Some((Lane::Systemd, "tests/systemd/run")),
        "make" => Some((Lane::Alone, "make")),
        _ => None,
    }
}

fn is_timing(name: &str) -> bool {
    name.contains("timing::")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::table::Table;

    const TABLE: &str = "new 2027-02-01T00:00 1 e2e long
                         old 2027-01-01T00:00 1 kube recovery
                         new 2027-02-01T00:00 1 kube values
                         never kube recovery-by-hand
                         old 2027-01-01T00:00 1 systemd two-hosts-lost";

    /// Returns the tests and commands that `scripts/test ARGS` runs, in order.
    fn select(args: &str, table: &str) -> Result<String> {
        let test = |name: &str| Test {
            id: TestId { suite: END_TO_END.into(), name: name.into() },
            is_ignored: ["slow", "long"].contains(&name),
        };
        let inventory = Inventory {
            tests: ["timing::t", "fast", "tool", "slow", "long"].map(test).into(),
            rows: Table::parse(table)?.rows,
            skipped_by_quick: "tool: not installed: zstd".into(),
        };
        let args: Vec<_> = args.split(' ').map(String::from).collect();
        let tier = Tier::parse(&args[0]).unwrap();

        let jobs = plan(tier, &args[1..], &inventory, |commit, _| commit == "old")?;
        let describe = |job: Job| match job.work {
            Work::Tests { names, .. } => names.join("+"),
            Work::Command(_) => job.row.map_or(job.name, |id| id.name),
        };
        Ok(jobs.into_iter().map(describe).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn each_tier_selects_its_tests_once() {
        for (args, expected) in [
            ("quick", "doctests fast+tool timing::t"),
            ("extended", "tool+slow values two-hosts-lost"),
            ("check-extended", "lint tool+slow values two-hosts-lost"),
            ("all", "doctests fast+tool+slow timing::t values two-hosts-lost"),
            ("check", "lint doctests fast+tool+slow timing::t two-hosts-lost"),
            ("all lo", "slow+long"),
            ("long", "long"),
            ("kube", "recovery values recovery-by-hand"),
            ("kube recover", "recovery recovery-by-hand"),
            ("kube recovery", "recovery"),
            ("systemd", "two-hosts-lost"),
            ("stale", "recovery-by-hand recovery two-hosts-lost long values"),
        ] {
            assert_eq!(select(args, TABLE).unwrap(), expected, "{args}");
        }
    }

    #[test]
    fn name_that_selects_nothing_is_an_error() {
        for (args, table) in [
            ("quick slow", TABLE),
            ("all fast typo", TABLE),
            ("versions", TABLE),
            ("quick", "never e2e renamed"),
            ("quick", "never e2e fast"),
        ] {
            assert!(select(args, table).is_err(), "{args} with {table}");
        }
    }

    #[test]
    fn gate_rows_and_their_files_exist() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let text = std::fs::read_to_string(root.join(table::PATH)).unwrap();
        let rows = Table::parse(&text).unwrap().rows;
        for (id, files) in GATE_ROWS {
            assert!(rows.iter().any(|row| row.id.to_string() == id), "{id}");
            for file in files {
                assert!(root.join(file.trim_end_matches('*')).exists(), "{file}");
            }
        }
    }
}
