//! The version and build information of the etcdr binary.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::version::TargetVersion;

/// The report of `etcdr version`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct VersionReport {
    /// The etcdr version.
    pub version: String,
    /// The commit that the binary was built from, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit: Option<String>,
    /// The commit date, such as `2026-12-19`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_date: Option<String>,
    /// The storage format versions that this build reads and writes.
    pub formats: FormatVersions,
    /// The supported etcd minor versions, oldest first.
    pub etcd: Vec<TargetVersion>,
    /// The optional features in this build.
    pub features: Vec<String>,
}

/// The versions of the storage formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct FormatVersions {
    /// The format version of the repository (`etcdr.json`).
    pub repository: u32,
    /// The format version of snapshot manifests.
    pub manifest: u32,
    /// The format version of the change archive.
    pub stream: u32,
}
