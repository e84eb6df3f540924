//! Writes what has changed, every few seconds, and packs it every few minutes. Where another agent
//! writes, what it wrote is compared with what this member sent. While the store takes nothing,
//! what is written waits in files of this machine.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, Status};
use etcdr_repository::{Recipients, Repository, SealedSegment, SigningKey};
use etcdr_schemas::stream::{
    AccountsState, HistoryBeginning, HistoryId, HistoryRecord, RowSum, STREAM_FORMAT, SegmentBody,
    SegmentHead, SegmentKind, StreamHash,
};
use etcdr_schemas::{Revision, Sha256Digest};
use serde_json::Map;
use tokio::time::{Instant, timeout};

use super::Error;
use super::archiver::{Archived, Archiver, Session, newest};
use super::keeping::Keeper;
use super::leases::Leases;
use super::metadata::Compactions;
use super::packing::Packing;
use super::proving::Prover;
use super::received::Rows;
use super::records::{FoundRecord, record_of};
use super::spool::{Spool, answered};
use super::witness::Witness;
use crate::capture::keeps_hashes;
use crate::trust;

/// What is written with, as long as one watch lasts.
pub(super) struct Writer<'a> {
    with: &'a Archiver<'a>,
    repository: Repository,
    keys: SealKeys,
    client: Client,
    status: Status,
    history: HistoryId,
    /// What the record of the history says.
    begun: Option<HistoryBeginning>,
    /// What is not written yet.
    waiting: Rows,
    waiting_since: Option<Instant>,
    /// What is written, and the store has not taken yet.
    spool: Spool,
    /// What is written, and will be packed.
    packing: Packing,
    keeper: Keeper,
    /// The head of the segment that the watch begins with, until its rows are compared.
    newest: Option<SegmentHead>,
    /// Whether the last segment is of this agent. Where it is not, there may be others to follow.
    wrote_last: bool,
    /// The last revision that is written.
    written: Revision,
    /// The last one that the repository has.
    durable: Revision,
    until: Option<DateTime<Utc>>,
    pub(super) leases: Leases,
    compactions: Compactions,
    /// Users and roles that some moment since the last pack had, and no snapshot before it.
    changed_accounts: Option<AccountsState>,
    prover: Prover,
    witness: Witness,
    /// The last revision up to which another agent had written what this member has.
    compared: Option<Revision>,
}

/// What others have written of what waits here.
enum Theirs {
    Nothing,
    /// There is more in it than has come here.
    NotYetHere,
    /// The store does not say it.
    Unknown,
}

/// What the cluster said when it was asked last: its revision, and when that was.
type Asked = Option<(Revision, DateTime<Utc>)>;

impl<'a> Writer<'a> {
    pub(super) async fn new(
        with: &'a Archiver<'a>,
        session: Session,
        history: HistoryId,
        (after, newest): (Revision, Option<SegmentHead>),
        witness: Witness,
    ) -> Result<Self, Error> {
        let Session { repository, client, status } = session;
        let keys = SealKeys::read(with, &repository).await?;
        let found = record_of(&repository, &with.settings.config.cluster, history).await?;
        Ok(Self {
            with,
            repository,
            keys,
            client,
            status,
            history,
            begun: found.map(
                |FoundRecord { record: HistoryRecord { base, after, .. }, .. }| HistoryBeginning {
                    base,
                    after,
                },
            ),
            waiting: Rows::default(),
            waiting_since: None,
            spool: Spool::open(with.settings)?,
            packing: Packing::default(),
            keeper: Keeper::new(),
            newest,
            wrote_last: false,
            written: after,
            durable: after,
            until: None,
            leases: Leases::default(),
            compactions: Compactions::default(),
            changed_accounts: None,
            prover: Prover::new(with.settings.config.stream.prove.0),
            witness,
            compared: None,
        })
    }

    /// Notes what has changed. What the snapshot of the history has is left out.
    pub(super) fn add(&mut self, mut rows: Rows) -> Result<(), Error> {
        rows.take_until(self.written);
        self.waiting.append(rows);
        if self.waiting.bytes() as u64 > self.with.settings.config.stream.memory.0 {
            return Err(Error::NoBase { why: "the store takes changes too slowly".to_owned() });
        }
        Ok(())
    }

    /// Writes what has come, where it is this agent's turn, and says how far the archive is. The
    /// cluster was at revision `current` when it was asked, at `asked`. Before the end, nothing is
    /// begun that could take long.
    pub(super) async fn flush(
        &mut self,
        ends: bool,
        current: Revision,
        asked: DateTime<Utc>,
    ) -> Result<(), Error> {
        self.look_for_compaction().await?;
        let rank = (self.with.rank)();
        if !ends {
            self.keys.read_again(self.with).await?;
            self.send().await?;
            self.leases.ask(&self.client).await;
        }
        if self.waiting.first().is_some() {
            let since = *self.waiting_since.get_or_insert_with(Instant::now);
            let every = self.with.settings.config.stream.interval.0;
            let ranked = u32::try_from(rank).unwrap_or(u32::MAX);
            let due = since.elapsed() >= every.saturating_mul(ranked.saturating_mul(2));
            if self.is_ours(rank).await? && due && self.waiting.first().is_some() {
                self.write(Some((current, asked))).await?;
            }
        }
        if current <= self.durable {
            self.until = Some(asked);
        }
        if !ends {
            self.pack(rank).await?;
        }
        self.say(current, rank);
        Ok(())
    }

    /// Notes up to where the cluster has dropped history.
    async fn look_for_compaction(&mut self) -> Result<(), Error> {
        let before = self.compactions.last();
        if self.compactions.ask(&self.client).await? {
            self.prover.compacted(before.filter(|_| keeps_hashes(&self.status.version)));
        }
        Ok(())
    }

    /// Writes what is left when the watch has ended. etcd may be gone, and is not asked.
    pub(super) async fn end(&mut self, rows: Rows) -> Result<(), Error> {
        self.add(rows)?;
        let rank = (self.with.rank)();
        if rank > 0 || self.waiting.first().is_none() || !self.is_ours(rank).await? {
            return Ok(());
        }
        let last = self.waiting.last().unwrap_or(self.written);
        self.write(None).await?;
        self.say(last, rank);
        Ok(())
    }

    fn say(&self, current: Revision, rank: usize) {
        (self.with.hear)(Archived {
            history: self.history,
            durable: self.durable,
            behind: (current.0 - self.durable.0).max(0),
            until: self.until,
            writes: rank == 0,
            compared: self.compared.max(self.witness.progress().same),
        });
    }

    /// Gives the store what it did not take before.
    async fn send(&mut self) -> Result<(), Error> {
        if let Some((history, last)) = self.spool.send(&self.repository).await?
            && history == self.history
        {
            self.durable = self.durable.max(last);
        }
        Ok(())
    }

    /// Whether it is for this agent to write what waits here.
    async fn is_ours(&mut self, rank: usize) -> Result<bool, Error> {
        if self.wrote_last && rank == 0 {
            return Ok(true);
        }
        Ok(match self.follow_others().await? {
            Theirs::Nothing => true,
            Theirs::NotYetHere => false,
            // What another one has written besides is seen when the store answers.
            Theirs::Unknown => rank == 0,
        })
    }

    async fn write(&mut self, asked: Asked) -> Result<(), Error> {
        let Some(last) = self.waiting.last() else { return Ok(()) };
        self.prover.differ(self.witness.progress().differs);
        let hash = match asked {
            Some(_) => self.prover.ask(&self.client, self.with, last).await?,
            None => None,
        };
        let mut metadata = self.leases.of(&self.waiting, asked.map(|_| &self.client)).await;
        metadata.push_str(&self.compactions.lines(self.waiting.first().unwrap_or(last), last));
        let until = asked.filter(|(current, _)| *current <= last).map(|(_, at)| at);
        self.changed_accounts = (self.with.accounts)().changed.or(self.changed_accounts);
        let (kind, rows) = (SegmentKind::Live, self.waiting.clone());
        let segment = self.seal(kind, rows, metadata, until, hash.clone()).await?;
        let (asks, mut stored) = (!self.spool.comes_first(), None);
        if asks {
            stored = self.store(&segment).await?;
        }
        if asks && stored.is_none() {
            self.spool.pause();
        }
        let written = match stored {
            Some(stored) => stored,
            None if self.spool.keep(&segment) => true,
            // It stays in memory; the watch goes on filling that, up to its limit.
            None => return Ok(()),
        };
        self.wrote_last = written;
        if written {
            self.witness.tell(segment.head());
            let rows = std::mem::take(&mut self.waiting);
            self.done(rows, last, hash);
        }
        Ok(())
    }

    /// Notes that rows are written.
    fn done(&mut self, rows: Rows, last: Revision, hash: Option<StreamHash>) {
        self.written = last;
        if self.spool.is_empty() {
            self.durable = last;
        }
        self.waiting_since = None;
        // One agent packs. Where it dies, the next one begins with what it writes itself.
        if (self.with.rank)() == 0 || !self.packing.is_empty() {
            self.packing.add(rows, hash);
        }
    }

    /// `None` when the store does not answer. `false`: another segment begins with this revision.
    async fn store(&self, segment: &SealedSegment) -> Result<Option<bool>, Error> {
        let size = segment.bytes().len() as u64;
        Ok(answered(size, self.repository.write_segment(segment)).await?)
    }

    /// Takes over what others have written of what waits here, and compares it row by row.
    ///
    /// # Errors
    /// [`Error::Parted`] where the rows differ, or others go on with another history.
    async fn follow_others(&mut self) -> Result<Theirs, Error> {
        let (cluster, history) = (&self.with.settings.config.cluster, self.history);
        while let Some(first) = self.waiting.first() {
            let encrypted = self.keys.recipients.is_some();
            let known = self.newest.take().filter(|newest| newest.first == first);
            let theirs = async {
                if known.is_some() {
                    return Ok(known);
                }
                let found = self.repository.live_segment(cluster, history, first, encrypted);
                match found.await? {
                    Some(theirs) => self.repository.segment_head(&theirs).await.map(Some),
                    None => Ok(None),
                }
            };
            let Some(theirs) = answered(0, theirs).await? else {
                self.spool.pause();
                return Ok(Theirs::Unknown);
            };
            let Some(head) = theirs else {
                let same = self.same_history().await?;
                return Ok(if same { Theirs::Nothing } else { Theirs::Unknown });
            };
            if head.writer.instance != self.with.instance {
                (self.with.heard_other)();
            }
            if self.waiting.last().is_none_or(|last| last < head.last) {
                self.newest = Some(head);
                return Ok(Theirs::NotYetHere);
            }
            if self.waiting.until(head.last).sum().await? != head.sum {
                let (ours, theirs) = (self.status.member_id, head.writer.member);
                let what = format!("member {ours} has other rows than {theirs} had archived");
                return Err(Error::Parted { what, first });
            }
            if head.writer.member != self.status.member_id {
                self.compared = Some(head.last);
            }
            // There is always something newer here: theirs says up to when nothing is missing.
            self.until = self.until.max(head.until.or(Some(head.to)));
            let rows = self.waiting.take_until(head.last);
            self.done(rows, head.last, head.hash_kv);
        }
        Ok(Theirs::Nothing)
    }

    /// Fails when a newer history was begun: the agents of a cluster write one. `false` when the
    /// store does not say.
    async fn same_history(&self) -> Result<bool, Error> {
        let (cluster, status) = (&self.with.settings.config.cluster, &self.status);
        let recorded = answered(0, self.repository.recorded_histories(cluster)).await?;
        match recorded.map(|histories| newest(histories, status)) {
            Some(Some(newest)) if newest > self.history => Err(Error::Replaced { newest }),
            found => Ok(found.is_some()),
        }
    }

    /// Packs what was written since the last pack, where it is time, and deletes what is not needed
    /// any more.
    async fn pack(&mut self, rank: usize) -> Result<(), Error> {
        let settings = self.with.settings;
        let config = &settings.config.stream;
        let due = self.packing.is_due(config) && self.spool.is_empty();
        if !(due && self.same_history().await?) {
            // The short segments stay where there is no room until the store answers.
            self.packing.bound(config);
            return Ok(());
        }
        let Some(pack) = self.packing.take() else { return Ok(()) };
        let mut metadata = self.leases.of(&pack.rows, Some(&self.client)).await;
        metadata.push_str(&self.compactions.lines(pack.first, pack.last));
        let until = self.until.filter(|_| self.durable == pack.last);
        let packed = self.seal(SegmentKind::Pack, pack.rows, metadata, until, pack.hash).await?;
        self.changed_accounts = None;
        let refused = match self.store(&packed).await {
            Ok(Some(_)) => None,
            Ok(None) => Some("the store does not answer".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        if let Some(error) = refused {
            tracing::warn!(error, "the short segments stay: they could not be packed");
            return Ok(());
        }
        if rank == 0 {
            let (repository, keeper) = (&self.repository, &mut self.keeper);
            let kept = async {
                // Another agent may have packed less from there on.
                let stored = repository.head_in_place_of(&packed).await?;
                let packed = (pack.first, stored.last.min(pack.last));
                keeper.packed(self.with, repository, self.history, packed).await
            };
            if let Err(error) = kept.await {
                tracing::debug!(%error, "old segments of the stream stay");
            }
        }
        Ok(())
    }
}

// Whom segments are encrypted to, and what signs them. Both may be replaced while a watch goes on.

/// How often they are read again, and how long the store may take for that.
const EVERY: Duration = Duration::from_secs(30);
const WITHIN: Duration = Duration::from_secs(5);

struct SealKeys {
    pub recipients: Option<Recipients>,
    pub signing: Option<SigningKey>,
    read: Instant,
}

impl SealKeys {
    async fn read(with: &Archiver<'_>, repository: &Repository) -> Result<Self, Error> {
        let chosen = trust::recipients(with.settings, repository, (with.clock)()).await?;
        let signing = with.settings.signing_key()?;
        Ok(Self { recipients: chosen.recipients, signing, read: Instant::now() })
    }

    /// Reads them again where it is time. The old ones are used as long as the store does not
    /// answer.
    async fn read_again(&mut self, with: &Archiver<'_>) -> Result<(), Error> {
        if self.read.elapsed() < EVERY {
            return Ok(());
        }
        self.read = Instant::now();
        self.signing = with.settings.signing_key()?;
        let chosen = async {
            // One that is open knows the recipients of then.
            let repository = with.settings.open().await?;
            trust::recipients(with.settings, &repository, (with.clock)()).await
        };
        if let Ok(Ok(chosen)) = timeout(WITHIN, chosen).await {
            self.recipients = chosen.recipients;
        }
        Ok(())
    }
}

// Makes a segment of rows: short or long, it is the same.

impl Writer<'_> {
    /// Packs rows, with a head that says what they are.
    async fn seal(
        &self,
        kind: SegmentKind,
        rows: Rows,
        metadata: String,
        until: Option<DateTime<Utc>>,
        hash_kv: Option<StreamHash>,
    ) -> Result<SealedSegment, Error> {
        let head = SegmentHead {
            format: STREAM_FORMAT,
            kind,
            cluster: self.with.settings.config.cluster.clone(),
            history: self.history,
            repository_id: Some(self.repository.id().to_owned()),
            first: self.written,
            last: self.written,
            rows: 0,
            sum: RowSum::default(),
            from: DateTime::UNIX_EPOCH,
            to: DateTime::UNIX_EPOCH,
            until,
            late: false,
            writer: self.with.writer(&self.status),
            body: SegmentBody {
                stored_size: 0,
                stored_sha256: Sha256Digest::of(b""),
                frames: 0,
                recipients: Vec::new(),
            },
            hash_kv,
            accounts: (self.with.accounts)().saved,
            changed_accounts: self.changed_accounts,
            begun: self.begun.clone(),
            extra: Map::new(),
        };
        let (recipients, key) = (self.keys.recipients.clone(), self.keys.signing.as_ref());
        rows.seal(head, metadata, recipients, key).await
    }
}
