//! One or two of three members are lost for good.

use std::ffi::{OsStr, OsString};
use std::time::Duration;

use etcdr_node::{LocalCluster, MemberSpec, Surroundings, Tool, shell};
use etcdr_schemas::Diagnose as _;
use etcdr_schemas::plural::counted;
use tokio::time::Instant;

use super::abort::Abort;
use super::defects::Defect;
use super::names;
use super::rehearsal::{MEMBERS, Rehearsal, Restored};

/// The member that is lost, and its place among the members.
const LOST: (usize, &str) = (2, "c");
/// How long a new member may take until it has caught up.
const CATCH_UP: Duration = Duration::from_secs(60);
/// The pause before a command is typed again.
const AGAIN: Duration = Duration::from_millis(300);
/// Longest time of one command.
const LIMIT: Duration = Duration::from_secs(30);
const REPLACED: &str = "three voting members with identical data";
const REFUSED: &str = "a rejected write with two of three members down";

impl Rehearsal<'_> {
    /// One of three data directories is gone: the member is replaced with the commands that a
    /// person types.
    pub(super) async fn member_loss(&mut self) -> Result<(), Abort> {
        self.members = 3;
        let restored = self.restore().await?;
        let mut cluster = self.boot(&restored).await?;
        self.lose(&mut cluster, LOST).await?;
        let (at, name) = LOST;
        // The lost one may have been the leader.
        for index in 0..at {
            let ready = cluster.wait_ready(index).await;
            ready.map_err(|error| Abort::of(names::MEMBER, REPLACED, &error))?;
        }
        let plan = &restored.receipt.plan;
        let id = plan.members.iter().find(|member| member.name == name);
        let id = id.map(|member| member.id.to_string()).unwrap_or_default();
        self.etcdctl(&restored, &cluster, &format!("member remove {id}")).await?;
        cluster.forget(at);
        let add = format!("member add {name} --learner --peer-urls=unix://{name}:2380");
        self.etcdctl(&restored, &cluster, &add).await?;
        let halted = |error: &etcdr_node::Error| Abort::of(names::MEMBER, REPLACED, error);
        let joined = cluster.join(&MemberSpec::new(name, self.data_dir(name)));
        let joined = joined.map_err(|error| halted(&error))?;
        let started = cluster.command_lines().last().unwrap_or_default();
        self.seen.commands.push(started.join(" "));
        cluster.wait_up(joined).await.map_err(|error| halted(&error))?;
        if !self.breaks(Defect::NotPromoted) {
            self.promote(&restored, &cluster).await?;
        }
        let (good, found) = agree(&cluster).await.map_err(|error| halted(&error))?;
        self.checks.holds(names::MEMBER, good, REPLACED, found);
        let _ = cluster.stop().await;
        Ok(())
    }

    /// Two of three data directories are gone: what is left takes no write, and the snapshot is
    /// restored.
    pub(super) async fn quorum_loss(&mut self) -> Result<(), Abort> {
        self.members = 3;
        let restored = self.restore().await?;
        let mut cluster = self.boot(&restored).await?;
        self.lose(&mut cluster, LOST).await?;
        if !self.breaks(Defect::QuorumKept) {
            self.lose(&mut cluster, (1, "b")).await?;
        }
        let refused = self.refuses_writes(&cluster).await;
        let found = if refused { "write rejected" } else { "write accepted" };
        self.checks.holds(names::QUORUM, refused, REFUSED, found);
        drop(cluster);
        // Now the way back, in a place of its own; only this one is measured.
        self.place = self.place.join("2");
        let made = std::fs::create_dir(&self.place);
        made.map_err(|error| {
            Abort::surroundings(names::SANDBOX, "a second sandbox directory", error.to_string(), "")
        })?;
        self.steps.restart();
        self.latest().await
    }

    /// Kills a member, and removes its data directory.
    async fn lose(
        &self,
        cluster: &mut LocalCluster,
        (index, name): (usize, &str),
    ) -> Result<(), Abort> {
        let want = "a simulated member failure";
        let killed = cluster.kill_member(index).await;
        killed.map_err(|error| Abort::of(names::MEMBER, want, &error))?;
        let removed = std::fs::remove_dir_all(self.data_dir(name));
        removed.map_err(|error| Abort::surroundings(names::MEMBER, want, error.to_string(), ""))
    }

    async fn refuses_writes(&self, cluster: &LocalCluster) -> bool {
        let Ok(mut options) = cluster.connect_options(0) else { return false };
        options.command_timeout = Duration::from_secs(3);
        let Ok(client) = etcdr_node::Client::connect(&options).await else { return true };
        client.writer().put("/etcdr/drill", "without quorum", 0).await.is_err()
    }

    /// Types a command of etcdctl until it succeeds, as a person does: etcd changes no membership
    /// before it has seen the other members for 5 s, and promotes nobody who has not caught up.
    async fn etcdctl(
        &mut self,
        restored: &Restored,
        cluster: &LocalCluster,
        words: &str,
    ) -> Result<(), Abort> {
        let until = Instant::now() + CATCH_UP;
        loop {
            match self.type_once(restored, cluster, words).await {
                Err(abort) if Instant::now() >= until => return Err(abort),
                Err(_) => tokio::time::sleep(AGAIN).await,
                Ok(()) => {
                    self.seen.commands.push(format!("etcdctl {words}"));
                    return Ok(());
                }
            }
        }
    }

    async fn type_once(
        &self,
        restored: &Restored,
        cluster: &LocalCluster,
        words: &str,
    ) -> Result<(), Abort> {
        let want = format!("exit code 0 from `etcdctl {words}`");
        let Some(tool) = restored.binary.tool(Tool::Etcdctl) else {
            let next =
                "Install etcdctl in the same directory as etcd (Debian package: etcd-client).";
            return Err(Abort::surroundings(names::MEMBER, want, "no etcdctl binary", next));
        };
        let path = tool.parent().map(|dir| dir.as_os_str().to_owned()).unwrap_or_default();
        let first = cluster.endpoints().into_iter().next().unwrap_or_default();
        let mut environment: Vec<(OsString, OsString)> = vec![
            ("PATH".into(), path),
            ("ETCDCTL_API".into(), "3".into()),
            ("ETCDCTL_ENDPOINTS".into(), first.into()),
        ];
        environment.extend(super::checks::user(cluster));
        let command = format!("etcdctl {words}");
        let place = Surroundings { dir: Some(self.place.clone()), ..Surroundings::default() };
        let ended = shell(OsStr::new(&command), &environment, &place, LIMIT).await;
        let ended = ended.map_err(|error| {
            Abort::surroundings(
                names::MEMBER,
                &*want,
                error.to_string(),
                error.diagnosis().advice(),
            )
        })?;
        if ended.code == Some(0) {
            return Ok(());
        }
        // The last line is the error; those before it are etcdctl's log.
        let said = ended.said.lines().last().unwrap_or_default();
        let next = "Run the drill again with ETCDR_LOG=debug for details.";
        Err(Abort::surroundings(names::MEMBER, want, said, next))
    }

    /// A learner is taken for a voter once it has caught up.
    async fn promote(&mut self, restored: &Restored, cluster: &LocalCluster) -> Result<(), Abort> {
        let members = async { cluster.client(0).await?.member_list(true).await };
        let members = members.await.map_err(|e| Abort::of(names::MEMBER, REPLACED, &e))?;
        let learner = members.iter().find(|member| member.learner);
        let Some(id) = learner.map(|member| member.id) else { return Ok(()) };
        self.etcdctl(restored, cluster, &format!("member promote {id}")).await
    }
}

/// Whether there are three voters with one hash.
async fn agree(cluster: &LocalCluster) -> Result<(bool, String), etcdr_node::Error> {
    let members = cluster.client(0).await?.member_list(true).await?;
    let voters = members.iter().filter(|member| !member.learner).count();
    if voters != MEMBERS.len() {
        // Who does not vote answers no question about hashes.
        return Ok((
            false,
            format!("{} out of {}", counted(voters, "voting member"), members.len()),
        ));
    }
    // Old versions hash no revision up to which everything is compacted.
    let at = cluster.client(0).await?.writer().put("/etcdr/drill", "replaced", 0).await?;
    let mut hashes = Vec::new();
    for index in 0..cluster.endpoints().len() {
        let client = cluster.client(index).await?;
        // It may still have to apply the last entries.
        let until = Instant::now() + CATCH_UP;
        while client.status().await?.revision < at && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        hashes.push(client.hash_kv(Some(at)).await?.hash);
    }
    let same = hashes.windows(2).all(|pair| pair[0] == pair[1]);
    let hashes: Vec<_> = hashes.iter().map(u32::to_string).collect();
    Ok((same, format!("{voters} voting members with HashKV {}", hashes.join(", "))))
}
