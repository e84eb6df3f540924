//! Checks the length limits for files, functions and lines.

use super::tokens::lines_with_code;
use super::{all_sources, apply_rule, assert_no_findings, read_files, without_tests};

/// The maximum number of lines of code in a file, excluding its test module.
const MAX_FILE_LINES: usize = 800;
/// The maximum number of lines of code in a function, including its signature and closing brace.
const MAX_FUNCTION_LINES: usize = 100;
const MAX_COLUMNS: usize = 100;

fn file_length_findings(path: &str, text: &str) -> Vec<String> {
    let length = lines_with_code(without_tests(text)).len();
    if length > MAX_FILE_LINES {
        vec![format!("{path}: {length} lines of code without tests, more than {MAX_FILE_LINES}")]
    } else {
        Vec::new()
    }
}

/// Reports functions that exceed [`MAX_FUNCTION_LINES`]. This relies on rustfmt, which aligns a
/// function's closing brace with the start of its signature.
fn function_length_findings(path: &str, text: &str) -> Vec<String> {
    let code = lines_with_code(without_tests(text));
    let mut findings = Vec::new();

    for (start, (number, line)) in code.iter().enumerate() {
        let trimmed = line.trim_start();
        let declares_function =
            trimmed.starts_with("fn ") || (trimmed.contains(" fn ") && trimmed.contains('('));
        if !declares_function || trimmed.ends_with(';') || trimmed.ends_with('}') {
            continue;
        }

        let indent = &line[..line.len() - trimmed.len()];
        let closing_brace = format!("{indent}}}");
        let end = code[start..].iter().position(|(_, line)| *line == closing_brace);
        let length = end.map_or(0, |end| end + 1);

        // `diagnosis` has one match arm per error. If it were split, the compiler could not check
        // that the match is exhaustive.
        let is_exempt = path.ends_with("/src/error.rs") && trimmed.starts_with("fn diagnosis(");
        if length > MAX_FUNCTION_LINES && !is_exempt {
            findings.push(format!("{path}:{number}: a function with {length} lines of code"));
        }
    }
    findings
}

/// Reports lines that exceed [`MAX_COLUMNS`]. rustfmt does not wrap comments, strings or
/// attributes.
fn wide_line_findings(path: &str, text: &str) -> Vec<String> {
    let findings = text.lines().enumerate().filter_map(|(number, line)| {
        let columns = line.chars().count();
        let number = number + 1;
        (columns > MAX_COLUMNS).then(|| format!("{path}:{number}: a line of {columns} columns"))
    });
    findings.collect()
}

#[test]
fn files_and_functions_stay_short() {
    assert_no_findings(apply_rule(all_sources(), file_length_findings));
    assert_no_findings(apply_rule(all_sources(), function_length_findings));
}

#[test]
fn length_limits_count_only_code() {
    // Each case has the text to add to a file or function that is exactly at its limit, and the
    // expected number of findings.
    let cases = [
        ("", 0),
        ("\n    \n", 0),
        ("    // a comment\n    /// pub fn documented() {\n", 0),
        ("    /* a block\n    comment */\n", 0),
        ("    x();\n", 1),
        ("    x(); // with a comment\n", 1),
        ("    /* with a comment */ x();\n", 1),
        ("    \"// only a string\"\n", 1),
        ("    42\n", 1),
    ];
    for (added, expected) in cases {
        let file = "x();\n".repeat(MAX_FILE_LINES) + added;
        assert_eq!(file_length_findings("a.rs", &file).len(), expected, "file: {added:?}");

        let body = "        x();\n".repeat(MAX_FUNCTION_LINES - 4) + added;
        let function = format!("    pub async fn f(\n        &self,\n    ) {{\n{body}    }}\n");
        let findings = function_length_findings("a.rs", &function);
        assert_eq!(findings.len(), expected, "function: {added:?}");
    }

    let long_tests = format!("x\n#[cfg(test)]\nmod tests {{\n{}", "x\n".repeat(900));
    assert_no_findings(file_length_findings("a.rs", &long_tests));
}

#[test]
fn lines_have_at_most_100_columns() {
    let mut sources = read_files(".", ".rs");
    assert!(sources.len() > 400, "the sources were not found");

    // These files are generated from the .proto files.
    let generated = ["schemas/src/pb/", "agent/src/admin/api/generated.rs"];
    sources.retain(|(path, _)| !generated.iter().any(|part| path.contains(part)));
    assert_no_findings(apply_rule(sources, wide_line_findings));

    assert_no_findings(wide_line_findings(
        "a.rs",
        &format!("{}\n// {}", "x".repeat(100), "é".repeat(97)),
    ));
    assert_eq!(wide_line_findings("a.rs", &format!("x\n// {}", "é".repeat(98))).len(), 1);
}
