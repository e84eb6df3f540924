//! Tests the client against misbehaving servers: truncated, stalled, endless and oversized streams,
//! and invalid certificates. The servers are mocks, so these tests do not need etcd.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use etcdr_node::{Client, ConnectOptions, Error, TlsFault};
use etcdr_schemas::Diagnose;
use etcdr_schemas::pb::etcd::{SnapshotRequest, SnapshotResponse};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::service::TowerToHyperService;
use rcgen::{CertificateParams, KeyPair, date_time_ymd};
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tonic::server::{Grpc, ServerStreamingService};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

const STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// The stall timeout of the tests in which no stall is expected.
const LONG_TIMEOUT: Duration = Duration::from_secs(90);

type MessageStream = BoxStream<'static, Result<SnapshotResponse, Status>>;
/// A function that produces the messages for one Snapshot RPC.
type Script = Arc<dyn Fn() -> MessageStream + Send + Sync>;

struct ScriptedService(Script);

impl ServerStreamingService<SnapshotRequest> for ScriptedService {
    type Response = SnapshotResponse;
    type ResponseStream = MessageStream;
    type Future = BoxFuture<'static, Result<Response<MessageStream>, Status>>;

    fn call(&mut self, _: Request<SnapshotRequest>) -> Self::Future {
        let messages = (self.0)();
        async move { Ok(Response::new(messages)) }.boxed()
    }
}

/// Responds to every request on a connection with `script`, until `close` is notified.
async fn serve<S>(stream: S, script: Script, close: Arc<Notify>)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let service = tower::service_fn(move |request| {
        let script = ScriptedService(Arc::clone(&script));
        async move {
            let codec = ProstCodec::<SnapshotResponse, SnapshotRequest>::default();
            let response = Grpc::new(codec).server_streaming(script, request).await;
            Ok::<_, !>(response)
        }
    });

    let server = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new()).http2_only();
    let serving = server
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(service))
        .into_owned();
    tokio::select! {
        _ = serving => {}
        () = close.notified() => {}
    }
}

/// Starts a plaintext mock server, and returns the options for connecting to it.
async fn start_server(
    script: impl Fn() -> MessageStream + Send + Sync + 'static,
) -> ConnectOptions {
    start_closable_server(script, Arc::default()).await
}

async fn start_closable_server(
    script: impl Fn() -> MessageStream + Send + Sync + 'static,
    close: Arc<Notify>,
) -> ConnectOptions {
    let (listener, address) = bind_loopback().await;
    let script: Script = Arc::new(script);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, Arc::clone(&script), Arc::clone(&close)));
        }
    });
    ConnectOptions::new(format!("http://{address}"))
}

async fn bind_loopback() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("a port");
    (listener, address)
}

fn message(remaining_bytes: u64, len: usize) -> Result<SnapshotResponse, Status> {
    Ok(SnapshotResponse { remaining_bytes, blob: vec![7; len].into(), version: String::new() })
}

const DB_BYTES: u64 = 1 << 20;

/// Returns the messages of a valid snapshot stream of `DB_BYTES`, split into 32 KiB blobs as etcd
/// does.
fn valid_messages() -> Vec<Result<SnapshotResponse, Status>> {
    let blobs = (1..=DB_BYTES >> 15).map(|n| message(DB_BYTES - (n << 15), 1 << 15));
    blobs.chain([message(0, 32)]).collect()
}

async fn read_snapshot(options: &ConnectOptions) -> Result<Vec<Bytes>, Error> {
    read_with_timeout(options, LONG_TIMEOUT).await
}

async fn read_with_timeout(options: &ConnectOptions, stall: Duration) -> Result<Vec<Bytes>, Error> {
    let client = Client::connect(options).await?;
    let stream = client.snapshot(stall).await?;
    let chunks: Vec<Result<Bytes, Error>> = stream.collect().await;
    chunks.into_iter().collect()
}

#[tokio::test]
async fn valid_stream_is_received_in_full() {
    let options = start_server(|| stream::iter(valid_messages()).boxed()).await;
    let chunks = read_snapshot(&options).await.unwrap();
    assert_eq!(chunks.iter().map(|chunk| chunk.len() as u64).sum::<u64>(), DB_BYTES + 32);
}

#[tokio::test]
async fn stream_that_ends_early_is_reported_as_truncated() {
    for message_count in [1, 7, 31, 32] {
        let script = move || stream::iter(valid_messages().into_iter().take(message_count)).boxed();
        let error = read_snapshot(&start_server(script).await).await.unwrap_err();
        let Error::SnapshotTruncated { got, expected, cause: None, .. } = error else {
            panic!("{message_count}: {error}")
        };
        assert_eq!((got, expected), ((message_count as u64) << 15, DB_BYTES + 32));
    }

    let empty_server = start_server(|| stream::empty().boxed()).await;
    let error = read_snapshot(&empty_server).await.unwrap_err();
    assert!(matches!(error, Error::SnapshotTruncated { got: 0, .. }), "{error}");
}

#[tokio::test]
async fn broken_connection_is_reported_as_truncation_with_a_cause() {
    let script =
        || stream::iter(valid_messages().into_iter().take(9)).chain(stream::pending()).boxed();
    let close = Arc::new(Notify::new());
    let options = start_closable_server(script, Arc::clone(&close)).await;
    let client = Client::connect(&options).await.unwrap();
    let mut blobs = client.snapshot(LONG_TIMEOUT).await.unwrap();
    for _ in 0..9 {
        blobs.next().await.unwrap().unwrap();
    }

    close.notify_one();
    let error = blobs.next().await.unwrap().unwrap_err();
    let Error::SnapshotTruncated { got, cause: Some(_), .. } = &error else { panic!("{error}") };
    assert_eq!(*got, 9 << 15);
    assert!(!error.is_permanent());
}

#[tokio::test]
async fn silent_streams_and_empty_blobs_are_reported_as_stalls() {
    let silent =
        || stream::iter(valid_messages().into_iter().take(3)).chain(stream::pending()).boxed();
    // The server shares its thread with the client, so an early flood would delay the valid blobs.
    let valid_blobs_read = Arc::new(Notify::new());
    let start_flood = Arc::clone(&valid_blobs_read);
    let empty = move || {
        let empty = stream::repeat_with(|| message(DB_BYTES - (3 << 15), 0));
        let flood = Arc::clone(&start_flood).notified_owned().map(move |()| empty).flatten_stream();
        stream::iter(valid_messages().into_iter().take(3)).chain(flood).boxed()
    };
    let never_responds = || stream::pending().boxed();

    let error = read_with_timeout(&start_server(silent).await, STALL_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, Error::SnapshotStalled { got: 98304, .. }), "{error}");

    let client = Client::connect(&start_server(empty).await).await.unwrap();
    let mut blobs = client.snapshot(STALL_TIMEOUT).await.unwrap();
    for _ in 0..3 {
        blobs.next().await.unwrap().unwrap();
    }
    valid_blobs_read.notify_one();
    let error = blobs.next().await.unwrap().unwrap_err();
    assert!(matches!(error, Error::SnapshotStalled { got: 98304, .. }), "{error}");

    let error =
        read_with_timeout(&start_server(never_responds).await, STALL_TIMEOUT).await.unwrap_err();
    assert!(matches!(error, Error::SnapshotStalled { got: 0, .. }), "{error}");
}

#[tokio::test]
async fn oversized_blob_is_rejected_before_it_is_read() {
    let options = start_server(|| stream::iter([message(0, 64 << 20)]).boxed()).await;
    let error = read_snapshot(&options).await.unwrap_err();
    assert!(error.to_string().contains("too large"), "{error}");
}

#[tokio::test]
async fn idle_consumer_applies_backpressure_to_the_server() {
    let sent = Arc::new(AtomicU64::new(0));
    let counter = Arc::clone(&sent);
    let script = move || {
        let counter = Arc::clone(&counter);
        let total = 1u64 << 30;
        let blobs = (1..=total >> 15).map(move |n| {
            counter.fetch_add(1 << 15, Ordering::Relaxed);
            message(total - (n << 15), 1 << 15)
        });
        stream::iter(blobs).boxed()
    };

    let options = start_server(script).await;
    let stream = Client::connect(&options).await.unwrap().snapshot(LONG_TIMEOUT).await.unwrap();
    tokio::time::sleep(Duration::from_secs(2)).await;
    let sent = sent.load(Ordering::Relaxed);
    assert!(sent < 16 << 20, "{sent} bytes went out with nobody reading");
    drop(stream);
}

#[tokio::test]
async fn unresponsive_server_times_out() {
    let (listener, address) = bind_loopback().await;
    tokio::spawn(async move {
        let mut connections = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.push(stream);
        }
    });

    let mut options = ConnectOptions::new(address.to_string());
    options.command_timeout = STALL_TIMEOUT;
    options.dial_timeout = STALL_TIMEOUT;
    let error = Client::connect(&options).await.unwrap().status().await.unwrap_err();
    assert!(matches!(error, Error::Timeout { call: "Status", .. }), "{error}");

    options.endpoint = format!("https://{address}");
    let error = Client::connect(&options).await.unwrap_err();
    assert!(matches!(error, Error::Timeout { call: "connect", .. }), "{error}");
}

/// Starts a mock server with a self-signed certificate, and returns options that trust the
/// certificate.
async fn start_tls_server(
    dir: &TempDir,
    customize: impl FnOnce(&mut CertificateParams),
) -> ConnectOptions {
    let key = KeyPair::generate().expect("a key");
    let mut params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).expect("a name");
    customize(&mut params);
    let cert = params.self_signed(&key).expect("a certificate");
    let path: PathBuf = dir.path().join("cert.pem");
    std::fs::write(&path, cert.pem()).expect("a file");

    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("a TLS configuration")
        .with_no_client_auth()
        .with_single_cert(
            vec![cert.der().clone()],
            PrivateKeyDer::try_from(key.serialize_der()).expect("a key"),
        )
        .expect("a TLS configuration");
    config.alpn_protocols = vec![b"h2".to_vec()];

    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let (listener, address) = bind_loopback().await;
    tokio::spawn(async move {
        let script: Script = Arc::new(|| stream::iter(valid_messages()).boxed());
        while let Ok((stream, _)) = listener.accept().await {
            if let Ok(stream) = acceptor.accept(stream).await {
                tokio::spawn(serve(stream, Arc::clone(&script), Arc::default()));
            }
        }
    });

    let mut options = ConnectOptions::new(format!("https://{address}"));
    options.cacert = Some(path);
    options
}

#[tokio::test]
async fn invalid_server_certificates_are_rejected() {
    type Customize = fn(&mut CertificateParams);
    let cases: [(Customize, TlsFault); 3] = [
        (|params| params.not_after = date_time_ymd(2021, 1, 1), TlsFault::ServerExpired),
        (|params| params.not_before = date_time_ymd(4000, 1, 1), TlsFault::ServerNotYetValid),
        (|params| params.subject_alt_names.clear(), TlsFault::NameMismatch),
    ];
    for (customize, expected_fault) in cases {
        let dir = TempDir::new().unwrap();
        match read_snapshot(&start_tls_server(&dir, customize).await).await.unwrap_err() {
            Error::Tls { fault, .. } => assert_eq!(fault, expected_fault),
            other => panic!("{expected_fault:?}: {other}"),
        }
    }

    let dir = TempDir::new().unwrap();
    let options = start_tls_server(&dir, |_| {}).await;
    assert!(read_snapshot(&options).await.is_ok());
}

#[tokio::test]
async fn invalid_or_missing_ca_file_is_reported() {
    let dir = TempDir::new().unwrap();
    let valid_options = start_tls_server(&dir, |_| {}).await;
    let path = dir.path().join("bad.pem");
    for (text, expected_text) in [
        ("not pem", "not a PEM file"),
        ("-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n", "cannot be used"),
        ("-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n", "cannot be used"),
    ] {
        std::fs::write(&path, text).unwrap();
        let options = ConnectOptions { cacert: Some(path.clone()), ..valid_options.clone() };
        let error = Client::connect(&options).await.unwrap_err();
        assert!(error.to_string().contains(expected_text), "{text:?}: {error}");
    }

    let options = ConnectOptions { cacert: Some(dir.path().join("absent.pem")), ..valid_options };
    let error = Client::connect(&options).await.unwrap_err();
    assert!(error.to_string().contains("absent.pem"), "{error}");
}
