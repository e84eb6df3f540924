//! Tests of configurations in which two repositories are the same location under different names.
//!
//! Every command that could delete from the replica must detect the alias, however the location is
//! spelled or reached, so that the primary repository loses nothing.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::s3::S3Server;
use etcdr_tests::source::SourceSnapshot;
use etcdr_tests::trees::{copy_tree, move_tree};
use etcdr_tests::wording::{wording, wording_with};
use etcdr_tests::{process, versions};
use serde_json::{Value, json};

/// The location of the replica relative to the primary repository.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Location {
    /// The replica is an alias of the primary repository.
    Same,
    /// The replica is stored separately.
    Separate,
}

/// A primary repository with three snapshots.
struct AliasFixture {
    backup: BackupFixture,
    primary_config: Value,
}

impl AliasFixture {
    fn new(backup: BackupFixture, primary_config: Value) -> Self {
        let mut fixture = Self { backup, primary_config };
        let file = SourceSnapshot::for_version(versions::newest()).file.display().to_string();
        for time in ["2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z", "2026-01-03T00:00:00Z"] {
            fixture.backup.run(&["snapshot", "import", &file, "--taken-at", time]).assert_ok();
        }
        fixture.backup.unset_env("ETCDR_REPOSITORY");
        fixture
    }

    fn on_disk() -> Self {
        let backup = BackupFixture::new();
        let primary_config = json!({"url": backup.repository});
        Self::new(backup, primary_config)
    }

    /// Writes a configuration with these replicas, each of which keeps only its newest snapshot.
    fn configure(&self, replicas: &[(&str, Value)]) {
        let replicas = replicas.iter().map(|(name, settings)| {
            let mut replica = json!({"name": name, "retention": {"keep_last": 1}});
            replica.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
            replica
        });
        let replicas: Vec<_> = replicas.collect();
        let config = json!({"repository": self.primary_config, "repositories": replicas});
        std::fs::write(self.backup.path("etcdr.yaml"), config.to_string()).unwrap();
    }

    fn ids(&self, repository: &str) -> Vec<String> {
        let list = self.backup.run_json(&["snapshot", "list", "--repository", repository]);
        let snapshots = list["snapshots"].as_array().unwrap().iter();
        snapshots.map(|snapshot| snapshot["id"].as_str().unwrap().to_owned()).collect()
    }

    /// Runs `config check` and returns the result and the detail of the check `name`.
    fn config_check_result(&self, name: &str) -> Option<(String, String)> {
        let report = self.backup.run(&["config", "check", "-o", "json"]).json();
        let mut checks = report["checks"].as_array().unwrap().iter();
        let check = checks.find(|check| check["name"] == name)?;
        Some((check["result"].as_str().unwrap().into(), check["detail"].as_str().unwrap().into()))
    }

    /// Runs the commands that modify the replica `second`. Asserts that they fail for an alias,
    /// that they work for a separate location, and that the primary repository stays unchanged.
    #[track_caller]
    fn check_replica_commands(&self, description: &str, location: Location) {
        let ids_before = self.ids("primary");
        assert_eq!(ids_before.len(), 3, "{description}");
        let oldest = ids_before.last().unwrap();

        let (result, detail) = self.config_check_result("copies.second").unwrap();
        let recipient = self.backup.recipient();
        let modifying_commands: [&[&str]; 5] = [
            &["prune"],
            &["prune", "--keep-last", "1", "--dry-run"],
            &["snapshot", "delete", oldest, "--yes", "--force"],
            &["key", "rotate", "--to", &recipient],
            &["key", "add", &recipient],
        ];

        match location {
            Location::Same => {
                assert_eq!(result, "failed", "{description}: {detail}");
                let copy_args = ["copy", "--all", "--to", "second"];
                self.backup
                    .run(&copy_args)
                    .assert_code(2)
                    .assert_stderr(wording("copy.same-repository"));
                let init_args = ["init", "--repository", "second", "--recipient", &recipient];
                for command in modifying_commands.into_iter().chain([&init_args[..]]) {
                    let args = [command, &["--repository", "second"]].concat();
                    let args = if command == init_args { init_args.to_vec() } else { args };
                    let output = self
                        .backup
                        .run(&args)
                        .assert_code(64)
                        .assert_stderr(wording("copy.aliases"));
                    assert!(
                        output.stderr.contains(wording("copy.aliases-safe")),
                        "{description}: {output:?}"
                    );
                }
            }
            Location::Separate => {
                assert_eq!(result, "passed", "{description}: {detail}");
                self.backup.run(&["copy", "--all", "--to", "second"]).assert_ok();
                assert_eq!(self.ids("second"), ids_before, "{description}");
                self.backup.run(&["prune", "--repository", "second"]).assert_ok();
                assert_eq!(self.ids("second"), ids_before[..1], "{description}");
            }
        }
        assert_eq!(
            self.ids("primary"),
            ids_before,
            "{description}: nothing goes from the first one"
        );
    }
}

#[test]
#[ignore = "extended: slow"]
fn replica_that_aliases_the_primary_directory_is_detected() {
    let fixture = AliasFixture::on_disk();
    let primary_dir = fixture.backup.path("repository");
    let path = |name: &str| fixture.backup.path(name);
    std::os::unix::fs::symlink(&primary_dir, path("link")).unwrap();
    std::fs::create_dir(path("folder")).unwrap();
    std::os::unix::fs::symlink(fixture.backup.dir(), path("folder/above")).unwrap();
    copy_tree(&primary_dir, path("copy"));

    let name = fixture.backup.dir().file_name().unwrap().to_str().unwrap().to_owned();
    let cases = [
        ("a slash at the end", format!("file://{primary_dir}/"), Location::Same),
        ("a relative path", "./repository".to_owned(), Location::Same),
        ("a way round", path(&format!("../{name}/repository")), Location::Same),
        ("a link", path("link"), Location::Same),
        ("a link above", path("folder/above/repository"), Location::Same),
        ("copied byte by byte", path("copy"), Location::Separate),
    ];
    for (description, url, location) in cases {
        fixture.configure(&[("second", json!({"url": url}))]);
        fixture.check_replica_commands(description, location);
    }

    let (_, detail) = fixture.config_check_result("copies.second").unwrap();
    assert!(detail.contains(&wording_with("copy.clone-of", &[&"primary"])), "{detail}");
}

#[test]
#[ignore = "extended: slow"]
fn bucket_reached_by_two_host_names_is_detected_as_an_alias() {
    let s3 = S3Server::start();
    let port = s3.address.rsplit(':').next().unwrap().to_owned();
    let backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let credentials = |address: &str| {
        let lines = s3.env(address).into_iter().map(|(name, value)| format!("{name}={value}\n"));
        let file = backup.path(&format!("{}.env", address.replace([':', '/'], "-")));
        std::fs::write(&file, lines.collect::<String>()).unwrap();
        file
    };
    let by_address = credentials(&s3.address);
    let by_name = credentials(&format!("localhost:{port}"));

    let fixture =
        AliasFixture::new(backup, json!({"url": s3.url(), "credentials_file": by_address}));
    fixture.configure(&[("second", json!({"url": s3.url(), "credentials_file": by_name}))]);
    fixture.check_replica_commands("another name of the host", Location::Same);

    // A different prefix in the same bucket is a separate location.
    let url = format!("{}-copies", s3.url());
    fixture.configure(&[("second", json!({"url": url, "credentials_file": by_name}))]);
    let recipient = fixture.backup.recipient();
    fixture.backup.run(&["init", "--repository", "second", "--recipient", &recipient]).assert_ok();
    fixture.check_replica_commands("another folder", Location::Separate);
}

#[test]
fn aliased_replicas_and_nested_repositories_are_reported() {
    let fixture = AliasFixture::on_disk();
    let recipient = fixture.backup.recipient();
    let path = |name: &str| fixture.backup.path(name);
    let init =
        |name: &str| fixture.backup.run(&["init", "--repository", name, "--recipient", &recipient]);

    fixture.configure(&[("second", json!({"url": path("usb")}))]);
    // For an uninitialized replica, the advice is to initialize that replica, not the primary.
    for args in [&["copy", "--all", "--to", "second"][..], &["prune", "--repository", "second"]] {
        fixture.backup.run(args).assert_code(10).assert_stderr("etcdr init --repository second");
    }
    init("second").assert_ok();

    std::os::unix::fs::symlink(path("usb"), path("usb-link")).unwrap();
    let replicas =
        [("second", json!({"url": path("usb")})), ("third", json!({"url": path("usb-link")}))];
    fixture.configure(&replicas);
    fixture.backup.run(&["copy", "--all", "--to", "second"]).assert_ok();

    assert_eq!(fixture.config_check_result("copies.second").unwrap().0, "passed");
    assert_eq!(fixture.config_check_result("copies.third").unwrap().0, "failed");
    for name in ["second", "third"] {
        fixture
            .backup
            .run(&["prune", "--repository", name])
            .assert_code(64)
            .assert_stderr(wording("copy.aliases"));
    }
    assert_eq!(fixture.ids("second").len(), 3);

    // A replica inside the primary repository would be lost along with it.
    fixture.configure(&[("inner", json!({"url": path("repository/copies/inner")}))]);
    std::fs::create_dir(path("repository/copies")).unwrap();
    init("inner").assert_code(3).assert_stderr(&wording_with("repository.nested", &[&"primary"]));
    assert_eq!(fixture.config_check_result("copies.inner").unwrap().0, "passed");
    let (result, detail) = fixture.config_check_result("places.inner").unwrap();
    assert_eq!(result, "warning", "{detail}");
}

/// If the primary repository is unreachable, its ID comes from local state or from the origin that
/// is recorded with the copies.
#[test]
#[ignore = "extended: slow"]
fn replica_is_pruned_while_the_primary_is_unreachable() {
    let fixture = AliasFixture::on_disk();
    let recipient = fixture.backup.recipient();
    fixture.configure(&[("second", json!({"url": fixture.backup.path("usb")}))]);
    fixture.backup.run(&["init", "--repository", "second", "--recipient", &recipient]).assert_ok();
    fixture.backup.run(&["copy", "--all", "--to", "second"]).assert_ok();

    // A file in place of the directory makes the primary unreadable, rather than known to be
    // absent.
    let primary_dir = fixture.backup.path("repository");
    std::fs::rename(&primary_dir, fixture.backup.path("away")).unwrap();
    std::fs::write(&primary_dir, "x").unwrap();

    let prune_args = ["prune", "--repository", "second"];
    for home in ["", "stranger"] {
        let mut command = fixture.backup.command(&[&prune_args[..], &["--dry-run"]].concat());
        if !home.is_empty() {
            command.env("HOME", fixture.backup.path(home));
        }
        process::run_to_exit(&mut command, &[]).assert_ok();
    }

    // A byte-for-byte clone cannot be distinguished from the unreachable primary.
    copy_tree(fixture.backup.path("away"), fixture.backup.path("copy"));
    fixture.configure(&[("second", json!({"url": fixture.backup.path("copy")}))]);
    fixture.backup.run(&prune_args).assert_code(1).assert_stderr(wording("copy.possible-aliases"));
    assert_eq!(fixture.ids("second").len(), 3);

    std::fs::remove_file(&primary_dir).unwrap();
    move_tree(fixture.backup.path("away"), &primary_dir);
    fixture.backup.run(&prune_args).assert_ok();
    assert_eq!((fixture.ids("second").len(), fixture.ids("primary").len()), (1, 3));
}

#[test]
#[ignore = "extended: slow"]
fn agent_neither_copies_to_nor_prunes_an_alias_of_the_primary() {
    let backup = BackupFixture::new();
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    std::os::unix::fs::symlink(backup.path("repository"), backup.path("link")).unwrap();

    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    agent.config["repositories"] = json!([
        {"name": "second", "url": backup.path("link"), "retention": {"keep_last": 1}},
    ]);
    agent.config["retention"] = json!({"keep_last": 100});
    agent.config["prune"] = json!({"cron": "@every 2s"});
    agent.config["stream"] = json!({"enabled": true});
    agent.write_config();
    agent.start(&backup);

    let alias_message = &wording_with("copy.aliases-named", &[&"second", &"primary"]);
    agent.wait_for_log(&format!("second: {alias_message}"));
    wait_until("all stay", || backup.snapshot_ids().len() > 4, || agent.log());
    let has_tried_to_prune = || agent.status()["warnings"].to_string().contains("prune.failed");
    wait_until("the prune is refused", has_tried_to_prune, || agent.log());
    let status = agent.status();
    assert!(status["copies"][0]["error"].as_str().unwrap().contains(alias_message), "{status}");
    assert!(backup.snapshot_ids().len() > 4);
    agent.kill();
}
