//! The requests of a revert, as a mock of the API server receives them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use etcdr_schemas::report::RevertOutcome;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use super::{id, object};
use crate::{History, Kubeconfig, ObjectId, Request, Revert, Version, Writers};

/// What the mock has seen.
#[derive(Default)]
struct Log {
    /// The time, the request line and the body of each write.
    writes: Vec<(Instant, String, Value)>,
    in_flight: usize,
    most_in_flight: usize,
}

fn live() -> Value {
    let mut live = object(&json!({"x": 1}), &json!({"kubectl": {"f:x": {}}}));
    live["metadata"]["resourceVersion"] = "7".into();
    live
}

/// Serves one request. The first write is throttled.
async fn serve(stream: TcpStream, log: Arc<Mutex<Log>>) {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await.unwrap() == 0 {
            return;
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |text| text.parse().unwrap())];
    stream.read_exact(&mut body).await.unwrap();

    let mut status = "200 OK";
    {
        let mut log = log.lock().unwrap();
        log.in_flight += 1;
        log.most_in_flight = log.most_in_flight.max(log.in_flight);
        if !head.starts_with("GET") {
            if log.writes.is_empty() {
                status = "429 Too Many Requests\r\nRetry-After: 1";
            }
            let line = head.lines().next().unwrap().to_owned();
            log.writes.push((Instant::now(), line, serde_json::from_slice(&body).unwrap()));
        }
    }
    tokio::time::sleep(Duration::from_millis(20)).await;
    log.lock().unwrap().in_flight -= 1;

    let body = live().to_string();
    let headers = format!("Connection: close\r\nContent-Length: {}", body.len());
    let response = format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{body}");
    stream.write_all(response.as_bytes()).await.unwrap();
}

#[tokio::test]
async fn dry_runs_of_deletions_are_guarded_bounded_and_throttled() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let server = format!("http://{}", listener.local_addr().unwrap());
    let log = Arc::<Mutex<Log>>::default();
    let shared = Arc::clone(&log);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, Arc::clone(&shared)));
        }
    });

    let file = tempfile::NamedTempFile::new().unwrap();
    let config = json!({"current-context": "a",
        "clusters": [{"name": "a", "cluster": {"server": server}}],
        "contexts": [{"name": "a", "context": {"cluster": "a"}}]});
    std::fs::write(&file, config.to_string()).unwrap();
    let kubeconfig = Kubeconfig { path: Some(file.path().into()), ..Kubeconfig::default() };
    let api = kubeconfig.connect().await.unwrap();

    let mut selected = Vec::new();
    for number in 0..50 {
        let id = ObjectId { name: format!("n{number}"), ..id("configmaps") };
        let mut history = History::new(id, Version::Absent);
        history.push(Version::Object(live()), &Writers::tools());
        selected.push(history);
    }
    let namespace_uids = BTreeMap::from([("a".into(), BTreeSet::from(["u".into()]))]);
    let (related, writers) = (Vec::new(), Writers::tools());
    let mut revert =
        Revert::new(Request { selected, related, namespace_uids, writers, names_kinds: false });
    revert.preview(&api).await.unwrap();
    assert!(revert.steps.iter().all(|step| step.outcome == RevertOutcome::Planned));

    let log = log.lock().unwrap();
    assert!(log.most_in_flight <= 16, "{}", log.most_in_flight);
    assert_eq!(log.writes.len(), 51);
    for (_, line, body) in &log.writes {
        assert!(line.starts_with("DELETE /api/v1/namespaces/a/configmaps/n"), "{line}");
        assert_eq!(body["dryRun"], json!(["All"]));
        assert_eq!(body["preconditions"], json!({"uid": "u", "resourceVersion": "7"}));
    }
    let (throttled_at, line, _) = &log.writes[0];
    let (retried_at, ..) = log.writes[1..].iter().find(|(_, other, _)| other == line).unwrap();
    assert!(*retried_at - *throttled_at >= Duration::from_secs(1));
}
