//! The client of a running agent's admin API.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use etcdr_schemas::diagnose::describe_error;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::pb::admin as pb;
use etcdr_schemas::report::{Level, Report, StatusReport};
use etcdr_schemas::{Notice, Progress, SnapshotId};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Response, Status};
use tower::{ServiceExt as _, service_fn};

use super::api::admin_client::AdminClient;
use super::{Error, PROBE_HEADER, REFRESH_HEADER, SaveProgressMirror, error, listen};

/// The timeout for establishing a connection, and for the reply to a keepalive ping.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for calls that the agent can answer without lengthy work.
const SHORT_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval between HTTP/2 keepalive pings during a long call.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// The maximum size of a response message.
const MAX_RESPONSE_BYTES: usize = 8 << 20;

/// The TLS files for connecting to an agent over TCP.
#[derive(Debug, Clone, Default)]
pub struct Credentials {
    /// The CA certificates with which the agent's certificate is verified.
    pub cacert: Option<PathBuf>,
    /// The client certificate.
    pub cert: Option<PathBuf>,
    /// The private key of the client certificate.
    pub key: Option<PathBuf>,
}

/// A connection to an agent's admin API.
///
/// Every call can fail with [`Error::Unreachable`], [`Error::Lost`], [`Error::Answer`] or
/// [`Error::Refused`].
#[derive(Debug, Clone)]
pub struct Client {
    address: String,
    channel: Channel,
}

/// The information that an agent updates before it responds to a status request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refresh {
    /// The agent responds at once.
    Nothing,
    /// The agent probes the members.
    Members,
    /// The agent also reads the repository again, which costs a few storage requests.
    MembersAndRepository,
}

/// The result of a snapshot that an agent took on request.
#[derive(Debug)]
pub struct RemoteSaved {
    /// Each snapshot's manifest, and whether the agent signed it. There are two snapshots if the
    /// members have different data and neither side has a majority.
    pub snapshots: Vec<(Manifest, bool)>,
    /// The warnings that need attention.
    pub notices: Vec<Notice>,
}

impl Client {
    /// Connects to the agent at `address`, which is `unix:///path` or `https://host:port`.
    ///
    /// # Errors
    /// Returns [`Error::Address`] if the address or credentials are invalid. Returns
    /// [`Error::NotRunning`], [`Error::NotAllowed`], [`Error::File`] or [`Error::Unreachable`] if
    /// the connection cannot be established.
    pub async fn connect(address: &str, credentials: &Credentials) -> Result<Self, Error> {
        let channel = if let Some(path) = address.strip_prefix("unix://") {
            connect_unix(address, Path::new(path)).await?
        } else if address.starts_with("https://") {
            connect_tls(address, credentials).await?
        } else {
            let reason = "it must start with unix:// or https://".to_owned();
            return Err(Error::Address { address: address.to_owned(), reason });
        };
        Ok(Self { address: address.to_owned(), channel })
    }

    /// Returns the status of the agent and its cluster.
    ///
    /// # Errors
    /// Fails if the call fails. See [`Client`].
    pub async fn status(&self, refresh: Refresh) -> Result<StatusReport, Error> {
        let headers: &[&'static str] = match refresh {
            Refresh::Nothing => &[],
            Refresh::Members => &[PROBE_HEADER],
            Refresh::MembersAndRepository => &[PROBE_HEADER, REFRESH_HEADER],
        };
        let mut request = Request::new(pb::GetStatusRequest {});
        for header in headers {
            request.metadata_mut().insert(*header, MetadataValue::from_static("1"));
        }
        let response: pb::GetStatusResponse =
            self.call_with_timeout(async |mut api| api.get_status(request).await).await?;
        let report: Report<_> = self.parse_json_response(&response.report_json)?;
        Ok(report.body)
    }

    /// Takes a snapshot immediately. The agent continues even if the connection is lost.
    ///
    /// # Errors
    /// Returns [`Error::Refused`] if no snapshot was taken. See [`Client`] for the other errors.
    pub async fn save(&self, progress: &dyn Progress) -> Result<RemoteSaved, Error> {
        let mut stream =
            self.call(async |mut api| api.save_snapshot(pb::SaveSnapshotRequest {}).await).await?;

        let mut replay = SaveProgressMirror::new(progress);
        let outcome = loop {
            match stream.message().await {
                Ok(Some(pb::SaveSnapshotResponse { step: Some(step) })) => match step {
                    pb::save_snapshot_response::Step::Progress(state) => replay.apply(&state),
                    pb::save_snapshot_response::Step::Result(result) => break Ok(result),
                },
                Ok(Some(_)) => {}
                Ok(None) => break Err(self.invalid_response("the response ended without a result")),
                Err(status) => break Err(self.error_from_grpc_status(&status)),
            }
        };
        replay.finish_stage();
        let result = outcome?;

        let snapshots = result.snapshots.iter().map(|snapshot| {
            let manifest = Manifest::from_json(snapshot.manifest_json.as_bytes());
            Ok((
                manifest.map_err(|error| self.invalid_response(error.to_string()))?,
                snapshot.signed,
            ))
        });
        let snapshots = snapshots.collect::<Result<_, _>>()?;

        let notices = match result.notices_json.as_str() {
            "" => Vec::new(),
            json => self.parse_json_response(json)?,
        };
        Ok(RemoteSaved { snapshots, notices })
    }

    /// Returns the IDs of the newest `limit` snapshots, and the total number of snapshots. A
    /// `limit` of 0 means 1,000.
    ///
    /// # Errors
    /// Fails if the call fails. See [`Client`].
    pub async fn list(&self, limit: u32) -> Result<(Vec<SnapshotId>, u64), Error> {
        let response: pb::ListSnapshotsResponse = self
            .call_with_timeout(async |mut api| {
                api.list_snapshots(pb::ListSnapshotsRequest { limit }).await
            })
            .await?;
        let ids = response.snapshots.iter().map(|snapshot| snapshot.id.parse());
        let ids = ids.collect::<Result<_, _>>();
        Ok((ids.map_err(|error| self.invalid_response(format!("{error}")))?, response.total))
    }

    /// Verifies a snapshot, and returns a description of each problem. The list is empty if the
    /// snapshot is intact.
    ///
    /// # Errors
    /// Fails if the call fails. See [`Client`].
    pub async fn verify(&self, id: &SnapshotId, level: Level) -> Result<Vec<String>, Error> {
        let request =
            pb::VerifySnapshotRequest { id: id.to_string(), level: level.name().to_owned() };
        let response: pb::VerifySnapshotResponse =
            self.call(async |mut api| api.verify_snapshot(request).await).await?;
        Ok(response.findings)
    }

    /// Plans a prune without deleting anything, and returns the report as JSON.
    ///
    /// # Errors
    /// Fails if the call fails. See [`Client`].
    pub async fn plan_prune(&self) -> Result<String, Error> {
        let response: pb::PlanPruneResponse =
            self.call(async |mut api| api.plan_prune(pb::PlanPruneRequest {}).await).await?;
        Ok(response.report_json)
    }

    /// Pauses `schedule`, or every schedule if it is `None`. If `all` is set, the pause applies to
    /// all agents of the cluster. Returns the names of the schedules whose state changed.
    ///
    /// # Errors
    /// Fails if the call fails. See [`Client`].
    pub async fn pause(&self, schedule: Option<String>, all: bool) -> Result<Vec<String>, Error> {
        let schedule = schedule.unwrap_or_default();
        let request = pb::PauseSchedulesRequest { schedule, for_all_agents: all };

        let rpc = async |mut api: AdminClient<Channel>| api.pause_schedules(request).await;
        // A cluster-wide change writes to the repository, which can exceed the short timeout.
        let response: pb::PauseSchedulesResponse =
            if all { self.call(rpc).await? } else { self.call_with_timeout(rpc).await? };
        Ok(response.changed)
    }

    /// Resumes `schedule`, or every schedule if it is `None`. If `all` is set, the change applies
    /// to all agents of the cluster. Returns the names of the schedules whose state changed.
    ///
    /// # Errors
    /// Fails if the call fails. See [`Client`].
    pub async fn resume(&self, schedule: Option<String>, all: bool) -> Result<Vec<String>, Error> {
        let schedule = schedule.unwrap_or_default();
        let request = pb::ResumeSchedulesRequest { schedule, for_all_agents: all };
        let rpc = async |mut api: AdminClient<Channel>| api.resume_schedules(request).await;
        let response: pb::ResumeSchedulesResponse =
            if all { self.call(rpc).await? } else { self.call_with_timeout(rpc).await? };
        Ok(response.changed)
    }

    /// Defragments the members one at a time. Returns a message for each member, and whether the
    /// round completed.
    ///
    /// # Errors
    /// Fails if the call fails. See [`Client`].
    pub async fn defragment(&self, force: bool) -> Result<(Vec<String>, bool), Error> {
        let response: pb::DefragmentResponse = self
            .call(async |mut api| api.defragment(pb::DefragmentRequest { force }).await)
            .await?;
        Ok((response.members, !response.incomplete))
    }

    async fn call_with_timeout<A>(
        &self,
        rpc: impl AsyncFnOnce(AdminClient<Channel>) -> Result<Response<A>, Status>,
    ) -> Result<A, Error> {
        match timeout(SHORT_CALL_TIMEOUT, self.call(rpc)).await {
            Ok(response) => response,
            Err(_) => {
                let reason = format!("timed out after {} s", SHORT_CALL_TIMEOUT.as_secs());
                Err(Error::Lost { address: self.address.clone(), reason })
            }
        }
    }

    async fn call<A>(
        &self,
        rpc: impl AsyncFnOnce(AdminClient<Channel>) -> Result<Response<A>, Status>,
    ) -> Result<A, Error> {
        let mut channel = self.channel.clone();
        // Check the connection first, to distinguish an unreachable agent from an unresponsive one.
        channel.ready().await.map_err(|error| agent_unreachable_error(&self.address, &error))?;
        let api = AdminClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        rpc(api)
            .await
            .map(Response::into_inner)
            .map_err(|status| self.error_from_grpc_status(&status))
    }

    fn error_from_grpc_status(&self, status: &Status) -> Error {
        error::from_grpc_status(&self.address, status)
    }

    fn invalid_response(&self, reason: impl Into<String>) -> Error {
        Error::Answer { address: self.address.clone(), reason: reason.into() }
    }

    fn parse_json_response<T: serde::de::DeserializeOwned>(&self, json: &str) -> Result<T, Error> {
        serde_json::from_str(json).map_err(|error| self.invalid_response(error.to_string()))
    }
}

fn agent_unreachable_error(address: &str, error: &dyn std::error::Error) -> Error {
    Error::Unreachable { address: address.to_owned(), reason: describe_error(error) }
}

async fn connect_unix(address: &str, path: &Path) -> Result<Channel, Error> {
    // Connect directly first, because a channel error does not show what is wrong with the socket.
    if let Err(source) = UnixStream::connect(path).await {
        let path = path.to_owned();
        return Err(match source.kind() {
            io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused => {
                Error::NotRunning { path }
            }
            io::ErrorKind::PermissionDenied => Error::NotAllowed { path },
            // The agent is running, but has not accepted connections for a long time.
            io::ErrorKind::WouldBlock => {
                let reason = "the agent's connection queue is full".to_owned();
                Error::Lost { address: address.to_owned(), reason }
            }
            _ => Error::File { path, source },
        });
    }

    let path = path.to_owned();
    let connector = service_fn(move |_| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    });
    let endpoint = with_timeouts(Endpoint::from_static("http://agent"));
    let connected = endpoint.connect_with_connector(connector).await;
    connected.map_err(|error| agent_unreachable_error(address, &error))
}

async fn connect_tls(address: &str, credentials: &Credentials) -> Result<Channel, Error> {
    let address_error = |error: &dyn std::error::Error| Error::Address {
        address: address.to_owned(),
        reason: describe_error(error),
    };
    let (Some(cacert), Some(cert), Some(key)) =
        (&credentials.cacert, &credentials.cert, &credentials.key)
    else {
        let reason =
            "connecting over TCP requires a CA certificate, a client certificate and its key"
                .to_owned();
        return Err(Error::Address { address: address.to_owned(), reason });
    };

    let config = etcdr_node::client_config(
        &listen::read_pem_file(cacert)?,
        listen::read_pem_file(cert)?,
        listen::read_pem_file(key)?,
    )
    .map_err(|error| address_error(&error))?;

    let uri: Uri = address.parse().map_err(|error| address_error(&error))?;
    let host = uri.host().unwrap_or_default();
    let port = uri.port_u16().unwrap_or(443);
    let host = host.trim_matches(['[', ']']).to_owned();
    let name = ServerName::try_from(host.clone()).map_err(|error| address_error(&error))?;

    let tls = TlsConnector::from(Arc::new(config));
    let connector = service_fn(move |_| {
        let host = host.clone();
        let name = name.clone();
        let tls = tls.clone();
        async move {
            let stream = TcpStream::connect((host.as_str(), port)).await?;
            stream.set_nodelay(true)?;
            tls.connect(name, stream).await.map(TokioIo::new)
        }
    });

    // The connector handles TLS. An `https://` URI would make tonic use its own TLS support.
    let endpoint = with_timeouts(Endpoint::from_static("http://agent"));
    let connected = endpoint.connect_with_connector(connector).await;
    connected.map_err(|error| agent_unreachable_error(address, &error))
}

fn with_timeouts(endpoint: Endpoint) -> Endpoint {
    endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(CONNECT_TIMEOUT)
}
