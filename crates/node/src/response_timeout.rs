//! A timeout for responses, which a stall of this host does not use up.
//!
//! If a virtual machine is suspended for longer than a short timeout, the timer fires as soon as it
//! resumes, before the response can be read. A healthy member would then count as unreachable.

use std::time::Duration;

use tokio::time::error::Elapsed;
use tokio::time::timeout;

/// The number of consecutive timers that make up a timeout. A stall ends only one of them.
const TIMERS: u32 = 4;

/// Like [`timeout`], but a stall of any length uses at most a quarter of `limit`.
///
/// Never use it for a limit that others rely on, such as that of a lock or a grace period.
pub fn response_timeout<F: Future>(
    limit: Duration,
    response: F,
) -> impl Future<Output = Result<F::Output, Elapsed>> {
    // Pinned in place, the request would occupy the returned future twice.
    let mut response = Box::pin(response);
    async move {
        for _ in 1..TIMERS {
            if let Ok(output) = timeout(limit / TIMERS, &mut response).await {
                return Ok(output);
            }
        }
        timeout(limit / TIMERS, response).await
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::{Instant, advance, sleep};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(2);

    #[tokio::test(start_paused = true)]
    async fn silence_ends_at_the_limit() {
        let started = Instant::now();
        assert!(response_timeout(LIMIT, pending::<()>()).await.is_err());
        assert_eq!(started.elapsed(), LIMIT);
    }

    #[tokio::test(start_paused = true)]
    async fn stall_leaves_most_of_the_limit() {
        for (stall, delay, is_received) in [(3, 1, true), (3600, 1, true), (3, 2, false)] {
            let response = async {
                advance(Duration::from_secs(stall)).await;
                sleep(Duration::from_secs(delay)).await;
            };
            let result = response_timeout(LIMIT, response).await;
            assert_eq!(result.is_ok(), is_received, "{delay} s after a stall of {stall} s");
        }
    }
}
