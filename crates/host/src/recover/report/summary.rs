//! Sums up a run for a person: what is wrong, whether data is at risk, and what to type where.

use etcdr_schemas::plural::counted;
use etcdr_schemas::report::RecoverInstruction;
use etcdr_schemas::units::format_point_time;

use crate::recover::assessment::{Problem, peer_with_newer_data};
use crate::recover::briefing::BriefingSection;
use crate::recover::decision::{Case, Decision};
use crate::recover::omissions::Omissions;
use crate::recover::plan::RestoreSource;
use crate::recover::probe::facts::RecoveryFacts;
use crate::recover::probe::split::Split;
use crate::recover::step::{Place, Step};

const UNCHANGED: &str = "Nothing was changed.";

pub(super) fn headline(Case { facts, assessment, .. }: Case<'_>) -> String {
    let problem = describe_problem(facts, assessment.problem);
    let name = &facts.member_name;
    if assessment.problem == Problem::NoSavedFiles
        && let Some(proposal) = &facts.proposal
    {
        format!("This machine has no etcd member. The backups have the files of {}", proposal.host)
    } else if facts.is_rehearsing() {
        format!("This machine rehearses a restore of {name}")
    } else if assessment.problem == Problem::Rehearsal {
        format!("This machine {problem}")
    } else if is_new_machine(facts) {
        format!("This machine, as the new {name}: {problem}")
    } else {
        format!("Host {}: {problem}", facts.own_label())
    }
}

fn is_new_machine(facts: &RecoveryFacts) -> bool {
    facts.moving().is_some_and(|record| record.is_new_machine)
        || facts.proposal.as_ref().is_some_and(|proposal| proposal.is_bare)
}

fn describe_problem(facts: &RecoveryFacts, problem: Problem) -> &str {
    match problem {
        Problem::Healthy if facts.are_backups_from_clone => {
            "the cluster is healthy, but a copy of it stores the backups"
        }
        Problem::Healthy => "the cluster is healthy",
        Problem::ObjectsDeleted => "the cluster is healthy, but objects were deleted",
        Problem::PeerDown => "the cluster is serving, but another member has failed",
        Problem::StalePeers => "a former member is still running",
        Problem::NoSpace => "etcd has reached its quota",
        Problem::CorruptAlarm => "etcd has raised a CORRUPT alarm",
        Problem::MemberLost => "the cluster is serving without this member",
        Problem::Replaced => "another host serves a restored copy of this host's cluster",
        Problem::Stopped => "this host was stopped for a recovery",
        Problem::QuorumLost => "the cluster has no quorum",
        Problem::EmptyCluster => "a member is serving without the cluster's data",
        Problem::Behind => "a member is serving without some of the cluster's writes",
        Problem::OtherCluster => "the backups are from another cluster",
        Problem::PeerIsNewer => "another host has newer data",
        Problem::PeersUnqueryable => "etcd is running but cannot be queried",
        Problem::ArchiveAdvancing => "the cluster is serving, but not reachable from this host",
        Problem::EtcdElsewhere => "its API server uses an etcd on other hosts",
        Problem::Rehearsal => "has the copy that a rehearsal has restored",
        Problem::NoSavedFiles => "it has no member, and the backups lack its files",
        Problem::FilesLost | Problem::FilesMissing => "host files are missing",
        Problem::OtherAuthorities => "this host's CAs or server token differ from the saved ones",
        Problem::ManagerStopped => match &facts.host_health.stopped_manager {
            Some(manager) => &manager.summary,
            None => "",
        },
        Problem::CertificatesExpired => "certificates have expired",
        Problem::DiskFull => "the disk is full",
        Problem::ApiServerDown => "etcd is healthy, but the API server is not ready",
        Problem::MemberStarting => "this host's member is still starting",
        Problem::AddressChanged => "this host no longer has its member's IP address",
        Problem::SettingsDiffer if facts.host_health.other_installation.is_some() => {
            "it has another installation than the one in the backups"
        }
        Problem::SettingsDiffer => "etcd has default settings instead of the saved ones",
    }
}

/// Says whether data is at risk. `source` is the data that the printed steps restore, if any.
pub(super) fn describe_risk(
    facts: &RecoveryFacts,
    source: Option<&RestoreSource>,
    omissions: &Omissions,
) -> String {
    if facts.is_rehearsal() {
        return "No data is at risk: a rehearsal changes nothing in production.".to_owned();
    }
    if let Some(source) = source {
        let discarded = source.discarded_revision_count(facts);
        if discarded > 0 {
            let changes = counted(discarded, "change");
            return format!("Data is at risk: the restore discards {changes}.");
        }
    }

    let has_own_writes =
        facts.splits().filter_map(Split::own_side).any(|side| side.has_client_writes);
    let is_serving_elsewhere =
        facts.is_cluster_serving() && facts.own_status_if_serving().is_none();
    let danger = if facts.splits().any(Split::needs_choice) {
        "each side has writes that the other lacks, and only one can be kept"
    } else if omissions.affect_result() {
        "some data cannot be used, and may be the newest"
    } else if facts.has_corrupt_alarm() {
        "etcd has found that the members' data differs"
    } else if has_own_writes && is_serving_elsewhere {
        "this host has writes that the serving cluster lacks"
    } else if facts.backups.recent_mass_deletion.is_some() {
        "only the backups still have the objects that were deleted"
    } else {
        return describe_newest_data(facts);
    };
    format!("Data is at risk: {danger}.")
}

/// Says where the newest data is, as far as this host can see.
fn describe_newest_data(facts: &RecoveryFacts) -> String {
    let saved = facts.backups.recovery_points.first();
    if facts.is_cluster_serving() {
        let backups = if saved.is_some() { "" } else { ", but no backup of it was read" };
        return format!("No data is known to be at risk: the cluster is serving it{backups}.");
    }
    if facts.external_etcd.is_some() {
        return "Only the etcd hosts can show whether data is at risk.".to_owned();
    }
    if facts.is_archive_advancing {
        return "Data is at risk in a restore: the cluster is taking writes elsewhere.".to_owned();
    }
    if let Some((peer, revision)) = peer_with_newer_data(facts) {
        let label = facts.label_of(&peer.member.name);
        return format!("The newest data is on {label}, up to revision {revision}.");
    }

    let has_silent_peers = facts.current_peers().any(|peer| peer.state.status().is_none());
    if let Some(revision) = facts.local_restorable_revision()
        && !facts.serves_wrong_data()
        && !facts.has_started_empty()
        && Some(revision) >= facts.backup_revision()
    {
        let others = if has_silent_peers { " Other hosts may have more." } else { "" };
        return format!("No data is known to be lost: this host has revision {revision}.{others}");
    }
    if facts.former_database().is_some() || facts.host_health.unmounted_disk.is_some() {
        return "The data may be intact, but not where etcd looks.".to_owned();
    }

    let Some(point) = saved else {
        return "Data is at risk: etcdr has found none here or in the backups.".to_owned();
    };
    let time = format_point_time(point.at) + " UTC";
    let unless = if has_silent_peers { ", unless another host has them" } else { "" };
    format!("Data is at risk: any writes after the backup of {time} are lost{unless}.")
}

/// Says what has become of the data after an execution that has restored `source`.
pub(super) fn describe_result(facts: &RecoveryFacts, source: &RestoreSource) -> String {
    let revision = match source.revision {
        Some(revision) => format!(" (revision {revision})"),
        None => String::new(),
    };
    let loss = match source.discarded_revision_count(facts) {
        0 => String::new(),
        count => format!(", without {}", counted(count, "later change")),
    };
    format!("The data is that of {}{revision}{loss}.", source.name())
}

/// Returns the steps of a decision that changes nothing, each under its condition.
pub(super) fn preview_sections(case: Case<'_>, decision: &Decision) -> Vec<BriefingSection> {
    let Case { facts, assessment, .. } = case;
    let problem = assessment.problem;
    let remark = match decision {
        Decision::NothingToDo(_) => " No recovery is needed. To roll back anyway, use --restore.",
        Decision::Type { is_requested: false, .. } if is_restore_discouraged(problem) => {
            " A restore is not recommended; --restore overrides this."
        }
        Decision::Type { .. } | Decision::Choose(_) | Decision::Execute(_) => "",
        Decision::Refuse { instead, .. } => return preview_sections(case, instead),
        Decision::FixCause { steps, is_enough: true, .. } => {
            let next = if problem.needs_restore() { "restore" } else { "next option" };
            let text = format!("{UNCHANGED} If the fix does not help, --dry-run shows the {next}.");
            return vec![section(facts, Some(text), steps)];
        }
        Decision::FixCause { steps, otherwise, .. } if steps.is_empty() => {
            return preview_sections(case, otherwise);
        }
        Decision::FixCause { cause, steps, otherwise, .. } => {
            let condition = if problem.needs_restore() && !facts.peers.is_empty() {
                "Restore only if that does not help, or if the other hosts are really lost."
            } else {
                "If that does not help:"
            };
            let mut sections = vec![section(facts, Some(UNCHANGED.to_owned()), steps)];
            if !cause.solves(problem) && !otherwise.steps().is_empty() {
                sections.push(section(facts, Some(condition.to_owned()), otherwise.steps()));
            }
            return sections;
        }
    };
    vec![section(facts, Some(format!("{UNCHANGED}{remark}")), decision.steps())]
}

/// Returns `false` for the problems whose own steps lead to a restore.
const fn is_restore_discouraged(problem: Problem) -> bool {
    !problem.needs_restore()
        && !matches!(
            problem,
            Problem::Behind
                | Problem::NoSavedFiles
                | Problem::AddressChanged
                | Problem::EtcdElsewhere
                | Problem::Rehearsal
                | Problem::SettingsDiffer
        )
}

pub(super) fn section(
    facts: &RecoveryFacts,
    introduction: Option<String>,
    steps: &[Step],
) -> BriefingSection {
    let is_name_shared =
        is_new_machine(facts) || facts.is_rehearsal() || facts.namesake().is_some();
    let own = if is_name_shared { "this machine" } else { &facts.member_name };

    let mut section = BriefingSection { introduction, steps: Vec::new() };
    for step in steps {
        let host = match &step.place {
            Place::ThisHost | Place::Option => Some(own.to_owned()),
            Place::Member(name) => Some(facts.label_of(name)),
            Place::Described => None,
        };
        section.steps.push(RecoverInstruction {
            host,
            why: step.why.clone(),
            commands: step.commands.clone(),
        });
    }
    section
}
