//! Replays the WAL of a data directory on this host, on top of its own database or a snapshot.

use std::path::Path;
use std::time::Duration;

use etcdr_repository::SnapshotName;
use etcdr_restore_engine::Error as EngineError;
use etcdr_schemas::report::{History, SalvageBase};
use etcdr_schemas::{Notice, NoticeKind, SnapshotId};

use super::context::Context;
use super::local::{LocalDatabase, ReplaySummary, WalReplay, WalState, cluster_uid};
use super::wait::Wait;
use crate::Error;
use crate::recovery::restore::{OpenedSource, open_with_replay};
use crate::recovery::salvage::ReplayOptions;
use crate::snapshots::get::KeySource;
use crate::snapshots::resolve::{BuildOptions, Reference, Source};

/// The maximum time to wait for etcd's file locks. An etcd in a crash loop holds them for less than
/// this.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Replays the WAL, and returns the resulting database. Any temporary file is created on the same
/// disk as `near`.
pub(super) async fn build_database(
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

    let mut wait = Wait::start(&|_| {});
    loop {
        let build_options = BuildOptions {
            history: History::All,
            file: &create_file,
            progress: &resolver.progress,
        };
        let source = resolver.build(&reference, build_options).await.result?;
        let result =
            Box::pin(open_with_replay(&resolver, source, false, &options, &create_file)).await;

        let is_busy = result.as_ref().is_err_and(is_locked);
        if !is_busy || !wait.sleep_before_retry(LOCK_TIMEOUT, "the lock").await {
            return Ok(result?.0);
        }
    }
}

const fn is_locked(error: &Error) -> bool {
    matches!(error, Error::Engine(EngineError::Busy { .. }))
}

/// Returns the warnings from a replay, except the warning that the backups are newer. The
/// description of the source already covers that case.
pub(super) fn warnings(opened: &OpenedSource) -> Vec<Notice> {
    let is_relevant =
        |notice: &&Notice| notice.is_warning() && !notice.is(NoticeKind::SalvageBackupNewer);
    opened.notices().iter().filter(is_relevant).cloned().collect()
}

/// Replays the WAL of a stopped member on the base that recovers the most data, and stores the
/// result in `database`.
pub(super) async fn examine(context: &Context<'_>, database: &mut LocalDatabase) {
    let Some(replay) = database.wal_replay().filter(|_| database.wal == WalState::NotExamined)
    else {
        return;
    };
    database.read_wal().await;

    let local_replay = WalReplay { allow_empty_base: true, ..replay.clone() };
    let local_result = match build_database(context, &local_replay, None).await {
        Err(error) if is_locked(&error) => {
            database.wal = WalState::Locked;
            return;
        }
        result => result.ok(),
    };
    let mut best = local_result.and_then(|opened| Some((summarize_replay(&opened, None)?, opened)));

    let is_complete = best.as_ref().is_some_and(|(local, opened)| {
        local.base == SalvageBase::Database && warnings(opened).is_empty()
    });
    if !is_complete
        && let Some(id) = newest_snapshot(context, database).await
        && let Ok(opened) =
            build_database(context, &WalReplay { snapshot: Some(id), ..replay }, None).await
        && let Some(on_snapshot) = summarize_replay(&opened, Some(id))
        && prefers_snapshot(best.as_ref().map(|(local, _)| local), &on_snapshot)
    {
        best = Some((on_snapshot, opened));
    }

    let Some((replayed, opened)) = best else {
        database.wal = WalState::Unusable;
        return;
    };
    database.load_members_and_alarms(opened.source());
    if let Some(keys) = opened.written_file().and_then(|file| KeySource::file(file).ok()) {
        database.cluster_uid = cluster_uid(keys).await;
    }
    database.wal = WalState::Replayed(replayed);
}

fn summarize_replay(opened: &OpenedSource, snapshot: Option<SnapshotId>) -> Option<ReplaySummary> {
    let salvage = opened.salvage()?;
    Some(ReplaySummary { base: salvage.base, snapshot, revision: salvage.revision })
}

/// Returns the newest snapshot of the etcd cluster that `database` belongs to.
async fn newest_snapshot(context: &Context<'_>, database: &LocalDatabase) -> Option<SnapshotId> {
    let name = Reference::Name(SnapshotName::latest_of(database.cluster_id?));
    match context.resolver(context.settings).find(&name).await.result {
        Ok(Source::Snapshot(_, snapshot)) => Some(snapshot.id),
        _ => None,
    }
}

/// Returns `true` if the replay on a snapshot is preferable to the replay on a local base.
///
/// The replay that reaches the higher revision wins. On a tie, an intact local database wins. A
/// corrupt or empty local base loses the tie, because a snapshot has checksums.
fn prefers_snapshot(local: Option<&ReplaySummary>, on_snapshot: &ReplaySummary) -> bool {
    local.is_none_or(|local| match local.base {
        SalvageBase::Database => on_snapshot.revision > local.revision,
        _ => on_snapshot.revision >= local.revision,
    })
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::Revision;

    use super::*;

    #[test]
    fn snapshot_is_preferred_to_corrupt_base_at_same_revision() {
        use SalvageBase::{Database, Empty, OlderMetaPage, Snapshot};
        let replayed =
            |base, revision| ReplaySummary { base, snapshot: None, revision: Revision(revision) };
        let cases = [
            (Database, 9, false),
            (Database, 8, true),
            (OlderMetaPage, 9, true),
            (Empty, 9, true),
            (OlderMetaPage, 10, false),
        ];
        for (base, revision, expected) in cases {
            let local = replayed(base, revision);
            assert_eq!(
                prefers_snapshot(Some(&local), &replayed(Snapshot, 9)),
                expected,
                "{local:?}"
            );
        }
    }
}
