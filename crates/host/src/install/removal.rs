//! Stops the units of an installation, and removes its files.

use std::fs;
use std::path::{Path, PathBuf};

use etcdr_platform::program::run_program;
use etcdr_setup::support::wait::Event;

use super::Context;
use super::changes::{previous_path, read_existing, remove_if_present};
use super::units::{PACKAGED_UNITS_DIR, unit_path};

/// Returns those of `paths` that exist, with the previous versions that an update kept.
pub(super) fn select_existing(paths: impl IntoIterator<Item = PathBuf>) -> Vec<PathBuf> {
    let versions = paths.into_iter().flat_map(|path| [previous_path(&path), path]);
    versions.filter(|path| path.is_file()).collect()
}

/// Disables those of `units` that exist, and removes `files`. A configuration file belongs to the
/// user, and stays as `NAME.previous`.
pub(super) async fn remove(units: &[&str], files: &[PathBuf]) -> Result<(), String> {
    for unit in units {
        if unit_path(unit).exists() || Path::new(PACKAGED_UNITS_DIR).join(unit).exists() {
            run_program("systemctl", &["disable", "--now", unit]).await?;
        }
    }
    for path in files {
        let removed = if path.extension() == Some("yaml".as_ref()) {
            fs::rename(path, previous_path(path))
        } else {
            remove_if_present(path)
        };
        removed.map_err(|error| format!("cannot remove {}: {error}", path.display()))?;
        // This fails, as it should, if the directory has other files.
        if let Some(directory) = path.parent().filter(|it| it.to_string_lossy().contains("etcdr")) {
            let _ = fs::remove_dir(directory);
        }
    }
    run_program("systemctl", &["daemon-reload"]).await.map(drop)
}

/// Points out the settings that [`remove`] has kept, unless there is a new configuration already.
pub(super) fn mention_kept_settings(config: &Path, context: &Context<'_>) {
    let kept = previous_path(config);
    if kept.exists() && matches!(read_existing(config), Ok(None)) {
        (context.on_event)(Event::Info(&format!(
            "Your earlier settings in {} are not applied. Copy those that you need",
            kept.display()
        )));
    }
}
