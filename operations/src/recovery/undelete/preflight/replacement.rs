//! The rules for a key that exists in the live cluster.

use etcdr_schemas::report::undelete::{Reason, ReasonCode, Verdict};

use super::{Findings, Options, Preflight, Subject};
use crate::recovery::undelete::Origin;
use crate::recovery::undelete::candidate::Candidate;
use crate::recovery::undelete::keys::{
    ACCOUNTS, CLAIMS, VOLUMES, describe, is_created_with_namespace,
};
use crate::recovery::undelete::live::LiveObject;

const TERMINATING: &str = "the live object is terminating; retry when it is gone";

/// Returns the verdict if the live object is kept, or `None` if it is to be replaced.
pub(super) fn keep(
    candidate: &Candidate<'_>,
    live: &LiveObject,
    options: Options,
) -> Option<(Verdict, Option<Reason>)> {
    let origin = candidate.object.origin;
    if origin == Origin::Dependency {
        return Some((Verdict::Present, None));
    }
    if live.content.is_terminating() && !options.replace {
        let reason = Reason::warning(ReasonCode::Terminating, TERMINATING);
        return Some((Verdict::Blocked, Some(reason)));
    }
    if live.content.checksum == candidate.content.checksum {
        return Some((Verdict::Present, None));
    }

    let is_recreated = !live.content.has_same_uid(&candidate.content);
    let (code, text) = if is_recreated && candidate.is("namespaces") {
        (
            ReasonCode::Recreated,
            "the namespace was recreated with a different UID; the live namespace is kept",
        )
    } else if options.replace {
        return None;
    } else if is_recreated && !live.content.uid().is_empty() {
        (
            ReasonCode::Recreated,
            "the object was recreated with a different UID; add --replace to overwrite it",
        )
    } else {
        (ReasonCode::Differs, "the live value differs; add --replace to overwrite it")
    };
    let reason = Reason { code, warning: origin == Origin::Name, text: text.to_owned() };
    Some((Verdict::Present, Some(reason)))
}

/// To controllers, a new UID means that the live object was deleted.
pub(super) fn check(preflight: &Preflight<'_>, subject: Subject<'_>, findings: &mut Findings) {
    let Some(live) = subject.replaced else { return };
    if live.content.is_terminating() {
        findings.block(ReasonCode::Terminating, TERMINATING);
    }
    if live.content.has_same_uid(subject.content) {
        return;
    }

    let is_unknown = live.content.is_opaque || subject.content.is_opaque;
    let premise = if is_unknown {
        "the UIDs cannot be compared"
    } else {
        "the live object has a different UID"
    };
    let is_untouched = is_created_with_namespace(&subject.name) && live.version.version == 1;
    let harm = match (subject.name.group, subject.name.resource) {
        (None, CLAIMS) => Some("release the volume of the live claim"),
        (None, VOLUMES) => Some("break the binding of the live volume"),
        (None, ACCOUNTS) if !is_untouched => Some("invalidate the live service account's tokens"),
        _ => None,
    };

    let opaque = preflight.live.opaque_dependents;
    if let Some(harm) = harm {
        findings.block(ReasonCode::Recreated, format!("{premise}; replacing it would {harm}"));
    } else if let Some(dependent) = preflight.live.dependents.get(live.content.uid()) {
        let text = format!("{premise}; replacing it would delete {}", describe(dependent));
        findings.block(ReasonCode::Recreated, text);
    } else if live.content.is_opaque && !subject.content.is_opaque {
        findings.warn(ReasonCode::Unchecked, format!("{premise}: the live object is not readable"));
    } else if opaque > 0 && !is_untouched {
        let text = format!("{premise}, and {opaque} possible dependents cannot be decoded");
        findings.warn(ReasonCode::Unchecked, text);
    }
}
