//! Preflight rules for PersistentVolumes, their claims, and the StatefulSets that create claims.
//!
//! The volume controller releases and reclaims a volume unless a claim has the UID in the volume's
//! `claimRef` and names that volume. The controller marks a bound claim as `Lost` unless the
//! claim's volume refers back to the claim.

use etcdr_restore_engine::kubernetes::facts::{Details, Reference, Volume};
use etcdr_schemas::report::undelete::{ReasonCode, UndeleteVerdict};

use super::{CheckedObject, RuleFindings, UndeletePreflight};
use crate::object_keys::{
    PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, describe_key, is_pvc_key_with_prefix,
    pvc_key_prefixes,
};
use crate::undelete::candidate::ObjectContent;

/// Checks the binding of a volume or a claim, and makes a StatefulSet depend on its claims.
pub(super) fn check_storage_rules(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    match subject.content.details() {
        Details::Volume(volume) => check_persistent_volume(preflight, subject, volume, findings),
        Details::Claim { volume, .. } => check_pvc(preflight, subject, volume, findings),
        Details::StatefulSet(templates) => {
            for prefix in pvc_key_prefixes(subject.registry_root, &subject.name, templates) {
                let keys =
                    preflight.index_by_key.range::<&[u8], _>(&&*prefix..).map(|(key, _)| *key);
                keys.take_while(|key| key.starts_with(&prefix))
                    .filter(|key| is_pvc_key_with_prefix(key, &prefix))
                    .for_each(|claim| preflight.require_dependency(claim, findings));
            }
        }
        _ => {}
    }
}

/// Blocks a volume that Kubernetes would reclaim, or whose replacement would break a live binding.
fn check_persistent_volume(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    volume: &Volume,
    findings: &mut RuleFindings,
) {
    if let Some(Details::Volume(live)) = subject.replaced_object.map(|live| live.content.details())
        && let Some(holder) = live.claim.as_ref().filter(|_| live.phase == "Bound")
        && volume.claim.as_ref().is_none_or(|claim| claim.uid != holder.uid)
    {
        let holder =
            describe_key(&subject.registry_root.reference_key(PERSISTENT_VOLUME_CLAIMS, holder));
        findings.block(ReasonCode::VolumeBinding, format!("the live volume is bound to {holder}"));
    }

    let mut problem = None;
    if let Some(claim) = &volume.claim {
        let key = subject.registry_root.reference_key(PERSISTENT_VOLUME_CLAIMS, claim);
        findings.bound_pv_or_pvc_write = preflight.find_write_index(&key);
        problem =
            pvc_binding_problem(preflight.content_after_writes(&key), claim, subject.name.name)
                .map(|problem| format!("its claim {} {problem}", describe_key(&key)));
        if problem.is_some() && preflight.has_verdict(&key, UndeleteVerdict::Blocked) {
            return findings.block_for_dependency(&key);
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
    } else if subject.replaced_object.is_none() {
        let text = format!("its reclaim policy is {policy}, so the disk may already be gone");
        findings.note(ReasonCode::VolumeReclaim, text);
    }
}

/// Returns the reason why `claim` does not keep the volume bound, or `None` if it does.
fn pvc_binding_problem(
    claim: Option<&ObjectContent>,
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

/// Blocks a claim whose replacement would change a live binding or whose volume is blocked. Warns
/// if the claim's volume is unusable.
fn check_pvc(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    volume_name: &str,
    findings: &mut RuleFindings,
) {
    if let Some(live) =
        subject.replaced_object.filter(|live| live.content.has_same_uid(subject.content))
        && let Details::Claim { volume: bound_volume, .. } = live.content.details()
        && !bound_volume.is_empty()
        && bound_volume != volume_name
    {
        let volume =
            describe_key(&subject.registry_root.key(PERSISTENT_VOLUMES, None, bound_volume));
        findings.block(ReasonCode::VolumeBinding, format!("the live claim is bound to {volume}"));
    }
    if volume_name.is_empty() {
        return;
    }

    let key = subject.registry_root.key(PERSISTENT_VOLUMES, None, volume_name);
    findings.bound_pv_or_pvc_write = preflight.find_write_index(&key);
    let Some(problem) = volume_problem(preflight.content_after_writes(&key), subject.content.uid())
    else {
        return;
    };
    if preflight.has_verdict(&key, UndeleteVerdict::Blocked) {
        return findings.block_for_dependency(&key);
    }
    findings.warn(ReasonCode::ClaimLost, format!("its volume {} {problem}", describe_key(&key)));
}

/// Returns the reason why a volume may be unusable for the claim with `claim_uid`, if any.
fn volume_problem(content: Option<&ObjectContent>, claim_uid: &str) -> Option<&'static str> {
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
