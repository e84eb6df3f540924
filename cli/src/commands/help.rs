//! `etcdr help COMMAND…`: prints the same text as a command's `--help` flag.

use std::ffi::OsString;

use etcdr_schemas::ExitCode;

use crate::failure::{Failure, Result};
use crate::help::{HelpDetail, with_top_level_help};

/// Show help for a command, such as `etcdr help snapshot save`
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Command to show help for
    #[arg(value_name = "COMMAND")]
    words: Vec<OsString>,

    /// List all commands
    #[arg(long, conflicts_with = "words")]
    all: bool,
}

impl Args {
    /// Runs the command with `--help`. clap returns the help text as an error, which is then
    /// reported with exit code 0, or with exit code 2 if the command does not exist.
    pub(super) fn run(self) -> Result<ExitCode> {
        let words = [vec!["etcdr".into()], self.words, vec!["--help".into()]].concat();
        let grammar = super::build_clap_command(HelpDetail::Full);
        let grammar = if self.all { with_top_level_help(grammar, true) } else { grammar };

        grammar.try_get_matches_from(words).map_err(Failure::from_undiagnosed_error)?;
        Ok(ExitCode::Done)
    }
}
