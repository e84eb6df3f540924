//! The newest state of a cluster that is lost. Where its changes were archived after the newest
//! snapshot, they become a snapshot of their own, so that all nodes restore the same bytes.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_repository::{Identities, Repository, unpack};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_schemas::report::History;
use etcdr_schemas::{ClusterId, ClusterName, Progress, SnapshotId};

use crate::archive::finder::Finder;
use crate::archive::{BuiltMoment, MomentName};
use crate::import::{self, ImportRequest};
use crate::settings::Settings;
use crate::trust::memory::Memory;
use crate::{Clock, Error, trust};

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
    /// Finds moments, and knows which changes this machine has seen.
    fn finder<'a>(
        &self,
        repository: &'a Repository,
        cluster: &'a ClusterName,
        identities: &'a Identities,
        now: DateTime<Utc>,
    ) -> Finder<'a> {
        Finder::new(repository, cluster, identities, now).with_memory(Memory::of(self.settings))
    }

    /// The snapshot of a moment that somebody has named: one that is there, or a new one. `None`:
    /// changes are not archived here, and the name means the snapshot before that moment.
    pub(super) async fn at(
        &self,
        name: MomentName,
        (repository, cluster, lost): (&Repository, &ClusterName, ClusterId),
        identities: &Identities,
        now: DateTime<Utc>,
    ) -> Result<Option<SnapshotId>, Error> {
        let finder = self.finder(repository, cluster, identities, now);
        match finder.find(name, Some(lost)).await? {
            Some(found) if found.revision == found.base.revision() => Ok(Some(found.base)),
            Some(_) => self.save(&finder, name, lost).await,
            None => Ok(None),
        }
    }

    /// Saves what was archived of a cluster after its newest snapshot. `None`: nothing was.
    pub(super) async fn after(
        &self,
        newest: &SnapshotId,
        (repository, cluster, lost): (&Repository, &ClusterName, ClusterId),
        identities: &Identities,
        now: DateTime<Utc>,
    ) -> Result<Option<SnapshotId>, Error> {
        let finder = self.finder(repository, cluster, identities, now);
        let found = finder.find(MomentName::Now, Some(lost)).await?;
        match found.filter(|found| found.revision > newest.revision()) {
            Some(_) => self.save(&finder, MomentName::Now, lost).await,
            None => Ok(None),
        }
    }

    async fn save(
        &self,
        finder: &Finder<'_>,
        name: MomentName,
        lost: ClusterId,
    ) -> Result<Option<SnapshotId>, Error> {
        let Finder { repository, cluster, now, .. } = *finder;
        fs::create_dir_all(&self.room)?;
        let path = self.room.join(format!(".etcdr-moment-{:08x}", self.nonce));
        let file = || Ok(OutFile::create(&path)?);
        let built = finder.build(name, Some(lost), History::All, &file, &self.progress).await?;
        let Some(BuiltMoment { found, mut written, warnings, .. }) = built else { return Ok(None) };
        for why in warnings {
            tracing::warn!(why, "the moment that is restored needs a look");
        }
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
        Ok(Some(saved.manifest.id))
    }
}
