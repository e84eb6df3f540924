//! The safety rules hold for every command that takes a recovery point.
//!
//! Each test builds one situation, and records the values that it has written. It then runs every
//! row of `rules/commands.txt` with every form of name. A command gives the right data, or changes
//! nothing and prints a command that does, which is then run.

mod situations;
mod supervisor;

use std::fs;
use std::path::Path;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::process::{CommandOutput, run};
use etcdr_tests::versions::newest;
use serde_json::Value;

/// The etcd key, and the host file, whose values show which data a command has used.
const KEY: &str = "/value";
const HOST_FILE: &str = "host-file";
/// The value of the key in the running cluster before a command writes to it.
const UNTOUCHED: &str = "untouched";

/// The maximum number of printed commands to try after one refusal.
const MAX_PRINTED_COMMANDS: usize = 6;

/// One line of the table.
#[derive(Debug, Clone, Copy)]
struct Row {
    command: &'static str,
    output: &'static str,
    arguments: &'static str,
}

/// A name or a path, with the values that the operator means by it.
#[derive(Debug, Clone)]
struct Point {
    name: String,
    value: &'static str,
    /// The value in the snapshot that a command reads if it ignores the archived changes.
    saved: &'static str,
}

/// A repository, a running cluster, and what is known about them.
struct Situation {
    backup: BackupFixture,
    cluster: Cluster,
    points: Vec<Point>,
    /// Whether something is wrong. Otherwise, only `latest` beside archived changes may be refused.
    has_fault: bool,
    has_archive: bool,
    /// Whether the data of a moving name cannot be read, so that no command has a way forward.
    is_corrupt: bool,
    /// The commands that must not write without a flag, because there is a sign of harm.
    harmful: &'static [&'static str],
}

fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for line in include_str!("rules/commands.txt").lines() {
        if let [command, output, arguments] = line.split('|').map(str::trim).collect::<Vec<_>>()[..]
        {
            rows.push(Row { command, output, arguments });
        }
    }
    rows
}

impl Point {
    fn new(name: &str, value: &'static str, saved: &'static str) -> Self {
        Self { name: name.to_owned(), value, saved }
    }

    fn is_path(&self) -> bool {
        self.name.starts_with('/')
    }

    fn is_newest(&self) -> bool {
        self.name == "now" || self.name == "latest"
    }

    fn is_in_archive(&self) -> bool {
        self.name == "now" || self.name.starts_with('@')
    }
}

impl Situation {
    fn new(backup: BackupFixture, cluster: Cluster, points: Vec<Point>) -> Self {
        let (has_fault, has_archive, is_corrupt) = (true, false, false);
        Self { backup, cluster, points, has_fault, has_archive, is_corrupt, harmful: &[] }
    }

    /// Runs the matrix. The rows that write to the cluster or the repository come last, after
    /// `before_writes` has stopped whatever would back up their writes.
    fn check(&self, before_writes: impl FnOnce()) {
        let (last, first): (Vec<_>, Vec<_>) = rows()
            .into_iter()
            .partition(|row| ["etcd", "snapshot", "supervisor"].contains(&row.output));
        let mut failures = self.failures_of(&first);
        before_writes();
        if !self.is_external() {
            supervisor::declare_loss(&self.backup);
        }
        failures.extend(self.failures_of(&last));
        assert!(failures.is_empty(), "{}", failures.join("\n\n"));
    }

    fn failures_of(&self, rows: &[Row]) -> Vec<String> {
        let mut failures = Vec::new();
        for row in rows {
            for point in self.points.iter().filter(|point| self.applies(row, point)) {
                let result = match row.output {
                    "path" | "files" | "etcd" | "plan" | "snapshot" | "supervisor" => {
                        self.check_writer(row, point)
                    }
                    "api" => self.check_api_writer(row, point),
                    "server" => self.check_server(row, point),
                    _ => self.check_reader(row, point),
                };
                if let Err(failure) = result {
                    failures.push(format!("{row:?} with {}: {failure}", point.name));
                }
            }
        }
        failures
    }

    fn is_external(&self) -> bool {
        self.backup.repository.starts_with("files+")
    }

    fn applies(&self, row: &Row, point: &Point) -> bool {
        if point.is_path() {
            let readers = ["snapshot get", "verify", "inspect", "snapshot status", "diff"];
            return ["restore", "undelete"].contains(&row.command)
                || readers.contains(&row.command);
        }
        match row.output {
            "snapshot" => self.has_archive && point.is_in_archive(),
            "files" | "stored" | "supervisor" => !self.is_external(),
            // These start etcd, which takes seconds.
            "server" | "drill" => point.name == self.points[0].name,
            _ => true,
        }
    }

    fn words(&self, row: &Row, point: &Point) -> Vec<String> {
        let mut arguments = row.arguments.to_owned();
        if point.is_path() && ["restore", "verify"].contains(&row.command) {
            arguments = format!("--file {arguments}");
        }
        let arguments = arguments.replace("KEY", KEY).replace("OUT", &self.backup.path("out"));
        let arguments = arguments.replace("REPLICA", &self.backup.path("replica"));
        let mut words: Vec<_> = row.command.split(' ').map(str::to_owned).collect();
        words.extend(arguments.split(' ').map(|word| word.replace("POINT", &point.name)));
        words
    }

    fn run(&self, words: &[String]) -> CommandOutput {
        let mut words: Vec<_> = words.iter().map(String::as_str).collect();
        if !words.contains(&"--output") {
            words.extend(["--output", "json"]);
        }
        self.backup.run(&words)
    }

    fn check_writer(&self, row: &Row, point: &Point) -> Result<(), String> {
        // `undelete latest` reverts keys to the snapshot, whatever was archived since.
        let is_revert = row.output == "etcd" && point.name == "latest" && !self.has_fault;
        let expected = if row.output == "files" || is_revert { point.saved } else { point.value };
        let (output, written) = self.write(row, &self.words(row, point));
        let is_harmful = self.harmful.contains(&row.command);
        match written {
            Some(_) if is_harmful => return Err("it wrote despite a sign of harm".to_owned()),
            Some(value) if value == expected && (self.has_fault || output.code == 0) => {
                return Ok(());
            }
            Some(value) => return Err(format!("it wrote {value:?}, not {expected:?}: {output:?}")),
            // A plan for a restore by hand leaves the verification to that restore.
            None if self.is_corrupt
                && point.is_newest()
                && (output.code != 0 || ["plan", "supervisor"].contains(&row.output)) =>
            {
                return Ok(());
            }
            None if output.code == 0 => return Err(format!("it wrote nothing: {output:?}")),
            None => {}
        }
        if !self.has_fault && (point.name != "latest" || expected == point.saved) {
            return Err(format!("it was refused without a fault: {output:?}"));
        }

        // A printed command may meet a second rule, which prints a command of its own.
        let mut commands = offered_commands(row, &output);
        let mut results = Vec::new();
        while !commands.is_empty() && results.len() < MAX_PRINTED_COMMANDS {
            let command = commands.remove(0);
            let (next, written) = self.write(row, &command);
            if written.as_deref() == Some(expected) {
                return Ok(());
            }
            if next.code == 21 {
                commands.extend(offered_commands(row, &next));
            }
            results.push((command, written));
        }
        Err(format!("no printed command writes {expected:?}: {results:?} after {output:?}"))
    }

    /// Runs a command, and returns the value that it has written, or `None` if it changed nothing.
    fn write(&self, row: &Row, words: &[String]) -> (CommandOutput, Option<String>) {
        let out = self.backup.path("out");
        run(Path::new("sh"), &["-c", "rm -rf \"$0\" \"$0\".*", &out]).assert_ok();
        if row.output == "etcd" {
            self.cluster.put(KEY, UNTOUCHED);
        }

        let stored = if row.output == "supervisor" { self.backup.object_keys() } else { vec![] };
        let output = self.run(words);
        let is_done = [0, 3].contains(&output.code);
        let written = match row.output {
            "etcd" => {
                let value = self.cluster.ctl(&["get", KEY, "--print-value-only"]);
                Some(value.trim().to_owned()).filter(|value| value != UNTOUCHED)
            }
            "plan" | "snapshot" | "supervisor" if !is_done => None,
            "plan" => output.json()["source"]["name"].as_str().and_then(|name| self.value_in(name)),
            "snapshot" => {
                let id = output.json()["manifest"]["id"].as_str().unwrap().to_owned();
                self.take_new_snapshot(&id)
            }
            "supervisor" => {
                let id = supervisor::planned_snapshot(&output);
                if stored.iter().any(|key| key.contains(&id)) {
                    self.value_in(&id)
                } else {
                    self.take_new_snapshot(&id)
                }
            }
            _ if !Path::new(&out).exists() => None,
            "files" => {
                let file = format!("{out}{}", self.backup.path(HOST_FILE));
                Some(fs::read_to_string(file).unwrap())
            }
            _ if row.arguments.contains("--all-members") => {
                let member = format!("{out}/a");
                if Path::new(&member).exists() {
                    Some(self.value_in(&member).unwrap_or_default())
                } else {
                    None
                }
            }
            _ => Some(self.value_in(&out).unwrap_or_default()),
        };
        (output, written)
    }

    /// Returns the value of the key in a snapshot that a command has saved, and deletes that.
    fn take_new_snapshot(&self, id: &str) -> Option<String> {
        let value = self.value_in(id);
        drop(self.backup.run(&["snapshot", "hold", id, "--release"]));
        self.backup
            .run(&["snapshot", "delete", id, "--force", "--yes", "--warnings-ok"])
            .assert_ok();
        value
    }

    /// Returns the value of the key in a file or a pinned point, if it can be read.
    fn value_in(&self, source: &str) -> Option<String> {
        let get = ["snapshot", "get", source, KEY, "--public-key", "none"];
        let value = self.backup.run(&get).stdout_text().trim().to_owned();
        if value.is_empty() { None } else { Some(value) }
    }

    fn check_reader(&self, row: &Row, point: &Point) -> Result<(), String> {
        let words = self.words(row, point);
        let output = if row.output == "stdout" {
            self.backup.run(&words.iter().map(String::as_str).collect::<Vec<_>>())
        } else {
            self.run(&words)
        };

        // Such a command takes only snapshots, or finds that retention needs the one it got.
        let is_unfit = row.output == "stored" && [2, 21].contains(&output.code);
        if !self.has_fault && output.code != 0 && !is_unfit {
            return Err(format!("it failed without a fault: {output:?}"));
        }
        let is_silent = output.code == 0 && !output.stderr.contains("warning");
        let expected = if point.name == "latest" { point.saved } else { point.value };
        let is_wrong = match row.output {
            "stdout" => is_silent && output.stdout_text().trim() != expected,
            "drill" => {
                output.code == 0 && self.has_fault && self.harmful.is_empty() && point.is_newest()
            }
            _ => false,
        };
        if is_wrong { Err(format!("it hides the fault: {output:?}")) } else { Ok(()) }
    }

    /// Between a point and itself there is nothing to revert, unless the name is in doubt.
    fn check_api_writer(&self, row: &Row, point: &Point) -> Result<(), String> {
        let is_in_doubt = self.has_fault && self.harmful.is_empty() && point.is_newest();
        let mut output = self.run(&self.words(row, point));
        if is_in_doubt && self.is_corrupt {
            return Ok(());
        }
        // Each of the two points is refused in turn.
        for _ in 0..if is_in_doubt { 2 } else { 0 } {
            if output.code != 21 {
                return Err(format!("it was not refused: {output:?}"));
            }
            output = self.run(&offered_commands(row, &output)[0]);
        }
        if output.code == 3 { Ok(()) } else { Err(format!("it failed: {output:?}")) }
    }

    fn check_server(&self, row: &Row, point: &Point) -> Result<(), String> {
        let words = self.words(row, point);
        let mut open = self.backup.spawn(&words.iter().map(String::as_str).collect::<Vec<_>>());
        wait_until(
            "an answer",
            || open.log().contains("ENDPOINTS=") || !open.is_running(),
            String::new,
        );
        if !open.is_running() {
            return if self.has_fault { Ok(()) } else { Err(open.log()) };
        }

        let endpoint = crate::open::wait_for_endpoint(&mut open);
        let get = ["get", KEY, "--print-value-only", "--endpoints", &endpoint];
        let value = run(&newest().tool("etcdctl"), &get).assert_ok().stdout_text();
        open.signal("INT");
        open.wait();
        if value.trim() == point.value || self.has_fault && open.log().contains("warning") {
            return Ok(());
        }
        Err(format!("it serves {value:?}: {}", open.log()))
    }
}

/// Returns the commands of the same kind that a refusal prints.
fn offered_commands(row: &Row, refusal: &CommandOutput) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    if row.output == "plan" && !refusal.stdout.is_empty() {
        let report: Value = refusal.json();
        let instructions = report["instructions"].as_array().unwrap().iter();
        let lines = instructions.flat_map(|step| step["commands"].as_array().unwrap());
        for line in lines.filter_map(Value::as_str) {
            let Some((_, command)) = line.split_once("etcdr recover --to ") else { continue };
            let command = format!("recover --to {} --dry-run", command.replace(" --dry-run", ""));
            commands.push(
                command.split_whitespace().map(|word| word.trim_matches('\'').to_owned()).collect(),
            );
        }
        return commands;
    }

    commands = refusal.suggested_commands();
    commands.retain(|words| words.join(" ").starts_with(row.command));
    commands
}
