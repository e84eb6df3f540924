//! The format in which objects travel from the host with the decryption key to the one that
//! reaches etcd, inside an age file or through a pipe.
//!
//! ```text
//! "etcdr undelete 2\n"
//! header         length, JSON
//! each object    origin (1 byte), length, key, length, value
//! trailer        number of preceding bytes, their SHA-256
//! ```
//! Numbers are eight bytes, big-endian. Version 1 has no trailer, and relies on age to detect
//! truncation.

use std::io::{self, Read, Write};

use etcdr_schemas::RunningSha256;
use etcdr_schemas::report::UnreadRevisions;
use serde::{Deserialize, Serialize};

use super::identity::SourceIdentity;
use super::{Object, Objects, Origin};
use crate::snapshots::get::MOST_HELD;

const MAGIC_V1: &[u8; 17] = b"etcdr undelete 1\n";
const MAGIC: &[u8; 17] = b"etcdr undelete 2\n";
const MAX_HEADER_BYTES: usize = 4 << 20;
const ORIGINS: [Origin; 5] =
    [Origin::Dependency, Origin::Kind, Origin::Name, Origin::Bulk, Origin::Omitted];

#[derive(Serialize, Deserialize)]
struct Header {
    from: String,
    objects: usize,
    unread: Vec<UnreadRevisions>,
    #[serde(default)]
    not_found: Vec<String>,
    #[serde(default)]
    identity: SourceIdentity,
}

impl Objects {
    /// Writes the objects without encryption.
    ///
    /// # Errors
    /// Those of `out`.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let header = Header {
            from: self.from.clone(),
            objects: self.all.len(),
            unread: self.unread.clone(),
            not_found: self.not_found.clone(),
            identity: self.identity.clone(),
        };

        let mut summed = Summed::new(&mut *out);
        summed.write_all(MAGIC)?;
        write_part(&mut summed, &serde_json::to_vec(&header)?)?;
        for object in &self.all {
            summed.write_all(&[object.origin as u8])?;
            write_part(&mut summed, &object.key)?;
            write_part(&mut summed, &object.value)?;
        }

        let trailer = summed.trailer();
        out.write_all(&trailer)
    }

    /// Reads what [`Objects::write`] wrote, to the end of the input.
    ///
    /// # Errors
    /// Those of `input`, and if it is truncated, corrupt or of another format.
    pub fn read(input: &mut dyn Read) -> io::Result<Self> {
        let mut summed = Summed::new(&mut *input);
        let magic = read_array(&mut summed)?;
        if magic != *MAGIC && magic != *MAGIC_V1 {
            return Err(invalid("the file was not written by `etcdr undelete --to FILE`"));
        }

        let header = read_part(&mut summed, MAX_HEADER_BYTES)?;
        let Header { from, objects, unread, not_found, identity } =
            serde_json::from_slice(&header)?;
        let all = read_objects(&mut summed, objects)?;

        if magic == *MAGIC && summed.trailer() != read_array::<40>(input)? {
            return Err(invalid("the file's length or checksum is incorrect"));
        }
        if input.read(&mut [0])? != 0 {
            return Err(invalid("the file has unexpected data after its end"));
        }
        Ok(Self { from, all, unread, not_found, identity })
    }
}

fn read_objects(input: &mut dyn Read, count: usize) -> io::Result<Vec<Object>> {
    let mut all = Vec::new();
    let mut budget = MOST_HELD;
    for _ in 0..count {
        let [number] = read_array(input)?;
        let origin = ORIGINS.into_iter().find(|origin| *origin as u8 == number);
        let origin = origin.ok_or_else(|| invalid("an object has an unknown origin"))?;
        let key = read_part(input, budget)?;
        let value = read_part(input, budget - key.len())?;

        let weight = Object::weight(key.len() + value.len());
        budget = budget.checked_sub(weight).ok_or_else(too_large)?;
        all.push(Object { key: key.into(), value: value.into(), origin });
    }
    Ok(all)
}

/// Counts and hashes the bytes that pass.
struct Summed<T> {
    inner: T,
    length: u64,
    hash: RunningSha256,
}

impl<T> Summed<T> {
    const fn new(inner: T) -> Self {
        Self { inner, length: 0, hash: RunningSha256::new() }
    }

    fn add(&mut self, bytes: &[u8]) {
        self.length += bytes.len() as u64;
        self.hash.update(bytes);
    }

    fn trailer(self) -> Vec<u8> {
        [&self.length.to_be_bytes()[..], self.hash.finish().as_bytes()].concat()
    }
}

impl<W: Write> Write for Summed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.add(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for Summed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.add(&buffer[..count]);
        Ok(count)
    }
}

fn write_part(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    out.write_all(&(bytes.len() as u64).to_be_bytes())?;
    out.write_all(bytes)
}

fn read_part(input: &mut dyn Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let length = usize::try_from(u64::from_be_bytes(read_array(input)?)).ok();
    let mut bytes = vec![0; length.filter(|length| *length <= max_bytes).ok_or_else(too_large)?];
    fill(input, &mut bytes).map(|()| bytes)
}

fn read_array<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    fill(input, &mut bytes).map(|()| bytes)
}

fn fill(input: &mut dyn Read, buffer: &mut [u8]) -> io::Result<()> {
    input.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("the file is truncated"),
        _ => error,
    })
}

fn too_large() -> io::Error {
    invalid("the file exceeds the size limit for a single undelete")
}

fn invalid(problem: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(mut bytes: &[u8]) -> Option<Objects> {
        Objects::read(&mut bytes).ok()
    }

    #[test]
    fn any_truncation_or_changed_byte_is_detected() {
        let object = |origin| Object { key: vec![0xff].into(), value: "v".into(), origin };
        let objects = Objects {
            from: "@r5".into(),
            all: ORIGINS.map(object).into(),
            not_found: vec!["cm/a".into()],
            ..Objects::default()
        };
        let mut bytes = Vec::new();
        objects.write(&mut bytes).unwrap();

        assert_eq!(read(&bytes), Some(objects));
        assert_eq!(read(&[&bytes[..], b"x"].concat()), None);
        for position in 0..bytes.len() {
            assert_eq!(read(&bytes[..position]), None, "cut at {position}");
            for mask in [0x03, 0x80] {
                let mut changed = bytes.clone();
                changed[position] ^= mask;
                assert_eq!(read(&changed), None, "changed at {position}");
            }
        }
    }

    #[test]
    fn version_1_stays_readable() {
        let file =
            b"etcdr undelete 1\n\0\0\0\0\0\0\0\x26{\"from\":\"@r5\",\"objects\":1,\"unread\":[]}\
            \x01\0\0\0\0\0\0\0\x01k\0\0\0\0\0\0\0\x01v";
        let object = Object { key: "k".into(), value: "v".into(), origin: Origin::Kind };
        assert_eq!(read(file).unwrap().all, [object]);
    }
}
