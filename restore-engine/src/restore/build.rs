//! Builds the first member's database, either by patching the source's pages or by rebuilding it
//! from its records.
//!
//! A rebuild first stages and verifies the entire source, because the checksums are only known at
//! its end. It then reads the records in order, writes them to a new file and removes the staged
//! copy. This temporarily needs twice the disk space, but memory use does not grow with the
//! database. A source that this process has just written is patched instead, if few records differ.

use std::io::{self, Seek, Write};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    DanglingLeases, DropReason, DroppedKeys, Finding, KubernetesFacts, PlannedRebuild, Rebuilt,
};
use etcdr_schemas::{Progress, Revision, Sha256Digest};

use super::normalize::{self, DatabaseChanges};
use super::rebuild::{self, RebuildOutcome, RebuildPrescan, WrittenRecords};
use super::verify::{self, DatabaseVerification};
use crate::disk::durable::{Disk, NewFile};
use crate::disk::local::LocalFile;
use crate::disk::pipe::write_in_background;
use crate::error::{Error, Result};
use crate::format::bolt::Db;
use crate::format::bolt::patch::{self, Patch};
use crate::format::{buckets, facts};
use crate::ordered::{IndexedDb, Indexer};
use crate::plan::Plan;
use crate::stream::intake::{DatabaseFileReceiver, DatabaseLayout, DatabaseSink};

/// The revision up to which a rebuild reads the records of its source.
const ALL_REVISIONS: Revision = Revision(i64::MAX);

/// The contents of a restore source, which is a snapshot file or a raw database.
#[derive(Debug)]
pub enum SourceBytes<I> {
    /// A stream of chunks, in order.
    Chunks(I),
    /// A temporary raw database that this process wrote. If it is on the target's file system, it
    /// is moved into place instead of copied.
    File(PathBuf),
}

impl<I: Iterator<Item = io::Result<Bytes>>> From<I> for SourceBytes<I> {
    fn from(chunks: I) -> Self {
        Self::Chunks(chunks)
    }
}

/// The results of writing, verifying and syncing the first member's database.
pub(super) struct BuiltDatabase {
    pub(super) source_sha256: Sha256Digest,
    pub(super) verification: DatabaseVerification,
    /// A description of each change that the restore made to the database.
    pub(super) change_descriptions: Vec<String>,
    pub(super) rebuild_summary: Option<Rebuilt>,
    pub(super) dangling_leases: Option<DanglingLeases>,
    pub(super) kubernetes_facts: Option<KubernetesFacts>,
    pub(super) other_prefix_warning: Option<etcdr_schemas::Notice>,
}

/// Builds the database by copying the source's pages unchanged and then patching its metadata.
pub(super) fn copy_and_patch_database(
    disk: &Disk,
    plan: &Plan,
    db_path: &Path,
    bytes: SourceBytes<impl Iterator<Item = io::Result<Bytes>>>,
    progress: &dyn Progress,
) -> Result<BuiltDatabase> {
    let (source_sha256, file) = match bytes {
        SourceBytes::File(path) => move_source_into_staging(disk, plan, &path, db_path, progress)?,
        SourceBytes::Chunks(chunks) => {
            let mut file = disk.create_file(db_path)?;
            file.start_background_sync()?;
            write_source_database(plan, file, None, chunks, progress)?
        }
    };

    let (mut change_descriptions, corrupt_freelist) =
        patch_cluster_metadata(plan, db_path, progress)?;
    let mut verification = verify::verify_database(&file, db_path, None, progress)?;

    let dangling_leases = rebuild::missing_leases_report(&verification.missing_leases);
    if let Some(dangling_leases) = &dangling_leases {
        let insert = [(
            buckets::LEASE.to_vec(),
            rebuild::replacement_lease_records(&verification.missing_leases),
        )]
        .into();
        patch::apply(db_path, &Patch { insert, ..Patch::default() })?;
        change_descriptions.push(describe_lease_repair(dangling_leases));
        // Verify again, because the patch wrote new pages.
        verification = verify::verify_database(&file, db_path, None, progress)?;
    }

    require_no_missing_leases(&verification, db_path)?;
    verification.findings.extend(corrupt_freelist);
    Ok(BuiltDatabase {
        source_sha256,
        verification,
        change_descriptions,
        rebuild_summary: None,
        dangling_leases,
        kubernetes_facts: None,
        other_prefix_warning: None,
    })
}

/// Builds the database by staging the source at `scratch_path` and rewriting its records to
/// `db_path`.
pub(super) fn rebuild_database(
    disk: &Disk,
    plan: &Plan,
    rebuild: &PlannedRebuild,
    [scratch_path, db_path]: [&PathBuf; 2],
    bytes: SourceBytes<impl Iterator<Item = io::Result<Bytes>>>,
    written: Option<&WrittenRecords>,
    progress: &dyn Progress,
) -> Result<BuiltDatabase> {
    let patched = match &bytes {
        SourceBytes::File(path) if plan.may_patch_rebuild() => {
            patch_written_source(disk, plan, rebuild, [path, db_path], written, progress)?
        }
        _ => None,
    };
    let RebuiltDatabase { source_sha256, file, outcome, mut changes, corrupt_freelist } =
        match patched {
            Some(patched) => patched,
            None => rewrite_source(disk, plan, rebuild, [scratch_path, db_path], bytes, progress)?,
        };

    let mut verification =
        verify::verify_database(&file, db_path, Some(outcome.checksum), progress)?;
    require_no_missing_leases(&verification, db_path)?;
    verification.findings.extend(corrupt_freelist);

    let bytes = db_path.metadata().map_err(|e| Error::io("access", db_path, e))?.len();
    let rebuilt = Rebuilt {
        bytes,
        users_dropped: changes.users_dropped,
        roles_dropped: changes.roles_dropped,
        ..outcome.summary
    };
    let dangling_leases = rebuild::missing_leases_report(&outcome.missing_leases);
    changes.descriptions.extend(describe_rebuild(&rebuilt));
    changes.descriptions.extend(dangling_leases.as_ref().map(describe_lease_repair));
    Ok(BuiltDatabase {
        source_sha256,
        verification,
        change_descriptions: changes.descriptions,
        rebuild_summary: Some(rebuilt),
        dangling_leases,
        kubernetes_facts: outcome.kubernetes_facts,
        other_prefix_warning: outcome.other_prefix_warning,
    })
}

/// A database that has been rebuilt, but not verified.
struct RebuiltDatabase {
    source_sha256: Sha256Digest,
    file: NewFile,
    outcome: RebuildOutcome,
    changes: DatabaseChanges,
    corrupt_freelist: Option<Finding>,
}

/// Finds the records that a rebuild of the file at `path` changes, moves the file to `db_path`, and
/// patches it. Returns `None`, without changing anything, if too many records differ.
fn patch_written_source(
    disk: &Disk,
    plan: &Plan,
    rebuild: &PlannedRebuild,
    [path, db_path]: [&PathBuf; 2],
    written: Option<&WrittenRecords>,
    progress: &dyn Progress,
) -> Result<Option<RebuiltDatabase>> {
    let db = Db::open(LocalFile::open(path)?)?.with_scratch_dir(db_path.parent());
    let (mut outcome, changes, corrupt_freelist) = match written {
        Some(written) if written.plan() == rebuild => {
            let changes = plan_changes(&db, plan)?;
            (rebuild::rehearse_rewrite(&db, &changes.patch, written)?, changes, None)
        }
        _ => {
            let source = IndexedDb::read(&db, ALL_REVISIONS, progress)?;
            check_and_rewrite(plan, rebuild, &source, io::empty(), progress)?
        }
    };
    let Some(patch) = outcome.as_patch.take() else { return Ok(None) };

    let (source_sha256, file) = move_source_into_staging(disk, plan, path, db_path, progress)?;
    patch::apply(db_path, &patch)?;
    Ok(Some(RebuiltDatabase { source_sha256, file, outcome, changes, corrupt_freelist }))
}

/// Stages the source at `scratch_path`, rewrites it to `db_path`, and removes the staged copy.
fn rewrite_source(
    disk: &Disk,
    plan: &Plan,
    rebuild: &PlannedRebuild,
    [scratch_path, db_path]: [&PathBuf; 2],
    bytes: SourceBytes<impl Iterator<Item = io::Result<Bytes>>>,
    progress: &dyn Progress,
) -> Result<RebuiltDatabase> {
    let mut indexer = None;
    let (source_sha256, staged) = match bytes {
        SourceBytes::File(path) => {
            move_source_into_staging(disk, plan, &path, scratch_path, progress)?
        }
        SourceBytes::Chunks(chunks) => {
            let indexer = indexer.insert(Indexer::new(ALL_REVISIONS, scratch_path.parent()));
            write_source_database(
                plan,
                disk.create_file(scratch_path)?,
                Some(indexer),
                chunks,
                progress,
            )?
        }
    };
    // The staged source is never synced, so pages that are still cached when it is removed never
    // reach the disk.
    drop(staged);

    let db = Db::open(LocalFile::open_just_written(scratch_path)?)?
        .with_scratch_dir(scratch_path.parent());
    let source = match indexer {
        Some(indexer) => indexer.finish(&db),
        None => IndexedDb::read(&db, ALL_REVISIONS, progress)?,
    };
    let mut file = disk.create_file(db_path)?;
    file.start_background_sync()?;

    let (file, (outcome, changes, corrupt_freelist)) =
        write_in_background(file, |out| check_and_rewrite(plan, rebuild, &source, out, progress))?;

    // Remove the staged source now, because the other members' copies need its disk space.
    disk.remove_file(scratch_path)?;
    Ok(RebuiltDatabase { source_sha256, file, outcome, changes, corrupt_freelist })
}

/// Checks the page structure of `source`, and rewrites its records to `out`. The finding reports a
/// corrupt freelist.
fn check_and_rewrite(
    plan: &Plan,
    rebuild: &PlannedRebuild,
    source: &IndexedDb<'_, LocalFile>,
    out: impl Write + Seek,
    progress: &dyn Progress,
) -> Result<(RebuildOutcome, DatabaseChanges, Option<Finding>)> {
    let db = source.db();
    let changes = plan_changes(db, plan)?;
    // Records from a corrupt page tree cannot be trusted even if they decode.
    let corrupt_freelist =
        if source.is_known_intact() { None } else { verify::verify_page_structure(db, progress)? };

    let prescan = RebuildPrescan::scan(source, rebuild, progress)?;
    let (_, outcome) =
        rebuild::rewrite_database(source, &changes.patch, (rebuild, &prescan), out, progress)?;
    Ok((outcome, changes, corrupt_freelist))
}

/// Returns the changes to the metadata of `db`, which must be at the planned revision.
fn plan_changes(db: &Db<LocalFile>, plan: &Plan) -> Result<DatabaseChanges> {
    require_planned_value(
        "the revision",
        &plan.source.facts.revision,
        &facts::facts(db)?.revision,
    )?;
    normalize::plan_database_changes(db, plan)
}

/// Returns a description of everything that a rebuild excluded or added.
fn describe_rebuild(rebuilt: &Rebuilt) -> Vec<String> {
    let mut descriptions = vec![format!(
        "rebuilt the database from {} to {} bytes, keeping {} of {}",
        rebuilt.source_bytes,
        rebuilt.bytes,
        rebuilt.rows_kept,
        counted(rebuilt.rows_read, "record")
    )];

    // A recovery point from the change archive may already lack older revisions, so omit a count of
    // zero.
    let is_reportable =
        |dropped: &&DroppedKeys| dropped.reason != DropReason::Superseded || dropped.rows > 0;
    descriptions.extend(rebuilt.dropped.iter().filter(is_reportable).map(describe_dropped_keys));
    if rebuilt.rows_detached > 0 {
        descriptions
            .push(format!("detached {} from leases", counted(rebuilt.rows_detached, "record")));
    }
    if rebuilt.leases_dropped > 0 {
        descriptions.push(format!("removed {}", counted(rebuilt.leases_dropped, "lease")));
    }
    if let Some(revision) = rebuilt.revision_held_at {
        descriptions.push(format!(
            "added an empty record to preserve revision {revision}, whose changes were all excluded"
        ));
    }
    descriptions
}

fn describe_dropped_keys(dropped: &DroppedKeys) -> String {
    let criterion = match (dropped.reason, &dropped.prefix) {
        (DropReason::Prefix, Some(prefix)) if dropped.rows == 0 => {
            return format!("no keys start with {prefix}, so that prefix excluded nothing");
        }
        (DropReason::Prefix, prefix) => {
            format!("with prefix {}", prefix.as_deref().unwrap_or_default())
        }
        (DropReason::OtherPrefix, _) => "outside the selected prefixes".to_owned(),
        (DropReason::Expired, _) => "with an expired lease".to_owned(),
        (DropReason::Superseded, _) => {
            return format!(
                "excluded {} of earlier versions and deletions",
                counted(dropped.rows, "record")
            );
        }
    };
    format!(
        "excluded {} ({}) {criterion}",
        counted(dropped.keys, "key"),
        counted(dropped.rows, "record")
    )
}

fn describe_lease_repair(dangling: &DanglingLeases) -> String {
    format!(
        "recreated {} referenced by {}, with a TTL of {} s (a missing lease can crash every member \
         on a later write)",
        counted(dangling.count, "missing lease"),
        counted(dangling.keys, "key"),
        dangling.ttl_seconds
    )
}

fn require_no_missing_leases(verification: &DatabaseVerification, db_path: &Path) -> Result<()> {
    if verification.missing_leases.is_empty() {
        return Ok(());
    }
    let reason = "some keys refer to leases that do not exist".to_owned();
    Err(Error::SelfCheck { path: db_path.to_owned(), reason })
}

/// Moves a database that this process wrote from `from` to `to`. Returns the source's SHA-256 and
/// the open file.
fn move_source_into_staging(
    disk: &Disk,
    plan: &Plan,
    from: &Path,
    to: &Path,
    progress: &dyn Progress,
) -> Result<(Sha256Digest, NewFile)> {
    let file = disk.link_or_copy(from, to, progress)?;
    let size = to.metadata().map_err(|e| Error::io("access", to, e))?.len();
    require_planned_value("the database size", &plan.source.facts.db_size, &size)?;
    Ok((plan.source.sha256, file))
}

/// Writes the source's database to `file` while verifying its checksums.
///
/// Returns the source's SHA-256 and the open file. Syncing that handle reports every write-back
/// failure since the file was created, including writes through other handles.
fn write_source_database(
    plan: &Plan,
    file: NewFile,
    indexer: Option<&mut Indexer>,
    chunks: impl Iterator<Item = io::Result<Bytes>>,
    progress: &dyn Progress,
) -> Result<(Sha256Digest, NewFile)> {
    let mut sink = StagedFileSink { plan, file, indexer, progress };
    let mut intake = DatabaseFileReceiver::new(plan.source.expected);

    progress.begin("write", Some(plan.source.facts.db_size));
    for chunk in chunks {
        intake.push(chunk.map_err(|source| Error::Source { source })?, &mut sink)?;
    }
    let received = intake.finish(&mut sink)?;
    progress.end();

    received.verify_checksums(plan.source.expected, plan.skip_hash_check)?;
    if let Some(content) = received.content_sha256() {
        // The member IDs are derived from this checksum.
        require_planned_value("the SHA-256 of the database", &plan.source.sha256, &content)?;
    }
    Ok((received.sha256, sink.file))
}

/// A sink that writes the incoming database to the staged file.
struct StagedFileSink<'a> {
    plan: &'a Plan,
    file: NewFile,
    indexer: Option<&'a mut Indexer>,
    progress: &'a dyn Progress,
}

impl DatabaseSink for StagedFileSink<'_> {
    fn begin(&mut self, shape: &DatabaseLayout) -> Result<()> {
        let facts = &self.plan.source.facts;
        require_planned_value("the database size", &facts.db_size, &shape.db_size)?;
        require_planned_value("the page size", &facts.page_size, &shape.meta.page_size)?;
        self.indexer.as_mut().map_or(Ok(()), |indexer| indexer.begin(shape))
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.file.write(bytes)?;
        self.progress.advance(bytes.len() as u64);
        self.indexer.as_mut().map_or(Ok(()), |indexer| indexer.write(bytes))
    }
}

/// Returns [`Error::NotAsPlanned`] if a property of the source differs from its planned value.
fn require_planned_value<T: PartialEq + ToString>(
    what: &'static str,
    planned: &T,
    actual: &T,
) -> Result<()> {
    if planned == actual {
        return Ok(());
    }
    Err(Error::NotAsPlanned { what, expected: planned.to_string(), actual: actual.to_string() })
}

/// Replaces the old cluster's metadata in the database at `path`. Returns a description of each
/// change, and a finding if the discarded freelist was corrupt.
fn patch_cluster_metadata(
    plan: &Plan,
    path: &Path,
    progress: &dyn Progress,
) -> Result<(Vec<String>, Option<Finding>)> {
    let db = Db::open(LocalFile::open(path)?)?;
    // The patch discards the freelist, so this is the last chance to check it.
    let corrupt_freelist = match db.meta().freelist {
        Some(_) => verify::verify_page_structure(&db, progress)?,
        None => None,
    };

    let changes = plan_changes(&db, plan)?;
    drop(db);
    patch::apply(path, &changes.patch)?;
    Ok((changes.descriptions, corrupt_freelist))
}
