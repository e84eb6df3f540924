//! Cases for the configuration keys that only the agent reads, and for `agent.admin`, which
//! commands also read to find the agent.

use std::sync::atomic::{AtomicUsize, Ordering};

use etcdr_tests::fleet::{Agent, wait_until};
use etcdr_tests::wording::wording;
use serde_json::{Value, json};

use super::{ConfigFixture, CoveredBy, Inline, KeyCase, StubHttpServer};

const AGENT: &str = "agent";

pub(super) fn cases() -> Vec<KeyCase> {
    [schedule_cases(), maintenance_cases(), watch_cases(), agent_cases()]
        .into_iter()
        .flatten()
        .collect()
}

fn schedule_cases() -> Vec<KeyCase> {
    vec![
        (
            "schedules[].name",
            AGENT,
            CoveredBy("three_agents_save_once_per_scheduled_run_and_avoid_the_leader"),
        ),
        (
            "schedules[].cron",
            AGENT,
            CoveredBy("reload_applies_a_valid_config_and_rejects_an_invalid_one"),
        ),
        ("schedules[].time_zone", AGENT, CoveredBy("skipped_local_time_ticks_once_after_the_gap")),
        (
            "schedules[].jitter",
            AGENT,
            CoveredBy("splay_and_jitter_are_deterministic_and_differ_between_clusters"),
        ),
        (
            "schedules[].splay",
            AGENT,
            CoveredBy("splay_and_jitter_are_deterministic_and_differ_between_clusters"),
        ),
        (
            "schedules[].on_start",
            AGENT,
            CoveredBy("agent_rejects_flags_and_ignores_variables_for_file_only_settings"),
        ),
        (
            "schedules[].on_shutdown",
            AGENT,
            CoveredBy("final_snapshot_is_taken_on_sigterm_if_configured"),
        ),
        (
            "schedules[].paused",
            "status",
            Inline(|fixture| {
                let status = agent_status(
                    fixture,
                    json!({"schedules": [{"name": "rests", "paused": true}]}),
                );
                assert_eq!(status["schedules"][0]["paused"], true, "{status}");
            }),
        ),
    ]
}

fn maintenance_cases() -> Vec<KeyCase> {
    vec![
        ("maintenance.every", AGENT, Inline(check_maintenance_interval)),
        (
            "maintenance.quota",
            "status",
            Inline(|fixture| {
                let status = agent_status(
                    fixture,
                    json!({"maintenance": {"quota": "3GiB", "every": "200ms"}}),
                );
                assert_eq!(status["quota"]["quota"].as_u64(), Some(3 << 30), "{status}");
            }),
        ),
        ("maintenance.quota_warning", AGENT, CoveredBy("events_raise_and_clear_conditions")),
        (
            "maintenance.defragment.cron",
            AGENT,
            CoveredBy("scheduled_defragmentation_waits_for_another_agents_snapshot"),
        ),
        (
            "maintenance.defragment.time_zone",
            AGENT,
            CoveredBy("every_invalid_schedule_setting_is_reported_with_its_path"),
        ),
        (
            "maintenance.defragment.min_fragmentation",
            AGENT,
            CoveredBy("defragmentation_is_sequential_ends_with_the_leader_and_needs_all_members"),
        ),
        (
            "maintenance.defragment.min_size",
            AGENT,
            CoveredBy("defragmentation_is_sequential_ends_with_the_leader_and_needs_all_members"),
        ),
        (
            "maintenance.defragment.pause",
            AGENT,
            CoveredBy("defragmentation_is_sequential_ends_with_the_leader_and_needs_all_members"),
        ),
        ("maintenance.compact.cron", AGENT, CoveredBy("history_is_compacted_on_its_schedule")),
        (
            "maintenance.compact.keep_revisions",
            AGENT,
            CoveredBy("history_is_compacted_on_its_schedule"),
        ),
        (
            "maintenance.compact.time_zone",
            AGENT,
            CoveredBy("every_invalid_schedule_setting_is_reported_with_its_path"),
        ),
    ]
}

fn watch_cases() -> Vec<KeyCase> {
    vec![
        (
            "watch.target_age",
            "status",
            Inline(|fixture| {
                let status = agent_status(fixture, json!({"watch": {"target_age": "7m"}}));
                assert_eq!(status["newest"]["target_age_seconds"], 420, "{status}");
            }),
        ),
        (
            "watch.heartbeat_url_file",
            AGENT,
            CoveredBy("heartbeat_follows_successful_snapshots_and_its_url_stays_secret"),
        ),
        ("watch.heartbeat_url", AGENT, Inline(check_heartbeat_url)),
        ("watch.verify", AGENT, Inline(check_verify)),
    ]
}

fn agent_cases() -> Vec<KeyCase> {
    vec![
        (
            "agent.name",
            "status",
            Inline(|fixture| {
                let status = agent_status(fixture, json!({"agent": {"name": "a-name"}}));
                assert_eq!(status["agent"], "a-name");
            }),
        ),
        (
            "agent.state_dir",
            "agent, snapshot save, restore, verify",
            CoveredBy("agent_keeps_saving_and_reports_a_changed_repository_until_accepted"),
        ),
        ("agent.http_hosts", AGENT, CoveredBy("loopback_server_rejects_unknown_host_names")),
        (
            "agent.http",
            AGENT,
            Inline(|fixture| {
                let (mut agent, _) = start_agent(fixture, json!({}));
                wait_until("the page answers", || agent.http_get("/livez").0 == 200, String::new);
                agent.kill();
            }),
        ),
        ("agent.admin.listen", "status, agent pause", Inline(check_admin_listen)),
        (
            "agent.admin.cacert",
            AGENT,
            CoveredBy("tcp_requires_a_client_certificate_from_the_configured_ca"),
        ),
        (
            "agent.admin.cert",
            AGENT,
            CoveredBy("tcp_requires_a_client_certificate_from_the_configured_ca"),
        ),
        (
            "agent.admin.key",
            AGENT,
            CoveredBy("tcp_requires_a_client_certificate_from_the_configured_ca"),
        ),
        (
            "agent.takeover",
            AGENT,
            CoveredBy("agent_suspended_during_a_save_is_replaced_and_commits_nothing"),
        ),
        (
            "agent.grace",
            AGENT,
            CoveredBy("sigterm_during_an_upload_exits_within_the_grace_period_without_orphans"),
        ),
        ("agent.log_format", AGENT, Inline(check_log_format)),
        ("agent.log_level", AGENT, Inline(check_log_level)),
    ]
}

/// Starts an agent with `patch` merged into its configuration. Returns the agent and the path of
/// its configuration file.
fn start_agent(fixture: &ConfigFixture, patch: Value) -> (Agent, String) {
    // A unique name gives each agent a separate log file.
    static NEXT_AGENT_NUMBER: AtomicUsize = AtomicUsize::new(0);
    let name = format!("setting-{}", NEXT_AGENT_NUMBER.fetch_add(1, Ordering::Relaxed));

    let mut agent = Agent::new(&fixture.backup, &name, fixture.cluster.endpoint(), "@yearly");
    agent.config["schedules"][0]["on_start"] = "wait".into();
    super::merge(&mut agent.config, patch);
    agent.write_config();
    agent.start(&fixture.backup);
    let file = agent.config_file().display().to_string();
    (agent, file)
}

/// Starts an agent with `patch` and returns the report of `etcdr status`, which must find the agent
/// through the configuration file alone.
fn agent_status(fixture: &ConfigFixture, patch: Value) -> Value {
    let (mut agent, file) = start_agent(fixture, patch);
    let query_status = || {
        let output = fixture.backup.run(&["--config", &file, "status", "--output", "json"]);
        matches!(output.code, 0 | 3).then(|| output.json())
    };
    let is_complete = |status: &Value| {
        !status["schedules"].as_array().is_none_or(Vec::is_empty) && !status["quota"].is_null()
    };

    wait_until(
        "it says all",
        || query_status().is_some_and(|status| is_complete(&status)),
        || agent.log(),
    );
    let status = query_status().unwrap();
    agent.kill();
    status
}

fn check_maintenance_interval(fixture: &ConfigFixture) {
    let (mut agent, _) = start_agent(fixture, json!({"maintenance": {"every": "100ms"}}));
    agent.wait_until_listening();
    // With the default interval, this many checks would take minutes.
    let mut check_times = std::collections::BTreeSet::new();
    let has_checked_often = || {
        check_times.insert(agent.status()["quota"]["at"].to_string());
        check_times.len() > 9
    };
    wait_until("it checks again and again", has_checked_often, || agent.log());
    agent.kill();
}

/// Returns `patch` with a schedule added that takes a snapshot every second.
fn with_frequent_schedule(patch: Value) -> Value {
    let mut config = json!({"schedules": [{"name": "now", "cron": "@every 1s"}]});
    super::merge(&mut config, patch);
    config
}

fn check_heartbeat_url(fixture: &ConfigFixture) {
    let heartbeat_server = StubHttpServer::start(Some(|_| String::new()));
    let (mut agent, _) = start_agent(
        fixture,
        with_frequent_schedule(json!({"watch": {"heartbeat_url": heartbeat_server.url()}})),
    );
    wait_until("it is called", || heartbeat_server.request_count() > 0, || agent.log());
    agent.kill();
}

fn check_verify(fixture: &ConfigFixture) {
    let patch = json!({
        "watch": {"verify": "structure"},
        "restore": {"identities": [fixture.backup.path("keys/identity.txt")]},
    });
    let (mut agent, _) = start_agent(fixture, with_frequent_schedule(patch));
    agent.wait_for_log(wording("log.snapshot-verified"));
    agent.kill();
}

fn check_admin_listen(fixture: &ConfigFixture) {
    let (mut agent, file) = start_agent(fixture, json!({}));
    agent.wait_for_log(wording("log.starting"));
    let pause = || fixture.backup.run(&["--config", &file, "agent", "pause", "often"]);
    let resume = || fixture.backup.run(&["--config", &file, "agent", "resume", "often"]);
    wait_until("it pauses", || pause().code == 0, || agent.log());
    resume().assert_ok();
    agent.kill();
}

fn check_log_format(fixture: &ConfigFixture) {
    let (mut agent, _) = start_agent(fixture, json!({"agent": {"log_format": "json"}}));
    agent.wait_for_log(&format!("\"message\":\"{}\"", wording("log.starting")));
    agent.kill();
}

fn check_log_level(fixture: &ConfigFixture) {
    let (mut agent, _) = start_agent(fixture, json!({"agent": {"log_level": "error"}}));
    wait_until("the page answers", || agent.http_get("/livez").0 == 200, || agent.log());
    assert!(!agent.log().contains(wording("log.starting")), "{}", agent.log());
    agent.kill();
}
