//! Creates the journal of a restore, a join or a move.

use std::path::PathBuf;

use etcdr_platform::layout::DATABASE;
use etcdr_platform::member::LocalMember;
use etcdr_restore_engine::plan::DEFAULT_BUMP_MARGIN;
use etcdr_schemas::Revision;

use super::RecoveryRun;
use crate::Error;
use crate::error::recover::RecoverError;
use crate::recover::host::journal::{Journal, Origin};
use crate::recover::host::local::revision_of;
use crate::recover::host::relocation::MoveRecord;
use crate::recover::plan::{RecoveryTask, RestoreSource, SourceLocation, join_options};
use crate::recover::request::JoinOptions;

impl RecoveryRun<'_> {
    /// Returns the journal with which `task` starts or continues.
    pub(super) fn journal_for(
        &self,
        host: &LocalMember,
        task: &RecoveryTask,
    ) -> Result<Journal, Error> {
        let moved = self.prepared_move.clone();
        Ok(match task {
            RecoveryTask::Restore(sources) => {
                let source = sources.first().ok_or(RecoverError::NoSource)?;
                Journal { moved, ..self.new_restore_journal(host, source) }
            }
            RecoveryTask::JoinCluster(url, join) => {
                let stopped = self.request.give_up.clone();
                let journal = self.new_journal(host, Origin::Cluster(url.clone()));
                Journal { join: *join, stopped, moved, ..journal }
            }
            RecoveryTask::MoveMember => {
                let kept_cluster = Some(self.facts.own_cluster_id().ok_or(RecoverError::NoSource)?);
                let origin = Origin::Database { path: host.data_dir.join(DATABASE), bump: 0 };
                let moved = moved.map(|record| MoveRecord { kept_cluster, ..record });
                Journal { moved, ..self.new_journal(host, origin) }
            }
            RecoveryTask::UndoMove => {
                let last = self.facts.journal.clone().ok_or(Error::NothingToUndo)?;
                let moved = last.moved.map(|record| MoveRecord { is_reversed: true, ..record });
                Journal { moved, ..self.new_journal(host, last.origin) }
            }
            RecoveryTask::ResumeInterrupted(journal) => (**journal).clone(),
            // These have no journaled stages.
            RecoveryTask::AlreadyJoined
            | RecoveryTask::RestoreHostFiles
            | RecoveryTask::StopPods
            | RecoveryTask::StartPods
            | RecoveryTask::SetAside
            | RecoveryTask::PutBack
            | RecoveryTask::ReclaimSpace => return Err(RecoverError::NoSource.into()),
        })
    }

    /// Creates the journal for a recovery from `origin`, with a new cluster token.
    fn new_journal(&self, host: &LocalMember, origin: Origin) -> Journal {
        let context = self.context;
        let token = format!("etcdr-{:016x}", context.random);
        let key = self.request.action.journal_key();
        Journal {
            peers: self.facts.peers.iter().map(|peer| peer.member.clone()).collect(),
            directory_birth: self.facts.database.as_ref().and_then(|data| data.directory_birth),
            own_revision: self.facts.own_highest_revision().max(Some(Revision::FIRST)),
            ..Journal::for_data_dir(&host.data_dir, key, origin, token, (context.clock)())
        }
    }

    /// Creates the journal for a restore of `source`.
    fn new_restore_journal(&self, host: &LocalMember, source: &RestoreSource) -> Journal {
        let facts = self.facts;
        let highest_revision = facts.highest_seen_revision().max(source.revision);
        let (origin, replay) = match &source.location {
            SourceLocation::Backup(name) => (Origin::Point(name.to_string()), None),
            SourceLocation::Database { file, replay, .. } => (
                journal_origin_for_database(file.clone(), source.revision, highest_revision),
                replay.clone(),
            ),
        };

        let config = &self.context.settings.config.repository;
        let repository =
            if config.is_copy() { Some(config.display_name().to_owned()) } else { None };
        Journal {
            stopped: facts.peers.iter().map(|peer| peer.member.name.clone()).collect(),
            repository,
            original: facts.original_database.clone(),
            highest_revision,
            replay,
            is_plain_etcd: self.impact.is_plain_etcd(),
            drops_leased_keys: self.impact.drops_leased_keys(self.request),
            join: JoinOptions { wait: false, ..join_options(self.request, facts, source) },
            ..self.new_journal(host, origin)
        }
    }
}

/// Returns the origin for a local database, with a revision bump that raises the database to one
/// bump margin above `highest`. `known` is the revision of a file that must be unpacked first.
pub(super) fn journal_origin_for_database(
    path: PathBuf,
    known: Option<Revision>,
    highest: Option<Revision>,
) -> Origin {
    let revision = revision_of(&path).or(known).unwrap_or_default();
    let gap = highest.unwrap_or_default().0.saturating_sub(revision.0).max(0);
    Origin::Database { path, bump: gap.saturating_add(DEFAULT_BUMP_MARGIN) }
}
