//! Length limits for files, functions and lines.

use crate::tokens::lines_with_code;
use crate::{all_sources, assert_none, files, over, without_tests};

/// Lines of code in a file, without its test module.
const MAX_FILE_LINES: usize = 800;
/// Lines of code in a function, including its signature and closing brace.
const MAX_FUNCTION_LINES: usize = 70;
const MAX_COLUMNS: usize = 100;

fn file_length_findings(path: &str, text: &str) -> Vec<String> {
    let length = lines_with_code(without_tests(text)).len();
    if length > MAX_FILE_LINES {
        vec![format!("{path}: {length} lines of code without tests, more than {MAX_FILE_LINES}")]
    } else {
        Vec::new()
    }
}

/// Relies on rustfmt, which closes a function with a brace at the indentation of its `fn`.
fn function_length_findings(path: &str, text: &str) -> Vec<String> {
    let code = lines_with_code(without_tests(text));
    let mut found = Vec::new();

    for (start, (number, line)) in code.iter().enumerate() {
        let trimmed = line.trim_start();
        let declares =
            trimmed.starts_with("fn ") || (trimmed.contains(" fn ") && trimmed.contains('('));
        if !declares || trimmed.ends_with(';') || trimmed.ends_with('}') {
            continue;
        }

        let indent = &line[..line.len() - trimmed.len()];
        let closing_brace = format!("{indent}}}");
        let end = code[start..].iter().position(|(_, line)| *line == closing_brace);
        let length = end.map_or(0, |end| end + 1);

        // One match arm per error: split up, the compiler could not check that it is exhaustive.
        let is_table =
            path == "operations/src/error/diagnosis.rs" && trimmed.starts_with("fn diagnosis(");
        if length > MAX_FUNCTION_LINES && !is_table {
            found.push(format!("{path}:{number}: a function with {length} lines of code"));
        }
    }
    found
}

/// rustfmt leaves comments, strings and attributes as wide as they are.
fn wide_line_findings(path: &str, text: &str) -> Vec<String> {
    let wide = text.lines().enumerate().filter_map(|(number, line)| {
        let columns = line.chars().count();
        let number = number + 1;
        (columns > MAX_COLUMNS).then(|| format!("{path}:{number}: a line of {columns} columns"))
    });
    wide.collect()
}

#[test]
fn files_and_functions_stay_short() {
    assert_none(over(all_sources(), file_length_findings));
    assert_none(over(all_sources(), function_length_findings));
}

#[test]
fn length_limits_count_only_code() {
    // Text added to a file or function that is exactly at its limit, and the expected findings.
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
        let found = function_length_findings("a.rs", &function);
        assert_eq!(found.len(), expected, "function: {added:?}");
    }

    let long_tests = format!("x\n#[cfg(test)]\nmod tests {{\n{}", "x\n".repeat(900));
    assert_none(file_length_findings("a.rs", &long_tests));
}

#[test]
fn lines_fit_a_hundred_columns() {
    let mut sources = files(".", ".rs");
    assert!(sources.len() > 400, "the sources were not found");
    // Generated from the .proto files.
    let generated = ["schemas/src/pb/", "agent/src/admin/api/generated.rs"];
    sources.retain(|(path, _)| !generated.iter().any(|part| path.contains(part)));
    assert_none(over(sources, wide_line_findings));
    assert_none(wide_line_findings("a.rs", &format!("{}\n// {}", "x".repeat(100), "é".repeat(97))));
    assert_eq!(wide_line_findings("a.rs", &format!("x\n// {}", "é".repeat(98))).len(), 1);
}
