//! Compares `snapshot get --decode` with Kubernetes' own libraries, which `tests/kubernetes` runs.

use std::collections::{BTreeMap, BTreeSet};
use std::{env, fs};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::process::{command, run_long_job};
use etcdr_tests::skip;
use serde_json::Value;

use super::finding_codes;
use crate::one_member_cluster;

const ORACLE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/kubernetes");
/// Three formats, with and without compression, under four providers.
const FORM_COUNT: usize = 24;
const RANDOM_ROUNDS: u32 = 10;

#[test]
fn sample_decodes_to_the_same_object_in_every_form() {
    let sample = fs::read_to_string(format!("{ORACLE_DIR}/sample.jsonl")).unwrap();
    assert_eq!(find_differences(&sample), [""; 0]);
}

#[test]
#[ignore = "long: builds Kubernetes' libraries, and decodes every kind in every form"]
fn every_kind_decodes_to_the_same_object_in_every_form() {
    if !skip::has_tools(&["go"]) {
        return;
    }
    // Seed 0 sets every field.
    for seed in 0..=RANDOM_ROUNDS {
        let cases = run_oracle(&["-seed", &seed.to_string(), "objects"]);
        assert_eq!(find_differences(&cases), [""; 0], "seed {seed}");
    }

    let table = include_str!("../../../../restore-engine/src/kubernetes/fields.txt");
    assert!(run_oracle(&["table"]) == table, "fields.txt is stale: run `go run . update`");
}

fn run_oracle(args: &[&str]) -> String {
    let mut go = command("go");
    go.current_dir(ORACLE_DIR).args(["run", "."]).args(args);
    // Go needs the user's caches and proxy settings.
    go.envs(env::vars_os());
    run_long_job(&mut go).assert_ok().stdout_text()
}

/// Backs up the stored values of all cases, and lists those that do not decode to their object.
fn find_differences(cases: &str) -> Vec<String> {
    let cases: Vec<Value> = cases.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let mut cases_by_form = BTreeMap::<_, Vec<_>>::new();
    for case in &cases {
        for stored in case["stored"].as_array().unwrap() {
            let [form, key, value] =
                ["form", "key", "value"].map(|it| stored[it].as_str().unwrap());
            cluster.put(key, STANDARD.decode(value).unwrap());
            cases_by_form.entry(form).or_default().push(case);
        }
    }
    assert_eq!(cases_by_form.len(), FORM_COUNT);
    let snapshot = backup.save();

    let mut differences = Vec::new();
    for (form, cases) in cases_by_form {
        let decoded = decode_form(&backup, &snapshot, form);
        for case in cases {
            let kind = case["kind"].as_str().unwrap();
            let actual = decoded.get(kind).unwrap_or(&Value::Null);
            if let Some(difference) = first_difference(&case["expected"], actual) {
                differences.push(format!("{form} {kind} {difference}"));
            }
        }
    }

    let report = backup.run(&["verify", &snapshot, "--level", "semantic", "-o", "json"]).json();
    let codes = finding_codes(&report);
    if codes != BTreeSet::from(["kubernetes.sealed"]) {
        differences.push(format!("verify reports {codes:?}"));
    }
    differences
}

/// Returns the objects that are stored in one form, by name.
fn decode_form(backup: &BackupFixture, snapshot: &str, form: &str) -> BTreeMap<String, Value> {
    let (prefix, keys) =
        (format!("/registry/objects/{form}/"), format!("{ORACLE_DIR}/encryption.yaml"));
    let flags = ["--decode", "--all-metadata", "--encryption-config", &keys, "-o", "json"];
    let get = ["snapshot", "get", snapshot, &prefix, "--prefix"];
    let mut printed = backup.run(&[&get[..], &flags].concat()).json();

    let objects = match printed.get_mut("items") {
        Some(Value::Array(items)) => std::mem::take(items),
        _ => vec![printed],
    };
    let name = |object: &Value| object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
    objects.into_iter().map(|object| (name(&object), object)).collect()
}

/// Describes the first field that differs. A missing field differs from `null`.
fn first_difference(expected: &Value, actual: &Value) -> Option<String> {
    if expected == actual {
        return None;
    }
    let nested = match (expected, actual) {
        (Value::Object(expected), Value::Object(actual)) => {
            expected.keys().chain(actual.keys()).find_map(|name| {
                let difference = match (expected.get(name), actual.get(name)) {
                    (Some(expected), Some(actual)) => first_difference(expected, actual)?,
                    (Some(_), None) => " is missing".to_owned(),
                    (None, _) => " is unexpected".to_owned(),
                };
                Some(format!(".{name}{difference}"))
            })
        }
        (Value::Array(expected), Value::Array(actual)) => {
            expected.iter().zip(actual).find_map(|(a, b)| first_difference(a, b))
        }
        _ => None,
    };
    let [expected, actual] = [expected, actual].map(Value::to_string);
    nested.or(Some(format!(" is {actual:.60}, and not {expected:.60}")))
}
