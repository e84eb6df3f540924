//! `undelete --to` and `--from`: transfer objects from the host that has the decryption key to a
//! host that can reach etcd, in an encrypted file or through a pipe.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, IsTerminal as _, Read, Write as _};
use std::path::{Path, PathBuf};

use etcdr_repository::keys::EncryptTo;
use etcdr_repository::{Identities, Recipients, read_secret_file};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::UndeleteReport;
use etcdr_schemas::{Diagnose as _, Diagnosis, ExitCode, key_text};
use etcdr_undo::undelete::{Objects, Plan, group_by_kind};

use super::layout::Layout;
use super::render;
use super::source::ObjectsToRestore;
use crate::context::run_blocking;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::output;

const MAX_PASSPHRASE_BYTES: u64 = 4096;

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "Transfer between hosts")]
pub(super) struct TransferFlags {
    /// Export the objects instead of writing them to etcd. The output is an encrypted file, or a
    /// pipe if FILE is -
    #[arg(long, value_name = "FILE", group = "transfer")]
    #[arg(conflicts_with_all = ["yes", "replace", "force", "watch", "receipt"])]
    to: Option<PathBuf>,

    /// Read objects exported with --to; - reads them from a pipe
    #[arg(long, value_name = "FILE", group = "transfer")]
    #[arg(conflicts_with_all = ["source", "namespace", "all_namespaces", "prefix"])]
    #[arg(conflicts_with_all = ["all_kinds", "snapshot_only", "recipient"])]
    from: Option<PathBuf>,

    /// Public key to encrypt the --to file to; repeatable. May be a file with one per line. Decrypt
    /// with --identity
    ///
    /// The file is not signed, so anyone who knows the recipient's public key could forge it. For
    /// this reason, preview the file's contents before you pass `--yes`.
    #[arg(long, value_name = "AGE", requires = "transfer", conflicts_with = "passphrase_file")]
    recipient: Vec<String>,

    /// Read the passphrase for --to or --from from the first line of this file
    #[arg(long, value_name = "FILE", requires = "transfer")]
    passphrase_file: Option<PathBuf>,
}

/// The destination of `--to`.
pub(super) enum ExportDestination {
    /// An encrypted file. `name` is its path, for messages.
    File { name: String, file: Box<OutFile>, encryption: EncryptTo },
    /// Standard output, which may be unencrypted only if it is a pipe.
    Stdout(Option<EncryptTo>),
}

impl TransferFlags {
    /// Returns `true` if the objects come from an export (`--from`) rather than from a backup.
    pub(super) const fn reads_from_export(&self) -> bool {
        self.from.is_some()
    }

    /// Returns `true` if the objects arrive on stdin, in which case the user is probably on another
    /// host.
    pub(super) fn reads_stdin(&self) -> bool {
        self.from.as_deref().is_some_and(is_stdio)
    }

    /// Validates and opens the destination of `--to`, if set. Call this before reading any objects.
    pub(super) fn open_export_destination(&self) -> Result<Option<ExportDestination>> {
        let Some(path) = &self.to else { return Ok(None) };
        let encryption = match &self.passphrase_file {
            Some(file) => Some(EncryptTo::Passphrase(read_passphrase(file)?)),
            None if self.recipient.is_empty() => None,
            None => Some(EncryptTo::Recipients(Recipients::parse_or_read(&self.recipient)?)),
        };

        match (is_stdio(path), encryption) {
            (true, _) if io::stdout().is_terminal() => {
                let next = "Pipe the output into `etcdr undelete --from -`.";
                Err(CliError::usage("cannot write exported objects to a terminal", next).into())
            }
            (true, encryption) if encryption.is_some() || output::stdout_is_pipe() => {
                Ok(Some(ExportDestination::Stdout(encryption)))
            }
            (false, Some(encryption)) => {
                let file = Box::new(OutFile::create(path)?);
                Ok(Some(ExportDestination::File {
                    name: path.display().to_string(),
                    file,
                    encryption,
                }))
            }
            _ => Err(CliError::usage(
                "the output file (--to) must be encrypted, because it may contain Secrets",
                "Add --passphrase-file or --recipient, or write to a pipe with --to -.",
            )
            .into()),
        }
    }

    /// Reads and verifies the whole input of `--from`.
    pub(super) async fn read_exported_objects(&self, global: &Global) -> Result<Objects> {
        let path = self.from.clone().unwrap_or_default();
        let identities = match &self.passphrase_file {
            Some(file) => Identities::of_passphrase(read_passphrase(file)?),
            None => global.load_identities()?,
        };

        let read = move || {
            if is_stdio(&path) {
                return read_export_from_stdin(&identities);
            }
            let file = File::open(&path).map_err(|error| file_read_error(&path, &error))?;
            decrypt_export(BufReader::new(file), &path.display().to_string(), &identities)
        };
        Ok(run_blocking(read).await??)
    }
}

/// Reads an export from stdin. An unencrypted export is accepted only from a pipe.
fn read_export_from_stdin(identities: &Identities) -> Result<Objects, CliError> {
    let no_data_error = || CliError {
        what: "cannot read the objects: stdin is empty or a terminal".to_owned(),
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "Nothing was changed.",
            "Check that the command before the pipe succeeds. If you use `kubectl exec`, run it \
            with -i and without -t.",
        ),
    };
    if io::stdin().is_terminal() {
        return Err(no_data_error());
    }

    let mut input = io::stdin().lock();
    let start = input.fill_buf().map_err(|error| file_read_error("stdin".as_ref(), &error))?;
    match start.first() {
        None => Err(no_data_error()),
        // An unencrypted export starts with "etcdr", whereas an age file does not.
        Some(b'e') if output::is_pipe(io::stdin()) => parse_export(&mut input, "stdin"),
        Some(b'e') => Err(CliError::usage(
            "an unencrypted export can be read only from a pipe, not from a file",
            "Delete the file, because it may contain Secrets. Then pipe the output of `etcdr \
             undelete --to -` directly into this command.",
        )),
        Some(_) => decrypt_export(input, "stdin", identities),
    }
}

fn decrypt_export(
    input: impl BufRead,
    name: &str,
    identities: &Identities,
) -> Result<Objects, CliError> {
    match identities.decrypt_file(input, name) {
        Ok(mut plaintext) => parse_export(&mut plaintext, name),
        Err(error) if error.exit_code() == ExitCode::Key => Err(CliError::usage(
            format!("cannot decrypt {name} with the given passphrase or decryption key"),
            "If the objects were exported with --passphrase-file, pass the same passphrase \
                 file. If they were exported with --recipient, pass the matching decryption key \
                 with --identity.",
        )
        .with_code(ExitCode::Key)),
        Err(error) => Err(corrupt_export_error(error.to_string())),
    }
}

fn parse_export(input: &mut dyn Read, name: &str) -> Result<Objects, CliError> {
    Objects::read(input)
        .map_err(|error| corrupt_export_error(format!("cannot use {name}: {error}")))
}

fn corrupt_export_error(what: String) -> CliError {
    let next = "Export the objects again with --to, and repeat the transfer.";
    CliError {
        what,
        diagnosis: Diagnosis::permanent(ExitCode::Damaged, "Nothing was changed.", next),
    }
}

impl ExportDestination {
    /// Writes the objects and prints the report. Returns `true` if a requested name was not found.
    pub(super) async fn export(self, global: &Global, request: ObjectsToRestore) -> Result<bool> {
        let ObjectsToRestore { objects, repeatable_command, .. } = request;
        let exported = objects.all.iter().filter(|object| !object.is_omitted());
        let mut report = UndeleteReport {
            lost: group_by_kind(exported.map(|object| &*object.key)),
            pinned_command: repeatable_command.map(|command| command.into_command().to_string()),
            ..Plan::default().preview(&objects)
        };
        if let Self::File { name, .. } = &self {
            report.file = Some(name.clone());
        }

        run_blocking(move || self.write(&objects)).await??;

        let has_warnings = report.has_warnings();
        if report.file.is_some() {
            output::print(global.output, report, |report| {
                render::file_export_report(report, Layout::new(global.wide))
            })?;
        } else if !global.quiet {
            output::print_result_to_stderr(report, render::piped_export_report);
        }
        Ok(has_warnings)
    }

    fn write(self, objects: &Objects) -> Result<()> {
        let write = |out: &mut dyn io::Write| objects.write(out);
        match self {
            Self::File { name, file, encryption } => {
                Ok(encryption.encrypt(*file, &name, write)?.commit()?)
            }
            Self::Stdout(encryption) => {
                let mut out = BufWriter::new(output::stdout());
                match encryption {
                    Some(encryption) => out = encryption.encrypt(out, "stdout", write)?,
                    None => write(&mut out)?,
                }
                Ok(out.flush()?)
            }
        }
    }
}

/// Returns `true` if `path` is `-`, which stands for stdin or stdout.
pub(super) fn is_stdio(path: &Path) -> bool {
    path == Path::new("-")
}

/// Reads the passphrase from the first line of the file at `path`.
fn read_passphrase(path: &Path) -> Result<String, CliError> {
    let text =
        read_secret_file(path, MAX_PASSPHRASE_BYTES).and_then(|bytes| key_text::passphrase(&bytes));
    let text = text.map_err(|error| file_read_error("the passphrase file".as_ref(), &error))?;
    let line = Some(text).filter(|line| !line.is_empty());
    let next = "Put the passphrase on the first line of the passphrase file.";
    line.ok_or_else(|| CliError::usage("the passphrase is empty", next))
}

fn file_read_error(path: &Path, error: &io::Error) -> CliError {
    CliError::usage(format!("cannot read {}: {error}", path.display()), "Check the path.")
}
