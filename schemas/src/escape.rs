//! Escapes untrusted text so that it is safe to print to a terminal or a log line.
//!
//! Names, addresses and messages from etcd, manifests and storage backends may contain anything:
//! an escape sequence that erases earlier output, a newline that forges a table row, or a mark that
//! reverses the text direction. Human-readable output shows such characters in the form `\u{1b}`.
//! JSON output keeps the exact text.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Escapes all control and invisible characters, including newlines, so that the result is one
/// line.
#[must_use]
pub fn escape(text: &str) -> Cow<'_, str> {
    escape_matching_chars(text, is_hidden)
}

/// Escapes control and invisible characters like [`escape`], but preserves newlines.
#[must_use]
pub fn escape_lines(text: &str) -> Cow<'_, str> {
    escape_matching_chars(text, |char| char != '\n' && is_hidden(char))
}

/// Replaces the middle of `text` with an ellipsis if it is too long for a sentence or a table.
///
/// For example, a post-quantum age recipient has 2,000 characters.
#[must_use]
pub fn shortened(text: &str) -> Cow<'_, str> {
    const MAX_CHARS: usize = 120;

    let count = text.chars().count();
    if count <= MAX_CHARS {
        return Cow::Borrowed(text);
    }

    let head = text.chars().take(24);
    let tail = text.chars().skip(count - 12);
    Cow::Owned(head.chain(['…']).chain(tail).collect())
}

/// Escapes every string in a JSON value, including the field names of objects.
pub fn escape_all(value: &mut serde_json::Value) {
    use serde_json::Value::{Array, Object, String};
    match value {
        String(text) => {
            if let Cow::Owned(escaped) = escape(text) {
                *text = escaped;
            }
        }
        Array(values) => values.iter_mut().for_each(escape_all),
        Object(fields) => {
            fields.values_mut().for_each(escape_all);

            let needs_escaping = |name: &std::string::String| name.chars().any(is_hidden);
            if fields.keys().any(needs_escaping) {
                let entries = std::mem::take(fields).into_iter();
                fields.extend(entries.map(|(name, value)| (escape(&name).into_owned(), value)));
            }
        }
        _ => {}
    }
}

/// Returns `true` if a character is invisible or affects how other text is displayed: a control
/// character, a line separator, or a Unicode format character such as a direction override.
#[must_use]
pub fn is_hidden(char: char) -> bool {
    if char.is_ascii() {
        return char.is_ascii_control();
    }
    char.is_control() || matches!(char, '\u{2028}' | '\u{2029}') || is_invisible_format_char(char)
}

/// Returns `true` for characters in Unicode category Cf (format), and for equally invisible
/// fillers.
const fn is_invisible_format_char(char: char) -> bool {
    matches!(
        char,
        '\u{ad}'
            | '\u{34f}'
            | '\u{600}'..='\u{605}'
            | '\u{61c}'
            | '\u{6dd}'
            | '\u{70f}'
            | '\u{890}'..='\u{891}'
            | '\u{8e2}'
            | '\u{115f}'..='\u{1160}'
            | '\u{180e}'
            | '\u{200b}'..='\u{200f}'
            | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}'
            | '\u{3164}'
            | '\u{feff}'
            | '\u{ffa0}'
            | '\u{fff0}'..='\u{fffb}'
            | '\u{110bd}'
            | '\u{110cd}'
            | '\u{13430}'..='\u{1343f}'
            | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}'
            | '\u{e0000}'..='\u{e0fff}'
    )
}

/// Replaces each character for which `needs_escaping` returns `true` with an escape sequence.
fn escape_matching_chars(text: &str, needs_escaping: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.chars().any(&needs_escaping) {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(text.len() + 16);
    for char in text.chars() {
        match char {
            char if !needs_escaping(char) => escaped.push(char),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            // Writing to a String cannot fail.
            char => drop(write!(escaped, "\\u{{{:x}}}", u32::from(char))),
        }
    }
    Cow::Owned(escaped)
}

/// Converts an etcd key to text, writing bytes that are not valid UTF-8 as `\xNN`.
#[must_use]
pub fn key_text(key: &[u8]) -> String {
    let mut text = String::new();
    for chunk in key.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|byte| format!("\\x{byte:02x}")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_and_invisible_characters_are_escaped() {
        let cases = [
            ("etcd-1 ü 漢 e\u{301} 'it\\'s'", "etcd-1 ü 漢 e\u{301} 'it\\'s'"),
            ("m\u{1b}[2K\rsignature good", "m\\u{1b}[2K\\rsignature good"),
            ("a\nsignature         good", "a\\nsignature         good"),
            ("a\tb\u{0}\u{7f}", "a\\tb\\u{0}\\u{7f}"),
            ("\u{9b}31m \u{85}", "\\u{9b}31m \\u{85}"),
            ("\u{202e}evil\u{2066}", "\\u{202e}evil\\u{2066}"),
            ("\u{feff}\u{200b}\u{2028}\u{e0041}\u{ad}", {
                "\\u{feff}\\u{200b}\\u{2028}\\u{e0041}\\u{ad}"
            }),
        ];
        for (text, escaped) in cases {
            assert_eq!(escape(text), escaped);
            assert_eq!(escape(&escape(text)), escaped, "once is enough");
        }

        assert_eq!(escape_lines("a\u{1b}\nb\r\n"), "a\\u{1b}\nb\\r\n");
        assert!(matches!(escape("plain"), Cow::Borrowed(_)));
    }

    #[test]
    fn escape_all_covers_nested_strings_and_field_names() {
        let mut value = serde_json::json!({
            "a\n": ["x\u{1b}", {"b": "y\n"}, 7, null, true, 0.5],
            "plain": u64::MAX,
        });
        escape_all(&mut value);
        let expected = serde_json::json!({
            "a\\n": ["x\\u{1b}", {"b": "y\\n"}, 7, null, true, 0.5],
            "plain": u64::MAX,
        });
        assert_eq!(value, expected);
    }
}
