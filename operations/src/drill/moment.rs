//! A drill of any moment of the archive: its database is written into the sandbox, compared with
//! what a member had said, and restored like a snapshot.

use chrono::{DateTime, Utc};
use etcdr_restore_engine::outfile::OutFile;
use etcdr_restore_engine::plan::RestoreOptions;
use etcdr_schemas::manifest::{HashKv, Manifest};
use etcdr_schemas::report::{DrillStage, History};
use etcdr_schemas::stream::StreamHash;

use super::abort::Abort;
use super::rehearsal::Rehearsal;
use super::request::Choice;
use super::{expected, names};
use crate::archive::finder::Finder;
use crate::archive::{self, Error, FoundMoment, MomentName, WrittenMoment};
use crate::restore::{self, BuildOptions, Opened, Restorable};
use crate::trust::memory::Memory;

/// What must be there of the moment that was asked for.
const COVERED: &str = "a moment that is covered";
/// What the segments of the archive must give.
const AS_ARCHIVED: &str = "every change as it was archived";
/// What a moment must come to.
const AS_SAID: &str = "the hash that a member said";

impl Rehearsal<'_> {
    /// The moment that was asked for, where the archive has it.
    pub(super) async fn find_moment(
        &mut self,
        now: DateTime<Utc>,
    ) -> Result<Option<FoundMoment>, Abort> {
        let of = |error: &Error| Abort::of(names::OPENED, COVERED, error);
        let (name, cluster_id) = match &self.choice {
            _ if !self.request.moments => return Ok(None),
            Choice::Named(name) => (MomentName::of(name), name.cluster_id()),
            Choice::Random => {
                let chosen = self.any_second(now).await.map_err(|error| of(&error))?;
                (chosen.map(MomentName::At), None)
            }
        };
        let Some(name) = name else { return Ok(None) };
        let remembering = self.finder(now).with_memory(Memory::of(self.settings));
        match remembering.find(name, cluster_id).await {
            Err(error @ Error::Gone { .. }) if self.request.fallback => {
                self.checks.warning(names::OPENED, COVERED, error.to_string());
                self.finder(now).find(name, cluster_id).await.map_err(|error| of(&error))
            }
            Err(error @ Error::Gone { .. }) => {
                Err(Abort::backup(names::OPENED, COVERED, error.to_string()))
            }
            found => found.map_err(|error| of(&error)),
        }
    }

    pub(super) fn finder(&self, now: DateTime<Utc>) -> Finder<'_> {
        Finder::new(&self.repository, &self.request.cluster, &self.identities, now)
    }

    /// A second by chance, of all that can be restored.
    async fn any_second(&self, now: DateTime<Utc>) -> Result<Option<DateTime<Utc>>, Error> {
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
