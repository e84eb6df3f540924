//! The waits for an election, and for hosts that the operator has given up.

use std::time::Duration;

use chrono::TimeDelta;
use etcdr_backup::archive::LastChange;
use etcdr_node::ConnectOptions;
use etcdr_recovery::restore::members::own_probe_options;

use super::super::probe::archive_watch::watch_duration;
use super::super::probe::startup::election_wait;
use super::*;

fn names(list: &str) -> Vec<String> {
    list.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn silence_of_the_archive_counts_only_if_every_unreachable_host_is_given_up() {
    // The hosts that are given up, the age of the last change, and the time to watch.
    let cases = [
        ("", 20, Some(11)),
        ("cp2", 20, Some(11)),
        ("cp2 cp3", 20, Some(0)),
        ("cp2 cp3", 3, Some(8)),
        ("cp2 cp3", -60, Some(11)),
        ("", 80, None),
    ];
    for (given_up, age, expected) in cases {
        let mut facts = facts_with(&[DOWN, PEERS_LOST]);
        let at = DateTime::UNIX_EPOCH;
        facts.backups.last_archived_change =
            Some(LastChange { cluster_id: OLD_CLUSTER_ID, revision: Revision(90), at });
        let request = Request { give_up: names(given_up), ..request(Action::Recover) };

        let duration = watch_duration(&request, &facts, at + TimeDelta::seconds(age));
        assert_eq!(duration, expected.map(Duration::from_secs), "{given_up}, {age} s");
    }
}

#[test]
fn own_member_gets_less_time_only_if_it_cannot_have_a_quorum() {
    let connect = ConnectOptions::new("http://cp1:2379");
    let cases = [(3, "cp2 cp3", true), (3, "cp2", false), (2, "cp2", false), (1, "cp2 cp3", false)];
    for (size, given_up, is_short) in cases {
        let members: Vec<_> = (1..=size).map(member).collect();
        let options = own_probe_options(&connect, &members, &names(given_up));
        assert_eq!(
            options.command_timeout < connect.command_timeout,
            is_short,
            "{size} {given_up}"
        );
    }
}

#[test]
fn election_is_awaited_whenever_a_majority_is_running() {
    let electing = || NoQuorum(status(100));
    let serving = || Serving(status(100));
    // The states of this host's member and of its peers, and the longest wait.
    let cases = [
        ([ConnectionRefused, electing(), electing()], Some(20)),
        ([electing(), NotReady, Unreachable], Some(20)),
        ([electing(), serving(), serving()], Some(3)),
        ([ConnectionRefused, electing(), Unreachable], None),
        ([electing(), ConnectionRefused, Unreachable], None),
        ([ConnectionRefused, serving(), serving()], None),
        ([serving(), serving(), electing()], None),
    ];
    for (row, (states, expected)) in cases.into_iter().enumerate() {
        let mut facts = facts_with(&[]);
        [facts.own_member_state, facts.peers[0].state, facts.peers[1].state] = states;
        assert_eq!(election_wait(&facts), expected.map(Duration::from_secs), "row {row}");
    }
}
