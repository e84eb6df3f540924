//! Computes the values of `snapshot status` (hash, revision, key count and size), and lists the
//! leases, users and roles of a database.
//!
//! The hash covers the name and every record of every bucket (FORMATS.md 3). All versions of etcd's
//! tools agree on the hash, the revision and the size. Up to 3.5, the key count is the number of
//! records in all buckets; from 3.6 on, it is the number of live keys.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use etcdr_schemas::pb::disk;
use etcdr_schemas::{ReadAt, Revision};
use prost::Message as _;

use crate::format::bolt::Db;
use crate::format::fields::{ProtobufFields, ProtobufValue};
use crate::format::mvcc::{CrcCombiner, RunningCrc};
use crate::format::{buckets, facts};
use crate::scan::hash;
use crate::{Error, Result};

/// The values that `etcdutl snapshot status` reports for a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// The CRC-32C of all buckets, which etcd's tools print as `hash`.
    pub hash: u32,
    /// The revision of the last record in the `key` bucket, or 0 if the bucket is empty. A higher
    /// compact revision does not affect this value.
    pub revision: Revision,
    /// The number of records in all buckets, which etcdctl 3.4 and etcdutl 3.5 print as `totalKey`.
    pub rows: u64,
    /// The number of keys that are not deleted, which etcdutl 3.6 prints as `totalKey`. This
    /// includes the empty key that a revision bump writes.
    pub live_keys: u64,
    /// The size of the database in bytes, excluding the trailing checksum.
    pub total_size: u64,
    /// The version of the storage schema, which etcdutl 3.6 prints as `version`.
    pub storage_version: Option<String>,
}

/// Reads a whole database on `workers` threads, and computes its [`Status`].
///
/// The database should have passed the structural check, because etcd's tools also run theirs
/// first.
///
/// # Errors
/// Fails if a page is corrupt or unreadable, or if a record in the `key` bucket is invalid.
pub fn status<R: ReadAt>(db: &Db<R>, workers: usize) -> Result<Status> {
    let combine = CrcCombiner::new();
    let mut status = Status {
        hash: 0,
        revision: Revision(0),
        rows: 0,
        live_keys: 0,
        total_size: db.size(),
        storage_version: facts::facts(db)?.storage_version,
    };

    let mut sum = RunningCrc::default();
    for bucket in db.buckets()? {
        sum.update(&bucket.name);
        if bucket.name == buckets::KEY {
            let totals = hash::scan_key_bucket(db, &bucket, workers)?;
            sum = combine.combine(sum, totals.checksum);
            status.rows += totals.record_count;
            status.live_keys = totals.live_keys;
            status.revision = totals.last_record.map_or(Revision(0), |row| row.main);
            continue;
        }

        db.scan(&bucket, &mut |key, value| {
            sum.update(key);
            sum.update(value);
            status.rows += 1;
            Ok(ControlFlow::Continue(()))
        })?;
    }

    status.hash = sum.crc();
    Ok(status)
}

// Listing of leases, users and roles, in the form that a running member reports them.

/// The maximum total number of leases, users and roles. Each takes about 100 bytes of memory.
const MAX_LEASE_AND_AUTH_RECORDS: u64 = 1 << 20;

/// The leases, users, roles and authentication status stored in a database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records {
    /// The granted TTL of each lease in seconds, by lease ID.
    pub leases: BTreeMap<i64, i64>,
    /// The roles of each user, by user name.
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// The names of all roles.
    pub roles: BTreeSet<String>,
    /// Whether authentication is enabled.
    pub auth_enabled: bool,
}

/// Reads the leases, users and roles of a database. Values that cannot be decoded are skipped,
/// because the `semantic` level reports them.
///
/// # Errors
/// Fails if a page is corrupt or unreadable. Returns [`Error::Limit`] if there are more than about
/// a million records.
pub fn records<R: ReadAt>(db: &Db<R>) -> Result<Records> {
    let mut records = Records::default();
    let mut count = 0;
    for bucket in db.buckets()? {
        let name = bucket.name.as_slice();
        if ![buckets::LEASE, buckets::AUTH, buckets::AUTH_USERS, buckets::AUTH_ROLES]
            .contains(&name)
        {
            continue;
        }

        db.scan_in_batches(&bucket, &mut |key, value| {
            count += 1;
            if count > MAX_LEASE_AND_AUTH_RECORDS {
                return Err(Error::Limit {
                    what: "leases, users and roles",
                    limit: MAX_LEASE_AND_AUTH_RECORDS,
                });
            }
            records.add_record(name, key, value);
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(records)
}

impl Records {
    fn add_record(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) {
        let name = || String::from_utf8_lossy(key).into_owned();
        match bucket {
            buckets::LEASE => {
                if let Ok(lease) = disk::Lease::decode(value) {
                    let id = lease.id.unwrap_or_default();
                    let ttl = lease.ttl.unwrap_or_default();
                    self.leases.insert(id, ttl);
                }
            }
            buckets::AUTH if key == buckets::auth::ENABLED => self.auth_enabled = value == [1],
            buckets::AUTH_USERS => {
                // Field 3 of `authpb.User` lists the user's roles.
                let parse_role = |field| match field {
                    Some((3, ProtobufValue::Bytes(role))) => {
                        Some(String::from_utf8_lossy(role).into())
                    }
                    _ => None,
                };
                self.users
                    .insert(name(), ProtobufFields::new(value).filter_map(parse_role).collect());
            }
            buckets::AUTH_ROLES => {
                self.roles.insert(name());
            }
            _ => {}
        }
    }
}
