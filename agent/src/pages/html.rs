//! Builds HTML that is safe from injection. Markup must be a `&'static str`, and all other content
//! is escaped.

use std::fmt::{self, Display, Write as _};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::escape::{escape, is_hidden};
use etcdr_schemas::{Message, MessagePart, Notice};

/// An HTML document under construction.
#[derive(Debug, Default)]
pub(super) struct Html(String);

impl Html {
    /// Starts a document about drills, up to the opening `<main>`. Such a page is also shared as a
    /// file, without the agent's HTTP headers, so it embeds its policy.
    pub(super) fn start_report(title: impl Display) -> Self {
        let mut html = Self::default();
        html.push_markup("<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">");
        html.push_markup("<meta name=\"viewport\" content=\"width=device-width,initial-scale=1\">");
        html.push_markup(
            "<meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; \
             style-src 'unsafe-inline'\">",
        );
        html.push_text_between("<title>", title, "</title><style>");
        html.push_markup(include_str!("style.css")).push_markup(include_str!("drill/style.css"));
        html.push_markup("</style></head><body><main>");
        html
    }

    /// Appends trusted markup without escaping it.
    pub(super) fn push_markup(&mut self, markup: &'static str) -> &mut Self {
        self.0.push_str(markup);
        self
    }

    /// Appends escaped text, which is also safe inside a quoted attribute.
    pub(super) fn push_text(&mut self, text: impl Display) -> &mut Self {
        // Writing to a `String` does not fail.
        let _ = write!(EscapingWriter(&mut self.0), "{text}");
        self
    }

    /// Appends escaped `text` between the markup `before` and `after`.
    pub(super) fn push_text_between(
        &mut self,
        before: &'static str,
        text: impl Display,
        after: &'static str,
    ) -> &mut Self {
        self.push_markup(before).push_text(text).push_markup(after)
    }

    pub(super) fn finish(self) -> String {
        self.0
    }
}

/// Writes a message, with its commands and inline code as `<code>` elements.
pub(super) fn write_message(html: &mut Html, message: &Message) {
    for part in message.parts() {
        match part {
            MessagePart::Text(text) => html.push_text(text),
            MessagePart::Code(code) => html.push_text_between("<code>", code, "</code>"),
            MessagePart::Command(command) => html.push_text_between("<code>", command, "</code>"),
        };
    }
}

/// Writes a paragraph for each note.
pub(super) fn write_notes(html: &mut Html, notes: &[Notice]) {
    for note in notes {
        html.push_markup("<p class=\"soft note\">Note: ");
        write_message(html, &note.message());
        html.push_markup("</p>");
    }
}

/// A writer that HTML-escapes everything that it appends to the string.
struct EscapingWriter<'a>(&'a mut String);

impl fmt::Write for EscapingWriter<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for char in text.chars() {
            match char {
                '&' => self.0.push_str("&amp;"),
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '"' => self.0.push_str("&quot;"),
                '\'' => self.0.push_str("&#39;"),
                '\n' => self.0.push('\n'),
                // These characters are invalid in HTML, or change the text direction.
                hidden if is_hidden(hidden) => {
                    self.0.push_str(&escape(hidden.encode_utf8(&mut [0; 4])));
                }
                other => self.0.push(other),
            }
        }
        Ok(())
    }
}

// Shared chart elements.

/// The chart marker for a success.
pub(super) const DOT_MARKER: &str = "<circle class=\"dot\" r=\"4.5\"/>";
/// The chart marker for a warning.
pub(super) const DIAMOND_MARKER: &str = "<path class=\"sus\" d=\"M0-5 5 0 0 5-5 0Z\"/>";
/// The chart marker for a failure.
pub(super) const CROSS_MARKER: &str = "<path class=\"fail\" d=\"M-4-4 4 4M4-4-4 4\"/>";
/// The chart marker for an operation that could not run.
pub(super) const SQUARE_MARKER: &str = "<path class=\"none\" d=\"M-4-4H4V4H-4Z\"/>";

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

    /// Writes the labels of the time axis at the vertical position `y`.
    pub(super) fn write_time_labels(&self, html: &mut Html, y: u32) {
        let duration = self.now - self.from;
        let format = if duration > TimeDelta::days(2) { "%b %-d" } else { "%H:%M" };
        for (percent, anchor) in [(0, "start"), (25, "middle"), (50, "middle"), (75, "middle")] {
            let time = self.from + duration * percent / 100;
            html.push_text_between("<text class=\"lab\" y=\"", y, "\" x=\"").push_text_between(
                "",
                percent,
                "%\" text-anchor=\"",
            );
            html.push_text_between("", anchor, "\">").push_text_between(
                "",
                time.format(format),
                "</text>",
            );
        }
        html.push_text_between(
            "<text class=\"lab\" y=\"",
            y,
            "\" x=\"100%\" text-anchor=\"end\">now</text>",
        );
    }
}

/// Writes a line through `points` and shades the area below it. Coordinates refer to a 1000 by 1000
/// view box that is stretched to fit.
pub(super) fn write_area_line(html: &mut Html, points: &[(f64, f64)]) {
    let (Some(first), Some(last)) = (points.first(), points.last()) else { return };
    let coordinates: String = points
        .iter()
        .map(|(x, y)| format!("{},{} ", round_coordinate(*x), round_coordinate(*y)))
        .collect();

    html.push_text_between(
        "<polygon class=\"area\" points=\"",
        round_coordinate(first.0),
        ",1000 ",
    )
    .push_text(&coordinates);
    html.push_text_between("", round_coordinate(last.0), ",1000\"/>");
    html.push_text_between(
        "<polyline class=\"saw\" vector-effect=\"non-scaling-stroke\" points=\"",
        coordinates,
        "\"/>",
    );
}

/// Rounds a coordinate to two decimal places, which is finer than any screen can show.
pub(super) fn round_coordinate(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}
