//! Fuzzes the decoding of change archive blocks, which contain MVCC records or timestamps.

use etcdr_restore_engine::segment::{Decoder, Encoder, times};

/// Checks that a block is either rejected, or re-encodes with the same record count and checksum.
pub(crate) fn run(data: &[u8]) {
    let _ = times(data);

    let mut decoder = Decoder::default();
    let mut encoder = Encoder::default();
    let mut row_count = 0u64;
    let result = decoder.block(data, &mut |row, message| {
        row_count += 1;
        encoder.row(row, message)
    });

    if result.is_ok() {
        let reencoded = encoder.finish(&[], b"");
        let (_, decoded_count, decoded_sum) = decoder.finish();
        assert_eq!((reencoded.rows, reencoded.sum), (decoded_count, decoded_sum));
        assert_eq!(decoded_count, row_count);
    }
}
