//! Tracks the active warning conditions, which events raise and clear.
//!
//! Raising an active condition again increments its count instead of adding a duplicate.

use std::collections::BTreeMap;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_backup::save::ancestor::LivingAncestor;
use etcdr_schemas::report::StatusWarning;
use etcdr_schemas::{Message, Subcommand, message};

/// A kind of warning condition, with its code, urgency and default advice.
#[derive(Debug)]
pub(super) struct WarningKind {
    /// The stable identifier in reports. Codes may be added, but never changed.
    pub(super) code: &'static str,
    /// Whether backups are at risk while the condition is active.
    pub(super) is_urgent: bool,
    /// Builds the default advice on how to resolve the condition.
    pub(super) default_advice: fn() -> Message,
    /// The lifetime of a condition that no event clears, counted from when it was last raised.
    pub(super) expires_after_seconds: Option<u64>,
    /// The causes that this condition accounts for. While it is active, other conditions with one
    /// of these causes are hidden, so that each root cause yields one warning with the right
    /// advice.
    pub(super) explained_causes: &'static [WarningCause],
}

/// The root cause of a condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WarningCause {
    /// The cluster has no quorum.
    NoQuorum,
    /// The local member is unreachable.
    LocalMemberDown,
    /// Another member is unreachable.
    OtherMemberDown,
    /// An operation on etcd failed, or no member is reachable.
    EtcdFailure,
    /// The storage backend is failing.
    StorageFailure,
}

/// Defines a kind of condition that puts backups at risk.
const fn urgent_kind(code: &'static str, default_advice: fn() -> Message) -> WarningKind {
    WarningKind {
        code,
        is_urgent: true,
        default_advice,
        expires_after_seconds: None,
        explained_causes: &[],
    }
}

/// Defines a kind of condition that does not put backups at risk.
const fn non_urgent_kind(code: &'static str, default_advice: fn() -> Message) -> WarningKind {
    WarningKind {
        code,
        is_urgent: false,
        default_advice,
        expires_after_seconds: None,
        explained_causes: &[],
    }
}

impl WarningKind {
    /// Builds a warning with the default advice, for a condition that is derived from the state
    /// instead of raised by an event.
    pub(super) fn build_warning(
        &self,
        since: DateTime<Utc>,
        now: DateTime<Utc>,
        text: impl Into<Message>,
    ) -> StatusWarning {
        self.build_warning_with_advice(since, now, text.into(), (self.default_advice)())
    }

    /// Like [`Self::build_warning`], but with custom advice.
    pub(super) fn build_warning_with_advice(
        &self,
        since: DateTime<Utc>,
        now: DateTime<Utc>,
        text: Message,
        advice: Message,
    ) -> StatusWarning {
        StatusWarning {
            code: self.code.to_owned(),
            urgent: self.is_urgent,
            since,
            last: now,
            count: 1,
            text,
            next: advice,
        }
    }

    /// Sets the causes that this kind of condition accounts for.
    const fn with_explained_causes(self, explained_causes: &'static [WarningCause]) -> Self {
        Self { explained_causes, ..self }
    }

    /// Returns the possible causes of every condition of this kind.
    fn implied_causes(&self) -> &'static [WarningCause] {
        match self.code {
            "stream.late" | "prune.failed" => {
                &[WarningCause::EtcdFailure, WarningCause::StorageFailure]
            }
            _ => &[],
        }
    }
}

/// The newest restorable snapshot is older than the target age, its age is unknown, or there is
/// none.
pub(super) static SNAPSHOT_OVERDUE: WarningKind =
    urgent_kind("age.over_target", || message!["Check the other active warnings for the cause."]);

/// etcd restarted empty, was rolled back or has split in two. The warning names the earlier state,
/// and lasts until the alarm clears. Until then, the cluster is not on target.
pub(super) static ROLLED_BACK: WarningKind = urgent_kind("revision.went_back", || {
    message![
        "The command in this warning changes nothing without --yes; ",
        Subcommand::Timeline,
        " lists the available recovery points. If the rollback was intentional, this warning \
         clears after 32 more snapshots, or after a day if the cluster has passed its earlier \
         revision."
    ]
});

/// The storage backend is unreachable or rejects requests.
pub(super) static STORE_FAILED: WarningKind = urgent_kind("store.failed", || {
    message![
        "Check the storage endpoint, credentials and network. Run ",
        Subcommand::ConfigCheck,
        " to test them."
    ]
})
.with_explained_causes(&[WarningCause::StorageFailure]);

/// The newest snapshot exists only in a secondary repository.
pub(super) static FAILOVER: WarningKind = non_urgent_kind("store.failover", || {
    message![
        "A restore automatically finds the snapshot in the secondary repository. The snapshot is \
         copied to the primary repository when that repository is available again."
    ]
});

/// The storage backend has lost conditional writes since `init`, and other hosts may still rely on
/// them. Scheduled defragmentation is disabled. The agent tests for them when it starts, and every
/// 6 hours.
pub(super) static NO_CONDITIONAL_WRITES: WarningKind =
    non_urgent_kind("store.unconditional", || {
        message![
            etcdr_setup::write_condition::LOST_CONDITION_ADVICE,
            " Scheduled defragmentation is disabled."
        ]
    });
pub(super) const CONDITIONAL_WRITES_BROKEN_TEXT: &str =
    "The storage backend no longer honors conditional writes: it overwrote an existing object.";

/// An agent task panicked and was restarted. Clears after an hour.
pub(super) static TASK_PANICKED: WarningKind = WarningKind {
    code: "agent.task_failed",
    is_urgent: true,
    default_advice: || {
        message![
            "Report this bug, and include the surrounding log lines. The task restarts \
             automatically. If the task keeps failing, the /livez check fails, so that systemd or \
             Kubernetes restarts the agent."
        ]
    },
    expires_after_seconds: Some(3600),
    explained_causes: &[],
};

/// A snapshot failed. Clears with the next successful snapshot.
pub(super) static SNAPSHOT_FAILED: WarningKind = urgent_kind("capture.failed", || {
    message![
        "The agent retries at the next scheduled run. Run ",
        Subcommand::ConfigCheck,
        " to test etcd, the repository and the keys."
    ]
});

/// The agent could not lock a scheduled run because a request to the repository failed.
pub(super) static LOCK_FAILED: WarningKind = urgent_kind("claim.failed", || {
    message![
        "Check that the agent's credentials allow creating objects under the cluster's claims/ \
         prefix."
    ]
});

/// The last snapshot is marked suspect.
pub(super) static SNAPSHOT_SUSPECT: WarningKind = urgent_kind("snapshot.suspect", || {
    message![
        "If you have to restore, use the previous snapshot unless you need the changes made since \
         then. This warning clears with the next snapshot that is not suspect."
    ]
});

/// Another etcd cluster is backed up under the same name. Give each a unique `cluster` name.
pub(super) static MULTIPLE_CLUSTERS: WarningKind = urgent_kind("cluster.interleaved", || {
    message![
        "Give each cluster a unique ",
        Message::code("cluster"),
        " name in the configuration. Until then, each cluster keeps its own scheduled runs, \
         snapshot chain and retention. To restore, specify the cluster: now@<cluster ID>. If one \
         of them is a rehearsal, see docs/how-to/rehearse.md."
    ]
});

/// This cluster is a restored copy of one that has stored new backups since the restore. The agent
/// backs up nothing until you change the `cluster` name, or take over with `etcdr snapshot save`.
pub(super) static ANCESTOR_RUNNING: WarningKind =
    urgent_kind("cluster.ancestor_running", LivingAncestor::advice);

/// Hosts that a recovery gave up have formed their old cluster again, next to the restored one. Run
/// `etcdr recover` on any etcd host.
pub(super) static SPLIT_BRAIN: WarningKind = urgent_kind("cluster.interleaved", || {
    message![
        "Run ",
        Subcommand::Recover,
        " on any etcd host. It counts the writes on each side, and prints the commands that join \
         the hosts into one cluster."
    ]
});

/// `etcdr.json` differs from this host's local state. Snapshots are still encrypted to the
/// previously trusted recipients.
pub(super) static RECIPIENTS_CHANGED: WarningKind = urgent_kind("repository.changed", || {
    message![
        "Find out who changed etcdr.json in the repository. If the change was intended, accept it \
         on each host. ",
        Subcommand::RepositoryShow.args(["--config", "FILE"]),
        " prints the command to run. Until you accept the change, snapshots are still encrypted to \
         the previously trusted recipients."
    ]
});

/// The newest snapshot that this host has seen is missing from the repository, or its manifest has
/// changed. The warning is also raised if snapshot data or archived changes are missing.
pub(super) static SNAPSHOTS_MISSING: WarningKind = urgent_kind("snapshots.missing", || {
    message![
        "Recover the missing data from earlier object versions in the bucket \
         (docs/how-to/recover-old-versions.md), and review who has permission to delete objects. \
         If the deletion was intended, run ",
        Subcommand::RepositoryAccept.args(["--missing", "ID", "--config", "FILE"]),
        "."
    ]
});

/// A member's data differs from the majority.
pub(super) static HASH_MISMATCH: WarningKind = urgent_kind("members.dissent", || {
    message!["Remove the member from the cluster, then add it back with an empty data directory."]
});

/// A snapshot is corrupt. Clears when that snapshot or a newer one passes verification.
pub(super) static SNAPSHOT_CORRUPT: WarningKind = urgent_kind("verify.failed", || {
    message![
        "Take a new snapshot now, and check the storage backend, because it may be returning \
         corrupt data. If the bucket has versioning, see docs/how-to/recover-old-versions.md."
    ]
});

/// A snapshot could not be verified, for example because the decryption key is missing. No
/// corruption was found. Clears with the next completed verification.
pub(super) static VERIFY_INCOMPLETE: WarningKind = non_urgent_kind("verify.unchecked", || {
    message![
        "The snapshot was read back after upload, and no corruption was found. Check \
         restore.identities and the storage backend. The next snapshot will be verified as \
         usual."
    ]
});

/// Another member is unreachable.
pub(super) static MEMBER_DOWN: WarningKind = non_urgent_kind("member.down", || {
    message!["Check that member's process, network and certificates."]
});

/// The local member is unreachable. Snapshots are taken from another member if possible.
pub(super) static LOCAL_MEMBER_DOWN: WarningKind = urgent_kind("member.own_down", || {
    message![
        "Run ",
        Subcommand::Recover,
        " on this host to diagnose the member. If etcd is running, check etcd.* in the \
         configuration."
    ]
})
.with_explained_causes(&[WarningCause::EtcdFailure]);

/// etcd refuses the agent's login or certificate, or the agent cannot read them. This says nothing
/// about etcd's health.
pub(super) static LOCAL_MEMBER_NO_ACCESS: WarningKind = urgent_kind("member.no_access", || {
    message![
        "Correct the credentials and certificates under etcd.*, then run ",
        Subcommand::ConfigCheck,
        "."
    ]
})
.with_explained_causes(&[WarningCause::EtcdFailure]);

/// Returns the advice to show when no member responds.
pub(super) fn no_member_advice() -> Message {
    message![
        "Run ",
        Subcommand::Recover,
        " on an etcd host. The command finds the cause and lists what you can restore. It changes \
         nothing unless you add --yes."
    ]
}

/// The cluster has no quorum. Snapshots are still taken and are marked suspect.
pub(super) static NO_QUORUM: WarningKind = urgent_kind("cluster.no_quorum", || {
    message![
        "Start the members that are not responding. If those members are permanently lost, run ",
        Subcommand::Recover,
        " on a surviving host. Until then, snapshots are still taken and are marked suspect."
    ]
})
.with_explained_causes(&[
    WarningCause::NoQuorum,
    WarningCause::LocalMemberDown,
    WarningCause::OtherMemberDown,
    WarningCause::EtcdFailure,
]);

/// A member reports errors.
pub(super) static MEMBER_ERRORS: WarningKind =
    non_urgent_kind("member.errors", || message!["Check that member's etcd log."]);

/// An etcd alarm is active. With NOSPACE, etcd refuses writes until you run
/// `etcdr recover --reclaim-space`.
pub(super) static ETCD_ALARM: WarningKind =
    urgent_kind("etcd.alarm", || message!["Run ", Subcommand::Recover, " on an etcd host."]);

/// The database is at 90% of its quota, or is projected to reach it within
/// `maintenance.quota_warning`.
pub(super) static QUOTA_NEAR: WarningKind = non_urgent_kind("quota.soon", || {
    message![
        "Compact and defragment etcd, or raise --quota-backend-bytes. To find out what is growing, \
         run ",
        Subcommand::Inspect.args(["latest"]),
        "."
    ]
});

/// An agent spooled changes that differ from the archived ones, as in a split brain, and no
/// snapshot is known to contain them. The warning names their last point, and lasts a day.
pub(super) static ARCHIVE_FORKED: WarningKind = urgent_kind("stream.forked", || {
    message![
        "Check whether the cluster was split in two. To compare the two sides without restoring, \
         pass the name in this warning to ",
        Subcommand::SnapshotGet,
        "."
    ]
});

/// The change archive is more than 2 minutes behind.
pub(super) static ARCHIVE_LATE: WarningKind = non_urgent_kind("stream.late", || {
    message![
        "Check the etcd member and the storage backend. Until archiving resumes, newer changes are \
         backed up only by snapshots. Snapshots also depend on the storage backend."
    ]
});

/// This agent lacks the secret of the timeline's checksums, because the timeline was written with
/// another signing key. It compares no changes, and a takeover leaves a gap in the change archive.
pub(super) static ARCHIVE_SECRET_UNKNOWN: WarningKind =
    non_urgent_kind("stream.secret_unknown", || {
        message![
            "Give all agents the same ",
            Message::code("repository.signing_key"),
            ", and restart those whose key has changed. This warning clears once the agent has \
             joined the timeline or started a new one."
        ]
    });

/// A TLS certificate that this host presents expires within 30 days.
pub(super) static CERTIFICATE_EXPIRING: WarningKind =
    non_urgent_kind("certificate.expires", || {
        message![
            "Renew the certificate and replace the file. etcdr and etcd reload the file \
         automatically."
        ]
    });

/// A TLS certificate that this host presents has expired.
pub(super) static CERTIFICATE_EXPIRED: WarningKind = urgent_kind("certificate.expired", || {
    message![
        "Renew the certificate and replace the file now. Connections that use the expired \
         certificate are rejected."
    ]
});

/// The last drill found a bad backup.
pub(super) static BACKUP_BAD: WarningKind = urgent_kind("drill.backup_bad", || {
    message![
        "Take a new snapshot now, then test it with ",
        Subcommand::Drill,
        ". ",
        Subcommand::Drill.args(["--last"]),
        " shows what failed, and ",
        Subcommand::Audit.args(["--level", "semantic"]),
        " checks the other snapshots."
    ]
});

/// The last drill could not be completed. This does not mean that the backup is bad.
pub(super) static DRILL_INCOMPLETE: WarningKind = non_urgent_kind("drill.not_carried_out", || {
    message![
        "This does not mean that the backup is bad. Run ",
        Subcommand::Drill.args(["--last"]),
        " to see what stopped the drill."
    ]
});

/// No drill has passed within `drills.target_age`.
pub(super) static DRILL_OVERDUE: WarningKind = non_urgent_kind("drill.overdue", || {
    message![
        "Check the job that runs the drills. ",
        Subcommand::DrillHistory,
        " lists past drills, and ",
        Subcommand::Drill,
        " runs one now."
    ]
});

/// Pruning failed and will be retried.
pub(super) static PRUNE_FAILED: WarningKind = non_urgent_kind("prune.failed", || {
    message![
        "Check that the agent's credentials allow listing and deleting objects. No backups are \
         at risk, but storage use keeps growing."
    ]
});

/// Defragmentation failed and will be retried.
pub(super) static DEFRAGMENT_FAILED: WarningKind = non_urgent_kind("defragment.failed", || {
    message!["Check the member's health. The agent retries at the next scheduled run."]
});

/// Compaction failed and will be retried.
pub(super) static COMPACT_FAILED: WarningKind = non_urgent_kind("compact.failed", || {
    message!["Check the member's health. The agent retries at the next scheduled run."]
});

/// A local file cannot be read or written, or does not respond.
pub(super) static FILE_FAILED: WarningKind = non_urgent_kind("file.failed", || {
    message!["Check the file's disk, mount and permissions. The agent needs no restart."]
});

/// A host file cannot be read, so the backups lack something that a replacement machine needs.
pub(super) static FILES_INCOMPLETE: WarningKind = non_urgent_kind("files.incomplete", || {
    message![
        "Give the agent read access to the file, or remove it from ",
        Message::code("files"),
        "."
    ]
});

/// The last audit found damage, which also stops the heartbeat of the upkeep.
pub(super) static AUDIT_DAMAGED: WarningKind = non_urgent_kind("audit.damaged", || {
    message![
        "Run ",
        Subcommand::Audit.args(["--last"]),
        " to see the damage, and save a new snapshot. Put each damaged object back from a replica \
         or an older version, or delete its snapshot with ",
        Subcommand::SnapshotDelete.args(["ID", "--force"]),
        ". Damaged changes are reported until they expire. Then audit again: on an upkeep host, ",
        Message::code("systemctl start etcdr-audit"),
        " also resumes the heartbeat."
    ]
});

/// The storage credentials cannot replace an existing object.
pub(super) static CANNOT_OVERWRITE: WarningKind = non_urgent_kind("store.cannot_overwrite", || {
    message![
        "Allow the agent to overwrite the objects under the cluster's claims/ and holds/ prefixes. \
         On Google Cloud Storage, this requires storage.objects.delete for these prefixes."
    ]
});

/// The request to `watch.heartbeat_url` (the dead man's switch) failed.
pub(super) static HEARTBEAT_FAILED: WarningKind = non_urgent_kind("heartbeat.failed", || {
    message!["Check that watch.heartbeat_url is correct and reachable. Snapshots are not affected."]
});

/// A changed configuration was rejected. The previous one is still in use.
pub(super) static CONFIG_REJECTED: WarningKind = non_urgent_kind("config.refused", || {
    message![
        "The previous configuration remains in use. Fix the file (",
        Subcommand::ConfigCheck,
        " lists the invalid settings) and reload the agent."
    ]
});

/// A period in the configuration has an `m` that may mean months, or no unit.
pub(super) static AMBIGUOUS_PERIOD: WarningKind = non_urgent_kind("config.retention_unit", || {
    message!["Write the unit in the configuration file, and reload the agent."]
});

/// Another agent has the same name. Clears after ten minutes.
pub(super) static DUPLICATE_AGENT_NAME: WarningKind = WarningKind {
    code: "agent.name_twice",
    is_urgent: true,
    default_advice: || {
        message![
            "Set a unique agent.name on each agent, so that you can tell them apart in logs and \
             warnings."
        ]
    },
    expires_after_seconds: Some(600),
    explained_causes: &[],
};

/// This host's clock differs from the storage backend's by 10 seconds or more.
pub(super) static CLOCK_SKEW: WarningKind = non_urgent_kind("clock.skew", || {
    message![
        "Synchronize this host's clock with NTP. Snapshot IDs and schedules depend on an \
         accurate clock."
    ]
});

/// This host's clock differs from the storage backend's by 5 minutes or more.
pub(super) static CLOCK_WRONG: WarningKind = urgent_kind("clock.skew", || {
    message![
        "Synchronize this host's clock with NTP, then restart the agent. Until then, the ages that \
         the agent reports and the timestamps of its snapshots are wrong, and ",
        Message::code("latest"),
        " skips snapshots dated in the future."
    ]
});

/// Replication lag exceeds `repositories[].within`.
pub(super) static REPLICATION_LATE: WarningKind = non_urgent_kind("copies.late", || {
    message![
        "Check that the secondary repository is reachable. Snapshots are still saved to the \
         primary repository. To replicate manually, run ",
        Subcommand::Copy.args(["--all", "--to", "NAME"]),
        "."
    ]
});

/// A schedule is paused on this agent.
pub(super) static PAUSED: WarningKind = non_urgent_kind("schedule.paused", || {
    message!["To resume scheduled snapshots on this agent, run ", Subcommand::AgentResume, "."]
});

/// A schedule is paused on all agents.
pub(super) static PAUSED_FOR_ALL: WarningKind = non_urgent_kind("schedule.paused_for_all", || {
    message![
        "To resume scheduled snapshots, run ",
        Subcommand::AgentResume.args(["--all"]),
        " against any agent. On-demand snapshots still work."
    ]
});

/// The last snapshot was saved with a warning.
pub(super) static SNAPSHOT_WARNING: WarningKind = non_urgent_kind("capture.warning", || {
    message!["The snapshot was saved. Review this warning before you rely on the snapshot."]
});

/// The maximum number of stored conditions. The least recent non-urgent ones are evicted first.
const MAX_ACTIVE_WARNINGS: usize = 40;
/// The maximum number of warnings in a report.
pub(super) const MAX_REPORTED_WARNINGS: usize = 20;
/// The maximum length of a condition's subject, text or advice, in characters.
pub(super) const MAX_TEXT_CHARS: usize = 1000;

/// The active conditions, keyed by code and subject.
#[derive(Debug, Default)]
pub(super) struct ActiveWarnings(BTreeMap<(&'static str, String), ActiveWarning>);

/// A condition that has been raised and not yet cleared.
#[derive(Debug)]
struct ActiveWarning {
    kind: &'static WarningKind,
    /// The time at which the condition was first raised.
    since: DateTime<Utc>,
    /// The time at which the condition was most recently raised.
    last_raised_at: DateTime<Utc>,
    /// The number of times that the condition was raised.
    times_raised: u64,
    text: Message,
    advice: Message,
    cause: Option<WarningCause>,
}

impl ActiveWarnings {
    /// Raises a condition. `subject` distinguishes conditions of the same kind, such as one per
    /// member.
    pub(super) fn raise(
        &mut self,
        kind: &'static WarningKind,
        subject: impl ToString,
        text: impl Into<Message>,
        now: DateTime<Utc>,
    ) {
        self.raise_with_advice(kind, subject, text, (kind.default_advice)(), now);
    }

    /// Raises a condition with custom advice.
    pub(super) fn raise_with_advice(
        &mut self,
        kind: &'static WarningKind,
        subject: impl ToString,
        text: impl Into<Message>,
        advice: impl Into<Message>,
        now: DateTime<Utc>,
    ) {
        let condition = self.record_occurrence(kind, subject, text.into(), now);
        condition.advice = advice.into().truncated(MAX_TEXT_CHARS);
        condition.cause = None;
        self.evict_excess();
    }

    /// Raises a condition with a known cause. It is hidden while another condition explains that
    /// cause.
    pub(super) fn raise_with_cause(
        &mut self,
        kind: &'static WarningKind,
        subject: impl ToString,
        text: impl Into<Message>,
        cause: Option<WarningCause>,
        now: DateTime<Utc>,
    ) {
        let condition = self.record_occurrence(kind, subject, text.into(), now);
        condition.advice = (kind.default_advice)();
        condition.cause = cause;
        self.evict_excess();
    }

    /// Inserts or updates a condition, and increments its count.
    fn record_occurrence(
        &mut self,
        kind: &'static WarningKind,
        subject: impl ToString,
        text: Message,
        now: DateTime<Utc>,
    ) -> &mut ActiveWarning {
        let key = (kind.code, subject.to_string().chars().take(MAX_TEXT_CHARS).collect());
        let condition = self.0.entry(key).or_insert_with(|| ActiveWarning {
            kind,
            since: now,
            last_raised_at: now,
            times_raised: 0,
            text: Message::default(),
            advice: Message::default(),
            cause: None,
        });

        condition.kind = kind;
        condition.last_raised_at = now;
        condition.text = text.truncated(MAX_TEXT_CHARS);
        condition.times_raised = condition.times_raised.saturating_add(1);
        condition
    }

    /// Evicts conditions until at most [`MAX_ACTIVE_WARNINGS`] remain.
    fn evict_excess(&mut self) {
        while self.0.len() > MAX_ACTIVE_WARNINGS {
            let least_important = self
                .0
                .iter()
                .min_by_key(|(_, condition)| (condition.kind.is_urgent, condition.last_raised_at));
            let Some(key) = least_important.map(|(key, _)| key.clone()) else { break };
            self.0.remove(&key);
        }
    }

    /// Replaces the text of an active condition, without counting it again.
    pub(super) fn set_text(&mut self, kind: &'static WarningKind, subject: String, text: Message) {
        if let Some(condition) = self.0.get_mut(&(kind.code, subject)) {
            condition.text = text.truncated(MAX_TEXT_CHARS);
        }
    }

    /// Returns `true` if any condition of this kind is active.
    pub(super) fn has_kind(&self, kind: &'static WarningKind) -> bool {
        self.0.keys().any(|(code, _)| *code == kind.code)
    }

    /// Clears the condition with this kind and subject.
    pub(super) fn clear(&mut self, kind: &'static WarningKind, subject: impl ToString) {
        self.0.remove(&(kind.code, subject.to_string()));
    }

    /// Clears the conditions of this kind, except those for whose subject `keep` returns `true`.
    pub(super) fn retain_subjects(
        &mut self,
        kind: &'static WarningKind,
        keep: impl Fn(&str) -> bool,
    ) {
        self.0.retain(|(code, subject), _| *code != kind.code || keep(subject));
    }

    /// Clears the conditions of this kind that had this cause.
    pub(super) fn clear_cause(&mut self, kind: &'static WarningKind, cause: WarningCause) {
        self.0.retain(|(code, _), condition| *code != kind.code || condition.cause != Some(cause));
    }

    /// Clears all conditions of this kind.
    pub(super) fn clear_kind(&mut self, kind: &'static WarningKind) {
        self.retain_subjects(kind, |_| false);
    }

    /// Returns the warnings to display: urgent ones first, then the most recent. Omits conditions
    /// that have expired or that another condition explains.
    pub(super) fn to_status_warnings(&self, now: DateTime<Utc>) -> Vec<StatusWarning> {
        let is_active = |condition: &&ActiveWarning| match condition.kind.expires_after_seconds {
            Some(seconds) => {
                let elapsed = (now - condition.last_raised_at).to_std().unwrap_or_default();
                elapsed < Duration::from_secs(seconds)
            }
            None => true,
        };
        let is_explained = |condition: &&ActiveWarning| {
            let mut others = self
                .0
                .values()
                .filter(|other| other.kind.code != condition.kind.code)
                .filter(is_active);
            let causes = || condition.cause.iter().chain(condition.kind.implied_causes());
            others.any(|other| causes().any(|cause| other.kind.explained_causes.contains(cause)))
        };

        let mut visible: Vec<&ActiveWarning> = self
            .0
            .values()
            .filter(is_active)
            .filter(|condition| !is_explained(condition))
            .collect();
        visible.sort_by_key(|condition| {
            (!condition.kind.is_urgent, std::cmp::Reverse(condition.last_raised_at))
        });
        visible
            .into_iter()
            .take(MAX_REPORTED_WARNINGS)
            .map(ActiveWarning::to_status_warning)
            .collect()
    }
}

impl ActiveWarning {
    fn to_status_warning(&self) -> StatusWarning {
        let warning = self.kind.build_warning_with_advice(
            self.since,
            self.last_raised_at,
            self.text.clone(),
            self.advice.clone(),
        );
        StatusWarning { count: self.times_raised, ..warning }
    }
}
