//! Expands sparse files in a tar, which stores only the extents with data. Holes read as zeros.

use std::io::{self, Read};
use std::ops::Range;

/// The extents of a sparse file that hold data: ascending, disjoint, and within the file.
#[derive(Debug, Clone)]
pub(super) struct SparseFileMap {
    extents: Vec<Range<u64>>,
    size: u64,
}

impl SparseFileMap {
    /// Builds a map from alternating offsets and lengths, and validates it against the `stored`
    /// size and the real `size`.
    pub(super) fn new(numbers: Vec<u64>, stored: u64, size: u64) -> io::Result<Self> {
        let invalid =
            || io::Error::new(io::ErrorKind::InvalidData, "the tar file has a corrupt sparse map");
        let mut extents = Vec::new();
        let mut covered = 0;
        let mut previous_end = 0;

        for pair in numbers.chunks(2) {
            let &[offset, length] = pair else { return Err(invalid()) };
            let end = offset.checked_add(length).filter(|end| *end <= size);
            previous_end = end.filter(|_| offset >= previous_end).ok_or_else(invalid)?;
            // Disjoint extents within `size` cannot overflow their sum.
            covered += length;
            extents.push(offset..previous_end);
        }
        if covered == stored { Ok(Self { extents, size }) } else { Err(invalid()) }
    }

    /// Returns a reader for the whole file, given a reader for its stored extents.
    pub(super) fn fill_holes(mut self, stored_data: impl Read) -> impl Read {
        self.extents.reverse();
        SparseFileReader {
            stored_data,
            remaining_extents: self.extents,
            position: 0,
            size: self.size,
        }
    }
}

/// A reader that fills the holes between the stored extents with zeros.
struct SparseFileReader<R> {
    stored_data: R,
    /// The extents that have not been fully read, in reverse order.
    remaining_extents: Vec<Range<u64>>,
    position: u64,
    size: u64,
}

impl<R: Read> Read for SparseFileReader<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        while self
            .remaining_extents
            .last()
            .is_some_and(|next| next.is_empty() || next.end <= self.position)
        {
            self.remaining_extents.pop();
        }
        let next = self.remaining_extents.last().cloned().unwrap_or(self.size..self.size);

        let count = if next.contains(&self.position) {
            (&mut self.stored_data).take(next.end - self.position).read(buf)?
        } else {
            io::repeat(0).take(next.start.saturating_sub(self.position)).read(buf)?
        };
        self.position = self.position.saturating_add(count as u64);
        Ok(count)
    }
}
