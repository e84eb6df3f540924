//! Checks the recipients of a repository that this host has no record of.
//!
//! The check compares the recipients in `etcdr.json` with those of the latest snapshot. An attacker
//! can restore an old list together with its valid signature, and only newer snapshots reveal that.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error, InfoSignature, RecentSnapshots, Repository, newest};
use etcdr_schemas::manifest::{Encryption, Manifest};
use etcdr_schemas::{ClusterName, Message, Notice, NoticeKind, Subcommand, message};

use super::recipients::ListedRecipients;

fn no_usable_snapshot_message() -> Message {
    message![
        "none of the latest snapshots is usable on this host, so etcdr.json may have been replaced \
         with one from another repository. Run ",
        Subcommand::SnapshotList,
        ", and check who has write access to the repository"
    ]
}

/// The snapshot with the latest date.
pub(super) enum LastSnapshot {
    Found(Box<Manifest>),
    /// No snapshot has a date that lies in the past.
    None,
    AllUnusable,
}

pub(super) async fn read_last_snapshot(
    repository: &Repository,
    cluster: &ClusterName,
    now: DateTime<Utc>,
) -> Result<LastSnapshot, Error> {
    let listing = repository.list(cluster).await?;
    let mut recent = RecentSnapshots::new(repository, cluster, &listing, now);
    recent.load_until_usable().await?;

    let candidates = recent.candidates();
    if candidates.is_empty() && !recent.snapshots().is_empty() {
        return Ok(LastSnapshot::AllUnusable);
    }
    let last = newest::last_dated(&candidates, |candidate| candidate.taken.time().is_some());
    for loaded in recent.snapshots().iter().filter_map(|snapshot| snapshot.loaded.as_ref()) {
        if last.is_some_and(|last| last.id == loaded.manifest.id) {
            return Ok(LastSnapshot::Found(Box::new(loaded.manifest.clone())));
        }
    }
    Ok(LastSnapshot::None)
}

/// Returns a warning if the recipients in `etcdr.json` are inconsistent with the latest snapshot,
/// or if no recent snapshot is usable.
///
/// # Errors
/// Returns [`Error::Store`] if the storage backend is unreachable.
pub(super) async fn check_recipients(
    repository: &Repository,
    cluster: &ClusterName,
    listed: &ListedRecipients,
    signature: &InfoSignature,
    now: DateTime<Utc>,
) -> Result<Option<Notice>, Error> {
    let newest = match read_last_snapshot(repository, cluster, now).await? {
        LastSnapshot::Found(manifest) => manifest,
        LastSnapshot::None => return Ok(None),
        // With the repository's original `etcdr.json`, some snapshots would be usable.
        LastSnapshot::AllUnusable => {
            let warning = NoticeKind::RepositoryNoUsableSnapshot.with(no_usable_snapshot_message());
            return Ok(Some(warning));
        }
    };

    // A list that was signed after the latest snapshot may legitimately differ from it.
    if matches!(signature, InfoSignature::Good { signed_at } if *signed_at > newest.finished_at) {
        return Ok(None);
    }

    let snapshot_recipients = match &newest.image.codec.encryption {
        Some(Encryption::Age { recipients }) => recipients.as_slice(),
        None => &[],
    };
    let sorted = |list: &[String]| {
        let mut list = list.to_vec();
        list.sort_unstable();
        list
    };
    let format_list = |list: &[String]| match list {
        [] => "(none)".to_owned(),
        list => list.join(", ").chars().take(400).collect(),
    };

    Ok((sorted(snapshot_recipients) != sorted(&listed.recipients)).then(|| {
        NoticeKind::RepositoryRecipientsDiffer.with(format!(
            "the recipients in the repository's etcdr.json are {}, but the latest snapshot {} is \
             encrypted to {}. This host cannot tell which list is correct. If the change was not \
             intended, an attacker may be able to read new snapshots. Set repository.recipients",
            format_list(&listed.recipients),
            newest.id,
            format_list(snapshot_recipients)
        ))
    }))
}
