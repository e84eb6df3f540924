//! Finds a member's executable that a drill may run outside that member's container.

use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use etcdr_schemas::manifest::Manifest;

use super::starter::find_starter;
use crate::process::{EtcdProcess, is_same_file};

/// The number of bytes within which linkers place the program headers.
const MAX_HEADER_BYTES: u64 = 4096;
/// The type of the program header that names the dynamic linker, from elf(5).
const PT_INTERP: u32 = 3;

/// Returns the executable of a member of `snapshot`, if it is a static etcd that root manages.
/// Root also manages the member in `data_dir`, which may be a static pod.
pub async fn find_copyable_etcd(snapshot: &Manifest, data_dir: Option<&Path>) -> Option<PathBuf> {
    for etcd in EtcdProcess::all() {
        let process = etcd.process;
        let (cluster, member) = etcd.ids;
        let is_member = snapshot.cluster_id == Some(cluster)
            && snapshot.members.iter().any(|listed| listed.id == member);
        let is_known = match (process.access(&etcd.data_dir), data_dir) {
            (Some(own), Some(known)) => is_same_file(&own, known),
            _ => false,
        };
        if !is_member || process.name() != "etcd" {
            continue;
        }

        let is_managed_by_root = is_known || find_starter(process).await.is_some();
        let executable = process.file("exe");
        if is_managed_by_root && is_static_file_of_root(&executable) {
            return Some(executable);
        }
    }
    None
}

fn is_static_file_of_root(path: &Path) -> bool {
    let Ok(file) = File::open(path) else { return false };
    let mut start = Vec::new();
    if file.take(MAX_HEADER_BYTES).read_to_end(&mut start).is_err() {
        return false;
    }

    let Ok(metadata) = path.metadata() else { return false };
    let only_root_can_write = metadata.uid() == 0 && metadata.mode() & 0o022 == 0;
    only_root_can_write && is_static(&start) == Some(true)
}

/// Returns whether a 64-bit, little-endian ELF file needs no dynamic linker.
fn is_static(start: &[u8]) -> Option<bool> {
    fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
        bytes.get(offset..)?.first_chunk().copied()
    }

    if !start.starts_with(b"\x7fELF\x02\x01") {
        return None;
    }

    let offset = usize::try_from(u64::from_le_bytes(field(start, 32)?)).ok()?;
    let headers = start.get(offset..)?;
    let size = usize::from(u16::from_le_bytes(field(start, 54)?));
    let count = usize::from(u16::from_le_bytes(field(start, 56)?));

    let mut kinds = Vec::new();
    for index in 0..count {
        kinds.push(u32::from_le_bytes(field(headers, index * size)?));
    }
    Some(!kinds.contains(&PT_INTERP))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_elf_file_without_an_interpreter_is_static() {
        let elf = |kinds: &[u8], count: u8| {
            let mut bytes = [&b"\x7fELF\x02\x01"[..], &[0; 58]].concat();
            (bytes[32], bytes[54], bytes[56]) = (64, 56, count);
            bytes.extend(kinds.iter().flat_map(|kind| [&[*kind][..], &[0; 55]].concat()));
            bytes
        };
        assert_eq!(is_static(&elf(&[6, 1, 1], 3)), Some(true));
        assert_eq!(is_static(&elf(&[6, 3, 1], 3)), Some(false));
        assert_eq!(is_static(&elf(&[6], 2)), None);
        assert_eq!(is_static(b"#!/bin/sh\n"), None);
    }
}
