//! Tests everything that a configuration refers to, before an incident depends on it: etcd, the
//! storage backend, keys, clocks and the prerequisites of a restore.

mod etcd;
mod store;
mod upkeep;

use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_backup::save::host_files;
use etcdr_platform::collection;
use etcdr_platform::detect::server_token_file;
use etcdr_platform::etcd_overrides::durable_resources_elsewhere;
use etcdr_platform::systemd::units::unit_using_port;
use etcdr_repository::{Error as RepositoryError, Repository, SnapshotName};
use etcdr_schemas::config::Config;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{Checked, ConfigCheck, UpkeepTask};
use etcdr_schemas::secrets::hide;
use etcdr_schemas::{Diagnose, Message, Notice, Subcommand, message};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::recipients::Anchor;
use etcdr_setup::trust::{self, RecipientChoice};
use etcdr_setup::{Clock, key_pairs, write_condition};

/// Runs all configuration checks and returns their results.
///
/// `instance` is a random string that identifies this run in the test objects that it writes to the
/// storage backend. `manifests` is the directory of this host's static pods.
pub async fn examine(
    settings: &Settings,
    manifests: &Path,
    instance: &str,
    clock: &Clock,
) -> Vec<ConfigCheck> {
    let task = upkeep::detect_task(settings).await;
    let checks = examine_for(task, settings, instance, clock).await;
    let mut checker = ConfigChecker { settings, task, checks };
    if task.is_none() && settings.config.has_etcd() {
        checker.check_etcd_overrides(manifests);
    }
    checker.checks
}

/// Runs the checks for a host that runs only `task`, or that takes backups if `task` is `None`.
pub async fn examine_for(
    task: Option<UpkeepTask>,
    settings: &Settings,
    instance: &str,
    clock: &Clock,
) -> Vec<ConfigCheck> {
    let mut checker = ConfigChecker { settings, task, checks: Vec::new() };
    checker.check_monitored_repositories(clock()).await;
    if task.is_none() && !settings.config.has_etcd() {
        return checker.checks;
    }

    match task {
        Some(task) => checker.check_upkeep_task(task).await,
        None => checker.check_etcd().await,
    }
    let repository = checker.check_primary_repository(instance, clock).await;
    checker.check_secondary_repositories(instance, clock()).await;
    let now = clock();
    checker.check_keys(repository.as_ref(), now).await;
    checker.check_decryption_key(repository.as_ref(), now).await;
    checker.check_spool_dir();
    checker.check_heartbeat_url();
    if task.is_none() {
        checker.check_http_port();
    }

    checker.checks
}

/// Returns `true` if `checks` show that the primary repository can be listed, so that further
/// requests will not wait for an unresponsive storage backend.
#[must_use]
pub fn can_list_repository(checks: &[ConfigCheck]) -> bool {
    checks.iter().any(|check| check.name == "store.list" && check.result == Checked::Passed)
}

/// Records in the local state whether `checks` have found conditional writes, if they could tell.
pub fn record_write_condition(settings: &Settings, checks: &[ConfigCheck]) {
    let result = checks.iter().find(|check| check.name == "store.create").map(|check| check.result);
    if let Some(result @ (Checked::Passed | Checked::Warning)) = result {
        write_condition::record(settings, result == Checked::Passed);
    }
}

/// Runs the configuration checks and collects their results.
struct ConfigChecker<'a> {
    settings: &'a Settings,
    /// The only task of a host that takes no backups.
    task: Option<UpkeepTask>,
    checks: Vec<ConfigCheck>,
}

impl ConfigChecker<'_> {
    /// Records the result of the check `name`, with optional advice on what to do next.
    fn record_result(
        &mut self,
        name: &str,
        result: Checked,
        detail: impl Into<String>,
        advice: Option<Message>,
    ) {
        self.checks.push(ConfigCheck {
            name: name.to_owned(),
            result,
            detail: detail.into(),
            next: advice.unwrap_or_default(),
        });
    }

    fn record_passed(&mut self, name: &str, detail: impl Into<String>) {
        self.record_result(name, Checked::Passed, detail, None);
    }

    fn record_skipped(&mut self, name: &str, detail: &str) {
        self.record_result(name, Checked::Skipped, detail, None);
    }

    fn record_failed(&mut self, name: &str, error: &(impl Diagnose + ?Sized)) {
        let detail = hide(&error.to_string()).into_owned();
        self.record_result(name, Checked::Failed, detail, Some(error.diagnosis().next));
    }

    async fn check_keys(&mut self, repository: Option<&Repository>, now: DateTime<Utc>) {
        match repository {
            None => self.record_skipped("keys.recipients", "cannot open the repository"),
            Some(repository) => {
                match trust::preview_recipients(self.settings, repository, now).await {
                    Err(error) => self.record_failed("keys.recipients", &error),
                    Ok(chosen) => {
                        self.check_recipients(&chosen);
                        self.check_host_files(chosen.recipients.is_some());
                    }
                }
            }
        }

        self.check_signing_keys();
    }

    /// Checks that the configured host files are readable and will be stored encrypted.
    fn check_host_files(&mut self, is_encrypted: bool) {
        let collected = collection::collect(collection::FileSelection::of(self.settings));
        if self.task.is_none()
            && let Some(token) = server_token_file(&self.settings.config.etcd.endpoint)
            && !collected.files.contains_key(&token)
        {
            let detail = format!("a restore needs {}, which is not saved", token.display());
            let advice = "Add the server token to `files`, or keep a copy of it elsewhere.";
            self.record_result("files", Checked::Warning, detail, Some(advice.into()));
        }
        if self.settings.config.files.is_empty() {
            return;
        }

        if !is_encrypted {
            let advice = "Create an encrypted repository with --recipient, or remove `files` from \
                the configuration.";
            self.record_result(
                "files",
                Checked::Failed,
                host_files::unencrypted_warning().text.to_string(),
                Some(advice.into()),
            );
        } else if let Some(warning) = collected.warnings.first() {
            let advice =
                "Give etcdr read access to the path. In a container, mount the path as a volume.";
            self.record_result(
                "files",
                Checked::Warning,
                warning.text.to_string(),
                Some(advice.into()),
            );
        } else {
            self.record_passed(
                "files",
                format!(
                    "{} will be saved with each snapshot",
                    counted(collected.files.len(), "host file")
                ),
            );
        }
    }

    /// Checks that the signing key and the public key are usable and match each other.
    fn check_signing_keys(&mut self) {
        const NAME: &str = "keys.signing";
        let config = &self.settings.config;
        let has_signing_key = config.repository.signing_key.is_some();
        let has_public_key = config.repository.public_key.is_some();

        match key_pairs::check_signing_keys(self.settings) {
            Some(fault) if has_signing_key => {
                self.record_result(NAME, Checked::Failed, &fault.text, Some(fault.next.clone()));
            }
            Some(fault) if self.task.is_none() && key_pairs::is_used_for_saving(config) => {
                self.record_result(NAME, Checked::Warning, &fault.text, Some(fault.next.clone()));
            }
            None if has_signing_key && has_public_key => {
                self.record_passed(NAME, "the public key matches the signing key");
            }
            None if has_signing_key => self.record_passed(NAME, "snapshot manifests are signed"),
            _ if has_public_key => {
                let detail = "signatures are verified, but this host has no signing key; this is \
                              fine if the host is only used for restores and drills";
                self.record_skipped(NAME, detail);
            }
            _ => self.record_skipped(NAME, "snapshot manifests are not signed"),
        }
    }

    /// Reports the recipients that snapshots are encrypted to, and the source of that list.
    fn check_recipients(&mut self, chosen: &RecipientChoice) {
        const NAME: &str = "keys.recipients";
        if let Some(Notice { text: warning, .. }) = chosen.warning() {
            let advice = message![
                "Run ",
                Subcommand::RepositoryShow,
                " to compare the repository's recipients with those recorded on this host."
            ];
            return self.record_result(NAME, Checked::Warning, warning.to_string(), Some(advice));
        }
        let Some(recipients) = &chosen.recipients else {
            let advice = "Create an encrypted repository with --recipient. Anyone with read access \
                        to the current repository can read every Secret in the cluster.";
            return self.record_result(
                NAME,
                Checked::Warning,
                "snapshots are not encrypted",
                Some(advice.into()),
            );
        };

        let origin = match chosen.anchor {
            Anchor::Configuration => "as set in the configuration",
            Anchor::Signature => "as listed in the signed etcdr.json",
            Anchor::Pin => "as listed in etcdr.json and recorded on this host",
            Anchor::FirstUse => "as listed in etcdr.json, which this host has not used before",
            Anchor::Nothing => "as listed in etcdr.json, which an agent records on first use",
        };
        let recipient_list = recipients.texts().join(", ");
        self.record_passed(NAME, format!("snapshots are encrypted to {recipient_list}, {origin}"));
    }

    /// Checks that the configured decryption key, if any, can be used for a restore.
    async fn check_decryption_key(&mut self, repository: Option<&Repository>, now: DateTime<Utc>) {
        let identities = match self.settings.identities() {
            Ok(identities) if identities.is_empty() => {
                let detail = "no decryption key is configured, as is recommended for an agent";
                return self.record_skipped("restore.identity", detail);
            }
            Ok(identities) => identities,
            Err(error) => return self.record_failed("restore.identity", &error),
        };
        let Some(repository) = repository else {
            return self.record_skipped("restore.identity", "cannot open the repository");
        };

        let chosen = trust::preview_recipients(self.settings, repository, now).await;
        let recipients = chosen.ok().and_then(|chosen| chosen.recipients);
        let key_check =
            recipients.map_or(Ok(()), |recipients| identities.check_can_open(&recipients));
        match key_check {
            Ok(()) => {
                self.record_passed(
                    "restore.identity",
                    "the decryption key matches a current recipient",
                );
            }
            Err(error) => return self.record_failed("restore.identity", &error),
        }

        self.check_newest_decryptable(repository, &identities, now).await;
    }

    /// Opens the header of the newest snapshot's data, to confirm that a restore could decrypt it
    /// with `identities`.
    async fn check_newest_decryptable(
        &mut self,
        repository: &Repository,
        identities: &etcdr_repository::Identities,
        now: DateTime<Utc>,
    ) {
        let cluster = &self.settings.config.cluster;
        let opened = async {
            let name = SnapshotName::latest();
            let id = match repository.resolve(cluster, &name, now).await {
                Err(
                    RepositoryError::UnknownSnapshot { .. }
                    | RepositoryError::UnknownCluster { .. },
                ) => {
                    return Ok(None);
                }
                resolved => resolved?,
            };
            let manifest = repository.manifest(cluster, &id).await?.manifest;
            repository.open_image(&manifest.image, identities).await?;
            Ok::<_, RepositoryError>(Some(id))
        };

        match opened.await {
            Ok(Some(id)) => {
                self.record_passed("restore.newest", format!("snapshot {id} can be opened"));
            }
            Ok(None) => {
                self.record_skipped("restore.newest", "the repository has no snapshots yet");
            }
            Err(error) => self.record_failed("restore.newest", &error),
        }
    }

    /// Checks that the spool directory exists, if one is configured.
    fn check_spool_dir(&mut self) {
        let Some(spool) = &self.settings.config.capture.spool else { return };
        if Path::new(&spool.directory).is_dir() {
            self.record_passed("spool.directory", format!("{} exists", spool.directory));
        } else {
            let detail = format!("{} is not a directory", spool.directory);
            let advice = "Create the directory on a disk that etcd does not use, and make it \
                        accessible only to the agent's user. Without this directory, a slow upload \
                        also slows down reading the snapshot from etcd.";
            self.record_result("spool.directory", Checked::Warning, detail, Some(advice.into()));
        }
    }

    /// Checks that the agent does not take the port of a local etcd, which could then not restart.
    fn check_http_port(&mut self) {
        let (address, default) = (&self.settings.config.agent.http, Config::default().agent.http);
        let advice = Some("Set agent.http to an address with a free port.".into());
        if let Some(unit) = unit_using_port(address) {
            let detail = format!("{unit} is configured to listen on the port of {address}");
            self.record_result("agent.http", Checked::Warning, detail, advice);
        } else if let Some(unit) = unit_using_port(&default).filter(|_| address.is_empty()) {
            let detail = format!("the agent runs without HTTP, because {unit} uses {default}");
            self.record_result("agent.http", Checked::Skipped, detail, advice);
        }
    }

    /// Checks that this host's API server keeps nothing of lasting value in another etcd.
    fn check_etcd_overrides(&mut self, manifests: &Path) {
        const NAME: &str = "etcd.overrides";
        let endpoint = &self.settings.config.etcd.endpoint;
        match durable_resources_elsewhere(manifests, endpoint) {
            Ok(resources) if resources.is_empty() => {}
            Ok(resources) => {
                let detail = format!(
                    "these backups lack {}, which --etcd-servers-overrides keeps in another etcd",
                    resources.join(", ")
                );
                let advice = "Back up that etcd too, with agents that use another cluster name.";
                self.record_result(NAME, Checked::Warning, detail, Some(advice.into()));
            }
            Err(error) => {
                self.record_skipped(NAME, &format!("cannot read the API server's flags: {error}"));
            }
        }
    }

    /// Checks that the heartbeat URL is valid, without contacting it.
    fn check_heartbeat_url(&mut self) {
        match self.settings.heartbeat() {
            Ok(Some(_)) => {
                self.record_passed(
                    "watch.heartbeat",
                    "a heartbeat URL is configured (not contacted by this check)",
                );
            }
            Ok(None) => self.record_skipped(
                "watch.heartbeat",
                "no heartbeat URL (dead man's switch) is configured",
            ),
            Err(error) => self.record_failed("watch.heartbeat", &error),
        }
    }
}
