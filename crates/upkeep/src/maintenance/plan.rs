//! Pure functions that plan defragmentation and compaction, and forecast the database size.

use std::fmt;
use std::time::Duration;

use chrono::{DateTime, Utc};
use etcdr_node::Status;
use etcdr_node::survey::parse_alarm;
use etcdr_schemas::config::DefragmentConfig;
use etcdr_schemas::manifest::Alarm;
use etcdr_schemas::plural::counted;
use etcdr_schemas::{MemberId, Revision, Subcommand};

use super::ObservedMember;

/// The maximum number of revisions by which a member may lag behind the most recent member. A
/// member that lags further may be receiving a snapshot from the leader, and no member may be
/// defragmented during that transfer.
pub const MAX_LAG: u64 = 1000;

/// The state of the agent that determines whether a defragmentation round may proceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoundConditions {
    /// Whether this agent is the one responsible for defragmentation.
    pub is_mine: bool,
    /// Whether this agent is taking a snapshot.
    pub saving: bool,
    /// Whether to also defragment members below the configured size and fragmentation thresholds.
    pub force: bool,
}

/// The reason why no member may currently be defragmented.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refusal {
    /// Another agent is responsible for defragmentation.
    NotMine,
    /// The storage backend does not support conditional writes, so no lock can prevent concurrent
    /// rounds.
    NoClaims,
    /// This agent is taking a snapshot.
    Saving,
    /// The named agent is taking a snapshot, either for the named schedule or on demand (`None`).
    SavingBy(String, Option<String>),
    /// A member is streaming the given number of snapshots to clients.
    Streaming(MemberId, u64),
    /// The members cannot be queried, because of the given error.
    NotSeen(String),
    /// A member was added to the cluster but has not started.
    NotStarted(MemberId),
    /// A member is unreachable, because of the given error.
    Unreachable(MemberId, String),
    /// A member reports the given error in its status.
    Complains(MemberId, String),
    /// A member has an active alarm of the given kind. NOSPACE is exempt, because defragmentation
    /// helps to resolve it.
    Alarm(MemberId, String),
    /// A member lags behind by the given number of revisions.
    Behind(MemberId, u64),
    /// The cluster has the given number of leaders, instead of exactly one.
    Leaders(usize),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "defragmentation skipped: {}", self.cause())
    }
}

impl Refusal {
    /// Describes the check that failed, without the "defragmentation skipped" prefix.
    pub(crate) fn cause(&self) -> String {
        match self {
            Self::NotMine => "another agent is responsible for defragmentation".to_owned(),
            Self::NoClaims => format!(
                "the storage backend does not support conditional writes, so etcdr cannot lock \
                 out other agents; run `{}` to defragment manually",
                Subcommand::AgentDefragment.command()
            ),
            Self::Saving => "a snapshot is in progress".to_owned(),
            Self::SavingBy(agent, schedule) => {
                let schedule = schedule.as_deref().map(|name| format!("schedule {name}"));
                let trigger = schedule.unwrap_or_else(|| "on demand".to_owned());
                format!("agent {agent} is taking a snapshot ({trigger})")
            }
            Self::Streaming(id, 1) => {
                format!("a client is taking a snapshot from member {id}")
            }
            Self::Streaming(id, count) => {
                format!("clients are taking {count} snapshots from member {id}")
            }
            Self::NotSeen(error) => format!("cannot query the members: {error}"),
            Self::NotStarted(id) => format!("member {id} was added but has not started"),
            Self::Unreachable(id, error) => format!("member {id} is unreachable: {error}"),
            Self::Complains(id, error) => format!("member {id} reports: {error}"),
            Self::Alarm(id, kind) => format!("member {id} has an active {kind} alarm"),
            Self::Behind(id, lag) => format!("member {id} is {} behind", counted(*lag, "revision")),
            Self::Leaders(0) => "the cluster has no leader".to_owned(),
            Self::Leaders(count) => format!("{count} members claim to be the leader"),
        }
    }

    /// Returns `true` if the refusal ends as soon as a running snapshot or another agent's
    /// defragmentation has finished.
    #[must_use]
    pub const fn is_transient(&self) -> bool {
        matches!(self, Self::NotMine | Self::Saving | Self::SavingBy(..) | Self::Streaming(..))
    }
}

/// Checks that a member is not streaming a snapshot, so that it can be defragmented.
///
/// etcd would wait for the stream to end before defragmenting, and would serve no requests in the
/// meantime. `streams` is `None` if the metrics are unreadable, which does not prevent
/// defragmentation.
///
/// # Errors
/// Returns [`Refusal::Streaming`] if the member is streaming at least one snapshot.
pub(crate) fn require_no_snapshot_stream(
    member: MemberId,
    streams: Option<u64>,
) -> Result<(), Refusal> {
    match streams {
        None | Some(0) => Ok(()),
        Some(count) => Err(Refusal::Streaming(member, count)),
    }
}

/// Returns the members that need defragmentation: the followers by ID, and then the leader.
///
/// The leader is last because defragmentation blocks a member, and a blocked leader blocks all
/// writes.
///
/// # Errors
/// Returns a [`Refusal`] if it is not safe to defragment any member, even with `force`.
pub fn order(
    members: &[ObservedMember],
    alarms: &[Alarm],
    config: &DefragmentConfig,
    situation: RoundConditions,
) -> Result<Vec<MemberId>, Refusal> {
    if !situation.is_mine {
        return Err(Refusal::NotMine);
    }
    if situation.saving {
        return Err(Refusal::Saving);
    }
    if let Some(alarm) = alarms.iter().find(|alarm| !alarm.is_no_space()) {
        return Err(Refusal::Alarm(alarm.member_id, alarm.kind.clone()));
    }

    let states = require_healthy(members)?;
    let mut order: Vec<_> = states
        .iter()
        .filter(|(_, state)| situation.force || needs_defragmentation(state, config))
        .map(|(id, state)| (state.is_leader(), *id))
        .collect();
    order.sort_unstable();
    Ok(order.into_iter().map(|(_, id)| id).collect())
}

/// Returns the state of each member, or a [`Refusal`] unless the whole cluster is healthy.
fn require_healthy(members: &[ObservedMember]) -> Result<Vec<(MemberId, &Status)>, Refusal> {
    let mut states = Vec::new();
    for member in members {
        let id = member.id;
        if member.name.is_empty() {
            return Err(Refusal::NotStarted(id));
        }
        let state = member.state.as_ref();
        let state = state.map_err(|error| Refusal::Unreachable(id, error.to_string()))?;
        // etcd also lists its alarms among the status errors, and NOSPACE is allowed.
        let is_nospace = |error: &str| parse_alarm(error).is_some_and(|it| it.kind == "NOSPACE");
        if let Some(error) = state.errors.iter().find(|error| !is_nospace(error)) {
            return Err(Refusal::Complains(id, error.clone()));
        }
        states.push((id, state));
    }

    let newest = states.iter().map(|(_, state)| state.revision).max().unwrap_or(Revision(0));
    for (id, state) in &states {
        if let Some(lag) = excessive_revision_lag(newest, state.revision) {
            return Err(Refusal::Behind(*id, lag));
        }
    }

    match states.iter().filter(|(_, state)| state.is_leader()).count() {
        1 => Ok(states),
        count => Err(Refusal::Leaders(count)),
    }
}

/// Returns the number of revisions by which `member` is behind `newest`, if it exceeds [`MAX_LAG`].
pub(super) fn excessive_revision_lag(newest: Revision, member: Revision) -> Option<u64> {
    let lag = u64::try_from(newest.0.saturating_sub(member.0)).unwrap_or(0);
    (lag > MAX_LAG).then_some(lag)
}

fn needs_defragmentation(state: &Status, config: &DefragmentConfig) -> bool {
    let free_bytes = state.db_size.saturating_sub(state.db_size_in_use);
    let fragmentation = free_bytes as f64 / state.db_size.max(1) as f64;
    state.db_size >= config.min_size.0 && fragmentation >= config.min_fragmentation
}

/// Returns the revision to compact to so that the last `keep` revisions remain, or `None` if there
/// are not enough revisions.
#[must_use]
pub(crate) fn compaction_revision(current: Revision, keep: u64) -> Option<Revision> {
    let revision = current.0.checked_sub(i64::try_from(keep).ok()?)?;
    (revision > 1).then_some(Revision(revision))
}

// Forecasting the time until the database reaches its quota, by linear regression.

/// The maximum number of samples. At this limit, every second sample is dropped and the sampling
/// interval grows, so a month of samples takes no more memory than an hour.
const MAX_SIZE_SAMPLES: usize = 256;

/// The minimum number of samples for a forecast.
const MIN_FORECAST_SAMPLES: usize = 8;

/// The minimum time that the samples must span for a forecast.
const MIN_SAMPLE_SPAN_SECONDS: i64 = 600;

/// The fraction by which the file must shrink to be treated as defragmented, which discards the
/// samples.
const DEFRAGMENTED_SHRINK_FRACTION: f64 = 0.05;

/// The maximum length of a forecast, as a multiple of the time that its samples span. Ten minutes
/// of growth support a forecast for the next hour, but not for the next week.
const MAX_EXTRAPOLATION_FACTOR: f64 = 10.0;

/// A history of database sizes that predicts when the database will reach its quota.
#[derive(Debug, Clone, Default)]
pub struct Forecast {
    /// Pairs of a Unix time in seconds and a size in bytes, in chronological order.
    size_samples: Vec<(i64, u64)>,
    /// The minimum time between two stored samples.
    min_sample_gap_seconds: i64,
    latest_size: Option<u64>,
}

impl Forecast {
    /// Records the size of the largest member's database file, in bytes. The earlier samples are
    /// discarded if the file has shrunk significantly or the clock has gone backward.
    pub fn observe(&mut self, now: DateTime<Utc>, size: u64) {
        let now = now.timestamp();
        let has_shrunk = self
            .latest_size
            .is_some_and(|last| (size as f64) < last as f64 * (1.0 - DEFRAGMENTED_SHRINK_FRACTION));
        let clock_went_back = self.size_samples.last().is_some_and(|(last, _)| now < *last);
        if has_shrunk || clock_went_back {
            self.size_samples.clear();
            self.min_sample_gap_seconds = 0;
        }

        self.latest_size = Some(size);
        if self
            .size_samples
            .last()
            .is_some_and(|(last, _)| now - last < self.min_sample_gap_seconds.max(1))
        {
            return;
        }
        self.size_samples.push((now, size));

        if self.size_samples.len() >= MAX_SIZE_SAMPLES {
            let mut keep = false;
            self.size_samples.retain(|_| {
                keep = !keep;
                keep
            });
            let span = self.sample_span_seconds();
            self.min_sample_gap_seconds =
                span / i64::try_from(self.size_samples.len()).unwrap_or(1);
        }
    }

    /// Returns the most recently observed size, in bytes.
    #[must_use]
    pub const fn size(&self) -> Option<u64> {
        self.latest_size
    }

    /// Returns the estimated time until the database reaches `quota` bytes. Returns `None` if the
    /// database is not growing, if the growth is indistinguishable from noise, or if the samples
    /// span too short a time to support the estimate.
    #[must_use]
    pub fn time_until_quota(&self, quota: u64) -> Option<Duration> {
        let size = self.latest_size?;
        if size >= quota {
            return Some(Duration::ZERO);
        }

        let seconds = (quota - size) as f64 / self.growth_rate()?;
        let is_supported = seconds <= self.sample_span_seconds() as f64 * MAX_EXTRAPOLATION_FACTOR;
        Duration::try_from_secs_f64(seconds).ok().filter(|_| is_supported)
    }

    /// Returns the time between the first and the last sample.
    fn sample_span_seconds(&self) -> i64 {
        match (self.size_samples.first(), self.size_samples.last()) {
            (Some((first, _)), Some((last, _))) => last - first,
            _ => 0,
        }
    }

    /// Returns the growth in bytes per second. The database must still be growing in the later half
    /// of the samples, so that an initial load is not extrapolated.
    fn growth_rate(&self) -> Option<f64> {
        if self.size_samples.len() < MIN_FORECAST_SAMPLES
            || self.sample_span_seconds() < MIN_SAMPLE_SPAN_SECONDS
        {
            return None;
        }
        let recent = self.size_samples.get(self.size_samples.len() / 2..)?;
        Some(significant_growth_rate(&self.size_samples)?.min(significant_growth_rate(recent)?))
    }
}

/// Returns the least-squares slope of the samples in bytes per second, if it is positive and more
/// than twice its standard error.
fn significant_growth_rate(samples: &[(i64, u64)]) -> Option<f64> {
    let (first_time, first_size) = *samples.first()?;
    let count = samples.len() as f64;
    let points = || {
        let point = |(time, size): &(i64, u64)| {
            ((time - first_time) as f64, *size as f64 - first_size as f64)
        };
        samples.iter().map(point)
    };

    let (sum_x, sum_y) = points().fold((0.0, 0.0), |(x, y), point| (x + point.0, y + point.1));
    let (mean_x, mean_y) = (sum_x / count, sum_y / count);
    let (sum_xx, sum_xy) = points().fold((0.0, 0.0), |(sum_xx, sum_xy), (x, y)| {
        (sum_xx + (x - mean_x).powi(2), sum_xy + (x - mean_x) * (y - mean_y))
    });

    let slope = sum_xy / sum_xx;
    let squared_residuals: f64 =
        points().map(|(x, y)| (y - mean_y - slope * (x - mean_x)).powi(2)).sum();
    let standard_error = (squared_residuals / (count - 2.0) / sum_xx).sqrt();
    (slope > 0.0 && slope > 2.0 * standard_error).then_some(slope)
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::units::Size;

    use super::*;

    const IDLE_AGENT: RoundConditions =
        RoundConditions { is_mine: true, saving: false, force: false };

    fn member(id: u64, leader: bool) -> ObservedMember {
        let state = Status {
            version: "3.5.30".into(),
            member_id: MemberId(id),
            leader: Some(MemberId(if leader { id } else { 99 })),
            learner: false,
            db_size: 200 << 20,
            db_size_in_use: 50 << 20,
            quota: None,
            revision: Revision(50_000),
            errors: Vec::new(),
            cluster_id: etcdr_schemas::ClusterId(7),
            ..Status::default()
        };
        ObservedMember {
            id: MemberId(id),
            name: format!("m{id}"),
            own: id == 1,
            voter: true,
            client_urls: Vec::new(),
            state: Ok(state),
        }
    }

    fn three_members() -> Vec<ObservedMember> {
        vec![member(9, false), member(3, true), member(5, false)]
    }

    fn ids(order: &[MemberId]) -> Vec<u64> {
        order.iter().map(|id| id.0).collect()
    }

    #[test]
    fn order_includes_only_fragmented_members_with_the_leader_last() {
        let config = DefragmentConfig::default();
        let plan = |members: &[ObservedMember], situation| {
            ids(&order(members, &[], &config, situation).unwrap())
        };
        assert_eq!(plan(&three_members(), IDLE_AGENT), [5, 9, 3]);

        let with_last_member = |modify: fn(&mut Status)| {
            let mut members = three_members();
            modify(members[2].state.as_mut().unwrap());
            members
        };
        let small = with_last_member(|state| (state.db_size, state.db_size_in_use) = (99 << 20, 1));
        assert_eq!(plan(&small, IDLE_AGENT), [9, 3]);
        assert_eq!(plan(&small, RoundConditions { force: true, ..IDLE_AGENT }), [5, 9, 3]);
        let mostly_used = with_last_member(|state| state.db_size_in_use = 111 << 20);
        assert_eq!(plan(&mostly_used, IDLE_AGENT), [9, 3], "44.5 % are free");
        let just_enough_free = with_last_member(|state| state.db_size_in_use = 109 << 20);
        assert_eq!(plan(&just_enough_free, IDLE_AGENT), [5, 9, 3], "45.5 % are free");
        let inconsistent =
            with_last_member(|state| (state.db_size, state.db_size_in_use) = (0, u64::MAX));
        assert_eq!(plan(&inconsistent, IDLE_AGENT), [9, 3]);

        let high_min_size = DefragmentConfig { min_size: Size(1 << 40), ..config.clone() };
        assert_eq!(order(&three_members(), &[], &high_min_size, IDLE_AGENT), Ok(Vec::new()));

        let nospace = Alarm { member_id: MemberId(9), kind: "NOSPACE".into() };
        let mut members = three_members();
        members[0].state.as_mut().unwrap().errors = vec!["memberID:9 alarm:NOSPACE".into()];
        assert_eq!(ids(&order(&members, &[nospace], &config, IDLE_AGENT).unwrap()), [5, 9, 3]);
        assert_eq!(plan(&[member(1, true)], IDLE_AGENT), [1]);
    }

    #[test]
    fn order_fails_if_the_cluster_is_unhealthy_or_busy() {
        type Change = fn(&mut Vec<ObservedMember>);
        let cases: [(Change, Refusal); 8] = [
            (|members| members[0].name.clear(), Refusal::NotStarted(MemberId(9))),
            (
                |members| {
                    members[2].state =
                        Err(crate::maintenance::ProbeError::Unreachable("gone".into()));
                },
                Refusal::Unreachable(MemberId(5), "gone".into()),
            ),
            (
                |members| members[1].state.as_mut().unwrap().errors = vec!["no leader".into()],
                Refusal::Complains(MemberId(3), "no leader".into()),
            ),
            (
                |members| members[0].state.as_mut().unwrap().revision = Revision(48_999),
                Refusal::Behind(MemberId(9), 1001),
            ),
            (
                |members| {
                    let learner = members[0].state.as_mut().unwrap();
                    (learner.learner, learner.revision) = (true, Revision(0));
                },
                Refusal::Behind(MemberId(9), 50_000),
            ),
            (
                |members| members[1].state.as_mut().unwrap().leader = Some(MemberId(99)),
                Refusal::Leaders(0),
            ),
            (
                |members| members[0].state.as_mut().unwrap().leader = Some(members[0].id),
                Refusal::Leaders(2),
            ),
            (Vec::clear, Refusal::Leaders(0)),
        ];
        for (change, expected) in cases {
            let mut members = three_members();
            change(&mut members);
            for force in [false, true] {
                let situation = RoundConditions { force, ..IDLE_AGENT };
                let plan = order(&members, &[], &DefragmentConfig::default(), situation);
                assert_eq!(plan, Err(expected.clone()));
            }
        }

        let corrupt = Alarm { member_id: MemberId(5), kind: "CORRUPT".into() };
        let config = DefragmentConfig::default();
        let refused =
            |alarms: &[Alarm], situation| order(&three_members(), alarms, &config, situation);
        assert_eq!(
            refused(&[corrupt], IDLE_AGENT),
            Err(Refusal::Alarm(MemberId(5), "CORRUPT".into()))
        );
        assert_eq!(
            refused(&[], RoundConditions { is_mine: false, ..IDLE_AGENT }),
            Err(Refusal::NotMine)
        );
        assert_eq!(
            refused(&[], RoundConditions { saving: true, ..IDLE_AGENT }),
            Err(Refusal::Saving)
        );
    }

    #[test]
    fn member_streaming_a_snapshot_is_not_defragmented() {
        let member = MemberId(0xab);
        assert_eq!(require_no_snapshot_stream(member, None), Ok(()), "its metrics cannot be read");
        assert_eq!(require_no_snapshot_stream(member, Some(0)), Ok(()));
        let refused = require_no_snapshot_stream(member, Some(1)).unwrap_err();
        assert_eq!(refused, Refusal::Streaming(member, 1));
        assert!(refused.is_transient());
        assert!(refused.to_string().contains(&format!("from member {member}")), "{refused}");

        let other_agent = Refusal::SavingBy("a0".into(), Some("often".into()));
        assert!(
            other_agent.is_transient()
                && other_agent
                    .to_string()
                    .contains("agent a0 is taking a snapshot (schedule often)"),
            "{other_agent}"
        );
        assert!(!Refusal::Leaders(2).is_transient());
    }

    #[test]
    fn compaction_keeps_the_most_recent_revisions() {
        assert_eq!(compaction_revision(Revision(1000), 100), Some(Revision(900)));
        assert_eq!(compaction_revision(Revision(1000), 0), Some(Revision(1000)));
        assert_eq!(compaction_revision(Revision(101), 100), None);
        assert_eq!(compaction_revision(Revision(5), u64::MAX), None);
        assert_eq!(compaction_revision(Revision(i64::MIN), 1), None);
    }

    const GIB: u64 = 1 << 30;

    fn test_time(second: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(1_790_000_000 + second, 0).unwrap()
    }

    /// Returns a forecast that has observed `size` at regular intervals for `seconds`.
    fn observe_sizes(seconds: i64, interval_seconds: usize, size: impl Fn(i64) -> u64) -> Forecast {
        let mut forecast = Forecast::default();
        (0..seconds)
            .step_by(interval_seconds)
            .for_each(|second| forecast.observe(test_time(second), size(second)));
        forecast
    }

    fn hours_until_quota(forecast: &Forecast, quota: u64) -> Option<f64> {
        forecast.time_until_quota(quota).map(|left| left.as_secs_f64() / 3600.0)
    }

    #[test]
    fn forecast_extrapolates_steady_growth_to_the_quota() {
        // Growth of 100 MiB per hour, both continuous and in the 16 MiB steps that bbolt allocates.
        for step in [1, 16 << 20] {
            let size =
                |second: i64| (second.unsigned_abs() * (100 << 20) / 3600) / step * step + GIB;
            let left = hours_until_quota(&observe_sizes(86_400, 15, size), 8 * GIB).unwrap();
            let expected = (7.0 * 1024.0 - 2400.0) / 100.0;
            assert!((left - expected).abs() < 1.0, "{step}: {left} of {expected}");
        }
    }

    #[test]
    fn forecast_does_not_extrapolate_far_beyond_its_samples() {
        const MIB: u64 = 1 << 20;
        const NEVER: u64 = u64::MAX;
        // Each case has a name, the growth in MiB per hour, the minute at which growth stops, the
        // minutes observed, and the expected hours until 2 GiB.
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
            let forecast =
                observe_sizes(minutes * 60 + 1, 15, |second| growing(second) * rate * MIB / 3600);
            let left =
                hours_until_quota(&forecast, 2 * GIB).map(|hours| (hours * 10.0).round() / 10.0);
            assert_eq!(left, expected, "{name}");
        }
    }

    #[test]
    fn forecast_needs_enough_samples_unless_the_quota_is_reached() {
        let grows = |second: i64| GIB + second.unsigned_abs() * 1000;
        // The quotas are close enough for a forecast, so only the lack of samples prevents one.
        assert_eq!(observe_sizes(500, 15, grows).time_until_quota(grows(1000)), None);
        assert_eq!(observe_sizes(86_400, 43_000, grows).time_until_quota(grows(100_000)), None);
        assert_eq!(Forecast::default().time_until_quota(1), None);
        assert_eq!(observe_sizes(10, 15, grows).time_until_quota(GIB), Some(Duration::ZERO));
    }

    #[test]
    fn forecast_ignores_noise_and_constant_or_shrinking_sizes() {
        assert_eq!(observe_sizes(86_400, 15, |_| GIB).time_until_quota(8 * GIB), None);
        let noise = |second: i64| {
            let mixed = second.unsigned_abs().wrapping_mul(0x9e37_79b9_7f4a_7c15);
            let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            let digest = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) >> 44;
            GIB + digest
        };
        let forecasts = (0..40).filter(|run| {
            let forecast = observe_sizes(7200, 15, |second| noise(second + run * 1_000_003));
            forecast.time_until_quota(GIB + (8 << 20)).is_some()
        });
        // Random noise exceeds twice the standard error about once in 40 runs.
        let forecasts = forecasts.count();
        assert!(forecasts <= 4, "{forecasts} of 40");
        assert_eq!(
            observe_sizes(86_400, 15, |second| GIB - second.unsigned_abs() * 100)
                .time_until_quota(8 * GIB),
            None
        );
    }

    #[test]
    fn defragmentation_resets_the_forecast() {
        let size = |second: i64| match second {
            0..43_200 => 4 * GIB + second.unsigned_abs() * 10_000,
            _ => GIB + (second.unsigned_abs() - 43_200) * 1000,
        };
        let quota = GIB + GIB / 4;
        assert_eq!(observe_sizes(43_300, 15, size).time_until_quota(quota), None);
        let left = hours_until_quota(&observe_sizes(86_400, 15, size), quota).unwrap();
        let expected = (GIB / 4 - 43_200_000) as f64 / 1000.0 / 3600.0;
        assert!((left / expected - 1.0).abs() < 0.01, "{left} of {expected}");
    }

    #[test]
    fn forecast_limits_its_samples_and_tolerates_clock_jumps() {
        let mut forecast = observe_sizes(30 * 86_400, 15, |second| GIB + second.unsigned_abs());
        assert!(
            forecast.size_samples.len() < MAX_SIZE_SAMPLES
                && forecast.size_samples.len() >= MAX_SIZE_SAMPLES / 2
        );
        assert!(forecast.sample_span_seconds() > 29 * 86_400);
        forecast.observe(test_time(0), GIB + 5);
        assert_eq!((forecast.size_samples.len(), forecast.time_until_quota(8 * GIB)), (1, None));
        forecast.observe(DateTime::<Utc>::MAX_UTC, u64::MAX);
        forecast.observe(DateTime::<Utc>::MIN_UTC, 0);
        assert_eq!(forecast.time_until_quota(1), None);
    }
}
