//! The move of this host's member to another address or machine.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use etcdr_platform::readdress::{AddressChange, first_address, replace_addresses};
use etcdr_platform::relocation::FileChanges;
use etcdr_schemas::ClusterId;
use etcdr_schemas::manifest::Member;
use serde::{Deserialize, Serialize};

/// The part of a journal that describes a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MoveRecord {
    /// The name of the member.
    pub(crate) host: String,
    pub(crate) from: IpAddr,
    pub(crate) to: IpAddr,
    pub(crate) old_peer_urls: Vec<String>,
    /// `true` if the member's data is not here, so that the old machine may still exist.
    pub(crate) is_new_machine: bool,
    /// The other members that have new addresses, by name.
    pub(crate) peers: BTreeMap<String, AddressChange>,
    /// The record of the file swap, once it has been stored.
    pub(crate) swap: Option<PathBuf>,
    /// The member's cluster, if the member keeps its data.
    pub(crate) kept_cluster: Option<ClusterId>,
    /// `true` while the move is being undone.
    pub(crate) is_reversed: bool,
    /// `true` if this machine runs only a copy, and the member stays where it is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_rehearsal: bool,
}

/// A move that has been planned. The other facts describe the host as it is after that move.
#[derive(Debug, Clone)]
pub(crate) struct Relocation {
    pub(crate) record: MoveRecord,
    pub(crate) changes: FileChanges,
    /// `true` if the address stays, and only certificates or the Node's name need care.
    pub(crate) is_renewal: bool,
}

/// A move that the diagnosis recommends, and that the operator has not asked for yet.
#[derive(Debug, Clone)]
pub(crate) struct Proposal {
    pub(crate) host: String,
    pub(crate) old_address: Option<IpAddr>,
    /// `true` if this machine has no member's settings.
    pub(crate) is_bare: bool,
    /// The other saved hosts that this machine could take over.
    pub(crate) alternatives: Vec<String>,
}

impl MoveRecord {
    pub(crate) fn address_changes(&self) -> Vec<AddressChange> {
        [(self.from, self.to)].into_iter().chain(self.peers.values().copied()).collect()
    }

    /// Returns a listed member with its new address, if it is a peer that has one.
    pub(crate) fn readdress(&self, mut member: Member) -> Member {
        if let Some(change) = self.peers.get(&member.name) {
            for url in member.peer_urls.iter_mut().chain(&mut member.client_urls) {
                *url = replace_addresses(url, &[*change]);
            }
        }
        member
    }

    /// Returns `true` if another member has been given this member's old address.
    pub(crate) fn is_old_address_reused(&self) -> bool {
        self.peers.values().any(|(_, new)| *new == self.from)
    }
}

/// Returns the IP address in a member's peer URLs, unless they have only names.
pub(crate) fn peer_address(member: &Member) -> Option<IpAddr> {
    first_address(&member.peer_urls.join(","))
}
