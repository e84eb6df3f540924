//! Tells an etcd or an API server that is starting from one that is broken, by waiting briefly.

use std::time::Duration;

use etcdr_node::ProcessFilter;
use etcdr_setup::support::wait::{EventCallback, PollTimer};

/// The age up to which a process that is not ready may just be starting.
const MAX_STARTING_AGE: Duration = Duration::from_secs(120);
/// The maximum time that a diagnosis waits for a process that is starting.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// The ID and the age of a process.
type Process = (i32, Duration);

/// Returns `true` if a program that is not ready may still become ready without help. `earlier` is
/// its process at the previous check.
fn may_be_starting(
    earlier: Option<Process>,
    current: Option<Process>,
    kubelet: Option<Process>,
) -> bool {
    if let Some((earlier_pid, _)) = earlier {
        let is_still_running = current.is_some_and(|(pid, _)| pid == earlier_pid);
        if !is_still_running {
            return false;
        }
    }

    let Some((_, age)) = current.or(kubelet) else { return false };
    age < MAX_STARTING_AGE
}

/// Waits while a program is starting. Returns `None` if it was not starting in the first place, and
/// otherwise whether it still is.
pub async fn wait_while_starting<F: Future<Output = bool>>(
    on_event: EventCallback<'_>,
    program: &str,
    process: &ProcessFilter,
    is_ready: impl Fn() -> F,
) -> Option<bool> {
    let kubelet = ProcessFilter::in_host_network("kubelet").youngest();
    let mut current = process.youngest();
    if !may_be_starting(None, current, kubelet) {
        return None;
    }

    let mut wait = PollTimer::start(on_event);
    while wait.sleep_before_retry(STARTUP_TIMEOUT, &format!("{program} to start")).await {
        let earlier = current;
        current = process.youngest();
        if !may_be_starting(earlier, current, kubelet) || is_ready().await {
            return Some(false);
        }
    }
    Some(current.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_young_process_that_keeps_running_is_starting() {
        let young = Some((7, Duration::from_secs(5)));
        let restarted = Some((8, Duration::from_secs(1)));
        let old = Some((7, Duration::from_secs(600)));
        let cases = [
            (None, None, young, true),
            (None, young, old, true),
            (young, young, None, true),
            (None, None, old, false),
            (None, None, None, false),
            (None, old, young, false),
            (young, None, young, false),
            (young, restarted, young, false),
        ];
        for (index, (earlier, current, kubelet, expected)) in cases.into_iter().enumerate() {
            assert_eq!(may_be_starting(earlier, current, kubelet), expected, "row {index}");
        }
    }
}
