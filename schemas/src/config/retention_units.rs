//! Explains retention periods whose unit is easy to misread.
//!
//! In restic and Borg, `6m` means six months. Next to counts such as `keep_daily: 14`, a number
//! without a unit looks like days. Both mistakes delete backups.

use serde_json::Value;

use crate::units::{Span, duration_parts};
use crate::{Notice, NoticeKind};

/// A retention period as the user wrote it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WrittenPeriod {
    /// The flag or the path of the setting.
    source: String,
    text: String,
}

impl WrittenPeriod {
    /// Creates the period that the flag or setting `source` sets to `text`.
    #[must_use]
    pub fn new(source: impl Into<String>, text: impl Into<String>) -> Self {
        Self { source: source.into(), text: text.into() }
    }

    /// Returns the retention periods in the contents of a configuration file.
    #[must_use]
    pub fn all_in(document: &Value) -> Vec<Self> {
        let replicas = document.get("repositories").and_then(Value::as_array).into_iter().flatten();
        let replicas = replicas.enumerate().map(|(index, replica)| {
            (format!("repositories[{index}]."), replica, "retention.keep_within")
        });
        let own =
            ["retention.keep_within", "stream.keep"].map(|key| (String::new(), document, key));

        let periods = own.into_iter().chain(replicas).filter_map(|(prefix, section, key)| {
            let text = match key.split('.').try_fold(section, |value, name| value.get(name))? {
                Value::String(text) => text.clone(),
                Value::Number(number) => number.to_string(),
                _ => return None,
            };
            Some(Self::new(prefix + key, text))
        });
        periods.collect()
    }

    /// Returns the length of the period, or `None` if the text is invalid.
    #[must_use]
    pub fn span(&self) -> Option<Span> {
        self.text.parse().ok()
    }

    /// Returns a note that explains the period, if it has the unit `m` or none.
    #[must_use]
    pub fn note(&self) -> Option<Notice> {
        self.span().filter(|span| !span.0.is_zero())?;
        let (number, unit) =
            duration_parts(&self.text).find(|(_, unit)| ["m", ""].contains(unit))?;
        let meaning = if unit.is_empty() { "second" } else { "minute" };
        let plural = if number == "1" { "" } else { "s" };
        Some(NoticeKind::ConfigRetentionUnit.with(format!(
            "in {}, `{number}{unit}` means {number} {meaning}{plural}. Write `{number}mo` for \
             months, or `{number}d` for days",
            self.source
        )))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_minutes_and_bare_numbers_are_explained() {
        let cases = [
            ("6m", Some(["6 minutes", "6mo", "6d"])),
            ("1y6m", Some(["6 minutes", "6mo", "6d"])),
            (" 30 ", Some(["30 seconds", "30mo", "30d"])),
            ("6mo", None),
            ("500ms", None),
            ("360s", None),
            ("1y2w3d4h", None),
            ("0", None),
            ("6m!", None),
        ];
        for (text, expected) in cases {
            let note = WrittenPeriod::new("--keep-within", text).note();
            assert_eq!(note.is_some(), expected.is_some(), "{text}");
            if let Some((note, parts)) = note.zip(expected) {
                assert!(!note.is_warning() && parts.iter().all(|it| note.text.contains(it)));
            }
        }
    }

    #[test]
    fn every_retention_period_of_a_file_is_found() {
        let document = json!({
            "retention": {"keep_within": 30, "keep_daily": 14},
            "stream": {"keep": "6m", "interval": "1m"},
            "repositories": [{"retention": null}, {"retention": {"keep_within": "3m"}}],
        });
        let expected = [
            WrittenPeriod::new("retention.keep_within", "30"),
            WrittenPeriod::new("stream.keep", "6m"),
            WrittenPeriod::new("repositories[1].retention.keep_within", "3m"),
        ];
        assert_eq!(WrittenPeriod::all_in(&document), expected);
        assert_eq!(WrittenPeriod::all_in(&Value::Null), []);
    }
}
