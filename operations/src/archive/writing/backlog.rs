//! Holds the changes of a watch that has ended until they are stored.
//!
//! etcd may have compacted them or may never return, and other agents may not have read them. So
//! every agent stores what it has read, regardless of its rank, before it watches again.

use std::fmt;

use super::archiver::Archiver;
use super::segment_writer::Writer;
use crate::Error;

/// Changes that were read from etcd and are neither in the repository nor in the spool. Pass the
/// same backlog to each [`Archiver::resume`], so that a new configuration does not discard them.
#[derive(Default)]
pub struct Backlog(Option<Writer>);

impl Backlog {
    /// Takes over the unwritten changes of a watch that has ended, with `error` unless it was
    /// stopped.
    pub(super) fn adopt(&mut self, writer: Writer, error: Option<&Error>) {
        if error.is_none_or(continues_history) {
            self.0 = Some(writer);
        }
    }

    /// Tries once to store the changes. Returns `false` if they must wait for the store.
    pub(super) async fn store(&mut self, with: &Archiver<'_>) -> bool {
        let Some(writer) = &mut self.0 else { return true };
        match writer.drain(with).await {
            Ok(()) if writer.unwritten().is_some() => return false,
            Ok(()) => {}
            Err(error) => log_loss(writer, &error),
        }
        self.0 = None;
        true
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        if let Some(writer) = &self.0 {
            log_loss(
                writer,
                &"the storage backend is unavailable, and the spool is full or disabled",
            );
        }
    }
}

impl fmt::Debug for Backlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Backlog").field(&self.0.as_ref().and_then(Writer::unwritten)).finish()
    }
}

/// Returns whether the changes that were read before this error belong to the history. Those of a
/// member with different data would corrupt it.
const fn continues_history(error: &Error) -> bool {
    !matches!(error, Error::Parted { .. } | Error::Outvoted { .. })
}

fn log_loss(writer: &Writer, cause: &dyn fmt::Display) {
    if let Some((first, last)) = writer.unwritten() {
        tracing::error!(%first, %last, %cause, "cannot archive changes that were read from etcd");
    }
}
