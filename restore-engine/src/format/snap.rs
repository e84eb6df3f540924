//! Reading and writing raft snapshot (`.snap`) files, which hold the membership for etcd 3.4 and
//! 3.5.
//!
//! The file wraps a JSON dump of the legacy v2 store, which contains only the members. etcd's own
//! dumps also include an event history and statistics, but every version starts without them
//! (FORMATS.md 4.4).

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use bytes::Bytes;
use etcdr_schemas::MemberId;
use etcdr_schemas::pb::disk::{RaftSnapshot, SnapFile, SnapshotMetadata};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::format::membership::{Member, NewCluster};
use crate::format::wal::RESTORE_TERM;

/// The maximum size of a `.snap` file. etcd writes a few kilobytes per member.
const MAX_SNAP_FILE_BYTES: u64 = 64 << 20;

/// Returns the name of the `.snap` file that a restore writes for a cluster of `members` members.
#[must_use]
pub fn file_name(members: usize) -> String {
    format!("{RESTORE_TERM:016x}-{members:016x}.snap")
}

/// Encodes the `.snap` file of a new cluster. All members get identical bytes.
#[must_use]
pub fn initial_snapshot(cluster: &NewCluster) -> Vec<u8> {
    let index = cluster.members().len() as u64;
    let snapshot = RaftSnapshot {
        data: Some(Bytes::from(encode_v2_store(cluster))),
        metadata: SnapshotMetadata { conf_state: cluster.conf_state(), index, term: RESTORE_TERM },
    };
    let data = snapshot.encode_to_vec();
    SnapFile { crc: crc32c::crc32c(&data), data: Some(Bytes::from(data)) }.encode_to_vec()
}

/// A node of the v2 store: a directory with children, or a leaf with a value.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct V2StoreNode {
    path: String,
    created_index: u64,
    modified_index: u64,
    expire_time: String,
    value: String,
    children: Option<BTreeMap<String, Self>>,
}

/// The JSON dump of etcd's v2 store.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct V2Store {
    root: V2StoreNode,
    current_index: u64,
    current_version: i64,
}

/// Go's zero time. Any other expiration time would give the node a TTL.
const NO_EXPIRY_TIMESTAMP: &str = "0001-01-01T00:00:00Z";

/// The name of the leaf that holds a member's peer URLs and learner flag.
const RAFT_ATTRIBUTES_NODE_NAME: &str = "raftAttributes";

/// The fields that etcdr reads from a member's `raftAttributes` leaf.
#[derive(Debug, Deserialize)]
struct RaftAttributes {
    #[serde(rename = "isLearner", default)]
    learner: bool,
}

/// The format version of the v2 store.
const V2_STORE_VERSION: i64 = 2;

impl V2StoreNode {
    fn new(path: &str, index: u64) -> Self {
        Self {
            path: path.to_owned(),
            created_index: index,
            modified_index: index,
            expire_time: NO_EXPIRY_TIMESTAMP.to_owned(),
            value: String::new(),
            children: None,
        }
    }

    fn dir<'a>(
        path: &str,
        index: u64,
        children: impl IntoIterator<Item = (&'a str, Self)>,
    ) -> Self {
        let children = children.into_iter().map(|(name, node)| (name.to_owned(), node)).collect();
        Self { children: Some(children), ..Self::new(path, index) }
    }

    /// Creates the directory node of one member, with its `raftAttributes` leaf.
    fn member_dir(member: &Member, index: u64) -> Self {
        let path = format!("/0/members/{}", member.id);
        let urls = serde_json::json!({ "peerURLs": member.url_texts() });
        let leaf = Self {
            value: urls.to_string(),
            ..Self::new(&format!("{path}/{RAFT_ATTRIBUTES_NODE_NAME}"), index)
        };
        Self::dir(&path, index, [(RAFT_ATTRIBUTES_NODE_NAME, leaf)])
    }
}

/// Encodes a v2 store that contains only the members of `cluster`.
fn encode_v2_store(cluster: &NewCluster) -> Vec<u8> {
    let count = cluster.members().len() as u64;
    let names: Vec<_> = cluster.members().iter().map(|member| member.id.to_string()).collect();
    let members = names.iter().map(String::as_str).zip(
        (1..).zip(cluster.members()).map(|(index, member)| V2StoreNode::member_dir(member, index)),
    );
    let members = V2StoreNode::dir("/0/members", 1, members);

    let root = V2StoreNode::dir(
        "/",
        0,
        [
            ("0", V2StoreNode::dir("/0", 0, [("members", members)])),
            ("1", V2StoreNode::dir("/1", 0, [])),
        ],
    );

    let store = V2Store { root, current_index: count, current_version: V2_STORE_VERSION };
    // Serializing strings and integers cannot fail. If it did, the restore's check of its own
    // output would reject the empty dump.
    serde_json::to_vec(&store).unwrap_or_default()
}

/// The parsed contents of a `.snap` file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapFacts {
    /// The raft index, term and configuration.
    pub metadata: SnapshotMetadata,
    /// The members in the v2 store, and whether each is a learner.
    pub members: BTreeMap<MemberId, bool>,
    /// Whether the v2 store has keys that clients wrote.
    pub v2_keys: bool,
}

/// Reads and validates a `.snap` file.
///
/// # Errors
/// Returns [`Error::Snap`] if etcd would not accept the file, and [`Error::Local`] if reading
/// fails.
pub fn read(path: &Path) -> Result<SnapFacts> {
    read_snap_file(path)?.map_err(|error| corruption_error(path, &error))
}

/// Reads a `.snap` file as etcd does at startup. Returns `None` for a file that etcd would skip,
/// such as an empty file left by a power failure.
///
/// # Errors
/// Returns [`Error::Snap`] if the file would prevent etcd from starting, and [`Error::Local`] if
/// reading fails.
pub fn load(path: &Path) -> Result<Option<SnapFacts>> {
    match read_snap_file(path)? {
        Ok(facts) => Ok(Some(facts)),
        Err(SnapError::Message(_) | SnapError::Checksum { .. }) => Ok(None),
        Err(error) => Err(corruption_error(path, &error)),
    }
}

/// Reads and parses a `.snap` file. The outer error is an I/O failure, and the inner one is an
/// invalid file.
fn read_snap_file(path: &Path) -> Result<Result<SnapFacts, SnapError>> {
    let to_error = |source| Error::io("read", path, source);
    let mut bytes = Vec::new();
    File::open(path)
        .map_err(to_error)?
        .take(MAX_SNAP_FILE_BYTES + 1)
        .read_to_end(&mut bytes)
        .map_err(to_error)?;
    Ok(if bytes.len() as u64 > MAX_SNAP_FILE_BYTES {
        Err(SnapError::TooLarge)
    } else {
        parse(&bytes)
    })
}

fn corruption_error(path: &Path, error: &SnapError) -> Error {
    Error::Snap { path: path.to_owned(), reason: error.to_string() }
}

/// The reason why etcd would not accept a `.snap` file.
#[derive(Debug, thiserror::Error)]
pub enum SnapError {
    /// The file is larger than any that etcd writes.
    #[error("the file is larger than {MAX_SNAP_FILE_BYTES} bytes")]
    TooLarge,
    /// The file is not a valid raft protobuf message.
    #[error(transparent)]
    Message(#[from] prost::DecodeError),
    /// The stored checksum does not match the data.
    #[error("checksum mismatch: stored {stored:08x}, computed {computed:08x}")]
    Checksum {
        /// The checksum stored in the file.
        stored: u32,
        /// The checksum computed from the data.
        computed: u32,
    },
    /// The embedded v2 store cannot be parsed.
    #[error("cannot parse the v2 store: {0}")]
    Store(serde_json::Error),
    /// The member with this ID cannot be parsed, which would prevent etcd from starting.
    #[error("cannot parse member {0} in the v2 store")]
    Member(String),
}

/// Parses the contents of a `.snap` file.
///
/// # Errors
/// Fails if etcd would not accept the file.
pub fn parse(bytes: &[u8]) -> Result<SnapFacts, SnapError> {
    let file = SnapFile::decode(bytes)?;
    let data = file.data.unwrap_or_default();
    let stored = file.crc;
    let computed = crc32c::crc32c(&data);
    if data.is_empty() || stored == 0 || stored != computed {
        return Err(SnapError::Checksum { stored, computed });
    }

    let snapshot = RaftSnapshot::decode(data)?;
    let store: V2Store =
        serde_json::from_slice(&snapshot.data.unwrap_or_default()).map_err(SnapError::Store)?;
    let keys = store.root.children.as_ref().and_then(|top| top.get("1")?.children.as_ref());
    let v2_keys = keys.is_some_and(|keys| !keys.is_empty());

    let take_child = |node: V2StoreNode, name: &str| {
        node.children.and_then(|mut children| children.remove(name))
    };
    let members = take_child(store.root, "0").and_then(|node| take_child(node, "members"));
    let members = members.and_then(|node| node.children).unwrap_or_default();
    let members = members.into_iter().map(|(id, node)| {
        let leaf = take_child(node, RAFT_ATTRIBUTES_NODE_NAME);
        let attributes =
            leaf.and_then(|leaf| serde_json::from_str::<RaftAttributes>(&leaf.value).ok());
        match (id.parse::<MemberId>(), attributes) {
            (Ok(id), Some(attributes)) => Ok((id, attributes.learner)),
            _ => Err(SnapError::Member(id)),
        }
    });
    let members = members.collect::<Result<_, _>>()?;
    Ok(SnapFacts { metadata: snapshot.metadata, members, v2_keys })
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::Sha256Digest;

    use super::*;
    use crate::format::membership::InitialCluster;

    fn cluster() -> NewCluster {
        let initial = InitialCluster::parse("a=http://a:1,b=http://b:1").unwrap();
        NewCluster::new(initial, "t", &Sha256Digest::of(b"")).unwrap()
    }

    #[test]
    fn initial_snapshot_round_trips() {
        let cluster = cluster();
        let facts = parse(&initial_snapshot(&cluster)).unwrap();
        assert_eq!(facts.metadata.conf_state, cluster.conf_state());
        assert_eq!((facts.metadata.index, facts.metadata.term), (2, 1));
        let members = cluster.members().iter().map(|member| (member.id, false));
        assert_eq!(facts.members, members.collect::<BTreeMap<_, _>>());
        assert_eq!(file_name(2), "0000000000000001-0000000000000002.snap");
    }

    #[test]
    fn flipped_bits_and_truncations_are_detected() {
        let bytes = initial_snapshot(&cluster());
        let original = parse(&bytes).unwrap();
        for offset in 0..bytes.len() {
            let mut corrupted = bytes.clone();
            corrupted[offset] ^= 1;
            assert_ne!(parse(&corrupted).ok().as_ref(), Some(&original), "byte {offset}");
        }
        for length in 0..bytes.len() {
            assert!(parse(&bytes[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn v2_store_has_the_layout_that_etcd_expects() {
        let json: serde_json::Value = serde_json::from_slice(&encode_v2_store(&cluster())).unwrap();
        assert_eq!(json["CurrentVersion"], 2);
        assert_eq!(json["CurrentIndex"], 2);
        assert!(json["Root"]["Children"]["1"]["Children"].as_object().unwrap().is_empty());
        let id = cluster().members()[0].id.to_string();
        let members = &json["Root"]["Children"]["0"]["Children"]["members"]["Children"];
        let leaf = &members[&id]["Children"]["raftAttributes"];
        assert!(leaf["Value"].as_str().unwrap().starts_with(r#"{"peerURLs":["http://"#));
        assert!(leaf["Children"].is_null());
        assert_eq!(leaf["ExpireTime"], NO_EXPIRY_TIMESTAMP);
    }
}
