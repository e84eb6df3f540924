//! Recovers a cluster that has permanently lost its quorum. The supervisors declare that their data
//! is lost, the operator confirms one plan, and every supervisor restores that plan.
//!
//! The data directory of a surviving member is usually newer than the last snapshot. A plan
//! therefore requires a loss declaration from every voting member. Alternatively, more than half of
//! them must declare a loss, and the operator must give up each of the others.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use chrono::{DateTime, Utc};
use etcdr_backup::Error as BackupError;
use etcdr_backup::archive::Finder;
use etcdr_backup::lookup::{Query, Stored, find_snapshot, select_repository};
use etcdr_repository::{Identities, Repository, SnapshotName, WriteCondition};
use etcdr_restore_engine::durable;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{Bump, RestoreOptions, Selection, Target};
use etcdr_schemas::manifest::{ImageKind, Member};
use etcdr_schemas::recovery::{LossDeclaration, RECOVERY_FORMAT, RecoveryPlan};
use etcdr_schemas::report::History;
use etcdr_schemas::{
    ClusterId, ClusterName, HasNotices as _, MemberId, NoProgress, Notice, NoticeKind, NoticeLevel,
    SnapshotId, Subcommand, message,
};
use etcdr_setup::Clock;
use etcdr_setup::support::skipped::is_about_skipped_data;
use etcdr_setup::support::stop::StopFlag;
use etcdr_setup::trust::memory::Memory;
use futures_util::future::join_all;

use super::etcd_settings::EtcdSettings;
use super::point_import::PointInTimeImport;
use super::survivor::Survivor;
use crate::Error;
use crate::restore::{self, PlannedRestore, Restorable};

/// A recovery plan that the operator has not confirmed yet.
#[derive(Debug)]
pub struct Proposal {
    /// The proposed plan.
    pub plan: RecoveryPlan,
    /// The warnings that the restore would report, and notes on how the point in time was built,
    /// such as the lease TTLs that were guessed.
    pub notices: Vec<Notice>,
    /// The error that prevented the use of changes archived after the snapshot. `None` if no such
    /// error occurred.
    pub left_out: Option<Error>,
}

impl Proposal {
    /// Returns the reason why the plan may lack newer data that is in the repository, if it may.
    #[must_use]
    pub fn omission(&self) -> Option<String> {
        let skipped = self.notices.iter().find(|notice| is_about_skipped_data(notice));
        self.left_out.as_ref().map(Error::to_string).or(skipped.map(|it| it.text.to_string()))
    }
}

/// Returns all voting members of a lost cluster, and those among them that have not declared a
/// loss.
///
/// A replacement member has the same name as its predecessor, and the predecessor's declaration
/// does not apply to it. For each name, the newest member list therefore takes precedence. The
/// lists are ordered by Raft index first, because the clocks of the hosts may differ.
fn all_and_undeclared_voters(losses: &[LossDeclaration]) -> (Vec<Member>, Vec<Member>) {
    let mut newest_first: Vec<_> = losses.iter().collect();
    newest_first.sort_by_key(|loss| std::cmp::Reverse((loss.raft_index, loss.declared_at)));

    let mut seen_names = BTreeSet::new();
    let voters: Vec<Member> = newest_first
        .into_iter()
        .flat_map(|loss| &loss.members)
        .filter(|member| !member.learner && seen_names.insert(member.name.clone()))
        .cloned()
        .collect();

    let declared: BTreeSet<MemberId> = losses.iter().map(|loss| loss.member_id).collect();
    let undeclared =
        voters.iter().filter(|member| !declared.contains(&member.id)).cloned().collect();
    (voters, undeclared)
}

/// The inputs for proposing a recovery plan.
pub struct ProposalRequest<'a> {
    /// The repository that contains the backups and the loss declarations.
    pub repository: &'a Repository,
    /// The name of the cluster in the repository.
    pub cluster: &'a ClusterName,
    /// The ID of the etcd cluster that has lost its quorum.
    pub lost: ClusterId,
    /// The snapshot or point in time to restore, or `None` for the newest recovery point.
    pub snapshot: Option<SnapshotName>,
    /// The inputs for saving a point in time as a snapshot, if the plan restores archived changes.
    pub folding: PointInTimeImport<'a>,
    /// The names of the members that the operator gives up.
    pub given_up: &'a [String],
    /// The keys that decrypt the snapshot.
    pub identities: &'a Identities,
    /// This host's local state for the repository.
    pub memory: &'a Memory,
    /// A new, random token for the restored cluster.
    pub token: String,
    /// The current time.
    pub now: DateTime<Utc>,
}

impl ProposalRequest<'_> {
    /// Builds a recovery plan, without storing the plan in the repository.
    ///
    /// # Errors
    /// Returns [`Error::NoCondition`] if the storage backend does not support conditional writes,
    /// and [`Error::TooFewVoters`] if too few members have declared a loss. Also returns an error
    /// if the restore cannot be planned.
    pub async fn propose(&self) -> Result<Proposal, Error> {
        if self.repository.write_condition() != WriteCondition::Kept {
            return Err(Error::NoCondition);
        }

        let losses = self.repository.losses(self.cluster, self.lost).await?;
        let (voters, undeclared) = all_and_undeclared_voters(&losses);
        let declared = voters.len() - undeclared.len();
        let are_rest_given_up =
            undeclared.iter().all(|member| self.given_up.contains(&member.name));

        let connect = self.folding.settings.own_member()?;
        let queries = undeclared.iter().map(|member| Survivor::query(&connect, member));
        let survivors: Vec<Survivor> = join_all(queries).await.into_iter().flatten().collect();
        if !are_rest_given_up || declared * 2 <= voters.len() {
            let silent = undeclared.into_iter().map(|member| member.name).collect();
            return Err(Error::TooFewVoters { declared, voters: voters.len(), silent, survivors });
        }

        let members =
            voters.iter().filter(|member| !undeclared.contains(member)).cloned().collect();
        let given_up = undeclared.into_iter().map(|member| member.name).collect();
        let mut proposal = self.plan_new_cluster(members, given_up).await?;

        let restored = proposal.plan.snapshot.revision();
        let newer_survivors = survivors.iter().filter(|survivor| survivor.revision > restored);
        let warnings = newer_survivors.map(|survivor| {
            NoticeKind::NodeNewerSurvivor
                .with(format!("{survivor}, but the plan restores the older revision {restored}"))
        });
        proposal.notices = warnings.chain(proposal.notices).collect();
        Ok(proposal)
    }

    /// Selects the snapshot, and plans its restore as a new cluster of `members`.
    async fn plan_new_cluster(
        &self,
        members: Vec<Member>,
        given_up: Vec<String>,
    ) -> Result<Proposal, Error> {
        let Self { repository, cluster, .. } = *self;
        let finder = Finder::new(repository, cluster, self.identities, self.now);
        let finder = finder.with_memory(self.memory.clone());
        let mut notices = Vec::from_iter(self.newer_replica_warning().await);
        let (snapshot, left_out) = match &self.snapshot {
            Some(name) => (self.resolve_to_snapshot(&finder, name, &mut notices).await?, None),
            None => self.snapshot_of_newest_state(&finder, &mut notices).await?,
        };

        let open = || restore::open(&finder, Restorable::Snapshot(snapshot));
        let (opened, _) = open().await?;
        let history = revision_history_to_restore(repository, cluster, &snapshot).await?;
        let options_with_bump = |bump| {
            let options =
                restore_options(&members, &self.token, bump, Path::new("/no/such"), "", self.now);
            let selection = selection_with_history(history);
            options.map(|options| RestoreOptions { selection, ..options })
        };

        let auto_bump_report = opened.plan(options_with_bump(Bump::AUTO)?)?.into_report();
        let bump = auto_bump_report.bump.map_or(0, |bump| bump.by);
        // Plan again with a fixed bump, exactly as the supervisors will, because the new cluster's
        // ID is derived from that plan.
        let report = open().await?.0.plan(options_with_bump(Bump::By(bump))?)?.into_report();

        let find_member = |name: &str| members.iter().find(|member| member.name == name);
        let plan = RecoveryPlan {
            format: RECOVERY_FORMAT,
            lost: self.lost,
            repository_id: None,
            snapshot,
            token: self.token.clone(),
            bump,
            cluster_id: report.cluster_id,
            members: report
                .members
                .iter()
                .map(|planned| Member {
                    id: planned.id,
                    name: planned.name.clone(),
                    peer_urls: planned.peer_urls.clone(),
                    client_urls: find_member(&planned.name)
                        .map(|member| member.client_urls.clone())
                        .unwrap_or_default(),
                    learner: false,
                })
                .collect(),
            given_up,
            planned_at: self.now,
        };

        notices.retain(|notice| !report.notices.contains(notice));
        notices.extend(report.notices_at(NoticeLevel::Warning));
        Ok(Proposal { plan, notices, left_out })
    }

    /// Returns a warning if a replica has newer data. All hosts restore from the repository that
    /// contains the plan, so the newer data must be copied there first.
    async fn newer_replica_warning(&self) -> Option<Notice> {
        let name = self.snapshot.clone().unwrap_or(SnapshotName::now_of(self.lost));
        let settings = self.folding.settings;
        let query = Query::new(&name, false);
        let (selection, _) = Box::pin(select_repository(settings, query, self.now)).await;
        let secondary = selection.secondary?;

        let copy = Subcommand::Copy.args(["--all", "--repository"]).value(&secondary);
        let copy = copy.args(["--to"]).value(settings.config.repository.display_name());
        Some(NoticeKind::ReplicaNotUsed.with(message![
            format!("repository {secondary} has newer data. To restore that data, first run "),
            copy
        ]))
    }

    /// Returns the snapshot that `name` refers to. A point in time is first saved as a new
    /// snapshot.
    async fn resolve_to_snapshot(
        &self,
        finder: &Finder<'_>,
        name: &SnapshotName,
        notices: &mut Vec<Notice>,
    ) -> Result<SnapshotId, Error> {
        let query = Query::new(name, false).in_archive_of(self.lost);
        let mut lookup_notices = Vec::new();
        let id = match Box::pin(query.choose(finder, &mut lookup_notices)).await? {
            Stored::Snapshot(snapshot) => snapshot.id,
            Stored::PointInTime(point) if point.revision == point.base.revision() => point.base,
            Stored::PointInTime(_) => {
                return self.folding.save_as_snapshot(finder, query, notices).await;
            }
        };
        notices.extend(lookup_notices);
        Ok(id)
    }

    /// Returns a snapshot of the lost cluster's newest state, saving one from the change archive if
    /// necessary. If the archived changes cannot be used, returns the newest existing snapshot
    /// together with the error.
    async fn snapshot_of_newest_state(
        &self,
        finder: &Finder<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<(SnapshotId, Option<Error>), Error> {
        let latest = SnapshotName::latest_of(self.lost);
        let latest = find_snapshot(finder, &latest, notices).await?.id;

        let now = SnapshotName::now_of(self.lost);
        let query = Query::new(&now, false);
        let mut lookup_notices = Vec::new();
        let saved = match Box::pin(query.choose(finder, &mut lookup_notices)).await {
            Ok(Stored::PointInTime(point)) if point.revision > latest.revision() => {
                self.folding.save_as_snapshot(finder, query, notices).await
            }
            Ok(_) => Ok(latest),
            Err(error @ BackupError::AmbiguousName(_)) => return Err(error.into()),
            Err(error) => Err(error.into()),
        };
        lookup_notices.retain(|notice| is_about_skipped_data(notice) && !notices.contains(notice));
        notices.extend(lookup_notices);
        Ok(match saved {
            Ok(snapshot) => (snapshot, None),
            Err(error) => (latest, Some(error)),
        })
    }
}

/// Returns the revision history to restore from a snapshot. From an imported snapshot, only the
/// current version of each key is restored, because a snapshot built from archived changes may
/// contain more history than fits into etcd's quota.
async fn revision_history_to_restore(
    repository: &Repository,
    cluster: &ClusterName,
    snapshot: &SnapshotId,
) -> Result<History, Error> {
    let manifest = repository.manifest(cluster, snapshot).await?.manifest;
    Ok(if manifest.kind == ImageKind::Imported { History::Current } else { History::All })
}

fn selection_with_history(history: History) -> Selection {
    Selection { history, ..Selection::default() }
}

/// Returns the options for restoring the member `name` into `data_dir`. An empty `name` selects the
/// first member. All hosts use the same options, except for the target.
fn restore_options(
    members: &[Member],
    token: &str,
    bump: Bump,
    data_dir: &Path,
    name: &str,
    now: DateTime<Utc>,
) -> Result<RestoreOptions, Error> {
    let pairs = members
        .iter()
        .flat_map(|member| member.peer_urls.iter().map(|url| format!("{}={url}", member.name)));
    let initial_cluster = InitialCluster::parse(&pairs.collect::<Vec<_>>().join(","))?;

    let first_name = initial_cluster.names().next().unwrap_or_default().to_owned();
    let target = Target {
        name: if name.is_empty() { first_name } else { name.to_owned() },
        data_dir: data_dir.to_owned(),
        wal_dir: None,
        advertise: None,
    };

    let options =
        RestoreOptions::new(String::new(), initial_cluster, token.to_owned(), vec![target], now);
    Ok(RestoreOptions { bump, mark_compacted: matches!(bump, Bump::By(1..)), ..options })
}

/// Reads the confirmed recovery plan for a lost cluster. Returns `None` if no plan has been
/// confirmed.
///
/// # Errors
/// Returns [`Error::NoPlan`] if the stored object is not a valid plan, or an error from the
/// repository.
pub async fn read_confirmed_plan(
    repository: &Repository,
    cluster: &ClusterName,
    lost: ClusterId,
) -> Result<Option<RecoveryPlan>, Error> {
    repository.recovery_plan(cluster, lost).await.map_err(|error| match error {
        etcdr_repository::Error::Damaged { key, reason, .. } => Error::NoPlan { key, reason },
        other => other.into(),
    })
}

/// A restore that this host has planned and found to match the confirmed plan. Nothing has been
/// written yet.
pub struct PreparedRestore {
    planned: PlannedRestore,
    /// The directory into which the data is restored before it is moved into place.
    staging_dir: PathBuf,
}

impl PreparedRestore {
    /// Opens the snapshot of a confirmed plan, plans its restore on this host, and checks that the
    /// result matches the confirmed plan.
    ///
    /// # Errors
    /// Returns [`Error::PlanDiffers`] if the restore would create a different cluster ID, or an
    /// error if the restore cannot be planned.
    pub async fn new(
        repository: &Repository,
        (cluster, plan): (&ClusterName, &RecoveryPlan),
        etcd: &EtcdSettings,
        identities: &Identities,
        memory: &Memory,
        now: DateTime<Utc>,
    ) -> Result<Self, Error> {
        let finder = Finder::new(repository, cluster, identities, now).with_memory(memory.clone());
        let (opened, _) = restore::open(&finder, Restorable::Snapshot(plan.snapshot)).await?;

        // Stage the new data inside the data directory, because that directory cannot be replaced:
        // it contains the data that was moved aside.
        let staging_dir = etcd.data_dir().join("recovered");
        let own_member = plan.members.iter().find(|member| member.name == etcd.name());
        let own_name = own_member.map_or("", |member| member.name.as_str());
        let bump = Bump::By(plan.bump);
        let options =
            restore_options(&plan.members, &plan.token, bump, &staging_dir, own_name, now)?;
        let selection = selection_with_history(
            revision_history_to_restore(repository, cluster, &plan.snapshot).await?,
        );
        let planned = opened.plan(RestoreOptions { selection, ..options })?;

        let cluster_id = planned.report().cluster_id;
        if cluster_id != plan.cluster_id {
            return Err(Error::PlanDiffers { found: cluster_id, planned: plan.cluster_id });
        }
        Ok(Self { planned, staging_dir })
    }

    /// Restores the snapshot into the member's data directory, which must not contain a member's
    /// data.
    ///
    /// # Errors
    /// Returns an error if the restore fails. The data directory is then left as it was.
    pub async fn carry_out(self, etcd: &EtcdSettings, clock: Arc<Clock>) -> Result<(), Error> {
        let Self { planned, staging_dir } = self;
        remove_dir_if_present(&staging_dir).map_err(Error::Install)?;
        planned.carry_out(clock, Arc::new(NoProgress), &StopFlag::default()).await?;
        install_restored_data(&staging_dir, etcd).map_err(Error::Install)
    }
}

fn remove_dir_if_present(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Moves the restored data to the paths where etcd expects it. An external WAL is copied first, and
/// a final rename then commits the database.
fn install_restored_data(staging_dir: &Path, etcd: &EtcdSettings) -> io::Result<()> {
    if let Some(wal_dir) = etcd.wal_dir() {
        let staged_wal_dir = staging_dir.join("member/wal");
        fs::create_dir_all(&wal_dir)?;
        for entry in fs::read_dir(&staged_wal_dir)? {
            let entry = entry?;
            let destination = wal_dir.join(entry.file_name());
            fs::copy(entry.path(), &destination)?;
            durable::sync(&destination)?;
        }
        // The directory's entries, and a new directory itself, must be durable before the commit.
        for directory in wal_dir.ancestors().take(2).filter(|path| !path.as_os_str().is_empty()) {
            durable::sync(directory)?;
        }
        fs::remove_dir_all(staged_wal_dir)?;
    }

    fs::rename(staging_dir.join("member"), etcd.data_dir().join("member"))?;
    durable::sync(etcd.data_dir())?;

    // The staging directory may still contain the restore receipt, which is not needed here.
    remove_dir_if_present(staging_dir)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::RaftIndex;

    use super::*;

    fn member(id: u64) -> Member {
        Member {
            id: MemberId(id),
            name: format!("m{id}"),
            peer_urls: vec![format!("http://{id}:2380")],
            client_urls: Vec::new(),
            learner: id > 8,
        }
    }

    /// Returns a loss declaration made at Raft index `index`. Its time decreases as the index
    /// increases, to simulate clock skew.
    fn loss(id: u64, members: &[u64], index: u64) -> LossDeclaration {
        LossDeclaration {
            format: RECOVERY_FORMAT,
            cluster_id: ClusterId(1),
            member_id: MemberId(id),
            members: members.iter().map(|id| member(*id)).collect(),
            repository_id: None,
            why: String::new(),
            raft_index: RaftIndex(index),
            declared_at: DateTime::from_timestamp(1000 - index.cast_signed(), 0).unwrap(),
        }
    }

    #[test]
    fn undeclared_voters_include_replacements_and_exclude_learners() {
        let undeclared = |losses: &[LossDeclaration]| {
            let (voters, undeclared) = all_and_undeclared_voters(losses);
            (voters.len(), undeclared.iter().map(|member| member.id.0).collect::<Vec<_>>())
        };

        let all = [loss(1, &[1, 2, 3], 1), loss(2, &[1, 2, 3], 2), loss(3, &[1, 2, 3], 3)];
        assert_eq!(undeclared(&all), (3, vec![]));
        assert_eq!(undeclared(&all[..2]), (3, vec![3]));

        // Member 3 was lost long ago, and rejoined as member 4 under the same name.
        let mut later = [loss(3, &[1, 2, 3], 1), loss(1, &[1, 2, 4], 9), loss(2, &[1, 2, 4], 9)];
        later[1..].iter_mut().for_each(|loss| loss.members[2].name = "m3".to_owned());
        assert_eq!(undeclared(&later), (3, vec![4]));

        // Learners are not counted as voters.
        assert_eq!(undeclared(&[loss(1, &[1, 9], 1)]), (1, vec![]));
    }
}
