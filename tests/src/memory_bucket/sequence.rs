//! Measures how far a client overlaps its requests.

use std::time::Instant;

use super::{Contents, LoggedRequest};

/// Returns the length of the longest series of requests of which no two overlap.
#[must_use]
pub fn requests_in_sequence(log: &[LoggedRequest]) -> usize {
    let mut spans: Vec<_> = log.iter().map(|request| (request.at, request.arrived_at)).collect();
    spans.sort_unstable();

    let mut count = 0;
    let mut last_end = None;
    for (end, start) in spans {
        if Some(start) >= last_end {
            count += 1;
            last_end = Some(end);
        }
    }
    count
}

/// Returns the highest number of requests that waited for their responses at the same time.
#[must_use]
pub fn most_at_once(log: &[LoggedRequest]) -> usize {
    let waiting_at = |time| log.iter().filter(|it| (it.arrived_at..it.at).contains(&time)).count();
    log.iter().map(|request| waiting_at(request.arrived_at)).max().unwrap_or_default()
}

/// The state of [`Contents::round_pause`].
#[derive(Debug, Default)]
pub(super) struct Rounds {
    current: u64,
    last_arrival: Option<Instant>,
}

impl Rounds {
    /// Records the arrival of a request, and returns its round.
    pub(super) fn join(&mut self) -> u64 {
        self.last_arrival = Some(Instant::now());
        self.current
    }
}

impl Contents {
    /// Returns `true` while the requests of `round` must wait.
    pub(super) fn is_round_open(&mut self, round: u64) -> bool {
        let Some(pause) = self.round_pause else { return false };
        let Rounds { current, last_arrival } = &mut self.rounds;
        if *current == round && last_arrival.is_some_and(|time| time.elapsed() >= pause) {
            *current += 1;
        }
        *current == round
    }
}
