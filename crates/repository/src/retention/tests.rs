//! Example-based and property-based tests of the retention rules.

use etcdr_schemas::Revision;
use etcdr_schemas::hold::Hold;
use etcdr_schemas::units::{Size, Span};
use proptest::prelude::*;

use crate::newest::{SKEW, VerificationStatus};
use crate::retention::*;

fn parse_time(text: &str) -> DateTime<Utc> {
    text.parse().unwrap()
}

fn candidate(time: DateTime<Utc>, nonce: u32, proof: VerificationStatus) -> Candidate {
    let id = SnapshotId::new(time, Revision(1), nonce);
    let taken = SnapshotTime::At(time);
    let cluster_id = Some(ClusterId(7));
    Candidate { id, taken, cluster_id, imported: false, lineage: None, stored_size: 10, proof }
}

/// Runs [`super::decide`], treating snapshots that are dated after `now` as being in the future.
fn decide(
    policy: &Policy,
    now: DateTime<Utc>,
    snapshots: &[Candidate],
    holds: &BTreeMap<SnapshotId, HoldState>,
) -> Vec<RetentionVerdict> {
    let dated = |snapshot: &Candidate| match snapshot.taken {
        SnapshotTime::Unknown => *snapshot,
        _ => Candidate { taken: SnapshotTime::saved(&snapshot.id, None, now), ..*snapshot },
    };
    let snapshots: Vec<_> = snapshots.iter().map(dated).collect();
    super::decide(policy, &snapshots, holds)
}

fn healthy(time: &str) -> Candidate {
    candidate(parse_time(time), 0, VerificationStatus::ReadBack)
}

fn kept_ids(verdicts: &[RetentionVerdict]) -> BTreeSet<SnapshotId> {
    verdicts.iter().filter(|verdict| verdict.keeps()).map(|verdict| verdict.candidate.id).collect()
}

/// Asserts that `retention` keeps exactly the snapshots with the `expected` times, oldest first.
#[track_caller]
fn assert_kept(retention: Retention, now: &str, snapshots: &[Candidate], expected: &[&str]) {
    let verdicts =
        decide(&Policy::new(&retention).unwrap(), parse_time(now), snapshots, &BTreeMap::new());
    let times: Vec<_> = kept_ids(&verdicts).iter().map(SnapshotId::time).collect();
    let expected: Vec<_> = expected.iter().map(|text| parse_time(text)).collect();
    assert_eq!(times, expected, "{retention:?}\n{verdicts:#?}");
    assert!(verdicts.iter().all(|verdict| !verdict.reasons.is_empty()));
}

#[test]
fn each_bucket_keeps_its_newest_snapshot_in_the_policy_time_zone() {
    let daily = |zone: &str| Retention {
        keep_daily: Some(2),
        time_zone: Some(zone.to_owned()),
        ..Retention::default()
    };
    let snapshots =
        ["2026-11-20T22:30:00Z", "2026-11-20T23:30:00Z", "2026-11-21T10:00:00Z"].map(healthy);
    let now = "2026-11-21T12:00:00Z";
    assert_kept(daily("UTC"), now, &snapshots, &["2026-11-20T23:30:00Z", "2026-11-21T10:00:00Z"]);
    // In Berlin, the second snapshot is already on the 21st.
    assert_kept(
        daily("Europe/Berlin"),
        now,
        &snapshots,
        &["2026-11-20T22:30:00Z", "2026-11-21T10:00:00Z"],
    );

    // Weeks start on Monday, and the first days of a year can be in the previous year's last week.
    let snapshots =
        ["2026-12-27T23:00:00Z", "2026-12-28T01:00:00Z", "2027-01-03T01:00:00Z"].map(healthy);
    let weekly = Retention { keep_weekly: Some(5), ..Retention::default() };
    let expected = ["2026-12-27T23:00:00Z", "2027-01-03T01:00:00Z"];
    assert_kept(weekly, "2027-01-04T00:00:00Z", &snapshots, &expected);

    // A period without a snapshot does not count toward the limit.
    let snapshots =
        ["2020-01-01T00:00:00Z", "2023-05-05T00:00:00Z", "2026-01-01T00:00:00Z"].map(healthy);
    let yearly = Retention { keep_yearly: Some(2), ..Retention::default() };
    assert_kept(
        yearly,
        "2026-02-01T00:00:00Z",
        &snapshots,
        &["2023-05-05T00:00:00Z", "2026-01-01T00:00:00Z"],
    );

    let monthly = Retention { keep_monthly: Some(9), ..Retention::default() };
    let snapshots =
        ["2026-01-31T23:59:59Z", "2026-02-01T00:00:00Z", "2026-02-28T00:00:00Z"].map(healthy);
    let expected = ["2026-01-31T23:59:59Z", "2026-02-28T00:00:00Z"];
    assert_kept(monthly, "2026-03-01T00:00:00Z", &snapshots, &expected);
}

#[test]
fn repeated_daylight_saving_hour_forms_two_buckets() {
    let hourly = Retention {
        keep_hourly: Some(9),
        time_zone: Some("Europe/Berlin".to_owned()),
        ..Retention::default()
    };
    // 02:10 and 02:50 in daylight saving time, then 02:20 in standard time.
    let snapshots =
        ["2026-10-25T00:10:00Z", "2026-10-25T00:50:00Z", "2026-10-25T01:20:00Z"].map(healthy);
    let expected = ["2026-10-25T00:50:00Z", "2026-10-25T01:20:00Z"];
    assert_kept(hourly, "2026-10-25T03:00:00Z", &snapshots, &expected);
}

#[test]
fn keep_within_counts_from_the_newest_non_future_snapshot() {
    let within = Retention { keep_within: Some(Span::hours(2).into()), ..Retention::default() };
    let snapshots =
        ["2026-11-20T01:00:00Z", "2026-11-20T03:00:00Z", "2026-11-20T05:00:00Z"].map(healthy);
    let expected = ["2026-11-20T03:00:00Z", "2026-11-20T05:00:00Z"];
    // The last snapshots are kept even if backups stopped long ago.
    assert_kept(within.clone(), "2027-11-20T05:00:00Z", &snapshots, &expected);

    let with_future = [&snapshots[..], &[healthy("2036-11-20T05:00:00Z")]].concat();
    let expected = ["2026-11-20T03:00:00Z", "2026-11-20T05:00:00Z", "2036-11-20T05:00:00Z"];
    assert_kept(within.clone(), "2026-11-20T05:30:00Z", &with_future, &expected);

    // A snapshot that is ahead of the clock by less than the tolerated skew is not in the future.
    assert_kept(
        within,
        "2026-11-20T04:56:00Z",
        &snapshots,
        &["2026-11-20T03:00:00Z", "2026-11-20T05:00:00Z"],
    );
}

#[test]
fn suspect_and_corrupt_snapshots_do_not_displace_healthy_ones() {
    let last = Retention { keep_last: Some(2), ..Retention::default() };
    let unhealthy = |time: &str, proof| candidate(parse_time(time), 0, proof);
    let snapshots = [
        healthy("2026-11-20T00:00:00Z"),
        healthy("2026-11-20T01:00:00Z"),
        healthy("2026-11-20T02:00:00Z"),
        unhealthy("2026-11-20T03:00:00Z", VerificationStatus::Suspect),
        unhealthy("2026-11-20T04:00:00Z", VerificationStatus::Damaged),
        unhealthy("2026-11-20T04:30:00Z", VerificationStatus::Damaged),
    ];
    let expected = [
        "2026-11-20T01:00:00Z",
        "2026-11-20T02:00:00Z",
        "2026-11-20T04:00:00Z",
        "2026-11-20T04:30:00Z",
    ];
    assert_kept(last, "2026-11-20T05:00:00Z", &snapshots, &expected);

    // If no snapshot is healthy, the newest one that is not corrupt is kept.
    let keep_one = Retention { keep_last: Some(1), ..Retention::default() };
    let expected = ["2026-11-20T03:00:00Z", "2026-11-20T04:30:00Z"];
    assert_kept(keep_one, "2026-11-20T05:00:00Z", &snapshots[3..], &expected);
}

#[test]
fn empty_policy_keeps_everything_and_invalid_policy_is_rejected() {
    let snapshots = ["2026-11-20T01:00:00Z", "2026-11-20T03:00:00Z"].map(healthy);
    let no_rules = Retention {
        keep_last: Some(0),
        keep_within: Some(Span::seconds(0).into()),
        ..Retention::default()
    };
    assert_kept(
        no_rules.clone(),
        "2027-01-01T00:00:00Z",
        &snapshots,
        &["2026-11-20T01:00:00Z", "2026-11-20T03:00:00Z"],
    );
    assert!(!Policy::new(&no_rules).unwrap().has_rules());

    let size = Retention { max_total_size: Some(Size(15)), ..Retention::default() };
    assert!(Policy::new(&size).unwrap().has_rules());
    assert_kept(size, "2027-01-01T00:00:00Z", &snapshots, &["2026-11-20T03:00:00Z"]);

    let unknown_zone =
        Retention { time_zone: Some("Mars/Olympus".to_owned()), ..Retention::default() };
    let zero_size = Retention { max_total_size: Some(Size(0)), ..Retention::default() };
    for retention in [unknown_zone, zero_size] {
        let error = Policy::new(&retention).unwrap_err();
        assert!(matches!(error, Error::BadPolicy { .. }), "{error}");
    }
}

const NOW: i64 = 1_795_000_000;

fn arb_proof() -> impl Strategy<Value = VerificationStatus> {
    prop_oneof![
        1 => Just(VerificationStatus::Damaged),
        1 => Just(VerificationStatus::Suspect),
        4 => Just(VerificationStatus::ReadBack),
        2 => Just(VerificationStatus::Audited),
    ]
}

/// Generates snapshots that are mostly from the last few days, with some older and some future
/// ones.
fn arb_snapshots() -> impl Strategy<Value = Vec<Candidate>> {
    let ago = prop_oneof![
        6 => 0..200_000i64,
        3 => 0..40_000_000i64,
        1 => -90_000_000..0i64,
    ];
    let snapshot = (ago, 0u32..3, 0u64..1000, arb_proof()).prop_map(|(ago, nonce, size, proof)| {
        let time = DateTime::from_timestamp(NOW - ago, 0).unwrap();
        Candidate { stored_size: size, ..candidate(time, nonce, proof) }
    });
    let snapshots = prop::collection::vec(snapshot, 0..60);
    snapshots.prop_map(|mut snapshots| {
        snapshots.sort_by_key(|candidate| candidate.id);
        snapshots.dedup_by_key(|candidate| candidate.id);
        snapshots
    })
}

fn arb_retention() -> impl Strategy<Value = Retention> {
    let count = || prop::option::weighted(0.4, 0u32..6);
    let counts = (count(), count(), count(), count(), count(), count());
    let within = prop::option::weighted(0.3, 0u64..400_000);
    let size = prop::option::weighted(0.3, 1u64..20_000);
    let zone = prop::option::of(prop::sample::select(vec!["Europe/Berlin", "Asia/Kolkata", "UTC"]));
    (counts, within, size, zone).prop_map(
        |((last, hour, day, week, month, year), within, size, zone)| Retention {
            keep_last: last,
            keep_hourly: hour,
            keep_daily: day,
            keep_weekly: week,
            keep_monthly: month,
            keep_yearly: year,
            keep_within: within.map(|seconds| Span::seconds(seconds).into()),
            max_total_size: size.map(Size),
            time_zone: zone.map(str::to_owned),
        },
    )
}

/// Computes independently what a rule should keep: groups the snapshots by formatted time, and
/// takes the newest snapshot of each of the last `count` groups.
fn newest_per_group(
    snapshots: &[Candidate],
    count: usize,
    format: &str,
    zone: &str,
) -> BTreeSet<SnapshotId> {
    let zone: Zone = zone.parse().unwrap();
    let mut groups: BTreeMap<String, SnapshotId> = BTreeMap::new();
    for candidate in snapshots {
        let name = zone.local(candidate.id.time()).format(format).to_string();
        let newest = groups.entry(name).or_insert(candidate.id);
        *newest = candidate.id.max(*newest);
    }
    let mut newest: Vec<_> = groups.into_values().collect();
    newest.sort_by(|a, b| b.cmp(a));
    newest.into_iter().take(count).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]

    #[test]
    fn protected_snapshots_are_never_deleted(
        snapshots in arb_snapshots(),
        retention in arb_retention(),
        held in prop::collection::vec(any::<prop::sample::Index>(), 0..4),
    ) {
        let now = DateTime::from_timestamp(NOW, 0).unwrap();
        let policy = Policy::new(&retention).unwrap();
        let mut holds = BTreeMap::new();
        if !snapshots.is_empty() {
            for (n, index) in held.iter().enumerate() {
                let id = index.get(&snapshots).id;
                let state = match n {
                    0 => HoldState::Unreadable("torn".to_owned()),
                    _ => HoldState::Holds(hold(id, None)),
                };
                holds.insert(id, state);
            }
        }

        let verdicts = decide(&policy, now, &snapshots, &holds);
        prop_assert_eq!(verdicts.len(), snapshots.len());
        prop_assert!(verdicts.is_sorted_by(|a, b| a.candidate.id > b.candidate.id));
        prop_assert!(verdicts.iter().all(|verdict| !verdict.reasons.is_empty()));
        let kept = kept_ids(&verdicts);
        prop_assert!(holds.keys().all(|id| kept.contains(id)));
        let past = || snapshots.iter().rev().filter(|snapshot| snapshot.id.time() <= now + SKEW);
        for predicate in [
            (|snapshot: &&Candidate| snapshot.proof.is_healthy()) as fn(&&Candidate) -> bool,
            |snapshot| snapshot.proof == VerificationStatus::Audited,
        ] {
            if let Some(newest) = past().find(predicate) {
                prop_assert!(kept.contains(&newest.id), "{} goes", newest.id);
            }
        }

        prop_assert_eq!(kept.is_empty(), snapshots.is_empty());
        if retention.max_total_size.is_none() {
            let future = snapshots.iter().filter(|snapshot| snapshot.id.time() > now + SKEW);
            prop_assert!(future.into_iter().all(|snapshot| kept.contains(&snapshot.id)));
        }
        if !policy.has_rules() {
            prop_assert_eq!(kept.len(), snapshots.len());
        }

        // Applying the policy a second time deletes nothing more.
        let remaining: Vec<_> =
            snapshots.iter().copied().filter(|snapshot| kept.contains(&snapshot.id)).collect();
        prop_assert_eq!(kept_ids(&decide(&policy, now, &remaining, &holds)), kept);
    }

    /// The verdicts for one etcd cluster do not depend on the snapshots of another.
    #[test]
    fn clusters_are_evaluated_independently(
        snapshots in arb_snapshots(),
        retention in arb_retention(),
        cluster_ids in prop::collection::vec(0u64..3, 60),
    ) {
        let now = DateTime::from_timestamp(NOW, 0).unwrap();
        let retention = Retention { max_total_size: None, ..retention };
        let policy = Policy::new(&retention).unwrap();
        let snapshots: Vec<_> = snapshots.iter().zip(&cluster_ids)
            .map(|(snapshot, id)| Candidate { cluster_id: Some(ClusterId(*id)), ..*snapshot })
            .collect();

        let together = kept_ids(&decide(&policy, now, &snapshots, &BTreeMap::new()));
        let mut separately = BTreeSet::new();
        for id in 0..3 {
            let cluster_snapshots: Vec<_> = snapshots.iter().copied()
                .filter(|snapshot| snapshot.cluster_id == Some(ClusterId(id)))
                .collect();
            let verdicts = decide(&policy, now, &cluster_snapshots, &BTreeMap::new());
            separately.extend(kept_ids(&verdicts));
        }
        prop_assert_eq!(together, separately);
    }

    #[test]
    fn raising_a_keep_count_never_deletes_more(
        snapshots in arb_snapshots(),
        retention in arb_retention(),
        increase in 1u32..5,
        rule_index in 0usize..6,
    ) {
        let now = DateTime::from_timestamp(NOW, 0).unwrap();
        let keep_last = retention.keep_last.or(Some(1)).map(|n| n.max(1));
        let before = Retention { keep_last, max_total_size: None, ..retention };
        let mut after = before.clone();
        let rule = [
            &mut after.keep_hourly, &mut after.keep_daily, &mut after.keep_weekly,
            &mut after.keep_monthly, &mut after.keep_yearly, &mut after.keep_last,
        ].into_iter().nth(rule_index).unwrap();
        *rule = Some(rule.unwrap_or(0) + increase);
        let [before, after] = [before, after].map(|retention| {
            kept_ids(&decide(&Policy::new(&retention).unwrap(), now, &snapshots, &BTreeMap::new()))
        });
        prop_assert!(before.is_subset(&after));
    }

    #[test]
    fn future_snapshot_does_not_affect_other_verdicts(
        snapshots in arb_snapshots(), retention in arb_retention(), ahead in 400i64..900_000_000,
    ) {
        let now = DateTime::from_timestamp(NOW, 0).unwrap();
        let snapshots: Vec<_> =
            snapshots.into_iter().filter(|snapshot| snapshot.id.time() <= now + SKEW).collect();
        let audited = VerificationStatus::Audited;
        prop_assume!(snapshots.iter().any(|snapshot| snapshot.proof == audited));
        let retention = Retention { max_total_size: None, ..retention };
        let policy = Policy::new(&retention).unwrap();

        let without_future = kept_ids(&decide(&policy, now, &snapshots, &BTreeMap::new()));
        let future = candidate(now + Duration::seconds(ahead), 9, VerificationStatus::Audited);
        let with_future = [&snapshots[..], &[future]].concat();
        let mut together = kept_ids(&decide(&policy, now, &with_future, &BTreeMap::new()));
        prop_assert!(together.remove(&future.id));
        prop_assert_eq!(without_future, together);
    }

    #[test]
    fn size_limit_is_met_unless_only_protected_snapshots_remain(
        snapshots in arb_snapshots(), retention in arb_retention(), limit in 1u64..30_000,
    ) {
        let now = DateTime::from_timestamp(NOW, 0).unwrap();
        let retention = Retention { max_total_size: Some(Size(limit)), ..retention };
        let policy = Policy::new(&retention).unwrap();
        let verdicts = decide(&policy, now, &snapshots, &BTreeMap::new());
        let kept: Vec<_> = verdicts.iter().filter(|verdict| verdict.keeps()).collect();
        let total: u64 = kept.iter().map(|verdict| verdict.candidate.stored_size).sum();

        let protected = |verdict: &&RetentionVerdict| {
            verdict.reasons.iter().any(|reason| reason.rule == PruneRule::NewestVerified)
        };
        prop_assert!(total <= limit || kept.iter().all(protected));

        // The size limit deletes the oldest first, so every unprotected snapshot that is kept is
        // newer than those it deleted.
        let by_size = verdicts.iter().filter(|verdict| {
            verdict.reasons.iter().any(|reason| reason.rule == PruneRule::MaxTotalSize)
        });
        let newest_deleted = by_size.map(|verdict| verdict.candidate.id).max();
        let unprotected = kept.iter().filter(|verdict| !protected(verdict));
        let oldest_unprotected = unprotected.map(|verdict| verdict.candidate.id).min();
        if let (Some(deleted), Some(remaining)) = (newest_deleted, oldest_unprotected) {
            prop_assert!(deleted < remaining);
        }
    }

    #[test]
    fn buckets_match_grouping_by_formatted_time(
        snapshots in arb_snapshots(), count in 1usize..6, rule_index in 0usize..4,
        zone in prop::sample::select(vec!["UTC", "Europe/Berlin", "Asia/Kolkata"]),
    ) {
        let now = DateTime::from_timestamp(NOW, 0).unwrap();
        let snapshots: Vec<_> = snapshots.into_iter()
            .filter(|snapshot| snapshot.id.time() <= now)
            .map(|snapshot| Candidate { proof: VerificationStatus::Audited, ..snapshot })
            .collect();

        let number = Some(u32::try_from(count).unwrap());
        let time_zone = Some(zone.to_owned());
        let base = Retention { time_zone, ..Retention::default() };
        let (retention, format) = match rule_index {
            0 => (Retention { keep_daily: number, ..base }, "%Y-%m-%d"),
            1 => (Retention { keep_weekly: number, ..base }, "%G-%V"),
            2 => (Retention { keep_monthly: number, ..base }, "%Y-%m"),
            _ => (Retention { keep_yearly: number, ..base }, "%Y"),
        };
        let policy = Policy::new(&retention).unwrap();
        let kept = kept_ids(&decide(&policy, now, &snapshots, &BTreeMap::new()));
        prop_assert_eq!(kept, newest_per_group(&snapshots, count, format, zone));
    }
}

// Tests with several etcd clusters under one cluster name.

/// Assigns a snapshot to an etcd cluster. Cluster 0 stands for an unknown cluster.
fn in_cluster(cluster: u64, snapshot: Candidate) -> Candidate {
    Candidate { cluster_id: (cluster > 0).then_some(ClusterId(cluster)), ..snapshot }
}

fn imported(snapshot: Candidate) -> Candidate {
    Candidate { imported: true, ..snapshot }
}

fn undated(snapshot: Candidate) -> Candidate {
    Candidate { taken: SnapshotTime::Unknown, ..imported(snapshot) }
}

fn on_day_1(hour: u32) -> Candidate {
    healthy(&format!("2026-11-20T{hour:02}:00:00Z"))
}

fn on_day_2(hour: u32) -> Candidate {
    healthy(&format!("2026-11-21T{hour:02}:00:00Z"))
}

fn suspect(snapshot: Candidate) -> Candidate {
    Candidate { proof: VerificationStatus::Suspect, ..snapshot }
}

fn keep_last(count: u32) -> Retention {
    Retention { keep_last: Some(count), ..Retention::default() }
}

#[test]
fn rules_apply_per_cluster_and_keep_its_newest_healthy_snapshot() {
    let size = Retention { max_total_size: Some(Size(1)), ..Retention::default() };
    let within = Retention { keep_within: Some(Span::hours(1).into()), ..Retention::default() };
    let saved = |cluster, hour| in_cluster(cluster, on_day_1(hour));

    // Each case has a name, a policy, the snapshots, and the times of the kept snapshots in hours
    // since the start of day 1.
    let cases: [(&str, Retention, Vec<Candidate>, &[u32]); 9] = [
        (
            "two live clusters: three of each",
            keep_last(1),
            vec![saved(7, 1), saved(8, 2), saved(7, 3), saved(8, 4)],
            &[3, 4],
        ),
        (
            "four of one do not delete the only one of the other",
            keep_last(3),
            vec![saved(7, 1), saved(8, 2), saved(8, 3), saved(8, 4), saved(8, 5)],
            &[1, 3, 4, 5],
        ),
        (
            "before and after a restore",
            keep_last(1),
            vec![saved(7, 1), saved(7, 2), saved(8, 3)],
            &[2, 3],
        ),
        (
            "the newest sound one of each, though a suspect one is newer",
            keep_last(1),
            vec![
                saved(7, 1),
                in_cluster(7, suspect(on_day_1(2))),
                saved(8, 3),
                in_cluster(8, suspect(on_day_1(4))),
            ],
            &[1, 2, 3, 4],
        ),
        (
            "back from the newest of each",
            within,
            vec![saved(7, 1), saved(7, 2), saved(7, 3), in_cluster(8, on_day_2(1))],
            &[2, 3, 25],
        ),
        (
            "a limit of size leaves the newest of each",
            size,
            vec![saved(7, 1), saved(7, 2), saved(8, 3), saved(8, 4)],
            &[2, 4],
        ),
        (
            "an imported file of another cluster takes no place",
            keep_last(1),
            vec![saved(7, 1), imported(saved(8, 2))],
            &[1, 2],
        ),
        (
            "files without a time take no place from dated ones, and the rules count among them",
            keep_last(1),
            vec![saved(7, 1), saved(7, 2), undated(saved(7, 3)), undated(saved(7, 4))],
            &[2, 4],
        ),
        (
            "those whose cluster nobody knows are one more",
            keep_last(1),
            vec![saved(0, 1), saved(0, 2), saved(7, 3), saved(7, 4)],
            &[2, 4],
        ),
    ];
    for (name, retention, snapshots, expected) in cases {
        assert_kept_hours(name, &retention, &snapshots, expected);
    }
}

/// Asserts the times of the kept snapshots, in hours since the start of day 1.
fn assert_kept_hours(name: &str, retention: &Retention, snapshots: &[Candidate], expected: &[u32]) {
    let policy = Policy::new(retention).unwrap();
    let verdicts = decide(&policy, parse_time("2026-11-22T00:00:00Z"), snapshots, &BTreeMap::new());
    let start = parse_time("2026-11-20T00:00:00Z");
    let kept = kept_ids(&verdicts);
    let hours = kept.iter().map(|id| u32::try_from((id.time() - start).num_hours()).unwrap());
    let hours: Vec<_> = hours.collect();
    assert_eq!(hours, expected, "{name}\n{verdicts:#?}");
}

// Tests with holds.

fn hold(id: SnapshotId, expires_at: Option<DateTime<Utc>>) -> Hold {
    let reason = "an incident".to_owned();
    let extra = serde_json::Map::new();
    Hold {
        snapshot: id,
        reason,
        by: None,
        created_at: id.time(),
        expires_at,
        stream: None,
        holders: Vec::new(),
        of_archive: Some(false),
        extra,
    }
}

#[test]
fn active_and_unreadable_holds_protect_but_expired_holds_do_not() {
    let policy = Policy::new(&Retention { keep_last: Some(1), ..Retention::default() }).unwrap();
    let snapshots: Vec<_> =
        (1..=5).map(|hour| healthy(&format!("2026-11-20T0{hour}:00:00Z"))).collect();
    let now = parse_time("2026-11-21T00:00:00Z");
    let holds = BTreeMap::from([
        (snapshots[0].id, HoldState::Holds(hold(snapshots[0].id, None))),
        (snapshots[1].id, HoldState::Unreadable("not JSON".to_owned())),
        (snapshots[2].id, HoldState::Expired(hold(snapshots[2].id, Some(now)))),
    ]);
    let verdicts = decide(&policy, now, &snapshots, &holds);
    let expected: BTreeSet<_> = [snapshots[0].id, snapshots[1].id, snapshots[4].id].into();
    assert_eq!(kept_ids(&verdicts), expected);
    let expired = verdicts.iter().find(|verdict| verdict.candidate.id == snapshots[2].id).unwrap();
    let rules: Vec<_> = expired.reasons.iter().map(|reason| reason.rule).collect();
    assert_eq!(rules, [PruneRule::Unneeded, PruneRule::HoldExpired]);
    assert!(expired.reasons[1].detail.contains("an incident"));
    assert!(hold(snapshots[0].id, Some(now)).is_active(now - Duration::seconds(1)));
    assert!(!hold(snapshots[0].id, Some(now)).is_active(now));
}

proptest! {
    #[test]
    fn copies_of_a_save_share_one_place_in_every_rule(
        copy_counts in prop::collection::vec(1..4u32, 1..20),
        keep_last in 0..8u32,
        keep_daily in 1..4u32,
    ) {
        let start = parse_time("2026-11-20T00:00:00Z");
        let mut saves = Vec::new();
        for (index, count) in (0..).zip(copy_counts) {
            let time = start + Duration::hours(7 * index);
            let copy = |nonce| candidate(time, nonce, VerificationStatus::ReadBack);
            saves.push((0..count).map(copy).collect::<Vec<_>>());
        }
        let (keep_last, keep_daily) = (Some(keep_last), Some(keep_daily));
        let policy = Policy::new(&Retention { keep_last, keep_daily, ..Retention::default() });
        let policy = policy.unwrap();

        let originals: Vec<_> = saves.iter().map(|copies| copies[0]).collect();
        let kept = kept_ids(&super::decide(&policy, &originals, &BTreeMap::new()));
        let kept_saves = saves.iter().filter(|copies| kept.contains(&copies[0].id));
        let expected: BTreeSet<_> = kept_saves.flatten().map(|copy| copy.id).collect();

        let policy = policy.with_copies(&saves);
        let verdicts = super::decide(&policy, &saves.concat(), &BTreeMap::new());
        prop_assert_eq!(kept_ids(&verdicts), expected);
    }
}
