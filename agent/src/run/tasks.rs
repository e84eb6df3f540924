//! Manages the agent's named background tasks, and determines when scheduled runs are due. A task
//! that panics is reported and then restarted with exponential backoff.

use std::any::Any;
use std::collections::BTreeMap;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::config::OnStart;
use etcdr_setup::support::schedule::Schedule;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::SharedState;

/// The initial delay before a task that panicked is restarted. The delay doubles with each panic.
const MIN_RESTART_DELAY: Duration = Duration::from_secs(1);
/// The maximum restart delay. The backoff is reset if a task ran for at least this long before it
/// panicked.
const MAX_RESTART_DELAY: Duration = Duration::from_secs(60);

/// A set of background tasks with unique names.
#[derive(Default)]
pub(super) struct BackgroundTasks {
    join_set: JoinSet<()>,
    running: BTreeMap<String, RunningTask>,
    restart_backoffs: BTreeMap<String, RestartBackoff>,
}

struct RunningTask {
    handle: AbortHandle,
    started_at: Instant,
}

/// The restart delay of a task that panicked.
struct RestartBackoff {
    until: Instant,
    delay: Duration,
}

impl BackgroundTasks {
    /// Starts a task, unless a task with this name is running or waiting to be restarted.
    pub(super) fn start(
        &mut self,
        name: &str,
        task: impl FnOnce() -> futures_util::future::BoxFuture<'static, ()>,
    ) {
        let is_backing_off =
            self.restart_backoffs.get(name).is_some_and(|backoff| Instant::now() < backoff.until);
        if is_backing_off || self.running.contains_key(name) {
            return;
        }

        let running =
            RunningTask { handle: self.join_set.spawn(task()), started_at: Instant::now() };
        self.running.insert(name.to_owned(), running);
    }

    /// Removes the tasks that have exited. Calls `on_panic` with the name and panic message of each
    /// task that panicked.
    pub(super) fn reap_exited(&mut self, mut on_panic: impl FnMut(&str, String)) {
        while let Some(result) = self.join_set.try_join_next_with_id() {
            let id = match &result {
                Ok((id, ())) => *id,
                Err(error) => error.id(),
            };
            let entry = self.running.iter().find(|(_, running)| running.handle.id() == id);
            let Some(name) = entry.map(|(name, _)| name.clone()) else { continue };
            let Some(running) = self.running.remove(&name) else { continue };

            match result {
                Err(error) if error.is_panic() => {
                    self.delay_restart(&name, running.started_at.elapsed());
                    on_panic(&name, panic_message(error.into_panic().as_ref()));
                }
                _ => {
                    self.restart_backoffs.remove(&name);
                }
            }
        }
    }

    /// Delays the restart of the task `name`, which panicked after running for `ran_for`.
    fn delay_restart(&mut self, name: &str, ran_for: Duration) {
        let previous = self.restart_backoffs.get(name).filter(|_| ran_for < MAX_RESTART_DELAY);
        let delay = previous
            .map_or(MIN_RESTART_DELAY, |backoff| (backoff.delay * 2).min(MAX_RESTART_DELAY));
        let until = Instant::now() + delay;
        self.restart_backoffs.insert(name.to_owned(), RestartBackoff { until, delay });
    }

    /// Waits until all tasks have exited.
    pub(super) async fn join_all(&mut self) {
        while self.join_set.join_next().await.is_some() {}
    }

    /// Aborts all tasks at their next await point.
    pub(super) fn abort_all(&mut self) {
        self.join_set.abort_all();
    }
}

/// Extracts the message from a panic payload, truncated to 300 characters.
pub(super) fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    let text = text.or_else(|| panic.downcast_ref::<&str>().copied());
    text.unwrap_or("no panic message").chars().take(300).collect()
}

// Timing of scheduled runs.

/// Tracks which runs of one schedule have been handled. Tolerates jumps of the wall clock in either
/// direction.
#[derive(Debug, Default)]
pub(super) struct ScheduledRunTracker {
    /// The scheduled time of the newest run that needs no further work.
    last_handled: Option<DateTime<Utc>>,
    has_started: bool,
}

/// The time at which a schedule next needs to run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NextScheduledRun {
    /// The run with this scheduled time is due now.
    Now(DateTime<Utc>),
    /// No run is due before this time.
    At(DateTime<Utc>),
    /// No further run is scheduled.
    Never,
}

impl ScheduledRunTracker {
    /// Returns the run that is due, or the time of the next run. Of any missed runs, only the
    /// latest is returned.
    pub(super) fn next_run(
        &mut self,
        schedule: &Schedule,
        on_start: OnStart,
        now: DateTime<Utc>,
    ) -> NextScheduledRun {
        let latest = schedule.last_at_or_before(now);
        if !self.has_started {
            self.has_started = true;
            if on_start == OnStart::Wait {
                self.last_handled = latest;
            }
        }

        // The clock was set back, so the last handled run is in the future. The locks keep
        // completed runs from being repeated.
        if self.last_handled > latest {
            self.last_handled = latest;
        }

        match latest {
            Some(tick) if self.last_handled < Some(tick) && schedule.fires_at(tick) <= now => {
                NextScheduledRun::Now(tick)
            }
            Some(tick) if self.last_handled < Some(tick) => {
                NextScheduledRun::At(schedule.fires_at(tick))
            }
            _ => schedule.next_after(now).map_or(NextScheduledRun::Never, |tick| {
                NextScheduledRun::At(schedule.fires_at(tick))
            }),
        }
    }

    /// Marks the run at `tick` and all earlier runs as handled.
    pub(super) fn mark_handled(&mut self, tick: DateTime<Utc>) {
        self.last_handled = self.last_handled.max(Some(tick));
    }
}

/// Waits until a run later than `tick` is due. The run at `tick` can then be abandoned, because
/// only the latest missed run is performed.
pub(super) async fn wait_until_next_run_due(
    shared: &SharedState,
    schedule: &Schedule,
    tick: DateTime<Utc>,
) {
    loop {
        sleep(Duration::from_secs(1)).await;
        let now = (shared.clock)();
        let later = schedule.last_at_or_before(now).filter(|later| *later > tick);
        if later.is_some_and(|later| schedule.fires_at(later) <= now) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::ClusterName;
    use etcdr_schemas::config::ScheduleConfig;
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn panicked_task_is_reported_and_restarted_with_backoff() {
        let mut tasks = BackgroundTasks::default();
        let mut panics = Vec::new();
        let start = Instant::now();

        for _ in 0..64 {
            tasks.start("hourly", || async { panic!("request must be valid") }.boxed());
            tasks.start("_store", || std::future::pending().boxed());
            sleep(Duration::from_millis(500)).await;
            tasks.reap_exited(|name, message| {
                panics.push((name.to_owned(), message, start.elapsed().as_secs()));
            });
        }

        let times: Vec<u64> = panics.iter().map(|(.., seconds)| *seconds).collect();
        let delays: Vec<u64> = times.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert_eq!(times.len(), 5, "{times:?}");
        assert!(delays.is_sorted() && delays[3] >= 8, "{times:?}");
        assert!(
            panics.iter().all(|(name, message, _)| name == "hourly" && message.contains("valid"))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn finished_task_is_restarted_immediately() {
        let mut tasks = BackgroundTasks::default();
        for _ in 0..3 {
            tasks.start("hourly", || async {}.boxed());
            assert_eq!(tasks.running.len(), 1);
            sleep(Duration::from_millis(1)).await;
            tasks.reap_exited(|name, _| panic!("{name} did not fail"));
        }
    }

    fn time(text: &str) -> DateTime<Utc> {
        format!("2026-11-22T{text}Z").parse().unwrap()
    }

    #[test]
    fn only_the_latest_run_is_due_after_a_clock_jump() {
        let schedule =
            Schedule::parse(&ScheduleConfig::default(), &ClusterName::default()).unwrap();
        let mut ticks = ScheduledRunTracker::default();
        let next = |ticks: &mut ScheduledRunTracker, now| {
            ticks.next_run(&schedule, OnStart::Overdue, time(now))
        };

        assert_eq!(
            next(&mut ticks, "07:30:00"),
            NextScheduledRun::Now(time("07:00:00")),
            "overdue at start"
        );
        assert_eq!(
            next(&mut ticks, "07:31:00"),
            NextScheduledRun::Now(time("07:00:00")),
            "until it is handled"
        );
        ticks.mark_handled(time("07:00:00"));
        assert_eq!(next(&mut ticks, "07:31:00"), NextScheduledRun::At(time("08:00:00")));
        assert_eq!(
            next(&mut ticks, "11:10:00"),
            NextScheduledRun::Now(time("11:00:00")),
            "three missed, one taken"
        );
        ticks.mark_handled(time("11:00:00"));
        assert_eq!(
            next(&mut ticks, "09:59:00"),
            NextScheduledRun::At(time("10:00:00")),
            "set back"
        );
        assert_eq!(next(&mut ticks, "10:00:00"), NextScheduledRun::Now(time("10:00:00")));

        let mut wait_on_start = ScheduledRunTracker::default();
        let first = wait_on_start.next_run(&schedule, OnStart::Wait, time("07:30:00"));
        assert_eq!(first, NextScheduledRun::At(time("08:00:00")));
    }
}
