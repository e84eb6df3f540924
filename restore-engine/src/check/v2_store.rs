//! Detects keys of etcd's v2 API in a data directory.
//!
//! etcd 3.4 and 3.5 keep the v2 store in memory, and persist it only in raft snapshots and the WAL.
//! It is not part of the database, so no snapshot and no restore contains it.

use std::path::Path;

use etcdr_schemas::pb::disk::Entry;
use etcdr_schemas::{Notice, NoticeKind};

use super::data_dir::select_raft_snapshot;
use crate::format::fields::ProtobufFields;
use crate::format::snap::SnapFacts;
use crate::format::wal::{self, ENTRY_CONF_CHANGE};

/// The v2 store keeps clients' keys below this path, and the membership below `/0`.
const V2_CLIENT_KEYS_PREFIX: &[u8] = b"/1/";

/// Returns a warning if the raft snapshot or the WAL of a data directory has v2 keys.
///
/// Files that cannot be read are ignored: the directory may be the corrupt one that a restore
/// replaces.
#[must_use]
pub fn v2_keys_warning(data_dir: &Path, wal_dir: Option<&Path>) -> Option<Notice> {
    let snapshots = select_raft_snapshot(&data_dir.join("member/snap"), None).unwrap_or_default();
    let mut writes = V2StoreWrites::default();
    let _ = wal::read_log(wal_dir.unwrap_or(&data_dir.join("member/wal")), &mut |entry| {
        writes.record_wal_entry(&entry);
        Ok(())
    });

    writes.has_client_keys(snapshots.selected.as_ref().map(|(_, snap)| snap)).then(|| {
        NoticeKind::EtcdV2Keys.with(format!(
            "{} contains etcd v2 keys, which are never included in snapshots or restores; keep a \
             copy of this data directory",
            data_dir.display()
        ))
    })
}

/// Returns [`v2_keys_warning`] if `database` is the file `member/snap/db` of a data directory.
#[must_use]
pub fn v2_keys_beside(database: &Path) -> Option<Notice> {
    let data_dir = database.ancestors().nth(3).filter(|_| database.ends_with("member/snap/db"))?;
    v2_keys_warning(data_dir, None)
}

/// The v2 writes in a WAL.
#[derive(Debug, Default)]
pub(crate) struct V2StoreWrites {
    /// The raft index of the last v2 write, or `None` if there is none.
    last_raft_index: Option<u64>,
}

impl V2StoreWrites {
    /// Records the index of the next WAL entry if that entry is a v2 write.
    pub(crate) fn record_wal_entry(&mut self, entry: &Entry) {
        if entry.r#type != ENTRY_CONF_CHANGE && entry.data.as_deref().is_some_and(is_v2_write) {
            self.last_raft_index = Some(entry.index);
        }
    }

    /// Returns `true` if the raft snapshot has v2 keys, or if a later WAL entry writes one.
    pub(crate) fn has_client_keys(&self, snap: Option<&SnapFacts>) -> bool {
        let snapshot_index = snap.map(|snap| snap.metadata.index);
        snap.is_some_and(|snap| snap.v2_keys) || self.last_raft_index > snapshot_index
    }
}

/// Returns `true` if `request` writes a client key through the v2 API.
///
/// A v2 request is a bare `etcdserverpb.Request`, with the method in field 2 and the path in
/// field 3. A v3 request never has both fields.
fn is_v2_write(request: &[u8]) -> bool {
    let field = |wanted: u64| {
        let mut fields = ProtobufFields::new(request).map_while(|field| field);
        fields.find(|(number, _)| *number == wanted)?.1.as_bytes()
    };
    matches!(field(2), Some(b"PUT" | b"POST"))
        && field(3).is_some_and(|path| path.starts_with(V2_CLIENT_KEYS_PREFIX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn is_v2_write_matches_only_writes_of_client_keys() {
        let cases: [(&[u8], bool); 6] = [
            (b"\x08\x01\x12\x03PUT\x1a\x04/1/a", true),
            (b"\x08\x01\x12\x04POST\x1a\x04/1/a", true),
            (b"\x08\x01\x12\x04QGET\x1a\x04/1/a", false),
            (b"\x08\x01\x12\x03PUT\x1a\x0a/0/version", false),
            // A v3 put of the key `/1/a`.
            (b"\x22\x0b\x0a\x04/1/a\x12\x03PUT", false),
            (b"\x12\x03PUT\x1a\x7f/1/a", false),
        ];
        for (request, expected) in cases {
            assert_eq!(is_v2_write(request), expected, "{request:?}");
        }
    }
}
