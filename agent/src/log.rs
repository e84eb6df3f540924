//! Writes agent events to the log, with their details as structured fields.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use etcdr_repository::StoreWait;
use etcdr_schemas::pause::SharedPause;
use etcdr_schemas::report::{DrillReport, DrillVerdict, Level, VerifyVerdict};
use etcdr_schemas::{MemberId, Notice, Revision, SnapshotId};
use etcdr_upkeep::maintenance::ObservedMember;
use tracing::{debug, error, info, warn};

use crate::event::{ArchiveUpdate, ClaimOutcome, Event, PruneSummary, SavedSnapshot};

/// The clock skew, in seconds, at which a warning is logged.
const CLOCK_SKEW_WARNING_SECONDS: i64 = 10;

/// An event logger that suppresses repeated messages.
#[derive(Debug, Default)]
pub struct Log {
    /// The other agent that held the lock for the last run, by schedule name.
    lock_holders: Mutex<BTreeMap<String, String>>,
    /// The messages most recently reported for each subject.
    last_messages_by_subject: Mutex<BTreeMap<String, Vec<String>>>,
    /// Whether the repository was reported as missing and has not been seen since.
    is_repository_missing: AtomicBool,
}

impl Log {
    /// Logs an event. Events that recur without change are logged at `debug` level at most.
    pub fn record(&self, event: &Event) {
        if self.repeats_missing_repository(event) {
            debug!(?event, "the repository is still missing");
        } else {
            self.write_deduplicated(event);
        }
    }

    /// Returns `true` if an event only repeats that the repository is missing, as every retry does
    /// until `etcdr init` has run.
    fn repeats_missing_repository(&self, event: &Event) -> bool {
        match event {
            Event::StoreFailed { gone, .. } => {
                self.is_repository_missing.swap(*gone, Ordering::Relaxed) && *gone
            }
            Event::Claim { outcome: ClaimOutcome::Failed, .. } => {
                self.is_repository_missing.load(Ordering::Relaxed)
            }
            Event::StoreAnswered | Event::Catalog(_) => {
                self.is_repository_missing.store(false, Ordering::Relaxed);
                false
            }
            _ => false,
        }
    }

    /// Logs an event, omitting messages that were already logged for the previous event of its
    /// kind.
    fn write_deduplicated(&self, event: &Event) {
        match event {
            Event::Claim { schedule, tick, outcome, holder } => {
                let holder = holder.as_deref().unwrap_or("-");
                let is_new = self.record_lock_holder(schedule, *outcome, holder);
                log_lock_outcome(schedule, &tick.to_rfc3339(), *outcome, holder, is_new);
            }
            Event::Recipients { used, changed, note, .. } => {
                let used = used.iter().map(|list| match list.as_slice() {
                    [] => "none (snapshots are not encrypted)".to_owned(),
                    list => list.join(", "),
                });
                for recipients in self.filter_new_messages("used", used.collect()) {
                    info!(recipients, "encryption recipients for new snapshots");
                }
                let changes = changed.iter().map(ToString::to_string).collect();
                for text in self.filter_new_messages("recipients", changes) {
                    error!(text, "repository metadata changed unexpectedly");
                }
                for note in self.filter_new_messages("note", note.iter().cloned().collect()) {
                    info!(note, "note on encryption recipients");
                }
            }
            Event::OtherRecipients(others) => {
                let texts = others.iter().map(ToString::to_string).collect();
                for text in self.filter_new_messages("others", texts) {
                    warn!(text, "agents encrypt to different recipients");
                }
            }
            Event::KeyFaults(faults) => {
                let texts = faults.iter().map(|fault| format!("{}. {}", fault.text, fault.next));
                for text in self.filter_new_messages("keys", texts.collect()) {
                    error!(text, "configured keys do not match");
                }
            }
            Event::SnapshotsMissing(missing) => {
                for text in self.filter_new_messages("missing", missing.clone()) {
                    error!(text, "a snapshot is missing");
                }
            }
            Event::Stream(update) => self.log_new_archive_error(update),
            Event::Copies(replica) => {
                let failure = replica.failure.iter().map(|failure| failure.error.clone()).collect();
                let subject = format!("copies {}", replica.repository);
                for error in self.filter_new_messages(&subject, failure) {
                    warn!(repository = replica.repository, error, "cannot replicate snapshots");
                }
            }
            Event::ChangesCopied(changes) => {
                let failure = changes.error.iter().cloned().collect();
                let subject = format!("changes {}", changes.repository);
                for error in self.filter_new_messages(&subject, failure) {
                    warn!(
                        repository = changes.repository,
                        error, "cannot replicate the change archive"
                    );
                }
            }
            other => log_event(other),
        }
    }

    /// Logs the error in a change archive update, unless it repeats the previous one.
    fn log_new_archive_error(&self, update: &ArchiveUpdate) {
        let errors = match update {
            ArchiveUpdate::Failed(error) | ArchiveUpdate::Lost(error) => vec![error.clone()],
            ArchiveUpdate::Archived(_) | ArchiveUpdate::Off => Vec::new(),
            ArchiveUpdate::Kept(_) | ArchiveUpdate::Compared(_) => return,
        };
        for error in self.filter_new_messages("stream", errors) {
            warn!(error, "cannot archive changes");
        }
    }

    /// Returns the `texts` that were not in the previous call for `subject`, and remembers all of
    /// them.
    fn filter_new_messages(&self, subject: &str, texts: Vec<String>) -> Vec<String> {
        let Ok(mut last_logged) = self.last_messages_by_subject.lock() else { return texts };
        let previous = last_logged.insert(subject.to_owned(), texts.clone()).unwrap_or_default();
        texts.into_iter().filter(|text| !previous.contains(text)).collect()
    }

    /// Records which agent holds a schedule's lock. Returns `false` if the same agent held it for
    /// the previous run.
    fn record_lock_holder(&self, schedule: &str, outcome: ClaimOutcome, holder: &str) -> bool {
        let Ok(mut lock_holders) = self.lock_holders.lock() else { return true };
        match outcome {
            ClaimOutcome::Lost => {
                lock_holders.insert(schedule.to_owned(), holder.to_owned()).as_deref()
                    != Some(holder)
            }
            // This agent's own runs are logged through their snapshots.
            ClaimOutcome::Won | ClaimOutcome::TakenOver => lock_holders.remove(schedule).is_some(),
            _ => true,
        }
    }
}

/// Logs an event that needs no deduplication.
fn log_event(event: &Event) {
    match event {
        Event::Saved(saved) => log_snapshot(saved),
        Event::SaveWaits { schedule, holder } => {
            let schedule = schedule.as_deref().unwrap_or("on demand");
            info!(
                schedule,
                holder, "waiting for defragmentation to finish before taking a snapshot"
            );
        }
        Event::SaveBegan { schedule } => {
            info!(schedule = schedule.as_deref().unwrap_or("on demand"), "taking a snapshot");
        }
        Event::SaveFailed { schedule, error, again, .. } => {
            let schedule = schedule.as_deref().unwrap_or("on demand");
            error!(schedule, error, again, "snapshot failed");
        }
        Event::StoreFailed { error, next, write: false, .. } => {
            warn!(error, next = next.to_string(), "cannot access the repository");
        }
        Event::StoreFailed { error, next, write: true, .. } => {
            warn!(error, next = next.to_string(), "cannot write to the repository");
        }
        Event::StoreWait(wait) => log_store_wait(wait),
        Event::WriteCondition { kept: false, expected } => log_no_conditional_writes(*expected),
        Event::PausedForAll(pauses) if pauses.is_empty() => {
            info!("cluster-wide pause lifted");
        }
        Event::PausedForAll(pauses) => pauses.iter().for_each(log_shared_pause),
        Event::TaskFailed { task, error } => {
            error!(task, error, "agent task panicked; restarting it");
        }
        Event::Dissent { members, revision } if !members.is_empty() => {
            log_hash_mismatch(members, *revision);
        }
        Event::MemberSilent { member, reason } => log_unreachable_member(member, reason),
        Event::MemberBack { member } => {
            info!(member = %member.id, name = member.name, "etcd member is reachable again");
        }
        Event::QuorumChanged(quorum) if quorum.held => info!("the cluster has regained {quorum}"),
        Event::QuorumChanged(quorum) => {
            error!("{quorum}; snapshots continue and are marked suspect");
        }
        Event::Verified { id, level, verdict } => log_verification(id, *level, verdict),
        Event::Heartbeat { failure: Some(failure) } => {
            warn!(failure, "heartbeat request failed");
        }
        Event::NameTwice { name } => {
            warn!(name, "another agent has the same name; set a unique agent.name on each");
        }
        Event::ClockSkew { seconds } if seconds.abs() >= CLOCK_SKEW_WARNING_SECONDS => {
            warn!(seconds, "clock skew between this host and the storage backend");
        }
        Event::Alarms(alarms) => alarms.iter().for_each(|alarm| {
            warn!(member = %alarm.member_id, kind = alarm.kind, "etcd alarm is active");
        }),
        Event::Members(_)
        | Event::Quorum(_)
        | Event::Schedules(_)
        | Event::Catalog(_)
        | Event::ClockSkew { .. }
        | Event::Dissent { .. }
        | Event::Quota { .. }
        | Event::Certificates(_)
        | Event::StoreAnswered
        | Event::OtherSize(_)
        | Event::WriteCondition { kept: true, .. }
        | Event::Heartbeat { failure: None } => debug!(?event, "event received"),
        _ => log_maintenance_event(event),
    }
}

/// Logs the members whose hash differs from the majority's.
fn log_hash_mismatch(members: &[MemberId], revision: Revision) {
    let members = members.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    error!(members, %revision, "hash mismatch: members are inconsistent with the majority");
}

/// Logs that the storage backend lacks conditional writes, as a warning only if support was
/// expected.
fn log_no_conditional_writes(expected: bool) {
    if !expected {
        debug!("the storage backend does not support conditional writes");
    } else {
        warn!(
            "the storage backend no longer honors conditional writes and overwrote an existing \
             object; restart the other agents"
        );
    }
}

/// Logs a pause that applies to all agents. The warning repeats for as long as the pause lasts.
fn log_shared_pause(pause: &SharedPause) {
    let schedule = pause.schedule.as_deref().unwrap_or("every schedule");
    let by = &pause.by;
    let since = pause.since.to_rfc3339();
    warn!(schedule, by, since, "scheduled snapshots are paused on all agents");
}

/// Logs the result of a verification. A successful read-back is part of every snapshot, so it is
/// logged at `debug` level.
fn log_verification(id: &SnapshotId, level: Level, verdict: &VerifyVerdict) {
    match verdict {
        VerifyVerdict::Damaged(found) => error!(%id, %level, found, "snapshot is corrupt"),
        VerifyVerdict::Unchecked(reason) => {
            warn!(%id, %level, reason, "snapshot was saved but could not be verified");
        }
        VerifyVerdict::Good if level > Level::Object => info!(%id, %level, "snapshot verified"),
        VerifyVerdict::Good => debug!(%id, %level, "snapshot read back after upload"),
    }
}

/// Logs that a member has become unreachable.
fn log_unreachable_member(member: &ObservedMember, reason: &str) {
    let id = member.id;
    let name = &member.name;
    if member.own {
        error!(
            member = %id,
            name,
            reason,
            "local etcd member is unreachable; snapshots will use another member if one is \
             available"
        );
    } else {
        warn!(member = %id, name, reason, "etcd member is unreachable");
    }
}

/// Logs that requests are waiting for the storage backend, or have stopped waiting.
fn log_store_wait(wait: &StoreWait) {
    match wait {
        StoreWait::Waiting { so_far, why } => {
            let seconds = so_far.as_secs();
            let why = why.as_deref().unwrap_or("no response yet");
            warn!(seconds, why, "waiting for the storage backend");
        }
        StoreWait::Over { after } => {
            info!(seconds = after.as_secs(), "storage backend is responding again");
        }
        StoreWait::GivenUp { after } => {
            debug!(seconds = after.as_secs(), "gave up on a storage request");
        }
    }
}

/// Logs a saved snapshot, followed by its notes and warnings.
fn log_snapshot(saved: &SavedSnapshot) {
    let manifest = &saved.manifest;
    let stages = saved.stages;
    info!(
        id = %manifest.id,
        schedule = saved.schedule.as_deref().unwrap_or("on demand"),
        member = %manifest.source.endpoint,
        revision = %manifest.revision,
        plain_bytes = manifest.image.plain_size,
        stored_bytes = manifest.image.stored_size,
        read_transaction_seconds = stages.stream.as_secs_f64(),
        agreement_seconds = stages.agreement.as_secs_f64(),
        upload_seconds = stages.upload.as_secs_f64(),
        read_back_seconds = stages.read_back.as_secs_f64(),
        suspect = !manifest.suspect.is_empty(),
        "snapshot saved"
    );

    let mut warnings: Vec<_> = saved.notices.iter().map(|notice| notice.text.to_string()).collect();
    match &saved.lineage {
        Some(notice) if notice.is_warning() => warnings.push(notice.text.to_string()),
        Some(Notice { text: note, .. }) => {
            info!(id = %manifest.id, note = note.to_string(), "note on the etcd cluster");
        }
        None => {}
    }
    for warning in warnings {
        warn!(id = %manifest.id, warning, "snapshot saved with a warning");
    }
}

fn log_lock_outcome(schedule: &str, tick: &str, outcome: ClaimOutcome, holder: &str, is_new: bool) {
    match outcome {
        ClaimOutcome::Won => info!(schedule, tick, "acquired the lock for the scheduled run"),
        ClaimOutcome::TakenOver => {
            warn!(schedule, tick, "took over the scheduled run from another agent");
        }
        ClaimOutcome::Lost if is_new => {
            info!(schedule, tick, holder, "another agent is handling this schedule");
        }
        ClaimOutcome::Lost => {
            debug!(schedule, tick, holder, "another agent handled the scheduled run");
        }
        ClaimOutcome::Done => info!(schedule, tick, "scheduled run is already complete"),
        ClaimOutcome::LostLater => warn!(schedule, tick, "lost the lock for the scheduled run"),
        ClaimOutcome::Failed => {
            warn!(schedule, tick, "cannot acquire the lock for the scheduled run; retrying");
        }
    }
}

/// Logs an event about pruning, maintenance, replication, drills or the agent's lifecycle.
fn log_maintenance_event(event: &Event) {
    match event {
        Event::Pruned(totals) => {
            let PruneSummary { kept, deleted, swept, bytes, withheld } = *totals;
            info!(kept, deleted, swept, bytes, withheld, "applied the retention policy");
        }
        Event::PruneFailed { error } => error!(error, "cannot apply the retention policy"),
        Event::Defragmented { member, result: Ok((before, after)), took } => {
            let seconds = took.as_secs_f64();
            info!(%member, before, after, seconds, "member defragmented");
        }
        Event::Defragmented { member, result: Err(error), .. } => {
            error!(%member, error, "cannot defragment member");
        }
        Event::SnapshotsCopied { repository, snapshots, bytes } => {
            info!(repository, snapshots, bytes, "snapshots replicated");
        }
        Event::FailedOver { repository, id } => {
            warn!(repository, %id, "primary repository is down; snapshot saved to a replica");
        }
        Event::DefragmentSkipped { reason } => {
            info!(reason, "defragmentation skipped or stopped early");
        }
        Event::DrillBegan => info!("starting a recovery drill"),
        Event::DrillGivesWay { to } => {
            info!(to, "recovery drill yielded to another operation and will restart afterward");
        }
        Event::DrillFailed { error } => warn!(error, "recovery drill could not be completed"),
        Event::Drills(drills) => drills.newest.iter().for_each(log_drill_result),
        Event::Compacted { result: Ok(revision) } => {
            info!(%revision, "compacted old revisions");
        }
        Event::Compacted { result: Err(error) } => {
            warn!(error, "cannot compact old revisions");
        }
        Event::Reloaded => info!("configuration reloaded"),
        Event::ReloadRefused { problems } => {
            for problem in problems {
                error!(%problem, "new configuration is invalid; keeping the previous one");
            }
        }
        Event::Stopping => info!("shutting down"),
        _ => {}
    }
}

/// Logs the verdict of a newly read drill report.
fn log_drill_result(report: &DrillReport) {
    let id = report.drill;
    let summary = &report.summary;
    match report.verdict {
        DrillVerdict::BackupBad => error!(%id, summary, "last drill failed: the backup is bad"),
        DrillVerdict::NotCarriedOut => {
            warn!(%id, summary, "last drill could not be completed");
        }
        _ => info!(%id, summary, "last drill passed"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_holder_is_logged_only_when_it_changes() {
        let log = Log::default();
        let logs_holder = |holder| log.record_lock_holder("hourly", ClaimOutcome::Lost, holder);

        assert!(logs_holder("a"), "for the first time");
        assert!(!logs_holder("a") && !logs_holder("a"), "as before");
        assert!(log.record_lock_holder("nightly", ClaimOutcome::Lost, "a"), "of another schedule");
        assert!(logs_holder("b") && !logs_holder("b"), "another agent");

        let _ = log.record_lock_holder("hourly", ClaimOutcome::Won, "-");
        assert!(logs_holder("b"), "again, after this agent took one itself");
    }

    #[test]
    fn a_missing_repository_is_logged_once_each_time_it_goes_missing() {
        let failed =
            |gone| Event::StoreFailed { error: String::new(), next: "".into(), write: false, gone };
        let lock_failed = || Event::Claim {
            schedule: "hourly".to_owned(),
            tick: chrono::DateTime::UNIX_EPOCH,
            outcome: ClaimOutcome::Failed,
            holder: None,
        };

        let log = Log::default();
        for (event, is_repeat) in [
            (failed(true), false),
            (failed(true), true),
            (lock_failed(), true),
            (Event::StoreAnswered, false),
            (failed(true), false),
            (failed(false), false),
            (failed(false), false),
            (lock_failed(), false),
        ] {
            assert_eq!(log.repeats_missing_repository(&event), is_repeat, "{event:?}");
        }
    }
}
