//! Stores this host's record of its member. The record is kept on a different disk than the data,
//! so that an unmounted disk is not mistaken for an empty one.

use std::io;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_restore_engine::outfile;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::report::NodeStatus;
use etcdr_schemas::{ClusterId, MemberId, NodePhase, RaftIndex};
use etcdr_setup::state::{read_json, write_json};
use serde::{Deserialize, Serialize};

/// The last known identity and state of this host's member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// The ID of the member.
    pub member_id: MemberId,
    /// The ID of the member's cluster.
    pub cluster_id: ClusterId,
    /// All members of the cluster.
    pub members: Vec<Member>,
    /// The Raft index at which `members` was read, or 0 if it is unknown.
    #[serde(default)]
    pub raft_index: RaftIndex,
    /// The configured peer URLs that the other members last accepted. If the settings contain
    /// different URLs, the member has moved. `None` if an earlier version of etcdr wrote the
    /// record.
    #[serde(default)]
    pub advertised: Option<Vec<String>>,
    /// The disk that contains the member's data.
    pub disk: Disk,
    /// `true` if etcd shut down cleanly, or has not run since the record was created.
    pub clean: bool,
    /// The time at which the record was written.
    pub at: DateTime<Utc>,
}

/// The identifiers by which the disk of a data directory is recognized.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// A random ID, which is also stored in a marker file in the data directory.
    pub id: String,
    /// The ID that the operating system assigns to the file system.
    pub file_system: u64,
}

/// A request from the operator to the supervisor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Check the data directory again.
    Retry,
    /// Accept the existing data directory as this member's data.
    Adopt,
    /// Give up the member's data, and rejoin the cluster as a new member.
    Replace {
        /// The client URLs of other members, for a host that has no record of them.
        endpoints: Vec<String>,
    },
    /// Leave the cluster permanently.
    Leave,
}

impl Order {
    /// Returns `true` if a supervisor in `phase` would discard this request, although the operator
    /// expects a change. A running member must leave its cluster before it can be replaced, and
    /// only a running member can leave.
    #[must_use]
    pub fn is_rejected_in(&self, phase: NodePhase) -> bool {
        match self {
            Self::Replace { .. } => phase == NodePhase::Running,
            // A supervisor that is stopping leaves the request to its successor.
            Self::Leave => !matches!(phase, NodePhase::Running | NodePhase::Stopping),
            Self::Retry | Self::Adopt => false,
        }
    }
}

/// The supervisor's state directory, which contains the member record, the status and any pending
/// request.
#[derive(Debug, Clone)]
pub struct NodeFolder(PathBuf);

impl NodeFolder {
    /// Creates a handle for the directory configured as `node.state_dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self(dir.into())
    }

    /// Returns the path of the state directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Reads the member record. Returns `None` if no member has run on this host.
    ///
    /// # Errors
    /// Returns an error if the file exists but cannot be read.
    pub fn record(&self) -> io::Result<Option<MemberRecord>> {
        let path = self.0.join("member.json");
        read_json(&path)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    /// Writes the member record, replacing the previous one.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write_record(&self, record: &MemberRecord) -> io::Result<()> {
        write_json(&self.0.join("member.json"), record)
    }

    /// Writes the configuration file that etcd is started with.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write_etcd_file(&self, content: &[u8]) -> io::Result<()> {
        outfile::replace(&self.etcd_file(), content).map_err(io::Error::other)
    }

    /// Reads the configuration file that etcd is started with. Returns `None` if etcd is started
    /// with flags instead.
    ///
    /// # Errors
    /// Returns an error if the file exists but cannot be read.
    pub fn etcd_settings(&self) -> io::Result<Option<serde_json::Value>> {
        read_json(&self.etcd_file())
    }

    /// Returns the path of the configuration file that etcd is started with.
    #[must_use]
    pub fn etcd_file(&self) -> PathBuf {
        self.0.join("etcd.json")
    }

    /// Deletes the member record, so that the supervisor's next check accepts the existing data
    /// directory as this member's data.
    ///
    /// # Errors
    /// Returns an error if the file cannot be removed.
    pub fn remove_record(&self) -> io::Result<()> {
        match std::fs::remove_file(self.0.join("member.json")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    /// Reads the supervisor's status. Returns `None` if no supervisor has run on this host.
    ///
    /// # Errors
    /// Returns an error if the file exists but cannot be read.
    pub fn status(&self) -> io::Result<Option<NodeStatus>> {
        read_json(&self.0.join("status.json"))
    }

    /// Writes the supervisor's status.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write_status(&self, status: &NodeStatus) -> io::Result<()> {
        write_json(&self.0.join("status.json"), status)
    }

    /// Writes a request for the supervisor, replacing any request that it has not read yet.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write_order(&self, order: &Order) -> io::Result<()> {
        write_json(&self.0.join("order.json"), order)
    }

    /// Reads and deletes the pending request. Returns `None` if there is none.
    ///
    /// # Errors
    /// Returns an error if the file cannot be read or removed. A request that is not removed would
    /// be executed again.
    pub fn take_order(&self) -> io::Result<Option<Order>> {
        let path = self.0.join("order.json");
        let order = read_json(&path);
        if !matches!(order, Ok(None)) {
            std::fs::remove_file(&path)?;
        }
        order
    }
}
