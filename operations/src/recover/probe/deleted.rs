//! Checks whether the objects of a mass deletion are still missing from the newest data.

use etcdr_node::{Client, ConnectOptions, Error as NodeError};
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_schemas::pb::etcd::RangeRequest;
use tokio::task::spawn_blocking;

use super::facts::RecoveryFacts;
use crate::archive::MassDeletion;
use crate::lookup::key_reader::KeySource;
use crate::recover::context::Context;

/// The maximum number of keys in one response.
const MAX_KEYS_PER_PAGE: i64 = 1000;

/// Returns the recent mass deletion without the keys that exist again, or `None` if too few remain.
/// If the newest data cannot be read, the deletion stays as the backups show it.
pub(super) async fn find_remaining_deletion(
    context: &Context<'_>,
    connect: &ConnectOptions,
    facts: &RecoveryFacts,
) -> Option<MassDeletion> {
    let deletion = facts.backups.recent_mass_deletion.as_ref()?;
    let keys = &deletion.keys;
    let missing = match facts.serving_peer() {
        _ if facts.own_status_if_serving().is_some() => missing_keys(connect, keys).await.ok(),
        Some((peer, _)) => missing_keys(&connect.with_endpoint(peer.client_url()), keys).await.ok(),
        None => missing_from_stored_data(context, facts, keys.clone()).await,
    };
    missing.map_or_else(|| Some(deletion.clone()), |missing| deletion.reduced_to(missing))
}

/// Returns those of the sorted `keys` that this host's database lacks, or the backups if they are
/// newer.
async fn missing_from_stored_data(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    keys: Vec<String>,
) -> Option<Vec<String>> {
    let is_local_newest = facts.local_revision() > facts.backup_revision();
    let source = match facts.database.as_ref().filter(|_| is_local_newest) {
        Some(data) => KeySource::file(&data.path).ok()?,
        None => context.open_backup(&facts.backups.pinned_recovery_points().first()?.name).await?,
    };

    let scan = move || {
        let locate = |row_key: RowKey, record: &KeyValue<'_>| {
            let index = keys.binary_search_by(|key| key.as_bytes().cmp(record.key)).ok()?;
            Some(((index, !row_key.tombstone), 0))
        };
        // Records arrive in revision order, so the last one of each key decides.
        let mut is_live = vec![false; keys.len()];
        let mut record = |(index, exists): (usize, bool)| {
            is_live.get_mut(index).into_iter().for_each(|it| *it = exists);
        };
        source.open_mvcc_records().ok()?.select(&locate, &mut record).ok()?;
        Some(keys.into_iter().zip(is_live).filter(|(_, it)| !it).map(|(key, _)| key).collect())
    };
    spawn_blocking(scan).await.ok()?
}

/// Returns those of the sorted `keys` that the cluster does not have.
async fn missing_keys(connect: &ConnectOptions, keys: &[String]) -> Result<Vec<String>, NodeError> {
    let client = Client::connect(connect).await?;
    let mut missing = Vec::new();
    let mut rest = keys;

    while let Some((first, last)) = rest.first().zip(rest.last()) {
        let request = RangeRequest {
            key: first.clone().into_bytes().into(),
            range_end: format!("{last}\0").into_bytes().into(),
            keys_only: true,
            limit: MAX_KEYS_PER_PAGE,
            ..RangeRequest::default()
        };
        let page = client.range(request).await?;

        let end = page.kvs.last().filter(|_| page.more);
        let count =
            rest.partition_point(|key| end.is_none_or(|end| key.as_bytes() <= &end.key[..]));
        let (covered, later) = rest.split_at(count.max(1));
        let exists =
            |key: &String| page.kvs.binary_search_by(|kv| kv.key[..].cmp(key.as_bytes())).is_ok();
        missing.extend(covered.iter().filter(|key| !exists(key)).cloned());
        rest = later;
    }
    Ok(missing)
}
