//! Judges the data of an untested etcd version by its contents.
//!
//! A restore rewrites the membership and the raft position, and may rewrite every record. That is
//! safe only if it knows each bucket, key and field. Saves, checks and restores share this list.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use etcdr_schemas::{EtcdVersion, ReadAt};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::bolt::Db;
use super::buckets::{self, auth, cluster, meta};
use super::facts::META_BUCKET_KEYS;
use super::fields::{ProtobufFields, ProtobufValue};
use crate::Result;

/// The maximum number of unknown things that are named.
const MAX_NAMED: usize = 10;
/// The maximum number of bytes that are shown of a name.
const MAX_NAME_BYTES: usize = 60;

/// The fields of a member's JSON record.
const MEMBER_FIELDS: [&str; 5] = ["id", "peerURLs", "isLearner", "name", "clientURLs"];
/// The field of a role that has its permissions.
const PERMISSIONS_FIELD: u64 = 2;
/// The field of a user that has its options.
const USER_OPTIONS_FIELD: u64 = 4;

/// The bucket and the key of each record that states a version.
const VERSION_MARKERS: [(&[u8], &[u8]); 2] =
    [(buckets::META, meta::STORAGE_VERSION), (buckets::CLUSTER, cluster::VERSION)];

/// Data that is marked with a 3.x version that is newer than the tested ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UntestedData {
    /// The highest version in the data's markers.
    pub version: EtcdVersion,
    /// The first few buckets, keys and fields that no tested version writes.
    pub unknown: BTreeSet<String>,
}

impl UntestedData {
    /// Names what prevents a restore, or returns `None` if everything is known.
    #[must_use]
    pub fn describe_unknown(&self) -> Option<String> {
        let names: Vec<_> = self.unknown.iter().map(String::as_str).collect();
        (!names.is_empty()).then(|| {
            format!(
                "the data of etcd 3.{} has contents that this release of etcdr cannot restore: {}",
                self.version.minor,
                names.join(", ")
            )
        })
    }
}

/// Collects the version markers and the unknown contents of a database.
#[derive(Debug, Default)]
pub(crate) struct ContentsSurvey {
    version: Option<EtcdVersion>,
    unknown: BTreeSet<String>,
}

impl ContentsSurvey {
    /// Takes note of a bucket, and returns `true` if its records can be examined.
    pub(crate) fn add_bucket(&mut self, name: &[u8]) -> bool {
        let is_known = buckets::ALL.contains(&name);
        if !is_known {
            self.add_unknown(format!("the bucket {}", display_name(name)));
        }
        is_known
    }

    pub(crate) fn add_record(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) {
        if VERSION_MARKERS.contains(&(bucket, key)) {
            self.version = self.version.max(parse_version(value));
        }
        if let Some(part) = find_unknown_part(bucket, key, value) {
            self.add_unknown(format!("{part} in the bucket {}", display_name(bucket)));
        }
    }

    pub(crate) fn add_unknown(&mut self, name: String) {
        if self.unknown.len() < MAX_NAMED {
            self.unknown.insert(name);
        }
    }

    /// Returns `None` unless the markers have an untested version.
    pub(crate) fn finish(self) -> Option<UntestedData> {
        let version = self.version.filter(|version| version.is_untested())?;
        Some(UntestedData { version, unknown: self.unknown })
    }
}

/// The record of a downgrade in the `cluster` bucket. A finished downgrade leaves it disabled.
#[derive(Deserialize)]
pub(crate) struct Downgrade {
    #[serde(rename = "target-version", default)]
    pub(crate) target: String,
    #[serde(default)]
    pub(crate) enabled: bool,
}

impl Downgrade {
    pub(crate) fn parse(record: &[u8]) -> Option<Self> {
        serde_json::from_slice(record).ok()
    }
}

/// Returns the highest version in the markers of `db`. No older etcd starts on it.
pub(crate) fn marked_version<R: ReadAt>(db: &Db<R>) -> Result<Option<EtcdVersion>> {
    let mut highest = None;
    for (name, key) in VERSION_MARKERS {
        if let Some(bucket) = db.bucket(name)?
            && let Some(value) = db.get(&bucket, key)?
        {
            highest = highest.max(parse_version(&value));
        }
    }
    Ok(highest)
}

/// Returns the version in the markers of `db`, if it is untested.
pub(crate) fn untested_version<R: ReadAt>(db: &Db<R>) -> Result<Option<EtcdVersion>> {
    Ok(marked_version(db)?.filter(|version| version.is_untested()))
}

/// Examines every record of an untested version. Of any other, it reads only the markers.
pub(crate) fn examine<R: ReadAt>(db: &Db<R>) -> Result<Option<UntestedData>> {
    if untested_version(db)?.is_none() {
        return Ok(None);
    }

    let mut survey = ContentsSurvey::default();
    for bucket in db.buckets()? {
        if survey.add_bucket(&bucket.name) {
            db.scan_in_batches(&bucket, &mut |key, value| {
                survey.add_record(&bucket.name, key, value);
                Ok(ControlFlow::Continue(()))
            })?;
        }
    }
    Ok(survey.finish())
}

/// Names the key or the first field of a record that no tested version writes (FORMATS.md 8). A
/// malformed record is corrupt rather than unknown, so it is left to the checks.
pub(crate) fn find_unknown_part(bucket: &[u8], key: &[u8], value: &[u8]) -> Option<String> {
    let unless_among =
        |keys: &[&[u8]]| (!keys.contains(&key)).then(|| format!("the key {}", display_name(key)));
    let in_nested = |field, last| {
        let fields = ProtobufFields::new(value).flatten().filter(|(number, _)| *number == field);
        let mut messages = fields.filter_map(|(_, message)| ProtobufValue::as_bytes(message));
        Some(format!("{} of field {field}", messages.find_map(|it| find_field_after(it, last))?))
    };

    match bucket {
        buckets::KEY => find_field_after(value, 6),
        buckets::LEASE => find_field_after(value, 3),
        buckets::ALARM => find_field_after(key, 2),
        buckets::AUTH_USERS => {
            find_field_after(value, 4).or_else(|| in_nested(USER_OPTIONS_FIELD, 1))
        }
        buckets::AUTH_ROLES => {
            find_field_after(value, 2).or_else(|| in_nested(PERMISSIONS_FIELD, 3))
        }
        buckets::MEMBERS => {
            let fields: Map<String, Value> = serde_json::from_slice(value).ok()?;
            let name = fields.keys().find(|name| !MEMBER_FIELDS.contains(&name.as_str()))?;
            Some(format!("the field {}", display_name(name.as_bytes())))
        }
        buckets::META => unless_among(&META_BUCKET_KEYS).filter(|_| key != meta::CONF_STATE),
        buckets::CLUSTER => unless_among(&[cluster::VERSION, cluster::DOWNGRADE]),
        buckets::AUTH => unless_among(&[auth::ENABLED, auth::REVISION]),
        _ => None,
    }
}

/// Names the first field of a protobuf message whose number is above `last`.
fn find_field_after(message: &[u8], last: u64) -> Option<String> {
    let (number, _) = ProtobufFields::new(message).flatten().find(|(number, _)| *number > last)?;
    Some(format!("field {number}"))
}

pub(crate) fn parse_version(text: &[u8]) -> Option<EtcdVersion> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn display_name(name: &[u8]) -> String {
    buckets::display(name.get(..MAX_NAME_BYTES).unwrap_or(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_bucket_has_its_own_keys_and_fields() {
        let cases = [
            ("key", &b""[..], &b"\x0a\x01a\x30\x01"[..], None),
            ("key", b"", b"\x0a\x01a\x38\x01", Some("field 7")),
            ("key", b"", b"\x0a\x7f", None),
            ("lease", b"", b"\x18\x01", None),
            ("lease", b"", b"\x20\x01", Some("field 4")),
            ("alarm", b"\x18\x01", b"", Some("field 3")),
            ("authUsers", b"", b"\x22\x02\x08\x01", None),
            ("authUsers", b"", b"\x22\x02\x10\x01", Some("field 2 of field 4")),
            ("authRoles", b"", b"\x12\x02\x20\x01", Some("field 4 of field 2")),
            ("authRoles", b"", b"\x18\x01", Some("field 3")),
            ("members", b"", br#"{"id":1,"clientURLs":[]}"#, None),
            ("members", b"", br#"{"isWitness":true}"#, Some("the field isWitness")),
            ("meta", b"confState", b"", None),
            ("meta", b"new\n", b"", Some("the key new\\n")),
            ("cluster", b"features", b"", Some("the key features")),
            ("auth", b"authMode", b"", Some("the key authMode")),
        ];
        for (bucket, key, value, expected) in cases {
            let found = find_unknown_part(bucket.as_bytes(), key, value);
            assert_eq!(found.as_deref(), expected, "{bucket}: {value:?}");
        }
    }
}
