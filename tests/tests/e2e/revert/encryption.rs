//! A changed Secret is taken back although it is encrypted at rest.

use etcdr_tests::skip;
use serde_json::{Value, json};

use super::{Kubernetes, next_command, outcomes};

/// Changes a Secret that `provider` encrypts, and returns the preview of the printed command.
fn change_secret(kubernetes: &mut Kubernetes, provider: &Value) -> Value {
    kubernetes.start_encrypting_api_server("secrets", provider);
    kubernetes.sh("kubectl create secret generic db --from-literal password=good");
    kubernetes.start_agent();
    kubernetes.sh("kubectl patch secret/db -p 'stringData: {password: bad}'");

    let command = kubernetes.newest_command();
    let report = kubernetes.report(&format!("{command} --yes"), 21);
    assert_eq!(outcomes(&report), json!({"db": "conflict"}));
    report
}

#[test]
#[ignore = "long: starts an API server"]
fn secret_under_aescbc_needs_its_key() {
    let Some(mut kubernetes) = Kubernetes::without_api_server(&[]) else { return };
    let provider =
        json!({"aescbc": {"keys": [{"name": "a", "secret": "MDEyMzQ1Njc4OWFiY2RlZg=="}]}});
    let refusal = change_secret(&mut kubernetes, &provider);

    let report =
        kubernetes.follow(&next_command(&refusal, "FILE").replace("FILE", "encryption.json"), 0);
    assert!(!report.to_string().contains("Z29vZA"), "{report:#}");
    assert_eq!(kubernetes.get("secret/db", ".data.password"), "Z29vZA==");
}

#[test]
#[ignore = "long: builds a KMS plugin"]
fn secret_under_a_kms_plugin_comes_back_through_undelete() {
    if !skip::has_tools(&["go"]) {
        return;
    }
    let Some(mut kubernetes) = Kubernetes::without_api_server(&[]) else { return };
    let socket = kubernetes.backup.path("kms.sock");
    kubernetes.start_test_controller("kms", &socket);
    let url = format!("unix://{socket}");
    let provider = json!({"kms": {"apiVersion": "v2", "name": "test", "endpoint": url}});
    let refusal = change_secret(&mut kubernetes, &provider);

    let (undelete, endpoint) = (next_command(&refusal, "undelete"), kubernetes.cluster.endpoint());
    // On a control-plane host, etcdr finds both of these.
    let host = format!("--endpoints {endpoint} --encryption-config encryption.json");
    kubernetes.sh(&format!("{undelete} {host} --yes --warnings-ok --watch 0s"));
    assert_eq!(kubernetes.get("secret/db", ".data.password"), "Z29vZA==");
}
