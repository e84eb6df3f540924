//! `etcdr stream`: manages the change archive, which records the changes between snapshots.

use std::path::PathBuf;

use etcdr_backup::Error;
use etcdr_backup::archive::{self, Gaps, PointName, SurveyedTimeline};
use etcdr_repository::Identities;
use etcdr_schemas::report::{StreamPart, StreamReport};
use etcdr_schemas::units::format_point_time;
use etcdr_schemas::{ExitCode, NoticeKind};
use etcdr_setup::support::stop::StopFlag;
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::exit_code;

use crate::failure::Result;
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::resolve::new_recovery_point_finder;
use crate::{context, output, text_wrap};

mod fold;
pub(super) mod history;
mod run;

/// The subcommands of `etcdr stream`, which operate on the change archive.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Command {
    /// Show what the change archive covers, and any gaps
    ///
    /// The command exits with code 3 if nothing is archived, or if the latest recovery point cannot
    /// be restored.
    ///
    /// The change archive can also contain a hash of etcd's data (HashKV), which etcdr uses to
    /// verify restores. If it does, the last line of `stream status` shows the revision at which
    /// etcd computed that hash. In JSON output, the missing revisions are in the `gaps` field. An
    /// overlap between two ranges does not count as a gap.
    Status,
    Run(Box<run::Args>),
    History(history::Args),
    Fold(fold::Args),
    /// Upload the changes that the agent on this host has spooled
    ///
    /// An agent spools changes while the repository is unavailable, and uploads them itself. Use
    /// this command if the agent cannot run, for example because it is a pod of the cluster that is
    /// down. It needs write access to the repository, but neither etcd nor a decryption key.
    ///
    /// The spool is in `agent.state_dir`. Without that setting, etcdr searches `/var/lib/etcdr` and
    /// the user's state directory. It verifies each segment, and deletes no file. Then it prints
    /// the same report as `stream status`. The exit code is 3 if a segment is unusable or differs
    /// from the archived changes.
    #[command(after_long_help = "Examples:
  etcdr stream upload --config /etc/etcdr/etcdr.yaml")]
    Upload {
        /// Key for signing a segment that must be stored under another name [config:
        /// repository.signing_key]
        #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
        signing_key: Option<PathBuf>,
    },
}

impl Command {
    /// Adds the subcommand's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        match self {
            Self::Run(args) => args.add_overrides(overrides),
            Self::Fold(args) => args.add_overrides(overrides),
            Self::Upload { signing_key } => {
                overrides.set_path(
                    "--signing-key",
                    "repository.signing_key",
                    signing_key.as_deref(),
                );
            }
            Self::Status | Self::History(_) => {}
        }
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        match self {
            Self::Status => print_change_archive_status(global).await,
            Self::Run(args) => args.run(global, stop).await,
            Self::History(args) => args.run(global).await,
            Self::Fold(args) => args.run(global, stop).await,
            Self::Upload { .. } => upload_spool(global).await,
        }
    }
}

/// Uploads this host's spool, and prints what the change archive covers afterward.
async fn upload_spool(global: &Global) -> Result<ExitCode> {
    global.repository_location()?;
    let mut notices = Vec::new();
    let result = archive::upload_spool(&global.settings, context::now(), &mut notices).await;
    output::print_notices(&notices, global.quiet);
    result?;

    let status = print_change_archive_status(global).await?;
    Ok(exit_code::most_severe(&[exit_code::of_notices(&notices), status]))
}

/// Prints the ranges that the change archive covers, and checks that `now` can be restored.
async fn print_change_archive_status(global: &Global) -> Result<ExitCode> {
    let repository = global.open_repository().await?;
    let cluster = &global.cluster;
    let timelines = archive::survey(&repository, cluster).await?;
    let parts = timelines.iter().flat_map(SurveyedTimeline::parts).collect();
    let hashed = timelines.last().and_then(SurveyedTimeline::last_hashed_revision);
    let Gaps { missing: gaps, restored } = Gaps::of_revisions(&timelines);
    let now = context::now();
    let report = StreamReport { cluster: cluster.clone(), at: now, parts, gaps, restored, hashed };

    let memory = Memory::from_settings(&global.settings);
    let missing_changes = memory.missing_changes(&repository, cluster, report.at).await?;
    let warn_about_missing =
        || missing_changes.iter().for_each(|missing| output::print_notice(&missing.notice()));

    if report.parts.is_empty() {
        // The archive may appear empty because the cluster name is misspelled.
        repository.require_cluster(cluster).await?;
        output::print(global.output, report, render_text)?;
        warn_about_missing();
        return Ok(ExitCode::Warnings);
    }

    output::print(global.output, report, render_text)?;
    warn_about_missing();

    // Archived changes can be restored only on top of an earlier snapshot.
    let identities = Identities::default();
    match new_recovery_point_finder(global, &repository, &identities)
        .find(PointName::Now, None)
        .await
    {
        // The missing changes were already reported above.
        Err(Error::Gone { .. }) => Ok(ExitCode::Warnings),
        Err(error) => {
            output::print_notice(
                &NoticeKind::ArchiveNotRestorable
                    .with(format!("cannot restore the latest recovery point: {error}")),
            );
            Ok(ExitCode::Warnings)
        }
        Ok(_) if !missing_changes.is_empty() => Ok(ExitCode::Warnings),
        Ok(_) => Ok(ExitCode::Done),
    }
}

/// The message printed for an empty change archive.
pub(in crate::commands) const EMPTY_ARCHIVE_MESSAGE: &str = "The change archive is empty. To \
    enable continuous backup, set `stream.enabled: true` in the agent's configuration. If it is \
    already enabled, run `etcdr status` to find the cause.";

/// Returns a note on why the archive can end earlier than `etcdr status` reports. Only the agent
/// can determine that nothing has changed since the last segment.
pub(in crate::commands) fn archive_end_note() -> String {
    let text = "The archive advances only when etcd's data changes. To see whether it is up to \
        date, run `etcdr status`.";
    text_wrap::wrap_indented_for_stdout(text, 0)
}

fn render_text(report: &StreamReport) -> String {
    let Some(newest) = report.parts.last() else {
        return EMPTY_ARCHIVE_MESSAGE.to_owned();
    };

    let age = (report.at - newest.until.unwrap_or(newest.to)).num_seconds().max(0);
    let table = render_archived_ranges(&report.parts);
    let continuity = match (report.gaps.as_slice(), report.restored.as_slice()) {
        ([], []) => "with no gaps",
        ([], _) => "across a restore of the cluster",
        _ => "with gaps between these ranges",
    };

    let gaps = report.gaps.iter().map(|(first, last)| format!("\nmissing: @r{first} to @r{last}"));
    let gaps: String = gaps.collect();
    let hashed =
        report.hashed.map(|revision| format!("\netcd's HashKV is recorded up to @r{revision}"));
    let hashed = hashed.unwrap_or_default();
    format!(
        "archived up to {age} s ago, {continuity}\n{table}{gaps}{hashed}\n{}",
        archive_end_note()
    )
}

/// Renders a table with one row for each gapless range of archived revisions.
pub(in crate::commands) fn render_archived_ranges(parts: &[StreamPart]) -> String {
    let rows: Vec<[String; 5]> = parts
        .iter()
        .map(|part| {
            [
                format!("@r{}", part.first),
                format!("@r{}", part.last),
                format_point_time(part.from),
                format_point_time(part.to),
                part.timeline.to_string(),
            ]
        })
        .collect();

    let columns = [("FROM", 0), ("TO", 0), ("START (UTC)", 2), ("END (UTC)", 1), ("TIMELINE", 3)];
    output::render_table(columns, &rows)
}
