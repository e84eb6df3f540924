//! Checks whether a URL refers to this host.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use etcdr_schemas::address::Address;

/// An address that is reserved for documentation.
const UNASSIGNED_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Returns this host's IPv4 address on its default route. No packet is sent.
pub(crate) fn default_address() -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((UNASSIGNED_ADDRESS, 1)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Returns whether the host in `url` is `host_name`, `localhost`, or an address of this host.
#[must_use]
pub fn has_url(host_name: &str, url: &str) -> bool {
    let Some(address) = Address::parse(url) else { return false };
    let host = address.bare_host();
    match host.parse::<IpAddr>() {
        Ok(address) => has_address(address),
        Err(_) => {
            host == "localhost" || host == host_name || host.split('.').next() == Some(host_name)
        }
    }
}

/// Returns `true` if no process on this host can listen on `address`.
pub fn lacks_address(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

/// Returns `true` if `address` is assigned to this host. Only local addresses can be bound, so this
/// tries to bind it. Returns `false` on a system that allows binding any address.
pub fn has_address(address: IpAddr) -> bool {
    can_bind(address) && !can_bind(UNASSIGNED_ADDRESS)
}

fn can_bind(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_ok()
}
