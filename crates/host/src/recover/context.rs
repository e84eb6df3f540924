//! The settings and callbacks that the caller provides to a recovery.

use std::path::Path;
use std::sync::Arc;

use etcdr_backup::get::Check;
use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_backup::lookup::{Locate, Reference, Resolver, Scope};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::{Diagnose as _, NoProgress, Notice};
use etcdr_setup::Clock;
use etcdr_setup::settings::Settings;
use etcdr_setup::settings::secondaries::open_optional;
use etcdr_setup::support::stop::StopFlag;
use etcdr_setup::support::wait::Event;
use futures_util::future::LocalBoxFuture;

use crate::Error;

/// A callback that creates a private temporary file. If a directory is given, the file is created
/// on the same disk as that directory.
pub type NewFile = dyn Fn(Option<&Path>) -> Result<OutFile, etcdr_backup::Error> + Send + Sync;

/// A callback that asks the agent on this host to save a snapshot, and returns the snapshot's
/// notices.
pub type SaveWithAgent<'a> =
    dyn Fn() -> LocalBoxFuture<'static, Result<Vec<Notice>, AgentFailure>> + 'a;

/// The settings, callbacks and environment that a recovery runs with.
pub struct Context<'a> {
    /// The settings, with the repository to restore from already selected.
    pub settings: &'a Settings,
    /// The name of this host.
    pub host_name: String,
    /// The etcdr version to record in the snapshots that the recovery saves.
    pub version: &'a str,
    /// Random bits for the new cluster's token and for snapshot IDs.
    pub random: u64,
    /// The source of the current time.
    pub clock: Arc<Clock>,
    /// The callback that creates temporary files.
    pub new_file: &'a NewFile,
    /// The callback that saves a snapshot through the agent.
    pub save_with_agent: &'a SaveWithAgent<'a>,
    /// The callback that receives progress events during the recovery.
    pub on_event: &'a (dyn Fn(Event<'_>) + Sync),
    /// The flag that cancels long reads and writes.
    pub stop: StopFlag,
}

/// The reason why the agent did not save a snapshot.
#[derive(Debug, Clone)]
pub enum AgentFailure {
    /// The agent is not running. Contains the error message.
    Unreachable(String),
    /// The agent tried to save a snapshot and failed. Contains the error message.
    Failed(String),
}

impl Context<'_> {
    /// Returns the same context with other settings.
    pub(crate) fn with_settings<'s>(&'s self, settings: &'s Settings) -> Context<'s> {
        let Self { version, random, new_file, save_with_agent, on_event, .. } = *self;
        Context {
            settings,
            host_name: self.host_name.clone(),
            version,
            random,
            clock: Arc::clone(&self.clock),
            new_file,
            save_with_agent,
            on_event,
            stop: self.stop.clone(),
        }
    }

    /// Reports a notice to the caller.
    pub(crate) fn report_notice(&self, notice: &Notice) {
        (self.on_event)(Event::Notice(notice));
    }

    /// Reports the warnings among `notices` to the caller, and ignores the notes.
    pub(crate) fn report_warnings(&self, notices: &[Notice]) {
        for notice in notices.iter().filter(|notice| notice.is_warning()) {
            self.report_notice(notice);
        }
    }

    /// Returns the error if the repository does not respond within a few seconds. An optional step
    /// is then skipped, because it would retry for minutes.
    pub(crate) async fn repository_outage(&self) -> Option<Error> {
        if self.settings.config.repository.url.is_empty() {
            return None;
        }
        match open_optional(self.settings).await {
            Err(error) if !error.is_permanent() => Some(error.into()),
            _ => None,
        }
    }

    /// Opens the keys of a backup in place. Returns `None` if they cannot be read.
    pub(crate) async fn open_backup(&self, name: &str) -> Option<Keyspace> {
        let resolver = self.resolver(self.settings);
        let new_file = self.new_file;
        let new_file = move || new_file(None);

        let reference = Reference::Name(name.parse().ok()?);
        let found =
            Box::pin(resolver.look_up(&reference, Locate)).await.into_resolution().result.ok()?;
        Box::pin(resolver.open_keyspace(found, Check::None, &new_file, &mut Vec::new())).await.ok()
    }

    /// Returns a resolver that searches only the repository selected in `settings`.
    pub(crate) fn resolver<'s>(&self, settings: &'s Settings) -> Resolver<'s> {
        Resolver {
            settings,
            scope: Scope::OneRepository,
            snapshot_only: false,
            scratch: std::env::temp_dir(),
            progress: Arc::new(NoProgress),
            now: (self.clock)(),
        }
    }
}
