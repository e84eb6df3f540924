//! `etcdr agent pause` and `resume`: pauses or resumes schedules on one agent, or on all agents of
//! the cluster.

use etcdr_agent::admin::Refresh;
use etcdr_schemas::report::{ScheduleStatus, StatusReport};
use etcdr_schemas::{Diagnosis, ExitCode, Message, NoticeKind, Subcommand, message};

use super::AgentAddress;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::output;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Name of the schedule [default: all schedules]
    schedule: Option<String>,

    /// Apply to all agents of the cluster. The pause is stored in the repository and also applies
    /// to agents that start later, until you resume with --all on any agent
    ///
    /// Without this flag, the other agents take over the runs of a paused agent, and the pause ends
    /// when that agent restarts. Anyone who can write to `<cluster>/claims/` can set a cluster-wide
    /// pause.
    ///
    /// When you set a cluster-wide pause through one agent, the other agents show it in their
    /// status and metrics within a minute, or at their next run if that is sooner. While they are
    /// paused, the agents check every 10 seconds whether the pause has been lifted.
    ///
    /// If an agent cannot read the cluster-wide pause, it keeps taking snapshots and logs the
    /// failure. This happens if access is denied, if the object that stores the pause is corrupt,
    /// or if the storage backend does not respond within 10 seconds.
    ///
    /// etcdr reminds you of a cluster-wide pause so that you do not forget to lift it. The
    /// `schedule.paused_for_all` warning shows who set the pause and when, the
    /// `etcdr_schedule_paused` metric is 1, and every agent logs the pause once an hour. The
    /// `age.over_target` warning and its alert still fire during a pause.
    ///
    /// If two people change the cluster-wide pause at the same time, neither change overwrites the
    /// other, provided that your storage backend supports conditional writes. If it does not (the
    /// `store.unconditional` notice), check the result of your change with `etcdr status`.
    ///
    /// A cluster-wide pause is tied to the etcd cluster ID, so it does not carry over to a restored
    /// cluster, which has a new ID. An agent that has just started must also reach at least one
    /// member to get the ID. Until then, the agent cannot set a cluster-wide pause and is not
    /// affected by one.
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    agent: AgentAddress,
}

impl Args {
    /// Pauses the schedules if `pause` is set, and resumes them otherwise. Returns exit code 3 if
    /// nothing changed, because the user expected a change, or if another pause still applies.
    pub(super) async fn run(self, global: &Global, pause: bool) -> Result<ExitCode> {
        let client = self.agent.files.connect_to_agent(self.agent.agent.as_deref(), global).await?;
        let name = self.schedule;
        let all = self.all;
        let changed = if pause {
            client.pause(name.clone(), all).await?
        } else {
            client.resume(name.clone(), all).await?
        };

        let status = client.status(Refresh::Nothing).await?;
        if changed.is_empty()
            && let Some(name) = &name
            && !status.schedules.iter().any(|schedule| schedule.name == *name)
        {
            return Err(unknown_schedule_error(name, &status).into());
        }

        let remaining_pause =
            if pause { None } else { remaining_pause_warning(&status, name.as_deref(), all) };
        if changed.is_empty() {
            let subject = name.as_deref().unwrap_or("the schedules");
            let verb = if name.is_some() { "is" } else { "are" };
            let state = describe_unchanged_pause(pause, all);
            let detail = remaining_pause
                .map(|remaining_pause| message!["; ", remaining_pause])
                .unwrap_or_default();
            let text = message![format!("nothing was changed: {subject} {verb} {state}"), detail];
            output::print_notice(&NoticeKind::CommandNoChange.with(text));
            return Ok(ExitCode::Warnings);
        }

        output::print_lines(&changed)?;
        if let Some(remaining_pause) = remaining_pause {
            output::print_notice(&NoticeKind::ScheduleStillPaused.with(remaining_pause));
            return Ok(ExitCode::Warnings);
        }

        if pause && !global.quiet {
            output::print_notice(&if all {
                NoticeKind::SchedulePausedForAll.with(cluster_pause_note())
            } else {
                NoticeKind::SchedulePaused.with(LOCAL_PAUSE_NOTE)
            });
        }
        Ok(ExitCode::Done)
    }
}

/// The note that is printed after pausing only this agent.
const LOCAL_PAUSE_NOTE: &str = "only this agent is paused; the agents of the other members will \
    take over these scheduled runs. Use --all to pause all agents";

/// Returns the note that is printed after pausing all agents.
fn cluster_pause_note() -> Message {
    message![
        "no agent of this cluster will start a snapshot for these schedules until you run ",
        Subcommand::AgentResume.args(["--all"]),
        ". A snapshot in progress will finish. The other agents will show the pause within a \
         minute. An agent that cannot read the repository ignores the pause"
    ]
}

/// Describes the existing state of a schedule that a pause or resume request did not change.
const fn describe_unchanged_pause(pause: bool, all: bool) -> &'static str {
    match (pause, all) {
        (true, false) => "already paused",
        (true, true) => "already paused for all agents",
        (false, false) => "not paused on this agent",
        (false, true) => "not paused for all agents",
    }
}

/// Returns a warning about schedules that remain paused after a resume. Resuming one agent does not
/// lift a cluster-wide pause, and vice versa.
fn remaining_pause_warning(
    status: &StatusReport,
    name: Option<&str>,
    all: bool,
) -> Option<Message> {
    let is_still_paused = |schedule: &&ScheduleStatus| {
        let has_other_pause = if all { schedule.paused } else { schedule.paused_for_all.is_some() };
        has_other_pause && name.is_none_or(|name| name == schedule.name)
    };

    let names: Vec<_> = status
        .schedules
        .iter()
        .filter(is_still_paused)
        .map(|schedule| schedule.name.as_str())
        .collect();
    let names = names.join(", ");
    if names.is_empty() {
        return None;
    }

    Some(if all {
        message![format!("still paused on this agent: {names}; run "), Subcommand::AgentResume]
    } else {
        message![
            format!("still paused for all agents: {names}; run "),
            Subcommand::AgentResume.args(["--all"])
        ]
    })
}

fn unknown_schedule_error(name: &str, status: &StatusReport) -> CliError {
    let names: Vec<_> = status.schedules.iter().map(|schedule| schedule.name.as_str()).collect();
    let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    CliError {
        what: format!("the agent has no schedule named {name}"),
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "Nothing was changed.",
            format!("Use one of the agent's schedules: {names}."),
        ),
    }
}
