//! Builds advice about the snapshots that are available in the other configured repositories.

use etcdr_backup::lookup::replicas::{self, SecondarySnapshots};
use etcdr_repository::SnapshotName;
use etcdr_schemas::{
    ClusterName, Diagnosis, ExitCode, Message, SnapshotId, Subcommand, SuggestedCommand, message,
};

use crate::exit::{self, CliError};
use crate::failure::Failure;
use crate::options::Global;
use crate::{context, given_secrets, output};

/// The maximum number of snapshot IDs in a suggested `etcdr copy` command.
const MAX_SNAPSHOT_IDS_PER_COMMAND: usize = 20;

/// Lists the snapshots of `cluster` in the secondary repositories. Returns nothing if the user
/// chose a repository, or if the repository contains external snapshots.
pub(crate) async fn list_secondary_snapshots(
    global: &Global,
    cluster: &ClusterName,
) -> Vec<SecondarySnapshots> {
    if global.has_explicit_repository() || global.settings.config.repository.has_files() {
        return Vec::new();
    }

    let (snapshots, notes) = replicas::snapshots(&global.settings, cluster, context::now()).await;
    output::print_notices(&notes, global.quiet);
    snapshots
}

/// Adds advice to `error` that names the replicas containing the snapshot, and the command to use
/// each one. Errors that another repository would not fix are returned unchanged.
pub(crate) async fn with_replica_hint(
    global: &Global,
    name: &SnapshotName,
    error: Failure,
) -> Failure {
    let report = exit::build_error_report(&error, &[]);
    if report.exit_code == ExitCode::NotCovered as u8
        && let Some(oldest) = oldest_snapshot_after(global, name).await
    {
        let time = oldest.time().format("%Y-%m-%d %H:%M:%S UTC");
        let next =
            format!("The backups start at {time}. For the oldest recovery point, pass {oldest}.");
        let (safe, code) = (report.safe, ExitCode::NotCovered);
        return CliError { what: report.error, diagnosis: Diagnosis::permanent(code, safe, next) }
            .into();
    }

    let recoverable_codes =
        [ExitCode::Failed, ExitCode::RepositoryMissing, ExitCode::Damaged, ExitCode::NotCovered];
    let code = recoverable_codes.into_iter().find(|code| *code as u8 == report.exit_code);
    let Some(code) = code.filter(|_| exit::is_repository_failure(&error)) else { return error };

    let mut advice = replica_suggestions(global, name).await;
    let is_info_damaged = matches!(
        error.downcast_ref(),
        Some(etcdr_setup::Error::Repository(error)) if error.is_info_damaged()
    );
    if code == ExitCode::Damaged && *name == SnapshotName::latest() && !is_info_damaged {
        let hint = "If continuous backup is enabled, use `now` instead of `latest` to avoid losing \
                   data.";
        advice.push(hint.into());
    }
    if advice.is_empty() {
        return error;
    }

    let advice = advice
        .into_iter()
        .fold(Message::default(), |joined, sentence| joined.then(sentence).then(" "));
    let next = advice.then(report.next);
    CliError { what: report.error, diagnosis: Diagnosis::permanent(code, report.safe, next) }.into()
}

/// Returns the oldest snapshot, if `name` is a time before it and there is no other repository.
async fn oldest_snapshot_after(global: &Global, name: &SnapshotName) -> Option<SnapshotId> {
    let time = name.time()?;
    let config = &global.settings.config;
    if config.repository.has_files() || !config.repositories.is_empty() {
        return None;
    }
    let ids = global.settings.open().await.ok()?.list(&global.cluster).await.ok()?.ids;
    ids.into_iter().min_by_key(SnapshotId::time).filter(|oldest| oldest.time() > time)
}

/// Returns one message for each replica that contains some of the `damaged` snapshots, with the
/// command that repairs them.
pub(crate) async fn repair_from_replica_advice(
    global: &Global,
    damaged: &[SnapshotId],
) -> Vec<Message> {
    if damaged.is_empty() {
        return Vec::new();
    }

    let destination = global.settings.config.repository.display_name();
    let copies = replicas::replicas_containing(&global.settings, damaged).await;
    let messages = copies.iter().map(|(repository, ids)| {
        let listed_ids = ids.iter().take(MAX_SNAPSHOT_IDS_PER_COMMAND);
        let mut command = listed_ids
            .fold(Subcommand::Copy.command(), SuggestedCommand::value)
            .args(["--cluster"])
            .value(&global.cluster)
            .args(["--repository"])
            .value(repository)
            .args(["--to"])
            .value(destination);
        if let Some(file) = &global.config {
            command = command.args(["--config"]).value(file.display());
        }

        let count = match (ids.len(), damaged.len()) {
            (1, 1) => "a copy".to_owned(),
            (available, total) => format!("copies of {available} of the {total} damaged snapshots"),
        };
        message![
            format!("Repository {repository} has {count}. To repair the damage, run "),
            command
        ]
    });
    messages.collect()
}

/// Returns one message for each replica that contains the snapshot `name`, with the command line
/// that uses that replica.
async fn replica_suggestions(global: &Global, name: &SnapshotName) -> Vec<Message> {
    let candidates = replicas::find_replicas(&global.settings, name, context::now()).await;
    let messages = candidates.iter().map(|replica| {
        let command = command_line_for_replica(
            given_secrets::repeatable_arguments().into_iter(),
            &replica.repository,
            name,
            &replica.wanted,
        );
        let repository = &replica.repository;
        let count = replica.snapshots;
        let noun = if count == 1 { "snapshot" } else { "snapshots" };
        message![
            format!("Repository {repository} has "),
            Message::code(&replica.wanted),
            format!(" ({count} {noun} in total). To use it, run "),
            command,
            "."
        ]
    });
    messages.collect()
}

/// Rewrites the command line `args` to use `repository`, and replaces the snapshot `name` with
/// `replacement`.
fn command_line_for_replica(
    mut args: impl Iterator<Item = String>,
    repository: &str,
    name: &SnapshotName,
    replacement: &str,
) -> SuggestedCommand {
    let mut command = Subcommand::Rerun.command();
    let mut is_replaced = false;

    while let Some(arg) = args.next() {
        if arg == "--repository" {
            args.next();
        } else if !arg.starts_with("--repository=") {
            let is_name = !is_replaced && arg.parse::<SnapshotName>().is_ok_and(|arg| arg == *name);
            is_replaced |= is_name;
            command = command.value(if is_name { replacement } else { &arg });
        }
    }

    command.args(["--repository"]).value(repository)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rewritten_command_line_uses_replica_and_snapshot_id() {
        let id: SnapshotId = "20261122T070000Z-r00000000000000012345-1a2b3c4d".parse().unwrap();
        let latest = SnapshotName::latest();
        let cases = [
            ("restore latest --data-dir /x", "etcdr restore ID --data-dir /x --repository fra"),
            ("restore --repository s3://a latest", "etcdr restore ID --repository fra"),
            ("--repository=s3://a restore latest", "etcdr restore ID --repository fra"),
        ];
        for (command_line, expected) in cases {
            let args = command_line.split(' ').map(String::from);
            let expected = expected.replace("ID", &id.to_string());
            assert_eq!(
                command_line_for_replica(args, "fra", &latest, &id.to_string()).to_string(),
                expected
            );
        }
    }
}
