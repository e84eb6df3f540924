//! Checks the commands that a diagnosis prints, for every combination of some states of this host,
//! its two peers and the backups. The generator knows which writes each of them has.

use super::generator::{CLUSTERS, cluster, compare_data};
use super::identity::members_at;
use super::*;

/// Returns what `etcdr recover` prints, and the source that its commands restore.
fn printed(facts: &RecoveryFacts) -> (Vec<RecoverInstruction>, Option<RestoreSource>) {
    let request = &request(Action::Recover);
    let plan = plan_recovery(request, facts).unwrap();
    let source = plan.task.sources().first().filter(|_| plan.objection.is_none());
    (instructions(request, facts), source.cloned())
}

fn check_restore(facts: &RecoveryFacts, source: &RestoreSource) -> Result<(), &'static str> {
    let statuses = facts.member_states().filter(|state| !facts.lacks_backed_up_data(state));
    let revisions = statuses.filter_map(|state| Some(state.status()?.revision));
    let newest = revisions.max().max(facts.max_restorable_revision());
    let discards_writes = source.discarded_side(facts).is_some_and(|it| it.has_client_writes);
    let problems = [
        (source.revision <= Some(Revision::FIRST), "restores data without writes"),
        (facts.foreign_backups.is_some() && !source.is_data_dir(facts), "restores foreign data"),
        (facts.splits().next().is_none() && source.revision < newest, "restores older data"),
        (discards_writes && source.discarded_revision_count(facts) == 0, "counts no loss"),
        (facts.serving_peer().is_some(), "restores a cluster that serves"),
    ];
    problems.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, text)| Err(text))
}

fn check_step(facts: &RecoveryFacts, step: &RecoverInstruction) -> Result<(), &'static str> {
    let (command, host) = (step.commands.concat(), step.host.as_deref());
    let gives_up = |peer: &Peer| command.contains(&format!("--give-up {}", peer.member.name));
    let is_rollback = command.contains("--rollback") && !command.contains("--wait");
    let sides = facts.peer_split.iter().flat_map(|split| &split.sides);
    let discarded = sides.filter(|it| is_rollback && Some(&*it.name()) == host);
    let uncounted = discarded.filter(|it| it.has_client_writes).any(|side| {
        !step.why.contains(&format!("discard {} on {}", side.describe_changes(), side.name()))
    });
    let problems = [
        (
            facts.peers.iter().any(|it| it.state.is_running() && gives_up(it)),
            "gives up a live host",
        ),
        (uncounted, "discards writes without counting them"),
        (host.is_some_and(|it| it != "cp1") && step.why.contains("this host"), "names no host"),
        (facts.foreign_backups.is_some() && command.contains("--to"), "offers foreign data"),
    ];
    problems.into_iter().find(|(applies, _)| *applies).map_or(Ok(()), |(_, text)| Err(text))
}

#[test]
fn no_command_discards_uncounted_writes_or_involves_another_cluster() {
    let neighbor =
        MemberStatus { members: members_at("cp1 cp2", 2382), ..restored_cluster_status(2) };
    let (mut restores, mut rollbacks) = (0, 0);
    for unshared in [0, 5] {
        for seed in 0..CLUSTERS {
            let facts = compare_data(cluster(seed), unshared);
            let (steps, source) = printed(&facts);
            let results = steps.iter().map(|step| check_step(&facts, step));
            let mut results = results.chain(source.iter().map(|it| check_restore(&facts, it)));
            let problem = results.find_map(Result::err);
            assert_eq!(problem, None, "seed {seed}, {unshared} unshared: {steps:#?}");

            let options = JoinOptions { rollback: true, ..JoinOptions::default() };
            let joined =
                ExpectedCluster::new(&facts, options, false).check_cluster(&neighbor, None);
            assert!(joined.is_err(), "seed {seed}");
            restores += usize::from(source.is_some());
            rollbacks += steps.iter().filter(|it| it.why.contains(" and discard ")).count();
        }
    }
    assert!(restores > 500 && rollbacks > 500, "{restores} restores, {rollbacks} rollbacks");
}
