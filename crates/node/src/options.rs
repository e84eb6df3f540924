//! Options for connecting to etcd, and parsing of endpoints.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use etcdr_schemas::secrets::{Secret, hide};
use tonic::codegen::http::Uri;

use crate::error::Error;
use crate::login::LastLogin;

/// Options for connecting to etcd, named after the corresponding etcdctl flags.
///
/// Certificates are read for each new connection, so a long-running caller that reconnects for
/// every task picks up rotated files.
#[derive(Clone)]
pub struct ConnectOptions {
    /// A single endpoint in etcd's syntax: `127.0.0.1:2379`, `http://…`, `https://…`, `unix://…` or
    /// `unixs://…`. An endpoint without a scheme uses TLS if `cacert`, `cert` or `key` is set.
    pub endpoint: String,
    /// The PEM CA bundle for verifying the server's certificate, or `None` to use the system's CAs.
    pub cacert: Option<PathBuf>,
    /// The PEM client certificate to present to the server.
    pub cert: Option<PathBuf>,
    /// The PEM private key for `cert`.
    pub key: Option<PathBuf>,
    /// The name of an etcd user, or `name:password`.
    pub user: Option<String>,
    /// The password for `user`.
    pub password: Option<Secret>,
    /// An authentication token, such as a JWT. It replaces `user` and `password`, and is never
    /// renewed.
    pub token: Option<Secret>,
    /// The last token that a connection with these options, or a copy of them, has obtained.
    pub last_login: LastLogin,
    /// The name to verify the server's certificate against, or `None` to use the endpoint's host.
    pub server_name: Option<String>,
    /// The timeout for connecting, including the TLS handshake.
    pub dial_timeout: Duration,
    /// The timeout for a request. Requests that scan the entire database (HashKV, defragmentation
    /// and compaction) get 30 times as long.
    pub command_timeout: Duration,
    /// The time between keepalive pings while requests are active, at least 1 second. etcd closes
    /// the connection if pings are more frequent than its `--grpc-keepalive-min-time` allows.
    pub keepalive_time: Duration,
}

impl ConnectOptions {
    /// The default dial timeout. It exceeds etcdctl's 2 seconds to allow for a busy host, a slow
    /// name server and the TLS handshake.
    pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
    /// The default command timeout, which is long enough for a leader election to finish.
    pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
    /// The default keepalive interval, which is twice the minimum that etcd allows by default.
    pub(crate) const KEEPALIVE_TIME: Duration = Duration::from_secs(10);

    /// Creates options with the default timeouts, no TLS files and no user.
    #[must_use]
    pub fn new(endpoint: impl Into<String>) -> Self {
        Self {
            endpoint: endpoint.into(),
            cacert: None,
            cert: None,
            key: None,
            user: None,
            password: None,
            token: None,
            last_login: LastLogin::default(),
            server_name: None,
            dial_timeout: Self::DIAL_TIMEOUT,
            command_timeout: Self::COMMAND_TIMEOUT,
            keepalive_time: Self::KEEPALIVE_TIME,
        }
    }

    /// Validates the endpoint's syntax without connecting.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if the endpoint is invalid.
    pub fn check(&self) -> Result<(), Error> {
        DialTarget::parse(&self.endpoint, self.has_tls_files()).map(drop)
    }

    /// Returns a copy of these options with a different endpoint, such as another cluster member.
    #[must_use]
    pub fn with_endpoint(&self, endpoint: impl Into<String>) -> Self {
        Self { endpoint: endpoint.into(), ..self.clone() }
    }

    pub(crate) const fn has_tls_files(&self) -> bool {
        self.cacert.is_some() || self.cert.is_some() || self.key.is_some()
    }
}

/// Omits secrets, including a password that is part of `user`.
impl fmt::Debug for ConnectOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectOptions")
            .field("endpoint", &self.endpoint)
            .field("cacert", &self.cacert)
            .field("cert", &self.cert)
            .field("key", &self.key)
            .field("user", &self.user.as_deref().and_then(|user| user.split(':').next()))
            .field("dial_timeout", &self.dial_timeout)
            .field("command_timeout", &self.command_timeout)
            .field("keepalive_time", &self.keepalive_time)
            .finish_non_exhaustive()
    }
}

// Endpoint parsing.

/// A parsed endpoint: the address to connect to, and whether to use TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DialTarget {
    /// The endpoint as the user specified it, for use in messages.
    pub(crate) display_endpoint: String,
    /// An `http` or `https` URI with the host name that TLS verifies. For a Unix socket, the URI is
    /// synthesized.
    pub(crate) uri: Uri,
    /// The socket path, for the `unix` and `unixs` schemes.
    pub(crate) unix_socket_path: Option<PathBuf>,
}

impl DialTarget {
    /// Parses an endpoint in etcd's syntax. An endpoint without a scheme uses TLS if
    /// `has_tls_files` is `true`.
    pub(crate) fn parse(text: &str, has_tls_files: bool) -> Result<Self, Error> {
        let text = text.trim();
        let scheme_and_rest = split_scheme(text);

        // A socket path may contain any character, including `@` and `,`. Only a second scheme
        // marks it as a list.
        let is_socket = scheme_and_rest.is_some_and(|(scheme, rest)| {
            matches!(scheme.to_ascii_lowercase().as_str(), "unix" | "unixs")
                && !rest.contains("://")
        });
        if !is_socket {
            reject_userinfo_or_url_list(text)?;
        }

        let Some((scheme, rest)) = scheme_and_rest else {
            return Self::parse_tcp(text, if has_tls_files { "https" } else { "http" }, text, true);
        };
        match scheme.to_ascii_lowercase().as_str() {
            "http" => Self::parse_tcp(text, "http", rest, false),
            "https" => Self::parse_tcp(text, "https", rest, false),
            "unix" => Self::parse_socket(text, "http", rest),
            "unixs" => Self::parse_socket(text, "https", rest),
            _ => Err(invalid_endpoint_error(text, "the scheme must be http, https, unix or unixs")),
        }
    }

    /// Returns `true` if the endpoint uses TLS.
    pub(crate) fn is_tls(&self) -> bool {
        self.uri.scheme_str() == Some("https")
    }

    /// Returns the host, without the brackets around an IPv6 address.
    pub(crate) fn host(&self) -> &str {
        let host = self.uri.host().unwrap_or("localhost");
        host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
    }

    /// Returns the port, or the scheme's default port if none was specified.
    pub(crate) fn port(&self) -> u16 {
        self.uri.port_u16().unwrap_or(if self.is_tls() { 443 } else { 80 })
    }

    fn parse_tcp(text: &str, scheme: &str, rest: &str, requires_port: bool) -> Result<Self, Error> {
        let authority = rest.strip_suffix('/').unwrap_or(rest);
        // As in Go, an empty host means localhost.
        let localhost_authority =
            authority.starts_with(':').then(|| format!("localhost{authority}"));
        let authority = localhost_authority.as_deref().unwrap_or(authority);
        if authority.is_empty() || authority.contains(['/', '?', '#']) {
            return Err(invalid_endpoint_error(text, "expected HOST:PORT"));
        }

        let uri: Uri = format!("{scheme}://{authority}/")
            .parse()
            .map_err(|_| invalid_endpoint_error(text, "expected HOST:PORT"))?;
        if requires_port && uri.port_u16().is_none() {
            return Err(invalid_endpoint_error(
                text,
                "the port is missing (etcd's default client port is 2379)",
            ));
        }
        Ok(Self { display_endpoint: text.to_owned(), uri, unix_socket_path: None })
    }

    /// Parses a Unix socket endpoint. etcd joins the URL's host and path, so
    /// `unix:///run/etcd.sock` is an absolute path, and `unix://localhost:2379` is the file
    /// `localhost:2379` in the working directory.
    fn parse_socket(text: &str, scheme: &str, rest: &str) -> Result<Self, Error> {
        if rest.is_empty() || rest == "/" {
            return Err(invalid_endpoint_error(text, "the socket path is missing"));
        }

        let host = rest.split(['/', ':']).next().filter(|host| !host.contains('@'));
        let host = host.filter(|host| !host.is_empty());
        let uri = [host.unwrap_or("localhost"), "localhost"]
            .iter()
            .find_map(|host| format!("{scheme}://{host}/").parse::<Uri>().ok())
            .ok_or_else(|| invalid_endpoint_error(text, "the socket path is missing"))?;
        Ok(Self {
            display_endpoint: text.to_owned(),
            uri,
            unix_socket_path: Some(PathBuf::from(rest)),
        })
    }
}

/// Splits `scheme://rest` or gRPC's `unix:path` after the scheme. Returns `None` for an endpoint
/// without a scheme, such as `localhost:2379`.
fn split_scheme(text: &str) -> Option<(&str, &str)> {
    text.split_once("://").or_else(|| {
        let (scheme, rest) = text.split_once(':')?;
        matches!(scheme, "unix" | "unixs").then_some((scheme, rest))
    })
}

fn reject_userinfo_or_url_list(text: &str) -> Result<(), Error> {
    if text.contains('@') {
        // Keep the endpoint out of the message, because the text before the `@` may be a password.
        let what = "an endpoint must not contain credentials; use --user instead".to_owned();
        return Err(Error::Config { what });
    }
    if text.contains(',') {
        return Err(invalid_endpoint_error(text, "expected a single endpoint, not a list"));
    }
    Ok(())
}

fn invalid_endpoint_error(text: &str, problem: &str) -> Error {
    let excerpt: String = hide(text).chars().take(200).collect();
    Error::Config { what: format!("invalid endpoint {excerpt:?}: {problem}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_output_omits_passwords() {
        let mut options = ConnectOptions::new("h:1");
        options.user = Some("root:hush".into());
        options.password = Some("hush".into());
        let text = format!("{options:?}");
        assert!(text.contains("root") && !text.contains("hush"), "{text}");
    }

    #[test]
    fn endpoints_are_parsed_like_etcd() {
        let check = |text: &str, tls: bool, uri: &str, socket: Option<&str>| {
            let target = DialTarget::parse(text, tls).unwrap();
            assert_eq!(target.uri.to_string(), uri, "{text}");
            assert_eq!(target.unix_socket_path, socket.map(PathBuf::from), "{text}");
        };

        check("127.0.0.1:2379", false, "http://127.0.0.1:2379/", None);
        check("127.0.0.1:2379", true, "https://127.0.0.1:2379/", None);
        check(":2379", false, "http://localhost:2379/", None);
        check("http://:2379", false, "http://localhost:2379/", None);
        check("http://a:1", true, "http://a:1/", None);
        check("HTTPS://a:1/", false, "https://a:1/", None);
        check("https://etcd.example.com", false, "https://etcd.example.com/", None);
        check("[::1]:2379", false, "http://[::1]:2379/", None);
        check("unix:///run/etcd.sock", false, "http://localhost/", Some("/run/etcd.sock"));
        check("unix:etcd.sock", false, "http://etcd.sock/", Some("etcd.sock"));
        check("unix://localhost:2379", false, "http://localhost/", Some("localhost:2379"));
        check("unix:///job@2/c.sock", false, "http://localhost/", Some("/job@2/c.sock"));
        check("unix:///a, b/c.sock:0", false, "http://localhost/", Some("/a, b/c.sock:0"));
        check("unix://etcd@main/c", false, "http://localhost/", Some("etcd@main/c"));
        check("unixs://db:2379", false, "https://db/", Some("db:2379"));
    }

    #[test]
    fn invalid_endpoints_and_lists_are_rejected() {
        let cases = [
            "",
            "localhost",
            "http://",
            "a:1,b:2",
            "unix:///a,unix:///b",
            "ftp://a:1",
            "http://a:1/v3",
            "a:99999999",
            "unix://",
            "http://root:hush@a:1",
            "http://a b:1",
        ];
        for text in cases {
            let error = DialTarget::parse(text, false).unwrap_err();
            assert!(matches!(error, Error::Config { .. }), "{text}");
            assert!(!error.to_string().contains("hush"), "{error}");
        }
    }
}
