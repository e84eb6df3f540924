//! The journal, which lets an interrupted recovery resume.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_platform::layout::DATABASE;
use etcdr_restore_engine::restore::receipt_paths;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::report::{Report, RestoreReceipt};
use etcdr_schemas::{ClusterId, Revision};
use etcdr_setup::settings::Settings;
use etcdr_setup::state;
use serde::{Deserialize, Serialize};

use super::local::{WalReplay, database_in, databases};
use super::relocation::MoveRecord;
use crate::recover::request::JoinOptions;

/// The persistent record of a recovery's inputs and progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Journal {
    /// The time at which the recovery started.
    pub(crate) began_at: DateTime<Utc>,
    /// The flag that selected the data, such as `--to NAME`, or `None` if the data was chosen
    /// automatically. A command with the same flag resumes this recovery.
    pub(crate) request: Option<String>,
    /// The source of the data.
    pub(crate) origin: Origin,
    /// The inode number of the database being replaced. It identifies that database even if an
    /// interrupted run has moved the file.
    pub(crate) inode: Option<u64>,
    /// The initial cluster token of the restored cluster.
    pub(crate) token: String,
    /// The names of the members that were known to be stopped when the recovery started.
    #[serde(default)]
    pub(crate) stopped: Vec<String>,
    /// The last completed phase.
    pub(crate) done: RecoveryPhase,
    /// The path of the replaced database, or `None` until it has been moved aside.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) before: Option<PathBuf>,
    /// The database that the first run replaced, if this recovery repeats an earlier command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) original: Option<PathBuf>,
    /// The WAL that must still be replayed to obtain the database of `origin`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) replay: Option<WalReplay>,
    /// The name of the replica that contains the source, or `None` for the primary repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) repository: Option<String>,
    /// The members on other hosts. They are not part of a restored cluster, but may come back with
    /// stale data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) peers: Vec<Member>,
    /// The highest revision that clients may have seen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) highest_revision: Option<Revision>,
    /// The options for this host's join or, in a restore, for the joins of the other hosts.
    #[serde(default)]
    pub(crate) join: JoinOptions,
    /// The ID of the cluster that this host joins, once that cluster has been identified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) joined_cluster: Option<ClusterId>,
    /// `true` if the restored data is known not to belong to Kubernetes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_plain_etcd: bool,
    /// `true` if the restore omits the leased keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) drops_leased_keys: bool,
    /// The revision of this host's member when it was stopped, or before that when it was examined.
    /// `None` in the journals of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) own_revision: Option<Revision>,
    /// The creation time of the directory with the database being replaced, in microseconds since
    /// 1970. `None` if it is unknown, as in the journals of earlier versions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) directory_birth: Option<u64>,
    /// The time at which the recovery was abandoned, because the cluster had advanced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) abandoned_at: Option<DateTime<Utc>>,
    /// The move to another address that is part of this recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) moved: Option<MoveRecord>,
    /// The reasons to check the recovered data. The run that finishes the recovery reports them,
    /// and may be unable to find them again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) data_warnings: Vec<String>,
}

/// The source of a recovery's data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Origin {
    /// A snapshot or a point in time in the repository, by name.
    #[serde(rename = "moment")]
    Point(String),
    /// A database on this host.
    Database {
        /// The path of the database file.
        path: PathBuf,
        /// The amount that the restore adds to the database's revision.
        bump: i64,
    },
    /// The running cluster at this client URL, which this host joins.
    Cluster(String),
}

/// The last completed phase of a recovery. The work of each phase is safe to repeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum RecoveryPhase {
    /// The source has been chosen.
    Decided,
    /// The data directory has been replaced.
    Restored,
    /// etcd has been confirmed to serve the new data.
    Confirmed,
    /// The control plane is running, and the recovery is finished.
    Started,
}

impl Journal {
    /// Returns the settings of the secondary repository that has the source, if it is still
    /// configured. The source's name is pinned, so another repository has the same data or fails.
    pub(crate) fn secondary_settings(&self, settings: &Settings) -> Option<Settings> {
        settings.at(self.repository.as_deref()?).ok()
    }

    pub(crate) fn for_data_dir(
        data_dir: &Path,
        request: Option<String>,
        origin: Origin,
        token: String,
        began_at: DateTime<Utc>,
    ) -> Self {
        Self {
            is_plain_etcd: false,
            drops_leased_keys: false,
            own_revision: None,
            directory_birth: None,
            abandoned_at: None,
            moved: None,
            data_warnings: Vec::new(),
            began_at,
            request,
            origin,
            inode: inode(&data_dir.join(DATABASE)),
            token,
            stopped: Vec::new(),
            done: RecoveryPhase::Decided,
            before: None,
            original: None,
            replay: None,
            repository: None,
            peers: Vec::new(),
            highest_revision: None,
            join: JoinOptions::default(),
            joined_cluster: None,
        }
    }

    /// Adds the `warnings` that an earlier run has not recorded.
    pub(crate) fn add_data_warnings(&mut self, warnings: impl IntoIterator<Item = String>) {
        for warning in warnings {
            if !self.data_warnings.contains(&warning) {
                self.data_warnings.push(warning);
            }
        }
    }

    /// Returns `true` if the recovery has phases left to run.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.done != RecoveryPhase::Started
    }

    /// Returns `true` if the recovery only moves the member, or moves it back.
    pub(crate) fn keeps_data(&self) -> bool {
        self.moved.as_ref().is_some_and(|moved| moved.kept_cluster.is_some() || moved.is_reversed)
    }

    /// Returns `true` if resuming this recovery would still replace the data in `data_dir`.
    pub(crate) fn awaits_replacement(&self, data_dir: &Path) -> bool {
        self.done == RecoveryPhase::Decided
            && !self.keeps_data()
            && receipt_in(data_dir, self).is_none()
    }

    pub(crate) fn is_untouched_in(&self, data_dir: &Path) -> bool {
        self.done == RecoveryPhase::Decided && self.inode == inode(&data_dir.join(DATABASE))
    }

    pub(crate) fn moved_aside_from(&self, data_dir: &Path) -> Option<PathBuf> {
        if self.done > RecoveryPhase::Decided || self.is_untouched_in(data_dir) {
            return self.before.clone();
        }

        let old_inode = self.inode?;
        let mut candidates = databases(data_dir).into_iter();
        if let Some(path) = candidates.find(|path| inode(path) == Some(old_inode)) {
            return Some(path);
        }

        // A defragmentation may have replaced the file, and so changed its inode, before etcd was
        // stopped.
        let moves = receipt_in(data_dir, self)?.moved_aside;
        moves.iter().find_map(|moved| database_in(Path::new(&moved.to)))
    }
}

fn inode(path: &Path) -> Option<u64> {
    Some(path.metadata().ok()?.ino())
}

pub(crate) fn receipt_in(data_dir: &Path, journal: &Journal) -> Option<RestoreReceipt> {
    let [path, _] = receipt_paths(data_dir);
    let receipt: Report<RestoreReceipt> = state::read_json(&path).ok()??;
    if receipt.body.plan.cluster_token == journal.token { Some(receipt.body) } else { None }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::Value;

    use super::*;

    /// Asserts that `rewritten` contains every value in `stored`. Additional fields are allowed.
    fn assert_preserved(stored: &Value, rewritten: &Value, path: &str) {
        match stored {
            Value::Object(fields) => {
                for (name, value) in fields {
                    assert_preserved(value, &rewritten[name], &format!("{path}.{name}"));
                }
            }
            Value::Array(items) => {
                assert_eq!(rewritten.as_array().map(Vec::len), Some(items.len()), "{path}");
                for (index, item) in items.iter().enumerate() {
                    assert_preserved(item, &rewritten[index], &format!("{path}[{index}]"));
                }
            }
            _ => assert_eq!(rewritten, stored, "{path}"),
        }
    }

    #[test]
    fn every_field_of_an_earlier_journal_survives_a_round_trip() {
        let fixtures = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/repositories/local-files");
        let mut count = 0;

        for entry in fs::read_dir(fixtures).unwrap() {
            let path = entry.unwrap().path();
            let name = path.file_name().unwrap().to_str().unwrap();
            if !name.starts_with("journal") {
                continue;
            }
            count += 1;

            let stored: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
            let journal =
                Journal::deserialize(&stored).unwrap_or_else(|error| panic!("{name}: {error}"));
            assert_preserved(&stored, &serde_json::to_value(journal).unwrap(), name);
        }

        assert!(count > 0, "no fixtures for the journal");
    }
}
