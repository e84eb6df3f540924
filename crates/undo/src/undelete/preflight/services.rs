//! Preflight rules for Services and the objects that refer to them.
//!
//! The API server allocates ClusterIPs and node ports when it handles a request, so a direct write
//! to etcd allocates nothing. The API server's repair loops record the allocation later, but they
//! never resolve a conflict.

use std::collections::HashMap;
use std::net::IpAddr;

use etcdr_restore_engine::kubernetes::ObjectKey;
use etcdr_restore_engine::kubernetes::facts::{Details, Service};
use etcdr_schemas::report::undelete::ReasonCode;

use super::{CheckedObject, RuleFindings, UndeletePreflight};
use crate::object_keys::{ALLOCATION_RANGES, IP_ADDRESSES, SERVICE_CIDRS, SERVICES, describe_key};
use crate::undelete::candidate::ObjectContent;
use crate::undelete::live::LiveClusterState;

/// The ClusterIPs and node ports in use, each with the keys of the live Services that use it.
#[derive(Default)]
pub(super) struct ServiceAllocations<'a> {
    services_by_cluster_ip: HashMap<IpAddr, Vec<&'a [u8]>>,
    services_by_node_port: HashMap<u64, Vec<&'a [u8]>>,
    /// The number of live Services that cannot be decoded.
    undecodable_service_count: usize,
}

impl<'a> ServiceAllocations<'a> {
    pub(super) fn new(live: &'a LiveClusterState) -> Self {
        let mut allocations = Self::default();
        for (key, object) in &live.objects {
            if let Details::Service(service) = object.content.details() {
                for ip in &service.cluster_ips {
                    allocations.services_by_cluster_ip.entry(*ip).or_default().push(key);
                }
                for port in &service.node_ports {
                    allocations.services_by_node_port.entry(*port).or_default().push(key);
                }
            } else if object.content.is_undecodable() {
                let is_service =
                    ObjectKey::parse(key).is_some_and(|name| name.resource == "services");
                allocations.undecodable_service_count += usize::from(is_service);
            }
        }
        allocations
    }
}

/// Checks a Service for conflicts, and checks that the Services that the subject needs will exist.
pub(super) fn check_service_rules(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    findings: &mut RuleFindings,
) {
    let CheckedObject { registry_root: root, name, .. } = subject;
    match subject.content.details() {
        Details::Service(service) => {
            check_ips_and_node_ports(preflight, subject, service, findings);
        }
        Details::Backends(services) => {
            for key in services.iter().map(|service| root.reference_key(SERVICES, service)) {
                findings.required_writes.extend(preflight.find_write_index(&key));
                if preflight.content_after_writes(&key).is_none() {
                    let service = describe_key(&key);
                    let text = format!("{service} does not exist, so API requests would fail");
                    findings.block(ReasonCode::BackendMissing, text);
                }
            }
            findings.blocking_reasons.dedup();
        }
        _ if (name.group, name.resource) == (None, "endpoints") => {
            preflight.require_dependency(&root.key(SERVICES, name.namespace, name.name), findings);
        }
        _ => {}
    }
}

/// Blocks a Service whose ClusterIPs or node ports are in use or outside the allowed ranges.
fn check_ips_and_node_ports(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    service: &Service,
    findings: &mut RuleFindings,
) {
    // The addresses and ports of the live version of this Service are already allocated to it.
    let allocated = match subject.replaced_object.map(|live| live.content.details()) {
        Some(Details::Service(live)) => live,
        _ => &Service::default(),
    };
    let ips: Vec<_> =
        service.cluster_ips.iter().filter(|ip| !allocated.cluster_ips.contains(ip)).collect();
    let ports: Vec<_> =
        service.node_ports.iter().filter(|port| !allocated.node_ports.contains(port)).collect();
    if ips.is_empty() && ports.is_empty() {
        return;
    }

    let cidrs = service_cidrs(preflight, subject);
    for ip in &ips {
        if let Some(holder) = describe_ip_holder(preflight, subject, **ip) {
            findings.block(
                ReasonCode::AddressConflict,
                format!("ClusterIP {ip} is now used by {holder}"),
            );
        } else if !cidrs.is_empty() && !cidrs.iter().any(|cidr| is_in_cidr(**ip, cidr)) {
            let text = format!("ClusterIP {ip} is outside the service CIDR {}", cidrs.join(", "));
            findings.block(ReasonCode::AddressConflict, text);
        }
    }

    let range = node_port_range(preflight, subject);
    for port in ports {
        if let Some(holder) = preflight
            .service_allocations
            .services_by_node_port
            .get(port)
            .and_then(|keys| keys.first())
        {
            let text = format!("node port {port} is now used by {}", describe_key(holder));
            findings.block(ReasonCode::AddressConflict, text);
        } else if let Some((first, last)) = range.filter(|(from, to)| port < from || port > to) {
            let text = format!("node port {port} is outside the range {first}-{last}");
            findings.block(ReasonCode::AddressConflict, text);
        }
    }

    let opaque_count = preflight.service_allocations.undecodable_service_count;
    if opaque_count > 0 {
        let text = format!("{opaque_count} live Services cannot be decoded to check for conflicts");
        findings.warn(ReasonCode::Unchecked, text);
    }
    if !ips.is_empty() && cidrs.is_empty() {
        findings.note(
            ReasonCode::Unchecked,
            "the ClusterIP cannot be checked, because etcd contains no service CIDR",
        );
    }
    findings.note(
        ReasonCode::AddressUnallocated,
        "its ClusterIP and node ports stay unallocated until the API server's repair loop runs, \
         within about 3 minutes. Until then, they could be assigned to a new Service",
    );
}

/// Describes the live object that uses `ip`. An IPAddress of the subject itself is ignored.
fn describe_ip_holder(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
    ip: IpAddr,
) -> Option<String> {
    if let Some(service) =
        preflight.service_allocations.services_by_cluster_ip.get(&ip).and_then(|keys| keys.first())
    {
        return Some(describe_key(service));
    }

    let key = subject.registry_root.key(IP_ADDRESSES, None, &ip.to_string());
    match preflight.live_content(&key)?.details() {
        Details::IpAddress(parent)
            if subject.registry_root.reference_key(SERVICES, parent) == subject.key =>
        {
            None
        }
        Details::IpAddress(parent) => Some(format!("{} ({})", describe_key(&key), parent.name)),
        _ => Some(describe_key(&key)),
    }
}

/// Returns the service CIDRs from the ServiceCIDR objects or, if the cluster has none, from the
/// allocation bitmaps.
fn service_cidrs<'a>(
    preflight: &UndeletePreflight<'a>,
    subject: CheckedObject<'_>,
) -> Vec<&'a str> {
    let objects =
        preflight.live.objects_with_prefix(subject.registry_root.directory_prefix(SERVICE_CIDRS));
    let cidrs: Vec<_> = objects.flat_map(|(_, content)| allocation_ranges(content)).collect();
    if !cidrs.is_empty() {
        return cidrs;
    }

    let keys = ["serviceips", "secondaryserviceips"]
        .map(|name| subject.registry_root.key(ALLOCATION_RANGES, None, name));
    keys.iter().filter_map(|key| preflight.live_content(key)).flat_map(allocation_ranges).collect()
}

/// Returns the first and the last allowed node port, as recorded in the allocation bitmap.
fn node_port_range(
    preflight: &UndeletePreflight<'_>,
    subject: CheckedObject<'_>,
) -> Option<(u64, u64)> {
    let bitmap = preflight.live_content(&subject.registry_root.key(
        ALLOCATION_RANGES,
        None,
        "servicenodeports",
    ))?;
    let (first, last) = allocation_ranges(bitmap).next()?.split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}

/// Returns the non-empty ranges of a ServiceCIDR or an allocation bitmap.
fn allocation_ranges(content: &ObjectContent) -> impl Iterator<Item = &str> {
    let ranges = match content.details() {
        Details::Ranges(ranges) => ranges.as_slice(),
        _ => &[],
    };
    ranges.iter().map(String::as_str).filter(|range| !range.is_empty())
}

pub(super) fn is_in_cidr(ip: IpAddr, cidr: &str) -> bool {
    let Some((network, length)) = cidr.split_once('/') else { return false };
    let common_bits = match (ip, network.parse()) {
        (IpAddr::V4(ip), Ok(IpAddr::V4(base))) => (ip.to_bits() ^ base.to_bits()).leading_zeros(),
        (IpAddr::V6(ip), Ok(IpAddr::V6(base))) => (ip.to_bits() ^ base.to_bits()).leading_zeros(),
        _ => return false,
    };
    length.parse().is_ok_and(|length: u32| common_bits >= length)
}
