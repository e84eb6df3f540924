//! A command that only reads writes no keys or values to a file in plain text.
//!
//! Temporary files have no names, so the test opens them through `/proc`. It keeps them open, and
//! searches them once they are complete. A file is found if it is open during a request to the
//! bucket, because the bucket delays its response until the search for files has ended. Polling
//! finds the files that the command creates later. A stall can thus hide a file but cannot fail the
//! test.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::sync::{Arc, Mutex};

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::downloads::count_downloads;
use etcdr_tests::process::{BackgroundProcess, command, run_to_exit};
use etcdr_tests::used::VALUE_MARKER;
use rustix::fs::OFlags;

use super::ARCHIVE;

/// A text that most keys contain, and no value.
const KEY_MARKER: &str = "/configmaps/team-";
/// A command that downloads more has a different defect, and is not worth waiting for.
const MAX_PASSES: u64 = 10;

#[test]
fn reading_commands_write_no_plain_text() {
    let (mut backup, _bucket) = ARCHIVE.serve();
    let _cluster = ARCHIVE.restart_member(&mut backup);

    // An export has to write plain text, which shows that the search works.
    let exported = findings(&backup, "snapshot export latest snapshot.db --snapshot-only");
    assert_eq!(exported, [KEY_MARKER, VALUE_MARKER]);

    let lines =
        ["verify now", "snapshot get now /app/blobs/0", "inspect now", "undelete -n team-5"];
    let mut results = BTreeMap::from(lines.map(|line| (line, findings(&backup, line))));
    results.retain(|_, findings| !findings.is_empty());
    assert!(results.is_empty(), "{results:#?}");
}

/// Runs a command. Returns the markers in the files that it wrote, and its error if it failed.
fn findings(backup: &BackupFixture, line: &str) -> Vec<String> {
    let bucket = ARCHIVE.repository.serve();
    let written = Arc::<Mutex<WrittenFiles>>::default();
    let observer = Arc::clone(&written);
    bucket.contents().refusal = Some(Box::new(move |_, key| {
        let mut written = observer.lock().unwrap();
        written.open_new_files();
        written.snapshot_requests += usize::from(key.contains("/images/"));
        None
    }));

    let mut command = backup.command(&line.split(' ').collect::<Vec<_>>());
    let mut before_first_request = written.lock().unwrap();
    let mut process =
        BackgroundProcess::start(command.envs(bucket.env()), &backup.dir().join("log"));
    before_first_request.pid = process.id();
    drop(before_first_request);

    let max_bytes = MAX_PASSES * ARCHIVE.repository.bytes_up_to(ARCHIVE.now.revision);
    count_downloads(&bucket, &mut process, max_bytes, |_| {
        written.lock().unwrap().open_new_files();
        false
    });
    let code = process.wait();

    let written = written.lock().unwrap();
    assert!(written.snapshot_requests > 0, "`{line}` read no snapshot: {:.500}", process.log());
    let markers = [KEY_MARKER, VALUE_MARKER].into_iter();
    let found = markers.filter(|marker| written.files.values().any(|file| contains(file, marker)));
    let error = || format!("exit code {code}: {:.500}", process.log());
    found.map(str::to_owned).chain((!matches!(code, 0 | 3)).then(error)).collect()
}

/// The regular files that a process has had open for writing, except its stdout and stderr.
#[derive(Default)]
struct WrittenFiles {
    pid: u32,
    /// The files by their device and inode.
    files: BTreeMap<(u64, u64), File>,
    snapshot_requests: usize,
}

impl WrittenFiles {
    fn open_new_files(&mut self) {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", self.pid));
        for descriptor in descriptors.into_iter().flatten().flatten() {
            if !matches!(descriptor.file_name().to_str(), Some("1" | "2"))
                && let Some(file) = open_if_written(&descriptor.path())
                && let Ok(metadata) = file.metadata()
                && metadata.is_file()
            {
                self.files.entry((metadata.dev(), metadata.ino())).or_insert(file);
            }
        }
    }
}

/// Opens the target of a link in `/proc/PID/fd`, whose own mode shows the descriptor's access mode.
fn open_if_written(link: &Path) -> Option<File> {
    if link.symlink_metadata().ok()?.mode() & 0o200 == 0 || !link.is_file() {
        return None;
    }
    // The process may have reused the descriptor for a pipe in the meantime.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    File::options().read(true).custom_flags(flags).open(link).ok()
}

/// Searches with `grep`, because an unoptimized search takes seconds.
fn contains(file: &File, text: &str) -> bool {
    let path = format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd());
    let output = run_to_exit(command("grep").args(["-qaF", text, &path]), &[]);
    assert!(matches!(output.code, 0 | 1), "{output:?}");
    output.code == 0
}
