//! Runs a defragmentation round, which defragments the members one at a time under a lock.
//!
//! The lock keeps the round from overlapping with other rounds and with any agent's snapshots. See
//! [`crate::interlock`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use chrono::{DateTime, Utc};
use etcdr_repository::{Repository, Slot, WriteCondition};
use etcdr_schemas::claim::ClaimStage;
use etcdr_setup::settings::Settings;
use etcdr_setup::support::schedule::Schedule;
use etcdr_upkeep::maintenance::{Members, Refusal, Round, RoundConditions};

use super::{SharedState, ShutdownPhase, monitor, tasks};
use crate::Error;
use crate::claims::{self, HeldRunLock, LockAcquisition};
use crate::event::Event;
use crate::interlock::{self, LockLivenessTracker};
use crate::maintenance;

/// Ensures that this agent or another one runs the round scheduled at `tick`. Returns `false` if a
/// temporary condition blocks the round.
pub(super) async fn run_scheduled_defragmentation(
    shared: &Arc<SharedState>,
    schedule: &Schedule,
    tick: DateTime<Utc>,
) -> Result<bool, Error> {
    let settings = shared.settings();
    let repository = settings.open().await?;

    // Concurrent rounds can break quorum, and a lock cannot prevent them without conditional
    // writes.
    let has_other_members = shared.members.borrow().len() > 1;
    if has_other_members && repository.write_condition() == WriteCondition::NotKept {
        report_defragmentation_skipped(shared, Refusal::NoClaims);
        return Ok(true);
    }

    let slot = defragmentation_lock_slot(shared, tick).await;
    let newest = repository.newest_claim(&slot).await?;
    if newest.is_some_and(|claim| matches!(claim.record.stage, ClaimStage::Done { .. })) {
        return Ok(true);
    }

    let takeover = settings.config.agent.takeover.0;
    let mut liveness = LockLivenessTracker::default();
    let acquisition = async {
        if let Some(refusal) =
            interlock::find_defragmentation_blocker(&repository, &slot, &mut liveness, takeover)
                .await?
        {
            return Ok(Err(refusal));
        }
        let terms = monitor::resolve_lock_parameters(shared, &settings).await;
        let slot = slot.clone();
        let identity = &shared.identity;
        claims::acquire_run_lock(&repository, slot, identity, terms, &*shared.clock, |_| {})
            .await
            .map(Ok)
    };
    let claim_result: Result<_, Error> = tokio::select! {
        result = acquisition => result,
        () = tasks::wait_until_next_run_due(shared, schedule, tick) => return Ok(true),
        () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return Err(Error::Stopping),
    };

    let refusal = match claim_result? {
        Ok(LockAcquisition::RunAlreadyComplete(_)) => return Ok(true),
        Ok(LockAcquisition::Held(held, _)) => {
            let round =
                defragment_under_lock(shared, &settings, &repository, &held, &mut liveness, false);
            round.await?.refusal
        }
        Err(refusal) => report_defragmentation_skipped(shared, refusal).refusal,
    };
    Ok(!refusal.is_some_and(|refusal| refusal.is_transient()))
}

/// Runs a defragmentation round that was requested through the admin API.
pub(super) async fn defragment_on_demand(
    shared: &SharedState,
    force: bool,
) -> Result<Round, Error> {
    if shared.snapshot_defragment_mutex.try_lock().is_err() {
        return Ok(report_defragmentation_skipped(shared, Refusal::Saving));
    }

    let settings = shared.settings();
    let repository = settings.open().await?;
    let slot = defragmentation_lock_slot(shared, (shared.clock)()).await;
    let terms = monitor::uncontended_lock_parameters(shared, &settings);
    let mut liveness = LockLivenessTracker::default();

    let acquisition = async {
        let blocker = interlock::find_defragmentation_blocker(
            &repository,
            &slot,
            &mut liveness,
            terms.takeover_period,
        );
        if let Some(refusal) = blocker.await? {
            return Ok(Err(refusal));
        }
        let slot = slot.clone();
        let identity = &shared.identity;
        claims::acquire_unscheduled_lock(&repository, slot, identity, terms, &*shared.clock)
            .await
            .map(Ok)
    };
    let claim_result: Result<_, Error> = tokio::select! {
        result = acquisition => result,
        () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return Err(Error::Stopping),
    };

    match claim_result? {
        Ok(held) => {
            defragment_under_lock(shared, &settings, &repository, &held, &mut liveness, force).await
        }
        Err(refusal) => Ok(report_defragmentation_skipped(shared, refusal)),
    }
}

async fn defragmentation_lock_slot(shared: &SharedState, tick: DateTime<Utc>) -> Slot {
    let lineage = monitor::resolve_cluster_identity(shared).await;
    Slot { lineage, schedule: interlock::DEFRAGMENT_LOCK_NAME.to_owned(), tick }
}

/// Reports that the round was skipped, and returns a result that contains the reason.
fn report_defragmentation_skipped(shared: &SharedState, refusal: Refusal) -> Round {
    let reason = refusal.to_string();
    shared.emit_event(&Event::DefragmentSkipped { reason: reason.clone() });
    Round { sentences: vec![reason], refusal: Some(refusal), failed: false }
}

/// Runs a round for which this agent holds the lock, and then completes or releases the lock.
async fn defragment_under_lock(
    shared: &SharedState,
    settings: &Settings,
    repository: &Repository,
    held: &HeldRunLock<'_>,
    liveness: &mut LockLivenessTracker,
    force: bool,
) -> Result<Round, Error> {
    // Like a snapshot, the round checks for conflicts after writing its lock. If both start at the
    // same time, at least one sees the other.
    if let Some(refusal) = interlock::release_lock_on_conflict(repository, held, liveness).await? {
        return Ok(report_defragmentation_skipped(shared, refusal));
    }

    let work = defragment_members(shared, settings, held, force);
    let result = tokio::select! {
        result = work => result,
        () = shared.wait_for_shutdown(ShutdownPhase::Draining) => Err(Error::Stopping),
    };

    let unlock_result = match &result {
        Ok(Round { refusal: Some(refusal), .. }) if refusal.is_transient() => {
            held.release(refusal).await
        }
        Ok(_) => held.mark_run_complete(Vec::new()).await,
        Err(error) => held.release(error).await,
    };
    if let Err(error) = unlock_result {
        tracing::warn!(%error, "cannot release the defragmentation lock");
    }
    result
}

/// Defragments the members one at a time. If the lock is lost, stops after the current member.
async fn defragment_members(
    shared: &SharedState,
    settings: &Settings,
    held: &HeldRunLock<'_>,
    force: bool,
) -> Result<Round, Error> {
    let config = settings.config.maintenance.defragment.clone().unwrap_or_default();
    let metrics_url = settings.config.etcd.metrics_url.clone();
    let members = Members::new(settings.own_member()?).with_metrics(metrics_url);

    // This agent's new snapshots wait for the lock. The mutex detects those that started earlier.
    let save_guard = shared.snapshot_defragment_mutex.try_lock();
    let saving = save_guard.is_err();
    let is_lock_lost = AtomicBool::new(false);
    let situation =
        || RoundConditions { is_mine: !is_lock_lost.load(Ordering::Relaxed), saving, force };
    let mut emit = |event: Event| shared.emit_event(&event);

    let round = maintenance::defragment(&members, &config, &situation, &mut emit);
    tokio::pin!(round);
    Ok(tokio::select! {
        round = &mut round => round,
        () = held.renew_until_lost_or_expired() => {
            is_lock_lost.store(true, Ordering::Relaxed);
            round.await
        }
    })
}
