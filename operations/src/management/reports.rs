//! Reports that are kept in a repository: written as they are printed, and read as far as they are
//! to be believed.

use bytes::Bytes;
use etcdr_repository::{Error as RepositoryError, PublicKey, ReportName, Repository, SigningKey};
use etcdr_schemas::ClusterName;
use etcdr_schemas::report::{Named, SignatureState};
use etcdr_schemas::secrets::hide_in_json;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A report that is kept.
pub(crate) trait KeptReport: Named + Serialize + DeserializeOwned {
    /// What names it in its key.
    type Name: ReportName;

    /// What it says of its place.
    fn origin(&self) -> Origin<'_, Self::Name>;
}

/// Where a report belongs: one that was copied elsewhere is not believed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Origin<'a, N> {
    pub(crate) name: N,
    pub(crate) cluster: &'a ClusterName,
    pub(crate) repository_id: &'a str,
}

/// Why a report is not believed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Distrust {
    /// It could not be read at all.
    #[error(transparent)]
    Store(RepositoryError),
    /// It is not what was signed, or nobody who is trusted has signed it.
    #[error("{0}")]
    Signature(String),
    /// Nobody has signed it.
    #[error(
        "the report is not signed, but a signature is required because a public key is configured"
    )]
    Unsigned,
    /// It is no such report, or not the one that its key names.
    #[error("{0}")]
    Damaged(String),
}

/// Writes a report where there is none, after its signature.
///
/// # Errors
/// What the repository says.
pub(crate) async fn write<R: KeptReport>(
    repository: &Repository,
    report: R,
    key: Option<&SigningKey>,
) -> Result<(), RepositoryError> {
    let (name, cluster) = (report.origin().name, report.origin().cluster.clone());
    let broken = |error: serde_json::Error| RepositoryError::Worker(error.to_string());
    let json = serde_json::to_string(&report.report()).map_err(broken)?;
    let json = format!("{}\n", hide_in_json(&json));
    repository.write_report(&cluster, name, Bytes::from(json), key).await
}

/// A stored report, if it is to be believed: signed where a public key is configured, and the one
/// that its name says. `None` when it is gone. `others` may vouch for it besides the repository's
/// own key.
pub(crate) async fn read<R: KeptReport>(
    repository: &Repository,
    cluster: &ClusterName,
    name: R::Name,
    others: &[PublicKey],
) -> Result<Option<R>, Distrust> {
    let stored = match repository.report(cluster, name, others).await {
        Ok(Some(stored)) => stored,
        Ok(None) => return Ok(None),
        Err(RepositoryError::BadReportSignature { reason, .. }) => {
            return Err(Distrust::Signature(reason));
        }
        Err(error @ RepositoryError::Damaged { .. }) => {
            return Err(Distrust::Damaged(error.to_string()));
        }
        Err(error) => return Err(Distrust::Store(error)),
    };
    let signed = repository.checks_signatures() || !others.is_empty();
    if signed && stored.signature != SignatureState::Verified {
        return Err(Distrust::Unsigned);
    }
    let report: R = parse(&stored.bytes).map_err(|error| Distrust::Damaged(error.to_string()))?;
    let (found, place) =
        (report.origin(), Origin { name, cluster, repository_id: repository.id() });
    if found.name == place.name
        && found.cluster == place.cluster
        && found.repository_id == place.repository_id
    {
        return Ok(Some(report));
    }
    let Origin { name, cluster, repository_id } = found;
    let text = format!(
        "the report does not belong here: it was written as {name} for cluster {cluster} in \
         repository {repository_id:.40}"
    );
    Err(Distrust::Damaged(text))
}

/// Why bytes are no report.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error("not a valid report: {0}")]
    Malformed(#[from] serde_json::Error),
    #[error("unsupported report schema {schema:.60}, expected {expected}")]
    Schema { schema: String, expected: String },
}

/// Schema first: a later version's report is called that, and not malformed.
fn parse<R: KeptReport>(bytes: &[u8]) -> Result<R, ReportError> {
    #[derive(Deserialize)]
    struct Probe {
        schema: String,
    }
    let Probe { schema } = serde_json::from_slice(bytes)?;
    let expected = format!("etcdr/{}/v1", R::THING);
    if schema != expected {
        return Err(ReportError::Schema { schema, expected });
    }
    Ok(serde_json::from_slice(bytes)?)
}
