//! Decides whether another access to a possibly hung file or directory may start.

use std::time::{Duration, Instant};

/// The time for which all accesses must be stuck before one more is allowed. It doubles each time.
const FIRST_EXTRA_ACCESS_DELAY: Duration = Duration::from_secs(5);

/// The limit on the accesses that are in progress in one place.
///
/// Once the limit is reached, one more access is let through at doubling intervals, because a
/// remounted file system works again although the old calls may never return.
#[derive(Debug)]
pub struct AccessLimit {
    /// The limit for a place that responds.
    capacity: usize,
    limit: usize,
    running: usize,
    /// The number of accesses that were let through although the limit was reached.
    extra: u32,
    /// The time at which an access last started or ended, or the limit was closed.
    last_change: Instant,
}

impl AccessLimit {
    /// Creates a limit of `capacity` concurrent accesses.
    #[must_use]
    pub const fn new(capacity: usize, now: Instant) -> Self {
        Self { capacity, limit: capacity, running: 0, extra: 0, last_change: now }
    }

    /// Returns `true` if an access may start. The caller must then call [`Self::finish`] when the
    /// access returns, even if nobody waits for it any longer.
    #[must_use]
    pub fn try_start(&mut self, now: Instant) -> bool {
        if self.running >= self.limit {
            let delay = FIRST_EXTRA_ACCESS_DELAY.saturating_mul(2_u32.saturating_pow(self.extra));
            if now.saturating_duration_since(self.last_change) < delay {
                return false;
            }
            self.extra += 1;
            self.limit = self.running + 1;
        }

        self.running += 1;
        self.last_change = now;
        true
    }

    /// Records that an access has returned.
    pub const fn finish(&mut self, now: Instant) {
        self.running = self.running.saturating_sub(1);
        self.last_change = now;
        if self.running < self.capacity {
            self.limit = self.capacity;
            self.extra = 0;
        }
    }

    /// Treats the limit as reached until an access returns, because one is known to hang.
    pub(crate) const fn close(&mut self, now: Instant) {
        self.limit = self.running;
        self.last_change = now;
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.running == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hung_place_admits_accesses_at_doubling_intervals_until_one_returns() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);

        // The first limit is reached by its capacity, and the second is closed by a timeout.
        for capacity in [1, usize::MAX] {
            let mut limit = AccessLimit::new(capacity, start);
            assert!(limit.try_start(start));
            if capacity > 1 {
                limit.close(start);
            }

            let admitted: Vec<_> = (0..100).filter(|second| limit.try_start(at(*second))).collect();
            assert_eq!(admitted, [5, 15, 35, 75]);

            limit.finish(at(100));
            assert!(limit.try_start(at(100)));
            assert_eq!(limit.try_start(at(100)), capacity > 1);
        }
    }
}
