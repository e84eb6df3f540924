//! Checks a replay against the backups, and describes its result.
//!
//! `restore` and `recover` carry out this plan, and `inspect` predicts their result from it.

use std::path::Path;
use std::sync::Arc;

use etcdr_restore_engine::Error as EngineError;
use etcdr_restore_engine::salvage::Replay;
use etcdr_schemas::lineage::Relation;
use etcdr_schemas::report::Salvage;
use etcdr_schemas::{Notice, Progress, RaftIndex};
use tokio::task::spawn_blocking;

use super::backups::NewestBackups;
use super::base_selection::ReplayBaseSelection;
use super::forced::Replayer;
use super::notices;
use crate::Error;

/// The description of a replay that a restore would write.
pub(crate) struct ReplayPlan {
    pub(crate) salvage: Salvage,
    pub(crate) notices: Vec<Notice>,
    /// The relation between the result and the newest backup, if that backup has a higher revision
    /// than the committed entries.
    pub(crate) relation: Option<Relation>,
    /// Whether the WAL has entries whose effect on the result could not be established.
    pub(super) is_uncertain: bool,
}

impl ReplayPlan {
    /// Completes a selection that has a usable base. Returns the plan and its replay.
    pub(crate) async fn new(
        selection: ReplayBaseSelection,
        backups: Option<&NewestBackups>,
        scratch: &Path,
        progress: &Arc<dyn Progress>,
    ) -> Result<(Self, Replay), Error> {
        let mut selection = selection;
        let mut relation = None;
        let mut unchecked = None;
        if let Some(backups) = backups {
            let check = BackupCheck { backups, scratch, progress };
            selection = check.decide_discarded_entries(selection).await?;
            (selection, relation, unchecked) = check.drop_overwritten_entries(selection).await?;
        }

        let salvage = selection.salvage_report().ok_or(EngineError::Stopped)?;
        let mut notices = notices::wal_replay_notices(&salvage, &selection);
        notices.extend(unchecked);
        let is_uncertain = notices::is_uncertain(&selection);
        Ok((Self { salvage, notices, relation, is_uncertain }, take_replay(&mut selection)?))
    }
}

/// Returns `true` if a replay on a snapshot that reaches `last_index` is preferable to the replay
/// on a local base. On a tie, only the member's intact database wins, because a snapshot has
/// checksums.
pub fn prefers_snapshot(local: Option<&Salvage>, last_index: RaftIndex) -> bool {
    local.is_none_or(|local| {
        last_index > local.last_index
            || last_index == local.last_index && !notices::is_intact_database(local)
    })
}

fn take_replay(selection: &mut ReplayBaseSelection) -> Result<Replay, EngineError> {
    selection.best_replay.take().ok_or(EngineError::Stopped)
}

/// The comparisons that can change which entries are replayed.
struct BackupCheck<'a> {
    backups: &'a NewestBackups,
    scratch: &'a Path,
    progress: &'a Arc<dyn Progress>,
}

impl BackupCheck<'_> {
    /// Keeps only the possible tails whose result has the same lineage as the newest backup, if
    /// there are any.
    async fn decide_discarded_entries(
        &self,
        mut selection: ReplayBaseSelection,
    ) -> Result<ReplayBaseSelection, Error> {
        if !selection.tails.is_undecided() {
            return Ok(selection);
        }

        let mut relations = Vec::new();
        for position in 0..selection.tails.0.len() {
            // The selection arrives with the replay of its first tail.
            if position > 0 {
                selection = self.replay_tail(selection, position).await?;
            }
            let (replay, relation) = self.backups.relate_to(take_replay(&mut selection)?).await?;
            selection.best_replay = Some(replay);
            relations.push(relation);
        }

        if relations.contains(&Relation::Continues) {
            let mut relations = relations.into_iter();
            selection.tails.0.retain(|_| relations.next().is_some_and(|it| !it.is_break()));
        }
        self.replay_tail(selection, 0).await
    }

    /// Drops the uncommitted entries if a backup contradicts them. Also returns the relation to a
    /// later backup, and a notice if the comparison failed.
    async fn drop_overwritten_entries(
        &self,
        mut selection: ReplayBaseSelection,
    ) -> Result<(ReplayBaseSelection, Option<Relation>, Option<Notice>), Error> {
        let mut replay = take_replay(&mut selection)?;
        let mut relation = None;
        if self.backups.newest_recovery_point().1 > replay.committed_revision() {
            let related = self.backups.relate_to(replay).await?;
            (replay, relation) = (related.0, Some(related.1));
        }

        // The records of another lineage cannot contradict this WAL.
        let mut is_contradicted = Ok(false);
        if !relation.is_some_and(Relation::is_break) {
            (replay, is_contradicted) = self.backups.check_uncommitted_revisions(replay).await?;
        }
        selection.best_replay = Some(replay);

        if matches!(is_contradicted, Ok(true)) {
            let scratch = self.scratch.to_owned();
            let progress = Arc::clone(self.progress);
            let replay = move || selection.replay_committed_only(&scratch, progress.as_ref());
            selection = spawn_blocking(replay).await??;
        }
        Ok((
            selection,
            relation,
            is_contradicted.err().as_ref().map(notices::unchecked_backups_notice),
        ))
    }

    /// Repeats the replay with the possible tail at `position`.
    async fn replay_tail(
        &self,
        mut selection: ReplayBaseSelection,
        position: usize,
    ) -> Result<ReplayBaseSelection, Error> {
        let scratch = self.scratch.to_owned();
        let progress = Arc::clone(self.progress);
        let replay = move || {
            let earlier = take_replay(&mut selection)?;
            let tail = selection.tails.0.get(position).ok_or(EngineError::Stopped)?;
            let wal = &selection.wal_survey;
            let replayer = Replayer { wal, scratch: &scratch, progress: progress.as_ref() };
            selection.best_replay = Some(replayer.replay(earlier, tail)?);
            Ok(selection)
        };
        spawn_blocking(replay).await?
    }
}
