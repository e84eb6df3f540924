//! Fits the table and the paragraphs of an `undelete` report into a fixed width.
//!
//! Unlike other tables, this one cannot drop a column, and a single kind or name can fill most of a
//! line. A row that does not fit therefore continues on the next lines. Names are never split.

use crate::{table, text_wrap};

/// The width of output that does not go to a terminal, as through `kubectl exec -i`.
const DEFAULT_WIDTH: usize = 80;
/// The length of the longest cell that widens its column.
const MAX_COLUMN_WIDTH: usize = 22;
const COLUMN_GAP: usize = 2;
/// The indentation of continuation lines.
const INDENT: usize = 2;

/// The width into which a report is fitted.
#[derive(Clone, Copy)]
pub(super) struct Layout {
    width: usize,
}

impl Layout {
    /// Returns the layout for stdout. `is_wide` disables the limit.
    pub(super) fn new(is_wide: bool) -> Self {
        let width = if is_wide { usize::MAX } else { table::max_width().unwrap_or(DEFAULT_WIDTH) };
        Self { width }
    }

    pub(super) const fn is_wide(self) -> bool {
        self.width == usize::MAX
    }

    /// Wraps `text` with a hanging indent.
    pub(super) fn paragraph(self, text: &str) -> String {
        text_wrap::wrap_with_indent(text, Some(self.width), INDENT)
    }

    /// Renders `label` and `names`, followed by the `text` that applies to those names.
    pub(super) fn remark(self, label: &str, names: &[String], text: &str) -> String {
        let mut heading = Lines::new(self.width);
        heading.push(&format!("{label}: "));
        heading.push_list(names, INDENT);
        heading.push(":");
        if heading.column + columns(text) < self.width {
            return format!("{} {text}", heading.text);
        }

        let width = self.width.saturating_sub(2 * INDENT);
        let lines = text_wrap::wrap_words(text, width, width);
        let indent = " ".repeat(2 * INDENT);
        lines.iter().fold(heading.text, |remark, line| format!("{remark}\n{indent}{line}"))
    }

    /// Renders a table whose rows consist of some cells and a list of names.
    pub(super) fn table<const N: usize>(
        self,
        titles: [&str; N],
        rows: impl Iterator<Item = ([String; N], Vec<String>)>,
    ) -> String {
        let header = (titles.map(str::to_owned), vec!["NAMES".to_owned()]);
        let rows: Vec<_> = std::iter::once(header).chain(rows).collect();
        let widths: [usize; N] = std::array::from_fn(|index| {
            let lengths = rows.iter().map(|(cells, _)| columns(&cells[index]));
            lengths.filter(|length| *length <= MAX_COLUMN_WIDTH).max().unwrap_or(0) + COLUMN_GAP
        });
        let names_column: usize = widths.iter().sum();

        let render_row = |(cells, names): &([String; N], Vec<String>)| {
            let mut row = Lines::new(self.width);
            let mut end = 0;
            for (cell, width) in cells.iter().zip(widths) {
                end += width;
                row.push_word(cell, INDENT);
                row.push(&" ".repeat(end.saturating_sub(row.column).max(COLUMN_GAP)));
            }

            let longest = names.iter().map(|name| columns(name) + 1).max().unwrap_or(0);
            row.push_list(names, names_column.min(self.width.saturating_sub(longest).max(INDENT)));
            row.text
        };
        rows.iter().map(render_row).collect::<Vec<_>>().join("\n")
    }
}

/// Text that is filled line by line.
struct Lines {
    text: String,
    width: usize,
    /// The length of the last line.
    column: usize,
}

impl Lines {
    const fn new(width: usize) -> Self {
        Self { text: String::new(), width, column: 0 }
    }

    fn push(&mut self, text: &str) {
        self.text += text;
        self.column += columns(text);
    }

    /// Appends `word`, on a new line if the word and one punctuation mark do not fit.
    fn push_word(&mut self, word: &str, indent: usize) {
        if self.column > indent && self.column + columns(word) >= self.width {
            self.text.truncate(self.text.trim_end_matches(' ').len());
            self.text.push('\n');
            self.column = 0;
            self.push(&" ".repeat(indent));
        }
        self.push(word);
    }

    fn push_list(&mut self, names: &[String], indent: usize) {
        for (index, name) in names.iter().enumerate() {
            self.push(if index == 0 { "" } else { ", " });
            self.push_word(name, indent);
        }
    }
}

fn columns(text: &str) -> usize {
    text.chars().count()
}
