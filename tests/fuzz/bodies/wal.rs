//! Fuzzes the reader for WAL segments.

use std::path::PathBuf;

use etcdr_restore_engine::wal::{FrameLength, LENGTH_FIELD_BYTES, Segment};
use etcdr_schemas::pb::disk::WalRecord;
use prost::Message;

/// Checks that every record is either read or rejected, and that reading terminates.
pub(crate) fn run(data: &[u8]) {
    for is_last in [false, true] {
        let crc = read_segment(data, 0, is_last);
        // Also read the input as two consecutive segments.
        let (first, second) = data.split_at(data.len() / 2);
        read_segment(first, 0, false);
        read_segment(second, crc, is_last);
    }

    let dir = tempfile::tempdir().expect("a temporary directory");
    let name = format!("{:016x}-{:016x}.wal", 0, 0);
    std::fs::write(dir.path().join(name), data).expect("a file");
    let mut entries = 0;
    let facts = etcdr_restore_engine::wal::read_log(dir.path(), &mut |_| {
        entries += 1;
        Ok(())
    });
    if let Ok(facts) = facts {
        assert_eq!(entries > 0, facts.entries.is_some());
    }
}

/// Reads records until the segment ends or a record is invalid, and returns the running CRC.
fn read_segment(data: &[u8], crc: u32, is_last: bool) -> u32 {
    let mut segment = Segment::new(data, PathBuf::from("x.wal"), data.len() as u64, crc, is_last);
    let mut records = 0;
    while let Ok(Some(_)) = segment.next_record() {
        records += 1;
        assert!(records <= data.len(), "more records than bytes");
    }
    segment.crc()
}

/// Repairs the running CRC of every record.
#[allow(clippy::ptr_arg, reason = "the signature must match `Target::fix`")]
pub(crate) fn fix(data: &mut Vec<u8>) {
    let mut crc = 0;
    let mut offset = 0;
    loop {
        let field =
            data.get(offset..offset + LENGTH_FIELD_BYTES).and_then(|raw| raw.try_into().ok());
        let Some(length) = field.and_then(FrameLength::parse) else { return };
        let start = offset + LENGTH_FIELD_BYTES;
        let record_len = usize::try_from(length.record).unwrap_or(usize::MAX);
        let Some(body) = data.get(start..start.saturating_add(record_len)) else { return };
        let Ok(mut record) = WalRecord::decode(body) else { return };

        crc = crc32c::crc32c_append(crc, record.data.as_deref().unwrap_or_default());
        // A CRC record (type 4) sets the running CRC.
        if record.r#type == 4 {
            crc = record.crc;
        }
        record.crc = crc;

        let fixed = record.encode_to_vec();
        // Skip the record if the new CRC has a different encoded length, which would shift the
        // records after it.
        if fixed.len() == body.len() {
            data[start..start + record_len].copy_from_slice(&fixed);
        }

        let padding = usize::try_from(length.padding).unwrap_or(0);
        offset = start + record_len + padding;
    }
}
