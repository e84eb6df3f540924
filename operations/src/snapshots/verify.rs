//! Checks one snapshot or one file level by level, until a level fails.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{io, thread};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_repository::{
    Chain, Error as RepositoryError, Identities, Repository, SealedImage, unpack,
};
use etcdr_restore_engine::bolt::ScanBudget;
use etcdr_restore_engine::check as engine;
use etcdr_restore_engine::check::Content;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::semantic::{self, Examined};
use etcdr_restore_engine::stream::{Checked, Expected, Form};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{
    Finding, FindingKind, Level, Severity, Unusable, Verdict, VerifyReport,
};
use etcdr_schemas::{
    ClusterName, Diagnose, ExitCode, Hidden, Message, Progress, ReadAt, SnapshotId, Subcommand,
    message,
};
use tokio::task::spawn_blocking;

pub use crate::Error;
use crate::snapshots::anomalies::{self, Anomaly};

pub use remembered::{found_good, remember};

mod remembered;

/// Threads that check a database; more would wait for the same memory.
const MAX_WORKERS: usize = 4;

/// Most pages of the ledger that are reported one by one.
const MAX_UNUSABLE_PAGES: usize = 10;

/// What to do when a level finds damage.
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

const fn damaged(code: &'static str) -> FindingKind {
    FindingKind {
        code,
        severity: Severity::Damage,
        advice: USE_ANOTHER,
        commands: &[(Subcommand::SnapshotList, &[])],
    }
}

/// The manifest cannot be read, or its signature is wrong.
pub const MANIFEST_DAMAGED: FindingKind = damaged("manifest.damaged");
/// The stored object is missing, or not the one that the manifest promises.
pub const OBJECT_DAMAGED: FindingKind = damaged("object.damaged");
/// The object does not open, or holds other bytes than it should.
pub const CONTENT_DAMAGED: FindingKind = damaged("content.damaged");
/// The database in it cannot be read.
pub const STRUCTURE_DAMAGED: FindingKind = damaged("structure.damaged");
/// The findings whose advice is [`use_another`].
pub const DAMAGED_KINDS: [FindingKind; 4] =
    [MANIFEST_DAMAGED, OBJECT_DAMAGED, CONTENT_DAMAGED, STRUCTURE_DAMAGED];
/// A manifest that this one follows is gone or was exchanged; this snapshot may still be sound.
pub const CHAIN_BROKEN: FindingKind = FindingKind {
    code: "manifest.chain.broken",
    severity: Severity::Warning,
    advice: "Find out who deleted or modified the previous manifest. This snapshot can still be \
         restored if it passes verification.",
    commands: &[],
};

/// The save recorded a reason not to trust it.
pub const SUSPECT: FindingKind = FindingKind {
    code: "snapshot.suspect",
    severity: Severity::Warning,
    advice: "Check the affected members, and prefer a snapshot that is not marked as suspect.",
    commands: &[],
};
/// An earlier snapshot of the same etcd cluster holds a higher revision.
pub const REVISION_BACK: FindingKind = FindingKind {
    code: "snapshot.revision.back",
    severity: Severity::Warning,
    advice: "Check whether the cluster was rolled back between the two snapshots, or whether two \
         clusters with the same ID are backed up under one name.",
    commands: &[],
};

/// The list of the digests of an image's pieces is gone, or is not the one that the manifest names.
pub const PIECES_UNUSABLE: FindingKind = FindingKind {
    code: "pieces.unusable",
    severity: Severity::Warning,
    advice: "Find out who modified or deleted the chunk list. The snapshot can still be restored. \
             However, the restore takes longer, because all of its data is verified first.",
    commands: &[],
};

/// The files of the host are gone, or are not those that the manifest names.
pub const FILES_UNUSABLE: FindingKind = FindingKind {
    code: "files.unusable",
    severity: Severity::Warning,
    advice: "Take a new snapshot now. This snapshot can still restore etcd, but rebuilding a host \
         requires the host files from another snapshot.",
    commands: &[],
};

/// A page of the ledger of deleted snapshots cannot be used: what it says explains no gap.
pub const LEDGER_UNREADABLE: FindingKind = FindingKind {
    code: "ledger.unreadable",
    severity: Severity::Warning,
    advice: "If a newer version of etcdr wrote this page of the deletion log, upgrade etcdr. If \
             the page is unsigned because you wrote it without the signing key, sign it with \
             `minisign -S`. Otherwise, find out who is deleting snapshots.",
    commands: &[],
};

/// Kinds of findings that are made here, and not by the engine.
pub const KINDS: [FindingKind; 10] = [
    MANIFEST_DAMAGED,
    OBJECT_DAMAGED,
    CONTENT_DAMAGED,
    STRUCTURE_DAMAGED,
    CHAIN_BROKEN,
    SUSPECT,
    REVISION_BACK,
    PIECES_UNUSABLE,
    FILES_UNUSABLE,
    LEDGER_UNREADABLE,
];

/// How a snapshot is verified. A [`Level`] alone writes nothing to disk.
#[derive(Debug, Clone)]
pub struct VerifyOptions {
    /// The last level.
    pub level: Level,
    /// Where level `semantic` may keep an unnamed file when there are a million rows or more. It
    /// holds hashes of keys and numbers, no key and no value.
    pub scratch_dir: Option<PathBuf>,
}

impl From<Level> for VerifyOptions {
    fn from(level: Level) -> Self {
        Self { level, scratch_dir: None }
    }
}

/// Verifies one snapshot of a repository. `identities` are used from level `content` on.
///
/// # Errors
/// When the check could not be made: no key, store unreachable. Damage is a finding.
pub async fn snapshot(
    repository: &Repository,
    cluster: &ClusterName,
    id: &SnapshotId,
    options: impl Into<VerifyOptions>,
    identities: &Identities,
    progress: &Arc<dyn Progress>,
    now: DateTime<Utc>,
) -> Result<VerifyReport, Error> {
    let mut run = Verification::new(id.to_string(), options.into());
    let loaded = match repository.manifest(cluster, id).await {
        Ok(loaded) => loaded,
        Err(error) => {
            run.note_error(MANIFEST_DAMAGED, Level::Manifest, &id.to_string(), error)?;
            return Ok(run.report);
        }
    };
    let mut findings = chain_findings(repository.chain(&loaded).await?, id);
    let listing = repository.list(cluster).await?;
    let anomalies = anomalies::of(repository, &listing, &loaded.manifest, now).await;
    findings.extend(anomalies.iter().filter_map(|anomaly| {
        let kind = match anomaly {
            Anomaly::Suspect(_) => SUSPECT,
            Anomaly::WentBack { .. } => REVISION_BACK,
            // That matters to whoever restores.
            Anomaly::BeganAnew { .. } => return None,
        };
        Some(kind.at(id.to_string(), anomaly.to_string()))
    }));
    run.note(Level::Manifest, findings);
    let end = image_levels(repository, &loaded.manifest, identities, &mut run, progress).await;
    // A prune with a short grace may have taken the image since: that is no damage.
    let bad = end.is_err() || !run.report.ok;
    if bad && repository.is_gone_since(cluster, id).await.unwrap_or(false) {
        let (cluster, name) = (cluster.clone(), id.to_string());
        let gone = RepositoryError::UnknownSnapshot { cluster, name, nearest: Vec::new() };
        return Err(gone.into());
    }
    end.map(|()| run.report)
}

/// The levels from `object` on for a manifest that was read and believed already. What was found
/// before an error is in the report beside it.
pub async fn image(
    repository: &Repository,
    manifest: &Manifest,
    options: impl Into<VerifyOptions>,
    identities: &Identities,
    progress: &Arc<dyn Progress>,
) -> (VerifyReport, Result<(), Error>) {
    let mut run = Verification::new(manifest.id.to_string(), options.into());
    run.note(Level::Manifest, Vec::new());
    let outcome = image_levels(repository, manifest, identities, &mut run, progress).await;
    (run.report, outcome)
}

async fn image_levels(
    repository: &Repository,
    manifest: &Manifest,
    identities: &Identities,
    run: &mut Verification,
    progress: &Arc<dyn Progress>,
) -> Result<(), Error> {
    let image = &manifest.image;
    run.report.plain_size = Some(image.plain_size);
    if !run.wants(Level::Object) {
        return Ok(());
    }
    let mut read = None;
    if run.wants(Level::Content) {
        match read_content(repository, manifest, identities, run.options(), progress).await {
            Err(error) if !matches!(error.exit_code(), ExitCode::Damaged | ExitCode::Key) => {
                return Err(error);
            }
            other => read = Some(other),
        }
    }
    // The content comes to its end only when the stored bytes had their digests. Where it did not,
    // the object alone shows which level fails.
    let is_whole = matches!(&read, Some(Ok(read)) if read.content.sha256.is_some());
    object_level(repository, manifest, is_whole, run, progress).await?;
    let ReadImage { sealed, content, examined } = match read.filter(|_| run.wants(Level::Content)) {
        None => return Ok(()),
        Some(Ok(read)) => read,
        Some(Err(error)) => {
            return run.note_error(CONTENT_DAMAGED, Level::Content, &image.key, error);
        }
    };
    run.note(Level::Content, content.findings);
    if run.wants(Level::Structure) {
        let (random, shown) = (sealed.random(), Arc::clone(progress));
        let (options, manifest) = (run.options(), manifest.clone());
        let again = move || examine(random, &options, Some(&manifest), shown.as_ref());
        let examined = spawn_blocking(move || examined.map_or_else(again, Ok));
        run.note_examined(examined.await?, &image.key)?;
    }
    Ok(())
}

/// Level `object`. An image that `is_whole` is not read again.
async fn object_level(
    repository: &Repository,
    manifest: &Manifest,
    is_whole: bool,
    run: &mut Verification,
    progress: &Arc<dyn Progress>,
) -> Result<(), Error> {
    let image = &manifest.image;
    let checked = if is_whole {
        repository.lost_pieces(image).await
    } else {
        progress.begin("reading the stored object", Some(image.stored_size));
        let checked = repository.verify_object(image, &**progress).await;
        progress.end();
        checked
    };
    match checked {
        Ok(lost) => {
            let place = image.pieces.as_ref().map_or("", |list| list.key.as_str());
            let lost = lost.map(|error| PIECES_UNUSABLE.at(place, error.to_string()));
            run.note(Level::Object, lost.into_iter().collect());
        }
        Err(error) => run.note_error(OBJECT_DAMAGED, Level::Object, &image.key, error)?,
    }
    match repository.sealed_host_files(manifest).await {
        Err(RepositoryError::Damaged { key, reason, .. }) => {
            run.report.findings.push(FILES_UNUSABLE.at(key, reason));
        }
        other => drop(other?),
    }
    Ok(())
}

fn chain_findings(chain: Chain, id: &SnapshotId) -> Vec<Finding> {
    match chain {
        Chain::First | Chain::Follows(_) | Chain::Pruned(_) => Vec::new(),
        Chain::Broken { unusable_pages } => {
            let message = "the previous manifest in the chain is missing or modified, and the \
                deletion log does not account for it";
            let mut found = vec![CHAIN_BROKEN.at(id.to_string(), message)];
            found.extend(unusable_pages.into_iter().take(MAX_UNUSABLE_PAGES).map(unreadable));
            found
        }
    }
}

/// That a page of the ledger cannot be used.
pub(crate) fn unreadable(page: Unusable) -> Finding {
    let reason: String = page.reason.chars().take(400).collect();
    LEDGER_UNREADABLE.at(page.key, reason)
}

/// An image that was read from its first byte on.
struct ReadImage {
    sealed: SealedImage,
    content: Content,
    /// The higher levels, where the same pass has shown the structure to be sound.
    examined: Option<Examined>,
}

/// Decrypts, unpacks and hashes an image once.
async fn read_content(
    repository: &Repository,
    manifest: &Manifest,
    identities: &Identities,
    VerifyOptions { level, scratch_dir }: VerifyOptions,
    progress: &Arc<dyn Progress>,
) -> Result<ReadImage, Error> {
    let (image, manifest) = (&manifest.image, manifest.clone());
    let (sealed, progress) =
        (repository.open_image(image, identities).await?, Arc::clone(progress));
    let (size, sha256) = (image.plain_size, image.plain_sha256);
    let expected = move |checked| Some(Expected { size, sha256, checked });
    let read = move || {
        let (mut chunks, by_reader) = (sealed.chunks(), expected(Checked::ByReader));
        let (mut content, examined) = match level {
            Level::Semantic => semantic::content_and_rows(
                &mut chunks,
                by_reader,
                &sealed.random(),
                Some(&manifest),
                workers().into(),
                scratch_dir.as_deref(),
                &*progress,
            )?,
            Level::Structure => {
                let (content, outline) =
                    engine::content_and_outline(chunks, by_reader, &*progress)?;
                (
                    content,
                    outline.structure().map(|structure| Examined { structure, semantic: None }),
                )
            }
            _ => (engine::content(chunks, by_reader, &*progress)?, None),
        };
        // The level promises that etcd's own digest was checked: the engine says what is wrong.
        let has_digest = content.form == Some(Form::Snapshot) && sealed.ends_with_digest();
        if content.findings.is_empty() && !has_digest {
            content = engine::content(sealed.chunks(), expected(Checked::Here), &*progress)?;
        }
        Ok(ReadImage { sealed, content, examined })
    };
    spawn_blocking(read).await?
}

fn workers() -> usize {
    thread::available_parallelism().map_or(1, usize::from).min(MAX_WORKERS)
}

/// The levels that read a database.
fn examine(
    image: impl ReadAt,
    options: &VerifyOptions,
    manifest: Option<&Manifest>,
    progress: &dyn Progress,
) -> etcdr_restore_engine::Result<Examined> {
    let workers = workers();
    if options.level >= Level::Semantic {
        let budget = ScanBudget { table: semantic::KEY_TABLE, ..workers.into() };
        let scratch_dir = options.scratch_dir.as_deref();
        return semantic::examine_with(&image, manifest, budget, scratch_dir, progress);
    }
    let structure = engine::structure_with(image, workers, progress)?;
    Ok(Examined { structure, semantic: None })
}

/// Verifies a file from level `content` on: its bytes, which come as `chunks`, then its database.
/// An archive goes to `content` only.
///
/// # Errors
/// As for [`snapshot`].
pub async fn file(
    path: &Path,
    chunks: impl Iterator<Item = io::Result<Bytes>> + Send + 'static,
    options: impl Into<VerifyOptions>,
    progress: &Arc<dyn Progress>,
) -> Result<VerifyReport, Error> {
    let (subject, mut options) = (path.display().to_string(), options.into());
    options.level = options.level.max(Level::Content);
    let mut run = Verification::new(subject.clone(), options.clone());
    // The database in a plain file is checked while its bytes are hashed: both mostly wait for the
    // same pages of the file.
    let plain = options.level >= Level::Structure && unpack::is_plain(path)?;
    let examined = if plain { Some(LocalFile::open(path)?) } else { None };
    let examined =
        examined.map(|file| spawn_blocking(move || examine(file, &options, None, &Hidden)));
    let shown = Arc::clone(progress);
    let content = spawn_blocking(move || engine::content(chunks, None, shown.as_ref()));
    match content.await? {
        Ok(content) => {
            run.report.plain_size = Some(content.size);
            run.note(Level::Content, content.findings);
        }
        Err(error) => run.note_error(CONTENT_DAMAGED, Level::Content, &subject, error)?,
    }
    match examined {
        Some(examined) => {
            // When the bytes are wrong, what was found in the database means nothing.
            let examined = examined.await?;
            if run.wants(Level::Structure) {
                run.note_examined(examined, &subject)?;
            }
        }
        None if run.wants(Level::Structure) => return Err(Error::Packed { file: subject }),
        None => {}
    }
    Ok(run.report)
}

/// The outcome of a verification that came to this end. Damage that was found before an error
/// counts: the error takes nothing of it back.
#[must_use]
pub fn verdict<E: Diagnose + ?Sized>(found: &[Finding], end: Result<(), &E>) -> Verdict {
    let damage = found.iter().find(|finding| finding.severity >= Severity::Damage);
    match (damage, end) {
        (Some(damage), _) => Verdict::Damaged(damage.message.clone()),
        (None, Ok(())) => Verdict::Good,
        (None, Err(error)) if error.exit_code() == ExitCode::Damaged => {
            Verdict::Damaged(error.to_string())
        }
        (None, Err(error)) => Verdict::Unchecked(error.to_string()),
    }
}

/// Runs levels one after the other until one fails.
struct Verification {
    report: VerifyReport,
    scratch_dir: Option<PathBuf>,
}

impl Verification {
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

    /// Whether the next level is wanted and everything before it passed.
    fn wants(&self, level: Level) -> bool {
        self.report.ok && level <= self.report.level
    }

    /// Notes the findings of a level: it passed when none says damage.
    fn note(&mut self, level: Level, findings: Vec<Finding>) {
        self.report.ok = findings.iter().all(|finding| finding.severity < Severity::Damage);
        if self.report.ok {
            self.report.passed.push(level);
        }
        self.report.findings.extend(findings);
    }

    fn note_examined(
        &mut self,
        examined: etcdr_restore_engine::Result<Examined>,
        place: &str,
    ) -> Result<(), Error> {
        let Examined { structure, semantic } = match examined {
            Ok(examined) => examined,
            Err(error) => {
                return self.note_error(STRUCTURE_DAMAGED, Level::Structure, place, error);
            }
        };
        self.report.revision = structure.facts.map(|facts| facts.revision);
        self.note(Level::Structure, structure.findings);
        if let Some(semantic) = semantic.filter(|_| self.wants(Level::Semantic)) {
            self.note(Level::Semantic, semantic.findings);
            self.report.contents = semantic.contents;
        }
        Ok(())
    }

    /// Damage becomes a finding; other errors (no key, store unreachable) end the verification,
    /// because they say nothing about the data.
    fn note_error(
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
        self.note(level, vec![kind.at(place, error.to_string())]);
        Ok(())
    }
}
