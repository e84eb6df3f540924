//! What this machine remembers of its member. It is kept on another disk than the data, so that a
//! disk that is not mounted is not taken for one that is empty.

use std::io;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use etcdr_restore_engine::outfile;
use etcdr_schemas::manifest::Member;
use etcdr_schemas::report::NodeStatus;
use etcdr_schemas::{ClusterId, MemberId, RaftIndex};
use serde::{Deserialize, Serialize};

use crate::setup::state::{read, write};

/// The member, as it was last seen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRecord {
    /// Its id.
    pub member_id: MemberId,
    /// Id of its cluster.
    pub cluster_id: ClusterId,
    /// All members of the cluster.
    pub members: Vec<Member>,
    /// Raft index of the cluster when these were its members; 0 when it is not known.
    #[serde(default)]
    pub raft_index: RaftIndex,
    /// The peer URLs that its settings said when the others knew them. Where they say something
    /// else now, it has moved. `None`: an earlier etcdr wrote this.
    #[serde(default)]
    pub advertised: Option<Vec<String>>,
    /// Where its data are.
    pub disk: Disk,
    /// Whether etcd ended as it should, or has not run since.
    pub clean: bool,
    /// When this was written.
    pub at: DateTime<Utc>,
}

/// How a disk is recognised.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Disk {
    /// Random text, which is also in a file beside the data.
    pub id: String,
    /// The number that the system gives to the file system.
    pub file_system: u64,
}

/// What a person asked of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// To look again.
    Retry,
    /// To take the data that are there for this member's.
    Adopt,
    /// To make the member a new one of its cluster: its data are given up.
    Replace {
        /// Client URLs of other members, where this machine does not know them.
        endpoints: Vec<String>,
    },
    /// To leave the cluster for good.
    Leave,
}

/// The folder in which a node remembers its member.
#[derive(Debug, Clone)]
pub struct NodeFolder(PathBuf);

impl NodeFolder {
    /// The folder of `node.state_dir`.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self(dir.into())
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The member; `None` when none ever ran.
    ///
    /// # Errors
    /// When there is a file that cannot be read.
    pub fn record(&self) -> io::Result<Option<MemberRecord>> {
        read(&self.0.join("member.json"))
    }

    /// Remembers the member.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_record(&self, record: &MemberRecord) -> io::Result<()> {
        write(&self.0.join("member.json"), record)
    }

    /// Writes the configuration file that etcd is started with.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_etcd_file(&self, content: &[u8]) -> io::Result<()> {
        outfile::replace(&self.etcd_file(), content).map_err(io::Error::other)
    }

    /// What is in that file; `None` where etcd is started with flags.
    ///
    /// # Errors
    /// When there is a file that cannot be read.
    pub fn etcd_settings(&self) -> io::Result<Option<serde_json::Value>> {
        read(&self.etcd_file())
    }

    /// The configuration file that etcd is started with.
    #[must_use]
    pub fn etcd_file(&self) -> PathBuf {
        self.0.join("etcd.json")
    }

    /// Forgets the member: what is there when the node looks again is taken for its data.
    ///
    /// # Errors
    /// When the file cannot be removed.
    pub fn forget(&self) -> io::Result<()> {
        match std::fs::remove_file(self.0.join("member.json")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other,
        }
    }

    /// What the node does; `None` when none ever ran.
    ///
    /// # Errors
    /// When there is a file that cannot be read.
    pub fn status(&self) -> io::Result<Option<NodeStatus>> {
        read(&self.0.join("status.json"))
    }

    /// Says what the node does.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn write_status(&self, status: &NodeStatus) -> io::Result<()> {
        write(&self.0.join("status.json"), status)
    }

    /// Asks something of the node. What was asked before and not yet heard is forgotten.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn order(&self, order: &Order) -> io::Result<()> {
        write(&self.0.join("order.json"), order)
    }

    /// What was asked of the node, once.
    ///
    /// # Errors
    /// When it cannot be read or removed: an order that stays would be carried out again.
    pub fn take_order(&self) -> io::Result<Option<Order>> {
        let path = self.0.join("order.json");
        let order = read(&path);
        if !matches!(order, Ok(None)) {
            std::fs::remove_file(&path)?;
        }
        order
    }
}
