//! Tests of cluster-wide pauses, with an in-memory repository.

use etcdr_schemas::pause::find_pause;

use super::*;
use crate::claims::tests::{agent, clock, lineage, repository};

fn schedule_names() -> Vec<String> {
    ["hourly", "nightly"].map(str::to_owned).to_vec()
}

fn request<'a>(command: &'a str, configured: &'a [String]) -> SchedulePauseRequest<'a> {
    let (verb, schedule) = command.split_once(' ').unwrap_or((command, ""));
    let schedule = Some(schedule).filter(|name| !name.is_empty());
    SchedulePauseRequest {
        schedule,
        should_pause: verb == "pause",
        configured_schedules: configured,
    }
}

#[test]
fn requests_update_pauses_and_report_changed_schedules() {
    // Columns: the initial pauses (`*` for all schedules), the request, the resulting pauses, and
    // the changed schedules.
    let cases = [
        ("", "pause", "*", "hourly nightly"),
        ("*", "pause", "*", ""),
        ("hourly", "pause", "*", "hourly nightly"),
        ("", "pause hourly", "hourly", "hourly"),
        ("hourly", "pause hourly", "hourly", ""),
        ("*", "pause hourly", "*", ""),
        ("", "pause nosuch", "", ""),
        ("", "resume", "", ""),
        ("*", "resume", "", "hourly nightly"),
        ("hourly", "resume", "", "hourly"),
        ("weekly", "resume", "", "weekly"),
        ("hourly", "resume hourly", "", "hourly"),
        ("weekly", "resume weekly", "", "weekly"),
        ("nightly", "resume hourly", "nightly", ""),
        ("*", "resume hourly", "nightly", "hourly"),
        ("*", "resume nosuch", "*", ""),
    ];

    let configured = schedule_names();
    for (before, command, after, changed) in cases {
        let new_pause = |name: &str| SharedPause {
            schedule: Some(name.to_owned()).filter(|name| name != "*"),
            by: "a".into(),
            since: clock(),
        };
        let before: Vec<_> = before.split_whitespace().map(new_pause).collect();

        let (pauses, names) =
            apply_pause_request(&before, request(command, &configured), "b", clock());
        let paused_names = pauses.iter().map(|pause| pause.schedule.as_deref().unwrap_or("*"));
        assert_eq!(paused_names.collect::<Vec<_>>().join(" "), after, "{before:?} {command}");
        assert_eq!(names.join(" "), changed, "{before:?} {command}");
    }
}

#[tokio::test]
async fn concurrent_pause_requests_all_take_effect() {
    let store = repository().await;
    let cluster = lineage(Some(7));
    let configured = schedule_names();
    let agents: Vec<_> = (0..4).map(agent).collect();
    let commands = ["pause hourly", "pause nightly", "pause hourly", "pause nightly"];

    let writes = agents.iter().zip(commands).map(|(identity, command)| {
        write_pause_change(&store, &cluster, identity, request(command, &configured), clock())
    });
    let changed = futures_util::future::try_join_all(writes).await.unwrap();
    let mut changed: Vec<_> = changed.into_iter().flatten().collect();
    changed.sort_unstable();
    assert_eq!(changed, configured, "each is changed by one of them");

    let pauses = read_schedule_pauses(&store, &cluster).await.unwrap();
    assert!(configured.iter().all(|name| find_pause(&pauses, name).is_some()), "{pauses:?}");
    // Another etcd cluster with the same cluster name is not paused.
    assert_eq!(read_schedule_pauses(&store, &lineage(Some(8))).await.unwrap(), []);

    let resumed =
        write_pause_change(&store, &cluster, &agents[0], request("resume", &configured), clock());
    assert_eq!(resumed.await.unwrap(), configured);
    assert_eq!(read_schedule_pauses(&store, &cluster).await.unwrap(), []);
}
