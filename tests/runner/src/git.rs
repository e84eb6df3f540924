//! Queries the Git repository in the current directory.

use std::process::Command;

/// A commit. Its time orders the table even in a clone that lacks the commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Commit {
    pub(crate) hash: String,
    /// The commit time in UTC, as `2027-01-31T23:59`.
    pub(crate) time: String,
}

/// Returns the checked-out commit, unless a file other than `ignored_path` differs from it.
pub(crate) fn unmodified_head(ignored_path: &str) -> Option<Commit> {
    if has_changed("HEAD", &[".", &format!(":!{ignored_path}")]) {
        return None;
    }
    let format = ["--format=%h %cd", "--abbrev=8", "--date=format-local:%Y-%m-%dT%H:%M"];
    let line = run_git(&["log", "-1"], &format)?;
    let (hash, time) = line.trim().split_once(' ')?;
    Some(Commit { hash: hash.to_owned(), time: time.to_owned() })
}

/// Returns `true` if the files at `paths` differ from those in `commit`, or if Git cannot tell.
pub(crate) fn has_changed(commit: &str, paths: &[&str]) -> bool {
    let modified = run_git(&["diff", "--name-only", "--end-of-options", commit, "--"], paths);
    let untracked = run_git(&["ls-files", "--others", "--exclude-standard", "--"], paths);
    [modified, untracked].iter().any(|names| names.as_deref() != Some(""))
}

fn run_git(command: &[&str], args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(command).args(args).env("TZ", "UTC").output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
