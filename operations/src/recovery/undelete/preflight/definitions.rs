//! The rules for custom resources and their CRDs. One stored object that does not match its CRD
//! fails every list of its kind, and cannot be deleted through the API server.

use etcdr_restore_engine::kubernetes::facts::{Definition, Details};
use etcdr_schemas::report::undelete::ReasonCode;

use super::{Findings, Preflight, Subject};
use crate::recovery::undelete::keys::describe;

pub(super) fn check(preflight: &Preflight<'_>, subject: Subject<'_>, findings: &mut Findings) {
    if let Details::Definition(restored) = subject.content.details() {
        if let Some(Details::Definition(live)) = subject.replaced.map(|it| it.content.details()) {
            check_replacement(restored, live, findings);
        }
        return;
    }

    // Aggregated kinds have a group in their keys too, but no CRD.
    let Some(key) = subject.root.definition(&subject.name) else { return };
    let Some(content) = preflight.future_content(&key) else { return };
    if let Details::Definition(definition) = content.details() {
        check_resource(subject, definition, findings);
    } else if content.is_opaque {
        findings.warn(ReasonCode::Unchecked, format!("{} cannot be decoded", describe(&key)));
    }
}

fn check_resource(subject: Subject<'_>, definition: &Definition, findings: &mut Findings) {
    let Some(facts) = &subject.content.facts else { return };
    let mut block = |problem: String| {
        let text = format!("{problem}, so every request to list this kind would fail");
        findings.block(ReasonCode::DefinitionMismatch, text);
    };

    if let Some((_, version)) = facts.api_version.split_once('/')
        && !definition.versions.iter().any(|known| known == version)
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

fn check_replacement(restored: &Definition, live: &Definition, findings: &mut Findings) {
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
