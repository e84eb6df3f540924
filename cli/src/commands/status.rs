//! `etcdr status`: prints the status report of a running agent, once or continuously.

use std::cell::Cell;
use std::path::PathBuf;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_agent::admin::{Client, Credentials, Refresh};
use etcdr_agent::format::{
    last_passed_drill, moment, relative, seconds, span, stored_size, upkeep_run,
};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{
    Health, HealthLevel, MemberStatus, Named, StatusReport, StreamStatus, UpkeepOutcome, UpkeepTask,
};
use etcdr_schemas::units::format_bytes;
use etcdr_schemas::{ExitCode, Notice, NoticeKind, Subcommand, message};
use etcdr_setup::settings::Settings;
use etcdr_setup::support::stop::StopFlag;
use etcdr_upkeep::maintenance::reclaim::describe_filling_kind;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::failure::Result;
use crate::options::{Global, OutputFormat};
use crate::{output, table, text_wrap};

mod brief;
mod clusters;
mod without_agent;

/// The agent's admin address if none is configured.
const DEFAULT_ADMIN_SOCKET: &str = "unix:///run/etcdr/agent.sock";

/// Show potential data loss, and agent and cluster health
///
/// Queries the agent's admin API. The first line shows the potential data loss, and the last lines
/// show the overall health and what to do first. On a terminal, add --wide for all details.
///
/// It also shows the cluster's last prune, audit and drill, whichever host ran them. A task that is
/// not recorded or has stopped gets a note, which does not change the exit code.
///
/// Exit codes: 0 if the agent can save snapshots and the latest restorable one is within the target
/// age, 3 if not or if something needs attention, and 1 if etcd is down, the repository is gone or
/// the agent is unreachable.
///
/// If no agent responds, `status` exits with code 1, but it still reports the latest recovery point
/// in the configured repository. It also shows which decryption key you would need for a restore.
/// This hint is omitted if you passed a key, or if etcd is known to be serving requests.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Agent address. Either unix:///path/to/agent.sock or https://HOST:PORT [default: the socket
    /// in `agent.admin.listen`, or unix:///run/etcdr/agent.sock]
    #[arg(long, value_name = "URL", env = "ETCDR_AGENT")]
    agent: Option<String>,

    /// Refresh continuously at this interval [default: 2s]
    #[arg(
        long,
        value_name = "TIME",
        num_args = 0..=1,
        default_missing_value = "2s",
        value_parser = crate::options::parse_duration
    )]
    watch: Option<Duration>,

    #[command(flatten)]
    files: AgentFiles,

    #[command(flatten)]
    clusters: clusters::ClustersFlags,
}

/// The TLS files for connecting to an agent over TCP.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Agent connection")]
pub(in crate::commands) struct AgentFiles {
    /// CA certificate for verifying the agent (HTTPS only)
    #[arg(long, value_name = "FILE", env = "ETCDR_AGENT_CACERT")]
    agent_cacert: Option<PathBuf>,

    /// Client certificate for the agent (HTTPS only)
    #[arg(long, value_name = "FILE", env = "ETCDR_AGENT_CERT")]
    agent_cert: Option<PathBuf>,

    /// Private key of the client certificate for the agent
    #[arg(long, value_name = "FILE", env = "ETCDR_AGENT_KEY")]
    agent_key: Option<PathBuf>,
}

impl AgentFiles {
    /// Connects to the agent at `address` if given, or else to the Unix socket in the
    /// configuration, or else to the default socket.
    pub(in crate::commands) async fn connect_to_agent(
        &self,
        address: Option<&str>,
        global: &Global,
    ) -> Result<Client> {
        let configured = global.settings.config.agent.admin.listen.as_str();
        let socket = Some(configured).filter(|listen| listen.starts_with("unix:"));
        let credentials = Credentials {
            cacert: self.agent_cacert.clone(),
            cert: self.agent_cert.clone(),
            key: self.agent_key.clone(),
        };
        Ok(Client::connect(address.or(socket).unwrap_or(DEFAULT_ADMIN_SOCKET), &credentials)
            .await?)
    }
}

impl Args {
    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let queries_agent = global.settings.config.has_etcd() || self.agent.is_some();
        if self.clusters.all_clusters || !queries_agent {
            let fetch_report = async || self.clusters.build_clusters_report(global).await;
            return self.print_reports(global, &stop, fetch_report, clusters::render_text).await;
        }

        let client = match self.files.connect_to_agent(self.agent.as_deref(), global).await {
            Ok(client) => client,
            Err(error) => {
                without_agent::print_status_without_agent(global, &error).await;
                return Err(error);
            }
        };

        // With --watch, a refresh for every report would cost storage requests every few seconds.
        let refresh = Cell::new(Refresh::MembersAndRepository);
        let fetch_report = async || {
            let mut report = client.status(refresh.replace(Refresh::Members)).await?;
            let versions = report.members.iter().filter_map(|it| it.version.as_deref());
            let newest = versions.filter_map(|text| text.parse().ok()).max();
            report.notices.extend(newest.and_then(etcdr_schemas::EtcdVersion::untested_note));
            if report.refuses_writes() && self.watch.is_none() && self.agent.is_none() {
                report.notices.extend(filling_kind_note(&global.settings).await);
            }
            let code = match report.health.level {
                HealthLevel::Good => ExitCode::Done,
                HealthLevel::Warning | HealthLevel::Urgent => ExitCode::Warnings,
                HealthLevel::Lost => ExitCode::Failed,
            };
            Ok((report, code))
        };
        self.print_reports(global, &stop, fetch_report, render_text).await
    }

    /// Fetches and prints a report once, or repeatedly with `--watch`.
    async fn print_reports<T: Named + Serialize + DeserializeOwned>(
        &self,
        global: &Global,
        stop: &StopFlag,
        fetch_report: impl AsyncFn() -> Result<(T, ExitCode)>,
        render_text: fn(&T) -> String,
    ) -> Result<ExitCode> {
        loop {
            let (report, code) = fetch_report().await?;
            if self.watch.is_some() && global.output == OutputFormat::Table {
                output::clear_screen()?;
            }
            match self.watch {
                Some(_) => output::print_streaming(global.output, report, render_text)?,
                None => output::print(global.output, report, render_text)?,
            }

            match self.watch {
                Some(interval) if !stop.is_raised() => tokio::time::sleep(interval).await,
                _ => return Ok(code),
            }
        }
    }
}

/// Names the kind of the live objects that have caused a NOSPACE alarm, if there is one.
async fn filling_kind_note(settings: &Settings) -> Option<Notice> {
    let finding = describe_filling_kind(&settings.own_member().ok()?).await?;
    let text = message![finding, " To see their writer, run ", Subcommand::Diff, "."];
    Some(NoticeKind::EtcdAlarm.with(text))
}

/// The column at which values start, and to which their wrapped lines are indented.
const VALUE_START_COLUMN: usize = 21;

fn render_text(report: &StatusReport) -> String {
    match table::max_width() {
        Some(columns) => brief::render(report, &report.health, columns),
        None => render_full_status(report),
    }
}

/// Renders the complete report, for `--wide` or when stdout is not a terminal.
fn render_full_status(report: &StatusReport) -> String {
    let health = &report.health;
    let started = relative(report.started_at, report.at);
    let mut lines = vec![
        render_potential_data_loss(health),
        format!("cluster              {}", report.cluster),
        format!("agent                {} {}, started {started}", report.agent, report.version),
    ];
    if let Some(repository) = &report.repository {
        lines.push(format!("repository           {repository}"));
    }
    if let Some(recipients) = &report.recipients {
        let list = match recipients.as_slice() {
            [] => "NONE: snapshots are not encrypted".to_owned(),
            list => list.join(", "),
        };
        lines.push(text_wrap::wrap_indented_for_stdout(
            &format!("encrypted to         {list}"),
            VALUE_START_COLUMN,
        ));
    }
    if let Some(id) = report.cluster_id {
        lines.push(format!("etcd cluster         {id}"));
    }

    lines.push(format!("latest snapshot      {}", describe_latest_snapshot(report)));
    if let Some(id) = report.newest.id {
        lines.push(format!("                     {id}"));
    }
    let ready = match report.not_ready.as_slice() {
        [] => "yes".to_owned(),
        reasons => format!("NO: {}", reasons.join("; ")),
    };
    lines.push(text_wrap::wrap_indented_for_stdout(
        &format!("ready to save        {ready}"),
        VALUE_START_COLUMN,
    ));
    if let Some(quorum) = &report.quorum {
        let text =
            quorum.responding().filter(|_| quorum.held).unwrap_or_else(|| quorum.to_string());
        lines.push(format!("quorum               {text}"));
    }

    lines.extend(render_storage_usage(report));
    lines.extend(
        report.stream.as_ref().map(|stream| render_change_archive_state(stream, report.at)),
    );
    lines.extend(render_upkeep(report));
    lines.extend(render_latest_checks(report));
    if let Some(capture) = &report.capture {
        lines.push(format!("saving a snapshot    started {}", relative(capture.since, report.at)));
    }

    lines.push(String::new());
    lines.push(render_members_table(report));
    lines.push(String::new());
    lines.push(render_schedules_table(report));
    if !report.copies.is_empty() {
        lines.push(String::new());
        lines.push(render_replicas_table(report));
    }

    lines.push(String::new());
    lines.extend(render_notes(report));
    for warning in brief::warnings_not_in_health_summary(report, health) {
        lines.push(text_wrap::wrap_labeled_line(&brief::warning_line(warning)));
        lines.push(text_wrap::wrap_labeled_line(&format!("  next: {}", warning.next)));
    }
    lines.extend(brief::overall_health_lines(health, report));
    lines.join("\n")
}

/// Renders the number and size of the stored snapshots.
fn render_storage_usage(report: &StatusReport) -> Vec<String> {
    let Some(stored) = &report.stored else { return Vec::new() };
    let snapshots = counted(stored.snapshots, "snapshot");
    let line = format!("stored               {snapshots}, {}", stored_size(stored));
    let mut lines = vec![text_wrap::wrap_indented_for_stdout(&line, VALUE_START_COLUMN)];

    if stored.unlisted_images > 0 {
        let count = counted(stored.unlisted_images, "object");
        let size = format_bytes(stored.unlisted_bytes);
        let text = format!("plus {size} in {count} of deleted or unfinished snapshots");
        lines.push(format!("{:VALUE_START_COLUMN$}{text}", ""));
    }
    if let Some(oldest) = stored.oldest {
        lines.push(format!("oldest snapshot      {}", moment(oldest.time())));
    }
    lines
}

/// Renders the first line of the status: the data that would be lost if etcd failed now.
fn render_potential_data_loss(health: &Health) -> String {
    text_wrap::wrap_indented_for_stdout(
        &format!("potential data loss  {}", health.loss),
        VALUE_START_COLUMN,
    )
}

/// Renders the state of the change archive.
fn render_change_archive_state(stream: &StreamStatus, now: DateTime<Utc>) -> String {
    let text = match (&stream.error, stream.until) {
        (Some(error), None) => format!("FAILING: {error}"),
        (Some(error), Some(until)) => {
            format!("FAILING: {error}. All changes up to {} can be restored", relative(until, now))
        }
        (None, None) => "unknown so far".to_owned(),
        (None, Some(until)) => {
            let lag_seconds = (now - until).num_seconds().max(0).unsigned_abs();
            format!("active, {} behind", span(lag_seconds))
        }
    };
    text_wrap::wrap_indented_for_stdout(&format!("change archive       {text}"), VALUE_START_COLUMN)
}

/// Renders the cluster's last prune, audit and drill, if the agent has read them.
fn render_upkeep(report: &StatusReport) -> Vec<String> {
    let line = |task: UpkeepTask| {
        let label = format!("last {}", task.name());
        let line = format!("{label:VALUE_START_COLUMN$}{}", describe_last_run(report, task)?);
        Some(text_wrap::wrap_indented_for_stdout(&line, VALUE_START_COLUMN))
    };
    UpkeepTask::ALL.into_iter().filter_map(line).collect()
}

/// Describes the last run of `task`. After a failed drill, it adds the last one that passed.
fn describe_last_run(report: &StatusReport, task: UpkeepTask) -> Option<String> {
    let last_run = report.upkeep?.last(task);
    let text = upkeep_run(last_run, report.at);
    let (UpkeepTask::Drill, Some(run), Some(drills)) = (task, last_run, &report.drills) else {
        return Some(text);
    };

    let passed = drills.proven.as_ref().filter(|drill| drill.ended_at == run.at);
    Some(match passed.and_then(|drill| drill.proven.as_ref()) {
        Some(restore) => format!("{text}, recovery time {}", seconds(restore.rto_seconds)),
        // The agent reads the last run sooner than the other reports.
        None if matches!(run.outcome, UpkeepOutcome::Ok | UpkeepOutcome::Warnings) => text,
        None => format!("{text}; {}", last_passed_drill(drills, report.at)),
    })
}

/// Renders the notes, such as those on missing upkeep.
fn render_notes(report: &StatusReport) -> Vec<String> {
    let notes = report.notices.iter();
    notes.map(|note| text_wrap::wrap_labeled_line(&format!("note: {}", note.text))).collect()
}

/// Renders the latest verification and consistency check, and the quota usage.
fn render_latest_checks(report: &StatusReport) -> Vec<String> {
    let mut lines = Vec::new();
    if let Some(verification) = &report.last_verify {
        let result = verification
            .failure
            .as_deref()
            .map_or("passed".into(), |cause| format!("DAMAGED: {cause}"));
        let when = relative(verification.at, report.at);
        let line = format!("last verification    {result}, level {}, {when}", verification.level);
        lines.push(text_wrap::wrap_indented_for_stdout(&line, VALUE_START_COLUMN));
    }
    if let Some(time) = report.compared_at {
        let when = relative(time, report.at);
        lines.push(format!("consistency check    last full check {when}"));
    }
    lines.extend(render_quota_usage(report));
    lines
}

/// Renders the database size relative to its quota, and the estimated time until it is full.
fn render_quota_usage(report: &StatusReport) -> Option<String> {
    let usage = report.quota.as_ref();
    let usage = usage
        .map(|quota| format!("{} of {}, ", format_bytes(quota.size), format_bytes(quota.quota)));

    let state = if report.refuses_writes() {
        format!("WRITES ARE REJECTED: run {}", Subcommand::Recover.args(["--reclaim-space"]))
    } else {
        let seconds_left = report.quota.as_ref()?.seconds_left;
        seconds_left.map_or("no forecast".to_owned(), |seconds_left| {
            format!("full in {}", span(seconds_left))
        })
    };
    Some(text_wrap::wrap_indented_for_stdout(
        &format!("quota                {}{state}", usage.unwrap_or_default()),
        VALUE_START_COLUMN,
    ))
}

/// Describes the age of the latest snapshot relative to the target age.
fn describe_latest_snapshot(report: &StatusReport) -> String {
    let target = span(report.newest.target_age_seconds);
    let secondary = report.newest.repository.as_ref();
    if secondary.is_none() && report.store.as_ref().is_some_and(|store| store.gone) {
        return "NONE: the repository is gone".to_owned();
    }

    match (&report.newest.id, report.newest.age_seconds) {
        (Some(_), Some(age)) => {
            let verdict = match &report.newest.went_back_from {
                _ if age > report.newest.target_age_seconds => "OVER TARGET",
                Some(_) => "BUT THE REVISION WAS ROLLED BACK",
                None => "within target",
            };
            let location = secondary.map(|name| format!(" in {name}")).unwrap_or_default();
            format!("{} ago{location}, {verdict} ({target})", span(age))
        }
        (Some(_), None) => format!("AGE UNKNOWN: a clock was wrong (target {target})"),
        _ if report.stored.is_none() => format!("unknown so far (target {target})"),
        _ => format!("NONE (target {target})"),
    }
}

fn render_members_table(report: &StatusReport) -> String {
    let row = |member: &MemberStatus| {
        let local_marker = if member.own { " (local)" } else { "" };
        let name = if member.name.is_empty() { "-" } else { &member.name };
        let state = if !member.answered {
            "unreachable"
        } else if member.dissents {
            "HASH MISMATCH"
        } else if member.leader {
            "leader"
        } else if member.learner {
            "learner"
        } else {
            "follower"
        };
        [
            format!("{name}{local_marker}"),
            member.id.to_string(),
            state.to_owned(),
            member.version.clone().unwrap_or_else(|| "-".to_owned()),
            member.db_size.map_or("-".to_owned(), format_bytes),
            member.db_size_in_use.map_or("-".to_owned(), format_bytes),
        ]
    };

    let columns =
        [("MEMBER", 0), ("ID", 2), ("STATE", 0), ("VERSION", 3), ("DATABASE", 1), ("IN USE", 4)];
    output::render_table(columns, &report.members.iter().map(row).collect::<Vec<_>>())
}

fn render_replicas_table(report: &StatusReport) -> String {
    let rows = report.copies.iter().map(|replica| {
        let state = if replica.lag_seconds > replica.within_seconds {
            "BEHIND".to_owned()
        } else if replica.error.is_some() {
            "ERROR".to_owned()
        } else if replica.missing > 0 {
            format!("{} to copy", replica.missing)
        } else {
            "up to date".to_owned()
        };
        let newest = replica.newest.map_or("-".to_owned(), |id| relative(id.time(), report.at));
        let lag = if replica.lag_seconds > 0 { span(replica.lag_seconds) } else { "-".to_owned() };
        let archived_until =
            replica.changes_until.map_or("-".to_owned(), |time| relative(time, report.at));
        [replica.repository.clone(), state, newest, lag, archived_until]
    });

    let columns = [("REPLICA", 0), ("STATE", 0), ("LATEST", 1), ("LAG", 2), ("ARCHIVED UNTIL", 2)];
    output::render_table(columns, &rows.collect::<Vec<_>>())
}

fn render_schedules_table(report: &StatusReport) -> String {
    let rows = report.schedules.iter().map(|schedule| {
        let next = match schedule.next {
            _ if schedule.paused_for_all.is_some() => "paused for all agents".to_owned(),
            _ if schedule.paused => "paused".to_owned(),
            None => "never".to_owned(),
            Some(next) => relative(next, report.at),
        };
        let last = schedule.last.map_or("-".to_owned(), |last| relative(last, report.at));
        [schedule.name.clone(), schedule.cron.clone(), next, last]
    });

    let columns = [("SCHEDULE", 0), ("CRON", 2), ("NEXT", 0), ("LAST SNAPSHOT", 1)];
    output::render_table(columns, &rows.collect::<Vec<_>>())
}
