//! Replays the WAL of a directory on this host, on its own database or on a snapshot.

use std::path::Path;
use std::time::Duration;

use etcdr_repository::SnapshotName;
use etcdr_restore_engine::Error as EngineError;
use etcdr_schemas::report::{History, SalvageBase};
use etcdr_schemas::{Notice, NoticeKind, SnapshotId};

use super::context::Context;
use super::local::{LocalDatabase, Replayed, WalReplay, WalState, cluster_uid};
use super::wait::Wait;
use crate::Error;
use crate::recovery::restore::{Opened, open_with_replay};
use crate::recovery::salvage::ReplayOptions;
use crate::snapshots::get::KeySource;
use crate::snapshots::resolve::{BuildOptions, Reference, Source};

/// An etcd in a crash loop holds its files for less than this.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Builds the database. Any temporary file is created on the disk of `near`.
pub(super) async fn open(
    context: &Context<'_>,
    replay: &WalReplay,
    near: Option<&Path>,
) -> Result<Opened, Error> {
    let resolver = context.resolver(context.settings);
    let new_file = context.new_file;
    let file = move || new_file(near);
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
        let build =
            BuildOptions { history: History::All, file: &file, progress: &resolver.progress };
        let source = resolver.build(&reference, build).await.result?;
        match Box::pin(open_with_replay(&resolver, source, false, &options, &file)).await {
            Err(error) if is_locked(&error) && wait.retry(LOCK_TIMEOUT, "the lock").await => {}
            result => return Ok(result?.0),
        }
    }
}

const fn is_locked(error: &Error) -> bool {
    matches!(error, Error::Engine(EngineError::Busy { .. }))
}

/// Returns the warnings about a replay. That the backups have more is reported with the source.
pub(super) fn warnings(opened: &Opened) -> Vec<Notice> {
    let is_relevant =
        |notice: &&Notice| notice.is_warning() && !notice.is(NoticeKind::SalvageBackupNewer);
    opened.notices().iter().filter(is_relevant).cloned().collect()
}

/// Finds the base from which the WAL of a stopped member recovers the most.
pub(super) async fn examine(context: &Context<'_>, database: &mut LocalDatabase) {
    let Some(replay) = database.wal_replay().filter(|_| database.wal == WalState::NotExamined)
    else {
        return;
    };
    database.read_wal().await;

    let own =
        match open(context, &WalReplay { allow_empty_base: true, ..replay.clone() }, None).await {
            Err(error) if is_locked(&error) => {
                database.wal = WalState::Locked;
                return;
            }
            result => result.ok(),
        };
    let mut best = own.and_then(|opened| Some((summary(&opened, None)?, opened)));

    let is_complete = best.as_ref().is_some_and(|(own, opened)| {
        own.base == SalvageBase::Database && warnings(opened).is_empty()
    });
    if !is_complete
        && let Some(id) = newest_snapshot(context, database).await
        && let Ok(opened) = open(context, &WalReplay { snapshot: Some(id), ..replay }, None).await
        && let Some(on_snapshot) = summary(&opened, Some(id))
        && prefers_snapshot(best.as_ref().map(|(own, _)| own), &on_snapshot)
    {
        best = Some((on_snapshot, opened));
    }

    let Some((replayed, opened)) = best else {
        database.wal = WalState::Unusable;
        return;
    };
    database.describe(opened.source());
    if let Some(keys) = opened.written_file().and_then(|file| KeySource::file(file).ok()) {
        database.cluster_uid = cluster_uid(keys).await;
    }
    database.wal = WalState::Replayed(replayed);
}

fn summary(opened: &Opened, snapshot: Option<SnapshotId>) -> Option<Replayed> {
    let salvage = opened.salvage()?;
    Some(Replayed { base: salvage.base, snapshot, revision: salvage.revision })
}

async fn newest_snapshot(context: &Context<'_>, database: &LocalDatabase) -> Option<SnapshotId> {
    let name = Reference::Name(SnapshotName::latest_of(database.cluster_id?));
    match context.resolver(context.settings).find(&name).await.result {
        Ok(Source::Snapshot(_, snapshot)) => Some(snapshot.id),
        _ => None,
    }
}

/// A snapshot has checksums, so it beats any base that is itself a remnant of the damage, unless
/// that base gets further.
fn prefers_snapshot(own: Option<&Replayed>, on_snapshot: &Replayed) -> bool {
    own.is_none_or(|own| match own.base {
        SalvageBase::Database => on_snapshot.revision > own.revision,
        _ => on_snapshot.revision >= own.revision,
    })
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::Revision;

    use super::*;

    #[test]
    fn a_snapshot_is_preferred_to_a_damaged_base_that_gets_no_further() {
        use SalvageBase::{Database, Empty, OlderMetaPage, Snapshot};
        let replayed = |base, at| Replayed { base, snapshot: None, revision: Revision(at) };
        let rows = [
            (Database, 9, false),
            (Database, 8, true),
            (OlderMetaPage, 9, true),
            (Empty, 9, true),
            (OlderMetaPage, 10, false),
        ];
        for (base, revision, expected) in rows {
            let own = replayed(base, revision);
            assert_eq!(prefers_snapshot(Some(&own), &replayed(Snapshot, 9)), expected, "{own:?}");
        }
    }
}
