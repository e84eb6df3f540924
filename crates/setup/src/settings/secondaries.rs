//! Queries the secondary repositories (`repositories` in the configuration) concurrently.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etcdr_node::response_timeout;
use etcdr_repository::{Repository, StoreWatch};
use etcdr_schemas::units::Span;
use etcdr_schemas::{Diagnose, Notice, NoticeKind};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::Settings;
use crate::Error;

/// The timeout for a whole query on one repository.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for opening a secondary repository while a user is waiting.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// The time for which a failed request is retried. It is shorter than [`CONNECT_TIMEOUT`], so that
/// the cause of a failure is reported instead of the timeout.
const RETRY_TIMEOUT: Span = Span::seconds(3);
/// The time for which an unreachable repository is not contacted again.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(60);

/// The repositories that were recently unreachable, so that a command waits for each only once.
/// Clones share the list.
#[derive(Debug, Clone, Default)]
pub struct Unreachable(Arc<Mutex<BTreeMap<String, Instant>>>);

impl Unreachable {
    fn contains(&self, name: &str) -> bool {
        self.lock().get(name).is_some_and(|since| since.elapsed() < UNREACHABLE_BACKOFF)
    }

    fn insert(&self, name: &str) {
        self.lock().insert(name.to_owned(), Instant::now());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Instant>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs a query on each secondary repository for a user who is waiting, and returns the names with
/// the results. An unreachable repository delays a command by at most [`CONNECT_TIMEOUT`].
pub async fn query_secondaries<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
    settings: &Settings,
    query: impl Fn(Repository) -> F,
) -> Vec<(String, Result<T, E>)> {
    let query = &query;
    let replies = settings.config.copies().map(|replica| async move {
        let reply = async {
            // Progress messages about retries would look like trouble with the primary repository.
            let secondary =
                Settings { watch: StoreWatch::default(), ..settings.at(&replica.name)? };
            let repository = open_with_timeout(&secondary, CONNECT_TIMEOUT).await?;
            let result = response_timeout(QUERY_TIMEOUT, query(repository)).await;
            result.unwrap_or_else(|_| Err(mark_unreachable(&secondary).into()))
        };
        (replica.name.clone(), reply.await)
    });
    join_all(replies).await
}

/// Opens the repository for a step that is skipped if the repository is unreachable.
pub async fn open_optional(settings: &Settings) -> Result<Repository, Error> {
    open_with_timeout(settings, CONNECT_TIMEOUT).await
}

/// Opens the repository for a user who is waiting, and who can proceed without it.
pub async fn open_promptly(settings: &Settings) -> Result<Repository, Error> {
    open_with_timeout(settings, QUERY_TIMEOUT).await
}

/// Opens the repository within `open_timeout`. Fails immediately if it was recently unreachable.
async fn open_with_timeout(
    settings: &Settings,
    open_timeout: Duration,
) -> Result<Repository, Error> {
    let name = settings.config.repository.display_name();
    if settings.unreachable.contains(name) {
        return Err(Error::NoResponse);
    }

    match response_timeout(open_timeout, open_with_short_retries(settings.clone())).await {
        Ok(Err(error)) if !error.is_permanent() => {
            settings.unreachable.insert(name);
            Err(error)
        }
        Ok(opened) => opened,
        Err(_) => Err(mark_unreachable(settings)),
    }
}

/// Records that the repository timed out, and returns the corresponding error.
fn mark_unreachable(settings: &Settings) -> Error {
    settings.unreachable.insert(settings.config.repository.display_name());
    Error::NoResponse
}

/// Opens the repository, retrying failed requests for at most [`RETRY_TIMEOUT`].
async fn open_with_short_retries(mut settings: Settings) -> Result<Repository, Error> {
    let retry_for = &mut settings.config.repository.retry_for;
    *retry_for = Span(retry_for.0.min(RETRY_TIMEOUT.0));
    settings.open().await
}

/// Returns the note for a secondary repository that could not be queried.
pub fn unreachable_notice(name: &str, error: &impl Diagnose) -> Notice {
    NoticeKind::ReplicaUnreachable
        .with(format!("cannot check repository {name} for newer data: {error}"))
}

/// Runs a query on each secondary repository in the background, and returns the names and results
/// of those that succeed within [`QUERY_TIMEOUT`].
pub async fn query_secondaries_in_background<T, F: Future<Output = Result<T, Error>>>(
    settings: &Settings,
    query: impl Fn(Repository) -> F,
) -> Vec<(String, T)> {
    let query = &query;
    let replies = settings.config.copies().map(|replica| async move {
        let reply =
            async { query(open_with_short_retries(settings.at(&replica.name)?).await?).await };
        match response_timeout(QUERY_TIMEOUT, reply).await.unwrap_or(Err(Error::NoResponse)) {
            Ok(result) => Some((replica.name.clone(), result)),
            Err(error) => {
                tracing::info!(repository = replica.name, %error, "cannot query the repository");
                None
            }
        }
    });
    join_all(replies).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silent_secondary_causes_one_short_wait() {
        // This server accepts connections but never responds.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let variables = [
            ("AWS_ENDPOINT_URL", endpoint.as_str()),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_EC2_METADATA_DISABLED", "true"),
        ];
        let config = json!({"repositories": [{"name": "second", "url": "s3://bucket/prefix"}]});
        let settings = Settings {
            config: serde_json::from_value(config).unwrap(),
            variables: variables
                .map(|(name, value)| (name.into(), value.into()))
                .into_iter()
                .collect(),
            ..Settings::default()
        };

        for expected_seconds in [4, 0] {
            let started = Instant::now();
            let replies = query_secondaries(&settings.clone(), |_| async { Ok(()) }).await;
            assert!(matches!(replies[..], [(_, Err(Error::NoResponse))]), "{replies:?}");
            assert_eq!(started.elapsed().as_secs(), expected_seconds);
        }
    }
}
