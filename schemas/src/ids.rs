//! Identifiers of snapshots, audits, drills, clusters and etcd members, and raft indexes and terms.

use std::fmt;
use std::str::FromStr;
use std::sync::LazyLock;

use chrono::format::{Item, Parsed, StrftimeItems};
use chrono::{DateTime, Utc};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::revision::Revision;

/// An error from parsing an identifier.
#[derive(Debug, thiserror::Error)]
#[error("{text:?} is not {expected}")]
pub struct ParseIdError {
    text: String,
    expected: &'static str,
}

impl ParseIdError {
    fn new(text: &str, expected: &'static str) -> Self {
        // Truncate the input, which is untrusted and may be very long.
        Self { text: text.chars().take(120).collect(), expected }
    }
}

/// The ID of a snapshot in a repository, such as `20261122T070000Z-r00000000000000012345-1a2b3c4d`.
///
/// An ID consists of the start time (UTC, whole seconds), the revision (20 digits) and a nonce (8
/// hex digits). IDs sort by time as text, and a listing shows the time and revision of each
/// snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SnapshotId {
    time: DateTime<Utc>,
    revision: Revision,
    nonce: u32,
}

/// The `strftime` format of the timestamp in an ID. It is parsed only once, because a listing of
/// many clusters has a million IDs.
static ID_TIME_FORMAT: LazyLock<Vec<Item<'static>>> =
    LazyLock::new(|| StrftimeItems::new("%Y%m%dT%H%M%SZ").collect());

fn format_id_time(time: DateTime<Utc>) -> impl fmt::Display {
    time.naive_utc().format_with_items(ID_TIME_FORMAT.iter())
}

fn parse_id_time(text: &str) -> Option<DateTime<Utc>> {
    let mut fields = Parsed::new();
    chrono::format::parse(&mut fields, text, ID_TIME_FORMAT.iter()).ok()?;
    Some(fields.to_naive_datetime_with_offset(0).ok()?.and_utc())
}

/// The number of values that the random part of a nonce can have: its 22 lowest bits.
const RANDOM_VALUES: u32 = 1 << 22;

/// Returns the nonce for the ID of something that starts at `time`. The milliseconds take the 10
/// highest bits, so that IDs which are otherwise equal also sort by time.
#[must_use]
pub fn ordered_nonce(time: DateTime<Utc>, random: u32) -> u32 {
    // A leap second has more than 999 milliseconds.
    time.timestamp_subsec_millis().min(999) * RANDOM_VALUES + random % RANDOM_VALUES
}

impl SnapshotId {
    /// The length of an ID in text form, in bytes.
    pub const LEN: usize = 16 + 1 + 21 + 1 + 8;

    /// Creates an ID, truncating `time` to whole seconds.
    #[must_use]
    pub fn new(time: DateTime<Utc>, revision: Revision, nonce: u32) -> Self {
        let time = DateTime::from_timestamp(time.timestamp(), 0).unwrap_or(time);
        Self { time, revision, nonce }
    }

    /// Returns the time at which the snapshot started.
    #[must_use]
    pub const fn time(&self) -> DateTime<Utc> {
        self.time
    }

    /// Returns the revision of the snapshot data.
    #[must_use]
    pub const fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the part of the ID that makes it unique.
    #[must_use]
    pub const fn nonce(&self) -> u32 {
        self.nonce
    }

    /// Returns the ID of a snapshot that replaces this one. It always differs from this ID, and
    /// sorts in the same place among snapshots from other milliseconds.
    #[must_use]
    pub const fn for_replacement(&self, random: u32) -> Self {
        let changed_bits = 1 + random % (RANDOM_VALUES - 1);
        Self { nonce: self.nonce ^ changed_bits, ..*self }
    }

    /// Returns `true` if any number of replacements can lead from `original` to this ID.
    #[must_use]
    pub fn may_replace(&self, original: &Self) -> bool {
        let preserved = |id: &Self| (id.time, id.revision, id.nonce / RANDOM_VALUES);
        preserved(self) == preserved(original)
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-r{:020}-{:08x}", format_id_time(self.time), self.revision.0, self.nonce)
    }
}

impl FromStr for SnapshotId {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid_id = || {
            ParseIdError::new(
                text,
                "a snapshot ID such as 20261122T070000Z-r00000000000000012345-1a2b3c4d",
            )
        };

        let mut parts = text.split('-');
        let (Some(time), Some(revision), Some(nonce), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(invalid_id());
        };

        let time = parse_id_time(time).ok_or_else(invalid_id)?;
        let digits = revision.strip_prefix('r').ok_or_else(invalid_id)?;
        let revision = digits.parse::<Revision>().map_err(|_| invalid_id())?;
        let nonce = u32::from_str_radix(nonce, 16).map_err(|_| invalid_id())?;

        let id = Self { time, revision, nonce };
        // Accept only the canonical form, so that each snapshot has exactly one object key.
        if id.to_string() == text { Ok(id) } else { Err(invalid_id()) }
    }
}

/// The name of a cluster in a repository, which is the first segment of its object keys.
///
/// A name has 1 to 100 characters from `a-z A-Z 0-9 . _ -` and starts with a letter or digit, so
/// it is a single, safe path segment on every storage backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClusterName(String);

impl ClusterName {
    /// Returns the name as a string slice.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for ClusterName {
    fn default() -> Self {
        Self("default".to_owned())
    }
}

impl fmt::Display for ClusterName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for ClusterName {
    type Err = ParseIdError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_valid = (1..=100).contains(&text.len())
            && text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-'));

        if is_valid {
            Ok(Self(text.to_owned()))
        } else {
            Err(ParseIdError::new(
                text,
                "a valid cluster name (1 to 100 letters, digits, '.', '_' or '-', starting with \
                 a letter or digit)",
            ))
        }
    }
}

/// Implements `Serialize`, `Deserialize` and `JsonSchema` for a type that is stored as a string
/// matching `$pattern`.
macro_rules! impl_string_serde {
    ($name:ident, $pattern:expr) => {
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
            }
        }

        impl JsonSchema for $name {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(_: &mut SchemaGenerator) -> Schema {
                json_schema!({ "type": "string", "pattern": $pattern })
            }
        }
    };
}

impl_string_serde!(SnapshotId, "^[0-9]{8}T[0-9]{6}Z-r[0-9]{20}-[0-9a-f]{8}$");
impl_string_serde!(ClusterName, "^[A-Za-z0-9][A-Za-z0-9._-]{0,99}$");

/// Defines the ID type for one run of an operation, such as an audit or a drill.
macro_rules! define_run_id {
    ($(#[$doc:meta])* $name:ident, $expected:literal) => {
        $(#[$doc])*
        ///
        /// An ID such as `20261122T070000Z-1a2b3c4d` consists of the start time (UTC, whole
        /// seconds) and 8 hex digits that make it unique. IDs sort by time as text.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name {
            time: DateTime<Utc>,
            nonce: u32,
        }

        impl $name {
            /// Creates an ID, truncating `time` to whole seconds.
            #[must_use]
            pub fn new(time: DateTime<Utc>, nonce: u32) -> Self {
                let time = DateTime::from_timestamp(time.timestamp(), 0).unwrap_or(time);
                Self { time, nonce }
            }

            /// Creates the ID of a run that starts at `time`, with an [`ordered_nonce`].
            #[must_use]
            pub fn generate(time: DateTime<Utc>, random: u32) -> Self {
                Self::new(time, ordered_nonce(time, random))
            }

            /// Returns the time at which the run started.
            #[must_use]
            pub const fn time(&self) -> DateTime<Utc> {
                self.time
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}-{:08x}", format_id_time(self.time), self.nonce)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let invalid_id = || ParseIdError::new(text, $expected);
                let (time, nonce) = text.split_once('-').ok_or_else(invalid_id)?;
                let time = parse_id_time(time).ok_or_else(invalid_id)?;
                let nonce = u32::from_str_radix(nonce, 16).map_err(|_| invalid_id())?;

                let id = Self { time, nonce };
                if id.to_string() == text { Ok(id) } else { Err(invalid_id()) }
            }
        }

        impl_string_serde!($name, "^[0-9]{8}T[0-9]{6}Z-[0-9a-f]{8}$");
    };
}

define_run_id!(
    /// The ID of an audit.
    AuditId,
    "an audit ID such as 20261122T070000Z-1a2b3c4d"
);
define_run_id!(
    /// The ID of a drill.
    DrillId,
    "a drill ID such as 20261122T070000Z-1a2b3c4d"
);

/// Defines a 64-bit etcd ID type that is written in hexadecimal.
macro_rules! define_hex_id {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// The ID is printed in lowercase hex without padding, as etcdctl prints it. In JSON it is
        /// a string, because many parsers lose precision on numbers above 2^53.
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub u64);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:x}", self.0)
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, Self::Err> {
                let is_hex = text.bytes().all(|b| b.is_ascii_hexdigit());
                let value = is_hex.then(|| u64::from_str_radix(text, 16).ok()).flatten();
                let invalid_id = || ParseIdError::new(text, "a 64-bit hexadecimal ID");
                value.map(Self).ok_or_else(invalid_id)
            }
        }

        impl_string_serde!($name, "^[0-9a-f]{1,16}$");
    };
}

define_hex_id!(
    /// The ID of an etcd member.
    MemberId
);
define_hex_id!(
    /// The ID of an etcd cluster.
    ClusterId
);

/// The index of an entry in the raft log.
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
pub struct RaftIndex(pub u64);

/// A raft term.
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
pub struct Term(pub u64);

#[cfg(test)]
mod tests {
    use chrono::TimeZone;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn snapshot_id_round_trips_through_text() {
        let time = Utc.with_ymd_and_hms(2026, 11, 22, 7, 0, 0).unwrap();
        let id = SnapshotId::new(time, Revision(12345), 0x1a2b_3c4d);
        let text = "20261122T070000Z-r00000000000000012345-1a2b3c4d";

        assert_eq!(id.to_string(), text);
        assert_eq!(text.len(), SnapshotId::LEN);
        assert_eq!(text.parse::<SnapshotId>().unwrap(), id);
    }

    #[test]
    fn snapshot_id_rejects_non_canonical_text() {
        let cases = [
            "",
            "latest",
            "20261122T070000Z-r12345-1a2b3c4d",
            "20261122T070000Z-r00000000000000012345-1A2B3C4D",
            "20261322T070000Z-r00000000000000012345-1a2b3c4d",
            "20261122T070000Z-r-0000000000000012345-1a2b3c4d",
            "20261122T070000Z-r00000000000000012345-1a2b3c4d-",
            "../20261122T070000Z-r00000000000000012345-1a2b3c4d",
        ];
        for text in cases {
            assert!(text.parse::<SnapshotId>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn cluster_name_must_be_one_safe_path_segment() {
        for text in ["default", "prod-eu.1", "A_b"] {
            assert!(text.parse::<ClusterName>().is_ok(), "{text:?}");
        }

        let too_long = "x".repeat(101);
        for text in ["", ".", "..", "a/b", "-a", "a b", "é", "a\0", too_long.as_str()] {
            assert!(text.parse::<ClusterName>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn member_ids_have_no_padding() {
        let id = MemberId(0x0be1_b32b_7b1c_e69d);
        assert_eq!(id.to_string(), "be1b32b7b1ce69d");
        assert_eq!("be1b32b7b1ce69d".parse::<MemberId>().unwrap(), id);
        assert!("+1".parse::<MemberId>().is_err());
    }

    proptest! {
        #[test]
        fn ids_sort_by_time_as_text(
            a in 0i64..4_000_000_000, b in 0i64..4_000_000_000, r in 0i64..,
        ) {
            let id = |seconds| SnapshotId::new(
                DateTime::from_timestamp(seconds, 0).unwrap(), Revision(r), 7);
            prop_assert_eq!(id(a).to_string().cmp(&id(b).to_string()), id(a).cmp(&id(b)));
            prop_assert_eq!(id(a).to_string().parse::<SnapshotId>().unwrap(), id(a));

            let audit = |seconds| AuditId::new(DateTime::from_timestamp(seconds, 0).unwrap(), 7);
            prop_assert_eq!(
                audit(a).to_string().cmp(&audit(b).to_string()), audit(a).cmp(&audit(b)));
            prop_assert_eq!(audit(a).to_string().parse::<AuditId>().unwrap(), audit(a));
        }

        #[test]
        fn runs_within_one_second_sort_by_time(
            start in 0i64..2000, delay in 1i64..1000, random: (u32, u32),
        ) {
            let id = |milliseconds, random| {
                DrillId::generate(DateTime::from_timestamp_millis(milliseconds).unwrap(), random)
            };
            prop_assert!(id(start, random.0) < id(start + delay, random.1));
        }

        #[test]
        fn replacement_has_another_id_in_the_same_place(
            start in 0i64..2000, delay in 1i64..1000, random: (u32, u32),
            seed in prop_oneof![any::<u32>(), (0u32..3).prop_map(|n| n * (RANDOM_VALUES - 1))],
        ) {
            let id = |milliseconds, random| {
                let time = DateTime::from_timestamp_millis(milliseconds).unwrap();
                SnapshotId::new(time, Revision(1), ordered_nonce(time, random))
            };
            let (first, second) = (id(start, random.0), id(start + delay, random.1));
            prop_assert_ne!(first.for_replacement(seed), first);
            let replaced_twice = first.for_replacement(seed).for_replacement(!seed);
            prop_assert!(replaced_twice.may_replace(&first));
            prop_assert!(!replaced_twice.may_replace(&second));
            prop_assert!(first.for_replacement(seed) < second);
            prop_assert!(first < second.for_replacement(seed));
        }
    }
}
