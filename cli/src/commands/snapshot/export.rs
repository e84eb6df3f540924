//! `etcdr snapshot export`: writes a snapshot to a file or to stdout.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_backup::export::{self, Destination, Exported, ExportedFiles};
use etcdr_backup::lookup::{Locate, Reference};
use etcdr_platform::host_file;
use etcdr_recovery::restore::export_with_bumped_revision;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::ExportReport;
use etcdr_schemas::{Diagnosis, ExitCode};
use etcdr_setup::support::stop::StopFlag;

use crate::commands::choice::use_choice;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{context, output, scratch};

/// Export a backup as a plain etcd snapshot file
///
/// The file is decrypted, decompressed and verified against all recorded checksums. It has the
/// format of `etcdctl snapshot save`, so it works with `etcdutl snapshot restore`. It contains all
/// of the cluster's secrets, without etcdr's encryption.
///
/// Like a restore, the export exits with code 21 if a name such as `now` could mean other data,
/// for example after a loss, and prints a command for each choice. For `latest`, archived changes
/// count as newer data, unless you pass `--snapshot-only` or `--files`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr snapshot export now backup.db
  etcdr snapshot export latest --files host-files")]
pub(in crate::commands) struct Args {
    /// Recovery point to export, such as latest, now or @TIME. Also accepts latest~N, a snapshot ID
    /// or a unique part of one, and @rREVISION. With a change archive, now, @TIME and @rREVISION
    /// select an exact point in time
    name: SnapshotName,

    /// Output file, or `-` for stdout. The file must not exist, and is created with mode 0600
    #[arg(required_unless_present = "files")]
    file: Option<PathBuf>,

    /// Export the snapshot's host files into this new directory instead; see the `files` setting
    #[arg(long, value_name = "DIR", conflicts_with = "file")]
    files: Option<PathBuf>,

    /// Raise the revision by one billion and mark it as compacted, for a restore with a tool that
    /// cannot, such as k3s
    #[arg(long, conflicts_with = "files")]
    bump_revision: bool,

    #[command(flatten)]
    point: PointFlags,
}

impl Args {
    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        match (&self.file, &self.files) {
            (Some(path), _) => self.export_snapshot(global, path, stop).await,
            (None, Some(directory)) => self.export_host_files(global, directory).await,
            (None, None) => Err(CliError::usage(
                "no output file specified",
                "Pass the path of an output file, or use --files DIR to export the host files.",
            )
            .into()),
        }
    }

    /// Extracts the host files of the snapshot into the new `directory`.
    async fn export_host_files(&self, global: &Global, directory: &Path) -> Result<ExitCode> {
        let lookup = RecoveryPointLookup::new(global, PointFlags::SNAPSHOT_ONLY);
        let reference = Reference::Name(self.name.clone());
        lookup.require_repository(&reference)?;
        let chosen = lookup.resolver.choose(&reference, Locate).await;
        let (ExportedFiles { id, saved }, code) =
            Box::pin(use_choice(global, (&self.name, "export"), chosen, export::host_files))
                .await?;

        let (tarball, files) = saved.ok_or_else(|| CliError {
            what: format!("snapshot {id} has no host files"),
            diagnosis: Diagnosis::permanent(
                ExitCode::NotCovered,
                "Nothing was written.",
                "Set `files` in the configuration to include host files in future snapshots.",
            ),
        })?;

        host_file::export(&files, directory).map_err(|error| CliError {
            what: format!("cannot write {}: {error}", directory.display()),
            diagnosis: Diagnosis::permanent(
                ExitCode::Failed,
                "No existing files were overwritten.",
                "Set --files to a directory that does not exist yet. Its parent directory must \
                 exist.",
            ),
        })?;

        let report = ExportReport {
            id,
            revision: None,
            file: directory.display().to_string(),
            size: tarball.size,
            sha256: tarball.sha256,
            files: files.iter().map(|file| file.path.display().to_string()).collect(),
        };
        output::print(global.output, report, |ExportReport { files, file, .. }| {
            format!(
                "wrote {} to {file}; keep the directory private, because it contains the cluster's \
                 keys",
                counted(files.len(), "host file")
            )
        })?;
        Ok(code)
    }

    /// Writes the recovery point to `path`, or to stdout if `path` is `-`.
    async fn export_snapshot(
        &self,
        global: &Global,
        path: &Path,
        stop: StopFlag,
    ) -> Result<ExitCode> {
        let to_stdout = path == Path::new("-");
        let destination = if to_stdout {
            Destination::stream(output::stdout())
        } else {
            Destination::file(path.to_owned())?
        };

        // A point in time is built at the destination, so that it need not be copied.
        let create_file = || {
            if to_stdout { scratch::create_file_in_temp_dir() } else { Ok(OutFile::create(path)?) }
        };
        let lookup = RecoveryPointLookup::new(global, self.point);
        let reference = Reference::Name(self.name.clone());
        lookup.require_repository(&reference)?;
        let resolver = &lookup.resolver;
        let chosen = resolver.choose(&reference, lookup.to_read(&create_file)).await;

        let write = async |choice| {
            if !self.bump_revision {
                let export = export::recovery_point(choice, destination, &resolver.progress, &stop);
                return Ok::<_, Failure>(export.await?);
            }
            let clock = Arc::new(context::now);
            let bumped = export_with_bumped_revision(resolver, choice, destination, clock, &stop);
            let (exported, revision) = Box::pin(bumped).await?;
            Ok((exported, Some(revision)))
        };
        let ((exported, revision), code) =
            Box::pin(use_choice(global, (&self.name, "export"), chosen, write)).await?;

        // With the snapshot on stdout, the report would end up inside it.
        if !to_stdout {
            let Exported { id, size, sha256 } = exported;
            let file = path.display().to_string();
            let report = ExportReport { id, revision, file, size, sha256, files: Vec::new() };
            output::print(global.output, report, render_text)?;
        }
        Ok(code)
    }
}

fn render_text(report: &ExportReport) -> String {
    let ExportReport { file, size, sha256, revision, .. } = report;
    let revision_text =
        revision.map(|revision| format!(", revision {revision}")).unwrap_or_default();
    format!("wrote {file}: {size} bytes{revision_text}, sha256 {sha256}")
}
