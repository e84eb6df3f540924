//! `etcdr agent host-tools`: installs etcdr and its configuration on a container's host, for
//! outages in which no container can be started.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::{ExitCode, NoticeKind};
use etcdr_setup::support::stop::StopFlag;

use crate::failure::{FailureContext as _, Result};
use crate::{context, output};

/// The interval between checks of the installed files. It matches the interval at which the kubelet
/// refreshes a mounted Secret.
const INSTALL_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// The path of the running binary, which stays valid even if its file is replaced.
const CURRENT_EXE: &str = "/proc/self/exe";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Host directory to install into
    folder: PathBuf,

    /// Directory that contains the host's configuration and the files it refers to
    #[arg(long, value_name = "FOLDER")]
    from: Option<PathBuf>,

    /// Install once and exit
    #[arg(long)]
    once: bool,
}

impl Args {
    /// Installs the files, and keeps them up to date until `stop` is raised unless `--once` is set.
    ///
    /// The loop continues after a failure, because a read-only directory may become writable, and a
    /// container that exits would only be restarted.
    pub(super) async fn run(self, stop: &StopFlag) -> Result<ExitCode> {
        let mut last_warning = None;
        loop {
            let source_dir = self.from.clone();
            let target_dir = self.folder.clone();
            let result = context::run_blocking(move || {
                install_binary_and_files(source_dir.as_deref(), &target_dir)
            })
            .await?;
            if self.once {
                result?;
                return Ok(ExitCode::Done);
            }

            let warning = result
                .err()
                .map(|error| NoticeKind::AgentHostToolsFailed.with(format!("{error:#}")));
            if warning != last_warning
                && let Some(warning) = &warning
            {
                output::print_notice(warning);
            }
            last_warning = warning;

            tokio::select! {
                () = tokio::time::sleep(INSTALL_REFRESH_INTERVAL) => {}
                () = stop.raised() => return Ok(ExitCode::Done),
            }
        }
    }
}

/// Copies this binary and the files in `source_dir` to `target_dir`, skipping those that are
/// unchanged.
///
/// Each file is replaced atomically. The configuration is written last, because it refers to the
/// other files.
fn install_binary_and_files(source_dir: Option<&Path>, target_dir: &Path) -> Result<()> {
    copy_if_changed(Path::new(CURRENT_EXE), &target_dir.join("etcdr"), 0o755)?;

    let Some(source_dir) = source_dir else { return Ok(()) };
    let entries = fs::read_dir(source_dir)
        .with_context(|| format!("cannot read {}", source_dir.display()))?;
    let mut files: Vec<PathBuf> =
        entries.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
    // A Kubernetes volume contains symbolic links to the files, and hidden directories of its own.
    files.retain(|file| file.is_file());
    files.sort_by_key(|file| file.extension().is_some_and(|extension| extension == "yaml"));

    for file in files {
        let name = file.file_name().unwrap_or_default();
        copy_if_changed(&file, &target_dir.join(name), 0o600)?;
    }
    Ok(())
}

/// Atomically replaces `target` with a copy of `source` that has the permissions `mode`, unless the
/// contents are already equal.
fn copy_if_changed(source: &Path, target: &Path, mode: u32) -> Result<()> {
    let is_unchanged =
        File::open(target).and_then(|existing| has_same_contents(File::open(source)?, existing));
    if is_unchanged.unwrap_or(false) {
        return Ok(());
    }

    let mut out = OutFile::in_place_of(target)?;
    let mut source = File::open(source)?;
    io::copy(&mut source, &mut out)
        .with_context(|| format!("cannot write {}", target.display()))?;
    out.set_mode(mode)?;
    Ok(out.commit()?)
}

/// Returns `true` if the two files have the same contents.
fn has_same_contents(left: File, right: File) -> io::Result<bool> {
    if left.metadata()?.len() != right.metadata()?.len() {
        return Ok(false);
    }

    let mut left = BufReader::new(left);
    let mut right = BufReader::new(right);
    loop {
        let left_bytes = left.fill_buf()?;
        let right_bytes = right.fill_buf()?;
        let length = left_bytes.len().min(right_bytes.len());
        if left_bytes.get(..length) != right_bytes.get(..length) {
            return Ok(false);
        }
        if length == 0 {
            return Ok(true);
        }
        left.consume(length);
        right.consume(length);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn install_copies_changed_files_with_owner_only_permissions() {
        let temp_dir = tempfile::tempdir().unwrap();
        let [source_dir, target_dir] = ["from", "host"].map(|name| temp_dir.path().join(name));
        for dir in [&source_dir, &target_dir] {
            fs::create_dir(dir).unwrap();
        }

        let files = [("store.env", "A=1\n"), ("etcdr.yaml", "cluster: a\n")];
        for suffix in ["", "later"] {
            for (name, text) in files {
                fs::write(source_dir.join(name), format!("{text}{suffix}")).unwrap();
            }
            install_binary_and_files(Some(&source_dir), &target_dir).unwrap();
            for (name, text) in files {
                let file = target_dir.join(name);
                assert_eq!(fs::read_to_string(&file).unwrap(), format!("{text}{suffix}"));
                assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600, "{name}");
            }
        }

        let program = target_dir.join("etcdr");
        assert_eq!(program.metadata().unwrap().permissions().mode() & 0o777, 0o755);

        let modified_at = program.metadata().unwrap().modified().unwrap();
        install_binary_and_files(Some(&source_dir), &target_dir).unwrap();
        assert_eq!(program.metadata().unwrap().modified().unwrap(), modified_at, "it was the same");
        assert_eq!(fs::read_dir(&target_dir).unwrap().count(), 3, "nothing else is left there");
    }
}
