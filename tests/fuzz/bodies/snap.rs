//! Fuzzes the parser for Raft snapshot (`.snap`) files.

use bytes::Bytes;
use etcdr_restore_engine::snap;
use etcdr_schemas::pb::disk::SnapFile;
use prost::Message;

/// Checks that parsing is deterministic and does not panic.
pub(crate) fn run(data: &[u8]) {
    assert_eq!(snap::parse(data).ok(), snap::parse(data).ok());
}

/// Repairs the file's CRC.
#[allow(clippy::ptr_arg, reason = "the signature must match `Target::fix`")]
pub(crate) fn fix(data: &mut Vec<u8>) {
    let Ok(file) = SnapFile::decode(data.as_slice()) else { return };
    let payload = file.data.unwrap_or_else(Bytes::new);
    *data = SnapFile { crc: crc32c::crc32c(&payload), data: Some(payload) }.encode_to_vec();
}
