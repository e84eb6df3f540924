//! Exports a backup with the revision bump of a restore, for tools that restore without one.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use etcdr_backup::archive::BuiltPoint;
use etcdr_backup::export::{Destination, Exported, local_file};
use etcdr_backup::lookup::{Choice, Resolver, Source};
use etcdr_platform::layout::DATABASE;
use etcdr_restore_engine::membership::InitialCluster;
use etcdr_restore_engine::plan::{Bump, DEFAULT_BUMP_MARGIN, RestoreOptions, Target};
use etcdr_schemas::{Revision, SnapshotId};
use etcdr_setup::Clock;
use etcdr_setup::support::stop::StopFlag;

use super::open_source;
use crate::Error;

/// A private directory that is deleted when it is dropped.
struct ScratchDir(PathBuf);

impl Drop for ScratchDir {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Writes a snapshot file whose revision is compacted, and higher than any that the backups record.
/// Returns that revision too. The data is first restored into a directory next to the file.
///
/// # Errors
/// Fails if the source cannot be restored, or the file cannot be written.
pub async fn export_with_bumped_revision(
    resolver: &Resolver<'_>,
    choice: Choice<BuiltPoint>,
    destination: Destination,
    clock: Arc<Clock>,
    stop: &StopFlag,
) -> Result<(Exported, Revision), Error> {
    let now = clock();
    let id = match choice.for_checks() {
        Source::Snapshot(_, snapshot) => snapshot.id,
        Source::PointInTime(_, built) => built.found.base,
        Source::External(file) => file.file.facts.id,
        Source::File(_) | Source::DataDirectory(_) => SnapshotId::new(now, Revision::FIRST, 0),
    };
    let (opened, _point_in_time) = open_source(resolver, choice, false).await?;

    let parent = destination.path().and_then(Path::parent).unwrap_or(&resolver.scratch);
    let name = format!(".etcdr-partial-export-{}", now.timestamp_micros());
    let path = std::path::absolute(parent.join(name))?;
    DirBuilder::new().mode(0o700).create(&path)?;
    let scratch = ScratchDir(path);

    let data_dir = scratch.0.join("etcd");
    let target = Target {
        name: "default".into(),
        data_dir: data_dir.clone(),
        wal_dir: None,
        advertise: None,
    };
    let cluster = InitialCluster::parse("default=http://localhost:2380")?;
    let options = RestoreOptions {
        bump: Bump::Auto { highest_seen: None, margin: DEFAULT_BUMP_MARGIN },
        ..RestoreOptions::new("etcdr restore".into(), cluster, "export".into(), vec![target], now)
    };
    let progress = Arc::clone(&resolver.progress);
    let receipt = opened.plan(options)?.carry_out(clock, progress, stop).await?;

    let exported = local_file(&data_dir.join(DATABASE), id, destination, stop).await?;
    Ok((exported, receipt.hash_kv.revision))
}
