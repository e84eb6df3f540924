//! Calls to addresses that a configuration names. Their URLs are secrets: none is in an error.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::secrets;
use reqwest::{Client, RequestBuilder, StatusCode, redirect};
use tokio::time::{Instant, sleep};

/// Time for one answer.
const ANSWER_TIME: Duration = Duration::from_secs(10);
/// Pauses between two tries.
const PAUSES: Backoff = Backoff { first: Duration::from_secs(2), most: Duration::from_secs(30) };

/// Why an address did not take what it was sent.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There was no answer. The text names no URL.
    #[error("{0}")]
    Silent(reqwest::Error),
    /// It answered that it will not.
    #[error("the server responded with {0}")]
    Refused(StatusCode),
}

impl Error {
    /// Whether another try may do better.
    fn passes(&self) -> bool {
        match self {
            // A URL that is none stays none.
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

/// Asks an address once.
///
/// # Errors
/// Why it gave no good answer.
pub async fn call(url: &str) -> Result<(), Error> {
    secrets::remember(url);
    let client = client(redirect::Policy::default)?;
    answered(client.get(url)).await
}

/// Posts JSON until it is taken, for `retry_for` at most. Each try has the same `key`, by which the
/// receiver knows that it is one message.
///
/// # Errors
/// Why it was not taken.
pub async fn post(
    url: &str,
    json: Bytes,
    key: &str,
    retry_for: Duration,
    random: &(dyn Fn() -> u32 + Send + Sync),
) -> Result<(), Error> {
    secrets::remember(url);
    let json = match secrets::hide_in_json(&String::from_utf8_lossy(&json)) {
        Cow::Owned(clean) => Bytes::from(clean),
        Cow::Borrowed(_) => json.clone(),
    };
    // To follow a redirection would turn the message into a question, which is answered and not
    // taken.
    let client = client(redirect::Policy::none)?;
    let end = Instant::now() + retry_for;
    let mut failed = 0;
    loop {
        let request = client.post(url).header("content-type", "application/json");
        let request = request.header("idempotency-key", key).body(json.clone());
        let Err(error) = answered(request).await else { return Ok(()) };
        failed += 1;
        let pause = PAUSES.pause(failed, random()).max(Duration::from_millis(100));
        if !error.passes() || Instant::now() + pause >= end {
            return Err(error);
        }
        sleep(pause).await;
    }
}

/// The default client cannot be built on a system without CA certificates. The fallback trusts no
/// CA: `http://` works, and `https://` fails in the handshake.
fn client(redirect: fn() -> redirect::Policy) -> Result<Client, Error> {
    let builder = || Client::builder().timeout(ANSWER_TIME).redirect(redirect());
    Ok(builder().build().or_else(|_| builder().tls_certs_only([]).build())?)
}

async fn answered(request: RequestBuilder) -> Result<(), Error> {
    let status = request.send().await?.status();
    if status.is_success() { Ok(()) } else { Err(Error::Refused(status)) }
}
