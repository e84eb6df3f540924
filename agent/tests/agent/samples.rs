//! Test fixtures: sample events, and healthy and unhealthy agents built from those events.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_agent::event::{
    CatalogSummary, CopyFailure, Event, FailureCause, ListedSnapshot, PruneSummary, SavedSnapshot,
    ScheduleState, SnapshotReplication,
};
use etcdr_agent::status::{AgentInfo, AgentStatus, Limits};
use etcdr_backup::save::Stages;
use etcdr_node::Status;
use etcdr_repository::{Candidate, Clusters, ImageBytes, SnapshotTime, VerificationStatus};
use etcdr_schemas::config::Problem;
use etcdr_schemas::manifest::{Alarm, Manifest};
use etcdr_schemas::report::{Level, VerifyVerdict};
use etcdr_schemas::{ClusterId, MemberId, NoticeKind, Quorum, Revision, SnapshotId};
use etcdr_upkeep::maintenance::{ObservedMember, ProbeError};
use serde_json::json;

/// Returns the fixed time that the tests treat as "now".
pub fn noon() -> DateTime<Utc> {
    "2026-11-24T12:00:00Z".parse().unwrap()
}

/// Returns the time `minutes` before [`noon`].
pub fn minutes_ago(minutes: i64) -> DateTime<Utc> {
    noon() - TimeDelta::minutes(minutes)
}

/// Returns the status of an agent that has not emitted any events.
pub fn new_agent(name: &str) -> AgentStatus {
    let info = AgentInfo {
        name: name.to_owned(),
        cluster: "prod-eu".parse().unwrap(),
        repository: Some("s3://backups/etcd".to_owned()),
        admin: Some("unix:///run/etcdr/agent.sock".to_owned()),
        version: "0.1.0".to_owned(),
        started_at: minutes_ago(3 * 24 * 60 + 250),
    };
    let limits = Limits {
        target_age: Duration::from_secs(7200),
        quota_warning: Duration::from_secs(7 * 86_400),
        drill_age: Duration::from_secs(48 * 3600),
        drills: false,
        member_timeout: Duration::from_secs(60),
        store_timeout: Duration::from_secs(3600),
        ambiguous_periods: Vec::new(),
    };
    AgentStatus::new(info, limits)
}

pub fn snapshot_id(at: DateTime<Utc>) -> SnapshotId {
    SnapshotId::new(at, Revision(8_412_345), 0x1a2b_3c4d)
}

pub fn manifest(at: DateTime<Utc>, suspect: &[&str]) -> Manifest {
    let digest = "ab".repeat(32);
    let document = json!({
        "format": 1, "kind": "full", "cluster_id": "7", "id": snapshot_id(at).to_string(),
        "cluster": "prod-eu",
        "members": [], "source": {"endpoint": "https://127.0.0.1:2379"},
        "revision": 8_412_345, "db_size": 512 << 20,
        "started_at": at, "finished_at": at + TimeDelta::milliseconds(9400),
        "image": {
            "key": "prod-eu/images/x.db.zst.age", "plain_size": (512 << 20) + 32,
            "plain_sha256": digest,
            "stored_size": 118 << 20, "stored_sha256": digest, "codec": {}
        },
        "alarms": [], "suspect": suspect, "tool_version": "0.1.0"
    });
    serde_json::from_value(document).expect("a manifest")
}

/// Returns the event for a snapshot taken at `at`. `suspect` lists the reasons why it is suspect.
pub fn snapshot_saved(schedule: Option<&str>, at: DateTime<Utc>, suspect: &[&str]) -> Event {
    let stages = Stages {
        examine: Duration::from_millis(40),
        agreement: Duration::from_millis(900),
        stream: Duration::from_secs(6),
        upload: Duration::from_millis(1200),
        read_back: Duration::from_secs(1),
        commit: Duration::from_millis(60),
    };
    let warnings = suspect.iter().map(|text| NoticeKind::SnapshotSuspect.with((*text).to_owned()));
    let captured = SavedSnapshot {
        schedule: schedule.map(str::to_owned),
        manifest: manifest(at, suspect),
        stages,
        notices: warnings.collect(),
        lineage: None,
        without_quorum: suspect.iter().any(|text| text.starts_with("no quorum")),
        failed_over: false,
    };
    Event::Saved(Box::new(captured))
}

pub fn snapshot_failed(schedule: &str, error: &str, again: bool) -> Event {
    let schedule = Some(schedule.to_owned());
    let error = error.to_owned();
    Event::SaveFailed { schedule, error, cause: FailureCause::Other, again }
}

pub fn store_failed(error: &str, write: bool) -> Event {
    let next = "Check what the credentials may do.".into();
    Event::StoreFailed { error: error.to_owned(), next, write, gone: false }
}

pub fn listed_snapshot(at: DateTime<Utc>, suspect: bool) -> ListedSnapshot {
    let candidate = Candidate {
        id: snapshot_id(at),
        taken: SnapshotTime::saved(&snapshot_id(at), None, noon()),
        cluster_id: Some(ClusterId(7)),
        imported: false,
        lineage: None,
        stored_size: 110 << 20,
        proof: if suspect { VerificationStatus::Suspect } else { VerificationStatus::ReadBack },
    };
    let compared_at = Some(noon() - TimeDelta::hours(5));
    ListedSnapshot { candidate, schedule: Some("hourly".into()), compared_at }
}

/// Returns the event for a listing that contains `newest`, out of `snapshots` in total.
pub fn catalog(newest: Vec<ListedSnapshot>, snapshots: u64) -> Event {
    let candidates: Vec<_> = newest.iter().map(|snapshot| snapshot.candidate).collect();
    let images = ImageBytes { listed: snapshots * (118 << 20), ..ImageBytes::default() };
    let clusters = Clusters::from_snapshots(&candidates);
    Event::Catalog(CatalogSummary {
        snapshots,
        images,
        newest,
        clusters,
        ..CatalogSummary::default()
    })
}

/// Returns a replication event. The replica's newest snapshot is `newest_minutes` old, and a newer
/// snapshot has been waiting for `waiting_minutes`.
pub fn replica_progress(
    newest_minutes: i64,
    waiting_minutes: Option<i64>,
    error: Option<&str>,
) -> Event {
    let failure = error
        .map(|error| CopyFailure { error: error.to_owned(), next: "Look at that store.".into() });
    Event::Copies(SnapshotReplication {
        repository: "second".to_owned(),
        url: "s3://second".to_owned(),
        newest: Some(snapshot_id(minutes_ago(newest_minutes))),
        missing: u64::from(waiting_minutes.is_some()),
        waiting_since: waiting_minutes.map(minutes_ago),
        within: Duration::from_secs(900),
        failure,
    })
}

pub fn member(id: u64, name: &str, leader: bool, own: bool) -> ObservedMember {
    let state = Status {
        version: "3.5.16".into(),
        member_id: MemberId(id),
        leader: Some(MemberId(if leader { id } else { 99 })),
        learner: false,
        db_size: 512 << 20,
        db_size_in_use: 402 << 20,
        quota: None,
        revision: Revision(8_412_377),
        errors: Vec::new(),
        cluster_id: ClusterId(7),
        ..Status::default()
    };
    ObservedMember {
        id: MemberId(id),
        name: name.into(),
        own,
        voter: true,
        client_urls: Vec::new(),
        state: Ok(state),
    }
}

/// Returns three reachable members. The first is the leader, and the second is the local member.
pub fn members() -> Vec<ObservedMember> {
    vec![
        member(0x8e9e_05c5_2164_694d, "etcd-0", true, false),
        member(0x91bc_3c39_8fb3_c146, "etcd-1", false, true),
        member(0xfd42_2379_fda5_0e48, "etcd-2", false, false),
    ]
}

pub fn schedule(name: &str, cron: &str, in_minutes: i64, paused: bool) -> ScheduleState {
    let next = (!paused).then(|| minutes_ago(-in_minutes));
    ScheduleState { name: name.into(), cron: cron.into(), next, paused, paused_for_all: None }
}

/// Returns an agent whose newest snapshot is 12 minutes old and that has no warnings.
pub fn healthy_agent() -> AgentStatus {
    let status = new_agent("etcd-1");
    let pruned = PruneSummary { kept: 96, deleted: 3, swept: 0, bytes: 354 << 20, withheld: 0 };
    status.apply(&Event::Pruned(pruned), minutes_ago(95));

    let hourly = (1..30).map(|hour| listed_snapshot(minutes_ago(hour * 60 + 12), false));
    status.apply(&catalog(hourly.collect(), 96), minutes_ago(30));

    let schedules = vec![
        schedule("hourly", "@hourly", 48, false),
        schedule("nightly", "15 2 * * *", 855, false),
    ];
    status.apply(&Event::Schedules(schedules), minutes_ago(30));

    status.apply(&snapshot_saved(Some("hourly"), minutes_ago(12), &[]), minutes_ago(11));
    let verified = Event::Verified {
        id: snapshot_id(minutes_ago(12)),
        level: Level::Object,
        verdict: VerifyVerdict::Good,
    };
    status.apply(&verified, minutes_ago(11));

    status.apply(&Event::Alarms(Vec::new()), minutes_ago(0));
    let left = Some(Duration::from_secs(41 * 86_400));
    status.apply(&Event::Quota { quota: 2 << 30, size: 512 << 20, left }, minutes_ago(0));
    status.apply(&Event::Members(members()), minutes_ago(0));
    let quorum = Quorum { held: true, answering: 3, voters: 3 };
    status.apply(&Event::Quorum(Some(quorum)), minutes_ago(0));
    status
}

/// Returns an agent with many simultaneous problems. Its name and one error contain HTML markup.
pub fn unhealthy_agent() -> AgentStatus {
    let status = new_agent("etcd-1<script>alert(1)</script>");
    let hourly =
        (3..26).map(|hour| listed_snapshot(minutes_ago(hour * 60 + 37), hour == 9 || hour == 10));
    status.apply(&catalog(hourly.collect(), 24), minutes_ago(217));

    let schedules =
        vec![schedule("hourly", "@hourly", 23, false), schedule("nightly", "15 2 * * *", 0, true)];
    status.apply(&Event::Schedules(schedules), minutes_ago(200));

    for minutes in [157, 97, 37] {
        let error = "the store refused the upload: 403 AccessDenied <img src=x>";
        status.apply(&snapshot_failed("hourly", error, false), minutes_ago(minutes));
    }

    let verdict = VerifyVerdict::Damaged("stored SHA-256 differs from the manifest's".to_owned());
    status.apply(
        &Event::Verified { id: snapshot_id(minutes_ago(277)), level: Level::Object, verdict },
        minutes_ago(20),
    );
    status.apply(&store_failed("403 AccessDenied", false), minutes_ago(2));

    let mut members = members();
    members[0].state = Err(ProbeError::Unreachable("connection refused".into()));
    status.apply(&Event::Members(members), minutes_ago(0));
    let dissent = Event::Dissent {
        members: vec![MemberId(0xfd42_2379_fda5_0e48)],
        revision: Revision(8_412_300),
    };
    status.apply(&dissent, minutes_ago(36));

    let alarm = Alarm { member_id: MemberId(0x91bc_3c39_8fb3_c146), kind: "NOSPACE".into() };
    status.apply(&Event::Alarms(vec![alarm]), minutes_ago(0));
    let left = Some(Duration::from_secs(5 * 3600));
    status.apply(&Event::Quota { quota: 2 << 30, size: 1900 << 20, left }, minutes_ago(0));

    let problems =
        vec![Problem::new("schedules[0].cron", "\"61 * * * *\" is not a cron expression")];
    status.apply(&Event::ReloadRefused { problems }, minutes_ago(9));
    status.apply(&Event::PruneFailed { error: "403 AccessDenied".into() }, minutes_ago(95));
    status
}
