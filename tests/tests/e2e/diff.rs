//! `etcdr diff` shows what differs between two recovery points, and the commands that take it back.

mod random;
mod recent;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::clock::shifted_clock_env;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::memory_bucket::{self, MemoryBucket};
use serde_json::{Value, json};

use crate::one_member_cluster;
use crate::stream::{archiving_agent, durable_revision, start_archiving, wait_for_archive};

const DEFINITION_KEY: &str = "/registry/apiextensions.k8s.io/customresourcedefinitions/mice.a.io";

/// Writes an object in the namespace `shop` as `manager`.
#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
fn put_object(cluster: &Cluster, resource: &str, name: &str, manager: &str, mut object: Value) {
    object["metadata"]["name"] = name.into();
    object["metadata"]["managedFields"] = json!([{"manager": manager, "time": chrono::Utc::now()}]);
    cluster.put(&format!("/registry/{resource}/shop/{name}"), object.to_string());
}

/// Runs the `undelete` commands of a report with `--yes`.
fn revert(backup: &BackupFixture, report: &Value) {
    for command in report["revert_commands"].as_array().unwrap() {
        let mut words: Vec<_> = command.as_str().unwrap().split(' ').skip(1).collect();
        words.splice(1..1, ["--yes", "--watch=0s"]);
        backup.run(&words).assert_ok();
    }
}

/// Returns one field of each object in a report, by the object's name.
fn column(report: &Value, field: &str) -> Value {
    let objects = report["objects"].as_array().unwrap().iter();
    objects.map(|object| (object["name"].as_str().unwrap(), object[field].clone())).collect()
}

#[test]
fn edits_are_shown_with_their_writers() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    let secret = |password: &str| {
        let applied = json!({"kubectl.kubernetes.io/last-applied-configuration": password});
        json!({"data": {"password": password}, "metadata": {"annotations": applied}})
    };
    let web = |replicas: u8, ready: u8| {
        let metadata = json!({"labels": {"a": "b"}});
        json!({"spec": {"replicas": replicas}, "status": ready, "metadata": metadata})
    };
    cluster.put("/registry/namespaces/shop", "{}");
    put_object(&cluster, "deployments", "web", "helm", web(3, 3));
    put_object(&cluster, "secrets", "db", "helm", secret("hunter2"));
    put_object(&cluster, "configmaps", "gone", "helm", json!({}));
    put_object(&cluster, "configmaps", "again", "helm", json!({"data": 1}));
    let from = format!("@r{}", cluster.revision());

    put_object(&cluster, "deployments", "web", "kubectl-edit", web(0, 3));
    put_object(&cluster, "deployments", "web", "controller", web(0, 0));
    put_object(&cluster, "secrets", "db", "vault", secret("hunter3"));
    put_object(&cluster, "events", "scaled", "controller", json!({}));
    put_object(&cluster, "configmaps", "new", "helm", json!({}));
    put_object(&cluster, "configmaps", "again", "a", json!({"data": 2}));
    cluster.ctl(&["del", "/registry/configmaps/shop/gone"]);
    let to = format!("@r{}", cluster.revision());
    put_object(&cluster, "configmaps", "again", "b", json!({"data": 3}));
    put_object(&cluster, "deployments", "web", "controller", web(0, 1));
    wait_for_archive(&cluster, &agents);

    let args = ["diff", &from, &to, "-n", "shop"];
    let report = backup.run_json(&args);
    let expected = json!({"again": "included", "gone": "included", "new": "included",
        "web": "included", "db": "included"});
    assert_eq!(column(&report, "revert"), expected);
    assert_eq!(report["omitted"]["routine"], 1);
    let replicas = json!([{"path": "spec.replicas", "change": "changed", "before": 3, "after": 0}]);
    assert_eq!(column(&report, "fields")["web"], replicas);
    let writes = column(&report, "writes")["web"].take();
    assert_eq!((&writes[0]["manager"], &writes[1]), (&json!("kubectl-edit"), &Value::Null));

    let text = backup.run(&args).assert_ok().stdout_text();
    assert!(text.contains("spec.replicas: 3 -> 0") && text.contains("data.password"), "{text}");
    assert!(text.contains(report["revert_commands"][0].as_str().unwrap()), "{text}");
    for format in ["table", "json", "yaml"] {
        let named = ["diff", &from, "secret/db", "-n", "shop", "--all-kinds", "--output", format];
        let text = backup.run(&named).assert_ok().stdout_text();
        assert!(text.contains("data.password") && !text.contains("hunter"), "{text}");
    }
    let labeled = backup.run_json(&["diff", &from, "-A", "-l", "a=b"]);
    assert_eq!(column(&labeled, "change"), json!({"web": "changed"}));

    let [from_name, to_name] = ["from", "to"].map(|point| report[point].as_str().unwrap());
    assert_eq!(
        report["revert_commands"],
        json!([format!("etcdr revert {from_name} {to_name} -n shop")])
    );

    let preview = ["undelete", &from, "deploy/web", "secret/db", "-n", "shop", "--replace"];
    let verdicts = column(&backup.run_json(&preview), "verdict");
    assert_eq!((&verdicts["web"], &verdicts["db"]), (&json!("blocked"), &json!("replace")));
    let text = backup.run(&preview).stdout_text();
    assert!(text.contains("data.password") && !text.contains("hunter"), "{text}");
    assert!(text.contains("etcdr revert"), "{text}");
}

#[test]
fn no_differences_is_never_the_answer_to_a_mistake_or_a_stopped_agent() {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    put_object(&cluster, "deployments", "web", "helm", json!({}));
    let from = format!("@r{}", wait_for_archive(&cluster, &agents));
    agents[0].kill();

    let text = backup.run(&["diff", &from, "-n", "shop"]).assert_ok().stdout_text();
    let until = &backup.run_json(&["diff", &from])["until"];
    assert!(text.contains(&until.as_str().unwrap()[11..19]), "{text} {until}");

    for words in ["all", "deploy,confgmap", "14:10", "2027-01-09T05:00:00Z", "widget/a"] {
        backup.run(&["diff", &from, words, "-n", "shop"]).assert_code(2);
    }
    backup
        .run(&["diff", &from, "-n", "shpo", "-o", "json"])
        .assert_code(3)
        .assert_notice("diff.no_match");

    let oldest = backup.snapshot_ids().pop().unwrap();
    backup.run(&["diff", "now-5h"]).assert_code(21).assert_stderr(&oldest);

    let (variable, library) = shifted_clock_env(backup.dir(), 3 * 3600);
    backup.set_env(&variable, &library);
    for args in [&["diff", &from][..], &["diff"]] {
        backup.run(&[args, &["-o", "json"]].concat()).assert_code(3).assert_notice("diff.stale");
    }
}

#[test]
fn history_states_its_period_and_names_the_writer_in_80_columns() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    put_object(
        &cluster,
        "deployments",
        "a-long-name-of-a-web-shop",
        "kubectl-client-side-apply",
        json!({}),
    );
    wait_for_archive(&cluster, &agents);

    backup.set_env("COLUMNS", "80");
    let text = backup.run(&["stream", "history", "-n", "shop"]).assert_ok().stdout_text();
    let row = text.lines().find(|line| line.starts_with("@r")).unwrap();
    assert!(row.chars().count() <= 80 && row.contains("web-shop  kubectl-client"), "{text}");
    assert!(text.contains("--within"), "{text}");
}

#[test]
fn snapshot_files_are_compared_and_plain_keys_are_reverted() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let keys = ["/app/a", "-dash", "word"];
    keys.iter().for_each(|key| cluster.put(key, "old"));
    backup.run(&["snapshot", "save", "old.db"]).assert_ok();
    keys.iter().for_each(|key| cluster.put(key, "new"));
    backup.run(&["snapshot", "save", "new.db"]).assert_ok();

    let files = ["diff", "old.db", "new.db"];
    let output = backup.run(&[&files[..], &["--output", "json"]].concat()).assert_ok();
    let report = output.assert_notice("diff.later_changes_unknown").json();
    assert_eq!(column(&report, "fields"), json!({"/app/a": null, "-dash": null, "word": null}));
    let named = backup.run_json(&[&files[..], &["/app/a"]].concat());
    assert_eq!(column(&named, "fields")["/app/a"][0]["before"], "old");
    let mistyped = [&files[..], &["/app/b", "--output", "json"]].concat();
    backup.run(&mistyped).assert_code(3).assert_notice("diff.no_match");

    revert(&backup, &report);
    backup.run(&["snapshot", "save", "reverted.db"]).assert_ok();
    assert_eq!(backup.run_json(&["diff", "old.db", "reverted.db"])["objects"], json!([]));
}

#[test]
#[ignore = "extended: slow"]
fn objects_whose_values_do_not_fit_in_memory_have_their_fields_too() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let filler = "x".repeat(1 << 20);
    for (round, file) in ["old.db", "new.db"].into_iter().enumerate() {
        for number in 0..21 {
            // Of each three, one is edited, one gets a new status, and one is only rewritten.
            let [spec, status] = [0, 1].map(|kind| if number % 3 == kind { round } else { 0 });
            let object = json!({"spec": spec, "status": status, "data": filler});
            cluster.put(&format!("/registry/a.io/mice/shop/m{number:02}"), object.to_string());
        }
        backup.run(&["snapshot", "save", file]).assert_ok();
    }

    for [from, to] in [["old.db", "new.db"], ["new.db", "old.db"]] {
        let report = backup.run_json(&["diff", from, to]);
        let objects = report["objects"].as_array().unwrap();
        assert_eq!((objects.len(), &report["omitted"]["status_only"]), (7, &json!(7)));
        assert!(objects.iter().all(|object| object["fields"][0]["path"] == "spec"), "{report}");
    }
}

#[test]
fn custom_kinds_and_labels_select_the_same_objects_in_each_command() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    let names = json!({"plural": "mice", "kind": "Mouse", "shortNames": ["ms"]});
    let definition = json!({"spec": {"group": "a.io", "names": names}}).to_string();
    cluster.put(DEFINITION_KEY, definition);
    cluster.put("/registry/namespaces/shop", "{}");
    let labeled = |app: &str| json!({"metadata": {"labels": {"app": app}}});
    for resource in ["a.io/mice", "configmaps"] {
        put_object(&cluster, resource, "web", "helm", labeled("web"));
        put_object(&cluster, resource, "db", "helm", labeled("db"));
    }
    let from = format!("@r{}", cluster.revision());
    cluster.ctl(&["del", "/registry/a.io/", "--prefix"]);
    cluster.ctl(&["del", "/registry/configmaps/", "--prefix"]);
    wait_for_archive(&cluster, &agents);

    let values = |args: &[&str], list: &str, field: &str| -> Vec<Value> {
        let report = backup.run_json(args);
        report[list].as_array().unwrap().iter().map(|entry| entry[field].clone()).collect()
    };
    let web = ["/registry/a.io/mice/shop/web", "/registry/configmaps/shop/web"];
    assert_eq!(values(&["diff", &from, "ms", "web", "-n", "shop"], "objects", "key"), web[..1]);
    assert_eq!(values(&["diff", &from, "-A", "-l", "app=web"], "objects", "key"), web);
    assert_eq!(values(&["snapshot", "get", &from, "-A", "-l", "app=web"], "keys", "key"), web);

    // An encrypted object may have the labels, so it is shown. One without metadata has none.
    let encrypted = "/registry/secrets/shop/sealed";
    cluster.put(encrypted, "k8s:enc:kms:v2:vault:x");
    wait_for_archive(&cluster, &agents);
    let history = values(&["stream", "history", "-A", "-l", "app=web"], "changes", "key");
    assert_eq!(history, [&web[..], &web, &[encrypted]].concat());

    backup.run(&["undelete", "-A", "-l", "app=web", "--yes", "--watch=0s"]).assert_ok();
    let live = cluster.ctl(&["get", "/registry/", "--prefix", "--keys-only"]);
    assert!(web.iter().all(|key| live.contains(key)) && !live.contains("/db"), "{live}");
    backup.run(&["diff", &from, "-l", "app in"]).assert_code(2);
}

/// Every lookup also finds the end of the archive, whose headers only the last hour needs anyway.
#[test]
#[ignore = "long: archives nine hours of changes"]
fn old_hour_costs_no_more_requests_as_the_archive_grows() {
    let bucket = MemoryBucket::start();
    let mut backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
    let cluster = one_member_cluster(&mut backup);

    let mut hours = Vec::new();
    let mut counts = Vec::new();
    for hour in 0..9 {
        let (variable, library) = shifted_clock_env(backup.dir(), hour * 3600);
        backup.set_env(&variable, &library);
        backup.run(&["snapshot", "save", "--warnings-ok"]).assert_ok();
        let mut agents = [archiving_agent(&backup, "one", cluster.endpoint())];
        agents[0].start(&backup);
        wait_until("a timeline", || durable_revision(&agents[0]).is_some(), || agents[0].log());

        let mut points = Vec::new();
        for number in 0..8 {
            let data = json!({"data": {"n": format!("{hour}.{number}")}});
            put_object(&cluster, "configmaps", "a", "kubectl", data);
            wait_for_archive(&cluster, &agents);
            points.push(format!("@r{}", cluster.revision()));
        }
        agents[0].kill();
        hours.push(points);
        // Before that, the end of the archive shares some headers with the old hour.
        if hour < 6 {
            continue;
        }

        drop(bucket.take_log());
        let report = backup.run_json(&["diff", &hours[1][0], &hours[1][7]]);
        assert_eq!(report["objects"][0]["writes"].as_array().unwrap().len(), 7, "{report:#}");
        let mut reads: Vec<_> = bucket.take_log().into_iter().map(|it| it.target).collect();
        counts.push(reads.len());
        reads.retain(|target| target.contains("/deltas/") && !target.contains(" after "));
        reads.sort();
        assert!(reads.is_sorted_by(|earlier, later| earlier < later), "repeated: {reads:#?}");
    }
    assert!(counts.iter().all(|count| *count <= counts[0]), "{counts:?}");
}
