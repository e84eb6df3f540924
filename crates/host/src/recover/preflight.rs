//! Checks that a plan can succeed before anything is stopped. Nothing on the host is changed.

pub(super) mod admission;
pub(super) mod clients;
mod encryption;
mod live_copy;
pub(super) mod lost_members;
pub(super) mod server_token;
pub(super) mod source;
mod space;

use etcdr_backup::lookup::Ambiguity;
use etcdr_platform::member::LocalMember;
use etcdr_restore_engine::restore::check_replaceable;
use etcdr_setup::support::skipped::SkippedData;

use self::admission::check_can_join_cluster;
use self::clients::ClientImpact;
use self::source::{CheckedSource, SourceSearch};
use self::space::check_space_for_restore;
use super::context::Context;
use super::omissions::Omissions;
use super::plan::target::ExpectedCluster;
use super::plan::vetoes::find_vetoes;
use super::plan::{RecoveryPlan, RecoveryTask, removable_members};
use super::probe::connect_options;
use super::probe::facts::RecoveryFacts;
use super::request::{JoinOptions, Mode, Request};
use crate::Error;

/// The results of the checks of a task.
#[derive(Default)]
pub(crate) struct Checks {
    /// The source that the task restores, once it has passed.
    pub(crate) source: Option<CheckedSource>,
    /// The first check that has failed.
    pub(crate) failure: Option<Error>,
    pub(crate) omissions: Omissions,
}

impl Checks {
    /// Returns the effects of `task` on clients. A journal already has the decisions about them.
    pub(crate) fn impact_of(&self, task: &RecoveryTask) -> ClientImpact {
        if let RecoveryTask::Restore(_) = task
            && let Some(checked) = &self.source
        {
            return checked.impact.clone();
        }
        ClientImpact::default()
    }

    /// Returns the reason why the name of the checked source is in doubt, if it is.
    pub(crate) fn ambiguity(&self) -> Option<&Ambiguity> {
        self.source.as_ref()?.ambiguity.as_deref()
    }

    /// Combines the `result` of the checks with the plan. For a restore, a single verified source
    /// replaces the candidates, under a name that keeps referring to the same data. `in_source` is
    /// the data that the checks have skipped.
    pub(crate) fn conclude(
        request: &Request,
        facts: &RecoveryFacts,
        mut plan: RecoveryPlan,
        result: Result<Option<CheckedSource>, Error>,
        in_source: &[SkippedData],
    ) -> (RecoveryPlan, Self) {
        if let RecoveryTask::Restore(sources) = &mut plan.task
            && let Ok(Some(checked)) = &result
        {
            *sources = vec![checked.source.clone()];
        }

        let omissions = plan.task.omissions(request, facts, in_source);
        let checks = match result {
            Ok(source) => Self { source, failure: None, omissions },
            Err(error) => Self { source: None, failure: Some(error), omissions },
        };
        (plan, checks)
    }
}

/// Checks that a plan can succeed, unless it has an objection and no dry run was asked for.
pub(crate) async fn run_preflight_checks(
    request: &Request,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    plan: RecoveryPlan,
) -> (RecoveryPlan, Checks) {
    // A run with `--yes` may write to the data disk, and so needs less temporary space.
    let may_write = request.mode == Mode::Execute && facts.proposal.is_none();
    let data_dir = if may_write { Some(facts.data_dir.as_path()) } else { None };
    let choice = request.choice.as_ref();
    let mut search = SourceSearch { context, facts, choice, data_dir, skipped: Vec::new() };

    let result = if !plan.needs_checks(request) {
        Ok(None)
    } else if let Some(veto) = find_vetoes(request, facts, &plan.task).into_iter().next() {
        Err(veto.error)
    } else {
        Box::pin(check_task(request, &mut search, &plan.task)).await
    };
    Checks::conclude(request, facts, plan, result, &search.skipped)
}

/// Runs the checks that need more than the facts.
async fn check_task(
    request: &Request,
    search: &mut SourceSearch<'_>,
    task: &RecoveryTask,
) -> Result<Option<CheckedSource>, Error> {
    let SourceSearch { context, facts, .. } = *search;
    let Some(host) = &facts.member else {
        let RecoveryTask::Restore(sources) = task else { return Ok(None) };
        // The first of the manual steps reports why a name cannot be resolved.
        return Ok(search.first_usable(&request.action, sources.clone()).await.ok());
    };
    if !task.would_replace_data(facts) {
        return Ok(None);
    }
    if let Some((url, options)) = task.join() {
        Box::pin(check_join(request, context, facts, host, url, options)).await?;
        return Ok(None);
    }

    check_replaceable(&host.restore_target()?)?;
    let mut checked = match task {
        RecoveryTask::ResumeInterrupted(journal) => search.source_of(journal).await?,
        _ => search.first_usable(&request.action, task.sources().to_vec()).await?,
    };

    // After the stop, the restore checks for itself, once it has removed its leftovers.
    let is_resumed = matches!(task, RecoveryTask::ResumeInterrupted(_));
    if !is_resumed || facts.own_member_state.is_running() {
        check_space_for_restore(request, host, &checked)?;
        checked.verified.push("the disk space");
    }
    Ok(Some(checked))
}

async fn check_join(
    request: &Request,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    host: &LocalMember,
    url: &str,
    options: JoinOptions,
) -> Result<(), Error> {
    let (connect, _credentials) = connect_options(context, facts)?;
    let expectation = ExpectedCluster::new(facts, options, request.force);
    check_can_join_cluster(host, &connect, url, &expectation, context.on_event).await?;
    if expectation.join_options.wait {
        return Ok(());
    }

    let connect = connect.with_endpoint(url);
    let removable = removable_members(request, facts);
    server_token::token_of_cluster(context, facts, host, &connect).await?;
    lost_members::find_members_to_remove(&connect, host, &removable, context.on_event).await?;
    Ok(())
}
