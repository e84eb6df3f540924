//! The facts that a recovery is planned from, and the comparisons between them.
//!
//! Revisions are comparable only within one Kubernetes cluster. Data is *foreign* if its
//! `kube-system` namespace has a different UID than the cluster to recover. Data is *behind* if its
//! revision is lower than a revision in the backups or on this host's disk.

use std::path::PathBuf;

use etcdr_schemas::{ClusterId, MemberId, Revision};

use super::backups::AvailableBackups;
use super::declarations::StopDeclarations;
use super::health::HostHealth;
use super::journal::Journal;
use super::local::LocalDatabase;
use super::members::{MemberState, MemberStatus, Peer};
use crate::kubernetes::kubeadm::Host;

/// The state of this host, the cluster and the backups.
#[derive(Debug, Clone)]
pub(super) struct RecoveryFacts {
    /// The name of this host's member, or the host name if there is no manifest for the member.
    pub(super) member_name: String,
    /// The kubeadm configuration, from the static pod manifests on disk or in a snapshot. `None` if
    /// there are no such manifests.
    pub(super) kubeadm_host: Option<Host>,
    pub(super) host_health: HostHealth,
    pub(super) data_dir: PathBuf,
    /// The database in the data directory, or `None` if there is neither a database nor a WAL.
    pub(super) database: Option<LocalDatabase>,
    /// The other databases on this host. They are listed only if the run may restore.
    pub(super) database_copies: Vec<LocalDatabase>,
    /// The database that `--from` or `--undo` refers to.
    pub(super) requested_database: Option<LocalDatabase>,

    /// The state of this host's member.
    pub(super) own_member_state: MemberState,
    /// The members on other hosts, sorted by name.
    pub(super) peers: Vec<Peer>,
    pub(super) stop_declarations: StopDeclarations,
    /// The members that have recorded in the repository that they are stopped.
    pub(super) members_declared_stopped: Vec<MemberId>,

    pub(super) backups: AvailableBackups,
    /// `true` if the newest backups come from a clone of the cluster that uses other peer URLs.
    pub(super) are_backups_from_clone: bool,
    /// `true` if the change archive received a change although no member was found to be serving.
    pub(super) is_archive_advancing: bool,

    /// The journal of the last recovery on this host, finished or not.
    pub(super) journal: Option<Journal>,
    /// `true` if this host was stopped for a recovery and still has its original data.
    pub(super) is_stopped_with_original_data: bool,
    /// `true` if etcd's static pod manifest has been moved out of the manifests directory.
    pub(super) is_etcd_manifest_parked: bool,
}

impl RecoveryFacts {
    /// Creates facts with only a name and a data directory. All other fields are empty.
    pub(super) fn new(name: String, data_dir: PathBuf) -> Self {
        Self {
            member_name: name,
            kubeadm_host: None,
            host_health: HostHealth::default(),
            data_dir,
            database: None,
            database_copies: Vec::new(),
            requested_database: None,
            own_member_state: MemberState::ConnectionRefused,
            peers: Vec::new(),
            stop_declarations: StopDeclarations::default(),
            members_declared_stopped: Vec::new(),
            backups: AvailableBackups::default(),
            are_backups_from_clone: false,
            is_archive_advancing: false,
            journal: None,
            is_stopped_with_original_data: false,
            is_etcd_manifest_parked: false,
        }
    }

    /// Returns the UID of the Kubernetes cluster to recover.
    ///
    /// The UID in the backups takes precedence. Otherwise, the UID comes from the member or the
    /// local database with the highest revision.
    pub(super) fn cluster_uid(&self) -> Option<&str> {
        let statuses = self.member_states().filter_map(MemberState::status);
        let from_members = statuses.map(|status| (Some(status.revision), &status.cluster_uid));
        let from_disk = self.database.iter().map(|data| (data.revision, &data.cluster_uid));

        let candidates = from_members.chain(from_disk).filter(|(_, uid)| uid.is_some());
        self.backups.cluster_uid.as_deref().or_else(|| candidates.max()?.1.as_deref())
    }

    /// Returns `true` if data with this `kube-system` UID belongs to another Kubernetes cluster.
    pub(super) fn is_foreign_cluster(&self, uid: Option<&str>) -> bool {
        uid.zip(self.cluster_uid()).is_some_and(|(actual, expected)| actual != expected)
    }

    /// Returns the highest revision in the backups, or `None` if the backups come from a clone.
    pub(super) fn backup_revision(&self) -> Option<Revision> {
        self.backups.highest_revision().filter(|_| !self.are_backups_from_clone)
    }

    /// Returns the revision of this host's database file, or `None` if the file is corrupt or
    /// belongs to another Kubernetes cluster.
    fn database_file_revision(&self) -> Option<Revision> {
        let data = self.database.as_ref()?;
        let uid =
            self.own_member_state.status().map_or(&data.cluster_uid, |status| &status.cluster_uid);
        data.intact_revision().filter(|_| !self.is_foreign_cluster(uid.as_deref()))
    }

    /// Returns the revision of this host's data, including writes that the running member has not
    /// flushed to the database file yet.
    pub(super) fn local_revision(&self) -> Option<Revision> {
        let running_revision = self.own_member_state.status().map(|status| status.revision);
        self.database_file_revision().and_then(|on_disk| running_revision.max(Some(on_disk)))
    }

    /// Returns the revision that a restore of this host's data reaches, including the writes that
    /// can be replayed from the WAL.
    pub(super) fn local_restorable_revision(&self) -> Option<Revision> {
        let data = self
            .database
            .as_ref()
            .filter(|data| !self.is_foreign_cluster(data.cluster_uid.as_deref()));
        let replayed = data
            .and_then(LocalDatabase::wal_replay_summary)
            .map(|replayed| replayed.reached_revision);
        replayed.or(self.local_revision())
    }

    /// Returns the highest revision that this host can restore, from the backups or its own data.
    pub(super) fn max_restorable_revision(&self) -> Option<Revision> {
        self.backup_revision().max(self.local_restorable_revision())
    }

    /// Returns the highest revision that any client may have seen, even in foreign data.
    pub(super) fn highest_seen_revision(&self) -> Option<Revision> {
        let member_revisions =
            self.member_states().filter_map(MemberState::status).map(|status| status.revision);
        let disk_revision =
            self.database.as_ref().and_then(|data| data.revision.max(data.restorable_revision()));
        member_revisions.max().max(disk_revision).max(self.backups.highest_revision())
    }

    /// Returns the ID of the cluster that this host's data belongs to.
    pub(super) fn own_cluster_id(&self) -> Option<ClusterId> {
        let running_id = self.own_member_state.status().map(|status| status.cluster_id);
        running_id.or_else(|| self.database.as_ref()?.cluster_id)
    }

    /// Returns the status of this host's member if it serves this cluster's data and is not behind
    /// the backups.
    pub(super) fn own_status_if_serving(&self) -> Option<&MemberStatus> {
        self.own_member_state.status_if_serving().filter(|status| {
            !self.is_foreign_cluster(status.cluster_uid.as_deref())
                && Some(status.revision) >= self.backup_revision()
        })
    }

    /// Returns the most up-to-date peer that serves this cluster's data and is not behind the
    /// backups or this host's disk.
    pub(super) fn serving_peer(&self) -> Option<(&Peer, &MemberStatus)> {
        let serving =
            self.peers.iter().filter_map(|peer| Some((peer, peer.state.status_if_serving()?)));
        let eligible = serving.filter(|(_, status)| {
            !self.is_foreign_cluster(status.cluster_uid.as_deref())
                && Some(status.revision)
                    >= self.backup_revision().max(self.database_file_revision())
        });

        // Members of one etcd cluster serve the same data, so the first of them is kept.
        eligible.reduce(|best, next| {
            let is_newer_cluster =
                next.1.cluster_id != best.1.cluster_id && next.1.revision > best.1.revision;
            if is_newer_cluster { next } else { best }
        })
    }

    /// Returns `true` if this host's member serves foreign data or is behind the backups.
    pub(super) fn serves_wrong_data(&self) -> bool {
        self.own_member_state.status_if_serving().is_some()
            && self.own_status_if_serving().is_none()
    }

    /// Returns the states of the peers and of this host's member.
    pub(super) fn member_states(&self) -> impl Iterator<Item = &MemberState> {
        self.peers.iter().map(|peer| &peer.state).chain([&self.own_member_state])
    }

    /// Returns the peers that are still members of the cluster.
    pub(super) fn current_peers(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| !peer.is_former_member)
    }

    /// Returns `true` if a member, the newest snapshot or the local database has a CORRUPT alarm.
    pub(super) fn has_corrupt_alarm(&self) -> bool {
        let live =
            self.member_states().filter_map(MemberState::status).flat_map(|status| &status.alarms);
        let saved = self.backups.snapshot_manifest.iter().flat_map(|snapshot| &snapshot.alarms);

        live.chain(saved).any(|alarm| alarm.kind == "CORRUPT")
            || self.database.as_ref().is_some_and(|data| data.has_corrupt_alarm)
    }

    /// Returns the journal if the last recovery was interrupted.
    pub(super) fn unfinished_journal(&self) -> Option<&Journal> {
        self.journal.as_ref().filter(|journal| journal.is_unfinished())
    }
}
