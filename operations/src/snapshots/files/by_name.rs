//! Resolves a name among external snapshots, where only a download shows that a file is unusable.

use etcdr_repository::SnapshotName;
use etcdr_schemas::report::FileState;
use etcdr_schemas::{ClusterName, HasNotices as _};

use super::identify::classify_truncated_file;
use super::revisions::prefer_newest_data;
use super::{ClusterFiles, Error, FetchedFile, Fetcher, FoundFile, MAX_FILES, MAX_RECENT_FILES};

impl Fetcher<'_> {
    /// Fetches the file of `cluster` that `name` refers to.
    ///
    /// # Errors
    /// Fails in the same cases as [`ClusterFiles::find`] and [`Fetcher::fetch`].
    pub async fn fetch_by_name(
        &self,
        cluster: &ClusterName,
        name: &SnapshotName,
    ) -> Result<FetchedFile, Error> {
        let min_complete = if name.is_latest() { MAX_RECENT_FILES } else { MAX_FILES };
        let mut files = self.repository.examine_files(cluster, min_complete).await?;
        let is_undated = files.complete().next().is_some_and(FoundFile::has_only_modification_time);
        if name.is_latest() && is_undated && files.files.len() >= MAX_RECENT_FILES {
            files = self.repository.examine_files(cluster, MAX_FILES).await?;
        }

        let mut fetched = self.resolve_and_fetch(&mut files, name).await?;
        if name.is_relative() {
            fetched.skipped.extend(files.skipped_paths(Some(&fetched.file)));
        }
        Ok(fetched)
    }

    /// Fetches the file that `name` refers to among `cluster_files`. A file that turns out to be
    /// incomplete is marked, and the name is resolved again.
    pub(crate) async fn resolve_and_fetch(
        &self,
        cluster_files: &mut ClusterFiles,
        name: &SnapshotName,
    ) -> Result<FetchedFile, Error> {
        if name.before_latest() > 0 {
            // `latest~1` must be the file before the one that `latest` resolves to.
            self.mark_incomplete(cluster_files).await;
        }

        loop {
            let file = cluster_files.find(name)?.clone();
            file.check()?;
            match self.fetch(&file).await {
                Err(Error::UnusableFile {
                    state: state @ FileState::Incomplete, reason, ..
                }) => {
                    let entries = cluster_files
                        .files
                        .iter_mut()
                        .filter(|entry| entry.facts.id == file.facts.id);
                    entries.for_each(|entry| entry.mark_unusable(state, reason.clone()));
                }
                fetched => {
                    let fetched = fetched?.with_notices(cluster_files.choice_notices(name, &file));
                    if !name.is_latest() && !name.is_now() {
                        return Ok(fetched);
                    }
                    return Ok(Box::pin(prefer_newest_data(self, cluster_files, fetched)).await);
                }
            }
        }
    }

    /// Marks the newest local files as incomplete if they are still being written.
    ///
    /// For a compressed file, this requires reading it to the end. Objects in a bucket need no
    /// check, because they appear only once they are complete.
    pub async fn mark_incomplete(&self, cluster_files: &mut ClusterFiles) {
        for file in &mut cluster_files.files {
            let is_recently_modified =
                classify_truncated_file(&file.dated_file.listed_file, self.repository.now)
                    == FileState::Incomplete;
            if !is_recently_modified || file.dated_file.listed_file.path.is_none() {
                break;
            }
            match self.fetch(file).await {
                Err(Error::UnusableFile { state, reason, .. }) => file.mark_unusable(state, reason),
                _ => break,
            }
        }
    }
}
