//! Leads to the backups of a repository whose `etcdr.json` is lost or damaged.
//!
//! The ID in that file shows which manifests belong to the repository, and exposes those that an
//! attacker has brought in from another one. Only the user can therefore replace it.

use etcdr_repository::{Error as RepositoryError, Location, Repository, StoreOptions};
use etcdr_schemas::{Diagnose as _, Notice, NoticeKind};

use super::Settings;
use crate::Error;
use crate::state::StateFolder;

/// Opens a repository, or only its backups if the file is unusable and the user has given its ID.
pub(super) async fn open(
    settings: &Settings,
    at: &Location,
    options: &StoreOptions,
) -> Result<Repository, RepositoryError> {
    let mut error = match Box::pin(Repository::open(at, options)).await {
        Ok(repository) => return Ok(repository),
        Err(error) => error,
    };
    let is_damaged = error.is_info_damaged();
    let detail = match &mut error {
        RepositoryError::RepositoryMissing { detail, .. } => detail,
        RepositoryError::Damaged { reason, .. } if is_damaged => reason,
        _ => return Err(error),
    };
    if let Some(id) = &settings.typed.repository_id {
        return Box::pin(Repository::open_without_info(at, options, id)).await;
    }

    let ids = Box::pin(Repository::recorded_ids(at, options)).await.unwrap_or_default();
    if !ids.is_empty() {
        let flags: Vec<_> = ids.iter().take(4).map(|id| format!("--repository-id {id}")).collect();
        let flags = flags.join(" or ");
        *detail = format!("{detail}, but there are backups; to read them without it, add {flags}");
    }
    Err(error)
}

impl Settings {
    /// Returns the ID that a new `etcdr.json` must contain for existing backups to stay usable,
    /// with a notice about it. Returns neither if there are no backups or the file exists.
    ///
    /// # Errors
    /// Fails if the repository's settings are invalid, or its storage backend is unavailable.
    pub async fn former_repository_id(&self) -> Result<(Option<String>, Option<Notice>), Error> {
        if let Some(id) = &self.typed.repository_id {
            return Ok((Some(id.clone()), None));
        }

        // Other errors are left for `init` to report. It may not be allowed to list objects.
        let (location, options) = (self.location()?, self.store_options()?);
        let opened = Repository::open(&location, &options).await;
        let ids = match opened {
            Err(RepositoryError::RepositoryMissing { .. }) => {
                // A new ID would make every backup foreign, so an outage must not look like none.
                match Repository::recorded_ids(&location, &options).await {
                    Err(error) if !error.is_permanent() => return Err(error.into()),
                    ids => ids.unwrap_or_default(),
                }
            }
            Err(error @ RepositoryError::Store { .. }) if !error.is_permanent() => {
                return Err(error.into());
            }
            _ => return Ok((None, None)),
        };

        let pinned = self.state()?.and_then(|state| state.pin().ok().flatten());
        let pinned = pinned.map(|pin| pin.repository_id).filter(|id| ids.contains(id));
        let agreed = pinned.or_else(|| ids.first().filter(|_| ids.len() == 1).cloned());
        let notice = match &agreed {
            Some(id) => Some(NoticeKind::InitIdReused.with(format!(
                "the existing backups belong to repository {id}, so etcdr.json keeps that ID"
            ))),
            None if ids.is_empty() => {
                self.state()?.filter(StateFolder::has_seen_backups).map(|_| {
                    NoticeKind::InitReplaced.with(
                    "this host has used another repository at this location. If its disk is only \
                     unmounted, delete the new repository before you mount it",
                )
                })
            }
            None => Some(NoticeKind::InitIdsDiffer.with(format!(
                "the existing backups belong to different repositories ({}), so the new one \
                 rejects them. To keep one of them, delete etcdr.json and repeat this command with \
                 --repository-id ID",
                ids.iter().take(4).cloned().collect::<Vec<_>>().join(", ")
            ))),
        };
        Ok((agreed, notice))
    }
}
