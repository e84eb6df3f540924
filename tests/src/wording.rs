//! Looks up phrases from etcdr's messages in `tests/wording.txt`. That file documents its own
//! format.
//!
//! Use a phrase only where no exit code, JSON field, notice code or metric identifies the outcome.
//! The file is read at run time, so editing it needs no rebuild.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::LazyLock;

static PHRASES: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/wording.txt");
    let text = std::fs::read_to_string(path).expect("wording.txt is readable");
    entries(&text).map(|(name, phrase)| (name.to_owned(), phrase.replace("{}", ""))).collect()
});

/// Returns the phrase with this name.
///
/// # Panics
/// Panics if there is no such phrase, or it has placeholders.
#[must_use]
#[track_caller]
pub fn wording(name: &str) -> &'static str {
    let phrase = template(name);
    assert!(!phrase.contains("{0}"), "{name} needs values: {phrase}");
    phrase
}

/// Returns the phrase with this name, with `values` in place of `{0}`, `{1}` and so on.
///
/// # Panics
/// Panics if there is no such phrase, or its placeholders do not match the values.
#[must_use]
#[track_caller]
pub fn wording_with(name: &str, values: &[&dyn Display]) -> String {
    let mut phrase = template(name).to_owned();
    let unfilled_placeholder = format!("{{{}}}", values.len());
    assert!(!phrase.contains(&unfilled_placeholder), "{name} needs more values: {phrase}");

    for (index, value) in values.iter().enumerate() {
        let placeholder = format!("{{{index}}}");
        assert!(phrase.contains(&placeholder), "{name} has no {placeholder}: {phrase}");
        phrase = phrase.replace(&placeholder, &value.to_string());
    }
    phrase
}

/// Returns the name and the phrase of each entry in the text of `wording.txt`.
///
/// # Panics
/// Panics if a line is not blank, a comment or an entry.
pub fn entries(text: &str) -> impl Iterator<Item = (&str, &str)> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| line.split_once(" = ").unwrap_or_else(|| panic!("not an entry: {line}")))
}

#[track_caller]
fn template(name: &str) -> &'static str {
    let Some(phrase) = PHRASES.get(name) else { panic!("wording.txt has no entry {name}") };
    phrase
}
