//! Starts etcd on the restored data directories, and determines the cause if it fails to start.

use std::time::Duration;

use etcdr_node::{
    ClusterOptions, ConnectOptions, Error as NodeError, EtcdBinary, LocalCluster, MemberSpec,
};
use etcdr_restore_engine::buckets;
use etcdr_restore_engine::wal::read_log;
use etcdr_schemas::Diagnose as _;
use etcdr_schemas::message::quote;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::DrillStage;

use super::abort::{ScenarioAbort, is_host_failure, summarize_member_failure};
use super::defects::Defect;
use super::injection::{encode_protobuf_message, insert_record};
use super::names;
use super::runner::{RestoredCluster, ScenarioRunner, database_path};

/// The base timeout for a member to become ready. [`member_ready_timeout`] adds time for the
/// database size.
const BASE_READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The rate at which a starting member is assumed to read its database from a slow disk.
const SLOW_READ_BYTES_PER_SECOND: u64 = 20 << 20;
/// The shorter timeout that applies when an injected defect has frozen a member.
const FROZEN_MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The name of the member that starts on an empty data directory to test the etcd binary.
const EMPTY_TEST_MEMBER_NAME: &str = "control";

/// The file name of the script that restarts the members of a kept sandbox.
const START_SCRIPT_NAME: &str = "start.sh";
const START_SCRIPT_HEADER: &str = "#!/bin/sh\n# Starts the members of this drill, until Ctrl-C.\n\
                          cd \"$(dirname \"$0\")\" || exit 1\ntrap 'kill 0' INT TERM\n";

/// The root password in the sandbox. The drill does not have the passwords of the backed-up
/// cluster, and a fixed one is safe because only the current user can access the sandbox.
const SANDBOX_ROOT_PASSWORD: &str = "drill";
/// The bcrypt hash of [`SANDBOX_ROOT_PASSWORD`].
const SANDBOX_ROOT_PASSWORD_HASH: &[u8] =
    b"$2a$04$etcdrDrillSandboxRoot.mO3RRV8TCHiuFPu2eNrc8i7jk.BsOIa";
const ROOT_USER: &str = "root";

impl ScenarioRunner<'_> {
    /// Checks that the WAL of each data directory has the planned cluster ID and member ID.
    pub(super) async fn check_member_ids(
        &mut self,
        restored: &RestoredCluster,
    ) -> Result<(), ScenarioAbort> {
        let plan = &restored.receipt.plan;
        let expected =
            format!("{} of cluster {}", counted(self.member_count, "member"), plan.cluster_id);

        let mut mismatches = Vec::new();
        for name in self.member_names() {
            let member = plan.members.iter().find(|member| member.name == *name);
            let wal_dir = self.data_dir(name).join("member/wal");
            // Skip an unreadable WAL, because etcd reports it at startup.
            let wal =
                self.run_blocking(move || Ok(read_log(&wal_dir, &mut |_| Ok(())).ok())).await?;
            let Some(metadata) = wal.map(|log| log.metadata) else { continue };
            let has_planned_ids = metadata.cluster_id == plan.cluster_id.0
                && member.is_some_and(|member| member.id.0 == metadata.node_id);
            if !has_planned_ids {
                mismatches.push(format!(
                    "member {name} with unexpected IDs (cluster {:x})",
                    metadata.cluster_id
                ));
            }
        }

        let passed = mismatches.is_empty();
        let found = if passed { expected.clone() } else { mismatches.join(", ") };
        self.checks.record(names::IDENTITY, passed, expected, found);
        Ok(())
    }

    /// Starts the members and waits until all of them serve requests.
    pub(super) async fn boot_cluster(
        &mut self,
        restored: &RestoredCluster,
    ) -> Result<LocalCluster, ScenarioAbort> {
        self.inject_member_difference().await?;
        if restored.leases_and_auth.auth_enabled {
            self.reset_root_password().await?;
        }

        let options = self.cluster_options(restored);
        let specs: Vec<_> = self
            .member_names()
            .iter()
            .map(|name| MemberSpec::new(*name, self.data_dir(name)))
            .collect();
        self.timer.enter_stage(DrillStage::Boot);
        let started = self.start_members(&restored.etcd_binary, &specs, &options).await;
        self.timer.enter_stage(DrillStage::Checks);

        match started {
            Ok(cluster) => {
                self.write_start_script(&cluster);
                let members = counted(specs.len(), "member");
                for (name, verb) in [(names::BOOT, "started"), (names::HEALTHY, "healthy")] {
                    self.checks.record(name, true, format!("{members} {verb}"), &*members);
                }
                Ok(cluster)
            }
            Err(error) => {
                Err(self.diagnose_boot_failure(error, &restored.etcd_binary, &options).await)
            }
        }
    }

    /// Writes a script that starts the members, if the sandbox will be kept for inspection.
    fn write_start_script(&self, cluster: &LocalCluster) {
        let shell_line = |words: Vec<String>| {
            let words: Vec<_> = words.iter().map(|word| quote(word)).collect();
            format!("{} &\n", words.join(" "))
        };
        let lines: String = cluster.command_lines().map(shell_line).collect();
        let script = format!("{START_SCRIPT_HEADER}{lines}wait\n");

        if self.request.keep
            && let Err(error) = std::fs::write(self.sandbox_dir.join(START_SCRIPT_NAME), script)
        {
            tracing::warn!(%error, "cannot write the sandbox's start script");
        }
    }

    /// Launches the members, and waits until each is first running and then healthy.
    async fn start_members(
        &self,
        binary: &EtcdBinary,
        specs: &[MemberSpec],
        options: &ClusterOptions,
    ) -> Result<LocalCluster, NodeError> {
        let mut options = options.clone();
        if self.has_defect(Defect::EtcdHangs) {
            options.ready_timeout = FROZEN_MEMBER_TIMEOUT;
        }
        let mut cluster = LocalCluster::launch(binary, specs, &options)?;
        // A frozen member misses its deadline even on the fastest host.
        if matches!(self.request.defect, Some(Defect::EtcdHangs | Defect::TimeLimit)) {
            cluster.freeze_member(0)?;
        }

        for index in 0..specs.len() {
            cluster.wait_up(index).await?;
        }

        self.timer.enter_stage(DrillStage::Healthy);
        for index in 0..specs.len() {
            cluster.wait_ready(index).await?;
        }
        Ok(cluster)
    }

    /// Determines whether the backup or the host caused a failed start.
    ///
    /// The backup is blamed only if the same etcd binary starts on an empty data directory.
    async fn diagnose_boot_failure(
        &self,
        error: NodeError,
        binary: &EtcdBinary,
        options: &ClusterOptions,
    ) -> ScenarioAbort {
        let check = match error {
            NodeError::NotReady { .. } => names::HEALTHY,
            _ => names::BOOT,
        };
        let expected = counted(self.member_count, "healthy member");
        let is_unrelated_to_data = is_host_failure(&error)
            || !matches!(error, NodeError::Died { .. } | NodeError::NotReady { .. });
        let advice = error.diagnosis().next;
        let abort = ScenarioAbort {
            detail: error.to_string(),
            ..ScenarioAbort::inconclusive(
                check,
                &*expected,
                summarize_member_failure(&error),
                advice,
            )
        };
        if is_unrelated_to_data {
            return abort;
        }

        let control =
            [MemberSpec::new(EMPTY_TEST_MEMBER_NAME, self.data_dir(EMPTY_TEST_MEMBER_NAME))];
        match LocalCluster::start(binary, &control, options).await {
            Ok(control) => {
                let _ = control.stop().await;
                let found = format!(
                    "{}; the same etcd binary works with an empty data directory",
                    abort.found
                );
                ScenarioAbort {
                    detail: abort.detail,
                    ..ScenarioAbort::bad_backup(check, expected, found)
                }
            }
            Err(control_error) => {
                let advice = "Fix the etcd installation first. etcd also fails to start with an \
                            empty data directory.";
                let detail =
                    format!("{}\nWith an empty data directory: {control_error}", abort.detail);
                ScenarioAbort { advice: advice.into(), detail, ..abort }
            }
        }
    }

    fn cluster_options(&self, restored: &RestoredCluster) -> ClusterOptions {
        let db_size = restored.manifest.db_size;
        let mut connect = ConnectOptions::new(String::new());
        if restored.leases_and_auth.auth_enabled {
            connect.user = Some(ROOT_USER.to_owned());
            connect.password = Some(SANDBOX_ROOT_PASSWORD.into());
        }

        let mut extra_args = vec![backend_quota_flag(db_size)];
        match self.request.defect {
            Some(Defect::EtcdDies) => extra_args.push("--no-such-flag".to_owned()),
            Some(Defect::DiskFull) => extra_args = vec!["--quota-backend-bytes=1".to_owned()],
            _ => {}
        }

        ClusterOptions {
            ready_timeout: member_ready_timeout(db_size),
            token: "etcdr-drill".to_owned(),
            connect,
            extra_args,
            sockets: Some(self.sandbox_dir.clone()),
            starter: self.caller.starter.clone(),
            nice: self.request.nice,
            ..ClusterOptions::default()
        }
    }

    /// Sets root's password to [`SANDBOX_ROOT_PASSWORD`] in every restored database.
    async fn reset_root_password(&self) -> Result<(), ScenarioAbort> {
        for name in self.member_names() {
            let db = database_path(&self.data_dir(name));
            let name = ROOT_USER.as_bytes();
            let user =
                encode_protobuf_message(&[(1, name), (2, SANDBOX_ROOT_PASSWORD_HASH), (3, name)]);
            let record = (name.to_vec(), user);
            self.run_blocking(move || insert_record(&db, buckets::AUTH_USERS, record)).await?;
        }
        Ok(())
    }
}

/// Returns the time that a member with a database of `db_size` bytes has to become ready.
pub(super) const fn member_ready_timeout(db_size: u64) -> Duration {
    BASE_READY_TIMEOUT.saturating_add(Duration::from_secs(db_size / SLOW_READ_BYTES_PER_SECOND))
}

/// Returns a quota flag that leaves the database room to grow, even if it exceeds etcd's
/// recommended maximum of 8 GiB.
pub(super) fn backend_quota_flag(db_size: u64) -> String {
    format!("--quota-backend-bytes={}", db_size.saturating_mul(2).max(8 << 30))
}
