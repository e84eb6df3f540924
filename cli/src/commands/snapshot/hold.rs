//! `etcdr snapshot hold`: holds a snapshot, or releases it.

use chrono::{DateTime, Duration, Utc};
use etcdr_backup::archive::{self, HoldEntry};
use etcdr_backup::lookup::{Reference, Source};
use etcdr_repository::SnapshotName;
use etcdr_schemas::config::Period;
use etcdr_schemas::report::HoldReport;
use etcdr_schemas::{ExitCode, Hold, NoticeKind};
use etcdr_upkeep::holds::{Release, Target};

use crate::commands::rerun::require_clear_period;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{context, output};

/// Protect a snapshot from pruning, or release a hold
///
/// With a change archive, @TIME, @rREVISION and now hold that point in time: the preceding snapshot
/// and all changes up to that point.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr snapshot hold latest --reason \"before the upgrade\" --expires 30d
  etcdr snapshot hold now --reason \"incident review\"")]
pub(in crate::commands) struct Args {
    /// Recovery point to hold, such as latest, now or @TIME. Also accepts latest~N, a snapshot ID
    /// or a unique part of one, and @rREVISION. With a change archive, now, @TIME and @rREVISION
    /// select an exact point in time
    name: SnapshotName,

    #[command(flatten)]
    point: PointFlags,

    /// Reason for the hold; shown by prune, list and show
    #[arg(long, value_name = "TEXT", required_unless_present = "release")]
    reason: Option<String>,

    /// Owner of the hold. With --release, selects whose hold to release
    ///
    /// If you use the same `--by` value to hold a snapshot again, the new hold replaces your
    /// earlier one. Holds placed by others are not affected.
    #[arg(long, value_name = "TEXT")]
    by: Option<String>,

    /// Release the hold automatically after this long, such as 12h, 30d or 6mo
    ///
    /// After a hold expires, it no longer protects the snapshot, and `prune` reports it as expired.
    #[arg(long, value_name = "TIME")]
    expires: Option<Period>,

    /// Release the hold
    ///
    /// `--release` affects only the snapshot or point in time that you name. If there are several
    /// holders, add `--by` to choose whose hold to release. A release leaves the hold that
    /// continuous backup places on its base snapshot.
    #[arg(long, conflicts_with_all = ["reason", "expires"])]
    release: bool,
}

/// The maximum length of a hold's reason, which must fit in a table row.
const MAX_HOLD_REASON_CHARS: usize = 1_000;

impl Args {
    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        require_clear_period("--expires", self.expires.as_ref())?;
        let repository = if self.release {
            global.open_unaliased_repository().await?
        } else {
            global.open_repository().await?
        };
        let cluster = &global.cluster;

        let lookup = RecoveryPointLookup::in_one_repository(global, self.point);
        let (id, point_in_time) =
            match lookup.find_source(&Reference::Name(self.name.clone())).await?.value {
                Source::Snapshot(_, snapshot) => (snapshot.id, None),
                Source::PointInTime(_, point) => (point.base, Some(point)),
                _ => {
                    return Err(Failure::from_message(
                        "a hold requires a snapshot in a repository",
                    ));
                }
            };

        let now = context::now();
        let target = Target {
            repository: &repository,
            cluster,
            snapshot: id,
            point_in_time: point_in_time.as_ref(),
        };
        let (hold, code) = if self.release {
            self.release_hold(global, target, now).await?
        } else {
            let requested = self.into_hold(target, now)?;
            let hold = archive::hold(&repository, cluster, requested).await?;
            (Some(hold), ExitCode::Done)
        };

        let report = HoldReport { cluster: cluster.clone(), id, held: hold.is_some(), hold };
        output::print(global.output, report, render_text)?;
        Ok(code)
    }

    /// Releases the matching hold. Returns the hold that remains, if any, and the exit code.
    async fn release_hold(
        &self,
        global: &Global,
        target: Target<'_>,
        now: DateTime<Utc>,
    ) -> Result<(Option<Hold>, ExitCode)> {
        let (holds, matching) =
            match target.release(&global.settings, self.by.as_deref(), now).await? {
                Release::Released { remaining } => {
                    return Ok((remaining.map(|hold| *hold), ExitCode::Done));
                }
                Release::Unchanged { holds, matching } => (holds, matching),
            };

        let explanation = if holds.is_empty() {
            format!("{} was not held", self.name)
        } else if matching.is_empty() {
            format!(
                "no matching hold; you can release one of these holds instead: {}",
                describe_holds(holds.iter())
            )
        } else {
            format!(
                "several holds match; use --by to select one of them: {}",
                describe_holds(matching.iter())
            )
        };
        output::print_notice(
            &NoticeKind::CommandNoChange.with(format!("nothing was changed: {explanation}")),
        );
        Ok((target.stored_hold(&holds, now).await?, ExitCode::Warnings))
    }

    /// Validates the flags and builds the requested hold.
    fn into_hold(self, target: Target<'_>, now: DateTime<Utc>) -> Result<Hold> {
        let reason = self.reason.unwrap_or_default();
        if reason.trim().is_empty() || reason.chars().count() > MAX_HOLD_REASON_CHARS {
            let what = format!("the reason must be 1 to {MAX_HOLD_REASON_CHARS} characters long");
            return Err(CliError::usage(what, "Pass --reason TEXT.").into());
        }

        let expires_at = self.expires.map(|period| expiry_time(&period, now)).transpose()?;
        Ok(target.new_hold(reason, self.by, expires_at, now))
    }
}

/// Returns the end of a hold that is placed `now`.
fn expiry_time(period: &Period, now: DateTime<Utc>) -> Result<DateTime<Utc>, CliError> {
    let next = "Omit --expires to hold the snapshot indefinitely.";
    if period.span().0.is_zero() {
        return Err(CliError::usage("a hold that expires at once protects nothing", next));
    }
    let duration = Duration::from_std(period.span().0).ok();
    let expires_at = duration.and_then(|duration| now.checked_add_signed(duration));
    expires_at.ok_or_else(|| CliError::usage("the --expires duration is too long", next))
}

/// Formats each hold as the arguments that would select it for `--release`.
fn describe_holds<'a>(holds: impl Iterator<Item = &'a HoldEntry>) -> String {
    let describe = |hold: &HoldEntry| {
        let by = hold.by.as_ref().map(|by| format!(" --by {by}")).unwrap_or_default();
        match hold.last {
            Some(last) => format!("@r{last}{by}"),
            None => format!("{}{by}", hold.snapshot),
        }
    };
    holds.map(describe).collect::<Vec<_>>().join(", ")
}

fn render_text(report: &HoldReport) -> String {
    let Some(hold) = &report.hold else { return format!("{} is not held", report.id) };
    let subject = match hold.stream.and_then(|stream| stream.points) {
        Some(points) => format!("{}, with all changes up to @r{},", report.id, points.last),
        None => report.id.to_string(),
    };

    match hold.expires_at {
        Some(expires_at) => {
            format!("{subject} is held until {}", expires_at.format("%Y-%m-%d %H:%M:%S UTC"))
        }
        None => format!("{subject} is held"),
    }
}
