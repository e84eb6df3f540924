//! The etcd gRPC methods that this crate calls, with their size limits and timeouts.

use std::time::Duration;

use etcdr_schemas::stream::MAX_CHANGES_BYTES;

/// A method of etcd's gRPC API, as defined in etcd's `rpc.proto`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Call {
    /// The method name shown in error messages.
    pub(crate) name: &'static str,
    /// The HTTP/2 request path.
    pub(crate) path: &'static str,
    /// The maximum size of a response message that is read into memory.
    pub(crate) max_reply_bytes: usize,
    /// Whether etcd scans the entire database before it responds.
    pub(crate) is_slow: bool,
    /// Whether etcd should end the response stream when the member loses its leader.
    pub(crate) needs_leader: bool,
}

/// The default response size limit. etcd itself sets no limit, and a response made of empty
/// messages takes up to 44 times its encoded size in memory.
const MAX_REPLY_BYTES: usize = 4 << 20;
/// The size limit of a lease list, which is enough for four million leases. The decoded list takes
/// at most 8 times its encoded size in memory.
const MAX_LEASE_LIST_BYTES: usize = 32 << 20;

const fn fast_call(name: &'static str, path: &'static str) -> Call {
    Call { name, path, max_reply_bytes: MAX_REPLY_BYTES, is_slow: false, needs_leader: false }
}

const fn slow_call(name: &'static str, path: &'static str) -> Call {
    Call { name, path, max_reply_bytes: MAX_REPLY_BYTES, is_slow: true, needs_leader: false }
}

pub(crate) const AUTHENTICATE: Call = fast_call("Authenticate", "/etcdserverpb.Auth/Authenticate");
pub(crate) const STATUS: Call = fast_call("Status", "/etcdserverpb.Maintenance/Status");
pub(crate) const ALARM: Call = fast_call("Alarm", "/etcdserverpb.Maintenance/Alarm");
pub(crate) const HASH_KV: Call = slow_call("HashKV", "/etcdserverpb.Maintenance/HashKV");
pub(crate) const DEFRAGMENT: Call = slow_call("Defragment", "/etcdserverpb.Maintenance/Defragment");
pub(crate) const SNAPSHOT: Call = fast_call("Snapshot", "/etcdserverpb.Maintenance/Snapshot");
pub(crate) const MEMBER_LIST: Call = fast_call("MemberList", "/etcdserverpb.Cluster/MemberList");
pub(crate) const MEMBER_ADD: Call = fast_call("MemberAdd", "/etcdserverpb.Cluster/MemberAdd");
pub(crate) const MEMBER_REMOVE: Call =
    fast_call("MemberRemove", "/etcdserverpb.Cluster/MemberRemove");
pub(crate) const MEMBER_PROMOTE: Call =
    fast_call("MemberPromote", "/etcdserverpb.Cluster/MemberPromote");
pub(crate) const LEASE_LEASES: Call = Call {
    max_reply_bytes: MAX_LEASE_LIST_BYTES,
    ..fast_call("LeaseLeases", "/etcdserverpb.Lease/LeaseLeases")
};
pub(crate) const LEASE_TTL: Call =
    fast_call("LeaseTimeToLive", "/etcdserverpb.Lease/LeaseTimeToLive");
pub(crate) const USER_LIST: Call = fast_call("UserList", "/etcdserverpb.Auth/UserList");
pub(crate) const USER_GET: Call = fast_call("UserGet", "/etcdserverpb.Auth/UserGet");
pub(crate) const ROLE_LIST: Call = fast_call("RoleList", "/etcdserverpb.Auth/RoleList");
pub(crate) const AUTH_STATUS: Call = fast_call("AuthStatus", "/etcdserverpb.Auth/AuthStatus");
pub(crate) const LEASE_GRANT: Call = fast_call("LeaseGrant", "/etcdserverpb.Lease/LeaseGrant");
pub(crate) const RANGE: Call = fast_call("Range", "/etcdserverpb.KV/Range");
pub(crate) const WATCH: Call = fast_call("Watch", "/etcdserverpb.Watch/Watch");
/// A watch on all keys. The size limit is large because a single revision may delete every key. The
/// watch requires a leader, since it would otherwise stay open without delivering events.
pub(crate) const WATCH_ALL: Call = Call {
    max_reply_bytes: MAX_CHANGES_BYTES,
    needs_leader: true,
    ..fast_call("Watch", "/etcdserverpb.Watch/Watch")
};
pub(crate) const PUT: Call = fast_call("Put", "/etcdserverpb.KV/Put");
pub(crate) const DELETE_RANGE: Call = fast_call("DeleteRange", "/etcdserverpb.KV/DeleteRange");
pub(crate) const TXN: Call = fast_call("Txn", "/etcdserverpb.KV/Txn");
pub(crate) const COMPACT: Call = slow_call("Compact", "/etcdserverpb.KV/Compact");

impl Call {
    /// Returns the timeout for this call: `command_timeout`, or 30 times that for a slow call.
    pub(crate) fn timeout(&self, command_timeout: Duration) -> Duration {
        // Even slow calls need a timeout, so that a hung member cannot block the caller forever.
        if self.is_slow { command_timeout.saturating_mul(30) } else { command_timeout }
    }
}
