//! Measures the size of a live cluster's current keys and values, grouped by key prefix.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use etcdr_node::{Client, ConnectOptions, Error as NodeError};
use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_schemas::escape::key_text;
use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::units::format_bytes;
use etcdr_setup::support::key_prefix::resource_kind_prefix;

const KEYSPACE_SCAN_TIMEOUT: Duration = Duration::from_secs(300);
/// The longest that a diagnosis waits for the scan.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(15);
/// The maximum number of keys per request. etcd builds the whole response in memory.
const MAX_PAGE_KEYS: i64 = 256;
/// The page size stops growing at this many bytes, well below the client's limit for a response.
const PAGE_GROWTH_LIMIT_BYTES: u64 = 1 << 20;
/// The maximum number of prefixes in memory. At this limit, the smaller half is dropped.
const MAX_TRACKED_PREFIXES: usize = 4096;
const MAX_PREFIX_BYTES: usize = 256;
const MAX_REPORTED_PREFIXES: usize = 5;
/// The approximate number of bytes that the database needs per key, in addition to the key and its
/// value.
const KEY_OVERHEAD_BYTES: u64 = 64;

/// The space used by the current keys and their values.
#[derive(Debug, Default)]
pub(super) struct KeyspaceUsage {
    bytes_by_prefix: BTreeMap<Vec<u8>, u64>,
    /// The estimated size of all keys in the database, including the overhead per key.
    stored_bytes: u64,
}

/// Measures all keys. Returns `None` if the scan fails or times out. That is not an error, because
/// the sizes only explain an outcome that is already known.
pub(super) async fn measure_keyspace(client: &Client) -> Option<KeyspaceUsage> {
    let cause = match tokio::time::timeout(KEYSPACE_SCAN_TIMEOUT, scan_keyspace(client)).await {
        Ok(Ok(usage)) => return Some(usage),
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(cause, "cannot measure the largest key prefixes");
    None
}

/// Returns a sentence that names the largest kind, if live Kubernetes objects take at least half of
/// the database. Compaction then cannot make lasting room. Call it only during a NOSPACE alarm,
/// because it reads every value.
pub async fn describe_filling_kind(connect: &ConnectOptions) -> Option<String> {
    let measure = async {
        let client = Client::connect(connect).await?;
        Ok::<_, NodeError>((client.status().await?.db_size, scan_keyspace(&client).await?))
    };
    match tokio::time::timeout(DIAGNOSIS_TIMEOUT, measure).await {
        Ok(Ok((database_bytes, usage))) => usage.describe_filling_kind(database_bytes),
        _ => Some("etcdr could not measure whether live objects fill etcd.".to_owned()),
    }
}

/// Reads all keys in pages of increasing size, and adds up their sizes.
async fn scan_keyspace(client: &Client) -> Result<KeyspaceUsage, NodeError> {
    // As the start and the end of a range, a zero byte selects all keys.
    let unbounded = Bytes::from_static(&[0]);
    let mut request = pb::RangeRequest {
        key: unbounded.clone(),
        range_end: unbounded,
        limit: 1,
        serializable: true,
        ..Default::default()
    };

    let mut usage = KeyspaceUsage::default();
    loop {
        let page = match client.range(request.clone()).await {
            Ok(page) => page,
            // The response may have been too large, so retry with a single key.
            Err(_) if request.limit > 1 => {
                request.limit = 1;
                continue;
            }
            Err(error) => return Err(error),
        };

        let bytes_before = usage.stored_bytes;
        for pair in &page.kvs {
            usage.add_key(&pair.key, pair.value.len());
        }

        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(usage) };
        request.key = [last.key.as_ref(), &[0]].concat().into();
        if usage.stored_bytes - bytes_before < PAGE_GROWTH_LIMIT_BYTES {
            request.limit = (request.limit * 2).min(MAX_PAGE_KEYS);
        }
    }
}

impl KeyspaceUsage {
    /// Returns `true` if the current keys alone fill a database of `quota` bytes. This allows a
    /// quarter of the database for partly filled pages.
    pub(super) const fn fills_quota(&self, quota: u64) -> bool {
        self.stored_bytes >= quota - quota / 4
    }

    /// Returns the largest prefixes with their sizes in bytes, in descending order.
    pub(super) fn largest_prefixes(self) -> Vec<(String, u64)> {
        let name = |prefix: &[u8]| match prefix {
            [] => "(no prefix)".to_owned(),
            _ => key_text(prefix),
        };
        let largest = largest_entries(self.bytes_by_prefix, MAX_REPORTED_PREFIXES);
        largest.map(|(prefix, bytes)| (name(&prefix), bytes)).collect()
    }

    fn describe_filling_kind(self, database_bytes: u64) -> Option<String> {
        if self.stored_bytes < database_bytes / 2 {
            return None;
        }
        let (mut key, bytes) = largest_entries(self.bytes_by_prefix, 1).next()?;
        key.extend(b"name");
        let kind = ObjectKey::parse(&key)?.full_resource();
        Some(format!("Live objects fill etcd: {kind} take {}.", format_bytes(bytes)))
    }

    fn add_key(&mut self, key: &[u8], value_bytes: usize) {
        if self.bytes_by_prefix.len() >= MAX_TRACKED_PREFIXES {
            self.bytes_by_prefix = largest_entries(
                std::mem::take(&mut self.bytes_by_prefix),
                MAX_TRACKED_PREFIXES / 2,
            )
            .collect();
        }

        let bytes = (key.len() + value_bytes) as u64;
        let prefix = resource_kind_prefix(key).iter().copied().take(MAX_PREFIX_BYTES).collect();
        let sum = self.bytes_by_prefix.entry(prefix).or_default();
        *sum = sum.saturating_add(bytes);
        self.stored_bytes = self.stored_bytes.saturating_add(bytes + KEY_OVERHEAD_BYTES);
    }
}

/// Returns the `count` largest entries of `sizes`, in descending order.
fn largest_entries(
    sizes: BTreeMap<Vec<u8>, u64>,
    count: usize,
) -> impl Iterator<Item = (Vec<u8>, u64)> {
    let mut sizes: Vec<_> = sizes.into_iter().collect();
    sizes.sort_by_key(|(_, bytes)| Reverse(*bytes));
    sizes.into_iter().take(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kind_is_named_only_if_live_kubernetes_objects_fill_the_database() {
        let cases = [
            ("/registry/configmaps/a/x", 5000, Some("configmaps")),
            ("/registry/minions/x", 5000, Some("nodes")),
            ("/registry/a.io/reports/a/x", 5000, Some("reports.a.io")),
            ("/registry/configmaps/a/x", 4000, None),
            ("/service/patroni/x", 5000, None),
        ];
        for (key, bytes, expected) in cases {
            let mut usage = KeyspaceUsage::default();
            usage.add_key(b"/registry/secrets/a/x", 100);
            usage.add_key(key.as_bytes(), bytes);
            let text = usage.describe_filling_kind(10_000);
            assert_eq!(text.as_ref().and_then(|text| text.split(' ').nth(4)), expected, "{key}");
        }
    }

    #[test]
    fn largest_prefixes_survive_eviction() {
        let mut usage = KeyspaceUsage::default();
        usage.add_key(b"/registry/secrets/a/x", 1000);
        usage.add_key(b"/registry/secrets/b/x", 1000);
        for number in 0..3 * MAX_TRACKED_PREFIXES {
            usage.add_key(format!("/small/{number}/x").as_bytes(), 1);
        }
        usage.add_key(b"blob", 500);

        assert!(usage.bytes_by_prefix.len() <= MAX_TRACKED_PREFIXES);
        let largest = usage.largest_prefixes();
        let expected = [("/registry/secrets/".to_owned(), 2042), ("(no prefix)".to_owned(), 504)];
        assert_eq!(largest[..2], expected);
        assert_eq!(largest.len(), MAX_REPORTED_PREFIXES);
    }
}
