//! Fuzzes the extraction of external snapshot files: plain, compressed or archived.

use etcdr_repository::{Identities, unpack};

/// The maximum amount of data to extract from one input.
const MAX_UNPACKED_BYTES: usize = 64 << 20;

/// Checks that extraction either succeeds or returns an error, and that a plain file is returned
/// unchanged.
pub(crate) fn run(data: &[u8]) {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(file.path(), data).expect("a file");
    let is_plain = unpack::is_plain(file.path()).expect("the file is there");
    let identities = Identities::parse(super::image::IDENTITY, "fuzz").expect("an identity");

    for opened in [unpack::open(file.path()), unpack::open_with(file.path(), &identities)] {
        let Ok(chunks) = opened else {
            assert!(!is_plain, "a plain file is refused");
            continue;
        };

        let mut bytes_read = 0;
        let mut matches_input = true;
        let mut failed = false;
        for chunk in chunks {
            let Ok(chunk) = chunk else {
                failed = true;
                break;
            };
            matches_input &= data.get(bytes_read..bytes_read + chunk.len()) == Some(&chunk[..]);
            bytes_read += chunk.len();
            if bytes_read > MAX_UNPACKED_BYTES {
                break;
            }
        }
        assert!(
            !is_plain || matches_input && bytes_read == data.len() && !failed,
            "a plain file is changed"
        );
    }
}

/// Repairs the checksums of tar headers.
#[allow(clippy::ptr_arg, reason = "the signature must match `Target::fix`")]
pub(crate) fn fix(data: &mut Vec<u8>) {
    let (blocks, _) = data.as_chunks_mut::<512>();
    for header in blocks.iter_mut().filter(|block| &block[257..262] == b"ustar") {
        header[148..156].fill(b' ');
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    }
}
