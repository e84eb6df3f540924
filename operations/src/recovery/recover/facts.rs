//! Everything that is known before a recovery is planned, and what follows from it about lineage.
//!
//! Revisions are comparable only within one lineage. Data is *foreign* if its `kube-system`
//! namespace has another UID, and *behind* if its revision is below one that is known from the
//! backups or from this host's disk.

use std::path::PathBuf;

use etcdr_schemas::{ClusterId, MemberId, Revision};

use super::backups::Backups;
use super::declarations::Declarations;
use super::health::HostHealth;
use super::journal::Journal;
use super::local::LocalDatabase;
use super::members::{MemberState, MemberStatus, Peer};
use crate::kubernetes::kubeadm::Host;

/// The state of this host, the cluster and the backups.
#[derive(Debug, Clone)]
pub(super) struct Facts {
    /// The name of this host's member, or else of the host.
    pub(super) name: String,
    /// From the manifests on disk or in a snapshot; `None` without kubeadm's manifests.
    pub(super) host: Option<Host>,
    pub(super) health: HostHealth,
    pub(super) data_dir: PathBuf,
    /// The database in the data directory.
    pub(super) data: Option<LocalDatabase>,
    /// Other databases on this host. They are only listed if a restore is in question.
    pub(super) copies: Vec<LocalDatabase>,
    /// The database that `--from` or `--undo` refers to.
    pub(super) requested: Option<LocalDatabase>,

    pub(super) own: MemberState,
    pub(super) peers: Vec<Peer>,
    pub(super) declarations: Declarations,
    /// The members that have recorded in the repository that they are stopped.
    pub(super) declared: Vec<MemberId>,

    pub(super) backups: Backups,
    /// Whether the newest backups are of a clone that runs on other peer URLs.
    pub(super) are_backups_of_clone: bool,
    /// Whether the change archive received a change while no member was found serving.
    pub(super) is_archive_advancing: bool,

    pub(super) journal: Option<Journal>,
    /// Whether this host was stopped for a recovery, and still has its original data.
    pub(super) is_only_stopped: bool,
    /// Whether the manifest of etcd is parked.
    pub(super) is_parked: bool,
}

impl Facts {
    /// Creates the facts of a host about which nothing else is known.
    pub(super) fn new(name: String, data_dir: PathBuf) -> Self {
        Self {
            name,
            host: None,
            health: HostHealth::default(),
            data_dir,
            data: None,
            copies: Vec::new(),
            requested: None,
            own: MemberState::Refused,
            peers: Vec::new(),
            declarations: Declarations::default(),
            declared: Vec::new(),
            backups: Backups::default(),
            are_backups_of_clone: false,
            is_archive_advancing: false,
            journal: None,
            is_only_stopped: false,
            is_parked: false,
        }
    }

    /// Returns the UID of the Kubernetes cluster to recover: the one in the backups, or else the
    /// one with the most history.
    pub(super) fn cluster_uid(&self) -> Option<&str> {
        let members = self.states().filter_map(MemberState::status);
        let members = members.map(|status| (Some(status.revision), &status.cluster_uid));
        let disks = self.data.iter().map(|data| (data.revision, &data.cluster_uid));

        let known = members.chain(disks).filter(|(_, uid)| uid.is_some());
        self.backups.cluster_uid.as_deref().or_else(|| known.max()?.1.as_deref())
    }

    /// Returns whether data with this UID belongs to another Kubernetes cluster.
    pub(super) fn is_foreign(&self, uid: Option<&str>) -> bool {
        uid.zip(self.cluster_uid()).is_some_and(|(found, expected)| found != expected)
    }

    /// Returns the highest revision in the backups, unless they are of a clone.
    pub(super) fn backup_revision(&self) -> Option<Revision> {
        self.backups.revision().filter(|_| !self.are_backups_of_clone)
    }

    /// Returns the revision of this host's database file, if that is intact and of this cluster.
    fn disk_revision(&self) -> Option<Revision> {
        let data = self.data.as_ref()?;
        let uid = self.own.status().map_or(&data.cluster_uid, |status| &status.cluster_uid);
        data.intact_revision().filter(|_| !self.is_foreign(uid.as_deref()))
    }

    /// Like [`Self::disk_revision`], but includes what a running member has not flushed yet.
    pub(super) fn local_revision(&self) -> Option<Revision> {
        let running = self.own.status().map(|status| status.revision);
        self.disk_revision().and_then(|on_disk| running.max(Some(on_disk)))
    }

    /// Like [`Self::local_revision`], but includes what can be replayed from the WAL.
    pub(super) fn restorable_revision(&self) -> Option<Revision> {
        let data = self.data.as_ref().filter(|data| !self.is_foreign(data.cluster_uid.as_deref()));
        let replayed = data.and_then(LocalDatabase::replayed).map(|replayed| replayed.revision);
        replayed.or(self.local_revision())
    }

    /// Returns the highest revision that this host can restore.
    pub(super) fn known_revision(&self) -> Option<Revision> {
        self.backup_revision().max(self.restorable_revision())
    }

    /// Returns the highest revision that any client may have seen, in any lineage.
    pub(super) fn highest_revision(&self) -> Option<Revision> {
        let members = self.states().filter_map(MemberState::status).map(|status| status.revision);
        let disk =
            self.data.as_ref().and_then(|data| data.revision.max(data.restorable_revision()));
        members.max().max(disk).max(self.backups.revision())
    }

    /// Returns the ID of the cluster that this host's data belongs to.
    pub(super) fn own_cluster_id(&self) -> Option<ClusterId> {
        let running = self.own.status().map(|status| status.cluster_id);
        running.or_else(|| self.data.as_ref()?.cluster_id)
    }

    /// Returns this host's status if it serves this cluster's data, and is not behind the backups.
    pub(super) fn own_serving(&self) -> Option<&MemberStatus> {
        self.own.serving().filter(|status| {
            !self.is_foreign(status.cluster_uid.as_deref())
                && Some(status.revision) >= self.backup_revision()
        })
    }

    /// Returns the most advanced peer that serves this cluster's data, and is not behind.
    pub(super) fn serving_peer(&self) -> Option<(&Peer, &MemberStatus)> {
        let serving = self.peers.iter().filter_map(|peer| Some((peer, peer.state.serving()?)));
        let genuine = serving.filter(|(_, status)| {
            !self.is_foreign(status.cluster_uid.as_deref())
                && Some(status.revision) >= self.backup_revision().max(self.disk_revision())
        });
        // Among the members of one cluster, the first is as good as any.
        genuine.reduce(|best, next| {
            let is_newer_cluster =
                next.1.cluster_id != best.1.cluster_id && next.1.revision > best.1.revision;
            if is_newer_cluster { next } else { best }
        })
    }

    /// Returns whether this host's member serves foreign data, or is behind the backups.
    pub(super) fn serves_wrong_data(&self) -> bool {
        self.own.serving().is_some() && self.own_serving().is_none()
    }

    /// Returns the states of the peers and of this host's member.
    pub(super) fn states(&self) -> impl Iterator<Item = &MemberState> {
        self.peers.iter().map(|peer| &peer.state).chain([&self.own])
    }

    /// Returns the peers that are still members.
    pub(super) fn current_peers(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| !peer.is_former)
    }

    /// Returns whether any source shows a CORRUPT alarm.
    pub(super) fn has_corrupt_alarm(&self) -> bool {
        let live = self.states().filter_map(MemberState::status).flat_map(|status| &status.alarms);
        let saved = self.backups.snapshot.iter().flat_map(|snapshot| &snapshot.alarms);

        live.chain(saved).any(|alarm| alarm.kind == "CORRUPT")
            || self.data.as_ref().is_some_and(|data| data.has_corrupt_alarm)
    }

    /// Returns the journal of an interrupted recovery.
    pub(super) fn unfinished(&self) -> Option<&Journal> {
        self.journal.as_ref().filter(|journal| journal.is_unfinished())
    }
}
