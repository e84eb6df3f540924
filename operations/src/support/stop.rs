//! How running work is asked to stop early.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use etcdr_schemas::diagnose::carry;
use etcdr_schemas::{Diagnose, Diagnosis, ExitCode, Progress};
use tokio::sync::watch;

/// Raised by a signal, and checked by blocking work between two chunks.
#[derive(Debug, Clone, Default)]
pub struct StopFlag(Arc<Stopping>);

#[derive(Debug, Default)]
struct Stopping {
    raised: AtomicBool,
    /// Milliseconds that the command gets to end by itself; 0: it is dropped at once.
    winds_up: AtomicU64,
    /// Becomes `true` when the work is to end.
    ends: watch::Sender<bool>,
    /// SIGHUP was seen so often; a command that listens is not stopped by it.
    hangups: watch::Sender<u64>,
}

impl StopFlag {
    /// From now on the work is to end.
    pub fn raise(&self) {
        self.0.raised.store(true, Ordering::Relaxed);
        self.0.ends.send_replace(true);
    }

    /// Whether the work is to end.
    #[must_use]
    pub fn is_raised(&self) -> bool {
        self.0.raised.load(Ordering::Relaxed)
    }

    /// Waits until the work is to end. Work that is polled beside this is polled first: it says at
    /// its beginning how it winds up.
    pub async fn raised(&self) {
        tokio::task::yield_now().await;
        // The sender lives as long as the flag.
        let _ = self.0.ends.subscribe().wait_for(|ends| *ends).await;
    }

    /// Announces that the command ends by itself within `grace` of the signal and has a result
    /// then: it is not dropped at once. The receiver becomes `true` when it should end.
    #[must_use]
    pub fn wind_up(&self, grace: Duration) -> watch::Receiver<bool> {
        let millis = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        // Of several parts that end one after the other, the whole asks for the most.
        self.0.winds_up.fetch_max(millis, Ordering::Relaxed);
        self.0.ends.subscribe()
    }

    /// The time that the command wants to end by itself.
    #[must_use]
    pub fn grace(&self) -> Option<Duration> {
        let millis = self.0.winds_up.load(Ordering::Relaxed);
        (millis > 0).then(|| Duration::from_millis(millis))
    }

    /// From now on SIGHUP is for the command.
    #[must_use]
    pub fn hangups(&self) -> watch::Receiver<u64> {
        self.0.hangups.subscribe()
    }

    /// SIGHUP: `false` when nobody listens and it ends the command.
    #[must_use]
    pub fn hang_up(&self) -> bool {
        self.0.hangups.send_modify(|count| *count += 1);
        self.0.hangups.receiver_count() > 0
    }

    /// Passes items on until the flag is raised; then one error, so that the consumer cleans up.
    pub fn guard<I, T>(&self, items: I) -> impl Iterator<Item = io::Result<T>> + use<I, T>
    where
        I: Iterator<Item = io::Result<T>>,
    {
        let flag = self.clone();
        items.map(move |item| if flag.is_raised() { Err(carry(Interrupted)) } else { item })
    }
}

/// Progress of work that ends when the flag is raised.
pub(crate) struct Stoppable {
    pub(crate) progress: Arc<dyn Progress>,
    pub(crate) stop: StopFlag,
}

impl Progress for Stoppable {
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
        if self.stop.is_raised() { Err(carry(Interrupted)) } else { Ok(()) }
    }
}

/// The work was stopped before it was done.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("interrupted")]
pub struct Interrupted;

impl Diagnose for Interrupted {
    fn diagnosis(&self) -> Diagnosis {
        Diagnosis::permanent(
            ExitCode::Interrupted,
            "No partial result is in use. A snapshot is listed only once its manifest is written, \
             and restored data is moved into place only once it is complete.",
            "Run the same command again.",
        )
    }
}
