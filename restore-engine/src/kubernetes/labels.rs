//! Parses and evaluates kubectl's label selectors.

use std::fmt;
use std::str::FromStr;

use super::metadata::Metadata;

/// A label selector, such as `app=web,tier in (a,b),!canary`. All of its requirements must hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LabelSelector {
    text: String,
    requirements: Vec<Requirement>,
}

/// The error for a requirement that is not in kubectl's syntax.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not KEY=VALUE, KEY!=VALUE, KEY in (A,B), KEY notin (A,B), KEY or !KEY")]
pub struct InvalidLabelSelector(String);

#[derive(Debug, Clone, PartialEq, Eq)]
struct Requirement {
    key: String,
    /// The values of which the label must have one, or `None` if it only has to exist.
    values: Option<Vec<String>>,
    is_negated: bool,
}

impl LabelSelector {
    /// Returns whether an object is selected, or `None` if its labels are unreadable.
    #[must_use]
    pub fn matches(&self, metadata: &Metadata) -> Option<bool> {
        if !metadata.is_readable() {
            return None;
        }
        let labels = metadata.labels();
        Some(self.requirements.iter().all(|requirement| {
            let has_label = labels.iter().any(|(key, value)| requirement.accepts(key, value));
            has_label != requirement.is_negated
        }))
    }
}

impl FromStr for LabelSelector {
    type Err = InvalidLabelSelector;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut is_in_set = false;
        let is_separator = |character| {
            is_in_set = character == '(' || is_in_set && character != ')';
            character == ',' && !is_in_set
        };

        let mut requirements = Vec::new();
        for part in text.split(is_separator) {
            let requirement = Requirement::parse(part.trim());
            requirements.push(requirement.ok_or_else(|| InvalidLabelSelector(part.to_owned()))?);
        }
        Ok(Self { text: text.to_owned(), requirements })
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl Requirement {
    fn parse(text: &str) -> Option<Self> {
        let (key, values, is_negated) = if let Some((head, set)) = text.split_once('(') {
            let (key, operator) = head.trim_end().rsplit_once(' ')?;
            if !matches!(operator, "in" | "notin") {
                return None;
            }
            (key, Some(set.strip_suffix(')')?), operator == "notin")
        } else if let Some((key, value)) = text.split_once("!=") {
            (key, Some(value), true)
        } else if let Some((key, value)) = text.split_once("==").or(text.split_once('=')) {
            (key, Some(value), false)
        } else if let Some(key) = text.strip_prefix('!') {
            (key, None, true)
        } else {
            (text, None, false)
        };

        let key = key.trim().to_owned();
        let values: Option<Vec<_>> =
            values.map(|values| values.split(',').map(|value| value.trim().to_owned()).collect());
        let is_valid = !key.is_empty()
            && is_label_text(&key)
            && values.iter().flatten().all(|value| is_label_text(value));
        if is_valid { Some(Self { key, values, is_negated }) } else { None }
    }

    fn accepts(&self, key: &str, value: &str) -> bool {
        key == self.key
            && self.values.as_ref().is_none_or(|values| values.iter().any(|item| item == value))
    }
}

fn is_label_text(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kubernetes::Object;
    use crate::kubernetes::message::encode::{envelope, message};

    #[test]
    fn selectors_have_the_meaning_that_kubectl_gives_them() {
        let labels = [message(&[(1, b"app"), (2, b"web")]), message(&[(1, b"a.io/b"), (2, b"")])];
        let metadata = message(&[(11, &labels[0]), (11, &labels[1])]);
        let protobuf = envelope("v1", "Pod", &message(&[(1, &metadata)]));
        let json = br#"{"metadata": {"labels": {"app": "web", "a.io/b": ""}}}"#;
        let cases = [
            ("app=web", true),
            ("app == web", true),
            ("app=db", false),
            ("app!=web", false),
            ("tier!=web", true),
            ("a.io/b=", true),
            ("app,!tier", true),
            ("!app", false),
            ("app in (db, web),a.io/b", true),
            ("app notin (db,web)", false),
            ("tier notin (a),app=db", false),
        ];
        for (text, expected) in cases {
            let selector: LabelSelector = text.parse().unwrap();
            let matches = |value: &[u8]| selector.matches(Object::plain(b"", value).metadata());
            assert_eq!(matches(json), Some(expected), "{text}");
            assert_eq!(matches(&protobuf), Some(expected), "{text}");
            assert_eq!(matches(b"k8s:enc:kms:v2:a:b"), None);
        }
        for text in ["", "a,", "=b", "a b", "a in (b", "a of (b)", "a=b=c", "!a=b"] {
            assert!(text.parse::<LabelSelector>().is_err(), "{text}");
        }
    }
}
