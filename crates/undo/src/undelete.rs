//! Restores deleted Kubernetes objects or plain keys into a live etcd. Values are written as they
//! were stored, with their UIDs, so that owner references and volume bindings still match.
//!
//! ```text
//! choose ─▶ read_objects ─▶ (file) ─▶ preflight ─▶ receipt ─▶ carry_out ─▶ confirm
//! ```
//! `search` finds the deletions, the pure rules in `findings` pick one, and `caused` adds what a
//! selected object's deletion has caused.
//!
//! A write to etcd bypasses the API server's validation and allocators, and controllers react to
//! the write immediately. To make the writes safe, `live` reads the related objects, the pure rules
//! in `preflight` give each object a verdict, and `schedule` orders the writes. [`undo()`] reverts
//! the writes that are recorded in a receipt.

use std::collections::HashSet;

use bytes::Bytes;
use etcdr_schemas::report::UnreadRevisions;

mod adjustments;
mod backups;
mod batches;
mod candidate;
mod caused;
mod choice;
mod confirm;
mod cron_job;
mod file;
mod findings;
mod identity;
mod live;
mod loss;
mod names;
mod options;
mod plan;
mod preflight;
mod reads;
mod receipt;
mod request;
mod restart;
mod reversal;
mod schedule;
mod search;
mod source;
mod states;
mod status;
mod undo;
mod write;

pub use adjustments::Adjustments;
pub use choice::{Choice, ChosenObjects, ChosenPoint, DeletionSearch};
pub use findings::Ambiguity;
pub use identity::SourceIdentity;
pub use loss::{Candidate, Pin};
pub use options::Options;
pub use plan::{PendingWrite, Plan};
pub use receipt::{UndoTools, group_by_kind};
pub use request::{Planned, Rejection, Request};
pub use reversal::{Reversal, WrongCluster};
pub use source::{ReadObjects, read_objects};
pub use undo::{UndoOptions, undo};
pub use write::Outcome;

/// The maximum number of concurrent requests to etcd.
const MAX_CONCURRENT_REQUESTS: usize = 32;
/// The size of the objects that one run can always hold.
const MIN_OBJECT_BYTES_LIMIT: usize = 64 << 20;

/// Returns the maximum size of the objects of one run. etcd often runs on the same host, so most
/// of the available memory is left to it.
fn max_object_bytes() -> usize {
    let share = usize::try_from(etcdr_restore_engine::memory::available_bytes().unwrap_or(0) / 4)
        .unwrap_or(usize::MAX);
    share.max(MIN_OBJECT_BYTES_LIMIT)
}

/// The objects that were read from a recovery point for an undelete.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Objects {
    /// The name of the recovery point.
    pub from: String,
    /// The requested objects and their dependencies.
    pub all: Vec<SavedObject>,
    /// The revisions that are unreadable because of corruption, and have none of the objects.
    pub unread: Vec<UnreadRevisions>,
    /// The requested names that match no key in the recovery point.
    pub not_found: Vec<String>,
    /// The data that identifies the cluster that was backed up.
    pub identity: SourceIdentity,
}

impl Objects {
    /// Adds the objects of another recovery point. A requested object replaces a dependency.
    fn merge(&mut self, other: Self) {
        let is_requested =
            |object: &SavedObject| object.inclusion_reason != InclusionReason::Dependency;
        let requested: HashSet<_> =
            other.all.iter().filter(|it| is_requested(it)).map(|it| it.key.clone()).collect();
        self.all.retain(|object| is_requested(object) || !requested.contains(&object.key));

        let known: HashSet<_> = self.all.iter().map(|object| object.key.clone()).collect();
        self.all.extend(other.all.into_iter().filter(|object| !known.contains(&object.key)));
        self.from = format!("{} and {}", self.from, other.from);
        self.unread.extend(other.unread);
        self.not_found.extend(other.not_found);
    }

    /// Returns `true` if any object was requested by name, rather than by kind, namespace or
    /// prefix.
    #[must_use]
    pub(crate) fn has_individual_names(&self) -> bool {
        self.all.iter().any(|object| object.inclusion_reason == InclusionReason::RequestedName)
    }
}

/// An etcd key and its value at the recovery point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SavedObject {
    /// The etcd key.
    pub key: Bytes,
    /// The value as etcd stored it, which may be encrypted at rest.
    value: Bytes,
    inclusion_reason: InclusionReason,
    /// Whether the key was attached to an etcd lease.
    had_lease: bool,
    /// The selected object that brings this one with it, if the object was not selected itself.
    cause: Option<caused::Cause>,
}

impl SavedObject {
    /// Returns `true` if the object's value was not read, because the object is always skipped.
    #[must_use]
    pub fn is_omitted(&self) -> bool {
        self.inclusion_reason == InclusionReason::SkippedAsManaged
    }

    /// Estimates the memory that an object uses, given the total length of its key and value.
    const fn estimated_memory_bytes(payload_bytes: usize) -> usize {
        payload_bytes + 512
    }
}

/// The reason why an object is part of a request. The file format stores the discriminants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InclusionReason {
    /// A namespace, a CRD or a StatefulSet's PersistentVolumeClaim that a requested object needs.
    Dependency = 0,
    /// The object's kind was requested, or all kinds were.
    RequestedKind = 1,
    /// The object was requested by name.
    RequestedName = 2,
    /// The object is in a requested namespace, or under a prefix that spans several kinds.
    BulkSelection = 3,
    /// Like `BulkSelection`, but Kubernetes manages the object, so it is skipped and its value is
    /// not read.
    SkippedAsManaged = 4,
}
