//! Confirms the result of a recovery. Success is reported only after these checks pass.

use std::path::Path;

use etcdr_node::{Client, Error as NodeError};
use etcdr_schemas::report::OfflineHash;
use etcdr_schemas::{ClusterId, Revision};

use super::error::RecoverError;
use super::host::api_server::ApiServerClient;
use super::host::member::LocalMember;
use super::host::service::Service;
use super::wait::{EventCallback, POD_START_STOP_TIMEOUT, PollTimer};
use crate::Error;
use crate::kubernetes::kubeadm::Host;

/// Waits until this host's member serves linearizable reads, and returns a client for it.
pub(crate) async fn wait_for_etcd(
    host: &LocalMember,
    service: &Service<'_>,
    on_event: EventCallback<'_>,
) -> Result<Client, Error> {
    let mut wait = PollTimer::start(on_event);
    let waiting_for = "etcd to serve requests";

    loop {
        let attempt = async {
            let client = Client::connect(&host.connect).await?;
            client.current_revision().await.map(|_| client)
        };
        let error = match wait.run_attempt(waiting_for, attempt).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };
        if !wait.sleep_before_retry(POD_START_STOP_TIMEOUT, waiting_for).await {
            return Err(service.not_ready_error(error.to_string()));
        }
        service.keep_running().await?;
    }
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

/// Wraps an error that occurred after the data directory was replaced in
/// [`RecoverError::Unconfirmed`].
pub(crate) fn unconfirmed_recovery_error(error: impl std::fmt::Display) -> Error {
    RecoverError::Unconfirmed(error.to_string()).into()
}

/// Waits until the API server is ready and can decrypt Secrets, and returns a client for it.
pub(crate) async fn wait_for_api_server(
    host: &Host,
    kubernetes_dir: &Path,
    on_event: EventCallback<'_>,
) -> Result<ApiServerClient, Error> {
    let api_server = ApiServerClient::new(host, kubernetes_dir).map_err(|error| {
        unconfirmed_recovery_error(format!("cannot query the API server: {error}"))
    })?;

    let mut wait = PollTimer::start(on_event);
    let waiting_for = "the API server to become ready";
    for path in ["/readyz", "/api/v1/secrets?limit=20"] {
        while let Err(error) = wait.run_attempt(waiting_for, api_server.get(path)).await {
            if !wait.sleep_before_retry(POD_START_STOP_TIMEOUT, waiting_for).await {
                let reason = error.to_string();
                return Err(Error::PodSilent { program: "the API server", reason });
            }
        }
    }
    Ok(api_server)
}
