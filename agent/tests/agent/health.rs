//! Tests that the most severe problem determines the overall health: the page's first card, its
//! color and title, and the output and exit code of `etcdr status`.

use std::time::Duration;

use chrono::TimeDelta;
use etcdr_agent::event::{ArchiveUpdate, Event, FailureCause};
use etcdr_agent::pages;
use etcdr_agent::status::AgentStatus;
use etcdr_backup::archive::ArchiveProgress;
use etcdr_schemas::manifest::Alarm;
use etcdr_schemas::report::{
    CertificateStatus, HealthLevel as Level, HealthState as State, Level as Depth, VerifyVerdict,
};
use etcdr_schemas::{ClusterId, NoticeKind, Quorum, Revision, Subcommand, message};
use etcdr_setup::key_pairs::{KeyFault, KeyPair};
use etcdr_upkeep::maintenance::{ObservedMember, ProbeError};

use crate::samples::{
    catalog, healthy_agent, listed_snapshot, members, minutes_ago, new_agent, noon,
    replica_progress, schedule, snapshot_failed, snapshot_id, snapshot_saved, store_failed,
};

/// Returns a poll result in which the members at `indexes` are unreachable.
fn members_down(indexes: &[usize]) -> Event {
    let mark_if_down = |(index, member): (usize, ObservedMember)| {
        if indexes.contains(&index) {
            ObservedMember {
                state: Err(ProbeError::Unreachable("connection refused".into())),
                ..member
            }
        } else {
            member
        }
    };
    Event::Members(members().into_iter().enumerate().map(mark_if_down).collect())
}

fn quorum(held: bool, answering: u64) -> Event {
    Event::Quorum(Some(Quorum { held, answering, voters: 3 }))
}

fn bucket_gone() -> Event {
    let error = "the bucket of s3://backups/etcd does not exist".to_owned();
    let next = "Check the bucket's name, the region and the endpoint.".into();
    Event::StoreFailed { error, next, write: false, gone: true }
}

fn certificate_expiring_in(days: i64) -> Event {
    let name = "client".to_owned();
    let file = "/etc/etcdr/client.crt".to_owned();
    Event::Certificates(vec![CertificateStatus {
        name,
        file,
        expires_at: noon() + TimeDelta::days(days),
    }])
}

/// A sequence of events applied to a healthy agent, and the expected health.
pub struct Scenario {
    pub name: &'static str,
    events: Vec<Event>,
    state: State,
    level: Level,
    /// Substrings expected in the potential data loss and in the suggested command.
    expected_texts: [&'static str; 2],
}

pub fn scenarios() -> Vec<Scenario> {
    let scenario = |name, events, state, level, expected_texts| Scenario {
        name,
        events,
        state,
        level,
        expected_texts,
    };
    let save = "etcdr snapshot save --agent unix:///run/etcdr/agent.sock";
    let loss = "12 min (snapshot taken at 2026-11-24 11:48:00 UTC)";
    let outage = || vec![members_down(&[0, 1, 2]), Event::Quorum(None)];
    let empty = || catalog(Vec::new(), 0);
    let damaged = VerifyVerdict::Damaged("bytes differ".to_owned());
    let damaged = Event::Verified {
        id: snapshot_id(minutes_ago(72)),
        level: Depth::Object,
        verdict: damaged,
    };
    let rewind = || {
        let mut members = members();
        members.iter_mut().for_each(|member| member.state.as_mut().unwrap().revision = Revision(3));
        Event::Members(members)
    };
    vec![
        scenario("all is well", vec![], State::OnTarget, Level::Good, [loss, ""]),
        scenario("etcd is down", outage(), State::EtcdDown, Level::Lost, [loss, "etcdr recover"]),
        scenario(
            "etcd is down, and the store too",
            [outage(), vec![store_failed("503", false)]].concat(),
            State::EtcdDown,
            Level::Lost,
            [loss, "etcdr recover"],
        ),
        scenario(
            "no quorum",
            vec![members_down(&[0, 2]), quorum(false, 1)],
            State::NoQuorum,
            Level::Lost,
            [loss, "etcdr recover"],
        ),
        scenario(
            "one member is down",
            vec![members_down(&[1]), quorum(true, 2)],
            State::Urgent,
            Level::Urgent,
            [loss, ""],
        ),
        scenario(
            "the bucket is deleted",
            vec![bucket_gone()],
            State::RepositoryGone,
            Level::Lost,
            ["everything", "etcdr snapshot save etcd-now.db"],
        ),
        scenario(
            "the bucket is deleted, and there are copies",
            vec![replica_progress(60, None, None), bucket_gone()],
            State::RepositoryGone,
            Level::Lost,
            ["11:00:00 UTC, in repository second", "--repository second"],
        ),
        scenario(
            "the store is down",
            vec![store_failed("503 SlowDown", false)],
            State::StoreFailed,
            Level::Urgent,
            [loss, "etcdr config check"],
        ),
        scenario(
            "the cluster went back",
            vec![rewind(), rewind()],
            State::WentBack,
            Level::Urgent,
            [loss, "etcdr timeline"],
        ),
        scenario(
            "all snapshots are deleted",
            vec![empty(), Event::SnapshotsMissing(vec!["x is gone".to_owned()])],
            State::SnapshotsMissing,
            Level::Urgent,
            ["everything", "etcdr snapshot list"],
        ),
        scenario(
            "no snapshot",
            vec![empty()],
            State::NoSnapshot,
            Level::Urgent,
            ["everything", save],
        ),
        scenario(
            "the newest is old",
            vec![catalog(vec![listed_snapshot(minutes_ago(217), false)], 1)],
            State::OverTarget,
            Level::Urgent,
            ["3 h 37 min (snapshot taken at 2026-11-24 08:23:00 UTC)", save],
        ),
        scenario("one is damaged", vec![damaged], State::BackupBad, Level::Urgent, [loss, ""]),
        scenario(
            "a capture fails",
            vec![snapshot_failed("hourly", "no room", false)],
            State::Urgent,
            Level::Urgent,
            [loss, "etcdr config check"],
        ),
        scenario(
            "a certificate has 29 days left",
            vec![certificate_expiring_in(29)],
            State::Warning,
            Level::Warning,
            [loss, ""],
        ),
        scenario(
            "it has expired",
            vec![certificate_expiring_in(-1)],
            State::Urgent,
            Level::Urgent,
            [loss, ""],
        ),
        scenario(
            "a schedule is paused",
            vec![Event::Schedules(vec![schedule("hourly", "@hourly", 5, true)])],
            State::Warning,
            Level::Warning,
            [loss, "etcdr agent resume"],
        ),
        scenario("it stops", vec![Event::Stopping], State::CannotSave, Level::Urgent, [loss, ""]),
    ]
}

impl Scenario {
    /// Returns a healthy agent with this scenario's events applied.
    pub fn build_agent(&self) -> AgentStatus {
        let status = healthy_agent();
        self.events.iter().for_each(|event| status.apply(event, noon()));
        status
    }
}

/// Returns the text of a page without its HTML tags.
fn strip_markup(html: &str) -> String {
    let parts = html.split('<').filter_map(|part| part.split_once('>'));
    parts.map(|(_, text)| text).collect::<Vec<_>>().join(" ")
}

#[test]
fn most_severe_problem_determines_health_in_the_report_and_the_page() {
    for scenario in scenarios() {
        let name = scenario.name;
        let report = scenario.build_agent().report(noon());
        let actual = report.health.clone();
        assert_eq!(
            (actual.state, actual.level),
            (scenario.state, scenario.level),
            "{name}: {actual:#?}"
        );

        let [loss, command] = scenario.expected_texts;
        assert!(actual.loss.contains(loss), "{name}: {}", actual.loss);
        assert!(
            actual.command.as_deref().unwrap_or_default().contains(command),
            "{name}: {actual:?}"
        );

        let page = pages::render(&report, &[]);
        assert!(page.contains(&format!("<title>{} · prod-eu", actual.title)), "{name}");
        let class = match actual.level {
            Level::Good => "good",
            Level::Warning => "near",
            Level::Urgent | Level::Lost => "bad",
        };
        assert!(page.contains(&format!("<section class=\"head {class}\">")), "{name}");
        let text = strip_markup(&page);
        let is_healthy = text.contains("Healthy");
        assert_eq!(is_healthy, actual.level == Level::Good, "{name}: {text}");

        let urgent: Vec<bool> = report.warnings.iter().map(|warning| warning.urgent).collect();
        assert!(urgent.is_sorted_by(|a, b| a >= b), "{name}: urgent things stand first");
    }
}

#[test]
fn snapshot_failure_is_no_longer_urgent_once_its_cause_has_ended() {
    let cases = [
        (members_down(&[0, 1, 2]), members_down(&[]), FailureCause::Etcd, false),
        (certificate_expiring_in(-1), certificate_expiring_in(365), FailureCause::Etcd, false),
        (members_down(&[0, 1, 2]), members_down(&[]), FailureCause::Other, true),
        // Nothing shows that the cause has ended.
        (members_down(&[]), members_down(&[]), FailureCause::Etcd, true),
    ];
    for (index, (fault, repair, cause, is_urgent)) in cases.into_iter().enumerate() {
        let status = healthy_agent();
        let error = "the TLS handshake failed".to_owned();
        let failure = Event::SaveFailed { schedule: None, error, cause, again: false };
        for event in [fault, failure, repair] {
            status.apply(&event, noon());
        }
        let warnings = status.report(noon()).warnings;
        assert_eq!(warnings.iter().any(|warning| warning.urgent), is_urgent, "row {index}");
    }
}

#[test]
fn no_forecast_is_shown_while_etcd_refuses_writes() {
    let alarm = Alarm { member_id: members()[0].id, kind: "NOSPACE".to_owned() };
    for left in [None, Some(Duration::from_secs(240))] {
        let status = healthy_agent();
        status.apply(&Event::Alarms(vec![alarm.clone()]), minutes_ago(1));
        status.apply(&Event::Quota { quota: 2 << 30, size: 2000 << 20, left }, noon());
        status.apply(&certificate_expiring_in(-1), noon());

        let report = status.report(noon());
        let text = strip_markup(&pages::render(&report, &[]));
        assert!(text.contains("etcd is refusing writes") && text.contains("Writes refused"));
        assert!(!text.contains("min left") && !report.has_warning(&["quota.soon"]), "{text}");
        assert_eq!(report.quota.unwrap().seconds_left, Some(0));
        assert_eq!(report.health.command.unwrap(), "etcdr recover --reclaim-space");

        status.apply(&Event::Alarms(Vec::new()), noon());
        let report = status.report(noon());
        assert!(report.has_warning(&["quota.soon"]));
        assert_eq!(report.quota.unwrap().seconds_left, left.map(|left| left.as_secs()));
    }
}

/// A storage or etcd error can reach the agent through several events.
#[test]
fn page_shows_each_error_only_once() {
    for (scenario, error) in [
        ("etcd is down", "connection refused"),
        ("the bucket is deleted", "s3://backups/etcd does not exist"),
        ("the store is down", "503 SlowDown"),
    ] {
        let status =
            scenarios().into_iter().find(|other| other.name == scenario).unwrap().build_agent();
        if scenario != "etcd is down" {
            status.apply(&Event::PruneFailed { error: error.to_owned() }, noon());
            status.apply(&Event::Stream(ArchiveUpdate::Failed(error.to_owned())), noon());
        }

        let text = strip_markup(&pages::render(&status.report(noon()), &[]));
        let (shown, _) = text.split_once("Snapshot history").expect("the timeline");
        assert_eq!(shown.matches(error).count(), 1, "{scenario}: {shown}");
    }
}

#[test]
fn the_wording_of_a_warning_changes_neither_the_command_nor_the_markup() {
    let cases = [
        (message!["Run ", Subcommand::Audit, "."], Some("etcdr audit")),
        (message!["A ` and `etcdr prune` come before ", Subcommand::Audit], Some("etcdr audit")),
        (message!["The name `etcdr prune` is taken."], None),
    ];

    for (advice, expected) in cases {
        let status = healthy_agent();
        let fault = KeyFault {
            pair: KeyPair::Signing,
            text: "The key `etcdr prune` is wrong".to_owned(),
            next: advice,
        };
        status.apply(&Event::KeyFaults(vec![fault]), noon());

        let report = status.report(noon());
        let page = pages::render(&report, &[]);
        let health = report.health;
        assert_eq!(health.command.as_deref(), expected);
        assert_eq!(health.suggested_command.map(|command| command.to_string()), health.command);
        assert_eq!(page.contains("<code>etcdr audit</code>"), expected.is_some());
        assert!(!page.contains("<code>etcdr prune"), "{page}");
    }
}

#[test]
fn the_warning_about_a_missing_snapshot_keeps_its_typed_command() {
    let status = healthy_agent();
    let notice = NoticeKind::SnapshotsMissing.with(message!["Run ", Subcommand::RepositoryAccept]);

    status.apply(&Event::SnapshotsMissing(vec![notice.text.to_string()]), noon());
    status.apply(&Event::MissingSnapshotNotices(vec![notice.clone()]), noon());

    let warning = &status.report(noon()).warnings[0];
    assert_eq!((warning.text.clone(), warning.count), (notice.text.clone(), 1));
}

/// Returns an event for a change archive that is complete up to `seconds` before noon.
fn archived(seconds: i64) -> Event {
    let timeline = etcdr_schemas::stream::TimelineId { cluster_id: ClusterId(7), number: 0 };
    let until = Some(noon() - TimeDelta::seconds(seconds));
    let archived = ArchiveProgress {
        timeline,
        durable: Revision(9),
        behind: 0,
        until,
        writes: true,
        compared: None,
        lacks_secret: false,
    };
    Event::Stream(ArchiveUpdate::Archived(archived))
}

#[test]
fn the_page_leads_with_the_age_of_the_newest_usable_recovery_point() {
    let snapshot = "snapshot taken at";
    let archive = "changes archived up to";
    let archive_failed = || Event::Stream(ArchiveUpdate::Failed("503".to_owned()));
    let archive_deleted = || Event::Stream(ArchiveUpdate::Lost("deleted".to_owned()));
    let listed =
        |minutes, suspect| catalog(vec![listed_snapshot(minutes_ago(minutes), suspect)], 1);
    let recent = || listed(12, false);
    let none = "no restorable snapshot";
    let cases = [
        (vec![], "unknown", "not been listed"),
        (vec![store_failed("503", false)], "unknown", "not been listed"),
        (vec![listed(-600, false)], "unknown", "no reliable timestamp"),
        (vec![catalog(Vec::new(), 0)], "everything", none),
        (vec![listed(12, true)], "everything", none),
        (vec![archived(3), catalog(Vec::new(), 0)], "everything", none),
        (vec![recent(), archived(3), bucket_gone()], "everything", "not found"),
        (vec![recent()], "12 min", snapshot),
        (vec![recent(), members_down(&[0, 1, 2])], "12 min", snapshot),
        (vec![recent(), archived(3)], "3 s", archive),
        (vec![recent(), archived(300), archive_failed()], "5 min", archive),
        (vec![recent(), archived(3600), archive_failed()], "12 min", snapshot),
        (vec![recent(), archived(3), archive_deleted()], "12 min", snapshot),
        (vec![recent(), archived(3), Event::Stream(ArchiveUpdate::Off)], "12 min", snapshot),
        (vec![recent(), archived(3), snapshot_saved(None, noon(), &[])], "0 s", snapshot),
        (
            vec![recent(), replica_progress(60, None, None), bucket_gone()],
            "1 h",
            "in repository second",
        ),
    ];

    for (case, (events, amount, basis)) in cases.into_iter().enumerate() {
        let status = new_agent("a");
        status.apply(&Event::Members(members()), noon());
        events.iter().for_each(|event| status.apply(event, noon()));

        let report = status.report(noon());
        let page = pages::render(&report, &[]);
        let (above, rest) = page.split_once("<div class=\"loss\">").expect("the data loss");
        let (shown, _) = rest.split_once("</div>").unwrap();
        assert!(shown.contains(&format!(">{amount}<")) && shown.contains(basis), "{case}: {shown}");
        assert!(above.contains("<p class=\"health\">"), "{case}: the overall health comes first");
        assert!(!above.contains("<h2>") && !above.contains("<dl>"), "{case}: {above}");

        let loss = report.health.loss;
        assert!(loss.starts_with(amount) && loss.contains(basis), "{case}: {loss}");
    }
}

#[test]
fn agent_is_not_healthy_while_archiving_fails() {
    let status = healthy_agent();
    let failed = Event::Stream(ArchiveUpdate::Failed("no leader".to_owned()));
    let steps =
        [(archived(0), State::OnTarget), (failed, State::Warning), (archived(0), State::OnTarget)];

    for (event, expected) in steps {
        status.apply(&event, noon());
        let report = status.report(noon());
        assert!(!report.has_warning(&["stream.late"]));
        assert_eq!(report.health.state, expected);
    }
}

#[test]
fn agent_is_not_healthy_while_it_lacks_the_secret_of_the_timeline() {
    let Event::Stream(ArchiveUpdate::Archived(joined)) = archived(0) else { panic!() };
    let waiting = ArchiveProgress { writes: false, lacks_secret: true, ..joined };

    for end in [ArchiveUpdate::Archived(joined), ArchiveUpdate::Off] {
        let status = healthy_agent();
        status.apply(&Event::Stream(ArchiveUpdate::Archived(waiting)), noon());
        let health = status.report(noon()).health;
        assert_eq!(health.state, State::Warning);
        assert_eq!(health.code.as_deref(), Some("stream.secret_unknown"));

        status.apply(&Event::Stream(end), noon());
        assert_eq!(status.report(noon()).health.state, State::OnTarget);
    }
}

#[test]
fn snapshot_does_not_prolong_a_condition_of_etcd() {
    let alarm = Alarm { member_id: members()[0].id, kind: "NOSPACE".to_owned() };
    let cases = [
        (alarm.notice(), State::OnTarget),
        (NoticeKind::MemberErrors.with("etcd reports: an error"), State::OnTarget),
        (NoticeKind::EtcdV2Keys.with("the snapshot lacks the v2 keys"), State::Warning),
    ];
    for (notice, expected) in cases {
        let status = healthy_agent();
        let Event::Saved(mut saved) = snapshot_saved(None, minutes_ago(1), &[]) else { panic!() };
        saved.notices.push(notice.clone());
        status.apply(&Event::Alarms(vec![alarm.clone()]), minutes_ago(2));
        status.apply(&Event::Saved(saved), minutes_ago(1));
        assert!(status.report(noon()).has_warning(&["etcd.alarm"]));

        status.apply(&Event::Alarms(Vec::new()), noon());
        assert_eq!(status.report(noon()).health.state, expected, "{notice:?}");
    }
}

#[test]
fn deleted_changes_no_longer_count_as_archived() {
    let status = healthy_agent();
    status.apply(&archived(0), noon());

    status.apply(&Event::Stream(ArchiveUpdate::Lost("deleted".to_owned())), noon());

    let report = status.report(noon());
    assert!(report.has_warning(&["stream.late"]));
    let stream = report.stream.unwrap();
    assert_eq!((stream.durable, stream.until), (None, None));
}

#[test]
fn new_agent_is_starting_with_unknown_data_loss() {
    let actual = new_agent("a").report(noon()).health;
    assert_eq!((actual.state, actual.level), (State::Starting, Level::Warning));
    assert!(actual.loss.starts_with("unknown"), "{}", actual.loss);
}
