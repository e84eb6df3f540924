//! Tests the admin API over real sockets, with a fake main loop that responds to commands.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use etcdr_agent::admin::{
    self, Admin, AnyFailure, Client, Credentials, Error, Listener, Refresh, RepositoryAccess,
};
use etcdr_agent::command::Command;
use etcdr_schemas::config::AdminConfig;
use etcdr_schemas::report::Level;
use etcdr_schemas::{Diagnose as _, ExitCode, NoticeKind, Progress, SnapshotId};
use futures_util::future::BoxFuture;
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc, oneshot};
use tokio::time::timeout;

use crate::samples::{healthy_agent, manifest, minutes_ago, noon, snapshot_id};

struct FakeRepository;

impl RepositoryAccess for FakeRepository {
    fn list(&self) -> BoxFuture<'_, Result<Vec<SnapshotId>, AnyFailure>> {
        Box::pin(async { Ok((1..=1500).map(|minute| snapshot_id(minutes_ago(minute))).collect()) })
    }

    fn plan_prune(&self) -> BoxFuture<'_, Result<String, AnyFailure>> {
        Box::pin(async { Ok("{\"schema\":\"etcdr/prune-plan/v1\"}".to_owned()) })
    }
}

/// Responds to commands in place of the agent's main loop. A save waits for `save_gate`.
async fn run_fake_main_loop(mut commands: mpsc::Receiver<Command>, save_gate: Arc<Mutex<()>>) {
    while let Some(command) = commands.recv().await {
        match command {
            Command::Save { progress, reply } => {
                progress.begin("saving", Some(100));
                progress.advance(40);
                drop(timeout(Duration::from_secs(90), save_gate.lock()).await);
                progress.advance(60);
                progress.end();
                let warning = NoticeKind::EtcdAlarm.with("look at this");
                let saved = (vec![manifest(minutes_ago(0), &[])], vec![warning]);
                let _ = reply.send(Ok(saved));
            }
            Command::Verify { level, reply, .. } => {
                let findings = vec![format!("level {level}")];
                let _ = reply.send(Ok(findings));
            }
            Command::Pause { schedule, pause, all, reply } => {
                let name = schedule.unwrap_or_else(|| "every".to_owned());
                let _ = reply.send(Ok(vec![format!("{name} {pause} {all}")]));
            }
            // Simulate an error in the main loop.
            Command::Defragment { reply, .. } => {
                let _ = reply.send(Err(etcdr_backup::Error::NoEndpoint.into()));
            }
            Command::Reload => {}
        }
    }
}

pub struct TestServer {
    pub address: String,
    save_gate: Arc<Mutex<()>>,
    stop: Option<oneshot::Sender<()>>,
    task: tokio::task::JoinHandle<Result<(), Error>>,
}

impl TestServer {
    pub async fn stop(mut self) {
        self.stop.take().unwrap().send(()).unwrap();
        let result = timeout(Duration::from_secs(90), self.task).await;
        result.expect("it ends").unwrap().unwrap();
    }
}

pub fn start_server(config: &AdminConfig) -> TestServer {
    let listener = Listener::bind(config).unwrap().expect("it is turned on");
    let address = listener.address().to_owned();
    let (commands, command_receiver) = mpsc::channel(4);
    let save_gate = Arc::default();
    tokio::spawn(run_fake_main_loop(command_receiver, Arc::clone(&save_gate)));

    let admin = Admin {
        commands,
        status: Arc::new(healthy_agent()),
        clock: Arc::new(noon),
        repository: Arc::new(FakeRepository),
        signs: true,
    };

    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(admin::serve(listener, admin, async {
        let _ = stopped.await;
    }));
    TestServer { address, save_gate, stop: Some(stop), task }
}

pub fn socket_config(path: &Path) -> AdminConfig {
    AdminConfig { listen: format!("unix://{}", path.display()), ..AdminConfig::default() }
}

/// A progress sink that records every call, and releases its guard when the work has advanced.
struct RecordedProgress(
    std::sync::Mutex<Vec<String>>,
    std::sync::Mutex<Option<OwnedMutexGuard<()>>>,
);

impl Progress for RecordedProgress {
    fn begin(&self, stage: &'static str, total: Option<u64>) {
        self.0.lock().unwrap().push(format!("{stage} {total:?}"));
    }
    fn advance(&self, bytes: u64) {
        self.0.lock().unwrap().push(bytes.to_string());
        if bytes > 0 {
            self.1.lock().unwrap().take();
        }
    }
    fn end(&self) {
        self.0.lock().unwrap().push("end".into());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_rpc_works_over_an_owner_only_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("run/agent.sock");
    let server = start_server(&socket_config(&path));
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let entries: Vec<_> = path.parent().unwrap().read_dir().unwrap().collect();
    assert_eq!(entries.len(), 1, "{entries:?}");

    let client = Client::connect(&server.address, &Credentials::default()).await.unwrap();
    let status = client.status(Refresh::Nothing).await.unwrap();
    assert!(status.ready && status.newest.id == Some(snapshot_id(minutes_ago(12))));

    let guard = Arc::clone(&server.save_gate).lock_owned().await;
    let progress = RecordedProgress(Vec::new().into(), Some(guard).into());
    let saved = client.save(&progress).await.unwrap();
    assert_eq!(saved.snapshots[0].0.id, snapshot_id(minutes_ago(0)));
    assert!(saved.snapshots[0].1);
    assert_eq!(saved.notices, [NoticeKind::EtcdAlarm.with("look at this")]);
    assert_eq!(progress.0.lock().unwrap()[..2], ["saving Some(100)", "40"]);

    let (ids, total) = client.list(0).await.unwrap();
    assert_eq!((ids.len(), total), (1000, 1500));
    assert_eq!(client.list(3).await.unwrap().0.len(), 3);
    assert_eq!(client.verify(&ids[0], Level::Content).await.unwrap(), ["level content"]);
    assert_eq!(client.pause(Some("hourly".into()), false).await.unwrap(), ["hourly true false"]);
    assert_eq!(client.resume(None, true).await.unwrap(), ["every false true"]);
    assert!(client.plan_prune().await.unwrap().contains("prune-plan"));

    let error = client.defragment(false).await.unwrap_err();
    assert_eq!(error.exit_code(), ExitCode::Usage);
    assert!(
        matches!(error, Error::Refused { .. })
            && error.diagnosis().next.to_string().contains("--endpoints"),
        "{error}"
    );

    server.stop().await;
    assert!(!path.exists(), "the socket goes with the agent");
    let error =
        Client::connect(&socket_config(&path).listen, &Credentials::default()).await.unwrap_err();
    assert!(
        matches!(error, Error::NotRunning { .. })
            && error.diagnosis().next.to_string().contains("--config"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stale_socket_is_replaced_and_a_live_one_is_not() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.sock");
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let server = start_server(&socket_config(&path));
    assert!(matches!(Listener::bind(&socket_config(&path)), Err(Error::InUse { .. })));
    let client = Client::connect(&server.address, &Credentials::default()).await;
    client.expect("the first one still answers").status(Refresh::Nothing).await.unwrap();
    server.stop().await;

    std::fs::write(&path, "somebody's file").unwrap();
    assert!(matches!(Listener::bind(&socket_config(&path)), Err(Error::File { .. })));
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "somebody's file");
}

#[tokio::test]
async fn tcp_without_certificates_is_refused() {
    let config = AdminConfig { listen: "127.0.0.1:0".into(), ..AdminConfig::default() };
    assert!(matches!(Listener::bind(&config), Err(Error::Address { .. })));

    let disabled = AdminConfig { listen: String::new(), ..AdminConfig::default() };
    assert!(Listener::bind(&disabled).unwrap().is_none());

    let error = Client::connect("http://127.0.0.1:1", &Credentials::default()).await.unwrap_err();
    assert_eq!(error.exit_code(), ExitCode::Usage);
}

/// Creates a CA called `name` and a certificate signed by it, and writes their PEM files to `dir`.
pub fn issue_credentials(dir: &Path, name: &str) -> Credentials {
    let ca_key = rcgen::KeyPair::generate().unwrap();
    let mut ca = rcgen::CertificateParams::default();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    ca.distinguished_name.push(rcgen::DnType::CommonName, name);
    let ca_cert = ca.self_signed(&ca_key).unwrap();
    let issuer = rcgen::Issuer::new(ca, ca_key);

    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    let cert = params.signed_by(&key, &issuer).unwrap();

    let file = |kind: &str, pem: String| {
        let path = dir.join(format!("{name}-{kind}.pem"));
        std::fs::write(&path, pem).unwrap();
        Some(path)
    };
    Credentials {
        cacert: file("ca", ca_cert.pem()),
        cert: file("cert", cert.pem()),
        key: file("key", key.serialize_pem()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_requires_a_client_certificate_from_the_configured_ca() {
    let dir = tempfile::tempdir().unwrap();
    let good = issue_credentials(dir.path(), "good");
    let other = issue_credentials(dir.path(), "other");
    let path_string =
        |path: &Option<std::path::PathBuf>| path.as_ref().map(|path| path.display().to_string());
    let config = AdminConfig {
        listen: "127.0.0.1:0".into(),
        cacert: path_string(&good.cacert),
        cert: path_string(&good.cert),
        key: path_string(&good.key),
    };

    let server = start_server(&config);
    let address = format!("https://{}", server.address);
    let client = Client::connect(&address, &good).await.unwrap();
    assert!(client.status(Refresh::Nothing).await.unwrap().ready);

    // This client trusts the agent, but the agent does not trust the client.
    let untrusted_client = Credentials { cacert: good.cacert.clone(), ..other.clone() };
    // This client expects a server certificate from a different CA.
    let wrong_server_ca = Credentials { cacert: other.cacert.clone(), ..good.clone() };
    for credentials in [untrusted_client, wrong_server_ca] {
        let result = match Client::connect(&address, &credentials).await {
            Ok(client) => client.status(Refresh::Nothing).await.map(drop),
            Err(error) => Err(error),
        };
        let error = result.expect_err("it must be refused");
        assert!(matches!(error, Error::Unreachable { .. } | Error::Lost { .. }), "{error:?}");
    }

    // Connect without a client certificate. This needs a plain tonic client, because etcdr's client
    // refuses to try.
    let pem = std::fs::read(good.cacert.as_ref().unwrap()).unwrap();
    let tls = tonic::transport::ClientTlsConfig::new()
        .ca_certificate(tonic::transport::Certificate::from_pem(pem));
    let endpoint =
        tonic::transport::Endpoint::from_shared(address).unwrap().tls_config(tls).unwrap();
    let response = match endpoint.connect().await {
        Ok(channel) => {
            let mut health = tonic_health::pb::health_client::HealthClient::new(channel);
            let request = tonic_health::pb::HealthCheckRequest { service: String::new() };
            health.check(request).await.map(drop).map_err(|status| status.to_string())
        }
        Err(error) => Err(error.to_string()),
    };
    assert!(response.is_err(), "a caller without a certificate was answered");
    server.stop().await;
}
