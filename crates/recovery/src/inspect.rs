//! Reports the readable contents of a snapshot, a point in time or a data directory.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use etcdr_backup::archive::{BuiltPoint, MakeFile};
use etcdr_backup::lookup::local::PlainDatabaseFile;
use etcdr_backup::lookup::{Resolver, Source};
use etcdr_platform::layout::DATABASE;
use etcdr_repository::{Identities, Repository};
use etcdr_restore_engine::inspect::{self as engine, Options};
use etcdr_schemas::diagnose::wrapped_error;
use etcdr_schemas::report::inspect::Form;
use etcdr_schemas::report::{InspectReport, Severity};
use etcdr_schemas::{ClusterName, ExitCode, Progress, SnapshotId};
use etcdr_setup::support::file_stamp::FileStamp;
use tokio::task::spawn_blocking;

use crate::Error;

/// Reports the readable contents of a source. `wal_dir` applies only to a data directory.
///
/// # Errors
/// Fails if the source cannot be opened. Corruption is a finding in the report.
pub async fn source(
    resolver: &Resolver<'_>,
    source: Source<BuiltPoint>,
    options: Options,
    wal_dir: Option<PathBuf>,
    new_file: &MakeFile<'_>,
) -> Result<InspectReport, Error> {
    let progress = Arc::clone(&resolver.progress);
    match source {
        Source::Snapshot(opened, stored) => {
            let repository = &opened.cached_in(&resolver.scratch);
            let cluster = &opened.settings.config.cluster;
            let identities = opened.settings.identities()?;
            snapshot(repository, cluster, &stored.id, &identities, options, &progress).await
        }
        Source::PointInTime(_, mut built) => {
            built.written.append_checksum().await?;
            let (subject, file) = (built.found.name.to_string(), built.written.reader()?);
            let inspect = move || engine::opened_file(subject, &file, options, &*progress);
            Ok(spawn_blocking(inspect).await??)
        }
        Source::External(fetched) => {
            inspect_file(resolver, fetched.path(), fetched.file.facts.name.clone(), options).await
        }
        Source::File(path) => {
            let plain =
                PlainDatabaseFile::open(&path, &resolver.load_identities_for(&path)?, new_file)
                    .await?;
            inspect_file(resolver, plain.path(), path.display().to_string(), options).await
        }
        Source::DataDirectory(path) => {
            let stamp = FileStamp::of(&path.join(DATABASE));
            let inspect =
                move || engine::data_dir(&path, wal_dir.as_deref(), options, progress.as_ref());
            stamp.check(spawn_blocking(inspect).await?.map_err(Error::from), shows_corruption)
        }
    }
}

async fn inspect_file(
    resolver: &Resolver<'_>,
    path: PathBuf,
    subject: String,
    options: Options,
) -> Result<InspectReport, Error> {
    let progress = Arc::clone(&resolver.progress);
    let stamp = FileStamp::of(&path);
    let report = spawn_blocking(move || engine::file(&path, options, progress.as_ref())).await;
    Ok(InspectReport { subject, ..stamp.check(report?.map_err(Error::from), shows_corruption)? })
}

fn shows_corruption(report: &InspectReport) -> bool {
    report.findings.iter().any(|finding| finding.severity >= Severity::Damage)
}

/// Inspects a snapshot without writing anything to disk.
///
/// Frames are downloaded and decoded on demand. A frame that cannot be decoded becomes a finding.
///
/// # Errors
/// Fails if the snapshot data cannot be opened at all, or the storage backend is unreachable.
pub async fn snapshot(
    repository: &Repository,
    cluster: &ClusterName,
    id: &SnapshotId,
    identities: &Identities,
    options: Options,
    progress: &Arc<dyn Progress>,
) -> Result<InspectReport, Error> {
    let manifest = repository.manifest(cluster, id).await?.manifest;
    let image = repository.open_image(&manifest.image, identities).await?.random();

    let subject = id.to_string();
    let progress = Arc::clone(progress);
    let form = Form::RepositoryImage;
    let inspected = spawn_blocking(move || {
        engine::database(subject, form, image, is_corruption, options, progress.as_ref())
    });
    let mut report = inspected.await??;

    if let Some(cluster_id) = manifest.cluster_id {
        report.cluster.id = Some(cluster_id);
        report.cluster.id_from = Some("manifest".to_owned());
    }
    Ok(report)
}

/// Returns `true` if a read failed because the data is corrupt rather than unavailable.
fn is_corruption(error: &io::Error) -> bool {
    wrapped_error(error).is_some_and(|error| error.exit_code() == ExitCode::Damaged)
}
