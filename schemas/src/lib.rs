//! The types that etcdr's crates, stored files and callers share.
//!
//! A type belongs here if it crosses a crate boundary or outlives a process, for example as an
//! object in a repository, a configuration setting or a JSON report on stdout. Every other type
//! belongs to the crate that uses it.
//!
//! The layers, in reading order:
//!
//! - [`ids`], [`revision`], [`digest`], [`version`], [`units`]: newtypes for values that are easy
//!   to confuse, and time zones. Each value is parsed once, at the boundary, and has one canonical
//!   text form.
//! - [`manifest`], [`claim`], [`pause`], [`hold`], [`ledger`], [`repository`]: the stored formats.
//!   `docs/format.md` specifies all of them for other programs.
//! - [`checksums`]: the encryption of the checksums of plaintext that those formats publish.
//! - [`config`]: the configuration file of the agent and the command line, and its validation.
//! - [`report`]: the JSON result of every command, and the [`report::Finding`]s of checks.
//! - [`mod@message`]: user-facing text that contains structured commands.
//! - [`notice`]: warnings and notes with stable codes.
//! - [`mod@escape`]: escaping of untrusted text for terminals.
//! - [`secrets`]: the types of credentials, and the redaction of secrets from messages.
//! - [`diagnose`], [`io`]: traits that let independent crates explain errors, report progress and
//!   read bytes at an offset.
//! - [`workers`], [`buffers`]: the number of threads that share one piece of work, and the memory
//!   that they pass to each other.
//! - [`file_watch`]: a re-export of the crate that guards against hung mounts. This crate does not
//!   call it.
//! - [`pb`]: the protobuf messages of etcd that etcdr uses, and the messages of the agent's admin
//!   API. The `.proto` files were written for etcdr, with etcd's field numbers. The generated code
//!   is committed.
//!
//! Invariants:
//!
//! - This crate does no I/O, never waits, and uses neither a clock nor random numbers.
//! - Manifests, deletion log pages and `etcdr.json` have a format version. The version is read
//!   first, so that an object in a newer format is reported as unsupported rather than corrupt.
//!   Unknown fields in these objects and in holds are preserved, because an older version of etcdr
//!   may rewrite an object that a newer version created.
//! - The JSON Schemas under `schemas/json` and the code under `src/pb` are generated, and
//!   `tests/generated.rs` checks that they are up to date. Doc comments on reported types become
//!   schema descriptions, so they are part of the contract. Reports may gain fields, but never
//!   lose one.
//! - All input is untrusted. Each stored object has a size limit, and a manifest with inconsistent
//!   fields fails to parse. Parsing JSON takes up to 20 times its size, a response of etcd 44
//!   times, and the configuration 128 MiB.
//! - A stored checksum is encrypted unless `tests/schemas/checksums.rs` declares it public.
//!
//! Start with [`manifest::Manifest`]: most other types are parts of it or refer to it.
//!
//! ```
//! use etcdr_schemas::{Revision, SnapshotId, config};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! // Snapshot IDs sort by time and contain the revision, so a listing of keys shows both.
//! let id: SnapshotId = "20261122T070000Z-r00000000000000012345-1a2b3c4d".parse()?;
//! assert_eq!(id.revision(), Revision(12_345));
//! // Only the canonical form is accepted, so each snapshot has exactly one object key.
//! assert!("20261122T070000Z-r12345-1A2B3C4D".parse::<SnapshotId>().is_err());
//!
//! // An unknown setting is reported along with the most similar valid name.
//! let problems = config::parse(serde_json::json!({ "repositry": {} })).unwrap_err();
//! assert_eq!(
//!     problems[0].to_string(),
//!     "repositry: unknown setting; did you mean repository?"
//! );
//! # Ok(())
//! # }
//! ```

pub mod address;
pub mod ids;
pub mod revision;
pub mod version;

pub mod checksums;
pub mod claim;
pub mod config;
pub mod hold;
pub mod ledger;
pub mod level;
pub mod lineage;
pub mod manifest;
pub mod node_phase;
pub mod notice;
pub mod pause;
pub mod plural;
pub mod quorum;
pub mod recovery;
pub mod report;
pub mod repository;
pub mod scenario;
pub mod stream;

pub mod backoff;
pub mod buffers;
pub mod diagnose;
pub mod digest;
pub mod escape;
pub mod io;
pub mod key_text;
pub mod message;
pub mod secrets;
pub mod units;
pub mod workers;

pub mod pb;

pub use diagnose::{Diagnose, Diagnosis, ExitCode};
pub use digest::{RunningSha256, Sha256Digest, Sha256State};
pub use escape::escape;
pub use etcdr_file_watch as file_watch;
pub use hold::Hold;
pub use ids::{AuditId, ClusterId, ClusterName, DrillId, MemberId, RaftIndex, SnapshotId, Term};
pub use io::{NoProgress, Progress, ReadAt};
pub use message::{Message, MessagePart, Subcommand, SuggestedCommand};
pub use node_phase::NodePhase;
pub use notice::{HasNotices, Notice, NoticeKind, NoticeLevel};
pub use quorum::Quorum;
pub use revision::Revision;
pub use units::Zone;
pub use version::{Behavior, EtcdVersion, TargetVersion};
