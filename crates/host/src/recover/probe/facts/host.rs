//! The facts of the first round, which reads this host and the backups, and asks no member.

use std::path::PathBuf;

use chrono::{DateTime, Utc};
use etcdr_platform::external_etcd::ExternalEtcd;
use etcdr_platform::health::HostHealth;
use etcdr_platform::installation::{OtherInstallation, SetAside};
use etcdr_platform::member::LocalMember;
use etcdr_platform::profile::{ControlPlane, ManualControl};
use etcdr_platform::relocation::{Move, MoveObstacle};
use etcdr_platform::server_commands::ServerCommands;
use etcdr_platform::server_token::TokenStore;
use etcdr_platform::unmanaged::guess_server;
use etcdr_recovery::restore::members::{MemberState, MemberStatus};
use etcdr_schemas::ClusterId;
use etcdr_schemas::manifest::Member;
use etcdr_setup::support::peer_addresses::{Overlap, PeerAddresses};

use crate::recover::host::journal::Journal;
use crate::recover::host::local::LocalDatabase;
use crate::recover::host::relocation::{MoveRecord, Proposal, Relocation};
use crate::recover::probe::backups::AvailableBackups;

/// This host's settings, data and journal, and the backups.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostFacts {
    /// The name of this host's member, or the host name if there is no manifest for the member.
    pub(crate) member_name: String,
    /// The settings of this host's member, from the files on disk or in a snapshot. `None` if they
    /// cannot be determined.
    pub(crate) member: Option<LocalMember>,
    /// The etcd that this host's API server uses, if this host has no member.
    pub(crate) external_etcd: Option<ExternalEtcd>,
    /// The reason why the unit that runs etcd cannot be used.
    pub(crate) unit_problem: Option<String>,
    pub(crate) host_health: HostHealth,
    pub(crate) data_dir: PathBuf,
    /// A directory on the disk for temporary databases, if the temporary directory has no room.
    pub(crate) spare_dir: Option<PathBuf>,
    /// The database in the data directory, or `None` if there is neither a database nor a WAL.
    pub(crate) database: Option<LocalDatabase>,
    /// The database that `--from` or `--undo` refers to.
    pub(crate) requested_database: Option<LocalDatabase>,
    /// `true` if `--from` names a file, rather than a directory.
    pub(crate) is_file_requested: bool,
    pub(crate) backups: AvailableBackups,
    /// The members in the backups, if those belong to another cluster and were set aside.
    pub(crate) foreign_backups: Option<PeerAddresses>,
    /// The journal of the last recovery on this host, finished or not.
    pub(crate) journal: Option<Journal>,
    /// The record of the installation that a recovery has set aside.
    pub(crate) set_aside: Option<SetAside>,
    /// `true` if this host was stopped for a recovery and still has its original data.
    pub(crate) is_stopped_with_original_data: bool,
    /// `true` if a recovery holds etcd down.
    pub(crate) is_held: bool,
    pub(crate) relocation: Option<Relocation>,
    pub(crate) proposal: Option<Proposal>,
    /// The reason why the proposed move, or the renewal of certificates, is not possible yet.
    pub(crate) move_obstacle: Option<MoveObstacle>,
}

impl HostFacts {
    /// Returns the move that this run makes or continues.
    pub(crate) fn moving(&self) -> Option<&MoveRecord> {
        let relocation = self.relocation.as_ref()?;
        if relocation.is_renewal {
            return None;
        }
        Some(&relocation.record)
    }

    /// Returns the move that the last recovery made, finished or not.
    pub(crate) fn last_move(&self) -> Option<&MoveRecord> {
        self.journal.as_ref()?.moved.as_ref()
    }

    /// Returns the member list's entry for the member that has written this host's database.
    pub(crate) fn stored_member(&self) -> Option<&Member> {
        self.database.as_ref()?.own_member()
    }

    /// Returns `true` if this run makes or continues a rehearsal.
    pub(crate) fn is_rehearsing(&self) -> bool {
        self.moving().is_some_and(|record| record.is_rehearsal)
    }

    /// Returns `true` if this machine has a rehearsal's copy, or is about to get one.
    pub(crate) fn is_rehearsal(&self) -> bool {
        self.is_rehearsing() || self.last_move().is_some_and(|record| record.is_rehearsal)
    }

    /// Returns the description of a move for the platform of `member`.
    pub(crate) fn describe_move<'a>(
        &'a self,
        member: &'a LocalMember,
        record: &'a MoveRecord,
        now: DateTime<Utc>,
    ) -> Move<'a> {
        Move {
            name: &record.host,
            is_new_machine: record.is_new_machine || self.host_health.needs_restorable_files,
            from: record.from,
            to: record.to,
            changes: record.address_changes(),
            layout: &member.profile.layout,
            saved: self.backups.saved_files(),
            now,
        }
    }

    /// Returns `true` if a recovery can replace the data of this host's member.
    pub(crate) fn is_automated(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.profile.manual_commands.is_none())
    }

    /// Returns the commands with which the operator stops and starts etcd during a recovery.
    pub(crate) fn manual_control(&self) -> Option<&ManualControl> {
        self.member.as_ref()?.profile.manual_control.as_ref()
    }

    /// Returns the commands of the Kubernetes server that the operator recovers by hand.
    pub(crate) fn manual_commands(&self) -> Option<ServerCommands> {
        match &self.member {
            Some(member) => member.profile.manual_commands.clone(),
            None => guess_server(&self.data_dir, self.backups.host_files.as_ref()),
        }
    }

    /// Returns the installation that is in the way, if a recovery can set it aside.
    pub(crate) fn removable_installation(&self) -> Option<&OtherInstallation> {
        if !self.is_automated() {
            return None;
        }
        self.host_health.other_installation.as_ref()
    }

    /// Returns the installation that was set aside, unless a recovery has replaced data since, or
    /// is unfinished.
    pub(crate) fn installation_to_put_back(&self) -> Option<&SetAside> {
        let record = self.set_aside.as_ref()?;
        if let Some(journal) = &self.journal
            && journal.began_at >= record.at
            && (journal.is_unfinished() || journal.inode.is_some())
        {
            return None;
        }
        Some(record)
    }

    pub(crate) fn tokens(&self) -> Option<&TokenStore> {
        self.member.as_ref()?.profile.tokens.as_ref()
    }

    pub(crate) fn control_plane(&self) -> Option<&ControlPlane> {
        self.member.as_ref()?.profile.control_plane.as_ref()
    }

    /// Returns `true` if an API server runs next to this host's member.
    pub(crate) fn has_api_server(&self) -> bool {
        self.control_plane().is_some_and(|control_plane| control_plane.has_api_server)
    }

    /// Returns `true` if a recovery controls this host's member, but not that member's clients.
    pub(crate) fn has_remote_clients(&self) -> bool {
        self.member.is_some() && self.control_plane().is_none()
    }

    /// Returns the members of this host's cluster, according to its settings, data and journal.
    pub(crate) fn recorded_addresses(&self) -> PeerAddresses {
        let mut members = Vec::new();
        if let Some(member) = &self.member {
            members.extend(member.initial_members());
        }
        if let Some(data) = &self.database {
            members.extend_from_slice(&data.members);
        }
        if let Some(journal) = &self.journal {
            members.extend_from_slice(&journal.peers);
        }

        let mut urls: Vec<_> = self.own_peer_urls().collect();
        if let Some(record) = self.moving().or(self.last_move()) {
            urls.extend(record.old_peer_urls.iter().map(String::as_str));
        }
        PeerAddresses::of(&members).with_urls(urls)
    }

    pub(crate) fn own_peer_urls(&self) -> impl Iterator<Item = &str> {
        self.member.iter().flat_map(|host| host.peer_urls.split(','))
    }

    /// Returns the members of every etcd cluster in the backups.
    pub(crate) fn saved_addresses(&self) -> PeerAddresses {
        PeerAddresses::of(self.backups.members.iter().chain(&self.backups.other_members))
    }

    /// Returns `true` if a member's cluster is known not to list this host.
    pub(crate) fn is_excluded_by(&self, status: &MemberStatus) -> bool {
        self.member.is_some()
            && !status.members.iter().any(|member| member.name == self.member_name)
    }

    /// Returns `true` if the backups are those of a cluster on other ports of this cluster's hosts.
    pub(crate) fn has_backups_of_neighbor(&self) -> bool {
        let newest = PeerAddresses::of(&self.backups.members);
        self.member.is_some() && self.recorded_addresses().overlap(&newest) == Overlap::OtherPorts
    }

    /// Sets the backups aside, because they are another cluster's.
    pub(crate) fn without_backups(self) -> Self {
        // The files are this host's, whichever cluster they were saved with.
        let AvailableBackups { members, host_files, highest_revision, live_clusters, .. } =
            self.backups;
        let backups =
            AvailableBackups { host_files, highest_revision, live_clusters, ..Default::default() };
        Self { backups, foreign_backups: Some(PeerAddresses::of(&members)), ..self }
    }

    /// Returns the journal if the last recovery was interrupted. The cluster may have overtaken it.
    pub(crate) fn interrupted_journal(&self) -> Option<&Journal> {
        self.journal.as_ref().filter(|journal| journal.is_unfinished())
    }

    /// Returns the ID of this host's cluster: from its member's answer, or else from its data.
    pub(crate) fn cluster_id_given(&self, own_state: &MemberState) -> Option<ClusterId> {
        match own_state.status() {
            Some(status) => Some(status.cluster_id),
            None => self.database.as_ref()?.cluster_id,
        }
    }
}
