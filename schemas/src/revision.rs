//! etcd's revision, the counter that every write to the key space increments.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// An etcd revision (the `main` part; `sub` orders the changes within a revision).
///
/// A new cluster is at revision 1, and the first write creates revision 2. etcd stores revisions as
/// non-negative `int64` values.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
#[serde(transparent)]
pub struct Revision(pub i64);

impl Revision {
    /// The revision of a new cluster, before the first write.
    pub const FIRST: Self = Self(1);

    /// Adds `delta` to the revision, returning `None` on overflow.
    #[must_use]
    pub fn checked_add(self, delta: i64) -> Option<Self> {
        self.0.checked_add(delta).map(Self)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Revision {
    type Err = std::num::ParseIntError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        text.parse::<u64>().and_then(|number| {
            // A number above i64::MAX gets the same error as one above u64::MAX.
            if i64::try_from(number).is_ok() {
                text.parse().map(Self)
            } else {
                text.parse::<i64>().map(Self)
            }
        })
    }
}
