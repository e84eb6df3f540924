//! A running agent stores every change that it has read, regardless of how its watch ends.

use std::path::PathBuf;

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::trees::move_tree;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use serde_json::json;

use self::Step::{
    Compact, Elect, KillMembers, KillWriter, Mount, Reload, RestartWriter, StopStandbys, Unmount,
    Write,
};
use super::{archiving_agent, durable_revision, grant_lease};
use crate::snapshot_save::without_quorum::leader_index;

/// A takeover period longer than any test, so that no agent stores changes due to a takeover.
const TAKEOVER_PERIOD: &str = "30m";

/// An action in a test scenario.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// Writes three revisions, and waits until every running agent has read them.
    Write,
    /// Makes the first agent's member the leader, which gives that agent the lowest priority.
    Elect,
    /// Compacts up to the current revision.
    Compact,
    /// Sends SIGKILL to the first agent.
    KillWriter,
    /// Starts the first agent again, and waits until it archives.
    RestartWriter,
    /// Sends SIGTERM to the other agents.
    StopStandbys,
    /// Makes the first agent reload its configuration.
    Reload,
    /// Makes the repository unavailable by renaming its directory.
    Unmount,
    /// Moves the repository directory back.
    Mount,
    /// Sends SIGKILL to all etcd members.
    KillMembers,
}

/// A cluster and its agents, to which a test applies steps.
struct Scenario {
    backup: BackupFixture,
    cluster: Cluster,
    /// The agents in rank order. The first agent is the initial writer.
    agents: Vec<Agent>,
    /// The index of each agent's member, or `None` while the agent is not running.
    agent_members: Vec<Option<usize>>,
    /// The member indexes in rank order: followers by member ID, then the leader.
    ranked_members: Vec<usize>,
    /// The revisions written so far. At each one, the value of `/k` is the revision number.
    written_revisions: Vec<i64>,
}

/// Runs the steps, and checks that every revision can be restored. With an `interval` of a minute,
/// an agent stores changes only when its watch ends.
fn check_scenario(members: usize, agents: usize, interval: &str, steps: &[Step]) {
    let mut scenario = Scenario::start(members, agents, interval);
    steps.iter().for_each(|step| scenario.run(*step));
    scenario.assert_restorable();
}

impl Scenario {
    fn start(members: usize, agents: usize, interval: &str) -> Self {
        let mut backup = BackupFixture::new();
        let cluster =
            Cluster::new(versions::newest(), members, &PathBuf::from(backup.path("live")));
        cluster.put("/a", "1");
        backup.use_cluster(&cluster);

        let leader = leader_index(&cluster);
        let mut ranked_members: Vec<_> = (0..members).collect();
        ranked_members
            .sort_by_cached_key(|member| (*member == leader, member_id(&cluster, *member)));

        let agent_members: Vec<_> = ranked_members.iter().take(agents).copied().map(Some).collect();
        let start = |member: &usize| start_agent(&backup, &cluster, *member, interval);
        let agents = ranked_members.iter().take(agents).map(start).collect();
        Self {
            backup,
            cluster,
            agents,
            agent_members,
            ranked_members,
            written_revisions: Vec::new(),
        }
    }

    fn run(&mut self, step: Step) {
        let repository = self.backup.path("repository");
        let unmounted = self.backup.path("unmounted");
        match step {
            Write => self.write(),
            Elect => self.make_first_member_leader(),
            Compact => {
                drop(self.cluster.ctl(&["compaction", &self.cluster.revision().to_string()]));
            }
            KillWriter => {
                self.agents[0].kill();
                self.agent_members[0] = None;
            }
            RestartWriter => {
                let agent = &mut self.agents[0];
                agent.start(&self.backup);
                wait_until(
                    "the agent archives",
                    || durable_revision(agent).is_some(),
                    || agent.log(),
                );
                self.agent_members[0] = Some(self.ranked_members[0]);
            }
            StopStandbys => {
                for (agent, member) in self.agents.iter_mut().zip(&mut self.agent_members).skip(1) {
                    agent.process().signal("TERM");
                    assert_eq!(agent.process().wait(), 0, "{}", agent.log());
                    *member = None;
                }
            }
            Reload => self.reload(),
            Unmount => std::fs::rename(repository, unmounted).unwrap(),
            Mount => move_tree(unmounted, repository),
            KillMembers => self.cluster.kill(),
        }
    }

    /// Checks that every written revision can be restored, and that the change archive has no gaps.
    fn assert_restorable(&self) {
        let Self { backup, agents, written_revisions, .. } = self;
        let value = |name: &str| backup.run(&["snapshot", "get", name, "/k"]).stdout_text();
        let logs = || agents.iter().map(Agent::log).collect();

        for revision in written_revisions.iter().rev() {
            let is_restorable = || value(&format!("@r{revision}")).trim() == revision.to_string();
            wait_until(&format!("revision {revision} can be restored"), is_restorable, logs);
        }

        assert_eq!(
            value("now").trim().parse().ok(),
            written_revisions.last().copied(),
            "{}",
            logs()
        );
        assert_eq!(backup.run_json(&["stream", "status"])["gaps"], json!([]), "{}", logs());
        let verified = backup.run_json(&["verify", "--stream", "--level", "content"]);
        assert_eq!(verified["findings"], json!([]), "{}", logs());
    }

    fn write(&mut self) {
        let cluster = &self.cluster;
        let ttl_requests = |member: usize| {
            cluster.metric(member, "grpc_server_handled_total", &["LeaseTimeToLive"])
        };
        let before: Vec<_> = self
            .agent_members
            .iter()
            .flatten()
            .map(|member| (*member, ttl_requests(*member)))
            .collect();

        // An agent requests the TTL of the last revision's lease once it has read that revision.
        let first = cluster.revision() + 1;
        cluster.put("/k", first.to_string());
        cluster.ctl(&["put", "/k", &(first + 1).to_string()]);
        cluster.ctl(&["put", "/k", &(first + 2).to_string(), &grant_lease(cluster)]);
        self.written_revisions.extend(first..=first + 2);

        let have_read = || before.iter().all(|(member, count)| ttl_requests(*member) > *count);
        let logs = || self.agents.iter().map(Agent::log).collect();
        wait_until("the agents have read the changes", have_read, logs);
    }

    fn make_first_member_leader(&self) {
        let cluster = &self.cluster;
        let agent = &self.agents[0];
        let id = format!("{:x}", member_id(cluster, self.ranked_members[0]));
        let is_leader = || {
            cluster.ctl_at(&cluster.endpoints[leader_index(cluster)], &["move-leader", &id]);
            let status = agent.status();
            let mut members = status["members"].as_array().into_iter().flatten();
            members.any(|member| member["own"] == true && member["leader"] == true)
        };
        wait_until("the agent sees that its member leads", is_leader, || {
            agent.status().to_string()
        });
    }

    fn reload(&mut self) {
        let agent = &mut self.agents[0];
        let reloads = |agent: &Agent| {
            let metrics = agent.http_get("/metrics").1;
            let counter = metrics.lines().filter(|line| line.starts_with("etcdr_config_reloads"));
            counter.collect::<String>()
        };

        let before = reloads(agent);
        agent.process().signal("HUP");
        wait_until("the agent reloads", || reloads(agent) != before, || agent.log());
    }
}

fn member_id(cluster: &Cluster, member: usize) -> u64 {
    let status = cluster.ctl_json_at(&cluster.endpoints[member], &["endpoint", "status"]);
    status[0]["Status"]["header"]["member_id"].as_u64().unwrap()
}

/// Starts an agent for `member`, and waits until the agent is archiving.
fn start_agent(backup: &BackupFixture, cluster: &Cluster, member: usize, interval: &str) -> Agent {
    let mut agent = archiving_agent(backup, &format!("a{member}"), &cluster.endpoints[member]);
    agent.config["agent"]["takeover"] = TAKEOVER_PERIOD.into();
    agent.config["stream"]["interval"] = interval.into();
    agent.config["stream"]["spool"] = "0".into();
    agent.write_config();
    agent.start(backup);
    wait_until("the agent archives", || durable_revision(&agent).is_some(), || agent.log());
    agent
}

#[test]
#[ignore = "extended: slow"]
fn a_reload_after_a_compaction_loses_nothing() {
    check_scenario(1, 1, "60s", &[Write, Compact, Reload]);
}

#[test]
#[ignore = "extended: waits for retries"]
fn changes_are_buffered_while_storage_and_etcd_are_both_down() {
    let mut scenario = Scenario::start(1, 1, "60s");
    [Write, Unmount, KillMembers].into_iter().for_each(|step| scenario.run(step));
    scenario.agents[0].wait_for_log(wording("stream.buffering"));
    [Reload, Mount].into_iter().for_each(|step| scenario.run(step));

    scenario.assert_restorable();
}

#[test]
#[ignore = "extended: three members"]
fn a_lone_agent_stores_the_last_changes_after_an_election() {
    check_scenario(3, 1, "60s", &[Elect, Write, KillMembers]);
}

#[test]
#[ignore = "extended: three members"]
fn a_standby_stores_the_last_changes_of_a_lost_cluster() {
    check_scenario(3, 2, "60s", &[Write, KillWriter, Write, KillMembers]);
}

#[test]
#[ignore = "extended: three members"]
fn a_standby_stores_its_changes_when_it_is_stopped() {
    check_scenario(3, 2, "60s", &[KillWriter, Write, Compact, StopStandbys, KillMembers]);
}

#[test]
#[ignore = "extended: three members"]
fn three_agents_store_the_last_changes_of_a_lost_cluster() {
    check_scenario(3, 3, "60s", &[Write, Elect, KillWriter, Write, KillMembers]);
}

#[test]
#[ignore = "extended: three members"]
fn a_restart_of_the_writer_during_a_compaction_leaves_no_gap() {
    check_scenario(3, 3, "15s", &[KillWriter, Write, Compact, RestartWriter]);
}

#[test]
#[ignore = "extended: three members"]
fn single_agent_on_leader_archives_without_waiting_for_takeover() {
    let mut scenario = Scenario::start(3, 0, "1s");
    let leader = leader_index(&scenario.cluster);

    let agent = start_agent(&scenario.backup, &scenario.cluster, leader, "1s");

    assert_eq!(agent.status()["stream"]["writes"], true, "{}", agent.log());
    scenario.agents.push(agent);
    scenario.run(Write);
    scenario.assert_restorable();
}
