//! The journal, from which an interrupted recovery resumes.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_restore_engine::restore::receipt_paths;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::report::{Report, RestoreReceipt};
use etcdr_schemas::{ClusterId, Revision};
use serde::{Deserialize, Serialize};

use super::local::{WalReplay, database_in, databases};
use super::request::JoinOptions;
use crate::kubernetes::kubeadm::Host;
use crate::setup::state;
use crate::snapshots::resolve::DATABASE;

/// The persistent record of a recovery.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Journal {
    /// When the recovery started.
    pub began_at: DateTime<Utc>,
    /// The flag that chose the data. A command with the same flag resumes this recovery.
    pub request: Option<String>,
    /// The source of the data.
    pub origin: Origin,
    /// The inode of the replaced database, which finds it wherever an interruption has left it.
    pub inode: Option<u64>,
    /// The token of the new cluster.
    pub token: String,
    /// The members that were known to be stopped at the start.
    #[serde(default)]
    pub stopped: Vec<String>,
    /// The last completed phase.
    pub done: Done,
    /// The replaced database, once it has been moved aside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<PathBuf>,
    /// The WAL that must still be replayed to obtain the database of `origin`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replay: Option<WalReplay>,
    /// The secondary repository that holds the source, if it is not the primary one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository: Option<String>,
    /// The other hosts. A restored cluster forgets them, but they may come back with stale data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<Member>,
    /// The highest revision that clients may have seen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub highest_revision: Option<Revision>,
    /// The conditions of this host's join or, in a restore, those for the other hosts.
    #[serde(default)]
    pub join: JoinOptions,
    /// The cluster that this host joins, once it has been identified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub joined_cluster: Option<ClusterId>,
}

/// The source of a recovery's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// A snapshot or a point in time in the repository.
    Moment(String),
    /// A database on this host.
    Database {
        /// The database file.
        path: PathBuf,
        /// The amount that is added to its revision.
        bump: i64,
    },
    /// The cluster at this client URL.
    Cluster(String),
}

/// The phases of a recovery. The work of each can be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Done {
    /// The source has been chosen.
    Decided,
    /// The data directory has been replaced.
    Restored,
    /// etcd has been confirmed to serve the new data.
    Confirmed,
    /// The control plane runs on it.
    Started,
}

impl Journal {
    /// Creates the journal of a recovery that has changed nothing yet.
    #[must_use]
    pub fn new(
        host: &Host,
        request: Option<String>,
        origin: Origin,
        token: String,
        began_at: DateTime<Utc>,
    ) -> Self {
        Self {
            began_at,
            request,
            origin,
            inode: inode(&host.data_dir.join(DATABASE)),
            token,
            stopped: Vec::new(),
            done: Done::Decided,
            before: None,
            replay: None,
            repository: None,
            peers: Vec::new(),
            highest_revision: None,
            join: JoinOptions::default(),
            joined_cluster: None,
        }
    }

    /// Returns whether steps remain.
    #[must_use]
    pub fn is_unfinished(&self) -> bool {
        self.done != Done::Started
    }

    /// Returns whether the data directory still has its original database.
    #[must_use]
    pub fn is_untouched(&self, host: &Host) -> bool {
        self.done == Done::Decided && self.inode == inode(&host.data_dir.join(DATABASE))
    }

    /// Returns the database that this recovery has moved aside.
    #[must_use]
    pub fn moved_aside(&self, host: &Host) -> Option<PathBuf> {
        if self.done > Done::Decided || self.is_untouched(host) {
            return self.before.clone();
        }
        let old = self.inode?;
        databases(&host.data_dir).into_iter().find(|path| inode(path) == Some(old)).or_else(|| {
            // A defragmentation may have replaced the file before etcd was stopped.
            let moved = receipt(host, self)?.moved_aside;
            moved.iter().find_map(|moved| database_in(Path::new(&moved.to)))
        })
    }
}

fn inode(path: &Path) -> Option<u64> {
    Some(path.metadata().ok()?.ino())
}

/// Returns the receipt of this recovery's restore, if that has finished.
#[must_use]
pub fn receipt(host: &Host, journal: &Journal) -> Option<RestoreReceipt> {
    let [path, _] = receipt_paths(&host.data_dir);
    let receipt: Report<RestoreReceipt> = state::read(&path).ok()??;
    (receipt.body.plan.cluster_token == journal.token).then_some(receipt.body)
}
