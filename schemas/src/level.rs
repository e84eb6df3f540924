//! Verification levels, which the configuration and the reports share.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A verification level. Each level includes the checks of the previous levels.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "snake_case")]
pub enum Level {
    /// Checks the manifest's schema, signature and hash chain.
    Manifest,
    /// Checks the size and SHA-256 of the stored object. Does not need a decryption key.
    Object,
    /// Decrypts and decompresses the data, and checks etcd's checksum.
    Content,
    /// Checks the bbolt structure: meta pages, page graph, freelist, key order and page bounds.
    Structure,
    /// Checks the etcd data: every record and its position in the key's history, HashKV, leases,
    /// users, members and Kubernetes values.
    Semantic,
}

impl Level {
    /// All levels, from the least to the most thorough.
    pub const ALL: [Self; 5] =
        [Self::Manifest, Self::Object, Self::Content, Self::Structure, Self::Semantic];

    /// Returns the name used on the command line, in the configuration and in reports.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Manifest => "manifest",
            Self::Object => "object",
            Self::Content => "content",
            Self::Structure => "structure",
            Self::Semantic => "semantic",
        }
    }
}

impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}
