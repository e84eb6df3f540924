//! The file format that transfers objects from the host that has the decryption key to a host that
//! can reach etcd. The data is either encrypted with age or sent through a pipe.
//!
//! ```text
//! "etcdr undelete 2\n"
//! header         length, JSON
//! each object    origin (1 byte), length, key, length, value
//!                if the origin has its high bit set: length, key of the cause, its revision
//! trailer        number of preceding bytes, their SHA-256
//! ```
//! Numbers are 8 bytes long and big-endian. Version 1 has no trailer, and relies on age to detect
//! truncation.

use std::io::{self, Read, Write};

use etcdr_schemas::report::UnreadRevisions;
use etcdr_schemas::{Revision, RunningSha256};
use serde::{Deserialize, Serialize};

use super::caused::Cause;
use super::identity::SourceIdentity;
use super::{InclusionReason, MIN_OBJECT_BYTES_LIMIT, Objects, SavedObject, max_object_bytes};

const MAGIC_V1: &[u8; 17] = b"etcdr undelete 1\n";
const MAGIC: &[u8; 17] = b"etcdr undelete 2\n";
const MAX_HEADER_BYTES: usize = 4 << 20;
/// The bit of the origin that announces a cause. A reader that does not know causes refuses it.
const HAS_CAUSE: u8 = 0x80;
const INCLUSION_REASONS: [InclusionReason; 5] = [
    InclusionReason::Dependency,
    InclusionReason::RequestedKind,
    InclusionReason::RequestedName,
    InclusionReason::BulkSelection,
    InclusionReason::SkippedAsManaged,
];

/// The JSON header, which has the fields of [`Objects`] with a count in place of the objects.
#[derive(Serialize, Deserialize)]
struct ObjectsFileHeader {
    from: String,
    objects: usize,
    unread: Vec<UnreadRevisions>,
    #[serde(default)]
    not_found: Vec<String>,
    #[serde(default)]
    identity: SourceIdentity,
    /// The positions of the objects that had a lease. Files from earlier versions have none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    leased: Vec<usize>,
}

impl Objects {
    /// Writes the objects to `out` in the transfer format, without encryption.
    ///
    /// # Errors
    /// Fails if `out` cannot be written.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let header = ObjectsFileHeader {
            from: self.from.clone(),
            objects: self.all.len(),
            unread: self.unread.clone(),
            not_found: self.not_found.clone(),
            identity: self.identity.clone(),
            leased: (0..self.all.len()).filter(|index| self.all[*index].had_lease).collect(),
        };

        let mut checksummed = ChecksummedStream::new(&mut *out);
        checksummed.write_all(MAGIC)?;
        write_length_prefixed(&mut checksummed, &serde_json::to_vec(&header)?)?;
        for object in &self.all {
            let flag = if object.cause.is_some() { HAS_CAUSE } else { 0 };
            checksummed.write_all(&[object.inclusion_reason as u8 | flag])?;
            write_length_prefixed(&mut checksummed, &object.key)?;
            write_length_prefixed(&mut checksummed, &object.value)?;
            if let Some(cause) = &object.cause {
                write_length_prefixed(&mut checksummed, &cause.key)?;
                checksummed.write_all(&cause.revision.0.to_be_bytes())?;
            }
        }

        let trailer = checksummed.trailer();
        out.write_all(&trailer)
    }

    /// Reads objects that were written by [`Objects::write`], consuming all of `input`.
    ///
    /// # Errors
    /// Fails if `input` cannot be read, or if it is truncated, corrupt or in another format.
    pub fn read(input: &mut dyn Read) -> io::Result<Self> {
        let mut checksummed = ChecksummedStream::new(&mut *input);
        let magic = read_array(&mut checksummed)?;
        if magic != *MAGIC && magic != *MAGIC_V1 {
            return Err(invalid_data_error(
                "the file was not written by `etcdr undelete --to FILE`",
            ));
        }

        let header = read_length_prefixed(&mut checksummed, MAX_HEADER_BYTES)?;
        let ObjectsFileHeader { from, objects, unread, not_found, identity, leased } =
            serde_json::from_slice(&header)?;
        let mut all = read_objects(&mut checksummed, objects)?;
        for index in leased {
            let unknown_object = || invalid_data_error("the header refers to a missing object");
            all.get_mut(index).ok_or_else(unknown_object)?.had_lease = true;
        }

        if magic == *MAGIC && checksummed.trailer() != read_array::<40>(input)? {
            return Err(invalid_data_error("the file's length or checksum is incorrect"));
        }
        if input.read(&mut [0])? != 0 {
            return Err(invalid_data_error("the file has unexpected data after its end"));
        }
        Ok(Self { from, all, unread, not_found, identity })
    }
}

fn read_objects(input: &mut dyn Read, count: usize) -> io::Result<Vec<SavedObject>> {
    let mut objects = Vec::new();
    let mut remaining_bytes = max_object_bytes();
    for _ in 0..count {
        let [discriminant] = read_array(input)?;
        let origin =
            INCLUSION_REASONS.into_iter().find(|origin| *origin as u8 == discriminant & !HAS_CAUSE);
        let origin = origin.ok_or_else(|| invalid_data_error("an object has an unknown origin"))?;
        let key = read_length_prefixed(input, MIN_OBJECT_BYTES_LIMIT)?;
        let value = read_length_prefixed(input, MIN_OBJECT_BYTES_LIMIT - key.len())?;
        let mut cause = None;
        if discriminant & HAS_CAUSE != 0 {
            let key = read_length_prefixed(input, MAX_HEADER_BYTES)?.into();
            cause = Some(Cause { key, revision: Revision(i64::from_be_bytes(read_array(input)?)) });
        }

        let cause_bytes = cause.as_ref().map_or(0, |cause| cause.key.len());
        let object_bytes =
            SavedObject::estimated_memory_bytes(key.len() + value.len() + cause_bytes);
        remaining_bytes = remaining_bytes.checked_sub(object_bytes).ok_or_else(too_large_error)?;
        objects.push(SavedObject {
            key: key.into(),
            value: value.into(),
            inclusion_reason: origin,
            had_lease: false,
            cause,
        });
    }
    Ok(objects)
}

/// A reader or writer that counts and hashes the bytes that pass through it.
struct ChecksummedStream<T> {
    inner: T,
    length: u64,
    hash: RunningSha256,
}

impl<T> ChecksummedStream<T> {
    const fn new(inner: T) -> Self {
        Self { inner, length: 0, hash: RunningSha256::new() }
    }

    fn update(&mut self, bytes: &[u8]) {
        self.length += bytes.len() as u64;
        self.hash.update(bytes);
    }

    /// Returns the file trailer: the number of bytes so far, followed by their SHA-256.
    fn trailer(self) -> Vec<u8> {
        [&self.length.to_be_bytes()[..], self.hash.finish().as_bytes()].concat()
    }
}

impl<W: Write> Write for ChecksummedStream<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl<R: Read> Read for ChecksummedStream<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.update(&buffer[..count]);
        Ok(count)
    }
}

fn write_length_prefixed(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    out.write_all(&(bytes.len() as u64).to_be_bytes())?;
    out.write_all(bytes)
}

fn read_length_prefixed(input: &mut dyn Read, max_bytes: usize) -> io::Result<Vec<u8>> {
    let length = usize::try_from(u64::from_be_bytes(read_array(input)?)).ok();
    let length = length.filter(|length| *length <= max_bytes).ok_or_else(too_large_error)?;

    let mut bytes = vec![0; length];
    read_exact(input, &mut bytes)?;
    Ok(bytes)
}

fn read_array<const N: usize>(input: &mut dyn Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    read_exact(input, &mut bytes)?;
    Ok(bytes)
}

/// Fills `buffer`, and reports an early end of the input as a truncated file.
fn read_exact(input: &mut dyn Read, buffer: &mut [u8]) -> io::Result<()> {
    input.read_exact(buffer).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid_data_error("the file is truncated"),
        _ => error,
    })
}

fn too_large_error() -> io::Error {
    invalid_data_error("the objects exceed the size limit, a quarter of the available memory")
}

fn invalid_data_error(problem: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn try_read(mut bytes: &[u8]) -> Option<Objects> {
        Objects::read(&mut bytes).ok()
    }

    #[test]
    fn any_truncation_or_changed_byte_is_detected() {
        let object = |origin| SavedObject {
            key: vec![0xff].into(),
            value: "v".into(),
            inclusion_reason: origin,
            had_lease: origin == InclusionReason::RequestedKind,
            cause: (origin == InclusionReason::BulkSelection)
                .then(|| Cause { key: "owner".into(), revision: Revision(4) }),
        };
        let objects = Objects {
            from: "@r5".into(),
            all: INCLUSION_REASONS.map(object).into(),
            not_found: vec!["cm/a".into()],
            ..Objects::default()
        };
        let mut bytes = Vec::new();
        objects.write(&mut bytes).unwrap();

        assert_eq!(try_read(&bytes), Some(objects));
        assert_eq!(try_read(&[&bytes[..], b"x"].concat()), None);
        for position in 0..bytes.len() {
            assert_eq!(try_read(&bytes[..position]), None, "cut at {position}");
            for mask in [0x03, 0x80] {
                let mut changed = bytes.clone();
                changed[position] ^= mask;
                assert_eq!(try_read(&changed), None, "changed at {position}");
            }
        }
    }

    #[test]
    fn version_1_stays_readable() {
        let file =
            b"etcdr undelete 1\n\0\0\0\0\0\0\0\x26{\"from\":\"@r5\",\"objects\":1,\"unread\":[]}\
            \x01\0\0\0\0\0\0\0\x01k\0\0\0\0\0\0\0\x01v";
        let object = SavedObject {
            key: "k".into(),
            value: "v".into(),
            inclusion_reason: InclusionReason::RequestedKind,
            had_lease: false,
            cause: None,
        };
        assert_eq!(try_read(file).unwrap().all, [object]);
    }
}
