//! Runs kube-apiserver on the temporary etcd. It listens on loopback and admits one read-only user,
//! who authenticates with a token.

use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_node::{HelperProcess, SpawnOptions, free_urls};
use etcdr_platform::egress::blocked_egress_config;
use etcdr_restore_engine::outfile::write_new;
use etcdr_schemas::{Notice, NoticeKind};
use etcdr_setup::support::at_rest::EncryptionConfig;
use reqwest::{Method, StatusCode};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use super::isolation::{READ_ONLY_USER, SandboxKubernetesData, WRITE_REJECTED_MESSAGE};
use super::{Error, PROCESS_POLL_INTERVAL};
use crate::drill::request::Caller;

/// The timeout for each readiness condition of the API server.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for a single HTTP request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The file in `--cert-dir` to which the API server writes its self-signed certificate and CA.
const CERTIFICATE_FILE: &str = "apiserver.crt";

/// The flags that every run uses. Paths are relative to the sandbox.
const FIXED_FLAGS: [&str; 15] = [
    "--bind-address=127.0.0.1",
    "--advertise-address=127.0.0.1",
    "--cert-dir=.",
    "--anonymous-auth=false",
    "--token-auth-file=tokens.csv",
    "--authorization-mode=RBAC",
    // Any key will do. The API server generates its TLS key before it reads these flags' files.
    "--service-account-key-file=apiserver.key",
    "--service-account-signing-key-file=apiserver.key",
    "--service-account-issuer=https://etcdr.invalid",
    "--service-cluster-ip-range=10.96.0.0/12",
    "--egress-selector-config-file=egress.json",
    // Without these three flags, the API server would modify the copy.
    "--endpoint-reconciler-type=none",
    "--etcd-compaction-interval=0",
    "--enable-priority-and-fairness=false",
    // Without this flag, `kubectl diff` would reject the cluster's privileged workloads.
    "--allow-privileged=true",
];

/// The options for starting kube-apiserver.
pub struct ApiServerRequest {
    /// The absolute path of the kube-apiserver binary.
    pub program: PathBuf,
    /// Additional flags, which override the ones that etcdr sets.
    pub flags: Vec<String>,
    /// The encryption-at-rest configuration that `flags` gives to the API server.
    pub encryption: EncryptionConfig,
    /// The random bearer token of the read-only user.
    pub token: String,
}

/// A kube-apiserver process, which is stopped on drop.
pub(super) struct ApiServer {
    process: HelperProcess,
    url: String,
    bearer_token: String,
    dir: PathBuf,
}

impl ApiServer {
    /// Starts the API server in `dir`, backed by the keys under `prefix` in the etcd at `endpoint`.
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
            format!("{token},{READ_ONLY_USER},{READ_ONLY_USER}\n").as_bytes(),
            0o600,
        )?;
        let egress = blocked_egress_config(&dir.join("no-egress"));
        write_new(&dir.join("egress.json"), egress.as_bytes(), 0o600)?;

        let url = free_urls(1)?.concat().replace("http:", "https:");
        let mut flags = FIXED_FLAGS.map(str::to_owned).to_vec();
        flags.extend([
            format!("--secure-port={}", url.rsplit(':').next().unwrap_or_default()),
            format!("--etcd-servers={endpoint}"),
            format!("--etcd-prefix={}", prefix.trim_end_matches('/')),
        ]);
        flags.extend(request.flags.iter().cloned());

        let dir = dir.to_owned();
        let starter = caller.starter.clone();
        let surroundings =
            SpawnOptions { dir: Some(dir.clone()), starter, ..SpawnOptions::default() };
        let program = HelperProcess::start(&request.program, &flags, &surroundings)?;
        Ok(Self { process: program, url, bearer_token: token, dir })
    }

    /// Waits until the read-only user can read, enables dry runs, and confirms that real writes are
    /// rejected.
    ///
    /// Returns a warning if the API server is too old to allow dry runs safely.
    pub(super) async fn grant_read_access(
        &mut self,
        store: &SandboxKubernetesData<'_>,
    ) -> Result<Option<Notice>, Error> {
        // Informers never sync if Secrets cannot be decrypted, but everything else is still
        // readable.
        self.poll_until(Method::GET, "/readyz?exclude=informer-sync", |code, _| code.is_success())
            .await?;

        let policy_path = format!(
            "/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicies/{READ_ONLY_USER}"
        );
        let is_conclusive =
            |code: StatusCode, _: &str| code.is_success() || code == StatusCode::NOT_FOUND;
        if !self.poll_until(Method::GET, &policy_path, is_conclusive).await?.is_success() {
            return Ok(Some(
                NoticeKind::OpenDiffUnsupported
                    .with("`kubectl diff` requires kube-apiserver 1.30 or later"),
            ));
        }

        store.put_read_only_role(true).await?;
        // The patch is empty, so it is harmless if it arrives before the policy takes effect.
        self.poll_until(Method::PATCH, "/api/v1/namespaces/default", |_, body| {
            body.contains(WRITE_REJECTED_MESSAGE)
        })
        .await?;
        Ok(None)
    }

    /// Writes a kubeconfig for the read-only user, and returns its path.
    pub(super) fn write_kubeconfig(&self) -> Result<String, Error> {
        let cluster = json!({"server": self.url, "certificate-authority": CERTIFICATE_FILE});
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": READ_ONLY_USER, "cluster": cluster}],
            "users": [{"name": READ_ONLY_USER, "user": {"token": self.bearer_token}}],
            "contexts": [{
                "name": READ_ONLY_USER,
                "context": {"cluster": READ_ONLY_USER, "user": READ_ONLY_USER},
            }],
            "current-context": READ_ONLY_USER,
        });

        let path = self.dir.join("kubeconfig");
        write_new(&path, config.to_string().as_bytes(), 0o600)?;
        Ok(path.display().to_string())
    }

    /// Waits for `duration`, and fails if the API server exits in the meantime.
    pub(super) async fn expect_alive_for(&mut self, duration: Duration) -> Result<(), Error> {
        let Ok(status) = timeout(duration, self.process.wait_for_exit()).await else {
            return Ok(());
        };
        // Give the last log lines time to arrive through the pipe.
        sleep(PROCESS_POLL_INTERVAL).await;
        Err(self.error_with_log(&format!("exited ({})", status?)))
    }

    /// Repeats a request until `is_accepted` returns `true` for the response, and returns its
    /// status code.
    async fn poll_until(
        &mut self,
        method: Method,
        path: &str,
        is_accepted: impl Fn(StatusCode, &str) -> bool,
    ) -> Result<StatusCode, Error> {
        let started_at = Instant::now();
        loop {
            let last_result = match self.send_request(method.clone(), path).await {
                Ok((code, body)) if is_accepted(code, &body) => return Ok(code),
                Ok((code, _)) => code.to_string(),
                Err(error) => error.to_string(),
            };
            if started_at.elapsed() > READY_TIMEOUT {
                return Err(
                    self.error_with_log(&format!("is not ready ({method} {path}: {last_result})"))
                );
            }
            self.expect_alive_for(PROCESS_POLL_INTERVAL).await?;
        }
    }

    async fn send_request(
        &self,
        method: Method,
        path: &str,
    ) -> reqwest::Result<(StatusCode, String)> {
        let pem = tokio::fs::read(self.dir.join(CERTIFICATE_FILE)).await.unwrap_or_default();
        let client = reqwest::Client::builder().no_proxy().timeout(REQUEST_TIMEOUT);
        let client = client.tls_certs_only(reqwest::Certificate::from_pem_bundle(&pem)?).build()?;

        let mut request = client.request(method.clone(), format!("{}{path}", self.url));
        if method == Method::PATCH {
            request = request.header("content-type", "application/merge-patch+json").body("{}");
        }
        let response = request.bearer_auth(&self.bearer_token).send().await?;
        Ok((response.status(), response.text().await?))
    }

    /// Creates an error that includes the API server's last log line.
    fn error_with_log(&self, problem: &str) -> Error {
        let log = self.process.last_lines();
        let last_line = log.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("(no output)");
        let advice = "Use a kube-apiserver binary that matches the cluster's version. Pass \
                    any extra kube-apiserver flags after `--`.";
        Error::unfit(format!("the API server {problem}; last log line: {last_line}"), advice)
    }
}
