//! Parses a hand-written YAML file, and records the line of each value and the original text of
//! numbers and booleans.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, io};

use etcdr_schemas::config::Problem;
use etcdr_schemas::file_watch;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::Spanned;

/// The maximum size of a YAML file.
const MAX_YAML_FILE_BYTES: u64 = 1 << 20;
/// The maximum nesting depth of a YAML file. The configuration uses five levels.
const MAX_YAML_NESTING_DEPTH: usize = 16;

/// A parsed YAML file with the source location of each value.
#[derive(Debug, Default)]
pub(crate) struct YamlDocument {
    /// The parsed contents, or null if the file is empty or contains only comments.
    pub(crate) value: Value,
    /// The line number of each value, keyed by a path such as `schedules[0].cron`.
    line_numbers: BTreeMap<String, u64>,
    /// The original text of numbers and booleans in a non-canonical form, such as `08` or `no`,
    /// keyed by path.
    original_scalar_texts: BTreeMap<String, String>,
}

/// An error that occurs while reading or parsing a YAML file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum YamlDocumentError {
    #[error("cannot read the file: {0}")]
    Read(#[from] io::Error),
    #[error("the file is larger than {MAX_YAML_FILE_BYTES} bytes")]
    TooLarge,
    #[error("the file is not valid UTF-8")]
    NotText,
    #[error("invalid YAML: {}", first_error_line(.0))]
    Yaml(#[from] serde_saphyr::Error),
}

/// Returns the first line of a YAML error, which has its cause and position. The other lines are a
/// source excerpt that does not fit in a one-line message.
fn first_error_line(error: &impl ToString) -> String {
    let text = error.to_string();
    let line = text.lines().next().unwrap_or_default();
    line.strip_prefix("error: ").unwrap_or(line).to_owned()
}

impl YamlDocument {
    /// Reads and parses the YAML file at `path`.
    pub(crate) fn read(path: &Path) -> Result<Self, YamlDocumentError> {
        let bytes = file_watch::read(path, MAX_YAML_FILE_BYTES + 1)?;
        if bytes.len() as u64 > MAX_YAML_FILE_BYTES {
            return Err(YamlDocumentError::TooLarge);
        }
        Self::parse(&String::from_utf8(bytes).map_err(|_| YamlDocumentError::NotText)?)
    }

    fn parse(text: &str) -> Result<Self, YamlDocumentError> {
        let text = normalize_whitespace(text);
        let mut document = Self::default();

        // A file that contains only comments selects the defaults.
        let has_content = |line: &str| !line.is_empty() && !line.starts_with('#') && line != "---";
        if text.lines().map(str::trim).any(has_content) {
            let budget = serde_saphyr::budget! { max_depth: MAX_YAML_NESTING_DEPTH };
            let options = serde_saphyr::options! { budget: budget };
            let root: YamlNode = serde_saphyr::from_str_with_options(&text, options)?;
            document.value = document.convert_node_to_json(root, &text, &mut String::new());
        }
        Ok(document)
    }

    /// Returns the original text of the number or boolean at `path`, if it differs from the
    /// canonical form of the parsed value.
    pub(crate) fn original_scalar_text(&self, path: &str) -> Option<String> {
        self.original_scalar_texts.get(path).cloned()
    }

    /// Appends the line number to each problem whose path can be located in the file.
    pub(crate) fn add_line_numbers(&self, problems: Vec<Problem>) -> Vec<Problem> {
        let with_line = |problem: Problem| match self.line_number(&problem.path) {
            Some(line_number) => {
                Problem { what: format!("{} (line {line_number})", problem.what), ..problem }
            }
            None => problem,
        };
        problems.into_iter().map(with_line).collect()
    }

    /// Returns the line number of the value at `path`. If that value is missing, returns the line
    /// of its nearest ancestor.
    fn line_number(&self, path: &str) -> Option<u64> {
        let mut path = path;
        loop {
            if let Some(line_number) = self.line_numbers.get(path) {
                return Some(*line_number);
            }
            path = path.get(..path.rfind(['.', '['])?)?;
        }
    }

    /// Converts `node` to JSON, and records the line numbers and original text of its values.
    ///
    /// `path` is the path of `node`. It is extended for each child and restored afterward.
    fn convert_node_to_json(&mut self, node: YamlNode, source: &str, path: &mut String) -> Value {
        let path_len = path.len();
        let Spanned { value, referenced, defined } = node;
        if path_len > 0 {
            self.line_numbers.entry(path.clone()).or_insert(referenced.line());
        }

        match value {
            YamlNodeContent::Scalar(value) => {
                if let Some(text) = non_canonical_text(&value, source, defined) {
                    self.original_scalar_texts.insert(path.clone(), text);
                }
                value
            }
            YamlNodeContent::List(items) => {
                let mut array = Vec::with_capacity(items.len());
                for (index, item) in items.into_iter().enumerate() {
                    path.push_str(&format!("[{index}]"));
                    array.push(self.convert_node_to_json(item, source, path));
                    path.truncate(path_len);
                }
                Value::Array(array)
            }
            YamlNodeContent::Mapping(fields) => {
                let mut object = Map::new();
                for (Spanned { value: name, referenced, .. }, child) in fields {
                    path.push_str(if path_len == 0 { "" } else { "." });
                    path.push_str(&name);
                    self.line_numbers.insert(path.clone(), referenced.line());
                    object.insert(name, self.convert_node_to_json(child, source, path));
                    path.truncate(path_len);
                }
                Value::Object(object)
            }
        }
    }
}

/// Returns the source text of a number or boolean, if it differs from the canonical form of
/// `value`.
fn non_canonical_text(
    value: &Value,
    source: &str,
    location: serde_saphyr::Location,
) -> Option<String> {
    if !matches!(value, Value::Number(_) | Value::Bool(_)) {
        return None;
    }

    let start = usize::try_from(location.span().byte_offset()?).ok()?;
    let length = usize::try_from(location.span().byte_len()?).ok()?;
    let text = source.get(start..start.checked_add(length)?)?.trim();

    let is_single_token = !text.is_empty() && !text.contains(char::is_whitespace);
    let canonical = value.to_string();
    (is_single_token && text != canonical).then(|| text.to_owned())
}

/// Removes a byte order mark, and converts line endings and non-breaking spaces for the YAML
/// parser.
///
/// Classic Mac OS ends lines with a carriage return, and text copied from a web page may contain
/// non-breaking spaces. A non-breaking space inside a word is kept, because it may be intentional.
fn normalize_whitespace(text: &str) -> String {
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
    if !text.contains('\u{a0}') {
        return text;
    }

    let mut normalized = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(char) = chars.next() {
        let starts_token = normalized.ends_with(|c: char| c.is_whitespace() || ":-,[{".contains(c));
        let ends_token = chars.peek().is_none_or(|c| c.is_whitespace());
        let is_separator =
            char == '\u{a0}' && (normalized.is_empty() || starts_token || ends_token);
        normalized.push(if is_separator { ' ' } else { char });
    }
    normalized
}

/// A YAML node with its source location.
type YamlNode = Spanned<YamlNodeContent>;

/// The contents of a YAML node.
enum YamlNodeContent {
    Scalar(Value),
    List(Vec<YamlNode>),
    Mapping(Vec<(Spanned<String>, YamlNode)>),
}

impl<'de> Deserialize<'de> for YamlNodeContent {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(YamlNodeContentVisitor)
    }
}

struct YamlNodeContentVisitor;

impl<'de> Visitor<'de> for YamlNodeContentVisitor {
    type Value = YamlNodeContent;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a scalar, a list or a mapping")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<YamlNodeContent, E> {
        Ok(YamlNodeContent::Scalar(value.into()))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<YamlNodeContent, E> {
        Ok(YamlNodeContent::Scalar(value.into()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<YamlNodeContent, E> {
        Ok(YamlNodeContent::Scalar(value.into()))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<YamlNodeContent, E> {
        Ok(YamlNodeContent::Scalar(value.into()))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<YamlNodeContent, E> {
        Ok(YamlNodeContent::Scalar(value.into()))
    }

    fn visit_unit<E: Error>(self) -> Result<YamlNodeContent, E> {
        Ok(YamlNodeContent::Scalar(Value::Null))
    }

    fn visit_none<E: Error>(self) -> Result<YamlNodeContent, E> {
        Ok(YamlNodeContent::Scalar(Value::Null))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<YamlNodeContent, A::Error> {
        let mut nodes = Vec::new();
        while let Some(item) = items.next_element()? {
            nodes.push(item);
        }
        Ok(YamlNodeContent::List(nodes))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<YamlNodeContent, A::Error> {
        let mut entries = Vec::new();
        while let Some(field) = fields.next_entry()? {
            entries.push(field);
        }
        Ok(YamlNodeContent::Mapping(entries))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn parse_records_line_numbers_and_original_text() {
        let text = "# one\ncluster: no\nschedules:\n  - name: a\n    cron: '@daily'\n  - name: 08\n\
                    retention: {keep_daily: 7, keep_last: 1_0}\nx: &x 3.10\ny: *x\n";
        let document = YamlDocument::parse(text).unwrap();
        assert_eq!(document.value["schedules"][0], json!({"name": "a", "cron": "@daily"}));
        for (path, line_number) in [
            ("cluster", 2),
            ("schedules", 3),
            ("schedules[0].name", 4),
            ("schedules[0].cron", 5),
            ("schedules[1].name", 6),
            ("schedules[1].jitter", 6),
            ("retention.keep_last", 7),
        ] {
            assert_eq!(document.line_number(path), Some(line_number), "{path}");
        }
        assert_eq!(document.line_number("nowhere"), None);
        for (path, text) in [
            ("cluster", Some("no")),
            ("x", Some("3.10")),
            ("y", Some("3.10")),
            ("retention.keep_last", Some("1_0")),
            ("retention.keep_daily", None),
        ] {
            assert_eq!(document.original_scalar_text(path).as_deref(), text, "{path}");
        }
        let problems = document.add_line_numbers(vec![Problem::new("cluster", "it is bad")]);
        assert_eq!(problems[0].to_string(), "cluster: it is bad (line 2)");
    }

    #[test]
    fn parse_accepts_foreign_line_endings_and_non_breaking_spaces() {
        let expected = json!({"cluster": "a b", "stream": {"enabled": true}, "l": ["x"]});
        let text = "cluster: a b\nstream:\n  enabled: true\nl:\n- x\n";
        let forms = [
            text.to_owned(),
            text.replace('\n', "\r\n"),
            text.replace('\n', "\r"),
            format!("\u{feff}{text}"),
            text.replace("  ", "\u{a0}\u{a0}"),
            text.replace(": ", ":\u{a0}"),
            text.replace("- ", "-\u{a0}"),
            text.replace('\n', "\u{a0}\n"),
        ];
        for text in forms {
            assert_eq!(YamlDocument::parse(&text).unwrap().value, expected, "{text:?}");
        }
        let inside_word = YamlDocument::parse("a: x\u{a0}y").unwrap();
        assert_eq!(inside_word.value["a"], "x\u{a0}y");
    }

    /// Each document is around a megabyte or less, but exceeds the size, nesting or alias limit.
    #[test]
    fn read_rejects_alias_bombs_deep_nesting_and_oversized_files() {
        let alias_bomb: String = ('b'..'m')
            .zip('a'..'l')
            .map(|(name, previous)| {
                format!("{name}: &{name} [{}]\n", format!("*{previous},").repeat(9))
            })
            .collect();
        let documents = [
            ("aliases", format!("a: &a [x,x,x,x,x,x,x,x,x]\n{alias_bomb}")),
            ("lists", format!("a: {}", "[".repeat(1_000_000))),
            ("maps", "{a: ".repeat(250_000)),
            ("dashes", "- ".repeat(500_000)),
            ("size", "#\n".repeat(600_000)),
        ];
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcdr.yaml");
        for (name, text) in documents {
            std::fs::write(&path, text).unwrap();
            assert!(YamlDocument::read(&path).is_err(), "{name}");
        }
    }
}
