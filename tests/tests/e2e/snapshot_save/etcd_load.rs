//! The load that a save puts on etcd.
//!
//! A save must respect its rate limit and its limit on the duration of the read transaction, and
//! must not keep that transaction open while it waits for slow storage. Compaction and
//! defragmentation during a save must not corrupt the snapshot.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use chrono::Utc;
use etcdr_agent::event::Event;
use etcdr_agent::maintenance;
use etcdr_backup::save::{self, AgreementPolicy, AlwaysCommit, Pace, SaveOutcome, SaveRequest};
use etcdr_node::ConnectOptions;
use etcdr_platform::collection::FileSelection;
use etcdr_repository::{Repository, SealOptions, Spool, StoreOptions};
use etcdr_schemas::config::{AgreementConfig, BackOff, DefragmentConfig, SaveConfig};
use etcdr_schemas::units::{Size, Span};
use etcdr_schemas::{ClusterName, Diagnose as _, NoProgress, Progress};
use etcdr_tests::backup::BackupFixture;
use etcdr_tests::etcd::Cluster;
use etcdr_tests::fleet::wait_until;
use etcdr_tests::s3::S3Server;
use etcdr_tests::versions;
use etcdr_tests::wording::wording;
use etcdr_tests::workload::write_bulk;
use etcdr_upkeep::maintenance::{Members, RoundConditions};
use tokio::runtime::Runtime;

/// Starts a member that stores `mebibytes` MiB of incompressible data.
fn start_member_with_bulk_data(backup: &mut BackupFixture, mebibytes: usize) -> Cluster {
    let cluster = Cluster::new(versions::newest(), 1, &PathBuf::from(backup.path("live")));
    write_bulk(&cluster, 77, mebibytes);
    backup.use_cluster(&cluster);
    cluster
}

/// Takes a snapshot in this process, so that the test can set the pace and the spool.
#[expect(clippy::disallowed_methods, reason = "a test is at the edge, as cli is")]
async fn save(
    backup: &BackupFixture,
    store_options: StoreOptions,
    cluster: &Cluster,
    pace: &Arc<Pace>,
    spool: Option<Spool>,
) -> Result<SaveOutcome, etcdr_backup::Error> {
    static NEXT_NONCE: AtomicU32 = AtomicU32::new(0);
    let location = backup.repository.parse().unwrap();
    let repository = Repository::open(&location, &store_options).await.unwrap();
    let recipients = repository.default_recipients().unwrap();

    let request = SaveRequest {
        cluster: ClusterName::default(),
        endpoints: vec![ConnectOptions::new(cluster.endpoint())],
        max_lag: 1000,
        stall_timeout: Duration::from_secs(30),
        seal: SealOptions { workers: 1, spool, ..SealOptions::new(recipients) },
        signing_key: None,
        nonce: NEXT_NONCE.fetch_add(1, Ordering::Relaxed),
        tool_version: "test".to_owned(),
        files: FileSelection::default(),
        trigger: None,
        pace: Some(Arc::clone(pace)),
        agreement: AgreementPolicy::new(&AgreementConfig::default(), true),
    };

    let progress: Arc<dyn Progress> = Arc::new(NoProgress);
    let saved = save::save(&repository, request, None, &Utc::now, &progress, &AlwaysCommit).await?;
    Ok(saved.into_iter().next().unwrap())
}

/// Returns the default capture settings with back-off disabled.
fn save_config() -> SaveConfig {
    let back_off = BackOff { enabled: false, ..BackOff::default() };
    SaveConfig { back_off, ..SaveConfig::default() }
}

/// The bucket accepts no data until the test unblocks it, so the outcome does not depend on the
/// speed of the host.
#[test]
#[ignore = "extended: slow"]
fn spool_ends_read_transaction_before_slow_upload_finishes() {
    let s3 = S3Server::start();
    let env = s3.env(&s3.address);
    let mut backup = BackupFixture::with_repository(&s3.url(), &env);
    let cluster = start_member_with_bulk_data(&mut backup, 56);
    let store_options = || {
        let pairs = env.iter().map(|(name, value)| ((*name).to_owned(), value.clone()));
        StoreOptions::from_variables(pairs)
    };
    let runtime = Runtime::new().unwrap();
    let directory = PathBuf::from(backup.path("spool"));
    std::fs::create_dir(&directory).unwrap();

    // The maximum size of the spool, if there is one, and whether the snapshot fits in it.
    for (max_size, fits) in [(None, false), (Some(256 << 20), true), (Some(1 << 20), false)] {
        let spool = max_size.map(|max_size| Spool { directory: directory.clone(), max_size });
        let pace = Pace::new(&save_config(), None);
        let sent_before = cluster.snapshots_sent();
        let etcd_is_done = || cluster.snapshots_sent() > sent_before;
        s3.quirks.blocked_images.store(0, Ordering::Relaxed);
        s3.quirks.blocks_images.store(true, Ordering::Relaxed);

        std::thread::scope(|scope| {
            let save_thread = scope
                .spawn(|| runtime.block_on(save(&backup, store_options(), &cluster, &pace, spool)));
            let is_blocked = || s3.quirks.blocked_images.load(Ordering::Relaxed) > 0;
            wait_until("the upload is blocked", is_blocked, String::new);
            // The transaction time stops growing when the last byte has arrived from etcd.
            let hold_has_ended = || {
                let before = pace.stream_duration();
                std::thread::sleep(Duration::from_millis(1));
                pace.stream_duration() == before
            };

            if fits {
                wait_until(
                    "the transaction ends",
                    || etcd_is_done() && hold_has_ended(),
                    String::new,
                );
            } else {
                // Long enough for etcd to send the remaining data, if the save were reading it.
                std::thread::sleep(Duration::from_secs(2));
            }

            let ended = (etcd_is_done(), hold_has_ended());
            s3.quirks.blocks_images.store(false, Ordering::Relaxed);
            save_thread.join().unwrap().unwrap();
            assert_eq!(ended, (fits, fits), "with a spool of {max_size:?} bytes");
        });
    }

    let ids = backup.snapshot_ids();
    assert_eq!(ids.len(), 3);
    for id in ids {
        backup.run(&["verify", &id, "--level", "content"]).assert_ok();
    }
    assert_eq!(directory.read_dir().unwrap().count(), 0);
}

#[test]
#[ignore = "extended: slow"]
fn snapshot_is_intact_after_concurrent_compaction_and_defragmentation() {
    let mut backup = BackupFixture::new();
    let cluster = start_member_with_bulk_data(&mut backup, 12);
    let mut save_process = backup.spawn(&["snapshot", "save", "--rate-limit", "4MiB"]);
    let has_started = || cluster.metric(0, "grpc_server_started_total", &["\"Snapshot\""]) > 0.0;
    wait_until("the snapshot starts", has_started, || save_process.log());

    // The stream lasts only three seconds, and must outlast the compaction.
    save_process.signal("STOP");
    let revision = cluster.revision().to_string();
    assert!(save_process.is_running(), "{}", save_process.log());
    cluster.ctl(&["compact", &revision]);
    assert!(save_process.is_running(), "{}", save_process.log());
    save_process.signal("CONT");
    cluster.ctl(&["--command-timeout", "60s", "defrag"]);

    let code = save_process.wait();
    assert!(matches!(code, 0 | 3), "{}", save_process.log());
    backup.run(&["verify", "latest", "--level", "structure"]).assert_ok();
}

/// Runs one round of defragmentation, and returns its messages and events.
fn defragment(members: &Members, situation: RoundConditions) -> (Vec<String>, Vec<Event>) {
    let config = DefragmentConfig { pause: Span::seconds(0), ..DefragmentConfig::default() };
    let mut events = Vec::new();
    let round = Runtime::new().unwrap().block_on(maintenance::defragment(
        members,
        &config,
        &move || situation,
        &mut |event| events.push(event),
    ));
    (round.sentences, events)
}

#[test]
fn defragmentation_is_sequential_ends_with_the_leader_and_needs_all_members() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(versions::newest(), 3, dir.path());
    write_bulk(&cluster, 5, 12);
    cluster.ctl(&["del", "--prefix", "/registry/bulk/"]);
    cluster.ctl(&["compact", "--physical", &cluster.revision().to_string()]);

    let members = Members::new(ConnectOptions::new(cluster.endpoint()));
    let forced = RoundConditions { is_mine: true, saving: false, force: true };
    let (messages, events) = defragment(&members, RoundConditions { force: false, ..forced });
    assert!(
        events.is_empty() && messages == [wording("defragment.not-needed")],
        "{messages:?} {events:?}"
    );

    let (messages, events) = defragment(&members, forced);
    let probed = Runtime::new().unwrap().block_on(members.probe(&[])).unwrap().members;
    let leader =
        probed.iter().find(|member| member.state.as_ref().is_ok_and(etcdr_node::Status::is_leader));
    let mut ids = Vec::new();
    for event in &events {
        let Event::Defragmented { member, result: Ok((before, after)), .. } = event else {
            panic!("{messages:?} {events:?}");
        };
        assert!(*before > 10 << 20 && *after < 4 << 20, "{before} {after}");
        ids.push(*member);
    }
    assert_eq!(ids.len(), 3, "{messages:?}");
    assert_eq!(ids.last().copied(), leader.map(|member| member.id));

    cluster.kill_member(2);
    let (messages, events) = defragment(&members, forced);
    assert!(matches!(events[..], [Event::DefragmentSkipped { .. }]), "{messages:?} {events:?}");
    // The third reason applies if the killed member was the leader and no new one is elected yet.
    let reasons = [
        wording("defragment.member-down"),
        wording("defragment.member-errors"),
        wording("defragment.members-unknown"),
    ];
    assert!(reasons.iter().any(|reason| messages[0].contains(reason)), "{messages:?}");
}

#[test]
fn save_succeeds_with_unusable_spool_directory() {
    let mut backup = BackupFixture::new();
    let cluster = start_member_with_bulk_data(&mut backup, 2);
    let pace = Pace::new(&save_config(), None);
    let spool = Spool { directory: Path::new("/proc/none").to_owned(), max_size: 1 << 20 };
    let runtime = Runtime::new().unwrap();
    runtime.block_on(save(&backup, StoreOptions::default(), &cluster, &pace, Some(spool))).unwrap();
    assert_eq!(backup.snapshot_ids().len(), 1);
}

#[test]
fn save_does_not_exceed_the_rate_limit() {
    let mut backup = BackupFixture::new();
    let _cluster = start_member_with_bulk_data(&mut backup, 16);
    crate::snapshot_save::save_at_normal_priority(&backup);

    let started = Instant::now();
    backup.run(&["snapshot", "save", "--rate-limit", "8MiB"]).assert_ok();
    let seconds = started.elapsed().as_secs_f64();
    // etcd can finish early by the size of the buffers, at most 8 MiB. The save itself cannot,
    // because all data passes through the rate limiter.
    assert!(seconds >= 1.9, "{seconds}");
    backup.run(&["verify", "latest", "--level", "content"]).assert_ok();

    backup.run(&["snapshot", "save", "--rate-limit", "0"]).assert_code(2);
    backup.run(&["snapshot", "save", "--rate-limit", "fast"]).assert_code(2);
}

#[test]
fn save_aborts_and_stores_nothing_if_read_transaction_exceeds_max_hold() {
    let mut backup = BackupFixture::new();
    let cluster = start_member_with_bulk_data(&mut backup, 16);
    let slow =
        SaveConfig { rate_limit: Some(Size::mib(4)), max_hold: Span::seconds(1), ..save_config() };
    let pace = Pace::new(&slow, None);

    let runtime = Runtime::new().unwrap();
    let error = runtime
        .block_on(save(&backup, StoreOptions::default(), &cluster, &pace, None))
        .expect_err("it is too slow");
    assert!(
        !error.is_permanent() && error.diagnosis().next.to_string().contains("spool"),
        "{error}"
    );

    assert_eq!(backup.snapshot_ids(), Vec::<String>::new());
    let leftovers: Vec<_> =
        backup.object_keys().into_iter().filter(|key| key.contains("image")).collect();
    assert_eq!(leftovers, Vec::<String>::new());

    // The save succeeds with the default limits.
    let pace = Pace::new(&save_config(), None);
    runtime.block_on(save(&backup, StoreOptions::default(), &cluster, &pace, None)).unwrap();
    assert_eq!(backup.snapshot_ids().len(), 1);
    assert!(
        pace.stream_duration() > Duration::ZERO && pace.stream_duration() < Duration::from_secs(30)
    );
}
