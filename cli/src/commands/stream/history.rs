//! `etcdr stream history`: what has happened to a key.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_operations::archive::{Deletion, Finder, HistoryQuestion, key_history, last_deletion};
use etcdr_operations::get::{self, Found, KeySource, Values};
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};
use etcdr_schemas::{ExitCode, Notice, NoticeKind, Subcommand, SuggestedCommand, message};

use crate::commands::objects::{self, ObjectFlags};
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::{Global, duration};
use crate::resolve::finder;
use crate::{context, output, times};

/// Show when a key was changed and deleted, from the archived changes
///
/// `/` means all keys that begin with it. Of objects of Kubernetes it shows who wrote them. With
/// the revision before the one that did harm, `etcdr undelete @rREVISION` or `etcdr restore
/// @rREVISION` gives back what was there. Values are not shown.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr stream history / --from 02:40 --to 02:42
  etcdr stream history configmap/prices -n shop")]
pub(in crate::commands) struct Args {
    #[command(flatten)]
    objects: ObjectFlags,

    /// How far back to look
    #[arg(long, value_name = "TIME", value_parser = duration, default_value = "1d")]
    within: Duration,

    /// From this time on: 02:40, 5m, 2026-11-22, 2026-11-22T02:40:00+01:00
    #[arg(long, value_name = "TIME", conflicts_with = "within")]
    from: Option<DateTime<Utc>>,

    /// Up to this time; a time of day is the first one after --from
    #[arg(long, value_name = "TIME")]
    to: Option<String>,
}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let mut question = self.question()?;
        let (repository, identities) = (global.open().await?, global.identities()?);
        let finder = finder(global, &repository, &identities);
        let mut report = key_history(&finder, question.clone()).await?;
        // Only a snapshot knows the names of custom kinds, and the keys that never change.
        let selector = &question.selector;
        let is_key = |one: &KeyChange| selector.keys.iter().any(|key| key == one.key.as_bytes());
        let asks = report.changes.is_empty() && !selector.prefix
            || selector.needs_definitions() && !report.changes.iter().any(is_key);
        let saved = if asks { in_newest_snapshot(&finder, selector).await? } else { None };
        if let Some(saved) = saved.as_ref().filter(|saved| saved.selector != *selector) {
            question.selector = saved.selector.clone();
            report = key_history(&finder, question.clone()).await?;
        }
        let note = if report.changes.is_empty() {
            let reason = why_none(&finder, question, saved).await?;
            reason.map(|text| NoticeKind::HistoryEmpty.with(text))
        } else {
            before_deletion(&report, &question.selector)
        };
        let damaged = report.damaged.clone();
        output::print(global.output, report, human)?;
        for damage in &damaged {
            output::notice(&NoticeKind::HistoryCorruptSegment.with(damage.clone()));
        }
        if let Some(note) = note.filter(|_| !global.quiet) {
            output::notice(&note);
        }
        Ok(if damaged.is_empty() { ExitCode::Done } else { ExitCode::Damaged })
    }

    fn question(&self) -> Result<HistoryQuestion, CliError> {
        let mut selector = self.objects.selector()?;
        selector.prefix |= selector.keys == [b"/"];
        let end = |text| self.from.map_or_else(|| times::time(text), |from| times::end(text, from));
        let to = self.to.as_deref().map(end).transpose();
        let to = to.map_err(|why| CliError::usage("--to is not understood", why))?;
        let within = TimeDelta::from_std(self.within).unwrap_or(TimeDelta::MAX);
        let since =
            self.from.or_else(|| to.unwrap_or_else(context::now).checked_sub_signed(within));
        let since = since.unwrap_or(DateTime::<Utc>::UNIX_EPOCH);
        if to.is_some_and(|to| to <= since) {
            return Err(CliError::usage("--to is not after --from", "Name a later end."));
        }
        Ok(HistoryQuestion { selector, since, to })
    }
}

/// `None` where it cannot be read: the changes are an answer without it.
async fn in_newest_snapshot(
    finder: &Finder<'_>,
    selector: &Selector,
) -> Result<Option<Found>, get::Error> {
    let read = async {
        let id =
            finder.repository.resolve(finder.cluster, &SnapshotName::latest(), finder.now).await?;
        get::read(KeySource::snapshot(finder, &id).await?, selector.clone(), Values::Single).await
    };
    match read.await {
        Err(error @ get::Error::Ambiguous(_)) => Err(error),
        read => Ok(read.ok()),
    }
}

/// The cluster or the key may be a slip of the pen.
async fn why_none(
    finder: &Finder<'_>,
    mut question: HistoryQuestion,
    saved: Option<Found>,
) -> Result<Option<String>> {
    finder.repository.require_cluster(finder.cluster).await?;
    if !question.selector.prefix && !question.selector.keys.is_empty() {
        question.selector.prefix = true;
        if !key_history(finder, question).await?.changes.is_empty() {
            return Ok(Some("keys that begin so have changes: add --prefix".to_owned()));
        }
    }
    let saved = saved.filter(|saved| saved.unread.is_empty());
    Ok(saved.map(|saved| match saved.keys.values().map(|one| one.at.main).max() {
        Some(revision) => format!("in the newest snapshot, its last change is @r{revision}"),
        None => format!("the newest snapshot does not have it{}", objects::nearest(&saved)),
    }))
}

/// How to read what was there before it was deleted.
fn before_deletion(report: &KeyHistoryReport, selector: &Selector) -> Option<Notice> {
    let several = !selector.is_single();
    if !several && !report.changes.last()?.deleted {
        return None;
    }

    let Deletion { cluster_id, before, keys } = last_deletion(report)?;
    // The same revision can be there in two clusters.
    let other = Some(cluster_id).filter(|id| report.newest != Some(*id));
    let other = other.map(|id| format!("@{id}")).unwrap_or_default();
    let command = Subcommand::SnapshotGet.command().value(format!("@r{before}{other}"));
    let command = selector.words().iter().fold(command, SuggestedCommand::value);
    let command = command.args(selector.prefix.then_some("--prefix"));
    let what = match (several, keys) {
        (false, _) => "it was deleted".to_owned(),
        (true, 1) => "the last deletion".to_owned(),
        (true, count) => format!("{count} keys were deleted"),
    };
    Some(NoticeKind::HistoryBeforeDeletion.with(message![
        command,
        " shows what was there before ",
        what
    ]))
}

fn human(report: &KeyHistoryReport) -> String {
    let missing = report.missing.iter();
    let missing = missing.map(|(first, last)| format!("not archived: @r{first} to @r{last}\n"));
    let restored = report.restored.iter();
    let restored = restored
        .map(|first| format!("from @r{first} on, it is another cluster: restored, or new\n"));
    let until = report.until.filter(|until| report.to.is_none_or(|to| to > *until)).map(|until| {
        let until = until.format("%Y-%m-%d %H:%M:%S UTC");
        format!("\nchanges are archived up to {until}: what has happened since is not here yet")
    });
    missing.chain(restored).chain([changes(report)]).chain(until).collect()
}

fn changes(report: &KeyHistoryReport) -> String {
    let since = report.since.format("%Y-%m-%d %H:%M:%S UTC");
    if report.changes.is_empty() {
        let to = report.to.map(|to| to.format(" up to %Y-%m-%d %H:%M:%S UTC").to_string());
        let to = to.unwrap_or_default();
        return format!("no change of {} is archived since {since}{to}", report.key);
    }
    let rows = report.changes.iter().map(|change| {
        let what = match change.version {
            _ if change.deleted => "deleted".to_owned(),
            _ if change.deleting => "being deleted".to_owned(),
            1 => format!("created, {}", output::bytes(change.size)),
            _ => format!("changed, {}", output::bytes(change.size)),
        };
        let before = if change.late { " or before" } else { "" };
        let at = change.at.format("%Y-%m-%d %H:%M:%S%.3f");
        let at = format!("{at}{before}");
        let by = change.manager.clone().unwrap_or_default();
        [format!("@r{}", change.revision), at, what, change.key.clone(), by]
    });
    let columns = [("REVISION", 0), ("RECEIVED (UTC)", 0), ("WHAT", 0), ("KEY", 0), ("BY", 0)];
    let table = output::table(columns, &rows.collect::<Vec<_>>());
    if report.cut { format!("older changes are left out\n{table}") } else { table }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::{ClusterId, ClusterName, Revision};

    use super::*;

    #[test]
    fn the_revision_before_the_first_mark_is_recommended() {
        // Revision, key, and what happened: changed, marked or deleted.
        type Row = (i64, &'static str, char);
        let cases: [(&[Row], bool, i64); 6] = [
            (&[(5, "a", 'c'), (9, "a", 'd')], false, 8),
            (&[(5, "a", 'c'), (7, "a", 'm'), (9, "a", 'd')], false, 6),
            (&[(5, "a", 'c'), (6, "a", 'm'), (7, "a", 'm'), (9, "a", 'd')], false, 5),
            // An earlier object of that name is another matter.
            (&[(2, "a", 'm'), (3, "a", 'd'), (5, "a", 'c'), (9, "a", 'd')], false, 8),
            // A namespace is marked first, and deleted last.
            (&[(4, "ns", 'm'), (6, "a", 'd'), (7, "b", 'd'), (9, "ns", 'd')], true, 3),
            // One that still waits for its end was not deleted.
            (&[(4, "b", 'm'), (9, "a", 'd')], true, 8),
        ];
        for (rows, prefix, expected) in cases {
            let change = |(revision, key, what): &Row| KeyChange {
                cluster_id: ClusterId(1),
                revision: Revision(*revision),
                at: DateTime::UNIX_EPOCH,
                late: false,
                key: (*key).to_owned(),
                deleted: *what == 'd',
                deleting: *what == 'm',
                version: 2,
                size: 1,
                manager: None,
                lease: None,
            };
            let report = KeyHistoryReport {
                cluster: ClusterName::default(),
                key: "a".to_owned(),
                since: DateTime::UNIX_EPOCH,
                until: None,
                to: None,
                damaged: Vec::new(),
                changes: rows.iter().map(change).collect(),
                cut: false,
                missing: Vec::new(),
                restored: Vec::new(),
                newest: Some(ClusterId(1)),
            };
            let selector = Selector { keys: vec!["a".into()], prefix, ..Selector::default() };
            let note = before_deletion(&report, &selector).unwrap().text;
            assert!(note.contains(&format!("get @r{expected} ")), "{rows:?}: {note}");
        }
    }
}
