//! `etcdr timeline`: lists the recovery points of a cluster.

use etcdr_backup::archive;
use etcdr_backup::list::timeline;
use etcdr_backup::reports::drills;
use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{PeriodKind, TimelinePeriod, TimelineReport};
use etcdr_schemas::units::format_point_time;
use etcdr_schemas::{ExitCode, NoticeKind, Subcommand, message};

use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::short_ids::ShortSnapshotIds;
use crate::{context, output};

/// List the available recovery points
///
/// Within a period that the change archive covers, `etcdr restore @TIME` restores any point in
/// time. For a time that the archive does not cover, add --snapshot-only to restore the preceding
/// snapshot. Snapshots known to be damaged are not listed.
///
/// A gap between two covered periods is shown as `snapshots only` or `by revision only`. A recovery
/// point is marked `held` if it is protected by `etcdr snapshot hold`, and `drilled` if a drill has
/// restored it.
///
/// Archived changes that are older than `stream.keep` are not listed unless a hold protects them,
/// even if they have not been pruned yet. `etcdr stream status` lists all archived changes.
///
/// You can stop the agents briefly, for example for an upgrade, without losing any revisions. The
/// agents archive the missed changes when they restart, but timestamp them with the time that they
/// were received. As a result, a restore to a time during the downtime includes none of those
/// changes. etcdr prints a note when this happens. Restoring to a revision is always exact.
#[derive(Debug, clap::Args)]
pub(super) struct Args {}

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        print_note_if_replica_is_newer(global).await;

        let repository = global.open_repository().await?;
        let cluster = &global.cluster;
        let now = context::now();
        let timeline::Backups { mut periods, breaks, .. } =
            timeline::read_backups(&global.settings, &repository, now).await?;

        let max_reports = drills::MAX_REPORTS;
        match drills::read_for_cluster(&global.settings, &repository, cluster, max_reports, now)
            .await
        {
            Ok(drills) => archive::note_drills(&mut periods, &drills.history),
            Err(error) => output::print_notice(
                &NoticeKind::MetadataUnreadable
                    .with(format!("cannot read the drill reports: {error}")),
            ),
        }

        let code = if periods.is_empty() { ExitCode::Warnings } else { ExitCode::Done };
        let report = TimelineReport { cluster: cluster.clone(), at: now, periods, breaks };
        output::print(global.output, report, render_text)?;
        Ok(code)
    }
}

/// Prints a note if a replica has newer recovery points. The timeline shows only one repository,
/// but `now` may refer to another one.
async fn print_note_if_replica_is_newer(global: &Global) {
    let resolver = RecoveryPointLookup::new(global, PointFlags::default()).resolver;
    let (selection, _) = resolver.select(&SnapshotName::now()).await;
    let Some(name) = selection.secondary else { return };

    let command = Subcommand::Timeline.args(["--repository"]).value(&name);
    let text = message![format!("repository {name} has newer recovery points; run "), command];
    output::print_notices(&[NoticeKind::ReplicaNewest.with(text)], global.quiet);
}

fn render_text(report: &TimelineReport) -> String {
    if report.periods.is_empty() {
        return format!("cluster {} has no recovery points", report.cluster);
    }

    let ids = ShortSnapshotIds::new(report.periods.iter().flat_map(|period| &period.snapshots));
    let rows: Vec<_> = report.periods.iter().map(|period| period_table_row(period, &ids)).collect();

    let columns = [("FROM (UTC)", 0), ("TO", 0), ("REVISIONS", 1), ("RECOVERY POINTS", 0)];
    let table = output::render_table(columns, &rows);
    let table = match report.periods.last().map(|last| last.kind) {
        Some(PeriodKind::Changes) => format!("{table}\n{}", super::stream::archive_end_note()),
        _ => table,
    };
    table + &output::render_breaks(&report.breaks)
}

/// Returns the table row for a period. `timeline_end` is the end time of the last period.
fn period_table_row(period: &TimelinePeriod, ids: &ShortSnapshotIds) -> [String; 4] {
    let revisions = match (period.first, period.last) {
        (Some(first), Some(last)) if first == last => format!("@r{first}"),
        (Some(first), Some(last)) => format!("@r{first} to @r{last}"),
        _ => String::new(),
    };

    let (to, description) = match period.kind {
        PeriodKind::Snapshot => {
            let short_id =
                period.snapshots.first().map(|id| ids.abbreviate(id)).unwrap_or_default();
            (String::new(), format!("snapshot {short_id}"))
        }
        PeriodKind::Changes => {
            let held: Vec<_> = period.held.iter().map(|held| format!("@r{held}")).collect();
            let held = if held.is_empty() {
                String::new()
            } else {
                format!("; held: {}", held.join(", "))
            };
            (format_point_time(period.to), format!("any point in time{held}"))
        }
        PeriodKind::Gap if period.first.is_some() => {
            (format_point_time(period.to), "by revision only, not by time".to_owned())
        }
        PeriodKind::Gap if period.set_back => (
            format_point_time(period.to),
            "snapshots only: etcd's data was rolled back or replaced".to_owned(),
        ),
        PeriodKind::Gap => {
            (format_point_time(period.to), "snapshots only: gap in the change archive".to_owned())
        }
    };

    // The newest drill comes first.
    let drilled = period.drilled.first().map(|revision| format!("; drilled: @r{revision}"));
    [format_point_time(period.from), to, revisions, description + &drilled.unwrap_or_default()]
}
