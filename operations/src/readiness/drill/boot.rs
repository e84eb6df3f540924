//! Real members on the restored directories, and whose fault it is when they do not serve.

use std::time::Duration;

use etcdr_node::{
    ClusterOptions, ConnectOptions, Error as NodeError, EtcdBinary, LocalCluster, MemberSpec,
};
use etcdr_restore_engine::wal::read_log;
use etcdr_restore_engine::{buckets, quote};
use etcdr_schemas::Diagnose as _;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::DrillStage;

use super::abort::{Abort, brief, is_of_the_machine};
use super::defects::Defect;
use super::names;
use super::plant::{insert, message};
use super::rehearsal::{Rehearsal, Restored, database};

/// How long members may take until they serve, beside the time for their size.
const PATIENCE: Duration = Duration::from_secs(60);
/// Bytes of a database that a member reads in a second when it starts, on a slow disk.
const SLOWLY: u64 = 20 << 20;
/// Patience with members that are known to be halted.
const SHORT: Duration = Duration::from_secs(2);
/// The member that shows whether this etcd runs here at all.
const CONTROL: &str = "control";

/// A script that starts the members of a sandbox.
const START: &str = "start.sh";
const START_HEAD: &str = "#!/bin/sh\n# Starts the members of this drill, until Ctrl-C.\n\
                          cd \"$(dirname \"$0\")\" || exit 1\ntrap 'kill 0' INT TERM\n";

/// With authentication on, nobody who drills has a password of the saved cluster. In the sandbox,
/// which only its user can enter, root gets this one: bcrypt of `drill`.
const PASSWORD: &str = "drill";
const PASSWORD_HASH: &[u8] = b"$2a$04$etcdrDrillSandboxRoot.mO3RRV8TCHiuFPu2eNrc8i7jk.BsOIa";
const ROOT: &str = "root";

impl Rehearsal<'_> {
    /// Each directory must say that it belongs to the one planned cluster, and to its member.
    pub(super) async fn compare_identities(&mut self, restored: &Restored) -> Result<(), Abort> {
        let plan = &restored.receipt.plan;
        let expected =
            format!("{} of cluster {}", counted(self.members, "member"), plan.cluster_id);
        let mut strangers = Vec::new();
        for name in self.names() {
            let member = plan.members.iter().find(|member| member.name == *name);
            let log = self.data_dir(name).join("member/wal");
            // A log that cannot be read is for etcd to find.
            let read = self.offline(move || Ok(read_log(&log, &mut |_| Ok(())).ok())).await?;
            let Some(said) = read.map(|log| log.metadata) else { continue };
            let ours = said.cluster_id == plan.cluster_id.0
                && member.is_some_and(|member| member.id.0 == said.node_id);
            if !ours {
                strangers.push(format!(
                    "member {name} with unexpected IDs (cluster {:x})",
                    said.cluster_id
                ));
            }
        }
        let good = strangers.is_empty();
        let found = if good { expected.clone() } else { strangers.join(", ") };
        self.checks.holds(names::IDENTITY, good, expected, found);
        Ok(())
    }

    /// Starts the members and waits until each serves.
    pub(super) async fn boot(&mut self, restored: &Restored) -> Result<LocalCluster, Abort> {
        self.plant_at_boot().await?;
        if restored.records.auth_enabled {
            self.let_root_in().await?;
        }
        let options = self.options(restored);
        let specs: Vec<_> =
            self.names().iter().map(|name| MemberSpec::new(*name, self.data_dir(name))).collect();
        self.steps.enter(DrillStage::Boot);
        let started = self.start(&restored.binary, &specs, &options).await;
        self.steps.enter(DrillStage::Checks);
        match started {
            Ok(cluster) => {
                self.write_down(&cluster);
                let members = counted(specs.len(), "member");
                for (name, verb) in [(names::BOOT, "started"), (names::HEALTHY, "healthy")] {
                    self.checks.holds(name, true, format!("{members} {verb}"), &*members);
                }
                Ok(cluster)
            }
            Err(error) => Err(self.whose_fault(error, &restored.binary, &options).await),
        }
    }

    /// For whoever wants to look at a sandbox that was kept.
    fn write_down(&self, cluster: &LocalCluster) {
        let line = |words: Vec<String>| {
            let words: Vec<_> = words.iter().map(|word| quote(word)).collect();
            format!("{} &\n", words.join(" "))
        };
        let lines: String = cluster.command_lines().map(line).collect();
        let script = format!("{START_HEAD}{lines}wait\n");
        if self.request.keep
            && let Err(error) = std::fs::write(self.place.join(START), script)
        {
            tracing::warn!(%error, "cannot write the sandbox's start script");
        }
    }

    async fn start(
        &self,
        binary: &EtcdBinary,
        specs: &[MemberSpec],
        options: &ClusterOptions,
    ) -> Result<LocalCluster, NodeError> {
        let mut cluster = LocalCluster::launch(binary, specs, options)?;
        if self.breaks(Defect::EtcdHangs) {
            cluster.freeze_member(0)?;
        }
        for index in 0..specs.len() {
            cluster.wait_up(index).await?;
        }
        self.steps.enter(DrillStage::Healthy);
        for index in 0..specs.len() {
            cluster.wait_ready(index).await?;
        }
        Ok(cluster)
    }

    /// An etcd that does not serve restored data, and serves an empty directory, accuses the data.
    async fn whose_fault(
        &self,
        error: NodeError,
        binary: &EtcdBinary,
        options: &ClusterOptions,
    ) -> Abort {
        let check = match error {
            NodeError::NotReady { .. } => names::HEALTHY,
            _ => names::BOOT,
        };
        let expected = counted(self.members, "healthy member");
        let machine = is_of_the_machine(&error)
            || !matches!(error, NodeError::Died { .. } | NodeError::NotReady { .. });
        let next = error.diagnosis().advice();
        let abort = Abort {
            detail: error.to_string(),
            ..Abort::surroundings(check, &*expected, brief(&error), next)
        };
        if machine {
            return abort;
        }
        let control = [MemberSpec::new(CONTROL, self.data_dir(CONTROL))];
        match LocalCluster::start(binary, &control, options).await {
            Ok(control) => {
                let _ = control.stop().await;
                let found = format!(
                    "{}; the same etcd binary works with an empty data directory",
                    abort.found
                );
                Abort { detail: abort.detail, ..Abort::backup(check, expected, found) }
            }
            Err(other) => {
                let next = "Fix the etcd installation first. etcd also fails to start with an \
                            empty data directory.";
                let detail = format!("{}\nWith an empty data directory: {other}", abort.detail);
                Abort { next: next.into(), detail, ..abort }
            }
        }
    }

    fn options(&self, restored: &Restored) -> ClusterOptions {
        let size = restored.manifest.db_size;
        let mut connect = ConnectOptions::new(String::new());
        if restored.records.auth_enabled {
            connect.user = Some(ROOT.to_owned());
            connect.password = Some(PASSWORD.to_owned());
        }
        let mut extra_args = vec![quota_flag(size)];
        match self.request.defect {
            Some(Defect::EtcdDies) => extra_args.push("--no-such-flag".to_owned()),
            Some(Defect::DiskFull) => extra_args = vec!["--quota-backend-bytes=1".to_owned()],
            _ => {}
        }
        ClusterOptions {
            ready_timeout: if self.breaks(Defect::EtcdHangs) { SHORT } else { patience(size) },
            token: "etcdr-drill".to_owned(),
            connect,
            extra_args,
            sockets: Some(self.place.clone()),
            starter: self.caller.starter.clone(),
            nice: self.request.nice,
            ..ClusterOptions::default()
        }
    }

    /// Gives root the password of the sandbox, in the copies that are about to start.
    async fn let_root_in(&self) -> Result<(), Abort> {
        for name in self.names() {
            let db = database(&self.data_dir(name));
            let name = ROOT.as_bytes();
            let user = message(&[(1, name), (2, PASSWORD_HASH), (3, name)]);
            let row = (name.to_vec(), user);
            self.offline(move || insert(&db, buckets::AUTH_USERS, row)).await?;
        }
        Ok(())
    }
}

/// How long a member with a database of so many bytes may take until it serves.
pub(super) const fn patience(size: u64) -> Duration {
    PATIENCE.saturating_add(Duration::from_secs(size / SLOWLY))
}

/// Above etcd's own advice a database still has to grow.
pub(super) fn quota_flag(size: u64) -> String {
    format!("--quota-backend-bytes={}", size.saturating_mul(2).max(8 << 30))
}
