//! Previews the effect of a restore by comparing its source with the latest recovery point.

use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_backup::archive::FoundPoint;
use etcdr_backup::get::Check;
use etcdr_backup::lookup::{Locate, Reference, Source};
use etcdr_platform::LocalControlPlane;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::kubernetes::PLAIN_KEYS;
use etcdr_restore_engine::plan::Selection;
use etcdr_schemas::escape::shortened;
use etcdr_schemas::report::{Comparison, KindChanges, ObjectDifference, OmittedDifferences};
use etcdr_schemas::units::format_point_time;
use etcdr_schemas::{NoticeKind, Revision, SnapshotId, escape};
use etcdr_undo::diff::{self, Detail, DiffRules, Differences};

use super::objects;
use crate::failure::{Failure, FailureContext as _, Result};
use crate::options::Global;
use crate::resolve::{self, PointFlags, RecoveryPointLookup};
use crate::{output, scratch};

/// The timeout for opening the repository. It is short because a user who restores from a file may
/// have lost the storage backend.
const REPOSITORY_OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of rows in the table of changes.
const MAX_CHANGE_TABLE_ROWS: usize = 20;
/// The maximum number of names in a row of that table.
const MAX_NAMES_PER_ROW: usize = 3;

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
    let is_unfiltered = selection.has_all_keys();
    let is_newest = source_recovery_point(&restored)
        .is_some_and(|(other_base, revision, _)| (other_base, revision) == (base, newest_revision));

    let mut differences = Differences::default();
    if !(is_unfiltered && is_newest) {
        // Without the keys, values that were only encrypted again count as changed.
        let host = LocalControlPlane::detect();
        let encryption = objects::read_encryption_config_or_default(None, host.as_ref());
        let rules = DiffRules {
            selector: DiffRules::all_keys(),
            all_kinds: false,
            detail: Detail::Names,
            encryption: encryption.into_iter().collect(),
        };
        let (new_file, notices) = (&scratch::create_file_in_temp_dir, &mut Vec::new());
        let restored = resolver.open_keyspace(restored, Check::None, new_file, notices).await?;
        let newest = resolver.open_keyspace(newest, Check::None, new_file, notices).await?;
        differences = diff::compare(&restored, &newest, &rules, &selection).await?;
    }
    Ok(Comparison {
        newest_revision,
        newest_at,
        objects: differences.objects(),
        omitted: differences.omitted,
        kinds: differences.all_kinds.into_vec(),
        shown_kinds: differences.shown_kinds.into_vec(),
    })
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
    Comparison { newest_revision, newest_at, kinds, shown_kinds, objects, omitted }: &Comparison,
) -> Vec<String> {
    let sum = |count: fn(&KindChanges) -> u64| kinds.iter().map(count).sum::<u64>();
    let removed = sum(|changes| changes.vanish);
    let restored = sum(|changes| changes.come_back);
    let changed = sum(|changes| changes.change);
    let totals = match (removed, restored, changed) {
        (0, 0, 0) => "no differences".to_owned(),
        _ => format!("{removed} removed, {restored} restored, {changed} changed"),
    };

    let time = format_point_time(*newest_at) + " UTC";
    let mut lines = vec![
        format!("compared to   latest backup (revision {newest_revision}, {time})"),
        format!("keys          {totals}"),
    ];

    let mut largest: Vec<_> = shown_kinds.iter().collect();
    largest.sort_by_key(|changes| Reverse((changes.vanish + changes.come_back, changes.change)));
    let shown = largest.iter().take(MAX_CHANGE_TABLE_ROWS);
    let rows: Vec<_> = shown.map(|changes| table_row(changes, objects)).collect();
    if !rows.is_empty() {
        let columns = [
            ("NAMESPACE", 0),
            ("KIND", 0),
            ("REMOVED", 0),
            ("RESTORED", 0),
            ("CHANGED", 0),
            ("NAMES", 1),
        ];
        lines.extend(output::render_table(columns, &rows).lines().map(str::to_owned));
    }
    if largest.len() > MAX_CHANGE_TABLE_ROWS {
        lines.push(format!(
            "… and {} more; use --output json to see all",
            largest.len() - MAX_CHANGE_TABLE_ROWS
        ));
    }

    let OmittedDifferences { routine, status_only, .. } = omitted;
    if routine + status_only > 0 {
        lines.push(format!(
            "not listed    routine objects: {routine}, status updates: {status_only}"
        ));
    }
    lines
}

fn table_row(changes: &KindChanges, objects: &[ObjectDifference]) -> [String; 6] {
    let KindChanges { kind, namespace, vanish, come_back, change } = changes;
    let own =
        objects.iter().filter(|object| (&object.kind, &object.namespace) == (kind, namespace));
    let mut names: Vec<_> =
        own.take(MAX_NAMES_PER_ROW).map(|object| shortened(&object.name)).collect();
    if vanish + come_back + change > names.len() as u64 {
        names.push("…".into());
    }

    [
        escape(namespace.as_deref().unwrap_or("-")).into_owned(),
        escape(if kind == PLAIN_KEYS { "(other keys)" } else { kind }).into_owned(),
        vanish.to_string(),
        come_back.to_string(),
        change.to_string(),
        escape(&names.join(", ")).into_owned(),
    ]
}
