//! Runs jobs in order, as many at once as their lanes allow.

use std::sync::mpsc::sync_channel;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::job::{Job, Lane, Outcome};

/// Runs the jobs, whether or not earlier ones pass. After `time_limit`, no further job starts.
pub(crate) fn run(
    mut pending: Vec<Job>,
    time_limit: Option<Duration>,
    run_job: impl Fn(&Job) -> Result<Outcome> + Sync,
    on_finish: impl Fn(&Job, &Outcome) -> Result<()>,
) -> Result<Vec<Outcome>> {
    let started = Instant::now();
    let (sender, finished) = sync_channel(pending.len());
    let mut running = Vec::new();
    let mut outcomes = Vec::new();

    thread::scope(|scope| {
        loop {
            while let Some(index) = find_next(pending.iter().map(|job| job.lane), &running) {
                let job = pending.remove(index);
                running.push(job.lane);
                scope.spawn(|| sender.send((run_job(&job), job)).is_ok());
            }
            if running.is_empty() {
                return Ok(outcomes);
            }

            let (outcome, job) = finished.recv()?;
            let outcome = outcome?;
            on_finish(&job, &outcome)?;
            outcomes.push(outcome);
            if let Some(index) = running.iter().position(|lane| *lane == job.lane) {
                running.remove(index);
            }
            if time_limit.is_some_and(|limit| started.elapsed() >= limit) {
                pending.clear();
            }
        }
    })
}

/// Returns the index of the job to start now. A job overtakes only those whose lane is full, so
/// that none starves.
fn find_next(pending: impl Iterator<Item = Lane>, running: &[Lane]) -> Option<usize> {
    let has_room =
        |lane: Lane| running.iter().filter(|other| **other == lane).count() < max_jobs(lane);
    let (index, lane) = pending.enumerate().find(|(_, lane)| has_room(*lane))?;
    running.iter().all(|other| can_overlap(lane, *other)).then_some(index)
}

fn max_jobs(lane: Lane) -> usize {
    match lane {
        Lane::Long => 4,
        Lane::Unit => 2,
        _ => 1,
    }
}

/// Beside the many processes of the end-to-end tests, any other test would get too little CPU time.
fn can_overlap(first: Lane, second: Lane) -> bool {
    use Lane::{Background, Kube, Long, Systemd, Unit};
    matches!(
        (first, second),
        (Background, _)
            | (_, Background)
            | (Unit | Long, Unit | Long)
            | (Kube | Systemd, Kube | Systemd)
    )
}

#[cfg(test)]
mod tests {
    use super::Lane::*;
    use super::*;

    #[test]
    fn job_starts_only_beside_compatible_jobs() {
        let cases: [(&[Lane], &[Lane], _); 9] = [
            (&[Unit], &[Unit, Background], Some(0)),
            (&[Unit, EndToEnd], &[Unit, Unit], None),
            (&[Alone], &[Background], Some(0)),
            (&[Unit], &[Alone], None),
            (&[Long], &[Long; 3], Some(0)),
            (&[Long], &[Long; 4], None),
            (&[Kube, Systemd], &[Kube], Some(1)),
            (&[Kube, Long], &[Long], None),
            (&[], &[], None),
        ];
        for (pending, running, expected) in cases {
            let next = find_next(pending.iter().copied(), running);
            assert_eq!(next, expected, "{pending:?} beside {running:?}");
        }
    }
}
