//! Rules out a snapshot by its key index alone, without opening its database.

use etcdr_restore_engine::index::IndexSearch;
use etcdr_restore_engine::kubernetes::Selector;
use etcdr_schemas::manifest::Manifest;
use tokio::task::spawn_blocking;

use super::Keyspace;
use super::reader::{KnownDeletions, suits_index};
use crate::Error;
use crate::archive::Finder;

impl Keyspace {
    /// Like [`Keyspace::snapshot`], but returns `None` if the snapshot's index shows that it has
    /// no selected key. `deletions` must be part of the snapshot's own history.
    pub async fn snapshot_if_it_may_match(
        finder: &Finder<'_>,
        manifest: &Manifest,
        selector: &Selector,
        deletions: KnownDeletions,
    ) -> Result<Option<Self>, Error> {
        let Finder { repository, identities, .. } = *finder;
        if suits_index(selector)
            && let Some(index) = repository.open_key_index(&manifest.image, identities).await?
        {
            let selector = selector.clone();
            let lacks_keys = spawn_blocking(move || {
                let mut search = IndexSearch::new(&selector);
                let is_read = index.read(&mut |entries| search.push(entries)).is_some();
                search.candidates.retain(|key, records| records.last() != deletions.get(key));
                is_read && search.excludes_all()
            });
            if lacks_keys.await? {
                return Ok(None);
            }
        }
        Ok(Some(Self::from_manifest(finder, manifest).await?))
    }
}
