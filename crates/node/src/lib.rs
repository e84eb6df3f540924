//! An etcd client, and a manager for local etcd processes.
//!
//! This is the only crate that sends gRPC requests to etcd, and the only one that starts processes.
//! A [`Client`] connects to exactly one endpoint. There is deliberately no load balancing or
//! failover, because a backup must record which member it came from.
//!
//! # Layers
//!
//! - [`ConnectOptions`] mirrors the connection flags of etcdctl. `options` parses the endpoint,
//!   `tls` loads the certificate files, and `dial` connects and records the cause of a TLS failure.
//! - `connection` holds a gRPC channel and its authentication token. `call` lists the RPCs and
//!   their response size limits. `call_context` converts a failure into an [`Error`] that includes
//!   the endpoint and the cause.
//! - [`Client`] changes no data, although some of its requests go through Raft. [`Writer`] writes
//!   keys; demos and drills use it, but the agent never does. [`Maintenance`] defragments and
//!   compacts, and [`Membership`] adds and removes members. [`Metrics`] reads a few of a member's
//!   Prometheus metrics.
//! - [`SnapshotStream`] yields the bytes of a snapshot file. It fails if the stream is truncated,
//!   stalled or inconsistent.
//! - [`EtcdBinary`] finds the etcd binaries on this host, and [`LocalCluster`] runs members on new
//!   or existing data directories. A [`DetachedMember`] is a production member, which can outlive
//!   this process and be adopted by a later one.
//!
//! # Invariants
//!
//! - Every request has a timeout, and every response has a size limit. A stream may have any
//!   length, but it must make progress.
//! - A stale authentication token is renewed once. No other failed request is retried, because only
//!   the caller can decide whether a retry is useful.
//! - Certificates are read for each new connection, so rotated files take effect. Passwords and
//!   tokens are never printed.
//! - A child process other than a [`DetachedMember`] is killed when its handle is dropped. With a
//!   [`ChildStarter`], the child is also killed when this process is killed.
//! - A child process does not inherit this process's environment, whose `ETCDCTL_*` variables refer
//!   to the cluster that is being backed up.
//!
//! Start with [`Client::connect`] and [`Client::snapshot`].
//!
//! ```
//! use etcdr_node::ConnectOptions;
//!
//! // Endpoints use etcdctl's syntax. Checking an endpoint does not connect to it.
//! for endpoint in ["127.0.0.1:2379", "https://etcd-0.example:2379", "unix:///run/etcd.sock"] {
//!     assert!(ConnectOptions::new(endpoint).check().is_ok(), "{endpoint}");
//! }
//! // Credentials in an endpoint are rejected, and the error does not reveal the password.
//! let error = ConnectOptions::new("http://root:secret@127.0.0.1:2379").check().unwrap_err();
//! assert!(error.to_string().contains("--user"));
//! assert!(!error.to_string().contains("secret"));
//! ```

mod certificate;
mod dial;
mod discovery;
mod options;
mod tls;
mod trust;

mod call;
mod call_context;
mod client;
mod connection;
mod http;
mod metrics;
mod response_timeout;
mod snapshot;
mod watch;
mod writer;

mod cluster;
mod detached;
mod host_process;
mod locate;
mod login;
mod process;
mod procfs;

pub mod error;
pub mod quorum;
pub mod survey;

pub use certificate::{CertificateScope, certificate_expires};
pub use client::{Client, HashKvReply, Status};
pub use cluster::{
    ClusterOptions, LocalCluster, MemberSpec, ServerTls, free_urls, socket_peer_url,
};
pub use detached::{
    DataDirHolder, DetachedMember, DetachedMemberSpec, MemberStarter, become_member,
};
pub use dial::server_certificate_expires;
pub use discovery::SrvDiscovery;
pub use error::{Error, TlsFault, TlsFilesError};
pub use host_process::{ProcessFilter, ProcessStatus, find_listener};
pub use http::{read_v2_root, read_versions};
pub use locate::{EtcdBinary, Tool};
pub use login::LastLogin;
pub use metrics::{Histogram, Metrics, MetricsError};
pub use options::ConnectOptions;
pub use process::{
    ChildStarter, HelperProcess, ShellOutput, SpawnOptions, ToolOutput, become_child, shell,
};
pub use procfs::{databases_in_use, end_processes_in};
pub use response_timeout::response_timeout;
pub use snapshot::SnapshotStream;
pub use tls::{
    client_config, find_certificate_problem, private_key, skip_etcd_certificate_verification,
    verifies_etcd_certificates,
};
pub use trust::client_cert_verifier;
pub use watch::{Change, Changes, Watch, WatchEvent};
pub use writer::{GuardedChange, Maintenance, Membership, Writer};
