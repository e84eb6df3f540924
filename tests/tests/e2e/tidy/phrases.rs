//! Checks `tests/wording.txt` against the tests that use it and the messages that it quotes.

use std::collections::BTreeSet;

use etcdr_tests::wording::entries;

use super::{all_sources, assert_no_findings, read_files, tokens, workspace_root};

/// Returns the names of the phrases that a test or a script looks up.
fn used_names(text: &str) -> impl Iterator<Item = &str> {
    let calls = ["wording(", "wording_with("].into_iter().flat_map(|call| text.split(call).skip(1));
    let quoted = calls.filter_map(|rest| rest.trim_start().strip_prefix('"'));
    let substituted = text.split("$(wording ").skip(1);
    quoted.chain(substituted).filter_map(|rest| rest.split(['"', ' ', ')']).next())
}

/// Reports phrases that are defined twice, are never used, or are used without being defined.
fn phrase_name_findings(wording: &str, used: &BTreeSet<&str>) -> Vec<String> {
    let mut findings = Vec::new();
    let mut defined = BTreeSet::new();
    for (name, _) in entries(wording) {
        if !defined.insert(name) {
            findings.push(format!("{name} is defined twice"));
        }
    }

    findings.extend(defined.difference(used).map(|name| format!("no test uses {name}")));
    findings.extend(used.difference(&defined).map(|name| format!("{name} is not defined")));
    findings
}

/// Returns the string literals of a source file, one per line, excluding those in its tests.
fn extract_messages(text: &str) -> String {
    let code = text.split_once("tests {\n").map_or(text, |(code, _)| code);
    let literals = tokens::string_literals(code).into_iter();
    literals.map(|literal| join_continued_lines(literal) + "\n").collect()
}

/// Removes the line continuations from a string literal, and unescapes its quotes.
fn join_continued_lines(literal: &str) -> String {
    literal.split("\\\n").map(str::trim_start).collect::<String>().replace("\\\"", "\"")
}

/// Reports phrases whose fixed text does not occur in any message. A test that asserts the absence
/// of such a phrase would always pass.
fn stale_phrase_findings(wording: &str, messages: &str) -> Vec<String> {
    let stale = entries(wording).filter_map(|(name, phrase)| {
        let parts: Vec<_> = phrase.split(['{', '}']).step_by(2).collect();
        if parts.concat().trim().is_empty() {
            return Some(format!("{name} has no text"));
        }
        let missing = parts.into_iter().find(|part| !messages.contains(part.trim()))?;
        Some(format!("{name}: no message contains {missing:?}"))
    });
    stale.collect()
}

fn read_wording() -> String {
    std::fs::read_to_string(workspace_root().join("tests/wording.txt")).expect("wording.txt")
}

#[test]
fn tests_use_exactly_the_phrases_that_are_defined() {
    let mut users = read_files("tests", ".rs");
    users.retain(|(path, _)| !path.starts_with("tests/tests/e2e/tidy"));
    users.extend(
        read_files("tests/kube", "").into_iter().filter(|(path, _)| !path.ends_with(".pyc")),
    );
    let used = users.iter().flat_map(|(_, text)| used_names(text)).collect();
    assert_no_findings(phrase_name_findings(&read_wording(), &used));

    let used = used_names("wording(\"a\") wording_with(\n\"b\", &[]) $(wording c 1)").collect();
    let findings = phrase_name_findings("a = x\nb = x\nb = y\nd = x", &used);
    assert_eq!(findings, ["b is defined twice", "no test uses d", "c is not defined"]);
}

#[test]
fn every_phrase_occurs_in_a_message() {
    let mut sources = all_sources();
    sources.retain(|(path, _)| !path.starts_with("tests/") && !path.ends_with("/tests.rs"));
    let all_messages: String = sources.iter().map(|(_, text)| extract_messages(text)).collect();
    assert_no_findings(stale_phrase_findings(&read_wording(), &all_messages));

    let source = "// old words\nf(\"cannot read \\\n    the file {path}: {}\", \"gone\");\n\
                  #[cfg(test)]\nmod tests {\ng(\"old words\") }";
    let sample_messages = extract_messages(source);
    assert_no_findings(stale_phrase_findings(
        "a = cannot read the file {0}: {}gone",
        &sample_messages,
    ));
    for entry in ["a = old words", "a = Cannot read", "a = the file {0} is gone", "a = {0}"] {
        assert_eq!(stale_phrase_findings(entry, &sample_messages).len(), 1, "{entry}");
    }
}
