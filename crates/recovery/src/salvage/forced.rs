//! Decides whether etcd had applied the WAL entries that `--force-new-cluster` discarded.
//!
//! The WAL does not record this, so each possibility is replayed and compared with other data.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use etcdr_restore_engine::Result;
use etcdr_restore_engine::salvage::{RecordSample, Replay, ReplayLimits};
use etcdr_restore_engine::wal::survey::{Survey, Tail};
use etcdr_schemas::Progress;
use etcdr_schemas::report::Salvage;

/// The sequences of entries that etcd may have applied to a base, each with a different result. The
/// first is the most plausible one, and is the one that was replayed.
#[derive(Default)]
pub(super) struct PossibleTails(pub(super) Vec<Tail>);

impl PossibleTails {
    pub(super) const fn is_undecided(&self) -> bool {
        self.0.len() > 1
    }

    /// Returns `true` if the replayed tail has any discarded entries.
    pub(super) fn includes_discarded(&self, wal: &Survey, salvage: &Salvage) -> bool {
        self.0.first() != Some(&wal.tail(salvage.base_index.0))
    }
}

/// Repeats a replay with other entries.
pub(super) struct Replayer<'a> {
    pub(super) wal: &'a Survey,
    pub(super) scratch: &'a Path,
    pub(super) progress: &'a dyn Progress,
}

impl Replayer<'_> {
    pub(super) fn replay(&self, earlier: Replay, tail: &Tail) -> Result<Replay> {
        let limits = ReplayLimits::default();
        Replay::run(earlier.into_base(), self.wal, tail, limits, self.scratch, self.progress)
    }

    /// Rules out the tails that the readable records of the member's database contradict, and
    /// returns the replay of the most plausible tail. `replay` must have no discarded entries.
    pub(super) fn decide_from_database<'s>(
        &self,
        mut replay: Replay,
        sample: &dyn Fn() -> &'s RecordSample,
    ) -> Result<(Replay, PossibleTails)> {
        let tails = replay.base().possible_tails(self.wal)?;
        if tails.len() == 1 {
            return Ok((replay, PossibleTails(tails)));
        }

        let mut digests = BTreeSet::new();
        let mut ranked = Vec::new();
        for (position, tail) in tails.into_iter().enumerate() {
            if position > 0 {
                replay = self.replay(replay, &tail)?;
            }
            let report = replay.report();
            let matches = replay.compare_with_sample(sample())?;
            let conflicts =
                matches.different + if report.stop.is_none() { matches.later } else { 0 };
            // With the wrong tail, later transactions fail, because they compare revisions.
            if digests.insert(*replay.data_digest().as_bytes()) {
                ranked.push(((conflicts, Reverse(report.revision)), tail));
            }
        }

        ranked.sort_by_key(|(rank, _)| *rank);
        if ranked.first().is_some_and(|((conflicts, _), _)| *conflicts == 0) {
            ranked.retain(|((conflicts, _), _)| *conflicts == 0);
        }
        let tails: Vec<_> = ranked.into_iter().map(|(_, tail)| tail).collect();
        if let Some(best) = tails.first() {
            replay = self.replay(replay, best)?;
        }
        Ok((replay, PossibleTails(tails)))
    }
}
