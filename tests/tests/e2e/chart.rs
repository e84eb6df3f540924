//! Tests that the Helm chart either honors or rejects each value and configuration key. The cases
//! are in `chart/*.yaml`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use etcdr_tests::process::{CommandOutput, command, run_to_exit};
use etcdr_tests::skip;
use serde_json::{Value, json};

fn workspace_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn parse_yaml(text: &str) -> Value {
    serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{error}\n{text}"))
}

fn load_cases(name: &str) -> Vec<Value> {
    let path = workspace_root().join("tests/tests/e2e/chart").join(name);
    serde_json::from_value(parse_yaml(&fs::read_to_string(path).unwrap())).unwrap()
}

/// Iterates over the elements of a JSON array. Any other value has no elements.
fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the path of the cached Helm binary. Returns `None`, and records a skip, if Helm is not
/// installed.
fn find_helm() -> Option<PathBuf> {
    let versions = workspace_root().join(".cache/kube").read_dir().into_iter().flatten().flatten();
    let helm = versions.map(|entry| entry.path().join("bin/helm")).find(|path| path.is_file());
    if helm.is_none() {
        skip::record("Helm is not installed: run scripts/kube-packages");
    }
    helm
}

/// Runs `helm template` with the values of a case. If the case has `dependencies`, the chart is
/// rendered as a subchart.
fn render(helm: &Path, case: &Value) -> CommandOutput {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, value: &Value| fs::write(dir.path().join(name), value.to_string());
    let mut chart = workspace_root().join("charts/etcdr");
    let mut required_values =
        json!({"repository": {"url": "s3://backups/etcd"}, "recipients": ["age1x"]});

    if let Some(dependencies) = case.get("dependencies") {
        fs::create_dir_all(dir.path().join("parent/charts")).unwrap();
        let mut copy = command("cp");
        run_to_exit(copy.arg("-r").arg(&chart).arg(dir.path().join("parent/charts")), &[])
            .assert_ok();
        let parent = json!({
            "apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": dependencies,
        });
        write("parent/Chart.yaml", &parent).unwrap();
        chart = dir.path().join("parent");
        required_values = json!({"etcdr": required_values});
    }

    write("required.json", &required_values).unwrap();
    write("case.json", &case["values"]).unwrap();
    let mut helm = command(helm);
    helm.args(["template", "release"]).arg(chart).args(["-f", "required.json", "-f", "case.json"]);
    run_to_exit(helm.current_dir(&dir).env("HOME", dir.path()), &[])
}

/// Indexes the rendered objects as `KIND/NAME`, their pods as `pod/NAME`, and the parsed
/// configurations as `NAME/FILE`.
fn index_objects(manifests: &str) -> BTreeMap<String, Value> {
    let mut index = BTreeMap::new();
    for object in serde_saphyr::from_multiple::<Value>(manifests).unwrap() {
        let (Some(kind), Some(name)) =
            (object["kind"].as_str(), object["metadata"]["name"].as_str())
        else {
            continue;
        };

        let pointers = ["/spec/jobTemplate/spec/template", "/spec/template", ""];
        let mut pods = pointers.iter().filter_map(|pointer| object.pointer(pointer));
        if let Some(pod) = pods.find(|pod| pod["spec"]["containers"].is_array()) {
            index.insert(format!("pod/{name}"), pod.clone());
        }
        let files = object["data"].as_object().into_iter().flatten();
        for (file, text) in files.filter(|(file, _)| file.ends_with(".yaml")) {
            let config = parse_yaml(text.as_str().unwrap());
            let parsed = etcdr_schemas::config::parse(config.clone());
            assert!(parsed.is_ok(), "{file}: {parsed:?}");
            index.insert(format!("{name}/{file}"), config);
        }
        assert!(index.insert(format!("{kind}/{name}"), object.clone()).is_none(), "two of {name}");
    }
    index
}

/// Returns `true` if `actual` contains `expected`. In `expected`, `null` matches an absent key,
/// `[]` matches an empty list, and `{not: X}` matches any value that does not contain X.
fn matches_expected(actual: &Value, expected: &Value) -> bool {
    match expected {
        Value::Object(fields) => fields.iter().all(|(key, field)| match key.as_str() {
            "not" => !matches_expected(actual, field),
            _ => !actual.is_null() && matches_expected(&actual[key], field),
        }),
        Value::Array(list) if !list.is_empty() => {
            list.iter().all(|wanted| items(actual).any(|item| matches_expected(item, wanted)))
        }
        _ => actual == expected,
    }
}

/// Asserts that a pod spec follows the rules for volumes that the API server enforces.
fn assert_volumes_are_valid(name: &str, pod: &Value) {
    let mut volumes = BTreeSet::new();
    for volume in items(&pod["volumes"]) {
        assert!(volumes.insert(volume["name"].as_str()), "{name}: duplicate {volume}");
    }
    for container in items(&pod["containers"]).chain(items(&pod["initContainers"])) {
        let mut paths = BTreeSet::new();
        for mount in items(&container["volumeMounts"]) {
            assert!(volumes.contains(&mount["name"].as_str()), "{name}: no volume for {mount}");
            assert!(paths.insert(mount["mountPath"].as_str()), "{name}: duplicate {mount}");
        }
    }
}

/// Asserts that every case in `file` renders, and that the output matches the case's `expect`.
fn check_accepted(file: &str) {
    let Some(helm) = find_helm() else { return };
    let mut failures = Vec::new();
    for case in load_cases(file) {
        let name = case["name"].as_str().unwrap();
        let output = render(&helm, &case);
        if output.code != 0 {
            failures.push(format!("{name}: {}", output.stderr));
            continue;
        }

        let index = index_objects(&output.stdout_text());
        let pods: Vec<_> = index.iter().filter(|(key, _)| key.starts_with("pod/")).collect();
        pods.iter().for_each(|(_, pod)| assert_volumes_are_valid(name, &pod["spec"]));
        for (target, expected) in case["expect"].as_object().unwrap() {
            let actual: Vec<_> = match target.as_str() {
                "every pod" => pods.iter().map(|(_, pod)| *pod).collect(),
                _ => vec![index.get(target).unwrap_or(&Value::Null)],
            };
            assert!(!actual.is_empty(), "{name}: no pods");
            let mismatches =
                actual.into_iter().filter(|actual| !matches_expected(actual, expected));
            failures.extend(mismatches.map(|actual| format!("{name}: {target} is {actual}")));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

#[test]
#[ignore = "extended: needs Helm"]
fn values_reach_every_workload() {
    check_accepted("values.yaml");
}

#[test]
#[ignore = "extended: needs Helm"]
fn pods_follow_the_configuration() {
    check_accepted("config.yaml");
}

#[test]
#[ignore = "extended: needs Helm"]
fn unusable_values_are_rejected_with_the_name_of_the_key() {
    let Some(helm) = find_helm() else { return };
    let is_rejected = |case: &Value| {
        let output = render(&helm, case);
        output.code != 0 && output.stderr.contains(case["names"].as_str().unwrap())
    };
    let accepted: Vec<_> =
        load_cases("rejected.yaml").into_iter().filter(|case| !is_rejected(case)).collect();
    assert!(accepted.is_empty(), "{}", Value::from(accepted));
}

/// The string-valued configuration keys that name neither a path nor an address in the pod. The
/// `node` keys are listed because the chart rejects that whole section.
const POD_INDEPENDENT_KEYS: &str = "agent.http_hosts agent.log_level agreement.time_zone \
    agreement.window drills.etcd_bin_dirs drills.time_zone etcd.metrics_url etcd.server_name \
    etcd.user maintenance.compact.cron maintenance.compact.time_zone maintenance.defragment.cron \
    maintenance.defragment.time_zone node.config_file node.etcd_bin_dir node.state_dir \
    prune.time_zone repositories.retention.time_zone repository.trust.until retention.time_zone \
    schedules.cron schedules.name schedules.time_zone";

/// Ensures that a new configuration key which names a file cannot reach the pods unchecked.
#[test]
fn every_string_configuration_key_has_a_case() {
    let schema = fs::read_to_string(workspace_root().join("schemas/json/config.v1.json")).unwrap();
    let schema: Value = serde_json::from_str(&schema).unwrap();
    let mut keys = BTreeSet::new();
    collect_string_keys(&schema, &schema, "", &mut keys);
    assert!(keys.contains("repositories.credentials_file"), "{keys:?}");

    let cases = [load_cases("config.yaml"), load_cases("rejected.yaml")].concat();
    keys.retain(|key| {
        let path: Vec<_> = key.split('.').collect();
        let has_case = cases.iter().any(|case| is_set(&case["values"]["config"], &path));
        !has_case && !POD_INDEPENDENT_KEYS.split_whitespace().any(|other| other == key)
    });
    assert_eq!(keys, BTreeSet::new());
}

/// Adds the dotted paths of all string-valued keys under `schema` to `keys`.
fn collect_string_keys(root: &Value, schema: &Value, key: &str, keys: &mut BTreeSet<String>) {
    if schema["type"] == "string" || schema["type"] == json!(["string", "null"]) {
        keys.insert(key.trim_start_matches('.').to_owned());
    }
    for (name, field) in schema["properties"].as_object().into_iter().flatten() {
        collect_string_keys(root, field, &format!("{key}.{name}"), keys);
    }

    let section = schema["$ref"].as_str().and_then(|reference| root.pointer(&reference[1..]));
    let section = section.filter(|section| section["properties"].is_object());
    for subschema in items(&schema["anyOf"]).chain(schema.get("items")).chain(section) {
        collect_string_keys(root, subschema, key, keys);
    }
}

/// Returns `true` if `value` has a non-null value at `path`. An array matches if any of its
/// elements does.
fn is_set(value: &Value, path: &[&str]) -> bool {
    match (value, path) {
        (_, []) => !value.is_null(),
        (Value::Array(list), _) => list.iter().any(|item| is_set(item, path)),
        (_, [key, rest @ ..]) => is_set(&value[key], rest),
    }
}
