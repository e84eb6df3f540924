//! Runs the scenarios in which one or two of three members are permanently lost.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use etcdr_node::{LocalCluster, MemberSpec, SpawnOptions, Tool, shell};
use etcdr_schemas::Diagnose as _;
use etcdr_schemas::plural::counted;
use tokio::time::Instant;

use super::abort::ScenarioAbort;
use super::defects::Defect;
use super::names;
use super::runner::{MEMBER_NAMES, RestoredCluster, ScenarioRunner};

/// The index and name of the first member to be lost.
const LOST_MEMBER: (usize, &str) = (2, "c");
/// The timeout for a membership change to be accepted, and for a new member to catch up.
const MEMBERSHIP_CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between attempts of an etcdctl command.
const ETCDCTL_RETRY_INTERVAL: Duration = Duration::from_millis(300);
/// The timeout for one attempt of an etcdctl command.
const ETCDCTL_TIMEOUT: Duration = Duration::from_secs(30);
const EXPECTED_MEMBER_REPLACED: &str = "three voting members with identical data";
const EXPECTED_WRITE_REJECTED: &str = "a rejected write with two of three members down";

impl ScenarioRunner<'_> {
    /// Destroys one of three members, and replaces it with the etcdctl commands that an operator
    /// would run.
    pub(super) async fn run_member_loss_scenario(&mut self) -> Result<(), ScenarioAbort> {
        self.member_count = 3;
        let restored = self.restore_with_fallback().await?;
        let mut cluster = self.boot_cluster(&restored).await?;

        self.destroy_member(&mut cluster, LOST_MEMBER).await?;
        let (lost_index, name) = LOST_MEMBER;
        // The lost member may have been the leader, so wait for an election.
        for index in 0..lost_index {
            let ready = cluster.wait_ready(index).await;
            ready.map_err(|error| {
                ScenarioAbort::from_error(names::MEMBER, EXPECTED_MEMBER_REPLACED, &error)
            })?;
        }

        let plan = &restored.receipt.plan;
        let id = plan.members.iter().find(|member| member.name == name);
        let id = id.map(|member| member.id.to_string()).unwrap_or_default();
        self.run_etcdctl(&restored, &cluster, &format!("member remove {id}")).await?;
        cluster.forget(lost_index);

        let add_command = format!("member add {name} --learner --peer-urls=unix://{name}:2380");
        self.run_etcdctl(&restored, &cluster, &add_command).await?;
        let to_abort = |error: &etcdr_node::Error| {
            ScenarioAbort::from_error(names::MEMBER, EXPECTED_MEMBER_REPLACED, error)
        };
        let joined = cluster.join(&MemberSpec::new(name, self.data_dir(name)));
        let joined = joined.map_err(|error| to_abort(&error))?;
        let command_line = cluster.command_lines().last().unwrap_or_default();
        self.observations.recovery_commands.push(command_line.join(" "));
        cluster.wait_up(joined).await.map_err(|error| to_abort(&error))?;
        if !self.has_defect(Defect::NotPromoted) {
            self.promote_learner(&restored, &cluster).await?;
        }

        let (passed, found) =
            compare_voter_hashes(&cluster).await.map_err(|error| to_abort(&error))?;
        self.checks.record(names::MEMBER, passed, EXPECTED_MEMBER_REPLACED, found);
        let _ = cluster.stop().await;
        Ok(())
    }

    /// Destroys two of three members, checks that the remaining one rejects writes, and then
    /// restores the cluster from the snapshot.
    pub(super) async fn run_quorum_loss_scenario(&mut self) -> Result<(), ScenarioAbort> {
        self.member_count = 3;
        let restored = self.restore_with_fallback().await?;
        let mut cluster = self.boot_cluster(&restored).await?;

        self.destroy_member(&mut cluster, LOST_MEMBER).await?;
        if !self.has_defect(Defect::QuorumKept) {
            self.destroy_member(&mut cluster, (1, "b")).await?;
        }
        let is_rejected = self.rejects_writes(&cluster).await;
        let found = if is_rejected { "write rejected" } else { "write accepted" };
        self.checks.record(names::QUORUM, is_rejected, EXPECTED_WRITE_REJECTED, found);
        drop(cluster);

        // Recover in a separate directory. Only this second restore counts toward the recovery
        // time.
        self.sandbox_dir = self.sandbox_dir.join("2");
        let created = std::fs::create_dir(&self.sandbox_dir);
        created.map_err(|error| {
            ScenarioAbort::inconclusive(
                names::SANDBOX,
                "a second sandbox directory",
                error.to_string(),
                "",
            )
        })?;
        self.timer.restart();
        self.run_basic_scenario().await
    }

    /// Kills a member, and removes its data directory.
    async fn destroy_member(
        &self,
        cluster: &mut LocalCluster,
        (index, name): (usize, &str),
    ) -> Result<(), ScenarioAbort> {
        let expected = "a simulated member failure";
        let killed = cluster.kill_member(index).await;
        killed.map_err(|error| ScenarioAbort::from_error(names::MEMBER, expected, &error))?;
        let removed = std::fs::remove_dir_all(self.data_dir(name));
        removed.map_err(|error| {
            ScenarioAbort::inconclusive(names::MEMBER, expected, error.to_string(), "")
        })
    }

    /// Returns `true` if a write through the first member fails.
    async fn rejects_writes(&self, cluster: &LocalCluster) -> bool {
        let Ok(mut options) = cluster.connect_options(0) else { return false };
        options.command_timeout = Duration::from_secs(3);
        let Ok(client) = etcdr_node::Client::connect(&options).await else { return true };
        client.writer().put("/etcdr/drill", "without quorum", 0).await.is_err()
    }

    /// Runs etcdctl with `args`, retries until it succeeds, and records the command for the report.
    ///
    /// Retries are needed because etcd rejects membership changes until it has been connected to
    /// the other members for 5 s, and does not promote a learner that has not caught up.
    async fn run_etcdctl(
        &mut self,
        restored: &RestoredCluster,
        cluster: &LocalCluster,
        args: &str,
    ) -> Result<(), ScenarioAbort> {
        let deadline = Instant::now() + MEMBERSHIP_CHANGE_TIMEOUT;
        loop {
            match self.try_etcdctl(restored, cluster, args).await {
                Err(abort) if Instant::now() >= deadline => return Err(abort),
                Err(_) => tokio::time::sleep(ETCDCTL_RETRY_INTERVAL).await,
                Ok(()) => {
                    self.observations.recovery_commands.push(format!("etcdctl {args}"));
                    return Ok(());
                }
            }
        }
    }

    /// Runs etcdctl once against the first member.
    async fn try_etcdctl(
        &self,
        restored: &RestoredCluster,
        cluster: &LocalCluster,
        args: &str,
    ) -> Result<(), ScenarioAbort> {
        let expected = format!("exit code 0 from `etcdctl {args}`");
        let Some(tool) = restored.etcd_binary.tool(Tool::Etcdctl) else {
            let advice =
                "Install etcdctl in the same directory as etcd (Debian package: etcd-client).";
            return Err(ScenarioAbort::inconclusive(
                names::MEMBER,
                expected,
                "no etcdctl binary",
                advice,
            ));
        };

        let path = tool.parent().map(|dir| dir.as_os_str().to_owned()).unwrap_or_default();
        let endpoint = cluster.endpoints().into_iter().next().unwrap_or_default();
        let mut environment: Vec<(OsString, OsString)> =
            vec![("PATH".into(), path), ("ETCDCTL_ENDPOINTS".into(), endpoint.into())];
        environment.extend(super::checks::etcdctl_user_env_var(cluster));

        let command = format!("etcdctl {args}");
        let surroundings =
            SpawnOptions { dir: Some(self.sandbox_dir.clone()), ..SpawnOptions::default() };
        let exit = shell(OsStr::new(&command), &environment, &surroundings, ETCDCTL_TIMEOUT).await;
        let exit = exit.map_err(|error| {
            ScenarioAbort::inconclusive(
                names::MEMBER,
                &*expected,
                error.to_string(),
                error.diagnosis().next,
            )
        })?;

        if exit.code == Some(0) {
            return Ok(());
        }
        // The last line is the error. The earlier lines are etcdctl's log.
        let last_line = exit.said.lines().last().unwrap_or_default();
        let advice = "Run the drill again with ETCDR_LOG=debug for details.";
        Err(ScenarioAbort::inconclusive(names::MEMBER, expected, last_line, advice))
    }

    /// Promotes the learner, if there is one, to a voting member once it has caught up.
    async fn promote_learner(
        &mut self,
        restored: &RestoredCluster,
        cluster: &LocalCluster,
    ) -> Result<(), ScenarioAbort> {
        let members = async { cluster.client(0).await?.member_list(true).await };
        let members = members.await.map_err(|error| {
            ScenarioAbort::from_error(names::MEMBER, EXPECTED_MEMBER_REPLACED, &error)
        })?;
        let learner = members.iter().find(|member| member.learner);
        let Some(id) = learner.map(|member| member.id) else { return Ok(()) };
        self.run_etcdctl(restored, cluster, &format!("member promote {id}")).await
    }
}

/// Returns whether the cluster has three voters with the same HashKV, and a description of its
/// state.
async fn compare_voter_hashes(cluster: &LocalCluster) -> Result<(bool, String), etcdr_node::Error> {
    let members = cluster.client(0).await?.member_list(true).await?;
    let voters = members.iter().filter(|member| !member.learner).count();
    if voters != MEMBER_NAMES.len() {
        // A learner does not serve HashKV requests.
        return Ok((
            false,
            format!("{} out of {}", counted(voters, "voting member"), members.len()),
        ));
    }

    // Old etcd versions cannot hash the compact revision, so create a newer revision.
    let revision = cluster.client(0).await?.writer().put("/etcdr/drill", "replaced", 0).await?;
    let mut hashes = Vec::new();
    for index in 0..cluster.endpoints().len() {
        let client = cluster.client(index).await?;
        // The member may still be applying the last entries.
        let deadline = Instant::now() + MEMBERSHIP_CHANGE_TIMEOUT;
        while client.status().await?.revision < revision && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        hashes.push(client.hash_kv(Some(revision)).await?.hash);
    }

    let hashes_match = hashes.windows(2).all(|pair| pair[0] == pair[1]);
    // The report is stored unencrypted, so it has no hash.
    let relation = if hashes_match { "the same HashKV" } else { "different HashKVs" };
    Ok((hashes_match, format!("{voters} voting members with {relation}")))
}
