//! What `recover` reads before it decides: the repository, the host and etcd. Nothing is changed.

use std::cmp::Reverse;
use std::path::{Path, PathBuf};

use chrono::TimeDelta;
use etcdr_agent::pages::format::relative;
use etcdr_operations::archive::{MomentName, deletion_history, last_mass_deletion};
use etcdr_operations::data_loss::{self, potential_data_loss};
use etcdr_operations::kubeadm::Host;
use etcdr_operations::recover::{self, Journal, Members, Recovery, SavedFiles, Survey};
use etcdr_repository::Repository;
use etcdr_restore_engine::quote;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{RecoverMoment, SnapshotSummary, TimelinePeriod};

use crate::commands::restore::targets::is_of_this_host;
use crate::commands::timeline::periods;
use crate::context;
use crate::failure::Result;
use crate::options::Global;
use crate::resolve::finder;

/// How far back deletions are looked for, to offer the moment before them.
const DELETIONS_OF: TimeDelta = TimeDelta::hours(6);
/// Snapshots in which the lost files of a host are looked for: other hosts may have taken most.
const SEARCHED: usize = 200;
/// Where packages and distributions keep etcd's data.
const DATA_DIRS: [&str; 4] = [
    "/var/lib/etcd",
    "/var/lib/etcd/default",
    "/var/lib/rancher/k3s/server/db/etcd",
    "/var/lib/rancher/rke2/server/db/etcd",
];

/// All that is known before anything is decided.
pub(super) struct Situation {
    /// By its manifests, or by those that it has lost; `None` for a host without kubeadm's.
    pub(super) host: Option<Host>,
    pub(super) journal: Option<Journal>,
    pub(super) backups: Backups,
    pub(super) members: Members,
    pub(super) survey: Survey,
}

impl Situation {
    pub(super) async fn read(
        global: &Global,
        recovery: &Recovery,
        data_dir: Option<&Path>,
    ) -> Result<Self> {
        let (host, journal) = (recovery.host()?, recovery.journal()?);
        let mut backups = Backups::default();
        if let Err(error) = backups.read(global, host.as_ref()).await {
            backups.notes.push(format!("the backups cannot be read: {error:#}"));
        }
        let host = host.or_else(|| backups.files.as_ref()?.host.clone());
        let (connect, data_dir) = match &host {
            Some(host) => (host.connect(), host.data_dir.clone()),
            None => (global.settings.own_member()?, data_dir.map_or_else(usual_dir, PathBuf::from)),
        };
        let members = Members::ask(&connect, host.as_ref(), backups.snapshot.as_ref()).await;
        let known = backups.moments.iter().filter_map(|moment| moment.revision).max();
        let mut survey = Survey::of(&members, &data_dir, known);
        if let Some(saved) = &backups.files {
            let lost = saved.files.iter().filter(|file| recovery.lacks(file));
            survey.restorable = lost.map(|file| file.path.clone()).collect();
            survey.other_authorities = saved.other_authorities();
        }
        if let Some(host) = &host {
            survey.add_host(host, context::now());
        }
        Ok(Self { host, journal, backups, members, survey })
    }

    /// The databases on this host, the furthest first, each beside the newest backup.
    pub(super) fn survivors(&self) -> Vec<String> {
        let all = recover::databases(&self.survey.data_dir).into_iter();
        let mut all: Vec<_> =
            all.map(|path| (Reverse(recover::revision_of(&path)), path)).collect();
        all.sort();
        let describe = |(Reverse(revision), path): (Reverse<Option<_>>, PathBuf)| {
            let path = path.display().to_string();
            let path = path.trim_end_matches("/snap/db").trim_end_matches("/member");
            let Some(etcdr_schemas::Revision(revision)) = revision else {
                return format!("{path} cannot be read");
            };
            let beside = match self.survey.known.map(|known| revision.saturating_sub(known.0)) {
                None => String::new(),
                Some(0) => ", as the backups".to_owned(),
                Some(ahead @ 1..) => format!(", {ahead} ahead of the backups"),
                Some(behind) => format!(", {} behind the backups", behind.unsigned_abs()),
            };
            format!("{path}: revision {revision}{beside}")
        };
        all.into_iter().map(describe).collect()
    }
}

fn usual_dir() -> PathBuf {
    let has_data = |dir: &&&str| Path::new(dir).join("member").is_dir();
    let exists = |dir: &&&str| Path::new(dir.trim_end_matches("/db/etcd")).is_dir();
    let found = DATA_DIRS.iter().find(has_data).or_else(|| DATA_DIRS.iter().rfind(exists));
    found.unwrap_or(&DATA_DIRS[0]).into()
}

/// What the repository has.
#[derive(Default)]
pub(super) struct Backups {
    /// What can be restored, the one to begin with first.
    pub(super) moments: Vec<RecoverMoment>,
    /// The command that brings the last deleted objects back.
    pub(super) undelete: Option<String>,
    /// The newest snapshot before etcd lost its data, for its members.
    snapshot: Option<Manifest>,
    pub(super) files: Option<SavedFiles>,
    /// When a restore was proven, and what could not be read.
    pub(super) notes: Vec<String>,
}

impl Backups {
    /// What was read before an error stays.
    async fn read(&mut self, global: &Global, host: Option<&Host>) -> Result<()> {
        let (repository, cluster) = (global.open().await?, &global.cluster);
        let (periods, snapshots) = periods(global, &repository).await?;
        let (Some(last), Some(newest)) = (periods.last(), snapshots.first()) else {
            self.notes.push(format!("{} has no backup of {cluster}", repository.location()));
            return Ok(());
        };
        self.read_moments(global, &repository, last, newest).await;
        self.notes.push(match snapshots.iter().filter_map(|one| one.proven_at).max() {
            Some(at) => format!("a drill has proven a restore {}", relative(at, context::now())),
            None => "no drill has proven these backups".to_owned(),
        });
        let id = newest.went_back_from.unwrap_or(newest.id);
        let snapshot = self.snapshot.insert(repository.manifest(cluster, &id).await?.manifest);
        let identities = global.identities()?;
        if let Err(error) = repository.open_image(&snapshot.image, &identities).await {
            self.notes.push(format!("the newest snapshot does not open: {error}"));
        }
        if identities.is_empty() {
            return Ok(());
        }
        let is_whole = host.is_some_and(|host| host.missing_files().is_empty());
        let ids = snapshots.iter().map(|one| one.id).take(if is_whole { 5 } else { SEARCHED });
        let is_this_host = |saved: &Host| match host {
            Some(host) => saved.peer_urls == host.peer_urls,
            None => saved.peer_urls.split(',').any(is_of_this_host),
        };
        self.files = SavedFiles::find(&repository, cluster, ids, &identities, is_this_host).await?;
        Ok(())
    }

    /// The newest moment, the last one before etcd lost its data, and the one before keys were
    /// deleted in numbers.
    async fn read_moments(
        &mut self,
        global: &Global,
        repository: &Repository,
        last: &TimelinePeriod,
        snapshot: &SnapshotSummary,
    ) {
        let now = context::now();
        let backups = data_loss::Backups { snapshot_at: Some(last.to), ..Default::default() };
        let what = match potential_data_loss([backups], now).map(|loss| loss.period.as_secs()) {
            Some(lost) => format!("the newest: what was written in the last {lost} s is lost"),
            None => "the newest: its age is unknown, because a clock is wrong".to_owned(),
        };
        let newest =
            RecoverMoment { name: "now".to_owned(), at: last.to, revision: last.last, what };
        let identities = global.identities().unwrap_or_default();
        let finder = finder(global, repository, &identities);
        let before = match finder.find(MomentName::Now, None).await {
            Ok(Some(found)) => found
                .set_back
                .filter(|lost| lost.is_told(last.last, now))
                .map(|lost| (lost.name(found.history.cluster_id), lost.at, lost.revision)),
            _ => snapshot.went_back_from.map(|id| (id.to_string(), id.time(), id.revision())),
        };
        let before = before.map(|(name, at, revision)| RecoverMoment {
            name,
            at,
            revision: Some(revision),
            what: "before etcd lost its data and began anew".to_owned(),
        });
        let mut moments: Vec<_> = [before, Some(newest)].into_iter().flatten().collect();
        // Whoever has more since was restored, or has gone on.
        moments.sort_by_key(|moment| Reverse(moment.revision));
        // Without a key nobody can read them; that is said when it is needed.
        if let Ok(history) = deletion_history(&finder, now - DELETIONS_OF).await
            && let Some(deletions) = last_mass_deletion(&history)
        {
            let namespace = deletions.namespace.as_deref();
            let words = deletions.undelete_arguments();
            let objects = words.iter().map(|word| quote(word)).collect::<Vec<_>>().join(" ");
            self.undelete = Some(format!("etcdr undelete @r{} {objects}", deletions.before));
            let place = namespace.map(|name| format!(" of namespace {name}")).unwrap_or_default();
            let what = format!("before {} keys{place} were deleted", deletions.keys.len());
            moments.push(RecoverMoment {
                name: format!("@r{}", deletions.before),
                at: deletions.at,
                revision: Some(deletions.before),
                what,
            });
        }
        self.moments = moments;
    }
}
