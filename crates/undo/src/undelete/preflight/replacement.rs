//! Preflight rules for keys that already exist in the live cluster.

use etcdr_restore_engine::kubernetes::{ObjectKey, ObjectKind};
use etcdr_schemas::report::undelete::{Reason, ReasonCode, UndeleteVerdict};

use super::{CheckedObject, RuleFindings, UndeletePreflight};
use crate::object_keys::{
    PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, SERVICE_ACCOUNTS, describe_key,
    is_created_with_namespace,
};
use crate::undelete::InclusionReason;
use crate::undelete::candidate::{ObjectContent, UndeleteCandidate};
use crate::undelete::live::LiveObject;
use crate::undelete::options::Options;

/// The built-in resource types without a status, whose controllers see only their contents.
const WITHOUT_STATUS: [&str; 23] = [
    "clusterrolebindings",
    "clusterroles",
    "configmaps",
    "controllerrevisions",
    "csidrivers",
    "csinodes",
    "endpoints",
    "endpointslices",
    "events",
    "ingressclasses",
    "leases",
    "limitranges",
    "mutatingwebhookconfigurations",
    "networkpolicies",
    "podtemplates",
    "priorityclasses",
    "rolebindings",
    "roles",
    "runtimeclasses",
    "secrets",
    "serviceaccounts",
    "storageclasses",
    "validatingwebhookconfigurations",
];

/// Returns `true` for a custom resource, and for a built-in kind with a status.
fn has_status(name: &ObjectKey<'_>) -> bool {
    let is_built_in = ObjectKind::group_of(name.resource).is_some();
    name.group.is_some() || is_built_in && !WITHOUT_STATUS.contains(&name.resource)
}

/// Returns `true` if the live object is terminating, and writing its earlier version cancels that.
///
/// The kubelet kills a terminating pod for good, and the controllers that empty a namespace or a
/// CRD would go on to delete the restored objects.
fn can_be_saved(name: &ObjectKey<'_>, backup: &ObjectContent, live: &ObjectContent) -> bool {
    let is_pod = (name.group, name.resource) == (None, "pods");
    live.has_deletion_begun()
        && !backup.has_deletion_begun()
        && live.has_same_uid(backup)
        && !(is_pod || name.is_namespace() || name.is_definition())
}

/// Returns the advice for a terminating object that cannot be saved.
fn terminating_message(key: &[u8]) -> &'static str {
    let resource = ObjectKey::parse(key).map(|object| object.resource);
    if matches!(resource, Some(PERSISTENT_VOLUME_CLAIMS | PERSISTENT_VOLUMES)) {
        "the live object is terminating, after which Kubernetes may erase the disk; first set the \
         volume's reclaim policy to Retain"
    } else {
        "the live object is terminating; retry when it is gone"
    }
}

/// Returns the verdict for a candidate whose live object is kept, or `None` if the live object is
/// to be replaced.
pub(super) fn verdict_if_live_object_kept(
    candidate: &UndeleteCandidate<'_>,
    live: &LiveObject,
    options: Options,
) -> Option<(UndeleteVerdict, Option<Reason>)> {
    if let Some((_, name)) = &candidate.parsed_key
        && can_be_saved(name, &candidate.content, &live.content)
    {
        return None;
    }
    let origin = candidate.object.inclusion_reason;
    if origin == InclusionReason::Dependency {
        return Some((UndeleteVerdict::Present, None));
    }
    if live.content.is_terminating() && !options.replace {
        let reason = Reason::warning(ReasonCode::Terminating, terminating_message(candidate.key()));
        return Some((UndeleteVerdict::Blocked, Some(reason)));
    }
    if live.content.checksum == candidate.content.checksum {
        return Some((UndeleteVerdict::Present, None));
    }

    let is_recreated = !live.content.has_same_uid(&candidate.content);
    let (code, text) = if is_recreated && candidate.is_resource("namespaces") {
        (
            ReasonCode::Recreated,
            "the namespace was recreated with a different UID; the live namespace is kept",
        )
    } else if candidate.object.cause.is_some() {
        (ReasonCode::Differs, "the live object differs; to overwrite it, select it with --replace")
    } else if options.replace {
        return None;
    } else if candidate.parsed_key.is_some_and(|(_, name)| has_status(&name)) {
        let code = if is_recreated { ReasonCode::Recreated } else { ReasonCode::Differs };
        (code, "the live object differs; take the change back with `etcdr revert`")
    } else if is_recreated && !live.content.uid().is_empty() {
        (
            ReasonCode::Recreated,
            "the object was recreated with a different UID; add --replace to overwrite it",
        )
    } else {
        (ReasonCode::Differs, "the live value differs; add --replace to overwrite it")
    };
    let reason =
        Reason { warning: origin == InclusionReason::RequestedName, ..Reason::note(code, text) };
    Some((UndeleteVerdict::Present, Some(reason)))
}

/// Checks that it is safe to replace the live object. Controllers treat a changed UID as a deletion
/// of the live object.
pub(super) fn check_replacement_rules(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    let Some(live) = subject.replaced_object else { return };
    if can_be_saved(&subject.name, subject.content, &live.content) {
        let text = "it is still terminating and can be saved: the write cancels its deletion";
        findings.note(ReasonCode::Terminating, text);
    } else if live.content.is_terminating() {
        findings.block(ReasonCode::Terminating, terminating_message(subject.key));
    }
    let is_readable = !live.content.is_undecodable() && !subject.content.is_undecodable();
    if is_readable && has_status(&subject.name) && !live.content.has_deletion_begun() {
        let text = "old bytes would rewind its status and generation, which misleads its \
                    controller; take the change back with `etcdr revert`";
        findings.block(ReasonCode::HasStatus, text);
    }
    if live.content.has_same_uid(subject.content) {
        return;
    }

    let is_uid_unknown = live.content.is_undecodable() || subject.content.is_undecodable();
    let cause = if is_uid_unknown {
        "the UIDs cannot be compared"
    } else {
        "the live object has a different UID"
    };
    let is_unmodified_default =
        is_created_with_namespace(&subject.name) && live.version.version == 1;
    let consequence = match (subject.name.group, subject.name.resource) {
        (None, PERSISTENT_VOLUME_CLAIMS) => Some("release the volume of the live claim"),
        (None, PERSISTENT_VOLUMES) => Some("break the binding of the live volume"),
        (None, SERVICE_ACCOUNTS) if !is_unmodified_default => {
            Some("invalidate the live service account's tokens")
        }
        _ => None,
    };

    let opaque_count = preflight.live.undecodable_dependent_count;
    if let Some(consequence) = consequence {
        findings.block(ReasonCode::Recreated, format!("{cause}; replacing it would {consequence}"));
    } else if let Some(dependent) = preflight.live.dependent_key_by_uid.get(live.content.uid()) {
        let text = format!("{cause}; replacing it would delete {}", describe_key(dependent));
        findings.block(ReasonCode::Recreated, text);
    } else if live.content.is_undecodable() && !subject.content.is_undecodable() {
        findings.warn(ReasonCode::Unchecked, format!("{cause}: the live object is not readable"));
    } else if opaque_count > 0 && !is_unmodified_default {
        let text = format!("{cause}, and {opaque_count} possible dependents cannot be decoded");
        findings.warn(ReasonCode::Unchecked, text);
    }
}
