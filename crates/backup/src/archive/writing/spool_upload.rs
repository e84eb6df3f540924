//! Makes the changes in this host's spool restorable while neither etcd nor the agent runs.

use std::path::Path;

use chrono::{DateTime, Utc};
use etcdr_repository::Repository;
use etcdr_schemas::plural::counted;
use etcdr_schemas::{Notice, NoticeKind};
use etcdr_setup::Error as SetupError;
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::Memory;

use super::spool::{SegmentSpool, foreign_repository_id};
use crate::Error;
use crate::archive::reading::spool::{list_spool, read_spooled};

/// Stores the intact segments of this host's spool as the agent would, but deletes no file. Appends
/// a note about what was stored to `notices`, and a warning about each part that was not.
///
/// # Errors
/// Fails if the spool cannot be listed, or if the repository does not accept a segment.
pub async fn upload_spool(
    settings: &Settings,
    now: DateTime<Utc>,
    notices: &mut Vec<Notice>,
) -> Result<(), Error> {
    let repository = settings.open().await?.with_signer(settings.signing_key()?);
    let mut is_empty = true;
    for dir in Memory::from_settings(settings).spool_dirs(&settings.config.cluster) {
        let listing = list_spool(&dir).map_err(|source| {
            Error::Setup(SetupError::Local {
                what: format!("cannot list the spool {}", dir.display()),
                source,
            })
        })?;
        notices.extend(listing.set_aside);
        for (timeline, mut files) in listing.timelines {
            is_empty = false;
            notices.extend(drop_unusable_files(&repository, &dir, &mut files));

            let mut spool = SegmentSpool::read_only(&dir, files);
            spool.upload_all(&repository, now).await?;
            notices.extend(spool.last_stored.map(|(_, last)| {
                NoticeKind::SpoolUploaded.with(format!(
                    "the repository has the spooled changes of timeline {timeline} up to revision \
                     {last}"
                ))
            }));
            notices.extend(spool.last_conflict.map(|(_, first)| {
                NoticeKind::SpoolIncomplete.with(format!(
                    "the spooled changes from revision {first} differ from timeline {timeline}, \
                     and were stored as a fork. `etcdr recover` prints its name"
                ))
            }));
        }
    }

    notices.extend(is_empty.then(|| {
        NoticeKind::SpoolUploaded.with("this host has no spooled changes for this repository")
    }));
    Ok(())
}

/// Removes the first unusable file from `files`, with those after it, and returns a warning. They
/// would follow a gap, which makes `now` fail.
fn drop_unusable_files(
    repository: &Repository,
    dir: &Path,
    files: &mut Vec<String>,
) -> Option<Notice> {
    let find_fault = |name| match read_spooled(dir, name) {
        Ok(segment) => foreign_repository_id(repository, segment.header())
            .map(|id| format!("it belongs to the repository with ID {id}")),
        Err(error) => Some(error.to_string()),
    };
    let (index, path, fault) = files
        .iter()
        .enumerate()
        .find_map(|(index, name)| Some((index, dir.join(name), find_fault(name)?)))?;

    let rest = counted(files.split_off(index).len(), "file");
    let text = format!("skipped {rest}, starting with {}: {fault}", path.display());
    Some(NoticeKind::SpoolIncomplete.with(text))
}
