//! Gives commands access to a repository of external snapshots (a `files+` URL).

use std::path::PathBuf;
use std::sync::Arc;

use etcdr_backup::Error;
use etcdr_backup::lookup::files::{ClusterFiles, Fetcher, FileRepository, MAX_FILES};
use etcdr_schemas::report::Level;
use etcdr_schemas::{ClusterName, Progress};

use crate::failure::Result;
use crate::options::Global;
use crate::{context, output, progress};

/// The external snapshots in a command's repository, which are listed once when it is opened.
pub(crate) struct ExternalSnapshots<'a> {
    /// The opened repository and its file listing.
    pub(crate) repository: FileRepository,
    global: &'a Global,
    scratch_dir: PathBuf,
    progress: Arc<dyn Progress>,
}

impl<'a> ExternalSnapshots<'a> {
    /// Opens and lists the repository. Returns `None` if it is a native etcdr repository.
    pub(crate) async fn open(global: &'a Global) -> Result<Option<Self>> {
        if !global.settings.config.repository.has_files() {
            return Ok(None);
        }

        let repository = FileRepository::open(&global.settings, context::now()).await?;
        output::print_notices(&repository.notices, global.quiet);

        let scratch_dir = std::env::temp_dir();
        let progress = progress::for_stderr(global.quiet);
        Ok(Some(Self { repository, global, scratch_dir, progress }))
    }

    /// Returns a fetcher that reads the files in this repository.
    pub(crate) fn fetcher(&self) -> Fetcher<'_> {
        let Self { repository, global, scratch_dir, progress } = self;
        Fetcher { repository, settings: &global.settings, scratch: scratch_dir, progress }
    }

    /// Returns the cluster directory that the command's cluster name selects.
    pub(crate) async fn resolve_cluster(&self) -> Result<ClusterName> {
        Ok(self.repository.cluster(&self.global.cluster).await?)
    }

    /// Lists the snapshot files of `cluster`, and marks those that are still being written.
    pub(crate) async fn list_cluster_files(&self, cluster: &ClusterName) -> Result<ClusterFiles> {
        let cluster = self.repository.cluster(cluster).await?;
        let mut files = self.repository.examine_files(&cluster, MAX_FILES).await?;
        self.fetcher().mark_incomplete(&mut files).await;
        Ok(files)
    }
}

/// Returns the cluster name under which the command's reports are stored.
pub(crate) async fn cluster_for_reports(global: &Global) -> Result<ClusterName> {
    match ExternalSnapshots::open(global).await? {
        Some(files) => files.resolve_cluster().await,
        None => Ok(global.cluster.clone()),
    }
}

/// Rejects verification levels that need a snapshot manifest if the repository contains external
/// snapshots, which have none.
pub(crate) fn ensure_verify_level_supported(global: &Global, level: Level) -> Result<(), Error> {
    if global.settings.config.repository.has_files() && level < Level::Content {
        Err(Error::NeedsManifest(format!("level {level}")))
    } else {
        Ok(())
    }
}
