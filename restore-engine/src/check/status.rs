//! What a database says in short: the figures of `snapshot status` (hash, revision, number of keys,
//! size), and its leases, users and roles.
//!
//! The hash covers every bucket, name and rows, with nothing left out (FORMATS.md 3). All
//! tools agree on it, on revision and size; the number of keys is that of all rows up to 3.5 and
//! that of live keys from 3.6 on.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use etcdr_schemas::pb::disk;
use etcdr_schemas::{ReadAt, Revision};
use prost::Message as _;

use crate::format::bolt::Db;
use crate::format::fields::{Fields, Value};
use crate::format::mvcc::{Combine, Sum};
use crate::format::{buckets, facts};
use crate::scan::hash;
use crate::{Error, Result};

/// Threads of [`status`].
const WORKERS: usize = 2;

/// The answer of `snapshot status`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C over all buckets: what the tools print as `hash`.
    pub hash: u32,
    /// Revision of the last row of bucket `key`; 0 when there is none. Not raised by compaction
    /// markers.
    pub revision: Revision,
    /// Rows of all buckets: `totalKey` of etcdctl 3.4 and etcdutl 3.5.
    pub rows: u64,
    /// Keys that are not deleted: `totalKey` of etcdutl 3.6. The empty key that a raised revision
    /// leaves counts.
    pub live_keys: u64,
    /// Bytes of the database, without the digest.
    pub total_size: u64,
    /// Version of the storage schema: `version` of etcdutl 3.6.
    pub storage_version: Option<String>,
}

/// Reads a whole database, which should have passed the structural check: the tools run theirs
/// first.
///
/// # Errors
/// When a page is damaged or cannot be read, or a row of bucket `key` is not what etcd writes.
pub fn status<R: ReadAt>(db: &Db<R>) -> Result<Status> {
    status_with(db, WORKERS)
}

/// [`status`] on `workers` threads.
///
/// # Errors
/// See [`status`].
pub fn status_with<R: ReadAt>(db: &Db<R>, workers: usize) -> Result<Status> {
    let combine = Combine::new();
    let mut status = Status {
        hash: 0,
        revision: Revision(0),
        rows: 0,
        live_keys: 0,
        total_size: db.size(),
        storage_version: facts::facts(db)?.storage_version,
    };
    let mut all = Sum::default();
    for bucket in db.buckets()? {
        all.feed(&bucket.name);
        if bucket.name == buckets::KEY {
            let key = hash::all_rows(db, &bucket, workers)?;
            all = combine.join(all, key.sum);
            status.rows += key.rows;
            status.live_keys = key.live;
            status.revision = key.last.map_or(Revision(0), |row| row.main);
            continue;
        }
        db.scan(&bucket, &mut |key, value| {
            all.feed(key);
            all.feed(value);
            status.rows += 1;
            Ok(ControlFlow::Continue(()))
        })?;
    }
    status.hash = all.crc();
    Ok(status)
}

// Leases, users and roles of a database one by one, as a member lists them.

/// Most leases, users and roles together: each takes about a hundred bytes here.
const MAX_RECORDS: u64 = 1 << 20;

/// What the small buckets list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records {
    /// Leases: id, and the seconds that were granted.
    pub leases: BTreeMap<i64, i64>,
    /// Users, and their roles.
    pub users: BTreeMap<String, BTreeSet<String>>,
    /// Roles.
    pub roles: BTreeSet<String>,
    /// Whether authentication is on.
    pub auth_enabled: bool,
}

/// Reads the records of a database. Rows that are no records are left out: level `semantic` reports
/// them.
///
/// # Errors
/// When a page is damaged or cannot be read; [`Error::Limit`] for more than a million records.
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
        db.scan(&bucket, &mut |key, value| {
            count += 1;
            if count > MAX_RECORDS {
                return Err(Error::Limit { what: "leases, users and roles", limit: MAX_RECORDS });
            }
            records.take(name, key, value);
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(records)
}

impl Records {
    fn take(&mut self, bucket: &[u8], key: &[u8], value: &[u8]) {
        let name = || String::from_utf8_lossy(key).into_owned();
        match bucket {
            buckets::LEASE => {
                if let Ok(lease) = disk::Lease::decode(value) {
                    let (id, ttl) = (lease.id.unwrap_or_default(), lease.ttl.unwrap_or_default());
                    self.leases.insert(id, ttl);
                }
            }
            buckets::AUTH if key == buckets::auth::ENABLED => self.auth_enabled = value == [1],
            buckets::AUTH_USERS => {
                let role = |field| match field {
                    Some((3, Value::Bytes(role))) => Some(String::from_utf8_lossy(role).into()),
                    _ => None,
                };
                self.users.insert(name(), Fields::of(value).filter_map(role).collect());
            }
            buckets::AUTH_ROLES => {
                self.roles.insert(name());
            }
            _ => {}
        }
    }
}
