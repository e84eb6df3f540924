//! Who can open the images, against who should. Pure.
//!
//! Recipients change by themselves only with somebody's will: a snapshot whose recipients are not
//! those of the ones before it is named, unless the list is trusted. The ones before it are sound,
//! whatever `etcdr.json` says by now.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_repository::layout;
use etcdr_schemas::ClusterName;
use etcdr_schemas::report::{AuditReader, Finding};

use super::kinds;
use super::manifest_facts::{Details, ManifestFacts};
use crate::setup::trust::TrustedRecipients;

/// Most recipients that are counted.
const MOST: usize = 100;

/// Who can open how many snapshots. `listed` is what `etcdr.json` says, for where no list is
/// trusted.
pub(super) fn uses(
    facts: &[ManifestFacts],
    trusted: &TrustedRecipients,
    listed: &[String],
) -> Vec<AuditReader> {
    let current = trusted.lists.first().map_or(listed, Vec::as_slice);
    let mut counts: BTreeMap<&str, u64> = BTreeMap::new();
    for reader in facts.iter().filter_map(ManifestFacts::details).flat_map(|one| &one.readers) {
        if counts.len() < MOST || counts.contains_key(reader.as_ref()) {
            *counts.entry(reader).or_default() += 1;
        }
    }
    let reader = |(recipient, snapshots): (&str, u64)| AuditReader {
        recipient: recipient.to_owned(),
        current: current.iter().any(|one| one == recipient),
        snapshots,
    };
    counts.into_iter().map(reader).collect()
}

/// Findings about recipients. `listed` is what `etcdr.json` says.
pub(super) fn findings(
    cluster: &ClusterName,
    facts: &[ManifestFacts],
    trusted: &TrustedRecipients,
    listed: &[String],
) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(distrust) = &trusted.distrust {
        found.push(kinds::REPOSITORY_CHANGED.at(layout::REPOSITORY, distrust.clone()));
    }
    let line = line(facts);
    // Without a list that is trusted, the oldest snapshot says how it was.
    let first = line.first().map(|(_, details)| set(&details.readers));
    let known: Vec<_> = match trusted.lists.as_slice() {
        [] => first.into_iter().collect(),
        lists => lists.iter().map(|list| list.iter().map(String::as_str).collect()).collect(),
    };
    // A list that was replaced since, and was the first: nothing changed with its snapshots.
    let last = line.last().map(|(_, details)| set(&details.readers));
    let began = line.first().map(|(_, details)| set(&details.readers));
    let mut fine = true;
    let mut before = None;
    for (fact, details) in &line {
        let own = set(&details.readers);
        if before.as_ref() != Some(&own) {
            let is_first = began.as_ref() == Some(&own) && before.is_none();
            fine = known.contains(&own) || (is_first && last.as_ref() != Some(&own));
        }
        if !fine {
            let place = layout::manifest(cluster, &fact.id).to_string();
            found.push(differing(&own, known.first(), &details.image, place));
        }
        before = Some(own);
    }
    if let Some(last) = last.filter(|last| trusted.lists.is_empty() && *last != set(listed)) {
        let message = format!(
            "the recipients are {}, but the latest snapshot is encrypted to {}",
            names(&set(listed)),
            names(&last)
        );
        found.push(kinds::REPOSITORY_CHANGED.at(layout::REPOSITORY, message));
    }
    found
}

/// Usable snapshots in the order in which they were stored. A file that is imported has the time of
/// its data in its id.
fn line(facts: &[ManifestFacts]) -> Vec<(&ManifestFacts, &Details)> {
    let mut line: Vec<_> = facts.iter().filter_map(|fact| Some((fact, fact.details()?))).collect();
    line.sort_by_key(|(fact, details)| {
        let stored = fact.stored_at.filter(|_| !details.captured);
        (stored.unwrap_or(fact.id.time()), fact.id)
    });
    line
}

fn set<S: AsRef<str>>(list: &[S]) -> BTreeSet<&str> {
    list.iter().map(AsRef::as_ref).collect()
}

fn names(set: &BTreeSet<&str>) -> String {
    if set.is_empty() {
        "(none)".to_owned()
    } else {
        let some: Vec<&str> = set.iter().copied().take(5).collect();
        some.join(", ").chars().take(400).collect()
    }
}

fn differing(
    own: &BTreeSet<&str>,
    expected: Option<&BTreeSet<&str>>,
    image: &str,
    place: String,
) -> Finding {
    let empty = BTreeSet::new();
    let expected = expected.unwrap_or(&empty);
    if own.is_empty() {
        let message =
            format!("{image} is not encrypted, but should be encrypted to {}", names(expected));
        return kinds::IMAGE_PLAIN.at(place, message);
    }
    let part = |what: &str, left: &BTreeSet<&str>, right: &BTreeSet<&str>| {
        let some: BTreeSet<&str> = left.difference(right).copied().collect();
        (!some.is_empty()).then(|| format!("{what} {}", names(&some)))
    };
    let more = part("the snapshot is unexpectedly encrypted to", own, expected);
    let missing = part("the snapshot is not encrypted to", expected, own);
    let parts: Vec<String> = more.into_iter().chain(missing).collect();
    kinds::IMAGE_RECIPIENTS.at(place, parts.join("; "))
}

#[cfg(test)]
mod tests {
    use chrono::DateTime;
    use etcdr_schemas::{Revision, SnapshotId};

    use super::super::manifest_facts::Usability;
    use super::*;

    fn letters(text: &str) -> Vec<String> {
        text.chars().map(String::from).collect()
    }

    /// Snapshots by their recipients, the oldest first; `-` is not encrypted.
    fn facts(line: &str) -> Vec<ManifestFacts> {
        let words = line.split_whitespace().enumerate();
        let mut facts: Vec<_> = words
            .map(|(n, word)| {
                let time =
                    DateTime::from_timestamp(1_700_000_000 + i64::try_from(n).unwrap(), 0).unwrap();
                let readers = letters(word.trim_matches('-')).into_iter().map(Into::into).collect();
                let details = Details {
                    image: "x".into(),
                    stored_size: 1,
                    pieces: None,
                    previous: None,
                    replaces: None,
                    repository_id: None,
                    captured: true,
                    taken_at: None,
                    suspect: false,
                    revision: Revision(1),
                    cluster_id: None,
                    readers,
                };
                ManifestFacts {
                    id: SnapshotId::new(time, Revision(1), u32::try_from(n).unwrap()),
                    usability: Usability::Usable(details),
                    sha256: None,
                    stored_at: None,
                }
            })
            .collect();
        facts.reverse();
        facts
    }

    #[test]
    fn the_snapshot_that_changed_is_named_and_not_those_before_it() {
        // Snapshots, oldest first; trusted lists, the current first; what etcdr.json says; places.
        let rows = [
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
        for (line, trusted, listed, expected) in rows {
            let lists = trusted.split_whitespace().map(letters).collect();
            let trusted = TrustedRecipients { lists, distrust: None };
            let facts = facts(line);
            let found = findings(&ClusterName::default(), &facts, &trusted, &letters(listed));
            let mut places: Vec<String> = found
                .iter()
                .map(|one| {
                    let at = facts.iter().rev().position(|f| one.place.contains(&f.id.to_string()));
                    at.map_or("json".to_owned(), |at| at.to_string())
                })
                .collect();
            places.sort();
            assert_eq!(places.join(" "), expected, "{line} ({listed})");
        }
        let distrust =
            TrustedRecipients { lists: vec![letters("a")], distrust: Some("x".to_owned()) };
        let found = findings(&ClusterName::default(), &facts("a"), &distrust, &letters("ax"));
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].code, kinds::REPOSITORY_CHANGED.code);
    }
}
