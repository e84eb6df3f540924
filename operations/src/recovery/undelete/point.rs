//! Chooses the recovery point when the user names only the objects.
//!
//! The candidates are, in order: the revision before the most recent deletion in the change
//! archive, the end of the archive, and the snapshots from the newest on. Each is read to check
//! that it has the objects from before their deletion began.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_restore_engine::kubernetes::{ObjectName, Selector};
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};
use etcdr_schemas::{ClusterId, Diagnose as _, ExitCode, Notice, NoticeKind, Revision};
use tokio::task::spawn_blocking;

use super::keys::containers_of;
use crate::archive::{Finder, MomentName, lifecycle_history, start_of_last_deletion};
use crate::snapshots::get::{self, EncryptionConfig, Error, KeySource, MOST_HELD, Search, Values};

/// Most deletions are recent, so the archive is searched in growing periods.
const SEARCH_PERIODS: [TimeDelta; 4] =
    [TimeDelta::hours(1), TimeDelta::days(1), TimeDelta::days(7), TimeDelta::MAX];
const MAX_SNAPSHOTS: usize = 100;
const TIME_FORMAT: &str = "%Y-%m-%d %H:%M:%S UTC";

/// A recovery point that was chosen automatically.
#[derive(Debug, Clone)]
pub struct ChosenPoint {
    /// A name that keeps referring to it: `@rREVISION` or a snapshot ID.
    pub name: String,
    /// The reason for the choice.
    pub notice: Notice,
}

impl ChosenPoint {
    fn new(name: String, reason: &str) -> Self {
        Self { notice: NoticeKind::UndeleteResolved.with(format!("using {name}, {reason}")), name }
    }
}

/// Returns the latest recovery point before the selected objects were deleted, or `None` if no
/// candidate has them. With `snapshot_only`, the change archive is ignored.
///
/// # Errors
/// Fails if the repository cannot be read or decrypted. Corrupt candidates are skipped.
pub async fn choose_point(
    finder: &Finder<'_>,
    selector: &Selector,
    snapshot_only: bool,
    encryption: &EncryptionConfig,
) -> Result<Option<ChosenPoint>, Error> {
    let chooser = Chooser { finder, selector, encryption };
    if !snapshot_only && let Some(point) = chooser.in_archive().await? {
        return Ok(Some(point));
    }
    chooser.in_snapshots().await
}

struct Chooser<'a> {
    finder: &'a Finder<'a>,
    selector: &'a Selector,
    encryption: &'a EncryptionConfig,
}

/// How many of the requested names a recovery point has, not counting terminating objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Coverage {
    #[default]
    None,
    Some,
    All,
}

impl Chooser<'_> {
    async fn in_archive(&self) -> Result<Option<ChosenPoint>, Error> {
        let Self { finder, .. } = self;
        let Some(end) = usable(finder.find(MomentName::Now, None).await)? else { return Ok(None) };

        // Only a CRD knows the short names of its kind.
        let mut selector = self.selector.clone();
        if selector.needs_definitions() {
            let source = KeySource::moment(finder, &end).await?;
            selector = get::read(source, selector, Values::Single).await?.selector;
        }

        let names = selector.split();
        for period in SEARCH_PERIODS {
            let since =
                finder.now.checked_sub_signed(period).unwrap_or(DateTime::<Utc>::UNIX_EPOCH);
            let history = lifecycle_history(finder, &selector, since).await?;
            let starts = start_of_last_deletion(&history, &names);

            let is_whole_archive = history.since > since || period == TimeDelta::MAX;
            if let Some(start) = starts.iter().min_by_key(|start| start.revision)
                && (is_whole_archive || starts.len() == names.len())
                && let Some(point) = self.before(start, &history).await?
            {
                return Ok(Some(point));
            }
            if is_whole_archive {
                break;
            }
        }

        // The deletion may be too recent to be archived.
        let coverage = self.coverage_at(end.revision, end.history.cluster_id).await?;
        let reason = "the end of the change archive, because the archive records no deletion of \
                      these objects";
        let point = || ChosenPoint::new(format!("@r{}", end.revision), reason);
        Ok((coverage == Coverage::All).then(point))
    }

    async fn before(
        &self,
        start: &KeyChange,
        history: &KeyHistoryReport,
    ) -> Result<Option<ChosenPoint>, Error> {
        let revision = Revision(start.revision.0.saturating_sub(1));
        if self.coverage_at(revision, start.cluster_id).await? == Coverage::None {
            return Ok(None);
        }

        let name = match history.newest {
            Some(newest) if newest != start.cluster_id => {
                format!("@r{revision}@{}", start.cluster_id)
            }
            _ => format!("@r{revision}"),
        };
        let mut reason = format!("just before the deletion at {}", start.at.format(TIME_FORMAT));
        if let Some(until) = history.until {
            reason += &format!("; changes are archived up to {}", until.format(TIME_FORMAT));
        }
        let has_later_gap = history.missing.iter().any(|(_, last)| *last > revision);
        if has_later_gap || !history.damaged.is_empty() {
            reason += "; a later deletion may be in a missing or corrupt part of the archive";
        }
        Ok(Some(ChosenPoint::new(name, &reason)))
    }

    async fn in_snapshots(&self) -> Result<Option<ChosenPoint>, Error> {
        let Self { finder, .. } = self;
        let listing = finder.repository.list(finder.cluster).await?;

        let mut partial = None;
        for id in listing.ids.iter().take(MAX_SNAPSHOTS) {
            let coverage = async { self.coverage(KeySource::snapshot(finder, id).await?).await };
            let point = |reason| ChosenPoint::new(id.to_string(), reason);
            match usable(coverage.await)? {
                Coverage::All => {
                    return Ok(Some(point("the newest snapshot that contains these objects")));
                }
                Coverage::Some if partial.is_none() => {
                    partial =
                        Some(point("the newest snapshot that contains some of these objects"));
                }
                _ => {}
            }
        }
        Ok(partial)
    }

    async fn coverage_at(&self, revision: Revision, id: ClusterId) -> Result<Coverage, Error> {
        let coverage = async {
            match self.finder.find(MomentName::Revision(revision), Some(id)).await? {
                Some(point) => self.coverage(KeySource::moment(self.finder, &point).await?).await,
                None => Ok(Coverage::None),
            }
        };
        usable(coverage.await)
    }

    async fn coverage(&self, source: KeySource) -> Result<Coverage, Error> {
        let mut selector = self.selector.clone();
        let encryption = self.encryption.clone();

        // An earlier version of a terminating namespace does not bring back its contents.
        if let Some(name) = selector.namespace.as_ref().filter(|_| selector.is_whole_namespace()) {
            selector.objects.extend(ObjectName::parse(&format!("namespaces/{name}")));
            let found = get::read(source, selector, Values::Single).await?;
            let mut versions = found.keys.iter();
            let is_active =
                versions.any(|(key, it)| !encryption.metadata(key, &it.value).is_being_deleted());
            return Ok(if is_active { Coverage::All } else { Coverage::None });
        }

        spawn_blocking(move || {
            let search = Search {
                values: Values::Single,
                most: MOST_HELD,
                omits_value: &|_| true,
                passes_over: &|row| encryption.metadata(row.key, row.value).is_being_deleted(),
            };
            let found = search.run(&source.rows()?, selector)?;

            let is_terminating = |key: &[u8]| {
                found
                    .keys
                    .get(key)
                    .or(found.containers.get(key))
                    .is_some_and(|it| it.is_passed_over)
            };
            let is_intact = |key: &[u8]| {
                !is_terminating(key) && !containers_of(key).iter().any(|it| is_terminating(it))
            };
            let names = found.selector.split();
            let has = |name: &&Selector| found.keys.keys().any(|it| name.fits(it) && is_intact(it));
            Ok(match names.iter().filter(has).count() {
                0 => Coverage::None,
                count if count == names.len() => Coverage::All,
                _ => Coverage::Some,
            })
        })
        .await?
    }
}

/// Treats a candidate that is corrupt or not in the repository as empty.
fn usable<T: Default>(result: Result<T, Error>) -> Result<T, Error> {
    match result {
        Err(Error::NotCovered { .. }) => Ok(T::default()),
        Err(error) if error.exit_code() == ExitCode::Damaged => Ok(T::default()),
        result => result,
    }
}
