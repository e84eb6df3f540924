//! Moves a member's data aside, with a note of what they were. Nothing is deleted.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use chrono::{DateTime, Utc};
use serde::Serialize;

use super::record::MemberRecord;
use crate::setup::state::write;

/// What is written beside data that were moved.
#[derive(Debug, Serialize)]
struct Note<'a> {
    moved_at: DateTime<Utc>,
    why: &'a str,
    from: Vec<PathBuf>,
    member: Option<&'a MemberRecord>,
}

/// Moves the data of a member aside, within its own directories, so that also a disk that is
/// mounted there can hold them. Gives where they are now; none where there were none.
///
/// # Errors
/// When something cannot be moved; what was moved before stays moved.
pub fn move_aside(
    data_dir: &Path,
    wal_dir: Option<&Path>,
    why: &str,
    record: Option<&MemberRecord>,
    now: DateTime<Utc>,
) -> io::Result<Vec<PathBuf>> {
    let stamp = now.format("%Y%m%dT%H%M%SZ");
    let mut moves = Vec::new();
    let member = data_dir.join("member");
    if member.symlink_metadata().is_ok() {
        moves.push((member, data_dir.join(format!("member.{stamp}"))));
    }
    for segment in wal_dir.map(segments).transpose()?.unwrap_or_default() {
        let name = segment.file_name().unwrap_or_default().to_owned();
        let folder = segment.with_file_name(format!("aside.{stamp}"));
        moves.push((segment, folder.join(name)));
    }
    if moves.is_empty() {
        return Ok(Vec::new());
    }
    let from = moves.iter().map(|(from, _)| from.clone()).collect();
    let note = Note { moved_at: now, why, from, member: record };
    // Before the data: a note without data misleads nobody, data without a note may be deleted.
    write(&data_dir.join(format!("member.{stamp}.json")), &note)?;
    for (from, to) in &moves {
        if let Some(folder) = to.parent() {
            fs::create_dir_all(folder)?;
        }
        fs::rename(from, to)?;
    }
    Ok(moves.into_iter().map(|(_, to)| to).collect())
}

fn segments(wal_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(wal_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    let paths = entries.map(|entry| entry.map(|entry| entry.path()));
    let is_wal = |path: &PathBuf| path.extension().is_some_and(|end| end == "wal" || end == "tmp");
    let paths: Vec<PathBuf> = paths.collect::<io::Result<_>>()?;
    Ok(paths.into_iter().filter(is_wal).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_and_log_are_kept_beside_with_a_note() {
        let dir = tempfile::tempdir().unwrap();
        let (data, wal) = (dir.path().join("data"), dir.path().join("wal"));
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
