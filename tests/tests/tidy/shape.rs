//! How long files, functions and lines are.

use std::collections::BTreeSet;

use crate::{all_sources, assert_none, code_lines, files, over, without_tests};

/// A file is one job, usually 100 to 500 lines.
const MAX_FILE_LINES: usize = 800;
/// Nobody opens a shorter file alone: it joins its neighbour, or has a reason in [`SMALL_FILES`].
const MIN_CODE_LINES: usize = 60;
/// Why a file may be small. Shorten the list, do not lengthen it.
const SMALL_FILES: &[(&str, &[&str])] = &[
    (
        "it opens a crate or a folder",
        &[
            "agent/src/lib.rs",
            "cli/src/commands/snapshot.rs",
            "node/src/lib.rs",
            "operations/src/lib.rs",
            "operations/src/member.rs",
            "restore-engine/src/check.rs",
            "restore-engine/src/disk.rs",
            "restore-engine/src/format.rs",
            "restore-engine/src/format/bolt.rs",
            "restore-engine/src/lib.rs",
            "schemas/src/lib.rs",
            "tests/src/lib.rs",
        ],
    ),
    (
        "a contract that several crates name",
        &[
            "schemas/src/backoff.rs",
            "schemas/src/claim.rs",
            "schemas/src/io.rs",
            "schemas/src/pause.rs",
            "schemas/src/pb.rs",
            "schemas/src/recovery.rs",
            "schemas/src/repository.rs",
        ],
    ),
    (
        "a table that is read by itself",
        &[
            "agent/src/command.rs",
            "node/src/call.rs",
            "restore-engine/src/findings.rs",
            "restore-engine/src/format/buckets.rs",
        ],
    ),
    (
        "it is behind a feature",
        &[
            "repository/src/keys/ssh.rs",
            "repository/src/store/azure.rs",
            "repository/src/store/gcs.rs",
        ],
    ),
    (
        "modules need it that must not know each other",
        &[
            "agent/src/configuration.rs",
            "cli/src/child.rs",
            "cli/src/environment.rs",
            "cli/src/failure.rs",
            "cli/src/layers.rs",
            "cli/src/resolve.rs",
            "cli/src/prose.rs",
            "cli/src/restart.rs",
            "cli/src/short_ids.rs",
            "repository/src/bridge.rs",
            "repository/src/buffers.rs",
            "repository/src/files.rs",
            "repository/src/keys/file_key.rs",
            "tests/src/clock.rs",
            "tests/src/source.rs",
        ],
    ),
    (
        "it joins its neighbour when somebody works there",
        &[
            "agent/src/admin/api.rs",
            "cli/src/commands/agent/ready.rs",
            "cli/src/commands/audit/sizes.rs",
            "cli/src/commands/demo/objects.rs",
            "cli/src/commands/demo/stage_log.rs",
            "cli/src/commands/help.rs",
            "cli/src/commands/inspect/unpacked.rs",
            "cli/src/commands/man.rs",
            "cli/src/commands/restore/command.rs",
            "cli/src/commands/restore/content.rs",
            "cli/src/commands/status/without_agent.rs",
            "cli/src/commands/stream/fold.rs",
            "cli/src/commands/verify/stream.rs",
            "cli/src/commands/version.rs",
            "operations/src/audit/checkpoints.rs",
            "operations/src/audit/findings.rs",
            "operations/src/capture/quorum.rs",
            "operations/src/drill/checklist.rs",
            "operations/src/inspect.rs",
            "operations/src/keys/changes.rs",
            "operations/src/keys/survey.rs",
            "operations/src/member/aside.rs",
            "operations/src/member/hindrance.rs",
            "operations/src/member/survivor.rs",
            "operations/src/notify.rs",
            "operations/src/prune/changes.rs",
            "operations/src/archive/coverage.rs",
            "operations/src/archive/packing.rs",
            "operations/src/trust/first_use.rs",
            "operations/src/trust/holds.rs",
            "operations/src/verify/remembered.rs",
            "schemas/src/level.rs",
            "schemas/src/node_phase.rs",
            "schemas/src/quorum.rs",
            "schemas/src/report/config_check.rs",
            "schemas/src/report/copy.rs",
            "schemas/src/report/demo.rs",
            "schemas/src/report/finding.rs",
            "schemas/src/report/health.rs",
            "schemas/src/report/node.rs",
            "schemas/src/report/notice.rs",
            "schemas/src/report/timeline.rs",
            "schemas/src/report/trust.rs",
            "schemas/src/report/verify.rs",
            "schemas/src/report/version.rs",
            "schemas/src/revision.rs",
            "schemas/src/scenario.rs",
        ],
    ),
];
const MAX_FUNCTION_LINES: usize = 70;

const MAX_COLUMNS: usize = 100;

fn file_length_findings(path: &str, text: &str) -> Vec<String> {
    let lines = without_tests(text).lines().count();
    if lines > MAX_FILE_LINES {
        vec![format!("{path}: {lines} lines without tests, more than {MAX_FILE_LINES}")]
    } else {
        Vec::new()
    }
}

/// The small files without a reason, and the reasons without a small file.
fn small_file_findings(files: &[(String, String)], reasons: &[(&str, &[&str])]) -> Vec<String> {
    let excused: BTreeSet<&str> = reasons.iter().flat_map(|(_, files)| *files).copied().collect();
    let small: BTreeSet<&str> = files
        .iter()
        .filter(|(_, text)| {
            let code = code_lines(text).filter(|(_, line)| !line.trim().is_empty());
            code.count() < MIN_CODE_LINES
        })
        .map(|(path, _)| path.as_str())
        .collect();
    let alone = small.difference(&excused).map(|path| {
        format!("{path}: fewer than {MIN_CODE_LINES} lines of code: it belongs to its neighbour")
    });
    let needless = excused.difference(&small);
    alone.chain(needless.map(|path| format!("{path}: needs no entry in SMALL_FILES"))).collect()
}

/// rustfmt closes a function with a brace at the indentation of its `fn`.
fn function_length_findings(path: &str, text: &str) -> Vec<String> {
    let lines: Vec<&str> = without_tests(text).lines().collect();
    let mut found = Vec::new();
    for (start, line) in lines.iter().enumerate() {
        let trimmed = line.trim_start();
        let declares = trimmed.starts_with("fn ")
            || (trimmed.contains(" fn ") && !trimmed.starts_with("//") && trimmed.contains('('));
        if !declares || trimmed.ends_with(';') || trimmed.ends_with('}') {
            continue;
        }
        let indent = &line[..line.len() - trimmed.len()];
        let close = format!("{indent}}}");
        let length = lines[start..].iter().position(|line| *line == close).map_or(0, |at| at + 1);
        // A table with a row for each error: in parts, the compiler could not see that it is whole.
        let is_table =
            path == "operations/src/error/diagnosis.rs" && trimmed.starts_with("fn diagnosis(");
        if length > MAX_FUNCTION_LINES && !is_table {
            found.push(format!("{path}:{}: a function of {length} lines", start + 1));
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
    assert_eq!(file_length_findings("a.rs", &"x\n".repeat(801)).len(), 1);
    assert_none(file_length_findings(
        "a.rs",
        &format!("x\n#[cfg(test)]\nmod tests {{\n{}", "x\n".repeat(900)),
    ));
    let long = format!(
        "    pub(crate) async fn long(\n        &self,\n    ) {{\n{}    }}\n",
        "        x();\n".repeat(70)
    );
    assert_eq!(function_length_findings("a.rs", &long).len(), 1);
}

#[test]
fn a_small_file_has_a_reason() {
    assert_none(small_file_findings(&all_sources(), SMALL_FILES));
    let file = |path: &str, lines: usize| (path.to_owned(), "// x\n\nx;\n".repeat(lines));
    let files = [file("small.rs", 59), file("excused.rs", 1), file("large.rs", 60)];
    let reasons: &[(&str, &[&str])] = &[("why", &["excused.rs", "large.rs", "gone.rs"])];
    let found = small_file_findings(&files, reasons);
    let paths: Vec<_> = found.iter().filter_map(|one| one.split(':').next()).collect();
    assert_eq!(paths, ["small.rs", "gone.rs", "large.rs"]);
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
