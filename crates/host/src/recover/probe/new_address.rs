//! Chooses the address of this host to which a member moves.

use std::net::IpAddr;

use etcdr_platform::program::run_program;
use etcdr_platform::relocation::MoveObstacle;
use etcdr_platform::this_host;
use serde_json::Value;

/// The starts of the names of the interfaces that container networks create.
const CONTAINER_INTERFACES: [&str; 13] = [
    "br-",
    "cali",
    "cilium",
    "cni",
    "docker",
    "flannel",
    "kube-",
    "nodelocaldns",
    "podman",
    "tunl",
    "virbr",
    "vxlan",
    "weave",
];

/// The addresses at which other hosts may reach this one.
pub(super) struct LocalAddresses(Vec<IpAddr>);

impl LocalAddresses {
    /// Lists the addresses. Without `ip`, the operator must name one.
    pub(super) async fn read() -> Self {
        let output = run_program("ip", &["-json", "address", "show", "up"]).await;
        Self::parse(&output.unwrap_or_default())
    }

    fn parse(output: &str) -> Self {
        let interfaces: Vec<Value> = serde_json::from_str(output).unwrap_or_default();
        let mut addresses = Vec::new();
        for interface in &interfaces {
            let name = interface["ifname"].as_str().unwrap_or_default();
            if CONTAINER_INTERFACES.iter().any(|start| name.starts_with(start)) {
                continue;
            }

            let Some(entries) = interface["addr_info"].as_array() else { continue };
            for entry in entries {
                let is_lasting = entry["scope"] == "global" && entry["temporary"] != true;
                if is_lasting
                    && let Some(text) = entry["local"].as_str()
                    && let Ok(address) = text.parse()
                {
                    addresses.push(address);
                }
            }
        }
        Self(addresses)
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address) || this_host::has_address(address)
    }

    /// Returns the address for a member whose settings have the address `configured`.
    pub(super) fn choose(
        &self,
        configured: IpAddr,
        requested: Option<IpAddr>,
    ) -> Result<IpAddr, MoveObstacle> {
        let family = if configured.is_ipv4() { "IPv4" } else { "IPv6" };
        if let Some(address) = requested {
            if address.is_ipv4() != configured.is_ipv4() {
                return Err(address_obstacle(format!(
                    "the cluster uses {family}, unlike {address}"
                )));
            }
            if address.is_unspecified() || address.is_multicast() || !self.contains(address) {
                return Err(address_obstacle(format!("{address} is not an address of this host")));
            }
            return Ok(address);
        }
        if self.contains(configured) {
            return Ok(configured);
        }

        let mut candidates = self.0.clone();
        candidates.retain(|address| address.is_ipv4() == configured.is_ipv4());
        match candidates.as_slice() {
            [only] => Ok(*only),
            [] => Err(address_obstacle(format!("no {family} address of this host was found"))),
            several => {
                let listed: Vec<_> = several.iter().map(IpAddr::to_string).collect();
                let reason = format!("this host has several addresses: {}", listed.join(", "));
                Err(address_obstacle(reason))
            }
        }
    }
}

fn address_obstacle(reason: String) -> MoveObstacle {
    MoveObstacle::new(reason, "Add --address IP, with the one that the other hosts reach.")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_an_unambiguous_address_of_the_same_family_is_chosen() {
        let global = |address| json!({"local": address, "scope": "global"});
        let temporary = json!({"local": "2001:db8::8", "scope": "global", "temporary": true});
        let output = json!([
            {"ifname": "eth0",
                "addr_info": [global("198.51.100.2"), global("2001:db8::2"), temporary]},
            {"ifname": "eth1", "addr_info": [global("198.51.100.3"), {"local": "fe80::1"}]},
            {"ifname": "cni0", "addr_info": [global("2001:db8::9")]},
        ]);
        let addresses = LocalAddresses::parse(&output.to_string());
        let cases = [
            ("2001:db8::1", "", "2001:db8::2"),
            ("198.51.100.3", "", "198.51.100.3"),
            ("198.51.100.1", "198.51.100.3", "198.51.100.3"),
            ("198.51.100.1", "", ""),
            ("198.51.100.1", "198.51.100.4", ""),
            ("198.51.100.1", "0.0.0.0", ""),
            ("198.51.100.1", "2001:db8::2", ""),
        ];
        for (configured, requested, expected) in cases {
            let chosen = addresses.choose(configured.parse().unwrap(), requested.parse().ok());
            assert_eq!(chosen.ok(), expected.parse().ok(), "{configured} {requested}");
        }
    }
}
