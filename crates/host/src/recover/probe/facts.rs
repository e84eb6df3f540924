//! The facts that a recovery is planned from, with one type for each round of probing.
//!
//! Each type contains the one before it, and dereferences to it. A part of the probe takes the type
//! of the last round that it needs, so it cannot read a fact that has not been probed yet.

mod cluster;
mod host;

use std::ops::{Deref, DerefMut};
use std::path::PathBuf;

use etcdr_platform::status::ServiceStatus;
use etcdr_schemas::lineage::BreakKind;
use etcdr_schemas::{MemberId, Revision};

use super::split::Split;
use crate::recover::host::journal::Journal;
use crate::recover::host::local::LocalDatabase;

pub(crate) use self::cluster::ClusterFacts;
pub(crate) use self::host::HostFacts;

/// What has happened to the data, in addition to the [`ClusterFacts`].
#[derive(Debug, Clone)]
pub(crate) struct HistoryFacts {
    pub(crate) cluster: ClusterFacts,
    /// The breaks between the backups and other data. The backups are the first side of each.
    pub(crate) backup_splits: Vec<Split>,
    /// The comparison of this host's data, as the first side, with [`ClusterFacts::rival_peer`].
    pub(crate) peer_split: Option<Split>,
    pub(crate) journal_state: JournalState,
    /// The database that this same command replaced when it first ran, if it is being repeated.
    pub(crate) original_database: Option<PathBuf>,
}

/// The facts of all rounds.
#[derive(Debug, Clone)]
pub(crate) struct RecoveryFacts {
    pub(crate) history: HistoryFacts,
    /// `None` if it was not probed: the action replaces no data, or this host has no known member.
    pub(crate) outage: Option<OutageFacts>,
    /// The members that have recorded in the repository that they are stopped.
    pub(crate) members_declared_stopped: Vec<MemberId>,
    /// `true` if the change archive received a change although no member was found to be serving.
    pub(crate) is_archive_advancing: bool,
    /// The sentence on the live objects that have caused a NOSPACE alarm.
    pub(crate) filling_kind: Option<String>,
}

/// What may keep this host's etcd from serving.
#[derive(Debug, Clone)]
pub(crate) struct OutageFacts {
    pub(crate) service: ServiceStatus,
    /// The peer URLs of running members to which this host cannot connect, by member name.
    pub(crate) blocked_peer_urls: Vec<(String, String)>,
    /// The member's data in another directory, if the member has none where it looks now.
    pub(crate) former_database: Option<LocalDatabase>,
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

macro_rules! extends {
    ($($later:ty: $field:ident, $earlier:ty;)*) => {$(
        impl Deref for $later {
            type Target = $earlier;

            fn deref(&self) -> &$earlier {
                &self.$field
            }
        }

        impl DerefMut for $later {
            fn deref_mut(&mut self) -> &mut $earlier {
                &mut self.$field
            }
        }
    )*};
}

extends! {
    ClusterFacts: host, HostFacts;
    HistoryFacts: cluster, ClusterFacts;
    RecoveryFacts: history, HistoryFacts;
}

impl HistoryFacts {
    /// Returns every known break.
    pub(crate) fn splits(&self) -> impl Iterator<Item = &Split> {
        self.backup_splits.iter().chain(&self.peer_split)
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

    /// Returns the journal if the last recovery was interrupted, and may be resumed.
    pub(crate) fn unfinished_journal(&self) -> Option<&Journal> {
        if self.abandoned_journal().is_some() {
            return None;
        }
        self.interrupted_journal()
    }

    /// Returns the journal if this run has found that the cluster has overtaken it.
    pub(crate) fn abandoned_journal(&self) -> Option<&Journal> {
        match self.journal_state {
            JournalState::Abandoned { .. } => self.journal.as_ref(),
            JournalState::Settled | JournalState::Pending => None,
        }
    }
}

impl RecoveryFacts {
    /// Returns the state of etcd's service, if it was probed.
    pub(crate) fn service(&self) -> Option<&ServiceStatus> {
        Some(&self.outage.as_ref()?.service)
    }

    /// Returns the member's data in another directory, if that was probed and found.
    pub(crate) fn former_database(&self) -> Option<&LocalDatabase> {
        self.outage.as_ref()?.former_database.as_ref()
    }

    /// Returns `true` if this host's etcd runs, or is about to be started.
    pub(crate) fn is_member_active(&self) -> bool {
        self.own_member_state.is_running()
            || self.service().is_some_and(|service| service.is_active)
    }
}
