//! The subcommands of `etcdr node`, which query or control the local supervisor.
//!
//! A request to the supervisor (an `Order`) is a file in its state directory. If the supervisor is
//! not running, it processes the request when it starts.

use std::io;
use std::path::Path;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_platform::join::OtherMembers;
use etcdr_platform::member_record::{NodeFolder, Order};
use etcdr_recovery::node::point_import::PointInTimeImport;
use etcdr_recovery::node::recover::{
    PreparedRestore, Proposal, ProposalRequest, read_confirmed_plan,
};
use etcdr_repository::SnapshotName;
use etcdr_schemas::report::{NodeStatus, NodeStatusReport};
use etcdr_schemas::{Diagnosis, ExitCode, Message, NodePhase, NoticeKind, Subcommand, message};
use etcdr_setup::support::stop::StopFlag;
use etcdr_setup::trust::memory::Memory;
use etcdr_upkeep::exit_code;

use crate::commands::choice::with_choices;
use crate::exit::CliError;
use crate::failure::Result;
use crate::options::Global;
use crate::{context, output, progress};

/// The interval at which the supervisor's status is read while it processes a request.
const STATUS_POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The subcommands of `etcdr node`.
#[derive(Debug, clap::Subcommand)]
pub(super) enum Request {
    /// Show the state of the local supervisor and the cluster members
    Status,
    /// Retry now: end a pause (phase `resting`) or skip the delay (phase `waiting`)
    Retry,
    /// Accept the existing data directory as this member's, such as after a restore
    Adopt,
    /// Rejoin the cluster as a new member with an empty data directory
    ///
    /// Use this if the member's data is lost or corrupt and the other members have quorum. The
    /// existing data is moved aside. If etcd is running, run `etcdr node leave --yes` first.
    Replace {
        /// Client URL of another member, if this host has no record of any; repeatable
        #[arg(long, value_name = "URL")]
        endpoint: Vec<String>,

        #[command(flatten)]
        sure: Sure,
    },
    /// Recover a cluster that has permanently lost quorum
    ///
    /// Shows the recovery plan for the members that have declared their data lost. With --yes,
    /// every node with `on_data_loss: recover` restores according to that plan.
    ///
    /// If a member was offline during the recovery, it follows the same recovery plan when it
    /// returns, and then catches up with the other members.
    ///
    /// You do not need to synchronize the hosts' clocks for a recovery to work.
    Recover {
        /// Snapshot to restore. One of latest, latest~N, a snapshot ID or a unique part of one
        /// [default: the latest backup of the lost cluster]
        ///
        /// If continuous backup (`stream.enabled`) is on, `etcdr node recover` first builds a new
        /// snapshot that includes the latest archived changes, so you lose seconds of data rather
        /// than hours. It saves that snapshot to the repository even without `--yes`.
        name: Option<SnapshotName>,

        /// Abandon a voting member that may still have its data; repeatable. Writes that only this
        /// member has are lost
        ///
        /// A host that is permanently gone cannot report anything. To recover without it, pass
        /// `--give-up NAME` to `etcdr node recover`, which declares that member's data lost. A
        /// majority of the voting members must still report data loss through their own
        /// supervisors.
        ///
        /// Before you declare a host's data lost with `--give-up`, check whether the data still
        /// exists. If etcd on that host is reachable, `etcdr node recover` shows the member's
        /// revision, and you can save the member's data with `etcdr snapshot save --endpoints URL`.
        /// If etcd is stopped, save the data with `etcdr snapshot import DATA-DIR/member/snap/db`
        /// instead. The import omits any writes that exist only in the WAL.
        ///
        /// A member may return with its old data after you have declared that data lost with
        /// `--give-up`. The member's supervisor moves the old data aside and adds the member to the
        /// new cluster, but only if both of the following are true:
        ///
        /// - The recovery plan is signed, and you have set `repository.public_key` so that the
        ///   supervisor can verify the signature.
        ///
        /// - The new cluster is reachable.
        #[arg(long, value_name = "NAME")]
        give_up: Vec<String>,

        #[command(flatten)]
        sure: Sure,
    },
    /// Permanently remove this member from its cluster
    Leave {
        #[command(flatten)]
        sure: Sure,
    },
    /// Promote a learner that has caught up to a voting member
    ///
    /// The supervisor promotes its own member automatically.
    Promote,
}

#[derive(Debug, clap::Args)]
pub(super) struct Sure {
    /// Apply the changes instead of only showing them
    #[arg(long)]
    yes: bool,
}

/// The explanation that `etcdr node replace` prints without `--yes`.
const REPLACE_MEMBER_PREVIEW: &str = "This abandons the member's data. The supervisor performs \
    each of these steps only if the other members keep quorum after it:\n1. Remove the old member \
    from the cluster.\n2. Add a new member as a learner.\n3. Move the old data aside, and start \
    etcd with an empty data directory.\n4. Promote the learner once it has caught up.";
/// The explanation that `etcdr node leave` prints without `--yes`.
const LEAVE_CLUSTER_PREVIEW: &str = "This permanently removes the member from its cluster, \
    provided that the other members keep quorum. etcd then stops, and its data is moved aside.";

impl Request {
    pub(super) async fn run(self, global: &Global, stop: StopFlag) -> Result<ExitCode> {
        let state_dir = NodeFolder::new(&global.settings.config.node.state_dir);
        let order = match self {
            Self::Status => return print_node_status(global, &state_dir),
            Self::Promote => return promote_learner(global, &state_dir).await,
            Self::Recover { name, give_up, sure } => {
                return propose_cluster_recovery(global, &state_dir, name, &give_up, sure.yes)
                    .await;
            }
            Self::Retry => Order::Retry,
            Self::Adopt => Order::Adopt,
            Self::Replace { endpoint, sure } if sure.yes => Order::Replace { endpoints: endpoint },
            Self::Leave { sure } if sure.yes => Order::Leave,
            Self::Replace { .. } => return print_preview(REPLACE_MEMBER_PREVIEW),
            Self::Leave { .. } => return print_preview(LEAVE_CLUSTER_PREVIEW),
        };

        // An unreadable status must not block the request, which may be what repairs the node.
        let status = state_dir.status().ok().flatten().filter(is_supervisor_running);
        if status.is_some_and(|status| order.is_rejected_in(status.phase)) {
            let is_leave = order == Order::Leave;
            return Err(
                if is_leave { stopped_member_error() } else { running_member_error() }.into()
            );
        }

        let expected_phase =
            if order == Order::Leave { NodePhase::Resting } else { NodePhase::Running };
        let requested_at = context::now();
        state_dir.write_order(&order)?;
        follow_supervisor_request(&state_dir, requested_at, expected_phase, &stop).await
    }
}

fn running_member_error() -> CliError {
    CliError {
        what: "cannot replace this member while etcd is running".to_owned(),
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "Nothing was changed.",
            message![
                "Remove the member from its cluster with ",
                Subcommand::NodeLeave.args(["--yes"]),
                ", then run this command again."
            ],
        ),
    }
}

fn stopped_member_error() -> CliError {
    CliError {
        what: "cannot leave the cluster because etcd is not running on this host".to_owned(),
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "Nothing was changed.",
            message![
                "Run ",
                Subcommand::NodeStatus,
                " to see why etcd is not running. To remove a stopped member, run ",
                Message::code("etcdctl member remove"),
                " against one of the other members."
            ],
        ),
    }
}

fn unreadable_status_error(state_dir: &NodeFolder, error: &io::Error) -> CliError {
    CliError {
        what: format!("cannot read status.json in {}: {error}", state_dir.path().display()),
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "The request was submitted, and the supervisor will still process it.",
            "Check the supervisor's log for the result.",
        ),
    }
}

/// Prints what a command would do, for a run without `--yes`.
fn print_preview(preview: &str) -> Result<ExitCode> {
    output::print_lines(&preview.lines().map(str::to_owned).collect::<Vec<_>>())?;
    output::print_stderr("Nothing was changed. Add --yes to proceed.");
    Ok(ExitCode::Done)
}

/// Prints the supervisor's status. The exit code is 0 only if the supervisor and etcd are running.
fn print_node_status(global: &Global, state_dir: &NodeFolder) -> Result<ExitCode> {
    let node = state_dir.status()?;
    let record = state_dir.record()?;
    let is_healthy = node
        .as_ref()
        .is_some_and(|node| node.phase == NodePhase::Running && is_supervisor_running(node));

    let report = NodeStatusReport {
        member_id: record.as_ref().map(|record| record.member_id),
        cluster_id: record.as_ref().map(|record| record.cluster_id),
        members: record.map(|record| record.members).unwrap_or_default(),
        node,
    };

    output::print(global.output, report, render_text)?;
    Ok(if is_healthy { ExitCode::Done } else { ExitCode::Warnings })
}

/// Returns `true` if the supervisor process that wrote `status` still exists.
fn is_supervisor_running(status: &NodeStatus) -> bool {
    Path::new("/proc").join(status.etcdr_pid.to_string()).exists()
}

fn render_text(report: &NodeStatusReport) -> String {
    let mut lines = Vec::new();
    match &report.node {
        None => lines.push("the supervisor has never run on this host".to_owned()),
        Some(node) => {
            if !is_supervisor_running(node) {
                lines.push("the supervisor is not running; its last status was:".to_owned());
            }
            lines.push(format!("{}: {}", node.phase.name(), node.why));
            if !node.next.is_empty() {
                lines.push(format!("next: {}", node.next));
            }
            let pid = node.etcd_pid.map(|pid| format!(", PID {pid}")).unwrap_or_default();
            lines.push(format!("etcd {}{pid}", node.etcd_version));
        }
    }

    let rows: Vec<[String; 4]> = report
        .members
        .iter()
        .map(|member| {
            let local_marker = if Some(member.id) == report.member_id { " (local)" } else { "" };
            let voting = if member.learner { "no" } else { "yes" };
            let name = format!("{}{local_marker}", member.name);
            [member.id.to_string(), name, voting.to_owned(), member.client_urls.join(",")]
        })
        .collect();
    if !rows.is_empty() {
        let columns = [("MEMBER", 0), ("NAME", 0), ("VOTING", 1), ("CLIENT URLS", 2)];
        lines.push(output::render_table(columns, &rows));
    }
    lines.join("\n")
}

/// Promotes a learner to a voting member, if the other members accept the promotion.
async fn promote_learner(global: &Global, state_dir: &NodeFolder) -> Result<ExitCode> {
    let connect = global.settings.own_member()?;
    let members = state_dir.record()?.map(|record| record.members).unwrap_or_default();
    let member_urls = members.into_iter().flat_map(|member| member.client_urls);
    let endpoints: Vec<String> =
        [connect.endpoint.clone()].into_iter().chain(member_urls).collect();

    let promotion_error = |what: String| CliError {
        what,
        diagnosis: Diagnosis::permanent(
            ExitCode::Failed,
            "No member was added or removed.",
            "Retry once the learner has caught up. Run `etcdctl member list` to see which \
               members are learners.",
        ),
    };

    let others = OtherMembers::query(&connect, &endpoints, None).await;
    let others = others.map_err(|obstacle| promotion_error(obstacle.to_string()))?;
    let learner = match others.learners()[..] {
        [] => {
            output::print_stderr("there is no learner to promote");
            return Ok(ExitCode::Done);
        }
        [learner] => learner,
        _ => {
            let error = promotion_error("the cluster has several learners".to_owned());
            let next = "Choose one in `etcdctl member list`, and run `etcdctl member promote ID`.";
            let diagnosis = error.diagnosis.with_advice(next.into());
            return Err(CliError { what: error.what, diagnosis }.into());
        }
    };

    others.promote(learner).await.map_err(|obstacle| promotion_error(obstacle.to_string()))?;
    output::print_stderr(format!("promoted {learner} to a voting member"));
    Ok(ExitCode::Done)
}

/// Plans the recovery of a lost cluster, and stores the plan in the repository if `is_confirmed`.
async fn propose_cluster_recovery(
    global: &Global,
    state_dir: &NodeFolder,
    snapshot: Option<SnapshotName>,
    given_up: &[String],
    is_confirmed: bool,
) -> Result<ExitCode> {
    let record = state_dir.record()?.ok_or_else(|| CliError {
        what: "the supervisor has never run an etcd member on this host".to_owned(),
        diagnosis: Diagnosis::permanent(
            ExitCode::NotCovered,
            "Nothing was changed.",
            "Run this command on a host that ran a member of the lost cluster.",
        ),
    })?;

    let repository = global.open_repository().await?;
    let identities = global.load_identities()?;
    // Fail early if an invalid object occupies the plan's key: it must be removed first.
    read_confirmed_plan(&repository, &global.cluster, record.cluster_id).await?;

    let memory = Memory::from_settings(&global.settings);
    let folding = PointInTimeImport {
        settings: &global.settings,
        room: super::etcd_settings(&global.settings.config.node)
            .map_or_else(|_| state_dir.path().to_owned(), |etcd| etcd.data_dir().to_owned()),
        nonce: u32::from_le_bytes(context::random_bytes()?),
        tool_version: context::VERSION.to_owned(),
        clock: &context::now,
        progress: progress::for_stderr(global.quiet),
    };
    let proposing = ProposalRequest {
        repository: &repository,
        cluster: &global.cluster,
        lost: record.cluster_id,
        snapshot,
        folding,
        given_up,
        identities: &identities,
        memory: &memory,
        token: format!("etcdr-{}", context::random_hex::<8>()?),
        now: context::now(),
    };

    let proposal = proposing.propose().await.map_err(|error| with_choices(error, "restore"))?;
    print_recovery_proposal(&proposal)?;
    let code = exit_code::with_warnings(ExitCode::Done, proposal.omission().is_some());

    if !is_confirmed {
        output::print_stderr("The recovery has not started. Add --yes to confirm this plan.");
        return Ok(code);
    }

    let signing_key = global.settings.signing_key()?;
    if repository.propose_recovery(&global.cluster, &proposal.plan, signing_key.as_ref()).await? {
        output::print_stderr("Plan confirmed. Run `etcdr node status` to follow the recovery.");
        return Ok(code);
    }

    // Another plan is already confirmed. If no node could follow it, fail with advice instead.
    if let Some(plan) = read_confirmed_plan(&repository, &global.cluster, record.cluster_id).await?
        && let Ok(etcd) = super::etcd_settings(&global.settings.config.node)
    {
        let cluster_and_plan = (&global.cluster, &plan);
        PreparedRestore::new(
            &repository,
            cluster_and_plan,
            &etcd,
            &identities,
            &memory,
            context::now(),
        )
        .await?;
    }
    output::print_notice(
        &NoticeKind::NodeOtherPlan
            .with("another recovery plan was already confirmed and takes precedence"),
    );
    Ok(ExitCode::Warnings)
}

/// Prints the plan that all nodes would follow, and its warnings.
fn print_recovery_proposal(proposal: &Proposal) -> Result<()> {
    let Proposal { plan, notices, left_out } = proposal;
    if let Some(error) = left_out {
        output::print_notice(&NoticeKind::NodeChangesExcluded.with(format!(
            "cannot restore the changes archived after snapshot {}: {error}",
            plan.snapshot
        )));
    }
    output::print_notices(notices, false);

    let names: Vec<_> = plan.members.iter().map(|member| member.name.clone()).collect();
    let mut lines = vec![
        format!("lost cluster   {}", plan.lost),
        format!("snapshot       {}", plan.snapshot),
        format!("new cluster    {} with members {}", plan.cluster_id, names.join(", ")),
    ];
    if !plan.given_up.is_empty() {
        lines.push(format!("abandoned      {}", plan.given_up.join(", ")));
    }
    lines.push(format!(
        "All writes after {} will be lost.",
        plan.snapshot.time().format("%Y-%m-%d %H:%M:%S UTC")
    ));
    output::print_lines(&lines)
}

/// Prints the supervisor's progress on a request until it completes or stops trying.
async fn follow_supervisor_request(
    state_dir: &NodeFolder,
    requested_at: DateTime<Utc>,
    expected_phase: NodePhase,
    stop: &StopFlag,
) -> Result<ExitCode> {
    let mut last_printed = None;
    while !stop.is_raised() {
        let status =
            state_dir.status().map_err(|error| unreadable_status_error(state_dir, &error))?;
        let Some(status) = status.filter(is_supervisor_running) else {
            output::print_stderr(
                "the supervisor is not running; it will process this request when it starts",
            );
            return Ok(ExitCode::Done);
        };

        if status.since > requested_at && last_printed.as_ref() != Some(&status) {
            output::print_stderr(format!("{}: {}", status.phase.name(), status.why));
            if !status.next.is_empty() {
                output::print_stderr(format!("next: {}", status.next));
            }
            match status.phase {
                phase if phase == expected_phase => return Ok(ExitCode::Done),
                NodePhase::Running | NodePhase::Resting => return Ok(ExitCode::Failed),
                NodePhase::Waiting => {
                    output::print_stderr("the supervisor will retry automatically");
                    return Ok(ExitCode::Warnings);
                }
                _ => last_printed = Some(status),
            }
        }

        tokio::time::sleep(STATUS_POLL_INTERVAL).await;
    }
    Ok(ExitCode::Interrupted)
}
