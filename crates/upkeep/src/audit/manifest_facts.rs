//! Checks each manifest in isolation, and extracts the fields that an audit needs. Performs no I/O.

use std::collections::BTreeSet;
use std::ops::Range;

use chrono::{DateTime, Utc};
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_repository::{
    Candidate, Error as RepositoryError, ExaminedManifest, SnapshotTime, VerificationStatus, layout,
};
use etcdr_schemas::lineage::State;
use etcdr_schemas::manifest::{Encryption, ImageKind, Manifest, ManifestError};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Finding;
use etcdr_schemas::{ClusterId, ClusterName, Revision, Sha256Digest, SnapshotId};

use super::kinds;

/// The summary of a manifest that stays in memory during an audit, about 1 KiB.
#[derive(Debug, Clone)]
pub(super) struct AuditedManifest {
    pub(super) id: SnapshotId,
    pub(super) state: ManifestState,
    /// The SHA-256 of the stored manifest, or `None` if the manifest could not be read.
    pub(super) sha256: Option<Sha256Digest>,
    /// The time at which the manifest was written, by the storage backend's clock, if known.
    pub(super) stored_at: Option<DateTime<Utc>>,
}

/// The maximum number of recipients retained per snapshot: one more than a valid snapshot can have.
const MAX_RETAINED_RECIPIENTS: usize = 65;

/// The result of reading and validating a manifest.
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "nearly every manifest is usable")]
pub(super) enum ManifestState {
    /// The manifest is valid and trusted.
    Usable(ManifestDetails),
    /// The manifest is corrupt or does not match its object key.
    Damaged,
    /// The manifest may be intact, but its format is unsupported or a required signature is
    /// missing.
    UnsupportedOrUnsigned,
    /// The storage backend failed to return the manifest.
    ReadFailed,
}

/// The fields of a usable manifest that an audit needs.
#[derive(Debug, Clone)]
pub(super) struct ManifestDetails {
    /// The object key of the snapshot data.
    pub(super) data_object_key: Box<str>,
    pub(super) stored_size: u64,
    pub(super) plain_size: u64,
    /// The size of the chunk list in bytes, or `None` if the manifest refers to no chunk list.
    pub(super) chunk_list_size: Option<u64>,
    /// The SHA-256 of the previous manifest in the chain.
    pub(super) previous_manifest_sha256: Option<Sha256Digest>,
    /// The snapshot that this one replaced in a key rotation.
    pub(super) replaced_snapshot: Option<SnapshotId>,
    /// The ID of the repository in which the snapshot was originally saved.
    pub(super) repository_id: Option<Box<str>>,
    /// Whether etcdr took the snapshot from etcd, rather than importing it from a file.
    pub(super) is_taken_by_etcdr: bool,
    /// The time at which an imported snapshot was taken, if known.
    pub(super) taken_at: Option<DateTime<Utc>>,
    /// The times at which the save started and finished.
    pub(super) saving: Range<DateTime<Utc>>,
    pub(super) is_suspect: bool,
    pub(super) revision: Revision,
    pub(super) cluster_id: Option<ClusterId>,
    /// The recipients of the snapshot data. Empty if the data is not encrypted.
    pub(super) recipients: Box<[Box<str>]>,
    /// The evidence about the snapshot's lineage, without the ranges of its fingerprint.
    pub(super) state: Option<Box<State>>,
}

impl AuditedManifest {
    pub(super) const fn details(&self) -> Option<&ManifestDetails> {
        match &self.state {
            ManifestState::Usable(details) => Some(details),
            ManifestState::Damaged
            | ManifestState::UnsupportedOrUnsigned
            | ManifestState::ReadFailed => None,
        }
    }

    /// Returns the time at which the snapshot was taken, checked for plausibility against `now`.
    pub(super) fn snapshot_time(&self, now: DateTime<Utc>) -> SnapshotTime {
        match self.details() {
            Some(details) if !details.is_taken_by_etcdr => {
                SnapshotTime::imported(details.taken_at, now)
            }
            _ => SnapshotTime::saved(&self.id, self.stored_at, now),
        }
    }

    /// Returns the fields that determine the newest snapshot, or `None` if the manifest is
    /// unusable.
    pub(super) fn to_candidate(&self, now: DateTime<Utc>) -> Option<Candidate> {
        let details = self.details()?;
        Some(Candidate {
            id: self.id,
            taken: self.snapshot_time(now),
            cluster_id: details.cluster_id,
            imported: !details.is_taken_by_etcdr,
            stored_size: details.stored_size,
            proof: if details.is_suspect {
                VerificationStatus::Suspect
            } else {
                VerificationStatus::ReadBack
            },
            lineage: details.state.as_deref().and_then(State::record).map(Into::into),
        })
    }
}

/// Validates one manifest, and returns its summary and findings.
pub(super) fn check_manifest(
    cluster: &ClusterName,
    id: SnapshotId,
    examined: &Result<ExaminedManifest, RepositoryError>,
) -> (AuditedManifest, Vec<Finding>) {
    let key = layout::manifest(cluster, &id).to_string();
    let fact = |state, sha256| AuditedManifest { id, state, sha256, stored_at: None };

    let examined = match examined {
        Ok(examined) => examined,
        Err(error @ RepositoryError::Damaged { .. }) => {
            let finding = kinds::MANIFEST_UNREADABLE.at(key, error.to_string());
            return (fact(ManifestState::Damaged, None), vec![finding]);
        }
        Err(error) => {
            let finding = kinds::UNCHECKED.at(key, error.to_string());
            return (fact(ManifestState::ReadFailed, None), vec![finding]);
        }
    };

    let sha256 = Some(examined.sha256);
    // The contents of a manifest without a valid signature are not read.
    if let Err(error) = &examined.signature {
        let (kind, state) = match error {
            RepositoryError::Unsigned { .. } => {
                (kinds::SIGNATURE_MISSING, ManifestState::UnsupportedOrUnsigned)
            }
            RepositoryError::OtherRepository { .. } => {
                (kinds::MANIFEST_REPOSITORY, ManifestState::Damaged)
            }
            _ => (kinds::SIGNATURE_WRONG, ManifestState::Damaged),
        };
        return (fact(state, sha256), vec![kind.at(key, error.to_string())]);
    }

    match &examined.manifest {
        Ok(manifest) => {
            let mut findings = key_mismatch_findings(cluster, id, manifest, &key);
            if !findings.is_empty() {
                return (fact(ManifestState::Damaged, sha256), findings);
            }
            findings.extend(recorded_problem_findings(manifest, &key));
            (fact(ManifestState::Usable(extract_details(manifest)), sha256), findings)
        }
        Err(error @ ManifestError::UnknownFormat(_)) => {
            let finding = kinds::MANIFEST_FORMAT.at(key, error.to_string());
            (fact(ManifestState::UnsupportedOrUnsigned, sha256), vec![finding])
        }
        Err(error) => {
            let finding = kinds::MANIFEST_UNREADABLE.at(key, error.to_string());
            (fact(ManifestState::Damaged, sha256), vec![finding])
        }
    }
}

fn extract_details(manifest: &Manifest) -> ManifestDetails {
    let mut state = State::from_manifest(manifest);
    state.fingerprint.ranges = Vec::new();
    ManifestDetails {
        state: Some(Box::new(state)),
        data_object_key: manifest.image.key.as_str().into(),
        stored_size: manifest.image.stored_size,
        plain_size: manifest.image.plain_size,
        chunk_list_size: manifest.image.chunk_list.as_ref().map(|list| list.size),
        previous_manifest_sha256: manifest.previous_manifest_sha256,
        replaced_snapshot: manifest.replaces,
        repository_id: manifest.repository_id.as_deref().map(Into::into),
        is_taken_by_etcdr: manifest.kind == ImageKind::Full,
        taken_at: manifest.taken_at,
        saving: manifest.started_at..manifest.finished_at,
        is_suspect: !manifest.suspect.is_empty(),
        revision: manifest.revision,
        cluster_id: manifest.cluster_id,
        recipients: match &manifest.image.codec.encryption {
            Some(Encryption::Age { recipients }) => recipients
                .iter()
                .take(MAX_RETAINED_RECIPIENTS)
                .map(|recipient| recipient.as_str().into())
                .collect(),
            None => Box::default(),
        },
    }
}

/// Returns a finding if a manifest is stored under another snapshot's key or refers to another
/// snapshot's objects.
fn key_mismatch_findings(
    cluster: &ClusterName,
    id: SnapshotId,
    manifest: &Manifest,
    key: &str,
) -> Vec<Finding> {
    let mut problems = Vec::new();
    if manifest.id != id || manifest.cluster != *cluster {
        problems.push(format!(
            "the manifest belongs to snapshot {} of cluster {}",
            manifest.id, manifest.cluster
        ));
    }
    if manifest.started_at.timestamp() != manifest.id.time().timestamp() {
        problems.push(format!(
            "the manifest's start time, {}, does not match the snapshot ID",
            manifest.started_at
        ));
    }

    let image = &manifest.image.key;
    let is_in_cluster = layout::parse_image(cluster, image).is_some();
    let expected_key = layout::image(cluster, &id, &manifest.image.codec);
    if !(is_in_cluster && (expected_key.as_ref() == image.as_str() || layout::is_staging(image))) {
        let image: String = image.chars().take(200).collect();
        problems
            .push(format!("the manifest refers to {image:?}, which is not this snapshot's data"));
    }
    if !layout::references_own_chunks(manifest) {
        problems.push("the manifest refers to the chunk list of another snapshot".to_owned());
    }

    if problems.is_empty() {
        Vec::new()
    } else {
        vec![kinds::MANIFEST_NAME.at(key, problems.join("; "))]
    }
}

/// Returns the findings for problems that the manifest itself records: suspect reasons, hash
/// mismatches and inconsistent times.
fn recorded_problem_findings(manifest: &Manifest, key: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for reason in manifest.suspect.iter().take(5) {
        let reason: String = reason.chars().take(400).collect();
        findings.push(kinds::SUSPECT.at(key, reason));
    }

    let mismatch_count = manifest.compared_hashes().map_or(0, |hash| hash.dissented.len());
    if findings.is_empty() && mismatch_count > 0 {
        let message = format!("{} reported a different HashKV", counted(mismatch_count, "member"));
        findings.push(kinds::SUSPECT.at(key, message));
    }

    if manifest.finished_at < manifest.started_at {
        let message = format!(
            "the snapshot finished at {}, before its start time of {}",
            manifest.finished_at, manifest.started_at
        );
        findings.push(kinds::CLOCK_ORDER.at(key, message));
    }
    findings
}

/// The facts about all snapshots of a cluster that are known without reading snapshot data.
#[derive(Debug, Clone, Default)]
pub(super) struct AuditedSnapshots {
    /// The summary of each manifest, newest first.
    pub(super) manifests: Vec<AuditedManifest>,
    /// The snapshots whose data is missing or has the wrong size.
    pub(super) with_damaged_data: BTreeSet<SnapshotId>,
    /// The number of snapshots that were deliberately deleted.
    pub(super) pruned_count: u64,
    /// Whether the deletion log names any snapshot.
    pub(super) has_logged_deletions: bool,
    /// The newest snapshots that exist only in a secondary repository.
    pub(super) only_in_secondaries: Vec<Candidate>,
    /// The start and the end of each timeline, oldest first.
    pub(super) timelines: Vec<ArchivedTimeline>,
}

impl AuditedSnapshots {
    pub(super) fn get(&self, id: &SnapshotId) -> Option<&AuditedManifest> {
        let index = self.manifests.binary_search_by(|fact| id.cmp(&fact.id)).ok()?;
        self.manifests.get(index)
    }

    pub(super) fn ids(&self) -> Vec<SnapshotId> {
        self.manifests.iter().map(|fact| fact.id).collect()
    }

    /// Returns the usable snapshots, in the form needed to determine the newest one.
    pub(super) fn restore_candidates(&self, now: DateTime<Utc>) -> Vec<Candidate> {
        self.usable_manifests().filter_map(|fact| fact.to_candidate(now)).collect()
    }

    /// Returns the snapshots that have a valid manifest and data of the right size.
    pub(super) fn usable_manifests(&self) -> impl Iterator<Item = &AuditedManifest> {
        let is_usable = |fact: &&AuditedManifest| fact.details().is_some();
        self.manifests
            .iter()
            .filter(is_usable)
            .filter(|fact| !self.with_damaged_data.contains(&fact.id))
    }
}
