//! The frame of every page, and the elements that several pages have.

use std::fmt::Display;

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::escape::escape_lines;
use etcdr_schemas::{Message, MessagePart, Notice};
use maud::{DOCTYPE, Html, html};

const STYLE: Html = Html::from_already_escaped_const(include_str!("style.css"));
const REPORT_STYLE: Html = Html::from_already_escaped_const(include_str!("drill/style.css"));

/// The kinds of pages, which differ in their heads.
pub(super) enum PageKind {
    /// A page that reloads itself.
    Live { refresh_seconds: u32 },
    /// A page about drills. It is also shared as a file, without the agent's HTTP headers, so it
    /// embeds its policy.
    Report,
}

/// Returns a whole document. The templates escape markup, and this function escapes the characters
/// that are invisible, invalid in HTML, or change the direction of the text.
pub(super) fn document(kind: &PageKind, title: &str, body: &Html) -> String {
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width,initial-scale=1";
                @match kind {
                    PageKind::Live { refresh_seconds } => {
                        meta http-equiv="refresh" content=(refresh_seconds);
                    }
                    PageKind::Report => {
                        meta http-equiv="Content-Security-Policy"
                            content="default-src 'none'; style-src 'unsafe-inline'";
                    }
                }
                title { (title) }
                style { (STYLE) @if matches!(kind, PageKind::Report) { (REPORT_STYLE) } }
            }
            body { main { (body) } }
        }
    };
    escape_lines(&page.into_string()).into_owned()
}

/// Renders a message, with its commands and inline code as `<code>` elements.
pub(super) fn message_text(message: &Message) -> Html {
    html! {
        @for part in message.parts() {
            @match part {
                MessagePart::Text(text) => (text),
                MessagePart::Code(code) => code { (code) },
                MessagePart::Command(command) => code { (command) },
            }
        }
    }
}

pub(super) fn notes(notes: &[Notice]) -> Html {
    html! { @for note in notes { p.soft.note { "Note: " (message_text(&note.text)) } } }
}

/// Renders a table that scrolls on a narrow screen. Each column has a title and a CSS class.
pub(super) fn table(columns: &[(&str, &str)], rows: &Html) -> Html {
    html! { div.scroll { table { (table_head(columns)) tbody { (rows) } } } }
}

pub(super) fn table_head(columns: &[(&str, &str)]) -> Html {
    html! {
        thead { tr {
            @for (title, class) in columns {
                @if class.is_empty() {
                    th scope="col" { (title) }
                } @else {
                    th scope="col" class=(class) { (title) }
                }
            }
        } }
    }
}

/// Renders a state as a label with a background. `class` colors it.
pub(super) fn pill(class: &str, label: &str) -> Html {
    html! { span class=(class) { span.pill { (label) } } }
}

/// Renders a state as text with a symbol. `class` colors it.
pub(super) fn tone(class: &str, label: &str) -> Html {
    html! { span class=(class) { span.tone { (label) } } }
}

pub(super) fn or_dash(value: Option<impl Display>) -> String {
    value.map_or("–".to_owned(), |value| value.to_string())
}

// The elements of charts.

/// The shape that marks an event in a chart.
#[derive(Debug, Clone, Copy)]
pub(super) enum Marker {
    Success,
    Deleted,
    Warning,
    Failure,
    NotRun,
}

impl Marker {
    pub(super) fn shape(self) -> Html {
        html! {
            @match self {
                Self::Success => circle.dot r="4.5" {},
                Self::Deleted => circle.gone r="3.5" {},
                Self::Warning => path.sus d="M0-5 5 0 0 5-5 0Z" {},
                Self::Failure => path.fail d="M-4-4 4 4M4-4-4 4" {},
                Self::NotRun => path.none d="M-4-4H4V4H-4Z" {},
            }
        }
    }

    pub(super) fn legend(self, label: &str) -> Html {
        html! {
            span { svg width="12" height="12" viewBox="-6 -6 12 12" { (self.shape()) } (label) }
        }
    }
}

/// The time range that a chart covers, ending at the current time.
pub(super) struct ChartTimeRange {
    pub(super) from: DateTime<Utc>,
    pub(super) now: DateTime<Utc>,
}

impl ChartTimeRange {
    /// Returns the horizontal position of `time`, from 0 at the left edge to 1 at the right edge.
    pub(super) fn x_fraction(&self, time: DateTime<Utc>) -> f64 {
        let total_millis = (self.now - self.from).num_milliseconds().max(1) as f64;
        ((time - self.from).num_milliseconds() as f64 / total_millis).clamp(0.0, 1.0)
    }

    /// Renders the labels of the time axis at the vertical position `y`.
    pub(super) fn time_labels(&self, y: u32) -> Html {
        let duration = self.now - self.from;
        let format = if duration > TimeDelta::days(2) { "%b %-d" } else { "%H:%M" };
        let labels = [(0, "start"), (25, "middle"), (50, "middle"), (75, "middle")];
        html! {
            @for (percent, anchor) in labels {
                @let time = self.from + duration * percent / 100;
                text.lab y=(y) x={ (percent) "%" } text-anchor=(anchor) { (time.format(format)) }
            }
            text.lab y=(y) x="100%" text-anchor="end" { "now" }
        }
    }
}

/// Renders a line through `points`, and shades the area below it. Their coordinates go up to 1000,
/// and are stretched to the full width and to `height`.
pub(super) fn area_line(y: f64, height: f64, points: &[(f64, f64)]) -> Html {
    let mut line = String::new();
    for (x, y) in points {
        line.push_str(&format!("{},{} ", round_coordinate(*x), round_coordinate(*y)));
    }
    html! {
        svg x="0" y=(y) width="100%" height=(height) viewBox="0 0 1000 1000"
            preserveAspectRatio="none"
        {
            @if let (Some(first), Some(last)) = (points.first(), points.last()) {
                @let (left, right) = (round_coordinate(first.0), round_coordinate(last.0));
                polygon.area points={ (left) ",1000 " (line) (right) ",1000" } {}
                polyline.saw vector-effect="non-scaling-stroke" points=(line) {}
            }
        }
    }
}

/// Rounds a coordinate to two decimal places, which is finer than any screen can show.
pub(super) fn round_coordinate(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}
