//! The deletion log ("ledger"), which records intentionally deleted snapshots and archived changes.
//!
//! The log distinguishes an intentional gap in the manifest chain or the change archive from data
//! loss. A page is written before the manifests that it lists are deleted. Readers place limited
//! trust in the log: an entry explains a gap only if its checksum is exactly the missing one.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::digest::Sha256Digest;
use crate::ids::{ClusterId, ClusterName, SnapshotId};
use crate::revision::Revision;
use crate::stream::TimelineId;

/// The page format version that this build writes, and the only one that it reads.
pub const FORMAT: u32 = 1;

/// The maximum number of entries in a page. A run that deletes more writes several pages.
pub const MAX_ENTRIES: usize = 1_000;

/// The maximum length of a deletion reason, in characters. Longer reasons are truncated.
pub const MAX_REASON: usize = 200;

/// The maximum size of a page, in bytes. A larger object is not read.
pub const MAX_PAGE_BYTES: u64 = 4 << 20;

/// A page of the deletion log, stored as `<cluster>/pruned/<time>-<nonce>.json`. It lists the
/// snapshots and archived changes that one run is about to delete. Unknown fields are preserved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LedgerPage {
    /// The format version. Always 1.
    pub format: u32,
    /// The cluster name in the repository. The page is not trusted if this does not match its
    /// object key.
    pub cluster: ClusterName,
    /// The ID of the repository that the page was written to. The page is not valid in another
    /// repository. Optional.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository_id: Option<String>,
    /// When the page was written, by the deleting host's clock. Small pages are merged into larger
    /// ones over time.
    pub written_at: DateTime<Utc>,
    /// The deleted snapshots; at most 1,000.
    pub snapshots: Vec<LedgerEntry>,
    /// The deleted ranges of the change archive; at most 1,000.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<LedgerChanges>,
    /// Fields added by newer versions, preserved unchanged.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// A snapshot that was intentionally deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LedgerEntry {
    /// The snapshot ID.
    pub id: SnapshotId,
    /// The SHA-256 of the snapshot's manifest, which the next manifest in the chain refers to.
    pub manifest_sha256: Sha256Digest,
    /// The `previous_manifest_sha256` of the snapshot's manifest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_manifest_sha256: Option<Sha256Digest>,
    /// The ID of the source etcd cluster, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<ClusterId>,
    /// Whether the snapshot was imported from a file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub imported: bool,
    /// Whether the snapshot was never in this replica, because it was deleted from the source
    /// repository or was not copied.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub never_here: bool,
    /// When the deletion was recorded, by the deleting host's clock.
    pub noted_at: DateTime<Utc>,
    /// The agent that deleted the snapshot; absent if it was deleted from the command line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// A human-readable reason for the deletion.
    pub reason: String,
    /// Fields added by newer versions, preserved unchanged.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// The archived changes of a timeline that were deleted because of their age, from its first
/// revision up to `until`. If there are several entries, the highest revision applies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LedgerChanges {
    /// The timeline ID.
    #[serde(rename = "history")]
    pub timeline: TimelineId,
    /// The last revision that may be deleted.
    pub until: Revision,
    /// When the deletion was recorded, by the deleting host's clock.
    pub noted_at: DateTime<Utc>,
    /// Fields added by newer versions, preserved unchanged.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// An error from parsing a deletion log page.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// The page has an unsupported format version.
    #[error("unsupported deletion log format {0}: this version of etcdr reads format {FORMAT}")]
    UnknownFormat(u64),
    /// The data is not a valid page, or the page belongs to another cluster.
    #[error("invalid deletion log file: {0}")]
    Malformed(String),
}

impl LedgerPage {
    /// Serializes the page to its stored form: JSON followed by a newline.
    ///
    /// # Errors
    /// Returns any error from serde_json. This does not happen for a page that etcdr built or
    /// parsed.
    pub fn to_json(&self) -> Result<Vec<u8>, serde_json::Error> {
        let mut json = serde_json::to_vec(self)?;
        json.push(b'\n');
        Ok(json)
    }

    /// Parses a stored page of `cluster`. The format version is read first, so that a page from a
    /// newer version is reported as unsupported rather than malformed.
    ///
    /// # Errors
    /// Returns [`LedgerError`] if the format is unsupported, the page belongs to another cluster or
    /// the data is not a valid page.
    pub fn from_json(cluster: &ClusterName, bytes: &[u8]) -> Result<Self, LedgerError> {
        /// The format version alone, which can be read from an object of any version.
        #[derive(Deserialize)]
        struct FormatVersionOnly {
            format: u64,
        }

        let malformed = |error: serde_json::Error| LedgerError::Malformed(error.to_string());
        let probe: FormatVersionOnly = serde_json::from_slice(bytes).map_err(malformed)?;
        if probe.format != u64::from(FORMAT) {
            return Err(LedgerError::UnknownFormat(probe.format));
        }

        let page: Self = serde_json::from_slice(bytes).map_err(malformed)?;
        if page.cluster != *cluster {
            return Err(LedgerError::Malformed(format!("it belongs to cluster {}", page.cluster)));
        }
        if page.snapshots.len() > MAX_ENTRIES || page.changes.len() > MAX_ENTRIES {
            let message = format!("it lists more than {MAX_ENTRIES} snapshots or timelines");
            return Err(LedgerError::Malformed(message));
        }

        Ok(page)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_page(count: u32) -> LedgerPage {
        let time = DateTime::from_timestamp(1_700_000_000, 0).unwrap();
        let entry = |index: u32| LedgerEntry {
            id: SnapshotId::new(time, Revision(index.into()), index),
            manifest_sha256: Sha256Digest::of(&index.to_le_bytes()),
            previous_manifest_sha256: Some(Sha256Digest::of(b"before")),
            cluster_id: None,
            imported: false,
            never_here: false,
            noted_at: time,
            by: Some("a1".to_owned()),
            reason: "\u{1}".repeat(MAX_REASON),
            extra: Map::new(),
        };

        LedgerPage {
            format: FORMAT,
            cluster: ClusterName::default(),
            repository_id: Some("f".repeat(32)),
            written_at: time,
            snapshots: (0..count).map(entry).collect(),
            changes: (0..count)
                .map(|index| LedgerChanges {
                    timeline: TimelineId {
                        cluster_id: ClusterId(u64::MAX),
                        number: u16::try_from(index).unwrap(),
                    },
                    until: Revision(i64::MAX),
                    noted_at: time,
                    extra: Map::new(),
                })
                .collect(),
            extra: Map::new(),
        }
    }

    #[test]
    fn full_page_round_trips_and_invalid_pages_are_rejected() {
        let cluster = ClusterName::default();
        let full = sample_page(1_000);
        let json = full.to_json().unwrap();
        assert!((json.len() as u64) < MAX_PAGE_BYTES, "{}", json.len());
        assert_eq!(LedgerPage::from_json(&cluster, &json).unwrap(), full);

        let other_cluster: ClusterName = "other".parse().unwrap();
        let newer_format = String::from_utf8(sample_page(1).to_json().unwrap()).unwrap();
        let newer_format = newer_format.replacen("\"format\":1", "\"format\":2", 1);
        let too_many = sample_page(1_001).to_json().unwrap();

        for (cluster, bytes, expected) in [
            (&other_cluster, json.as_slice(), "belongs to cluster default"),
            (&cluster, newer_format.as_bytes(), "format 2"),
            (&cluster, too_many.as_slice(), "more than 1000"),
            (&cluster, b"{", "invalid deletion log file"),
            (&cluster, b"[]", "invalid deletion log file"),
        ] {
            let error = LedgerPage::from_json(cluster, bytes).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn unknown_fields_are_preserved() {
        let cluster = ClusterName::default();
        let mut page = sample_page(1);
        page.extra.insert("note".to_owned(), Value::from("x"));
        page.snapshots[0].extra.insert("note".to_owned(), Value::from("y"));

        assert_eq!(LedgerPage::from_json(&cluster, &page.to_json().unwrap()).unwrap(), page);
    }
}
