//! Reads keys from the live cluster.

use bytes::Bytes;
use etcdr_node::{Client, Error};
use etcdr_schemas::pb::etcd as pb;
use futures_util::{StreamExt as _, stream};

use super::batches::MAX_TXN_OPERATIONS;

/// The maximum number of concurrent transactions that read many keys.
const MAX_CONCURRENT_BATCHES: usize = 8;

/// The maximum number of keys in one page of a range request.
const MAX_KEYS_PER_PAGE: i64 = 10_000;

/// Reads the current version of a key, or returns `None` if the key does not exist.
pub(super) async fn get_key_value(
    client: &Client,
    key: Bytes,
) -> Result<Option<pb::KeyValue>, Error> {
    Ok(client.range(pb::RangeRequest { key, ..Default::default() }).await?.kvs.pop())
}

/// Reads a key at `revision`. Returns `None` if the key did not exist at that revision, or if etcd
/// has compacted the revision.
pub(super) async fn get_at_revision(
    client: &Client,
    key: Bytes,
    revision: i64,
) -> Result<Option<pb::KeyValue>, Error> {
    match client.range(pb::RangeRequest { key, revision, ..Default::default() }).await {
        Ok(mut response) => Ok(response.kvs.pop()),
        Err(Error::Revision { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads `keys` concurrently, and calls `visit` for each key that exists.
pub(super) async fn get_each_key(
    client: &Client,
    keys: impl IntoIterator<Item = Bytes>,
    mut visit: impl FnMut(pb::KeyValue),
) -> Result<(), Error> {
    let batches = stream::iter(keys).chunks(MAX_TXN_OPERATIONS);
    let mut responses =
        batches.map(|batch| get_batch(client, batch)).buffered(MAX_CONCURRENT_BATCHES);
    while let Some(response) = responses.next().await {
        for stored in response? {
            visit(stored);
        }
    }
    Ok(())
}

/// Reads `keys` in one transaction, or in several if the request or the response is too large.
async fn get_batch(client: &Client, keys: Vec<Bytes>) -> Result<Vec<pb::KeyValue>, Error> {
    let mut found = Vec::new();
    let mut size = keys.len();
    let mut rest = keys.as_slice();
    while !rest.is_empty() {
        let (batch, later) = rest.split_at(size.min(rest.len()));
        match client.get_keys(batch).await {
            Ok(stored) => {
                found.extend(stored);
                rest = later;
            }
            Err(error) if batch.len() > 1 && error.is_too_large() => size = batch.len() / 2,
            Err(error) => return Err(error),
        }
    }
    Ok(found)
}

/// Lists the keys under `prefix` that satisfy `is_wanted`. The prefix must end with a slash.
pub(super) async fn list_keys(
    client: &Client,
    prefix: Bytes,
    is_wanted: impl Fn(&[u8]) -> bool,
) -> Result<Vec<Bytes>, Error> {
    let mut request = pb::RangeRequest {
        // `0` follows `/` in ASCII, so this range covers the whole prefix.
        range_end: [prefix.strip_suffix(b"/").unwrap_or(&prefix), b"0"].concat().into(),
        key: prefix,
        limit: MAX_KEYS_PER_PAGE,
        keys_only: true,
        ..Default::default()
    };

    let mut keys = Vec::new();
    loop {
        let page = client.range(request.clone()).await?;
        let wanted = page.kvs.iter().filter(|stored| is_wanted(&stored.key));
        keys.extend(wanted.map(|stored| Bytes::copy_from_slice(&stored.key)));

        match page.kvs.last().filter(|last| page.more && last.key >= request.key) {
            Some(last) => request.key = [&last.key, &b"\0"[..]].concat().into(),
            None => return Ok(keys),
        }
    }
}
