//! `etcdr prune`: applies the retention policy, and prints the decision for each snapshot.

use std::fmt::Write as _;
use std::path::PathBuf;

use etcdr_schemas::config::Period;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    PruneAction, PruneOutcome, PruneReport, PruneRule, PruneTotals, PrunedSnapshot,
};
use etcdr_schemas::units::{Size, Span, format_bytes};
use etcdr_schemas::{ExitCode, NoticeKind};
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::exit_code;
use etcdr_upkeep::prune::{self, Mode, Rules, WhenFull};

use super::rerun::require_clear_period;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::short_ids::ShortSnapshotIds;
use crate::{context, output};

/// Apply the retention policy and remove orphaned objects
///
/// A snapshot is kept if any rule keeps it. The hourly to yearly rules keep the latest snapshot of
/// each period, and skip periods that have none. Held snapshots and the latest snapshot known to be
/// restorable are always kept. Any rule on the command line replaces all rules in the
/// configuration.
///
/// Snapshot manifests are deleted first, and a later prune deletes their data once the grace period
/// has passed. Objects that cannot be deleted, because of object locks or missing permissions, are
/// skipped and counted.
///
/// No decryption key is needed. If the backups are signed, the signing key is, except for a dry
/// run.
///
/// If no rule is in effect, `prune` deletes nothing and exits with code 2. To disable a rule, set
/// its count to 0.
///
/// The `--keep-*` rules apply to each etcd cluster ID separately. For example, if two etcd clusters
/// share a cluster name, `--keep-last 5` keeps five snapshots of each. In contrast,
/// `--max-total-size` limits the combined size of all snapshots under that name.
///
/// A restore creates a new cluster ID, so the `--keep-*` rules keep the last snapshots of the old
/// ID forever. Delete those snapshots by name when you no longer need them.
///
/// Exit codes: 1 if the storage backend failed, in which case the next run continues the work; 2 if
/// no rule was given or a rule is invalid; 3 if a manifest or hold cannot be read, or every
/// deletion was denied; 12 if the signing key is missing.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr prune --keep-last 24 --keep-daily 14 --keep-monthly 12 --dry-run")]
pub(in crate::commands) struct Args {
    /// Show what would be deleted, without deleting
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    rules: RetentionFlags,

    /// Grace period before an object without a snapshot manifest is deleted [config: prune.grace]
    /// [default: 1d]
    ///
    /// `prune` also deletes the following objects once they are older than the grace period:
    ///
    /// - Orphaned snapshot data, uploads and signatures (those without a manifest).
    ///
    /// - Deletion log files that are no longer needed to show that a missing snapshot was deleted
    ///   on purpose.
    ///
    /// - The locks that agents create for scheduled runs, except the latest lock for each schedule.
    ///
    /// If one of the cluster's manifests is unreadable, `prune` cannot determine which data is
    /// still needed. It therefore keeps all snapshot data and deletion log files, prints a warning
    /// and exits with code 3.
    ///
    /// When an upload fails, etcdr aborts it, retrying the abort request for up to an hour if
    /// necessary. If etcdr is killed during an upload, `prune` removes the incomplete upload after
    /// the grace period. This cleanup works on S3 (using `ListMultipartUploads`) and in local
    /// directories. If the storage backend cannot list incomplete uploads, `prune` logs a message
    /// and continues.
    #[arg(long, value_name = "TIME")]
    grace: Option<Span>,

    /// If the storage is too full to log the deletions, delete the snapshots' data first, without a
    /// grace period, and log afterwards
    #[arg(long)]
    delete_first: bool,

    /// Key for signing the deletion log (minisign secret key without a password) [config:
    /// repository.signing_key]
    ///
    /// `verify` and `audit` cannot distinguish an unsigned deletion from a malicious one. If a
    /// public key is configured, or one of the ten newest snapshots is signed, `prune` and
    /// `snapshot delete` therefore delete nothing without this key.
    #[arg(long, value_name = "FILE", env = "ETCDR_SIGNING_KEY")]
    signing_key: Option<PathBuf>,
}

/// The flags that define the retention policy.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Retention rules")]
pub(in crate::commands) struct RetentionFlags {
    /// Keep the last N snapshots
    ///
    /// If other people or systems can write to the bucket, use `--keep-within` and the calendar
    /// rules (such as `--keep-daily`) rather than `--keep-last`. Also pass `--public-key`, so that
    /// only signed snapshots count toward the rules.
    #[arg(long, value_name = "N")]
    keep_last: Option<u32>,

    /// Keep the last N hourly snapshots
    #[arg(long, value_name = "N")]
    keep_hourly: Option<u32>,

    /// Keep the last N daily snapshots
    #[arg(long, value_name = "N")]
    keep_daily: Option<u32>,

    /// Keep the last N weekly snapshots (ISO weeks)
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u32>,

    /// Keep the last N monthly snapshots
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u32>,

    /// Keep the last N yearly snapshots
    #[arg(long, value_name = "N")]
    keep_yearly: Option<u32>,

    /// Keep all snapshots taken within this time of the latest one
    ///
    /// Because the time is counted from the latest snapshot, the last backups do not expire if
    /// backups stop.
    ///
    /// The units are `min`, `h`, `d`, `w`, `mo` (31 days) and `y` (365 days). `6m` and a number
    /// without a unit are refused, because other tools read them as months and days.
    #[arg(long, value_name = "TIME")]
    keep_within: Option<Period>,

    /// Delete the oldest snapshots until the total size fits, even if a rule keeps them
    ///
    /// If `--max-total-size` is the only rule, `prune` deletes snapshots only while their total
    /// size exceeds the limit.
    #[arg(long, value_name = "SIZE")]
    max_total_size: Option<Size>,

    /// IANA time zone for the hourly to yearly rules [config: retention.time_zone] [default: UTC]
    ///
    /// An hour that repeats when daylight saving time ends is treated as two hours.
    ///
    /// The configured time zone is not a rule, so it also applies to rules on the command line.
    #[arg(long, value_name = "ZONE")]
    time_zone: Option<String>,
}

/// The configuration keys of all retention rules.
const RETENTION_RULE_KEYS: [&str; 8] = [
    "retention.keep_last",
    "retention.keep_hourly",
    "retention.keep_daily",
    "retention.keep_weekly",
    "retention.keep_monthly",
    "retention.keep_yearly",
    "retention.keep_within",
    "retention.max_total_size",
];

impl RetentionFlags {
    /// Adds the rule flags to the configuration overrides. A single rule flag replaces all rules in
    /// the configuration file, because a mix of both would be a policy that the user never chose.
    fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        let mut rules = ConfigOverrides::default();
        rules.set("--keep-last", "retention.keep_last", self.keep_last);
        rules.set("--keep-hourly", "retention.keep_hourly", self.keep_hourly);
        rules.set("--keep-daily", "retention.keep_daily", self.keep_daily);
        rules.set("--keep-weekly", "retention.keep_weekly", self.keep_weekly);
        rules.set("--keep-monthly", "retention.keep_monthly", self.keep_monthly);
        rules.set("--keep-yearly", "retention.keep_yearly", self.keep_yearly);
        rules.set("--keep-within", "retention.keep_within", self.keep_within.as_ref());
        rules.set("--max-total-size", "retention.max_total_size", self.max_total_size);

        if let Some(first) = rules.values.first() {
            overrides.unset(first.flag, &RETENTION_RULE_KEYS);
        }
        overrides.values.extend(rules.values);
        overrides.set("--time-zone", "retention.time_zone", self.time_zone.as_ref());
    }
}

impl Args {
    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        self.rules.add_overrides(overrides);
        overrides.set("--grace", "prune.grace", self.grace);
        overrides.set_path("--signing-key", "repository.signing_key", self.signing_key.as_deref());
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        require_clear_period("--keep-within", self.rules.keep_within.as_ref())?;
        prune_backups(global, Rules::from_config(&global.settings.config)?, &self).await
    }
}

/// Prunes the cluster's backups according to `rules`, and prints the report.
async fn prune_backups(
    global: &Global,
    rules: Rules<'_>,
    Args { dry_run, delete_first, rules: flags, .. }: &Args,
) -> Result<ExitCode> {
    let repository =
        global.open_unaliased_repository().await?.with_signer(global.settings.signing_key()?);
    let now = context::now();
    let mode = if *dry_run { Mode::DryRun } else { Mode::Execute { by: None } };
    let cluster = &global.cluster;
    let memory = Memory::from_settings(&global.settings);

    let archive_retention =
        prune::archive_retention(&global.settings, &repository, cluster, now).await?;
    let rules = Rules { changes: archive_retention, ..rules };
    let when_full = if *delete_first { WhenFull::DeleteFirst } else { WhenFull::Fail };
    let report = prune::run(&repository, cluster, rules, &memory, now, mode, when_full).await;
    let report = report.map_err(Failure::during_prune(*delete_first))?;
    // A policy in flags is usually for one run.
    let mut typed = ConfigOverrides::default();
    flags.add_overrides(&mut typed);
    if typed.values.is_empty() {
        prune::record_policy(&repository, &report).await;
    }

    for unusable in &report.unusable {
        output::print_notice(
            &NoticeKind::ManifestUnusable.with(format!("{}: {}", unusable.key, unusable.reason)),
        );
    }
    output::print_notices(&report.notices, global.quiet);
    let code = exit_code::of_prune(&report);
    output::print(global.output, report, render_text)?;
    Ok(code)
}

fn render_text(report: &PruneReport) -> String {
    let ids = ShortSnapshotIds::new(report.snapshots.iter().map(|snapshot| &snapshot.id));
    let rows = report.snapshots.iter().map(|snapshot| {
        let size = format_bytes(snapshot.stored_size);
        [
            ids.abbreviate(&snapshot.id),
            size,
            prune_action_label(snapshot).to_owned(),
            render_retention_reasons(snapshot),
        ]
    });
    let mut text = if report.snapshots.is_empty() {
        format!("no snapshots found for cluster {}", report.cluster)
    } else {
        let columns = [("ID", 0), ("STORED", 1), ("ACTION", 0), ("REASON", 0)];
        output::render_table(columns, &rows.collect::<Vec<_>>())
    };
    text.push_str("\n\n");
    text.push_str(&render_totals(&report.totals, report.dry_run, report.grace));

    if let Some(archive) = &report.stream {
        let would = if report.dry_run { "would be " } else { "" };
        let kept = format_bytes(archive.kept_bytes);
        let deleted = format_bytes(archive.deleted_bytes);
        // Writing to a String cannot fail.
        let _ = write!(text, "\nchange archive: {kept} kept, {deleted} {would}deleted");
        if archive.held > 0 {
            let held = format_bytes(archive.held_bytes);
            let _ = write!(text, "\n{held} of archived changes kept only because of holds");
        }
        if archive.withheld > 0 {
            let count = counted(archive.withheld, "object");
            let _ = write!(
                text,
                "\n{count} in the change archive cannot be deleted (object lock or missing \
                 permission)"
            );
        }
    }
    if report.notices.iter().any(|notice| notice.is(NoticeKind::PruneVersionsKept)) {
        text.push_str("\ndeleted objects take up space until the bucket expires its old versions");
    }
    text
}

/// Joins the reasons for a snapshot's action. If all name the same etcd cluster, it appears once.
fn render_retention_reasons(snapshot: &PrunedSnapshot) -> String {
    let cluster_id = snapshot.reasons.first().and_then(|reason| reason.cluster_id);
    let rules: Option<Vec<_>> =
        snapshot.reasons.iter().map(|reason| reason.rule_detail.as_deref()).collect();
    if let Some((cluster_id, rules)) = cluster_id.zip(rules) {
        return format!("{} (etcd cluster {cluster_id})", rules.join("; "));
    }

    let details: Vec<&str> = snapshot.reasons.iter().map(|reason| reason.detail.as_str()).collect();
    details.join("; ")
}

/// Returns the planned action for a snapshot, or the outcome if the deletion was attempted.
pub(super) fn prune_action_label(snapshot: &PrunedSnapshot) -> &'static str {
    let is_held = snapshot.reasons.iter().any(|reason| reason.rule == PruneRule::Held);
    match (snapshot.action, snapshot.outcome) {
        (PruneAction::Keep, _) if is_held => "keep (held)",
        (PruneAction::Keep, _) => "keep",
        (PruneAction::Delete, None) => "delete",
        (PruneAction::Delete, Some(PruneOutcome::Deleted)) => "deleted",
        (PruneAction::Delete, Some(PruneOutcome::Withheld)) => "deletion denied",
        (PruneAction::Delete, Some(PruneOutcome::Held)) => "kept (new hold)",
        (PruneAction::Delete, Some(PruneOutcome::Gone)) => "already deleted",
    }
}

/// Renders the summary below the table: kept and deleted snapshots, and orphaned objects.
fn render_totals(totals: &PruneTotals, dry_run: bool, grace: Span) -> String {
    let would = if dry_run { "would be " } else { "" };
    let mut text = format!(
        "{} kept ({}), {} {would}deleted ({})",
        totals.kept,
        format_bytes(totals.kept_bytes),
        totals.deleted,
        format_bytes(totals.deleted_bytes),
    );

    // Writing to a String cannot fail.
    if totals.deleted > 0 {
        let _ = write!(text, "; snapshot data is removed after the {grace} grace period");
    }
    if totals.swept > 0 {
        let count = counted(totals.swept, "orphaned object");
        let size = format_bytes(totals.swept_bytes);
        let _ = write!(text, "\n{count} {would}removed ({size})");
    }
    if totals.waiting > 0 {
        let count = counted(totals.waiting, "orphaned object");
        let size = format_bytes(totals.waiting_bytes);
        let _ = write!(text, "\n{count} still within the grace period ({size})");
    }
    if totals.withheld > 0 {
        let count = counted(totals.withheld, "object");
        let _ = write!(text, "\nthe storage backend denied the deletion of {count}");
    }
    text
}
