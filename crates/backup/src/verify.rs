//! Verifies a snapshot or a file one level at a time, and stops at the first level that fails.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_repository::{
    Chain, Error as RepositoryError, Identities, Repository, SealedImage, unpack,
};
use etcdr_restore_engine::bolt::ScanBudget;
use etcdr_restore_engine::check as engine;
use etcdr_restore_engine::check::Content;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::semantic::{self, DatabaseVerdict};
use etcdr_restore_engine::stream::{ExpectedChecksum, FileFormat, HashVerifier};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{
    Finding, FindingKind, Level, Severity, Unusable, VerifyReport, VerifyVerdict,
};
use etcdr_schemas::{
    ClusterName, Diagnose, ExitCode, Message, NoProgress, Progress, ReadAt, Sha256Digest,
    SnapshotId, Subcommand, message, workers,
};
pub use local_results::{remember, verified_snapshots};
use tokio::task::spawn_blocking;

use crate::Error;
use crate::archive::BuiltPoint;
use crate::lookup::anomalies::{self, SnapshotAnomaly};

mod local_results;
pub mod restorable;
pub(crate) mod source;

/// The maximum number of unusable deletion log pages that are reported individually.
const MAX_REPORTED_UNUSABLE_PAGES: usize = 10;

/// The advice for a snapshot that is found to be corrupt.
pub const USE_ANOTHER: &str =
    "Take a new snapshot now. To restore, choose a different snapshot from `etcdr snapshot list`.";

/// Returns [`USE_ANOTHER`] with a typed command.
#[must_use]
pub fn use_another() -> Message {
    message![
        "Take a new snapshot now. To restore, choose a different snapshot from ",
        Subcommand::SnapshotList,
        "."
    ]
}

/// Returns the advice for a snapshot that has failed verification with these findings.
#[must_use]
pub fn advice_for_damage(findings: &[Finding]) -> Message {
    let codes = [MANIFEST_DAMAGED.code, OBJECT_DAMAGED.code];
    if findings.iter().any(|finding| codes.contains(&finding.code.as_str())) {
        use_another()
            .then(" If the bucket has versioning, see docs/how-to/recover-old-versions.md.")
    } else {
        use_another()
    }
}

/// Returns the kind of a finding about an object that has changed since it was stored.
const fn changed_object_finding_kind(code: &'static str) -> FindingKind {
    FindingKind {
        advice: "Take a new snapshot now. To restore, choose a different snapshot from `etcdr \
                 snapshot list`. If the bucket has versioning, see \
                 docs/how-to/recover-old-versions.md.",
        ..corruption_finding_kind(code)
    }
}

const fn corruption_finding_kind(code: &'static str) -> FindingKind {
    FindingKind {
        code,
        severity: Severity::Damage,
        advice: USE_ANOTHER,
        commands: &[(Subcommand::SnapshotList, &[])],
    }
}

/// The manifest is unreadable or has an invalid signature.
pub const MANIFEST_DAMAGED: FindingKind = changed_object_finding_kind("manifest.damaged");
/// The stored object is missing or does not match the manifest.
pub const OBJECT_DAMAGED: FindingKind = changed_object_finding_kind("object.damaged");
/// The snapshot data cannot be decrypted or decompressed, or does not match its checksum.
pub const CONTENT_DAMAGED: FindingKind = corruption_finding_kind("content.damaged");
/// The database in the snapshot cannot be read.
pub(crate) const STRUCTURE_DAMAGED: FindingKind = corruption_finding_kind("structure.damaged");
/// The findings whose advice is [`advice_for_damage`].
pub const DAMAGED_KINDS: [FindingKind; 4] =
    [MANIFEST_DAMAGED, OBJECT_DAMAGED, CONTENT_DAMAGED, STRUCTURE_DAMAGED];
/// The previous manifest in the chain is missing or was replaced. The snapshot itself may still be
/// intact.
pub const CHAIN_BROKEN: FindingKind = FindingKind {
    code: "manifest.chain.broken",
    severity: Severity::Warning,
    advice: "Find out who deleted or modified the previous manifest. This snapshot can still be \
         restored if it passes verification. If the bucket has versioning, see \
         docs/how-to/recover-old-versions.md.",
    commands: &[],
};

/// When the snapshot was taken, the cluster had no quorum, inconsistent members, a lagging member
/// or a CORRUPT alarm.
pub const SUSPECT: FindingKind = FindingKind {
    code: "snapshot.suspect",
    severity: Severity::Warning,
    advice: "Check the affected members. If they had different data or a CORRUPT alarm, prefer a \
             snapshot that is not marked as suspect.",
    commands: &[],
};
/// The snapshot follows a rollback, reset or fork, or has a lower revision than the previous one.
/// In an audit, it becomes a notice when the alarm has cleared.
pub const REVISION_BACK: FindingKind = FindingKind {
    code: "snapshot.revision.back",
    severity: Severity::Warning,
    advice: "Check whether the cluster was rolled back between the two snapshots, or whether two \
         clusters with the same ID are backed up under one name.",
    commands: &[],
};

/// The revision in the snapshot's ID and manifest differs from the revision of its data (checked
/// from level `structure`). The snapshot can still be restored.
pub const REVISION_MISMATCH: FindingKind = FindingKind {
    code: "manifest.revision",
    severity: Severity::Warning,
    advice: "Upgrade etcdr on the hosts that save snapshots, and take a new snapshot. Earlier \
             builds could record a wrong revision. You can still restore this snapshot by its ID, \
             but check which recovery point `now` or `@rREVISION` selects.",
    commands: &[],
};

/// The chunk checksums are missing or were modified. The snapshot can still be restored.
pub const CHUNKS_UNUSABLE: FindingKind = FindingKind {
    code: "pieces.unusable",
    severity: Severity::Warning,
    advice: "Find out who modified or deleted the chunk list. The snapshot can still be restored. \
             However, the restore takes longer, because all of its data is verified first. If the \
             bucket has versioning, see docs/how-to/recover-old-versions.md.",
    commands: &[],
};

/// The host files are missing or were modified (checked from level `object`). etcd can still be
/// restored.
pub const FILES_UNUSABLE: FindingKind = FindingKind {
    code: "files.unusable",
    severity: Severity::Warning,
    advice: "Take a new snapshot now. This snapshot can still restore etcd, but rebuilding a host \
         requires the host files from another snapshot. If the bucket has versioning, see \
             docs/how-to/recover-old-versions.md.",
    commands: &[],
};

/// A deletion log page is ignored because it is corrupt, has a newer format, exceeds the page limit
/// or, with `--public-key`, is unsigned.
pub const LEDGER_UNREADABLE: FindingKind = FindingKind {
    code: "ledger.unreadable",
    severity: Severity::Warning,
    advice: "If a newer version of etcdr wrote this page of the deletion log, upgrade etcdr. If \
             the page is not signed, list its deletions with `etcdr repository accept \
             --deletions`, and sign them if they are yours. Otherwise, find out who is deleting \
             snapshots.",
    commands: &[(Subcommand::RepositoryAccept, &["--deletions"])],
};

/// The kinds of findings that this module reports, in addition to the restore engine's.
pub const KINDS: [FindingKind; 10] = [
    MANIFEST_DAMAGED,
    OBJECT_DAMAGED,
    CONTENT_DAMAGED,
    STRUCTURE_DAMAGED,
    CHAIN_BROKEN,
    SUSPECT,
    REVISION_BACK,
    CHUNKS_UNUSABLE,
    FILES_UNUSABLE,
    LEDGER_UNREADABLE,
];

/// The options for verifying a snapshot. Options converted from a [`Level`] write nothing to disk.
#[derive(Debug, Clone)]
pub struct VerifyOptions {
    /// The highest level to check.
    pub level: Level,
    /// The directory in which level `semantic` may create an unnamed temporary file, for databases
    /// with a million records or more. The file contains key hashes and numbers, but no keys or
    /// values.
    pub scratch_dir: Option<PathBuf>,
}

impl From<Level> for VerifyOptions {
    fn from(level: Level) -> Self {
        Self { level, scratch_dir: None }
    }
}

/// Verifies one snapshot in a repository. `identities` are needed only for level `content` and
/// above.
///
/// # Errors
/// Fails if the check cannot run, for example without a decryption key or if the storage backend is
/// unreachable. Corruption is a finding in the report.
pub async fn snapshot(
    repository: &Repository,
    cluster: &ClusterName,
    id: &SnapshotId,
    options: impl Into<VerifyOptions>,
    identities: &Identities,
    progress: &Arc<dyn Progress>,
    now: DateTime<Utc>,
) -> Result<VerifyReport, Error> {
    let mut verification = SnapshotVerification::new(id.to_string(), options.into());
    let loaded = match repository.manifest(cluster, id).await {
        Ok(loaded) => loaded,
        Err(error) => {
            verification.record_error(MANIFEST_DAMAGED, Level::Manifest, &id.to_string(), error)?;
            return Ok(verification.report);
        }
    };

    let mut findings = manifest_chain_findings(repository.chain(&loaded).await?, id);
    let listing = repository.list(cluster).await?;
    let anomalies = anomalies::detect_anomalies(repository, &listing, &loaded.manifest, now).await;
    findings.extend(anomalies.iter().filter_map(|anomaly| {
        let kind = match anomaly {
            SnapshotAnomaly::MarkedSuspect(_) => SUSPECT,
            SnapshotAnomaly::AfterLoss(loss) if loss.is_reported() => REVISION_BACK,
            // These anomalies are reported when the name is resolved instead.
            SnapshotAnomaly::AfterLoss(_) | SnapshotAnomaly::AfterOtherCluster(..) => return None,
        };
        Some(kind.at(id.to_string(), anomaly.to_string()))
    }));
    verification.record_level(Level::Manifest, findings);

    let result =
        verify_data_levels(repository, &loaded.manifest, identities, &mut verification, progress)
            .await;
    // A prune with a short grace period may have deleted the data in the meantime, which is not
    // corruption.
    let has_failed = result.is_err() || !verification.report.ok;
    if has_failed && repository.was_deliberately_deleted(cluster, id).await.unwrap_or(false) {
        let cluster = cluster.clone();
        let name = id.to_string();
        let gone = RepositoryError::UnknownSnapshot { cluster, name, nearest: Vec::new() };
        return Err(gone.into());
    }
    result.map(|()| verification.report)
}

/// Verifies a snapshot from level `object` up, given a manifest that was already read and trusted.
///
/// If an error occurs, the returned report contains the findings up to that point.
pub async fn image(
    repository: &Repository,
    manifest: &Manifest,
    options: impl Into<VerifyOptions>,
    identities: &Identities,
    progress: &Arc<dyn Progress>,
) -> (VerifyReport, Result<(), Error>) {
    let mut verification = SnapshotVerification::new(manifest.id.to_string(), options.into());
    verification.record_level(Level::Manifest, Vec::new());
    let outcome =
        verify_data_levels(repository, manifest, identities, &mut verification, progress).await;
    (verification.report, outcome)
}

/// Runs the requested levels from `object` up.
async fn verify_data_levels(
    repository: &Repository,
    manifest: &Manifest,
    identities: &Identities,
    verification: &mut SnapshotVerification,
    progress: &Arc<dyn Progress>,
) -> Result<(), Error> {
    let image = &manifest.image;
    verification.report.plain_size = Some(image.plain_size);
    if !verification.should_run_level(Level::Object) {
        return Ok(());
    }

    let mut content_pass = None;
    if verification.should_run_level(Level::Content) {
        match read_snapshot_content(
            repository,
            manifest,
            identities,
            verification.options(),
            progress,
        )
        .await
        {
            Err(error) if !matches!(error.exit_code(), ExitCode::Damaged | ExitCode::Key) => {
                return Err(error);
            }
            other => content_pass = Some(other),
        }
    }

    // Reading the content to the end also verifies the stored bytes. If the read failed, a separate
    // check of the object determines which level is at fault.
    let is_object_verified =
        matches!(&content_pass, Some(Ok(pass)) if pass.content.sha256.is_some());
    verify_object_level(repository, manifest, is_object_verified, verification, progress).await?;
    let SnapshotReadResult { snapshot_data, content, database_verdict } = match content_pass
        .filter(|_| verification.should_run_level(Level::Content))
    {
        None => return Ok(()),
        Some(Ok(pass)) => pass,
        Some(Err(error)) => {
            return verification.record_error(CONTENT_DAMAGED, Level::Content, &image.key, error);
        }
    };
    verification.record_level(Level::Content, content.findings);

    if verification.should_run_level(Level::Structure) {
        let reader = snapshot_data.random();
        let progress = Arc::clone(progress);
        let options = verification.options();
        let manifest = manifest.clone();
        let second_pass =
            move || check_database(reader, &options, Some(&manifest), progress.as_ref());
        let verdict = spawn_blocking(move || database_verdict.map_or_else(second_pass, Ok));
        verification.record_database_levels(verdict.await?, &image.key)?;
    }
    verification.compare_revision(manifest);
    Ok(())
}

/// Runs level `object`. If `is_object_verified` is set, the snapshot data is not read again.
async fn verify_object_level(
    repository: &Repository,
    manifest: &Manifest,
    is_object_verified: bool,
    verification: &mut SnapshotVerification,
    progress: &Arc<dyn Progress>,
) -> Result<(), Error> {
    let image = &manifest.image;
    let checked = if is_object_verified {
        repository.lost_chunk_list(image).await
    } else {
        progress.begin("reading the stored object", Some(image.stored_size));
        let checked = repository.verify_object(image, &**progress).await;
        progress.end();
        checked
    };

    match checked {
        Ok(chunk_list_error) => {
            let place = image.chunk_list.as_ref().map_or("", |list| list.key.as_str());
            let finding =
                chunk_list_error.map(|error| CHUNKS_UNUSABLE.at(place, error.to_string()));
            verification.record_level(Level::Object, finding.into_iter().collect());
        }
        Err(error) => {
            verification.record_error(OBJECT_DAMAGED, Level::Object, &image.key, error)?;
        }
    }

    match repository.sealed_host_files(manifest).await {
        Err(RepositoryError::Damaged { key, reason, .. }) => {
            verification.report.findings.push(FILES_UNUSABLE.at(key, reason));
        }
        other => drop(other?),
    }
    Ok(())
}

fn manifest_chain_findings(chain: Chain, id: &SnapshotId) -> Vec<Finding> {
    match chain {
        Chain::First | Chain::Follows(_) | Chain::Pruned(_) => Vec::new(),
        Chain::Broken { unusable_pages } => {
            let message = "the previous manifest in the chain is missing or modified, and the \
                deletion log does not account for it";
            let mut findings = vec![CHAIN_BROKEN.at(id.to_string(), message)];
            findings.extend(
                unusable_pages
                    .into_iter()
                    .take(MAX_REPORTED_UNUSABLE_PAGES)
                    .map(deletion_log_page_finding),
            );
            findings
        }
    }
}

/// Creates the finding for an unusable page of the deletion log.
pub fn deletion_log_page_finding(page: Unusable) -> Finding {
    let reason: String = page.reason.chars().take(400).collect();
    LEDGER_UNREADABLE.at(page.key, reason)
}

/// The results of one sequential pass over snapshot data.
struct SnapshotReadResult {
    snapshot_data: SealedImage,
    content: Content,
    /// The results of the higher levels, if the same pass showed that the structure is intact.
    database_verdict: Option<DatabaseVerdict>,
}

/// Decrypts, decompresses and hashes the snapshot data, normally in a single pass.
async fn read_snapshot_content(
    repository: &Repository,
    manifest: &Manifest,
    identities: &Identities,
    VerifyOptions { level, scratch_dir }: VerifyOptions,
    progress: &Arc<dyn Progress>,
) -> Result<SnapshotReadResult, Error> {
    let image = &manifest.image;
    let manifest = manifest.clone();
    let snapshot_data = repository.open_image(image, identities).await?;
    let progress = Arc::clone(progress);
    let size = image.plain_size;
    let sha256 = snapshot_data.sha256().await?;
    let expected = move |checked| Some(ExpectedChecksum { size, sha256, checked });

    let read = move || {
        let mut chunks = snapshot_data.audited_chunks();
        let by_reader = expected(HashVerifier::ByReader);
        let (mut content, database_verdict) = match level {
            Level::Semantic => semantic::examine_stream(
                &mut chunks,
                by_reader,
                &snapshot_data.random(),
                Some(&manifest),
                workers::for_pages().into(),
                scratch_dir.as_deref(),
                &*progress,
            )?,
            Level::Structure => {
                let (content, outline) =
                    engine::content_and_outline(chunks, by_reader, &*progress)?;
                (
                    content,
                    outline
                        .structure()
                        .map(|structure| DatabaseVerdict { structure, semantic: None }),
                )
            }
            _ => (engine::content(chunks, by_reader, &*progress)?, None),
        };

        // This level must verify etcd's own checksum. If the checksum was not confirmed, read the
        // data again so that the engine reports the reason.
        let has_digest =
            content.form == Some(FileFormat::Snapshot) && snapshot_data.ends_with_digest();
        if content.findings.is_empty() && !has_digest {
            content =
                engine::content(snapshot_data.chunks(), expected(HashVerifier::Here), &*progress)?;
        }
        Ok(SnapshotReadResult { snapshot_data, content, database_verdict })
    };
    spawn_blocking(read).await?
}

/// Runs level `structure` and, if requested, level `semantic` on a database.
fn check_database(
    image: impl ReadAt,
    options: &VerifyOptions,
    manifest: Option<&Manifest>,
    progress: &dyn Progress,
) -> etcdr_restore_engine::Result<DatabaseVerdict> {
    let workers = workers::for_pages();
    if options.level >= Level::Semantic {
        let budget = ScanBudget { table: semantic::MAX_KEY_TABLE_BYTES, ..workers.into() };
        let scratch_dir = options.scratch_dir.as_deref();
        return semantic::examine_with(&image, manifest, budget, scratch_dir, progress);
    }
    let structure = engine::structure(image, workers, progress)?;
    Ok(DatabaseVerdict { structure, semantic: None })
}

/// Verifies a file from level `content` up: first its bytes, supplied as `chunks`, and then its
/// database.
///
/// A compressed or encrypted file supports only level `content`.
///
/// # Errors
/// Fails if the check cannot run. Corruption is a finding in the report.
pub async fn file(
    path: &Path,
    chunks: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
    options: impl Into<VerifyOptions>,
    progress: &Arc<dyn Progress>,
) -> Result<VerifyReport, Error> {
    let subject = path.display().to_string();
    let mut options = options.into();
    options.level = options.level.max(Level::Content);
    let mut verification = SnapshotVerification::new(subject.clone(), options.clone());

    // Check the database of a plain file while its bytes are hashed, because both tasks mostly wait
    // for the same pages.
    let can_check_database = options.level >= Level::Structure && unpack::is_plain(path)?;
    let database = if can_check_database { Some(LocalFile::open(path)?) } else { None };
    let examined = database
        .map(|file| spawn_blocking(move || check_database(file, &options, None, &NoProgress)));

    let progress = Arc::clone(progress);
    let content = spawn_blocking(move || engine::content(chunks, None, progress.as_ref()));
    match content.await? {
        Ok(content) => {
            verification.report.plain_size = Some(content.size);
            verification.record_level(Level::Content, content.findings);
        }
        Err(error) => {
            verification.record_error(CONTENT_DAMAGED, Level::Content, &subject, error)?;
        }
    }

    match examined {
        Some(examined) => {
            // If the content is corrupt, the findings about the database are meaningless.
            let examined = examined.await?;
            if verification.should_run_level(Level::Structure) {
                verification.record_database_levels(examined, &subject)?;
            }
        }
        None if verification.should_run_level(Level::Structure) => {
            return Err(Error::Packed { file: subject });
        }
        None => {}
    }
    Ok(verification.report)
}

/// Verifies a plain snapshot file at level `structure` while it is being written.
///
/// The file must be complete when `chunks` ends. It is read only if that one pass cannot show that
/// the database is intact.
pub async fn arriving_file(
    path: &Path,
    chunks: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
    progress: &Arc<dyn Progress>,
) -> Result<VerifyReport, Error> {
    let path = path.to_owned();
    let progress = Arc::clone(progress);
    let verify = move || {
        let subject = path.display().to_string();
        let mut verification = SnapshotVerification::new(subject.clone(), Level::Structure.into());
        let (content, outline) = engine::content_and_outline(chunks, None, &*progress)?;
        verification.record_level(Level::Content, content.findings);

        if verification.should_run_level(Level::Structure) {
            let verdict = match outline.structure() {
                Some(structure) => Ok(DatabaseVerdict { structure, semantic: None }),
                None => check_database(
                    LocalFile::open(&path)?,
                    &verification.options(),
                    None,
                    &*progress,
                ),
            };
            verification.record_database_levels(verdict, &subject)?;
        }
        Ok(verification.report)
    };
    spawn_blocking(verify).await?
}

/// Verifies the database that was built for a point in time. The replay has verified its content.
pub async fn built_database(
    built: &BuiltPoint,
    mut options: VerifyOptions,
    progress: impl Progress + 'static,
) -> Result<VerifyReport, Error> {
    let subject = built.found.name.to_string();
    options.level = options.level.max(Level::Content);
    let mut verification = SnapshotVerification::new(subject.clone(), options.clone());
    // The size is that of the snapshot file that an export writes.
    verification.report.plain_size = Some(built.written.size + Sha256Digest::LEN as u64);
    verification.record_level(Level::Content, Vec::new());

    if verification.should_run_level(Level::Structure) {
        let file = built.written.reader()?;
        let examined = spawn_blocking(move || check_database(file, &options, None, &progress));
        verification.record_database_levels(examined.await?, &subject)?;
    }
    Ok(verification.report)
}

/// Returns the verdict for a verification's findings and final result. Corruption that was found
/// before an error takes precedence over the error.
#[must_use]
pub fn verdict<E: Diagnose + ?Sized>(
    findings: &[Finding],
    result: Result<(), &E>,
) -> VerifyVerdict {
    let damage = findings.iter().find(|finding| finding.severity >= Severity::Damage);
    match (damage, result) {
        (Some(damage), _) => VerifyVerdict::Damaged(damage.message.clone()),
        (None, Ok(())) => VerifyVerdict::Good,
        (None, Err(error)) if error.exit_code() == ExitCode::Damaged => {
            VerifyVerdict::Damaged(error.to_string())
        }
        (None, Err(error)) => VerifyVerdict::Unchecked(error.to_string()),
    }
}

/// A verification in progress, which accumulates the report level by level.
struct SnapshotVerification {
    report: VerifyReport,
    scratch_dir: Option<PathBuf>,
}

impl SnapshotVerification {
    fn new(subject: String, VerifyOptions { level, scratch_dir }: VerifyOptions) -> Self {
        Self {
            scratch_dir,
            report: VerifyReport {
                subject,
                level,
                passed: Vec::new(),
                findings: Vec::new(),
                ok: true,
                revision: None,
                plain_size: None,
                contents: None,
            },
        }
    }

    fn options(&self) -> VerifyOptions {
        VerifyOptions { level: self.report.level, scratch_dir: self.scratch_dir.clone() }
    }

    /// Returns `true` if `level` was requested and all earlier levels passed.
    fn should_run_level(&self, level: Level) -> bool {
        self.report.ok && level <= self.report.level
    }

    /// Records the findings of a level. The level passes unless a finding indicates corruption.
    fn record_level(&mut self, level: Level, findings: Vec<Finding>) {
        self.report.ok = findings.iter().all(|finding| finding.severity < Severity::Damage);
        if self.report.ok {
            self.report.passed.push(level);
        }
        self.report.findings.extend(findings);
    }

    /// Records the results of levels `structure` and `semantic`.
    fn record_database_levels(
        &mut self,
        examined: etcdr_restore_engine::Result<DatabaseVerdict>,
        place: &str,
    ) -> Result<(), Error> {
        let DatabaseVerdict { structure, semantic } = match examined {
            Ok(examined) => examined,
            Err(error) => {
                return self.record_error(STRUCTURE_DAMAGED, Level::Structure, place, error);
            }
        };
        self.report.revision = structure.facts.map(|facts| facts.revision);
        self.record_level(Level::Structure, structure.findings);
        if let Some(semantic) = semantic.filter(|_| self.should_run_level(Level::Semantic)) {
            self.record_level(Level::Semantic, semantic.findings);
            self.report.contents = semantic.contents;
        }
        Ok(())
    }

    /// Records a warning if level `structure` has passed and read another revision than `manifest`
    /// has.
    fn compare_revision(&mut self, manifest: &Manifest) {
        let is_intact = self.report.passed.contains(&Level::Structure);
        if let Some(actual) = self.report.revision.filter(|_| is_intact)
            && actual != manifest.revision
        {
            let message = format!(
                "the snapshot manifest records revision {}, but the snapshot data is at revision \
                 {actual}",
                manifest.revision
            );
            self.report.findings.push(REVISION_MISMATCH.at(manifest.id.to_string(), message));
        }
    }

    /// Records corruption as a finding. Returns any other error, such as a missing key or an
    /// unreachable storage backend, because it is no evidence about the data.
    fn record_error(
        &mut self,
        kind: FindingKind,
        level: Level,
        place: &str,
        error: impl Into<Error>,
    ) -> Result<(), Error> {
        let error = error.into();
        if error.exit_code() != ExitCode::Damaged {
            return Err(error);
        }
        self.record_level(level, vec![kind.at(place, error.to_string())]);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn arriving_file_is_read_only_to_explain_a_corrupt_structure() {
        let intact = include_bytes!("../../../restore-engine/tests/data/history-3.5.30.db");
        let mut corrupt = intact.to_vec();
        let end = intact.len() - Sha256Digest::LEN;
        corrupt[2 * 4096..end].fill(0);
        let with_checksum =
            [&corrupt[..end], Sha256Digest::of(&corrupt[..end]).as_bytes()].concat();

        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("written"), &with_checksum).unwrap();
        let progress: Arc<dyn Progress> = Arc::new(NoProgress);
        for (name, bytes, passed) in [
            ("missing", intact.to_vec(), &[Level::Content, Level::Structure][..]),
            ("missing", corrupt, &[]),
            ("written", with_checksum, &[Level::Content]),
        ] {
            let chunks = [Ok(bytes.into())].into_iter();
            let report = arriving_file(&dir.path().join(name), chunks, &progress).await.unwrap();
            assert_eq!((report.ok, &report.passed[..]), (passed.len() == 2, passed));
        }
    }
}
