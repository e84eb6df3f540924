//! Preflight rules for custom resources and their CRDs.
//!
//! A single stored object that does not match its CRD makes every list request for its kind fail,
//! and cannot be deleted through the API server.

use etcdr_restore_engine::kubernetes::facts::{Definition, Details};
use etcdr_schemas::report::undelete::ReasonCode;

use super::{CheckedObject, RuleFindings, UndeletePreflight};
use crate::object_keys::describe_key;

/// Checks a CRD against the live CRD that it replaces, or a custom resource against its CRD.
pub(super) fn check_crd_rules(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    if let Details::Definition(restored) = subject.content.details() {
        if let Some(Details::Definition(live)) =
            subject.replaced_object.map(|live| live.content.details())
        {
            check_crd_replacement(restored, live, findings);
        }
        return;
    }

    // The kinds of aggregated API servers also have a group in their keys, but have no CRD.
    let Some(key) = subject.registry_root.crd_key(&subject.name) else { return };
    let Some(content) = preflight.content_after_writes(&key) else { return };
    if let Details::Definition(definition) = content.details() {
        check_custom_resource(subject, definition, findings);
    } else if content.is_undecodable() {
        findings.warn(ReasonCode::Unchecked, format!("{} cannot be decoded", describe_key(&key)));
    }
}

/// Blocks a custom resource whose version, kind or scope does not match its CRD.
fn check_custom_resource(
    subject: CheckedObject<'_>,
    definition: &Definition,
    findings: &mut RuleFindings,
) {
    let Some(facts) = &subject.content.decoded_fields else { return };
    let mut block = |problem: String| {
        let text = format!("{problem}, so every request to list this kind would fail");
        findings.block(ReasonCode::DefinitionMismatch, text);
    };

    if let Some((_, version)) = facts.api_version.split_once('/')
        && !definition.versions.iter().any(|defined| defined == version)
    {
        let versions = definition.versions.join(", ");
        block(format!("it is stored as {version}, but the CRD defines only {versions}"));
    }
    if !facts.kind.is_empty() && !definition.kind.is_empty() && facts.kind != definition.kind {
        block(format!("its kind is {}, but the CRD defines {}", facts.kind, definition.kind));
    }

    let other_scope = if subject.name.namespace.is_some() { "Cluster" } else { "Namespaced" };
    if definition.scope == other_scope {
        let text = format!("the scope of the CRD is now {other_scope}");
        findings.block(ReasonCode::DefinitionMismatch, text);
    }
}

/// Blocks a restored CRD that is incompatible with the objects stored under the live CRD.
fn check_crd_replacement(restored: &Definition, live: &Definition, findings: &mut RuleFindings) {
    let mut stored = live.stored_versions.iter();
    if let Some(version) = stored.find(|version| !restored.versions.contains(version)) {
        let text = format!("it lacks version {version}, in which live objects may be stored");
        findings.block(ReasonCode::DefinitionMismatch, text);
    }
    if (&restored.scope, &restored.kind) != (&live.scope, &live.kind) {
        findings
            .block(ReasonCode::DefinitionMismatch, "the live CRD has a different scope or kind");
    }
}
