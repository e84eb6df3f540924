//! `etcdr open` serves a recovery point until it is interrupted, and then removes its sandbox.
//! `tests/kube` covers the command with a real API server.

use etcdr_tests::backup::BackupFixture;
use etcdr_tests::fleet::{http_get, wait_until};
use etcdr_tests::process::{BackgroundProcess, run};
use etcdr_tests::wording::wording;
use etcdr_tests::{versions, workload};

use crate::stream::{grant_lease, start_archiving, wait_for_archive};

/// Waits until `etcdr open` prints its endpoint, and returns that endpoint.
pub(crate) fn wait_for_endpoint(open: &mut BackgroundProcess) -> String {
    let parse_endpoint =
        |log: String| Some(log.split_once("ENDPOINTS=")?.1.split_once('\n')?.0.to_owned());
    wait_until(
        "an answer",
        || parse_endpoint(open.log()).is_some() || !open.is_running(),
        String::new,
    );
    parse_endpoint(open.log()).unwrap_or_else(|| panic!("{}", open.log()))
}

#[test]
fn open_serves_a_recovery_point_until_interrupted() {
    let mut backup = BackupFixture::new();
    let etcd_bin_dir = &versions::newest().dir;
    backup.set_env("ETCD_BIN_DIR", &etcd_bin_dir.display().to_string());
    let (mut cluster, mut agents) = start_archiving(&mut backup, |_| ());

    let lease = grant_lease(&cluster);
    cluster.ctl(&["put", "/a", "then", &lease]);
    let lease = lease.trim_start_matches("--lease=");
    let recovery_point = format!("@r{}", cluster.revision());
    cluster.ctl(&["put", "/a", "later"]);
    cluster.ctl(&["put", "/registry/namespaces/default", "{}"]);
    wait_for_archive(&cluster, &agents);
    agents[0].kill();

    workload::enable_auth(&mut cluster);
    backup.use_cluster(&cluster);
    backup.save();

    let sandbox = backup.path("s");
    let cases = [
        (&[&*recovery_point, "--socket=false"][..], "http://127.0.0.1:", "then"),
        (&["latest"], "unix:", "later"),
    ];
    for (args, scheme, value) in cases {
        let mut open = backup.spawn(&[&["open", "--sandbox", &sandbox], args].concat());
        let endpoint = wait_for_endpoint(&mut open);
        assert!(endpoint.starts_with(scheme), "{endpoint}");

        if let Some((_, port)) = endpoint.split_once("127.0.0.1:") {
            let (code, _) = http_get(port.parse().unwrap(), "/v3/kv/range");
            assert_eq!(code, 404, "the JSON gateway responds");
        }

        let ctl = |args: &[&str]| {
            run(&etcd_bin_dir.join("etcdctl"), &[args, &["--endpoints", &endpoint]].concat())
        };
        assert_eq!(
            ctl(&["get", "/a", "--print-value-only"]).assert_ok().stdout_text().trim(),
            value
        );
        let lease_status = ctl(&["lease", "timetolive", lease, "-w", "json"]).assert_ok().json();
        assert!(lease_status["ttl"].as_i64().unwrap() > 300 * 86_400, "{lease_status}");

        open.signal("INT");
        assert_eq!(open.wait(), 0, "{}", open.log());
        assert_ne!(ctl(&["get", "/a", "--command-timeout=300ms"]).code, 0);
        assert_eq!(std::fs::read_dir(&sandbox).unwrap().count(), 0);
    }

    let open_with_api_server = |name, program| {
        backup.run(&["open", name, "--sandbox", &sandbox, "--kube-apiserver", program])
    };
    open_with_api_server("latest", "/no/such/program").assert_code(2);
    open_with_api_server("latest", "/bin/false")
        .assert_code(1)
        .assert_stderr(wording("open.api-server-exited"));
    open_with_api_server(&recovery_point, "/bin/false")
        .assert_code(1)
        .assert_stderr(wording("open.no-namespace"));
    assert_eq!(std::fs::read_dir(&sandbox).unwrap().count(), 0);
}
