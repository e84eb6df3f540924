//! Chooses a recovery point when the user specifies only the objects to restore.
//!
//! The candidates are, in order: the revision before the most recent deletion in the change
//! archive, the end of the archive, and the snapshots from newest to oldest. Each candidate is read
//! to check that it contains the objects as they were before their deletion started.

use std::fmt::Display;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_node::Client;
use etcdr_restore_engine::kubernetes::{ObjectName, Selector};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{KeyChange, KeyHistoryReport};
use etcdr_schemas::{Diagnose as _, ExitCode, Notice, NoticeKind, Revision};
use tokio::task::spawn_blocking;

use super::keys::namespace_and_crd_keys;
use super::later_values::{LastChanges, RevisionsByKey, absent_keys, later_values};
use crate::Error;
use crate::archive::{
    Finder, FoundPoint, PointName, Position, SearchScope, deleted_keys_created_after,
    read_object_lifecycle_history, start_of_last_deletion,
};
use crate::lookup::key_reader::{self, KeySearch, KeySource, MAX_BUFFERED_BYTES, Values};
use crate::support::at_rest::EncryptionConfig;
use crate::support::skipped::SkippedData;

/// The periods of the change archive to search. They start short because most deletions are recent.
const ARCHIVE_SEARCH_PERIODS: [TimeDelta; 4] =
    [TimeDelta::hours(1), TimeDelta::days(1), TimeDelta::days(7), TimeDelta::MAX];
/// The maximum number of snapshots to search.
const MAX_SNAPSHOTS_SEARCHED: usize = 100;
const MAX_LISTED_KEYS: usize = 10;
const TIME_FORMAT: &str = "%Y-%m-%d %H:%M:%S UTC";

/// A recovery point that was chosen automatically.
#[derive(Debug, Clone)]
pub struct ChosenPoint {
    /// The pinned name of the recovery point: `@rREVISION@TIMELINE` or a snapshot ID.
    pub name: String,
    /// A notice that explains why this recovery point was chosen. It is a warning if an unusable
    /// backup may have a later version of the objects.
    pub notice: Notice,
}

impl ChosenPoint {
    fn new(name: String, reason: &str) -> Self {
        Self { notice: NoticeKind::UndeleteResolved.with(format!("using {name}, {reason}")), name }
    }
}

/// Returns the latest recovery point before the selected objects were deleted, or `None` if no
/// candidate contains them. If `snapshot_only` is set, the change archive is ignored.
///
/// Only the `target` cluster shows a deletion that is not archived yet.
///
/// # Errors
/// Fails if the repository cannot be read or decrypted. Corrupt candidates are skipped.
pub async fn choose_point_for(
    target: Option<&Client>,
    finder: &Finder<'_>,
    selector: &Selector,
    snapshot_only: bool,
    encryption: &EncryptionConfig,
) -> Result<Option<ChosenPoint>, Error> {
    let mut search =
        RecoveryPointSearch { target, finder, selector, encryption, skipped: Vec::new() };
    let mut point = if snapshot_only { None } else { search.search_archive().await? };
    if point.is_none() {
        point = search.search_snapshots().await?;
    }

    if let Some(point) = &mut point
        && !search.skipped.is_empty()
    {
        let skipped = search.skipped.iter().take(MAX_LISTED_KEYS).map(|it| it.notice().text);
        let text = format!("{}. {}", point.notice.text, skipped.collect::<Vec<_>>().join(". "));
        point.notice = NoticeKind::UndeleteResolved.with(text);
        if !search.skipped.iter().all(SkippedData::is_note) {
            point.notice = point.notice.clone().into_warning();
        }
    }
    Ok(point)
}

/// A search for a recovery point that contains the selected objects.
struct RecoveryPointSearch<'a> {
    target: Option<&'a Client>,
    finder: &'a Finder<'a>,
    selector: &'a Selector,
    encryption: &'a EncryptionConfig,
    /// The unusable backups that would have been preferred.
    skipped: Vec<SkippedData>,
}

/// The share of the requested names that a recovery point contains, excluding terminating objects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum RequestedNamesFound {
    #[default]
    None,
    Some,
    All,
}

impl RecoveryPointSearch<'_> {
    /// Searches the change archive for the revision before the objects were deleted. Falls back to
    /// the end of the archive if that contains all of the objects.
    async fn search_archive(&mut self) -> Result<Option<ChosenPoint>, Error> {
        let finder = self.finder;
        let search = finder.find_in_scope(PointName::Now, SearchScope::Cluster(None)).await;
        let (end, seen) = search.into_parts();
        self.skipped = seen.left_behind(end.iter().flatten().map(Position::from).next());
        let Some(end) = self.skip_if_corrupt(PointName::Now, end)? else {
            return Ok(None);
        };

        // The short names of custom kinds can only be resolved by reading their CRDs.
        let mut selector = self.selector.clone();
        if selector.needs_definitions() {
            let source = KeySource::point(finder, &end).await?;
            selector = key_reader::read(source, selector, Values::Single).await?.selector;
        }

        let names = selector.split();
        for period in ARCHIVE_SEARCH_PERIODS {
            let since =
                finder.now.checked_sub_signed(period).unwrap_or(DateTime::<Utc>::UNIX_EPOCH);
            let history = read_object_lifecycle_history(finder, &selector, since).await?;
            if let Some(damage) = history.damaged.first() {
                self.record(SkippedData::corrupt("the change archive", damage));
            }
            let deletions = start_of_last_deletion(&history, &names);

            let is_whole_archive = history.since > since || period == TimeDelta::MAX;
            if let Some(deletion) = deletions.iter().min_by_key(|deletion| deletion.revision)
                && (is_whole_archive || deletions.len() == names.len())
                && let Some(point) =
                    self.point_before_deletion(deletion, &history, &names, &end).await?
            {
                return Ok(Some(point));
            }
            if is_whole_archive {
                break;
            }
        }

        // The deletion may be too recent to be archived.
        let (coverage, _) = self.names_found_at(&end).await?;
        let reason = "the end of the change archive, because the archive records no deletion of \
                      these objects";
        let point = || ChosenPoint::new(end.pinned_name(), reason);
        Ok((coverage == RequestedNamesFound::All).then(point))
    }

    /// Returns the recovery point just before `deletion`, or `None` if it has none of the objects.
    /// Returns the `end` of the archive instead if they have been deleted again since.
    async fn point_before_deletion(
        &mut self,
        deletion: &KeyChange,
        history: &KeyHistoryReport,
        names: &[Selector],
        end: &FoundPoint,
    ) -> Result<Option<ChosenPoint>, Error> {
        let revision = Revision(deletion.revision.0.saturating_sub(1));
        let found = self.find_in_timeline_of(deletion, revision).await;
        let Some(point) = self.skip_if_corrupt(PointName::Revision(revision), found)? else {
            return Ok(None);
        };
        let (coverage, keys) = self.names_found_at(&point).await?;
        if coverage == RequestedNamesFound::None {
            return Ok(None);
        }
        if self.is_superseded_by(end, (&point, keys), history).await? {
            let reason = "the end of the change archive, because the last deletion of these \
                          objects is not archived";
            return Ok(Some(ChosenPoint::new(end.pinned_name(), reason)));
        }

        let mut reason = format!("just before the deletion at {}", deletion.at.format(TIME_FORMAT));
        if let Some(until) = history.until {
            reason += &format!("; changes are archived up to {}", until.format(TIME_FORMAT));
        }
        let has_later_gap = history.missing.iter().any(|(_, last)| *last > revision);
        if has_later_gap || !history.damaged.is_empty() {
            reason += "; a later deletion may be in a missing or corrupt part of the archive";
        }
        reason.extend(describe_omitted_keys(&deleted_keys_created_after(history, deletion, names)));
        Ok(Some(ChosenPoint::new(point.pinned_name(), &reason)))
    }

    /// Returns `true` if `end` has all keys of the chosen `point`, and later values of some that
    /// the cluster lacks. Records later values that cannot be used instead.
    async fn is_superseded_by(
        &mut self,
        end: &FoundPoint,
        (point, mut chosen): (&FoundPoint, RevisionsByKey),
        history: &KeyHistoryReport,
    ) -> Result<bool, Error> {
        let changes = LastChanges::new(&history.changes);
        // So far, only the key of the namespace itself has been read.
        if self.selector.is_whole_namespace() && chosen.keys().any(|it| changes.should_exist(it)) {
            chosen = self.restorable_keys_at(point).await?;
        }
        let surviving = changes.surviving_keys(&chosen);
        let lost = match self.target {
            Some(client) => absent_keys(client, surviving).await?,
            // If all keys have come back, only a later deletion explains why any is missing.
            None if chosen.keys().all(|key| changes.should_exist(key)) => surviving,
            None => return Ok(false),
        };
        if lost.is_empty() {
            return Ok(false);
        }

        let at_end = self.restorable_keys_at(end).await?;
        let later = later_values(&lost, &chosen, &at_end);
        let Some(first) = later.first() else { return Ok(false) };
        if self.target.is_some() && chosen.keys().all(|key| at_end.contains_key(key)) {
            return Ok(true);
        }

        let name = end.pinned_name();
        let keys = counted(later.len(), "key");
        let error = format!("it has later values of {keys}, such as {first}");
        let fix = format!("To restore those values, pass {name} before the names.");
        self.record(SkippedData::unreadable(name, error, fix));
        Ok(false)
    }

    /// Returns the newest snapshot that contains all of the objects or, failing that, some of them.
    async fn search_snapshots(&mut self) -> Result<Option<ChosenPoint>, Error> {
        let finder = self.finder;
        let listing = finder.repository.list(finder.cluster).await?;

        let mut partial_match = None;
        for id in listing.ids.iter().take(MAX_SNAPSHOTS_SEARCHED) {
            let coverage =
                async { self.names_found_in(KeySource::snapshot(finder, id).await?).await };
            let point = |reason| ChosenPoint::new(id.to_string(), reason);
            let coverage = coverage.await;
            match self.skip_if_corrupt(id, coverage)?.0 {
                RequestedNamesFound::All => {
                    return Ok(Some(point("the newest snapshot that contains these objects")));
                }
                RequestedNamesFound::Some if partial_match.is_none() => {
                    partial_match =
                        Some(point("the newest snapshot that contains some of these objects"));
                }
                _ => {}
            }
            if let Some(cache) = finder.repository.download_cache() {
                cache.clear();
            }
        }
        Ok(partial_match)
    }

    /// Finds `revision` in the timeline that contains `change`. Other timelines may reuse the
    /// number.
    async fn find_in_timeline_of(
        &self,
        change: &KeyChange,
        revision: Revision,
    ) -> Result<Option<FoundPoint>, Error> {
        let Self { finder, .. } = self;
        let name = PointName::Revision(revision);
        let pinned = finder.pin_change(Some(change.cluster_id), change.revision, change.at).await?;
        match pinned.and_then(|pinned| pinned.timeline()) {
            Some(timeline) => finder.find_in_timeline(timeline, name).await.map(Some),
            None => finder.find(name, Some(change.cluster_id)).await,
        }
    }

    async fn names_found_at(
        &mut self,
        point: &FoundPoint,
    ) -> Result<(RequestedNamesFound, RevisionsByKey), Error> {
        let coverage =
            async { self.names_found_in(KeySource::point(self.finder, point).await?).await };
        let coverage = coverage.await;
        self.skip_if_corrupt(point.pinned_name(), coverage)
    }

    async fn restorable_keys_at(&mut self, point: &FoundPoint) -> Result<RevisionsByKey, Error> {
        let found = async { self.search_keys(KeySource::point(self.finder, point).await?).await };
        let found = found.await;
        Ok(self.skip_if_corrupt(point.pinned_name(), found)?.1)
    }

    /// Converts the error for a missing or corrupt candidate into an empty result, and records a
    /// corrupt one.
    fn skip_if_corrupt<T: Default>(
        &mut self,
        name: impl Display,
        result: Result<T, Error>,
    ) -> Result<T, Error> {
        match result {
            Err(Error::NotCovered { .. }) => Ok(T::default()),
            Err(error) if error.exit_code() == ExitCode::Damaged => {
                self.record(SkippedData::corrupt(name, error));
                Ok(T::default())
            }
            result => result,
        }
    }

    fn record(&mut self, skipped: SkippedData) {
        if self.skipped.iter().all(|it| it.entry.name != skipped.entry.name) {
            self.skipped.push(skipped);
        }
    }

    /// Reads `source` to determine how many of the requested names it contains. Also returns the
    /// matching keys that can be restored, or only the namespace if all of it is requested.
    async fn names_found_in(
        &self,
        source: KeySource,
    ) -> Result<(RequestedNamesFound, RevisionsByKey), Error> {
        let mut selector = self.selector.clone();
        let encryption = self.encryption;

        // A terminating namespace is not usable, because an earlier version of the namespace object
        // does not restore its contents.
        if let Some(name) = selector.namespace.as_ref().filter(|_| selector.is_whole_namespace()) {
            selector.objects.extend(ObjectName::parse(&format!("namespaces/{name}")));
            let matches = key_reader::read(source, selector, Values::Single).await?;
            let keys: RevisionsByKey = matches
                .keys
                .into_iter()
                .filter(|(key, it)| !encryption.metadata(key, &it.value).is_being_deleted())
                .map(|(key, version)| (key, version.at))
                .collect();
            let coverage =
                if keys.is_empty() { RequestedNamesFound::None } else { RequestedNamesFound::All };
            return Ok((coverage, keys));
        }
        self.search_keys(source).await
    }

    /// Like [`Self::names_found_in`], but always reads all matching keys.
    async fn search_keys(
        &self,
        source: KeySource,
    ) -> Result<(RequestedNamesFound, RevisionsByKey), Error> {
        let selector = self.selector.clone();
        let encryption = self.encryption.clone();
        spawn_blocking(move || {
            let search = KeySearch {
                values: Values::Single,
                max_buffered_bytes: MAX_BUFFERED_BYTES,
                omits_value: &|_| true,
                skips_version: &|row| encryption.metadata(row.key, row.value).is_being_deleted(),
            };
            let matches = search.run(&source.open_mvcc_records()?, selector)?;

            let is_terminating = |key: &[u8]| {
                let version = matches.keys.get(key).or(matches.namespaces_and_crds.get(key));
                version.is_some_and(|version| version.is_skipped)
            };
            let is_restorable = |key: &[u8]| {
                !is_terminating(key)
                    && !namespace_and_crd_keys(key)
                        .iter()
                        .any(|container| is_terminating(container))
            };
            let restorable = matches.keys.iter().filter(|(key, _)| is_restorable(key));
            let keys: RevisionsByKey = restorable.map(|(key, it)| (key.clone(), it.at)).collect();
            let is_covered = |name: &&Selector| keys.keys().any(|key| name.matches(key));

            let names = matches.selector.split();
            let coverage = match names.iter().filter(is_covered).count() {
                0 => RequestedNamesFound::None,
                count if count == names.len() => RequestedNamesFound::All,
                _ => RequestedNamesFound::Some,
            };
            Ok((coverage, keys))
        })
        .await?
    }
}

/// Names the deleted objects that are too new for the chosen recovery point, if there are any.
fn describe_omitted_keys(keys: &[&str]) -> Option<String> {
    let more = (keys.len() > MAX_LISTED_KEYS).then_some("and more");
    let listed: Vec<_> = keys.iter().copied().take(MAX_LISTED_KEYS).chain(more).collect();
    (!keys.is_empty()).then(|| {
        format!(
            ". This point lacks {} that came later, and can only be restored by name: {}",
            counted(keys.len(), "deleted object"),
            listed.join(", ")
        )
    })
}
