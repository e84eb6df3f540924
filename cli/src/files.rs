//! A repository of other programs' files, as commands use it.

use std::path::PathBuf;
use std::sync::Arc;

use etcdr_operations::files::{ClusterFiles, Error, Fetcher, FileRepository, MAX_FILES};
use etcdr_schemas::report::Level;
use etcdr_schemas::{ClusterName, HasNotices as _, Progress};

use crate::failure::Result;
use crate::options::Global;
use crate::{context, output, progress};

/// The files of a command's repository, listed once.
pub(crate) struct Files<'a> {
    pub(crate) repository: FileRepository,
    global: &'a Global,
    scratch: PathBuf,
    progress: Arc<dyn Progress>,
}

impl<'a> Files<'a> {
    /// Lists them; `None` where the repository is one of etcdr's own.
    pub(crate) async fn open(global: &'a Global) -> Result<Option<Self>> {
        if !global.settings.config.repository.has_files() {
            return Ok(None);
        }
        let repository = FileRepository::open(&global.settings, context::now()).await?;
        output::notices(&repository.notices(), global.quiet);
        let (scratch, progress) = (std::env::temp_dir(), progress::for_stderr(global.quiet));
        Ok(Some(Self { repository, global, scratch, progress }))
    }

    pub(crate) fn fetcher(&self) -> Fetcher<'_> {
        let Self { repository, global, scratch, progress } = self;
        Fetcher { repository, settings: &global.settings, scratch, progress }
    }

    /// The folder that the command means.
    pub(crate) async fn cluster(&self) -> Result<ClusterName> {
        Ok(self.repository.cluster(&self.global.cluster).await?)
    }

    /// All files of a cluster.
    pub(crate) async fn of(&self, cluster: &ClusterName) -> Result<ClusterFiles> {
        let cluster = self.repository.cluster(cluster).await?;
        let mut all = self.repository.look(&cluster, MAX_FILES).await?;
        self.fetcher().mark_incomplete(&mut all).await;
        Ok(all)
    }
}

/// The cluster that the reports of a command are kept under.
pub(crate) async fn cluster(global: &Global) -> Result<ClusterName> {
    match Files::open(global).await? {
        Some(files) => files.cluster().await,
        None => Ok(global.cluster.clone()),
    }
}

/// Refuses the levels that compare with a manifest, where there is none.
pub(crate) fn check_level(global: &Global, level: Level) -> Result<(), Error> {
    if global.settings.config.repository.has_files() && level < Level::Content {
        Err(Error::NeedsManifest(format!("level {level}")))
    } else {
        Ok(())
    }
}
