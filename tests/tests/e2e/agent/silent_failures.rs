//! Problems that leave the snapshots working, and that the agent must still report.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use etcdr_backup::archive::is_archived;
use etcdr_schemas::config::Config;
use etcdr_schemas::{ClusterId, Revision};
use etcdr_setup::settings::Settings;
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::certs::Certs;
use etcdr_tests::clock::{shifted_clock_env, wait_for_next_second};
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::memory_bucket::{self, MemoryBucket};
use etcdr_tests::process::run_to_exit;
use etcdr_tests::s3::{RequestFilter, S3Server};
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};

use crate::one_member_cluster;
use crate::stream::{archiving_agent, start_archiving, wait_for_archive};

pub(super) const HEARTBEATS: &str = "etcdr_heartbeats_total{outcome=\"ok\"}";
const SERVER_EXPIRY: &str = "etcdr_certificate_expiry_timestamp_seconds{certificate=\"server\"}";

/// Returns the value of a series, or 0 if it is absent.
pub(super) fn metric(agent: &Agent, series: &str) -> f64 {
    let metrics = agent.http_get("/metrics").1;
    metrics.lines().find_map(|line| line.strip_prefix(series)?.trim().parse().ok()).unwrap_or(0.0)
}

fn has_warning(status: &Value, prefix: &str) -> bool {
    let mut warnings = status["warnings"].as_array().unwrap().iter();
    warnings.any(|warning| warning["code"].as_str().unwrap().starts_with(prefix))
}

#[test]
#[ignore = "extended: slow"]
fn heartbeat_stops_while_no_agent_archives() {
    let bucket = MemoryBucket::start();
    let mut backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
    let cluster = one_member_cluster(&mut backup);
    let mut agents =
        ["calls", "other"].map(|name| archiving_agent(&backup, name, cluster.endpoint()));
    let url = format!("http://127.0.0.1:{}/livez", agents[0].port);
    agents[0].config["watch"] = json!({"heartbeat_url": url});
    // The heartbeat stops after ten of these periods.
    agents[0].config["agent"]["takeover"] = "5s".into();
    agents[0].write_config();
    agents[0].start(&backup);
    wait_for_archive(&cluster, &agents);

    let address = format!("unix://{}", backup.path("calls.sock"));
    let is_called = |agent: &Agent| {
        let before = metric(agent, HEARTBEATS);
        backup.run(&["snapshot", "save", "--agent", &address, "--warnings-ok"]).assert_ok();
        metric(agent, HEARTBEATS) > before
    };
    assert!(is_called(&agents[0]), "{}", agents[0].log());

    bucket.contents().refusal = Some(Box::new(|operation, key| {
        (operation == "PUT" && key.contains("/deltas/")).then_some((403, "AccessDenied"))
    }));
    cluster.ctl(&["put", "/a", "not archived"]);
    wait_until("the heartbeat stops", || !is_called(&agents[0]), || agents[0].log());
    agents[0].wait_for_log(wording("log.heartbeat-withheld"));

    // Only the earlier snapshots tell a restarted agent that the revision is overdue.
    let is_withheld_after_restart = || {
        agents[0].start(&backup);
        agents[0].wait_until_listening();
        !is_called(&agents[0])
    };
    wait_until("a restart does not resume the heartbeat", is_withheld_after_restart, String::new);

    // The first agent is frozen while the other one catches up.
    agents[0].process().signal("STOP");
    bucket.contents().refusal = None;
    agents[1].start(&backup);
    wait_for_archive(&cluster, &agents[1..]);
    agents[0].process().signal("CONT");
    assert!(is_called(&agents[0]), "{}", agents[0].log());
}

#[test]
#[ignore = "extended: slow"]
fn rejected_uploads_are_reported_with_their_reason_until_they_succeed() {
    let bucket = MemoryBucket::start();
    let mut backup = BackupFixture::with_repository(memory_bucket::URL, &bucket.env());
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    let has_reason = |status: &Value| status.to_string().contains("EntityTooLarge");

    bucket.contents().refusal = Some(Box::new(|operation, key| {
        let is_large = key.contains("/deltas/") || key.contains("/images/");
        (operation == "PUT" && is_large).then_some((413, "EntityTooLarge"))
    }));
    cluster.put("/a", "rejected");
    let config = agents[0].config_file().to_str().unwrap();
    let check = backup.run(&["config", "check", "--config", config, "-o", "json"]).assert_code(1);
    assert!(has_reason(&check.json()), "{check:?}");
    agents[0].wait_for_status("the reason is shown", has_reason);
    agents[0].wait_for_log("EntityTooLarge");

    bucket.contents().refusal = None;
    wait_for_archive(&cluster, &agents);
    agents[0].wait_for_status("the error ends", |status| status["stream"]["error"].is_null());
}

#[test]
fn damaged_audit_is_a_warning_until_its_advice_is_followed() {
    let mut backup = BackupFixture::new();
    let cluster = one_member_cluster(&mut backup);
    let damaged = backup.save();
    let image = backup.object_keys().into_iter().find(|key| key.contains("/images/")).unwrap();
    cluster.put("/a", "later");
    backup.save();
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@daily");
    agent.config["schedules"] = json!([]);
    agent.write_config();
    agent.start(&backup);
    agent.wait_for_status("it is ready", |status| status["ready"] == true);
    let address = agent.config["agent"]["admin"]["listen"].as_str().unwrap();
    let status = || backup.run(&["status", "--agent", address, "-o", "json"]);

    fs::remove_file(backup.object_path(&image)).unwrap();
    backup.run(&["audit"]).assert_code(20);
    let has_damage = || has_warning(&status().json(), "audit.damaged");
    wait_until("the warning appears", has_damage, || agent.log());
    status().assert_code(3);

    backup.run(&["snapshot", "delete", &damaged, "--force", "--yes"]).assert_ok();
    wait_for_next_second();
    backup.run(&["audit"]).assert_ok();
    wait_until("the warning ends", || !has_damage(), || agent.log());
}

/// Both repositories have a timeline with the same ID, which ends at different revisions.
#[test]
#[ignore = "extended: slow"]
fn agent_does_not_continue_its_timeline_in_a_repository_that_is_mounted_over_its_own() {
    let backup = archive_across_a_mount(&["env", "XDG_STATE_HOME=/dev/null"]);
    backup.run(&["audit", "--warnings-ok"]).assert_ok();
}

/// Local state makes both count as the recorded repository, which lacks the changes in between.
#[test]
#[ignore = "extended: slow"]
fn agent_with_local_state_resumes_in_a_repository_that_is_mounted_over_its_own() {
    archive_across_a_mount(&[]);
}

/// Mounts a repository over that of a running agent, and checks that the next change is restorable.
fn archive_across_a_mount(agent_wrapper: &[&str]) -> BackupFixture {
    let mut backup = BackupFixture::new();
    let (cluster, mut agents) = start_archiving(&mut backup, |_| ());
    cluster.put("/a", "on the share");
    wait_for_archive(&cluster, &agents);
    agents[0].kill();
    let rename = |from, to| fs::rename(backup.path(from), backup.path(to)).unwrap();
    rename("repository", "share");

    let mut init = backup.command(&["init", "--recipient", &backup.recipient()]);
    run_to_exit(init.env("HOME", backup.path("other-host")), &[]).assert_ok();
    agents[0] = archiving_agent(&backup, "second", cluster.endpoint());
    agents[0].start_wrapped(&backup, agent_wrapper);
    for value in ["in the base snapshot", "in a segment"] {
        cluster.put("/a", value);
        wait_for_archive(&cluster, &agents);
    }

    let mut settings = Settings::default();
    settings.config.repository.url.clone_from(&backup.repository);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let opened = runtime.block_on(settings.open()).unwrap();
    let Config { cluster: name, retention, .. } = &settings.config;
    let write = || {
        runtime.block_on(opened.record_prune_policy(name, retention, chrono::DateTime::UNIX_EPOCH))
    };
    write().unwrap();

    agents[0].process().signal("STOP");
    rename("repository", "hidden");
    rename("share", "repository");
    write().unwrap_err();
    cluster.put("/a", "after the mount");
    agents[0].process().signal("CONT");
    wait_for_archive(&cluster, &agents);
    let value = backup.run(&["snapshot", "get", "now", "/a", "--warnings-ok"]).assert_ok();
    assert!(value.stdout_text().contains("after the mount"), "{value:?}");
    backup
}

/// An agent whose own archiver has failed depends on this answer for its heartbeat.
#[test]
fn progress_of_another_agent_is_read_from_the_repository() {
    let mut backup = BackupFixture::new();
    let (cluster, agents) = start_archiving(&mut backup, |_| ());
    let cluster_id = serde_json::from_value(agents[0].status()["cluster_id"].take()).unwrap();
    let mut settings = Settings::default();
    settings.config.repository.url.clone_from(&backup.repository);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let has =
        |id, revision| runtime.block_on(is_archived(&settings, id, Revision(revision))).unwrap();

    for stored_in in ["the base snapshot", "a segment"] {
        let end = wait_for_archive(&cluster, &agents);
        let answers = [has(cluster_id, end), has(cluster_id, end + 1), has(ClusterId(1), end)];
        assert_eq!(answers, [true, false, false], "{stored_in}");
        cluster.put("/a", "2");
    }
}

/// Starts etcd and an agent, whose clock is five days before the end of the server certificate.
/// The agent has no client certificate, so that only the server's can cause a warning.
fn start_before_expiry(backup: &mut BackupFixture, certs: &Certs) -> (Cluster, Agent, i64) {
    let mut settings = ClusterSettings::mutual_tls(certs);
    settings.server_args.retain(|flag| flag.starts_with("--cert-") || flag.starts_with("--key-"));
    let cluster =
        Cluster::with_settings(versions::newest(), 1, &backup.dir().join("live"), settings);
    fs::copy(&certs.server.cert, backup.path("renewed.pem")).unwrap();
    fs::copy(&certs.server.key, backup.path("renewed.key")).unwrap();
    fs::copy(&certs.expired_client.cert, &certs.server.cert).unwrap();
    fs::copy(&certs.expired_client.key, &certs.server.key).unwrap();

    let expiry = etcdr_node::certificate_expires(&certs.server.cert).unwrap();
    let now = i64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()).unwrap();
    let (name, library) = shifted_clock_env(backup.dir(), expiry - now - 5 * 86_400);
    backup.set_env(&name, &library);
    let mut agent = Agent::new(backup, "one", cluster.endpoint(), "@daily");
    agent.config["schedules"] = json!([]);
    agent.config["etcd"]["cacert"] = json!(certs.ca);
    agent.write_config();
    agent.start(backup);
    backup.unset_env(&name);
    (cluster, agent, expiry)
}

#[test]
fn server_certificate_has_a_warning_and_a_metric() {
    let (mut backup, certs) = (BackupFixture::new(), Certs::new());
    let (cluster, mut agent, expiry) = start_before_expiry(&mut backup, &certs);
    agent.wait_for_warning("certificate.expires");
    assert_eq!(metric(&agent, SERVER_EXPIRY), expiry as f64);
    assert!(!cluster.log().contains("rejected connection"), "{}", cluster.log());

    agent.start(&backup);
    agent.wait_for_warning("certificate.expired");
}

#[test]
#[ignore = "extended: slow"]
fn server_certificate_is_followed_through_its_renewal() {
    let (mut backup, certs) = (BackupFixture::new(), Certs::new());
    let (_cluster, agent, expiry) = start_before_expiry(&mut backup, &certs);
    agent.wait_for_warning("certificate.expires");

    fs::copy(backup.path("renewed.pem"), &certs.server.cert).unwrap();
    fs::copy(backup.path("renewed.key"), &certs.server.key).unwrap();
    agent.wait_for_status("the warning ends", |status| !has_warning(status, "certificate."));
    assert!(metric(&agent, SERVER_EXPIRY) > expiry as f64);
}

/// On Google Cloud Storage, credentials that cannot delete an object cannot replace it either.
#[test]
fn credentials_that_cannot_overwrite_are_reported_until_they_can() {
    let state = Arc::new((OnceLock::<PathBuf>::new(), AtomicBool::new(true)));
    let server_state = Arc::clone(&state);
    let filter: RequestFilter = Arc::new(move |method: &Method, path: &str| {
        let (root, is_create_only) = &*server_state;
        let replaces = method == Method::PUT && root.get()?.join(&path[1..]).exists();
        (replaces && is_create_only.load(Ordering::Relaxed)).then_some(StatusCode::FORBIDDEN)
    });
    let s3 = S3Server::start_with(filter, None);
    let mut backup = BackupFixture::with_repository(&s3.url(), &s3.env(&s3.address));
    backup.set_env("AWS_EC2_METADATA_DISABLED", "true");
    let cluster = one_member_cluster(&mut backup);
    let mut agent = Agent::new(&backup, "one", cluster.endpoint(), "@daily");
    agent.config["schedules"] = json!([]);
    agent.write_config();
    agent.start(&backup);
    let find_announcement =
        || s3.object_keys().into_iter().find(|key| key.contains("/_recipients/"));
    wait_until("the agent announces itself", || find_announcement().is_some(), || agent.log());
    agent.kill();

    state.0.set(s3.bucket_dir().parent().unwrap().to_owned()).unwrap();
    let path = s3.bucket_dir().join(find_announcement().unwrap());
    let mut announcement: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    announcement["written_at"] = "2020-01-01T00:00:00Z".into();
    fs::write(path, announcement.to_string()).unwrap();
    agent.start(&backup);
    agent.wait_for_warning("store.cannot_overwrite");

    state.1.store(false, Ordering::Relaxed);
    let address = agent.config["agent"]["admin"]["listen"].as_str().unwrap();
    backup.run(&["snapshot", "save", "--agent", address, "--warnings-ok"]).assert_ok();
    agent.wait_for_status("the warning ends", |status| !has_warning(status, "store."));
}
