//! Finds the start of the most recent deletion of the objects passed to `undelete`.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_restore_engine::kubernetes::{ObjectKey, PREFIXES, Selector};
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};

use super::grouping::group_removals;
use super::removals::{KeyRemoval, find_key_removals, is_routinely_deleted};
use super::{MAX_DELETION_HISTORY_CHANGES, split_history_at_restores};
use crate::Error;
use crate::archive::reading::finder::Finder;
use crate::archive::reading::key_history::{
    HistoryQuestion, KeyChangeFilter, filtered_key_history,
};

/// Reads the changes that [`start_of_last_deletion`] needs.
pub(crate) async fn read_object_lifecycle_history(
    finder: &Finder<'_>,
    selector: &Selector,
    since: DateTime<Utc>,
) -> Result<KeyHistoryReport, Error> {
    let spans_kinds = selector.is_whole_namespace()
        || PREFIXES.iter().any(|prefix| selector.matches(prefix.as_bytes()));
    let predicate: fn(&KeyChange) -> bool = if spans_kinds {
        |change| is_lifecycle_change(change) && !is_routinely_deleted(&change.key)
    } else {
        is_lifecycle_change
    };

    // The objects may have been deleted with their namespace.
    let mut selector = selector.clone();
    if let Some(name) = selector.namespace.clone().filter(|_| !selector.objects.is_empty()) {
        selector.keys.extend(PREFIXES.map(|prefix| format!("{prefix}namespaces/{name}").into()));
    }

    let query = HistoryQuestion { selector, since, to: None };
    filtered_key_history(
        finder,
        query,
        KeyChangeFilter { predicate, max_changes: MAX_DELETION_HISTORY_CHANGES },
    )
    .await
}

/// Returns `true` if a change creates or deletes an object, marks it for deletion, or modifies a
/// namespace.
fn is_lifecycle_change(change: &KeyChange) -> bool {
    let is_namespace =
        ObjectKey::parse(change.key.as_bytes()).is_some_and(|object| object.is_namespace());
    change.deleted || change.deleting || change.version == 1 || is_namespace
}

/// Returns, for each requested name that was deleted, the first change of its last deletion.
pub(crate) fn start_of_last_deletion<'h>(
    history: &'h KeyHistoryReport,
    names: &[Selector],
) -> Vec<&'h KeyChange> {
    let starts = |timeline| {
        let removals = find_key_removals(timeline);
        names.iter().filter_map(|name| last_deletion_start(&removals, name)).collect::<Vec<_>>()
    };
    split_history_at_restores(history)
        .map(starts)
        .find(|starts| !starts.is_empty())
        .unwrap_or_default()
}

/// Returns the deleted keys among `names` that were created after `start`, a change in `history`.
/// The recovery point before `start` does not have them.
pub(crate) fn deleted_keys_created_after<'h>(
    history: &'h KeyHistoryReport,
    start: &KeyChange,
    names: &[Selector],
) -> Vec<&'h str> {
    let since_start = split_history_at_restores(history)
        .find_map(|timeline| timeline.get(timeline.iter().position(|change| change == start)?..));
    let mut keys = created_and_deleted_keys(since_start.unwrap_or_default());
    keys.retain(|key| names.iter().any(|name| name.matches(key.as_bytes())));
    keys
}

/// Returns the keys whose first change creates them and whose last change deletes them.
fn created_and_deleted_keys(changes: &[KeyChange]) -> Vec<&str> {
    let mut ends = BTreeMap::new();
    for change in changes {
        ends.entry(change.key.as_str()).or_insert((change, change)).1 = change;
    }
    ends.retain(|_, (first, last)| first.version == 1 && last.deleted);
    ends.into_keys().collect()
}

/// Returns the first change of the last deletion that matches `name`.
fn last_deletion_start<'h>(removals: &[KeyRemoval<'h>], name: &Selector) -> Option<&'h KeyChange> {
    let mut matching: Vec<_> =
        removals.iter().filter(|removal| name.matches(removal.key().as_bytes())).copied().collect();
    let last = *matching.last()?;
    let ends_before = |namespace: &KeyRemoval<'_>, removal: &KeyRemoval<'_>| {
        namespace.final_change.is_some_and(|end| end.revision < removal.first_change.revision)
    };

    // A namespace is emptied before it is removed.
    let namespace = removals.iter().rfind(|removal| {
        removal.is_namespace()
            && removal.namespace() == last.namespace()
            && removal.first_change.revision <= last.first_change.revision
    });
    match namespace {
        Some(namespace) if name.namespace.is_some() && !ends_before(namespace, &last) => {
            return Some(namespace.first_change);
        }
        Some(namespace) if name.namespace.is_some() => {
            matching.retain(|removal| ends_before(namespace, removal));
        }
        _ => {}
    }

    if name.is_single() {
        Some(last.first_change)
    } else {
        group_removals(matching).pop().map(|last| last.first_change)
    }
}

#[cfg(test)]
mod tests {
    use etcdr_restore_engine::kubernetes::ObjectName;
    use etcdr_schemas::{ClusterId, Revision};

    use super::*;

    /// Builds changes from a script of `KEY:EVENT` words, one second and one revision apart,
    /// starting at 1. The events are `created`, `marked` and `deleted`. A lone `.` adds a
    /// one-minute pause.
    fn parse_changes(script: &str) -> Vec<KeyChange> {
        let mut changes = Vec::new();
        let mut seconds = 0;
        for word in script.split(' ') {
            seconds += if word == "." { 61 } else { 1 };
            let Some((name, event)) = word.split_once(':') else { continue };
            changes.push(KeyChange {
                cluster_id: ClusterId(1),
                revision: Revision(i64::try_from(changes.len()).unwrap() + 1),
                at: DateTime::from_timestamp(seconds, 0).unwrap(),
                late: false,
                key: match name {
                    "ns" => "/registry/namespaces/shop".to_owned(),
                    name => format!("/registry/configmaps/shop/{name}"),
                },
                deleted: event == "deleted",
                deleting: event == "marked",
                version: if event == "created" { 1 } else { 2 },
                size: 1,
                manager: None,
                lease: None,
            });
        }
        changes
    }

    #[test]
    fn last_deletion_starts_at_first_deletion_timestamp() {
        let cases = [
            ("cm/a", "a:created", None),
            ("cm/a", "a:created a:deleted b:deleted", Some(2)),
            ("cm/a", "a:marked . a:marked a:deleted", Some(1)),
            ("cm/a", "a:marked a:deleted a:created a:deleted", Some(4)),
            ("cm/a", "a:deleted a:created", Some(1)),
            ("cm/a", "ns:marked b:deleted a:deleted ns:deleted", Some(1)),
            ("cm/a", "a:deleted ns:marked ns:deleted", Some(1)),
            ("cm", "a:deleted . b:deleted c:deleted", Some(2)),
            ("", "a:deleted ns:marked . b:deleted ns:marked ns:deleted", Some(2)),
            ("", "ns:marked a:deleted", Some(1)),
            ("", "ns:marked a:deleted ns:deleted ns:created", Some(1)),
            ("", "ns:marked ns:deleted ns:created a:deleted b:deleted", Some(4)),
        ];
        for (object, script, expected) in cases {
            let name = Selector {
                objects: Vec::from_iter(ObjectName::parse(object)),
                namespace: Some("shop".to_owned()),
                ..Selector::default()
            };
            let changes = parse_changes(script);
            let start = last_deletion_start(&find_key_removals(&changes), &name)
                .map(|start| start.revision.0);
            assert_eq!(start, expected, "{object}: {script}");
        }
    }

    #[test]
    fn only_keys_that_are_new_and_gone_again_are_missing_from_an_earlier_point() {
        let cases = [
            ("a:deleted b:created b:deleted ns:deleted", "b"),
            ("a:deleted b:created c:created c:marked c:deleted b:deleted", "b c"),
            ("a:deleted b:created b:deleted b:created b:deleted", "b"),
            ("a:deleted b:created", ""),
            ("a:deleted b:created b:deleted b:created", ""),
            ("a:deleted a:created a:deleted", ""),
            ("a:marked b:deleted a:deleted", ""),
        ];
        for (script, expected) in cases {
            let keys = created_and_deleted_keys(&parse_changes(script)).join(" ");
            assert_eq!(keys.replace("/registry/configmaps/shop/", ""), expected, "{script}");
        }
    }
}
