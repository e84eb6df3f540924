//! One scenario under way: what it works with, what it has found, and the steps that all scenarios
//! share. Each is a method in a file of its own.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_node::{EtcdBinary, socket_peer_url};
use etcdr_repository::{Identities, Repository};
use etcdr_restore_engine::check::Records;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{Bump, RestoreOptions, Target};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{DrillRpo, DrilledSnapshot, RestoreReceipt};
use etcdr_schemas::{Notice, Progress, TargetVersion};
use tokio::task::spawn_blocking;

use super::abort::Abort;
use super::checklist::Checklist;
use super::defects::Defect;
use super::expected::Keys;
use super::names;
use super::request::{Caller, Choice, DrillRequest};
use super::steps::Steps;
use crate::archive::FoundMoment;
use crate::setup::settings::Settings;
use crate::snapshots::files::{FetchedFile, FileRepository};

/// Names of the members, in order.
pub(super) const MEMBERS: [&str; 3] = ["a", "b", "c"];

/// One scenario under way.
pub(super) struct Rehearsal<'a> {
    pub(super) settings: &'a Settings,
    pub(super) request: &'a DrillRequest,
    pub(super) caller: &'a Caller,
    pub(super) repository: Repository,
    /// What is drilled, where that is other programs' files: then `repository` has no snapshots.
    pub(super) files: Option<&'a FileRepository>,
    /// The file that was opened last.
    pub(super) fetched: Option<FetchedFile>,
    pub(super) identities: Identities,
    /// The directory that it may fill.
    pub(super) place: PathBuf,
    /// What is restored.
    pub(super) choice: Choice,
    /// The moment of the archive that was opened last, where it was one.
    pub(super) moment: Option<FoundMoment>,
    /// Members of the cluster that is restored.
    pub(super) members: u32,
    /// The etcd minor that is wanted.
    pub(super) minor: Option<TargetVersion>,
    /// Every etcd that was found.
    pub(super) binaries: Vec<EtcdBinary>,
    pub(super) steps: Steps,
    pub(super) checks: Checklist,
    pub(super) seen: Observations,
}

/// What a scenario tells besides its checks.
#[derive(Debug, Clone, Default)]
pub(super) struct Observations {
    pub(super) snapshot: Option<DrilledSnapshot>,
    pub(super) etcd_version: Option<String>,
    pub(super) rpo: Option<DrillRpo>,
    pub(super) commands: Vec<String>,
    /// The warnings that `restore` would print, and the notices of the drill itself.
    pub(super) warnings: Vec<Notice>,
}

/// A cluster on disk that no etcd has opened yet.
#[derive(Debug, Clone)]
pub(super) struct Restored {
    pub(super) manifest: Manifest,
    pub(super) receipt: RestoreReceipt,
    /// Leases, users and roles of the image.
    pub(super) records: Records,
    pub(super) keys: Keys,
    /// Values of Kubernetes' objects that do not decode, where that was asked for and there are
    /// such objects.
    pub(super) undecoded: Option<u64>,
    pub(super) binary: EtcdBinary,
}

impl Rehearsal<'_> {
    /// Whether this defect is to be planted.
    pub(super) fn breaks(&self, defect: Defect) -> bool {
        self.request.defect == Some(defect)
    }

    pub(super) fn names(&self) -> &'static [&'static str] {
        MEMBERS.get(..self.members as usize).unwrap_or(&MEMBERS)
    }

    pub(super) fn progress(&self) -> &Arc<dyn Progress> {
        &self.caller.progress
    }

    pub(super) fn data_dir(&self, member: &str) -> PathBuf {
        self.place.join(member)
    }

    /// Reads files of the sandbox on a thread that may block.
    pub(super) async fn offline<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> etcdr_restore_engine::Result<T> + Send + 'static,
    ) -> Result<T, Abort> {
        let done = spawn_blocking(work).await.map_err(|error| worker_ended(&error))?;
        done.map_err(|error| Abort::of(names::CONTENT, READABLE, &error))
    }

    /// As `etcdr restore --all-members DIR` without further flags.
    pub(super) fn wanted(&self, manifest: &Manifest) -> Result<RestoreOptions, Abort> {
        let urls: Vec<_> = self.names().iter().map(|name| (name, socket_peer_url(name))).collect();
        let urls: Vec<_> = urls.iter().map(|(name, url)| format!("{name}={url}")).collect();
        let cluster = InitialCluster::parse(&urls.join(","));
        let target = |name: &&str| Target {
            name: (*name).to_owned(),
            data_dir: self.data_dir(name),
            wal_dir: None,
            advertise: None,
        };
        let options = RestoreOptions::new(
            format!("etcdr restore {}", manifest.id),
            cluster.map_err(|error| Abort::of(names::CONTENT, WHOLE, &error))?,
            format!("etcdr-drill-{:016x}", self.caller.nonce),
            self.names().iter().map(target).collect(),
            (self.caller.clock)(),
        );
        let bump = if self.breaks(Defect::RevisionNotRaised) { Bump::None } else { options.bump };
        Ok(RestoreOptions { target_version: self.minor, bump, ..options })
    }
}

/// The database of a data directory.
pub(super) fn database(data_dir: &Path) -> PathBuf {
    data_dir.join(crate::snapshots::resolve::DATABASE)
}

pub(super) fn worker_ended(error: &tokio::task::JoinError) -> Abort {
    let next = "Run the drill again with ETCDR_LOG=debug for details.";
    Abort::surroundings(names::CONTENT, READABLE, format!("a worker thread failed: {error}"), next)
}

pub(super) const WHOLE: &str = "intact snapshot data";

pub(super) const READABLE: &str = "a readable database";
