//! Records the completed steps of a recovery and their durations.

use std::sync::{Mutex, PoisonError};

use etcdr_schemas::report::RecoverStep;
use etcdr_setup::support::wait::{Event, EventCallback};
use tokio::time::Instant;

/// A list of completed steps that also reports each step to the caller as soon as it finishes.
pub struct StepRecorder<'a> {
    on_event: EventCallback<'a>,
    /// The time at which the current step started, and the steps completed so far.
    state: Mutex<(Instant, Vec<RecoverStep>)>,
}

impl<'a> StepRecorder<'a> {
    /// Creates an empty list, and starts timing the first step.
    pub fn start(on_event: EventCallback<'a>) -> Self {
        Self { on_event, state: Mutex::new((Instant::now(), Vec::new())) }
    }

    /// Records and reports the step that has just finished, and starts timing the next one.
    pub fn record(&self, description: impl Into<String>) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let (step_started, steps) = &mut *state;
        let milliseconds = u64::try_from(step_started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let step = RecoverStep { what: description.into(), milliseconds };

        (self.on_event)(Event::Step(&step));
        steps.push(step);
        *step_started = Instant::now();
    }

    /// Returns the completed steps in order.
    pub fn finish(self) -> Vec<RecoverStep> {
        self.state.into_inner().unwrap_or_else(PoisonError::into_inner).1
    }
}
