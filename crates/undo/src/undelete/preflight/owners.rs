//! Preflight rules for objects that a controller deletes when another object is missing.
//!
//! The garbage collector deletes an object once all of its owners are gone. The token controller
//! deletes a token Secret once its ServiceAccount is gone.

use etcdr_restore_engine::kubernetes::Owner;
use etcdr_restore_engine::kubernetes::facts::{Details, Reference};
use etcdr_schemas::escape::shortened;
use etcdr_schemas::report::undelete::{ReasonCode, UndeleteVerdict};

use super::{CheckedObject, RuleFindings, UndeletePreflight};
use crate::object_keys::{SERVICE_ACCOUNTS, describe_key, find_owner_kind};
use crate::undelete::candidate::ObjectContent;

/// The state of an object's owner after all remaining writes.
enum OwnerState {
    /// The owner will be restored from the candidate with this index.
    WillBeWritten(usize),
    /// The owner exists in the live cluster.
    Live,
    /// The owner cannot be checked, for the given reason.
    Unknown(&'static str),
    /// The owner is missing, terminating or has a different UID, as the text describes.
    Gone(&'static str),
}

/// Checks that the subject's owners and, for a token Secret, its ServiceAccount will exist.
pub(super) fn check_ownership_rules(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    check_owners(preflight, subject, findings);
    if let Details::Token(account) = subject.content.details() {
        check_token_service_account(preflight, subject, account, findings);
    }
}

/// Returns `true` if a candidate has owners and all of them are skipped, as with the ephemeral
/// PersistentVolumeClaim of a skipped pod.
pub(super) fn are_all_owners_skipped(preflight: &UndeletePreflight<'_>, index: usize) -> bool {
    let Some(subject) = preflight.checked_object(index) else { return false };
    let is_skipped = |owner: &Owner| {
        let keys =
            subject.registry_root.owner_keys(subject.name.namespace, owner, &preflight.live.kinds);
        keys.iter().any(|key| preflight.has_verdict(key, UndeleteVerdict::Skipped))
            && matches!(owner_state(preflight, subject, owner), OwnerState::Gone(_))
    };
    let owners = subject.content.owners();
    !owners.is_empty() && owners.iter().all(is_skipped)
}

fn check_owners(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    let owners = subject.content.owners();
    let mut missing = Vec::new();
    for owner in owners {
        let owner_label =
            || format!("its owner {} {}", shortened(&owner.kind), shortened(&owner.name));
        match owner_state(preflight, subject, owner) {
            OwnerState::WillBeWritten(index) => {
                findings.required_writes.push(index);
                findings.owner_writes.push(index);
            }
            OwnerState::Live => {}
            OwnerState::Unknown(reason) => {
                findings.warn(
                    ReasonCode::Unchecked,
                    format!("{} was not checked: {reason}", owner_label()),
                );
            }
            OwnerState::Gone(reason) => missing.push(format!("{} {reason}", owner_label())),
        }
    }

    if missing.is_empty() {
        return;
    }
    let missing_text = missing.join(", ");
    if missing.len() == owners.len() {
        let text = format!("{missing_text}, so the garbage collector would delete it");
        findings.block(ReasonCode::OwnerMissing, text);
    } else {
        findings.note(
            ReasonCode::OwnerMissing,
            format!("{missing_text}; the object is kept because it has another owner"),
        );
    }
}

fn owner_state(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    owner: &Owner,
) -> OwnerState {
    let candidate = preflight.index_by_uid.get(owner.uid.as_str()).copied();
    if let Some(index) = candidate.filter(|index| preflight.will_be_written(*index)) {
        return OwnerState::WillBeWritten(index);
    }

    let kinds = &preflight.live.kinds;
    let keys = subject.registry_root.owner_keys(subject.name.namespace, owner, kinds);
    let future_owner =
        keys.iter().find_map(|key| Some((key, preflight.content_after_writes(key)?)));
    let api_service = preflight.live_content(&subject.registry_root.api_service_key(owner));
    let backends = api_service.map(ObjectContent::details);
    let is_aggregated = find_owner_kind(owner, kinds).is_none()
        && matches!(backends, Some(Details::Backends(services)) if !services.is_empty());

    match future_owner {
        Some((key, content)) if content.is_undecodable() => match preflight.find_write_index(key) {
            Some(index) => OwnerState::WillBeWritten(index),
            None => OwnerState::Unknown("it cannot be decoded"),
        },
        Some((_, content)) if content.uid() != owner.uid => {
            OwnerState::Gone("now has a different UID")
        }
        Some((_, content)) if content.is_terminating() => OwnerState::Gone("is terminating"),
        Some(_) => OwnerState::Live,
        None if candidate.is_some() => OwnerState::Gone("is not restored"),
        None if is_aggregated => OwnerState::Unknown("an aggregated API server stores it"),
        None => OwnerState::Gone("does not exist"),
    }
}

/// Blocks a token Secret if the token controller would delete it for lack of its ServiceAccount.
fn check_token_service_account(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    account: &Reference,
    findings: &mut RuleFindings,
) {
    let key = subject.registry_root.reference_key(SERVICE_ACCOUNTS, account);
    findings.required_writes.extend(preflight.find_write_index(&key));

    let problem = match preflight.content_after_writes(&key) {
        None => "does not exist",
        Some(content) if content.is_undecodable() => {
            let text = format!("its service account {} cannot be decoded", describe_key(&key));
            return findings.warn(ReasonCode::Unchecked, text);
        }
        // The token controller compares UIDs only if the Secret records one.
        Some(content) if !account.uid.is_empty() && content.uid() != account.uid => {
            "now has a different UID"
        }
        Some(content) if content.is_terminating() => "is terminating",
        Some(_) => return,
    };

    let text = format!(
        "its service account {} {problem}, so Kubernetes would delete it",
        describe_key(&key)
    );
    findings.block(ReasonCode::AccountMissing, text);
}
