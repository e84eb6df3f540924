//! The saved host that a new machine takes over, and the strangers at old addresses.

use super::*;
use crate::platform::saved_search::SavedHost;
use crate::recovery::recover::probe::identity::{is_stranger, propose_takeover};

fn saved_host(number: u64) -> SavedHost {
    let etcd = format!(
        "[--name=cp{number}, --data-dir=/d, \
         '--initial-advertise-peer-urls=https://cp{number}:2380']"
    );
    let snapshot = SnapshotId::new(DateTime::UNIX_EPOCH, Revision(1), 1);
    SavedHost { member: kubeadm_member(&etcd), files: SavedFiles::of_move(snapshot, Vec::new()) }
}

#[test]
fn only_a_member_that_runs_nowhere_is_taken_over() {
    let serving = || Serving(status(100));
    let cases = [
        ([Unreachable, Unreachable], "new", Some("cp2")),
        ([Unreachable, Unreachable], "cp3.example", Some("cp3")),
        ([ConnectionRefused, Unreachable], "new", Some("cp3")),
        ([serving(), Unreachable], "cp2", Some("cp3")),
        ([serving(), NoQuorum(status(100))], "new", None),
    ];
    for (row, (states, host_name, expected)) in cases.into_iter().enumerate() {
        let mut facts = RecoveryFacts { member: None, database: None, ..healthy_facts() };
        // cp9 has left the cluster.
        facts.backups.saved_hosts = [9, 3, 2].map(saved_host).into();
        [facts.peers[0].state, facts.peers[1].state] = states;
        let proposed = propose_takeover(&facts, host_name).map(|proposal| proposal.host);
        assert_eq!(proposed.as_deref(), expected, "row {row}");
    }
}

#[test]
fn etcd_is_a_stranger_only_if_nothing_identifies_it() {
    let cases = [
        ("http", restored_cluster_status(9), true),
        ("https", restored_cluster_status(9), false),
        ("http", restored_cluster_status(2), false),
        ("http", empty_cluster_status(9), false),
    ];
    for (row, (scheme, status, expected)) in cases.into_iter().enumerate() {
        let mut facts = healthy_facts();
        facts.peers[0].member.client_urls = vec![format!("{scheme}://cp2:2379")];
        assert_eq!(is_stranger(&facts, &facts.peers[0], &status), expected, "row {row}");
    }
}
