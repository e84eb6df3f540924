//! Rejoins a member that has lost its data as a new member, but only if the other members keep
//! their quorum after each step.
//!
//! ```text
//! remove the old member -> add a learner -> start it empty -> promote it when it has caught up
//! ```
//! Each step is derived from the current member list, so a supervisor that is killed resumes where
//! it stopped.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use etcdr_node::survey::MAX_QUERIED_MEMBERS;
use etcdr_node::{Client, ConnectOptions, Error as NodeError, Metrics, response_timeout};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{ClusterId, MemberId};
use futures_util::future::join_all;

/// The maximum time to wait for a response from one member.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time in which a live member answers several heartbeats.
const HEARTBEAT_WATCH_TIME: Duration = Duration::from_secs(3);

/// A member that has lost its data and is rejoining its cluster.
#[derive(Debug, Clone)]
pub struct RejoiningMember {
    /// The name of the member.
    pub name: String,
    /// The peer URLs of the member, sorted.
    pub peer_urls: Vec<String>,
    /// The ID that the member had before it lost its data, or `None` if that ID is unknown.
    pub lost: Option<MemberId>,
    /// The ID of the member's cluster, or `None` if it is unknown.
    pub cluster_id: Option<ClusterId>,
}

/// The cluster's membership as reported by the other members, with a client for changing it.
#[derive(Debug)]
pub struct OtherMembers {
    /// The connection options, which are reused for each member's endpoint.
    connect_options: ConnectOptions,
    client: Client,
    cluster_id: ClusterId,
    leader: Option<MemberId>,
    members: Vec<Member>,
    /// The members that respond and report a leader.
    serving_ids: BTreeSet<MemberId>,
}

/// A step in the process of rejoining a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Remove the old member, which has this ID.
    Remove(MemberId),
    /// Add the new member as a learner.
    Add,
    /// Start the new member with an empty data directory.
    Start {
        /// The ID of the new member.
        member: MemberId,
        /// The ID of the cluster.
        cluster: ClusterId,
        /// All members of the cluster, including the new one.
        members: Vec<Member>,
        /// The value of `--initial-cluster`, such as `a=URL,b=URL`.
        initial_cluster: String,
    },
}

/// The reason why a membership change is not possible at present.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// No other member responds, or none has a leader. Contains the last error message.
    NoCluster(String),
    /// The members that respond belong to a different cluster, which has this ID.
    OtherCluster(ClusterId),
    /// Too few of the other voting members are serving to keep a quorum.
    TooFew {
        /// The number of voting members that are serving.
        serving: usize,
        /// The number of voting members that must be serving.
        needed: usize,
    },
    /// This is the only voting member, so there is no other copy of the data.
    Alone,
    /// The member that was assumed to be lost still responds.
    Alive(MemberId),
    /// The member with the recorded ID has a different name or different peer URLs.
    Changed(MemberId),
    /// Another member already uses this host's peer URLs.
    UrlsTaken(MemberId),
    /// Another member is joining, and etcd admits only one learner at a time.
    AnotherLearner(MemberId),
    /// etcd rejected the membership change. Contains the error message.
    Refused(String),
    /// The user may not change the membership. Contains the error message.
    Unauthorized(String),
}

impl Obstacle {
    /// Returns `true` if the obstacle may go away on its own, so that a retry can succeed.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        match self {
            Self::NoCluster(_)
            | Self::TooFew { .. }
            | Self::AnotherLearner(_)
            | Self::Refused(_)
            | Self::Unauthorized(_) => true,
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
            Self::NoCluster(reason) => {
                write!(f, "no other member can process a membership change: {reason}")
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
            Self::Refused(reason) | Self::Unauthorized(reason) => {
                write!(f, "etcd rejected the membership change for now: {reason}")
            }
        }
    }
}

/// Returns the number of members that form a majority of `voters`.
const fn quorum_size(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns the next step for the rejoining member `own`. `members` lists all members of the
/// cluster, and `serving` contains those that respond and report a leader.
///
/// # Errors
/// Returns the [`Obstacle`] that prevents the next step.
pub(crate) fn next_step(
    own: &RejoiningMember,
    cluster: ClusterId,
    members: &[Member],
    serving: &BTreeSet<MemberId>,
) -> Result<Step, Obstacle> {
    if own.cluster_id.is_some_and(|expected| expected != cluster) {
        return Err(Obstacle::OtherCluster(cluster));
    }

    // If the old member is still listed, it must be removed first.
    if let Some(lost) = members.iter().find(|member| Some(member.id) == own.lost) {
        if serving.contains(&lost.id) {
            return Err(Obstacle::Alive(lost.id));
        }
        let has_other_name = !lost.name.is_empty() && lost.name != own.name;
        if has_other_name || !has_peer_urls(lost, &own.peer_urls) {
            return Err(Obstacle::Changed(lost.id));
        }

        let remaining = Voters::count(members, serving, Some(lost.id));
        if remaining.total == 0 {
            return Err(Obstacle::Alone);
        }

        // The cluster needs a quorum both to commit the removal and to keep serving afterward.
        let current_voters = remaining.total + usize::from(!lost.learner);
        remaining.check_serving(quorum_size(current_voters).max(quorum_size(remaining.total)))?;
        return Ok(Step::Remove(lost.id));
    }

    if let Some(listed) = members.iter().find(|member| has_peer_urls(member, &own.peer_urls)) {
        // A learner without a name has been added, but has not started yet.
        let awaits_start = listed.learner && listed.name.is_empty();
        if !awaits_start {
            return Err(Obstacle::UrlsTaken(listed.id));
        }
        return Ok(Step::Start {
            member: listed.id,
            cluster,
            members: members.to_vec(),
            initial_cluster: format_initial_cluster(members, listed.id, &own.name),
        });
    }

    // A learner cannot start if another is added in the meantime. Once it has a name, it has
    // started, and `--max-learners` decides whether etcd admits another.
    if let Some(learner) = members.iter().find(|member| member.learner && member.name.is_empty()) {
        return Err(Obstacle::AnotherLearner(learner.id));
    }

    let voters = Voters::count(members, serving, None);
    voters.check_serving(quorum_size(voters.total))?;
    Ok(Step::Add)
}

/// The number of voting members, and of those among them that are serving.
struct Voters {
    total: usize,
    serving: usize,
}

impl Voters {
    fn count(members: &[Member], serving: &BTreeSet<MemberId>, excluded: Option<MemberId>) -> Self {
        let mut voters = Self { total: 0, serving: 0 };
        for member in members {
            if member.learner || Some(member.id) == excluded {
                continue;
            }
            voters.total += 1;
            if serving.contains(&member.id) {
                voters.serving += 1;
            }
        }
        voters
    }

    fn check_serving(&self, needed: usize) -> Result<(), Obstacle> {
        if self.serving < needed {
            return Err(Obstacle::TooFew { serving: self.serving, needed });
        }
        Ok(())
    }
}

/// Returns `true` if `member` has exactly the peer URLs in `sorted_urls`, in any order.
fn has_peer_urls(member: &Member, sorted_urls: &[String]) -> bool {
    let mut urls = member.peer_urls.clone();
    urls.sort();
    urls == sorted_urls
}

/// Builds the value of `--initial-cluster`. Other members that have not started have no name yet,
/// so their ID is used instead.
fn format_initial_cluster(members: &[Member], own_id: MemberId, own_name: &str) -> String {
    let mut pairs = Vec::new();
    for member in members {
        let name = if member.id == own_id {
            own_name.to_owned()
        } else if member.name.is_empty() {
            member.id.to_string()
        } else {
            member.name.clone()
        };
        for url in &member.peer_urls {
            pairs.push(format!("{name}={url}"));
        }
    }
    pairs.join(",")
}

impl OtherMembers {
    /// Reads the member list from the first of `endpoints` that has quorum, and checks which
    /// members are serving. The member `own` is considered serving even if it reports no leader.
    ///
    /// # Errors
    /// Returns [`Obstacle::NoCluster`] if no endpoint responds with a member list.
    pub async fn query(
        connect: &ConnectOptions,
        endpoints: &[String],
        own: Option<MemberId>,
    ) -> Result<Self, Obstacle> {
        let mut last_error = "this host has no record of any other member".to_owned();
        for endpoint in endpoints.iter().take(MAX_QUERIED_MEMBERS) {
            match Self::query_endpoint(&connect.with_endpoint(endpoint), own).await {
                Ok(others) => return Ok(others),
                Err(error) => last_error = error.to_string(),
            }
        }
        Err(Obstacle::NoCluster(last_error))
    }

    /// Reads the member list from one endpoint, and checks which members are serving.
    async fn query_endpoint(
        connect: &ConnectOptions,
        own: Option<MemberId>,
    ) -> Result<Self, NodeError> {
        let query = async {
            let client = Client::connect(connect).await?;
            let status = client.status().await?;
            // etcd 3.4 serves the member list from memory, so only a linearizable read shows that
            // the cluster has a leader.
            client.current_revision().await?;
            let members = client.member_list(true).await?;
            Ok::<_, NodeError>((client, status, members))
        };
        let Ok(response) = response_timeout(QUERY_TIMEOUT, query).await else {
            return Err(NodeError::Timeout {
                endpoint: connect.endpoint.clone(),
                call: "MemberList",
                after: QUERY_TIMEOUT,
            });
        };
        let (client, status, members) = response?;

        let queried = members.iter().take(MAX_QUERIED_MEMBERS);
        let checks = queried.map(|member| id_if_serving(connect, member, own));
        let serving = join_all(checks).await.into_iter().flatten().collect();

        Ok(Self {
            connect_options: connect.clone(),
            client,
            cluster_id: status.cluster_id,
            leader: status.leader,
            members,
            serving_ids: serving,
        })
    }

    /// Returns the next step for the rejoining member `own`.
    ///
    /// # Errors
    /// Returns the [`Obstacle`] that prevents the next step.
    pub fn next(&self, own: &RejoiningMember) -> Result<Step, Obstacle> {
        next_step(own, self.cluster_id, &self.members, &self.serving_ids)
    }

    /// Applies a step by removing the old member or adding a learner. Does nothing for
    /// [`Step::Start`], because the caller starts etcd.
    ///
    /// # Errors
    /// Returns [`Obstacle::Refused`] if the membership change fails.
    pub async fn carry_out(&self, step: &Step, own: &RejoiningMember) -> Result<(), Obstacle> {
        let membership = self.client.membership();
        let result = match step {
            Step::Remove(member) => membership.remove(*member).await,
            Step::Add => membership.add_learner(own.peer_urls.clone()).await.map(drop),
            Step::Start { .. } => Ok(()),
        };
        match result {
            Ok(()) => Ok(()),
            Err(error) if error.is_auth_error() => Err(Obstacle::Unauthorized(error.to_string())),
            Err(error)
                if error.is_learner_limit()
                    && let [learner, ..] = self.learners()[..] =>
            {
                Err(Obstacle::AnotherLearner(learner))
            }
            Err(error) => Err(Obstacle::Refused(error.to_string())),
        }
    }

    /// Returns the ID of the member that has the name and the peer URLs of `own`. This identifies
    /// the member to replace if the operator requests a replacement and this host has no record of
    /// its member.
    #[must_use]
    pub fn find_by_name_and_peer_urls(&self, own: &RejoiningMember) -> Option<MemberId> {
        let member = self
            .members
            .iter()
            .find(|member| member.name == own.name && has_peer_urls(member, &own.peer_urls))?;
        Some(member.id)
    }

    /// Returns the member that has the peer URLs of `own`.
    pub fn member_with_peer_urls(&self, own: &RejoiningMember) -> Option<&Member> {
        self.members.iter().find(|member| has_peer_urls(member, &own.peer_urls))
    }

    /// Returns the cluster's member list.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the members that have responded with quorum.
    pub const fn serving_ids(&self) -> &BTreeSet<MemberId> {
        &self.serving_ids
    }

    /// Returns the leader and the members that it hears from, if its metrics can be read.
    pub async fn connected_to_leader(&self) -> Option<Vec<MemberId>> {
        let mut peers = self.read_peers_of_leader().await?;
        // etcd keeps its connection to a machine without power until TCP gives up, for minutes.
        if peers.iter().any(|(id, _)| !self.serving_ids.contains(id)) {
            tokio::time::sleep(HEARTBEAT_WATCH_TIME).await;
            if let Some(mut later) = self.read_peers_of_leader().await {
                // A peer whose byte count has not changed has sent nothing in the meantime.
                later.retain(|&(id, bytes)| bytes.is_none() || !peers.contains(&(id, bytes)));
                peers = later;
            }
        }

        let mut connected: Vec<_> = peers.into_iter().map(|(id, _)| id).collect();
        if let Some(leader) = self.leader {
            connected.push(leader);
        }
        Some(connected)
    }

    async fn read_peers_of_leader(&self) -> Option<Vec<(MemberId, Option<u64>)>> {
        let leader = self.members.iter().find(|member| Some(member.id) == self.leader)?;
        for url in &leader.client_urls {
            let connect = self.connect_options.with_endpoint(url);
            let read = response_timeout(QUERY_TIMEOUT, Metrics::read_connected_peers(&connect));
            if let Ok(Ok(peers)) = read.await {
                return Some(peers);
            }
        }
        None
    }

    /// Returns the step that will follow once the member `own.lost` has been stopped.
    pub fn next_step_once_stopped(&self, own: &RejoiningMember) -> Result<Step, Obstacle> {
        let mut serving = self.serving_ids.clone();
        if let Some(lost) = own.lost {
            serving.remove(&lost);
        }
        next_step(own, self.cluster_id, &self.members, &serving)
    }

    /// Returns the ID of the cluster that the members belong to.
    #[must_use]
    pub const fn cluster_id(&self) -> ClusterId {
        self.cluster_id
    }

    /// Returns the IDs of the cluster's learners. `--max-learners` allows more than one.
    #[must_use]
    pub fn learners(&self) -> Vec<MemberId> {
        self.members.iter().filter(|member| member.learner).map(|member| member.id).collect()
    }

    /// Returns `true` if `member` is a learner.
    #[must_use]
    pub fn is_learner(&self, member: MemberId) -> bool {
        self.members.iter().any(|listed| listed.id == member && listed.learner)
    }

    /// Promotes a learner to a voting member.
    ///
    /// # Errors
    /// Returns [`Obstacle::Refused`] if the promotion fails, for example because the learner has
    /// not caught up.
    pub async fn promote(&self, member: MemberId) -> Result<(), Obstacle> {
        // Prefer the leader. With password authentication, other members do not forward this
        // request to it (etcd 3.4, and 3.5 before 3.5.28).
        let leader = self.connect_to_leader().await;
        let client = leader.as_ref().unwrap_or(&self.client);

        let result = client.membership().promote(member).await;
        result.map_err(|error| Obstacle::Refused(error.to_string()))
    }

    /// Connects to the leader. Returns `None` if there is no leader or it is unreachable.
    async fn connect_to_leader(&self) -> Option<Client> {
        let leader = self.members.iter().find(|member| Some(member.id) == self.leader)?;
        for url in &leader.client_urls {
            let connect = self.connect_options.with_endpoint(url);
            let connection = response_timeout(QUERY_TIMEOUT, Client::connect(&connect)).await;
            if let Ok(Ok(client)) = connection {
                return Some(client);
            }
        }
        None
    }

    /// Permanently removes a member, provided that the cluster keeps its quorum without it.
    ///
    /// # Errors
    /// Returns the [`Obstacle`] that prevents the removal.
    pub async fn leave(&self, member: MemberId) -> Result<(), Obstacle> {
        self.check_removable(member)?;
        let result = self.client.membership().remove(member).await;
        result.map_err(|error| Obstacle::Refused(error.to_string()))
    }

    /// Checks that the remaining voting members have a quorum without the member `leaving`.
    fn check_removable(&self, leaving: MemberId) -> Result<(), Obstacle> {
        let remaining = Voters::count(&self.members, &self.serving_ids, Some(leaving));
        if remaining.total == 0 {
            return Err(Obstacle::Alone);
        }
        remaining.check_serving(quorum_size(remaining.total))
    }
}

/// Returns the ID of `member` if it responds and reports a leader. The member `own` only needs to
/// respond.
async fn id_if_serving(
    connect: &ConnectOptions,
    member: &Member,
    own: Option<MemberId>,
) -> Option<MemberId> {
    for url in &member.client_urls {
        let connect = connect.with_endpoint(url);
        let query = async { Client::connect(&connect).await?.status().await };
        if let Ok(Ok(status)) = response_timeout(QUERY_TIMEOUT, query).await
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

    /// Returns member 3 of a three-member cluster, which has lost its data.
    fn rejoining_member() -> RejoiningMember {
        RejoiningMember {
            name: "c".to_owned(),
            peer_urls: vec!["http://3:2380".to_owned()],
            lost: Some(MemberId(3)),
            cluster_id: Some(CLUSTER),
        }
    }

    fn decide(
        own: &RejoiningMember,
        members: &[Member],
        serving: &[u64],
    ) -> Result<Step, Obstacle> {
        let serving = serving.iter().map(|id| MemberId(*id)).collect();
        next_step(own, CLUSTER, members, &serving)
    }

    #[test]
    fn rejoin_removes_adds_and_starts_member() {
        let first = member(1, "a", false);
        let second = member(2, "b", false);
        let members = [first.clone(), second.clone(), member(3, "c", false)];
        assert_eq!(decide(&rejoining_member(), &members, &[1, 2]), Ok(Step::Remove(MemberId(3))));
        assert_eq!(decide(&rejoining_member(), &members[..2], &[1, 2]), Ok(Step::Add));

        let mut learner = member(4, "", true);
        learner.peer_urls = rejoining_member().peer_urls;
        let step = decide(&rejoining_member(), &[first, second, learner], &[1, 2]).unwrap();
        let Step::Start { member, initial_cluster, .. } = step else { panic!("{step:?}") };
        assert_eq!(member, MemberId(4));
        assert_eq!(initial_cluster, "a=http://1:2380,b=http://2:2380,c=http://3:2380");
    }

    #[test]
    fn rejoin_never_risks_quorum_or_affects_another_member() {
        let three_voters =
            || vec![member(1, "a", false), member(2, "b", false), member(3, "c", false)];
        let too_few = |serving, needed| Err(Obstacle::TooFew { serving, needed });
        assert_eq!(decide(&rejoining_member(), &three_voters(), &[1]), too_few(1, 2));
        assert_eq!(
            decide(&rejoining_member(), &three_voters(), &[1, 2, 3]),
            Err(Obstacle::Alive(MemberId(3)))
        );
        assert_eq!(decide(&rejoining_member(), &three_voters()[..2], &[1]), too_few(1, 2));
        assert_eq!(decide(&rejoining_member(), &three_voters()[2..], &[]), Err(Obstacle::Alone));

        let mut renamed = three_voters();
        renamed[2].name = "other".to_owned();
        assert_eq!(
            decide(&rejoining_member(), &renamed, &[1, 2]),
            Err(Obstacle::Changed(MemberId(3)))
        );

        let mut joining = three_voters();
        joining[2] = member(5, "d", true);
        assert_eq!(decide(&rejoining_member(), &joining, &[1, 2]), Ok(Step::Add));
        joining[2].name.clear();
        let another_learner = Err(Obstacle::AnotherLearner(MemberId(5)));
        assert_eq!(decide(&rejoining_member(), &joining, &[1, 2]), another_learner);

        let mut taken = three_voters();
        taken[2].id = MemberId(7);
        assert_eq!(
            decide(&rejoining_member(), &taken, &[1, 2, 7]),
            Err(Obstacle::UrlsTaken(MemberId(7)))
        );

        let from_other_cluster =
            RejoiningMember { cluster_id: Some(ClusterId(8)), ..rejoining_member() };
        assert_eq!(
            decide(&from_other_cluster, &three_voters(), &[1, 2]),
            Err(Obstacle::OtherCluster(CLUSTER))
        );

        // With four voters, two are a quorum of the remaining three, but committing the removal
        // takes three of the four.
        let four_voters = [three_voters(), vec![member(4, "d", false)]].concat();
        assert_eq!(decide(&rejoining_member(), &four_voters, &[1, 2]), too_few(2, 3));
    }
}
