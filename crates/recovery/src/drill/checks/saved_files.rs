//! Checks that the backups have the files without which the restored data is no cluster.

use etcdr_backup::save::host_files::needs::{Need, describe};
use etcdr_platform::server_token::BootstrapKeys;
use etcdr_platform::snapshot_files::Searched;

use super::super::abort::ScenarioAbort;
use super::super::names::{FILES, TOKEN};
use super::super::runner::{NeededFiles, ScenarioRunner};
use super::RunningCluster;

const EXPECTED_TOKEN: &str = "a saved server token that matches the bootstrap key";
const UNSAVED_TOKEN_NOTE: &str = "these backups have no host files. Keep the server token \
    elsewhere, because k3s and RKE2 cannot use the data without it";

const EXPECTED_FILES: &str = "host files with the keys that the Kubernetes data needs";
const FILES_ADVICE: &str = "Install the agent on a control-plane host. If you keep the key \
    elsewhere, set `drills.keys_kept_elsewhere`.";

impl ScenarioRunner<'_> {
    pub(super) async fn check_saved_files(
        &mut self,
        live: &mut RunningCluster<'_>,
    ) -> Result<(), ScenarioAbort> {
        match BootstrapKeys::of_cluster(live.first_client()?).await {
            Ok(keys) if keys.is_empty() => {
                self.check_needs(&live.restored.needed_files);
                Ok(())
            }
            Ok(keys) => self.check_server_token(&keys).await,
            Err(error) => Err(live.error_to_abort(TOKEN, EXPECTED_TOKEN, &error).await),
        }
    }

    async fn check_server_token(&mut self, keys: &BootstrapKeys) -> Result<(), ScenarioAbort> {
        let saved = match self.saved_file_search() {
            Some(search) => keys.find_saved_token(search).await,
            None => Ok(Searched::NoHostFiles),
        };

        let checks = &mut self.checks;
        match saved.map_err(|error| ScenarioAbort::from_error(TOKEN, EXPECTED_TOKEN, &error))? {
            Searched::Found((id, _)) => {
                checks.record(TOKEN, true, EXPECTED_TOKEN, format!("in {id}"));
            }
            Searched::NoHostFiles => {
                checks.record_skipped(TOKEN, EXPECTED_TOKEN, UNSAVED_TOKEN_NOTE);
            }
            Searched::Missing => {
                let found = "none in the host files of any snapshot";
                checks.record(TOKEN, false, EXPECTED_TOKEN, found);
                checks.annotate_last_check(
                    "Add server/token to `files`, as `etcdr agent install --update` does, and save \
                     a snapshot.",
                );
            }
        }
        Ok(())
    }

    fn check_needs(&mut self, files: &NeededFiles) {
        let NeededFiles { needs, missing, unchecked, has_host_files, error } = files;
        if needs.is_empty() {
            return;
        }
        let is_kept_elsewhere = self.settings.config.drills.keys_kept_elsewhere;
        let is_serious = !is_kept_elsewhere && missing.iter().any(Need::is_irreplaceable);

        let checks = &mut self.checks;
        if let Some(error) = error {
            let reason = format!("cannot read all host files: {error}");
            if is_serious {
                checks.record_warning(FILES, EXPECTED_FILES, reason);
            } else {
                checks.record_skipped(FILES, EXPECTED_FILES, &reason);
            }
        } else if missing.is_empty() && !unchecked.is_empty() {
            let keys = describe(unchecked);
            let reason = format!("cannot check {keys}: the encoding or the provider is unknown");
            checks.record_skipped(FILES, EXPECTED_FILES, &reason);
        } else if missing.is_empty() {
            checks.record(FILES, true, EXPECTED_FILES, describe(needs));
        } else if is_serious && *has_host_files {
            let count = |needs: &[Need]| needs.iter().map(Need::value_count).sum::<usize>();
            let found = format!(
                "no backup has {} ({} of {} encrypted values cannot be read)",
                describe(missing),
                count(missing),
                count(needs)
            );
            checks.record_warning(FILES, EXPECTED_FILES, found);
            checks.annotate_last_check(FILES_ADVICE);
        } else {
            let missing = describe(missing);
            let note = format!("the backups restore etcd, but the cluster also needs {missing}");
            checks.record_skipped(FILES, EXPECTED_FILES, &note);
        }
    }
}
