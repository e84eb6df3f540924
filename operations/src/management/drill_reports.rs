//! Reports of drills: kept in the repository by whoever ran a drill, and read by everybody who
//! shows what was proven.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, PublicKey, Repository, newest};
use etcdr_schemas::report::{DoubtfulReport, DrillHistory, DrillReport, DrillVerdict};
use etcdr_schemas::{ClusterName, DrillId, HasNotices as _, Notice, NoticeKind};
use futures_util::{StreamExt as _, stream};

use crate::Error;
use crate::management::notify;
use crate::management::reports::{self, Distrust, KeptReport, Origin};
use crate::setup::settings::Settings;

/// Drills that a page or a list shows.
pub const MOST: usize = 60;
/// Reports that are read to find the newest one that is believed.
const FEW: usize = 5;
/// Reports that are read at once.
const AT_ONCE: usize = 4;
/// Reports that are named when their date alone speaks against them.
const MAX_AHEAD: usize = 10;
/// Bytes of the texts that stand in lists.
const MAX_TEXT: usize = 4 << 10;
/// Longest time that a step can have taken, in seconds: a year.
const MAX_SECONDS: f64 = 366.0 * 86_400.0;

/// A drill that has a report, and when that was written by the store's clock.
pub type ListedDrill = (DrillId, DateTime<Utc>);

/// What drills proved, as far as their reports are believed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct KeptDrills {
    /// The report of the newest drill.
    pub newest: Option<DrillReport>,
    /// All that were read, in a few words each: reports may be long.
    pub history: DrillHistory,
}

impl KeptReport for DrillReport {
    type Name = DrillId;

    fn origin(&self) -> Origin<'_, DrillId> {
        Origin { name: self.drill, cluster: &self.cluster, repository_id: &self.repository_id }
    }
}

/// The end of a drill.
#[derive(Debug)]
pub struct Concluded {
    /// The report, as it was to be kept.
    pub report: DrillReport,
    /// What went wrong after the drill: its verdict stands all the same.
    pub warnings: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
}

/// Ends a drill: tells the webhook what is to be told, signs the report, and keeps it where
/// everybody finds it.
pub async fn conclude(
    settings: &Settings,
    repository: &Repository,
    mut report: DrillReport,
    random: &(dyn Fn() -> u32 + Send + Sync),
) -> Concluded {
    let mut warnings = Vec::new();
    let told = told(settings, repository, &report).await.unwrap_or_else(|error| {
        warnings.push(
            NoticeKind::DrillHistoryUnreadable
                .with(format!("cannot read earlier drill reports: {error}")),
        );
        None
    });
    report.notified = notify::tell(settings, &report, told, random).await.unwrap_or_else(|error| {
        warnings.push(
            NoticeKind::DrillWebhookFailed.with(format!("cannot notify the webhook: {error}")),
        );
        told
    });
    let kept = async {
        let key = settings.drill_signing_key()?;
        Ok::<_, Error>(reports::write(repository, report.clone(), key.as_ref()).await?)
    };
    if let Err(error) = kept.await {
        warnings.push(
            NoticeKind::DrillReportNotStored
                .with(format!("cannot save the drill report to the repository: {error}")),
        );
    }
    Concluded { report, warnings: Vec::new(), notices: Vec::new() }.with_notices(warnings)
}

/// What the webhook was told last, as the newest report says that is to be believed.
async fn told(
    settings: &Settings,
    repository: &Repository,
    report: &DrillReport,
) -> Result<Option<DrillVerdict>, Error> {
    let before = of_cluster(settings, repository, &report.cluster, FEW, report.ended_at).await?;
    Ok(before.newest.and_then(|before| before.notified))
}

/// Reads the newest `most` reports of a cluster's drills, as the configuration trusts them.
///
/// # Errors
/// What the store says, and that of a public key that cannot be read.
pub async fn of_cluster(
    settings: &Settings,
    repository: &Repository,
    cluster: &ClusterName,
    most: usize,
    now: DateTime<Utc>,
) -> Result<KeptDrills, Error> {
    let keys = settings.drill_public_keys()?;
    let listed = repository.reports(cluster).await?;
    Ok(read(repository, cluster, &listed, &keys, most, now).await?)
}

/// Reads the newest `most` of the drills that are listed, the newest first. `others` may vouch for
/// a report besides the repository's own public key. What is not to be believed is named, and gives
/// way to the one before it.
///
/// # Errors
/// What the store says.
pub async fn read(
    repository: &Repository,
    cluster: &ClusterName,
    listed: &[ListedDrill],
    others: &[PublicKey],
    most: usize,
    now: DateTime<Utc>,
) -> Result<KeptDrills, RepositoryError> {
    // Unread: however many there are, they must not take the place of the newest true one.
    let ahead = |(drill, _): &&ListedDrill| drill.time() > later(now, newest::SKEW);
    let (dated_ahead, mut rest): (Vec<&ListedDrill>, Vec<_>) = listed.iter().partition(ahead);
    let distrust =
        |drill: DrillId, reason: &str| DoubtfulReport { drill, reason: reason.to_owned() };
    let history = DrillHistory {
        cluster: cluster.clone(),
        drills: Vec::new(),
        doubtful: dated_ahead.iter().take(MAX_AHEAD).map(|one| distrust(one.0, AHEAD)).collect(),
        earlier: rest.len().saturating_sub(most) as u64,
    };
    let mut found = KeptDrills { newest: None, history };
    rest.truncate(most);
    let one = |(drill, stored_at): &ListedDrill| {
        read_one(repository, cluster, (*drill, *stored_at), others, now)
    };
    let reads: Vec<_> = rest.into_iter().map(one).collect();
    let mut reads = stream::iter(reads).buffered(AT_ONCE);
    while let Some((drill, read)) = reads.next().await {
        match read {
            Ok(None) => {}
            Ok(Some(report)) => {
                found.history.drills.push(report.summarised());
                found.newest.get_or_insert(report);
            }
            Err(Distrust::Store(error)) => return Err(error),
            Err(other) => found.history.doubtful.push(distrust(drill, &other.to_string())),
        }
    }
    Ok(found)
}

async fn read_one(
    repository: &Repository,
    cluster: &ClusterName,
    (drill, stored_at): ListedDrill,
    others: &[PublicKey],
    now: DateTime<Utc>,
) -> (DrillId, Result<Option<DrillReport>, Distrust>) {
    let read = reports::read::<DrillReport>(repository, cluster, drill, others).await;
    let read = read.and_then(|report| {
        let wrong = report.as_ref().and_then(|report| implausible(report, stored_at, now));
        wrong.map_or(Ok(report), |reason| Err(Distrust::Damaged(reason.to_owned())))
    });
    (drill, read)
}

const AHEAD: &str =
    "the report is dated in the future: either a clock was wrong, or the report is forged";

/// Why what a report says cannot be: such a one would count as the newest proof for as long as its
/// date is ahead, or spoil each chart that it is in.
fn implausible(
    report: &DrillReport,
    stored_at: DateTime<Utc>,
    now: DateTime<Utc>,
) -> Option<&'static str> {
    let latest = later(now, newest::SKEW).min(later(stored_at, newest::STORE_SKEW));
    if report.started_at.max(report.ended_at).max(report.drill.time()) > latest {
        return Some(AHEAD);
    }
    if report.ended_at < report.started_at {
        return Some("the report's end time is before its start time");
    }
    let texts = [&report.summary, &report.tool_version].into_iter().chain(&report.by);
    if texts.map(String::len).sum::<usize>() > MAX_TEXT {
        return Some("the report's summary is too long");
    }
    let steps = report.scenarios.iter().flat_map(|run| &run.steps).map(|step| step.seconds);
    let rto = report.scenarios.iter().filter_map(|run| run.rto_seconds);
    let possible = |seconds: f64| (0.0..=MAX_SECONDS).contains(&seconds);
    (!steps.chain(rto).all(possible)).then_some("the report contains an implausible duration")
}

fn later(time: DateTime<Utc>, by: chrono::Duration) -> DateTime<Utc> {
    time.checked_add_signed(by).unwrap_or(time)
}

etcdr_schemas::has_notices!(Concluded { warnings: Warning });
