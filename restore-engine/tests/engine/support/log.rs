//! Builds WALs and the requests in them.

use std::path::Path;

use etcdr_restore_engine::wal::survey::Survey;
use etcdr_restore_engine::wal::{Encoder, RecordKind, SEGMENT_NAME};
use etcdr_schemas::pb::disk::{Entry, HardState, WalMetadata, WalSnapshot};
use prost::Message as _;
use prost::encoding::encode_varint;

/// The ID of the member that owns the generated WALs.
pub(crate) const MEMBER: u64 = 0xa1;

/// A builder for the records of one WAL segment.
#[derive(Clone)]
pub(crate) struct WalBuilder {
    records: Vec<(RecordKind, Option<Vec<u8>>)>,
    /// The Raft term of the next entry.
    pub(crate) term: u64,
    /// The Raft index of the last entry.
    pub(crate) index: u64,
}

impl WalBuilder {
    /// Returns a log whose next entry is the first one, in term 2.
    pub(crate) fn new() -> Self {
        let metadata = WalMetadata { node_id: MEMBER, cluster_id: 0xc1 }.encode_to_vec();
        let records = vec![(RecordKind::Crc, None), (RecordKind::Metadata, Some(metadata))];
        Self { records, term: 2, index: 0 }
    }

    /// Returns a log in which every request is followed by its commit.
    pub(crate) fn from_requests(requests: &[Vec<u8>]) -> Self {
        requests.iter().fold(Self::new(), |log, request| log.append(request).commit())
    }

    /// Appends an entry that contains `request`, without committing it.
    pub(crate) fn append(mut self, request: &[u8]) -> Self {
        self.index += 1;
        let data = Some(request.to_vec().into());
        let entry = Entry { r#type: 0, term: self.term, index: self.index, data };
        self.records.push((RecordKind::Entry, Some(entry.encode_to_vec())));
        self
    }

    /// Appends a hard state that commits all entries so far.
    pub(crate) fn commit(mut self) -> Self {
        let state = HardState { term: self.term, vote: MEMBER, commit: self.index };
        self.records.push((RecordKind::State, Some(state.encode_to_vec())));
        self
    }

    /// Continues after entry `index`, in a new term.
    pub(crate) fn new_leader_after(self, index: u64) -> Self {
        Self { term: self.term + 1, index, ..self }
    }

    /// Appends a record that marks a Raft snapshot at `index` and `term`.
    pub(crate) fn snapshot(mut self, index: u64, term: u64) -> Self {
        let mark = WalSnapshot { index, term, conf_state: None };
        self.records.push((RecordKind::Snapshot, Some(mark.encode_to_vec())));
        self
    }

    /// Encodes the records as a WAL segment.
    pub(crate) fn bytes(&self) -> Vec<u8> {
        let mut encoder = Encoder::default();
        self.records.iter().for_each(|(kind, data)| encoder.push(*kind, data.clone()));
        encoder.finish()
    }
}

/// Writes `segment` as the first WAL segment in `dir`, and surveys the directory.
pub(crate) fn write_and_survey(dir: &Path, segment: &[u8]) -> Survey {
    std::fs::write(dir.join(SEGMENT_NAME), segment).unwrap();
    Survey::from_dir(dir)
}

/// Encodes a length-delimited protobuf field.
pub(crate) fn bytes_field(field_number: u64, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(field_number << 3 | 2, &mut out);
    encode_varint(bytes.as_ref().len() as u64, &mut out);
    [out.as_slice(), bytes.as_ref()].concat()
}

/// Encodes a varint protobuf field.
pub(crate) fn varint_field(field_number: u64, value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(field_number << 3, &mut out);
    encode_varint(value, &mut out);
    out
}

/// Encodes a protobuf field that contains a nested message with the encoded `fields`.
pub(crate) fn message_field(field_number: u64, fields: &[Vec<u8>]) -> Vec<u8> {
    bytes_field(field_number, fields.concat())
}

/// Encodes a put request.
pub(crate) fn put(key: &str, value: impl AsRef<[u8]>) -> Vec<u8> {
    message_field(4, &[bytes_field(1, key), bytes_field(2, value)])
}

/// Encodes a request that deletes the keys from `key` up to `end`, or only `key` if `end` is empty.
pub(crate) fn delete(key: &str, end: &str) -> Vec<u8> {
    message_field(5, &[bytes_field(1, key), bytes_field(2, end)])
}

/// Encodes a transaction without compares. `field_number` is 6 for a top-level request and 4 for a
/// nested operation.
pub(crate) fn txn(field_number: u64, operations: &[Vec<u8>]) -> Vec<u8> {
    message_field(
        field_number,
        &operations.iter().map(|operation| bytes_field(2, operation)).collect::<Vec<_>>(),
    )
}

/// Encodes a put operation for use inside a transaction.
pub(crate) fn put_operation(key: &str) -> Vec<u8> {
    message_field(2, &[bytes_field(1, key), bytes_field(2, "in a transaction")])
}

/// Encodes a request that activates or deactivates an alarm.
pub(crate) fn alarm(activate: bool, kind: u64) -> Vec<u8> {
    message_field(
        10,
        &[
            varint_field(1, if activate { 1 } else { 2 }),
            varint_field(2, MEMBER),
            varint_field(3, kind),
        ],
    )
}

/// Returns requests that enable authentication. User `alice` can write the keys from `a` to `b`.
pub(crate) fn enable_auth() -> Vec<Vec<u8>> {
    let add_user = |name| {
        message_field(1100, &[bytes_field(1, name), message_field(3, &[varint_field(1, 1)])])
    };
    let permission =
        message_field(2, &[varint_field(1, 2), bytes_field(2, "a"), bytes_field(3, "b")]);
    vec![
        add_user("root"),
        message_field(1104, &[bytes_field(1, "root"), bytes_field(2, "root")]),
        add_user("alice"),
        message_field(1200, &[bytes_field(1, "writer")]),
        message_field(1203, &[bytes_field(1, "writer"), permission]),
        message_field(1104, &[bytes_field(1, "alice"), bytes_field(2, "writer")]),
        message_field(1000, &[]),
    ]
}

/// The auth revision after [`enable_auth`].
pub(crate) const AUTH_REVISION: u64 = 7;

/// Adds a header to `request` that authenticates it as `user`.
pub(crate) fn as_user(user: &str, auth_revision: u64, request: Vec<u8>) -> Vec<u8> {
    [request, message_field(100, &[bytes_field(2, user), varint_field(3, auth_revision)])].concat()
}

/// Returns one or more requests of every kind that changes keys or leases.
pub(crate) fn mixed_requests() -> Vec<Vec<u8>> {
    let grant = |id| message_field(8, &[varint_field(1, 600), varint_field(2, id)]);
    let leased = |key: &str, id| {
        message_field(4, &[bytes_field(1, key), bytes_field(2, "leased"), varint_field(3, id)])
    };
    let if_value =
        message_field(1, &[varint_field(2, 3), bytes_field(3, "k1"), bytes_field(7, "v1")]);

    let mut requests = vec![grant(7), grant(8)];
    requests.extend((0..8).map(|n| put(&format!("k{n}"), format!("v{n}"))));
    requests.extend([
        leased("l1", 7),
        leased("l2", 7),
        leased("l2", 8),
        message_field(6, &[if_value, bytes_field(2, txn(4, &[put_operation("matched")]))]),
        message_field(4, &[bytes_field(1, "k2"), varint_field(5, 1)]),
        delete("k4", "k7"),
        message_field(7, &[varint_field(1, 12)]),
        message_field(9, &[varint_field(1, 7)]),
        put("k5", "again"),
    ]);
    requests
}
