//! What has happened to a key, or to all keys that begin alike: who is asked at 3 am when a
//! namespace is gone wants the second and the revision.

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::OpenSegment;
use etcdr_restore_engine::kubernetes::{Metadata, ObjectKey, Selector};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::segment::{Decoder, blocks_of};
use etcdr_schemas::escape::key_text;
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};
use etcdr_schemas::{ClusterId, Diagnose as _, ExitCode, Revision};
use futures_util::{StreamExt as _, stream};
use tokio::task::spawn_blocking;

use super::finder::Finder;
use super::gaps::Gaps;
use super::survey::{SurveyedHistory, SurveyedSegment, survey};
use super::timelines::is_same_lineage;
use crate::Error;
use crate::setup::trust::known::Times;

/// Most changes that are reported: the newest ones.
const MOST: usize = 10_000;

/// Segments that are read at once.
const AT_ONCE: usize = 8;

/// Most damaged segments that are named.
const MOST_DAMAGED: usize = 20;

/// Bytes of a key that are reported.
const MAX_KEY: usize = 2048;

/// A write that only removes fields leaves no time in `managedFields`. A manager whose time is so
/// much older than the change has made an earlier one.
const SAME_WRITE: TimeDelta = TimeDelta::seconds(30);

/// Which changes of the selected keys are reported.
#[derive(Clone, Copy)]
pub(super) struct Filter {
    pub(super) keeps: fn(&KeyChange) -> bool,
    /// Beyond this number, the oldest changes are dropped.
    pub(super) max_changes: usize,
}

/// Which keys or objects, and in which period.
#[derive(Debug, Clone)]
pub struct HistoryQuestion {
    /// The keys.
    pub selector: Selector,
    /// Changes that were received before are left out.
    pub since: DateTime<Utc>,
    /// Changes that were received later are left out.
    pub to: Option<DateTime<Utc>>,
}

impl HistoryQuestion {
    fn overlaps(&self, from: DateTime<Utc>, to: DateTime<Utc>) -> bool {
        to >= self.since && self.to.is_none_or(|end| from <= end)
    }

    /// The segments of the period, each with the revision after which its changes are new.
    fn segments<'h>(
        &self,
        histories: &'h [SurveyedHistory],
    ) -> Vec<(&'h SurveyedSegment, Revision)> {
        let mut wanted = Vec::new();
        let mut previous = None;
        for history in histories {
            // Of segments or histories that overlap, the later ones begin where those before end.
            let mut last = history.record.base.revision();
            if let Some((record, reached)) = previous
                && is_same_lineage(record, &history.record)
            {
                last = last.max(reached);
            }
            for one in &history.segments {
                let Ok(head) = &one.head else {
                    // It is read for what is wrong with it.
                    wanted.push((one, last));
                    continue;
                };
                if head.last > last && self.overlaps(head.from, head.to) {
                    wanted.push((one, last));
                    last = head.last;
                }
            }
            previous = Some((&history.record, last.min(history.agreed_until)));
        }
        wanted
    }

    /// The changes of a segment after a revision. Of its blocks, those are unpacked that have such
    /// keys.
    fn changes(
        &self,
        cluster_id: ClusterId,
        segment: &OpenSegment,
        after: Revision,
        filter: Filter,
    ) -> Result<Vec<KeyChange>, Error> {
        let (mut block, mut times, mut wanted) = (Vec::new(), Times::default(), None);
        // What tells of the rows comes after them.
        let mut rows = segment.blocks();
        while let Some(number) = rows.checked_sub(1) {
            segment.unpack(number, &mut block)?;
            if block.first() == Some(&b'R') {
                break;
            }
            rows = number;
            wanted = wanted.or(blocks_of(&block, &|key| self.selector.fits(key))?);
            times.read(&block)?;
        }
        let all = (0..rows as u64)
            .filter(|number| wanted.as_ref().is_none_or(|wanted| wanted.contains(number)));
        let mut found = Vec::new();
        for number in all {
            segment.unpack(usize::try_from(number).unwrap_or(usize::MAX), &mut block)?;
            let mut take = |at: RowKey, message: &[u8]| {
                let row = KeyValue::parse(message)
                    .filter(|row| at.main > after && self.selector.fits(row.key));
                let change = row.map(|row| change(cluster_id, at, &row, &times));
                let change = change.filter(filter.keeps);
                found.extend(change.filter(|change| self.overlaps(change.at, change.at)));
                Ok(())
            };
            Decoder::of_one_block().block(&block, &mut take)?;
            // One more than is reported shows that there were more.
            found.drain(..found.len().saturating_sub(filter.max_changes + 1));
        }
        Ok(found)
    }
}

/// Reads the changes of keys from the archive, a few segments in memory at a time.
///
/// # Errors
/// When the store does not answer, or no key opens a segment. Damage is in the report.
pub async fn key_history(
    finder: &Finder<'_>,
    question: HistoryQuestion,
) -> Result<KeyHistoryReport, Error> {
    filtered_history(finder, question, Filter { keeps: |_| true, max_changes: MOST }).await
}

/// Like [`key_history()`], without leases and events, which are most changes in a cluster.
///
/// # Errors
/// Those of [`key_history()`].
pub async fn key_history_without_noise(
    finder: &Finder<'_>,
    question: HistoryQuestion,
) -> Result<KeyHistoryReport, Error> {
    let keeps = |change: &KeyChange| {
        !ObjectKey::parse(change.key.as_bytes()).is_some_and(|object| {
            let noise = ["events", "leases", "masterleases", "peerserverleases"];
            object.group.is_none() && noise.contains(&object.resource)
        })
    };
    filtered_history(finder, question, Filter { keeps, max_changes: MOST }).await
}

pub(super) async fn filtered_history(
    finder: &Finder<'_>,
    question: HistoryQuestion,
    filter: Filter,
) -> Result<KeyHistoryReport, Error> {
    let Finder { repository, cluster, identities, .. } = *finder;
    let question = Arc::new(question);
    let histories = survey(repository, cluster).await?;
    let Gaps { missing, restored } = Gaps::of_changes(&histories, question.since);
    // What was never archived was not searched.
    let begun = histories.first().and_then(|first| Some(first.parts().first()?.from));
    let since = begun.map_or(question.since, |begun| begun.max(question.since));
    let newest = histories.last().and_then(|last| last.parts().pop());
    let until = newest.map(|part| part.until.unwrap_or(part.to).max(part.to));
    let mut read = stream::iter(question.segments(&histories))
        .map(|(one, after)| {
            let question = Arc::clone(&question);
            let found = async move {
                let (head, segment) = repository.open_segment(&one.listed, identities).await?;
                let cluster_id = head.history.cluster_id;
                spawn_blocking(move || question.changes(cluster_id, &segment, after, filter))
                    .await?
            };
            async move { (one, found.await) }
        })
        .buffered(AT_ONCE);
    let (mut changes, mut damaged, mut cut) = (Vec::new(), Vec::new(), false);
    while let Some((segment, found)) = read.next().await {
        match found {
            Err(error) if error.exit_code() == ExitCode::Damaged => {
                let which = segment
                    .head
                    .as_ref()
                    .map(|it| format!(" from @r{} to @r{}", it.first, it.last));
                damaged.push(format!(
                    "cannot read archived changes{}: {error}",
                    which.unwrap_or_default()
                ));
                damaged.truncate(MOST_DAMAGED);
            }
            found => changes.extend(found?),
        }
        if changes.len() > filter.max_changes {
            changes.drain(..changes.len() - filter.max_changes);
            cut = true;
        }
    }
    Ok(KeyHistoryReport {
        cluster: cluster.clone(),
        key: question.selector.to_string(),
        to: question.to,
        damaged,
        since,
        until,
        changes,
        cut,
        missing,
        restored,
        newest: histories.last().map(|history| history.record.history.cluster_id),
    })
}

fn change(cluster_id: ClusterId, at: RowKey, row: &KeyValue<'_>, times: &Times) -> KeyChange {
    let received = times.change(at.main);
    let (time, late) = received.map(|received| (received.at, received.late)).unwrap_or_default();
    let metadata = Metadata::of(row.value);
    // Kubernetes does not note who deletes.
    let manager = metadata.last_manager().filter(|_| !metadata.is_being_deleted());
    KeyChange {
        cluster_id,
        revision: at.main,
        at: time,
        late,
        key: match row.key.split_at_checked(MAX_KEY) {
            Some((head, [_, ..])) => key_text(head) + "…",
            _ => key_text(row.key),
        },
        deleted: at.tombstone,
        deleting: metadata.is_being_deleted(),
        manager: manager
            .filter(|(_, wrote)| late || time - *wrote < SAME_WRITE)
            .map(|(name, _)| name),
        version: row.version,
        size: row.value.len() as u64,
        lease: (row.lease != 0).then(|| format!("{:x}", row.lease)),
    }
}
