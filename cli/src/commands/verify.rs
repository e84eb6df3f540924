//! `etcdr verify`: checks one snapshot or file, and shows findings and contents.

use std::path::{Path, PathBuf};

use clap::ValueEnum;
use clap::builder::PossibleValue;
use etcdr_operations::files::Error as FileError;
use etcdr_operations::stop::StopFlag;
use etcdr_operations::verify::{self, VerifyOptions};
use etcdr_repository::{Identities, Repository, SnapshotName, unpack};
use etcdr_schemas::report::{FileState, Finding, Level, VerifyReport};
use etcdr_schemas::{ExitCode, Subcommand, message};

use super::drill;
use super::inspect::PlainFile;
use crate::exit::CliError;
use crate::failure::Result;
use crate::moments::{self, MomentFlags};
use crate::options::Global;
use crate::{context, files, output, progress, prose, replicas, resolve};

mod contents;
mod stream;

/// Check a snapshot, as deep as the level says
///
/// Each level includes those before it. `manifest` and `object` need no identity. Exit code 20
/// means that the data is damaged; 0 that every check of the level passed.
///
/// A moment of the stream is built first, and compared with the hash that a member had said.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr verify latest
  etcdr verify --file backup.db --level semantic")]
pub(super) struct Args {
    /// latest, latest~N, an id or an unambiguous part of one, @TIME, @rREVISION, now. With a
    /// stream, the last three are exact
    #[arg(required_unless_present_any = ["file", "stream"])]
    name: Option<SnapshotName>,

    /// Check a snapshot file instead (from level content on)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "snapshot_only"])]
    file: Option<PathBuf>,

    /// Check the archived changes between the snapshots instead
    #[arg(long, conflicts_with_all = ["name", "file"])]
    stream: bool,

    /// How deep to look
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
                let help =
                    "Restored into a sandbox and started with real etcd, as `etcdr drill` does";
                Some(PossibleValue::new("drill").help(help))
            }
        }
    }
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(super) enum LevelArg {
    /// Schema, signature, chain
    Manifest,
    /// Size and SHA-256 of the stored object; needs no key
    Object,
    /// Decrypted and decompressed; etcd's own digest
    Content,
    /// The database: pages, order of keys, free list
    Structure,
    /// What it says: every row and its history, HashKV, leases, users, Kubernetes' values; counts
    /// what there is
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
                    "Name the folder of the file: ",
                    Subcommand::Drill.args(["--repository", "files+./DIR"]),
                    "."
                ];
                return Err(CliError::usage("a drill restores from a repository", next).into());
            }
        };
        // A file has no manifest and is no stored object: those levels are not shown for it.
        let (report, warned, from) = match (&self.file, &self.name) {
            (Some(file), _) => {
                (verify_file(global, file, level, &stop).await?, false, Level::Content)
            }
            (None, Some(name)) if global.settings.config.repository.has_files() => {
                (verify_listed(global, name, level).await?, false, Level::Content)
            }
            (None, Some(name)) => {
                let repository = global.open().await?;
                match self.moment(global, &repository, name, level, &stop).await? {
                    Some((report, warned)) => (report, warned, Level::Content),
                    None => {
                        let (report, warned) = snapshot(global, &repository, name, level).await?;
                        (report, warned, Level::Manifest)
                    }
                }
            }
            (None, None) => {
                let next = "name a snapshot, or a file with --file";
                return Err(CliError::usage("nothing to verify", next).into());
            }
        };
        let caveats = [
            verify::SUSPECT,
            verify::REVISION_BACK,
            verify::CHAIN_BROKEN,
            verify::PIECES_UNUSABLE,
            verify::FILES_UNUSABLE,
        ];
        let doubted = |finding: &Finding| caveats.iter().any(|kind| kind.code == finding.code);
        let code = match report.ok {
            true if warned || report.findings.iter().any(doubted) => ExitCode::Warnings,
            true => ExitCode::Done,
            false => ExitCode::Damaged,
        };
        say_findings(&report.findings);
        if !report.ok {
            let damaged = report.subject.parse().ok();
            for advice in replicas::mending(global, damaged.as_slice()).await {
                output::say(advice.to_string());
            }
            output::say(" safe: Looking changed nothing; other snapshots are not affected.");
            output::say(format!(" next: {}", verify::use_another()));
        }
        output::print(global.output, report, |report| human(report, from))?;
        Ok(code)
    }

    /// Builds the moment that was named, where the stream has it, and checks what came out. Gives
    /// whether something damaged was passed over, too.
    async fn moment(
        &self,
        global: &Global,
        repository: &Repository,
        name: &SnapshotName,
        level: Level,
        stop: &StopFlag,
    ) -> Result<Option<(VerifyReport, bool)>> {
        if self.moment.means(name).is_some() && level < Level::Content {
            if repository.histories(&global.cluster).await?.is_empty() {
                return Ok(None);
            }
            let what = format!("{name} is a moment of the stream, which level {level} cannot see");
            let next = message![
                "Look at what it is built of: ",
                Subcommand::Verify.args(["--stream", "--level", "object"]),
                "."
            ];
            return Err(CliError::usage(what, next).into());
        }
        let written = self.moment.write(global, repository, name, &moments::temporary).await?;
        let Some((built, _)) = written else { return Ok(None) };
        let report = verify_file(global, &built.written.path(), level, stop).await?;
        let warned = !built.warnings.is_empty();
        Ok(Some((VerifyReport { subject: name.to_string(), ..report }, warned)))
    }
}

fn options(level: Level) -> VerifyOptions {
    VerifyOptions { level, scratch_dir: Some(std::env::temp_dir()) }
}

async fn verify_file(
    global: &Global,
    file: &Path,
    level: Level,
    stop: &StopFlag,
) -> Result<VerifyReport> {
    let progress = progress::for_stderr(global.quiet);
    let identities = unpack::identities_for(file, || global.identities())?;
    let chunks = stop.guard(unpack::open_with(file, &identities)?);
    if level <= Level::Content || unpack::is_plain(file)? {
        return Ok(verify::file(file, chunks, options(level), &progress).await?);
    }
    let content = verify::file(file, chunks, Level::Content, &progress).await?;
    if !content.ok {
        return Ok(VerifyReport { level, ..content });
    }
    // Deeper levels read at random.
    let plain = PlainFile::open_with(file, &identities).await?;
    let chunks = stop.guard(unpack::open(&plain.path())?);
    let report = verify::file(&plain.path(), chunks, options(level), &progress).await?;
    Ok(VerifyReport { subject: file.display().to_string(), ..report })
}

/// Checks a file of a repository of files. One that cannot even be unpacked is a finding, too.
async fn verify_listed(global: &Global, name: &SnapshotName, level: Level) -> Result<VerifyReport> {
    files::check_level(global, level)?;
    let error = match files::fetch(global, name).await {
        Ok(file) => {
            return Ok(file.verify(options(level), &progress::for_stderr(global.quiet)).await?);
        }
        Err(error) => error,
    };
    let Some(FileError::UnusableFile { name, state: FileState::Damaged, reason }) =
        error.downcast_ref()
    else {
        return Err(error);
    };
    Ok(VerifyReport {
        subject: name.clone(),
        level,
        passed: Vec::new(),
        findings: vec![verify::CONTENT_DAMAGED.at(name, reason)],
        ok: false,
        revision: None,
        plain_size: None,
        contents: None,
    })
}

/// Checks a snapshot of the repository, and says whether there was a warning on the way to it.
async fn snapshot(
    global: &Global,
    repository: &Repository,
    name: &SnapshotName,
    level: Level,
) -> Result<(VerifyReport, bool)> {
    let named = resolve::find(global, repository, name).await?;
    // Levels that need no key must not ask for the file that holds one.
    let identities = match level {
        Level::Manifest | Level::Object => Identities::default(),
        _ => global.identities()?,
    };
    let (cluster, now, progress) =
        (&global.cluster, context::now(), progress::for_stderr(global.quiet));
    let verified = verify::snapshot(
        repository,
        cluster,
        &named.id,
        options(level),
        &identities,
        &progress,
        now,
    );
    let report = verified.await?;
    verify::remember(&global.settings, &named.id, &report);
    Ok((report, !named.warnings.is_empty()))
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
            false if failed => "not reached",
            false => "FAILED",
        };
        failed |= !passed;
        format!("{:<10} {state}", level.name())
    });
    let verdict = if report.ok { "good" } else { "DAMAGED" };
    let mut lines: Vec<String> = levels.collect();
    let revision =
        report.revision.map_or_else(String::new, |revision| format!(", revision {revision}"));
    let line = format!("{} is {verdict} at level {}{revision}", report.subject, report.level);
    lines.push(prose::hanging(&line, 2));
    lines.extend(report.contents.iter().map(|held| format!("\n{}", contents::human(held))));
    lines.join("\n")
}
