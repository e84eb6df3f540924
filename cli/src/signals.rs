//! Handles SIGINT, SIGTERM and SIGHUP on a dedicated thread, so that a command exits within a
//! second regardless of what it is doing.
//!
//! A signal that was ignored at the start, as under `nohup`, gets no handler. Child processes then
//! ignore it too.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

use etcdr_setup::support::stop::StopFlag;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::timeout;

/// The time from a signal until the process exits, for aborting uploads and removing partial
/// output. The next restore or prune removes anything that remains.
const EXIT_TIMEOUT_AFTER_SIGNAL: Duration = Duration::from_millis(900);

/// The grace period that a command may request to save its results. It is part of
/// [`EXIT_TIMEOUT_AFTER_SIGNAL`].
pub(crate) const SAVE_RESULTS_GRACE_PERIOD: Duration = Duration::from_millis(700);

/// The time that a newly started command has to register its SIGHUP listener.
const HANGUP_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Installed signal handlers. Signals are queued instead of terminating the process, until
/// [`spawn_listener`] starts to process them.
pub(crate) struct SignalHandlers {
    runtime: Runtime,
    signals: SignalStreams,
}

/// The handlers that were installed before the command line was parsed.
static EARLY_HANDLERS: Mutex<Option<SignalHandlers>> = Mutex::new(None);

/// Installs the signal handlers early. If this fails, [`spawn_listener`] tries again and returns
/// the error.
pub(crate) fn install_handlers() {
    *EARLY_HANDLERS.lock().unwrap_or_else(PoisonError::into_inner) = SignalHandlers::new().ok();
}

/// Starts the thread that raises `stop` when a signal arrives.
///
/// The thread calls `exit_process` after [`EXIT_TIMEOUT_AFTER_SIGNAL`] or on a second signal. An
/// agent shuts down on its own, and gets its configured grace period instead. A daemon reloads on
/// SIGHUP even if that signal was ignored.
pub(crate) fn spawn_listener(
    stop: StopFlag,
    is_daemon: bool,
    exit_process: impl FnOnce() + Send + 'static,
) -> io::Result<()> {
    let handlers = EARLY_HANDLERS.lock().unwrap_or_else(PoisonError::into_inner).take();
    let SignalHandlers { runtime, mut signals } = handlers.map_or_else(SignalHandlers::new, Ok)?;
    if is_daemon && signals.hangup.is_none() {
        let _runtime_guard = runtime.enter();
        signals.hangup = Some(signal(SignalKind::hangup())?);
    }

    let listen = move || {
        runtime.block_on(async {
            signals.wait_for_stop(&stop).await;
            stop.raise();

            let raised_at = Instant::now();
            // The timeout is recomputed, because a command that has just started may request its
            // grace period after the signal arrives.
            let exit_timeout = || {
                stop.grace().map_or(EXIT_TIMEOUT_AFTER_SIGNAL, |grace| {
                    grace + (EXIT_TIMEOUT_AFTER_SIGNAL - SAVE_RESULTS_GRACE_PERIOD)
                })
            };
            while let Some(remaining) = exit_timeout().checked_sub(raised_at.elapsed())
                && timeout(remaining.min(EXIT_TIMEOUT_AFTER_SIGNAL), signals.wait_for_stop(&stop))
                    .await
                    .is_err()
            {}
        });
        exit_process();
    };

    thread::Builder::new().name("signals".to_owned()).spawn(listen).map(drop)
}

impl SignalHandlers {
    fn new() -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let runtime_guard = runtime.enter();
        let ignored = ignored_signals().unwrap_or(0);
        let catch = |kind: SignalKind| {
            let is_ignored = ignored & (1 << (kind.as_raw_value() - 1)) != 0;
            (!is_ignored).then(|| signal(kind)).transpose()
        };
        let signals = SignalStreams {
            interrupt: catch(SignalKind::interrupt())?,
            terminate: catch(SignalKind::terminate())?,
            hangup: catch(SignalKind::hangup())?,
        };
        drop(runtime_guard);
        Ok(Self { runtime, signals })
    }
}

/// Returns the mask of the signals that this process ignores, or `None` without `/proc`.
fn ignored_signals() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

/// Waits for a signal, or forever if it is ignored.
async fn receive(signal: Option<&mut Signal>) {
    match signal {
        Some(signal) => _ = signal.recv().await,
        None => std::future::pending().await,
    }
}

/// The streams of the signals that etcdr handles.
struct SignalStreams {
    interrupt: Option<Signal>,
    terminate: Option<Signal>,
    hangup: Option<Signal>,
}

impl SignalStreams {
    /// Waits for the next signal that stops the command. SIGHUP does so only if the command does
    /// not handle it.
    async fn wait_for_stop(&mut self, stop: &StopFlag) {
        loop {
            tokio::select! {
                () = receive(self.interrupt.as_mut()) => return,
                () = receive(self.terminate.as_mut()) => return,
                () = receive(self.hangup.as_mut()) => if !stop.hang_up() {
                    // A command that has just started may not have registered its listener yet.
                    tokio::time::sleep(HANGUP_RETRY_DELAY).await;
                    if !stop.hang_up() {
                        return;
                    }
                },
            }
        }
    }
}
