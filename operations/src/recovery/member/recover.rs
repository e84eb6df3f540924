//! Recovers a cluster that has lost its quorum for good: the nodes declare what they have lost, a
//! person confirms one plan, and each node restores the same.
//!
//! The directory of a member that survived is worth more than last night's snapshot. So a plan
//! needs the word of every voter that its data are lost, or that of more than half of them and a
//! person's for each of the others.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use chrono::{DateTime, Utc};
use etcdr_repository::{Identities, Repository, SnapshotName, WriteCondition};
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{Bump, RestoreOptions, Selection, Target};
use etcdr_schemas::manifest::{ImageKind, Member};
use etcdr_schemas::recovery::{LossDeclaration, RECOVERY_FORMAT, RecoveryPlan};
use etcdr_schemas::report::History;
use etcdr_schemas::{
    ClusterId, ClusterName, HasNotices as _, Hidden, MemberId, Notice, NoticeKind, NoticeLevel,
    SnapshotId, Subcommand, message,
};
use futures_util::future::join_all;

use super::etcd_settings::EtcdSettings;
use super::moment::Folding;
use super::survivor::Survivor;
use crate::Clock;
pub use crate::Error;
use crate::archive::Finder;
use crate::recovery::restore::{self, Planned, Restorable};
use crate::setup::trust::memory::Memory;
use crate::snapshots::resolve::{Query, Stored, find_snapshot, select};
use crate::support::stop::StopFlag;

/// A plan that nobody has confirmed yet.
#[derive(Debug)]
pub struct Proposal {
    /// The plan.
    pub plan: RecoveryPlan,
    /// What the restore would warn of.
    pub warnings: Vec<String>,
    /// How the point in time was built, such as the lease TTLs that were guessed.
    pub notes: Vec<String>,
    /// The warnings and notes as typed values with stable codes.
    pub notices: Vec<Notice>,
    /// Why changes that are archived after the snapshot are left out, where they are.
    pub left_out: Option<Error>,
}

/// The voters of a lost cluster, as the declarations list them, and those of them that are silent.
/// A member that was replaced has the name of the one before it, and the later list knows it: what
/// the earlier one declared does not speak for it. Which list is later, the raft log says: machines
/// have different clocks.
fn voters(losses: &[LossDeclaration]) -> (Vec<Member>, Vec<Member>) {
    let declared: BTreeSet<MemberId> = losses.iter().map(|loss| loss.member_id).collect();
    let mut names = BTreeSet::new();
    let mut newest: Vec<_> = losses.iter().collect();
    newest.sort_by_key(|loss| std::cmp::Reverse((loss.raft_index, loss.declared_at)));
    let members = newest.into_iter().flat_map(|loss| &loss.members);
    let voters = members.filter(|member| !member.learner && names.insert(member.name.clone()));
    let voters: Vec<Member> = voters.cloned().collect();
    let silent = voters.iter().filter(|member| !declared.contains(&member.id)).cloned().collect();
    (voters, silent)
}

/// What a plan is made of.
pub struct Proposing<'a> {
    /// The repository, and the name of the cluster in it.
    pub repository: &'a Repository,
    /// That name.
    pub cluster: &'a ClusterName,
    /// The cluster that is lost.
    pub lost: ClusterId,
    /// The snapshot to restore; `None`: the newest state of that cluster.
    pub snapshot: Option<SnapshotName>,
    /// How that becomes a snapshot, where changes were archived after the newest one.
    pub folding: Folding<'a>,
    /// Names of members that a person gives up.
    pub given_up: &'a [String],
    /// Keys that open the snapshot.
    pub identities: &'a Identities,
    /// What this machine has seen of the repository.
    pub memory: &'a Memory,
    /// Token of the new cluster: fresh and random.
    pub token: String,
    /// The time.
    pub now: DateTime<Utc>,
}

impl Proposing<'_> {
    /// Makes a plan, and does not write it down.
    ///
    /// # Errors
    /// [`Error`].
    pub async fn propose(&self) -> Result<Proposal, Error> {
        if self.repository.write_condition() != WriteCondition::Kept {
            return Err(Error::NoCondition);
        }
        let losses = self.repository.losses(self.cluster, self.lost).await?;
        let (voters, silent) = voters(&losses);
        let declared = voters.len() - silent.len();
        let is_given_up = |member: &&Member| self.given_up.contains(&member.name);
        let names = silent.iter().filter(|member| !is_given_up(member));
        let names: Vec<String> = names.map(|member| member.name.clone()).collect();
        let connect = self.folding.settings.own_member()?;
        let asked = silent.iter().map(|member| Survivor::ask(&connect, member));
        let survivors: Vec<Survivor> = join_all(asked).await.into_iter().flatten().collect();
        if !names.is_empty() || declared * 2 <= voters.len() {
            let silent = silent.into_iter().map(|member| member.name).collect();
            return Err(Error::TooFewVoters { declared, voters: voters.len(), silent, survivors });
        }
        let kept = voters.iter().filter(|member| !silent.contains(member)).cloned().collect();
        let given_up = silent.into_iter().map(|member| member.name).collect();
        let mut proposal = self.plan(kept, given_up).await?;
        let restored = proposal.plan.snapshot.revision();
        let newer = survivors.iter().filter(|survivor| survivor.revision > restored);
        let lost = newer.map(|one| {
            NoticeKind::NodeNewerSurvivor
                .with(format!("{one}, but the plan restores the older revision {restored}"))
        });
        proposal.prepend_notices(lost);
        Ok(proposal)
    }

    async fn plan(&self, members: Vec<Member>, given_up: Vec<String>) -> Result<Proposal, Error> {
        let (repository, cluster) = (self.repository, self.cluster);
        let finder = Finder::new(repository, cluster, self.identities, self.now);
        let finder = finder.with_memory(self.memory.clone());
        let mut notices = Vec::from_iter(self.newer_in_secondary().await);
        let (snapshot, left_out) = match &self.snapshot {
            Some(name) => (self.snapshot_of(&finder, name, &mut notices).await?, None),
            None => self.newest(&finder, &mut notices).await?,
        };
        let name = SnapshotName::from(snapshot);
        let open = || restore::open(&finder, Restorable::Snapshot(&name));
        let (opened, _) = open().await?;
        let history = kept_history(repository, cluster, &snapshot).await?;
        let options = |bump| {
            let options = options(&members, &self.token, bump, Path::new("/no/such"), "", self.now);
            options.map(|options| RestoreOptions { selection: only(history), ..options })
        };
        let raised = opened.plan(options(Bump::AUTO)?)?.into_report();
        let bump = raised.bump.map_or(0, |bump| bump.by);
        // Once more as the nodes will: the id of the cluster follows from it.
        let report = open().await?.0.plan(options(Bump::By(bump))?)?.into_report();
        let urls = |name: &str| members.iter().find(|member| member.name == name);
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
                    client_urls: urls(&planned.name)
                        .map(|one| one.client_urls.clone())
                        .unwrap_or_default(),
                    learner: false,
                })
                .collect(),
            given_up,
            planned_at: self.now,
        };
        notices.retain(|notice| !report.notices.contains(notice));
        notices.extend(report.notices_at(NoticeLevel::Warning));
        Ok(Proposal {
            plan,
            warnings: Vec::new(),
            notes: Vec::new(),
            notices: Vec::new(),
            left_out,
        }
        .with_notices(notices))
    }

    /// Warns if a secondary repository has newer data. All nodes restore from the repository that
    /// holds the plan, so that data must be copied there first.
    async fn newer_in_secondary(&self) -> Option<Notice> {
        let name = self.snapshot.clone().unwrap_or(SnapshotName::now_of(self.lost));
        let settings = self.folding.settings;
        let secondary =
            Box::pin(select(settings, Query::new(&name, false), self.now)).await.secondary?;

        let copy = Subcommand::Copy.args(["--all", "--repository"]).value(&secondary);
        let copy = copy.args(["--to"]).value(settings.config.repository.called());
        Some(NoticeKind::ReplicaNotUsed.with(message![
            format!("repository {secondary} has newer data. To restore that data, first run "),
            copy
        ]))
    }

    /// Returns the snapshot that a name refers to. A point in time is saved as a new snapshot.
    async fn snapshot_of(
        &self,
        finder: &Finder<'_>,
        name: &SnapshotName,
        notices: &mut Vec<Notice>,
    ) -> Result<SnapshotId, Error> {
        let query = Query::new(name, false).in_archive_of(self.lost);
        let mut found_notices = Vec::new();
        let id = match query.find(finder, &mut found_notices).await? {
            Stored::Snapshot(snapshot) => snapshot.id,
            Stored::PointInTime(found) if found.revision == found.base.revision() => found.base,
            Stored::PointInTime(_) => return self.folding.save(finder, query, notices).await,
        };
        notices.extend(found_notices);
        Ok(id)
    }

    /// Returns the newest state of the lost cluster. If the archived changes cannot be used, it
    /// returns the newest snapshot and the reason.
    async fn newest(
        &self,
        finder: &Finder<'_>,
        notices: &mut Vec<Notice>,
    ) -> Result<(SnapshotId, Option<Error>), Error> {
        let latest = SnapshotName::latest_of(self.lost);
        let latest = find_snapshot(finder, &latest, notices).await?.id;

        let now = SnapshotName::now_of(self.lost);
        let query = Query::new(&now, false);
        let saved = match query.find(finder, &mut Vec::new()).await {
            Ok(Stored::PointInTime(found)) if found.revision > latest.revision() => {
                self.folding.save(finder, query, notices).await
            }
            Ok(_) => Ok(latest),
            Err(error) => Err(error),
        };
        Ok(match saved {
            Ok(snapshot) => (snapshot, None),
            Err(error) => (latest, Some(error)),
        })
    }
}

/// Which revisions of a snapshot are restored. One that was made of archived changes may have more
/// of them than fit into etcd's quota.
async fn kept_history(
    repository: &Repository,
    cluster: &ClusterName,
    snapshot: &SnapshotId,
) -> Result<History, Error> {
    let manifest = repository.manifest(cluster, snapshot).await?.manifest;
    Ok(if manifest.kind == ImageKind::Imported { History::Current } else { History::All })
}

fn only(history: History) -> Selection {
    Selection { history, ..Selection::default() }
}

/// How the members of a plan are restored. Equal on all nodes, but for the target.
fn options(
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
    let initial = InitialCluster::parse(&pairs.collect::<Vec<_>>().join(","))?;
    let first = initial.names().next().unwrap_or_default().to_owned();
    let target = Target {
        name: if name.is_empty() { first } else { name.to_owned() },
        data_dir: data_dir.to_owned(),
        wal_dir: None,
        advertise: None,
    };
    let options = RestoreOptions::new(String::new(), initial, token.to_owned(), vec![target], now);
    Ok(RestoreOptions { bump, mark_compacted: matches!(bump, Bump::By(1..)), ..options })
}

/// The plan that was confirmed for a lost cluster; `None` when there is none.
///
/// # Errors
/// [`Error::NoPlan`] when something else is in its place, and those of the repository.
pub async fn confirmed(
    repository: &Repository,
    cluster: &ClusterName,
    lost: ClusterId,
) -> Result<Option<RecoveryPlan>, Error> {
    repository.recovery_plan(cluster, lost).await.map_err(|error| match error {
        etcdr_repository::Error::Damaged { key, reason, .. } => Error::NoPlan { key, reason },
        other => other.into(),
    })
}

/// The restore of a plan that this machine comes to as well. Nothing is changed yet.
pub struct Prepared {
    planned: Planned,
    beside: PathBuf,
}

impl Prepared {
    /// Opens the snapshot of a plan, and compares what its restore comes to with the plan.
    ///
    /// # Errors
    /// [`Error::PlanDiffers`] for a plan that says something else, and those of a restore.
    pub async fn new(
        repository: &Repository,
        (cluster, plan): (&ClusterName, &RecoveryPlan),
        etcd: &EtcdSettings,
        identities: &Identities,
        memory: &Memory,
        now: DateTime<Utc>,
    ) -> Result<Self, Error> {
        let name = SnapshotName::from(plan.snapshot);
        let finder = Finder::new(repository, cluster, identities, now).with_memory(memory.clone());
        let (opened, _) = restore::open(&finder, Restorable::Snapshot(&name)).await?;
        // What was moved aside lies in the data directory, so the new data are written within it.
        let beside = etcd.data_dir().join("recovered");
        let own = plan.members.iter().find(|member| member.name == etcd.name());
        let own = own.map_or("", |member| member.name.as_str());
        let bump = Bump::By(plan.bump);
        let options = options(&plan.members, &plan.token, bump, &beside, own, now)?;
        let selection = only(kept_history(repository, cluster, &plan.snapshot).await?);
        let planned = opened.plan(RestoreOptions { selection, ..options })?;
        let found = planned.report().cluster_id;
        if found != plan.cluster_id {
            return Err(Error::PlanDiffers { found, planned: plan.cluster_id });
        }
        Ok(Self { planned, beside })
    }

    /// Restores it into the data directory of its member, which is free.
    ///
    /// # Errors
    /// [`Error`]; the directory is as it was then.
    pub async fn carry_out(self, etcd: &EtcdSettings, clock: Arc<Clock>) -> Result<(), Error> {
        let Self { planned, beside } = self;
        remove(&beside).map_err(Error::Install)?;
        planned.carry_out(clock, Arc::new(Hidden), &StopFlag::default()).await?;
        put_in_place(&beside, etcd).map_err(Error::Install)
    }
}

fn remove(dir: &Path) -> io::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// Gives the restored data the names under which etcd looks for them: the log first, the database
/// with one last rename.
fn put_in_place(beside: &Path, etcd: &EtcdSettings) -> io::Result<()> {
    if let Some(wal_dir) = etcd.wal_dir() {
        let inner = beside.join("member/wal");
        fs::create_dir_all(&wal_dir)?;
        for entry in fs::read_dir(&inner)? {
            let entry = entry?;
            let to = wal_dir.join(entry.file_name());
            fs::copy(entry.path(), &to)?;
            fs::File::open(to)?.sync_all()?;
        }
        fs::remove_dir_all(inner)?;
    }
    fs::rename(beside.join("member"), etcd.data_dir().join("member"))?;
    fs::File::open(etcd.data_dir())?.sync_all()?;
    // The receipt of the restore may be in it; nobody needs it here.
    remove(beside)
}

etcdr_schemas::has_notices!(Proposal { warnings: Warning, notes: Note });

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

    /// Seen at this index, with the clock of a machine that goes backwards.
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
    fn who_is_silent_is_asked_for_and_old_declarations_do_not_speak_for_new_members() {
        let silent = |losses: &[LossDeclaration]| {
            let (voters, silent) = voters(losses);
            (voters.len(), silent.iter().map(|member| member.id.0).collect::<Vec<_>>())
        };
        let all = [loss(1, &[1, 2, 3], 1), loss(2, &[1, 2, 3], 2), loss(3, &[1, 2, 3], 3)];
        assert_eq!(silent(&all), (3, vec![]));
        assert_eq!(silent(&all[..2]), (3, vec![3]));
        // Member 3 was lost long ago and came back as 4.
        let mut later = [loss(3, &[1, 2, 3], 1), loss(1, &[1, 2, 4], 9), loss(2, &[1, 2, 4], 9)];
        later[1..].iter_mut().for_each(|loss| loss.members[2].name = "m3".to_owned());
        assert_eq!(silent(&later), (3, vec![4]));
        // A learner has no say.
        assert_eq!(silent(&[loss(1, &[1, 9], 1)]), (1, vec![]));
    }
}
