//! Reads the changes that an agent on this host has spooled, without modifying its files.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::Path;

use etcdr_repository::SealedSegment;
use etcdr_repository::lineages::ArchivedTimeline;
use etcdr_schemas::file_watch::{self, Access};
use etcdr_schemas::stream::{MAX_SEGMENT_BYTES, SegmentHeader, TimelineId};
use etcdr_schemas::{Notice, NoticeKind, Subcommand, message};
use etcdr_setup::support::skipped::SkippedData;
use etcdr_setup::{Error as SetupError, state};

use crate::Error;
use crate::archive::graph::seen::{Place, Position, Seen};

/// The maximum number of unusable files at the end of a timeline that are read.
const MAX_UNUSABLE_FILES: usize = 3;

/// The files in a spool.
pub(in crate::archive) struct SpoolListing {
    /// The names of the segments, in order, by their timelines.
    pub(in crate::archive) timelines: BTreeMap<TimelineId, Vec<String>>,
    /// The note about the segments that the agent could not use, and has renamed.
    pub(in crate::archive) set_aside: Option<Notice>,
}

pub(in crate::archive) fn list_spool(dir: &Path) -> io::Result<SpoolListing> {
    let list = |dir: &Path| -> io::Result<Vec<_>> {
        dir.read_dir()?.map(|entry| Ok(entry?.file_name().display().to_string())).collect()
    };
    let mut names = match file_watch::access(Access::Read, dir, list) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Vec::new()
        }
        names => names?,
    };
    names.sort();

    let is_set_aside =
        |name: &&String| name.starts_with(".unread-") || name.starts_with(".foreign-");
    let set_aside = names.iter().rfind(is_set_aside).map(|last| {
        let path = dir.join(last);
        NoticeKind::SpoolNotUsed
            .with(format!("The agent has set spooled changes aside, up to {}", path.display()))
    });

    let mut timelines = BTreeMap::<_, Vec<_>>::new();
    for name in names {
        if let Some(Ok(timeline)) = name.rsplit_once('-').map(|(timeline, _)| timeline.parse()) {
            timelines.entry(timeline).or_default().push(name);
        }
    }
    Ok(SpoolListing { timelines, set_aside })
}

/// Reads a spooled segment, and verifies its checksums.
pub(in crate::archive) fn read_spooled(dir: &Path, name: &str) -> Result<SealedSegment, Error> {
    let bytes = state::access_file(Access::Read, &dir.join(name), read_limited)?;
    Ok(SealedSegment::from_file(name, bytes.into())?)
}

pub(in crate::archive) fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    if path.metadata()?.len() > MAX_SEGMENT_BYTES {
        return Err(ErrorKind::FileTooLarge.into());
    }
    std::fs::read(path)
}

/// Records how far the spool `dir` reaches. A spool can be large, so only the ends of its timelines
/// are read.
pub(super) fn add_spool(seen: &mut Seen, dir: &Path, chosen: Position) {
    let SpoolListing { timelines, set_aside } = match list_spool(dir) {
        Ok(listing) => listing,
        Err(error) => return seen.skipped.push(SkippedData::unreadable_spool(dir, &error)),
    };
    seen.notes.extend(set_aside);

    let name = dir.display().to_string();
    for (timeline, files) in timelines {
        let (headers, unusable) = read_ends(dir, &files);
        for header in headers {
            let base = header.begun.as_ref().map_or(chosen.base, |begun| begun.base);
            let archived = ArchivedTimeline::new(timeline, base, false, None);
            seen.add_segment((Place::Spool, &name), archived, &header);
        }

        if chosen.timeline == Some(timeline) {
            seen.skipped.extend(unusable);
        } else {
            seen.notes.push(NoticeKind::SpoolNotUsed.with(message![
                format!("The spool {name} has changes of another timeline, {timeline}. "),
                Subcommand::StreamUpload,
                " stores any that the repository lacks"
            ]));
        }
    }
}

/// Returns the headers of the first file and of the last usable one, and the files after that.
fn read_ends(dir: &Path, files: &[String]) -> (Vec<SegmentHeader>, Vec<SkippedData>) {
    let read = |name: &String| read_spooled(dir, name).map(|segment| segment.header().clone());
    let mut headers = Vec::new();
    let mut unusable = Vec::new();
    for name in files.iter().rev().take(MAX_UNUSABLE_FILES) {
        let path = dir.join(name);
        match read(name) {
            Ok(header) => {
                headers.push(header);
                break;
            }
            // The agent has uploaded the file since the listing.
            Err(Error::Setup(SetupError::Io(error))) if error.kind() == ErrorKind::NotFound => {}
            Err(Error::Setup(SetupError::Io(error))) => {
                unusable.push(SkippedData::unreadable_spool(&path, &error));
            }
            Err(error) => unusable.push(SkippedData::from_error(path.display(), &error)),
        }
    }

    // Only the first file may precede a requested time. The upload names it if it is unusable.
    if let [first, _, ..] = files {
        headers.extend(read(first));
    }
    (headers, unusable)
}
