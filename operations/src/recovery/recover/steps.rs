//! Records the completed steps of a run.

use std::sync::{Mutex, PoisonError};

use etcdr_schemas::report::RecoverStep;
use tokio::time::Instant;

use super::context::Event;
use super::wait::OnEvent;

/// The completed steps, each reported as it ends.
pub(super) struct Steps<'a> {
    on_event: OnEvent<'a>,
    state: Mutex<(Instant, Vec<RecoverStep>)>,
}

impl<'a> Steps<'a> {
    pub(super) fn start(on_event: OnEvent<'a>) -> Self {
        Self { on_event, state: Mutex::new((Instant::now(), Vec::new())) }
    }

    pub(super) fn record(&self, what: impl Into<String>) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let (since, steps) = &mut *state;
        let milliseconds = u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let step = RecoverStep { what: what.into(), milliseconds };

        (self.on_event)(Event::Step(&step));
        steps.push(step);
        *since = Instant::now();
    }

    pub(super) fn finish(self) -> Vec<RecoverStep> {
        self.state.into_inner().unwrap_or_else(PoisonError::into_inner).1
    }
}
