//! Computes the delays for a snapshot stream, without I/O.
//!
//! All times are passed as arguments, and are measured from the start of the save.

use std::time::Duration;

use etcdr_schemas::config::BackOff;

/// The maximum amount of unused time that the stream may catch up on after a delay.
const MAX_BURST_DURATION: Duration = Duration::from_millis(100);

/// A limit on bytes per second. In any period `t`, it admits at most `rate * (t + 0.1 s)` bytes
/// plus one chunk.
#[derive(Debug, Clone)]
pub(super) struct RateLimiter {
    bytes_per_second: u64,
    /// The time at which the bytes consumed so far are within the limit.
    next_read_at: Duration,
}

impl RateLimiter {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), next_read_at: Duration::ZERO }
    }

    /// Records that `bytes` bytes were read, and returns the earliest time for the next read.
    pub(super) fn consume(&mut self, bytes: u64, now: Duration) -> Duration {
        let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(self.bytes_per_second);
        let cost = Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX));

        // Credit at most `MAX_BURST_DURATION` of unused time, so that the stream does not run at
        // full speed after a long idle period.
        self.next_read_at =
            self.next_read_at.max(now.saturating_sub(MAX_BURST_DURATION)).saturating_add(cost);
        self.next_read_at
    }
}

/// One measurement of a member's latency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LatencySample {
    /// The 99th percentile of the WAL fsync duration since the previous sample, or `None` if there
    /// were no fsyncs.
    Fsync(Option<Duration>),
    /// The duration of a linearizable read, or `None` if the read timed out.
    Read(Option<Duration>),
}

impl LatencySample {
    /// Returns `true` if the member is slow enough that the stream should pause.
    pub(super) fn exceeds_limit(self, limits: &BackOff) -> bool {
        match self {
            Self::Fsync(None) => false,
            Self::Fsync(Some(latency)) => latency > limits.wal_fsync.0,
            Self::Read(None) => true,
            Self::Read(Some(latency)) => latency > limits.latency.0,
        }
    }
}

/// Schedules the pauses of a snapshot stream while the member is slow.
///
/// Each pause has a maximum length, and the stream makes progress between pauses. The total is
/// limited too, because a long-running read transaction also harms etcd.
#[derive(Debug, Clone)]
pub(super) struct StreamPauseScheduler {
    max_pause: Duration,
    /// The minimum time between the end of one pause and the start of the next.
    min_time_between_pauses: Duration,
    /// The maximum total length of all pauses.
    max_total_pause: Duration,
    /// The total length of all pauses, including the rest of the current one.
    total_paused: Duration,
    /// The time at which the current or most recent pause ends.
    pause_end: Duration,
}

impl StreamPauseScheduler {
    pub(super) fn new(limits: &BackOff, max_total_pause: Duration) -> Self {
        Self {
            max_pause: limits.max_pause.0,
            min_time_between_pauses: limits.every.0,
            max_total_pause,
            total_paused: Duration::ZERO,
            pause_end: Duration::ZERO,
        }
    }

    /// Records whether the member is slow at time `now`. Returns `true` if this starts a new pause.
    pub(super) fn pause_if_slow(&mut self, is_slow: bool, now: Duration) -> bool {
        if now < self.pause_end {
            if !is_slow {
                // End the pause early, and return the unused time to the budget.
                self.total_paused = self.total_paused.saturating_sub(self.pause_end - now);
                self.pause_end = now;
            }
            return false;
        }

        // Let the stream run between pauses. Otherwise, the backup of a member that is always slow
        // would never finish.
        let is_gap_over = self.total_paused.is_zero()
            || now >= self.pause_end.saturating_add(self.min_time_between_pauses);
        let pause = self.max_pause.min(self.max_total_pause.saturating_sub(self.total_paused));
        if !is_slow || !is_gap_over || pause.is_zero() {
            return false;
        }

        self.total_paused += pause;
        self.pause_end = now.saturating_add(pause);
        true
    }

    /// Returns the time at which the current pause ends. The time is in the past if no pause is
    /// active.
    pub(super) const fn pause_end(&self) -> Duration {
        self.pause_end
    }

    /// Returns the total time spent in pauses up to `now`.
    pub(super) fn total_paused(&self, now: Duration) -> Duration {
        self.total_paused.saturating_sub(self.pause_end.saturating_sub(now))
    }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::units::Span;
    use proptest::prelude::*;

    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    proptest! {
        #[test]
        fn rate_is_never_exceeded_in_any_period(
            rate in 1_000u64..100_000_000,
            chunks in prop::collection::vec((1u64..200_000, 0u64..300), 1..60),
        ) {
            let mut limiter = RateLimiter::new(rate);
            let mut now = Duration::ZERO;
            let mut reads = Vec::new();
            for (bytes, idle_ms) in chunks {
                now += ms(idle_ms);
                reads.push((now, bytes));
                now = now.max(limiter.consume(bytes, now));
            }

            for (index, (start, _)) in reads.iter().enumerate() {
                let mut total_bytes = 0;
                for (time, bytes) in &reads[index..] {
                    // The bytes read before the last chunk are within the limit.
                    let period = *time - *start;
                    let max_bytes = (period + MAX_BURST_DURATION).as_secs_f64() * rate as f64 + 1.0;
                    prop_assert!(total_bytes as f64 <= max_bytes, "{total_bytes} in {:?}", period);
                    total_bytes += bytes;
                }
            }
        }

        #[test]
        fn total_pause_time_stays_within_the_budget(
            is_slow in prop::collection::vec(any::<bool>(), 1..200),
            budget in 0u64..3000,
        ) {
            let limits =
                BackOff { max_pause: Span(ms(300)), every: Span(ms(100)), ..BackOff::default() };
            let mut pauses = StreamPauseScheduler::new(&limits, ms(budget));
            let mut waited = Duration::ZERO;
            let mut previous = Duration::ZERO;

            for (step, is_slow) in is_slow.into_iter().enumerate() {
                let now = ms(40 * step as u64);
                if previous < pauses.pause_end() {
                    waited += pauses.pause_end().min(now).saturating_sub(previous);
                }
                pauses.pause_if_slow(is_slow, now);
                prop_assert!(pauses.pause_end() <= now + ms(300));
                prop_assert_eq!(pauses.total_paused(now), waited);
                previous = now;
            }
            prop_assert!(waited <= ms(budget));
        }
    }

    #[test]
    fn configured_rate_is_reached() {
        let mut limiter = RateLimiter::new(1 << 20);
        let mut now = Duration::ZERO;
        for _ in 0..320 {
            now = now.max(limiter.consume(32 << 10, now));
        }
        assert!(now <= Duration::from_secs(10) && now >= ms(9_900), "{now:?}");

        // An idle hour does not accumulate credit.
        let later = now + Duration::from_secs(3600);
        assert!(limiter.consume(1 << 20, later) >= later + ms(900));
    }

    #[test]
    fn pause_ends_when_latency_recovers_and_pauses_have_a_minimum_gap() {
        let limits =
            BackOff { max_pause: Span(ms(500)), every: Span(ms(100)), ..BackOff::default() };
        let mut pauses = StreamPauseScheduler::new(&limits, ms(10_000));

        assert!(!pauses.pause_if_slow(false, ms(0)));
        assert!(pauses.pause_if_slow(true, ms(100)));
        assert_eq!(pauses.pause_end(), ms(600));
        assert!(!pauses.pause_if_slow(true, ms(200)));
        assert!(!pauses.pause_if_slow(false, ms(300)));
        assert_eq!((pauses.pause_end(), pauses.total_paused(ms(300))), (ms(300), ms(200)));
        assert!(!pauses.pause_if_slow(true, ms(350)), "too soon");
        assert!(pauses.pause_if_slow(true, ms(400)));
        assert!(
            !pauses.pause_if_slow(true, ms(900)),
            "it goes on for a while, even if nothing gets better"
        );
        assert!(pauses.pause_if_slow(true, ms(1000)));
    }

    #[test]
    fn samples_are_compared_with_the_configured_limits() {
        let limits = BackOff::default();
        let table = [
            (LatencySample::Fsync(None), false),
            (LatencySample::Fsync(Some(ms(250))), false),
            (LatencySample::Fsync(Some(ms(251))), true),
            (LatencySample::Read(Some(ms(500))), false),
            (LatencySample::Read(Some(ms(501))), true),
            (LatencySample::Read(None), true),
        ];

        for (sample, expected) in table {
            assert_eq!(sample.exceeds_limit(&limits), expected, "{sample:?}");
        }
    }
}
