//! Reads the revision, identity and unapplied WAL entries of the member that a restore replaces.

use std::fs::File;
use std::io::BufReader;
use std::ops::ControlFlow;
use std::path::Path;

use etcdr_schemas::pb::disk::WalMetadata;
use etcdr_schemas::report::StopReason;
use etcdr_schemas::{ClusterId, MemberId, Revision};
use prost::Message as _;

use super::targets::{SNAP_DIR, WAL_DIR};
use crate::disk::local::LocalFile;
use crate::error::Result;
use crate::format::bolt::Db;
use crate::format::buckets;
use crate::format::facts::{self, FormerMember};
use crate::format::request::RaftProposal;
use crate::format::wal::survey::{Damage, Survey};
use crate::format::wal::{RecordKind, Segment, segment_names};

/// The member that owns an existing data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OldMember {
    /// The current revision of the member's database.
    pub revision: Revision,
    /// The member's name and URLs, or `None` if they cannot be read.
    pub member: Option<FormerMember>,
    /// All members that the database lists.
    pub members: Vec<FormerMember>,
    /// The member's cluster ID, or `None` if the WAL cannot be read.
    pub cluster_id: Option<ClusterId>,
}

/// Reads the member from a data directory that a restore will replace. Returns `None` if the
/// database is missing or unreadable, because corruption must not prevent the replacement.
#[must_use]
pub fn old_member(data_dir: &Path, wal_dir: Option<&Path>) -> Option<OldMember> {
    let db = Db::open(LocalFile::open(&data_dir.join(SNAP_DIR).join("db")).ok()?).ok()?;
    let revision = facts::facts(&db).ok()?.revision;

    let default_wal_dir = data_dir.join(WAL_DIR);
    let wal_dirs = wal_dir.into_iter().chain([default_wal_dir.as_path()]);
    let (cluster_id, member_id) = wal_dirs.filter_map(wal_ids).next().unzip();
    let member = member_id.and_then(|id| {
        let bucket = db.bucket(buckets::MEMBERS).ok()??;
        let record = db.get(&bucket, id.to_string().as_bytes()).ok()??;
        serde_json::from_slice(&record).ok()
    });
    Some(OldMember { revision, member, members: facts::read_former_members(&db), cluster_id })
}

/// Returns `true` if a database is readable but has no bucket for keys, like those that
/// `etcdctl backup` writes. etcd creates that bucket before it accepts a request.
#[must_use]
pub fn lacks_v3_store(database: &Path) -> bool {
    let key_bucket = || Db::open(LocalFile::open(database)?)?.bucket(buckets::KEY);
    matches!(key_bucket(), Ok(None))
}

/// A summary of the WAL entries that are not yet applied to a member's database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnappliedEntries {
    /// The number of readable requests that can change data, committed or not.
    pub requests: u64,
    /// The WAL corruption, if any. A corrupt WAL may contain more requests than were counted.
    pub damage: Option<Damage>,
}

/// Compares `snap/db` with the member's WAL. Returns `None` if the database cannot be read.
#[must_use]
pub fn unapplied_entries(database: &Path) -> Option<UnappliedEntries> {
    let db = Db::open(LocalFile::open(database).ok()?).ok()?;
    let index = facts::facts(&db).ok()?.raft_index.unwrap_or_default().0;
    let wal = Survey::from_dir(&database.parent()?.parent()?.join("wal"));
    let tail = wal.tail(index);

    let mut requests = 0;
    let read_result = wal.read(&tail, index.saturating_add(1)..=tail.last, &mut |entry| {
        let proposal = RaftProposal::decode(entry);
        requests += u64::from(proposal.is_none_or(|proposal| proposal.request.can_change_data()));
        Ok(ControlFlow::Continue(()))
    });
    let unreadable = read_result
        .err()
        .map(|error| Damage { reason: StopReason::Unreadable, message: error.to_string() });
    let damage = unreadable.or(tail.damage).or_else(|| wal.first_damage().cloned());
    Some(UnappliedEntries { requests, damage })
}

/// Returns the IDs of the member that owns a WAL, or `None` if they cannot be read.
#[must_use]
pub fn wal_ids(wal_dir: &Path) -> Option<(ClusterId, MemberId)> {
    read_wal_ids(wal_dir).ok()?
}

/// Reads the cluster and member IDs from the metadata record at the start of the first WAL segment.
fn read_wal_ids(wal_dir: &Path) -> Result<Option<(ClusterId, MemberId)>> {
    let segment_paths = segment_names(wal_dir)?;
    let Some((path, file)) =
        segment_paths.first().and_then(|path| Some((path, File::open(path).ok()?)))
    else {
        return Ok(None);
    };

    let size = file.metadata().map_or(0, |meta| meta.len());
    let mut segment = Segment::new(BufReader::new(file), path.clone(), size, 0, true);
    while let Some((kind, data)) = segment.next_record()? {
        match kind {
            RecordKind::Crc => {}
            RecordKind::Metadata => {
                let metadata = WalMetadata::decode(data).ok();
                return Ok(metadata
                    .map(|metadata| (ClusterId(metadata.cluster_id), MemberId(metadata.node_id))));
            }
            _ => break,
        }
    }
    Ok(None)
}
