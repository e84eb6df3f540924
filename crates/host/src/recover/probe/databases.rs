//! Examines the databases on this host, as far as the request depends on them.

use etcdr_backup::lookup::Choice;
use etcdr_platform::layout::HostLayout;
use etcdr_recovery::restore::open_source;
use etcdr_repository::unpack;
use etcdr_setup::support::skipped::SkippedData;
use etcdr_setup::support::wait::PollTimer;

use super::facts::{ClusterFacts, HostFacts};
use super::replay::try_wal_replay;
use crate::Error;
use crate::recover::context::Context;
use crate::recover::host::local::{self, LocalDatabase, WalReplayState};
use crate::recover::request::{Action, JoinOptions, Request};

/// The databases that a restore may start from, or that a join discards.
pub(super) struct RestoreCandidates {
    pub(super) database: Option<LocalDatabase>,
    pub(super) database_copies: Vec<LocalDatabase>,
    pub(super) requested_database: Option<LocalDatabase>,
}

/// Returns the requested database, which is read again if it is compressed or encrypted.
pub(super) async fn read_packed_source(
    context: &Context<'_>,
    facts: &HostFacts,
) -> Result<Option<LocalDatabase>, Error> {
    let Some(mut data) = facts.requested_database.clone() else { return Ok(None) };
    if unpack::is_plain(&data.path).is_ok_and(|is_plain| !is_plain) {
        let resolver = context.resolver(context.settings);
        let opening = Box::pin(open_source(&resolver, Choice::of_file(data.path.clone()), false));
        let (opened, _) =
            PollTimer::start(context.on_event).run_attempt("the file to be read", opening).await?;

        data.revision = Some(opened.source().facts.revision);
        data.corruption = None;
        data.load_members_and_alarms(opened.source());
    }
    Ok(Some(data))
}

/// Returns the member's database. Without a backup or a readable database, only the WAL shows that
/// there are other members, so it is replayed then.
pub(super) async fn with_members_from_wal(
    context: &Context<'_>,
    facts: &HostFacts,
) -> Option<LocalDatabase> {
    let mut data = facts.database.clone()?;
    if data.members.is_empty() && facts.backups.snapshot_manifest.is_none() {
        try_wal_replay(context, &mut data, facts.spare_dir.as_deref()).await;
    }
    Some(data)
}

/// Returns the member's database, with its Raft position if an interrupted recovery needs that.
pub(super) async fn with_raft_position(facts: &HostFacts) -> Option<LocalDatabase> {
    let mut data = facts.database.clone()?;
    let is_pending =
        facts.journal.as_ref().is_some_and(|journal| journal.awaits_replacement(&facts.data_dir));
    if is_pending && data.raft_position.is_none() {
        data.read_wal_metadata().await;
    }
    Some(data)
}

/// Returns the member's database. Every page is checked, unless the member serves and no restore
/// was requested.
pub(super) async fn check_own(request: &Request, facts: &ClusterFacts) -> Option<LocalDatabase> {
    let mut data = facts.database.clone()?;
    if may_restore(request, facts) || facts.own_member_state.status_if_serving().is_none() {
        data.check_integrity().await;
        data.read_wal_metadata().await;
    }
    Some(data)
}

/// Replays the WALs that a restore would use or a join would discard, and lists the other
/// databases.
pub(super) async fn find_candidates(
    request: &Request,
    context: &Context<'_>,
    layout: &HostLayout,
    facts: &ClusterFacts,
) -> RestoreCandidates {
    let may_restore = may_restore(request, facts);
    let is_restore_explicit = request.force || request.action != Action::Recover;
    let lists_sources = may_restore && (is_restore_explicit || facts.serving_peer().is_none());
    let may_discard_wal = if let Action::Join(_, options) = request.action {
        !options.rollback && facts.may_join_other_cluster(options)
    } else {
        facts.may_join_other_cluster(JoinOptions::default())
            && facts.own_member_state.status_if_serving().is_none()
    };

    // A member that is running on an intact database has already applied its WAL.
    let mut database = facts.database.clone();
    if let Some(data) = &mut database
        && (lists_sources || may_discard_wal)
        && (!facts.own_member_state.is_running() || data.corruption.is_some())
    {
        try_wal_replay(context, data, facts.spare_dir.as_deref()).await;
    }

    // A join replays that WAL after the stop, when a refusal would come too late.
    if let Some(data) = &mut database
        && may_discard_wal
        && !may_restore
        && matches!(data.wal, WalReplayState::NotExamined | WalReplayState::Locked)
        && let Some(error) = data.read_wal_metadata().await
        && let Some(wal_dir) = &data.wal_dir
    {
        data.skipped.push(SkippedData::unreadable_file(wal_dir.display(), error));
    }

    let mut requested_database = facts.requested_database.clone();
    if !lists_sources {
        return RestoreCandidates { database, database_copies: Vec::new(), requested_database };
    }

    let database_copies = local::find_database_copies(&facts.data_dir, layout).await;
    if let Some(requested) = &mut requested_database {
        if let Some(data) = &database
            && data.path == requested.path
        {
            requested.clone_from(data);
        } else {
            try_wal_replay(context, requested, facts.spare_dir.as_deref()).await;
        }
    }
    RestoreCandidates { database, database_copies, requested_database }
}

fn may_restore(request: &Request, facts: &ClusterFacts) -> bool {
    match request.action {
        Action::RestoreBackup(_) | Action::RestoreDirectory(_) | Action::Undo => true,
        Action::Recover => request.force || facts.own_status_if_serving().is_none(),
        Action::Join(..) | Action::RestoreFiles | Action::Stop | Action::ReclaimSpace => false,
    }
}
