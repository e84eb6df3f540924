//! Renders the change archive section of the status page: the archive lag over the last day, and
//! the periods in which point-in-time recovery is available.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::report::{PeriodKind, StatusReport, StreamLag, StreamStatus, TimelinePeriod};

use super::html::{ChartTimeRange, Html, round_coordinate, write_area_line};
use crate::format::{grouped, moment, seconds, span};

/// The period that the chart covers.
const LAG_CHART_PERIOD: TimeDelta = TimeDelta::days(1);
/// The minimum lag at the top of the chart's vertical axis, in seconds.
const MIN_LAG_AXIS_SECONDS: u64 = 10;

/// Writes the change archive section, or nothing if continuous backup is disabled.
pub(super) fn write_change_archive_section(html: &mut Html, report: &StatusReport) {
    let Some(stream) = &report.stream else { return };

    html.push_markup("<section><h2>Change archive</h2><div class=\"row\">");
    match (&stream.error, stream.until) {
        (Some(error), _) => {
            html.push_markup(
                "<span class=\"bad\"><span class=\"pill\">Not archiving</span></span>",
            );
            if !report.has_warning(&[
                "stream.late",
                "store.failed",
                "member.own_down",
                "member.no_access",
            ]) {
                html.push_text_between("<span>", error, "</span>");
            }
        }
        (None, None) => {
            html.push_markup("<span class=\"near\"><span class=\"pill\">Starting</span></span>");
        }
        (None, Some(until)) => {
            let lag_seconds = (report.at - until).num_seconds().max(0).unsigned_abs();
            html.push_markup("<span class=\"good\"><span class=\"pill\">Archiving</span></span>");
            html.push_text_between("<span>current lag ", span(lag_seconds), "</span>");
        }
    }
    if let Some(durable) = stream.durable {
        let revision = grouped(durable.0.max(0).unsigned_abs());
        html.push_text_between("<span class=\"soft\">up to revision ", revision, "</span>");
    }
    html.push_markup("</div>");

    write_lag_chart(html, stream, report.at);
    html.push_markup("</section>");
}

fn write_lag_chart(html: &mut Html, stream: &StreamStatus, now: DateTime<Utc>) {
    let window = ChartTimeRange { from: now - LAG_CHART_PERIOD, now };
    let lags: Vec<&StreamLag> = stream.lag.iter().filter(|lag| lag.at >= window.from).collect();
    let max_lag = lags.iter().map(|lag| lag.seconds).max().unwrap_or(0);

    let mut periods = stream.periods.clone();
    if let (Some(last), Some(until)) = (periods.last_mut(), stream.until) {
        // The periods come from a listing that may be minutes old, so extend the last one.
        last.to = last.to.max(until);
    }
    periods.retain(|period| period.to >= window.from);

    let gaps = periods.iter().filter(|period| period.kind == PeriodKind::Gap).count();
    let noun = if gaps == 1 { "gap" } else { "gaps" };
    let summary = format!("Last 24 hours: {gaps} {noun}, maximum lag {}", seconds(max_lag as f64));
    html.push_text_between(
        "<svg role=\"img\" width=\"100%\" height=\"112\" aria-label=\"",
        summary,
        "\">",
    );
    html.push_text_between(
        "<text class=\"lab\" x=\"0\" y=\"18\">maximum lag ",
        seconds(max_lag as f64),
        "</text>",
    );

    let axis_max = max_lag.max(MIN_LAG_AXIS_SECONDS) as f64;
    let y_position = |seconds: u64| (1.0 - seconds as f64 / axis_max) * 1000.0;
    let points: Vec<_> = lags
        .iter()
        .map(|lag| (window.x_fraction(lag.at) * 1000.0, y_position(lag.seconds)))
        .collect();
    html.push_markup(
        "<svg x=\"0\" y=\"22\" width=\"100%\" height=\"44\" viewBox=\"0 0 1000 1000\" \
         preserveAspectRatio=\"none\">",
    );
    write_area_line(html, &points);
    html.push_markup("</svg>");

    periods.iter().for_each(|period| write_timeline_period_bar(html, period, &window));
    window.write_time_labels(html, 104);

    html.push_markup("</svg><p class=\"key\" aria-hidden=\"true\">");
    for (class, label) in [("cov", "point-in-time recovery available"), ("hole", "snapshots only")]
    {
        html.push_text_between(
            "<span><svg width=\"12\" height=\"12\"><rect class=\"",
            class,
            "\" y=\"2\" ",
        );
        html.push_text_between("width=\"12\" height=\"8\"/></svg>", label, "</span>");
    }
    html.push_markup(
        "<span><svg width=\"18\" height=\"12\"><path class=\"saw\" d=\"M1 9 7 8 10 2 13 9 17 \
         8\"/></svg>archive lag</span></p>",
    );
}

/// Writes the bar that shows whether point-in-time recovery is available in `period`.
fn write_timeline_period_bar(html: &mut Html, period: &TimelinePeriod, window: &ChartTimeRange) {
    let from = window.x_fraction(period.from) * 100.0;
    let to = window.x_fraction(period.to) * 100.0;
    let (class, label) = match period.kind {
        PeriodKind::Gap => ("hole", "snapshots only"),
        PeriodKind::Changes | PeriodKind::Snapshot => ("cov", "point-in-time recovery available"),
    };

    html.push_text_between("<rect class=\"", class, "\" y=\"72\" height=\"10\" x=\"");
    // The minimum width keeps short gaps visible.
    html.push_text_between("", round_coordinate(from), "%\" width=\"").push_text_between(
        "",
        round_coordinate((to - from).max(0.2)),
        "%\"><title>",
    );
    html.push_text_between("", moment(period.from), " to ").push_text_between(
        "",
        moment(period.to),
        ": ",
    );
    html.push_text_between("", label, "</title></rect>");
}
