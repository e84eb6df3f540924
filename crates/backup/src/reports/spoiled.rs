//! Repairs the reports that earlier versions stored after redacting their finished JSON.
//!
//! Those versions replaced whatever looked like a secret with `…`, also in names, IDs and numbers,
//! and sometimes together with the backslash of an escape. Text that was cut stays cut.

use etcdr_schemas::ClusterName;
use serde_json::Value;

/// The mark of a cut.
const CUT: char = '…';
/// The text before the revision in a snapshot ID.
const REVISION_PREFIX: &str = "Z-r";
/// The number of digits of the revision in a snapshot ID.
const REVISION_DIGITS: usize = 20;

/// Returns the repaired JSON of a report that was found under `cluster` in the given repository.
/// Returns `None` if nothing was cut from it, or if it cannot be repaired.
pub(super) fn repair(bytes: &[u8], cluster: &ClusterName, repository_id: &str) -> Option<Vec<u8>> {
    let json = str::from_utf8(bytes).ok()?;
    if !json.contains(CUT) {
        return None;
    }

    let json = repair_syntax(&restore_leading_zeros(json));
    let mut report: Value = serde_json::from_str(&json).ok()?;
    for (field, whole) in [("cluster", cluster.as_str()), ("repository_id", repository_id)] {
        let value = report.get_mut(field)?;
        if is_cut_from(value.as_str()?, whole) {
            *value = whole.into();
        }
    }
    serde_json::to_vec(&report).ok()
}

/// Returns `true` if `text` has a cut, and begins and ends like `whole`.
fn is_cut_from(text: &str, whole: &str) -> bool {
    let (Some((start, _)), Some((_, end))) = (text.split_once(CUT), text.rsplit_once(CUT)) else {
        return false;
    };
    whole.strip_prefix(start).is_some_and(|rest| rest.ends_with(end))
}

/// Restores the padding of the revisions in snapshot IDs, which a password of zeros matched.
fn restore_leading_zeros(json: &str) -> String {
    let mut parts = json.split(REVISION_PREFIX);
    let mut restored = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        restored.push_str(REVISION_PREFIX);
        let rest = part.trim_start_matches(CUT);
        if part.starts_with(CUT) {
            let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
            restored.push_str(&"0".repeat(REVISION_DIGITS.saturating_sub(digits)));
        }
        restored.push_str(rest);
    }
    restored
}

/// Restores the escapes that a cut has broken, and rounds down the fractions that have a cut.
fn repair_syntax(json: &str) -> String {
    let mut repaired = String::with_capacity(json.len());
    let mut is_in_string = false;
    let mut chars = json.chars();

    while let Some(char) = chars.next() {
        let rest = chars.as_str();
        match char {
            '\\' if rest.starts_with(CUT) => {}
            '\\' => repaired.extend([char].into_iter().chain(chars.next())),
            '"' if is_in_string && repaired.ends_with(CUT) && !follows_string(rest) => {
                repaired.push_str("\\\"");
            }
            '"' => {
                is_in_string = !is_in_string;
                repaired.push(char);
            }
            CUT if !is_in_string && ends_in_fraction(&repaired) => {
                repaired.push('0');
                chars = rest.trim_start_matches(|c: char| c == CUT || c.is_ascii_digit()).chars();
            }
            _ => repaired.push(char),
        }
    }
    repaired
}

/// Returns `true` if `rest` is what compact JSON has after a string that is a value.
fn follows_string(rest: &str) -> bool {
    let rest = rest.trim_start_matches(['}', ']']);
    rest.starts_with(",\"") || rest.starts_with(",{\"") || rest.trim_start().is_empty()
}

fn ends_in_fraction(json: &str) -> bool {
    json.trim_end_matches(|c: char| c.is_ascii_digit()).ends_with('.')
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const CLUSTER: &str = "backstage-plugin-catalog-backend-config";

    fn repaired(cluster: &str, id: &str, field: &str) -> Option<Value> {
        let json = format!(r#"{{"cluster":"{cluster}","repository_id":"{id}","a":[{field}]}}"#);
        let bytes = repair(json.as_bytes(), &CLUSTER.parse().unwrap(), "0123456789abcdef")?;
        Some(serde_json::from_slice(&bytes).unwrap())
    }

    #[test]
    fn cut_escapes_ids_and_fractions_are_repaired() {
        let cases = [
            (r#""\"http://h?key=…": refused""#, json!(["\"http://h?key=…\": refused"])),
            (r#""\"http://h?key=…"""#, json!(["\"http://h?key=…\""])),
            (r#""{\"a\":\"…",\"b\":\"…"}""#, json!(["{\"a\":\"…\",\"b\":\"…\"}"])),
            (r#""a\…","…",{"b":"…"},{"c":"\\"}"#, json!(["a…", "…", {"b": "…"}, {"c": "\\"}])),
            (r#""Z-r……0042-1a""#, json!(["Z-r00000000000000000042-1a"])),
            ("1.5…0004,2.…1", json!([1.5, 2.0])),
        ];
        for (field, expected) in cases {
            assert_eq!(repaired("a", "b", field).unwrap()["a"], expected, "{field}");
        }
        assert_eq!(repaired("a", "b", "1…9"), None, "an integer cannot be guessed");
        assert_eq!(repaired("a", "b", "1"), None, "nothing was cut");
    }

    #[test]
    fn cut_name_is_completed_only_where_it_fits() {
        let report = repaired("backstage-plugin-…", "0…9abcdef", "").unwrap();
        assert_eq!(report["cluster"], CLUSTER);
        assert_eq!(report["repository_id"], "0123456789abcdef");

        let report = repaired("frontstage-plugin-…", "0…9", "").unwrap();
        assert_eq!(report["cluster"], "frontstage-plugin-…");
        assert_eq!(report["repository_id"], "0…9");
    }
}
