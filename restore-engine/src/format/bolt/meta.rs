//! Parsing of bbolt's two meta pages, and selection of the current one.

use etcdr_schemas::ReadAt;

use super::page::{self, HEADER, Header, MAX_PAGE_SIZE, MIN_PAGE_SIZE};
use super::{Problem, read_at_offset};
use crate::{Error, Result};

const BOLT_MAGIC: u32 = 0xED0C_DAED;
const BOLT_FORMAT_VERSION: u32 = 2;
/// The freelist page ID that indicates that no freelist is stored.
const NO_FREELIST_PAGE_ID: u64 = u64::MAX;
/// The number of bytes in use at the start of a meta page: the page header and the meta fields.
pub(crate) const META_PAGE_USED_BYTES: usize = 80;

/// The contents of a bbolt meta page.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Meta {
    /// The page size in bytes.
    pub page_size: u32,
    /// The ID of the root page of the root bucket, which lists all other buckets.
    pub root: u64,
    /// The ID of the freelist page, or `None` if no freelist is stored.
    pub freelist: Option<u64>,
    /// The ID of the first page that has never been allocated.
    pub high_water_mark: u64,
    /// The ID of the transaction that wrote this meta page.
    pub txid: u64,
}

impl Meta {
    /// Parses the first 80 bytes of a meta page. Returns `None` if the magic number, version, page
    /// size or checksum is invalid.
    #[must_use]
    pub fn parse(page: &[u8]) -> Option<Self> {
        let meta = Self::parse_unchecked(page)?;
        let size = meta.page_size;
        let is_valid = page::u32_at(page, 16)? == BOLT_MAGIC
            && page::u32_at(page, 20)? == BOLT_FORMAT_VERSION
            && page::u64_at(page, 72)? == meta_page_checksum(page.get(16..72)?)
            && size.is_power_of_two()
            && (MIN_PAGE_SIZE..=MAX_PAGE_SIZE).contains(&size);
        is_valid.then_some(meta)
    }

    /// Reads the fields without validating them. Returns `None` if `page` is shorter than 72 bytes.
    fn parse_unchecked(page: &[u8]) -> Option<Self> {
        Some(Self {
            page_size: page::u32_at(page, 24)?,
            root: page::u64_at(page, 32)?,
            freelist: page::u64_at(page, 48).filter(|id| *id != NO_FREELIST_PAGE_ID),
            high_water_mark: page::u64_at(page, 56)?,
            txid: page::u64_at(page, 64)?,
        })
    }

    /// Encodes the first 80 bytes of meta page `id`, which is 0 or 1.
    #[must_use]
    pub fn encode(&self, id: u64) -> [u8; META_PAGE_USED_BYTES] {
        let mut bytes = [0; META_PAGE_USED_BYTES];
        let header = Header { id, flags: page::META, count: 0, overflow: 0 };
        bytes[..HEADER].copy_from_slice(&header.encode());
        bytes[16..20].copy_from_slice(&BOLT_MAGIC.to_le_bytes());
        bytes[20..24].copy_from_slice(&BOLT_FORMAT_VERSION.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.page_size.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.root.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.freelist.unwrap_or(NO_FREELIST_PAGE_ID).to_le_bytes());
        bytes[56..64].copy_from_slice(&self.high_water_mark.to_le_bytes());
        bytes[64..72].copy_from_slice(&self.txid.to_le_bytes());

        let sum = meta_page_checksum(&bytes[16..72]);
        bytes[72..].copy_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Returns the size in bytes up to the high-water mark, which is the size of the database in a
    /// snapshot. Returns `None` on overflow.
    #[must_use]
    pub fn database_size(&self) -> Option<u64> {
        self.high_water_mark.checked_mul(u64::from(self.page_size))
    }

    /// Checks that the root page is in range and, if `file_size` is known, that the file is large
    /// enough. The records are readable without the freelist, so the structural check covers it.
    pub(crate) fn check_page_bounds(&self, file_size: Option<u64>) -> Result<(), Problem> {
        let pages = file_size.map_or(u64::MAX, |size| size / u64::from(self.page_size));
        let high_water_mark = self.high_water_mark;
        if high_water_mark > pages || self.database_size().is_none() {
            return Err(Problem::HighWaterMark { high_water_mark, pages });
        }
        if !(2..high_water_mark).contains(&self.root) {
            return Err(Problem::Root(self.root));
        }
        Ok(())
    }
}

/// Computes the 64-bit FNV-1a hash that bbolt uses as the meta checksum.
fn meta_page_checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xCBF2_9CE4_8422_2325, |sum, byte| {
        (sum ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01B3)
    })
}

/// The two meta pages of a file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct MetaPages {
    /// The meta page in use: the valid one with the higher transaction ID, unless the caller
    /// selected the other.
    pub(crate) active: Meta,
    /// Meta pages 0 and 1. An invalid page is `None`.
    pub(crate) valid_pages: [Option<Meta>; 2],
    /// Whether each meta page is valid.
    pub(crate) is_valid: [bool; 2],
    /// Whether each meta page has a page header with the correct ID and flags.
    pub(crate) has_valid_header: [bool; 2],
}

/// Finds the meta pages of a file with any page size. The page IDs in them are not validated.
pub(crate) fn find_meta_pages<R: ReadAt + ?Sized>(source: &R) -> Result<MetaPages> {
    let size = source.size();
    let too_short = Error::NotBolt { problem: Problem::TooShort { size } };
    if size < 2 * u64::from(MIN_PAGE_SIZE) {
        return Err(too_short);
    }

    let first_page = read_meta_bytes(source, 0)?;
    let first = Meta::parse(&first_page);
    let second_page = match first {
        Some(meta) if size < 2 * u64::from(meta.page_size) => return Err(too_short),
        Some(meta) => Some(read_meta_bytes(source, u64::from(meta.page_size))?),
        None => find_second_meta_page(source)?,
    };
    let pages = [Some(first_page), second_page];
    let metas = pages.map(|page| page.and_then(|page| Meta::parse(&page)));

    // A second meta page with a different page size is at the wrong offset, so it is stale data.
    let second =
        metas[1].filter(|second| first.is_none_or(|first| first.page_size == second.page_size));
    let chosen = match (first, second) {
        // As in bbolt, the higher transaction ID wins. Its parity is not checked, because in a
        // snapshot page 0 holds T and page 1 holds T-1 for any T.
        (Some(first), Some(second)) => Some(if second.txid > first.txid { second } else { first }),
        (first, second) => first.or(second),
    };

    Ok(MetaPages {
        active: chosen.ok_or(Error::NotBolt { problem: Problem::NoMeta })?,
        valid_pages: [first, second],
        is_valid: [first.is_some(), second.is_some()],
        has_valid_header: [has_meta_header(pages[0], 0), has_meta_header(pages[1], 1)],
    })
}

/// Returns the fields of each meta page and whether that page is valid. Unlike [`find_meta_pages`],
/// this accepts a file without a valid meta page.
pub(crate) fn read_both_meta_pages<R: ReadAt + ?Sized>(source: &R) -> Result<Vec<(Meta, bool)>> {
    if source.size() < META_PAGE_USED_BYTES as u64 {
        return Ok(Vec::new());
    }

    let first = read_meta_bytes(source, 0)?;
    let page_size = match Meta::parse(&first) {
        Some(meta) => meta.page_size,
        None => find_second_meta_page(source)?
            .and_then(|page| Meta::parse(&page))
            .map_or(4096, |meta| meta.page_size),
    };

    let mut metas =
        vec![(Meta::parse_unchecked(&first).unwrap_or_default(), Meta::parse(&first).is_some())];
    if source.size() >= u64::from(page_size) + META_PAGE_USED_BYTES as u64 {
        let second = read_meta_bytes(source, u64::from(page_size))?;
        let is_valid = Meta::parse(&second).is_some_and(|meta| meta.page_size == page_size);
        metas.push((Meta::parse_unchecked(&second).unwrap_or_default(), is_valid));
    }
    Ok(metas)
}

/// Returns `true` if `page` starts with the page header of meta page `id`.
fn has_meta_header(page: Option<[u8; META_PAGE_USED_BYTES]>, id: u64) -> bool {
    let header = page.and_then(|page| Header::parse(&page));
    header.is_some_and(|header| header.id == id && header.flags == page::META)
}

/// Searches for the second meta page by trying each possible page size. This is necessary when the
/// first meta page is corrupt, because only a valid meta page records the page size.
fn find_second_meta_page<R: ReadAt + ?Sized>(
    source: &R,
) -> Result<Option<[u8; META_PAGE_USED_BYTES]>> {
    let mut size = MIN_PAGE_SIZE;
    while size <= MAX_PAGE_SIZE && source.size() >= 2 * u64::from(size) {
        let page = read_meta_bytes(source, u64::from(size))?;
        if Meta::parse(&page).is_some_and(|meta| meta.page_size == size) {
            return Ok(Some(page));
        }
        size *= 2;
    }
    Ok(None)
}

fn read_meta_bytes<R: ReadAt + ?Sized>(
    source: &R,
    offset: u64,
) -> Result<[u8; META_PAGE_USED_BYTES]> {
    let mut page = [0; META_PAGE_USED_BYTES];
    read_at_offset(source, &mut page, offset)?;
    Ok(page)
}

#[cfg(test)]
mod tests {
    use super::*;

    // Page 0 of a real snapshot (FORMATS.md 1.3).
    const REAL_META_HEX: &str = "00000000000000000400000000000000edda0ced02000000\
        0010000000000000030000000000000000000000\
        00000000ffffffffffffffff05000000000000000f000000000000008a746a5300eb4773";

    fn real_meta_page() -> Vec<u8> {
        let digits: Vec<u8> = REAL_META_HEX.bytes().filter(u8::is_ascii_hexdigit).collect();
        let parse_byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16);
        digits.chunks(2).map(|chunk| parse_byte(chunk).unwrap()).collect()
    }

    #[test]
    fn real_meta_page_round_trips() {
        let meta = Meta::parse(&real_meta_page()).unwrap();
        let expected =
            Meta { page_size: 4096, root: 3, freelist: None, high_water_mark: 5, txid: 15 };
        assert_eq!(meta, expected);
        assert_eq!(meta.encode(0).to_vec(), real_meta_page());
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        for bit in 16 * 8..META_PAGE_USED_BYTES * 8 {
            let mut bytes = real_meta_page();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Meta::parse(&bytes), None, "bit {bit}");
        }
    }

    #[test]
    fn newest_valid_meta_page_is_chosen_at_every_page_size() {
        for page_size in [1024u32, 4096, 16384, 65536] {
            let meta = |txid| Meta { page_size, root: 2, freelist: None, high_water_mark: 3, txid };
            let file = |first_txid: u64, second_txid: u64| {
                let page_len = usize::try_from(page_size).unwrap();
                let mut file = vec![0; 3 * page_len];
                file[..META_PAGE_USED_BYTES].copy_from_slice(&meta(first_txid).encode(0));
                file[page_len..page_len + META_PAGE_USED_BYTES]
                    .copy_from_slice(&meta(second_txid).encode(1));
                file
            };

            assert_eq!(find_meta_pages(&file(7, 6)).unwrap().active.txid, 7);
            assert_eq!(find_meta_pages(&file(7, 8)).unwrap().active.txid, 8);

            let mut broken = file(9, 8);
            broken[20] ^= 1;
            let metas = find_meta_pages(&broken).unwrap();
            assert_eq!((metas.active.txid, metas.is_valid), (8, [false, true]));
        }
    }

    #[test]
    fn page_ids_outside_the_file_are_rejected() {
        let good = Meta::parse(&real_meta_page()).unwrap();
        assert_eq!(good.check_page_bounds(Some(5 * 4096)), Ok(()));
        assert!(good.check_page_bounds(Some(5 * 4096 - 1)).is_err());
        assert!(Meta { root: 5, ..good }.check_page_bounds(None).is_err());
        assert!(Meta { root: 1, ..good }.check_page_bounds(None).is_err());
        assert!(Meta { high_water_mark: u64::MAX, ..good }.check_page_bounds(None).is_err());
    }
}
