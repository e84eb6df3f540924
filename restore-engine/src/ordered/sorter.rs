//! Puts records in revision order, given the size and the position of each leaf in advance.
//!
//! Consecutive leaves form a *region* that fits in memory. Each region has its own range of a
//! temporary file, to which its records are appended in any order. A second thread then reads the
//! regions back, one ahead of the caller. The first region lies at the end of the file, so the file
//! is truncated as the caller writes its output, and the two need no more space than the output.

use std::io;
use std::sync::mpsc::sync_channel;
use std::sync::{Mutex, PoisonError};

use etcdr_schemas::Progress;

use super::Leaf;
use crate::disk::pipe::read_ahead;
use crate::disk::temporary::TemporaryFile;
use crate::format::bolt::page::u32_at;
use crate::scan::rows::{LeafRecordSummary, Row};
use crate::{Error, Result};

/// The size of the position, the key length and the value length that precede each record.
const RECORD_HEADER_BYTES: usize = 12;

/// The memory limits of a sorter, in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct SortLimits {
    /// The size of a region. A single leaf may exceed it.
    pub(super) region: u64,
    /// The size of all write buffers together, and of the records that are sorted without a file.
    pub(super) buffers: u64,
    /// The smallest and the largest size of one region's write buffer. The smallest applies from
    /// 8 GiB of records.
    pub(super) write: (u64, u64),
}

impl SortLimits {
    pub(super) const DEFAULT: Self =
        Self { region: 16 << 20, buffers: 16 << 20, write: (32 << 10, 256 << 10) };

    /// Splits `leaves` into batches that can be sorted without a file.
    pub(super) fn batches_in_memory(self, leaves: &[Leaf]) -> impl Iterator<Item = &[Leaf]> {
        split_leaves(leaves, self.buffers)
    }

    /// Splits `leaves` into small batches, of which several fit in memory. That costs no further
    /// pass if the leaves are in file order or in memory.
    pub(super) fn small_batches(self, leaves: &[Leaf]) -> impl Iterator<Item = &[Leaf]> {
        split_leaves(leaves, self.buffers / 16)
    }
}

/// Returns the space that all records of a leaf take in a sorter.
pub(super) fn sort_bytes(leaf: &LeafRecordSummary<()>) -> u32 {
    let headers = (leaf.records.len() * RECORD_HEADER_BYTES) as u64;
    u32::try_from(leaf.checksum.len().saturating_add(headers)).unwrap_or(u32::MAX)
}

fn total_bytes(leaves: &[Leaf]) -> u64 {
    leaves.iter().map(|leaf| u64::from(leaf.sort_bytes)).sum()
}

/// Splits `leaves` into consecutive groups of at most `max_bytes`, or of a single larger leaf.
fn split_leaves(mut leaves: &[Leaf], max_bytes: u64) -> impl Iterator<Item = &[Leaf]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = leaves.iter().take_while(|leaf| {
            bytes += u64::from(leaf.sort_bytes);
            bytes <= max_bytes
        });
        let (group, rest) = leaves.split_at_checked(fitting.count().max(1))?;
        leaves = rest;
        Some(group)
    })
}

/// Collects the records of known leaves from several threads, and returns them in order.
pub(super) struct RecordSorter {
    regions: Vec<Region>,
    /// The file for full buffers. Without it, all records stay in memory.
    file: Option<TemporaryFile>,
}

struct Region {
    /// The position of the region's first record in revision order.
    first_index: u32,
    /// The start of the region's range in the file.
    offset: u64,
    /// The length of that range. Its unused end is a hole, which takes no disk space.
    capacity: u64,
    /// The size at which the buffer is written.
    buffer_limit: usize,
    /// The number of bytes written, and the records that have not been written.
    contents: Mutex<(u64, Vec<u8>)>,
}

impl RecordSorter {
    pub(super) fn new(leaves: &[Leaf], file: Option<TemporaryFile>, limits: SortLimits) -> Self {
        let groups: Vec<_> = split_leaves(leaves, limits.region).collect();
        let (smallest, largest) = limits.write;
        let write_bytes = (limits.buffers / groups.len().max(1) as u64).clamp(smallest, largest);

        let mut offset = total_bytes(leaves);
        let new_region = |leaves: &[Leaf]| {
            let capacity = total_bytes(leaves);
            offset -= capacity;
            let buffer_limit = if file.is_some() { write_bytes.min(capacity) } else { capacity };
            Region {
                first_index: leaves.first().map_or(0, |leaf| leaf.first_index),
                offset,
                capacity,
                buffer_limit: usize::try_from(buffer_limit).unwrap_or(usize::MAX),
                contents: Mutex::default(),
            }
        };
        Self { regions: groups.into_iter().map(new_region).collect(), file }
    }

    /// Adds a record. Returns [`Error::Write`] if the file cannot be written.
    pub(super) fn add(&self, row: &Row<'_>) -> Result<()> {
        let following = self.regions.partition_point(|region| region.first_index <= row.index);
        let region = following.checked_sub(1).and_then(|index| self.regions.get(index));
        let region = region.ok_or_else(changed_file_error)?;
        let (written, buffer) =
            &mut *region.contents.lock().unwrap_or_else(PoisonError::into_inner);

        let len = RECORD_HEADER_BYTES + row.raw.len() + row.message.len();
        if *written + (buffer.len() + len) as u64 > region.capacity {
            return Err(changed_file_error());
        }
        let mut flush = |buffer: &mut Vec<u8>, room: usize| {
            let Some(file) = self.file.as_ref() else { return Ok(()) };
            if buffer.len() + room > region.buffer_limit {
                let result = file.write_at(buffer, region.offset + *written);
                result.map_err(|source| Error::Write { page: 0, source })?;
                *written += buffer.len() as u64;
                buffer.clear();
                buffer.shrink_to(region.buffer_limit);
            }
            Ok(())
        };

        flush(buffer, len)?;
        buffer.reserve_exact(region.buffer_limit.max(len) - buffer.len());
        let length = |bytes: &[u8]| u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        let header = [row.index, length(row.raw), length(row.message)].map(u32::to_le_bytes);
        for part in [header.as_flattened(), row.raw, row.message] {
            buffer.extend_from_slice(part);
        }
        // A record that is larger than the buffer must not stay in memory.
        flush(buffer, 0)
    }

    /// Calls `visit` for each record in revision order. Reports that as `stage`, if given.
    pub(super) fn drain(
        self,
        visit: &mut dyn FnMut(Row<'_>) -> Result<()>,
        stage: Option<&'static str>,
        progress: &dyn Progress,
    ) -> Result<()> {
        if let Some(stage) = stage {
            progress.end();
            progress.begin(stage, Some(self.regions.iter().map(|region| region.capacity).sum()));
        }

        let Self { regions, file } = self;
        let has_file = file.is_some();
        let (recycle, recycled) = sync_channel(2);
        let mut loaded = regions
            .into_iter()
            .map(move |region| region.load(file.as_ref(), recycled.try_recv().unwrap_or_default()));

        let mut visit_all = |regions: &mut dyn Iterator<Item = io::Result<LoadedRegion>>| {
            for region in regions {
                let region =
                    progress.go_on().and(region).map_err(|source| Error::Source { source })?;
                region.visit_in_order(visit)?;
                progress.advance(stage.map_or(0, |_| region.capacity));
                // After the last region, the buffer is not needed.
                let _ = recycle.try_send(region.stored);
            }
            Ok(())
        };
        if has_file { read_ahead(loaded, 0, visit_all) } else { visit_all(&mut loaded) }
    }
}

impl Region {
    /// Reads the region into the buffer `stored`, and removes it from the file.
    fn load(self, file: Option<&TemporaryFile>, mut stored: Vec<u8>) -> io::Result<LoadedRegion> {
        let (written, unwritten) =
            self.contents.into_inner().unwrap_or_else(PoisonError::into_inner);
        stored.resize(usize::try_from(written).unwrap_or_default(), 0);
        if let Some(file) = file {
            file.read_at(&mut stored, self.offset)?;
            file.truncate(self.offset)?;
        }
        Ok(LoadedRegion { stored, unwritten, capacity: self.capacity })
    }
}

/// The records of a region, in any order.
struct LoadedRegion {
    stored: Vec<u8>,
    unwritten: Vec<u8>,
    capacity: u64,
}

impl LoadedRegion {
    fn visit_in_order(&self, visit: &mut dyn FnMut(Row<'_>) -> Result<()>) -> Result<()> {
        let mut records = Vec::new();
        for mut bytes in [self.stored.as_slice(), self.unwritten.as_slice()] {
            while !bytes.is_empty() {
                records.push(take_record(&mut bytes).ok_or_else(changed_file_error)?);
            }
        }
        records.sort_unstable_by_key(|(index, ..)| *index);
        records
            .into_iter()
            .try_for_each(|(index, raw, message)| visit(Row::parse(index, raw, message)?))
    }
}

/// Removes the first record from `bytes`, and returns its position, its key and its value.
fn take_record<'a>(bytes: &mut &'a [u8]) -> Option<(u32, &'a [u8], &'a [u8])> {
    let (header, rest) = bytes.split_at_checked(RECORD_HEADER_BYTES)?;
    let (raw, rest) = rest.split_at_checked(u32_at(header, 4)? as usize)?;
    let (message, rest) = rest.split_at_checked(u32_at(header, 8)? as usize)?;
    *bytes = rest;
    Some((u32_at(header, 0)?, raw, message))
}

fn changed_file_error() -> Error {
    Error::Source { source: io::Error::other("a file changed while it was being read") }
}
