//! Decides how a replay spends its 256 MiB of memory on reading ahead.

/// The maximum number of segments that are read ahead while one is decompressed. Reading ahead
/// hides latency, because a short segment takes as long to fetch as a one-megabyte segment.
pub(super) const MAX_PREFETCHED_SEGMENTS: usize = 16;
/// The total size of the segments that may be read ahead even on a slow link.
const MIN_PREFETCHED_BYTES: u64 = 8 << 20;
/// The size of a base snapshot whose index leaves memory to spare.
const MAX_SMALL_BASE_BYTES: u64 = 1 << 30;
/// The size of a segment of which two can be read ahead while the base snapshot is indexed.
const MAX_SMALL_SEGMENT_BYTES: u64 = 25 << 20;
/// The size of a segment of which two fit into half of the largest download window.
const MAX_TINY_SEGMENT_BYTES: u64 = 10 << 20;
/// The number of records whose keys a replay can keep until the base snapshot is indexed.
const MAX_OVERLAPPED_RECORDS: u64 = 500_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadPlan {
    /// The first pass over the segments runs while the base snapshot is indexed.
    WithBase,
    /// The segments reuse the memory of the base snapshot's caches.
    InTurn,
    /// The same, with room for several large segments, because each has only one connection.
    LargeSegments,
    /// A reader that is not a replay has room for a few segments that half a window would not hold.
    FewSegments,
}

impl ReadPlan {
    /// `segments` has each one's stored size and number of records. `base_bytes` is `None` if the
    /// reader is not a replay, so that its other memory is unknown.
    pub(super) fn choose(
        base_bytes: Option<u64>,
        segments: impl Iterator<Item = (u64, u64)> + Clone,
    ) -> Self {
        let records = segments.clone().map(|(_, records)| records).fold(0, u64::saturating_add);
        let largest = segments.map(|(bytes, _)| bytes).max().unwrap_or_default();
        if base_bytes.is_none() && largest > MAX_TINY_SEGMENT_BYTES {
            Self::FewSegments
        } else if base_bytes.is_none_or(|bytes| bytes > MAX_SMALL_BASE_BYTES)
            || records > MAX_OVERLAPPED_RECORDS
        {
            Self::InTurn
        } else if largest > MAX_SMALL_SEGMENT_BYTES {
            Self::LargeSegments
        } else {
            Self::WithBase
        }
    }

    /// Returns the total size of the segments to read ahead, given the link's download window.
    pub(super) fn prefetched_bytes(self, window_bytes: u64) -> u64 {
        let quarters = match self {
            Self::InTurn => 2,
            Self::WithBase => 5,
            Self::FewSegments => 6,
            Self::LargeSegments => 8,
        };
        (window_bytes / 4).saturating_mul(quarters).max(MIN_PREFETCHED_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::ReadPlan::*;
    use super::*;

    #[test]
    fn spare_memory_has_only_one_use() {
        // The MiB of the base and of one segment, its records, and the MiB to read ahead.
        let cases = [
            (Some(400), 25, 12_000, WithBase, 50),
            (Some(400), 26, 12_000, LargeSegments, 80),
            (Some(400), 5, u64::MAX, InTurn, 20),
            (Some(8000), 5, 12_000, InTurn, 20),
            (Some(8000), 16, 12_000, InTurn, 20),
            (None, 10, 12_000, InTurn, 20),
            (None, 16, 12_000, FewSegments, 60),
        ];
        for (base, segment, records, expected, ahead) in cases {
            let segments = [(100, 1), (segment << 20, records)].into_iter();
            let plan = ReadPlan::choose(base.map(|size| size << 20), segments);
            assert_eq!((plan, plan.prefetched_bytes(40 << 20)), (expected, ahead << 20));
            assert_eq!(plan.prefetched_bytes(0), MIN_PREFETCHED_BYTES);
        }
    }
}
