//! Finds the etcd units on this host that are configured to listen on a port.

use etcdr_schemas::config::Config;

use super::files::UnitFiles;
use super::unit::Unit;
use crate::platform::this_host::port_of;

/// Returns the etcd unit that listens on the port of `address` when it runs, if there is one.
#[must_use]
pub fn unit_using_port(address: &str) -> Option<String> {
    find_unit_using_port(&UnitFiles::on_disk(""), address)
}

pub(super) fn find_unit_using_port(files: &UnitFiles<'_>, address: &str) -> Option<String> {
    let wanted = Some(port_of(address)?);
    files.service_names("etcd").into_iter().find(|name| match Unit::read(name, files) {
        Ok(unit) => {
            let urls = unit.map(|unit| unit.settings.listen_urls()).unwrap_or_default();
            urls.iter().any(|url| port_of(url) == wanted)
        }
        // Only root can read the settings of Kubespray's unit, which has the agent's default port.
        Err(_) => name == "etcd-events.service" && wanted == port_of(&Config::default().agent.http),
    })
}
