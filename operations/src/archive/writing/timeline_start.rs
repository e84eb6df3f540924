//! Begins a history: a new snapshot, and the changes after it.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Identities, Repository};
use etcdr_schemas::stream::{HistoryAfter, HistoryId, HistoryRecord, STREAM_FORMAT, StreamHash};
use etcdr_schemas::{ClusterId, ClusterName, Revision};
use futures_util::future::join;

use super::archiver::{Archiver, Position, Session, newest};
use super::changes::Reader;
use crate::Error;
use crate::archive::reading::finder::Finder;
use crate::archive::reading::timeline_records::{is_damage, record_of};
use crate::archive::retention::expiration::Keep;
use crate::setup::settings::{Settings, each_further};

/// Heads that are searched for the last hash on which members agreed: a day of packs, and more.
const MOST_HEADS: usize = 1000;

/// Histories that may begin within an hour where the one before cannot be read.
const MOST_BEGUN: usize = 4;

/// A history that is written on, and the watch that begins at its end.
pub(super) struct Joined<'a> {
    pub(super) position: Position,
    pub(super) reader: Reader<'a>,
}

/// Why a new history begins.
pub(super) enum Why {
    /// Something is missing between the old one and what the cluster has.
    Gap(String),
    /// The cluster has other rows.
    Parted(String),
    /// The old one was written beside a member that the others do not agree with.
    Outvoted(String),
}

impl<'a> Archiver<'a> {
    /// The last revision of a history on which members agreed, as its heads say.
    async fn agreed_until(
        &self,
        repository: &Repository,
        history: HistoryId,
    ) -> Result<Revision, Error> {
        let cluster = &self.settings.config.cluster;
        for one in repository.segments(cluster, history).await?.iter().rev().take(MOST_HEADS) {
            let head = match repository.segment_head(one).await {
                Err(error) if is_damage(&error) => continue,
                head => head?,
            };
            let agreed = |hash: &StreamHash| hash.agreed.len() > 1 && hash.dissented.is_empty();
            if let Some(hash) = head.hash_kv.filter(agreed) {
                return Ok(hash.revision);
            }
        }
        let begun = record_of(repository, cluster, history).await?;
        Ok(begun.map(|found| found.record.base.revision()).unwrap_or_default())
    }

    /// The last history of all clusters that were saved under this name.
    pub(super) async fn last_history(
        &self,
        repository: &Repository,
    ) -> Result<Option<HistoryId>, Error> {
        let (cluster, none) = (&self.settings.config.cluster, Identities::default());
        let finder = Finder::new(repository, cluster, &none, (self.clock)());
        Ok(finder.histories().await?.last().map(|history| history.id))
    }

    /// Whether many histories were begun in the last hour. An agent without a signing key spoils
    /// each one for those that want signatures.
    pub(super) async fn begins_again_and_again(&self, session: &Session) -> Result<bool, Error> {
        let (cluster, now) = (&self.settings.config.cluster, (self.clock)());
        let mut histories = session.repository.histories(cluster).await?;
        histories.retain(|one| one.cluster_id == session.status.cluster_id);
        let Some(before) = histories.iter().rev().nth(MOST_BEGUN) else { return Ok(false) };
        let record = record_of(&session.repository, cluster, *before).await?;
        Ok(record.is_some_and(|found| now - found.record.begun_at < TimeDelta::hours(1)))
    }

    /// Begins a history with a new snapshot. The watch is opened before it is taken, so that
    /// nothing lies between them, however long that takes. Returns `None` while it is another
    /// agent's turn to begin one.
    pub(super) async fn begin(
        &self,
        session: &Session,
        why: Why,
    ) -> Result<Option<Joined<'a>>, Error> {
        // A standby whose member differs must not replace the history of a healthy writer.
        if let Why::Parted(why) | Why::Outvoted(why) = &why
            && (self.rank)() > 0
        {
            return Err(Error::NoBase { why: why.clone() });
        }
        if !(self.may_begin)().await {
            return Ok(None);
        }
        self.create_history(session, why).await.map(Some)
    }

    async fn create_history(&self, session: &Session, why: Why) -> Result<Joined<'a>, Error> {
        let Session { repository, client, status } = session;
        // A new history keeps other rows apart.
        let apart = matches!(why, Why::Parted(_));
        let outvoted = matches!(why, Why::Outvoted(_));
        let (Why::Gap(why) | Why::Parted(why) | Why::Outvoted(why)) = why;
        // Before the snapshot: another agent may begin the same one meanwhile.
        let cluster = &self.settings.config.cluster;
        let here = newest(repository.histories(cluster).await?, status);
        // Before etcd is asked: other agents go on with it until they hear of the new one, and only
        // an etcd that is not as far as what was archived before has gone back.
        let reached_here = match here {
            Some(here) => reached(repository, cluster, here, (self.clock)()).await?,
            None => Revision::default(),
        };
        let from = client.current_revision().await?;
        let mut reader = self.read(client, from).await?;
        // Changes are copied between repositories, and one name must not mean two histories.
        let elsewhere = newest_elsewhere(self.settings, status.cluster_id, (self.clock)());
        let (base, elsewhere) = reader.complete(join((self.take_base)(), elsewhere)).await;
        let base = base.map_err(|why| Error::NoBase { why })?;
        let own = here.max(elsewhere.map(|(history, _)| history));
        if base.revision() < from {
            let why = format!("snapshot {base} is older than the revision where the watch started");
            return Err(Error::NoBase { why });
        }
        let number = own.map_or(0, |own| own.number.saturating_add(1));
        let history = HistoryId { cluster_id: status.cluster_id, number };
        let before = match own {
            None => self.last_history(repository).await?,
            own => own,
        };
        let (reached, now) = match (here, elsewhere) {
            (None, Some((_, reached))) => {
                (reached, reader.complete(client.current_revision()).await?)
            }
            _ => (reached_here, from),
        };
        // Another cluster is a restored one, and one that was farther was set back.
        let apart = apart || own.is_none() || reached > now;
        let agreed_until = match before.filter(|_| outvoted) {
            Some(before) => Some(self.agreed_until(repository, before).await?),
            None => None,
        };
        if reached > now {
            tracing::warn!(%reached, %now, "the cluster was rolled back to an earlier revision");
        }
        tracing::info!(why, snapshot = %base, "starting a new timeline from a new snapshot");
        let after = |history| HistoryAfter { history, why, apart, agreed_until };
        let record = HistoryRecord {
            format: STREAM_FORMAT,
            cluster: self.settings.config.cluster.clone(),
            history,
            begun_at: (self.clock)(),
            base,
            after: before.map(after),
            by: self.agent.to_owned(),
        };
        if !repository.begin_history(&record).await? {
            return Err(Error::NoBase {
                why: "another agent has already started a new timeline".to_owned(),
            });
        }
        let (config, now) = (&self.settings.config, (self.clock)());
        let keep = Keep::new(config.stream.keep, now);
        if let Err(error) = keep.hold(repository, &config.cluster, base, self.agent).await {
            tracing::warn!(%error, snapshot = %base, "cannot place a hold on the base snapshot");
        }
        let position = Position { history, base, after: base.revision(), newest: None };
        Ok(Joined { position, reader })
    }
}

/// The last change that is archived of a history. What cannot be read, or is not signed as it must
/// be, shows nothing.
async fn reached(
    repository: &Repository,
    cluster: &ClusterName,
    history: HistoryId,
    now: DateTime<Utc>,
) -> Result<Revision, Error> {
    let none = Identities::default();
    let finder = Finder::new(repository, cluster, &none, now);
    Ok(finder.last_of(history).await?.map(|last| last.revision).unwrap_or_default())
}

/// The newest history of an etcd cluster that the further repositories have, and the revision that
/// it had reached.
async fn newest_elsewhere(
    settings: &Settings,
    cluster_id: ClusterId,
    now: DateTime<Utc>,
) -> Option<(HistoryId, Revision)> {
    let cluster = &settings.config.cluster;
    let found = each_further(settings, |opened| async move {
        let mut histories = opened.histories(cluster).await?;
        histories.retain(|one| one.cluster_id == cluster_id);
        let Some(newest) = histories.last().copied() else { return Ok(None) };
        // Its name must not be used again, whatever can be read of it.
        let reached = reached(&opened, cluster, newest, now).await.unwrap_or_default();
        Ok(Some((newest, reached)))
    });
    found.await.into_iter().filter_map(|(_, newest)| newest).max()
}
