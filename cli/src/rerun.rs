//! Repeats the user's command line with another recovery point.

use etcdr_operations::resolve::{Alternative, AlternativeKind, PinnedPoint};
use etcdr_operations::restore::{Ambiguity, Choice};
use etcdr_repository::SnapshotName;
use etcdr_schemas::{ExitCode, Message, Revision, Subcommand, SuggestedCommand, message};

use crate::exit::CliError;
use crate::failure::Result;
use crate::output;

/// Returns this process's command line, with `replacement` instead of `name`, and with `repository`
/// if one is given.
pub(crate) fn with_name(
    name: &SnapshotName,
    replacement: &str,
    repository: Option<&str>,
) -> SuggestedCommand {
    let args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    replace_name(args, name, replacement, repository)
}

fn replace_name(
    args: impl Iterator<Item = String>,
    name: &SnapshotName,
    replacement: &str,
    repository: Option<&str>,
) -> SuggestedCommand {
    let mut args: Vec<String> = args.collect();
    let mut positions = Vec::new();
    for (position, arg) in args.iter().enumerate() {
        // A time may have been typed in a form that depends on the clock or the time zone.
        let is_time = name.time().is_some() && arg.starts_with('@');
        if is_time || arg.parse::<SnapshotName>().is_ok_and(|parsed| parsed == *name) {
            positions.push(position);
        }
    }
    // A flag's value may be the same word, as in `--data-dir now`.
    let follows_flag = |position: usize| position > 0 && args[position - 1].starts_with('-');
    let position = positions.iter().find(|position| !follows_flag(**position));
    if let Some(position) = position.or(positions.first()) {
        replacement.clone_into(&mut args[*position]);
    }

    let mut command = args.iter().fold(Subcommand::Rerun.command(), SuggestedCommand::value);
    let Some(repository) = repository else { return command };
    command.remove_flag("--repository");
    command.args(["--repository"]).value(repository)
}

/// Fails with a command for each recovery point, if a name could mean several. `action` is the verb
/// of the command.
pub(crate) fn confirm_choice(
    choice: &Choice,
    replayed: Option<Revision>,
    action: &str,
) -> Result<()> {
    let Err(ambiguity) = choice.confirm(replayed) else { return Ok(()) };
    output::print_notices(&ambiguity.unchecked, false);
    Err(ambiguity_error(&ambiguity, action).into())
}

fn ambiguity_error(ambiguity: &Ambiguity, action: &str) -> CliError {
    let Ambiguity { name, chosen, alternatives, .. } = ambiguity;
    let command = |point: &PinnedPoint| with_name(name, &point.name, point.repository.as_deref());

    let mut causes = Vec::new();
    let mut next = Message::from("Choose the data:");
    for Alternative { point, kind } in alternatives {
        let (cause, label) = describe(kind);
        if !causes.contains(&cause) {
            causes.push(cause);
        }

        next = next.then(format!("\n- {label}, at revision {}: ", point.revision));
        if *kind == AlternativeKind::Spooled {
            next = message![next, Subcommand::StreamUpload, ", and then "];
        }
        let mut command = command(point);
        if point.name.starts_with('@') {
            // Both flags need a snapshot.
            command.remove_flag("--replay");
            command.args.retain(|arg| arg != "--snapshot-only");
        }
        next = next.then(command);
    }
    let own = format!("\n- what `{name}` resolves to, at revision {}: ", chosen.revision);

    CliError {
        what: format!("cannot {action} `{name}`: {}", causes.join("; ")),
        safe: "Nothing was changed.".into(),
        next: message![next, own, command(chosen)],
        code: ExitCode::NotCovered,
    }
}

/// Returns the reason to offer an alternative, and its label.
fn describe(kind: &AlternativeKind) -> (&str, &'static str) {
    match kind {
        AlternativeKind::Lost(cause) => (cause, "the data that the cluster has lost"),
        AlternativeKind::Newer => ("the backups have newer data", "the newer data"),
        AlternativeKind::Spooled => {
            ("this host has changes that were not uploaded", "the changes on this host")
        }
        AlternativeKind::Disputed => {
            ("the dates and the revisions disagree about which backup is newer", "the other backup")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_line_gets_the_pinned_name_and_its_repository() {
        let time = "@2026-11-22T07:30:00Z";
        let fra = Some("fra");
        let cases = [
            ("restore latest --data-dir /x", "latest", fra, "restore ID --data-dir /x"),
            ("restore --repository s3://a latest", "latest", fra, "restore ID"),
            ("--repository=s3://a restore latest", "latest", fra, "restore ID"),
            ("restore now --repository s3://a", "now", None, "restore ID --repository s3://a"),
            ("restore --data-dir now now", "now", None, "restore --data-dir now ID"),
            (
                "restore --dry-run now --data-dir x",
                "now",
                None,
                "restore --dry-run ID --data-dir x",
            ),
            ("restore @07:30", time, None, "restore ID"),
        ];
        for (command_line, name, repository, expected) in cases {
            let args = command_line.split(' ').map(str::to_owned);
            let command = replace_name(args, &name.parse().unwrap(), "ID", repository);
            let flag = repository.map(|name| format!(" --repository {name}")).unwrap_or_default();
            assert_eq!(command.to_string(), format!("etcdr {expected}{flag}"));
        }
    }
}
