//! The etcd gRPC methods that this crate calls, with their size limits and timeouts.

use std::time::Duration;

use etcdr_schemas::stream::MAX_CHANGES_BYTES;

/// A method of etcd's gRPC API, as defined in etcd's `rpc.proto`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EtcdRpc {
    /// The method name shown in error messages.
    pub(crate) name: &'static str,
    /// The HTTP/2 request path.
    pub(crate) path: &'static str,
    /// The maximum size of a response message that is read into memory.
    pub(crate) max_reply_bytes: usize,
    /// Whether etcd scans the entire database before it responds.
    pub(crate) scans_database: bool,
    /// Whether etcd should end the response stream when the member loses its leader.
    pub(crate) needs_leader: bool,
}

/// The default response size limit. etcd itself sets no limit, and a response made of empty
/// messages takes up to 44 times its encoded size in memory.
const MAX_REPLY_BYTES: usize = 4 << 20;
/// The size limit of a lease list, which is enough for four million leases. The decoded list takes
/// at most 8 times its encoded size in memory.
const MAX_LEASE_LIST_BYTES: usize = 32 << 20;

const fn fast_rpc(name: &'static str, path: &'static str) -> EtcdRpc {
    EtcdRpc {
        name,
        path,
        max_reply_bytes: MAX_REPLY_BYTES,
        scans_database: false,
        needs_leader: false,
    }
}

const fn database_scan_rpc(name: &'static str, path: &'static str) -> EtcdRpc {
    EtcdRpc {
        name,
        path,
        max_reply_bytes: MAX_REPLY_BYTES,
        scans_database: true,
        needs_leader: false,
    }
}

pub(crate) const AUTHENTICATE: EtcdRpc =
    fast_rpc("Authenticate", "/etcdserverpb.Auth/Authenticate");
pub(crate) const STATUS: EtcdRpc = fast_rpc("Status", "/etcdserverpb.Maintenance/Status");
pub(crate) const ALARM: EtcdRpc = fast_rpc("Alarm", "/etcdserverpb.Maintenance/Alarm");
pub(crate) const HASH_KV: EtcdRpc = database_scan_rpc("HashKV", "/etcdserverpb.Maintenance/HashKV");
pub(crate) const DEFRAGMENT: EtcdRpc =
    database_scan_rpc("Defragment", "/etcdserverpb.Maintenance/Defragment");
pub(crate) const SNAPSHOT: EtcdRpc = fast_rpc("Snapshot", "/etcdserverpb.Maintenance/Snapshot");
pub(crate) const MEMBER_LIST: EtcdRpc = fast_rpc("MemberList", "/etcdserverpb.Cluster/MemberList");
pub(crate) const MEMBER_ADD: EtcdRpc = fast_rpc("MemberAdd", "/etcdserverpb.Cluster/MemberAdd");
pub(crate) const MEMBER_REMOVE: EtcdRpc =
    fast_rpc("MemberRemove", "/etcdserverpb.Cluster/MemberRemove");
pub(crate) const MEMBER_PROMOTE: EtcdRpc =
    fast_rpc("MemberPromote", "/etcdserverpb.Cluster/MemberPromote");
pub(crate) const LEASE_LEASES: EtcdRpc = EtcdRpc {
    max_reply_bytes: MAX_LEASE_LIST_BYTES,
    ..fast_rpc("LeaseLeases", "/etcdserverpb.Lease/LeaseLeases")
};
pub(crate) const LEASE_TTL: EtcdRpc =
    fast_rpc("LeaseTimeToLive", "/etcdserverpb.Lease/LeaseTimeToLive");
pub(crate) const USER_LIST: EtcdRpc = fast_rpc("UserList", "/etcdserverpb.Auth/UserList");
pub(crate) const USER_GET: EtcdRpc = fast_rpc("UserGet", "/etcdserverpb.Auth/UserGet");
pub(crate) const ROLE_LIST: EtcdRpc = fast_rpc("RoleList", "/etcdserverpb.Auth/RoleList");
pub(crate) const AUTH_STATUS: EtcdRpc = fast_rpc("AuthStatus", "/etcdserverpb.Auth/AuthStatus");
pub(crate) const LEASE_GRANT: EtcdRpc = fast_rpc("LeaseGrant", "/etcdserverpb.Lease/LeaseGrant");
pub(crate) const RANGE: EtcdRpc = fast_rpc("Range", "/etcdserverpb.KV/Range");
pub(crate) const WATCH: EtcdRpc = fast_rpc("Watch", "/etcdserverpb.Watch/Watch");
/// A watch on all keys. The size limit is large because a single revision may delete every key. The
/// watch requires a leader, since it would otherwise stay open without delivering events.
pub(crate) const WATCH_ALL_KEYS: EtcdRpc = EtcdRpc {
    max_reply_bytes: MAX_CHANGES_BYTES,
    needs_leader: true,
    ..fast_rpc("Watch", "/etcdserverpb.Watch/Watch")
};
pub(crate) const PUT: EtcdRpc = fast_rpc("Put", "/etcdserverpb.KV/Put");
pub(crate) const DELETE_RANGE: EtcdRpc = fast_rpc("DeleteRange", "/etcdserverpb.KV/DeleteRange");
pub(crate) const TXN: EtcdRpc = fast_rpc("Txn", "/etcdserverpb.KV/Txn");
pub(crate) const COMPACT: EtcdRpc = database_scan_rpc("Compact", "/etcdserverpb.KV/Compact");

impl EtcdRpc {
    /// Returns the timeout for this call: `command_timeout`, or 30 times that for a slow call.
    pub(crate) fn timeout(&self, command_timeout: Duration) -> Duration {
        // Even slow calls need a timeout, so that a hung member cannot block the caller forever.
        if self.scans_database { command_timeout.saturating_mul(30) } else { command_timeout }
    }
}
