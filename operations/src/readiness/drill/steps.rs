//! How long each step took. Time that is spent on proofs is no part of the way back.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use etcdr_schemas::Progress;
use etcdr_schemas::report::{DrillStage, DrillStep};
use tokio::time::Instant;

/// Measures the steps of one scenario: there is always one under way.
#[derive(Debug, Clone)]
pub(super) struct Steps(Arc<Mutex<Measured>>);

#[derive(Debug)]
struct Measured {
    spent: BTreeMap<DrillStage, Duration>,
    now: DrillStage,
    since: Instant,
}

impl Measured {
    fn begin() -> Self {
        Self { spent: BTreeMap::new(), now: DrillStage::List, since: Instant::now() }
    }
}

impl Steps {
    pub(super) fn begin() -> Self {
        Self(Arc::new(Mutex::new(Measured::begin())))
    }

    /// From now on this step is under way.
    pub(super) fn enter(&self, stage: DrillStage) {
        let mut measured = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (now, spent) = (measured.now, measured.since.elapsed());
        *measured.spent.entry(now).or_default() += spent;
        measured.since = Instant::now();
        measured.now = stage;
    }

    /// Forgets what was measured: the way back begins now.
    pub(super) fn restart(&self) {
        let mut measured = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *measured = Measured::begin();
    }

    /// All steps so far, in order.
    pub(super) fn report(&self) -> Vec<DrillStep> {
        let now = self.0.lock().unwrap_or_else(PoisonError::into_inner).now;
        self.enter(now);
        let measured = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let step = |(step, spent): (&DrillStage, &Duration)| DrillStep {
            step: *step,
            // Nobody wants to read microseconds.
            seconds: (spent.as_secs_f64() * 1000.0).round() / 1000.0,
        };
        measured.spent.iter().map(step).collect()
    }

    /// Shows the stages of a restore, and measures them.
    pub(super) fn of_restore(&self, shown: &Arc<dyn Progress>) -> Arc<dyn Progress> {
        Arc::new(RestoreStages { steps: self.clone(), shown: Arc::clone(shown) })
    }
}

/// Seconds of the way back, once the cluster was healthy.
pub(super) fn rto(steps: &[DrillStep]) -> Option<f64> {
    steps.iter().find(|step| step.step == DrillStage::Healthy)?;
    let back = steps.iter().filter(|step| step.step <= DrillStage::Healthy);
    let seconds: f64 = back.map(|step| step.seconds).sum();
    Some((seconds * 1000.0).round() / 1000.0)
}

struct RestoreStages {
    steps: Steps,
    shown: Arc<dyn Progress>,
}

impl Progress for RestoreStages {
    fn begin(&self, stage: &'static str, total: Option<u64>) {
        self.steps.enter(match stage {
            "write" => DrillStage::Fetch,
            "structure" | "check" => DrillStage::Prove,
            _ => DrillStage::Write,
        });
        self.shown.begin(stage, total);
    }

    fn advance(&self, bytes: u64) {
        self.shown.advance(bytes);
    }

    fn end(&self) {
        self.steps.enter(DrillStage::Write);
        self.shown.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn proofs_are_no_part_of_the_way_back() {
        let steps = Steps::begin();
        let pass = async |seconds| tokio::time::advance(Duration::from_secs(seconds)).await;
        pass(1).await;
        steps.enter(DrillStage::Checks);
        pass(50).await;
        steps.enter(DrillStage::Boot);
        pass(2).await;
        assert_eq!(rto(&steps.report()), None);
        steps.enter(DrillStage::Healthy);
        pass(4).await;
        steps.enter(DrillStage::Checks);
        pass(3).await;
        let report = steps.report();
        let seconds: Vec<_> = report.iter().map(|step| step.seconds).collect();
        assert_eq!((seconds, rto(&report)), (vec![1.0, 2.0, 4.0, 53.0], Some(7.0)));
    }
}
