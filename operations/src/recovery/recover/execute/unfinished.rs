//! Explains the state of the host after a recovery that failed or was interrupted.

use crate::recovery::recover::context::{Context, Event};
use crate::recovery::recover::host::host_control::Recovery;
use crate::recovery::recover::host::journal::Journal;
use crate::recovery::recover::host::service::Service;
use crate::recovery::recover::probe::facts::RecoveryFacts;
use crate::recovery::recover::request::{Action, RecoveryRequest};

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

        let is_held = Service::new(recovery, member).is_held();
        let state = match (is_held, recovery.is_api_server_stopped()) {
            (true, true) => "etcd and the API server are stopped on this host",
            (true, false) => "etcd is stopped on this host",
            (false, true) => "The API server is stopped on this host",
            (false, false) => return,
        };
        let journal = recovery.journal().ok().flatten().filter(Journal::is_unfinished);
        let report = |text: String| (context.on_event)(Event::Info(&text));

        report(format!("{state}, even after a reboot."));
        if let Some(journal) = journal {
            let is_same =
                journal.request.is_some() && journal.request == request.action.journal_key();
            let action = if is_same { &request.action } else { &Action::Recover };
            report(format!("To continue, run: {}", request.render_confirmed_command(action)));
        }
        report(format!("To go back, run: {}", request.render_command(Action::Undo.command())));
    }
}
