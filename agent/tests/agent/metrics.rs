//! Tests the encoded metrics, and that the metric table lists all of them.

use std::collections::BTreeMap;
use std::sync::Arc;

use etcdr_agent::event::{ArchiveReplication, ArchiveUpdate, Event};
use etcdr_agent::metrics::{Metrics, TABLE};
use etcdr_backup::archive::ArchiveProgress;
use etcdr_schemas::Revision;
use etcdr_schemas::report::{CertificateStatus, DrillVerdict, StatusReport};
use etcdr_schemas::stream::{StreamHash, TimelineId};

use crate::samples::{
    catalog, healthy_agent, listed_snapshot, members, minutes_ago, new_agent, noon,
    replica_progress, schedule, snapshot_failed, snapshot_saved, unhealthy_agent,
};

fn scrape(metrics: &Metrics, report: &StatusReport) -> String {
    metrics.encode(report, Some(4096))
}

#[track_caller]
fn assert_line(text: &str, line: &str) {
    assert!(text.lines().any(|actual| actual == line), "no line {line:?} in\n{text}");
}

#[test]
fn table_lists_exactly_the_exported_metrics() {
    let metrics = Metrics::new();
    metrics.apply(&Event::Schedules(vec![schedule("hourly", "@hourly", 5, false)]));
    metrics.apply(&Event::WriteCondition { kept: true, expected: true });
    metrics.apply(&replica_progress(12, None, None));

    let status = healthy_agent();
    status.apply(&replica_progress(12, None, None), noon());
    let timeline = TimelineId { cluster_id: etcdr_schemas::ClusterId(1), number: 0 };
    let durable = Revision(7);
    let compared = Some(Revision(6));
    let archived = ArchiveProgress {
        timeline,
        durable,
        behind: 0,
        until: None,
        writes: true,
        compared,
        lacks_secret: false,
    };
    status.apply(&Event::Stream(ArchiveUpdate::Archived(archived)), noon());

    let hash = StreamHash {
        revision: Revision(7),
        compact_revision: 2,
        hash: 1,
        agreed: Vec::new(),
        dissented: Vec::new(),
    };
    status.apply(&Event::Stream(ArchiveUpdate::Compared(hash)), noon());

    let copied = ArchiveReplication {
        repository: "second".to_owned(),
        copies: true,
        until: Some(noon()),
        error: None,
    };
    status.apply(&Event::ChangesCopied(copied), noon());

    let certificate = CertificateStatus {
        name: "peer".to_owned(),
        file: "/p.crt".to_owned(),
        expires_at: noon(),
    };
    status.apply(&Event::Certificates(vec![certificate]), noon());

    let drill = crate::drills::drill_report(minutes_ago(180), DrillVerdict::Proven, 1.0);
    status.apply(&Event::Drills(Arc::new(crate::drills::drill_history(drill, 1))), noon());

    let text = scrape(&metrics, &status.report(noon()));
    let types: BTreeMap<&str, &str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' ')).collect();
    let table: BTreeMap<&str, &str> = TABLE
        .iter()
        .map(|row| (row.name.strip_suffix("_total").unwrap_or(row.name), row.kind))
        .collect();
    assert_eq!(types, table);
    assert_eq!(table.len(), TABLE.len(), "a name is there twice");

    for row in TABLE {
        assert!(row.name.starts_with("etcdr_"), "{}", row.name);
        assert_eq!(row.kind == "counter", row.name.ends_with("_total"), "{}", row.name);
        assert!(!row.help.is_empty() && !row.help.ends_with('.'), "{}", row.name);
        for label in row.labels {
            let has_label = text
                .lines()
                .any(|line| line.starts_with(row.name) && line.contains(&format!("{label}=\"")));
            assert!(has_label, "{} has no label {label}", row.name);
        }
    }
    assert!(text.ends_with("# EOF\n"));
}

#[test]
fn snapshot_age_is_computed_at_scrape_time() {
    let metrics = Metrics::new();
    let status = healthy_agent();
    assert_line(
        &scrape(&metrics, &status.report(noon())),
        "etcdr_newest_restorable_snapshot_age_seconds 720.0",
    );

    let later = scrape(&metrics, &status.report(minutes_ago(-10)));
    assert_line(&later, "etcdr_newest_restorable_snapshot_age_seconds 1320.0");
    assert_line(&later, "etcdr_on_target 1");
}

#[test]
fn snapshot_age_is_infinite_without_a_snapshot() {
    let text = scrape(&Metrics::new(), &new_agent("a").report(noon()));
    assert_line(&text, "etcdr_newest_restorable_snapshot_age_seconds +Inf");
    assert_line(&text, "etcdr_newest_restorable_snapshot_timestamp_seconds 0.0");
    assert_line(&text, "etcdr_on_target 0");
}

#[test]
fn counters_start_at_zero_and_count_events() {
    let metrics = Metrics::new();
    let report = healthy_agent().report(noon());
    metrics.apply(&Event::Schedules(vec![schedule("hourly", "@hourly", 5, false)]));
    assert_line(
        &scrape(&metrics, &report),
        "etcdr_snapshots_total{schedule=\"hourly\",outcome=\"failed\"} 0",
    );

    metrics.apply(&snapshot_failed("hourly", "x", true));
    metrics.apply(&snapshot_failed("hourly", "x", false));
    metrics.apply(&snapshot_saved(Some("hourly"), minutes_ago(1), &[]));
    metrics.apply(&snapshot_saved(None, minutes_ago(1), &["disagree"]));

    let text = scrape(&metrics, &report);
    for line in [
        "etcdr_snapshots_total{schedule=\"hourly\",outcome=\"failed\"} 1",
        "etcdr_snapshots_total{schedule=\"hourly\",outcome=\"retried\"} 1",
        "etcdr_snapshots_total{schedule=\"hourly\",outcome=\"ok\"} 1",
        "etcdr_snapshots_total{schedule=\"on-demand\",outcome=\"suspect\"} 1",
        "etcdr_read_transaction_seconds_count 2",
        "etcdr_capture_stage_seconds_sum{stage=\"stream\"} 12.0",
        "etcdr_resident_memory_bytes 4096.0",
    ] {
        assert_line(&text, line);
    }
}

#[test]
fn series_of_a_removed_member_disappear() {
    let metrics = Metrics::new();
    let status = healthy_agent();
    assert!(scrape(&metrics, &status.report(noon())).contains("member=\"fd422379fda50e48\""));

    status.apply(&Event::Members(members().into_iter().take(2).collect()), noon());
    let text = scrape(&metrics, &status.report(noon()));
    assert!(!text.contains("fd422379fda50e48") && text.contains("91bc3c398fb3c146"), "{text}");
}

#[test]
fn labels_are_bounded_and_never_contain_error_text() {
    let metrics = Metrics::new();
    let status = unhealthy_agent();
    for number in 0..500 {
        metrics.apply(&snapshot_failed(&format!("s{number}"), "secret text", false));
    }
    status.apply(&catalog(vec![listed_snapshot(minutes_ago(5), false)], 1), noon());

    let text = scrape(&metrics, &status.report(noon()));
    let series = text.lines().filter(|line| line.starts_with("etcdr_snapshots_total")).count();
    assert!(series <= 64 + 8, "{series}");
    assert!(!text.contains("secret") && !text.contains("AccessDenied"));
}

#[test]
fn certificate_warning_starts_thirty_days_before_expiry_and_clears_on_renewal() {
    let status = healthy_agent();
    let warning_codes = |days: i64| {
        let expires_at = noon() + chrono::TimeDelta::days(days);
        let name = "peer".to_owned();
        let file = "/p.crt".to_owned();
        let certificate = CertificateStatus { name, file, expires_at };
        status.apply(&Event::Certificates(vec![certificate]), noon());
        let warnings = status.report(noon()).warnings;
        let codes = warnings.iter().map(|warning| warning.code.clone());
        codes.filter(|code| code.starts_with("certificate")).collect::<Vec<_>>()
    };

    assert!(warning_codes(31).is_empty());
    assert_eq!(warning_codes(29), ["certificate.expires"]);
    assert_eq!(warning_codes(-1), ["certificate.expired"]);
    assert!(warning_codes(90).is_empty());
}
