//! Offers a choice if this host serves a restored copy of a cluster that is still running.

use etcdr_backup::save::ancestor::{AncestorCheck, Initiator, LivingAncestor, REHEARSAL_GUIDE};
use etcdr_node::ConnectOptions;
use etcdr_platform::agent_config;
use etcdr_schemas::{Diagnose as _, Subcommand};
use etcdr_setup::settings::secondaries::open_optional;
use etcdr_setup::support::wait::PollTimer;

use super::context::Context;
use super::outcomes::{FollowUp, Outcomes};
use super::probe::connect_options;
use super::probe::facts::RecoveryFacts;
use super::request::Request;
use super::step::{Place, Step};
use crate::Error;

/// Returns the living ancestor of the cluster at `member`, unless that cluster has backups.
pub(super) async fn find_living_ancestor(
    context: &Context<'_>,
    member: &ConnectOptions,
) -> Result<Option<LivingAncestor>, Error> {
    // Unlike an agent's search, this one records nothing on the host.
    let check = AncestorCheck::new(context.settings, Initiator::Operator);
    let repository = match open_optional(context.settings).await {
        // The agent may have credentials that this process lacks.
        Err(error) if error.is_permanent() => return Ok(check.recall_at(member).await?),
        opened => opened?,
    };

    let search = Box::pin(check.find_at(&repository, member, (context.clock)()));
    let waiting_for = "new changes in the archive, in case the original cluster is running";
    Ok(PollTimer::start(context.on_event).run_attempt(waiting_for, search).await?)
}

/// Returns both ways to give a restored copy backups, if it has a living ancestor. `outcomes` are
/// those of an execution. A failed search returns nothing, because every writer repeats it.
pub(super) async fn find_backup_choices(
    request: &Request,
    context: &Context<'_>,
    facts: &RecoveryFacts,
    outcomes: Option<&Outcomes>,
) -> Vec<Step> {
    let has_backups = facts.backups.cluster_id.is_some() || facts.foreign_backups.is_some();
    let may_lack_snapshot = if let Some(outcomes) = outcomes
        && outcomes.is_running
    {
        outcomes.follow_ups.iter().any(FollowUp::is_required)
            || agent_config::awaiting_installation().is_some()
    } else {
        let serving = facts.own_member_state.status_if_serving();
        serving.is_some_and(|own| Some(own.cluster_id) != facts.backups.cluster_id)
    };
    if !has_backups || !may_lack_snapshot || facts.is_rehearsal() {
        return Vec::new();
    }

    let Ok((member, _credentials)) = connect_options(context, facts) else { return Vec::new() };
    let Ok(Some(found)) = find_living_ancestor(context, &member).await else { return Vec::new() };
    backup_choices(request, &found, &context.settings.config.agent.admin.listen)
}

fn backup_choices(request: &Request, found: &LivingAncestor, agent: &str) -> Vec<Step> {
    let rehearse = format!(
        "This cluster is not being backed up: {found}. For a rehearsal, leave it so, or give its \
         agent another cluster name. See {REHEARSAL_GUIDE}."
    );
    let take_over = "Or, if this cluster replaces the other one, stop that one and take over its \
                     name. Add --take-over to `etcdr agent install`, or if an agent is running:";
    let save = Subcommand::SnapshotSave.args(["--agent"]).value(agent);
    vec![Step::text(rehearse), Step::new(Place::Option, take_over, [request.render_command(save)])]
}
