//! Reports the contents of a database, a snapshot or a data directory, even if it is partly
//! corrupt.
//!
//! The structural check reads every page of every tree once, in file order, and `DatabaseStats`
//! collects statistics from those pages. A large file is therefore read only once, and a corrupt
//! file gets the same findings that `verify` reports. The memory needed is a few bits per page, a
//! bounded table of keys and a bounded table of prefixes. If the key table overflows, the number of
//! live keys is estimated from a sample.

use std::cell::RefCell;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use census::DatabaseStats;
use etcdr_schemas::report::inspect::{
    DigestState, Form, InspectReport, LogFacts, MetaPage, OtherMeta, RaftSnapshotFacts, Recovery,
    Space,
};
use etcdr_schemas::report::{Finding, Level, Severity, StopReason};
use etcdr_schemas::{ClusterId, MemberId, NoProgress, Progress, RaftIndex, ReadAt, Term, workers};
use keys::{KeyPrefixInterner, LeafStats, LeafStatsVisitor};

use super::data_dir::{self, MembershipChanges, unknown_member_finding};
use super::error_to_finding;
use super::file::file as check_file;
use super::structure::{
    self, PageObserver, StructureCheckResult, UnreachablePages, check_with_observer,
};
use super::v2_store::V2StoreWrites;
use crate::disk::local::LocalFile;
use crate::error::{Error, Result};
use crate::format::bolt::{Bucket, Db, Meta, meta};
use crate::format::snap::SnapFacts;
use crate::format::wal::survey::Survey;
use crate::format::wal::{self};
use crate::{findings, stream};

mod census;
pub(crate) mod keys;

/// The page size in bytes that is assumed if neither meta page has a plausible one.
const DEFAULT_PAGE_SIZE: u32 = 4096;

/// The options for an inspection report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Options {
    /// The meta page (0 or 1) through which to read the database, or `None` for the newest.
    pub meta: Option<usize>,
    /// The number of path segments in the prefixes by which keys are grouped.
    pub prefix_depth: u32,
    /// The maximum number of prefixes, and of lease TTLs, to list.
    pub top: usize,
}

/// Inspects a local database or snapshot file, and verifies its checksum on a separate thread.
///
/// # Errors
/// Fails if the file cannot be read. Returns [`Error::Request`] if the requested meta page does not
/// exist. Corruption is reported as a finding.
pub fn file(path: &Path, options: Options, progress: &dyn Progress) -> Result<InspectReport> {
    opened_file(path.display().to_string(), &LocalFile::open(path)?, options, progress)
}

/// Like [`file()`], for a file that is already open.
///
/// # Errors
/// See [`file()`].
pub fn opened_file(
    subject: String,
    image: &LocalFile,
    options: Options,
    progress: &dyn Progress,
) -> Result<InspectReport> {
    let result = std::thread::scope(|scope| {
        let checksum_thread = scope.spawn(|| check_file(image, Level::Content, &NoProgress));
        let report =
            database(subject, Form::RawDatabase, image, is_bad_sector_error, options, progress)?;

        let thread_error = || Error::Source {
            source: io::Error::other("the checksum thread stopped unexpectedly"),
        };
        let verdict = checksum_thread.join().map_err(|_| thread_error())??;
        Ok::<_, Error>((verdict.content, report))
    });
    let (content, mut report) = result?;

    let is_snapshot = stream::FileFormat::of_size(image.size()) == stream::FileFormat::Snapshot;
    if is_snapshot {
        report.form = Form::SnapshotFile;
    }
    let is_damage = |finding: &&Finding| finding.severity == Severity::Damage;
    report.digest = match (is_snapshot, content.findings.iter().find(is_damage)) {
        (false, _) => DigestState::None,
        (true, None) => DigestState::Matches,
        (true, Some(_)) => DigestState::Differs,
    };

    merge_findings(&mut report.findings, content.findings);
    finalize_report(&mut report);
    Ok(report)
}

/// Appends the findings that are not in the list yet. Duplicates occur because both the checksum
/// pass and the structural check report a corrupt meta page.
fn merge_findings(findings: &mut Vec<Finding>, new_findings: Vec<Finding>) {
    for finding in new_findings {
        let is_duplicate =
            |other: &Finding| (&other.code, &other.place) == (&finding.code, &finding.place);
        if !findings.iter().any(is_duplicate) {
            findings.push(finding);
        }
    }
}

/// Sorts the findings by severity and sets the overall result. The status is omitted for a corrupt
/// database.
fn finalize_report(report: &mut InspectReport) {
    report.findings.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    report.ok = report.findings.iter().all(|finding| finding.severity < Severity::Damage);
    if !report.ok {
        report.status = None;
    }
}

/// Inspects a database from any source that supports random access.
///
/// # Errors
/// See [`file()`].
pub fn database<R: ReadAt>(
    subject: String,
    form: Form,
    source: R,
    is_damage: IsDamage,
    options: Options,
    progress: &dyn Progress,
) -> Result<InspectReport> {
    let source = BadSectorReader::new(source, is_damage);
    let mut report = empty_report(subject, form, source.size());
    inspect_into_report(&source, &mut report, options, progress)?;
    report.findings.extend(source.findings());
    finalize_report(&mut report);
    Ok(report)
}

/// Fills in `report` with everything that can be read from the database.
fn inspect_into_report<R: ReadAt>(
    source: &R,
    report: &mut InspectReport,
    options: Options,
    progress: &dyn Progress,
) -> Result<()> {
    report.metas = read_meta_pages(source)?;
    let (db, problem) = match Db::open_damaged(source, options.meta) {
        Ok(opened) => opened,
        Err(error) => {
            report.findings.push(error_to_finding(error)?);
            let mut page_sizes = report.metas.iter().map(|meta| meta.page_size);
            let page_size = page_sizes.find(|size| is_plausible_page_size(*size));
            let strays = structure::scan_all_pages_as_unreachable(
                source,
                page_size.unwrap_or(DEFAULT_PAGE_SIZE),
            )?;
            report.recovery = Some(summarize_recoverable_data(0, 1, Some(strays)));
            return Ok(());
        }
    };

    if let Some(problem) = problem {
        report.findings.push(problem.kind().at("the meta pages", problem.to_string()));
    }
    for page in &mut report.metas {
        page.used = page.valid && page.txid == db.meta().txid;
    }

    let (check, census, visitor) = check_and_collect_stats(&db, options.prefix_depth, progress)?;
    report.space = Some(space_usage(&db, &check, &census));
    report.findings.extend(check.findings);
    let rows_read = census.record_count();
    census.fill_report(report, visitor.prefixes, options.top, db.size());

    if report.findings.iter().any(|finding| finding.severity == Severity::Damage) {
        let mut recovery =
            summarize_recoverable_data(rows_read, check.lost_subtrees, check.unreachable_pages);
        recovery.other_meta = inspect_unused_meta_page(&db)?;
        report.recovery = Some(recovery);
    }
    Ok(())
}

/// Runs the structural check, and collects statistics from the pages that it reads.
fn check_and_collect_stats<R: ReadAt>(
    db: &Db<R>,
    prefix_depth: u32,
    progress: &dyn Progress,
) -> Result<(StructureCheckResult, DatabaseStats, LeafStatsVisitor)> {
    let visitor = LeafStatsVisitor { prefixes: KeyPrefixInterner::new(prefix_depth) };
    let census = RefCell::new(DatabaseStats::new(db.page_size()));
    let mut consume_leaves = |leaves: Vec<(u64, LeafStats)>| {
        let mut census = census.borrow_mut();
        leaves.iter().for_each(|(_, leaf)| census.add_leaf(leaf));
        Ok(ControlFlow::Continue(()))
    };

    let check = check_with_observer(
        db,
        workers::for_pages(),
        progress,
        &visitor,
        &mut consume_leaves,
        &mut SharedDatabaseStats(&census),
    )?;
    Ok((check, census.into_inner(), visitor))
}

/// A shared reference to the census, which both the leaf callback and the page observer of the
/// structural check must update.
struct SharedDatabaseStats<'a>(&'a RefCell<DatabaseStats>);

impl PageObserver for SharedDatabaseStats<'_> {
    fn observe_root_page(&mut self, page_count: u64) {
        self.0.borrow_mut().observe_root_page(page_count);
    }

    fn observe_bucket(&mut self, bucket: &Bucket) {
        self.0.borrow_mut().observe_bucket(bucket);
    }

    fn observe_branch(&mut self, page_count: u64, depth: u32) {
        self.0.borrow_mut().observe_branch(page_count, depth);
    }
}

fn empty_report(subject: String, form: Form, file_size: u64) -> InspectReport {
    InspectReport {
        subject,
        form,
        file_size,
        digest: DigestState::NotChecked,
        metas: Vec::new(),
        space: None,
        buckets: Vec::new(),
        cluster: Default::default(),
        raft: Default::default(),
        keys: None,
        prefixes: None,
        leases: Default::default(),
        alarms: Vec::new(),
        auth: Default::default(),
        status: None,
        log: None,
        raft_snapshot: None,
        recovery: None,
        advice: None,
        findings: Vec::new(),
        ok: true,
    }
}

fn is_plausible_page_size(page_size: u32) -> bool {
    page_size.is_power_of_two()
        && (crate::format::bolt::page::MIN_PAGE_SIZE..=crate::format::bolt::page::MAX_PAGE_SIZE)
            .contains(&page_size)
}

fn read_meta_pages<R: ReadAt>(source: &R) -> Result<Vec<MetaPage>> {
    let to_report = |(page, (meta, valid)): (u64, (Meta, bool))| MetaPage {
        page,
        valid,
        used: false,
        page_size: meta.page_size,
        txid: meta.txid,
        root: meta.root,
        freelist: meta.freelist,
        high_water_mark: meta.high_water_mark,
    };
    Ok((0..).zip(meta::read_both_meta_pages(source)?).map(to_report).collect())
}

fn space_usage<R: ReadAt>(
    db: &Db<R>,
    check: &StructureCheckResult,
    census: &DatabaseStats,
) -> Space {
    let page_size = u64::from(db.page_size());
    let size = db.size();
    let in_use = check.used_pages.saturating_mul(page_size).min(db.size());
    let free = size - in_use;

    Space {
        page_size: db.page_size(),
        size,
        in_use,
        free,
        fragmentation_percent: census::percent(free, size),
        defragmented: census.estimate_defragmented_bytes().min(in_use),
        freelist_stored: db.meta().freelist.is_some(),
        behind: db.source().size().saturating_sub(size),
    }
}

/// Summarizes how much data can be recovered from a corrupt database.
fn summarize_recoverable_data(
    rows_read: u64,
    lost_parts: u64,
    strays: Option<UnreachablePages>,
) -> Recovery {
    let strays = strays.unwrap_or_default();
    Recovery {
        rows_read,
        lost_parts,
        stray_pages: strays.tree_pages,
        stray_revisions: strays.key_bucket_records,
        newest_stray_revision: strays.newest_revision,
        stray_roots: strays.root_candidates,
        other_meta: None,
    }
}

/// Checks the database through the meta page that is not in use. Returns `None` unless that page is
/// valid and has a different root.
fn inspect_unused_meta_page<R: ReadAt>(db: &Db<R>) -> Result<Option<OtherMeta>> {
    let other = (0..).zip(db.meta_pages().valid_pages).find_map(|(page, meta)| {
        let meta = meta.filter(|meta| meta.txid != db.meta().txid)?;
        (meta.root != db.meta().root).then_some((page, meta))
    });
    let Some((page, meta)) = other else { return Ok(None) };

    let (other_db, problem) = Db::open_damaged(db.source(), Some(page))?;
    let (check, census, _) = check_and_collect_stats(&other_db, 1, &NoProgress)?;
    let is_damage = |finding: &Finding| finding.severity == Severity::Damage;
    let is_intact = problem.is_none() && !check.findings.iter().any(is_damage);
    let page = page as u64;
    Ok(Some(OtherMeta {
        page,
        txid: meta.txid,
        sound: is_intact,
        rows_read: census.record_count(),
    }))
}

// Inspection of a member's data directory: its database, WAL and raft snapshot.

/// Inspects a data directory. A part that cannot be read is reported as a finding, and the other
/// parts are still inspected.
///
/// # Errors
/// Fails if the directory contains neither a database nor a readable WAL, or on an I/O error.
pub fn data_dir(
    dir: &Path,
    wal_dir: Option<&Path>,
    options: Options,
    progress: &dyn Progress,
) -> Result<InspectReport> {
    let subject = dir.display().to_string();
    let mut dir_findings = Vec::new();
    let default_wal_dir = dir.join("member/wal");
    let mut v2_writes = V2StoreWrites::default();
    let log = ok_or_record_finding(
        read_wal(wal_dir.unwrap_or(&default_wal_dir), &mut v2_writes),
        "WAL",
        &mut dir_findings,
    )?;

    let snap_dir = dir.join("member/snap");
    let raft_snapshots =
        data_dir::select_raft_snapshot(&snap_dir, log.as_ref().map(|(_, raw_log, _)| raw_log));
    let raft_snapshots = ok_or_record_finding(raft_snapshots, "raft snapshot", &mut dir_findings)?
        .unwrap_or_default();
    dir_findings.extend(raft_snapshots.skipped.clone());
    let snap = raft_snapshots.selected.as_ref().map(|(_, snap)| snap);
    if v2_writes.has_client_keys(snap) {
        dir_findings.push(
            findings::V2_KEYS
                .at("v2 store", "the member has keys that were written with the etcd v2 API"),
        );
    }

    let db_path = raft_snapshots.database_path(&snap_dir);
    let mut report = match LocalFile::open(&db_path) {
        Ok(file) => {
            database(subject, Form::DataDirectory, file, is_bad_sector_error, options, progress)?
        }
        Err(error) if is_not_found(&error) && log.is_some() => {
            let mut report = empty_report(subject, Form::DataDirectory, 0);
            let message = format!("the database file {} does not exist", db_path.display());
            report.findings.push(findings::RECORDS.at("member/snap/db", message));
            report
        }
        Err(error) => return Err(error),
    };

    if let Some((log_facts, raw_log, changes)) = log {
        report.cluster.id = Some(log_facts.cluster_id);
        report.cluster.id_from = Some("log".to_owned());
        // If the database is corrupt, a missing index may just be unreadable, so do not assume 0.
        let index = report.raft.consistent_index.or(report.ok.then(RaftIndex::default));
        dir_findings.extend(raft_snapshots.check_start(&raw_log, index));
        dir_findings.extend(check_trailing_wal_data(wal_dir.unwrap_or(&default_wal_dir), &raw_log));

        let members = report.cluster.members.iter().map(|member| (member.id, member.learner));
        let members: data_dir::IsLearnerByMember = members.collect();
        if !members.is_empty() {
            if !members.contains_key(&log_facts.member_id) {
                dir_findings.push(unknown_member_finding(log_facts.member_id));
            }
            if raft_snapshots.wal_mark.is_none() {
                let (log, index) = ((&raw_log, &changes), index.unwrap_or_default());
                dir_findings.extend(data_dir::compare_members_with_wal(snap, log, index, &members));
            }
        }
        report.log = Some(log_facts);
    }

    report.raft_snapshot =
        raft_snapshots.selected.map(|(path, snap)| describe_raft_snapshot(&path, &snap));
    report.findings.extend(dir_findings);
    finalize_report(&mut report);
    Ok(report)
}

/// Reports WAL data that etcd would erase on startup, because it lies after the apparent end of the
/// WAL.
fn check_trailing_wal_data(wal_dir: &Path, log: &wal::LogFacts) -> Option<Finding> {
    // Skip a running member, whose WAL grows while it is being read.
    if Survey::is_locked(wal_dir) {
        return None;
    }

    let survey = Survey::from_dir(wal_dir);
    let damage = survey.first_damage()?;
    let last_index = log.entries.map_or(0, |(_, last_index)| last_index);
    let has_later_entries = survey.position().is_some_and(|wal| wal.last_index.0 > last_index);
    (damage.reason == StopReason::DataAfterEnd || has_later_entries)
        .then(|| findings::WAL_TRAILING.at("WAL", damage.message.clone()))
}

fn is_not_found(error: &Error) -> bool {
    matches!(error, Error::Local { source, .. } if source.kind() == io::ErrorKind::NotFound)
}

/// Returns the value of `result`. If the error indicates a corrupt or missing file, adds a finding
/// to `dir_findings` and returns `None`.
fn ok_or_record_finding<T>(
    result: Result<T>,
    place: &str,
    dir_findings: &mut Vec<Finding>,
) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error @ Error::Wal { .. }) => {
            dir_findings.push(findings::WAL_DAMAGED.at(place, error.to_string()));
            Ok(None)
        }
        Err(error @ Error::Snap { .. }) => {
            dir_findings.push(findings::SNAP_DAMAGED.at(place, error.to_string()));
            Ok(None)
        }
        Err(error) if is_not_found(&error) => {
            dir_findings.push(findings::DIRECTORY.at(place, error.to_string()));
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Reads a WAL. Returns its summary for the report, its raw summary, and its membership changes.
fn read_wal(
    dir: &Path,
    v2_writes: &mut V2StoreWrites,
) -> Result<(LogFacts, wal::LogFacts, MembershipChanges)> {
    let segments = wal::segment_names(dir)?.len() as u64;
    let mut changes = MembershipChanges::default();
    let raw_log = wal::read_log(dir, &mut |entry| {
        changes.record_wal_entry(&entry);
        v2_writes.record_wal_entry(&entry);
        Ok(())
    })?;

    let facts = LogFacts {
        member_id: MemberId(raw_log.metadata.node_id),
        cluster_id: ClusterId(raw_log.metadata.cluster_id),
        segments,
        first_index: raw_log.entries.map(|(first, _)| RaftIndex(first)),
        last_index: raw_log.entries.map(|(_, last)| RaftIndex(last)),
        term: Term(raw_log.state.term),
        commit: RaftIndex(raw_log.state.commit),
        torn_at: raw_log.torn.as_ref().map(|(_, offset)| *offset),
    };
    Ok((facts, raw_log, changes))
}

fn describe_raft_snapshot(path: &Path, snap: &SnapFacts) -> RaftSnapshotFacts {
    let to_member_ids = |ids: &[u64]| ids.iter().map(|id| MemberId(*id)).collect();
    let conf_state = &snap.metadata.conf_state;
    RaftSnapshotFacts {
        file: path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
        index: RaftIndex(snap.metadata.index),
        term: Term(snap.metadata.term),
        voters: to_member_ids(&conf_state.voters),
        learners: to_member_ids(&conf_state.learners),
    }
}

// Reading from storage that has bad sectors.

/// The smallest read that is retried separately to isolate a bad sector.
const MIN_RETRY_READ_BYTES: usize = 4096;
/// The maximum number of unreadable byte ranges listed. Further ranges are only counted.
const MAX_LISTED_UNREADABLE_RANGES: usize = 20;

/// A predicate that returns `true` if an I/O error means that the requested bytes are lost, rather
/// than that the storage is unreachable.
pub type IsDamage = fn(&io::Error) -> bool;

/// Returns `true` if `error` is one that a disk returns for an unreadable sector.
#[must_use]
pub fn is_bad_sector_error(error: &io::Error) -> bool {
    use rustix::io::Errno;
    let code = error.raw_os_error();
    [Errno::IO, Errno::UCLEAN, Errno::BADMSG].iter().any(|errno| Some(errno.raw_os_error()) == code)
}

/// The byte ranges of a source that could not be read.
#[derive(Debug, Default)]
struct UnreadableRanges {
    /// The start, end and error message of each range. Adjacent ranges are merged.
    listed: Vec<(u64, u64, String)>,
    /// The total size of the ranges that did not fit in the list.
    omitted_bytes: u64,
}

/// A reader that returns zeros for unreadable ranges and records them, so that the surrounding data
/// can still be read.
pub(crate) struct BadSectorReader<R> {
    inner: R,
    is_damage_error: IsDamage,
    unreadable_ranges: Mutex<UnreadableRanges>,
}

impl<R: ReadAt> BadSectorReader<R> {
    pub(crate) fn new(inner: R, is_damage_error: IsDamage) -> Self {
        Self { inner, is_damage_error, unreadable_ranges: Mutex::default() }
    }

    /// Returns a finding for each unreadable range encountered so far.
    fn findings(&self) -> Vec<Finding> {
        let bad_ranges = self.unreadable_ranges.lock().unwrap_or_else(PoisonError::into_inner);
        let to_finding = |(start, end, message): &(u64, u64, String)| {
            let place = format!("bytes {start} to {end}");
            findings::UNREADABLE.at(place, format!("cannot read this range: {message}"))
        };

        let mut range_findings: Vec<_> = bad_ranges.listed.iter().map(to_finding).collect();
        if bad_ranges.omitted_bytes > 0 {
            let message = format!("another {} bytes are also unreadable", bad_ranges.omitted_bytes);
            range_findings.push(findings::UNREADABLE.at("other ranges", message));
        }
        range_findings
    }

    fn record_unreadable_range(&self, offset: u64, len: usize, error: &io::Error) {
        let mut bad_ranges = self.unreadable_ranges.lock().unwrap_or_else(PoisonError::into_inner);
        let end = offset.saturating_add(len as u64);

        let touches_range =
            |(start, stop, _): &&mut (u64, u64, String)| offset <= *stop && *start <= end;
        if let Some(range) = bad_ranges.listed.iter_mut().find(touches_range) {
            range.0 = range.0.min(offset);
            range.1 = range.1.max(end);
        } else if bad_ranges.listed.len() < MAX_LISTED_UNREADABLE_RANGES {
            let message = error.to_string().chars().take(200).collect();
            bad_ranges.listed.push((offset, end, message));
        } else {
            bad_ranges.omitted_bytes = bad_ranges.omitted_bytes.saturating_add(len as u64);
        }
    }
}

impl<R: ReadAt> ReadAt for BadSectorReader<R> {
    fn size(&self) -> u64 {
        self.inner.size()
    }

    fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        let error = match self.inner.read_exact_at(buf, offset) {
            Ok(()) => return Ok(()),
            Err(error) if !(self.is_damage_error)(&error) => return Err(error),
            Err(error) => error,
        };

        // Retrying smaller reads helps only on a disk, which loses single sectors. Compressed
        // snapshot data loses whole frames.
        if buf.len() > MIN_RETRY_READ_BYTES && is_bad_sector_error(&error) {
            let (left, right) =
                buf.split_at_mut((buf.len() / 2).next_multiple_of(MIN_RETRY_READ_BYTES));
            self.read_exact_at(left, offset)?;
            return self.read_exact_at(right, offset.saturating_add(left.len() as u64));
        }

        buf.fill(0);
        self.record_unreadable_range(offset, buf.len(), &error);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A disk that fails every read that covers one of the listed offsets.
    struct FaultyDisk(Vec<u64>);

    impl ReadAt for FaultyDisk {
        fn size(&self) -> u64 {
            1 << 20
        }

        fn read_exact_at(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
            if self
                .0
                .iter()
                .any(|bad_offset| (offset..offset + buf.len() as u64).contains(bad_offset))
            {
                return Err(io::Error::from_raw_os_error(rustix::io::Errno::IO.raw_os_error()));
            }
            buf.fill(7);
            Ok(())
        }
    }

    #[test]
    fn only_bad_sectors_read_as_zeros() {
        let disk = BadSectorReader::new(FaultyDisk(vec![5000, 9000, 300_000]), is_bad_sector_error);
        let mut bytes = vec![0; 1 << 20];
        disk.read_exact_at(&mut bytes, 0).unwrap();

        let zeroed_bytes = bytes.iter().filter(|byte| **byte == 0).count();
        assert_eq!(zeroed_bytes, 3 * MIN_RETRY_READ_BYTES);
        let places: Vec<_> = disk.findings().into_iter().map(|finding| finding.place).collect();
        assert_eq!(places, ["bytes 4096 to 12288", "bytes 299008 to 303104"]);
    }

    #[test]
    fn unreachable_storage_returns_error() {
        let disk = BadSectorReader::new(FaultyDisk(vec![5000]), |_| false);
        assert!(disk.read_exact_at(&mut [0; 8192], 0).is_err());
        assert!(disk.findings().is_empty());
    }
}
