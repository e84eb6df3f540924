//! Decodes the requests in raft entries (FORMATS.md 9.1).

use etcdr_schemas::pb::disk::Entry;

use super::fields::{Fields, Value};
use super::wal::ENTRY_CONF_CHANGE;

/// The maximum number of compares and operations in one request. etcd's default limit is 128 per
/// list.
const MAX_OPERATIONS: usize = 100_000;
/// The maximum nesting depth of transactions.
const MAX_TXN_DEPTH: usize = 64;
/// The field number of the request header in an `InternalRaftRequest`.
const HEADER_FIELD: u64 = 100;

/// A decoded raft entry: a request and the user who sent it.
#[derive(Debug)]
pub(crate) struct Proposal<'a> {
    pub(crate) caller: Caller<'a>,
    pub(crate) request: Request<'a>,
}

/// The authenticated user who sent a request. Empty if authentication is disabled.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Caller<'a> {
    pub(crate) user: &'a [u8],
    pub(crate) auth_revision: u64,
}

/// The change that a raft entry proposes.
#[derive(Debug)]
pub(crate) enum Request<'a> {
    /// A read, a leader's empty entry, or another request whose effect a restore does not keep.
    Nothing,
    Kv(Operation<'a>),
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
pub(crate) enum Operation<'a> {
    Range { range: KeyRange<'a>, revision: i64 },
    Put(Put<'a>),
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
pub(crate) struct Put<'a> {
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
    pub(crate) compares: Vec<Compare<'a>>,
    pub(crate) success: Vec<Operation<'a>>,
    pub(crate) failure: Vec<Operation<'a>>,
}

/// A condition of a transaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Compare<'a> {
    pub(crate) range: KeyRange<'a>,
    pub(crate) relation: Relation,
    pub(crate) target: Target<'a>,
}

/// The comparison operator of a [`Compare`].
#[derive(Debug, Clone, Copy)]
pub(crate) enum Relation {
    Equal,
    Greater,
    Less,
    NotEqual,
}

/// The property of a key that a [`Compare`] tests, and the value to compare it with.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Target<'a> {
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
    AddUser { user: &'a [u8], password: Password<'a>, no_password: bool },
    DeleteUser { user: &'a [u8] },
    ChangePassword { user: &'a [u8], password: Password<'a> },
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
pub(crate) struct Password<'a> {
    pub(crate) plain: &'a [u8],
    pub(crate) hashed: &'a [u8],
}

impl std::fmt::Debug for Password<'_> {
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
    Attributes {
        member: u64,
        json: serde_json::Value,
    },
}

impl<'a> Proposal<'a> {
    /// Decodes an entry. Returns `None` if it is malformed, too complex or of an unknown kind.
    pub(crate) fn decode(entry: &'a Entry) -> Option<Self> {
        let message = Message::parse(entry.data.as_deref().unwrap_or_default())?;
        let anonymous = |request| Some(Self { caller: Caller::default(), request });
        match entry.r#type {
            0 => {}
            ENTRY_CONF_CHANGE => {
                return anonymous(Request::Cluster(ClusterChange::Membership {
                    kind: message.number(2),
                    member: message.number(3),
                    json: message.bytes(4),
                }));
            }
            _ => return None,
        }

        // A v2 request has no wrapper message. Unlike a v3 request, it has integer fields other
        // than its ID.
        if message.fields().any(|(number, value)| number != 1 && value.number().is_some()) {
            return anonymous(decode_v2_request(message));
        }

        let mut bodies = message.fields().filter(|(number, _)| ![1, HEADER_FIELD].contains(number));
        let Some((number, body)) = bodies.next() else { return anonymous(Request::Nothing) };
        if bodies.next().is_some() {
            return None;
        }
        let header = message.child(HEADER_FIELD)?;
        Some(Self {
            caller: Caller { user: header.bytes(2), auth_revision: header.number(3) },
            request: decode_v3_request(number, Message::parse(body.bytes()?)?)?,
        })
    }
}

impl Request<'_> {
    /// Returns `true` if the request can change keys, leases or auth data.
    pub(crate) fn can_change_data(&self) -> bool {
        match self {
            Self::Nothing | Self::Cluster(_) | Self::Alarm { .. } => false,
            Self::Kv(operation) => operation.any(&Operation::is_write),
            _ => true,
        }
    }
}

impl<'a> Operation<'a> {
    /// Calls `visit` for this operation and, recursively, for the operations in both branches of a
    /// transaction.
    pub(crate) fn for_each(&self, visit: &mut dyn FnMut(&Self)) {
        visit(self);
        if let Self::Txn(txn) = self {
            txn.branches().for_each(|operation| operation.for_each(visit));
        }
    }

    /// Returns `true` if this operation or any nested operation satisfies `predicate`.
    pub(crate) fn any(&self, predicate: &dyn Fn(&Self) -> bool) -> bool {
        let mut is_satisfied = false;
        self.for_each(&mut |operation| is_satisfied = is_satisfied || predicate(operation));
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
    fn decode(message: Message<'a>, depth: usize, budget: &mut usize) -> Option<Self> {
        let (number, body) = message.fields().last()?;
        let body = Message::parse(body.bytes()?)?;
        match number {
            1 => Some(Self::Range { range: body.key_range(1, 2)?, revision: body.signed(4) }),
            2 => Self::decode_put(body),
            3 => Self::decode_delete(body),
            4 => Self::decode_txn(body, depth + 1, budget),
            _ => None,
        }
    }

    fn decode_put(body: Message<'a>) -> Option<Self> {
        let put = Put {
            key: body.bytes(1),
            value: body.bytes(2),
            lease: body.signed(3),
            prev_kv: body.number(4) != 0,
            ignore_value: body.number(5) != 0,
            ignore_lease: body.number(6) != 0,
        };
        (!put.key.is_empty()).then_some(Self::Put(put))
    }

    fn decode_delete(body: Message<'a>) -> Option<Self> {
        Some(Self::Delete { range: body.key_range(1, 2)?, prev_kv: body.number(3) != 0 })
    }

    fn decode_txn(body: Message<'a>, depth: usize, budget: &mut usize) -> Option<Self> {
        if depth > MAX_TXN_DEPTH {
            return None;
        }

        let mut txn = Txn { compares: Vec::new(), success: Vec::new(), failure: Vec::new() };
        for (number, value) in body.fields().filter(|(number, _)| *number <= 3) {
            *budget = budget.checked_sub(1)?;
            let item = Message::parse(value.bytes()?)?;
            match number {
                1 => txn.compares.push(Compare::decode(item)?),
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
    pub(crate) fn branches(&self) -> impl Iterator<Item = &Operation<'a>> {
        self.success.iter().chain(&self.failure)
    }
}

impl<'a> Compare<'a> {
    fn decode(message: Message<'a>) -> Option<Self> {
        let relation = match message.number(1) {
            0 => Relation::Equal,
            1 => Relation::Greater,
            2 => Relation::Less,
            3 => Relation::NotEqual,
            _ => return None,
        };
        let target = match message.number(2) {
            0 => Target::Version(message.signed(4)),
            1 => Target::CreateRevision(message.signed(5)),
            2 => Target::ModRevision(message.signed(6)),
            3 => Target::Value(message.bytes(7)),
            4 => Target::Lease(message.signed(8)),
            _ => return None,
        };
        Some(Self { range: message.key_range(3, 64)?, relation, target })
    }
}

impl<'a> KeyRange<'a> {
    pub(crate) const fn single(key: &'a [u8]) -> Self {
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
fn decode_v3_request(number: u64, body: Message<'_>) -> Option<Request<'_>> {
    Some(match number {
        2 => decode_v2_request(body),
        4 => Request::Kv(Operation::decode_put(body)?),
        5 => Request::Kv(Operation::decode_delete(body)?),
        6 => Request::Kv(Operation::decode_txn(body, 0, &mut { MAX_OPERATIONS })?),
        7 => Request::Compact { revision: body.signed(1) },
        8 => Request::LeaseGrant { id: body.signed(2), ttl: body.signed(1) },
        9 => Request::LeaseRevoke { id: body.signed(1) },
        10 => match body.number(1) {
            action @ (1 | 2) => Request::Alarm {
                activate: action == 1,
                member: body.number(2),
                kind: body.number(3),
            },
            _ => Request::Nothing,
        },
        11 => {
            let checkpoints = body.repeated(1).enumerate().map(|(position, bytes)| {
                let checkpoint = Message::parse(bytes).filter(|_| position < MAX_OPERATIONS)?;
                Some((checkpoint.signed(1), checkpoint.signed(2)))
            });
            Request::LeaseCheckpoint(checkpoints.collect::<Option<_>>()?)
        }
        1300 => Request::Cluster(ClusterChange::Version(body.bytes(1))),
        1301 => {
            let attributes = body.child(2)?;
            let name = String::from_utf8_lossy(attributes.bytes(1));
            let urls = attributes.repeated(2).take(MAX_OPERATIONS).map(String::from_utf8_lossy);
            let json = serde_json::json!({ "name": name, "clientURLs": urls.collect::<Vec<_>>() });
            Request::Cluster(ClusterChange::Attributes { member: body.number(1), json })
        }
        // Reads, logins, and the state of a downgrade, which a restore drops.
        3 | 1012 | 1013 | 1102 | 1106 | 1107 | 1202 | 1302 | 9900 => Request::Nothing,
        _ => Request::Auth(decode_auth_change(number, body)?),
    })
}

/// Decodes the auth request in field `number` of an `InternalRaftRequest`.
fn decode_auth_change(number: u64, body: Message<'_>) -> Option<AuthChange<'_>> {
    let name = body.bytes(1);
    let password = |hash_field| Password { plain: body.bytes(2), hashed: body.bytes(hash_field) };
    Some(match number {
        1000 => AuthChange::Enable,
        1011 => AuthChange::Disable,
        1100 => {
            let no_password = body.child(3)?.number(1) != 0;
            AuthChange::AddUser { user: name, password: password(4), no_password }
        }
        1101 => AuthChange::DeleteUser { user: name },
        1103 => AuthChange::ChangePassword { user: name, password: password(3) },
        1104 => AuthChange::GrantRole { user: name, role: body.bytes(2) },
        1105 => AuthChange::RevokeRole { user: name, role: body.bytes(2) },
        1200 => AuthChange::AddRole { role: name },
        1201 => AuthChange::DeleteRole { role: name },
        1203 => {
            let permission = body.child(2)?;
            let range = KeyRange { key: permission.bytes(2), end: permission.bytes(3) };
            AuthChange::GrantPermission { role: name, kind: permission.number(1), range }
        }
        1204 => {
            let range = KeyRange { key: body.bytes(2), end: body.bytes(3) };
            AuthChange::RevokePermission { role: name, range }
        }
        _ => return None,
    })
}

/// Decodes a v2 request. Before etcd 3.6, the cluster version and member attributes are set by
/// writes to the v2 store.
fn decode_v2_request(message: Message<'_>) -> Request<'_> {
    /// The maximum size of a member's attributes, far above any real name and URLs.
    const MAX_ATTRIBUTES_BYTES: usize = 1 << 16;

    let path = std::str::from_utf8(message.bytes(3)).unwrap_or_default();
    let value = message.bytes(4);
    let change = || {
        if message.bytes(2) != b"PUT" || value.len() > MAX_ATTRIBUTES_BYTES {
            return None;
        }
        if path == "/0/version" {
            return Some(ClusterChange::Version(value));
        }
        let id = path.strip_prefix("/0/members/")?.strip_suffix("/attributes")?;
        let member = u64::from_str_radix(id, 16).ok()?;
        Some(ClusterChange::Attributes { member, json: serde_json::from_slice(value).ok()? })
    };
    change().map_or(Request::Nothing, Request::Cluster)
}

/// A well-formed protobuf message. An absent field has its default value.
#[derive(Clone, Copy)]
struct Message<'a>(&'a [u8]);

impl<'a> Message<'a> {
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        Fields::new(bytes).all(|field| field.is_some()).then_some(Self(bytes))
    }

    fn fields(self) -> impl Iterator<Item = (u64, Value<'a>)> {
        Fields::new(self.0).flatten()
    }

    fn values(self, wanted: u64) -> impl Iterator<Item = Value<'a>> {
        self.fields().filter(move |(number, _)| *number == wanted).map(|(_, value)| value)
    }

    fn repeated(self, field: u64) -> impl Iterator<Item = &'a [u8]> {
        self.values(field).filter_map(Value::bytes)
    }

    fn bytes(self, field: u64) -> &'a [u8] {
        self.repeated(field).last().unwrap_or_default()
    }

    fn number(self, field: u64) -> u64 {
        self.values(field).filter_map(Value::number).last().unwrap_or_default()
    }

    fn signed(self, field: u64) -> i64 {
        self.number(field).cast_signed()
    }

    fn child(self, field: u64) -> Option<Self> {
        Self::parse(self.bytes(field))
    }

    /// Reads a key range from two fields. Returns `None` for an empty key, which etcd rejects
    /// before a request reaches the WAL.
    fn key_range(self, key: u64, end: u64) -> Option<KeyRange<'a>> {
        let range = KeyRange { key: self.bytes(key), end: self.bytes(end) };
        (!range.key.is_empty()).then_some(range)
    }
}
