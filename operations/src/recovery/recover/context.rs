//! What a recovery needs from its caller.

use std::path::Path;
use std::sync::Arc;

use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::RecoverStep;
use etcdr_schemas::{Hidden, Notice};
use futures_util::future::LocalBoxFuture;

use crate::setup::settings::Settings;
use crate::snapshots::resolve::{Resolver, Scope};
use crate::support::stop::StopFlag;
use crate::{Clock, Error};

/// Creates a private temporary file, on the disk of the given directory if there is one.
pub type NewFile = dyn Fn(Option<&Path>) -> Result<OutFile, Error> + Send + Sync;

/// Asks the agent on this host to save a snapshot, and returns that snapshot's notices.
pub type SaveWithAgent<'a> =
    dyn Fn() -> LocalBoxFuture<'static, Result<Vec<Notice>, AgentFailure>> + 'a;

/// The environment of a recovery.
pub struct Context<'a> {
    /// The settings, with the repository to restore from already selected.
    pub settings: &'a Settings,
    /// The name of this host.
    pub host_name: String,
    /// The version of etcdr, for the snapshots that are saved.
    pub version: &'a str,
    /// Random bits for the new cluster's token and for snapshot IDs.
    pub random: u64,
    /// Returns the current time.
    pub clock: Arc<Clock>,
    /// Creates temporary files.
    pub new_file: &'a NewFile,
    /// Saves a snapshot through the agent.
    pub save_with_agent: &'a SaveWithAgent<'a>,
    /// Receives progress while the recovery runs.
    pub on_event: &'a (dyn Fn(Event<'_>) + Sync),
    /// Ends long reads and writes early.
    pub stop: StopFlag,
}

/// The reason why the agent saved no snapshot.
#[derive(Debug, Clone)]
pub enum AgentFailure {
    /// No agent is running.
    Unreachable(String),
    /// The agent tried and failed.
    Failed(String),
}

/// Progress of a recovery.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// A finding or an announcement.
    Info(&'a str),
    /// A wait has lasted more than a few seconds. The text names what is awaited.
    Waiting(&'a str),
    /// A step has finished.
    Step(&'a RecoverStep),
    /// A warning or a note.
    Notice(&'a Notice),
}

impl Context<'_> {
    pub(super) fn notify(&self, notice: &Notice) {
        (self.on_event)(Event::Notice(notice));
    }

    /// Reports only the warnings among `notices`.
    pub(super) fn warn(&self, notices: &[Notice]) {
        notices.iter().filter(|notice| notice.is_warning()).for_each(|notice| self.notify(notice));
    }

    /// Returns a resolver for the repository of `settings`.
    pub(super) fn resolver<'s>(&self, settings: &'s Settings) -> Resolver<'s> {
        Resolver {
            settings,
            scope: Scope::OneRepository,
            snapshot_only: false,
            scratch: std::env::temp_dir(),
            progress: Arc::new(Hidden),
            now: (self.clock)(),
        }
    }
}
