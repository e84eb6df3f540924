//! Wraps text to the terminal width.
//!
//! Lines are broken between words, but never inside a command in backticks, and continuation lines
//! are indented. Output that does not go to a terminal is not wrapped, so that programs can parse
//! it.

use std::io;

use rustix::termios::tcgetwinsize;

/// The narrowest terminal, in columns, on which wrapping improves readability.
const MIN_WRAP_COLUMNS: usize = 40;
/// The maximum length of a word before a colon that is treated as a label, such as `warning`.
const MAX_LABEL_LEN: usize = 9;

/// Wraps `line` to the width of the terminal on stdout, and indents continuation lines by `indent`
/// columns.
pub(crate) fn wrap_indented_for_stdout(line: &str, indent: usize) -> String {
    let size = tcgetwinsize(io::stdout()).ok();
    wrap_with_indent(line, size.map(|size| usize::from(size.ws_col)), indent)
}

/// Wraps `line` for stdout, and aligns continuation lines with the text after a label such as
/// `next:`.
pub(crate) fn wrap_labeled_line(line: &str) -> String {
    wrap_indented_for_stdout(line, label_width(line))
}

/// Wraps each line of `text` to the width of the terminal on stderr.
pub(crate) fn wrap_for_stderr(text: &str) -> String {
    let Ok(size) = tcgetwinsize(io::stderr()) else { return text.to_owned() };
    let width = Some(usize::from(size.ws_col));
    let lines = text.lines().map(|line| wrap_with_indent(line, width, label_width(line)));
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the number of columns taken by the indentation of `line` and by its label, such as
/// `warning: `, if it has one.
fn label_width(line: &str) -> usize {
    let indentation = line.len() - line.trim_start().len();
    let label = line.split_once(": ").map(|(label, _)| label.trim_start());
    let is_word =
        |label: &&str| label.len() <= MAX_LABEL_LEN && label.chars().all(char::is_alphabetic);
    indentation + label.filter(is_word).map_or(0, |label| label.len() + 2)
}

/// Wraps `line` to `width` columns with a hanging indent. The line is unchanged if the width is
/// unknown or too small.
pub(crate) fn wrap_with_indent(line: &str, width: Option<usize>, indent: usize) -> String {
    let Some(width) = width.filter(|width| *width >= MIN_WRAP_COLUMNS) else {
        return line.to_owned();
    };
    let indent = if indent * 2 > width { 0 } else { indent };

    let mut lines = wrap_words(line, width, width - indent).into_iter();
    let first = lines.next().unwrap_or_default();
    lines.fold(first, |text, line| format!("{text}\n{:indent$}{line}", ""))
}

/// Splits `text` into lines of at most `first_width` characters for the first line and `rest_width`
/// for the others.
///
/// Text in backticks and words that are longer than a line are never split.
pub(crate) fn wrap_words(text: &str, first_width: usize, rest_width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();

    for (index, word) in split_words(text).into_iter().enumerate() {
        let max_width = if lines.is_empty() { first_width } else { rest_width };
        let word_width = word.chars().count();
        let overflows = line.chars().count() + 1 + word_width > max_width;

        // A word that is too long for any line stays on the current line.
        if index > 0 && overflows && word_width <= rest_width && !line.trim().is_empty() {
            lines.push(std::mem::take(&mut line));
        } else if index > 0 {
            line.push(' ');
        }
        line.push_str(word);
    }

    lines.push(line);
    lines
}

/// Splits `text` at spaces, except inside backticks.
fn split_words(text: &str) -> Vec<&str> {
    let mut in_backticks = false;
    let is_separator = |char: char| {
        in_backticks ^= char == '`';
        char == ' ' && !in_backticks
    };
    text.split(is_separator).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapping_breaks_between_words_and_keeps_commands_intact() {
        let cases = [
            ("short", 40, 0, "short"),
            (
                " next: Check the endpoint's host and port, the network and a proxy.",
                40,
                7,
                " next: Check the endpoint's host and\n       port, the network and a proxy.",
            ),
            (
                "Take another one, such as `etcdr snapshot list --repository file:///x` shows it.",
                50,
                2,
                concat!(
                    "Take another one, such as\n  `etcdr snapshot list --repository file:///x`\n",
                    "  shows it."
                ),
            ),
            (
                "member        a 47ace9d89b655a96 https://10.0.0.1:2380 -> /var/lib/etcd",
                60,
                14,
                concat!(
                    "member        a 47ace9d89b655a96 https://10.0.0.1:2380 ->\n",
                    "              /var/lib/etcd"
                ),
            ),
            (
                "a long word is kept: default/images/20261130T075407Z-r00000000000000000061",
                40,
                0,
                "a long word is kept: default/images/20261130T075407Z-r00000000000000000061",
            ),
        ];
        for (text, width, indent, expected) in cases {
            assert_eq!(wrap_with_indent(text, Some(width), indent), expected);
            assert_eq!(wrap_with_indent(text, None, indent), text);
        }
    }

    #[test]
    fn label_is_one_word_before_colon() {
        let cases = [
            ("error: read etcdr.json: it is gone", 7),
            ("  next: Look.", 8),
            ("URGENT: There is no quorum", 8),
            ("default/images/x: it has 3 bytes", 0),
            ("    Take a new snapshot", 4),
        ];
        for (line, expected) in cases {
            assert_eq!(label_width(line), expected, "{line}");
        }
    }
}
