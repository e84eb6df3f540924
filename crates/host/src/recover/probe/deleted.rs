//! Checks whether the objects of a mass deletion are still missing from the newest data.

use etcdr_backup::archive::MassDeletion;
use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_node::{Client, ConnectOptions, Error as NodeError};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::pb::etcd::RangeRequest;
use tokio::task::spawn_blocking;

use super::facts::ClusterFacts;
use crate::recover::context::Context;

/// The maximum number of keys in one response.
const MAX_KEYS_PER_PAGE: i64 = 1000;

/// Returns the recent mass deletion without the keys that exist again, or `None` if too few remain.
/// If the newest data cannot be read, the deletion stays as the backups show it.
pub(super) async fn find_remaining_deletion(
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &ClusterFacts,
) -> Option<MassDeletion> {
    let deletion = facts.backups.recent_mass_deletion.as_ref()?;
    let keys = &deletion.keys;
    let missing = if facts.own_status_if_serving().is_some() {
        missing_keys(connect, keys).await.ok()
    } else if let Some((peer, _)) = facts.serving_peer() {
        missing_keys(&connect.with_endpoint(peer.client_url()), keys).await.ok()
    } else {
        missing_from_stored_data(context, facts, keys.clone()).await
    };

    match missing {
        Some(missing) => deletion.reduced_to(missing),
        None => Some(deletion.clone()),
    }
}

/// Returns those of the sorted `keys` that this host's database lacks, or the backups if they are
/// newer.
async fn missing_from_stored_data(
    context: &Context<'_>,
    facts: &ClusterFacts,
    keys: Vec<String>,
) -> Option<Vec<String>> {
    let source = if let Some(data) = &facts.database
        && facts.local_revision() > facts.backup_revision()
    {
        Keyspace::file(&data.path).ok()?
    } else {
        let points = facts.backups.pinned_recovery_points();
        context.open_backup(&points.first()?.name).await?
    };
    spawn_blocking(move || scan_for_missing(&source, keys)).await.ok()?
}

/// Returns those of the sorted `keys` that `source` lacks, or `None` if it cannot be read.
fn scan_for_missing(source: &Keyspace, keys: Vec<String>) -> Option<Vec<String>> {
    let locate = |row_key: RowKey, record: &KeyValue<'_>| {
        let index = keys.binary_search_by(|key| key.as_bytes().cmp(record.key)).ok()?;
        Some(((index, !row_key.tombstone), 0))
    };

    // Records arrive in revision order, so the last one of each key decides.
    let mut live_flags = vec![false; keys.len()];
    let records = source.open_mvcc_records().ok()?;
    let scanned = records.select(&locate, &mut |(index, exists): (usize, bool)| {
        if let Some(is_live) = live_flags.get_mut(index) {
            *is_live = exists;
        }
    });
    scanned.ok()?;

    let mut missing = Vec::new();
    for (key, is_live) in keys.into_iter().zip(live_flags) {
        if !is_live {
            missing.push(key);
        }
    }
    Some(missing)
}

/// Returns those of the sorted `keys` that the cluster does not have.
async fn missing_keys(connect: &ConnectOptions, keys: &[String]) -> Result<Vec<String>, NodeError> {
    let client = Client::connect(connect).await?;
    let mut missing = Vec::new();
    let mut rest = keys;

    while let Some(first) = rest.first()
        && let Some(last) = rest.last()
    {
        let request = RangeRequest {
            key: first.clone().into_bytes().into(),
            range_end: format!("{last}\0").into_bytes().into(),
            keys_only: true,
            limit: MAX_KEYS_PER_PAGE,
            ..RangeRequest::default()
        };
        let page = client.range(request).await?;

        let count = if page.more
            && let Some(end) = page.kvs.last()
        {
            rest.partition_point(|key| key.as_bytes() <= &end.key[..])
        } else {
            rest.len()
        };
        let (covered, later) = rest.split_at(count.max(1));
        for key in covered {
            if page.kvs.binary_search_by(|kv| kv.key[..].cmp(key.as_bytes())).is_err() {
                missing.push(key.clone());
            }
        }
        rest = later;
    }
    Ok(missing)
}
