//! A minimal Rust tokenizer that is sufficient to find paths. It skips comments, literals and
//! lifetimes, and treats `::` as one token.

use std::collections::BTreeSet;

/// An identifier, a keyword or a punctuation mark in a source file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Token<'a> {
    pub(crate) text: &'a str,
    /// The line number, starting at 1.
    pub(crate) line: usize,
}

impl Token<'_> {
    /// Returns `true` if the token is an identifier or a keyword.
    pub(crate) fn is_word(&self) -> bool {
        self.text.starts_with(is_word_start)
    }
}

/// Splits a source file into tokens. The file must be valid Rust.
pub(crate) fn tokenize(text: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut offset = 0;
    let mut line = 1;

    while offset < text.len() {
        let (length, is_token) = scan_lexeme(&text[offset..]);
        let lexeme = &text[offset..offset + length];
        if is_token {
            tokens.push(Token { text: lexeme.trim_start_matches("r#"), line });
        }
        line += lexeme.matches('\n').count();
        offset += length;
    }
    tokens
}

/// Returns the string literals in a valid Rust file, including their quotes and escapes.
pub(crate) fn string_literals(text: &str) -> Vec<&str> {
    let mut literals = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (current, after) = rest.split_at(scan_lexeme(rest).0);
        if string_literal_length(rest).is_some() {
            literals.push(current);
        }
        rest = after;
    }
    literals
}

/// Returns the lines that contain code, each with its line number starting at 1.
pub(crate) fn lines_with_code(text: &str) -> Vec<(usize, &str)> {
    let mut numbers = BTreeSet::new();
    let mut rest = text;
    let mut line = 1;

    while !rest.is_empty() {
        let (current, after) = rest.split_at(scan_lexeme(rest).0);
        let last_line = line + current.matches('\n').count();
        let is_comment = current.starts_with("//") || current.starts_with("/*");
        if !is_comment && !current.trim().is_empty() {
            numbers.extend(line..=last_line);
        }
        line = last_line;
        rest = after;
    }

    let numbered = (1..).zip(text.lines());
    numbered.filter(|(number, line)| numbers.contains(number) && !line.trim().is_empty()).collect()
}

/// Returns the length in bytes of the lexeme at the start of `text`, and whether it is a token.
fn scan_lexeme(text: &str) -> (usize, bool) {
    let first = text.chars().next().unwrap_or(' ');
    if first.is_ascii_whitespace() {
        return (text.len() - text.trim_ascii_start().len(), false);
    }
    if matches!(first, '(' | ')' | '{' | '}' | '.' | ',' | ';' | '&' | '=') {
        return (1, true);
    }
    if text.starts_with("//") {
        return (text.find('\n').unwrap_or(text.len()), false);
    }
    if text.starts_with("/*") {
        return (block_comment_length(text), false);
    }
    if let Some(length) = string_literal_length(text) {
        return (length, false);
    }
    if text.starts_with("b'") || first == '\'' {
        return (char_or_lifetime_length(text), false);
    }
    if let Some(raw) = text.strip_prefix("r#") {
        return (2 + word_length(raw), true);
    }
    if is_word_start(first) {
        return (word_length(text), true);
    }
    if first.is_ascii_digit() {
        return (word_length(text), false);
    }
    if text.starts_with("::") { (2, true) } else { (first.len_utf8(), !first.is_whitespace()) }
}

fn is_word_start(c: char) -> bool {
    c.is_alphabetic() || c == '_'
}

fn word_length(text: &str) -> usize {
    text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len())
}

/// Returns the length of the block comment at the start of `text`, including nested comments.
fn block_comment_length(text: &str) -> usize {
    let mut depth = 0;
    let mut offset = 0;
    while offset < text.len() {
        let rest = &text[offset..];
        if rest.starts_with("/*") {
            depth += 1;
            offset += 2;
        } else if rest.starts_with("*/") {
            depth -= 1;
            offset += 2;
            if depth == 0 {
                return offset;
            }
        } else {
            offset += rest.chars().next().map_or(1, char::len_utf8);
        }
    }
    text.len()
}

/// Returns the length of the string literal at the start of `text`, or `None` if there is none.
/// Raw, byte and C strings are supported.
fn string_literal_length(text: &str) -> Option<usize> {
    let prefix = ["br", "cr", "r", "b", "c", ""].into_iter().find(|prefix| {
        let rest = text.strip_prefix(*prefix);
        rest.is_some_and(|rest| {
            if prefix.ends_with('r') {
                rest.trim_start_matches('#').starts_with('"')
            } else {
                rest.starts_with('"')
            }
        })
    })?;

    let rest = &text[prefix.len()..];
    if prefix.ends_with('r') {
        let hashes = rest.len() - rest.trim_start_matches('#').len();
        let close = format!("\"{}", "#".repeat(hashes));
        let inside = &rest[hashes + 1..];
        let end = inside.find(&close).map_or(inside.len(), |offset| offset + close.len());
        return Some(prefix.len() + hashes + 1 + end);
    }

    let mut escaped = false;
    for (offset, c) in rest.char_indices().skip(1) {
        match c {
            '"' if !escaped => return Some(prefix.len() + offset + 1),
            '\\' => escaped = !escaped,
            _ => escaped = false,
        }
    }
    Some(text.len())
}

/// Returns the length of the character literal (`'a'`) or lifetime (`'a`) at the start of `text`.
fn char_or_lifetime_length(text: &str) -> usize {
    let open = text.find('\'').map_or(1, |offset| offset + 1);
    let inside = &text[open..];
    if inside.starts_with('\\') {
        // The character after the backslash may be the quote itself.
        let end = inside.char_indices().skip(2).find(|(_, c)| *c == '\'');
        return end.map_or(text.len(), |(offset, _)| open + offset + 1);
    }

    let length = inside.chars().next().map_or(0, char::len_utf8);
    if inside[length..].starts_with('\'') { open + length + 1 } else { open + word_length(inside) }
}

#[test]
fn tokenize_skips_comments_literals_and_lifetimes() {
    let check = |text: &str, expected: &[&str]| {
        let actual: Vec<_> = tokenize(text).iter().map(|token| token.text).collect();
        assert_eq!(actual, expected, "{text}");
    };
    check("use crate::a; // crate::b", &["use", "crate", "::", "a", ";"]);
    check("/// crate::b\n/* a /* b */ c */ x", &["x"]);
    check(
        "f(\"crate::\\\" b\", r#\"a \" b\"#, b\"x\", br##\"\"#\"##, c)",
        &["f", "(", ",", ",", ",", ",", "c", ")"],
    );
    check(
        "a('\"', '\\'', b'\\\\', 'x', '{', '\\u{7d}')<'static>",
        &["a", "(", ",", ",", ",", ",", ",", ")", "<", ">"],
    );
    check("r#mod::x 0x1f 0..n", &["mod", "::", "x", ".", ".", "n"]);

    let lines: Vec<_> =
        tokenize("a\n\"x\ny\" b\n/*\n*/ c").iter().map(|token| token.line).collect();
    assert_eq!(lines, [1, 3, 5]);
}
