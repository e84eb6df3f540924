//! Keeps one step of overlapping jobs in order, such as the write that commits each job.

use tokio::sync::oneshot;

use crate::error::{Error, Result};

/// A job's place in an order. If it is dropped before it has been passed on, no later job gets its
/// turn. The default value waits for no job, and no job waits for it.
#[derive(Debug, Default)]
pub struct Turn {
    previous: Option<oneshot::Receiver<()>>,
    next: Option<oneshot::Sender<()>>,
    is_canceled: bool,
}

impl Turn {
    /// Returns an endless series of turns, each of which follows the one before it.
    pub fn series() -> impl Iterator<Item = Self> + Send {
        let mut last = None;
        std::iter::repeat_with(move || {
            let (next, receiver) = oneshot::channel();
            Self { previous: last.replace(receiver), next: Some(next), is_canceled: false }
        })
    }

    /// Waits until all earlier turns have been passed on.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if one of them was dropped instead.
    pub async fn wait(&mut self) -> Result<()> {
        if let Some(previous) = &mut self.previous {
            self.is_canceled = previous.await.is_err();
            self.previous = None;
        }
        if self.is_canceled { Err(Error::Stopped) } else { Ok(()) }
    }

    /// Waits for this turn, and passes it on to the next job. Further calls do nothing.
    ///
    /// # Errors
    /// Returns the error of [`Self::wait`].
    pub async fn pass(&mut self) -> Result<()> {
        self.wait().await?;
        if let Some(next) = self.next.take() {
            // There may be no next job.
            let _ = next.send(());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn turns_come_in_order_and_end_with_a_dropped_one() {
        let start = Instant::now();
        let jobs = [3, 1, 4, 9, 0, 0].into_iter().zip(Turn::series());
        let jobs = jobs.map(|(seconds, mut turn)| async move {
            sleep(Duration::from_secs(seconds)).await;
            if seconds == 9 {
                return None;
            }
            drop(turn.wait().await);
            turn.pass().await.ok()?;
            Some(start.elapsed().as_secs())
        });

        assert_eq!(join_all(jobs).await, [Some(3), Some(3), Some(4), None, None, None]);
    }
}
