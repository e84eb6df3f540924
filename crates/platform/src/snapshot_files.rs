//! Reads the host files of one snapshot after another, whichever host saved them.

use std::ops::ControlFlow;

use etcdr_repository::{HostFile, Identities, Repository};
use etcdr_schemas::{ClusterName, Diagnose as _, Sha256Digest, SnapshotId};

use crate::Error;

/// The host files in the snapshots of one cluster.
#[derive(Clone, Copy)]
pub struct SavedFileSearch<'a> {
    /// The repository that has the snapshots.
    pub repository: &'a Repository,
    /// The name under which they are stored.
    pub cluster: &'a ClusterName,
    /// The keys that decrypt the host files.
    pub identities: &'a Identities,
}

/// The result of a search.
pub enum Searched<T> {
    /// The visitor has ended the search with this value.
    Found(T),
    /// The snapshots have host files, but none ended the search.
    Missing,
    /// None of the snapshots has host files.
    NoHostFiles,
}

impl SavedFileSearch<'_> {
    /// Returns all snapshots, newest first.
    pub async fn list(self) -> Result<Vec<SnapshotId>, Error> {
        let mut ids = self.repository.list(self.cluster).await?.ids;
        ids.sort_by(|left, right| right.cmp(left));
        Ok(ids)
    }

    /// Passes each distinct set of files in the snapshots `ids` to `visit`, until that breaks.
    ///
    /// # Errors
    /// Fails if nothing is found and some files cannot be read, because they may have it.
    pub async fn run<T>(
        self,
        ids: Vec<SnapshotId>,
        mut visit: impl FnMut(SnapshotId, &[HostFile]) -> ControlFlow<T>,
    ) -> Result<Searched<T>, Error> {
        let mut searched = Vec::new();
        let mut first_error = None;
        for id in ids {
            let files = match self.read_new_files(id, &mut searched).await {
                Ok(files) => files,
                // Each further request to a storage that is down would be retried for minutes.
                Err(error) if !error.is_permanent() => return Err(error),
                Err(error) => {
                    first_error.get_or_insert(error);
                    continue;
                }
            };
            if let ControlFlow::Break(found) = visit(id, &files) {
                return Ok(Searched::Found(found));
            }
        }

        match first_error {
            Some(error) => Err(error),
            None if searched.is_empty() => Ok(Searched::NoHostFiles),
            None => Ok(Searched::Missing),
        }
    }

    /// Reads the host files of one snapshot, and adds their fingerprint to `searched`. Returns no
    /// files if it is already there.
    async fn read_new_files(
        self,
        id: SnapshotId,
        searched: &mut Vec<Option<Sha256Digest>>,
    ) -> Result<Vec<HostFile>, Error> {
        let Self { repository, cluster, identities } = self;
        let manifest = repository.manifest(cluster, &id).await?.manifest;
        let Some(archive) = &manifest.files else { return Ok(Vec::new()) };
        if archive.fingerprint.is_some() && searched.contains(&archive.fingerprint) {
            return Ok(Vec::new());
        }

        let files = repository.host_archive(&manifest, identities).await?.files;
        searched.push(archive.fingerprint);
        Ok(files)
    }
}
