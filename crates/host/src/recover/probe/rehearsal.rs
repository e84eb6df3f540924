//! Decides whether this machine may rehearse a restore, and with the files of which host.

use etcdr_platform::member::LocalMember;
use etcdr_platform::relocation::MoveObstacle;
use etcdr_platform::this_host::has_address;
use etcdr_schemas::Revision;

use super::facts::HostFacts;
use crate::recover::host::relocation::peer_address;

const DATA_ONLY_ADVICE: &str = "To rehearse with only the data, see docs/how-to/rehearse.md.";

/// Returns `true` if etcdr can start this member without the workloads of its cluster. A server
/// that has a token contains its controllers.
pub(crate) fn can_rehearse(member: &LocalMember) -> bool {
    member.profile.tokens.is_none() && member.profile.manual_control.is_none()
}

/// Returns `true` if this machine has the address of a member in the backups.
pub(crate) fn has_production_address(facts: &HostFacts) -> bool {
    let mut addresses = facts.backups.members.iter().filter_map(peer_address);
    addresses.any(|address| !address.is_loopback() && has_address(address))
}

/// Returns the saved host that a rehearsal copies. `is_set_up` means that this machine has the
/// settings of a member or of a Node.
pub(crate) fn choose_host(
    facts: &HostFacts,
    requested: Option<&str>,
    is_set_up: bool,
) -> Result<String, MoveObstacle> {
    if let Some(sign) = find_sign_of_use(facts, is_set_up) {
        let reason = format!("a rehearsal needs a spare machine, but {sign}");
        return Err(MoveObstacle::new(reason, "Use a blank machine with another address."));
    }

    let mut members: Vec<_> = facts.backups.saved_hosts.iter().map(|saved| &saved.member).collect();
    if let Some(name) = requested {
        members.retain(|member| member.name == name);
    }
    if members.is_empty() {
        return Err(MoveObstacle::new(
            format!("no files of {} could be read", requested.unwrap_or("a member")),
            format!("Check --move-from, --repository and --identity. {DATA_ONLY_ADVICE}"),
        ));
    }

    match members.iter().find(|member| can_rehearse(member)) {
        Some(member) => Ok(member.name.clone()),
        None => Err(MoveObstacle::new(
            "a rehearsal is not available for the way in which this member runs",
            DATA_ONLY_ADVICE,
        )),
    }
}

/// Returns the reason why this machine is not a spare one, as a clause.
fn find_sign_of_use(facts: &HostFacts, is_set_up: bool) -> Option<&'static str> {
    if is_set_up || facts.external_etcd.is_some() {
        return Some("it is set up as a host of a cluster");
    }
    if facts.database.as_ref().is_some_and(|data| data.revision != Some(Revision::FIRST)) {
        return Some("it has etcd data");
    }
    if has_production_address(facts) {
        return Some("it has the address of a member");
    }
    None
}
