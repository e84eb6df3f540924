//! Sends single HTTP/1.1 requests to an etcd member, using the client's TLS files.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Empty, Limited};
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Request, StatusCode};
use rustls::ClientConfig;

use crate::dial::EndpointDialer;
use crate::error::Error;
use crate::options::{ConnectOptions, DialTarget};
use crate::tls;

/// The maximum size of a response body. etcd's metrics take about 0.1 MB, but grow with the labels
/// for each watcher or peer.
const MAX_BODY_BYTES: usize = 8 << 20;

/// An HTTP response whose body has been read completely.
pub(crate) struct BufferedHttpResponse {
    /// The endpoint as shown in error messages.
    pub(crate) endpoint: String,
    pub(crate) status: StatusCode,
    pub(crate) body: Bytes,
}

/// Returns the body of the response to `GET /version`, which is JSON with the member's version and
/// the cluster version.
///
/// # Errors
/// See [`read_v2_root`].
pub async fn read_versions(options: &ConnectOptions) -> Result<Bytes, Error> {
    const PATH: &str = "/version";
    Ok(get(options, &options.endpoint, PATH, PATH).await?.body)
}

/// Returns the body of the response to `GET /v2/keys/`, whatever its status: the top level of the
/// v2 store as JSON, a v2 error as JSON, or plain text if the member does not serve the v2 API.
///
/// # Errors
/// Returns an error if the connection fails, [`Error::Timeout`] if the request times out, and
/// [`Error::InvalidReply`] if the body exceeds 8 MiB.
pub async fn read_v2_root(options: &ConnectOptions) -> Result<Bytes, Error> {
    const PATH: &str = "/v2/keys/";
    Ok(get(options, &options.endpoint, PATH, PATH).await?.body)
}

/// Sends a GET request, limited by the command timeout. `call` names the request in errors.
pub(crate) async fn get(
    options: &ConnectOptions,
    endpoint: &str,
    path: &str,
    call: &'static str,
) -> Result<BufferedHttpResponse, Error> {
    let target = DialTarget::parse(endpoint, options.has_tls_files())?;
    let tls = if target.is_tls() {
        let mut config = ClientConfig::clone(tls::load_client_config(options).await?.as_ref());
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        Some(config.into())
    } else {
        None
    };

    let server_name = options.server_name.as_deref().filter(|_| endpoint == options.endpoint);
    let endpoint = target.display_endpoint.clone();
    let dialer =
        EndpointDialer::new(target.clone(), tls, server_name).ok_or_else(|| Error::Config {
            what: format!("the host name for endpoint {endpoint} is not a valid TLS server name"),
        })?;

    let timeout = options.command_timeout;
    let response =
        tokio::time::timeout(timeout, send_get_request(dialer, &target, path, call)).await;
    response.map_err(|_| Error::Timeout { endpoint, call, after: timeout })?
}

async fn send_get_request(
    dialer: EndpointDialer,
    target: &DialTarget,
    path: &str,
    call: &'static str,
) -> Result<BufferedHttpResponse, Error> {
    let endpoint = target.display_endpoint.clone();
    let last_fault = dialer.last_fault();
    let connection_error = |reason: String| match last_fault.take() {
        Some((fault, detail)) => Error::Tls { endpoint: endpoint.clone(), fault, detail },
        None => Error::Lost { endpoint: endpoint.clone(), call, reason },
    };
    let invalid_reply =
        |what: String| Error::InvalidReply { endpoint: endpoint.clone(), call, what };

    let stream = dialer.dial().await.map_err(|error| connection_error(error.to_string()))?;
    let (mut sender, connection) =
        http1::handshake(stream).await.map_err(|error| connection_error(error.to_string()))?;
    let request = Request::get(path)
        .header(HOST, target.uri.authority().map_or("localhost", |host| host.as_str()))
        .body(Empty::<Bytes>::new())
        .map_err(|error| Error::Config { what: format!("invalid URL path {path:?}: {error}") })?;

    let exchange = async {
        let response = sender
            .send_request(request)
            .await
            .map_err(|error| connection_error(error.to_string()))?;
        let status = response.status();
        let body = Limited::new(response.into_body(), MAX_BODY_BYTES).collect().await;
        let body = body.map_err(|error| invalid_reply(error.to_string()))?.to_bytes();
        Ok(BufferedHttpResponse { endpoint: endpoint.clone(), status, body })
    };

    // The connection makes progress only while it is polled. It is closed when this function
    // returns.
    let drive_connection = async {
        let _ = connection.await;
        std::future::pending::<()>().await;
    };
    tokio::select! {
        response = exchange => response,
        () = drive_connection => Err(connection_error("the connection was closed".to_owned())),
    }
}
