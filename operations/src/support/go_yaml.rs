//! Parses the YAML files of etcd, k3s and Kubernetes as Go's YAML libraries do.

use serde_json::Value;
use serde_saphyr::DuplicateKeyPolicy;

/// Parses a document, in which the last value of a repeated key applies. Returns no error, because
/// the parser's message would quote the file, which may have secrets.
pub(crate) fn parse(text: &str) -> Option<Value> {
    let options = serde_saphyr::options! { duplicate_keys: DuplicateKeyPolicy::LastWins };
    serde_saphyr::from_str_with_options(text.trim_start_matches('\u{feff}'), options).ok()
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
}
