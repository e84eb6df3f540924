//! Checks in the live cluster whether the objects of a mass deletion are still missing.

use etcdr_node::{Client, ConnectOptions, Error as NodeError};
use etcdr_schemas::pb::etcd::RangeRequest;

use super::facts::RecoveryFacts;

/// The maximum number of keys in one response.
const MAX_KEYS_PER_PAGE: i64 = 1000;

/// Removes the keys that exist again from the recent mass deletion, and forgets the deletion if too
/// few remain. Without a member that responds, the deletion stays as the backups show it.
pub(crate) async fn forget_undeleted_objects(connect: &ConnectOptions, facts: &mut RecoveryFacts) {
    let Some(deletion) = &facts.backups.recent_mass_deletion else { return };
    let connect = match facts.serving_peer() {
        _ if facts.own_status_if_serving().is_some() => connect.clone(),
        Some((peer, _)) => connect.with_endpoint(peer.client_url()),
        None => return,
    };
    if let Ok(missing) = missing_keys(&connect, &deletion.keys).await {
        facts.backups.recent_mass_deletion = deletion.reduced_to(missing);
    }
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
