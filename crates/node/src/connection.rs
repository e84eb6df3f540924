//! A gRPC connection to one etcd member, with authentication and timeouts for unary and streaming
//! calls.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use etcdr_schemas::pb::etcd as pb;
use etcdr_schemas::secrets::Secret;
use futures_util::Stream;
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::{PathAndQuery, Scheme};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Streaming};
use tonic_prost::ProstCodec;

use crate::call::{self, EtcdRpc};
use crate::call_context::RpcErrorContext;
use crate::dial::EndpointDialer;
use crate::error::Error;
use crate::login::{AuthToken, LastLogin};
use crate::options::{ConnectOptions, DialTarget};
use crate::tls;

/// The HTTP/2 flow-control window of a stream, which bounds memory use with a slow consumer. The
/// window must exceed the data sent in one round trip, or the sender waits for acknowledgments.
const HTTP2_STREAM_WINDOW_BYTES: u32 = 4 << 20;
const HTTP2_CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// The minimum time between keepalive pings. Pings detect a peer that has disappeared without
/// closing the connection, which a stream alone would never notice.
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_PING_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum time that a new connection waits for its first login.
const INITIAL_LOGIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A gRPC connection to an etcd member. Clones are cheap, and share the channel and the
/// authentication token.
#[derive(Clone)]
pub(crate) struct GrpcConnection {
    channel: Channel,
    shared: Arc<SharedConnectionState>,
}

struct SharedConnectionState {
    error_context: RpcErrorContext,
    auth: AuthState,
    command_timeout: Duration,
}

impl std::fmt::Debug for GrpcConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let endpoint = &self.shared.error_context.endpoint;
        f.debug_struct("Connection").field("endpoint", endpoint).finish_non_exhaustive()
    }
}

impl GrpcConnection {
    /// Connects to the endpoint, and logs in if the options specify a user.
    pub(crate) async fn open(options: &ConnectOptions) -> Result<Self, Error> {
        let target = DialTarget::parse(&options.endpoint, options.has_tls_files())?;
        let auth = AuthState::new(options)?;

        let tls =
            if target.is_tls() { Some(tls::load_client_config(options).await?) } else { None };
        let server_name = options.server_name.as_deref();
        let dialer =
            EndpointDialer::new(target.clone(), tls, server_name).ok_or_else(|| Error::Config {
                what: format!(
                    "{:?} is not a valid TLS server name for endpoint {}",
                    server_name.unwrap_or(target.host()),
                    target.display_endpoint
                ),
            })?;

        let error_context = RpcErrorContext {
            endpoint: target.display_endpoint.clone(),
            user: auth.credentials().map(|credentials| credentials.name.clone()),
            has_client_cert: options.cert.is_some(),
            dial_timeout: options.dial_timeout,
            last_tls_fault: dialer.last_fault(),
        };
        let ping_interval = options.keepalive_time.max(MIN_KEEPALIVE_INTERVAL);
        let channel = open_channel(&target, dialer, &error_context, ping_interval).await?;

        let shared =
            SharedConnectionState { error_context, auth, command_timeout: options.command_timeout };
        let connection = Self { channel, shared: Arc::new(shared) };
        connection.try_initial_login().await?;
        Ok(connection)
    }

    /// Returns the endpoint and user details for reporting errors.
    pub(crate) fn error_context(&self) -> &RpcErrorContext {
        &self.shared.error_context
    }

    /// Returns the timeout for calls that do not scan the database.
    pub(crate) fn command_timeout(&self) -> Duration {
        self.shared.command_timeout
    }

    /// Makes a unary call. If the token is stale, because it expired or etcd restarted, logs in
    /// again and retries once.
    pub(crate) async fn call_unary<Req, Resp>(
        &self,
        call: EtcdRpc,
        request: Req,
    ) -> Result<Resp, Error>
    where
        Req: Message + Clone + 'static,
        Resp: Message + Default + 'static,
    {
        match self.call_unary_with_token(call, request.clone(), self.shared.auth.token()).await {
            Err(error) if error.is_stale_auth_token() && self.log_in().await? => {
                self.call_unary_with_token(call, request, self.shared.auth.token()).await
            }
            other => other,
        }
    }

    async fn call_unary_with_token<Req, Resp>(
        &self,
        call: EtcdRpc,
        request: Req,
        token: Option<AuthToken>,
    ) -> Result<Resp, Error>
    where
        Req: Message + 'static,
        Resp: Message + Default + 'static,
    {
        let timeout = call.timeout(self.shared.command_timeout);
        let path = PathAndQuery::from_static(call.path);
        let exchange = async {
            let mut grpc = self.wait_for_ready_client(call).await?;
            let response =
                grpc.unary(request_with_token(request, token), path, ProstCodec::default()).await;
            response
                .map_err(|status| self.shared.error_context.grpc_status_error(call.name, &status))
        };

        let timed_out = |_| self.shared.error_context.timeout_error(call.name, timeout);
        Ok(tokio::time::timeout(timeout, exchange).await.map_err(timed_out)??.into_inner())
    }

    /// Makes a streaming call, sending each of `requests` as soon as it is available. The response
    /// must start within `timeout`.
    ///
    /// A stale token is not renewed here, because the requests have already been consumed. Wrap the
    /// call in [`GrpcConnection::with_fresh_token`] to retry it.
    pub(crate) async fn call_streaming<Req, Resp>(
        &self,
        call: EtcdRpc,
        requests: impl Stream<Item = Req> + Send + 'static,
        timeout: Duration,
    ) -> Result<Streaming<Resp>, Error>
    where
        Req: Message + 'static,
        Resp: Message + Default + 'static,
    {
        let mut requests = request_with_token(requests, self.shared.auth.token());
        if call.needs_leader {
            // etcd defines this metadata key as `rpctypes.MetadataRequireLeaderKey`.
            requests.metadata_mut().insert("hasleader", AuthToken::from_static("true"));
        }

        let path = PathAndQuery::from_static(call.path);
        let exchange = async {
            let mut grpc = self.wait_for_ready_client(call).await?;
            let response = grpc.streaming(requests, path, ProstCodec::default()).await;
            response
                .map_err(|status| self.shared.error_context.grpc_status_error(call.name, &status))
        };

        let timed_out = |_| self.shared.error_context.timeout_error(call.name, timeout);
        Ok(tokio::time::timeout(timeout, exchange).await.map_err(timed_out)??.into_inner())
    }

    /// Runs `attempt`. If etcd rejects the current token, logs in again and retries once.
    pub(crate) async fn with_fresh_token<T, F: Future<Output = Result<T, Error>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error> {
        match attempt().await {
            Err(error) if error.may_need_fresh_token() && self.log_in().await? => attempt().await,
            other => other,
        }
    }

    async fn wait_for_ready_client(&self, call: EtcdRpc) -> Result<Grpc<Channel>, Error> {
        let mut grpc =
            Grpc::new(self.channel.clone()).max_decoding_message_size(call.max_reply_bytes);
        let ready = grpc.ready().await;
        ready
            .map_err(|error| self.shared.error_context.connection_error(Some(call.name), &error))?;
        Ok(grpc)
    }

    /// Logs in on a new connection, and fails if the password is wrong.
    ///
    /// An unavailable member is not an error, because logging in requires quorum but taking a
    /// snapshot does not. A later call that needs a token logs in again, and reports any failure.
    async fn try_initial_login(&self) -> Result<(), Error> {
        let timeout = INITIAL_LOGIN_TIMEOUT.min(self.shared.command_timeout);
        match tokio::time::timeout(timeout, self.log_in()).await {
            Ok(Err(
                error @ (Error::Timeout { .. } | Error::Unavailable { .. } | Error::Rpc { .. }),
            )) => {
                let endpoint = &self.shared.error_context.endpoint;
                tracing::debug!(
                    endpoint,
                    %error,
                    "cannot log in to etcd yet; continuing without an authentication token"
                );
                Ok(())
            }
            Ok(logged_in) => logged_in.map(drop),
            Err(_) => Ok(()),
        }
    }

    /// Obtains and stores a new token. Returns `false` if no user is configured, in which case
    /// retrying a call cannot help.
    async fn log_in(&self) -> Result<bool, Error> {
        let Some(credentials) = self.shared.auth.credentials().cloned() else {
            return Ok(false);
        };

        let Credentials { name, password } = credentials;
        let last_login = &self.shared.auth.last_login;
        let request =
            pb::AuthenticateRequest { name: name.clone(), password: password.expose().to_owned() };
        let response: Result<pb::AuthenticateResponse, Error> =
            self.call_unary_with_token(call::AUTHENTICATE, request, None).await;

        let token = match response {
            Ok(reply) => {
                let token = self.parse_token(&reply.token)?;
                last_login.record(&name, token.clone());
                Some(token)
            }
            Err(error) if error.is_learner_refusal() => {
                Some(last_login.token_of(&name).ok_or(error)?)
            }
            Err(Error::Rpc { message, .. })
                if message.contains("authentication is not enabled") =>
            {
                let endpoint = &self.shared.error_context.endpoint;
                tracing::debug!(
                    endpoint,
                    "ignoring the user name because etcd authentication is disabled"
                );
                None
            }
            Err(error) => return Err(error),
        };

        self.shared.auth.store_token(token);
        Ok(true)
    }

    fn parse_token(&self, text: &str) -> Result<AuthToken, Error> {
        let mut token: AuthToken = text.parse().map_err(|_| {
            self.shared.error_context.invalid_reply_error(
                call::AUTHENTICATE.name,
                "the authentication token contains invalid characters",
            )
        })?;
        token.set_sensitive(true);
        Ok(token)
    }
}

fn request_with_token<Req>(message: Req, token: Option<AuthToken>) -> Request<Req> {
    let mut request = Request::new(message);
    if let Some(token) = token {
        // etcd defines this metadata key as `rpctypes.TokenFieldNameGRPC`.
        request.metadata_mut().insert("token", token);
    }
    request
}

async fn open_channel(
    target: &DialTarget,
    dialer: EndpointDialer,
    context: &RpcErrorContext,
    ping_interval: Duration,
) -> Result<Channel, Error> {
    // An `https` URI would make tonic set up TLS, which the dialer already does. Requests still
    // carry the real scheme, through `origin`.
    let mut uri_parts = target.uri.clone().into_parts();
    uri_parts.scheme = Some(Scheme::HTTP);
    let plaintext_uri = Uri::from_parts(uri_parts).unwrap_or_else(|_| target.uri.clone());

    let endpoint = Endpoint::from(plaintext_uri)
        .origin(target.uri.clone())
        .connect_timeout(context.dial_timeout)
        .initial_stream_window_size(HTTP2_STREAM_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_CONNECTION_WINDOW_BYTES)
        .http2_keep_alive_interval(ping_interval)
        .keep_alive_timeout(KEEPALIVE_PING_TIMEOUT);

    let connector = tower::service_fn(move |_| dialer.clone().dial());
    let channel = endpoint.connect_with_connector(connector).await;
    channel.map_err(|error| context.connection_error(None, &error))
}

// Credentials and authentication tokens.

/// The credentials of a connection and its most recent authentication token.
pub(crate) struct AuthState {
    credentials: Option<Credentials>,
    token: Mutex<Option<AuthToken>>,
    last_login: LastLogin,
}

/// An etcd user name and password.
#[derive(Clone)]
pub(crate) struct Credentials {
    pub(crate) name: String,
    pub(crate) password: Secret,
}

impl AuthState {
    /// Reads the credentials from `user` and `password`, or from `name:password` in `user`, as
    /// etcdctl does. A `token` takes precedence over both.
    pub(crate) fn new(options: &ConnectOptions) -> Result<Self, Error> {
        let last_login = options.last_login.clone();
        if let Some(text) = &options.token {
            let mut token: AuthToken = text.expose().parse().map_err(|_| Error::Config {
                what: "cannot use the authentication token: it contains a control character".into(),
            })?;
            token.set_sensitive(true);
            return Ok(Self { credentials: None, token: Mutex::new(Some(token)), last_login });
        }

        let credentials = match (options.user.as_deref(), options.password.as_ref()) {
            (None | Some(""), _) => None,
            (Some(name), Some(password)) => Some((name, password.expose())),
            (Some(user_and_password), None) => {
                Some(user_and_password.split_once(':').ok_or_else(|| Error::Config {
                    what: "a user name was specified without a password".into(),
                })?)
            }
        };
        let credentials = credentials.map(|(name, password)| Credentials {
            name: name.to_owned(),
            password: password.into(),
        });
        Ok(Self { credentials, token: Mutex::new(None), last_login })
    }

    pub(crate) const fn credentials(&self) -> Option<&Credentials> {
        self.credentials.as_ref()
    }

    pub(crate) fn token(&self) -> Option<AuthToken> {
        self.token.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn store_token(&self, token: Option<AuthToken>) {
        *self.token.lock().unwrap_or_else(PoisonError::into_inner) = token;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_parsed_like_etcdctl() {
        let parse_credentials = |user: Option<&str>, password: Option<&str>| {
            let mut options = ConnectOptions::new("h:1");
            options.user = user.map(str::to_owned);
            options.password = password.map(Secret::from);
            let auth = AuthState::new(&options)?;
            Ok::<_, Error>(
                auth.credentials().map(|login| (login.name.clone(), login.password.clone())),
            )
        };
        let pair = |name: &str, password: &str| Some((name.to_owned(), Secret::from(password)));

        assert_eq!(parse_credentials(None, None).unwrap(), None);
        assert_eq!(parse_credentials(Some("root:a:b"), None).unwrap(), pair("root", "a:b"));
        assert_eq!(parse_credentials(Some("root:x"), Some("y")).unwrap(), pair("root:x", "y"));
        assert!(matches!(parse_credentials(Some("root"), None), Err(Error::Config { .. })));
    }
}
