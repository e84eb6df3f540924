//! Runs a defragmentation round, which defragments the members one at a time under a lock.
//!
//! The lock keeps the round from overlapping with other rounds and with any agent's snapshots. See
//! [`crate::interlock`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use chrono::{DateTime, Utc};
use etcdr_repository::{Repository, Slot, WriteCondition};
use etcdr_schemas::claim::ClaimStage;

use super::{SharedState, ShutdownPhase, monitor, tasks};
use crate::Error;
use crate::claims::{self, ClaimResult, HeldClaim};
use crate::event::Event;
use crate::interlock::{self, LivenessTracker};
use crate::maintenance::{self, Members, Refusal, Round, RoundConditions};
use crate::schedule::Schedule;
use etcdr_operations::settings::Settings;

/// Ensures that this agent or another one runs the round scheduled at `tick`. Returns `false` if a
/// temporary condition blocks the round.
pub(super) async fn run_tick(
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
        report_refusal(shared, Refusal::NoClaims);
        return Ok(true);
    }

    let slot = defragmentation_slot(shared, tick).await;
    let newest = repository.newest_claim(&slot).await?;
    if newest.is_some_and(|claim| matches!(claim.record.stage, ClaimStage::Done { .. })) {
        return Ok(true);
    }

    let takeover = settings.config.agent.takeover.0;
    let mut liveness = LivenessTracker::default();
    let acquisition = async {
        if let Some(refusal) =
            interlock::find_defragmentation_blocker(&repository, &slot, &mut liveness, takeover)
                .await?
        {
            return Ok(Err(refusal));
        }
        let terms = monitor::claim_terms(shared, &settings).await;
        let slot = slot.clone();
        let identity = &shared.identity;
        claims::acquire(&repository, slot, identity, terms, &*shared.clock, |_| {}).await.map(Ok)
    };
    let claim_result: Result<_, Error> = tokio::select! {
        result = acquisition => result,
        () = tasks::wait_until_superseded(shared, schedule, tick) => return Ok(true),
        () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return Err(Error::Stopping),
    };

    let refusal = match claim_result? {
        Ok(ClaimResult::Done(_)) => return Ok(true),
        Ok(ClaimResult::Held(held, _)) => {
            let round =
                run_locked_round(shared, &settings, &repository, &held, &mut liveness, false);
            round.await?.refusal
        }
        Err(refusal) => report_refusal(shared, refusal).refusal,
    };
    Ok(!refusal.is_some_and(|refusal| refusal.is_transient()))
}

/// Runs a defragmentation round that was requested through the admin API.
pub(super) async fn run_on_demand(shared: &SharedState, force: bool) -> Result<Round, Error> {
    if shared.capture_mutex.try_lock().is_err() {
        return Ok(report_refusal(shared, Refusal::Capturing));
    }

    let settings = shared.settings();
    let repository = settings.open().await?;
    let slot = defragmentation_slot(shared, (shared.clock)()).await;
    let terms = monitor::uncontended_terms(shared, &settings);
    let mut liveness = LivenessTracker::default();

    let acquisition = async {
        let blocker = interlock::find_defragmentation_blocker(
            &repository,
            &slot,
            &mut liveness,
            terms.takeover,
        );
        if let Some(refusal) = blocker.await? {
            return Ok(Err(refusal));
        }
        let slot = slot.clone();
        let identity = &shared.identity;
        claims::acquire_unscheduled(&repository, slot, identity, terms, &*shared.clock)
            .await
            .map(Ok)
    };
    let claim_result: Result<_, Error> = tokio::select! {
        result = acquisition => result,
        () = shared.wait_for_shutdown(ShutdownPhase::Draining) => return Err(Error::Stopping),
    };

    match claim_result? {
        Ok(held) => {
            run_locked_round(shared, &settings, &repository, &held, &mut liveness, force).await
        }
        Err(refusal) => Ok(report_refusal(shared, refusal)),
    }
}

async fn defragmentation_slot(shared: &SharedState, tick: DateTime<Utc>) -> Slot {
    let lineage = monitor::resolve_lineage(shared).await;
    Slot { lineage, schedule: interlock::DEFRAGMENT_SCHEDULE.to_owned(), tick }
}

/// Reports that the round was skipped, and returns a result that contains the reason.
fn report_refusal(shared: &SharedState, refusal: Refusal) -> Round {
    let reason = refusal.to_string();
    shared.emit(&Event::DefragmentSkipped { reason: reason.clone() });
    Round { sentences: vec![reason], refusal: Some(refusal), failed: false }
}

/// Runs a round for which this agent holds the lock, and then completes or releases the lock.
async fn run_locked_round(
    shared: &SharedState,
    settings: &Settings,
    repository: &Repository,
    held: &HeldClaim<'_>,
    liveness: &mut LivenessTracker,
    force: bool,
) -> Result<Round, Error> {
    // Like a snapshot, the round checks for conflicts after writing its lock. If both start at the
    // same time, at least one sees the other.
    if let Some(refusal) = interlock::admit_defragmentation(repository, held, liveness).await? {
        return Ok(report_refusal(shared, refusal));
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
        Ok(_) => held.mark_done(Vec::new()).await,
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
    held: &HeldClaim<'_>,
    force: bool,
) -> Result<Round, Error> {
    let config = settings.config.maintenance.defragment.clone().unwrap_or_default();
    let metrics_url = settings.config.etcd.metrics_url.clone();
    let members = Members::new(settings.own_member()?).with_metrics(metrics_url);

    // This agent's new snapshots wait for the lock. The mutex detects those that started earlier.
    let capture_guard = shared.capture_mutex.try_lock();
    let capturing = capture_guard.is_err();
    let is_lock_lost = AtomicBool::new(false);
    let situation =
        || RoundConditions { is_mine: !is_lock_lost.load(Ordering::Relaxed), capturing, force };
    let mut emit = |event: Event| shared.emit(&event);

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
