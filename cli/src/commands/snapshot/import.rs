//! `etcdr snapshot import`: stores a snapshot file in the repository.

use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_backup::lookup::files;
use etcdr_backup::save::SaveOutcome;
use etcdr_backup::save::import::{self, ImportRequest, TakenAt};
use etcdr_repository::newest::SKEW;
use etcdr_repository::{Repository, unpack};
use etcdr_restore_engine::check::v2_store::v2_keys_beside;
use etcdr_schemas::ExitCode;
use etcdr_setup::support::stop::StopFlag;
use etcdr_setup::{OperationKind, trust};

use super::save::{StoringFlags, add_encryption_key_notices, report_saved_snapshot};
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::overrides::ConfigOverrides;
use crate::{context, progress, times};

/// Import a snapshot file or a copy of member/snap/db
///
/// Accepts a file from `etcdctl snapshot save` or `etcdutl snapshot save`, or the db file of a
/// stopped member, either plain or as .gz, .zst, .zip, .tar or .tar.gz. The file gets the same
/// checks as a live snapshot. Its ID is derived from the time it was taken and its revision.
///
/// A snapshot file lists the members of its etcd cluster, but does not contain the cluster ID.
/// etcdr infers the ID as follows:
///
/// - If a member in the file also appears in a recent snapshot with the same cluster name, etcdr
///   uses that snapshot's cluster ID.
///
/// - Otherwise, etcdr computes the ID from the member list. The result is correct if these are the
///   cluster's original members. If the file shows that a member was removed, etcdr records the ID
///   as unknown instead.
///
/// Imported snapshots are not part of the manifest chain, which links each snapshot's manifest to
/// the previous one.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr snapshot import backup.db.gz --taken-at 2026-11-22T07:00Z")]
pub(in crate::commands) struct Args {
    /// File to import
    ///
    /// A copy of `member/snap/db` has no checksum, so `snapshot import` prints a warning and exits
    /// with code 3. Check the imported snapshot with `etcdr verify ID --level structure`. A copy
    /// taken from a running member may be inconsistent, so use `etcdr snapshot save` to back up a
    /// running member.
    ///
    /// An archive must contain one snapshot. A `.zlib` file is accepted too. Decompress or decrypt
    /// other formats, such as xz, bzip2 or gpg, yourself.
    file: PathBuf,

    /// When the snapshot was taken. For example 2026-11-22T07:00:00Z, "2026-11-22 08:00+01" or
    /// `unknown` [default: from the file's name or modification time]
    ///
    /// Without this flag, etcdr normally uses the file's modification time. It prints a note with
    /// the time that it chose, and never falls back to the time of the import. Copying a file can
    /// reset its modification time, so etcdr also checks the time in the file name. If that time is
    /// more than 5 minutes before the modification time, and a time zone cannot explain the
    /// difference, etcdr uses the time in the name.
    ///
    /// If you pass `--taken-at unknown`, or if the file has no usable timestamp, the imported
    /// snapshot is treated as older than all other snapshots. Retention rules treat snapshots
    /// without a timestamp as a separate group, and order them by the time they were imported.
    #[arg(long, value_name = "TIME", value_parser = parse_taken_at)]
    taken_at: Option<TakenAtFlag>,

    #[command(flatten)]
    storing: StoringFlags,
}

/// The value of `--taken-at`.
#[derive(Debug, Clone, Copy)]
enum TakenAtFlag {
    Time(DateTime<Utc>),
    Unknown,
}

fn parse_taken_at(text: &str) -> Result<TakenAtFlag, String> {
    if text == "unknown" {
        return Ok(TakenAtFlag::Unknown);
    }
    times::parse_time(text).map(TakenAtFlag::Time).map_err(|cause| format!("{cause}, or `unknown`"))
}

impl Args {
    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        self.storing.add_overrides(overrides);
    }

    /// Returns the time of the snapshot, from `--taken-at` or else the file's name or modification
    /// time.
    fn taken_at(&self) -> Result<TakenAt> {
        let now = context::now();
        match self.taken_at {
            Some(TakenAtFlag::Unknown) => Ok(TakenAt::Unknown),
            Some(TakenAtFlag::Time(time)) if time > now + SKEW => Err(CliError::usage(
                format!("--taken-at {time} is in the future"),
                "Set --taken-at to the time when the snapshot was taken. If you do not know that \
                 time, use `--taken-at unknown`.",
            )
            .into()),
            Some(TakenAtFlag::Time(time)) => Ok(TakenAt::Said(time)),
            None => {
                let modified = self.file.metadata().and_then(|file| file.modified()).ok();
                Ok(files::taken_at_of(&self.file, modified.map(DateTime::from), now))
            }
        }
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let repository = global.open_repository().await?;
        let label = self.file.display().to_string();
        let taken_at = self.taken_at()?;
        let (saved, is_signed) =
            import_snapshot_file(global, &repository, &self.file, label, taken_at, &stop).await?;
        report_saved_snapshot(global, saved, is_signed, None)
    }
}

/// Stores `file` as a snapshot using the command's settings. The snapshot manifest records `label`
/// as the source. Also returns whether the manifest is signed.
pub(in crate::commands) async fn import_snapshot_file(
    global: &Global,
    repository: &Repository,
    file: &Path,
    label: String,
    taken_at: TakenAt,
    stop: &StopFlag,
) -> Result<(SaveOutcome, bool)> {
    let signing_key = global.settings.signing_key()?;
    let is_signed = signing_key.is_some();
    let chosen = trust::recipients(&global.settings, repository, context::now()).await?;
    let request = ImportRequest {
        cluster: global.cluster.clone(),
        label,
        seal: global.settings.seal(chosen.recipients.clone()),
        signing_key,
        nonce: u32::from_le_bytes(context::random_bytes()?),
        tool_version: context::VERSION.to_owned(),
        taken_at,
    };

    let identities = unpack::identities_for(file, || global.load_identities())?;
    let chunks = stop.guard(unpack::open_with(file, &identities)?);
    let progress = progress::for_stderr(global.quiet);
    let saved = import::import(repository, request, Box::new(chunks), &context::now, &progress);
    let mut saved = saved.await.map_err(Failure::during_operation(OperationKind::Save))?;

    saved.notices.extend(v2_keys_beside(file));
    add_encryption_key_notices(global, Some(&mut saved), chosen).await;
    Ok((saved, is_signed))
}
