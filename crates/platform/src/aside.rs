//! Moves a member's data aside, along with a note that describes it. Nothing is deleted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use chrono::{DateTime, Utc};
use etcdr_restore_engine::durable;
use etcdr_setup::state::write_json;
use serde::Serialize;

use super::member_record::MemberRecord;

/// The content of the JSON file that is written next to the moved data.
#[derive(Debug, Serialize)]
struct MovedDataNote<'a> {
    moved_at: DateTime<Utc>,
    /// The reason for the move.
    why: &'a str,
    /// The original paths of the data.
    from: Vec<PathBuf>,
    member: Option<&'a MemberRecord>,
}

/// Moves a member's data aside, and returns the new paths. The list is empty if there was no data.
///
/// The data stays within the data directory and the WAL directory, so the move also works if these
/// directories are mount points.
///
/// # Errors
/// Returns an error if a file cannot be moved. Files that were already moved are not moved back.
pub fn move_aside(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    reason: &str,
    record: Option<&MemberRecord>,
    now: DateTime<Utc>,
) -> io::Result<Vec<PathBuf>> {
    let timestamp = now.format("%Y%m%dT%H%M%SZ");
    let mut moves = Vec::new();
    let member_dir = data_dir.join("member");
    if member_dir.symlink_metadata().is_ok() {
        moves.push((member_dir, data_dir.join(format!("member.{timestamp}"))));
    }

    if let Some(wal_dir) = wal_dir {
        for segment in list_wal_files(wal_dir)? {
            let name = segment.file_name().unwrap_or_default().to_owned();
            let aside_dir = segment.with_file_name(format!("aside.{timestamp}"));
            moves.push((segment, aside_dir.join(name)));
        }
    }
    if moves.is_empty() {
        return Ok(Vec::new());
    }

    let from = moves.iter().map(|(from, _)| from.clone()).collect();
    let note = MovedDataNote { moved_at: now, why: reason, from, member: record };
    // Write the note first. A note without data is harmless, but data without a note may get
    // deleted.
    write_json(&data_dir.join(format!("member.{timestamp}.json")), &note)?;

    for (from, to) in &moves {
        if let Some(parent) = to.parent() {
            fs::create_dir_all(parent)?;
        }
        fs::rename(from, to)?;
    }

    // Otherwise, a power failure could bring the old data back after the next step has run.
    let paths = moves.iter().flat_map(|(from, to)| [from, to]);
    let directories: BTreeSet<_> = paths.filter_map(|path| path.parent()).collect();
    for directory in directories {
        durable::sync(directory)?;
    }
    Ok(moves.into_iter().map(|(_, to)| to).collect())
}

/// Returns the `.wal` and `.tmp` files in `wal_dir`, or an empty list if the directory is missing.
fn list_wal_files(wal_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(wal_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };

    let mut files = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "wal" || extension == "tmp") {
            files.push(path);
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_aside_keeps_data_and_wal_and_writes_note() {
        let dir = tempfile::tempdir().unwrap();
        let data = dir.path().join("data");
        let wal = dir.path().join("wal");
        fs::create_dir_all(data.join("member/snap")).unwrap();
        fs::create_dir_all(&wal).unwrap();
        fs::write(wal.join("0-0.wal"), "log").unwrap();
        let now = DateTime::UNIX_EPOCH;

        let moved = move_aside(&data, Some(&wal), "it was damaged", None, now).unwrap();
        assert_eq!(moved.len(), 2, "{moved:?}");
        assert!(data.join("member.19700101T000000Z/snap").is_dir());
        assert_eq!(fs::read(wal.join("aside.19700101T000000Z/0-0.wal")).unwrap(), b"log");

        let note = fs::read_to_string(data.join("member.19700101T000000Z.json")).unwrap();
        assert!(note.contains("it was damaged"), "{note}");
        assert!(!data.join("member").exists() && !wal.join("0-0.wal").exists());

        assert!(move_aside(&data, Some(&wal), "again", None, now).unwrap().is_empty());
    }
}
