//! Tests the status reports that result from sequences of events.

use chrono::TimeDelta;
use etcdr_agent::event::{ClaimOutcome, Event, FailureCause, ListedSnapshot, ScheduleState};
use etcdr_repository::{Candidate, DeletedSnapshot, ImageBytes, SnapshotTime};
use etcdr_schemas::config::Problem;
use etcdr_schemas::pause::SharedPause;
use etcdr_schemas::report::{Level, StatusReport, TimelineOutcome, VerifyVerdict};
use etcdr_schemas::{ClusterId, MemberId, Quorum, Revision, SnapshotId};
use etcdr_upkeep::maintenance::{ObservedMember, ProbeError};

use crate::samples::{
    catalog, healthy_agent, listed_snapshot, members, minutes_ago, new_agent, noon,
    replica_progress, schedule, snapshot_failed, snapshot_id, snapshot_saved, store_failed,
    unhealthy_agent,
};

fn warning_codes(report: &StatusReport) -> Vec<&str> {
    report.warnings.iter().map(|warning| warning.code.as_str()).collect()
}

#[test]
fn a_healthy_agent_is_ready_and_on_target() {
    let report = healthy_agent().report(noon());
    assert!(report.ready && report.alive && report.newest.on_target, "{report:#?}");
    assert_eq!(report.newest.age_seconds, Some(720));
    assert_eq!(report.warnings, []);
    assert_eq!(report.schedules[0].last, Some(minutes_ago(12)));
}

#[test]
fn new_agent_is_not_ready_and_has_no_warnings() {
    let report = new_agent("a").report(noon());
    assert!(!report.ready && !report.newest.on_target);
    assert_eq!(report.not_ready.len(), 2, "{:?}", report.not_ready);
    assert_eq!(warning_codes(&report), [""; 0]);
}

#[test]
fn an_empty_repository_is_over_target() {
    let status = new_agent("a");
    status.apply(&catalog(Vec::new(), 0), noon());
    assert_eq!(warning_codes(&status.report(noon())), ["age.over_target"]);
}

#[test]
fn a_suspect_or_damaged_snapshot_is_not_the_newest_restorable() {
    let status = new_agent("a");
    status.apply(&snapshot_saved(Some("hourly"), minutes_ago(90), &[]), minutes_ago(90));
    status.apply(&snapshot_saved(Some("hourly"), minutes_ago(60), &[]), minutes_ago(60));
    status.apply(
        &snapshot_saved(Some("hourly"), minutes_ago(30), &["members disagree"]),
        minutes_ago(30),
    );
    let report = status.report(noon());
    assert_eq!(report.newest.id, Some(snapshot_id(minutes_ago(60))));
    assert_eq!(warning_codes(&report), ["snapshot.suspect"]);

    let verified = |verdict| Event::Verified {
        id: snapshot_id(minutes_ago(60)),
        level: Level::Object,
        verdict,
    };
    // An inconclusive verification does not change which snapshot is restorable.
    status.apply(&verified(VerifyVerdict::Unchecked("no identity".to_owned())), noon());
    let report = status.report(noon());
    assert_eq!(report.newest.id, Some(snapshot_id(minutes_ago(60))));
    assert!(report.last_verify.is_none());
    assert!(warning_codes(&report).contains(&"verify.unchecked"));
    assert!(!warning_codes(&report).contains(&"verify.failed"));

    status.apply(&verified(VerifyVerdict::Damaged("bytes differ".to_owned())), noon());
    assert!(!warning_codes(&status.report(noon())).contains(&"verify.unchecked"));
    let report = status.report(noon());
    assert_eq!(report.newest.id, Some(snapshot_id(minutes_ago(90))));
    assert!(warning_codes(&report).contains(&"verify.failed"));

    // The listing has no record of the corruption, and must not override it.
    status.apply(
        &catalog(
            vec![listed_snapshot(minutes_ago(60), false), listed_snapshot(minutes_ago(90), false)],
            2,
        ),
        noon(),
    );
    assert_eq!(status.report(noon()).newest.id, Some(snapshot_id(minutes_ago(90))));
}

#[test]
fn listing_adds_snapshots_of_other_agents_and_removes_missing_ones() {
    let status = new_agent("a");
    status.apply(&snapshot_saved(Some("hourly"), minutes_ago(60), &[]), minutes_ago(60));
    status.apply(&snapshot_saved(Some("hourly"), minutes_ago(50), &[]), minutes_ago(50));
    status.apply(
        &catalog(
            vec![listed_snapshot(minutes_ago(20), false), listed_snapshot(minutes_ago(60), false)],
            2,
        ),
        minutes_ago(10),
    );
    let report = status.report(noon());
    assert_eq!(report.newest.id, Some(snapshot_id(minutes_ago(20))));
    let ids: Vec<_> = report.timeline.iter().filter_map(|entry| entry.id).collect();
    assert_eq!(ids, [snapshot_id(minutes_ago(20)), snapshot_id(minutes_ago(60))]);

    status.apply(&catalog(Vec::new(), 0), noon());
    assert_eq!(status.report(noon()).newest.id, None);
}

#[test]
fn newest_snapshot_must_be_from_this_cluster_and_reliably_dated_to_be_on_target() {
    let future_dated = |minutes: i64| ListedSnapshot {
        candidate: Candidate {
            taken: SnapshotTime::Ahead { stored_at: Some(minutes_ago(5)) },
            ..listed_snapshot(minutes_ago(-minutes), false).candidate
        },
        ..listed_snapshot(minutes_ago(-minutes), false)
    };
    let from_cluster = |cluster: u64, snapshot: ListedSnapshot| ListedSnapshot {
        candidate: Candidate { cluster_id: Some(ClusterId(cluster)), ..snapshot.candidate },
        ..snapshot
    };
    let imported = |snapshot: ListedSnapshot| ListedSnapshot {
        candidate: Candidate { imported: true, ..snapshot.candidate },
        ..snapshot
    };
    let undated = |snapshot: ListedSnapshot| ListedSnapshot {
        candidate: Candidate { taken: SnapshotTime::Unknown, imported: true, ..snapshot.candidate },
        ..snapshot
    };

    let month = 30 * 24 * 60;
    /// The name of the case, the listed snapshots, the expected newest snapshot (in minutes before
    /// noon), its expected age in minutes, and whether it is on target.
    type Case = (&'static str, Vec<ListedSnapshot>, Option<i64>, Option<u64>, bool);
    let cases: [Case; 7] = [
        ("honest", vec![listed_snapshot(minutes_ago(60), false)], Some(60), Some(60), true),
        (
            "one from the future beside an old one",
            vec![future_dated(month), listed_snapshot(minutes_ago(300), false)],
            Some(300),
            Some(300),
            false,
        ),
        ("only one from the future", vec![future_dated(month)], Some(-month), None, false),
        (
            "another cluster's",
            vec![
                from_cluster(8, listed_snapshot(minutes_ago(10), false)),
                listed_snapshot(minutes_ago(300), false),
            ],
            Some(300),
            Some(300),
            false,
        ),
        (
            "none of this cluster",
            vec![from_cluster(8, listed_snapshot(minutes_ago(10), false))],
            None,
            None,
            false,
        ),
        (
            "another cluster's file that was imported now",
            vec![
                imported(from_cluster(8, listed_snapshot(minutes_ago(1), false))),
                listed_snapshot(minutes_ago(60), false),
            ],
            Some(60),
            Some(60),
            true,
        ),
        (
            "a file without a time",
            vec![undated(listed_snapshot(minutes_ago(1), false))],
            Some(1),
            None,
            false,
        ),
    ];

    for (name, snapshots, newest, age, on_target) in cases {
        let status = new_agent("a");
        status.apply(&Event::Members(members()), noon());
        let count = snapshots.len() as u64;
        status.apply(&catalog(snapshots, count), noon());
        let report = status.report(noon());
        assert_eq!(
            report.newest.id,
            newest.map(|minutes| snapshot_id(minutes_ago(minutes))),
            "{name}"
        );
        assert_eq!(report.newest.age_seconds, age.map(|minutes| minutes * 60), "{name}");
        assert_eq!(report.newest.on_target, on_target, "{name}");
        assert_eq!(warning_codes(&report).contains(&"age.over_target"), !on_target, "{name}");
    }
}

/// A member whose disk was replaced with an old one is still backed up on time, but has lost data.
#[test]
fn recent_snapshot_with_a_lower_revision_is_reported_as_a_rollback() {
    let snapshot_at = |minutes: i64, revision: i64| {
        let id = SnapshotId::new(minutes_ago(minutes), Revision(revision), 1);
        let snapshot = listed_snapshot(minutes_ago(minutes), false);
        ListedSnapshot { candidate: Candidate { id, ..snapshot.candidate }, ..snapshot }
    };

    let status = new_agent("a");
    status.apply(&Event::Members(members()), noon());
    let lower = snapshot_at(10, 90);
    let higher = snapshot_at(70, 100);
    status.apply(&catalog(vec![lower.clone(), higher.clone()], 2), noon());

    let report = status.report(noon());
    assert_eq!(report.newest.id, Some(lower.candidate.id), "it is what a restore would take");
    assert_eq!(report.newest.went_back_from, Some(higher.candidate.id));
    assert!(!report.newest.on_target);
    let rollback =
        report.warnings.iter().find(|warning| warning.code == "revision.went_back").unwrap();
    assert!(rollback.urgent && rollback.text.to_string().contains("revision 90"), "{rollback:?}");
    assert!(!warning_codes(&report).contains(&"age.over_target"), "one cause is one item");

    let page = etcdr_agent::pages::render(&report, &[]);
    assert!(page.contains("etcd was rolled back") && !page.contains("Snapshot overdue"));

    // Without the earlier snapshot, there is nothing to compare against.
    status.apply(&catalog(vec![lower], 1), noon());
    assert!(status.report(noon()).newest.on_target);
}

/// If etcd restarts on an empty disk, only its revision reveals the rollback until the next
/// snapshot.
#[test]
fn cluster_revision_below_a_snapshot_for_two_polls_is_a_rollback() {
    let status = new_agent("a");
    let poll_at_revision = |revision| {
        let mut members = members();
        for member in &mut members {
            member.state.as_mut().unwrap().revision = Revision(revision);
        }
        status.apply(&Event::Members(members), noon());
        let report = status.report(noon());
        (report.newest.on_target, warning_codes(&report).contains(&"revision.went_back"))
    };

    let higher = listed_snapshot(minutes_ago(2), false);
    let revision = higher.candidate.id.revision().0;
    status.apply(&catalog(vec![higher], 1), noon());
    let cases = [
        // The snapshot may be newer than the first poll result.
        (revision - 1, true),
        (revision, true),
        (3, true),
        (4, false),
        (5, false),
        (revision + 1, true),
    ];
    for (revision, is_healthy) in cases {
        assert_eq!(poll_at_revision(revision), (is_healthy, !is_healthy), "{revision}");
    }
}

/// A later check that belongs to another cluster, or is dated in the future, must be ignored.
#[test]
fn last_consistency_check_ignores_other_clusters_and_future_dates() {
    let compared_snapshot = |cluster: u64, hours: i64| ListedSnapshot {
        candidate: Candidate {
            cluster_id: Some(ClusterId(cluster)),
            ..listed_snapshot(minutes_ago(10), false).candidate
        },
        compared_at: Some(noon() - TimeDelta::hours(hours)),
        ..listed_snapshot(minutes_ago(10), false)
    };

    let status = new_agent("a");
    let hours_since_check =
        || status.report(noon()).compared_at.map(|time| (noon() - time).num_hours());
    assert_eq!(hours_since_check(), None);

    status.apply(&snapshot_saved(Some("hourly"), minutes_ago(1), &[]), noon());
    assert_eq!(hours_since_check(), None, "a capture without a comparison");

    status.apply(
        &catalog(
            vec![
                compared_snapshot(8, 1),
                compared_snapshot(7, -2),
                compared_snapshot(7, 20),
                compared_snapshot(7, 30),
            ],
            4,
        ),
        noon(),
    );
    assert_eq!(hours_since_check(), Some(20));

    status.apply(&catalog(Vec::new(), 0), noon());
    assert_eq!(hours_since_check(), Some(20), "pruned snapshots do not undo it");
}

#[test]
fn interleaved_clusters_raise_an_urgent_warning_until_one_remains() {
    let snapshot_of = |cluster: u64, minutes: i64| ListedSnapshot {
        candidate: Candidate {
            cluster_id: Some(ClusterId(cluster)),
            ..listed_snapshot(minutes_ago(minutes), false).candidate
        },
        ..listed_snapshot(minutes_ago(minutes), false)
    };

    let status = new_agent("a");
    status.apply(&Event::Members(members()), noon());
    status.apply(&catalog(vec![snapshot_of(7, 10), snapshot_of(8, 20)], 2), noon());
    assert_eq!(warning_codes(&status.report(noon())), [""; 0], "a clean switch");

    status.apply(
        &catalog(vec![snapshot_of(7, 10), snapshot_of(8, 20), snapshot_of(7, 30)], 3),
        noon(),
    );
    let report = status.report(noon());
    assert_eq!(warning_codes(&report), ["cluster.interleaved"]);
    assert!(
        report.warnings[0].urgent && report.warnings[0].text.to_string().contains("7 (this one), ")
    );
    assert_eq!(report.live_clusters, [ClusterId(7), ClusterId(8)]);
    assert_eq!(report.cluster_id, Some(ClusterId(7)));

    status.apply(&catalog(vec![snapshot_of(7, 10), snapshot_of(7, 30)], 2), noon());
    assert_eq!(warning_codes(&status.report(noon())), [""; 0]);

    // A saved snapshot that detects the other cluster raises the warning immediately.
    let Event::Saved(mut saved) = snapshot_saved(None, minutes_ago(1), &[]) else { panic!() };
    saved.lineage = Some(etcdr_schemas::NoticeKind::ClusterInterleaved.with("two clusters"));
    status.apply(&Event::Saved(saved), noon());
    assert_eq!(warning_codes(&status.report(noon())), ["cluster.interleaved"]);
}

#[test]
fn history_keeps_pruned_snapshots_but_drops_lost_ones() {
    let status = new_agent("a");
    status.apply(&Event::Members(members()), noon());
    let hourly = |range: std::ops::Range<i64>| {
        range.map(|hour| listed_snapshot(minutes_ago(hour * 60), false))
    };
    status.apply(&catalog(hourly(1..7).collect(), 6), minutes_ago(60));

    // Three snapshots are pruned, one is lost, and one was deleted before this agent started.
    let Event::Catalog(mut after) = catalog(hourly(1..3).collect(), 2) else { panic!() };
    let deleted = [3, 4, 5, 9].map(|hour| DeletedSnapshot {
        id: snapshot_id(minutes_ago(hour * 60)),
        cluster_id: Some(ClusterId(7)),
    });
    after.deleted = deleted.to_vec();
    after.images = ImageBytes { listed: 200, unlisted_count: 3, unlisted: 300 };
    status.apply(&Event::Catalog(after), noon());

    let report = status.report(noon());
    let entries: Vec<_> = report
        .timeline
        .iter()
        .map(|entry| ((noon() - entry.at).num_hours(), entry.deleted))
        .collect();
    let expected = [(1, false), (2, false), (3, true), (4, true), (5, true), (9, true)];
    assert_eq!(entries, expected);
    assert_eq!(report.newest.id, Some(snapshot_id(minutes_ago(60))));

    let stored = report.stored.unwrap();
    assert_eq!((stored.snapshots, stored.bytes), (2, 200), "what is deleted is not stored");
    assert_eq!((stored.unlisted_images, stored.unlisted_bytes), (3, 300));
}

#[test]
fn stale_listing_does_not_remove_a_just_saved_snapshot() {
    let status = new_agent("a");
    status.apply(&snapshot_saved(None, minutes_ago(1), &[]), noon());
    status.apply(&catalog(vec![listed_snapshot(minutes_ago(60), false)], 1), noon());
    assert_eq!(status.report(noon()).newest.id, Some(snapshot_id(minutes_ago(1))));
}

#[test]
fn partial_listing_does_not_remove_older_snapshots() {
    let status = new_agent("a");
    status.apply(&snapshot_saved(None, minutes_ago(90), &[]), minutes_ago(90));
    status.apply(&catalog(vec![listed_snapshot(minutes_ago(20), true)], 40), noon());
    assert_eq!(status.report(noon()).newest.id, Some(snapshot_id(minutes_ago(90))));
}

#[test]
fn readiness_follows_etcd_and_the_store() {
    let status = healthy_agent();
    status.apply(&store_failed("503", false), noon());
    let report = status.report(noon());
    assert_eq!(report.not_ready, ["cannot access the repository: 503"]);

    status.apply(&catalog(Vec::new(), 0), noon());
    assert!(status.report(noon()).ready);

    let mut polled = members();
    polled[1].state = Err(ProbeError::Unreachable("refused".into()));
    status.apply(&Event::Members(polled), noon());
    // The agent can still take snapshots from another member.
    let report = status.report(noon());
    assert!(report.ready && warning_codes(&report).contains(&"member.own_down"), "{report:#?}");

    let polled = members().into_iter().map(|member| ObservedMember {
        state: Err(ProbeError::Unreachable("refused".into())),
        ..member
    });
    status.apply(&Event::Members(polled.collect()), noon());
    let reason = "all etcd members are unreachable; local member: refused";
    assert_eq!(status.report(noon()).not_ready, [reason]);

    // An unreachable remote member does not prevent snapshots.
    let mut polled = members();
    polled[0].state = Err(ProbeError::Unreachable("refused".into()));
    status.apply(&Event::Members(polled), noon());
    let report = status.report(noon());
    assert!(report.ready && warning_codes(&report).contains(&"member.down"));
    assert!(!status.report(minutes_ago(-2)).ready, "the members were not asked for two minutes");

    status.apply(&Event::Members(members()), noon());
    status.apply(&Event::Stopping, noon());
    assert!(!status.report(noon()).ready);
}

fn paused_on_all_agents(schedule: ScheduleState) -> ScheduleState {
    let pause = SharedPause { schedule: None, by: "etcd-2".into(), since: minutes_ago(90) };
    ScheduleState { paused_for_all: Some(pause), ..schedule }
}

#[test]
fn shared_pause_reports_its_origin_and_does_not_hide_the_overdue_warning() {
    let status = healthy_agent();
    status.apply(
        &Event::Schedules(vec![paused_on_all_agents(schedule("hourly", "@hourly", 5, true))]),
        noon(),
    );
    let report = status.report(noon());
    assert_eq!(warning_codes(&report), ["schedule.paused_for_all"]);
    let text = &report.warnings[0].text;
    assert!(
        text.to_string().contains("etcd-2") && text.to_string().contains("2026-11-24 10:30:00 UTC"),
        "{text}"
    );
    assert_eq!(report.schedules[0].paused_for_all.as_ref().unwrap().by, "etcd-2");
    assert!(report.paused && report.schedules[0].paused);

    let report = status.report(noon() + TimeDelta::hours(3));
    assert_eq!(warning_codes(&report), ["age.over_target", "schedule.paused_for_all"]);
}

#[test]
fn pausing_every_schedule_raises_one_warning() {
    let status = healthy_agent();
    let pause_both = |on_all_agents: bool| {
        let schedules = ["hourly", "nightly"].map(|name| schedule(name, "@hourly", 5, true));
        Event::Schedules(
            schedules
                .map(
                    |schedule| {
                        if on_all_agents { paused_on_all_agents(schedule) } else { schedule }
                    },
                )
                .to_vec(),
        )
    };

    for (on_all_agents, code) in [(false, "schedule.paused"), (true, "schedule.paused_for_all")] {
        status.apply(&pause_both(on_all_agents), noon());
        let report = status.report(noon());
        assert_eq!(warning_codes(&report), [code]);
        assert!(report.warnings[0].text.to_string().starts_with("Every schedule "), "{report:?}");
    }

    let one_paused =
        vec![schedule("hourly", "@hourly", 5, true), schedule("n", "@hourly", 5, false)];
    status.apply(&Event::Schedules(one_paused), noon());
    let report = status.report(noon());
    assert_eq!(warning_codes(&report), ["schedule.paused"]);
    assert!(report.warnings[0].text.to_string().starts_with("Schedule hourly"), "{report:?}");
}

#[test]
fn snapshot_warnings_clear_after_a_newer_snapshot_from_any_agent() {
    let status = healthy_agent();
    let suspect = ["no quorum: 1 of 3 members answers"];
    status.apply(&snapshot_saved(Some("hourly"), minutes_ago(5), &suspect), minutes_ago(5));
    assert_eq!(warning_codes(&status.report(noon())), ["snapshot.suspect"]);

    let older =
        || vec![listed_snapshot(minutes_ago(5), true), listed_snapshot(minutes_ago(12), false)];
    status.apply(&catalog(older(), 98), noon());
    assert_eq!(
        warning_codes(&status.report(noon())),
        ["snapshot.suspect"],
        "it is still the newest"
    );

    let newer = [vec![listed_snapshot(minutes_ago(1), false)], older()].concat();
    status.apply(&catalog(newer, 99), noon());
    assert_eq!(warning_codes(&status.report(noon())), [""; 0]);
}

#[test]
fn clock_skew_is_reported_instead_of_a_false_overdue_warning() {
    let skew = |seconds| Event::ClockSkew { seconds };
    // The skew in seconds, the hours elapsed on the skewed clock, the expected warning codes, and
    // the expected number of urgent warnings.
    let cases: [(i64, i64, &[&str], usize); 5] = [
        (60, 0, &["clock.skew"], 0),
        (10_800, 3, &["clock.skew"], 1),
        (-10_800, 0, &["clock.skew"], 1),
        (3600, 6, &["age.over_target", "clock.skew"], 2),
        (5, 3, &["age.over_target"], 1),
    ];

    for (seconds, hours, expected, urgent) in cases {
        let status = healthy_agent();
        let later = noon() + TimeDelta::hours(hours);
        status.apply(&skew(seconds), later);
        let report = status.report(later);
        assert_eq!(warning_codes(&report), expected, "{seconds} s, {hours} h");
        let urgent_count = report.warnings.iter().filter(|warning| warning.urgent).count();
        assert_eq!(urgent_count, urgent, "{seconds} s: {report:#?}");

        status.apply(&skew(0), noon());
        assert_eq!(warning_codes(&status.report(noon())), [""; 0]);
    }
}

#[test]
fn last_snapshot_of_a_schedule_ignores_future_dates() {
    let status = healthy_agent();
    let ahead = listed_snapshot(minutes_ago(-120), false);
    status.apply(&catalog(vec![ahead, listed_snapshot(minutes_ago(12), false)], 97), noon());
    assert_eq!(status.report(noon()).schedules[0].last, Some(minutes_ago(12)));
}

#[test]
fn events_raise_and_clear_conditions() {
    let status = healthy_agent();
    let raise_and_clear: Vec<(&str, Event, Event)> = vec![
        (
            "capture.failed",
            snapshot_failed("hourly", "x", false),
            snapshot_saved(Some("hourly"), minutes_ago(1), &[]),
        ),
        (
            "config.refused",
            Event::ReloadRefused { problems: vec![Problem::new("a", "b")] },
            Event::Reloaded,
        ),
        (
            "heartbeat.failed",
            Event::Heartbeat { failure: Some("x".into()) },
            Event::Heartbeat { failure: None },
        ),
        (
            "repository.changed",
            Event::Recipients {
                used: None,
                changed: Some("it adds the recipient x".into()),
                note: None,
            },
            Event::Recipients { used: None, changed: None, note: None },
        ),
        (
            "snapshots.missing",
            Event::SnapshotsMissing(vec!["x is gone".into()]),
            Event::SnapshotsMissing(Vec::new()),
        ),
        ("clock.skew", Event::ClockSkew { seconds: -11 }, Event::ClockSkew { seconds: 1 }),
        (
            "schedule.paused",
            Event::Schedules(vec![schedule("hourly", "@hourly", 5, true)]),
            Event::Schedules(vec![schedule("hourly", "@hourly", 5, false)]),
        ),
        (
            "schedule.paused_for_all",
            Event::Schedules(vec![paused_on_all_agents(schedule("hourly", "@hourly", 5, true))]),
            Event::Schedules(vec![schedule("hourly", "@hourly", 5, false)]),
        ),
        ("claim.failed", lock_event(ClaimOutcome::Failed), lock_event(ClaimOutcome::Lost)),
        (
            "members.dissent",
            Event::Dissent { members: vec![MemberId(7)], revision: Revision(3) },
            Event::Dissent { members: Vec::new(), revision: Revision(4) },
        ),
        (
            "quota.soon",
            Event::Quota { quota: 9, size: 8, left: Some(std::time::Duration::from_secs(60)) },
            Event::Quota { quota: 9, size: 4, left: None },
        ),
        (
            "quota.soon",
            Event::Quota { quota: 100, size: 92, left: None },
            Event::Quota { quota: 100, size: 89, left: None },
        ),
    ];

    for (code, raise, clear) in raise_and_clear {
        status.apply(&raise, noon());
        status.apply(&raise, noon());
        let report = status.report(noon());
        assert_eq!(warning_codes(&report), [code]);
        assert!(!report.warnings[0].next.is_empty());

        status.apply(&clear, noon());
        assert_eq!(warning_codes(&status.report(noon())), [""; 0], "{code} stays");
    }
}

#[test]
fn each_root_cause_raises_one_warning() {
    let members_down = |indexes: &[usize]| {
        let mut polled = members();
        for index in indexes {
            polled[*index].state = Err(ProbeError::Unreachable("refused".into()));
        }
        // etcd reports this error when it has no quorum.
        for state in polled.iter_mut().filter_map(|member| member.state.as_mut().ok()) {
            if indexes.len() > 1 {
                state.errors.push("etcdserver: no leader".into());
            }
        }
        Event::Members(polled)
    };

    let quorum = |held, answering| Event::Quorum(Some(Quorum { held, answering, voters: 3 }));
    let no_quorum =
        "no quorum: 1 of 3 members answers; members that were not reached may hold newer data";
    let suspect = snapshot_saved(Some("hourly"), minutes_ago(1), &[no_quorum]);
    let etcd_failure = || Event::SaveFailed {
        schedule: Some("hourly".into()),
        error: "cannot connect to etcd".into(),
        cause: FailureCause::Etcd,
        again: false,
    };

    let cases: Vec<(&str, Vec<Event>, Vec<&str>)> = vec![
        ("another member is down", vec![members_down(&[0]), quorum(true, 2)], vec!["member.down"]),
        (
            "the own member is down",
            vec![members_down(&[1]), quorum(true, 2), etcd_failure()],
            vec!["member.own_down"],
        ),
        (
            "quorum is lost, and saved all the same",
            vec![members_down(&[0, 2]), quorum(false, 1), suspect],
            vec!["cluster.no_quorum"],
        ),
        (
            "quorum is lost with the own member",
            vec![members_down(&[0, 1]), quorum(false, 1), etcd_failure()],
            vec!["cluster.no_quorum"],
        ),
        (
            "nobody answers",
            vec![members_down(&[0, 1, 2]), Event::Quorum(None), etcd_failure()],
            vec!["member.own_down"],
        ),
        (
            "another reason beside it",
            vec![
                members_down(&[0, 2]),
                quorum(false, 1),
                snapshot_failed("hourly", "store: 403", false),
            ],
            vec!["cluster.no_quorum", "capture.failed"],
        ),
    ];

    for (name, events, expected) in cases {
        let status = healthy_agent();
        events.iter().for_each(|event| status.apply(event, noon()));
        let report = status.report(noon());
        let mut actual = warning_codes(&report);
        actual.sort_unstable_by_key(|code| expected.iter().position(|other| other == code));
        assert_eq!(actual, expected, "{name}: {:#?}", report.warnings);

        // All warnings clear when the cluster recovers.
        status.apply(&Event::Members(members()), noon());
        status.apply(&quorum(true, 3), noon());
        status.apply(&snapshot_saved(Some("hourly"), minutes_ago(0), &[]), noon());
        assert_eq!(warning_codes(&status.report(noon())), [""; 0], "{name} stays");
    }
}

fn lock_event(outcome: ClaimOutcome) -> Event {
    Event::Claim { schedule: "hourly".into(), tick: noon(), outcome, holder: None }
}

#[test]
fn memory_is_bounded() {
    let status = new_agent("a");
    for minute in 0..1000 {
        status.apply(
            &snapshot_failed(&format!("s{minute}"), &"x".repeat(9000), false),
            minutes_ago(1000 - minute),
        );
        status.apply(
            &snapshot_saved(None, minutes_ago(1000 - minute), &[]),
            minutes_ago(1000 - minute),
        );
    }
    let report = status.report(noon());
    assert_eq!(report.timeline.len(), 200);

    let failures =
        (0..1000).map(|number| snapshot_failed(&format!("s{number}"), &"x".repeat(9000), false));
    failures.for_each(|event| status.apply(&event, noon()));
    let report = status.report(noon());
    assert_eq!(report.warnings.len(), 20);
    assert!(serde_json::to_vec(&report).unwrap().len() < 200_000);

    // The failures pushed every snapshot out of the history, but the newest one is still tracked.
    assert!(report.timeline.iter().all(|entry| entry.outcome == TimelineOutcome::Failed));
    assert_eq!(report.newest.id, Some(snapshot_id(minutes_ago(1))));
}

#[test]
fn warnings_are_sorted_by_severity() {
    let report = unhealthy_agent().report(noon());
    assert_eq!(report.warnings[0].code, "store.failed", "the cause before what follows from it");
    let urgent: Vec<bool> = report.warnings.iter().map(|warning| warning.urgent).collect();
    assert!(urgent.is_sorted_by(|a, b| a >= b), "{:?}", warning_codes(&report));
    assert!(!report.ready && !report.newest.on_target);
}

#[test]
fn replication_is_late_when_a_snapshot_waits_longer_than_the_target() {
    let status = healthy_agent();
    let lag_and_warning = || {
        let report = status.report(noon());
        let late_warning =
            report.warnings.iter().find(|warning| warning.code == "copies.late").cloned();
        assert_eq!(report.copies.len(), 1);
        (report.copies[0].lag_seconds, late_warning)
    };

    status.apply(&replica_progress(12, None, None), noon());
    assert_eq!(lag_and_warning(), (0, None));

    status.apply(&replica_progress(60, Some(14), Some("403")), noon());
    assert_eq!(lag_and_warning(), (840, None), "it has a quarter of an hour");

    status.apply(&replica_progress(60, Some(16), Some("403")), noon());
    let (lag, warning) = lag_and_warning();
    let warning = warning.expect("it is late");
    assert_eq!((lag, warning.urgent, warning.since), (960, false, minutes_ago(1)));
    assert!(
        warning.text.to_string().contains("second is behind")
            && warning.text.to_string().ends_with("403.")
    );
    assert!(warning.next.to_string().starts_with("Look at that store."), "{}", warning.next);
    assert!(status.report(noon()).ready, "snapshots are saved all the same");

    status.apply(&Event::CopiesForgotten { repository: "second".to_owned() }, noon());
    assert_eq!(status.report(noon()).copies, []);
}
