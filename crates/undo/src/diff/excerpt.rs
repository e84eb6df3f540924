//! Shows the differing parts of two long values as the lines of a unified diff.

use std::time::{Duration, Instant};

use serde_json::Value;
use similar::{Algorithm, DiffOp, DiffTag, capture_diff_slices_deadline, group_diff_ops};

/// The length up to which a value of one line is shown whole.
const MAX_WHOLE_BYTES: usize = 100;
const MAX_LINES: usize = 200;
const MAX_LINE_CHARS: usize = 400;
/// The number of equal lines or words around a difference.
const CONTEXT_LINES: usize = 2;
const CONTEXT_WORDS: usize = 3;
/// The time after which an alignment is finished quickly, and may not be the shortest one.
const ALIGNMENT_TIMEOUT: Duration = Duration::from_millis(200);

/// Aligns two sequences.
pub(super) fn align<T: Eq + std::hash::Hash + Ord>(old: &[T], new: &[T]) -> Vec<DiffOp> {
    let deadline = Instant::now().checked_add(ALIGNMENT_TIMEOUT);
    capture_diff_slices_deadline(Algorithm::Myers, old, new, deadline)
}

/// Returns the lines for two texts or lists. Returns none for values that are short.
pub(super) fn differing_lines(before: &Value, after: &Value) -> Vec<String> {
    let mut lines = match (before, after) {
        (Value::String(old), Value::String(new)) if old.contains('\n') || new.contains('\n') => {
            by_lines(&Vec::from_iter(old.split('\n')), &Vec::from_iter(new.split('\n')))
        }
        (Value::String(old), Value::String(new)) if old.len().max(new.len()) > MAX_WHOLE_BYTES => {
            by_words(old, new)
        }
        (Value::Array(old), Value::Array(new))
            if before.to_string().len().max(after.to_string().len()) > MAX_WHOLE_BYTES =>
        {
            let [old, new] =
                [old, new].map(|items| Vec::from_iter(items.iter().map(Value::to_string)));
            by_lines(&old, &new)
        }
        _ => Vec::new(),
    };

    if lines.len() > MAX_LINES {
        let more = lines.len() - MAX_LINES;
        lines.truncate(MAX_LINES);
        lines.push(format!("@@ {more} more lines"));
    }
    for line in &mut lines {
        if let Some((end, _)) = line.char_indices().nth(MAX_LINE_CHARS) {
            line.replace_range(end.., "…");
        }
    }
    lines
}

fn by_lines<T: AsRef<str> + Eq + std::hash::Hash + Ord>(old: &[T], new: &[T]) -> Vec<String> {
    let mut lines = Vec::new();
    for hunk in group_diff_ops(align(old, new), CONTEXT_LINES) {
        let first = hunk.first().map_or(0, |op| op.new_range().start);
        lines.push(format!("@@ line {}", first + 1));
        for op in hunk {
            let (tag, removed, added) = op.as_tag_tuple();
            let (removed, added) = (&old[removed], &new[added]);
            if tag == DiffTag::Equal {
                lines.extend(added.iter().map(|line| format!(" {}", line.as_ref())));
            } else if let ([removed], [added]) = (removed, added)
                && removed.as_ref().len().max(added.as_ref().len()) > MAX_LINE_CHARS
            {
                lines.extend(by_words(removed.as_ref(), added.as_ref()));
            } else {
                lines.extend(removed.iter().map(|line| format!("-{}", line.as_ref())));
                lines.extend(added.iter().map(|line| format!("+{}", line.as_ref())));
            }
        }
    }
    lines
}

/// Returns a removed and an added line for each place where two texts of one line differ.
fn by_words(old: &str, new: &str) -> Vec<String> {
    let [old, new] = [old, new].map(words);
    let mut lines = Vec::new();
    for hunk in group_diff_ops(align(&old, &new), CONTEXT_WORDS) {
        let (Some(first), Some(last)) = (hunk.first(), hunk.last()) else { continue };
        let sides = [
            ('-', &old, first.old_range().start..last.old_range().end),
            ('+', &new, first.new_range().start..last.new_range().end),
        ];
        for (sign, words, range) in sides {
            let start = if range.start > 0 { "…" } else { "" };
            let end = if range.end < words.len() { "…" } else { "" };
            lines.push(format!("{sign}{start}{}{end}", words[range].concat()));
        }
    }
    lines
}

/// Splits a text after each separator, and a long word into pieces.
fn words(text: &str) -> Vec<&str> {
    const MAX_WORD_CHARS: usize = 24;
    let mut words = Vec::new();
    for mut word in text.split_inclusive(|c: char| !c.is_alphanumeric()) {
        while let Some((end, _)) = word.char_indices().nth(MAX_WORD_CHARS) {
            words.push(&word[..end]);
            word = &word[end..];
        }
        words.push(word);
    }
    words
}
