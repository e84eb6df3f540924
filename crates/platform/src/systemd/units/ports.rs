//! Finds the etcd units on this host that are configured to listen on a port.

use etcdr_schemas::address::port_of;
use etcdr_schemas::config::Config;

use super::files::UnitFiles;
use super::unit::Unit;

/// Returns the etcd unit that listens on the port of `address` when it runs, if there is one.
#[must_use]
pub fn unit_using_port(address: &str) -> Option<String> {
    find_unit_using_port(&UnitFiles::on_disk(""), address)
}

pub(super) fn find_unit_using_port(files: &UnitFiles<'_>, address: &str) -> Option<String> {
    let port = port_of(address)?;
    files.service_names("etcd").into_iter().find(|name| uses_port(files, name, port))
}

fn uses_port(files: &UnitFiles<'_>, name: &str, port: u16) -> bool {
    match Unit::read(name, files) {
        Ok(Some(unit)) => unit.settings.listen_urls().iter().any(|url| port_of(url) == Some(port)),
        Ok(None) => false,
        // Only root can read the settings of Kubespray's unit, which has the agent's default port.
        Err(_) => {
            name == "etcd-events.service" && port_of(&Config::default().agent.http) == Some(port)
        }
    }
}
