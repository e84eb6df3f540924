//! Previews the effect of a restore by comparing its source with the latest recovery point.

use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_operations::archive::FoundPoint;
use etcdr_operations::lookup::{Locate, Reference, Source};
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::kubernetes::PLAIN_KEYS;
use etcdr_restore_engine::plan::Selection;
use etcdr_schemas::report::{Comparison, KindChanges};
use etcdr_schemas::{NoticeKind, Revision, SnapshotId, escape};

use crate::failure::{Failure, FailureContext as _, Result};
use crate::options::Global;
use crate::resolve::{self, PointFlags, RecoveryPointLookup};
use crate::{output, scratch};

/// The timeout for opening the repository. It is short because a user who restores from a file may
/// have lost the storage backend.
const REPOSITORY_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of rows in the table of changes.
const MAX_CHANGE_TABLE_ROWS: usize = 20;

/// Compares the selected keys of `source`, a snapshot name or a file, with the latest recovery
/// point.
///
/// Returns `None` if no repository is configured or the comparison fails. A failure is printed as a
/// note, and never prevents the restore.
pub(super) async fn compare_with_latest_backup(
    global: &Global,
    source: &str,
    selection: Selection,
) -> Option<Comparison> {
    if !global.has_repository() {
        return None;
    }

    let result = Box::pin(try_compare_with_latest_backup(global, source, selection)).await;
    if let Err(error) = &result
        && !global.quiet
    {
        output::print_notice(
            &NoticeKind::RestoreNotCompared
                .with(format!("cannot compare with the latest backup: {error}")),
        );
    }
    result.ok()
}

async fn try_compare_with_latest_backup(
    global: &Global,
    source: &str,
    selection: Selection,
) -> Result<Comparison> {
    let opened = tokio::time::timeout(REPOSITORY_OPEN_TIMEOUT, global.open_repository()).await;
    opened
        .map_err(Failure::from_undiagnosed_error)
        .context("the storage backend is not responding")??;

    // Notices are discarded here, because the restore itself reports the warnings about its source.
    let resolver = RecoveryPointLookup::new(global, PointFlags::default()).resolver;
    let newest = resolver
        .look_up(&Reference::Name(SnapshotName::now()), Locate)
        .await
        .into_resolution()
        .result?;
    let restored = resolver
        .look_up(&resolve::parse_backup_reference(global, Path::new(source))?, Locate)
        .await
        .into_resolution()
        .result?;

    let newest_position =
        source_recovery_point(&newest).context("the repository has no snapshots")?;
    let (base, newest_revision, archived_at) = newest_position;
    let newest_at = archived_at.unwrap_or(base.time());
    let is_unfiltered = selection.only_prefixes.is_empty() && selection.exclude_prefixes.is_empty();
    let is_newest = source_recovery_point(&restored)
        .is_some_and(|(other_base, revision, _)| (other_base, revision) == (base, newest_revision));
    if is_unfiltered && is_newest {
        return Ok(Comparison { newest_revision, newest_at, kinds: Vec::new() });
    }

    let restored =
        resolver.unchecked_keys(restored, &scratch::create_file_in_temp_dir).await?.source;
    let newest = resolver.unchecked_keys(newest, &scratch::create_file_in_temp_dir).await?.source;
    Ok(Comparison { newest_revision, newest_at, kinds: restored.compare(newest, selection).await? })
}

/// Returns the base snapshot, the revision and the archive time of `source`, or `None` if it is not
/// a snapshot or point in time in a repository.
fn source_recovery_point(
    source: &Source<FoundPoint>,
) -> Option<(SnapshotId, Revision, Option<DateTime<Utc>>)> {
    match source {
        Source::Snapshot(_, snapshot) => Some((snapshot.id, snapshot.id.revision(), None)),
        Source::PointInTime(_, point) => Some((point.base, point.revision, point.at)),
        _ => None,
    }
}

/// Renders the comparison as lines of text: the totals, and the kinds with the most removed and
/// restored keys. Names are escaped.
pub(super) fn render_comparison(
    Comparison { newest_revision, newest_at, kinds }: &Comparison,
) -> Vec<String> {
    let sum = |count: fn(&KindChanges) -> u64| kinds.iter().map(count).sum::<u64>();
    let removed = sum(|changes| changes.vanish);
    let restored = sum(|changes| changes.come_back);
    let changed = sum(|changes| changes.change);
    let totals = match (removed, restored, changed) {
        (0, 0, 0) => "no differences".to_owned(),
        _ => format!("{removed} removed, {restored} restored, {changed} changed"),
    };

    let time = newest_at.format("%Y-%m-%d %H:%M:%S UTC");
    let mut lines = vec![
        format!("compared to   latest backup (revision {newest_revision}, {time})"),
        format!("keys          {totals}"),
    ];

    let mut largest: Vec<_> = kinds.iter().collect();
    // Events are listed last, because they change by the thousands and are rarely important.
    largest.sort_by_key(|changes| {
        (changes.kind == "events", Reverse((changes.vanish + changes.come_back, changes.change)))
    });

    let row = |changes: &&KindChanges| {
        let namespace = escape(changes.namespace.as_deref().unwrap_or("-")).into_owned();
        let [removed, restored, changed] =
            [changes.vanish, changes.come_back, changes.change].map(|count| count.to_string());
        let kind = if changes.kind == PLAIN_KEYS { "(other keys)" } else { &changes.kind };
        [namespace, escape(kind).into_owned(), removed, restored, changed]
    };
    let rows: Vec<_> = largest.iter().take(MAX_CHANGE_TABLE_ROWS).map(row).collect();

    // Without Kubernetes objects, the table would only repeat the totals.
    if kinds.iter().any(|changes| changes.kind != PLAIN_KEYS) {
        let columns =
            [("NAMESPACE", 0), ("KIND", 0), ("REMOVED", 0), ("RESTORED", 0), ("CHANGED", 1)];
        lines.extend(output::render_table(columns, &rows).lines().map(str::to_owned));
    }
    if kinds.len() > MAX_CHANGE_TABLE_ROWS {
        lines.push(format!(
            "… and {} more; use --output json to see all",
            kinds.len() - MAX_CHANGE_TABLE_ROWS
        ));
    }
    lines
}
