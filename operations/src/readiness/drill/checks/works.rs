//! Whether the restored cluster works: it is written to, loses a member, is defragmented and backed
//! up again. All of this changes it, and so comes last.

use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_node::{Client, Error as NodeError};
use etcdr_repository::unpack;
use etcdr_schemas::Revision;
use etcdr_schemas::pb::etcd::RangeRequest;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{Level, Severity};
use futures_util::StreamExt as _;
use tokio::io::AsyncWriteExt as _;
use tokio::time::Instant;

use super::super::abort::Abort;
use super::super::defects::Defect;
use super::super::rehearsal::Rehearsal;
use super::super::{expected, names};
use super::Live;
use crate::snapshots::verify;

/// The key that a drill writes.
const KEY: &str = "/etcdr/drill";
/// A key that Kubernetes would have made.
const KUBERNETES_KEY: &str = "/registry/pods/etcdr-drill/broken";
/// How long a cluster may take to find another leader.
const ELECTION: Duration = Duration::from_secs(15);
/// How long a member may take that will never answer.
const SHORT: Duration = Duration::from_secs(3);
/// Longest silence of a snapshot stream.
const STALL: Duration = Duration::from_secs(30);

impl Rehearsal<'_> {
    pub(super) async fn works(&mut self, live: &mut Live<'_>) -> Result<(), Abort> {
        if let Err(error) = self.write(live).await {
            return Err(match error {
                // It answered, and refused.
                NodeError::Rpc { .. } | NodeError::Unavailable { .. } => {
                    Abort::surroundings(names::WRITE, "a successful write", error.to_string(), DISK)
                }
                other => live.abort(names::WRITE, "a successful write", &other).await,
            });
        }
        if live.clients.len() == 3 {
            self.failover(live).await?;
        }
        self.defragment(live).await?;
        self.back_up(live).await
    }

    async fn write(&mut self, live: &Live<'_>) -> Result<(), NodeError> {
        let Some(first) = live.clients.first() else { return Ok(()) };
        let value = format!("{:016x}", self.caller.nonce);
        let revision = first.writer().put(KEY, value.clone(), 0).await?;
        let mut readers = Vec::new();
        for (name, client) in self.names().iter().zip(&live.clients) {
            if read(client).await? == value.as_bytes() {
                readers.push(*name);
            }
        }
        let good = readers.len() == live.clients.len();
        let expected = format!("a write visible on {}", self.names().join(", "));
        self.checks.holds(
            names::WRITE,
            good,
            expected,
            format!("write visible on {}", readers.join(", ")),
        );
        // The margin of a restore lies between what was saved and what is new.
        let floor = live.restored.receipt.plan.bump.as_ref().map(|bump| bump.to);
        let good = floor.is_some_and(|floor| revision > floor);
        let saved = live.restored.manifest.revision;
        let expected =
            format!("a revision well above {saved}, so that clients never see it decrease");
        self.checks.holds(names::RAISED, good, expected, revision.to_string());
        Ok(())
    }

    /// Kills one member as a power failure would: the others go on, and it catches up.
    async fn failover(&mut self, live: &mut Live<'_>) -> Result<(), Abort> {
        const WANT: &str = "successful writes with one member down, and that member catching up";
        let mut patience = ELECTION;
        let mut died = live.cluster.kill_member(0).await;
        if self.breaks(Defect::QuorumLost) {
            died = died.and(live.cluster.kill_member(1).await);
            patience = SHORT;
        }
        died.map_err(|error| super::halted(names::FAILOVER, WANT, &error))?;
        let outcome = async {
            let written = write_within(live, 2, patience).await?;
            live.cluster.start_member(0).await?;
            let client = live.cluster.client(0).await?;
            let until = Instant::now() + ELECTION;
            while client.status().await?.revision < written && Instant::now() < until {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            let revision = client.status().await?.revision;
            Ok((written, revision, client))
        };
        match outcome.await {
            Ok((written, caught_up, client)) => {
                let found = format!(
                    "write at revision {written}, restarted member at revision {caught_up}"
                );
                self.checks.holds(names::FAILOVER, caught_up >= written, WANT, found);
                if let Some(first) = live.clients.first_mut() {
                    *first = client;
                }
                Ok(())
            }
            Err(error @ (NodeError::Timeout { .. } | NodeError::Unavailable { .. })) => {
                self.checks.holds(names::FAILOVER, false, WANT, error.to_string());
                Err(Abort::backup(names::FAILOVER, WANT, "failed writes with two of three members"))
            }
            Err(error) => Err(live.abort(names::FAILOVER, WANT, &error).await),
        }
    }

    async fn defragment(&mut self, live: &mut Live<'_>) -> Result<(), Abort> {
        const WANT: &str = "a working database after defragmentation";
        if self.breaks(Defect::EtcdKilled) {
            let killed = live.cluster.kill_member(0).await;
            killed.map_err(|error| super::halted(names::DEFRAGMENT, WANT, &error))?;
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
                Err(error) => return Err(live.abort(names::DEFRAGMENT, WANT, &error).await),
            }
        }
        let found = format!("{} bytes", sizes.join(", "));
        self.checks.holds(names::DEFRAGMENT, true, WANT, found);
        Ok(())
    }

    /// A cluster that cannot be backed up is no cluster to go on with.
    async fn back_up(&mut self, live: &mut Live<'_>) -> Result<(), Abort> {
        const WANT: &str = "a new snapshot that passes verification at level structure";
        let path = self.place.join("again.db");
        if self.breaks(Defect::KubernetesValue)
            && let Ok(client) = live.first()
        {
            let _ = client.writer().put(KUBERNETES_KEY, "no object", 0).await;
        }
        if let Err(error) = save(live, &path).await {
            return Err(match error {
                Failed::Node(error) => live.abort(names::SNAPSHOT, WANT, &error).await,
                Failed::Local(error) => {
                    Abort::surroundings(names::SNAPSHOT, WANT, error.to_string(), DISK)
                }
            });
        }
        if self.breaks(Defect::SnapshotByte) {
            self.offline({
                let path = path.clone();
                move || flip(&path)
            })
            .await?;
        }
        let abort = |error: &dyn etcdr_schemas::Diagnose| Abort::of(names::SNAPSHOT, WANT, error);
        let chunks = unpack::open(&path).map_err(|error| abort(&error))?;
        let verified = verify::file(&path, chunks, Level::Structure, self.progress()).await;
        let verified = verified.map_err(|error| abort(&error))?;
        let damage = verified.findings.iter().find(|found| found.severity >= Severity::Damage);
        let found = damage.map_or("a valid snapshot".to_owned(), |damage| damage.message.clone());
        self.checks.holds(names::SNAPSHOT, verified.ok, WANT, found);
        if self.request.kubernetes {
            self.decode(live, path).await?;
        }
        Ok(())
    }

    /// As many values decode as before, in the snapshot of the new cluster.
    async fn decode(&mut self, live: &Live<'_>, path: PathBuf) -> Result<(), Abort> {
        let Some(before) = live.restored.undecoded else {
            let why = "the snapshot contains no Kubernetes objects";
            self.checks.unchecked(names::KUBERNETES, "decodable Kubernetes objects", why);
            return Ok(());
        };
        let after = self.offline(move || expected::undecoded(&path)).await?;
        let text = |count: u64| counted(count, "undecodable value");
        let found = after.map_or("no Kubernetes objects".to_owned(), text);
        self.checks.equal(names::KUBERNETES, text(before), found);
        Ok(())
    }
}

const DISK: &str = "Check whether the sandbox's disk is full or etcd's quota is too small, then \
                    run the drill again. To use another disk, pass --sandbox DIR.";

async fn read(client: &Client) -> Result<Vec<u8>, NodeError> {
    let request = RangeRequest { key: KEY.into(), ..RangeRequest::default() };
    let answer = client.range(request).await?;
    Ok(answer.kvs.first().map(|found| found.value.to_vec()).unwrap_or_default())
}

/// Writes through one member, until there is a leader again.
async fn write_within(
    live: &Live<'_>,
    index: usize,
    patience: Duration,
) -> Result<Revision, NodeError> {
    let mut options = live.cluster.connect_options(index)?;
    options.command_timeout = patience.min(options.command_timeout);
    let until = Instant::now() + patience;
    loop {
        let client = Client::connect(&options).await?;
        match client.writer().put(KEY, "without one member", 0).await {
            Err(error) if Instant::now() >= until => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            written => return written,
        }
    }
}

enum Failed {
    Node(NodeError),
    Local(std::io::Error),
}

/// Writes a snapshot of the first member to a file.
async fn save(live: &Live<'_>, path: &Path) -> Result<(), Failed> {
    let client = live.cluster.client(0).await.map_err(Failed::Node)?;
    let mut stream = client.snapshot(STALL).await.map_err(Failed::Node)?;
    let mut file = tokio::fs::File::create(path).await.map_err(Failed::Local)?;
    while let Some(chunk) = stream.next().await {
        file.write_all(&chunk.map_err(Failed::Node)?).await.map_err(Failed::Local)?;
    }
    file.flush().await.map_err(Failed::Local)
}

/// Flips a byte in the middle of a file.
fn flip(path: &Path) -> etcdr_restore_engine::Result<()> {
    use std::os::unix::fs::FileExt as _;
    let flipped = std::fs::OpenOptions::new().read(true).write(true).open(path).and_then(|file| {
        let (mut byte, middle) = ([0], file.metadata()?.len() / 2);
        file.read_exact_at(&mut byte, middle)?;
        file.write_all_at(&[byte[0] ^ 1], middle)
    });
    let local = |source| etcdr_restore_engine::Error::Local {
        action: "change",
        path: path.to_owned(),
        source,
    };
    flipped.map_err(local)
}
