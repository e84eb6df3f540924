//! Preflight rules for keys that had an etcd lease.
//!
//! A key is restored without its lease, because no client would keep a new lease alive. A restored
//! lock or service registration therefore stays until it is deleted.

use etcdr_schemas::report::undelete::{Reason, ReasonCode};

use crate::recovery::undelete::InclusionReason;
use crate::recovery::undelete::candidate::UndeleteCandidate;

/// Returns the reason for `--skip-leased` to skip the candidate, if that flag applies to it.
pub(super) fn skip_reason(candidate: &UndeleteCandidate<'_>) -> Option<Reason> {
    (candidate.object.had_lease && !is_named(candidate))
        .then(|| Reason::note(ReasonCode::LeaseDropped, "it had a lease"))
}

/// Returns a warning for a leased plain key that a prefix selected, and a note for any other leased
/// key.
pub(super) fn remark(candidate: &UndeleteCandidate<'_>) -> Option<Reason> {
    const CONSEQUENCE: &str = "it had a lease and is restored without one, so it never expires";
    candidate.object.had_lease.then(|| {
        if is_named(candidate) || candidate.content.is_kubernetes_object() {
            return Reason::note(ReasonCode::LeaseDropped, CONSEQUENCE);
        }
        let text = format!(
            "{CONSEQUENCE}. A lock stays held until you delete its key. To leave out the keys \
             that had a lease, add --skip-leased"
        );
        Reason::warning(ReasonCode::LeaseDropped, text)
    })
}

fn is_named(candidate: &UndeleteCandidate<'_>) -> bool {
    candidate.object.inclusion_reason == InclusionReason::RequestedName
}
