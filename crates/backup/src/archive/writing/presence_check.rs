//! Checks that the archive still exists while changes are added to it.
//!
//! Object stores accept writes under a prefix that was emptied, so a successful write does not
//! show that the changes can be restored.

use std::time::Duration;

use etcdr_node::response_timeout;
use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::stream::TimelineId;
use etcdr_schemas::{ClusterName, Revision, SnapshotId};
use etcdr_setup::OperationError as _;
use tokio::time::Instant;

use super::archiver::Archiver;
use crate::Error;

/// The timeout for checking that objects exist. A slower storage backend is treated as unavailable,
/// and its objects are not considered missing.
const OBJECT_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for opening the repository, which takes several requests.
const REPOSITORY_OPEN_TIMEOUT: Duration = Duration::from_secs(8);
/// The interval for checking the repository, the timeline record and the base snapshot.
const BASE_SNAPSHOT_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// The interval for checking every segment since the base snapshot.
const ALL_SEGMENTS_CHECK_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// Checks that the objects on which a writer's next segment depends still exist.
#[derive(Debug)]
pub(super) struct ArchivePresenceCheck {
    cluster: ClusterName,
    timeline: TimelineId,
    base_snapshot: SnapshotId,
    /// The first revision of the newest stored live segment, and whether it is encrypted.
    newest_segment: Option<(Revision, bool)>,
    /// The time at which the repository, the timeline record and the base snapshot were last
    /// checked.
    base_checked_at: Instant,
    /// The time at which every segment since the base snapshot was last checked.
    all_segments_checked_at: Instant,
    state: ArchiveState,
}

/// The condition of the change archive at the last check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ArchiveState {
    Present,
    /// Objects are missing and the repository cannot be opened, as on an unmounted disk.
    Unavailable,
    /// A remote repository is missing.
    RepositoryDeleted,
    /// The repository exists, but the newest changes cannot be restored.
    ChangesLost,
}

impl ArchivePresenceCheck {
    pub(super) fn new(cluster: ClusterName, timeline: TimelineId, base: SnapshotId) -> Self {
        let now = Instant::now();
        Self {
            cluster,
            timeline,
            base_snapshot: base,
            newest_segment: None,
            base_checked_at: now,
            all_segments_checked_at: now,
            state: ArchiveState::Present,
        }
    }

    /// Returns `true` if segments may be written to the storage backend.
    pub(super) const fn has_repository(&self) -> bool {
        matches!(self.state, ArchiveState::Present | ArchiveState::ChangesLost)
    }

    /// Returns `true` if stored changes must no longer be reported as archived.
    pub(super) const fn has_lost_changes(&self) -> bool {
        matches!(self.state, ArchiveState::RepositoryDeleted | ArchiveState::ChangesLost)
    }

    /// Records the newest live segment in the repository.
    pub(super) const fn record_newest_segment(&mut self, first: Revision, is_encrypted: bool) {
        self.newest_segment = Some((first, is_encrypted));
    }

    /// Records that the repository can be opened.
    pub(super) const fn mark_repository_available(&mut self) {
        match self.state {
            ArchiveState::Unavailable => self.state = ArchiveState::Present,
            ArchiveState::RepositoryDeleted => self.state = ArchiveState::ChangesLost,
            ArchiveState::Present | ArchiveState::ChangesLost => {}
        }
    }

    /// Returns `true` if the repository, the timeline record and the base snapshot must be checked.
    pub(super) fn is_base_due(&self) -> bool {
        !self.has_repository() || self.base_checked_at.elapsed() >= BASE_SNAPSHOT_CHECK_INTERVAL
    }

    /// Checks the archive, usually with one request. `durable` is the last stored revision. Only
    /// the writing agent checks every segment periodically.
    ///
    /// # Errors
    /// Returns [`Error::NoBase`] if stored changes are lost. A missing repository is not an error:
    /// changes are buffered until it returns, as they are during an outage.
    pub(super) async fn check(
        &mut self,
        archiver: &Archiver<'_>,
        repository: &Repository,
        durable: Revision,
        is_writer: bool,
    ) -> Result<(), Error> {
        let checks_base = self.is_base_due();
        let Ok(probe_result) = response_timeout(
            OBJECT_LOOKUP_TIMEOUT,
            self.required_objects_exist(repository, checks_base),
        )
        .await
        else {
            return Ok(());
        };
        if matches!(probe_result, Ok(true)) && !checks_base {
            return Ok(());
        }

        let is_open = self.check_repository(archiver, repository).await?;
        if !is_open && matches!(probe_result, Ok(false)) && self.state == ArchiveState::Present {
            self.state = ArchiveState::Unavailable;
        }
        let (Ok(is_present), true) = (probe_result, is_open) else { return Ok(()) };
        self.base_checked_at = Instant::now();
        let is_due = self.all_segments_checked_at.elapsed() >= ALL_SEGMENTS_CHECK_INTERVAL;
        if is_present && !(is_writer && is_due) {
            return Ok(());
        }

        // Merging and pruning also delete objects, so only a full check confirms a loss.
        match archiver.find_restorable_end(&mut archiver.loader(repository), self.timeline).await {
            Ok(newest) if is_present || newest.revision >= durable => {
                self.base_snapshot = newest.base;
                self.newest_segment = self.newest_segment.filter(|_| is_present);
                self.all_segments_checked_at = Instant::now();
                Ok(())
            }
            Ok(_) => Err(self.report_loss(archiver, "archived changes were deleted".to_owned())),
            Err(Error::NoBase { why }) => Err(self.report_loss(archiver, why)),
            Err(error) => Err(error),
        }
    }

    /// Checks the newest stored object with a single request, for a writer that is about to stop.
    pub(super) async fn check_newest_object(&mut self, repository: &Repository) {
        let probe_result =
            response_timeout(OBJECT_LOOKUP_TIMEOUT, self.required_objects_exist(repository, false))
                .await;
        if self.state == ArchiveState::Present && matches!(probe_result, Ok(Ok(false))) {
            self.state = ArchiveState::ChangesLost;
        }
    }

    /// Returns `true` if the newest segment exists and, with `checks_base`, also the timeline
    /// record and the base snapshot. Without a segment, the timeline record is always checked.
    async fn required_objects_exist(
        &self,
        repository: &Repository,
        checks_base: bool,
    ) -> Result<bool, RepositoryError> {
        let Self { cluster, timeline, base_snapshot: base, newest_segment, .. } = self;
        let has_segment = async {
            let Some((first, is_encrypted)) = *newest_segment else { return Ok(true) };
            Ok(repository.live_segment(cluster, *timeline, first, is_encrypted).await?.is_some())
        };
        let has_record = async {
            let is_checked = checks_base || newest_segment.is_none();
            if is_checked { repository.has_history(cluster, *timeline).await } else { Ok(true) }
        };
        let has_base = async {
            if checks_base { repository.has_manifest(cluster, base).await } else { Ok(true) }
        };
        Ok(tokio::try_join!(has_segment, has_record, has_base)? == (true, true, true))
    }

    /// Reopens the repository and updates the state. Returns `true` if the repository can be
    /// opened.
    async fn check_repository(
        &mut self,
        archiver: &Archiver<'_>,
        repository: &Repository,
    ) -> Result<bool, Error> {
        match response_timeout(REPOSITORY_OPEN_TIMEOUT, archiver.settings.open()).await {
            Ok(Ok(opened)) if is_same_repository(&opened, repository) => {
                self.state = ArchiveState::Present;
                return Ok(true);
            }
            Ok(Ok(_)) => {
                let error =
                    self.report_loss(archiver, "the repository was reinitialized".to_owned());
                self.state = ArchiveState::RepositoryDeleted;
                return Err(error);
            }
            Ok(Err(error)) if error.is_missing() => {
                if repository.location().is_local() {
                    self.state = ArchiveState::Unavailable;
                } else if self.state != ArchiveState::RepositoryDeleted {
                    self.state = ArchiveState::RepositoryDeleted;
                    (archiver.report_lost)(&error.into());
                }
            }
            Ok(Err(_)) | Err(_) => {}
        }
        Ok(false)
    }

    /// Marks the archived changes as lost, reports the loss and returns it as an error.
    fn report_loss(&mut self, archiver: &Archiver<'_>, message: String) -> Error {
        let error = Error::NoBase { why: message };
        self.state = ArchiveState::ChangesLost;
        (archiver.report_lost)(&error);
        error
    }
}

/// Returns `true` if both handles refer to the same repository. Compares the stored IDs, because
/// [`Repository::id`] may be pinned by the local state.
pub(super) fn is_same_repository(left: &Repository, right: &Repository) -> bool {
    left.info().repository_id == right.info().repository_id
}
