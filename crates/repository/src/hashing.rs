//! The SHA-256 of stored bytes: a whole object, a chunk or a segment.
//!
//! Such a digest needs no intermediate states, so it can use the assembly code of AWS-LC. On a CPU
//! without SHA instructions, that is faster than [`etcdr_schemas::RunningSha256`].

use aws_lc_rs::digest::{Context, SHA256};
use etcdr_schemas::Sha256Digest;

/// An incremental SHA-256 hasher.
pub(crate) struct Hasher(Context);

impl Default for Hasher {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl Hasher {
    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(crate) fn finish(self) -> Sha256Digest {
        let mut bytes = [0; Sha256Digest::LEN];
        bytes.iter_mut().zip(self.0.finish().as_ref()).for_each(|(to, from)| *to = *from);
        Sha256Digest::from_bytes(bytes)
    }
}
