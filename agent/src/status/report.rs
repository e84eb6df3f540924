//! Builds a status report from the agent's observed state.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::archive::ForkedChanges;
use etcdr_repository::newest::{SKEW, compare_dates};
use etcdr_repository::{Candidate, Lineages, Loss, SnapshotTime};
use etcdr_schemas::lineage::BreakKind;
use etcdr_schemas::report::{
    CopyStatus, Health, MemberStatus, NewestStatus, ScheduleStatus, StatusReport, StatusWarning,
    StoreStatus, StoredStatus, UpkeepOutcome,
};
use etcdr_schemas::units::{Span, format_point_time};
use etcdr_schemas::{Subcommand, file_watch, message};
use etcdr_upkeep::maintenance::ObservedMember;

use super::conditions::{
    AMBIGUOUS_PERIOD, ANCESTOR_RUNNING, ARCHIVE_FORKED, ARCHIVE_LATE, AUDIT_DAMAGED,
    CANNOT_OVERWRITE, ETCD_ALARM, FILE_FAILED, FILES_INCOMPLETE, LOCAL_MEMBER_DOWN,
    LOCAL_MEMBER_NO_ACCESS, MAX_REPORTED_WARNINGS, QUOTA_NEAR, REPLICATION_LATE, ROLLED_BACK,
    SNAPSHOT_CORRUPT, SNAPSHOT_FAILED, SNAPSHOT_OVERDUE, SPLIT_BRAIN, STORE_FAILED,
};
use super::health::{health, health_state_for_warning};
use super::state::ObservedState;
use super::upkeep::KnownUpkeep;
use super::{AgentInfo, Limits};
use crate::event::{ArchiveReplication, ScheduleState, SnapshotReplication};

/// Builds the full status report as of `now`, with the warnings sorted by severity.
pub(super) fn build_report(
    agent: &AgentInfo,
    state: &ObservedState,
    upkeep: &KnownUpkeep,
    alive: bool,
    now: DateTime<Utc>,
) -> StatusReport {
    let reasons = not_ready_reasons(state, alive, now);
    let (newest_snapshot, repository) = newest_in_any_repository(state);
    let (split_brain, losses) = split_brain_or_losses(state, newest_snapshot, now);
    let newest = newest_snapshot_status(state, newest_snapshot, losses.first(), now);
    let newest = NewestStatus { repository, ..newest };
    let drills = super::drill_status(state, now);

    let mut warnings = Vec::new();
    warnings.extend(snapshot_overdue_warning(agent, state, newest_snapshot, &newest, now));
    warnings.extend(rollback_warning(state, &newest, &losses, now));
    warnings.extend(upkeep.forks.borrow().iter().filter_map(|fork| fork_warning(fork, now)));
    warnings.extend(audit_corruption_warning(state, now).or(damaged_audit_warning(upkeep, now)));
    warnings.extend(replication_warnings(state, now));
    warnings.extend(file_watch::failures().iter().map(|failure| file_warning(failure, now)));
    warnings.extend(drills.as_ref().and_then(|drills| super::drill_warning(agent, drills, now)));
    warnings.extend(state.active_warnings.to_status_warnings(now));
    warnings.extend(host_file_warnings(upkeep, now));
    warnings.extend(overwrite_warning(upkeep, now));
    warnings.extend(period_warnings(agent, &state.limits, now));
    put_first(&mut warnings, split_brain);
    explain_wait(&mut warnings, upkeep, now);

    let schedules = state.schedules.iter().map(|schedule| schedule_status(state, schedule));
    let replicas =
        state.snapshot_replication.values().map(|replica| replica_status(state, replica, now));
    let totals = state.repository_totals.clone();
    let (last_runs, notices) = upkeep.upkeep_and_notes(now);
    let report = StatusReport {
        agent: agent.name.clone(),
        version: agent.version.clone(),
        cluster: agent.cluster.clone(),
        cluster_id: state.local_cluster_id,
        repository: agent.repository.clone(),
        recipients: state.recipients.this_agent.clone(),
        other_recipients: state.recipients.differing_agents.clone(),
        live_clusters: state.clusters_sharing_name(),
        started_at: agent.started_at,
        at: now,
        health: Health::default(),
        alive,
        ready: reasons.is_empty(),
        not_ready_codes: reasons.iter().map(|(code, _)| (*code).to_owned()).collect(),
        not_ready: reasons.into_iter().map(|(_, text)| text).collect(),
        newest,
        stored: totals.map(|totals| StoredStatus { other_bytes: state.other_bytes, ..totals }),
        timeline: state.snapshot_history.entries().to_vec(),
        schedules: schedules.collect(),
        paused: !state.schedules.is_empty() && state.schedules.iter().all(|it| it.paused),
        members: state.members.iter().map(|member| member_status(state, member)).collect(),
        members_at: state.members_polled_at,
        quorum: state.quorum,
        compared_at: state.last_consistency_check_at,
        alarms: state.alarms.clone(),
        store: Some(store_status(state)),
        capture: state.snapshot_in_progress.clone(),
        last_failure: state.last_snapshot_failure.clone(),
        last_verify: state.last_verification.clone(),
        last_prune: state.last_prune.clone(),
        drills,
        quota: state.quota.clone(),
        stream: state.restorable_archive(newest_snapshot.as_ref(), upkeep.last_audit()),
        certificates: state.certificates.clone(),
        copies: replicas.collect(),
        refused_config: state.config_problems.clone(),
        warnings: Vec::new(),
        upkeep: last_runs,
        notices,
    };
    add_warnings_and_health(agent, report, warnings)
}

/// Puts `cause` first, in the place of the warnings with its code.
fn put_first(warnings: &mut Vec<StatusWarning>, cause: Option<StatusWarning>) {
    if let Some(cause) = cause {
        warnings.retain(|warning| warning.code != cause.code);
        warnings.insert(0, cause);
    }
}

/// Reports that the agent waits for an operator, in place of the consequences. Their advice is to
/// save a snapshot, which would take over the cluster name.
fn explain_wait(warnings: &mut Vec<StatusWarning>, upkeep: &KnownUpkeep, now: DateTime<Utc>) {
    let Some(found) = upkeep.living_ancestor.borrow().clone() else { return };
    let consequences =
        [SNAPSHOT_OVERDUE.code, ROLLED_BACK.code, SNAPSHOT_FAILED.code, ARCHIVE_LATE.code];
    warnings.retain(|warning| !consequences.contains(&warning.code.as_str()));

    let text = format!("This cluster is not being backed up: {found}.");
    warnings.insert(0, ANCESTOR_RUNNING.build_warning(found.seen_at, now, text));
}

fn host_file_warnings(upkeep: &KnownUpkeep, now: DateTime<Utc>) -> Vec<StatusWarning> {
    let (problems, since) = &*upkeep.host_file_problems.borrow();
    let texts = problems.iter().map(|it| message!["The backups are incomplete: ", it.text.clone()]);
    texts.take(3).map(|text| FILES_INCOMPLETE.build_warning(*since, now, text)).collect()
}

fn period_warnings(agent: &AgentInfo, limits: &Limits, now: DateTime<Utc>) -> Vec<StatusWarning> {
    let texts = limits.ambiguous_periods.iter().map(|problem| format!("{problem}."));
    texts.map(|text| AMBIGUOUS_PERIOD.build_warning(agent.started_at, now, text)).collect()
}

fn damaged_audit_warning(upkeep: &KnownUpkeep, now: DateTime<Utc>) -> Option<StatusWarning> {
    let audit = upkeep.last_audit().filter(|audit| audit.outcome == UpkeepOutcome::Damaged)?;
    Some(AUDIT_DAMAGED.build_warning(audit.at, now, "The last audit found damaged backups."))
}

fn overwrite_warning(upkeep: &KnownUpkeep, now: DateTime<Utc>) -> Option<StatusWarning> {
    let since = (*upkeep.overwrite_denied_since.borrow())?;
    let text = "The agent has no permission to overwrite objects, so it cannot detect members \
        without an agent or extend holds.";
    Some(CANNOT_OVERWRITE.build_warning(since, now, text))
}

fn add_warnings_and_health(
    agent: &AgentInfo,
    report: StatusReport,
    mut warnings: Vec<StatusWarning>,
) -> StatusReport {
    warnings.sort_by_key(|warning| {
        (health_state_for_warning(&report, warning), warning.code != ETCD_ALARM.code)
    });
    warnings.truncate(MAX_REPORTED_WARNINGS);
    let report = drop_outdated_quota_forecast(StatusReport { warnings, ..report });
    StatusReport { health: health(&report, agent.admin.as_deref()), ..report }
}

/// Returns the losses of data that still need attention: those before the newest snapshot, and the
/// one that only the live cluster shows so far.
fn find_active_losses(
    state: &ObservedState,
    lineages: &Lineages,
    newest: Option<Candidate>,
    now: DateTime<Utc>,
) -> Vec<Loss> {
    let mut losses = newest.map_or_else(Vec::new, |newest| lineages.losses_before(&newest.id, now));
    losses.retain(|loss| loss.is_active);
    let not_yet_saved = state.confirmed_rollback.map(|(loss, _)| loss);
    losses.extend(not_yet_saved.filter(|live| losses.iter().all(|loss| loss.last != live.last)));
    losses
}

/// Returns the warning about a split brain, or else the losses. The stale side looks like a
/// rollback, but a restore would not end the split.
fn split_brain_or_losses(
    state: &ObservedState,
    newest: Option<Candidate>,
    now: DateTime<Utc>,
) -> (Option<StatusWarning>, Vec<Loss>) {
    let lineages = state.snapshot_history.lineages();
    match split_brain_warning(state, &lineages, now) {
        Some(warning) => (Some(warning), Vec::new()),
        None => (None, find_active_losses(state, &lineages, newest, now)),
    }
}

fn split_brain_warning(
    state: &ObservedState,
    lineages: &Lineages,
    now: DateTime<Utc>,
) -> Option<StatusWarning> {
    let is_empty =
        state.confirmed_rollback.is_some_and(|(it, _)| it.origin.kind == BreakKind::Reset);
    let has_leader =
        state.members.iter().any(|it| it.state.as_ref().is_ok_and(etcdr_node::Status::is_leader));
    let serving = state.local_cluster_id.filter(|_| has_leader && !is_empty);
    let split = lineages.split_brain(serving, now)?;

    let side = if state.local_cluster_id == Some(split.stale) { "old" } else { "restored" };
    let text = format!(
        "Split brain: etcd cluster {} was restored at {}, but the old cluster {} is running too. \
         This host is in the {side} cluster.",
        split.restored,
        format_time(split.since),
        split.stale
    );
    Some(SPLIT_BRAIN.build_warning(split.since, now, text))
}

fn fork_warning(fork: &ForkedChanges, now: DateTime<Utc>) -> Option<StatusWarning> {
    let text = message![
        format!(
            "{}. Their last point is {}. To compare both sides, run ",
            fork.describe(),
            fork.name
        ),
        Subcommand::Recover,
        "."
    ];
    fork.is_alarm_active(now).then(|| ARCHIVE_FORKED.build_warning(fork.stored_at, now, text))
}

fn file_warning(failure: &file_watch::Failure, now: DateTime<Utc>) -> StatusWarning {
    let since = now - TimeDelta::from_std(failure.duration).unwrap_or_default();
    let text = format!("Cannot use {}: {}", failure.place.display(), failure.cause);
    FILE_FAILED.build_warning(since, now, text)
}

/// Returns the warnings about lagging replication of snapshots, then of the change archive.
fn replication_warnings(state: &ObservedState, now: DateTime<Utc>) -> Vec<StatusWarning> {
    let mut warnings = Vec::new();
    for replica in state.snapshot_replication.values() {
        warnings.extend(snapshot_lag_warning(replica, now));
    }
    for changes in state.archive_replication.values() {
        warnings.extend(archive_lag_warning(state, changes, now));
    }
    warnings
}

/// Overrides the quota forecast while etcd refuses writes.
///
/// etcd raises the NOSPACE alarm before the database reaches the quota, and keeps it after the
/// database has shrunk. Until the alarm is disarmed, no time is left, regardless of the size.
fn drop_outdated_quota_forecast(mut report: StatusReport) -> StatusReport {
    if report.refuses_writes() {
        report.warnings.retain(|warning| warning.code != QUOTA_NEAR.code);
        if let Some(quota) = &mut report.quota {
            quota.seconds_left = Some(0);
        }
    }
    report
}

/// The code and the text of a reason why the agent is not ready.
type NotReadyReason = (&'static str, String);

/// Returns the reasons why the agent cannot take a snapshot now. A reason that is also reported as
/// a warning uses that warning's code.
fn not_ready_reasons(
    state: &ObservedState,
    alive: bool,
    now: DateTime<Utc>,
) -> Vec<NotReadyReason> {
    let Limits { member_timeout, store_timeout, .. } = state.limits;
    let mut reasons = Vec::new();
    if !alive {
        reasons.push(("agent.hung", "the agent's main loop is stuck".to_owned()));
    }
    if state.is_stopping {
        reasons.push(("agent.stopping", "the agent is stopping".to_owned()));
    }

    reasons.extend(no_reachable_member_reason(state, member_timeout, now));
    if let Some(since) = state.store_waiting_since {
        let detail =
            state.store_read_error.as_ref().map(|error| format!(": {error}")).unwrap_or_default();
        reasons.push((
            STORE_FAILED.code,
            format!("waiting for the storage backend since {}{detail}", format_time(since)),
        ));
    } else if let Some(error) =
        state.snapshot_write_error.as_ref().filter(|_| state.store_read_error.is_none())
    {
        reasons.push((
            STORE_FAILED.code,
            format!("cannot write snapshots to the repository: {error}"),
        ));
    }

    let is_waiting = state.store_waiting_since.is_some();
    match (&state.store_read_error, state.store_responded_at) {
        _ if is_waiting => {}
        (Some(error), _) => {
            reasons.push((STORE_FAILED.code, format!("cannot access the repository: {error}")));
        }
        (None, None) => {
            reasons.push(("store.pending", "the storage backend has not responded yet".to_owned()));
        }
        (None, Some(responded_at)) if elapsed_since(responded_at, now) > store_timeout => {
            reasons.push((
                "store.stale",
                format!(
                    "the storage backend has not responded since {}",
                    format_time(responded_at)
                ),
            ));
        }
        _ => {}
    }
    reasons
}

/// Returns the reason why no member can provide a snapshot, if any. While the local member is
/// unreachable, the agent uses another one.
fn no_reachable_member_reason(
    state: &ObservedState,
    timeout: Duration,
    now: DateTime<Utc>,
) -> Option<NotReadyReason> {
    let is_reachable = |member: &ObservedMember| member.state.is_ok();
    let Some(polled_at) = state.members_polled_at else {
        return Some(("member.pending", "the local etcd member has not responded yet".to_owned()));
    };
    if elapsed_since(polled_at, now) > timeout {
        return Some((
            "member.stale",
            format!("etcd has not been polled since {}", format_time(polled_at)),
        ));
    }
    if state.members.iter().any(is_reachable) {
        return None;
    }

    let local = state.members.iter().find(|member| member.own);
    if let Some(cause) = local.and_then(ObservedMember::access_problem) {
        return Some((LOCAL_MEMBER_NO_ACCESS.code, format!("no access to etcd: {cause}")));
    }
    let error = local
        .and_then(|local| local.state.as_ref().err())
        .map_or("no status available".to_owned(), ToString::to_string);
    let text = match state.members.len() {
        0 | 1 => format!("the local etcd member is unreachable: {error}"),
        _ => format!("all etcd members are unreachable; local member: {error}"),
    };
    Some((LOCAL_MEMBER_DOWN.code, text))
}

/// Returns the newest restorable snapshot, and its repository if only a secondary one has it.
fn newest_in_any_repository(state: &ObservedState) -> (Option<Candidate>, Option<String>) {
    let primary = state.snapshot_history.newest_restorable(state.local_cluster_id);

    // The primary repository's verdict on a snapshot, such as corrupt, applies to its copies too.
    let is_eligible = |snapshot: &Candidate| {
        let is_new = !state.snapshot_history.is_in_primary_repository(&snapshot.id)
            && primary.is_none_or(|primary| compare_dates(snapshot, &primary).is_ge());
        let is_same_cluster =
            state.local_cluster_id.is_none() || snapshot.cluster_id == state.local_cluster_id;
        is_same_cluster && (is_new || state.is_repository_gone)
    };
    let secondaries =
        state.newest_secondary_snapshots.iter().filter(|(_, snapshot)| is_eligible(snapshot));
    match secondaries.max_by(|(_, a), (_, b)| compare_dates(a, b)) {
        Some((repository, snapshot)) => (Some(*snapshot), Some(repository.clone())),
        None => (primary, None),
    }
}

/// Compares the newest restorable snapshot with the target age, and checks for a rollback.
fn newest_snapshot_status(
    state: &ObservedState,
    snapshot: Option<Candidate>,
    loss: Option<&Loss>,
    now: DateTime<Utc>,
) -> NewestStatus {
    let id = snapshot.map(|snapshot| snapshot.id);
    let age =
        snapshot.and_then(|snapshot| snapshot.taken.age(now)).and_then(|age| age.to_std().ok());
    let target = state.limits.target_age;
    NewestStatus {
        id,
        age_seconds: age.map(|age| age.as_secs()),
        target_age_seconds: target.as_secs(),
        on_target: age.is_some_and(|age| age <= target) && loss.is_none(),
        went_back_from: loss.map(|loss| loss.last),
        repository: None,
    }
}

/// Returns a warning if an audit, and not this agent, found the newest snapshot to be corrupt.
fn audit_corruption_warning(state: &ObservedState, now: DateTime<Utc>) -> Option<StatusWarning> {
    let id = state.snapshot_history.newest_if_corrupt(state.local_cluster_id)?;
    let text = format!("An audit found that the newest snapshot, {id}, is corrupt.");
    (!state.active_warnings.has_kind(&SNAPSHOT_CORRUPT))
        .then(|| SNAPSHOT_CORRUPT.build_warning(id.time(), now, text))
}

/// Returns a warning with a restore command if the cluster was rolled back to an earlier revision.
/// The warning applies even if the snapshots are recent.
fn rollback_warning(
    state: &ObservedState,
    newest: &NewestStatus,
    losses: &[Loss],
    now: DateTime<Utc>,
) -> Option<StatusWarning> {
    let (loss, others) = losses.split_first()?;
    let (earlier_revision, since) = (loss.revision(), loss.time());

    let current_state = match (state.confirmed_rollback, newest.id) {
        (Some((_, revision)), _) => format!(", but it is now at revision {revision}"),
        (None, Some(newest)) if newest.revision() < earlier_revision => {
            format!(", but the newest snapshot is at revision {}", newest.revision())
        }
        _ => String::new(),
    };

    let describe_other = |other: &Loss| {
        let (time, name) = (format_point_time(other.time()) + " UTC", other.pinned_name());
        let verb = if other.is_proved { "was" } else { "may have been" };
        format!(" The data of {time} {verb} lost too, and is in {name}.")
    };
    let others = format!(".{}", others.iter().map(describe_other).collect::<String>());
    let time = format_point_time(since) + " UTC";
    let event = match loss.origin.kind {
        BreakKind::Reset => "restarted with no data",
        _ if loss.is_proved => "was rolled back",
        _ => "was rolled back or restored, and may have lost data",
    };

    let mut text = if loss.origin.kind == BreakKind::Fork {
        message![
            format!(
                "Two copies of the etcd cluster have written to this repository, as after a split \
                 brain or a cloned machine. At {time}, one was at {}. To compare both sides, run ",
                loss.pinned_name()
            ),
            Subcommand::Recover,
            others
        ]
    } else {
        message![
            format!(
                "The etcd cluster {event}. At {time} it was at revision \
                 {earlier_revision}{current_state}. The earlier state is {}. To compare both \
                 sides, run ",
                loss.pinned_name()
            ),
            Subcommand::Recover,
            others
        ]
    };
    if let Some(advice) = loss.acceptance_advice() {
        text = message![text, " ", advice, "."];
    }
    Some(ROLLED_BACK.build_warning(since, now, text))
}

fn replica_status(
    state: &ObservedState,
    replica: &SnapshotReplication,
    now: DateTime<Utc>,
) -> CopyStatus {
    let changes = state.archive_replication.get(&replica.repository);
    let failure = replica.failure.as_ref().map(|failure| &failure.error);
    CopyStatus {
        repository: replica.repository.clone(),
        url: replica.url.clone(),
        newest: replica.newest,
        missing: replica.missing,
        lag_seconds: replication_lag(replica, now).as_secs(),
        within_seconds: replica.within.as_secs(),
        changes_until: changes.and_then(|changes| changes.until),
        error: failure.or(changes.and_then(|changes| changes.error.as_ref())).cloned(),
    }
}

fn replication_lag(replica: &SnapshotReplication, now: DateTime<Utc>) -> Duration {
    replica.waiting_since.map_or(Duration::ZERO, |waiting_since| elapsed_since(waiting_since, now))
}

/// Returns a warning if a new snapshot has waited longer than the target lag to be replicated.
fn snapshot_lag_warning(
    replica: &SnapshotReplication,
    now: DateTime<Utc>,
) -> Option<StatusWarning> {
    let waiting_since =
        replica.waiting_since.filter(|_| replication_lag(replica, now) > replica.within)?;
    let newest = replica.newest.map_or("it has no snapshots yet".to_owned(), |id| {
        format!("its newest snapshot is from {}", format_time(id.time()))
    });
    let mut text = format!(
        "Replication to {} is behind: {newest}, and a newer snapshot has been waiting since {}",
        replica.repository,
        format_time(waiting_since)
    );

    let target_lag = TimeDelta::from_std(replica.within).unwrap_or_default();
    let mut advice = (REPLICATION_LATE.default_advice)();
    if let Some(failure) = &replica.failure {
        text.push_str(&format!(": {}", failure.error));
        advice = failure.next.clone().then(" Saving snapshots does not depend on replication.");
    }
    Some(REPLICATION_LATE.build_warning_with_advice(
        waiting_since + target_lag,
        now,
        message![text, "."],
        advice,
    ))
}

/// Returns a warning if replication of the change archive exceeds the target lag.
fn archive_lag_warning(
    state: &ObservedState,
    changes: &ArchiveReplication,
    now: DateTime<Utc>,
) -> Option<StatusWarning> {
    let within = state.snapshot_replication.get(&changes.repository)?.within;
    let until = changes.until.filter(|until| elapsed_since(*until, now) > within)?;

    let detail = changes.error.as_ref().map_or(String::new(), |error| format!(": {error}"));
    let repository = &changes.repository;
    let copied = format_time(until);
    let text = format!(
        "Replication to {repository} is behind: changes are only copied up to {copied}{detail}."
    );
    let target_lag = TimeDelta::from_std(within).unwrap_or_default();
    Some(REPLICATION_LATE.build_warning(until + target_lag, now, text))
}

/// Returns a warning if no restorable snapshot is within the target age.
///
/// Returns `None` before the first listing of the repository, and if the snapshot only appears old
/// because of clock skew, which has its own warning.
fn snapshot_overdue_warning(
    agent: &AgentInfo,
    state: &ObservedState,
    snapshot: Option<Candidate>,
    newest: &NewestStatus,
    now: DateTime<Utc>,
) -> Option<StatusWarning> {
    let is_recent = newest.age_seconds.is_some_and(|age| age <= newest.target_age_seconds);
    if is_recent || (newest.id.is_none() && state.repository_totals.is_none()) {
        return None;
    }

    let target = Span(state.limits.target_age);
    let corrected_age =
        snapshot.and_then(|snapshot| age_by_store_clock(&snapshot, state.clock_skew, now));
    if corrected_age.is_some_and(|age| age <= target.0) {
        return None;
    }

    let dated_id = newest.id.filter(|_| newest.age_seconds.is_some());
    let since = dated_id.map_or(agent.started_at, |id| {
        id.time()
            .checked_add_signed(chrono::Duration::from_std(target.0).unwrap_or_default())
            .unwrap_or(now)
    });

    let text = match newest.id {
        Some(id) if newest.age_seconds.is_none() => format!(
            "The age of the newest restorable snapshot is unknown because a clock was wrong: \
             {id} is dated {}.",
            format_time(id.time())
        ),
        Some(id) => format!(
            "The newest restorable snapshot was taken at {} and is older than the target age of \
             {target}.",
            format_time(id.time())
        ),
        None => "This etcd cluster has no restorable snapshot.".to_owned(),
    };
    Some(SNAPSHOT_OVERDUE.build_warning(since, now, text))
}

/// Returns the age of a snapshot according to the storage backend's clock, given this host's
/// `skew`. Returns `None` if the snapshot's time is unknown, or the skew does not explain its
/// future date.
fn age_by_store_clock(
    snapshot: &Candidate,
    skew: TimeDelta,
    now: DateTime<Utc>,
) -> Option<Duration> {
    let taken_at = match snapshot.taken {
        SnapshotTime::At(time) => time,
        SnapshotTime::Ahead { stored_at } => {
            let corrected_time = snapshot.id.time().checked_sub_signed(skew)?;
            stored_at.filter(|stored_at| corrected_time.signed_duration_since(stored_at) <= SKEW)?
        }
        SnapshotTime::Unknown => return None,
    };
    Some(now.checked_sub_signed(skew)?.signed_duration_since(taken_at).to_std().unwrap_or_default())
}

fn store_status(state: &ObservedState) -> StoreStatus {
    StoreStatus {
        answered_at: state.store_responded_at,
        waiting_since: state.store_waiting_since,
        error: state.store_read_error.clone().or_else(|| state.snapshot_write_error.clone()),
        gone: state.is_repository_gone,
    }
}

fn schedule_status(state: &ObservedState, schedule: &ScheduleState) -> ScheduleStatus {
    ScheduleStatus {
        name: schedule.name.clone(),
        cron: schedule.cron.clone(),
        next: schedule.next,
        paused: schedule.paused,
        paused_for_all: schedule.paused_for_all.clone(),
        last: state.snapshot_history.last_snapshot_time(&schedule.name),
    }
}

fn member_status(state: &ObservedState, member: &ObservedMember) -> MemberStatus {
    let response = member.state.as_ref().ok();
    MemberStatus {
        id: member.id,
        name: member.name.clone(),
        own: member.own,
        answered: response.is_some(),
        version: response.map(|response| response.version.clone()),
        leader: response.is_some_and(etcdr_node::Status::is_leader),
        learner: response.is_some_and(|response| response.learner),
        db_size: response.map(|response| response.db_size),
        db_size_in_use: response.map(|response| response.db_size_in_use),
        revision: response.map(|response| response.revision),
        errors: match &member.state {
            Ok(response) => response.errors.clone(),
            Err(error) => vec![error.to_string()],
        },
        dissents: state.inconsistent_members.contains(&member.id),
    }
}

/// Returns the time elapsed since `time`, or zero if `time` is in the future because a clock
/// jumped.
fn elapsed_since(time: DateTime<Utc>, now: DateTime<Utc>) -> Duration {
    (now - time).to_std().unwrap_or_default()
}

fn format_time(time: DateTime<Utc>) -> String {
    time.format("%Y-%m-%d %H:%M:%S UTC").to_string()
}
