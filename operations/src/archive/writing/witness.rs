//! A second member, which is asked for the same changes as those that are written
//! (`stream.witness`). Where agents run beside several members, they compare these among
//! themselves.

use std::convert::Infallible;
use std::future::pending;
use std::time::Duration;

use etcdr_schemas::Revision;
use etcdr_schemas::stream::{RowSum, SegmentHead};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use super::archiver::{Archiver, Session, others};
use crate::Error;

/// How long one member is read, until it is the turn of the next one.
const EACH: Duration = Duration::from_secs(3600);
/// Pause after one that does not answer.
const PAUSE: Duration = Duration::from_secs(10);
/// Most segments that wait to be compared; while there are so many, new ones are passed over.
const MOST_WAITING: usize = 64;

/// What was written.
#[derive(Debug, Clone, Copy)]
struct Written {
    first: Revision,
    last: Revision,
    sum: RowSum,
}

/// What other members said of it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Witnessed {
    /// The last revision up to which one had the same rows.
    pub same: Option<Revision>,
    /// The last one up to which one had others.
    pub differs: Option<Revision>,
}

/// Tells what is written, and hears what comes of it.
pub(super) struct Witness {
    written: mpsc::Sender<Written>,
    witnessed: watch::Receiver<Witnessed>,
}

/// The other end.
pub(super) struct Comparison {
    written: mpsc::Receiver<Written>,
    witnessed: watch::Sender<Witnessed>,
}

impl Witness {
    pub(super) fn new() -> (Self, Comparison) {
        let (tell, written) = mpsc::channel(MOST_WAITING);
        let (witnessed, hear) = watch::channel(Witnessed::default());
        (Self { written: tell, witnessed: hear }, Comparison { written, witnessed })
    }

    /// Notes what was written. Nobody waits for its comparison.
    pub(super) fn tell(&self, SegmentHead { first, last, sum, .. }: &SegmentHead) {
        let _ = self.written.try_send(Written { first: *first, last: *last, sum: *sum });
    }

    pub(super) fn progress(&self) -> Witnessed {
        *self.witnessed.borrow()
    }
}

impl Archiver<'_> {
    /// Compares what is written with what the other members have, one after the other.
    pub(super) async fn compare(&self, session: &Session, mut with: Comparison) -> Infallible {
        let mut turn = 0;
        loop {
            if let Err(error) = self.compare_with_one(session, turn, &mut with).await {
                tracing::debug!(
                    %error,
                    "cannot compare changes with this member; trying the next one"
                );
                sleep(PAUSE).await;
            }
            turn += 1;
        }
    }

    async fn compare_with_one(
        &self,
        session: &Session,
        turn: usize,
        with: &mut Comparison,
    ) -> Result<(), Error> {
        let Some(mut next) = with.written.recv().await else { return pending().await };
        let mut members = others(&session.client, session.status.member_id).await;
        let count = members.len().max(1);
        members.rotate_left(turn % count);
        let Some((client, status)) = self.first_of(members).await? else {
            sleep(PAUSE).await;
            return Ok(());
        };
        let mut reader = self.read(&client, Revision(next.first.0 - 1)).await?;
        let began = Instant::now();
        while began.elapsed() < EACH {
            let Written { first, last, sum } = next;
            reader.until(last).await?;
            let theirs = reader.rows().after(Revision(first.0 - 1)).until(last);
            reader.forget(last);
            let same = reader.during(theirs.sum()).await?? == sum;
            if !same {
                let (one, other) = (session.status.member_id, status.member_id);
                tracing::error!(
                    %one,
                    %other,
                    %first,
                    %last,
                    "two members report different changes for the same revisions"
                );
            }
            with.witnessed.send_modify(|witnessed| {
                *(if same { &mut witnessed.same } else { &mut witnessed.differs }) = Some(last);
            });
            next = match reader.during(with.written.recv()).await? {
                Some(next) => next,
                None => return pending().await,
            };
        }
        Ok(())
    }
}
