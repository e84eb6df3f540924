//! Reads what earlier audits found: when each snapshot was last found good, and which audit was not
//! finished.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use etcdr_repository::{AuditReportName, Error as RepositoryError, Proof, Repository, layout};
use etcdr_schemas::report::{
    AuditOutcome, AuditReport, AuditResult, AuditState, Finding, FindingKind, Level,
};
use etcdr_schemas::{AuditId, ClusterName, SnapshotId};

use super::choose::Selection;
use super::kinds;
use crate::management::reports::{self, Distrust, KeptReport, Origin};

/// Most reports that are read, newest first: what is older counts as never verified.
const MAX_READ: usize = 200;

/// Audits that are read even when every snapshot was met already: one that began earlier may have
/// ended later.
const MIN_READ: usize = 8;

/// What earlier audits found.
#[derive(Debug, Default)]
pub(super) struct History {
    /// When each snapshot was last found good at level `object` or deeper.
    pub(super) verified: BTreeMap<SnapshotId, DateTime<Utc>>,
    /// When each snapshot was last found damaged.
    damaged: BTreeMap<SnapshotId, DateTime<Utc>>,
    /// The newest audit of the kind that was asked for, if it was not finished.
    pub(super) unfinished: Option<AuditReport>,
    /// Reports that are not what they should be.
    pub(super) findings: Vec<Finding>,
}

/// Reads the newest report of each audit; it holds what those before it held. A report that is not
/// to be believed gives way to the one before it.
///
/// # Errors
/// What the store says. A denied read is no error: then there is no history.
pub(super) async fn read(
    repository: &Repository,
    cluster: &ClusterName,
    names: impl Iterator<Item = AuditReportName>,
    search: Search<'_>,
) -> Result<History, RepositoryError> {
    let mut history = History::default();
    let mut settled = search.wanted.is_none();
    let mut done: Option<AuditId> = None;
    let mut left = MAX_READ;
    for name in names {
        let enough = settled && left <= MAX_READ - MIN_READ;
        if left == 0 || (enough && search.ids.iter().all(|id| history.verified.contains_key(id))) {
            break;
        }
        if done == Some(name.audit) {
            continue;
        }
        left = left.saturating_sub(1);
        let report = match reports::read::<AuditReport>(repository, cluster, name, &[]).await {
            Ok(Some(report)) => report,
            Ok(None) => continue,
            Err(distrust) => {
                let (kind, message) = finding(distrust)?;
                let key = layout::report(cluster, name).to_string();
                history.findings.push(kind.at(key, message));
                continue;
            }
        };
        done = Some(name.audit);
        note(&mut history.verified, &report, search.now, is_good);
        note(&mut history.damaged, &report, search.now, is_damaged);
        if !settled && search.wanted.is_some_and(|wanted| wanted.fits(&report.settings)) {
            settled = true;
            history.unfinished = (report.state != AuditState::Complete).then_some(report);
        }
    }
    Ok(history)
}

/// What the history is read for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Search<'a> {
    /// Snapshots whose last verification is wanted.
    pub(super) ids: &'a [SnapshotId],
    /// What an audit must be like to be resumed; `None` when none is to be.
    pub(super) wanted: Option<&'a Selection>,
    /// Results from the future are those of now.
    pub(super) now: DateTime<Utc>,
}

impl History {
    /// What the last audit that checked each snapshot says of it.
    pub(super) fn proofs(&self) -> BTreeMap<SnapshotId, Proof> {
        let good = self.verified.keys().map(|id| (*id, Proof::Audited));
        let damaged = self.damaged.iter().filter(|(id, at)| {
            // In doubt it is damaged.
            self.verified.get(id).is_none_or(|good| good <= *at)
        });
        good.chain(damaged.map(|(id, _)| (*id, Proof::Damaged))).collect()
    }
}

/// Adds the results of a report that fit. The latest time counts.
fn note(
    noted: &mut BTreeMap<SnapshotId, DateTime<Utc>>,
    report: &AuditReport,
    now: DateTime<Utc>,
    fits: fn(&AuditResult) -> bool,
) {
    for result in report.results.iter().filter(|result| fits(result)) {
        let at = result.at.min(now);
        let entry = noted.entry(result.id).or_insert(at);
        *entry = (*entry).max(at);
    }
}

fn is_good(result: &AuditResult) -> bool {
    result.outcome == AuditOutcome::Good
        && result.passed.is_some_and(|level| level >= Level::Object)
}

fn is_damaged(result: &AuditResult) -> bool {
    result.outcome == AuditOutcome::Damaged
}

impl KeptReport for AuditReport {
    type Name = AuditReportName;

    fn origin(&self) -> Origin<'_, AuditReportName> {
        Origin {
            name: AuditReportName { audit: self.audit, sequence: self.sequence },
            cluster: &self.cluster,
            repository_id: &self.repository_id,
        }
    }
}

/// What an audit finds in a report that is not believed.
///
/// # Errors
/// What the store says, where the report could not be read at all.
pub(super) fn finding(distrust: Distrust) -> Result<(FindingKind, String), RepositoryError> {
    let text = distrust.to_string();
    Ok(match distrust {
        Distrust::Store(error) => return Err(error),
        Distrust::Signature(_) => (kinds::REPORT_SIGNATURE, text),
        Distrust::Unsigned => (kinds::REPORT_UNSIGNED, text),
        Distrust::Damaged(_) => (kinds::REPORT_DAMAGED, text),
    })
}
