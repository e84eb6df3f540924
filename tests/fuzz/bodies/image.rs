//! Fuzzes the reader for stored snapshot data: age encryption, the seek table and zstd frames.
//!
//! An input starts with a header that stands in for the manifest: an encryption flag (1 byte), the
//! plaintext size (8 bytes), the frame size (4 bytes) and the plaintext SHA-256 (32 bytes). The
//! rest of the input is the stored object.

use std::sync::Arc;

use etcdr_repository::Identities;
use etcdr_schemas::manifest::{Codec, Compression, Encryption, Image};
use etcdr_schemas::{ReadAt, Sha256Digest};
use object_store::ObjectStoreExt;
use object_store::memory::InMemory;
use object_store::path::Path;

use super::empty_repository::repository;

const HEADER_BYTES: usize = 45;
const OBJECT_KEY: &str = "default/images/x.db.zst";

/// The test-only decryption key for the corpus.
pub(crate) const IDENTITY: &str =
    "AGE-SECRET-KEY-1Y50J5TV6W48PF9NLLR6HPR6KHU2Y8Z7HG0H0L9NE946D4S36WR0S69AENH";

/// The public key that matches [`IDENTITY`].
#[allow(dead_code, reason = "only used to generate the corpus")]
pub(crate) const RECIPIENT: &str = "age1a05wnh9e34jhjsy6u6m28aghndyzl5h8czvy6d4mm4pnlc9283ts346phd";

/// Checks that reading either fails or returns all data, with the checksum in the manifest.
pub(crate) fn run(data: &[u8]) {
    let _ = read(data);
}

/// Reads the snapshot data in an input, and returns its plaintext size, or `None` if reading fails.
pub(crate) fn read(data: &[u8]) -> Option<usize> {
    let (header, object) = data.split_at_checked(HEADER_BYTES)?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .expect("a runtime");
    let image = image_from_header(header, object);

    let size = runtime.block_on(async {
        let store = Arc::new(InMemory::new());
        store.put(&Path::from(OBJECT_KEY), object.to_vec().into()).await.expect("memory takes it");
        let repository = repository(store).await;
        let identities = Identities::parse(IDENTITY, "fuzz").expect("an identity");
        let opened = repository.open_image(&image, &identities).await.ok()?;

        let chunks = opened.chunks();
        let random_reader = opened.random();
        let read_task = tokio::task::spawn_blocking(move || {
            let mut plaintext = Vec::new();
            for chunk in chunks {
                plaintext.extend_from_slice(&chunk.ok()?);
                assert!(plaintext.len() as u64 <= image.plain_size, "more than the manifest says");
            }
            assert_eq!(
                Some(Sha256Digest::of(&plaintext)),
                image.plain_sha256,
                "other bytes than promised"
            );

            let mut second_half = vec![0; plaintext.len() / 2];
            let offset = plaintext.len() - second_half.len();
            random_reader
                .read_exact_at(&mut second_half, offset as u64)
                .expect("what streams can be read at random");
            assert_eq!(second_half, plaintext[offset..]);
            Some(plaintext.len())
        });
        read_task.await.expect("no panic")
    });

    runtime.shutdown_background();
    size
}

/// Builds a fuzz input from a stored object and its manifest fields.
#[allow(dead_code, reason = "only used to generate the corpus")]
pub(crate) fn input(image: &Image, object: &[u8]) -> Vec<u8> {
    let Some(Compression::Zstd { frame_size, .. }) = image.codec.compression else {
        return Vec::new();
    };

    let mut data = vec![u8::from(image.codec.encryption.is_some())];
    data.extend_from_slice(&image.plain_size.to_le_bytes());
    data.extend_from_slice(&frame_size.to_le_bytes());
    data.extend_from_slice(image.plain_sha256.expect("it is not encrypted").as_bytes());
    data.extend_from_slice(object);
    data
}

/// Builds the manifest's description of `object` from an input's header.
fn image_from_header(header: &[u8], object: &[u8]) -> Image {
    let read_le_integer = |start: usize, end: usize| {
        header[start..end].iter().rev().fold(0u64, |value, byte| value << 8 | u64::from(*byte))
    };
    let digest: [u8; 32] = header[13..45].try_into().expect("32 bytes");
    let frame_size = u32::try_from(read_le_integer(9, 13)).expect("4 bytes");
    let age = Encryption::Age { recipients: Vec::new() };

    Image {
        key: OBJECT_KEY.to_owned(),
        plain_size: read_le_integer(1, 9),
        plain_sha256: Some(Sha256Digest::from_bytes(digest)),
        stored_size: object.len() as u64,
        stored_sha256: Sha256Digest::of(object),
        codec: Codec {
            compression: Some(Compression::Zstd { level: 3, frame_size }),
            encryption: (header[0] & 1 == 1).then_some(age),
        },
        chunk_list: None,
    }
}

/// Sets the plaintext size in the header to the total size in the seek table.
#[allow(clippy::ptr_arg, reason = "the signature must match `Target::fix`")]
pub(crate) fn fix(data: &mut Vec<u8>) {
    let Some(end) = data.len().checked_sub(9) else { return };
    let frame_count =
        data.get(end..end + 4).and_then(|raw| raw.try_into().ok()).map_or(0, u32::from_le_bytes);
    let Some(start) = end.checked_sub((frame_count as usize).saturating_mul(8)) else { return };
    if start < HEADER_BYTES {
        return;
    }

    let frame_plain_size =
        |entry: &[u8; 8]| u64::from(u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]));
    let plain_size: u64 = data[start..end].as_chunks().0.iter().map(frame_plain_size).sum();
    data[1..9].copy_from_slice(&plain_size.to_le_bytes());
}
