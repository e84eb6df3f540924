//! Verifies and inspects snapshot data and data directories, with one module per verification
//! level.
//!
//! A defect in the data is reported as a [`Finding`]. An error means that the check could not be
//! performed.

use etcdr_schemas::report::Finding;

use crate::error::{Error, Result};
use crate::findings;

pub mod data_dir;
pub mod file;
pub mod inspect;
pub mod semantic;
pub mod status;
pub mod structure;
pub(crate) mod summaries;
pub mod v2_store;

pub use data_dir::{DataDir, data_dir};
pub use file::{Content, FileVerdict, content, content_and_outline, file};
pub use status::{Records, records};
pub use structure::{Outline, Structure, structure};

/// Converts an error that indicates corruption into a finding. Any other error is returned as is.
fn error_to_finding(error: Error) -> Result<Finding> {
    let (kind, place) = match &error {
        Error::Digest { .. } => (findings::DIGEST, "the last 32 bytes".to_owned()),
        Error::Length { .. } => (findings::LENGTH, "the end of the file".to_owned()),
        Error::NoDigest { .. } => (findings::DIGEST_MISSING, "the end of the file".to_owned()),
        Error::NotAsPlanned { .. } => (findings::MANIFEST, "the file".to_owned()),
        Error::NotBolt { problem } => (problem.kind(), "the meta pages".to_owned()),
        Error::Page { page, problem, .. } => (problem.kind(), format!("page {page}")),
        Error::NotEtcd { .. } => (findings::RECORDS, "the database".to_owned()),
        Error::Row { bucket, key, .. } => (findings::ROW, format!("bucket {bucket}, record {key}")),
        _ => return Err(error),
    };
    Ok(kind.at(place, error.to_string()))
}
