//! Requests that modify etcd: writing keys, maintaining the database and changing the membership.
//!
//! Each group has its own handle type, so that readers and source checks can confirm that backup
//! code never writes to the cluster.

use bytes::Bytes;
use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::pb::etcd::request_op::Request;
use etcdr_schemas::{MemberId, Revision};

use crate::call::{self, EtcdRpc};
use crate::connection::GrpcConnection;
use crate::error::Error;

/// A put or a deletion that applies only if the key is unchanged.
#[derive(Debug, Clone)]
pub struct GuardedChange {
    /// The etcd key to modify.
    pub key: Bytes,
    /// The new value; `None` deletes the key.
    pub value: Option<Bytes>,
    /// The ID of the lease to attach, or 0 for none.
    pub lease: i64,
    /// The expected revision of the key's last modification, or 0 if the key must not exist.
    pub mod_revision: i64,
}

/// A handle for modifying keys and leases through a [`crate::Client`].
#[derive(Debug, Clone, Copy)]
pub struct Writer<'c> {
    connection: &'c GrpcConnection,
}

impl<'c> Writer<'c> {
    pub(crate) const fn new(connection: &'c GrpcConnection) -> Self {
        Self { connection }
    }

    /// Writes one key, and returns the revision of the write. A `lease` of 0 attaches no lease.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: i64,
    ) -> Result<Revision, Error> {
        let request = pb::PutRequest { key: key.into(), value: value.into(), lease };
        let reply: pb::PutResponse = self.connection.call_unary(call::PUT, request).await?;
        Ok(header_revision(reply.header))
    }

    /// Writes several distinct keys in one transaction, and returns its revision. By default, etcd
    /// limits a transaction to 128 operations and 1.5 MiB.
    ///
    /// # Errors
    /// Returns [`Error::Rpc`] if there are too many keys or a key occurs twice, or another error if
    /// the request fails.
    pub async fn txn_put(
        &self,
        pairs: impl IntoIterator<Item = (Bytes, Bytes)>,
        lease: i64,
    ) -> Result<Revision, Error> {
        let put = |(key, value)| Request::RequestPut(pb::PutRequest { key, value, lease });
        let success =
            pairs.into_iter().map(|pair| pb::RequestOp { request: Some(put(pair)) }).collect();
        let request = pb::TxnRequest { compare: Vec::new(), success };
        let reply: pb::TxnResponse = self.connection.call_unary(call::TXN, request).await?;
        Ok(header_revision(reply.header))
    }

    /// Applies all changes in one transaction, and returns its revision. Returns `None`, and
    /// changes nothing, if one of the keys was modified in the meantime.
    ///
    /// # Errors
    /// Returns [`Error::Rpc`] if the transaction exceeds etcd's limits, or another error if the
    /// request fails.
    pub async fn commit_if_unchanged(
        &self,
        changes: impl IntoIterator<Item = GuardedChange>,
    ) -> Result<Option<Revision>, Error> {
        /// `Compare.CompareTarget.MOD` in etcd's API.
        const COMPARE_MOD_REVISION: i32 = 2;

        let mut request = pb::TxnRequest::default();
        for GuardedChange { key, value, lease, mod_revision } in changes {
            request.compare.push(pb::Compare {
                result: 0,
                target: COMPARE_MOD_REVISION,
                key: key.clone(),
                mod_revision,
            });
            let operation = match value {
                Some(value) => Request::RequestPut(pb::PutRequest { key, value, lease }),
                None => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key,
                    range_end: Bytes::new(),
                }),
            };
            request.success.push(pb::RequestOp { request: Some(operation) });
        }

        let reply: pb::TxnResponse = self.connection.call_unary(call::TXN, request).await?;
        Ok(reply.succeeded.then(|| header_revision(reply.header)))
    }

    /// Deletes the keys in `key..range_end`, or only `key` if `range_end` is empty. Returns the
    /// number of deleted keys.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn delete_range(
        &self,
        key: impl Into<Bytes>,
        range_end: impl Into<Bytes>,
    ) -> Result<u64, Error> {
        let request = pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into() };
        let reply: pb::DeleteRangeResponse =
            self.connection.call_unary(call::DELETE_RANGE, request).await?;
        Ok(u64::try_from(reply.deleted).unwrap_or(0))
    }

    /// Compacts the history before `revision`, and waits until it has been removed from the
    /// database.
    ///
    /// # Errors
    /// Returns [`Error::Revision`] if the revision has already been compacted or does not exist
    /// yet, or another error if the request fails.
    pub async fn compact(&self, revision: Revision) -> Result<(), Error> {
        Maintenance::new(self.connection).compact(revision, true).await
    }

    /// Grants a lease of `ttl` seconds, and returns its ID.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn lease_grant(&self, ttl: i64) -> Result<i64, Error> {
        let request = pb::LeaseGrantRequest { ttl, id: 0 };
        let reply: pb::LeaseGrantResponse =
            self.connection.call_unary(call::LEASE_GRANT, request).await?;
        Ok(reply.id)
    }

    /// Rewrites this member's database file without its free pages. The member serves no requests
    /// in the meantime.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn defragment(&self) -> Result<(), Error> {
        Maintenance::new(self.connection).defragment().await
    }
}

fn header_revision(header: Option<pb::ResponseHeader>) -> Revision {
    Revision(header.unwrap_or_default().revision)
}

// Database maintenance.

/// A handle for compacting, defragmenting and disarming alarms through a [`crate::Client`].
///
/// This type is separate from [`Writer`] because the agent maintains a cluster but never writes
/// keys to it.
#[derive(Debug, Clone, Copy)]
pub struct Maintenance<'c> {
    connection: &'c GrpcConnection,
}

impl<'c> Maintenance<'c> {
    pub(crate) const fn new(connection: &'c GrpcConnection) -> Self {
        Self { connection }
    }

    /// Rewrites this member's database file without its free pages, and waits up to 30 times the
    /// command timeout for it to finish. The member serves no requests in the meantime.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn defragment(&self) -> Result<(), Error> {
        let request = pb::DefragmentRequest {};
        let _: pb::DefragmentResponse =
            self.connection.call_unary(call::DEFRAGMENT, request).await?;
        Ok(())
    }

    /// Compacts the history before `revision` on all members.
    ///
    /// If `physical` is `true`, waits until the history has been removed from this member's
    /// database. Otherwise, returns once the cluster has committed the compaction.
    ///
    /// # Errors
    /// Returns [`Error::Revision`] if the revision has already been compacted or does not exist
    /// yet, or another error if the request fails.
    pub async fn compact(&self, revision: Revision, physical: bool) -> Result<(), Error> {
        let request = pb::CompactionRequest { revision: revision.0, physical };
        let _: pb::CompactionResponse = self.connection.call_unary(call::COMPACT, request).await?;
        Ok(())
    }

    /// Disarms the NOSPACE alarm that `member` raised. Other alarms stay active.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn disarm_no_space(&self, member: MemberId) -> Result<(), Error> {
        const NOSPACE: i32 = 1;
        self.disarm_alarm(member, NOSPACE).await
    }

    /// Disarms the CORRUPT alarm that names `member`. Other alarms stay active.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn disarm_corrupt(&self, member: MemberId) -> Result<(), Error> {
        const CORRUPT: i32 = 2;
        self.disarm_alarm(member, CORRUPT).await
    }

    /// Disarms one of a member's alarms. `alarm` is a value of etcd's `AlarmType`.
    async fn disarm_alarm(&self, member: MemberId, alarm: i32) -> Result<(), Error> {
        const DEACTIVATE: i32 = 2;

        let request = pb::AlarmRequest { action: DEACTIVATE, member_id: member.0, alarm };
        let _: pb::AlarmResponse = self.connection.call_unary(call::ALARM, request).await?;
        Ok(())
    }
}

// Membership changes, made by operators and for members that have lost their data.

const MEMBER_UPDATE: EtcdRpc = EtcdRpc {
    name: "MemberUpdate",
    path: "/etcdserverpb.Cluster/MemberUpdate",
    ..call::MEMBER_PROMOTE
};

/// A handle for changing the cluster's membership through a [`crate::Client`]. Every change
/// requires quorum, and etcd rejects changes that would put quorum at risk.
#[derive(Debug, Clone, Copy)]
pub struct Membership<'c> {
    connection: &'c GrpcConnection,
}

impl<'c> Membership<'c> {
    pub(crate) const fn new(connection: &'c GrpcConnection) -> Self {
        Self { connection }
    }

    /// Adds a learner (a non-voting member), and returns its ID. The learner must start with an
    /// empty data directory.
    ///
    /// # Errors
    /// Returns [`Error::Rpc`] or [`Error::Unavailable`] if the cluster already has a learner or a
    /// member is disconnected, or another error if the request fails.
    pub async fn add_learner(&self, peer_urls: Vec<String>) -> Result<MemberId, Error> {
        let request = pb::MemberAddRequest { peer_urls, is_learner: true };
        let reply: pb::MemberAddResponse =
            self.connection.call_unary(call::MEMBER_ADD, request).await?;
        let member = reply.member.map(|member| MemberId(member.id));
        member.ok_or_else(|| {
            self.connection.error_context().invalid_reply_error(
                call::MEMBER_ADD.name,
                "the response does not include the new member",
            )
        })
    }

    /// Removes a member permanently. The member cannot rejoin with its existing data directory.
    ///
    /// # Errors
    /// Returns [`Error::Rpc`] or [`Error::Unavailable`] if etcd rejects the removal, or another
    /// error if the request fails.
    pub async fn remove(&self, member: MemberId) -> Result<(), Error> {
        let request = pb::MemberRemoveRequest { id: member.0 };
        let _: pb::MemberRemoveResponse =
            self.connection.call_unary(call::MEMBER_REMOVE, request).await?;
        Ok(())
    }

    /// Updates a member's peer URLs. In etcd versions up to 3.5.30, this also turns a learner into
    /// a voting member.
    ///
    /// # Errors
    /// Returns [`Error::Rpc`] if another member already uses one of the URLs, or another error if
    /// the request fails.
    pub async fn update_peer_urls(
        &self,
        member: MemberId,
        peer_urls: Vec<String>,
    ) -> Result<(), Error> {
        let request = pb::MemberUpdateRequest { id: member.0, peer_urls };
        let _: pb::MemberUpdateResponse =
            self.connection.call_unary(MEMBER_UPDATE, request).await?;
        Ok(())
    }

    /// Promotes a learner to a voting member.
    ///
    /// # Errors
    /// Returns [`Error::Rpc`] or [`Error::Unavailable`] if the learner has not caught up with the
    /// leader, or another error if the request fails.
    pub async fn promote(&self, member: MemberId) -> Result<(), Error> {
        let request = pb::MemberPromoteRequest { id: member.0 };
        let _: pb::MemberPromoteResponse =
            self.connection.call_unary(call::MEMBER_PROMOTE, request).await?;
        Ok(())
    }
}
