//! Tracks the state of the repository: storage errors, the change archive, recipients and pauses.

use std::collections::BTreeSet;

use chrono::{DateTime, DurationRound as _, TimeDelta, Utc};
use etcdr_backup::archive::{ArchiveProgress, ArchivedTimes};
use etcdr_repository::StoreWait;
use etcdr_schemas::report::{HashedRevision, StreamLag, StreamStatus};
use etcdr_schemas::repository::AgentRecipients;
use etcdr_schemas::{Message, SnapshotId, Subcommand, message};
use etcdr_setup::key_pairs::{KeyFault, KeyPair};

use super::kinds::{self, WarningKind};
use super::{MAX_LIST_ENTRIES, ObservedState, truncate_text};
use crate::event::{
    ArchiveReplication, ArchiveUpdate, CatalogSummary, ClaimOutcome, Event, ScheduleState,
};

impl ObservedState {
    pub(super) fn record_lock_outcome(
        &mut self,
        schedule: &str,
        outcome: ClaimOutcome,
        now: DateTime<Utc>,
    ) {
        // If another agent handles the run, the storage backend evidently accepts writes.
        if matches!(outcome, ClaimOutcome::Lost | ClaimOutcome::Done) {
            self.snapshot_write_error = None;
        }

        if outcome == ClaimOutcome::Failed && self.active_warnings.has_kind(&kinds::STORE_FAILED) {
            // The storage warning already reports the cause.
        } else if outcome == ClaimOutcome::Failed {
            let text =
                format!("Cannot acquire the lock for schedule {schedule} in the repository.");
            self.active_warnings.raise(&kinds::LOCK_FAILED, schedule, text, now);
        } else {
            self.active_warnings.clear(&kinds::LOCK_FAILED, schedule);
            self.record_store_success(now);
        }
    }

    /// Records a storage error. Clears the lock warnings, because they have the same cause.
    pub(super) fn record_store_failure(
        &mut self,
        error: &str,
        advice: Message,
        is_write: bool,
        now: DateTime<Utc>,
    ) {
        let message = Some(error.chars().take(300).collect());
        if is_write {
            self.snapshot_write_error = message;
        } else {
            self.store_read_error = message;
        }

        let text = format!("A storage request failed: {error}");
        self.active_warnings.raise_with_advice(&kinds::STORE_FAILED, "", text, advice, now);
        self.active_warnings.clear_kind(&kinds::LOCK_FAILED);
    }

    /// Records a successful storage request. A write error remains active, because a successful
    /// read does not show that writes work: a full disk can still be listed.
    pub(super) fn record_store_success(&mut self, now: DateTime<Utc>) {
        self.store_responded_at = Some(now);
        self.store_read_error = None;
        self.is_repository_gone = false;
        self.store_waiting_since = None;
        if self.snapshot_write_error.is_none() {
            self.active_warnings.clear_kind(&kinds::STORE_FAILED);
        }
    }

    pub(super) fn record_failover(&mut self, repository: &str, id: SnapshotId, now: DateTime<Utc>) {
        self.active_warnings.clear_kind(&kinds::FAILOVER);
        let text = format!(
            "The newest snapshot, {id}, was saved to the secondary repository {repository}."
        );
        self.active_warnings.raise(&kinds::FAILOVER, id, text, now);
    }

    /// Clears the failover warning once the primary repository has that snapshot or a newer one.
    pub(super) fn clear_finished_failover(&mut self, catalog: &CatalogSummary) {
        let newest = catalog.newest.first().map(|snapshot| snapshot.candidate.id);
        self.active_warnings
            .retain_subjects(&kinds::FAILOVER, |id| id.parse::<SnapshotId>().ok() > newest);
    }

    pub(super) fn record_store_wait(&mut self, wait: &StoreWait, now: DateTime<Utc>) {
        match wait {
            StoreWait::Waiting { so_far, why } => {
                // Consecutive requests wait on the same outage, so keep the earliest start time.
                let since = now - TimeDelta::from_std(*so_far).unwrap_or_default();
                let since = self.store_waiting_since.map_or(since, |previous| previous.min(since));
                self.store_waiting_since = Some(since);

                let reason = why.as_deref().unwrap_or("no response yet");
                let time = since.format("%H:%M:%S UTC");
                let text = format!(
                    "Waiting for the storage backend since {time}: {}",
                    truncate_text(reason)
                );
                let advice = "Check the storage backend and the network path to it. Pending \
                    requests continue as soon as the storage backend responds.";
                self.active_warnings.raise_with_advice(&kinds::STORE_FAILED, "", text, advice, now);
            }
            StoreWait::Over { .. } => self.record_store_success(now),
            // The caller that gave up reports the error. The backend has still not responded.
            StoreWait::GivenUp { .. } => {}
        }
    }
}

// The progress of the change archive.

/// The archive lag above which a warning is raised.
const MAX_ARCHIVE_LAG: TimeDelta = TimeDelta::minutes(2);
/// The length of the intervals for which the maximum lag is recorded.
const LAG_SAMPLE_INTERVAL: TimeDelta = TimeDelta::minutes(5);
/// The maximum number of lag samples, which covers one day.
const MAX_LAG_SAMPLES: usize = 288;

impl ObservedState {
    /// Returns the status of the change archive, which ends at the newest restorable point.
    pub(in crate::status) fn restorable_archive(
        &self,
        newest_snapshot: Option<&etcdr_repository::Candidate>,
        last_audit: Option<etcdr_schemas::report::UpkeepRun>,
    ) -> Option<StreamStatus> {
        let status = self.change_archive.as_ref()?;
        Some(self.archive_checks.limit(status, newest_snapshot, last_audit))
    }

    /// Updates the status of the change archive, and raises a condition if archiving is late.
    pub(super) fn update_change_archive(&mut self, update: &ArchiveUpdate, now: DateTime<Utc>) {
        self.update_secret_condition(update, now);

        let previous = self.change_archive.take().unwrap_or_default();
        let mut status = match update {
            ArchiveUpdate::Off => return self.active_warnings.clear_kind(&kinds::ARCHIVE_LATE),
            ArchiveUpdate::Kept(ArchivedTimes { periods, .. }) => {
                self.archive_checks.record(previous.durable);
                self.change_archive = Some(StreamStatus { periods: periods.clone(), ..previous });
                return;
            }
            ArchiveUpdate::Compared(hash) => {
                let hashed = Some(HashedRevision {
                    revision: hash.revision,
                    members: hash.agreed.len() as u64,
                });
                self.change_archive = Some(StreamStatus { hashed, ..previous });
                return;
            }
            ArchiveUpdate::Archived(ArchiveProgress {
                durable,
                behind,
                until,
                writes,
                compared,
                timeline: _,
                lacks_secret: _,
            }) => StreamStatus {
                durable: Some(*durable),
                behind: u64::try_from(*behind).unwrap_or_default(),
                until: until.or(previous.until),
                writes: *writes,
                compared: compared.or(previous.compared),
                // A failure lasts for as long as the archive is stuck.
                error: previous.error.filter(|_| *behind > 0 && previous.durable == Some(*durable)),
                ..previous
            },
            ArchiveUpdate::Failed(error) => {
                StreamStatus { error: Some(truncate_text(error)), ..previous }
            }
            ArchiveUpdate::Lost(error) => StreamStatus {
                error: Some(truncate_text(error)),
                lag: previous.lag,
                ..StreamStatus::default()
            },
        };

        let is_late = status.until.is_none_or(|until| now - until > MAX_ARCHIVE_LAG);
        match &status.error {
            Some(error) if is_late => {
                let text = format!("Changes are not being archived: {error}.");
                self.active_warnings.raise(&kinds::ARCHIVE_LATE, "", text, now);
            }
            None if is_late && status.until.is_some() => {
                let text = "Changes are queued on this host because they cannot be written to the \
                     repository.";
                self.active_warnings.raise(&kinds::ARCHIVE_LATE, "", text, now);
            }
            _ if !is_late => self.active_warnings.clear_kind(&kinds::ARCHIVE_LATE),
            _ => {}
        }

        if let Some(until) = status.until {
            record_archive_lag(
                &mut status.lag,
                (now - until).num_seconds().max(0).unsigned_abs(),
                now,
            );
        }
        self.change_archive = Some(status);
    }

    fn update_secret_condition(&mut self, update: &ArchiveUpdate, now: DateTime<Utc>) {
        let kind = &kinds::ARCHIVE_SECRET_UNKNOWN;
        match update {
            ArchiveUpdate::Archived(ArchiveProgress { timeline, lacks_secret: true, .. }) => {
                let text = format!(
                    "This agent cannot take over the change archive without a gap: the checksums \
                     of timeline {timeline} were encrypted with another signing key."
                );
                self.active_warnings.raise(kind, "", text, now);
            }
            ArchiveUpdate::Archived(_) | ArchiveUpdate::Off => {
                self.active_warnings.clear_kind(kind);
            }
            _ => {}
        }
    }

    /// Records the progress of change archive replication. If the update has no time, the previous
    /// time is kept.
    pub(super) fn update_archive_replication(&mut self, update: &ArchiveReplication) {
        let previous = self.archive_replication.remove(&update.repository);
        if update.copies {
            let until = update.until.or(previous.and_then(|previous| previous.until));
            self.archive_replication
                .insert(update.repository.clone(), ArchiveReplication { until, ..update.clone() });
        }
    }
}

/// Records `seconds` as the lag of the current interval, unless a higher lag is already recorded.
fn record_archive_lag(lags: &mut Vec<StreamLag>, seconds: u64, now: DateTime<Utc>) {
    let interval_start = now.duration_trunc(LAG_SAMPLE_INTERVAL).unwrap_or(now);
    match lags.last_mut().filter(|last| last.at == interval_start) {
        Some(last) => last.seconds = last.seconds.max(seconds),
        None => lags.push(StreamLag { at: interval_start, seconds }),
    }

    let excess = lags.len().saturating_sub(MAX_LAG_SAMPLES);
    lags.drain(..excess);
}

// Differences between the repository and this host's local state, and encryption recipients.

/// The maximum number of missing snapshots, or of agents with different recipients, that each get a
/// warning.
const MAX_WARNINGS_PER_KIND: usize = 5;

/// The configured encryption keys or signing keys do not match each other, so you cannot restore
/// new snapshots with these keys.
///
/// Each fault supplies its own advice.
static KEYS_MISMATCHED: WarningKind = WarningKind {
    code: "keys.apart",
    is_urgent: true,
    default_advice: Message::default,
    expires_after_seconds: None,
    explained_causes: &[],
};

/// The agents of the cluster encrypt to different recipients.
static RECIPIENTS_DIFFER: WarningKind = WarningKind {
    code: "recipients.differ",
    is_urgent: false,
    default_advice: || {
        message![
            "Each agent keeps using the recipients in its local state until you accept the new \
             list on its host. Run ",
            Subcommand::RepositoryShow.args(["--config", "FILE"]),
            " on the host that has the old list. The output includes the command that accepts the \
             new list."
        ]
    },
    expires_after_seconds: None,
    explained_causes: &[],
};

/// A member has had no agent for a day, although other members have one. This can happen after
/// `kubeadm upgrade` regenerates the static pod manifests.
static MEMBER_WITHOUT_AGENT: WarningKind = WarningKind {
    code: "member.without_agent",
    is_urgent: false,
    default_advice: || {
        message![
            "Start an agent on that member's host. Run the agent in its own pod, because ",
            Message::code("kubeadm upgrade"),
            " regenerates the static pod manifests of the control plane."
        ]
    },
    expires_after_seconds: None,
    explained_causes: &[],
};

/// The time that a member may have no agent before a warning is raised. This allows for nodes being
/// drained and upgraded.
const MISSING_AGENT_GRACE_PERIOD: TimeDelta = TimeDelta::days(1);

/// The recipients that new snapshots are encrypted to.
#[derive(Debug, Default)]
pub(in crate::status) struct EncryptionRecipients {
    /// This agent's recipients, once they have been determined.
    pub(in crate::status) this_agent: Option<Vec<String>>,
    /// The agents that use different recipients.
    pub(in crate::status) differing_agents: Vec<AgentRecipients>,
}

impl ObservedState {
    /// Applies an event about recipients, keys, absent agents or missing snapshots.
    pub(super) fn apply_trust_event(&mut self, event: &Event, now: DateTime<Utc>) {
        match event {
            Event::Recipients { used, changed, .. } => {
                self.recipients.this_agent.clone_from(used);
                self.update_recipients_warning(changed.clone(), now);
            }
            Event::OtherRecipients(others) => self.update_other_agent_recipients(others, now),
            Event::WithoutAgent(members) => self.update_members_without_agent(members, now),
            Event::KeyFaults(faults) => self.update_key_faults(faults, now),
            Event::SnapshotsMissing(missing) => self.update_missing_snapshots(missing, now),
            Event::MissingSnapshotNotices(notices) => {
                for notice in notices {
                    self.active_warnings.set_text(
                        &kinds::SNAPSHOTS_MISSING,
                        truncate_text(&notice.text.to_string()),
                        notice.text.clone(),
                    );
                }
            }
            _ => {}
        }
    }

    fn update_recipients_warning(&mut self, changed: Option<Message>, now: DateTime<Utc>) {
        match changed {
            None => self.active_warnings.clear_kind(&kinds::RECIPIENTS_CHANGED),
            Some(changed) => {
                self.active_warnings.raise(&kinds::RECIPIENTS_CHANGED, "", changed, now);
            }
        }
    }

    fn update_other_agent_recipients(&mut self, others: &[AgentRecipients], now: DateTime<Utc>) {
        self.recipients.differing_agents = others.iter().take(MAX_LIST_ENTRIES).cloned().collect();
        let differs = |agent: &str| others.iter().any(|other| truncate_text(&other.agent) == agent);
        self.active_warnings.retain_subjects(&RECIPIENTS_DIFFER, differs);
        for other in others.iter().take(MAX_WARNINGS_PER_KIND) {
            let text = format!("{other}. This agent uses different recipients.");
            self.active_warnings.raise(&RECIPIENTS_DIFFER, truncate_text(&other.agent), text, now);
        }
    }

    fn update_members_without_agent(
        &mut self,
        members: &[(String, Option<DateTime<Utc>>)],
        now: DateTime<Utc>,
    ) {
        let previous = std::mem::take(&mut self.members_without_agent_since);
        for (name, last_seen) in members.iter().take(MAX_LIST_ENTRIES) {
            let since = last_seen.or_else(|| previous.get(name).copied()).unwrap_or(now);
            self.members_without_agent_since.insert(name.clone(), since);
        }

        let is_overdue = |since: DateTime<Utc>| now - since >= MISSING_AGENT_GRACE_PERIOD;
        let without_agent = &self.members_without_agent_since;
        self.active_warnings.retain_subjects(&MEMBER_WITHOUT_AGENT, |subject| {
            without_agent
                .iter()
                .any(|(name, since)| truncate_text(name) == subject && is_overdue(*since))
        });

        for (name, since) in without_agent.iter().filter(|(_, since)| is_overdue(**since)) {
            let hours = (now - *since).num_hours();
            let text = format!("Member {name} has had no agent for {hours} hours.");
            self.active_warnings.raise(&MEMBER_WITHOUT_AGENT, truncate_text(name), text, now);
        }
    }

    fn update_key_faults(&mut self, faults: &[KeyFault], now: DateTime<Utc>) {
        let subject_of = |pair| match pair {
            KeyPair::Signing => "signing",
            KeyPair::Encryption => "encryption",
        };

        self.active_warnings.retain_subjects(&KEYS_MISMATCHED, |subject| {
            faults.iter().any(|fault| subject_of(fault.pair) == subject)
        });
        for fault in faults {
            let text = format!("{}.", fault.text);
            self.active_warnings.raise_with_advice(
                &KEYS_MISMATCHED,
                subject_of(fault.pair),
                text,
                fault.next.clone(),
                now,
            );
        }
    }

    fn update_missing_snapshots(&mut self, missing: &[String], now: DateTime<Utc>) {
        let shown = missing.get(..MAX_WARNINGS_PER_KIND).unwrap_or(missing);
        self.active_warnings.retain_subjects(&kinds::SNAPSHOTS_MISSING, |subject| {
            shown.iter().any(|text| truncate_text(text) == subject)
        });
        for text in shown {
            self.active_warnings.raise(
                &kinds::SNAPSHOTS_MISSING,
                truncate_text(text),
                text.clone(),
                now,
            );
        }
    }
}

// Paused schedules. Each pause yields one warning, whether it covers one schedule or all.

impl ObservedState {
    pub(super) fn update_schedules(&mut self, schedules: &[ScheduleState], now: DateTime<Utc>) {
        self.schedules = schedules.iter().take(MAX_LIST_ENTRIES).cloned().collect();
        let is_configured = |name: &str| schedules.iter().any(|schedule| schedule.name == name);
        self.active_warnings.retain_subjects(&kinds::LOCK_FAILED, is_configured);
        self.update_local_pauses(now);
        self.update_cluster_wide_pauses(now);
    }

    /// Raises a condition for each pause that applies only to this agent.
    fn update_local_pauses(&mut self, now: DateTime<Utc>) {
        let is_paused_locally =
            |schedule: &&ScheduleState| schedule.paused && schedule.paused_for_all.is_none();
        let names: Vec<_> = self
            .schedules
            .iter()
            .filter(is_paused_locally)
            .map(|schedule| schedule.name.as_str())
            .collect();
        let all_paused = names.len() > 1 && names.len() == self.schedules.len();
        let warnings: BTreeSet<(&str, String)> = names
            .into_iter()
            .map(|name| {
                if all_paused {
                    ("", "Every schedule is paused on this agent.".to_owned())
                } else {
                    (name, format!("Schedule {name} is paused on this agent."))
                }
            })
            .collect();

        self.active_warnings.retain_subjects(&kinds::PAUSED, |subject| {
            warnings.iter().any(|(name, _)| *name == subject)
        });
        for (name, text) in warnings {
            self.active_warnings.raise(&kinds::PAUSED, name, text, now);
        }
    }

    /// Raises a condition for each pause that applies to all agents.
    fn update_cluster_wide_pauses(&mut self, now: DateTime<Utc>) {
        let mut warnings = BTreeSet::new();
        for pause in self.schedules.iter().filter_map(|schedule| schedule.paused_for_all.as_ref()) {
            let name = pause.schedule.as_deref().unwrap_or_default();
            let scope = match name {
                "" => "Every schedule".to_owned(),
                name => format!("Schedule {name}"),
            };
            let since = pause.since.format("%Y-%m-%d %H:%M:%S UTC");
            let by = &pause.by;
            warnings
                .insert((name, format!("{scope} was paused on all agents by {by} at {since}.")));
        }

        let kind = &kinds::PAUSED_FOR_ALL;
        self.active_warnings
            .retain_subjects(kind, |subject| warnings.iter().any(|(name, _)| *name == subject));
        for (name, text) in warnings {
            self.active_warnings.raise(kind, name, text, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::config::Config;

    use super::*;
    use crate::status::Limits;

    #[test]
    fn member_without_an_agent_is_reported_after_a_day() {
        let mut state = ObservedState::new(Limits::from_config(&Config::default()));
        let at_hour = |hours| DateTime::UNIX_EPOCH + TimeDelta::hours(hours);
        // The current hour, the members without an agent (with last-seen times), and the
        // expected number of warnings.
        let member = || "c".to_owned();
        let cases = [
            (100, vec![(member(), None)], 0),
            (123, vec![(member(), None)], 0),
            (124, vec![(member(), None)], 1),
            (125, vec![], 0),
            (126, vec![(member(), Some(at_hour(110)))], 0),
            (134, vec![(member(), Some(at_hour(110)))], 1),
        ];

        for (hour, members, expected_count) in cases {
            state.apply_trust_event(&Event::WithoutAgent(members), at_hour(hour));
            let count = state.active_warnings.to_status_warnings(at_hour(hour)).len();
            assert_eq!(count, expected_count, "{hour}");
        }
    }
}
