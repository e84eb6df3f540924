//! Holds the agent's observed state, and updates it for each event.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::reports::drills::StoredDrills;
use etcdr_repository::{Candidate, Loss};
use etcdr_schemas::config::Problem;
use etcdr_schemas::manifest::Alarm;
use etcdr_schemas::report::{
    CertificateStatus, FailureStatus, PruneStatus, QuotaStatus, SaveStatus, StoredStatus,
    StreamStatus, VerifyStatus, VerifyVerdict,
};
use etcdr_schemas::{ClusterId, MemberId, Notice, NoticeKind, Quorum, Revision, SnapshotId};

mod etcd;
mod store;

use etcdr_upkeep::maintenance::ObservedMember;
use store::EncryptionRecipients;

use super::Limits;
use super::conditions::{self as kinds, ActiveWarnings, WarningCause};
use super::history::SnapshotHistory;
use crate::event::{
    ArchiveReplication, CatalogSummary, Event, FailureCause, PruneSummary, SavedSnapshot,
    ScheduleState, SnapshotReplication,
};

/// The maximum number of entries stored in each list: members, alarms, schedules and so on.
const MAX_LIST_ENTRIES: usize = 64;

/// The state of etcd, the repositories and the agent itself, as observed through events.
#[derive(Debug)]
pub(super) struct ObservedState {
    pub(super) limits: Limits,
    pub(super) members: Vec<ObservedMember>,
    /// The time at which the members were last polled.
    pub(super) members_polled_at: Option<DateTime<Utc>>,
    /// The quorum state of the cluster, or `None` if it is unknown.
    pub(super) quorum: Option<Quorum>,
    pub(super) alarms: Vec<Alarm>,
    pub(super) schedules: Vec<ScheduleState>,
    /// The totals from the last listing of the repository.
    pub(super) repository_totals: Option<StoredStatus>,
    /// The last measured size of the objects that are not snapshot data.
    pub(super) other_bytes: Option<u64>,
    /// The time of the last successful request to the storage backend.
    pub(super) store_responded_at: Option<DateTime<Utc>>,
    /// The last read error, unless a request has succeeded since.
    pub(super) store_read_error: Option<String>,
    /// Whether the repository no longer exists.
    pub(super) is_repository_gone: bool,
    /// The error from the last failed snapshot write, until a snapshot is written again.
    pub(super) snapshot_write_error: Option<String>,
    /// The time since which requests have been waiting for the storage backend.
    pub(super) store_waiting_since: Option<DateTime<Utc>>,
    pub(super) snapshot_history: SnapshotHistory,
    /// A confirmed rollback that no snapshot shows yet, and the cluster's current, lower revision.
    pub(super) confirmed_rollback: Option<(Loss, Revision)>,
    /// A snapshot that was ahead of the cluster at the last poll. One poll does not confirm a
    /// rollback, because the snapshot may be newer than the members' responses.
    suspected_rollback: Option<SnapshotId>,
    /// The ID of the etcd cluster, once a member has reported it.
    pub(super) local_cluster_id: Option<ClusterId>,
    /// The snapshot in progress, if any.
    pub(super) snapshot_in_progress: Option<SaveStatus>,
    pub(super) last_snapshot_failure: Option<FailureStatus>,
    pub(super) last_verification: Option<VerifyStatus>,
    pub(super) last_prune: Option<PruneStatus>,
    pub(super) drills: Arc<StoredDrills>,
    pub(super) quota: Option<QuotaStatus>,
    pub(super) certificates: Vec<CertificateStatus>,
    /// The encryption recipients for new snapshots.
    pub(super) recipients: EncryptionRecipients,
    /// The time since which each member has had no agent, by member name.
    members_without_agent_since: BTreeMap<String, DateTime<Utc>>,
    /// The state of the change archive.
    pub(super) change_archive: Option<StreamStatus>,
    archive_checks: super::restorable::ArchiveChecks,
    /// The progress of snapshot replication, by repository name.
    pub(super) snapshot_replication: BTreeMap<String, SnapshotReplication>,
    /// The progress of change archive replication by this agent, by repository name.
    pub(super) archive_replication: BTreeMap<String, ArchiveReplication>,
    /// The newest restorable snapshot of each secondary repository, by name.
    pub(super) newest_secondary_snapshots: BTreeMap<String, Candidate>,
    /// The members whose hash differed from the majority's in the last consistency check.
    pub(super) inconsistent_members: BTreeSet<MemberId>,
    /// The time of the last full consistency check of the members.
    pub(super) last_consistency_check_at: Option<DateTime<Utc>>,
    /// The problems in the last reloaded configuration, if it was rejected.
    pub(super) config_problems: Vec<String>,
    /// The last snapshot that this agent saved, to which the snapshot warnings refer.
    last_saved_snapshot: Option<SnapshotId>,
    /// This host's time minus the storage backend's time.
    pub(super) clock_skew: TimeDelta,
    pub(super) is_stopping: bool,
    pub(super) active_warnings: ActiveWarnings,
}

impl ObservedState {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            members: Vec::new(),
            members_polled_at: None,
            quorum: None,
            alarms: Vec::new(),
            schedules: Vec::new(),
            repository_totals: None,
            other_bytes: None,
            store_responded_at: None,
            store_read_error: None,
            is_repository_gone: false,
            snapshot_write_error: None,
            store_waiting_since: None,
            snapshot_history: SnapshotHistory::default(),
            confirmed_rollback: None,
            suspected_rollback: None,
            local_cluster_id: None,
            snapshot_in_progress: None,
            last_snapshot_failure: None,
            last_verification: None,
            last_prune: None,
            drills: Arc::default(),
            quota: None,
            certificates: Vec::new(),
            recipients: EncryptionRecipients::default(),
            members_without_agent_since: BTreeMap::new(),
            change_archive: None,
            archive_checks: super::restorable::ArchiveChecks::default(),
            snapshot_replication: BTreeMap::new(),
            archive_replication: BTreeMap::new(),
            newest_secondary_snapshots: BTreeMap::new(),
            inconsistent_members: BTreeSet::new(),
            last_consistency_check_at: None,
            config_problems: Vec::new(),
            last_saved_snapshot: None,
            clock_skew: TimeDelta::zero(),
            is_stopping: false,
            active_warnings: ActiveWarnings::default(),
        }
    }

    /// Updates the state with an event. Events that are not about members, snapshots or the storage
    /// backend are passed on to [`Self::apply_maintenance_event`].
    pub(super) fn apply_event(&mut self, event: &Event, now: DateTime<Utc>) {
        match event {
            Event::Members(members) => self.update_members(members, now),
            Event::Quorum(quorum) => self.update_quorum(*quorum, now),
            Event::Alarms(alarms) => self.update_alarms(alarms, now),
            Event::Schedules(schedules) => self.update_schedules(schedules, now),
            Event::Catalog(catalog) => self.record_repository_listing(catalog, now),
            Event::StoreFailed { error, next, write, gone } => {
                self.is_repository_gone = *gone;
                self.record_store_failure(error, next.clone(), *write, now);
            }
            Event::FailedOver { repository, id } => self.record_failover(repository, *id, now),
            Event::OtherSize(bytes) => self.other_bytes = Some(*bytes),
            Event::StoreAnswered => self.record_store_success(now),
            Event::StoreWait(wait) => self.record_store_wait(wait, now),
            Event::Claim { schedule, outcome, .. } => {
                self.record_lock_outcome(schedule, *outcome, now);
            }
            Event::SaveBegan { schedule } => {
                self.snapshot_in_progress =
                    Some(SaveStatus { schedule: schedule.clone(), since: now });
            }
            Event::Saved(saved) => self.record_snapshot(saved, now),
            Event::SaveFailed { schedule, error, cause, again } => {
                self.record_snapshot_failure(schedule.as_deref(), error, *cause, *again, now);
            }
            Event::Dissent { members, revision } => {
                self.inconsistent_members =
                    members.iter().copied().take(MAX_LIST_ENTRIES).collect();
                self.raise_hash_mismatch(&format!("at revision {revision}"), now);
            }
            Event::Verified { id, level, verdict } => {
                let status_with =
                    |failure| VerifyStatus { at: now, id: *id, level: *level, failure };
                match verdict {
                    VerifyVerdict::Good => self.record_verification(status_with(None), now),
                    VerifyVerdict::Damaged(failure) => {
                        self.record_verification(status_with(Some(failure.clone())), now);
                    }
                    // The verification was inconclusive, so the previous result still applies.
                    VerifyVerdict::Unchecked(reason) => {
                        let text = format!("Snapshot {id} could not be verified: {reason}");
                        self.active_warnings.raise(&kinds::VERIFY_INCOMPLETE, "", text, now);
                    }
                }
            }
            Event::Pruned(totals) => {
                self.last_prune = Some(prune_status(totals, now));
                self.active_warnings.clear_kind(&kinds::PRUNE_FAILED);
                self.record_store_success(now);
            }
            Event::PruneFailed { error } => {
                let empty = prune_status(&PruneSummary::default(), now);
                self.last_prune = Some(PruneStatus { error: Some(error.clone()), ..empty });
                let text = format!("Pruning failed: {error}");
                self.active_warnings.raise(&kinds::PRUNE_FAILED, "", text, now);
            }
            other => self.apply_maintenance_event(other, now),
        }
    }

    /// Applies an event about drills, replication or maintenance. Other events are passed on to
    /// [`Self::apply_agent_event`].
    fn apply_maintenance_event(&mut self, event: &Event, now: DateTime<Utc>) {
        let conditions = &mut self.active_warnings;
        match event {
            Event::Drills(drills) => {
                self.drills = Arc::clone(drills);
                conditions.clear_kind(&kinds::DRILL_INCOMPLETE);
            }
            Event::DrillFailed { error } => {
                conditions.raise(&kinds::DRILL_INCOMPLETE, "", error.clone(), now);
            }
            Event::Copies(replica) => {
                self.snapshot_replication.insert(replica.repository.clone(), replica.clone());
            }
            Event::CopiesForgotten { repository } => {
                self.snapshot_replication.remove(repository);
                self.archive_replication.remove(repository);
                self.newest_secondary_snapshots.remove(repository);
            }
            Event::NewestInSecondary { repository, snapshot } => {
                self.newest_secondary_snapshots.remove(repository);
                if let Some(snapshot) = snapshot {
                    self.newest_secondary_snapshots.insert(repository.clone(), *snapshot);
                }
            }
            Event::ChangesCopied(changes) => self.update_archive_replication(changes),
            Event::Defragmented { member, result: Ok(_), .. } => {
                conditions.clear(&kinds::DEFRAGMENT_FAILED, member);
            }
            Event::Defragmented { member, result: Err(error), .. } => {
                let text = format!("Defragmentation of member {member} failed: {error}");
                let kind = &kinds::DEFRAGMENT_FAILED;
                conditions.raise_with_cause(
                    kind,
                    member,
                    text,
                    Some(WarningCause::EtcdFailure),
                    now,
                );
            }
            Event::Compacted { result: Ok(_) } => conditions.clear_kind(&kinds::COMPACT_FAILED),
            Event::Compacted { result: Err(error) } => {
                let text = format!("Compaction failed: {error}");
                let kind = &kinds::COMPACT_FAILED;
                conditions.raise_with_cause(kind, "", text, Some(WarningCause::EtcdFailure), now);
            }
            Event::Stream(update) => self.update_change_archive(update, now),
            Event::Certificates(certificates) => self.update_certificates(certificates, now),
            Event::Quota { quota, size, left } => self.update_quota(*quota, *size, *left, now),
            other => self.apply_agent_event(other, now),
        }
    }

    /// Applies an event about the agent itself or its environment. Other events are passed on to
    /// [`Self::apply_trust_event`].
    fn apply_agent_event(&mut self, event: &Event, now: DateTime<Utc>) {
        let conditions = &mut self.active_warnings;
        match event {
            Event::Heartbeat { failure: None } => conditions.clear_kind(&kinds::HEARTBEAT_FAILED),
            Event::Heartbeat { failure: Some(error) } => {
                let text = format!("The heartbeat request failed: {error}");
                conditions.raise(&kinds::HEARTBEAT_FAILED, "", text, now);
            }
            Event::Reloaded => {
                self.config_problems.clear();
                conditions.clear_kind(&kinds::CONFIG_REJECTED);
            }
            Event::ReloadRefused { problems } => self.record_rejected_config(problems, now),
            Event::NameTwice { name } => {
                let text = format!("Another agent is also named {name}.");
                conditions.raise(&kinds::DUPLICATE_AGENT_NAME, name, text, now);
            }
            Event::ClockSkew { seconds } => self.update_clock_skew(*seconds, now),
            Event::WriteCondition { kept: false, expected: true } => {
                let text = kinds::CONDITIONAL_WRITES_BROKEN_TEXT;
                conditions.raise(&kinds::NO_CONDITIONAL_WRITES, "", text, now);
            }
            Event::WriteCondition { .. } => {
                conditions.clear_kind(&kinds::NO_CONDITIONAL_WRITES);
            }
            Event::TaskFailed { task, error } => {
                let text = format!("Agent task {task} panicked: {error}");
                conditions.raise(&kinds::TASK_PANICKED, task, text, now);
            }
            Event::Stopping => self.is_stopping = true,
            other => self.apply_trust_event(other, now),
        }
    }

    /// Records a listing of the repository, and clears the conditions that it makes obsolete.
    fn record_repository_listing(&mut self, catalog: &CatalogSummary, now: DateTime<Utc>) {
        self.repository_totals = Some(StoredStatus {
            snapshots: catalog.snapshots,
            bytes: catalog.images.listed,
            at: now,
            unlisted_images: catalog.images.unlisted_count,
            unlisted_bytes: catalog.images.unlisted,
            other_bytes: None,
            oldest: catalog.oldest,
        });
        self.snapshot_history.merge_listing(catalog, now);
        self.update_last_consistency_check(&catalog.newest, now);
        self.check_for_multiple_clusters(now);

        self.clear_superseded_snapshot_warnings();
        self.clear_superseded_failures();
        self.clear_finished_failover(catalog);
        self.record_store_success(now);
    }

    /// Records a snapshot that this agent has saved, and raises or clears the related conditions.
    fn record_snapshot(&mut self, saved: &SavedSnapshot, now: DateTime<Utc>) {
        self.snapshot_in_progress = None;
        self.snapshot_history.record_snapshot(saved, now);
        self.local_cluster_id = saved.manifest.cluster_id.or(self.local_cluster_id);
        self.last_consistency_check_at =
            saved.manifest.last_full().map(|last| last.at).max(self.last_consistency_check_at);

        if let Some(warning) = &saved.lineage
            && warning.is_warning()
        {
            self.active_warnings.raise(&kinds::MULTIPLE_CLUSTERS, "", warning.text.clone(), now);
        }
        if !saved.failed_over {
            self.snapshot_write_error = None;
            self.record_store_success(now);
            self.active_warnings.clear_kind(&kinds::FAILOVER);
        }

        self.active_warnings.clear_kind(&kinds::SNAPSHOT_FAILED);
        self.active_warnings.clear_kind(&kinds::SNAPSHOT_WARNING);
        let manifest = &saved.manifest;
        match manifest.suspect.first() {
            None => self.active_warnings.clear_kind(&kinds::SNAPSHOT_SUSPECT),
            Some(reason) => {
                let text = format!("Snapshot {} is suspect: {reason}", manifest.id);
                // If lost quorum is the only reason, the no-quorum warning already covers it.
                let only_lacked_quorum = manifest.suspect.len() == 1 && saved.without_quorum;
                let cause = only_lacked_quorum.then_some(WarningCause::NoQuorum);
                self.active_warnings.raise_with_cause(
                    &kinds::SNAPSHOT_SUSPECT,
                    "",
                    text,
                    cause,
                    now,
                );
            }
        }

        self.last_saved_snapshot = Some(manifest.id);
        let has_unreached_members = !manifest.unasked.is_empty();
        let other_notices = saved.notices.iter().filter(|notice| !has_own_condition(notice));
        for notice in other_notices.take(5) {
            let cause = has_unreached_members.then_some(WarningCause::NoQuorum);
            self.active_warnings.raise_with_cause(
                &kinds::SNAPSHOT_WARNING,
                notice.text.to_string(),
                notice.text.clone(),
                cause,
                now,
            );
        }

        if let Some(hash_kv) = manifest.compared_hashes() {
            self.inconsistent_members = hash_kv
                .dissented
                .iter()
                .map(|member| member.member_id)
                .take(MAX_LIST_ENTRIES)
                .collect();
            self.raise_hash_mismatch(&format!("at revision {}", hash_kv.revision), now);
        }
    }

    /// Clears the warnings about this agent's last snapshot once any agent has saved a newer
    /// restorable one.
    fn clear_superseded_snapshot_warnings(&mut self) {
        let newest = self
            .snapshot_history
            .newest_restorable(self.local_cluster_id)
            .map(|snapshot| snapshot.id);
        if newest > self.last_saved_snapshot {
            self.active_warnings.clear_kind(&kinds::SNAPSHOT_SUSPECT);
            self.active_warnings.clear_kind(&kinds::SNAPSHOT_WARNING);
        }
    }

    /// Clears the warnings about failed snapshots once any agent has saved a newer snapshot.
    fn clear_superseded_failures(&mut self) {
        let newest = self
            .snapshot_history
            .newest_restorable(self.local_cluster_id)
            .map(|snapshot| snapshot.id.time());
        if self.last_snapshot_failure.as_ref().is_some_and(|failure| newest > Some(failure.at)) {
            self.active_warnings.clear_kind(&kinds::SNAPSHOT_FAILED);
        }
    }

    fn record_snapshot_failure(
        &mut self,
        schedule: Option<&str>,
        error: &str,
        cause: FailureCause,
        will_retry: bool,
        now: DateTime<Utc>,
    ) {
        self.snapshot_in_progress = None;
        let error = truncate_text(error);
        self.last_snapshot_failure = Some(FailureStatus {
            at: now,
            schedule: schedule.map(str::to_owned),
            error: error.clone(),
        });
        // A scheduled run counts as one failure, however often it is retried.
        if !will_retry {
            self.snapshot_history.record_failure(schedule, &error, now);
        }

        let description = schedule.map_or("An on-demand snapshot".to_owned(), |name| {
            format!("A snapshot for schedule {name}")
        });
        let retry_note = if will_retry { " (retrying)" } else { "" };
        let text = format!("{description} failed: {error}{retry_note}");

        let kind = &kinds::SNAPSHOT_FAILED;
        let subject = schedule.unwrap_or_default();
        match cause {
            // The storage condition reports this error, with more specific advice.
            FailureCause::Store => self.active_warnings.clear(kind, subject),
            FailureCause::Etcd => {
                self.active_warnings.raise_with_cause(
                    kind,
                    subject,
                    text,
                    Some(WarningCause::EtcdFailure),
                    now,
                );
            }
            FailureCause::Other => self.active_warnings.raise(kind, subject, text, now),
        }
    }

    fn record_verification(&mut self, result: VerifyStatus, now: DateTime<Utc>) {
        self.active_warnings.clear_kind(&kinds::VERIFY_INCOMPLETE);
        self.snapshot_history.record_verification(result.id, result.failure.is_none());

        match &result.failure {
            Some(failure) => {
                let text = format!("Snapshot {} is corrupt: {failure}", result.id);
                self.active_warnings.raise(&kinds::SNAPSHOT_CORRUPT, result.id, text, now);
            }
            // An intact snapshot supersedes all older corrupt ones.
            None => {
                let is_newer =
                    |subject: &str| subject.parse().is_ok_and(|id: SnapshotId| id > result.id);
                self.active_warnings.retain_subjects(&kinds::SNAPSHOT_CORRUPT, is_newer);
            }
        }

        self.last_verification =
            Some(VerifyStatus { failure: result.failure.as_deref().map(truncate_text), ..result });
    }

    fn record_rejected_config(&mut self, problems: &[Problem], now: DateTime<Utc>) {
        let describe =
            |problem: &Problem| truncate_text(&format!("{}: {}", problem.path, problem.what));
        self.config_problems = problems.iter().take(MAX_LIST_ENTRIES).map(describe).collect();

        let first = self.config_problems.first().map_or("no reason given", String::as_str);
        let text = format!("The new configuration was rejected: {first}");
        self.active_warnings.raise(&kinds::CONFIG_REJECTED, "", text, now);
    }
}

/// Returns `true` if another condition reports this warning of a save. Those about etcd's state
/// follow the polls of the members, so they end with that state and not with the next snapshot.
fn has_own_condition(notice: &Notice) -> bool {
    let kinds = [NoticeKind::SnapshotSuspect, NoticeKind::EtcdAlarm, NoticeKind::MemberErrors];
    kinds.into_iter().any(|kind| notice.is(kind))
}

fn truncate_text(text: &str) -> String {
    text.chars().take(super::conditions::MAX_TEXT_CHARS).collect()
}

fn prune_status(totals: &PruneSummary, at: DateTime<Utc>) -> PruneStatus {
    let PruneSummary { kept, deleted, swept, bytes, withheld } = *totals;
    PruneStatus { at, kept, deleted, swept, bytes, withheld, error: None }
}

/// Returns a member's name, or its ID if it has no name yet.
fn member_display_name(member: &ObservedMember) -> String {
    if member.name.is_empty() { member.id.to_string() } else { member.name.clone() }
}
