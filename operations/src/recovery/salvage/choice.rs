//! Decides which database a WAL is replayed on.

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

/// The best replay that was found.
pub(crate) struct Choice {
    pub(crate) wal: Survey,
    pub(crate) replay: Option<Replay>,
    pub(crate) rejected: Vec<RejectedBase>,
    /// The highest revision on any page of the database, if it was rejected.
    pub(crate) newest_readable_revision: Option<Revision>,
}

/// What to do with a candidate.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Use,
    /// Use it only if no other base gets as far.
    UseLast(String),
    /// Use it without the WAL, and no other base: the WAL is the one that does not belong here.
    UseWithoutWal(String),
    Reject(String),
}

impl Choice {
    /// Tries the bases of a data directory, from the most to the least trustworthy. A later one is
    /// chosen only if its replay gets further.
    pub(crate) fn of_directory(
        dir: &MemberDir,
        allow_empty_base: bool,
        scratch: &Path,
        progress: &dyn Progress,
    ) -> Result<Self> {
        dir.require_stopped()?;
        let mut search = Search::new(&dir.wal, scratch, progress);

        search.consider(SalvageBase::Database, &dir.database)?;
        let is_database_rejected = !search.choice.rejected.is_empty();
        if is_database_rejected {
            search.consider(SalvageBase::DatabaseWithoutFreelist, &dir.database)?;
        }
        for path in dir.snap_dbs() {
            search.consider(SalvageBase::SnapDb, &path)?;
        }
        if is_database_rejected {
            search.consider(SalvageBase::OlderMetaPage, &dir.database)?;
            search.consider_last_resorts(allow_empty_base)?;
            search.choice.newest_readable_revision = newest_revision_on_any_page(&dir.database);
        }
        Ok(search.choice)
    }

    /// Replays the WAL of `dir` on a snapshot, or fails if it does not continue that snapshot.
    pub(crate) fn of_snapshot(
        snapshot: &Path,
        dir: &MemberDir,
        scratch: &Path,
        progress: &dyn Progress,
    ) -> Result<Self> {
        dir.require_stopped()?;
        let mut search = Search::new(&dir.wal, scratch, progress);
        search.consider(SalvageBase::Snapshot, snapshot)?;
        match search.choice.rejected.pop() {
            Some(RejectedBase { reason, .. }) => {
                Err(Error::WalMismatch { path: dir.wal.clone(), reason })
            }
            None => Ok(search.choice),
        }
    }

    /// Replays again, without the entries that are not known to be committed.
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

struct Search<'a> {
    choice: Choice,
    /// The candidate with the verdict [`Verdict::UseLast`].
    questionable: Option<Base>,
    is_over: bool,
    scratch: &'a Path,
    progress: &'a dyn Progress,
}

impl<'a> Search<'a> {
    fn new(wal_dir: &Path, scratch: &'a Path, progress: &'a dyn Progress) -> Self {
        let wal = Survey::of(wal_dir);
        let choice =
            Choice { wal, replay: None, rejected: Vec::new(), newest_readable_revision: None };
        Self { choice, questionable: None, is_over: false, scratch, progress }
    }

    fn consider(&mut self, kind: SalvageBase, path: &Path) -> Result<()> {
        let Examined { base, verdict, replay } = match self.examine(kind, path) {
            Ok(Some(examined)) => examined,
            Ok(None) => return Ok(()),
            Err(error) if is_unusable_database(&error) && kind != SalvageBase::Snapshot => {
                self.reject(kind, error.to_string());
                return Ok(());
            }
            Err(error) => return Err(error),
        };

        match verdict {
            Verdict::Use => self.keep_if_further(replay?.with_checked_base(base)),
            Verdict::UseLast(reason) => {
                self.reject(kind, reason);
                self.questionable = Some(base);
            }
            Verdict::UseWithoutWal(reason) => {
                let message = format!("the WAL does not belong to the database: {reason}");
                let damage = Damage { reason: StopReason::Mismatch, message };
                let stop = self.choice.wal.stop_after(base.index(), damage);
                self.choice.replay = Some(Replay::none(base, Some(stop)));
                self.is_over = true;
            }
            Verdict::Reject(reason) => self.reject(kind, reason),
        }
        Ok(())
    }

    /// Checks a base, and replays the WAL on it at the same time, because most bases are usable.
    /// Returns `None` if there is no such base, or if it cannot improve on the best one.
    fn examine(&self, kind: SalvageBase, path: &Path) -> Result<Option<Examined>> {
        let open = || Base::open(kind, path, self.scratch);
        let Some(mut base) = open()?.filter(|base| self.could_get_further(base)) else {
            return Ok(None);
        };
        let Some(unchecked) = open()? else { return Ok(None) };

        let background = Background { foreground: self.progress, is_cancelled: false.into() };
        std::thread::scope(|scope| {
            let replay = scope.spawn(|| self.replay(unchecked, &background));
            let verdict = self.judge(&mut base);
            background.is_cancelled.store(!matches!(verdict, Ok(Verdict::Use)), Ordering::Relaxed);

            self.progress.begin("replay WAL", None);
            let replay = replay.join().unwrap_or(Err(Error::Stopped));
            self.progress.end();
            Ok(Some(Examined { base, verdict: verdict?, replay }))
        })
    }

    fn judge(&self, base: &mut Base) -> Result<Verdict> {
        let wal = &self.choice.wal;
        let condition = base.check(self.progress)?;
        if let Condition::Corrupt(reason) = condition {
            return Ok(Verdict::Reject(reason));
        }

        let candidate = Candidate {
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

    fn consider_last_resorts(&mut self, allow_empty_base: bool) -> Result<()> {
        let wal = &self.choice.wal;
        let empty = Base::empty(self.scratch)?;
        let obstacle = if wal.is_from_restore() {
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
        match obstacle {
            _ if !self.could_get_further(&empty) => {}
            Some(reason) => self.reject(SalvageBase::Empty, reason),
            None => self.replay_on(empty)?,
        }

        match self.questionable.take() {
            Some(base) if self.could_get_further(&base) => self.replay_on(base),
            _ => Ok(()),
        }
    }

    /// Returns whether the WAL leads further from this base, or it is past where the best stopped.
    fn could_get_further(&self, base: &Base) -> bool {
        let Some(best) = &self.choice.replay else { return true };
        let reach = |base: &Base| self.choice.wal.tail(base.index()).last;
        !self.is_over
            && (reach(base) > reach(best.base()) || base.index() > best.report().last_index.0)
    }

    fn replay_on(&mut self, base: Base) -> Result<()> {
        self.keep_if_further(self.replay(base, self.progress)?);
        Ok(())
    }

    fn replay(&self, base: Base, progress: &dyn Progress) -> Result<Replay> {
        let wal = &self.choice.wal;
        let tail = wal.tail(base.index());
        Replay::run(base, wal, &tail, ReplayLimits::default(), self.scratch, progress)
    }

    fn keep_if_further(&mut self, replay: Replay) {
        let last_index = |replay: &Replay| replay.report().last_index;
        if self.choice.replay.as_ref().is_none_or(|best| last_index(&replay) > last_index(best)) {
            self.choice.replay = Some(replay);
        }
    }

    fn reject(&mut self, base: SalvageBase, reason: String) {
        self.choice.rejected.push(RejectedBase { base, reason });
    }
}

/// A checked base.
struct Examined {
    base: Base,
    verdict: Verdict,
    /// Only meaningful with the verdict [`Verdict::Use`].
    replay: Result<Replay>,
}

/// The progress of a replay that runs during a check. It draws nothing, and can be cancelled.
struct Background<'a> {
    foreground: &'a dyn Progress,
    is_cancelled: AtomicBool,
}

impl Progress for Background<'_> {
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

/// What is known of a readable base.
struct Candidate {
    kind: SalvageBase,
    condition: Condition,
    agreement: Agreement,
    tail: Tail,
    has_index: bool,
    has_rows: bool,
    is_rebuilt: bool,
    wal_has_entries: bool,
    wal_starts_at_bootstrap: bool,
}

impl Candidate {
    fn verdict(self) -> Verdict {
        let is_own_tree =
            matches!(self.kind, SalvageBase::Database | SalvageBase::DatabaseWithoutFreelist);
        if is_own_tree {
            return self.verdict_on_own_tree();
        }
        self.objection().map_or(Verdict::Use, Verdict::Reject)
    }

    /// etcd itself would start from this tree, so only positive evidence counts against it.
    fn verdict_on_own_tree(self) -> Verdict {
        // etcd creates an empty database when it finds none, and then fails to start.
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
            (Condition::Questionable(reason), _) => Verdict::UseLast(reason),
            (Condition::Intact | Condition::HasHoles(_), _) => Verdict::Use,
        }
    }

    /// Any other base must be intact and must fit the WAL.
    fn objection(self) -> Option<String> {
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
            // The pages of an older tree may have been reused. A file from etcd was written whole.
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
    fn a_base_needs_more_evidence_the_less_it_is_known_to_belong_to_the_wal() {
        // The verdicts for the database, a `*.snap.db`, the older meta page and a snapshot.
        type Case = (fn(&mut Candidate), &'static str);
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
                let mut candidate = Candidate {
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
                    Verdict::UseLast(_) => "last",
                    Verdict::UseWithoutWal(_) => "alone",
                    Verdict::Reject(_) => "reject",
                }
            });
            assert_eq!(verdicts.join(" "), expected, "case {number}");
        }
    }
}
