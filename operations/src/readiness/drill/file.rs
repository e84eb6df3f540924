//! A drill of a file that another program has written: it is fetched into the sandbox, and restored
//! as `etcdr restore` does it. What a manifest would say is read from the file itself.

use std::path::Path;

use etcdr_repository::SnapshotName;
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::buckets;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::stream::{Form, Source};
use etcdr_schemas::manifest::{Codec, Image, Manifest};
use etcdr_schemas::report::{DrillScenario, DrillStage, DrilledSnapshot};
use etcdr_schemas::{HasNotices as _, Notice, NoticeKind, SnapshotId};

use super::abort::{Abort, Blame};
use super::estimate::{Machine, Needs};
use super::names;
use super::rehearsal::Rehearsal;
use super::request::{Choice, DrillRequest};
use crate::backup::import;
use crate::recovery::restore::{self, Opened};
use crate::snapshots::files::{
    ClusterFiles, Error, FetchedFile, Fetcher, FileRepository, FoundFile, FreshnessCheck,
    MAX_FILES, MAX_OPTIONAL_BYTES, RECENT, ReadBudget, target_age,
};

const OPENS: &str = "a readable snapshot file";
const FRESH: &str = "current cluster data in the latest file";
const WHOLE: &str = "a complete snapshot";

/// Refuses what is rehearsed on the images and copies of etcdr's own repositories.
pub(super) fn check_request(request: &DrillRequest) -> Result<(), Error> {
    use DrillScenario::{CorruptLatest, LostConfig, LostKey, StoreLoss};
    if request.defect.is_some() {
        return Err(Error::NeedsManifest("--break".to_owned()));
    }
    let own = [CorruptLatest, LostConfig, LostKey, StoreLoss];
    match request.scenarios.iter().find(|scenario| own.contains(scenario)) {
        Some(one) => Err(Error::NeedsManifest(format!("scenario {}", serde_json::json!(one)))),
        None => Ok(()),
    }
}

impl Rehearsal<'_> {
    /// Finds and fetches a file: that of the request where no other is named.
    pub(super) async fn open_file(
        &mut self,
        repository: &FileRepository,
        id: Option<SnapshotId>,
    ) -> Result<(Manifest, Opened), Abort> {
        let latest = id.is_none() && self.choice == Choice::Named(SnapshotName::latest());
        let all = repository.look(&self.request.cluster, if latest { RECENT } else { MAX_FILES });
        let mut all = all.await.map_err(abort)?;
        let name = self.name_among(&all, id);
        let facts = &all.find(&name).map_err(abort)?.facts;
        if facts.reason.is_none() {
            let size = facts.db_size.unwrap_or(facts.size);
            let needs = Needs::of_size(size, size, self.members);
            needs.check(&self.request.limits, &Machine::look(&self.place))?;
        }
        self.steps.enter(DrillStage::Fetch);
        let (settings, place, caller) = (self.settings, self.place.clone(), self.caller);
        let fetcher = Fetcher { repository, settings, scratch: &place, progress: &caller.progress };
        let fetched = fetcher.among(&mut all, &name).await;
        // Also of one that is damaged: the report names it.
        self.seen.snapshot = all.find(&name).ok().map(drilled);
        let fetched = fetched.map_err(abort)?;
        let opened = restore::open_fetched(&fetched, false).await;
        let opened = opened.map_err(|error| Abort::of(names::CONTENT, WHOLE, &error))?;
        let mut manifest = self.manifest_of(&fetched.file, opened.source());
        let path = fetched.path();
        let version = tokio::task::spawn_blocking(move || cluster_version(&path)).await;
        manifest.source.server_version = version.ok().flatten();
        let Manifest { id, revision, db_size, .. } = manifest;
        let known = drilled(&fetched.file);
        self.seen.snapshot = Some(DrilledSnapshot { id, revision, db_size, ..known });
        self.seen.warnings.extend(fetched.notices());
        self.seen.warnings.extend(repository.notices().into_iter().map(Notice::into_warning));
        self.checks.holds(names::OPENED, true, OPENS, fetched.file.describe());
        self.check_freshness(fetcher, &all, &fetched, latest).await;
        self.fetched = Some(fetched);
        Ok((manifest, opened))
    }

    /// Warns if the choice of the file is in doubt and, for `latest`, if the backups are stale.
    async fn check_freshness(
        &mut self,
        fetcher: Fetcher<'_>,
        all: &ClusterFiles,
        fetched: &FetchedFile,
        latest: bool,
    ) {
        self.steps.enter(DrillStage::Checks);
        let is_conflict = |notice: &Notice| notice.is(NoticeKind::ExternalTimeConflict);
        let mut notices: Vec<_> = fetched.notices().into_iter().filter(is_conflict).collect();

        if latest {
            let now = (self.caller.clock)();
            let max_age = target_age(self.settings);
            let mut check = FreshnessCheck::new(fetcher, all);
            check.record(fetched).await;
            let mut found = check.run(all, max_age, &ReadBudget::new(1, MAX_OPTIONAL_BYTES)).await;
            found.extend(all.age_note(max_age, now));
            self.seen.warnings.extend(found.clone());
            notices.extend(found);
            // A file that is still being written is expected; a failed or unreadable one is not.
            notices.extend(all.skipped_notices(now).into_iter().filter(Notice::is_warning));
        }

        for notice in notices {
            if notice.is_warning() {
                self.checks.warning(names::FRESH, FRESH, notice.text);
            } else {
                self.checks.unchecked(names::FRESH, FRESH, &notice.text);
            }
        }
    }

    fn name_among(&self, all: &ClusterFiles, id: Option<SnapshotId>) -> SnapshotName {
        let id = match (&self.choice, id) {
            (Choice::Named(name), None) => return name.clone(),
            (Choice::Random, None) => {
                let at = self.caller.nonce % all.complete().count().max(1) as u64;
                all.complete().nth(at.try_into().unwrap_or(0)).map(|file| file.facts.id)
            }
            (_, id) => id,
        };
        id.map_or(SnapshotName::latest(), SnapshotName::from)
    }

    /// The manifest that an import would write; its image is the file as it was unpacked.
    fn manifest_of(&self, file: &FoundFile, source: &Source) -> Manifest {
        let (file, facts) = (&file.facts, &source.facts);
        let image = Image {
            key: file.name.clone(),
            plain_size: facts.db_size,
            plain_sha256: source.sha256,
            stored_size: facts.db_size,
            stored_sha256: source.sha256,
            codec: Codec::default(),
            pieces: None,
        };
        let id = SnapshotId::new(file.id.time(), facts.revision, file.id.nonce());
        let cluster = self.request.cluster.clone();
        let manifest = import::manifest(id, cluster, file.name.clone(), facts, image);
        Manifest { taken_at: file.taken_at, ..manifest }
    }

    /// Notes what the restore has compared the bytes with.
    pub(super) fn note_digest(&mut self, form: Form) {
        const DIGEST: &str = "data that matches etcd's checksum at the end of the file";
        match form {
            Form::Snapshot => self.checks.equal(names::CONTENT, DIGEST, DIGEST),
            Form::RawDatabase => {
                let why = "the file has no checksum, so a modified value would go undetected";
                self.checks.unchecked(names::CONTENT, DIGEST, why);
            }
        }
    }

    /// The file before this one.
    pub(super) async fn file_before(
        &self,
        repository: &FileRepository,
        id: &SnapshotId,
    ) -> Result<Option<SnapshotId>, Abort> {
        let all = repository.look(&self.request.cluster, MAX_FILES).await.map_err(abort)?;
        Ok(all.before(id).map(|file| file.facts.id))
    }
}

fn abort(error: Error) -> Abort {
    match Abort::of(names::OPENED, OPENS, &error) {
        abort if abort.blame == Blame::Backup => Abort::of(names::CONTENT, WHOLE, &error),
        abort => abort,
    }
}

fn drilled(FoundFile { facts, .. }: &FoundFile) -> DrilledSnapshot {
    DrilledSnapshot {
        id: facts.id,
        moment: None,
        file: Some(facts.name.clone()),
        revision: facts.id.revision(),
        taken_at: facts.taken_at,
        cluster_id: None,
        db_size: facts.db_size.unwrap_or(facts.size),
    }
}

/// The version that the members had agreed on, such as `3.5.0`. Before they have, it is 3.0.0.
fn cluster_version(path: &Path) -> Option<String> {
    let db = Db::open(LocalFile::open(path).ok()?).ok()?;
    let bucket = db.bucket(buckets::CLUSTER).ok()??;
    let version = db.get(&bucket, buckets::cluster::VERSION).ok()??;
    String::from_utf8(version).ok().filter(|version| !version.starts_with("3.0."))
}
