//! `etcdr verify`: verifies a backup or a snapshot file, and prints the findings and contents.

use std::path::PathBuf;

use clap::ValueEnum;
use clap::builder::PossibleValue;
use etcdr_backup::lookup::{BuildOptions, Purpose, Query, Reference, Source};
use etcdr_backup::{Error, verify};
use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{FileState, Finding, History, Level, VerifyReport};
use etcdr_schemas::{ExitCode, Notice, NoticeKind, Subcommand, message};
use etcdr_setup::support::stop::StopFlag;
use etcdr_upkeep::exit_code;

use super::drill;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{details, files, output, replicas, scratch, text_wrap};

mod contents;
mod stream;

/// Check the integrity of a backup
///
/// Each level includes the previous ones. The levels `manifest` and `object` need no decryption
/// key. A point in time is first rebuilt from the change archive, and compared with the HashKV that
/// a member reported, if one was recorded.
///
/// Exit codes: 0 if all checks passed, 3 if they passed with warnings, 20 if the data is damaged.
///
/// Exit code 3 means that the snapshot is suspect, has a lower revision than an earlier one, has a
/// wrong revision in its manifest, follows a missing manifest, or has no usable chunk checksums.
/// With exit code 0, there may still be findings to review. Verification stops after the first
/// level that finds corruption. `verify` reads the snapshot directly from the repository, and does
/// not write any keys or values to disk in plain text.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr verify latest
  etcdr verify --file backup.db --level semantic")]
pub(super) struct Args {
    /// Recovery point to verify, such as latest, now or @TIME. Also accepts latest~N, a snapshot ID
    /// or a unique part of one, and @rREVISION. With a change archive, now, @TIME and @rREVISION
    /// select an exact point in time
    #[arg(required_unless_present_any = ["file", "stream"])]
    name: Option<SnapshotName>,

    /// Verify a snapshot file or data directory instead; needs level content or higher
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "snapshot_only"])]
    file: Option<PathBuf>,

    /// Verify the change archive instead
    ///
    /// Each level checks the following:
    ///
    /// - `manifest`: segment headers and signatures; that no revision is missing; that each
    ///   segment continues the previous one; and that each range has a base snapshot.
    ///
    /// - `object`: the stored bytes. Needs no decryption key.
    ///
    /// - `content`, `structure`: every change, against the checksums recorded when it was archived.
    ///
    /// - `semantic`: computes the hash of the latest revision that has a recorded HashKV, and
    ///   compares the two.
    ///
    /// The exit code of `verify --stream` depends on what it finds:
    ///
    /// - `stream.damaged`, `stream.hole`, `stream.missing` and `stream.differs` cause exit code 20
    ///   (corrupt data).
    ///
    /// - `stream.dissent`, `stream.unanchored`, `stream.record` and `stream.unchecked` (an object
    ///   cannot be read, as in cold storage) cause exit code 3 (completed with warnings).
    ///
    /// - `stream.ended` and `stream.record_unverified` do not affect the exit code.
    ///
    /// `etcdr audit` runs the same checks at its own level, except for the HashKV comparison.
    #[arg(long, conflicts_with_all = ["name", "file"])]
    stream: bool,

    /// Verification level
    ///
    /// The `semantic` level checks the following:
    ///
    /// - Every record in the key space is consistent with the history of its key.
    ///
    /// - Revisions are in order, and none is missing since the last compaction.
    ///
    /// - Each record's `mod_revision` matches the revision that the record is stored under.
    ///
    /// - A key's version increases within each generation, that is, between the key's creation and
    ///   its deletion.
    ///
    /// - Each tombstone (deletion marker) contains only a key, and that key existed before.
    ///
    /// - Completed compactions have left no obsolete records behind.
    ///
    /// - The snapshot's HashKV matches the value that the live members reported, as recorded in the
    ///   manifest.
    ///
    /// - The revision, compact revision, raft index, term, storage version and size match the
    ///   manifest.
    ///
    /// - Every lease, alarm, user, role, member and cluster record is valid. Every lease that a key
    ///   refers to exists, as does every role that a user has. If authentication is enabled, there
    ///   is a root user.
    ///
    /// - Each Kubernetes value is a well-formed protobuf envelope, JSON document, CBOR document or
    ///   encrypted value, with or without compression. A value in an unknown encoding is reported
    ///   as not checked. For encrypted values, the report lists the encryption providers and key
    ///   names, because you cannot use the backup without those keys.
    ///
    /// At the `semantic` level, the report (`etcdr/verify/v1`) includes a `contents` field that
    /// summarizes the database. It shows the number of keys and bytes by resource, namespace,
    /// prefix and encoding. It also lists the users, the roles, the leases (including dangling
    /// leases) and the names of the encryption-at-rest keys. The following limits keep the report
    /// small:
    ///
    /// - Each list in the report has at most 200 entries. Any further entries are combined under
    ///   `other`.
    ///
    /// - `verify` tracks at most 4,096 namespaces.
    ///
    /// - `verify` tracks at most 2,048 Kubernetes resource types and key prefixes in total.
    ///
    /// - The report lists at most 20 findings with the same code. If there are more, the finding
    ///   `semantic.findings.more` shows how many were omitted.
    #[arg(long, value_enum, default_value_t = VerifyDepth::Level(LevelArg::Structure))]
    level: VerifyDepth,

    #[command(flatten)]
    point: PointFlags,
}

/// The value of `--level`: a verification level, or a drill as the most thorough check.
#[derive(Debug, Clone, Copy)]
enum VerifyDepth {
    Level(LevelArg),
    Drill,
}

impl ValueEnum for VerifyDepth {
    fn value_variants<'a>() -> &'a [Self] {
        const ALL: [VerifyDepth; 6] = [
            VerifyDepth::Level(LevelArg::Manifest),
            VerifyDepth::Level(LevelArg::Object),
            VerifyDepth::Level(LevelArg::Content),
            VerifyDepth::Level(LevelArg::Structure),
            VerifyDepth::Level(LevelArg::Semantic),
            VerifyDepth::Drill,
        ];
        &ALL
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        match self {
            Self::Level(level) => level.to_possible_value(),
            Self::Drill => {
                let help = "A restore into a temporary etcd, as in `etcdr drill`";
                Some(PossibleValue::new("drill").help(help))
            }
        }
    }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum LevelArg {
    /// Schema, signature and chain of the snapshot manifest
    Manifest,
    /// Size and SHA-256 of the stored object
    Object,
    /// Decryption, decompression and etcd's checksum
    Content,
    /// Database pages, key order and freelist
    Structure,
    /// Revisions, HashKV, leases, users and Kubernetes values
    Semantic,
}

impl From<LevelArg> for Level {
    fn from(level: LevelArg) -> Self {
        match level {
            LevelArg::Manifest => Self::Manifest,
            LevelArg::Object => Self::Object,
            LevelArg::Content => Self::Content,
            LevelArg::Structure => Self::Structure,
            LevelArg::Semantic => Self::Semantic,
        }
    }
}

impl Args {
    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let level = match (self.level, &self.name) {
            (VerifyDepth::Level(level), _) if self.stream => {
                return stream::verify_change_archive(global, level.into()).await;
            }
            (VerifyDepth::Level(level), _) => level.into(),
            (VerifyDepth::Drill, Some(name)) => {
                return drill::verify_by_drill(global, name, self.point, stop).await;
            }
            (VerifyDepth::Drill, None) => {
                let next = message![
                    "To test a snapshot file, use the directory that contains it as the \
                     repository: ",
                    Subcommand::Drill.args(["--repository", "files+./DIR"]),
                    "."
                ];
                return Err(CliError::usage(
                    "--level drill requires a snapshot in a repository",
                    next,
                )
                .into());
            }
        };

        let reference = match (&self.file, &self.name) {
            (Some(file), _) => Reference::Path(file.clone()),
            (None, Some(name)) => Reference::Name(name.clone()),
            (None, None) => {
                let next = "Pass the name of a snapshot, or use --file to specify a file.";
                return Err(CliError::usage("nothing to verify", next).into());
            }
        };

        let result = run_verification(global, &reference, self.point, level, &stop).await;
        let VerificationOutcome { report, lowest_level, has_warnings, global } =
            result.map_err(|failure| self.suggest_level_without_key(global, failure))?;
        let global = &global;

        let code = exit_code::with_warnings(exit_code::of_verification(&report), has_warnings);
        print_findings(&report.findings);
        if !report.ok {
            let damaged_id = report.subject.parse().ok();
            for advice in replicas::repair_from_replica_advice(global, damaged_id.as_slice()).await
            {
                output::print_stderr(advice.to_string());
            }
            output::print_stderr(" safe: Nothing was changed. Other snapshots are not affected.");
            output::print_stderr(format!(" next: {}", verify::advice_for_damage(&report.findings)));
        }
        output::print(global.output, report, |report| render_text(report, lowest_level))?;
        Ok(code)
    }

    /// Adds advice to use `--level object` if a stored snapshot could not be decrypted.
    fn suggest_level_without_key(&self, global: &Global, mut failure: Failure) -> Failure {
        use etcdr_repository::Error::{NoIdentity, WrongIdentity};

        let lacks_key = matches!(
            failure.downcast_ref(),
            Some(etcdr_setup::Error::Repository(NoIdentity { .. } | WrongIdentity { .. }))
        );
        let is_snapshot = |name| !Query::new(name, self.point.snapshot_only).is_point_in_time();
        if lacks_key
            && self.name.as_ref().is_some_and(is_snapshot)
            && files::ensure_verify_level_supported(global, Level::Object).is_ok()
        {
            let hint = " To check only the stored object's size and checksum, use --level object. \
                That level does not require a decryption key.";
            let advice = failure.diagnosis.next.clone().then(hint);
            failure.diagnosis = failure.diagnosis.with_advice(advice);
        }
        failure
    }
}

/// The result of [`run_verification`].
struct VerificationOutcome {
    report: VerifyReport,
    /// The lowest level that applies: only a snapshot has a manifest and a stored object.
    lowest_level: Level,
    /// Whether resolving the snapshot name produced a warning.
    has_warnings: bool,
    /// The settings of the repository that was checked.
    global: Global,
}

/// Resolves `reference` and verifies it up to `level`.
async fn run_verification(
    global: &Global,
    reference: &Reference,
    flags: PointFlags,
    level: Level,
    stop: &StopFlag,
) -> Result<VerificationOutcome> {
    let (global, reference, mut has_warnings) = match reference {
        Reference::Name(name) => {
            files::ensure_verify_level_supported(global, level)?;
            let selected = RecoveryPointLookup::new(global, flags).select_repository(name).await?;
            let has_warnings = selected.exit_code() == ExitCode::Warnings;
            reject_keyless_point_in_time(&selected.global, &selected.value, flags, level).await?;
            (selected.global, Reference::Name(selected.value), has_warnings)
        }
        Reference::Path(_) => (global.clone(), reference.clone(), false),
    };

    let flags = if level < Level::Content { PointFlags::SNAPSHOT_ONLY } else { flags };
    let lookup = RecoveryPointLookup::in_one_repository(&global, flags);
    lookup.require_repository(&reference)?;

    let resolver = &lookup.resolver;
    let create_file = &scratch::create_file_in_temp_dir;
    let options = BuildOptions {
        purpose: Purpose::Read,
        history: History::All,
        file: &scratch::create_encrypted_file,
        progress: &resolver.progress,
    };
    let mut resolution = resolver.look_up(&reference, options).await.into_resolution();

    let mut lowest_level = Level::Content;
    if let Ok(Source::Snapshot(..)) = resolution.result {
        lowest_level = Level::Manifest;
        // Drop the notices that the report already lists as findings.
        let is_finding = |notice: &Notice| {
            notice.is(NoticeKind::SnapshotSuspect) || notice.is(NoticeKind::RevisionWentBack)
        };
        resolution.notices.retain(|notice| !is_finding(notice));
    }

    let report = match &resolution.result {
        Err(Error::UnusableFile { name, state: FileState::Damaged, reason }) => {
            output::print_notices(&resolution.notices, global.quiet);
            unpack_failure_report(name, reason, level)
        }
        _ => {
            let resolved = lookup.report_resolution(&reference, resolution).await?;
            has_warnings |= resolved.exit_code() == ExitCode::Warnings;
            print_point_in_time_check_notes(&resolved.notices, global.quiet);
            resolver.verify(resolved.value, level, create_file, stop).await?
        }
    };
    Ok(VerificationOutcome { report, lowest_level, has_warnings, global })
}

/// Prints the notes on how a point in time was verified. Other commands hide them by default, but
/// here they are part of the result.
fn print_point_in_time_check_notes(notices: &[Notice], quiet: bool) {
    let is_check = |notice: &&Notice| {
        notice.is(NoticeKind::PitrHashVerified) || notice.is(NoticeKind::PitrChecksumsVerified)
    };
    let checks = notices.iter().filter(is_check);
    checks
        .filter(|check| !quiet && details::should_hide_notice(check))
        .for_each(output::print_notice);
}

/// Rejects the levels `manifest` and `object` for a point in time, because verifying it requires
/// building its database, which needs the decryption key.
async fn reject_keyless_point_in_time(
    global: &Global,
    name: &SnapshotName,
    flags: PointFlags,
    level: Level,
) -> Result<()> {
    if level >= Level::Content
        || !Query::new(name, flags.snapshot_only).is_point_in_time()
        || global.open_repository().await?.timelines(&global.cluster).await?.is_empty()
    {
        return Ok(());
    }

    let what = format!(
        "cannot verify {name} at level {level}: verifying a point in time requires level content \
         or higher"
    );
    let next = message![
        "To check the archived changes without a decryption key, run ",
        Subcommand::Verify.args(["--stream", "--level", "object"]),
        "."
    ];
    Err(CliError::usage(what, next).into())
}

/// Returns the report for an external snapshot that cannot be unpacked.
fn unpack_failure_report(name: &str, reason: &str, level: Level) -> VerifyReport {
    VerifyReport {
        subject: name.to_owned(),
        level,
        passed: Vec::new(),
        findings: vec![verify::CONTENT_DAMAGED.at(name, reason)],
        ok: false,
        revision: None,
        plain_size: None,
        contents: None,
    }
}

/// Prints each finding, with advice once after each run of findings that share a code.
fn print_findings(findings: &[Finding]) {
    let mut findings = findings.iter().peekable();
    while let Some(finding) = findings.next() {
        let Finding { code, place, message, .. } = finding;
        if message.contains(place) {
            output::print_stderr(format!("{code}: {message}"));
        } else {
            output::print_stderr(format!("{code}: {place}: {message}"));
        }

        // Skip advice that is already printed at the end of the report.
        let is_last_of_code = findings.peek().is_none_or(|next| next.code != finding.code);
        let has_general_advice = verify::DAMAGED_KINDS.iter().any(|kind| kind.code == code);
        if is_last_of_code && !has_general_advice {
            output::print_stderr(format!("    {}", finding.advice));
        }
    }
}

/// Renders the result of each level from `lowest_level` on, the verdict, and the contents.
fn render_text(report: &VerifyReport, lowest_level: Level) -> String {
    let is_requested = |level: &&Level| (lowest_level..=report.level).contains(*level);
    let mut lines = Vec::new();
    // A level is checked only if all earlier levels have passed.
    let mut has_failed = false;
    for level in Level::ALL.iter().filter(is_requested) {
        let passed = report.passed.contains(level);
        let state = match passed {
            true => "ok",
            false if has_failed => "skipped",
            false => "FAILED",
        };
        has_failed |= !passed;
        lines.push(format!("{:<10} {state}", level.name()));
    }

    let verdict = if report.ok { "valid" } else { "DAMAGED" };
    let revision =
        report.revision.map_or_else(String::new, |revision| format!(", revision {revision}"));
    let line = format!("{} is {verdict} at level {}{revision}", report.subject, report.level);
    lines.push(text_wrap::wrap_indented_for_stdout(&line, 2));

    if report.ok && report.level == Level::Structure {
        lines.push("Use --level semantic to also check revisions, leases and users.".to_owned());
    }
    lines.extend(
        report.contents.iter().map(|statistics| format!("\n{}", contents::render_text(statistics))),
    );
    lines.join("\n")
}
