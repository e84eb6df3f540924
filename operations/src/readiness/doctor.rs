//! Tries everything that a configuration names, before it is needed in an incident: etcd, the
//! store, keys, clocks, and what a restore will need.

mod etcd;
mod store;

use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository, SnapshotName};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{Checked, ConfigCheck};
use etcdr_schemas::{Diagnose, Message, Subcommand, message};

use crate::Clock;
use crate::backup::host_files;
use crate::setup::key_pairs;
use crate::setup::settings::Settings;
use crate::setup::trust::recipients::Anchor;
use crate::setup::trust::{self, Chosen};

/// Tries everything. `instance` is random text of this run, for the probe in the store.
pub async fn examine(settings: &Settings, instance: &str, clock: &Clock) -> Vec<ConfigCheck> {
    let mut run = Examination { settings, checks: Vec::new() };
    run.watched(clock()).await;
    if !settings.config.has_etcd() {
        return run.checks;
    }
    run.etcd().await;
    let repository = run.store(instance, clock).await;
    run.copies(instance, clock()).await;
    let now = clock();
    run.keys(repository.as_ref(), now).await;
    run.restore(repository.as_ref(), now).await;
    run.spool();
    run.heartbeat();
    run.checks
}

struct Examination<'a> {
    settings: &'a Settings,
    checks: Vec<ConfigCheck>,
}

impl Examination<'_> {
    fn note(
        &mut self,
        name: &str,
        result: Checked,
        detail: impl Into<String>,
        next: Option<Message>,
    ) {
        let (next, next_parts) = next.map(Message::into_fields).unzip();
        self.checks.push(ConfigCheck {
            name: name.to_owned(),
            result,
            detail: detail.into(),
            next,
            next_parts: next_parts.unwrap_or_default(),
        });
    }

    fn passed(&mut self, name: &str, detail: impl Into<String>) {
        self.note(name, Checked::Passed, detail, None);
    }

    fn skipped(&mut self, name: &str, detail: &str) {
        self.note(name, Checked::Skipped, detail, None);
    }

    fn failed(&mut self, name: &str, error: &(impl Diagnose + ?Sized)) {
        self.note(name, Checked::Failed, error.to_string(), Some(error.diagnosis().advice()));
    }

    async fn keys(&mut self, repository: Option<&Repository>, now: DateTime<Utc>) {
        match repository {
            None => self.skipped("keys.recipients", "cannot open the repository"),
            Some(repository) => match trust::look(self.settings, repository, now).await {
                Err(error) => self.failed("keys.recipients", &error),
                Ok(chosen) => {
                    self.recipients(&chosen);
                    self.files(chosen.recipients.is_some());
                }
            },
        }
        self.signing();
    }

    fn files(&mut self, encrypted: bool) {
        let paths: Vec<_> = self.settings.config.files.iter().map(Into::into).collect();
        if paths.is_empty() {
            return;
        }
        let found = host_files::collect(&paths);
        if !encrypted {
            let next = "Create an encrypted repository with --recipient, or remove `files` from \
                the configuration.";
            self.note(
                "files",
                Checked::Failed,
                host_files::not_encrypted().text,
                Some(next.into()),
            );
        } else if let Some(warning) = found.warnings.first() {
            let next =
                "Give etcdr read access to the path. In a container, mount the path as a volume.";
            self.note("files", Checked::Warning, &warning.text, Some(next.into()));
        } else {
            self.passed(
                "files",
                format!(
                    "{} will be saved with each snapshot",
                    counted(found.files.len(), "host file")
                ),
            );
        }
    }

    fn signing(&mut self) {
        const NAME: &str = "keys.signing";
        let config = &self.settings.config;
        let (signs, asks) =
            (config.repository.signing_key.is_some(), config.repository.public_key.is_some());
        match key_pairs::signing(self.settings) {
            Some(fault) if signs => {
                self.note(NAME, Checked::Failed, &fault.text, Some(fault.advice()));
            }
            Some(fault) if key_pairs::saves(config) => {
                self.note(NAME, Checked::Warning, &fault.text, Some(fault.advice()));
            }
            None if signs && asks => self.passed(NAME, "the public key matches the signing key"),
            None if signs => self.passed(NAME, "snapshot manifests are signed"),
            _ if asks => {
                let detail = "signatures are verified, but this host has no signing key; this is \
                              fine if the host is only used for restores";
                self.skipped(NAME, detail);
            }
            _ => self.skipped(NAME, "snapshot manifests are not signed"),
        }
    }

    fn recipients(&mut self, chosen: &Chosen) {
        const NAME: &str = "keys.recipients";
        if let Some(warning) = &chosen.warning {
            let next = message![
                "Run ",
                Subcommand::RepositoryShow,
                " to compare the repository's recipients with those recorded on this host."
            ];
            return self.note(NAME, Checked::Warning, warning.clone(), Some(next));
        }
        let Some(recipients) = &chosen.recipients else {
            let next = "Create an encrypted repository with --recipient. Anyone with read access \
                        to the current repository can read every Secret in the cluster.";
            return self.note(
                NAME,
                Checked::Warning,
                "snapshots are not encrypted",
                Some(next.into()),
            );
        };
        let why = match chosen.anchor {
            Anchor::Configuration => "as set in the configuration",
            Anchor::Signature => "as listed in the signed etcdr.json",
            Anchor::Pin => "as listed in etcdr.json and recorded on this host",
            Anchor::FirstUse => "as listed in etcdr.json, which this host has not used before",
            Anchor::Nothing => {
                "as listed in etcdr.json; without repository.recipients or agent.state_dir, anyone \
                 with write access to the repository can change the list undetected"
            }
        };
        let list = recipients.texts().join(", ");
        self.passed(NAME, format!("snapshots are encrypted to {list}, {why}"));
    }

    async fn restore(&mut self, repository: Option<&Repository>, now: DateTime<Utc>) {
        let identities = match self.settings.identities() {
            Ok(identities) if identities.is_empty() => {
                let detail = "no decryption key is configured, as is recommended for an agent";
                return self.skipped("restore.identity", detail);
            }
            Ok(identities) => identities,
            Err(error) => return self.failed("restore.identity", &error),
        };
        let Some(repository) = repository else {
            return self.skipped("restore.identity", "cannot open the repository");
        };
        let chosen = trust::look(self.settings, repository, now).await;
        let recipients = chosen.ok().and_then(|chosen| chosen.recipients);
        let tried = recipients.map_or(Ok(()), |recipients| identities.check_can_open(&recipients));
        match tried {
            Ok(()) => {
                self.passed("restore.identity", "the decryption key matches a current recipient");
            }
            Err(error) => return self.failed("restore.identity", &error),
        }
        self.newest(repository, &identities, now).await;
    }

    /// The header of the newest image is opened: the key that is here is the one that a restore
    /// needs.
    async fn newest(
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
                found => found?,
            };
            let manifest = repository.manifest(cluster, &id).await?.manifest;
            repository.open_image(&manifest.image, identities).await?;
            Ok::<_, RepositoryError>(Some(id))
        };
        match opened.await {
            Ok(Some(id)) => self.passed("restore.newest", format!("snapshot {id} can be opened")),
            Ok(None) => self.skipped("restore.newest", "the repository has no snapshots yet"),
            Err(error) => self.failed("restore.newest", &error),
        }
    }

    fn spool(&mut self) {
        let Some(spool) = &self.settings.config.capture.spool else { return };
        if Path::new(&spool.directory).is_dir() {
            self.passed("spool.directory", format!("{} exists", spool.directory));
        } else {
            let detail = format!("{} is not a directory", spool.directory);
            let next = "Create the directory on a disk that etcd does not use, and make it \
                        accessible only to the agent's user. Without this directory, a slow upload \
                        also slows down reading the snapshot from etcd.";
            self.note("spool.directory", Checked::Warning, detail, Some(next.into()));
        }
    }

    fn heartbeat(&mut self) {
        match self.settings.heartbeat() {
            Ok(Some(_)) => {
                self.passed(
                    "watch.heartbeat",
                    "a heartbeat URL is configured (not contacted by this check)",
                );
            }
            Ok(None) => self
                .skipped("watch.heartbeat", "no heartbeat URL (dead man's switch) is configured"),
            Err(error) => self.failed("watch.heartbeat", &error),
        }
    }
}
