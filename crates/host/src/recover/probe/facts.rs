//! The facts that a recovery is planned from, and the comparisons between them.
//!
//! Revisions are comparable only within one lineage, so data is compared with the backups through
//! `relate`. Data is *foreign* if its `kube-system` namespace has a different UID than the cluster
//! to recover, which can be determined even without backups.

use std::path::{Path, PathBuf};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_platform::external_etcd::ExternalEtcd;
use etcdr_platform::health::HostHealth;
use etcdr_platform::installation::{OtherInstallation, SetAside};
use etcdr_platform::member::LocalMember;
use etcdr_platform::profile::{ControlPlane, ManualControl};
use etcdr_platform::relocation::{Move, MoveObstacle};
use etcdr_platform::server_commands::ServerCommands;
use etcdr_platform::server_token::TokenStore;
use etcdr_platform::status::{ServiceStatus, StartObstacle};
use etcdr_platform::unmanaged::guess_server;
use etcdr_recovery::restore::members::{MemberState, MemberStatus, Peer};
use etcdr_schemas::address::host_of;
use etcdr_schemas::lineage::{BreakKind, Evidence, Relation, State, relate};
use etcdr_schemas::manifest::Member;
use etcdr_schemas::{ClusterId, MemberId, Revision};
use etcdr_setup::support::peer_addresses::{Overlap, PeerAddresses};

use super::backups::AvailableBackups;
use super::declarations::StopDeclarations;
use super::split::{Holder, Split};
use crate::recover::host::journal::Journal;
use crate::recover::host::local::LocalDatabase;
use crate::recover::host::relocation::{MoveRecord, Proposal, Relocation};
use crate::recover::request::{Action, JoinOptions};

/// The time after which the same command no longer counts as a repetition.
const MAX_REPETITION_AGE: TimeDelta = TimeDelta::days(1);

fn label(name: &str, peer_url: Option<&str>) -> String {
    match peer_url.and_then(host_of) {
        Some(host) => format!("{name} at {host}"),
        None => name.to_owned(),
    }
}

/// The state of this host, the cluster and the backups.
#[derive(Debug, Clone)]
pub(crate) struct RecoveryFacts {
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
    /// The state of etcd's service, or `None` if this host has no known member.
    pub(crate) service: Option<ServiceStatus>,
    pub(crate) data_dir: PathBuf,
    /// A directory on the disk for temporary databases, if the temporary directory has no room.
    pub(crate) spare_dir: Option<PathBuf>,
    /// The database in the data directory, or `None` if there is neither a database nor a WAL.
    pub(crate) database: Option<LocalDatabase>,
    /// The other databases on this host. They are listed only if the run may restore.
    pub(crate) database_copies: Vec<LocalDatabase>,
    /// The member's data in another directory, if the member has none where it looks now.
    pub(crate) former_database: Option<LocalDatabase>,
    /// The database that `--from` or `--undo` refers to.
    pub(crate) requested_database: Option<LocalDatabase>,
    /// `true` if `--from` names a file, rather than a directory.
    pub(crate) is_file_requested: bool,

    /// The state of this host's member.
    pub(crate) own_member_state: MemberState,
    /// The other process that answers on the port of this host's member, if there is one.
    pub(crate) port_holder: Option<StartObstacle>,
    /// `true` if this host's member started moments ago on intact data, and is not ready yet.
    pub(crate) is_own_member_starting: bool,
    /// The state of each API server, in sentences. Empty unless this host's is not ready.
    pub(crate) api_server_problems: Vec<String>,
    /// The members on other hosts, sorted by name.
    pub(crate) peers: Vec<Peer>,
    /// The peer URLs of running members to which this host cannot connect, by member name.
    pub(crate) blocked_peer_urls: Vec<(String, String)>,
    pub(crate) stop_declarations: StopDeclarations,
    /// The members that have recorded in the repository that they are stopped.
    pub(crate) members_declared_stopped: Vec<MemberId>,

    pub(crate) backups: AvailableBackups,
    /// The members in the backups, if those belong to another cluster and were set aside.
    pub(crate) foreign_backups: Option<PeerAddresses>,
    /// `true` if the newest backups come from a clone of the cluster that uses other peer URLs.
    pub(crate) are_backups_from_clone: bool,
    /// The breaks between the backups and other data. The backups are the first side of each.
    pub(crate) backup_splits: Vec<Split>,
    /// The comparison of this host's data, as the first side, with [`RecoveryFacts::rival_peer`].
    pub(crate) peer_split: Option<Split>,
    /// `true` if the change archive received a change although no member was found to be serving.
    pub(crate) is_archive_advancing: bool,
    /// The sentence on the live objects that have caused a NOSPACE alarm.
    pub(crate) filling_kind: Option<String>,

    /// The journal of the last recovery on this host, finished or not.
    pub(crate) journal: Option<Journal>,
    pub(crate) journal_state: JournalState,
    /// The record of the installation that a recovery has set aside.
    pub(crate) set_aside: Option<SetAside>,
    /// The database that this same command replaced when it first ran, if it is being repeated.
    pub(crate) original_database: Option<PathBuf>,
    /// `true` if this host was stopped for a recovery and still has its original data.
    pub(crate) is_stopped_with_original_data: bool,
    /// `true` if a recovery holds etcd down.
    pub(crate) is_held: bool,

    pub(crate) relocation: Option<Relocation>,
    pub(crate) proposal: Option<Proposal>,
    /// The reason why the proposed move, or the renewal of certificates, is not possible yet.
    pub(crate) move_obstacle: Option<MoveObstacle>,
}

/// The effect that the last recovery can still have on this host's data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum JournalState {
    /// There is no journal, or its recovery has already replaced the data.
    Settled,
    /// Resuming the recovery replaces the data.
    Pending,
    /// The recovery must not be resumed.
    Abandoned {
        /// The evidence that the cluster has advanced, as a clause.
        reason: String,
        /// `true` if the API server's manifest is still parked.
        holds_api_server: bool,
    },
}

impl RecoveryFacts {
    /// Creates facts with only a name and a data directory. All other fields are empty.
    pub(crate) fn new(name: String, data_dir: PathBuf) -> Self {
        Self {
            member_name: name,
            member: None,
            external_etcd: None,
            unit_problem: None,
            host_health: HostHealth::default(),
            service: None,
            data_dir,
            spare_dir: None,
            database: None,
            database_copies: Vec::new(),
            former_database: None,
            requested_database: None,
            is_file_requested: false,
            own_member_state: MemberState::ConnectionRefused,
            port_holder: None,
            is_own_member_starting: false,
            api_server_problems: Vec::new(),
            peers: Vec::new(),
            blocked_peer_urls: Vec::new(),
            stop_declarations: StopDeclarations::default(),
            members_declared_stopped: Vec::new(),
            backups: AvailableBackups::default(),
            foreign_backups: None,
            are_backups_from_clone: false,
            backup_splits: Vec::new(),
            peer_split: None,
            is_archive_advancing: false,
            filling_kind: None,
            journal: None,
            set_aside: None,
            journal_state: JournalState::Settled,
            original_database: None,
            is_stopped_with_original_data: false,
            is_held: false,
            relocation: None,
            proposal: None,
            move_obstacle: None,
        }
    }

    /// Returns the peer that has the name of this host's member, as after a move.
    pub(crate) fn namesake(&self) -> Option<&Peer> {
        self.peers.iter().find(|peer| peer.member.name == self.member_name)
    }

    /// Returns the name of this host in messages, with its address if another machine shares it.
    pub(crate) fn own_label(&self) -> String {
        if self.namesake().is_none() {
            return self.member_name.clone();
        }
        label(&self.member_name, self.own_peer_urls().next())
    }

    /// Like [`Self::own_label`], for the peer `name`.
    pub(crate) fn label_of(&self, name: &str) -> String {
        if let Some(namesake) = self.namesake()
            && namesake.member.name == name
        {
            return label(name, namesake.member.peer_urls.first().map(String::as_str));
        }
        name.to_owned()
    }

    /// Returns the move that this run makes or continues.
    pub(crate) fn moving(&self) -> Option<&MoveRecord> {
        let relocation = self.relocation.as_ref()?;
        if relocation.is_renewal {
            return None;
        }
        Some(&relocation.record)
    }

    /// Returns the move that the last recovery made, finished or not.
    pub(super) fn last_move(&self) -> Option<&MoveRecord> {
        self.journal.as_ref()?.moved.as_ref()
    }

    /// Returns the member list's entry for the member that has written this host's database.
    pub(super) fn stored_member(&self) -> Option<&Member> {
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

    /// Returns the old machine of the member that is to move, if it still runs that member.
    pub(crate) fn running_old_machine(&self) -> Option<&Peer> {
        let record = self.moving()?;
        if record.swap.is_some() {
            return None;
        }
        self.peers.iter().find(|peer| peer.member.name == record.host && peer.state.is_running())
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

    /// Returns `true` if this host's etcd runs, or is about to be started.
    pub(crate) fn is_member_active(&self) -> bool {
        self.own_member_state.is_running()
            || self.service.as_ref().is_some_and(|service| service.is_active)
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

    /// Returns the members of this host's cluster, by every account on this host.
    pub(crate) fn own_addresses(&self) -> PeerAddresses {
        let mut members = Vec::new();
        if let Some(member) = &self.member {
            members.extend(member.initial_members());
        }
        if let Some(data) = &self.database {
            members.extend_from_slice(&data.members);
        }
        if let Some(status) = self.own_member_state.status() {
            members.extend_from_slice(&status.members);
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

    /// Returns `true` if this host has neither writes nor knowledge of other members, so that
    /// nothing ties it to a cluster.
    pub(crate) fn is_unaffiliated(&self) -> bool {
        self.local_restorable_revision() <= Some(Revision::FIRST)
            && self.own_addresses() == PeerAddresses::default().with_urls(self.own_peer_urls())
    }

    /// Returns `true` if the backups are those of another cluster: one on other ports of this
    /// cluster's hosts, or one that runs elsewhere and has nothing in common with this one. The
    /// backups of a cluster that is gone may be restored at any address.
    pub(crate) fn has_foreign_backups(&self) -> bool {
        let newest = PeerAddresses::of(&self.backups.members);
        if newest.is_empty() {
            return false;
        }

        let own = self.own_addresses();
        let overlap = own.overlap(&newest);
        if overlap == Overlap::None && self.serves_ancestor_of_backups() {
            // A copy of a Kubernetes cluster counts as a clone instead.
            return !self.has_uid_of_backups();
        }
        if self.member.is_none() {
            return false;
        }

        match overlap {
            Overlap::Shared => false,
            Overlap::OtherPorts => true,
            Overlap::None => {
                own.overlap(&self.saved_addresses()) != Overlap::Shared
                    && !self.has_uid_of_backups()
                    && !self.is_unaffiliated()
                    && self.has_peer_in_cluster_apart_from(&own)
            }
        }
    }

    /// Returns `true` if a peer responds for a cluster that has none of the `own` addresses.
    fn has_peer_in_cluster_apart_from(&self, own: &PeerAddresses) -> bool {
        let mut statuses = self.peers.iter().filter_map(|peer| peer.state.status());
        statuses.any(|status| PeerAddresses::of(&status.members).overlap(own) != Overlap::Shared)
    }

    /// Returns the `kube-system` UID of this host's member if that responds, or else of its data.
    fn own_cluster_uid(&self) -> Option<&str> {
        match self.own_member_state.status() {
            Some(status) => status.cluster_uid.as_deref(),
            None => self.database.as_ref()?.cluster_uid.as_deref(),
        }
    }

    /// Returns `true` if this host's data is known to be of the backed-up Kubernetes cluster.
    pub(super) fn has_uid_of_backups(&self) -> bool {
        let own_uid = self.own_cluster_uid();
        own_uid.is_some() && own_uid == self.backups.cluster_uid.as_deref()
    }

    /// Returns `true` if the backups are from a restored copy of the cluster that this host serves.
    fn serves_ancestor_of_backups(&self) -> bool {
        let Some(own) = self.own_member_state.status_if_serving() else { return false };
        let Some(manifest) = &self.backups.snapshot_manifest else { return false };
        let Some(origin) = manifest.lineage().and_then(|record| record.origin) else {
            return false;
        };

        let serving = Some(own.cluster_id);
        serving == origin.previous_cluster_id && serving != self.backups.cluster_id
    }

    /// Returns the facts without the backups, if those are another cluster's.
    pub(crate) fn without_foreign_backups(self) -> Self {
        if !self.has_foreign_backups() {
            return self;
        }
        // The files are this host's, whichever cluster they were saved with.
        let AvailableBackups { members, host_files, highest_revision, live_clusters, .. } =
            self.backups;
        let backups =
            AvailableBackups { host_files, highest_revision, live_clusters, ..Default::default() };
        Self { backups, foreign_backups: Some(PeerAddresses::of(&members)), ..self }
    }

    /// Returns the UID of the Kubernetes cluster to recover.
    ///
    /// The UID in the backups takes precedence. Otherwise, the UID comes from the member or the
    /// local database with the highest revision.
    pub(crate) fn cluster_uid(&self) -> Option<&str> {
        if let Some(uid) = &self.backups.cluster_uid {
            return Some(uid);
        }

        let mut candidates = Vec::new();
        for status in self.member_states().filter_map(MemberState::status) {
            if let Some(uid) = &status.cluster_uid {
                candidates.push((Some(status.revision), uid));
            }
        }
        if let Some(data) = &self.database
            && let Some(uid) = &data.cluster_uid
        {
            candidates.push((data.revision, uid));
        }

        let (_, uid) = candidates.into_iter().max()?;
        Some(uid)
    }

    /// Returns `true` if data with this `kube-system` UID belongs to another Kubernetes cluster.
    pub(crate) fn is_foreign_cluster(&self, uid: Option<&str>) -> bool {
        let Some(actual) = uid else { return false };
        self.cluster_uid().is_some_and(|expected| actual != expected)
    }

    /// Returns the revision of the recovery point that other data is compared with, or `None` if
    /// the backups come from a clone.
    pub(crate) fn backup_revision(&self) -> Option<Revision> {
        if self.are_backups_from_clone {
            return None;
        }
        self.backups.recovery_points.first()?.revision
    }

    /// Returns the state of the recovery point at [`Self::backup_revision`].
    pub(crate) fn backup_state(&self) -> Option<State> {
        let mut state = State::new(self.backups.cluster_id, self.backup_revision()?, None);
        state.fingerprint.set_kube_system_uid(self.cluster_uid().unwrap_or_default());
        Some(state)
    }

    /// Returns the state of this host's member, or else of its data directory if that is usable.
    pub(crate) fn own_state(&self) -> Option<State> {
        if let Some(state) = self.own_member_state.lineage_state() {
            return Some(state);
        }

        let data = self.database.as_ref()?;
        let mut state = State::new(data.cluster_id, data.restorable_revision()?, None);
        state.fingerprint.set_kube_system_uid(data.cluster_uid.as_deref().unwrap_or_default());
        Some(state)
    }

    /// Returns the state of the member that holds a side of a break.
    pub(crate) fn state_of(&self, holder: &Holder) -> Option<&MemberState> {
        match holder {
            Holder::Backup(..) => None,
            Holder::ThisHost(_) => Some(&self.own_member_state),
            Holder::Peer(name) => self
                .peers
                .iter()
                .find(|peer| self.label_of(&peer.member.name) == *name)
                .map(|peer| &peer.state),
        }
    }

    /// Returns the kind of the break between the backups and a member, if one is known.
    pub(crate) fn break_from_backups(&self, member: &MemberState) -> Option<BreakKind> {
        let records = member.status()?.records;
        let live = member.lineage_state()?;
        let saved = self.backup_state()?;
        let verdict = records.relate(&saved, &live);
        let mut kind = verdict.break_kind(&saved, &live);

        if self.backups.cluster_id.is_none() {
            let proofs = [Evidence::KubernetesUid, Evidence::RevisionDecreased];
            if !proofs.contains(&verdict.evidence) {
                kind = None;
            }
        } else if kind.is_none()
            && let Some(manifest) = &self.backups.snapshot_manifest
        {
            // Only a snapshot has a Raft index.
            let snapshot = State::from_manifest(manifest);
            kind = records.relate(&snapshot, &live).break_kind(&snapshot, &live);
        }

        // Compaction may have removed the evidence that a save found.
        let Some(loss) = &self.backups.loss else { return kind };
        let is_back = loss.kind == BreakKind::Reset && verdict.relation == Relation::Continues;
        if kind.is_none_or(BreakKind::is_loss)
            && !is_back
            && !relate(&loss.newest, &live).is_break()
        {
            return Some(loss.kind);
        }
        kind
    }

    /// Returns `true` if a member is foreign, or on the far side of a rollback, reset or fork.
    pub(crate) fn lacks_backed_up_data(&self, member: &MemberState) -> bool {
        member.status().is_some_and(|status| self.is_foreign_cluster(status.cluster_uid.as_deref()))
            || self.break_from_backups(member).is_some_and(BreakKind::is_loss)
    }

    /// Returns `true` if a peer responds, and is not in one cluster with this host's data.
    pub(crate) fn is_rival(&self, peer: &Peer) -> bool {
        let Some(status) = peer.state.status() else { return false };
        let has_other_id = self.own_cluster_id().is_some_and(|own_id| own_id != status.cluster_id);
        if peer.is_former_member || has_other_id {
            return true;
        }

        if peer.state.status_if_serving().is_none() {
            return false;
        }
        if self.is_excluded_by(status) {
            return true;
        }

        let own = &self.own_member_state;
        own.status_if_serving().is_some()
            && self.lacks_backed_up_data(own) != self.lacks_backed_up_data(&peer.state)
    }

    /// Returns `true` if a member's cluster is known not to list this host.
    pub(crate) fn is_excluded_by(&self, status: &MemberStatus) -> bool {
        self.member.is_some()
            && !status.members.iter().any(|member| member.name == self.member_name)
    }

    /// Returns the rival that this host would join, or else the one that is furthest ahead.
    pub(crate) fn rival_peer(&self) -> Option<&Peer> {
        if self.own_status_if_serving().is_none()
            && let Some((peer, _)) = self.serving_peer()
            && self.is_rival(peer)
        {
            return Some(peer);
        }

        let rivals = self.peers.iter().filter(|peer| self.is_rival(peer));
        rivals.max_by_key(|peer| peer.state.status().map(|status| status.revision))
    }

    /// Returns `true` if a join with these options could lead into another cluster than this
    /// host's, and so discard the writes in its WAL.
    pub(crate) fn may_join_other_cluster(&self, options: JoinOptions) -> bool {
        let serving = self.serving_peer().map(|(_, status)| status.cluster_id);
        options.wait || serving.is_none() || serving != self.own_cluster_id()
    }

    /// Returns every known break.
    pub(crate) fn splits(&self) -> impl Iterator<Item = &Split> {
        self.backup_splits.iter().chain(&self.peer_split)
    }

    /// Returns a peer that serves on the far side of a loss, if this host is a member of that
    /// peer's cluster and has no data of its own.
    pub(crate) fn serving_peer_after_loss(&self) -> Option<(&Peer, &MemberStatus)> {
        for peer in &self.peers {
            if let Some(status) = peer.state.status_if_serving()
                && self.lacks_backed_up_data(&peer.state)
                && self.own_state().is_none()
                && !self.is_excluded_by(status)
            {
                return Some((peer, status));
            }
        }
        None
    }

    /// Returns the revision of this host's database file, or `None` if the file is corrupt or
    /// belongs to another Kubernetes cluster.
    fn database_file_revision(&self) -> Option<Revision> {
        let data = self.database.as_ref()?;
        if self.is_foreign_cluster(self.own_cluster_uid()) {
            return None;
        }
        data.intact_revision()
    }

    /// Returns the revision of this host's data, including writes that the running member has not
    /// flushed to the database file yet.
    pub(crate) fn local_revision(&self) -> Option<Revision> {
        let on_disk = self.database_file_revision()?;
        match self.own_member_state.status() {
            Some(status) => Some(status.revision.max(on_disk)),
            None => Some(on_disk),
        }
    }

    /// Returns the revision that a restore of this host's data reaches, including the writes that
    /// can be replayed from the WAL.
    pub(crate) fn local_restorable_revision(&self) -> Option<Revision> {
        if let Some(data) = &self.database
            && !self.is_foreign_cluster(data.cluster_uid.as_deref())
            && let Some(replayed) = data.wal_replay_summary()
        {
            return Some(replayed.reached_revision);
        }
        self.local_revision()
    }

    /// Returns the highest revision that this host can restore, from the backups or its own data.
    pub(crate) fn max_restorable_revision(&self) -> Option<Revision> {
        self.backup_revision().max(self.local_restorable_revision())
    }

    /// Returns the highest revision that any client may have seen, even in foreign data.
    pub(crate) fn highest_seen_revision(&self) -> Option<Revision> {
        let member_revisions =
            self.member_states().filter_map(MemberState::status).map(|status| status.revision);
        let saved = self.backups.highest_revision.max(self.backup_revision());
        member_revisions.max().max(self.own_highest_revision()).max(saved)
    }

    /// Returns the ID of the cluster that this host's data belongs to.
    pub(crate) fn own_cluster_id(&self) -> Option<ClusterId> {
        match self.own_member_state.status() {
            Some(status) => Some(status.cluster_id),
            None => self.database.as_ref()?.cluster_id,
        }
    }

    /// Returns the status of this host's member if it serves, and continues the backups.
    pub(crate) fn own_status_if_serving(&self) -> Option<&MemberStatus> {
        let status = self.own_member_state.status_if_serving()?;
        if self.lacks_backed_up_data(&self.own_member_state) {
            return None;
        }
        Some(status)
    }

    /// Returns the most up-to-date peer that serves, continues the backups, and is not behind this
    /// host's disk.
    pub(crate) fn serving_peer(&self) -> Option<(&Peer, &MemberStatus)> {
        let on_disk = if self.serves_wrong_data() { None } else { self.database_file_revision() };

        let mut best: Option<(&Peer, &MemberStatus)> = None;
        for peer in &self.peers {
            let Some(status) = peer.state.status_if_serving() else { continue };
            if self.lacks_backed_up_data(&peer.state) || Some(status.revision) < on_disk {
                continue;
            }

            // Members of one etcd cluster serve the same data, so the first of them is kept.
            let is_better = match best {
                Some((_, best)) => {
                    status.cluster_id != best.cluster_id && status.revision > best.revision
                }
                None => true,
            };
            if is_better {
                best = Some((peer, status));
            }
        }
        best
    }

    /// Returns `true` if this host's member or a peer serves the current data.
    pub(crate) fn is_cluster_serving(&self) -> bool {
        self.own_status_if_serving().is_some() || self.serving_peer().is_some()
    }

    /// Returns `true` if this host's member serves, but lacks data that was backed up.
    pub(crate) fn serves_wrong_data(&self) -> bool {
        self.own_member_state.status_if_serving().is_some()
            && self.own_status_if_serving().is_none()
    }

    /// Returns `true` if this host's member has no data, or has started a new cluster.
    pub(crate) fn has_started_empty(&self) -> bool {
        let Some(data) = &self.database else { return true };
        let is_empty = match data.revision {
            Some(revision) => revision == Revision::FIRST,
            // A member that fails to start leaves a database without buckets, and no WAL.
            None => data.cluster_id.is_none(),
        };
        if is_empty || self.is_foreign_cluster(data.cluster_uid.as_deref()) {
            return true;
        }

        if self.break_from_backups(&self.own_member_state) == Some(BreakKind::Reset) {
            return true;
        }
        self.backup_splits
            .iter()
            .any(|split| split.own_side().is_some() && split.shared_until.is_none())
    }

    /// Returns the states of the peers and of this host's member.
    pub(crate) fn member_states(&self) -> impl Iterator<Item = &MemberState> {
        self.peers.iter().map(|peer| &peer.state).chain([&self.own_member_state])
    }

    /// Returns the peers that are still members of the cluster.
    pub(crate) fn current_peers(&self) -> impl Iterator<Item = &Peer> {
        self.peers.iter().filter(|peer| !peer.is_former_member)
    }

    /// Returns `true` if the running peers and this host's member could form a quorum.
    pub(crate) fn has_running_majority(&self) -> bool {
        let running = self.current_peers().filter(|peer| peer.state.is_running()).count();
        2 * (running + 1) > self.current_peers().count() + 1
    }

    /// Returns `true` if a member, the newest snapshot or the local database has a CORRUPT alarm.
    pub(crate) fn has_corrupt_alarm(&self) -> bool {
        let live =
            self.member_states().filter_map(MemberState::status).flat_map(|status| &status.alarms);
        let saved = self.backups.snapshot_manifest.iter().flat_map(|snapshot| &snapshot.alarms);

        live.chain(saved).any(|alarm| alarm.kind == "CORRUPT")
            || self.database.as_ref().is_some_and(|data| data.has_corrupt_alarm)
    }

    /// Returns the database that `action` replaced when it first ran, if the operator repeats it.
    /// The same command for a later outage restores other data, and is a recovery of its own.
    pub(crate) fn original_if_repeated(
        &self,
        action: &Action,
        now: DateTime<Utc>,
    ) -> Option<&Path> {
        let journal = self.journal.as_ref()?;
        if journal.request != action.journal_key() {
            return None;
        }
        if journal.is_unfinished() {
            return journal.original.as_deref();
        }

        let restores_same_data = match action {
            Action::RestoreBackup(name) => {
                name.revision().is_some() || self.own_status_if_serving().is_some()
            }
            Action::RestoreDirectory(_) => {
                let own = self.database.as_ref().map(|data| &data.path);
                let requested = self.requested_database.as_ref().map(|data| &data.path);
                own != requested
            }
            _ => false,
        };
        if !restores_same_data || now - journal.began_at >= MAX_REPETITION_AGE {
            return None;
        }
        journal.original.as_deref().or(journal.before.as_deref())
    }

    /// Returns the highest revision of this host's member or of its data, even if that is foreign.
    pub(crate) fn own_highest_revision(&self) -> Option<Revision> {
        let running = self.own_member_state.status().map(|status| status.revision);
        let Some(data) = &self.database else { return running };
        data.revision.max(data.restorable_revision()).max(running)
    }

    /// Returns the journal if the last recovery was interrupted, and may be resumed.
    pub(crate) fn unfinished_journal(&self) -> Option<&Journal> {
        let journal = self.journal.as_ref()?;
        if !journal.is_unfinished() || self.abandoned_journal().is_some() {
            return None;
        }
        Some(journal)
    }

    /// Returns the journal if this run has found that the cluster has overtaken it.
    pub(crate) fn abandoned_journal(&self) -> Option<&Journal> {
        match self.journal_state {
            JournalState::Abandoned { .. } => self.journal.as_ref(),
            JournalState::Settled | JournalState::Pending => None,
        }
    }
}
