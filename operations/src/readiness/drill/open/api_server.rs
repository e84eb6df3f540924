//! A real kube-apiserver on the copy, on loopback, for one user with a token.

use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_node::{OwnProgram, Surroundings, free_urls};
use etcdr_restore_engine::outfile::write_new;
use etcdr_schemas::{Notice, NoticeKind};
use reqwest::{Method, StatusCode};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::copy::{READER, REFUSAL, Store};
use super::{Error, POLL};
use crate::readiness::drill::request::Caller;
use crate::snapshots::get::EncryptionConfig;

/// How long it may take to answer as it should.
const PATIENCE: Duration = Duration::from_secs(120);
/// How long one request may take.
const REQUEST: Duration = Duration::from_secs(10);
/// What the API server makes for itself in `--cert-dir`, with the authority behind it.
const CERTIFICATE: &str = "apiserver.crt";

/// Flags that are the same each time; paths are those in the sandbox.
const FLAGS: [&str; 15] = [
    "--bind-address=127.0.0.1",
    "--advertise-address=127.0.0.1",
    "--cert-dir=.",
    "--anonymous-auth=false",
    "--token-auth-file=tokens.csv",
    "--authorization-mode=RBAC",
    // It needs some key, and that of its certificate is there before this one is read.
    "--service-account-key-file=apiserver.key",
    "--service-account-signing-key-file=apiserver.key",
    "--service-account-issuer=https://etcdr.invalid",
    "--service-cluster-ip-range=10.96.0.0/12",
    "--egress-selector-config-file=egress.json",
    // Each of these three would change the copy.
    "--endpoint-reconciler-type=none",
    "--etcd-compaction-interval=0",
    "--enable-priority-and-fairness=false",
    // Or `kubectl diff` would refuse what the cluster had.
    "--allow-privileged=true",
];

/// The API server that is wanted.
pub struct ApiServerRequest {
    /// The program, by an absolute path.
    pub program: PathBuf,
    /// Further flags, which win over ours.
    pub flags: Vec<String>,
    /// What it can decrypt with these flags.
    pub encryption: EncryptionConfig,
    /// The reader's token: random text.
    pub token: String,
}

/// It ends when this is dropped.
pub(super) struct ApiServer {
    program: OwnProgram,
    url: String,
    token: String,
    dir: PathBuf,
}

impl ApiServer {
    pub(super) fn start(
        request: &ApiServerRequest,
        endpoint: &str,
        prefix: &str,
        dir: &Path,
        caller: &Caller,
    ) -> Result<Self, Error> {
        let token = request.token.clone();
        write_new(
            &dir.join("tokens.csv"),
            format!("{token},{READER},{READER}\n").as_bytes(),
            0o600,
        )?;
        write_new(&dir.join("egress.json"), no_egress(dir).as_bytes(), 0o600)?;
        let url = free_urls(1)?.concat().replace("http:", "https:");
        let mut flags = FLAGS.map(str::to_owned).to_vec();
        flags.extend([
            format!("--secure-port={}", url.rsplit(':').next().unwrap_or_default()),
            format!("--etcd-servers={endpoint}"),
            format!("--etcd-prefix={}", prefix.trim_end_matches('/')),
        ]);
        flags.extend(request.flags.iter().cloned());
        let (dir, starter) = (dir.to_owned(), caller.starter.clone());
        let place = Surroundings { dir: Some(dir.clone()), starter, ..Surroundings::default() };
        Ok(Self { program: OwnProgram::start(&request.program, &flags, &place)?, url, token, dir })
    }

    /// Waits until the reader can read, and until a write of it was refused. Gives a warning where
    /// dry runs cannot be allowed.
    pub(super) async fn let_reader_in(
        &mut self,
        store: &Store<'_>,
    ) -> Result<Option<Notice>, Error> {
        // Informers never finish where Secrets cannot be decrypted; all else can be read then.
        self.until(Method::GET, "/readyz?exclude=informer-sync", |code, _| code.is_success())
            .await?;
        let policy =
            format!("/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/{READER}");
        let knows = |code: StatusCode, _: &str| code.is_success() || code == StatusCode::NOT_FOUND;
        if !self.until(Method::GET, &policy, knows).await?.is_success() {
            return Ok(Some(
                NoticeKind::OpenDiffUnsupported
                    .with("`kubectl diff` requires kube-apiserver 1.30 or later"),
            ));
        }
        store.put_role(true).await?;
        // A patch that changes nothing, should it come before the policy.
        self.until(Method::PATCH, "/api/v1/namespaces/default", |_, said| said.contains(REFUSAL))
            .await?;
        Ok(None)
    }

    /// Gives the path of the file.
    pub(super) fn write_kubeconfig(&self) -> Result<String, Error> {
        let cluster = json!({"server": self.url, "certificate-authority": CERTIFICATE});
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": READER, "cluster": cluster}],
            "users": [{"name": READER, "user": {"token": self.token}}],
            "contexts": [{"name": READER, "context": {"cluster": READER, "user": READER}}],
            "current-context": READER,
        });
        let path = self.dir.join("kubeconfig");
        write_new(&path, config.to_string().as_bytes(), 0o600)?;
        Ok(path.display().to_string())
    }

    /// Fails when it ends within that time.
    pub(super) async fn runs_for(&mut self, time: Duration) -> Result<(), Error> {
        let Ok(status) = timeout(time, self.program.ended()).await else { return Ok(()) };
        // Its last words may still be in the pipe.
        sleep(POLL).await;
        Err(self.failure(&format!("exited ({})", status?)))
    }

    async fn until(
        &mut self,
        method: Method,
        path: &str,
        suits: impl Fn(StatusCode, &str) -> bool,
    ) -> Result<StatusCode, Error> {
        let began = Instant::now();
        loop {
            let answer = match self.ask(method.clone(), path).await {
                Ok((code, said)) if suits(code, &said) => return Ok(code),
                Ok((code, _)) => code.to_string(),
                Err(error) => error.to_string(),
            };
            if began.elapsed() > PATIENCE {
                return Err(self.failure(&format!("is not ready ({method} {path}: {answer})")));
            }
            self.runs_for(POLL).await?;
        }
    }

    async fn ask(&self, method: Method, path: &str) -> reqwest::Result<(StatusCode, String)> {
        let pem = tokio::fs::read(self.dir.join(CERTIFICATE)).await.unwrap_or_default();
        let client = reqwest::Client::builder().no_proxy().timeout(REQUEST);
        let client = client.tls_certs_only(reqwest::Certificate::from_pem_bundle(&pem)?).build()?;
        let mut request = client.request(method.clone(), format!("{}{path}", self.url));
        if method == Method::PATCH {
            request = request.header("content-type", "application/merge-patch+json").body("{}");
        }
        let answer = request.bearer_auth(&self.token).send().await?;
        Ok((answer.status(), answer.text().await?))
    }

    fn failure(&self, what: &str) -> Error {
        let log = self.program.last_lines();
        let last = log.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("(no output)");
        let next = "Use a kube-apiserver binary that matches the cluster's version. Pass any extra \
                    kube-apiserver flags after `--`.";
        Error::unfit(format!("the API server {what}; last log line: {last}"), next)
    }
}

/// The copy has the addresses of real nodes and pods. Every connection to them goes to a socket
/// that is not there.
fn no_egress(dir: &Path) -> String {
    let transport = json!({"uds": {"udsName": dir.join("no-egress").display().to_string()}});
    let connection = json!({"proxyProtocol": "HTTPConnect", "transport": transport});
    let selections =
        ["cluster", "controlplane"].map(|name| json!({"name": name, "connection": connection}));
    let config = json!({
        "apiVersion": "apiserver.k8s.io/v1beta1",
        "kind": "EgressSelectorConfiguration",
        "egressSelections": selections,
    });
    config.to_string()
}
