//! Tests the parsing of schedules and the computation of their ticks.

use chrono::{TimeZone as _, Timelike as _, Weekday};
use etcdr_schemas::config::{CompactConfig, DefragmentConfig};
use proptest::prelude::*;

use super::*;

fn cluster() -> ClusterName {
    ClusterName::default()
}

fn schedule(cron: &str, zone: &str) -> Schedule {
    Schedule::plain("s", cron, zone, &cluster()).unwrap_or_else(|error| panic!("{cron}: {error}"))
}

fn utc(text: &str) -> DateTime<Utc> {
    text.parse().unwrap()
}

/// Asserts that the ticks following `after` are `expected` in local time, and that
/// `last_at_or_before` is consistent with them.
fn assert_ticks(cron: &str, zone: &str, after: &str, expected: &[&str]) {
    let schedule = schedule(cron, zone);
    let time_zone: Zone = zone.parse().unwrap();
    let mut now = utc(after);
    let mut actual = Vec::new();

    for _ in expected {
        let tick = schedule.next_after(now).unwrap();
        assert_eq!(schedule.last_at_or_before(tick), Some(tick), "{cron} {tick}");
        let previous = schedule.last_at_or_before(tick - TimeDelta::seconds(1));
        assert!(previous.is_some_and(|previous| previous <= now), "{cron} {tick} {previous:?}");
        actual.push(time_zone.local(tick).format("%m-%d %H:%M%:z").to_string());
        now = tick;
    }
    assert_eq!(actual, expected, "{cron} in {zone}");
}

#[test]
fn weekday_numbers_and_names_follow_standard_cron() {
    use Weekday::{Fri, Mon, Sat, Sun, Thu, Tue, Wed};
    let table: [(&str, &[Weekday]); 16] = [
        ("0", &[Sun]),
        ("1", &[Mon]),
        ("2", &[Tue]),
        ("3", &[Wed]),
        ("4", &[Thu]),
        ("5", &[Fri]),
        ("6", &[Sat]),
        ("7", &[Sun]),
        ("sun,WED", &[Sun, Wed]),
        ("Tuesday", &[Tue]),
        ("1-5", &[Mon, Tue, Wed, Thu, Fri]),
        ("5-7", &[Sun, Fri, Sat]),
        ("FRI-SUN", &[Sun, Fri, Sat]),
        ("*/2", &[Sun, Tue, Thu, Sat]),
        ("1/3", &[Mon, Thu]),
        ("sun-sun", &[Sun]),
    ];

    for (field, expected) in table {
        let schedule = schedule(&format!("0 0 * * {field}"), "UTC");
        // 2026-11-21 is a Saturday.
        let mut now = utc("2026-11-21T12:00:00Z");
        let mut actual = Vec::new();
        while let Some(tick) =
            schedule.next_after(now).filter(|tick| *tick < utc("2026-11-28T12:00:00Z"))
        {
            actual.push(tick.weekday());
            now = tick;
        }

        actual.sort_by_key(Weekday::num_days_from_sunday);
        assert_eq!(actual, expected, "{field}");
    }
}

#[test]
fn step_as_long_as_its_field_selects_the_first_value() {
    let table = [
        ("0 */24 * * *", "0 0 * * *"),
        ("*/60 * * * *", "0 * * * *"),
        ("5/60 0-23/24 * * *", "5 0 * * *"),
        ("0 3-9/24,12 * * *", "0 3,12 * * *"),
        ("*/24 0 * * *", "0,24,48 0 * * *"),
        ("0 0 */31 */12 *", "0 0 1 1 *"),
    ];
    for (cron, same) in table {
        assert_eq!(parse_cron_fields(cron), Ok(parse_cron_fields(same).unwrap()), "{cron}");
    }
}

#[test]
fn expressions_and_shorthands_follow_standard_cron() {
    let from = "2026-01-30T23:59:30Z";
    assert_ticks("*/20 * * * *", "UTC", from, &["01-31 00:00+00:00", "01-31 00:20+00:00"]);
    assert_ticks("5 4 * * *", "UTC", from, &["01-31 04:05+00:00", "02-01 04:05+00:00"]);
    assert_ticks("0 0 31 * *", "UTC", from, &["01-31 00:00+00:00", "03-31 00:00+00:00"]);
    assert_ticks("0 0 1 JAN,jul *", "UTC", from, &["07-01 00:00+00:00", "01-01 00:00+00:00"]);
    // If both day fields are restricted, either may match: the 13th, and every Friday.
    assert_ticks(
        "0 0 13 * 5",
        "UTC",
        "2026-02-07T00:00:00Z",
        &["02-13 00:00+00:00", "02-20 00:00+00:00"],
    );
    assert_ticks(
        "0 0 12 * 5",
        "UTC",
        "2026-02-07T00:00:00Z",
        &["02-12 00:00+00:00", "02-13 00:00+00:00"],
    );
    // A field that starts with `*` is unrestricted, even with a step, so both fields must match.
    assert_ticks(
        "0 0 */2 * 5",
        "UTC",
        "2026-02-07T00:00:00Z",
        &["02-13 00:00+00:00", "02-27 00:00+00:00"],
    );
    assert_ticks("0 0 29 2 *", "UTC", from, &["02-29 00:00+00:00", "02-29 00:00+00:00"]);
    assert_ticks("@hourly", "Asia/Kolkata", from, &["01-31 06:00+05:30"]);
    assert_ticks("@daily", "Asia/Kolkata", from, &["02-01 00:00+05:30"]);
    assert_ticks("@midnight", "UTC", from, &["01-31 00:00+00:00"]);
    assert_ticks("@weekly", "UTC", from, &["02-01 00:00+00:00"]);
    assert_ticks("@monthly", "UTC", from, &["02-01 00:00+00:00"]);
    assert_ticks("@yearly", "UTC", from, &["01-01 00:00+00:00"]);
    assert_ticks("@annually", "UTC", from, &["01-01 00:00+00:00"]);
    assert_ticks(
        "@every 90m",
        "UTC",
        "1970-01-01T00:00:00Z",
        &["01-01 01:30+00:00", "01-01 03:00+00:00"],
    );
    assert_eq!(
        schedule("@every 10s", "UTC").next_after(utc("2026-01-01T00:00:03Z")),
        Some(utc("2026-01-01T00:00:10Z"))
    );
}

#[test]
fn skipped_local_time_ticks_once_after_the_gap() {
    let night = "2026-03-28T12:00:00Z";
    let expected = ["03-29 03:00+02:00", "03-30 02:30+02:00"];
    assert_ticks("30 2 * * *", "Europe/Berlin", night, &expected);
    let expected = ["03-29 03:00+02:00", "03-30 02:00+02:00", "03-30 02:20+02:00"];
    assert_ticks("*/20 2 * * *", "Europe/Berlin", night, &expected);
    let expected = ["03-29 01:30+01:00", "03-29 03:30+02:00", "03-29 04:30+02:00"];
    assert_ticks("30 * * * *", "Europe/Berlin", "2026-03-29T00:00:00Z", &expected);
    let expected = ["03-08 03:00-04:00", "03-09 02:15-04:00"];
    assert_ticks("15 2 * * *", "America/New_York", "2026-03-07T12:00:00Z", &expected);
    // The gap is only half an hour, from 02:00 to 02:30.
    let expected = ["10-04 02:30+11:00", "10-05 02:10+11:00"];
    assert_ticks("10 2 * * *", "Australia/Lord_Howe", "2026-10-03T12:00:00Z", &expected);
    assert_ticks("15 2 * * *", "Asia/Kolkata", night, &["03-29 02:15+05:30", "03-30 02:15+05:30"]);
    // Samoa skipped a whole day, from the 29th to the 31st.
    let expected = ["12-29 12:00-10:00", "12-31 00:00+14:00", "12-31 12:00+14:00"];
    assert_ticks("0 12 * * *", "Pacific/Apia", "2011-12-29T12:00:00Z", &expected);
}

#[test]
fn repeated_local_time_ticks_once_unless_the_schedule_is_hourly() {
    let expected = ["10-25 02:30+02:00", "10-26 02:30+01:00"];
    assert_ticks("30 2 * * *", "Europe/Berlin", "2026-10-24T12:00:00Z", &expected);
    let expected =
        ["10-25 01:30+02:00", "10-25 02:30+02:00", "10-25 02:30+01:00", "10-25 03:30+01:00"];
    assert_ticks("30 * * * *", "Europe/Berlin", "2026-10-24T23:00:00Z", &expected);
    let expected = ["11-01 01:15-04:00", "11-02 01:15-05:00"];
    assert_ticks("15 1 * * *", "America/New_York", "2026-10-31T12:00:00Z", &expected);
    let expected = ["11-01 01:45-04:00", "11-01 01:00-05:00", "11-01 01:15-05:00"];
    assert_ticks("*/15 * * * *", "America/New_York", "2026-11-01T05:30:00Z", &expected);
    // The clock is set back from 02:00 to 01:30.
    let expected = ["04-05 01:45+11:00", "04-06 01:45+10:30"];
    assert_ticks("45 1 * * *", "Australia/Lord_Howe", "2026-04-04T12:00:00Z", &expected);
    let expected = ["04-05 01:45+11:00", "04-05 01:45+10:30", "04-05 02:45+10:30"];
    assert_ticks("45 * * * *", "Australia/Lord_Howe", "2026-04-04T14:00:00Z", &expected);
}

#[test]
fn invalid_expressions_are_rejected_with_a_reason() {
    let table = [
        ("0 0 * * * *", "five fields"),
        ("0 0 * *", "five fields"),
        ("", "five fields"),
        ("0 0 L * *", "L, W and #"),
        ("0 0 15W * *", "L, W and #"),
        ("0 0 * * 5L", "L, W and #"),
        ("0 0 * * 5#2", "L, W and #"),
        ("0 0 ? * 1", "use `*`"),
        ("60 0 * * *", "invalid cron expression"),
        ("0 24 * * *", "invalid cron expression"),
        ("0 0 0 * *", "invalid cron expression"),
        ("5-1 0 * * *", "invalid cron expression"),
        ("*/0 0 * * *", "invalid cron expression"),
        ("*/90 * * * *", "invalid cron expression"),
        ("0 */48 * * *", "invalid cron expression"),
        ("0 9-3/24 * * *", "invalid cron expression"),
        ("0 0-24/24 * * *", "invalid cron expression"),
        ("0 0 * FOO *", "invalid cron expression"),
        ("0 0 * * 8", "invalid day of week"),
        ("0 0 * * 5-2", "invalid day of week"),
        ("0 0 * * 1/0", "invalid day of week"),
        ("0 0 * * 1,", "invalid day of week"),
        ("0 0 30 2 *", "does not exist in any year"),
        ("0 x * * *", "unexpected character"),
        ("@fortnightly", "unknown schedule"),
        ("@every 0s", "whole seconds"),
        ("@every 100ms", "whole seconds"),
        ("@every 2y", "whole seconds"),
        ("@every soon", "invalid duration"),
    ];

    for (cron, expected) in table {
        let message = Schedule::plain("s", cron, "UTC", &cluster()).map(|_| ()).unwrap_err();
        let message = message.to_string();
        assert!(message.contains(expected) && !message.contains('\n'), "{cron}: {message}");
    }

    let message = Schedule::plain("s", "@daily", "Mars/Base", &cluster()).unwrap_err().to_string();
    assert!(message.contains("IANA"), "{message}");
    assert!(Schedule::plain("s", &"1,".repeat(1000), "UTC", &cluster()).is_err());
}

#[test]
fn every_invalid_schedule_setting_is_reported_with_its_path() {
    let mut config = Config::default();
    config.schedules[0].cron = "x".into();
    config
        .schedules
        .push(ScheduleConfig { time_zone: "Nowhere".into(), ..ScheduleConfig::default() });
    config.retention.time_zone = Some("Nowhere".into());
    config.prune.cron = Some("@never".into());
    config.maintenance.defragment =
        Some(DefragmentConfig { cron: "1".into(), ..DefragmentConfig::default() });
    config.maintenance.compact =
        Some(CompactConfig { time_zone: String::new(), ..CompactConfig::default() });
    config.drills.time_zone = "Nowhere".into();
    config.drills.cron = Some("1 2".into());

    let paths: Vec<_> = check(&config).into_iter().map(|problem| problem.path).collect();
    let expected = [
        "schedules[0].cron",
        "schedules[1].time_zone",
        "retention.time_zone",
        "prune.cron",
        "drills.time_zone",
        "drills.cron",
        "maintenance.defragment.cron",
        "maintenance.compact.time_zone",
    ];
    assert_eq!(paths, expected);
    assert_eq!(check(&Config::default()), []);
}

#[test]
fn splay_and_jitter_are_deterministic_and_differ_between_clusters() {
    let config = ScheduleConfig {
        splay: Span::minutes(10),
        jitter: Span::seconds(30),
        ..ScheduleConfig::default()
    };
    let schedule_for = |name: &str| Schedule::parse(&config, &name.parse().unwrap()).unwrap();
    let tick = utc("2026-01-01T00:00:00Z");

    let delays: Vec<_> = (0..24)
        .map(|hour| {
            let tick = tick + TimeDelta::hours(hour);
            assert_eq!(schedule_for("a").fires_at(tick), schedule_for("a").fires_at(tick));
            schedule_for("a").fires_at(tick) - tick
        })
        .collect();
    let min_delay = delays.iter().min().unwrap();
    let max_delay = delays.iter().max().unwrap();
    assert!(
        *max_delay - *min_delay < TimeDelta::seconds(30) && max_delay > min_delay,
        "{delays:?}"
    );

    let splays: std::collections::BTreeSet<_> = (0..50)
        .map(|n| (schedule_for(&format!("c{n}")).fires_at(tick) - tick).num_minutes())
        .collect();
    assert!(
        splays.len() > 7 && splays.iter().all(|minutes| (0..=10).contains(minutes)),
        "{splays:?}"
    );

    // This value must never change, because agents of different versions run together.
    assert_eq!(schedule_for("a").fires_at(tick), utc("2026-01-01T00:02:45.118Z"));
}

#[test]
fn extreme_dates_have_no_ticks_and_do_not_panic() {
    for time in [DateTime::<Utc>::MIN_UTC, DateTime::<Utc>::MAX_UTC] {
        for cron in ["@every 1s", "* * * * *"] {
            assert_eq!(schedule(cron, "Asia/Tokyo").next_after(time), None);
            assert_eq!(schedule(cron, "Asia/Tokyo").last_at_or_before(time), None);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn ticks_advance_by_at_least_one_minute(
        minute in prop::sample::select(vec!["*", "0", "30", "*/7", "15,45"]),
        hour in prop::sample::select(vec!["*", "2", "*/3", "0,23", "1-3"]),
        day in prop::sample::select(vec!["*", "31", "*/5"]),
        weekday in prop::sample::select(vec!["*", "0", "1-5"]),
        zone in prop::sample::select(vec![
            "UTC", "Europe/Berlin", "America/New_York", "Australia/Lord_Howe",
            "America/Havana", "Africa/Cairo", "Asia/Beirut", "Pacific/Apia",
        ]),
        second in 1_200_000_000i64..2_000_000_000,
    ) {
        let schedule = schedule(&format!("{minute} {hour} {day} * {weekday}"), zone);
        let mut now = Utc.timestamp_opt(second, 0).unwrap();
        let mut last = None;
        for _ in 0..12 {
            let tick = schedule.next_after(now).unwrap();
            prop_assert!(tick > now);
            prop_assert_eq!(tick.second(), 0);
            if let Some(last) = last {
                prop_assert!(tick - last >= TimeDelta::minutes(1));
            }
            prop_assert_eq!(schedule.last_at_or_before(tick), Some(tick));
            prop_assert_eq!(schedule.next_after(tick - TimeDelta::seconds(1)), Some(tick));
            last = Some(tick);
            now = tick;
        }
    }
}

#[test]
fn jitter_longer_than_the_shortest_interval_is_rejected() {
    let problems_for = |cron: &str, zone: &str, seconds| {
        let schedule = ScheduleConfig {
            cron: cron.to_owned(),
            time_zone: zone.to_owned(),
            jitter: Span::seconds(seconds),
            ..ScheduleConfig::default()
        };
        let config = Config { schedules: vec![schedule], ..Config::default() };
        check(&config).iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    let table = [
        ("@hourly", "UTC", 3600),
        ("@every 10s", "UTC", 10),
        ("0,50 8 * * *", "UTC", 3000),
        ("0 0 1 1 *", "UTC", 365 * 86_400),
        // The first day of a month can be followed by a Monday.
        ("0 0 1 * 1", "UTC", 86_400),
        // The day on which the clock is set forward has only 23 hours.
        ("30 12 * * *", "Europe/Berlin", 23 * 3600),
    ];

    for (cron, zone, max_jitter) in table {
        assert_eq!(problems_for(cron, zone, max_jitter), Vec::<String>::new(), "{cron}");
        let problems = problems_for(cron, zone, max_jitter + 1);
        assert!(problems.len() == 1 && problems[0].contains("schedules[0].jitter"), "{problems:?}");
        assert!(problems[0].contains("the shortest interval"), "{problems:?}");
    }
}

#[test]
fn agreement_window_uses_its_time_zone() {
    let window = |window: Option<&str>, time_zone: &str, now: &str| {
        let window = window.map(str::to_owned);
        let config = AgreementConfig { window, time_zone: time_zone.into(), ..Default::default() };
        in_window(&config, utc(now))
    };
    let night = Some("* 2-4 * * *");

    assert!(window(night, "UTC", "2026-11-22T02:00:00Z"));
    assert!(window(night, "UTC", "2026-11-22T04:59:59Z"));
    assert!(!window(night, "UTC", "2026-11-22T05:00:00Z"));
    assert!(window(night, "Europe/Berlin", "2026-11-22T01:30:00Z"));
    assert!(!window(night, "Europe/Berlin", "2026-11-22T04:30:00Z"));
    assert!(window(Some("0 3 * * 0"), "UTC", "2026-11-22T03:00:59Z"), "one minute of a Sunday");
    assert!(!window(Some("0 3 * * 0"), "UTC", "2026-11-22T03:01:00Z"));
    assert!(!window(None, "UTC", "2026-11-22T02:00:00Z"), "without one, never");
}
