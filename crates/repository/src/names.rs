//! Parses snapshot names such as `latest~2`, and resolves them to snapshot IDs.

use std::fmt;
use std::str::FromStr;

use chrono::{DateTime, NaiveDateTime, Utc};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{
    ClusterId, ClusterName, Notice, NoticeKind, Revision, SnapshotId, Subcommand, message,
};

use crate::catalog::{Listing, RecentSnapshot, RecentSnapshots};
use crate::error::{Error, Result};
use crate::newest::{self, Candidate};
use crate::repository::Repository;

/// The maximum number of snapshot IDs listed in an error.
const MAX_IDS_IN_ERROR: usize = 5;

/// The maximum length of a file name, which is the limit for an S3 key.
const MAX_FILE_NAME_BYTES: usize = 1024;

/// A user's reference to a snapshot or recovery point, such as `latest`, `@r42` or a partial ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotName {
    selector: SnapshotSelector,
    /// The etcd cluster to select, for when several clusters share a cluster name.
    cluster_id: Option<ClusterId>,
}

/// The part of a [`SnapshotName`] that selects a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
enum SnapshotSelector {
    /// `latest~N`: the Nth snapshot before the newest. `latest` is the same as `latest~0`.
    Latest(usize),
    /// `@<time>`: the newest snapshot that started at or before this time.
    AtTime(DateTime<Utc>),
    /// `@r<revision>`: the newest snapshot at or below this revision.
    AtRevision(Revision),
    /// `@r<revision>@<timeline>`: this revision of one timeline of the change archive.
    InTimeline(Revision, TimelineId),
    /// `now`: the most recent recovery point in the change archive, rather than a snapshot.
    Now,
    /// A full or partial snapshot ID, or the name of a file in a `files+` repository.
    IdOrFileName(String),
}

impl SnapshotName {
    /// Returns `latest`, the name of the newest snapshot.
    #[must_use]
    pub const fn latest() -> Self {
        Self { selector: SnapshotSelector::Latest(0), cluster_id: None }
    }

    /// Returns `latest@ID`, the name of the newest snapshot of one etcd cluster.
    #[must_use]
    pub const fn latest_of(cluster_id: ClusterId) -> Self {
        Self { selector: SnapshotSelector::Latest(0), cluster_id: Some(cluster_id) }
    }

    /// Returns `now`, the newest archived revision.
    #[must_use]
    pub const fn now() -> Self {
        Self { selector: SnapshotSelector::Now, cluster_id: None }
    }

    /// Returns `now@ID`, the newest archived revision of one etcd cluster.
    #[must_use]
    pub const fn now_of(cluster_id: ClusterId) -> Self {
        Self { selector: SnapshotSelector::Now, cluster_id: Some(cluster_id) }
    }

    /// Returns `@TIME`, the name of the newest snapshot that started at or before `time`.
    #[must_use]
    pub const fn at(time: DateTime<Utc>) -> Self {
        Self { selector: SnapshotSelector::AtTime(time), cluster_id: None }
    }

    /// Returns `@rREVISION@TIMELINE`. A rollback reuses revisions, but never within a timeline, so
    /// this name means the same data on every host and at any later time.
    #[must_use]
    pub const fn in_timeline(revision: Revision, timeline: TimelineId) -> Self {
        let selector = SnapshotSelector::InTimeline(revision, timeline);
        Self { selector, cluster_id: Some(timeline.cluster_id) }
    }

    /// Returns the name of `revision` within the timeline or etcd cluster that this name selects.
    #[must_use]
    pub const fn with_revision(&self, revision: Revision) -> Self {
        match self.timeline() {
            Some(timeline) => Self::in_timeline(revision, timeline),
            None => Self {
                selector: SnapshotSelector::AtRevision(revision),
                cluster_id: self.cluster_id,
            },
        }
    }

    /// Returns the timeline of an `@rREVISION@TIMELINE` name, or `None` for other names.
    #[must_use]
    pub const fn timeline(&self) -> Option<TimelineId> {
        if let SnapshotSelector::InTimeline(_, id) = &self.selector { Some(*id) } else { None }
    }

    /// Returns the time of an `@TIME` name, or `None` for other names.
    #[must_use]
    pub const fn time(&self) -> Option<DateTime<Utc>> {
        if let SnapshotSelector::AtTime(time) = &self.selector { Some(*time) } else { None }
    }

    /// Returns the revision of an `@rREVISION` name, or `None` for other names.
    #[must_use]
    pub const fn revision(&self) -> Option<Revision> {
        if let SnapshotSelector::AtRevision(revision) | SnapshotSelector::InTimeline(revision, _) =
            &self.selector
        {
            Some(*revision)
        } else {
            None
        }
    }

    /// Returns `true` if the name is `now`, the most recent recovery point.
    #[must_use]
    pub const fn is_now(&self) -> bool {
        matches!(self.selector, SnapshotSelector::Now)
    }

    /// Returns `true` if the name is `latest`, the newest snapshot.
    #[must_use]
    pub const fn is_latest(&self) -> bool {
        matches!(self.selector, SnapshotSelector::Latest(0))
    }

    /// Returns `true` if the name's meaning depends on which snapshots exist, unlike an ID.
    #[must_use]
    pub const fn is_relative(&self) -> bool {
        self.part().is_none()
    }

    /// Returns the etcd cluster ID from the name's `@ID` or `@TIMELINE` suffix, if it has one.
    #[must_use]
    pub const fn cluster_id(&self) -> Option<ClusterId> {
        self.cluster_id
    }

    /// Returns the N of `latest~N`, or 0 for other names.
    #[must_use]
    pub const fn before_latest(&self) -> usize {
        if let SnapshotSelector::Latest(offset) = self.selector { offset } else { 0 }
    }

    /// Returns `true` if the name can only refer to a file in a `files+` repository.
    #[must_use]
    pub fn is_file_name(&self) -> bool {
        self.part().is_some_and(|part| !is_partial_snapshot_id(part))
    }

    /// Returns the text of a full or partial snapshot ID or a file name, or `None` for other names.
    #[must_use]
    pub const fn part(&self) -> Option<&String> {
        match &self.selector {
            SnapshotSelector::IdOrFileName(part) => Some(part),
            SnapshotSelector::Latest(_)
            | SnapshotSelector::AtTime(_)
            | SnapshotSelector::AtRevision(_)
            | SnapshotSelector::InTimeline(..)
            | SnapshotSelector::Now => None,
        }
    }
}

impl From<SnapshotId> for SnapshotName {
    fn from(id: SnapshotId) -> Self {
        Self { selector: SnapshotSelector::IdOrFileName(id.to_string()), cluster_id: None }
    }
}

impl FromStr for SnapshotName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let expected =
            "expected a time after @, such as 2026-11-22T07:00:00Z or \"2026-11-22 07:00\" (UTC)";
        Self::parse_with(text, |time| parse_datetime(time).ok_or_else(|| expected.to_owned()))
    }
}

impl SnapshotName {
    /// Parses a snapshot name. `parse_time` parses the time in `@TIME`, so that the caller can
    /// apply its own clock and time zone.
    ///
    /// # Errors
    /// Returns [`Error::BadName`] if the name is invalid, including when `parse_time` fails.
    pub fn parse_with(
        text: &str,
        parse_time: impl FnOnce(&str) -> std::result::Result<DateTime<Utc>, String>,
    ) -> Result<Self> {
        let invalid = |reason: &str| Error::BadName {
            text: text.chars().take(120).collect(),
            reason: reason.to_owned(),
        };
        let parse_cluster_id = |id: &str| {
            id.parse().map_err(|_| invalid("the cluster ID must be a hexadecimal number"))
        };
        let parse_offset =
            |n: &str| n.parse().map_err(|_| invalid("expected a number after latest~"));

        if let Some(id) = text.strip_prefix("now").filter(|id| id.is_empty() || id.starts_with('@'))
        {
            let id = id.strip_prefix('@').map(parse_cluster_id).transpose()?;
            return Ok(Self { selector: SnapshotSelector::Now, cluster_id: id });
        }

        if let Some(rest) = text.strip_prefix("latest") {
            // `latest~2@ID` and `latest@ID~2` mean the same.
            let (offset, id) = match (rest.strip_prefix('~'), rest.strip_prefix('@')) {
                (Some(rest), _) => match rest.split_once('@') {
                    Some((offset, id)) => (Some(offset), Some(id)),
                    None => (Some(rest), None),
                },
                (None, Some(rest)) => match rest.split_once('~') {
                    Some((id, offset)) => (Some(offset), Some(id)),
                    None => (None, Some(rest)),
                },
                (None, None) if rest.is_empty() => (None, None),
                (None, None) => return Err(invalid(INVALID_NAME_REASON)),
            };
            let selector =
                SnapshotSelector::Latest(offset.map(parse_offset).transpose()?.unwrap_or(0));
            return Ok(Self { selector, cluster_id: id.map(parse_cluster_id).transpose()? });
        }

        let parse_revision =
            |n: &str| n.parse().map_err(|_| invalid("expected a revision number after @r"));
        if let Some((revision, id)) = text.strip_prefix("@r").and_then(|rest| rest.split_once('@'))
            && id.contains('-')
        {
            let timeline = id.parse::<TimelineId>().map_err(|error| invalid(&error.to_string()))?;
            return Ok(Self::in_timeline(parse_revision(revision)?, timeline));
        }

        if let Some(rest) = text.strip_prefix('@') {
            let (point, id) = match rest.split_once('@') {
                Some((point, id)) => (point, Some(parse_cluster_id(id)?)),
                None => (rest, None),
            };
            let selector = match point.strip_prefix('r') {
                Some(revision) => SnapshotSelector::AtRevision(parse_revision(revision)?),
                None => {
                    SnapshotSelector::AtTime(parse_time(point).map_err(|reason| invalid(&reason))?)
                }
            };
            return Ok(Self { selector, cluster_id: id });
        }

        if !is_partial_snapshot_id(text) {
            return Err(invalid(INVALID_NAME_REASON));
        }
        Ok(Self { selector: SnapshotSelector::IdOrFileName(text.to_owned()), cluster_id: None })
    }

    /// Parses a name like [`Self::parse_with`], and also accepts the name or relative path of a
    /// file in a `files+` repository. [`Repository::resolve`] rejects such a name.
    ///
    /// # Errors
    /// Returns [`Error::BadName`] if the text is neither a snapshot name nor a valid file name.
    pub fn parse_with_file_names(
        text: &str,
        parse_time: impl FnOnce(&str) -> std::result::Result<DateTime<Utc>, String>,
    ) -> Result<Self> {
        match Self::parse_with(text, parse_time) {
            Err(_) if is_relative_file_name(text) => Ok(Self {
                selector: SnapshotSelector::IdOrFileName(text.to_owned()),
                cluster_id: None,
            }),
            parsed => parsed,
        }
    }
}

/// Returns `true` if `text` could be a full or partial snapshot ID.
fn is_partial_snapshot_id(text: &str) -> bool {
    let is_id_char = |c: char| c.is_ascii_hexdigit() || matches!(c, '-' | 'r' | 'T' | 'Z');
    !text.is_empty() && text.len() <= SnapshotId::LEN && text.chars().all(is_id_char)
}

/// Returns `true` if `text` is a valid relative file path. Mistyped names such as `latest~x` are
/// excluded, so that they keep their specific error.
fn is_relative_file_name(text: &str) -> bool {
    let mistyped = ["@", "now@", "latest@", "latest~"].iter().any(|start| text.starts_with(start));
    !mistyped
        && !text.ends_with('~')
        && text.len() <= MAX_FILE_NAME_BYTES
        && !text.contains(char::is_control)
        && text.split('/').all(|part| !matches!(part, "" | "." | ".."))
}

/// The error text for input that matches no form of snapshot name.
const INVALID_NAME_REASON: &str =
    "expected latest, latest~N, now, @TIME, @rREVISION, or a full or partial snapshot ID";

impl fmt::Display for SnapshotName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.selector {
            SnapshotSelector::Latest(0) => f.write_str("latest")?,
            SnapshotSelector::Latest(offset) => write!(f, "latest~{offset}")?,
            SnapshotSelector::AtTime(time) => {
                write!(f, "@{}", time.format("%Y-%m-%dT%H:%M:%S%.fZ"))?;
            }
            SnapshotSelector::AtRevision(revision) => write!(f, "@r{revision}")?,
            SnapshotSelector::InTimeline(revision, id) => return write!(f, "@r{revision}@{id}"),
            SnapshotSelector::Now => f.write_str("now")?,
            SnapshotSelector::IdOrFileName(text) => f.write_str(text)?,
        }
        match self.cluster_id {
            Some(id) => write!(f, "@{id}"),
            None => Ok(()),
        }
    }
}

/// Parses a date and time with `Z`, an offset such as `+02`, `+0200` or `+02:00`, or no zone, which
/// means UTC.
#[must_use]
pub fn parse_datetime(text: &str) -> Option<DateTime<Utc>> {
    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        return Some(time.to_utc());
    }
    let formats =
        ["%Y-%m-%d %H:%M", "%Y-%m-%d %H:%M:%S%.f", "%Y-%m-%dT%H:%M", "%Y-%m-%dT%H:%M:%S%.f"];
    formats.iter().find_map(|format| {
        let zoned = DateTime::parse_from_str(text, &format!("{format}%#z"));
        let zoneless = || NaiveDateTime::parse_from_str(text, format).map(|time| time.and_utc());
        zoned.map(|time| time.to_utc()).or_else(|_| zoneless()).ok()
    })
}

impl Repository {
    /// Resolves a name to a snapshot ID. A name with a timeline matches nothing here, because only
    /// the change archive shows which snapshots belong to a timeline.
    ///
    /// # Errors
    /// Returns [`Error::UnknownSnapshot`] or [`Error::AmbiguousSnapshot`], which list the closest
    /// matches, unless exactly one snapshot matches. Returns [`Error::TwoClusters`] if two etcd
    /// clusters share the cluster name and `name` selects neither. Also returns
    /// [`Error::UnknownCluster`], [`Error::TooManySnapshots`] and [`Error::Store`].
    pub async fn resolve(
        &self,
        cluster: &ClusterName,
        name: &SnapshotName,
        now: DateTime<Utc>,
    ) -> Result<SnapshotId> {
        Ok(self.resolve_in(cluster, &self.list(cluster).await?, name, now).await?.id)
    }

    /// Resolves a name like [`Repository::resolve`], using an existing listing of the cluster.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::resolve`].
    pub async fn resolve_in(
        &self,
        cluster: &ClusterName,
        listing: &Listing,
        name: &SnapshotName,
        now: DateTime<Utc>,
    ) -> Result<Resolved> {
        if name.is_file_name() {
            let text = name.to_string().chars().take(120).collect();
            return Err(Error::BadName { text, reason: INVALID_NAME_REASON.to_owned() });
        }
        if listing.ids.is_empty() {
            self.require_cluster(cluster).await?;
        }

        let unknown_snapshot = || Error::UnknownSnapshot {
            cluster: cluster.clone(),
            name: name.to_string(),
            nearest: closest_matching_ids(&listing.ids, &name.selector),
        };
        if let Some(part) = name.part() {
            let id =
                find_by_partial_id(cluster, &listing.ids, part)?.ok_or_else(unknown_snapshot)?;
            return Ok(Resolved { id, passed_over: Vec::new() });
        }

        let mut recent = RecentSnapshots::new(self, cluster, listing, now);
        recent.load_until_usable().await?;
        let cluster_id = select_cluster_id(cluster, name, &recent).await?;
        let selected = match name.selector {
            SnapshotSelector::Latest(offset) => {
                find_nth_latest_snapshot(&mut recent, offset, cluster_id).await?
            }
            // Search by time even for a revision, because revisions can repeat after a restore.
            SnapshotSelector::AtTime(_) | SnapshotSelector::AtRevision(_) => {
                find_by_time_or_revision(&recent, name, cluster_id).await?
            }
            // Without a change archive, `now` means `latest`.
            SnapshotSelector::Now => find_nth_latest_snapshot(&mut recent, 0, cluster_id).await?,
            SnapshotSelector::InTimeline(..) | SnapshotSelector::IdOrFileName(_) => None,
        };

        let Some(id) = selected else {
            // If a matching snapshot was skipped as untrusted, load it again to report that error.
            let mut matching =
                recent.order().iter().filter(|id| selector_matches_id(&name.selector, id));
            if let Some(id) = matching.find(|id| recent.is_distrusted(id)) {
                self.manifest(cluster, id).await?;
            }
            return Err(unknown_snapshot());
        };
        Ok(Resolved { id, passed_over: newer_untrusted_ids(&recent, &id) })
    }

    /// Returns the snapshots from `latest` to the `latest~N` of `name`, or as many as exist.
    ///
    /// # Errors
    /// Returns the same errors as [`Repository::resolve`].
    pub async fn latest_in(
        &self,
        cluster: &ClusterName,
        listing: &Listing,
        name: &SnapshotName,
        now: DateTime<Utc>,
    ) -> Result<Vec<Candidate>> {
        let mut recent = RecentSnapshots::new(self, cluster, listing, now);
        recent.load_until_usable().await?;
        let cluster_id = select_cluster_id(cluster, name, &recent).await?;
        load_newest_snapshots(&mut recent, name.before_latest(), cluster_id).await
    }
}

/// Returns `true` if `selector` could select the snapshot, judging by its ID alone.
fn selector_matches_id(selector: &SnapshotSelector, id: &SnapshotId) -> bool {
    match selector {
        SnapshotSelector::Latest(_) | SnapshotSelector::Now => true,
        SnapshotSelector::AtTime(time) => id.time() <= *time,
        SnapshotSelector::AtRevision(revision) => id.revision() <= *revision,
        SnapshotSelector::InTimeline(..) => false,
        SnapshotSelector::IdOrFileName(part) => id.to_string().contains(part),
    }
}

/// The result of resolving a [`SnapshotName`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resolved {
    /// The ID of the selected snapshot.
    pub id: SnapshotId,
    /// Newer snapshots that were skipped because they failed verification with the public key.
    pub passed_over: Vec<SnapshotId>,
}

impl Resolved {
    /// Returns a warning for the user if newer, untrusted snapshots were skipped.
    #[must_use]
    pub fn notice(&self) -> Option<Notice> {
        let first = self.passed_over.first()?;
        let more = match self.passed_over.len() {
            1 => String::new(),
            count => format!(" and {} more", count - 1),
        };
        Some(NoticeKind::SnapshotUntrustedSkipped.with(message![
            format!(
                "skipped snapshot {first}{more} (newer, but not signed by a trusted key). Run "
            ),
            Subcommand::Audit,
            format!(" to investigate. The newest trusted snapshot is {}", self.id)
        ]))
    }
}

/// Returns the loaded snapshots that are newer than `id` but failed verification.
fn newer_untrusted_ids(recent: &RecentSnapshots<'_>, id: &SnapshotId) -> Vec<SnapshotId> {
    let newer = recent.order().iter().take_while(|other| *other != id);
    newer.filter(|other| recent.is_distrusted(other)).copied().collect()
}

/// Returns the etcd cluster to search: the one given in `name`, or else the cluster of the newest
/// snapshot. Fails if several live clusters make that choice ambiguous.
async fn select_cluster_id(
    cluster: &ClusterName,
    name: &SnapshotName,
    recent: &RecentSnapshots<'_>,
) -> Result<Option<ClusterId>> {
    if name.cluster_id.is_some() {
        return Ok(name.cluster_id);
    }

    let clusters = recent.live_clusters().await?;
    let Some(live_clusters) = clusters.ambiguous() else { return Ok(clusters.current) };

    let candidates = recent.candidates();
    let newest_in =
        |id: &ClusterId| newest::newest(&candidates, |snapshot| snapshot.cluster_id == Some(*id));
    let clusters = live_clusters.iter().filter_map(|id| Some((*id, newest_in(id)?.id))).collect();
    Err(Error::TwoClusters { cluster: cluster.clone(), name: name.to_string(), clusters })
}

/// Returns `true` if a name that selects `cluster_id` may resolve to `snapshot`.
///
/// A snapshot with an unusable manifest is eligible, because skipping it silently would return an
/// older snapshot than the user asked for. An untrusted snapshot is not eligible, and is reported
/// instead, because an attacker can write one that is newer than all others.
fn is_eligible_for_cluster(snapshot: &RecentSnapshot, cluster_id: Option<ClusterId>) -> bool {
    match (&snapshot.loaded, snapshot.distrusted) {
        (_, true) => false,
        (None, false) => true,
        (Some(_), false) => snapshot.candidate.cluster_id == cluster_id,
    }
}

/// Returns the snapshot that is `offset` places before the newest snapshot of an etcd cluster.
async fn find_nth_latest_snapshot(
    recent: &mut RecentSnapshots<'_>,
    offset: usize,
    cluster_id: Option<ClusterId>,
) -> Result<Option<SnapshotId>> {
    Ok(load_newest_snapshots(recent, offset, cluster_id)
        .await?
        .get(offset)
        .map(|snapshot| snapshot.id))
}

/// Returns the newest snapshot of an etcd cluster, followed by up to `offset` older ones.
async fn load_newest_snapshots(
    recent: &mut RecentSnapshots<'_>,
    offset: usize,
    cluster_id: Option<ClusterId>,
) -> Result<Vec<Candidate>> {
    loop {
        let eligible = recent
            .snapshots()
            .iter()
            .filter(|snapshot| is_eligible_for_cluster(snapshot, cluster_id));
        let mut candidates: Vec<Candidate> = eligible.map(|snapshot| snapshot.candidate).collect();
        newest::sort(&mut candidates);

        let is_final = is_place_final(recent, &candidates, offset);
        if is_final || !recent.load_next_window().await? {
            candidates.truncate(offset.saturating_add(1));
            return Ok(candidates);
        }
    }
}

/// Returns `true` if no unread snapshot can displace the one at `offset` in `sorted`. The unread
/// ones have earlier dates, and those count for nothing until a healthy save has been reached.
fn is_place_final(recent: &RecentSnapshots<'_>, sorted: &[Candidate], offset: usize) -> bool {
    let Some(rest @ [snapshot, ..]) = sorted.get(offset..) else { return false };
    let is_dated_save = |other: &Candidate| {
        !other.imported && other.proof.is_healthy() && other.taken.time().is_some()
    };
    rest.iter().any(is_dated_save)
        || snapshot.taken.time().is_some() && !recent.has_unread_above(snapshot.id.revision())
}

/// Returns the newest snapshot that matches an `@TIME` or `@rREVISION` name.
///
/// Unless the name specifies an etcd cluster, non-imported snapshots of every cluster are eligible,
/// because a restore changes the cluster ID. An imported snapshot is eligible only if it belongs to
/// `cluster_id` and its time is known.
async fn find_by_time_or_revision(
    recent: &RecentSnapshots<'_>,
    name: &SnapshotName,
    cluster_id: Option<ClusterId>,
) -> Result<Option<SnapshotId>> {
    let names_cluster = name.cluster_id.is_some();
    let selects_by_time = matches!(name.selector, SnapshotSelector::AtTime(_));

    for id in recent.order().iter().filter(|id| selector_matches_id(&name.selector, id)) {
        let Some(snapshot) = recent.load_snapshot(id).await? else { continue };
        let candidate = &snapshot.candidate;

        let any_cluster_allowed = !names_cluster && !candidate.imported && !snapshot.distrusted;
        let cluster_matches = is_eligible_for_cluster(&snapshot, cluster_id) || any_cluster_allowed;
        let needs_time = selects_by_time || candidate.imported;
        let has_time = candidate.taken.time().is_some();
        if cluster_matches && (has_time || !needs_time) {
            return Ok(Some(*id));
        }
    }
    Ok(None)
}

/// Returns the snapshot whose ID contains `part`, if any. Fails if several IDs contain it.
fn find_by_partial_id(
    cluster: &ClusterName,
    ids: &[SnapshotId],
    part: &str,
) -> Result<Option<SnapshotId>> {
    let mut matching = ids.iter().copied().filter(|id| id.to_string().contains(part));
    let first: Vec<SnapshotId> = matching.by_ref().take(MAX_IDS_IN_ERROR).collect();
    let count = first.len() + matching.count();
    match first.as_slice() {
        [] => Ok(None),
        [id] => Ok(Some(*id)),
        _ => Err(Error::AmbiguousSnapshot {
            cluster: cluster.clone(),
            name: part.to_owned(),
            count,
            first,
        }),
    }
}

/// Returns up to [`MAX_IDS_IN_ERROR`] IDs that come closest to matching `selector`.
fn closest_matching_ids(ids: &[SnapshotId], selector: &SnapshotSelector) -> Vec<SnapshotId> {
    let mut ids = ids.to_vec();
    match selector {
        SnapshotSelector::Latest(_) | SnapshotSelector::Now => ids.reverse(),
        SnapshotSelector::AtTime(time) => ids.sort_by_key(|id| (id.time() - *time).abs()),
        SnapshotSelector::AtRevision(revision) | SnapshotSelector::InTimeline(revision, _) => {
            ids.sort_by_key(|id| id.revision().0.abs_diff(revision.0));
        }
        // The sort is stable, so equally close IDs stay in order, newest first.
        SnapshotSelector::IdOrFileName(part) => {
            ids.sort_by_key(|id| std::cmp::Reverse(longest_matching_prefix(id, part)));
        }
    }
    ids.truncate(MAX_IDS_IN_ERROR);
    ids
}

/// Returns the length of the longest prefix of `part` that occurs in `id`.
fn longest_matching_prefix(id: &SnapshotId, part: &str) -> usize {
    let id = id.to_string();
    let occurs_in_id = |len: &usize| part.get(..*len).is_some_and(|prefix| id.contains(prefix));
    (1..=part.len()).rev().find(occurs_in_id).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_parse_and_display_in_canonical_form() {
        let cases = [
            ("latest", "latest"),
            ("latest~0", "latest"),
            ("latest~3", "latest~3"),
            ("latest@cdf8", "latest@cdf8"),
            ("latest~2@cdf8", "latest~2@cdf8"),
            ("latest@cdf8~2", "latest~2@cdf8"),
            ("@2026-11-22 06:30", "@2026-11-22T06:30:00Z"),
            ("@2026-11-22T08:59:59+02:00@1f", "@2026-11-22T06:59:59Z@1f"),
            ("@2026-11-22T08:59:59+02", "@2026-11-22T06:59:59Z"),
            ("@2026-11-22 01:30 -05", "@2026-11-22T06:30:00Z"),
            ("@2026-11-22T12:00+0530", "@2026-11-22T06:30:00Z"),
            ("@r12345", "@r12345"),
            ("@r12345@1f", "@r12345@1f"),
            ("@r31@1c45a069f3a1d796-0002", "@r31@1c45a069f3a1d796-0002"),
            ("deadbeef", "deadbeef"),
        ];
        for (text, printed) in cases {
            let name: SnapshotName = text.parse().unwrap();
            assert_eq!(name.to_string(), printed, "{text}");
        }
    }

    #[test]
    fn file_names_are_accepted_and_mistyped_names_are_not() {
        for (text, is_file_name) in [
            ("etcd-snapshot-a-1713498563.zip", Some(true)),
            ("main/2024-04-19T03:49:23Z-000017/etcd.backup.gz", Some(true)),
            ("latest.db", Some(true)),
            ("latest", Some(false)),
            ("deadbeef", Some(false)),
            ("latest~x", None),
            ("@yesterday", None),
            ("../a.db", None),
            ("/a.db", None),
            ("a\n.db", None),
            ("", None),
        ] {
            let name = SnapshotName::parse_with_file_names(text, |_| Err(String::new()));
            assert_eq!(name.ok().map(|name| name.is_file_name()), is_file_name, "{text:?}");
        }
    }

    #[test]
    fn invalid_names_are_rejected() {
        let names = [
            "",
            "latest~",
            "latest~-1",
            "latest@",
            "latest@x",
            "latest2",
            "@",
            "@r",
            "@yesterday",
            "@r-5",
            "@r5@",
            "@r5@1f-2",
            "@r@1c45a069f3a1d796-0002",
            "now@1c45a069f3a1d796-0002",
            "../x",
            "x\0",
        ];
        for name in names {
            let parsed = name.parse::<SnapshotName>();
            assert!(matches!(parsed, Err(Error::BadName { .. })), "{name:?}");
        }
    }
}
