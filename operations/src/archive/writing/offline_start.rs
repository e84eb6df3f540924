//! The store is away already when an agent starts: what changes until it answers is written to this
//! machine, after what waits there, so that another restart loses nothing of it.

use std::time::Duration;

use etcdr_node::{Client, Status};
use etcdr_repository::Repository;
use etcdr_schemas::stream::{SegmentHead, SegmentKind};
use etcdr_schemas::{Diagnose as _, Revision};
use tokio::time::sleep;

use super::archiver::Archiver;
use super::changes::{MOST_BEHIND, Reader};
use super::leases::Leases;
use super::spool::{Spool, waits};
use crate::Error;
use crate::archive::reading::metadata::Compactions;
use crate::setup::trust;

/// A member that is read from the newest segment on that waits on this machine.
pub(super) struct OfflineReader<'a> {
    /// It has the changes of that segment, which are compared later, and those after it.
    pub(super) reader: Reader<'a>,
    newest: SegmentHead,
    /// Whether the member has the changes of that segment: a cluster that was restored meanwhile
    /// may have the same id.
    same: bool,
    client: Client,
    status: Status,
    leases: Leases,
    compactions: Compactions,
}

impl<'a> Archiver<'a> {
    /// Reads from the newest segment on that waits on this machine, where etcd still has that.
    pub(super) async fn read_offline(
        &self,
        client: &Client,
        status: &Status,
        spool: &Spool,
    ) -> Result<Option<OfflineReader<'a>>, Error> {
        let of_cluster = |head: &SegmentHead| head.history.cluster_id == status.cluster_id;
        let Some(newest) = spool.newest().filter(of_cluster) else { return Ok(None) };
        let after = Revision(newest.first.0 - 1);
        let far = client.current_revision().await?.0 - after.0 > MOST_BEHIND;
        if far || client.compact_revision(None).await?.is_some_and(|compacted| compacted > after) {
            return Ok(None);
        }
        let mut compactions = Compactions::default();
        compactions.ask(client).await?;
        Ok(Some(OfflineReader {
            reader: self.read(client, after).await?,
            newest,
            same: false,
            client: client.clone(),
            status: status.clone(),
            leases: Leases::default(),
            compactions,
        }))
    }

    /// Opens the repository as soon as the store answers, and writes to this machine until then.
    pub(super) async fn open_while_reading(
        &self,
        offline: &mut OfflineReader<'a>,
        spool: &mut Spool,
    ) -> Result<Repository, Error> {
        let mut opening = std::pin::pin!(self.open(true));
        loop {
            let turn = async {
                tokio::select! {
                    opened = &mut opening => Some(opened),
                    () = sleep(self.settings.config.stream.interval.0) => None,
                }
            };
            if let Some(opened) = offline.reader.during(turn).await? {
                return opened;
            }
            if let Err(error) = self.keep(offline, spool).await {
                tracing::debug!(%error, "cannot spool changes; buffering them in memory");
            }
        }
    }

    /// Writes what has come since the newest segment.
    pub(super) async fn keep(
        &self,
        offline: &mut OfflineReader<'a>,
        spool: &mut Spool,
    ) -> Result<(), Error> {
        offline.compactions.ask(&offline.client).await?;
        if !offline.same {
            // Others are told when the store answers, and begin a new history.
            let newest = &offline.newest;
            let theirs = offline.reader.rows().until(newest.last);
            offline.same = theirs.last() == Some(newest.last) && theirs.sum().await? == newest.sum;
            if !offline.same {
                return Ok(());
            }
        }
        let rows = offline.reader.rows().after(offline.newest.last);
        let (Some(first), Some(last)) = (rows.first(), rows.last()) else { return Ok(()) };
        let mut metadata = offline.leases.of(&rows, Some(&offline.client)).await;
        metadata.push_str(&offline.compactions.lines(first, last));
        let head = SegmentHead {
            kind: SegmentKind::Live,
            until: None,
            writer: self.writer(&offline.status),
            hash_kv: None,
            ..offline.newest.clone()
        };
        let (recipients, key) =
            (trust::known_recipients(self.settings)?, self.settings.signing_key()?);
        let segment = rows.seal(head, metadata, recipients, key.as_ref()).await?;
        if spool.keep(&segment) {
            offline.reader.forget(offline.newest.last);
            offline.newest = segment.head().clone();
        }
        Ok(())
    }

    /// Opens the repository, as soon as the store answers. Where changes wait on this machine, it
    /// was there before, and may be mounted again.
    pub(super) async fn open(&self, changes_wait: bool) -> Result<Repository, Error> {
        let away = |error: &Error| match error {
            Error::Repository(error) => waits(error),
            _ => false,
        };
        loop {
            match self.settings.open().await {
                Err(error) if !error.is_permanent() || changes_wait && away(&error) => {
                    tracing::debug!(%error, "archiving is waiting for the storage backend");
                    sleep(Duration::from_secs(1)).await;
                }
                opened => return Ok(opened?.with_signer(self.settings.signing_key()?)),
            }
        }
    }
}
