//! Restores deleted Kubernetes objects or plain keys into a live etcd. Values are written as they
//! were stored, with their UIDs, so that owner references and volume bindings still match.
//!
//! ```text
//! choose_point ─▶ read_objects ─▶ (file) ─▶ preflight ─▶ receipt ─▶ carry_out ─▶ confirm
//! ```
//! A write to etcd bypasses the API server's validation and allocators, and controllers react to it
//! at once. So `live` reads the related objects, the pure rules in `preflight` give each object a
//! verdict, and `schedule` orders the writes. [`undo`] reverts them from the receipt.

use bytes::Bytes;
use etcdr_schemas::report::UnreadRevisions;

mod candidate;
mod confirm;
mod file;
mod identity;
mod keys;
mod live;
mod plan;
mod point;
mod preflight;
mod receipt;
mod request;
mod reversal;
mod schedule;
mod skip;
mod source;
mod undo;
mod write;

pub use identity::SourceIdentity;
pub use plan::{Lost, Options, Plan};
pub use point::{ChosenPoint, choose_point};
pub use receipt::{UndoTools, group_by_kind};
pub use request::{Rejection, Request};
pub use reversal::{Reversal, WrongCluster};
#[expect(deprecated, reason = "kept for existing callers")]
pub use source::read;
pub use source::read_objects;
pub use undo::{UndoOptions, undo};
pub use write::Outcome;

/// Concurrent requests to etcd.
const CONCURRENCY: usize = 32;

/// The objects of a recovery point.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Objects {
    /// The name of the recovery point.
    pub from: String,
    /// The objects.
    pub all: Vec<Object>,
    /// The revisions that are unreadable because of corruption.
    pub unread: Vec<UnreadRevisions>,
    /// The requested names that match nothing.
    pub not_found: Vec<String>,
    /// Identifies the cluster that was backed up.
    pub identity: SourceIdentity,
}

impl Objects {
    /// Returns whether any object was requested by its own name.
    #[must_use]
    pub fn has_individual_names(&self) -> bool {
        self.all.iter().any(|object| object.origin == Origin::Name)
    }
}

/// A key with the value that it had.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    /// Its key.
    pub key: Bytes,
    value: Bytes,
    origin: Origin,
}

impl Object {
    /// Returns whether the object is skipped in any case, so that its value was not read.
    #[must_use]
    pub fn is_omitted(&self) -> bool {
        self.origin == Origin::Omitted
    }

    /// Estimates the memory of an object from the length of its key and value.
    const fn weight(bytes: usize) -> usize {
        bytes + 512
    }
}

/// Why an object is part of a request. Transfer files store these numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// A requested object needs it: a namespace, a CRD, or a claim of a StatefulSet.
    Dependency = 0,
    /// Its kind was requested, or all kinds were.
    Kind = 1,
    /// It was requested by name.
    Name = 2,
    /// It is in a requested namespace, or under a prefix that spans kinds.
    Bulk = 3,
    /// Like `Bulk`, but already known to be skipped. It has no value.
    Omitted = 4,
}
