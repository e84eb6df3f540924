//! Injects defects into the restored data directories before etcd opens them.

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
use etcdr_schemas::{NoProgress, Revision};
use etcdr_setup::support::stop::StopFlag;

use super::abort::ScenarioAbort;
use super::defects::Defect;
use super::names;
use super::runner::{RestoredCluster, ScenarioRunner, database_path};
use crate::restore;

/// The number of most recent records to keep while searching for a live one.
const MAX_CANDIDATE_RECORDS: usize = 64;
/// An upper bound on the duration of a drill of a small database.
const MAX_DRILL_SECONDS: i64 = 300;
/// The name of the user that is added if the backup has no user to remove.
const EXTRA_USER_NAME: &[u8] = b"etcdr-drill";

impl ScenarioRunner<'_> {
    /// Injects the requested defect into the restored files, before the offline checks run.
    pub(super) async fn inject_file_defect(
        &mut self,
        restored: &RestoredCluster,
    ) -> Result<(), ScenarioAbort> {
        let Some(defect) = self.request.defect else { return Ok(()) };
        if matches!(defect, Defect::ForeignMember | Defect::WrongToken) {
            return self.replace_with_foreign_member(restored).await;
        }

        let bumped_revision = restored.receipt.hash_kv.revision;
        let member_id = restored.receipt.plan.members.first().map_or(0, |member_id| member_id.id.0);
        for name in self.member_names() {
            let db = database_path(&self.data_dir(name));
            let wal_dir = self.data_dir(name).join("member/wal");
            self.run_blocking(move || match defect {
                Defect::RowRemoved => remove_newest_record(&db),
                Defect::KeyDeleted => delete_key(&db, bumped_revision),
                Defect::LeaseDropped => remove_or_add_lease(&db),
                Defect::UserDropped => {
                    remove_or_add_record(&db, buckets::AUTH_USERS, &extra_user_record())
                }
                Defect::AlarmRaised => {
                    insert_record(&db, buckets::ALARM, (no_space_alarm_key(member_id), Vec::new()))
                }
                Defect::LogDamaged => corrupt_wal(&wal_dir),
                _ => Ok(()),
            })
            .await?;
        }
        Ok(())
    }

    /// Injects [`Defect::MemberDiffers`] after the offline checks, so that only the running members
    /// reveal it.
    pub(super) async fn inject_member_difference(&mut self) -> Result<(), ScenarioAbort> {
        if !self.has_defect(Defect::MemberDiffers) {
            return Ok(());
        }
        let last_member = self.member_names().last().copied().unwrap_or_default();
        let db = database_path(&self.data_dir(last_member));
        self.run_blocking(move || remove_newest_record(&db)).await
    }

    /// Replaces the last member's data directory with one that was restored for a different
    /// cluster.
    async fn replace_with_foreign_member(
        &self,
        restored: &RestoredCluster,
    ) -> std::result::Result<(), ScenarioAbort> {
        let abort = |error: &dyn etcdr_schemas::Diagnose| {
            ScenarioAbort::from_error(names::IDENTITY, "successful injection of the defect", error)
        };
        let manifest = &restored.manifest;
        let opened = restore::open_image(&self.repository, manifest, &self.identities).await;

        let mut options = self.restore_options(manifest)?;
        let last_member = self.member_names().last().copied().unwrap_or_default();
        options.token = "etcdr-drill-another".to_owned();
        options.targets.retain(|target| target.name == last_member);
        let foreign_dir = self.sandbox_dir.join("other");
        options.targets.iter_mut().for_each(|target| target.data_dir.clone_from(&foreign_dir));
        if self.has_defect(Defect::ForeignMember) {
            let single_member =
                InitialCluster::parse(&format!("{last_member}=unix://{last_member}:1"));
            options.initial_cluster = single_member.map_err(|error| abort(&error))?;
        }

        let planned = opened.map_err(|error| abort(&error))?.plan(options);
        let planned = planned.map_err(|error| abort(&error))?;
        let clock = Arc::clone(&self.caller.clock);
        let restored = planned.carry_out(clock, Arc::new(NoProgress), &StopFlag::default()).await;
        restored.map_err(|error| abort(&error))?;

        let target = self.data_dir(last_member);
        let moved = fs::remove_dir_all(&target).and_then(|()| fs::rename(&foreign_dir, &target));
        moved.map_err(|error| {
            ScenarioAbort::inconclusive(
                names::IDENTITY,
                "successful injection of the defect",
                error.to_string(),
                "",
            )
        })
    }
}

/// Removes the newest MVCC record that holds the current value of a key.
fn remove_newest_record(path: &Path) -> Result<()> {
    let Some((key, _)) = newest_live_record(path)? else { return Ok(()) };
    let remove = [(buckets::KEY.to_vec(), [key].into())].into();
    apply(path, &Patch { remove, ..Patch::default() }).map(drop)
}

/// Deletes a key by adding a tombstone just below the revision at which the drill counts keys.
fn delete_key(path: &Path, bumped_revision: Revision) -> Result<()> {
    let Some((_, key)) = newest_live_record(path)? else { return Ok(()) };
    let tombstone = RowKey { tombstone: true, ..RowKey::put(Revision(bumped_revision.0 - 1), 0) };
    insert_record(path, buckets::KEY, (tombstone.encode(), encode_protobuf_message(&[(1, &key)])))
}

/// Returns the bbolt key and the etcd key of the newest MVCC record that is still live.
fn newest_live_record(path: &Path) -> Result<Option<(Vec<u8>, Vec<u8>)>> {
    let db = Db::open(LocalFile::open(path)?)?;
    let Some(bucket) = db.bucket(buckets::KEY)? else { return Ok(None) };

    let mut candidates: VecDeque<(Vec<u8>, Vec<u8>)> = VecDeque::new();
    db.scan(&bucket, &mut |record_key, value| {
        let Some(key) = KeyValue::parse(value).map(|value| value.key) else {
            return Ok(ControlFlow::Continue(()));
        };
        candidates.retain(|(_, candidate_key)| candidate_key != key);
        // The record that bumps the revision has an empty key.
        if RowKey::parse(record_key).is_some_and(|record_key| !record_key.tombstone)
            && !key.is_empty()
        {
            candidates.push_back((record_key.to_vec(), key.to_vec()));
        }
        if candidates.len() > MAX_CANDIDATE_RECORDS {
            candidates.pop_front();
        }
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(candidates.pop_back())
}

/// Removes the lease with the longest TTL, or adds a lease if all existing ones could expire during
/// the drill.
fn remove_or_add_lease(path: &Path) -> Result<()> {
    let leases = records(&Db::open(LocalFile::open(path)?)?)?.leases;
    let longest =
        leases.into_iter().max_by_key(|(_, ttl)| *ttl).filter(|(_, ttl)| *ttl > MAX_DRILL_SECONDS);
    let Some((id, _)) = longest else {
        return insert_record(path, buckets::LEASE, extra_lease_record());
    };
    let remove = [(buckets::LEASE.to_vec(), [id.to_be_bytes().to_vec()].into())].into();
    apply(path, &Patch { remove, ..Patch::default() }).map(drop)
}

/// Removes the first record other than `root` from a small bucket, or inserts `extra_record` if
/// there is none.
fn remove_or_add_record(
    path: &Path,
    bucket: &[u8],
    extra_record: &(Vec<u8>, Vec<u8>),
) -> Result<()> {
    let db = Db::open(LocalFile::open(path)?)?;
    let mut first = None;
    if let Some(bucket) = db.bucket(bucket)? {
        db.scan(&bucket, &mut |key, _| {
            // Keep root, because the checks log in as that user.
            let is_root = key == b"root";
            first = (!is_root).then(|| key.to_vec());
            Ok(if is_root { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
    }

    let Some(key) = first else { return insert_record(path, bucket, extra_record.clone()) };
    let remove = [(bucket.to_vec(), [key].into())].into();
    apply(path, &Patch { remove, ..Patch::default() }).map(drop)
}

/// Inserts one key-value pair into a bbolt bucket.
pub(super) fn insert_record(path: &Path, bucket: &[u8], record: (Vec<u8>, Vec<u8>)) -> Result<()> {
    let insert = [(bucket.to_vec(), [record].into())].into();
    apply(path, &Patch { insert, ..Patch::default() }).map(drop)
}

/// Corrupts one byte near the start of every WAL segment.
fn corrupt_wal(dir: &Path) -> Result<()> {
    const CORRUPTED_BYTE_OFFSET: u64 = 40;
    for path in etcdr_restore_engine::wal::segment_names(dir)? {
        let damaged = OpenOptions::new().read(true).write(true).open(&path).and_then(|file| {
            let mut byte = [0];
            file.read_exact_at(&mut byte, CORRUPTED_BYTE_OFFSET)?;
            file.write_all_at(&[byte[0] ^ 1], CORRUPTED_BYTE_OFFSET)
        });
        damaged.map_err(|source| Error::Local { action: "change", path, source })?;
    }
    Ok(())
}

/// Encodes a protobuf message from pairs of a small field number and a byte string.
pub(super) fn encode_protobuf_message(fields: &[(u8, &[u8])]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (number, value) in fields {
        encoded.push(number << 3 | 2);
        push_varint(&mut encoded, value.len() as u64);
        encoded.extend_from_slice(value);
    }
    encoded
}

/// Appends `number` to `buffer` as a protobuf varint.
fn push_varint(buffer: &mut Vec<u8>, mut number: u64) {
    loop {
        let low = number.to_le_bytes()[0] & 0x7f;
        number >>= 7;
        if number == 0 {
            return buffer.push(low);
        }
        buffer.push(low | 0x80);
    }
}

fn extra_lease_record() -> (Vec<u8>, Vec<u8>) {
    // A lease with ID 7 and a TTL of one hour.
    (7u64.to_be_bytes().to_vec(), vec![0x08, 7, 0x10, 0x90, 0x1c])
}

fn extra_user_record() -> (Vec<u8>, Vec<u8>) {
    (EXTRA_USER_NAME.to_vec(), encode_protobuf_message(&[(1, EXTRA_USER_NAME)]))
}

/// Encodes the key under which etcd stores a member's NOSPACE alarm.
fn no_space_alarm_key(member_id: u64) -> Vec<u8> {
    let mut key = vec![0x08];
    push_varint(&mut key, member_id);
    key.extend([0x10, 1]);
    key
}
