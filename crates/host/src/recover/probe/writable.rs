//! Checks a disk by writing to it. After an error, ext4 refuses writes that access(2) still allows.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{fs, io, thread};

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
    if probe.is_err() {
        return false;
    }

    match receiver.recv_timeout(SYNC_TIMEOUT) {
        Ok(has_failed) => has_failed,
        Err(RecvTimeoutError::Timeout) => true,
        Err(RecvTimeoutError::Disconnected) => false,
    }
}

fn has_failed(directory: &Path) -> bool {
    let Some(existing) = directory.ancestors().find(|ancestor| ancestor.is_dir()) else {
        return false;
    };
    match write_error(existing) {
        Some(Errno::ROFS) => true,
        Some(Errno::IO | Errno::UCLEAN | Errno::BADMSG) => {
            // If only this directory is damaged, a restore can replace it.
            let Some(parent) = existing.parent() else { return true };
            device_of(parent) != device_of(existing) || write_error(parent).is_some()
        }
        _ => false,
    }
}

fn device_of(directory: &Path) -> Option<u64> {
    Some(directory.metadata().ok()?.dev())
}

/// Returns the error number with which a write in `directory` fails, if any.
fn write_error(directory: &Path) -> Option<Errno> {
    let error = write_file(directory).err()?;
    Errno::from_io_error(&error)
}

/// Creates, writes and syncs a temporary file.
fn write_file(directory: &Path) -> io::Result<()> {
    let path = directory.join("write-test");
    let created = match OutFile::create_unnamed(&path) {
        Ok(Some(file)) => Ok(file),
        Ok(None) => OutFile::create(&path),
        Err(error) => Err(error),
    };
    let file = match created {
        Ok(file) => file,
        Err(Error::Local { source, .. }) => return Err(source),
        Err(error) => return Err(io::Error::other(error)),
    };

    fs::write(file.current_path(), "\n")?;
    durable::sync(&file.current_path())
}
