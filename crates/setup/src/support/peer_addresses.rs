//! Relates clusters by their members' peer addresses, without side effects.
//!
//! Cluster and member IDs cannot do this, because a restore changes them and a fork shares them.

use std::collections::BTreeSet;
use std::fmt;

use etcdr_schemas::address::{Address, is_loopback_url};
use etcdr_schemas::manifest::Member;

/// The maximum number of addresses in a message.
const MAX_SHOWN_ADDRESSES: usize = 7;

/// The hosts and ports of peer URLs. The scheme is ignored, because a cluster can switch to TLS.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerAddresses(BTreeSet<(String, u16)>);

/// The relation between the addresses of two clusters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    /// An address belongs to both.
    Shared,
    /// They run side by side on a host, like Kubespray's main and events clusters.
    OtherPorts,
    /// They share no host.
    None,
}

impl PeerAddresses {
    /// Collects the addresses of the peer URLs of `members`.
    pub fn of<'a>(members: impl IntoIterator<Item = &'a Member>) -> Self {
        let urls = members.into_iter().flat_map(|member| &member.peer_urls);
        Self::default().with_urls(urls.map(String::as_str))
    }

    /// Adds the addresses of those `urls` that have a host and a port.
    pub fn with_urls<'a>(mut self, urls: impl IntoIterator<Item = &'a str>) -> Self {
        for url in urls {
            if let Some(Address { host, port: Some(port), .. }) = Address::parse(url) {
                self.0.insert((host.to_lowercase(), port));
            }
        }
        self
    }

    /// Returns `true` if no address is known.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Compares these addresses with those of another cluster.
    pub fn overlap(&self, other: &Self) -> Overlap {
        // Every host has the loopback addresses, so they do not identify one.
        let is_on_shared_host = |(host, _): &(String, u16)| {
            !is_loopback_url(host) && other.0.iter().any(|(its, _)| its == host)
        };
        if !self.0.is_disjoint(&other.0) {
            Overlap::Shared
        } else if self.0.iter().any(is_on_shared_host) {
            Overlap::OtherPorts
        } else {
            Overlap::None
        }
    }
}

impl fmt::Display for PeerAddresses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = self.0.iter().take(MAX_SHOWN_ADDRESSES);
        let shown: Vec<_> = shown.map(|(host, port)| format!("{host}:{port}")).collect();
        let more = if self.0.len() > shown.len() { " and more" } else { "" };
        write!(f, "{}{more}", shown.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_compared_with_their_ports() {
        let own = "http://10.0.0.1:2380 http://A.example:2380 http://[::1]:7 http://127.0.0.1:7";
        let own = PeerAddresses::default().with_urls(own.split(' '));
        let cases = [
            ("https://10.0.0.1:2380/", Overlap::Shared),
            ("http://a.example:2380 http://10.0.0.1:2382", Overlap::Shared),
            ("http://127.0.0.1:7", Overlap::Shared),
            ("http://10.0.0.1:2382", Overlap::OtherPorts),
            ("http://10.0.0.11:2380", Overlap::None),
            ("http://127.0.0.1:8 http://[::1]:8", Overlap::None),
            ("", Overlap::None),
        ];
        for (urls, expected) in cases {
            let other = PeerAddresses::default().with_urls(urls.split(' '));
            assert_eq!([own.overlap(&other), other.overlap(&own)], [expected; 2], "{urls}");
        }
    }
}
