//! Saves a snapshot of this host's member during a recovery.

use std::sync::Arc;
use std::time::Duration;

use etcdr_backup::save::ancestor::REHEARSAL_GUIDE;
use etcdr_backup::save::{self, AlwaysCommit, SaveOutcome, SaveRequest};
use etcdr_node::ConnectOptions;
use etcdr_platform::Error as PlatformError;
use etcdr_schemas::{NoProgress, Notice, NoticeKind, Progress};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::wait::PollTimer;
use etcdr_setup::trust::memory::Memory;
use etcdr_setup::{Error as SetupError, trust};

use crate::Error;
use crate::recover::context::{AgentFailure, Context};
use crate::recover::copies::find_living_ancestor;
use crate::recover::probe::facts::RecoveryFacts;

/// The reason why a recovery has saved no snapshot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unsaved {
    /// The snapshot would take over the name of another cluster, which only an operator may do.
    #[error("{0}. See {REHEARSAL_GUIDE}")]
    NameInUse(String),
    #[error("{0}")]
    Failed(String),
}

/// Saves a snapshot and reports its warnings.
pub(crate) async fn save_snapshot(
    context: &Context<'_>,
    facts: &RecoveryFacts,
    connect: &ConnectOptions,
    agent_timeout: Duration,
) -> Result<(), Unsaved> {
    if facts.foreign_backups.is_some() {
        let reason = "the configured cluster name belongs to another cluster";
        return Err(Unsaved::NameInUse(reason.to_owned()));
    }
    if let Some(outage) = context.repository_outage().await {
        return Err(Unsaved::Failed(format!("the repository is unreachable: {outage}")));
    }
    match Box::pin(find_living_ancestor(context, connect)).await {
        Ok(Some(found)) => return Err(Unsaved::NameInUse(found.to_string())),
        // This save would count as an operator's, and take over the name. An agent checks again.
        Err(
            error @ (Error::Setup(SetupError::Repository(_))
            | Error::Platform(PlatformError::HostFile { .. })),
        ) => {
            return Err(Unsaved::Failed(error.to_string()));
        }
        Ok(None) | Err(_) => {}
    }

    let saved = save_via_agent_or_directly(context, connect, agent_timeout).await;
    let mut notices = saved.map_err(Unsaved::Failed)?;
    // Drop the notices about alarms, because the findings already list them.
    notices.retain(|notice| !notice.is(NoticeKind::EtcdAlarm));
    context.report_warnings(&notices);
    Ok(())
}

/// Saves a snapshot through the agent, or directly if the agent cannot save one.
///
/// The agent is tried first, because it has the signing key and credentials with write permission.
/// If the direct save fails too, this function waits up to `agent_timeout` for the agent to start.
async fn save_via_agent_or_directly(
    context: &Context<'_>,
    connect: &ConnectOptions,
    agent_timeout: Duration,
) -> Result<Vec<Notice>, String> {
    let config = &context.settings.config;
    let mut wait = PollTimer::start(context.on_event);

    // Readers that verify signatures would reject an unsigned snapshot.
    let can_sign =
        config.repository.signing_key.is_some() || !Box::pin(is_signed(context.settings)).await;
    if config.agent.state_dir.is_none() {
        if !can_sign {
            return Err("this host has no signing key".to_owned());
        }
        let direct_save = Box::pin(save_snapshot_directly(context, connect));
        let saved = wait.run_attempt("a snapshot", direct_save).await;
        return saved.map_err(|error| error.to_string());
    }

    let mut result = wait.run_attempt("a snapshot", (context.save_with_agent)()).await;
    if result.is_err() && can_sign {
        let direct_save = Box::pin(save_snapshot_directly(context, connect));
        if let Ok(notices) = wait.run_attempt("a snapshot", direct_save).await {
            return Ok(notices);
        }
    }

    while matches!(result, Err(AgentFailure::Unreachable(_)))
        && wait
            .sleep_before_retry(agent_timeout, "the agent to start, so that it can save a snapshot")
            .await
    {
        result = (context.save_with_agent)().await;
    }
    result.map_err(|(AgentFailure::Unreachable(reason) | AgentFailure::Failed(reason))| reason)
}

/// Returns `true` if a public key is configured, or a found one verifies the repository.
async fn is_signed(settings: &Settings) -> bool {
    if settings.config.repository.public_key.is_some() {
        return true;
    }
    let Ok(repository) = settings.open().await else { return false };
    repository.verifying(&settings.config.cluster).await.is_some()
}

/// Saves a snapshot from this process, without the agent.
async fn save_snapshot_directly(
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

    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    let saved =
        save::save(&repository, request, None, &*context.clock, &progress, &AlwaysCommit).await?;
    Memory::from_settings(&settings)
        .saved(saved.iter().map(|saved| &saved.manifest), (context.clock)());
    Ok(saved.iter().flat_map(SaveOutcome::all_notices).collect())
}
