//! The keys and values of a used database.

use bytes::Bytes;
use prost::encoding::encode_varint;
use serde_json::json;

use crate::workload::Rng;

/// The number of Kubernetes namespaces, which are named `team-0`, `team-1` and so on.
pub const NAMESPACES: usize = 40;
/// A text that every Kubernetes value contains, and no key.
pub const VALUE_MARKER: &str = "uid-of-a-used-object";

/// Compressible values alternate between this text and random bytes.
const REPEATED_TEXT: &[u8] = b"\"f:metadata\":{\"f:labels\":{\".\":{},\"f:app\":{}}},\"f:spec\":\
    {\"f:containers\":{\"f:image\":{},\"f:name\":{},\"f:ports\":{},\"f:resources\":{}}},\"uid\":";
const RANDOM_BYTES_PER_TEXT: usize = 48;

/// The factor by which zstd shrinks a snapshot of the database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compression {
    /// About 4:1, as for a mix of manifests, certificates and Helm releases.
    FourToOne,
    /// Random values, as with encryption at rest. Only keys and unused space shrink.
    None,
}

/// The kinds of objects, which the object's number selects.
enum Kind {
    /// A value of 1 MiB.
    Blob,
    /// An empty value.
    Flag,
    /// A key of up to 6,000 bytes, which may span pages.
    Path,
    /// A ConfigMap with a payload of `min..max` bytes.
    ConfigMap { min: usize, max: usize },
}

impl Kind {
    const fn of(number: usize) -> Self {
        match number % 64 {
            0 if number.is_multiple_of(4096) => Self::Blob,
            1 => Self::Flag,
            2 => Self::Path,
            3 => Self::ConfigMap { min: 10_000, max: 70_000 },
            4..16 => Self::ConfigMap { min: 0, max: 500 },
            _ => Self::ConfigMap { min: 1500, max: 6000 },
        }
    }
}

/// Returns the key of an object. The generator never deletes an object with an even number.
///
/// Object 0 has a value of 1 MiB, object 1 an empty value, and object 2 a long key.
#[must_use]
pub fn object_key(number: usize) -> String {
    match Kind::of(number) {
        Kind::Blob => format!("/app/blobs/{number}"),
        Kind::Flag => format!("/app/flags/{number}"),
        Kind::Path => format!("/app/paths/{number}{}", "/directory".repeat(600 - number % 580)),
        Kind::ConfigMap { .. } => format!("{}o{number}", namespace_prefix(number % NAMESPACES)),
    }
}

/// Returns the prefix of the keys of a namespace's ConfigMaps.
#[must_use]
pub fn namespace_prefix(namespace: usize) -> String {
    format!("/registry/configmaps/team-{namespace}/")
}

/// Returns `number` or the next one, whichever belongs to an object that may be deleted.
pub(super) const fn deletable_number(number: usize) -> usize {
    number | 1
}

pub(super) fn event_prefix(second: usize) -> String {
    format!("/registry/events/default/e{second:09}")
}

/// Generates keys with new values.
#[derive(Debug)]
pub(super) struct ObjectSource {
    rng: Rng,
    compression: Compression,
}

impl ObjectSource {
    pub(super) const fn new(seed: u64, compression: Compression) -> Self {
        Self { rng: Rng(seed), compression }
    }

    pub(super) fn object(&mut self, number: usize) -> (Bytes, Bytes) {
        let key = object_key(number);
        let len = match Kind::of(number) {
            Kind::Blob => 1 << 20,
            Kind::Flag => 0,
            Kind::Path => self.rng.below(200),
            Kind::ConfigMap { min, max } => {
                let len = min + self.rng.below(max - min);
                return self.kubernetes_object(key, "ConfigMap", len);
            }
        };
        (key.into(), self.payload(len).into())
    }

    /// Returns a Deployment that `kubectl` has scaled to `replicas`.
    pub(super) fn scaled_deployment(namespace: usize, replicas: usize) -> (Bytes, Bytes) {
        let namespace = format!("team-{namespace}");
        let fields = json!({"f:spec": {"f:replicas": {}}});
        let entry = json!({"manager": "kubectl", "operation": "Update", "fieldsV1": fields});
        let value = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": replicas},
            "metadata": {
                "name": "web", "namespace": namespace, "uid": format!("{VALUE_MARKER}-{namespace}"),
                "managedFields": [entry],
            },
        });
        (format!("/registry/deployments/{namespace}/web").into(), value.to_string().into())
    }

    pub(super) fn namespace(&mut self, number: usize) -> (Bytes, Bytes) {
        self.kubernetes_object(format!("/registry/namespaces/team-{number}"), "Namespace", 100)
    }

    /// Returns the registration of an API server, which `restore --kubernetes` drops.
    pub(super) fn api_server(&mut self, number: usize) -> (Bytes, Bytes) {
        self.kubernetes_object(format!("/registry/masterleases/10.0.0.{number}"), "Endpoints", 50)
    }

    pub(super) fn heartbeat(&mut self, node: usize) -> (Bytes, Bytes) {
        self.kubernetes_object(format!("/registry/leases/kube-node-lease/n{node}"), "Lease", 380)
    }

    pub(super) fn event(&mut self, second: usize, number: usize) -> (Bytes, Bytes) {
        self.kubernetes_object(format!("{}.{number}", event_prefix(second)), "Event", 520)
    }

    /// Wraps `len` bytes in the protobuf envelope in which the API server stores an object.
    fn kubernetes_object(&mut self, key: String, kind: &str, len: usize) -> (Bytes, Bytes) {
        let name = key.rsplit('/').next().unwrap_or_default();
        let uid = format!("{VALUE_MARKER}-{name}");
        let metadata = [field(1, name.as_bytes()), field(5, uid.as_bytes())].concat();
        // No kind has a field 15, so a decoder skips the payload.
        let object = [field(1, &metadata), field(15, &self.payload(len))].concat();
        let type_meta = [field(1, b"v1"), field(2, kind.as_bytes())].concat();
        let value = [b"k8s\0".to_vec(), field(1, &type_meta), field(2, &object)].concat();
        (key.into(), value.into())
    }

    fn payload(&mut self, len: usize) -> Vec<u8> {
        if self.compression == Compression::None {
            return self.rng.bytes(len);
        }

        let mut bytes = Vec::with_capacity(len);
        while bytes.len() < len {
            bytes.extend_from_slice(REPEATED_TEXT);
            bytes.extend_from_slice(&self.rng.bytes(RANDOM_BYTES_PER_TEXT));
        }
        bytes.truncate(len);
        bytes
    }
}

/// Encodes a length-delimited protobuf field.
fn field(number: u8, contents: &[u8]) -> Vec<u8> {
    let mut bytes = vec![number << 3 | 2];
    encode_varint(contents.len() as u64, &mut bytes);
    bytes.extend_from_slice(contents);
    bytes
}
