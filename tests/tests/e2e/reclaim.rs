//! Reclaiming space in real clusters that have reached a small quota.

use std::sync::Mutex;

use etcdr_node::{Client, ConnectOptions, Error as NodeError};
use etcdr_schemas::{Diagnose as _, Revision};
use etcdr_setup::support::stop::StopFlag;
use etcdr_tests::etcd::{Cluster, ClusterSettings};
use etcdr_tests::test_each_version;
use etcdr_tests::versions::{EtcdVersion, newest};
use etcdr_tests::wording::wording_with;
use etcdr_upkeep::Error;
use etcdr_upkeep::maintenance::reclaim::{Failure, Outcome, Request, reclaim};
use tempfile::TempDir;
use tokio::runtime::Runtime;

const QUOTA_BYTES: u64 = 4 << 20;
const VALUE_BYTES: usize = 32 << 10;

/// An etcd cluster with a backend quota that is small enough to fill quickly.
pub(crate) struct SmallCluster {
    pub(crate) cluster: Cluster,
    runtime: Runtime,
    _dir: TempDir,
}

impl SmallCluster {
    pub(crate) fn new(version: &EtcdVersion, members: usize, flags: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut server_args = vec![format!("--quota-backend-bytes={QUOTA_BYTES}")];
        // etcd checks the quota against the size at the last commit.
        server_args.push("--backend-batch-limit=1".to_owned());
        server_args.extend(flags.iter().map(|flag| (*flag).to_owned()));

        let extra = ClusterSettings { server_args, ..ClusterSettings::default() };
        let cluster = Cluster::with_settings(version, members, dir.path(), extra);
        Self { cluster, runtime: Runtime::new().unwrap(), _dir: dir }
    }

    fn client(&self, member: usize) -> Client {
        let options = ConnectOptions::new(&self.cluster.endpoints[member]);
        self.runtime.block_on(Client::connect(&options)).unwrap()
    }

    /// Writes until etcd raises the NOSPACE alarm. `key_for` maps the current revision to the next
    /// key.
    pub(crate) fn fill_quota(&self, key_for: impl Fn(i64) -> String) {
        let client = self.client(0);
        let mut revision = self.cluster.revision();
        for _ in 0..1000 {
            let writer = client.writer();
            match self.runtime.block_on(writer.put(key_for(revision), vec![7; VALUE_BYTES], 0)) {
                Ok(written) => revision = written.0,
                Err(_) if self.has_alarm("NOSPACE") => return,
                Err(_) => {}
            }
        }
        panic!("etcd raised no alarm");
    }

    fn has_alarm(&self, kind: &str) -> bool {
        self.cluster.ctl(&["alarm", "list"]).contains(kind)
    }

    /// Runs the `reclaim` operation, and returns its outcome and the steps that it reported.
    /// `archived` is the last revision in the change archive, if there is one.
    fn reclaim(&self, archived: Option<i64>) -> (Result<Outcome, Error>, Vec<String>) {
        let request = Request {
            connect: ConnectOptions::new(self.cluster.endpoint()),
            archived: archived.map(Revision),
            quota: None,
        };

        let steps = Mutex::new(Vec::new());
        let record_step = |step| steps.lock().unwrap().push(step);
        let outcome = self.runtime.block_on(reclaim(&request, &StopFlag::default(), &record_step));
        (outcome, steps.into_inner().unwrap())
    }

    fn compact_revision(&self) -> Option<i64> {
        let revision = self.runtime.block_on(self.client(0).compact_revision(None));
        revision.unwrap().map(|revision| revision.0)
    }

    fn status(&self, member: usize) -> Result<etcdr_node::Status, NodeError> {
        self.runtime.block_on(self.client(member).status())
    }
}

test_each_version!(every_member_shrinks_and_writes_are_accepted_again);
fn every_member_shrinks_and_writes_are_accepted_again(version: &EtcdVersion) {
    let small = SmallCluster::new(version, 3, &[]);
    small.fill_quota(|_| "/hot".to_owned());
    let archived = small.cluster.revision() - 3;
    let leader = (0..3).find(|member| small.status(*member).unwrap().is_leader()).unwrap();

    let (outcome, steps) = small.reclaim(Some(archived));

    assert_eq!(outcome.unwrap(), Outcome::Reclaimed);
    assert_eq!(steps.len(), 5, "{steps:?}");
    assert!(
        steps[3].starts_with(&wording_with("recover.step-defragmented", &[&format!("m{leader}")])),
        "{steps:?}"
    );
    assert_eq!(small.compact_revision(), Some(archived));
    assert_eq!(small.cluster.revision(), archived + 3, "no key is written");
    for member in 0..3 {
        let size = small.status(member).unwrap().db_size;
        assert!(size < QUOTA_BYTES / 8, "m{member} has {size} bytes");
    }
    assert!(!small.has_alarm("NOSPACE"));
    small.cluster.ctl(&["put", "/after", "1"]);

    let (repeated, _) = small.reclaim(Some(archived));
    assert_eq!(repeated.unwrap(), Outcome::Reclaimed);
}

#[test]
#[ignore = "extended: a slow compaction"]
fn defragmentation_waits_for_a_compaction_that_is_still_running() {
    let version = newest();
    let prefix = if version.number < (3, 6, 0) { "experimental-" } else { "" };
    let small = SmallCluster::new(version, 3, &[&format!("--{prefix}compaction-batch-limit=1")]);
    small.fill_quota(|_| "/hot".to_owned());
    // Each member now removes one revision every 10 ms, as after an interrupted run.
    small.cluster.ctl(&["compact", &small.cluster.revision().to_string()]);

    let (outcome, steps) = small.reclaim(None);

    assert_eq!(outcome.unwrap(), Outcome::Reclaimed);
    for member in 0..3 {
        assert!(small.status(member).unwrap().db_size < QUOTA_BYTES / 8, "{steps:?}");
    }
}

#[test]
fn alarm_stays_while_the_change_archive_or_live_data_needs_the_space() {
    let small = SmallCluster::new(newest(), 1, &[]);
    // Defragmentation alone frees some pages, so the quota is refilled until none are left.
    let fill_completely = |key: &dyn Fn(i64) -> String, archived| {
        let mut outcomes = (0..10).map(|_| {
            small.fill_quota(key);
            small.reclaim(archived).0
        });
        outcomes.find(|outcome| !matches!(outcome, Ok(Outcome::Reclaimed))).unwrap()
    };

    let behind = fill_completely(&|_| "/hot".to_owned(), Some(2));
    assert!(matches!(behind, Err(Error::Reclaim(Failure::ArchiveBehind { .. }))), "{behind:?}");
    assert_eq!(small.compact_revision(), Some(2));
    assert!(small.has_alarm("NOSPACE"));

    let full = fill_completely(&|number| format!("/registry/secrets/shop/{number}"), None);
    let Ok(Outcome::LiveDataFillsQuota { quota, size, largest_prefixes }) = full else {
        panic!("{full:?}");
    };
    assert_eq!(quota, QUOTA_BYTES);
    assert_eq!(size, small.status(0).unwrap().db_size);
    assert_eq!(largest_prefixes[0].0, "/registry/secrets/");
    assert!((QUOTA_BYTES / 2..size).contains(&largest_prefixes[0].1), "{largest_prefixes:?}");
    assert!(small.has_alarm("NOSPACE"));
}

#[test]
#[ignore = "extended: three members"]
fn nothing_is_changed_while_a_member_is_unreachable() {
    let mut small = SmallCluster::new(newest(), 3, &[]);
    small.fill_quota(|_| "/hot".to_owned());
    let follower = (1..3).find(|member| !small.status(*member).unwrap().is_leader()).unwrap();
    small.cluster.kill_member(follower);

    let (outcome, steps) = small.reclaim(None);

    let Err(Error::Reclaim(Failure::Unreachable { member, .. })) = outcome else {
        panic!("{outcome:?}");
    };
    assert_eq!(member, format!("m{follower}"));
    assert_eq!(steps, [""; 0]);
    assert_eq!(small.compact_revision(), None);
    assert!(small.has_alarm("NOSPACE"));
}

#[test]
fn corrupt_alarm_is_never_disarmed() {
    let small = SmallCluster::new(newest(), 1, &[]);
    small.fill_quota(|_| "/hot".to_owned());
    raise_corrupt_alarm(small.cluster.endpoint(), small.status(0).unwrap().member_id.0);

    let (outcome, steps) = small.reclaim(None);

    assert!(matches!(outcome, Err(Error::Reclaim(Failure::Unhealthy(_)))), "{outcome:?}");
    assert_eq!(steps, [""; 0]);
    assert!(small.has_alarm("CORRUPT") && small.has_alarm("NOSPACE"));
}

/// Raises a CORRUPT alarm through etcd's JSON gateway, because etcdctl cannot raise alarms.
fn raise_corrupt_alarm(endpoint: &str, member: u64) {
    use std::io::{Read as _, Write as _};

    let body = format!(r#"{{"action":"ACTIVATE","memberID":"{member}","alarm":"CORRUPT"}}"#);
    let head = format!("POST /v3/maintenance/alarm HTTP/1.0\r\nContent-Length: {}", body.len());
    let mut stream = std::net::TcpStream::connect(endpoint.trim_start_matches("http://")).unwrap();
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.contains("CORRUPT"), "{response}");
}

#[test]
fn failed_request_does_not_report_etcd_as_unmodified() {
    let mut small = SmallCluster::new(newest(), 1, &[]);
    small.cluster.kill();

    let (outcome, _) = small.reclaim(None);

    let Err(error @ Error::Reclaim(Failure::Etcd(_))) = outcome else { panic!("{outcome:?}") };
    assert_eq!(error.diagnosis().safe, Failure::Interrupted.diagnosis().safe);
}
