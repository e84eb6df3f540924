//! Runs the check that `recover` runs on its source, so that a drill passes only for data that a
//! recovery accepts.

use std::sync::Arc;

use etcdr_backup::Error;
use etcdr_backup::archive::BuiltPoint;
use etcdr_backup::verify::restorable::{require_intact, require_intact_output};
use etcdr_backup::verify::{self, VerifyOptions};
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::{Level, VerifyReport};
use etcdr_setup::support::stop::StoppableProgress;

use super::abort::ScenarioAbort;
use super::names;
use super::runner::{EXPECTED_INTACT_SNAPSHOT, ScenarioRunner};

/// The `expected` text of the check on the database of a point in time.
const EXPECTED_VALID_DATABASE: &str = "a valid database";

impl ScenarioRunner<'_> {
    /// Verifies every record of the snapshot that was opened last. Its download is cached.
    pub(super) async fn check_snapshot(
        &self,
        manifest: &Manifest,
    ) -> Result<VerifyReport, ScenarioAbort> {
        let verified = match &self.fetched_file {
            Some(file) => file.verify(self.verify_options(), self.progress()).await,
            None => self.verify_stored(manifest).await,
        };
        let abort =
            |error| ScenarioAbort::from_error(names::CONTENT, EXPECTED_INTACT_SNAPSHOT, &error);
        let report = verified.map_err(abort)?;
        require_intact(&report.subject, &report).map_err(abort)?;
        Ok(report)
    }

    /// Verifies every record of the database that was built for a point in time on `base`.
    pub(super) async fn check_built_point(
        &self,
        built: &BuiltPoint,
        base: &Manifest,
    ) -> Result<(), ScenarioAbort> {
        let check = async {
            let progress = Arc::clone(self.progress());
            let progress = StoppableProgress { progress, stop: self.caller.stop.clone() };
            let report = verify::built_database(built, self.verify_options(), progress).await?;

            let verify_base = async {
                // The drill has replaced the revision and the size in its copy of the manifest.
                let stored = self.repository.manifest(&self.request.cluster, &base.id).await?;
                self.verify_stored(&stored.manifest).await.map(Some)
            };
            let name = built.found.pinned_name();
            require_intact_output(&name, &report, Some(base.id), Box::pin(verify_base)).await
        };
        let abort =
            |error| ScenarioAbort::from_error(names::CONTENT, EXPECTED_VALID_DATABASE, &error);
        check.await.map_err(abort)
    }

    async fn verify_stored(&self, manifest: &Manifest) -> Result<VerifyReport, Error> {
        let options = self.verify_options();
        let (report, result) =
            verify::image(&self.repository, manifest, options, &self.identities, self.progress())
                .await;
        result.map(|()| report)
    }

    fn verify_options(&self) -> VerifyOptions {
        VerifyOptions { level: Level::Semantic, scratch_dir: Some(self.sandbox_dir.clone()) }
    }
}
