//! What the member says of itself whose data directory a restore replaces.

use std::fs::File;
use std::io::BufReader;
use std::ops::ControlFlow;
use std::path::Path;

use etcdr_schemas::pb::disk::WalMetadata;
use etcdr_schemas::report::StopReason;
use etcdr_schemas::{ClusterId, MemberId, Revision};
use prost::Message as _;

use super::targets::{SNAP, WAL};
use crate::disk::local::LocalFile;
use crate::error::Result;
use crate::format::bolt::Db;
use crate::format::buckets;
use crate::format::facts::{self, FormerMember};
use crate::format::request::Proposal;
use crate::format::wal::survey::{Damage, Survey};
use crate::format::wal::{RecordKind, Segment, segment_names};

/// The member of a data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OldMember {
    /// The revision that its database has reached.
    pub revision: Revision,
    /// Its name and URLs, where they can be read.
    pub member: Option<FormerMember>,
    /// Its cluster, where its log can be read.
    pub cluster_id: Option<ClusterId>,
}

/// Reads a data directory that a restore is to replace. `None` where there is no database, or none
/// that can be read: a damaged one is no reason not to replace it.
#[must_use]
pub fn old_member(data_dir: &Path, wal_dir: Option<&Path>) -> Option<OldMember> {
    let db = Db::open(LocalFile::open(&data_dir.join(SNAP).join("db")).ok()?).ok()?;
    let revision = facts::facts(&db).ok()?.revision;
    let inside = data_dir.join(WAL);
    let logs = wal_dir.into_iter().chain([inside.as_path()]);
    let (cluster_id, id) = logs.filter_map(|log| ids(log).ok()?).next().unzip();
    let member = id.and_then(|id| {
        let bucket = db.bucket(buckets::MEMBERS).ok()??;
        let row = db.get(&bucket, id.to_string().as_bytes()).ok()??;
        serde_json::from_slice(&row).ok()
    });
    Some(OldMember { revision, member, cluster_id })
}

/// Requests in the log beside a database that the database does not have: what etcd had not written
/// to it yet when it was killed.
#[must_use]
#[deprecated(note = "use `unapplied_entries`, which also reports an unreadable WAL")]
pub fn requests_after(database: &Path) -> u64 {
    unapplied_entries(database).map_or(0, |unapplied| unapplied.requests)
}

/// What the WAL beside a member's database has beyond that database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unapplied {
    /// The number of readable requests that can change data, committed or not.
    pub requests: u64,
    /// The damage, if there may be more requests.
    pub damage: Option<Damage>,
}

/// Compares `snap/db` with the WAL beside it. Returns `None` if the database cannot be read.
#[must_use]
pub fn unapplied_entries(database: &Path) -> Option<Unapplied> {
    let db = Db::open(LocalFile::open(database).ok()?).ok()?;
    let index = facts::facts(&db).ok()?.raft_index.unwrap_or_default().0;
    let wal = Survey::of(&database.parent()?.parent()?.join("wal"));
    let tail = wal.tail(index);

    let mut requests = 0;
    let counted = wal.read(&tail, index.saturating_add(1)..=tail.last, &mut |entry| {
        let proposal = Proposal::decode(entry);
        requests += u64::from(proposal.is_none_or(|proposal| proposal.request.can_change_data()));
        Ok(ControlFlow::Continue(()))
    });
    let unreadable = counted
        .err()
        .map(|error| Damage { reason: StopReason::Unreadable, message: error.to_string() });
    let damage = unreadable.or(tail.damage).or_else(|| wal.first_damage().cloned());
    Some(Unapplied { requests, damage })
}

/// Whose log it is: each segment begins with that.
fn ids(log: &Path) -> Result<Option<(ClusterId, MemberId)>> {
    let names = segment_names(log)?;
    let Some((path, file)) = names.first().and_then(|path| Some((path, File::open(path).ok()?)))
    else {
        return Ok(None);
    };
    let size = file.metadata().map_or(0, |meta| meta.len());
    let mut segment = Segment::new(BufReader::new(file), path.clone(), size, 0, true);
    while let Some((kind, data)) = segment.next_record()? {
        match kind {
            RecordKind::Crc => {}
            RecordKind::Metadata => {
                let found = WalMetadata::decode(data).ok();
                return Ok(
                    found.map(|found| (ClusterId(found.cluster_id), MemberId(found.node_id)))
                );
            }
            _ => break,
        }
    }
    Ok(None)
}
