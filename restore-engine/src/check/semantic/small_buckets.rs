//! Checks the buckets other than `key`: leases, alarms, authentication, members and cluster
//! metadata.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::pb::disk;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{AuthSummary, Finding, FindingKind, OfflineHash};
use etcdr_schemas::{Behavior, EtcdVersion, ReadAt, Revision};
use prost::Message as _;
use serde::Deserialize;

use super::kinds;
use crate::format::bolt::{Bucket, Db};
use crate::format::buckets::{self, meta};
use crate::format::facts::ImageFacts;
use crate::format::fields::{ProtobufFields, ProtobufValue};
use crate::format::membership::MemberRow;
use crate::format::schema;
use crate::scan::key_hash::NEVER_COMPACTED;
use crate::{Result, findings};

/// The maximum number of lease IDs kept in memory. Each takes 8 bytes.
const MAX_TRACKED_LEASE_IDS: usize = 4 << 20;
/// The maximum number of findings listed per bucket. Further findings are only counted.
const MAX_FINDINGS_PER_BUCKET: u64 = 20;
/// The maximum number of bytes of a key or bucket name shown in a finding.
const MAX_DISPLAYED_KEY_BYTES: usize = 100;
/// The maximum number of roles, and of role grants to users, that are cross-checked.
const MAX_AUTH_ENTRIES: usize = 64 * 1024;

/// A summary of the buckets other than `key`, with the problems found in them.
#[derive(Debug, Default)]
pub(super) struct SmallBucketSummary {
    /// The IDs of all leases in ascending order, or `None` if there are too many.
    pub(super) lease_ids: Option<Vec<i64>>,
    pub(super) lease_count: u64,
    pub(super) auth: AuthSummary,
    pub(super) findings: Vec<Finding>,
}

/// The kind and message of a finding for one record.
type RecordProblem = (FindingKind, String);

/// Reads and checks all buckets except `key` and `meta`.
pub(super) fn read_small_buckets<R: ReadAt>(
    db: &Db<R>,
    all_buckets: &[Bucket],
) -> Result<SmallBucketSummary> {
    read_with_lease_limit(db, all_buckets, MAX_TRACKED_LEASE_IDS)
}

fn read_with_lease_limit<R: ReadAt>(
    db: &Db<R>,
    all_buckets: &[Bucket],
    max_leases: usize,
) -> Result<SmallBucketSummary> {
    let mut small_buckets =
        SmallBucketSummary { lease_ids: Some(Vec::new()), ..SmallBucketSummary::default() };
    let mut auth = AuthBucketChecker::default();
    let mut member_count = 0u64;

    for bucket in all_buckets {
        if !buckets::ALL.contains(&bucket.name.as_slice()) {
            let message = "this bucket is not used by any supported etcd version".to_owned();
            let place = format_record_location(&bucket.name, None);
            small_buckets.findings.push(kinds::BUCKET_UNKNOWN.at(place, message));
            continue;
        }

        // `KeyRecordChecker` handles the `key` bucket, and `MetaBucketChecker` the `meta` bucket.
        if [buckets::KEY, buckets::META].contains(&bucket.name.as_slice()) {
            continue;
        }

        let mut problem_count = 0;
        db.scan_in_batches(bucket, &mut |key, value| {
            let problem = match bucket.name.as_slice() {
                buckets::LEASE => check_lease(&mut small_buckets, max_leases, key, value),
                buckets::ALARM => check_alarm(key),
                buckets::AUTH => auth.check_setting(key, value),
                buckets::AUTH_USERS => auth.check_user(key, value),
                buckets::AUTH_ROLES => auth.check_role(key, value),
                buckets::MEMBERS => {
                    member_count += 1;
                    check_member(key, value)
                }
                buckets::MEMBERS_REMOVED => check_removed_member(key),
                buckets::CLUSTER => check_cluster_record(key, value),
                _ => return Ok(ControlFlow::Break(())),
            };
            if let Some((kind, message)) = problem {
                problem_count += 1;
                if problem_count <= MAX_FINDINGS_PER_BUCKET {
                    let place = format_record_location(&bucket.name, Some(key));
                    small_buckets.findings.push(kind.at(place, message));
                }
            }
            Ok(ControlFlow::Continue(()))
        })?;

        if problem_count > MAX_FINDINGS_PER_BUCKET {
            let omitted = problem_count - MAX_FINDINGS_PER_BUCKET;
            let message = format!("{} not shown", counted(omitted, "more finding"));
            let place = format_record_location(&bucket.name, None);
            small_buckets.findings.push(kinds::MORE.at(place, message));
        }
    }

    if member_count == 0 {
        let message =
            "the database lists no members, so etcd 3.6 and later will fail to start".to_owned();
        small_buckets.findings.push(kinds::MEMBER_NONE.at("bucket members", message));
    }

    // bbolt orders the IDs as unsigned numbers, but the binary search compares them as signed.
    small_buckets.lease_ids.iter_mut().for_each(|lease_ids| lease_ids.sort_unstable());
    auth.finish(&mut small_buckets);
    Ok(small_buckets)
}

fn format_record_location(bucket: &[u8], key: Option<&[u8]>) -> String {
    let display =
        |bytes: &[u8]| buckets::display(bytes.get(..MAX_DISPLAYED_KEY_BYTES).unwrap_or(bytes));
    match key {
        Some(key) => format!("bucket {}, record {}", display(bucket), display(key)),
        None => format!("bucket {}", display(bucket)),
    }
}

/// Checks a record of the `lease` bucket, and adds its ID to `small_buckets`.
fn check_lease(
    small_buckets: &mut SmallBucketSummary,
    max_leases: usize,
    key: &[u8],
    value: &[u8],
) -> Option<RecordProblem> {
    let invalid = |message: &str| Some((kinds::LEASE_ROW, message.to_owned()));
    let Some(id) = key.try_into().ok().map(i64::from_be_bytes) else {
        return invalid("the key is not a valid lease ID");
    };

    small_buckets.lease_count += 1;
    match &mut small_buckets.lease_ids {
        Some(lease_ids) if lease_ids.len() < max_leases => {
            lease_ids.push(id);
        }
        Some(_) => {
            small_buckets.lease_ids = None;
            let message = format!(
                "lease references were not checked, because there are more than {max_leases} leases"
            );
            small_buckets.findings.push(kinds::LEASES_UNCHECKED.at("bucket lease", message));
        }
        None => {}
    }

    match disk::Lease::decode(value) {
        Err(_) => invalid("the value is not a valid lease"),
        Ok(lease) if lease.id.unwrap_or_default() != id => {
            invalid("the lease ID in the value does not match the key")
        }
        Ok(lease) if lease.ttl.unwrap_or_default() <= 0 => {
            invalid("the lease TTL is zero or negative")
        }
        Ok(_) => None,
    }
}

/// Reports an active or invalid alarm. The whole alarm is encoded in the key of its record.
fn check_alarm(key: &[u8]) -> Option<RecordProblem> {
    let mut member = 0;
    let mut alarm = 0;
    for field in ProtobufFields::new(key) {
        match field {
            Some((1, ProtobufValue::Varint(id))) => member = id,
            Some((2, ProtobufValue::Varint(kind))) => alarm = kind,
            Some((1 | 2, _)) | None => {
                return Some((kinds::ALARM_ROW, "the key is not a valid alarm".to_owned()));
            }
            Some(_) => {}
        }
    }

    match alarm {
        1 => Some((kinds::ALARM_NOSPACE, format!("member {member:x} has an active NOSPACE alarm"))),
        2 => Some((kinds::ALARM_CORRUPT, format!("member {member:x} has an active CORRUPT alarm"))),
        other => Some((kinds::ALARM_ROW, format!("unknown alarm type {other}"))),
    }
}

fn check_member(key: &[u8], value: &[u8]) -> Option<RecordProblem> {
    let Ok(row) = serde_json::from_slice::<MemberRow>(value) else {
        return Some((kinds::MEMBER_ROW, "the value is not valid member JSON".to_owned()));
    };
    (key != format!("{:x}", row.id).as_bytes()).then(|| {
        (
            kinds::MEMBER_ROW,
            format!("the member ID in the value ({:x}) does not match the key", row.id),
        )
    })
}

fn check_removed_member(key: &[u8]) -> Option<RecordProblem> {
    let id = std::str::from_utf8(key).ok().and_then(|text| u64::from_str_radix(text, 16).ok());
    id.is_none().then(|| (kinds::MEMBER_ROW, "the key is not a valid member ID".to_owned()))
}

fn check_cluster_record(key: &[u8], value: &[u8]) -> Option<RecordProblem> {
    let invalid = |message: &str| Some((kinds::CLUSTER_ROW, message.to_owned()));
    match key {
        buckets::cluster::VERSION => {
            let text = std::str::from_utf8(value).ok();
            match text.and_then(|text| text.parse::<EtcdVersion>().ok()) {
                Some(_) => None,
                None => invalid("the value is not a valid version"),
            }
        }
        buckets::cluster::DOWNGRADE => match schema::Downgrade::parse(value) {
            Some(schema::Downgrade { target, enabled: true }) => {
                let target: String = target.chars().take(40).collect();
                Some((kinds::DOWNGRADE, format!("a downgrade to {target} was in progress")))
            }
            Some(_) => None,
            None => invalid("the value is not valid downgrade JSON"),
        },
        _ => None,
    }
}

/// Checks the users, roles and authentication settings, and the references between them.
#[derive(Default)]
struct AuthBucketChecker {
    is_enabled: bool,
    user_count: u64,
    role_count: u64,
    roles: BTreeSet<Vec<u8>>,
    /// The role name and user name of each role granted to a user.
    role_grants: Vec<(Vec<u8>, Vec<u8>)>,
    has_root_user: bool,
    root_user_has_root_role: bool,
}

/// The name of both the root user and the root role.
const ROOT_USER_AND_ROLE_NAME: &[u8] = b"root";

impl AuthBucketChecker {
    fn check_setting(&mut self, key: &[u8], value: &[u8]) -> Option<RecordProblem> {
        let is_valid = match key {
            b"authEnabled" => {
                self.is_enabled = value == [1];
                value.len() == 1 && matches!(value, [0 | 1])
            }
            b"authRevision" => value.len() == 8,
            _ => true,
        };
        (!is_valid).then(|| {
            (kinds::AUTH_ROW, "the value is not a valid authentication setting".to_owned())
        })
    }

    fn check_user(&mut self, key: &[u8], value: &[u8]) -> Option<RecordProblem> {
        self.user_count += 1;
        let mut name: &[u8] = b"";
        for field in ProtobufFields::new(value) {
            match field {
                Some((1, ProtobufValue::Bytes(bytes))) => name = bytes,
                Some((3, ProtobufValue::Bytes(role))) => {
                    self.root_user_has_root_role |=
                        key == ROOT_USER_AND_ROLE_NAME && role == ROOT_USER_AND_ROLE_NAME;
                    if self.role_grants.len() < MAX_AUTH_ENTRIES {
                        self.role_grants.push((role.to_vec(), key.to_vec()));
                    }
                }
                Some((1 | 3, _)) | None => {
                    return Some((kinds::AUTH_ROW, "the value is not a valid user".to_owned()));
                }
                Some(_) => {}
            }
        }

        self.has_root_user |= key == ROOT_USER_AND_ROLE_NAME;
        (name != key).then(|| {
            (kinds::AUTH_ROW, "the user name in the value does not match the key".to_owned())
        })
    }

    fn check_role(&mut self, key: &[u8], value: &[u8]) -> Option<RecordProblem> {
        self.role_count += 1;
        if self.roles.len() < MAX_AUTH_ENTRIES {
            self.roles.insert(key.to_vec());
        }

        let mut name: &[u8] = b"";
        for field in ProtobufFields::new(value) {
            match field {
                Some((1, ProtobufValue::Bytes(bytes))) => name = bytes,
                Some((2, ProtobufValue::Bytes(permission)))
                    if ProtobufFields::new(permission).all(|field| field.is_some()) => {}
                Some((1 | 2, _)) | None => {
                    return Some((kinds::AUTH_ROW, "the value is not a valid role".to_owned()));
                }
                Some(_) => {}
            }
        }

        (name != key).then(|| {
            (kinds::AUTH_ROW, "the role name in the value does not match the key".to_owned())
        })
    }

    /// Stores the authentication summary in `small_buckets`, and reports missing roles and a
    /// missing root user.
    fn finish(self, small_buckets: &mut SmallBucketSummary) {
        small_buckets.auth = AuthSummary {
            enabled: self.is_enabled,
            users: self.user_count,
            roles: self.role_count,
        };

        let has_all_roles = self.roles.len() < MAX_AUTH_ENTRIES;
        // The root role is built in, so it is valid even without a record.
        let dangling_grants = self.role_grants.iter().filter(|(role, _)| {
            has_all_roles && role != ROOT_USER_AND_ROLE_NAME && !self.roles.contains(role)
        });

        let mut reported_roles = BTreeSet::new();
        for (role, user) in dangling_grants {
            if reported_roles.len() >= 20 || !reported_roles.insert(role) {
                continue;
            }
            let message =
                format!("the user has role {}, which does not exist", buckets::display(role));
            let place = format_record_location(buckets::AUTH_USERS, Some(user));
            small_buckets.findings.push(kinds::AUTH_ROLE_MISSING.at(place, message));
        }

        if self.is_enabled && !(self.has_root_user && self.root_user_has_root_role) {
            let message = "authentication is enabled, but there is no root user with the root role"
                .to_owned();
            small_buckets.findings.push(kinds::AUTH_ROOT_MISSING.at("bucket auth", message));
        }
    }
}

/// Checks the records of the `meta` bucket against each other, against the `key` bucket and against
/// the snapshot manifest.
pub(super) struct MetaBucketChecker<'a> {
    pub(super) facts: &'a ImageFacts,
    pub(super) manifest: Option<&'a Manifest>,
}

/// The JSON value of the raft configuration in the `meta` bucket.
#[derive(Deserialize)]
struct ConfStateJson {
    #[serde(default)]
    voters: Vec<u64>,
}

impl MetaBucketChecker<'_> {
    /// Returns the compact revision that HashKV uses, or -1 if there was no compaction.
    pub(super) fn compact_revision(&self) -> i64 {
        self.facts.compact_revision.map_or(NEVER_COMPACTED, |revision| revision.0)
    }

    /// Returns the revision of the last finished compaction, or -1 if there is none.
    pub(super) fn finished_compact_revision(&self) -> i64 {
        self.facts.finished_compact.map_or(NEVER_COMPACTED, |revision| revision.0)
    }

    /// Returns the HashKV value that the snapshot manifest records from the live members, if any.
    /// Returns a finding instead if that value cannot be computed from this database.
    pub(super) fn expected_hash_kv(&self) -> Option<Result<OfflineHash, Finding>> {
        let hash = self.manifest?.hash_kv.as_ref()?;
        let compact = self.compact_revision();
        let not_comparable = |reason: String| {
            let message = format!(
                "cannot compare with the HashKV that the members reported at revision {}: {reason}",
                hash.revision
            );
            Some(Err(kinds::HASH_NOT_COMPARED.at("bucket key", message)))
        };

        if hash.compact_revision != compact {
            return not_comparable(format!(
                "that hash was computed with compact revision {}, but the snapshot's compact \
                 revision is {compact}",
                hash.compact_revision
            ));
        }
        if hash.revision.0 < compact || hash.revision > self.facts.revision {
            return not_comparable(format!(
                "the snapshot only covers revisions {compact} to {}",
                self.facts.revision
            ));
        }

        Some(Ok(OfflineHash {
            revision: hash.revision,
            compact_revision: hash.compact_revision,
            hash: hash.hash,
        }))
    }

    /// Runs all checks of the `meta` bucket, and returns their findings.
    pub(super) fn check<R: ReadAt>(
        &self,
        db: &Db<R>,
        all_buckets: &[Bucket],
    ) -> Result<Vec<Finding>> {
        let mut findings = Vec::new();
        self.compare_with_manifest(&mut findings);
        self.check_compaction(&mut findings);

        let place = |key: &[u8]| format!("bucket meta, record {}", buckets::display(key));
        let facts = self.facts;
        if facts.raft_index.unwrap_or_default().0 == 0 {
            let message = "the consistent index is missing or zero; etcd would either fail to \
                start or reapply its WAL from the beginning";
            findings.push(kinds::META_INDEX.at(place(meta::CONSISTENT_INDEX), message));
        }
        if facts.raft_term.is_some_and(|term| term.0 == 0) {
            findings.push(kinds::META_TERM.at(place(meta::TERM), "the raft term is zero"));
        }

        let version = facts.storage_version.as_deref().map(str::parse::<EtcdVersion>);
        let is_known = |version: EtcdVersion| version.major == 3 && version.minor >= 5;
        if version.is_some_and(|parsed| !parsed.is_ok_and(is_known)) {
            let message = format!(
                "unknown storage version {:?}",
                facts.storage_version.as_deref().unwrap_or_default()
            );
            findings.push(kinds::META_STORAGE_VERSION.at(place(meta::STORAGE_VERSION), message));
        }

        if let Some(data) = schema::examine(db)? {
            findings.push(match data.describe_unknown() {
                Some(message) => kinds::CONTENTS_UNKNOWN.at("the database", message),
                None => {
                    kinds::VERSION_UNTESTED.at("the database", data.version.describe_untested())
                }
            });
        }

        if let Some(bucket) = all_buckets.iter().find(|bucket| bucket.name == buckets::META)
            && let Some(value) = db.get(bucket, meta::CONF_STATE)?
            && !serde_json::from_slice::<ConfStateJson>(&value)
                .is_ok_and(|state| !state.voters.is_empty())
        {
            findings.push(
                kinds::META_CONF_STATE
                    .at(place(meta::CONF_STATE), "the raft configuration lists no voting members"),
            );
        }
        Ok(findings)
    }

    fn check_compaction(&self, findings: &mut Vec<Finding>) {
        let facts = self.facts;
        let scheduled = facts.scheduled_compact;
        let finished = facts.finished_compact;
        let place = "bucket meta, record scheduledCompactRev";

        if let (Some(scheduled), Some(finished)) = (scheduled, finished)
            && finished > scheduled
        {
            let message = format!(
                "the last finished compaction (revision {finished}) is newer than the last \
                 scheduled one (revision {scheduled})"
            );
            findings.push(kinds::COMPACTION_ORDER.at(place, message));
        }

        if scheduled > finished {
            let revision = scheduled.unwrap_or_default();
            let message = format!("the compaction at revision {revision} was still in progress");
            findings.push(kinds::UNFINISHED.at(place, message));
        }

        let last = facts.last_row.unwrap_or(Revision::FIRST);
        let Some(compact) = facts.compact_revision.filter(|compact| *compact > last) else {
            return;
        };

        let message = format!(
            "the compact revision ({compact}) is newer than the last stored revision ({last})"
        );
        if self.keeps_tombstones_at_compact_revision() {
            findings.push(kinds::COMPACTION_BEYOND.at(place, message));
        } else {
            let message = message + ", because the revisions in between were deletions";
            findings.push(kinds::COMPACTION_TAIL.at(place, message));
        }
    }

    /// Returns `true` if the etcd version that wrote the database keeps a tombstone at exactly the
    /// compact revision (FORMATS.md 2.3). The compaction may still have been an older version's.
    fn keeps_tombstones_at_compact_revision(&self) -> bool {
        let server_version =
            self.manifest.and_then(|manifest| manifest.source.server_version.as_deref());
        server_version.is_some_and(|text| Behavior::KeepsLastTombstones.is_in(text))
            || self.facts.storage_version.is_some()
    }

    /// Reports each value in the snapshot manifest that differs from the database, except for the
    /// revision. Earlier builds could misread that in intact data, so the caller only warns.
    fn compare_with_manifest(&self, findings: &mut Vec<Finding>) {
        let Some(manifest) = self.manifest else { return };
        let facts = self.facts;
        let or_none = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
        let format_revision =
            |value: Option<Revision>| or_none(value.map(|value| value.to_string()));
        let comparisons = [
            (
                "compact revision",
                format_revision(manifest.compact_revision),
                format_revision(facts.compact_revision),
            ),
            ("database size", manifest.db_size.to_string(), facts.db_size.to_string()),
            (
                "raft index",
                or_none(manifest.raft_index.map(|index| index.0.to_string())),
                or_none(facts.raft_index.map(|index| index.0.to_string())),
            ),
            (
                "raft term",
                or_none(manifest.raft_term.map(|term| term.0.to_string())),
                or_none(facts.raft_term.map(|term| term.0.to_string())),
            ),
            (
                "storage version",
                or_none(manifest.source.storage_version.clone()),
                or_none(facts.storage_version.clone()),
            ),
        ];

        for (field, expected, actual) in comparisons {
            if expected != actual {
                let expected: String = expected.chars().take(80).collect();
                let message = format!(
                    "{field} mismatch: {expected} in the snapshot manifest, {actual} in the \
                     snapshot data"
                );
                findings.push(kinds::MANIFEST_DIFFERS.at("the snapshot manifest", message));
            }
        }
    }
}

/// Converts the error for an unreadable or duplicate record into a finding. Returns `None` for
/// other errors.
pub(super) fn record_error_to_finding(error: &crate::Error) -> Option<Finding> {
    let crate::Error::Row { bucket, key, .. } = error else { return None };
    let place = format!("bucket {bucket}, record {key}");
    let kind =
        if *bucket == buckets::display(buckets::KEY) { kinds::ROW_TWICE } else { findings::ROW };
    Some(kind.at(place, error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;
    use crate::format::bolt::writer::Writer;

    #[test]
    fn too_many_leases_are_a_finding() {
        let mut writer = Writer::create(Cursor::new(Vec::new()), 4096).unwrap();
        writer.bucket(buckets::LEASE).unwrap();
        for id in [1i64, 2, 3, -5] {
            let lease = disk::Lease { id: Some(id), ttl: Some(60), remaining_ttl: None };
            writer.row(&id.to_be_bytes(), &lease.encode_to_vec()).unwrap();
        }

        let db = Db::open(writer.finish().unwrap().into_inner()).unwrap();
        let buckets = db.buckets().unwrap();

        let within_limit = read_with_lease_limit(&db, &buckets, 4).unwrap();
        assert_eq!(
            (within_limit.lease_ids.unwrap(), within_limit.lease_count),
            (vec![-5, 1, 2, 3], 4)
        );

        let over_limit = read_with_lease_limit(&db, &buckets, 3).unwrap();
        assert_eq!((over_limit.lease_ids, over_limit.lease_count), (None, 4));
        assert!(over_limit.findings.iter().any(|finding| finding.code == "lease.unchecked"));
    }
}
