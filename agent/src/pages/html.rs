//! HTML that cannot be broken out of: markup is text of ours, known when this is compiled;
//! everything else is escaped on its way in.

use std::fmt::{self, Display, Write as _};

use chrono::{DateTime, TimeDelta, Utc};
use etcdr_schemas::escape::{escape, is_hidden};
use etcdr_schemas::{Message, MessagePart};

/// A document that grows.
#[derive(Debug, Default)]
pub(super) struct Html(String);

impl Html {
    /// Markup of ours.
    pub(super) fn raw(&mut self, markup: &'static str) -> &mut Self {
        self.0.push_str(markup);
        self
    }

    /// Text of anybody's, also inside a quoted attribute.
    pub(super) fn text(&mut self, text: impl Display) -> &mut Self {
        // Writing to a `String` does not fail.
        let _ = write!(Escape(&mut self.0), "{text}");
        self
    }

    /// Markup around text.
    pub(super) fn put(
        &mut self,
        before: &'static str,
        text: impl Display,
        after: &'static str,
    ) -> &mut Self {
        self.raw(before).text(text).raw(after)
    }

    pub(super) fn finish(self) -> String {
        self.0
    }
}

/// Renders a message, with its commands and inline code as `<code>` elements.
pub(super) fn prose(html: &mut Html, message: &Message) {
    for part in message.parts() {
        match part {
            MessagePart::Text(text) => html.text(text),
            MessagePart::Code(code) => html.put("<code>", code, "</code>"),
            MessagePart::Command(command) => html.put("<code>", command, "</code>"),
        };
    }
}

struct Escape<'a>(&'a mut String);

impl fmt::Write for Escape<'_> {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for char in text.chars() {
            match char {
                '&' => self.0.push_str("&amp;"),
                '<' => self.0.push_str("&lt;"),
                '>' => self.0.push_str("&gt;"),
                '"' => self.0.push_str("&quot;"),
                '\'' => self.0.push_str("&#39;"),
                '\n' => self.0.push('\n'),
                // Not allowed in HTML, or turns the direction of what follows.
                hidden if is_hidden(hidden) => {
                    self.0.push_str(&escape(hidden.encode_utf8(&mut [0; 4])));
                }
                other => self.0.push(other),
            }
        }
        Ok(())
    }
}

// What charts have in common.

/// Something good.
pub(super) const DOT: &str = "<circle class=\"dot\" r=\"4.5\"/>";
/// Something that needs a look.
pub(super) const DIAMOND: &str = "<path class=\"sus\" d=\"M0-5 5 0 0 5-5 0Z\"/>";
/// Something bad.
pub(super) const CROSS: &str = "<path class=\"fail\" d=\"M-4-4 4 4M4-4-4 4\"/>";
/// Something that did not happen.
pub(super) const SQUARE: &str = "<path class=\"none\" d=\"M-4-4H4V4H-4Z\"/>";

/// The time that a chart shows, up to now.
pub(super) struct Window {
    pub(super) from: DateTime<Utc>,
    pub(super) now: DateTime<Utc>,
}

impl Window {
    /// Where a time is: 0 at the left edge, 1 at the right one.
    pub(super) fn x(&self, at: DateTime<Utc>) -> f64 {
        let whole = (self.now - self.from).num_milliseconds().max(1) as f64;
        ((at - self.from).num_milliseconds() as f64 / whole).clamp(0.0, 1.0)
    }

    /// Writes the times below a chart, at this height.
    pub(super) fn times(&self, html: &mut Html, y: u32) {
        let window = self.now - self.from;
        let format = if window > TimeDelta::days(2) { "%b %-d" } else { "%H:%M" };
        for (share, anchor) in [(0, "start"), (25, "middle"), (50, "middle"), (75, "middle")] {
            let at = self.from + window * share / 100;
            html.put("<text class=\"lab\" y=\"", y, "\" x=\"").put("", share, "%\" text-anchor=\"");
            html.put("", anchor, "\">").put("", at.format(format), "</text>");
        }
        html.put("<text class=\"lab\" y=\"", y, "\" x=\"100%\" text-anchor=\"end\">now</text>");
    }
}

/// A line through points of a stretched picture of 1000 by 1000, and the area below it.
pub(super) fn line(html: &mut Html, points: &[(f64, f64)]) {
    let (Some(first), Some(last)) = (points.first(), points.last()) else { return };
    let line: String =
        points.iter().map(|(x, y)| format!("{},{} ", round(*x), round(*y))).collect();
    html.put("<polygon class=\"area\" points=\"", round(first.0), ",1000 ").text(&line);
    html.put("", round(last.0), ",1000\"/>");
    html.put(
        "<polyline class=\"saw\" vector-effect=\"non-scaling-stroke\" points=\"",
        line,
        "\"/>",
    );
}

/// Two digits after the point are finer than any screen.
pub(super) fn round(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}
