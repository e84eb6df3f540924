//! Mismatched keys are reported before a restore needs them, and every agent shows the recipients
//! that it encrypts to.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::wait_for_next_second;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::run_to_exit;
use etcdr_tests::wording::{wording, wording_with};
use serde_json::{Value, json};

use super::generate_key_pair;
use crate::one_member_cluster;

fn has_warning(agent: &Agent, code: &str) -> bool {
    let status = agent.status();
    status["warnings"].as_array().unwrap().iter().any(|warning| warning["code"] == code)
}

/// Runs `config check` on a configuration, and returns the result of the check called `name`.
fn config_check_result(backup: &BackupFixture, config: &Value, name: &str) -> String {
    let file = backup.path("checked.yaml");
    std::fs::write(&file, config.to_string()).unwrap();
    let report = backup.run(&["config", "check", "--config", &file, "-o", "json"]).json();

    let mut checks = report["checks"].as_array().unwrap().iter();
    let check = checks.find(|check| check["name"] == name).unwrap_or_else(|| panic!("{report}"));
    check["result"].as_str().unwrap().to_owned()
}

#[test]
fn keys_that_would_prevent_a_restore_are_reported_when_saving() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let (other_identity, _) = generate_key_pair(&backup, "other");
    backup.unset_env("ETCDR_REPOSITORY");
    backup.unset_env("ETCDR_IDENTITY");

    let key_path = |name: &str| backup.path(&format!("keys/{name}"));
    let own_identity = key_path("identity.txt");
    let public_key = key_path("signing.pub");
    let signed_by = |key: &str| json!({"public_key": public_key, "signing_key": key});
    const SIGNING_CHECK: &str = "keys.signing";
    const IDENTITY_CHECK: &str = "restore.identity";

    // Each case has the repository's keys, the decryption key, the expected check result, and the
    // exit code and message of a save.
    let cases = [
        (
            json!({"public_key": public_key}),
            &own_identity,
            (SIGNING_CHECK, "warning"),
            3,
            wording("key.signing-key-unset"),
        ),
        (
            signed_by(&backup.path("other/signing.key")),
            &own_identity,
            (SIGNING_CHECK, "failed"),
            3,
            wording("key.signing-key-mismatch"),
        ),
        (signed_by(&key_path("signing.key")), &own_identity, (SIGNING_CHECK, "passed"), 0, ""),
        (
            json!({}),
            &other_identity,
            (IDENTITY_CHECK, "failed"),
            0,
            wording("key.identity-mismatch"),
        ),
        (json!({}), &key_path("gone.txt"), (IDENTITY_CHECK, "failed"), 0, "gone.txt"),
        (json!({}), &own_identity, (IDENTITY_CHECK, "passed"), 0, ""),
    ];
    for (mut repository, identity, (name, result), code, text) in cases {
        repository["url"] = json!(backup.repository);
        let restore = json!({"identities": [identity]});
        let agent = json!({"name": "a"});
        let config = json!({"repository": repository, "restore": restore, "agent": agent});
        assert_eq!(config_check_result(&backup, &config, name), result, "{config}");

        let save = ["snapshot", "save", "--config", &backup.path("checked.yaml")];
        let output = backup.run(&save).assert_code(code).assert_stderr(text);
        let mentions_keys = ["identities", "_key"].iter().any(|word| output.stderr.contains(word));
        assert_eq!(mentions_keys, !text.is_empty(), "{output:?}");
    }

    // A host that only restores needs no signing key, just the public key.
    let repository = json!({"url": backup.repository, "public_key": public_key});
    assert_eq!(
        config_check_result(&backup, &json!({"repository": repository}), SIGNING_CHECK),
        "skipped"
    );

    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 2s");
    agent.config["repository"]["public_key"] = json!(public_key);
    agent.write_config();
    agent.start(&backup);
    agent.wait_for_log(wording("log.key-mismatch"));
    wait_until("it is shown", || has_warning(&agent, "keys.apart"), || agent.log());
    assert!(
        agent.http_get("/").1.contains(wording("key.signing-key-unset")),
        "{}",
        agent.http_get("/").1
    );
    agent.kill();
}

#[test]
fn agents_show_their_recipients_and_which_other_agents_differ() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let own_recipient = backup.recipient();
    let (_, new_recipient) = generate_key_pair(&backup, "new");
    let mut agents = ["a", "b"].map(|name| {
        let mut agent = Agent::new(&backup, name, cluster.endpoint(), "@every 2s");
        agent.config["agent"]["state_dir"] = json!(backup.path(&format!("state-{name}")));
        agent.write_config();
        agent
    });
    agents.iter_mut().for_each(|agent| agent.start(&backup));
    agents.iter().for_each(|agent| agent.wait_for_log(wording("log.recipients")));

    let shows_recipients =
        |agent: &Agent, recipients: &[&String]| agent.status()["recipients"] == json!(recipients);
    let logs = |agents: &[Agent]| agents.iter().map(Agent::log).collect::<String>();
    let all_show = |agents: &[Agent], recipients: &[&String]| {
        agents.iter().all(|agent| shows_recipients(agent, recipients))
    };
    wait_until("both show it", || all_show(&agents, &[&own_recipient]), || logs(&agents));
    assert!(agents[0].http_get("/").1.contains(&own_recipient));
    assert_eq!(agents[0].status()["other_recipients"], Value::Null);

    // Only the first agent's host accepts the new recipient list.
    backup.run(&["key", "add", &new_recipient]).assert_ok();
    backup.run(&["key", "remove", &own_recipient]).assert_ok();
    let accept = |agent: &Agent| {
        let file = agent.config_file().display().to_string();
        backup
            .run(&["--config", &file, "repository", "accept", "--recipient", &new_recipient])
            .assert_ok();
    };
    accept(&agents[0]);

    let reports_difference = || {
        shows_recipients(&agents[0], &[&new_recipient])
            && has_warning(&agents[0], "recipients.differ")
    };
    wait_until("the first one says who differs", reports_difference, || {
        agents[0].status().to_string()
    });
    let status = agents[0].status();
    assert_eq!(status["other_recipients"][0]["agent"], "b", "{status}");
    assert_eq!(status["other_recipients"][0]["recipients"], json!([own_recipient]), "{status}");

    let socket = agents[0].config["agent"]["admin"]["listen"].as_str().unwrap().to_owned();
    let text = backup.run(&["status", "--agent", &socket]).assert_code(3).stdout_text();
    let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        text.contains(&new_recipient)
            && text.contains(&wording_with("status.recipients-differ", &[&"b"])),
        "{text}"
    );

    accept(&agents[1]);
    let agents_agree =
        || all_show(&agents, &[&new_recipient]) && !has_warning(&agents[0], "recipients.differ");
    wait_until("both are one again", agents_agree, || agents[0].status().to_string());
}

/// Every host that saves has the signing key, so without an operator key any of them could add a
/// recipient for all hosts.
#[test]
fn only_the_operator_key_changes_the_recipients_for_all_hosts() {
    let mut backup = BackupFixture::new();
    let own_recipient = backup.recipient();
    let (_, new_recipient) = generate_key_pair(&backup, "operator");
    let operator_key = backup.path("operator/signing.key");
    backup.unset_env("ETCDR_REPOSITORY");
    let mut repository = json!({
        "url": backup.repository,
        "public_key": backup.path("keys/signing.pub"),
        "signing_key": backup.path("keys/signing.key"),
        "operator_key": backup.path("operator/signing.pub"),
    });
    let write_config = |name: &str, repository: &Value| {
        std::fs::write(backup.path(name), json!({"repository": repository}).to_string()).unwrap();
    };
    write_config("etcdr.yaml", &repository);

    let run_on_host = |home: &str, args: &[&str]| {
        let mut command = backup.command(args);
        command.env("HOME", backup.path(home));
        run_to_exit(&mut command, &[])
    };
    let show = |home: &str| run_on_host(home, &["repository", "show", "-o", "json"]);
    // Signature timestamps have a resolution of one second.
    let run_next_second = |change: &[&str]| {
        wait_for_next_second();
        backup.run(change)
    };

    // The recipient list has no operator signature yet, so a new host does not trust it.
    show("new").assert_code(12).assert_stderr("operator_key");
    for change in [&["key", "add", &new_recipient][..], &["repository", "sign"]] {
        backup.run(change).assert_code(12).assert_stderr(wording("key.operator-key-required"));
    }

    run_next_second(&["repository", "sign", "--signing-key", &operator_key]).assert_ok();
    assert_eq!(show("new").assert_ok().json()["used"], json!([own_recipient]));

    // The host records the list that it used last in its local state.
    run_on_host("new", &["key", "list"]).assert_ok();
    run_next_second(&["key", "add", &new_recipient, "--signing-key", &operator_key]).assert_ok();
    assert_eq!(
        show("new").assert_ok().json()["used"],
        json!([own_recipient, new_recipient]),
        "it follows by itself"
    );
    run_on_host("new", &["key", "list"]).assert_ok();

    // An attacker on a host that saves signs their own list, with the operator key removed from the
    // configuration.
    repository.as_object_mut().unwrap().remove("operator_key");
    write_config("thief.yaml", &repository);
    let thief = backup.path("thief.yaml");
    let remove = ["key", "remove", &own_recipient, "--config", &thief];
    // Only an explicit command replaces another key's signature.
    backup.run(&remove).assert_code(12);
    show("new").assert_ok();
    backup.run(&["repository", "sign", "--config", &thief]).assert_ok();
    run_next_second(&remove).assert_ok();
    let report = show("new").assert_code(3).json();
    assert_eq!(
        (&report["used"], &report["signature"]),
        (&json!([own_recipient, new_recipient]), &json!("bad"))
    );
    show("newer").assert_code(12);
}

#[test]
fn configured_recipient_is_reported_only_if_it_was_removed_from_the_repository() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let [(_, replacement), (_, unlisted)] =
        ["new", "extra"].map(|it| generate_key_pair(&backup, it));
    let leaked = backup.recipient();
    let save_to = |recipients: [&str; 2]| {
        let config = json!({
            "repository": {"url": backup.repository, "recipients": recipients},
            "agent": {"state_dir": backup.path("pinning-host")},
        });
        std::fs::write(backup.path("pinned.yaml"), config.to_string()).unwrap();
        backup.run(&["snapshot", "save", "--config", &backup.path("pinned.yaml"), "-o", "json"])
    };
    save_to([&leaked, &unlisted]).assert_ok();

    backup.run(&["key", "add", &replacement, "--warnings-ok"]).assert_ok();
    backup.run(&["key", "remove", &leaked, "--warnings-ok"]).assert_ok();
    for _ in 0..2 {
        let report = save_to([&leaked, &unlisted]).assert_code(3).json();
        let text = etcdr_tests::process::notice_text(&report, "repository.recipient_removed");
        assert!(text.contains(&leaked) && !text.contains(&unlisted), "{text}");
    }
    save_to([&replacement, &unlisted]).assert_ok();
}

#[test]
fn recipient_that_the_repository_does_not_list_is_refused_unless_it_is_in_use() {
    let mut backup = BackupFixture::new();
    let _cluster = one_member_cluster(&mut backup);
    let (_, unlisted) = generate_key_pair(&backup, "other");
    let save = || {
        // A Job without a volume has no local state.
        let mut command = backup.command(&["snapshot", "save", "--warnings-ok", "-o", "json"]);
        command.env_remove("HOME").env("ETCDR_RECIPIENT", &unlisted);
        run_to_exit(&mut command, &[])
    };
    backup.save();
    let objects = backup.object_keys();

    let report: Value = serde_json::from_str(&save().assert_code(12).stderr).unwrap();
    assert_eq!(backup.object_keys(), objects);
    let command = &report["next_parts"][1]["command"];
    assert_eq!((&command["code"], &command["args"]), (&json!("key.add"), &json!([unlisted])));
    backup.run(&["key", "add", &unlisted]).assert_ok();
    save().assert_ok();

    backup.run(&["key", "remove", &unlisted]).assert_ok();
    backup.save();
    save().assert_ok();
}
