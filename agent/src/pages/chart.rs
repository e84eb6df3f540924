//! Renders the snapshot history chart.
//!
//! The chart plots the age of the newest restorable snapshot against the target age, with a marker
//! for each snapshot and failure. Horizontal positions are percentages, so that text keeps its size
//! on every screen.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::report::{StatusReport, TimelineEntry, TimelineOutcome};

use super::html::{
    CROSS_MARKER, ChartTimeRange, DIAMOND_MARKER, DOT_MARKER, Html, round_coordinate,
    write_area_line,
};
use crate::format;

/// The shortest period that the chart covers.
const MIN_CHART_PERIOD: TimeDelta = TimeDelta::hours(1);
/// The longest period that the chart covers.
const MAX_CHART_PERIOD: TimeDelta = TimeDelta::days(7);

/// The ranges of the chart's time and age axes.
struct ChartScale {
    window: ChartTimeRange,
    /// The age at the top edge of the chart.
    max_age_seconds: f64,
}

/// One tooth of the sawtooth age line: a period in which the same snapshot was the newest.
#[derive(Debug, PartialEq)]
struct AgeLineSegment {
    from: DateTime<Utc>,
    to: DateTime<Utc>,
    /// The time of the snapshot that was the newest during this period.
    snapshot_at: DateTime<Utc>,
}

impl ChartScale {
    fn from_report(report: &StatusReport) -> Self {
        let now = report.at;
        let oldest = report.timeline.last().map_or(now, |entry| entry.at);
        let target = delta_from_seconds(report.newest.target_age_seconds);
        let period = (now - oldest).max(MIN_CHART_PERIOD).max(target).min(MAX_CHART_PERIOD);
        Self { window: ChartTimeRange { from: now - period, now }, max_age_seconds: 1.0 }
    }

    /// Returns the vertical position of `age`, from 0 at the bottom edge to 1 at the top edge.
    fn y_fraction(&self, age: f64) -> f64 {
        (age / self.max_age_seconds).clamp(0.0, 1.0)
    }
}

/// Returns `true` if this cluster could have been restored from the entry at the time. This
/// includes snapshots that were deleted later, and snapshots of the cluster that this one was
/// restored from.
fn was_restorable(report: &StatusReport, entry: &TimelineEntry) -> bool {
    let is_other_live_cluster = entry
        .cluster_id
        .is_some_and(|id| report.live_clusters.contains(&id) && report.cluster_id != Some(id));
    entry.outcome == TimelineOutcome::Snapshot && !entry.undated && !is_other_live_cluster
}

/// Returns the segments of the age line, oldest first, clipped to the chart's time range.
fn age_segments(report: &StatusReport, scale: &ChartScale) -> Vec<AgeLineSegment> {
    let restorable = report.timeline.iter().filter(|entry| was_restorable(report, entry));
    let mut times: Vec<DateTime<Utc>> =
        restorable.map(|entry| entry.at.min(scale.window.now)).collect();
    times.sort();

    let ends = times.iter().skip(1).copied().chain([scale.window.now]);
    let segments = times.iter().zip(ends).map(|(start, to)| AgeLineSegment {
        from: *start,
        to,
        snapshot_at: *start,
    });
    segments
        .filter(|segment| segment.to >= scale.window.from)
        .map(|segment| AgeLineSegment { from: segment.from.max(scale.window.from), ..segment })
        .collect()
}

/// Writes the chart as inline SVG, followed by its legend.
pub(super) fn write_snapshot_age_chart(html: &mut Html, report: &StatusReport) {
    let mut scale = ChartScale::from_report(report);
    let segments = age_segments(report, &scale);
    let target = report.newest.target_age_seconds as f64;
    let age =
        |segment: &AgeLineSegment| (segment.to - segment.snapshot_at).num_seconds().max(0) as f64;
    scale.max_age_seconds = segments.iter().map(age).fold(target, f64::max) * 1.15 + 1.0;

    html.push_markup("<svg role=\"img\" width=\"100%\" height=\"176\" aria-label=\"");
    html.push_text(screen_reader_summary(report, &scale)).push_markup("\">");
    html.push_markup("<line class=\"grid\" x1=\"0\" x2=\"100%\" y1=\"140\" y2=\"140\"/>");
    scale.window.write_time_labels(html, 168);
    write_age_line(html, &segments, &scale);

    let target_y = PLOT_HEIGHT * (1.0 - scale.y_fraction(target)) + PLOT_TOP;
    html.push_text_between(
        "<line class=\"target\" x1=\"0\" x2=\"100%\" y1=\"",
        round_coordinate(target_y),
        "\" y2=\"",
    );
    html.push_text_between("", round_coordinate(target_y), "\"/>");
    html.push_text_between(
        "<text class=\"labt\" x=\"0\" y=\"",
        round_coordinate(target_y - 5.0),
        "\">",
    );
    html.push_text_between("target ", format::span(report.newest.target_age_seconds), "</text>");

    let shown = report.timeline.iter().rev().filter(|entry| entry.at >= scale.window.from);
    for entry in shown {
        write_snapshot_marker(html, entry, &scale);
    }
    html.push_markup("</svg>");
    write_legend(html);
}

/// The distance from the top of the SVG to the plot area, in pixels.
const PLOT_TOP: f64 = 14.0;
/// The height of the plot area, in pixels.
const PLOT_HEIGHT: f64 = 126.0;

/// Writes the sawtooth line that shows the age of the newest restorable snapshot.
fn write_age_line(html: &mut Html, segments: &[AgeLineSegment], scale: &ChartScale) {
    let mut points = Vec::new();
    for segment in segments {
        for time in [segment.from, segment.to] {
            let age = (time - segment.snapshot_at).num_seconds().max(0) as f64;
            points.push((
                scale.window.x_fraction(time) * 1000.0,
                (1.0 - scale.y_fraction(age)) * 1000.0,
            ));
        }
    }

    html.push_markup(
        "<svg x=\"0\" y=\"14\" width=\"100%\" height=\"126\" viewBox=\"0 0 1000 1000\" \
         preserveAspectRatio=\"none\">",
    );
    write_area_line(html, &points);
    html.push_markup("</svg>");
}

fn write_snapshot_marker(html: &mut Html, entry: &TimelineEntry, scale: &ChartScale) {
    let x = round_coordinate(scale.window.x_fraction(entry.at) * 100.0);
    html.push_text_between("<svg x=\"", x, "%\" y=\"140\" width=\"1\" height=\"1\">");
    html.push_markup(marker_shape(entry)).push_markup("<title>");
    html.push_text(format::moment(entry.at)).push_markup(" ").push_text(outcome_label(entry));
    if let Some(error) = &entry.error {
        html.push_markup(": ").push_text(error);
    }
    html.push_markup("</title></svg>");
}

/// The chart marker for a deleted snapshot.
const HOLLOW_DOT_MARKER: &str = "<circle class=\"gone\" r=\"3.5\"/>";

const fn marker_shape(entry: &TimelineEntry) -> &'static str {
    match entry.outcome {
        _ if entry.deleted => HOLLOW_DOT_MARKER,
        TimelineOutcome::Snapshot => DOT_MARKER,
        TimelineOutcome::Suspect => DIAMOND_MARKER,
        TimelineOutcome::Failed => CROSS_MARKER,
    }
}

/// Returns a short label for the outcome of a snapshot attempt.
pub(super) const fn outcome_label(entry: &TimelineEntry) -> &'static str {
    match entry.outcome {
        TimelineOutcome::Failed => "failed",
        _ if entry.undated => "snapshot of unknown age",
        TimelineOutcome::Snapshot if entry.deleted => "snapshot (deleted)",
        TimelineOutcome::Suspect if entry.deleted => "suspect snapshot (deleted)",
        TimelineOutcome::Snapshot => "snapshot",
        TimelineOutcome::Suspect => "suspect",
    }
}

fn write_legend(html: &mut Html) {
    html.push_markup("<p class=\"key\" aria-hidden=\"true\">");
    let markers = [
        (DOT_MARKER, "snapshot"),
        (HOLLOW_DOT_MARKER, "deleted"),
        (DIAMOND_MARKER, "suspect"),
        (CROSS_MARKER, "failed"),
    ];
    for (marker, label) in markers {
        html.push_markup("<span><svg width=\"12\" height=\"12\" viewBox=\"-6 -6 12 12\">");
        html.push_markup(marker).push_text_between("</svg>", label, "</span>");
    }
    html.push_markup(
        "<span><svg width=\"18\" height=\"12\"><path class=\"saw\" d=\"M1 10 16 \
         2V10\"/></svg>age of the newest restorable snapshot</span></p>",
    );
}

/// Returns a text summary of the chart for screen readers.
fn screen_reader_summary(report: &StatusReport, scale: &ChartScale) -> String {
    let shown = || report.timeline.iter().filter(|entry| entry.at >= scale.window.from);
    let count = |outcome: TimelineOutcome| shown().filter(|entry| entry.outcome == outcome).count();
    let period_seconds = (scale.window.now - scale.window.from).num_seconds().unsigned_abs();

    format!(
        "Last {}. Snapshots: {}, deleted: {}, suspect: {}, failed: {}",
        format::span(period_seconds),
        count(TimelineOutcome::Snapshot),
        shown().filter(|entry| entry.deleted).count(),
        count(TimelineOutcome::Suspect),
        count(TimelineOutcome::Failed)
    )
}

fn delta_from_seconds(count: u64) -> TimeDelta {
    TimeDelta::try_seconds(i64::try_from(count).unwrap_or(i64::MAX)).unwrap_or(MAX_CHART_PERIOD)
}
