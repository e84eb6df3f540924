//! Describes the [`RecoveryFacts`] in sentences for the report, without side effects.

use etcdr_backup::save::ancestor::REHEARSAL_GUIDE;
use etcdr_platform::instructions::{capitalize, format_paths};
use etcdr_platform::rehearsal::{KmsPlugin, find_kms_plugins};
use etcdr_platform::unmanaged::NO_MEMBER_FINDING;
use etcdr_recovery::restore::members::MemberState;
use etcdr_recovery::restore::revision::was_restored_after_revision;
use etcdr_schemas::Revision;
use etcdr_schemas::lineage::{BreakKind, State};
use etcdr_schemas::report::RecoverMember;
use etcdr_schemas::units::format_point_time;
use etcdr_setup::support::peer_addresses::Overlap;

use crate::recover::host::journal::Origin;
use crate::recover::host::local::LocalDatabase;
use crate::recover::host::relocation::{MoveRecord, Relocation};
use crate::recover::omissions::Omissions;
use crate::recover::plan::RestoreSource;
use crate::recover::probe::facts::{JournalState, RecoveryFacts};
use crate::recover::probe::split::Split;

/// Describes the members, the local database and the host, with one sentence per finding.
pub(crate) fn describe_facts(facts: &RecoveryFacts, is_detailed: bool) -> Vec<String> {
    let state = describe_member(facts, &facts.own_member_state);
    let mut findings = match facts.external_etcd {
        None => vec![format!("etcd on this host {state}")],
        Some(_) if facts.own_member_state.is_running() => {
            vec![format!("etcd at the configured endpoint {state}")]
        }
        Some(_) => Vec::new(),
    };
    for peer in &facts.peers {
        let former_clause =
            if peer.is_former_member { ", which is outside the current cluster," } else { "" };
        findings.push(format!(
            "{}{former_clause} {}",
            facts.label_of(&peer.member.name),
            describe_member(facts, &peer.state)
        ));
    }

    if let Some(holder) = &facts.port_holder {
        findings.push(capitalize(&holder.summary));
    }
    findings.extend(facts.api_server_problems.iter().flatten().cloned());

    let directory = facts.data_dir.display();
    findings.push(match &facts.database {
        Some(data) => describe_database(facts, data),
        None if facts.external_etcd.is_some() => "This host has no etcd member".to_owned(),
        None => format!("{directory} has no database"),
    });
    if is_detailed
        && let Some(data) = &facts.database
        && let (Some(cluster_id), Some((term, index))) = (data.cluster_id, data.raft_position)
    {
        let term = term.0;
        let index = index.0;
        findings
            .push(format!("Its WAL ends at term {term}, index {index} of cluster {cluster_id}"));
    }

    if let Some(loss) = describe_loss(facts) {
        findings.push(loss);
    }
    for point in &facts.backups.other_lost_ends {
        let time = format_point_time(point.at) + " UTC";
        findings.push(format!("The data of {time} was lost too. Its last point is {}", point.name));
    }
    findings.extend(facts.splits().flat_map(Split::describe));
    findings.extend(describe_move(facts));
    findings.extend(describe_host_problems(facts));
    findings.extend(describe_journal(facts));
    if facts.unfinished_journal().is_none() && facts.is_stopped_with_original_data {
        findings.push("This host was stopped for a recovery; --undo starts it again".to_owned());
    }

    if let Some(saved) = &facts.foreign_backups {
        findings.push(format!(
            "The backups are ignored, because they are from a cluster with the peers {saved}. This \
             member's cluster has the peers {}",
            facts.own_addresses()
        ));
    }
    if facts.are_backups_from_clone {
        findings.push("The newest backups are from a clone at other addresses".to_owned());
    }
    for cluster in &facts.backups.live_clusters {
        let point = &cluster.last_point;
        findings.push(format!(
            "Several live clusters share this name: {} is {}",
            point.name, point.what
        ));
    }
    if may_involve_rehearsal(facts) {
        findings.push(format!("For a rehearsal on another machine, see {REHEARSAL_GUIDE}"));
    }
    findings.extend(facts.backups.notes.iter().cloned());
    findings
}

fn describe_move(facts: &RecoveryFacts) -> Vec<String> {
    let Some(Relocation { record, changes, .. }) = &facts.relocation else { return Vec::new() };
    let MoveRecord { host, from, to, .. } = record;
    let mut findings = Vec::new();
    if from != to {
        findings.push(format!("The address of {host} was {from}, and this machine has {to}"));
    }
    for (name, (old, new)) in &record.peers {
        findings.push(format!("The member list has {name} at {old}, but its address is now {new}"));
    }
    if record.is_rehearsal
        && let Some(saved) = &facts.backups.host_files
    {
        findings.extend(find_kms_plugins(&saved.files).iter().map(KmsPlugin::describe));
    }
    if !changes.expired.is_empty() {
        findings.push(format!(
            "Expired certificates, which the recovery renews: {}",
            format_paths(&changes.expired)
        ));
    }
    findings
}

/// Returns `true` if recent backups may be from other machines than this host's cluster.
fn may_involve_rehearsal(facts: &RecoveryFacts) -> bool {
    let saved = facts.saved_addresses();
    let is_other_machine = facts.member.is_some()
        && !saved.is_empty()
        && facts.own_addresses().overlap(&saved) == Overlap::None;
    is_other_machine
        || facts.foreign_backups.is_some()
        || facts.are_backups_from_clone
        || !facts.backups.live_clusters.is_empty()
}

/// Describes an interrupted recovery and its source, and what remains of an abandoned one.
fn describe_journal(facts: &RecoveryFacts) -> Vec<String> {
    let Some(journal) = facts.unfinished_journal().or(facts.abandoned_journal()) else {
        return Vec::new();
    };
    let subject = format!("A recovery that started at {}", journal.began_at.format("%F %T UTC"));
    let source = match &journal.origin {
        Origin::Point(name) => name.clone(),
        Origin::Database { path, .. } => path.display().to_string(),
        Origin::Cluster(url) => format!("the cluster at {url}"),
    };

    let JournalState::Abandoned { reason, holds_api_server } = &facts.journal_state else {
        let effect = if journal.keeps_data() {
            "It changes the address, and keeps the data".to_owned()
        } else if facts.journal_state == JournalState::Pending {
            format!("Continuing it discards the writes on this host that {source} lacks")
        } else {
            format!("Its source is {source}. The old data has already been moved aside")
        };
        return vec![format!("{subject} has not finished. {effect}")];
    };

    let mut findings = vec![format!("{subject}, from {source}, is abandoned, because {reason}")];
    if facts.is_held {
        findings.push("It still holds etcd down on this host".to_owned());
    }
    if *holds_api_server {
        findings.push("It has left the API server's manifest parked".to_owned());
    }

    let silent = facts.current_peers().filter(|peer| !peer.state.is_running());
    let silent: Vec<_> = silent.map(|peer| peer.member.name.as_str()).collect();
    if !silent.is_empty() {
        findings.push(format!(
            "{} may still be held down or waiting to join. Their recorded stops no longer count",
            silent.join(" and ")
        ));
    }
    findings
}

/// Describes the loss of data that the backups record or a member shows, and the last recovery
/// point before it.
fn describe_loss(facts: &RecoveryFacts) -> Option<String> {
    let point = facts.backups.pinned_recovery_points().into_iter().next()?;
    let time = format_point_time(point.at) + " UTC";
    let event = if let Some(loss) = &facts.backups.loss {
        format!("Between {time} and {}, {}", loss.seen_at.format("%F %T UTC"), loss.kind)
    } else {
        // If the cluster serves the backed-up data, only the member is at fault.
        if facts.is_cluster_serving() {
            return None;
        }
        let mut breaks = facts.member_states().filter_map(|state| facts.break_from_backups(state));
        let loss = breaks.find(|kind| kind.is_loss())?;
        format!("After {time}, {loss}")
    };
    Some(format!("{event}. The last point before that is {}", point.name))
}

/// Describes a member's state, revision and alarms, in a phrase that follows the member's name.
fn describe_member(facts: &RecoveryFacts, state: &MemberState) -> String {
    let Some(status) = state.status() else { return state.describe() };
    let mut text = format!("{} at revision {}", state.describe(), status.revision);

    if facts.own_cluster_id().is_some_and(|own_id| own_id != status.cluster_id) {
        text += &format!(", in another etcd cluster ({})", status.cluster_id);
    }
    if facts.is_foreign_cluster(status.cluster_uid.as_deref()) {
        text += ", with the data of another Kubernetes cluster";
    } else if facts.break_from_backups(state).is_some_and(BreakKind::is_loss) {
        text += ", without some of the data that was backed up";
    }

    let mut alarms: Vec<_> = status.alarms.iter().map(|alarm| alarm.kind.as_str()).collect();
    alarms.sort_unstable();
    alarms.dedup();
    if !alarms.is_empty() {
        text += &format!("; alarms: {}", alarms.join(", "));
    }
    text
}

/// Describes the problems of this host, with one sentence per problem.
fn describe_host_problems(facts: &RecoveryFacts) -> Vec<String> {
    let health = &facts.host_health;
    let mut findings = health.describe_files();

    if health.is_disk_full()
        && let Some(free) = health.free_disk_bytes
    {
        let directory = facts.data_dir.display();
        findings
            .push(format!("The disk that contains {directory} is full ({} KiB free)", free >> 10));
    }
    if let Some(address) = health.lost_address {
        findings.push(format!("etcd is configured to listen on {address}, which this host lacks"));
    }
    let is_working =
        facts.own_member_state.status_if_serving().is_some() && !facts.has_api_server_problem();
    if !is_working && let Some(manager) = &health.stopped_manager {
        findings.push(capitalize(&manager.summary));
    }
    if let Some(problem) = &facts.unit_problem {
        findings.push(format!("etcdr cannot run the recovery on this host: {problem}"));
    } else if facts.member.is_none() && facts.external_etcd.is_none() {
        findings.push(NO_MEMBER_FINDING.to_owned());
    }
    findings
}

/// Describes the condition of a local database, and compares its revision with the backups.
fn describe_database(facts: &RecoveryFacts, database: &LocalDatabase) -> String {
    let directory = database.directory().display();
    if database.is_unchecked && database.corruption.is_none() {
        return format!("{directory} was not checked, because etcd is writing to it");
    }
    if let Some(corruption) = &database.corruption
        && database.restorable_revision().is_none()
    {
        return format!("{directory} has no usable database: {corruption}");
    }

    let state = if database.corruption.is_none() {
        "is at".to_owned()
    } else if let Some(replayed) = database.wal_replay_summary()
        && let Some(id) = replayed.base_snapshot
    {
        format!("has a corrupt database, but its WAL and snapshot {id} reach")
    } else {
        "has a corrupt database, but replaying its WAL reaches".to_owned()
    };

    let revision = database.restorable_revision().unwrap_or_default();
    if !database.skipped.is_empty() {
        return format!("{directory} {state} revision {revision}, and may have had later writes");
    }
    if facts.is_foreign_cluster(database.cluster_uid.as_deref()) {
        return format!("{directory} {state} revision {revision}, of another Kubernetes cluster");
    }
    let comparison = match distance_from_backups(facts, revision) {
        None => String::new(),
        Some((0, 0)) => ", like the backups".to_owned(),
        Some((ahead, 0)) => format!(", {ahead} ahead of the backups"),
        Some((_, behind)) => format!(", {behind} behind the backups"),
    };
    format!("{directory} {state} revision {revision}{comparison}")
}

/// Returns how far `revision` is ahead of the backups and behind them, if the two are comparable.
fn distance_from_backups(facts: &RecoveryFacts, revision: Revision) -> Option<(u64, u64)> {
    if facts.splits().next().is_some() {
        return None;
    }
    let local = State::new(None, revision, None);
    let saved = State::new(None, facts.backup_revision()?, None);
    Some((local.revisions_since(&saved)?, saved.revisions_since(&local)?))
}

/// Describes the databases on this host that `--from` accepts.
pub(crate) fn describe_local_databases(facts: &RecoveryFacts) -> Vec<String> {
    let mut descriptions = Vec::new();
    if let Some(own) = &facts.database {
        descriptions.push(describe_database(facts, own));
    }
    if let Some(former) = facts.former_database()
        && !facts.database_copies.iter().any(|copy| copy.path == former.path)
    {
        descriptions.push(describe_database(facts, former));
    }
    for copy in &facts.database_copies {
        descriptions.push(describe_database(facts, copy));
    }
    descriptions
}

/// Describes the source of a restore, and the revisions that restoring it discards.
pub(crate) fn describe_restore_source(
    facts: &RecoveryFacts,
    source: &RestoreSource,
    omissions: &Omissions,
) -> String {
    let name = source.name();
    if let Some(side) = source.discarded_side(facts) {
        let changes = side.describe_changes();
        return format!("The source is {name}. Restoring it discards {changes} on {}", side.name());
    }
    let revision = match source.revision {
        Some(revision) if facts.splits().next().is_none() => revision,
        _ => return format!("The source is {name}. Restoring it discards any later writes"),
    };

    let highest = facts.max_restorable_revision().unwrap_or_default();
    let loss = if was_restored_after_revision(highest, revision) {
        format!(
            "which predates a restore, so restoring it discards all later writes up to revision \
             {highest}"
        )
    } else {
        match source.discarded_revision_count(facts) {
            0 if !omissions.is_empty() => "but newer data may exist".to_owned(),
            0 => "the most recent data known to this host".to_owned(),
            1 => "so restoring it discards 1 newer revision".to_owned(),
            count => format!("so restoring it discards {count} newer revisions"),
        }
    };
    format!("The source is {name} (revision {revision}), {loss}")
}

/// Returns the report entries for this host's member and its peers.
pub(super) fn member_reports(facts: &RecoveryFacts) -> Vec<RecoverMember> {
    let mut own = member_report(&facts.member_name, &facts.own_member_state);
    if facts.own_member_state.status().is_none()
        && let Some(data) = &facts.database
    {
        own.cluster_id = data.cluster_id;
        own.revision = data.intact_revision();
        (own.raft_term, own.raft_index) = data.raft_position.unzip();
    }

    let mut members = vec![own];
    for peer in &facts.peers {
        members.push(member_report(&peer.member.name, &peer.state));
    }
    members
}

fn member_report(name: &str, state: &MemberState) -> RecoverMember {
    let status = state.status();
    RecoverMember {
        name: name.to_owned(),
        state: state.code().to_owned(),
        cluster_id: status.map(|status| status.cluster_id),
        revision: status.map(|status| status.revision),
        raft_term: status.map(|status| status.raft_term),
        raft_index: status.map(|status| status.raft_index),
    }
}
