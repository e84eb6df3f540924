//! A hold: a snapshot that no retention deletes while it holds.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::ids::SnapshotId;
use crate::revision::Revision;
use crate::stream::HistoryId;

/// Upper bound of a hold's size in bytes; a larger object is not read, and holds.
pub const MAX_HOLD_BYTES: u64 = 64 << 10;

/// `<cluster>/holds/<id>.json`. Unknown fields are kept in `extra` and written back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Hold {
    /// The snapshot that is held: that of its key, or the hold is not believed, and holds.
    pub snapshot: SnapshotId,
    /// Why, in the words of whoever holds it.
    pub reason: String,
    /// Who holds it, where the hold names somebody.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// When it was made.
    pub created_at: DateTime<Utc>,
    /// When it ends; without it, when it is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<DateTime<Utc>>,
    /// What it keeps of the stream; absent for the snapshot alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<StreamHold>,
    /// Those who hold it, where there are several: the rest says what they want together.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holders: Vec<Holder>,
    /// Whether it is the archive's own hold, and no person's. Absent in what earlier builds wrote:
    /// there the reason says it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of_archive: Option<bool>,
    /// Fields of later versions, kept as they are.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// One of several who hold a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Holder {
    /// Why.
    pub reason: String,
    /// Who it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// Since when.
    pub created_at: DateTime<Utc>,
    /// Until when; without it, until it is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<DateTime<Utc>>,
    /// The moments that it holds besides.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moments: Option<HeldMoments>,
}

/// What a hold keeps of the stream of changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamHold {
    /// The moments that can be restored as long as it holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moments: Option<HeldMoments>,
    /// The stream itself needs the snapshot until then, also when the hold is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needed_until: Option<DateTime<Utc>>,
}

/// Every moment from the held snapshot on, up to the last one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HeldMoments {
    /// The history of the stream that they are of.
    pub history: HistoryId,
    /// The revision of the last one.
    pub last: Revision,
}

impl Hold {
    /// The last moment of each who holds some.
    pub fn moments(&self) -> impl Iterator<Item = HeldMoments> {
        let own = self.stream.and_then(|stream| stream.moments);
        let own = own.filter(|_| self.holders.is_empty());
        self.holders.iter().filter_map(|one| one.moments).chain(own)
    }

    /// Whether it still holds.
    #[must_use]
    pub fn holds(&self, now: DateTime<Utc>) -> bool {
        self.expires_at.is_none_or(|end| now < end)
    }
}
