//! Explains the state of the host after a recovery that failed or was interrupted.

use etcdr_schemas::plural::counted;
use etcdr_setup::support::wait::Event;

use crate::recover::context::Context;
use crate::recover::host::host_control::Recovery;
use crate::recover::host::journal::RecoveryPhase;
use crate::recover::probe::facts::RecoveryFacts;
use crate::recover::request::{Action, Request};

/// A guard that reports what is stopped, and how to continue, unless the recovery finishes. A
/// signal drops the recovery's future, so no error path would see it.
pub(crate) struct UnfinishedRecovery<'a> {
    pub(crate) request: &'a Request,
    pub(crate) context: &'a Context<'a>,
    pub(crate) facts: &'a RecoveryFacts,
    pub(crate) recovery: &'a Recovery,
    pub(crate) is_finished: bool,
}

impl Drop for UnfinishedRecovery<'_> {
    fn drop(&mut self) {
        let Self { request, context, facts, recovery, is_finished } = *self;
        if is_finished {
            return;
        }
        let Some(member) = &facts.member else { return };

        let is_held = member.platform.is_held();
        let is_api_server_held = member.platform.is_api_server_held();
        let journal = match recovery.journal() {
            Ok(Some(journal)) if journal.is_unfinished() => Some(journal),
            _ => None,
        };

        if is_held && is_api_server_held {
            report(
                context,
                "etcd and the API server are stopped on this host, even after a reboot.",
            );
        } else if is_held {
            report(context, "etcd is stopped on this host, even after a reboot.");
        } else if is_api_server_held {
            report(context, "The API server is stopped on this host, even after a reboot.");
        } else if journal.as_ref().is_none_or(|journal| journal.is_untouched_in(&member.data_dir)) {
            return;
        }

        if let Some(journal) = journal {
            if let Some(old) = journal.moved_aside_from(&member.data_dir) {
                report(context, &format!("The old database has been moved to {}.", old.display()));
            }
            let has_left =
                journal.joined_cluster.is_some() && journal.done < RecoveryPhase::Confirmed;
            if has_left {
                report(context, &describe_remaining_voters(facts));
            }

            let is_same =
                journal.request.is_some() && journal.request == request.action.journal_key();
            let action = if is_same { request.action.clone() } else { Action::Recover };
            let resume = request.follow_up(action).confirmed().render();
            report(context, &format!("To continue, run: {resume}"));

            // A member that may have been removed cannot go back to its old data.
            if has_left {
                return;
            }
        }

        // After an interrupted undo, that command continues instead.
        if request.action != Action::Undo {
            let undo = request.follow_up(Action::Undo).render();
            report(context, &format!("To go back, run: {undo}"));
        }
    }
}

fn report(context: &Context<'_>, text: &str) {
    (context.on_event)(Event::Info(text));
}

fn describe_remaining_voters(facts: &RecoveryFacts) -> String {
    let mut voters = 0;
    if let Some((_, status)) = facts.serving_peer() {
        let others = status.members.iter().filter(|member| member.name != facts.member_name);
        voters = others.filter(|member| !member.learner).count();
    }
    let cluster = match voters {
        0 => "the cluster may lack this member".to_owned(),
        voters => format!("the cluster may have only {}", counted(voters, "voting member")),
    };
    format!("Until the join has finished, {cluster}. Keep the other hosts running.")
}
