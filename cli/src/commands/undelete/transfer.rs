//! `--to` and `--from`: the identity is on one machine, and etcd's certificates are on another.

use std::fs::File;
use std::io::{self, BufReader, Read as _};
use std::path::{Path, PathBuf};

use etcdr_operations::undelete::{Objects, Plan, group_by_kind};
use etcdr_repository::keys::EncryptTo;
use etcdr_repository::{Identities, Recipients};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::UndeleteReport;
use etcdr_schemas::{Diagnose as _, ExitCode};

use super::render;
use super::source::Request;
use crate::context::blocking;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::output;

/// Bytes that are read of the file with the passphrase.
const MAX_PASSPHRASE: u64 = 4096;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "On two machines")]
pub(super) struct TransferFlags {
    /// Write the objects into an encrypted file, and do not ask etcd
    #[arg(long, value_name = "FILE", group = "transfer")]
    #[arg(conflicts_with_all = ["yes", "replace", "force", "watch", "receipt"])]
    to: Option<PathBuf>,

    /// Take the objects from a file of --to, and do not ask the repository
    #[arg(long, value_name = "FILE", group = "transfer")]
    #[arg(conflicts_with_all = ["source", "namespace", "all_namespaces", "prefix"])]
    #[arg(conflicts_with_all = ["all_kinds", "snapshot_only", "recipient"])]
    from: Option<PathBuf>,

    /// age recipient of that file, or a file of them (repeatable); --identity opens it
    #[arg(long, value_name = "AGE", requires = "transfer", conflicts_with = "passphrase_file")]
    recipient: Vec<String>,

    /// File whose first line is the passphrase of that file
    #[arg(long, value_name = "FILE", requires = "transfer")]
    passphrase_file: Option<PathBuf>,
}

/// The file of `--to`. It gets its name when it is whole.
pub(super) struct Target {
    name: String,
    file: OutFile,
    to: EncryptTo,
}

impl TransferFlags {
    pub(super) const fn has_input(&self) -> bool {
        self.from.is_some()
    }

    /// Checks `--to`, before anything is read.
    pub(super) fn target(&self) -> Result<Option<Target>> {
        let Some(path) = &self.to else { return Ok(None) };
        let to = match &self.passphrase_file {
            Some(file) => EncryptTo::Passphrase(passphrase(file)?),
            None if self.recipient.is_empty() => {
                let what = "the file of --to may hold Secrets, and is always encrypted";
                return Err(CliError::usage(what, "Add --passphrase-file or --recipient.").into());
            }
            None => EncryptTo::Recipients(Recipients::parse_or_read(&self.recipient)?),
        };
        Ok(Some(Target { name: path.display().to_string(), file: OutFile::create(path)?, to }))
    }

    /// The objects of `--from`.
    pub(super) async fn read(&self, global: &Global) -> Result<Objects> {
        let path = self.from.clone().unwrap_or_default();
        let file = BufReader::new(File::open(&path).map_err(|error| unread(&path, &error))?);
        let identities = match &self.passphrase_file {
            Some(file) => Identities::of_passphrase(passphrase(file)?),
            None => global.identities()?,
        };
        let read = move || {
            let name = path.display().to_string();
            let failed = |code, what, next| CliError { code, ..CliError::usage(what, next) };
            let damaged =
                |what| failed(ExitCode::Damaged, what, "Write it anew with --to, and copy it.");
            match identities.decrypt_file(file, &name) {
                Ok(mut plain) => Objects::read(&mut plain)
                    .map_err(|error| damaged(format!("{name} is damaged: {error}"))),
                Err(error) if error.exit_code() == ExitCode::Key => Err(failed(
                    ExitCode::Key,
                    format!("no passphrase or identity was given that opens {name}"),
                    "Say --passphrase-file as for --to, or the --identity of its --recipient.",
                )),
                Err(error) => Err(damaged(error.to_string())),
            }
        };
        Ok(blocking(read).await??)
    }
}

impl Target {
    /// Writes the objects and prints the report. Returns whether a requested name is missing.
    pub(super) async fn export(self, global: &Global, request: Request) -> Result<bool> {
        let Request { objects, pinned, .. } = request;
        let Self { name, file, to } = self;
        let exported = objects.all.iter().filter(|object| !object.is_omitted());
        let report = UndeleteReport {
            lost: group_by_kind(exported.map(|object| &*object.key)),
            file: Some(name.clone()),
            pinned_command: pinned.map(|command| command.to_string()),
            ..Plan::default().preview(&objects)
        };

        let write = move || -> Result<()> {
            Ok(to.encrypt(file, &name, |out| objects.write(out))?.commit()?)
        };
        blocking(write).await??;

        let has_warnings = report.has_warnings();
        output::print(global.output, report, render::export_report)?;
        Ok(has_warnings)
    }
}

fn passphrase(path: &Path) -> Result<String, CliError> {
    let text = File::open(path).and_then(|file| io::read_to_string(file.take(MAX_PASSPHRASE)));
    let text = text.map_err(|error| unread("the file of --passphrase-file".as_ref(), &error))?;
    let line = text.lines().next().filter(|line| !line.is_empty()).map(str::to_owned);
    let next = "Write it into the first line of the file.";
    line.ok_or_else(|| CliError::usage("the passphrase is empty", next))
}

fn unread(path: &Path, error: &io::Error) -> CliError {
    CliError::usage(format!("cannot read {}: {error}", path.display()), "Check the path.")
}
