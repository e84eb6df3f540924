//! How a member that has lost its data comes back: as a new one, and only while the others have
//! quorum after each step.
//!
//! ```text
//! remove the old member -> add a learner -> start it empty -> promote it when it has caught up
//! ```
//! Each step is decided anew from the list of members, so that a node that is killed goes on where
//! it was.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use etcdr_node::{Client, ConnectOptions, Error as NodeError};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{ClusterId, MemberId};
use futures_util::future::join_all;

/// Longest wait for one member.
const PATIENCE: Duration = Duration::from_secs(3);
/// Most endpoints that are asked.
const MAX_ASKED: usize = 32;

/// The member that comes back.
#[derive(Debug, Clone)]
pub struct Returning {
    /// Its name.
    pub name: String,
    /// Where its peers reach it, sorted.
    pub peer_urls: Vec<String>,
    /// The member that it was, where that is known.
    pub lost: Option<MemberId>,
    /// Its cluster, where that is known.
    pub cluster_id: Option<ClusterId>,
}

/// What the others say.
#[derive(Debug)]
pub struct Others {
    /// How members are reached.
    connect: ConnectOptions,
    client: Client,
    cluster_id: ClusterId,
    leader: Option<MemberId>,
    members: Vec<Member>,
    /// Those that answer and know a leader.
    serving: BTreeSet<MemberId>,
}

/// The next step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// The old member is removed.
    Remove(MemberId),
    /// A new one is added that does not vote yet.
    Add,
    /// It is started with an empty data directory and these members: `a=URL,b=URL`.
    Start {
        /// Its new id.
        member: MemberId,
        /// Its cluster.
        cluster: ClusterId,
        /// All members, itself among them.
        members: Vec<Member>,
        /// The value of `--initial-cluster`.
        initial_cluster: String,
    },
}

/// Why there is no next step now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// No other member answers, or none knows a leader.
    NoCluster(String),
    /// The cluster that answers is another one.
    OtherCluster(ClusterId),
    /// Too few of the others serve.
    TooFew {
        /// Voters that serve.
        serving: usize,
        /// Voters that must.
        needed: usize,
    },
    /// It is the only member: its data were all that there was.
    Alone,
    /// The member that is thought lost answers.
    Alive(MemberId),
    /// The recorded member has another name or other URLs now.
    Changed(MemberId),
    /// Another member has these peer URLs.
    UrlsTaken(MemberId),
    /// Another member is just joining, and etcd takes one at a time.
    AnotherLearner(MemberId),
    /// etcd refuses the step now.
    Refused(String),
}

impl Obstacle {
    /// Whether time may remove it.
    #[must_use]
    pub const fn passes(&self) -> bool {
        match self {
            Self::NoCluster(_)
            | Self::TooFew { .. }
            | Self::AnotherLearner(_)
            | Self::Refused(_) => true,
            Self::OtherCluster(_)
            | Self::Alone
            | Self::Alive(_)
            | Self::Changed(_)
            | Self::UrlsTaken(_) => false,
        }
    }
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoCluster(why) => {
                write!(f, "no other member can process a membership change: {why}")
            }
            Self::OtherCluster(id) => {
                write!(f, "the reachable members belong to a different cluster, {id}")
            }
            Self::TooFew { serving, needed } => {
                write!(
                    f,
                    "too few other voting members are healthy: found {serving}, but need {needed}"
                )
            }
            Self::Alone => f.write_str("this was the only member of its cluster"),
            Self::Alive(id) => {
                write!(f, "member {id} is still responding, so it is running elsewhere")
            }
            Self::Changed(id) => {
                write!(f, "member {id} has a different name or different peer URLs")
            }
            Self::UrlsTaken(id) => write!(f, "member {id} already uses this host's peer URLs"),
            Self::AnotherLearner(id) => write!(f, "learner {id} must be promoted or removed first"),
            Self::Refused(why) => write!(f, "etcd rejected the membership change for now: {why}"),
        }
    }
}

const fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

/// Decides the next step. `members` are all of the cluster, `serving` those that answer and know a
/// leader.
///
/// # Errors
/// What is in the way.
pub fn next_step(
    own: &Returning,
    cluster: ClusterId,
    members: &[Member],
    serving: &BTreeSet<MemberId>,
) -> Result<Step, Obstacle> {
    if own.cluster_id.is_some_and(|known| known != cluster) {
        return Err(Obstacle::OtherCluster(cluster));
    }
    let same_urls = |member: &Member| {
        let mut urls = member.peer_urls.clone();
        urls.sort();
        urls == own.peer_urls
    };
    let lost = own.lost.and_then(|lost| members.iter().find(|member| member.id == lost));
    let others = |but: Option<MemberId>| {
        let voters = members.iter().filter(|member| !member.learner && Some(member.id) != but);
        let voters: Vec<_> = voters.map(|member| member.id).collect();
        let serve = voters.iter().filter(|id| serving.contains(id)).count();
        (voters.len(), serve)
    };
    if let Some(lost) = lost {
        if serving.contains(&lost.id) {
            return Err(Obstacle::Alive(lost.id));
        }
        if !same_urls(lost) || !(lost.name.is_empty() || lost.name == own.name) {
            return Err(Obstacle::Changed(lost.id));
        }
        let (left, serve) = others(Some(lost.id));
        if left == 0 {
            return Err(Obstacle::Alone);
        }
        // Both the cluster that must agree to it, and the one that is left.
        let voters = left + usize::from(!lost.learner);
        let needed = quorum(voters).max(quorum(left));
        return if serve >= needed {
            Ok(Step::Remove(lost.id))
        } else {
            Err(Obstacle::TooFew { serving: serve, needed })
        };
    }
    if let Some(ours) = members.iter().find(|member| same_urls(member)) {
        return if ours.learner && ours.name.is_empty() {
            Ok(Step::Start {
                member: ours.id,
                cluster,
                members: members.to_vec(),
                initial_cluster: initial_cluster(members, ours.id, &own.name),
            })
        } else {
            Err(Obstacle::UrlsTaken(ours.id))
        };
    }
    if let Some(other) = members.iter().find(|member| member.learner) {
        return Err(Obstacle::AnotherLearner(other.id));
    }
    let (voters, serve) = others(None);
    if serve >= quorum(voters) {
        Ok(Step::Add)
    } else {
        Err(Obstacle::TooFew { serving: serve, needed: quorum(voters) })
    }
}

/// The value of `--initial-cluster`. Members that have not started have no name yet.
fn initial_cluster(members: &[Member], own: MemberId, name: &str) -> String {
    let pairs = members.iter().flat_map(|member| {
        let name = match member.name.as_str() {
            _ if member.id == own => name.to_owned(),
            "" => member.id.to_string(),
            name => name.to_owned(),
        };
        member.peer_urls.iter().map(move |url| format!("{name}={url}"))
    });
    pairs.collect::<Vec<_>>().join(",")
}

impl Others {
    /// Asks the other members, at these endpoints, who belongs to the cluster and who serves.
    ///
    /// # Errors
    /// [`Obstacle::NoCluster`].
    pub async fn ask(
        connect: &ConnectOptions,
        endpoints: &[String],
        own: Option<MemberId>,
    ) -> Result<Self, Obstacle> {
        let mut why = "this host has no record of any other member".to_owned();
        for endpoint in endpoints.iter().take(MAX_ASKED) {
            match Self::ask_one(&connect.at(endpoint), own).await {
                Ok(others) => return Ok(others),
                Err(error) => why = error.to_string(),
            }
        }
        Err(Obstacle::NoCluster(why))
    }

    async fn ask_one(connect: &ConnectOptions, own: Option<MemberId>) -> Result<Self, NodeError> {
        let late = |_| NodeError::Timeout {
            endpoint: connect.endpoint.clone(),
            call: "MemberList",
            after: PATIENCE,
        };
        let asked = async {
            let client = Client::connect(connect).await?;
            let status = client.status().await?;
            // etcd 3.4 answers for the list from its memory: only a read shows that there is a
            // leader.
            client.current_revision().await?;
            let members = client.member_list(true).await?;
            Ok::<_, NodeError>((client, status, members))
        };
        let asked = tokio::time::timeout(PATIENCE, asked).await.map_err(late)?;
        let (client, status, members) = asked?;
        let looks = members.iter().take(MAX_ASKED).map(|member| serves(connect, member, own));
        let serving = join_all(looks).await.into_iter().flatten().collect();
        let (cluster_id, leader) = (status.cluster_id, status.leader);
        Ok(Self { connect: connect.clone(), client, cluster_id, leader, members, serving })
    }

    /// The next step of a member that comes back.
    ///
    /// # Errors
    /// What is in the way.
    pub fn next(&self, own: &Returning) -> Result<Step, Obstacle> {
        next_step(own, self.cluster_id, &self.members, &self.serving)
    }

    /// Removes a member, or adds one that does not vote yet; a start is not for the others to do.
    ///
    /// # Errors
    /// [`Obstacle::Refused`].
    pub async fn carry_out(&self, step: &Step, own: &Returning) -> Result<(), Obstacle> {
        let membership = self.client.membership();
        let done = match step {
            Step::Remove(member) => membership.remove(*member).await,
            Step::Add => membership.add_learner(own.peer_urls.clone()).await.map(drop),
            Step::Start { .. } => Ok(()),
        };
        done.map_err(|error| Obstacle::Refused(error.to_string()))
    }

    /// The member that has this name and these peer URLs: what a person who gives its data up means
    /// where this machine remembers nothing.
    #[must_use]
    pub fn namesake(&self, own: &Returning) -> Option<MemberId> {
        let same = |member: &&Member| {
            let mut urls = member.peer_urls.clone();
            urls.sort();
            urls == own.peer_urls && member.name == own.name
        };
        self.members.iter().find(same).map(|member| member.id)
    }

    /// Returns the member that has the peer URLs of `own`.
    pub(crate) fn member_at(&self, own: &Returning) -> Option<&Member> {
        self.members.iter().find(|member| {
            let mut urls = member.peer_urls.clone();
            urls.sort();
            urls == own.peer_urls
        })
    }

    /// Returns the step that will follow once the member `own.lost` has been stopped.
    pub(crate) fn next_once_stopped(&self, own: &Returning) -> Result<Step, Obstacle> {
        let mut serving = self.serving.clone();
        serving.retain(|id| Some(*id) != own.lost);
        next_step(own, self.cluster_id, &self.members, &serving)
    }

    /// Their cluster.
    #[must_use]
    pub const fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// The member that does not vote yet, where there is one.
    #[must_use]
    pub fn learner(&self) -> Option<MemberId> {
        self.members.iter().find(|member| member.learner).map(|member| member.id)
    }

    /// Whether a member does not vote yet.
    #[must_use]
    pub fn is_learner(&self, member: MemberId) -> bool {
        self.members.iter().any(|one| one.id == member && one.learner)
    }

    /// Lets a learner vote, where it has caught up.
    ///
    /// # Errors
    /// [`Obstacle::Refused`].
    pub async fn promote(&self, member: MemberId) -> Result<(), Obstacle> {
        // Where users have passwords, other members do not pass it on to the leader (etcd 3.4, and
        // 3.5 before 3.5.28).
        let leader = self.leader().await;
        let promoted = leader.as_ref().unwrap_or(&self.client).membership().promote(member).await;
        promoted.map_err(|error| Obstacle::Refused(error.to_string()))
    }

    /// The leader, where it can be reached.
    async fn leader(&self) -> Option<Client> {
        let leader = self.members.iter().find(|member| Some(member.id) == self.leader)?;
        for url in &leader.client_urls {
            let connect = self.connect.at(url);
            let connected = tokio::time::timeout(PATIENCE, Client::connect(&connect)).await;
            if let Ok(Ok(client)) = connected {
                return Some(client);
            }
        }
        None
    }

    /// Removes a member that leaves for good, where the cluster keeps its quorum without it.
    ///
    /// # Errors
    /// What is in the way.
    pub async fn leave(&self, member: MemberId) -> Result<(), Obstacle> {
        self.can_go(member)?;
        let removed = self.client.membership().remove(member).await;
        removed.map_err(|error| Obstacle::Refused(error.to_string()))
    }

    fn can_go(&self, member: MemberId) -> Result<(), Obstacle> {
        let voters = self.members.iter().filter(|one| !one.learner && one.id != member);
        let voters: Vec<_> = voters.map(|one| one.id).collect();
        let serving = voters.iter().filter(|id| self.serving.contains(id)).count();
        match quorum(voters.len()) {
            _ if voters.is_empty() => Err(Obstacle::Alone),
            needed if serving < needed => Err(Obstacle::TooFew { serving, needed }),
            _ => Ok(()),
        }
    }
}

/// The member, where it answers and knows a leader.
async fn serves(
    connect: &ConnectOptions,
    member: &Member,
    own: Option<MemberId>,
) -> Option<MemberId> {
    for url in &member.client_urls {
        let connect = connect.at(url);
        let asked = async { Client::connect(&connect).await?.status().await };
        if let Ok(Ok(status)) = tokio::time::timeout(PATIENCE, asked).await
            && status.member_id == member.id
            && (status.leader.is_some() || Some(member.id) == own)
        {
            return Some(member.id);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: ClusterId = ClusterId(9);

    fn member(id: u64, name: &str, learner: bool) -> Member {
        Member {
            id: MemberId(id),
            name: name.to_owned(),
            peer_urls: vec![format!("http://{id}:2380")],
            client_urls: Vec::new(),
            learner,
        }
    }

    /// Member 3 of three lost its data.
    fn own() -> Returning {
        Returning {
            name: "c".to_owned(),
            peer_urls: vec!["http://3:2380".to_owned()],
            lost: Some(MemberId(3)),
            cluster_id: Some(CLUSTER),
        }
    }

    fn decide(own: &Returning, members: &[Member], serving: &[u64]) -> Result<Step, Obstacle> {
        let serving = serving.iter().map(|id| MemberId(*id)).collect();
        next_step(own, CLUSTER, members, &serving)
    }

    #[test]
    fn a_member_comes_back_step_by_step() {
        let (one, two) = (member(1, "a", false), member(2, "b", false));
        let three = [one.clone(), two.clone(), member(3, "c", false)];
        assert_eq!(decide(&own(), &three, &[1, 2]), Ok(Step::Remove(MemberId(3))));
        assert_eq!(decide(&own(), &three[..2], &[1, 2]), Ok(Step::Add));
        let mut learner = member(4, "", true);
        learner.peer_urls = own().peer_urls;
        let step = decide(&own(), &[one, two, learner], &[1, 2]).unwrap();
        let Step::Start { member, initial_cluster, .. } = step else { panic!("{step:?}") };
        assert_eq!(member, MemberId(4));
        assert_eq!(initial_cluster, "a=http://1:2380,b=http://2:2380,c=http://3:2380");
    }

    #[test]
    fn nothing_is_done_that_could_cost_the_quorum_or_hit_another_member() {
        let three = || vec![member(1, "a", false), member(2, "b", false), member(3, "c", false)];
        let too_few = |serving, needed| Err(Obstacle::TooFew { serving, needed });
        assert_eq!(decide(&own(), &three(), &[1]), too_few(1, 2));
        assert_eq!(decide(&own(), &three(), &[1, 2, 3]), Err(Obstacle::Alive(MemberId(3))));
        assert_eq!(decide(&own(), &three()[..2], &[1]), too_few(1, 2));
        assert_eq!(decide(&own(), &three()[2..], &[]), Err(Obstacle::Alone));
        let mut renamed = three();
        renamed[2].name = "other".to_owned();
        assert_eq!(decide(&own(), &renamed, &[1, 2]), Err(Obstacle::Changed(MemberId(3))));
        let mut joining = three();
        joining[2] = member(5, "d", true);
        let another = Err(Obstacle::AnotherLearner(MemberId(5)));
        assert_eq!(decide(&own(), &joining, &[1, 2]), another);
        let mut taken = three();
        taken[2].id = MemberId(7);
        assert_eq!(decide(&own(), &taken, &[1, 2, 7]), Err(Obstacle::UrlsTaken(MemberId(7))));
        let stranger = Returning { cluster_id: Some(ClusterId(8)), ..own() };
        assert_eq!(decide(&stranger, &three(), &[1, 2]), Err(Obstacle::OtherCluster(CLUSTER)));
        // Four voters: without one, three are left, and two of them are enough; but now three of
        // four must agree.
        let four = [three(), vec![member(4, "d", false)]].concat();
        assert_eq!(decide(&own(), &four, &[1, 2]), too_few(2, 3));
    }
}
