//! Asks the members for their hashes, one after another and the leader last: a member lets no write
//! through while it computes one, and two at once could stop the cluster.
//!
//! The full HashKV is at a current revision, and every member computes it. From 3.5.5 on a member
//! also keeps the hash of each of its last ten compactions, computed with the compaction before.
//! At the newest compaction it may not have one (it was restarted, or the compaction goes on), and
//! computes it then. At the one before, it answers from memory or refuses, and never computes. So
//! one member is asked at the newest compaction, its answer names the one before, and all others
//! are asked there.

use std::time::Duration;

use etcdr_node::{Client, Error as NodeError, HashKvReply};
use etcdr_schemas::manifest::ComputedHashes;
use etcdr_schemas::{EtcdVersion, MemberId, Revision};
use tokio::time::{Instant, sleep};

use super::agreement::{Answer, MemberHash, NoHash};
use super::health::Health;
use super::question::{NoAnswer, PATIENCE, Question, ask, ask_for};
use super::source::Source;

/// A member that can be asked for a hash.
pub(crate) struct Voice<'a> {
    pub(crate) member: MemberId,
    client: &'a Client,
    leader: bool,
    learner: bool,
    version: String,
}

/// The first etcd that keeps right hashes of compactions. From 3.5.5 to 3.5.9, that of a compaction
/// which a restart had interrupted was wrong (etcd's issue 15919).
const KEEPS_HASHES: EtcdVersion = EtcdVersion { major: 3, minor: 5, patch: 10 };

/// How often, and how far apart, a follower is asked that is an instant behind.
const FUTURE: (u32, Duration) = (20, Duration::from_millis(50));

/// The members that answer, in the order in which they are asked: the source first, but a leader
/// last.
pub(crate) fn voices<'a>(source: &'a Source, health: &'a Health) -> Vec<Voice<'a>> {
    let own = source.status().map(|status| (&source.client, status));
    let others = health.others.iter().map(|one| (&one.client, &one.status));
    let mut all: Vec<Voice<'_>> = own
        .into_iter()
        .chain(others)
        .map(|(client, status)| Voice {
            member: status.member_id,
            client,
            leader: status.is_leader(),
            learner: status.learner,
            version: status.version.clone(),
        })
        .collect();
    all.sort_by_key(|voice| voice.leader);
    all
}

/// The answers at a current revision, and the longest time that a member took.
pub(crate) async fn full(
    voices: &[Voice<'_>],
    at: Revision,
    patience: Duration,
) -> (Vec<Answer>, Duration) {
    let (mut answers, mut slowest) = (Vec::new(), Duration::ZERO);
    for voice in voices {
        let began = Instant::now();
        let result = match voice.excuse() {
            Some(excuse) => Err(NoHash::Excused(excuse)),
            None => {
                let question = Question::HashKv(voice.member);
                let asked = ask_for(question, patience, hash_at(voice.client, at)).await;
                asked.map(hash_of).map_err(NoHash::Failed)
            }
        };
        if result.is_ok() {
            slowest = slowest.max(began.elapsed());
        }
        answers.push(Answer { member: voice.member, result });
    }
    (answers, slowest)
}

/// What the hashes of compactions say.
#[derive(Debug, Default)]
pub(crate) struct Cached {
    /// The revision of the compaction that is compared.
    pub(crate) at: Revision,
    pub(crate) answers: Vec<Answer>,
    /// Members that had to compute.
    pub(crate) computed: Option<ComputedHashes>,
}

/// The answers at a compaction, without making a member compute where that can be known. `compact`
/// is the newest compaction; `before` names those that computed its hash for an earlier snapshot.
pub(crate) async fn cached(
    voices: &[Voice<'_>],
    compact: Revision,
    before: Option<&ComputedHashes>,
) -> Cached {
    let knows = |member| {
        before.is_some_and(|seen| seen.revision == compact && seen.members.contains(&member))
    };
    let (mut at_newest, mut computed) = (Vec::new(), Vec::new());
    let mut previous = None;
    let mut waiting = voices.iter();
    for voice in waiting.by_ref() {
        let excuse = voice.excuse_from_cached().or_else(|| {
            knows(voice.member).then(|| {
                computed.push(voice.member);
                format!("the member has no cached hash for the compaction at revision {compact}")
            })
        });
        let result = match excuse {
            Some(excuse) => Err(NoHash::Excused(excuse)),
            None => voice.kept(compact).await,
        };
        match &result {
            Ok(hash) if hash.compact_revision == compact.0 => computed.push(voice.member),
            Ok(hash) if hash.compact_revision > 0 => {
                previous = Some(Revision(hash.compact_revision));
            }
            _ => {}
        }
        at_newest.push(Answer { member: voice.member, result });
        if previous.is_some() {
            break;
        }
    }
    let computed =
        (!computed.is_empty()).then_some(ComputedHashes { revision: compact, members: computed });
    let Some(at) = previous else { return Cached { at: compact, answers: at_newest, computed } };
    let mut answers = Vec::new();
    for voice in voices {
        let result = match voice.excuse_from_cached() {
            Some(excuse) => Err(NoHash::Excused(excuse)),
            None => voice.kept(at).await,
        };
        answers.push(Answer { member: voice.member, result });
    }
    Cached { at, answers, computed }
}

impl Voice<'_> {
    /// etcd lets learners answer nothing but their status, reads of their own, and snapshots.
    fn excuse(&self) -> Option<String> {
        self.learner.then(|| "learners do not serve HashKV".to_owned())
    }

    /// Whether it can be compared by the full HashKV.
    pub(crate) fn counts(&self) -> bool {
        self.excuse().is_none()
    }

    /// Why it cannot be asked for a hash that it keeps.
    pub(crate) fn excuse_from_cached(&self) -> Option<String> {
        let old = || format!("etcd {} does not cache compaction hashes", self.version);
        self.excuse().or_else(|| (!keeps_hashes(&self.version)).then(old))
    }

    /// The hash of a compaction, which the member keeps, or computes where it is the newest one.
    async fn kept(&self, at: Revision) -> Result<MemberHash, NoHash> {
        let question = Question::HashKv(self.member);
        let asked = async {
            match self.client.hash_kv(Some(at)).await {
                Ok(reply) => Ok(Some(reply)),
                Err(NodeError::Revision { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        };
        match ask(question, asked).await {
            Ok(Some(reply)) => Ok(hash_of(reply)),
            Ok(None) => {
                let excuse =
                    format!("the member has no cached hash for the compaction at revision {at}");
                Err(NoHash::Excused(excuse))
            }
            Err(failed) => Err(NoHash::Failed(failed)),
        }
    }
}

/// Whether an etcd keeps the hashes of its compactions.
pub(crate) fn keeps_hashes(version: &str) -> bool {
    version.parse().is_ok_and(|version: EtcdVersion| version >= KEEPS_HASHES)
}

fn hash_of(reply: HashKvReply) -> MemberHash {
    MemberHash { compact_revision: reply.compact_revision, hash: reply.hash }
}

/// The hash of a member at a current revision. A follower may be an instant behind that.
///
/// # Errors
/// Those of [`Client::hash_kv`].
pub async fn hash_at(client: &Client, at: Revision) -> Result<HashKvReply, NodeError> {
    let (most, pause) = FUTURE;
    let mut tries = 0;
    loop {
        match client.hash_kv(Some(at)).await {
            Err(NodeError::Revision { message, .. })
                if message.contains("future") && tries < most =>
            {
                tries += 1;
                sleep(pause).await;
            }
            other => return other,
        }
    }
}

/// Up to where the source has dropped history; `None` when it never has.
pub(crate) async fn newest_compaction(source: &Source) -> Result<Option<Revision>, NoAnswer> {
    ask(Question::CompactRevision, source.client.compact_revision(None)).await
}

/// How long one member may take for a full hash that is expected to take so long.
pub(crate) fn patience(expected: Duration) -> Duration {
    expected.saturating_mul(8).max(PATIENCE * 2)
}
