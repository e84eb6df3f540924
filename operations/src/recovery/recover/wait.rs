//! Polling with a timeout, which reports what it is waiting for.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::context::Event;

/// How long a pod may take to stop or to become ready.
pub(crate) const POD_TIMEOUT: Duration = Duration::from_secs(180);

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Shorter waits are not reported, and neither are reasons that change faster.
const QUIET_PERIOD: Duration = Duration::from_secs(4);
/// How often an unchanged reason is repeated.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// Receives the events of a wait.
pub(super) type OnEvent<'a> = &'a (dyn Fn(Event<'_>) + Sync);

/// One wait.
pub(super) struct Wait<'a> {
    on_event: OnEvent<'a>,
    started: Instant,
    reported: Instant,
    reason: String,
}

impl<'a> Wait<'a> {
    pub(super) fn start(on_event: OnEvent<'a>) -> Self {
        let now = Instant::now();
        Self { on_event, started: now, reported: now, reason: String::new() }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Sleeps before the next attempt. Returns `false` instead once `timeout` has passed.
    pub(super) async fn retry(&mut self, timeout: Duration, waiting_for: &str) -> bool {
        if self.elapsed() > timeout {
            return false;
        }

        let interval = if self.reason == waiting_for { REMINDER_INTERVAL } else { QUIET_PERIOD };
        if self.reported.elapsed() >= interval {
            (self.on_event)(Event::Waiting(waiting_for));
            self.reported = Instant::now();
            waiting_for.clone_into(&mut self.reason);
        }

        sleep(POLL_INTERVAL).await;
        true
    }

    /// Runs one attempt, and reports the wait if the attempt itself is slow.
    pub(super) async fn attempt<T>(
        &mut self,
        waiting_for: &str,
        work: impl Future<Output = T>,
    ) -> T {
        tokio::pin!(work);
        if self.reason.is_empty() {
            tokio::select! {
                result = &mut work => return result,
                () = tokio::time::sleep_until(self.started + QUIET_PERIOD) => {}
            }
            (self.on_event)(Event::Waiting(waiting_for));
            self.reported = Instant::now();
            waiting_for.clone_into(&mut self.reason);
        }
        work.await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_long_wait_is_reported_and_every_wait_ends() {
        for (seconds, expected) in [(2, 0), (10, 1), (100, 2)] {
            let reports = Mutex::new(0);
            let on_event = |_: Event<'_>| *reports.lock().unwrap() += 1;
            let mut wait = Wait::start(&on_event);
            while wait.retry(Duration::from_secs(seconds), "etcd").await {}
            assert_eq!(*reports.lock().unwrap(), expected, "{seconds} s");
        }
    }
}
