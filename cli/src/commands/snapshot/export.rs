//! `etcdr snapshot export`: writes a snapshot to a file or to stdout.

use std::fs::File;
use std::path::{Path, PathBuf};

use etcdr_operations::archive::BuiltMoment;
use etcdr_operations::export::{self, Destination};
use etcdr_operations::host_files;
use etcdr_operations::stop::StopFlag;
use etcdr_repository::{Repository, SnapshotName};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::ExitCode;
use etcdr_schemas::report::ExportReport;

use crate::context::blocking;
use crate::exit::CliError;
use crate::failure::Result;
use crate::moments::{self, MomentFlags};
use crate::options::Global;
use crate::{output, progress, replicas, resolve};

/// Write a snapshot as the plain file that `etcdctl snapshot save` writes
///
/// The file is decrypted and decompressed, checked against every recorded digest, and can be given
/// to `etcdutl snapshot restore`. It holds every secret of the cluster in the clear.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr snapshot export latest backup.db
  etcdr snapshot export latest --files host-files")]
pub(in crate::commands) struct Args {
    /// latest, latest~N, an id or an unambiguous part of one, @TIME, @rREVISION, now. With a
    /// stream, the last three are exact
    name: SnapshotName,

    /// The file to write, mode 0600; it must not exist. `-` is stdout
    #[arg(required_unless_present = "files")]
    file: Option<PathBuf>,

    /// Write the files of the host that were saved with it (`files`) below this new folder instead
    #[arg(long, value_name = "DIR", conflicts_with = "file")]
    files: Option<PathBuf>,

    #[command(flatten)]
    moment: MomentFlags,
}

impl Args {
    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let global = &replicas::newest(global, &self.name).await?;
        let done = match (&self.file, &self.files) {
            (Some(path), _) => self.export(global, path, stop).await,
            (None, Some(folder)) => self.export_files(global, folder).await,
            (None, None) => Err(CliError::usage("nowhere to write", "name a file").into()),
        };
        match done {
            Err(error) => Err(replicas::advised(global, &self.name, error).await),
            done => done,
        }
    }

    async fn export_files(&self, global: &Global, folder: &Path) -> Result<ExitCode> {
        let repository = global.open().await?;
        let named = resolve::find(global, &repository, &self.name).await?;
        let manifest = repository.manifest(&global.cluster, &named.id).await?.manifest;
        let archive = manifest.files.as_ref().ok_or_else(|| CliError {
            what: format!("no files were saved with {}", named.id),
            safe: "Nothing was written.".into(),
            next: "`files` in the configuration names those of later snapshots.".into(),
            code: ExitCode::NotCovered,
        })?;
        let files = repository.host_files(&manifest, &global.identities()?).await?;
        host_files::export(&files, folder).map_err(|error| CliError {
            what: format!("cannot write {}: {error}", folder.display()),
            safe: "Nothing was replaced.".into(),
            next: "Name a folder that does not exist yet, in one that does.".into(),
            code: ExitCode::Failed,
        })?;
        let report = ExportReport {
            id: named.id,
            revision: None,
            file: folder.display().to_string(),
            size: archive.size,
            sha256: archive.sha256,
            files: files.iter().map(|file| file.path.display().to_string()).collect(),
        };
        output::print(global.output, report, |ExportReport { files, file, .. }| {
            format!("{} files written below {file}: they hold the cluster's keys", files.len())
        })?;
        Ok(named.code())
    }

    async fn export(&self, global: &Global, path: &Path, stop: StopFlag) -> Result<ExitCode> {
        let to_stdout = path == Path::new("-");
        let destination = if to_stdout {
            Destination::stream(output::stdout())
        } else {
            Destination::file(path.to_owned())?
        };
        let repository = global.open().await?;
        let (cluster, identities) = (&global.cluster, global.identities()?);
        if let Some(code) = self.export_moment(global, &repository, path).await? {
            return Ok(code);
        }
        let progress = progress::for_stderr(global.quiet);
        let named = resolve::find(global, &repository, &self.name).await?;
        let (id, code) = (named.id, named.code());
        let exported =
            export::snapshot(&repository, cluster, id, &identities, destination, &progress, &stop);
        let exported = exported.await?;
        if to_stdout {
            // stdout carries the snapshot: the report would end up in it.
            return Ok(code);
        }
        let report = ExportReport {
            id: exported.id,
            revision: None,
            file: path.display().to_string(),
            size: exported.size,
            sha256: exported.sha256,
            files: Vec::new(),
        };
        output::print(global.output, report, human)?;
        Ok(code)
    }

    /// Writes a moment of the stream, where it was named and there is a stream.
    async fn export_moment(
        &self,
        global: &Global,
        repository: &Repository,
        path: &Path,
    ) -> Result<Option<ExitCode>> {
        let to_stdout = path == Path::new("-");
        let file = || if to_stdout { moments::temporary() } else { Ok(OutFile::create(path)?) };
        let written = self.moment.write(global, repository, &self.name, &file).await?;
        let Some((built, sha256)) = written else { return Ok(None) };
        let code = moments::code(&built);
        let BuiltMoment { found, written, .. } = built;
        if to_stdout {
            let path = written.path();
            let copy = move || std::io::copy(&mut File::open(path)?, &mut output::stdout());
            blocking(copy).await??;
            return Ok(Some(code));
        }
        let report = ExportReport {
            id: found.base,
            revision: Some(found.revision),
            file: path.display().to_string(),
            size: written.size,
            sha256,
            files: Vec::new(),
        };
        written.keep()?;
        output::print(global.output, report, human)?;
        Ok(Some(code))
    }
}

fn human(report: &ExportReport) -> String {
    let ExportReport { file, size, sha256, revision, .. } = report;
    let at = revision.map(|revision| format!(", revision {revision}")).unwrap_or_default();
    format!("{file} written: {size} bytes{at}, sha256 {sha256}")
}
