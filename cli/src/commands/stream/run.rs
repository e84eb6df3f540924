//! `etcdr stream run`: runs continuous backup in the foreground, for setups without an agent.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use etcdr_backup::Error;
use etcdr_backup::archive::writing::accounts::Accounts;
use etcdr_backup::archive::{ArchiveProgress, Archiver, BaseSnapshotThrottle};
use etcdr_schemas::{Diagnose as _, ExitCode, SnapshotId};
use etcdr_setup::support::stop::StopFlag;
use etcdr_upkeep::prune;
use futures_util::FutureExt as _;

use crate::commands::agent;
use crate::commands::snapshot::{StoringFlags, try_save_snapshot};
use crate::context;
use crate::failure::{Failure, Result};
use crate::options::{EtcdFlags, Global};
use crate::overrides::ConfigOverrides;

/// The minimum interval between log messages about the archive's progress.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Run continuous backup in the foreground, without an agent
///
/// Archives every change as an agent with `stream.enabled` does, using the same configuration, and
/// takes a base snapshot when one is needed. On SIGTERM or Ctrl-C, it uploads the pending changes
/// and exits with code 0.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  etcdr stream run --config /etc/etcdr/etcdr.yaml")]
pub(in crate::commands) struct Args {
    #[command(flatten)]
    etcd: EtcdFlags,

    #[command(flatten)]
    storing: StoringFlags,
}

impl Args {
    /// Adds the command's flags to the configuration overrides.
    pub(super) fn add_overrides(&self, overrides: &mut ConfigOverrides) {
        self.etcd.add_overrides(overrides);
        self.storing.add_overrides(overrides);
    }

    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        agent::init_logging(global);
        let settings = &global.settings;
        let shutdown = stop.request_grace_period(settings.config.agent.grace.0);
        let name = agent::agent_name(global);
        let instance = context::random_hex::<8>()?;
        tracing::info!(cluster = %global.cluster, "starting continuous backup");

        let pace = BaseSnapshotThrottle::default();
        let last_logged_at = Mutex::new(None);
        let take_base = || pace.take(take_base_snapshot(global)).boxed();
        let prune = || prune::delete_expired_changes(settings, context::now()).boxed();
        let rank = || 0;
        let on_progress =
            |archived: ArchiveProgress| log_archive_progress(&last_logged_at, archived);
        let accounts = Accounts::default();
        let archiver = Archiver {
            settings,
            agent: &name,
            instance: &instance,
            clock: &context::now,
            others: &Vec::new,
            rank: &rank,
            heard_other: &|| (),
            may_begin: &|| async { true }.boxed(),
            take_base: &take_base,
            prune: &prune,
            accounts: &|| accounts.seen(),
            // Hash mismatches are already logged.
            compared: &|_| {},
            hear: &on_progress,
            report_lost: &|error| tracing::error!(%error, "archived changes are missing"),
        };

        let log_failure = |error: &Error| {
            let next = error.diagnosis().next;
            tracing::warn!(%error, %next, "continuous backup failed; retrying");
        };
        tokio::select! {
            () = archiver.run_until_stopped(shutdown, &log_failure) => {}
            never = accounts.follow(&archiver) => never,
        }
        tracing::info!("stopped");
        Ok(ExitCode::Done)
    }
}

/// Takes the base snapshot from which the change archive continues, and returns its ID.
async fn take_base_snapshot(global: &Global) -> Result<SnapshotId, String> {
    let save = async {
        let repository = Arc::new(global.open_repository().await?);
        Ok::<_, Failure>(try_save_snapshot(&repository, global, None).await??)
    };
    let saved = save.await.map_err(|error| format!("{error:#}"))?;
    let first = saved.first().map(|saved| saved.manifest.id);
    first.ok_or_else(|| "no snapshot was taken".to_owned())
}

/// Logs the archive's progress on the first call, and then at most once per interval.
fn log_archive_progress(last_logged_at: &Mutex<Option<Instant>>, archived: ArchiveProgress) {
    let Ok(mut last_logged_at) = last_logged_at.lock() else { return };
    if last_logged_at.is_none_or(|last_logged_at| last_logged_at.elapsed() >= PROGRESS_LOG_INTERVAL)
    {
        *last_logged_at = Some(Instant::now());
        let revision = archived.durable.0;
        let behind = archived.behind;
        tracing::info!(revision, behind, "archived all changes up to this revision");
    }
}
