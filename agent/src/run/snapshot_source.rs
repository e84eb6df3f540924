//! Chooses the members from which the agent takes its snapshots.
//!
//! A save compares the members itself, but usually only by their cached hashes, and a comparison
//! can fail. The agent therefore remembers which members a majority has outvoted, and avoids them.

use std::collections::BTreeMap;
use std::sync::{MutexGuard, PoisonError};
use std::time::Duration;

use etcdr_backup::save::SaveRequest;
use etcdr_node::ConnectOptions;
use etcdr_schemas::manifest::Dissent;
use etcdr_schemas::{MemberId, Revision};
use etcdr_setup::settings::Settings;
use etcdr_upkeep::maintenance::ObservedMember;

use super::SharedState;
use crate::Error;

/// The maximum number of client URLs per member that a snapshot tries.
const MAX_URLS_PER_MEMBER: usize = 4;

/// The members whose hash differed from the majority's, each with the revision of that hash.
#[derive(Debug, Default)]
pub(super) struct OutvotedMembers(BTreeMap<MemberId, Revision>);

impl OutvotedMembers {
    /// Records a comparison. A member stays outvoted until it matches the majority again, in a hash
    /// that covers the revision at which it differed.
    pub(super) fn record(&mut self, revision: Revision, agreed: &[MemberId], others: &[Dissent]) {
        if agreed.len() < 2 || agreed.len() <= others.len() {
            return;
        }
        self.0.retain(|member, differed_at| !agreed.contains(member) || revision < *differed_at);
        self.0.extend(others.iter().map(|dissent| (dissent.member_id, revision)));
    }

    /// Returns `true` if `member` must not be the source of a snapshot. Without a leader, it may
    /// have the last copy of the data, and its snapshot is marked as suspect anyway.
    fn excludes(&self, member: &ObservedMember) -> bool {
        let has_no_leader = member.state.as_ref().is_ok_and(|state| state.leader.is_none());
        self.0.contains_key(&member.id) && !has_no_leader
    }
}

impl SharedState {
    pub(super) fn outvoted_members(&self) -> MutexGuard<'_, OutvotedMembers> {
        self.outvoted_members.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sets the endpoints of `request`, and how often it compares the members in full.
pub(super) fn choose_source(
    shared: &SharedState,
    settings: &Settings,
    request: &mut SaveRequest,
) -> Result<(), Error> {
    let local = settings.own_member()?;
    let (members, outvoted) = (shared.members.borrow(), shared.outvoted_members());
    request.endpoints = select_endpoints(&local, &members, &outvoted);
    if members.iter().any(|member| outvoted.0.contains_key(&member.id)) {
        // The manifest then records the mismatch, so that other agents and commands compare too.
        request.agreement.full_every = Duration::ZERO;
    }
    Ok(())
}

/// Returns the endpoints that a snapshot may use: the local member, preceded by the other members
/// if it is down, or replaced by them if it is outvoted.
fn select_endpoints(
    local: &ConnectOptions,
    members: &[ObservedMember],
    outvoted: &OutvotedMembers,
) -> Vec<ConnectOptions> {
    let own = members.iter().find(|member| member.own);
    let is_local_excluded = own.is_some_and(|own| outvoted.excludes(own));
    let is_local_down = own.is_some_and(|own| own.state.is_err());

    // Prefer the local member: its data does not cross the network, and this agent's rank is based
    // on it. If it is down, a snapshot of any member is better than none.
    let is_substitute = |member: &&ObservedMember| {
        !outvoted.excludes(member) && (is_local_excluded || is_local_down && member.state.is_ok())
    };
    let substitutes = members.iter().filter(is_substitute);
    let urls = substitutes.flat_map(|member| member.client_urls.iter().take(MAX_URLS_PER_MEMBER));
    let mut endpoints: Vec<_> = urls.map(|url| local.with_endpoint(url)).collect();
    endpoints.extend((!is_local_excluded).then(|| local.clone()));
    endpoints
}

#[cfg(test)]
mod tests {
    use etcdr_node::Status;

    use super::*;

    /// The revision of a comparison, the members that agreed, and those that dissented.
    type Comparison = (i64, &'static [u64], &'static [u64]);

    fn outvoted_after(comparisons: &[Comparison]) -> OutvotedMembers {
        let mut outvoted = OutvotedMembers::default();
        for (revision, agreed, dissented) in comparisons {
            let agreed: Vec<_> = agreed.iter().copied().map(MemberId).collect();
            let dissent = |id: &u64| Dissent { member_id: MemberId(*id), hash: 0 };
            let dissented: Vec<_> = dissented.iter().map(dissent).collect();
            outvoted.record(Revision(*revision), &agreed, &dissented);
        }
        outvoted
    }

    #[test]
    fn member_stays_outvoted_until_a_later_hash_matches() {
        const OUTVOTED: Comparison = (10, &[2, 3], &[1]);
        let cases: [(&str, &[Comparison], &[u64]); 7] = [
            ("a majority", &[OUTVOTED], &[1]),
            ("a tie", &[(10, &[2], &[1])], &[]),
            ("a snapshot of the minority", &[(10, &[1], &[2, 3])], &[]),
            ("only the member itself responds", &[OUTVOTED, (11, &[1], &[])], &[1]),
            ("only the others respond", &[OUTVOTED, (11, &[2, 3], &[])], &[1]),
            ("an older cached hash", &[OUTVOTED, (9, &[1, 2, 3], &[])], &[1]),
            ("a repair", &[OUTVOTED, (11, &[1, 2, 3], &[])], &[]),
        ];
        for (name, comparisons, expected) in cases {
            let actual: Vec<_> = outvoted_after(comparisons).0.keys().map(|id| id.0).collect();
            assert_eq!(actual, expected, "{name}");
        }
    }

    #[test]
    fn outvoted_member_is_a_source_only_without_a_leader() {
        const UP: Option<bool> = Some(true);
        const NO_LEADER: Option<bool> = Some(false);
        const DOWN: Option<bool> = None;
        // The states of the local member 1 and of members 2 and 3, and the outvoted members.
        let cases: [(_, &[u64], &[&str]); 8] = [
            ([UP, UP, UP], &[], &["local"]),
            ([UP, UP, UP], &[2], &["local"]),
            ([DOWN, UP, DOWN], &[], &["m2", "local"]),
            ([DOWN, UP, UP], &[2], &["m3", "local"]),
            ([DOWN, NO_LEADER, DOWN], &[2], &["m2", "local"]),
            ([UP, UP, UP], &[1], &["m2", "m3"]),
            ([UP, DOWN, DOWN], &[1], &["m2", "m3"]),
            ([NO_LEADER, DOWN, DOWN], &[1], &["local"]),
        ];
        for (states, outvoted, expected) in cases {
            let observe = |(id, knows_leader): (u64, Option<bool>)| ObservedMember {
                id: MemberId(id),
                name: String::new(),
                own: id == 1,
                voter: true,
                client_urls: vec![format!("m{id}")],
                state: knows_leader
                    .map(|knows_leader| Status {
                        leader: knows_leader.then_some(MemberId(99)),
                        ..Status::default()
                    })
                    .ok_or(etcdr_upkeep::maintenance::ProbeError::Unreachable(String::new())),
            };
            let members: Vec<_> = (1..).zip(states).map(observe).collect();
            let outvoted = outvoted.iter().map(|id| (MemberId(*id), Revision(1))).collect();

            let local = ConnectOptions::new("local");
            let endpoints = select_endpoints(&local, &members, &OutvotedMembers(outvoted));
            let actual: Vec<_> = endpoints.iter().map(|it| it.endpoint.as_str()).collect();
            assert_eq!(actual, expected, "{states:?}");
        }
    }
}
