//! Limits the rate and the duration of a snapshot stream.
//!
//! Three limits apply: a maximum number of bytes per second, pauses while the member's disk is
//! slow, and a maximum time for which etcd's read transaction may stay open. [`limit`] computes the
//! delays without I/O, [`Pace`] waits for them, and [`watch`] measures the member's latency.

mod limit;
mod watch;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use etcdr_schemas::config::{BackOff, SaveConfig};
use limit::{RateLimiter, StreamPauseScheduler};
use tokio::time::Instant;

use crate::Error;

/// The maximum time to sleep before checking the limits again, because a pause may end early.
const MAX_THROTTLE_SLEEP: Duration = Duration::from_millis(50);

/// The throttle for one snapshot stream. It is shared by the stream's reader, which waits on it,
/// and the latency monitor, which starts pauses.
#[derive(Debug)]
pub struct Pace {
    back_off: BackOff,
    pub(super) metrics_url: Option<String>,
    /// The maximum time for which etcd's read transaction may stay open.
    max_stream_duration: Duration,
    /// The reference point for all times that are passed to the [`limit`] types.
    created_at: Instant,
    state: Mutex<StreamThrottleState>,
}

/// The mutable part of a [`Pace`].
#[derive(Debug)]
struct StreamThrottleState {
    rate_limiter: Option<RateLimiter>,
    pauses: StreamPauseScheduler,
    /// The time at which the stream was opened, and its total size in bytes.
    start_time_and_size: Option<(Instant, u64)>,
    received_bytes: u64,
    /// The time for which the stream was open, or `None` until the last byte has arrived.
    final_duration: Option<Duration>,
}

impl Pace {
    /// Creates the throttle for one snapshot. Each snapshot needs its own. `metrics_url` is the
    /// address of the member's metrics, if they are not served at its client endpoint.
    #[must_use]
    pub fn new(config: &SaveConfig, metrics_url: Option<String>) -> Arc<Self> {
        let max_hold = config.max_hold.0;
        let state = StreamThrottleState {
            rate_limiter: config.rate_limit.map(|limit| RateLimiter::new(limit.0)),
            // Pauses may use at most half of `max_hold`, so that enough time remains for the
            // stream.
            pauses: StreamPauseScheduler::new(&config.back_off, max_hold / 2),
            start_time_and_size: None,
            received_bytes: 0,
            final_duration: None,
        };

        let back_off = config.back_off.clone();
        let state = Mutex::new(state);
        Arc::new(Self {
            back_off,
            metrics_url,
            max_stream_duration: max_hold,
            created_at: Instant::now(),
            state,
        })
    }

    /// Returns the time for which the stream, and thus etcd's read transaction, has been open.
    /// Returns zero before the stream is opened.
    #[must_use]
    pub fn stream_duration(&self) -> Duration {
        let state = self.lock();
        let elapsed_so_far = || state.start_time_and_size.map(|(opened_at, _)| opened_at.elapsed());
        state.final_duration.or_else(elapsed_so_far).unwrap_or_default()
    }

    /// Returns the total time for which the stream was paused because etcd was slow.
    #[must_use]
    pub fn paused(&self) -> Duration {
        self.lock().pauses.total_paused(self.created_at.elapsed())
    }

    /// Starts the stream's timer. Call this immediately before requesting the snapshot.
    pub(crate) fn start_stream_timer(&self) {
        let mut state = self.lock();
        state.start_time_and_size = Some((Instant::now(), u64::MAX));
        state.received_bytes = 0;
        state.final_duration = None;
    }

    /// Records the total size of the stream in bytes, once etcd has reported it.
    pub(crate) fn set_total_bytes(&self, total: u64) {
        let mut state = self.lock();
        let opened_at =
            state.start_time_and_size.map_or_else(Instant::now, |(opened_at, _)| opened_at);
        state.start_time_and_size = Some((opened_at, total));
    }

    /// Records that `bytes` bytes were received, and waits until the limits allow reading more.
    pub(crate) async fn throttle(&self, bytes: u64) {
        let rate_limit_end = {
            let mut state = self.lock();
            let now = self.created_at.elapsed();
            state.received_bytes = state.received_bytes.saturating_add(bytes);
            if let Some((opened_at, total)) = state.start_time_and_size
                && state.received_bytes >= total
            {
                // etcd has closed its transaction, so there is no reason to throttle any longer.
                state.final_duration = Some(opened_at.elapsed());
                return;
            }
            state.rate_limiter.as_mut().map_or(now, |limiter| limiter.consume(bytes, now))
        };

        loop {
            let now = self.created_at.elapsed();
            // Check the pause on every iteration, because it may end early.
            let resume_at = self.lock().pauses.pause_end().max(rate_limit_end);
            let Some(wait) = resume_at.checked_sub(now).filter(|wait| !wait.is_zero()) else {
                return;
            };
            tokio::time::sleep(wait.min(MAX_THROTTLE_SLEEP)).await;
        }
    }

    /// Runs `work`, and aborts it if the stream stays open for longer than `max_hold`.
    ///
    /// # Errors
    /// Returns [`Error::HeldTooLong`] if the time limit is exceeded, or the error from `work`.
    pub(crate) async fn with_time_limit<T>(
        &self,
        work: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            // Prefer the result of `work` if it completes at the same time as the timeout.
            biased;
            result = work => result,
            error = self.wait_for_timeout() => Err(error),
        }
    }

    /// Returns an error once `max_hold` has elapsed. Never completes if the stream has ended by
    /// then.
    async fn wait_for_timeout(&self) -> Error {
        let opened_at =
            self.lock().start_time_and_size.map_or(self.created_at, |(opened_at, _)| opened_at);
        let remaining = self.max_stream_duration.saturating_sub(opened_at.elapsed());
        tokio::time::sleep(remaining).await;

        let (received_bytes, total) = {
            let state = self.lock();
            (state.received_bytes, state.start_time_and_size.map_or(0, |(_, total)| total))
        };
        if received_bytes >= total {
            std::future::pending::<()>().await;
        }
        Error::HeldTooLong { limit: self.max_stream_duration, taken: received_bytes, total }
    }

    fn lock(&self) -> MutexGuard<'_, StreamThrottleState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests;
