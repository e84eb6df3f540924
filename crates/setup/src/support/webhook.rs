//! Sends requests to configured webhook and heartbeat URLs. The URLs are secrets, so errors never
//! contain them.

use std::time::Duration;

use bytes::Bytes;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::file_watch;
use etcdr_schemas::secrets::Secret;
use reqwest::{Client, RequestBuilder, StatusCode, redirect};
use tokio::time::{Instant, sleep};

/// The timeout for one HTTP request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff between attempts to post a message.
const RETRY_BACKOFF: Backoff =
    Backoff { first: Duration::from_secs(2), most: Duration::from_secs(30) };
/// The pauses between the attempts of a call. They are short, because a snapshot waits for them.
const CALL_RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(2)];
/// The body with which Healthchecks.io responds to an unknown URL, under status 200.
const UNKNOWN_URL_BODY: &str = "OK (not found)";

/// The error returned when a webhook request fails.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request received no response. The message does not contain the URL.
    #[error("{0}")]
    Silent(reqwest::Error),
    /// The server responded with an unsuccessful status code, or with a successful one and a body
    /// that reports an unknown URL.
    #[error("the server responded with {0}{body}",
        body = if .0.is_success() { " (not found)" } else { "" })]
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

/// Sends a GET request to `url`, and repeats it twice after a transient failure.
///
/// # Errors
/// Returns the error of the last attempt.
pub async fn call(url: &Secret) -> Result<(), Error> {
    let url = url.expose();
    let client = build_client(url, redirect::Policy::default)?;
    for delay in CALL_RETRY_DELAYS {
        match send_request(client.get(url)).await {
            Err(error) if error.is_transient() => sleep(delay).await,
            result => return result,
        }
    }
    send_request(client.get(url)).await
}

/// Posts JSON to `url`, retrying transient failures for at most `retry_for`. Every attempt has the
/// same `idempotency_key`, so that the receiver can discard duplicates.
///
/// # Errors
/// Returns the error of the last attempt.
pub async fn post(
    url: &Secret,
    json: Bytes,
    idempotency_key: &str,
    retry_for: Duration,
    random: &(dyn Fn() -> u32 + Send + Sync),
) -> Result<(), Error> {
    let url = url.expose();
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

/// Sends `request`, and fails unless the server has accepted it.
async fn send_request(request: RequestBuilder) -> Result<(), Error> {
    let mut response = request.send().await?;
    let status = response.status();
    if !status.is_success() {
        return Err(Error::Refused(status));
    }

    // The request has arrived even if the body breaks off.
    let mut body = Vec::new();
    while body.len() < UNKNOWN_URL_BODY.len()
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend_from_slice(&chunk);
    }
    if body.starts_with(UNKNOWN_URL_BODY.as_bytes()) { Err(Error::Refused(status)) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn call_retries_transient_failures_and_detects_an_unknown_url() {
        // The responses, and the status of the resulting error.
        let cases: [(&[(u16, &str)], _); 6] = [
            (&[(200, "OK")], None),
            (&[(200, "OK (rate limited)")], None),
            (&[(200, "OK (not found)"), (200, "OK")], Some(200)),
            (&[(404, ""), (200, "OK")], Some(404)),
            (&[(503, ""), (200, "OK")], None),
            (&[(500, ""), (429, ""), (502, ""), (200, "OK")], Some(502)),
        ];
        for (responses, expected) in cases {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}/ping", listener.local_addr().unwrap());
            tokio::spawn(async move {
                for (status, body) in responses {
                    let mut lines = BufReader::new(listener.accept().await.unwrap().0).lines();
                    while lines.next_line().await.unwrap().is_some_and(|it| !it.is_empty()) {}
                    let response =
                        format!("HTTP/1.1 {status} x\r\nConnection: close\r\n\r\n{body}");
                    lines.get_mut().write_all(response.as_bytes()).await.unwrap();
                }
            });
            let status = call(&url.into()).await.err().map(|error| match error {
                Error::Refused(status) => status.as_u16(),
                Error::Silent(error) => panic!("{error}"),
            });
            assert_eq!(status, expected, "{responses:?}");
        }
    }
}
