//! The operations that every platform implements.

use std::fmt::Debug;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use chrono::{DateTime, Utc};
use etcdr_repository::HostFile;
use etcdr_schemas::manifest::Member;
use etcdr_setup::support::wait::EventCallback;

use super::SavedFiles;
use super::health::HostHealth;
use super::relocation::{FileChanges, Move, MoveChecklist, MoveObstacle, Moved};
use super::status::{ServiceCommands, ServiceStatus};
use crate::Error;
use crate::steps::StepRecorder;

/// The time between SIGTERM and SIGKILL for etcd, which needs to flush its database.
pub(super) const ETCD_GRACE_PERIOD: Duration = Duration::from_secs(15);

/// The way that one host runs etcd. Every operation is safe to repeat.
#[async_trait]
pub trait Platform: Debug + Send + Sync {
    // Settings.

    /// Returns the value of one of etcd's settings.
    fn setting(&self, name: &str) -> Option<&str>;

    /// Returns the path on this host that one of etcd's settings refers to.
    fn setting_path(&self, name: &str) -> Option<PathBuf>;

    /// Returns the value of a flag on etcd's command line, which may be empty.
    fn argument(&self, name: &str) -> Option<&str>;

    /// Returns `false` if `endpoint` is known to belong to another etcd.
    fn may_serve(&self, endpoint: &str, host_name: &str) -> bool;

    // Diagnosis.

    /// Returns `true` if the files that the settings name are all present.
    fn has_all_files(&self) -> bool;

    /// Completes the findings about this host's files and the `saved` ones.
    fn examine_files(
        &self,
        health: &mut HostHealth,
        saved: Option<&SavedFiles>,
        now: DateTime<Utc>,
    );

    /// Returns `true` if a database without writes is a leftover rather than a member's data.
    fn leaves_empty_database(&self, has_wal: bool, health: &HostHealth) -> bool;

    /// Reads the state of etcd, and of what runs it.
    async fn inspect(&self) -> ServiceStatus;

    /// Describes the API servers here and on `peers`, if this host's is known not to be ready.
    async fn api_server_problems(
        &self,
        peers: &[&Member],
        on_event: EventCallback<'_>,
    ) -> Vec<String>;

    /// Returns the commands with which an operator controls etcd in this state.
    fn commands(&self, status: Option<&ServiceStatus>, is_held: bool) -> ServiceCommands;

    /// Checks that the settings can run a restored or a new member, without side effects.
    fn check_settings(&self, health: &HostHealth, has_peers: bool) -> Result<(), Error>;

    // The hold.

    /// Stops etcd, and holds it down, also across reboots. Returns what it has stopped, in a
    /// sentence.
    async fn hold(&self, on_event: EventCallback<'_>) -> Result<String, Error>;

    /// Returns `true` if a recovery keeps etcd from starting.
    fn is_held(&self) -> bool;

    /// Returns `true` if a recovery keeps the API server from starting.
    fn is_api_server_held(&self) -> bool;

    /// Keeps etcd from bootstrapping with the `saved` settings that are about to be restored.
    async fn hold_for_files(&self, saved: &[&HostFile]) -> Result<(), Error>;

    /// Returns `true` if etcd is held down only because its settings were restored.
    /// `restored_settings` means that this run restored them while etcd was not held.
    fn is_held_for_files(&self, restored_settings: bool) -> bool;

    /// Makes the services use the files at `paths`, which have just been written.
    async fn reload(&self, paths: &[PathBuf]) -> Result<(), Error>;

    /// Starts everything that is held, with unchanged settings.
    async fn release(&self) -> Result<(), Error>;

    // A restore or a join.

    /// Prepares the directories that a restore writes to.
    async fn prepare_directories(&self) -> Result<(), Error>;

    /// Starts etcd on a restored data directory. It never bootstraps an empty cluster afterward.
    async fn start_restored(&self) -> Result<(), Error>;

    /// Starts etcd without data, and returns once it is a voting member.
    async fn join(&self, cluster: &dyn Admission) -> Result<(), Error>;

    /// Starts etcd again if it has exited. Returns an error if it keeps failing.
    async fn keep_running(&self) -> Result<(), Error>;

    /// Returns `true` if etcd's process exists.
    async fn is_running(&self) -> bool;

    /// Returns the error for an etcd that did not become ready.
    fn not_ready_error(&self, reason: String) -> Error;

    /// Starts and checks whatever depends on the recovered member, and removes the settings that
    /// only its first start needed. Returns the tasks that are left to the operator.
    async fn confirm(&self, recovered: &Recovered<'_>) -> Result<Vec<String>, Error>;

    // A move to another address.

    /// Returns the files that must change, without changing any.
    fn plan_move(&self, planned: &Move<'_>) -> Result<FileChanges, MoveObstacle>;

    /// Checks that the certificates among `changes` can be issued.
    async fn check_issuer(
        &self,
        planned: &Move<'_>,
        changes: &FileChanges,
    ) -> Result<(), MoveObstacle>;

    /// Issues those certificates, and returns their files without installing them.
    async fn issue_certificates(
        &self,
        planned: &Move<'_>,
        changes: &FileChanges,
    ) -> Result<Vec<HostFile>, Error>;

    /// Tells the rest of the cluster the new address, as far as this host can.
    async fn announce_move(&self, moved: &Moved<'_>) -> MoveChecklist;
}

/// The cluster that a host joins.
#[async_trait]
pub trait Admission: Sync {
    /// Adds a learner, starts it, and promotes it once it has caught up.
    async fn add_and_promote(&self, learner: &dyn Learner) -> Result<(), Error>;

    /// Waits until a member that the platform adds and promotes itself is a voter.
    async fn wait_for_voter(&self) -> Result<(), Error>;

    /// Returns the client URL of one of its members.
    fn url(&self) -> &str;
}

/// An etcd that must be told which members its cluster has.
#[async_trait]
pub trait Learner: Sync {
    /// Starts etcd without data, as a new member of `initial_cluster`.
    async fn start_joining(&self, initial_cluster: &str) -> Result<(), Error>;
}

/// A member that has been confirmed to serve the expected cluster.
pub struct Recovered<'a> {
    /// `true` if the data may be older than what Kubernetes has cached.
    pub is_kubernetes_restore: bool,
    /// The members on other hosts.
    pub peers: Vec<&'a Member>,
    /// The address that this recovery moves the member from.
    pub moved_from: Option<IpAddr>,
    /// The certificates that this run has had issued.
    pub reissued: &'a [PathBuf],
    /// Records the steps for the report.
    pub steps: &'a StepRecorder<'a>,
    /// Receives the progress.
    pub on_event: EventCallback<'a>,
}
