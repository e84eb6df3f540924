//! Reads a member's Prometheus metrics for disk latency, backend quota, open snapshot streams and
//! the auth revision. etcd defines the metric names and units.

mod compactions;

use std::time::Duration;

use etcdr_schemas::{MemberId, Revision};
use hyper::StatusCode;

use crate::error::Error;
use crate::http;
use crate::options::ConnectOptions;

/// The maximum number of buckets in a histogram. etcd's histograms have 14.
const MAX_HISTOGRAM_BUCKETS: usize = 64;
/// The maximum length of a line in the metrics output. etcd's lines are far shorter.
const MAX_LINE_BYTES: usize = 16 << 10;

const WAL_FSYNC_METRIC: &str = "etcd_disk_wal_fsync_duration_seconds_bucket";
const BACKEND_COMMIT_METRIC: &str = "etcd_disk_backend_commit_duration_seconds_bucket";
const BACKEND_QUOTA_METRIC: &str = "etcd_server_quota_backend_bytes";
/// The gauge of the auth revision, which etcd exports since 3.4.8.
const AUTH_REVISION_METRIC: &str = "etcd_debugging_auth_revision";
const ACTIVE_PEERS_METRIC: &str = "etcd_network_active_peers";
const PEER_BYTES_METRIC: &str = "etcd_network_peer_received_bytes_total";
const MEMBER_ID_METRIC: &str = "etcd_server_id";
const REVISION_METRIC: &str = "etcd_debugging_mvcc_current_revision";
const START_TIME_METRIC: &str = "process_start_time_seconds";
/// The counter of started RPCs. etcd 3.4 and later export it with any `--metrics` setting, and it
/// starts at 0 with the process.
const RPCS_STARTED_METRIC: &str = "grpc_server_started_total";
/// The counter of completed RPCs, which etcd exports alongside the counter of started RPCs.
const RPCS_HANDLED_METRIC: &str = "grpc_server_handled_total";
/// The label that selects the Snapshot RPC in the RPC counters.
const SNAPSHOT_METHOD_LABEL: &str = "grpc_method=\"Snapshot\"";

/// A sample of an etcd member's metrics.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Metrics {
    /// The durations of WAL fsync calls since the member started.
    pub wal_fsync: Histogram,
    /// The durations of database commits since the member started.
    pub backend_commit: Histogram,
    /// The backend quota in bytes, or `None` if the member does not report it.
    pub quota: Option<u64>,
    /// The number of snapshot streams open to any client, or `None` if the member does not report
    /// it. A stream that has just ended may still be counted briefly.
    pub snapshot_streams: Option<u64>,
}

/// A cumulative Prometheus histogram of durations.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Histogram {
    /// The upper bound in seconds and the cumulative count of each bucket, in ascending order.
    buckets: Vec<(f64, u64)>,
}

/// An error parsing Prometheus metrics.
#[derive(Debug, thiserror::Error)]
pub enum MetricsError {
    /// A line exceeds the length limit.
    #[error("a line in the metrics output is too long")]
    LongLine,
    /// The named metric has a missing or invalid value or bucket bound.
    #[error("the metric {0} is malformed")]
    Malformed(String),
    /// A histogram has too many buckets.
    #[error("a histogram in the metrics output has too many buckets")]
    ManyBuckets,
    /// A histogram's bucket bounds or counts are not in ascending order.
    #[error("the metrics output contains a histogram whose buckets are not in ascending order")]
    NotRising,
}

impl Metrics {
    /// Parses metrics in the Prometheus text format, ignoring those that etcdr does not use.
    ///
    /// # Errors
    /// Returns an error if a line is too long or a metric that etcdr uses is malformed.
    pub fn parse(text: &[u8]) -> Result<Self, MetricsError> {
        let mut metrics = Self::default();
        let mut started = None::<u64>;
        let mut handled = 0u64;

        for line in text.split(|byte| *byte == b'\n') {
            if line.len() > MAX_LINE_BYTES {
                return Err(MetricsError::LongLine);
            }
            let Ok(line) = std::str::from_utf8(line) else { continue };
            let line = line.trim();
            let name = metric_name(line);

            let malformed = || MetricsError::Malformed(name.to_owned());
            match name {
                WAL_FSYNC_METRIC => {
                    let bucket = parse_histogram_bucket(line).ok_or_else(malformed)?;
                    metrics.wal_fsync.push_bucket(bucket)?;
                }
                BACKEND_COMMIT_METRIC => {
                    let bucket = parse_histogram_bucket(line).ok_or_else(malformed)?;
                    metrics.backend_commit.push_bucket(bucket)?;
                }
                BACKEND_QUOTA_METRIC => {
                    let quota = float_to_count(parse_metric_value(line).ok_or_else(malformed)?);
                    metrics.quota = quota.filter(|quota| *quota > 0);
                }
                RPCS_STARTED_METRIC | RPCS_HANDLED_METRIC
                    if line.contains(SNAPSHOT_METHOD_LABEL) =>
                {
                    let count =
                        parse_metric_value(line).and_then(float_to_count).ok_or_else(malformed)?;
                    if name == RPCS_STARTED_METRIC {
                        started = Some(started.unwrap_or(0).saturating_add(count));
                    } else {
                        handled = handled.saturating_add(count);
                    }
                }
                _ => {}
            }
        }

        // The counters are not sampled atomically, so `handled` may exceed `started`.
        metrics.snapshot_streams = started.map(|started| started.saturating_sub(handled));
        Ok(metrics)
    }
}

impl Histogram {
    fn push_bucket(&mut self, (bound, count): (f64, u64)) -> Result<(), MetricsError> {
        if self.buckets.len() == MAX_HISTOGRAM_BUCKETS {
            return Err(MetricsError::ManyBuckets);
        }
        if let Some((last_bound, last_count)) = self.buckets.last()
            && (bound <= *last_bound || count < *last_count)
        {
            return Err(MetricsError::NotRising);
        }
        self.buckets.push((bound, count));
        Ok(())
    }

    /// Returns the total number of observations.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.last().map_or(0, |(_, count)| *count)
    }

    /// Returns the observations made since an `earlier` sample from the same member. Returns `None`
    /// if the buckets differ or a count has decreased, which indicates a restart.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Option<Self> {
        if self.buckets.len() != earlier.buckets.len() {
            return None;
        }

        let mut buckets = Vec::new();
        for ((bound, count), (earlier_bound, earlier_count)) in
            self.buckets.iter().zip(&earlier.buckets)
        {
            if (bound - earlier_bound).abs() > f64::EPSILON && bound != earlier_bound {
                return None;
            }
            buckets.push((*bound, count.checked_sub(*earlier_count)?));
        }
        Some(Self { buckets })
    }

    /// Estimates the duration that a `fraction` of the observations, such as 0.99, did not exceed.
    /// Returns `None` if there are no observations.
    ///
    /// Like Prometheus, this interpolates linearly within a bucket, and treats observations above
    /// the highest finite bound as equal to that bound.
    #[must_use]
    pub fn quantile(&self, fraction: f64) -> Option<Duration> {
        let total = self.count();
        if total == 0 {
            return None;
        }

        let rank = fraction.clamp(0.0, 1.0) * total as f64;
        let mut lower_bound = 0.0f64;
        let mut count_below = 0u64;
        for (bound, count) in &self.buckets {
            if *count as f64 >= rank && *count > count_below {
                if bound.is_infinite() {
                    break;
                }
                let position = (rank - count_below as f64) / (*count - count_below) as f64;
                let seconds = lower_bound + (bound - lower_bound) * position.clamp(0.0, 1.0);
                return Duration::try_from_secs_f64(seconds).ok();
            }
            if bound.is_finite() {
                (lower_bound, count_below) = (*bound, *count);
            }
        }
        Duration::try_from_secs_f64(lower_bound).ok()
    }
}

/// Returns the auth revision in a member's metrics, or `None` if it is missing or malformed.
fn parse_auth_revision(text: &[u8]) -> Option<u64> {
    float_to_count(find_metric_value(text, AUTH_REVISION_METRIC)?)
}

fn parse_start_time(text: &[u8]) -> Option<i64> {
    float_to_count(find_metric_value(text, START_TIME_METRIC)?.ceil())?.try_into().ok()
}

fn parse_member_and_revision(text: &[u8]) -> Option<(MemberId, Revision)> {
    let revision = float_to_count(find_metric_value(text, REVISION_METRIC)?)?.try_into().ok()?;
    let text = String::from_utf8_lossy(text);
    let line = text.lines().find(|line| metric_name(line) == MEMBER_ID_METRIC)?;
    let id = u64::from_str_radix(line.split('"').nth(1)?, 16).ok()?;
    Some((MemberId(id), Revision(revision)))
}

fn parse_connected_peers(text: &[u8]) -> Vec<(MemberId, Option<u64>)> {
    let text = String::from_utf8_lossy(text);
    let by_peer = |name: &str, label: &str| -> Vec<(MemberId, u64)> {
        let parse = |line: &str| {
            let (id, _) = line.split_once(&format!("{label}=\""))?.1.split_once('"')?;
            let id = MemberId(u64::from_str_radix(id, 16).ok()?);
            Some((id, float_to_count(parse_metric_value(line)?)?))
        };
        text.lines().filter(|line| metric_name(line) == name).filter_map(parse).collect()
    };
    let received = by_peer(PEER_BYTES_METRIC, "From");
    let bytes_from = |id| received.iter().find(|(from, _)| *from == id).map(|(_, bytes)| *bytes);
    let active = by_peer(ACTIVE_PEERS_METRIC, "Remote").into_iter().filter(|(_, count)| *count > 0);
    active.map(|(id, _)| (id, bytes_from(id))).collect()
}

fn find_metric_value(text: &[u8], name: &str) -> Option<f64> {
    let mut lines = text.split(|byte| *byte == b'\n').filter_map(|line| str::from_utf8(line).ok());
    let line = lines.find(|line| metric_name(line) == name)?;
    parse_metric_value(line)
}

fn metric_name(line: &str) -> &str {
    line.split(['{', ' ', '\t']).next().unwrap_or_default()
}

/// Parses the upper bound and count from a line such as `name_bucket{le="0.001"} 12`.
fn parse_histogram_bucket(line: &str) -> Option<(f64, u64)> {
    let (_, rest) = line.split_once("le=\"")?;
    let (bound, _) = rest.split_once('"')?;
    let bound = if bound == "+Inf" { f64::INFINITY } else { bound.parse().ok()? };
    let is_valid_bound = !bound.is_nan() && bound > 0.0;
    is_valid_bound.then_some((bound, float_to_count(parse_metric_value(line)?)?))
}

/// Parses the value of a metric line, ignoring any timestamp after it.
fn parse_metric_value(line: &str) -> Option<f64> {
    let (_, rest) = line.rsplit_once('}').or_else(|| line.split_once([' ', '\t']))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// Converts a count from the floating-point form in which Prometheus prints it. Returns `None` if
/// the value is negative or too large to be exact.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
fn float_to_count(value: f64) -> Option<u64> {
    const MAX_EXACT_INTEGER: f64 = 9_007_199_254_740_992.0;
    (0.0..=MAX_EXACT_INTEGER).contains(&value).then_some(value as u64)
}

// Fetching metrics over HTTP.

const METRICS_PATH: &str = "/metrics";

impl Metrics {
    /// Fetches a member's metrics from `url`, such as `http://127.0.0.1:2381/metrics`, or from
    /// `/metrics` on the client endpoint if `url` is `None`. The command timeout applies, and the
    /// response is limited to 8 MiB.
    ///
    /// # Errors
    /// Returns [`Error::Config`] if the URL is invalid, [`Error::InvalidReply`] if the response is
    /// not valid metrics, or another error if the connection fails.
    pub async fn read(options: &ConnectOptions, url: Option<&str>) -> Result<Self, Error> {
        fetch_and_parse(options, url, Self::parse).await
    }

    /// Fetches the auth revision, which counts changes to users and roles, from the same place as
    /// [`Metrics::read`]. Returns `None` if the member does not export it.
    ///
    /// # Errors
    /// See [`Metrics::read`].
    pub async fn read_auth_revision(
        options: &ConnectOptions,
        url: Option<&str>,
    ) -> Result<Option<u64>, Error> {
        fetch_and_parse(options, url, |text| Ok(parse_auth_revision(text))).await
    }

    /// Fetches the time at which the member's process started, in Unix seconds, from the same place
    /// as [`Metrics::read`]. Returns `None` if the member does not export it.
    ///
    /// # Errors
    /// See [`Metrics::read`].
    pub async fn read_start_time(
        options: &ConnectOptions,
        url: Option<&str>,
    ) -> Result<Option<i64>, Error> {
        fetch_and_parse(options, url, |text| Ok(parse_start_time(text))).await
    }

    /// Returns a member's quota in bytes: the one `in_status`, or else the one in its metrics.
    /// Returns `None` if it has no quota, or reports it in neither.
    pub async fn quota(
        in_status: Option<u64>,
        options: &ConnectOptions,
        url: Option<&str>,
    ) -> Option<u64> {
        if in_status.is_some() {
            return in_status;
        }
        Self::read(options, url).await.ok()?.quota
    }

    /// Fetches a member's ID and revision, which needs no login. Returns `None` if the member does
    /// not export both.
    ///
    /// # Errors
    /// See [`Metrics::read`].
    pub async fn read_member_and_revision(
        options: &ConnectOptions,
    ) -> Result<Option<(MemberId, Revision)>, Error> {
        fetch_and_parse(options, None, |text| Ok(parse_member_and_revision(text))).await
    }

    /// Fetches the members to which a member has a Raft connection, each with the bytes that it
    /// has received from them.
    ///
    /// # Errors
    /// See [`Metrics::read`].
    pub async fn read_connected_peers(
        options: &ConnectOptions,
    ) -> Result<Vec<(MemberId, Option<u64>)>, Error> {
        fetch_and_parse(options, None, |text| Ok(parse_connected_peers(text))).await
    }
}

async fn fetch_and_parse<T>(
    options: &ConnectOptions,
    url: Option<&str>,
    parse: fn(&[u8]) -> Result<T, MetricsError>,
) -> Result<T, Error> {
    let (endpoint, path) = match url {
        None => (options.endpoint.as_str(), METRICS_PATH),
        Some(url) => split_endpoint_and_path(url),
    };
    let response = http::get(options, endpoint, path, METRICS_PATH).await?;

    let invalid_reply = |what: String| Error::InvalidReply {
        endpoint: response.endpoint.clone(),
        call: METRICS_PATH,
        what,
    };
    if response.status != StatusCode::OK {
        return Err(invalid_reply(format!("HTTP status {}", response.status)));
    }
    parse(&response.body).map_err(|error| invalid_reply(error.to_string()))
}

/// Splits a URL into its endpoint and path. The path defaults to `/metrics`.
fn split_endpoint_and_path(url: &str) -> (&str, &str) {
    let host_start = url.find("://").map_or(0, |index| index + 3);
    match url.get(host_start..).and_then(|rest| rest.find('/')) {
        Some(slash) => url.split_at(host_start + slash),
        None => (url, METRICS_PATH),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLE_METRICS: &str = "\
# HELP etcd_disk_wal_fsync_duration_seconds The latency.
# TYPE etcd_disk_wal_fsync_duration_seconds histogram
etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.001\"} 90
etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.002\"} 98
etcd_disk_wal_fsync_duration_seconds_bucket{le=\"0.004\"} 100
etcd_disk_wal_fsync_duration_seconds_bucket{le=\"+Inf\"} 100
etcd_disk_wal_fsync_duration_seconds_sum 1.25
etcd_disk_wal_fsync_duration_seconds_count 100
etcd_server_quota_backend_bytes 2.147483648e+09
go_info{version=\"a } b\"} 1
";

    #[test]
    fn only_active_peers_are_connected() {
        let text = r#"etcd_network_active_peers{Local="1",Remote="a"} 1
etcd_network_active_peers{Local="1",Remote="b"} 0
etcd_network_peer_received_bytes_total{From="a"} 1.5e+06
etcd_network_disconnected_peers_total{Local="1",Remote="b"} 1"#;
        assert_eq!(parse_connected_peers(text.as_bytes()), [(MemberId(0xa), Some(1_500_000))]);
    }

    #[test]
    fn parse_reads_quota_and_histograms() {
        let metrics = Metrics::parse(SAMPLE_METRICS.as_bytes()).unwrap();
        assert_eq!(metrics.quota, Some(2 << 30));
        assert_eq!(metrics.wal_fsync.count(), 100);

        let assert_quantile = |fraction, expected: f64| {
            let seconds = metrics.wal_fsync.quantile(fraction).unwrap().as_secs_f64();
            assert!((seconds - expected).abs() < 1e-9, "{fraction}: {seconds}");
        };
        assert_quantile(0.99, 0.003);
        assert_quantile(0.5, 0.001 * 50.0 / 90.0);
        assert_quantile(1.0, 0.004);
        assert_eq!(metrics.backend_commit.quantile(0.99), None);
    }

    #[test]
    fn auth_revision_is_read_only_from_its_own_sample() {
        let cases = [
            (
                "# TYPE etcd_debugging_auth_revision gauge\netcd_debugging_auth_revision 7\n",
                Some(7),
            ),
            ("etcd_debugging_auth_revision{job=\"etcd\"} 1.234567e+06", Some(1_234_567)),
            ("etcd_debugging_auth_revision_total 7", None),
            ("etcd_debugging_auth_revision -1", None),
            (SAMPLE_METRICS, None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_auth_revision(text.as_bytes()), expected, "{text}");
        }
    }

    #[test]
    fn snapshot_streams_that_have_not_ended_are_counted() {
        let line = |name: &str, code: &str, method: &str, count: u64| {
            let service = "grpc_service=\"etcdserverpb.Maintenance\",grpc_type=\"server_stream\"";
            format!("{name}{{{code}grpc_method=\"{method}\",{service}}} {count}\n")
        };
        let ok = "grpc_code=\"OK\",";
        let canceled = "grpc_code=\"Canceled\",";
        let parse_lines = |lines: &[String]| Metrics::parse(lines.concat().as_bytes()).unwrap();
        let handled_ok = line(RPCS_HANDLED_METRIC, ok, "Snapshot", 2);
        let handled_canceled = line(RPCS_HANDLED_METRIC, canceled, "Snapshot", 1);
        let started = |count| line(RPCS_STARTED_METRIC, "", "Snapshot", count);
        let watch_lines =
            [line(RPCS_STARTED_METRIC, "", "Watch", 9), line(RPCS_HANDLED_METRIC, ok, "Watch", 1)]
                .concat();
        let metrics_with_started = |count| {
            parse_lines(&[
                watch_lines.clone(),
                handled_ok.clone(),
                handled_canceled.clone(),
                started(count),
            ])
        };

        assert_eq!(metrics_with_started(3).snapshot_streams, Some(0));
        assert_eq!(metrics_with_started(5).snapshot_streams, Some(2));
        assert_eq!(metrics_with_started(2).snapshot_streams, Some(0), "read between two counts");
        assert_eq!(parse_lines(&[watch_lines.clone(), handled_ok.clone()]).snapshot_streams, None);

        let malformed = format!("{RPCS_STARTED_METRIC}{{{SNAPSHOT_METHOD_LABEL}}} x");
        assert!(Metrics::parse(malformed.as_bytes()).is_err());
    }

    #[test]
    fn since_excludes_earlier_observations() {
        let histogram = |counts: [u64; 3]| {
            let bounds = [0.1, 1.0, f64::INFINITY];
            Histogram { buckets: bounds.into_iter().zip(counts).collect() }
        };
        let before = histogram([1000, 1000, 1000]);
        let now = histogram([1000, 1010, 1010]);

        assert!(now.quantile(0.99).unwrap() < Duration::from_millis(100));
        assert!(now.since(&before).unwrap().quantile(0.99).unwrap() > Duration::from_millis(900));
        assert_eq!(before.since(&now), None, "it was restarted");
        assert_eq!(now.since(&Histogram::default()), None);
        assert_eq!(now.since(&now).unwrap().quantile(0.99), None);

        // Observations above the highest finite bound count as that bound.
        assert_eq!(histogram([0, 0, 7]).quantile(0.99), Some(Duration::from_secs(1)));
    }

    #[test]
    fn parse_rejects_malformed_metrics() {
        let name = "etcd_disk_wal_fsync_duration_seconds_bucket";
        let cases = [
            format!("{name} 3"),
            format!("{name}{{le=\"x\"}} 3"),
            format!("{name}{{le=\"NaN\"}} 3"),
            format!("{name}{{le=\"1\"}} -3"),
            format!("{name}{{le=\"1\"}}"),
            format!("{name}{{le=\"1\"}} 3\n{name}{{le=\"1\"}} 3"),
            format!("{name}{{le=\"1\"}} 3\n{name}{{le=\"2\"}} 2"),
            "x".repeat(MAX_LINE_BYTES + 1),
            (1..100).map(|n| format!("{name}{{le=\"{n}\"}} {n}\n")).collect(),
        ];
        for text in cases {
            assert!(Metrics::parse(text.as_bytes()).is_err(), "{text}");
        }
        assert_eq!(Metrics::parse(b"\xff\xfe\n{}{ \n").unwrap(), Metrics::default());
    }

    #[test]
    fn urls_are_split_before_the_path() {
        assert_eq!(split_endpoint_and_path("http://h:1/metrics"), ("http://h:1", "/metrics"));
        assert_eq!(split_endpoint_and_path("https://[::1]:1/a/b?c"), ("https://[::1]:1", "/a/b?c"));
        assert_eq!(split_endpoint_and_path("http://h:1"), ("http://h:1", "/metrics"));
        assert_eq!(split_endpoint_and_path("h:1/x"), ("h:1", "/x"));
        assert_eq!(split_endpoint_and_path(""), ("", "/metrics"));
    }
}
