//! Re-encrypts a repository's snapshots and change archive to new recipients.
//!
//! ```text
//! survey ─▶ for each snapshot, oldest first:
//!     data with a new header ─▶ read back, decrypt ─▶ hold ─▶ manifest
//!         ─▶ deletion log ─▶ delete the old snapshot
//! ```
//!
//! Every snapshot can be decrypted by the old or the new recipients at all times, because the old
//! snapshot is deleted only after its replacement has been stored and read back. An interrupted run
//! leaves two copies of some snapshots, and the next run resumes from there.
//!
//! Small snapshots are re-encrypted side by side. Their manifests are still committed oldest first,
//! because each links to the one before it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Error as RepositoryError, HoldState, Identities, ListedSegment, LoadedManifest, Overlap,
    Recipients, RecordedDeletions, Repository, SigningKey, StoreFault, Turn, Work,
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
use etcdr_setup::Clock;
use etcdr_setup::trust::memory::Memory;
use serde_json::Map;

use super::survey::KeyRotationPlan;
use super::{Error, changes};

/// The number of snapshots whose deletion is logged together.
const SNAPSHOTS_PER_BATCH: usize = 64;

/// The parameters of a key rotation.
pub struct RotateRequest<'a> {
    /// The repository to re-encrypt. Its signing key signs the deletion log entries.
    pub repository: &'a Repository,
    /// The clusters whose backups are re-encrypted.
    pub clusters: &'a [ClusterName],
    /// The decryption keys for the old recipients and for at least one new recipient.
    pub identities: &'a Identities,
    /// The complete list of new recipients.
    pub recipients: &'a Recipients,
    /// Whether the user specified the recipients explicitly. Otherwise, they are the repository's
    /// defaults.
    pub are_named: bool,
    /// The key that signs the new manifests.
    pub signing_key: Option<&'a SigningKey>,
    /// Whether to delete the old snapshots without testing that the new ones can be decrypted.
    pub untried: bool,
    /// This host's local state for the repository.
    pub memory: &'a Memory,
    /// A random seed for the IDs of the new snapshots.
    pub seed: u64,
    /// The etcdr version to record in the new manifests.
    pub tool_version: &'a str,
}

/// The result of a key rotation, which may be incomplete.
#[derive(Debug)]
pub struct Rotated {
    /// The outcome for each snapshot.
    pub report: KeyRotateReport,
    /// The error that ended the rotation early, if any.
    pub failure: Option<Error>,
}

impl RotateRequest<'_> {
    /// Reports what a rotation would do. This writes nothing and needs no keys.
    ///
    /// # Errors
    /// Fails if the storage backend fails.
    pub async fn plan(&self) -> Result<KeyRotateReport, Error> {
        let mut report = self.empty_report(true);
        for cluster in self.clusters {
            let survey = KeyRotationPlan::read(self.repository, cluster, self.recipients).await?;
            add_snapshots_to_report(&mut report, cluster, &survey);

            let mut due = changes::EncryptedSegments::new(self.repository, cluster).await?;
            while let Some(segments) = due.next_to_rotate(self.recipients).await? {
                report.changes.segments += segments.len() as u64;
                report.changes.bytes += segments.iter().map(|segment| segment.size).sum::<u64>();
            }
        }
        Ok(report)
    }

    /// Re-encrypts the backups to the new recipients. Backups that are corrupt or cannot be
    /// decrypted are left unchanged.
    ///
    /// # Errors
    /// Fails only before anything has been written. Later errors are returned in
    /// [`Rotated::failure`].
    pub async fn run(&self, clock: &Clock, progress: &dyn Progress) -> Result<Rotated, Error> {
        let mut report = self.empty_report(false);
        let mut surveys = Vec::new();
        for cluster in self.clusters {
            let survey = KeyRotationPlan::read(self.repository, cluster, self.recipients).await?;
            let is_signed = self.repository.checks_signatures()
                || !survey.inventory.objects.signatures.is_empty();
            if is_signed && self.signing_key.is_none() && !survey.to_reencrypt.is_empty() {
                return Err(Error::NoSigningKey);
            }
            if let Some(newest) = survey.newest_if_foreign_copy().filter(|_| !self.are_named) {
                return Err(Error::CopiedForOthers { newest });
            }
            add_snapshots_to_report(&mut report, cluster, &survey);
            surveys.push((cluster, survey));
        }
        self.check_keys().await?;

        let due = report.snapshots.iter().filter(|row| row.outcome == RotateOutcome::Due);
        progress.begin("re-encrypting", Some(due.map(|row| row.stored_size).sum()));
        let mut failure = None;
        for (cluster, survey) in surveys {
            let rows = report.snapshots.iter_mut().filter(|row| row.cluster == *cluster);
            let rows: Vec<_> = rows.filter(|row| row.outcome == RotateOutcome::Due).collect();
            let rotation = ClusterKeyRotation {
                request: self,
                cluster,
                plan: survey,
                clock,
                progress,
                new_manifest_checksums: Mutex::default(),
            };
            failure = rotation.reencrypt_snapshots(rows).await.err();
            if failure.is_none() {
                failure = self.reencrypt_change_archive(cluster, &mut report.changes).await.err();
            }
            if failure.is_some() {
                break;
            }
        }
        progress.end();

        Ok(Rotated { report, failure: failure.map(Error::from) })
    }

    fn empty_report(&self, dry_run: bool) -> KeyRotateReport {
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

    /// Checks the decryption keys and the signing key before anything is written.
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

        let identities = self.identities.clone();
        let recipients = self.recipients.clone();
        // An age plugin may block while it waits for user input.
        let check = tokio::task::spawn_blocking(move || identities.check_can_open(&recipients));
        match check.await {
            Ok(Err(error)) if error.exit_code() == ExitCode::Key => {
                Err(Error::UntriedRecipients { recipients: self.recipients.texts().join(", ") })
            }
            Ok(result) => Ok(result?),
            Err(error) => Err(RepositoryError::Worker(error.to_string()).into()),
        }
    }

    /// Re-encrypts the segments of a cluster's change archive, and adds them to `total`.
    async fn reencrypt_change_archive(
        &self,
        cluster: &ClusterName,
        total: &mut RotatedChanges,
    ) -> Result<(), RepositoryError> {
        let mut due = changes::EncryptedSegments::new(self.repository, cluster).await?;
        while let Some(segments) = due.next_to_rotate(self.recipients).await? {
            // A copy infers from the oldest segment that all later ones have been re-encrypted.
            let (oldest, later) = segments.split_at(segments.len().min(1));
            for group in [later, oldest] {
                let jobs = group.iter().rev().map(|it| (it.size, self.reencrypt_segment(it)));
                let (parts, result) = self.overlap().complete_sized(jobs).await;
                for part in parts {
                    total.segments += part.segments;
                    total.bytes = total.bytes.saturating_add(part.bytes);
                    total.left += part.left;
                }
                result?;
            }
        }
        Ok(())
    }

    async fn reencrypt_segment(
        &self,
        segment: &ListedSegment,
    ) -> Result<RotatedChanges, RepositoryError> {
        let keys = (self.identities, self.recipients);
        let mut rotated = RotatedChanges::default();
        match self.repository.rewrap_segment(segment, keys, self.signing_key).await {
            Ok(true) => (rotated.segments, rotated.bytes) = (1, segment.size),
            Ok(false) => {}
            Err(error) => {
                classify_rotation_error(error)?;
                rotated.left = 1;
            }
        }
        Ok(rotated)
    }

    fn overlap(&self) -> Overlap<'_> {
        self.repository.overlap(Work::Transfer).at_most(self.identities.max_concurrent_uses())
    }
}

/// Adds a cluster's snapshots to the report, with a warning for each unusable manifest.
fn add_snapshots_to_report(
    report: &mut KeyRotateReport,
    cluster: &ClusterName,
    survey: &KeyRotationPlan,
) {
    let rows = survey.to_reencrypt.iter().map(|id| (id, RotateOutcome::Due));
    let rows = rows.chain(survey.unencrypted.iter().rev().map(|id| (id, RotateOutcome::Plain)));
    report.snapshots.extend(rows.map(|(id, outcome)| RotatedSnapshot {
        cluster: cluster.clone(),
        id: *id,
        stored_size: survey.stored_size(id),
        outcome,
        replaced_by: None,
        reason: None,
    }));

    report.current = report.current.saturating_add(survey.up_to_date_count);

    let unusable = survey.inventory.unusable.iter();
    report.add_notices(unusable.map(|manifest| {
        NoticeKind::ManifestUnusable.with(format!("skipped {}: {}", manifest.key, manifest.reason))
    }));
}

/// Converts an error that affects only one snapshot or segment into an outcome and a reason. Any
/// other error, such as a storage backend failure, is returned unchanged.
fn classify_rotation_error(
    error: RepositoryError,
) -> Result<(RotateOutcome, String), RepositoryError> {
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

/// A snapshot whose replacement has been committed.
struct Replacement<'r> {
    row: &'r mut RotatedSnapshot,
    new: LoadedManifest,
}

/// The re-encryption of one cluster's snapshots.
struct ClusterKeyRotation<'a> {
    request: &'a RotateRequest<'a>,
    cluster: &'a ClusterName,
    plan: KeyRotationPlan,
    clock: &'a Clock,
    progress: &'a dyn Progress,
    /// The SHA-256 of each rewritten manifest, by the SHA-256 of the manifest that it replaces.
    new_manifest_checksums: Mutex<BTreeMap<Sha256Digest, Sha256Digest>>,
}

impl ClusterKeyRotation<'_> {
    /// Re-encrypts the snapshots in batches, and records each outcome in its row.
    async fn reencrypt_snapshots(
        mut self,
        mut rows: Vec<&mut RotatedSnapshot>,
    ) -> Result<(), RepositoryError> {
        for batch in rows.chunks_mut(SNAPSHOTS_PER_BATCH) {
            let rotation = &self;
            let jobs = batch.iter_mut().zip(Turn::series());
            let jobs = jobs.map(|(row, turn)| (row.stored_size, rotation.reencrypt(row, turn)));
            let (written, result) = self.request.overlap().complete_sized(jobs).await;

            // Delete the replaced snapshots even after a failure, because their replacements are
            // committed.
            let written = written.into_iter().flatten().collect();
            let deleted = self.delete_replaced_snapshots(written).await;
            result.and(deleted)?;
        }
        Ok(())
    }

    /// Writes the replacement for the snapshot in `row`, or records in `row` why there is none.
    async fn reencrypt<'r>(
        &self,
        row: &'r mut RotatedSnapshot,
        mut turn: Turn,
    ) -> Result<Option<Replacement<'r>>, RepositoryError> {
        let replacement = match self.write_reencrypted_snapshot(&row.id, &mut turn).await {
            Ok(new) => Some(Replacement { row, new }),
            Err(error) => {
                let (outcome, reason) = classify_rotation_error(error)?;
                (row.outcome, row.reason) = (outcome, Some(reason));
                None
            }
        };
        turn.pass().await?;
        Ok(replacement)
    }

    /// Writes a copy of `old` that is encrypted to the new recipients, and commits it in its
    /// `turn`. Returns the new manifest, read back as a restore would read it.
    async fn write_reencrypted_snapshot(
        &self,
        old: &SnapshotId,
        turn: &mut Turn,
    ) -> Result<LoadedManifest, RepositoryError> {
        let RotateRequest { repository, identities, recipients, .. } = *self.request;
        let loaded = repository.manifest(self.cluster, old).await?;
        let image = &loaded.manifest.image;
        if let Some(new) = self.find_earlier_replacement(old, &loaded.manifest).await? {
            self.new_checksums().insert(loaded.sha256, new.sha256);
            return Ok(new);
        }

        let id_hash = Sha256Digest::of(format!("{:016x} {old}", self.request.seed).as_bytes());
        let [a, b, c, d, ..] = *id_hash.as_bytes();
        let id = old.for_replacement(u32::from_be_bytes([a, b, c, d]));
        let files = self.reencrypt_host_files(&loaded.manifest, &id).await?;
        let keys = (identities, recipients);
        let new_image =
            repository.rewrap_image(self.cluster, image, &id, keys, self.progress).await?;

        let manifest = Manifest {
            id,
            image: new_image.describe(image.plain_sha256),
            files,
            tool_version: self.request.tool_version.to_owned(),
            replaces: Some(*old),
            ..loaded.manifest
        };

        let committed = match self.commit_replacement(old, manifest, turn).await {
            Err(error @ RepositoryError::CommitUnsure { .. }) => return Err(error),
            Err(error) => {
                // Clean up the unused hold and data. They are harmless if they cannot be deleted.
                let _ = repository.release(self.cluster, &id).await;
                let _ = repository.discard(new_image).await;
                return Err(error);
            }
            Ok(committed) => committed,
        };

        // This serialization is identical to the stored manifest.
        let json = committed.to_json();
        let json = json.map_err(|error| RepositoryError::Worker(error.to_string()))?;
        self.new_checksums().insert(loaded.sha256, Sha256Digest::of(&json));
        turn.pass().await?;
        repository.manifest(self.cluster, &id).await
    }

    fn new_checksums(&self) -> MutexGuard<'_, BTreeMap<Sha256Digest, Sha256Digest>> {
        self.new_manifest_checksums.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores a snapshot's host files under the ID `id`, encrypted to the new recipients.
    async fn reencrypt_host_files(
        &self,
        old: &Manifest,
        id: &SnapshotId,
    ) -> Result<Option<FilesArchive>, RepositoryError> {
        let RotateRequest { repository, identities, recipients, .. } = *self.request;
        let saved = match repository.host_archive(old, identities).await {
            // Corrupt host files must not leave the snapshot data encrypted to a key that may be
            // compromised.
            Err(error @ RepositoryError::Damaged { .. }) => {
                tracing::warn!(
                    %error,
                    "the snapshot's host files are corrupt; re-encrypting the snapshot without them"
                );
                return Ok(None);
            }
            saved => saved?,
        };
        if saved.files.is_empty() {
            return Ok(None);
        }

        let FilesArchive { key, size, sha256, .. } =
            repository.store_host_archive(self.cluster, id, saved, recipients).await?;
        Ok(old.files.clone().map(|old| FilesArchive { key, size, sha256, ..old }))
    }

    /// Returns the replacement for `old` that an earlier run wrote, if there is a valid one.
    ///
    /// The replacement must be intact and contain the same data, because an attacker with write
    /// access could have planted another snapshot.
    async fn find_earlier_replacement(
        &self,
        old: &SnapshotId,
        manifest: &Manifest,
    ) -> Result<Option<LoadedManifest>, RepositoryError> {
        let RotateRequest { repository, identities, .. } = *self.request;
        let Some(id) = self.plan.existing_replacements.get(old) else { return Ok(None) };
        let point_in_time = |id: &SnapshotId| (id.time(), id.revision());
        if point_in_time(id) != point_in_time(old) {
            return Ok(None);
        }

        let new = match repository.manifest(self.cluster, id).await {
            Err(RepositoryError::UnknownSnapshot { .. }) => return Ok(None),
            new => new?,
        };

        let old_image = &manifest.image;
        let new_image = &new.manifest.image;
        let has_same_data =
            repository.is_rewrapped(old_image, new_image, identities, self.progress).await?;
        Ok((has_same_data && self.can_decrypt(&new.manifest).await?).then_some(new))
    }

    /// Returns `true` if one of the decryption keys opens the new snapshot, or if that test is
    /// disabled.
    async fn can_decrypt(&self, new: &Manifest) -> Result<bool, RepositoryError> {
        let RotateRequest { repository, identities, untried, .. } = *self.request;
        if untried {
            return Ok(true);
        }
        match repository.open_image(&new.image, identities).await {
            Err(error) if error.exit_code() == ExitCode::Key => Ok(false),
            opened => opened.map(|_| true),
        }
    }

    /// Commits the manifest of a replacement snapshot, after testing decryption and copying the
    /// hold on `old`. It links to the replacement of its predecessor, if there is one.
    async fn commit_replacement(
        &self,
        old: &SnapshotId,
        mut manifest: Manifest,
        turn: &mut Turn,
    ) -> Result<Manifest, RepositoryError> {
        let RotateRequest { repository, identities, untried, signing_key, .. } = *self.request;
        if !untried {
            repository.open_image(&manifest.image, identities).await?;
        }

        // Place the hold first, so that a prune never sees the new snapshot without it.
        self.copy_hold(old, &manifest.id).await?;

        turn.wait().await?;
        if let Some(previous) = &mut manifest.previous_manifest_sha256 {
            *previous = self.new_checksums().get(previous).copied().unwrap_or(*previous);
        }
        repository.commit_without_relinking(manifest, signing_key).await
    }

    /// Copies the hold on `old`, if there is one, to `new`.
    async fn copy_hold(&self, old: &SnapshotId, new: &SnapshotId) -> Result<(), RepositoryError> {
        let repository = self.request.repository;
        let now = (self.clock)();
        let hold = match repository.hold_of(self.cluster, old, now).await? {
            None | Some(HoldState::Vanished | HoldState::Needed) => return Ok(()),
            Some(HoldState::Holds(hold) | HoldState::Expired(hold)) => {
                Hold { snapshot: *new, ..hold }
            }
            Some(HoldState::Unreadable(cause)) => Hold {
                snapshot: *new,
                reason: format!("{old} was held, and its hold cannot be read: {cause}"),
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

    /// Logs and deletes the snapshots that have been replaced.
    async fn delete_replaced_snapshots(
        &mut self,
        written: Vec<Replacement<'_>>,
    ) -> Result<(), RepositoryError> {
        let repository = self.request.repository;
        let now = (self.clock)();

        let mut deletions = Vec::new();
        for Replacement { row, new } in &written {
            // Audits must link the old snapshot's successor to the new manifest.
            if let Some(entry) = self.plan.inventory.entries.get_mut(&row.id) {
                entry.previous = Some(new.sha256);
            }
            deletions.push((row.id, format!("{} has the same content", new.manifest.id)));
        }

        let inventory = &self.plan.inventory;
        let recorded =
            repository.record_pruned(self.cluster, inventory, deletions, None, now).await?;

        let jobs = written.into_iter().map(|it| self.delete_replaced(it, &recorded, now));
        repository.overlap(Work::Deletion).complete(jobs).await.1
    }

    async fn delete_replaced(
        &self,
        Replacement { row, new }: Replacement<'_>,
        recorded: &RecordedDeletions,
        now: DateTime<Utc>,
    ) -> Result<(), RepositoryError> {
        let repository = self.request.repository;
        let (old, new) = (row.id, &new.manifest);
        self.copy_hold(&old, &new.id).await?;
        row.replaced_by = Some(new.id);
        // A concurrent prune may have deleted the new snapshot as expired. The old one has then
        // expired too.
        if !repository.has_manifest(self.cluster, &new.id).await? {
            (row.outcome, row.replaced_by) = (RotateOutcome::Due, None);
            return Ok(());
        }

        let deleted = repository.delete_snapshot(self.cluster, &old, recorded, now, true);
        row.outcome = match deleted.await? {
            PruneOutcome::Deleted | PruneOutcome::Gone => RotateOutcome::Rotated,
            PruneOutcome::Withheld | PruneOutcome::Held => RotateOutcome::Withheld,
        };
        self.request.memory.saved([new], now);
        if row.outcome == RotateOutcome::Rotated {
            self.request.memory.forget(&[old]);
        }
        Ok(())
    }
}
