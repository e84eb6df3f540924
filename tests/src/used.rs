//! A seeded generator for a database that has been in use, and whose pages are therefore scattered.
//!
//! A newly filled database has its pages in revision order, which hides the cost of reading a
//! snapshot in that order. This generator updates, deletes and compacts on real etcd until etcd has
//! reused free pages all over its file. The seed determines the keys, the values and the revisions.
//! etcd chooses the lease IDs and the pages.

mod layout;
mod objects;
mod state;

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use bytes::Bytes;
use etcdr_node::{Client, ConnectOptions};
use etcdr_schemas::Revision;
use futures_util::future::join_all;
use tokio::runtime::Runtime;

pub use self::layout::{Scatter, assert_scattered};
use self::objects::ObjectSource;
pub use self::objects::{Compression, NAMESPACES, VALUE_MARKER, namespace_prefix, object_key};
pub use self::state::KeyspaceState;
use crate::workload::Rng;

/// The mean size of an object's key and value.
pub const MEAN_OBJECT_BYTES: usize = 3900;
/// The space in the finished database for each object, including old revisions and free pages.
const DATABASE_BYTES_PER_OBJECT: u64 = 5900;
/// The number of parts in which the generator creates the objects.
const FILL_ROUNDS: usize = 12;
/// The number of times that the generator updates some objects and compacts.
const AGING_ROUNDS: usize = 8;
/// Each round updates one in this many objects.
const UPDATED_ONE_IN: usize = 16;
/// Enough leases for the lease bucket to take dozens of pages.
const LEASES_PER_ROUND: usize = 120;
/// No lease expires during a test or a benchmark.
const LEASE_TTL_SECONDS: i64 = 86_400;

/// With a value of 1 MiB on top, a transaction stays below etcd's limit of 1.5 MiB.
const MAX_TRANSACTION_BYTES: usize = 400_000;
const MAX_TRANSACTION_PUTS: usize = 128;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

// A cluster of 300 nodes makes 41 changes a second. As many events expire as are created.
const NODES: usize = 300;
const HEARTBEATS_PER_SECOND: usize = 25;
const UPDATES_PER_SECOND: usize = 8;
const EVENTS_PER_SECOND: usize = 4;
const EVENT_LIFETIME_SECONDS: usize = 20;

/// The generator of one used database. Every method panics if an etcd request fails.
#[derive(Debug)]
pub struct UsedDatabase {
    rng: Rng,
    source: ObjectSource,
    object_count: usize,
    /// The simulated time, which numbers the heartbeats and the events.
    second: usize,
    event_lease: i64,
    /// The revision at the previous compaction, up to which the next one compacts.
    compaction_mark: Option<Revision>,
}

impl UsedDatabase {
    /// Turns an empty etcd into a used database of about `bytes`.
    pub async fn create(client: &Client, seed: u64, bytes: u64, compression: Compression) -> Self {
        let mut used = Self {
            rng: Rng(seed),
            source: ObjectSource::new(!seed, compression),
            object_count: usize::try_from(bytes / DATABASE_BYTES_PER_OBJECT).expect("a count"),
            second: 0,
            event_lease: 0,
            compaction_mark: None,
        };

        let namespaces = (0..NAMESPACES).map(|number| used.source.namespace(number));
        put_all(client, namespaces, 0).await;
        let api_servers = (0..3).map(|number| used.source.api_server(number));
        put_all(client, api_servers, grant_lease(client).await).await;

        // Leases that are granted while the file grows are spread over it, whichever free pages
        // etcd reuses later.
        let numbers: Vec<_> = (0..used.object_count).collect();
        for part in numbers.chunks(used.object_count.div_ceil(FILL_ROUNDS).max(1)) {
            put_all(client, part.iter().map(|number| used.source.object(*number)), 0).await;
            join_all((0..LEASES_PER_ROUND).map(|_| grant_lease(client))).await;
        }

        for _ in 0..AGING_ROUNDS {
            join_all((0..LEASES_PER_ROUND).map(|_| grant_lease(client))).await;
            used.update_objects(client, used.object_count / UPDATED_ONE_IN).await;
            used.run_for(client, 10).await;
            used.compact(client).await;
        }
        used
    }

    /// Returns the number of objects, including the deleted ones. See [`object_key`].
    #[must_use]
    pub const fn object_count(&self) -> usize {
        self.object_count
    }

    /// Writes new values for `count` random objects, and creates those that were deleted.
    pub async fn update_objects(&mut self, client: &Client, count: usize) {
        let updates = (0..count).map(|_| self.source.object(self.rng.below(self.object_count)));
        put_all(client, updates, 0).await;
    }

    /// Writes the changes of `seconds` in a busy Kubernetes cluster, as fast as etcd accepts them.
    /// The changes of one second share a few transactions.
    pub async fn run_for(&mut self, client: &Client, seconds: usize) {
        for _ in 0..seconds {
            let first_node = self.second * HEARTBEATS_PER_SECOND;
            let nodes = (first_node..).take(HEARTBEATS_PER_SECOND);
            let mut puts: Vec<_> = nodes.map(|node| self.source.heartbeat(node % NODES)).collect();
            for _ in 0..UPDATES_PER_SECOND {
                puts.push(self.source.object(self.rng.below(self.object_count)));
            }
            put_all(client, puts, 0).await;

            self.replace_events(client).await;
            if self.second.is_multiple_of(4) {
                let number = objects::deletable_number(self.rng.below(self.object_count));
                client.writer().delete_range(object_key(number), "").await.expect("a deletion");
            }
            self.second += 1;
        }
    }

    /// Writes what `kubectl` does when it creates or scales a Deployment in a few namespaces.
    pub async fn deploy(&self, client: &Client) {
        let scale = |namespace| ObjectSource::scaled_deployment(namespace, self.second + 1);
        put_all(client, (0..4).map(scale), 0).await;
    }

    /// Compacts up to the revision at the previous call, as the Kubernetes API server does.
    pub async fn compact(&mut self, client: &Client) {
        let current = client.current_revision().await.expect("a revision");
        if let Some(mark) = self.compaction_mark.replace(current) {
            client.writer().compact(mark).await.expect("a compaction");
        }
    }

    /// Creates the events of this second, and deletes the oldest ones. Like the API server, it
    /// shares one lease between the events of a minute.
    async fn replace_events(&mut self, client: &Client) {
        if self.second.is_multiple_of(60) {
            self.event_lease = grant_lease(client).await;
        }
        let events = (0..EVENTS_PER_SECOND).map(|number| self.source.event(self.second, number));
        put_all(client, events, self.event_lease).await;

        if let Some(expired) = self.second.checked_sub(EVENT_LIFETIME_SECONDS) {
            let [start, end] = [expired, expired + 1].map(objects::event_prefix);
            client.writer().delete_range(start, end).await.expect("a deletion");
        }
    }
}

/// Connects to `endpoint`, with a timeout that allows for large requests on a busy host.
///
/// # Panics
/// Panics if the member does not respond.
pub async fn connect(endpoint: &str) -> Client {
    let mut options = ConnectOptions::new(endpoint);
    options.command_timeout = REQUEST_TIMEOUT;
    options.dial_timeout = REQUEST_TIMEOUT;
    Client::connect(&options).await.expect("a connection to etcd")
}

/// Runs `future` on a runtime that outlives it, so that a blocking test can keep a [`Client`].
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(1).enable_all().build().expect("a runtime")
    });
    RUNTIME.block_on(future)
}

/// Writes keys in as few transactions as etcd's default limits allow. A `lease` of 0 attaches none.
///
/// # Panics
/// Panics if an etcd request fails.
pub async fn put_all(client: &Client, pairs: impl IntoIterator<Item = (Bytes, Bytes)>, lease: i64) {
    let mut pairs = pairs.into_iter().peekable();
    while pairs.peek().is_some() {
        // etcd rejects a transaction that has a key twice.
        let mut batch = BTreeMap::new();
        let mut bytes = 0;
        while bytes < MAX_TRANSACTION_BYTES
            && batch.len() < MAX_TRANSACTION_PUTS
            && let Some((key, value)) = pairs.next()
        {
            bytes += key.len() + value.len();
            batch.insert(key, value);
        }
        client.writer().txn_put(batch, lease).await.expect("a transaction");
    }
}

/// Grants a lease that outlasts any test.
///
/// # Panics
/// Panics if the request fails.
pub async fn grant_lease(client: &Client) -> i64 {
    client.writer().lease_grant(LEASE_TTL_SECONDS).await.expect("a lease")
}
