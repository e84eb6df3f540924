//! Each mistake is taken back, the good edits stay, and the next deployment works.

use std::fs;

use etcdr_tests::clock::shifted_clock_env;
use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::skip;
use serde_json::{Value, json};

use super::{DEFINITION, Kubernetes, next_command, outcomes};

/// Defines `app REPLICAS PASSWORD ENTRIES`, which prints the manifests of an application.
const APP: &str = "app() { cat <<END
{apiVersion: apps/v1, kind: Deployment, metadata: {name: web, labels: {app: shop}},
 spec: {replicas: $1, selector: {matchLabels: {app: web}},
 template: {metadata: {labels: {app: web}},
  spec: {containers: [{name: web, image: 'shop:$1', env: [{name: DB_PASSWORD, value: $2}]}]}}}}
---
{apiVersion: v1, kind: Secret, metadata: {name: db, labels: {app: shop}},
 stringData: {password: $2}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: prices, labels: {app: shop}}, data: {$3}}
END
}
";

#[test]
#[ignore = "extended: starts an API server"]
fn apply_of_the_wrong_environment_is_taken_back_and_so_is_the_revert() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    let kinds = "deploy,secrets,cm,netpol,svc";
    kubernetes.sh(&format!(
        "{APP} app 3 hunter2 'apple: a, pear: b' | kubectl apply --server-side -f -
        kubectl expose deployment web --port 80"
    ));
    let good = kubernetes.dump(kinds);
    kubernetes.start_agent();

    kubernetes.sh(&format!(
        "{APP} {{ app 1 hunter3 'apple: staging, plum: c'; echo '---
{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: deny}},
 spec: {{podSelector: {{}}}}}}'
        }} | kubectl apply --server-side -f - && kubectl delete service web"
    ));
    let bad = kubernetes.dump(kinds);
    let change = &kubernetes.recent()["changes"][0];
    assert_eq!(
        [&change["writer"], &change["summary"]],
        ["kubectl", "3 changed, 1 created, 1 deleted"]
    );
    let command = change["command"].as_str().unwrap();
    let text = kubernetes.sh(&format!("{command}; etcdr diff -n shop; etcdr diff latest"));
    assert_eq!(text.matches("spec.replicas").count(), 3, "{text}");
    assert!(!text.contains("hunter") && !text.contains("aHVudGVy"), "{text}");

    let generation: u64 = kubernetes.get("deploy/web", ".metadata.generation").parse().unwrap();
    kubernetes.follow(command, 0);
    assert_eq!(kubernetes.dump(kinds), good);
    assert_eq!(kubernetes.get("deploy/web", ".metadata.generation"), (generation + 1).to_string());
    let again = kubernetes.report(command, 0);
    assert!(
        outcomes(&again).as_object().unwrap().values().all(|it| it == "unchanged"),
        "{again:#}"
    );

    let recent = kubernetes.recent();
    assert!(!recent["writers"].to_string().contains("configmaps"), "{recent:#}");
    let own = &recent["changes"][0];
    assert_eq!(own["writer"], "etcdr", "{own:#}");
    kubernetes.follow(own["command"].as_str().unwrap(), 0);
    assert_eq!(kubernetes.dump(kinds), bad);
    kubernetes.report(&format!("{command} --yes --partial --watch 0s"), 3);

    // The next apply has no conflict with etcdr, and prunes the entry that came back.
    kubernetes.sh(&format!("{APP} app 4 hunter4 'apple: new' | kubectl apply --server-side -f -"));
    assert_eq!(kubernetes.get("cm/prices", ".data"), r#"{"apple":"new"}"#);
}

#[test]
#[ignore = "long: builds controller-runtime"]
fn operator_acts_on_a_reverted_resource_and_keeps_its_status() {
    if !skip::has_tools(&["go"]) {
        return;
    }
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    let set_primary = |name| {
        format!(
            "kubectl patch database/db --subresource status --type merge \
             -p 'status: {{primary: {name}}}'"
        )
    };
    kubernetes.sh(&format!(
        "{DEFINITION} database db '{{access: private}}' | kubectl apply -f -; {}",
        set_primary("db-1")
    ));
    kubernetes.start_test_controller("operator", "applied");
    kubernetes.wait_for("grep private applied");
    kubernetes.start_agent();

    kubernetes.sh(&format!(
        "kubectl patch database/db --type merge -p 'spec: {{access: public}}'; {}",
        set_primary("db-2")
    ));
    kubernetes.wait_for("grep public applied");
    kubernetes.follow(&kubernetes.newest_command(), 0);
    kubernetes.wait_for("grep private applied");
    assert_eq!(kubernetes.get("database/db", ".status.primary"), "db-2");

    kubernetes.sh(&format!("{DEFINITION} database db '{{access: internal}}' | kubectl apply -f -"));
    kubernetes.wait_for("grep internal applied");

    // Old bytes need --force, and even then the operator acts and the status stays.
    let endpoint = kubernetes.cluster.endpoint();
    let undelete = format!("etcdr undelete latest database/db -n shop --endpoints {endpoint}");
    let undelete = format!("{undelete} --replace --yes --watch 0s");
    assert!(kubernetes.try_sh(&undelete).assert_code(3).stdout_text().contains("etcdr revert"));
    kubernetes.sh(&format!("{undelete} --force"));
    kubernetes.wait_for("grep private applied");
    assert_eq!(kubernetes.get("database/db", ".status.primary"), "db-2");
}

#[test]
#[ignore = "long: starts an API server"]
fn helm_upgrade_is_taken_back_by_helm() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    kubernetes.sh("mkdir -p blog/templates
        echo '{apiVersion: v2, name: blog, version: 1.0.0}' >blog/Chart.yaml
        printf 'apiVersion: v1\\nkind: ConfigMap\\nmetadata: {name: blog}\\n' >blog/templates/a.yaml
        echo 'data: {{ toJson .Values }}' >>blog/templates/a.yaml
        helm install blog ./blog --set color=red; helm upgrade blog ./blog --set color=blue");
    let good = kubernetes.dump("cm");
    kubernetes.start_agent();
    kubernetes.sh("helm upgrade blog ./blog --set color=wrong");

    let changes = kubernetes.recent()["changes"].take();
    assert_eq!(changes.as_array().unwrap().len(), 1, "{changes:#}");
    let command = changes[0]["command"].as_str().unwrap();
    assert_eq!(command, "helm rollback blog 2 -n shop --dry-run");
    let diff = kubernetes.report("etcdr diff latest cm/blog -n shop", 0);
    let revert = format!("{} --yes", diff["revert_commands"][0].as_str().unwrap());
    assert_eq!(next_command(&kubernetes.report(&revert, 3), "helm"), command);
    assert_eq!(kubernetes.get("cm/blog", ".data.color"), "wrong");

    kubernetes.sh(&format!("{command}; {}", command.replace(" --dry-run", "")));
    assert_eq!(kubernetes.dump("cm"), good);
    assert_eq!(next_command(&kubernetes.report(&revert, 3), "helm"), "helm history blog -n shop");
    kubernetes.sh("helm upgrade blog ./blog --reuse-values --set size=big");
    assert_eq!(kubernetes.get("cm/blog", ".data.color"), "blue");
    assert_eq!(kubernetes.sh("kubectl get secrets -l status=deployed -o name | wc -l"), "1");
}

#[test]
#[ignore = "long: starts an API server and controllers"]
fn daemon_set_replaces_its_bad_pods() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    kubernetes.start_controllers("daemonset-controller");
    let has_image = |image| {
        format!("[ \"$(kubectl get pods -o 'jsonpath={{..containers[*].image}}')\" = {image} ]")
    };
    kubernetes.sh("kubectl create -f - <<END
{apiVersion: v1, kind: Node, metadata: {name: a}}
---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: logs},
 spec: {selector: {matchLabels: {a: b}},
 template: {metadata: {labels: {a: b}},
  spec: {tolerations: [operator: Exists], containers: [{name: logs, image: good}]}}}}
END");
    kubernetes.wait_for(&has_image("good"));
    let good = kubernetes.dump("ds");
    kubernetes.start_agent();

    kubernetes.sh("kubectl set image ds/logs logs=bad");
    kubernetes.wait_for(&has_image("bad"));
    kubernetes.follow(&kubernetes.newest_command(), 0);
    assert_eq!(kubernetes.dump("ds"), good);
    kubernetes.wait_for(&has_image("good"));
    kubernetes.sh("kubectl set image ds/logs logs=next");
    kubernetes.wait_for(&has_image("next"));

    // A forced replacement is stored as JSON, which the API server must read.
    let generation: u64 = kubernetes.get("ds/logs", ".metadata.generation").parse().unwrap();
    kubernetes.wait_for("kubectl wait ds/logs --for jsonpath={.status.updatedNumberScheduled}=1");
    let undelete = "etcdr undelete latest ds/logs -n shop --replace --force --yes --watch 0s";
    kubernetes.sh(&format!("{undelete} --endpoints {}", kubernetes.cluster.endpoint()));
    assert_eq!(kubernetes.dump("ds"), good);
    assert_eq!(kubernetes.get("ds/logs", ".metadata.generation"), (generation + 1).to_string());
}

#[test]
#[ignore = "long: starts an API server"]
fn writes_of_controllers_stay() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    kubernetes.sh(&format!(
        "{DEFINITION} database block '{{allocations: [1]}}' |
            kubectl create --field-manager calico -f -
        kubectl create configmap prices --from-literal apple=1
        kubectl create --field-manager csi-provisioner -f - <<END
{{apiVersion: v1, kind: PersistentVolume, metadata: {{name: disk}},
 spec: {{capacity: {{storage: 1Gi}}, accessModes: [ReadWriteOnce],
  csi: {{driver: a, volumeHandle: b}}}}}}
END"
    ));
    kubernetes.start_agent();
    kubernetes.sh("kubectl patch cm/prices -p 'data: {apple: wrong}'
        kubectl patch cm/prices -p 'data: {certificate: renewed}' --field-manager cert-manager
        kubectl patch database/block --type merge -p 'spec: {allocations: [1, 2]}' \
            --field-manager calico
        kubectl patch pv/disk -p 'spec: {capacity: {storage: 2Gi}}' --field-manager csi-resizer");

    assert_eq!(kubernetes.recent()["changes"].as_array().unwrap().len(), 1);
    let diff = kubernetes.report("etcdr diff latest", 0);
    let report = kubernetes.follow(diff["revert_commands"][0].as_str().unwrap(), 0);
    let left_out = report["left_out"].as_array().unwrap().iter().map(|writer| &writer["manager"]);
    assert_eq!(left_out.collect::<Vec<_>>(), ["calico", "cert-manager", "csi-resizer"]);
    assert_eq!(kubernetes.get("cm/prices", ".data"), r#"{"apple":"1","certificate":"renewed"}"#);
    assert_eq!(kubernetes.get("database/block", ".spec.allocations"), "[1,2]");
    assert_eq!(kubernetes.get("pv/disk", ".spec.capacity.storage"), "2Gi");
}

#[test]
#[ignore = "long: starts an API server"]
fn old_edit_and_scale_to_zero_are_found_behind_later_edits() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    kubernetes.sh(&format!(
        "{APP} app 2 a 'apple: a' | kubectl apply -f -
        kubectl create deployment api --image api --field-manager operator
        kubectl patch deploy/api --subresource scale --type merge -p 'spec: {{replicas: 7}}' \
            --field-manager autoscaler"
    ));
    kubernetes.start_agent();
    kubernetes.sh("kubectl set env deploy/web TIMEOUT=0");
    kubernetes.recent();

    let (variable, library) = shifted_clock_env(kubernetes.backup.dir(), 26 * 3600);
    kubernetes.backup.set_env(&variable, &library);
    kubernetes.start_agent();
    kubernetes.sh(&format!(
        "etcdr snapshot save --warnings-ok --endpoints {}",
        kubernetes.cluster.endpoint()
    ));
    kubernetes.sh("kubectl set image deploy/web web=fixed; kubectl scale deploy/api --replicas 0");

    let report = kubernetes.recent();
    let [scale, _, old] = &report["changes"].as_array().unwrap()[..] else { panic!("{report:#}") };
    assert_eq!([&scale["writer"], &old["writer"]], [&Value::Null, &json!("kubectl")]);
    kubernetes.follow(old["command"].as_str().unwrap(), 0);
    kubernetes.follow(scale["command"].as_str().unwrap(), 0);
    let container = ".spec.template.spec.containers[0]";
    assert_eq!(kubernetes.get("deploy/web", &format!("{container}.env[*].name")), "DB_PASSWORD");
    assert_eq!(kubernetes.get("deploy/web", &format!("{container}.image")), "fixed");
    assert_eq!(kubernetes.get("deploy/api", ".spec.replicas"), "7");
    kubernetes.sh(&format!("{APP} app 3 a 'apple: a' | kubectl apply -f -"));
}

#[test]
#[ignore = "long: starts an API server"]
fn objects_of_a_controller_that_has_filled_etcd_are_deleted() {
    run_isolated(recover_from_a_full_etcd);
}

fn recover_from_a_full_etcd() {
    let Some(mut kubernetes) = Kubernetes::without_api_server(&["--quota-backend-bytes=24000000"])
    else {
        return;
    };
    kubernetes.start_api_server(&[]);
    kubernetes.sh("kubectl create configmap prices --from-literal apple=1");
    let good = kubernetes.dump("cm");
    kubernetes.start_agent();
    fs::write(kubernetes.backup.path("report"), "x".repeat(700_000)).unwrap();
    kubernetes.sh(
        "while kubectl create configmap scan-$SRANDOM --from-file report --field-manager scanner
        do :; done",
    );
    assert!(kubernetes.cluster.ctl(&["alarm", "list"]).contains("NOSPACE"));
    let config = json!({"etcd": {"endpoint": kubernetes.cluster.endpoint()},
        "agent": {"admin": {"listen": format!("unix://{}", kubernetes.backup.path("one.sock"))}}});
    fs::write(kubernetes.backup.path("member.json"), config.to_string()).unwrap();
    let status = kubernetes.try_sh("etcdr status --config member.json 2>&1").stdout_text();
    assert!(status.contains("configmaps take") && status.contains("etcdr diff"), "{status}");

    let writer = &kubernetes.recent()["writers"][0];
    assert_eq!([&writer["manager"], &writer["kind"]], ["scanner", "configmaps"]);
    kubernetes.follow(writer["command"].as_str().unwrap(), 0);
    assert_eq!(kubernetes.dump("cm"), good);

    // Only this step needs a member.
    let status = kubernetes.try_sh("etcdr status --config member.json -o json").json();
    let reclaim = status["health"]["command"].as_str().unwrap();
    kubernetes.sh(&format!("ETCDR_CONFIG=member.json {reclaim} --yes"));
    kubernetes.sh("kubectl create configmap next --from-file report");
}

#[test]
#[ignore = "long: starts an API server"]
fn resource_whose_finalizer_has_run_comes_back_without_its_status() {
    let key = json!({"name": "a", "secret": "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="});
    for provider in ["identity", "aescbc", "aesgcm", "secretbox"] {
        let keys = if provider == "identity" { json!({}) } else { json!({"keys": [key]}) };
        undelete_finalized_resource(&json!({provider: keys}));
    }
}

fn undelete_finalized_resource(provider: &Value) {
    let Some(mut kubernetes) = Kubernetes::without_api_server(&[]) else { return };
    kubernetes.start_encrypting_api_server("databases.example.com", provider);
    kubernetes.sh(&format!(
        "{DEFINITION} for name in kept finalized; do
            database $name '{{size: 1}}' | kubectl apply -f -
            kubectl patch database/$name --subresource status --type merge -p 'status: {{disk: a}}'
        done
        kubectl patch database/finalized --type merge -p 'metadata: {{finalizers: [a.io/disk]}}'"
    ));
    kubernetes.start_agent();
    kubernetes.sh(&format!(
        "kubectl delete databases --all --wait=false
        kubectl patch database/finalized --type merge -p 'metadata: {{finalizers: null}}'
        etcdr undelete latest databases -n shop --yes --watch 0s --endpoints {} \
         --encryption-config encryption.json",
        kubernetes.cluster.endpoint()
    ));
    assert_eq!(kubernetes.get("databases", ".items[*].spec.size"), "1 1");
    assert_eq!(kubernetes.get("database/kept", ".status.disk"), "a");
    assert_eq!(kubernetes.get("database/finalized", ".status"), "");
}
