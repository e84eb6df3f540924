//! Preflight rules for Nodes.
//!
//! The controller manager assigns the pod CIDR of a deleted Node to the next new Node. It does not
//! detect two Nodes with one pod CIDR, and the field cannot be changed afterward.

use etcdr_restore_engine::kubernetes::facts::Details;
use etcdr_schemas::escape::shortened;
use etcdr_schemas::report::undelete::ReasonCode;

use super::services::is_in_cidr;
use super::{CheckedObject, RuleFindings, UndeletePreflight};
use crate::object_keys::{NODES, describe_key};

/// Blocks a Node whose pod CIDRs overlap those of another Node, or differ from the live ones.
pub(super) fn check_node_rules(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    let Details::Node(cidrs) = subject.content.details() else { return };
    if let Some(Details::Node(live)) = subject.replaced_object.map(|live| live.content.details())
        && !live.is_empty()
    {
        if live != cidrs {
            let live = live.join(", ");
            let text = format!("the live Node's pods use the pod CIDR {}", shortened(&live));
            findings.block(ReasonCode::AddressConflict, text);
        }
        return;
    }

    let mut undecodable_count = 0;
    let nodes = preflight.live.objects_with_prefix(subject.registry_root.directory_prefix(NODES));
    for (key, content) in nodes {
        undecodable_count += usize::from(content.is_undecodable());
        let Details::Node(used) = content.details() else { continue };
        for cidr in cidrs.iter().filter(|cidr| used.iter().any(|used| overlaps(cidr, used))) {
            let text = format!("pod CIDR {cidr} is now used by {}", describe_key(key));
            findings.block(ReasonCode::AddressConflict, text);
        }
    }

    if undecodable_count > 0 && !cidrs.is_empty() {
        let text =
            format!("{undecodable_count} live Nodes cannot be decoded to check for conflicts");
        findings.warn(ReasonCode::Unchecked, text);
    }
}

fn overlaps(first: &str, second: &str) -> bool {
    let starts_in = |inner: &str, outer| {
        let address = inner.split_once('/').and_then(|(address, _)| address.parse().ok());
        address.is_some_and(|address| is_in_cidr(address, outer))
    };
    starts_in(first, second) || starts_in(second, first)
}
