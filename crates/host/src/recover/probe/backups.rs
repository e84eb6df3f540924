//! Reads the recovery points and the saved host files from the repository.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_backup::Error as BackupError;
use etcdr_backup::archive::{
    Deletion, Finder, ForkedChanges, LastChange, MassDeletion, PointName, Position, SearchScope,
    Seen, forked_changes, last_mass_deletion, read_losses_before,
};
use etcdr_backup::list::timeline::{self, Backups};
use etcdr_backup::lookup::data_loss::{self, potential_data_loss};
use etcdr_backup::lookup::keyspace::Keyspace;
use etcdr_backup::lookup::{Locate, Reference, Source, Unverified};
use etcdr_platform::detect::is_set_up;
use etcdr_platform::member::LocalMember;
use etcdr_platform::peer_urls::has_any_peer_url;
use etcdr_platform::saved_search::{
    FileSaver, FileSavers, SavedHost, SavedHostSearch, is_same_host_name,
};
use etcdr_platform::{SavedFiles, this_host};
use etcdr_recovery::restore::members::is_same_host;
use etcdr_recovery::restore::open_fetched;
use etcdr_repository::{
    Error as RepositoryError, HostDirectory, HostFile, Listing, Loss, RecentSnapshots, Repository,
    SnapshotName, Work,
};
use etcdr_schemas::lineage::{Break, BreakKind, State};
use etcdr_schemas::manifest::{ImageKind, Manifest, Member};
use etcdr_schemas::report::{RecoverPoint, SnapshotSummary, TimelinePeriod};
use etcdr_schemas::units::Span;
use etcdr_schemas::{ClusterId, Revision, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::settings::secondaries::{open_optional, open_promptly};
use etcdr_setup::support::alternative::{Alternative, AlternativeKind};
use etcdr_setup::support::skipped::SkippedData;
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::{Error as SetupError, OperationError as _};
use futures_util::StreamExt as _;
use futures_util::future::{join, join5};

use super::search::member_search;
use crate::Error;
use crate::recover::context::Context;
use crate::recover::host::local::{cluster_uid, members_of, version_advice};
use crate::recover::request::{Action, Mode, Request};

mod live_clusters;
mod signatures;

pub(crate) use live_clusters::LiveCluster;

/// The maximum age of a mass deletion that is considered recent.
const MAX_MASS_DELETION_AGE: TimeDelta = TimeDelta::hours(6);
/// The maximum number of etcd clusters to compare if several save under one cluster name.
const MAX_COMPARED_CLUSTERS: usize = 8;
/// The maximum number of snapshots to search for host files if this host has lost some. In older
/// snapshots, only files that were saved under this host's name are found.
const MAX_SNAPSHOTS_IF_FILES_MISSING: usize = 200;
/// The maximum number of snapshots to search for host files if none appear to be missing.
const MAX_SNAPSHOTS_IF_FILES_PRESENT: usize = 5;
/// The period before the newest snapshot whose segment headers are read. A recovery needs only the
/// end of each timeline.
const SURVEYED_PERIOD: Span = Span::seconds(6 * 3600);

/// The backups that are available for a recovery.
#[derive(Debug, Clone, Default)]
pub(crate) struct AvailableBackups {
    /// The last recovery point before `loss`, if there is one, and then the newest recovery point.
    pub(crate) recovery_points: Vec<RecoverPoint>,
    /// The last recovery points before the other losses whose alarms are active.
    pub(crate) other_lost_ends: Vec<RecoverPoint>,
    /// The backups whose date and revision disagree about whether they are newer than the newest.
    pub(crate) disputed: BTreeSet<String>,
    /// The reason to suspect a forgery of the requested backup, or of the first recovery point.
    pub(crate) unverified: Option<Unverified>,
    /// The etcd clusters that are being backed up under the cluster name, if there are several.
    pub(crate) live_clusters: Vec<LiveCluster>,
    /// The pinned name of the newest recovery point, which `recovery_points` calls `now`.
    pub(crate) pinned_newest: Option<String>,
    /// The etcd cluster ID of the first recovery point, or `None` if its snapshot is imported or
    /// suspect, and so proves nothing about the cluster's lineage.
    pub(crate) cluster_id: Option<ClusterId>,
    /// The loss of data that the backups record, while it is reported.
    pub(crate) loss: Option<RecordedLoss>,
    /// The highest revision of any lineage under the cluster name.
    pub(crate) highest_revision: Option<Revision>,
    /// The last mass deletion, if it is recent.
    pub(crate) recent_mass_deletion: Option<MassDeletion>,
    /// The pinned name of the revision before `recent_mass_deletion`.
    pub(crate) pinned_before_deletion: Option<String>,
    /// Whether the search for `recent_mass_deletion` has been put off. It downloads hours of
    /// changes, and cannot affect a restore of a named backup unless a member is serving.
    pub(crate) has_deferred_deletion_search: bool,
    /// The last change in the change archive.
    pub(crate) last_archived_change: Option<LastChange>,
    /// The manifest of the newest snapshot taken before etcd lost any data.
    pub(crate) snapshot_manifest: Option<Manifest>,
    /// The members in that snapshot.
    pub(crate) members: Vec<Member>,
    /// The members of the other etcd clusters under the cluster name, such as those before a
    /// restore.
    pub(crate) other_members: Vec<Member>,
    /// The UID of the `kube-system` namespace in the snapshot of `snapshot_manifest`.
    pub(crate) cluster_uid: Option<String>,
    /// The saved host files that apply to this host.
    pub(crate) host_files: Option<SavedFiles>,
    /// The hosts that the search for those files has passed.
    pub(crate) saved_hosts: Vec<SavedHost>,
    /// The host that has saved each snapshot's files, as far as the overview shows it.
    pub(crate) savers: FileSavers,
    /// The directories of the saved files, by snapshot.
    pub(crate) saved_directories: BTreeMap<SnapshotId, Vec<HostDirectory>>,
    /// This host's data directory in its saved settings: the newest, and the last before `loss`.
    pub(crate) saved_data_dirs: Vec<PathBuf>,
    /// Sentences for the report about drills and read errors.
    pub(crate) notes: Vec<String>,
    /// The unusable backups that may be newer than the newest recovery point.
    pub(crate) skipped: Vec<SkippedData>,
}

/// A rollback, reset or fork after which the cluster has been backed up again.
#[derive(Debug, Clone)]
pub(crate) struct RecordedLoss {
    pub(crate) kind: BreakKind,
    /// The time of a backup after the break.
    pub(crate) seen_at: DateTime<Utc>,
    /// The state of the newest snapshot.
    pub(crate) newest: State,
}

impl AvailableBackups {
    /// Reads the backups from the repository. After an error, the result contains the
    /// error and everything that was read before it.
    pub(crate) async fn read(
        request: &Request,
        context: &Context<'_>,
        host: Option<&LocalMember>,
    ) -> Self {
        let mut backups = Self::default();
        if context.settings.config.repository.url.is_empty() {
            backups.notes.push("No repository is configured".to_owned());
            return backups;
        }

        let result = if context.settings.config.repository.has_files() {
            Box::pin(backups.read_newest_file(request, context)).await
        } else {
            Box::pin(backups.try_read(request, context, host)).await
        };
        match result {
            Err(error) if backups.recovery_points.is_empty() && !error.is_unknown_name() => {
                let name = repository_name(context.settings);
                backups.skipped.push(SkippedData::unreachable(name, &error));
            }
            Err(error) => backups.notes.push(format!("Cannot read the backups: {error}")),
            Ok(()) => {}
        }
        backups
    }

    /// Returns the saved host files that apply to this host, which may be none.
    pub(super) fn saved_files(&self) -> &[HostFile] {
        match &self.host_files {
            Some(saved) => &saved.files,
            None => &[],
        }
    }

    /// Returns the recovery points under their pinned names.
    pub(crate) fn pinned_recovery_points(&self) -> Vec<RecoverPoint> {
        let mut points = self.recovery_points.clone();
        if let Some(newest) = points.last_mut()
            && let Some(name) = &self.pinned_newest
        {
            newest.name.clone_from(name);
        }
        points
    }

    /// Returns the name of the revision before a mass deletion.
    pub(crate) fn name_before(&self, deletion: &MassDeletion) -> String {
        match &self.pinned_before_deletion {
            Some(pinned) => pinned.clone(),
            None => PointName::Revision(deletion.before).to_string(),
        }
    }

    /// Returns all recovery points to offer, including the one before a mass deletion.
    pub(crate) fn offered_recovery_points(&self) -> Vec<RecoverPoint> {
        let live: Vec<_> =
            self.live_clusters.iter().map(|cluster| cluster.last_point.clone()).collect();
        let mut points = self.pinned_recovery_points();
        points.retain(|point| live.iter().all(|other| other.name != point.name));
        points.extend(live);
        points.extend_from_slice(&self.other_lost_ends);

        if let Some(deletion) = &self.recent_mass_deletion {
            points.push(RecoverPoint {
                name: self.name_before(deletion),
                // The time of the deletion itself would select its first change.
                at: deletion.at - TimeDelta::milliseconds(1),
                revision: Some(deletion.before),
                what: format!("before {} were deleted", describe_deleted_objects(deletion)),
            });
        }
        points
    }

    /// Reads the newest snapshot that another tool has saved, if the request may restore it.
    async fn read_newest_file(
        &mut self,
        request: &Request,
        context: &Context<'_>,
    ) -> Result<(), Error> {
        if !matches!(request.action, Action::Recover | Action::RestoreBackup(_)) {
            return Ok(());
        }

        let resolver = context.resolver(context.settings);
        let lookup = resolver.look_up(&Reference::Name(SnapshotName::latest()), Locate).await;
        self.add_disputed(&lookup.left_behind().alternatives());
        let found = lookup.record_in(&mut self.skipped);
        context.report_warnings(&found.notices);
        let Source::External(file) = found.result? else { return Ok(()) };

        let opened = open_fetched(&file, false).await?;
        let source = opened.source();
        self.recovery_points = vec![RecoverPoint {
            name: source.label.clone(),
            at: file.file.facts.id.time(),
            revision: Some(source.facts.revision),
            what: format!("the newest snapshot file, {}", file.file.facts.name),
        }];
        self.highest_revision = Some(source.facts.revision);
        self.members = members_of(source);
        self.cluster_uid = cluster_uid(Keyspace::file(&file.path())?).await;
        Ok(())
    }

    /// Fills in the fields one by one, and stops at the first error.
    async fn try_read(
        &mut self,
        request: &Request,
        context: &Context<'_>,
        host: Option<&LocalMember>,
    ) -> Result<(), Error> {
        let settings = context.settings;
        let cluster = &settings.config.cluster;
        let now = (context.clock)();
        let repository = open_repository(request, settings).await?;

        // A key that cannot be read is reported below, after the steps that need none.
        let identities = settings.identities().unwrap_or_default();
        let finder = Finder::new(&repository, cluster, &identities, now)
            .with_memory(Memory::from_settings(settings));
        let listing = repository.list(cluster).await?;
        let archived = self.find_newest_point(&finder, None).await;

        let defers_deletion_search =
            request.mode == Mode::Execute && matches!(request.action, Action::RestoreBackup(_));
        let deletion = async {
            if defers_deletion_search {
                return Ok(None);
            }
            find_recent_mass_deletion(&finder).await
        };
        let (overview, last_change, deletion, forks, verifying) = join5(
            Box::pin(timeline::read_recent_backups(settings, &repository, SURVEYED_PERIOD, now)),
            Box::pin(finder.last_change()),
            Box::pin(deletion),
            Box::pin(forked_changes(&repository, cluster)),
            Box::pin(repository.verifying(cluster)),
        )
        .await;

        let snapshots = match &overview {
            Ok(listed) => listed.snapshots.iter().map(|summary| summary.id).collect(),
            Err(_) => listing.ids.clone(),
        };
        let snapshot_id = match overview {
            Ok(listed) => {
                Box::pin(self.read_overview(context, host, &finder, &listed, archived)).await?
            }
            Err(error) => {
                let reading = self.read_without_overview(settings, &finder, &listing, &error);
                Some(Box::pin(reading).await?)
            }
        };

        let mut seen = Seen::new(PointName::Now, None);
        if archived.is_none() || !self.skipped.is_empty() {
            finder.add_snapshots(&mut seen, &listing, (PointName::Now, snapshot_id)).await?;
            self.skipped.append(&mut seen.skipped);
            self.add_disputed(&seen.alternatives);
        }
        let Some(snapshot_id) = snapshot_id else {
            self.notes.push(format!("{} has no backup of {cluster}", repository.location()));
            return Ok(());
        };

        match last_change {
            Ok(change) => self.last_archived_change = change,
            Err(error) => self.notes.push(format!("Cannot read the last archived change: {error}")),
        }
        self.has_deferred_deletion_search = defers_deletion_search;
        self.add_mass_deletion(&finder, deletion);
        self.add_forks(forks, now);
        if verifying.is_some() {
            Box::pin(self.check_signatures(request, &finder)).await;
        }

        let manifest = repository.manifest(cluster, &snapshot_id).await?.manifest;
        seen.add_base(&manifest);
        self.skipped.extend(seen.left_behind(Some(snapshot_id.into())));
        let is_proof = manifest.suspect.is_empty() && manifest.kind != ImageKind::Imported;
        self.cluster_id = if is_proof { manifest.cluster_id } else { None };
        self.members.clone_from(&manifest.members);
        self.snapshot_manifest = Some(manifest);

        settings.identities()?;
        let uid = read_cluster_uid(&finder, &snapshot_id);
        let host_files = async {
            if identities.is_empty() {
                return Ok(());
            }
            self.read_host_files(request, context, &finder, &snapshots, host).await
        };
        let (uid, host_files) = join(Box::pin(uid), Box::pin(host_files)).await;
        match uid {
            Ok(uid) => self.cluster_uid = uid,
            Err(error) => self.notes.push(format!("Cannot open the newest snapshot: {error}")),
        }
        host_files?;

        if identities.is_empty() {
            return Ok(());
        }
        if let Some(verifying) = &verifying {
            Box::pin(
                self.prefer_signed_files(request, context, &finder, verifying, &snapshots, host),
            )
            .await?;
        }
        Box::pin(self.note_version(&finder, &snapshot_id, host)).await;
        Ok(())
    }

    /// Names the version to install, on a machine that is to replace a server with a token.
    async fn note_version(
        &mut self,
        finder: &Finder<'_>,
        id: &SnapshotId,
        host: Option<&LocalMember>,
    ) {
        if let Some(host) = host
            && self.members.iter().any(|member| member.name == host.name)
        {
            return;
        }

        if self.saved_hosts.iter().any(|saved| saved.member.profile.tokens.is_some())
            && let Ok(keys) = Keyspace::snapshot(finder, id).await
            && let Some(advice) = version_advice(keys).await
        {
            self.notes.push(advice);
        }
    }

    fn add_disputed(&mut self, alternatives: &[Alternative]) {
        for Alternative { point, kind } in alternatives {
            if *kind == AlternativeKind::Disputed {
                self.disputed.insert(point.name.clone());
            }
        }
    }

    /// Returns the last point of the change archive that can be restored, and records what may be
    /// newer.
    async fn find_newest_point(
        &mut self,
        finder: &Finder<'_>,
        cluster_id: Option<ClusterId>,
    ) -> Option<Position> {
        let search = finder.find_in_scope(PointName::Now, SearchScope::Cluster(cluster_id));
        let (result, seen) = Box::pin(search).await.into_parts();
        let position = match &result {
            Ok(Some(found)) => Some(Position::from(found)),
            Ok(None) | Err(_) => seen.readable,
        };

        self.skipped = seen.left_behind(position);
        self.disputed.clear();
        self.add_disputed(&seen.alternatives);
        for note in seen.notes {
            let text = note.text.to_string();
            if !self.notes.contains(&text) {
                self.notes.push(text);
            }
        }

        match result {
            Ok(_) => {}
            // The skipped objects explain the error.
            Err(_) if !self.skipped.is_empty() => {}
            Err(error) if is_store_fault(&error) => {
                self.skipped.push(SkippedData::from_error(PointName::Now, &error));
            }
            // Several clusters share the name. The caller asks for one of them.
            Err(BackupError::Setup(SetupError::Repository(RepositoryError::TwoClusters {
                ..
            }))) => {}
            Err(error) => self.notes.push(format!("Cannot use the change archive: {error}")),
        }
        position
    }

    /// Offers `position` as the newest recovery point, under the relative `name`.
    fn set_newest_point(&mut self, name: &SnapshotName, position: Position, now: DateTime<Utc>) {
        self.pinned_newest = Some(position.pinned_name().to_string());
        self.recovery_points = vec![RecoverPoint {
            name: name.to_string(),
            at: position.at,
            revision: Some(position.revision),
            what: describe_newest_backup(position.at, now),
        }];
    }

    /// Derives the recovery points from all backups. Returns the snapshot that other data is
    /// compared with, or `None` if there is no usable one.
    async fn read_overview(
        &mut self,
        context: &Context<'_>,
        host: Option<&LocalMember>,
        finder: &Finder<'_>,
        listed: &Backups,
        archived: Option<Position>,
    ) -> Result<Option<SnapshotId>, Error> {
        let Backups { periods, snapshots, savers, .. } = listed;
        self.savers.clone_from(savers);
        let (Some(last_period), Some(newest)) = (periods.last(), snapshots.first()) else {
            return Ok(None);
        };

        let ends = periods.iter().filter_map(|period| period.last);
        self.highest_revision = ends.chain(snapshots.iter().map(|summary| summary.revision)).max();
        let mut snapshot_id =
            self.read_recovery_points(finder, listed, last_period, archived, newest.id).await?;

        // `now` is ambiguous while several etcd clusters take turns saving under this cluster name.
        let candidates = newest_manifest_per_cluster(finder, snapshots).await?;
        self.other_members =
            candidates.iter().flat_map(|manifest| manifest.members.clone()).collect();
        if snapshots.iter().all(|summary| summary.other_cluster) {
            let is_own = |member: &Member| runs_on_this_host(context, host, member);
            self.live_clusters =
                LiveCluster::read_all(finder, &candidates, &listed.live_clusters, is_own).await;
            let clusters: Vec<_> = candidates
                .iter()
                .map(|manifest| (manifest.revision, &manifest.members[..]))
                .collect();
            if let Some(index) = find_successor_or_own_cluster(&clusters, is_own)
                && let Some(chosen) = candidates.get(index)
            {
                snapshot_id = chosen.id;
                self.read_newest_point_of_cluster(finder, chosen).await;
            }
        } else if self.loss.is_none() && last_period.last < Some(newest.revision) {
            // The cluster that a restore replaced is still being archived.
            let restored = candidates
                .iter()
                .find(|manifest| manifest.id == newest.id && manifest.suspect.is_empty());
            if let Some(restored) = restored {
                self.read_newest_point_of_cluster(finder, restored).await;
            }
        }

        let last_drill = snapshots.iter().filter_map(|summary| summary.proven_at).max();
        self.notes.push(match last_drill {
            Some(drilled_at) => {
                format!("The last successful drill ran at {}", drilled_at.format("%F %T UTC"))
            }
            None => "No trusted drill report was found".to_owned(),
        });
        Ok(Some(snapshot_id))
    }

    /// Reads only the newest recovery point, because `error` prevents an overview of all backups.
    /// Returns the newest readable snapshot.
    async fn read_without_overview(
        &mut self,
        settings: &Settings,
        finder: &Finder<'_>,
        listing: &Listing,
        error: &BackupError,
    ) -> Result<SnapshotId, Error> {
        let Finder { repository, cluster, now, .. } = *finder;
        let mut recent = RecentSnapshots::new(repository, cluster, listing, now);
        recent.load_until_usable().await?;
        let newest = match recent.manifests().find(|manifest| manifest.kind == ImageKind::Full) {
            Some(manifest) => manifest.clone(),
            None => {
                let id =
                    repository.resolve_in(cluster, listing, &SnapshotName::latest(), now).await?.id;
                repository.manifest(cluster, &id).await?.manifest
            }
        };
        self.read_newest_point_of_cluster(finder, &newest).await;
        self.highest_revision = recent.manifests().map(|manifest| manifest.revision).max();

        // Only the overview can choose between several clusters, or the sides of a loss.
        let losses = read_losses_before(repository, listing, &newest, now).await;
        if losses.iter().any(Loss::is_reported) || recent.clusters().ambiguous().is_some() {
            self.skipped.push(SkippedData::from_error(repository_name(settings), error));
        } else {
            self.notes.push(format!("Cannot read all of the backups: {error}"));
        }
        Ok(newest.id)
    }

    /// Reads this host's saved files, and the data directories that they name.
    async fn read_host_files(
        &mut self,
        request: &Request,
        context: &Context<'_>,
        finder: &Finder<'_>,
        snapshots: &[SnapshotId],
        host: Option<&LocalMember>,
    ) -> Result<(), Error> {
        let search = &mut SavedHostSearch {
            host_name: Some(&context.host_name),
            wanted: request.move_from.as_deref(),
            is_blank: is_set_up(member_search(request, context)) == Some(false),
            savers: self.savers.clone(),
            ..SavedHostSearch::default()
        };
        self.host_files = find_saved_host_files(context, finder, snapshots, host, search).await?;
        self.saved_hosts.clone_from(&search.found);
        self.saved_directories.clone_from(&search.directories);

        // The agent also saves the settings with which the member has started empty.
        let mut earlier = None;
        if request.action == Action::Recover
            && let Some(before_loss) = self.snapshots_before_loss(snapshots)
            && let Ok(files) =
                find_saved_host_files(context, finder, before_loss, host, search).await
        {
            earlier = files;
        }

        self.saved_data_dirs.clear();
        for files in self.host_files.iter().chain(&earlier) {
            if let Some(directory) = files.data_dir(&context.host_name, request.unit.as_deref()) {
                self.saved_data_dirs.push(directory);
            }
        }
        Ok(())
    }

    /// Returns those of the `snapshots`, newest first, that precede the loss, if there is one.
    fn snapshots_before_loss<'s>(&self, snapshots: &'s [SnapshotId]) -> Option<&'s [SnapshotId]> {
        if self.loss.is_some()
            && let Some(last) = &self.snapshot_manifest
            && let Some(position) = snapshots.iter().position(|id| *id == last.id)
        {
            return snapshots.get(position..);
        }
        None
    }

    /// Reads the newest recovery point, and the last one before a loss that is still reported.
    /// Returns the last snapshot before that loss, or else the `newest` snapshot.
    async fn read_recovery_points(
        &mut self,
        finder: &Finder<'_>,
        listed: &Backups,
        last_period: &TimelinePeriod,
        archived: Option<Position>,
        newest: SnapshotId,
    ) -> Result<SnapshotId, Error> {
        // The periods are ordered by time, and the snapshots by their data.
        let last_snapshot = listed
            .snapshots
            .iter()
            .map(|summary| summary.id)
            .find(|id| listed.periods.iter().any(|period| period.snapshots.contains(id)))
            .unwrap_or(newest);
        let mut position = archived.unwrap_or(last_snapshot.into());
        // The period also shows for how long nothing has changed since.
        if last_period.last == Some(position.revision) {
            position.at = last_period.to;
        }
        self.set_newest_point(&SnapshotName::now(), position, finder.now);

        let mut losses = listed.lineages.losses_before(&newest, finder.now);
        losses.retain(Loss::is_reported);
        let Some((loss, others)) = losses.split_first() else { return Ok(newest) };
        self.recovery_points.insert(0, last_point_before(loss));
        self.other_lost_ends =
            others.iter().filter(|other| other.is_active).map(last_point_before).collect();

        let manifest = finder.repository.manifest(finder.cluster, &newest).await?.manifest;
        let Break { kind, seen_at, .. } = loss.origin;
        self.loss = Some(RecordedLoss { kind, seen_at, newest: State::from_manifest(&manifest) });
        Ok(loss.last)
    }

    /// Offers the forks whose alarm is active, and mentions all that can be restored.
    fn add_forks(
        &mut self,
        forks: Result<Vec<ForkedChanges>, RepositoryError>,
        now: DateTime<Utc>,
    ) {
        let forks = match forks {
            Ok(forks) => forks,
            Err(error) => {
                self.notes.push(format!("Cannot read the forks: {error}"));
                return;
            }
        };

        for fork in forks {
            self.notes.push(format!("{}. Their last point is {}", fork.describe(), fork.name));
            if fork.is_alarm_active(now) {
                self.other_lost_ends.push(RecoverPoint {
                    name: fork.name.to_string(),
                    at: fork.at,
                    revision: Some(fork.last),
                    what: format!("the end of the fork that agent {} stored", fork.agent),
                });
            }
        }
    }

    /// Reads the newest recovery point of an etcd cluster, given that cluster's newest snapshot.
    async fn read_newest_point_of_cluster(&mut self, finder: &Finder<'_>, snapshot: &Manifest) {
        let point = self.find_newest_point(finder, snapshot.cluster_id).await;
        let name = match snapshot.cluster_id {
            Some(cluster_id) => SnapshotName::now_of(cluster_id),
            None => snapshot.id.into(),
        };

        self.loss = None;
        self.other_lost_ends.clear();
        self.set_newest_point(&name, point.unwrap_or(snapshot.id.into()), finder.now);
    }

    /// Returns the backups with any recent mass deletion, if the search for that has been put off.
    pub(super) async fn with_deferred_deletion_search(mut self, context: &Context<'_>) -> Self {
        if !self.has_deferred_deletion_search {
            return self;
        }
        self.has_deferred_deletion_search = false;

        let settings = context.settings;
        if let Ok(repository) = settings.open().await
            && let Ok(identities) = settings.identities()
        {
            let now = (context.clock)();
            let finder = Finder::new(&repository, &settings.config.cluster, &identities, now)
                .with_memory(Memory::from_settings(settings));
            self.add_mass_deletion(&finder, find_recent_mass_deletion(&finder).await);
        }
        self
    }

    /// Records the result of [`find_recent_mass_deletion`].
    fn add_mass_deletion(&mut self, finder: &Finder<'_>, found: Result<Option<Deletion>, Error>) {
        match found {
            Ok(Some(deletion)) => {
                self.pinned_before_deletion = Some(deletion.before.to_string());
                self.recent_mass_deletion = deletion.mass;
            }
            Ok(None) => {}
            // The note about the newest snapshot reports that there is no decryption key.
            Err(_) if finder.identities.is_empty() => {}
            Err(Error::Backup(BackupError::NotCovered { .. })) => {}
            Err(error) => self.notes.push(format!("Cannot search for deleted objects: {error}")),
        }
    }
}

async fn read_cluster_uid(finder: &Finder<'_>, id: &SnapshotId) -> Result<Option<String>, Error> {
    Ok(cluster_uid(Keyspace::snapshot(finder, id).await?).await)
}

async fn find_recent_mass_deletion(finder: &Finder<'_>) -> Result<Option<Deletion>, Error> {
    Ok(last_mass_deletion(finder, finder.now - MAX_MASS_DELETION_AGE).await?)
}

fn repository_name(settings: &Settings) -> String {
    format!("repository {}", settings.config.repository.display_name())
}

fn is_store_fault(error: &BackupError) -> bool {
    error.repository_error().is_some_and(|cause| cause.store_fault().is_some())
}

/// Marks the primary repository as unreachable if `action` can do without it and it does not
/// respond within a few seconds. Selecting a repository then does not wait for it.
pub async fn skip_unresponsive_primary(action: &Action, settings: &Settings) {
    if action.is_local() && settings.config.copies().next().is_some() {
        drop(open_optional(settings).await);
    }
}

/// Opens the repository, and waits for it only as long as the request depends on it.
async fn open_repository(request: &Request, settings: &Settings) -> Result<Repository, Error> {
    if request.action.is_local() {
        return Ok(open_optional(settings).await?);
    }

    match request.action {
        // The operator sees the result, or the data comes from other members.
        Action::Recover if request.mode != Mode::Execute => Ok(open_promptly(settings).await?),
        Action::Join(..) => Ok(open_promptly(settings).await?),
        _ => Ok(settings.open().await?),
    }
}

/// Describes the number and the namespace of the deleted objects.
pub(crate) fn describe_deleted_objects(deletion: &MassDeletion) -> String {
    match &deletion.namespace {
        Some(namespace) => format!("{} objects in namespace {namespace}", deletion.keys.len()),
        None => format!("{} objects", deletion.keys.len()),
    }
}

fn last_point_before(loss: &Loss) -> RecoverPoint {
    RecoverPoint {
        name: loss.pinned_name(),
        at: loss.time(),
        revision: Some(loss.revision()),
        what: format!("the last backup before {}", loss.origin.kind),
    }
}

/// Returns the manifest of the newest snapshot of each etcd cluster, for the clusters that saved
/// most recently. Returns nothing if there is only one.
async fn newest_manifest_per_cluster(
    finder: &Finder<'_>,
    snapshots: &[SnapshotSummary],
) -> Result<Vec<Manifest>, Error> {
    let mut ids = snapshots.iter().filter_map(|summary| summary.cluster_id);
    let Some(first) = ids.next() else { return Ok(Vec::new()) };
    if ids.all(|id| id == first) {
        return Ok(Vec::new());
    }

    let mut newest: Vec<Manifest> = Vec::new();
    for summary in snapshots.iter().filter(|summary| summary.cluster_id.is_some()) {
        let is_new = newest.iter().all(|manifest| manifest.cluster_id != summary.cluster_id);
        if is_new && newest.len() < MAX_COMPARED_CLUSTERS {
            newest.push(finder.repository.manifest(finder.cluster, &summary.id).await?.manifest);
        }
    }
    Ok(newest)
}

fn runs_on_this_host(context: &Context<'_>, host: Option<&LocalMember>, member: &Member) -> bool {
    match host {
        Some(host) => has_any_peer_url(member, &host.peer_urls),
        None => member.peer_urls.iter().any(|url| this_host::has_url(&context.host_name, url)),
    }
}

/// Returns the index of the cluster that has replaced this host's cluster, or else of this host's
/// own cluster. Each cluster is given as its revision and its members.
///
/// A restored cluster reuses a peer URL of the cluster that it replaces, and has a higher revision.
/// A clone at other addresses does not replace any cluster.
fn find_successor_or_own_cluster(
    clusters: &[(Revision, &[Member])],
    is_own: impl Fn(&Member) -> bool,
) -> Option<usize> {
    let mut hosts = Vec::new();
    for (_, members) in clusters {
        if members.iter().any(&is_own) {
            hosts.extend(*members);
        }
    }

    let mut ranks = Vec::new();
    for (index, (revision, members)) in clusters.iter().enumerate() {
        let is_related =
            members.iter().any(|member| hosts.iter().any(|host| is_same_host(host, member)));
        ranks.push((is_related, *revision, index));
    }

    let (_, _, index) = ranks.into_iter().max()?;
    Some(index)
}

/// Describes the newest backup and its age.
fn describe_newest_backup(point_time: DateTime<Utc>, now: DateTime<Utc>) -> String {
    let backups = data_loss::Backups { snapshot_at: Some(point_time), ..Default::default() };
    match potential_data_loss([backups], now) {
        Some(loss) => format!("the newest backup, {} s old", loss.period.as_secs()),
        None => "the newest backup, of unknown age because a clock is wrong".to_owned(),
    }
}

/// Searches the newest snapshots for the host files that apply to this host.
async fn find_saved_host_files(
    context: &Context<'_>,
    finder: &Finder<'_>,
    snapshots: &[SnapshotId],
    host: Option<&LocalMember>,
    search: &mut SavedHostSearch<'_>,
) -> Result<Option<SavedFiles>, Error> {
    let is_complete = host.is_some_and(|host| host.platform.has_all_files());
    let limit =
        if is_complete { MAX_SNAPSHOTS_IF_FILES_PRESENT } else { MAX_SNAPSHOTS_IF_FILES_MISSING };
    let newest = snapshots.iter().copied().take(limit).collect();

    let recent = search_snapshots(context, finder, newest, host, search).await?;
    let is_found = if search.wanted.is_some() {
        !search.lacks_wanted()
    } else {
        recent.as_ref().is_some_and(|saved| are_own_files(context, saved))
    };
    if is_complete || is_found {
        return Ok(recent);
    }

    // `prune` keeps the last files of a lost host, however many snapshots follow them.
    let name = search.wanted.unwrap_or(&context.host_name);
    let older = snapshots.get(limit..).unwrap_or_default();
    let older = find_saved_by(finder, older, name, &search.savers).await;
    if let Ok(Some(saved)) = search_snapshots(context, finder, older, host, search).await
        && are_own_files(context, &saved)
    {
        return Ok(Some(saved));
    }
    Ok(recent)
}

/// Returns this host's newest files in the snapshots `ids`, or else the newest files of any host.
async fn search_snapshots(
    context: &Context<'_>,
    finder: &Finder<'_>,
    ids: Vec<SnapshotId>,
    host: Option<&LocalMember>,
    search: &mut SavedHostSearch<'_>,
) -> Result<Option<SavedFiles>, RepositoryError> {
    let Finder { repository, cluster, identities, .. } = *finder;
    let ids = ids.into_iter();
    let is_this_host = |saved_peer_urls: &str| match host {
        Some(host) => saved_peer_urls == host.peer_urls,
        None => saved_peer_urls.split(',').any(|url| this_host::has_url(&context.host_name, url)),
    };
    SavedFiles::find_for_host(repository, cluster, ids, identities, is_this_host, search).await
}

/// Returns `true` if the `saved` files have the settings of a member for this host.
fn are_own_files(context: &Context<'_>, saved: &SavedFiles) -> bool {
    saved.data_dir(&context.host_name, None).is_some()
}

/// Returns the first few of `snapshots` that are readable, and have the files of the host `name`.
async fn find_saved_by(
    finder: &Finder<'_>,
    snapshots: &[SnapshotId],
    name: &str,
    known: &FileSavers,
) -> Vec<SnapshotId> {
    let Finder { repository, cluster, .. } = *finder;
    let reads = snapshots.iter().map(|id| async move {
        if let Some(saver) = known.get(id) {
            return (*id, saver.clone());
        }
        let loaded = repository.manifest(cluster, id).await.ok();
        (*id, loaded.and_then(|loaded| FileSaver::of(&loaded.manifest)))
    });
    let mut savers = repository.overlap(Work::Request).run(reads);

    let mut found = Vec::new();
    while found.len() < MAX_SNAPSHOTS_IF_FILES_PRESENT
        && let Some((id, saver)) = savers.next().await
    {
        if matches!(saver, Some(FileSaver::Named(saver)) if is_same_host_name(&saver, name)) {
            found.push(id);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::MemberId;

    use super::*;

    #[test]
    fn successor_is_the_restored_cluster_not_a_clone() {
        let members = |urls: &str| -> Vec<Member> {
            let member = |url: &str| Member {
                id: MemberId(1),
                name: "same".into(),
                peer_urls: vec![url.into()],
                client_urls: Vec::new(),
                learner: false,
            };
            urls.split(' ').map(member).collect()
        };
        let stale = members("a b c");
        let restored = members("a");
        let clone = members("x");
        let clusters =
            [(Revision(9), &*stale), (Revision(100), &*restored), (Revision(200), &*clone)];

        for (own, expected) in [("a", 1), ("b", 1), ("x", 2), ("unknown", 2)] {
            assert_eq!(
                find_successor_or_own_cluster(&clusters, |member| member.peer_urls == [own]),
                Some(expected)
            );
        }
    }
}
