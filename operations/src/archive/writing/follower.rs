//! Archives every change: finds out where the archive goes on, and follows the cluster from there.

use std::convert::Infallible;
use std::time::Duration;

use etcdr_node::Client;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::{MemberId, Revision};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::archiver::{Archiver, Position, Session};
use super::backlog::Backlog;
use super::changes::{Reader, Turn};
use super::offline_start::OfflineReader;
use super::segment_writer::Writer;
use super::spool::{Spool, waits};
use super::timeline_start::{Joined, Why};
use super::witness::{Comparison, Witness};
use crate::Error;
use crate::archive::reading::timeline_records::is_damage;

/// Most revisions that a running watch may fall behind. Above some 10,000 changes a second, etcd's
/// watches fall behind, and writes wait 0.2 s here.
const MOST_DELAYED: i64 = 20_000;
/// How often a member is asked for leases that changes name. It may be gone before these are
/// written.
const ASK_EVERY: Duration = Duration::from_secs(1);
/// Pauses after a failure.
const PAUSES: Backoff = Backoff { first: Duration::from_secs(1), most: Duration::from_secs(30) };
/// The same while no member answers: changes wait for nothing else when it is back.
const AWAY: Backoff = Backoff { first: Duration::from_secs(1), most: Duration::from_secs(3) };
/// Failures for which another agent is waited for in silence.
const PATIENT: u32 = 4;
/// Time for changes to come that the cluster has already.
const LAST_CHANGES: Duration = Duration::from_secs(2);
/// The time for reading what the cluster has when the archiver is stopped.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for reading responses that had arrived when the watch was given up.
const BUFFERED_TIMEOUT: Duration = Duration::from_millis(100);
/// The time for requesting the last TTLs from a member that may be gone.
const LAST_LEASES_TIMEOUT: Duration = Duration::from_secs(1);
/// Attempts to read what a writer needs from the repository, before the watch is given up.
const MAX_OPEN_ATTEMPTS: u32 = 5;
/// The pause while another agent may begin the history, and between attempts to store a backlog.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// A member that holds other data than the majority: it is not watched again.
#[derive(Default)]
struct Outvoted {
    member: Option<MemberId>,
    /// What was found, until a new history has begun beside another one.
    why: Option<String>,
}

/// Becomes true when the archiver is to end.
type Stop = watch::Receiver<bool>;

/// Returns when the end is asked for.
async fn stopped(stop: &mut Stop) {
    // Without a sender nobody is there to go on for.
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Sleeps, but no longer than until the end is asked for.
async fn pause(duration: Duration, stop: &mut Stop) {
    let _ = timeout(duration, stopped(stop)).await;
}

impl<'a> Archiver<'a> {
    /// Archives until `stop` becomes true, and what has changed until then is written. After a
    /// failure, which `failed` hears of, it goes on where it was.
    pub async fn keep_on(&'a self, stop: Stop, failed: &(dyn Fn(&Error) + Sync)) {
        self.resume(&mut Backlog::default(), stop, failed).await;
    }

    /// Like [`Archiver::keep_on`], for a caller that starts again with another configuration.
    /// Changes that cannot be stored before it returns are left in `backlog`, and the next call
    /// stores them first. End it through `stop`: dropping the future discards changes.
    pub async fn resume(
        &'a self,
        backlog: &mut Backlog,
        mut stop: Stop,
        failed: &(dyn Fn(&Error) + Sync),
    ) {
        self.store_backlog(backlog, &mut stop).await;

        let (mut failures, mut outvoted) = (0, Outvoted::default());
        while !*stop.borrow() && stop.has_changed().is_ok() {
            let began = Instant::now();
            let Err(error) = self.run(backlog, &mut stop, &mut outvoted).await else {
                pause(POLL_INTERVAL, &mut stop).await;
                continue;
            };
            // The agent before this one begins the history that both write, unless it is not there.
            if matches!(error, Error::NoBase { .. }) && (self.rank)() > 0 && failures < PATIENT {
                tracing::debug!(%error, "waiting for another agent to start the timeline");
            } else {
                failed(&error);
            }
            // Agents may start before `etcdr init`, and must not be backing off when it has run.
            if error.is_missing() {
                failures = 0;
                pause(POLL_INTERVAL, &mut stop).await;
                continue;
            }
            failures = if began.elapsed() > PAUSES.most { 1 } else { failures + 1 };
            let pauses = if matches!(error, Error::Node(_)) { AWAY } else { PAUSES };
            pause(pauses.pause(failures, u32::MAX), &mut stop).await;
        }
    }

    /// Returns `Ok` if it is stopped, or if another agent is to begin the history.
    async fn run(
        &'a self,
        backlog: &mut Backlog,
        stop: &mut Stop,
        outvoted: &mut Outvoted,
    ) -> Result<(), Error> {
        let mut offline = None;
        let started = tokio::select! {
            started = self.start(outvoted, &mut offline) => started,
            () = stopped(stop) => Ok(None),
        };
        self.spool_offline(&mut offline).await;
        let Some((mut session, mut joined)) = started? else { return Ok(()) };

        loop {
            outvoted.why = None;
            let Err(ended) = self.follow(&session, joined, backlog, stop).await else {
                return Ok(());
            };
            let why = match &ended {
                Error::NoBase { why } => Why::Gap(why.clone()),
                Error::Parted { .. } => Why::Parted(ended.to_string()),
                Error::Outvoted { member, .. } => {
                    *outvoted = Outvoted { member: Some(*member), why: Some(ended.to_string()) };
                    Why::Outvoted(ended.to_string())
                }
                _ => return Err(ended),
            };
            let begun = async {
                if outvoted.why.is_some() {
                    (session.client, session.status) = self.connect(outvoted.member).await?;
                }
                // The repository may have been initialized again.
                session.repository = self.open(false).await?;
                self.begin(&session, why).await
            };
            let begun = tokio::select! {
                biased;
                () = stopped(stop) => None,
                begun = begun => begun?,
            };
            let Some(begun) = begun else { return Ok(()) };
            joined = begun;
        }
    }

    /// Finds out where the archive goes on. Changes that wait on this machine come first; while the
    /// store does not answer, those that follow them are read already.
    ///
    /// Those are left in `offline` unless the history takes them over.
    async fn start(
        &'a self,
        outvoted: &Outvoted,
        offline: &mut Option<OfflineReader<'a>>,
    ) -> Result<Option<(Session, Joined<'a>)>, Error> {
        let mut spool = Spool::open(self.settings)?;
        let (client, status) = match self.connect(outvoted.member).await {
            Err(error) => {
                self.send_alone(&mut spool).await;
                return Err(error);
            }
            connected => connected?,
        };
        *offline = self.read_offline(&client, &status, &spool).await?;
        let repository = match offline {
            Some(offline) => self.open_while_reading(offline, &mut spool).await?,
            None => self.open(!spool.is_empty()).await?,
        };
        let send = async {
            let mut lost = None;
            while !spool.is_empty() {
                match spool.send(&repository).await {
                    Err(Error::NoBase { why }) => lost = Some(why),
                    sent => drop(sent?),
                }
                if !spool.is_empty() {
                    sleep(PAUSES.first).await;
                }
            }
            Ok::<_, Error>(lost)
        };
        let lost = match offline {
            Some(offline) => offline.reader.during(send).await??,
            None => send.await?,
        };
        let session = Session { repository, client, status };
        let why = match (&outvoted.why, lost) {
            (Some(why), _) => {
                *offline = None;
                Why::Outvoted(why.clone())
            }
            (None, Some(why)) => Why::Gap(why),
            (None, None) => match self.join(&session, offline).await {
                Ok(joined) => return Ok(Some((session, joined))),
                Err(error) => self.reason_to_begin(&session, error).await?,
            },
        };
        self.spool_offline(offline).await;
        Ok(self.begin(&session, why).await?.map(|joined| (session, joined)))
    }

    /// Returns the error of joining a history, unless a new history resolves it.
    async fn reason_to_begin(&self, session: &Session, error: Error) -> Result<Why, Error> {
        match error {
            Error::NoBase { why } => Ok(Why::Gap(why)),
            Error::Parted { .. } => Ok(Why::Parted(error.to_string())),
            Error::Repository(error) if is_damage(&error) => {
                let why = format!("the change archive is corrupt ({error})");
                if self.begins_again_and_again(session).await? {
                    let why = format!(
                        "{why}; if signatures are missing, set `signing_key` on every agent"
                    );
                    return Err(Error::NoBase { why });
                }
                Ok(Why::Gap(why))
            }
            error => Err(error),
        }
    }

    /// Spools the changes that were read while the store was unavailable, and ends that watch.
    async fn spool_offline(&self, offline: &mut Option<OfflineReader<'a>>) {
        let Some(reader) = offline else { return };
        let kept = async { self.keep(reader, &mut Spool::open(self.settings)?).await };
        if let Err(error) = kept.await {
            tracing::error!(%error, "cannot spool changes that were read from etcd");
        }
        *offline = None;
    }

    /// Sends what waits on this machine while no member answers: it may be all that is left.
    async fn send_alone(&self, spool: &mut Spool) {
        if spool.is_empty() {
            return;
        }
        let sent = async { spool.send(&self.settings.open().await?).await };
        if let Err(error) = sent.await {
            tracing::warn!(%error, "cannot upload spooled changes yet");
        }
    }

    /// Reads and writes in turn. However the watch ends, its changes are stored before this
    /// returns, or left in `backlog` if the archiver is stopped.
    async fn follow(
        &'a self,
        session: &Session,
        joined: Joined<'_>,
        backlog: &mut Backlog,
        stop: &mut Stop,
    ) -> Result<(), Error> {
        let Joined { position, mut reader } = joined;
        let (mut writer, comparison) =
            reader.complete(self.open_writer(session, position, stop)).await?;

        let ended = tokio::select! {
            Err(error) = self.take_turns(&session.client, &mut reader, &mut writer) => Err(error),
            () = stopped(stop) => Ok(()),
            never = self.compare(session, comparison), if self.settings.config.stream.witness => {
                match never {}
            }
        };

        // Failures no longer matter: the rows that were read are stored either way.
        if ended.is_ok() {
            let _ = timeout(STOP_TIMEOUT, self.catch_up(&session.client, &mut reader, &mut writer))
                .await;
        }
        let _ = reader.during(sleep(BUFFERED_TIMEOUT)).await;
        writer.add(reader.take());
        drop(reader);
        let _ = timeout(LAST_LEASES_TIMEOUT, writer.leases.ask(&session.client)).await;

        backlog.adopt(writer, ended.as_ref().err());
        self.store_backlog(backlog, stop).await;
        ended
    }

    /// Creates the writer, and retries while the store is unavailable: the watch is open already.
    async fn open_writer(
        &self,
        session: &Session,
        position: Position,
        stop: &mut Stop,
    ) -> Result<(Writer, Comparison), Error> {
        let mut attempts = 0;
        loop {
            let (witness, comparison) = Witness::new();
            attempts += 1;
            match Writer::new(self, session.clone(), position.clone(), witness).await {
                Err(Error::Repository(error))
                    if waits(&error) && attempts < MAX_OPEN_ATTEMPTS && !*stop.borrow() =>
                {
                    pause(POLL_INTERVAL, stop).await;
                }
                writer => return Ok((writer?, comparison)),
            }
        }
    }

    /// Stores the backlog, and retries until the archiver is stopped.
    async fn store_backlog(&self, backlog: &mut Backlog, stop: &mut Stop) {
        if backlog.store(self).await {
            return;
        }
        tracing::warn!("the storage backend is unavailable; buffering changes in memory");
        while !*stop.borrow() && stop.has_changed().is_ok() {
            pause(POLL_INTERVAL, stop).await;
            if backlog.store(self).await {
                return;
            }
        }
    }

    /// Reading never waits for writing.
    async fn take_turns(
        &self,
        client: &Client,
        reader: &mut Reader<'_>,
        writer: &mut Writer,
    ) -> Result<Infallible, Error> {
        let mut tick = tokio::time::interval(self.settings.config.stream.interval.0);
        loop {
            let turn = async {
                tokio::select! {
                    _ = tick.tick() => Turn::Over,
                    () = sleep(ASK_EVERY) => Turn::GoesOn,
                }
            };
            if reader.gather(turn).await? == Turn::GoesOn {
                writer.leases.note(reader.rows());
                reader.during(writer.leases.ask(client)).await?;
                continue;
            }

            let current = self.catch_up(client, reader, writer).await?;
            reader.during(writer.flush(self)).await??;
            let behind = reader.behind(current);
            if behind > MOST_DELAYED {
                let why = format!("the watch on etcd has fallen {behind} revisions behind");
                return Err(Error::NoBase { why });
            }
        }
    }

    /// Passes all that the cluster has by now to the writer, and returns that revision. Otherwise
    /// there would mostly be a change more, and no time up to which nothing is missing.
    async fn catch_up(
        &self,
        client: &Client,
        reader: &mut Reader<'_>,
        writer: &mut Writer,
    ) -> Result<Revision, Error> {
        let asked = (self.clock)();
        let current = reader.during(client.current_revision()).await??;
        // What does not come in time is in etcd, for the next turn or run.
        if let Ok(read) = timeout(LAST_CHANGES, reader.until(current)).await {
            read?;
        }
        writer.add(reader.take());
        writer.observe(current, asked);
        Ok(current)
    }
}
