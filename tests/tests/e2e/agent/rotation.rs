//! Every long-lived task of an agent follows every change of credentials, certificates and
//! addresses, without a signal or a restart. Each change makes the previous value unusable.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use etcdr_agent::admin::{Client, Credentials};
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings, free_port};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::memory_bucket::{self, MemoryBucket};
use etcdr_tests::proxy::{Fault, Proxy};
use etcdr_tests::s3::tls_acceptor;
use etcdr_tests::versions;
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio_rustls::TlsAcceptor;

use super::silent_failures::{HEARTBEATS, metric};
use crate::stream::durable_revision;

const WRITE_INTERVAL: Duration = Duration::from_millis(700);
const FORBIDDEN: &[u8] =
    b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";

type Change = (&'static str, fn(&mut Site));

const CHANGES: [Change; 8] = [
    ("the start", |_| ()),
    ("a new access key", |site| {
        site.access_key = "second";
        site.apply_bucket_access();
    }),
    ("a new bucket address", |site| {
        site.bucket_port = free_port();
        site.apply_bucket_access();
    }),
    ("a new bucket CA", |site| {
        site.bucket_certs = Certs::new();
        site.apply_bucket_access();
    }),
    ("a new etcd password", |site| {
        site.cluster.ctl_with_stdin(&["user", "passwd", "root", "--interactive=false"], b"new\n");
        site.cluster.login("root:new");
        fs::write(site.backup.path("password"), "new").unwrap();
    }),
    ("a new etcd CA and certificates", |site| {
        site.cluster.kill_member(0);
        let certs = Certs::new();
        for file in fs::read_dir(certs.dir()).unwrap().flatten() {
            fs::copy(file.path(), site.etcd_certs.dir().join(file.file_name())).unwrap();
        }
        site.cluster.start_member(0);
    }),
    ("a new etcd address", |site| {
        site.etcd_route.cut();
        site.agent.config["etcd"]["endpoint"] = site.cluster.endpoint().into();
        site.agent.write_config();
    }),
    ("another credentials file", |site| {
        site.access_key = "third";
        let file = json!(site.backup.path("other.env"));
        site.agent.config["repository"]["credentials_file"] = file.clone();
        site.agent.config["repositories"][0]["credentials_file"] = file;
        site.apply_bucket_access();
        site.agent.write_config();
    }),
];

/// A task, and a number that grows only while the task works.
type Task = (&'static str, fn(&Site) -> f64);

const TASKS: [Task; 11] = [
    ("snapshots", |site| site.metric("etcdr_snapshots_total{schedule=\"often\",outcome=\"ok\"}")),
    ("heartbeat", |site| site.metric(HEARTBEATS)),
    ("archive", |site| durable_revision(&site.agent).unwrap_or(0) as f64),
    ("merges", |site| site.count_objects("etcd/", "/deltas/packs/")),
    ("snapshot copies", |site| site.metric("etcdr_copied_snapshots_total{repository=\"second\"}")),
    ("archive copies", |site| site.count_objects("second/", "/deltas/")),
    ("pruning", |site| site.metric("etcdr_prunes_total{outcome=\"ok\"}")),
    ("member monitor", |site| {
        site.agent.status()["members"][0]["revision"].as_f64().unwrap_or(0.0)
    }),
    ("repository monitor", |site| {
        site.agent.status()["stored"]["snapshots"].as_f64().unwrap_or(0.0)
    }),
    ("upkeep monitor", |site| site.metric("etcdr_upkeep_timestamp_seconds{task=\"prune\"}")),
    ("admin API", |site| site.count_snapshots_through_agent().unwrap_or(0) as f64),
];

#[test]
#[ignore = "extended: slow"]
fn every_task_follows_every_change() {
    let mut site = Site::start();
    for (change, apply) in CHANGES {
        apply(&mut site);
        // The first step of a task may have started before the change.
        for _ in 0..2 {
            let before = TASKS.map(|(_, progress)| progress(&site));
            for ((task, progress), before) in TASKS.into_iter().zip(before) {
                let has_advanced = || {
                    progress(&site) > before || {
                        site.cluster.put("/a", change);
                        std::thread::sleep(WRITE_INTERVAL);
                        false
                    }
                };
                wait_until(&format!("{task} after {change}"), has_advanced, || site.agent.log());
            }
        }

        let status = site.backup.run(&["stream", "status", "--output=json"]).json();
        assert_eq!(status["parts"].as_array().unwrap().len(), 1, "a gap after {change}: {status}");
        println!("all tasks work after {change}");
    }
}

/// An agent that reaches etcd and two repositories through TLS and with credentials.
struct Site {
    agent: Agent,
    cluster: Cluster,
    etcd_certs: Certs,
    etcd_route: Proxy,
    bucket: MemoryBucket,
    bucket_certs: Certs,
    bucket_port: u16,
    access_key: &'static str,
    gateway: Option<Runtime>,
    backup: BackupFixture,
}

impl Site {
    fn start() -> Self {
        let (mut backup, certs) = (BackupFixture::without_repository(), Certs::new());
        let (dir, settings) = (backup.dir().join("live"), ClusterSettings::mutual_tls(&certs));
        let mut cluster = Cluster::with_settings(versions::newest(), 1, &dir, settings);
        cluster.ctl(&["user", "add", "root:old"]);
        cluster.ctl(&["user", "grant-role", "root", "root"]);
        cluster.ctl(&["auth", "enable"]);
        cluster.login("root:old");
        fs::write(backup.path("password"), "old").unwrap();
        let etcd_route =
            Proxy::start(cluster.endpoint().trim_start_matches("https://"), Fault::None);

        let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@every 4s");
        let repository = |prefix: &str| {
            json!({
                "url": format!("{}/{prefix}", memory_bucket::URL),
                "cacert": backup.path("bucket-ca.pem"),
                "credentials_file": backup.path("store.env"),
            })
        };
        let config = &mut agent.config;
        config["etcd"] = json!({
            "endpoint": format!("https://{}", etcd_route.address), "cacert": certs.ca,
            "cert": certs.client.cert, "key": certs.client.key,
            "user": "root", "password_file": backup.path("password"),
        });
        config["repository"] = repository("etcd");
        config["repository"]["retry_for"] = "3s".into();
        config["repositories"] = json!([repository("second")]);
        config["repositories"][0]["name"] = "second".into();
        config["stream"] = json!({"enabled": true, "interval": "1s", "pack": "3s"});
        config["watch"] =
            json!({"heartbeat_url": format!("http://127.0.0.1:{}/livez", agent.port)});
        config["retention"] = json!({"keep_last": 1000});
        config["prune"] = json!({"cron": "@every 4s"});
        config["capture"]["nice"] = 0.into();
        agent.write_config();

        // Each opening of a repository would otherwise parse all of the system's CAs.
        backup.set_env("SSL_CERT_FILE", &certs.wrong_ca.display().to_string());
        backup.unset_env("ETCDR_REPOSITORY");
        backup.set_env("AWS_EC2_METADATA_DISABLED", "true");
        backup.set_env("ETCDR_CONFIG", &agent.config_file().display().to_string());
        let mut site = Self {
            agent,
            cluster,
            etcd_certs: certs,
            etcd_route,
            bucket: MemoryBucket::start(),
            bucket_certs: Certs::new(),
            bucket_port: free_port(),
            access_key: "first",
            gateway: None,
            backup,
        };
        site.apply_bucket_access();
        for name in ["primary", "second"] {
            let recipient = site.backup.recipient();
            site.backup.run(&["init", "--repository", name, "--recipient", &recipient]).assert_ok();
        }
        site.agent.start(&site.backup);
        site.agent.wait_until_listening();
        site
    }

    /// Restarts the bucket's gateway with the current values, and writes them to the agent's files.
    fn apply_bucket_access(&mut self) {
        self.gateway = None;
        let Self { bucket_port, access_key, .. } = *self;
        let mut variables: BTreeMap<_, _> = self.bucket.env().into_iter().collect();
        let upstream = variables["AWS_ENDPOINT_URL"].replace("http://", "");
        let tls = tls_acceptor(&self.bucket_certs.server);
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind(("127.0.0.1", bucket_port))).unwrap();
        runtime.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, tls.clone(), upstream.clone(), access_key));
            }
        });
        self.gateway = Some(runtime);

        fs::copy(&self.bucket_certs.ca, self.backup.path("bucket-ca.pem")).unwrap();
        variables.insert("AWS_ENDPOINT_URL", format!("https://127.0.0.1:{bucket_port}"));
        variables.insert("AWS_ACCESS_KEY_ID", access_key.to_owned());
        let lines: Vec<_> =
            variables.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
        let staged = self.backup.path("staged.env");
        fs::write(&staged, lines.concat()).unwrap();
        let file = self.agent.config["repository"]["credentials_file"].as_str().unwrap();
        fs::rename(staged, file).unwrap();
    }

    fn metric(&self, series: &str) -> f64 {
        metric(&self.agent, series)
    }

    fn count_objects(&self, prefix: &str, part: &str) -> f64 {
        let keys = self.bucket.contents().keys_containing(part).into_iter();
        keys.filter(|key| key.starts_with(prefix)).count() as f64
    }

    fn count_snapshots_through_agent(&self) -> Option<u64> {
        let address = self.agent.config["agent"]["admin"]["listen"].as_str()?;
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let client = Client::connect(address, &Credentials::default()).await.ok()?;
            Some(client.list(1).await.ok()?.1)
        })
    }
}

/// Passes a TLS connection on to the bucket, until a request has another access key.
async fn forward(
    client: TcpStream,
    tls: TlsAcceptor,
    upstream: String,
    access_key: &str,
) -> std::io::Result<()> {
    client.set_nodelay(true)?;
    let mut client = tls.accept(client).await?;
    let mut bucket = TcpStream::connect(upstream).await?;
    bucket.set_nodelay(true)?;

    let (mut request, mut response) = (vec![0; 1 << 16], vec![0; 1 << 16]);
    loop {
        tokio::select! {
            length = client.read(&mut request) => {
                let bytes = &request[..length?];
                let text = String::from_utf8_lossy(bytes);
                let credential = text.split_once("Credential=");
                if credential.is_some_and(|(_, key)| !key.starts_with(access_key)) {
                    break client.write_all(FORBIDDEN).await?;
                } else if bytes.is_empty() {
                    break;
                }
                bucket.write_all(bytes).await?;
            }
            length = bucket.read(&mut response) => match length? {
                0 => break,
                length => client.write_all(&response[..length]).await?,
            },
        }
        client.flush().await?;
    }
    client.shutdown().await
}
