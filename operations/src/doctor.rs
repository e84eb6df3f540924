//! Tries everything that a configuration names, before it is needed in an incident: etcd, the
//! store, keys, clocks, and what a restore will need.

mod etcd;
mod store;

use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_repository::{Error as RepositoryError, Repository, SnapshotName};
use etcdr_schemas::report::{Checked, ConfigCheck};
use etcdr_schemas::{Diagnose, Message, Subcommand, message};

use crate::settings::Settings;
use crate::trust::recipients::Anchor;
use crate::trust::{self, Chosen};
use crate::{Clock, host_files, key_pairs};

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
            None => self.skipped("keys.recipients", "the repository cannot be opened"),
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
            let next = "Make a repository with --recipient, or leave `files` out.";
            self.note(
                "files",
                Checked::Failed,
                host_files::not_encrypted().text,
                Some(next.into()),
            );
        } else if let Some(warning) = found.warnings.first() {
            let next = "Let etcdr read it; in a container, mount it.";
            self.note("files", Checked::Warning, &warning.text, Some(next.into()));
        } else {
            self.passed("files", format!("{} are saved with each snapshot", found.files.len()));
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
            None if signs && asks => self.passed(NAME, "the public key fits the signing key"),
            None if signs => self.passed(NAME, "manifests are signed"),
            _ if asks => {
                let detail = "signatures are asked for, and nothing is signed here, which is right \
                    where snapshots are only restored";
                self.skipped(NAME, detail);
            }
            _ => self.skipped(NAME, "manifests are not signed"),
        }
    }

    fn recipients(&mut self, chosen: &Chosen) {
        const NAME: &str = "keys.recipients";
        if let Some(warning) = &chosen.warning {
            let next = message![
                Subcommand::RepositoryShow,
                " shows what the store says and what this machine knows."
            ];
            return self.note(NAME, Checked::Warning, warning.clone(), Some(next));
        }
        let Some(recipients) = &chosen.recipients else {
            let next = "Whoever can read the store can read every Secret of the cluster. Make a \
                repository with --recipient.";
            return self.note(
                NAME,
                Checked::Warning,
                "images are not encrypted",
                Some(next.into()),
            );
        };
        let why = match chosen.anchor {
            Anchor::Configuration => "as the configuration says",
            Anchor::Signature => "as etcdr.json says, which is signed",
            Anchor::Pin => "as etcdr.json says, and said before",
            Anchor::FirstUse => "as etcdr.json says, which this machine has not used yet",
            Anchor::Nothing => {
                "as etcdr.json says; whoever can write to the store can change it unnoticed, \
                 without repository.recipients or agent.state_dir"
            }
        };
        let list = recipients.texts().join(", ");
        self.passed(NAME, format!("images are encrypted to {list}, {why}"));
    }

    async fn restore(&mut self, repository: Option<&Repository>, now: DateTime<Utc>) {
        let identities = match self.settings.identities() {
            Ok(identities) if identities.is_empty() => {
                let detail = "no identity is configured here, which is right for an agent";
                return self.skipped("restore.identity", detail);
            }
            Ok(identities) => identities,
            Err(error) => return self.failed("restore.identity", &error),
        };
        let Some(repository) = repository else {
            return self.skipped("restore.identity", "the repository cannot be opened");
        };
        let chosen = trust::look(self.settings, repository, now).await;
        let recipients = chosen.ok().and_then(|chosen| chosen.recipients);
        let tried = recipients.map_or(Ok(()), |recipients| identities.check_can_open(&recipients));
        match tried {
            Ok(()) => self.passed("restore.identity", "the identity opens what is encrypted now"),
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
            Ok(Some(id)) => self.passed("restore.newest", format!("{id} opens")),
            Ok(None) => self.skipped("restore.newest", "there is no snapshot yet"),
            Err(error) => self.failed("restore.newest", &error),
        }
    }

    fn spool(&mut self) {
        let Some(spool) = &self.settings.config.capture.spool else { return };
        if Path::new(&spool.directory).is_dir() {
            self.passed("spool.directory", format!("{} is there", spool.directory));
        } else {
            let detail = format!("{} is no directory", spool.directory);
            let next = "Make it, for the agent's user alone and not on etcd's disk; without it, \
                captures wait for the store.";
            self.note("spool.directory", Checked::Warning, detail, Some(next.into()));
        }
    }

    fn heartbeat(&mut self) {
        match self.settings.heartbeat() {
            Ok(Some(_)) => {
                self.passed("watch.heartbeat", "a URL is configured; it is not asked now");
            }
            Ok(None) => self.skipped("watch.heartbeat", "no dead man's switch is configured"),
            Err(error) => self.failed("watch.heartbeat", &error),
        }
    }
}
