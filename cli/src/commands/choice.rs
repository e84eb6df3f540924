//! Refuses a name that could mean several recovery points, and prints a command for each.

use etcdr_operations::lookup::Unverified;
use etcdr_operations::restore::{Ambiguity, Choice};
use etcdr_operations::support::alternative::{Alternative, AlternativeKind, PinnedPoint};
use etcdr_schemas::{ExitCode, Message, Revision, Subcommand, SuggestedCommand, message};

use super::rerun::CommandLine;
use crate::exit::CliError;
use crate::failure::Result;
use crate::output;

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
    let Ambiguity { name, chosen, alternatives, unverified, .. } = ambiguity;

    let mut causes = Vec::new();
    let mut next = Message::default();
    if let Some(Unverified { cause, key_file, signed, .. }) = unverified {
        causes.push(cause.as_str());
        if let Some(point) = signed {
            let command = command_for(point, chosen).args(["--public-key"]);
            let label = format!("For the signed data (revision {}), run ", point.revision);
            next = message![label, command.value(key_file.display()), ". "];
        }
    }
    for Alternative { point, kind } in alternatives {
        let (cause, label) = describe(kind);
        if !causes.contains(&cause) {
            causes.push(cause);
        }

        next = next.then(format!("For {label} (revision {}), run ", point.revision));
        if *kind == AlternativeKind::Spooled {
            next = message![next, Subcommand::StreamUpload, ", and then "];
        }
        next = message![next, command_for(point, chosen), ". "];
    }
    let revision = chosen.revision;
    let own = match unverified {
        Some(_) => {
            format!("If you know who stored the unverified data (revision {revision}), run ")
        }
        None => format!("For what `{name}` resolves to (revision {revision}), run "),
    };

    CliError {
        what: format!("cannot {action} `{name}`: {}", causes.join("; ")),
        safe: "Nothing was changed.".into(),
        next: message![next, own, command_for(chosen, chosen), "."],
        code: ExitCode::NotCovered,
    }
}

/// Returns the user's command line with `point` instead of its name, which resolved to `chosen`.
fn command_for(point: &PinnedPoint, chosen: &PinnedPoint) -> SuggestedCommand {
    let line = CommandLine::current().without_first_argument().with_first_argument(&point.name);
    let mut command = line.into_command();
    if point != chosen && point.name.starts_with('@') {
        // Both flags need a snapshot.
        command.remove_flag("--replay");
        command.args.retain(|arg| arg != "--snapshot-only");
    }

    let Some(repository) = &point.repository else { return command };
    command.remove_flag("--repository");
    command.args(["--repository"]).value(repository)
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
