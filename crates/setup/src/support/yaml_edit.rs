//! Changes single settings of a YAML file, and keeps its other lines and its comments.

use std::fmt::Display;
use std::ops::Range;

use serde_json::{Map, Value};

/// Parses a configuration file. One that has only comments is null.
pub fn parse(text: &str) -> Result<Value, String> {
    let text = text.trim_start_matches('\u{feff}');
    if text.lines().all(is_comment) {
        return Ok(Value::Null);
    }
    // The other lines of the error quote the file, which can have secrets.
    let first_line = |error: String| error.lines().next().unwrap_or_default().to_owned();
    serde_saphyr::from_str(text).map_err(|error| first_line(error.to_string()))
}

/// Returns `true` for a line of YAML without content: a comment, a blank line or `---`.
pub fn is_comment(line: &str) -> bool {
    matches!(line.trim(), "" | "---") || line.trim().starts_with('#')
}

/// Returns the value of a key such as `repository.url`, or null.
pub fn get<'a>(document: &'a Value, key: &str) -> &'a Value {
    key.split('.').fold(document, |parent, name| &parent[name])
}

/// Sets `key` to `value`, or removes it for null.
///
/// The result is parsed again. It is `None` if anything else would change, as with an anchor.
pub fn set(text: &str, key: &str, value: &Value) -> Option<String> {
    let mut expected = parse(text).ok()?;
    if get(&expected, key) == value {
        return Some(text.to_owned());
    }
    let path: Vec<_> = key.split('.').collect();
    let mut slot = &mut expected;
    for name in &path {
        (slot.is_null() || slot.is_object()).then_some(())?;
        slot = &mut slot[name];
    }
    *slot = value.clone();
    let expected = without_nulls(expected);

    let mut lines: Vec<_> = text.trim_start_matches('\u{feff}').lines().map(Into::into).collect();
    let all = 0..lines.len();
    edit_block(&mut lines, all, 0, &path, &expected)?;
    let newline = if text.contains("\r\n") { "\r\n" } else { "\n" };
    let edited = lines.join(newline) + newline;
    (without_nulls(parse(&edited).ok()?) == expected).then_some(edited)
}

/// Formats text as a YAML string, with quotes unless it is plainly a path, a URL or a key.
pub fn scalar(text: impl Display) -> String {
    let text = text.to_string();
    let is_plain = (text.starts_with('/') || text.starts_with("age1") || text.contains("://"))
        && text.starts_with(|it: char| it == '/' || it.is_ascii_alphabetic())
        && text.chars().all(|it| it.is_ascii_alphanumeric() || "/.:_-".contains(it))
        && !text.ends_with(':');
    if is_plain { text } else { Value::from(text).to_string() }
}

/// Makes the entry at `path` in the mapping on the lines `block` equal to the one in `wanted`.
fn edit_block(
    lines: &mut Vec<String>,
    block: Range<usize>,
    default_indent: usize,
    path: &[&str],
    wanted: &Value,
) -> Option<()> {
    let (name, rest) = path.split_first()?;
    let numbered = block.clone().zip(lines.get(block.clone())?);
    let mut content = numbered.filter(|(_, line)| !is_comment(line)).peekable();
    let indent_of = |line: &str| line.len() - line.trim_start().len();
    let indent = content.peek().map_or(default_indent, |(_, line)| indent_of(line));

    let prefix = format!("{}{name}:", " ".repeat(indent));
    let mut entry = block.end..block.end;
    if let Some((start, inline)) =
        content.find_map(|(number, line)| Some((number, line.strip_prefix(&prefix)?)))
    {
        let is_inside =
            |line: &str| indent_of(line) > indent || line.trim_start().starts_with(['-', ']', '}']);
        let last = content.take_while(|(_, line)| is_inside(line)).last();
        entry = start..last.map_or(start, |(number, _)| number) + 1;
        if !rest.is_empty() && is_comment(inline) {
            return edit_block(lines, start + 1..entry.end, indent + 2, rest, &wanted[name]);
        }
    }
    let comments = lines.get(entry.clone())?.iter().filter(|line| is_comment(line)).cloned();
    let replacement: Vec<_> = comments.chain(render(name, &wanted[name], indent)).collect();
    lines.splice(entry, replacement);
    Some(())
}

fn render(name: &str, value: &Value, indent: usize) -> Vec<String> {
    let margin = " ".repeat(indent);
    let inline = |value: &Value| value.as_str().map_or_else(|| value.to_string(), scalar);
    let children = match value {
        Value::Null => return Vec::new(),
        Value::Object(map) => map.iter().flat_map(|it| render(it.0, it.1, indent + 2)).collect(),
        Value::Array(items) if !items.is_empty() => {
            items.iter().map(|item| format!("{margin}  - {}", inline(item))).collect()
        }
        _ => return vec![format!("{margin}{name}: {}", inline(value))],
    };
    [vec![format!("{margin}{name}:")], children].concat()
}

/// Removes the entries that set nothing.
fn without_nulls(value: Value) -> Value {
    let Value::Object(map) = value else { return value };
    let entries = map.into_iter().map(|(name, value)| (name, without_nulls(value)));
    let map: Map<_, _> = entries.filter(|(_, value)| !value.is_null()).collect();
    if map.is_empty() { Value::Null } else { map.into() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_named_setting_changes() {
        let cases = [
            ("# c\n", json!(2), Some("# c\na:\n  b: 2\n")),
            ("a: # c\n    b: 1\n    c: 1 # d", json!(2), Some("a: # c\n    b: 2\n    c: 1 # d\n")),
            ("a:\n  c: 1\n# d\nb: 1\n", json!(2), Some("a:\n  c: 1\n  b: 2\n# d\nb: 1\n")),
            ("a:\n  c:\n    b: 1\n", json!(2), Some("a:\n  c:\n    b: 1\n  b: 2\n")),
            ("a:\n b:\n # c\n - 1\n c: 1\n", json!([2]), Some("a:\n # c\n b:\n   - 2\n c: 1\n")),
            ("a: {b: 1, c: 1}\n# d\n", json!(2), Some("a:\n  b: 2\n  c: 1\n# d\n")),
            ("a: {b: 2}  # c", json!(2), Some("a: {b: 2}  # c")),
            ("\u{feff}---\r\na:\r\n  b: 1\r\n", json!(2), Some("---\r\na:\r\n  b: 2\r\n")),
            ("a:\n  b: |\n    secret\nc: 1\n", Value::Null, Some("a:\nc: 1\n")),
            ("a:\n", json!("x\nc: 1"), Some("a:\n  b: \"x\\nc: 1\"\n")),
            ("a:\n  b: &x 1\nc: *x\n", json!(2), None),
            ("a: none\n", json!(2), None),
            ("a: [\n", json!(2), None),
        ];
        for (text, value, expected) in cases {
            assert_eq!(set(text, "a.b", &value).as_deref(), expected, "{text}");
        }
    }
}
