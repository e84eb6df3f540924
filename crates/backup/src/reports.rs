//! Stores audit and drill reports in a repository, in the JSON format in which they are printed,
//! and validates them on reading.

use bytes::Bytes;
use etcdr_repository::reports::StoredReport;
use etcdr_repository::{Error as RepositoryError, PublicKey, ReportName, Repository, SigningKey};
use etcdr_schemas::ClusterName;
use etcdr_schemas::report::{Named, SignatureState};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub mod audits;
pub mod drills;
pub(crate) mod notify;
pub mod period;
mod spoiled;
pub mod upkeep;

/// A report that can be stored in a repository.
pub trait PersistedReport: Named + Serialize + DeserializeOwned {
    /// The type that identifies the report in its object key.
    type Name: ReportName;

    /// Returns the name, cluster and repository ID recorded in the report.
    fn origin(&self) -> ReportLocation<'_, Self::Name>;
}

/// The location for which a report was written. A report that is found in any other location is
/// rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReportLocation<'a, N> {
    pub(crate) name: N,
    pub(crate) cluster: &'a ClusterName,
    pub(crate) repository_id: &'a str,
}

/// The reason why a stored report cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ReportReadError {
    /// The report could not be read from the storage backend.
    #[error(transparent)]
    Store(RepositoryError),
    /// The signature does not match the report, or was not made with a trusted key.
    #[error("{0}")]
    BadSignature(String),
    /// The report has no signature, although one is required.
    #[error("the report is not signed, but a signature is required because of a public key")]
    Unsigned,
    /// The object is not a valid report, or is not the report that its key refers to.
    #[error("{0}")]
    Damaged(String),
}

impl From<RepositoryError> for ReportReadError {
    fn from(error: RepositoryError) -> Self {
        match error {
            RepositoryError::BadReportSignature { reason, .. } => Self::BadSignature(reason),
            RepositoryError::Damaged { .. } => Self::Damaged(error.to_string()),
            _ => Self::Store(error),
        }
    }
}

/// Writes a report's signature and then the report. An existing report is never overwritten.
///
/// # Errors
/// Fails if the report cannot be serialized or stored.
pub async fn write<R: PersistedReport>(
    repository: &Repository,
    report: R,
    signing_key: Option<&SigningKey>,
) -> Result<(), RepositoryError> {
    let name = report.origin().name;
    let cluster = report.origin().cluster.clone();

    let serialize_error = |error: serde_json::Error| RepositoryError::Worker(error.to_string());
    let json = serde_json::to_string(&report.report()).map_err(serialize_error)? + "\n";
    repository.write_report(&cluster, name, Bytes::from(json), signing_key).await
}

/// Reads and validates a stored report. Returns `None` if the report does not exist.
///
/// The report must belong at this location, and must be signed if any public key is configured.
/// Signatures are checked against the repository's public key and `extra_keys`.
pub async fn read<R: PersistedReport>(
    repository: &Repository,
    cluster: &ClusterName,
    name: R::Name,
    extra_keys: &[PublicKey],
) -> Result<Option<R>, ReportReadError> {
    let Some(stored) = repository.report(cluster, name, extra_keys).await? else { return Ok(None) };
    let requires_signature = repository.checks_signatures() || !extra_keys.is_empty();
    validate(repository, cluster, name, &stored, requires_signature).map(Some)
}

/// Parses a report, and checks that it belongs at this location and has any required signature.
fn validate<R: PersistedReport>(
    repository: &Repository,
    cluster: &ClusterName,
    name: R::Name,
    stored: &StoredReport,
    requires_signature: bool,
) -> Result<R, ReportReadError> {
    if requires_signature && stored.signature != SignatureState::Verified {
        return Err(ReportReadError::Unsigned);
    }

    // The signature covers the stored bytes, so it is verified before any repair.
    let expected = ReportLocation { name, cluster, repository_id: repository.id() };
    let result = parse_at(&stored.bytes, &expected);
    if result.is_err()
        && let Some(repaired) = spoiled::repair(&stored.bytes, cluster, repository.id())
        && let Ok(report) = parse_at(&repaired, &expected)
    {
        return Ok(report);
    }
    result
}

/// Parses a report, and checks that it belongs at the `expected` location.
fn parse_at<R: PersistedReport>(
    bytes: &[u8],
    expected: &ReportLocation<'_, R::Name>,
) -> Result<R, ReportReadError> {
    let report: R = parse(bytes).map_err(|error| ReportReadError::Damaged(error.to_string()))?;
    let actual = report.origin();
    if actual.name == expected.name
        && actual.cluster == expected.cluster
        && actual.repository_id == expected.repository_id
    {
        return Ok(report);
    }

    let ReportLocation { name, cluster, repository_id } = actual;
    let text = format!(
        "the report does not belong here: it was written as {name} for cluster {cluster} in \
         repository {repository_id:.40}"
    );
    Err(ReportReadError::Damaged(text))
}

/// An error from parsing a stored report.
#[derive(Debug, thiserror::Error)]
enum ReportParseError {
    #[error("not a valid report: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("unsupported report schema {schema:.60}: expected {expected}")]
    UnsupportedSchema { schema: String, expected: String },
}

/// Parses a report. The schema is checked first, so that a report from a later version is reported
/// as unsupported rather than malformed.
fn parse<R: PersistedReport>(bytes: &[u8]) -> Result<R, ReportParseError> {
    #[derive(Deserialize)]
    struct SchemaField {
        schema: String,
    }

    let SchemaField { schema } = serde_json::from_slice(bytes)?;
    let expected = format!("etcdr/{}/v1", R::THING);
    if schema != expected {
        return Err(ReportParseError::UnsupportedSchema { schema, expected });
    }

    Ok(serde_json::from_slice(bytes)?)
}
