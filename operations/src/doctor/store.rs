//! Tries what the configuration will need of the store: reading, listing, writing only where there
//! is nothing, and deleting.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error, Repository, SnapshotName, WriteCondition};
use etcdr_schemas::config::CopyConfig;
use etcdr_schemas::report::Checked;
use tokio::time::Instant;

use super::Examination;
use crate::alias::{self, Relation};
use crate::files::FileRepository;
use crate::write_condition::{self, By};
use crate::{Clock, clusters};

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
                    self.skipped(name, "the repository cannot be opened");
                }
                return None;
            }
        };
        let took = began.elapsed().as_millis();
        self.passed("store.open", format!("{} answered in {took} ms", repository.location()));
        match repository.list(&self.settings.config.cluster).await {
            Ok(listing) => {
                let (cluster, latest) = (&self.settings.config.cluster, SnapshotName::latest());
                let found = repository.resolve_in(cluster, &listing, &latest, clock()).await;
                let newest = found.as_ref().map_or("none".to_owned(), |found| found.id.to_string());
                let count = listing.ids.len();
                let detail = match found {
                    // That is no fault of the store: what it means for a restore is said there.
                    Err(Error::TwoClusters { .. }) => {
                        format!("{count} snapshot(s), of more than one etcd cluster")
                    }
                    _ => format!("{count} snapshot(s), the newest: {newest}"),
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
                    Some("Check its URL.".into()),
                ),
                Ok(count) => self.passed(&name, format!("it holds {count} cluster(s)")),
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
            let answers = format!("{} answers", repository.location());
            self.copy(&check, name, answers, relations);
        }
        for name in alias::before(settings, "") {
            let Some(other) = alias::enclosing(settings, name).await else { continue };
            let detail = format!("it lies inside the repository {other}: both are lost together");
            let next = "Put one of them on another disk, or into another bucket.";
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
                    detail += &format!("; it is a copy of the whole repository {other}");
                }
                Relation::Unknown(why) => {
                    result = Checked::Warning;
                    detail += &format!("; it may be the repository {other}: {why}");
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
                    None => self.skipped("clock.skew", "nothing was written"),
                }
            }
            Err(error) => {
                self.failed("store.create", &error);
                self.skipped("store.delete", "nothing was written");
                self.skipped("clock.skew", "nothing was written");
            }
        }
    }

    fn condition(&mut self, kept: bool, recorded: WriteCondition) {
        let next = "Let one program at a time write into this repository (one agent, or one job), \
            or use a store that keeps If-None-Match on writes.";
        if recorded == WriteCondition::NotKept {
            let detail = "the store does not keep the condition of writes; etcdr looks before it \
                writes";
            self.note("store.create", Checked::Warning, detail, Some(next.into()));
        } else if kept {
            self.passed("store.create", "an object is written only where there is none");
        } else {
            let detail = "the store wrote an object where there was one already, and the \
                repository was not made for such a store";
            self.note("store.create", Checked::Failed, detail, Some(next.into()));
        }
    }

    /// Pruning needs it; a save does without, and keeps an image under its first key then.
    fn delete(&mut self, deleted: Result<(), Error>) {
        let prunes = self.settings.config.prune.cron.is_some();
        match deleted {
            Ok(()) => self.passed("store.delete", "what was written can be deleted"),
            Err(error) if prunes => self.failed("store.delete", &error),
            Err(error) => {
                let next = "That is right for credentials that only save; pruning needs others.";
                let detail = format!("nothing can be deleted: {error}");
                self.note("store.delete", Checked::Passed, detail, Some(next.into()));
            }
        }
    }

    fn skew(&mut self, skew: i64) {
        if skew.abs() > MAX_SKEW {
            let detail = format!("this machine's clock is {skew} s from the store's");
            let next = "Mend the clock: schedules and ages of snapshots depend on it.";
            self.note("clock.skew", Checked::Warning, detail, Some(next.into()));
        } else {
            self.passed("clock.skew", "this machine's clock and the store's agree");
        }
    }
}
