//! The harness for the end-to-end tests.
//!
//! It provides every installed etcd version, a Kubernetes-like workload, an oracle that reads the
//! entire contents of a cluster, and servers that inject faults.
//!
//! The tests run the `etcdr` binary as a user would and query etcd with `etcdctl`, so that expected
//! values never come from the code under test. If etcd is missing, the tests fail rather than skip.

pub mod aged;
pub mod api_server;
pub mod backup;
pub mod certs;
pub mod clock;
pub mod downloads;
pub mod etcd;
pub mod file_faults;
pub mod fleet;
pub mod gateway;
pub mod grpc;
pub mod kills;
pub mod kube_packages;
pub mod kubelet;
pub mod memory_bucket;
pub mod minio;
pub mod namespaces;
pub mod network;
pub mod node;
pub mod oracle;
mod ports;
pub mod process;
pub mod proxy;
pub mod quirks;
pub mod s3;
pub mod silent_faults;
pub mod skip;
pub mod source;
pub mod trees;
pub mod used;
pub mod versions;
pub mod wording;
pub mod workload;

/// Returns the number of rounds for a slow loop: `ETCDR_TEST_ROUNDS` if set, otherwise `default`.
#[must_use]
pub fn rounds(default: usize) -> usize {
    std::env::var("ETCDR_TEST_ROUNDS").ok().and_then(|text| text.parse().ok()).unwrap_or(default)
}
