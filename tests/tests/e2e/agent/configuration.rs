//! Tests of checking, reloading and rejecting an agent's configuration, and of rotating keys and
//! certificates while the agent runs.

use std::path::PathBuf;
use std::sync::Arc;

use etcdr_tests::backup::Backup;
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, Extra};
use etcdr_tests::fleet::{Agent, until};
use etcdr_tests::process::Running;
use etcdr_tests::s3::{Rule, S3};
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use hyper::{Method, StatusCode};

/// Starts a single-member cluster with one key and points the commands of `backup` at it.
fn start_cluster(backup: &mut Backup) -> Cluster {
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.watch(&cluster);
    cluster
}

#[test]
fn invalid_configuration_exits_with_64_and_suggests_the_closest_key() {
    let backup = Backup::without_repository();
    let file = backup.path("broken.yaml");
    let text = "repository: {url: 's3://b/x', recipient: []}\n\
                schedules: [{name: x, cron: '61 * * * *'}]\n";
    std::fs::write(&file, text).unwrap();
    let output = backup.run(&["agent", "--config", &file]).ends_with(64);
    output
        .saying("repository.recipient")
        .saying(&wording_with("config.unknown-key", &[&"recipients"]));
    backup.run(&["config", "check", "--config", &file]).ends_with(64);

    std::fs::write(
        &file,
        "repository: {url: 's3://b/x'}\nschedules: [{name: x, cron: '61 * * * *'}]\n",
    )
    .unwrap();
    let output = backup.run(&["config", "check", "--config", &file]).ends_with(64);
    assert!(output.stdout_text().contains("schedules[0].cron"), "{}", output.stdout_text());

    backup
        .run(&["agent", "--config", &backup.path("nowhere.yaml")])
        .ends_with(64)
        .saying("nowhere.yaml");
    backup.run(&["agent"]).ends_with(64).saying("etcdr config example");
}

/// The agent rejects flags for settings that must come from its configuration file, and ignores the
/// corresponding environment variables.
#[test]
fn an_agent_refuses_flags_that_only_its_file_can_say_and_ignores_the_environment() {
    let mut backup = Backup::new();
    let cluster = start_cluster(&mut backup);
    let file = backup.path("agent.yaml");
    let agent_args = ["agent", "--config", &file];

    for (flag, value, key) in [
        ("--repository", "file:///elsewhere", "repository.url"),
        ("--cluster", "other", "cluster"),
        ("--identity", "/x", "restore.identities"),
        ("--public-key", "/x", "repository.public_key"),
        ("--store-cacert", "/x", "repository.cacert"),
    ] {
        for args in
            [[&[flag, value][..], &agent_args].concat(), [&agent_args[..], &[flag, value]].concat()]
        {
            let output = backup.run(&args).ends_with(64);
            output
                .saying(&wording_with("agent.flag-not-accepted", &[&flag]))
                .saying(&format!("`{key}`"));
        }
    }

    let mut agent = Agent::new(&backup, "file", cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "overdue".into();
    agent.write();
    let other_backup = Backup::new();
    let mut command = backup.command(&["agent", "--config", &agent.file().display().to_string()]);
    command.env("ETCDR_REPOSITORY", &other_backup.repository).env("ETCDR_CLUSTER", "other");
    let log = PathBuf::from(backup.path("agent-with-environment.log"));
    let mut running = Running::start(&mut command, &log);

    until("it saves where its file says", || backup.ids().len() == 1, || running.log());
    assert!(other_backup.ids().is_empty());
    running.kill();
}

#[test]
fn example_configuration_is_valid_and_shows_every_key() {
    let backup = Backup::without_repository();

    let example = backup.run(&["config", "example"]).ok().stdout_text();
    let file = backup.path("example.yaml");
    std::fs::write(&file, &example).unwrap();
    backup.run(&["config", "check", "--offline", "--config", &file]).ok();
    for key in ["takeover", "keep_within", "rate_limit", "target_age", "on_shutdown", "defragment"]
    {
        assert!(example.contains(key), "{key} is not in\n{example}");
    }
}

#[test]
fn config_check_runs_all_checks_and_reports_failures() {
    let mut backup = Backup::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "check", cluster.endpoint(), "@hourly");
    agent.config["restore"] = serde_json::json!({"identities": [backup.path("keys/identity.txt")]});
    agent.config["repository"]["signing_key"] = backup.path("keys/signing.key").into();
    agent.config["repository"]["public_key"] = backup.path("keys/signing.pub").into();
    agent.write();

    let file = agent.file().display().to_string();
    let report = backup.json(&["config", "check", "--config", &file]);
    assert_eq!(report["ok"], true, "{report}");
    let find_check = |report: &serde_json::Value, name: &str| {
        let checks = report["checks"].as_array().unwrap().clone();
        checks
            .into_iter()
            .find(|check| check["name"] == name)
            .unwrap_or_else(|| panic!("no {name} in {report}"))
    };
    for name in [
        "etcd.connect",
        "etcd.rights",
        "store.open",
        "store.create",
        "clock.skew",
        "keys.signing",
        "restore.identity",
    ] {
        assert_eq!(find_check(&report, name)["result"], "passed", "{report}");
    }

    // Configure the wrong decryption key and public key, an unreachable etcd, and a replica that
    // does not exist.
    backup.run(&["keygen", "--dir", &backup.path("other")]).ok();
    agent.config["restore"]["identities"][0] = backup.path("other/identity.txt").into();
    agent.config["repository"]["public_key"] = backup.path("other/signing.pub").into();
    agent.config["etcd"]["endpoint"] =
        format!("http://127.0.0.1:{}", etcdr_tests::etcd::free_port()).into();
    let missing_url = format!("file://{}", backup.path("nowhere"));
    agent.config["repositories"] = serde_json::json!([{"name": "second", "url": missing_url}]);
    agent.write();

    let output =
        backup.run(&["config", "check", "--config", &file, "--output", "json"]).ends_with(1);
    let report = output.json();
    for name in ["etcd.connect", "keys.signing", "restore.identity", "copies.second"] {
        assert_eq!(find_check(&report, name)["result"], "failed", "{report}");
        assert!(find_check(&report, name)["next"].as_str().is_some_and(|next| !next.is_empty()));
    }
}

/// Credentials without permission to delete pass the check unless the agent is configured to prune.
#[test]
fn config_check_requires_delete_permission_only_if_the_agent_prunes() {
    let rule: Rule = Arc::new(|method: &Method, path: &str| {
        let is_bulk_delete = *method == Method::POST && path.trim_end_matches('/') == "/backups";
        (*method == Method::DELETE || is_bulk_delete).then_some(StatusCode::FORBIDDEN)
    });
    let s3 = S3::start_with(rule, None);
    let mut backup = Backup::at(&s3.url(), &s3.env(&s3.address));
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "check", cluster.endpoint(), "@hourly");

    for (prune_cron, result, code) in [("", "passed", 0), ("@daily", "failed", 1)] {
        if !prune_cron.is_empty() {
            agent.config["retention"] = serde_json::json!({"keep_last": 7});
            agent.config["prune"] = serde_json::json!({"cron": prune_cron});
        }
        agent.write();
        let file = agent.file().display().to_string();

        let output =
            backup.run(&["config", "check", "--config", &file, "-o", "json"]).ends_with(code);
        let report = output.json();
        let checks = report["checks"].as_array().unwrap();
        let delete = checks.iter().find(|check| check["name"] == "store.delete");
        assert_eq!(delete.map(|check| &check["result"]), Some(&result.into()), "{report}");
        assert!(delete.is_some_and(|check| check["next"].is_string()), "{report}");
    }
}

#[test]
fn commands_read_the_agent_configuration_file() {
    let mut backup = Backup::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "cli", cluster.endpoint(), "@hourly");
    agent.config["retention"] = serde_json::json!({"keep_last": 7});
    agent.config["repository"]["signing_key"] = backup.path("keys/signing.key").into();
    agent.write();
    let file = agent.file().display().to_string();

    backup.unset("ETCDR_REPOSITORY");
    backup.unset("ETCDCTL_ENDPOINTS");
    backup.run(&["--config", &file, "snapshot", "save"]).ok();

    // Without `--config`, commands read `etcdr.yaml` in the working directory.
    std::fs::copy(agent.file(), backup.path("etcdr.yaml")).unwrap();
    let listing = backup.run(&["snapshot", "list", "--output", "json"]).ok().json();
    assert_eq!(listing["snapshots"].as_array().unwrap().len(), 1);
    let signatures = backup.objects().into_iter().filter(|key| key.ends_with(".minisig"));
    assert_eq!(signatures.count(), 1, "the signing key of the file was used");

    let plan = backup.run(&["prune", "--dry-run", "--output", "json"]).ok().json();
    assert_eq!(plan["policy"]["keep_last"], 7, "{plan}");
    let plan =
        backup.run(&["prune", "--dry-run", "--keep-daily", "2", "--output", "json"]).ok().json();
    assert!(plan["policy"]["keep_last"].is_null(), "{plan}");

    backup
        .run(&["--config", "/dev/null", "snapshot", "list"])
        .ends_with(2)
        .saying(wording("config.no-repository"));
}

/// The agent applies a valid configuration on reload, and keeps the previous configuration if the
/// new one is invalid.
#[test]
fn a_reload_is_taken_and_a_broken_one_leaves_the_old_one() {
    let mut backup = Backup::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "reload", cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "wait".into();
    agent.write();
    agent.start(&backup);
    agent.says(wording("log.starting"));

    std::fs::write(agent.file(), "schedules: [{crom: x}]").unwrap();
    agent.process().signal("HUP");
    agent.says(&wording_with("config.unknown-key", &[&"cron"]));
    assert!(agent.process().alive());

    agent.config["schedules"][0]["cron"] = "@every 1s".into();
    agent.write();
    agent.process().signal("HUP");
    until("the new schedule is followed", || backup.ids().len() >= 2, || agent.said());

    // The agent also reloads a changed file without a signal.
    agent.config["schedules"] = serde_json::json!([]);
    agent.write();
    let reloaded_message = wording("log.config-reloaded");
    until("it is seen", || agent.said().matches(reloaded_message).count() >= 2, || agent.said());
}

#[test]
#[ignore = "extended: slow"]
fn agent_picks_up_rotated_certificates() {
    let mut backup = Backup::new();
    let old_certs = Certs::new();
    let new_certs = Certs::new();
    let pki_dir = backup.path("pki");
    std::fs::create_dir(&pki_dir).unwrap();
    let install = |certs: &Certs| {
        for (from, to) in [
            (&certs.ca, "ca.pem"),
            (&certs.server.cert, "server.pem"),
            (&certs.server.key, "server.key"),
            (&certs.client.cert, "client.pem"),
            (&certs.client.key, "client.key"),
        ] {
            std::fs::copy(from, format!("{pki_dir}/{to}")).unwrap();
        }
    };
    install(&old_certs);

    let dir = PathBuf::from(backup.path("live"));
    let start_tls_cluster =
        |certs: &Certs| Cluster::new_with(versions::newest(), 1, &dir, Extra::mutual_tls(certs));
    let mut cluster = start_tls_cluster(&old_certs);

    let mut agent = Agent::new(&backup, "tls", cluster.endpoint(), "@every 2s");
    for (key, file) in [("cacert", "ca.pem"), ("cert", "client.pem"), ("key", "client.key")] {
        agent.config["etcd"][key] = format!("{pki_dir}/{file}").into();
    }
    agent.write();
    agent.start(&backup);
    until("a snapshot with the old certificates", || !backup.ids().is_empty(), || agent.said());

    cluster.kill();
    drop(cluster);
    install(&new_certs);
    let cluster = start_tls_cluster(&new_certs);

    // The new cluster has a different port. Update the configuration without restarting the agent.
    agent.config["etcd"]["endpoint"] = cluster.endpoint().into();
    agent.write();
    let count_before = backup.ids().len();
    until("one with the new", || backup.ids().len() > count_before, || agent.said());
    assert!(agent.process().alive());
    backup.set("unused", "");
}
