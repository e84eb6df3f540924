//! The etcd client and its read-only requests.

use std::time::Duration;

use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::{ClusterId, MemberId, RaftIndex, Revision, Term};
use futures_util::{StreamExt as _, stream};

use crate::call;
use crate::call_context::{sanitize_server_text, sanitize_server_value};
use crate::connection::GrpcConnection;
use crate::error::Error;
use crate::options::ConnectOptions;
use crate::snapshot::SnapshotStream;
use crate::watch::{RequestStreamGuard, Watch, cancellation_error};
use crate::writer::{Maintenance, Membership, Writer};

/// A connection to a single etcd member. Clones are cheap, and share the connection and the
/// authentication token.
#[derive(Clone)]
pub struct Client {
    connection: GrpcConnection,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client").field("endpoint", &self.endpoint()).finish_non_exhaustive()
    }
}

impl Client {
    /// Connects to the endpoint, and logs in if the options specify a user. As with etcdctl, the
    /// user is ignored if etcd has authentication disabled.
    ///
    /// With TLS 1.3, the server checks the client certificate after the handshake, so a rejected
    /// certificate may not be reported until the first request.
    ///
    /// # Errors
    /// Returns [`Error::Config`] or [`Error::File`] if the options are unusable,
    /// [`Error::Connect`], [`Error::Tls`] or [`Error::Timeout`] if the connection fails, and
    /// [`Error::Unauthenticated`] if the password is wrong.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, Error> {
        Ok(Self { connection: GrpcConnection::open(options).await? })
    }

    /// Returns the endpoint as specified in the options.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.connection.error_context().endpoint
    }

    /// Returns the member's status. This request does not require a leader.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn status(&self) -> Result<Status, Error> {
        self.connection.call_unary(call::STATUS, pb::StatusRequest {}).await.map(Status::new)
    }

    /// Returns the members of the cluster.
    ///
    /// The list is empty when connected through `etcd grpc-proxy`, which reports only itself, with
    /// the invalid member ID 0. A linearizable request requires a leader in etcd 3.5 and later,
    /// whereas etcd 3.4 always responds from its local state.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn member_list(&self, linearizable: bool) -> Result<Vec<Member>, Error> {
        let request = pb::MemberListRequest { linearizable };
        let reply: pb::MemberListResponse =
            self.connection.call_unary(call::MEMBER_LIST, request).await?;
        let members = reply.members.into_iter().filter(|member| member.id != 0);
        Ok(members.map(member_from_proto).collect())
    }

    /// Returns the active alarms.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn alarms(&self) -> Result<Vec<Alarm>, Error> {
        let request = pb::AlarmRequest { action: 0, member_id: 0, alarm: 0 };
        let reply: pb::AlarmResponse = self.connection.call_unary(call::ALARM, request).await?;
        Ok(reply.alarms.into_iter().map(alarm_from_proto).collect())
    }

    /// Returns this member's hash of the key space at `revision`, or at the current revision if
    /// `None`.
    ///
    /// The member reads its entire key space to compute the hash. If authentication is enabled, the
    /// user must have the root role.
    ///
    /// # Errors
    /// Returns [`Error::Revision`] if the revision has been compacted or does not exist yet, or
    /// another error if the request fails.
    pub async fn hash_kv(&self, revision: Option<Revision>) -> Result<HashKvReply, Error> {
        let revision = revision.unwrap_or(Revision(0));
        let reply = self
            .connection
            .call_unary(call::HASH_KV, pb::HashKvRequest { revision: revision.0 })
            .await?;
        Ok(HashKvReply::new(revision, &reply))
    }

    /// Returns the cluster's current revision, using a linearizable read that requires a leader.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn current_revision(&self) -> Result<Revision, Error> {
        let request = pb::RangeRequest {
            key: vec![0].into(),
            limit: 1,
            count_only: true,
            ..Default::default()
        };
        let reply = self.range(request).await?;

        let header = reply.header.ok_or_else(|| {
            self.connection
                .error_context()
                .invalid_reply_error(call::RANGE.name, "the response header is missing")
        })?;
        Ok(Revision(header.revision))
    }

    /// Returns the revision up to which this member has compacted its history, or `None` if it has
    /// never compacted.
    ///
    /// This needs no leader and computes no hash. If the compact revision still equals
    /// `last_known`, it costs a single small request.
    ///
    /// # Errors
    /// Returns an error if a request fails.
    pub async fn compact_revision(
        &self,
        last_known: Option<Revision>,
    ) -> Result<Option<Revision>, Error> {
        let request = pb::RangeRequest {
            key: vec![0].into(),
            revision: last_known.map_or(1, |revision| revision.0),
            serializable: true,
            count_only: true,
            ..Default::default()
        };
        match self.range(request).await {
            Err(Error::Revision { .. }) => {}
            Err(error) => return Err(error),
            Ok(_) => return Ok(last_known),
        }

        // The range error does not include the compact revision, but a canceled watch does.
        let attempt = || async {
            let create = pb::WatchCreateRequest {
                key: vec![0].into(),
                start_revision: 1,
                ..Default::default()
            };
            let request = pb::WatchRequest { create_request: Some(create) };
            // Keep the request stream open, or etcd may end the watch before it responds.
            let (_guard, requests) = RequestStreamGuard::with_request(request);
            self.read_compact_revision(requests).await
        };
        self.connection.with_fresh_token(attempt).await.map(Some)
    }

    /// Starts a watch at a compacted revision, and returns the compact revision that etcd reports.
    async fn read_compact_revision(
        &self,
        requests: impl futures_util::Stream<Item = pb::WatchRequest> + Send + 'static,
    ) -> Result<Revision, Error> {
        let context = self.connection.error_context();
        let timeout = self.connection.command_timeout();
        let name = call::WATCH.name;

        let read_responses = async {
            let mut responses =
                self.connection.call_streaming(call::WATCH, requests, timeout).await?;
            while let Some(response) = responses.next().await {
                let response: pb::WatchResponse =
                    response.map_err(|status| context.grpc_status_error(name, &status))?;
                if response.compact_revision > 0 {
                    return Ok(Revision(response.compact_revision));
                }
                if response.canceled {
                    return Err(cancellation_error(context, name, &response.cancel_reason));
                }
            }
            Err(context.invalid_reply_error(
                name,
                "the watch ended without reporting the compact revision",
            ))
        };

        let timed_out = |_| context.timeout_error(name, timeout);
        tokio::time::timeout(timeout, read_responses).await.map_err(timed_out)?
    }

    /// Returns the IDs of all active leases.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn lease_ids(&self) -> Result<Vec<i64>, Error> {
        let request = pb::LeaseLeasesRequest {};
        let reply: pb::LeaseLeasesResponse =
            self.connection.call_unary(call::LEASE_LEASES, request).await?;
        Ok(reply.leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Returns the TTL in seconds with which a lease was granted, or `None` if the lease does not
    /// exist.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn granted_ttl(&self, lease: i64) -> Result<Option<i64>, Error> {
        let request = pb::LeaseTimeToLiveRequest { id: lease, keys: false };
        let reply: pb::LeaseTimeToLiveResponse =
            self.connection.call_unary(call::LEASE_TTL, request).await?;
        // etcd reports a TTL of -1 for an unknown lease.
        Ok((reply.ttl >= 0).then_some(reply.granted_ttl))
    }

    /// Returns the names of all etcd users.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn users(&self) -> Result<Vec<String>, Error> {
        let reply: pb::UserListResponse =
            self.connection.call_unary(call::USER_LIST, pb::UserListRequest {}).await?;
        Ok(reply.users)
    }

    /// Returns the names of the roles granted to `user`.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn roles_of(&self, user: &str) -> Result<Vec<String>, Error> {
        let request = pb::UserGetRequest { name: user.to_owned() };
        let reply: pb::UserGetResponse =
            self.connection.call_unary(call::USER_GET, request).await?;
        Ok(reply.roles)
    }

    /// Returns the names of all etcd roles.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn roles(&self) -> Result<Vec<String>, Error> {
        let reply: pb::RoleListResponse =
            self.connection.call_unary(call::ROLE_LIST, pb::RoleListRequest {}).await?;
        Ok(reply.roles)
    }

    /// Returns whether authentication is enabled, and the auth revision. The auth revision counts
    /// changes to users and roles, which do not affect the key-value revision.
    ///
    /// The request goes through Raft, and etcd 3.4 members can panic when they apply it. Send it
    /// only if the cluster version is at least 3.5.
    ///
    /// # Errors
    /// Returns an error if the request fails. etcd 3.4 does not support this request.
    pub async fn auth_revision(&self) -> Result<(bool, u64), Error> {
        let reply: pb::AuthStatusResponse =
            self.connection.call_unary(call::AUTH_STATUS, pb::AuthStatusRequest {}).await?;
        Ok((reply.enabled, reply.auth_revision))
    }

    /// Reads a range of keys. Set `limit` in the request to read a large range in pages.
    ///
    /// # Errors
    /// Returns an error if the request fails or the response exceeds 4 MiB.
    pub async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.connection.call_unary(call::RANGE, request).await
    }

    /// Reads `keys` in one read-only transaction, and returns those that exist.
    ///
    /// # Errors
    /// Returns an error if the request fails. See [`Error::is_too_large`].
    pub async fn get_keys(&self, keys: &[bytes::Bytes]) -> Result<Vec<pb::KeyValue>, Error> {
        let mut request = pb::TxnRequest::default();
        for key in keys {
            let range = pb::RangeRequest { key: key.clone(), ..Default::default() };
            let operation = pb::request_op::Request::RequestRange(range);
            request.success.push(pb::RequestOp { request: Some(operation) });
        }
        let reply: pb::TxnResponse = self.connection.call_unary(call::TXN, request).await?;
        let ranges = reply.responses.into_iter().filter_map(|response| response.response_range);
        Ok(ranges.flat_map(|range| range.kvs).collect())
    }

    /// Watches all keys for changes, starting at revision `from`. The user must have permission to
    /// read all keys.
    ///
    /// # Errors
    /// Returns an error if the request fails.
    pub async fn watch_all(&self, from: Revision) -> Result<Watch, Error> {
        self.connection.with_fresh_token(|| Watch::open(&self.connection, from)).await
    }

    /// Opens a snapshot stream from this member, and waits for the first bytes.
    ///
    /// The stream fails if a read receives no data for `stall_timeout`. If authentication is
    /// enabled, the user must have the root role.
    ///
    /// # Errors
    /// Returns an error if the request fails, or if the [`SnapshotStream`] fails before its first
    /// bytes arrive.
    pub async fn snapshot(&self, stall_timeout: Duration) -> Result<SnapshotStream, Error> {
        let attempt = || async {
            let request = stream::once(std::future::ready(pb::SnapshotRequest {}));
            let messages =
                self.connection.call_streaming(call::SNAPSHOT, request, stall_timeout).await?;
            let context = self.connection.error_context().clone();
            SnapshotStream::start(messages, context, stall_timeout).await
        };
        self.connection.with_fresh_token(attempt).await
    }

    /// Returns a handle for modifying keys and leases, for use in demos, drills and tests.
    #[must_use]
    pub const fn writer(&self) -> Writer<'_> {
        Writer::new(&self.connection)
    }

    /// Returns a handle for changing the cluster's membership.
    #[must_use]
    pub const fn membership(&self) -> Membership<'_> {
        Membership::new(&self.connection)
    }

    /// Returns a handle for defragmenting, compacting and disarming alarms.
    #[must_use]
    pub const fn maintenance(&self) -> Maintenance<'_> {
        Maintenance::new(&self.connection)
    }
}

// Typed versions of etcd's responses.

/// The status that an etcd member reports about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Status {
    /// The ID of the member's cluster.
    pub cluster_id: ClusterId,
    /// The ID of the member that responded.
    pub member_id: MemberId,
    /// The member's revision at the time of the response.
    pub revision: Revision,
    /// The member's current Raft term.
    pub raft_term: Term,
    /// The member's current Raft index.
    pub raft_index: RaftIndex,
    /// The last Raft index that the member has applied, or 0 if the server does not report it.
    pub raft_applied_index: RaftIndex,
    /// The leader according to this member, or `None` if the member has no leader.
    pub leader: Option<MemberId>,
    /// Whether the member is a learner, which does not vote.
    pub learner: bool,
    /// The etcd server version, such as `3.5.30`.
    pub version: String,
    /// The storage version of the database, or `None` before etcd 3.6.
    pub storage_version: Option<String>,
    /// The size of the database file in bytes.
    pub db_size: u64,
    /// The number of bytes in the database file that are in use.
    pub db_size_in_use: u64,
    /// The database size in bytes at which the member raises a NOSPACE alarm, or `None` if it has
    /// no quota or does not report it. etcd reports a configured quota since 3.6, and its default
    /// since 3.6.6.
    pub quota: Option<u64>,
    /// The errors that the member reports, such as active alarms.
    pub errors: Vec<String>,
}

impl Status {
    pub(crate) fn new(reply: pb::StatusResponse) -> Self {
        let header = reply.header.unwrap_or_default();
        Self {
            cluster_id: ClusterId(header.cluster_id),
            member_id: MemberId(header.member_id),
            revision: Revision(header.revision),
            raft_term: Term(reply.raft_term),
            raft_index: RaftIndex(reply.raft_index),
            raft_applied_index: RaftIndex(reply.raft_applied_index),
            leader: (reply.leader != 0).then_some(MemberId(reply.leader)),
            learner: reply.is_learner,
            version: sanitize_server_value(&reply.version),
            storage_version: (!reply.storage_version.is_empty())
                .then(|| sanitize_server_value(&reply.storage_version)),
            db_size: u64::try_from(reply.db_size).unwrap_or(0),
            db_size_in_use: u64::try_from(reply.db_size_in_use).unwrap_or(0),
            quota: u64::try_from(reply.db_size_quota).ok().filter(|quota| *quota > 0),
            errors: reply.errors.iter().take(16).map(|error| sanitize_server_text(error)).collect(),
        }
    }

    /// Returns `true` if this member is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader == Some(self.member_id)
    }
}

/// A member's hash of its key space.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HashKvReply {
    /// The ID of the member that responded.
    pub member_id: MemberId,
    /// The member's revision at the time of the response.
    pub current_revision: Revision,
    /// The revision that was hashed.
    pub revision: Revision,
    /// The compact revision that the hash depends on, or -1 if the member has never compacted.
    pub compact_revision: i64,
    /// The CRC-32C of the MVCC records.
    pub hash: u32,
}

impl HashKvReply {
    /// Converts a response. `requested` is the revision in the request, where 0 or less means the
    /// current revision.
    pub(crate) fn new(requested: Revision, reply: &pb::HashKvResponse) -> Self {
        let header = reply.header.unwrap_or_default();
        let reported = Some(reply.hash_revision).filter(|revision| *revision > 0);
        let requested = Some(requested.0).filter(|revision| *revision > 0);
        Self {
            member_id: MemberId(header.member_id),
            current_revision: Revision(header.revision),
            revision: Revision(requested.or(reported).unwrap_or(header.revision)),
            compact_revision: reply.compact_revision,
            hash: reply.hash,
        }
    }
}

fn member_from_proto(member: pb::Member) -> Member {
    Member {
        id: MemberId(member.id),
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        learner: member.is_learner,
    }
}

/// Converts an alarm, replacing the numeric `AlarmType` with its name.
fn alarm_from_proto(alarm: pb::AlarmMember) -> Alarm {
    let kind = match alarm.alarm {
        1 => "NOSPACE".to_owned(),
        2 => "CORRUPT".to_owned(),
        other => other.to_string(),
    };
    Alarm { member_id: MemberId(alarm.member_id), kind }
}
