//! Prints a command for each recovery point that a refused name could mean.

use std::ffi::OsStr;

use etcdr_backup::Error;
use etcdr_backup::lookup::{Ambiguity, Choice, Lookup, NO_PUBLIC_KEY, Resolution, Unverified};
use etcdr_repository::SnapshotName;
use etcdr_schemas::{Diagnosis, ExitCode, Message, Subcommand, SuggestedCommand, message};
use etcdr_setup::support::alternative::{Alternative, AlternativeKind, PinnedPoint};
use etcdr_upkeep::exit_code;

use super::rerun::CommandLine;
use crate::exit::CliError;
use crate::failure::{Failure, Result};
use crate::options::Global;
use crate::{output, replicas};

/// Passes the data of `name` to `work`, and prints the notices of the lookup unless the name is
/// refused. Also returns the exit code that they imply.
pub(crate) async fn use_choice<P, T, E: Into<Failure>>(
    global: &Global,
    (name, action): (&SnapshotName, &str),
    lookup: Lookup<Choice<P>>,
    work: impl AsyncFnOnce(Choice<P>) -> Result<T, E>,
) -> Result<(T, ExitCode)> {
    let Resolution { result, secondary, notices } = lookup.into_resolution();
    let result = match result {
        Ok(choice) => work(choice).await.map_err(Into::into),
        Err(error) => Err(Failure::from(error)),
    };
    let result = match result {
        Err(failure) if matches!(failure.downcast_ref(), Some(Error::AmbiguousName(_))) => {
            return Err(with_choices(failure, action));
        }
        result => result,
    };

    output::print_notices(&notices, global.quiet);
    match result {
        Ok(done) => Ok((done, exit_code::of_resolution(&notices))),
        Err(error) => {
            let global = global.with_secondary_repository(secondary)?;
            Err(replicas::with_replica_hint(&global, name, error).await)
        }
    }
}

/// Converts the error of a command whose first argument is a name. `action` is its verb.
pub(crate) fn with_choices(error: impl Into<Failure>, action: &str) -> Failure {
    let failure = error.into();
    let Some(Error::AmbiguousName(ambiguity)) = failure.downcast_ref() else { return failure };
    refuse_name(ambiguity, action, &CommandLine::current().without_first_argument())
}

/// Returns the refusal for a command `line` that lacks its recovery point.
pub(super) fn refuse_name(ambiguity: &Ambiguity, action: &str, line: &CommandLine) -> Failure {
    output::print_notices(&ambiguity.unchecked, false);
    CliError {
        what: format!("cannot {action} `{}`: {}", ambiguity.name, ambiguity.causes()),
        diagnosis: Diagnosis::permanent(
            ExitCode::NotCovered,
            "Nothing was changed.",
            list_choices(ambiguity, line),
        ),
    }
    .into()
}

fn list_choices(ambiguity: &Ambiguity, line: &CommandLine) -> Message {
    let Ambiguity { name, chosen, alternatives, unverified, .. } = ambiguity;

    let mut next = Message::default();
    if let Some(Unverified { key_file, signed: Some(point), .. }) = unverified {
        let mut command = command_for(line, point, chosen);
        if let Some(file) = key_file {
            command = with_public_key(command, file.as_os_str());
        }
        let label = format!("For the signed data (revision {}), run ", point.revision);
        next = message![label, command, ". "];
    }
    for Alternative { point, kind } in alternatives {
        next = next.then(format!("For {} (revision {}), run ", kind.label(), point.revision));
        if *kind == AlternativeKind::Spooled {
            next = message![next, Subcommand::StreamUpload, ", and then "];
        }
        next = message![next, command_for(line, point, chosen), ". "];
    }

    if let Some(Unverified { chosen: point, key_file, .. }) = unverified {
        let mut command = command_for(line, point, chosen);
        if key_file.is_none() {
            command = with_public_key(command, NO_PUBLIC_KEY.as_ref());
        }
        let revision = point.revision;
        let label =
            format!("If you know who stored the unverified data (revision {revision}), run ");
        next = message![next, label, command, "."];
    } else {
        let label = format!("For what `{name}` resolves to (revision {}), run ", chosen.revision);
        next = message![next, label, command_for(line, chosen, chosen), "."];
    }

    for Alternative { kind, .. } in alternatives {
        if let AlternativeKind::Lost { acceptance: Some(advice), .. } = kind {
            next = message![next, " ", advice.clone(), "."];
        }
    }
    next
}

/// Returns the user's command line with `point` instead of its name, which resolved to `chosen`.
fn command_for(line: &CommandLine, point: &PinnedPoint, chosen: &PinnedPoint) -> SuggestedCommand {
    let mut command = line.clone().with_first_argument(&point.name).into_command();
    if point.name != chosen.name && point.name.starts_with('@') {
        // Both flags need a snapshot.
        command.remove_flag("--replay");
        command.args.retain(|arg| arg != "--snapshot-only");
    }

    let Some(repository) = &point.repository else { return command };
    command.remove_flag("--repository");
    command.args(["--repository"]).value(repository)
}

fn with_public_key(mut command: SuggestedCommand, file: &OsStr) -> SuggestedCommand {
    command.remove_flag("--public-key");
    command.args(["--public-key"]).value(file.display())
}
