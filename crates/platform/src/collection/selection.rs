//! The host files that a configuration asks for.

use std::path::PathBuf;

use etcdr_setup::settings::Settings;

use super::own_secrets::SecretSources;
use crate::observed::record::Record;

/// The listed host files, with the facts that decide which further files are saved.
#[derive(Debug, Clone, Default)]
pub struct FileSelection {
    /// The files and directories that the configuration lists.
    pub paths: Vec<PathBuf>,
    /// The member's record, if it is about to be written.
    pub planned_record: Option<Record>,
    pub(super) secrets: SecretSources,
}

impl FileSelection {
    /// Returns the selection of the `files` setting.
    #[must_use]
    pub fn of(settings: &Settings) -> Self {
        Self {
            paths: settings.config.files.iter().map(PathBuf::from).collect(),
            planned_record: None,
            secrets: SecretSources::of(settings),
        }
    }

    /// Returns a selection for files that stay on this host.
    pub(crate) fn of_paths(paths: &[PathBuf]) -> Self {
        Self { paths: paths.to_vec(), ..Self::default() }
    }
}
