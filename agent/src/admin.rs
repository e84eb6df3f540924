//! The gRPC admin API of a running agent.
//!
//! The API is served either on a Unix socket that only the agent's user can open, or over TCP with
//! mutual TLS. There is no unauthenticated access.
//!
//! Most calls are sent as [`Command`]s to the agent's main loop, which replies when it has executed
//! them. The status is read from [`AgentStatus`]. The gRPC health and reflection services are also
//! served, so that generic gRPC tools work.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use api::admin_server::{AdminServer, SERVICE_NAME};
use etcdr_schemas::diagnose::describe_error;
use etcdr_schemas::pb::ADMIN_DESCRIPTOR;
use etcdr_schemas::pb::admin::SaveProgress;
use etcdr_schemas::{Diagnose, Progress, SnapshotId};
use etcdr_setup::Clock;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tonic::transport::Server;

use crate::command::Command;
use crate::interlock;
use crate::status::AgentStatus;

#[allow(clippy::all, unreachable_pub, unused_qualifications, reason = "generated code in it")]
mod api;
mod calls;
mod client;
mod error;
mod listen;

pub use client::{Client, Credentials, Refresh, RemoteSaved};
pub use error::Error;
pub use listen::Listener;

/// The metadata key with which a status request asks the agent to read the upkeep records first.
const REFRESH_HEADER: &str = "etcdr-refresh";
/// The metadata key with which a status request asks the agent to probe the members first.
const PROBE_HEADER: &str = "etcdr-probe";

/// A boxed error from any etcdr crate.
pub type AnyFailure = Box<dyn Diagnose + Send + Sync>;

/// The repository operations that the admin API performs without involving the main loop.
pub trait RepositoryAccess: Send + Sync {
    /// Returns the IDs of the cluster's snapshots, newest first.
    fn list(&self) -> BoxFuture<'_, Result<Vec<SnapshotId>, AnyFailure>>;

    /// Plans a prune without deleting anything, and returns the report as JSON.
    fn plan_prune(&self) -> BoxFuture<'_, Result<String, AnyFailure>>;
}

/// The state from which the admin API answers calls.
#[derive(Clone)]
pub struct Admin {
    /// Sends commands to the agent's main loop.
    pub commands: mpsc::Sender<Command>,
    /// The current status of the agent.
    pub status: Arc<AgentStatus>,
    /// Returns the current time.
    pub clock: Arc<Clock>,
    /// Read access to the repository.
    pub repository: Arc<dyn RepositoryAccess>,
    /// Whether the agent signs its snapshots.
    pub signs: bool,
}

/// The maximum size of a request message.
const MAX_REQUEST_BYTES: usize = 64 << 10;
/// The maximum number of concurrent requests per connection.
const MAX_REQUESTS_PER_CONNECTION: u32 = 16;
/// The interval between HTTP/2 keepalive pings on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);
/// The time within which a client must acknowledge a keepalive ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that running calls are given to finish after shutdown starts.
const RPC_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Serves the admin API until `shutdown` completes, and then removes the Unix socket, if any.
///
/// # Errors
/// Returns [`Error::Listen`] if the server fails.
pub async fn serve(
    listener: Listener,
    admin: Admin,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), Error> {
    let listen_error = |error: &dyn std::error::Error| Error::Listen {
        address: listener.address().to_owned(),
        reason: describe_error(error),
    };

    let (health, health_service) = tonic_health::server::health_reporter();
    health.set_service_status(SERVICE_NAME, tonic_health::ServingStatus::Serving).await;
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(ADMIN_DESCRIPTOR)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(|error| listen_error(&error))?;

    let router = Server::builder()
        .max_concurrent_streams(MAX_REQUESTS_PER_CONNECTION)
        .concurrency_limit_per_connection(MAX_REQUESTS_PER_CONNECTION as usize)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .http2_max_header_list_size(16 << 10)
        .add_service(health_service)
        .add_service(reflection)
        .add_service(AdminServer::new(admin).max_decoding_message_size(MAX_REQUEST_BYTES));

    let (drain_sender, mut drain_receiver) = watch::channel(false);
    let drain_signal = async move {
        let _ = drain_receiver.wait_for(|is_draining| *is_draining).await;
    };
    let serving =
        router.serve_with_incoming_shutdown(listen::incoming_connections(&listener), drain_signal);
    tokio::pin!(serving);
    tokio::select! {
        result = serving.as_mut() => return result.map_err(|error| listen_error(&error)),
        () = shutdown => {}
    }

    drain_sender.send_replace(true);
    // Slower calls end with the process. The main loop is responsible for finishing their work.
    match tokio::time::timeout(RPC_DRAIN_TIMEOUT, serving).await {
        Ok(Err(error)) => Err(listen_error(&error)),
        Ok(Ok(())) | Err(_) => Ok(()),
    }
}

// Progress reporting across processes. Only the latest state is sent, not every update.

/// Stores the latest progress of a save, so that the server can stream it to the client.
struct SaveProgressPublisher(watch::Sender<SaveProgress>);

impl SaveProgressPublisher {
    fn new() -> (Self, watch::Receiver<SaveProgress>) {
        let (sender, receiver) = watch::channel(SaveProgress::default());
        (Self(sender), receiver)
    }
}

impl Progress for SaveProgressPublisher {
    fn begin(&self, stage: &'static str, total: Option<u64>) {
        self.0.send_replace(SaveProgress { stage: stage.to_owned(), done: 0, total });
    }

    fn advance(&self, bytes: u64) {
        self.0.send_modify(|state| state.done = state.done.saturating_add(bytes));
    }

    fn end(&self) {
        self.0.send_modify(|state| state.total = Some(state.done));
    }
}

/// Applies the progress states from a [`SaveProgressPublisher`] to the client's own [`Progress`].
struct SaveProgressMirror<'a> {
    progress: &'a dyn Progress,
    stage: String,
    done: u64,
}

/// The stage names that the client accepts from the agent. Any other name is replaced, so that text
/// from the agent is never displayed as a stage.
const KNOWN_SAVE_STAGES: [&str; 7] = [
    "saving",
    "importing",
    "reading the stored object",
    "uploading",
    "waiting",
    interlock::DEFRAGMENTATION_WAIT_STAGE,
    "verifying",
];

impl<'a> SaveProgressMirror<'a> {
    const fn new(progress: &'a dyn Progress) -> Self {
        Self { progress, stage: String::new(), done: 0 }
    }

    fn apply(&mut self, state: &SaveProgress) {
        if state.stage.is_empty() {
            return;
        }

        if state.stage != self.stage || state.done < self.done {
            self.finish_stage();
            let known_stage = KNOWN_SAVE_STAGES.into_iter().find(|name| *name == state.stage);
            self.progress.begin(known_stage.unwrap_or("working"), state.total);
            state.stage.clone_into(&mut self.stage);
            self.done = 0;
        }

        self.progress.advance(state.done.saturating_sub(self.done));
        self.done = state.done;
    }

    fn finish_stage(&mut self) {
        if !self.stage.is_empty() {
            self.progress.end();
            self.stage.clear();
        }
    }
}
