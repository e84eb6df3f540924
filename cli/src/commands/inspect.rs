//! `etcdr inspect`: decides whether the target is a directory, a file or a snapshot, and shows it.

use std::path::PathBuf;

use etcdr_operations::inspect;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::inspect::{self as engine, Options};
use etcdr_schemas::ExitCode;
use etcdr_schemas::report::InspectReport;

use crate::context::blocking;
use crate::exit::CliError;
use crate::failure::Result;
use crate::moments::{self, MomentFlags};
use crate::options::Global;
use crate::{files, output, progress, resolve, times};

mod render;
mod unpacked;

pub(in crate::commands) use unpacked::PlainFile;

/// Segments of a prefix, unless said otherwise.
const PREFIX_DEPTH: u32 = 2;
/// Prefixes that are listed, unless said otherwise.
const TOP: u16 = 10;

/// Look into a database, a snapshot or a data directory, damaged ones too
///
/// Shows meta pages, buckets, space, members, versions, revisions, leases, alarms and the largest
/// prefixes of keys. What is damaged is named with page and byte, and the rest is shown all the
/// same. Nothing is written. Exit code 20 means that something is damaged.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr inspect backup.db
  etcdr inspect /var/lib/etcd")]
pub(super) struct Args {
    /// A database, a snapshot file or a data directory; otherwise the name of a snapshot in the
    /// repository, or with a stream @TIME, @rREVISION or now
    #[arg(value_name = "FILE|DIR|NAME")]
    target: PathBuf,

    /// Look through meta page 0 or 1 instead of the newest: the older one shows the transaction
    /// before
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=1))]
    meta: Option<u8>,

    /// Directory of the log, when it is not in the data directory
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,

    /// Segments of a key that make its prefix
    #[arg(
        long,
        value_name = "N",
        default_value_t = PREFIX_DEPTH,
        value_parser = clap::value_parser!(u32).range(1..=16)
    )]
    prefix_depth: u32,

    /// Prefixes that are listed
    #[arg(
        long,
        value_name = "N",
        default_value_t = TOP,
        value_parser = clap::value_parser!(u16).range(1..=1000)
    )]
    top: u16,

    #[command(flatten)]
    moment: MomentFlags,
}

impl Args {
    /// Looks with the defaults of all flags.
    pub(super) fn of(target: PathBuf) -> Self {
        let moment = MomentFlags::default();
        Self { target, meta: None, wal_dir: None, prefix_depth: PREFIX_DEPTH, top: TOP, moment }
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let report = self.report(global).await?;
        let code = if report.ok { ExitCode::Done } else { ExitCode::Damaged };
        if !report.ok {
            output::say(" safe: Looking changed nothing.");
            output::say(format!(" next: {}", render::next(&report)));
        }
        output::print(global.output, report, render::human)?;
        Ok(code)
    }

    /// Reads all that can be read of the target.
    pub(super) async fn report(&self, global: &Global) -> Result<InspectReport> {
        let progress = progress::for_stderr(global.quiet);
        let options = Options {
            meta: self.meta.map(usize::from),
            prefix_depth: self.prefix_depth,
            top: usize::from(self.top),
        };
        let path = self.target.clone();
        if path.is_dir() {
            let wal_dir = self.wal_dir.clone();
            let inspect =
                move || engine::data_dir(&path, wal_dir.as_deref(), options, progress.as_ref());
            return Ok(blocking(inspect).await??);
        }
        if path.exists() {
            let file = PlainFile::open(global, &path).await?;
            let inspect = move || engine::file(&file.path(), options, progress.as_ref());
            let report = blocking(inspect).await??;
            return Ok(InspectReport { subject: path.display().to_string(), ..report });
        }
        let name = self.name(global)?;
        if global.settings.config.repository.has_files() {
            let fetched = files::fetch(global, &name).await?;
            let subject = fetched.file.facts.name.clone();
            let inspect = move || engine::file(&fetched.path(), options, progress.as_ref());
            return Ok(InspectReport { subject, ..blocking(inspect).await?? });
        }
        let repository = global.open().await?;
        let written = self.moment.write(global, &repository, &name, &moments::temporary).await?;
        if let Some((built, _)) = written {
            let path = built.written.path();
            let inspect = move || engine::file(&path, options, progress.as_ref());
            let report = blocking(inspect).await??;
            return Ok(InspectReport { subject: name.to_string(), ..report });
        }
        let id = resolve::find(global, &repository, &name).await?.id;
        let identities = global.identities()?;
        let inspected =
            inspect::snapshot(&repository, &global.cluster, &id, &identities, options, &progress);
        Ok(inspected.await?)
    }

    /// The target as the name of a snapshot; a path that is not there is said to be missing.
    fn name(&self, global: &Global) -> Result<SnapshotName> {
        let text = self.target.to_str().unwrap_or_default();
        if text.starts_with('@') && global.names_repository() {
            return Ok(times::name(text)?);
        }
        if global.settings.config.repository.has_files()
            && let Ok(name) = times::name(text)
        {
            return Ok(name);
        }
        let name = text.parse().ok().filter(|_| global.names_repository());
        name.ok_or_else(|| {
            CliError {
                what: format!("there is no file or directory {}", self.target.display()),
                safe: "Nothing was done.".into(),
                next: "Check the path; to look into a snapshot, name it and its --repository."
                    .into(),
                code: ExitCode::Failed,
            }
            .into()
        })
    }
}
