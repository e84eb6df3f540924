//! Decides whether a cluster is the one that this host should join, without side effects.

use std::path::PathBuf;

use etcdr_platform::Error as PlatformError;
use etcdr_platform::member::LocalMember;
use etcdr_recovery::restore::members::MemberStatus;
use etcdr_recovery::restore::revision::was_restored_after_revision;
use etcdr_restore_engine::plan::DEFAULT_BUMP_MARGIN;
use etcdr_schemas::address::is_loopback_url;
use etcdr_schemas::{ClusterId, Revision};
use etcdr_setup::support::peer_addresses::{Overlap, PeerAddresses};

use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::probe::facts::RecoveryFacts;
use crate::recover::request::JoinOptions;

/// The peer URL of an etcd without settings.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The criteria that a cluster must meet before this host joins it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ExpectedCluster {
    pub(crate) join_options: JoinOptions,
    /// `true` to accept a cluster whose data is outdated.
    pub(crate) allow_outdated: bool,
    /// The peer URLs of this host's member.
    pub(crate) peer_urls: Vec<String>,
    /// The members of this host's cluster, or `None` if the operator has chosen the target.
    own_addresses: Option<PeerAddresses>,
    /// The members in the backups of that cluster, before and after any restore.
    saved_addresses: PeerAddresses,
    is_unaffiliated: bool,
    pub(crate) data_dir: PathBuf,
    /// The `kube-system` UID that the cluster must have, if known.
    pub(crate) cluster_uid: Option<String>,
    /// The revision of the backups that the cluster must continue.
    pub(crate) backup_revision: Option<Revision>,
    /// The revision of this host's data.
    pub(crate) local_revision: Option<Revision>,
    /// The revision that this host's WAL reaches. Its last entries may not be committed, so the
    /// host's own cluster does not have to reach it.
    pub(crate) wal_revision: Option<Revision>,
    /// The ID of the etcd cluster that this host's data belongs to.
    pub(crate) local_cluster_id: Option<ClusterId>,
    /// The revision of this host's data and the last one that the other cluster shares, if this
    /// host is known to have writes that the other cluster lacks.
    pub(crate) unshared_writes: Option<(Revision, Revision)>,
}

/// The reason not to join a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum JoinRejection {
    /// The cluster is not the expected one, although the expected one may still appear at the URL.
    WrongCluster(String),
    /// Nothing shows that the cluster with these members is this host's.
    Unrelated(PeerAddresses),
    /// This host has writes that the restored cluster lacks.
    NewerLocalData { local: Revision, seed: Revision },
}

impl ExpectedCluster {
    pub(crate) fn new(facts: &RecoveryFacts, options: JoinOptions, force: bool) -> Self {
        let own = facts.own_addresses();
        let saved = facts.saved_addresses();
        let are_backups_own = own.overlap(&saved) == Overlap::Shared;

        // A member without data may return to its own cluster, whichever lineage that serves.
        let follows_backups = options.wait
            || options.seed_revision.is_some()
            || facts.serving_peer().is_some()
            || facts.serving_peer_after_loss().is_none();
        let cluster_uid = if follows_backups { facts.cluster_uid() } else { None };

        Self {
            unshared_writes: find_unshared_writes(facts),
            join_options: options,
            allow_outdated: force,
            peer_urls: facts.own_peer_urls().map(str::to_owned).collect(),
            own_addresses: if force { None } else { Some(own) },
            saved_addresses: if are_backups_own { saved } else { PeerAddresses::default() },
            is_unaffiliated: facts.is_unaffiliated(),
            data_dir: facts.data_dir.clone(),
            cluster_uid: cluster_uid.map(str::to_owned),
            backup_revision: if follows_backups { facts.backup_revision() } else { None },
            local_revision: facts.local_revision(),
            wal_revision: facts.local_restorable_revision(),
            local_cluster_id: facts.own_cluster_id(),
        }
    }

    /// Checks what does not depend on the state of the cluster at `url`.
    pub(crate) fn check_request(&self, host: &LocalMember, url: &str) -> Result<(), Error> {
        if host.client_url == url {
            let reason = "that URL belongs to this host's own member".to_owned();
            return Err(PlatformError::CannotJoin { url: url.to_owned(), reason }.into());
        }
        // The cluster would keep a learner that it cannot reach, and admit no other member.
        if host.peer_urls == DEFAULT_PEER_URL && !is_loopback_url(url) {
            return Err(RecoverError::NoPeerUrl.into());
        }
        self.check_no_newer_local_writes(self.join_options.seed_revision)
            .map_err(|rejection| self.rejection_error(rejection, url).into())
    }

    /// Converts the rejection of the cluster at `url` into an error.
    pub(crate) fn rejection_error(&self, rejection: JoinRejection, url: &str) -> RecoverError {
        match rejection {
            JoinRejection::WrongCluster(reason) => {
                RecoverError::WrongCluster { url: url.into(), reason }
            }
            JoinRejection::Unrelated(target) => RecoverError::UnrelatedCluster {
                url: url.into(),
                own_peers: self.own_addresses.clone().unwrap_or_default().to_string(),
                target_peers: target.to_string(),
            },
            JoinRejection::NewerLocalData { local, seed } => {
                RecoverError::NewerLocalData { local, seed, data_dir: self.data_dir.clone() }
            }
        }
    }

    /// Returns an error if this host has writes after revision `seed`, unless the operator has
    /// passed `--rollback`.
    pub(crate) fn check_no_newer_local_writes(
        &self,
        seed: Option<Revision>,
    ) -> Result<(), JoinRejection> {
        if let Some(seed) = seed
            && let Some(local) = self.local_revision.max(self.wal_revision)
            && local > seed
            && !self.join_options.rollback
        {
            return Err(JoinRejection::NewerLocalData { local, seed });
        }
        Ok(())
    }

    /// Checks that this host may join the serving cluster `target`, whose compact revision is
    /// `compacted`.
    pub(crate) fn check_cluster(
        &self,
        target: &MemberStatus,
        compacted: Option<Revision>,
    ) -> Result<(), JoinRejection> {
        self.check_not_a_neighbor(target)?;
        if let Some(reason) = self.mismatch_reason(target) {
            return Err(JoinRejection::WrongCluster(reason));
        }
        if !self.is_related(target) {
            return Err(JoinRejection::Unrelated(PeerAddresses::of(&target.members)));
        }
        // A seed revision is exact, whereas compaction can make shared writes appear unshared.
        if let Some((local, seed)) = self.unshared_writes
            && !self.join_options.rollback
            && self.join_options.seed_revision.is_none()
        {
            return Err(JoinRejection::NewerLocalData { local, seed });
        }
        if self.local_cluster_id == Some(target.cluster_id) {
            return Ok(());
        }

        // A restore marks its first revision as compacted, and that revision is one bump margin
        // above the highest revision known to the restore. Later compactions only make this
        // estimate of the seed revision more lenient.
        let estimate = match compacted {
            Some(Revision(compacted)) if compacted > DEFAULT_BUMP_MARGIN => {
                Revision(compacted - DEFAULT_BUMP_MARGIN)
            }
            _ => target.revision,
        };
        self.check_no_newer_local_writes(Some(self.join_options.seed_revision.unwrap_or(estimate)))
    }

    /// Returns an error if `target` runs on other ports of this cluster's hosts. Such a cluster
    /// does not become the right one by waiting.
    pub(crate) fn check_not_a_neighbor(&self, target: &MemberStatus) -> Result<(), JoinRejection> {
        let addresses = PeerAddresses::of(&target.members);
        if let Some(own) = &self.own_addresses
            && own.overlap(&addresses) == Overlap::OtherPorts
        {
            return Err(JoinRejection::Unrelated(addresses));
        }
        Ok(())
    }

    /// Returns `true` if `target` is this host's cluster, or was restored from it at any address.
    fn is_related(&self, target: &MemberStatus) -> bool {
        let Some(own) = &self.own_addresses else { return true };
        let addresses = PeerAddresses::of(&target.members);
        own.overlap(&addresses) == Overlap::Shared
            || self.saved_addresses.overlap(&addresses) == Overlap::Shared
            || self.cluster_uid.is_some() && self.cluster_uid == target.cluster_uid
            // Only the host that restores this cluster prints a seed revision for it.
            || self.join_options.seed_revision.is_some()
            || self.is_unaffiliated
    }

    /// Returns the reason why `target` is not the expected cluster, or `None` if it is.
    fn mismatch_reason(&self, target: &MemberStatus) -> Option<String> {
        if let Some(expected) = &self.cluster_uid
            && let Some(actual) = &target.cluster_uid
            && expected != actual
        {
            return Some(
                "it is a different Kubernetes cluster (the UID of kube-system differs)".into(),
            );
        }

        let has_same_id = self.local_cluster_id == Some(target.cluster_id);
        let mut min_revision = self.backup_revision;
        if has_same_id && self.unshared_writes.is_none() {
            min_revision = min_revision.max(self.local_revision);
        }
        if let Some(min_revision) = min_revision
            && target.revision < min_revision
            && !self.allow_outdated
        {
            return Some(format!(
                "its data is outdated: the cluster had already reached revision {min_revision}"
            ));
        }

        let lists_this_host_as_voter = target.members.iter().any(|member| {
            !member.learner && member.peer_urls.iter().any(|url| self.peer_urls.contains(url))
        });
        let is_restored = match self.join_options.seed_revision {
            Some(seed) => was_restored_after_revision(target.revision, seed),
            // A restored cluster has a new ID, and has none of the old members.
            None => !(self.join_options.wait && (has_same_id || lists_this_host_as_voter)),
        };
        if is_restored { None } else { Some("it has not been restored yet".into()) }
    }
}

/// Returns the value of [`ExpectedCluster::unshared_writes`].
fn find_unshared_writes(facts: &RecoveryFacts) -> Option<(Revision, Revision)> {
    let split = facts.peer_split.as_ref()?;
    let own = split.own_side()?;
    if !own.has_client_writes || own.changes.is_none() {
        return None;
    }
    Some((own.revision, split.shared_until.unwrap_or(Revision::FIRST)))
}
