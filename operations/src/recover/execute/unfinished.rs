//! Explains the state of the host after a recovery that failed or was interrupted.

use etcdr_schemas::plural::counted;

use crate::recover::context::Context;
use crate::recover::host::host_control::Recovery;
use crate::recover::host::journal::{Journal, RecoveryPhase};
use crate::recover::probe::facts::RecoveryFacts;
use crate::recover::request::{Action, RecoveryRequest};
use crate::support::wait::Event;

/// A guard that reports what is stopped, and how to continue, unless the recovery finishes. A
/// signal drops the recovery's future, so no error path would see it.
pub(crate) struct UnfinishedRecovery<'a> {
    pub(crate) request: &'a RecoveryRequest,
    pub(crate) context: &'a Context<'a>,
    pub(crate) facts: &'a RecoveryFacts,
    pub(crate) recovery: &'a Recovery,
    pub(crate) is_finished: bool,
}

impl Drop for UnfinishedRecovery<'_> {
    fn drop(&mut self) {
        let Self { request, context, facts, recovery, is_finished } = *self;
        let Some(member) = facts.member.as_ref().filter(|_| !is_finished) else { return };

        let is_held = member.platform.is_held();
        let state = match (is_held, member.platform.is_api_server_held()) {
            (true, true) => Some("etcd and the API server are stopped on this host"),
            (true, false) => Some("etcd is stopped on this host"),
            (false, true) => Some("The API server is stopped on this host"),
            (false, false) => None,
        };
        let journal = recovery.journal().ok().flatten().filter(Journal::is_unfinished);
        if state.is_none() && journal.as_ref().is_none_or(|it| it.is_untouched_in(&member.data_dir))
        {
            return;
        }

        let report = |text: String| (context.on_event)(Event::Info(&text));

        if let Some(state) = state {
            report(format!("{state}, even after a reboot."));
        }
        if let Some(old) = journal.as_ref().and_then(|it| it.moved_aside_from(&member.data_dir)) {
            report(format!("The old database has been moved to {}.", old.display()));
        }
        // A member that may have been removed cannot go back to its old data.
        let has_left = journal
            .as_ref()
            .is_some_and(|it| it.joined_cluster.is_some() && it.done < RecoveryPhase::Confirmed);
        if has_left {
            report(describe_remaining_voters(facts));
        }
        if let Some(journal) = journal {
            let is_same =
                journal.request.is_some() && journal.request == request.action.journal_key();
            let action = if is_same { &request.action } else { &Action::Recover };
            report(format!(
                "To continue, run: {}",
                request.follow_up(action.clone()).confirmed().render()
            ));
        }
        // After an interrupted undo, that command continues instead.
        if !has_left && request.action != Action::Undo {
            report(format!("To go back, run: {}", request.follow_up(Action::Undo).render()));
        }
    }
}

fn describe_remaining_voters(facts: &RecoveryFacts) -> String {
    let members = facts.serving_peer().into_iter().flat_map(|(_, status)| &status.members);
    let cluster = match members.filter(|it| !it.learner && it.name != facts.member_name).count() {
        0 => "the cluster may lack this member".to_owned(),
        voters => format!("the cluster may have only {}", counted(voters, "voting member")),
    };
    format!("Until the join has finished, {cluster}. Keep the other hosts running.")
}
