//! Reads a printed `etcdr recover` command back, as the operator's shell and the CLI would.

use super::*;

/// Returns the request that `command` makes, or `None` if it is another command.
pub(super) fn parse(command: &str) -> Option<Request> {
    let arguments = command.strip_prefix("etcdr recover")?;
    let mut words = arguments.split_whitespace().map(|word| word.trim_matches('\''));
    let mut parsed = request(Action::Recover);
    let mut join = JoinOptions::default();

    while let Some(flag) = words.next() {
        let mut value = || words.next().unwrap();
        match flag {
            "--to" => parsed.action = Action::RestoreBackup(value().parse().unwrap()),
            "--from" => parsed.action = Action::RestoreDirectory(value().into()),
            "--join" => parsed.action = Action::Join(value().to_owned(), join),
            "--undo" => parsed.action = Action::Undo,
            "--files" => parsed.action = Action::RestoreFiles,
            "--stop" => parsed.action = Action::Stop,
            "--reclaim-space" => parsed.action = Action::ReclaimSpace,
            "--wait" => join.wait = true,
            "--rollback" => join.rollback = true,
            "--seed-revision" => join.seed_revision = Some(Revision(value().parse().unwrap())),
            "--restore" => parsed.force = true,
            "--give-up" => parsed.give_up.push(value().to_owned()),
            "--others-stopped" => parsed.others_stopped = true,
            "--move-from" => parsed.move_from = Some(value().to_owned()),
            "--data-dir" => parsed.data_dir = Some(value().into()),
            // Its value is a placeholder.
            "--peer-address" => drop(value()),
            "--dry-run" => parsed.mode = Mode::DryRun,
            "--yes" => parsed.mode = Mode::Execute,
            _ => panic!("unknown flag {flag} in {command}"),
        }
    }
    if let Action::Join(_, options) = &mut parsed.action {
        *options = join;
    }
    Some(parsed)
}
