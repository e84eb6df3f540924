//! `etcdr inspect`: examines a data directory, a snapshot file or a stored snapshot.

use std::path::PathBuf;

use etcdr_backup::lookup::Reference;
use etcdr_recovery::{inspect, salvage};
use etcdr_restore_engine::inspect::Options;
use etcdr_schemas::report::WithAssumptions;
use etcdr_schemas::report::inspect::{Form, InspectReport};
use etcdr_schemas::{Diagnosis, ExitCode, NoticeKind};

use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{output, resolve, scratch};

mod render;

/// The default number of path segments by which keys are grouped.
const DEFAULT_KEY_PREFIX_DEPTH: u32 = 2;
/// The default number of prefixes to list.
const DEFAULT_KEY_PREFIXES_SHOWN: u16 = 10;

/// Examine a snapshot or data directory, even if it is corrupt
///
/// Shows disk usage, members, versions, revisions, leases, alarms and the largest key prefixes. Add
/// --wide for meta pages, buckets and raft state. Corruption is reported with its page and byte
/// offset, and everything that is still readable is shown. For a data directory, the output ends
/// with the command that recovers the most data.
///
/// The target is never modified. Exits with code 20 if the data is damaged.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr inspect backup.db
  etcdr inspect /var/lib/etcd")]
pub(super) struct Args {
    /// Database file, snapshot file, data directory or snapshot name. With a change archive, @TIME,
    /// @rREVISION and now select an exact point in time
    ///
    /// `inspect` runs the same checks as `verify --level structure`. For a local file, it also
    /// verifies the checksum.
    ///
    /// Memory use does not grow with the size of the database. If the database has more than about
    /// two million keys, `inspect` estimates the statistics for live keys from a sample. The
    /// estimates are accurate to within a fraction of a percent, and the report marks them with
    /// `"estimated": true`.
    ///
    /// `etcdr inspect` reads a snapshot directly from the repository, and needs no disk space. If a
    /// file is compressed, archived (`.gz`, `.zst`, `.zip`, `.tar`) or encrypted, etcdr first
    /// unpacks it into the temporary directory.
    #[arg(value_name = "FILE|DIR|NAME")]
    target: PathBuf,

    /// Read the database through meta page 0 or 1 instead of the newest. The older page shows the
    /// previous transaction
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(0..=1))]
    meta: Option<u8>,

    /// WAL directory, if it is outside the data directory
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,

    /// Number of path segments to group keys by
    #[arg(
        long,
        value_name = "N",
        default_value_t = DEFAULT_KEY_PREFIX_DEPTH,
        value_parser = clap::value_parser!(u32).range(1..=16)
    )]
    prefix_depth: u32,

    /// Number of prefixes to list
    #[arg(
        long,
        value_name = "N",
        default_value_t = DEFAULT_KEY_PREFIXES_SHOWN,
        value_parser = clap::value_parser!(u16).range(1..=1000)
    )]
    top: u16,

    #[command(flatten)]
    point: PointFlags,
}

impl Args {
    /// Returns the arguments to inspect `target` with the default value of every flag.
    pub(super) fn with_defaults(target: PathBuf) -> Self {
        let point = PointFlags::default();
        Self {
            target,
            meta: None,
            wal_dir: None,
            prefix_depth: DEFAULT_KEY_PREFIX_DEPTH,
            top: DEFAULT_KEY_PREFIXES_SHOWN,
            point,
        }
    }

    pub(super) async fn run(self, global: &Global) -> Result<ExitCode> {
        let mut report = self.build_report(global).await?;
        let mut notices = Vec::new();
        if report.form == Form::DataDirectory {
            let resolver = RecoveryPointLookup::new(global, self.point).resolver;
            let advise =
                salvage::advise(&resolver, &mut report, &self.target, self.wal_dir.as_deref());
            notices = Box::pin(advise).await?;
        }

        let code = if report.ok { ExitCode::Done } else { ExitCode::Damaged };
        let next = render::recovery_advice(&report);
        let report = WithAssumptions::new(report, &notices);
        output::print(global.output, report, |it| render::render_text(&it.report))?;
        notices.retain(|notice| notice.is(NoticeKind::SalvageAssumed));
        output::print_notices(&notices, global.quiet);
        if code == ExitCode::Damaged {
            output::print_stderr(" safe: Nothing was changed.");
        }
        if let Some(next) = next.filter(|_| code == ExitCode::Damaged || !global.quiet) {
            output::print_stderr(format!(" next: {next}"));
        }
        Ok(code)
    }

    /// Inspects the target, and reports everything in it that is readable.
    pub(super) async fn build_report(&self, global: &Global) -> Result<InspectReport> {
        let options = Options {
            meta: self.meta.map(usize::from),
            prefix_depth: self.prefix_depth,
            top: usize::from(self.top),
        };

        let lookup = RecoveryPointLookup::new(global, self.point);
        let source = lookup
            .find_and_build_source(&self.parse_target(global)?, &scratch::create_encrypted_file)
            .await?
            .value;
        let wal_dir = self.wal_dir.clone();
        let new_file = &scratch::create_file_in_temp_dir;
        Ok(inspect::source(&lookup.resolver, source, options, wal_dir, new_file).await?)
    }

    /// Parses the target as an existing path or, if a repository is set, as a snapshot name.
    /// Anything else is reported as a missing file, except for an invalid `@` name.
    fn parse_target(&self, global: &Global) -> Result<Reference> {
        let has_repository = global.has_repository();
        let is_time = self.target.to_string_lossy().starts_with('@');
        match resolve::parse_backup_reference(global, &self.target) {
            Ok(path @ Reference::Path(_)) => Ok(path),
            Ok(name) if has_repository => Ok(name),
            Err(error) if has_repository && is_time => Err(error),
            _ => Err(CliError {
                what: format!("no such file or directory: {}", self.target.display()),
                diagnosis: Diagnosis::permanent(
                    ExitCode::Failed,
                    "Nothing was changed.",
                    "Check the path. To inspect a stored snapshot, pass its name and \
                    --repository.",
                ),
            }
            .into()),
        }
    }
}
