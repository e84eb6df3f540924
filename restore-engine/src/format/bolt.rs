//! The bbolt file format, which `member/snap/db` and the body of a snapshot file both use.
//!
//! A file is an array of pages. The two meta pages at its start point to the root bucket, a B+ tree
//! that lists all other buckets. Each of those is either a B+ tree of records, or a small page
//! stored inline in the root bucket. Data pages have no checksum, so only their structure can be
//! verified; see [`mod@crate::check::structure`]. All parsing uses explicit little-endian reads
//! from slices.

use etcdr_schemas::ReadAt;

use crate::{Error, Result};

mod batched;
pub(crate) mod db;
pub mod meta;
pub mod page;
pub(crate) mod page_reader;
pub mod patch;
mod problem;
pub mod writer;

pub use db::{Bucket, Db, Root, Visit};
pub(crate) use db::{MAX_BUCKETS, parse_bucket, parse_inline_bucket_page};
pub use meta::Meta;
pub use page_reader::ScanBudget;
pub use problem::Problem;

/// Fills `buf` from `source` at `offset`, and includes the offset in any error.
pub(crate) fn read_at_offset<R: ReadAt + ?Sized>(
    source: &R,
    buf: &mut [u8],
    offset: u64,
) -> Result<()> {
    source.read_exact_at(buf, offset).map_err(|source| Error::Read { offset, source })
}
