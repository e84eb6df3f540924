//! Writes events as log lines: one for each thing that happened, with its facts as fields.

use std::collections::BTreeMap;
use std::sync::Mutex;

use etcdr_repository::StoreWait;
use etcdr_schemas::SnapshotId;
use etcdr_schemas::pause::SharedPause;
use etcdr_schemas::report::{DrillReport, DrillVerdict, Level, Verdict};
use tracing::{debug, error, info, warn};

use crate::event::{ArchiveSeen, Captured, ClaimOutcome, Event, MemberSeen, PruneSeen};

/// Seconds between two clocks from which on a line is written.
const MAX_SKEW: i64 = 10;

/// Writes events, and remembers what need not be written again.
#[derive(Debug, Default)]
pub struct Log {
    /// Who took the last tick of each schedule.
    takers: Mutex<BTreeMap<String, String>>,
    /// What was said of the repository last, by its subject.
    logged: Mutex<BTreeMap<String, Vec<String>>>,
}

impl Log {
    /// Writes the line of an event. What is seen again and again without change is for `debug`.
    pub fn line(&self, event: &Event) {
        match event {
            Event::Claim { schedule, tick, outcome, holder } => {
                let holder = holder.as_deref().unwrap_or("-");
                let news = self.is_news(schedule, *outcome, holder);
                claim(schedule, &tick.to_rfc3339(), *outcome, holder, news);
            }
            Event::Recipients { used, changed, note, .. } => {
                let used = used.iter().map(|list| match list.as_slice() {
                    [] => "nobody: they are not encrypted".to_owned(),
                    list => list.join(", "),
                });
                for recipients in self.news("used", used.collect()) {
                    info!(recipients, "whom snapshots are encrypted to");
                }
                for text in self.news("recipients", changed.iter().cloned().collect()) {
                    error!(text, "the repository was changed");
                }
                for note in self.news("note", note.iter().cloned().collect()) {
                    info!(note, "about the recipients of snapshots");
                }
            }
            Event::OtherRecipients(others) => {
                for text in self.news("others", others.iter().map(ToString::to_string).collect()) {
                    warn!(text, "agents encrypt to different recipients");
                }
            }
            Event::KeyFaults(faults) => {
                let texts = faults.iter().map(|fault| format!("{}. {}", fault.text, fault.next));
                for text in self.news("keys", texts.collect()) {
                    error!(text, "keys do not belong together");
                }
            }
            Event::SnapshotsMissing(missing) => {
                for text in self.news("missing", missing.clone()) {
                    error!(text, "a snapshot is missing");
                }
            }
            Event::Stream(seen) => {
                let failed = match seen {
                    ArchiveSeen::Failed(error) | ArchiveSeen::Lost(error) => vec![error.clone()],
                    ArchiveSeen::Archived(_) | ArchiveSeen::Off => Vec::new(),
                    ArchiveSeen::Kept(_) | ArchiveSeen::Compared(_) => return,
                };
                for error in self.news("stream", failed) {
                    warn!(error, "changes are not archived now");
                }
            }
            Event::Copies(seen) => {
                let failure = seen.failure.iter().map(|failure| failure.error.clone()).collect();
                for error in self.news(&format!("copies {}", seen.repository), failure) {
                    warn!(repository = seen.repository, error, "the copies wait");
                }
            }
            Event::ChangesCopied(seen) => {
                let failure = seen.error.iter().cloned().collect();
                for error in self.news(&format!("changes {}", seen.repository), failure) {
                    warn!(repository = seen.repository, error, "the copies of changes wait");
                }
            }
            other => line(other),
        }
    }

    /// What of this was not said the last time.
    fn news(&self, subject: &str, texts: Vec<String>) -> Vec<String> {
        let Ok(mut logged) = self.logged.lock() else { return texts };
        let before = logged.insert(subject.to_owned(), texts.clone()).unwrap_or_default();
        texts.into_iter().filter(|text| !before.contains(text)).collect()
    }

    /// Whether somebody else takes the ticks of a schedule than before.
    fn is_news(&self, schedule: &str, outcome: ClaimOutcome, holder: &str) -> bool {
        let Ok(mut takers) = self.takers.lock() else { return true };
        match outcome {
            ClaimOutcome::Lost => {
                takers.insert(schedule.to_owned(), holder.to_owned()).as_deref() != Some(holder)
            }
            // Its own ticks are snapshots, and said by these.
            ClaimOutcome::Won | ClaimOutcome::TakenOver => takers.remove(schedule).is_some(),
            _ => true,
        }
    }
}

fn line(event: &Event) {
    match event {
        Event::Captured(captured) => snapshot(captured),
        Event::CaptureWaits { schedule, holder } => {
            let schedule = schedule.as_deref().unwrap_or("on demand");
            info!(schedule, holder, "a snapshot waits for a round of defragmentation");
        }
        Event::CaptureBegan { schedule } => {
            info!(schedule = schedule.as_deref().unwrap_or("on demand"), "taking a snapshot");
        }
        Event::CaptureFailed { schedule, error, again, .. } => {
            let schedule = schedule.as_deref().unwrap_or("on demand");
            error!(schedule, error, again, "no snapshot was taken");
        }
        Event::StoreFailed { error, next, write: false, .. } => {
            warn!(error, next, "the repository cannot be used");
        }
        Event::StoreFailed { error, next, write: true, .. } => {
            warn!(error, next, "the repository cannot be written");
        }
        Event::StoreWait(wait) => waiting(wait),
        Event::WriteCondition { kept: false, expected } => unconditional(*expected),
        Event::PausedForAll(pauses) if pauses.is_empty() => {
            info!("no schedule is paused for all agents any more");
        }
        Event::PausedForAll(pauses) => pauses.iter().for_each(paused),
        Event::TaskFailed { task, error } => {
            error!(task, error, "a task of the agent failed unexpectedly; it is started again");
        }
        Event::Dissent { members, revision } if !members.is_empty() => {
            let members = members.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
            error!(members, %revision, "members hold other data than the majority");
        }
        Event::MemberSilent { member, reason } => silent(member, reason),
        Event::MemberBack { member } => {
            info!(member = %member.id, name = member.name, "an etcd member answers again");
        }
        Event::QuorumChanged(quorum) if quorum.held => info!("{quorum}: it is there again"),
        Event::QuorumChanged(quorum) => {
            error!("{quorum}; snapshots are taken all the same, and marked suspect");
        }
        Event::Verified { id, level, verdict } => verified(id, *level, verdict),
        Event::Heartbeat { failure: Some(failure) } => {
            warn!(failure, "the dead man's switch did not get its call");
        }
        Event::NameTwice { name } => {
            warn!(name, "another agent of the same name is alive; give each its own agent.name");
        }
        Event::ClockSkew { seconds } if seconds.abs() >= MAX_SKEW => {
            warn!(seconds, "this machine's clock and the store's are apart");
        }
        Event::Alarms(alarms) => alarms.iter().for_each(|alarm| {
            warn!(member = %alarm.member_id, kind = alarm.kind, "an alarm is raised in etcd");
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
        | Event::WriteCondition { kept: true, .. }
        | Event::Heartbeat { failure: None } => debug!(?event, "seen"),
        _ => care(event),
    }
}

/// The store does not keep the condition of writes; that is news where it was expected to.
fn unconditional(expected: bool) {
    if !expected {
        debug!("the store keeps no write conditions: only one agent at a time is safe");
    } else {
        warn!(
            "the store wrote an object where there was one already, and kept that condition \
         before: only one agent at a time is safe"
        );
    }
}

/// Nobody saves: said again and again, as long as it lasts.
fn paused(pause: &SharedPause) {
    let schedule = pause.schedule.as_deref().unwrap_or("every schedule");
    let (by, since) = (&pause.by, pause.since.to_rfc3339());
    warn!(schedule, by, since, "paused for all agents: none of them takes snapshots for it");
}

/// What a verification found. The read-back is part of every snapshot and worth no line.
fn verified(id: &SnapshotId, level: Level, verdict: &Verdict) {
    match verdict {
        Verdict::Damaged(found) => error!(%id, %level, found, "the snapshot is damaged"),
        Verdict::Unchecked(reason) => {
            warn!(%id, %level, reason, "the snapshot exists, and could not be verified");
        }
        Verdict::Good if level > Level::Object => info!(%id, %level, "the snapshot is verified"),
        Verdict::Good => debug!(%id, %level, "the snapshot was read back"),
    }
}

/// A member that has fallen silent.
fn silent(member: &MemberSeen, reason: &str) {
    let (id, name) = (member.id, &member.name);
    if member.own {
        error!(
            member = %id,
            name,
            reason,
            "the etcd member beside this agent does not answer; snapshots are taken from another \
             one, where there is one"
        );
    } else {
        warn!(member = %id, name, reason, "an etcd member does not answer");
    }
}

/// Requests that wait for the store.
fn waiting(wait: &StoreWait) {
    match wait {
        StoreWait::Waiting { so_far, why } => {
            let (seconds, why) = (so_far.as_secs(), why.as_deref().unwrap_or("no answer yet"));
            warn!(seconds, why, "waiting for the store");
        }
        StoreWait::Over { after } => {
            info!(seconds = after.as_secs(), "the store answers again");
        }
        StoreWait::GivenUp { after } => {
            debug!(seconds = after.as_secs(), "a request to the store was given up");
        }
    }
}

/// The one line of a snapshot.
fn snapshot(captured: &Captured) {
    let (manifest, stages) = (&captured.manifest, captured.stages);
    info!(
        id = %manifest.id,
        schedule = captured.schedule.as_deref().unwrap_or("on demand"),
        member = %manifest.source.endpoint,
        revision = %manifest.revision,
        plain_bytes = manifest.image.plain_size,
        stored_bytes = manifest.image.stored_size,
        read_transaction_seconds = stages.stream.as_secs_f64(),
        agreement_seconds = stages.agreement.as_secs_f64(),
        upload_seconds = stages.upload.as_secs_f64(),
        read_back_seconds = stages.read_back.as_secs_f64(),
        suspect = !manifest.suspect.is_empty(),
        "a snapshot exists"
    );
    if let Some(note) = &captured.lineage.note {
        info!(id = %manifest.id, note, "about the cluster");
    }
    for warning in captured.warnings.iter().chain(&captured.lineage.warning) {
        warn!(id = %manifest.id, warning, "about this snapshot");
    }
}

fn claim(schedule: &str, tick: &str, outcome: ClaimOutcome, holder: &str, news: bool) {
    match outcome {
        ClaimOutcome::Won => info!(schedule, tick, "this agent takes the tick"),
        ClaimOutcome::TakenOver => warn!(schedule, tick, "this agent takes the tick over"),
        ClaimOutcome::Lost if news => {
            info!(schedule, tick, holder, "another agent takes the ticks of this schedule");
        }
        ClaimOutcome::Lost => debug!(schedule, tick, holder, "another agent took the tick"),
        ClaimOutcome::Done => info!(schedule, tick, "the tick is done already"),
        ClaimOutcome::LostLater => warn!(schedule, tick, "the tick is no longer this agent's"),
        ClaimOutcome::Failed => {
            warn!(schedule, tick, "whose tick it is cannot be found out; it is tried again");
        }
    }
}

/// Lines about what is done besides snapshots.
fn care(event: &Event) {
    match event {
        Event::Pruned(seen) => {
            let PruneSeen { kept, deleted, swept, bytes, withheld } = *seen;
            info!(kept, deleted, swept, bytes, withheld, "the retention was carried out");
        }
        Event::PruneFailed { error } => error!(error, "the retention could not be carried out"),
        Event::Defragmented { member, result: Ok((before, after)), took } => {
            let seconds = took.as_secs_f64();
            info!(%member, before, after, seconds, "a member was defragmented");
        }
        Event::Defragmented { member, result: Err(error), .. } => {
            error!(%member, error, "a member could not be defragmented");
        }
        Event::SnapshotsCopied { repository, snapshots, bytes } => {
            info!(repository, snapshots, bytes, "snapshots were copied");
        }
        Event::FailedOver { repository, id } => {
            warn!(repository, %id, "the first store is down: the snapshot is in another one");
        }
        Event::DefragmentSkipped { reason } => info!(reason, "no defragmentation"),
        Event::DrillBegan => info!("a recovery drill begins"),
        Event::DrillGivesWay { to } => info!(to, "the recovery drill gives way, and begins anew"),
        Event::DrillFailed { error } => warn!(error, "the recovery drill came to no verdict"),
        Event::Drills(seen) => seen.newest.iter().for_each(drilled),
        Event::Compacted { result: Ok(revision) } => {
            info!(%revision, "old revisions were compacted");
        }
        Event::Compacted { result: Err(error) } => {
            warn!(error, "old revisions were not compacted");
        }
        Event::Reloaded => info!("the configuration was read again and is in use"),
        Event::ReloadRefused { problems } => {
            for problem in problems {
                error!(%problem, "the new configuration is refused, the old one stays");
            }
        }
        Event::Stopping => info!("stopping"),
        _ => {}
    }
}

/// The last drill, when its report is new.
fn drilled(report: &DrillReport) {
    let (id, summary) = (report.drill, &report.summary);
    match report.verdict {
        DrillVerdict::BackupBad => error!(%id, summary, "the last drill found the backup bad"),
        DrillVerdict::NotCarriedOut => {
            warn!(%id, summary, "the last drill could not be carried out");
        }
        _ => info!(%id, summary, "the last drill proved a restore"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_takes_the_ticks_is_said_when_it_changes() {
        let log = Log::default();
        let lost = |holder| log.is_news("hourly", ClaimOutcome::Lost, holder);
        assert!(lost("a"), "for the first time");
        assert!(!lost("a") && !lost("a"), "as before");
        assert!(log.is_news("nightly", ClaimOutcome::Lost, "a"), "of another schedule");
        assert!(lost("b") && !lost("b"), "another agent");
        let _ = log.is_news("hourly", ClaimOutcome::Won, "-");
        assert!(lost("b"), "again, after this agent took one itself");
    }
}
