//! Stores and reads audit and drill reports, and the record of the last prune.
//!
//! A report is written once, after its signature, and is verified when it is read.

use std::collections::BTreeMap;

use bytes::Bytes;
use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::ClusterName;
use etcdr_schemas::config::Retention;
use etcdr_schemas::report::{SignatureState, UpkeepRun};
use object_store::ObjectMeta;
use object_store::path::Path;

use crate::error::{Error, Result, StoreFault};
use crate::layout::{self, ReportName};
use crate::newest::SKEW;
use crate::records::{JsonRecord, none_if_missing};
use crate::repository::Repository;
use crate::scan::KeyPosition;
use crate::sign::{
    MAX_MINISIGN_FILE_BYTES, PublicKey, SignatureError, SignatureSubject, SigningKey,
};
use crate::store::retry::with_retries;

/// The maximum number of reports of one kind that a listing returns.
pub const MAX_LISTED_REPORTS: usize = 200_000;

/// The periods before now that are searched in turn for the newest reports. Storage backends list
/// only in ascending order, so the newest keys cannot be requested directly.
const SEARCH_PERIOD_HOURS: [i64; 6] = [1, 24, 4 * 24, 16 * 24, 64 * 24, 256 * 24];

/// An unparsed report with the status of its signature.
#[derive(Debug, Clone)]
pub struct StoredReport {
    /// The report as JSON.
    pub bytes: Bytes,
    /// The verification status of the report's signature.
    pub signature: SignatureState,
}

/// The position up to which a cluster's reports of one kind have been listed.
#[derive(Debug, Clone, Copy)]
pub struct ReportCursor<N> {
    has_listed: bool,
    /// The newest listed report that is not dated in the future.
    newest: Option<N>,
}

impl<N> Default for ReportCursor<N> {
    fn default() -> Self {
        Self { has_listed: false, newest: None }
    }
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

    /// Lists the reports of kind `N`, newest first, each with the time at which it was written
    /// according to the storage backend's clock. Beyond 200,000 reports, the oldest are left out.
    ///
    /// # Errors
    /// Returns [`Error::Store`].
    pub async fn reports<N: ReportName>(
        &self,
        cluster: &ClusterName,
    ) -> Result<Vec<(N, DateTime<Utc>)>> {
        self.list_reports(cluster, None).await
    }

    /// Returns [`Self::newest_reports`] on the first call, and afterwards only if a report was
    /// added. If none was, the call costs one listing of no old report.
    ///
    /// # Errors
    /// Returns [`Error::Store`]. The cursor is then unchanged.
    pub async fn newest_reports_if_changed<N: ReportName>(
        &self,
        cluster: &ClusterName,
        cursor: &mut ReportCursor<N>,
        count: usize,
        now: DateTime<Utc>,
    ) -> Result<Option<Vec<(N, DateTime<Utc>)>>> {
        if cursor.has_listed {
            let offset = cursor.newest.map(|name| layout::report_signature(cluster, name));
            let added = self.list_reports::<N>(cluster, offset).await?;
            if past_reports(cluster, &added, now).next().is_none() {
                return Ok(None);
            }
        }

        let reports = self.newest_reports(cluster, count, now).await?;
        let newest = past_reports(cluster, &reports, now).next();
        *cursor = ReportCursor { has_listed: true, newest };
        Ok(Some(reports))
    }

    /// Like [`Self::reports`], but lists only far enough back to include the newest `count` reports
    /// that are not dated in the future. The cost does not depend on the number of older reports.
    ///
    /// # Errors
    /// Returns [`Error::Store`].
    pub async fn newest_reports<N: ReportName>(
        &self,
        cluster: &ClusterName,
        count: usize,
        now: DateTime<Utc>,
    ) -> Result<Vec<(N, DateTime<Utc>)>> {
        for hours in SEARCH_PERIOD_HOURS {
            let start = layout::reports_from::<N>(cluster, now - TimeDelta::hours(hours));
            let reports = self.list_reports::<N>(cluster, Some(start)).await?;
            if past_reports(cluster, &reports, now).count() >= count {
                return Ok(reports);
            }
        }
        self.reports(cluster).await
    }

    /// Lists the reports whose keys sort after `offset`, newest first.
    async fn list_reports<N: ReportName>(
        &self,
        cluster: &ClusterName,
        offset: Option<Path>,
    ) -> Result<Vec<(N, DateTime<Utc>)>> {
        let prefix = layout::reports::<N>(cluster);
        with_retries(&self.retry_policy, || async {
            let mut reports = BTreeMap::new();
            let visit = |entry: ObjectMeta| {
                let name = layout::parse_report::<N>(cluster, &entry.location);
                reports.extend(name.map(|name| (name, entry.last_modified)));
                if reports.len() > MAX_LISTED_REPORTS {
                    reports.pop_first();
                }
                Ok(KeyPosition::Within)
            };
            self.scan(&prefix, offset.clone(), visit).await?;
            Ok(reports.into_iter().rev().collect())
        })
        .await
    }

    /// Replaces the record of a cluster's last prune.
    ///
    /// # Errors
    /// Returns [`Error::Store`].
    pub async fn record_prune(&self, cluster: &ClusterName, run: UpkeepRun) -> Result<()> {
        self.put_record(&layout::last_prune(cluster), &run).await
    }

    /// Reads the record of a cluster's last prune, which is not signed. Returns `None` if the
    /// record is missing or invalid.
    ///
    /// # Errors
    /// Returns [`Error::Store`].
    pub async fn last_prune(&self, cluster: &ClusterName) -> Result<Option<UpkeepRun>> {
        self.read_unsigned_record(&layout::last_prune(cluster)).await
    }

    /// Replaces the record of the policy that a cluster's scheduled prunes apply.
    ///
    /// # Errors
    /// Returns [`Error::Store`].
    pub async fn record_prune_policy(
        &self,
        cluster: &ClusterName,
        retention: &Retention,
        at: DateTime<Utc>,
    ) -> Result<()> {
        self.put_record(
            &layout::prune_policy(cluster),
            &PolicyRecord { at, retention: retention.clone() },
        )
        .await
    }

    /// Reads that policy and the time of its record. The record is not signed, so it must never
    /// cause a deletion.
    ///
    /// # Errors
    /// Returns [`Error::Store`].
    pub async fn prune_policy(
        &self,
        cluster: &ClusterName,
    ) -> Result<Option<(Retention, DateTime<Utc>)>> {
        let record = self.read_unsigned_record(&layout::prune_policy(cluster)).await?;
        Ok(record.map(|PolicyRecord { at, retention }| (retention, at)))
    }

    async fn read_unsigned_record<T: JsonRecord>(&self, key: &Path) -> Result<Option<T>> {
        match self.read_record(key).await {
            Err(Error::Damaged { .. }) => Ok(None),
            // Credentials that may list only some prefixes get "access denied" for a missing key.
            Err(error) if error.store_fault().is_some_and(StoreFault::is_denied) => Ok(None),
            result => none_if_missing(result),
        }
    }
}

#[derive(serde::Serialize, serde::Deserialize)]
struct PolicyRecord {
    at: DateTime<Utc>,
    retention: Retention,
}

impl JsonRecord for PolicyRecord {
    const NAME: &str = "retention policy record";
}

impl JsonRecord for UpkeepRun {
    const NAME: &str = "prune record";
}

/// Returns the names in `reports` that are not dated in the future.
fn past_reports<N: ReportName>(
    cluster: &ClusterName,
    reports: &[(N, DateTime<Utc>)],
    now: DateTime<Utc>,
) -> impl Iterator<Item = N> {
    let future = layout::reports_from::<N>(cluster, now + SKEW);
    reports
        .iter()
        .map(|(name, _)| *name)
        .filter(move |name| layout::report(cluster, *name) < future)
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
