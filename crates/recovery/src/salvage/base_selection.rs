//! Selects the base database on which a WAL is replayed.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use etcdr_restore_engine::salvage::{
    Agreement, Base, Comparison, Condition, RecordSample, Replay, ReplayLimits, compare_with_wal,
    is_unusable_database, newest_revision_on_any_page,
};
use etcdr_restore_engine::wal::survey::{Damage, Survey, Tail};
use etcdr_restore_engine::{Error, Result};
use etcdr_schemas::report::{RejectedBase, RevisionRange, Salvage, SalvageBase, StopReason};
use etcdr_schemas::{Progress, Revision};

use super::forced::{self, PossibleTails};
use super::member_dir::MemberDir;

/// The result of searching for the base whose replay recovers the most data.
pub(crate) struct ReplayBaseSelection {
    pub(crate) wal_survey: Survey,
    /// The replay on the best base, or `None` if no base is usable.
    pub(crate) best_replay: Option<Replay>,
    /// The comparison of the best base with the WAL. An empty base has none.
    pub(super) comparison: Option<Comparison>,
    /// The entries that etcd may have applied to the best base.
    pub(super) tails: PossibleTails,
    /// The reason why the member's database is not the result of its WAL, if it is readable.
    pub(super) database_conflict: Option<String>,
    pub(crate) rejected_bases: Vec<RejectedBase>,
    /// The highest revision on any page of the member's database, if that database was rejected.
    pub(crate) newest_readable_revision: Option<Revision>,
}

/// The decision about a candidate base.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ReplayBaseVerdict {
    /// Replay the WAL on this base.
    Use,
    /// Use this base only if no other base recovers as much, for the given reason.
    UseAsLastResort(String),
    /// Like `UseAsLastResort`, but without the WAL, because the base contradicts it. The later
    /// entries could have other effects on this base than they had in etcd.
    UseAsLastResortWithoutWal(String),
    /// Use this base without the WAL and stop searching, because the WAL does not belong to it.
    UseWithoutWal(String),
    /// Do not use this base, for the given reason.
    Reject(String),
}

impl ReplayBaseSelection {
    /// Tries the bases in a data directory, from the most to the least trustworthy. A later base is
    /// selected only if its replay reaches a higher Raft index.
    pub(crate) fn from_directory(
        dir: &MemberDir,
        allow_empty_base: bool,
        scratch: &Path,
        progress: &dyn Progress,
    ) -> Result<Self> {
        dir.require_etcd_stopped()?;
        let mut search = ReplayBaseSearch::new(dir, scratch, progress);

        search.consider_base(SalvageBase::Database, &dir.database)?;
        let is_database_rejected = !search.selection.rejected_bases.is_empty();
        if is_database_rejected {
            search.consider_base(SalvageBase::DatabaseWithoutFreelist, &dir.database)?;
        }
        for path in dir.snap_db_files() {
            search.consider_base(SalvageBase::SnapDb, &path)?;
        }
        if is_database_rejected {
            search.consider_base(SalvageBase::OlderMetaPage, &dir.database)?;
            search.consider_last_resorts(allow_empty_base)?;
            search.selection.newest_readable_revision = newest_revision_on_any_page(&dir.database);
        }
        Ok(search.selection)
    }

    /// Replays the WAL in `dir` on a snapshot. Fails if the WAL does not continue that snapshot.
    pub(crate) fn from_snapshot(
        snapshot: &Path,
        dir: &MemberDir,
        scratch: &Path,
        progress: &dyn Progress,
    ) -> Result<Self> {
        dir.require_etcd_stopped()?;
        let mut search = ReplayBaseSearch::new(dir, scratch, progress);
        search.consider_base(SalvageBase::Snapshot, snapshot)?;

        match search.selection.rejected_bases.pop() {
            Some(RejectedBase { reason, .. }) => {
                Err(Error::WalMismatch { path: dir.wal.clone(), reason })
            }
            None => Ok(search.selection),
        }
    }

    /// Repeats the replay without the entries that are not known to be committed.
    pub(super) fn replay_committed_only(
        mut self,
        scratch: &Path,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let Some((replay, mut tail)) = self.best_replay.take().zip(self.tails.0.first().cloned())
        else {
            return Ok(self);
        };

        tail.last = tail.last.min(tail.commit).max(replay.base().index());
        tail.damage = Some(Damage {
            reason: StopReason::Overwritten,
            message: "a backup contradicts the uncommitted entries that follow, which means that \
                      a new leader has replaced them"
                .to_owned(),
        });

        let replayer = forced::Replayer { wal: &self.wal_survey, scratch, progress };
        let replay = replayer.replay(replay, &tail)?;
        Ok(Self { best_replay: Some(replay), ..self })
    }

    /// Returns the report of the best replay, or `None` if no base is usable.
    pub(crate) fn salvage_report(&self) -> Option<Salvage> {
        let replay = self.best_replay.as_ref()?;
        let salvage = replay.report();
        // Nothing else shows that the member did not start with an empty database.
        let named = (salvage.base == SalvageBase::Empty).then(|| replay.named_revision());
        let first = Revision(salvage.revision.0.saturating_add(1));
        let newest = self.newest_readable_revision.max(named).filter(|newest| *newest >= first);
        Some(Salvage {
            lost_revisions: newest.map(|last| RevisionRange { first, last }).into_iter().collect(),
            rejected_bases: self.rejected_bases.clone(),
            ..salvage
        })
    }
}

/// The state of a search for the best base.
struct ReplayBaseSearch<'a> {
    selection: ReplayBaseSelection,
    /// The base to use if no other recovers as much, if any.
    last_resort: Option<ExaminedReplayBase>,
    /// The member's database, and a sample of its records once that is needed.
    stored_records: (PathBuf, OnceLock<RecordSample>),
    is_finished: bool,
    scratch_dir: &'a Path,
    progress: &'a dyn Progress,
}

impl<'a> ReplayBaseSearch<'a> {
    fn new(dir: &MemberDir, scratch: &'a Path, progress: &'a dyn Progress) -> Self {
        let wal = Survey::from_dir(&dir.wal);
        let selection = ReplayBaseSelection {
            wal_survey: wal,
            best_replay: None,
            comparison: None,
            tails: PossibleTails::default(),
            database_conflict: None,
            rejected_bases: Vec::new(),
            newest_readable_revision: None,
        };
        Self {
            selection,
            last_resort: None,
            stored_records: (dir.database.clone(), OnceLock::new()),
            is_finished: false,
            scratch_dir: scratch,
            progress,
        }
    }

    /// Examines the base at `path`, and either keeps it as the best so far or records its
    /// rejection.
    fn consider_base(&mut self, kind: SalvageBase, path: &Path) -> Result<()> {
        let (mut examined, replay) = match self.check_and_replay_base(kind, path) {
            Ok(Some(examined)) => examined,
            Ok(None) => return Ok(()),
            Err(error) if is_unusable_database(&error) && kind != SalvageBase::Snapshot => {
                self.reject_base(kind, error.to_string());
                return Ok(());
            }
            Err(error) => return Err(error),
        };

        if examined.verdict == ReplayBaseVerdict::Use
            && let (Ok(replay), Some(comparison)) = (&replay, &examined.comparison)
            && let Some(reason) = self.find_hidden_conflict(replay, comparison, path)?
        {
            examined.verdict = if kind == SalvageBase::Database {
                ReplayBaseVerdict::UseAsLastResortWithoutWal(reason)
            } else {
                ReplayBaseVerdict::Reject(reason)
            };
        }

        match examined.verdict.clone() {
            ReplayBaseVerdict::Use => {
                let replay = replay?.with_checked_base(examined.base);
                return self.keep_if_better(replay, examined.comparison);
            }
            ReplayBaseVerdict::UseAsLastResort(reason) => {
                self.reject_base(kind, reason);
                self.last_resort = Some(examined);
            }
            ReplayBaseVerdict::UseAsLastResortWithoutWal(reason) => {
                self.selection.database_conflict = Some(reason.clone());
                self.reject_base(kind, reason);
                self.last_resort = Some(examined);
            }
            ReplayBaseVerdict::UseWithoutWal(reason) => {
                let message = format!("the WAL does not belong to the database: {reason}");
                self.keep_without_wal(examined.base, message);
                self.is_finished = true;
            }
            ReplayBaseVerdict::Reject(reason) => self.reject_base(kind, reason),
        }
        Ok(())
    }

    /// Looks for other evidence against a base if its comparison with the WAL left requests
    /// undecided. A snapshot needs none, because it has checksums.
    fn find_hidden_conflict(
        &self,
        replay: &Replay,
        comparison: &Comparison,
        path: &Path,
    ) -> Result<Option<String>> {
        let kind = replay.base().kind();
        if comparison.undecided_requests == 0
            || kind == SalvageBase::Snapshot
            || replay.report().stop.is_some()
            || replay.base().possible_tails(&self.selection.wal_survey)?.len() > 1
        {
            return Ok(None);
        }

        if comparison.unchecked_revision.is_none() && self.differs_from_whole_wal(replay)? {
            return Ok(Some("a replay of the whole WAL results in other keys".to_owned()));
        }
        if kind == SalvageBase::Database {
            self.find_lost_revisions(replay, path)
        } else {
            Ok(None)
        }
    }

    /// Returns `true` if the WAL alone reaches the revision of `replay`, but never with its keys.
    fn differs_from_whole_wal(&self, replay: &Replay) -> Result<bool> {
        let Some(checksum) = replay.live_keys_checksum()? else { return Ok(false) };
        let (wal, scratch) = (&self.selection.wal_survey, self.scratch_dir);
        let mut differs = false;
        for tail in Base::empty(scratch)?.possible_tails(wal)? {
            let (empty, limits) = (Base::empty(scratch)?, ReplayLimits::default());
            let whole = Replay::run(empty, wal, &tail, limits, scratch, self.progress)?;
            let report = whole.report();
            if report.stop.is_some() || whole.live_keys_checksum()?.is_none_or(|it| it == checksum)
            {
                return Ok(false);
            }
            differs |= report.revision == replay.report().revision;
        }
        Ok(differs)
    }

    /// Looks for revisions that the member's database has lost, on the pages of its earlier
    /// transactions.
    fn find_lost_revisions(&self, replay: &Replay, path: &Path) -> Result<Option<String>> {
        let wal = &self.selection.wal_survey;
        let result = replay.report();
        let sample = self.stored_records.1.get_or_init(|| RecordSample::read(path));
        let matches = replay.compare_with_sample(sample)?;
        if matches.different + matches.later > 0 {
            let revision = replay.base().facts().revision;
            return Ok(Some(format!(
                "its file has records after revision {revision} that the WAL does not reproduce"
            )));
        }

        let replay_on_older_tree = || -> Result<Option<Revision>> {
            let Some(base) = Base::open(SalvageBase::OlderMetaPage, path, self.scratch_dir)? else {
                return Ok(None);
            };
            let older = self.replay_wal(base, self.progress)?;
            let report = older.report();
            let reaches_more = report.stop.is_none()
                && report.revision > result.revision
                && older.base().possible_tails(wal)?.len() == 1
                && self.check_base(older.into_base())?.verdict == ReplayBaseVerdict::Use;
            Ok(reaches_more.then_some(report.revision))
        };
        match replay_on_older_tree() {
            Err(error) if is_unusable_database(&error) => Ok(None),
            reached => Ok(reached?.map(|revision| {
                format!(
                    "a replay on its previous transaction reaches the later revision {revision}"
                )
            })),
        }
    }

    /// Checks a base while replaying the WAL on it in parallel, because most bases turn out to be
    /// usable. Returns `None` if the base does not exist or cannot improve on the best one so far.
    /// The replay is meaningful only with [`ReplayBaseVerdict::Use`].
    fn check_and_replay_base(
        &self,
        kind: SalvageBase,
        path: &Path,
    ) -> Result<Option<(ExaminedReplayBase, Result<Replay>)>> {
        let open = || Base::open(kind, path, self.scratch_dir);
        let Some(base) = open()?.filter(|base| self.could_improve_on_best(base)) else {
            return Ok(None);
        };
        let Some(unchecked) = open()? else { return Ok(None) };

        let background =
            BackgroundProgress { foreground: self.progress, is_cancelled: false.into() };
        std::thread::scope(|scope| {
            let replay = scope.spawn(|| self.replay_wal(unchecked, &background));
            let examined = self.check_base(base);
            let is_used = examined.as_ref().is_ok_and(|it| it.verdict == ReplayBaseVerdict::Use);
            background.is_cancelled.store(!is_used, Ordering::Relaxed);

            self.progress.begin("replay WAL", None);
            let replay = replay.join().unwrap_or(Err(Error::Stopped));
            self.progress.end();
            Ok(Some((examined?, replay)))
        })
    }

    /// Checks the integrity of a base and its agreement with the WAL.
    fn check_base(&self, mut base: Base) -> Result<ExaminedReplayBase> {
        let wal = &self.selection.wal_survey;
        let condition = base.check(self.progress)?;
        if let Condition::Corrupt(reason) = condition {
            let verdict = ReplayBaseVerdict::Reject(reason);
            return Ok(ExaminedReplayBase { base, verdict, comparison: None });
        }

        self.progress.begin("compare with WAL", None);
        let comparison = compare_with_wal(&base, wal, self.progress);
        self.progress.end();
        let comparison = comparison?;

        let candidate = ReplayBaseFacts {
            kind: base.kind(),
            condition,
            wal_agreement: comparison.agreement.clone(),
            is_foreign_wal: comparison.is_foreign_wal,
            wal_tail: wal.tail(base.index()),
            has_consistent_index: base.index() > 0,
            is_written_by_etcdr: base.is_rebuilt(),
            has_mvcc_records: base.facts().revision > Revision::FIRST,
            wal_has_entries: wal.position().is_some(),
            wal_starts_at_bootstrap: wal.starts_at_bootstrap(),
        };
        Ok(ExaminedReplayBase { base, verdict: candidate.verdict(), comparison: Some(comparison) })
    }

    /// Tries an empty database, and then the base that was set aside as a last resort.
    fn consider_last_resorts(&mut self, allow_empty_base: bool) -> Result<()> {
        let wal = &self.selection.wal_survey;
        let empty = Base::empty(self.scratch_dir)?;
        let rejection = if wal.is_from_restore() {
            Some(
                "the cluster was restored from a snapshot, and the WAL does not contain that \
                 snapshot's keys"
                    .to_owned(),
            )
        } else if !wal.starts_at_bootstrap() {
            let damage = wal.tail(0).damage.map(|damage| damage.message);
            Some(damage.unwrap_or_else(|| "the WAL has no entry from a leader".to_owned()))
        } else {
            (!allow_empty_base).then(|| "it is used only when requested explicitly".to_owned())
        };
        match rejection {
            _ if !self.could_improve_on_best(&empty) => {}
            Some(reason) => self.reject_base(SalvageBase::Empty, reason),
            None => self.keep_if_better(self.replay_wal(empty, self.progress)?, None)?,
        }

        let last_resort = self.last_resort.take().filter(|it| self.could_improve_on_best(&it.base));
        let Some(ExaminedReplayBase { base, verdict, comparison }) = last_resort else {
            return Ok(());
        };
        let ReplayBaseVerdict::UseAsLastResortWithoutWal(reason) = verdict else {
            return self.keep_if_better(self.replay_wal(base, self.progress)?, comparison);
        };
        if self.is_beyond_best(base.index()) {
            self.keep_without_wal(base, format!("the database contradicts the WAL: {reason}"));
        }
        Ok(())
    }

    /// Returns `true` if the WAL reaches further from `base` than from the best base, or if `base`
    /// is already past the index at which the best replay stopped.
    fn could_improve_on_best(&self, base: &Base) -> bool {
        let Some(best) = &self.selection.best_replay else { return true };
        let reachable_index = |base: &Base| self.selection.wal_survey.tail(base.index()).last;
        !self.is_finished
            && (reachable_index(base) > reachable_index(best.base())
                || self.is_beyond_best(base.index()))
    }

    fn is_beyond_best(&self, index: u64) -> bool {
        self.selection.best_replay.as_ref().is_none_or(|best| index > best.report().last_index.0)
    }

    fn replay_wal(&self, base: Base, progress: &dyn Progress) -> Result<Replay> {
        let wal = &self.selection.wal_survey;
        let tail = wal.tail(base.index());
        Replay::run(base, wal, &tail, ReplayLimits::default(), self.scratch_dir, progress)
    }

    fn keep_if_better(&mut self, replay: Replay, comparison: Option<Comparison>) -> Result<()> {
        if !self.is_beyond_best(replay.report().last_index.0) {
            return Ok(());
        }

        let (path, sample) = &self.stored_records;
        let sample = || sample.get_or_init(|| RecordSample::read(path));
        let replayer = forced::Replayer {
            wal: &self.selection.wal_survey,
            scratch: self.scratch_dir,
            progress: self.progress,
        };
        let (replay, tails) = replayer.decide_from_database(replay, &sample)?;

        // The WAL of a member that started on a copied database also begins at entry 1.
        if replay.base().kind() == SalvageBase::Empty {
            let matches = replay.compare_with_sample(sample())?;
            if matches.different > matches.equal {
                let reason = "the WAL alone does not produce the records in the database, so the \
                              member probably started on a copied database";
                self.reject_base(SalvageBase::Empty, reason.to_owned());
                return Ok(());
            }
        }

        self.selection.best_replay = Some(replay);
        self.selection.comparison = comparison;
        self.selection.tails = tails;
        Ok(())
    }

    fn keep_without_wal(&mut self, base: Base, message: String) {
        let damage = Damage { reason: StopReason::Mismatch, message };
        let stop = self.selection.wal_survey.stop_after(base.index(), damage);
        self.selection.best_replay = Some(Replay::none(base, Some(stop)));
        self.selection.comparison = None;
        self.selection.tails = PossibleTails::default();
    }

    fn reject_base(&mut self, base: SalvageBase, reason: String) {
        self.selection.rejected_bases.push(RejectedBase { base, reason });
    }
}

/// A base with its verdict.
struct ExaminedReplayBase {
    base: Base,
    verdict: ReplayBaseVerdict,
    /// The comparison with the WAL, unless the base is unreadable.
    comparison: Option<Comparison>,
}

/// A progress reporter for a replay that runs during a check. It displays nothing, and can cancel
/// the replay.
struct BackgroundProgress<'a> {
    foreground: &'a dyn Progress,
    is_cancelled: AtomicBool,
}

impl Progress for BackgroundProgress<'_> {
    fn begin(&self, _: &'static str, _: Option<u64>) {}
    fn advance(&self, _: u64) {}
    fn end(&self) {}

    fn go_on(&self) -> io::Result<()> {
        if self.is_cancelled.load(Ordering::Relaxed) {
            return Err(io::Error::other("the base was rejected"));
        }
        self.foreground.go_on()
    }
}

/// The facts about a readable base that determine its verdict.
struct ReplayBaseFacts {
    kind: SalvageBase,
    condition: Condition,
    wal_agreement: Agreement,
    /// Whether the member or the term shows that the WAL belongs to another timeline.
    is_foreign_wal: bool,
    /// The WAL entries that follow the base's consistent index.
    wal_tail: Tail,
    /// Whether the base has a consistent index, which marks the last Raft entry applied to it.
    has_consistent_index: bool,
    has_mvcc_records: bool,
    /// Whether etcdr wrote the base and etcd has never opened it, as for an exported point in time.
    is_written_by_etcdr: bool,
    wal_has_entries: bool,
    wal_starts_at_bootstrap: bool,
}

impl ReplayBaseFacts {
    fn verdict(self) -> ReplayBaseVerdict {
        let is_current_database =
            matches!(self.kind, SalvageBase::Database | SalvageBase::DatabaseWithoutFreelist);
        if is_current_database {
            return self.verdict_for_current_database();
        }
        self.rejection_reason().map_or(ReplayBaseVerdict::Use, ReplayBaseVerdict::Reject)
    }

    /// Returns the verdict for the member's current database. etcd itself would start from this
    /// database, so it is used unless there is evidence against it.
    fn verdict_for_current_database(self) -> ReplayBaseVerdict {
        // If the database is missing, etcd creates an empty one and then fails to start.
        let is_new = !self.has_consistent_index && !self.has_mvcc_records;
        if is_new && self.wal_has_entries && !self.wal_starts_at_bootstrap {
            return ReplayBaseVerdict::Reject(
                "it is empty, and the WAL does not contain the cluster's first writes".to_owned(),
            );
        }

        match (self.condition, self.wal_agreement) {
            (Condition::Corrupt(reason), _) => ReplayBaseVerdict::Reject(reason),
            (_, Agreement::Mismatch(reason)) if self.is_foreign_wal => {
                ReplayBaseVerdict::UseWithoutWal(reason)
            }
            _ if !self.has_consistent_index && self.has_mvcc_records && self.wal_has_entries => {
                ReplayBaseVerdict::UseWithoutWal("it has no consistent index".to_owned())
            }
            (_, Agreement::Mismatch(reason)) => {
                ReplayBaseVerdict::UseAsLastResortWithoutWal(reason)
            }
            (Condition::Questionable(reason), _) => ReplayBaseVerdict::UseAsLastResort(reason),
            (Condition::Intact | Condition::HasHoles(_), _) => ReplayBaseVerdict::Use,
        }
    }

    /// Returns the reason to reject a base other than the current database. Such a base must be
    /// intact and must match the WAL.
    fn rejection_reason(self) -> Option<String> {
        let is_snapshot = self.kind == SalvageBase::Snapshot;
        if is_snapshot && self.is_written_by_etcdr {
            return Some(
                "it is a point in time or was rewritten, not a snapshot from etcd".to_owned(),
            );
        }
        if !self.has_consistent_index {
            return Some("it has no consistent index".to_owned());
        }

        match self.condition {
            Condition::Intact => {}
            // Missing revisions are suspicious only under the older meta page, because the pages of
            // its tree may have been reused. The other bases are files that etcd wrote in full.
            Condition::HasHoles(_) if self.kind != SalvageBase::OlderMetaPage => {}
            Condition::HasHoles(reason)
            | Condition::Questionable(reason)
            | Condition::Corrupt(reason) => {
                return Some(reason);
            }
        }

        match self.wal_agreement {
            Agreement::Confirmed => None,
            Agreement::NoEvidence if !is_snapshot => None,
            Agreement::NoEvidence | Agreement::Unconfirmed => Some(
                "its newest records do not match any WAL entry before its consistent index"
                    .to_owned(),
            ),
            Agreement::NotCovered => {
                let cause = self.wal_tail.damage.map(|damage| format!(": {}", damage.message));
                Some(format!(
                    "the WAL does not cover its consistent index{}",
                    cause.unwrap_or_default()
                ))
            }
            Agreement::Mismatch(reason) => Some(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use SalvageBase::{Database, OlderMetaPage, SnapDb, Snapshot};

    use super::*;

    #[test]
    fn less_trusted_bases_require_more_evidence() {
        // Each case modifies a candidate, and lists the expected verdicts for the database, a
        // `*.snap.db` file, the older meta page and a snapshot.
        type Case = (fn(&mut ReplayBaseFacts), &'static str);
        let cases: [Case; 12] = [
            (|_| {}, "use use use use"),
            (|base| base.is_written_by_etcdr = true, "use use use reject"),
            (|base| base.wal_agreement = Agreement::NoEvidence, "use use use reject"),
            (|base| base.condition = Condition::HasHoles(String::new()), "use use reject use"),
            (|base| base.wal_agreement = Agreement::Unconfirmed, "use reject reject reject"),
            (|base| base.wal_agreement = Agreement::NotCovered, "use reject reject reject"),
            (
                |base| base.wal_agreement = Agreement::Mismatch(String::new()),
                "last-alone reject reject reject",
            ),
            (
                |base| {
                    base.wal_agreement = Agreement::Mismatch(String::new());
                    base.is_foreign_wal = true;
                },
                "alone reject reject reject",
            ),
            (|base| base.has_consistent_index = false, "alone reject reject reject"),
            (
                |base| base.condition = Condition::Questionable(String::new()),
                "last reject reject reject",
            ),
            (
                |base| (base.has_consistent_index, base.has_mvcc_records) = (false, false),
                "reject reject reject reject",
            ),
            (
                |base| {
                    (base.has_consistent_index, base.has_mvcc_records) = (false, false);
                    base.wal_starts_at_bootstrap = true;
                },
                "use reject reject reject",
            ),
        ];

        for (number, (change, expected)) in cases.into_iter().enumerate() {
            let verdicts = [Database, SnapDb, OlderMetaPage, Snapshot].map(|kind| {
                let mut candidate = ReplayBaseFacts {
                    kind,
                    condition: Condition::Intact,
                    wal_agreement: Agreement::Confirmed,
                    is_foreign_wal: false,
                    wal_tail: Survey::default().tail(0),
                    has_consistent_index: true,
                    has_mvcc_records: true,
                    is_written_by_etcdr: false,
                    wal_has_entries: true,
                    wal_starts_at_bootstrap: false,
                };
                change(&mut candidate);
                match candidate.verdict() {
                    ReplayBaseVerdict::Use => "use",
                    ReplayBaseVerdict::UseAsLastResort(_) => "last",
                    ReplayBaseVerdict::UseAsLastResortWithoutWal(_) => "last-alone",
                    ReplayBaseVerdict::UseWithoutWal(_) => "alone",
                    ReplayBaseVerdict::Reject(_) => "reject",
                }
            });
            assert_eq!(verdicts.join(" "), expected, "case {number}");
        }
    }
}
