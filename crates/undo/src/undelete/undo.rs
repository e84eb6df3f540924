//! Reverts the writes in a receipt. Created keys are deleted, and replaced values are restored from
//! etcd's revision history.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use etcdr_node::{Client, Error, GuardedChange};
use etcdr_restore_engine::kubernetes::{ObjectKey, Role};
use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::report::undelete::{
    ObjectVerdict, Reason, ReasonCode, UndeleteVerdict, UndoEntry, WriteResult,
};
use etcdr_schemas::{Revision, Sha256Digest};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::MAX_CONCURRENT_REQUESTS;
use super::plan::object_verdict;
use super::reads::{get_at_revision, get_key_value};

/// The maximum number of later updates that an undo searches through to find an unconfirmed write.
const MAX_KEY_VERSIONS_SEARCHED: i64 = 100;

/// The settings of an undo.
#[derive(Debug, Clone, Copy)]
pub struct UndoOptions {
    /// etcd's revision before the first write in the receipt.
    pub before: Revision,
    /// Whether to revert the writes. If `false`, only the verdicts are returned.
    pub apply: bool,
}

/// Reverts the receipt entries, and returns a verdict for each. A key that another client has
/// changed since the undelete is not touched. It is safe to run an undo more than once.
///
/// # Errors
/// Fails if a request to etcd fails.
pub async fn undo(
    client: &Client,
    entries: &[UndoEntry],
    options: UndoOptions,
) -> Result<Vec<ObjectVerdict>, Error> {
    let reverts = entries.iter().map(|entry| revert_entry(client, entry, options));
    stream::iter(reverts).buffered(MAX_CONCURRENT_REQUESTS).try_collect().await
}

/// The state of a live key, relative to the write that a receipt entry records.
#[derive(Debug, PartialEq, Eq)]
enum KeyStateSinceWrite {
    /// The write did not happen, or the key that it created has been deleted.
    AsBeforeWrite,
    /// The key has the written value, or is a Kubernetes object that was updated from that value.
    AsWritten,
    /// Another client has changed, deleted or recreated the key.
    ChangedSince,
}

async fn revert_entry(
    client: &Client,
    entry: &UndoEntry,
    options: UndoOptions,
) -> Result<ObjectVerdict, Error> {
    let key = Bytes::from(STANDARD.decode(&entry.key).unwrap_or_default());
    let verdict = |verdict| object_verdict(&key, verdict, Vec::new());
    let blocked = |text: &str| {
        let reason = Reason::warning(ReasonCode::UndoIncomplete, text);
        Ok(object_verdict(&key, UndeleteVerdict::Blocked, vec![reason]))
    };
    if key.is_empty() || Role::of(&key) == Role::Internal {
        return blocked("the receipt contains an invalid key");
    }

    let live = get_key_value(client, key.clone()).await?;
    let state = key_state_since_write(entry, live.as_ref(), options.before);
    if state == KeyStateSinceWrite::AsBeforeWrite {
        return Ok(verdict(UndeleteVerdict::Present));
    }

    let mut previous = None;
    if entry.previous.is_some() {
        previous = read_replaced_value(client, key.clone(), entry, options.before).await?;
        match (&previous, &live) {
            (None, _) => return blocked("etcd's history no longer contains the replaced value"),
            (Some(old), Some(new)) if old.value == new.value => {
                return Ok(verdict(UndeleteVerdict::Present));
            }
            _ => {}
        }
    }
    let Some(live) = live.filter(|_| state == KeyStateSinceWrite::AsWritten) else {
        return blocked("another client has since changed or deleted it");
    };

    if !was_written_by_undelete(client, entry, &live).await? {
        return blocked("it may have been written by another client, not by the undelete");
    }

    let mut reverted = verdict(if previous.is_some() {
        UndeleteVerdict::Replace
    } else {
        UndeleteVerdict::Delete
    });
    let mut lease = previous.as_ref().map_or(0, |previous| previous.lease);
    if lease != 0 && client.granted_ttl(lease).await?.is_none() {
        lease = 0;
        let text = "its lease has expired, so it is restored without one";
        reverted.reasons.push(Reason::warning(ReasonCode::UndoIncomplete, text));
    }

    if options.apply {
        let value = previous.map(|previous| previous.value);
        let change = GuardedChange { key, value, lease, mod_revision: live.mod_revision };
        let committed = client.writer().commit_if_unchanged([change]).await?;
        reverted.result = Some(committed.map_or(WriteResult::Conflict, |_| WriteResult::Written));
        if committed.is_none() {
            let text = "another client wrote it at the same time; run the command again";
            reverted.reasons.push(Reason::warning(ReasonCode::UndoIncomplete, text));
        }
    }
    Ok(reverted)
}

/// Compares a live key with a receipt entry. `before` is etcd's revision before the undelete.
fn key_state_since_write(
    entry: &UndoEntry,
    live: Option<&pb::KeyValue>,
    before: Revision,
) -> KeyStateSinceWrite {
    let Some(live) = live else {
        return if entry.previous.is_some() {
            KeyStateSinceWrite::ChangedSince
        } else {
            KeyStateSinceWrite::AsBeforeWrite
        };
    };

    let (is_same_generation, next_version) = match entry.previous {
        Some(previous) if live.mod_revision == previous.mod_revision.0 => {
            return KeyStateSinceWrite::AsBeforeWrite;
        }
        Some(previous) => {
            (live.create_revision == previous.create_revision.0, previous.version.saturating_add(1))
        }
        None => match entry.revision {
            Some(written) => (live.create_revision == written.0, 1),
            None => (live.create_revision > before.0, 1),
        },
    };

    // Controllers update a Kubernetes object as soon as it is written, so later updates do not
    // prevent an undo.
    let is_kubernetes_object = ObjectKey::parse(&live.key).is_some();
    if is_same_generation && (is_kubernetes_object || live.version == next_version) {
        KeyStateSinceWrite::AsWritten
    } else {
        KeyStateSinceWrite::ChangedSince
    }
}

/// Returns a short checksum of a value, which identifies a write whose revision is unknown.
pub(super) fn value_checksum(value: &[u8]) -> u16 {
    let digest = Sha256Digest::of(value);
    u16::from_be_bytes(digest.as_bytes().first_chunk().copied().unwrap_or_default())
}

/// Returns `true` if the undelete, rather than another client, wrote the key.
///
/// After a timeout or a kill, the write may never have happened, and another client may have
/// written the key instead. In that case the entry has a checksum, which is compared with the
/// version that the write would have created.
async fn was_written_by_undelete(
    client: &Client,
    entry: &UndoEntry,
    live: &pb::KeyValue,
) -> Result<bool, Error> {
    let Some(checksum) = entry.value_checksum else { return Ok(true) };
    let written_version = entry.previous.map_or(1, |previous| previous.version.saturating_add(1));

    let mut stored = live.clone();
    for _ in 0..live.version.saturating_sub(written_version).min(MAX_KEY_VERSIONS_SEARCHED) {
        let revision = stored.mod_revision.saturating_sub(1);
        let Some(earlier) = get_at_revision(client, live.key.clone(), revision).await? else {
            break;
        };
        stored = earlier;
    }
    Ok(stored.version == written_version && value_checksum(&stored.value) == checksum)
}

/// Reads the value that the write replaced. Returns `None` if etcd has compacted that value.
async fn read_replaced_value(
    client: &Client,
    key: Bytes,
    entry: &UndoEntry,
    before: Revision,
) -> Result<Option<pb::KeyValue>, Error> {
    let Some(previous) = entry.previous else { return Ok(None) };

    // Read at the latest revision that has the value, because it is the last to be compacted.
    let revision = match entry.revision {
        Some(written) => written.0.saturating_sub(1),
        None => previous.mod_revision.max(before).0,
    };

    let stored = get_at_revision(client, key, revision).await?;
    Ok(stored.filter(|stored| stored.mod_revision == previous.mod_revision.0))
}
