//! `etcdr snapshot export`: writes a snapshot to a file or to stdout.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_operations::archive::BuiltPoint;
use etcdr_operations::export::{self, Destination, Exported};
use etcdr_operations::lookup::{Reference, Source, StoredSnapshot};
use etcdr_operations::platform::host_file;
use etcdr_operations::restore::{Choice, export_with_bumped_revision};
use etcdr_operations::support::stop::StopFlag;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::ExitCode;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::ExportReport;

use crate::commands::choice::confirm_choice;
use crate::context::{self, run_blocking};
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::resolve::{PointFlags, RecoveryPointLookup};
use crate::{output, replicas, resolve, scratch};

/// Export a backup as a plain etcd snapshot file
///
/// The file is decrypted, decompressed and verified against all recorded checksums. It has the
/// format of `etcdctl snapshot save`, so it works with `etcdutl snapshot restore`. It contains all
/// of the cluster's secrets, without etcdr's encryption.
///
/// Like a restore, the export exits with code 21 if a name such as `now` could mean other data,
/// for example after a loss, and prints a command for each choice.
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
            (None, Some(directory)) => {
                let lookup = RecoveryPointLookup::new(global, PointFlags::SNAPSHOT_ONLY);
                let selected = lookup.select_repository(&self.name).await?;
                match Self::export_host_files(&selected.global, &selected.value, directory).await {
                    Ok(ExitCode::Done) => Ok(selected.exit_code()),
                    Ok(code) => Ok(code),
                    Err(error) => {
                        Err(replicas::with_replica_hint(&selected.global, &self.name, error).await)
                    }
                }
            }
            (None, None) => Err(CliError::usage(
                "no output file specified",
                "Pass the path of an output file, or use --files DIR to export the host files.",
            )
            .into()),
        }
    }

    /// Extracts the host files of snapshot `name` into the new `directory`.
    async fn export_host_files(
        global: &Global,
        name: &SnapshotName,
        directory: &Path,
    ) -> Result<ExitCode> {
        let repository = global.open_repository().await?;
        let (id, code) = resolve::find_snapshot_in(global, &repository, name).await?;
        let manifest = repository.manifest(&global.cluster, &id).await?.manifest;

        let tarball = manifest.files.as_ref().ok_or_else(|| CliError {
            what: format!("snapshot {id} has no host files"),
            safe: "Nothing was written.".into(),
            next: "Set `files` in the configuration to include host files in future snapshots."
                .into(),
            code: ExitCode::NotCovered,
        })?;

        let files = repository.host_archive(&manifest, &global.load_identities()?).await?.files;
        host_file::export(&files, directory).map_err(|error| CliError {
            what: format!("cannot write {}: {error}", directory.display()),
            safe: "No existing files were overwritten.".into(),
            next: "Set --files to a directory that does not exist yet. Its parent directory must \
                 exist."
                .into(),
            code: ExitCode::Failed,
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
        let found = lookup.look_up_and_build(&reference, &create_file).await?;
        let mut choice = Choice::new(self.name.clone());
        choice.add_lookup(&found).await;
        confirm_choice(&choice, None, "export")?;

        let resolved = lookup.report_lookup(&reference, found).await?;
        let code = resolved.exit_code();

        let progress = &lookup.resolver.progress;
        let (exported, revision) = match resolved.value {
            source if self.bump_revision => {
                let (resolver, clock) = (&lookup.resolver, Arc::new(context::now));
                let bumped =
                    export_with_bumped_revision(resolver, source, destination, clock, &stop);
                Box::pin(bumped).await.map(|(exported, revision)| (exported, Some(revision)))?
            }
            Source::Snapshot(open, StoredSnapshot { id, .. }) => {
                let (repository, cluster) = (&open.repository, &global.cluster);
                let keys = global.load_identities()?;
                let export =
                    export::snapshot(repository, cluster, id, &keys, destination, progress, &stop);
                match export.await {
                    Ok(exported) => (exported, None),
                    Err(error) => {
                        let (global, error) = (&resolved.global, error.into());
                        return Err(replicas::with_replica_hint(global, &self.name, error).await);
                    }
                }
            }
            Source::PointInTime(_, built) => {
                let revision = built.found.revision;
                (finish_point_in_time(built, to_stdout).await?, Some(revision))
            }
            Source::External(file) => (export::external(*file, destination, &stop).await?, None),
            Source::File(_) | Source::DataDirectory(_) => {
                return Err(Failure::from_message(
                    "only snapshots in a repository can be exported",
                ));
            }
        };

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

/// Finalizes the database built for a point in time, and keeps the file or copies it to stdout.
async fn finish_point_in_time(built: BuiltPoint, to_stdout: bool) -> Result<Exported> {
    let BuiltPoint { found, mut written, .. } = built;
    let sha256 = written.append_checksum().await?;
    let exported = Exported { id: found.base, size: written.size, sha256 };

    if to_stdout {
        let path = written.path();
        run_blocking(move || std::io::copy(&mut File::open(path)?, &mut output::stdout()))
            .await??;
    } else {
        written.keep()?;
    }
    Ok(exported)
}

fn render_text(report: &ExportReport) -> String {
    let ExportReport { file, size, sha256, revision, .. } = report;
    let revision_text =
        revision.map(|revision| format!(", revision {revision}")).unwrap_or_default();
    format!("wrote {file}: {size} bytes{revision_text}, sha256 {sha256}")
}
