//! What the member says of itself whose data directory a restore replaces.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use etcdr_schemas::pb::disk::WalMetadata;
use etcdr_schemas::{ClusterId, MemberId, Revision};
use prost::Message as _;

use super::targets::{SNAP, WAL};
use crate::disk::local::LocalFile;
use crate::error::Result;
use crate::format::bolt::Db;
use crate::format::facts::{self, FormerMember};
use crate::format::wal::{RecordKind, Segment, segment_names};
use crate::format::{buckets, wal};

/// Most requests that are counted; etcd writes its database after 10,000 at the latest.
const MOST_COUNTED: usize = 1 << 20;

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
pub fn requests_after(database: &Path) -> u64 {
    let index = || {
        let db = Db::open(LocalFile::open(database).ok()?).ok()?;
        facts::facts(&db).ok()?.raft_index
    };
    let log = database.parent().and_then(Path::parent).map(|member| member.join("wal"));
    let (Some(index), Some(log)) = (index(), log) else { return 0 };
    let mut after = BTreeSet::new();
    let read = wal::read_log(&log, &mut |entry| {
        // A leader begins with an entry without a request.
        let request = entry.index > index.0 && entry.data.is_some_and(|data| !data.is_empty());
        if request && after.len() < MOST_COUNTED {
            after.insert(entry.index);
        }
        Ok(())
    });
    read.map_or(0, |log| after.range(..=log.state.commit).count() as u64)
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
