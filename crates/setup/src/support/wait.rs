//! Polls with a timeout, and reports long waits to the caller.

use std::time::Duration;

use etcdr_schemas::Notice;
use etcdr_schemas::report::RecoverStep;
use tokio::time::{Instant, sleep};

/// The maximum time that a pod may take to stop or to become ready.
pub const POD_START_STOP_TIMEOUT: Duration = Duration::from_secs(180);

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time before a wait is reported, and between reports of different reasons.
const MIN_WAIT_REPORT_INTERVAL: Duration = Duration::from_secs(4);
/// The interval at which an unchanged reason is reported again.
const WAIT_REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// A progress event of a recovery.
#[derive(Debug, Clone, Copy)]
pub enum Event<'a> {
    /// An informational message, such as a finding.
    Info(&'a str),
    /// A wait has lasted more than a few seconds. The text names the thing being waited for.
    Waiting(&'a str),
    /// A step of the recovery has finished.
    Step(&'a RecoverStep),
    /// A warning or a note for the operator.
    Notice(&'a Notice),
}

/// A callback that receives the progress events of a recovery.
pub type EventCallback<'a> = &'a (dyn Fn(Event<'_>) + Sync);

/// The timer of a polling loop, which reports the reason for the wait if it takes long.
pub struct PollTimer<'a> {
    on_event: EventCallback<'a>,
    started_at: Instant,
    reported_at: Instant,
    /// The reason that was last reported, or an empty string before the first report.
    reported_reason: String,
}

impl<'a> PollTimer<'a> {
    /// Starts the timer. It reports long waits to `on_event`.
    pub fn start(on_event: EventCallback<'a>) -> Self {
        let now = Instant::now();
        Self { on_event, started_at: now, reported_at: now, reported_reason: String::new() }
    }

    /// Returns the time since the start.
    pub fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Sleeps before the next attempt and returns `true`, or returns `false` immediately if
    /// `timeout` has passed since the wait started.
    pub async fn sleep_before_retry(&mut self, timeout: Duration, waiting_for: &str) -> bool {
        if self.elapsed() > timeout {
            return false;
        }

        let interval = if self.reported_reason == waiting_for {
            WAIT_REMINDER_INTERVAL
        } else {
            MIN_WAIT_REPORT_INTERVAL
        };
        if self.reported_at.elapsed() >= interval {
            (self.on_event)(Event::Waiting(waiting_for));
            self.reported_at = Instant::now();
            waiting_for.clone_into(&mut self.reported_reason);
        }

        sleep(POLL_INTERVAL).await;
        true
    }

    /// Awaits `work`, and reports `waiting_for` if the work is slow and the wait has not been
    /// reported yet.
    pub async fn run_attempt<T>(&mut self, waiting_for: &str, work: impl Future<Output = T>) -> T {
        tokio::pin!(work);
        if self.reported_reason.is_empty() {
            tokio::select! {
                result = &mut work => return result,
                () = tokio::time::sleep_until(self.started_at + MIN_WAIT_REPORT_INTERVAL) => {}
            }
            (self.on_event)(Event::Waiting(waiting_for));
            self.reported_at = Instant::now();
            waiting_for.clone_into(&mut self.reported_reason);
        }
        work.await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wait_times_out_and_reports_only_long_waits() {
        for (seconds, expected) in [(2, 0), (10, 1), (100, 2)] {
            let reports = Mutex::new(0);
            let on_event = |_: Event<'_>| *reports.lock().unwrap() += 1;
            let mut wait = PollTimer::start(&on_event);
            while wait.sleep_before_retry(Duration::from_secs(seconds), "etcd").await {}
            assert_eq!(*reports.lock().unwrap(), expected, "{seconds} s");
        }
    }
}
