//! From a snapshot's name to data directories: as `etcdr restore` does it, with what it needs
//! estimated first and the result compared with what was saved.

use std::sync::Arc;

use chrono::{DateTime, Utc};
use etcdr_node::{Client, EtcdBinary};
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::check::Records;
use etcdr_restore_engine::local::LocalFile;
use etcdr_schemas::manifest::{ImageKind, Manifest};
use etcdr_schemas::report::{DrillRpo, DrillStage, DrilledSnapshot, RestoreReceipt};
use etcdr_schemas::{
    Diagnose, ExitCode, HasNotices as _, NoticeKind, NoticeLevel, SnapshotId, TargetVersion,
};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use super::abort::{Abort, Blame};
use super::defects::{self, Defect, TOO_SHORT};
use super::estimate::{Machine, Needs, with_defect};
use super::moment::{manifest_of, not_covered};
use super::rehearsal::{READABLE, Rehearsal, Restored, WHOLE, database, worker_ended};
use super::request::Choice;
use super::{expected, names};
use crate::Error;
use crate::archive::{LastChange, WrittenMoment};
use crate::management::data_loss::{Backups, potential_data_loss};
use crate::recovery::restore::{self, Opened, Restorable};
use crate::setup::trust::memory::Memory;
use crate::snapshots::files::FetchedFile;
use crate::snapshots::resolve::Stored;

impl Rehearsal<'_> {
    /// Restores the snapshot of the request into directories of the sandbox. Where that was
    /// allowed, one that is damaged makes way for the one before it.
    pub(super) async fn restore(&mut self) -> Result<Restored, Abort> {
        let mut name = None;
        loop {
            let abort = match self.restore_one(name.take()).await {
                Err(abort) if self.request.fallback && abort.blame == Blame::Backup => abort,
                other => return other,
            };
            let Some(id) = self.seen.snapshot.as_ref().map(|snapshot| snapshot.id) else {
                return Err(abort);
            };
            let Some(before) = self.before(&id).await? else { return Err(abort) };
            let found =
                format!("{id} is corrupt, so {before} was restored instead: {}", abort.found);
            self.checks.warning(abort.check, &abort.expected, found);
            name = Some(before);
        }
    }

    /// The snapshot before this one.
    pub(super) async fn before(&self, id: &SnapshotId) -> Result<Option<SnapshotId>, Abort> {
        if let Some(files) = self.files {
            return self.file_before(files, id).await;
        }
        let (now, cluster) = ((self.caller.clock)(), &self.request.cluster);
        let before = restore::before(&self.repository, cluster, id, now).await;
        before.map_err(|error| {
            Abort::of(names::OPENED, "an earlier snapshot to fall back to", &error)
        })
    }

    /// Restores one snapshot, that of the request where no other is named.
    pub(super) async fn restore_one(&mut self, id: Option<SnapshotId>) -> Result<Restored, Abort> {
        self.steps.enter(DrillStage::List);
        if self.breaks(Defect::ImageByte) {
            let (manifest, _) = self.open(id).await?;
            self.repository = self.repository.clone().with_damaged_image(&manifest.image);
        }
        let (manifest, opened) = self.open(id).await?;
        let binary = self.choose_etcd(&manifest)?;
        // A second that chance has chosen says nothing of what would be lost.
        if !matches!(self.choice, Choice::Random) {
            self.seen.rpo = Some(self.rpo(&manifest).await);
        }
        self.estimate(&manifest)?;
        let (manifest, opened, written) = match self.moment.take() {
            Some(found) => self.write_moment(&found, manifest).await?,
            None => (manifest, opened, None),
        };
        let unproven = written.as_ref().is_some_and(|written| written.proven.is_none());
        let records = self.records(&manifest, written.as_ref()).await?;
        self.steps.enter(DrillStage::Write);
        let wanted = match &written {
            Some(_) => self.wanted_of_moment(&manifest)?,
            None => self.wanted(&manifest)?,
        };
        let form = opened.source().form;
        let planned = opened.plan(wanted).map_err(|e| self.not_restored(&e))?;
        let clock = Arc::clone(&self.caller.clock);
        let progress = self.steps.of_restore(self.progress());
        let receipt = planned.carry_out(clock, progress, &self.caller.stop).await;
        let receipt = receipt.map_err(|error| self.not_restored(&error))?;
        self.seen.warnings.extend(receipt.plan.notices_at(NoticeLevel::Warning));
        if self.fetched.take().is_some() {
            self.note_digest(form);
        } else if written.is_none() {
            let sha256 = manifest.image.plain_sha256;
            self.checks.equal(names::CONTENT, sha256, receipt.source_sha256);
        }
        self.steps.enter(DrillStage::Checks);
        self.report_missing_keys(&receipt);
        let first = self.data_dir(self.names().first().copied().unwrap_or_default());
        let (db, total, shown) = (database(&first), receipt.live_keys, Arc::clone(self.progress()));
        let keys = self.offline(move || expected::keys(&db, total, &shown)).await?;
        let undecoded = if self.request.kubernetes {
            self.offline(move || expected::undecoded(&database(&first))).await?
        } else {
            None
        };
        let restored = Restored { manifest, receipt, records, keys, undecoded, binary };
        self.plant_before_boot(&restored).await?;
        self.compare_with_saved(&restored).await?;
        if unproven {
            self.checks.remark(
                "the data was compared only with the archived changes, because no HashKV was \
                 recorded before this recovery point",
            );
        }
        self.compare_identities(&restored).await?;
        Ok(restored)
    }

    /// A restore can equal its snapshot and still lack the cluster's data.
    fn report_missing_keys(&mut self, receipt: &RestoreReceipt) {
        for notice in receipt.plan.notices() {
            if notice.is(NoticeKind::EtcdV2Keys) {
                self.checks.warning(names::KEYS, "all of the cluster's keys", notice.text);
            } else if notice.is(NoticeKind::SnapshotEmpty) {
                self.seen.warnings.push(notice);
            }
        }
    }

    /// Finds the snapshot and opens its image: nothing is fetched yet.
    pub(super) async fn open(
        &mut self,
        id: Option<SnapshotId>,
    ) -> Result<(Manifest, Opened), Abort> {
        if let Some(files) = self.files {
            self.fetched = None;
            return self.open_file(files, id).await;
        }
        let now = (self.caller.clock)();
        let name = match id {
            Some(id) => id.into(),
            None => self.name(now).await?,
        };
        let abort = |error: &dyn Diagnose| match error.exit_code() {
            ExitCode::Damaged => Abort::of(names::CONTENT, WHOLE, error),
            _ => Abort::of(names::OPENED, format!("access to snapshot {name}"), error),
        };
        self.moment = None;
        let id = match self.resolve(&name, now).await {
            Ok(Stored::Snapshot(snapshot)) => snapshot.id,
            Ok(Stored::PointInTime(found)) => self.moment.insert(found).base,
            Err(error @ Error::Repository(_)) => return Err(abort(&error)),
            Err(error) => return Err(not_covered(&error)),
        };
        let (repository, cluster) = (&self.repository, &self.request.cluster);
        let loaded = repository.manifest(cluster, &id).await.map_err(|error| abort(&error))?;
        let manifest = match &self.moment {
            Some(found) => manifest_of(loaded.manifest, found),
            None => loaded.manifest,
        };
        // Known before the image is opened, which may be damaged.
        self.seen.snapshot = Some(DrilledSnapshot {
            id,
            moment: self.moment.as_ref().map(|found| found.lasting_name().to_string()),
            file: None,
            revision: manifest.revision,
            taken_at: taken_at(&manifest),
            cluster_id: manifest.cluster_id,
            db_size: manifest.db_size,
        });
        let finder = self.finder(now).with_memory(Memory::of(self.settings));
        let snapshot = if self.moment.is_some() { id.into() } else { name.clone() };
        let opened = restore::open(&finder, Restorable::Snapshot(&snapshot)).await;
        let (opened, _) = opened.map_err(|error| abort(&error))?;
        self.checks.holds(
            names::OPENED,
            true,
            format!("access to snapshot {snapshot}"),
            id.to_string(),
        );
        Ok((manifest, opened))
    }

    async fn name(&self, now: DateTime<Utc>) -> Result<SnapshotName, Abort> {
        let latest = SnapshotName::latest();
        if self.breaks(Defect::NoSnapshot) {
            return Ok(defects::no_snapshot().unwrap_or(latest));
        }
        let Choice::Random = self.choice else {
            let Choice::Named(name) = &self.choice else { return Ok(latest) };
            return Ok(name.clone());
        };
        if let Some(second) = self.any_second(now).await.map_err(|error| not_covered(&error))? {
            return Ok(SnapshotName::at(second));
        }
        let listing = self.repository.list(&self.request.cluster).await;
        let listing =
            listing.map_err(|error| Abort::of(names::OPENED, "a list of snapshots", &error))?;
        // What is dated ahead is none that a restore would take.
        let ids: Vec<_> = listing.ids.iter().filter(|id| id.time() <= now).collect();
        let count = ids.len().max(1) as u64;
        let chosen = usize::try_from(self.caller.nonce % count).ok().and_then(|at| ids.get(at));
        Ok(chosen.map_or(latest, |id| (**id).into()))
    }

    fn estimate(&self, manifest: &Manifest) -> Result<(), Abort> {
        let needs = Needs::of(manifest, self.members);
        tracing::info!("{}", needs.sentence());
        let (limits, machine) = (self.request.limits, Machine::look(&self.place));
        let (limits, machine) = with_defect(self.request.defect, limits, machine);
        needs.check(&limits, &machine)
    }

    /// The etcd of the wanted minor; where none was asked for, that of the lost cluster, else the
    /// next newer one, else the newest.
    fn choose_etcd(&mut self, manifest: &Manifest) -> Result<EtcdBinary, Abort> {
        let was = manifest.source.server_version.as_deref().and_then(|text| text.parse().ok());
        let was = was.map(|version: etcdr_schemas::EtcdVersion| version.minor);
        let wanted = self.minor.map(TargetVersion::minor);
        let chosen = choose(&self.binaries, wanted, was);
        let expected = match (wanted, was) {
            (Some(minor), _) => format!("etcd 3.{minor}"),
            (None, Some(minor)) => {
                format!("an etcd binary, preferably 3.{minor} to match the backup")
            }
            (None, None) => "an etcd binary".to_owned(),
        };
        let Some(binary) = chosen else {
            let versions: Vec<_> =
                self.binaries.iter().map(|binary| binary.version().to_string()).collect();
            let next =
                "Use --etcd-bin-dir DIR to specify a directory that contains that version of etcd.";
            let found = format!("only {}", versions.join(", "));
            return Err(Abort::surroundings(names::BINARY, expected, found, next));
        };
        self.checks.holds(names::BINARY, true, expected, binary.version().to_string());
        self.seen.etcd_version = Some(binary.version().to_string());
        Ok(binary.clone())
    }

    /// Leases, users and roles as they were saved: a few pages of the image, or of the database of
    /// a moment.
    async fn records(
        &self,
        manifest: &Manifest,
        written: Option<&WrittenMoment>,
    ) -> Result<Records, Abort> {
        self.steps.enter(DrillStage::Checks);
        let fetched = self.fetched.as_ref().map(FetchedFile::path);
        if let Some(path) = written.map(WrittenMoment::path).or(fetched) {
            return self.offline(move || expected::of_image(LocalFile::open(&path)?)).await;
        }
        let image = self.repository.open_image(&manifest.image, &self.identities).await;
        let image = image.map_err(|error| Abort::of(names::OPENED, READABLE, &error))?.random();
        let records = spawn_blocking(move || expected::of_image(image)).await;
        let records = records.map_err(|error| worker_ended(&error))?;
        records.map_err(|error| Abort::of(names::CONTENT, READABLE, &error))
    }

    fn not_restored(&self, error: &Error) -> Abort {
        Abort::of(names::CONTENT, WHOLE, error)
    }

    /// The restored rows must give the hash that the live members gave.
    async fn compare_with_saved(&mut self, restored: &Restored) -> Result<(), Abort> {
        let Some(saved) = restored.manifest.hash_kv.clone() else {
            let why = match self.files {
                Some(_) => "external snapshots have no manifest, so no HashKV was recorded",
                None => "the snapshot manifest contains no HashKV",
            };
            self.checks.unchecked(
                names::HASH_SAVED,
                "the HashKV recorded from the live members",
                why,
            );
            return Ok(());
        };
        let text = |hash: u32| format!("{hash} at revision {}", saved.revision);
        let expected = text(saved.hash);
        let (asked, first) = (saved.clone(), self.names().first().copied().unwrap_or_default());
        let db = database(&self.data_dir(first));
        let found = self.offline(move || expected::hash(&db, &asked)).await?;
        self.checks.equal(names::HASH_SAVED, expected, text(found.hash));
        Ok(())
    }

    /// How old the newest moment is, and how far the live cluster is ahead of it. The cluster is
    /// asked for its status and for nothing else.
    async fn rpo(&self, manifest: &Manifest) -> DrillRpo {
        let now = (self.caller.clock)();
        let newest = self.archived_after(manifest, now).await;
        let revision = newest.map_or(manifest.revision, |until| until.revision);
        let mut ahead: Option<i64> = None;
        // Without the id of a cluster, no answer could be compared.
        let endpoints = manifest.cluster_id.and_then(|_| self.settings.endpoints().ok());
        for options in endpoints.unwrap_or_default() {
            let status = async { Client::connect(&options).await?.status().await };
            if let Ok(status) = status.await
                && Some(status.cluster_id) == manifest.cluster_id
            {
                ahead = ahead.max(Some(status.revision.0.saturating_sub(revision.0)));
            }
        }
        let ahead = ahead.map(|ahead| ahead.max(0));
        let backups = Backups {
            secondary: None,
            snapshot_at: taken_at(manifest),
            archived_until: newest.map(|until| until.at),
        };
        let is_up_to_date = newest.is_some() && ahead == Some(0);
        let loss = potential_data_loss([backups], now);
        let age = loss.map(|loss| if is_up_to_date { 0 } else { loss.period.as_secs() });
        DrillRpo { age_seconds: age, revisions_behind: ahead }
    }

    /// Up to where changes are archived after the newest snapshot: a drill of that one says what
    /// would be lost, too, and a restore of `now` has them.
    async fn archived_after(&self, manifest: &Manifest, now: DateTime<Utc>) -> Option<LastChange> {
        let Choice::Named(name) = &self.choice else { return None };
        if !name.is_latest() && !name.is_now() {
            return None;
        }
        let until = self.finder(now).archived_until().await.ok().flatten()?;
        let later = until.revision >= manifest.revision;
        (later && Some(until.cluster_id) == manifest.cluster_id).then_some(until)
    }

    /// The cluster is gone, and a snapshot takes its place.
    pub(super) async fn latest(&mut self) -> Result<(), Abort> {
        let restored = self.restore().await?;
        self.start_and_prove(&restored).await
    }

    /// Starts what was restored, and makes all checks.
    pub(super) async fn start_and_prove(&mut self, restored: &Restored) -> Result<(), Abort> {
        if self.breaks(Defect::TimeLimit) {
            let boot = timeout(TOO_SHORT, self.boot(restored)).await;
            return boot.map_err(|_| too_late(TOO_SHORT))?.map(drop);
        }
        let since = Instant::now();
        let cluster = self.boot(restored).await?;
        let live = self.prove(restored, cluster, since).await?;
        // What does not end in time is killed.
        let _ = live.cluster.stop().await;
        Ok(())
    }
}

/// When the data were those of the live cluster.
fn taken_at(manifest: &Manifest) -> Option<DateTime<Utc>> {
    match manifest.kind {
        ImageKind::Full => Some(manifest.started_at),
        ImageKind::Imported => manifest.taken_at,
    }
}

fn choose(all: &[EtcdBinary], wanted: Option<u16>, was: Option<u16>) -> Option<&EtcdBinary> {
    let version = |binary: &&EtcdBinary| binary.version();
    let of = |minor: u16| all.iter().filter(move |binary| binary.version().minor == minor);
    if let Some(minor) = wanted {
        return of(minor).max_by_key(version);
    }
    let newer = || {
        let newer = all.iter().map(|binary| binary.version().minor);
        newer.filter(|minor| Some(*minor) > was).min()
    };
    let minor = was
        .filter(|minor| of(*minor).next().is_some())
        .or_else(|| newer().filter(|_| was.is_some()));
    minor.and_then(|minor| of(minor).max_by_key(version)).or_else(|| all.iter().max_by_key(version))
}

pub(super) fn too_late(limit: std::time::Duration) -> Abort {
    let expected = format!("completion within {} s", limit.as_secs());
    let next = "Increase --max-time.";
    Abort::surroundings(names::TIME, expected, "time limit exceeded", next)
}
