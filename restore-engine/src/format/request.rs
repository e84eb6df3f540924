//! Decodes the requests in raft entries (FORMATS.md 9.1).

use std::cmp::Ordering;

use etcdr_schemas::pb::disk::Entry;

use super::fields::{ProtobufFields, ProtobufValue};
use super::mvcc::KeyValue;
use super::wal::ENTRY_CONF_CHANGE;

/// The maximum number of compares and operations in one request. etcd's default limit is 128 per
/// list.
const MAX_OPERATIONS_PER_REQUEST: usize = 100_000;
/// The maximum nesting depth of transactions.
const MAX_TXN_DEPTH: usize = 64;
/// The field number of the request header in an `InternalRaftRequest`.
const REQUEST_HEADER_FIELD_NUMBER: u64 = 100;

/// A decoded raft entry: a request and the user who sent it.
#[derive(Debug)]
pub(crate) struct RaftProposal<'a> {
    pub(crate) caller: AuthenticatedUser<'a>,
    pub(crate) request: RaftRequest<'a>,
}

/// The authenticated user who sent a request. Empty if authentication is disabled.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct AuthenticatedUser<'a> {
    pub(crate) user: &'a [u8],
    pub(crate) auth_revision: u64,
}

/// The change that a raft entry proposes.
#[derive(Debug)]
pub(crate) enum RaftRequest<'a> {
    /// A read, a leader's empty entry, or another request whose effect a restore does not keep.
    NoEffect,
    Kv(KvOperation<'a>),
    Compact {
        revision: i64,
    },
    LeaseGrant {
        id: i64,
        ttl: i64,
    },
    LeaseRevoke {
        id: i64,
    },
    /// Pairs of a lease ID and its remaining TTL.
    LeaseCheckpoint(Vec<(i64, i64)>),
    Alarm {
        activate: bool,
        member: u64,
        kind: u64,
    },
    Auth(AuthChange<'a>),
    Cluster(ClusterChange<'a>),
}

/// A key-value operation, either on its own or as part of a transaction.
#[derive(Debug)]
pub(crate) enum KvOperation<'a> {
    Range { range: KeyRange<'a>, revision: i64 },
    Put(PutOperation<'a>),
    Delete { range: KeyRange<'a>, prev_kv: bool },
    Txn(Txn<'a>),
}

/// A range of etcd keys. It is the single key `key` if `end` is empty, all keys from `key` onward
/// if `end` is a zero byte, and `key..end` otherwise.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KeyRange<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) end: &'a [u8],
}

/// The fields of etcd's `PutRequest`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PutOperation<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) lease: i64,
    pub(crate) prev_kv: bool,
    pub(crate) ignore_value: bool,
    pub(crate) ignore_lease: bool,
}

/// A transaction, which runs `success` if all `compares` hold, and `failure` otherwise.
#[derive(Debug)]
pub(crate) struct Txn<'a> {
    pub(crate) compares: Vec<TxnCompare<'a>>,
    pub(crate) success: Vec<KvOperation<'a>>,
    pub(crate) failure: Vec<KvOperation<'a>>,
}

/// A condition of a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TxnCompare<'a> {
    pub(crate) range: KeyRange<'a>,
    pub(crate) operator: CompareOperator,
    pub(crate) target: CompareTarget<'a>,
}

/// The comparison operator of a [`TxnCompare`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum CompareOperator {
    Equal,
    Greater,
    Less,
    NotEqual,
}

/// The property of a key that a [`TxnCompare`] tests, and the value to compare it with.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CompareTarget<'a> {
    Version(i64),
    CreateRevision(i64),
    ModRevision(i64),
    Value(&'a [u8]),
    Lease(i64),
}

/// A change to users, roles or the authentication setting.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AuthChange<'a> {
    Enable,
    Disable,
    AddUser { user: &'a [u8], password: LoggedPassword<'a>, no_password: bool },
    DeleteUser { user: &'a [u8] },
    ChangePassword { user: &'a [u8], password: LoggedPassword<'a> },
    GrantRole { user: &'a [u8], role: &'a [u8] },
    RevokeRole { user: &'a [u8], role: &'a [u8] },
    AddRole { role: &'a [u8] },
    DeleteRole { role: &'a [u8] },
    GrantPermission { role: &'a [u8], kind: u64, range: KeyRange<'a> },
    RevokePermission { role: &'a [u8], range: KeyRange<'a> },
}

/// A password in a WAL entry. etcd 3.4 logs the plain text, and later versions log the bcrypt hash
/// in base64.
#[derive(Clone, Copy)]
pub(crate) struct LoggedPassword<'a> {
    pub(crate) plain: &'a [u8],
    pub(crate) hashed: &'a [u8],
}

impl std::fmt::Debug for LoggedPassword<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Password")
    }
}

/// A change to the cluster's version or members.
#[derive(Debug)]
pub(crate) enum ClusterChange<'a> {
    Version(&'a [u8]),
    /// A membership change: its `raftpb.ConfChangeType`, the member ID and the member as JSON.
    Membership {
        kind: u64,
        member: u64,
        json: &'a [u8],
    },
    /// The name and client URLs of a member, as a JSON object.
    MemberAttributes {
        member: u64,
        json: serde_json::Value,
    },
}

impl<'a> RaftProposal<'a> {
    /// Decodes an entry. Returns `None` if it is malformed, too complex or of an unknown kind.
    pub(crate) fn decode(entry: &'a Entry) -> Option<Self> {
        let message = ProtobufMessage::parse(entry.data.as_deref().unwrap_or_default())?;
        let anonymous = |request| Some(Self { caller: AuthenticatedUser::default(), request });
        match entry.r#type {
            0 => {}
            ENTRY_CONF_CHANGE => {
                return anonymous(RaftRequest::Cluster(ClusterChange::Membership {
                    kind: message.u64_field(2),
                    member: message.u64_field(3),
                    json: message.bytes_field(4),
                }));
            }
            _ => return None,
        }

        // A v2 request has no wrapper message. Unlike a v3 request, it has integer fields other
        // than its ID.
        if message.fields().any(|(number, value)| number != 1 && value.as_u64().is_some()) {
            return anonymous(decode_v2_request(message));
        }

        let mut bodies = message
            .fields()
            .filter(|(number, _)| ![1, REQUEST_HEADER_FIELD_NUMBER].contains(number));
        let Some((number, body)) = bodies.next() else { return anonymous(RaftRequest::NoEffect) };
        if bodies.next().is_some() {
            return None;
        }
        let header = message.message_field(REQUEST_HEADER_FIELD_NUMBER)?;
        Some(Self {
            caller: AuthenticatedUser {
                user: header.bytes_field(2),
                auth_revision: header.u64_field(3),
            },
            request: decode_v3_request(number, ProtobufMessage::parse(body.as_bytes()?)?)?,
        })
    }
}

impl RaftRequest<'_> {
    /// Returns `true` if the request can change keys, leases or auth data.
    pub(crate) fn can_change_data(&self) -> bool {
        match self {
            Self::NoEffect | Self::Cluster(_) | Self::Alarm { .. } => false,
            Self::Kv(operation) => operation.matches_recursively(&KvOperation::is_write),
            _ => true,
        }
    }
}

impl<'a> KvOperation<'a> {
    /// Calls `visit` for this operation and, recursively, for the operations in both branches of a
    /// transaction.
    pub(crate) fn visit_recursively(&self, visit: &mut dyn FnMut(&Self)) {
        visit(self);
        if let Self::Txn(txn) = self {
            txn.branch_operations().for_each(|operation| operation.visit_recursively(visit));
        }
    }

    /// Returns `true` if this operation or any nested operation satisfies `predicate`.
    pub(crate) fn matches_recursively(&self, predicate: &dyn Fn(&Self) -> bool) -> bool {
        let mut is_satisfied = false;
        self.visit_recursively(&mut |operation| {
            is_satisfied = is_satisfied || predicate(operation);
        });
        is_satisfied
    }

    pub(crate) const fn is_put(&self) -> bool {
        matches!(self, Self::Put(_))
    }

    pub(crate) const fn is_write(&self) -> bool {
        matches!(self, Self::Put(_) | Self::Delete { .. })
    }

    /// Decodes a `RequestOp`. `budget` is the number of compares and operations that are still
    /// allowed.
    fn decode(message: ProtobufMessage<'a>, depth: usize, budget: &mut usize) -> Option<Self> {
        let (number, body) = message.fields().last()?;
        let body = ProtobufMessage::parse(body.as_bytes()?)?;
        match number {
            1 => Some(Self::Range { range: body.key_range(1, 2)?, revision: body.i64_field(4) }),
            2 => Self::decode_put(body),
            3 => Self::decode_delete(body),
            4 => Self::decode_txn(body, depth + 1, budget),
            _ => None,
        }
    }

    fn decode_put(body: ProtobufMessage<'a>) -> Option<Self> {
        let put = PutOperation {
            key: body.bytes_field(1),
            value: body.bytes_field(2),
            lease: body.i64_field(3),
            prev_kv: body.u64_field(4) != 0,
            ignore_value: body.u64_field(5) != 0,
            ignore_lease: body.u64_field(6) != 0,
        };
        (!put.key.is_empty()).then_some(Self::Put(put))
    }

    fn decode_delete(body: ProtobufMessage<'a>) -> Option<Self> {
        Some(Self::Delete { range: body.key_range(1, 2)?, prev_kv: body.u64_field(3) != 0 })
    }

    fn decode_txn(body: ProtobufMessage<'a>, depth: usize, budget: &mut usize) -> Option<Self> {
        if depth > MAX_TXN_DEPTH {
            return None;
        }

        let mut txn = Txn { compares: Vec::new(), success: Vec::new(), failure: Vec::new() };
        for (number, value) in body.fields().filter(|(number, _)| *number <= 3) {
            *budget = budget.checked_sub(1)?;
            let item = ProtobufMessage::parse(value.as_bytes()?)?;
            match number {
                1 => txn.compares.push(TxnCompare::decode(item)?),
                // etcd accepts and ignores an operation without a request.
                _ if item.0.is_empty() => {}
                2 => txn.success.push(Self::decode(item, depth, budget)?),
                _ => txn.failure.push(Self::decode(item, depth, budget)?),
            }
        }
        Some(Self::Txn(txn))
    }
}

impl<'a> Txn<'a> {
    /// Returns the operations of both branches.
    pub(crate) fn branch_operations(&self) -> impl Iterator<Item = &KvOperation<'a>> {
        self.success.iter().chain(&self.failure)
    }
}

impl<'a> TxnCompare<'a> {
    /// Returns `true` if the condition holds for one key. An absent key has zero values, and fails
    /// every comparison of its value.
    pub(crate) fn holds_for(&self, kv: Option<&KeyValue<'_>>) -> bool {
        let fields = kv.copied().unwrap_or_default();
        let ordering = match self.target {
            CompareTarget::Version(other) => fields.version.cmp(&other),
            CompareTarget::CreateRevision(other) => fields.create_revision.0.cmp(&other),
            CompareTarget::ModRevision(other) => fields.mod_revision.0.cmp(&other),
            CompareTarget::Lease(other) => fields.lease.cmp(&other),
            CompareTarget::Value(_) if kv.is_none() => return false,
            CompareTarget::Value(other) => fields.value.cmp(other),
        };
        match self.operator {
            CompareOperator::Equal => ordering == Ordering::Equal,
            CompareOperator::NotEqual => ordering != Ordering::Equal,
            CompareOperator::Greater => ordering == Ordering::Greater,
            CompareOperator::Less => ordering == Ordering::Less,
        }
    }

    fn decode(message: ProtobufMessage<'a>) -> Option<Self> {
        let operator = match message.u64_field(1) {
            0 => CompareOperator::Equal,
            1 => CompareOperator::Greater,
            2 => CompareOperator::Less,
            3 => CompareOperator::NotEqual,
            _ => return None,
        };
        let target = match message.u64_field(2) {
            0 => CompareTarget::Version(message.i64_field(4)),
            1 => CompareTarget::CreateRevision(message.i64_field(5)),
            2 => CompareTarget::ModRevision(message.i64_field(6)),
            3 => CompareTarget::Value(message.bytes_field(7)),
            4 => CompareTarget::Lease(message.i64_field(8)),
            _ => return None,
        };
        Some(Self { range: message.key_range(3, 64)?, operator, target })
    }
}

impl<'a> KeyRange<'a> {
    pub(crate) const fn single_key(key: &'a [u8]) -> Self {
        Self { key, end: &[] }
    }

    /// Returns the first key after the range, or `None` if the range is open-ended.
    pub(crate) fn exclusive_end(&self) -> Option<Vec<u8>> {
        match self.end {
            [] => Some([self.key, &[0]].concat()),
            [0] => None,
            end => Some(end.to_vec()),
        }
    }

    /// Returns `true` if the range ends at or before its start.
    pub(crate) fn is_inverted(&self) -> bool {
        !matches!(self.end, [] | [0]) && self.end <= self.key
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match self.end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }
}

/// Decodes the body in field `number` of an `InternalRaftRequest`.
fn decode_v3_request(number: u64, body: ProtobufMessage<'_>) -> Option<RaftRequest<'_>> {
    Some(match number {
        2 => decode_v2_request(body),
        4 => RaftRequest::Kv(KvOperation::decode_put(body)?),
        5 => RaftRequest::Kv(KvOperation::decode_delete(body)?),
        6 => {
            RaftRequest::Kv(KvOperation::decode_txn(body, 0, &mut { MAX_OPERATIONS_PER_REQUEST })?)
        }
        7 => RaftRequest::Compact { revision: body.i64_field(1) },
        8 => RaftRequest::LeaseGrant { id: body.i64_field(2), ttl: body.i64_field(1) },
        9 => RaftRequest::LeaseRevoke { id: body.i64_field(1) },
        10 => match body.u64_field(1) {
            action @ (1 | 2) => RaftRequest::Alarm {
                activate: action == 1,
                member: body.u64_field(2),
                kind: body.u64_field(3),
            },
            _ => RaftRequest::NoEffect,
        },
        11 => {
            let checkpoints = body.repeated_bytes_field(1).enumerate().map(|(position, bytes)| {
                let checkpoint = ProtobufMessage::parse(bytes)
                    .filter(|_| position < MAX_OPERATIONS_PER_REQUEST)?;
                Some((checkpoint.i64_field(1), checkpoint.i64_field(2)))
            });
            RaftRequest::LeaseCheckpoint(checkpoints.collect::<Option<_>>()?)
        }
        1300 => RaftRequest::Cluster(ClusterChange::Version(body.bytes_field(1))),
        1301 => {
            let attributes = body.message_field(2)?;
            let name = String::from_utf8_lossy(attributes.bytes_field(1));
            let urls = attributes
                .repeated_bytes_field(2)
                .take(MAX_OPERATIONS_PER_REQUEST)
                .map(String::from_utf8_lossy);
            let json = serde_json::json!({ "name": name, "clientURLs": urls.collect::<Vec<_>>() });
            RaftRequest::Cluster(ClusterChange::MemberAttributes {
                member: body.u64_field(1),
                json,
            })
        }
        // Reads, logins, and the state of a downgrade, which a restore drops.
        3 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1302 | 9900 => RaftRequest::NoEffect,
        _ => RaftRequest::Auth(decode_auth_change(number, body)?),
    })
}

/// Decodes the auth request in field `number` of an `InternalRaftRequest`.
fn decode_auth_change(number: u64, body: ProtobufMessage<'_>) -> Option<AuthChange<'_>> {
    let name = body.bytes_field(1);
    let password = |hash_field| LoggedPassword {
        plain: body.bytes_field(2),
        hashed: body.bytes_field(hash_field),
    };
    Some(match number {
        1000 => AuthChange::Enable,
        1011 => AuthChange::Disable,
        1100 => {
            let no_password = body.message_field(3)?.u64_field(1) != 0;
            AuthChange::AddUser { user: name, password: password(4), no_password }
        }
        1101 => AuthChange::DeleteUser { user: name },
        1103 => AuthChange::ChangePassword { user: name, password: password(3) },
        1104 => AuthChange::GrantRole { user: name, role: body.bytes_field(2) },
        1105 => AuthChange::RevokeRole { user: name, role: body.bytes_field(2) },
        1200 => AuthChange::AddRole { role: name },
        1201 => AuthChange::DeleteRole { role: name },
        1203 => {
            let permission = body.message_field(2)?;
            let range = KeyRange { key: permission.bytes_field(2), end: permission.bytes_field(3) };
            AuthChange::GrantPermission { role: name, kind: permission.u64_field(1), range }
        }
        1204 => {
            let range = KeyRange { key: body.bytes_field(2), end: body.bytes_field(3) };
            AuthChange::RevokePermission { role: name, range }
        }
        _ => return None,
    })
}

/// Decodes a v2 request. Before etcd 3.6, the cluster version and member attributes are set by
/// writes to the v2 store.
fn decode_v2_request(message: ProtobufMessage<'_>) -> RaftRequest<'_> {
    /// The maximum size of a member's attributes, far above any real name and URLs.
    const MAX_MEMBER_ATTRIBUTES_BYTES: usize = 1 << 16;

    let path = std::str::from_utf8(message.bytes_field(3)).unwrap_or_default();
    let value = message.bytes_field(4);
    let change = || {
        if message.bytes_field(2) != b"PUT" || value.len() > MAX_MEMBER_ATTRIBUTES_BYTES {
            return None;
        }
        if path == "/0/version" {
            return Some(ClusterChange::Version(value));
        }
        let id = path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?;
        let member = u64::from_str_radix(id, 16).ok()?;
        Some(ClusterChange::MemberAttributes { member, json: serde_json::from_slice(value).ok()? })
    };
    change().map_or(RaftRequest::NoEffect, RaftRequest::Cluster)
}

/// A well-formed protobuf message. An absent field has its default value.
#[derive(Clone, Copy)]
struct ProtobufMessage<'a>(&'a [u8]);

impl<'a> ProtobufMessage<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        ProtobufFields::new(bytes).all(|field| field.is_some()).then_some(Self(bytes))
    }

    fn fields(self) -> impl Iterator<Item = (u64, ProtobufValue<'a>)> {
        ProtobufFields::new(self.0).flatten()
    }

    fn field_values(self, wanted: u64) -> impl Iterator<Item = ProtobufValue<'a>> {
        self.fields().filter(move |(number, _)| *number == wanted).map(|(_, value)| value)
    }

    fn repeated_bytes_field(self, field: u64) -> impl Iterator<Item = &'a [u8]> {
        self.field_values(field).filter_map(ProtobufValue::as_bytes)
    }

    fn bytes_field(self, field: u64) -> &'a [u8] {
        self.repeated_bytes_field(field).last().unwrap_or_default()
    }

    fn u64_field(self, field: u64) -> u64 {
        self.field_values(field).filter_map(ProtobufValue::as_u64).last().unwrap_or_default()
    }

    fn i64_field(self, field: u64) -> i64 {
        self.u64_field(field).cast_signed()
    }

    fn message_field(self, field: u64) -> Option<Self> {
        Self::parse(self.bytes_field(field))
    }

    /// Reads a key range from two fields. Returns `None` for an empty key, which etcd rejects
    /// before a request reaches the WAL.
    fn key_range(self, key: u64, end: u64) -> Option<KeyRange<'a>> {
        let range = KeyRange { key: self.bytes_field(key), end: self.bytes_field(end) };
        (!range.key.is_empty()).then_some(range)
    }
}
