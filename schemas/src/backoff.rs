//! Exponential backoff between retries.
//!
//! Each delay is random, so that clients that failed at the same time do not retry at the same
//! time.

use std::time::Duration;

/// A retry delay policy: capped exponential backoff with full jitter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The maximum delay before the first retry.
    pub first: Duration,
    /// The maximum delay before any retry.
    pub most: Duration,
}

impl Backoff {
    /// Returns the delay before the next attempt, given the number of `failures` so far (1 after
    /// the first attempt).
    ///
    /// `random` is an arbitrary number. The delay is `random / u32::MAX` times the current limit.
    #[must_use]
    pub fn pause(&self, failures: u32, random: u32) -> Duration {
        let doublings = failures.saturating_sub(1).min(16);
        let limit = self.first.saturating_mul(1 << doublings).min(self.most);

        limit.mul_f64(f64::from(random) / f64::from(u32::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_is_a_random_fraction_of_a_capped_doubling_limit() {
        let second = Duration::from_secs(1);
        let backoff = Backoff { first: second, most: 5 * second };
        let cases = [
            (u32::MAX, [1.0, 1.0, 2.0, 4.0, 5.0, 5.0]),
            (u32::MAX / 2, [0.5, 0.5, 1.0, 2.0, 2.5, 2.5]),
            (0, [0.0; 6]),
        ];

        for (random, expected) in cases {
            for (failures, expected) in [0, 1, 2, 3, 4, u32::MAX].into_iter().zip(expected) {
                let delay = backoff.pause(failures, random).as_secs_f64();
                assert!(
                    (delay - expected).abs() < 1e-6,
                    "{failures} {random}: {delay}, not {expected}"
                );
            }
        }

        let no_delay = Backoff { first: Duration::ZERO, most: second };
        assert_eq!(no_delay.pause(3, u32::MAX), Duration::ZERO);
    }
}
