//! `etcdr keygen`: generates encryption and signing keys, and writes them to a directory.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io, process};

use chrono::{DateTime, Utc};
use etcdr_repository::keys::{self, AgePair};
use etcdr_repository::sign;
use etcdr_restore_engine::{durable, outfile};
use etcdr_schemas::config::Period;
use etcdr_schemas::report::KeygenReport;
use etcdr_schemas::{Diagnosis, ExitCode};
use etcdr_upkeep::keys::{drop_earlier_key, replace_signing_key};

use super::rerun::require_clear_period;
use crate::exit::CliError;
use crate::failure::{FailureContext as _, Result};
use crate::options::Global;
use crate::{context, output};

/// Generate encryption and signing keys
///
/// Writes an age key pair (identity.txt and recipient.txt), a minisign key pair for backups
/// (signing.key and signing.pub), and another for drill reports (drill.key and drill.pub).
/// identity.txt, signing.key and drill.key are secret and have mode 0600. Only a rotation replaces
/// files, and keeps each as `NAME.previous`.
///
/// Do not keep identity.txt on the hosts that take backups. They need only recipient.txt to
/// encrypt.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr keygen --dir keys
  etcdr keygen --dir keys --drill-key
  etcdr keygen --dir keys --rotate-signing-key")]
pub(super) struct Args {
    /// Directory to write the files to; created if it does not exist
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,

    /// Generate a post-quantum encryption key. The `age` tool needs version 1.3 or later to use it,
    /// and all recipients of a repository must then be post-quantum
    #[arg(long)]
    post_quantum: bool,

    /// Only add drill.key and drill.pub to an existing key directory
    #[arg(long, conflicts_with = "post_quantum")]
    drill_key: bool,
    /// Only replace signing.key. signing.pub gets the new key, and keeps the earlier ones
    #[arg(long, conflicts_with_all = ["post_quantum", "drill_key"])]
    rotate_signing_key: bool,
    /// Time for which hosts may still sign with the old key [default: 7d]
    #[arg(long, value_name = "TIME", requires = "rotate_signing_key")]
    overlap: Option<Period>,
    /// Only remove this earlier key from signing.pub, because it is compromised
    #[arg(long, value_name = "KEY")]
    #[arg(conflicts_with_all = ["post_quantum", "drill_key", "rotate_signing_key"])]
    drop_key: Option<String>,
}

const DEFAULT_OVERLAP: Duration = Duration::from_secs(7 * 86_400);
const MAX_OVERLAP: Duration = Duration::from_secs(365 * 86_400);

const SECRET_FILE_MODE: u32 = 0o600;
const PUBLIC_FILE_MODE: u32 = 0o644;

impl Args {
    pub(super) fn run(self, global: &Global) -> Result<ExitCode> {
        require_clear_period("--overlap", self.overlap.as_ref())?;
        let overlap = self.overlap.as_ref().map_or(DEFAULT_OVERLAP, |period| period.span().0);
        if overlap.is_zero() {
            let next = "Pass the time that the hosts need to switch, such as --overlap 7d.";
            return Err(CliError::usage("--overlap must be greater than zero", next).into());
        }

        let until = context::now() + overlap.min(MAX_OVERLAP);
        let report = if self.rotate_signing_key {
            change_signing_keys(&self.dir, || replace_signing_key(&self.dir, until))?
        } else if let Some(key) = &self.drop_key {
            change_signing_keys(&self.dir, || drop_earlier_key(&self.dir, key))?
        } else if self.drill_key {
            add_drill_key(&self.dir)?
        } else if self.post_quantum {
            generate_key_files(&self.dir, keys::generate_post_quantum())?
        } else {
            generate_key_files(&self.dir, keys::generate())?
        };

        output::print(global.output, report, |report| {
            format!(
                "recipient:          {}\nsigning public key: {}\nfiles:              {}",
                report.recipient,
                report.signing_public_key,
                report.files.join(" ")
            )
        })?;

        if !global.quiet {
            self.describe_next_steps(until).lines().for_each(output::print_stderr);
        }
        Ok(ExitCode::Done)
    }

    fn describe_next_steps(&self, until: DateTime<Utc>) -> String {
        if self.rotate_signing_key {
            format!(
                "Copy signing.pub to every host, and run the command for that host:\n  \
                 etcdr agent install --update --public-key keys/signing.pub --yes\n  \
                 etcdr upkeep install --update --public-key keys/signing.pub --yes\n\
                 When all hosts are done, and before {}, copy the keys and run:\n  \
                 etcdr agent install --update --signing-key keys/signing.key --yes\n  \
                 etcdr upkeep install --update --keys keys --yes",
                until.format("%F %R UTC")
            )
        } else if self.drop_key.is_some() {
            "No host has changed yet. To list the backups that become untrusted, run:\n  \
             etcdr agent install --update --public-key keys/signing.pub\n\
             Then add --yes, and do the same on every agent and upkeep host."
                .to_owned()
        } else if self.drill_key {
            "To make the agents trust drill.pub, put it next to signing.key on each etcd host, and \
             repeat `etcdr agent install` with --update."
                .to_owned()
        } else {
            "Store identity.txt and signing.key securely. You cannot restore a snapshot without \
             identity.txt."
                .to_owned()
        }
    }
}

fn change_signing_keys(
    dir: &Path,
    change: impl FnOnce() -> Result<Vec<PathBuf>, etcdr_upkeep::Error>,
) -> Result<KeygenReport> {
    let recipient = read_public_key(dir, "recipient.txt")?;
    let files = change()?.iter().map(|path| path.display().to_string()).collect();
    Ok(KeygenReport { recipient, signing_public_key: read_public_key(dir, "signing.pub")?, files })
}

fn read_public_key(dir: &Path, name: &str) -> Result<String, CliError> {
    let path = dir.join(name);
    fs::read_to_string(&path).map(|text| current_key(&text)).map_err(|error| {
        CliError::usage(
            format!("cannot read {}: {error}", path.display()),
            "Pass the directory of your keys with --dir. For new keys, pass only --dir.",
        )
    })
}

/// The name of the marker file that holds the PID of a running `keygen`. Key files next to the
/// marker may be an incomplete set. They may also be in use, because earlier versions did not sync
/// its removal.
const KEYGEN_IN_PROGRESS_MARKER: &str = ".etcdr-keygen";
/// The marker of `--drill-key`. It differs, because the other keys in the directory are in use.
const DRILL_KEY_IN_PROGRESS_MARKER: &str = ".etcdr-keygen-drill";

/// The maximum number of files from interrupted runs that are kept for one key.
const MAX_SET_ASIDE_FILES: u32 = 1000;

/// The name, content and mode of a key file.
type KeyFile<'a> = (&'a str, &'a str, u32);

/// Generates the signing key pairs, and writes them and `identity` to `dir`.
fn generate_key_files(dir: &Path, identity: AgePair) -> Result<KeygenReport> {
    let signing = sign::generate()?;
    let drill = sign::generate()?;
    let files: [KeyFile<'_>; 6] = [
        ("identity.txt", &identity.identity_file, SECRET_FILE_MODE),
        ("recipient.txt", &format!("{}\n", identity.recipient), PUBLIC_FILE_MODE),
        ("signing.key", &signing.secret_file, SECRET_FILE_MODE),
        ("signing.pub", &signing.public_file, PUBLIC_FILE_MODE),
        ("drill.key", &drill.secret_file, SECRET_FILE_MODE),
        ("drill.pub", &drill.public_file, PUBLIC_FILE_MODE),
    ];

    Ok(KeygenReport {
        files: write_all_or_none(dir, KEYGEN_IN_PROGRESS_MARKER, &files)?,
        recipient: identity.recipient,
        signing_public_key: current_key(&signing.public_file),
    })
}

/// Adds a key pair for drill reports to the keys in `dir`.
fn add_drill_key(dir: &Path) -> Result<KeygenReport> {
    let recipient = read_public_key(dir, "recipient.txt")?;
    let signing_public_key = read_public_key(dir, "signing.pub")?;

    let drill = sign::generate()?;
    let files: [KeyFile<'_>; 2] = [
        ("drill.key", &drill.secret_file, SECRET_FILE_MODE),
        ("drill.pub", &drill.public_file, PUBLIC_FILE_MODE),
    ];
    let files = write_all_or_none(dir, DRILL_KEY_IN_PROGRESS_MARKER, &files)?;
    Ok(KeygenReport { recipient, signing_public_key, files })
}

fn current_key(text: &str) -> String {
    text.lines().rfind(|line| !line.starts_with("earlier ")).unwrap_or_default().to_owned()
}

/// Writes `files` to `dir`, and returns their paths.
///
/// First renames the leftovers of a killed run. Fails without writing if any of the files exists.
fn write_all_or_none(dir: &Path, marker_name: &str, files: &[KeyFile<'_>]) -> Result<Vec<String>> {
    let marker = dir.join(marker_name);
    if marker.symlink_metadata().is_ok() {
        let writer_pid = fs::read_to_string(&marker).unwrap_or_default();
        if !writer_pid.trim().is_empty() && Path::new("/proc").join(writer_pid.trim()).exists() {
            return Err(already_exists_error(&marker).into());
        }
        let paths: Vec<_> = files.iter().map(|(name, _, _)| dir.join(name)).collect();
        set_incomplete_set_aside(&paths)
            .and_then(|()| durable::remove_file(&marker))
            .context("cannot move the files left by an interrupted keygen")?;
    }

    for (name, _, _) in files {
        let path = dir.join(name);
        if path.symlink_metadata().is_ok() {
            return Err(already_exists_error(&path).into());
        }
    }

    durable::create_dirs(dir, 0o700)
        .with_context(|| format!("cannot create directory {}", dir.display()))?;

    let mut written: Vec<PathBuf> = Vec::new();
    let write_result =
        outfile::write_new(&marker, process::id().to_string().as_bytes(), SECRET_FILE_MODE)
            .and_then(|()| {
                files.iter().try_for_each(|(name, content, mode)| {
                    let path = dir.join(name);
                    outfile::write_new(&path, content.as_bytes(), *mode)?;
                    written.push(path);
                    Ok(())
                })
            });
    if let Err(error) = write_result {
        // Remove the marker last: as long as it exists, the next run renames the leftovers.
        let _ = remove_if_present(written.into_iter().rev().chain([marker]));
        return Err(error.into());
    }

    remove_if_present([marker.clone()].into_iter()).map_err(|error| CliError {
        what: format!("cannot remove {}: {error}", marker.display()),
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "Existing keys are never overwritten.",
            "Check the disk before you use the new keys.",
        ),
    })?;

    Ok(written.iter().map(|path| path.display().to_string()).collect())
}

/// Renames the files of a run that was killed while it wrote `paths` in order. If the last one
/// exists, the set was finished, even if a key has been taken off this host since.
fn set_incomplete_set_aside(paths: &[PathBuf]) -> io::Result<()> {
    let exists = paths.iter().map(|path| path.try_exists()).collect::<io::Result<Vec<_>>>()?;
    let written_count = exists.iter().take_while(|exists| **exists).count();
    let has_gap = exists.iter().skip(written_count).any(|exists| *exists);
    if written_count == paths.len() || has_gap {
        return Ok(());
    }

    // In reverse order, so that another interruption leaves no gap.
    paths.iter().take(written_count).rev().try_for_each(|path| set_aside(path))
}

/// Renames `path` to the first unused `NAME.unfinished-N`.
fn set_aside(path: &Path) -> io::Result<()> {
    for number in 1..=MAX_SET_ASIDE_FILES {
        let mut target = path.to_owned();
        target.as_mut_os_string().push(format!(".unfinished-{number}"));
        if !target.try_exists()? {
            return durable::rename(path, &target);
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}

/// Durably removes the files at `paths`, ignoring those that do not exist.
fn remove_if_present(paths: impl Iterator<Item = PathBuf>) -> io::Result<()> {
    for path in paths {
        match durable::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    Ok(())
}

fn already_exists_error(path: &Path) -> CliError {
    CliError {
        what: format!("{} already exists", path.display()),
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "No files were written. Existing keys are never overwritten.",
            "Choose another directory with --dir.",
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 6] =
        ["identity.txt", "recipient.txt", "signing.key", "signing.pub", "drill.key", "drill.pub"];

    fn file_names(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
        let mut names: Vec<String> = entries.map(|name| name.into_string().unwrap()).collect();
        names.sort_by_key(|name| NAMES.iter().position(|known| known == name));
        names
    }

    #[test]
    fn keygen_sets_the_files_of_a_killed_run_aside() {
        for written_count in 0..NAMES.len() {
            let temp_dir = tempfile::tempdir().unwrap();
            let dir = temp_dir.path();
            for name in NAMES.iter().take(written_count) {
                fs::write(dir.join(name), "of a run that was killed").unwrap();
            }
            fs::write(dir.join(KEYGEN_IN_PROGRESS_MARKER), u32::MAX.to_string()).unwrap();

            generate_key_files(dir, keys::generate()).unwrap();
            for name in NAMES.iter().take(written_count) {
                let kept = dir.join(format!("{name}.unfinished-1"));
                assert_eq!(fs::read_to_string(&kept).unwrap(), "of a run that was killed");
                fs::remove_file(kept).unwrap();
            }
            assert_eq!(file_names(dir), NAMES);
            let recipient = fs::read_to_string(dir.join("recipient.txt")).unwrap();
            assert!(recipient.starts_with("age1"));

            // A complete set is never overwritten.
            generate_key_files(dir, keys::generate()).unwrap_err();
            assert_eq!(fs::read_to_string(dir.join("recipient.txt")).unwrap(), recipient);
        }
    }

    #[test]
    fn finished_keys_stay_if_the_marker_survives_a_power_loss() {
        // The decryption key is often taken off the host.
        for names in [&NAMES[..], &NAMES[1..]] {
            let temp_dir = tempfile::tempdir().unwrap();
            let dir = temp_dir.path();
            for name in names {
                fs::write(dir.join(name), "in use").unwrap();
            }
            fs::write(dir.join(KEYGEN_IN_PROGRESS_MARKER), u32::MAX.to_string()).unwrap();

            generate_key_files(dir, keys::generate()).unwrap_err();
            assert_eq!(file_names(dir), names);
            assert!(names.iter().all(|name| fs::read(dir.join(name)).unwrap() == b"in use"));
        }
    }

    #[test]
    fn adding_a_drill_key_keeps_the_other_keys_even_after_a_killed_run() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path();
        add_drill_key(dir).unwrap_err();
        let generated = generate_key_files(dir, keys::generate()).unwrap();
        add_drill_key(dir).unwrap_err();

        fs::remove_file(dir.join("drill.pub")).unwrap();
        fs::write(dir.join(DRILL_KEY_IN_PROGRESS_MARKER), u32::MAX.to_string()).unwrap();
        generate_key_files(dir, keys::generate()).unwrap_err();

        let added = add_drill_key(dir).unwrap();
        assert_eq!(added.recipient, generated.recipient);
        assert_eq!(added.signing_public_key, generated.signing_public_key);
        fs::remove_file(dir.join("drill.key.unfinished-1")).unwrap();
        assert_eq!(file_names(dir), NAMES);
    }

    #[test]
    fn keygen_writes_nothing_if_a_file_exists_or_another_run_is_active() {
        let temp_dir = tempfile::tempdir().unwrap();
        fs::write(temp_dir.path().join("signing.pub"), "somebody's").unwrap();
        generate_key_files(temp_dir.path(), keys::generate()).unwrap_err();
        assert_eq!(file_names(temp_dir.path()), ["signing.pub"]);

        // Another keygen is still running.
        let temp_dir = tempfile::tempdir().unwrap();
        fs::write(temp_dir.path().join(KEYGEN_IN_PROGRESS_MARKER), process::id().to_string())
            .unwrap();
        generate_key_files(temp_dir.path(), keys::generate()).unwrap_err();
        assert_eq!(file_names(temp_dir.path()), [KEYGEN_IN_PROGRESS_MARKER]);
    }
}
