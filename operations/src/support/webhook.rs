//! Sends requests to configured webhook and heartbeat URLs. The URLs are secrets, so errors never
//! contain them.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::{file_watch, secrets};
use reqwest::{Client, RequestBuilder, StatusCode, redirect};
use tokio::time::{Instant, sleep};

/// The timeout for one HTTP request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff between attempts to post a message.
const RETRY_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(2), most: Duration::from_secs(30) };

/// The error returned when a webhook request fails.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request received no response. The message does not contain the URL.
    #[error("{0}")]
    Silent(reqwest::Error),
    /// The server responded with an unsuccessful status code.
    #[error("the server responded with {0}")]
    Refused(StatusCode),
}

impl Error {
    /// Returns `true` if a retry may succeed.
    fn is_transient(&self) -> bool {
        match self {
            // An invalid URL is a permanent error.
            Self::Silent(error) => !error.is_builder(),
            Self::Refused(StatusCode::TOO_MANY_REQUESTS | StatusCode::REQUEST_TIMEOUT) => true,
            Self::Refused(status) => status.is_server_error(),
        }
    }
}

impl From<reqwest::Error> for Error {
    fn from(error: reqwest::Error) -> Self {
        Self::Silent(error.without_url())
    }
}

/// Sends a single GET request to `url`.
///
/// # Errors
/// Fails if there is no response or the status code is unsuccessful.
pub async fn call(url: &str) -> Result<(), Error> {
    secrets::remember(url);
    let client = build_client(url, redirect::Policy::default)?;
    send_request(client.get(url)).await
}

/// Posts JSON to `url`, retrying transient failures for at most `retry_for`. Every attempt has the
/// same `idempotency_key`, so that the receiver can discard duplicates.
///
/// # Errors
/// Returns the error of the last attempt.
pub async fn post(
    url: &str,
    json: Bytes,
    idempotency_key: &str,
    retry_for: Duration,
    random: &(dyn Fn() -> u32 + Send + Sync),
) -> Result<(), Error> {
    secrets::remember(url);
    let json = match secrets::hide_in_json(&String::from_utf8_lossy(&json)) {
        Cow::Owned(redacted) => Bytes::from(redacted),
        Cow::Borrowed(_) => json.clone(),
    };

    // Do not follow redirects. They would turn the POST into a GET, which succeeds without
    // delivering the message.
    let client = build_client(url, redirect::Policy::none)?;
    let deadline = Instant::now() + retry_for;
    let mut failures = 0;

    loop {
        let request = client.post(url).header("content-type", "application/json");
        let request = request.header("idempotency-key", idempotency_key).body(json.clone());
        let Err(error) = send_request(request).await else { return Ok(()) };

        failures += 1;
        let delay = RETRY_BACKOFF.pause(failures, random()).max(Duration::from_millis(100));
        if !error.is_transient() || Instant::now() + delay >= deadline {
            return Err(error);
        }
        sleep(delay).await;
    }
}

/// Builds an HTTP client for `url` with the given redirect policy.
///
/// The default client cannot be built on a system without CA certificates. The fallback trusts no
/// CA: `http://` works, and `https://` fails in the handshake.
fn build_client(url: &str, redirect: fn() -> redirect::Policy) -> Result<Client, Error> {
    let bypasses_proxy = etcdr_repository::bypasses_proxy(url);
    let builder = move || {
        let builder = Client::builder().timeout(REQUEST_TIMEOUT).redirect(redirect());
        if bypasses_proxy { builder.no_proxy() } else { builder }
    };
    let built = file_watch::read_system_cas(move || builder().build().ok());
    Ok(built.ok().flatten().map_or_else(|| builder().tls_certs_only([]).build(), Ok)?)
}

/// Sends `request`, and fails unless the response has a success status.
async fn send_request(request: RequestBuilder) -> Result<(), Error> {
    let status = request.send().await?.status();
    if status.is_success() { Ok(()) } else { Err(Error::Refused(status)) }
}
