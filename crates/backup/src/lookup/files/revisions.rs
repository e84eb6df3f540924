//! Orders external files by their data where their dates and revisions disagree.
//!
//! A copy resets modification times, a faulty job uploads an old file again, and a cluster that has
//! restarted without data is backed up like any other. Only the data shows that.

use std::path::PathBuf;

use etcdr_repository::newest::SKEW;
use etcdr_repository::{Candidate, LineagePlace, SnapshotName, SnapshotTime, VerificationStatus};
use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::{Error as EngineError, facts, lineage};
use etcdr_schemas::lineage::{LineageId, Relation, relate};
use etcdr_schemas::report::{FileState, TimeSource};
use etcdr_schemas::{Diagnose as _, ExitCode, Notice, NoticeKind, Revision, SnapshotId};
use etcdr_setup::support::alternative::{Alternative, AlternativeKind, PinnedPoint};
use etcdr_setup::support::skipped::SkippedData;
use tokio::task::spawn_blocking;

use super::dating::FileNameTime;
use super::revision_cache::{FileFetchBudget, MAX_COMPARISON_TOTAL_BYTES, RevisionCache};
use super::{ClusterFiles, Error, FetchedFile, Fetcher, FoundFile, MAX_RECENT_FILES};

/// The maximum number of files that a name downloads or unpacks only to read their revisions.
pub(super) const MAX_FETCHED_FILES: u64 = 32;

/// The size that a new cluster's database stays below, with what an API server writes at its start.
const MAX_EMPTY_CLUSTER_BYTES: u64 = 4 << 20;

/// Orders the files of one cluster by their data, and collects what remains in doubt.
pub struct DataOrder<'a> {
    cache: RevisionCache<'a>,
    budget: &'a FileFetchBudget,
    /// The file for the last ordered place, if it had to be fetched.
    pub(super) fetched: Option<FetchedFile>,
    /// The files that may be newer, but were not compared.
    pub(super) skipped: Vec<SkippedData>,
    /// The notice about the last ordered place, if dates and revisions disagree there.
    pub(super) notice: Option<Notice>,
    /// The file in that place and one with a higher revision, if their order is unknown.
    pub(super) dispute: Option<(PinnedPoint, Alternative)>,
}

impl Fetcher<'_> {
    /// Orders `files` by their data as far as `name` depends on that, and returns a notice if dates
    /// and revisions disagree about the file that it names. Fetches only small files.
    pub async fn order_for_name(
        &self,
        files: &mut ClusterFiles,
        name: &SnapshotName,
    ) -> Option<Notice> {
        let budget = FileFetchBudget::new(0, MAX_COMPARISON_TOTAL_BYTES);
        DataOrder::apply(*self, files, places_to_order(name), &budget).await.notice
    }
}

/// Returns the number of places that data decides for `name`. A time or a file name needs none.
pub(super) fn places_to_order(name: &SnapshotName) -> usize {
    if name.part().is_some() || name.time().is_some() {
        return 0;
    }
    name.before_latest().saturating_add(1)
}

impl<'a> DataOrder<'a> {
    /// Gives each of the first `places` to the file that its date puts there, or to one that is
    /// proved to have more of the same history.
    pub async fn apply(
        fetcher: Fetcher<'a>,
        files: &mut ClusterFiles,
        places: usize,
        budget: &'a FileFetchBudget,
    ) -> Self {
        let cache = RevisionCache::load(fetcher, files);
        let mut order =
            Self { cache, budget, fetched: None, skipped: Vec::new(), notice: None, dispute: None };
        for place in 0..places {
            let Some(last_dated) = files.complete().nth(place).cloned() else { break };
            (order.notice, order.dispute) = (None, None);
            let newer = Box::pin(order.find_proved_newer(files, &last_dated)).await;
            if let Some(newer) = newer {
                files.move_before(&newer, &last_dated);
            }
        }
        order
    }

    async fn find_proved_newer(
        &mut self,
        files: &ClusterFiles,
        last_dated: &FoundFile,
    ) -> Option<FoundFile> {
        let others = files.to_compare_with(last_dated);
        if others.is_empty() {
            return None;
        }
        // The code that reads a corrupt file reports it.
        let (own_revision, fetched) = self.load_revision(last_dated).await.ok()??;
        self.fetched = fetched;
        let (higher, revision) = self.find_highest(&others, own_revision).await?;

        let is_continued = self.is_continued(last_dated, higher).await.unwrap_or(false);
        let lineage = LineagePlace { id: LineageId::starting_at(higher.facts.id), number: 0 };
        let lineage = is_continued.then_some(lineage);
        let own = to_candidate(last_dated, own_revision, lineage);
        let other = to_candidate(higher, revision, lineage);

        let own_name = &last_dated.facts.name;
        let other_name = &higher.facts.name;
        let comparison = format!(
            "{own_name} has a later date and revision {own_revision}, but {other_name} has \
             revision {revision}"
        );
        if other.is_proved_newer_than(&own) {
            let text = format!("{comparison}, and continues it");
            self.notice = Some(NoticeKind::ExternalResolved.with(text));
            return Some(higher.clone());
        }

        let point = PinnedPoint::new(other_name, revision);
        let rival = Alternative { point, kind: AlternativeKind::Disputed };
        self.dispute = Some((PinnedPoint::new(own_name, own_revision), rival));
        self.notice = Some(NoticeKind::SnapshotOrderUnknown.with(format!(
            "{comparison}. Either the dates are wrong, or the cluster was restored or lost data"
        )));
        None
    }

    /// Returns the one of `files` with the highest revision, if that exceeds `revision`.
    async fn find_highest<'f>(
        &mut self,
        files: &[&'f FoundFile],
        mut revision: Revision,
    ) -> Option<(&'f FoundFile, Revision)> {
        let mut highest = None;
        for file in files {
            match self.load_revision(file).await {
                Ok(Some((found, _))) if found > revision => {
                    (highest, revision) = (Some(*file), found);
                }
                Ok(None) => {
                    let error = "too many files have no date to compare all of their revisions";
                    let fix = "Pass the name of a file, or copy the files with their times.";
                    self.skipped.push(SkippedData::unreadable(&file.facts.name, error, fix));
                    break;
                }
                // A file with a reliable, earlier date is no newer for being unreadable.
                Err(error) if file.has_only_modification_time() && !is_damage(&error) => {
                    self.skipped.push(SkippedData::from_error(&file.facts.name, &error));
                }
                _ => {}
            }
        }
        Some((highest?, revision))
    }

    /// Returns the revision of `file`, with its data if that had to be fetched, or `None` if the
    /// budget does not allow that.
    async fn load_revision(
        &mut self,
        file: &FoundFile,
    ) -> Result<Option<(Revision, Option<FetchedFile>)>, Error> {
        if let Some(cached) = self.cache.get(file) {
            return Ok(Some((cached.revision, None)));
        }
        let Some(fetched) = self.fetch(file).await? else { return Ok(None) };
        let revision = read_revision(fetched.path()).await?;
        if !file.is_readable_in_place() {
            self.cache.insert(&fetched).await;
        }
        Ok(Some((revision, Some(fetched))))
    }

    /// Returns `true` if `later` is proved to have all records of `earlier`.
    async fn is_continued(
        &mut self,
        earlier: &FoundFile,
        later: &FoundFile,
    ) -> Result<bool, Error> {
        if self.fetched.is_none() {
            self.fetched = self.fetch(earlier).await?;
        }
        let Some(earlier) = &self.fetched else { return Ok(false) };
        let Some(later) = self.fetch(later).await? else { return Ok(false) };

        let is_continued = continues(later.path(), earlier.path()).await?;
        if is_continued {
            self.fetched = Some(later);
        }
        Ok(is_continued)
    }

    async fn fetch(&self, file: &FoundFile) -> Result<Option<FetchedFile>, Error> {
        if !file.is_readable_in_place() && !self.budget.try_reserve(file) {
            return Ok(None);
        }
        Ok(Some(self.cache.fetcher.fetch(file).await?))
    }
}

impl ClusterFiles {
    fn move_before(&mut self, moved: &FoundFile, other: &FoundFile) {
        self.files.retain(|file| file.facts.id != moved.facts.id);
        let place = self.files.iter().position(|file| file.facts.id == other.facts.id);
        self.files.insert(place.unwrap_or(0), moved.clone());
    }

    /// Returns the earlier files that may have a higher revision than `last_dated`.
    fn to_compare_with(&self, last_dated: &FoundFile) -> Vec<&FoundFile> {
        let mut earlier = self.complete().skip_while(|file| file.facts.id != last_dated.facts.id);
        earlier.next();
        let earlier = earlier.filter(|file| file.facts.state == FileState::Listed);

        if !last_dated.has_only_modification_time() {
            let series = &last_dated.dated_file.series_key;
            let earlier = earlier.filter(|file| file.dated_file.series_key == *series);
            return files_that_may_precede_a_loss(last_dated, earlier);
        }

        // Files that were copied together follow each other closely, in any order.
        let mut compared = Vec::new();
        let mut copied_since = last_dated.modified();
        for file in earlier {
            let is_same_copy = copied_since - file.modified() <= SKEW;
            if is_same_copy {
                copied_since = copied_since.min(file.modified());
            }
            if is_same_copy || compared.is_empty() || file.is_readable_in_place() {
                compared.push(file);
            }
        }
        compared
    }
}

/// Returns those of the `earlier` files of a series, newest first, that are worth comparing with
/// `last`. A job keeps saving a cluster that has lost its data, so the loss can be far back.
fn files_that_may_precede_a_loss<'f>(
    last: &FoundFile,
    earlier: impl Iterator<Item = &'f FoundFile>,
) -> Vec<&'f FoundFile> {
    let mut compared = Vec::new();
    for (position, file) in earlier.enumerate() {
        // A second download is worth its time only if the database has shrunk.
        if file.data_size() / 2 > last.data_size() {
            if position < MAX_RECENT_FILES || last.may_be_empty() {
                compared.push(file);
            }
            break;
        }
        let is_cheap = file.is_readable_in_place() || last.may_be_empty();
        if is_cheap && position < MAX_RECENT_FILES {
            compared.push(file);
        }
    }
    compared
}

impl FoundFile {
    /// Returns `true` if the file is as small as that of a cluster that has just started.
    pub(super) fn may_be_empty(&self) -> bool {
        self.data_size() <= MAX_EMPTY_CLUSTER_BYTES
    }

    /// Returns `true` if neither the name nor an archive header confirms the file's date.
    pub(super) fn has_only_modification_time(&self) -> bool {
        self.dated_file.time_from_name == FileNameTime::Unusable
            && self.facts.time_from != Some(TimeSource::Metadata)
    }

    fn is_readable_in_place(&self) -> bool {
        self.dated_file.listed_file.path.is_some() && self.facts.form == "db"
    }

    fn data_size(&self) -> u64 {
        self.facts.db_size.unwrap_or(self.facts.size)
    }
}

fn to_candidate(file: &FoundFile, revision: Revision, lineage: Option<LineagePlace>) -> Candidate {
    let id = SnapshotId::new(file.facts.id.time(), revision, file.facts.id.nonce());
    Candidate {
        id,
        taken: SnapshotTime::At(id.time()),
        cluster_id: None,
        imported: true,
        stored_size: file.facts.size,
        proof: VerificationStatus::ReadBack,
        lineage,
    }
}

fn is_damage(error: &Error) -> bool {
    error.exit_code() == ExitCode::Damaged
}

async fn read_revision(path: PathBuf) -> Result<Revision, Error> {
    let read = move || facts::facts(&Db::open(LocalFile::open(&path)?)?);
    Ok(spawn_blocking(read).await??.revision)
}

/// Returns `true` if the database `later` has all records of `earlier`.
async fn continues(later: PathBuf, earlier: PathBuf) -> Result<bool, Error> {
    let compare = move || -> Result<bool, EngineError> {
        let earlier = lineage::measure(&Db::open(LocalFile::open(&earlier)?)?, &[])?.state;
        let later = Db::open(LocalFile::open(&later)?)?;
        let later = lineage::measure(&later, &earlier.fingerprint.ranges)?.comparable();
        // Every database continues an empty one, which may as well come from a reset.
        let has_writes = earlier.revision > Revision::FIRST;
        Ok(has_writes && relate(&earlier, &later).relation == Relation::Continues)
    };
    Ok(spawn_blocking(compare).await??)
}
