//! One etcd node, remote or ours: talk to it, run it.
//!
//! This is the only crate that speaks gRPC to etcd and the only one that starts processes. A
//! [`Client`] holds one connection to one endpoint, on purpose: whoever takes a backup must know
//! which member answered, so there is no balancing and no failover here.
//!
//! The layers, in reading order:
//!
//! - [`ConnectOptions`] are what etcdctl takes as flags. `endpoint` parses where to connect, `tls`
//!   reads the files, `dial` connects and remembers why TLS failed.
//! - `connection` is one channel with its login token and the shapes of a call; `call` is the table
//!   of the calls that we use, each with the limit of its answer; `call_context` turns a failure
//!   into an [`Error`] that names the endpoint and the cause.
//! - [`Client`] only reads. Keys are written by a [`Writer`], which demos and drills ask for and
//!   the agent never does; [`Maintenance`] defragments and compacts. [`Metrics`] reads a few of the
//!   member's Prometheus metrics.
//! - [`SnapshotStream`] gives the bytes of a snapshot file, and fails on every stream that is cut,
//!   stuck or out of step.
//!   [`Membership`] changes who belongs to the cluster.
//! - [`EtcdBinary`] finds the etcd programs of this machine, and [`LocalCluster`] runs real members
//!   from data directories that exist or that etcd makes. A [`LastingMember`] is one that people
//!   depend on: it outlives us, and is found again.
//!
//! What always holds:
//!
//! - Every call has a time limit, and every answer a limit of its size. A stream has no limit of
//!   its length, but it must progress.
//! - A login token that etcd no longer knows is renewed once, and no other failure is repeated
//!   here: only the caller knows whether another try is of use.
//! - Certificates are read at each connection, so that rotated files are followed. Passwords and
//!   tokens are never printed.
//! - A process that is started here is killed when its handle is dropped, with a [`ChildStarter`]
//!   also when this process is killed (a [`LastingMember`] runs on), and gets none of the caller's
//!   environment: `ETCDCTL_*` variables are for the cluster that is backed up.
//!
//! Begin with [`Client::connect`] and [`Client::snapshot`].
//!
//! ```
//! use etcdr_node::ConnectOptions;
//!
//! // Endpoints are spelled as for etcdctl; nothing is connected yet.
//! for good in ["127.0.0.1:2379", "https://etcd-0.example:2379", "unix:///run/etcd.sock"] {
//!     assert!(ConnectOptions::new(good).check().is_ok(), "{good}");
//! }
//! // What would mislead is refused, and a password in it is not repeated.
//! let error = ConnectOptions::new("http://root:secret@127.0.0.1:2379").check().unwrap_err();
//! assert!(error.to_string().contains("--user"));
//! assert!(!error.to_string().contains("secret"));
//! ```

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
mod snapshot;
mod watch;
mod writer;

mod cluster;
mod host_process;
mod lasting;
mod leftovers;
mod locate;
mod process;

pub mod error;

pub use client::Client;
pub use client::{HashKvReply, Status};
pub use cluster::free_urls;
pub use cluster::{ClusterOptions, LocalCluster, MemberSpec, ServerTls, socket_peer_url};
pub use discovery::SrvDiscovery;
pub use error::{Error, TlsFault, TlsFilesError};
pub use host_process::ProcessFilter;
pub use http::read_v2_root;
pub use lasting::{Holder, LastingMember, LastingStart, MemberStarter, become_member};
#[expect(deprecated, reason = "kept for compatibility")]
pub use leftovers::{ask_to_end, runs};
pub use leftovers::{databases_in_use, end_processes_in};
pub use locate::{EtcdBinary, Tool};
pub use metrics::{Histogram, Metrics, MetricsError};
pub use options::ConnectOptions;
pub use process::OwnProgram;
pub use process::{ChildStarter, become_child};
pub use process::{ShellOutput, Surroundings, ToolOutput, shell};
pub use snapshot::SnapshotStream;
pub use tls::{client_config, private_key};
pub use trust::certificate_expires;
pub use trust::of_clients as trust_of_clients;
pub use watch::{Change, Watch, Watched};
pub use writer::GuardedChange;
pub use writer::Maintenance;
pub use writer::Membership;
pub use writer::Writer;
