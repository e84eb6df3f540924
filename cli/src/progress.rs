//! Shows progress on stderr.
//!
//! A terminal gets a progress bar. Otherwise, a line is printed every 10 seconds during a long
//! stage. With `--wide`, every stage ends with a summary line. With `--quiet`, nothing is shown.

use std::io::IsTerminal as _;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use etcdr_schemas::{NoProgress, Progress};
use indicatif::{HumanBytes, ProgressBar, ProgressStyle};

use crate::{details, output};

/// Returns a progress bar if stderr is a terminal, a line-based display otherwise, or no display if
/// `quiet` is set.
pub(crate) fn for_stderr(quiet: bool) -> Arc<dyn Progress> {
    if quiet {
        Arc::new(NoProgress)
    } else if std::io::stderr().is_terminal() {
        Arc::new(BarProgress::default())
    } else {
        Arc::new(LineProgress::default())
    }
}

/// A progress bar for terminals, which shows the transfer rate and the remaining time.
#[derive(Default)]
struct BarProgress {
    current_bar: Mutex<Option<ProgressBar>>,
}

// Each template fits in 80 columns. The bar fills the remaining width.
const BAR_TEMPLATE: &str = "{msg:<10} {wide_bar} {bytes:>10} of {total_bytes:<10} \
                          {binary_bytes_per_sec:>12} {eta:>3} left";
const SPINNER_TEMPLATE: &str =
    "{msg:<26} {spinner} {bytes:>10} {binary_bytes_per_sec:>12}  {elapsed}";
const FINISHED_TEMPLATE: &str = "{msg:<26} {total_bytes:>10} in {elapsed} ({binary_bytes_per_sec})";

impl Progress for BarProgress {
    fn begin(&self, stage: &'static str, total: Option<u64>) {
        let bar = total.map_or_else(ProgressBar::new_spinner, ProgressBar::new);
        let template = if total.is_some() { BAR_TEMPLATE } else { SPINNER_TEMPLATE };
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_message(stage);
        *self.current_bar.lock().unwrap_or_else(PoisonError::into_inner) = Some(bar);
    }

    fn advance(&self, bytes: u64) {
        if let Some(bar) = &*self.current_bar.lock().unwrap_or_else(PoisonError::into_inner) {
            bar.inc(bytes);
        }
    }

    fn end(&self) {
        if let Some(bar) = self.current_bar.lock().unwrap_or_else(PoisonError::into_inner).take() {
            if !details::are_enabled() {
                return bar.finish_and_clear();
            }

            bar.set_length(bar.position());
            if let Ok(style) = ProgressStyle::with_template(FINISHED_TEMPLATE) {
                bar.set_style(style);
            }
            bar.finish();
        }
    }
}

/// The time between two progress lines of the same stage.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(10);

/// A progress display that prints periodic lines during a long stage, and a summary when the stage
/// ends.
#[derive(Default)]
struct LineProgress {
    current_stage: Mutex<Option<StageProgress>>,
}

/// The progress of the current stage.
struct StageProgress {
    name: &'static str,
    processed_bytes: u64,
    /// The expected number of bytes, or `None` if it is unknown.
    total_bytes: Option<u64>,
    started_at: Instant,
    /// The elapsed time at which the last line was printed.
    elapsed_at_last_line: Duration,
}

impl StageProgress {
    /// Adds `bytes` to the count, and returns a progress line if one is due. `elapsed` is the time
    /// since the stage started.
    fn advance(&mut self, bytes: u64, elapsed: Duration) -> Option<String> {
        self.processed_bytes = self.processed_bytes.saturating_add(bytes);
        if elapsed.saturating_sub(self.elapsed_at_last_line) < PROGRESS_LINE_INTERVAL {
            return None;
        }

        self.elapsed_at_last_line = elapsed;
        let of_total =
            self.total_bytes.map(|total| format!(" of {}", HumanBytes(total))).unwrap_or_default();
        let so_far = HumanBytes(self.processed_bytes);
        let seconds = elapsed.as_secs();
        Some(format!("{}: {so_far}{of_total} after {seconds} s", self.name))
    }
}

impl Progress for LineProgress {
    fn begin(&self, name: &'static str, total: Option<u64>) {
        let stage = StageProgress {
            name,
            processed_bytes: 0,
            total_bytes: total,
            started_at: Instant::now(),
            elapsed_at_last_line: Duration::ZERO,
        };
        *self.current_stage.lock().unwrap_or_else(PoisonError::into_inner) = Some(stage);
    }

    fn advance(&self, bytes: u64) {
        let mut current = self.current_stage.lock().unwrap_or_else(PoisonError::into_inner);
        let line =
            current.as_mut().and_then(|stage| stage.advance(bytes, stage.started_at.elapsed()));
        line.iter().for_each(output::print_stderr);
    }

    fn end(&self) {
        let stage = self.current_stage.lock().unwrap_or_else(PoisonError::into_inner).take();
        let is_shown = |stage: &StageProgress| {
            details::are_enabled() || stage.started_at.elapsed() >= PROGRESS_LINE_INTERVAL
        };
        if let Some(stage) = stage.filter(is_shown) {
            let seconds = stage.started_at.elapsed().as_secs_f64();
            output::print_stderr(format!(
                "{}: {} in {seconds:.1} s",
                stage.name,
                HumanBytes(stage.processed_bytes)
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_stage_prints_progress_every_ten_seconds() {
        let mut stage = StageProgress {
            name: "saving",
            processed_bytes: 0,
            total_bytes: Some(4 << 30),
            started_at: Instant::now(),
            elapsed_at_last_line: Duration::ZERO,
        };
        let lines =
            (1..=25).filter_map(|second| stage.advance(100 << 20, Duration::from_secs(second)));
        assert_eq!(
            lines.collect::<Vec<_>>(),
            [
                "saving: 1000.00 MiB of 4.00 GiB after 10 s",
                "saving: 1.95 GiB of 4.00 GiB after 20 s"
            ]
        );
    }
}
