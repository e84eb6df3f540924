//! Tries what the configuration will need of the store: reading, listing, writing only where there
//! is nothing, and deleting.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error, Repository, SnapshotName, WriteCondition};
use etcdr_schemas::config::CopyConfig;
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::Checked;
use tokio::time::Instant;

use super::Examination;
use crate::Clock;
use crate::management::clusters;
use crate::setup::alias::{self, Relation};
use crate::setup::write_condition::{self, By};
use crate::snapshots::files::FileRepository;

/// Seconds between two clocks beyond which there is a warning.
const MAX_SKEW: i64 = 60;

impl Examination<'_> {
    pub(super) async fn store(&mut self, instance: &str, clock: &Clock) -> Option<Repository> {
        let began = Instant::now();
        let repository = match self.settings.open().await {
            Ok(repository) => repository,
            Err(error) => {
                self.failed("store.open", &error);
                for name in ["store.list", "store.create", "store.delete", "clock.skew"] {
                    self.skipped(name, "cannot open the repository");
                }
                return None;
            }
        };
        let took = began.elapsed().as_millis();
        self.passed("store.open", format!("{} responded in {took} ms", repository.location()));
        match repository.list(&self.settings.config.cluster).await {
            Ok(listing) => {
                let (cluster, latest) = (&self.settings.config.cluster, SnapshotName::latest());
                let found = repository.resolve_in(cluster, &listing, &latest, clock()).await;
                let newest = found.as_ref().map_or("none".to_owned(), |found| found.id.to_string());
                let count = listing.ids.len();
                let detail = match found {
                    // That is no fault of the store: what it means for a restore is said there.
                    Err(Error::TwoClusters { .. }) => {
                        format!("{} from more than one etcd cluster", counted(count, "snapshot"))
                    }
                    _ => format!("{}, latest: {newest}", counted(count, "snapshot")),
                };
                self.passed("store.list", detail);
            }
            Err(error) => self.failed("store.list", &error),
        }
        self.create(&repository, instance, clock()).await;
        Some(repository)
    }

    /// Whether the repositories can be listed that are only read.
    pub(super) async fn watched(&mut self, now: DateTime<Utc>) {
        for one in clusters::repositories(self.settings) {
            let own = &one.config.repository;
            if self.settings.config.has_etcd() && !own.has_files() {
                continue;
            }
            let listed = async {
                if own.has_files() {
                    FileRepository::open(&one, now).await?.clusters().await
                } else {
                    Ok(one.open().await?.clusters().await?)
                }
            };
            let name = format!("watched.{}", own.called());
            match listed.await.map(|clusters| clusters.len()) {
                Ok(0) => self.note(
                    &name,
                    Checked::Warning,
                    "no snapshots",
                    Some("Check the repository's URL.".into()),
                ),
                Ok(count) => self.passed(&name, format!("contains {}", counted(count, "cluster"))),
                Err(error) => self.failed(&name, &error),
            }
        }
    }

    /// Whether the repositories answer that copies go to, and each is a place of its own.
    pub(super) async fn copies(&mut self, instance: &str, now: DateTime<Utc>) {
        let (settings, by) = (self.settings, By { instance, agent: "config check" });
        for CopyConfig { name, .. } in settings.config.copies() {
            let check = format!("copies.{name}");
            let opened = async { settings.at(name)?.open().await };
            let repository = match opened.await {
                Ok(repository) => repository,
                Err(error) => {
                    self.failed(&check, &error);
                    continue;
                }
            };
            let mut relations = Vec::new();
            for other in alias::before(settings, name) {
                let relation = alias::relation(settings, &repository, other, by, now).await;
                relations.push((other, relation));
            }
            let answers = format!("{} is reachable", repository.location());
            self.copy(&check, name, answers, relations);
        }
        for name in alias::before(settings, "") {
            let Some(other) = alias::enclosing(settings, name).await else { continue };
            let detail = format!(
                "this repository is inside repository {other}, so both would be lost together"
            );
            let next = "Move one of the repositories to another disk or bucket.";
            self.note(&format!("places.{name}"), Checked::Warning, detail, Some(next.into()));
        }
    }

    /// `relations` are those to the repositories that come before it in the configuration.
    fn copy(
        &mut self,
        check: &str,
        name: &str,
        mut detail: String,
        relations: Vec<(&str, Relation)>,
    ) {
        let (mut result, name) = (Checked::Passed, name.to_owned());
        for (other, relation) in relations {
            let other = other.to_owned();
            match relation {
                Relation::Distinct => {}
                Relation::Same => {
                    return self.failed(check, &crate::Error::OneRepository { name, other });
                }
                Relation::Replica => {
                    detail += &format!("; it is a full copy of repository {other}");
                }
                Relation::Unknown(why) => {
                    result = Checked::Warning;
                    detail += &format!("; it may be the same repository as {other}: {why}");
                }
            }
        }
        self.note(check, result, detail, None);
    }

    /// Whether the store writes an object only where there is none (claims and manifests rest on
    /// it), and whether what was written can be deleted.
    async fn create(&mut self, repository: &Repository, instance: &str, now: DateTime<Utc>) {
        let (cluster, by) = (&self.settings.config.cluster, By { instance, agent: "config check" });
        match write_condition::probe(repository, cluster, by, now).await {
            Ok(probed) => {
                self.condition(probed.kept, repository.write_condition());
                self.delete(probed.deleted);
                match probed.stored_at {
                    Some(stored_at) => self.skew((now - stored_at).num_seconds()),
                    None => self.skipped("clock.skew", "no test object was written"),
                }
            }
            Err(error) => {
                self.failed("store.create", &error);
                self.skipped("store.delete", "no test object was written");
                self.skipped("clock.skew", "no test object was written");
            }
        }
    }

    fn condition(&mut self, kept: bool, recorded: WriteCondition) {
        let next = "Let only one agent or job write to this repository at a time, or use a storage \
                    backend that supports conditional writes (If-None-Match).";
        if recorded == WriteCondition::NotKept {
            let detail = "the storage backend does not support conditional writes, so etcdr checks \
                          whether an object exists before writing it";
            self.note("store.create", Checked::Warning, detail, Some(next.into()));
        } else if kept {
            self.passed("store.create", "conditional writes are supported");
        } else {
            let detail = "the storage backend ignored a conditional write and overwrote an object, \
                but the repository was initialized to rely on conditional writes";
            self.note("store.create", Checked::Failed, detail, Some(next.into()));
        }
    }

    /// Pruning needs it; a save does without, and keeps an image under its first key then.
    fn delete(&mut self, deleted: Result<(), Error>) {
        let prunes = self.settings.config.prune.cron.is_some();
        match deleted {
            Ok(()) => self.passed("store.delete", "objects can be deleted"),
            Err(error) if prunes => self.failed("store.delete", &error),
            Err(error) => {
                let next = "This is fine for credentials that are only used to take backups. Use \
                            credentials with delete permission for pruning.";
                let detail = format!("cannot delete objects: {error}");
                self.note("store.delete", Checked::Passed, detail, Some(next.into()));
            }
        }
    }

    fn skew(&mut self, skew: i64) {
        if skew.abs() > MAX_SKEW {
            let detail =
                format!("this host's clock differs from the storage backend's by {skew} s");
            let next = "Synchronize this host's clock. Schedules and snapshot ages depend on it.";
            self.note("clock.skew", Checked::Warning, detail, Some(next.into()));
        } else {
            self.passed("clock.skew", "this host's clock matches the storage backend's");
        }
    }
}
