//! Compares each snapshot's recipients with the expected recipients. Performs no I/O.
//!
//! Recipients only change through deliberate action. A snapshot whose recipients differ from those
//! of earlier snapshots is therefore reported, unless the new list is trusted. The earlier
//! snapshots are not reported, regardless of what `etcdr.json` currently contains.

use std::collections::{BTreeMap, BTreeSet};

use chrono::TimeDelta;
use etcdr_repository::layout;
use etcdr_schemas::ClusterName;
use etcdr_schemas::report::{AuditReader, Finding};
use etcdr_setup::trust::TrustedRecipients;

use super::kinds;
use super::manifest_facts::{AuditedManifest, ManifestDetails};

/// The maximum number of distinct recipients that are counted.
const MAX_COUNTED_RECIPIENTS: usize = 100;

/// Counts the snapshots that each recipient can decrypt. `listed` contains the recipients in
/// `etcdr.json`, which are considered current if there is no trusted list.
pub(super) fn count_snapshots_by_recipient(
    facts: &[AuditedManifest],
    trusted: &TrustedRecipients,
    listed: &[String],
) -> Vec<AuditReader> {
    let current = trusted.lists.first().map_or(listed, Vec::as_slice);
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for recipient in
        facts.iter().filter_map(AuditedManifest::details).flat_map(|details| &details.recipients)
    {
        if counts.len() < MAX_COUNTED_RECIPIENTS || counts.contains_key(recipient.as_ref()) {
            *counts.entry(recipient).or_default() += 1;
        }
    }

    let to_row = |(recipient, snapshots): (&str, u64)| AuditReader {
        recipient: recipient.to_owned(),
        current: current.iter().any(|other| other == recipient),
        snapshots,
    };
    counts.into_iter().map(to_row).collect()
}

/// Returns the findings about unexpected recipients. `listed` contains the recipients in
/// `etcdr.json`.
pub(super) fn recipient_findings(
    cluster: &ClusterName,
    facts: &[AuditedManifest],
    trusted: &TrustedRecipients,
    listed: &[String],
) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(distrust) = &trusted.distrust {
        findings.push(kinds::REPOSITORY_CHANGED.at(layout::REPOSITORY, distrust.clone()));
    }

    let snapshots = manifests_in_storage_order(facts);
    // Without a trusted list, the oldest snapshot defines the expected recipients.
    let oldest = snapshots.first().map(|(_, details)| to_set(&details.recipients));
    let expected_sets: Vec<_> = match trusted.lists.as_slice() {
        [] => oldest.into_iter().collect(),
        lists => lists.iter().map(|list| list.iter().map(String::as_str).collect()).collect(),
    };
    // The initial recipients are also accepted if they have since been replaced. The first
    // snapshots did not change the recipients, so they are not reported.
    let newest = snapshots.last().map(|(_, details)| to_set(&details.recipients));
    let initial = snapshots.first().map(|(_, details)| to_set(&details.recipients));

    let mut is_expected = true;
    let mut previous = None;
    for (fact, details) in &snapshots {
        let actual = to_set(&details.recipients);
        if previous.as_ref() != Some(&actual) {
            let is_first = initial.as_ref() == Some(&actual) && previous.is_none();
            is_expected =
                expected_sets.contains(&actual) || (is_first && newest.as_ref() != Some(&actual));
        }
        if !is_expected {
            let place = layout::manifest(cluster, &fact.id).to_string();
            findings.push(recipient_mismatch_finding(
                &actual,
                expected_sets.first(),
                &details.data_object_key,
                place,
            ));
        }
        previous = Some(actual);
    }

    if let Some(newest) =
        newest.filter(|newest| trusted.lists.is_empty() && *newest != to_set(listed))
    {
        let message = format!(
            "the recipients are {}, but the latest snapshot is encrypted to {}",
            format_recipients(&to_set(listed)),
            format_recipients(&newest)
        );
        findings.push(kinds::REPOSITORY_CHANGED.at(layout::REPOSITORY, message));
    }
    findings
}

/// Returns the usable snapshots in the order in which they were stored. The ID of an imported
/// snapshot contains the time of its data, so its storage time is used instead. Either time may be
/// cut to whole seconds, so the manifest's own times decide within a second.
fn manifests_in_storage_order(
    facts: &[AuditedManifest],
) -> Vec<(&AuditedManifest, &ManifestDetails)> {
    let mut snapshots: Vec<_> =
        facts.iter().filter_map(|fact| Some((fact, fact.details()?))).collect();
    snapshots.sort_by_key(|(fact, details)| {
        let (listed, recorded) = match fact.stored_at {
            Some(stored_at) if !details.is_taken_by_etcdr => (stored_at, details.saving.end),
            _ => (fact.id.time(), details.saving.start),
        };
        let is_close = (TimeDelta::zero()..TimeDelta::seconds(1)).contains(&(recorded - listed));
        (if is_close { recorded } else { listed }, fact.id)
    });
    snapshots
}

fn to_set<S: AsRef<str>>(list: &[S]) -> BTreeSet<&str> {
    list.iter().map(AsRef::as_ref).collect()
}

/// Formats up to five recipients for a message, truncated to 400 characters.
fn format_recipients(recipients: &BTreeSet<&str>) -> String {
    if recipients.is_empty() {
        "(none)".to_owned()
    } else {
        let shown: Vec<&str> = recipients.iter().copied().take(5).collect();
        shown.join(", ").chars().take(400).collect()
    }
}

/// Returns the finding for a snapshot that is unencrypted or has unexpected recipients.
fn recipient_mismatch_finding(
    actual: &BTreeSet<&str>,
    expected: Option<&BTreeSet<&str>>,
    image: &str,
    place: String,
) -> Finding {
    let empty = BTreeSet::new();
    let expected = expected.unwrap_or(&empty);
    if actual.is_empty() {
        let message = format!(
            "{image} is not encrypted, but should be encrypted to {}",
            format_recipients(expected)
        );
        return kinds::IMAGE_PLAIN.at(place, message);
    }

    let describe_difference = |prefix: &str, left: &BTreeSet<&str>, right: &BTreeSet<&str>| {
        let difference: BTreeSet<&str> = left.difference(right).copied().collect();
        (!difference.is_empty()).then(|| format!("{prefix} {}", format_recipients(&difference)))
    };
    let unexpected =
        describe_difference("the snapshot is unexpectedly encrypted to", actual, expected);
    let missing = describe_difference("the snapshot is not encrypted to", expected, actual);
    let parts: Vec<String> = unexpected.into_iter().chain(missing).collect();
    kinds::IMAGE_RECIPIENTS.at(place, parts.join("; "))
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use etcdr_schemas::{Revision, SnapshotId};

    use super::super::manifest_facts::ManifestState;
    use super::*;

    fn letters(text: &str) -> Vec<String> {
        text.chars().map(String::from).collect()
    }

    /// Builds snapshots from a list of words, oldest first. Each letter is a recipient, and `-` is
    /// an unencrypted snapshot.
    fn facts(snapshots: &str) -> Vec<AuditedManifest> {
        let words = snapshots.split_whitespace().enumerate();
        let mut facts: Vec<_> = words
            .map(|(n, word)| {
                let time =
                    DateTime::from_timestamp(1_700_000_000 + i64::try_from(n).unwrap(), 0).unwrap();
                let recipients =
                    letters(word.trim_matches('-')).into_iter().map(Into::into).collect();
                let details = ManifestDetails {
                    data_object_key: "x".into(),
                    stored_size: 1,
                    plain_size: 1,
                    chunk_list_size: None,
                    previous_manifest_sha256: None,
                    replaced_snapshot: None,
                    state: None,
                    repository_id: None,
                    is_taken_by_etcdr: true,
                    taken_at: None,
                    saving: std::ops::Range::default(),
                    is_suspect: false,
                    revision: Revision(1),
                    cluster_id: None,
                    recipients,
                };
                AuditedManifest {
                    id: SnapshotId::new(time, Revision(1), u32::try_from(n).unwrap()),
                    state: ManifestState::Usable(details),
                    sha256: None,
                    stored_at: None,
                }
            })
            .collect();
        facts.reverse();
        facts
    }

    #[test]
    fn snapshots_from_one_second_are_compared_in_the_order_of_their_saves() {
        // Each case has two snapshots, older first, as the nonce, the millisecond in the manifest
        // and, for an import, the millisecond at which the storage backend lists it.
        let cases = [
            ("random nonces", [(9, 100, None), (1, 600, None)]),
            ("save after an import", [(9, 100, Some(100)), (1, 600, None)]),
            ("import listed in whole seconds", [(9, 100, None), (1, 600, Some(0))]),
            ("imports listed in whole seconds", [(9, 100, Some(0)), (1, 600, Some(0))]),
            ("import from a clock that is ahead", [(9, 5000, Some(100)), (1, 600, None)]),
            ("import from a clock that is behind", [(9, 100, None), (1, -5000, Some(600))]),
        ];
        let time = |ms: i64| DateTime::from_timestamp_millis(1_700_000_000_000 + ms).unwrap();
        for (name, snapshots) in cases {
            let mut facts = facts("a ax");
            for (fact, (nonce, recorded, listed)) in facts.iter_mut().rev().zip(snapshots) {
                let ManifestState::Usable(details) = &mut fact.state else { unreachable!() };
                details.saving = time(recorded)..time(recorded);
                details.is_taken_by_etcdr = listed.is_none();
                fact.id = SnapshotId::new(time(0), Revision(1), nonce);
                fact.stored_at = listed.map(time);
            }

            let cluster = ClusterName::default();
            let trusted = TrustedRecipients { lists: Vec::new(), distrust: None };
            let findings = recipient_findings(&cluster, &facts, &trusted, &letters("ax"));
            let places: Vec<_> = findings.into_iter().map(|finding| finding.place).collect();
            assert_eq!(places, [layout::manifest(&cluster, &facts[0].id).to_string()], "{name}");
        }
    }

    #[test]
    fn recipient_change_is_reported_from_the_first_changed_snapshot() {
        // Each case has the snapshots (oldest first), the trusted lists (current first), the
        // recipients in etcdr.json, and the expected locations of the findings.
        let cases = [
            ("a a a", "", "a", ""),
            ("a a ax", "", "ax", "2"),
            ("a a ax ax", "", "ax", "2 3"),
            ("a a ax a", "", "a", "2"),
            ("a a", "", "ax", "json"),
            ("a a -", "", "", "2"),
            ("a a a", "a", "ax", ""),
            ("a a ax", "a", "ax", "2"),
            ("a a -", "a", "", "2"),
            ("- a a", "a", "a", ""),
            ("- - -", "a", "a", "0 1 2"),
            ("ax ax", "a", "ax", "0 1"),
            ("a a b b", "b", "b", ""),
            ("a b b c", "c b", "c", ""),
            ("a b b c", "c", "c", "1 2"),
            ("ab ba", "ba", "ab", ""),
            ("", "a", "a", ""),
            ("", "", "a", ""),
        ];
        for (snapshots, trusted, listed, expected) in cases {
            let lists = trusted.split_whitespace().map(letters).collect();
            let trusted = TrustedRecipients { lists, distrust: None };
            let facts = facts(snapshots);
            let reported =
                recipient_findings(&ClusterName::default(), &facts, &trusted, &letters(listed));

            let mut places: Vec<String> = reported
                .iter()
                .map(|finding| {
                    let index = facts
                        .iter()
                        .rev()
                        .position(|fact| finding.place.contains(&fact.id.to_string()));
                    index.map_or("json".to_owned(), |index| index.to_string())
                })
                .collect();
            places.sort();
            assert_eq!(places.join(" "), expected, "{snapshots} ({listed})");
        }

        let distrust =
            TrustedRecipients { lists: vec![letters("a")], distrust: Some("x".to_owned()) };
        let reported =
            recipient_findings(&ClusterName::default(), &facts("a"), &distrust, &letters("ax"));
        assert_eq!(reported.len(), 1);
        assert_eq!(reported[0].code, kinds::REPOSITORY_CHANGED.code);
    }
}
