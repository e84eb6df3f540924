//! `etcdr stream history`: lists the archived changes to etcd keys or Kubernetes objects.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::archive::{
    Deletion, Finder, HistoryQuestion, key_history, last_deletion, spans_all_kinds,
};
use etcdr_backup::lookup::keyspace::{self, KeyMatches, Keyspace, Values};
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::kubernetes::{ObjectKey, Selector};
use etcdr_restore_engine::scan::Unread;
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};
use etcdr_schemas::units::{format_bytes, format_point_time};
use etcdr_schemas::{ExitCode, Notice, NoticeKind, Subcommand, SuggestedCommand, message};

use crate::commands::objects::{self, ObjectFlags};
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::{Global, OutputFormat, parse_duration};
use crate::resolve::new_recovery_point_finder;
use crate::table::{self, Column};
use crate::{context, output, times};

const KEY_HISTORY_COLUMNS: [Column<'_>; 5] =
    [("REVISION", 0), ("RECEIVED (UTC)", 0), ("CHANGE", 0), ("KEY", 0), ("BY", 0)];
/// The width to which a narrow table cuts the name of a field manager.
const MAX_NARROW_MANAGER_CHARS: usize = 18;

/// Show when objects or keys were changed or deleted
///
/// Use `/` to match all keys that start with a slash. For Kubernetes objects, the output includes
/// which client made each change. Values are not shown.
///
/// To reverse a harmful change, take the revision before it and run `etcdr undelete @rREVISION` or
/// `etcdr restore @rREVISION`.
///
/// If a time is followed by `or earlier`, the agent received the change late, so the change may
/// have happened before the time shown. If segments of the change archive are corrupt, the command
/// reports those segments, shows the changes that it can still read and exits with code 20.
///
/// A mass deletion is a single operation that deletes a namespace or at least ten objects. To help
/// you recover from one, `stream history` prints a note with the revision just before the most
/// recent mass deletion. If there was no mass deletion, the note shows the revision just before the
/// most recent ordinary deletion. etcdr ignores objects that controllers delete routinely, such as
/// pods, jobs, events and leases.
///
/// The `BY` column shows the Kubernetes field manager that made the change. A field manager is a
/// client program, not a user. The column is empty for deletions, for encrypted values, and for a
/// write that changed no `managedFields` entry, such as one that only removes fields.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr stream history / --from 02:40 --to 02:42
  etcdr stream history configmap/prices -n shop")]
pub(in crate::commands) struct Args {
    #[command(flatten)]
    objects: ObjectFlags,

    /// How far back to search
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1d")]
    within: Duration,

    /// Start time, such as 02:40, 5m, 2026-11-22 or 2026-11-22T02:40:00+01:00
    #[arg(long, value_name = "TIME", conflicts_with = "within")]
    from: Option<DateTime<Utc>>,

    /// End time. A time of day means its first occurrence after --from
    #[arg(long, value_name = "TIME")]
    to: Option<String>,

    /// Include leases and events in the table
    ///
    /// When you search all keys or a whole namespace, the table hides Kubernetes Leases and Events,
    /// IPAddresses, VolumeAttachments and the API server's internal keys.
    /// To see them, pass `--all-kinds`, or specify their kind, as in `events -n shop`. JSON output
    /// always includes them.
    #[arg(long)]
    all_kinds: bool,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let mut query = self.build_query()?;
        let repository = global.open_repository().await?;
        let identities = global.load_identities()?;
        let finder = new_recovery_point_finder(global, &repository, &identities);

        let hides_noise = global.output == OutputFormat::Table
            && !self.all_kinds
            && spans_all_kinds(&query.selector);
        query.hides_noise = hides_noise;
        let mut report = read_history(&finder, query.clone()).await?;

        // Only a snapshot has the definitions of custom kinds, and the keys that never change.
        let selector = &query.selector;
        let is_selected_key =
            |change: &KeyChange| selector.keys.iter().any(|key| key == change.key.as_bytes());
        let needs_snapshot = report.changes.is_empty() && !selector.prefix
            || selector.needs_definitions() && !report.changes.iter().any(is_selected_key);
        let mut snapshot_search = None;
        if needs_snapshot {
            let search = search_latest_snapshot(&finder, selector).await;
            snapshot_search =
                search.map_err(|error| self.objects.explain_ambiguous_name(error.into()))?;
        }
        if let Some((search, _)) = &snapshot_search
            && search.selector != *selector
        {
            query.selector = search.selector.clone();
            report = read_history(&finder, query.clone()).await?;
        }

        let note = if report.changes.is_empty() {
            let reason = explain_empty_history(&finder, query, snapshot_search).await?;
            reason.map(|text| NoticeKind::HistoryEmpty.with(text))
        } else if shows_deletion(&report, &query.selector)
            && query.selector.labels.is_none()
            && !global.quiet
        {
            let deletion = last_deletion(&finder, query.clone()).await?;
            deletion.map(|deletion| undelete_hint(deletion, &query.selector))
        } else {
            None
        };

        let damaged = report.damaged.clone();
        let is_object = |change: &KeyChange| ObjectKey::parse(change.key.as_bytes()).is_some();
        let may_have_noise = report.changes.is_empty() || report.changes.iter().any(is_object);
        let hint = "\nleases and events are hidden: add --all-kinds to show them";
        let hint = if hides_noise && may_have_noise { hint } else { "" };
        output::print(global.output, report, |report| render_text(report) + hint)?;
        for damage in &damaged {
            output::print_notice(&NoticeKind::HistoryCorruptSegment.with(damage.clone()));
        }
        if let Some(note) = note.filter(|_| !global.quiet) {
            output::print_notice(&note);
        }
        Ok(if damaged.is_empty() { ExitCode::Done } else { ExitCode::Damaged })
    }

    /// Converts the flags into the selector and time range to search.
    fn build_query(&self) -> Result<HistoryQuestion, CliError> {
        let mut selector = self.objects.to_key_selector()?;
        selector.prefix |= selector.keys == [b"/"];

        let parse_end = |text| {
            self.from
                .map_or_else(|| times::parse_time(text), |from| times::parse_end_time(text, from))
        };
        let to = self.to.as_deref().map(parse_end).transpose();
        let to = to.map_err(|cause| {
            CliError::usage(
                format!("invalid value for --to: {cause}"),
                "Specify a valid time with --to.",
            )
        })?;

        let within = TimeDelta::from_std(self.within).unwrap_or(TimeDelta::MAX);
        let since =
            self.from.or_else(|| to.unwrap_or_else(context::now).checked_sub_signed(within));
        let since = since.unwrap_or(DateTime::<Utc>::UNIX_EPOCH);
        if to.is_some_and(|to| to <= since) {
            return Err(CliError::usage(
                "--to must be later than --from",
                "Specify a later time with --to.",
            ));
        }
        Ok(HistoryQuestion { selector, since, to, hides_noise: false })
    }
}

async fn read_history(finder: &Finder<'_>, query: HistoryQuestion) -> Result<KeyHistoryReport> {
    let labeled = keyspace::read_labeled_keys(finder, &query).await?;
    Ok(key_history(finder, query, labeled).await?)
}

/// Looks up `selector` in the latest snapshot. Returns `None` if the snapshot cannot be read,
/// because the history is still useful without it.
async fn search_latest_snapshot(
    finder: &Finder<'_>,
    selector: &Selector,
) -> Result<Option<(KeyMatches, Unread)>, etcdr_backup::Error> {
    let read = async {
        let id =
            finder.repository.resolve(finder.cluster, &SnapshotName::latest(), finder.now).await?;
        let keyspace = Keyspace::snapshot(finder, &id).await?;
        keyspace.search_readable(selector.clone(), Values::Single).await
    };
    match read.await {
        Err(error @ etcdr_backup::Error::Ambiguous(_)) => Err(error),
        result => Ok(result.ok()),
    }
}

/// Returns a hint on why no changes were found. The cluster name or the key may be misspelled.
async fn explain_empty_history(
    finder: &Finder<'_>,
    mut query: HistoryQuestion,
    snapshot_search: Option<(KeyMatches, Unread)>,
) -> Result<Option<String>> {
    finder.repository.require_cluster(finder.cluster).await?;

    if !query.selector.prefix && !query.selector.keys.is_empty() {
        query.selector.prefix = true;
        if !read_history(finder, query).await?.changes.is_empty() {
            return Ok(Some(
                "keys with this prefix have changed: add --prefix to show them".to_owned(),
            ));
        }
    }

    let Some((search, _)) = snapshot_search.filter(|(_, unread)| unread.is_empty()) else {
        return Ok(None);
    };
    let last_revision = search.keys.values().map(|version| version.at.main).max();
    Ok(Some(match last_revision {
        Some(revision) => format!("the last change in the latest snapshot is at @r{revision}"),
        None => format!(
            "no match in the latest snapshot either{}",
            objects::similar_names_suffix(&search)
        ),
    }))
}

/// Returns `true` if the selection may have a deletion to undo.
fn shows_deletion(report: &KeyHistoryReport, selector: &Selector) -> bool {
    let is_deletion = |change: &KeyChange| change.deleted || change.deleting;
    if selector.is_single() {
        return report.changes.last().is_some_and(is_deletion);
    }
    report.cut || report.changes.iter().any(is_deletion)
}

/// Returns a hint with the commands that show and restore the data from before a deletion.
fn undelete_hint(Deletion { before, keys, mass }: Deletion, selector: &Selector) -> Notice {
    let command = |subcommand: Subcommand, args: &[String]| {
        args.iter().fold(subcommand.command().value(&before), SuggestedCommand::value)
    };

    let mut selector_args = selector.to_arguments();
    if selector.prefix {
        selector_args.push("--prefix".to_owned());
    }
    let undelete_args = match mass {
        Some(mass) if spans_all_kinds(selector) => mass.undelete_arguments(),
        _ => selector_args.clone(),
    };

    let description = match keys {
        _ if selector.is_single() => "the deletion".to_owned(),
        1 => "the last deletion".to_owned(),
        count => format!("the deletion of {count} keys"),
    };
    NoticeKind::HistoryBeforeDeletion.with(message![
        command(Subcommand::SnapshotGet, &selector_args),
        " shows the data before ",
        description,
        ", and ",
        command(Subcommand::Undelete, &undelete_args),
        " previews restoring it"
    ])
}

fn render_text(report: &KeyHistoryReport) -> String {
    let missing = report.missing.iter();
    let missing = missing.map(|(first, last)| format!("not archived: @r{first} to @r{last}\n"));
    let restored = report.restored.iter();
    let restored = restored
        .map(|first| format!("changes from @r{first} on belong to a restored or new cluster\n"));
    let until = report.until.filter(|until| report.to.is_none_or(|to| to > *until)).map(|until| {
        let until = format_point_time(until) + " UTC";
        format!(
            "\nthe archive ends at {until}: etcd has been idle since, or later changes are not \
             archived yet"
        )
    });

    let searched = if report.changes.is_empty() { None } else { Some(render_period(report)) };
    missing.chain(restored).chain([render_changes(report)]).chain(searched).chain(until).collect()
}

fn render_period(report: &KeyHistoryReport) -> String {
    let since = report.since.format("%Y-%m-%d %H:%M:%S UTC");
    let to = report.to.map(|to| to.format(" to %Y-%m-%d %H:%M:%S UTC").to_string());
    format!(
        "\nsearched from {since}{}\nfor earlier changes, pass --within or --from",
        to.unwrap_or_default()
    )
}

fn render_changes(report: &KeyHistoryReport) -> String {
    let since = report.since.format("%Y-%m-%d %H:%M:%S UTC");
    if report.changes.is_empty() {
        let to = report.to.map(|to| to.format(" and %Y-%m-%d %H:%M:%S UTC").to_string());
        let range = if to.is_some() { "between" } else { "since" };
        let to = to.unwrap_or_default();
        return format!("no archived changes to {} {range} {since}{to}", report.key);
    }

    let width = table::max_width();
    let mut rows = build_table_rows(report, "%Y-%m-%d %H:%M:%S%.3f");
    if let Some(width) = width
        && (0..5).map(|column| column_width(&rows, column)).sum::<usize>() > width
    {
        rows = build_narrow_table_rows(report, width);
    }

    let table = output::render_table(KEY_HISTORY_COLUMNS, &rows);
    if report.cut { format!("older changes are not shown\n{table}") } else { table }
}

fn build_table_rows(report: &KeyHistoryReport, time_format: &str) -> Vec<[String; 5]> {
    let row = |change: &KeyChange| {
        let description = match change.version {
            _ if change.deleted => "deleted".to_owned(),
            _ if change.deleting => "being deleted".to_owned(),
            1 => format!("created, {}", format_bytes(change.size)),
            _ => format!("changed, {}", format_bytes(change.size)),
        };
        let time_qualifier = if change.late { " or earlier" } else { "" };
        let time = format!("{}{time_qualifier}", change.at.format(time_format));
        let manager = change.manager.clone().unwrap_or_default();
        [format!("@r{}", change.revision), time, description, change.key.clone(), manager]
    };
    report.changes.iter().map(row).collect()
}

/// Builds rows that fit in `width` columns by omitting sizes, and shortening times, managers and
/// keys. Keys are cut at the start, because the object's name is at the end.
fn build_narrow_table_rows(report: &KeyHistoryReport, width: usize) -> Vec<[String; 5]> {
    let mut rows = build_table_rows(report, "%m-%d %H:%M:%S");
    for [_, _, change, _, manager] in &mut rows {
        change.truncate(change.find(',').unwrap_or(change.len()));
        if manager.chars().count() > MAX_NARROW_MANAGER_CHARS {
            *manager = manager.chars().take(MAX_NARROW_MANAGER_CHARS - 1).chain(['…']).collect();
        }
    }
    let others: usize = [0, 1, 2, 4].map(|column| column_width(&rows, column)).iter().sum();
    let key_width = width.saturating_sub(others).max(8);

    for [.., key, _] in &mut rows {
        let length = key.chars().count();
        if length > key_width {
            *key = std::iter::once('…').chain(key.chars().skip(length - key_width + 1)).collect();
        }
    }
    rows
}

/// Returns the width of a table column, including the gap after it.
fn column_width(rows: &[[String; 5]], column: usize) -> usize {
    let cells = rows.iter().map(|row| row[column].chars().count());
    cells.fold(KEY_HISTORY_COLUMNS[column].0.len(), usize::max) + 2
}
