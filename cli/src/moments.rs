//! Moments of the stream, as they are named on the command line.

use std::io;
use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_operations::archive::finder::Finder;
use etcdr_operations::archive::{BuiltMoment, Error, FoundMoment, MakeFile, MomentName};
use etcdr_operations::restore::{self, BuildOptions, Opened, Restorable};
use etcdr_operations::trust::memory::Memory;
use etcdr_repository::{Error as RepositoryError, Identities, Repository, SnapshotName};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::History;
use etcdr_schemas::{ExitCode, HasNotices as _, NoticeKind, Sha256Digest};

use crate::failure::Result;
use crate::options::Global;
use crate::{context, files, output, progress};

/// Whether a name may mean a moment between two snapshots.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct MomentFlags {
    /// Take the snapshot at or before @TIME or @rREVISION, also where the stream has that moment
    #[arg(long)]
    pub(crate) snapshot_only: bool,
}

impl MomentFlags {
    /// The moment that a name means. A command without one needs no key, and must not ask for the
    /// file that holds it.
    pub(crate) fn means(self, name: &SnapshotName) -> Option<MomentName> {
        MomentName::of(name).filter(|_| !self.snapshot_only)
    }

    /// The moment that a name means, where it means one of the stream.
    pub(crate) async fn find(
        self,
        global: &Global,
        finder: &Finder<'_>,
        name: &SnapshotName,
    ) -> Result<Option<FoundMoment>> {
        let Some(moment) = self.means(name) else { return Ok(None) };
        let found = finder.find(moment, name.cluster_id()).await?;
        if found.is_none() {
            not_archived(global, name);
        }
        Ok(found)
    }

    /// Opens what a name means for a restore, and says what that is.
    pub(crate) async fn open(
        self,
        global: &Global,
        name: &SnapshotName,
        build: BuildOptions<'_>,
        skip_hash_check: bool,
    ) -> Result<(Opened, Option<BuiltMoment>)> {
        if global.settings.config.repository.has_files() {
            let fetched = files::fetch(global, name).await?;
            return Ok((restore::open_fetched(&fetched, skip_hash_check).await?, None));
        }
        let (repository, identities) = (global.open().await?, global.identities()?);
        let source = if self.snapshot_only {
            Restorable::Snapshot(name)
        } else {
            Restorable::Name(name, build)
        };
        let opened = restore::open(&finder(global, &repository, &identities), source).await;
        match &opened {
            Ok((_, Some(built))) => say(global, name, built),
            Ok((_, None)) | Err(Error::Repository(RepositoryError::UnknownSnapshot { .. }))
                if self.means(name).is_some() =>
            {
                not_archived(global, name);
            }
            _ => {}
        }
        Ok(opened?)
    }

    /// Builds the moment that a name means, where it means one of the stream.
    pub(crate) async fn build(
        self,
        global: &Global,
        repository: &Repository,
        name: &SnapshotName,
        history: History,
        file: &MakeFile<'_>,
    ) -> Result<Option<BuiltMoment>> {
        let Some(moment) = self.means(name) else { return Ok(None) };
        let identities = global.identities()?;
        let finder = finder(global, repository, &identities);
        let progress = progress::for_stderr(global.quiet);
        let built = finder.build(moment, name.cluster_id(), history, file, &progress).await?;
        match &built {
            Some(built) => say(global, name, built),
            None => not_archived(global, name),
        }
        Ok(built)
    }

    /// The same as a whole snapshot file, with SHA-256 of it. What is damaged and was passed over
    /// is said.
    pub(crate) async fn write(
        self,
        global: &Global,
        repository: &Repository,
        name: &SnapshotName,
        file: &MakeFile<'_>,
    ) -> Result<Option<(BuiltMoment, Sha256Digest)>> {
        let built = self.build(global, repository, name, History::All, file).await?;
        let Some(mut built) = built else { return Ok(None) };
        output::notices(&built.notices(), false);
        let sha256 = built.written.seal().await?;
        Ok(Some((built, sha256)))
    }
}

/// Says that a name means the snapshot before it.
fn not_archived(global: &Global, name: &SnapshotName) {
    if !global.quiet {
        let means = if name.is_now() { "newest snapshot" } else { "snapshot at or before it" };
        output::notice(
            &NoticeKind::PitrNotArchived.with(format!(
                "changes are not archived here (`stream`): {name} means the {means}"
            )),
        );
    }
}

/// Looks for moments with the keys of the command, and with what this machine remembers.
pub(crate) fn finder<'a>(
    global: &'a Global,
    repository: &'a Repository,
    identities: &'a Identities,
) -> Finder<'a> {
    let finder = Finder::new(repository, &global.cluster, identities, context::now());
    finder.with_memory(Memory::of(&global.settings))
}

/// The exit code of what was made of a moment.
pub(crate) fn code(built: &BuiltMoment) -> ExitCode {
    if built.warnings.is_empty() { ExitCode::Done } else { ExitCode::Warnings }
}

/// A file for the database of a moment, in a folder where it is needed for a while.
pub(crate) fn file_in(folder: &Path) -> Result<OutFile, Error> {
    let random = context::random_hex::<8>().map_err(|error| io::Error::other(error.to_string()))?;
    Ok(OutFile::create(&folder.join(format!(".etcdr-point-{random}")))?)
}

/// The same in the folder for temporary files.
pub(crate) fn temporary() -> Result<OutFile, Error> {
    file_in(&std::env::temp_dir())
}

/// Says which moment was meant, what it is built from, and whether that was proven.
fn say(global: &Global, name: &SnapshotName, BuiltMoment { found, written, .. }: &BuiltMoment) {
    if global.quiet {
        return;
    }
    let time = |at: DateTime<Utc>| at.format("%Y-%m-%d %H:%M:%S%.3f UTC");
    let at = found.at.map(|at| format!(", {}", time(at)));
    let changes = found.segments();
    let from = if found.is_cut_back() {
        ", which was taken later".to_owned()
    } else {
        format!(
            " and {} of changes in {changes} {}",
            output::bytes(found.changed_bytes()),
            if changes == 1 { "object" } else { "objects" },
        )
    };
    output::notice(&NoticeKind::PitrResolved.with(format!(
        "{name} is revision {}{}, from snapshot {}{from}",
        found.revision,
        at.unwrap_or_default(),
        found.base
    )));
    match found.next {
        Some(next) if next.late => output::notice(&NoticeKind::PitrNextChangeLate.with(format!(
            "the next change was received late, at {}: it may have been made before {name}",
            time(next.at)
        ))),
        Some(next) => output::notice(
            &NoticeKind::PitrNextChange.with(format!("the next change came at {}", time(next.at))),
        ),
        None => {}
    }
    output::notice(&match &written.proven {
        Some(said) => NoticeKind::PitrHashVerified.with(format!(
            "compared with what a member had said of revision {}: the HashKV is the same",
            said.revision
        )),
        None => NoticeKind::PitrChecksumsVerified
            .with("its changes have the sums that were noted; no member had said its HashKV yet"),
    });
}
