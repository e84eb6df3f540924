//! The rules for PersistentVolumes, their claims, and the StatefulSets that create claims.
//!
//! The volume controller releases and reclaims a volume unless it finds a claim with the UID of
//! `claimRef` that names this volume. It marks a bound claim `Lost` unless its volume refers to it.

use etcdr_restore_engine::kubernetes::facts::{Details, Reference, Volume};
use etcdr_schemas::report::undelete::{ReasonCode, Verdict};

use super::{Findings, Preflight, Subject};
use crate::recovery::undelete::candidate::Content;
use crate::recovery::undelete::keys::{
    CLAIMS, VOLUMES, claim_prefixes, describe, is_claim_with_prefix,
};

pub(super) fn check(preflight: &Preflight<'_>, subject: Subject<'_>, findings: &mut Findings) {
    match subject.content.details() {
        Details::Volume(volume) => check_volume(preflight, subject, volume, findings),
        Details::Claim { volume, .. } => check_claim(preflight, subject, volume, findings),
        Details::StatefulSet(templates) => {
            for prefix in claim_prefixes(subject.root, &subject.name, templates) {
                let keys = preflight.by_key.range::<&[u8], _>(&&*prefix..).map(|(key, _)| *key);
                keys.take_while(|key| key.starts_with(&prefix))
                    .filter(|key| is_claim_with_prefix(key, &prefix))
                    .for_each(|claim| preflight.require(claim, findings));
            }
        }
        _ => {}
    }
}

fn check_volume(
    preflight: &Preflight<'_>,
    subject: Subject<'_>,
    volume: &Volume,
    findings: &mut Findings,
) {
    if let Some(Details::Volume(live)) = subject.replaced.map(|live| live.content.details())
        && let Some(holder) = live.claim.as_ref().filter(|_| live.phase == "Bound")
        && volume.claim.as_ref().is_none_or(|claim| claim.uid != holder.uid)
    {
        let holder = describe(&subject.root.referenced(CLAIMS, holder));
        findings.block(ReasonCode::VolumeBinding, format!("the live volume is bound to {holder}"));
    }

    let mut problem = None;
    if let Some(claim) = &volume.claim {
        let key = subject.root.referenced(CLAIMS, claim);
        findings.binding = preflight.write_to(&key);
        problem = claim_problem(preflight.future_content(&key), claim, subject.name.name)
            .map(|problem| format!("its claim {} {problem}", describe(&key)));
        if problem.is_some() && preflight.has_verdict(&key, Verdict::Blocked) {
            return findings.block_for(&key);
        }
    }

    let Volume { reclaim_policy: policy, phase, .. } = volume;
    if !volume.is_erased_on_release() {
        if let Some(problem) = problem {
            findings.note(
                ReasonCode::VolumeReclaim,
                format!("{problem}; the volume may become Released"),
            );
        }
    } else if phase != "Bound" || volume.claim.is_none() {
        let text = format!("its reclaim policy is {policy}, and it is not Bound (phase: {phase})");
        findings.block(ReasonCode::VolumeReclaim, text);
    } else if let Some(problem) = problem {
        let text =
            format!("{problem}, so Kubernetes would reclaim the volume (reclaim policy {policy})");
        findings.block(ReasonCode::VolumeReclaim, text);
    } else if subject.replaced.is_none() {
        let text = format!("its reclaim policy is {policy}, so the disk may already be gone");
        findings.note(ReasonCode::VolumeReclaim, text);
    }
}

/// Returns why a claim does not hold a volume.
fn claim_problem(
    claim: Option<&Content>,
    expected: &Reference,
    volume_name: &str,
) -> Option<&'static str> {
    let Some(claim) = claim else { return Some("does not exist") };
    match claim.details() {
        Details::Claim { .. } if !expected.uid.is_empty() && claim.uid() != expected.uid => {
            Some("now has a different UID")
        }
        Details::Claim { .. } if claim.is_terminating() => Some("is terminating"),
        Details::Claim { volume, .. } if volume != volume_name => {
            Some("does not refer to this volume")
        }
        Details::Claim { .. } => None,
        _ => Some("cannot be decoded"),
    }
}

fn check_claim(
    preflight: &Preflight<'_>,
    subject: Subject<'_>,
    volume_name: &str,
    findings: &mut Findings,
) {
    if let Some(live) = subject.replaced.filter(|live| live.content.has_same_uid(subject.content))
        && let Details::Claim { volume: bound, .. } = live.content.details()
        && !bound.is_empty()
        && bound != volume_name
    {
        let volume = describe(&subject.root.key(VOLUMES, None, bound));
        findings.block(ReasonCode::VolumeBinding, format!("the live claim is bound to {volume}"));
    }
    if volume_name.is_empty() {
        return;
    }

    let key = subject.root.key(VOLUMES, None, volume_name);
    findings.binding = preflight.write_to(&key);
    let Some(problem) = volume_problem(preflight.future_content(&key), subject.content.uid())
    else {
        return;
    };
    if preflight.has_verdict(&key, Verdict::Blocked) {
        return findings.block_for(&key);
    }
    findings.warn(ReasonCode::ClaimLost, format!("its volume {} {problem}", describe(&key)));
}

/// Returns why a volume may not serve the claim with this UID.
fn volume_problem(content: Option<&Content>, claim_uid: &str) -> Option<&'static str> {
    let Some(content) = content else { return Some("does not exist, so the claim has no data") };
    let Details::Volume(volume) = content.details() else { return Some("cannot be decoded") };

    let holder = volume.claim.as_ref().map_or("", |claim| &claim.uid);
    let is_released = matches!(&*volume.phase, "Released" | "Failed");
    if !holder.is_empty() && holder != claim_uid {
        Some("is bound to another claim")
    } else if content.is_terminating() {
        Some("is terminating")
    } else if is_released && volume.is_erased_on_release() {
        Some("is being reclaimed, so the disk may already be gone")
    } else {
        None
    }
}
