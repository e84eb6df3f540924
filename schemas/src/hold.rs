//! Holds, which protect snapshots and recovery points from deletion by the retention policy.

use chrono::{DateTime, Utc};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::ids::SnapshotId;
use crate::revision::Revision;
use crate::stream::TimelineId;

/// The maximum size of a hold, in bytes. A larger object is not read, but still protects its
/// snapshot.
pub const MAX_HOLD_BYTES: u64 = 64 << 10;

/// A hold, which protects a snapshot from deletion. Stored as `<cluster>/holds/<id>.json`. Unknown
/// fields are preserved when it is rewritten.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Hold {
    /// The ID of the held snapshot. If it does not match the object key, the hold is treated as
    /// unreadable and still applies.
    pub snapshot: SnapshotId,
    /// The reason given for the hold.
    pub reason: String,
    /// The owner of the hold, if one was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// When the hold was created.
    pub created_at: DateTime<Utc>,
    /// When the hold expires. If absent, it applies until it is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<DateTime<Utc>>,
    /// The archived changes that the hold protects; absent if it covers only the snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stream: Option<StreamHold>,
    /// The individual holds, if there are several. The other fields then describe their combined
    /// effect.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holders: Vec<Holder>,
    /// Whether the change archive placed this hold automatically. If absent, the `reason`
    /// identifies such a hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub of_archive: Option<bool>,
    /// Fields added by newer versions, preserved unchanged.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// One of several holds on a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Holder {
    /// The reason given for the hold.
    pub reason: String,
    /// The owner of the hold.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// When the hold was created.
    pub created_at: DateTime<Utc>,
    /// When the hold expires. If absent, it applies until it is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<DateTime<Utc>>,
    /// The recovery points that the hold also protects.
    #[serde(rename = "moments", default, skip_serializing_if = "Option::is_none")]
    pub points: Option<HeldPoints>,
}

/// The part of the change archive that a hold protects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StreamHold {
    /// The recovery points that remain restorable while the hold applies.
    #[serde(rename = "moments", default, skip_serializing_if = "Option::is_none")]
    pub points: Option<HeldPoints>,
    /// The time until which the change archive needs the snapshot, even if the hold is released.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needed_until: Option<DateTime<Utc>>,
}

/// All recovery points from the held snapshot up to revision `last`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct HeldPoints {
    /// The ID of the timeline that contains the recovery points.
    #[serde(rename = "history")]
    pub timeline: TimelineId,
    /// The revision of the last recovery point.
    pub last: Revision,
}

impl Hold {
    /// Returns the range of protected recovery points for each individual hold that has one.
    pub fn points(&self) -> impl Iterator<Item = HeldPoints> {
        let combined = self.stream.and_then(|stream| stream.points);
        let combined = combined.filter(|_| self.holders.is_empty());
        self.holders.iter().filter_map(|holder| holder.points).chain(combined)
    }

    /// Returns `true` if the hold has not expired at `now`.
    #[must_use]
    pub fn is_active(&self, now: DateTime<Utc>) -> bool {
        self.expires_at.is_none_or(|expires_at| now < expires_at)
    }
}
