//! Leaves out the databases without keys that some tools store beside their snapshots.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use etcdr_repository::StoreFault;
use etcdr_repository::unpack::{Folder, ListedFile, data_directory_of};
use futures_util::future::try_join_all;

use super::{MAX_RECENT_FILES, names};
use crate::Error;

/// Returns `files` without the keyless databases that have a snapshot beside them. Without one,
/// such a database is what remains of a failed backup.
///
/// Databases of one size whose paths differ only in their numbers are from one job. If the newest
/// ones are all keyless, the others are not read, so that an old repository costs no more.
pub(super) async fn without_keyless_databases(
    folder: &Folder,
    mut files: Vec<ListedFile>,
) -> Result<Vec<ListedFile>, Error> {
    let mut keyless = BTreeSet::new();
    for series in databases_beside_snapshots(&files) {
        let mut is_uniform = false;
        for (index, batch) in series.chunks(MAX_RECENT_FILES).enumerate() {
            if is_uniform {
                keyless.extend(batch.iter().map(|file| file.name.clone()));
                continue;
            }
            let verdicts = try_join_all(batch.iter().map(|file| is_keyless(folder, file))).await?;
            is_uniform = index == 0 && !verdicts.contains(&false);
            let found = batch.iter().zip(verdicts).filter(|(_, is_keyless)| *is_keyless);
            keyless.extend(found.map(|(file, _)| file.name.clone()));
        }
    }
    files.retain(|file| !keyless.contains(&file.name));
    Ok(files)
}

/// Returns the databases of the data directories that also have a snapshot, by job, newest first.
fn databases_beside_snapshots(files: &[ListedFile]) -> Vec<Vec<&ListedFile>> {
    let snapshots = files.iter().filter(|file| names::is_snapshot_name(&file.name));
    let directories: BTreeSet<_> =
        snapshots.map(|file| file.name.trim_end_matches(|it| it != '/')).collect();

    let mut series = BTreeMap::<_, Vec<_>>::new();
    for file in files {
        if data_directory_of(&file.name).is_some_and(|it| directories.contains(it)) {
            series.entry((names::mask_digits(&file.name), file.size)).or_default().push(file);
        }
    }
    for files in series.values_mut() {
        files.sort_by_key(|file| Reverse(file.modified));
    }
    series.into_values().collect()
}

/// A file that stays unreadable is kept, and reported when it is examined.
async fn is_keyless(folder: &Folder, file: &ListedFile) -> Result<bool, Error> {
    match folder.is_keyless_database(file).await {
        Err(error) if error.store_fault().is_some_and(StoreFault::is_transient) => {
            Err(error.into())
        }
        verdict => Ok(verdict.unwrap_or(false)),
    }
}
