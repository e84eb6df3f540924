//! Checks a disk by writing to it. After an error, ext4 refuses writes that access(2) still allows.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::thread;
use std::time::Duration;
use std::{fs, io};

use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::{Error, durable};
use rustix::io::Errno;

/// etcd cannot serve from a disk that takes this long to sync one byte.
const SYNC_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns `true` if the file system that has or will have `directory` is read-only, has failed,
/// or hangs. A full disk and missing permissions have their own checks.
pub(super) fn refuses_writes(directory: &Path) -> bool {
    let (sender, receiver) = sync_channel(1);
    let directory = directory.to_owned();
    let probe = thread::Builder::new().spawn(move || sender.send(has_failed(&directory)));
    probe.is_ok()
        && matches!(receiver.recv_timeout(SYNC_TIMEOUT), Ok(true) | Err(RecvTimeoutError::Timeout))
}

fn has_failed(directory: &Path) -> bool {
    let Some(existing) = directory.ancestors().find(|it| it.is_dir()) else { return false };
    let error_in = |dir| write_file(dir).err().as_ref().and_then(Errno::from_io_error);
    let device = |dir: &Path| dir.metadata().map(|it| it.dev()).ok();
    match error_in(existing) {
        Some(Errno::ROFS) => true,
        // If only this directory is damaged, a restore can replace it.
        Some(Errno::IO | Errno::UCLEAN | Errno::BADMSG) => {
            let parent = existing.parent().filter(|parent| device(parent) == device(existing));
            parent.is_none_or(|parent| error_in(parent).is_some())
        }
        _ => false,
    }
}

/// Creates, writes and syncs a temporary file.
fn write_file(directory: &Path) -> io::Result<()> {
    let path = directory.join("write-test");
    let unnamed = OutFile::create_unnamed(&path).transpose();
    let file = unnamed.unwrap_or_else(|| OutFile::create(&path)).map_err(|error| match error {
        Error::Local { source, .. } => source,
        error => io::Error::other(error),
    })?;
    fs::write(file.current_path(), "\n")?;
    durable::sync(&file.current_path())
}
