//! Serves the agent's HTTP endpoints: the status page, Prometheus metrics, and the liveness and
//! readiness probes.
//!
//! All endpoints are read-only. Requests that change anything go through the admin API.

use std::collections::VecDeque;
use std::future::Future;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{Html, IntoResponse, Response};
use axum::routing::get;
use chrono::{DateTime, Utc};
use etcdr_schemas::report::Named as _;
use etcdr_schemas::{Subcommand, escape};
use etcdr_setup::Clock;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};

use crate::metrics::{self, Metrics};
use crate::status::AgentStatus;

mod changes;
mod chart;
mod clusters;
mod drill;
mod headline;
mod html;
mod page;
mod period;

pub(crate) use clusters::ClusterPages;
pub use drill::render_drill;
pub use page::render;
pub use period::render_period;

/// The shared state from which the HTTP endpoints are served.
#[derive(Clone)]
pub struct Pages {
    /// The agent's status.
    pub status: Arc<AgentStatus>,
    /// The agent's metrics.
    pub metrics: Arc<Metrics>,
    /// Returns the current time.
    pub clock: Arc<Clock>,
    /// Additional `Host` header values to accept on a loopback address, such as a reverse proxy's
    /// name.
    pub hosts: Vec<String>,
}

/// Serves the HTTP endpoints until `shutdown` completes.
///
/// At most 64 connections are open at once, each for at most a minute, and idle connections are
/// closed to make room for new ones. On a loopback address, requests for unknown host names are
/// rejected.
pub async fn serve(listener: TcpListener, pages: Pages, shutdown: impl Future<Output = ()> + Send) {
    let hosts = pages.hosts.clone();
    serve_with_request_checks(listener, router(pages), &hosts, shutdown).await;
}

/// Serves the endpoints of monitor-only mode, with the same limits as [`serve`].
pub(crate) async fn serve_clusters(
    listener: TcpListener,
    pages: ClusterPages,
    hosts: &[String],
    shutdown: impl Future<Output = ()> + Send,
) {
    serve_with_request_checks(listener, clusters::router(pages), hosts, shutdown).await;
}

/// Serves `router` with the read-only and `Host` header checks applied.
async fn serve_with_request_checks(
    listener: TcpListener,
    router: Router,
    hosts: &[String],
    shutdown: impl Future<Output = ()> + Send,
) {
    let is_loopback = listener.local_addr().is_ok_and(|address| address.ip().is_loopback());
    let allowlist = is_loopback.then(|| HostAllowlist::new(hosts));

    let router = router.layer(middleware::from_fn(enforce_read_only));
    let router = router.layer(middleware::from_fn(move |request: Request, next: Next| {
        let is_allowed =
            allowlist.as_ref().is_none_or(|allowlist| allowlist.allows_request(request.headers()));
        async move {
            if is_allowed {
                next.run(request).await
            } else {
                (StatusCode::MISDIRECTED_REQUEST, UNKNOWN_HOST_MESSAGE).into_response()
            }
        }
    }));
    serve_router(listener, router, shutdown).await;
}

const UNKNOWN_HOST_MESSAGE: &str =
    "unrecognized Host header; use localhost, or add the host name to agent.http_hosts\n";

fn router(pages: Pages) -> Router {
    Router::new()
        .route("/", get(status_page))
        .route("/status.json", get(status_json))
        .route("/drill", get(drill_page))
        .route("/metrics", get(metrics_page))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/etcd/readyz", get(etcd_readyz))
        .with_state(pages)
}

impl Pages {
    fn now(&self) -> DateTime<Utc> {
        (self.clock)()
    }
}

async fn status_page(State(pages): State<Pages>) -> Html<String> {
    pages.status.upkeep.size_requested.notify_one();
    let report = pages.status.report(pages.now());
    Html(render(&report, &pages.status.breaks()))
}

/// Serves the report of the last drill, as `etcdr drill --last --html FILE` writes it.
async fn drill_page(State(pages): State<Pages>) -> Response {
    let drills = pages.status.drills();
    match &drills.newest {
        Some(newest) => Html(render_drill(newest, &drills.history, pages.now())).into_response(),
        None => (StatusCode::NOT_FOUND, "no trusted drill report found\n").into_response(),
    }
}

async fn status_json(State(pages): State<Pages>) -> Response {
    let report = pages.status.report(pages.now()).report();
    match serde_json::to_string_pretty(&report) {
        Ok(json) => ([(header::CONTENT_TYPE, "application/json")], json).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn metrics_page(State(pages): State<Pages>) -> impl IntoResponse {
    let report = pages.status.report(pages.now());
    let memory = metrics::resident_memory();
    let text = pages.metrics.encode(&report, memory);
    ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], text)
}

/// Serves the liveness probe. It ignores etcd and the storage backend, because restarting the agent
/// would not fix them.
async fn livez(State(pages): State<Pages>) -> (StatusCode, String) {
    match pages.status.liveness_failure() {
        None => (StatusCode::OK, "alive\n".to_owned()),
        Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", escape(&reason))),
    }
}

/// Serves the readiness probe, which succeeds if a snapshot could be taken now.
async fn readyz(State(pages): State<Pages>) -> (StatusCode, String) {
    let report = pages.status.report(pages.now());
    if report.ready {
        return (StatusCode::OK, "ready\n".to_owned());
    }

    let lines = report.not_ready.iter().zip(&report.not_ready_codes).map(|(reason, code)| {
        if code == "member.own_down" {
            format!("{}. Run `{}` on the host\n", escape(reason), Subcommand::Recover.command())
        } else {
            format!("{}\n", escape(reason))
        }
    });
    (StatusCode::SERVICE_UNAVAILABLE, lines.collect())
}

/// Serves the readiness probe of the local etcd member, based on the last poll. It ignores the
/// storage backend, because a storage outage must not take etcd out of service.
async fn etcd_readyz(State(pages): State<Pages>) -> (StatusCode, &'static str) {
    if pages.status.is_local_member_serving() {
        (StatusCode::OK, "ready\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "the etcd member is unreachable or has no leader\n")
    }
}

const SECURITY_HEADERS: [(HeaderName, &str); 5] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'unsafe-inline'; base-uri 'none'; form-action 'none'; \
         frame-ancestors 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
    (HeaderName::from_static("cross-origin-resource-policy"), "same-origin"),
];

/// Rejects all methods except GET and HEAD, and adds headers that forbid the browser to load or run
/// anything else.
async fn enforce_read_only(request: Request, next: Next) -> Response {
    let is_read = [Method::GET, Method::HEAD].contains(request.method());
    let mut response = if is_read {
        next.run(request).await
    } else {
        let allow = [(header::ALLOW, "GET, HEAD")];
        (StatusCode::METHOD_NOT_ALLOWED, allow, "method not allowed: this endpoint is read-only\n")
            .into_response()
    };

    for (name, value) in SECURITY_HEADERS {
        response.headers_mut().insert(name, axum::http::HeaderValue::from_static(value));
    }
    response
}

// The HTTP server, which limits the number, size and duration of requests.

/// The maximum number of concurrent connections.
const MAX_CONNECTIONS: usize = 64;
/// The time that a client has to send its request headers.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum lifetime of a connection, which also limits clients that never read the response.
const MAX_CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// The maximum size of the request line and headers.
const MAX_HEADER_BYTES: usize = 16 << 10;
/// The delay after a failed `accept`, which usually means that file descriptors are exhausted.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);
/// The time that open connections have to finish during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Accepts connections until `shutdown` completes, then waits up to two seconds for them to finish.
async fn serve_router(
    listener: TcpListener,
    router: Router,
    shutdown: impl Future<Output = ()> + Send,
) {
    let slots = ConnectionSlots::new(MAX_CONNECTIONS);
    let (stop_sender, stop) = watch::channel(false);
    let accepting = accept_connections(&listener, &router, &slots, &stop);
    tokio::select! {
        () = shutdown => {}
        () = accepting => {}
    }

    drop(listener);
    stop_sender.send_replace(true);
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, slots.wait_until_empty(MAX_CONNECTIONS)).await;
}

async fn accept_connections(
    listener: &TcpListener,
    router: &Router,
    slots: &Arc<ConnectionSlots>,
    stop: &watch::Receiver<bool>,
) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                // If every connection is busy, further clients wait in the kernel's accept queue.
                let Some(slot) = slots.acquire().await else { return };
                let router = router.clone();
                let stop = stop.clone();
                tokio::spawn(async move {
                    let serving = handle_connection(stream, router, Arc::clone(&slot.client), stop);
                    tokio::select! {
                        _ = tokio::time::timeout(MAX_CONNECTION_LIFETIME, serving) => {}
                        () = slot.client.wait_for_eviction() => {}
                    }
                    drop(slot);
                });
            }
            Err(error) => {
                tracing::debug!("cannot accept an HTTP connection: {error}");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Serves one HTTP/1 connection, and shuts it down gracefully when `stop` becomes `true`.
async fn handle_connection(
    stream: TcpStream,
    router: Router,
    client: Arc<ClientConnectionState>,
    mut stop: watch::Receiver<bool>,
) {
    let mut builder = Builder::new(TokioExecutor::new()).http1_only();
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES);

    // A client counts as busy only once its headers are complete, not from its first byte.
    let router = router.layer(middleware::from_fn(move |request: Request, next: Next| {
        let client = Arc::clone(&client);
        async move {
            client.set_busy(true);
            let response = next.run(request).await;
            client.set_busy(false);
            response
        }
    }));

    let service = TowerToHyperService::new(router);
    let serving = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(serving);
    tokio::select! {
        // Errors such as a client disconnect need no handling.
        _ = serving.as_mut() => return,
        _ = stop.wait_for(|is_stopping| *is_stopping) => {}
    }

    serving.as_mut().graceful_shutdown();
    let _ = serving.await;
}

// Connection slots. When all slots are taken, the oldest idle connection is closed, so that idle
// clients cannot block a health probe.

/// A fixed-size pool of connection slots.
#[derive(Debug)]
struct ConnectionSlots {
    permits: Arc<Semaphore>,
    /// The connected clients, oldest first.
    clients: Mutex<VecDeque<Arc<ClientConnectionState>>>,
}

/// The state of one client connection.
#[derive(Debug)]
struct ClientConnectionState {
    /// Whether a request from this client is being handled.
    is_busy: AtomicBool,
    /// Notified when the connection must close to free its slot.
    eviction_signal: Notify,
}

impl ClientConnectionState {
    /// Marks the start (`true`) or the end (`false`) of handling a request.
    fn set_busy(&self, is_busy: bool) {
        self.is_busy.store(is_busy, Ordering::Relaxed);
    }

    /// Waits until this client is selected for eviction.
    async fn wait_for_eviction(&self) {
        self.eviction_signal.notified().await;
    }
}

/// An occupied connection slot, which is released on drop.
#[derive(Debug)]
struct ConnectionSlot {
    client: Arc<ClientConnectionState>,
    slots: Arc<ConnectionSlots>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.slots.lock_clients().retain(|client| !Arc::ptr_eq(client, &self.client));
    }
}

impl ConnectionSlots {
    fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self { permits: Arc::new(Semaphore::new(capacity)), clients: Mutex::default() })
    }

    /// Acquires a slot, evicting an idle client if none is free. Returns `None` if the semaphore is
    /// closed.
    async fn acquire(self: &Arc<Self>) -> Option<ConnectionSlot> {
        if self.permits.available_permits() == 0 {
            self.evict_oldest_idle_client();
        }

        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        let client = Arc::new(ClientConnectionState {
            is_busy: AtomicBool::new(false),
            eviction_signal: Notify::new(),
        });
        self.lock_clients().push_back(Arc::clone(&client));
        Some(ConnectionSlot { client, slots: Arc::clone(self), _permit: permit })
    }

    /// Waits until all `capacity` slots are free.
    async fn wait_until_empty(&self, capacity: usize) {
        let permit_count = u32::try_from(capacity).unwrap_or(u32::MAX);
        let _ = self.permits.acquire_many(permit_count).await;
    }

    fn evict_oldest_idle_client(&self) {
        let mut clients = self.lock_clients();
        let oldest_idle = clients.iter().position(|client| !client.is_busy.load(Ordering::Relaxed));
        if let Some(client) = oldest_idle.and_then(|index| clients.remove(index)) {
            client.eviction_signal.notify_one();
        }
    }

    fn lock_clients(&self) -> MutexGuard<'_, VecDeque<Arc<ClientConnectionState>>> {
        self.clients.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

// Protection against DNS rebinding. A malicious website can point its own host name at a loopback
// address, which would let its scripts read pages meant only for this host. Such requests still
// carry the website's name in the `Host` header.

/// The host names for which requests to a loopback address are accepted.
#[derive(Debug, Clone)]
struct HostAllowlist(Vec<String>);

impl HostAllowlist {
    /// Creates an allowlist of `extra_hosts`. `localhost` and IP addresses are always allowed.
    fn new(extra_hosts: &[String]) -> Self {
        Self(
            extra_hosts
                .iter()
                .map(|name| name.trim_end_matches('.').to_ascii_lowercase())
                .collect(),
        )
    }

    /// Returns `true` if the request has one allowed `Host` header. A request without the header is
    /// also allowed, because browsers always send it.
    fn allows_request(&self, headers: &HeaderMap) -> bool {
        let mut hosts = headers.get_all(header::HOST).iter();
        let (Some(first), None) = (hosts.next(), hosts.next()) else {
            return headers.get(header::HOST).is_none();
        };

        let authority = first.to_str().ok().and_then(|text| text.parse::<Authority>().ok());
        authority.is_some_and(|authority| self.allows_host(authority.host()))
    }

    fn allows_host(&self, host: &str) -> bool {
        let host = host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
        match host.parse::<IpAddr>() {
            // An IP address involves no DNS lookup, so it cannot be rebound.
            Ok(_) => true,
            Err(_) => host == "localhost" || host.ends_with(".localhost") || self.0.contains(&host),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn full_pool_evicts_only_the_oldest_idle_client() {
        let slots = ConnectionSlots::new(2);
        let first = slots.acquire().await.unwrap();
        let second = slots.acquire().await.unwrap();
        first.client.set_busy(true);
        let evicted = Arc::clone(&second.client);
        let idle_task = tokio::spawn(async move {
            second.client.wait_for_eviction().await;
            drop(second);
        });

        let third = tokio::time::timeout(Duration::from_secs(1), slots.acquire()).await;
        let third = third.expect("a slot at once").unwrap();
        idle_task.await.unwrap();
        assert!(!slots.lock_clients().iter().any(|client| Arc::ptr_eq(client, &evicted)));

        // When all clients are busy, a new client has to wait.
        third.client.set_busy(true);
        let fourth = tokio::time::timeout(Duration::from_secs(1), slots.acquire()).await;
        assert!(fourth.is_err());
        drop(first);
        slots.acquire().await.unwrap();
    }

    #[test]
    fn allowlist_rejects_unknown_host_names() {
        let allowlist = HostAllowlist::new(&["Backups.example.com".to_owned()]);
        let cases = [
            (Some("localhost:2383"), true),
            (Some("127.0.0.1:2383"), true),
            (Some("[::1]:2383"), true),
            (Some("LOCALHOST"), true),
            (Some("backups.example.com."), true),
            (Some("backups.example.com:443"), true),
            (None, true),
            (Some("evil.example"), false),
            (Some("localhost.evil.example"), false),
            (Some("127.0.0.1.evil.example:2383"), false),
            (Some(""), false),
            (Some("a b"), false),
        ];

        for (host, is_allowed) in cases {
            let mut headers = HeaderMap::new();
            if let Some(host) = host {
                headers.insert(header::HOST, host.parse().unwrap());
            }
            assert_eq!(allowlist.allows_request(&headers), is_allowed, "{host:?}");
        }

        let mut duplicate_headers = HeaderMap::new();
        duplicate_headers.append(header::HOST, "localhost".parse().unwrap());
        duplicate_headers.append(header::HOST, "evil.example".parse().unwrap());
        assert!(!allowlist.allows_request(&duplicate_headers));
    }
}
