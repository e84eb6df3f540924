//! Confirms the end of each listing by requesting the keys after its last one.
//!
//! A backend or a gateway can end a listing early without marking it as truncated. Keys sort by
//! time or revision, so such a listing lacks the newest backups.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use futures_util::stream::{self, BoxStream, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

use super::Store;
use crate::error::StoreFault;

type Entries = BoxStream<'static, Result<ObjectMeta>>;

/// Wraps `store` so that it continues listings that end early. A listing of directories has no
/// offset, and cannot be continued.
pub(crate) fn with_confirmed_listings(store: Store) -> Store {
    Arc::new(ConfirmedListingStore { store })
}

/// A backend wrapper that confirms each listing of objects, and passes on all other requests.
#[derive(Debug)]
struct ConfirmedListingStore {
    store: Store,
}

impl fmt::Display for ConfirmedListingStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.store)
    }
}

#[async_trait]
impl ObjectStore for ConfirmedListingStore {
    fn list(&self, prefix: Option<&Path>) -> Entries {
        list_objects(&self.store, prefix, None)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> Entries {
        list_objects(&self.store, prefix, Some(offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.store.list_with_delimiter(prefix).await
    }

    async fn get_opts(&self, key: &Path, options: GetOptions) -> Result<GetResult> {
        self.store.get_opts(key, options).await
    }

    async fn put_opts(&self, key: &Path, body: PutPayload, opts: PutOptions) -> Result<PutResult> {
        self.store.put_opts(key, body, opts).await
    }

    async fn put_multipart_opts(
        &self,
        key: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.store.put_multipart_opts(key, options).await
    }

    fn delete_stream(
        &self,
        keys: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.store.delete_stream(keys)
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.store.copy_opts(from, to, options).await
    }
}

/// A listing that consists of several of the backend's listings, which are its parts.
struct ConfirmedListing<F> {
    /// Starts a part after the given key.
    start_part: F,
    part: Entries,
    part_len: usize,
    /// The length of the previous part, or `None` during the first.
    previous_len: Option<usize>,
    /// The key after which the current part was requested, unless it is the first part.
    resumed_after: Option<Path>,
    greatest_key: Option<Path>,
}

fn list_objects(store: &Store, prefix: Option<&Path>, offset: Option<&Path>) -> Entries {
    let store = Arc::clone(store);
    let prefix = prefix.cloned();
    confirm_listing(offset.cloned(), move |offset| match offset {
        Some(offset) => store.list_with_offset(prefix.as_ref(), offset),
        None => store.list(prefix.as_ref()),
    })
}

fn confirm_listing(
    offset: Option<Path>,
    start_part: impl Fn(Option<&Path>) -> Entries + Send + 'static,
) -> Entries {
    let listing = ConfirmedListing {
        part: start_part(offset.as_ref()),
        start_part,
        part_len: 0,
        previous_len: None,
        resumed_after: None,
        greatest_key: offset,
    };
    let entries = stream::try_unfold(listing, |mut listing| async move {
        Ok(listing.next_entry().await?.map(|entry| (entry, listing)))
    });
    entries.boxed()
}

impl<F: Fn(Option<&Path>) -> Entries> ConfirmedListing<F> {
    /// Starts at most one part for each entry, so the caller's limits on a listing still apply.
    async fn next_entry(&mut self) -> Result<Option<ObjectMeta>> {
        let mut next = self.part.try_next().await?;
        if next.is_none() && self.may_have_ended_early() {
            self.previous_len = Some(std::mem::take(&mut self.part_len));
            self.resumed_after.clone_from(&self.greatest_key);
            next = match self.resume().await {
                // The caller's retry would repeat the whole listing.
                Err(error) if StoreFault::from_error(&error).is_transient() => {
                    self.resume().await?
                }
                first => first?,
            };
        }

        // A backend that ignores the offset would only repeat itself.
        let is_new = |entry: &ObjectMeta| Some(&entry.location) > self.resumed_after.as_ref();
        let Some(entry) = next.filter(is_new) else { return Ok(None) };

        self.part_len = self.part_len.saturating_add(1);
        if Some(&entry.location) > self.greatest_key.as_ref() {
            self.greatest_key = Some(entry.location.clone());
        }
        Ok(Some(entry))
    }

    /// Starts a part, and returns its first entry.
    async fn resume(&mut self) -> Result<Option<ObjectMeta>> {
        self.part = (self.start_part)(self.resumed_after.as_ref());
        self.part.try_next().await
    }

    /// A part that is shorter than the previous one has not reached a limit of the backend. On a
    /// slow link, waiting for an empty part would follow an agent's uploads forever.
    fn may_have_ended_early(&self) -> bool {
        self.previous_len.is_none_or(|previous| self.part_len >= previous)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    fn object(key: char) -> ObjectMeta {
        let location = key.to_string().into();
        let last_modified = chrono::DateTime::UNIX_EPOCH;
        ObjectMeta { location, last_modified, size: 0, e_tag: None, version: None }
    }

    #[tokio::test]
    async fn listing_is_continued_until_its_end_is_confirmed() {
        // Each key is a letter. The backend's responses, the requested offsets, and the result.
        let cases: [(&str, &[&str], &str, &str); 8] = [
            ("complete", &["abc", ""], ",c", "abc"),
            ("empty", &["", ""], ",", ""),
            ("empty by mistake", &["", "ab", ""], ",,b", "ab"),
            ("cut once", &["a", "bcd", ""], ",a,d", "abcd"),
            ("limited to a page", &["ab", "cd", "e"], ",b,d", "abcde"),
            ("an agent uploads", &["abc", "d", "e"], ",c", "abcd"),
            ("unsorted", &["cab", ""], ",c", "cab"),
            ("the offset is ignored", &["ab", "ab"], ",b", "ab"),
        ];
        for (name, parts, expected_offsets, expected) in cases {
            let offsets = Arc::new(Mutex::new(Vec::new()));
            let log = Arc::clone(&offsets);
            let listing = confirm_listing(None, move |offset| {
                let mut log = log.lock().unwrap();
                let keys = parts[log.len()].chars();
                log.push(offset.map(Path::to_string).unwrap_or_default());
                stream::iter(keys).map(object).map(Ok).boxed()
            });

            let keys: String = listing.map(|it| it.unwrap().location.to_string()).collect().await;
            assert_eq!(keys, expected, "{name}");
            assert_eq!(offsets.lock().unwrap().join(","), expected_offsets, "{name}");
        }
    }
}
