//! Checks the commands that a diagnosis prints, for every combination of some states of this host,
//! its two peers and the backups. The generator knows which writes each of them has.

use super::super::probe::split::Holder;
use super::identity::{NEIGHBORS_BACKUPS, PLAIN_ETCD, members_at};
use super::lineages::{split_from_backups, split_from_cp3, this_host};
use super::*;

const OWN_STATES: [FactsChange; 9] = [
    |_| {},
    DOWN,
    NO_DATA,
    EMPTY,
    |f| f.own_member_state = NoQuorum(status(100)),
    |f| f.own_member_state = NotReady,
    |f| (f.own_member_state, f.database) = (NotReady, Some(database("/d", 1))),
    |f| (f.own_member_state, f.database) = (ConnectionRefused, Some(database("/d", 60))),
    |f| [DOWN, CORRUPT].iter().for_each(|change| change(f)),
];
const BACKUPS: [FactsChange; 5] = [
    |_| {},
    NO_BACKUPS,
    NEIGHBORS_BACKUPS,
    |f| f.backups.recovery_points[0].revision = Some(Revision(100)),
    |f| f.backups.recovery_points[0].revision = Some(Revision(1)),
];
const PEER_STATES: usize = 9;

fn peer_state(choice: usize, number: u64) -> super::super::probe::members::MemberState {
    match choice {
        0 => Serving(status(100)),
        1 => NoQuorum(status(100)),
        2 => NoQuorum(status(120)),
        3 => Serving(empty_cluster_status(number)),
        4 if number == 3 => Serving(restored_cluster_status(number)),
        5 => NotReady,
        6 => Unqueryable(String::new()),
        7 => Unreachable,
        _ => ConnectionRefused,
    }
}

/// Builds one combination, and completes it as the probe would. `unshared` is the number of changes
/// that only this host has, if a break separates it from anything.
fn generate(mut seed: usize, unshared: u64) -> Option<RecoveryFacts> {
    let mut choose = |count| (seed % count, seed /= count).0;
    let mut facts = facts_with(&[OWN_STATES[choose(9)], BACKUPS[choose(5)]]);
    for (peer, number) in facts.peers.iter_mut().zip(2..) {
        peer.state = peer_state(choose(PEER_STATES), number);
    }
    [|_: &mut RecoveryFacts| {}, PLAIN_ETCD][choose(2)](&mut facts);
    let mut facts = facts.without_foreign_backups();

    let own_changes =
        if facts.own_state().is_some_and(|it| it.revision.0 > 1) { unshared } else { 0 };
    if facts.own_state().is_some() && facts.is_rival(&facts.peers[1]) {
        split_from_cp3(&mut facts, [own_changes, 2]);
    }
    let is_serving = facts.own_status_if_serving().is_some() || facts.serving_peer().is_some();
    let apart = facts.peers.iter().find(|peer| facts.break_from_backups(&peer.state).is_some());
    if !is_serving && facts.break_from_backups(&facts.own_member_state).is_some() {
        split_from_backups(&mut facts, this_host(), [40, own_changes]);
    } else if let Some(peer) = apart.filter(|_| !is_serving) {
        let holder = Holder::Peer(peer.member.name.clone());
        split_from_backups(&mut facts, holder, [40, unshared]);
    }
    (seed == 0).then_some(facts)
}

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
        for (seed, facts) in (0..).map_while(|seed| Some((seed, generate(seed, unshared)?))) {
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
