//! Everything that the agent reads or writes on its host fails, fills up and hangs.
//!
//! Faults of etcd, object stores and webhooks have their own tests. `make test-soak` applies random
//! rows of this table to three agents.

use std::fs;
use std::path::Path;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use etcdr_tests::backup::{BackupFixture, files_under};
use etcdr_tests::certs::Certs;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::file_faults::FileFault::{self, Fail, Full, Hang};
use etcdr_tests::file_faults::FileFaults;
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::s3::S3Server;
use etcdr_tests::workload::Rng;
use etcdr_tests::{skip, versions};
use serde_json::json;

/// A part of the affected paths, the faults that they can have, whether snapshots continue, and the
/// warning that names the cause.
type Dependency = (&'static str, &'static [FileFault], bool, &'static str);

const DEPENDENCIES: [Dependency; 14] = [
    ("/repository", &[Fail, Full, Hang], true, "store.failed"),
    ("/second", &[Fail, Full, Hang], true, "copies.late"),
    ("-state", &[Fail, Full, Hang], true, "file.failed"),
    ("/scratch", &[Fail, Full, Hang], true, "file.failed"),
    ("stderr", &[Fail, Full, Hang], true, "file.failed"),
    ("/host-files", &[Fail, Hang], true, "capture.warning"),
    (".yaml", &[Fail, Hang], true, "config.refused"),
    ("-heartbeat", &[Fail, Hang], true, "file.failed"),
    ("/etc/ssl", &[Hang], true, "file.failed"),
    ("/credentials", &[Fail, Hang], false, "file.failed"),
    ("/signing.key", &[Fail, Hang], false, "file.failed"),
    ("/recipient.txt", &[Fail, Hang], false, "file.failed"),
    ("/etcd-ca.pem", &[Fail, Hang], false, "member.no_access"),
    ("/password", &[Fail, Hang], false, "member.no_access"),
];

/// A dependency of only those agents that run drills.
const DRILL_SANDBOX: Dependency =
    ("/drill-area", &[Fail, Full, Hang], true, "drill.not_carried_out");

/// Two repositories, and an etcd cluster with TLS.
struct Site {
    backup: BackupFixture,
    cluster: Cluster,
    certs: Certs,
}

impl Site {
    fn start(members: usize) -> Self {
        let (backup, certs) = (BackupFixture::new(), Certs::new());
        let second = ["init", "--repository", &backup.path("second")];
        backup.run(&[&second[..], &["--recipient", &backup.recipient()]].concat()).assert_ok();
        for directory in ["scratch", "host-files"] {
            fs::create_dir(backup.path(directory)).unwrap();
        }
        fs::write(backup.path("host-files/one"), "one").unwrap();
        fs::write(backup.path("password"), "secret").unwrap();
        fs::write(backup.path("credentials"), "AWS_EC2_METADATA_DISABLED=true").unwrap();
        fs::copy(&certs.ca, backup.path("etcd-ca.pem")).unwrap();

        let (dir, settings) = (backup.dir().join("live"), ClusterSettings::mutual_tls(&certs));
        let cluster = Cluster::with_settings(versions::newest(), members, &dir, settings);
        Self { backup, cluster, certs }
    }

    fn start_agent(&self, member: usize, period: &str) -> (Agent, FileFaults) {
        let Self { backup, cluster, certs } = self;
        let name = format!("agent{member}");
        let cron = format!("@every {period}");
        let mut agent = Agent::new(backup, &name, &cluster.endpoints[member], &cron);
        let heartbeat = backup.path(&format!("{name}-heartbeat"));
        fs::write(&heartbeat, format!("http://127.0.0.1:{}/livez", agent.port)).unwrap();
        let config = &mut agent.config;
        config["watch"] = json!({"heartbeat_url_file": heartbeat});
        config["etcd"] = json!({
            "endpoint": cluster.endpoints[member], "cacert": backup.path("etcd-ca.pem"),
            "cert": certs.client.cert, "key": certs.client.key,
            "user": "backup", "password_file": backup.path("password"),
        });
        config["repository"] = json!({
            "url": backup.repository, "retry_for": "2s", "request_timeout": "4s",
            "credentials_file": backup.path("credentials"),
            "signing_key": backup.path("keys/signing.key"),
            "recipients": [backup.path("keys/recipient.txt")],
        });
        let second = format!("file://{}", backup.path("second"));
        config["repositories"] = json!([{"name": "second", "url": second, "within": "10s"}]);
        config["capture"]["spool"] = json!({"directory": backup.path("scratch")});
        config["stream"] = json!({"enabled": true, "interval": "1s"});
        config["files"] = json!([backup.path("host-files")]);
        // The checks of host files and the failover to the second repository follow this period.
        config["agent"]["takeover"] = "3s".into();
        config["agent"]["state_dir"] = backup.path(&format!("{name}-state")).into();
        agent.write_config();

        let faults = FileFaults::new(backup.dir(), &name);
        let [library, control] = faults.env();
        agent.start_wrapped(backup, &["env", &library, &control]);
        let is_listening = || agent.http_get("/readyz").0 == 200;
        wait_until("the agent is ready", is_listening, || agent.log());
        (agent, faults)
    }

    /// Returns the name of the newest manifest in any of these repositories.
    fn newest_manifest(&self, repositories: &[&str]) -> Option<String> {
        let directory = |name: &&str| self.backup.dir().join(name).join("default/manifests");
        let directories = repositories.iter().map(directory).filter(|path| path.exists());
        let names = directories.flat_map(|path| files_under(Path::new(&path)));
        names.filter(|name| name.ends_with(".json")).max()
    }

    #[track_caller]
    fn wait_for_snapshot(&self, repositories: &[&str], agent: &Agent, context: &str) {
        let before = self.newest_manifest(repositories);
        let has_saved = || self.newest_manifest(repositories) > before;
        wait_until(&format!("a snapshot is saved {context}"), has_saved, || agent.log());
    }
}

fn thread_count(agent: &mut Agent) -> usize {
    fs::read_dir(format!("/proc/{}/task", agent.process().id())).unwrap().count()
}

/// Returns the median thread count and memory in MiB over `period`. A single sample could fall into
/// a snapshot, which starts threads for a moment.
fn median_usage(agent: &mut Agent, period: Duration) -> (usize, u64) {
    const SAMPLES: u32 = 41;
    let sample = |_| {
        sleep(period / SAMPLES);
        (thread_count(agent), agent.resident_bytes() >> 20)
    };
    let (mut threads, mut memory): (Vec<_>, Vec<_>) = (0..SAMPLES).map(sample).unzip();
    eprintln!("{}: threads {threads:?}", agent.name);
    threads.sort_unstable();
    memory.sort_unstable();
    (threads[threads.len() / 2], memory[memory.len() / 2])
}

fn check_dependency(&(part, faults, continues, warning): &Dependency) {
    let site = Site::start(1);
    let (mut agent, control) = site.start_agent(0, "4s");
    if part == DRILL_SANDBOX.0 {
        fs::create_dir(site.backup.path("drill-area")).unwrap();
        agent.config["restore"] = json!({"identities": [site.backup.path("keys/identity.txt")]});
        agent.config["drills"] = json!({
            "cron": "@every 20s", "max_time": "15s", "nice": 0,
            "sandbox": site.backup.path("drill-area"), "etcd_bin_dirs": [versions::newest().dir],
        });
        agent.write_config();
        let [library, control] = control.env();
        agent.start_wrapped(&site.backup, &["env", &library, &control]);
    }
    site.wait_for_snapshot(&["repository"], &agent, "at first");
    let (threads, memory) = (thread_count(&mut agent), agent.resident_bytes());
    let metric = format!("etcdr_warning_active{{code=\"{warning}\"}} 1");

    for &fault in faults {
        let context = format!("for {fault:?} in {part}");
        let is_reported = |agent: &Agent| agent.http_get("/metrics").1.contains(&metric);
        let status = |agent: &Agent| agent.http_get("/status.json").1;
        control.start(fault, part);
        wait_until(&format!("{warning} {context}"), || is_reported(&agent), || status(&agent));
        let names_sandbox = || agent.status()["warnings"].to_string().contains(part);
        if part == DRILL_SANDBOX.0 && !matches!(fault, Hang) {
            wait_until(&format!("the path is named {context}"), names_sandbox, || status(&agent));
        }
        if continues {
            site.wait_for_snapshot(&["repository", "second"], &agent, &context);
        }
        assert_eq!(agent.http_get("/livez").0, 200, "{context}");
        assert!(!status(&agent).contains("etcd_down"), "{context}");
        assert!(thread_count(&mut agent) < threads + 60, "{context}");
        assert!(agent.resident_bytes() < memory + (64 << 20), "{context}");

        control.end();
        site.wait_for_snapshot(&["repository"], &agent, &format!("after the fault {context}"));
        wait_until(&format!("no warning {context}"), || !is_reported(&agent), || status(&agent));
    }
}

#[test]
#[ignore = "extended: slow"]
fn hung_system_cas_are_named_whichever_client_reads_them() {
    let (s3, certs) = (S3Server::start(), Certs::new());
    let on_s3 = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    let identity = json!({"cert": certs.client.cert, "key": certs.client.key});
    let cases = [
        ("storage", on_s3, ClusterSettings::default(), json!({})),
        ("etcd", BackupFixture::new(), ClusterSettings::mutual_tls(&certs), identity),
    ];
    for (client, mut backup, settings, etcd) in cases {
        let bundle = backup.path("system-cas.pem");
        fs::copy(&certs.ca, &bundle).unwrap();
        backup.set_env("SSL_CERT_FILE", &bundle);
        let dir = backup.dir().join("live");
        let cluster = Cluster::with_settings(versions::newest(), 1, &dir, settings);
        let mut agent = Agent::new(&backup, client, cluster.endpoint(), "@every 4s");
        agent.config["etcd"] = etcd;
        agent.config["etcd"]["endpoint"] = cluster.endpoint().into();
        agent.write_config();

        let faults = FileFaults::new(backup.dir(), client);
        let [library, control] = faults.env();
        agent.start_wrapped(&backup, &["env", &library, &control]);
        wait_until("a snapshot", || !backup.snapshot_ids().is_empty(), || agent.log());

        let status = || agent.http_get("/status.json").1;
        faults.start(Hang, &bundle);
        wait_until("a warning", || status().contains("file.failed"), || agent.log());
        assert_eq!(agent.http_get("/livez").0, 200, "{client}");
        assert!(!status().contains("etcd_down"), "{}", status());

        faults.end();
        let count = backup.snapshot_ids().len();
        wait_until("another snapshot", || backup.snapshot_ids().len() > count, || agent.log());
        wait_until("no warning", || !status().contains("file.failed"), status);
    }
}

#[test]
#[ignore = "extended: runs only with `make test-soak`"]
fn soak_with_a_failing_drill_sandbox() {
    if std::env::var("ETCDR_TEST_SOAK_MINUTES").is_err() {
        return skip::record("waits for six drills; run `make test-soak`");
    }
    check_dependency(&DRILL_SANDBOX);
}

#[test]
#[ignore = "extended: runs only with `make test-soak`"]
fn soak_under_random_faults() {
    const PERIOD: Duration = Duration::from_secs(20);
    let Ok(minutes) = std::env::var("ETCDR_TEST_SOAK_MINUTES") else {
        return skip::record("takes 30 minutes; run `make test-soak`");
    };
    let site = Site::start(3);
    let mut agents: Vec<_> = (0..3).map(|member| site.start_agent(member, "20s")).collect();
    let usage = |agents: &mut [(Agent, FileFaults)]| -> Vec<_> {
        agents.iter_mut().map(|(agent, _)| median_usage(agent, PERIOD)).collect()
    };
    sleep(2 * PERIOD);
    let before = usage(&mut agents);

    let (mut rng, started, mut rounds) = (Rng(1), Instant::now(), 0);
    while started.elapsed().as_secs() < 60 * minutes.parse::<u64>().unwrap() {
        let (part, faults, ..) = DEPENDENCIES[rng.below(DEPENDENCIES.len())];
        let (fault, affected) = (faults[rng.below(faults.len())], rng.below(6));
        let hosts = agents.iter().enumerate().filter(|(host, _)| affected > 2 || affected == *host);
        hosts.for_each(|(_, (_, control))| control.start(fault, part));
        site.cluster.put(&format!("/round/{rounds}"), "x");
        sleep(Duration::from_secs(5 + rng.below(30) as u64));
        agents.iter().filter(|_| rng.below(3) > 0).for_each(|(_, control)| control.end());
        rounds += 1;
    }

    agents.iter().for_each(|(_, control)| control.end());
    let ended = Instant::now();
    site.wait_for_snapshot(&["repository"], &agents[0].0, "after the faults");
    let resumed = ended.elapsed();
    sleep(2 * PERIOD);
    let after = usage(&mut agents);
    eprintln!("{rounds} faults; resumed in {resumed:?}; threads, MiB: {before:?}, then {after:?}");

    // The last scheduled time may have just passed, and the snapshot itself takes a moment.
    assert!(resumed < PERIOD + Duration::from_secs(3));
    for ((threads, memory), (threads_after, memory_after)) in before.into_iter().zip(after) {
        assert!(threads_after <= threads + 10 && memory_after <= memory + 24);
    }
    agents.clear();
    for repository in ["repository", "second"].map(|name| site.backup.path(name)) {
        let audit = ["audit", "--level", "semantic", "--repository", &repository, "-o", "json"];
        let totals = site.backup.run(&audit).json()["totals"].clone();
        eprintln!("{totals}");
        let ids = site.backup.run_json(&["snapshot", "list", "--repository", &repository]);
        assert_eq!(totals["good"], ids["snapshots"].as_array().unwrap().len());
    }
}

/// These tests keep every core busy, so the agents of other tests would miss their schedules.
mod timing {
    use super::*;

    #[test]
    #[ignore = "extended: slow"]
    fn each_failing_dependency_is_named_stops_nothing_else_and_needs_no_restart() {
        scope(|threads| {
            for dependency in &DEPENDENCIES {
                threads.spawn(|| check_dependency(dependency));
            }
        });
    }

    /// A named pipe blocks every attempt to open it, even after the file has been replaced.
    #[test]
    #[ignore = "extended: slow"]
    fn calls_that_never_return_stay_bounded_and_do_not_outlast_the_outage() {
        let site = Site::start(1);
        let (mut agent, _control) = site.start_agent(0, "2s");
        let schedule = |number| json!({"name": format!("s{number}"), "cron": "@every 8s"});
        agent.config["schedules"] = (0..20).map(schedule).collect();
        agent.config["repository"]["request_timeout"] = "500ms".into();
        agent.write_config();
        agent.start(&site.backup);
        site.wait_for_snapshot(&["repository"], &agent, "at first");

        let [info, saved] =
            ["repository/etcdr.json", "saved.json"].map(|name| site.backup.path(name));
        fs::rename(&info, &saved).unwrap();
        etcdr_tests::process::run(Path::new("mkfifo"), &[&info]).assert_ok();
        sleep(Duration::from_secs(20));
        site.wait_for_snapshot(&["second"], &agent, "during the outage");
        assert!(thread_count(&mut agent) < 100, "{} threads", thread_count(&mut agent));

        fs::rename(saved, info).unwrap();
        site.wait_for_snapshot(&["repository"], &agent, "after the outage");
    }
}
