//! `etcdr verify`: checks one snapshot or file, and shows findings and contents.

use std::path::PathBuf;

use clap::ValueEnum;
use clap::builder::PossibleValue;
use etcdr_operations::resolve::{BuildOptions, Query, Reference, Source};
use etcdr_operations::stop::StopFlag;
use etcdr_operations::{Error, exit_code, verify};
use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{FileState, Finding, History, Level, VerifyReport};
use etcdr_schemas::{ExitCode, Notice, NoticeKind, Subcommand, message};

use super::drill;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::resolve::{Lookup, MomentFlags};
use crate::{details, files, output, prose, replicas, scratch};

mod contents;
mod stream;

/// Check the integrity of a backup
///
/// Each level includes the previous ones. The levels `manifest` and `object` need no decryption
/// key. A point in time is first rebuilt from the change archive, and compared with the HashKV that
/// a member reported, if one was recorded.
///
/// Exit codes: 0 if all checks passed, 3 if they passed with warnings, 20 if the data is damaged.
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
    #[arg(long, conflicts_with_all = ["name", "file"])]
    stream: bool,

    /// Verification level
    #[arg(long, value_enum, default_value_t = Depth::Level(LevelArg::Structure))]
    level: Depth,

    #[command(flatten)]
    moment: MomentFlags,
}

/// How deep `verify` can look: a drill is the last level.
#[derive(Debug, Clone, Copy)]
enum Depth {
    Level(LevelArg),
    Drill,
}

impl ValueEnum for Depth {
    fn value_variants<'a>() -> &'a [Self] {
        const ALL: [Depth; 6] = [
            Depth::Level(LevelArg::Manifest),
            Depth::Level(LevelArg::Object),
            Depth::Level(LevelArg::Content),
            Depth::Level(LevelArg::Structure),
            Depth::Level(LevelArg::Semantic),
            Depth::Drill,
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
            (Depth::Level(level), _) if self.stream => {
                return stream::verify(global, level.into()).await;
            }
            (Depth::Level(level), _) => level.into(),
            (Depth::Drill, Some(name)) => {
                return drill::verify(global, name, self.moment, stop).await;
            }
            (Depth::Drill, None) => {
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
        let checked = check(global, &reference, self.moment, level, &stop).await;
        let Verified { report, first_level, warned, global } =
            checked.map_err(|failure| self.offer_keyless_level(global, failure))?;
        let global = &global;

        let code = exit_code::with_warnings(exit_code::of_verification(&report), warned);
        say_findings(&report.findings);
        if !report.ok {
            let damaged = report.subject.parse().ok();
            for advice in replicas::mending(global, damaged.as_slice()).await {
                output::say(advice.to_string());
            }
            output::say(" safe: Nothing was changed. Other snapshots are not affected.");
            output::say(format!(" next: {}", verify::use_another()));
        }
        output::print(global.output, report, |report| human(report, first_level))?;
        Ok(code)
    }

    /// Points to `--level object` when a stored snapshot cannot be decrypted.
    fn offer_keyless_level(&self, global: &Global, mut failure: Failure) -> Failure {
        use etcdr_repository::Error::{NoIdentity, WrongIdentity};

        let lacks_key = matches!(
            failure.downcast_ref(),
            Some(Error::Repository(NoIdentity { .. } | WrongIdentity { .. }))
        );
        let is_snapshot = |name| !Query::new(name, self.moment.snapshot_only).is_point_in_time();
        if lacks_key
            && self.name.as_ref().is_some_and(is_snapshot)
            && files::check_level(global, Level::Object).is_ok()
        {
            let hint = " To check only the stored object's size and checksum, use --level object. \
                That level does not require a decryption key.";
            let advice = failure.diagnosis.advice().then(hint);
            failure.diagnosis = failure.diagnosis.with_advice(advice);
        }
        failure
    }
}

/// The result of [`check`].
struct Verified {
    report: VerifyReport,
    /// The lowest level that applies: only a snapshot has a manifest and a stored object.
    first_level: Level,
    /// Whether resolving the name produced a warning.
    warned: bool,
    /// The settings of the repository that was checked.
    global: Global,
}

async fn check(
    global: &Global,
    reference: &Reference,
    flags: MomentFlags,
    level: Level,
    stop: &StopFlag,
) -> Result<Verified> {
    let (global, reference, mut warned) = match reference {
        Reference::Name(name) => {
            files::check_level(global, level)?;
            let selected = Lookup::new(global, flags).select(name).await?;
            let warned = selected.code() == ExitCode::Warnings;
            check_level(&selected.global, &selected.value, flags, level).await?;
            (selected.global, Reference::Name(selected.value), warned)
        }
        Reference::Path(_) => (global.clone(), reference.clone(), false),
    };

    let flags = if level < Level::Content { MomentFlags::SNAPSHOT_ONLY } else { flags };
    let lookup = Lookup::in_one_repository(&global, flags);
    lookup.check(&reference)?;
    let resolver = &lookup.resolver;
    let file = &scratch::temporary;
    let options = BuildOptions { history: History::All, file, progress: &resolver.progress };
    let mut resolution = resolver.build(&reference, options).await;

    let mut first_level = Level::Content;
    if let Ok(Source::Snapshot(..)) = resolution.result {
        first_level = Level::Manifest;
        // The report has these as findings.
        let is_finding = |notice: &Notice| {
            notice.is(NoticeKind::SnapshotSuspect) || notice.is(NoticeKind::RevisionWentBack)
        };
        resolution.notices.retain(|notice| !is_finding(notice));
    }
    let report = match &resolution.result {
        Err(Error::UnusableFile { name, state: FileState::Damaged, reason }) => {
            output::notices(&resolution.notices, global.quiet);
            unpacking_failed(name, reason, level)
        }
        _ => {
            let resolved = lookup.report(&reference, resolution).await?;
            warned |= resolved.code() == ExitCode::Warnings;
            print_hidden_checks(&resolved.notices, global.quiet);
            resolver.verify(resolved.value, level, file, stop).await?
        }
    };
    Ok(Verified { report, first_level, warned, global })
}

/// Prints how a point in time was checked. Other commands hide this, but here it is the result.
fn print_hidden_checks(notices: &[Notice], quiet: bool) {
    let is_check = |notice: &&Notice| {
        notice.is(NoticeKind::PitrHashVerified) || notice.is(NoticeKind::PitrChecksumsVerified)
    };
    let checks = notices.iter().filter(is_check);
    checks.filter(|check| !quiet && details::hides(check)).for_each(output::notice);
}

/// Rejects the levels without a key for a point in time, whose database must be built to check it.
async fn check_level(
    global: &Global,
    name: &SnapshotName,
    flags: MomentFlags,
    level: Level,
) -> Result<()> {
    if level >= Level::Content
        || !Query::new(name, flags.snapshot_only).is_point_in_time()
        || global.open().await?.histories(&global.cluster).await?.is_empty()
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

/// Returns the report for another tool's file that cannot be unpacked.
fn unpacking_failed(name: &str, reason: &str, level: Level) -> VerifyReport {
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

/// Each finding, and once for several of a kind what to do about it.
fn say_findings(findings: &[Finding]) {
    let mut findings = findings.iter().peekable();
    while let Some(finding) = findings.next() {
        let Finding { code, place, message, .. } = finding;
        if message.contains(place) {
            output::say(format!("{code}: {message}"));
        } else {
            output::say(format!("{code}: {place}: {message}"));
        }
        // What the whole report ends with is not said twice.
        let is_last = findings.peek().is_none_or(|next| next.code != finding.code);
        let has_general_advice = verify::DAMAGED_KINDS.iter().any(|kind| kind.code == code);
        if is_last && !has_general_advice {
            output::say(format!("    {}", finding.advice));
        }
    }
}

fn human(report: &VerifyReport, from: Level) -> String {
    let asked = |level: &&Level| (from..=report.level).contains(*level);
    // Each level is looked at when those before it have passed.
    let mut failed = false;
    let levels = Level::ALL.iter().filter(asked).map(|level| {
        let passed = report.passed.contains(level);
        let state = match passed {
            true => "ok",
            false if failed => "skipped",
            false => "FAILED",
        };
        failed |= !passed;
        format!("{:<10} {state}", level.name())
    });
    let verdict = if report.ok { "valid" } else { "DAMAGED" };
    let mut lines: Vec<String> = levels.collect();
    let revision =
        report.revision.map_or_else(String::new, |revision| format!(", revision {revision}"));
    let line = format!("{} is {verdict} at level {}{revision}", report.subject, report.level);
    lines.push(prose::hanging(&line, 2));
    if report.ok && report.level == Level::Structure {
        lines.push("Use --level semantic to also check revisions, leases and users.".to_owned());
    }
    lines.extend(report.contents.iter().map(|held| format!("\n{}", contents::human(held))));
    lines.join("\n")
}
