//! Generates the facts that the probe could return on cp1.

use std::sync::LazyLock;

use etcdr_platform::detect::saved_member;
use etcdr_platform::relocation::FileChanges;
use etcdr_platform::status::ProcessState;
use etcdr_recovery::restore::members::MemberState;
use etcdr_repository::{FileContent, HostFile};
use proptest::prelude::*;
use proptest::sample::select;

use super::super::host::relocation::{MoveRecord, Proposal, Relocation};
use super::super::probe::split::Holder;
use super::causes::{
    self, DUPLICATE, FLAGS, HELD, LOCKED, MASKED, NEWER_DATA, NO_IMAGE, NO_RUNTIME, NO_USER,
    READ_ONLY, UNKNOWN_FLAG, set_expired, set_process,
};
use super::identity::{NEIGHBORS_BACKUPS, PLAIN_ETCD};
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

/// The number of different results of [`cluster`].
pub(super) const CLUSTERS: usize = OWN_STATES.len() * BACKUPS.len() * PEER_STATES.pow(2) * 2;

fn peer_state(choice: usize, number: u64) -> MemberState {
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

/// Returns one combination of the states of this host, its two peers and the backups.
pub(super) fn cluster(mut seed: usize) -> RecoveryFacts {
    let mut choose = |count| (seed % count, seed /= count).0;
    let mut facts =
        facts_with(&[OWN_STATES[choose(OWN_STATES.len())], BACKUPS[choose(BACKUPS.len())]]);
    for (peer, number) in facts.peers.iter_mut().zip(2..) {
        peer.state = peer_state(choose(PEER_STATES), number);
    }
    [|_: &mut RecoveryFacts| {}, PLAIN_ETCD][choose(2)](&mut facts);
    facts
}

/// Completes the facts as the probe would. `unshared` is the number of changes that only this host
/// has, if a break separates it from anything.
pub(super) fn compare_data(facts: RecoveryFacts, unshared: u64) -> RecoveryFacts {
    let mut facts = without_foreign_backups(facts);
    let own_changes =
        if facts.own_state().is_some_and(|it| it.revision.0 > 1) { unshared } else { 0 };
    if facts.own_state().is_some() && facts.peers.last().is_some_and(|it| facts.is_rival(it)) {
        split_from_cp3(&mut facts, [own_changes, 2]);
    }

    let apart = facts.peers.iter().find(|peer| facts.break_from_backups(&peer.state).is_some());
    let is_serving = facts.own_status_if_serving().is_some() || facts.serving_peer().is_some();
    if !is_serving && facts.break_from_backups(&facts.own_member_state).is_some() {
        split_from_backups(&mut facts, this_host(), [40, own_changes]);
    } else if let Some(peer) = apart.filter(|_| !is_serving) {
        let holder = Holder::Peer(peer.member.name.clone());
        split_from_backups(&mut facts, holder, [40, unshared]);
    }
    facts
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Platform {
    Kubeadm,
    Systemd,
    K3s,
    /// etcdr has found nothing that runs etcd.
    Unknown,
}

/// The peers, if they are not as [`cluster`] returns them. That seldom makes both silent.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Peers {
    Any,
    None,
    Down,
    Lost,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Machine {
    Same,
    Renumbered,
    Blank,
}

/// The faults of a host, each with the only platform that can have it.
const FAULTS: [(Option<Platform>, FactsChange); 19] = [
    (None, |f| f.host_health.free_disk_bytes = Some(1)),
    (None, READ_ONLY),
    (None, HELD),
    (None, LOCKED),
    (None, DELETION),
    (None, |f| {
        set_expired(f, "peer-cert-file");
        f.host_health.expired_certificates = vec!["/a.crt".into()];
    }),
    (None, |f| f.host_health.unmounted_disk = f.database.is_none().then(|| "/d".into())),
    (None, |f| outage_of(f).former_database = f.database.is_none().then(|| database("/old", 100))),
    (None, |f| stop_with(f, ProcessState::Failed(UNKNOWN_FLAG.into()))),
    (None, |f| stop_with(f, ProcessState::Failed("permission denied".into()))),
    (None, |f| stop_with(f, ProcessState::Failed(NEWER_DATA.into()))),
    (None, |f| stop_with(f, ProcessState::Killed("by signal 9".into()))),
    (Some(Platform::Kubeadm), LOST_FILES),
    (Some(Platform::Kubeadm), NO_KUBELET),
    (Some(Platform::Kubeadm), NO_RUNTIME),
    (Some(Platform::Kubeadm), NO_IMAGE),
    (Some(Platform::Kubeadm), DUPLICATE),
    (Some(Platform::Systemd), MASKED),
    (Some(Platform::Systemd), NO_USER),
];

fn stop_with(facts: &mut RecoveryFacts, process: ProcessState) {
    if !facts.own_member_state.is_running() {
        set_process(facts, process);
    }
}

/// The true state of a cluster and of this host.
#[derive(Debug, Clone)]
pub(super) struct World {
    pub(super) cluster: usize,
    pub(super) unshared: u64,
    pub(super) peers: Peers,
    pub(super) platform: Platform,
    /// An index into `FAULTS`. Beyond its end, the host has no fault.
    pub(super) fault: usize,
    pub(super) machine: Machine,
    /// `true` if an agent that this host cannot reach is archiving changes.
    pub(super) runs_elsewhere: bool,
}

pub(super) fn worlds() -> impl Strategy<Value = World> {
    use Machine::{Blank, Renumbered, Same};
    let host = (
        select(&[Platform::Kubeadm, Platform::Systemd, Platform::K3s, Platform::Unknown]),
        0..2 * FAULTS.len(),
        select(&[Same, Same, Same, Renumbered, Blank]),
    );
    let peers = select(&[Peers::Any, Peers::Any, Peers::None, Peers::Down, Peers::Lost]);
    (0..CLUSTERS, select(&[0, 5]), peers, host, prop::bool::weighted(0.2)).prop_map(
        |(cluster, unshared, peers, (platform, fault, machine), runs_elsewhere)| {
            let machine = if platform == Platform::Unknown { Same } else { machine };
            World { cluster, unshared, peers, platform, fault, machine, runs_elsewhere }
        },
    )
}

impl World {
    pub(super) fn repaired(&self) -> Self {
        Self { fault: FAULTS.len(), ..self.clone() }
    }

    /// Returns `request` with the flags that this world needs for any command.
    pub(super) fn request(&self, request: Request) -> Request {
        let data_dir = (self.platform == Platform::Unknown).then(|| "/d".into());
        Request { data_dir, ..request }
    }

    /// Returns what the probe finds for `request`, after `change` has been applied to the world.
    pub(super) fn probe(
        &self,
        request: &Request,
        change: impl FnOnce(&mut RecoveryFacts),
    ) -> RecoveryFacts {
        let mut facts = cluster(self.cluster);
        match self.peers {
            Peers::Any => {}
            Peers::None => keep_only_own_member(&mut facts),
            Peers::Down => PEERS_DOWN(&mut facts),
            Peers::Lost => PEERS_LOST(&mut facts),
        }
        self.add_move(&mut facts, request);
        self.add_host(&mut facts);
        if facts.relocation.is_some() {
            // A move renews the certificates, and restarts what starts etcd.
            let health = &mut facts.host_health;
            (health.expired_certificates, health.expired_member_certificates) = Default::default();
            health.stopped_manager = None;
        }
        change(&mut facts);

        facts.is_stopped_with_original_data = facts.is_held && facts.database.is_some();
        if facts.is_held {
            facts.own_member_state = ConnectionRefused;
        }

        let mut facts = compare_data(facts, self.unshared);
        let is_silent = facts.member_states().all(|state| state.status_if_serving().is_none());
        facts.is_archive_advancing =
            self.runs_elsewhere && is_silent && !facts.backups.recovery_points.is_empty();
        facts
    }

    fn add_host(&self, facts: &mut RecoveryFacts) {
        let [kubeadm, systemd, k3s] = &*MEMBERS;
        facts.member = match self.platform {
            Platform::Kubeadm => Some(kubeadm.clone()),
            Platform::Systemd => Some(systemd.clone()),
            Platform::K3s => Some(k3s.clone()),
            Platform::Unknown => return facts.member = None,
        };
        let is_running = facts.own_member_state.is_running();
        set_process(facts, if is_running { ProcessState::Running } else { ProcessState::Stopped });
        if let Some((platform, add_fault)) = FAULTS.get(self.fault)
            && platform.is_none_or(|it| it == self.platform)
        {
            add_fault(facts);
        }
    }

    fn add_move(&self, facts: &mut RecoveryFacts, request: &Request) {
        let is_new_machine = match self.machine {
            Machine::Same => return,
            Machine::Renumbered => false,
            Machine::Blank => true,
        };
        if is_new_machine {
            NO_DATA(facts);
        } else {
            DOWN(facts);
        }

        let from = [10, 0, 0, 1].into();
        let may_move = request.action.replaces_data() && request.action != Action::Undo;
        let is_ordered = request.mode == Mode::Execute && request.action != Action::Recover;
        if !may_move || is_ordered && request.move_from.is_none() {
            return facts.host_health.lost_address = Some(from);
        }

        let record = MoveRecord {
            host: "cp1".into(),
            from,
            to: [10, 0, 1, 1].into(),
            old_peer_urls: member(1).peer_urls,
            is_new_machine,
            peers: [].into(),
            swap: None,
            kept_cluster: None,
            is_reversed: false,
            is_rehearsal: false,
        };
        let changes = FileChanges::default();
        facts.relocation = Some(Relocation { record, changes, is_renewal: false });
        facts.proposal = request.move_from.is_none().then(|| Proposal {
            host: "cp1".into(),
            old_address: Some(from),
            is_bare: is_new_machine,
            alternatives: Vec::new(),
        });
    }
}

static MEMBERS: LazyLock<[LocalMember; 3]> = LazyLock::new(|| {
    let flags = format!("{FLAGS} --advertise-client-urls=https://cp1:2379");
    [
        causes::Platform::Kubeadm.member(&flags),
        causes::Platform::Systemd.member(&flags),
        k3s_member(),
    ]
});

pub(super) fn k3s_member() -> LocalMember {
    let file = |(path, text): (&str, &str)| {
        let content = FileContent::Bytes(text.into());
        HostFile { path: path.into(), mode: 0o600, uid: 0, gid: 0, content }
    };
    let files = [
        ("/etc/systemd/system/k3s.service", "[Service]\nExecStart=/bin/k3s server --cluster-init"),
        ("/var/lib/rancher/k3s/server/db/etcd/name", "cp1"),
        (
            "/var/lib/rancher/k3s/server/db/etcd/config",
            "name: cp1\nadvertise-client-urls: https://10.0.0.1:2379",
        ),
    ];
    let found = saved_member(&files.map(file), "cp1", None).unwrap();
    let Member { name, peer_urls, client_urls, .. } = member(1);
    LocalMember { name, peer_urls: peer_urls.concat(), client_url: client_urls.concat(), ..found }
}

fn keep_only_own_member(facts: &mut RecoveryFacts) {
    facts.peers.clear();
    facts.backups.members.truncate(1);
    facts.database.iter_mut().for_each(|data| data.members.truncate(1));
    if let Serving(status) | NoQuorum(status) = &mut facts.own_member_state {
        status.members.truncate(1);
    }
}
