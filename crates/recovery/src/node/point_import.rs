//! Saves a point in time of a lost cluster as a snapshot. This turns the changes that were archived
//! after the newest snapshot into a snapshot of their own, so that all hosts restore the same
//! bytes.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use etcdr_backup::archive::{BuiltPoint, Finder};
use etcdr_backup::lookup::{BuildOptions, Purpose, Query, Stored};
use etcdr_backup::save::import::{self, ImportRequest};
use etcdr_repository::unpack;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::History;
use etcdr_schemas::{Notice, Progress, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::{Clock, trust};

use crate::Error;

/// The inputs for saving a point in time from the change archive as a snapshot.
pub struct PointInTimeImport<'a> {
    /// The settings that determine how the snapshot is compressed, encrypted and signed.
    pub settings: &'a Settings,
    /// A directory with enough disk space for a temporary copy of the database.
    pub room: PathBuf,
    /// The random part of the snapshot ID.
    pub nonce: u32,
    /// The etcdr version to record in the snapshot manifest.
    pub tool_version: String,
    /// The source of the current time.
    pub clock: &'a Clock,
    /// The receiver of progress updates.
    pub progress: Arc<dyn Progress>,
}

impl PointInTimeImport<'_> {
    /// Builds the point in time that `query` selects, saves it as a snapshot, and returns the
    /// snapshot's ID. If `query` selects an existing snapshot, returns that snapshot's ID instead.
    pub(super) async fn save_as_snapshot(
        &self,
        finder: &Finder<'_>,
        query: Query<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<SnapshotId, Error> {
        let Finder { repository, cluster, now, .. } = *finder;

        fs::create_dir_all(&self.room)?;
        let path = self.room.join(format!(".etcdr-moment-{:08x}", self.nonce));
        let create_file = || Ok(OutFile::create(&path)?);

        let options = BuildOptions {
            purpose: Purpose::Restore,
            history: History::All,
            file: &create_file,
            progress: &self.progress,
        };
        let BuiltPoint { found: point, written: mut database, .. } =
            match query.build(finder, options, notices).await? {
                Stored::Snapshot(snapshot) => return Ok(snapshot.id),
                Stored::PointInTime(built) => built,
            };

        database.append_checksum().await?;
        let recipients = trust::recipients(self.settings, repository, now).await?.recipients;
        let request = ImportRequest {
            cluster: cluster.clone(),
            label: point.label(),
            seal: self.settings.seal(recipients),
            signing_key: self.settings.signing_key()?,
            nonce: self.nonce,
            tool_version: self.tool_version.clone(),
            taken_at: point.taken_at(),
        };

        let chunks = Box::new(unpack::open(&database.path())?);
        let saved = import::import(repository, request, chunks, self.clock, &self.progress).await?;
        Ok(saved.manifest.id)
    }
}
