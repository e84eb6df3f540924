//! Resolves a snapshot name within one repository, and collects warnings about the result.

use chrono::{DateTime, Utc};
use etcdr_repository::{Listing, Repository, SnapshotName};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{ClusterId, Diagnose, ExitCode, Notice, NoticeKind, SnapshotId};
use etcdr_setup::support::alternative::{Alternative, PinnedPoint};
use etcdr_setup::trust::memory::Missing;

use super::checked::Lookup;
use super::depth::{BuildOptions, Depth, Locate, Prepared};
use super::signatures::{Unverified, UsedObjects, find_unverified};
use crate::Error;
use crate::archive::{
    BuiltPoint, Finder, FoundPoint, PointName, Position, SearchScope, Seen, decryptable_copy,
};
use crate::lookup::anomalies::{self, SnapshotAnomaly};

/// A snapshot name to resolve, with the options for searching the change archive.
#[derive(Debug, Clone, Copy)]
pub struct Query<'a> {
    pub(super) name: &'a SnapshotName,
    /// The point in time to look for in the change archive.
    pub(super) point_in_time: Option<PointName>,
    /// The etcd cluster whose change archive is searched, or `None` to search all of them.
    pub(super) cluster_id: Option<ClusterId>,
}

/// The data that a name refers to in a repository.
#[derive(Debug)]
pub enum Stored<P> {
    /// A full snapshot.
    Snapshot(StoredSnapshot),
    /// A revision of the change archive.
    PointInTime(P),
}

/// A snapshot that a name was resolved to. Its manifest may be corrupt.
#[derive(Debug)]
pub struct StoredSnapshot {
    /// The ID of the snapshot.
    pub id: SnapshotId,
    /// The repository listing in which the snapshot was found.
    pub listing: Listing,
    /// The manifest that the lookup has checked, if it could be read.
    pub manifest: Option<Box<Manifest>>,
}

impl StoredSnapshot {
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        self.manifest.as_ref()?.cluster_id
    }

    fn objects(&self) -> UsedObjects<'_> {
        UsedObjects { position: self.id.into(), manifest: self.manifest.as_deref(), segments: &[] }
    }

    /// Switches to the [`decryptable_copy`]. The code that reads the snapshot reports any error.
    async fn prefer_decryptable_copy(&mut self, finder: &Finder<'_>) {
        let mut loader = finder.start_search().with_listing(&self.listing);
        if let Ok(id) = loader.load_until_decided(|cache| decryptable_copy(cache, self.id)).await
            && let Ok(Ok(loaded)) = loader.cache.manifest(&id)
        {
            (self.id, self.manifest) = (id, Some(Box::new(loaded.manifest.clone())));
        }
    }
}

impl<'a> Query<'a> {
    /// Creates a query. With `snapshot_only`, the change archive is ignored.
    #[must_use]
    pub fn new(name: &'a SnapshotName, snapshot_only: bool) -> Self {
        let point_in_time = PointName::from_snapshot_name(name).filter(|_| !snapshot_only);
        Self { name, point_in_time, cluster_id: name.cluster_id() }
    }

    /// Restricts the search to the change archive of the given etcd cluster.
    #[must_use]
    pub const fn in_archive_of(self, cluster_id: ClusterId) -> Self {
        Self { cluster_id: Some(cluster_id), ..self }
    }

    /// Returns `true` if the name is looked up in the change archive before the snapshots.
    #[must_use]
    pub const fn is_point_in_time(&self) -> bool {
        self.point_in_time.is_some()
    }

    /// Returns the timelines in which a point in time is searched.
    pub(super) fn scope(&self) -> SearchScope {
        let all = SearchScope::Cluster(self.cluster_id);
        self.name.timeline().map_or(all, SearchScope::Timeline)
    }

    /// Resolves the name, and appends the warnings and notes to `notices`.
    ///
    /// # Errors
    /// Fails if nothing matches, the name is ambiguous, or the repository cannot be read.
    pub async fn find(
        &self,
        finder: &Finder<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<Stored<FoundPoint>, Error> {
        self.look_up(finder, Locate).await.report_in(notices)
    }

    /// Resolves the name like [`Self::find`], and also builds the database of a point in time.
    /// Corrupt snapshots and segments are skipped if others lead to the same revision.
    ///
    /// # Errors
    /// Fails like [`Self::find`], and if the database cannot be built.
    pub async fn build(
        &self,
        finder: &Finder<'_>,
        options: BuildOptions<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<Stored<BuiltPoint>, Error> {
        self.look_up(finder, options).await.report_in(notices)
    }

    /// Resolves the name, and checks the result against everything that was seen on the way, and
    /// against the keys that were found.
    pub(super) async fn look_up<P, D: Depth<P>>(
        &self,
        finder: &Finder<'_>,
        depth: D,
    ) -> Lookup<Stored<P>> {
        let verifying = Box::pin(finder.repository.verifying(finder.cluster));
        let (lookup, verifying) = tokio::join!(Box::pin(self.search(finder, depth)), verifying);
        let Some(verifying) = verifying else { return lookup };

        let used = match lookup.value() {
            Some(Stored::Snapshot(snapshot)) => snapshot.objects(),
            Some(Stored::PointInTime(point)) => UsedObjects::from(D::found(point)),
            None => return lookup,
        };
        let unverified = Box::pin(find_unverified(&verifying, finder.cluster, used)).await;
        lookup.with_unverified(unverified)
    }

    /// Returns the reason why a found key does not verify the data of this name, if it does not.
    pub async fn find_unverified(&self, finder: &Finder<'_>) -> Option<Unverified> {
        self.look_up(finder, Locate).await.unverified().cloned()
    }

    /// Returns what the name means among the data that the found keys verify.
    pub async fn find_signed(&self, finder: &Finder<'_>) -> Option<PinnedPoint> {
        let verifying = finder.repository.verifying(finder.cluster).await?;
        self.find_point_in(&verifying.repository, finder).await
    }

    /// Returns what the name means if the configured public key is ignored.
    pub(super) async fn find_without_key(&self, finder: &Finder<'_>) -> Option<PinnedPoint> {
        self.find_point_in(&finder.repository.clone().without_public_key(), finder).await
    }

    /// Resolves the name in `repository`, which differs from the finder's in the keys it trusts.
    async fn find_point_in(
        &self,
        repository: &Repository,
        finder: &Finder<'_>,
    ) -> Option<PinnedPoint> {
        let finder = Finder::new(repository, finder.cluster, finder.identities, finder.now);
        Box::pin(self.search(&finder, Locate)).await.restorable().cloned()
    }

    async fn search<P, D: Depth<P>>(&self, finder: &Finder<'_>, depth: D) -> Lookup<Stored<P>> {
        let (point, mut seen) = self.search_archive(finder, &depth).await;
        let mut notices = Vec::new();
        let result = match point {
            Ok(Some(Prepared { point, verification, notices: own })) => {
                seen.alternatives.extend(D::found(&point).alarms.iter().map(Alternative::from));
                let described = self.describe_point(finder, D::found(&point), verification).await;
                described.map(|description| {
                    notices = [description, own].concat();
                    Stored::PointInTime(point)
                })
            }
            Ok(None) => {
                let snapshot = self.resolve_snapshot(finder, &mut seen, &mut notices);
                Box::pin(snapshot).await.map(Stored::Snapshot)
            }
            Err(error) => {
                notices.extend(self.discarded_revision_note(finder, &error).await);
                Err(error)
            }
        };

        let position = result.as_ref().ok().map(|stored| match stored {
            Stored::Snapshot(snapshot) => Position::from(snapshot.id),
            Stored::PointInTime(point) => Position::from(D::found(point)),
        });
        Lookup::check(result, position, seen, notices)
    }

    /// Returns the point in time for the name, or `None` if the name means a snapshot.
    pub(super) async fn search_archive<P>(
        &self,
        finder: &Finder<'_>,
        depth: &impl Depth<P>,
    ) -> (Result<Option<Prepared<P>>, Error>, Seen) {
        if let Some(point) = self.point_in_time {
            return depth.search(finder, point, self.scope()).await.into_parts();
        }
        let seen = self.wanted().map(|wanted| Seen::new(wanted, self.name.cluster_id()));
        (Ok(None), seen.unwrap_or_default())
    }

    /// Returns the point up to which the newest data is wanted, unless the name counts or
    /// identifies snapshots.
    pub(super) fn wanted(&self) -> Option<PointName> {
        let latest = self.name.is_latest().then_some(PointName::Now);
        PointName::from_snapshot_name(self.name).or(latest)
    }

    /// Returns the notes about a point in time whose records were read, and the warnings about its
    /// base snapshot.
    async fn describe_point(
        &self,
        finder: &Finder<'_>,
        point: &FoundPoint,
        verification: Option<Notice>,
    ) -> Result<Vec<Notice>, Error> {
        let mut notices = Vec::new();
        if let Some(verification) = verification {
            notices = describe_point_in_time(self.name, point);
            notices.push(verification);
        }
        // The code that reads a corrupt base snapshot reports it.
        match base_snapshot_warnings(finder, point).await {
            Err(error) if error.exit_code() == ExitCode::Damaged => {}
            warnings => notices.extend(warnings?),
        }
        Ok(notices)
    }

    /// Returns the pinned name of a revision that was refused because it precedes a break. The
    /// error can only suggest its time or its cluster ID, which several revisions may share.
    async fn discarded_revision_note(&self, finder: &Finder<'_>, error: &Error) -> Option<Notice> {
        let text = match *error {
            Error::SetBack { wanted: PointName::Revision(revision), at } => {
                let name = Box::pin(finder.pin_change(self.cluster_id, revision, at)).await;
                format!("revision {revision} from before the rollback is `{}`", name.ok()??)
            }
            Error::OtherCluster { wanted, cluster_id } => {
                let point = Box::pin(finder.find(wanted, Some(cluster_id))).await.ok()??;
                format!("{wanted} of the earlier cluster is `{}`", point.pinned_name())
            }
            _ => return None,
        };
        Some(NoticeKind::LineageBreak.with(text))
    }

    /// Finds the snapshot `id`, and appends the warnings about it to `notices`.
    pub async fn find_snapshot(
        id: SnapshotId,
        finder: &Finder<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<StoredSnapshot, Error> {
        let name = id.into();
        let query = Query::new(&name, true);
        let snapshot = query.resolve_snapshot(finder, &mut Seen::default(), notices).await?;

        if let Some(verifying) = Box::pin(finder.repository.verifying(finder.cluster)).await {
            let unverified = find_unverified(&verifying, finder.cluster, snapshot.objects());
            notices.extend(Box::pin(unverified).await.as_ref().map(Unverified::notice));
        }
        Ok(snapshot)
    }

    /// Resolves the name to a snapshot.
    async fn resolve_snapshot(
        &self,
        finder: &Finder<'_>,
        seen: &mut Seen,
        notices: &mut Vec<Notice>,
    ) -> Result<StoredSnapshot, Error> {
        let name = self.name;
        if self.is_point_in_time() {
            let meaning = if name.is_now() {
                "latest snapshot"
            } else {
                "nearest snapshot at or before that point"
            };
            let lack = match self.cluster_id {
                Some(id) => format!("no changes of the etcd cluster {id} are archived"),
                None => "this repository has no change archive (`stream`)".to_owned(),
            };
            let text = format!("{lack}, so `{name}` resolves to the {meaning}");
            notices.push(NoticeKind::PitrNotArchived.with(text));
        }

        let mut snapshot = find_snapshot(finder, name, notices).await?;
        if name.is_relative() {
            snapshot.prefer_decryptable_copy(finder).await;
        }
        snapshot.manifest.iter().for_each(|manifest| seen.add_base(manifest));
        if let Some(wanted) = self.wanted() {
            finder.add_snapshots(seen, &snapshot.listing, (wanted, Some(snapshot.id))).await?;
        }
        if self.is_point_in_time() {
            finder.add_spools(seen, snapshot.id.into());
        }
        let Some(manifest) = &snapshot.manifest else { return Ok(snapshot) };

        let anomalies =
            anomalies::detect_anomalies(finder.repository, &snapshot.listing, manifest, finder.now)
                .await;
        notices.extend(anomalies.iter().map(|anomaly| anomaly.notice(name.is_relative())));
        let alarms = anomalies.iter().filter_map(SnapshotAnomaly::alarm);
        seen.alternatives.extend(alarms.map(Alternative::from));
        Ok(snapshot)
    }
}

/// Finds a snapshot without checking it for anomalies, for commands that copy, hold or delete it.
/// Warns about newer snapshots that have disappeared or are not trusted.
///
/// # Errors
/// Fails if nothing matches, the name is ambiguous, or the repository cannot be read.
pub async fn find_snapshot(
    finder: &Finder<'_>,
    name: &SnapshotName,
    notices: &mut Vec<Notice>,
) -> Result<StoredSnapshot, Error> {
    let Finder { repository, cluster, now, .. } = *finder;
    let memory = finder.local_state.clone().unwrap_or_default();

    let listing = repository.list(cluster).await?;
    let missing = memory.missing(repository, cluster, &listing, now).await?;
    notices.extend(missing.iter().map(Missing::notice));

    let name = &finder.snapshot_name(name).await?;
    let resolved = repository.resolve_in(cluster, &listing, name, now).await?;
    notices.extend(resolved.notice());

    let loaded = repository.listed_manifest(cluster, &listing, &resolved.id).await.ok();
    memory.note(&loaded, now);
    let manifest = loaded.map(|loaded| Box::new(loaded.manifest));
    Ok(StoredSnapshot { id: resolved.id, listing, manifest })
}

/// Returns the warnings about the snapshot that a point in time is built from.
pub async fn base_snapshot_warnings(
    finder: &Finder<'_>,
    point: &FoundPoint,
) -> Result<Vec<Notice>, Error> {
    let base = finder.base_manifest(point).await?;
    let describe = |reason| format!("the base snapshot {} is suspect: {reason}", base.id);
    let suspect = base.suspect.iter().map(|it| NoticeKind::SnapshotSuspect.with(describe(it)));
    let started_empty = point.loss().filter(|loss| loss.cluster_id != base.cluster_id);
    let started_empty =
        started_empty.map(|loss| SnapshotAnomaly::AfterOtherCluster(loss).notice(true));
    Ok(suspect.chain(started_empty).collect())
}

/// Describes which revision a name refers to, and what it is built from.
pub(crate) fn describe_point_in_time(name: &SnapshotName, found: &FoundPoint) -> Vec<Notice> {
    let format_time = |time: DateTime<Utc>| time.format("%Y-%m-%d %H:%M:%S%.3f UTC");
    let time_suffix = found.at.map(|time| format!(", {}", format_time(time))).unwrap_or_default();
    let changes = if found.uses_later_snapshot() {
        ", which was taken later".to_owned()
    } else {
        let count = found.segments();
        let noun = if count == 1 { "segment" } else { "segments" };
        format!(" and {} of changes in {count} {noun}", format_bytes(found.changed_bytes()))
    };
    let mut notices = vec![NoticeKind::PitrResolved.with(format!(
        "{name} resolves to revision {}{time_suffix}, built from snapshot {}{changes}",
        found.revision, found.base
    ))];
    if found.is_base_unproved && found.segments() > 0 {
        notices.push(NoticeKind::PitrBaseUnproved.with(format!(
            "no record of the base snapshot {} could be compared with the changes",
            found.base
        )));
    }

    let next_change = found.next.map(|next| {
        if next.late {
            NoticeKind::PitrNextChangeLate.with(format!(
                "the next change was received late, at {}, and may have happened before {name}",
                format_time(next.at)
            ))
        } else {
            NoticeKind::PitrNextChange
                .with(format!("the next change was at {}", format_time(next.at)))
        }
    });

    notices.extend(next_change);
    notices
}
