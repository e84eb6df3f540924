//! Checks that the restored cluster handles writes, a member failure, defragmentation and a backup.
//!
//! These checks modify the cluster, so they run last.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use etcdr_backup::verify;
use etcdr_node::{Client, Error as NodeError};
use etcdr_schemas::Revision;
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Severity;
use futures_util::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::super::abort::ScenarioAbort;
use super::super::defects::Defect;
use super::super::runner::ScenarioRunner;
use super::super::{expected, names};
use super::RunningCluster;

/// The etcd key that the drill writes.
const TEST_KEY: &str = "/etcdr/drill";
/// The Kubernetes-style key under which an undecodable value is injected.
const UNDECODABLE_VALUE_KEY: &str = "/registry/pods/etcdr-drill/broken";
/// The timeout for electing a new leader, and for a restarted member to catch up.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The shorter write timeout that applies when an injected defect has removed quorum.
const NO_QUORUM_WRITE_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum time that a snapshot stream may deliver no data.
const SNAPSHOT_STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The amount of a snapshot that is written and verified at once. Each batch wakes three threads,
/// which is too costly for etcd's messages of 32 KiB.
const SNAPSHOT_BATCH_BYTES: usize = 512 << 10;

impl ScenarioRunner<'_> {
    /// Runs the checks that modify the cluster.
    pub(super) async fn run_modifying_checks(
        &mut self,
        live: &mut RunningCluster<'_>,
    ) -> Result<(), ScenarioAbort> {
        if let Err(error) = self.check_write_replication(live).await {
            return Err(match error {
                // etcd responded, but rejected the write.
                NodeError::Rpc { .. } | NodeError::Unavailable { .. } => {
                    ScenarioAbort::inconclusive(
                        names::WRITE,
                        "a successful write",
                        error.to_string(),
                        DISK_FULL_ADVICE,
                    )
                }
                other => live.error_to_abort(names::WRITE, "a successful write", &other).await,
            });
        }

        if live.clients.len() == 3 {
            self.check_failover(live).await?;
        }
        self.check_defragmentation(live).await?;
        self.check_new_snapshot(live).await
    }

    /// Checks that a write is visible on every member and has a revision above the bumped one.
    async fn check_write_replication(
        &mut self,
        live: &RunningCluster<'_>,
    ) -> Result<(), NodeError> {
        let Some(first) = live.clients.first() else { return Ok(()) };
        let value = format!("{:016x}", self.caller.nonce);
        let revision = first.writer().put(TEST_KEY, value.clone(), 0).await?;

        let mut readers = Vec::new();
        for (name, client) in self.member_names().iter().zip(&live.clients) {
            if read_test_key(client).await? == value.as_bytes() {
                readers.push(*name);
            }
        }

        let passed = readers.len() == live.clients.len();
        let expected = format!("a write visible on {}", self.member_names().join(", "));
        self.checks.record(
            names::WRITE,
            passed,
            expected,
            format!("write visible on {}", readers.join(", ")),
        );

        // The revision bump must separate new revisions from the saved ones.
        let bumped_revision = live.restored.receipt.plan.bump.as_ref().map(|bump| bump.to);
        let passed = bumped_revision.is_some_and(|bumped_revision| revision > bumped_revision);
        let saved_revision = live.restored.manifest.revision;
        let expected = format!(
            "a revision well above {saved_revision}, so that clients never see it decrease"
        );
        self.checks.record(names::RAISED, passed, expected, revision.to_string());
        Ok(())
    }

    /// Kills one member to simulate a power failure. Checks that writes still succeed, and that the
    /// member catches up after a restart.
    async fn check_failover(&mut self, live: &mut RunningCluster<'_>) -> Result<(), ScenarioAbort> {
        const EXPECTED: &str =
            "successful writes with one member down, and that member catching up";
        let mut timeout = ELECTION_TIMEOUT;
        let mut killed = live.cluster.kill_member(0).await;
        if self.has_defect(Defect::QuorumLost) {
            killed = killed.and(live.cluster.kill_member(1).await);
            timeout = NO_QUORUM_WRITE_TIMEOUT;
        }
        killed.map_err(|error| super::failed_request_abort(names::FAILOVER, EXPECTED, &error))?;

        let outcome = async {
            let write_revision = write_test_key_with_retry(live, 2, timeout).await?;
            live.cluster.start_member(0).await?;
            let client = live.cluster.client(0).await?;
            let deadline = Instant::now() + ELECTION_TIMEOUT;
            while client.status().await?.revision < write_revision && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            let revision = client.status().await?.revision;
            Ok((write_revision, revision, client))
        };

        match outcome.await {
            Ok((write_revision, member_revision, client)) => {
                let found = format!(
                    "write at revision {write_revision}, restarted member at revision \
                     {member_revision}"
                );
                self.checks.record(
                    names::FAILOVER,
                    member_revision >= write_revision,
                    EXPECTED,
                    found,
                );
                if let Some(first) = live.clients.first_mut() {
                    *first = client;
                }
                Ok(())
            }
            Err(error @ (NodeError::Timeout { .. } | NodeError::Unavailable { .. })) => {
                self.checks.record(names::FAILOVER, false, EXPECTED, error.to_string());
                Err(ScenarioAbort::bad_backup(
                    names::FAILOVER,
                    EXPECTED,
                    "failed writes with two of three members",
                ))
            }
            Err(error) => Err(live.error_to_abort(names::FAILOVER, EXPECTED, &error).await),
        }
    }

    /// Checks that every member responds after defragmentation.
    async fn check_defragmentation(
        &mut self,
        live: &mut RunningCluster<'_>,
    ) -> Result<(), ScenarioAbort> {
        const EXPECTED: &str = "a working database after defragmentation";
        if self.has_defect(Defect::EtcdKilled) {
            let killed = live.cluster.kill_member(0).await;
            killed.map_err(|error| {
                super::failed_request_abort(names::DEFRAGMENT, EXPECTED, &error)
            })?;
        }

        let mut sizes = Vec::new();
        for index in 0..live.clients.len() {
            let outcome = async {
                let client = live.cluster.client(index).await?;
                client.maintenance().defragment().await?;
                client.status().await
            };
            match outcome.await {
                Ok(status) => sizes.push(status.db_size.to_string()),
                Err(error) => {
                    return Err(live.error_to_abort(names::DEFRAGMENT, EXPECTED, &error).await);
                }
            }
        }

        let found = format!("{} bytes", sizes.join(", "));
        self.checks.record(names::DEFRAGMENT, true, EXPECTED, found);
        Ok(())
    }

    /// Checks that a valid snapshot can be taken, because a cluster without backups is not usable
    /// in production.
    async fn check_new_snapshot(
        &mut self,
        live: &mut RunningCluster<'_>,
    ) -> Result<(), ScenarioAbort> {
        const EXPECTED: &str = "a new snapshot that passes verification at level structure";
        let path = self.sandbox_dir.join("again.db");
        if self.has_defect(Defect::KubernetesValue)
            && let Ok(client) = live.first_client()
        {
            let _ = client.writer().put(UNDECODABLE_VALUE_KEY, "no object", 0).await;
        }

        let (batches, mut received) = mpsc::channel(2);
        let chunks = std::iter::from_fn(move || received.blocking_recv().map(Ok));
        let (saved, verified) = tokio::join!(
            save_snapshot(live, &path, batches, self.has_defect(Defect::SnapshotByte)),
            verify::arriving_file(&path, chunks, self.progress()),
        );
        if let Err(error) = saved {
            return Err(match error {
                SnapshotSaveError::Etcd(error) => {
                    live.error_to_abort(names::SNAPSHOT, EXPECTED, &error).await
                }
                SnapshotSaveError::LocalFile(error) => ScenarioAbort::inconclusive(
                    names::SNAPSHOT,
                    EXPECTED,
                    error.to_string(),
                    DISK_FULL_ADVICE,
                ),
            });
        }

        let verified = verified
            .map_err(|error| ScenarioAbort::from_error(names::SNAPSHOT, EXPECTED, &error))?;
        let damage = verified.findings.iter().find(|finding| finding.severity >= Severity::Damage);
        let found = damage.map_or("a valid snapshot".to_owned(), |damage| damage.message.clone());
        self.checks.record(names::SNAPSHOT, verified.ok, EXPECTED, found);

        if self.request.kubernetes {
            self.check_kubernetes_values(live, path).await?;
        }
        Ok(())
    }

    /// Checks that the new snapshot has the same number of undecodable Kubernetes values as the
    /// restored data.
    async fn check_kubernetes_values(
        &mut self,
        live: &RunningCluster<'_>,
        path: PathBuf,
    ) -> Result<(), ScenarioAbort> {
        let Some(before) = live.restored.undecodable_values else {
            let reason = "the snapshot contains no Kubernetes objects";
            self.checks.record_skipped(names::KUBERNETES, "decodable Kubernetes objects", reason);
            return Ok(());
        };

        let after = self.run_blocking(move || expected::count_undecodable_values(&path)).await?;
        let describe = |count: u64| counted(count, "undecodable value");
        let found = after.map_or("no Kubernetes objects".to_owned(), describe);
        self.checks.record_comparison(names::KUBERNETES, describe(before), found);
        Ok(())
    }
}

const DISK_FULL_ADVICE: &str = "Check whether the sandbox's disk is full or etcd's quota is too \
    small, then run the drill again. To use another disk, pass --sandbox DIR.";

async fn read_test_key(client: &Client) -> Result<Vec<u8>, NodeError> {
    let request = RangeRequest { key: TEST_KEY.into(), ..RangeRequest::default() };
    let response = client.range(request).await?;
    Ok(response.kvs.first().map(|entry| entry.value.to_vec()).unwrap_or_default())
}

/// Writes through the member at `index`, and retries until the write succeeds or `timeout` elapses.
async fn write_test_key_with_retry(
    live: &RunningCluster<'_>,
    index: usize,
    timeout: Duration,
) -> Result<Revision, NodeError> {
    let mut options = live.cluster.connect_options(index)?;
    options.command_timeout = timeout.min(options.command_timeout);
    let deadline = Instant::now() + timeout;
    loop {
        let client = Client::connect(&options).await?;
        match client.writer().put(TEST_KEY, "without one member", 0).await {
            Err(error) if Instant::now() >= deadline => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            written => return written,
        }
    }
}

/// A failure to save a snapshot of the restored cluster.
enum SnapshotSaveError {
    /// etcd did not deliver the snapshot.
    Etcd(NodeError),
    /// The local file could not be written.
    LocalFile(std::io::Error),
}

/// Writes a snapshot of the first member to a file, and sends the same bytes to `batches`. With
/// `is_corrupted`, it flips one bit of the middle byte.
async fn save_snapshot(
    live: &RunningCluster<'_>,
    path: &Path,
    batches: mpsc::Sender<Bytes>,
    is_corrupted: bool,
) -> Result<(), SnapshotSaveError> {
    let client = live.cluster.client(0).await.map_err(SnapshotSaveError::Etcd)?;
    let mut stream =
        client.snapshot(SNAPSHOT_STALL_TIMEOUT).await.map_err(SnapshotSaveError::Etcd)?;
    let mut file = tokio::fs::File::create(path).await.map_err(SnapshotSaveError::LocalFile)?;

    let mut flip_offset = usize::try_from(stream.total() / 2).ok().filter(|_| is_corrupted);
    loop {
        let mut batch = Vec::with_capacity(SNAPSHOT_BATCH_BYTES);
        while batch.len() < SNAPSHOT_BATCH_BYTES
            && let Some(chunk) = stream.next().await
        {
            batch.extend_from_slice(&chunk.map_err(SnapshotSaveError::Etcd)?);
        }
        if batch.is_empty() {
            return file.flush().await.map_err(SnapshotSaveError::LocalFile);
        }

        if let Some(byte) = flip_offset.and_then(|offset| batch.get_mut(offset)) {
            *byte ^= 1;
        }
        flip_offset = flip_offset.and_then(|offset| offset.checked_sub(batch.len()));

        file.write_all(&batch).await.map_err(SnapshotSaveError::LocalFile)?;
        // The verification stops early if it finds corruption, and reports that itself.
        let _ = batches.send(batch.into()).await;
    }
}
