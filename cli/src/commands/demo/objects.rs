//! Generates keys and values for the demo that resemble those of a Kubernetes API server.
//!
//! An index always produces the same object, so the demo is repeatable.

use bytes::Bytes;
use serde_json::{Value, json};

const NAMESPACES: [&str; 5] = ["default", "payments", "checkout", "monitoring", "ingress"];

/// An etcd key and its value.
pub(super) type KeyValue = (Bytes, Bytes);

/// Returns the ConfigMap with the given index, which has up to two kilobytes.
pub(super) fn generate_kubernetes_object(index: u32) -> KeyValue {
    let hash = hash_u32(index) as usize;
    let note = "env: production; tier: backend; managed-by: helm; ".repeat(1 + hash % 24);
    let namespace = NAMESPACES[(hash >> 11) % NAMESPACES.len()];
    config_map(namespace, &format!("settings-{index:06}"), &json!({ "note": note }))
}

pub(super) fn config_map(namespace: &str, name: &str, data: &Value) -> KeyValue {
    let metadata = json!({ "name": name, "namespace": namespace });
    let object =
        json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data });
    (format!("/registry/configmaps/{namespace}/{name}").into(), object.to_string().into())
}

/// Returns the namespace `shop`, and those of the generated objects.
pub(super) fn namespaces() -> Vec<KeyValue> {
    let mut objects = Vec::new();
    for name in NAMESPACES.into_iter().chain(["shop"]) {
        let object =
            json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
        objects.push((format!("/registry/namespaces/{name}").into(), object.to_string().into()));
    }
    objects
}

pub(super) fn web_deployment(replicas: u32) -> KeyValue {
    let object = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "web", "namespace": "shop" },
        "spec": { "replicas": replicas },
    });
    ("/registry/deployments/shop/web".into(), object.to_string().into())
}

/// Hashes `input`, so that consecutive numbers differ in all bit positions.
fn hash_u32(input: u32) -> u32 {
    let mut x = input.wrapping_mul(0x9E37_79B9) ^ 0x85EB_CA6B;
    x ^= x >> 15;
    x = x.wrapping_mul(0x2C1B_3C6D);
    x ^ (x >> 13)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_distinct_and_repeatable() {
        let keys: std::collections::BTreeSet<_> =
            (0..2000).map(|index| generate_kubernetes_object(index).0).collect();
        assert_eq!(keys.len(), 2000);
        assert_eq!(generate_kubernetes_object(7), generate_kubernetes_object(7));
    }
}
