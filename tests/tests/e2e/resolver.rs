//! Every command resolves names and paths in the same way.

mod failover;
mod keys;

use std::fs;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::process::{CommandOutput, run, run_to_exit};
use etcdr_tests::versions;
use serde_json::{Value, json};

use crate::external_snapshots::gzip;
use crate::stream::{start_archiving, wait_for_archive};

/// The etcd key whose value is the revision at which it was written.
const KEY: &str = "/revision";

/// Configures a secondary repository `second`, with the same recipient as the primary one.
pub(crate) fn add_secondary_repository(backup: &mut BackupFixture) {
    let config = json!({
        "repository": {"url": backup.repository},
        "repositories": [{"name": "second", "url": format!("file://{}", backup.path("second"))}],
    });
    fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();
    backup.unset_env("ETCDR_REPOSITORY");
    backup.run(&["init", "--repository", "second", "--recipient", &backup.recipient()]).assert_ok();
}

/// Writes a new revision whose value is its own number, and returns that number.
fn write_next_revision(cluster: &Cluster) -> i64 {
    let revision = cluster.revision() + 1;
    cluster.put(KEY, revision.to_string());
    revision
}

/// The kinds of source that a command can read.
#[derive(Debug, Clone, Copy, PartialEq)]
enum SourceKind {
    Snapshot,
    PointInTime,
    SecondRepository,
    ExternalFile,
    File,
    CompressedFile,
    DataDirectory,
}

impl SourceKind {
    fn is_path(self) -> bool {
        matches!(self, Self::File | Self::CompressedFile | Self::DataDirectory)
    }
}

/// A fixture with one source of each kind, each at a different revision.
struct Sources {
    backup: BackupFixture,
    cluster: Cluster,
    /// The kind, the command-line name or path, and the revision of each source.
    entries: Vec<(SourceKind, String, i64)>,
}

impl Sources {
    fn new() -> Self {
        let mut backup = BackupFixture::new();
        backup.set_env("ETCD_BIN_DIR", &versions::newest().dir.display().to_string());
        let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
        add_secondary_repository(&mut backup);

        let revision = write_next_revision(&cluster);
        let mut entries = vec![(SourceKind::Snapshot, backup.save(), revision)];

        let revision = write_next_revision(&cluster);
        entries.push((SourceKind::PointInTime, format!("@r{revision}"), revision));
        write_next_revision(&cluster);
        wait_for_archive(&cluster, &agents);
        agents[0].kill();

        let revision = write_next_revision(&cluster);
        backup.run_json(&["snapshot", "save", "--repository", "second"]);
        entries.push((SourceKind::SecondRepository, "latest".to_owned(), revision));

        let save_file = |name: &str| {
            let revision = write_next_revision(&cluster);
            cluster.ctl(&["snapshot", "save", &backup.path(name)]);
            (backup.path(name), revision)
        };
        fs::create_dir(backup.path("external")).unwrap();
        entries.push((
            SourceKind::ExternalFile,
            "latest".to_owned(),
            save_file("external/snapshot.db").1,
        ));

        let (path, revision) = save_file("plain.db");
        entries.push((SourceKind::File, path, revision));

        let (path, revision) = save_file("compressed.db.gz");
        fs::write(&path, gzip(&fs::read(&path).unwrap())).unwrap();
        entries.push((SourceKind::CompressedFile, path, revision));

        let (path, revision) = save_file("member.db");
        let directory = backup.path("member");
        backup.run(&["snapshot", "restore", &path, "--data-dir", &directory]).assert_ok();
        entries.push((SourceKind::DataDirectory, directory, revision));

        backup.unset_env("ETCDR_IDENTITY");
        Self { backup, cluster, entries }
    }

    /// Splits a command line and replaces `SOURCE` with `source`. Drops `--file` unless the source
    /// is a path.
    fn arguments(&self, command: &str, kind: SourceKind, source: &str) -> Vec<String> {
        let args = command.split(' ').filter(|word| *word != "--file" || kind.is_path());
        let mut args: Vec<_> = args.map(|word| word.replace("SOURCE", source)).collect();
        if kind == SourceKind::ExternalFile {
            args.push(format!("--repository=files+{}", self.backup.path("external")));
        }
        args
    }

    /// Runs a command with the decryption key on a pipe, which can be read only once.
    fn run(&self, command: &str, kind: SourceKind, source: &str) -> CommandOutput {
        let mut process = self.backup.command(&["--identity", "/dev/stdin", "--output", "json"]);
        process.args(self.arguments(command, kind, source));
        run_to_exit(&mut process, &fs::read(self.backup.path("keys/identity.txt")).unwrap())
    }

    /// Asserts that a command reads the correct revision from each kind of source that `accepts`
    /// allows, and rejects the other kinds.
    #[track_caller]
    fn check(
        &self,
        command: &str,
        accepts: fn(SourceKind) -> bool,
        revision: impl Fn(Value) -> Value,
    ) {
        for (kind, source, expected) in &self.entries {
            let output = self.run(command, *kind, source);
            if accepts(*kind) {
                let actual = revision(output.assert_ok().json());
                assert_eq!(actual, *expected, "{command} with {kind:?}");
            } else {
                output.assert_code(2);
            }
        }
    }
}

/// Returns a function that extracts the value at a JSON pointer from a report.
fn json_field(pointer: &str) -> impl Fn(Value) -> Value {
    move |report| report.pointer(pointer).unwrap_or_else(|| panic!("{pointer}: {report}")).clone()
}

fn parse_number(text: &str) -> Value {
    text.trim().parse::<i64>().unwrap_or_else(|_| panic!("not a number: {text:?}")).into()
}

#[test]
fn commands_read_the_same_revision_from_each_kind_of_source() {
    let sources = Sources::new();
    let Sources { backup, cluster, .. } = &sources;
    let any_kind = |_| true;

    let restore = "restore --file SOURCE --data-dir restored --bump-revision 0 --dry-run";
    sources.check(restore, any_kind, json_field("/revision"));
    sources.check("verify --file SOURCE", any_kind, json_field("/revision"));
    sources.check("inspect SOURCE", any_kind, json_field("/status/revision"));
    sources.check("snapshot status SOURCE", any_kind, json_field("/revision"));
    sources.check(&format!("snapshot get SOURCE {KEY}"), any_kind, json_field("/keys/0/revision"));

    let live_value = |_| parse_number(&cluster.ctl(&["get", KEY, "--print-value-only"]));
    sources.check(&format!("undelete SOURCE {KEY} --replace --yes"), any_kind, live_value);

    let exported = |_| {
        let status = backup.run_json(&["snapshot", "status", "exported.db"]);
        assert_eq!(status["digest"], "matches", "{status}");
        fs::remove_file(backup.path("exported.db")).unwrap();
        status["revision"].clone()
    };
    sources.check("snapshot export SOURCE exported.db", |kind| !kind.is_path(), exported);

    // A hold modifies only one repository, so `latest` ignores the secondary repository.
    for (kind, source, revision) in &sources.entries {
        let output = sources.run("snapshot hold SOURCE --reason test", *kind, source);
        if kind.is_path() || *kind == SourceKind::ExternalFile {
            output.assert_code(2);
            continue;
        }
        let report = output.assert_ok().json();
        assert_eq!(report["id"], *sources.entries[0].1, "{kind:?}");
        if *kind == SourceKind::PointInTime {
            assert_eq!(report["hold"]["stream"]["moments"]["last"], *revision);
        }
    }
}

#[test]
#[ignore = "extended: starts etcd for each source"]
fn drill_and_open_start_etcd_on_each_kind_of_source() {
    let sources = Sources::new();
    let backup = &sources.backup;

    let drilled = json_field("/scenarios/0/snapshot/revision");
    sources.check("drill SOURCE --warnings-ok", |kind| !kind.is_path(), drilled);

    for (kind, source, revision) in &sources.entries {
        let command = "open SOURCE --identity keys/identity.txt";
        let arguments = sources.arguments(command, *kind, source);
        let mut open = backup.spawn(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        let endpoint = crate::open::wait_for_endpoint(&mut open);

        let get = ["get", KEY, "--print-value-only", "--endpoints", &endpoint];
        let value = run(&versions::newest().tool("etcdctl"), &get).assert_ok().stdout_text();
        assert_eq!(parse_number(&value), *revision, "{kind:?}");
        open.signal("INT");
        wait_until("etcdr open exits", || !open.is_running(), String::new);
    }
}

#[test]
fn commands_that_need_a_stable_database_reject_a_running_member() {
    let mut backup = BackupFixture::new();
    let cluster = crate::one_member_cluster(&mut backup);
    let directory = cluster.members[0].data_dir.display().to_string();

    let restore = backup.run(&["restore", "--file", &directory, "--data-dir", "restored"]);
    assert_ne!(restore.code, 0);
    backup.run(&["verify", "--file", &directory]).assert_code(restore.code);
    backup.run(&["snapshot", "get", &directory, KEY]).assert_code(restore.code);
    backup.run(&["open", &directory]).assert_code(restore.code);
}
