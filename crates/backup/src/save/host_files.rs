//! Saves and restores host files (`files` in the configuration).
//!
//! Host files are the certificates, keys and static pod manifests that a replacement host needs in
//! addition to etcd's data.

use etcdr_platform::accounts::to_archive;
use etcdr_platform::agent_config;
use etcdr_platform::collection::{FileSelection, collect, host_name};
use etcdr_repository::{Recipients, Repository};
use etcdr_schemas::manifest::FilesArchive;
use etcdr_schemas::{ClusterName, Message, Notice, NoticeKind, SnapshotId, message};
use tokio::task::spawn_blocking;

pub mod coverage;
pub mod needs;

/// Returns the warning that host files are not saved to an unencrypted repository.
pub fn unencrypted_warning() -> Notice {
    NoticeKind::FilesUnencrypted.with(message![
        Message::code("files"),
        " is set, but host files are not saved, because they contain the cluster's private keys, \
         and the repository is not encrypted"
    ])
}

/// Returns a warning for each host file that a snapshot would lack now.
pub async fn find_problems(selection: FileSelection) -> Vec<Notice> {
    spawn_blocking(move || collect(selection).warnings).await.unwrap_or_default()
}

/// Reads and stores the host files for snapshot `id`. Failures are returned as warnings, so that
/// etcd's data is still saved.
pub(crate) async fn store(
    repository: &Repository,
    cluster: &ClusterName,
    id: &SnapshotId,
    selection: &FileSelection,
    recipients: Option<&Recipients>,
    agent: Option<String>,
) -> (Option<FilesArchive>, Vec<Notice>) {
    if selection.paths.is_empty() {
        return (None, Vec::new());
    }
    let Some(recipients) = recipients else { return (None, vec![unencrypted_warning()]) };

    let failure_warning = |error: &dyn std::error::Error| {
        vec![NoticeKind::FilesNotSaved.with(message![
            Message::code("files"),
            format!(" is set, but the host files could not be saved: {error}")
        ])]
    };

    let selection = selection.clone();
    let task = spawn_blocking(move || {
        let collected = collect(selection);
        let mut files: Vec<_> = collected.files.values().cloned().collect();
        agent_config::remove_secrets(&mut files);
        (collected, to_archive(files), agent.or_else(host_name))
    });
    let (collected, saved, host) = match task.await {
        Ok((collected, ..)) if collected.files.is_empty() => return (None, collected.warnings),
        Ok(output) => output,
        Err(error) => return (None, failure_warning(&error)),
    };

    let fingerprint = Some(collected.fingerprint());
    match repository.store_host_archive(cluster, id, saved, recipients).await {
        Ok(archive) => (Some(FilesArchive { host, fingerprint, ..archive }), collected.warnings),
        Err(error) => (None, failure_warning(&error)),
    }
}
