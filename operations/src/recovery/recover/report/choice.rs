//! Builds the instructions with which the operator chooses one side of a break, without side
//! effects.

use etcdr_schemas::report::RecoverInstruction;
use etcdr_schemas::{Revision, Subcommand};

use crate::recovery::recover::probe::facts::RecoveryFacts;
use crate::recovery::recover::probe::split::{Holder, Side, Split};
use crate::recovery::recover::request::{Action, RecoveryRequest};
use crate::support::instructions::instruction_without_host;

/// Returns one instruction for keeping the backups, and one for keeping each side that a break
/// separates from them. The commands only show a preview. `force` adds `--restore` to them.
pub(crate) fn choose_between_backups_and_others(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    force: bool,
) -> Vec<RecoverInstruction> {
    let Some(Split { sides: [saved, _], .. }) = facts.backup_splits.first() else {
        return Vec::new();
    };
    let others = || facts.backup_splits.iter().map(|Split { sides: [_, other], .. }| other);
    let lost: Vec<_> = others().map(describe_loss).collect();
    let why = format!(
        "Choose the data to keep. To restore {} and discard {}, start with this preview:",
        saved.name(),
        lost.join(" and ")
    );

    let mut choices = vec![instruction_without_host(&why, preview(request, facts, saved, force))];
    for point in &facts.backups.other_lost_ends {
        let why = format!(
            "Or, to restore the data that was backed up at {} and also lost, start with this \
             preview:",
            point.at.format("%F %T UTC")
        );
        let action = point.name.parse().ok().map(Action::RestoreBackup);
        let command = action.map(|action| preview_action(request, &action, force));
        choices.push(instruction_without_host(&why, command));
    }
    for Split { sides: [saved, other], .. } in &facts.backup_splits {
        let keep =
            format!("Or, to keep the data of {} without {}", other.name(), describe_loss(saved));
        let is_serving =
            facts.state_of(&other.holder).is_some_and(|it| it.status_if_serving().is_some());
        if is_serving {
            choices.push(instruction_without_host(&format!("{keep}, do nothing."), []));
        } else if other.revision > Revision::FIRST {
            let why = format!("{keep}, start with this preview{}:", place(other));
            choices.push(instruction_without_host(&why, preview(request, facts, other, force)));
        }
    }
    choices
}

/// Turns the instructions that join hosts to another cluster into one of two options. `discarded`
/// is the side that the joins discard, and `kept` the side of the cluster that they join.
pub(crate) fn choose_between_clusters(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    (discarded, kept): (&Side, &Side),
    mut joins: Vec<RecoverInstruction>,
) -> Vec<RecoverInstruction> {
    for join in &mut joins {
        join.why = format!(
            "To keep the data of {} and discard {}, join that cluster. The discarded data stays in \
             the old data directory:",
            kept.name(),
            describe_loss(discarded)
        );
    }

    let choose = instruction_without_host(
        "Two clusters have different data, and only one can be kept. Choose one of the options \
         below. To see what the backups contain:",
        [request.render_command(Subcommand::Timeline.command())],
    );
    let why = format!(
        "Or, to keep the data of {} and discard {}, start with this preview{}:",
        discarded.name(),
        describe_loss(kept),
        place(discarded)
    );
    let restore = instruction_without_host(&why, preview(request, facts, discarded, true));
    [choose].into_iter().chain(joins).chain([restore]).collect()
}

fn describe_loss(side: &Side) -> String {
    format!("{} on {}", side.describe_changes(), side.name())
}

/// Returns the words that say where to run the command that restores `side`.
fn place(side: &Side) -> String {
    match &side.holder {
        Holder::ThisHost(name) | Holder::Peer(name) => format!(" on {name}"),
        Holder::Backup(..) => String::new(),
    }
}

/// Returns the command that previews a restore of `side`. Another host's data directory may have
/// another path, so the command for a peer is the diagnosis, which prints that path.
fn preview(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    side: &Side,
    force: bool,
) -> Option<String> {
    let action = match &side.holder {
        Holder::Backup(name, _) => Action::RestoreBackup(name.parse().ok()?),
        Holder::ThisHost(_) => Action::RestoreDirectory(facts.data_dir.clone()),
        Holder::Peer(_) => return Some(request.render_command(Action::Recover.command())),
    };
    Some(preview_action(request, &action, force))
}

fn preview_action(request: &RecoveryRequest, action: &Action, force: bool) -> String {
    request.render_with_move(action.command().args(force.then_some("--restore")))
}
