//! Every command resolves names and paths in the same way.

mod failover;
mod keys;

use std::fs;

use etcdr_tests::backup::Backup;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::until;
use etcdr_tests::process::{Said, finish, run};
use etcdr_tests::versions;
use serde_json::{Value, json};

use crate::external_snapshots::gzip;
use crate::stream::{archived, archiving};

const KEY: &str = "/revision";

/// Configures a secondary repository `second`, with the same recipient as the primary one.
pub(crate) fn add_secondary(place: &mut Backup) {
    let config = json!({
        "repository": {"url": place.repository},
        "repositories": [{"name": "second", "url": format!("file://{}", place.path("second"))}],
    });
    fs::write(place.path("etcdr.yaml"), config.to_string()).unwrap();
    place.unset("ETCDR_REPOSITORY");
    place.run(&["init", "--repository", "second", "--recipient", &place.recipient()]).ok();
}

/// Writes a new revision whose value is its own number, and returns that number.
fn next_revision(cluster: &Cluster) -> i64 {
    let revision = cluster.revision() + 1;
    cluster.ctl(&["put", KEY, &revision.to_string()]);
    revision
}

/// The ways to give a command its data.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Snapshot,
    PointInTime,
    SecondRepository,
    ExternalFile,
    File,
    CompressedFile,
    DataDirectory,
}

impl Kind {
    fn is_path(self) -> bool {
        matches!(self, Self::File | Self::CompressedFile | Self::DataDirectory)
    }
}

/// One source of each kind, each at another revision.
struct Sources {
    place: Backup,
    cluster: Cluster,
    all: Vec<(Kind, String, i64)>,
}

impl Sources {
    fn new() -> Self {
        let mut place = Backup::new();
        place.set("ETCD_BIN_DIR", &versions::newest().dir.display().to_string());
        let (cluster, mut agents) = archiving(&mut place, |_| ());
        add_secondary(&mut place);

        let revision = next_revision(&cluster);
        let mut all = vec![(Kind::Snapshot, place.save(), revision)];

        let revision = next_revision(&cluster);
        all.push((Kind::PointInTime, format!("@r{revision}"), revision));
        next_revision(&cluster);
        archived(&cluster, &agents);
        agents[0].kill();

        let revision = next_revision(&cluster);
        place.json(&["snapshot", "save", "--repository", "second"]);
        all.push((Kind::SecondRepository, "latest".to_owned(), revision));

        let save_file = |name: &str| {
            let revision = next_revision(&cluster);
            cluster.ctl(&["snapshot", "save", &place.path(name)]);
            (place.path(name), revision)
        };
        fs::create_dir(place.path("external")).unwrap();
        all.push((Kind::ExternalFile, "latest".to_owned(), save_file("external/snapshot.db").1));

        let (path, revision) = save_file("plain.db");
        all.push((Kind::File, path, revision));

        let (path, revision) = save_file("compressed.db.gz");
        fs::write(&path, gzip(&fs::read(&path).unwrap())).unwrap();
        all.push((Kind::CompressedFile, path, revision));

        let (path, revision) = save_file("member.db");
        let directory = place.path("member");
        place.run(&["snapshot", "restore", &path, "--data-dir", &directory]).ok();
        all.push((Kind::DataDirectory, directory, revision));

        place.unset("ETCDR_IDENTITY");
        Self { place, cluster, all }
    }

    /// Replaces `SOURCE` with the source. `--file SOURCE` loses its flag if the source is a name.
    fn arguments(&self, command: &str, kind: Kind, source: &str) -> Vec<String> {
        let words = command.split(' ').filter(|word| *word != "--file" || kind.is_path());
        let mut words: Vec<_> = words.map(|word| word.replace("SOURCE", source)).collect();
        if kind == Kind::ExternalFile {
            words.push(format!("--repository=files+{}", self.place.path("external")));
        }
        words
    }

    /// Runs a command with the identity on a pipe, which can be read only once.
    fn run(&self, command: &str, kind: Kind, source: &str) -> Said {
        let mut process = self.place.command(&["--identity", "/dev/stdin", "--output", "json"]);
        process.args(self.arguments(command, kind, source));
        finish(&mut process, &fs::read(self.place.path("keys/identity.txt")).unwrap())
    }

    /// Checks that a command reads the right revision of each source, or rejects its kind.
    #[track_caller]
    fn check(&self, command: &str, accepts: fn(Kind) -> bool, revision: impl Fn(Value) -> Value) {
        for (kind, source, expected) in &self.all {
            let output = self.run(command, *kind, source);
            if accepts(*kind) {
                let actual = revision(output.ok().json());
                assert_eq!(actual, *expected, "{command} with {kind:?}");
            } else {
                output.ends_with(2);
            }
        }
    }
}

fn field(pointer: &str) -> impl Fn(Value) -> Value {
    move |report| report.pointer(pointer).unwrap_or_else(|| panic!("{pointer}: {report}")).clone()
}

fn number(text: &str) -> Value {
    text.trim().parse::<i64>().unwrap_or_else(|_| panic!("not a number: {text:?}")).into()
}

#[test]
fn commands_read_the_same_revision_from_each_kind_of_source() {
    let sources = Sources::new();
    let Sources { place, cluster, .. } = &sources;
    let any = |_| true;

    let restore = "restore --file SOURCE --data-dir restored --bump-revision 0 --dry-run";
    sources.check(restore, any, field("/revision"));
    sources.check("verify --file SOURCE", any, field("/revision"));
    sources.check("inspect SOURCE", any, field("/status/revision"));
    sources.check("snapshot status SOURCE", any, field("/revision"));
    sources.check(&format!("snapshot get SOURCE {KEY}"), any, field("/keys/0/revision"));

    let live_value = |_| number(&cluster.ctl(&["get", KEY, "--print-value-only"]));
    sources.check(&format!("undelete SOURCE {KEY} --replace --yes"), any, live_value);

    let exported = |_| {
        let status = place.json(&["snapshot", "status", "exported.db"]);
        assert_eq!(status["digest"], "matches", "{status}");
        fs::remove_file(place.path("exported.db")).unwrap();
        status["revision"].clone()
    };
    sources.check("snapshot export SOURCE exported.db", |kind| !kind.is_path(), exported);

    // A hold modifies one repository, so `latest` does not reach into the second one.
    for (kind, source, revision) in &sources.all {
        let output = sources.run("snapshot hold SOURCE --reason test", *kind, source);
        if kind.is_path() || *kind == Kind::ExternalFile {
            output.ends_with(2);
            continue;
        }
        let report = output.ok().json();
        assert_eq!(report["id"], *sources.all[0].1, "{kind:?}");
        if *kind == Kind::PointInTime {
            assert_eq!(report["hold"]["stream"]["moments"]["last"], *revision);
        }
    }
}

#[test]
#[ignore = "extended: starts etcd for each source"]
fn drill_and_open_start_etcd_on_each_kind_of_source() {
    let sources = Sources::new();
    let place = &sources.place;

    let drilled = field("/scenarios/0/snapshot/revision");
    sources.check("drill SOURCE --warnings-ok", |kind| !kind.is_path(), drilled);

    for (kind, source, revision) in &sources.all {
        let command = "open SOURCE --identity keys/identity.txt";
        let arguments = sources.arguments(command, *kind, source);
        let mut open = place.spawn(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        let endpoint = crate::open::endpoint(&mut open);

        let get = ["get", KEY, "--print-value-only", "--endpoints", &endpoint];
        let value = run(&versions::newest().tool("etcdctl"), &get).ok().stdout_text();
        assert_eq!(number(&value), *revision, "{kind:?}");
        open.signal("INT");
        until("etcdr open exits", || !open.alive(), String::new);
    }
}

#[test]
fn commands_that_need_a_stable_database_reject_a_running_member() {
    let mut place = Backup::new();
    let cluster = crate::one_member_cluster(&mut place);
    let directory = cluster.members[0].data_dir.display().to_string();

    let restore = place.run(&["restore", "--file", &directory, "--data-dir", "restored"]);
    assert_ne!(restore.code, 0);
    place.run(&["verify", "--file", &directory]).ends_with(restore.code);
    place.run(&["snapshot", "get", &directory, KEY]).ends_with(restore.code);
    place.run(&["open", &directory]).ends_with(restore.code);
}
