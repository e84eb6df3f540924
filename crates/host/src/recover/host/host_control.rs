//! Stores the journal, and the database that a recovery must not lose.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use etcdr_platform::Error as PlatformError;
use etcdr_platform::detect::default_layout;
use etcdr_platform::layout::{HostLayout, host_file_error};
use etcdr_platform::member::LocalMember;
use etcdr_repository::HostFile;
use etcdr_restore_engine::{durable, outfile};
use etcdr_setup::state;
use etcdr_setup::support::wait::PollTimer;

use super::journal::{Journal, RecoveryPhase};
use crate::Error;

/// The maximum time to wait for the recovery lock. A run that was just killed releases the lock
/// within this time.
const RECOVERY_LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// A handle to this host's files and recovery journal.
#[derive(Debug)]
pub(crate) struct Recovery {
    pub(crate) layout: HostLayout,
}

impl Recovery {
    /// Creates a handle for the journal and the files of `member`, if that is known.
    pub(crate) fn of(member: Option<&LocalMember>, manifests: &Path) -> Self {
        let layout = match member {
            Some(member) => member.profile.layout.clone(),
            None => default_layout(manifests),
        };
        Self { layout }
    }

    /// Reads the journal of this host's last recovery. Returns `None` if there is no journal.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be read.
    pub(crate) fn journal(&self) -> Result<Option<Journal>, Error> {
        let path = self.layout.journal_dir.join("journal.json");
        Ok(state::read_json(&path).map_err(host_file_error(&path))?)
    }

    /// Writes the journal, replacing the previous one.
    ///
    /// # Errors
    /// Returns an error if the journal cannot be written.
    pub(crate) fn write_journal(&self, journal: &Journal) -> Result<(), Error> {
        let path = self.layout.journal_dir.join("journal.json");
        Ok(state::write_json(&path, journal).map_err(host_file_error(&path))?)
    }

    /// Acquires the lock that excludes other recoveries on this host. The lock is held until the
    /// returned file is closed.
    ///
    /// # Errors
    /// Returns [`Error::RecoveryRuns`] if another recovery holds the lock, and
    /// [`etcdr_platform::Error::HostFile`] if the lock file cannot be created or locked.
    pub(crate) async fn lock(&self) -> Result<File, Error> {
        let path = self.layout.journal_dir.join("lock");
        let lock = self.create_lock_file(&path).map_err(host_file_error(&path))?;

        let mut wait = PollTimer::start(&|_| {});
        loop {
            match lock.try_lock() {
                Ok(()) => return Ok(lock),
                Err(TryLockError::Error(error)) => return Err(host_file_error(&path)(error).into()),
                Err(TryLockError::WouldBlock) => {}
            }
            if !wait.sleep_before_retry(RECOVERY_LOCK_TIMEOUT, "the lock").await {
                return Err(Error::RecoveryRuns);
            }
        }
    }

    fn create_lock_file(&self, path: &Path) -> io::Result<File> {
        if let Some(manifests) = &self.layout.manifests_dir {
            durable::create_dirs(manifests, 0o755)?;
        }
        durable::create_dirs(&self.layout.journal_dir, 0o700)?;
        File::create(path)
    }

    /// Restores the saved files that are missing on this host, and returns the number of files
    /// written.
    ///
    /// # Errors
    /// Returns [`etcdr_platform::Error::HostFile`] or [`etcdr_platform::Error::HostWrite`] if a
    /// file cannot be written.
    pub(crate) fn restore_missing_files(&self, files: &[HostFile]) -> Result<usize, Error> {
        Ok(self.layout.restore_missing_files(files)?)
    }

    /// Copies a database of the stopped host into the journal's directory, and returns the path of
    /// the copy.
    ///
    /// # Errors
    /// Returns [`etcdr_platform::Error::HostFile`] or [`etcdr_platform::Error::HostWrite`] if the
    /// copy fails.
    pub(crate) fn copy_database(&self, database: &Path) -> Result<PathBuf, Error> {
        let target = self.copied_database();
        let mut output =
            outfile::OutFile::in_place_of(&target).map_err(PlatformError::HostWrite)?;
        let mut input = File::open(database).map_err(host_file_error(database))?;
        io::copy(&mut input, &mut output).map_err(host_file_error(database))?;
        output.commit().map_err(PlatformError::HostWrite)?;
        Ok(target)
    }

    /// Like [`Self::copy_database`], but needs no space if the file can be linked.
    pub(crate) fn keep_database(&self, database: &Path) -> Result<PathBuf, Error> {
        let target = self.copied_database();
        // If a file remains, the link fails, and the copy replaces that file.
        let _ = fs::remove_file(&target);
        if durable::link(database, &target).is_ok() {
            return Ok(target);
        }
        self.copy_database(database)
    }

    /// Returns the path that [`Recovery::copy_database`] writes to.
    pub(crate) fn copied_database(&self) -> PathBuf {
        self.layout.journal_dir.join("survivor.db")
    }

    /// Records in the journal that `phase` has been completed.
    pub(crate) fn complete_phase(
        &self,
        journal: &mut Journal,
        phase: RecoveryPhase,
    ) -> Result<(), Error> {
        journal.done = phase;
        self.write_journal(journal)
    }

    /// Marks the journal as finished if its recovery has not replaced any data.
    pub(crate) fn finish_untouched_journal(&self) -> Result<(), Error> {
        match self.journal()? {
            Some(journal) if journal.done == RecoveryPhase::Decided => {
                self.write_journal(&Journal { done: RecoveryPhase::Started, ..journal })
            }
            _ => Ok(()),
        }
    }
}
