//! Reports the readable contents of a snapshot in a repository.

use std::io;
use std::sync::Arc;

use etcdr_repository::{Identities, Repository};
use etcdr_restore_engine::inspect::{self as engine, Options};
use etcdr_schemas::diagnose::wrapped_error;
use etcdr_schemas::report::InspectReport;
use etcdr_schemas::report::inspect::Form;
use etcdr_schemas::{ClusterName, ExitCode, Progress, SnapshotId};
use tokio::task::spawn_blocking;

use crate::snapshots::verify::Error;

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
