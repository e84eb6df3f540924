//! Decides what is maintained, and in which order. Pure.

use std::fmt;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_schemas::config::DefragmentConfig;
use etcdr_schemas::manifest::Alarm;
use etcdr_schemas::plural::counted;
use etcdr_schemas::{MemberId, Revision, Subcommand};

use super::{MemberSeen, MemberState};

/// Revisions by which a member may be behind the newest one: more, and it may be receiving a
/// snapshot from the leader, during which no member may be defragmented.
pub const MAX_LAG: u64 = 1000;

/// What else is going on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Situation {
    /// Whether this agent is the one that may act.
    pub is_mine: bool,
    /// Whether this agent captures.
    pub capturing: bool,
    /// Whether members below the configured bounds are meant too.
    pub force: bool,
}

/// Why no member may be defragmented now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// Another agent does it.
    NotMine,
    /// The store keeps no conditions of writes: no claim keeps two rounds apart.
    NoClaims,
    /// This agent takes a snapshot.
    Capturing,
    /// Another agent takes a snapshot, for this schedule or on demand.
    CapturingBy(String, Option<String>),
    /// A member streams this number of snapshots, to any clients.
    Streaming(MemberId, u64),
    /// The members cannot be asked.
    NotSeen(String),
    /// A member that was added has not started.
    NotStarted(MemberId),
    /// A member does not answer.
    Unreachable(MemberId, String),
    /// A member complains.
    Complains(MemberId, String),
    /// An alarm other than NOSPACE, which defragmentation helps against.
    Alarm(MemberId, String),
    /// A member is behind by so many revisions.
    Behind(MemberId, u64),
    /// There is not exactly one leader.
    Leaders(usize),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "defragmentation skipped: {}", self.cause())
    }
}

impl Refusal {
    /// The check that failed, without its consequence.
    pub(crate) fn cause(&self) -> String {
        match self {
            Self::NotMine => "another agent is responsible for defragmentation".to_owned(),
            Self::NoClaims => format!(
                "the storage backend does not support conditional writes, so etcdr cannot lock \
                 out other agents; run `{}` to defragment manually",
                Subcommand::AgentDefragment.command()
            ),
            Self::Capturing => "a snapshot is in progress".to_owned(),
            Self::CapturingBy(agent, schedule) => {
                let schedule = schedule.as_deref().map(|name| format!("schedule {name}"));
                let what = schedule.unwrap_or_else(|| "on demand".to_owned());
                format!("agent {agent} is taking a snapshot ({what})")
            }
            Self::Streaming(id, 1) => {
                format!("a client is taking a snapshot from member {id}")
            }
            Self::Streaming(id, count) => {
                format!("clients are taking {count} snapshots from member {id}")
            }
            Self::NotSeen(why) => format!("cannot query the members: {why}"),
            Self::NotStarted(id) => format!("member {id} was added but has not started"),
            Self::Unreachable(id, why) => format!("member {id} is unreachable: {why}"),
            Self::Complains(id, what) => format!("member {id} reports: {what}"),
            Self::Alarm(id, kind) => format!("member {id} has an active {kind} alarm"),
            Self::Behind(id, by) => format!("member {id} is {} behind", counted(*by, "revision")),
            Self::Leaders(0) => "the cluster has no leader".to_owned(),
            Self::Leaders(count) => format!("{count} members claim to be the leader"),
        }
    }

    /// Whether it is over as soon as somebody is done who takes a snapshot, or does the same.
    #[must_use]
    pub const fn passes(&self) -> bool {
        matches!(
            self,
            Self::NotMine | Self::Capturing | Self::CapturingBy(..) | Self::Streaming(..)
        )
    }
}

/// A member that streams a snapshot is not touched: etcd lets the stream end first, and serves
/// nobody until then. Metrics that cannot be read forbid nothing.
///
/// # Errors
/// [`Refusal::Streaming`].
pub fn may_begin(member: MemberId, streams: Option<u64>) -> Result<(), Refusal> {
    match streams {
        None | Some(0) => Ok(()),
        Some(count) => Err(Refusal::Streaming(member, count)),
    }
}

/// The members to defragment: followers by id, the leader last, since defragmentation blocks a
/// member and with the leader all writes. Empty when none is worth it.
///
/// # Errors
/// Why none may be, however worth it.
pub fn order(
    members: &[MemberSeen],
    alarms: &[Alarm],
    config: &DefragmentConfig,
    situation: Situation,
) -> Result<Vec<MemberId>, Refusal> {
    if !situation.is_mine {
        return Err(Refusal::NotMine);
    }
    if situation.capturing {
        return Err(Refusal::Capturing);
    }
    if let Some(alarm) = alarms.iter().find(|alarm| !alarm.is_no_space()) {
        return Err(Refusal::Alarm(alarm.member_id, alarm.kind.clone()));
    }
    let states = healthy(members)?;
    let mut order: Vec<_> = states
        .iter()
        .filter(|(_, state)| situation.force || is_worth_it(state, config))
        .map(|(id, state)| (state.leader, *id))
        .collect();
    order.sort_unstable();
    Ok(order.into_iter().map(|(_, id)| id).collect())
}

/// All members, if every one of them is well.
fn healthy(members: &[MemberSeen]) -> Result<Vec<(MemberId, &MemberState)>, Refusal> {
    let mut states = Vec::new();
    for member in members {
        let id = member.id;
        if member.name.is_empty() {
            return Err(Refusal::NotStarted(id));
        }
        let state = member.state.as_ref();
        let state = state.map_err(|why| Refusal::Unreachable(id, why.clone()))?;
        // etcd repeats its alarms there.
        if let Some(error) = state.errors.iter().find(|error| !error.contains("NOSPACE")) {
            return Err(Refusal::Complains(id, error.clone()));
        }
        states.push((id, state));
    }
    let newest = states.iter().map(|(_, state)| state.revision).max().unwrap_or(Revision(0));
    for (id, state) in &states {
        if let Some(by) = behind(newest, state.revision) {
            return Err(Refusal::Behind(*id, by));
        }
    }
    match states.iter().filter(|(_, state)| state.leader).count() {
        1 => Ok(states),
        count => Err(Refusal::Leaders(count)),
    }
}

/// By how many revisions, when it is more than [`MAX_LAG`].
pub(super) fn behind(newest: Revision, member: Revision) -> Option<u64> {
    let by = u64::try_from(newest.0.saturating_sub(member.0)).unwrap_or(0);
    (by > MAX_LAG).then_some(by)
}

fn is_worth_it(state: &MemberState, config: &DefragmentConfig) -> bool {
    let free = state.db_size.saturating_sub(state.db_size_in_use);
    let share = free as f64 / state.db_size.max(1) as f64;
    state.db_size >= config.min_size.0 && share >= config.min_fragmentation
}

/// The revision to compact at, so that so many stay; `None` when there are not that many.
#[must_use]
pub fn compact_at(now: Revision, keep: u64) -> Option<Revision> {
    let at = now.0.checked_sub(i64::try_from(keep).ok()?)?;
    (at > 1).then_some(Revision(at))
}

// Forecasts when the database reaches its quota: a straight line through the sizes that were seen.
// Pure.

/// Samples that are kept. When they are full every second one goes and the others stand further
/// apart, so that a month takes as much memory as an hour.
const MAX_SAMPLES: usize = 256;

/// Fewer samples give no forecast.
const MIN_SAMPLES: usize = 8;

/// Shortest time that a forecast is made from.
const MIN_SECONDS: i64 = 600;

/// A file that is smaller by this share was defragmented: the line starts again.
const SHRUNK: f64 = 0.05;

/// A forecast reaches at most this many times as far as its samples span: ten minutes of growth
/// support a forecast for the next hour, and none for the next week.
const MAX_EXTRAPOLATION: f64 = 10.0;

/// What is remembered of the size of the database.
#[derive(Debug, Clone, Default)]
pub struct Forecast {
    /// Seconds since 1970, and bytes. Times rise.
    samples: Vec<(i64, u64)>,
    /// Shortest time between two samples that are kept.
    spacing: i64,
    latest: Option<u64>,
}

impl Forecast {
    /// Takes note of the size of the largest member's database file. A clock that is set back drops
    /// all samples.
    pub fn observe(&mut self, now: DateTime<Utc>, size: u64) {
        let now = now.timestamp();
        let shrunk = self.latest.is_some_and(|last| (size as f64) < last as f64 * (1.0 - SHRUNK));
        let back = self.samples.last().is_some_and(|(last, _)| now < *last);
        if shrunk || back {
            self.samples.clear();
            self.spacing = 0;
        }
        self.latest = Some(size);
        if self.samples.last().is_some_and(|(last, _)| now - last < self.spacing.max(1)) {
            return;
        }
        self.samples.push((now, size));
        if self.samples.len() >= MAX_SAMPLES {
            let mut keep = false;
            self.samples.retain(|_| {
                keep = !keep;
                keep
            });
            let span = self.seconds();
            self.spacing = span / i64::try_from(self.samples.len()).unwrap_or(1);
        }
    }

    /// The size that was seen last.
    #[must_use]
    pub const fn size(&self) -> Option<u64> {
        self.latest
    }

    /// Time until the quota is reached. `None` when the database does not grow, when its growth is
    /// not more than noise, and when the samples span too short a time for the result.
    #[must_use]
    pub fn left(&self, quota: u64) -> Option<Duration> {
        let size = self.latest?;
        if size >= quota {
            return Some(Duration::ZERO);
        }
        let seconds = (quota - size) as f64 / self.growth()?;
        let is_supported = seconds <= self.seconds() as f64 * MAX_EXTRAPOLATION;
        Duration::try_from_secs_f64(seconds).ok().filter(|_| is_supported)
    }

    fn seconds(&self) -> i64 {
        match (self.samples.first(), self.samples.last()) {
            (Some((first, _)), Some((last, _))) => last - first,
            _ => 0,
        }
    }

    /// Growth in bytes per second. The database must still be growing in the later half of the
    /// samples, so that an initial load is not extrapolated.
    fn growth(&self) -> Option<f64> {
        if self.samples.len() < MIN_SAMPLES || self.seconds() < MIN_SECONDS {
            return None;
        }
        let recent = self.samples.get(self.samples.len() / 2..)?;
        Some(slope(&self.samples)?.min(slope(recent)?))
    }
}

/// Bytes per second by least squares, when that is more than twice its own standard error.
fn slope(samples: &[(i64, u64)]) -> Option<f64> {
    let (first, base) = *samples.first()?;
    let n = samples.len() as f64;
    let points = || {
        let point = |(at, size): &(i64, u64)| ((at - first) as f64, *size as f64 - base as f64);
        samples.iter().map(point)
    };
    let (sum_x, sum_y) = points().fold((0.0, 0.0), |(x, y), point| (x + point.0, y + point.1));
    let (mean_x, mean_y) = (sum_x / n, sum_y / n);
    let (xx, xy) = points().fold((0.0, 0.0), |(xx, xy), (x, y)| {
        (xx + (x - mean_x).powi(2), xy + (x - mean_x) * (y - mean_y))
    });
    let slope = xy / xx;
    let error: f64 = points().map(|(x, y)| (y - mean_y - slope * (x - mean_x)).powi(2)).sum();
    let error = (error / (n - 2.0) / xx).sqrt();
    (slope > 0.0 && slope > 2.0 * error).then_some(slope)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::units::Size;

    use super::*;

    const GO: Situation = Situation { is_mine: true, capturing: false, force: false };

    fn member(id: u64, leader: bool) -> MemberSeen {
        let state = MemberState {
            version: "3.5.30".into(),
            leader,
            knows_leader: true,
            learner: false,
            db_size: 200 << 20,
            db_size_in_use: 50 << 20,
            revision: Revision(50_000),
            errors: Vec::new(),
            cluster_id: etcdr_schemas::ClusterId(7),
        };
        MemberSeen {
            id: MemberId(id),
            name: format!("m{id}"),
            own: id == 1,
            voter: true,
            client_urls: Vec::new(),
            state: Ok(state),
        }
    }

    fn three() -> Vec<MemberSeen> {
        vec![member(9, false), member(3, true), member(5, false)]
    }

    fn ids(order: &[MemberId]) -> Vec<u64> {
        order.iter().map(|id| id.0).collect()
    }

    #[test]
    fn the_leader_is_last_and_only_what_is_worth_it_is_done() {
        let config = DefragmentConfig::default();
        let plan = |members: &[MemberSeen], situation| {
            ids(&order(members, &[], &config, situation).unwrap())
        };
        assert_eq!(plan(&three(), GO), [5, 9, 3]);
        let change = |change: fn(&mut MemberState)| {
            let mut members = three();
            change(members[2].state.as_mut().unwrap());
            members
        };
        let small = change(|state| (state.db_size, state.db_size_in_use) = (99 << 20, 1));
        assert_eq!(plan(&small, GO), [9, 3]);
        assert_eq!(plan(&small, Situation { force: true, ..GO }), [5, 9, 3]);
        let full = change(|state| state.db_size_in_use = 111 << 20);
        assert_eq!(plan(&full, GO), [9, 3], "44.5 % are free");
        let just = change(|state| state.db_size_in_use = 109 << 20);
        assert_eq!(plan(&just, GO), [5, 9, 3], "45.5 % are free");
        let strange = change(|state| (state.db_size, state.db_size_in_use) = (0, u64::MAX));
        assert_eq!(plan(&strange, GO), [9, 3]);
        let none = DefragmentConfig { min_size: Size(1 << 40), ..config.clone() };
        assert_eq!(order(&three(), &[], &none, GO), Ok(Vec::new()));
        let nospace = Alarm { member_id: MemberId(9), kind: "NOSPACE".into() };
        let mut members = three();
        members[0].state.as_mut().unwrap().errors = vec!["memberID:9 alarm:NOSPACE".into()];
        assert_eq!(ids(&order(&members, &[nospace], &config, GO).unwrap()), [5, 9, 3]);
        assert_eq!(plan(&[member(1, true)], GO), [1]);
    }

    #[test]
    fn nothing_is_done_while_anything_is_wrong() {
        type Change = fn(&mut Vec<MemberSeen>);
        let table: [(Change, Refusal); 8] = [
            (|all| all[0].name.clear(), Refusal::NotStarted(MemberId(9))),
            (
                |all| all[2].state = Err("gone".into()),
                Refusal::Unreachable(MemberId(5), "gone".into()),
            ),
            (
                |all| all[1].state.as_mut().unwrap().errors = vec!["no leader".into()],
                Refusal::Complains(MemberId(3), "no leader".into()),
            ),
            (
                |all| all[0].state.as_mut().unwrap().revision = Revision(48_999),
                Refusal::Behind(MemberId(9), 1001),
            ),
            (
                |all| {
                    let learner = all[0].state.as_mut().unwrap();
                    (learner.learner, learner.revision) = (true, Revision(0));
                },
                Refusal::Behind(MemberId(9), 50_000),
            ),
            (|all| all[1].state.as_mut().unwrap().leader = false, Refusal::Leaders(0)),
            (|all| all[0].state.as_mut().unwrap().leader = true, Refusal::Leaders(2)),
            (Vec::clear, Refusal::Leaders(0)),
        ];
        for (change, wanted) in table {
            let mut members = three();
            change(&mut members);
            for force in [false, true] {
                let situation = Situation { force, ..GO };
                let plan = order(&members, &[], &DefragmentConfig::default(), situation);
                assert_eq!(plan, Err(wanted.clone()));
            }
        }
        let corrupt = Alarm { member_id: MemberId(5), kind: "CORRUPT".into() };
        let config = DefragmentConfig::default();
        let refused = |alarms: &[Alarm], situation| order(&three(), alarms, &config, situation);
        assert_eq!(refused(&[corrupt], GO), Err(Refusal::Alarm(MemberId(5), "CORRUPT".into())));
        assert_eq!(refused(&[], Situation { is_mine: false, ..GO }), Err(Refusal::NotMine));
        assert_eq!(refused(&[], Situation { capturing: true, ..GO }), Err(Refusal::Capturing));
    }

    #[test]
    fn a_member_that_streams_a_snapshot_is_not_touched() {
        let member = MemberId(0xab);
        assert_eq!(may_begin(member, None), Ok(()), "its metrics cannot be read");
        assert_eq!(may_begin(member, Some(0)), Ok(()));
        let refused = may_begin(member, Some(1)).unwrap_err();
        assert_eq!(refused, Refusal::Streaming(member, 1));
        assert!(refused.passes());
        assert!(refused.to_string().contains(&format!("from member {member}")), "{refused}");
        let by = Refusal::CapturingBy("a0".into(), Some("often".into()));
        assert!(
            by.passes()
                && by.to_string().contains("agent a0 is taking a snapshot (schedule often)"),
            "{by}"
        );
        assert!(!Refusal::Leaders(2).passes());
    }

    #[test]
    fn the_last_revisions_stay() {
        assert_eq!(compact_at(Revision(1000), 100), Some(Revision(900)));
        assert_eq!(compact_at(Revision(1000), 0), Some(Revision(1000)));
        assert_eq!(compact_at(Revision(101), 100), None);
        assert_eq!(compact_at(Revision(5), u64::MAX), None);
        assert_eq!(compact_at(Revision(i64::MIN), 1), None);
    }

    const GIB: u64 = 1 << 30;

    fn at(second: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(1_790_000_000 + second, 0).unwrap()
    }

    fn seen(seconds: i64, every: usize, size: impl Fn(i64) -> u64) -> Forecast {
        let mut forecast = Forecast::default();
        (0..seconds).step_by(every).for_each(|second| forecast.observe(at(second), size(second)));
        forecast
    }

    fn hours(forecast: &Forecast, quota: u64) -> Option<f64> {
        forecast.left(quota).map(|left| left.as_secs_f64() / 3600.0)
    }

    #[test]
    fn growth_is_followed_to_the_quota() {
        // 100 MiB an hour, in steps of 16 MiB as bbolt allocates.
        for step in [1, 16 << 20] {
            let size =
                |second: i64| (second.unsigned_abs() * (100 << 20) / 3600) / step * step + GIB;
            let left = hours(&seen(86_400, 15, size), 8 * GIB).unwrap();
            let wanted = (7.0 * 1024.0 - 2400.0) / 100.0;
            assert!((left - wanted).abs() < 1.0, "{step}: {left} of {wanted}");
        }
    }

    #[test]
    fn a_forecast_needs_samples_that_support_it() {
        const MIB: u64 = 1 << 20;
        const NEVER: u64 = u64::MAX;
        // MiB per hour, the minute at which growth stops, minutes observed, hours until 2 GiB.
        let cases = [
            ("a new cluster", 16, NEVER, 11, None),
            ("a new cluster after six hours", 16, NEVER, 360, None),
            ("steady growth for half a day", 16, NEVER, 720, Some(116.0)),
            ("a runaway writer", 2048, NEVER, 12, Some(0.8)),
            ("an initial load that has ended", 1024, 60, 180, None),
            ("slow growth for a day", 1, NEVER, 1440, None),
        ];
        for (name, rate, stops_at, minutes, expected) in cases {
            let growing = |second: i64| second.unsigned_abs().min(stops_at.saturating_mul(60));
            let forecast = seen(minutes * 60 + 1, 15, |second| growing(second) * rate * MIB / 3600);
            let left = hours(&forecast, 2 * GIB).map(|hours| (hours * 10.0).round() / 10.0);
            assert_eq!(left, expected, "{name}");
        }
    }

    #[test]
    fn too_little_says_nothing_and_full_is_full() {
        let grows = |second: i64| GIB + second.unsigned_abs() * 1000;
        // Quotas that are near enough for a forecast, so that only the samples are lacking.
        assert_eq!(seen(500, 15, grows).left(grows(1000)), None);
        assert_eq!(seen(86_400, 43_000, grows).left(grows(100_000)), None);
        assert_eq!(Forecast::default().left(1), None);
        assert_eq!(seen(10, 15, grows).left(GIB), Some(Duration::ZERO));
    }

    #[test]
    fn noise_and_a_flat_line_are_no_growth() {
        assert_eq!(seen(86_400, 15, |_| GIB).left(8 * GIB), None);
        let noise = |second: i64| {
            let mixed = second.unsigned_abs().wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let digest = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 44;
            GIB + digest
        };
        let forecasts = (0..40).filter(|run| {
            let found = seen(7200, 15, |second| noise(second + run * 1_000_003));
            found.left(GIB + (8 << 20)).is_some()
        });
        // Twice the standard error is passed by chance once in forty times.
        let forecasts = forecasts.count();
        assert!(forecasts <= 4, "{forecasts} of 40");
        assert_eq!(
            seen(86_400, 15, |second| GIB - second.unsigned_abs() * 100).left(8 * GIB),
            None
        );
    }

    #[test]
    fn a_defragmentation_begins_a_new_line() {
        let size = |second: i64| match second {
            0..43_200 => 4 * GIB + second.unsigned_abs() * 10_000,
            _ => GIB + (second.unsigned_abs() - 43_200) * 1000,
        };
        let quota = GIB + GIB / 4;
        assert_eq!(seen(43_300, 15, size).left(quota), None);
        let left = hours(&seen(86_400, 15, size), quota).unwrap();
        let wanted = (GIB / 4 - 43_200_000) as f64 / 1000.0 / 3600.0;
        assert!((left / wanted - 1.0).abs() < 0.01, "{left} of {wanted}");
    }

    #[test]
    fn memory_is_bounded_and_a_clock_that_jumps_does_no_harm() {
        let mut forecast = seen(30 * 86_400, 15, |second| GIB + second.unsigned_abs());
        assert!(forecast.samples.len() < MAX_SAMPLES && forecast.samples.len() >= MAX_SAMPLES / 2);
        assert!(forecast.seconds() > 29 * 86_400);
        forecast.observe(at(0), GIB + 5);
        assert_eq!((forecast.samples.len(), forecast.left(8 * GIB)), (1, None));
        forecast.observe(DateTime::<Utc>::MAX_UTC, u64::MAX);
        forecast.observe(DateTime::<Utc>::MIN_UTC, 0);
        assert_eq!(forecast.left(1), None);
    }
}
