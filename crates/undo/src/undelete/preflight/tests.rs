//! Table-driven tests, one for each family of preflight rules. Each case lists the objects in the
//! backup with their expected verdicts, and the objects in the live cluster.

use etcdr_restore_engine::kubernetes::ObjectKind;
use etcdr_schemas::pb::etcd as pb;
use etcdr_setup::support::at_rest::EncryptionConfig;
use serde_json::{Value, json};

use super::*;
use crate::undelete::live::dependency_uids;
use crate::undelete::{SavedObject, schedule};

const NO_FLAGS: Options = Options {
    replace: false,
    force: false,
    restore_leased: false,
    assume_restarted: true,
    allow_other_cluster: false,
    // 12:30 UTC on 1970-01-02, which is minute 2190 of the epoch.
    now: chrono::DateTime::from_timestamp(2190 * 60, 0).unwrap(),
};
const REPLACE: Options = Options { replace: true, ..NO_FLAGS };
const FORCE: Options = Options { force: true, ..REPLACE };
const NOT_RESTARTED: Options = Options { assume_restarted: false, ..FORCE };

/// A builder for a Kubernetes object that is stored under `/registry/`.
#[derive(Clone)]
struct TestObject {
    path: String,
    json: Value,
    origin: InclusionReason,
    version: i64,
    /// Turns the JSON into the stored value.
    encode: fn(Vec<u8>) -> Vec<u8>,
}

fn object(path: &str, uid: &str) -> TestObject {
    let json = json!({"metadata": {"uid": uid, "ownerReferences": []}});
    TestObject {
        path: path.to_owned(),
        json,
        origin: InclusionReason::BulkSelection,
        version: 2,
        encode: |json| json,
    }
}

impl TestObject {
    /// Sets the JSON field at the slash-separated `path`.
    fn with(mut self, path: &str, value: impl Into<Value>) -> Self {
        *path.split('/').fold(&mut self.json, |json, name| &mut json[name]) = value.into();
        self
    }

    /// Adds a controller owner reference. `owner` has the form `API-VERSION KIND NAME UID`.
    fn owned_by(mut self, owner: &str) -> Self {
        let [version, kind, name, uid] = owner.split(' ').collect::<Vec<_>>()[..] else { panic!() };
        let reference = json!({"apiVersion": version, "kind": kind, "name": name, "uid": uid,
            "controller": true});
        self.json["metadata"]["ownerReferences"].as_array_mut().unwrap().push(reference);
        self
    }

    fn terminating(self) -> Self {
        self.with("metadata/deletionTimestamp", "2026-01-01T00:00:00Z")
    }

    fn encrypted(self) -> Self {
        Self { json: format!("k8s:enc:kms:v2:vault:{}", self.json).into(), ..self }
    }

    fn encoded(self, encode: fn(Vec<u8>) -> Vec<u8>) -> Self {
        Self { encode, ..self }
    }

    fn origin(self, origin: InclusionReason) -> Self {
        Self { origin, ..self }
    }

    fn unmodified(self) -> Self {
        Self { version: 1, ..self }
    }

    fn to_object(&self) -> SavedObject {
        let value = self.json.as_str().map_or_else(|| self.json.to_string(), str::to_owned);
        let key = format!("/registry/{}", self.path);
        SavedObject {
            key: key.into(),
            value: (self.encode)(value.into()).into(),
            inclusion_reason: self.origin,
            had_lease: false,
            cause: None,
        }
    }
}

/// Runs the preflight, and returns the decision and the stage of each object in `backup`.
fn run_preflight(
    options: Options,
    backup: &[TestObject],
    cluster: &[TestObject],
) -> (Vec<CandidateDecision>, Vec<usize>) {
    let encryption = EncryptionConfig::default();
    let mut live =
        LiveClusterState { kinds: ObjectKind::built_in().collect(), ..LiveClusterState::default() };
    for stored in cluster {
        let SavedObject { key, value, .. } = stored.to_object();
        live.kinds.extend(ObjectKind::defined_by(&value));
        let row = pb::KeyValue { key, value, version: stored.version, ..Default::default() };
        let object = LiveObject::new(&row, &encryption);
        live.dependent_key_by_uid
            .extend(dependency_uids(&object.content).map(|uid| (uid.into(), row.key.clone())));
        live.objects.insert(row.key, object);
    }

    let objects: Vec<_> = backup.iter().map(TestObject::to_object).collect();
    let candidates: Vec<_> =
        objects.iter().map(|object| UndeleteCandidate::new(object, &encryption)).collect();
    let decisions = decide_candidates(&candidates, &live, options, None);
    let stages = schedule::assign_write_stages(&candidates, &decisions);
    let stages = decisions.iter().map(|decision| stages[decision.transaction_number]).collect();
    (decisions, stages)
}

/// Asserts that each object in `backup` gets its expected decision.
///
/// An expectation is the verdict followed by the code of each reason, where `!` marks a warning.
/// `-` stands for an unneeded dependency.
#[track_caller]
fn check(options: Options, backup: &[(TestObject, &str)], cluster: &[TestObject]) {
    let (objects, expected): (Vec<_>, Vec<_>) = backup.iter().cloned().unzip();
    let summary = |decision: &CandidateDecision| {
        let code = |reason: &Reason| {
            format!(" {:?}{}", reason.code, if reason.warning { "!" } else { "" })
        };
        let reasons: String = decision.reasons.iter().map(code).collect();
        if decision.is_unneeded_dependency {
            "-".into()
        } else {
            format!("{:?}{reasons}", decision.verdict)
        }
    };

    let (decisions, _) = run_preflight(options, &objects, cluster);
    assert_eq!(decisions.iter().map(summary).collect::<Vec<_>>(), expected, "{decisions:#?}");
}

fn claim(uid: &str, volume: &str) -> TestObject {
    object("persistentvolumeclaims/shop/data-db-0", uid).with("spec/volumeName", volume)
}

fn volume(policy: &str, phase: &str, claim_uid: &str) -> TestObject {
    object("persistentvolumes/disk", "v")
        .with("spec/claimRef", json!({"namespace": "shop", "name": "data-db-0", "uid": claim_uid}))
        .with("spec/persistentVolumeReclaimPolicy", policy)
        .with("status/phase", phase)
}

fn stateful_set() -> TestObject {
    object("statefulsets/shop/db", "s")
        .with("spec/volumeClaimTemplates", json!([{"metadata": {"name": "data"}}]))
}

fn service(name: &str, ip: &str, port: u64) -> TestObject {
    object(&format!("services/specs/shop/{name}"), name)
        .with("spec", json!({"clusterIP": ip, "ports": [{"nodePort": port}]}))
}

fn token(account: &str, uid: &str) -> TestObject {
    let annotations = json!({"kubernetes.io/service-account.name": account,
        "kubernetes.io/service-account.uid": uid});
    object("secrets/shop/token", "t")
        .with("type", "kubernetes.io/service-account-token")
        .with("metadata/annotations", annotations)
}

fn definition(versions: &[&str]) -> TestObject {
    let names: Vec<_> = versions.iter().map(|name| json!({"name": name})).collect();
    object("apiextensions.k8s.io/customresourcedefinitions/mice.a.io", "crd")
        .with("spec", json!({"group": "a.io", "scope": "Namespaced", "versions": names}))
        .with("spec/names", json!({"plural": "mice", "kind": "Mouse"}))
        .with("status/storedVersions", json!(versions))
}

fn custom_resource(version: &str) -> TestObject {
    object("a.io/mice/shop/m", "m")
        .with("apiVersion", format!("a.io/{version}"))
        .with("kind", "Mouse")
}

#[test]
fn replacement_is_blocked_if_other_objects_rely_on_the_live_uid() {
    let account = |name: &str, uid| object(&format!("serviceaccounts/shop/{name}"), uid);
    let web = |uid| object("deployments/shop/web", uid);
    let replica_set = object("replicasets/shop/web-1", "r").owned_by("apps/v1 Deployment web new");
    let unbound_volume = |uid| object("persistentvolumes/free", uid);
    let new_default_account = account("default", "new").unmodified();

    let blocked = "Blocked Recreated!";
    let (has_status, both) = ("Blocked HasStatus!", "Blocked HasStatus! Recreated!");
    let role = || object("roles/shop/r", "r");
    let cases = [
        (role().with("x", 1), vec![role()], "Replace"),
        (custom_resource("v1").with("x", 1), vec![custom_resource("v1")], has_status),
        (claim("old", ""), vec![claim("new", "")], both),
        (claim("old", "").with("spec/x", 1), vec![claim("old", "")], has_status),
        (claim("old", ""), vec![claim("old", "").encrypted()], blocked),
        (claim("old", ""), vec![claim("old", "disk")], "Blocked HasStatus! VolumeBinding!"),
        (unbound_volume("old"), vec![unbound_volume("new")], both),
        (account("robot", "old"), vec![account("robot", "new").unmodified()], blocked),
        (account("default", "old"), vec![account("default", "new")], blocked),
        (account("default", "old"), vec![new_default_account.clone()], "Replace"),
        (account("default", "old"), vec![new_default_account, token("default", "new")], blocked),
        (web("old"), vec![web("new")], has_status),
        (web("old"), vec![web("new"), replica_set.clone()], both),
        (web("new").with("spec/x", 1), vec![web("new"), replica_set], has_status),
        (web("old"), vec![web("old")], "Present"),
        (web("old"), vec![web("old").terminating()], "Replace Terminating"),
        (web("old"), vec![web("new").terminating()], "Blocked Terminating!"),
        (web("old"), vec![web("old").encrypted()], "Replace Unchecked!"),
    ];
    for (backup, cluster, expected) in cases {
        check(REPLACE, &[(backup, expected)], &cluster);
    }

    // Only the deletion of an object that nothing has dismantled yet can be canceled.
    for (path, expected) in [
        ("persistentvolumeclaims/shop/c", "Replace Terminating"),
        ("pods/shop/p", "Blocked Terminating!"),
        ("namespaces/shop", "Blocked Terminating!"),
    ] {
        check(NO_FLAGS, &[(object(path, "u"), expected)], &[object(path, "u").terminating()]);
    }

    let namespace = |uid| object("namespaces/shop", uid);
    let kept = [(namespace("old"), "Present Recreated"), (web("old"), "Create")];
    check(REPLACE, &kept, &[namespace("new")]);
    check(NO_FLAGS, &[(web("old"), "Present Recreated")], &[web("new")]);
    check(
        NO_FLAGS,
        &[(web("a").origin(InclusionReason::RequestedName), "Present Differs!")],
        &[web("a").with("x", 1)],
    );
}

#[test]
fn volume_is_written_only_if_kubernetes_would_not_reclaim_it() {
    let blocked = "Blocked VolumeReclaim!";
    for policy in ["Delete", "Recycle"] {
        let cases = [
            ("Bound", vec![claim("c", "disk")], "Create VolumeReclaim"),
            ("Released", vec![claim("c", "disk")], blocked),
            ("Bound", vec![], blocked),
            ("Bound", vec![claim("new", "disk")], blocked),
            ("Bound", vec![claim("c", "other")], blocked),
            ("Bound", vec![claim("c", "")], blocked),
            ("Bound", vec![claim("c", "disk").terminating()], blocked),
            ("Bound", vec![claim("c", "disk").encrypted()], blocked),
        ];
        for (phase, cluster, expected) in cases {
            check(NO_FLAGS, &[(volume(policy, phase, "c"), expected)], &cluster);
        }
    }

    let retained = volume("Retain", "Bound", "c");
    check(NO_FLAGS, &[(retained.clone(), "Create VolumeReclaim")], &[]);
    check(NO_FLAGS, &[(retained.clone().encrypted(), "Blocked Unchecked!")], &[]);
    let expected = "Blocked HasStatus! VolumeBinding!";
    check(REPLACE, &[(retained, expected)], &[volume("Retain", "Bound", "new")]);
}

/// Wraps a value in Kubernetes' compression frame, as a single uncompressed DEFLATE block.
fn compress(plain: Vec<u8>) -> Vec<u8> {
    let length = u16::try_from(plain.len()).unwrap();
    let [low, high] = (length << 1).to_le_bytes();
    let varint = [low >> 1 | 0x80, high];
    let body =
        [&varint[..], &[1], &length.to_le_bytes(), &(!length).to_le_bytes(), &plain].concat();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(b"\0k8s\x01"), &body);
    [&b"\0k8s\x01"[..], &checksum.to_le_bytes(), &body].concat()
}

#[test]
fn no_encoding_lets_an_object_bypass_the_rules() {
    let invent = |json: Vec<u8>| [b"\x01k9s", &*json].concat();
    let truncate = |json: Vec<u8>| json[..json.len() - 1].to_vec();
    let text = |_| b"10.0.0.1:80".to_vec();
    let disk = || volume("Delete", "Bound", "c");
    let prices = || object("configmaps/shop/prices", "p");
    let cases = [
        (disk().encoded(compress), "Blocked VolumeReclaim!"),
        (disk().encoded(invent), "Blocked Unchecked!"),
        (disk().encoded(text), "Blocked Unchecked!"),
        (object("jobs/shop/j", "j").encoded(invent), "Blocked Unchecked!"),
        (prices().encoded(compress), "Create"),
        (prices().encoded(invent), "Create Unchecked!"),
        (prices().encoded(truncate), "Blocked Unchecked!"),
        (object("futures/shop/a", "a").encoded(invent), "Create Unchecked!"),
        // A service registry under the same prefix.
        (object("orders/node-1", "").encoded(text), "Create"),
    ];
    for case in cases {
        check(NO_FLAGS, &[case], &[]);
    }
    check(REPLACE, &[(prices().encoded(compress), "Present")], &[prices()]);
}

#[test]
fn claim_without_usable_volume_gets_a_warning() {
    let cases = [
        (vec![volume("Retain", "Released", "c")], "Create"),
        (vec![], "Create ClaimLost!"),
        (vec![volume("Retain", "Bound", "other")], "Create ClaimLost!"),
        (vec![volume("Delete", "Released", "c")], "Create ClaimLost!"),
        (vec![volume("Retain", "Bound", "c").terminating()], "Create ClaimLost!"),
    ];
    for (cluster, expected) in cases {
        check(NO_FLAGS, &[(claim("c", "disk"), expected)], &cluster);
    }
}

#[test]
fn claim_is_written_or_blocked_together_with_its_owners_and_volume() {
    let owned = claim("c", "disk").owned_by("apps/v1 StatefulSet db s");
    let set = stateful_set().owned_by("a.io/v1 Mouse m m");
    let other = object("configmaps/shop/a", "a");
    let backup =
        [volume("Delete", "Bound", "c"), owned.clone(), set.clone(), custom_resource("v1"), other];
    let (decisions, _) = run_preflight(NO_FLAGS, &backup, &[]);
    assert!(decisions.iter().all(|decision| decision.verdict == UndeleteVerdict::Create));
    assert_eq!(
        decisions.iter().map(|decision| decision.transaction_number).collect::<Vec<_>>(),
        [0, 0, 0, 0, 4]
    );

    let without_operator = [
        (volume("Delete", "Bound", "c"), "Blocked Dependency!"),
        (owned, "Blocked OwnerMissing!"),
        (set, "Blocked OwnerMissing!"),
    ];
    check(NO_FLAGS, &without_operator, &[]);
    let released = [
        (volume("Delete", "Released", "c"), "Blocked VolumeReclaim!"),
        (claim("c", "disk"), "Blocked Dependency!"),
        (stateful_set(), "Blocked Dependency!"),
    ];
    check(NO_FLAGS, &released, &[]);

    // The claim is a dependency of a StatefulSet that is already present, but the restored volume
    // also needs the claim.
    let dependency = claim("c", "disk").origin(InclusionReason::Dependency);
    let for_volume = [
        (volume("Delete", "Bound", "c"), "Create VolumeReclaim"),
        (dependency.clone(), "Create"),
        (stateful_set(), "Present"),
    ];
    check(NO_FLAGS, &for_volume, &[stateful_set()]);
    check(NO_FLAGS, &[(dependency, "-"), (stateful_set(), "Present")], &[stateful_set()]);

    for (claims, expected) in [(127, "Create"), (128, "Blocked TransactionTooLarge!")] {
        let claim = |number| {
            object(&format!("persistentvolumeclaims/shop/data-db-{number}"), &format!("c{number}"))
                .owned_by("apps/v1 StatefulSet db s")
        };
        let backup = (0..claims).map(claim).chain([stateful_set()]);
        check(NO_FLAGS, &backup.map(|object| (object, expected)).collect::<Vec<_>>(), &[]);
    }
}

#[test]
fn service_requires_available_cluster_ips_and_node_ports() {
    let cidr =
        object("servicecidrs/a", "a").with("spec/cidrs", json!(["10.96.0.0/16", "fd00::/64"]));
    let ports = object("ranges/servicenodeports", "").with("range", "30000-32767");
    let address = |parent: &str| {
        object("ipaddresses/10.96.0.5", "i")
            .with("spec/parentRef", json!({"namespace": "shop", "name": parent}))
    };
    let web = service("web", "10.96.0.5", 30080);
    let other = |ip, port| service("other", ip, port);

    let free = "Create AddressUnallocated";
    let blocked = "Blocked AddressConflict!";
    let cases = [
        (web.clone(), other("10.96.0.6", 30081), free),
        (web.clone(), other("10.96.0.5", 0), blocked),
        (web.clone(), other("10.96.0.6", 30080), blocked),
        (web.clone(), other("None", 0).with("spec/healthCheckNodePort", 30080), blocked),
        (web.clone().with("spec/healthCheckNodePort", 30081), other("None", 30081), blocked),
        (web.clone().with("spec/clusterIPs", json!(["fd00::5"])), other("fd00::5", 0), blocked),
        (web.clone(), address("other"), blocked),
        (web.clone(), address("web"), free),
        (web.clone(), other("", 0).encrypted(), "Create Unchecked! AddressUnallocated"),
        (web.clone(), web.clone().with("spec/x", 1), "Blocked HasStatus!"),
        (service("web", "10.97.0.5", 0), other("None", 0), blocked),
        (service("web", "fd01::5", 0), other("None", 0), blocked),
        (service("web", "10.96.0.5", 80), other("None", 0), blocked),
        (service("web", "None", 0), other("None", 0), "Create"),
    ];
    for (backup, live, expected) in cases {
        check(REPLACE, &[(backup, expected)], &[live, cidr.clone(), ports.clone()]);
    }

    let bitmap = object("ranges/serviceips", "").with("range", "10.0.0.0/24");
    check(NO_FLAGS, &[(web.clone(), blocked)], &[bitmap]);
    check(NO_FLAGS, &[(web, "Create Unchecked AddressUnallocated")], &[]);
}

#[test]
fn custom_resource_must_match_its_crd() {
    let blocked = "Blocked DefinitionMismatch!";
    let cases = [
        (definition(&["v1", "v2"]), "Create"),
        (definition(&["v2"]), blocked),
        (definition(&["v1"]).with("spec/scope", "Cluster"), blocked),
        (definition(&["v1"]).with("spec/names/kind", "Rat"), blocked),
        (definition(&["v1"]).encrypted(), "Create Unchecked!"),
    ];
    for (live, expected) in cases {
        let needed = definition(&["v1"]).origin(InclusionReason::Dependency);
        check(REPLACE, &[(custom_resource("v1"), expected), (needed, "-")], &[live]);
    }

    let both = [
        (custom_resource("v1"), blocked),
        (definition(&["v1"]), "Blocked HasStatus! DefinitionMismatch!"),
    ];
    check(REPLACE, &both, &[definition(&["v2"])]);
}

#[test]
fn missing_owner_or_service_account_blocks_the_write() {
    let child = object("configmaps/shop/a", "a");
    let web = |uid| object("deployments/shop/web", uid);
    let aggregated = object("apiregistration.k8s.io/apiservices/v1.b.io", "b")
        .with("spec/service", json!({"namespace": "b", "name": "b"}));
    let blocked = "Blocked OwnerMissing!";
    let cases = [
        ("apps/v1 Deployment web w", vec![web("w")], "Create"),
        ("apps/v1 Deployment web w", vec![], blocked),
        ("apps/v1 Deployment web w", vec![web("new")], blocked),
        ("apps/v1 Deployment web w", vec![web("w").terminating()], blocked),
        ("apps/v1 Deployment web w", vec![web("w").encrypted()], "Create Unchecked!"),
        ("v1 Node cp n", vec![object("minions/cp", "n")], "Create"),
        ("v1 Service web web", vec![service("web", "", 0)], "Create"),
        ("a.io/v1 Mouse m m", vec![definition(&["v1"]), custom_resource("v1")], "Create"),
        ("a.io/v1 Mouse m m", vec![definition(&["v1"])], blocked),
        ("b.io/v1 Thing t t", vec![aggregated], "Create Unchecked!"),
    ];
    for (owner, cluster, expected) in cases {
        check(NO_FLAGS, &[(child.clone().owned_by(owner), expected)], &cluster);
    }
    let shared = child.owned_by("apps/v1 Deployment web w").owned_by("v1 Node gone g");
    check(NO_FLAGS, &[(shared, "Create OwnerMissing"), (web("w"), "Create")], &[]);

    let robot = |uid| object("serviceaccounts/shop/robot", uid);
    let blocked = "Blocked AccountMissing!";
    check(NO_FLAGS, &[(token("robot", "r"), blocked)], &[]);
    check(NO_FLAGS, &[(token("robot", "r"), blocked)], &[robot("new")]);
    check(NO_FLAGS, &[(token("robot", ""), "Create")], &[robot("new")]);
    check(NO_FLAGS, &[(token("robot", "r"), "Create"), (robot("r"), "Create")], &[]);
}

#[test]
fn unfinished_jobs_and_webhooks_without_a_service_are_blocked() {
    let job = |kind: &str, status: &str| {
        object("jobs/shop/j", "j")
            .with("status/conditions", json!([{"type": kind, "status": status}]))
    };
    let webhook = |policy: &str| {
        let client = json!({"service": {"namespace": "shop", "name": "hook"}});
        object("validatingwebhookconfigurations/w", "w")
            .with("webhooks", json!([{"clientConfig": client, "failurePolicy": policy}]))
    };
    let cases = [
        (object("jobs/shop/j", "j"), "Blocked RunsAgain!"),
        (job("Complete", "False"), "Blocked RunsAgain!"),
        (job("Suspended", "True"), "Blocked RunsAgain!"),
        (job("Complete", "True"), "Create"),
        (job("Failed", "True"), "Create"),
        (object("cronjobs/shop/c", "c"), "Create RunsAgain"),
        (object("cronjobs/shop/c", "c").with("spec/suspend", true), "Create"),
        (webhook("Fail"), "Blocked BackendMissing!"),
        (webhook("Ignore"), "Create"),
        (object("secrets/shop/s", "s").encrypted(), "Create Unchecked!"),
    ];
    for case in cases {
        check(NO_FLAGS, &[case], &[]);
    }
    check(NO_FLAGS, &[(webhook("Fail"), "Create")], &[service("hook", "", 0)]);
}

#[test]
fn only_objects_managed_by_kubernetes_are_skipped() {
    let skipped = "Skipped ControllerManaged";
    let pod = object("pods/shop/p", "p").with("status/phase", "Succeeded");
    let managed = pod.clone().owned_by("apps/v1 ReplicaSet r r");
    let slice = |manager: &str| {
        object("endpointslices/shop/e", "e")
            .with("metadata/labels", json!({"endpointslice.kubernetes.io/managed-by": manager}))
    };
    let cases = [
        (pod.clone(), "Create"),
        (pod.encrypted(), "Skipped Unchecked"),
        (managed.clone(), skipped),
        (managed.clone().origin(InclusionReason::RequestedKind), "Blocked OwnerMissing!"),
        (object("replicasets/shop/r", "r"), "Create"),
        (slice("endpointslice-controller.k8s.io"), skipped),
        (slice("staff"), "Create"),
        (object("events/shop/e", "e"), skipped),
        (object("ipaddresses/10.0.0.1", "i"), skipped),
        (object("services/endpoints/default/kubernetes", "e"), skipped),
        (
            object("masterleases/10.0.0.1", "").origin(InclusionReason::RequestedKind),
            "Skipped InternalKey",
        ),
        (
            object("ranges/serviceips", "").origin(InclusionReason::RequestedName),
            "Blocked InternalKey!",
        ),
    ];
    for case in cases {
        check(FORCE, &[case], &[]);
    }

    let endpoints = object("services/endpoints/shop/db", "e");
    let external = service("db", "None", 0);
    let selecting = external.clone().with("spec/selector/app", "db");
    check(NO_FLAGS, &[(endpoints.clone(), "Create"), (external, "Create")], &[]);
    check(NO_FLAGS, &[(endpoints, skipped), (selecting, "Create")], &[]);
    check(NO_FLAGS, &[(managed, skipped), (claim("c", "").owned_by("v1 Pod p p"), skipped)], &[]);
}

#[test]
fn blocks_propagate_and_force_overrides_them_only_for_named_objects() {
    let namespace = object("namespaces/shop", "n").origin(InclusionReason::Dependency);
    let job = |origin| object("jobs/shop/j", "j").origin(origin);
    let child = object("configmaps/shop/a", "a").owned_by("batch/v1 Job j j");

    let blocked = [
        (namespace.clone(), "-"),
        (job(InclusionReason::RequestedKind), "Blocked RunsAgain!"),
        (child.clone(), "Blocked OwnerMissing!"),
    ];
    check(FORCE, &blocked, &[]);
    let forced = [
        (namespace.clone(), "Create"),
        (job(InclusionReason::RequestedName), "Create RunsAgain"),
        (child, "Create"),
    ];
    check(FORCE, &forced, &[]);

    let secret = object("secrets/shop/s", "s");
    let too_late = [
        (namespace.terminating(), "Blocked Terminating!"),
        (secret.clone(), "Blocked Dependency!"),
    ];
    check(NO_FLAGS, &too_late, &[]);
    check(
        FORCE,
        &[(secret.terminating().origin(InclusionReason::RequestedName), "Blocked Terminating!")],
        &[],
    );
}

#[test]
fn objects_are_written_after_their_dependencies() {
    let backup = [
        object("namespaces/shop", "n"),
        object("serviceaccounts/shop/robot", "r"),
        token("robot", "r"),
        object("deployments/shop/web", "d"),
        object("configmaps/shop/a", "a").owned_by("apps/v1 Deployment web d"),
        claim("c", "").owned_by("v1 ConfigMap a a"),
        stateful_set(),
        object("secrets/shop/cycle", "x").owned_by("v1 Secret cycle x"),
        object("serviceaccounts/shop/default", "default"),
    ];
    let (decisions, stages) = run_preflight(NO_FLAGS, &backup, &[]);
    assert!(decisions.iter().all(|decision| decision.verdict == UndeleteVerdict::Create));
    // The namespace moves to the stage of its `default` ServiceAccount, which delays its contents.
    assert_eq!(stages, [1, 2, 3, 4, 4, 4, 5, 2, 1]);
    assert_eq!(decisions[8].transaction_number, decisions[0].transaction_number);
}

#[test]
fn node_requires_unused_pod_cidrs() {
    let node = |name: &str, cidrs: &[&str]| {
        object(&format!("minions/{name}"), name).with("spec/podCIDRs", json!(cidrs))
    };
    let old = node("old", &["10.0.1.0/24", "fd00:1::/64"]);
    let blocked = "Blocked AddressConflict!";
    let cases = [
        (node("new", &["10.0.2.0/24", "fd00:2::/64"]), "Create"),
        (node("new", &[]), "Create"),
        (node("new", &["10.0.1.0/24"]), blocked),
        (node("new", &["10.0.0.0/23"]), blocked),
        (node("new", &["10.0.1.128/25"]), blocked),
        (node("new", &["10.0.2.0/24", "fd00:1::/64"]), blocked),
        (node("new", &[]).encrypted(), "Create Unchecked!"),
        (node("old", &["10.0.2.0/24"]), "Blocked HasStatus! AddressConflict!"),
        (old.clone().with("spec/x", 1), "Blocked HasStatus!"),
    ];
    for (live, expected) in cases {
        check(REPLACE, &[(old.clone(), expected)], &[live]);
    }
}

#[test]
fn workloads_that_may_repeat_a_task_get_a_warning() {
    let cron_job = |schedule: &str| {
        object("cronjobs/shop/c", "c")
            .with("spec/schedule", schedule)
            .with("status/lastScheduleTime", "1970-01-02T11:00:00Z")
    };
    let pod = |policy: &str| object("pods/shop/p", "p").with("spec/restartPolicy", policy);
    let warning = "Create RunsAgain!";
    let note = "Create RunsAgain";
    let cases = [
        (cron_job("0 * * * ?"), warning),
        (cron_job("0 11 * * *"), note),
        (cron_job("0 21 * * *"), note),
        (cron_job("0 21 * * *").with("spec/timeZone", "Asia/Tokyo"), warning),
        (cron_job("CRON_TZ=Asia/Tokyo 0 21 * * *"), warning),
        (cron_job("@hourly").with("spec/startingDeadlineSeconds", 1800), warning),
        (cron_job("@hourly").with("spec/startingDeadlineSeconds", 1799), note),
        (cron_job("@hourly").with("spec/suspend", true), "Create"),
        (pod("Never"), warning),
        (pod("Always"), note),
        (pod("Never").with("status/phase", "Succeeded"), "Create"),
    ];
    for case in cases {
        check(NO_FLAGS, &[case], &[]);
    }
    check(NO_FLAGS, &[(cron_job("@hourly"), note)], &[object("jobs/shop/c-2160", "j")]);
}

#[test]
fn note_on_the_garbage_collector_is_routine_without_dependents() {
    let leaf = object("secrets/shop/leaf", "leaf").owned_by("v1 ConfigMap app app");
    let objects = [object("configmaps/shop/app", "app"), object("deployments/shop/web", "w"), leaf];
    let (decisions, _) = run_preflight(NOT_RESTARTED, &objects, &[]);
    let reasons = decisions.iter().flat_map(|decision| &decision.reasons);
    assert_eq!(reasons.map(|reason| reason.routine).collect::<Vec<_>>(), [false, true]);
}

#[test]
fn trees_that_the_garbage_collector_would_examine_are_blocked() {
    let blocked = "Blocked OwnerCached!";
    let noted = "Create OwnerCached";
    let app = object("configmaps/shop/app", "app");
    let mouse = custom_resource("v1").owned_by("v1 ConfigMap app app");
    let leaf = |owner: &str| object("configmaps/shop/leaf", "leaf").owned_by(owner);
    let of_mouse = leaf("a.io/v1 Mouse m m");
    let young_mouse = object("a.io/mice/shop/y", "y").owned_by("a.io/v1 Mouse m m");
    let crd = definition(&["v1"]);
    let live_crd = std::slice::from_ref(&crd);

    let unrelated = (object("secrets/shop/s", "s"), "Create");
    let deep =
        [(app.clone(), blocked), (mouse.clone(), blocked), (of_mouse.clone(), blocked), unrelated];
    check(NOT_RESTARTED, &deep, live_crd);
    check(NO_FLAGS, &deep.clone().map(|(object, _)| (object, "Create")), live_crd);
    let named = deep.map(|(object, _)| (object.origin(InclusionReason::RequestedName), noted));
    check(NOT_RESTARTED, &named[..3], live_crd);

    // The owner was never deleted, the tree has two levels, or the dependent is not written.
    let below_app = [(mouse.clone(), noted), (of_mouse.clone(), "Create")];
    check(NOT_RESTARTED, &below_app, &[app.clone(), crd.clone()]);
    check(NOT_RESTARTED, &[(object("deployments/shop/web", "w"), noted)], &[]);
    let job = (object("jobs/shop/j", "j").owned_by("a.io/v1 Mouse m m"), "Blocked RunsAgain!");
    check(NOT_RESTARTED, &[(app.clone(), noted), (mouse.clone(), noted), job], live_crd);

    // One watch delivers the objects of one kind in order, unless it starts with a list.
    let one_kind = [(app.clone(), noted), (mouse.clone(), noted), (young_mouse.clone(), noted)];
    check(NOT_RESTARTED, &one_kind, live_crd);
    let listed = [(app, blocked), (mouse, blocked), (young_mouse, blocked), (crd, "Create")];
    check(NOT_RESTARTED, &listed, &[]);

    let versions = [
        (["v1beta1", "v1"], [noted, "Create"]),
        (["v1", "v2alpha1"], [noted, "Create"]),
        (["v2", "v1"], [blocked; 2]),
    ];
    for (versions, [owner, dependent]) in versions {
        let tree = [(custom_resource("v1"), owner), (of_mouse.clone(), dependent)];
        check(NOT_RESTARTED, &tree, &[definition(&versions)]);
    }

    let role = object("clusterroles/r", "r").owned_by("v1 Node n n");
    let mixed_scopes = [object("minions/n", "n"), role, leaf("v1 Node n n")];
    check(NOT_RESTARTED, &mixed_scopes.map(|object| (object, blocked)), &[]);
}
