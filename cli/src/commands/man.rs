//! `etcdr man DIR`: writes the man pages, for packagers.

use std::path::PathBuf;

use clap::CommandFactory as _;
use etcdr_schemas::ExitCode;

use super::Cli;
use crate::context;
use crate::failure::{FailureContext as _, Result};

/// Write the man pages to a directory, such as /usr/local/share/man/man1
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Output directory; created if it does not exist
    dir: PathBuf,
}

impl Args {
    pub(super) fn run(self) -> Result<ExitCode> {
        let write_pages = || {
            std::fs::create_dir_all(&self.dir)?;
            // Omit the commit, so that all builds of a version produce identical pages.
            clap_mangen::generate_to(Cli::command().version(context::VERSION), &self.dir)
        };

        write_pages()
            .with_context(|| format!("cannot write the man pages to {}", self.dir.display()))?;
        Ok(ExitCode::Done)
    }
}
