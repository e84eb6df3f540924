//! Renders the change archive section of the status page: the archive lag over the last day, and
//! the periods in which point-in-time recovery is available.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{PeriodKind, StatusReport, StreamLag, StreamStatus, TimelinePeriod};
use maud::{Html, html};

use super::html::{ChartTimeRange, area_line, pill, round_coordinate};
use crate::format::{grouped, moment, seconds, span};

/// The period that the chart covers.
const LAG_CHART_PERIOD: TimeDelta = TimeDelta::days(1);
/// The minimum lag at the top of the chart's vertical axis, in seconds.
const MIN_LAG_AXIS_SECONDS: u64 = 10;
/// The warnings that already state why nothing is archived.
const EXPLAINING_WARNINGS: [&str; 4] =
    ["stream.late", "store.failed", "member.own_down", "member.no_access"];

/// The CSS class and the label of a period with archived changes, and of one without.
const COVERED: (&str, &str) = ("cov", "point-in-time recovery available");
const GAP: (&str, &str) = ("hole", "snapshots only");

pub(super) fn change_archive(report: &StatusReport, stream: &StreamStatus) -> Html {
    html! {
        section {
            h2 { "Change archive" }
            div.row {
                @if let Some(error) = &stream.error {
                    (pill("bad", "Not archiving"))
                    @if !report.has_warning(&EXPLAINING_WARNINGS) { span { (error) } }
                } @else if let Some(until) = stream.until {
                    @let lag_seconds = (report.at - until).num_seconds().max(0).unsigned_abs();
                    (pill("good", "Archiving"))
                    span { "current lag " (span(lag_seconds)) }
                } @else {
                    (pill("near", "Starting"))
                }
                @if let Some(durable) = stream.durable {
                    span.soft { "up to revision " (grouped(durable.0.max(0).unsigned_abs())) }
                }
            }
            (lag_chart(stream, report.at))
        }
    }
}

fn lag_chart(stream: &StreamStatus, now: DateTime<Utc>) -> Html {
    let window = ChartTimeRange { from: now - LAG_CHART_PERIOD, now };
    let lags: Vec<&StreamLag> = stream.lag.iter().filter(|lag| lag.at >= window.from).collect();
    let max_lag = lags.iter().map(|lag| lag.seconds).max().unwrap_or(0);

    let mut periods = stream.periods.clone();
    if let (Some(last), Some(until)) = (periods.last_mut(), stream.until) {
        // The periods come from a listing that may be minutes old, so extend the last one.
        last.to = last.to.max(until);
    }
    periods.retain(|period| period.to >= window.from);

    let axis_max = max_lag.max(MIN_LAG_AXIS_SECONDS) as f64;
    let mut points = Vec::new();
    for lag in lags {
        let y = 1.0 - lag.seconds as f64 / axis_max;
        points.push((window.x_fraction(lag.at) * 1000.0, y * 1000.0));
    }

    let gaps = periods.iter().filter(|period| period.kind == PeriodKind::Gap).count();
    let maximum = format!("maximum lag {}", seconds(max_lag as f64));
    let summary = format!("Last 24 hours: {}, {maximum}", counted(gaps, "gap"));
    html! {
        svg role="img" width="100%" height="112" aria-label=(summary) {
            text.lab x="0" y="18" { (maximum) }
            (area_line(22.0, 44.0, &points))
            @for period in &periods { (period_bar(period, &window)) }
            (window.time_labels(104))
        }
        p.key aria-hidden="true" {
            @for (class, label) in [COVERED, GAP] {
                span {
                    svg width="12" height="12" { rect class=(class) y="2" width="12" height="8" {} }
                    (label)
                }
            }
            span {
                svg width="18" height="12" { path.saw d="M1 9 7 8 10 2 13 9 17 8" {} }
                "archive lag"
            }
        }
    }
}

/// Renders the bar that shows whether point-in-time recovery is available in `period`.
fn period_bar(period: &TimelinePeriod, window: &ChartTimeRange) -> Html {
    let from = window.x_fraction(period.from) * 100.0;
    let to = window.x_fraction(period.to) * 100.0;
    // The minimum width keeps short gaps visible.
    let (x, width) = (round_coordinate(from), round_coordinate((to - from).max(0.2)));
    let (class, label) = match period.kind {
        PeriodKind::Gap => GAP,
        PeriodKind::Changes | PeriodKind::Snapshot => COVERED,
    };
    html! {
        rect class=(class) y="72" height="10" x={ (x) "%" } width={ (width) "%" } {
            title { (moment(period.from)) " to " (moment(period.to)) ": " (label) }
        }
    }
}
