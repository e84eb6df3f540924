//! Another installation that is in the way of a recovery, and the record of setting it aside.

use std::io;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_restore_engine::durable;
use etcdr_setup::state;
use serde::{Deserialize, Serialize};

use super::layout::{host_file_error, is_absent};
use crate::Error;
use crate::program::run_program;

/// Not in the directory of a unit's journal, because the unit itself may have been set aside.
const RECORD: &str = "/var/lib/etcdr-recovery/set-aside.json";

/// An installation whose state or settings are not those of the cluster in the backups.
#[derive(Debug, Clone)]
pub struct OtherInstallation {
    /// What it is and how old, in a sentence.
    pub description: String,
    /// The systemd unit that runs it.
    pub unit: String,
    /// The paths to set aside, in order. Those that reveal the installation come last.
    pub paths: Vec<PathBuf>,
    /// The paths that a recovery may create, and with which the installation would not start.
    pub later_paths: Vec<PathBuf>,
}

/// The record of an installation that has been set aside. It is written before the first move.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetAside {
    /// The time at which it was set aside.
    pub at: DateTime<Utc>,
    unit: String,
    paths: Vec<PathBuf>,
    /// The later paths that the installation did not have.
    absent: Vec<PathBuf>,
}

impl SetAside {
    /// Reads this host's record. Returns `None` if nothing has been set aside.
    pub fn read() -> Result<Option<Self>, Error> {
        match state::read_json(Path::new(RECORD)) {
            // Only root can have set anything aside, or put it back.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(None),
            result => result.map_err(host_file_error(Path::new(RECORD))),
        }
    }

    /// Stops an installation, and renames its files. `earlier` is the record of a run that has set
    /// a part of it aside. Returns what was done, in a sentence.
    pub async fn run(
        other: &OtherInstallation,
        earlier: Option<&Self>,
        now: DateTime<Utc>,
    ) -> Result<String, Error> {
        let absent = other.later_paths.iter().filter(|path| is_absent(path)).cloned().collect();
        // A path that is taken again belongs to yet another installation.
        let mut record = if let Some(earlier) = earlier
            && other.paths.iter().all(|path| is_absent(&earlier.aside(path)))
        {
            earlier.clone()
        } else {
            Self { at: now, unit: other.unit.clone(), paths: Vec::new(), absent }
        };
        record.paths.retain(|path| !other.paths.contains(path));
        record.paths.extend_from_slice(&other.paths);
        state::write_json(Path::new(RECORD), &record)
            .map_err(host_file_error(Path::new(RECORD)))?;

        record.stop().await?;
        for path in &other.paths {
            // The stop can delete a file, as SQLite does with its WAL.
            if !is_absent(path) {
                durable::rename(path, &record.aside(path)).map_err(host_file_error(path))?;
            }
        }
        record.systemctl(&["daemon-reload"]).await?;

        let suffix = suffix("before", record.at);
        Ok(format!("Stopped {}, and gave its files the suffix {suffix}", record.unit))
    }

    /// Starts the installation again. What has taken the place of its files is renamed.
    pub async fn put_back(&self, now: DateTime<Utc>) -> Result<String, Error> {
        self.stop().await?;

        for path in &self.absent {
            if !self.paths.contains(path) {
                make_way(path, now)?;
            }
        }
        for path in self.paths.iter().rev() {
            let aside = self.aside(path);
            if !is_absent(&aside) {
                make_way(path, now)?;
                durable::rename(&aside, path).map_err(host_file_error(path))?;
            }
        }

        self.systemctl(&["daemon-reload"]).await?;
        self.systemctl(&["start", "--no-block", "--", &self.unit]).await?;
        durable::remove_file(Path::new(RECORD)).map_err(host_file_error(Path::new(RECORD)))?;
        Ok(format!("Put back the files that were set aside, and started {}", self.unit))
    }

    fn aside(&self, path: &Path) -> PathBuf {
        with_suffix(path, &suffix("before", self.at))
    }

    /// Stops the unit, which fails if its file has been set aside already.
    async fn stop(&self) -> Result<(), Error> {
        let stopped = self.systemctl(&["stop", "--", &self.unit]).await;

        let arguments = ["show", "--value", "--property=ActiveState", "--", &self.unit];
        let output = self.systemctl(&arguments).await?;
        let state = output.trim();
        if state == "inactive" || state == "failed" {
            return Ok(());
        }

        stopped?;
        Err(self.failure(format!("it is still {state}")))
    }

    async fn systemctl(&self, arguments: &[&str]) -> Result<String, Error> {
        run_program("systemctl", arguments).await.map_err(|reason| self.failure(reason))
    }

    fn failure(&self, reason: String) -> Error {
        Error::UnitFailed { unit: self.unit.clone(), reason }
    }
}

/// Renames what has taken the place of an installation's file, if anything has.
fn make_way(path: &Path, now: DateTime<Utc>) -> Result<(), Error> {
    if is_absent(path) {
        return Ok(());
    }
    durable::rename(path, &with_suffix(path, &suffix("undone", now))).map_err(host_file_error(path))
}

fn suffix(word: &str, time: DateTime<Utc>) -> String {
    format!(".etcdr-{word}-{}", time.format("%Y%m%dT%H%M%SZ"))
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
