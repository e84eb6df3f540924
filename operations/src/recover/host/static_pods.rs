//! The public API for a host with static pods. It only wraps `platform` and the journal.

use std::path::PathBuf;

use chrono::{DateTime, Utc};
use etcdr_schemas::report::RestoreReceipt;

use super::host_control::Recovery;
use super::journal::{Journal, Origin, receipt_in};
use crate::Error;
use crate::platform::kubeadm::host::{ETCD, Host};
use crate::platform::kubeadm::pods::StaticPods;

impl Recovery {
    pub(crate) fn pods(&self) -> StaticPods {
        StaticPods::new(&self.manifests)
    }

    /// Reads this host's configuration from its static pod manifests, whether they are parked or
    /// not. Returns `None` if etcd has no manifest.
    ///
    /// # Errors
    /// Returns an error if a manifest cannot be read or is not supported.
    pub fn host(&self) -> Result<Option<Host>, Error> {
        self.pods().host()
    }

    /// Returns `true` if etcd's manifest is parked.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.pods().is_parked(ETCD)
    }

    /// Returns `true` if the manifests are parked only because they were restored from a snapshot.
    #[must_use]
    pub fn has_restored_manifests(&self) -> bool {
        self.is_stopped() && self.layout.restored_manifests_marker().exists()
    }

    /// Terminates the controller manager and the scheduler, whose caches predate the restore. The
    /// kubelet starts them again. Returns `false` if this host has neither.
    ///
    /// # Errors
    /// Returns an error if a manifest cannot be read.
    pub fn restart_controllers(&self) -> Result<bool, Error> {
        self.pods().restart_controllers()
    }
}

impl Journal {
    /// Creates the journal of a recovery that has changed nothing yet.
    #[must_use]
    pub fn new(
        host: &Host,
        request: Option<String>,
        origin: Origin,
        token: String,
        began_at: DateTime<Utc>,
    ) -> Self {
        Self::for_data_dir(&host.data_dir, request, origin, token, began_at)
    }

    /// Returns `true` if the data directory still contains its original database.
    #[must_use]
    pub fn is_untouched(&self, host: &Host) -> bool {
        self.is_untouched_in(&host.data_dir)
    }

    /// Returns the path of the database that this recovery has moved aside, if any.
    #[must_use]
    pub fn moved_aside(&self, host: &Host) -> Option<PathBuf> {
        self.moved_aside_from(&host.data_dir)
    }
}

/// Returns the receipt of the restore that `journal` describes, or `None` if that restore has not
/// finished.
#[must_use]
pub fn receipt(host: &Host, journal: &Journal) -> Option<RestoreReceipt> {
    receipt_in(&host.data_dir, journal)
}
