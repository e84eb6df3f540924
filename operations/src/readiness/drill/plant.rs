//! Plants defects in directories of the sandbox that no etcd has opened yet.

use std::collections::VecDeque;
use std::fs::{self, OpenOptions};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::bolt::patch::{Patch, apply};
use etcdr_restore_engine::check::records;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::mvcc::{KeyValue, RowKey};
use etcdr_restore_engine::{Error, Result, buckets};
use etcdr_schemas::{Hidden, Revision};

use super::abort::Abort;
use super::defects::Defect;
use super::names;
use super::rehearsal::{Rehearsal, Restored, database};
use crate::recovery::restore;
use crate::support::stop::StopFlag;

/// The newest rows among which one that counts is looked for.
const NEWEST: usize = 64;
/// Seconds that no drill of a small database takes.
const A_DRILL: i64 = 300;
/// What is added where there is nothing to take away.
const TOO_MANY: &[u8] = b"etcdr-drill";

impl Rehearsal<'_> {
    /// Defects that the files show.
    pub(super) async fn plant_before_boot(&mut self, restored: &Restored) -> Result<(), Abort> {
        let Some(defect) = self.request.defect else { return Ok(()) };
        if matches!(defect, Defect::ForeignMember | Defect::WrongToken) {
            return self.exchange_a_member(restored).await;
        }
        let raised = restored.receipt.hash_kv.revision;
        let member = restored.receipt.plan.members.first().map_or(0, |member| member.id.0);
        for name in self.names() {
            let db = database(&self.data_dir(name));
            let log = self.data_dir(name).join("member/wal");
            self.offline(move || match defect {
                Defect::RowRemoved => remove_row(&db),
                Defect::KeyDeleted => delete_key(&db, raised),
                Defect::LeaseDropped => drop_lease(&db),
                Defect::UserDropped => drop_record(&db, buckets::AUTH_USERS, &user_too_many()),
                Defect::AlarmRaised => insert(&db, buckets::ALARM, (alarm(member), Vec::new())),
                Defect::LogDamaged => damage_log(&log),
                _ => Ok(()),
            })
            .await?;
        }
        Ok(())
    }

    /// A defect that only the members themselves show.
    pub(super) async fn plant_at_boot(&mut self) -> Result<(), Abort> {
        if !self.breaks(Defect::MemberDiffers) {
            return Ok(());
        }
        let last = self.names().last().copied().unwrap_or_default();
        let db = database(&self.data_dir(last));
        self.offline(move || remove_row(&db)).await
    }

    /// Restores the last member once more, for another cluster.
    async fn exchange_a_member(&self, restored: &Restored) -> std::result::Result<(), Abort> {
        let abort = |error: &dyn etcdr_schemas::Diagnose| {
            Abort::of(names::IDENTITY, "successful injection of the defect", error)
        };
        let manifest = &restored.manifest;
        let opened = restore::open_image(&self.repository, manifest, &self.identities).await;
        let mut wanted = self.wanted(manifest)?;
        let last = self.names().last().copied().unwrap_or_default();
        wanted.token = "etcdr-drill-another".to_owned();
        wanted.targets.retain(|target| target.name == last);
        let other = self.place.join("other");
        wanted.targets.iter_mut().for_each(|target| target.data_dir.clone_from(&other));
        if self.breaks(Defect::ForeignMember) {
            let alone = InitialCluster::parse(&format!("{last}=unix://{last}:1"));
            wanted.initial_cluster = alone.map_err(|error| abort(&error))?;
        }
        let planned = opened.map_err(|error| abort(&error))?.plan(wanted);
        let planned = planned.map_err(|error| abort(&error))?;
        let clock = Arc::clone(&self.caller.clock);
        let done = planned.carry_out(clock, Arc::new(Hidden), &StopFlag::default()).await;
        done.map_err(|error| abort(&error))?;
        let target = self.data_dir(last);
        let moved = fs::remove_dir_all(&target).and_then(|()| fs::rename(&other, &target));
        moved.map_err(|error| {
            Abort::surroundings(
                names::IDENTITY,
                "successful injection of the defect",
                error.to_string(),
                "",
            )
        })
    }
}

/// Takes away the newest row that counts: the last change of a key that is not deleted.
fn remove_row(path: &Path) -> Result<()> {
    let Some(key) = newest_live_row(path)?.map(|(row, _)| row) else { return Ok(()) };
    let remove = [(buckets::KEY.to_vec(), [key].into())].into();
    apply(path, &Patch { remove, ..Patch::default() }).map(drop)
}

/// Deletes a key below the revision at which keys are counted.
fn delete_key(path: &Path, raised: Revision) -> Result<()> {
    let Some((_, key)) = newest_live_row(path)? else { return Ok(()) };
    let row = RowKey { tombstone: true, ..RowKey::put(Revision(raised.0 - 1), 0) };
    insert(path, buckets::KEY, (row.encode(), message(&[(1, &key)])))
}

/// The key of the row, and the user's key in it.
fn newest_live_row(path: &Path) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
    let db = Db::open(LocalFile::open(path)?)?;
    let Some(bucket) = db.bucket(buckets::KEY)? else { return Ok(None) };
    let mut newest: VecDeque<(Vec<u8>, Vec<u8>)> = VecDeque::new();
    db.scan(&bucket, &mut |row, value| {
        let Some(key) = KeyValue::parse(value).map(|value| value.key) else {
            return Ok(ControlFlow::Continue(()));
        };
        newest.retain(|(_, known)| known != key);
        // The row that raises the revision has no key.
        if RowKey::parse(row).is_some_and(|row| !row.tombstone) && !key.is_empty() {
            newest.push_back((row.to_vec(), key.to_vec()));
        }
        if newest.len() > NEWEST {
            newest.pop_front();
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(newest.pop_back())
}

/// Takes away the longest lease; short ones may expire by themselves.
fn drop_lease(path: &Path) -> Result<()> {
    let leases = records(&Db::open(LocalFile::open(path)?)?)?.leases;
    let longest = leases.into_iter().max_by_key(|(_, ttl)| *ttl).filter(|(_, ttl)| *ttl > A_DRILL);
    let Some((id, _)) = longest else { return insert(path, buckets::LEASE, lease_too_many()) };
    let remove = [(buckets::LEASE.to_vec(), [id.to_be_bytes().to_vec()].into())].into();
    apply(path, &Patch { remove, ..Patch::default() }).map(drop)
}

/// Takes away the first row of a small bucket; where there is none, adds one that is too many.
fn drop_record(path: &Path, bucket: &[u8], too_many: &(Vec<u8>, Vec<u8>)) -> Result<()> {
    let db = Db::open(LocalFile::open(path)?)?;
    let mut first = None;
    if let Some(bucket) = db.bucket(bucket)? {
        db.scan(&bucket, &mut |key, _| {
            // Without root nobody gets in to see that.
            let spared = key == b"root";
            first = (!spared).then(|| key.to_vec());
            Ok(if spared { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
    }
    let Some(key) = first else { return insert(path, bucket, too_many.clone()) };
    let remove = [(bucket.to_vec(), [key].into())].into();
    apply(path, &Patch { remove, ..Patch::default() }).map(drop)
}

/// Puts one row into a bucket.
pub(super) fn insert(path: &Path, bucket: &[u8], row: (Vec<u8>, Vec<u8>)) -> Result<()> {
    let insert = [(bucket.to_vec(), [row].into())].into();
    apply(path, &Patch { insert, ..Patch::default() }).map(drop)
}

/// Flips a byte of the first record's data.
fn damage_log(dir: &Path) -> Result<()> {
    const PLACE: u64 = 40;
    for path in etcdr_restore_engine::wal::segment_names(dir)? {
        let damaged = OpenOptions::new().read(true).write(true).open(&path).and_then(|file| {
            let mut byte = [0];
            file.read_exact_at(&mut byte, PLACE)?;
            file.write_all_at(&[byte[0] ^ 1], PLACE)
        });
        damaged.map_err(|source| Error::Local { action: "change", path, source })?;
    }
    Ok(())
}

/// A protobuf message of short byte fields.
pub(super) fn message(fields: &[(u8, &[u8])]) -> Vec<u8> {
    let mut message = Vec::new();
    for (number, value) in fields {
        message.push(number << 3 | 2);
        varint(&mut message, value.len() as u64);
        message.extend_from_slice(value);
    }
    message
}

fn varint(message: &mut Vec<u8>, mut number: u64) {
    loop {
        let low = number.to_le_bytes()[0] & 0x7f;
        number >>= 7;
        if number == 0 {
            return message.push(low);
        }
        message.push(low | 0x80);
    }
}

fn lease_too_many() -> (Vec<u8>, Vec<u8>) {
    // Lease 7, of an hour.
    (7u64.to_be_bytes().to_vec(), vec![0x08, 7, 0x10, 0x90, 0x1c])
}

fn user_too_many() -> (Vec<u8>, Vec<u8>) {
    (TOO_MANY.to_vec(), message(&[(1, TOO_MANY)]))
}

/// The alarm NOSPACE of a member.
fn alarm(member: u64) -> Vec<u8> {
    let mut key = vec![0x08];
    varint(&mut key, member);
    key.extend([0x10, 1]);
    key
}
