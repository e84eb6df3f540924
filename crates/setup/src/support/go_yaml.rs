//! Parses the YAML and JSON files of etcd, k3s, Kubernetes and Compose as Go's libraries do.

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;

/// Like [`parse_as`], for a document of any shape.
pub fn parse(text: &str) -> Option<Value> {
    parse_as(text)
}

/// Parses the first document and ignores the rest. The last value of a repeated key applies.
/// Returns no error, because the parser's message would quote the file, which may have secrets.
pub fn parse_as<T: DeserializeOwned>(text: &str) -> Option<T> {
    let (document, _) = split_first_document(text);
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    let as_yaml = || serde_saphyr::from_str_with_options(document, options).ok();
    serde_json::from_str(document).ok().or_else(as_yaml)
}

/// Parses every document, for a program that merges them.
pub fn parse_all(mut text: &str) -> Option<Vec<Value>> {
    let mut documents = Vec::new();
    while !text.is_empty() {
        let (document, rest) = split_first_document(text);
        documents.push(parse(document)?);
        text = rest;
    }
    Some(documents)
}

/// A marker at the start of a line ends a document in any context (YAML 1.2, section 9.1.2).
fn split_first_document(text: &str) -> (&str, &str) {
    let text = text.trim_start_matches('\u{feff}');
    let mut has_begun = false;
    let mut length = 0;
    for line in text.split_inclusive(['\n', '\r']) {
        let is_marker = |marker| {
            line.strip_prefix(marker).is_some_and(|it| it.chars().take(1).all(char::is_whitespace))
        };
        if has_begun && is_marker("---") {
            break;
        }
        length += line.len();
        if is_marker("...") {
            break;
        }
        has_begun |= !line.trim().is_empty() && !line.trim_start().starts_with(['#', '%']);
    }
    text.split_at(length)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn last_value_of_a_repeated_key_applies() {
        for (text, expected) in [
            ("a: 1\nb: 2\na: 3", Some(json!({"a": 3, "b": 2}))),
            ("a:\n  b: 1\n  b: 2", Some(json!({"a": {"b": 2}}))),
            ("a: {b: 1}\na: {c: 2}", Some(json!({"a": {"c": 2}}))),
            ("\u{feff}a: 1\ra: 2\r", Some(json!({"a": 2}))),
            ("a: [", None),
        ] {
            assert_eq!(parse(text), expected, "{text:?}");
        }
    }

    #[test]
    fn only_the_first_document_counts() {
        for (text, expected) in [
            ("a: 1\n---\n", json!({"a": 1})),
            ("a: 1\r\n---", json!({"a": 1})),
            ("# c\n%YAML 1.1\n---\na: 1\n--- # c\na: 2\n", json!({"a": 1})),
            ("--- {a: 1}\n---\n[", json!({"a": 1})),
            ("a: 1\n...\n[", json!({"a": 1})),
            ("{\n\t\"a\": 1\n}\n---\n", json!({"a": 1})),
            ("a: |\n  ---\n---b: 1\n---\n", json!({"a": "---\n", "---b": 1})),
            ("---\n---\na: 1\n", Value::Null),
        ] {
            assert_eq!(parse(text), Some(expected), "{text:?}");
        }
        assert_eq!(parse_all("---\n1\n---\n2\n...\n"), Some(vec![json!(1), json!(2)]));
        assert_eq!(parse_all("1\n---\n["), None);
    }
}
