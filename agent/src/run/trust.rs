//! Compares the repository with this host's local state, to detect tampering and missing snapshots.
//!
//! The comparison runs for each snapshot and each repository listing. A change is therefore
//! reported before the next snapshot, and the report is cleared once the change has been accepted.

use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_repository::{
    Error as RepositoryError, Listing, RecentSnapshots, Repository, StoreFault,
};
use etcdr_schemas::repository::AgentRecipients;
use etcdr_schemas::{NoticeKind, SnapshotId};
use etcdr_setup::settings::Settings;
use etcdr_setup::trust::memory::changes::MissingChanges;
use etcdr_setup::trust::memory::{Fault, Memory, Missing};
use etcdr_setup::trust::{self, RecipientChoice};
use etcdr_setup::{Error as SetupError, key_pairs};
use etcdr_upkeep::maintenance::ObservedMember;

use super::SharedState;
use crate::Error;
use crate::event::Event;

/// The interval at which this agent announces its recipients again.
const RECIPIENT_ANNOUNCE_INTERVAL: TimeDelta = TimeDelta::hours(1);
/// The time without an announcement after which an agent is considered gone.
const RECIPIENT_ANNOUNCEMENT_TTL: TimeDelta = TimeDelta::hours(3);

/// Determines and reports the recipients to which the next snapshot is encrypted.
pub(super) async fn resolve_recipients(
    shared: &SharedState,
    settings: &Settings,
    repository: &Repository,
) -> Result<RecipientChoice, Error> {
    let chosen = trust::recipients(settings, repository, (shared.clock)()).await;
    report_recipients(shared, &chosen);
    Ok(chosen?)
}

/// Compares the repository with the local state, reports any differences, and records new
/// snapshots. `without_image` lists the snapshots that have a manifest but no intact data.
pub(super) async fn compare_with_local_state(
    shared: &SharedState,
    settings: &Settings,
    repository: &Repository,
    (listing, recent): (&Listing, &RecentSnapshots<'_>),
    without_image: &[SnapshotId],
    missing_changes: &[MissingChanges],
) {
    let now = (shared.clock)();
    let chosen = trust::recipients(settings, repository, now).await;
    report_recipients(shared, &chosen);

    if let Ok(RecipientChoice { recipients, .. }) = chosen {
        let faults = key_pairs::faults(settings, recipients.as_ref()).await;
        shared.emit_event(&Event::KeyFaults(faults));
        let recipients =
            recipients.map(|recipients| recipients.texts().to_vec()).unwrap_or_default();
        match announce_and_list_recipients(shared, repository, recipients, now).await {
            Ok(announcements) => {
                shared.emit_event(&Event::WithoutAgent(members_without_agent(
                    &shared.members.borrow(),
                    &announcements,
                    now,
                )));
                let mismatched = agents_with_other_recipients(&announcements, now);
                shared.emit_event(&Event::OtherRecipients(mismatched));
            }
            Err(error) => tracing::debug!(%error, "cannot read the recipients of other agents"),
        }
    }

    let memory = Memory::from_settings(settings);
    match memory.missing_snapshots(repository, &settings.config.cluster, listing, now).await {
        Ok(mut missing) => {
            missing.extend(missing_changes.iter().copied().map(Missing::from));
            // A snapshot that is only absent from the listing so far will be checked again soon.
            let missing = missing.iter().filter(|snapshot| snapshot.fault != Fault::Unlisted);
            let missing_data = without_image.iter().map(|id| {
                NoticeKind::SnapshotDataMissing.with(format!(
                    "snapshot {id} cannot be restored: its data is missing or has the wrong \
                     size. If this is intentional, delete the snapshot by its ID"
                ))
            });
            let notices: Vec<_> = missing.map(Missing::notice).chain(missing_data).collect();
            let texts = notices.iter().map(|notice| notice.text.to_string()).collect();
            shared.emit_event(&Event::SnapshotsMissing(texts));
            shared.emit_event(&Event::MissingSnapshotNotices(notices));
        }
        Err(error) => tracing::debug!(%error, "cannot check for missing snapshots"),
    }

    memory.note(recent.snapshots().iter().filter_map(|snapshot| snapshot.loaded.as_ref()), now);
}

/// Announces this agent's recipients in the repository. Returns the announcements of all agents,
/// with this agent's first.
async fn announce_and_list_recipients(
    shared: &SharedState,
    repository: &Repository,
    recipients: Vec<String>,
    now: DateTime<Utc>,
) -> Result<Vec<AgentRecipients>, RepositoryError> {
    let cluster = shared.cluster_identity().name;
    let agent = shared.identity.name.clone();
    let member = shared.members.borrow().iter().find(|member| member.own).map(|member| member.id);
    let mut announcements = repository.announced_recipients(&cluster).await?;
    let own = AgentRecipients { agent, recipients, written_at: now, member };

    let is_up_to_date = |announcement: &AgentRecipients| {
        let is_same = announcement.agent == own.agent
            && announcement.member == own.member
            && has_same_recipients(announcement, &own);
        is_same && is_announced_within(announcement, RECIPIENT_ANNOUNCE_INTERVAL, now)
    };
    let denied_since = &shared.upkeep.overwrite_denied_since;
    if !announcements.iter().any(is_up_to_date) {
        let exists = announcements.iter().any(|announcement| announcement.agent == own.agent);
        repository.announce_recipients(&cluster, &own).await.inspect_err(|error| {
            let is_denied = exists && error.store_fault() == Some(StoreFault::Denied);
            if is_denied && denied_since.borrow().is_none() {
                tracing::warn!(%error, "cannot overwrite this agent's announcement");
                denied_since.send_replace(Some(now));
            }
        })?;
    }
    denied_since.send_replace(None);

    announcements.retain(|announcement| announcement.agent != own.agent);
    announcements.insert(0, own);
    Ok(announcements)
}

fn has_same_recipients(left: &AgentRecipients, right: &AgentRecipients) -> bool {
    let recipient_set = |announcement: &AgentRecipients| {
        announcement.recipients.iter().cloned().collect::<BTreeSet<_>>()
    };
    recipient_set(left) == recipient_set(right)
}

/// Returns `true` if `announcement` was written within `age` of `now`, in either direction, because
/// the writer's clock may be ahead.
fn is_announced_within(announcement: &AgentRecipients, age: TimeDelta, now: DateTime<Utc>) -> bool {
    (now - announcement.written_at).abs() < age
}

/// Returns the active agents whose recipients differ from those in the first announcement.
fn agents_with_other_recipients(
    announcements: &[AgentRecipients],
    now: DateTime<Utc>,
) -> Vec<AgentRecipients> {
    let Some((own, others)) = announcements.split_first() else { return Vec::new() };
    let differs = |announcement: &&AgentRecipients| {
        !has_same_recipients(announcement, own)
            && is_announced_within(announcement, RECIPIENT_ANNOUNCEMENT_TTL, now)
    };
    others.iter().filter(differs).cloned().collect()
}

/// Returns the name of each voting member that has no agent, with the time of its agent's last
/// announcement.
///
/// A single agent for the whole cluster is a valid setup. Every member is expected to have an agent
/// only if at least two members have had one.
fn members_without_agent(
    members: &[ObservedMember],
    announcements: &[AgentRecipients],
    now: DateTime<Utc>,
) -> Vec<(String, Option<DateTime<Utc>>)> {
    let covered_members: BTreeSet<_> =
        announcements.iter().filter_map(|announcement| announcement.member).collect();
    // An agent announces no member until it has identified its own, and could cover any of them.
    let has_unknown_member = |announcement: &AgentRecipients| {
        announcement.member.is_none()
            && is_announced_within(announcement, RECIPIENT_ANNOUNCEMENT_TTL, now)
    };
    if covered_members.len() < 2 || announcements.iter().any(has_unknown_member) {
        return Vec::new();
    }

    let mut uncovered = Vec::new();
    for member in members.iter().filter(|member| member.voter && !member.name.is_empty()) {
        let last_announced = announcements
            .iter()
            .filter(|announcement| announcement.member == Some(member.id))
            .map(|announcement| announcement.written_at)
            .max();
        if last_announced.is_none_or(|time| now - time >= RECIPIENT_ANNOUNCEMENT_TTL) {
            uncovered.push((member.name.clone(), last_announced));
        }
    }
    uncovered
}

/// Emits the chosen recipients, or the error if they are untrusted. Ignores other errors, because
/// storage failures have their own events.
fn report_recipients(shared: &SharedState, chosen: &Result<RecipientChoice, SetupError>) {
    let (used, changed, note) = match chosen {
        Ok(chosen @ RecipientChoice { recipients, .. }) => {
            let used = recipients
                .as_ref()
                .map(|recipients| recipients.texts().to_vec())
                .unwrap_or_default();
            let note = chosen.note().map(|note| note.text.to_string());
            (Some(used), chosen.warning().map(|warning| warning.text.clone()), note)
        }
        Err(SetupError::Repository(error @ RepositoryError::UntrustedRecipients { .. })) => {
            (None, Some(error.to_string().into()), None)
        }
        Err(_) => return,
    };

    shared.emit_event(&Event::Recipients { used, changed, note });
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::MemberId;
    use etcdr_upkeep::maintenance::ProbeError;

    use super::*;

    #[test]
    fn missing_agent_is_reported_only_if_several_members_have_agents() {
        let now = DateTime::UNIX_EPOCH + TimeDelta::days(9);
        let hours_ago = |hours| now - TimeDelta::hours(hours);

        /// The member ID in an announcement, and the announcement's age in hours.
        type Announcement = (Option<u64>, i64);
        /// The name of a member without an agent, and the hours since its agent's last
        /// announcement.
        type UncoveredMember = (&'static str, Option<i64>);
        type Case = (&'static str, &'static [Announcement], &'static [UncoveredMember]);
        let cases: [Case; 7] = [
            ("one beside each", &[(Some(1), 0), (Some(2), 1), (Some(3), 2)], &[]),
            ("one is gone", &[(Some(1), 0), (Some(2), 1), (Some(3), 4)], &[("c", Some(4))]),
            ("one never was", &[(Some(1), 0), (Some(2), 1)], &[("c", None)]),
            ("one for all", &[(Some(1), 0)], &[]),
            ("one is left", &[(Some(1), 0), (Some(2), 30)], &[("b", Some(30)), ("c", None)]),
            ("an unknown member", &[(Some(1), 0), (Some(2), 1), (None, 1)], &[]),
            ("it was one, and is gone", &[(Some(1), 0), (Some(2), 1), (None, 9)], &[("c", None)]),
        ];

        let member = |(id, name): (u64, &str)| ObservedMember {
            id: MemberId(id),
            name: name.to_owned(),
            own: id == 1,
            voter: true,
            client_urls: Vec::new(),
            state: Err(ProbeError::Unreachable(String::new())),
        };
        let members: Vec<_> = [(1, "a"), (2, "b"), (3, "c")].into_iter().map(member).collect();

        for (name, announced, expected) in cases {
            let announcements: Vec<_> = announced
                .iter()
                .map(|(member, hours)| AgentRecipients {
                    agent: String::new(),
                    recipients: Vec::new(),
                    written_at: hours_ago(*hours),
                    member: member.map(MemberId),
                })
                .collect();
            let expected =
                expected.iter().map(|(name, hours)| ((*name).to_owned(), hours.map(hours_ago)));
            assert_eq!(
                members_without_agent(&members, &announcements, now),
                expected.collect::<Vec<_>>(),
                "{name}"
            );
        }
    }
}
