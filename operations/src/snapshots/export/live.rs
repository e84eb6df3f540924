//! Writes what a live cluster gives to a file, as `etcdctl snapshot save` does: no repository is
//! needed, and none learns of it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use etcdr_node::{ConnectOptions, SnapshotStream};
use etcdr_restore_engine::stream::{ScannedSnapshot, SnapshotScanner};
use etcdr_schemas::diagnose::carry;
use etcdr_schemas::{ClusterId, HasNotices as _, MemberId, Notice, NoticeKind, Progress};
use futures_util::StreamExt as _;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::{Destination, Error, write};
use crate::backup::capture::{Pace, health, source};
use crate::support::stop::Interrupted;

/// Chunks between the stream and the disk; etcd sends 32 KiB at a time.
const QUEUE: usize = 64;

/// Whom to ask, and how.
pub struct LiveRequest {
    /// Endpoints to choose from.
    pub endpoints: Vec<ConnectOptions>,
    /// Revisions by which the chosen member may be behind the newest that answers.
    pub max_lag: u64,
    /// Time without progress after which the stream counts as dead.
    pub stall_timeout: Duration,
    /// How fast and for how long etcd may be asked.
    pub pace: Arc<Pace>,
}

/// A file that was written.
#[derive(Debug)]
pub struct SavedLive {
    /// Size, digest, and what the database says of itself.
    pub scanned: ScannedSnapshot,
    /// The endpoint that gave it.
    pub endpoint: String,
    /// The member behind it, where it said so.
    pub member_id: Option<MemberId>,
    /// Its cluster, where it said so.
    pub cluster_id: Option<ClusterId>,
    /// Version of the etcd that gave it, where that is 3.6 or later.
    pub server_version: Option<String>,
    /// What a person should check.
    pub warnings: Vec<String>,
    /// Information that needs no action.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
}

/// Writes the snapshot of one healthy member. etcd's digest and the pages that lead to the revision
/// are checked on the way, and the file gets its name when all of it was right.
///
/// # Errors
/// [`Error`]; no file has the name that was asked for then, or the earlier one still has it. A
/// stream may have had all bytes but the last ones.
pub async fn live(
    request: LiveRequest,
    destination: Destination,
    progress: &Arc<dyn Progress>,
) -> Result<SavedLive, Error> {
    let LiveRequest { endpoints, max_lag, stall_timeout, pace } = request;
    let source = source::choose(endpoints, max_lag).await?;
    let health = health::examine(&source).await;
    let watched = health.lost().is_none();
    let _watching = watched.then(|| pace.watch(&source.client, &source.options)).flatten();
    pace.opening();
    let stream = source.open(health.silent, stall_timeout).await?;
    pace.opened(stream.total());
    progress.begin("saving", Some(stream.total()));
    let (send, pieces) = mpsc::channel(QUEUE);
    let shown = Arc::clone(progress);
    let writing = spawn_blocking(move || {
        let mut passing = Passing { pieces, scanner: Some(SnapshotScanner::new()), found: None };
        write(&mut passing, destination, shown.as_ref())?;
        passing.found.ok_or_else(|| Error::Io(carry(Interrupted)))
    });
    let sent = pace.bound(pass_on(stream, send, &pace)).await;
    let written = writing.await?;
    // Why the stream ended is the reason; that the file is cut then is what follows.
    let server_version = sent?;
    let scanned = written?;
    let suspicions = health.suspicions(scanned.facts.revision);
    let suspicions = suspicions.into_iter().map(|reason| NoticeKind::SnapshotSuspect.with(reason));
    let empty = scanned.facts.empty_note();
    let saved = SavedLive {
        endpoint: source.client.endpoint().to_owned(),
        member_id: source.member(),
        cluster_id: source.status().map(|status| status.cluster_id),
        server_version,
        warnings: Vec::new(),
        notes: Vec::new(),
        notices: Vec::new(),
        scanned,
    };
    Ok(saved.with_notices(suspicions.chain(health.warnings).chain(empty)))
}

/// A chunk, or the end that etcd announced: a sender that is merely gone has not said it.
type Piece = Option<Bytes>;

/// Gives the stream to the thread that writes, and returns the version that etcd said. Where the
/// thread has ended, its own error tells why.
async fn pass_on(
    mut stream: SnapshotStream,
    send: mpsc::Sender<Piece>,
    pace: &Pace,
) -> Result<Option<String>, Error> {
    while let Some(chunk) = stream.next().await {
        let chunk = chunk?;
        pace.taken(chunk.len() as u64).await;
        if send.send(Some(chunk)).await.is_err() {
            break;
        }
    }
    let _ = send.send(None).await;
    Ok(stream.storage_version().map(str::to_owned))
}

/// The file on its way to the disk. It ends with an error unless all of it came and is sound.
struct Passing {
    pieces: mpsc::Receiver<Piece>,
    /// Gone when the end was judged.
    scanner: Option<SnapshotScanner>,
    found: Option<ScannedSnapshot>,
}

impl Iterator for Passing {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        let mut scanner = self.scanner.take()?;
        match self.pieces.blocking_recv() {
            Some(Some(chunk)) => {
                let pushed = scanner.push(&chunk);
                self.scanner = Some(scanner);
                Some(pushed.map(|()| chunk).map_err(carry))
            }
            Some(None) => match scanner.finish() {
                Ok(found) => {
                    self.found = Some(found);
                    None
                }
                Err(error) => Some(Err(carry(error))),
            },
            None => Some(Err(carry(Interrupted))),
        }
    }
}

etcdr_schemas::has_notices!(SavedLive { warnings: Warning, notes: Note });

#[cfg(test)]
mod tests {
    use std::path::Path;

    use etcdr_schemas::Hidden;

    use super::*;

    const SNAPSHOT: &str = "../restore-engine/tests/data/history-3.5.30.db";

    /// What comes of pieces, and whether there is a file.
    fn wrote(pieces: Vec<Piece>, path: &Path) -> (Result<u64, Error>, bool) {
        let (send, receive) = mpsc::channel(pieces.len().max(1));
        pieces.into_iter().for_each(|piece| send.try_send(piece).unwrap());
        drop(send);
        let scanner = Some(SnapshotScanner::new());
        let mut passing = Passing { pieces: receive, scanner, found: None };
        let destination = Destination::file(path.to_owned()).unwrap();
        let written = write(&mut passing, destination, &Hidden);
        assert_eq!(written.is_ok(), passing.found.is_some());
        (written, path.exists())
    }

    /// Cut, without etcd's end, or with one byte changed: no file.
    #[test]
    fn only_a_whole_and_sound_snapshot_gets_its_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("snapshot.db");
        let whole = std::fs::read(SNAPSHOT).unwrap();
        let pieces = |bytes: &[u8]| {
            let chunks = bytes.chunks(10_000).map(|chunk| Some(Bytes::copy_from_slice(chunk)));
            chunks.collect::<Vec<_>>()
        };
        let end = |bytes: &[u8]| [pieces(bytes), vec![None]].concat();
        let mut changed = whole.clone();
        changed[whole.len() / 2] ^= 1;
        let cut = &whole[..whole.len() - 32];
        for bad in [pieces(&whole), end(cut), end(&changed), end(&[]), Vec::new()] {
            let (written, there) = wrote(bad, &path);
            assert!(written.is_err() && !there, "{written:?}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        let (written, there) = wrote(end(&whole), &path);
        assert!(written.unwrap() == whole.len() as u64 && there);
        assert_eq!(std::fs::read(&path).unwrap(), whole);
    }
}
