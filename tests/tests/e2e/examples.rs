//! The examples are what they say: configurations pass `config check`, manifests parse and keep
//! their promises, commands in them are commands of ours.

use std::path::{Path, PathBuf};

use etcdr_tests::backup::Backup;
use etcdr_tests::process::command;
use serde_json::Value;

fn example(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples").join(name)
}

fn read(name: &str) -> String {
    std::fs::read_to_string(example(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

fn documents(name: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(&read(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Fails unless the text is a configuration that the binary takes.
#[track_caller]
fn assert_config(place: &Backup, text: &str) {
    let file = place.path("example.yaml");
    std::fs::write(&file, text).unwrap();
    place.run(&["config", "check", "--offline", "--config", &file]).ok();
}

#[test]
fn configurations_are_valid() {
    let place = Backup::without_repository();
    for name in [
        "config/minimal.yaml",
        "config/production.yaml",
        "config/drill.yaml",
        "compose/agent1.yaml",
        "compose/agent2.yaml",
        "compose/agent3.yaml",
        "compose/node1.yaml",
        "compose/node2.yaml",
        "compose/node3.yaml",
    ] {
        assert_config(&place, &read(name));
    }
    for name in [
        "kubernetes/cronjob.yaml",
        "kubernetes/statefulset.yaml",
        "kubernetes/node-statefulset.yaml",
    ] {
        let embedded = documents(name);
        let config = embedded.iter().find_map(|document| document["data"]["etcdr.yaml"].as_str());
        assert_config(&place, config.expect("a ConfigMap with etcdr.yaml"));
    }
}

/// Without that folder, an agent does not notice a store that went back to an older state.
#[test]
fn what_runs_for_long_remembers_what_it_has_seen_of_the_repository() {
    let folder = |config: &Value| config["agent"]["state_dir"].as_str().unwrap().to_owned();
    let of_service = ["config/production.yaml", "config/drill.yaml"].map(|name| {
        let config = documents(name).remove(0);
        folder(&config)
    });
    assert_eq!(of_service, ["/var/lib/etcdr"; 2]);
    for unit in ["systemd/etcdr-agent.service", "systemd/etcdr-drill.service"] {
        assert!(read(unit).contains("\nStateDirectory=etcdr\n"), "{unit}");
    }
    let mounted = |name: &str, folder: &str| {
        let pod = pod_specs(name).remove(0);
        let containers = pod["containers"].as_array().unwrap().clone();
        let mounts = containers.iter().filter_map(|one| one["volumeMounts"].as_array()).flatten();
        let writable = mounts.filter(|mount| mount["readOnly"] != true);
        let mut paths = writable.filter_map(|mount| mount["mountPath"].as_str());
        assert!(paths.any(|path| folder.starts_with(path)), "{name}: {folder} is not kept");
    };
    mounted("kubernetes/static-pod.yaml", &of_service[0]);
    for name in ["kubernetes/statefulset.yaml", "kubernetes/node-statefulset.yaml"] {
        let config = documents(name).into_iter().find(|one| one["kind"] == "ConfigMap").unwrap();
        let text = config["data"]["etcdr.yaml"].as_str().unwrap();
        mounted(name, &folder(&serde_saphyr::from_str(text).unwrap()));
    }
}

/// Warnings are no reason to save again, and a Job starts pods again after any code but 0.
#[test]
fn a_job_does_not_save_again_for_warnings() {
    let all = documents("kubernetes/cronjob.yaml");
    let jobs: Vec<_> = all.iter().filter(|one| one["kind"] == "CronJob").collect();
    assert_eq!(jobs.len(), 2);
    for job in jobs {
        let spec = &job["spec"]["jobTemplate"]["spec"];
        let pod = &spec["template"]["spec"];
        // A policy is refused with any other.
        assert_eq!(pod["restartPolicy"], "Never");
        let container = &pod["containers"][0];
        let codes = &spec["podFailurePolicy"]["rules"][0]["onExitCodes"];
        assert_eq!(codes["containerName"], container["name"]);
        let args = container["args"].as_array().unwrap();
        assert!(args.contains(&"--warnings-ok".into()), "{args:?}");
    }
}

/// The agent's `/readyz` fails with the store; in etcd's pod that would take etcd out of service.
#[test]
fn no_agent_beside_etcd_decides_whether_the_pod_is_ready() {
    for pod in pod_specs("kubernetes/statefulset.yaml") {
        for one in pod["containers"].as_array().unwrap() {
            if one["image"].as_str().is_some_and(|image| image.contains("etcdr")) {
                assert!(one["readinessProbe"].is_null());
                assert!(one["livenessProbe"].is_object());
            }
        }
    }
}

/// Needs promtool (package `prometheus`). Without it, the rules are not tried.
#[test]
#[ignore = "extended: slow"]
fn the_alert_rules_see_each_of_two_clusters() {
    if !etcdr_tests::skip::has_optional_tool("promtool") {
        return;
    }
    let folder = example("prometheus");
    let mut promtool = command("promtool");
    promtool
        .args(["test", "rules", "alerts.test.yaml", "watch-alerts.test.yaml"])
        .current_dir(&folder);
    etcdr_tests::process::finish(&mut promtool, &[]).ok();
}

/// What a user copies first names no file that is not there: kubeadm's own are.
#[test]
fn the_smallest_example_names_files_of_kubeadm_only() {
    fn files(value: &Value, found: &mut Vec<String>) {
        match value {
            Value::String(text) if text.starts_with('/') => found.push(text.clone()),
            Value::Object(fields) => fields.values().for_each(|one| files(one, found)),
            Value::Array(items) => items.iter().for_each(|one| files(one, found)),
            _ => {}
        }
    }
    let mut found = Vec::new();
    documents("config/minimal.yaml").iter().for_each(|one| files(one, &mut found));
    found.retain(|file| !file.starts_with("/etc/kubernetes/pki/etcd/"));
    assert_eq!(found, Vec::<String>::new());
}

/// Every object of a kind `Pod`, `StatefulSet`, `Job` or `CronJob` with the spec of its pods.
fn pod_specs(name: &str) -> Vec<Value> {
    let spec = |document: Value| {
        let paths = ["/spec/jobTemplate/spec/template/spec", "/spec/template/spec", "/spec"];
        let kinds = ["Pod", "StatefulSet", "Job", "CronJob"];
        let wanted = document["kind"].as_str().is_some_and(|kind| kinds.contains(&kind));
        let found = paths.iter().find_map(|path| {
            document.pointer(path).filter(|spec| spec["containers"].is_array()).cloned()
        });
        wanted.then(|| found.expect("a pod"))
    };
    documents(name).into_iter().filter_map(spec).collect()
}

#[test]
fn pods_run_our_commands_without_rights() {
    let place = Backup::without_repository();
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
            let ours: Vec<_> = containers
                .iter()
                .filter(|one| one["image"].as_str().is_some_and(|image| image.contains("etcdr")))
                .collect();
            assert_eq!(ours.len(), 1, "{name}");
            let one = ours[0];
            let security = &one["securityContext"];
            assert_eq!(security["readOnlyRootFilesystem"], true, "{name}");
            assert_eq!(security["allowPrivilegeEscalation"], false, "{name}");
            assert_eq!(security["capabilities"]["drop"][0], "ALL", "{name}");
            let root = [&security["runAsNonRoot"], &pod["securityContext"]["runAsNonRoot"]];
            // Only root can read the keys of kubeadm, and it needs no capability for that.
            let reads_keys = name == "kubernetes/static-pod.yaml";
            assert!(root.contains(&&Value::Bool(true)) != reads_keys, "{name}");
            assert_command(&place, one["args"].as_array().unwrap());
            let mounts = one["volumeMounts"].as_array().into_iter().flatten();
            let text = read(name);
            let claims = text.split_once("volumeClaimTemplates").map_or("", |(_, claims)| claims);
            for mount in mounts {
                let volumes = pod["volumes"].as_array().unwrap();
                let claimed =
                    claims.contains(&format!("name: {}\n", mount["name"].as_str().unwrap()));
                let there = volumes.iter().any(|volume| volume["name"] == mount["name"]);
                assert!(there || claimed, "{mount}");
            }
        }
    }
}

/// Every flag of these arguments is in the help of the command.
#[track_caller]
fn assert_command(place: &Backup, args: &[Value]) {
    let args: Vec<&str> = args.iter().map(|arg| arg.as_str().unwrap()).collect();
    let verbs: Vec<&str> = args.iter().copied().take_while(|arg| !arg.starts_with("--")).collect();
    let help = place.run(&[&verbs, &["--help"][..]].concat()).ok().stdout_text();
    for flag in args.iter().filter(|arg| arg.starts_with("--")) {
        let name = flag.split('=').next().unwrap();
        assert!(help.contains(name), "{verbs:?} has no {name}");
    }
}

#[test]
fn policies_let_the_agent_write_and_never_delete() {
    let actions = |name: &str, effect: &str| -> Vec<String> {
        let policy: Value = serde_json::from_str(&read(name)).unwrap();
        let statements = policy["Statement"].as_array().unwrap().clone();
        let chosen = statements.into_iter().filter(|statement| statement["Effect"] == effect);
        let all = chosen.flat_map(|statement| statement["Action"].as_array().unwrap().clone());
        all.map(|action| action.as_str().unwrap().to_owned()).collect()
    };
    let allowed = actions("s3/agent-policy.json", "Allow");
    for needed in ["s3:PutObject", "s3:GetObject", "s3:ListBucket", "s3:AbortMultipartUpload"] {
        assert!(allowed.iter().any(|action| action == needed), "{needed}");
    }
    assert!(!allowed.iter().any(|action| action.contains("Delete")), "{allowed:?}");
    assert!(actions("s3/agent-policy.json", "Deny").contains(&"s3:DeleteObject".to_owned()));
    let pruning = actions("s3/prune-policy.json", "Allow");
    for needed in ["s3:DeleteObject", "s3:ListBucketMultipartUploads", "s3:AbortMultipartUpload"] {
        assert!(pruning.iter().any(|action| action == needed), "{needed}");
    }
    // It writes down what it deletes, and tries whether two repositories are one. No snapshot can
    // be forged with it.
    let policy: Value = serde_json::from_str(&read("s3/prune-policy.json")).unwrap();
    let mut writes = 0;
    for statement in policy["Statement"].as_array().unwrap() {
        let puts = statement["Action"].as_array().unwrap().iter().any(|one| one == "s3:PutObject");
        if puts && statement["Effect"] == "Allow" {
            for place in statement["Resource"].as_array().unwrap() {
                let place = place.as_str().unwrap();
                let places = ["/*/deleted/*", "/*/pruned/*", "/*/claims/_check/*"];
                assert!(places.iter().any(|one| place.ends_with(one)), "{place}");
                writes += 1;
            }
        }
    }
    assert_eq!(writes, 3);
    let lifecycle: Value = serde_json::from_str(&read("s3/lifecycle.json")).unwrap();
    assert!(lifecycle["Rules"][0]["AbortIncompleteMultipartUpload"].is_object());
}

/// The sections and the keys of a systemd unit.
fn unit(text: &str) -> (Vec<&str>, Vec<(&str, &str)>) {
    let (mut sections, mut keys) = (Vec::new(), Vec::new());
    for line in
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
    {
        match line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(section) => sections.push(section),
            None => keys.push(line.split_once('=').unwrap_or_else(|| panic!("{line}"))),
        }
    }
    (sections, keys)
}

/// A bad backup must be seen, and no verdict is worth a second drill.
#[test]
fn whoever_drills_by_itself_tells_verdicts_from_failures() {
    let job = documents("kubernetes/drill.yaml").remove(0);
    let spec = &job["spec"]["jobTemplate"]["spec"];
    let ends = &spec["podFailurePolicy"]["rules"][0];
    assert_eq!(
        (&ends["action"], &ends["onExitCodes"]["operator"]),
        (&"FailJob".into(), &"In".into())
    );
    let codes = ends["onExitCodes"]["values"].as_array().unwrap();
    assert!([3, 20].iter().all(|code| codes.contains(&Value::from(*code))), "{codes:?}");
    assert!(!codes.contains(&Value::from(1)), "what may pass is tried again");
    let text = read("systemd/etcdr-drill.service");
    let (sections, keys) = unit(&text);
    assert_eq!(sections, ["Unit", "Service"], "the timer starts it");
    let value = |key: &str| keys.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
    let wanted = [("Type", "oneshot"), ("SuccessExitStatus", "3"), ("User", "etcdr")];
    for (key, wanted) in wanted {
        assert_eq!(value(key), Some(wanted), "{key}");
    }
    let command: Vec<Value> =
        value("ExecStart").unwrap().split(' ').skip(1).map(Into::into).collect();
    assert_command(&Backup::without_repository(), &command);
    let text = read("systemd/etcdr-drill.timer");
    let (sections, keys) = unit(&text);
    assert_eq!(sections, ["Unit", "Timer", "Install"]);
    assert!(keys.contains(&("Persistent", "true")));
    let docker = read("docker/drill.Dockerfile");
    assert!(docker.contains("/usr/local/bin/etcd ") && docker.contains("\nUSER 65532"));
    let policy: Value = serde_json::from_str(&read("s3/drill-policy.json")).unwrap();
    let writes = policy["Statement"].as_array().unwrap().iter();
    let writes: Vec<_> = writes.filter(|one| one["Action"][0] == "s3:PutObject").collect();
    assert_eq!(writes.len(), 1);
    assert!(writes[0]["Resource"].as_str().unwrap().ends_with("/reports/drills/*"));
}

#[test]
fn the_systemd_unit_is_hardened_and_its_command_is_ours() {
    let text = read("systemd/etcdr-agent.service");
    let (sections, keys) = unit(&text);
    assert_eq!(sections, ["Unit", "Service", "Install"]);
    let value = |key: &str| keys.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
    assert_eq!(value("Type"), Some("notify"));
    for (key, wanted) in [
        ("NoNewPrivileges", "yes"),
        ("ProtectSystem", "strict"),
        ("User", "etcdr"),
        ("Restart", "always"),
    ] {
        assert_eq!(value(key), Some(wanted), "{key}");
    }
    assert!(value("WatchdogSec").is_some());
    let command: Vec<Value> =
        value("ExecStart").unwrap().split(' ').skip(1).map(Into::into).collect();
    assert_command(&Backup::without_repository(), &command);
}

/// etcd must outlive etcdr, and both must have the time to end.
#[test]
fn services_leave_the_end_of_etcd_to_the_node() {
    let text = read("systemd/etcdr-node.service");
    let (_, keys) = unit(&text);
    let value = |key: &str| keys.iter().find(|(name, _)| *name == key).map(|(_, value)| *value);
    assert_eq!(value("KillMode"), Some("process"));
    let command: Vec<Value> =
        value("ExecStart").unwrap().split(' ').skip(1).map(Into::into).collect();
    assert_command(&Backup::without_repository(), &command);
    let graces = etcdr_schemas::config::Config::default();
    let graces = (graces.agent.grace.0 + graces.node.grace.0).as_secs();
    let seconds = |text: &str| text.trim_end_matches('s').parse::<u64>().unwrap();
    assert!(seconds(value("TimeoutStopSec").unwrap()) > graces + 10);
    let compose = documents("compose/nodes.yaml").remove(0);
    for n in 1..=3 {
        let node = &compose["services"][&format!("node{n}")];
        assert!(seconds(node["stop_grace_period"].as_str().unwrap()) > graces + 10);
        assert!(node["volumes"].to_string().contains(&format!("./node{n}.yaml")));
    }
    let pod = pod_specs("kubernetes/node-statefulset.yaml").remove(0);
    assert!(pod["terminationGracePeriodSeconds"].as_u64().unwrap() > graces + 10);
    assert_eq!(pod["containers"][0]["readinessProbe"]["httpGet"]["path"], "/etcd/readyz");
}

#[test]
fn the_playground_has_three_members_and_an_agent_beside_each() {
    let compose = documents("compose/compose.yaml").remove(0);
    let services = compose["services"].as_object().unwrap();
    for n in 1..=3 {
        assert!(services.contains_key(&format!("etcd{n}")));
        let volumes = services[&format!("agent{n}")]["volumes"].to_string();
        assert!(volumes.contains(&format!("./agent{n}.yaml")), "{volumes}");
        let config: Value =
            serde_saphyr::from_str(&read(&format!("compose/agent{n}.yaml"))).unwrap();
        assert_eq!(config["etcd"]["endpoint"], format!("http://etcd{n}:2379"));
    }
    let docker = read("docker/Dockerfile");
    assert!(docker.lines().any(|line| line.starts_with("USER ") && !line.contains("root")));
    let reads = read("compose/compose.yaml");
    assert!(reads.contains("read_only: true"));
}
