//! `etcdr agent pause` and `resume`: of one agent, or of all that save the cluster.

use etcdr_schemas::report::{ScheduleStatus, StatusReport};
use etcdr_schemas::{ExitCode, Message, NoticeKind, Subcommand, message};

use super::AgentAddress;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::output;

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Name of the schedule [default: every schedule]
    schedule: Option<String>,

    /// For all agents of the cluster, also those that start later: a pause is kept in the
    /// repository until it is resumed with --all, at any agent
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    agent: AgentAddress,
}

impl Args {
    /// Exit code 3 when nothing changed: who asked believed that something would.
    pub(super) async fn run(self, global: &Global, pause: bool) -> Result<ExitCode> {
        let client = self.agent.files.connect(self.agent.agent.as_deref(), global).await?;
        let (name, all) = (self.schedule, self.all);
        let changed = if pause {
            client.pause(name.clone(), all).await?
        } else {
            client.resume(name.clone(), all).await?
        };
        let status = client.status().await?;
        if changed.is_empty()
            && let Some(name) = &name
            && !status.schedules.iter().any(|one| one.name == *name)
        {
            return Err(no_such_schedule(name, &status).into());
        }
        let rests = if pause { None } else { still_paused(&status, name.as_deref(), all) };
        if changed.is_empty() {
            let which = name.as_deref().unwrap_or("every schedule");
            let state = already(pause, all);
            let why = rests.map(|rests| message!["; ", rests]).unwrap_or_default();
            let text = message![format!("nothing was changed: {which} {state}"), why];
            output::notice(&NoticeKind::CommandNoChange.with(text));
            return Ok(ExitCode::Warnings);
        }
        output::lines(&changed)?;
        if let Some(rests) = rests {
            output::notice(&NoticeKind::ScheduleStillPaused.with(rests));
            return Ok(ExitCode::Warnings);
        }
        if pause && !global.quiet {
            output::notice(&if all {
                NoticeKind::SchedulePausedForAll.with(for_all())
            } else {
                NoticeKind::SchedulePaused.with(ONLY_THIS_ONE)
            });
        }
        Ok(ExitCode::Done)
    }
}

const ONLY_THIS_ONE: &str = " this agent pauses; the agents beside the other members go on, and \
    take the ticks of these schedules. --all pauses for all agents";

fn for_all() -> Message {
    message![
        " no agent of this cluster begins a snapshot for these schedules any more, until ",
        Subcommand::AgentResume.args(["--all"]),
        ". A snapshot that is being taken is finished. The other agents show this within a minute"
    ]
}

const fn already(pause: bool, all: bool) -> &'static str {
    match (pause, all) {
        (true, false) => "was paused already",
        (true, true) => "was paused for all agents already",
        (false, false) => "was not paused at this agent",
        (false, true) => "was not paused for all agents",
    }
}

/// What a resume of one kind leaves: a pause of the other kind.
fn still_paused(status: &StatusReport, name: Option<&str>, all: bool) -> Option<Message> {
    let rests = |one: &&ScheduleStatus| {
        let other = if all { one.paused } else { one.paused_for_all.is_some() };
        other && name.is_none_or(|name| name == one.name)
    };
    let names: Vec<_> =
        status.schedules.iter().filter(rests).map(|one| one.name.as_str()).collect();
    let names = Some(names.join(", ")).filter(|names| !names.is_empty())?;
    Some(if all {
        message![format!("{names} is paused at this agent: "), Subcommand::AgentResume]
    } else {
        message![
            format!("{names} is paused for all agents: "),
            Subcommand::AgentResume.args(["--all"])
        ]
    })
}

fn no_such_schedule(name: &str, status: &StatusReport) -> CliError {
    let known: Vec<_> = status.schedules.iter().map(|one| one.name.as_str()).collect();
    let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
    CliError {
        what: format!("the agent has no schedule {name}"),
        safe: "Nothing was changed.".into(),
        next: format!("Name one that it has: {known}.").into(),
        code: ExitCode::Failed,
    }
}
