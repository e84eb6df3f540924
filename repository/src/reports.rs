//! Stores and reads audit and drill reports.
//!
//! A report is written once, after its signature, and is verified when it is read.

use bytes::Bytes;
use chrono::{DateTime, Utc};
use etcdr_schemas::ClusterName;
use etcdr_schemas::report::SignatureState;

use crate::error::{Error, Result, StoreFault};
use crate::layout::{self, ReportName};
use crate::records::none_if_missing;
use crate::repository::Repository;
use crate::sign::{
    MAX_MINISIGN_FILE_BYTES, PublicKey, SignatureError, SignatureSubject, SigningKey,
};

/// The maximum number of reports of one kind that can be listed.
const MAX_LISTED_REPORTS: usize = 200_000;

/// An unparsed report with the status of its signature.
#[derive(Debug, Clone)]
pub struct StoredReport {
    /// The report as JSON.
    pub bytes: Bytes,
    /// The verification status of the report's signature.
    pub signature: SignatureState,
}

impl Repository {
    /// Writes a report with a conditional write. If `signing_key` is given, the signature is
    /// written first.
    ///
    /// # Errors
    /// Returns [`Error::AlreadyExists`] if another process has written a report with this name,
    /// [`Error::Damaged`] if the report is too large to read back, or [`Error::Store`].
    pub async fn write_report<N: ReportName>(
        &self,
        cluster: &ClusterName,
        name: N,
        json: Bytes,
        signing_key: Option<&SigningKey>,
    ) -> Result<()> {
        let report_key = layout::report(cluster, name);
        if json.len() as u64 > N::MAX_BYTES {
            return Err(Error::damaged(&report_key, "the report would exceed the size limit"));
        }

        if let Some(signing_key) = signing_key {
            let text = signing_key.sign(&SignatureSubject::report(cluster, name), &json)?;
            let signature_key = layout::report_signature(cluster, name);
            self.create_object(&signature_key, &Bytes::from(text)).await?;
        }
        self.create_object(&report_key, &json).await.map(drop)
    }

    /// Reads a report, or returns `None` if it does not exist. The signature is verified with the
    /// repository's public key and `extra_keys`, if there are any.
    ///
    /// # Errors
    /// Returns [`Error::BadReportSignature`] if verification fails, [`Error::Damaged`] if the
    /// report is too large, or [`Error::Store`].
    pub async fn report<N: ReportName>(
        &self,
        cluster: &ClusterName,
        name: N,
        extra_keys: &[PublicKey],
    ) -> Result<Option<StoredReport>> {
        let key = layout::report(cluster, name);
        let Some(bytes) = none_if_missing(self.read_small_object(&key, N::MAX_BYTES).await)? else {
            return Ok(None);
        };

        let signature_key = layout::report_signature(cluster, name);
        let signature = match self.read_small_object(&signature_key, MAX_MINISIGN_FILE_BYTES).await
        {
            Err(error) if error.store_fault() == Some(StoreFault::Missing) => {
                SignatureState::Unsigned
            }
            Err(error) => return Err(error),
            Ok(signature) => {
                let trusted = self.public_key.iter().chain(extra_keys);
                let subject = SignatureSubject::report(cluster, name);
                verify_with_any_key(trusted, &subject, &bytes, &signature).map_err(|error| {
                    Error::BadReportSignature { key: key.to_string(), reason: error.to_string() }
                })?
            }
        };
        Ok(Some(StoredReport { bytes, signature }))
    }

    /// Lists all reports of kind `N`, newest first, each with the time at which it was written
    /// according to the storage backend's clock.
    ///
    /// # Errors
    /// Returns [`Error::Store`], or [`Error::TooManySnapshots`] if there are too many reports.
    pub async fn reports<N: ReportName>(
        &self,
        cluster: &ClusterName,
    ) -> Result<Vec<(N, DateTime<Utc>)>> {
        let prefix = layout::reports::<N>(cluster);
        let listing = self.list_records(&prefix, MAX_LISTED_REPORTS + 1, |entry| {
            Some((layout::parse_report::<N>(cluster, &entry.location)?, entry.last_modified))
        });
        let mut reports = listing.await?;
        if reports.len() > MAX_LISTED_REPORTS {
            return Err(Error::TooManySnapshots {
                cluster: cluster.clone(),
                limit: MAX_LISTED_REPORTS,
            });
        }

        reports.sort_unstable_by(|a, b| b.cmp(a));
        Ok(reports)
    }
}

/// Verifies a signature with each trusted key until one matches. If none matches, returns the last
/// key's error. Without any keys, returns [`SignatureState::NotChecked`].
fn verify_with_any_key<'a>(
    trusted: impl Iterator<Item = &'a PublicKey>,
    subject: &SignatureSubject,
    bytes: &[u8],
    signature: &[u8],
) -> std::result::Result<SignatureState, SignatureError> {
    let mut result = Ok(SignatureState::NotChecked);
    for key in trusted {
        match key.verify(subject, bytes, signature) {
            Ok(()) => return Ok(SignatureState::Verified),
            Err(error) => result = Err(error),
        }
    }
    result
}
