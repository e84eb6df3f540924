//! Provides the signal that asks running operations to stop early.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use etcdr_schemas::diagnose::wrap_in_io_error;
use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Progress};
use tokio::sync::watch;

/// A shared cancellation flag. A signal handler raises it, and blocking work checks it between
/// chunks.
#[derive(Debug, Clone, Default)]
pub struct StopFlag(Arc<StopFlagState>);

/// The state shared by all clones of a [`StopFlag`].
#[derive(Debug, Default)]
struct StopFlagState {
    is_stop_requested: AtomicBool,
    /// The time that the command gets to shut down gracefully, in milliseconds. If 0, the command
    /// is dropped immediately.
    grace_period_millis: AtomicU64,
    /// A channel whose value becomes `true` when the flag is raised.
    stop_sender: watch::Sender<bool>,
    /// The number of SIGHUP signals received. SIGHUP does not stop a command that subscribes to
    /// this channel.
    sighup_count: watch::Sender<u64>,
}

impl StopFlag {
    /// Raises the flag, which asks all work to stop.
    pub fn raise(&self) {
        self.0.is_stop_requested.store(true, Ordering::Relaxed);
        self.0.stop_sender.send_replace(true);
    }

    /// Returns `true` if the flag has been raised.
    #[must_use]
    pub fn is_raised(&self) -> bool {
        self.0.is_stop_requested.load(Ordering::Relaxed)
    }

    /// Waits until the flag is raised. This future yields once first, so that work polled alongside
    /// it can call [`Self::request_grace_period`] when it starts.
    pub async fn raised(&self) {
        tokio::task::yield_now().await;
        // This cannot fail, because the sender lives as long as the flag.
        let _ = self.0.stop_sender.subscribe().wait_for(|is_raised| *is_raised).await;
    }

    /// Requests a grace period in which the command can finish and return a result after the flag
    /// is raised, instead of being dropped. The returned receiver becomes `true` when the command
    /// should stop.
    #[must_use]
    pub fn request_grace_period(&self, grace: Duration) -> watch::Receiver<bool> {
        let millis = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        // Keep the longest period, because a command whose parts stop in sequence requests enough
        // time for all of them.
        self.0.grace_period_millis.fetch_max(millis, Ordering::Relaxed);
        self.0.stop_sender.subscribe()
    }

    /// Returns the longest requested grace period, or `None` if none was requested.
    #[must_use]
    pub fn grace(&self) -> Option<Duration> {
        let millis = self.0.grace_period_millis.load(Ordering::Relaxed);
        (millis > 0).then(|| Duration::from_millis(millis))
    }

    /// Subscribes to SIGHUP. While the receiver exists, SIGHUP does not stop the command.
    #[must_use]
    pub fn hangups(&self) -> watch::Receiver<u64> {
        self.0.sighup_count.subscribe()
    }

    /// Delivers a SIGHUP to the subscribers. Returns `false` if there are none, in which case the
    /// caller should stop the command.
    #[must_use]
    pub fn hang_up(&self) -> bool {
        self.0.sighup_count.send_modify(|count| *count += 1);
        self.0.sighup_count.receiver_count() > 0
    }

    /// Wraps an iterator so that it yields an [`Interrupted`] error once the flag is raised, which
    /// lets the consumer clean up.
    pub fn guard<I, T>(&self, items: I) -> impl Iterator<Item = io::Result<T>> + use<I, T>
    where
        I: Iterator<Item = io::Result<T>>,
    {
        let flag = self.clone();
        items.map(
            move |item| if flag.is_raised() { Err(wrap_in_io_error(Interrupted)) } else { item },
        )
    }
}

/// A [`Progress`] wrapper that interrupts the work when the stop flag is raised.
pub struct StoppableProgress {
    /// The reporter that receives the progress.
    pub progress: Arc<dyn Progress>,
    /// The flag that interrupts the work.
    pub stop: StopFlag,
}

impl Progress for StoppableProgress {
    fn begin(&self, stage: &'static str, total: Option<u64>) {
        self.progress.begin(stage, total);
    }

    fn advance(&self, bytes: u64) {
        self.progress.advance(bytes);
    }

    fn end(&self) {
        self.progress.end();
    }

    fn go_on(&self) -> io::Result<()> {
        if self.stop.is_raised() { Err(wrap_in_io_error(Interrupted)) } else { Ok(()) }
    }
}

/// The error returned when work is stopped before it completes.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("interrupted")]
pub struct Interrupted;

impl Diagnose for Interrupted {
    fn diagnosis(&self) -> Diagnosis {
        Diagnosis::permanent(
            ExitCode::Interrupted,
            "Completed steps remain in effect. A partially uploaded snapshot is never listed, \
             and partially restored data is never moved into place.",
            "Run the same command again.",
        )
    }
}

/// A guard that stops the work on a blocking thread when the future that awaits it is dropped.
#[derive(Default)]
pub struct StopOnDrop(pub StopFlag);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.raise();
    }
}
