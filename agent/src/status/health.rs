//! Determines the overall health of an agent from its most severe problem.
//!
//! The status page, `status.json`, and the output and exit code of `etcdr status` all use this
//! result.

use std::fmt;

use chrono::{DateTime, Duration, Utc};
use etcdr_backup::lookup::data_loss::{Backups, DataLoss, potential_data_loss};
use etcdr_schemas::Message;
use etcdr_schemas::report::{
    Health, HealthLevel, HealthState, NewestStatus, StatusReport, StatusWarning,
};
use etcdr_schemas::{Subcommand, SuggestedCommand};

use crate::format::{moment, span};

/// The percentage of the target age at which a snapshot counts as near the target.
const NEAR_TARGET_AGE_PERCENT: u64 = 80;

/// Computes the overall health from a status report.
///
/// `agent` is the address of the agent's admin API, for suggested commands that the agent must run.
pub(super) fn health(report: &StatusReport, agent: Option<&str>) -> Health {
    let with_state = |warning| (health_state_for_warning(report, warning), Some(warning));
    let worst = report.warnings.iter().map(with_state).min_by_key(|(state, _)| *state);
    let (state, warning) = worst
        .into_iter()
        .chain([(health_state_without_warnings(report), None)])
        .min_by_key(|(state, _)| *state)
        .unwrap_or((HealthState::Starting, None));

    let (text, next) = match warning {
        Some(warning) => (warning.text.clone(), warning.next.clone()),
        None => (describe_health_state(state, report).into(), Message::default()),
    };
    // A restored copy needs a decision, so no single command is the next step.
    let needs_decision = warning.is_some_and(|warning| warning.code == "cluster.ancestor_running");
    let command = suggest_command(state, report, agent)
        .or_else(|| next.commands().next().cloned())
        .filter(|_| !needs_decision);

    Health {
        state,
        level: health_level(state),
        title: health_title(state).to_owned(),
        text,
        loss: summarize_data_loss(report).to_string(),
        next,
        command: command.as_ref().map(ToString::to_string),
        suggested_command: command,
        code: warning.map(|warning| warning.code.clone()),
    }
}

/// Returns the health state that a warning implies.
pub(super) fn health_state_for_warning(
    report: &StatusReport,
    warning: &StatusWarning,
) -> HealthState {
    let all_unreachable = report.members.iter().all(|member| !member.answered);
    let is_gone = report.store.as_ref().is_some_and(|store| store.gone);

    match warning.code.as_str() {
        "member.own_down" if all_unreachable => HealthState::EtcdDown,
        "cluster.no_quorum" => HealthState::NoQuorum,
        "store.failed" if is_gone => HealthState::RepositoryGone,
        "revision.went_back" => HealthState::WentBack,
        "store.failed" => HealthState::StoreFailed,
        "snapshots.missing" => HealthState::SnapshotsMissing,
        "cluster.ancestor_running" => HealthState::NoSnapshot,
        "age.over_target" if report.newest.id.is_none() => HealthState::NoSnapshot,
        "age.over_target" => HealthState::OverTarget,
        "drill.backup_bad" | "verify.failed" => HealthState::BackupBad,
        _ if warning.urgent => HealthState::Urgent,
        _ => HealthState::Warning,
    }
}

/// Returns the health state that the report implies when its warnings are ignored.
fn health_state_without_warnings(report: &StatusReport) -> HealthState {
    let NewestStatus { id, age_seconds, target_age_seconds: target, on_target, .. } = report.newest;
    let is_near_target = age_seconds.is_some_and(|age| {
        age.saturating_mul(100) >= target.saturating_mul(NEAR_TARGET_AGE_PERCENT)
    });
    let is_starting = report.stored.is_none() && id.is_none() || report.members_at.is_none();

    if is_starting {
        HealthState::Starting
    } else if !report.ready {
        HealthState::CannotSave
    } else if !on_target {
        HealthState::OverTarget
    } else if archive_error(report).is_some() {
        // The warning `stream.late` follows only if the failure lasts.
        HealthState::Warning
    } else if is_near_target {
        HealthState::NearTarget
    } else {
        HealthState::OnTarget
    }
}

fn archive_error(report: &StatusReport) -> Option<&str> {
    report.stream.as_ref()?.error.as_deref()
}

const fn health_level(state: HealthState) -> HealthLevel {
    use HealthState as S;
    match state {
        S::EtcdDown | S::NoQuorum | S::RepositoryGone => HealthLevel::Lost,
        S::WentBack
        | S::StoreFailed
        | S::SnapshotsMissing
        | S::NoSnapshot
        | S::OverTarget
        | S::BackupBad
        | S::Urgent
        | S::CannotSave => HealthLevel::Urgent,
        S::Starting | S::Warning => HealthLevel::Warning,
        S::NearTarget | S::OnTarget => HealthLevel::Good,
    }
}

const fn health_title(state: HealthState) -> &'static str {
    match state {
        HealthState::EtcdDown => "etcd is down",
        HealthState::NoQuorum => "No quorum",
        HealthState::RepositoryGone => "Repository not found",
        HealthState::WentBack => "etcd was rolled back",
        HealthState::StoreFailed => "Storage error",
        HealthState::SnapshotsMissing => "Snapshots are missing",
        HealthState::NoSnapshot => "No restorable snapshot",
        HealthState::OverTarget => "Snapshot overdue",
        HealthState::BackupBad => "Bad backup",
        HealthState::Urgent => "Action required",
        HealthState::CannotSave => "Cannot take snapshots",
        HealthState::Starting => "Starting",
        HealthState::Warning => "Needs attention",
        HealthState::NearTarget => "Healthy, near the target age",
        HealthState::OnTarget => "Healthy",
    }
}

/// Returns a one-sentence description of a health state that has no corresponding warning.
fn describe_health_state(state: HealthState, report: &StatusReport) -> String {
    let target = span(report.newest.target_age_seconds);
    match state {
        HealthState::OnTarget | HealthState::NearTarget => {
            format!("The newest restorable snapshot is within the target age of {target}.")
        }
        HealthState::OverTarget => {
            // Without a warning, the snapshot only appears old because of this host's clock.
            format!("According to this host's clock, the newest snapshot is older than {target}.")
        }
        HealthState::Warning => {
            let error = archive_error(report).unwrap_or_default();
            format!("Changes are not being archived, and the agent is retrying: {error}.")
        }
        _ if report.not_ready.is_empty() => {
            "The agent is starting. Check again in a moment.".to_owned()
        }
        _ => format!("{}.", report.not_ready.join("; ")),
    }
}

/// A human-readable description of the potential data loss.
#[derive(Debug)]
pub(crate) struct DataLossSummary {
    /// The age of the newest recovery point, `unknown` or `everything`.
    pub(crate) amount: String,
    /// The recovery point, or the reason why there is none.
    pub(crate) explanation: String,
}

impl fmt::Display for DataLossSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.amount, self.explanation)
    }
}

/// Describes how much data would be lost if etcd were destroyed at the time of the report.
pub(crate) fn summarize_data_loss(report: &StatusReport) -> DataLossSummary {
    let is_gone = report.store.as_ref().is_some_and(|store| store.gone);
    let repositories = restorable_backups(report, is_gone);
    if let Some(loss) = potential_data_loss(repositories.iter().copied(), report.at) {
        let explanation = describe_recovery_point(&loss, &repositories, report.at);
        return DataLossSummary { amount: span(loss.period.as_secs()), explanation };
    }

    let (amount, explanation) = if is_gone {
        ("everything", "the repository was not found")
    } else if report.newest.id.is_some() {
        ("unknown", "the newest snapshot has no reliable timestamp")
    } else if report.stored.is_none() {
        ("unknown", "the repository has not been listed yet")
    } else {
        ("everything", "there is no restorable snapshot")
    };
    DataLossSummary { amount: amount.to_owned(), explanation: explanation.to_owned() }
}

fn describe_recovery_point(
    loss: &DataLoss<'_>,
    repositories: &[Backups<'_>],
    now: DateTime<Utc>,
) -> String {
    let is_archived = repositories.iter().any(|backups| {
        let archived_until = backups.archived_until.map(|until| until.min(now));
        backups.secondary == loss.secondary && archived_until == Some(loss.since)
    });
    let source = if is_archived { "changes archived up to" } else { "snapshot taken at" };
    let place = loss.secondary.map(|name| format!(", in repository {name}"));
    format!("{source} {}{}", moment(loss.since), place.unwrap_or_default())
}

/// Returns the recovery points of each repository. Replicated snapshots count only if the primary
/// repository is gone. Otherwise the primary has them too, and its verification results apply.
fn restorable_backups(report: &StatusReport, is_gone: bool) -> Vec<Backups<'_>> {
    let newest = &report.newest;
    let age = newest.age_seconds.and_then(|age| Duration::try_seconds(i64::try_from(age).ok()?));
    let snapshot_at = age.and_then(|age| report.at.checked_sub_signed(age));
    let secondary = newest.repository.as_deref();
    let in_secondary = secondary.map(|_| Backups { secondary, snapshot_at, archived_until: None });

    if is_gone {
        let copies = report.copies.iter().map(|copy| Backups {
            secondary: Some(&copy.repository),
            snapshot_at: copy.newest.map(|id| id.time()),
            archived_until: copy.changes_until,
        });
        return in_secondary.into_iter().chain(copies).collect();
    }

    // The change archive is restored on top of a snapshot. That snapshot may be undated or not
    // listed yet, but once a listing has found none, the archive is useless.
    let has_base = newest.id.is_some() || report.stored.is_none();
    let archived_until = report.stream.as_ref().and_then(|stream| stream.until);
    let archived_until = archived_until.filter(|_| has_base);
    let snapshot_at = snapshot_at.filter(|_| secondary.is_none()).or(archived_until);
    let primary = Backups { secondary: None, snapshot_at, archived_until };
    [primary].into_iter().chain(in_secondary).collect()
}

/// Returns the first command to run in this state, or `None` to use the one in the warning's
/// advice.
fn suggest_command(
    state: HealthState,
    report: &StatusReport,
    agent: Option<&str>,
) -> Option<SuggestedCommand> {
    let save = || match agent {
        Some(agent) => Subcommand::SnapshotSave.args(["--agent"]).value(agent),
        None => Subcommand::SnapshotSave.command(),
    };
    let replicas = report.copies.iter().filter(|copy| copy.newest.is_some());
    let replica_names = replicas.map(|copy| &copy.repository);
    let secondary = report.newest.repository.iter().chain(replica_names).next();

    Some(match state {
        HealthState::EtcdDown | HealthState::NoQuorum => Subcommand::Recover.command(),
        HealthState::NoSnapshot | HealthState::OverTarget => save(),
        HealthState::WentBack => Subcommand::Timeline.command(),
        HealthState::StoreFailed => Subcommand::ConfigCheck.command(),
        HealthState::RepositoryGone => match secondary {
            Some(secondary) => Subcommand::SnapshotList.args(["--repository"]).value(secondary),
            // etcd holds the only remaining copy of the data.
            None => Subcommand::SnapshotSave.args(["etcd-now.db"]),
        },
        HealthState::SnapshotsMissing => Subcommand::SnapshotList.command(),
        _ => return None,
    })
}
