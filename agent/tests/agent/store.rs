//! Tests how the agent reports storage failures: separately from etcd failures, with one warning
//! per cause, and as not ready until the failed operation succeeds.

use std::time::Duration;

use etcdr_agent::event::{ClaimOutcome, Event, FailureCause};
use etcdr_repository::StoreWait;
use etcdr_schemas::report::StatusReport;

use crate::samples::{
    catalog, healthy_agent, listed_snapshot, minutes_ago, noon, snapshot_saved, store_failed,
};

fn urgent_codes(report: &StatusReport) -> Vec<&str> {
    let urgent = report.warnings.iter().filter(|warning| warning.urgent);
    urgent.map(|warning| warning.code.as_str()).collect()
}

fn capture_failed() -> Event {
    let schedule = Some("hourly".to_owned());
    let error = "no space left".to_owned();
    let cause = FailureCause::Store;
    Event::SaveFailed { schedule, error, cause, again: false }
}

#[test]
fn waiting_for_storage_is_reported_without_an_etcd_warning() {
    let status = healthy_agent();
    let wait = |seconds| StoreWait::Waiting {
        so_far: Duration::from_secs(seconds),
        why: Some("the store does not answer".to_owned()),
    };

    status.apply(&Event::StoreWait(wait(10)), noon());
    let report = status.report(noon());
    assert_eq!(report.not_ready.len(), 1, "{:?}", report.not_ready);
    assert!(report.not_ready[0].starts_with("waiting for the storage backend since"));
    assert_eq!(urgent_codes(&report), ["store.failed"]);

    // The request times out and the next one waits. The backend has not responded in between.
    status.apply(&Event::StoreWait(StoreWait::GivenUp { after: Duration::from_secs(60) }), noon());
    status.apply(&store_failed("it does not answer", false), noon());
    status.apply(&Event::StoreWait(wait(5)), noon());
    let report = status.report(noon());
    assert_eq!(report.not_ready.len(), 1, "{:?}", report.not_ready);
    assert_eq!(urgent_codes(&report), ["store.failed"]);
    let store = report.store.unwrap();
    assert_eq!(store.waiting_since, Some(noon() - chrono::TimeDelta::seconds(10)));

    status.apply(&Event::StoreWait(StoreWait::Over { after: Duration::from_secs(12) }), noon());
    let report = status.report(noon());
    assert!(report.ready && report.warnings.is_empty(), "{:?}", report.warnings);
}

#[test]
fn storage_failure_raises_one_warning_with_its_own_advice() {
    let status = healthy_agent();
    let lock_event =
        |outcome| Event::Claim { schedule: "hourly".into(), tick: noon(), outcome, holder: None };
    status.apply(&lock_event(ClaimOutcome::Failed), noon());
    for event in [store_failed("503", false), capture_failed(), store_failed("503", true)] {
        status.apply(&event, noon());
        status.apply(&lock_event(ClaimOutcome::Failed), noon());
    }

    let report = status.report(noon());
    assert_eq!(urgent_codes(&report), ["store.failed"]);
    assert_eq!(report.warnings[0].next.to_string(), "Check what the credentials may do.");
}

#[test]
fn full_storage_is_not_ready_until_a_snapshot_is_saved() {
    let status = healthy_agent();
    status.apply(&capture_failed(), noon());
    status.apply(&store_failed("no space left", true), noon());

    // A full backend can still be listed, and small lock objects may still fit.
    status.apply(&catalog(vec![listed_snapshot(minutes_ago(12), false)], 96), noon());
    status.apply(&Event::StoreAnswered, noon());
    let won = ClaimOutcome::Won;
    let won = Event::Claim { schedule: "hourly".into(), tick: noon(), outcome: won, holder: None };
    status.apply(&won, noon());
    let report = status.report(noon());
    assert!(!report.ready && report.not_ready[0].contains("no space left"));
    assert_eq!(urgent_codes(&report), ["store.failed"]);

    status.apply(&snapshot_saved(Some("hourly"), minutes_ago(0), &[]), noon());
    let report = status.report(noon());
    assert!(report.ready && report.warnings.is_empty(), "{:?}", report.warnings);
}

#[test]
fn only_lost_conditional_writes_raise_a_non_urgent_warning() {
    let status = healthy_agent();
    for (kept, expected) in [(true, true), (false, false)] {
        status.apply(&Event::WriteCondition { kept: false, expected: true }, noon());
        let report = status.report(noon());
        assert_eq!(report.warnings[0].code, "store.unconditional");
        assert!(
            report.warnings[0].text.to_string().contains("no longer"),
            "{}",
            report.warnings[0].text
        );
        assert!(report.ready && urgent_codes(&report).is_empty());

        status.apply(&Event::WriteCondition { kept, expected }, noon());
        assert!(status.report(noon()).warnings.is_empty());
    }
}
