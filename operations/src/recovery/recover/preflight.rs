//! Checks that a plan can succeed before anything is stopped. Nothing on the host is changed.

pub(super) mod admission;
pub(super) mod clients;
mod encryption;
mod live_copy;
pub(super) mod lost_members;
pub(super) mod server_token;
pub(super) mod source;
mod space;

use std::path::Path;

use etcdr_restore_engine::restore::check_replaceable;

use self::admission::check_can_join_cluster;
use self::source::{CheckedSource, SourceSearch};
use self::space::check_space_for_restore;
use super::cause::find_blocker;
use super::context::Context;
use super::host::journal::Origin;
use super::omissions::Omissions;
use super::plan::target::ExpectedCluster;
use super::plan::{RecoveryTask, removable_members};
use super::probe::connect_options;
use super::probe::facts::{JournalState, RecoveryFacts};
use super::request::{JoinOptions, RecoveryRequest};
use crate::Error;
use crate::error::recover::RecoverError;
use crate::platform::health::MIN_FREE_BYTES;
use crate::platform::member::LocalMember;
use crate::support::skipped::SkippedData;

/// The results of the checks.
pub(crate) struct Preflight {
    /// The source that the task restores, if it restores one, or the first check that failed.
    pub(crate) result: Result<Option<CheckedSource>, Error>,
    pub(crate) omissions: Omissions,
}

/// Checks that a task can succeed. For a restore, replaces the candidate sources with a single
/// verified source, under a name that keeps referring to the same data.
///
/// A point in time is built in a temporary file. If that is to be restored, pass the `data_dir`.
pub(crate) async fn run_preflight_checks(
    request: &RecoveryRequest,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    task: &mut RecoveryTask,
    data_dir: Option<&Path>,
) -> Preflight {
    let mut search = SourceSearch { context, facts, data_dir, skipped: Vec::new() };
    let result = Box::pin(check_task(request, &mut search, task)).await;
    if let (RecoveryTask::Restore(sources), Ok(Some(checked))) = (&mut *task, &result) {
        *sources = vec![checked.source.clone()];
    }
    Preflight { result, omissions: find_omissions(request, facts, task, &search.skipped) }
}

/// Returns the omissions of a task. `in_source` is the data that its checks have skipped.
pub(crate) fn find_omissions(
    request: &RecoveryRequest,
    facts: &RecoveryFacts,
    task: &RecoveryTask,
    in_source: &[SkippedData],
) -> Omissions {
    let in_source = &[in_source, &request.left_behind].concat();
    let of_join = |options| Omissions::of_join(facts, facts.database.as_ref(), options);
    let of_restore = |revision| Omissions::of_restore(&request.action, facts, revision, in_source);
    match task {
        RecoveryTask::Restore(sources) => of_restore(sources.first().and_then(|it| it.revision)),
        RecoveryTask::JoinCluster(_, options) => of_join(*options),
        RecoveryTask::ResumeInterrupted(journal)
            if facts.journal_state == JournalState::Pending =>
        {
            match journal.origin {
                Origin::Cluster(_) => of_join(journal.join),
                _ => of_restore(journal.highest_revision),
            }
        }
        _ => Omissions::default(),
    }
}

async fn check_task(
    request: &RecoveryRequest,
    search: &mut SourceSearch<'_>,
    task: &RecoveryTask,
) -> Result<Option<CheckedSource>, Error> {
    let SourceSearch { context, facts, .. } = *search;
    if matches!(task, RecoveryTask::Restore(sources) if sources.is_empty()) {
        return Err(no_source_error(facts).into());
    }
    let Some(host) = &facts.member else {
        let RecoveryTask::Restore(sources) = task else { return Ok(None) };
        // The first of the manual steps reports why a name cannot be resolved.
        return Ok(search.first_usable(&request.action, sources.clone()).await.ok());
    };
    if matches!(
        task,
        RecoveryTask::Restore(_)
            | RecoveryTask::JoinCluster(..)
            | RecoveryTask::ResumeInterrupted(_)
            | RecoveryTask::MoveMember
            | RecoveryTask::StopPods
    ) && let Some(copy) = facts.host_health.duplicate_manifests.first()
    {
        return Err(RecoverError::DuplicateManifest(copy.clone()).into());
    }

    let check_join =
        |url, options| Box::pin(check_join(request, context, facts, host, url, options));
    match task {
        RecoveryTask::Restore(sources) => {
            check_host(facts, host, false)?;
            let checked = search.first_usable(&request.action, sources.clone()).await?;
            check_space_for_restore(request, host, &checked)?;
            return Ok(Some(checked));
        }
        RecoveryTask::MoveMember => check_host(facts, host, true)?,
        RecoveryTask::JoinCluster(url, options) => check_join(url, *options).await?,
        RecoveryTask::ResumeInterrupted(journal)
            if facts.journal_state == JournalState::Pending =>
        {
            if let Origin::Cluster(url) = &journal.origin {
                check_join(url, journal.join).await?;
            } else {
                check_host(facts, host, false)?;
                let checked = search.source_of(journal).await?;
                // After the stop, the restore checks for itself, once it has removed its leftovers.
                if facts.own_member_state.is_running() {
                    check_space_for_restore(request, host, &checked)?;
                }
                return Ok(Some(checked));
            }
        }
        RecoveryTask::ResumeInterrupted(_) => check_settings(facts, host)?,
        _ => {}
    }
    Ok(None)
}

async fn check_join(
    request: &RecoveryRequest,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    host: &LocalMember,
    url: &str,
    options: JoinOptions,
) -> Result<(), Error> {
    check_host(facts, host, true)?;
    let (connect, _credentials) = connect_options(context, facts)?;
    let expectation = ExpectedCluster::new(facts, options, request.force);
    check_can_join_cluster(host, &connect, url, &expectation, context.on_event).await?;
    if expectation.join_options.wait {
        return Ok(());
    }

    let (connect, removable) = (connect.with_endpoint(url), removable_members(request, facts));
    server_token::token_of_cluster(context, facts, host, &connect).await?;
    lost_members::find_members_to_remove(&connect, host, &removable, context.on_event).await?;
    Ok(())
}

/// Checks that no host files are missing, that etcd's manifest can be edited, that the disk is not
/// full, and that nothing is known to keep etcd from serving afterward.
fn check_host(facts: &RecoveryFacts, host: &LocalMember, is_join: bool) -> Result<(), Error> {
    if let Some(file) = facts.host_health.missing_files.first() {
        return Err(Error::MissingFile(file.clone()));
    }
    if let Some(obstacle) = &facts.move_obstacle {
        return Err(obstacle.clone().into());
    }
    if let Some(address) = facts.host_health.lost_address {
        return Err(RecoverError::AddressLost(address).into());
    }
    check_settings(facts, host)?;
    if let Some(free) = facts.host_health.free_disk_bytes.filter(|free| *free < MIN_FREE_BYTES) {
        return Err(Error::NoRoom { needed: MIN_FREE_BYTES, free });
    }
    if !is_join {
        check_replaceable(&host.restore_target()?)?;
    }

    match find_blocker(facts, is_join) {
        Some(cause) => Err(RecoverError::EtcdCannotServe(cause.describe()).into()),
        None => Ok(()),
    }
}

fn check_settings(facts: &RecoveryFacts, host: &LocalMember) -> Result<(), Error> {
    let saved = facts.backups.host_files.as_ref();
    host.platform.check_settings(&facts.host_health, saved, !facts.peers.is_empty())
}

fn no_source_error(facts: &RecoveryFacts) -> RecoverError {
    if facts.foreign_backups.is_some() {
        return RecoverError::OnlyForeignBackups;
    }
    let unreadable = facts.backups.skipped.first().map(|it| Box::new(it.entry.clone()));
    unreadable.map_or(RecoverError::NoSource, RecoverError::NoReadableSource)
}
