//! Renders the snapshot history chart.
//!
//! The chart plots the age of the newest restorable snapshot against the target age, with a marker
//! for each snapshot and failure. Horizontal positions are percentages, so that text keeps its size
//! on every screen.

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::report::{StatusReport, TimelineEntry, TimelineOutcome};
use maud::{Html, html};

use super::html::{ChartTimeRange, Marker, area_line, round_coordinate};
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

/// Renders the chart as inline SVG, followed by its legend.
pub(super) fn snapshot_age_chart(report: &StatusReport) -> Html {
    let mut scale = ChartScale::from_report(report);
    let segments = age_segments(report, &scale);
    let target = report.newest.target_age_seconds as f64;
    let age =
        |segment: &AgeLineSegment| (segment.to - segment.snapshot_at).num_seconds().max(0) as f64;
    scale.max_age_seconds = segments.iter().map(age).fold(target, f64::max) * 1.15 + 1.0;

    let summary = screen_reader_summary(report, &scale);
    let target_y = PLOT_HEIGHT * (1.0 - scale.y_fraction(target)) + PLOT_TOP;
    let (line_y, label_y) = (round_coordinate(target_y), round_coordinate(target_y - 5.0));
    let shown = report.timeline.iter().rev().filter(|entry| entry.at >= scale.window.from);
    html! {
        svg role="img" width="100%" height="176" aria-label=(summary) {
            line.grid x1="0" x2="100%" y1="140" y2="140" {}
            (scale.window.time_labels(168))
            (age_line(&segments, &scale))
            line.target x1="0" x2="100%" y1=(line_y) y2=(line_y) {}
            text.labt x="0" y=(label_y) {
                "target " (format::span(report.newest.target_age_seconds))
            }
            @for entry in shown { (snapshot_marker(entry, &scale)) }
        }
        p.key aria-hidden="true" {
            (Marker::Success.legend("snapshot"))
            (Marker::Deleted.legend("deleted"))
            (Marker::Warning.legend("suspect"))
            (Marker::Failure.legend("failed"))
            span {
                svg width="18" height="12" { path.saw d="M1 10 16 2V10" {} }
                "age of the newest restorable snapshot"
            }
        }
    }
}

/// The distance from the top of the SVG to the plot area, in pixels.
const PLOT_TOP: f64 = 14.0;
/// The height of the plot area, in pixels.
const PLOT_HEIGHT: f64 = 126.0;

/// Renders the sawtooth line that shows the age of the newest restorable snapshot.
fn age_line(segments: &[AgeLineSegment], scale: &ChartScale) -> Html {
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
    area_line(PLOT_TOP, PLOT_HEIGHT, &points)
}

fn snapshot_marker(entry: &TimelineEntry, scale: &ChartScale) -> Html {
    let x = round_coordinate(scale.window.x_fraction(entry.at) * 100.0);
    let marker = match entry.outcome {
        _ if entry.deleted => Marker::Deleted,
        TimelineOutcome::Snapshot => Marker::Success,
        TimelineOutcome::Suspect => Marker::Warning,
        TimelineOutcome::Failed => Marker::Failure,
    };
    html! {
        svg x={ (x) "%" } y="140" width="1" height="1" {
            (marker.shape())
            title {
                (format::moment(entry.at)) " " (outcome_label(entry))
                @if let Some(error) = &entry.error { ": " (error) }
            }
        }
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
