//! Confirms the result of a recovery. Success is reported only after these checks pass.

use etcdr_node::{Client, Error as NodeError, Metrics};
use etcdr_platform::Error as PlatformError;
use etcdr_platform::error::unconfirmed_recovery_error;
use etcdr_platform::member::LocalMember;
use etcdr_schemas::report::{OfflineHash, RestoreReceipt};
use etcdr_schemas::{ClusterId, Revision};
use etcdr_setup::support::wait::{EventCallback, POD_START_STOP_TIMEOUT, PollTimer};

use crate::Error;
use crate::error::recover::RecoverError;

/// Waits until this host's member serves linearizable reads, and returns a client for it.
pub(crate) async fn wait_for_etcd(
    host: &LocalMember,
    on_event: EventCallback<'_>,
) -> Result<Client, Error> {
    match wait_until_serving(host, on_event).await? {
        Ok(client) => Ok(client),
        Err(reason) => Err(PlatformError::LoginRejected(reason).into()),
    }
}

/// Like [`wait_for_etcd`], but a rejected login is the inner error. etcd checks a login only after
/// it has reached its quorum, so the member then serves.
pub(crate) async fn wait_until_serving(
    host: &LocalMember,
    on_event: EventCallback<'_>,
) -> Result<Result<Client, String>, Error> {
    let mut wait = PollTimer::start(on_event);
    let waiting_for = "etcd to serve requests";

    loop {
        let error = match wait.run_attempt(waiting_for, connect_and_read(host)).await {
            Ok(client) => return Ok(Ok(client)),
            Err(error) if error.is_auth_error() => return Ok(Err(error.to_string())),
            Err(error) => error,
        };
        if !wait.sleep_before_retry(POD_START_STOP_TIMEOUT, waiting_for).await {
            return Err(host.platform.not_ready_error(error.to_string()).into());
        }
        host.platform.keep_running().await?;
    }
}

async fn connect_and_read(host: &LocalMember) -> Result<Client, NodeError> {
    let client = Client::connect(&host.connect).await?;
    client.current_revision().await?;
    Ok(client)
}

/// Checks that etcd is a member of `cluster_id`, at `revision` or later.
pub(crate) async fn check_cluster_identity(
    client: &Client,
    cluster_id: ClusterId,
    revision: Revision,
) -> Result<(), Error> {
    let status = client.status().await.map_err(unconfirmed_recovery_error)?;
    if status.cluster_id == cluster_id && status.revision >= revision {
        return Ok(());
    }

    let actual = (status.cluster_id, status.revision);
    Err(RecoverError::NotRestoredData { found: actual, expected: (cluster_id, revision) }.into())
}

/// Returns `true` if etcd's metrics, which need no login, show the restored member. Its ID comes
/// from the random token of the recovery.
pub(crate) async fn is_restored_member(host: &LocalMember, receipt: &RestoreReceipt) -> bool {
    let Ok(Some((id, revision))) = Metrics::read_member_and_revision(&host.connect).await else {
        return false;
    };
    receipt.plan.members.iter().any(|member| member.id == id)
        && revision >= receipt.hash_kv.revision
}

/// Checks that etcd's HashKV matches the one that the restore computed. Returns `false` if the
/// hashes cannot be compared, because etcd has accepted writes since then and no longer hashes that
/// revision.
pub(crate) async fn compare_hash_kv(client: &Client, expected: OfflineHash) -> Result<bool, Error> {
    let response = match client.hash_kv(Some(expected.revision)).await {
        // Older versions of etcd hash a compacted revision only if it is the current one.
        Err(NodeError::Revision { .. }) => client.hash_kv(None).await,
        other => other,
    };
    let response = response.map_err(unconfirmed_recovery_error)?;

    if response.revision > expected.revision {
        return Ok(false);
    }
    if (response.revision, response.hash) != (expected.revision, expected.hash) {
        let OfflineHash { revision, hash: wanted, .. } = expected;
        return Err(Error::OtherData { revision, found: response.hash, wanted });
    }
    Ok(true)
}
