//! A drill of any moment of the archive: its database is written into the sandbox, compared with
//! what a member had said, and restored like a snapshot.

use chrono::{DateTime, Utc};
use etcdr_repository::SnapshotName;
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::plan::RestoreOptions;
use etcdr_schemas::manifest::{HashKv, Manifest};
use etcdr_schemas::report::{DrillStage, History};
use etcdr_schemas::stream::StreamHash;

use super::abort::Abort;
use super::rehearsal::Rehearsal;
use super::{expected, names};
use crate::archive::finder::Finder;
use crate::archive::{self, Error, FoundMoment, WrittenMoment};
use crate::recovery::restore::{self, BuildOptions, Opened, Restorable};
use crate::setup::trust::memory::Memory;
use crate::snapshots::resolve::{Query, Stored};

/// What must be there of the moment that was asked for.
const COVERED: &str = "an available recovery point";
/// What the segments of the archive must give.
const AS_ARCHIVED: &str = "intact archived changes";
/// What a moment must come to.
const AS_SAID: &str = "the HashKV recorded from a live member";

impl Rehearsal<'_> {
    /// Resolves the name to drill. With `fallback`, changes that have disappeared from the archive
    /// are a warning, and the rest of the archive is used.
    pub(super) async fn resolve(
        &mut self,
        name: &SnapshotName,
        now: DateTime<Utc>,
    ) -> Result<Stored<FoundMoment>, Error> {
        // Opening the source repeats these notices, and adds them to the receipt.
        let notices = &mut Vec::new();
        let query = Query::new(name, !self.request.moments);
        let remembering = self.finder(now).with_memory(Memory::of(self.settings));

        match query.find(&remembering, notices).await {
            Err(error @ Error::Gone { .. }) if self.request.fallback => {
                self.checks.warning(names::OPENED, COVERED, error.to_string());
                query.find(&self.finder(now), notices).await
            }
            found => found,
        }
    }

    pub(super) fn finder(&self, now: DateTime<Utc>) -> Finder<'_> {
        Finder::new(&self.repository, &self.request.cluster, &self.identities, now)
    }

    /// A second by chance, of all that can be restored.
    pub(super) async fn any_second(
        &self,
        now: DateTime<Utc>,
    ) -> Result<Option<DateTime<Utc>>, Error> {
        if !self.request.moments {
            return Ok(None);
        }
        let (repository, cluster) = (&self.repository, &self.request.cluster);
        let histories = archive::survey(repository, cluster).await?;
        if histories.is_empty() {
            return Ok(None);
        }
        let mut ids = repository.list(cluster).await?.ids;
        ids.retain(|id| id.time() <= now);
        Ok(archive::any_second(&ids, &histories, self.caller.nonce))
    }

    /// Writes the database of a moment, and compares it with what a member said on the way there.
    /// Gives it as a source, with the manifest that a snapshot of it would have.
    pub(super) async fn write_moment(
        &mut self,
        found: &FoundMoment,
        manifest: Manifest,
    ) -> Result<(Manifest, Opened, Option<WrittenMoment>), Abort> {
        self.steps.enter(DrillStage::Fetch);
        let now = (self.caller.clock)();
        let path = self.place.join("moment.db");
        let file = &|| Ok(OutFile::create(&path)?);
        let build = BuildOptions { history: History::Current, file, progress: self.progress() };
        let opened = restore::open(&self.finder(now), Restorable::Moment(found, build)).await;
        let differs = |error: &Error| match error {
            Error::Damaged { source, .. } => matches!(**source, Error::Differs { .. }),
            _ => false,
        };
        let (opened, built) = opened.map_err(|error| {
            if differs(&error) {
                Abort::of(names::HASH_SAVED, AS_SAID, &error)
            } else {
                Abort::of(names::CONTENT, AS_ARCHIVED, &error)
            }
        })?;
        let Some(written) = built.map(|built| built.written) else {
            return Ok((manifest, opened, None));
        };
        self.checks.equal(names::CONTENT, AS_ARCHIVED, AS_ARCHIVED);
        if let Some(StreamHash { revision, hash, .. }) = &written.proven {
            let text = format!("{hash} at revision {revision}");
            self.checks.equal(names::HASH_SAVED, &text, &text);
        }
        // As etcd would give it after a compaction up to there: the restore leaves out what came
        // before.
        let (path, at) = (written.path(), found.revision);
        let wanted = HashKv {
            revision: at,
            compact_revision: at.0,
            hash: 0,
            agreed: Vec::new(),
            dissented: Vec::new(),
            unknown: Vec::new(),
        };
        let asked = wanted.clone();
        let hash = self.offline(move || expected::hash(&path, &asked)).await?.hash;
        let manifest = Manifest {
            db_size: written.size,
            db_size_in_use: None,
            hash_kv: Some(HashKv { hash, ..wanted }),
            ..manifest
        };
        Ok((manifest, opened, Some(written)))
    }

    /// As `etcdr restore @TIME` does it: what is compacted at once is left out.
    pub(super) fn wanted_of_moment(&self, manifest: &Manifest) -> Result<RestoreOptions, Abort> {
        let mut wanted = self.wanted(manifest)?;
        wanted.command = format!("etcdr restore @r{}", manifest.revision);
        wanted.selection.history = History::Current;
        Ok(wanted)
    }
}

/// Ends a drill whose point in time cannot be found. Changes that disappeared are a bad backup.
pub(super) fn not_covered(error: &Error) -> Abort {
    match error {
        Error::Gone { .. } => Abort::backup(names::OPENED, COVERED, error.to_string()),
        _ => Abort::of(names::OPENED, COVERED, error),
    }
}

/// The manifest of the snapshot before a moment, as that of the moment: all that is known before
/// its database is written.
pub(super) fn manifest_of(base: Manifest, found: &FoundMoment) -> Manifest {
    Manifest {
        revision: found.revision,
        started_at: found.at.unwrap_or(base.started_at),
        db_size: base.db_size.saturating_add(found.changed_bytes()),
        db_size_in_use: None,
        ..base
    }
}
