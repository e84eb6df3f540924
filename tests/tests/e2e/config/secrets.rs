//! Tests that a secret which is mistakenly given in place of its file path is never printed, sent
//! or stored.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};
use std::thread;

use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::process::CommandOutput;
use etcdr_tests::trees::read_tree;
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

use super::{ConfigFixture, merge};

/// Returns each configuration key that expects the path of a secret file, with a sample secret and
/// a command that reads the key.
fn secret_cases() -> Vec<(&'static str, String, &'static [&'static str])> {
    let pem =
        "-----BEGIN EC PRIVATE KEY-----\nMHcCAQEEIHushHushHush4711\n-----END EC PRIVATE KEY-----";
    let minisign = format!("untrusted comment: x\nRWQAAEIyAAAAhush{}", "aB3/".repeat(49));
    let save_args: &[_] = &["snapshot", "save"];
    vec![
        ("etcd.key", pem.to_owned(), save_args),
        ("etcd.password_file", "hunter2".to_owned(), save_args),
        ("repository.credentials_file", "AWS_SECRET_ACCESS_KEY=hush/4711+x".to_owned(), save_args),
        ("repository.signing_key", minisign.clone(), save_args),
        ("repositories[].credentials_file", "hush-token-4711".to_owned(), &["copy", "--all"]),
        ("restore.identities", "Hush4711".to_owned(), &["verify", "latest", "--level", "content"]),
        ("drills.signing_key", minisign, &["drill"]),
        ("notify.url_file", "https://hooks.example/T0/hush4711".to_owned(), &["drill"]),
        ("watch.heartbeat_url_file", "https://beats.example/hush4711".to_owned(), save_args),
        ("agent.admin.key", pem.to_owned(), save_args),
    ]
}

/// Returns a configuration patch that sets the dotted `key` to `value`.
fn config_with_value(key: &str, value: &str, fixture: &ConfigFixture) -> Value {
    let inner = match key {
        "restore.identities" => json!([value]),
        _ => json!(value),
    };
    if let Some(name) = key.strip_prefix("repositories[].") {
        let url = format!("file://{}", fixture.backup.path("second"));
        return json!({"repositories": [{"name": "second", "url": url, name: inner}]});
    }

    let nested = key.rsplit('.').fold(inner, |inner, name| json!({name: inner}));
    let mut config = json!({"drills": {"sandbox": fixture.backup.path("")}});
    if key == "etcd.key" {
        config["etcd"] = json!({"cert": fixture.backup.path("keys/recipient.txt")});
    }
    if key == "etcd.password_file" {
        config["etcd"] = json!({"user": "root"});
    }
    merge(&mut config, nested);
    config
}

/// Asserts that `text` contains no line of `secret`, other than PEM boundaries and comments.
/// `location` names the origin of `text` in the failure message.
#[track_caller]
fn assert_hidden(secret: &str, location: &str, text: &str) {
    for line in
        secret.lines().filter(|line| !line.starts_with("-----") && !line.contains("comment"))
    {
        assert!(!text.contains(line), "{line} is shown by {location}:\n{text}");
    }
}

fn assert_not_printed(secret: &str, output: &CommandOutput) {
    assert_hidden(secret, &output.command, &format!("{}\n{}", output.stderr, output.stdout_text()));
}

/// Asserts that no object in the repository contains `secret`.
fn assert_not_stored(secret: &str, fixture: &ConfigFixture) {
    for (name, contents) in read_tree(&fixture.backup.dir().join("repository")) {
        assert_hidden(secret, &name, &String::from_utf8_lossy(&contents));
    }
}

#[test]
#[ignore = "extended: slow"]
fn commands_do_not_reveal_a_secret_given_instead_of_its_path() {
    let covered_keys: BTreeSet<_> =
        secret_cases().into_iter().map(|(key, ..)| key.to_owned()).collect();
    let secret_suffixes = ["_file", ".key", "signing_key", "identities"];
    let mut keys = super::schema_keys();
    keys.retain(|key| {
        secret_suffixes.iter().any(|suffix| key.ends_with(suffix)) && key != "node.config_file"
    });
    assert_eq!(keys, covered_keys, "each key that names the file of a secret has a row");

    let fixture = ConfigFixture::new();
    fixture.save(json!({})).assert_ok();
    for (key, secret, command) in secret_cases() {
        eprintln!("{key}");
        let patch = config_with_value(key, &secret, &fixture);
        for args in [&["config", "show"][..], &["config", "check"], command] {
            assert_not_printed(&secret, &fixture.run(patch.clone(), args));
        }
        let json = fixture.run(patch, &[command, &["--output", "json"]].concat());
        assert_not_printed(&secret, &json);
        assert_not_stored(&secret, &fixture);
    }
}

#[test]
#[ignore = "extended: slow"]
fn agent_pages_log_and_metrics_do_not_reveal_a_misplaced_secret() {
    let fixture = ConfigFixture::new();
    for (key, secret, _) in secret_cases() {
        if key == "agent.admin.key" {
            continue;
        }

        eprintln!("{key}");
        let name = key.replace(['.', '[', ']'], "-");
        let mut agent = Agent::new(&fixture.backup, &name, fixture.cluster.endpoint(), "@every 1s");
        merge(&mut agent.config, config_with_value(key, &secret, &fixture));
        agent.config["watch"]["verify"] = json!("structure");
        agent.write_config();
        agent.start(&fixture.backup);

        let attempt_messages = [
            wording("log.snapshot-failed"),
            wording("log.snapshot-saved"),
            wording("log.repository-unusable"),
        ];
        let has_attempted = || attempt_messages.iter().any(|text| agent.log().contains(text));
        wait_until("a snapshot was tried", has_attempted, || agent.log());
        thread::sleep(std::time::Duration::from_millis(500));

        for page in ["/", "/status.json", "/metrics", "/readyz", "/drill"] {
            assert_hidden(&secret, page, &agent.http_get(page).1);
        }
        assert_hidden(&secret, "the log", &agent.log());
        assert_not_stored(&secret, &fixture);
        agent.kill();
    }
}

/// Starts a webhook server. Returns its URL and a buffer that collects all requests.
fn start_webhook() -> (String, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/hook", listener.local_addr().unwrap());
    let received: Arc<Mutex<String>> = Arc::default();
    let shared = Arc::clone(&received);

    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = Vec::new();
            let mut buffer = [0; 16384];
            while let Ok(length @ 1..) = stream.read(&mut buffer) {
                request.extend_from_slice(&buffer[..length]);
                if request.ends_with(b"}") {
                    break;
                }
            }
            shared.lock().unwrap().push_str(&String::from_utf8_lossy(&request));
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n");
        }
    });
    (url, received)
}

#[test]
#[ignore = "extended: slow"]
fn decryption_key_is_accepted_from_the_environment_but_rejected_as_an_argument() {
    let fixture = ConfigFixture::new();
    fixture.save(json!({})).assert_ok();
    let (url, received) = start_webhook();
    let file = std::fs::read_to_string(fixture.backup.path("keys/identity.txt")).unwrap();
    let identity = file.lines().last().unwrap().to_owned();
    let etcd_dirs: Vec<_> =
        etcdr_tests::versions::versions().iter().map(|version| &version.dir).collect();
    let config = fixture.write_config(json!({
        "drills": {"etcd_bin_dirs": etcd_dirs, "sandbox": fixture.backup.path("")},
        "notify": {"url_file": fixture.write_file("webhook-url", &url)},
    }));

    let drill_with_identity = |value: &str| {
        let mut command = fixture.backup.command(&["--config", &config, "drill"]);
        command.env("ETCDR_IDENTITY", value);
        let output = etcdr_tests::process::run_to_exit(&mut command, &[]);
        for secret in [value, &identity] {
            assert_not_printed(secret, &output);
            assert_not_stored(secret, &fixture);
            assert_hidden(secret, "the webhook", &received.lock().unwrap());
        }
        output
    };

    drill_with_identity(&identity).assert_ok();
    drill_with_identity(&file).assert_ok();
    assert_ne!(drill_with_identity("pass-word-1234").code, 0);
    assert!(received.lock().unwrap().contains("drill-notice"), "the webhook heard of it");

    let verify_args = ["verify", "latest", "--level", "content"];
    fixture.run(json!({"restore": {"identities": [identity]}}), &verify_args).assert_ok();
    let flag_output =
        fixture.run(json!({}), &[&verify_args[..], &["--identity", &identity]].concat());
    assert_not_printed(&identity, &flag_output);
    flag_output
        .assert_code(2)
        .assert_stderr(wording("config.identity-not-a-path"))
        .assert_stderr("ETCDR_IDENTITY");

    // The key must also stay hidden when it is passed as any other argument.
    for args in [
        &["init", "--recipient", &identity][..],
        &["restore", &identity],
        &["snapshot", "import", &identity],
        &["verify", "--public-key", &identity, "latest"],
        &["--cluster", &identity, "snapshot", "list"],
        &["--nonsense", &identity],
        &[&identity],
    ] {
        assert_not_printed(&identity, &fixture.run(json!({}), args));
    }
}
