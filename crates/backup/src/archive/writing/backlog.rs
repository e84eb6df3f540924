//! Holds the changes of a watch that has ended until they are stored.
//!
//! etcd may have compacted them or may never return, and other agents may not have read them. So
//! every agent stores what it has read, regardless of its rank, before it watches again.

use std::fmt;

use super::archiver::Archiver;
use super::checkpoint::{Checkpoint, CheckpointWriter};
use super::segment_writer::ArchiveWriter;
use crate::Error;

/// Changes that were read from etcd and are neither in the repository nor in the spool. Pass the
/// same backlog to each [`Archiver::resume`], so that a new configuration does not discard them.
#[derive(Default)]
pub struct Backlog(Option<(ArchiveWriter, CheckpointWriter)>);

impl Backlog {
    /// Takes over the unwritten changes of a watch that has ended. `error` is the failure that
    /// ended the watch, or `None` if the watch was stopped.
    pub(super) fn take_unwritten_changes(
        &mut self,
        archiver: &Archiver<'_>,
        writers: (ArchiveWriter, CheckpointWriter),
        error: Option<&Error>,
    ) {
        if error.is_none_or(changes_belong_to_timeline) {
            self.0 = Some(writers);
        } else {
            Checkpoint::delete(archiver.settings);
        }
    }

    /// Makes one attempt to store the changes. Returns `false` if they must wait for the storage
    /// backend.
    pub(super) async fn try_store_changes(&mut self, archiver: &Archiver<'_>) -> bool {
        let Some((writer, checkpoint)) = &mut self.0 else { return true };
        match writer.write_remaining_records(archiver).await {
            Ok(()) if writer.unwritten_range().is_some() => return false,
            Ok(()) => checkpoint.save(writer.written, writer.next_header(archiver)),
            Err(error) => log_lost_changes(writer, &error),
        }

        self.0 = None;
        true
    }
}

impl Drop for Backlog {
    fn drop(&mut self) {
        if let Some((writer, _)) = &self.0 {
            log_lost_changes(
                writer,
                &"the storage backend is unavailable, and the spool is full or disabled",
            );
        }
    }
}

impl fmt::Debug for Backlog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Backlog")
            .field(&self.0.as_ref().and_then(|(writer, _)| writer.unwritten_range()))
            .finish()
    }
}

/// Returns `true` if the changes that were read before `error` belong to the timeline. Changes from
/// a member with different data would corrupt the timeline.
const fn changes_belong_to_timeline(error: &Error) -> bool {
    !matches!(error, Error::Parted { .. } | Error::Outvoted { .. })
}

fn log_lost_changes(writer: &ArchiveWriter, cause: &dyn fmt::Display) {
    if let Some((first, last)) = writer.unwritten_range() {
        tracing::error!(%first, %last, %cause, "cannot archive changes that were read from etcd");
    }
}
