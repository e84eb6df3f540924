//! Checks the database, WAL and raft snapshot of a member's data directory, individually and
//! against each other.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use etcdr_schemas::pb::disk::{ConfChange, Entry};
use etcdr_schemas::report::{Finding, FindingKind};
use etcdr_schemas::{Behavior, ClusterId, EtcdVersion, MemberId, Progress, RaftIndex, ReadAt};
use prost::Message as _;
use serde::Deserialize;

use super::error_to_finding;
use super::semantic::{self, DatabaseVerdict, Semantic};
use super::structure::Structure;
use crate::disk::local::{FileLock, LocalFile};
use crate::error::{Error, Result};
use crate::findings;
use crate::format::bolt::Db;
use crate::format::snap::{self, SnapFacts};
use crate::format::wal::{self, ENTRY_CONF_CHANGE, LogFacts};
use crate::format::{buckets, schema};

/// The WAL frame length at which etcd 3.4 and 3.5.0 to 3.5.4 fail instead of truncating the frame.
const OLD_ETCD_MAX_WAL_FRAME_BYTES: u64 = 10 << 20;

/// The result of checking a data directory.
#[derive(Debug, Clone)]
pub struct DataDir {
    /// The ID of the member that owns the data directory.
    pub member: MemberId,
    /// The ID of the member's cluster.
    pub cluster: ClusterId,
    /// The cluster version stored in the database, or `None` if the members had not agreed on one
    /// yet.
    pub cluster_version: Option<EtcdVersion>,
    /// The oldest etcd version that starts on the database, or `None` if it names none. During a
    /// downgrade, this can be above the cluster version.
    pub needed_version: Option<EtcdVersion>,
    /// A summary of the WAL.
    pub log: LogFacts,
    /// A summary of the raft snapshot that etcd would load on startup, if there is one.
    pub raft_snapshot: Option<SnapFacts>,
    /// The result of the structural check of the database.
    pub structure: Structure,
    /// The problems found in the database structure, the WAL and the raft snapshot, and any
    /// inconsistencies between them.
    pub findings: Vec<Finding>,
    /// The problems found in the database's records, if the records were checked. These problems do
    /// not prevent etcd from starting.
    pub rows: Vec<Finding>,
}

/// Checks that the database, WAL and raft snapshot of a data directory are intact and consistent
/// with each other.
///
/// FORMATS.md 4.5 lists the conditions that prevent etcd from starting. The database is checked on
/// all CPUs.
///
/// # Errors
/// Fails if a file is missing or unreadable. Returns [`Error::Wal`] or [`Error::Snap`] if
/// corruption leaves nothing to compare.
pub fn data_dir(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    progress: &dyn Progress,
) -> Result<DataDir> {
    let workers = etcdr_schemas::workers::for_pages();
    check_data_dir(data_dir, wal_dir, |file| semantic::examine(file, None, workers, progress))
}

/// Like [`data_dir`], but skips the database pages that etcd does not read on startup.
///
/// # Errors
/// See [`data_dir`].
pub fn data_dir_quickly(data_dir: &Path, wal_dir: Option<&Path>) -> Result<DataDir> {
    check_data_dir(data_dir, wal_dir, |file| {
        let structure = match Db::open(file) {
            Ok(db) => Structure::from_findings(&db, Vec::new())?,
            Err(error) => Structure { facts: None, findings: vec![error_to_finding(error)?] },
        };
        Ok(DatabaseVerdict { structure, semantic: None })
    })
}

/// Checks a data directory, using `check_database` to verify its database file.
fn check_data_dir(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    check_database: impl FnOnce(LocalFile) -> Result<DatabaseVerdict>,
) -> Result<DataDir> {
    let default_wal_dir = data_dir.join("member/wal");
    let snap_dir = data_dir.join("member/snap");

    let mut changes = MembershipChanges::default();
    let log = wal::read_log(wal_dir.unwrap_or(&default_wal_dir), &mut |entry| {
        changes.record_wal_entry(&entry);
        Ok(())
    })?;

    let selection = select_raft_snapshot(&snap_dir, Some(&log))?;
    let db_path = selection.database_path(&snap_dir);
    let DatabaseVerdict { structure, semantic } = check_database(LocalFile::open(&db_path)?)?;
    let rows = semantic.map_or_else(Vec::new, |Semantic { findings, .. }| findings);

    let mut findings = [structure.findings.clone(), selection.skipped.clone()].concat();
    let member = MemberId(log.metadata.node_id);
    let consistent_index =
        structure.facts.as_ref().map(|facts| facts.raft_index.unwrap_or_default());
    findings.extend(selection.check_start(&log, consistent_index));
    let raft_snapshot = selection.selected.map(|(_, snap)| snap);

    let mut cluster_version = None;
    let mut needed_version = None;
    if let Some(consistent_index) = consistent_index {
        let db = Db::open(LocalFile::open(&db_path)?)?;
        if get_bucket_value(&db, buckets::MEMBERS, member.to_string().as_bytes())?.is_none() {
            findings.push(unknown_member_finding(member));
        }
        if let Some(members) = read_members(&db)?.filter(|_| selection.wal_mark.is_none()) {
            let log = (&log, &changes);
            findings.extend(compare_members_with_wal(
                raft_snapshot.as_ref(),
                log,
                consistent_index,
                &members,
            ));
        }

        needed_version = schema::marked_version(&db)?;
        let version = get_bucket_value(&db, buckets::CLUSTER, buckets::cluster::VERSION)?;
        cluster_version = version.and_then(|text| std::str::from_utf8(&text).ok()?.parse().ok());
        cluster_version =
            cluster_version.filter(|version| !is_placeholder_cluster_version(*version));
    }

    let cluster = ClusterId(log.metadata.cluster_id);
    Ok(DataDir {
        member,
        cluster,
        cluster_version,
        needed_version,
        log,
        raft_snapshot,
        structure,
        findings,
        rows,
    })
}

/// Returns `true` if a running etcd is using a data directory, as indicated by the lock on its
/// database.
///
/// # Errors
/// Returns [`Error::Local`] if the database cannot be opened.
pub fn is_in_use(data_dir: &Path) -> Result<bool> {
    is_database_locked(&data_dir.join("member/snap/db"))
}

/// Returns `true` if a running etcd holds the lock on a database file.
///
/// # Errors
/// Returns [`Error::Local`] if the file exists but cannot be opened.
pub fn is_database_locked(database: &Path) -> Result<bool> {
    Ok(database.is_file() && FileLock::try_exclusive(database)?.is_none())
}

/// Builds the finding for a WAL whose member is not listed in the database.
pub(crate) fn unknown_member_finding(member: MemberId) -> Finding {
    let message = format!(
        "the WAL belongs to member {member}, which is not listed in the database; etcd 3.6 and \
         later will fail to start"
    );
    findings::MEMBER_UNKNOWN.at("bucket members", message)
}

/// Returns `true` for the placeholder cluster version 3.0, which etcd writes until it has received
/// the versions of all members.
const fn is_placeholder_cluster_version(version: EtcdVersion) -> bool {
    version.major == 3 && version.minor == 0
}

/// The raft snapshot that etcd would load from a data directory, and the newer ones that it would
/// skip.
#[derive(Debug, Default)]
pub(crate) struct RaftSnapshotSelection {
    /// The newest raft snapshot that is readable and recorded in the WAL. etcd loads it on startup
    /// up to version 3.6; later versions load none.
    pub(crate) selected: Option<(PathBuf, SnapFacts)>,
    /// A finding for each newer raft snapshot that etcd would skip.
    pub(crate) skipped: Vec<Finding>,
    /// The index of the WAL's last committed snapshot record, if every etcd that can start on the
    /// data starts from that record. `selected` is then only reported. etcd writes no `.snap` files
    /// after 3.7 (etcd#22263).
    pub(crate) wal_mark: Option<u64>,
}

impl RaftSnapshotSelection {
    /// Returns the path of the database file in `dir` that etcd would open on startup.
    pub(crate) fn database_path(&self, dir: &Path) -> PathBuf {
        let selected = self.selected.as_ref().map(|(_, snap)| snap.metadata.index);
        database_path(dir, self.wal_mark.or(selected))
    }

    /// Returns the reasons why etcd could not start. See [`check_etcd_can_start`].
    pub(crate) fn check_start(&self, log: &LogFacts, index: Option<RaftIndex>) -> Vec<Finding> {
        match (self.wal_mark, &self.selected) {
            (Some(mark), _) => check_etcd_can_start(log, Start::WalRecord(mark), index),
            (None, Some((_, snap))) => check_etcd_can_start(log, Start::File(snap), index),
            (None, None) => check_etcd_can_start(log, Start::NoFile, index),
        }
    }
}

/// The point from which etcd replays its WAL.
#[derive(Clone, Copy)]
enum Start<'a> {
    /// The WAL's snapshot record with this index.
    WalRecord(u64),
    File(&'a SnapFacts),
    NoFile,
}

/// Returns the index of the last snapshot record that is committed, or 0.
fn last_committed_mark(log: &LogFacts) -> u64 {
    let mut marks = log.snapshot_marks.iter().rev().map(|(index, _)| *index);
    marks.find(|index| *index <= log.state.commit).unwrap_or_default()
}

/// Returns `true` if a database can be read, and needs an etcd that reads no `.snap` files.
fn needs_no_raft_snapshot_file(path: &Path) -> bool {
    let db = LocalFile::open(path).and_then(Db::open);
    let Ok(Some(version)) = db.and_then(|db| schema::marked_version(&db)) else { return false };
    version.has(Behavior::IgnoresRaftSnapshotFiles)
}

/// Selects a raft snapshot in the same way as etcd does on startup.
///
/// After a power failure, the newest file may be empty or not recorded in the WAL. If `log` is
/// `None`, the newest readable file is selected.
pub(crate) fn select_raft_snapshot(
    dir: &Path,
    log: Option<&LogFacts>,
) -> Result<RaftSnapshotSelection> {
    let from_files = select_raft_snapshot_file(dir, log);
    let wal_mark = log.map(last_committed_mark);
    if wal_mark.is_some() && needs_no_raft_snapshot_file(&database_path(dir, wal_mark)) {
        let selected = from_files.unwrap_or_default().selected;
        return Ok(RaftSnapshotSelection { selected, skipped: Vec::new(), wal_mark });
    }
    from_files
}

fn select_raft_snapshot_file(dir: &Path, log: Option<&LogFacts>) -> Result<RaftSnapshotSelection> {
    let read_error = |source| Error::io("read", dir, source);
    let entries = std::fs::read_dir(dir).map_err(read_error)?;
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    let mut paths = paths.collect::<std::io::Result<Vec<_>>>().map_err(read_error)?;
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "snap"));
    // The file names start with the term and index, so this sorts them from oldest to newest.
    paths.sort();

    let mut selection = RaftSnapshotSelection::default();
    for path in paths.into_iter().rev() {
        let reason = match snap::load(&path)? {
            Some(snap) if log.is_none_or(|log| log.has_committed_snapshot(&snap.metadata)) => {
                selection.selected = Some((path, snap));
                break;
            }
            Some(_) => "is not recorded in the WAL",
            None => "cannot be read",
        };
        let message = format!("{} {reason}", path.display());
        selection.skipped.push(findings::SNAP_SKIPPED.at("raft snapshot", message));
    }
    Ok(selection)
}

/// Returns the path of the database file that etcd would open on startup.
///
/// A database received from the leader is stored next to the local one until its raft snapshot is
/// applied. etcd uses the received database if the local one is older than that raft snapshot.
fn database_path(dir: &Path, snapshot_index: Option<u64>) -> PathBuf {
    let local = dir.join("db");
    let Some(index) = snapshot_index else { return local };
    let received = dir.join(format!("{index:016x}.snap.db"));

    // An unreadable local database is still selected, so that its corruption is reported.
    let is_local_behind = || {
        !local.exists()
            || read_consistent_index(&local).is_ok_and(|local_index| local_index < index)
    };
    if received.is_file() && is_local_behind() { received } else { local }
}

/// Returns the last raft index applied to a database, or 0 if none is stored.
fn read_consistent_index(path: &Path) -> Result<u64> {
    let db = Db::open(LocalFile::open(path)?)?;
    let index = get_bucket_value(&db, buckets::META, buckets::meta::CONSISTENT_INDEX)?;
    Ok(index.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes))
}

fn get_bucket_value(db: &Db<LocalFile>, bucket: &[u8], key: &[u8]) -> Result<Option<Vec<u8>>> {
    let Some(bucket) = db.bucket(bucket)? else { return Ok(None) };
    db.get(&bucket, key)
}

/// Checks that the WAL, raft snapshot and database are consistent enough for etcd to start.
/// `consistent_index` is the database's last applied index, if it is readable.
fn check_etcd_can_start(
    log: &LogFacts,
    start: Start<'_>,
    consistent_index: Option<RaftIndex>,
) -> Vec<Finding> {
    let mut problems = Vec::new();
    let mut report =
        |kind: FindingKind, place, message: String| problems.push(kind.at(place, message));
    if let Some((path, offset)) = &log.torn {
        let message = format!(
            "{} ends with a partially written (torn) record at byte {offset}",
            path.display()
        );
        report(findings::WAL_TORN, "WAL", message);
    }
    if let Some(length) = log.overlong_frame {
        let versions = if length >= OLD_ETCD_MAX_WAL_FRAME_BYTES {
            "3.4 and 3.5.0 to 3.5.6"
        } else {
            "3.5.5 and 3.5.6"
        };
        let message = format!(
            "the last record has an invalid length of {length} bytes; etcd {versions} will fail to \
             start with \"max entry size limit exceeded\""
        );
        report(findings::WAL_LENGTH, "WAL", message);
    }

    let commit = log.state.commit;
    let mark_index = last_committed_mark(log);
    let first_index =
        log.entries.map_or(mark_index.saturating_add(1), |(first_index, _)| first_index);
    let snap_index = match start {
        Start::WalRecord(index) => index,
        Start::File(snap) => snap.metadata.index,
        Start::NoFile if first_index > 1 => {
            let message = format!(
                "the WAL starts at index {first_index}, but there is no usable raft snapshot for \
                 the earlier entries"
            );
            report(findings::SNAP_MISSING, "raft snapshot", message);
            // etcd 3.7 starts from the last committed snapshot record in the WAL.
            mark_index
        }
        Start::NoFile => 0,
    };

    let last_index = log.entries.map_or(snap_index, |(_, last_index)| last_index.max(snap_index));
    if !(snap_index..=last_index).contains(&commit) {
        let message = format!(
            "commit index {commit} is outside the range of the WAL ({snap_index} to {last_index})"
        );
        report(findings::WAL_COMMIT, "WAL", message);
    }

    let db_index = consistent_index.map(|index| index.0);
    if db_index.is_some_and(|index| index < snap_index) {
        let message = format!("the database is older than the raft snapshot at index {snap_index}");
        report(findings::INDEX_BEHIND, "meta/consistent_index", message);
    }
    if db_index.is_some_and(|index| index > last_index) {
        let message = format!(
            "the database is ahead of the WAL, which ends at index {last_index}; new writes would \
             be lost"
        );
        report(findings::INDEX_AHEAD, "meta/consistent_index", message);
    }

    if let Start::File(snap) = start
        && snap.metadata.conf_state.voters.is_empty()
    {
        let message = "the raft snapshot lists no voting members".to_owned();
        report(findings::SNAP_VOTERS, "raft snapshot", message);
    }
    problems
}

// Comparison of the members in the database with the members in the WAL.
//
// etcd stores the membership twice. Up to 3.5, it reads the v2 store in the raft snapshot and the
// later changes in the WAL. From 3.6 on, it reads the database. Some 3.5 versions failed to write a
// change to the database, which goes unnoticed until the upgrade to 3.6. A voter then becomes a
// learner again, or a removed member reappears (FORMATS.md 4.5).

/// The maximum number of membership changes tracked, and of members read from a database. In
/// practice, a cluster has up to seven members and its WAL has a few hundred thousand entries.
const MAX_MEMBERSHIP_ENTRIES: usize = 10_000;
/// The maximum number of membership differences reported.
const MAX_REPORTED_MEMBER_DIFFERENCES: usize = 20;

/// The role of a member in its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum MemberRole {
    NotMember,
    Learner,
    Voter,
}

/// A membership change, decoded from the type and context of a raft `ConfChange`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MembershipChange {
    Add(MemberRole),
    Promote,
    Remove,
    Update,
}

/// The JSON context of a raft `ConfChange`.
#[derive(Debug, Deserialize)]
struct ConfChangeContext {
    #[serde(rename = "isPromote", default)]
    promote: bool,
}

impl MembershipChange {
    fn from_conf_change(change: &ConfChange) -> Option<Self> {
        let context = change.context.as_deref().unwrap_or_default();
        let promote =
            serde_json::from_slice(context).is_ok_and(|context: ConfChangeContext| context.promote);
        match change.r#type {
            0 if promote => Some(Self::Promote),
            0 => Some(Self::Add(MemberRole::Voter)),
            1 => Some(Self::Remove),
            2 => Some(Self::Update),
            3 => Some(Self::Add(MemberRole::Learner)),
            _ => None,
        }
    }

    /// Returns the roles that a member can have after this change, given its possible roles before.
    fn possible_roles_after(self, before: &BTreeSet<MemberRole>) -> BTreeSet<MemberRole> {
        let mut after = before.clone();
        match self {
            Self::Remove => after = [MemberRole::NotMember].into(),
            // etcd rejects some additions, such as one with a duplicate URL, so the member may
            // still be absent.
            Self::Add(role) if *before == [MemberRole::NotMember].into() => {
                after.insert(role);
            }
            Self::Add(_) => {}
            Self::Promote => {
                if after.remove(&MemberRole::Learner) {
                    after.insert(MemberRole::Voter);
                }
            }
            // Up to etcd 3.5.30, updating a learner's URLs made it a voter in both stores.
            Self::Update => {
                if after.contains(&MemberRole::Learner) {
                    after.insert(MemberRole::Voter);
                }
            }
        }
        after
    }
}

/// The membership changes in a WAL, by raft index.
#[derive(Debug, Default)]
pub(crate) struct MembershipChanges {
    by_raft_index: BTreeMap<u64, (MemberId, MembershipChange)>,
    /// Whether the WAL has too many changes to track, in which case the comparison is skipped.
    has_too_many_to_track: bool,
}

impl MembershipChanges {
    /// Records the next WAL entry if it is a membership change.
    pub(crate) fn record_wal_entry(&mut self, entry: &Entry) {
        // An entry overwrites all earlier entries that have the same or a higher index.
        while self.by_raft_index.last_key_value().is_some_and(|(index, _)| *index >= entry.index) {
            self.by_raft_index.pop_last();
        }

        if entry.r#type != ENTRY_CONF_CHANGE {
            return;
        }
        self.has_too_many_to_track |= self.by_raft_index.len() >= MAX_MEMBERSHIP_ENTRIES;

        let conf_change = ConfChange::decode(entry.data.as_deref().unwrap_or_default()).ok();
        let change = conf_change.and_then(|conf_change| {
            Some((MemberId(conf_change.node_id), MembershipChange::from_conf_change(&conf_change)?))
        });
        if let Some(change) = change.filter(|_| !self.has_too_many_to_track) {
            self.by_raft_index.insert(entry.index, change);
        }
    }
}

/// The members listed in a database, each with a flag that is `true` for a learner.
pub(crate) type IsLearnerByMember = BTreeMap<MemberId, bool>;

/// Reads the members listed in a database. Returns `None` if the bucket is missing, there are too
/// many members, or a record is invalid.
fn read_members<R: ReadAt>(db: &Db<R>) -> Result<Option<IsLearnerByMember>> {
    #[derive(Deserialize)]
    struct MemberJson {
        #[serde(rename = "isLearner", default)]
        learner: bool,
    }

    let Some(bucket) = db.bucket(buckets::MEMBERS)? else { return Ok(None) };
    let mut members = IsLearnerByMember::new();
    let mut is_complete = true;

    db.scan(&bucket, &mut |key, value| {
        let id = std::str::from_utf8(key).ok().and_then(|text| text.parse().ok());
        match (id, serde_json::from_slice::<MemberJson>(value)) {
            (Some(id), Ok(member)) if members.len() < MAX_MEMBERSHIP_ENTRIES => {
                members.insert(id, member.learner);
                Ok(ControlFlow::Continue(()))
            }
            _ => {
                is_complete = false;
                Ok(ControlFlow::Break(()))
            }
        }
    })?;
    Ok(is_complete.then_some(members))
}

/// Compares the members in the database with those implied by the raft snapshot and the WAL.
///
/// The database must reflect all changes up to `consistent_index`. It may or may not reflect later
/// ones.
pub(crate) fn compare_members_with_wal(
    snap: Option<&SnapFacts>,
    (log, changes): (&LogFacts, &MembershipChanges),
    consistent_index: RaftIndex,
    db_members: &IsLearnerByMember,
) -> Vec<Finding> {
    let snap_index = snap.map_or(0, |snap| snap.metadata.index);
    // Without a raft snapshot, the initial members are added by the first WAL entries.
    let has_initial_members = snap.is_some() || log.entries.is_some_and(|(first, _)| first <= 1);
    if changes.has_too_many_to_track || !has_initial_members || consistent_index.0 < snap_index {
        return Vec::new();
    }

    let to_role = |learner: bool| if learner { MemberRole::Learner } else { MemberRole::Voter };
    let not_member = BTreeSet::from([MemberRole::NotMember]);
    let snap_members = snap.into_iter().flat_map(|snap| &snap.members);
    let mut possible_roles: BTreeMap<MemberId, BTreeSet<MemberRole>> =
        snap_members.map(|(id, learner)| (*id, [to_role(*learner)].into())).collect();

    for (change_index, (member, change)) in
        changes.by_raft_index.range(snap_index.saturating_add(1)..)
    {
        let before = possible_roles.entry(*member).or_insert_with(|| not_member.clone());
        let mut after = change.possible_roles_after(before);
        if *change_index > consistent_index.0 {
            after.extend(before.iter());
        }
        *before = after;
    }

    let ids: BTreeSet<_> = possible_roles.keys().chain(db_members.keys()).collect();
    let differences = ids.into_iter().filter_map(|id| {
        let actual = db_members.get(id).map_or(MemberRole::NotMember, |learner| to_role(*learner));
        let expected = possible_roles.get(id).unwrap_or(&not_member);
        (!expected.contains(&actual)).then(|| describe_role_difference(*id, actual, expected))
    });
    let reported = differences.take(MAX_REPORTED_MEMBER_DIFFERENCES);
    reported.map(|message| findings::MEMBERS_DIFFER.at("bucket members", message)).collect()
}

fn describe_role_difference(
    id: MemberId,
    actual: MemberRole,
    expected: &BTreeSet<MemberRole>,
) -> String {
    match actual {
        MemberRole::NotMember => format!("member {id} is missing from the database"),
        _ if !expected.contains(&MemberRole::Learner) && !expected.contains(&MemberRole::Voter) => {
            format!("member {id} was removed, but is still listed in the database")
        }
        MemberRole::Learner => {
            format!("member {id} is a voting member, but the database lists it as a learner")
        }
        MemberRole::Voter => {
            format!("member {id} is a learner, but the database lists it as a voting member")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use etcdr_schemas::Sha256Digest;
    use etcdr_schemas::pb::disk::HardState;

    use super::*;
    use crate::format::membership::{InitialCluster, NewCluster};

    fn test_cluster(members: usize) -> NewCluster {
        let pairs: Vec<_> = (0..members).map(|n| format!("m{n}=http://{n}:1")).collect();
        let initial = InitialCluster::parse(&pairs.join(",")).unwrap();
        NewCluster::new(initial, "t", &Sha256Digest::of(b"")).unwrap()
    }

    /// The WAL of a restored member records only the raft snapshot at index 3.
    #[test]
    fn newest_usable_raft_snapshot_is_selected() {
        let recorded = snap::initial_snapshot(&test_cluster(3));
        let orphan = snap::initial_snapshot(&test_cluster(7));
        let truncated = recorded[..recorded.len() / 2].to_vec();
        let cases: [(&str, Vec<&[u8]>, bool, usize); 7] = [
            ("as it should be", vec![&recorded], true, 0),
            ("the newest is empty", vec![&recorded, &[]], true, 1),
            ("the newest is cut", vec![&recorded, &truncated], true, 1),
            ("the log does not know the newest", vec![&recorded, &orphan], true, 1),
            ("both", vec![&recorded, &orphan, &[]], true, 2),
            ("none can be used", vec![&orphan, &truncated], false, 2),
            ("there is none", vec![], false, 0),
        ];

        for (name, files, is_selected, skipped) in cases {
            let dir = tempfile::tempdir().unwrap();
            let wal = dir.path().join("wal");
            let snap = dir.path().join("snap");
            fs::create_dir_all(&wal).unwrap();
            fs::create_dir_all(&snap).unwrap();
            let cluster = test_cluster(3);
            let segment = wal::initial_segment(&cluster, cluster.members()[0].id);
            fs::write(wal.join(wal::SEGMENT_NAME), segment).unwrap();
            for (n, bytes) in files.iter().enumerate() {
                fs::write(snap.join(format!("{n:016x}-{n:016x}.snap")), bytes).unwrap();
            }

            let log = wal::read_log(&wal, &mut |_| Ok(())).unwrap();
            let selection = select_raft_snapshot(&snap, Some(&log)).unwrap();
            assert_eq!(
                (selection.selected.is_some(), selection.skipped.len()),
                (is_selected, skipped),
                "{name}"
            );
            let snap = selection.selected.as_ref().map(|(_, snap)| snap);
            // The WAL starts at the first entry, so no raft snapshot is required.
            assert_eq!(
                check_etcd_can_start(
                    &log,
                    snap.map_or(Start::NoFile, Start::File),
                    Some(RaftIndex(3))
                ),
                [],
                "{name}"
            );
        }
    }

    #[test]
    fn truncated_wal_requires_raft_snapshot_up_to_3_6() {
        let log = LogFacts {
            entries: Some((8, 12)),
            snapshot_marks: [(0, 0), (10, 2), (13, 2)].into(),
            state: HardState { term: 2, vote: 1, commit: 12 },
            ..LogFacts::default()
        };

        let codes = |index| {
            let problems = check_etcd_can_start(&log, Start::NoFile, Some(RaftIndex(index)));
            problems.into_iter().map(|finding| finding.code).collect::<Vec<_>>()
        };

        assert_eq!(codes(12), [findings::SNAP_MISSING.code]);
        // etcd 3.7 starts from the last committed snapshot record in the WAL.
        assert_eq!(codes(9), [findings::SNAP_MISSING.code, findings::INDEX_BEHIND.code]);
    }

    #[test]
    fn received_database_is_selected_only_when_etcd_would_use_it() {
        let dir = tempfile::tempdir().unwrap();
        let snap = snap::parse(&snap::initial_snapshot(&test_cluster(3))).unwrap();
        let local = dir.path().join("db");
        let received = dir.path().join("0000000000000003.snap.db");

        assert_eq!(database_path(dir.path(), Some(snap.metadata.index)), local);
        fs::write(&received, "sent").unwrap();
        assert_eq!(
            database_path(dir.path(), Some(snap.metadata.index)),
            received,
            "there is no other"
        );
        assert_eq!(database_path(dir.path(), None), local, "nothing names it");

        // A corrupt local database is not skipped.
        fs::write(&local, "damaged").unwrap();
        assert_eq!(database_path(dir.path(), Some(snap.metadata.index)), local);
    }

    fn conf_change_entry(index: u64, member: u64, kind: i32, context: &str) -> Entry {
        let context = Some(context.to_owned().into());
        let change = ConfChange { id: 0, r#type: kind, node_id: member, context };
        let data = Some(change.encode_to_vec().into());
        Entry { r#type: ENTRY_CONF_CHANGE, term: 1, index, data }
    }

    /// Returns a WAL that adds members 1 and 2, adds 3 as a learner, promotes 3, and removes 2.
    fn sample_wal() -> Vec<Entry> {
        vec![
            conf_change_entry(1, 1, 0, "{}"),
            conf_change_entry(2, 2, 0, "{}"),
            conf_change_entry(5, 3, 3, r#"{"isLearner":true}"#),
            conf_change_entry(7, 3, 0, r#"{"isPromote":true}"#),
            conf_change_entry(9, 2, 1, ""),
        ]
    }

    #[track_caller]
    fn assert_differences(log: &[Entry], index: u64, listed: &[(u64, bool)], expected: &[&str]) {
        let mut changes = MembershipChanges::default();
        log.iter().for_each(|entry| changes.record_wal_entry(entry));
        let facts = LogFacts { entries: Some((1, 9)), ..LogFacts::default() };

        let listed = listed.iter().map(|(id, learner)| (MemberId(*id), *learner)).collect();
        let differences =
            compare_members_with_wal(None, (&facts, &changes), RaftIndex(index), &listed);
        let messages: Vec<_> = differences.into_iter().map(|finding| finding.message).collect();
        assert_eq!(messages, expected, "at {index}");
    }

    #[test]
    fn missed_membership_change_is_distinguished_from_lagging_database() {
        let lost_promotion = "member 3 is a voting member, but the database lists it as a learner";
        let lost_removal = "member 2 was removed, but is still listed in the database";

        assert_differences(&sample_wal(), 9, &[(1, false), (3, false)], &[]);
        assert_differences(&sample_wal(), 9, &[(1, false), (3, true)], &[lost_promotion]);
        assert_differences(
            &sample_wal(),
            9,
            &[(1, false), (2, false), (3, true)],
            &[lost_removal, lost_promotion],
        );
        assert_differences(&sample_wal(), 9, &[(3, false)], &[]);
        assert_differences(
            &sample_wal(),
            9,
            &[(1, false), (3, false), (4, false)],
            &["member 4 was removed, but is still listed in the database"],
        );

        // The WAL is ahead of the database, which may or may not include the latest change.
        for learner in [true, false] {
            assert_differences(&sample_wal(), 6, &[(1, false), (2, false), (3, learner)], &[]);
        }
        assert_differences(&sample_wal(), 8, &[(1, false), (2, false), (3, false)], &[]);
        assert_differences(&sample_wal(), 8, &[(1, false), (3, true)], &[lost_promotion]);

        // A new leader overwrote the end of the WAL, so member 3 was never promoted.
        let replaced = [sample_wal(), vec![conf_change_entry(7, 9, 1, "")]].concat();
        assert_differences(&replaced, 9, &[(1, false), (2, false), (3, true)], &[]);
    }
}
