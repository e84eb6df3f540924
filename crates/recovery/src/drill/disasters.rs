//! Runs the scenarios that combine a lost cluster with a second problem: a different etcd version,
//! a corrupt snapshot, or a lost key, configuration or repository.

use etcdr_node::{EtcdBinary, LocalCluster};
use etcdr_repository::{Identities, keys};
use etcdr_schemas::config::Config;
use etcdr_schemas::{ExitCode, TargetVersion};
use etcdr_setup::alias;
use etcdr_setup::settings::Settings;
use etcdr_setup::write_condition::ProbeWriter;

use super::abort::{AbortCause, ScenarioAbort};
use super::defects::Defect;
use super::names;
use super::runner::ScenarioRunner;

/// The etcd key that is written before an upgrade.
const TEST_KEY: &str = "/etcdr/drill";
const EXPECTED_CORRUPTION_ERROR: &str = "detection of the corrupt snapshot data";
const EXPECTED_KEY_ERROR: &str = "detection of the missing decryption key before any download";

impl ScenarioRunner<'_> {
    /// Restores the snapshot for the next older etcd minor version that is installed.
    pub(super) async fn run_old_version_scenario(&mut self) -> Result<(), ScenarioAbort> {
        let saved_minor = self.backup_minor_version().await?;
        let minors = self.etcd_binaries.iter().map(|binary| binary.version().minor);
        let older = minors.filter(|minor| *minor < saved_minor).max();
        self.target_version = Some(self.require_target_version(
            older,
            &format!("an etcd version older than 3.{saved_minor}"),
        )?);
        self.run_basic_scenario().await
    }

    /// Restores the snapshot, and upgrades the cluster to the next newer etcd minor version.
    pub(super) async fn run_new_version_scenario(&mut self) -> Result<(), ScenarioAbort> {
        let saved_minor = self.backup_minor_version().await?;
        // An upgrade cannot skip a minor version.
        let next_minor = saved_minor.saturating_add(1);
        let mut minors = self.etcd_binaries.iter().map(|binary| binary.version().minor);
        let newer = minors.find(|minor| *minor == next_minor);
        let expected = format!("etcd 3.{next_minor}, the version after 3.{saved_minor}");
        let newer = self.require_target_version(newer, &expected)?.minor();

        let restored = self.restore_with_fallback().await?;
        let mut cluster = self.boot_cluster(&restored).await?;

        let binary = self.etcd_binaries.iter().filter(|binary| binary.version().minor == newer);
        let binary = binary.max_by_key(|binary| binary.version()).cloned();
        let binary = binary.unwrap_or_else(|| restored.etcd_binary.clone());
        let upgraded = self.upgrade_members(&mut cluster, &binary).await;
        let expected = format!("all members on {} with unchanged data", binary.version());
        let (passed, found) = upgraded
            .map_err(|error| ScenarioAbort::from_error(names::UPGRADE, &*expected, &error))?;
        self.checks.record(names::UPGRADE, passed, expected, found);
        let _ = cluster.stop().await;
        Ok(())
    }

    /// Restarts the members on `binary` one at a time. Returns whether all of them run the new
    /// version with unchanged data, and a description of their state.
    async fn upgrade_members(
        &self,
        cluster: &mut LocalCluster,
        binary: &EtcdBinary,
    ) -> Result<(bool, String), etcdr_node::Error> {
        let client = cluster.client(0).await?;
        // Old etcd versions cannot hash the compact revision, so create a newer revision.
        client.writer().put(TEST_KEY, "before the upgrade", 0).await?;
        let before = client.hash_kv(None).await?;

        cluster.use_binary(binary);
        let member_count = cluster.endpoints().len();
        let mut results = Vec::new();
        for index in 0..member_count {
            if !(self.has_defect(Defect::NotUpgraded) && index + 1 == member_count) {
                cluster.stop_member(index).await?;
                cluster.start_member(index).await?;
            }
            let client = cluster.client(index).await?;
            let hash = client.hash_kv(Some(before.revision)).await?.hash;
            let version = client.status().await?.version;
            results.push((version, hash == before.hash));
        }

        let passed = results.iter().all(|(version, is_unchanged)| {
            *is_unchanged && version.parse().is_ok_and(|version| binary.version() == version)
        });
        let describe = |(version, is_unchanged): &(String, bool)| {
            format!("{version}{}", if *is_unchanged { "" } else { " with different data" })
        };
        Ok((passed, results.iter().map(describe).collect::<Vec<_>>().join(", ")))
    }

    /// Corrupts one byte of the snapshot data as it is read, and checks that the restore detects
    /// it. With fallback, then restores the previous snapshot.
    pub(super) async fn run_corrupt_latest_scenario(&mut self) -> Result<(), ScenarioAbort> {
        let (manifest, _) = self.open_snapshot(None).await?;
        let intact = self.repository.clone();
        if !self.has_defect(Defect::ImageSound) {
            self.repository = intact.clone().with_damaged_image(&manifest.image);
        }

        match self.restore_snapshot(None).await {
            Err(abort) if abort.cause == AbortCause::Backup => {
                self.checks.record(names::DAMAGE, true, EXPECTED_CORRUPTION_ERROR, abort.found);
            }
            Err(other) => return Err(other),
            Ok(_) => {
                self.checks.record(
                    names::DAMAGE,
                    false,
                    EXPECTED_CORRUPTION_ERROR,
                    "a restore that succeeded anyway",
                );
                return Ok(());
            }
        }

        if !self.request.fallback {
            return Ok(());
        }
        let Some(previous) = self.previous_snapshot(&manifest.id).await? else {
            let advice = "Take another snapshot and run the drill again.";
            let found = "no earlier snapshot";
            return Err(ScenarioAbort::inconclusive(
                names::OPENED,
                "an earlier snapshot to fall back to",
                found,
                advice,
            ));
        };

        self.timer.restart();
        let restored = self.restore_snapshot(Some(previous)).await?;
        self.boot_and_check_cluster(&restored).await
    }

    /// Replaces the decryption keys with a new one, and checks that opening the snapshot fails with
    /// a key error.
    pub(super) async fn run_lost_key_scenario(&mut self) -> Result<(), ScenarioAbort> {
        if !self.has_defect(Defect::KeyAtHand) {
            let generated = keys::generate();
            let unrelated =
                Identities::parse(&generated.identity_file, "the drill's generated key");
            self.identities = unrelated.map_err(|error| {
                ScenarioAbort::from_error(names::KEY, EXPECTED_KEY_ERROR, &error)
            })?;
        }

        match self.open_snapshot(None).await {
            Err(abort) if abort.exit_code == ExitCode::Key => {
                self.checks.record(names::KEY, true, EXPECTED_KEY_ERROR, abort.found);
                Ok(())
            }
            Err(other) => Err(other),
            Ok((manifest, _)) if manifest.image.codec.encryption.is_none() => {
                let found = "an unencrypted snapshot, which needs no decryption key";
                Err(ScenarioAbort::inconclusive(names::KEY, EXPECTED_KEY_ERROR, found, ""))
            }
            Ok(_) => {
                self.checks.record(
                    names::KEY,
                    false,
                    EXPECTED_KEY_ERROR,
                    "a snapshot that was decrypted anyway",
                );
                Ok(())
            }
        }
    }

    /// Restores without the configuration file, using only the repository URL, the decryption keys,
    /// the cluster name and the storage credentials.
    pub(super) async fn run_lost_config_scenario(&mut self) -> Result<(), ScenarioAbort> {
        let original = &self.settings.config;
        let mut config = Config::default();
        config.repository.url.clone_from(&original.repository.url);
        config.restore.identities.clone_from(&original.restore.identities);
        let variables = self.settings.variables.clone();
        let mut settings = Settings { config, variables, ..Settings::default() };
        // The URL alone is not enough to access the storage backend.
        let repository = &original.repository;
        settings.config.repository.credentials_file.clone_from(&repository.credentials_file);
        settings.config.repository.cacert.clone_from(&repository.cacert);

        let expected = "access to the repository without the configuration file";
        let opened = settings
            .open()
            .await
            .map_err(|error| ScenarioAbort::from_error(names::OPENED, expected, &error))?;
        self.repository = opened;

        let identities = original.restore.identities.iter();
        let identities: String = identities.map(|file| format!(" --identity {file}")).collect();
        self.observations.recovery_commands.push(format!(
            "etcdr restore now --config /dev/null --repository {} --cluster {}{identities} \
             --all-members DIR --initial-cluster NAME=PEER_URL,…",
            repository.url, self.request.cluster
        ));
        self.run_basic_scenario().await
    }

    /// Simulates the loss of the primary repository, and restores from the first reachable
    /// secondary one.
    pub(super) async fn run_repository_loss_scenario(&mut self) -> Result<(), ScenarioAbort> {
        let expected = "a copy in a secondary repository";
        let advice =
            "Configure a secondary repository under `repositories` and copy snapshots to it.";
        let found = "no secondary repository in the configuration";
        let mut abort = ScenarioAbort::inconclusive(names::OPENED, expected, found, advice);

        let instance = format!("{:016x}", self.caller.nonce);
        let now = (self.caller.clock)();
        let by = ProbeWriter { instance: &instance, agent: "a drill" };
        for copy in self.settings.config.copies() {
            let opened = alias::open_target(self.settings, &copy.name, by, now);
            match opened.await {
                Ok(repository) => {
                    self.repository = repository;
                    let command = format!("etcdr restore now --repository {}", copy.name);
                    self.observations.recovery_commands.push(command);
                    return self.run_basic_scenario().await;
                }
                Err(error) => abort = ScenarioAbort::from_error(names::OPENED, expected, &error),
            }
        }
        Err(abort)
    }

    /// Returns the etcd minor version of the backup, or the newest installed one if the backup does
    /// not record it.
    async fn backup_minor_version(&mut self) -> Result<u16, ScenarioAbort> {
        let (manifest, _) = self.open_snapshot(None).await?;
        let version = manifest.source.server_version.as_deref().and_then(|text| text.parse().ok());
        let version: Option<etcdr_schemas::EtcdVersion> = version;
        Ok(version.map_or_else(
            || self.etcd_binaries.iter().map(|binary| binary.version().minor).max().unwrap_or(0),
            |version| version.minor,
        ))
    }

    /// Converts `minor` to a restore target. Aborts if it is `None` or unsupported.
    fn require_target_version(
        &self,
        minor: Option<u16>,
        expected: &str,
    ) -> Result<TargetVersion, ScenarioAbort> {
        let supported = TargetVersion::ALL.into_iter();
        let target =
            minor.and_then(|minor| supported.clone().find(|version| version.minor() == minor));
        target.ok_or_else(|| {
            let installed: Vec<_> =
                self.etcd_binaries.iter().map(|binary| binary.version().to_string()).collect();
            let advice =
                "Use --etcd-bin-dir DIR to specify a directory that contains that version of etcd.";
            ScenarioAbort::inconclusive(
                names::BINARY,
                expected,
                format!("only {}", installed.join(", ")),
                advice,
            )
        })
    }
}
