//! Checks the storage operations that the configuration depends on: reading, listing, conditional
//! writes and deletion.

use chrono::{DateTime, Utc};
use etcdr_backup::lookup::files::FileRepository;
use etcdr_repository::{Error, Repository, SnapshotName, StoreFault};
use etcdr_schemas::config::CopyConfig;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{Checked, UpkeepTask};
use etcdr_setup::Clock;
use etcdr_setup::alias::{self, Relation};
use etcdr_setup::write_condition::{self, ProbeResult, ProbeWriter};
use tokio::time::Instant;

use super::ConfigChecker;
use crate::status;

/// The largest difference between the clocks of this host and the storage backend that causes no
/// warning.
const MAX_CLOCK_SKEW_SECONDS: i64 = 60;

impl ConfigChecker<'_> {
    /// Checks the primary repository, and returns it if it can be opened.
    pub(super) async fn check_primary_repository(
        &mut self,
        instance: &str,
        clock: &Clock,
    ) -> Option<Repository> {
        let started_at = Instant::now();
        let repository = match self.settings.open().await {
            Ok(repository) => repository,
            Err(error) => {
                self.record_failed("store.open", &error);
                for name in ["store.list", "store.create", "store.delete", "clock.skew"] {
                    self.record_skipped(name, "cannot open the repository");
                }
                return None;
            }
        };
        let elapsed_ms = started_at.elapsed().as_millis();
        self.record_passed(
            "store.open",
            format!("{} responded in {elapsed_ms} ms", repository.location()),
        );

        match repository.list(&self.settings.config.cluster).await {
            Ok(listing) => {
                let cluster = &self.settings.config.cluster;
                let latest = SnapshotName::latest();
                let resolved = repository.resolve_in(cluster, &listing, &latest, clock()).await;
                let newest =
                    resolved.as_ref().map_or("none".to_owned(), |snapshot| snapshot.id.to_string());
                let count = listing.ids.len();
                let detail = match resolved {
                    // The storage backend is not at fault. The restore check reports the
                    // consequences.
                    Err(Error::TwoClusters { .. }) => {
                        format!("{} from more than one etcd cluster", counted(count, "snapshot"))
                    }
                    _ => format!("{}, latest: {newest}", counted(count, "snapshot")),
                };
                self.record_passed("store.list", detail);
            }
            Err(error) => self.record_failed("store.list", &error),
        }

        if matches!(self.task, Some(UpkeepTask::Audit | UpkeepTask::Drill)) {
            for name in ["store.create", "store.delete", "clock.skew"] {
                self.record_skipped(name, "this host writes only reports");
            }
        } else {
            self.probe_storage(&repository, instance, clock()).await;
        }
        Some(repository)
    }

    /// Checks that the repositories that this host only monitors can be listed.
    pub(super) async fn check_monitored_repositories(&mut self, now: DateTime<Utc>) {
        for watched in status::repositories(self.settings) {
            let config = &watched.config.repository;
            if self.settings.config.has_etcd() && !config.has_files() {
                continue;
            }

            let listed = async {
                if config.has_files() {
                    FileRepository::open(&watched, now).await?.clusters().await
                } else {
                    Ok(watched.open().await?.clusters().await?)
                }
            };

            let name = format!("watched.{}", config.display_name());
            match listed.await.map(|clusters| clusters.len()) {
                Ok(0) => self.record_result(
                    &name,
                    Checked::Warning,
                    "no snapshots",
                    Some("Check the repository's URL.".into()),
                ),
                Ok(count) => {
                    self.record_passed(&name, format!("contains {}", counted(count, "cluster")));
                }
                Err(error) => self.record_failed(&name, &error),
            }
        }
    }

    /// Checks that each secondary repository is reachable, and is neither the same as another
    /// repository nor nested inside one.
    pub(super) async fn check_secondary_repositories(
        &mut self,
        instance: &str,
        now: DateTime<Utc>,
    ) {
        let settings = self.settings;
        let by = ProbeWriter { instance, agent: "config check" };
        for CopyConfig { name, .. } in settings.config.copies() {
            let check = format!("copies.{name}");
            let opened = async { settings.at(name)?.open().await };
            let repository = match opened.await {
                Ok(repository) => repository,
                Err(error) => {
                    self.record_failed(&check, &error);
                    continue;
                }
            };

            let mut relations = Vec::new();
            for other in alias::preceding_repositories(settings, name) {
                let relation = alias::relation(settings, &repository, other, by, now).await;
                relations.push((other, relation));
            }
            let detail = format!("{} is reachable", repository.location());
            self.record_secondary_result(&check, name, detail, relations);
        }

        for name in alias::preceding_repositories(settings, "") {
            let Some(other) = alias::enclosing(settings, name).await else { continue };
            let detail = format!(
                "this repository is inside repository {other}, so both would be lost together"
            );
            let advice = "Move one of the repositories to another disk or bucket.";
            self.record_result(
                &format!("places.{name}"),
                Checked::Warning,
                detail,
                Some(advice.into()),
            );
        }
    }

    /// Records the result for the secondary repository `name`, given its `relations` to the
    /// repositories that precede it in the configuration.
    fn record_secondary_result(
        &mut self,
        check: &str,
        name: &str,
        mut detail: String,
        relations: Vec<(&str, Relation)>,
    ) {
        let mut result = Checked::Passed;
        let name = name.to_owned();
        for (other, relation) in relations {
            let other = other.to_owned();
            match relation {
                Relation::Distinct => {}
                Relation::Same => {
                    return self
                        .record_failed(check, &etcdr_setup::Error::OneRepository { name, other });
                }
                Relation::Replica => {
                    detail += &format!("; it is a full copy of repository {other}");
                }
                Relation::Unknown(reason) => {
                    result = Checked::Warning;
                    detail += &format!("; it may be the same repository as {other}: {reason}");
                }
            }
        }

        self.record_result(check, result, detail, None);
    }

    /// Writes a test object to check conditional writes, deletion and clock skew. Locks and
    /// snapshot manifests depend on conditional writes.
    async fn probe_storage(&mut self, repository: &Repository, instance: &str, now: DateTime<Utc>) {
        let cluster = &self.settings.config.cluster;
        let by = ProbeWriter { instance, agent: "config check" };
        match write_condition::probe(repository, cluster, by, now).await {
            Ok(probed) => {
                self.check_conditional_writes(&probed, repository);
                self.check_delete_permission(probed.deleted);
                if self.task.is_none() && !repository.location().is_local() {
                    match Box::pin(repository.test_upload(cluster, now)).await {
                        Ok(()) => self.record_passed("store.upload", "parts of 5 MiB are accepted"),
                        Err(error) => self.record_failed("store.upload", &error),
                    }
                }
                match probed.stored_at {
                    Some(stored_at) => self.check_clock_skew((now - stored_at).num_seconds()),
                    None => self.record_skipped("clock.skew", "no test object was written"),
                }
            }
            Err(error) => {
                self.record_failed("store.create", &error);
                self.record_skipped("store.delete", "no test object was written");
                self.record_skipped("clock.skew", "no test object was written");
            }
        }
    }

    /// Warns if other hosts may still rely on conditional writes, or if nothing can replace them.
    fn check_conditional_writes(&mut self, probed: &ProbeResult, repository: &Repository) {
        let is_expected = repository.info().conditional_writes != Some(false);
        if probed.kept && is_expected {
            return self.record_passed("store.create", "conditional writes are supported");
        }

        let (result, advice) = if probed.stored_at.is_none() {
            let advice = "The storage backend does not list a new object immediately either. Make \
                          sure that only one agent or job writes to this repository at a time.";
            (Checked::Warning, advice)
        } else if is_expected {
            (Checked::Warning, write_condition::LOST_CONDITION_ADVICE)
        } else {
            (Checked::Passed, write_condition::UNCONDITIONAL_ADVICE)
        };
        let detail = "the storage backend does not support conditional writes";
        self.record_result("store.create", result, detail, Some(advice.into()));
    }

    /// Records whether objects can be deleted, which only pruning requires.
    ///
    /// A save works without this permission, and then leaves the snapshot data under its initial
    /// object key.
    fn check_delete_permission(&mut self, deleted: Result<(), Error>) {
        let is_pruning_scheduled =
            self.settings.config.prune.cron.is_some() || self.task == Some(UpkeepTask::Prune);
        match deleted {
            Ok(()) => self.record_passed("store.delete", "objects can be deleted"),
            Err(error) if is_pruning_scheduled => self.record_failed("store.delete", &error),
            Err(error) if error.store_fault() == Some(StoreFault::NotAsWritten) => {
                let advice = "Check that the storage backend and any proxy in front of it apply \
                              DELETE requests. Pruning frees no space until they do.";
                let detail = format!("cannot delete objects: {error}");
                self.record_result("store.delete", Checked::Warning, detail, Some(advice.into()));
            }
            Err(error) => {
                let advice = "This is fine for credentials that are only used to take backups. Use \
                            credentials with delete permission for pruning.";
                let detail = format!("cannot delete objects: {error}");
                self.record_result("store.delete", Checked::Passed, detail, Some(advice.into()));
            }
        }
    }

    fn check_clock_skew(&mut self, skew_seconds: i64) {
        if skew_seconds.abs() > MAX_CLOCK_SKEW_SECONDS {
            let detail =
                format!("this host's clock differs from the storage backend's by {skew_seconds} s");
            let advice = "Synchronize this host's clock. Schedules and snapshot ages depend on it.";
            self.record_result("clock.skew", Checked::Warning, detail, Some(advice.into()));
        } else {
            self.record_passed("clock.skew", "this host's clock matches the storage backend's");
        }
    }
}
