//! Reads and verifies the snapshot file from start to end. This is the inverse of `seal`.
//!
//! ```text
//! chunks -> [sha256 xN] -> [age, zstd, sha256 of the content xN] -> hold back the last frame
//! ```
//! Frames that have been returned cannot be recalled. The last one is returned only after all
//! checksums have matched, so that a corrupt file never looks complete.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use etcdr_schemas::RunningSha256;

use super::frames::{Frame, FramesInOrder, Hashes};
use super::opened::OpenedSnapshotData;
use super::seek_table::FrameHashStates;
use crate::error::{Error, Result};

/// The verified frames of the snapshot file.
pub(super) struct VerifiedFrames {
    opened: Arc<OpenedSnapshotData>,
    frames: FramesInOrder,
    frames_left: usize,
    hasher: RunningSha256,
    has_ended: bool,
}

impl VerifiedFrames {
    pub(super) fn start(opened: Arc<OpenedSnapshotData>, hashes: Hashes) -> Self {
        Self {
            frames: FramesInOrder::start(&opened, hashes),
            frames_left: opened.seek_table.frames().len(),
            hasher: RunningSha256::new(),
            has_ended: false,
            opened,
        }
    }

    fn next_frame(&mut self) -> Result<Option<Bytes>> {
        let mut before = self.hasher.clone();
        let mut bytes = None;
        if let Some(Frame { bytes: frame, hash_states }) = self.frames.next().transpose()? {
            FrameHashStates::advance_hasher(hash_states, &frame, &mut self.hasher);
            self.frames_left = self.frames_left.saturating_sub(1);
            bytes = Some(frame);
        }
        if self.frames_left > 0 {
            return bytes.ok_or(Error::Stopped).map(Some);
        }

        self.has_ended = true;
        // The check of the stored object follows the last frame.
        self.frames.next().transpose()?;
        if let Some((body, trailer)) = bytes.as_deref().and_then(<[u8]>::split_last_chunk) {
            before.update(body);
            self.opened.has_sha256_trailer.get_or_init(|| before.finish().as_bytes() == trailer);
        }
        self.verify_content()?;
        Ok(bytes)
    }

    /// Compares the SHA-256 of the content with the manifest's, if that could be decrypted. The
    /// error has neither value, because reports store its text unencrypted.
    fn verify_content(&self) -> Result<()> {
        let (image, found) = (&self.opened.manifest_image, self.hasher.clone().finish());
        if image.plain_sha256.is_some_and(|expected| expected != found) {
            return Err(Error::damaged(
                &image.key,
                "its content has another SHA-256 than its manifest",
            ));
        }
        self.opened.read_sha256.get_or_init(|| found);
        Ok(())
    }
}

impl Iterator for VerifiedFrames {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended {
            return None;
        }
        let next = self.next_frame();
        self.has_ended |= next.is_err();
        next.map_err(Error::into_io).transpose()
    }
}
