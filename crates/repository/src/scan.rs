//! Lists a range of keys, so that a large prefix need not be read from its start or to its end.

use etcdr_schemas::Diagnose as _;
use object_store::ObjectMeta;
use object_store::path::Path;

use crate::error::Result;
use crate::repository::Repository;
use crate::store::objects::{self, EndlessListingDetector};

/// The number of ascending keys beyond a range that show the listing to be sorted. Some backends,
/// such as S3 directory buckets, list in no particular order.
const KEYS_THAT_PROVE_ORDER: usize = 32;

/// The number of keys after which a listing that fails is resumed. Earlier, it is started again.
const MIN_KEYS_TO_RESUME: usize = 1000;

/// The position of a key relative to the range that a caller wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyPosition {
    /// Greater keys may still be wanted.
    Within,
    /// No greater key is wanted.
    Beyond,
}

impl Repository {
    /// Calls `visit` with the objects under `prefix` whose keys are greater than `after`, in no
    /// guaranteed order. The caller must retry a failed scan. `after` must not name a directory;
    /// see [`crate::layout::start_of`].
    ///
    /// A sorted listing is stopped soon after the range has ended, and the result is then `true`.
    /// Any other listing is read to its end.
    pub(crate) async fn scan(
        &self,
        prefix: &Path,
        after: Option<Path>,
        mut visit: impl FnMut(ObjectMeta) -> Result<KeyPosition>,
    ) -> Result<bool> {
        // A directory may list its files in the order of creation, which only looks sorted.
        let mut is_sorted = !self.location.is_local();
        let mut guard = EndlessListingDetector::default();
        let mut greatest_key = after;
        let mut keys_beyond = 0;

        'listing: loop {
            let offset = greatest_key.clone();
            let mut entries = match &offset {
                Some(offset) => self.store.list_with_offset(Some(prefix), offset),
                None => self.store.list(Some(prefix)),
            };

            let mut count = 0;
            loop {
                let next =
                    objects::next_entry(&mut entries, &mut guard, prefix, &self.retry_policy);
                let entry = match next.await {
                    Err(error)
                        if is_sorted && count >= MIN_KEYS_TO_RESUME && !error.is_permanent() =>
                    {
                        continue 'listing;
                    }
                    Ok(None) => return Ok(false),
                    Ok(Some(entry)) => entry,
                    Err(error) => return Err(error),
                };
                // Some backends ignore the offset.
                if offset.as_ref().is_some_and(|offset| entry.location <= *offset) {
                    continue;
                }

                count += 1;
                is_sorted &= greatest_key.as_ref().is_none_or(|key| *key <= entry.location);
                if is_sorted {
                    greatest_key = Some(entry.location.clone());
                }
                keys_beyond =
                    if visit(entry)? == KeyPosition::Beyond { keys_beyond + 1 } else { 0 };
                if is_sorted && keys_beyond >= KEYS_THAT_PROVE_ORDER {
                    return Ok(true);
                }
            }
        }
    }
}
