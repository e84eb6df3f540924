//! Asks what is worth knowing of the cluster before a capture: members, alarms, the linearizable
//! revision, and how the other members are. What cannot be asked is noted, and the capture goes on.

use etcdr_node::{Client, ConnectOptions, Error as NodeError, Status};
use etcdr_schemas::manifest::{Alarm, Member};
use etcdr_schemas::{MemberId, Notice, NoticeKind, Quorum, Revision};
use futures_util::future::join_all;

use super::question::{NoAnswer, PATIENCE, Question, ask};
use super::quorum::{self, Read, Voices};
use super::source::Source;
use super::v2_store;

/// Most URLs of one member that are tried.
const MAX_URLS: usize = 8;

/// Most members that are asked; etcd advises against more than seven.
const MAX_MEMBERS: usize = 32;

/// What is known of the cluster before the capture.
pub(crate) struct Health {
    /// The members; empty when they are not known.
    pub(crate) members: Vec<Member>,
    pub(crate) alarms: Vec<Alarm>,
    /// The newest revision that the cluster is known to have reached.
    pub(crate) revision: Revision,
    /// Whether there is quorum; `None` when nothing speaks for or against it.
    pub(crate) quorum: Option<Quorum>,
    /// The other members that answered.
    pub(crate) others: Vec<Reached>,
    /// What could not be asked.
    pub(crate) unasked: Vec<NoAnswer>,
    /// Whether the source has answered nothing at all.
    pub(crate) silent: bool,
    /// Whether the source has keys in etcd's v2 store.
    pub(crate) v2_keys: bool,
    /// What etcd reports of itself.
    pub(crate) warnings: Vec<Notice>,
}

/// A member that answered, and the connection to it.
pub(crate) struct Reached {
    pub(crate) client: Client,
    pub(crate) options: ConnectOptions,
    pub(crate) status: Status,
}

impl Health {
    /// Whether the cluster is known to have lost its quorum.
    pub(crate) fn lost(&self) -> Option<Quorum> {
        self.quorum.filter(|quorum| !quorum.held)
    }

    /// Reasons not to trust a snapshot at this revision: no quorum, lag, CORRUPT. Not to know
    /// something is none.
    pub(crate) fn suspicions(&self, saved: Revision) -> Vec<String> {
        let mut reasons = Vec::new();
        if let Some(lost) = self.lost() {
            reasons.push(format!("{lost}; unreachable members may have newer data"));
        }
        if saved < self.revision {
            reasons.push(format!(
                "the source member was at revision {saved}, behind the cluster's revision {}",
                self.revision
            ));
        }
        let corrupt = self.alarms.iter().filter(|alarm| alarm.kind == "CORRUPT");
        reasons.extend(
            corrupt.map(|alarm| format!("member {} has raised a CORRUPT alarm", alarm.member_id)),
        );
        reasons
    }
}

/// Asks for members, alarms and the linearizable revision, and the other members how they are. A
/// cluster that answers none of it is saved, too: that may be the last chance.
///
/// The linearizable read is served by the source itself, after it has applied everything up to it:
/// the snapshot that is opened next holds at least this revision.
pub(crate) async fn examine(source: &Source) -> Health {
    let mut unasked: Vec<NoAnswer> = source.status.as_ref().err().cloned().into_iter().collect();
    let (read, alarms, members, v2_keys) = tokio::join!(
        linearizable(source),
        raised(source),
        // Not linearizable: that would need quorum, and a list that is a moment old does as well.
        ask(Question::Members, source.client.member_list(false)),
        v2_store::has_v2_keys(source),
    );
    let hangs = |failed: Option<&NoAnswer>| failed.is_some_and(|failed| !failed.refused);
    let silent = hangs(source.status.as_ref().err())
        && hangs(read.as_ref().err())
        && hangs(alarms.as_ref().err())
        && hangs(members.as_ref().err());
    let mut known = |failed: NoAnswer| unasked.push(failed);
    let outcome = match &read {
        Ok(_) => Read::Answered,
        Err(failed) if failed.refused => Read::NotAsked,
        Err(_) => Read::Failed,
    };
    let read = read.map_err(&mut known).ok();
    let alarms = alarms.map_err(&mut known).ok();
    let members = members.map_err(&mut known).unwrap_or_default();
    let (others, mute) = ask_others(source, &members).await;
    let quorum = quorum::judge(outcome, voices(source, &members, &others));
    unasked.extend(mute);
    let status = source.status();
    let mut warnings = Vec::from_iter(v2_keys.then(v2_store::warning));
    let raised = alarms.unwrap_or_else(|| status.map(reported_alarms).unwrap_or_default());
    warnings.extend(raised.iter().map(Alarm::notice));
    let reports = status.map_or(&[][..], |status| &status.errors);
    let own = |error: &&String| !error.contains(ALARM) && !error.contains("no leader");
    warnings.extend(
        reports
            .iter()
            .filter(own)
            .map(|error| NoticeKind::MemberErrors.with(format!("etcd reports: {error}"))),
    );
    Health {
        revision: newest(read, &others),
        members,
        alarms: raised,
        quorum,
        others,
        unasked,
        silent,
        v2_keys,
        warnings,
    }
}

/// A read needs a leader; without one it would only be waited for.
async fn linearizable(source: &Source) -> Result<Revision, NoAnswer> {
    match source.knows_leader() {
        Some(false) => Err(NoAnswer::new(Question::LinearizableRead, NO_LEADER)),
        _ => ask(Question::LinearizableRead, source.client.current_revision()).await,
    }
}

/// So does the list of alarms: all members agree on it.
async fn raised(source: &Source) -> Result<Vec<Alarm>, NoAnswer> {
    match source.knows_leader() {
        Some(false) => Err(NoAnswer::new(Question::Alarms, NO_LEADER)),
        _ => ask(Question::Alarms, source.client.alarms()).await,
    }
}

const NO_LEADER: &str = "the member has no leader";

/// What stands before the kind of an alarm in a member's own report (etcd's `AlarmMember` as text).
const ALARM: &str = "alarm:";

/// The alarms that a member reports with its status: there they need no quorum.
#[must_use]
pub fn reported_alarms(status: &Status) -> Vec<Alarm> {
    let parse = |error: &String| {
        let (member, rest) = error.trim().strip_prefix("memberID:")?.split_once(' ')?;
        let kind = rest.trim().strip_prefix(ALARM)?;
        Some(Alarm { member_id: MemberId(member.parse().ok()?), kind: kind.to_owned() })
    };
    status.errors.iter().filter_map(parse).collect()
}

/// The linearizable revision, and where it could not be read what the other members have reached.
/// (Those are asked after a read: what is written meanwhile is no lag.)
fn newest(read: Option<Revision>, others: &[Reached]) -> Revision {
    let reached = others.iter().map(|one| one.status.revision).max();
    read.or(reached).unwrap_or_default()
}

fn voices(source: &Source, members: &[Member], others: &[Reached]) -> Voices {
    let votes = |id: MemberId| members.iter().any(|member| member.id == id && !member.learner);
    let answered = source.status().into_iter().chain(others.iter().map(|one| &one.status));
    let leaders: Vec<bool> = answered.clone().map(|status| status.leader.is_some()).collect();
    Voices {
        voters: members.iter().filter(|member| !member.learner).count(),
        answering: answered.filter(|status| votes(status.member_id)).count(),
        leader: (!leaders.is_empty()).then(|| leaders.contains(&true)),
    }
}

/// All members but the source, at once.
async fn ask_others(source: &Source, members: &[Member]) -> (Vec<Reached>, Vec<NoAnswer>) {
    let own = source.member();
    let others = members.iter().filter(|member| Some(member.id) != own).take(MAX_MEMBERS);
    let asked = others.map(|member| async move {
        let question = Question::MemberStatus(member.id);
        let reached = async {
            let (client, options) = reach(member, &source.options).await?;
            let status = client.status().await?;
            if status.member_id == member.id {
                Ok(Reached { client, options, status })
            } else {
                Err(ReachError::Other(options.endpoint, status.member_id))
            }
        };
        let reached = tokio::time::timeout(PATIENCE, reached).await;
        let reached = reached.unwrap_or(Err(ReachError::Late));
        reached.map_err(|error| NoAnswer::new(question, error.to_string()))
    });
    let (mut reached, mut silent) = (Vec::new(), Vec::new());
    for result in join_all(asked).await {
        match result {
            Ok(one) => reached.push(one),
            Err(failed) => silent.push(failed),
        }
    }
    (reached, silent)
}

/// Why a member was not reached.
#[derive(Debug, thiserror::Error)]
pub enum ReachError {
    /// It was added and never started.
    #[error("the member has not started yet")]
    NotStarted,
    /// Clients cannot know where it is.
    #[error("the member does not advertise a client URL")]
    NoUrl,
    /// It cannot be asked.
    #[error(transparent)]
    Node(#[from] NodeError),
    /// Another member answers at its URL.
    #[error("a different member ({1}) responded at {0}")]
    Other(String, MemberId),
    /// It does not answer in time.
    #[error("timed out after {} s", PATIENCE.as_secs())]
    Late,
    /// It was removed.
    #[error("the member was removed from the cluster")]
    Removed,
}

/// Connects to a member by one of its client URLs.
///
/// # Errors
/// The error of the last URL, or that there is none.
pub async fn reach(
    member: &Member,
    options: &ConnectOptions,
) -> Result<(Client, ConnectOptions), ReachError> {
    let mut last = match member.name.as_str() {
        "" => ReachError::NotStarted,
        _ => ReachError::NoUrl,
    };
    for url in member.client_urls.iter().take(MAX_URLS) {
        let mut options = options.at(url);
        options.dial_timeout = options.dial_timeout.min(PATIENCE);
        match Client::connect(&options).await {
            Ok(client) => return Ok((client, options)),
            Err(error) => last = error.into(),
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::{ClusterId, RaftIndex, Term};

    use super::*;

    #[test]
    fn alarms_are_read_from_a_members_status() {
        let errors = ["memberID:7 alarm:CORRUPT ", "etcdserver: no leader", "memberID:x alarm:Y"];
        let status = Status {
            cluster_id: ClusterId(1),
            member_id: MemberId(1),
            revision: Revision(1),
            raft_term: Term(1),
            raft_index: RaftIndex(1),
            raft_applied_index: RaftIndex(1),
            leader: None,
            learner: false,
            version: String::new(),
            storage_version: None,
            db_size: 0,
            db_size_in_use: 0,
            errors: errors.map(str::to_owned).to_vec(),
        };
        let alarm = Alarm { member_id: MemberId(7), kind: "CORRUPT".to_owned() };
        assert_eq!(reported_alarms(&status), [alarm]);
    }
}
