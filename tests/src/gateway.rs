//! A client for etcd's JSON gateway.
//!
//! Unlike `etcdctl`, the client can send any request and does not start a process for each one.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

/// A client for the JSON gateway of one member, with an optional auth token.
#[derive(Debug, Clone)]
pub struct Gateway {
    address: String,
    token: Option<String>,
}

/// Encodes an etcd key or value as base64, as the gateway requires.
#[must_use]
pub fn encode_base64(bytes: impl AsRef<[u8]>) -> String {
    STANDARD.encode(bytes)
}

impl Gateway {
    /// Creates an unauthenticated client for an `http://` endpoint.
    #[must_use]
    pub fn new(endpoint: &str) -> Self {
        Self { address: endpoint.trim_start_matches("http://").to_owned(), token: None }
    }

    /// Returns a client that is logged in as this user, or an unauthenticated one if the login
    /// fails.
    #[must_use]
    pub fn login(&self, name: &str, password: &str) -> Self {
        let anonymous = Self { token: None, ..self.clone() };
        let response =
            anonymous.send("auth/authenticate", &json!({"name": name, "password": password}));
        Self { token: response["token"].as_str().map(str::to_owned), ..anonymous }
    }

    /// Returns `true` if the client has an auth token.
    #[must_use]
    pub const fn is_logged_in(&self) -> bool {
        self.token.is_some()
    }

    /// Sends a request such as `kv/put`, and returns the response, which may be an error.
    ///
    /// # Panics
    /// Panics if the member does not respond with JSON.
    #[must_use]
    #[track_caller]
    pub fn send(&self, path: &str, request: &Value) -> Value {
        let body = request.to_string();
        let auth_header = self.token.as_ref().map(|token| format!("Authorization: {token}\r\n"));
        // HTTP/1.0, so that the response is not chunked.
        let head = format!(
            "POST /v3/{path} HTTP/1.0\r\nHost: localhost\r\n{}Content-Length: {}\r\n\r\n",
            auth_header.unwrap_or_default(),
            body.len()
        );

        let mut stream = TcpStream::connect(&self.address).expect("a running member");
        stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a timeout");
        stream.write_all((head + &body).as_bytes()).expect("a request");
        let mut response = String::new();
        stream.read_to_string(&mut response).expect("a response");

        let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        serde_json::from_str(body).unwrap_or_else(|_| panic!("{path}: {response}"))
    }

    /// Sends a request that must succeed, and returns the response.
    ///
    /// # Panics
    /// Panics if etcd responds with an error.
    #[track_caller]
    pub fn call(&self, path: &str, request: &Value) -> Value {
        let response = self.send(path, request);
        assert!(response.get("code").is_none(), "{path}: {response}");
        response
    }

    /// Sets `key` to `value`.
    ///
    /// # Panics
    /// Panics if etcd responds with an error.
    #[track_caller]
    pub fn put(&self, key: &str, value: impl AsRef<[u8]>) {
        self.call("kv/put", &json!({"key": encode_base64(key), "value": encode_base64(value)}));
    }
}
