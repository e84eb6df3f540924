//! Replays the WAL of a data directory on this host, on top of its own database or a snapshot.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etcdr_repository::SnapshotName;
use etcdr_restore_engine::Error as EngineError;
use etcdr_schemas::report::{History, SalvageBase};
use etcdr_schemas::{Notice, NoticeKind, SnapshotId};

use crate::Error;
use crate::recovery::records::RecordSummary;
use crate::recovery::recover::context::Context;
use crate::recovery::recover::host::local::{
    LocalDatabase, WalReplay, WalReplayState, WalReplaySummary, cluster_uid,
};
use crate::recovery::recover::wait::PollTimer;
use crate::recovery::restore::{OpenedSource, open_with_replay};
use crate::recovery::salvage::ReplayOptions;
use crate::recovery::salvage::notices::{etcd_replays_more, is_intact_database};
use crate::recovery::salvage::plan::prefers_snapshot;
use crate::snapshots::get::KeySource;
use crate::snapshots::resolve::{BuildOptions, Reference, Source};

/// The maximum time to wait for etcd's file locks. An etcd in a crash loop holds them for less than
/// this.
const ETCD_FILE_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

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
            history: History::All,
            file: &create_file,
            progress: &resolver.progress,
        };
        let source = resolver.build(&reference, build_options).await.result?;
        let result =
            Box::pin(open_with_replay(&resolver, source, false, &options, &create_file)).await;

        let is_busy = result.as_ref().is_err_and(is_file_lock_error);
        if !is_busy || !wait.sleep_before_retry(ETCD_FILE_LOCK_TIMEOUT, "the lock").await {
            return Ok(result?.0);
        }
    }
}

const fn is_file_lock_error(error: &Error) -> bool {
    matches!(error, Error::Engine(EngineError::Busy { .. }))
}

/// Returns the warnings from a replay, except those that compare it with the backups. The
/// description of the source already covers them.
pub(crate) fn wal_replay_warnings(opened: &OpenedSource) -> Vec<Notice> {
    let comparisons = [NoticeKind::SalvageBackupNewer, NoticeKind::RevisionWentBack];
    let is_relevant =
        |notice: &&Notice| notice.is_warning() && !comparisons.iter().any(|kind| notice.is(*kind));
    opened.notices().iter().filter(is_relevant).cloned().collect()
}

/// Replays the WAL of a stopped member on the base that recovers the most data, and stores the
/// result in `database`.
pub(crate) async fn try_wal_replay(context: &Context<'_>, database: &mut LocalDatabase) {
    let Some(replay) =
        database.wal_replay_parameters().filter(|_| database.wal == WalReplayState::NotExamined)
    else {
        return;
    };
    database.read_wal_metadata().await;

    let local_replay = WalReplay { allow_empty_base: true, ..replay.clone() };
    let local_result = match build_database_from_wal(context, &local_replay, None).await {
        Err(error) if is_file_lock_error(&error) => {
            database.wal = WalReplayState::Locked;
            database.reopen_if_unreadable().await;
            return;
        }
        result => result.ok(),
    };
    let local = local_result.as_ref().and_then(OpenedSource::salvage).cloned();
    let is_complete = local.as_ref().is_some_and(is_intact_database)
        && local_result.as_ref().is_some_and(|opened| wal_replay_warnings(opened).is_empty());

    let mut best = local_result.map(|opened| (opened, None));
    if !is_complete
        && let Some(id) = newest_snapshot(context, database).await
        && let Ok(opened) =
            build_database_from_wal(context, &WalReplay { snapshot: Some(id), ..replay }, None)
                .await
        && opened.salvage().is_some_and(|it| prefers_snapshot(local.as_ref(), it.last_index))
    {
        best = Some((opened, Some(id)));
    }

    let summarize = |(opened, snapshot)| Some((summarize_replay(&opened, snapshot)?, opened));
    let Some((replayed, opened)) = best.and_then(summarize) else {
        database.wal = WalReplayState::Unusable;
        return;
    };
    database.etcd_replays_more = local.as_ref().is_some_and(etcd_replays_more)
        && opened.salvage().is_some_and(|salvage| salvage.stop.is_some());
    // The page check does not find a database that contradicts its WAL.
    let mut rejected = local.into_iter().flat_map(|local| local.rejected_bases);
    let rejection = rejected.find(|rejected| rejected.base == SalvageBase::Database);
    database.corruption = database.corruption.take().or(rejection.map(|it| it.reason));
    database.load_members_and_alarms(opened.source());
    let open = || KeySource::file(opened.written_database_path()?).ok();
    if let Some((keys, records)) = open().zip(open()) {
        database.cluster_uid = cluster_uid(keys).await;
        database.replayed_records = RecordSummary::read(records).await.ok().map(Arc::new);
    }
    database.wal = WalReplayState::Replayed(replayed);
}

fn summarize_replay(
    opened: &OpenedSource,
    snapshot: Option<SnapshotId>,
) -> Option<WalReplaySummary> {
    let salvage = opened.salvage()?;
    Some(WalReplaySummary {
        base: salvage.base,
        base_snapshot: snapshot,
        reached_revision: salvage.revision,
    })
}

/// Returns the newest snapshot of the etcd cluster that `database` belongs to.
async fn newest_snapshot(context: &Context<'_>, database: &LocalDatabase) -> Option<SnapshotId> {
    if context.repository_outage().await.is_some() {
        return None;
    }
    let name = Reference::Name(SnapshotName::latest_of(database.cluster_id?));
    match context.resolver(context.settings).find(&name).await.result {
        Ok(Source::Snapshot(_, snapshot)) => Some(snapshot.id),
        _ => None,
    }
}
