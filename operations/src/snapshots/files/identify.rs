//! Decides from a listing and the first bytes of a file what it is. Pure.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::unpack::{Content, Head, ListedFile};
use etcdr_restore_engine::bolt::Meta;
use etcdr_schemas::report::{FileState, SnapshotFile};
use etcdr_schemas::{Revision, SnapshotId};

use super::dating::DatedFile;
use super::names;

/// For so long after its last byte, a file that ends early counts as still being written.
const WRITING: TimeDelta = TimeDelta::minutes(10);

/// Whether a file is a snapshot, or is named or packed like one.
pub(super) fn is_snapshot(file: &ListedFile, head: &Head) -> bool {
    database_size(head).is_some() || is_expected(file, head)
}

/// Describes a file as a snapshot.
pub(super) fn describe(dated: &DatedFile, head: &Head, now: DateTime<Utc>) -> SnapshotFile {
    let (file, db_size) = (&dated.listed, database_size(head));
    let (state, reason) = fault(file, head, db_size, now).unzip();
    let (taken_at, time_from) = dated.taken(head, now).unzip();
    let time = taken_at.unwrap_or_default();
    let hash = names::hash(&format!("{} {} {}", file.name, file.size, time.timestamp()));
    let form = db_size.map(|_| "db").into_iter().chain(head.layers.iter().rev().copied());
    SnapshotFile {
        id: SnapshotId::new(time, Revision(0), hash),
        name: file.name.clone(),
        size: file.size,
        db_size,
        form: form.collect::<Vec<_>>().join("."),
        taken_at,
        time_from,
        state: state.unwrap_or(FileState::Listed),
        reason,
        proven_at: None,
    }
}

fn database_size(head: &Head) -> Option<u64> {
    match &head.content {
        Content::Bytes(bytes) => Meta::parse(bytes)?.database_size(),
        _ => None,
    }
}

/// Whether a file counts though its first bytes show no database.
fn is_expected(file: &ListedFile, head: &Head) -> bool {
    let of_etcd = |entry: &str| {
        entry.contains("member/") || entry.ends_with("etcd/") || entry.ends_with(".rkestate")
    };
    let failed_download =
        file.size == 0 || head.layers.is_empty() && matches!(head.content, Content::Other(_));
    names::is_named(&file.name)
        || head.layers.contains(&"age")
        || head.entry.as_deref().is_some_and(|entry| of_etcd(entry) || names::is_named(entry))
        || failed_download && names::is_packed(&file.name)
}

fn fault(
    file: &ListedFile,
    head: &Head,
    db_size: Option<u64>,
    now: DateTime<Utc>,
) -> Option<(FileState, String)> {
    if names::is_unfinished(&file.name) {
        return Some((FileState::Incomplete, "it still has its temporary name".to_owned()));
    }
    let (size, short) = (file.size, state_of_short(file, now));
    match (&head.content, db_size) {
        _ if size == 0 => Some((short, "it is empty".to_owned())),
        (_, Some(whole)) if head.layers.is_empty() && size < whole => {
            Some((short, format!("it is truncated after {size} of {whole} bytes")))
        }
        (_, Some(_)) | (Content::Unknown, _) => None,
        // A later entry of an archive may be the snapshot.
        _ if head.entry.is_some() => None,
        (Content::Unsupported(why), _) => Some((FileState::Unreadable, why.clone())),
        (Content::Other(what), _) => Some((FileState::Damaged, what.clone())),
        // Gardener's LZW has no magic number.
        (Content::Bytes(_), _) if file.name.trim_end_matches(".final").ends_with(".Z") => {
            Some((FileState::Unreadable, "LZW compression is not supported".to_owned()))
        }
        (Content::Bytes(_), _) => {
            Some((FileState::Damaged, "it does not start with an etcd database header".to_owned()))
        }
    }
}

/// What a file is that ends early.
pub(super) fn state_of_short(file: &ListedFile, now: DateTime<Utc>) -> FileState {
    if (now - file.modified).abs() < WRITING { FileState::Incomplete } else { FileState::Damaged }
}
