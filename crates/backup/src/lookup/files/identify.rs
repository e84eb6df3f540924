//! Identifies a file from its listing entry and its first bytes. Does no I/O.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::unpack::{Content, Head, ListedFile};
use etcdr_restore_engine::bolt::Meta;
use etcdr_schemas::report::{FileState, SnapshotFile};
use etcdr_schemas::{Revision, SnapshotId};

use super::dating::DatedFile;
use super::names;

/// The time after its last modification during which a truncated file counts as still being
/// written.
const WRITE_GRACE_PERIOD: TimeDelta = TimeDelta::minutes(10);

/// Returns `true` if a file is a snapshot, or is named or packed like one.
pub(super) fn is_snapshot(file: &ListedFile, head: &Head) -> bool {
    database_size(head).is_some() || looks_like_backup(file, head)
}

/// Builds the report entry for a file, including its ID, format and state.
pub(super) fn describe_snapshot_file(
    dated: &DatedFile,
    head: &Head,
    now: DateTime<Utc>,
) -> SnapshotFile {
    let file = &dated.listed_file;
    let db_size = database_size(head);
    let (state, reason) = find_file_problem(file, head, db_size, now).unzip();
    let (taken_at, time_from) = dated.taken_at(head, now).unzip();

    let time = taken_at.unwrap_or_default();
    let hash = names::sha256_prefix(&format!("{} {} {}", file.name, file.size, time.timestamp()));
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

/// Returns `true` if a file should be treated as a backup even though it does not start with a
/// database header.
fn looks_like_backup(file: &ListedFile, head: &Head) -> bool {
    let is_etcd_entry = |entry: &str| {
        entry.contains("member/") || entry.ends_with("etcd/") || entry.ends_with(".rkestate")
    };
    let is_failed_download =
        file.size == 0 || head.layers.is_empty() && matches!(head.content, Content::Other(_));
    names::is_snapshot_name(&file.name)
        || head.layers.contains(&"age")
        || head
            .entry
            .as_deref()
            .is_some_and(|entry| is_etcd_entry(entry) || names::is_snapshot_name(entry))
        || is_failed_download && names::is_packed(&file.name)
}

/// Returns the state and the reason if the listing or the header shows that a file is unusable.
fn find_file_problem(
    file: &ListedFile,
    head: &Head,
    db_size: Option<u64>,
    now: DateTime<Utc>,
) -> Option<(FileState, String)> {
    if names::is_partial_file(&file.name) {
        return Some((FileState::Incomplete, "it still has its temporary name".to_owned()));
    }

    let size = file.size;
    let truncated_state = classify_truncated_file(file, now);
    match (&head.content, db_size) {
        _ if size == 0 => Some((truncated_state, "it is empty".to_owned())),
        (_, Some(db_size)) if head.layers.is_empty() && size < db_size => {
            Some((truncated_state, format!("it is truncated after {size} of {db_size} bytes")))
        }
        (_, Some(_)) | (Content::Unknown, _) => None,
        // A later entry of an archive may be the snapshot.
        _ if head.entry.is_some() => None,
        (Content::Unsupported(reason), _) => Some((FileState::Unreadable, reason.clone())),
        (Content::Other(reason), _) => Some((FileState::Damaged, reason.clone())),
        // Gardener's LZW has no magic number.
        (Content::Bytes(_), _) if file.name.trim_end_matches(".final").ends_with(".Z") => {
            Some((FileState::Unreadable, "LZW compression is not supported".to_owned()))
        }
        (Content::Bytes(_), _) => {
            Some((FileState::Damaged, "it does not start with an etcd database header".to_owned()))
        }
    }
}

/// Classifies a truncated file as incomplete if it was modified recently, and as corrupt otherwise.
pub(super) fn classify_truncated_file(file: &ListedFile, now: DateTime<Utc>) -> FileState {
    if (now - file.modified).abs() < WRITE_GRACE_PERIOD {
        FileState::Incomplete
    } else {
        FileState::Damaged
    }
}
