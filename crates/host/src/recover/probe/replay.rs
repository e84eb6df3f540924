//! Replays the WAL of a data directory on this host, on top of its own database or a snapshot.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_backup::lookup::records::RecordSummary;
use etcdr_backup::lookup::{BuildOptions, Locate, Purpose, Reference, Source};
use etcdr_platform::member::LocalMember;
use etcdr_recovery::restore::{OpenedSource, open_with_replay};
use etcdr_recovery::salvage::ReplayOptions;
use etcdr_recovery::salvage::notices::{etcd_replays_more, is_intact_database};
use etcdr_recovery::salvage::plan::prefers_snapshot;
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::Error as EngineError;
use etcdr_schemas::report::{History, Salvage, SalvageBase, StopReason};
use etcdr_schemas::{Diagnose as _, ExitCode, Notice, NoticeKind, SnapshotId};
use etcdr_setup::support::skipped::SkippedData;
use etcdr_setup::support::wait::PollTimer;
use etcdr_setup::{Error as SetupError, OperationError};

use crate::Error;
use crate::recover::context::Context;
use crate::recover::host::local::{
    LocalDatabase, WalReplay, WalReplayState, WalReplaySummary, cluster_uid,
};

/// The maximum time to wait for etcd's file locks. An etcd in a crash loop holds them for less than
/// this.
const ETCD_FILE_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const REPLAY_SPACE_ADVICE: &str = "Check the disk. The replay also needs room for the database in \
    the temporary directory, which TMPDIR selects.";

/// Replays the WAL, and returns the resulting database. Any temporary file is created on the same
/// disk as `near`.
pub(crate) async fn build_database_from_wal(
    context: &Context<'_>,
    replay: &WalReplay,
    near: Option<&Path>,
) -> Result<OpenedSource, Error> {
    let resolver = context.resolver(context.settings);
    let new_file = context.new_file;
    let create_file = move || new_file(near);
    let reference = match replay.snapshot {
        Some(id) => Reference::Name(id.into()),
        None => Reference::Path(replay.directory.clone()),
    };
    let options = ReplayOptions {
        wal: Some(replay.wal_dir.clone()),
        allow_empty_base: replay.allow_empty_base,
        allow_data_loss: false,
    };

    let mut wait = PollTimer::start(&|_| {});
    loop {
        let build_options = BuildOptions {
            purpose: Purpose::Restore,
            history: History::All,
            file: &create_file,
            progress: &resolver.progress,
        };
        let source = resolver.choose(&reference, build_options).await.into_resolution().result?;
        let result =
            Box::pin(open_with_replay(&resolver, source, false, &options, &create_file)).await;

        let is_busy = result.as_ref().is_err_and(is_file_lock_error);
        if !is_busy || !wait.sleep_before_retry(ETCD_FILE_LOCK_TIMEOUT, "the lock").await {
            let (opened, _) = result?;
            return Ok(opened);
        }
    }
}

/// Returns `true` if another process uses the files.
pub(crate) fn is_file_lock_error(error: &impl OperationError) -> bool {
    matches!(error.setup_error(), Some(SetupError::Engine(EngineError::Busy { .. })))
}

/// Returns the warnings from a replay, except those that compare it with the backups or
/// name an unreadable part. The description of the source already covers them.
pub(crate) fn wal_replay_warnings(opened: &OpenedSource) -> Vec<Notice> {
    let covered = [
        NoticeKind::SalvageBackupNewer,
        NoticeKind::RevisionWentBack,
        NoticeKind::SourceUnevaluated,
    ];

    let mut warnings = Vec::new();
    for notice in opened.notices().iter() {
        if notice.is_warning() && !covered.iter().any(|kind| notice.is(*kind)) {
            warnings.push(notice.clone());
        }
    }
    warnings
}

/// Replays the WAL of a stopped member on the base that recovers the most data, and stores the
/// result in `database`.
pub(crate) async fn try_wal_replay(
    context: &Context<'_>,
    database: &mut LocalDatabase,
    near: Option<&Path>,
) {
    let Some(replay) = database.wal_replay_parameters() else { return };
    if database.wal != WalReplayState::NotExamined {
        return;
    }
    let read_failure = database.read_wal_metadata().await;

    let mut best = None;
    let mut errors = Vec::new();
    let local_replay = WalReplay { allow_empty_base: true, ..replay.clone() };
    match build_database_from_wal(context, &local_replay, near).await {
        Ok(opened) => best = Some(opened),
        Err(error) if is_file_lock_error(&error) => {
            database.wal = WalReplayState::Locked;
            database.reopen_if_unreadable().await;
            return;
        }
        Err(error) => errors.push(error),
    }
    let local = best.as_ref().and_then(OpenedSource::salvage).cloned();
    let is_complete = local.as_ref().is_some_and(is_intact_database)
        && best.as_ref().is_some_and(|opened| wal_replay_warnings(opened).is_empty());

    let mut base_snapshot = None;
    if !is_complete {
        match Box::pin(replay_on_newest_snapshot(context, database, &replay, near)).await {
            Ok(Some((opened, id))) => {
                if let Some(salvage) = opened.salvage()
                    && prefers_snapshot(local.as_ref(), salvage.last_index)
                {
                    best = Some(opened);
                    base_snapshot = Some(id);
                }
            }
            Ok(None) => {}
            Err(error) => errors.push(error),
        }
    }

    let salvage = best.as_ref().and_then(OpenedSource::salvage);
    // The WAL has every write that an unreadable database can have.
    if salvage.is_some_and(reaches_end_of_wal) {
        database.skipped.clear();
    } else if let Some(skipped) = skipped_wal(&replay.wal_dir, salvage, read_failure, &errors) {
        database.skipped.push(skipped);
    }

    let (Some(opened), Some(salvage)) = (&best, salvage) else {
        database.wal = WalReplayState::Unusable;
        return;
    };
    database.etcd_replays_more =
        local.as_ref().is_some_and(etcd_replays_more) && salvage.stop.is_some();
    // The page check does not find a database that contradicts its WAL.
    if database.corruption.is_none()
        && let Some(local) = local
    {
        database.corruption = reason_to_reject_database(local);
    }

    database.load_members_and_alarms(opened.source());
    if let Some(path) = opened.written_database_path()
        && let Ok(keys) = Keyspace::file(path)
        && let Ok(records) = Keyspace::file(path)
    {
        database.cluster_uid = cluster_uid(keys).await;
        database.replayed_records = RecordSummary::read(records).await.ok().map(Arc::new);
    }
    database.wal = WalReplayState::Replayed(WalReplaySummary {
        base: salvage.base,
        base_snapshot,
        reached_revision: salvage.revision,
    });
}

/// Reads a member's data again after a stop, including the writes that are only in its WAL.
pub(crate) async fn read_stopped_data(
    context: &Context<'_>,
    host: &LocalMember,
    near: Option<&Path>,
) -> Option<LocalDatabase> {
    let mut data = LocalDatabase::from_data_dir(&host.data_dir, host.wal_dir.as_deref())?;
    data.check_integrity().await;
    try_wal_replay(context, &mut data, near).await;
    Some(data)
}

/// Returns the reason why a replay has rejected the member's own database as its base, if it has.
fn reason_to_reject_database(salvage: Salvage) -> Option<String> {
    let mut rejections = salvage.rejected_bases.into_iter();
    let rejection = rejections.find(|rejected| rejected.base == SalvageBase::Database)?;
    Some(rejection.reason)
}

/// Returns `true` if no acknowledged write follows the replayed ones. etcd never acknowledges a
/// torn record.
fn reaches_end_of_wal(salvage: &Salvage) -> bool {
    salvage.stop.as_ref().is_none_or(|stop| stop.reason == StopReason::TornRecord)
}

/// Explains why the best replay, if there is one, lacks the end of the WAL. `errors` are those of
/// the failed replays. Returns `None` if the WAL is missing, or simply fits no base.
fn skipped_wal(
    wal_dir: &Path,
    best: Option<&Salvage>,
    read_failure: Option<String>,
    errors: &[Error],
) -> Option<SkippedData> {
    let name = wal_dir.display();
    if let Some(error) = read_failure {
        return Some(SkippedData::unreadable_file(name, error));
    }

    if !best.is_some_and(is_intact_database)
        && let Some(error) = errors.iter().find(|error| !is_conclusive(error))
    {
        return Some(match error.repository_error() {
            Some(error) => SkippedData::from_error(name, error),
            None => SkippedData::unreadable(name, error, REPLAY_SPACE_ADVICE),
        });
    }

    let stop = best?.stop.as_ref()?;
    if matches!(stop.reason, StopReason::CorruptRecord | StopReason::DataAfterEnd) {
        return Some(SkippedData::corrupt(name, &stop.message));
    }
    None
}

/// Returns `true` if a replay has failed because of the data, so that another try would fail too.
fn is_conclusive(error: &Error) -> bool {
    matches!(error.exit_code(), ExitCode::Damaged | ExitCode::NotCovered)
}

/// Replays the WAL on the newest snapshot of the etcd cluster that `database` belongs to. Returns
/// `None` if there is no such snapshot.
async fn replay_on_newest_snapshot(
    context: &Context<'_>,
    database: &LocalDatabase,
    replay: &WalReplay,
    near: Option<&Path>,
) -> Result<Option<(OpenedSource, SnapshotId)>, Error> {
    let repository = &context.settings.config.repository;
    if repository.url.is_empty() || repository.has_files() {
        return Ok(None);
    }
    let Some(cluster_id) = database.cluster_id else { return Ok(None) };
    if let Some(outage) = context.repository_outage().await {
        return Err(outage);
    }

    let name = Reference::Name(SnapshotName::latest_of(cluster_id));
    let resolver = context.resolver(context.settings);
    let id = match resolver.look_up(&name, Locate).await.into_resolution().result {
        Ok(Source::Snapshot(_, snapshot)) => snapshot.id,
        Err(error) if !error.is_unknown_name() => return Err(error.into()),
        _ => return Ok(None),
    };

    let replay = WalReplay { snapshot: Some(id), ..replay.clone() };
    let opened = build_database_from_wal(context, &replay, near).await?;
    Ok(Some((opened, id)))
}
