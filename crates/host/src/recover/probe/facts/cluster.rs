//! The facts of the second round, which asks the members, and their comparison with the backups.
//!
//! Revisions are comparable only within one lineage, so data is compared with the backups through
//! `relate`. Data is *foreign* if its `kube-system` namespace has a different UID than the cluster
//! to recover, which can be determined even without backups.

use std::path::Path;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_platform::status::StartObstacle;
use etcdr_recovery::restore::members::{MemberState, MemberStatus, Peer};
use etcdr_schemas::address::host_of;
use etcdr_schemas::lineage::{BreakKind, Evidence, Relation, State, relate};
use etcdr_schemas::{ClusterId, Revision};
use etcdr_setup::support::peer_addresses::{Overlap, PeerAddresses};

use super::HostFacts;
use crate::recover::host::local::LocalDatabase;
use crate::recover::probe::declarations::StopDeclarations;
use crate::recover::probe::split::Holder;
use crate::recover::request::{Action, JoinOptions};

/// The time after which the same command no longer counts as a repetition.
const MAX_REPETITION_AGE: TimeDelta = TimeDelta::days(1);

fn label(name: &str, peer_url: Option<&str>) -> String {
    match peer_url.and_then(host_of) {
        Some(host) => format!("{name} at {host}"),
        None => name.to_owned(),
    }
}

/// The answers of the members, in addition to the [`HostFacts`].
#[derive(Debug, Clone)]
pub(crate) struct ClusterFacts {
    pub(crate) host: HostFacts,
    /// The other databases on this host. They are listed only if the run may restore.
    pub(crate) database_copies: Vec<LocalDatabase>,
    /// The state of this host's member.
    pub(crate) own_member_state: MemberState,
    /// The other process that answers on the port of this host's member, if there is one.
    pub(crate) port_holder: Option<StartObstacle>,
    /// `true` if this host's member started moments ago on intact data, and is not ready yet.
    pub(crate) is_own_member_starting: bool,
    /// The state of each API server in sentences, which are empty unless this host's is not ready.
    /// `None` if the API servers were not checked, because the operator has asked for an action.
    pub(crate) api_server_problems: Option<Vec<String>>,
    /// The members on other hosts, sorted by name.
    pub(crate) peers: Vec<Peer>,
    pub(crate) stop_declarations: StopDeclarations,
    /// `true` if the newest backups come from a clone of the cluster that uses other peer URLs.
    pub(crate) are_backups_from_clone: bool,
}

impl ClusterFacts {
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

    /// Returns the old machine of the member that is to move, if it still runs that member.
    pub(crate) fn running_old_machine(&self) -> Option<&Peer> {
        let record = self.moving()?;
        if record.swap.is_some() {
            return None;
        }
        self.peers.iter().find(|peer| peer.member.name == record.host && peer.state.is_running())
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
    pub(crate) fn has_uid_of_backups(&self) -> bool {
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
        self.cluster_id_given(&self.own_member_state)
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
        data.highest_revision().max(running)
    }

    /// Returns the members of this host's cluster, including those that its running member lists.
    pub(crate) fn own_addresses(&self) -> PeerAddresses {
        let listed = self.own_member_state.status().into_iter().flat_map(|status| &status.members);
        let urls = listed.flat_map(|member| &member.peer_urls);
        self.recorded_addresses().with_urls(urls.map(String::as_str))
    }

    /// Returns `true` if this host's API server was checked, and is not ready.
    pub(crate) fn has_api_server_problem(&self) -> bool {
        self.api_server_problems.as_ref().is_some_and(|problems| !problems.is_empty())
    }
}
