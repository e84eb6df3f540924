//! Saves a snapshot of this host's member during a recovery.

use std::sync::Arc;
use std::time::Duration;

use etcdr_node::ConnectOptions;
use etcdr_schemas::{Hidden, Notice, NoticeKind, Progress};

use super::context::{AgentFailure, Context};
use super::wait::Wait;
use crate::Error;
use crate::backup::capture::{self, Always, SaveRequest, Saved};
use crate::setup::trust;
use crate::setup::trust::memory::Memory;

/// Saves a snapshot, and returns the reason if that fails.
pub(super) async fn save(
    context: &Context<'_>,
    connect: &ConnectOptions,
    agent_timeout: Duration,
) -> Result<(), String> {
    let mut notices = try_each_way(context, connect, agent_timeout).await?;
    // The findings already list the alarms.
    notices.retain(|notice| !notice.is(NoticeKind::EtcdAlarm));
    context.warn(&notices);
    Ok(())
}

/// The agent is asked first, because it has the signing key and credentials that may write. If this
/// host cannot save on its own either, the agent gets `agent_timeout` to start.
async fn try_each_way(
    context: &Context<'_>,
    connect: &ConnectOptions,
    agent_timeout: Duration,
) -> Result<Vec<Notice>, String> {
    let config = &context.settings.config;
    let mut wait = Wait::start(context.on_event);
    let directly = || Box::pin(save_directly(context, connect));
    if config.agent.state_dir.is_none() {
        return wait.attempt("a snapshot", directly()).await.map_err(|error| error.to_string());
    }

    let mut result = wait.attempt("a snapshot", (context.save_with_agent)()).await;
    // Readers that verify signatures would reject an unsigned snapshot.
    let can_sign =
        config.repository.public_key.is_none() || config.repository.signing_key.is_some();
    if result.is_err()
        && can_sign
        && let Ok(notices) = wait.attempt("a snapshot", directly()).await
    {
        return Ok(notices);
    }

    while matches!(result, Err(AgentFailure::Unreachable(_)))
        && wait.retry(agent_timeout, "the agent to start, so that it can save a snapshot").await
    {
        result = (context.save_with_agent)().await;
    }
    result.map_err(|(AgentFailure::Unreachable(reason) | AgentFailure::Failed(reason))| reason)
}

async fn save_directly(
    context: &Context<'_>,
    connect: &ConnectOptions,
) -> Result<Vec<Notice>, Error> {
    let mut settings = context.settings.clone();
    settings.typed.endpoints = vec![connect.endpoint.clone()];
    let repository = settings.open().await?;
    let now = (context.clock)();

    let recipients = trust::recipients(&settings, &repository, now).await?.recipients;
    let nonce = u32::try_from(context.random >> 32).unwrap_or(0) ^ now.timestamp_subsec_nanos();
    let mut request = SaveRequest::new(&settings, recipients, nonce, context.version, now)?;
    for endpoint in &mut request.endpoints {
        endpoint.cacert.clone_from(&connect.cacert);
        endpoint.cert.clone_from(&connect.cert);
        endpoint.key.clone_from(&connect.key);
    }

    let progress: Arc<dyn Progress> = Arc::new(Hidden);
    let saved = capture::save(&repository, request, &*context.clock, &progress, &Always).await?;
    Memory::of(&settings).saved(saved.iter().map(|saved| &saved.manifest), (context.clock)());
    Ok(saved.iter().flat_map(Saved::all_notices).collect())
}
