//! Writes what has changed, every few seconds, and packs it every few minutes. Where another agent
//! writes, what it wrote is compared with what this member sent. While the store takes nothing,
//! what is written waits in files of this machine.

use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, Status};
use etcdr_repository::{
    Error as RepositoryError, Recipients, Repository, SealedSegment, SigningKey,
};
use etcdr_schemas::stream::{
    AccountsState, HistoryBeginning, HistoryId, HistoryRecord, RowSum, STREAM_FORMAT, SegmentBody,
    SegmentHead, SegmentKind, StreamHash,
};
use etcdr_schemas::{ClusterName, Revision, Sha256Digest};
use serde_json::Map;
use tokio::time::{Instant, timeout};

use super::archiver::{Archived, Archiver, Position, Session, newest};
use super::changes::Rows;
use super::housekeeping::Keeper;
use super::leases::Leases;
use super::member_hashes::Prover;
use super::merge_buffer::Packing;
use super::presence_check::{Presence, is_same_repository};
use super::spool::{Spool, answered};
use super::witness::Witness;
use crate::Error;
use crate::archive::reading::metadata::Compactions;
use crate::archive::reading::timeline_records::{FoundRecord, is_damage, record_of};
use crate::backup::capture::keeps_hashes;
use crate::setup::state::SeenChanges;
use crate::setup::trust;
use crate::setup::trust::memory::Memory;

/// Rows of one segment, in bytes: a backlog can exceed what readers accept in one object.
const MAX_SEGMENT_ROW_BYTES: usize = 64 << 20;
/// Segments that one flush tries to write. Each conflict with another agent takes one attempt.
const MAX_WRITE_ATTEMPTS: usize = 8;
/// A standby writes without delay once its rows take this fraction of `stream.memory`.
const STANDBY_MEMORY_DIVISOR: u64 = 2;

/// Writes the changes of one watch. It outlives the watch until all of them are stored.
pub(super) struct Writer {
    cluster: ClusterName,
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
    /// Whether the watch has ended. etcd may be gone, and other agents are not waited for.
    is_draining: bool,
    /// The last revision that the cluster reported, and the time of that request.
    observed: Option<(Revision, DateTime<Utc>)>,
    presence: Presence,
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
#[derive(Debug, Clone, Copy)]
enum Theirs {
    Nothing,
    /// There is more in it than has come here.
    NotYetHere,
    /// The store does not say it.
    Unknown,
}

/// Rows that wait to be written.
#[derive(Debug, Clone, Copy)]
struct Pending {
    rank: usize,
    /// The time for which no agent has written any of them.
    age: Duration,
    /// Whether they could be lost by waiting: the watch has ended, or memory is running out.
    is_urgent: bool,
}

impl Pending {
    /// Returns whether this agent writes them now. Each agent before it gets two intervals.
    fn is_due(self, theirs: Theirs, interval: Duration) -> bool {
        let turns = u32::try_from(self.rank).unwrap_or(u32::MAX).saturating_mul(2);
        match theirs {
            Theirs::NotYetHere => false,
            _ if self.is_urgent => true,
            Theirs::Nothing => self.age >= interval.saturating_mul(turns),
            // What another one has written besides is seen when the store answers.
            Theirs::Unknown => self.rank == 0,
        }
    }
}

impl Writer {
    pub(super) async fn new(
        with: &Archiver<'_>,
        session: Session,
        position: Position,
        witness: Witness,
    ) -> Result<Self, Error> {
        let Session { repository, client, status } = session;
        let Position { history, base, after, newest } = position;
        let cluster = with.settings.config.cluster.clone();
        let keys = SealKeys::read(with, &repository).await?;
        let found = record_of(&repository, &cluster, history).await?;

        let begun_by = found.as_ref().map(|found| (&found.record.by, found.record.begun_at));
        let written_by = newest.as_ref().map(|head| (&head.writer.agent, head.to));
        if let Some((agent, at)) = written_by.or(begun_by)
            && agent != with.agent
            && ((with.clock)() - at)
                .abs()
                .to_std()
                .is_ok_and(|age| age < with.settings.config.agent.takeover.0)
        {
            (with.heard_other)();
        }

        Ok(Self {
            presence: Presence::new(cluster.clone(), history, base),
            cluster,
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
            is_draining: false,
            observed: None,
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
    pub(super) fn add(&mut self, mut rows: Rows) {
        rows.take_until(self.written);
        self.leases.note(&rows);
        self.waiting.append(rows);
    }

    /// Records that the cluster was at revision `current` at time `asked`.
    pub(super) const fn observe(&mut self, current: Revision, asked: DateTime<Utc>) {
        self.observed = Some((current, asked));
    }

    /// The first and last revision that are only in memory.
    pub(super) fn unwritten(&self) -> Option<(Revision, Revision)> {
        self.waiting.first().zip(self.waiting.last())
    }

    /// Writes what has come, where it is this agent's turn, and says how far the archive is. It can
    /// be cancelled at any point: rows stay in memory until they are stored.
    pub(super) async fn flush(&mut self, with: &Archiver<'_>) -> Result<(), Error> {
        self.look_for_compaction().await?;
        self.keys.read_again(with).await?;
        if !self.spool.is_paused() {
            let checked = self.presence.check(with, &self.repository, self.durable).await;
            checked.inspect_err(|_| self.remember_stored(with))?;
        }
        // The agent that this one took over from may have restarted and begun a new history.
        if self.wrote_last && (with.rank)() > 0 && !self.spool.is_paused() {
            self.same_history().await?;
        }
        self.send().await?;
        self.leases.ask(&self.client).await;

        self.write_waiting(with).await?;
        if let Some((current, asked)) = self.observed
            && current <= self.durable
            && self.presence.has_repository()
        {
            self.until = Some(asked);
        }
        self.pack(with).await?;
        self.say(with);

        if self.waiting.bytes() as u64 > with.settings.config.stream.memory.0 {
            return Err(Error::NoBase {
                why: "uploads to the storage backend cannot keep up with the changes".to_owned(),
            });
        }
        Ok(())
    }

    /// Records how far this writer had stored the history. The state directory otherwise has only
    /// what the last listing showed, so the loss of later changes would never be reported.
    fn remember_stored(&self, with: &Archiver<'_>) {
        let Some(begun) = &self.begun else { return };
        Memory::of(with.settings).note_changes(SeenChanges {
            repository_id: self.repository.id().to_owned(),
            cluster: self.cluster.clone(),
            history: self.history,
            base: begun.base,
            last: self.durable,
            at: (with.clock)(),
            accepted: false,
        });
    }

    /// Writes all rows to the store or the spool after the watch has ended. Rows remain if neither
    /// accepts them now.
    ///
    /// # Errors
    /// Only if a retry cannot help.
    pub(super) async fn drain(&mut self, with: &Archiver<'_>) -> Result<(), Error> {
        let is_retry = std::mem::replace(&mut self.is_draining, true);
        if self.unwritten().is_none() {
            return Ok(());
        }

        let skips_store = self.spool.comes_first() || !self.presence.has_repository();
        if !is_retry {
            if !skips_store {
                self.presence.check_newest(&self.repository).await;
            }
            self.write_waiting(with).await?;
        }
        if self.unwritten().is_some() && (skips_store || is_retry) {
            self.reopen(with).await?;
            if let Err(error) = self.send().await {
                tracing::warn!(%error, "cannot upload spooled changes");
            }
            self.write_waiting(with).await?;
        }
        self.say(with);
        Ok(())
    }

    /// Opens the spool and the repository with the current configuration, which may have new
    /// credentials.
    async fn reopen(&mut self, with: &Archiver<'_>) -> Result<(), Error> {
        if let Ok(spool) = Spool::open(with.settings) {
            self.spool = spool;
        }
        match timeout(WITHIN, with.settings.open()).await {
            Ok(Ok(opened)) if is_same_repository(&opened, &self.repository) => {
                self.repository = opened;
                self.presence.record_repository();
            }
            Ok(Ok(_)) => {
                return Err(Error::NoBase { why: "the repository was replaced".to_owned() });
            }
            Ok(Err(_)) | Err(_) => self.spool.pause(),
        }
        Ok(())
    }

    /// The number of agents that write before this one. An agent that wrote the last segment
    /// continues until another one writes: agents with a better rank may not exist.
    fn rank(&self, with: &Archiver<'_>) -> usize {
        if self.wrote_last { 0 } else { (with.rank)() }
    }

    /// Notes up to where the cluster has dropped history.
    async fn look_for_compaction(&mut self) -> Result<(), Error> {
        let before = self.compactions.last();
        if self.compactions.ask(&self.client).await? {
            self.prover.compacted(before.filter(|_| keeps_hashes(&self.status.version)));
        }
        Ok(())
    }

    fn say(&self, with: &Archiver<'_>) {
        if self.presence.is_lost() {
            return;
        }
        let read = self.waiting.last().unwrap_or(self.written);
        let current = self.observed.map_or(read, |(current, _)| current.max(read));
        (with.hear)(Archived {
            history: self.history,
            durable: self.durable,
            behind: (current.0 - self.durable.0).max(0),
            until: self.until,
            writes: self.rank(with) == 0,
            compared: self.compared.max(self.witness.progress().same),
        });
    }

    /// Gives the store what it did not take before.
    async fn send(&mut self) -> Result<(), Error> {
        if self.presence.has_repository()
            && let Some((history, last)) = self.spool.send(&self.repository).await?
            && history == self.history
        {
            self.durable = self.durable.max(last);
        }
        Ok(())
    }

    /// Writes the rows that no other agent has written, if they are due.
    async fn write_waiting(&mut self, with: &Archiver<'_>) -> Result<(), Error> {
        for _ in 0..MAX_WRITE_ATTEMPTS {
            let theirs = if self.wrote_last {
                Theirs::Nothing
            } else {
                match self.follow_others(with).await {
                    Err(Error::Repository(error)) if self.is_draining && is_damage(&error) => {
                        return self.write_pack_of_waiting(with, error.into()).await;
                    }
                    theirs => theirs?,
                }
            };
            if self.unwritten().is_none() {
                break;
            }

            let config = &with.settings.config.stream;
            let pending = Pending {
                rank: self.rank(with),
                age: self.waiting_since.get_or_insert_with(Instant::now).elapsed(),
                is_urgent: self.is_draining
                    || self.waiting.bytes() as u64 > config.memory.0 / STANDBY_MEMORY_DIVISOR,
            };
            if !(pending.is_due(theirs, config.interval.0) && self.write(with).await?) {
                break;
            }
        }
        Ok(())
    }

    /// Writes one live segment. Returns `false` if neither the store nor the spool accepts it.
    async fn write(&mut self, with: &Archiver<'_>) -> Result<bool, Error> {
        let Some(last) = self.waiting.last_within(MAX_SEGMENT_ROW_BYTES) else { return Ok(false) };
        let hash = if self.is_draining {
            None
        } else {
            self.prover.differ(self.witness.progress().differs);
            self.prover.ask(&self.client, with, last).await?
        };
        let until = self.observed.filter(|(current, _)| *current <= last).map(|(_, at)| at);
        self.changed_accounts = (with.accounts)().changed.or(self.changed_accounts);
        let rows = self.waiting.until(last);
        let segment = self.seal(with, SegmentKind::Live, rows, until, hash.clone()).await?;

        let mut stored = None;
        if !self.spool.comes_first() && self.presence.has_repository() {
            stored = self.store(&segment).await?;
            match stored {
                Some(true) => self.record_segment(segment.head()),
                Some(false) => {}
                None => self.spool.pause(),
            }
        }
        if stored.is_none() && !self.spool.keep(&segment) {
            // It stays in memory; the watch goes on filling that, up to its limit.
            return Ok(false);
        }

        self.wrote_last = stored != Some(false);
        if self.wrote_last {
            self.witness.tell(segment.head());
            self.done(with, last, hash);
        }
        Ok(true)
    }

    /// Writes the rows under the key of a pack, because a corrupt object has the key of the live
    /// segment. Returns `corrupt` if both keys are taken.
    async fn write_pack_of_waiting(
        &mut self,
        with: &Archiver<'_>,
        corrupt: Error,
    ) -> Result<(), Error> {
        let Some(last) = self.waiting.last() else { return Ok(()) };
        let pack = self.seal(with, SegmentKind::Pack, self.waiting.clone(), None, None).await?;
        match self.store(&pack).await? {
            Some(true) => self.done(with, last, None),
            Some(false) => return Err(corrupt),
            None => {}
        }
        Ok(())
    }

    fn record_segment(&mut self, head: &SegmentHead) {
        if head.kind == SegmentKind::Live {
            self.presence.record_segment(head.first, self.keys.recipients.is_some());
        }
    }

    /// Notes that the rows up to `last` are written. Only here do rows leave `waiting`.
    fn done(&mut self, with: &Archiver<'_>, last: Revision, hash: Option<StreamHash>) {
        let rows = self.waiting.take_until(last);
        self.written = last;
        if self.spool.is_empty() {
            self.durable = last;
        }
        self.waiting_since = None;
        // One agent packs. Where it dies, the next one begins with what it writes itself.
        if self.rank(with) == 0 || !self.packing.is_empty() {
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
    async fn follow_others(&mut self, with: &Archiver<'_>) -> Result<Theirs, Error> {
        while let Some((first, last)) = self.unwritten() {
            let head = match self.newest.clone().filter(|newest| newest.first == first) {
                Some(head) => head,
                None if self.spool.is_paused() => return Ok(Theirs::Unknown),
                None => match answered(0, self.stored_head(first)).await? {
                    Some(Some(head)) => {
                        if head.writer.instance != with.instance {
                            (with.heard_other)();
                        }
                        head
                    }
                    // A newer history may begin after these rows, so they still belong here.
                    Some(None) if self.is_draining || self.same_history().await? => break,
                    Some(None) => return Ok(Theirs::Unknown),
                    None => {
                        self.spool.pause();
                        return Ok(Theirs::Unknown);
                    }
                },
            };
            if last < head.last {
                if self.is_draining {
                    self.done(with, head.last, None);
                }
                self.newest = Some(head);
                return Ok(Theirs::NotYetHere);
            }
            if self.waiting.until(head.last).sum().await? != head.sum {
                let (ours, theirs) = (self.status.member_id, head.writer.member);
                let what = format!(
                    "the changes on member {ours} differ from those archived from member {theirs}"
                );
                return Err(Error::Parted { what, first });
            }
            if head.writer.member != self.status.member_id {
                self.compared = Some(head.last);
            }
            // There is always something newer here: theirs says up to when nothing is missing.
            self.until = self.until.max(head.until.or(Some(head.to)));
            self.record_segment(&head);
            self.done(with, head.last, head.hash_kv);
        }
        Ok(Theirs::Nothing)
    }

    /// Reads the head of the live segment that begins at `first`, if there is one.
    async fn stored_head(&self, first: Revision) -> Result<Option<SegmentHead>, RepositoryError> {
        let is_encrypted = self.keys.recipients.is_some();
        match self.repository.live_segment(&self.cluster, self.history, first, is_encrypted).await?
        {
            Some(segment) => self.repository.segment_head(&segment).await.map(Some),
            None => Ok(None),
        }
    }

    /// Fails when a newer history was begun: the agents of a cluster write one. `false` when the
    /// store does not say.
    async fn same_history(&self) -> Result<bool, Error> {
        let (cluster, status) = (&self.cluster, &self.status);
        let recorded = answered(0, self.repository.recorded_histories(cluster)).await?;
        match recorded.map(|histories| newest(histories, status)) {
            Some(Some(newest)) if newest > self.history => Err(Error::Replaced { newest }),
            found => Ok(found.is_some()),
        }
    }

    /// Packs what was written since the last pack, where it is time, and deletes what is not needed
    /// any more.
    async fn pack(&mut self, with: &Archiver<'_>) -> Result<(), Error> {
        let config = &with.settings.config.stream;
        let due =
            self.packing.is_due(config) && self.spool.is_empty() && self.presence.has_repository();
        if !(due && self.same_history().await?) {
            // The short segments stay where there is no room until the store answers.
            self.packing.bound(config);
            return Ok(());
        }
        let Some(pack) = self.packing.take() else { return Ok(()) };
        let until = self.until.filter(|_| self.durable == pack.last);
        let packed = self.seal(with, SegmentKind::Pack, pack.rows, until, pack.hash).await?;
        self.changed_accounts = None;
        let refused = match self.store(&packed).await {
            Ok(Some(_)) => None,
            Ok(None) => Some("the storage backend is unavailable".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        if let Some(error) = refused {
            tracing::warn!(error, "cannot merge short segments; keeping them");
            return Ok(());
        }
        if self.rank(with) == 0 {
            let (repository, keeper) = (&self.repository, &mut self.keeper);
            let kept = async {
                // Another agent may have packed less from there on.
                let stored = repository.head_in_place_of(&packed).await?;
                let packed = (pack.first, stored.last.min(pack.last));
                keeper.packed(with, repository, self.history, packed).await
            };
            if let Err(error) = kept.await {
                tracing::debug!(%error, "cannot delete old segments");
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

impl Writer {
    /// Packs rows, with a head that says what they are.
    async fn seal(
        &mut self,
        with: &Archiver<'_>,
        kind: SegmentKind,
        rows: Rows,
        until: Option<DateTime<Utc>>,
        hash_kv: Option<StreamHash>,
    ) -> Result<SealedSegment, Error> {
        let client = Some(&self.client).filter(|_| !self.is_draining);
        let mut metadata = self.leases.of(&rows, client).await;
        if let Some((first, last)) = rows.first().zip(rows.last()) {
            metadata.push_str(&self.compactions.lines(first, last));
        }

        let head = SegmentHead {
            format: STREAM_FORMAT,
            kind,
            cluster: self.cluster.clone(),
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
            writer: with.writer(&self.status),
            body: SegmentBody {
                stored_size: 0,
                stored_sha256: Sha256Digest::of(b""),
                frames: 0,
                recipients: Vec::new(),
            },
            hash_kv,
            accounts: (with.accounts)().saved,
            changed_accounts: self.changed_accounts,
            begun: self.begun.clone(),
            extra: Map::new(),
        };
        let (recipients, key) = (self.keys.recipients.clone(), self.keys.signing.as_ref());
        rows.seal(head, metadata, recipients, key).await
    }
}

#[cfg(test)]
mod tests {
    use super::Theirs::{NotYetHere, Nothing, Unknown};
    use super::*;

    #[test]
    fn a_standby_waits_for_its_turn_unless_the_rows_could_be_lost() {
        // Rank, age in seconds, urgency, the state of the store; whether the rows are written.
        let cases = [
            (0, 0, false, Nothing, true),
            (0, 0, false, Unknown, true),
            (0, 99, false, NotYetHere, false),
            (1, 9, false, Nothing, false),
            (1, 10, false, Nothing, true),
            (2, 19, false, Nothing, false),
            (2, 20, false, Nothing, true),
            (2, 99, false, Unknown, false),
            (2, 0, true, Nothing, true),
            (2, 0, true, Unknown, true),
            (2, 0, true, NotYetHere, false),
            (usize::MAX, 0, true, Nothing, true),
        ];
        for (rank, age, is_urgent, theirs, is_due) in cases {
            let pending = Pending { rank, age: Duration::from_secs(age), is_urgent };
            let decided = pending.is_due(theirs, Duration::from_secs(5));
            assert_eq!(decided, is_due, "{pending:?} {theirs:?}");
        }
    }
}
