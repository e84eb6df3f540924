//! Checks the chosen data against the public keys that were found beside the key files.
//!
//! The choice is made without these keys, because a stale key must not hide newer data.

use std::path::PathBuf;

use etcdr_repository::{
    Error as RepositoryError, ListedSegment, SnapshotName, VerifyingRepository, Work,
};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::stream::SegmentHeader;
use etcdr_schemas::{ClusterName, Notice, NoticeKind};
use etcdr_setup::support::alternative::PinnedPoint;
use futures_util::TryStreamExt as _;

use crate::archive::{FoundPoint, Position};

/// The value of `--public-key` that overrides a configured key with no key.
pub const NO_PUBLIC_KEY: &str = "none";

/// Data that a public key does not verify, although that key has signed other objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unverified {
    /// The object, its fault and the key.
    pub cause: String,
    /// The data.
    pub chosen: PinnedPoint,
    /// The file of a key that was found, or `None` for the configured key.
    pub key_file: Option<PathBuf>,
    /// What the name means if unverified data is left out. Only a restore looks for that.
    pub signed: Option<PinnedPoint>,
}

impl Unverified {
    /// Returns the warning for a command that uses the data.
    #[must_use]
    pub fn notice(&self) -> Notice {
        NoticeKind::SnapshotUnverified.with(format!(
            "{}. Anyone with write access to the repository could have stored this data",
            self.cause
        ))
    }

    /// Returns `true` if only a pinned name may restore the data, and not `name`. A time before
    /// the first signed backup has no other meaning.
    pub const fn prevents(&self, name: &SnapshotName) -> bool {
        name.is_now() || name.is_latest() || name.time().is_some() && self.signed.is_some()
    }
}

/// The objects that a recovery point consists of, as they were read for the choice.
pub(super) struct UsedObjects<'a> {
    pub(super) position: Position,
    pub(super) manifest: Option<&'a Manifest>,
    pub(super) segments: &'a [(ListedSegment, SegmentHeader)],
}

impl<'a> From<&'a FoundPoint> for UsedObjects<'a> {
    fn from(point: &'a FoundPoint) -> Self {
        let manifest = point.base_manifest.as_deref().filter(|manifest| manifest.id == point.base);
        Self { position: point.into(), manifest, segments: &point.segments }
    }
}

/// Returns the first of the `used` objects that `verifying` rejects.
pub(super) async fn find_unverified(
    verifying: &VerifyingRepository,
    cluster: &ClusterName,
    used: UsedObjects<'_>,
) -> Option<Unverified> {
    let VerifyingRepository { repository, key_file, key_id } = verifying;
    // An object that differs from the used one has been replaced between the two reads.
    let base = async {
        let id = used.position.base;
        match repository.manifest(cluster, &id).await {
            Ok(loaded) if used.manifest.is_none_or(|it| is_same_manifest(it, &loaded.manifest)) => {
                Ok(())
            }
            Ok(_) => Err(format!("snapshot {id} changed while it was read")),
            Err(RepositoryError::Unsigned { .. }) => Err(format!("snapshot {id} is not signed")),
            Err(error) => Err(error.to_string()),
        }
    };
    let mut segments = Vec::new();
    for (segment, header) in used.segments {
        segments.push(async move {
            match repository.segment_header(segment).await {
                Ok(verified) if is_same_header(header, &verified) => Ok(()),
                Ok(_) => Err(format!("{} changed while it was read", segment.key())),
                Err(RepositoryError::Damaged { key, reason, .. }) => {
                    Err(format!("{key}: {reason}"))
                }
                Err(error) => Err(error.to_string()),
            }
        });
    }
    let segments = repository.overlap(Work::Request).run(segments).try_collect::<()>();

    let (base, segments) = tokio::join!(base, segments);
    let fault = base.and(segments).err()?;
    Some(Unverified {
        cause: format!(
            "key {key_id} ({}) signs this repository, but does not verify the data: {fault}",
            key_file.display()
        ),
        key_file: Some(key_file.clone()),
        chosen: used.position.into(),
        signed: None,
    })
}

/// Compares two reads of a manifest as it is stored. The secret of its checksums may have become
/// known in between.
fn is_same_manifest(first: &Manifest, second: &Manifest) -> bool {
    matches!((first.to_json(), second.to_json()), (Ok(first), Ok(second)) if first == second)
}

/// Like [`is_same_manifest`], for a segment header.
fn is_same_header(first: &SegmentHeader, second: &SegmentHeader) -> bool {
    *first == SegmentHeader { known_secret: first.known_secret, ..second.clone() }
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::checksums::ChecksumSecret;

    use super::*;

    #[test]
    fn manifest_is_the_same_with_and_without_its_secret() {
        let stored = include_bytes!(concat!(
            "../../../../tests/repositories/78a751fe/repository/prod/manifests/",
            "20270102T141722Z-r00000000000000000002-6210a90a.json"
        ));
        let mut decrypted = Manifest::from_json(stored).unwrap();
        let secret = ChecksumSecret::from_bytes([1; 32]);
        decrypted.encrypt_checksums(&secret, secret.wrap(&secret), Vec::new()).unwrap();
        let mut encrypted = Manifest::from_json(&decrypted.to_json().unwrap()).unwrap();
        assert!(!decrypted.has_locked_checksums() && encrypted.has_locked_checksums());
        assert!(is_same_manifest(&encrypted, &decrypted));

        encrypted.image.key.push('x');
        assert!(!is_same_manifest(&encrypted, &decrypted));
    }
}
