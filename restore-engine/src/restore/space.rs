//! The formula for the free space that a restore needs.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::targets::{SNAP_DIR, WAL_DIR, existing_ancestor};
use crate::error::{Error, Result};
use crate::plan::{Plan, SLACK_PER_MEMBER, Target};

/// The free space that a restore needs, by file system.
#[derive(Debug)]
pub struct RequiredSpace(BTreeMap<u64, Requirement>);

#[derive(Debug)]
struct Requirement {
    path: PathBuf,
    database_bytes: u64,
    other_bytes: u64,
}

impl RequiredSpace {
    /// Calculates the space for restoring a database of `size` bytes to `targets`.
    ///
    /// A rebuild temporarily needs twice that size, before the other members' copies are made. A
    /// `source_file` on the first target's file system is moved into place and needs no more space.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if a path cannot be accessed.
    pub fn new(
        targets: &[Target],
        size: u64,
        is_rebuilt: bool,
        source_file: Option<&Path>,
    ) -> Result<Self> {
        let mut space = Self(BTreeMap::new());
        for target in targets {
            let requirement = space.on_disk_of(&target.data_dir.join(SNAP_DIR))?;
            requirement.database_bytes = requirement.database_bytes.saturating_add(size);
            let default_wal_dir = target.data_dir.join(WAL_DIR);
            space.add(target.wal_dir.as_ref().unwrap_or(&default_wal_dir), SLACK_PER_MEMBER)?;
        }

        let Some(first) = targets.first().map(|it| it.data_dir.join(SNAP_DIR)) else {
            return Ok(space);
        };
        let requirement = space.on_disk_of(&first)?;
        if is_rebuilt {
            requirement.database_bytes = requirement.database_bytes.max(size.saturating_mul(2));
        }
        if let Some(source_file) = source_file
            && device_id(source_file)? == device_id(&first)?
        {
            requirement.database_bytes = requirement.database_bytes.saturating_sub(size);
        }
        Ok(space)
    }

    pub(super) fn for_plan(plan: &Plan, source_file: Option<&Path>) -> Result<Self> {
        let is_rebuilt = plan.pending_rebuild().is_some() && !plan.may_patch_rebuild();
        Self::new(&plan.targets, plan.source.facts.db_size, is_rebuilt, source_file)
    }

    /// Adds `bytes` that will be in use at `path` during the restore.
    ///
    /// # Errors
    /// Returns [`Error::Local`] if the path cannot be accessed.
    pub fn add(&mut self, path: &Path, bytes: u64) -> Result<()> {
        let requirement = self.on_disk_of(path)?;
        requirement.other_bytes = requirement.other_bytes.saturating_add(bytes);
        Ok(())
    }

    /// Checks that each file system has the space.
    ///
    /// # Errors
    /// Returns [`Error::NoSpace`] if one does not.
    pub fn check(self) -> Result<()> {
        for Requirement { path, database_bytes, other_bytes } in self.0.into_values() {
            let needed = database_bytes.saturating_add(other_bytes);
            let available = free_space(&path)?;
            if available < needed {
                return Err(Error::NoSpace { path, needed, available });
            }
        }
        Ok(())
    }

    fn on_disk_of(&mut self, path: &Path) -> Result<&mut Requirement> {
        let empty =
            Requirement { path: existing_ancestor(path), database_bytes: 0, other_bytes: 0 };
        Ok(self.0.entry(device_id(path)?).or_insert(empty))
    }
}

/// Returns the number of bytes available on the file system that contains `path`, which must exist.
///
/// # Errors
/// Returns [`Error::Local`] if the file system cannot be queried.
pub fn free_space(path: &Path) -> Result<u64> {
    let stat = rustix::fs::statvfs(path).map_err(|e| Error::io("access", path, e.into()))?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns the ID of the device that contains `path`, or that will contain it once it is created.
fn device_id(path: &Path) -> Result<u64> {
    let path = existing_ancestor(path);
    Ok(path.metadata().map_err(|e| Error::io("access", &path, e))?.dev())
}
