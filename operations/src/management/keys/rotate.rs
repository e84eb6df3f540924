//! Encrypts all that is in a repository to other recipients.
//!
//! ```text
//! survey ─▶ for each snapshot, the oldest first:
//!     image with a new header ─▶ read back, opened ─▶ hold ─▶ manifest ─▶ ledger ─▶ old one goes
//! ```
//! At each moment every snapshot can be opened by somebody who was meant to: the old one is deleted
//! only when the new one is there and was read again. A run that is killed leaves some snapshots
//! twice, and the next one goes on.

use std::collections::BTreeMap;

use etcdr_repository::{
    Error as RepositoryError, HoldState, Identities, LoadedManifest, Recipients, Repository,
    SigningKey, StoreFault,
};
use etcdr_schemas::hold::Hold;
use etcdr_schemas::manifest::{FilesArchive, Manifest};
use etcdr_schemas::report::{
    KeyRotateReport, PruneOutcome, RotateOutcome, RotatedChanges, RotatedSnapshot,
};
use etcdr_schemas::{
    ClusterName, Diagnose as _, ExitCode, HasNotices as _, NoticeKind, Progress, Sha256Digest,
    SnapshotId,
};
use serde_json::Map;

use super::survey::Survey;
use super::{Error, changes};
use crate::Clock;
use crate::setup::trust::memory::Memory;

/// Snapshots whose end is noted together.
const BATCH: usize = 16;

/// What is encrypted to whom.
pub struct RotateRequest<'a> {
    /// Where; it signs what is deleted.
    pub repository: &'a Repository,
    /// The clusters.
    pub clusters: &'a [ClusterName],
    /// Identities of the old recipients, and of a new one.
    pub identities: &'a Identities,
    /// The new recipients: all of them.
    pub recipients: &'a Recipients,
    /// Whether somebody has named them, and not the repository.
    pub are_named: bool,
    /// Signs the new manifests.
    pub signing_key: Option<&'a SigningKey>,
    /// Whether an old snapshot goes also where no identity at hand opens the new one.
    pub untried: bool,
    /// What this machine remembers of the repository.
    pub memory: &'a Memory,
    /// Random: the ids of the new snapshots come from it.
    pub seed: u64,
    /// Version of etcdr.
    pub tool_version: &'a str,
}

/// What became of it, and what ended the run early.
#[derive(Debug)]
pub struct Rotated {
    /// What became of each snapshot.
    pub report: KeyRotateReport,
    /// Why not all was done.
    pub failure: Option<Error>,
}

impl RotateRequest<'_> {
    /// What would be done. Nothing is written, and no key is needed.
    ///
    /// # Errors
    /// When the store does not answer.
    pub async fn plan(&self) -> Result<KeyRotateReport, Error> {
        let mut report = self.empty(true);
        for cluster in self.clusters {
            let survey = Survey::take(self.repository, cluster, self.recipients).await?;
            note(&mut report, cluster, &survey);
            let found = changes::due(self.repository, cluster, self.recipients).await?;
            report.changes.segments += found.len() as u64;
            report.changes.bytes += found.iter().map(|one| one.size).sum::<u64>();
        }
        Ok(report)
    }

    /// Encrypts everything to the new recipients. What nobody can open, and what is damaged, stays
    /// as it is.
    ///
    /// # Errors
    /// [`Error`] when nothing was begun; afterwards it is in [`Rotated::failure`].
    pub async fn run(&self, clock: &Clock, progress: &dyn Progress) -> Result<Rotated, Error> {
        let mut report = self.empty(false);
        let mut surveys = Vec::new();
        for cluster in self.clusters {
            let survey = Survey::take(self.repository, cluster, self.recipients).await?;
            let signed = self.repository.checks_signatures()
                || !survey.inventory.objects.signatures.is_empty();
            if signed && self.signing_key.is_none() && !survey.due.is_empty() {
                return Err(Error::NoSigningKey);
            }
            if let Some(newest) = survey.newest_copy().filter(|_| !self.are_named) {
                return Err(Error::CopiedForOthers { newest });
            }
            note(&mut report, cluster, &survey);
            surveys.push((cluster, survey));
        }
        self.check_keys().await?;
        let due = report.snapshots.iter().filter(|row| row.outcome == RotateOutcome::Due);
        progress.begin("re-encrypting", Some(due.map(|row| row.stored_size).sum()));
        let mut failure = None;
        for (cluster, survey) in surveys {
            let rows = report.snapshots.iter_mut().filter(|row| row.cluster == *cluster);
            let rows: Vec<_> = rows.filter(|row| row.outcome == RotateOutcome::Due).collect();
            let run = Rotation {
                request: self,
                cluster,
                survey,
                clock,
                progress,
                moved: BTreeMap::new(),
            };
            failure = run.all(rows).await.err();
            if failure.is_none() {
                failure = self.changes(cluster, &mut report.changes).await.err();
            }
            if failure.is_some() {
                break;
            }
        }
        progress.end();
        Ok(Rotated { report, failure: failure.map(Error::from) })
    }

    fn empty(&self, dry_run: bool) -> KeyRotateReport {
        KeyRotateReport {
            repository: self.repository.location().to_string(),
            recipients: self.recipients.texts().to_vec(),
            dry_run,
            snapshots: Vec::new(),
            current: 0,
            changes: RotatedChanges::default(),
            warnings: Vec::new(),
            notices: Vec::new(),
        }
    }

    /// Keys that fit are found out before anything is written.
    async fn check_keys(&self) -> Result<(), Error> {
        if self.identities.is_empty() {
            return Err(Error::NoIdentity);
        }
        if let Some(key) = self.signing_key {
            self.repository.check_signer(key)?;
        }
        if self.untried {
            return Ok(());
        }
        let (identities, recipients) = (self.identities.clone(), self.recipients.clone());
        // Plugins may wait for a person.
        let trying = tokio::task::spawn_blocking(move || identities.check_can_open(&recipients));
        match trying.await {
            Ok(Err(error)) if error.exit_code() == ExitCode::Key => {
                Err(Error::UntriedRecipients { recipients: self.recipients.texts().join(", ") })
            }
            Ok(tried) => Ok(tried?),
            Err(error) => Err(RepositoryError::Worker(error.to_string()).into()),
        }
    }

    async fn changes(
        &self,
        cluster: &ClusterName,
        total: &mut RotatedChanges,
    ) -> Result<(), RepositoryError> {
        let keys = (self.identities, self.recipients);
        for segment in changes::due(self.repository, cluster, self.recipients).await? {
            let written = self.repository.rewrap_segment(&segment, keys, self.signing_key).await;
            match written {
                Ok(true) => {
                    total.segments += 1;
                    total.bytes = total.bytes.saturating_add(segment.size);
                }
                Ok(false) => {}
                Err(error) => {
                    own_fault(error)?;
                    total.left += 1;
                }
            }
        }
        Ok(())
    }
}

/// The rows of a cluster, and what needs a look.
fn note(report: &mut KeyRotateReport, cluster: &ClusterName, survey: &Survey) {
    let rows = survey.due.iter().map(|id| (id, RotateOutcome::Due));
    let rows = rows.chain(survey.plain.iter().rev().map(|id| (id, RotateOutcome::Plain)));
    report.snapshots.extend(rows.map(|(id, outcome)| RotatedSnapshot {
        cluster: cluster.clone(),
        id: *id,
        stored_size: survey.size(id),
        outcome,
        replaced_by: None,
        reason: None,
    }));
    report.current = report.current.saturating_add(survey.current);
    let unusable = survey.inventory.unusable.iter();
    report.add_notices(unusable.map(|one| {
        NoticeKind::ManifestUnusable.with(format!("skipped {}: {}", one.key, one.reason))
    }));
}

/// What an error says of one snapshot or segment; a store that fails is no fault of it.
fn own_fault(error: RepositoryError) -> Result<(RotateOutcome, String), RepositoryError> {
    let outcome = match error.diagnosis().code {
        _ if matches!(error, RepositoryError::UnknownSnapshot { .. }) => RotateOutcome::Gone,
        _ if error.store_fault().is_some_and(|fault| fault != StoreFault::Archived) => {
            return Err(error);
        }
        ExitCode::Key => RotateOutcome::Unopened,
        ExitCode::Damaged => RotateOutcome::Damaged,
        _ => return Err(error),
    };
    Ok((outcome, error.to_string()))
}

/// The snapshots of one cluster.
struct Rotation<'a> {
    request: &'a RotateRequest<'a>,
    cluster: &'a ClusterName,
    survey: Survey,
    clock: &'a Clock,
    progress: &'a dyn Progress,
    /// SHA-256 of manifests that were written anew, by that of the old ones.
    moved: BTreeMap<Sha256Digest, Sha256Digest>,
}

impl Rotation<'_> {
    async fn all(mut self, mut rows: Vec<&mut RotatedSnapshot>) -> Result<(), RepositoryError> {
        for batch in rows.chunks_mut(BATCH) {
            let (mut written, mut failed) = (Vec::new(), None);
            for (at, row) in batch.iter_mut().enumerate() {
                match self.write_anew(&row.id).await {
                    Ok(new) => written.push((at, new)),
                    Err(error) => match own_fault(error) {
                        Ok((outcome, reason)) => {
                            (row.outcome, row.reason) = (outcome, Some(reason));
                        }
                        Err(error) => {
                            failed = Some(error);
                            break;
                        }
                    },
                }
            }
            // Also after a failure: what is written has taken the place of the old ones.
            let retired = self.retire(batch, &written).await;
            failed.map_or(retired, Err)?;
        }
        Ok(())
    }

    /// A snapshot like `old`, for the new recipients, as whoever restores it will read it.
    async fn write_anew(&mut self, old: &SnapshotId) -> Result<LoadedManifest, RepositoryError> {
        let RotateRequest { repository, identities, recipients, .. } = *self.request;
        let loaded = repository.manifest(self.cluster, old).await?;
        let image = &loaded.manifest.image;
        if let Some(new) = self.written_before(old, &loaded.manifest).await? {
            self.moved.insert(loaded.sha256, new.sha256);
            return Ok(new);
        }
        let seeded = Sha256Digest::of(format!("{:016x} {old}", self.request.seed).as_bytes());
        let [a, b, c, d, ..] = *seeded.as_bytes();
        let id = SnapshotId::new(old.time(), old.revision(), u32::from_be_bytes([a, b, c, d]));
        let files = self.files_anew(&loaded.manifest, &id).await?;
        let keys = (identities, recipients);
        let proven = repository.rewrap_image(self.cluster, image, &id, keys, self.progress).await?;
        let previous = loaded.manifest.previous_manifest_sha256;
        let manifest = Manifest {
            id,
            image: proven.describe(image.plain_sha256),
            files,
            tool_version: self.request.tool_version.to_owned(),
            previous_manifest_sha256: previous
                .map(|digest| *self.moved.get(&digest).unwrap_or(&digest)),
            replaces: Some(*old),
            ..loaded.manifest
        };
        match self.list(old, manifest).await {
            Err(error @ RepositoryError::CommitUnsure { .. }) => return Err(error),
            Err(error) => {
                // Nobody needs them; without the right to delete, they do no harm.
                let _ = repository.release(self.cluster, &id).await;
                let _ = repository.discard(proven).await;
                return Err(error);
            }
            Ok(()) => {}
        }
        let new = repository.manifest(self.cluster, &id).await?;
        self.moved.insert(loaded.sha256, new.sha256);
        Ok(new)
    }

    /// Stores the files of the host once more, for the new recipients.
    async fn files_anew(
        &self,
        old: &Manifest,
        id: &SnapshotId,
    ) -> Result<Option<FilesArchive>, RepositoryError> {
        let RotateRequest { repository, identities, recipients, .. } = *self.request;
        let files = match repository.host_files(old, identities).await {
            // No reason to leave the image to a key that may be stolen.
            Err(error @ RepositoryError::Damaged { .. }) => {
                tracing::warn!(
                    %error,
                    "the snapshot's host files are corrupt; re-encrypting the snapshot without them"
                );
                Vec::new()
            }
            files => files?,
        };
        if files.is_empty() {
            return Ok(None);
        }
        let FilesArchive { key, size, sha256, .. } =
            repository.store_host_files(self.cluster, id, files, recipients).await?;
        Ok(old.files.clone().map(|old| FilesArchive { key, size, sha256, ..old }))
    }

    /// What an earlier run has written in the place of a snapshot, where it is whole and really is
    /// that: whoever can write to the store could have put something else there.
    async fn written_before(
        &self,
        old: &SnapshotId,
        manifest: &Manifest,
    ) -> Result<Option<LoadedManifest>, RepositoryError> {
        let RotateRequest { repository, identities, .. } = *self.request;
        let Some(id) = self.survey.written.get(old) else { return Ok(None) };
        let moment = |id: &SnapshotId| (id.time(), id.revision());
        if moment(id) != moment(old) {
            return Ok(None);
        }
        let new = match repository.manifest(self.cluster, id).await {
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok(None),
            new => new?,
        };
        let (before, image) = (&manifest.image, &new.manifest.image);
        let same = repository.is_rewrapped(before, image, identities, self.progress).await?;
        Ok((same && self.opens(&new.manifest).await?).then_some(new))
    }

    /// Whether an identity at hand opens a new image, where that is asked for.
    async fn opens(&self, new: &Manifest) -> Result<bool, RepositoryError> {
        let RotateRequest { repository, identities, untried, .. } = *self.request;
        if untried {
            return Ok(true);
        }
        match repository.open_image(&new.image, identities).await {
            Err(error) if error.exit_code() == ExitCode::Key => Ok(false),
            opened => opened.map(|_| true),
        }
    }

    /// Makes a new snapshot exist, and held where the old one is.
    async fn list(&self, old: &SnapshotId, manifest: Manifest) -> Result<(), RepositoryError> {
        let RotateRequest { repository, identities, untried, signing_key, .. } = *self.request;
        if !untried {
            repository.open_image(&manifest.image, identities).await?;
        }
        // Before it exists: no prune may find it without its hold.
        self.hold_too(old, &manifest.id).await?;
        repository.commit_as_it_is(manifest, signing_key).await.map(drop)
    }

    async fn hold_too(&self, old: &SnapshotId, new: &SnapshotId) -> Result<(), RepositoryError> {
        let (repository, now) = (self.request.repository, (self.clock)());
        let hold = match repository.hold_of(self.cluster, old, now).await? {
            None | Some(HoldState::Vanished | HoldState::Needed) => return Ok(()),
            Some(HoldState::Holds(hold) | HoldState::Expired(hold)) => {
                Hold { snapshot: *new, ..hold }
            }
            Some(HoldState::Unreadable(why)) => Hold {
                snapshot: *new,
                reason: format!("{old} was held, and its hold cannot be read: {why}"),
                by: None,
                created_at: now,
                expires_at: None,
                stream: None,
                holders: Vec::new(),
                of_archive: Some(false),
                extra: Map::new(),
            },
        };
        repository.hold(self.cluster, &hold).await
    }

    /// Deletes the old snapshots of a batch whose place was taken.
    async fn retire(
        &mut self,
        batch: &mut [&mut RotatedSnapshot],
        written: &[(usize, LoadedManifest)],
    ) -> Result<(), RepositoryError> {
        let (repository, now) = (self.request.repository, (self.clock)());
        let mut deletions = Vec::new();
        for (at, new) in written {
            let Some(row) = batch.get(*at) else { continue };
            // To an audit, whatever followed the old one goes on with the new one.
            if let Some(entry) = self.survey.inventory.entries.get_mut(&row.id) {
                entry.previous = Some(new.sha256);
            }
            deletions.push((row.id, format!("{} has the same content", new.manifest.id)));
        }
        let inventory = &self.survey.inventory;
        let recorded =
            repository.record_pruned(self.cluster, inventory, deletions, None, now).await?;
        for (at, new) in written {
            let Some(row) = batch.get_mut(*at) else { continue };
            let (old, new) = (row.id, &new.manifest);
            self.hold_too(&old, &new.id).await?;
            row.replaced_by = Some(new.id);
            // A prune may have judged that it is too old, and then the old one is, too.
            if !repository.has_manifest(self.cluster, &new.id).await? {
                (row.outcome, row.replaced_by) = (RotateOutcome::Due, None);
                continue;
            }
            let deleted = repository.delete_snapshot(self.cluster, &old, &recorded, now, true);
            row.outcome = match deleted.await? {
                PruneOutcome::Deleted | PruneOutcome::Gone => RotateOutcome::Rotated,
                PruneOutcome::Withheld | PruneOutcome::Held => RotateOutcome::Withheld,
            };
            self.request.memory.saved([new], now);
            if row.outcome == RotateOutcome::Rotated {
                self.request.memory.forget(&[old]);
            }
        }
        Ok(())
    }
}
