//! Tests the content of the status page, and the HTTP server over a real socket.

use std::sync::Arc;
use std::time::Duration;

use chrono::TimeDelta;
use etcdr_agent::event::{ArchiveUpdate, Event};
use etcdr_agent::metrics::Metrics;
use etcdr_agent::pages::{self, Pages};
use etcdr_agent::status::AgentStatus;
use etcdr_backup::archive::{ArchiveProgress, ArchivedTimes};
use etcdr_repository::DeletedSnapshot;
use etcdr_schemas::report::{PeriodKind, TimelinePeriod};
use etcdr_schemas::{ClusterId, Revision};
use etcdr_upkeep::maintenance::ProbeError;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

use crate::health::scenarios;
use crate::samples::{
    catalog, healthy_agent, listed_snapshot, members, minutes_ago, new_agent, noon, snapshot_id,
    store_failed, unhealthy_agent,
};

#[test]
fn page_describes_the_health_in_words() {
    let page = pages::render(&healthy_agent().report(noon()), &[]);
    for text in [
        "12 min ago",
        "Healthy",
        "target age 2 h",
        "Ready",
        "next snapshot in 48 min",
        "41 d left",
        "Passed",
        "s3://backups/etcd",
    ] {
        assert!(page.contains(text), "no {text:?} in\n{page}");
    }
    assert!(!page.contains("class=\"warn\""));

    let page = pages::render(&unhealthy_agent().report(noon()), &[]);
    for text in
        ["Storage error", "Not ready", "request failed: 403", "Urgent", "Unreachable", "Paused"]
    {
        assert!(page.contains(text), "no {text:?} in\n{page}");
    }

    assert!(pages::render(&new_agent("a").report(noon()), &[]).contains("not known yet"));
}

#[test]
fn page_has_no_card_without_a_value() {
    let mut report = healthy_agent().report(noon());
    assert!(pages::render(&report, &[]).contains("Last verification"));
    report.last_verify = None;
    let page = pages::render(&report, &[]);
    assert!(page.contains("etcd quota") && !page.contains("Last verification"), "{page}");

    assert!(!pages::render(&new_agent("a").report(noon()), &[]).contains("class=\"cards\""));
}

#[test]
fn pruned_snapshots_do_not_appear_as_an_outage_in_the_chart() {
    let age_line = |page: &str| {
        let start = page.find("<polyline class=\"saw\"").expect("the line of ages");
        page[start..].split('>').next().unwrap().to_owned()
    };
    let hourly = |range: std::ops::Range<i64>| -> Vec<_> {
        range.map(|hour| listed_snapshot(minutes_ago(hour * 60), false)).collect()
    };

    let complete = new_agent("a");
    let pruned = new_agent("a");
    for status in [&complete, &pruned] {
        status.apply(&Event::Members(members()), noon());
        status.apply(&catalog(hourly(1..12), 11), minutes_ago(5));
    }

    let Event::Catalog(mut after) = catalog(hourly(1..3), 2) else { panic!() };
    let deleted = (3..12)
        .map(|hour| DeletedSnapshot { id: snapshot_id(minutes_ago(hour * 60)), cluster_id: None });
    after.deleted = deleted.collect();
    pruned.apply(&Event::Catalog(after), noon());
    let [complete, pruned] =
        [complete, pruned].map(|status| pages::render(&status.report(noon()), &[]));
    assert_eq!(age_line(&complete), age_line(&pruned));
    assert!(pruned.contains("deleted: 9,") && pruned.contains("class=\"gone\""));

    // Without deletion log entries, the snapshots count as lost, which does appear as an outage.
    let lost = new_agent("a");
    lost.apply(&catalog(hourly(1..3), 2), noon());
    assert_ne!(age_line(&pages::render(&lost.report(noon()), &[])), age_line(&complete));

    // Snapshots of another cluster under the same name do not count as this cluster's backups.
    let other = new_agent("a");
    other.apply(&Event::Members(members()), noon());
    let mut mixed = hourly(1..12);
    for snapshot in mixed.iter_mut().step_by(2) {
        snapshot.candidate.cluster_id = Some(ClusterId(8));
    }
    other.apply(&catalog(mixed, 11), noon());
    let page = pages::render(&other.report(noon()), &[]);
    assert_ne!(age_line(&page), age_line(&complete));
    assert!(page.contains("Multiple etcd clusters"), "{page}");
}

/// Returns an agent that archives changes, with a gap ten hours ago and one lag spike.
fn archiving_agent() -> AgentStatus {
    let status = healthy_agent();
    let period = |kind, from, to| TimelinePeriod {
        kind,
        from: minutes_ago(from),
        to: minutes_ago(to),
        first: None,
        last: None,
        set_back: false,
        snapshots: Vec::new(),
        held: Vec::new(),
        drilled: Vec::new(),
    };
    let periods = vec![
        period(PeriodKind::Changes, 5000, 600),
        period(PeriodKind::Gap, 600, 500),
        period(PeriodKind::Changes, 500, 5),
    ];

    for minute in (0..700).rev() {
        let now = minutes_ago(minute);
        let lag_seconds = if minute == 300 { 90 } else { 3 + minute / 5 % 7 };
        let until = Some(now - TimeDelta::seconds(lag_seconds));
        let timeline = etcdr_schemas::stream::TimelineId { cluster_id: ClusterId(1), number: 0 };
        let archived = ArchiveProgress {
            timeline,
            durable: Revision(8_412_399),
            behind: 0,
            until,
            writes: true,
            compared: None,
            lacks_secret: false,
        };
        status.apply(&Event::Stream(ArchiveUpdate::Archived(archived)), now);
    }
    status
        .apply(&Event::Stream(ArchiveUpdate::Kept(ArchivedTimes { periods, lost: None })), noon());
    status
}

#[test]
fn page_shows_archive_lag_and_gaps() {
    assert!(!pages::render(&healthy_agent().report(noon()), &[]).contains("Change archive"));
    let status = archiving_agent();
    let report = status.report(noon());
    let stream = report.stream.as_ref().unwrap();
    assert_eq!(stream.lag.len(), 141, "one for each five minutes, and the last have begun");
    assert_eq!(stream.lag.iter().map(|lag| lag.seconds).max(), Some(90));

    let page = pages::render(&report, &[]);
    for text in ["current lag 3 s", "maximum lag 90 s", "1 gap,", "class=\"hole\" y=\"72\""] {
        assert!(page.contains(text), "no {text:?} in\n{page}");
    }
    // The bar extends to the latest archived change, not only to the last listing.
    assert!(page.contains("to 2026-11-24 11:59:57"), "{page}");

    status.apply(&Event::Stream(ArchiveUpdate::Failed("no <room>".to_owned())), noon());
    let page = pages::render(&status.report(noon()), &[]);
    assert!(page.contains("Not archiving</span></span><span>no &lt;room"), "{page}");
}

#[test]
fn page_shows_how_far_back_the_backups_go_and_their_whole_size() {
    let status = archiving_agent();
    let Event::Catalog(mut listing) = catalog(Vec::new(), 8) else { panic!() };
    listing.oldest = Some(snapshot_id(minutes_ago(30 * 24 * 60)));
    status.apply(&Event::Catalog(listing), noon());
    let render = || pages::render(&status.report(noon()), &[]);
    assert!(render().contains("944.00 MiB without the change archive"), "{}", render());

    status.apply(&Event::OtherSize(80 << 20), noon());
    let page = render();
    for text in [
        "Snapshots go back to</dt><dd>2026-10-25 12:00:00 UTC",
        "recovery goes back to</dt><dd>2026-11-21 00:40:00 UTC",
        "(3 d 11 h ago, with 1 gap)",
        "1.00 GiB, of which 80.00 MiB change archive",
    ] {
        assert!(page.contains(text), "no {text:?} in\n{page}");
    }
}

#[test]
fn page_does_not_report_etcd_as_reachable_while_a_member_is_down() {
    let status = healthy_agent();
    assert!(pages::render(&status.report(noon()), &[]).contains("are reachable"));

    let mut members = members();
    members[2].state = Err(ProbeError::Unreachable("connection refused".into()));
    status.apply(&Event::Members(members), noon());
    let page = pages::render(&status.report(noon()), &[]);
    assert!(page.contains("snapshots can be taken") && !page.contains("are reachable"));
    assert!(page.contains("Member etcd-2 is unreachable: connection refused"), "{page}");
}

#[test]
fn page_escapes_untrusted_text_and_loads_no_resources() {
    let page = pages::render(&unhealthy_agent().report(noon()), &[]);
    assert!(page.contains("&lt;script&gt;alert(1)&lt;/script&gt;"));
    assert!(!page.contains("<script") && !page.contains("<img"), "{page}");

    // The page loads no external resources.
    for fetch in ["=\"http", "<link", "src=\"", "url(", "@import"] {
        assert!(!page.contains(fetch), "{fetch} in\n{page}");
    }
}

struct TestServer {
    address: String,
    stop: Option<oneshot::Sender<()>>,
    task: tokio::task::JoinHandle<()>,
}

async fn start_server(status: AgentStatus) -> TestServer {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (stop, stopped) = oneshot::channel();
    let pages = Pages {
        status: Arc::new(status),
        metrics: Arc::new(Metrics::new()),
        clock: Arc::new(noon),
        hosts: vec!["backups.example.com".to_owned()],
    };
    let task = tokio::spawn(pages::serve(listener, pages, async {
        let _ = stopped.await;
    }));
    TestServer { address, stop: Some(stop), task }
}

async fn request(server: &TestServer, method_and_path: &str) -> String {
    request_with_host(server, method_and_path, "localhost").await
}

async fn request_with_host(server: &TestServer, method_and_path: &str, host: &str) -> String {
    let mut stream = TcpStream::connect(&server.address).await.unwrap();
    let message =
        format!("{method_and_path} HTTP/1.1\r\nhost: {host}\r\nconnection: close\r\n\r\n");
    stream.write_all(message.as_bytes()).await.unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).await.unwrap();
    String::from_utf8(response).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn endpoints_accept_only_get_and_head() {
    let mut server = start_server(healthy_agent()).await;
    for (path, kind) in [
        ("/", "text/html"),
        ("/metrics", "application/openmetrics-text"),
        ("/livez", "text/plain"),
        ("/readyz", "text/plain"),
        ("/status.json", "application/json"),
    ] {
        let response = request(&server, &format!("GET {path}")).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
        assert!(response.contains(&format!("content-type: {kind}")), "{path}: {response}");
        assert!(response.contains("content-security-policy: default-src 'none'"));
        assert!(response.contains("x-content-type-options: nosniff"));
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        assert!(!body.is_empty());

        let head = request(&server, &format!("HEAD {path}")).await;
        assert!(head.starts_with("HTTP/1.1 200") && head.ends_with("\r\n\r\n"), "{head}");

        for method in ["POST", "PUT", "DELETE", "PATCH", "OPTIONS"] {
            let response = request(&server, &format!("{method} {path}")).await;
            assert!(response.starts_with("HTTP/1.1 405"), "{method} {path}: {response}");
        }
    }

    assert!(request(&server, "GET /other").await.starts_with("HTTP/1.1 404"));
    server.stop.take().unwrap().send(()).unwrap();
    tokio::time::timeout(Duration::from_secs(90), server.task).await.unwrap().unwrap();
    assert!(TcpStream::connect(&server.address).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn readyz_fails_with_reasons_while_livez_succeeds() {
    let status = healthy_agent();
    let mut unreachable = members();
    for member in &mut unreachable {
        member.state = Err(ProbeError::Unreachable("refused\r\nx: y".into()));
    }
    status.apply(&Event::Members(unreachable), noon());
    status.apply(&store_failed("503", false), noon());
    let server = start_server(status).await;

    let ready = request(&server, "GET /readyz").await;
    assert!(ready.starts_with("HTTP/1.1 503"), "{ready}");
    let (_, body) = ready.split_once("\r\n\r\n").unwrap();
    assert_eq!(body.lines().count(), 2, "{body:?}");
    assert_eq!(body.matches("`etcdr recover`").count(), 1, "{body:?}");
    assert!(request(&server, "GET /livez").await.starts_with("HTTP/1.1 200"));
}

/// The clock stands still, so no timeout of the server can free a connection.
#[tokio::test(start_paused = true)]
async fn stalled_clients_do_not_block_other_requests() {
    // Tokio advances a paused clock only while no blocking task runs.
    let (_clock_guard, test_ended) = std::sync::mpsc::sync_channel::<()>(0);
    tokio::task::spawn_blocking(move || test_ended.recv_timeout(Duration::from_secs(90)));

    let server = start_server(healthy_agent()).await;
    let mut idle = Vec::new();
    for n in 0..200 {
        let mut stream = TcpStream::connect(&server.address).await.unwrap();
        // Half of the clients send an incomplete request.
        if n % 2 == 0 {
            stream.write_all(b"GET /livez HTTP/1.1\r\nhost: ").await.unwrap();
        }
        idle.push(stream);
    }

    for path in ["/livez", "/readyz", "/metrics"] {
        // Allow one second, like a kubelet probe. That is shorter than the header read timeout.
        let method_and_path = format!("GET {path}");
        let pending = request(&server, &method_and_path);
        let response = tokio::time::timeout(Duration::from_secs(1), pending).await;
        assert!(response.expect("an answer").starts_with("HTTP/1.1 200"), "{path}");
    }

    let mut large = TcpStream::connect(&server.address).await.unwrap();
    let head = format!("GET / HTTP/1.1\r\nhost: x\r\na: {}\r\n\r\n", "x".repeat(100_000));
    let _ = large.write_all(head.as_bytes()).await;
    let mut response = Vec::new();
    let _ = large.read_to_end(&mut response).await;
    assert!(!response.starts_with(b"HTTP/1.1 200"));
}

/// Simulates DNS rebinding, in which `evil.example` resolves to 127.0.0.1.
#[tokio::test(flavor = "multi_thread")]
async fn loopback_server_rejects_unknown_host_names() {
    let server = start_server(healthy_agent()).await;
    for path in ["/", "/status.json", "/metrics", "/livez", "/readyz"] {
        for host in ["localhost", "127.0.0.1:2383", "[::1]", "backups.example.com"] {
            let response = request_with_host(&server, &format!("GET {path}"), host).await;
            assert!(response.starts_with("HTTP/1.1 200"), "{host} {path}: {response}");
        }
        for host in ["evil.example", "evil.example:2383", "localhost.evil.example"] {
            let response = request_with_host(&server, &format!("GET {path}"), host).await;
            assert!(response.starts_with("HTTP/1.1 421"), "{host} {path}: {response}");
            assert!(
                response.contains("agent.http_hosts") && !response.contains("s3://"),
                "{response}"
            );
        }
    }
}

/// Writes sample pages for manual review if `ETCDR_SHOW_PAGES` names a directory.
#[test]
fn write_sample_pages() {
    let Some(dir) = std::env::var_os("ETCDR_SHOW_PAGES") else { return };
    let dir = std::path::Path::new(&dir);
    let bad = ("bad", unhealthy_agent());
    let new = ("new", new_agent("etcd-1"));
    let scenarios = scenarios().into_iter().map(|scenario| (scenario.name, scenario.build_agent()));
    for (name, status) in scenarios.chain([bad, new, ("archiving", archiving_agent())]) {
        let file = dir.join(format!("{}.html", name.replace([' ', ','], "-")));
        std::fs::write(file, pages::render(&status.report(noon()), &[])).unwrap();
    }
}
