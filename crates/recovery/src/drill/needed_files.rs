//! Looks for the files that the restored data needs, while no etcd has its database open.

use etcdr_backup::save::host_files::needs::{self, Provision, provide_needs};
use etcdr_platform::server_token::BootstrapKeys;
use etcdr_platform::snapshot_files::SavedFileSearch;
use etcdr_schemas::Revision;

use super::abort::ScenarioAbort;
use super::expected::open_records;
use super::runner::{NeededFiles, ScenarioRunner, database_path};

impl ScenarioRunner<'_> {
    pub(super) async fn find_needed_files(
        &self,
        revision: Revision,
    ) -> Result<NeededFiles, ScenarioAbort> {
        let first_member = self.member_names().first().copied().unwrap_or_default();
        let db = database_path(&self.data_dir(first_member));
        let scanned = db.clone();
        let scan = move |configs: &[_]| needs::of_database(&open_records(&scanned)?, configs);
        let (needs, scan) = self.run_blocking(move || Ok((scan(&[])?, scan))).await?;

        let unsearched = NeededFiles { missing: needs.clone(), needs, ..NeededFiles::default() };
        let Some(search) = self.saved_file_search().filter(|_| !unsearched.needs.is_empty()) else {
            return Ok(unsearched);
        };
        // The data of k3s and RKE2 contains its files.
        let bootstrap_keys = BootstrapKeys::of_database(move || open_records(&db)).await;
        if bootstrap_keys.is_ok_and(|keys| !keys.is_empty()) {
            return Ok(unsearched);
        }

        Ok(match provide_needs(search, unsearched.needs.clone(), revision, scan).await {
            Ok(Provision { missing, unchecked, has_host_files, .. }) => {
                NeededFiles { missing, unchecked, has_host_files, ..unsearched }
            }
            Err(error) => NeededFiles { error: Some(error.to_string()), ..unsearched },
        })
    }

    /// Returns `None` for external snapshots, which have no host files.
    pub(super) fn saved_file_search(&self) -> Option<SavedFileSearch<'_>> {
        let Self { repository, identities, request, .. } = self;
        let search = SavedFileSearch { repository, cluster: &request.cluster, identities };
        self.external_repository.is_none().then_some(search)
    }
}
