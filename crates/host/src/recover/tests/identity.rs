//! Decisions about clusters and backups that may not be this member's.

use super::*;
use crate::recover::probe::backups::LiveCluster;

/// Returns the members of a cluster on these hosts and this peer port.
pub(super) fn members_at(hosts: &str, port: u16) -> Vec<Member> {
    let at = |host| Member { peer_urls: vec![format!("https://{host}:{port}")], ..member(9) };
    hosts.split(' ').map(at).collect()
}

/// Removes the Kubernetes UIDs, which leaves the addresses as the only evidence.
pub(super) const PLAIN_ETCD: FactsChange = |f| {
    f.backups.cluster_uid = None;
    f.database.iter_mut().for_each(|data| data.cluster_uid = None);
    let ClusterFacts { peers, own_member_state, .. } = &mut f.cluster;
    for state in peers.iter_mut().map(|it| &mut it.state).chain([own_member_state]) {
        if let Serving(status) | NoQuorum(status) = state {
            status.cluster_uid = None;
        }
    }
};
pub(super) const NEIGHBORS_BACKUPS: FactsChange = |f| f.backups.members = members_at("cp1", 2382);
const DISTANT_BACKUPS: FactsChange = |f| f.backups.members = members_at("x y", 2380);
const DISTANT_PEER: FactsChange = |f| {
    let members = members_at("x y", 2380);
    f.peers[0].state = Serving(MemberStatus { members, ..restored_cluster_status(2) });
};

#[test]
fn backups_of_another_cluster_are_set_aside() {
    let moved: FactsChange = |f| f.backups.other_members = vec![member(2)];
    let cases: [(&[FactsChange], bool); 8] = [
        (&[], false),
        (&[NEIGHBORS_BACKUPS], true),
        (&[NEIGHBORS_BACKUPS, NO_DATA], true),
        (&[DISTANT_BACKUPS, DISTANT_PEER, PLAIN_ETCD], true),
        // The cluster may be restored at other addresses, and may have been already.
        (&[DISTANT_BACKUPS, PEERS_LOST, PLAIN_ETCD], false),
        (&[DISTANT_BACKUPS, DISTANT_PEER], false),
        (&[DISTANT_BACKUPS, DISTANT_PEER, moved, PLAIN_ETCD], false),
        (&[DISTANT_BACKUPS, DISTANT_PEER, NO_DATA, PLAIN_ETCD], false),
    ];
    for (row, (changes, expected)) in (0..).zip(cases) {
        let facts = without_foreign_backups(facts_with(changes));
        assert_eq!(facts.foreign_backups.is_some(), expected, "row {row}");
        assert_eq!(facts.backups.recovery_points.is_empty(), expected, "row {row}");
    }
}

#[test]
fn backup_of_another_cluster_is_restored_only_by_choice() {
    let facts = without_foreign_backups(facts_with(&[DOWN, PEERS_DOWN, NEIGHBORS_BACKUPS]));
    let findings = report::findings::describe_facts(&facts, true).concat();
    assert!(findings.contains("cp1:2382") && findings.contains("cp2:2380"), "{findings}");

    for (force, objection) in [(false, Some(TaskObjection::ForeignBackup)), (true, None)] {
        let action = Action::RestoreBackup("latest".parse().unwrap());
        let plan = plan_recovery(&Request { force, ..request(action) }, &facts).unwrap();
        assert_eq!(plan.objection, objection);
    }
}

#[test]
fn member_joins_another_cluster_only_by_choice() {
    let plain = JoinOptions { rollback: true, ..JoinOptions::default() };
    let seeded = JoinOptions { seed_revision: Some(Revision(100)), ..plain };
    let saved_there: FactsChange = |f| f.backups.other_members = members_at("x", 2380);
    let cases: [(&[FactsChange], _, _, bool); 9] = [
        (&[PLAIN_ETCD], plain, ("cp2", 2380), true),
        (&[PLAIN_ETCD], plain, ("cp2", 2382), false),
        (&[], seeded, ("cp2", 2382), false),
        (&[NO_DATA], plain, ("cp1", 2382), false),
        (&[PLAIN_ETCD], plain, ("x", 2380), false),
        (&[PLAIN_ETCD, saved_there], plain, ("x", 2380), true),
        (&[PLAIN_ETCD], seeded, ("x", 2380), true),
        (&[PLAIN_ETCD, NO_DATA], plain, ("x", 2380), true),
        (&[], plain, ("x", 2380), true),
    ];
    for (row, (changes, options, (host, port), is_joined)) in (0..).zip(cases) {
        let facts = facts_with(&[&[DOWN, PEERS_DOWN], changes].concat());
        let cluster_uid = facts.cluster_uid().map(str::to_owned);
        let members = members_at(host, port);
        let target = MemberStatus { members, cluster_uid, ..restored_cluster_status(2) };

        let check =
            |force| ExpectedCluster::new(&facts, options, force).check_cluster(&target, None);
        let is_refused = matches!(check(false), Err(JoinRejection::Unrelated(_)));
        assert_eq!((check(false).is_ok(), is_refused), (is_joined, !is_joined), "row {row}");
        assert_eq!(check(true), Ok(()), "row {row}");
    }
}

#[test]
fn default_settings_are_moved_aside_first() {
    let defaults: FactsChange = |f| f.host_health.default_settings = vec!["/e".into()];
    let commands =
        "cp1: { [ ! -e /e ] || mv -T --backup=numbered /e /e.etcdr-before; }\ncp1: etcdr recover";
    check_diagnoses(&[
        (&[NO_DATA, defaults], Problem::SettingsDiffer, commands),
        (&[EMPTY, PEERS_DOWN, defaults], Problem::SettingsDiffer, commands),
    ]);
}

#[test]
fn one_of_two_live_clusters_is_restored_unasked_only_on_its_own_hosts() {
    let choice = Some(TaskObjection::SourceChoiceRequired(SourceChoiceReason::SeveralLiveClusters));
    let cases = [([true, false], None), ([false, false], choice), ([true, true], choice)];
    for (memberships, expected) in cases {
        let mut facts = facts_with(&[DOWN, PEERS_DOWN, NO_DATA]);
        for (name, has_this_host) in ["now@a", "now@b"].into_iter().zip(memberships) {
            let last_point =
                RecoverPoint { name: name.into(), ..facts.backups.recovery_points[0].clone() };
            facts.backups.live_clusters.push(LiveCluster { last_point, has_this_host });
        }
        let plan = plan_recovery(&request(Action::Recover), &facts).unwrap();
        assert_eq!(plan.objection, expected, "{memberships:?}");
        assert!(facts.backups.offered_recovery_points().iter().any(|it| it.name == "now@b"));
    }
}
