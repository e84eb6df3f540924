//! Decides whether a cluster is the one that this host should join (pure).

use std::path::PathBuf;

use etcdr_restore_engine::plan::DEFAULT_BUMP_MARGIN;
use etcdr_schemas::{ClusterId, Revision};

use super::error::RecoverError;
use super::facts::Facts;
use super::members::MemberStatus;
use super::request::JoinOptions;

/// Returns whether a cluster at `revision` was restored after `seed_revision` had been reached.
///
/// A restore raises the revision by a margin that no cluster gains through writes during a
/// recovery. So this is true for neither the old cluster, an earlier restore nor an empty cluster.
pub(super) fn is_restored_above(revision: Revision, seed_revision: Revision) -> bool {
    revision.0.saturating_sub(seed_revision.0) >= DEFAULT_BUMP_MARGIN / 2
}

/// What this host knows about the cluster that it should join.
#[derive(Debug, Clone, Default)]
pub(super) struct Expectation {
    pub(super) options: JoinOptions,
    /// Whether to accept a cluster that is behind.
    pub(super) force: bool,
    pub(super) peer_urls: Vec<String>,
    pub(super) data_dir: PathBuf,
    pub(super) cluster_uid: Option<String>,
    pub(super) backup_revision: Option<Revision>,
    pub(super) local_revision: Option<Revision>,
    pub(super) local_cluster_id: Option<ClusterId>,
}

/// The reason not to join a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Rejection {
    /// Another cluster may yet appear at the URL.
    WrongCluster(String),
    /// This host has writes that the restored cluster lacks.
    NewerLocalData { local: Revision, seed: Revision },
}

impl Expectation {
    pub(super) fn new(facts: &Facts, options: JoinOptions, force: bool) -> Self {
        let urls = facts.host.iter().flat_map(|host| host.peer_urls.split(','));
        Self {
            options,
            force,
            peer_urls: urls.map(str::to_owned).collect(),
            data_dir: facts.data_dir.clone(),
            cluster_uid: facts.cluster_uid().map(str::to_owned),
            backup_revision: facts.backup_revision(),
            local_revision: facts.local_revision(),
            local_cluster_id: facts.own_cluster_id(),
        }
    }

    pub(super) fn error(&self, rejection: Rejection, url: &str) -> RecoverError {
        match rejection {
            Rejection::WrongCluster(reason) => {
                RecoverError::WrongCluster { url: url.into(), reason }
            }
            Rejection::NewerLocalData { local, seed } => {
                RecoverError::NewerLocalData { local, seed, data_dir: self.data_dir.clone() }
            }
        }
    }

    /// Fails if this host has writes after `seed`, unless the operator has given them up.
    pub(super) fn check_local_writes(&self, seed: Option<Revision>) -> Result<(), Rejection> {
        match self.local_revision.zip(seed) {
            Some((local, seed)) if local > seed && !self.options.rollback => {
                Err(Rejection::NewerLocalData { local, seed })
            }
            _ => Ok(()),
        }
    }

    /// Judges a serving cluster, which has compacted its history up to `compacted`.
    pub(super) fn judge(
        &self,
        target: &MemberStatus,
        compacted: Option<Revision>,
    ) -> Result<(), Rejection> {
        if let Some(reason) = self.mismatch(target) {
            return Err(Rejection::WrongCluster(reason));
        }
        if self.local_cluster_id == Some(target.cluster_id) {
            return Ok(());
        }

        // A restore marks its first revision as compacted, one margin above all that it knew.
        // Later compactions only make this estimate more lenient.
        let estimate = compacted.map(|compacted| compacted.0.saturating_sub(DEFAULT_BUMP_MARGIN));
        let estimate = estimate.filter(|seed| *seed > 0).map_or(target.revision, Revision);
        self.check_local_writes(self.options.seed_revision.or(Some(estimate)))
    }

    fn mismatch(&self, target: &MemberStatus) -> Option<String> {
        let uids = self.cluster_uid.as_ref().zip(target.cluster_uid.as_ref());
        if uids.is_some_and(|(expected, found)| expected != found) {
            return Some(
                "it is a different Kubernetes cluster (the UID of kube-system differs)".into(),
            );
        }

        let has_same_id = self.local_cluster_id == Some(target.cluster_id);
        let known = self.backup_revision.max(self.local_revision.filter(|_| has_same_id));
        if let Some(known) = known.filter(|known| target.revision < *known && !self.force) {
            return Some(format!(
                "its data is outdated: the cluster had already reached revision {known}"
            ));
        }

        let has_this_voter = target.members.iter().any(|member| {
            !member.learner && member.peer_urls.iter().any(|url| self.peer_urls.contains(url))
        });
        let is_restored = match self.options.seed_revision {
            Some(seed) => is_restored_above(target.revision, seed),
            // A restored cluster has a new ID, and has none of the old members.
            None => !(self.options.wait && (has_same_id || has_this_voter)),
        };
        (!is_restored).then(|| "it has not been restored yet".into())
    }
}
