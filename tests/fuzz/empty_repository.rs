//! Creates an empty repository, into which fuzz targets write raw objects.

use std::sync::Arc;
use std::time::Duration;

use etcdr_repository::{Location, Repository, RetryPolicy};
use etcdr_schemas::repository::RepositoryInfo;
use object_store::ObjectStore;

/// Initializes an unencrypted repository on `store`.
pub(crate) async fn repository(store: Arc<dyn ObjectStore>) -> Repository {
    let info = RepositoryInfo {
        format: 1,
        repository_id: "0".repeat(32),
        created_at: chrono::DateTime::UNIX_EPOCH,
        recipients: Vec::new(),
        unencrypted: true,
        conditional_writes: None,
        extra: serde_json::Map::new(),
    };
    let timeouts = RetryPolicy::new(Duration::ZERO, Duration::ZERO);
    Repository::init_on(store, &Location::memory(), timeouts, info).await.expect("an empty store")
}
