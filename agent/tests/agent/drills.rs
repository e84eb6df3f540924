//! Tests how drill results appear in the status, the pages and the metrics.

use std::sync::Arc;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_agent::event::Event;
use etcdr_agent::metrics::Metrics;
use etcdr_agent::pages;
use etcdr_backup::reports::drills::StoredDrills;
use etcdr_schemas::report::{DrillHistory, DrillReport, DrillVerdict};
use etcdr_schemas::{ClusterName, DrillId};
use serde_json::{Value, json};

use crate::samples::{healthy_agent, minutes_ago, noon};

fn check_json(name: &str, outcome: &str, expected: &str, found: &str) -> Value {
    json!({"name": name, "outcome": outcome, "expected": expected, "found": found})
}

fn steps_json(scale: f64) -> Value {
    let durations = [
        ("list", 0.4),
        ("fetch", 9.6),
        ("write", 3.1),
        ("prove", 4.8),
        ("boot", 1.9),
        ("healthy", 2.7),
        ("checks", 12.5),
    ];
    durations.map(|(step, seconds)| json!({"step": step, "seconds": seconds * scale})).into()
}

/// Returns the report of a drill that started at `at`, with its step durations multiplied by
/// `scale`.
pub fn drill_report(at: DateTime<Utc>, verdict: DrillVerdict, scale: f64) -> DrillReport {
    let taken = at - TimeDelta::minutes(47);
    let summary = match verdict {
        DrillVerdict::Proven => "Snapshot of 02:15 was restored into 3 members of etcd 3.5.30.",
        DrillVerdict::ProvenWithWarnings => "The restored cluster lacks one expired lease.",
        DrillVerdict::NotCarriedOut => "There is no etcd program in PATH.",
        DrillVerdict::BackupBad => "HashKV at revision 8412345 is not that of the manifest.",
    };

    let mut checks = vec![
        check_json("hashkv.saved", "passed", "1834201177", "1834201177"),
        check_json(
            "hashkv.members",
            "passed",
            "1834201177 on 3 members",
            "1834201177 on 3 members",
        ),
        check_json("keys", "passed", "48211", "48211"),
        check_json("leases", "passed", "312", "312"),
        check_json("members.voters", "passed", "3 voters", "3 voters"),
        check_json("alarms", "passed", "none", "none"),
        check_json("write", "passed", "accepted and read back by each member", "3 of 3"),
        check_json(
            "revision.compacted",
            "passed",
            "a watch from before is told to begin anew",
            "it is",
        ),
        check_json("failover", "passed", "writes go on, and it catches up", "after 1.3 s"),
    ];
    match verdict {
        DrillVerdict::ProvenWithWarnings => {
            checks[3] = check_json("leases", "warning", "312", "311");
        }
        DrillVerdict::BackupBad => {
            checks[0] = check_json("hashkv.saved", "failed", "1834201177", "99120044");
            checks[6] = check_json("write", "unchecked", "accepted", "");
        }
        _ => {}
    }

    let did_run = verdict != DrillVerdict::NotCarriedOut;
    let document = json!({
        "drill": DrillId::new(at, 7).to_string(),
        "repository_id": "0123456789abcdef0123456789abcdef", "cluster": "prod-eu",
        "verdict": verdict, "summary": summary, "tool_version": "0.1.0",
        "started_at": at, "ended_at": at + TimeDelta::seconds(35),
        "scenarios": [{
            "scenario": "latest", "verdict": verdict, "summary": summary,
            "snapshot": did_run.then(|| json!({
    "id": crate::samples::snapshot_id(taken).to_string(), "revision": 8_412_345,
                "taken_at": taken, "db_size": 512 << 20
            })),
            "etcd_version": did_run.then_some("3.5.30"), "members": 3,
            "checks": if did_run { checks } else { Vec::new() },
            "steps": if did_run { steps_json(scale) } else { json!([]) },
            "rto_seconds": did_run.then_some(22.5 * scale),
            "rpo": {"age_seconds": 2820, "revisions_behind": 1204}
        }]
    });
    serde_json::from_value(document).expect("a report")
}

/// Returns a history with the drill `last`, preceded by one drill per night for `nights` nights.
pub fn drill_history(last: DrillReport, nights: i64) -> StoredDrills {
    let earlier_drill = |days_ago: i64| {
        let verdict = match days_ago {
            9 => DrillVerdict::NotCarriedOut,
            5 => DrillVerdict::ProvenWithWarnings,
            _ => DrillVerdict::Proven,
        };
        let scale = 0.8 + f64::from(i32::try_from(days_ago * 7 % 5).unwrap()) * 0.12;
        drill_report(last.started_at - TimeDelta::days(days_ago), verdict, scale).summarised()
    };

    let cluster: ClusterName = "prod-eu".parse().unwrap();
    let drills =
        std::iter::once(last.summarised()).chain((1..=nights).map(earlier_drill)).collect();
    let history = DrillHistory { cluster, drills, ..DrillHistory::default() };
    StoredDrills { newest: Some(last), history }
}

fn render_page(drills: &StoredDrills) -> String {
    pages::render_drill(drills.newest.as_ref().unwrap(), &drills.history, noon())
}

#[test]
fn drill_page_states_the_verdict_and_its_details() {
    let cases = [
        (DrillVerdict::Proven, "The backup was restored successfully.", "22 s"),
        (DrillVerdict::ProvenWithWarnings, "some checks need attention.", "1 difference"),
        (DrillVerdict::NotCarriedOut, "could not be completed.", "no etcd program"),
        (DrillVerdict::BackupBad, "The backup cannot be relied on.", "expected: 1834201177"),
    ];
    for (verdict, sentence, detail) in cases {
        let page = render_page(&drill_history(drill_report(minutes_ago(600), verdict, 1.0), 20));
        for text in [sentence, detail, "Drill history"] {
            assert!(page.contains(text), "{verdict:?}: no {text:?} in\n{page}");
        }
        // A drill that could not run must never be presented as a bad backup.
        let bad = page.contains("cannot be relied on") || page.contains("class=\"head bad");
        assert_eq!(bad, verdict == DrillVerdict::BackupBad, "{verdict:?}");
    }

    assert!(
        render_page(&drill_history(drill_report(minutes_ago(9), DrillVerdict::Proven, 1.0), 0))
            .contains("the first drill")
    );
}

#[test]
fn drill_page_escapes_and_truncates_all_report_text() {
    const HOSTILE: &str = "</title></style><script>alert(1)</script><img src=x onerror=\"a\">'";
    /// Replaces every free-form string in `value` with markup and padding.
    fn inject_markup(value: &mut Value) {
        match value {
            Value::Object(fields) => {
                for (name, inner) in fields {
                    let free_form_fields =
                        ["summary", "found", "expected", "note", "tool_version", "by"];
                    let is_name = name == "name" || name == "etcd_version";
                    match inner {
                        Value::String(text)
                            if is_name || free_form_fields.contains(&name.as_str()) =>
                        {
                            *text = format!("{HOSTILE}{}", "y".repeat(70_000));
                        }
                        other => inject_markup(other),
                    }
                }
            }
            Value::Array(items) => items.iter_mut().for_each(inject_markup),
            _ => {}
        }
    }

    let mut report = drill_report(minutes_ago(600), DrillVerdict::BackupBad, 1.0);
    report.by = Some("agent".to_owned());
    report.scenarios[0].checks[0].note = Some("note".to_owned());
    let mut value = serde_json::to_value(&report).unwrap();
    inject_markup(&mut value);
    let hostile: DrillReport = serde_json::from_value(value).unwrap();

    let page = render_page(&drill_history(hostile, 3));
    assert!(page.matches("&lt;script&gt;").count() > 20, "{page}");
    assert_eq!(page.matches("<script").count() + page.matches("<img").count(), 0);
    assert_eq!((page.matches("</style>").count(), page.matches("</title>").count()), {
        // The only tags are the page's own, and the titles of the chart markers.
        (1, 1 + page.matches("<title>").count() - 1)
    });
    for fetch in ["=\"http", "<link", "src=\"", "url(", "@import"] {
        assert!(!page.contains(fetch), "{fetch} in\n{page}");
    }
    assert!(page.len() < 200_000, "{} bytes", page.len());
}

#[test]
fn status_and_metrics_report_the_last_passed_drill_and_later_failures() {
    let (status, metrics) = (healthy_agent(), Metrics::new());
    let encode = |report| metrics.encode(report, None);
    let report = status.report(noon());
    assert_eq!(report.drills, None, "nobody drills");
    assert!(!encode(&report).contains("\netcdr_last_proven_restore_timestamp_seconds{"));

    let proven = drill_history(drill_report(minutes_ago(180), DrillVerdict::Proven, 1.0), 3);
    status.apply(&Event::Drills(Arc::new(proven)), noon());
    let report = status.report(noon());
    let drills = report.drills.as_ref().unwrap();
    let summary = etcdr_agent::format::last_passed_drill(drills, noon());
    assert_eq!(
        summary,
        "last passed 2 h 59 min ago (snapshot from 08:13, 0 differences, recovery time 22 s)"
    );
    assert!(pages::render(&report, &[]).contains(&summary));
    assert!(report.warnings.is_empty() && drills.on_target, "{:?}", report.warnings);

    let lines = encode(&report);
    let ended = (minutes_ago(180) + TimeDelta::seconds(35)).timestamp();
    for line in [
        format!("etcdr_last_proven_restore_timestamp_seconds {ended}.0"),
        "etcdr_drill_rto_seconds{step=\"fetch\"} 9.6".to_owned(),
        "etcdr_drill_outcome{outcome=\"proven\"} 1".to_owned(),
        "etcdr_drill_outcome{outcome=\"backup_bad\"} 0".to_owned(),
    ] {
        assert!(lines.lines().any(|actual| actual == line), "no {line} in\n{lines}");
    }
    assert!(!lines.contains("step=\"checks\""), "the checks are no part of the way back");

    // Later drills that do not pass leave the last passed drill unchanged.
    let cases = [
        (DrillVerdict::BackupBad, "drill.backup_bad", true),
        (DrillVerdict::NotCarriedOut, "drill.not_carried_out", false),
    ];
    for (verdict, code, urgent) in cases {
        let mut later = drill_history(drill_report(minutes_ago(20), verdict, 1.0), 0);
        let earlier = drill_report(minutes_ago(180), DrillVerdict::Proven, 1.0).summarised();
        later.history.drills.push(earlier);
        status.apply(&Event::Drills(Arc::new(later)), noon());
        let report = status.report(noon());
        let actual: Vec<_> =
            report.warnings.iter().map(|warning| (&*warning.code, warning.urgent)).collect();
        assert_eq!(actual, [(code, urgent)]);
        let proven = report.drills.unwrap().proven.unwrap();
        assert_eq!(proven.started_at, minutes_ago(180));
    }

    let old = drill_history(drill_report(minutes_ago(49 * 60), DrillVerdict::Proven, 1.0), 0);
    status.apply(&Event::Drills(Arc::new(old)), noon());
    let report = status.report(noon());
    assert_eq!(report.warnings[0].code, "drill.overdue");
    assert!(!report.drills.unwrap().on_target);
}

/// Writes sample pages for manual review if `ETCDR_SHOW_PAGES` names a directory.
#[test]
fn write_sample_drill_pages() {
    let Some(dir) = std::env::var_os("ETCDR_SHOW_PAGES") else { return };
    for verdict in DrillVerdict::ALL {
        let mut last = drill_report(minutes_ago(600), verdict, 1.0);
        if verdict == DrillVerdict::Proven {
            let mut second = last.scenarios[0].clone();
            second.scenario = etcdr_schemas::report::DrillScenario::MemberLoss;
            last.scenarios.push(second);
        }
        let file = std::path::Path::new(&dir).join(format!("drill-{}.html", verdict.name()));
        std::fs::write(file, render_page(&drill_history(last, 24))).unwrap();
    }
}

#[test]
fn trusting_a_drill_key_need_not_make_drills_expected() {
    let cases = [
        (json!({}), false),
        (json!({"expected": true}), true),
        (json!({"public_keys": ["drill.pub"]}), true),
        (json!({"public_keys": ["drill.pub"], "expected": false}), false),
        (json!({"cron": "@daily", "expected": false}), true),
    ];
    for (drills, expected) in cases {
        let config = serde_json::from_value(json!({"drills": drills})).unwrap();
        assert_eq!(etcdr_agent::status::Limits::from_config(&config).drills, expected, "{drills}");
    }
}

#[test]
fn period_page_names_the_gaps_and_escapes_the_reports() {
    let hostile = "<script>alert(1)</script>";
    let day = |days_ago: i64, result: &str, signature: &str| {
        let at = noon() - TimeDelta::days(days_ago);
        let mut report = drill_report(at, DrillVerdict::Proven, 1.0).summarised();
        hostile.clone_into(&mut report.summary);
        let mut drill = json!({"drill": report.drill, "result": result, "signature": signature});
        match result {
            "unknown" => drill["problem"] = hostile.into(),
            _ => drill["report"] = json!(report),
        }
        let drills = if result == "no_drill" { json!([]) } else { json!([drill]) };
        json!({"date": at.date_naive(), "result": result, "drills": drills})
    };
    let mut passed = day(5, "passed", "valid");
    passed["recovery_seconds"] = 41.into();
    passed["data_loss_seconds"] = 120.into();
    passed["unprotected"] = json!({"from": "2026-11-19T02:00:00Z", "to": "2026-11-19T23:00:00Z"});
    let warning =
        |name| json!({"name": name, "outcome": "warning", "expected": "", "found": "a<b"});
    passed["drills"][0]["warnings"] = json!([warning("first"), warning("second")]);
    let period = json!({
        "cluster": "prod", "repository": hostile, "at": noon(), "result": "unknown",
        "from": "2026-11-19", "to": "2026-11-23", "drill_keys": [], "audit_keys": [],
        "days": [
            passed, day(4, "no_drill", ""), day(3, "no_drill", ""), day(2, "unknown", "invalid"),
            day(1, "unverified", "not_checked"),
        ],
        "audits": [{"audit": "20261120T010000Z-00000001", "result": "unknown",
            "signature": "unsigned", "problem": hostile}],
    });
    let page = pages::render_period(&serde_json::from_value(period).unwrap());

    for text in [
        "on 2 of 5 days, but that is unverified for 1 day",
        "Days without a drill</dt><dd>2026-11-20 to 2026-11-21<",
        "untrusted report</dt><dd>2026-11-22<",
        "<b>1 of 4</b>",
        ">41 s</td>",
        ">2 min</td>",
        ">21 h</td>",
        "Without protection</h2><b>21 h</b>",
        "at most 21 h, from 2026-11-19 02:00",
        "<p>first: a&lt;b (on 1 day)</p><p>second: a&lt;b (on 1 day)</p>",
        "why\">second: a&lt;b</p>",
        "head near",
    ] {
        assert!(page.contains(text), "no {text:?} in\n{page}");
    }
    // The day that passed, and its entry in the legend.
    assert_eq!(page.matches("day good").count(), 2);
    assert_eq!(page.matches("pill good").count(), 1);
    assert_eq!(page.matches("&lt;script&gt;").count(), 4);
    for markup in ["<script", "src=", "href=", "url("] {
        assert!(!page.contains(markup), "{markup}");
    }
}
