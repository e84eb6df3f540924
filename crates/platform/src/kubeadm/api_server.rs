//! A minimal HTTP client for this host's Kubernetes API server.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use etcdr_repository::BoxError;
use etcdr_setup::support::go_yaml;
use reqwest::header::CONTENT_TYPE;
use reqwest::{Certificate, Client, Identity, Method, StatusCode, Url};
use serde_json::Value;

use crate::kubeadm::host::Host;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum size of a certificate, key or kubeconfig file.
const MAX_CREDENTIAL_FILE_BYTES: u64 = 1 << 20;
const MAX_RESPONSE_BYTES: usize = 32 << 20;

/// A client for this host's API server that tries each available client certificate in turn.
pub(crate) struct ApiServerClient {
    url: String,
    /// One HTTP client per client certificate, in order of preference.
    http_clients: Vec<Client>,
}

impl ApiServerClient {
    /// Creates a client from the certificates on this host.
    ///
    /// `admin.conf` is preferred. The certificate that the API server uses for kubelets is the last
    /// resort, because newer Kubernetes versions give it few permissions.
    pub(crate) fn new(host: &Host, kubernetes_dir: &Path) -> Result<Self, BoxError> {
        let kubeconfigs = ["admin.conf", "super-admin.conf"].map(|name| kubernetes_dir.join(name));
        let from_kubeconfigs = kubeconfigs.iter().filter_map(|path| kubeconfig_identity(path));
        let identities = from_kubeconfigs.chain(kubelet_client_identity(host));

        let client = Self::with_identities(host, identities)?;
        if client.http_clients.is_empty() {
            return Err(format!("{} has no client certificate", kubeconfigs[0].display()).into());
        }
        Ok(client)
    }

    /// Creates a client that has only the certificate which the API server uses for kubelets.
    pub(super) fn as_kubelet_client(host: &Host) -> Result<Self, BoxError> {
        Self::with_identities(host, kubelet_client_identity(host))
    }

    fn with_identities(
        host: &Host,
        identities: impl IntoIterator<Item = Vec<u8>>,
    ) -> Result<Self, BoxError> {
        let (url, ca_file) = host.api_url().ok_or("its manifest has no --client-ca-file")?;
        let ca_certificates = Certificate::from_pem_bundle(&read_credential_file(&ca_file)?)?;

        let mut clients = Vec::new();
        for pem in identities {
            let Ok(identity) = Identity::from_pem(&pem) else { continue };
            let builder = Client::builder().no_proxy().timeout(REQUEST_TIMEOUT);
            let builder = builder.identity(identity).tls_certs_only(ca_certificates.clone());
            clients.push(builder.build()?);
        }
        Ok(Self { url, http_clients: clients })
    }

    /// Returns a client for the API server on the same port of the host of `url`.
    pub(crate) fn on_host_of(&self, url: &str) -> Option<Self> {
        let mut own = Url::parse(&self.url).ok()?;
        own.set_host(Url::parse(url).ok()?.host_str()).ok()?;
        let url = own.as_str().trim_end_matches('/').to_owned();
        Some(Self { url, http_clients: self.http_clients.clone() })
    }

    /// Returns the reason why the API server is not ready, or `None` if it is.
    pub(crate) async fn readiness_problem(&self) -> Option<String> {
        match self.get("/readyz").await {
            Ok(_) => None,
            Err(error) => Some(error.to_string()),
        }
    }

    /// Sends a GET request and returns the response body.
    pub(crate) async fn get(&self, path: &str) -> Result<Vec<u8>, BoxError> {
        self.send(Method::GET, path, None).await
    }

    /// Applies a JSON merge patch to an object.
    pub(crate) async fn patch(&self, path: &str, patch: &Value) -> Result<(), BoxError> {
        self.send(Method::PATCH, path, Some(patch)).await?;
        Ok(())
    }

    /// Sends a request. If the API server rejects a client certificate, retries with the next one.
    pub(super) async fn send(
        &self,
        method: Method,
        path: &str,
        object: Option<&Value>,
    ) -> Result<Vec<u8>, BoxError> {
        let mut last_error = BoxError::from("no client certificate");
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };

        for client in &self.http_clients {
            let mut request = client.request(method.clone(), format!("{}{path}", self.url));
            if let Some(object) = object {
                request = request.header(CONTENT_TYPE, content_type).body(object.to_string());
            }

            let mut response = request.send().await.map_err(|error| root_cause(&error))?;
            let status = response.status();
            last_error = format!("{method} {path} returned {status}").into();
            if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
                continue;
            }
            if !status.is_success() {
                break;
            }

            let mut body = Vec::new();
            while let Some(chunk) = response.chunk().await? {
                body.extend_from_slice(&chunk);
                if body.len() > MAX_RESPONSE_BYTES {
                    return Err(format!("the response to {method} {path} is too long").into());
                }
            }
            return Ok(body);
        }
        Err(last_error)
    }
}

/// Returns the message of the innermost error in the source chain.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

/// Reads a certificate, a key or a kubeconfig. An oversized file is truncated, and then fails to
/// parse.
fn read_credential_file(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_CREDENTIAL_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the certificate and key of a kubeconfig's current user, as PEM.
fn kubeconfig_identity(path: &Path) -> Option<Vec<u8>> {
    let text = String::from_utf8(read_credential_file(path).ok()?).ok()?;
    let config: Value = go_yaml::parse(&text)?;

    let context = find_entry(&config["contexts"], &config["current-context"])?;
    let user = &find_entry(&config["users"], &context["context"]["user"])?["user"];

    let certificate = read_user_credential(path, user, "client-certificate")?;
    let key = read_user_credential(path, user, "client-key")?;
    Some([certificate, key].join(&b'\n'))
}

/// Returns the entry with this `name` in a list of a kubeconfig, or else the first entry.
fn find_entry<'a>(list: &'a Value, name: &Value) -> Option<&'a Value> {
    let entries = list.as_array()?;
    entries.iter().find(|entry| entry["name"] == *name).or(entries.first())
}

/// Reads a credential that a `kubeconfig` embeds, or else the file that it names.
fn read_user_credential(kubeconfig: &Path, user: &Value, field: &str) -> Option<Vec<u8>> {
    if let Some(encoded) = user[format!("{field}-data")].as_str() {
        return STANDARD.decode(encoded).ok();
    }
    read_credential_file(&kubeconfig.with_file_name(user[field].as_str()?)).ok()
}

/// Returns the client certificate and key that the API server uses for kubelets, as PEM.
fn kubelet_client_identity(host: &Host) -> Option<Vec<u8>> {
    let pod = host.api_server.as_ref()?;
    let certificate =
        read_credential_file(&pod.host_path_from_flag("kubelet-client-certificate")?).ok()?;
    let key = read_credential_file(&pod.host_path_from_flag("kubelet-client-key")?).ok()?;
    Some([certificate, key].join(&b'\n'))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn read_file_stops_at_size_limit() {
        assert_eq!(
            read_credential_file(Path::new("/dev/zero")).unwrap().len() as u64,
            MAX_CREDENTIAL_FILE_BYTES
        );
    }

    #[test]
    fn kubeconfig_identity_uses_current_context() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("admin.conf");
        fs::write(root.path().join("b.key"), "file").unwrap();
        let config = "contexts: [{name: a, context: {user: a}}, {name: b, context: {user: b}}]
users:
- {name: a, user: {client-certificate-data: YQ==, client-key-data: a2V5}}
- {name: b, user: {client-certificate-data: Yg==, client-key: b.key}}
";
        for (context, expected) in [("a", "a\nkey"), ("b", "b\nfile")] {
            fs::write(&path, format!("{config}current-context: {context}")).unwrap();
            assert_eq!(kubeconfig_identity(&path).unwrap(), expected.as_bytes());
        }

        fs::write(&path, "users: 7").unwrap();
        assert_eq!(kubeconfig_identity(&path), None);
    }
}
