//! Embeds the commit hash and date in the binary, if they are available.
//!
//! The sources are, in order: `ETCDR_COMMIT` (`<hash> <date>`), git, and `commit.txt`, which
//! `git archive` fills in. This script never fails the build and requires neither git nor network
//! access. A given commit produces the same version text on every host.
#![allow(clippy::print_stdout, reason = "it is how a build script speaks to cargo")]

use std::path::Path;

fn main() {
    println!("cargo::rerun-if-env-changed=ETCDR_COMMIT");
    println!("cargo::rerun-if-changed=commit.txt");

    let (hash, date) = std::env::var("ETCDR_COMMIT")
        .ok()
        .and_then(|text| parse_commit(&text))
        .or_else(|| parse_commit(&commit_from_git()?))
        .or_else(|| parse_commit(&std::fs::read_to_string("commit.txt").ok()?))
        .unwrap_or_default();

    let version = std::env::var("CARGO_PKG_VERSION").unwrap_or_default();
    let text = match hash.get(..10) {
        Some(short) => format!("{version} ({short} {date})"),
        None => version,
    };

    println!("cargo::rustc-env=ETCDR_COMMIT_HASH={hash}");
    println!("cargo::rustc-env=ETCDR_COMMIT_DATE={date}");
    println!("cargo::rustc-env=ETCDR_VERSION_TEXT={text}");

    // Relocating an unoptimized binary causes half of the page faults of a short command, and the
    // tests run thousands. A release remains position-independent.
    if is_dynamic_debug_build() {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}

fn is_dynamic_debug_build() -> bool {
    let variable = |name| std::env::var(name).unwrap_or_default();
    variable("PROFILE") == "debug"
        && variable("TARGET") == "x86_64-unknown-linux-gnu"
        && !variable("CARGO_CFG_TARGET_FEATURE").contains("crt-static")
}

/// Parses `<hash> <date>` into the commit hash and date. Returns `None` if either is malformed.
fn parse_commit(text: &str) -> Option<(String, String)> {
    let (hash, date) = text.trim().split_once(' ')?;
    let is_hash = hash.len() >= 10 && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
    let is_date =
        date.len() == 10 && date.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    (is_hash && is_date).then(|| (hash.to_owned(), date.to_owned()))
}

/// Returns `<hash> <date>` for the checked-out commit. Returns `None` if git fails, or if the
/// sources are merely a subdirectory of an unrelated git repository.
fn commit_from_git() -> Option<String> {
    if run_git(&["rev-parse", "--show-cdup"])?.trim() != "../" {
        return None;
    }

    // The reflog changes with each commit. Watching a missing file would make cargo rerun this
    // script on every build.
    let reflog_path = run_git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    if Path::new(reflog_path.trim()).exists() {
        println!("cargo::rerun-if-changed={}", reflog_path.trim());
    }

    run_git(&["log", "-1", "--format=%H %cs"])
}

/// Runs git and returns its standard output, or `None` if it fails.
#[allow(clippy::disallowed_methods, reason = "no part of the program")]
fn run_git(args: &[&str]) -> Option<String> {
    let output = std::process::Command::new("git").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8(output.stdout).ok())?
}
