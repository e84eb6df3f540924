//! The checks of etcd: what a capture needs of it, and what makes one better. It asks as a capture
//! does, with deadlines as short.

use std::time::Duration;

use etcdr_node::{Client, Error as NodeError, Metrics, Status};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Checked;
use etcdr_schemas::units::Span;
use etcdr_schemas::{MemberId, Message, Revision, Subcommand, message};

use super::Examination;
use crate::backup::capture::health::{self, Health};
use crate::backup::capture::question::{NoAnswer, PATIENCE, Question, ask};
use crate::backup::capture::source::Source;
use crate::backup::capture::{policy, source};

/// Longest wait for the first bytes of a snapshot, of which no more are read.
const FIRST_BYTES: Duration = Duration::from_secs(10);

impl Examination<'_> {
    pub(super) async fn etcd(&mut self) {
        let connected = async { source::choose(vec![self.settings.own_member()?], u64::MAX).await };
        let source = match connected.await {
            Ok(source) => source,
            Err(error) => {
                self.failed("etcd.connect", &error);
                for name in ["etcd.members", "etcd.alarms", "etcd.rights", "etcd.metrics"] {
                    self.skipped(name, "etcd is unreachable");
                }
                return;
            }
        };
        match &source.status {
            Ok(status) => self.passed("etcd.connect", detail(&source.client, status)),
            Err(failed) => self.optional("etcd.connect", failed),
        }
        let health = health::examine(&source).await;
        self.members(&source, &health);
        self.alarms(&health);
        self.rights(&source.client).await;
        self.stall(&source);
        self.metrics().await;
    }

    /// What a capture does without.
    fn optional(&mut self, name: &str, failed: &NoAnswer) {
        let next = "Snapshots are still taken. Each snapshot lists the missing information in its \
                    `unasked` field.";
        self.note(name, Checked::Warning, failed.sentence(), Some(next.into()));
    }

    fn members(&mut self, source: &Source, health: &Health) {
        if let Some(lost) = health.lost() {
            let next = "Start the unreachable members. Until then, snapshots are still taken, but \
                marked as suspect.";
            self.note("etcd.quorum", Checked::Warning, lost.to_string(), Some(next.into()));
        } else if let Some(failed) = unasked(health, Question::LinearizableRead) {
            self.optional("etcd.quorum", failed);
        }
        if let Some(failed) = unasked(health, Question::Members) {
            return self.optional("etcd.members", failed);
        }
        let name = |id: MemberId| {
            let member = health.members.iter().find(|member| member.id == id);
            member.map_or("?".to_owned(), |member| member.name.clone())
        };
        let own = source.member();
        let silent = health.unasked.iter().filter_map(|failed| {
            let id = failed.silent_member().filter(|id| Some(*id) != own)?;
            Some(format!("{} ({id}): {}", name(id), failed.reason))
        });
        let silent: Vec<String> = silent.collect();
        let count = health.members.len();
        if silent.is_empty() {
            self.passed("etcd.members", format!("{count} of {count} members reachable"));
        } else {
            let next = "Allow this agent to reach the client URLs of all members with the same \
                        certificates. The agent compares the members to detect inconsistent data.";
            let detail = format!(
                "{} of {} unreachable: {}",
                silent.len(),
                counted(count, "member"),
                silent.join("; ")
            );
            self.note("etcd.members", Checked::Warning, detail, Some(next.into()));
        }
    }

    fn alarms(&mut self, health: &Health) {
        if !health.alarms.is_empty() {
            let raised: Vec<_> = health
                .alarms
                .iter()
                .map(|alarm| format!("{} on {}", alarm.kind, alarm.member_id))
                .collect();
            // Space cannot be reclaimed while another alarm is active.
            let worst = health.alarms.iter().min_by_key(|alarm| alarm.is_no_space());
            let next = worst.map(etcdr_schemas::manifest::Alarm::advice);
            self.note("etcd.alarms", Checked::Warning, raised.join(", "), next);
        } else if let Some(failed) = unasked(health, Question::Alarms) {
            self.optional("etcd.alarms", failed);
        } else {
            self.passed("etcd.alarms", "no active alarms");
        }
    }

    /// The snapshot needs the root role where auth is enabled; nothing is read beyond the first
    /// bytes. So does HashKV, and there a snapshot is taken without.
    async fn rights(&mut self, client: &Client) {
        let hash = ask(Question::Status, may_hash(client)).await;
        let stall = self.settings.config.etcd.stall_timeout.0.min(FIRST_BYTES);
        match (client.snapshot(stall).await, hash) {
            (Err(error), _) => self.failed("etcd.rights", &error),
            (Ok(stream), Ok(())) => {
                let detail = format!(
                    "HashKV and Snapshot calls are permitted; snapshot size is {} bytes",
                    stream.total()
                );
                self.passed("etcd.rights", detail);
            }
            (Ok(_), Err(failed)) => {
                let next = "Use an etcd user with the root role, and allow HashKV calls through \
                    any proxy. Until then, snapshots are still taken, but members are not \
                    compared.";
                let detail =
                    format!("the Snapshot call is permitted, but HashKV failed: {}", failed.reason);
                self.note("etcd.rights", Checked::Warning, detail, Some(next.into()));
            }
        }
    }

    /// Whether the members are ever compared in full.
    fn stall(&mut self, source: &Source) {
        let Some(status) = source.status() else { return };
        let config = &self.settings.config.agreement;
        let stall = policy::stall(None, status.db_size_in_use);
        if stall > config.max_stall.0 && config.window.is_none() {
            let detail = format!(
                "members are never compared in full, because agreement.window is not set and the \
                 comparison would block writes on each member for about {} ms, which exceeds \
                 agreement.max_stall ({})",
                stall.as_millis(),
                Span(config.max_stall.0)
            );
            let next = message![
                "Set agreement.window to a quiet period (for example, ",
                Message::code("* 2-4 * * *"),
                "), or increase agreement.max_stall. To compare manually, run ",
                Subcommand::SnapshotSave.args(["--agreement", "full"]),
                "."
            ];
            self.note("etcd.agreement", Checked::Warning, detail, Some(next));
        }
    }

    /// Without them the capture gives way to etcd by the time of a read, and the quota must be
    /// configured.
    async fn metrics(&mut self) {
        let Ok(own) = self.settings.own_member() else { return };
        let url = self.settings.config.etcd.metrics_url.as_deref();
        let read = tokio::time::timeout(PATIENCE * 2, Metrics::read(&own, url));
        let failure = match read.await {
            Ok(Ok(_)) => {
                return self.passed(
                    "etcd.metrics",
                    "WAL fsync latency and the storage quota are available",
                );
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {} s", (PATIENCE * 2).as_secs()),
        };
        let next = "Set etcd.metrics_url to one of etcd's --listen-metrics-urls, or set \
             maintenance.quota.";
        self.note("etcd.metrics", Checked::Warning, failure, Some(next.into()));
    }
}

fn detail(client: &Client, status: &Status) -> String {
    let role = match (status.is_leader(), status.learner) {
        (true, _) => "leader",
        (false, true) => "learner",
        (false, false) => "follower",
    };
    format!(
        "etcd {} at {}, member {} ({role}), revision {}",
        status.version,
        client.endpoint(),
        status.member_id,
        status.revision
    )
}

fn unasked(health: &Health, question: Question) -> Option<&NoAnswer> {
    health.unasked.iter().find(|failed| failed.question == question)
}

/// Whether HashKV is granted. It is asked for a revision that no cluster has: etcd checks the right
/// first, and computes nothing.
async fn may_hash(client: &Client) -> Result<(), NodeError> {
    match client.hash_kv(Some(Revision(i64::MAX))).await {
        Ok(_) | Err(NodeError::Revision { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}
