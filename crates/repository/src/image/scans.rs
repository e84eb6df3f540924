//! Detects ascending scans among random reads of chunks, and decides how far to read ahead.
//!
//! Several threads may take turns in one scan, or each may scan its own part of the data.

use std::ops::Range;

/// The maximum number of scans that are tracked: four threads, and a few unrelated reads.
const MAX_SCANS: usize = 6;

/// The maximum distance in chunks between a read and the scan that it belongs to. A scan also
/// includes every chunk that it has read ahead.
const MAX_DISTANCE: u64 = 4;

/// The streak at which reading ahead starts. A single frame can already span two chunks.
const MIN_STREAK: u32 = 2;

/// The streak at which the read-ahead stops doubling.
const MAX_STREAK: u32 = 5;

/// The number of steps of other scans after which a scan counts as finished.
const MAX_IDLE_STEPS: u32 = 12;

/// The recent scans of one object, ordered from least to most recently advanced.
#[derive(Default)]
pub(super) struct ScanDetector(Vec<Scan>);

struct Scan {
    /// The index of the highest chunk that was read.
    position: u64,
    /// The number of forward steps, minus the number of reads that belonged to no scan.
    streak: u32,
    /// The number of chunks after `position` that are read ahead.
    depth: u64,
    idle_steps: u32,
}

impl ScanDetector {
    /// Records a read of the chunk at `index`, and returns the indexes of the chunks to read ahead.
    /// All scans share `max_ahead` chunks.
    pub(super) fn record_read(&mut self, index: u64, max_ahead: u64) -> Range<u64> {
        // A narrow window indicates a slow or shared link, on which a wrong guess is expensive.
        let max_step = if max_ahead > 1 { MAX_DISTANCE } else { 1 };
        let candidates = self.0.iter().enumerate().filter(|(_, scan)| {
            let furthest = scan.position.saturating_add(max_step.max(scan.depth));
            (scan.position.saturating_sub(MAX_DISTANCE)..=furthest).contains(&index)
        });
        let nearest = candidates
            .min_by_key(|(_, scan)| (scan.position.abs_diff(index), scan.position > index));

        let streak = match nearest {
            // A thread that lags behind its scan changes nothing.
            Some((_, scan)) if scan.position >= index => return index..index,
            Some((number, _)) => MAX_STREAK.min(self.0.remove(number).streak + 1),
            None => {
                self.0.iter_mut().for_each(|scan| scan.streak = scan.streak.saturating_sub(1));
                0
            }
        };
        self.forget_idle_scans();

        let other_scans = self.0.iter().filter(|scan| scan.streak >= MIN_STREAK).count() as u64;
        let share = (max_ahead / (other_scans + 1)).max(1);
        let depth = if streak >= MIN_STREAK { share.min(1 << (streak - 1)) } else { 0 };
        self.0.push(Scan { position: index, streak, depth, idle_steps: 0 });

        let next = index.saturating_add(1);
        next..next.saturating_add(depth)
    }

    /// Returns `true` if a scan is reading the chunk at `index`, or is about to.
    pub(super) fn expects(&self, index: u64) -> bool {
        self.0.iter().any(|scan| {
            scan.depth > 0
                && index.checked_sub(scan.position).is_some_and(|ahead| ahead <= scan.depth)
        })
    }

    /// Counts a step in which no tracked scan advanced, and makes room for another scan.
    fn forget_idle_scans(&mut self) {
        self.0.iter_mut().for_each(|scan| scan.idle_steps += 1);
        self.0.retain(|scan| scan.idle_steps <= MAX_IDLE_STEPS);
        if self.0.len() >= MAX_SCANS {
            self.0.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the greatest read-ahead during the last four of `reads`.
    fn final_depth(reads: impl IntoIterator<Item = u64>, max_ahead: u64) -> usize {
        let mut detector = ScanDetector::default();
        let depths = reads.into_iter().map(|index| detector.record_read(index, max_ahead).count());
        depths.collect::<Vec<_>>().into_iter().rev().take(4).max().unwrap()
    }

    #[test]
    fn only_ascending_reads_are_read_ahead() {
        let in_turns = |first: u64| [first + 1, first, first + 3, first + 2];
        let in_parts = |step: u64| [step, 50 + step, 100 + step, 150 + step];
        let with_lookup = |step: u64| [3 * step, 3 * step + 1, 1000 - 50 * step, 3 * step + 2];
        let frames = |step: u64| [step * 379 % 1000, step * 379 % 1000 + 1];
        let cases: [(&str, Vec<u64>, [usize; 2]); 9] = [
            ("two chunks", vec![0, 1], [0, 0]),
            ("three chunks", vec![0, 1, 2], [1, 2]),
            ("every chunk", (0..20).collect(), [1, 12]),
            ("every third chunk", (0..60).step_by(3).collect(), [0, 12]),
            ("threads in turns", (0..40).step_by(4).flat_map(in_turns).collect(), [0, 12]),
            ("threads in parts", (0..20).flat_map(in_parts).collect(), [1, 3]),
            ("a scan with lookups", (0..10).flat_map(with_lookup).collect(), [1, 12]),
            ("a second pass", (0..40).chain(0..20).collect(), [1, 12]),
            ("scattered frames", (0..100).flat_map(frames).collect(), [0, 0]),
        ];
        for (name, reads, expected) in cases {
            assert_eq!([1, 12].map(|ahead| final_depth(reads.clone(), ahead)), expected, "{name}");
        }
        assert_eq!(final_depth((0..40).rev(), 12), 0);
    }
}
