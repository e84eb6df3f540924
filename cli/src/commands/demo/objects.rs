//! Generates keys and values for the demo that resemble those of a Kubernetes API server.
//!
//! An index always produces the same object, so the demo is repeatable.

use bytes::Bytes;

const NAMESPACES: [&str; 6] =
    ["default", "kube-system", "payments", "checkout", "monitoring", "ingress"];
/// The generated resources, as (key path, kind).
const RESOURCE_KINDS: [(&str, &str); 5] = [
    ("pods", "Pod"),
    ("configmaps", "ConfigMap"),
    ("secrets", "Secret"),
    ("services/specs", "Service"),
    ("deployments", "Deployment"),
];

/// Returns the key and value of the object with the given index.
pub(super) fn generate_kubernetes_object(index: u32) -> (Bytes, Bytes) {
    let hash = hash_u32(index);
    let pick = |len: usize, shift: u32| (hash >> shift) as usize % len;
    let (resource, kind) = RESOURCE_KINDS[pick(RESOURCE_KINDS.len(), 3)];
    let namespace = NAMESPACES[pick(NAMESPACES.len(), 11)];

    let name = format!("{}-{index:06}", kind.to_lowercase());
    let key = format!("/registry/{resource}/{namespace}/{name}");
    (key.into(), encode_kubernetes_object(kind, namespace, &name, hash).into())
}

/// Returns a JSON object in the API server's storage envelope, between a few hundred bytes and two
/// kilobytes in size.
fn encode_kubernetes_object(kind: &str, namespace: &str, name: &str, hash: u32) -> Vec<u8> {
    let mut value = b"k8s\0\n\x0c\n\x02v1\x12".to_vec();
    let note = "env: production; tier: backend; managed-by: helm; ".repeat(1 + hash as usize % 24);
    value.extend_from_slice(
        format!(
            "{{\"kind\":\"{kind}\",\"metadata\":{{\"name\":\"{name}\",\
             \"namespace\":\"{namespace}\",\
             \"uid\":\"{hash:08x}-{:08x}\",\"annotations\":{{\"note\":\"{note}\"}}}}}}",
            hash_u32(hash)
        )
        .as_bytes(),
    );
    value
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
