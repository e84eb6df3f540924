//! Passes the last prune, audit and drill from the task that reads them to the agent's status.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_operations::archive::ForkedChanges;
use etcdr_operations::settings::Settings;
use etcdr_operations::upkeep;
use etcdr_schemas::Notice;
use etcdr_schemas::report::{Upkeep, UpkeepRun, WithUpkeep};
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

/// The time that a status request waits for a refresh before it returns the known values.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The upkeep that was last read from the repository.
#[derive(Debug, Default)]
pub(crate) struct KnownUpkeep {
    /// The result of the last successful read, and the settings that it used.
    latest: watch::Sender<Option<(Upkeep, Arc<Settings>)>>,
    refresh_requested: Notify,
    listing_requested: Notify,
    /// Changes whenever the status reflects a recent listing of the snapshots.
    listed: watch::Sender<()>,
    /// The warnings from the last read of the host files, and the time since which they apply.
    pub(crate) host_file_problems: watch::Sender<(Vec<Notice>, DateTime<Utc>)>,
    /// The forks that the last check of the change archive found.
    pub(crate) forks: watch::Sender<Vec<ForkedChanges>>,
}

impl KnownUpkeep {
    /// Adds the upkeep, and the notes that apply at `now`, to `report`.
    pub(crate) fn add_to<T>(&self, report: T, now: DateTime<Utc>) -> WithUpkeep<T> {
        match &*self.latest.borrow() {
            Some((known, settings)) => {
                WithUpkeep::new(report, Some(*known), upkeep::notes(known, &settings.config, now))
            }
            None => WithUpkeep::new(report, None, Vec::new()),
        }
    }

    pub(super) fn last_audit(&self) -> Option<UpkeepRun> {
        self.latest.borrow().as_ref().and_then(|(known, _)| known.audit)
    }

    /// Ends a read. If it failed, the previous values remain.
    pub(crate) fn finish_read(&self, upkeep: Option<Upkeep>, settings: Arc<Settings>) {
        self.latest.send_modify(|latest| {
            *latest = upkeep.map(|upkeep| (upkeep, settings)).or_else(|| latest.take());
        });
    }

    pub(crate) fn request_refresh(&self) {
        self.refresh_requested.notify_one();
    }

    /// Requests a refresh of the upkeep and of the snapshots, and waits a short time for both.
    pub(crate) async fn refresh(&self) {
        let (mut reads, mut listings) = (self.latest.subscribe(), self.listed.subscribe());
        self.request_refresh();
        self.listing_requested.notify_one();
        let both = async { tokio::join!(reads.changed(), listings.changed()) };
        let _ = timeout(REFRESH_TIMEOUT, both).await;
    }

    pub(crate) async fn wait_for_listing_request(&self) {
        self.listing_requested.notified().await;
    }

    pub(crate) fn finish_listing(&self) {
        self.listed.send_replace(());
    }

    pub(crate) async fn wait_for_request(&self) {
        self.refresh_requested.notified().await;
    }
}
