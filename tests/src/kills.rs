//! Kills commands at random points of their work.

use std::time::{Duration, Instant};

use crate::process::BackgroundProcess;
use crate::workload::Rng;

/// Sends SIGKILL to repeated runs of one command, each after a random delay.
///
/// The run time of a command depends on the load of the host. A kill that comes too late is
/// therefore not counted, and makes the later delays shorter.
#[derive(Debug)]
pub struct RandomKiller {
    rng: Rng,
    max_delay: Duration,
    kills: usize,
}

impl RandomKiller {
    /// Creates a killer that spreads its delays over the time that `complete_run` takes.
    pub fn timed(seed: u64, complete_run: impl FnOnce()) -> Self {
        let start = Instant::now();
        complete_run();
        Self { rng: Rng(seed), max_delay: start.elapsed(), kills: 0 }
    }

    /// Kills `process` after a random delay.
    pub fn kill(&mut self, process: &mut BackgroundProcess) {
        let delay = self.max_delay.mul_f64(self.rng.below(1000) as f64 / 1000.0);
        std::thread::sleep(delay);

        if process.is_running() {
            self.kills += 1;
        } else {
            self.max_delay = delay;
        }
        process.kill();
    }

    /// Returns the number of processes that were still running when they were killed.
    #[must_use]
    pub const fn kills(&self) -> usize {
        self.kills
    }
}
