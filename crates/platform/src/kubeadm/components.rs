//! Restarts the Kubernetes components whose caches predate a restore, and waits for their new
//! processes.

use std::time::Duration;

use etcdr_node::ProcessFilter;
use etcdr_setup::support::wait::{EventCallback, PollTimer};

use super::pods::StaticPods;
use crate::Error;

/// The maximum time to wait for the restarts. It allows a new kubelet to start a container after
/// two back-offs.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// The names of the components, grouped by whether their restart was confirmed.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct ComponentRestarts {
    /// The components that run only new processes.
    pub(crate) restarted: Vec<String>,
    /// The components that still run an old process, or no process at all.
    pub(crate) pending: Vec<String>,
}

/// Restarts the controller manager, the scheduler and the kubelet of a control-plane host.
pub(crate) async fn restart_controllers_and_kubelet(
    pods: &StaticPods,
    on_event: EventCallback<'_>,
) -> Result<ComponentRestarts, Error> {
    let mut programs = pods.controller_process_filters()?;
    if programs.is_empty() {
        return Ok(ComponentRestarts::default());
    }

    programs.push(ProcessFilter::in_host_network("kubelet"));
    let old_pids: Vec<_> = programs.iter().map(ProcessFilter::pids).collect();

    pods.restart_controllers()?;
    pods.restart_kubelet().await;

    let mut wait = PollTimer::start(on_event);
    loop {
        let mut restarts = ComponentRestarts::default();
        for (filter, previous_pids) in programs.iter().zip(&old_pids) {
            restarts.add(&filter.program, previous_pids, &filter.pids());
        }

        if restarts.pending.is_empty() {
            return Ok(restarts);
        }

        let waiting_for = format!("{} to restart", restarts.pending.join(", "));
        if !wait.sleep_before_retry(RESTART_TIMEOUT, &waiting_for).await {
            return Ok(restarts);
        }
    }
}

impl ComponentRestarts {
    /// Records a component as restarted if it is running and none of its old processes remain, and
    /// as pending otherwise.
    fn add(&mut self, program: &str, old_pids: &[i32], pids: &[i32]) {
        let has_restarted = !pids.is_empty() && pids.iter().all(|pid| !old_pids.contains(pid));
        if has_restarted {
            self.restarted.push(program.to_owned());
        } else {
            self.pending.push(program.to_owned());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_is_confirmed_when_only_new_processes_run() {
        let cases: [(&[i32], &[i32], bool); 6] = [
            (&[1], &[2], true),
            (&[], &[2], true),
            (&[1], &[1], false),
            (&[1], &[1, 2], false),
            (&[1], &[], false),
            (&[], &[], false),
        ];
        for (old_pids, pids, expected) in cases {
            let mut restarts = ComponentRestarts::default();
            restarts.add("kubelet", old_pids, pids);
            let outcome = (restarts.restarted.len(), restarts.pending.len());
            assert_eq!(outcome, if expected { (1, 0) } else { (0, 1) }, "{old_pids:?} {pids:?}");
        }
    }
}
