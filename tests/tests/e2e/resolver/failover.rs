//! Name resolution when the newest snapshot exists only in the secondary repository.

use std::fs;
use std::net::TcpListener;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::trees::remove_tree;
use serde_json::{Value, json};

use super::{KEY, add_secondary_repository, write_next_revision};
use crate::one_member_cluster;
use crate::stream::mark_point_in_time;

/// Read-only commands, each with the JSON pointer to the revision in its output.
const READ_COMMANDS: [(&str, &str); 5] = [
    ("restore NAME --data-dir restored --bump-revision 0 --dry-run", "/revision"),
    ("verify NAME", "/revision"),
    ("inspect NAME", "/status/revision"),
    ("snapshot show NAME", "/manifest/revision"),
    ("snapshot get NAME /revision", "/keys/0/revision"),
];

/// Two repositories with snapshots at revisions 2 (in both), 3 (primary only) and 4 (secondary
/// only).
struct FailoverFixture {
    backup: BackupFixture,
    cluster: Cluster,
}

impl FailoverFixture {
    fn new() -> Self {
        let mut backup = BackupFixture::new();
        let cluster = one_member_cluster(&mut backup);
        add_secondary_repository(&mut backup);

        let failover = Self { backup, cluster };
        failover.save("primary");
        failover.backup.run(&["copy", "--all", "--to", "second"]).assert_ok();
        failover.save("primary");
        wait_for_next_second();
        failover.save("second");
        failover
    }

    fn save(&self, repository: &str) {
        write_next_revision(&self.cluster);
        self.backup.run_json(&["snapshot", "save", "--repository", repository]);
    }

    /// Asserts that each command resolves `name` to `revision` and exits with `code`.
    #[track_caller]
    fn check(&self, commands: &[(&str, &str)], name: &str, revision: i64, code: i32) {
        for (command, pointer) in commands {
            let command = format!("{} --output json", command.replace("NAME", name));
            let report = self.backup.run(&command.split(' ').collect::<Vec<_>>()).assert_code(code);
            assert_eq!(report.json().pointer(pointer), Some(&revision.into()), "{command}");
        }
    }

    fn restore_notice_codes(&self, name: &str) -> Vec<String> {
        let plan = self.backup.run_json(&["restore", name, "--data-dir", "restored", "--dry-run"]);
        codes(&plan["notices"])
    }
}

fn codes(list: &Value) -> Vec<String> {
    let list = list.as_array().unwrap();
    list.iter().map(|item| item["code"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn relative_names_consider_every_repository() {
    let failover = FailoverFixture::new();
    let time = mark_point_in_time();

    for name in ["now", "latest", &time, "@r100"] {
        failover.check(&READ_COMMANDS, name, 4, 0);
    }
    let restore = &READ_COMMANDS[..1];
    for (name, revision) in [("latest~1", 3), ("latest~2", 2), ("@r3", 3)] {
        failover.check(restore, name, revision, 0);
    }
    failover.check(restore, "now --repository primary", 3, 0);
    failover.backup.run(&["verify", "latest~3"]).assert_code(21);
    assert!(failover.restore_notice_codes("latest").contains(&"replica.newest".to_owned()));
    failover
        .backup
        .run(&["timeline"])
        .assert_ok()
        .assert_stderr("etcdr timeline --repository second");
}

#[test]
fn missing_or_empty_primary_repository_does_not_hide_the_secondary() {
    let failover = FailoverFixture::new();
    let backup = &failover.backup;

    remove_tree(backup.path("repository")).unwrap();
    failover.check(&READ_COMMANDS, "latest", 4, 0);
    assert!(failover.restore_notice_codes("latest").contains(&"replica.failover".to_owned()));
    backup.run(&["verify", "latest", "--repository", "primary"]).assert_code(10);

    backup.run(&["init", "--recipient", &backup.recipient()]).assert_ok();
    failover.check(&READ_COMMANDS[..2], "now", 4, 0);
    failover.check(&READ_COMMANDS[..2], "latest~1", 2, 0);
}

#[test]
#[ignore = "extended: slow"]
fn later_snapshot_with_a_lower_revision_is_reported_and_not_chosen() {
    let mut failover = FailoverFixture::new();
    failover.save("primary");

    // The cluster loses its data, and then saves to the secondary repository.
    failover.cluster.kill();
    remove_tree(failover.backup.path("live")).unwrap();
    failover.cluster = one_member_cluster(&mut failover.backup);
    wait_for_next_second();
    failover.save("second");

    failover.check(&READ_COMMANDS[1..2], "latest", 5, 3);
    failover.backup.run(&["verify", "now"]).assert_code(3).assert_stderr("--repository second");
    for name in ["latest", "now"] {
        let plan = ["restore", name, "--data-dir", "restored", "--dry-run", "-o", "json"];
        let mut revisions = Vec::new();
        for command in failover.backup.run(&plan).assert_code(21).suggested_commands() {
            let args: Vec<_> = command.iter().map(String::as_str).collect();
            revisions.push(failover.backup.run(&args).json()["revision"].take());
        }
        assert_eq!(revisions, [2, 5], "{name}");
    }
    failover.backup.run(&["snapshot", "get", "latest", KEY]).assert_code(3);
}

#[test]
fn audit_and_status_include_a_snapshot_that_is_only_in_the_secondary_repository() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    add_secondary_repository(&mut backup);
    cluster.ctl(&["snapshot", "save", &backup.path("old.db")]);
    backup.run_json(&["snapshot", "import", "old.db", "--taken-at", "2020-01-01T00:00:00Z"]);
    let import = ["snapshot", "import", "old.db", "--repository", "second"];
    let newest = backup.run_json(&import)["manifest"]["id"].clone();

    let audit = |flags: &[&str]| {
        codes(&backup.run_json(&[&["audit", "--max-age", "1h"], flags].concat())["findings"])
    };
    assert_eq!(audit(&[]), ["snapshot.only_in_secondary"]);
    assert_eq!(audit(&["--repository", "primary"]), ["snapshot.stale"]);

    let status = &backup.run_json(&["status", "--all-clusters"])["clusters"][0];
    assert_eq!(status["newest"], newest);
    assert!(status["loss_seconds"].as_u64().unwrap() < 3600, "{status}");

    // Without an agent, `status` reads the repositories itself.
    let socket = format!("unix://{}", backup.path("absent.sock"));
    let output = backup.run(&["status", "--agent", &socket]).assert_code(1);
    assert!(output.stderr.contains(&backup.path("second")), "{output:?}");
}

#[test]
#[ignore = "extended: waits for a timeout"]
fn unreachable_secondary_is_contacted_once_and_causes_a_note() {
    let (mut backup, _) = crate::backup_with_snapshot(etcdr_tests::versions::newest());
    // This server accepts connections but never responds.
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    for (name, value) in [
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
        ("AWS_REGION", "us-east-1"),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
    ] {
        backup.set_env(name, value);
    }
    let config = json!({
        "repository": {"url": backup.repository},
        "repositories": [{"name": "second", "url": "s3://bucket/prefix"}],
    });
    fs::write(backup.path("etcdr.yaml"), config.to_string()).unwrap();
    backup.unset_env("ETCDR_REPOSITORY");

    // A dry run resolves two names: its source, and the newest state to compare with.
    let dry_run = ["restore", "now", "--data-dir", "restored", "--dry-run", "-o", "json"];
    let codes = codes(&backup.run(&dry_run).assert_ok().json()["notices"]);
    assert!(codes.contains(&"replica.unreachable".to_owned()), "{codes:?}");

    listener.set_nonblocking(true).unwrap();
    assert_eq!(listener.incoming().map_while(Result::ok).count(), 1);
}
