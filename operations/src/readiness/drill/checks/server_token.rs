//! Checks that the backups have the server token that the data of k3s or RKE2 needs.

use super::super::abort::ScenarioAbort;
use super::super::names::TOKEN;
use super::super::runner::ScenarioRunner;
use super::RunningCluster;
use crate::platform::server_token::{BootstrapKeys, SavedToken};

const EXPECTED: &str = "a saved server token that matches the bootstrap key";
const UNSAVED_NOTE: &str = "these backups have no host files. Keep the server token elsewhere, \
    because k3s and RKE2 cannot use the data without it";

impl ScenarioRunner<'_> {
    pub(super) async fn check_server_token(
        &mut self,
        live: &mut RunningCluster<'_>,
    ) -> Result<(), ScenarioAbort> {
        let keys = match BootstrapKeys::of_cluster(live.first_client()?).await {
            Ok(keys) if keys.is_empty() => return Ok(()),
            Ok(keys) => keys,
            Err(error) => return Err(live.error_to_abort(TOKEN, EXPECTED, &error).await),
        };
        let saved = if self.external_repository.is_some() {
            Ok(SavedToken::NoHostFiles)
        } else {
            keys.find_saved_token(&self.repository, &self.request.cluster, &self.identities).await
        };

        match saved.map_err(|error| ScenarioAbort::from_error(TOKEN, EXPECTED, &error))? {
            SavedToken::Found(id, _) => {
                self.checks.record(TOKEN, true, EXPECTED, format!("in {id}"));
            }
            SavedToken::NoHostFiles => self.checks.record_skipped(TOKEN, EXPECTED, UNSAVED_NOTE),
            SavedToken::Missing => {
                self.checks.record(
                    TOKEN,
                    false,
                    EXPECTED,
                    "none in the host files of any snapshot",
                );
                self.checks.annotate_last_check(
                    "Add server/token to `files`, as `etcdr agent install --update` does, and save \
                     a snapshot.",
                );
            }
        }
        Ok(())
    }
}
