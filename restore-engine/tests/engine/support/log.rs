//! Builds WALs and the requests in them.

use std::path::Path;

use etcdr_restore_engine::wal::survey::Survey;
use etcdr_restore_engine::wal::{Encoder, RecordKind, SEGMENT_NAME};
use etcdr_schemas::pb::disk::{Entry, HardState, WalMetadata, WalSnapshot};
use prost::Message as _;
use prost::encoding::encode_varint;

pub(crate) const MEMBER: u64 = 0xa1;

/// The records of one segment.
#[derive(Clone)]
pub(crate) struct Log {
    records: Vec<(RecordKind, Option<Vec<u8>>)>,
    pub(crate) term: u64,
    pub(crate) index: u64,
}

impl Log {
    /// Returns a log whose next entry is the first one, in term 2.
    pub(crate) fn new() -> Self {
        let metadata = WalMetadata { node_id: MEMBER, cluster_id: 0xc1 }.encode_to_vec();
        let records = vec![(RecordKind::Crc, None), (RecordKind::Metadata, Some(metadata))];
        Self { records, term: 2, index: 0 }
    }

    /// Returns a log in which every request is followed by its commit.
    pub(crate) fn of(requests: &[Vec<u8>]) -> Self {
        requests.iter().fold(Self::new(), |log, request| log.append(request).commit())
    }

    pub(crate) fn append(mut self, request: &[u8]) -> Self {
        self.index += 1;
        let data = Some(request.to_vec().into());
        let entry = Entry { r#type: 0, term: self.term, index: self.index, data };
        self.records.push((RecordKind::Entry, Some(entry.encode_to_vec())));
        self
    }

    pub(crate) fn commit(mut self) -> Self {
        let state = HardState { term: self.term, vote: MEMBER, commit: self.index };
        self.records.push((RecordKind::State, Some(state.encode_to_vec())));
        self
    }

    /// Continues after entry `index`, in a new term.
    pub(crate) fn new_leader_after(self, index: u64) -> Self {
        Self { term: self.term + 1, index, ..self }
    }

    pub(crate) fn snapshot(mut self, index: u64, term: u64) -> Self {
        let mark = WalSnapshot { index, term, conf_state: None };
        self.records.push((RecordKind::Snapshot, Some(mark.encode_to_vec())));
        self
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let mut encoder = Encoder::default();
        self.records.iter().for_each(|(kind, data)| encoder.push(*kind, data.clone()));
        encoder.finish()
    }
}

/// Writes the bytes as the only segment of `dir`, and surveys them.
pub(crate) fn survey(dir: &Path, segment: &[u8]) -> Survey {
    std::fs::write(dir.join(SEGMENT_NAME), segment).unwrap();
    Survey::of(dir)
}

pub(crate) fn field(number: u64, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(number << 3 | 2, &mut out);
    encode_varint(bytes.as_ref().len() as u64, &mut out);
    [out.as_slice(), bytes.as_ref()].concat()
}

pub(crate) fn number(number: u64, value: u64) -> Vec<u8> {
    let mut out = Vec::new();
    encode_varint(number << 3, &mut out);
    encode_varint(value, &mut out);
    out
}

pub(crate) fn message(number: u64, fields: &[Vec<u8>]) -> Vec<u8> {
    field(number, fields.concat())
}

pub(crate) fn put(key: &str, value: impl AsRef<[u8]>) -> Vec<u8> {
    message(4, &[field(1, key), field(2, value)])
}

pub(crate) fn delete(key: &str, end: &str) -> Vec<u8> {
    message(5, &[field(1, key), field(2, end)])
}

/// Returns a transaction without compares, as field `number`: 6 in a request, 4 in an operation.
pub(crate) fn txn(number: u64, operations: &[Vec<u8>]) -> Vec<u8> {
    message(number, &operations.iter().map(|operation| field(2, operation)).collect::<Vec<_>>())
}

pub(crate) fn put_operation(key: &str) -> Vec<u8> {
    message(2, &[field(1, key), field(2, "in a transaction")])
}

pub(crate) fn alarm(activate: bool, kind: u64) -> Vec<u8> {
    message(10, &[number(1, if activate { 1 } else { 2 }), number(2, MEMBER), number(3, kind)])
}

/// Returns requests that enable authentication. User `alice` can write the keys from `a` to `b`.
pub(crate) fn enable_auth() -> Vec<Vec<u8>> {
    let add_user = |name| message(1100, &[field(1, name), message(3, &[number(1, 1)])]);
    let permission = message(2, &[number(1, 2), field(2, "a"), field(3, "b")]);
    vec![
        add_user("root"),
        message(1104, &[field(1, "root"), field(2, "root")]),
        add_user("alice"),
        message(1200, &[field(1, "writer")]),
        message(1203, &[field(1, "writer"), permission]),
        message(1104, &[field(1, "alice"), field(2, "writer")]),
        message(1000, &[]),
    ]
}

/// The auth revision after [`enable_auth`].
pub(crate) const AUTH_REVISION: u64 = 7;

pub(crate) fn by(user: &str, auth_revision: u64, request: Vec<u8>) -> Vec<u8> {
    [request, message(100, &[field(2, user), number(3, auth_revision)])].concat()
}

/// Returns one or more requests of every kind that changes keys or leases.
pub(crate) fn mixed_requests() -> Vec<Vec<u8>> {
    let grant = |id| message(8, &[number(1, 600), number(2, id)]);
    let leased = |key: &str, id| message(4, &[field(1, key), field(2, "leased"), number(3, id)]);
    let if_value = message(1, &[number(2, 3), field(3, "k1"), field(7, "v1")]);

    let mut requests = vec![grant(7), grant(8)];
    requests.extend((0..8).map(|n| put(&format!("k{n}"), format!("v{n}"))));
    requests.extend([
        leased("l1", 7),
        leased("l2", 7),
        leased("l2", 8),
        message(6, &[if_value, field(2, txn(4, &[put_operation("matched")]))]),
        message(4, &[field(1, "k2"), number(5, 1)]),
        delete("k4", "k7"),
        message(7, &[number(1, 12)]),
        message(9, &[number(1, 7)]),
        put("k5", "again"),
    ]);
    requests
}
