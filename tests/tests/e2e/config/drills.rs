//! Cases for the `drills` and `notify` configuration keys.

use serde_json::{Value, json};

use super::{ConfigFixture, CoveredBy, Inline, KeyCase};

const SIGNED_REPORT_TEST: &str = "each_drill_stores_a_signed_report_and_notifies_once_per_change";
const SCHEDULED_DRILL_TEST: &str =
    "scheduled_drill_yields_to_a_snapshot_and_every_agent_shows_its_result";

pub(super) fn cases() -> Vec<KeyCase> {
    [setup_cases(), limit_cases(), report_cases()].into_iter().flatten().collect()
}

fn setup_cases() -> Vec<KeyCase> {
    vec![
        ("drills.cron", "agent", CoveredBy(SCHEDULED_DRILL_TEST)),
        (
            "drills.time_zone",
            "agent",
            CoveredBy("every_invalid_schedule_setting_is_reported_with_its_path"),
        ),
        (
            "drills.scenarios[]",
            "drill",
            Inline(|fixture| {
                assert_drill_passes(fixture, json!({"scenarios": ["lost-key"]}), |scenario| {
                    scenario["scenario"] == "lost-key"
                });
            }),
        ),
        (
            "drills.keys_kept_elsewhere",
            "drill",
            CoveredBy("key_of_the_secrets_is_found_in_any_snapshot_or_reported_as_missing"),
        ),
        (
            "drills.members",
            "drill",
            Inline(|fixture| {
                assert_drill_passes(fixture, json!({"members": 3}), |scenario| {
                    scenario["members"] == 3
                });
            }),
        ),
        (
            "drills.sandbox",
            "drill",
            Inline(|fixture| {
                assert_drill_not_run(fixture, json!({"sandbox": "/dev/null/none"}), "sandbox");
            }),
        ),
        (
            "drills.etcd_bin_dirs",
            "drill",
            Inline(|fixture| {
                assert_drill_not_run(
                    fixture,
                    json!({"etcd_bin_dirs": ["/no/such/folder"]}),
                    "etcd.binary",
                );
            }),
        ),
        (
            "drills.target_version",
            "drill",
            Inline(|fixture| {
                assert_drill_passes(fixture, json!({"target_version": "3.5"}), |scenario| {
                    scenario["etcd_version"]
                        .as_str()
                        .is_some_and(|version| version.starts_with("3.5."))
                });
            }),
        ),
    ]
}

fn limit_cases() -> Vec<KeyCase> {
    vec![
        (
            "drills.max_size",
            "drill",
            Inline(|fixture| assert_drill_not_run(fixture, json!({"max_size": 1}), "limit.size")),
        ),
        (
            "drills.max_memory",
            "drill",
            Inline(|fixture| {
                assert_drill_not_run(fixture, json!({"max_memory": 1}), "limit.memory");
            }),
        ),
        (
            "drills.max_time",
            "drill",
            Inline(|fixture| {
                assert_drill_not_run(fixture, json!({"max_time": "1ms"}), "limit.time");
            }),
        ),
        ("drills.nice", "drill", Inline(check_nice)),
    ]
}

fn report_cases() -> Vec<KeyCase> {
    vec![
        ("drills.signing_key", "drill", CoveredBy(SIGNED_REPORT_TEST)),
        (
            "drills.public_keys",
            "agent, drill",
            CoveredBy("only_reports_signed_by_trusted_keys_are_accepted"),
        ),
        (
            "drills.target_age",
            "agent",
            CoveredBy("status_and_metrics_report_the_last_passed_drill_and_later_failures"),
        ),
        (
            "drills.expected",
            "agent",
            CoveredBy("trusting_a_drill_key_need_not_make_drills_expected"),
        ),
        ("notify.url_file", "drill", CoveredBy(SIGNED_REPORT_TEST)),
        ("notify.retry_for", "drill", CoveredBy(SIGNED_REPORT_TEST)),
    ]
}

/// Runs a drill with `patch` merged into the `drills` settings, and returns the report of its first
/// scenario.
fn run_drill(fixture: &ConfigFixture, patch: Value, extra_args: &[&str]) -> Value {
    if fixture.run_json(json!({}), &["snapshot", "list"])["snapshots"] == json!([]) {
        fixture.save(json!({})).assert_ok();
    }

    let etcd_dirs: Vec<_> =
        etcdr_tests::versions::versions().iter().map(|version| &version.dir).collect();
    let mut drills = json!({"etcd_bin_dirs": etcd_dirs, "sandbox": fixture.backup.path("")});
    super::merge(&mut drills, patch);
    let identity = fixture.backup.path("keys/identity.txt");
    let patch = json!({"drills": drills, "restore": {"identities": [identity]}});

    let args = [&["drill", "--no-report", "--output", "json"], extra_args].concat();
    let output = fixture.run(patch, &args);
    let report = output.json();
    report["scenarios"][0].clone()
}

/// Asserts that a drill with `patch` passes, and that its report satisfies `predicate`.
fn assert_drill_passes(fixture: &ConfigFixture, patch: Value, predicate: fn(&Value) -> bool) {
    let scenario = run_drill(fixture, patch, &[]);
    assert!(predicate(&scenario) && scenario["verdict"] == "proven", "{scenario:#}");
}

/// Asserts that a drill with `patch` stops at the check `check_name`, without a verdict on the
/// backup.
fn assert_drill_not_run(fixture: &ConfigFixture, patch: Value, check_name: &str) {
    let scenario = run_drill(fixture, patch, &[]);
    assert_eq!(scenario["verdict"], "not_carried_out", "{scenario:#}");

    let has_failed_check = scenario["checks"]
        .as_array()
        .unwrap()
        .iter()
        .any(|check| check["name"] == check_name && check["outcome"] != "passed");
    assert!(has_failed_check, "{check_name}: {scenario:#}");
}

fn check_nice(fixture: &ConfigFixture) {
    // The script succeeds if the kernel reports a nice value of 13 for some etcd process.
    let script = "for p in /proc/[0-9]*; do grep -qx etcd $p/comm 2>/dev/null && \
                  cut -d' ' -f19 $p/stat; done | grep -qx 13";
    let scenario = run_drill(fixture, json!({"nice": 13}), &["--exec", script]);
    assert_eq!(scenario["verdict"], "proven", "{scenario:#}");
}
