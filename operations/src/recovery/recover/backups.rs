//! Reads what the repository offers for a recovery.

use std::cmp::Reverse;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{Repository, SnapshotName};
use etcdr_schemas::Revision;
use etcdr_schemas::manifest::{Manifest, Member};
use etcdr_schemas::report::{RecoverMoment, SnapshotSummary, TimelinePeriod};

use super::context::Context;
use super::files::SavedFiles;
use super::local::cluster_uid;
use super::members::is_same_host;
use crate::Error;
use crate::archive::{
    Finder, LastChange, MassDeletion, MomentName, deletion_history, last_mass_deletion,
};
use crate::kubernetes::kubeadm::Host;
use crate::management::data_loss::{self, potential_data_loss};
use crate::management::timeline;
use crate::setup::trust::memory::Memory;
use crate::snapshots::get::KeySource;
use crate::support::this_host;

/// How far back a mass deletion counts as recent.
const DELETION_WINDOW: TimeDelta = TimeDelta::hours(6);
/// The number of etcd clusters that are compared if several save under one name.
const MAX_CLUSTERS: usize = 8;
/// The number of snapshots that are searched for the files of a host that has lost some.
const MAX_SEARCHED: usize = 200;
/// The same for a host that seems complete.
const MAX_SEARCHED_IF_COMPLETE: usize = 5;

/// What the repository offers.
#[derive(Debug, Clone, Default)]
pub(super) struct Backups {
    /// The newest recovery point, and the last one before any rollback; highest revision first.
    pub(super) points: Vec<RecoverMoment>,
    pub(super) deletion: Option<MassDeletion>,
    pub(super) last_change: Option<LastChange>,
    /// The newest snapshot before etcd lost any data.
    pub(super) snapshot: Option<Manifest>,
    /// The UID of `kube-system` in that snapshot.
    pub(super) cluster_uid: Option<String>,
    pub(super) files: Option<SavedFiles>,
    /// Sentences about drills, and about what could not be read.
    pub(super) notes: Vec<String>,
}

impl Backups {
    /// Reads the repository. An error becomes a note, and what was read before it is kept.
    pub(super) async fn read(context: &Context<'_>, host: Option<&Host>) -> Self {
        let mut backups = Self::default();
        if context.settings.config.repository.url.is_empty() {
            backups.notes.push("No repository is configured".to_owned());
        } else if let Err(error) = Box::pin(backups.try_read(context, host)).await {
            backups.notes.push(format!("Cannot read the backups: {error}"));
        }
        backups
    }

    /// Returns the highest revision in the backups.
    pub(super) fn revision(&self) -> Option<Revision> {
        self.points.iter().filter_map(|point| point.revision).max()
    }

    /// Returns all recovery points to offer, including the one before a mass deletion.
    pub(super) fn offered(&self) -> Vec<RecoverMoment> {
        let before_deletion = self.deletion.as_ref().map(|deletion| RecoverMoment {
            name: MomentName::Revision(deletion.before).to_string(),
            at: deletion.at,
            revision: Some(deletion.before),
            what: format!("before {} were deleted", deleted_objects(deletion)),
        });
        self.points.iter().cloned().chain(before_deletion).collect()
    }

    async fn try_read(&mut self, context: &Context<'_>, host: Option<&Host>) -> Result<(), Error> {
        let settings = context.settings;
        let cluster = &settings.config.cluster;
        let now = (context.clock)();
        let repository = settings.open().await?;

        let (periods, snapshots) = timeline::read(settings, &repository, now).await?;
        let (Some(last_period), Some(newest)) = (periods.last(), snapshots.first()) else {
            self.notes.push(format!("{} has no backup of {cluster}", repository.location()));
            return Ok(());
        };

        let identities = settings.identities().unwrap_or_default();
        let finder =
            Finder::new(&repository, cluster, &identities, now).with_memory(Memory::of(settings));
        let mut id = newest.went_back_from.unwrap_or(newest.id);
        self.points = recovery_points(&finder, last_period, newest).await;
        // `now` is ambiguous while several etcd clusters take turns saving under this name.
        if snapshots.iter().all(|summary| summary.other_cluster) {
            let candidates = newest_of_each_cluster(&finder, &snapshots).await?;
            let is_own = |member: &Member| match host {
                Some(host) => host.is_member(member),
                None => {
                    member.peer_urls.iter().any(|url| this_host::has_url(&context.host_name, url))
                }
            };
            let lists: Vec<_> = candidates.iter().map(|m| (m.revision, &m.members[..])).collect();
            if let Some(chosen) = successor(&lists, is_own).and_then(|index| candidates.get(index))
            {
                id = chosen.id;
                self.points = vec![newest_of_cluster(&finder, chosen).await];
            }
        }

        self.last_change = finder.last_change().await.unwrap_or_default();
        self.deletion = recent_deletion(&finder).await;
        self.notes.push(match snapshots.iter().filter_map(|summary| summary.proven_at).max() {
            Some(at) => format!("The last successful drill ran at {}", at.format("%F %T UTC")),
            None => "No drill has tested these backups".to_owned(),
        });

        self.snapshot = Some(repository.manifest(cluster, &id).await?.manifest);
        settings.identities()?;
        match KeySource::snapshot(&finder, &id).await {
            Ok(keys) => self.cluster_uid = cluster_uid(keys).await,
            Err(error) => self.notes.push(format!("Cannot open the newest snapshot: {error}")),
        }

        if !identities.is_empty() {
            self.files = saved_files(context, &repository, &finder, &snapshots, host).await?;
        }
        Ok(())
    }
}

/// Describes the objects of a deletion.
pub(super) fn deleted_objects(deletion: &MassDeletion) -> String {
    match &deletion.namespace {
        Some(namespace) => format!("{} objects in namespace {namespace}", deletion.keys.len()),
        None => format!("{} objects", deletion.keys.len()),
    }
}

async fn recovery_points(
    finder: &Finder<'_>,
    last_period: &TimelinePeriod,
    newest_snapshot: &SnapshotSummary,
) -> Vec<RecoverMoment> {
    let newest = RecoverMoment {
        name: MomentName::Now.to_string(),
        at: last_period.to,
        revision: last_period.last,
        what: describe_newest(last_period.to, finder.now),
    };

    let before_rollback = match finder.find(MomentName::Now, None).await {
        Ok(Some(found)) => found
            .set_back
            .filter(|lost| lost.is_told(last_period.last, finder.now))
            .map(|lost| (lost.name(found.history.cluster_id), lost.at, lost.revision)),
        _ => newest_snapshot.went_back_from.map(|id| (id.to_string(), id.time(), id.revision())),
    };
    let before_rollback = before_rollback.map(|(name, at, revision)| RecoverMoment {
        name,
        at,
        revision: Some(revision),
        what: "the last backup before etcd was rolled back".to_owned(),
    });

    let mut points: Vec<_> = before_rollback.into_iter().chain([newest]).collect();
    points.sort_by_key(|point| Reverse(point.revision));
    points
}

/// Returns the newest snapshot of each of the etcd clusters that saved most recently.
async fn newest_of_each_cluster(
    finder: &Finder<'_>,
    snapshots: &[SnapshotSummary],
) -> Result<Vec<Manifest>, Error> {
    let mut newest: Vec<Manifest> = Vec::new();
    for summary in snapshots.iter().filter(|summary| summary.cluster_id.is_some()) {
        let is_new = newest.iter().all(|known| known.cluster_id != summary.cluster_id);
        if is_new && newest.len() < MAX_CLUSTERS {
            newest.push(finder.repository.manifest(finder.cluster, &summary.id).await?.manifest);
        }
    }
    Ok(newest)
}

/// Returns the index of the cluster that has succeeded this host's, or of this host's own. Each
/// cluster is given by its revision and its members.
///
/// A restored cluster runs on a peer URL of the one it replaces, at a higher revision. A clone at
/// other addresses replaces nothing.
fn successor(
    clusters: &[(Revision, &[Member])],
    is_own: impl Fn(&Member) -> bool,
) -> Option<usize> {
    let lists = clusters.iter().map(|(_, members)| *members);
    let hosts: Vec<_> = lists.filter(|members| members.iter().any(&is_own)).flatten().collect();
    let is_related = |members: &[Member]| {
        members.iter().any(|member| hosts.iter().any(|host| is_same_host(host, member)))
    };

    let indexed = clusters.iter().enumerate();
    let best = indexed.max_by_key(|(_, (revision, members))| (is_related(members), *revision));
    best.map(|(index, _)| index)
}

/// Returns the newest recovery point of the etcd cluster whose newest snapshot this is.
async fn newest_of_cluster(finder: &Finder<'_>, snapshot: &Manifest) -> RecoverMoment {
    let found = finder.find(MomentName::Now, snapshot.cluster_id).await.ok().flatten();
    let at = found.as_ref().and_then(|found| found.at).unwrap_or(snapshot.id.time());
    let name = snapshot.cluster_id.map_or(snapshot.id.into(), SnapshotName::now_of);

    RecoverMoment {
        name: name.to_string(),
        at,
        revision: Some(found.map_or(snapshot.revision, |found| found.revision)),
        what: describe_newest(at, finder.now),
    }
}

fn describe_newest(at: DateTime<Utc>, now: DateTime<Utc>) -> String {
    let backups = data_loss::Backups { snapshot_at: Some(at), ..Default::default() };
    match potential_data_loss([backups], now) {
        Some(loss) => format!("the newest backup, {} s old", loss.period.as_secs()),
        None => "the newest backup, of unknown age because a clock is wrong".to_owned(),
    }
}

async fn recent_deletion(finder: &Finder<'_>) -> Option<MassDeletion> {
    // Without an identity this fails, which the note about the snapshot reports.
    last_mass_deletion(&deletion_history(finder, finder.now - DELETION_WINDOW).await.ok()?)
}

async fn saved_files(
    context: &Context<'_>,
    repository: &Repository,
    finder: &Finder<'_>,
    snapshots: &[SnapshotSummary],
    host: Option<&Host>,
) -> Result<Option<SavedFiles>, Error> {
    let is_complete = host.is_some_and(|host| host.missing_files().is_empty());
    let limit = if is_complete { MAX_SEARCHED_IF_COMPLETE } else { MAX_SEARCHED };
    let ids = snapshots.iter().map(|summary| summary.id).take(limit);

    let is_this_host = |saved: &Host| match host {
        Some(host) => saved.peer_urls == host.peer_urls,
        None => saved.peer_urls.split(',').any(|url| this_host::has_url(&context.host_name, url)),
    };
    Ok(SavedFiles::find(repository, finder.cluster, ids, finder.identities, is_this_host).await?)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::MemberId;

    use super::*;

    #[test]
    fn a_restored_cluster_succeeds_a_stale_one_and_a_clone_succeeds_nothing() {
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
        let (stale, restored, clone) = (members("a b c"), members("a"), members("x"));
        let clusters =
            [(Revision(9), &*stale), (Revision(100), &*restored), (Revision(200), &*clone)];

        for (own, expected) in [("a", 1), ("b", 1), ("x", 2), ("unknown", 2)] {
            assert_eq!(successor(&clusters, |member| member.peer_urls == [own]), Some(expected));
        }
    }
}
