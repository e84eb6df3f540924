//! Fuzzes the parsers for the keys and values in etcd's database.

use etcdr_restore_engine::membership::MemberRow;
use etcdr_restore_engine::mvcc::{RowKey, key_of};
use etcdr_schemas::pb::disk::{ConfChange, Entry, KeyValue, Lease};
use etcdr_schemas::pb::etcd::AlarmMember;
use prost::Message;

/// Checks that the fast key parser agrees with the full protobuf decoder, and that record keys and
/// members survive a round trip.
pub(crate) fn run(data: &[u8]) {
    if let (Ok(key_value), Some(fast_key)) = (KeyValue::decode(data), key_of(data)) {
        assert_eq!(key_value.key.unwrap_or_default(), fast_key);
    }
    if let Some(row_key) = RowKey::parse(data) {
        assert_eq!(row_key.encode(), data);
    }

    let _ = Lease::decode(data);
    let _ = AlarmMember::decode(data);
    let _ = Entry::decode(data);
    let _ = ConfChange::decode(data);

    if let Ok(member) = serde_json::from_slice::<MemberRow>(data) {
        let json = serde_json::to_vec(&member).expect("a member is JSON");
        assert_eq!(serde_json::from_slice::<MemberRow>(&json).ok(), Some(member));
    }
}
