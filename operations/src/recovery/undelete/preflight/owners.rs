//! The rules for objects that a controller deletes when another object is missing: the garbage
//! collector once all owners are gone, and the token controller once the ServiceAccount is.

use etcdr_restore_engine::kubernetes::facts::{Details, Owner, Reference};
use etcdr_schemas::escape::shortened;
use etcdr_schemas::report::undelete::{ReasonCode, Verdict};

use super::{Findings, Preflight, Subject};
use crate::recovery::undelete::candidate::Content;
use crate::recovery::undelete::keys::{ACCOUNTS, describe, kind_of};

enum OwnerState {
    Written(usize),
    Live,
    /// The reason why the owner cannot be checked.
    Unknown(&'static str),
    /// The reason why it does not count.
    Gone(&'static str),
}

pub(super) fn check(preflight: &Preflight<'_>, subject: Subject<'_>, findings: &mut Findings) {
    check_owners(preflight, subject, findings);
    if let Details::Token(account) = subject.content.details() {
        check_account(preflight, subject, account, findings);
    }
}

/// Returns whether a candidate belongs only to skipped objects, as a pod's ephemeral claim does.
pub(super) fn are_all_skipped(preflight: &Preflight<'_>, index: usize) -> bool {
    let Some(subject) = preflight.subject(index) else { return false };
    let is_skipped = |owner: &Owner| {
        let keys = subject.root.owner_keys(subject.name.namespace, owner, &preflight.live.kinds);
        keys.iter().any(|key| preflight.has_verdict(key, Verdict::Skipped))
            && matches!(state(preflight, subject, owner), OwnerState::Gone(_))
    };
    let owners = subject.content.owners();
    !owners.is_empty() && owners.iter().all(is_skipped)
}

fn check_owners(preflight: &Preflight<'_>, subject: Subject<'_>, findings: &mut Findings) {
    let owners = subject.content.owners();
    let mut gone = Vec::new();
    for owner in owners {
        let name = || format!("its owner {} {}", shortened(&owner.kind), shortened(&owner.name));
        match state(preflight, subject, owner) {
            OwnerState::Written(index) => {
                findings.requires.push(index);
                findings.owners.push(index);
            }
            OwnerState::Live => {}
            OwnerState::Unknown(why) => {
                findings.warn(ReasonCode::Unchecked, format!("{} was not checked: {why}", name()));
            }
            OwnerState::Gone(why) => gone.push(format!("{} {why}", name())),
        }
    }

    if gone.is_empty() {
        return;
    }
    let list = gone.join(", ");
    if gone.len() == owners.len() {
        let text = format!("{list}, so the garbage collector would delete it");
        findings.block(ReasonCode::OwnerMissing, text);
    } else {
        findings.note(
            ReasonCode::OwnerMissing,
            format!("{list}; the object is kept because it has another owner"),
        );
    }
}

fn state(preflight: &Preflight<'_>, subject: Subject<'_>, owner: &Owner) -> OwnerState {
    let candidate = preflight.by_uid.get(owner.uid.as_str()).copied();
    if let Some(index) = candidate.filter(|index| preflight.is_written(*index)) {
        return OwnerState::Written(index);
    }

    let kinds = &preflight.live.kinds;
    let keys = subject.root.owner_keys(subject.name.namespace, owner, kinds);
    let found = keys.iter().find_map(|key| Some((key, preflight.future_content(key)?)));
    let api_service = preflight.live_content(&subject.root.api_service(owner));
    let backends = api_service.map(Content::details);
    let is_aggregated = kind_of(owner, kinds).is_none()
        && matches!(backends, Some(Details::Backends(it)) if !it.is_empty());

    match found {
        Some((key, content)) if content.is_opaque => match preflight.write_to(key) {
            Some(index) => OwnerState::Written(index),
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

fn check_account(
    preflight: &Preflight<'_>,
    subject: Subject<'_>,
    account: &Reference,
    findings: &mut Findings,
) {
    let key = subject.root.referenced(ACCOUNTS, account);
    findings.requires.extend(preflight.write_to(&key));

    let problem = match preflight.future_content(&key) {
        None => "does not exist",
        Some(content) if content.is_opaque => {
            let text = format!("its service account {} cannot be decoded", describe(&key));
            return findings.warn(ReasonCode::Unchecked, text);
        }
        // The token controller compares UIDs only if the Secret records one.
        Some(content) if !account.uid.is_empty() && content.uid() != account.uid => {
            "now has a different UID"
        }
        Some(content) if content.is_terminating() => "is terminating",
        Some(_) => return,
    };
    let text =
        format!("its service account {} {problem}, so Kubernetes would delete it", describe(&key));
    findings.block(ReasonCode::AccountMissing, text);
}
