//! Runs the operations in [`etcdr_upkeep::maintenance`] and reports their results as events.

use etcdr_node::Client;
use etcdr_schemas::config::{CompactConfig, DefragmentConfig};
use etcdr_upkeep::maintenance::{self, Members, Round, RoundConditions, RoundEvent, plan};

use crate::event::Event;

/// Runs [`maintenance::defragment`] and emits an event for each step.
pub async fn defragment(
    members: &Members,
    config: &DefragmentConfig,
    situation: &(dyn Fn() -> RoundConditions + Sync),
    emit: &mut (dyn FnMut(Event) + Send),
) -> Round {
    let mut emit_step = |step| {
        emit(match step {
            RoundEvent::Defragmented { member, result, took } => {
                Event::Defragmented { member, result, took }
            }
            RoundEvent::Skipped { reason } => Event::DefragmentSkipped { reason },
        });
    };

    maintenance::defragment(members, config, situation, &mut emit_step).await
}

/// Compacts all but the most recent revisions. Returns `None` if there is nothing to compact.
pub async fn compact(client: &Client, config: &CompactConfig) -> Option<Event> {
    let result = maintenance::compact(client, config).await.transpose()?;
    Some(Event::Compacted { result: result.map_err(|error| error.to_string()) })
}

/// Returns an event that forecasts when the database will reach `quota`, or `None` if the quota or
/// the database size is unknown.
#[must_use]
pub fn quota(forecast: &plan::Forecast, quota: Option<u64>) -> Option<Event> {
    let quota = quota?;
    Some(Event::Quota { quota, size: forecast.size()?, left: forecast.time_until_quota(quota) })
}
