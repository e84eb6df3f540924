//! Keeps an unresponsive local file from stopping a long-running process, and records the files
//! that are failing.
//!
//! A system call on a hung mount cannot be cancelled. After [`enable`], each access therefore runs
//! on its own thread, and the caller stops waiting after a few seconds. Until that thread ends,
//! further accesses to the same place fail at once, except those that its [`AccessLimit`] lets
//! through. Async callers, which have their own timeouts, use an [`AccessLimit`] directly.
//!
//! ```
//! use etcdr_file_watch::{Access, access};
//!
//! let is_directory = access(Access::Read, ".".as_ref(), |path| Ok(path.metadata()?.is_dir()))?;
//! assert!(is_directory);
//! # Ok::<(), std::io::Error>(())
//! ```

mod limit;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

pub use limit::AccessLimit;

/// The time for which a caller waits.
const ACCESS_TIMEOUT: Duration = Duration::from_secs(5);

/// The time after which an error is forgotten if the access is not repeated.
const ERROR_LIFETIME: Duration = Duration::from_secs(600);

/// The time after which a wait is handed to the [`LongWait`] function.
const SHORT_WAIT: Duration = Duration::from_millis(50);

/// A function that runs a long wait, after moving the other work of this thread elsewhere.
pub type LongWait = fn(&mut dyn FnMut());

static LONG_WAIT: OnceLock<LongWait> = OnceLock::new();
static PLACES: Mutex<BTreeMap<PathBuf, Place>> = Mutex::new(BTreeMap::new());

/// The kind of an access. Their errors are tracked separately, because a full disk is readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Reads a file or lists a directory.
    Read,
    /// Creates, changes or deletes a file.
    Write,
}

/// A file or directory whose last access failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The path or name of the place.
    pub place: PathBuf,
    /// The error.
    pub cause: String,
    /// The time since the first failed access.
    pub duration: Duration,
}

#[derive(Debug)]
struct Place {
    limit: AccessLimit,
    /// The start of an access that has timed out, if none has returned since.
    stalled_since: Option<Instant>,
    /// The times of the first and the last error, and the last error.
    errors: BTreeMap<Access, (Instant, Instant, String)>,
}

impl Default for Place {
    fn default() -> Self {
        // Callers block, so only accesses that have timed out can pile up.
        let limit = AccessLimit::new(usize::MAX, Instant::now());
        Self { limit, stalled_since: None, errors: BTreeMap::new() }
    }
}

/// Turns on the timeout for this process. A command does not, because it may read a key from a pipe
/// whose writer is prompting for a passphrase.
pub fn enable(long_wait: LongWait) {
    LONG_WAIT.get_or_init(|| long_wait);
}

/// Runs `operation`, which accesses the file or directory `place` and receives its path.
///
/// # Errors
/// Returns the error of `operation`, or [`ErrorKind::TimedOut`]. An operation that has timed out
/// may still take effect later.
pub fn access<T: Send + 'static>(
    kind: Access,
    place: &Path,
    operation: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let Some(long_wait) = LONG_WAIT.get() else { return operation(place) };

    let (sender, receiver) = sync_channel(1);
    let run = move |place: &Path| {
        let result = operation(place);
        record_result(kind, place, result.as_ref().err());
        drop(sender.send(result));
    };
    let started_at = start(place, Box::new(run))?;
    let mut received = receiver.recv_timeout(SHORT_WAIT);
    if matches!(received, Err(RecvTimeoutError::Timeout)) {
        long_wait(&mut || received = receiver.recv_timeout(ACCESS_TIMEOUT));
    }
    received.map_err(|error| match error {
        RecvTimeoutError::Timeout => {
            record_timeout(place, started_at);
            timeout_error()
        }
        RecvTimeoutError::Disconnected => io::Error::other("the access panicked"),
    })?
}

/// Reads the first `limit` bytes of a file through [`access`].
///
/// # Errors
/// Fails if the file cannot be read in time.
pub fn read(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    access(Access::Read, path, move |path| {
        let mut bytes = Vec::new();
        File::open(path)?.take(limit).read_to_end(&mut bytes)?;
        Ok(bytes)
    })
}

/// Runs `load`, which reads the system's CA certificates, through [`access`].
///
/// # Errors
/// Fails if `load` does not return in time.
pub fn read_system_cas<T: Send + 'static>(
    load: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    access(Access::Read, Path::new("the system's CA certificates"), move |_| Ok(load()))
}

/// Returns the places that are unresponsive, or whose last read or write failed.
#[must_use]
pub fn failures() -> Vec<Failure> {
    let mut places = places();
    places.retain(|_, place| {
        place.errors.retain(|_, (_, last, _)| last.elapsed() < ERROR_LIFETIME);
        !place.limit.is_idle() || !place.errors.is_empty()
    });

    let describe = |(path, place): (&PathBuf, &Place)| {
        let stall = place.stalled_since.map(|since| (since, timeout_error().to_string()));
        let error = place.errors.values().next().map(|(since, _, text)| (*since, text.clone()));
        let (since, cause) = stall.or(error)?;
        Some(Failure { place: path.clone(), cause, duration: since.elapsed() })
    };
    places.iter().filter_map(describe).collect()
}

/// Starts a thread for `run`, unless `place` is known to be unresponsive.
fn start(place: &Path, run: Box<dyn FnOnce(&Path) + Send>) -> io::Result<Instant> {
    let now = Instant::now();
    if !places().entry(place.to_owned()).or_default().limit.try_start(now) {
        return Err(timeout_error());
    }

    let owned_place = place.to_owned();
    let thread = std::thread::Builder::new().name("file".to_owned());
    thread.spawn(move || run(&owned_place)).map(|_| now).inspect_err(|_| {
        places().entry(place.to_owned()).or_default().limit.finish(now);
    })
}

/// Records that a caller has stopped waiting, unless its access has returned in the meantime.
fn record_timeout(path: &Path, started_at: Instant) {
    if let Some(place) = places().get_mut(path)
        && place.stalled_since.is_none()
        && !place.limit.is_idle()
    {
        place.limit.close(Instant::now());
        place.stalled_since = Some(started_at);
    }
}

/// Records that an access has returned. A missing file is for the caller to judge.
fn record_result(kind: Access, path: &Path, error: Option<&io::Error>) {
    let mut places = places();
    let place = places.entry(path.to_owned()).or_default();
    place.limit.finish(Instant::now());
    place.stalled_since = None;

    let previous = place.errors.remove(&kind);
    if let Some(error) = error.filter(|error| error.kind() != ErrorKind::NotFound) {
        let since = previous.map_or_else(Instant::now, |(since, ..)| since);
        place.errors.insert(kind, (since, Instant::now(), error.to_string()));
    } else if place.errors.is_empty() && place.limit.is_idle() {
        places.remove(path);
    }
}

fn places() -> MutexGuard<'static, BTreeMap<PathBuf, Place>> {
    PLACES.lock().unwrap_or_else(PoisonError::into_inner)
}

fn timeout_error() -> io::Error {
    io::Error::new(ErrorKind::TimedOut, "the file system is not responding")
}
