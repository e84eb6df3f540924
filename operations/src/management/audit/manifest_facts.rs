//! What an audit needs to know of a manifest, and what is wrong with the manifest by itself. Pure.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use etcdr_repository::{
    Candidate, Error as RepositoryError, ExaminedManifest, Proof, Taken, layout,
};
use etcdr_schemas::manifest::{Encryption, ImageKind, Manifest, ManifestError};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Finding;
use etcdr_schemas::{ClusterId, ClusterName, Revision, Sha256Digest, SnapshotId};

use super::kinds;

/// What is kept of a manifest while the others are read: some 300 bytes.
#[derive(Debug, Clone)]
pub(super) struct ManifestFacts {
    pub(super) id: SnapshotId,
    pub(super) usability: Usability,
    /// Of the stored bytes; absent when they could not be read.
    pub(super) sha256: Option<Sha256Digest>,
    /// When the manifest was written, by the store's clock; absent when it is not known.
    pub(super) stored_at: Option<DateTime<Utc>>,
}

/// Most recipients of a snapshot that are kept: one more than there can be.
const MAX_READERS: usize = 65;

/// What can be done with a manifest.
#[derive(Debug, Clone)]
pub(super) enum Usability {
    /// Believed.
    Usable(Details),
    /// Damaged, or not the one its name says.
    Damaged,
    /// May be sound, but not for this version or this public key.
    Refused,
    /// The store did not give it.
    Unread,
}

/// What a usable manifest says.
#[derive(Debug, Clone)]
pub(super) struct Details {
    pub(super) image: Box<str>,
    pub(super) stored_size: u64,
    /// Bytes of the list of its pieces; absent where the manifest names none.
    pub(super) pieces: Option<u64>,
    pub(super) previous: Option<Sha256Digest>,
    /// The snapshot that it takes the place of.
    pub(super) replaces: Option<SnapshotId>,
    /// The repository that it was saved into.
    pub(super) repository_id: Option<Box<str>>,
    pub(super) captured: bool,
    /// When an imported file was taken, where known.
    pub(super) taken_at: Option<DateTime<Utc>>,
    pub(super) suspect: bool,
    pub(super) revision: Revision,
    pub(super) cluster_id: Option<ClusterId>,
    /// Whom the image is encrypted to; none: it is not.
    pub(super) readers: Box<[Box<str>]>,
}

impl ManifestFacts {
    pub(super) const fn details(&self) -> Option<&Details> {
        match &self.usability {
            Usability::Usable(details) => Some(details),
            Usability::Damaged | Usability::Refused | Usability::Unread => None,
        }
    }

    /// When the snapshot was taken.
    pub(super) fn taken(&self, now: DateTime<Utc>) -> Taken {
        match self.details() {
            Some(details) if !details.captured => Taken::imported(details.taken_at, now),
            _ => Taken::captured(&self.id, self.stored_at, now),
        }
    }

    /// What decides which snapshot is the newest; of a manifest that can be used.
    pub(super) fn candidate(&self, now: DateTime<Utc>) -> Option<Candidate> {
        let details = self.details()?;
        Some(Candidate {
            id: self.id,
            taken: self.taken(now),
            cluster_id: details.cluster_id,
            imported: !details.captured,
            stored_size: details.stored_size,
            proof: if details.suspect { Proof::Suspect } else { Proof::ReadBack },
        })
    }
}

/// Weighs one manifest.
pub(super) fn weigh(
    cluster: &ClusterName,
    id: SnapshotId,
    examined: &Result<ExaminedManifest, RepositoryError>,
) -> (ManifestFacts, Vec<Finding>) {
    let key = layout::manifest(cluster, &id).to_string();
    let fact = |usability, sha256| ManifestFacts { id, usability, sha256, stored_at: None };
    let examined = match examined {
        Ok(examined) => examined,
        Err(error @ RepositoryError::Damaged { .. }) => {
            let finding = kinds::MANIFEST_UNREADABLE.at(key, error.to_string());
            return (fact(Usability::Damaged, None), vec![finding]);
        }
        Err(error) => {
            let finding = kinds::UNCHECKED.at(key, error.to_string());
            return (fact(Usability::Unread, None), vec![finding]);
        }
    };
    let sha256 = Some(examined.sha256);
    // The contents of a manifest without a valid signature are not read.
    if let Err(error) = &examined.signature {
        let (kind, usability) = match error {
            RepositoryError::Unsigned { .. } => (kinds::SIGNATURE_MISSING, Usability::Refused),
            RepositoryError::OtherRepository { .. } => {
                (kinds::MANIFEST_REPOSITORY, Usability::Damaged)
            }
            _ => (kinds::SIGNATURE_WRONG, Usability::Damaged),
        };
        return (fact(usability, sha256), vec![kind.at(key, error.to_string())]);
    }
    match &examined.manifest {
        Ok(manifest) => {
            let mut findings = names(cluster, id, manifest, &key);
            if !findings.is_empty() {
                return (fact(Usability::Damaged, sha256), findings);
            }
            findings.extend(remarks(manifest, &key));
            (fact(Usability::Usable(details(manifest)), sha256), findings)
        }
        Err(error @ ManifestError::UnknownFormat(_)) => {
            let finding = kinds::MANIFEST_FORMAT.at(key, error.to_string());
            (fact(Usability::Refused, sha256), vec![finding])
        }
        Err(error) => {
            let finding = kinds::MANIFEST_UNREADABLE.at(key, error.to_string());
            (fact(Usability::Damaged, sha256), vec![finding])
        }
    }
}

fn details(manifest: &Manifest) -> Details {
    Details {
        image: manifest.image.key.as_str().into(),
        stored_size: manifest.image.stored_size,
        pieces: manifest.image.pieces.as_ref().map(|list| list.size),
        previous: manifest.previous_manifest_sha256,
        replaces: manifest.replaces,
        repository_id: manifest.repository_id.as_deref().map(Into::into),
        captured: manifest.kind == ImageKind::Full,
        taken_at: manifest.taken_at,
        suspect: !manifest.suspect.is_empty(),
        revision: manifest.revision,
        cluster_id: manifest.cluster_id,
        readers: match &manifest.image.codec.encryption {
            Some(Encryption::Age { recipients }) => {
                recipients.iter().take(MAX_READERS).map(|one| one.as_str().into()).collect()
            }
            None => Box::default(),
        },
    }
}

/// Names that do not match: a manifest under another's name, or with another's image.
fn names(cluster: &ClusterName, id: SnapshotId, manifest: &Manifest, key: &str) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut differs = |message: String| found.push(message);
    if manifest.id != id || manifest.cluster != *cluster {
        differs(format!(
            "the manifest belongs to snapshot {} of cluster {}",
            manifest.id, manifest.cluster
        ));
    }
    if manifest.started_at.timestamp() != manifest.id.time().timestamp() {
        differs(format!(
            "the manifest's start time, {}, does not match the snapshot ID",
            manifest.started_at
        ));
    }
    let image = &manifest.image.key;
    let inside = layout::parse_image(cluster, image).is_some();
    let own = layout::image(cluster, &id, &manifest.image.codec);
    if !(inside && (own.as_ref() == image.as_str() || layout::is_staging(image))) {
        let image: String = image.chars().take(200).collect();
        differs(format!("the manifest refers to {image:?}, which is not this snapshot's data"));
    }
    if !layout::names_own_pieces(manifest) {
        differs("the manifest refers to the chunk list of another snapshot".to_owned());
    }
    if found.is_empty() { Vec::new() } else { vec![kinds::MANIFEST_NAME.at(key, found.join("; "))] }
}

/// What the save recorded itself.
fn remarks(manifest: &Manifest, key: &str) -> Vec<Finding> {
    let mut found = Vec::new();
    for reason in manifest.suspect.iter().take(5) {
        let reason: String = reason.chars().take(400).collect();
        found.push(kinds::SUSPECT.at(key, reason));
    }
    let dissent = manifest.compared().map_or(0, |hash| hash.dissented.len());
    if found.is_empty() && dissent > 0 {
        found.push(
            kinds::SUSPECT
                .at(key, format!("{} reported a different HashKV", counted(dissent, "member"))),
        );
    }
    if manifest.finished_at < manifest.started_at {
        let message = format!(
            "the snapshot finished at {}, before its start time of {}",
            manifest.finished_at, manifest.started_at
        );
        found.push(kinds::CLOCK_ORDER.at(key, message));
    }
    found
}

/// Facts about all manifests of a cluster, newest first, in the shape in which the walk
/// needs them.
#[derive(Debug, Clone, Default)]
pub(super) struct ClusterFacts {
    pub(super) list: Vec<ManifestFacts>,
    /// Snapshots whose damage is known without reading their image.
    pub(super) broken: BTreeSet<SnapshotId>,
    /// How many snapshots are not there because they were deleted on purpose.
    pub(super) pruned: u64,
    /// The newest snapshots that exist only in a secondary repository.
    pub(super) only_in_secondaries: Vec<Candidate>,
}

impl ClusterFacts {
    pub(super) fn get(&self, id: &SnapshotId) -> Option<&ManifestFacts> {
        let at = self.list.binary_search_by(|fact| id.cmp(&fact.id)).ok()?;
        self.list.get(at)
    }

    pub(super) fn ids(&self) -> Vec<SnapshotId> {
        self.list.iter().map(|fact| fact.id).collect()
    }

    /// Usable, with its image there, as decisions about the newest need them.
    pub(super) fn candidates(&self, now: DateTime<Utc>) -> Vec<Candidate> {
        self.usable().filter_map(|fact| fact.candidate(now)).collect()
    }

    /// Those that are usable as far as is known without reading images.
    pub(super) fn usable(&self) -> impl Iterator<Item = &ManifestFacts> {
        let usable = |fact: &&ManifestFacts| fact.details().is_some();
        self.list.iter().filter(usable).filter(|fact| !self.broken.contains(&fact.id))
    }
}
