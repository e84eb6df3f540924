//! Deletes many objects with few requests.

use std::collections::BTreeSet;

use futures_util::{StreamExt as _, stream};
use object_store::path::Path;

use crate::error::{Error, Result, StoreFault};
use crate::repository::Repository;
use crate::store::overlap::Work;
use crate::store::retry::with_timeout;

/// The number of keys in one batch, which is the limit of S3's `DeleteObjects`.
const KEYS_PER_BATCH: usize = 1000;

/// The number of single deletions after which their refusals are examined.
const SINGLE_DELETIONS_PER_GROUP: usize = 32;

impl Repository {
    /// Deletes objects, and returns the number that the storage backend refused to delete.
    ///
    /// Whatever a batch does not delete is deleted with single requests. That covers backends
    /// without batch deletion, batches that fail in part, and retries.
    pub(crate) async fn delete_objects(&self, keys: &[Path]) -> Result<u64> {
        self.require_info()?;
        let mut refused = 0;
        let mut untried = keys.len();

        for batch in keys.chunks(KEYS_PER_BATCH) {
            let deleted =
                if batch.len() > 1 { self.try_batch(batch).await? } else { BTreeSet::new() };
            let left: Vec<_> = batch.iter().filter(|key| !deleted.contains(*key)).collect();
            untried -= batch.len() - left.len();

            for group in left.chunks(SINGLE_DELETIONS_PER_GROUP) {
                let faults = self.delete_singly(group).await?;
                refused += faults.len();
                untried -= group.len();
                // These credentials cannot delete, so further requests would only be denied too.
                let denied = faults.iter().filter(|fault| fault.is_denied()).count();
                if denied == SINGLE_DELETIONS_PER_GROUP && deleted.is_empty() {
                    return Ok((refused + untried) as u64);
                }
            }
        }
        Ok(refused as u64)
    }

    /// Sends one batch, and returns the keys whose deletion the storage backend confirmed.
    async fn try_batch(&self, keys: &[Path]) -> Result<BTreeSet<Path>> {
        let Some(first) = keys.first() else { return Ok(BTreeSet::new()) };
        let store = self.batch_store.as_ref().unwrap_or(&self.store);
        let mut results = store.delete_stream(stream::iter(keys.to_vec()).map(Ok).boxed());

        let mut deleted = BTreeSet::new();
        for _ in keys {
            let next = async { Ok(results.next().await) };
            match with_timeout(&self.retry_policy, "delete", first, next).await {
                Ok(Some(result)) => deleted.extend(result.ok()),
                Ok(None) | Err(_) => break,
            }
        }

        // A backend can confirm every deletion of a batch and still apply none.
        if let Some(key) = deleted.last()
            && self.head_object(key).await?.is_some()
        {
            deleted.clear();
        }
        Ok(deleted)
    }

    /// Deletes objects concurrently, and returns the reason for each refusal.
    async fn delete_singly(&self, keys: &[&Path]) -> Result<Vec<StoreFault>> {
        let results =
            self.overlap(Work::Request).run(keys.iter().map(|key| self.delete_object(key)));
        let to_refusal =
            |error: Error| error.store_fault().filter(|fault| fault.is_protected()).ok_or(error);
        results
            .collect::<Vec<_>>()
            .await
            .into_iter()
            .filter_map(Result::err)
            .map(to_refusal)
            .collect()
    }
}
