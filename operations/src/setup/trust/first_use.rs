//! What a machine can still notice of a repository that it does not know: whether its newest
//! snapshot is encrypted to those whom `etcdr.json` names. An old list can be put back with its
//! good signature, and only snapshots that came after it show that.

use chrono::{DateTime, Utc};
use etcdr_repository::{Error, InfoSignature, Recent, Repository, newest};
use etcdr_schemas::manifest::Encryption;
use etcdr_schemas::{ClusterName, Message, Notice, NoticeKind, Subcommand, message};

use super::recipients::Listed;

fn none_usable() -> Message {
    message![
        "none of the latest snapshots is usable on this host, so etcdr.json may have been replaced \
         with one from another repository. Run ",
        Subcommand::SnapshotList,
        ", and check who has write access to the repository"
    ]
}

/// Why the list needs a look, as a sentence.
///
/// # Errors
/// [`Error::Store`] when the store does not answer.
pub(super) async fn distrust(
    repository: &Repository,
    cluster: &ClusterName,
    listed: &Listed,
    signature: &InfoSignature,
    now: DateTime<Utc>,
) -> Result<Option<Notice>, Error> {
    let listing = repository.list(cluster).await?;
    let mut recent = Recent::of(repository, cluster, &listing, now);
    recent.until_usable().await?;
    let all = recent.candidates();
    let newest = newest::newest(&all, |one| one.taken.time().is_some()).map(|one| one.id);
    let loaded = recent.snapshots().iter().filter_map(|one| one.loaded.as_ref());
    let Some(newest) = loaded.map(|one| &one.manifest).find(|one| Some(one.id) == newest) else {
        // Their own `etcdr.json` would make some of them usable. One that is only dated ahead is.
        let strange = all.is_empty() && !recent.snapshots().is_empty();
        return Ok(strange.then(|| NoticeKind::RepositoryNoUsableSnapshot.with(none_usable())));
    };
    if matches!(signature, InfoSignature::Good { signed_at } if *signed_at > newest.finished_at) {
        return Ok(None);
    }
    let readers = match &newest.image.codec.encryption {
        Some(Encryption::Age { recipients }) => recipients.as_slice(),
        None => &[],
    };
    let sorted = |list: &[String]| {
        let mut list = list.to_vec();
        list.sort_unstable();
        list
    };
    let named = |list: &[String]| match list {
        [] => "(none)".to_owned(),
        list => list.join(", ").chars().take(400).collect(),
    };
    Ok((sorted(readers) != sorted(&listed.recipients)).then(|| {
        NoticeKind::RepositoryRecipientsDiffer.with(format!(
            "the recipients in the repository's etcdr.json are {}, but the latest snapshot {} is \
             encrypted to {}. This host cannot tell which list is correct. If the change was not \
             intended, an attacker may be able to read new snapshots. Set repository.recipients",
            named(&listed.recipients),
            newest.id,
            named(readers)
        ))
    }))
}
