//! Verifies the staged files by reading them back before they are renamed into place.

use std::path::Path;

use etcdr_schemas::report::{Finding, History, OfflineHash, Severity};
use etcdr_schemas::{Progress, ReadAt, Sha256Digest, workers};

use super::rebuild::{self, MissingLeases, RecordChecksum};
use super::staging::StagedMemberPaths;
use crate::check::semantic::{self, DatabaseVerdict, Semantic, kinds};
use crate::check::structure::{check, is_damage_beyond_freelist};
use crate::disk::durable::NewFile;
use crate::disk::local::LocalFile;
use crate::disk::pipe::read_ahead;
use crate::error::{Error, Result};
use crate::format::bolt::{Db, ScanBudget};
use crate::format::wal::RESTORE_TERM;
use crate::format::{snap, wal};
use crate::plan::Plan;
use crate::stream::{ExpectedChecksum, HashVerifier};

/// The memory for the results of one request for pages. Restore hosts are often short of memory.
const RESULT_BUDGET_BYTES: usize = 1 << 20;

/// The result of verifying the database that all members start with.
#[derive(Debug)]
pub(super) struct DatabaseVerification {
    pub(super) hash_kv: OfflineHash,
    pub(super) live_keys: u64,
    /// Findings that do not make the database unusable.
    pub(super) findings: Vec<Finding>,
    /// Leases that keys refer to but that do not exist in the database.
    pub(super) missing_leases: MissingLeases,
}

/// Verifies the staged database in a single pass, like `verify --level semantic`. If `written` is
/// set, the records must match that checksum.
///
/// Another thread syncs the file at the same time, because verification reads cached pages while
/// the sync waits for the disk.
///
/// Corrupt pages and unreadable records are errors. Other defects in the records come from the
/// source, so they are reported but do not prevent the restore.
pub(super) fn verify_database(
    file: &NewFile,
    path: &Path,
    written: Option<RecordChecksum>,
    progress: &dyn Progress,
) -> Result<DatabaseVerification> {
    let db = Db::open(LocalFile::open(path)?)?;
    let (examined, synced) = std::thread::scope(|scope| {
        let sync = scope.spawn(|| file.sync());
        (examine_in_file_order(db.source(), path.parent(), progress), sync.join())
    });
    synced.map_err(|_| Error::SelfCheck {
        path: path.to_owned(),
        reason: "the sync thread stopped unexpectedly".to_owned(),
    })??;

    let DatabaseVerdict { structure, semantic } = examined?;
    let mut findings = require_no_corruption(structure.findings)?;
    let Some(Semantic { contents, findings: record_findings, sum }) = semantic else {
        return Err(Error::Damaged { findings });
    };
    let Some((hash_kv, contents)) =
        contents.and_then(|contents| Some((contents.hash_kv?, contents)))
    else {
        return Err(Error::Damaged { findings: record_findings });
    };

    if let Some(written) = written {
        let read_back = RecordChecksum::from_database(&db, contents.rows, sum)?;
        require_self_check(
            read_back == written,
            path,
            "the records that were read back differ from the records that were written",
        )?;
    }

    let leases_unchecked =
        record_findings.iter().any(|finding| finding.code == kinds::LEASES_UNCHECKED.code);
    let missing_leases = match contents.leases.dangling_keys {
        0 if !leases_unchecked => MissingLeases::new(),
        _ => rebuild::find_missing_leases(&db)?,
    };
    findings
        .extend(record_findings.into_iter().filter(|finding| finding.severity == Severity::Damage));
    Ok(DatabaseVerification { hash_kv, live_keys: contents.live.keys, findings, missing_leases })
}

/// Examines a database in one sequential pass. Only describing a defect requires a walk of the
/// tree, whose reads are scattered if the database has been in use.
fn examine_in_file_order(
    file: &LocalFile,
    scratch_dir: Option<&Path>,
    progress: &dyn Progress,
) -> Result<DatabaseVerdict> {
    // The file has no checksum, so it need not be hashed.
    let checked = HashVerifier::ByWriter(History::All);
    let unhashed = ExpectedChecksum { size: file.size(), sha256: Sha256Digest::of(&[]), checked };
    let chunks = file.read_in_order().map(|chunk| progress.go_on().and(chunk));

    let budget = ScanBudget {
        workers: workers::for_pages(),
        answers: RESULT_BUDGET_BYTES,
        table: semantic::MAX_KEY_TABLE_BYTES,
    };
    let examined = read_ahead(chunks, 1, |chunks| {
        semantic::examine_stream(chunks, Some(unhashed), file, None, budget, scratch_dir, progress)
    });
    match examined? {
        (_, Some(verdict)) => Ok(verdict),
        (_, None) => semantic::examine_with(file, None, budget, scratch_dir, progress),
    }
}

/// Checks the page structure of a source, and fails if a tree is corrupt. Returns a finding if only
/// the stored freelist is corrupt.
pub(super) fn verify_page_structure<R: ReadAt>(
    db: &Db<R>,
    progress: &dyn Progress,
) -> Result<Option<Finding>> {
    progress.begin("check", Some(db.size()));
    let findings = check(db, 1, progress)?;
    progress.end();

    let mut findings = require_no_corruption(findings)?.into_iter();
    Ok(findings.find(|finding| finding.severity == Severity::Damage).map(|finding| {
        let message = format!("{}; the restore discards the corrupt freelist", finding.message);
        Finding { message, ..finding }
    }))
}

/// Returns `findings` unchanged, or an error if any finding indicates a corrupt tree.
fn require_no_corruption(findings: Vec<Finding>) -> Result<Vec<Finding>> {
    if findings.iter().any(is_damage_beyond_freelist) {
        return Err(Error::Damaged { findings });
    }
    Ok(findings)
}

/// Verifies each member's WAL and raft snapshot, using the same readers as for any other data
/// directory.
pub(super) fn verify_raft_files(plan: &Plan, members: &[StagedMemberPaths]) -> Result<()> {
    let member_count = plan.cluster.members().len() as u64;
    let conf_state = plan.cluster.conf_state();
    for (stage, target) in members.iter().zip(&plan.targets) {
        let member_id = plan.cluster.member(&target.name).map(|member| member.id.0);
        let log = wal::read_log(&stage.wal_dir, &mut |_| Ok(()))?;
        let snap_path = stage.snap_dir.join(snap::file_name(plan.cluster.members().len()));
        let snap = snap::read(&snap_path)?;
        let wal_is_valid = Some(log.metadata.node_id) == member_id
            && log.metadata.cluster_id == plan.cluster.id().0
            && log.entries == Some((1, member_count))
            && log.torn.is_none()
            && (log.state.term, log.state.commit) == (RESTORE_TERM, member_count)
            && (log.last_snapshot.term, log.last_snapshot.index) == (RESTORE_TERM, member_count)
            && log.last_snapshot.conf_state.as_ref() == Some(&conf_state);

        require_self_check(
            wal_is_valid,
            &stage.wal_dir,
            "the WAL does not contain the new cluster membership",
        )?;

        let snap_is_valid = (snap.metadata.term, snap.metadata.index)
            == (RESTORE_TERM, member_count)
            && snap.metadata.conf_state == conf_state
            && snap.members.len() as u64 == member_count;
        require_self_check(
            snap_is_valid,
            &snap_path,
            "the raft snapshot does not contain the new cluster membership",
        )?;
    }
    Ok(())
}

/// Returns [`Error::SelfCheck`] with `reason` if `condition` is false.
fn require_self_check(condition: bool, path: &Path, reason: &str) -> Result<()> {
    if condition {
        return Ok(());
    }
    Err(Error::SelfCheck { path: path.to_owned(), reason: reason.to_owned() })
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use etcdr_schemas::{NoProgress, Revision};

    use super::*;
    use crate::disk::durable::Disk;
    use crate::format::buckets;
    use crate::format::mvcc::RowKey;
    use crate::restore::rebuild::ChecksumWriter;

    /// The checksum depends only on the records, not on the page layout.
    #[test]
    fn verification_rejects_records_that_differ_from_those_written() {
        type Rows<'a> = &'a [(&'a [u8], &'a [u8])];
        let build_database = |page_size, revisions: Rows<'_>, meta: Rows<'_>| {
            let mut writer = ChecksumWriter::new(Cursor::new(Vec::new()), page_size).unwrap();
            for (name, rows) in [(buckets::KEY, revisions), (buckets::META, meta)] {
                writer.start_bucket(name).unwrap();
                rows.iter().for_each(|(key, value)| writer.write_record(key, value).unwrap());
            }
            let (bytes, checksum) = writer.finish().unwrap();
            (bytes.into_inner(), checksum)
        };

        let [two, three, four] = [2, 3, 4].map(|main| RowKey::put(Revision(main), 0).encode());
        let (a, b) = (b"\x0a\x01a\x10\x02\x18\x02\x20\x01", b"\x0a\x01b\x10\x03\x18\x03\x20\x01");
        let (revisions, meta): (Rows<'_>, Rows<'_>) =
            (&[(&two, a), (&three, b)], &[(b"a", b"1"), (b"b", b"2")]);
        let (valid_bytes, _) = build_database(4096, revisions, meta);
        let mismatches = [
            build_database(4096, revisions, &[(b"a", b"1"), (b"b", b"3")]),
            build_database(4096, revisions, &[(b"a", b"1")]),
            build_database(4096, revisions, &[(b"a", b"1b"), (b"c", b"2")]),
            build_database(4096, revisions, &[(b"a1", b""), (b"b", b"2")]),
            build_database(4096, &[(&two, a), (&three, a)], meta),
            build_database(4096, &[(&two, b), (&three, a)], meta),
            build_database(4096, &[(&two, a), (&four, b)], meta),
            build_database(4096, &[(&two, a)], meta),
            build_database(4096, &[(&two, &[a, three.as_slice(), b].concat())], meta),
        ];

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("db");
        let mut file = Disk::default().create_file(&path).unwrap();
        file.write(&valid_bytes).unwrap();
        let verify = |written| verify_database(&file, &path, Some(written), &NoProgress);
        verify(build_database(1024, revisions, meta).1).unwrap();
        for (_, other) in mismatches {
            let error = verify(other).unwrap_err();
            assert!(matches!(error, Error::SelfCheck { .. }), "{error}");
        }
    }
}
