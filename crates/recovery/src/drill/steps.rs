//! Measures the duration of each drill stage. Time spent on the checks does not count toward the
//! recovery time.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use etcdr_schemas::Progress;
use etcdr_schemas::report::{DrillStage, DrillStep};
use tokio::time::Instant;

/// A shared timer for the stages of one scenario. Exactly one stage is active at any time.
#[derive(Debug, Clone)]
pub(super) struct StageTimer(Arc<Mutex<StageDurations>>);

#[derive(Debug)]
struct StageDurations {
    /// The time spent in each stage, up to the last stage change.
    time_by_stage: BTreeMap<DrillStage, Duration>,
    current_stage: DrillStage,
    entered_at: Instant,
}

impl StageDurations {
    fn new() -> Self {
        Self {
            time_by_stage: BTreeMap::new(),
            current_stage: DrillStage::List,
            entered_at: Instant::now(),
        }
    }
}

impl StageTimer {
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(StageDurations::new())))
    }

    /// Ends the current stage and starts `stage`.
    pub(super) fn enter_stage(&self, stage: DrillStage) {
        let mut durations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let previous = durations.current_stage;
        let elapsed = durations.entered_at.elapsed();
        *durations.time_by_stage.entry(previous).or_default() += elapsed;
        durations.entered_at = Instant::now();
        durations.current_stage = stage;
    }

    /// Discards all measurements, so that the recovery time starts now.
    pub(super) fn restart(&self) {
        let mut durations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *durations = StageDurations::new();
    }

    /// Returns the time spent in each stage so far, in stage order.
    pub(super) fn report(&self) -> Vec<DrillStep> {
        let current = self.0.lock().unwrap_or_else(PoisonError::into_inner).current_stage;
        self.enter_stage(current);

        let durations = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let step = |(step, spent): (&DrillStage, &Duration)| DrillStep {
            step: *step,
            // Round to milliseconds for readability.
            seconds: (spent.as_secs_f64() * 1000.0).round() / 1000.0,
        };
        durations.time_by_stage.iter().map(step).collect()
    }

    /// Wraps `inner` so that the progress of a restore also switches this timer's stage.
    pub(super) fn wrap_progress(&self, inner: &Arc<dyn Progress>) -> Arc<dyn Progress> {
        Arc::new(StageTimingProgress { timer: self.clone(), inner: Arc::clone(inner) })
    }
}

/// Returns the recovery time in seconds, or `None` if the scenario never reached the `Healthy`
/// stage.
pub(super) fn recovery_seconds(steps: &[DrillStep]) -> Option<f64> {
    steps.iter().find(|step| step.step == DrillStage::Healthy)?;
    let recovery_steps = steps.iter().filter(|step| step.step <= DrillStage::Healthy);
    let seconds: f64 = recovery_steps.map(|step| step.seconds).sum();
    Some((seconds * 1000.0).round() / 1000.0)
}

/// A progress reporter that maps the stages of a restore to drill stages and times them.
struct StageTimingProgress {
    timer: StageTimer,
    inner: Arc<dyn Progress>,
}

impl Progress for StageTimingProgress {
    fn begin(&self, stage: &'static str, total: Option<u64>) {
        self.timer.enter_stage(match stage {
            "write" => DrillStage::Fetch,
            "read" | "structure" | "check" => DrillStage::Prove,
            _ => DrillStage::Write,
        });
        self.inner.begin(stage, total);
    }

    fn advance(&self, bytes: u64) {
        self.inner.advance(bytes);
    }

    fn end(&self) {
        self.timer.enter_stage(DrillStage::Write);
        self.inner.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn recovery_time_excludes_checks() {
        let timer = StageTimer::new();
        let advance = async |seconds| tokio::time::advance(Duration::from_secs(seconds)).await;
        advance(1).await;
        timer.enter_stage(DrillStage::Checks);
        advance(50).await;
        timer.enter_stage(DrillStage::Boot);
        advance(2).await;
        assert_eq!(recovery_seconds(&timer.report()), None);
        timer.enter_stage(DrillStage::Healthy);
        advance(4).await;
        timer.enter_stage(DrillStage::Checks);
        advance(3).await;

        let report = timer.report();
        let seconds: Vec<_> = report.iter().map(|step| step.seconds).collect();
        assert_eq!((seconds, recovery_seconds(&report)), (vec![1.0, 2.0, 4.0, 53.0], Some(7.0)));
    }
}
