//! Detects a restore into the directory above etcd's data directory, such as a container's volume.

use std::fs;
use std::path::{Path, PathBuf};

use etcdr_platform::layout::DATABASE;
use etcdr_schemas::report::RestorePlan;

use crate::error::restore::RestoreRefusal;

/// The names that images and packages give a data directory. etcd's own default is `NAME.etcd`.
/// A directory with another name is more likely a copy.
const DATA_DIR_NAMES: [&str; 3] = ["data", "default", "etcd"];
const MAX_ENTRIES: usize = 1000;

/// Checks that no target without a member contains a data directory. etcd would keep serving the
/// old data from there.
///
/// # Errors
/// Returns [`RestoreRefusal::NestedData`] for the first such target.
pub fn check_no_nested_data(plan: &RestorePlan) -> Result<(), RestoreRefusal> {
    for member in &plan.members {
        if let Some(target) = &member.data_dir
            && let Some(nested) = find_nested_data_dir(target.as_ref())
        {
            return Err(RestoreRefusal::NestedData { target: target.into(), nested });
        }
    }
    Ok(())
}

/// A directory that cannot be read fails the restore later.
fn find_nested_data_dir(directory: &Path) -> Option<PathBuf> {
    if directory.join(DATABASE).exists() {
        return None;
    }
    let is_data_dir = |path: &PathBuf| {
        let has_usual_name = DATA_DIR_NAMES.iter().any(|name| path.ends_with(name))
            || path.extension().is_some_and(|extension| extension == "etcd");
        has_usual_name && path.join(DATABASE).exists()
    };
    let entries = fs::read_dir(directory).ok()?.take(MAX_ENTRIES).flatten();
    entries.map(|entry| entry.path()).filter(is_data_dir).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_usual_data_directory_below_a_target_without_a_member_counts() {
        let cases: [(&[&str], _); 6] = [
            (&["data"], Some("data")),
            (&["default"], Some("default")),
            (&["backup", "m0.etcd"], Some("m0.etcd")),
            (&["backup"], None),
            (&["", "data"], None),
            (&[], None),
        ];
        for (data_dirs, expected) in cases {
            let volume = tempfile::tempdir().unwrap();
            for name in data_dirs {
                let database = volume.path().join(name).join(DATABASE);
                fs::create_dir_all(database.parent().unwrap()).unwrap();
                fs::write(database, "").unwrap();
            }
            let expected = expected.map(|name| volume.path().join(name));
            assert_eq!(find_nested_data_dir(volume.path()), expected, "{data_dirs:?}");
        }
    }
}
