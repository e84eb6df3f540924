//! Finds the programs that `scripts/kube-packages` installs.

use std::path::{Path, PathBuf};

use crate::skip;

/// Returns the directory that has `program` and the other packages. Otherwise, records a skip.
///
/// # Panics
/// Panics if the program is missing and `CI` is set to `true`.
#[must_use]
pub fn find_directory(program: &str) -> Option<PathBuf> {
    let cache = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.cache/kube");
    let versions = cache.read_dir().into_iter().flatten().flatten();
    let mut directories = versions.map(|entry| entry.path().join("bin"));
    let found = directories.find(|directory| directory.join(program).exists());
    if found.is_none() {
        skip::record_unless_ci(&format!("{program} is not installed: run scripts/kube-packages"));
    }
    found
}
