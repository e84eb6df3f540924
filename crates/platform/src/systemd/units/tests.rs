//! Table-driven tests for the layouts in which units keep etcd's settings.

use std::path::Path;

use etcdr_repository::{FileContent, HostFile};

use super::search::{UnitProblem, service_of};
use super::{Unit, UnitFiles, UnitSearch};

const UNIT: &str = "/lib/systemd/system/etcd.service";
const DROP_IN: &str = "/etc/systemd/system/etcd.service.d/a.conf";
const DEBIAN: &str = "[Service]\nEnvironment=DAEMON_ARGS=\nEnvironment=ETCD_NAME=%H\n\
    Environment=ETCD_DATA_DIR=/d\nEnvironmentFile=-/etc/default/%p\n\
    ExecStart=/bin/etcd $DAEMON_ARGS";
const KUBESPRAY: &str = "[Service]\nUser=root\nEnvironmentFile=/etc/etcd.env\nExecStart=/bin/etcd";
const RHEL: &str = "[Service]\nWorkingDirectory=/w/\nEnvironmentFile=-/etc/etcd.conf\nExecStart=\
    /bin/bash -c \"GOMAXPROCS=$(nproc) /bin/etcd --name=\\\"${ETCD_NAME}\\\"\"";
const FLAGS: &str = "[Service]\nExecStart=/bin/etcd \\\n # comment\n --name a --debug \\\n \
    --data-dir='/a b' --initial-cluster-state new";

type Files<'a> = &'a [(&'a str, &'a str)];

fn saved(files: Files<'_>) -> Vec<HostFile> {
    let to_file = |(path, text): &(&str, &str)| {
        let content = FileContent::Bytes(text.as_bytes().into());
        HostFile { path: path.into(), mode: 0o644, uid: 0, gid: 0, content }
    };
    files.iter().map(to_file).collect()
}

fn find(files: Files<'_>) -> Result<Option<Unit>, UnitProblem> {
    UnitSearch::default().find(&UnitFiles::saved("host", &saved(files)), &[])
}

#[test]
fn port_of_a_stopped_etcd_counts_as_used() {
    let events = "/etc/systemd/system/etcd-events.service";
    let listens = |url| format!("ETCD_LISTEN_CLIENT_URLS=http://a:1,{url}");
    let (on_2383, on_23830) = (listens("https://127.0.0.1:2383/"), listens("http://a:23830"));
    let cases: [(Files<'_>, _, _); 5] = [
        (&[(UNIT, KUBESPRAY), ("/etc/etcd.env", &on_2383)], "127.0.0.1:2383", true),
        (&[(events, KUBESPRAY), ("/etc/etcd.env", &on_23830)], "127.0.0.1:2383", false),
        (&[(UNIT, DEBIAN)], "127.0.0.1:2383", false),
        // Its settings are unknown.
        (&[(events, KUBESPRAY)], "127.0.0.1:2383", true),
        (&[(events, KUBESPRAY)], "127.0.0.1:2384", false),
    ];
    for (files, address, is_used) in cases {
        let unit =
            super::ports::find_unit_using_port(&UnitFiles::saved("", &saved(files)), address);
        assert_eq!(unit.is_some(), is_used, "{files:?}");
    }
}

#[test]
fn name_and_data_directory_are_read_from_every_layout() {
    let default = "/etc/default/etcd";
    let yaml = [(default, "ETCD_CONFIG_FILE=/c"), ("/c", "name: b\ndata-dir: /y"), (UNIT, DEBIAN)];
    let later_file = (DROP_IN, "[Service]\nEnvironmentFile=/2\nEnvironment=ETCD_DATA_DIR=/no");
    let layered = [
        (UNIT, DEBIAN),
        (default, "ETCD_NAME=1\nETCD_DATA_DIR=/1"),
        later_file,
        ("/2", "ETCD_NAME=2"),
    ];
    let cases: [(Files<'_>, _, _); 7] = [
        (&[(UNIT, DEBIAN)], "host", "/d"),
        (&[(UNIT, DEBIAN), (default, "DAEMON_ARGS='--data-dir /e'")], "host", "/e"),
        (&layered, "2", "/1"),
        (&yaml, "b", "/y"),
        (&[(UNIT, KUBESPRAY), ("/etc/etcd.env", "ETCD_NAME=k\nETCD_DATA_DIR=/k")], "k", "/k"),
        (&[(UNIT, RHEL), ("/etc/etcd.conf", "ETCD_NAME=\"r\"")], "r", "/w/r.etcd"),
        (&[(UNIT, DEBIAN), ("/etc/systemd/system/etcd.service", FLAGS)], "a", "/a b"),
    ];
    for (files, name, data_dir) in cases {
        let settings = find(files).unwrap().unwrap().settings;
        assert_eq!((settings.name(), settings.data_dir()), (name, data_dir.into()), "{files:?}");
    }
}

#[test]
fn specifiers_are_replaced_or_ignored_where_they_do_not_matter() {
    let cases = [
        ("ETCD_NAME=%m", "00000000000000000000000000000000"),
        ("ETCD_NAME=%j-%u-%o%%", "etcd-root-debian%"),
        ("ETCD_NAME=%b ETCD_NAME=a", "a"),
        ("ETCD_NAME=a ETCD_LOG_OUTPUTS=/%b.log OTHER=%s", "a"),
    ];
    for (variables, name) in cases {
        let unit = format!("[Service]\nExecStart=/bin/etcd\nEnvironment={variables}");
        let found = find(&[(UNIT, &unit), ("/etc/os-release", "ID=debian")]);
        assert_eq!(found.unwrap().unwrap().settings.name(), name);
    }
}

#[test]
fn units_whose_settings_cannot_be_determined_are_refused() {
    let directives = [
        "ExecStart=/bin/docker run etcd",
        "ExecStart=/bin/sh -c '. /env; /bin/etcd'",
        "ExecStart=/bin/sh -c '/bin/etcd --name $HOSTNAME'",
        "ExecStart=/bin/etcd --name %b",
        "ExecStart=/bin/etcd\nEnvironment=ETCD_DATA_DIR=/%b",
        "ExecStart=/bin/etcd\nEnvironmentFile=-/%b",
        "ExecStart=/bin/etcd grpc-proxy start",
        "ExecStart=/bin/etcd --config-file /missing",
        "ExecStart=/bin/etcd\nEnvironmentFile=/missing",
        "ExecStart=/bin/etcd\nRootDirectory=/r",
    ];
    for text in directives {
        let found = find(&[(UNIT, &format!("[Service]\n{text}"))]);
        assert!(matches!(found, Err(UnitProblem::Unusable { .. })), "{text}: {found:?}");
    }

    let two = find(&[(UNIT, DEBIAN), ("/etc/systemd/system/etcd-events.service", FLAGS)]);
    assert!(matches!(two, Err(UnitProblem::Ambiguous(_))), "{two:?}");
    assert_eq!(find(&[(UNIT, "")]), Ok(None));
}

#[test]
fn join_replaces_only_the_bootstrap_flags() {
    let unit = find(&[(UNIT, FLAGS)]).unwrap().unwrap();
    let command = unit.settings.join_command("a=u", Path::new("/c"));
    let expected = "--name=a --debug=true --data-dir=/a b --initial-cluster=a=u \
        --initial-cluster-state=existing";
    assert_eq!(command.arguments.join(" "), expected);
}

#[test]
fn only_system_services_are_taken_from_a_cgroup() {
    let cases = [
        ("0::/system.slice/kv.service", Some("kv.service")),
        ("1:name=systemd:/system.slice/kv.service\n0::/", Some("kv.service")),
        ("0::/user.slice/user@0.service/kv.service", None),
        ("0::/system.slice/docker-1.scope", None),
    ];
    for (cgroups, expected) in cases {
        assert_eq!(service_of(cgroups).as_deref(), expected, "{cgroups}");
    }
}
