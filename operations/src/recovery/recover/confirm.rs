//! Observes the outcome of a recovery. Success is only reported after these checks.

use std::path::Path;

use etcdr_node::{Client, Error as NodeError};
use etcdr_schemas::report::OfflineHash;
use etcdr_schemas::{ClusterId, Revision};

use super::api_server::ApiServer;
use super::error::RecoverError;
use super::wait::{OnEvent, POD_TIMEOUT, Wait};
use crate::Error;
use crate::kubernetes::kubeadm::Host;

/// Waits until this host's member serves linearizable reads.
pub(super) async fn serving_etcd(host: &Host, on_event: OnEvent<'_>) -> Result<Client, Error> {
    let mut wait = Wait::start(on_event);
    let waiting_for = "etcd to serve requests";

    loop {
        let attempt = async {
            let client = Client::connect(&host.connect()).await?;
            client.current_revision().await.map(|_| client)
        };
        let error = match wait.attempt(waiting_for, attempt).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };
        if !wait.retry(POD_TIMEOUT, waiting_for).await {
            return Err(Error::PodSilent { program: "etcd", reason: error.to_string() });
        }
    }
}

/// Checks that etcd is a member of `cluster_id`, at `revision` or later.
pub(super) async fn identity(
    client: &Client,
    cluster_id: ClusterId,
    revision: Revision,
) -> Result<(), Error> {
    let status = client.status().await.map_err(unconfirmed)?;
    if status.cluster_id == cluster_id && status.revision >= revision {
        return Ok(());
    }
    let found = (status.cluster_id, status.revision);
    Err(RecoverError::NotRestoredData { found, expected: (cluster_id, revision) }.into())
}

/// Compares etcd's HashKV with the one that the restore computed. Returns `false` if that is no
/// longer possible, because etcd has since been written to and no longer hashes that revision.
pub(super) async fn hash(client: &Client, expected: OfflineHash) -> Result<bool, Error> {
    let reply = match client.hash_kv(Some(expected.revision)).await {
        // Older versions of etcd hash a compacted revision only if it is the current one.
        Err(NodeError::Revision { .. }) => client.hash_kv(None).await,
        other => other,
    };
    let reply = reply.map_err(unconfirmed)?;

    if reply.revision > expected.revision {
        return Ok(false);
    }
    if (reply.revision, reply.hash) != (expected.revision, expected.hash) {
        let OfflineHash { revision, hash: wanted, .. } = expected;
        return Err(Error::OtherData { revision, found: reply.hash, wanted });
    }
    Ok(true)
}

/// Wraps an error that occurs after the data directory was replaced.
pub(super) fn unconfirmed(error: impl std::fmt::Display) -> Error {
    RecoverError::Unconfirmed(error.to_string()).into()
}

/// Waits until the API server is ready, and can read Secrets with its encryption keys.
pub(super) async fn api_server(
    host: &Host,
    kubernetes_dir: &Path,
    on_event: OnEvent<'_>,
) -> Result<ApiServer, Error> {
    let api_server = ApiServer::new(host, kubernetes_dir)
        .map_err(|error| unconfirmed(format!("cannot query the API server: {error}")))?;

    let mut wait = Wait::start(on_event);
    let waiting_for = "the API server to become ready";
    for path in ["/readyz", "/api/v1/secrets?limit=20"] {
        while let Err(error) = wait.attempt(waiting_for, api_server.get(path)).await {
            if !wait.retry(POD_TIMEOUT, waiting_for).await {
                let reason = error.to_string();
                return Err(Error::PodSilent { program: "the API server", reason });
            }
        }
    }
    Ok(api_server)
}
