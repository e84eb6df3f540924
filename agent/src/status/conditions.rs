//! What is wrong now: conditions that events raise and clear. One that is raised again is counted,
//! and not listed twice.

use std::collections::BTreeMap;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::report::StatusWarning;
use etcdr_schemas::{Message, Subcommand, message};

/// A kind of condition.
#[derive(Debug)]
pub(super) struct ConditionKind {
    /// Part of the report contract: codes are added, never changed.
    pub(super) code: &'static str,
    /// Whether backups are at risk while it lasts.
    pub(super) urgent: bool,
    /// What to do about it, as a sentence.
    pub(super) next: fn() -> Message,
    /// Seconds after which it counts as over, for a condition that no event ends.
    pub(super) fades: Option<u64>,
    /// What else this condition brings about: while it lasts, conditions that have one of these
    /// causes are not listed beside it. One cause is one item, with the advice that helps.
    pub(super) explains: &'static [Cause],
}

/// What brings a condition about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    /// The cluster has no quorum.
    NoQuorum,
    /// The member beside this agent does not answer.
    OwnSilent,
    /// A member does not answer.
    Silent,
    /// No member gives its data.
    Etcd,
    /// The store fails.
    Store,
}

const fn urgent(code: &'static str, next: fn() -> Message) -> ConditionKind {
    ConditionKind { code, urgent: true, next, fades: None, explains: &[] }
}

const fn mild(code: &'static str, next: fn() -> Message) -> ConditionKind {
    ConditionKind { code, urgent: false, next, fades: None, explains: &[] }
}

impl ConditionKind {
    /// As a warning that no event raises: it follows from what is known.
    pub(super) fn shown(
        &self,
        since: DateTime<Utc>,
        now: DateTime<Utc>,
        text: impl Into<Message>,
    ) -> StatusWarning {
        self.shown_with(since, now, text.into(), (self.next)())
    }

    /// Like [`Self::shown`], with specific advice.
    pub(super) fn shown_with(
        &self,
        since: DateTime<Utc>,
        now: DateTime<Utc>,
        text: Message,
        advice: Message,
    ) -> StatusWarning {
        let (text, text_parts) = text.into_fields();
        let (next, next_parts) = advice.into_fields();
        StatusWarning {
            code: self.code.to_owned(),
            urgent: self.urgent,
            since,
            last: now,
            count: 1,
            text,
            text_parts,
            next,
            next_parts,
        }
    }

    const fn explaining(self, explains: &'static [Cause]) -> Self {
        Self { explains, ..self }
    }

    /// What can bring any condition of this kind about.
    fn causes(&self) -> &'static [Cause] {
        match self.code {
            "stream.late" | "prune.failed" => &[Cause::Etcd, Cause::Store],
            _ => &[],
        }
    }
}

pub(super) static OVER_AGE: ConditionKind =
    urgent("age.over_target", || message!["Look at what else is said here: that may be why."]);
pub(super) static WENT_BACK: ConditionKind = urgent("revision.went_back", || {
    message![
        "Did etcd lose its data, or was it restored on purpose? After a loss, restore as said \
         here: ",
        Subcommand::Timeline,
        " shows what is there. If it was on purpose, this ends by itself a day or 32 snapshots \
         later."
    ]
});
pub(super) static STORE: ConditionKind = urgent("store.failed", || {
    message![
        "Check the store's address, credentials and network; ",
        Subcommand::ConfigCheck,
        " tries each of them."
    ]
})
.explaining(&[Cause::Store]);
pub(super) static FAILOVER: ConditionKind = mild("store.failover", || {
    message![
        Subcommand::Restore.args(["now"]),
        " finds it there. It is copied back when the first store answers again."
    ]
});
pub(super) static CONDITION: ConditionKind = mild("store.unconditional", || {
    message![
        "Run one agent only, or use a store that keeps If-None-Match on writes: on this one, no \
         agent can exclude another, and rounds of defragmentation are not begun by a schedule."
    ]
});
pub(super) const NOT_KEPT: &str = "This store does not keep the condition of writes.";
pub(super) const KEPT_NO_MORE: &str = "This store wrote an object where there was one already: it \
     does not keep the condition of writes any more.";
pub(super) static TASK: ConditionKind = ConditionKind {
    code: "agent.task_failed",
    urgent: true,
    next: || {
        message![
            "Report it with the log lines around it. The task is started again; when it fails \
             again and again, livez fails and whoever runs the agent starts it anew."
        ]
    },
    fades: Some(3600),
    explains: &[],
};
pub(super) static CAPTURE: ConditionKind = urgent("capture.failed", || {
    message![
        "Read the error; the agent tries again at the next tick. ",
        Subcommand::ConfigCheck,
        " tries every part."
    ]
});
pub(super) static CLAIM: ConditionKind = urgent("claim.failed", || {
    message![
        "Check that the agent's credentials may create objects under the cluster's claims/ prefix."
    ]
});
pub(super) static SUSPECT: ConditionKind = urgent("snapshot.suspect", || {
    message![
        "To restore, prefer the one before it, unless you need what came later. The next one that \
         is not suspect ends this."
    ]
});
pub(super) static TWO_CLUSTERS: ConditionKind = urgent("cluster.interleaved", || {
    message![
        "Give each cluster its own ",
        Message::code("cluster"),
        " in the configuration. Each keeps its own ticks, chain and retention meanwhile; to \
         restore, name one: now@<cluster id>."
    ]
});
pub(super) static RECIPIENTS: ConditionKind = urgent("repository.changed", || {
    message![
        "Find out who changed etcdr.json in the store. If it was you, accept it on each machine: ",
        Subcommand::RepositoryShow.args(["--config", "FILE"]),
        " prints the command. Snapshots go on meanwhile, to the recipients that are known."
    ]
});
pub(super) static MISSING: ConditionKind = urgent("snapshots.missing", || {
    message![
        "Bring it back from the versions that the store keeps, and find out who can delete. If it \
         was meant: ",
        Subcommand::RepositoryAccept.args(["--missing", "ID", "--config", "FILE"]),
        "."
    ]
});
pub(super) static DISSENT: ConditionKind = urgent("members.dissent", || {
    message![
        "Its data differs from the majority's: remove that member and add it anew with an empty \
         data directory."
    ]
});
pub(super) static DAMAGED: ConditionKind = urgent("verify.failed", || {
    message![
        "Take a new snapshot now, and look at the store: what it returns is not what was stored."
    ]
});
pub(super) static UNCHECKED: ConditionKind = mild("verify.unchecked", || {
    message![
        "Nothing wrong is known of it: its stored bytes were read back. Check restore.identities \
         and the store; the next snapshot is verified again."
    ]
});
pub(super) static MEMBER: ConditionKind =
    mild("member.down", || message!["Check that member's process, network and certificates."]);
pub(super) static OWN_MEMBER: ConditionKind = urgent("member.own_down", || {
    message![
        "Run ",
        Subcommand::Recover,
        " on this host to diagnose the member. If etcd is running, check etcd.* in the \
         configuration."
    ]
})
.explaining(&[Cause::Etcd]);
/// The advice when no member responds.
pub(super) fn no_member_advice() -> Message {
    message![
        "Run ",
        Subcommand::Recover,
        " on an etcd host. It finds the cause and lists what can be restored, and changes nothing \
         without --yes."
    ]
}

pub(super) static NO_QUORUM: ConditionKind = urgent("cluster.no_quorum", || {
    message![
        "Start the members that do not respond. If they are lost, run ",
        Subcommand::Recover,
        " on a surviving host. Until then, snapshots are still taken and are marked suspect."
    ]
})
.explaining(&[Cause::NoQuorum, Cause::OwnSilent, Cause::Silent, Cause::Etcd]);
pub(super) static MEMBER_ERRORS: ConditionKind =
    mild("member.errors", || message!["Look into etcd's log of that member."]);
pub(super) static ALARM: ConditionKind =
    urgent("etcd.alarm", || message!["Run ", Subcommand::Recover, " on an etcd host."]);
pub(super) static QUOTA: ConditionKind = mild("quota.soon", || {
    message![
        "Compact and defragment, find what grows with ",
        Subcommand::Inspect,
        ", or raise --quota-backend-bytes."
    ]
});
pub(super) static STREAM: ConditionKind = mild("stream.late", || {
    message![
        "Look at the member and the store. Until this ends, only snapshots can be restored, and \
         they need a store that answers, too."
    ]
});
pub(super) static CERTIFICATE: ConditionKind = mild("certificate.expires", || {
    message!["Renew it and replace the file: etcdr and etcd read it again by themselves."]
});
pub(super) static CERTIFICATE_OVER: ConditionKind = urgent("certificate.expired", || {
    message!["Renew it and replace the file now: others refuse connections with it."]
});
pub(super) static BACKUP_BAD: ConditionKind = urgent("drill.backup_bad", || {
    message![
        "Take a new snapshot now, and drill again: ",
        Subcommand::Drill,
        ". ",
        Subcommand::Drill.args(["--last"]),
        " shows what was wrong, and ",
        Subcommand::Audit.args(["--level", "semantic"]),
        " which other snapshots are."
    ]
});
pub(super) static NOT_DRILLED: ConditionKind = mild("drill.not_carried_out", || {
    message![
        "It says nothing about the backup. ",
        Subcommand::Drill.args(["--last"]),
        " shows what kept the drill from it."
    ]
});
pub(super) static NOT_PROVEN: ConditionKind = mild("drill.overdue", || {
    message![
        "Look at what runs the drills; ",
        Subcommand::DrillHistory,
        " lists them, and ",
        Subcommand::Drill,
        " makes one."
    ]
});
pub(super) static PRUNE: ConditionKind = mild("prune.failed", || {
    message!["Check that its credentials may list and delete; nothing is lost meanwhile but space."]
});
pub(super) static DEFRAGMENT: ConditionKind = mild("defragment.failed", || {
    message!["Look at the member's health; it is tried again in the next round."]
});
pub(super) static COMPACT: ConditionKind = mild("compact.failed", || {
    message!["Look at the member's health; it is tried again in the next round."]
});
pub(super) static HEARTBEAT: ConditionKind = mild("heartbeat.failed", || {
    message!["Check watch.heartbeat_url and the way to it; the snapshots themselves are taken."]
});
pub(super) static CONFIG: ConditionKind = mild("config.refused", || {
    message![
        "The old configuration stays in use. Correct the file (",
        Subcommand::ConfigCheck,
        " names the keys) and reload."
    ]
});
pub(super) static NAME_TWICE: ConditionKind = ConditionKind {
    code: "agent.name_twice",
    urgent: true,
    next: || {
        message![
            "Give each agent its own agent.name; two of a name may take each other's claims for \
             their own."
        ]
    },
    fades: Some(600),
    explains: &[],
};
pub(super) static CLOCK_SKEW: ConditionKind =
    mild("clock.skew", || message!["Set this machine's clock (NTP): ids and claims go by it."]);
/// So far off that ages are wrong, and snapshots are dated wrongly.
pub(super) static CLOCK_WRONG: ConditionKind = urgent("clock.skew", || {
    message![
        "Set this machine's clock (NTP), then restart the agent. Until then the ages that it shows \
         are wrong, and so are the dates of its snapshots: ",
        Message::code("latest"),
        " passes over those of the future."
    ]
});
pub(super) static COPIES_LATE: ConditionKind = mild("copies.late", || {
    message![
        "Look at that repository and the way to it; snapshots are saved all the same. ",
        Subcommand::Copy,
        " copies by hand."
    ]
});
pub(super) static PAUSED: ConditionKind = mild("schedule.paused", || {
    message!["Nothing is taken for it until ", Subcommand::AgentResume, "."]
});
pub(super) static PAUSED_FOR_ALL: ConditionKind = mild("schedule.paused_for_all", || {
    message![
        "No agent takes anything for it until ",
        Subcommand::AgentResume.args(["--all"]),
        ", at any of them. Snapshots on demand are still taken."
    ]
});
pub(super) static CAPTURE_WARNING: ConditionKind = mild("capture.warning", || {
    message!["The snapshot exists; look at what it says before you rely on it."]
});

/// Most conditions that are kept; the least recent mild ones are dropped first.
const MAX_KEPT: usize = 40;
/// Most conditions that are shown.
pub(super) const MAX_SHOWN: usize = 20;
/// Characters of one text.
const MAX_TEXT: usize = 500;

/// The conditions that last.
#[derive(Debug, Default)]
pub(super) struct Conditions(BTreeMap<(&'static str, String), Held>);

#[derive(Debug)]
struct Held {
    kind: &'static ConditionKind,
    since: DateTime<Utc>,
    last: DateTime<Utc>,
    count: u64,
    text: Message,
    next: Message,
    cause: Option<Cause>,
}

impl Conditions {
    /// Raises a condition; `subject` distinguishes those of one kind.
    pub(super) fn raise(
        &mut self,
        kind: &'static ConditionKind,
        subject: impl ToString,
        text: impl Into<Message>,
        now: DateTime<Utc>,
    ) {
        self.raise_with(kind, subject, text, (kind.next)(), now);
    }

    /// Raises a condition with advice of its own.
    pub(super) fn raise_with(
        &mut self,
        kind: &'static ConditionKind,
        subject: impl ToString,
        text: impl Into<Message>,
        next: impl Into<Message>,
        now: DateTime<Utc>,
    ) {
        let held = self.held(kind, subject, text.into(), now);
        held.next = next.into().truncated(MAX_TEXT);
        held.cause = None;
        self.bound();
    }

    /// Raises a condition that has a known cause, which may be a condition itself.
    pub(super) fn raise_by(
        &mut self,
        kind: &'static ConditionKind,
        subject: impl ToString,
        text: impl Into<Message>,
        cause: Option<Cause>,
        now: DateTime<Utc>,
    ) {
        let held = self.held(kind, subject, text.into(), now);
        held.next = (kind.next)();
        held.cause = cause;
        self.bound();
    }

    /// The condition, seen once more.
    fn held(
        &mut self,
        kind: &'static ConditionKind,
        subject: impl ToString,
        text: Message,
        now: DateTime<Utc>,
    ) -> &mut Held {
        let key = (kind.code, subject.to_string().chars().take(MAX_TEXT).collect());
        let held = self.0.entry(key).or_insert_with(|| Held {
            kind,
            since: now,
            last: now,
            count: 0,
            text: Message::default(),
            next: Message::default(),
            cause: None,
        });
        held.kind = kind;
        held.last = now;
        held.text = text.truncated(MAX_TEXT);
        held.count = held.count.saturating_add(1);
        held
    }

    fn bound(&mut self) {
        while self.0.len() > MAX_KEPT {
            let least = self.0.iter().min_by_key(|(_, held)| (held.kind.urgent, held.last));
            let Some(key) = least.map(|(key, _)| key.clone()) else { break };
            self.0.remove(&key);
        }
    }

    /// Replaces the text of an active condition, without counting it again.
    pub(super) fn set_text(
        &mut self,
        kind: &'static ConditionKind,
        subject: String,
        text: Message,
    ) {
        if let Some(held) = self.0.get_mut(&(kind.code, subject)) {
            held.text = text.truncated(MAX_TEXT);
        }
    }

    /// Whether any condition of a kind lasts.
    pub(super) fn has(&self, kind: &'static ConditionKind) -> bool {
        self.0.keys().any(|(code, _)| *code == kind.code)
    }

    /// Ends a condition.
    pub(super) fn clear(&mut self, kind: &'static ConditionKind, subject: impl ToString) {
        self.0.remove(&(kind.code, subject.to_string()));
    }

    /// Ends all conditions of a kind but those whose subject `stays` accepts.
    pub(super) fn retain(&mut self, kind: &'static ConditionKind, stays: impl Fn(&str) -> bool) {
        self.0.retain(|(code, subject), _| *code != kind.code || stays(subject));
    }

    /// Ends all conditions of a kind.
    pub(super) fn clear_all(&mut self, kind: &'static ConditionKind) {
        self.retain(kind, |_| false);
    }

    /// Urgent ones first, then the most recent.
    pub(super) fn shown(&self, now: DateTime<Utc>) -> Vec<StatusWarning> {
        let lasts = |held: &&Held| match held.kind.fades {
            Some(seconds) => {
                let past = (now - held.last).to_std().unwrap_or_default();
                past < Duration::from_secs(seconds)
            }
            None => true,
        };
        let explained = |held: &&Held| {
            let mut others =
                self.0.values().filter(|other| other.kind.code != held.kind.code).filter(lasts);
            let causes = || held.cause.iter().chain(held.kind.causes());
            others.any(|other| causes().any(|cause| other.kind.explains.contains(cause)))
        };
        let mut all: Vec<&Held> =
            self.0.values().filter(lasts).filter(|held| !explained(held)).collect();
        all.sort_by_key(|held| (!held.kind.urgent, std::cmp::Reverse(held.last)));
        all.into_iter().take(MAX_SHOWN).map(Held::warning).collect()
    }
}

impl Held {
    fn warning(&self) -> StatusWarning {
        let warning =
            self.kind.shown_with(self.since, self.last, self.text.clone(), self.next.clone());
        StatusWarning { count: self.count, ..warning }
    }
}
