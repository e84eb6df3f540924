//! Decides from a listing and the first bytes of a file what it is, and when it was taken. Pure.

use chrono::{DateTime, NaiveTime, TimeDelta, Utc};
use etcdr_repository::newest::SKEW;
use etcdr_repository::unpack::{Content, Head, ListedFile};
use etcdr_restore_engine::bolt::Meta;
use etcdr_schemas::report::{FileState, SnapshotFile, TimeSource};
use etcdr_schemas::{Revision, SnapshotId};

use super::names::{self, NamedTime};
use crate::import::TakenAt;

/// For so long after its last byte, a file that ends early counts as still being written.
const WRITING: TimeDelta = TimeDelta::minutes(10);

/// The file as a snapshot; `None` for what is none, and is not named like one.
pub(super) fn identify(file: &ListedFile, head: &Head, now: DateTime<Utc>) -> Option<SnapshotFile> {
    let db_size = match &head.content {
        Content::Bytes(bytes) => Meta::parse(bytes).and_then(|meta| meta.database_size()),
        _ => None,
    };
    if db_size.is_none() && !is_expected(file, head) {
        return None;
    }
    let (state, reason) = fault(file, head, db_size, now).unzip();
    let (taken_at, time_from) = taken(file, head.time, now).unzip();
    let time = taken_at.unwrap_or_default();
    let hash = names::hash(&format!("{} {} {}", file.name, file.size, time.timestamp()));
    let form = db_size.map(|_| "db").into_iter().chain(head.layers.iter().rev().copied());
    Some(SnapshotFile {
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
    })
}

/// Whether a file counts though its first bytes show no database.
fn is_expected(file: &ListedFile, head: &Head) -> bool {
    let of_etcd = |entry: &str| entry.contains("member/") || entry.ends_with("etcd/");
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
            Some((short, format!("it ends after {size} of {whole} bytes")))
        }
        (_, Some(_)) | (Content::Unknown, _) => None,
        // A later entry of an archive may be the snapshot.
        _ if head.entry.is_some() => None,
        (Content::Unsupported(why), _) => Some((FileState::Unreadable, why.clone())),
        (Content::Other(what), _) => Some((FileState::Damaged, what.clone())),
        (Content::Bytes(_), _) => {
            Some((FileState::Damaged, "it does not begin as a database of etcd".to_owned()))
        }
    }
}

/// What a file is that ends early.
pub(super) fn state_of_short(file: &ListedFile, now: DateTime<Utc>) -> FileState {
    if (now - file.modified).abs() < WRITING { FileState::Incomplete } else { FileState::Damaged }
}

/// When a file was taken: the first of its times that can be right.
pub(super) fn taken(
    file: &ListedFile,
    recorded: Option<DateTime<Utc>>,
    now: DateTime<Utc>,
) -> Option<(DateTime<Utc>, TimeSource)> {
    let possible = |time: &DateTime<Utc>| TakenAt::of_file(Some(*time), now) != TakenAt::Unknown;
    let written = Some(file.modified).filter(possible);
    let named = names::time(&file.name).and_then(|named| match named {
        NamedTime::Exact(time) => Some(time),
        // Then the other times tell the hour, too.
        NamedTime::Day(day) if day == file.modified.date_naive() => None,
        NamedTime::Day(day) => Some(day.and_time(NaiveTime::MIN).and_utc()),
    });
    // Nothing is taken after it was written: such a time is a local one, east of Greenwich.
    let fits = |time: &DateTime<Utc>| possible(time) && written.is_none_or(|at| *time <= at + SKEW);
    [(named, TimeSource::Name), (recorded, TimeSource::Metadata), (written, TimeSource::Object)]
        .into_iter()
        .find_map(|(time, source)| Some((time.filter(fits)?, source)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_time_counts_that_can_be_right() {
        use TimeSource::{Metadata, Name, Object};
        let at = |hour: i64| DateTime::from_timestamp(1_713_484_800 + hour * 3600, 0).unwrap();
        for (name, recorded, written, expected) in [
            ("2024-04-19T01:00.db", Some(2), 3, Some((1, Name))),
            ("a.db", Some(2), 3, Some((2, Metadata))),
            ("a.db", Some(-400_000), 3, Some((3, Object))),
            ("2024-04-19T05:00.db", None, 3, Some((3, Object))),
            ("2024-04-19.db", None, 3, Some((3, Object))),
            ("2024-04-18.db", None, 3, Some((-24, Name))),
            ("2024-04-19T01:00.db", None, -400_000, Some((1, Name))),
            ("2099-01-01.db", None, 100, None),
        ] {
            let file = ListedFile { modified: at(written), name: name.into(), size: 1, path: None };
            let expected = expected.map(|(hour, source)| (at(hour), source));
            assert_eq!(taken(&file, recorded.map(at), at(12)), expected, "{name}");
        }
    }
}
