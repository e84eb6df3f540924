//! Resolves a name among external snapshots, where only a download shows that a file is unusable.

use etcdr_repository::SnapshotName;
use etcdr_schemas::report::FileState;
use etcdr_schemas::{ClusterName, NoticeKind};

use super::identify::classify_truncated_file;
use super::revision_cache::FileFetchBudget;
use super::revisions::{DataOrder, MAX_FETCHED_FILES, places_to_order};
use super::{ClusterFiles, Error, FetchedFile, Fetcher, MAX_FILES, MAX_RECENT_FILES};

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
        let mut may_have_better_file = false;
        if let Some(newest) = files.complete().next() {
            let size = newest.dated_file.listed_file.size;
            let has_shrunk = files.unexamined.iter().any(|file| file.listed_file.size / 2 > size);
            may_have_better_file =
                newest.has_only_modification_time() || newest.may_be_empty() && has_shrunk;
        }
        if name.is_latest() && may_have_better_file && files.files.len() >= MAX_RECENT_FILES {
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
    pub async fn resolve_and_fetch(
        &self,
        cluster_files: &mut ClusterFiles,
        name: &SnapshotName,
    ) -> Result<FetchedFile, Error> {
        if name.before_latest() > 0 {
            // `latest~1` must be the file before the one that `latest` resolves to.
            self.mark_incomplete(cluster_files).await;
        }

        loop {
            let mut ordered = cluster_files.clone();
            // Two more than the limit, for the files whose records are compared.
            let budget = FileFetchBudget::new(MAX_FETCHED_FILES + 2, 0);
            let places = places_to_order(name);
            let mut order = DataOrder::apply(*self, &mut ordered, places, &budget).await;

            let file = ordered.find(name)?;
            file.check()?;
            let fetched = match order.fetched.take() {
                Some(fetched) if fetched.file.facts.id == file.facts.id => Ok(fetched),
                _ => self.fetch(file).await,
            };
            if let Err(Error::UnusableFile { state: FileState::Incomplete, reason, .. }) = &fetched
            {
                for entry in &mut cluster_files.files {
                    if entry.facts.id == file.facts.id {
                        entry.mark_unusable(FileState::Incomplete, reason.clone());
                    }
                }
                continue;
            }

            let mut notices = ordered.choice_notices(name, file);
            if cluster_files.find(name)?.facts.id != file.facts.id {
                notices.retain(|notice| !notice.is(NoticeKind::ExternalTimeConflict));
            }
            notices.extend(order.notice);
            let mut fetched = fetched?;
            fetched.notices.extend(notices);
            if name.before_latest() == 0 {
                (fetched.skipped, fetched.dispute) = (order.skipped, order.dispute);
            }
            return Ok(fetched);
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
