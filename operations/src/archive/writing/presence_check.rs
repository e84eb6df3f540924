//! Checks that the archive still exists while changes are added to it.
//!
//! Object stores accept writes under a prefix that was emptied, so a successful write does not
//! show that the changes can be restored.

use std::time::Duration;

use etcdr_repository::{Error as RepositoryError, Repository};
use etcdr_schemas::stream::HistoryId;
use etcdr_schemas::{ClusterName, Revision, SnapshotId};
use tokio::time::{Instant, timeout};

use super::archiver::Archiver;
use crate::Error;

/// A slower store is treated as unavailable, which says nothing about its content.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Opening the repository takes several requests.
const OPEN_TIMEOUT: Duration = Duration::from_secs(8);
/// The interval for checking the repository, the history record and the base snapshot.
const ROOTS_INTERVAL: Duration = Duration::from_secs(60);
/// The interval for checking every segment since the base snapshot.
const VERIFY_INTERVAL: Duration = Duration::from_secs(15 * 60);

/// The objects that a writer's next segment depends on.
#[derive(Debug)]
pub(super) struct Presence {
    cluster: ClusterName,
    history: HistoryId,
    base: SnapshotId,
    /// The first revision of the newest stored live segment, and whether it is encrypted.
    newest_segment: Option<(Revision, bool)>,
    roots_checked: Instant,
    verified: Instant,
    state: State,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Present,
    /// Objects are missing and the repository cannot be opened, as on an unmounted disk.
    Unavailable,
    /// A remote repository is missing.
    RepositoryDeleted,
    /// The repository exists, but the newest changes cannot be restored.
    ChangesLost,
}

impl Presence {
    pub(super) fn new(cluster: ClusterName, history: HistoryId, base: SnapshotId) -> Self {
        let now = Instant::now();
        Self {
            cluster,
            history,
            base,
            newest_segment: None,
            roots_checked: now,
            verified: now,
            state: State::Present,
        }
    }

    /// Returns whether segments may be written to the store.
    pub(super) const fn has_repository(&self) -> bool {
        matches!(self.state, State::Present | State::ChangesLost)
    }

    /// Returns whether stored changes must no longer be reported as archived.
    pub(super) const fn is_lost(&self) -> bool {
        matches!(self.state, State::RepositoryDeleted | State::ChangesLost)
    }

    /// Records the newest live segment in the store.
    pub(super) const fn record_segment(&mut self, first: Revision, is_encrypted: bool) {
        self.newest_segment = Some((first, is_encrypted));
    }

    /// Records that the repository can be opened.
    pub(super) const fn record_repository(&mut self) {
        match self.state {
            State::Unavailable => self.state = State::Present,
            State::RepositoryDeleted => self.state = State::ChangesLost,
            State::Present | State::ChangesLost => {}
        }
    }

    /// Checks the archive, usually with one request. `durable` is the last stored revision.
    ///
    /// # Errors
    /// [`Error::NoBase`] if stored changes are lost. A missing repository is not an error: changes
    /// wait for it as they do in an outage.
    pub(super) async fn check(
        &mut self,
        with: &Archiver<'_>,
        repository: &Repository,
        durable: Revision,
    ) -> Result<(), Error> {
        let checks_roots = !self.has_repository() || self.roots_checked.elapsed() >= ROOTS_INTERVAL;
        let Ok(found) = timeout(PROBE_TIMEOUT, self.probe(repository, checks_roots)).await else {
            return Ok(());
        };
        if matches!(found, Ok(true)) && !checks_roots {
            return Ok(());
        }

        let is_open = self.check_repository(with, repository).await?;
        if !is_open && matches!(found, Ok(false)) && self.state == State::Present {
            self.state = State::Unavailable;
        }
        let (Ok(found), true) = (found, is_open) else { return Ok(()) };
        self.roots_checked = Instant::now();
        if found && self.verified.elapsed() < VERIFY_INTERVAL {
            return Ok(());
        }

        // Packing and pruning also delete objects, so only a full check shows a loss.
        match with.is_whole(repository, self.history).await {
            Ok(newest) if found || newest.revision >= durable => {
                self.base = newest.base;
                self.newest_segment = self.newest_segment.filter(|_| found);
                self.verified = Instant::now();
                Ok(())
            }
            Ok(_) => Err(self.lose(with, "archived changes were deleted".to_owned())),
            Err(Error::NoBase { why }) => Err(self.lose(with, why)),
            Err(error) => Err(error),
        }
    }

    /// A single request, for a writer that is about to end.
    pub(super) async fn check_newest(&mut self, repository: &Repository) {
        let found = timeout(PROBE_TIMEOUT, self.probe(repository, false)).await;
        if self.state == State::Present && matches!(found, Ok(Ok(false))) {
            self.state = State::ChangesLost;
        }
    }

    async fn probe(
        &self,
        repository: &Repository,
        checks_roots: bool,
    ) -> Result<bool, RepositoryError> {
        let Self { cluster, history, base, newest_segment, .. } = self;
        let has_segment = async {
            let Some((first, is_encrypted)) = *newest_segment else { return Ok(true) };
            Ok(repository.live_segment(cluster, *history, first, is_encrypted).await?.is_some())
        };
        let has_record = async {
            let is_checked = checks_roots || newest_segment.is_none();
            if is_checked { repository.has_history(cluster, *history).await } else { Ok(true) }
        };
        let has_base = async {
            if checks_roots { repository.has_manifest(cluster, base).await } else { Ok(true) }
        };
        Ok(tokio::try_join!(has_segment, has_record, has_base)? == (true, true, true))
    }

    /// Returns whether the repository can be opened.
    async fn check_repository(
        &mut self,
        with: &Archiver<'_>,
        repository: &Repository,
    ) -> Result<bool, Error> {
        match timeout(OPEN_TIMEOUT, with.settings.open()).await {
            Ok(Ok(opened)) if is_same_repository(&opened, repository) => {
                self.state = State::Present;
                return Ok(true);
            }
            Ok(Ok(_)) => {
                let error = self.lose(with, "the repository was reinitialized".to_owned());
                self.state = State::RepositoryDeleted;
                return Err(error);
            }
            Ok(Err(error)) if error.is_missing() => {
                if repository.location().is_local() {
                    self.state = State::Unavailable;
                } else if self.state != State::RepositoryDeleted {
                    self.state = State::RepositoryDeleted;
                    (with.report_lost)(&error);
                }
            }
            Ok(Err(_)) | Err(_) => {}
        }
        Ok(false)
    }

    fn lose(&mut self, with: &Archiver<'_>, why: String) -> Error {
        let error = Error::NoBase { why };
        self.state = State::ChangesLost;
        (with.report_lost)(&error);
        error
    }
}

/// Compares the stored IDs, because [`Repository::id`] may be pinned by the local state.
pub(super) fn is_same_repository(one: &Repository, other: &Repository) -> bool {
    one.info().repository_id == other.info().repository_id
}
