//! Tests storing drill reports, rejecting invalid or forged reports, and notifying the webhook.

use std::sync::{Arc, Mutex};

use chrono::{DateTime, TimeDelta, TimeZone as _, Utc};
use etcdr_backup::reports::drills::{self, StoredDrills};
use etcdr_repository::{Location, PublicKey, Repository, SigningKey, StoreOptions, layout, sign};
use etcdr_schemas::report::{DrillReport, DrillVerdict, Named as _};
use etcdr_schemas::{ClusterName, DrillId};
use etcdr_setup::settings::Settings;
use object_store::memory::InMemory;
use object_store::{ObjectStoreExt, PutPayload};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use crate::support::AgeKeys;

/// Returns the JSON report of a successful drill. `time` must be close to the real time, which the
/// in-memory backend uses for modification times.
pub(crate) fn report(repository: &Repository, time: DateTime<Utc>, summary: &str) -> Value {
    let drill = DrillId::new(time, 7);
    json!({
        "schema": "etcdr/drill/v1",
        "drill": drill.to_string(), "repository_id": repository.id(), "cluster": "default",
        "verdict": "proven", "summary": summary, "tool_version": "0.1.0",
        "started_at": time, "ended_at": time + TimeDelta::seconds(40),
        "scenarios": [{
            "scenario": "latest", "verdict": "proven", "summary": summary, "members": 3,
            "snapshot": {
                "id": crate::support::id_at_hour(1).to_string(), "revision": 1001,
                "taken_at": time, "db_size": 1
            },
            "checks": [], "steps": [{"step": "fetch", "seconds": 40.0}], "rto_seconds": 40.0
        }]
    })
}

/// An in-memory repository and the current time.
struct Fixture {
    store: Arc<InMemory>,
    repository: Repository,
    now: DateTime<Utc>,
}

impl Fixture {
    async fn new() -> Self {
        let store = Arc::new(InMemory::new());
        let repository = crate::support::init_test_repository(store.clone(), &AgeKeys::new()).await;
        // Take the current time from the storage backend's clock.
        let info = store.head(&layout::REPOSITORY.into()).await.unwrap();
        Self { store, repository, now: info.last_modified }
    }

    fn hours_ago(&self, hours: i64) -> DateTime<Utc> {
        self.now - TimeDelta::hours(hours)
    }

    /// Stores arbitrary bytes under the report key of the drill at `time`.
    async fn put(&self, time: DateTime<Utc>, bytes: Vec<u8>) {
        let key = layout::report(&ClusterName::default(), DrillId::new(time, 7));
        self.store.put(&key, PutPayload::from(bytes)).await.unwrap();
    }

    async fn write(&self, report: &Value, key: Option<&SigningKey>) {
        let parsed: DrillReport = serde_json::from_value(report.clone()).unwrap();
        let json = serde_json::to_vec(&parsed.clone().report()).unwrap();
        let cluster = ClusterName::default();
        self.repository.write_report(&cluster, parsed.drill, json.into(), key).await.unwrap();
    }

    async fn read(
        &self,
        repository: &Repository,
        keys: &[PublicKey],
        max_reports: usize,
    ) -> StoredDrills {
        let cluster = ClusterName::default();
        let listed = repository.reports(&cluster).await.unwrap();
        drills::read(repository, &cluster, &listed, keys, max_reports, self.now).await.unwrap()
    }
}

/// A modification that makes a report invalid.
type Tamper = fn(&mut Value);

fn accepted_summaries(stored: &StoredDrills) -> Vec<&str> {
    stored.history.drills.iter().map(|drill| drill.summary.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn foreign_and_implausible_reports_are_skipped() {
    let fixture = Fixture::new().await;
    let good = report(&fixture.repository, fixture.hours_ago(30), "the true one");
    fixture.write(&good, None).await;

    let hostile: [(&str, Tamper); 9] = [
        ("for cluster other", |report| report["cluster"] = "other".into()),
        ("in repository f", |report| report["repository_id"] = "f".repeat(32).into()),
        ("written as 2000", |report| report["drill"] = "20000101T000000Z-00000007".into()),
        ("report schema", |report| report["schema"] = "etcdr/drill/v9".into()),
        ("not a valid report", |report| report["scenarios"] = "<script>".into()),
        ("in the future", |report| report["ended_at"] = "2100-01-01T00:00:00Z".into()),
        ("end time is before", |report| report["ended_at"] = "2000-01-01T00:00:00Z".into()),
        ("implausible duration", |report| report["scenarios"][0]["rto_seconds"] = json!(1e300)),
        ("summary is too long", |report| report["summary"] = "x".repeat(1 << 20).into()),
    ];
    for (hour, (_, tamper)) in (1..).zip(&hostile) {
        let time = fixture.hours_ago(hour);
        let mut report = report(&fixture.repository, time, "a hostile one");
        tamper(&mut report);
        fixture.put(time, report.to_string().into_bytes()).await;
    }
    fixture.put(fixture.hours_ago(20), vec![b' '; 100 << 20]).await;

    // Add more reports dated in the future than are ever read.
    for day in 1..200 {
        let time = fixture.now + TimeDelta::days(day);
        fixture
            .put(time, report(&fixture.repository, time, "to come").to_string().into_bytes())
            .await;
    }

    let stored = fixture.read(&fixture.repository, &[], 20).await;
    assert_eq!(accepted_summaries(&stored), ["the true one"]);
    assert_eq!(stored.newest.unwrap().summary, "the true one");
    let reasons: Vec<_> =
        stored.history.doubtful.iter().map(|report| report.reason.as_str()).collect();
    for (expected, _) in hostile {
        assert!(reasons.iter().any(|reason| reason.contains(expected)), "{expected}: {reasons:#?}");
    }
    assert!(reasons.iter().any(|reason| reason.contains("larger") || reason.contains("bytes")));
    assert!(reasons.len() < 30 && reasons.iter().all(|reason| reason.len() < 500), "{reasons:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_reports_signed_by_trusted_keys_are_accepted() {
    let fixture = Fixture::new().await;
    let pairs = [sign::generate().unwrap(), sign::generate().unwrap(), sign::generate().unwrap()];
    let secret = |index: usize| SigningKey::parse(&pairs[index].secret_file, "s").unwrap();
    let public = |index: usize| PublicKey::parse(&pairs[index].public_file, "p").unwrap();
    let signers = [("nobody", None), ("snapshots", Some(0)), ("drills", Some(1)), ("x", Some(2))];
    for (hour, (name, signer)) in (1..).zip(signers) {
        let report = report(&fixture.repository, fixture.hours_ago(hour), name);
        fixture.write(&report, signer.map(secret).as_ref()).await;
    }

    let strict = fixture.repository.clone().with_public_key(public(0));
    let cases: [(&Repository, Vec<PublicKey>, &[&str]); 4] = [
        (&fixture.repository, vec![], &["nobody", "snapshots", "drills", "x"]),
        (&fixture.repository, vec![public(1)], &["drills"]),
        (&strict, vec![], &["snapshots"]),
        (&strict, vec![public(1)], &["snapshots", "drills"]),
    ];
    for (repository, keys, expected) in cases {
        let stored = fixture.read(repository, &keys, 20).await;
        assert_eq!(accepted_summaries(&stored), expected);
        assert_eq!(stored.history.doubtful.len(), 4 - expected.len());
    }

    // Replace a signed report, and leave its signature in place.
    let key = layout::report(&ClusterName::default(), DrillId::new(fixture.hours_ago(3), 7));
    let forged = report(&fixture.repository, fixture.hours_ago(3), "forged");
    fixture.store.put(&key, forged.to_string().into()).await.unwrap();
    assert_eq!(accepted_summaries(&fixture.read(&strict, &[public(1)], 20).await), ["snapshots"]);
    assert_eq!(fixture.read(&strict, &[], 1).await.history.earlier, 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn signed_report_that_an_earlier_version_redacted_is_read() {
    let fixture = Fixture::new().await;
    let pair = sign::generate().unwrap();
    let key = SigningKey::parse(&pair.secret_file, "s").unwrap();
    let time = fixture.hours_ago(1);
    let whole = report(&fixture.repository, time, "\"http://h?key=1\" failed");
    let spoiled = whole.to_string().replace("key=1\\", "key=…").replace("00000000", "…");
    let spoiled = spoiled.replace("\"default\"", "\"de…\"");
    assert!(serde_json::from_str::<Value>(&spoiled).is_err(), "{spoiled}");

    let (cluster, drill) = (ClusterName::default(), DrillId::new(time, 7));
    let written = fixture.repository.write_report(&cluster, drill, spoiled.into(), Some(&key));
    written.await.unwrap();

    let keys = [PublicKey::parse(&pair.public_file, "p").unwrap()];
    let stored = fixture.read(&fixture.repository, &keys, 20).await;
    let expected = serde_json::from_str(&whole.to_string().replace("key=1", "key=…")).unwrap();
    assert_eq!(stored.newest, Some(expected), "{:?}", stored.history.doubtful);
}

/// Starts a webhook server that responds with `codes` in order, and then with 200. Returns its URL
/// and the requests that it receives.
async fn start_webhook(codes: &'static [u16]) -> (String, Arc<Mutex<Vec<String>>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/secret-path", listener.local_addr().unwrap());
    let requests = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&requests);

    tokio::spawn(async move {
        for code in codes.iter().chain(std::iter::repeat(&200)) {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            loop {
                let mut buffer = [0; 4096];
                let read = stream.read(&mut buffer).await.unwrap();
                request.extend(&buffer[..read]);
                let text = String::from_utf8_lossy(&request);
                let Some((head, body)) = text.split_once("\r\n\r\n") else { continue };
                let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
                if body.len() >= length.unwrap().parse().unwrap() {
                    break;
                }
            }

            received.lock().unwrap().push(String::from_utf8(request).unwrap());
            let response =
                format!("HTTP/1.1 {code} x\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    });
    (url, requests)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_drill_stores_a_signed_report_and_notifies_once_per_change() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let location = Location::directory(dir.path().join("repository"));
    let options = StoreOptions::default();
    let info = crate::support::test_repository_info(&AgeKeys::new());
    let repository = Repository::init(&location, &options, info).await.unwrap();

    let (url, requests) = start_webhook(&[503, 429, 200, 404]).await;
    let pair = sign::generate().unwrap();
    for (name, text) in
        [("url", format!("{url}\n")), ("key", pair.secret_file), ("pub", pair.public_file)]
    {
        std::fs::write(path(name), text).unwrap();
    }
    let config = etcdr_schemas::config::parse(json!({
        "repository": {"url": format!("file://{}", path("repository"))},
        "drills": {"signing_key": path("key"), "public_keys": [path("pub")]},
        "notify": {"url_file": path("url"), "retry_for": "20s"},
    }));

    let settings = Settings { config: config.unwrap(), ..Settings::default() };
    let now = Utc.timestamp_opt(std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64, 0);
    let now = now.unwrap();

    let drills = [
        // The notification is delivered on the third attempt.
        ("backup_bad", 3, Some("backup_bad"), ""),
        ("backup_bad", 0, Some("backup_bad"), ""),
        // The webhook rejects the notification permanently, so the next drill sends it again.
        ("not_carried_out", 1, Some("backup_bad"), "responded with 404"),
        ("not_carried_out", 1, Some("not_carried_out"), ""),
        ("proven_with_warnings", 1, Some("proven_with_warnings"), ""),
        ("proven", 0, Some("proven_with_warnings"), ""),
    ];
    for (minute, (verdict, calls, notified, warning)) in (0..).zip(drills) {
        let time = now - TimeDelta::minutes(30 - minute);
        let mut report = report(&repository, time, "ASIAPACIFICPRODUCTION lacks pg://a:b@c");
        report["verdict"] = verdict.into();

        let before = requests.lock().unwrap().len();
        let report = serde_json::from_value(report).unwrap();
        let concluded = drills::conclude(&settings, &repository, report, &|| 9).await;

        assert_eq!(requests.lock().unwrap().len() - before, calls, "{verdict} at {minute}");
        assert_eq!(concluded.report.notified.map(DrillVerdict::name), notified);
        let texts: Vec<_> =
            concluded.notices.iter().map(|notice| notice.text.to_string()).collect();
        let warnings = texts.join("\n");
        assert!(warnings.contains(warning) && warnings.is_empty() == warning.is_empty());
        assert!(!warnings.contains("secret-path"), "{warnings}");
    }

    let cluster = ClusterName::default();
    let stored = drills::read_for_cluster(&settings, &repository, &cluster, 20, now).await.unwrap();
    assert_eq!((stored.history.drills.len(), stored.history.doubtful.len()), (6, 0));

    let requests = requests.lock().unwrap();
    let key = |request: &String| {
        let line = request.lines().find(|line| line.starts_with("idempotency-key: "));
        line.unwrap().to_owned()
    };
    assert!(key(&requests[0]) == key(&requests[2]) && key(&requests[2]) != key(&requests[3]));

    let (_, body) = requests[0].split_once("\r\n\r\n").unwrap();
    let notice: Value = serde_json::from_str(body).unwrap();
    assert_eq!(notice["schema"], "etcdr/drill-notice/v1");
    assert_eq!(notice["event"], "backup_bad");
    assert_eq!(
        notice["text"],
        "etcd cluster default: the backup failed its restore drill. Result: \
         ASIAPACIFICPRODUCTION lacks pg://a:b@c"
    );
    assert_eq!(stored.newest.unwrap().summary, "ASIAPACIFICPRODUCTION lacks pg://a:b@c");
}

#[tokio::test(flavor = "multi_thread")]
async fn failure_to_store_or_notify_does_not_change_the_verdict() {
    let fixture = Fixture::new().await;
    let config = etcdr_schemas::config::parse(json!({
        "drills": {"signing_key": "/no/such/key"}, "notify": {"url_file": "/no/such/file"},
    }));
    let settings = Settings { config: config.unwrap(), ..Settings::default() };
    let mut bad = report(&fixture.repository, fixture.hours_ago(1), "x");
    bad["verdict"] = "backup_bad".into();
    let bad: DrillReport = serde_json::from_value(bad).unwrap();

    let concluded = drills::conclude(&settings, &fixture.repository, bad.clone(), &|| 9).await;
    assert_eq!((concluded.report, concluded.notices.len()), (bad, 2), "{:?}", concluded.notices);
}
