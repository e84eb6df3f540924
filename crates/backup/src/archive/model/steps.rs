//! The steps of a history, and the seeded generator that chooses them.

/// An event. Every step is possible in every state, so that a history can be shortened freely.
///
/// There are three agents. During a split, agent 0 is on side 0, and the others are on side 1.
/// Otherwise all numbers mean the only cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// A side gets this many writes.
    Write(usize, u8),
    /// From now on, writes go to only three keys, so that a compaction leaves little evidence.
    HotKeys,
    /// From now on, nothing computes a HashKV.
    NoHashes,
    Compact(usize),
    /// A side compacts all but this many of its last revisions.
    CompactKeeping(usize, usize),
    /// An agent starts if necessary, and writes or spools the changes.
    Run(usize),
    /// An agent that cannot reach etcd uploads its spool.
    Upload(usize),
    Merge(usize),
    /// From now on, the storage backend has no conditional writes.
    IgnoreConditions,
    /// The agents' uploads succeed this many times, and then one stalls.
    StallAfter(usize),
    /// One of the stalled uploads arrives.
    Deliver(usize),
    Stop(usize),
    CutOff(usize),
    Reconnect(usize),
    /// An agent restarts as an older version, or as the current one if it was older.
    SwitchVersion(usize),
    /// All hosts get the first signing key, and remember the secret that comes from it.
    Sign,
    /// A host gets the newest signing key, or a new one if it has that. Its agent keeps running.
    RotateKey(usize),
    /// An agent restarts without the secrets in its local state.
    LoseSecrets(usize),
    /// An agent restarts with a clock that is this many minutes ahead.
    SetClock(usize, i64),
    /// The host of an agent saves a snapshot.
    Save(usize),
    /// Sets the state that later rollbacks and splits return to.
    CopyDisk,
    Break(Break),
    /// A second cluster with the same ID starts from the copy of the disk.
    Split,
    /// All sides but this one stop.
    EndSplit(usize),
    WaitDays(i64),
    /// Prunes with this value for `--keep-last`.
    Prune(u32),
    /// Copies the repository, and goes on with the copy.
    Copy,
    /// Like `Copy`, with `--since` set to the retention period, or else to the newest snapshot.
    CopyRecent,
}

/// An event that replaces the first cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Break {
    Reset,
    RevertDisk,
    /// etcd's own tool restores the copy of the disk.
    StockRestore,
    BumpedStockRestore,
    /// etcd's own tool restores the current state.
    LosslessRestore,
    /// etcdr restores `now` as a new cluster.
    RestoreNow,
    /// The cluster starts on the disk that the last break replaced.
    DiskComesBack,
}

/// The number of episodes in a history.
const EPISODES: usize = 5;

/// A SplitMix64 generator, which gives the same histories on every platform.
struct Rng(u64);

impl Rng {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((mixed ^ (mixed >> 31)) % limit as u64).unwrap()
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn write(&mut self, side: usize) -> Step {
        Step::Write(side, self.choose(&[1, 2, 3, 5, 8, 20]))
    }

    fn compaction(&mut self, side: usize) -> Step {
        let keeping = |revisions| Step::CompactKeeping(side, revisions);
        self.choose(&[Step::Compact(side), keeping(2), keeping(20)])
    }

    fn any_break(&mut self) -> Step {
        use Break::*;
        Step::Break(self.choose(&[
            Reset,
            RevertDisk,
            RevertDisk,
            StockRestore,
            BumpedStockRestore,
            LosslessRestore,
            RestoreNow,
            DiskComesBack,
        ]))
    }
}

pub(super) fn generate(seed: u64) -> Vec<Step> {
    let mut rng = Rng(seed);
    let mut steps = Vec::from_iter(rng.one_in(3).then_some(Step::HotKeys));
    steps.extend(rng.one_in(2).then_some(Step::NoHashes));
    let (has_old_writers, has_wrong_clocks) = (rng.one_in(5), rng.one_in(5));
    steps.extend((!has_old_writers).then_some(Step::Sign));
    steps.extend([rng.write(0), Step::Run(0), Step::CopyDisk]);

    for _ in 0..EPISODES {
        let agent = rng.below(2);
        if has_old_writers && rng.one_in(3) {
            steps.push(Step::SwitchVersion(agent));
        }
        if has_wrong_clocks && rng.one_in(3) {
            steps.push(Step::SetClock(agent, rng.choose(&[-120, -2, 0, 2, 120])));
        }
        // Leaving out steps gives the orders that no episode describes.
        let episode = episode(&mut rng);
        steps.extend(episode.into_iter().filter(|_| !rng.one_in(6)));
    }
    steps
}

/// Returns the history of [`generate`] with uploads that stall, and that arrive at any later step.
pub(super) fn generate_with_stalls(seed: u64, ignores_conditions: bool) -> Vec<Step> {
    use Step::*;
    let mut rng = Rng(!seed);
    let mut steps = Vec::from_iter(ignores_conditions.then_some(IgnoreConditions));
    // An object takes three uploads with a vote, and more after a conflict.
    let successes = if ignores_conditions { &[0, 1, 2, 2, 2, 3, 3, 4][..] } else { &[0, 0, 0, 1] };

    for step in generate(seed) {
        match step {
            Sign => {
                steps.push(step);
                continue;
            }
            // Older versions allow only one writer on such a storage backend.
            SwitchVersion(_) if ignores_conditions => {}
            Run(writer) | Merge(writer) | Upload(writer) if rng.one_in(3) => {
                steps.extend([StallAfter(rng.choose(successes)), step]);
                steps.extend(rng.one_in(4).then_some(Stop(writer)));
                for _ in 0..rng.below(4) {
                    let next = rng.below(3);
                    let stall = StallAfter(rng.choose(successes));
                    steps.extend(rng.one_in(3).then_some(stall));
                    steps.extend([rng.write(next), Run(next)]);
                    steps.extend(rng.one_in(4).then_some(Merge(next)));
                }
            }
            _ => steps.push(step),
        }
        let delivery = Deliver(rng.below(4));
        steps.extend(rng.one_in(4).then_some(delivery));
    }
    steps.extend([Deliver(0); 3]);
    steps
}

/// Returns a signed history in which hosts rotate their keys one by one, and lose their secrets in
/// every second one. Every third one has uploads that stall.
pub(super) fn generate_with_key_changes(seed: u64) -> Vec<Step> {
    use Step::*;
    let mut rng = Rng(seed.rotate_left(32));
    let mut steps = vec![Sign];
    let loses_secrets = rng.one_in(2);
    for step in if rng.one_in(3) { generate_with_stalls(seed, false) } else { generate(seed) } {
        match step {
            Sign | SwitchVersion(_) => continue,
            Run(host) | Save(host) | Upload(host) if rng.one_in(6) => {
                steps.push(RotateKey(host));
                steps.extend(rng.one_in(2).then_some(Stop(host)));
                steps.extend((loses_secrets && rng.one_in(2)).then_some(LoseSecrets(host)));
            }
            _ => {}
        }
        steps.push(step);
    }
    steps
}

/// Returns some steps that belong together.
fn episode(rng: &mut Rng) -> Vec<Step> {
    use Step::*;
    let one = rng.below(2);
    let other = 1 - one;
    match rng.below(16) {
        0 | 1 => vec![rng.write(one), Run(one), rng.choose(&[Merge(one), Run(other), CopyDisk])],
        2 => vec![rng.write(one), Save(one)],
        3 => vec![Stop(one), rng.write(one), rng.compaction(one), rng.write(one), Run(one)],
        4..7 => {
            let noticed = rng.choose(&[Run(one), Run(one), Save(one)]);
            let compaction = rng.compaction(0);
            let between = rng.choose(&[compaction, Stop(one), Stop(one)]);
            vec![rng.write(0), Run(one), rng.any_break(), rng.write(0), between, noticed]
        }
        7 | 8 => vec![Run(one), CutOff(one), rng.write(one), Run(one)],
        9 => vec![Reconnect(one), Upload(one), Reconnect(other), Run(other)],
        // The spools divide the same changes at different revisions.
        10 => {
            let mut steps = vec![Run(one), Run(other), CutOff(0), CutOff(1)];
            for _ in 0..4 {
                steps.extend([rng.write(0), Run(rng.below(2))]);
            }
            for agent in [one, other] {
                steps.extend([Reconnect(agent), rng.choose(&[Run(agent), Upload(agent)])]);
            }
            steps
        }
        11 | 12 => {
            let outage = rng.choose(&[CutOff(0), Stop(1)]);
            let second = rng.choose(&[Run(1), Run(1), Save(1)]);
            let mut steps = vec![Run(0), CopyDisk, Split, outage, rng.write(0), Run(0)];
            steps.extend([rng.write(1), second, Reconnect(0), rng.write(0), Run(0), EndSplit(one)]);
            steps
        }
        13 if one == 0 => vec![Copy],
        13 => vec![WaitDays(10), rng.write(one), Save(one), CopyRecent],
        _ => {
            let keep_last = rng.choose(&[1, 2]);
            let mut steps = Vec::new();
            for days in [rng.choose(&[2, 10]), 10] {
                steps.extend([WaitDays(days), rng.write(one), Save(one), Prune(keep_last)]);
            }
            steps
        }
    }
}
