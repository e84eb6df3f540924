//! Preflight rules for keys that had an etcd lease.
//!
//! A key is restored without its lease, because no client would keep a new lease alive. A restored
//! lock or service registration therefore stays until it is deleted.

use etcdr_schemas::report::undelete::{Reason, ReasonCode};

use crate::undelete::candidate::UndeleteCandidate;
use crate::undelete::{InclusionReason, Options};

/// Returns the reason to skip a leased key that was not requested by name.
pub(super) fn skip_reason(candidate: &UndeleteCandidate<'_>, options: Options) -> Option<Reason> {
    let is_named = candidate.object.inclusion_reason == InclusionReason::RequestedName;
    if !candidate.object.had_lease || is_named || options.restore_leased {
        return None;
    }
    let text = "it had a lease, and would never expire; to restore it, specify it by name or add \
                --skip-leased=false";
    Some(Reason::note(ReasonCode::LeaseDropped, text))
}

/// Returns the note for a leased key that is written.
pub(super) fn remark(candidate: &UndeleteCandidate<'_>) -> Option<Reason> {
    if !candidate.object.had_lease {
        return None;
    }
    let text = "it had a lease and is restored without one, so it never expires";
    Some(Reason::note(ReasonCode::LeaseDropped, text))
}
