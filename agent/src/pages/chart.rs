//! Renders the snapshot history chart.
//!
//! The chart plots the age of the newest restorable snapshot against the target age, with a marker
//! for each snapshot and failure. Horizontal positions are percentages, so that text keeps its size
//! on every screen.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::report::{StatusReport, TimelineEntry, TimelineOutcome};

use super::format;
use super::html::{CROSS, DIAMOND, DOT, Html, TimeWindow, round_coordinate, write_area_line};

/// The shortest period that the chart covers.
const MIN_CHART_PERIOD: TimeDelta = TimeDelta::hours(1);
/// The longest period that the chart covers.
const MAX_CHART_PERIOD: TimeDelta = TimeDelta::days(7);

/// The ranges of the chart's time and age axes.
struct ChartScale {
    window: TimeWindow,
    /// The age at the top edge of the chart.
    max_age_seconds: f64,
}

/// One tooth of the sawtooth age line: a period in which the same snapshot was the newest.
#[derive(Debug, PartialEq)]
struct AgeSegment {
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
        Self { window: TimeWindow { from: now - period, now }, max_age_seconds: 1.0 }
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
fn age_segments(report: &StatusReport, scale: &ChartScale) -> Vec<AgeSegment> {
    let restorable = report.timeline.iter().filter(|entry| was_restorable(report, entry));
    let mut times: Vec<DateTime<Utc>> =
        restorable.map(|entry| entry.at.min(scale.window.now)).collect();
    times.sort();

    let ends = times.iter().skip(1).copied().chain([scale.window.now]);
    let segments = times.iter().zip(ends).map(|(start, to)| AgeSegment {
        from: *start,
        to,
        snapshot_at: *start,
    });
    segments
        .filter(|segment| segment.to >= scale.window.from)
        .map(|segment| AgeSegment { from: segment.from.max(scale.window.from), ..segment })
        .collect()
}

/// Writes the chart as inline SVG, followed by its legend.
pub(super) fn write_chart(html: &mut Html, report: &StatusReport) {
    let mut scale = ChartScale::from_report(report);
    let segments = age_segments(report, &scale);
    let target = report.newest.target_age_seconds as f64;
    let age = |segment: &AgeSegment| (segment.to - segment.snapshot_at).num_seconds().max(0) as f64;
    scale.max_age_seconds = segments.iter().map(age).fold(target, f64::max) * 1.15 + 1.0;

    html.raw("<svg role=\"img\" width=\"100%\" height=\"176\" aria-label=\"");
    html.text(accessible_summary(report, &scale)).raw("\">");
    html.raw("<line class=\"grid\" x1=\"0\" x2=\"100%\" y1=\"140\" y2=\"140\"/>");
    scale.window.write_time_labels(html, 168);
    write_age_line(html, &segments, &scale);

    let target_y = PLOT_HEIGHT * (1.0 - scale.y_fraction(target)) + PLOT_TOP;
    html.put(
        "<line class=\"target\" x1=\"0\" x2=\"100%\" y1=\"",
        round_coordinate(target_y),
        "\" y2=\"",
    );
    html.put("", round_coordinate(target_y), "\"/>");
    html.put("<text class=\"labt\" x=\"0\" y=\"", round_coordinate(target_y - 5.0), "\">");
    html.put("target ", format::span(report.newest.target_age_seconds), "</text>");

    let shown = report.timeline.iter().rev().filter(|entry| entry.at >= scale.window.from);
    for entry in shown {
        write_marker(html, entry, &scale);
    }
    html.raw("</svg>");
    write_legend(html);
}

/// The distance from the top of the SVG to the plot area, in pixels.
const PLOT_TOP: f64 = 14.0;
/// The height of the plot area, in pixels.
const PLOT_HEIGHT: f64 = 126.0;

/// Writes the sawtooth line that shows the age of the newest restorable snapshot.
fn write_age_line(html: &mut Html, segments: &[AgeSegment], scale: &ChartScale) {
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

    html.raw(
        "<svg x=\"0\" y=\"14\" width=\"100%\" height=\"126\" viewBox=\"0 0 1000 1000\" \
         preserveAspectRatio=\"none\">",
    );
    write_area_line(html, &points);
    html.raw("</svg>");
}

fn write_marker(html: &mut Html, entry: &TimelineEntry, scale: &ChartScale) {
    let x = round_coordinate(scale.window.x_fraction(entry.at) * 100.0);
    html.put("<svg x=\"", x, "%\" y=\"140\" width=\"1\" height=\"1\">");
    html.raw(marker_shape(entry)).raw("<title>");
    html.text(format::moment(entry.at)).raw(" ").text(outcome_label(entry));
    if let Some(error) = &entry.error {
        html.raw(": ").text(error);
    }
    html.raw("</title></svg>");
}

/// The chart marker for a deleted snapshot.
const HOLLOW_DOT: &str = "<circle class=\"gone\" r=\"3.5\"/>";

const fn marker_shape(entry: &TimelineEntry) -> &'static str {
    match entry.outcome {
        _ if entry.deleted => HOLLOW_DOT,
        TimelineOutcome::Snapshot => DOT,
        TimelineOutcome::Suspect => DIAMOND,
        TimelineOutcome::Failed => CROSS,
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
    html.raw("<p class=\"key\" aria-hidden=\"true\">");
    let markers =
        [(DOT, "snapshot"), (HOLLOW_DOT, "deleted"), (DIAMOND, "suspect"), (CROSS, "failed")];
    for (marker, label) in markers {
        html.raw("<span><svg width=\"12\" height=\"12\" viewBox=\"-6 -6 12 12\">");
        html.raw(marker).put("</svg>", label, "</span>");
    }
    html.raw(
        "<span><svg width=\"18\" height=\"12\"><path class=\"saw\" d=\"M1 10 16 \
         2V10\"/></svg>age of the newest restorable snapshot</span></p>",
    );
}

/// Returns a text summary of the chart for screen readers.
fn accessible_summary(report: &StatusReport, scale: &ChartScale) -> String {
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
