//! Decides which skipped data a recovery names, and whether that data stops it, without side
//! effects.

use etcdr_repository::SnapshotName;
use etcdr_schemas::Revision;
use etcdr_schemas::notice::Unevaluated;
use etcdr_setup::support::skipped::{SkipReason, SkippedData};

use super::host::local::LocalDatabase;
use super::probe::facts::RecoveryFacts;
use super::request::{Action, JoinOptions};

/// The unusable data that may be newer than the result of a recovery.
#[derive(Debug, Clone, Default)]
pub(crate) struct Omissions {
    /// The data that etcdr would have considered for the result.
    candidates: Vec<SkippedData>,
    /// The data that the operator has ruled out by naming the source.
    ruled_out: Vec<SkippedData>,
}

impl Omissions {
    /// Returns the omissions of a restore that reaches `revision`. `in_source` is the data that was
    /// skipped while the source was resolved and verified.
    pub(crate) fn of_restore(
        action: &Action,
        facts: &RecoveryFacts,
        revision: Option<Revision>,
        in_source: &[SkippedData],
    ) -> Self {
        let own = skipped_in(facts.database.as_ref());
        let requested = skipped_in(facts.requested_database.as_ref());
        let backups = facts.backups.skipped.as_slice();
        let (candidates, ruled_out): (&[_], &[_]) = match action {
            Action::Recover => (&[own, backups, in_source], &[]),
            Action::RestoreBackup(name) if means_newest(name) => (&[own, in_source], &[]),
            Action::RestoreBackup(name) if name.is_relative() && name.timeline().is_none() => {
                (&[in_source], &[own, backups])
            }
            Action::RestoreDirectory(_) | Action::Undo if !facts.is_file_requested => {
                (&[requested], &[own, backups])
            }
            _ => (&[], &[requested, own, backups, in_source]),
        };

        let mut names = Vec::new();
        let candidates = select_newer(candidates, revision, &mut names);
        let ruled_out = select_newer(ruled_out, revision, &mut names);
        Self { candidates, ruled_out }
    }

    /// Returns the omissions of a join that discards `data`. A cluster that still has this member
    /// also has all of its committed writes.
    pub(crate) fn of_join(
        facts: &RecoveryFacts,
        data: Option<&LocalDatabase>,
        options: JoinOptions,
    ) -> Self {
        let is_member =
            facts.serving_peer().is_some_and(|(_, status)| !facts.is_excluded_by(status));
        let skipped = skipped_in(data).to_vec();
        if is_member && !options.wait {
            Self::default()
        } else if options.rollback {
            Self { ruled_out: skipped, ..Self::default() }
        } else {
            Self { candidates: skipped, ..Self::default() }
        }
    }

    fn iter(&self) -> impl Iterator<Item = &SkippedData> {
        self.candidates.iter().chain(&self.ruled_out)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    /// Returns `true` if the result may be older than the operator has asked for.
    pub(crate) const fn affect_result(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Returns `true` if a preview must warn. A named source does not need the repository.
    pub(crate) fn need_attention(&self) -> bool {
        self.affect_result() || self.iter().any(SkippedData::is_unreadable)
    }

    /// Returns the names of the data without which the recovery must not proceed, if there is any.
    pub(crate) fn blockers(&self) -> Option<String> {
        let unreadable = self.candidates.iter().filter(|data| data.is_unreadable());
        let names: Vec<_> = unreadable.map(|data| data.entry.name.as_str()).collect();
        if names.is_empty() { None } else { Some(names.join(", ")) }
    }

    /// Returns `true` if an upload of the selected repository's spool would improve the result.
    pub(crate) fn need_upload(&self, facts: &RecoveryFacts) -> bool {
        self.candidates.iter().any(|data| {
            data.reason == SkipReason::Spooled
                && facts.backups.skipped.iter().any(|own| own.entry.name == data.entry.name)
        })
    }

    /// Returns one finding for each omission.
    pub(crate) fn describe(&self) -> impl Iterator<Item = String> {
        self.iter().map(|data| data.notice().text.to_string())
    }

    pub(crate) fn unevaluated(&self) -> Vec<Unevaluated> {
        let unevaluated = self.iter().filter(|data| data.reason != SkipReason::Corrupt);
        unevaluated.map(|data| data.entry.clone()).collect()
    }
}

/// Returns `true` if the name leaves it to etcdr to find the newest data.
pub(crate) const fn means_newest(name: &SnapshotName) -> bool {
    name.is_now() || name.is_latest()
}

/// Returns the data in `lists` that may be newer than `revision`, and adds its names to `names`.
/// Data whose name is there already is left out.
fn select_newer(
    lists: &[&[SkippedData]],
    revision: Option<Revision>,
    names: &mut Vec<String>,
) -> Vec<SkippedData> {
    let mut selected = Vec::new();
    for data in lists.concat() {
        if data.may_be_newer_than(revision) && !names.contains(&data.entry.name) {
            names.push(data.entry.name.clone());
            selected.push(data);
        }
    }
    selected
}

fn skipped_in(database: Option<&LocalDatabase>) -> &[SkippedData] {
    match database {
        Some(database) => &database.skipped,
        None => &[],
    }
}
