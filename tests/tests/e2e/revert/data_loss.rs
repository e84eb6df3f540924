//! No step of a revert that could lose data is taken unasked.

use serde_json::json;

use super::{DEFINITION, Kubernetes, next_command, outcomes};

/// Defines `set_of NAME REPLICAS`, `claim NAME` and `volume NAME POLICY`, which print manifests.
const MANIFESTS: &str = "
set_of() { echo \"---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: $1}, spec: {replicas: $2,
 persistentVolumeClaimRetentionPolicy: {whenScaled: Delete}, selector: {matchLabels: {a: b}},
 template: {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: a}]}}}}\"; }
claim() { echo \"---
{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: $1},
 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}\"; }
volume() { echo \"---
{apiVersion: v1, kind: PersistentVolume, metadata: {name: $1}, spec: {capacity: {storage: 1Gi},
 accessModes: [ReadWriteOnce], csi: {driver: a, volumeHandle: $1},
 persistentVolumeReclaimPolicy: $2}}\"; }
";

#[test]
#[ignore = "long: starts an API server"]
fn dangerous_steps_are_skipped_and_containers_are_never_deleted() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    kubernetes.sh(&format!(
        "{MANIFESTS} {{ set_of scaled 1; volume edited Delete; }} | kubectl apply -f -
        kubectl create job migrate --image a; kubectl run debug --image a"
    ));
    kubernetes.start_agent();
    kubernetes.sh(&format!(
        "{MANIFESTS} {DEFINITION}
        {{ set_of scaled 3; set_of created 1; claim data
          volume edited Retain; volume disk Delete; }} | kubectl apply -f -
        database db '{{}}' | kubectl apply -f -; kubectl create namespace new
        kubectl delete job/migrate pod/debug; kubectl create configmap harmless --from-literal a=b"
    ));
    let kinds = "sts,pvc,pv,ns,crd,databases,jobs,pods";
    let before = kubernetes.dump(kinds);

    kubernetes.recent();
    let diff = kubernetes.report("etcdr diff latest", 0);
    let report = kubernetes.follow(diff["revert_commands"][0].as_str().unwrap(), 3);
    let expected = json!({
        "harmless": "written",
        "data": "skipped", "disk": "skipped", "new": "skipped", "databases.example.com": "skipped",
        "scaled": "unnamed", "created": "unnamed", "edited": "unnamed", "db": "unnamed",
        "migrate": "unnamed", "debug": "unnamed",
    });
    assert_eq!(outcomes(&report), expected);
    assert_eq!(kubernetes.dump(kinds), before);

    kubernetes.follow(next_command(&report, "job/migrate"), 0);
    assert_eq!(
        kubernetes.sh("kubectl get sts,databases,jobs,pods -o name | xargs"),
        "statefulset.apps/scaled job.batch/migrate pod/debug"
    );
    kubernetes.report("etcdr revert latest pvc,pv,ns,crd -n shop --yes --watch 0s", 3);
    kubernetes.sh("kubectl get pvc/data pv/disk ns/new crd/databases.example.com");
}

#[test]
#[ignore = "long: starts an API server"]
fn nothing_is_created_while_a_deleted_claim_is_missing() {
    let Some(mut kubernetes) = Kubernetes::start() else { return };
    kubernetes.sh(&format!(
        "{MANIFESTS} set_of db 1 | kubectl apply -f -
        claim data-db-0 | kubectl create --field-manager controller -f -
        echo '{{apiVersion: v1, kind: ServiceAccount, metadata: {{name: app}}}}' |
            kubectl apply -f -"
    ));
    let (good, claim_uid) =
        (kubernetes.dump("sts,pvc,sa"), kubernetes.get("pvc/data-db-0", ".metadata.uid"));
    kubernetes.start_agent();
    kubernetes.sh("kubectl delete sts/db sa/app pvc/data-db-0");

    let command = kubernetes.newest_command();
    let report = kubernetes.report(&format!("{command} --yes"), 3);
    assert_eq!(kubernetes.dump("sts,pvc,sa"), json!({}));
    kubernetes.report("etcdr revert latest sts/db -n shop --yes", 3);
    assert_eq!(kubernetes.dump("sts,pvc,sa"), json!({}));

    let (undelete, endpoint) = (next_command(&report, "undelete"), kubernetes.cluster.endpoint());
    kubernetes.sh(&format!("{undelete} --endpoints {endpoint} --yes --warnings-ok --watch 0s"));
    let report = kubernetes.follow(&command, 3);
    assert!(report.to_string().contains("tokens of running pods"), "{report:#}");
    assert_eq!(kubernetes.dump("sts,pvc,sa"), good);
    assert_eq!(kubernetes.get("pvc/data-db-0", ".metadata.uid"), claim_uid);
}
