//! Tests that no command reports false success when the storage backend fails silently.
//!
//! Each command first runs without faults, while the server records the kinds of objects that it
//! writes, deletes, reads and lists. Every applicable fault is then injected for each of them.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::process::CommandOutput;
use etcdr_tests::s3::S3Server;
use etcdr_tests::silent_faults::{SilentFault, StoreOperation, StoredObjectKind};
use etcdr_tests::trees::{copy_tree, remove_tree};
use etcdr_tests::{rounds, versions};
use serde_json::Value;

use super::assert_matches_table;

/// The commands that write to a repository or read snapshot data. `{held}` stands for a snapshot
/// with a hold, `{free}` for one without, and `{new}` for a path that does not exist.
const COMMANDS: [(&str, &[&str]); 13] = [
    ("init", &["init", "--recipient", "{recipient}"]),
    ("sign", &["repository", "sign"]),
    ("save", &["snapshot", "save"]),
    ("import", &["snapshot", "import", "{file}"]),
    ("hold", &["snapshot", "hold", "{free}", "--reason", "a test"]),
    ("release", &["snapshot", "hold", "{held}", "--release"]),
    ("delete", &["snapshot", "delete", "{free}", "--yes"]),
    ("prune", &["prune", "--keep-last", "1", "--grace", "0s"]),
    ("audit", &["audit", "--level", "object"]),
    ("check", &["config", "check"]),
    ("verify", &["verify", "{free}", "--level", "semantic"]),
    ("export", &["snapshot", "export", "{free}", "{new}"]),
    ("restore", &["restore", "{free}", "--name", "m", "--data-dir", "{new}"]),
];

/// The number of fixtures, each with its own S3 server, that run concurrently.
const CONCURRENCY: usize = 6;

/// An S3 repository with snapshots and a host with local state for it. Both can be reset.
struct StoreFixture {
    s3: S3Server,
    backup: BackupFixture,
    held_id: String,
    unheld_id: String,
    recipient: String,
    snapshot_file: String,
}

impl StoreFixture {
    fn new(cluster: &Cluster) -> Self {
        let s3 = S3Server::start();
        let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
        backup.use_cluster(cluster);
        backup.set_env("ETCDR_SIGNING_KEY", &backup.path("keys/signing.key"));
        backup.set_env("ETCDR_PUBLIC_KEY", &backup.path("keys/signing.pub"));
        backup.run(&["repository", "sign"]).assert_ok();

        let save = || {
            wait_for_next_second();
            backup.save()
        };
        let held_id = save();
        let unheld_id = save();
        save();
        backup.run(&["snapshot", "hold", &held_id, "--reason", "a test"]).assert_ok();

        let snapshot_file = backup.path("file.db");
        backup.run(&["snapshot", "export", "latest", &snapshot_file]).assert_ok();
        let config = format!(
            "repository:\n  url: {}\n  retry_for: 200ms\netcd:\n  endpoint: {}\n",
            s3.url(),
            cluster.endpoint()
        );
        fs::write(backup.path("etcdr.yaml"), config).unwrap();

        let fixture =
            Self { recipient: backup.recipient(), s3, backup, held_id, unheld_id, snapshot_file };
        for (dir, saved_copy) in fixture.saved_dirs() {
            copy_tree(&dir, &saved_copy);
        }
        fixture
    }

    /// Returns each directory that a command may change, with the location of its saved copy.
    fn saved_dirs(&self) -> [(PathBuf, PathBuf); 2] {
        let store = self.s3.bucket_dir().parent().unwrap().to_owned();
        let local_state = PathBuf::from(self.backup.path(".local"));
        let saved_copy = |name: &str| PathBuf::from(self.backup.path(name));
        [(store, saved_copy("kept-store")), (local_state, saved_copy("kept-memory"))]
    }

    /// Restores the bucket and the local state to their initial contents.
    fn reset(&self) {
        for (dir, saved_copy) in self.saved_dirs() {
            for entry in dir.read_dir().unwrap().flatten() {
                remove_tree(entry.path()).unwrap();
            }
            copy_tree(&saved_copy, &dir);
        }
    }

    /// Returns a path in a newly emptied directory.
    fn fresh_output_path(&self) -> String {
        let dir = self.backup.path("new");
        let _ = remove_tree(&dir);
        fs::create_dir(&dir).unwrap();
        format!("{dir}/m")
    }

    fn run(&self, command_index: usize) -> CommandOutput {
        let expand = |arg: &&str| match *arg {
            "{recipient}" => self.recipient.clone(),
            "{held}" => self.held_id.clone(),
            "{free}" => self.unheld_id.clone(),
            "{file}" => self.snapshot_file.clone(),
            "{new}" => self.fresh_output_path(),
            arg => arg.to_owned(),
        };

        let (name, args) = COMMANDS[command_index];
        if name == "init" {
            fs::remove_file(self.s3.bucket_dir().join("etcd/etcdr.json")).unwrap();
        }
        let args: Vec<_> = args.iter().map(expand).chain(["-o".into(), "json".into()]).collect();
        self.backup.run(&args.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Returns `true` if the repository and the output files match the success that the command
    /// reported. No fault may be active.
    fn is_report_accurate(&self, command_index: usize, output: &CommandOutput) -> bool {
        let list = self.backup.run(&["snapshot", "list", "-o", "json"]);
        if !matches!(list.code, 0 | 3) {
            return false;
        }
        let list = list.json();
        let snapshots = list["snapshots"].as_array().unwrap();
        let find = |id: &str| snapshots.iter().find(|snapshot| snapshot["id"] == id);
        let is_held = |id: &str| find(id).is_some_and(|snapshot| snapshot.get("held").is_some());
        let is_intact = |id: &str| {
            let verified = self.backup.run(&["verify", id, "--level", "content"]);
            matches!(verified.code, 0 | 3)
        };

        let reported = || output.json();
        match COMMANDS[command_index].0 {
            "save" | "import" => reported()["manifest"]["id"]
                .as_str()
                .is_some_and(|id| find(id).is_some() && is_intact(id)),
            "hold" => is_held(&self.unheld_id),
            "release" => !is_held(&self.held_id),
            "delete" | "prune" => {
                let report = reported();
                let mut entries = report["snapshots"].as_array().unwrap().iter();
                is_held(&self.held_id)
                    && entries.all(|entry| {
                        entry["outcome"] != "deleted"
                            || find(entry["id"].as_str().unwrap()).is_none()
                    })
            }
            "sign" => {
                let shown = self.backup.run(&["repository", "show", "-o", "json"]);
                shown.code == 0 && shown.json()["signature"] == "good"
            }
            "export" => {
                let exported = self.backup.path("new/m");
                self.backup.run(&["verify", "--file", &exported, "--level", "content"]).code == 0
            }
            "restore" => {
                let restored = self.backup.path("new/m");
                self.backup.run(&["inspect", &restored]).code == 0
            }
            // For the other commands, the only check is that the repository can be listed.
            _ => true,
        }
    }

    /// Asserts that every listed snapshot passes verification.
    fn assert_snapshots_intact(&self, context: &str) {
        let list = self.backup.run(&["snapshot", "list", "-o", "json"]);
        let Ok(list) = serde_json::from_slice::<Value>(&list.stdout) else { return };
        for snapshot in list["snapshots"].as_array().into_iter().flatten() {
            let id = snapshot["id"].as_str().unwrap();
            let verified = self.backup.run(&["verify", id, "--level", "object"]);
            assert!(matches!(verified.code, 0 | 3), "{context}: {verified:?}");
        }
    }
}

/// A row of the outcome table: an index into [`COMMANDS`], a request type and a kind of object.
type FaultCase = (usize, StoreOperation, StoredObjectKind);

/// By default, only one in this many cases runs. Set `ETCDR_TEST_ROUNDS` to run all of them.
const DEFAULT_CASE_STRIDE: usize = 7;

#[test]
#[ignore = "extended: exhaustive loop"]
fn silent_storage_faults_never_cause_false_success() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(versions::newest(), 1, dir.path());
    cluster.ctl(&["put", "/registry/pods/a", "1"]);
    let fixtures: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> =
            (0..CONCURRENCY).map(|_| scope.spawn(|| StoreFixture::new(&cluster))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });

    // Run each command without faults to find the requests that it makes.
    let mut cases: Vec<FaultCase> = Vec::new();
    for command_index in 0..COMMANDS.len() {
        let fixture = &fixtures[0];
        fixture.s3.quirks.silent_faults.take_requests();
        let output = fixture.run(command_index);
        let requests = fixture.s3.quirks.silent_faults.take_requests();
        assert!(
            matches!(output.code, 0 | 3) && fixture.is_report_accurate(command_index, &output),
            "{output:?}"
        );
        cases
            .extend(requests.into_iter().map(|(operation, kind)| (command_index, operation, kind)));
        fixture.reset();
    }

    let filter = std::env::var("ETCDR_TEST_ONLY").unwrap_or_default();
    let stride = if rounds(0) == 0 && filter.is_empty() { DEFAULT_CASE_STRIDE } else { 1 };
    let cases: Vec<_> =
        cases.iter().step_by(stride).filter(|case| case_label(case).contains(&filter)).collect();

    let next_index = AtomicUsize::new(0);
    let results = Mutex::new(BTreeMap::new());
    std::thread::scope(|scope| {
        for fixture in &fixtures {
            scope.spawn(|| {
                while let Some(case) = cases.get(next_index.fetch_add(1, Ordering::Relaxed)) {
                    let outcomes = run_with_each_fault(fixture, case);
                    results.lock().unwrap().insert((*case).clone(), outcomes);
                }
            });
        }
    });

    let table = render_table(&results.into_inner().unwrap());
    assert!(!table.contains("FALSE"), "{table}");
    if rounds(0) > 0 {
        return assert_matches_table("lying-store", &table);
    }

    let expected = include_str!("lying-store.txt");
    let mismatches: Vec<_> = table
        .lines()
        .filter(|row| !expected.lines().any(|expected_row| expected_row == *row))
        .collect();
    assert!(mismatches.is_empty(), "other than in lying-store.txt:\n{}", mismatches.join("\n"));
}

/// Runs the command once with each fault that applies to the case, and returns the outcomes.
fn run_with_each_fault(
    fixture: &StoreFixture,
    (command_index, operation, kind): &FaultCase,
) -> Vec<(SilentFault, &'static str)> {
    let faults = SilentFault::ALL.into_iter().filter(|fault| fault.operation() == *operation);
    let run_with_fault = |fault| {
        let context = format!("{}: {fault:?} {kind}", COMMANDS[*command_index].0);
        fixture.s3.quirks.silent_faults.inject(fault, kind);
        let output = fixture.run(*command_index);
        let times_fired = fixture.s3.quirks.silent_faults.stop_injecting();
        if std::env::var_os("ETCDR_TEST_SHOW").is_some() {
            let list = fixture.backup.run(&["snapshot", "list"]);
            eprintln!("{context}: {output:?}\nthen {list:?}");
        }

        let outcome = match output.code {
            _ if times_fired == 0 => "-",
            0 | 3 if !fixture.is_report_accurate(*command_index, &output) => "FALSE",
            0 => "true",
            3 => "warned",
            code => {
                assert!(
                    code > 0 && code != 101 && !output.stderr.is_empty(),
                    "{context}: {output:?}"
                );
                "failed"
            }
        };

        fixture.assert_snapshots_intact(&context);
        fixture.reset();
        (fault, outcome)
    };
    faults.map(run_with_fault).collect()
}

/// Returns the leading columns of the table row for a case.
fn case_label((command_index, operation, kind): &FaultCase) -> String {
    let operation = format!("{operation:?}").to_lowercase();
    format!("{:<9}{operation:<8}{:<28}", COMMANDS[*command_index].0, kind.to_string())
}

fn render_table(results: &BTreeMap<FaultCase, Vec<(SilentFault, &'static str)>>) -> String {
    let mut text = String::new();
    for (case, outcomes) in results {
        text.push_str(&case_label(case));
        let cells: Vec<_> = outcomes
            .iter()
            .map(|(fault, outcome)| format!("{}: {outcome}", format!("{fault:?}").to_lowercase()))
            .collect();
        writeln!(text, "{}", cells.join(", ")).unwrap();
    }
    text
}
