//! What the members hold at one revision: a restore is compared with it, and they are with one
//! another.
//!
//! A member lets no write through while it computes a hash, and so that is rare. From 3.5.5 on it
//! keeps the hashes of its last compactions, which cost nothing: Kubernetes compacts every five
//! minutes.

use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, HashKvReply};
use etcdr_schemas::manifest::HashKv;
use etcdr_schemas::stream::StreamHash;
use etcdr_schemas::{MemberId, Revision};
use tokio::time::{Instant, timeout};

use super::archiver::{Archiver, others};
use crate::Error;
use crate::backup::capture::{Answer, MemberHash, PATIENCE, hash_at, keeps_hashes, reach, weigh};

/// Least time between two hashes that members must compute, and between the start of an agent and
/// the first one: one that is started again and again would stop their writes each time.
const FIRST: Duration = Duration::from_secs(300);

/// Decides when the members are asked, and for which revision.
#[derive(Debug)]
pub(super) struct Prover {
    /// When they have to compute the next one.
    next: Instant,
    /// When they had to last.
    asked: Option<Instant>,
    /// A compaction whose hash they keep.
    kept: Option<Revision>,
    /// The last revision up to which one of them had other changes.
    differs: Option<Revision>,
}

impl Prover {
    /// The members compute a hash once in `every`.
    pub(super) fn new(every: Duration) -> Self {
        Self { next: Instant::now() + every.min(FIRST), asked: None, kept: None, differs: None }
    }

    /// Notes that the cluster was compacted again. Of the compaction before, a member gives the
    /// hash from memory or refuses; that of the newest one it may have to compute.
    pub(super) fn compacted(&mut self, before: Option<Revision>) {
        self.kept = before.or(self.kept);
    }

    /// Notes up to where a member had other changes: their hashes say which one is right.
    pub(super) fn differ(&mut self, at: Option<Revision>) {
        if at > self.differs {
            self.differs = at;
            let soon = self.asked.map_or_else(Instant::now, |asked| asked + FIRST);
            self.next = self.next.min(soon);
        }
    }

    /// What the members hold, so that a restore can be compared with it: at the last revision where
    /// it is time, and else at a compaction.
    ///
    /// # Errors
    /// [`Error::Outvoted`] where most of them hold other data than the one that is watched.
    pub(super) async fn ask(
        &mut self,
        client: &Client,
        with: &Archiver<'_>,
        last: Revision,
    ) -> Result<Option<StreamHash>, Error> {
        let (options, is_due) = (&with.settings.own_member()?, Instant::now() >= self.next);
        let asked = if is_due {
            ask_all(client, options, last, |_| true).await
        } else if let Some(kept) = self.kept.take() {
            ask_all(client, options, kept, keeps_hashes).await
        } else {
            None
        };
        let Some((own, reported)) = asked else { return Ok(None) };
        if is_due {
            let now = Instant::now();
            (self.asked, self.next) = (Some(now), now + with.settings.config.stream.prove.0);
        }
        (with.compared)(&reported);
        if reported.dissented.iter().any(|one| one.member_id == own) {
            Err(Error::Outvoted { member: own, revision: reported.revision })
        } else {
            Ok(Some(reported))
        }
    }
}

/// Asks a member for its hash, and then the others, one after another and the leader last: a member
/// lets no write through while it computes one. Others are left out where their version cannot say
/// it. Gives who the first is, too; `None` when it does not say its hash.
async fn ask_all(
    client: &Client,
    options: &ConnectOptions,
    revision: Revision,
    can: fn(&str) -> bool,
) -> Option<(MemberId, StreamHash)> {
    let reply = client.hash_kv(Some(revision)).await;
    let reply = reply.inspect_err(|error| tracing::debug!(%error, "cannot get the HashKV")).ok()?;
    let (own, mut answers) = (reply.member_id, vec![answer(&reply)]);
    for member in others(client, own).await {
        let asked = async {
            let (client, _) = reach(&member, options).await.ok()?;
            if !can(&client.status().await.ok()?.version) {
                return None;
            }
            hash_at(&client, revision).await.ok()
        };
        match timeout(PATIENCE, asked).await {
            Ok(Some(other)) => answers.push(answer(&other)),
            _ => tracing::debug!(
                member = %member.id,
                "skipping the hash comparison for this member"
            ),
        }
    }
    // The majority says what is right, and without one, the member that is watched.
    let verdict = weigh(revision, own, &answers);
    let right = *verdict.sources(own).first()?.first()?;
    let reported = verdict.seen_from(right).hash_kv?;
    for other in &reported.dissented {
        let other = other.member_id;
        tracing::error!(
            %right,
            %other,
            %revision,
            "hash mismatch: a member's data differs from that of the other members"
        );
    }
    let HashKv { compact_revision, hash, agreed, dissented, .. } = reported;
    Some((own, StreamHash { revision, compact_revision, hash, agreed, dissented }))
}

fn answer(reply: &HashKvReply) -> Answer {
    let HashKvReply { member_id, compact_revision, hash, .. } = *reply;
    Answer { member: member_id, result: Ok(MemberHash { compact_revision, hash }) }
}
