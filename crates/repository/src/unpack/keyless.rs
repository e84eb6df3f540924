//! Recognizes the database without keys that the v2 command `etcdctl backup` writes.
//!
//! Kubespray and KubeKey store that command's output beside each snapshot. It has the layout of a
//! data directory, so only its contents tell it from a database that may have the newest data.

use std::io::Read;

/// The number of leading bytes that are examined. Such a database has at most eight pages, of up
/// to 64 KiB.
pub(super) const MAX_KEYLESS_DATABASE_BYTES: u64 = 512 << 10;

/// bbolt's magic number, which follows the header of each meta page.
pub(super) const BOLT_MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
/// The size of a page header, and of each element of a leaf page.
const HEADER_BYTES: usize = 16;
/// The flags of a leaf page.
const LEAF_PAGE: u16 = 2;

/// Returns the directory, with its slash, in which `path` is the database of a member.
#[must_use]
pub fn data_directory_of(path: &str) -> Option<&str> {
    path.strip_suffix("member/snap/db").filter(|it| it.is_empty() || it.ends_with('/'))
}

/// Returns `true` if `stream` is a database without a bucket for keys. etcd creates that bucket
/// before it accepts a request. A database that is unreadable or corrupt may have one.
pub(super) fn is_keyless_database(stream: impl Read) -> bool {
    let mut bytes = Vec::new();
    let is_read = stream.take(MAX_KEYLESS_DATABASE_BYTES).read_to_end(&mut bytes).is_ok();
    // Both meta pages must agree, so neither needs to be validated or chosen.
    is_read && [0, 1].into_iter().all(|meta| has_key_bucket(&bytes, meta) == Some(false))
}

/// Searches the root page that a meta page names. `restore-engine/FORMATS.md` has the offsets.
fn has_key_bucket(database: &[u8], meta_page: usize) -> Option<bool> {
    let page_size = read_u32(database, 24)?;
    let page = |number: usize| database.get(number.checked_mul(page_size)?..);
    let meta = page(meta_page).filter(|meta| read(meta, HEADER_BYTES) == Some(BOLT_MAGIC))?;
    let root = page(usize::try_from(u64::from_le_bytes(read(meta, 32)?)).ok()?)?;
    if u16::from_le_bytes(read(root, 8)?) != LEAF_PAGE {
        return None;
    }

    for index in 1..=usize::from(u16::from_le_bytes(read(root, 10)?)) {
        let element = root.get(index * HEADER_BYTES..)?;
        let name = element.get(read_u32(element, 4)?..)?.get(..read_u32(element, 8)?)?;
        if name == b"key" {
            return Some(true);
        }
    }
    Some(false)
}

fn read<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}

fn read_u32(bytes: &[u8], offset: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(read(bytes, offset)?)).ok()
}
