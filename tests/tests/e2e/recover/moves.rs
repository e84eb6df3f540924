//! A single member that comes back at another address, with or without its disk.

use std::fs;

use etcdr_tests::namespaces::run_isolated;
use etcdr_tests::process::{command, run_to_exit};

use super::host::Host;

/// In each pair, one address is the start of the other.
pub(super) const IPV4: [&str; 2] = ["198.51.100.1", "198.51.100.11"];
const IPV6: [&str; 2] = ["[2001:db8::1]", "[2001:db8::11]"];

/// A host that alternates between two addresses, of which it has the first.
pub(super) struct MovingHost {
    pub(super) host: Host,
    addresses: [&'static str; 2],
}

fn change_address(verb: &str, address: &str) {
    let address = address.trim_matches(['[', ']']);
    run_to_exit(command("ip").args(["address", verb, address, "dev", "lo"]), &[]).assert_ok();
}

impl MovingHost {
    pub(super) fn new(addresses: [&'static str; 2]) -> Self {
        change_address("add", addresses[0]);
        let host = Host::at(addresses[0]);
        // A database without any write counts as that of a new machine.
        host.put("first");
        host.wait_for_flush();
        Self { host, addresses }
    }

    /// Reboots the host with its other address.
    pub(super) fn renumber(&mut self) {
        let ([old, new], host) = (self.addresses, &mut self.host);
        host.power_off();
        change_address("delete", old);
        change_address("add", new);
        host.endpoint = host.endpoint.replace(old, new);
        host.backup.set_env("ETCDCTL_ENDPOINTS", &host.endpoint);
        host.power_on();
        self.addresses.reverse();
    }

    /// Saves a snapshot with the manifest, and boots an empty machine with the other address.
    pub(super) fn replace_machine(&mut self) {
        let host = &mut self.host;
        let config = host.backup.path("files.yaml");
        fs::write(&config, format!("files: [{}]", host.manifest().display())).unwrap();
        let save = ["snapshot", "save", "--config", &config, "--warnings-ok"];
        run_to_exit(&mut host.etcdr(&save), &[]).assert_ok();

        host.power_off();
        let wipe = "rm -rf etcd etcd.etcdr* kubernetes/etcdr-recovery kubernetes/manifests/*";
        run_to_exit(command("sh").args(["-c", wipe]).current_dir(host.backup.dir()), &[])
            .assert_ok();
        self.renumber();
    }

    /// Checks that the member has `value`, and is listed only at its current address.
    #[track_caller]
    pub(super) fn assert_serves(&self, value: &str) {
        self.host.wait_for_etcd();
        let members = self.host.ctl(&["member", "list"]).assert_ok().stdout_text();
        assert_eq!(members.matches(&format!("//{}:", self.addresses[0])).count(), 2, "{members}");
        assert_eq!(self.host.value(), value);
    }
}

#[test]
fn member_moves_with_its_data_or_onto_an_empty_machine() {
    run_isolated(|| {
        for addresses in [IPV4, IPV6] {
            let mut moving = MovingHost::new(addresses);
            moving.host.put("kept");
            let revision = moving.host.revision();
            moving.renumber();
            let report = moving.host.wait_for_diagnosis("address_changed");
            moving.host.run_suggested_command(&report).assert_code(3);
            moving.assert_serves("kept");
            assert_eq!(moving.host.revision(), revision);

            moving.replace_machine();
            let report = moving.host.wait_for_diagnosis("no_saved_files");
            moving.host.run_suggested_command(&report).assert_code(3);
            moving.assert_serves("kept");
            moving.host.wait_for_diagnosis("healthy");
        }
    });
}

#[test]
fn move_changes_nothing_unless_it_is_explicit_and_unambiguous() {
    run_isolated(|| {
        let mut moving = MovingHost::new(IPV4);
        moving.host.put("kept");
        moving.replace_machine();
        let assert_refused = |flags: &str, code| {
            let arguments: Vec<_> = flags.split(' ').chain(["--yes"]).collect();
            moving.host.run(&arguments).assert_code(code);
            let parked = moving.host.backup.path("kubernetes/etcdr-recovery/etcd.yaml");
            assert!(!moving.host.manifest().exists() && !fs::exists(parked).unwrap(), "{flags}");
        };
        assert_refused("--give-up cp0", 21);
        assert_refused("--move-from cp0", 21);
        assert_refused("--move-from cp9 --give-up cp0", 21);
        assert_refused("--move-from cp0 --give-up cp0 --address 198.51.100.3", 21);
        change_address("add", "198.51.100.3");
        assert_refused("--move-from cp0 --give-up cp0", 21);

        let flags = ["--move-from", "cp0", "--give-up", "cp0", "--address", IPV4[1], "--yes"];
        moving.host.run(&flags).assert_code(3);
        moving.assert_serves("kept");
    });
}
