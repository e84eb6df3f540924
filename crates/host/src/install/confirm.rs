//! Confirms that the installed agent protects the cluster. Success is reported only after this.

use std::time::Duration;

use etcdr_repository::RecentSnapshots;
use etcdr_schemas::manifest::Manifest;
use etcdr_schemas::report::StatusReport;
use etcdr_schemas::{NoticeKind, Revision, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::wait::{Event, PollTimer};

use super::Context;
use super::probe::HostFacts;

/// The maximum time for the agent to become ready, and then for the change archive to catch up.
const AGENT_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until a snapshot has this host's files and the change archive is current, and returns that
/// snapshot. If `is_unchanged`, an earlier snapshot is enough.
pub(super) async fn wait_for_backups(
    settings: &Settings,
    context: &Context<'_>,
    host: &HostFacts,
    is_unchanged: bool,
) -> Result<SnapshotId, String> {
    let readiness = |status: &StatusReport| (!status.ready).then(|| status.not_ready.join("; "));
    let agent = wait_for_status(context, "the agent to become ready", readiness).await?.agent;

    let is_proof = |manifest: &Manifest| {
        let saver = manifest.files.as_ref().and_then(|files| files.host.as_ref());
        manifest.cluster_id == Some(host.member.cluster_id)
            && manifest.suspect.is_empty()
            && (settings.config.files.is_empty() || saver == Some(&agent))
    };
    let earlier =
        if is_unchanged { find_snapshot(settings, context, is_proof).await } else { None };
    let snapshot = match earlier {
        Some(id) => id,
        None => save_snapshot(context, is_proof).await?,
    };

    if settings.config.stream.enabled {
        let revision = host.member.revision;
        wait_for_status(context, "the change archive", |it| archive_problem(it, revision)).await?;
    }
    Ok(snapshot)
}

async fn find_snapshot(
    settings: &Settings,
    context: &Context<'_>,
    is_proof: impl Fn(&Manifest) -> bool,
) -> Option<SnapshotId> {
    let (repository, cluster) = (settings.open().await.ok()?, &settings.config.cluster);
    let listing = repository.list(cluster).await.ok()?;
    let mut recent = RecentSnapshots::new(&repository, cluster, &listing, (context.clock)());
    recent.load_until_usable().await.ok()?;
    recent.manifests().find(|manifest| is_proof(manifest)).map(|manifest| manifest.id)
}

/// Has the agent save a snapshot, which it reads back before it answers.
async fn save_snapshot(
    context: &Context<'_>,
    is_proof: impl Fn(&Manifest) -> bool,
) -> Result<SnapshotId, String> {
    let mut wait = PollTimer::start(context.on_event);
    let (manifests, notices) = wait.run_attempt("the first snapshot", context.agent.save()).await?;

    let mut warnings = notices.iter().filter(|notice| notice.is_warning());
    // A file that was only discovered may be one that nobody can provide.
    if let Some(skipped) = warnings.clone().find(|it| it.is(NoticeKind::FilesSkipped)) {
        return Err(skipped.text.to_string());
    }
    let Some(manifest) = manifests.iter().find(|manifest| is_proof(manifest)) else {
        let cause =
            warnings.next().map_or("it is of another cluster".into(), |notice| notice.text.clone());
        return Err(format!("the agent's snapshot is incomplete: {cause}"));
    };
    warnings.for_each(|notice| (context.on_event)(Event::Notice(notice)));
    Ok(manifest.id)
}

/// Returns the reason why the change archive is not known to reach `revision`.
fn archive_problem(status: &StatusReport, revision: Revision) -> Option<String> {
    let stream = status.stream.clone().unwrap_or_default();
    let is_current = stream.until.is_some() && stream.durable >= Some(revision);
    stream.error.or((!is_current).then(|| format!("it has not reached revision {revision}")))
}

/// Polls the agent until its status has no `problem`. Otherwise, fails with the last one.
async fn wait_for_status(
    context: &Context<'_>,
    waiting_for: &str,
    problem: impl Fn(&StatusReport) -> Option<String>,
) -> Result<StatusReport, String> {
    let mut wait = PollTimer::start(context.on_event);
    loop {
        let status = context.agent.status().await;
        let reason = match status.and_then(|it| problem(&it).map_or(Ok(it), Err)) {
            Ok(status) => return Ok(status),
            Err(reason) => reason,
        };
        if !wait.sleep_before_retry(AGENT_TIMEOUT, waiting_for).await {
            return Err(format!("timed out waiting for {waiting_for}: {reason}"));
        }
    }
}
