//! The newest snapshot exists only in the secondary repository.

use std::fs;

use etcdr_tests::backup::Backup;
use etcdr_tests::clock::next_second;
use etcdr_tests::etcd::Cluster;
use serde_json::Value;

use super::{KEY, add_secondary, next_revision};
use crate::one_member_cluster;
use crate::stream::in_a_second;

/// Commands that only read, with the location of the revision in their JSON output.
const READERS: [(&str, &str); 5] = [
    ("restore NAME --data-dir restored --bump-revision 0 --dry-run", "/revision"),
    ("verify NAME", "/revision"),
    ("inspect NAME", "/status/revision"),
    ("snapshot show NAME", "/manifest/revision"),
    ("snapshot get NAME /revision", "/keys/0/revision"),
];

/// Snapshots at revisions 2 (in both repositories), 3 (primary) and 4 (second).
struct Failover {
    place: Backup,
    cluster: Cluster,
}

impl Failover {
    fn new() -> Self {
        let mut place = Backup::new();
        let cluster = one_member_cluster(&mut place);
        add_secondary(&mut place);

        let failover = Self { place, cluster };
        failover.save("primary");
        failover.place.run(&["copy", "--all", "--to", "second"]).ok();
        failover.save("primary");
        next_second();
        failover.save("second");
        failover
    }

    fn save(&self, repository: &str) {
        next_revision(&self.cluster);
        self.place.json(&["snapshot", "save", "--repository", repository]);
    }

    /// Checks the revision that each reader finds, and its exit code.
    #[track_caller]
    fn check(&self, readers: &[(&str, &str)], name: &str, revision: i64, code: i32) {
        for (command, pointer) in readers {
            let command = format!("{} --output json", command.replace("NAME", name));
            let report = self.place.run(&command.split(' ').collect::<Vec<_>>()).ends_with(code);
            assert_eq!(report.json().pointer(pointer), Some(&revision.into()), "{command}");
        }
    }

    fn plan_codes(&self, name: &str) -> Vec<String> {
        let plan = self.place.json(&["restore", name, "--data-dir", "restored", "--dry-run"]);
        codes(&plan["notices"])
    }
}

fn codes(list: &Value) -> Vec<String> {
    let list = list.as_array().unwrap();
    list.iter().map(|item| item["code"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn relative_names_consider_every_repository() {
    let failover = Failover::new();
    let time = in_a_second();

    for name in ["now", "latest", &time, "@r100"] {
        failover.check(&READERS, name, 4, 0);
    }
    let restore = &READERS[..1];
    for (name, revision) in [("latest~1", 3), ("latest~2", 2), ("@r3", 3)] {
        failover.check(restore, name, revision, 0);
    }
    failover.check(restore, "now --repository primary", 3, 0);
    failover.place.run(&["verify", "latest~3"]).ends_with(21);
    assert!(failover.plan_codes("latest").contains(&"replica.newest".to_owned()));
    failover.place.run(&["timeline"]).ok().saying("etcdr timeline --repository second");
}

#[test]
fn a_missing_or_empty_primary_repository_does_not_hide_the_second() {
    let failover = Failover::new();
    let place = &failover.place;

    fs::remove_dir_all(place.path("repository")).unwrap();
    failover.check(&READERS, "latest", 4, 0);
    assert!(failover.plan_codes("latest").contains(&"replica.failover".to_owned()));
    place.run(&["verify", "latest", "--repository", "primary"]).ends_with(10);

    place.run(&["init", "--recipient", &place.recipient()]).ok();
    failover.check(&READERS[..2], "now", 4, 0);
    failover.check(&READERS[..2], "latest~1", 2, 0);
}

#[test]
#[ignore = "extended: slow"]
fn a_later_snapshot_with_a_lower_revision_is_reported_and_not_chosen() {
    let mut failover = Failover::new();
    failover.save("primary");

    // The cluster loses its data, and saves to the second repository again.
    failover.cluster.kill();
    fs::remove_dir_all(failover.place.path("live")).unwrap();
    failover.cluster = one_member_cluster(&mut failover.place);
    next_second();
    failover.save("second");

    failover.check(&READERS[..2], "latest", 5, 3);
    assert!(failover.plan_codes("now").contains(&"replica.not_used".to_owned()));
    failover.place.run(&["snapshot", "get", "latest", KEY]).ends_with(3);
}

#[test]
fn audit_and_status_count_a_snapshot_that_only_the_second_repository_has() {
    let mut place = Backup::new();
    let cluster = one_member_cluster(&mut place);
    add_secondary(&mut place);
    cluster.ctl(&["snapshot", "save", &place.path("old.db")]);
    place.json(&["snapshot", "import", "old.db", "--taken-at", "2020-01-01T00:00:00Z"]);
    let import = ["snapshot", "import", "old.db", "--repository", "second"];
    let newest = place.json(&import)["manifest"]["id"].clone();

    let audit = |flags: &[&str]| {
        codes(&place.json(&[&["audit", "--max-age", "1h"], flags].concat())["findings"])
    };
    assert_eq!(audit(&[]), ["snapshot.only_in_secondary"]);
    assert_eq!(audit(&["--repository", "primary"]), ["snapshot.stale"]);

    let status = &place.json(&["status", "--all-clusters"])["clusters"][0];
    assert_eq!(status["newest"], newest);
    assert!(status["loss_seconds"].as_u64().unwrap() < 3600, "{status}");

    // Without an agent, `status` reads the repositories itself.
    let socket = format!("unix://{}", place.path("absent.sock"));
    let output = place.run(&["status", "--agent", &socket]).ends_with(1);
    assert!(output.stderr.contains(&place.path("second")), "{output:?}");
}

mod timing {
    use std::net::TcpListener;
    use std::time::{Duration, Instant};

    use serde_json::json;

    use super::*;

    #[test]
    #[ignore = "extended: waits for a timeout"]
    fn an_unreachable_secondary_costs_one_short_wait_and_a_note() {
        let (mut place, _) = crate::place_with_snapshot(etcdr_tests::versions::newest());
        // It accepts connections, and never responds.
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
            place.set(name, value);
        }
        let config = json!({
            "repository": {"url": place.repository},
            "repositories": [{"name": "second", "url": "s3://bucket/prefix"}],
        });
        fs::write(place.path("etcdr.yaml"), config.to_string()).unwrap();
        place.unset("ETCDR_REPOSITORY");

        // A dry run resolves two names: its source, and the newest state to compare with.
        let dry_run = |flags: &[&str]| {
            let began = Instant::now();
            let command = ["restore", "now", "--data-dir", "restored", "--dry-run", "-o", "json"];
            let output = place.run(&[&command, flags].concat()).ok();
            (began.elapsed(), codes(&output.json()["notices"]))
        };
        let (alone, _) = dry_run(&["--repository", "primary"]);
        let (elapsed, codes) = dry_run(&[]);

        assert!(codes.contains(&"replica.unreachable".to_owned()), "{codes:?}");
        assert!(elapsed < alone + Duration::from_secs(7), "{elapsed:?} instead of {alone:?}");
    }
}
