//! Archives every change: finds out where the archive goes on, and follows the cluster from there.

use std::time::Duration;

use etcdr_schemas::MemberId;
use etcdr_schemas::backoff::Backoff;
use etcdr_schemas::stream::HistoryId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::Error;
use super::archiver::{Archiver, Session};
use super::beginning::{Joined, Why};
use super::received::{Reader, Turn};
use super::records::is_damage;
use super::spool::Spool;
use super::witness::Witness;
use super::writing::Writer;

/// Most revisions that a watch may begin behind: etcd reads a backlog again and again, and writes
/// wait meanwhile (docs/format.md, "The stream").
pub(super) const MOST_BEHIND: i64 = 5000;
/// The same for one that was not behind. Above some 10,000 changes a second, etcd's watches fall
/// behind, and writes wait 0.2 s here.
const MOST_DELAYED: i64 = 20_000;
/// How often an agent looks whether the archive has a hole: whoever can write to the store can make
/// one.
const LOOK_EVERY: Duration = Duration::from_secs(15 * 60);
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

impl<'a> Archiver<'a> {
    /// Archives until `stop` becomes true, and what has changed until then is written. After a
    /// failure, which `failed` hears of, it goes on where it was.
    pub async fn keep_on(&'a self, mut stop: Stop, failed: &(dyn Fn(&Error) + Sync)) {
        let (mut failures, mut outvoted) = (0, Outvoted::default());
        while !*stop.borrow() {
            let began = Instant::now();
            let Err(error) = self.run(&mut stop, &mut outvoted).await else { return };
            // The agent before this one begins the history that both write, unless it is not there.
            if matches!(error, Error::NoBase { .. }) && (self.rank)() > 0 && failures < PATIENT {
                tracing::debug!(%error, "another agent begins the stream");
            } else {
                failed(&error);
            }
            failures = if began.elapsed() > PAUSES.most { 1 } else { failures + 1 };
            let pauses = if matches!(error, Error::Node(_)) { AWAY } else { PAUSES };
            tokio::select! {
                () = sleep(pauses.pause(failures, u32::MAX)) => {}
                () = stopped(&mut stop) => {}
            }
        }
    }

    async fn run(&'a self, stop: &mut Stop, outvoted: &mut Outvoted) -> Result<(), Error> {
        let (mut session, mut joined) = tokio::select! {
            begun = self.start(outvoted) => begun?,
            () = stopped(stop) => return Ok(()),
        };
        outvoted.why = None;
        loop {
            let Err(ended) = self.follow(session.clone(), joined, stop).await else {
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
                self.begin(&session, why).await
            };
            joined = tokio::select! {
                begun = begun => begun?,
                () = stopped(stop) => return Ok(()),
            };
            outvoted.why = None;
        }
    }

    /// Finds out where the archive goes on. Changes that wait on this machine come first; while the
    /// store does not answer, those that follow them are read already.
    async fn start(&'a self, outvoted: &Outvoted) -> Result<(Session, Joined<'a>), Error> {
        let mut spool = Spool::open(self.settings)?;
        let (client, status) = match self.connect(outvoted.member).await {
            Err(error) => {
                self.send_alone(&mut spool).await;
                return Err(error);
            }
            connected => connected?,
        };
        let mut offline = self.read_offline(&client, &status, &spool).await?;
        let repository = match &mut offline {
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
        let lost = match &mut offline {
            Some(offline) => offline.reader.during(send).await??,
            None => send.await?,
        };
        let session = Session { repository, client, status };
        if let Some(why) = &outvoted.why {
            let joined = self.begin(&session, Why::Outvoted(why.clone())).await?;
            return Ok((session, joined));
        }
        let joined = match lost {
            Some(why) => Err(Error::NoBase { why }),
            None => self.join(&session, offline.map(|offline| offline.reader)).await,
        };
        let joined = match joined {
            Err(Error::NoBase { why }) => self.begin(&session, Why::Gap(why)).await?,
            Err(error @ Error::Parted { .. }) => {
                self.begin(&session, Why::Parted(error.to_string())).await?
            }
            Err(Error::Repository(error)) if is_damage(&error) => {
                let why = format!("what is archived is damaged ({error})");
                if self.begins_again_and_again(&session).await? {
                    let why =
                        format!("{why}; if it is not signed, give each agent a `signing_key`");
                    return Err(Error::NoBase { why });
                }
                self.begin(&session, Why::Gap(why)).await?
            }
            joined => joined?,
        };
        Ok((session, joined))
    }

    /// Sends what waits on this machine while no member answers: it may be all that is left.
    async fn send_alone(&self, spool: &mut Spool) {
        if spool.is_empty() {
            return;
        }
        let sent = async { spool.send(&self.settings.open().await?).await };
        if let Err(error) = sent.await {
            tracing::warn!(%error, "changes that wait on this machine are not sent yet");
        }
    }

    /// Reads and writes in turn. What has come is written also when the watch ends.
    async fn follow(
        &'a self,
        session: Session,
        joined: Joined<'_>,
        stop: &mut Stop,
    ) -> Result<(), Error> {
        let Joined { history, after, newest, mut reader } = joined;
        let (witness, comparison) = Witness::new();
        let writer = Writer::new(self, session.clone(), history, (after, newest), witness);
        let mut writer = reader.during(writer).await??;
        let of = (&session, history);
        let ended = tokio::select! {
            ended = self.take_turns(of, &mut reader, &mut writer, stop) => ended,
            never = self.compare(&session, comparison), if self.settings.config.stream.witness => {
                match never {}
            }
        };
        // What follows is in the next snapshot, and what came before is as good as ever.
        if matches!(ended, Ok(()) | Err(Error::Node(_))) || reader.met_too_large {
            writer.end(reader.take()).await?;
        }
        ended
    }

    /// Reading never waits for writing.
    async fn take_turns(
        &self,
        (session, history): (&Session, HistoryId),
        reader: &mut Reader<'_>,
        writer: &mut Writer<'_>,
        stop: &mut Stop,
    ) -> Result<(), Error> {
        let (client, mut looked) = (&session.client, Instant::now());
        let mut tick = tokio::time::interval(self.settings.config.stream.interval.0);
        loop {
            let turn = async {
                tokio::select! {
                    _ = tick.tick() => Turn::Over,
                    () = stopped(stop) => Turn::Last,
                    () = sleep(ASK_EVERY) => Turn::GoesOn,
                }
            };
            let ends = match reader.gather(turn).await? {
                Turn::GoesOn => {
                    writer.leases.note(reader.rows());
                    reader.during(writer.leases.ask(client)).await?;
                    continue;
                }
                turn => turn == Turn::Last,
            };
            // All that the cluster has by now is read first. Otherwise there would mostly be a
            // change more, and nobody could say up to when nothing is missing.
            let asked = (self.clock)();
            let current = reader.during(client.current_revision()).await??;
            // What does not come in time is in etcd, for the next turn or run.
            match timeout(LAST_CHANGES, reader.until(current)).await {
                Ok(Err(error)) if !ends => return Err(error),
                _ => writer.add(reader.take())?,
            }
            reader.during(writer.flush(ends, current, asked)).await??;
            if ends {
                return Ok(());
            }
            if looked.elapsed() > LOOK_EVERY {
                reader.during(self.is_whole(&session.repository, history)).await??;
                looked = Instant::now();
            }
            let behind = reader.behind(current);
            if behind > MOST_DELAYED {
                let why = format!("etcd cannot send changes this fast ({behind} revisions wait)");
                return Err(Error::NoBase { why });
            }
        }
    }
}
