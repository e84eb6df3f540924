//! Selects the base database on which a WAL is replayed.

use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use etcdr_restore_engine::salvage::{
    Agreement, Base, Condition, Replay, ReplayLimits, agreement, is_unusable_database,
    newest_revision_on_any_page,
};
use etcdr_restore_engine::wal::survey::{Damage, Survey, Tail};
use etcdr_restore_engine::{Error, Result};
use etcdr_schemas::report::{RejectedBase, RevisionRange, Salvage, SalvageBase, StopReason};
use etcdr_schemas::{Progress, Revision};

use super::member_dir::MemberDir;

/// The result of searching for the base whose replay recovers the most data.
pub(crate) struct BaseSelection {
    pub(crate) wal: Survey,
    /// The replay on the best base, or `None` if no base is usable.
    pub(crate) replay: Option<Replay>,
    pub(crate) rejected: Vec<RejectedBase>,
    /// The highest revision on any page of the member's database, if that database was rejected.
    pub(crate) newest_readable_revision: Option<Revision>,
}

/// The decision about a candidate base.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    /// Replay the WAL on this base.
    Use,
    /// Use this base only if no other base recovers as much, for the given reason.
    UseAsLastResort(String),
    /// Use this base without the WAL and stop searching, because the WAL does not belong to it.
    UseWithoutWal(String),
    /// Do not use this base, for the given reason.
    Reject(String),
}

impl BaseSelection {
    /// Tries the bases in a data directory, from the most to the least trustworthy. A later base is
    /// selected only if its replay reaches a higher Raft index.
    pub(crate) fn from_directory(
        dir: &MemberDir,
        allow_empty_base: bool,
        scratch: &Path,
        progress: &dyn Progress,
    ) -> Result<Self> {
        dir.require_stopped()?;
        let mut search = BaseSearch::new(&dir.wal, scratch, progress);

        search.consider(SalvageBase::Database, &dir.database)?;
        let is_database_rejected = !search.selection.rejected.is_empty();
        if is_database_rejected {
            search.consider(SalvageBase::DatabaseWithoutFreelist, &dir.database)?;
        }
        for path in dir.snap_dbs() {
            search.consider(SalvageBase::SnapDb, &path)?;
        }
        if is_database_rejected {
            search.consider(SalvageBase::OlderMetaPage, &dir.database)?;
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
        dir.require_stopped()?;
        let mut search = BaseSearch::new(&dir.wal, scratch, progress);
        search.consider(SalvageBase::Snapshot, snapshot)?;

        match search.selection.rejected.pop() {
            Some(RejectedBase { reason, .. }) => {
                Err(Error::WalMismatch { path: dir.wal.clone(), reason })
            }
            None => Ok(search.selection),
        }
    }

    /// Repeats the replay without the entries that are not known to be committed.
    pub(crate) fn without_uncommitted(
        self,
        scratch: &Path,
        progress: &dyn Progress,
    ) -> Result<Self> {
        let Some(base) = self.replay.map(Replay::into_base) else {
            return Ok(Self { replay: None, ..self });
        };

        let mut tail = self.wal.tail(base.index());
        tail.last = tail.last.min(tail.commit).max(base.index());
        tail.damage = Some(Damage {
            reason: StopReason::Overwritten,
            message: "a backup contradicts the uncommitted entries that follow, which means that \
                      a new leader has replaced them"
                .to_owned(),
        });

        let limits = ReplayLimits::default();
        let replay = Replay::run(base, &self.wal, &tail, limits, scratch, progress)?;
        Ok(Self { replay: Some(replay), ..self })
    }

    /// Returns the report of the best replay, or `None` if no base is usable.
    pub(crate) fn report(&self) -> Option<Salvage> {
        let salvage = self.replay.as_ref()?.report();
        let first = Revision(salvage.revision.0.saturating_add(1));
        let newest = self.newest_readable_revision.filter(|newest| *newest >= first);
        Some(Salvage {
            lost_revisions: newest.map(|last| RevisionRange { first, last }).into_iter().collect(),
            rejected_bases: self.rejected.clone(),
            ..salvage
        })
    }
}

/// The state of a search for the best base.
struct BaseSearch<'a> {
    selection: BaseSelection,
    /// The base with the verdict [`Verdict::UseAsLastResort`], if any.
    last_resort: Option<Base>,
    is_finished: bool,
    scratch: &'a Path,
    progress: &'a dyn Progress,
}

impl<'a> BaseSearch<'a> {
    fn new(wal_dir: &Path, scratch: &'a Path, progress: &'a dyn Progress) -> Self {
        let wal = Survey::from_dir(wal_dir);
        let selection = BaseSelection {
            wal,
            replay: None,
            rejected: Vec::new(),
            newest_readable_revision: None,
        };
        Self { selection, last_resort: None, is_finished: false, scratch, progress }
    }

    /// Examines the base at `path`, and either keeps it as the best so far or records its
    /// rejection.
    fn consider(&mut self, kind: SalvageBase, path: &Path) -> Result<()> {
        let ExaminedBase { base, verdict, replay } = match self.examine(kind, path) {
            Ok(Some(examined)) => examined,
            Ok(None) => return Ok(()),
            Err(error) if is_unusable_database(&error) && kind != SalvageBase::Snapshot => {
                self.reject(kind, error.to_string());
                return Ok(());
            }
            Err(error) => return Err(error),
        };

        match verdict {
            Verdict::Use => self.keep_if_better(replay?.with_checked_base(base)),
            Verdict::UseAsLastResort(reason) => {
                self.reject(kind, reason);
                self.last_resort = Some(base);
            }
            Verdict::UseWithoutWal(reason) => {
                let message = format!("the WAL does not belong to the database: {reason}");
                let damage = Damage { reason: StopReason::Mismatch, message };
                let stop = self.selection.wal.stop_after(base.index(), damage);
                self.selection.replay = Some(Replay::none(base, Some(stop)));
                self.is_finished = true;
            }
            Verdict::Reject(reason) => self.reject(kind, reason),
        }
        Ok(())
    }

    /// Checks a base while replaying the WAL on it in parallel, because most bases turn out to be
    /// usable. Returns `None` if the base does not exist or cannot improve on the best one so far.
    fn examine(&self, kind: SalvageBase, path: &Path) -> Result<Option<ExaminedBase>> {
        let open = || Base::open(kind, path, self.scratch);
        let Some(mut base) = open()?.filter(|base| self.could_improve_on_best(base)) else {
            return Ok(None);
        };
        let Some(unchecked) = open()? else { return Ok(None) };

        let background =
            BackgroundProgress { foreground: self.progress, is_cancelled: false.into() };
        std::thread::scope(|scope| {
            let replay = scope.spawn(|| self.replay(unchecked, &background));
            let verdict = self.check_base(&mut base);
            background.is_cancelled.store(!matches!(verdict, Ok(Verdict::Use)), Ordering::Relaxed);

            self.progress.begin("replay WAL", None);
            let replay = replay.join().unwrap_or(Err(Error::Stopped));
            self.progress.end();
            Ok(Some(ExaminedBase { base, verdict: verdict?, replay }))
        })
    }

    /// Checks the integrity of a base and its agreement with the WAL.
    fn check_base(&self, base: &mut Base) -> Result<Verdict> {
        let wal = &self.selection.wal;
        let condition = base.check(self.progress)?;
        if let Condition::Corrupt(reason) = condition {
            return Ok(Verdict::Reject(reason));
        }

        let candidate = BaseCandidate {
            kind: base.kind(),
            condition,
            agreement: agreement(base, wal)?,
            tail: wal.tail(base.index()),
            has_index: base.index() > 0,
            is_rebuilt: base.is_rebuilt(),
            has_rows: base.facts().revision > Revision::FIRST,
            wal_has_entries: wal.position().is_some(),
            wal_starts_at_bootstrap: wal.starts_at_bootstrap(),
        };
        Ok(candidate.verdict())
    }

    /// Tries an empty database, and then the base that was set aside as a last resort.
    fn consider_last_resorts(&mut self, allow_empty_base: bool) -> Result<()> {
        let wal = &self.selection.wal;
        let empty = Base::empty(self.scratch)?;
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
            Some(reason) => self.reject(SalvageBase::Empty, reason),
            None => self.replay_on(empty)?,
        }

        match self.last_resort.take() {
            Some(base) if self.could_improve_on_best(&base) => self.replay_on(base),
            _ => Ok(()),
        }
    }

    /// Returns `true` if the WAL reaches further from `base` than from the best base, or if `base`
    /// is already past the index at which the best replay stopped.
    fn could_improve_on_best(&self, base: &Base) -> bool {
        let Some(best) = &self.selection.replay else { return true };
        let reachable_index = |base: &Base| self.selection.wal.tail(base.index()).last;
        !self.is_finished
            && (reachable_index(base) > reachable_index(best.base())
                || base.index() > best.report().last_index.0)
    }

    fn replay_on(&mut self, base: Base) -> Result<()> {
        self.keep_if_better(self.replay(base, self.progress)?);
        Ok(())
    }

    fn replay(&self, base: Base, progress: &dyn Progress) -> Result<Replay> {
        let wal = &self.selection.wal;
        let tail = wal.tail(base.index());
        Replay::run(base, wal, &tail, ReplayLimits::default(), self.scratch, progress)
    }

    fn keep_if_better(&mut self, replay: Replay) {
        let last_index = |replay: &Replay| replay.report().last_index;
        if self.selection.replay.as_ref().is_none_or(|best| last_index(&replay) > last_index(best))
        {
            self.selection.replay = Some(replay);
        }
    }

    fn reject(&mut self, base: SalvageBase, reason: String) {
        self.selection.rejected.push(RejectedBase { base, reason });
    }
}

/// A base with its verdict and the result of its replay.
struct ExaminedBase {
    base: Base,
    verdict: Verdict,
    /// The result of the replay, which is meaningful only with [`Verdict::Use`].
    replay: Result<Replay>,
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
struct BaseCandidate {
    kind: SalvageBase,
    condition: Condition,
    agreement: Agreement,
    /// The WAL entries that follow the base's consistent index.
    tail: Tail,
    /// Whether the base has a consistent index, which marks the last Raft entry applied to it.
    has_index: bool,
    has_rows: bool,
    /// Whether etcdr wrote the base and etcd has never opened it, as for an exported point in time.
    is_rebuilt: bool,
    wal_has_entries: bool,
    wal_starts_at_bootstrap: bool,
}

impl BaseCandidate {
    fn verdict(self) -> Verdict {
        let is_current_database =
            matches!(self.kind, SalvageBase::Database | SalvageBase::DatabaseWithoutFreelist);
        if is_current_database {
            return self.verdict_for_current_database();
        }
        self.rejection_reason().map_or(Verdict::Use, Verdict::Reject)
    }

    /// Returns the verdict for the member's current database. etcd itself would start from this
    /// database, so it is used unless there is evidence against it.
    fn verdict_for_current_database(self) -> Verdict {
        // If the database is missing, etcd creates an empty one and then fails to start.
        let is_new = !self.has_index && !self.has_rows;
        if is_new && self.wal_has_entries && !self.wal_starts_at_bootstrap {
            return Verdict::Reject(
                "it is empty, and the WAL does not contain the cluster's first writes".to_owned(),
            );
        }

        match (self.condition, self.agreement) {
            (Condition::Corrupt(reason), _) => Verdict::Reject(reason),
            (_, Agreement::Mismatch(reason)) => Verdict::UseWithoutWal(reason),
            _ if !self.has_index && self.has_rows && self.wal_has_entries => {
                Verdict::UseWithoutWal("it has no consistent index".to_owned())
            }
            (Condition::Questionable(reason), _) => Verdict::UseAsLastResort(reason),
            (Condition::Intact | Condition::HasHoles(_), _) => Verdict::Use,
        }
    }

    /// Returns the reason to reject a base other than the current database. Such a base must be
    /// intact and must match the WAL.
    fn rejection_reason(self) -> Option<String> {
        let is_snapshot = self.kind == SalvageBase::Snapshot;
        if is_snapshot && self.is_rebuilt {
            return Some(
                "it is a point in time or was rewritten, not a snapshot from etcd".to_owned(),
            );
        }
        if !self.has_index {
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

        match self.agreement {
            Agreement::Confirmed => None,
            Agreement::NoEvidence if !is_snapshot => None,
            Agreement::NoEvidence | Agreement::Unconfirmed => Some(
                "its newest records do not match any WAL entry before its consistent index"
                    .to_owned(),
            ),
            Agreement::NotCovered => {
                let cause = self.tail.damage.map(|damage| format!(": {}", damage.message));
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
        type Case = (fn(&mut BaseCandidate), &'static str);
        let cases: [Case; 11] = [
            (|_| {}, "use use use use"),
            (|base| base.is_rebuilt = true, "use use use reject"),
            (|base| base.agreement = Agreement::NoEvidence, "use use use reject"),
            (|base| base.condition = Condition::HasHoles(String::new()), "use use reject use"),
            (|base| base.agreement = Agreement::Unconfirmed, "use reject reject reject"),
            (|base| base.agreement = Agreement::NotCovered, "use reject reject reject"),
            (
                |base| base.agreement = Agreement::Mismatch(String::new()),
                "alone reject reject reject",
            ),
            (|base| base.has_index = false, "alone reject reject reject"),
            (
                |base| base.condition = Condition::Questionable(String::new()),
                "last reject reject reject",
            ),
            (
                |base| (base.has_index, base.has_rows) = (false, false),
                "reject reject reject reject",
            ),
            (
                |base| {
                    (base.has_index, base.has_rows) = (false, false);
                    base.wal_starts_at_bootstrap = true;
                },
                "use reject reject reject",
            ),
        ];

        for (number, (change, expected)) in cases.into_iter().enumerate() {
            let verdicts = [Database, SnapDb, OlderMetaPage, Snapshot].map(|kind| {
                let mut candidate = BaseCandidate {
                    kind,
                    condition: Condition::Intact,
                    agreement: Agreement::Confirmed,
                    tail: Survey::default().tail(0),
                    has_index: true,
                    has_rows: true,
                    is_rebuilt: false,
                    wal_has_entries: true,
                    wal_starts_at_bootstrap: false,
                };
                change(&mut candidate);
                match candidate.verdict() {
                    Verdict::Use => "use",
                    Verdict::UseAsLastResort(_) => "last",
                    Verdict::UseWithoutWal(_) => "alone",
                    Verdict::Reject(_) => "reject",
                }
            });
            assert_eq!(verdicts.join(" "), expected, "case {number}");
        }
    }
}
