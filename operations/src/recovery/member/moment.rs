//! The newest state of a cluster that is lost. Where its changes were archived after the newest
//! snapshot, they become a snapshot of their own, so that all nodes restore the same bytes.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use etcdr_repository::unpack;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::History;
use etcdr_schemas::{Notice, Progress, SnapshotId};

use crate::archive::{BuiltMoment, Finder};
use crate::backup::import::{self, ImportRequest};
use crate::setup::settings::Settings;
use crate::setup::trust;
use crate::snapshots::resolve::{BuildOptions, Query, Stored};
use crate::{Clock, Error};

/// How a snapshot is made of archived changes.
pub struct Folding<'a> {
    /// How snapshots are packed, encrypted and signed.
    pub settings: &'a Settings,
    /// Folder that has room for the database for a while.
    pub room: PathBuf,
    /// Random part of the snapshot's id.
    pub nonce: u32,
    /// Version recorded in the manifest.
    pub tool_version: String,
    /// Asks for the time.
    pub clock: &'a Clock,
    /// Hears how far it is.
    pub progress: Arc<dyn Progress>,
}

impl Folding<'_> {
    /// Builds a point in time of the lost cluster, and saves it as a snapshot.
    pub(super) async fn save(
        &self,
        finder: &Finder<'_>,
        query: Query<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<SnapshotId, Error> {
        let Finder { repository, cluster, now, .. } = *finder;
        fs::create_dir_all(&self.room)?;
        let path = self.room.join(format!(".etcdr-moment-{:08x}", self.nonce));
        let file = || Ok(OutFile::create(&path)?);
        let options = BuildOptions { history: History::All, file: &file, progress: &self.progress };
        let BuiltMoment { found, mut written, .. } =
            match query.build(finder, options, notices).await? {
                Stored::Snapshot(snapshot) => return Ok(snapshot.id),
                Stored::PointInTime(built) => built,
            };

        written.seal().await?;
        let recipients = trust::recipients(self.settings, repository, now).await?.recipients;
        let request = ImportRequest {
            cluster: cluster.clone(),
            label: found.label(),
            seal: self.settings.seal(recipients),
            signing_key: self.settings.signing_key()?,
            nonce: self.nonce,
            tool_version: self.tool_version.clone(),
            taken_at: found.taken_at(),
        };
        let chunks = Box::new(unpack::open(&written.path())?);
        let saved = import::import(repository, request, chunks, self.clock, &self.progress).await?;
        Ok(saved.manifest.id)
    }
}
