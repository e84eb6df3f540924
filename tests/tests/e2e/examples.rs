//! Checks the files in `examples/`: configurations pass `config check`, manifests parse and have
//! the documented properties, and the etcdr commands in them exist.

use std::path::{Path, PathBuf};

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::process::command;
use serde_json::Value;

const RECIPIENT_PLACEHOLDER: &str = "age1-replace-with-your-recipient";

fn example_path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(name)
}

fn read_example(name: &str) -> String {
    std::fs::read_to_string(example_path(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn yaml_documents(name: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(&read_example(name))
        .unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Asserts that `etcdr config check` accepts the configuration text.
#[track_caller]
fn assert_valid_config(backup: &BackupFixture, text: &str) {
    let file = backup.path("example.yaml");
    std::fs::write(&file, text).unwrap();
    backup.run(&["config", "check", "--offline", "--config", &file]).assert_ok();
}

#[test]
fn configurations_are_valid() {
    let backup = BackupFixture::without_repository();
    for name in [
        "config/minimal.yaml",
        "config/production.yaml",
        "config/drill.yaml",
        "config/prune.yaml",
        "compose/agent1.yaml",
        "compose/agent2.yaml",
        "compose/agent3.yaml",
        "compose/node1.yaml",
        "compose/node2.yaml",
        "compose/node3.yaml",
    ] {
        assert_valid_config(&backup, &read_example(name));
    }

    for name in [
        "kubernetes/cronjob.yaml",
        "kubernetes/statefulset.yaml",
        "kubernetes/node-statefulset.yaml",
    ] {
        let documents = yaml_documents(name);
        let config = documents.iter().find_map(|document| document["data"]["etcdr.yaml"].as_str());
        let config = config.expect("a ConfigMap with etcdr.yaml");
        assert_valid_config(&backup, &config.replace(RECIPIENT_PLACEHOLDER, &backup.recipient()));
    }
}

/// Backups that are encrypted to a forgotten placeholder could never be restored.
#[test]
fn no_placeholder_is_a_valid_recipient() {
    let mut placeholders = Vec::new();
    for directory in [".", "../docs", "../charts"].map(example_path) {
        for file in files_under(&directory) {
            let text = std::fs::read_to_string(directory.join(file)).unwrap_or_default();
            let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
            placeholders.extend(words.filter(|word| word.starts_with("age1")).map(str::to_owned));
        }
    }

    assert!(placeholders.iter().any(|word| word == RECIPIENT_PLACEHOLDER));
    for word in placeholders {
        assert!(etcdr_repository::Recipients::parse(&[&word]).is_err(), "{word}");
    }
}

/// Without a persistent state directory, an agent cannot detect that a repository was rolled back.
#[test]
fn long_running_examples_keep_their_local_state() {
    let state_dir_of = |config: &Value| config["agent"]["state_dir"].as_str().unwrap().to_owned();
    let service_state_dirs = ["config/production.yaml", "config/drill.yaml"].map(|name| {
        let config = yaml_documents(name).remove(0);
        state_dir_of(&config)
    });
    assert_eq!(service_state_dirs, ["/var/lib/etcdr"; 2]);
    for unit in ["systemd/etcdr-agent.service", "systemd/etcdr-drill.service"] {
        assert!(read_example(unit).contains("\nStateDirectory=etcdr\n"), "{unit}");
    }

    let assert_writable_mount = |name: &str, state_dir: &str| {
        let pod = pod_specs(name).remove(0);
        let containers = pod["containers"].as_array().unwrap().clone();
        let mounts = containers
            .iter()
            .filter_map(|container| container["volumeMounts"].as_array())
            .flatten();
        let writable = mounts.filter(|mount| mount["readOnly"] != true);
        let mut paths = writable.filter_map(|mount| mount["mountPath"].as_str());
        assert!(paths.any(|path| state_dir.starts_with(path)), "{name}: {state_dir} is not kept");
    };

    assert_writable_mount("kubernetes/static-pod.yaml", &service_state_dirs[0]);
    for name in ["kubernetes/statefulset.yaml", "kubernetes/node-statefulset.yaml"] {
        let config_map = yaml_documents(name)
            .into_iter()
            .find(|document| document["kind"] == "ConfigMap")
            .unwrap();
        let text = config_map["data"]["etcdr.yaml"].as_str().unwrap();
        assert_writable_mount(name, &state_dir_of(&serde_saphyr::from_str(text).unwrap()));
    }
}

/// A Job retries its pod after any nonzero exit code, but a warning is no reason to save again.
#[test]
fn cron_jobs_do_not_retry_after_warnings() {
    let documents = yaml_documents("kubernetes/cronjob.yaml");
    let jobs: Vec<_> = documents.iter().filter(|document| document["kind"] == "CronJob").collect();
    assert_eq!(jobs.len(), 2);

    for job in jobs {
        let spec = &job["spec"]["jobTemplate"]["spec"];
        let pod = &spec["template"]["spec"];

        // Kubernetes rejects a `podFailurePolicy` with any other restart policy.
        assert_eq!(pod["restartPolicy"], "Never");
        let container = &pod["containers"][0];
        let codes = &spec["podFailurePolicy"]["rules"][0]["onExitCodes"];
        assert_eq!(codes["containerName"], container["name"]);
        let args = container["args"].as_array().unwrap();
        assert!(args.contains(&"--warnings-ok".into()), "{args:?}");
    }
}

/// The agent's `/readyz` fails when the storage backend is down. As a readiness probe in etcd's
/// pod, that would take etcd out of service.
#[test]
fn sidecar_agent_has_no_readiness_probe() {
    for pod in pod_specs("kubernetes/statefulset.yaml") {
        for container in pod["containers"].as_array().unwrap() {
            if container["image"].as_str().is_some_and(|image| image.contains("etcdr")) {
                assert!(container["readinessProbe"].is_null());
                assert!(container["livenessProbe"].is_object());
            }
        }
    }
}

#[test]
fn audit_and_prune_timers_start_valid_commands() {
    for task in ["audit", "prune"] {
        let text = read_example(&format!("systemd/etcdr-{task}.service"));
        let (sections, settings) = parse_unit(&text);
        assert_eq!(sections, ["Unit", "Service"], "only the timer starts it");
        assert!(settings.contains(&("Type", "oneshot")) && settings.contains(&("User", "etcdr")));

        let (_, command) = settings.iter().find(|(name, _)| *name == "ExecStart").unwrap();
        let command: Vec<Value> = command.split(' ').skip(1).map(Into::into).collect();
        assert_eq!(command[0], task);
        assert_flags_exist(&BackupFixture::without_repository(), &command);

        let text = read_example(&format!("systemd/etcdr-{task}.timer"));
        let (sections, settings) = parse_unit(&text);
        assert_eq!(sections, ["Unit", "Timer", "Install"]);
        assert!(settings.contains(&("Persistent", "true")));
    }
}

/// Users copy this example first, so it may refer only to files that every kubeadm host has,
/// and to the signing keys from `keygen`.
#[test]
fn minimal_example_refers_only_to_kubeadm_files_and_the_signing_keys() {
    fn collect_paths(value: &Value, paths: &mut Vec<String>) {
        match value {
            Value::String(text) if text.starts_with('/') => paths.push(text.clone()),
            Value::Object(fields) => fields.values().for_each(|child| collect_paths(child, paths)),
            Value::Array(items) => items.iter().for_each(|child| collect_paths(child, paths)),
            _ => {}
        }
    }

    let mut paths = Vec::new();
    yaml_documents("config/minimal.yaml")
        .iter()
        .for_each(|document| collect_paths(document, &mut paths));
    paths.retain(|file| !file.starts_with("/etc/kubernetes/pki/etcd/"));
    paths.sort();
    assert_eq!(paths, ["/etc/etcdr/keys/signing.key", "/etc/etcdr/keys/signing.pub"]);
}

/// Returns the pod spec of every `Pod`, `StatefulSet`, `Job` and `CronJob` in an example file.
fn pod_specs(name: &str) -> Vec<Value> {
    let pod_spec_of = |document: Value| {
        let paths = ["/spec/jobTemplate/spec/template/spec", "/spec/template/spec", "/spec"];
        let kinds = ["Pod", "StatefulSet", "Job", "CronJob"];
        let has_pods = document["kind"].as_str().is_some_and(|kind| kinds.contains(&kind));
        let pod_spec = paths.iter().find_map(|path| {
            document.pointer(path).filter(|spec| spec["containers"].is_array()).cloned()
        });
        has_pods.then(|| pod_spec.expect("a pod"))
    };
    yaml_documents(name).into_iter().filter_map(pod_spec_of).collect()
}

#[test]
fn pods_run_valid_commands_without_privileges() {
    let backup = BackupFixture::without_repository();
    let names = [
        "kubernetes/static-pod.yaml",
        "kubernetes/statefulset.yaml",
        "kubernetes/node-statefulset.yaml",
        "kubernetes/cronjob.yaml",
        "kubernetes/drill.yaml",
        "kubernetes/restore-job.yaml",
    ];

    for name in names {
        let pods = pod_specs(name);
        assert!(!pods.is_empty(), "{name}");
        for pod in pods {
            let containers = pod["containers"].as_array().unwrap();
            let etcdr_containers: Vec<_> = containers
                .iter()
                .filter(|container| {
                    container["image"].as_str().is_some_and(|image| image.contains("etcdr"))
                })
                .collect();
            assert_eq!(etcdr_containers.len(), 1, "{name}");

            let container = etcdr_containers[0];
            let security = &container["securityContext"];
            assert_eq!(security["readOnlyRootFilesystem"], true, "{name}");
            assert_eq!(security["allowPrivilegeEscalation"], false, "{name}");
            assert_eq!(security["capabilities"]["drop"][0], "ALL", "{name}");

            let run_as_non_root =
                [&security["runAsNonRoot"], &pod["securityContext"]["runAsNonRoot"]];
            // Only root can read kubeadm's private keys, but it needs no capability to do so.
            let reads_keys = name == "kubernetes/static-pod.yaml";
            assert!(run_as_non_root.contains(&&Value::Bool(true)) != reads_keys, "{name}");

            assert_flags_exist(&backup, container["args"].as_array().unwrap());
            let mounts = container["volumeMounts"].as_array().into_iter().flatten();
            let text = read_example(name);
            let claims = text.split_once("volumeClaimTemplates").map_or("", |(_, claims)| claims);
            for mount in mounts {
                let volumes = pod["volumes"].as_array().unwrap();
                let is_claim =
                    claims.contains(&format!("name: {}\n", mount["name"].as_str().unwrap()));
                let is_volume = volumes.iter().any(|volume| volume["name"] == mount["name"]);
                assert!(is_volume || is_claim, "{mount}");
            }
        }
    }
}

/// Asserts that the help text of the subcommand in `args` lists every flag in `args`.
#[track_caller]
fn assert_flags_exist(backup: &BackupFixture, args: &[Value]) {
    let args: Vec<&str> = args.iter().map(|arg| arg.as_str().unwrap()).collect();
    let subcommand: Vec<&str> =
        args.iter().copied().take_while(|arg| !arg.starts_with("--")).collect();
    let help = backup.run(&[&subcommand, &["--help"][..]].concat()).assert_ok().stdout_text();
    for flag in args.iter().filter(|arg| arg.starts_with("--")) {
        let name = flag.split('=').next().unwrap();
        assert!(help.contains(name), "{subcommand:?} has no {name}");
    }
}

#[test]
fn agent_policy_allows_writes_but_not_deletes() {
    let actions = |name: &str, effect: &str| -> Vec<String> {
        let policy: Value = serde_json::from_str(&read_example(name)).unwrap();
        let statements = policy["Statement"].as_array().unwrap().clone();
        let matching_statements =
            statements.into_iter().filter(|statement| statement["Effect"] == effect);
        let action_values = matching_statements
            .flat_map(|statement| statement["Action"].as_array().unwrap().clone());
        action_values.map(|action| action.as_str().unwrap().to_owned()).collect()
    };

    let allowed = actions("s3/agent-policy.json", "Allow");
    for required in ["s3:PutObject", "s3:GetObject", "s3:ListBucket", "s3:AbortMultipartUpload"] {
        assert!(allowed.iter().any(|action| action == required), "{required}");
    }
    assert!(!allowed.iter().any(|action| action.contains("Delete")), "{allowed:?}");
    assert!(actions("s3/agent-policy.json", "Deny").contains(&"s3:DeleteObject".to_owned()));

    let prune_actions = actions("s3/prune-policy.json", "Allow");
    for required in ["s3:DeleteObject", "s3:ListBucketMultipartUploads", "s3:AbortMultipartUpload"]
    {
        assert!(prune_actions.iter().any(|action| action == required), "{required}");
    }

    // The prune policy can write only the deletion log and the probe that checks whether two
    // repositories are the same. It cannot be used to forge a snapshot.
    let policy: Value = serde_json::from_str(&read_example("s3/prune-policy.json")).unwrap();
    let mut writable_resources = 0;
    for statement in policy["Statement"].as_array().unwrap() {
        let can_put =
            statement["Action"].as_array().unwrap().iter().any(|action| action == "s3:PutObject");
        if can_put && statement["Effect"] == "Allow" {
            for resource in statement["Resource"].as_array().unwrap() {
                let resource = resource.as_str().unwrap();
                let allowed_suffixes = ["/*/deleted/*", "/*/pruned/*", "/*/claims/_check/*"];
                assert!(
                    allowed_suffixes.iter().any(|suffix| resource.ends_with(suffix)),
                    "{resource}"
                );
                writable_resources += 1;
            }
        }
    }
    assert_eq!(writable_resources, 3);

    let lifecycle: Value = serde_json::from_str(&read_example("s3/lifecycle.json")).unwrap();
    assert!(lifecycle["Rules"][0]["AbortIncompleteMultipartUpload"].is_object());
}

/// Parses a systemd unit into its section names and its key-value pairs.
fn parse_unit(text: &str) -> (Vec<&str>, Vec<(&str, &str)>) {
    let mut sections = Vec::new();
    let mut settings = Vec::new();
    for line in
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        match line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(section) => sections.push(section),
            None => settings.push(line.split_once('=').unwrap_or_else(|| panic!("{line}"))),
        }
    }
    (sections, settings)
}

/// A failed drill must be visible. Only transient errors are retried, never a drill with a verdict.
#[test]
fn scheduled_drills_distinguish_verdicts_from_transient_errors() {
    let job = yaml_documents("kubernetes/drill.yaml").remove(0);
    let spec = &job["spec"]["jobTemplate"]["spec"];
    let failure_rule = &spec["podFailurePolicy"]["rules"][0];
    assert_eq!(
        (&failure_rule["action"], &failure_rule["onExitCodes"]["operator"]),
        (&"FailJob".into(), &"In".into())
    );
    let codes = failure_rule["onExitCodes"]["values"].as_array().unwrap();
    assert!([3, 20].iter().all(|code| codes.contains(&Value::from(*code))), "{codes:?}");
    assert!(!codes.contains(&Value::from(1)), "what may pass is tried again");

    let text = read_example("systemd/etcdr-drill.service");
    let (sections, settings) = parse_unit(&text);
    assert_eq!(sections, ["Unit", "Service"], "the timer starts it");
    let value = |key: &str| settings.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
    let expected = [("Type", "oneshot"), ("SuccessExitStatus", "3"), ("User", "etcdr")];
    for (key, expected) in expected {
        assert_eq!(value(key), Some(expected), "{key}");
    }
    let command: Vec<Value> =
        value("ExecStart").unwrap().split(' ').skip(1).map(Into::into).collect();
    assert_flags_exist(&BackupFixture::without_repository(), &command);

    let text = read_example("systemd/etcdr-drill.timer");
    let (sections, settings) = parse_unit(&text);
    assert_eq!(sections, ["Unit", "Timer", "Install"]);
    assert!(settings.contains(&("Persistent", "true")));

    let dockerfile = read_example("docker/drill.Dockerfile");
    assert!(dockerfile.contains("/usr/local/bin/etcd ") && dockerfile.contains("\nUSER 65532"));

    let policy: Value = serde_json::from_str(&read_example("s3/drill-policy.json")).unwrap();
    let statements = policy["Statement"].as_array().unwrap().iter();
    let write_statements: Vec<_> =
        statements.filter(|statement| statement["Action"][0] == "s3:PutObject").collect();
    assert_eq!(write_statements.len(), 1);
    assert!(write_statements[0]["Resource"].as_str().unwrap().ends_with("/reports/drills/*"));
}

#[test]
fn agent_unit_is_hardened_and_runs_a_valid_command() {
    let text = read_example("systemd/etcdr-agent.service");
    let (sections, settings) = parse_unit(&text);
    assert_eq!(sections, ["Unit", "Service", "Install"]);

    let value = |key: &str| settings.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
    assert_eq!(value("Type"), Some("notify"));
    for (key, expected) in [
        ("NoNewPrivileges", "yes"),
        ("ProtectSystem", "strict"),
        ("User", "etcdr"),
        ("Restart", "always"),
    ] {
        assert_eq!(value(key), Some(expected), "{key}");
    }
    assert!(value("WatchdogSec").is_some());

    let command: Vec<Value> =
        value("ExecStart").unwrap().split(' ').skip(1).map(Into::into).collect();
    assert_flags_exist(&BackupFixture::without_repository(), &command);
}

/// A target waits for each unit that it wants, unless that unit has no default dependencies.
#[test]
fn no_service_delays_the_boot() {
    for entry in example_path("systemd").read_dir().unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let text = read_example(&format!("systemd/{name}"));
        let (sections, settings) = parse_unit(&text);
        if !(sections.contains(&"Service") && sections.contains(&"Install")) {
            continue;
        }
        for setting in [
            ("DefaultDependencies", "no"),
            ("Requires", "sysinit.target"),
            ("Conflicts", "shutdown.target"),
            ("Before", "shutdown.target"),
        ] {
            assert!(settings.contains(&setting), "{name} lacks {setting:?}");
        }
    }
}

/// etcd must be able to outlive etcdr, and stop timeouts must exceed both grace periods combined.
#[test]
fn services_let_the_supervisor_stop_etcd() {
    let text = read_example("systemd/etcdr-node.service");
    let (_, settings) = parse_unit(&text);
    let value = |key: &str| settings.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
    assert_eq!(value("KillMode"), Some("process"));

    let command: Vec<Value> =
        value("ExecStart").unwrap().split(' ').skip(1).map(Into::into).collect();
    assert_flags_exist(&BackupFixture::without_repository(), &command);

    let defaults = etcdr_schemas::config::Config::default();
    let grace_seconds = (defaults.agent.grace.0 + defaults.node.grace.0).as_secs();
    let parse_seconds = |text: &str| text.trim_end_matches('s').parse::<u64>().unwrap();
    assert!(parse_seconds(value("TimeoutStopSec").unwrap()) > grace_seconds + 10);

    let compose = yaml_documents("compose/nodes.yaml").remove(0);
    for n in 1..=3 {
        let node = &compose["services"][&format!("node{n}")];
        assert!(parse_seconds(node["stop_grace_period"].as_str().unwrap()) > grace_seconds + 10);
        assert!(node["volumes"].to_string().contains(&format!("./node{n}.yaml")));
    }

    let pod = pod_specs("kubernetes/node-statefulset.yaml").remove(0);
    assert!(pod["terminationGracePeriodSeconds"].as_u64().unwrap() > grace_seconds + 10);
    assert_eq!(pod["containers"][0]["readinessProbe"]["httpGet"]["path"], "/etcd/readyz");
}

#[test]
fn compose_example_has_three_members_with_one_agent_each() {
    let compose = yaml_documents("compose/compose.yaml").remove(0);
    let services = compose["services"].as_object().unwrap();
    for n in 1..=3 {
        assert!(services.contains_key(&format!("etcd{n}")));
        let volumes = services[&format!("agent{n}")]["volumes"].to_string();
        assert!(volumes.contains(&format!("./agent{n}.yaml")), "{volumes}");
        let config: Value =
            serde_saphyr::from_str(&read_example(&format!("compose/agent{n}.yaml"))).unwrap();
        assert_eq!(config["etcd"]["endpoint"], format!("http://etcd{n}:2379"));
    }

    let dockerfile = read_example("docker/Dockerfile");
    assert!(dockerfile.lines().any(|line| line.starts_with("USER ") && !line.contains("root")));
    let compose_text = read_example("compose/compose.yaml");
    assert!(compose_text.contains("read_only: true"));
}

/// Evaluating days of alert rules takes so much CPU time that it can time out beside other tests.
mod timing {
    use super::{command, example_path};

    /// Requires promtool (package `prometheus`), and is skipped without it.
    #[test]
    #[ignore = "extended: slow"]
    fn alert_rules_distinguish_two_clusters() {
        if !etcdr_tests::skip::has_optional_tool("promtool") {
            return;
        }

        let rules_dir = example_path("prometheus");
        let mut promtool = command("promtool");
        promtool
            .args([
                "test",
                "rules",
                "alerts.test.yaml",
                "watch-alerts.test.yaml",
                "upkeep.test.yaml",
            ])
            .current_dir(&rules_dir);
        etcdr_tests::process::run_to_exit(&mut promtool, &[]).assert_ok();
    }
}
