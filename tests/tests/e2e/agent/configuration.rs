//! Tests of checking, reloading and rejecting an agent's configuration, and of rotating keys and
//! certificates while the agent runs.

use std::path::PathBuf;
use std::sync::Arc;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::BackgroundProcess;
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::versions;
use etcdr_tests::wording::{wording, wording_with};
use hyper::{Method, StatusCode};

/// Starts a single-member cluster with one key and points the commands of `backup` at it.
fn start_cluster(backup: &mut BackupFixture) -> Cluster {
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    cluster.ctl(&["put", "/a", "1"]);
    backup.use_cluster(&cluster);
    cluster
}

#[test]
fn invalid_configuration_exits_with_64_and_suggests_the_closest_key() {
    let backup = BackupFixture::without_repository();
    let file = backup.path("broken.yaml");
    let text = "repository: {url: 's3://b/x', recipient: []}\n\
                schedules: [{name: x, cron: '61 * * * *'}]\n";
    std::fs::write(&file, text).unwrap();
    let output = backup.run(&["agent", "--config", &file]).assert_code(64);
    output
        .assert_stderr("repository.recipient")
        .assert_stderr(&wording_with("config.unknown-key", &[&"recipients"]));
    backup.run(&["config", "check", "--config", &file]).assert_code(64);

    std::fs::write(
        &file,
        "repository: {url: 's3://b/x'}\nschedules: [{name: x, cron: '61 * * * *'}]\n",
    )
    .unwrap();
    let output = backup.run(&["config", "check", "--config", &file]).assert_code(64);
    assert!(output.stdout_text().contains("schedules[0].cron"), "{}", output.stdout_text());

    backup
        .run(&["agent", "--config", &backup.path("nowhere.yaml")])
        .assert_code(64)
        .assert_stderr("nowhere.yaml");
    backup.run(&["agent"]).assert_code(64).assert_stderr("etcdr config example");
}

#[test]
fn config_check_rejects_the_node_settings_that_the_supervisor_rejects() {
    let backup = BackupFixture::without_repository();
    let [file, etcd_file, missing] = ["etcdr.yaml", "etcd.yml", "gone"].map(|it| backup.path(it));
    std::fs::write(&etcd_file, "{data-dir: /d, initial-cluster-state: new}").unwrap();
    let write = |node: &str| {
        let text = format!("{{repository: {{url: 'file://{missing}'}}, node: {{{node}}}}}");
        std::fs::write(&file, text).unwrap();
    };
    let check = |flags: &[&str]| {
        backup.run(&[&["config", "check", "-o", "json", "--config", &file], flags].concat())
    };

    // The settings, the path of their problem, and the exit code without reading other files.
    let valid = "flags: {data-dir: /d}";
    let cases = [
        ("flags: {name: a}".to_owned(), "node.flags.data-dir", 64),
        ("flags: {data-dir: /d, discovery: x}".to_owned(), "node.flags.discovery", 64),
        (format!("{valid}, config_file: {etcd_file}"), "node.flags", 64),
        (format!("config_file: {etcd_file}"), "node.config_file: initial-cluster-state", 0),
        (format!("config_file: {missing}"), &missing, 0),
        (format!("{valid}, etcd_bin_dir: {missing}"), "node.etcd_bin_dir", 0),
    ];
    for (node, path, offline_code) in cases {
        write(&node);
        check(&["--offline"]).assert_code(offline_code);
        let report: serde_json::Value =
            serde_json::from_str(&check(&[]).assert_code(64).stdout_text()).unwrap();
        assert_eq!(report["problems"][0]["path"], path, "{node}");
        assert_ne!(backup.run(&["node", "--config", &file]).code, 0, "{node}");
    }
}

/// The agent rejects flags for settings that must come from its configuration file, and ignores the
/// corresponding environment variables.
#[test]
fn agent_rejects_flags_and_ignores_variables_for_file_only_settings() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let file = backup.path("agent.yaml");
    let agent_args = ["agent", "--config", &file];

    for (flag, value, key) in [
        ("--repository", "file:///elsewhere", "repository.url"),
        ("--cluster", "other", "cluster"),
        ("--identity", "/x", "restore.identities"),
        ("--public-key", "/x", "repository.public_key"),
        ("--credentials", "/x", "repository.credentials_file"),
        ("--store-cacert", "/x", "repository.cacert"),
    ] {
        for args in
            [[&[flag, value][..], &agent_args].concat(), [&agent_args[..], &[flag, value]].concat()]
        {
            let output = backup.run(&args).assert_code(64);
            output
                .assert_stderr(&wording_with("agent.flag-not-accepted", &[&flag]))
                .assert_stderr(&format!("`{key}`"));
        }
    }

    let mut agent = Agent::new(&backup, "file", cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "overdue".into();
    agent.write_config();
    let other_backup = BackupFixture::new();
    let mut command =
        backup.command(&["agent", "--config", &agent.config_file().display().to_string()]);
    command.env("ETCDR_REPOSITORY", &other_backup.repository).env("ETCDR_CLUSTER", "other");
    let log = PathBuf::from(backup.path("agent-with-environment.log"));
    let mut running = BackgroundProcess::start(&mut command, &log);

    wait_until(
        "it saves where its file says",
        || backup.snapshot_ids().len() == 1,
        || running.log(),
    );
    assert!(other_backup.snapshot_ids().is_empty());
    running.kill();
}

#[test]
fn example_configuration_is_valid_and_shows_every_key() {
    let backup = BackupFixture::without_repository();

    let example = backup.run(&["config", "example"]).assert_ok().stdout_text();
    let file = backup.path("example.yaml");
    std::fs::write(&file, &example).unwrap();
    backup.run(&["config", "check", "--offline", "--config", &file]).assert_ok();
    for key in ["takeover", "keep_within", "rate_limit", "target_age", "on_shutdown", "defragment"]
    {
        assert!(example.contains(key), "{key} is not in\n{example}");
    }
}

#[test]
fn config_check_runs_all_checks_and_reports_failures() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "check", cluster.endpoint(), "@hourly");
    agent.config["restore"] = serde_json::json!({"identities": [backup.path("keys/identity.txt")]});
    agent.config["repository"]["signing_key"] = backup.path("keys/signing.key").into();
    agent.config["repository"]["public_key"] = backup.path("keys/signing.pub").into();
    agent.write_config();

    let file = agent.config_file().display().to_string();
    let report = backup.run_json(&["config", "check", "--config", &file]);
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
    backup.run(&["keygen", "--dir", &backup.path("other")]).assert_ok();
    agent.config["restore"]["identities"][0] = backup.path("other/identity.txt").into();
    agent.config["repository"]["public_key"] = backup.path("other/signing.pub").into();
    agent.config["etcd"]["endpoint"] =
        format!("http://127.0.0.1:{}", etcdr_tests::etcd::free_port()).into();
    let missing_url = format!("file://{}", backup.path("nowhere"));
    agent.config["repositories"] = serde_json::json!([{"name": "second", "url": missing_url}]);
    agent.write_config();

    let output =
        backup.run(&["config", "check", "--config", &file, "--output", "json"]).assert_code(1);
    let report = output.json();
    for name in ["etcd.connect", "keys.signing", "restore.identity", "copies.second"] {
        assert_eq!(find_check(&report, name)["result"], "failed", "{report}");
        assert!(find_check(&report, name)["next"].as_str().is_some_and(|next| !next.is_empty()));
    }
}

/// Credentials without permission to delete pass the check unless the agent is configured to prune.
#[test]
fn config_check_requires_delete_permission_only_if_the_agent_prunes() {
    let rule: RequestFilter = Arc::new(|method: &Method, path: &str| {
        let is_bulk_delete = *method == Method::POST && path.trim_end_matches('/') == "/backups";
        (*method == Method::DELETE || is_bulk_delete).then_some(StatusCode::FORBIDDEN)
    });
    let s3 = S3Server::start_with(rule, None);
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "check", cluster.endpoint(), "@hourly");

    for (prune_cron, result, code) in [("", "passed", 0), ("@daily", "failed", 1)] {
        if !prune_cron.is_empty() {
            agent.config["retention"] = serde_json::json!({"keep_last": 7});
            agent.config["prune"] = serde_json::json!({"cron": prune_cron});
        }
        agent.write_config();
        let file = agent.config_file().display().to_string();

        let output =
            backup.run(&["config", "check", "--config", &file, "-o", "json"]).assert_code(code);
        let report = output.json();
        let checks = report["checks"].as_array().unwrap();
        let delete = checks.iter().find(|check| check["name"] == "store.delete");
        assert_eq!(delete.map(|check| &check["result"]), Some(&result.into()), "{report}");
        assert!(delete.is_some_and(|check| check["next"].is_string()), "{report}");
    }
}

#[test]
fn commands_read_the_agent_configuration_file() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "cli", cluster.endpoint(), "@hourly");
    agent.config["retention"] = serde_json::json!({"keep_last": 7});
    agent.config["repository"]["signing_key"] = backup.path("keys/signing.key").into();
    agent.write_config();
    let file = agent.config_file().display().to_string();

    backup.unset_env("ETCDR_REPOSITORY");
    backup.unset_env("ETCDCTL_ENDPOINTS");
    backup.run(&["--config", &file, "snapshot", "save"]).assert_ok();

    // Without `--config`, commands read `etcdr.yaml` in the working directory.
    std::fs::copy(agent.config_file(), backup.path("etcdr.yaml")).unwrap();
    let listing = backup.run(&["snapshot", "list", "--output", "json"]).assert_ok().json();
    assert_eq!(listing["snapshots"].as_array().unwrap().len(), 1);
    let signatures = backup.object_keys().into_iter().filter(|key| key.ends_with(".minisig"));
    assert_eq!(signatures.count(), 1, "the signing key of the file was used");

    let plan = backup.run(&["prune", "--dry-run", "--output", "json"]).assert_ok().json();
    assert_eq!(plan["policy"]["keep_last"], 7, "{plan}");
    let plan = backup
        .run(&["prune", "--dry-run", "--keep-daily", "2", "--output", "json"])
        .assert_ok()
        .json();
    assert!(plan["policy"]["keep_last"].is_null(), "{plan}");

    backup
        .run(&["--config", "/dev/null", "snapshot", "list"])
        .assert_code(2)
        .assert_stderr(wording("config.no-repository"));
}

/// The agent applies a valid configuration on reload, and keeps the previous configuration if the
/// new one is invalid.
#[test]
fn reload_applies_a_valid_config_and_rejects_an_invalid_one() {
    let mut backup = BackupFixture::new();
    let cluster = start_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "reload", cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "wait".into();
    agent.write_config();
    agent.start(&backup);
    agent.wait_until_listening();

    std::fs::write(agent.config_file(), "schedules: [{crom: x}]").unwrap();
    agent.process().signal("HUP");
    agent.wait_for_log(&wording_with("config.unknown-key", &[&"cron"]));
    assert!(agent.process().is_running());

    agent.config["schedules"][0]["cron"] = "@every 1s".into();
    agent.write_config();
    agent.process().signal("HUP");
    wait_until("the new schedule is followed", || backup.snapshot_ids().len() >= 2, || agent.log());

    // The agent also reloads a changed file without a signal.
    agent.config["schedules"] = serde_json::json!([]);
    agent.write_config();
    let reloaded_message = wording("log.config-reloaded");
    wait_until("it is seen", || agent.log().matches(reloaded_message).count() >= 2, || agent.log());
}

#[test]
#[ignore = "extended: slow"]
fn agent_picks_up_rotated_certificates() {
    let mut backup = BackupFixture::new();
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
    let start_tls_cluster = |certs: &Certs| {
        Cluster::with_settings(versions::newest(), 1, &dir, ClusterSettings::mutual_tls(certs))
    };
    let mut cluster = start_tls_cluster(&old_certs);

    let mut agent = Agent::new(&backup, "tls", cluster.endpoint(), "@every 2s");
    for (key, file) in [("cacert", "ca.pem"), ("cert", "client.pem"), ("key", "client.key")] {
        agent.config["etcd"][key] = format!("{pki_dir}/{file}").into();
    }
    agent.write_config();
    agent.start(&backup);
    wait_until(
        "a snapshot with the old certificates",
        || !backup.snapshot_ids().is_empty(),
        || agent.log(),
    );

    cluster.kill();
    drop(cluster);
    install(&new_certs);
    let cluster = start_tls_cluster(&new_certs);

    // The new cluster has a different port. Update the configuration without restarting the agent.
    agent.config["etcd"]["endpoint"] = cluster.endpoint().into();
    agent.write_config();
    let count_before = backup.snapshot_ids().len();
    wait_until("one with the new", || backup.snapshot_ids().len() > count_before, || agent.log());
    assert!(agent.process().is_running());
    backup.set_env("unused", "");
}
