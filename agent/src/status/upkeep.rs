//! Passes the last prune, audit and drill from the task that reads them to the agent's status.

use std::sync::Arc;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_backup::archive::ForkedChanges;
use etcdr_backup::reports::upkeep;
use etcdr_backup::save::ancestor::{FailedChecks, LivingAncestor};
use etcdr_schemas::Notice;
use etcdr_schemas::report::{Upkeep, UpkeepRun};
use etcdr_setup::settings::Settings;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

/// The time that a status request waits for a refresh before it returns the known values.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a status request waits for a probe of the members. If no member responds, a probe
/// takes up to 7 s with the default `etcd.dial_timeout`.
const MEMBER_PROBE_WAIT_TIMEOUT: Duration = Duration::from_secs(8);

/// The upkeep that was last read from the repository.
#[derive(Debug, Default)]
pub struct KnownUpkeep {
    /// The result of the last successful read, and the settings that it used.
    latest: watch::Sender<Option<(Upkeep, Arc<Settings>)>>,
    refresh_requested: Notify,
    listing_requested: Notify,
    /// Notified when someone looks at the size of the backups.
    pub(crate) size_requested: Notify,
    /// Changes whenever the status reflects a recent listing of the snapshots.
    listed: watch::Sender<()>,
    pub(crate) member_probes: MemberProbeRequests,
    /// The warnings from the last read of the host files, and the time since which they apply.
    pub(crate) host_file_problems: watch::Sender<(Vec<Notice>, DateTime<Utc>)>,
    /// The time since which the agent has been denied permission to replace its announcement.
    pub(crate) overwrite_denied_since: watch::Sender<Option<DateTime<Utc>>>,
    /// The note that changes to users and roles are not detected, if it applies.
    pub(crate) accounts_note: watch::Sender<Option<Notice>>,
    /// The note that the repository has never had conditional writes, if it applies.
    pub(crate) unconditional_note: watch::Sender<Option<Notice>>,
    /// The forks that the last check of the change archive found.
    pub(crate) forks: watch::Sender<Vec<ForkedChanges>>,
    /// The cluster of which this one is a restored copy, while the agent waits for an operator.
    pub(crate) living_ancestor: watch::Sender<Option<LivingAncestor>>,
    pub(crate) failed_ancestor_checks: FailedChecks,
}

impl KnownUpkeep {
    /// Returns the upkeep, if it has been read, and the notes that apply at `now`.
    pub(super) fn upkeep_and_notes(&self, now: DateTime<Utc>) -> (Option<Upkeep>, Vec<Notice>) {
        let mut upkeep = None;
        let mut notes = Vec::new();
        if let Some((known, settings)) = &*self.latest.borrow() {
            upkeep = Some(*known);
            notes = upkeep::notes(known, settings, now);
        }

        for note in [&self.accounts_note, &self.unconditional_note] {
            if let Some(note) = &*note.borrow() {
                notes.push(note.clone());
            }
        }
        (upkeep, notes)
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

/// Lets a status request wait for a probe of the members that started after the request.
#[derive(Debug, Default)]
pub(crate) struct MemberProbeRequests {
    /// The number of requests so far.
    requested: watch::Sender<u64>,
    /// The number of requests that preceded the last finished probe.
    answered: watch::Sender<u64>,
}

impl MemberProbeRequests {
    /// Requests a probe, and waits a short time for its result if a monitor is running.
    pub(crate) async fn request(&self) {
        if self.requested.is_closed() {
            return;
        }

        self.requested.send_modify(|count| *count = count.saturating_add(1));
        let number = *self.requested.borrow();
        let mut answered = self.answered.subscribe();
        let answer = answered.wait_for(|answered| *answered >= number);
        drop(timeout(MEMBER_PROBE_WAIT_TIMEOUT, answer).await);
    }

    /// Returns the receiver from which the monitor reads the number of requests.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.requested.subscribe()
    }

    /// Ends a probe that started after `requests` requests.
    pub(crate) fn finish(&self, requests: u64) {
        self.answered.send_replace(requests);
    }
}
