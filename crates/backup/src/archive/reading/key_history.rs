//! Lists the archived changes of a key or key prefix, so that an operator can find the exact time
//! and revision of a change, such as the deletion of a namespace.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_restore_engine::kubernetes::{LabelSelector, Role, Selector};
use etcdr_schemas::escape::key_text;
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};
use etcdr_setup::support::at_rest::EncryptionConfig;

use super::changes::{ChangeQuery, ScannedChange, scan_changes};
use super::finder::Finder;
use crate::Error;

/// The maximum number of changes in a report. The newest changes are kept.
const MAX_REPORTED_CHANGES: usize = 10_000;

/// The length at which keys are truncated in a report.
const MAX_REPORTED_KEY_BYTES: usize = 2048;

/// A query for the changes of selected keys or objects within a period.
#[derive(Debug, Clone)]
pub struct HistoryQuestion {
    /// The keys or objects to report.
    pub selector: Selector,
    /// The start of the period. Changes that were received earlier are excluded.
    pub since: DateTime<Utc>,
    /// The end of the period, or `None` for no limit. Changes that were received later are
    /// excluded.
    pub to: Option<DateTime<Utc>>,
    /// Whether to exclude leases, events and similar keys, which make up most changes in a cluster.
    pub hides_noise: bool,
}

/// The keys that have the selected labels. A deletion has no labels, so they must be known before.
#[derive(Debug, Clone, Default)]
pub struct LabeledKeys {
    /// The time of the snapshot that the keys were read from, if there is one.
    pub(crate) at: Option<DateTime<Utc>>,
    pub(crate) keys: HashSet<Vec<u8>>,
}

impl LabeledKeys {
    /// Applies a change. Returns `true` if its key may have the labels before or after it.
    fn update(&mut self, selector: &LabelSelector, change: &ScannedChange) -> bool {
        let metadata = change.metadata.as_ref();
        let has_labels = metadata.is_some_and(|written| selector.matches(written) != Some(false));
        if has_labels {
            self.keys.insert(change.key.clone());
        }
        has_labels || self.keys.remove(&change.key)
    }
}

/// Reads the changes of the selected keys from the archive. `labeled` matters only if the selector
/// has labels.
///
/// # Errors
/// Fails if the storage backend is unavailable or no decryption key matches a segment. Corrupt
/// segments are listed in the report instead.
pub async fn key_history(
    finder: &Finder<'_>,
    question: HistoryQuestion,
    mut labeled: LabeledKeys,
) -> Result<KeyHistoryReport, Error> {
    let HistoryQuestion { selector, since, to, hides_noise } = question;
    let labels = selector.labels.clone();
    let key = selector.to_string();
    let query = ChangeQuery {
        selects: Arc::new(move |key| {
            selector.matches(key) && !(hides_noise && Role::of(key).is_noise())
        }),
        since: labeled.at.map_or(since, |at| at.min(since)),
        to,
        encryption: EncryptionConfig::default(),
        loads_values: false,
    };

    let mut changes = VecDeque::new();
    let mut cut = false;
    let period = scan_changes(finder, query, |change| {
        let has_labels = labels.as_ref().is_none_or(|labels| labeled.update(labels, &change));
        if !has_labels || change.id.at < since {
            return;
        }
        changes.push_back(to_key_change(change));
        if changes.len() > MAX_REPORTED_CHANGES {
            changes.pop_front();
            cut = true;
        }
    })
    .await?;

    Ok(KeyHistoryReport {
        cluster: finder.cluster.clone(),
        key,
        to,
        damaged: period.damaged,
        since: period.since.max(since),
        until: period.until,
        changes: changes.into(),
        cut,
        missing: period.gaps.missing,
        restored: period.gaps.restored,
        newest: period.newest,
    })
}

fn to_key_change(change: ScannedChange) -> KeyChange {
    KeyChange {
        cluster_id: change.id.timeline.cluster_id,
        revision: change.id.revision,
        at: change.id.at,
        late: change.is_late,
        key: match change.key.split_at_checked(MAX_REPORTED_KEY_BYTES) {
            Some((start, [_, ..])) => key_text(start) + "…",
            _ => key_text(&change.key),
        },
        deleted: change.is_deletion,
        deleting: change.metadata.is_some_and(|metadata| metadata.is_being_deleted()),
        manager: change.writer,
        version: change.version,
        size: change.value_size,
        lease: if change.lease == 0 { None } else { Some(format!("{:x}", change.lease)) },
    }
}
