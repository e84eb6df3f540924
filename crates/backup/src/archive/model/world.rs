//! Applies steps to the simulated clusters, agents and repository.

use chrono::{DateTime, TimeDelta};
use etcdr_schemas::ClusterId;

use super::agent::Agent;
use super::etcd::Etcd;
use super::restore::restore_now;
use super::save::save;
use super::steps::{Break, Step};
use super::store::Store;
use super::upkeep;

pub(super) struct World {
    /// The running clusters. There are two during a split.
    pub(super) sides: Vec<Etcd>,
    pub(super) agents: [Agent; 3],
    pub(super) store: Store,
    disk_copy: Etcd,
    replaced_disk: Etcd,
    last_run: usize,
    key_count: u8,
    permits_hashes: bool,
}

impl World {
    pub(super) fn new() -> Self {
        Self {
            sides: vec![Etcd::empty()],
            agents: ["zero", "one", "two"].map(Agent::new),
            store: Store::new(DateTime::UNIX_EPOCH + TimeDelta::days(20_000)),
            disk_copy: Etcd::empty(),
            replaced_disk: Etcd::empty(),
            last_run: 0,
            key_count: 250,
            permits_hashes: true,
        }
    }

    pub(super) fn apply(&mut self, step: Step) {
        let Self { sides, agents, store, .. } = self;
        sides.iter_mut().for_each(|side| side.permits_hashes = self.permits_hashes);
        let last_side = sides.len() - 1;
        let side = |number: usize| number.min(last_side);
        if step != Step::Sign {
            store.now += TimeDelta::seconds(20);
        }

        match step {
            Step::Write(number, count) => {
                for _ in 0..count {
                    store.now += TimeDelta::seconds(1);
                    sides[side(number)].put(self.key_count, store.now);
                }
            }
            Step::HotKeys => self.key_count = 3,
            Step::NoHashes => self.permits_hashes = false,
            Step::CompactKeeping(number, revisions) => {
                sides[side(number)].compact_keeping(revisions);
            }
            Step::Compact(number) => sides[side(number)].compact(),
            Step::Run(agent) => agents[agent].run(store, &sides[side(agent)]),
            Step::Upload(agent) => agents[agent].upload_spool(store),
            Step::Merge(agent) => agents[agent].merge(store, &sides[side(agent)]),
            Step::IgnoreConditions => store.uploads.ignores_conditions = true,
            Step::StallAfter(count) => store.uploads.stalls_after = Some(count),
            Step::Deliver(number) => store.deliver(number),
            Step::Stop(agent) => agents[agent].stop(),
            Step::CutOff(agent) => agents[agent].is_cut_off = true,
            Step::Reconnect(agent) => agents[agent].is_cut_off = false,
            Step::SwitchVersion(agent) => {
                agents[agent].stop();
                agents[agent].host.is_old ^= true;
            }
            Step::Sign => {
                for Agent { keys, .. } in agents {
                    keys.generation = Some(0);
                    keys.secret_for_writing();
                }
            }
            Step::RotateKey(agent) => {
                let newest = agents.iter().filter_map(|agent| agent.keys.generation).max();
                let own = &mut agents[agent].keys.generation;
                *own = if *own == newest { newest.map(|it| it + 1) } else { newest };
            }
            Step::LoseSecrets(agent) => {
                agents[agent].stop();
                agents[agent].keys.forget();
            }
            Step::SetClock(agent, minutes) => {
                agents[agent].stop();
                agents[agent].host.clock_error = TimeDelta::minutes(minutes);
            }
            Step::Save(agent) => {
                let Agent { host, keys, .. } = &mut agents[agent];
                save(store, &sides[side(agent)], *host, keys);
            }
            Step::CopyDisk => self.disk_copy = sides[0].clone(),
            Step::Break(kind) => self.cause_break(kind),
            Step::Split => {
                let second = self.start(self.disk_copy.clone());
                self.sides.truncate(1);
                self.sides.push(second);
            }
            Step::EndSplit(survivor) => *sides = vec![sides[side(survivor)].clone()],
            Step::WaitDays(days) => {
                store.now += TimeDelta::days(days);
                store.uploads.expire();
                // Only an outage keeps a running agent from the repository for so long.
                agents.iter_mut().filter(|agent| !agent.is_cut_off).for_each(Agent::stop);
            }
            Step::Prune(keep_last) => upkeep::prune(store, keep_last),
            Step::Copy => *store = upkeep::copy(store, None),
            Step::CopyRecent => {
                let newest = store.snapshots().next().map(|it| it.manifest.id.time());
                *store = upkeep::copy(store, newest.min(Some(store.now - upkeep::KEEP)));
            }
        }
    }

    /// Starts etcd on a disk.
    fn start(&mut self, disk: Etcd) -> Etcd {
        self.last_run += 1;
        Etcd { run: self.last_run, raft_index: disk.raft_index + 1, ..disk }
    }

    fn cause_break(&mut self, kind: Break) {
        let (current, now) = (self.sides[0].clone(), self.store.now);
        // etcd's own tools derive the ID of a cluster from its flags.
        let with_first_id = |disk: &Etcd| Etcd { id: Etcd::empty().id, ..disk.clone() };
        let disk = match kind {
            Break::Reset => Etcd::empty(),
            Break::RevertDisk => self.disk_copy.clone(),
            Break::DiskComesBack => self.replaced_disk.clone(),
            Break::StockRestore | Break::BumpedStockRestore => with_first_id(&self.disk_copy),
            Break::LosslessRestore => with_first_id(&current),
            Break::RestoreNow => {
                let Ok(restored) = restore_now(&self.store) else { return };
                let id = ClusterId(self.last_run as u64 + 2);
                Etcd { id, data: restored.data, ..Etcd::empty() }
            }
        };

        let mut etcd = self.start(disk);
        match kind {
            Break::StockRestore | Break::LosslessRestore => etcd.restore(None, now),
            Break::BumpedStockRestore => etcd.restore(Some(etcd.revision()), now),
            Break::RestoreNow => {
                let saved = self.store.snapshots().map(|it| it.etcd.revision());
                etcd.restore(saved.chain([etcd.revision()]).max(), now);
            }
            Break::Reset | Break::RevertDisk | Break::DiskComesBack => {}
        }
        (self.sides[0], self.replaced_disk) = (etcd, current);
    }
}
