//! Renders a drill report as JUnit XML, which CI systems can display.
//!
//! A check that found a bad backup is a `failure`. A drill that could not run is an `error`, which
//! implies nothing about the backup. The two must never be confused.

use std::io;

use etcdr_schemas::escape::{escape, escape_lines};
use etcdr_schemas::report::{DrillCheck, DrillOutcome, DrillReport, DrillRun, DrillVerdict};
use quick_xml::Writer;
use quick_xml::events::{BytesDecl, BytesText, Event};

/// Renders `report` as a complete XML document, with one test suite per scenario.
pub(crate) fn render_junit_xml(report: &DrillReport) -> io::Result<Vec<u8>> {
    let report = &report.without_command_output();
    let suites: Vec<(&DrillRun, Vec<TestCase>)> =
        report.scenarios.iter().map(|run| (run, scenario_test_cases(run))).collect();
    let count = |predicate: fn(&TestOutcome) -> bool| {
        suites.iter().flat_map(|(_, cases)| cases).filter(|case| predicate(&case.outcome)).count()
    };
    let seconds = (report.ended_at - report.started_at).num_milliseconds().max(0) as f64 / 1000.0;

    let mut writer = Writer::new_with_indent(Vec::new(), ' ', 2);
    writer.write_event(Event::Decl(BytesDecl::new("1.0", Some("UTF-8"), None)))?;
    writer
        .create_element("testsuites")
        .with_attribute(("name", format!("etcdr drill of {}", report.cluster).as_str()))
        .with_attribute(("tests", count(|_| true).to_string().as_str()))
        .with_attribute(("failures", count(TestOutcome::is_failure).to_string().as_str()))
        .with_attribute(("errors", count(TestOutcome::is_error).to_string().as_str()))
        .with_attribute(("skipped", count(TestOutcome::is_skipped).to_string().as_str()))
        .with_attribute(("time", format!("{seconds:.3}").as_str()))
        .write_inner_content(|writer| {
            suites.iter().try_for_each(|(run, cases)| write_test_suite(writer, report, run, cases))
        })?;

    let mut document = writer.into_inner();
    document.push(b'\n');
    Ok(document)
}

/// The outcome of a JUnit test case.
enum TestOutcome {
    Passed,
    /// The case passed with a warning, which is written to `system-out`.
    PassedWithWarning(String),
    Failure(String),
    Error(String),
    Skipped(String),
}

impl TestOutcome {
    const fn is_failure(&self) -> bool {
        matches!(self, Self::Failure(_))
    }

    const fn is_error(&self) -> bool {
        matches!(self, Self::Error(_))
    }

    const fn is_skipped(&self) -> bool {
        matches!(self, Self::Skipped(_))
    }
}

/// A JUnit test case, which represents one check or the verdict of a scenario.
struct TestCase {
    name: String,
    outcome: TestOutcome,
}

/// Returns the test cases of a scenario: its verdict, followed by its checks. The verdict is a
/// separate case because a scenario can end before its first check.
fn scenario_test_cases(run: &DrillRun) -> Vec<TestCase> {
    let summary = run.summary.clone();
    let outcome = match run.verdict {
        DrillVerdict::Proven => TestOutcome::Passed,
        DrillVerdict::ProvenWithWarnings => TestOutcome::PassedWithWarning(summary),
        DrillVerdict::NotCarriedOut => TestOutcome::Error(summary),
        DrillVerdict::BackupBad => TestOutcome::Failure(summary),
    };
    let verdict = TestCase { name: "verdict".to_owned(), outcome };
    std::iter::once(verdict).chain(run.checks.iter().map(drill_check_to_test_case)).collect()
}

/// Converts a drill check into a test case.
fn drill_check_to_test_case(check: &DrillCheck) -> TestCase {
    let note = check.note.as_ref().map(|note| format!("\n{note}")).unwrap_or_default();
    let describe_mismatch = || format!("expected {}, found {}{note}", check.expected, check.found);
    let outcome = match check.outcome {
        DrillOutcome::Passed => TestOutcome::Passed,
        DrillOutcome::Warning => TestOutcome::PassedWithWarning(describe_mismatch()),
        DrillOutcome::Failed => TestOutcome::Failure(describe_mismatch()),
        DrillOutcome::Unchecked => TestOutcome::Skipped(match &check.note {
            Some(note) => note.clone(),
            None => "not checked".to_owned(),
        }),
    };
    TestCase { name: check.name.clone(), outcome }
}

/// Writes the `testsuite` element of one scenario.
fn write_test_suite(
    writer: &mut Writer<Vec<u8>>,
    report: &DrillReport,
    run: &DrillRun,
    cases: &[TestCase],
) -> io::Result<()> {
    let scenario = run.scenario.name();
    let count = |predicate: fn(&TestOutcome) -> bool| {
        cases.iter().filter(|case| predicate(&case.outcome)).count().to_string()
    };
    let seconds: f64 = run.steps.iter().map(|step| step.seconds).sum();

    writer
        .create_element("testsuite")
        .with_attribute(("name", scenario))
        .with_attribute(("timestamp", report.started_at.format("%FT%T").to_string().as_str()))
        .with_attribute(("tests", cases.len().to_string().as_str()))
        .with_attribute(("failures", count(TestOutcome::is_failure).as_str()))
        .with_attribute(("errors", count(TestOutcome::is_error).as_str()))
        .with_attribute(("skipped", count(TestOutcome::is_skipped).as_str()))
        .with_attribute(("time", format!("{seconds:.3}").as_str()))
        .write_inner_content(|writer| {
            write_properties(writer, run)?;
            let class = format!("etcdr.drill.{scenario}");
            cases.iter().try_for_each(|case| write_test_case(writer, &class, case))
        })
        .map(drop)
}

/// Writes the `properties` element, which lists the inputs and measurements of a scenario.
fn write_properties(writer: &mut Writer<Vec<u8>>, run: &DrillRun) -> io::Result<()> {
    let mut properties = vec![("members".to_owned(), run.members.to_string())];
    if let Some(snapshot) = &run.snapshot {
        properties.push(("snapshot".to_owned(), snapshot.id.to_string()));
    }
    if let Some(version) = &run.etcd_version {
        properties.push(("etcd_version".to_owned(), version.clone()));
    }
    if let Some(rto) = run.rto_seconds {
        properties.push(("rto_seconds".to_owned(), format!("{rto:.3}")));
    }
    if let Some(age) = run.rpo.and_then(|rpo| rpo.age_seconds) {
        properties.push(("rpo_seconds".to_owned(), age.to_string()));
    }
    for step in &run.steps {
        let name = format!("step.{}.seconds", step.step.name());
        properties.push((name, format!("{:.3}", step.seconds)));
    }

    writer
        .create_element("properties")
        .write_inner_content(|writer| {
            properties.iter().try_for_each(|(name, value)| {
                writer
                    .create_element("property")
                    .with_attribute(("name", name.as_str()))
                    .with_attribute(("value", escape_xml_attribute(value).as_str()))
                    .write_empty()
                    .map(drop)
            })
        })
        .map(drop)
}

/// Writes one `testcase` element.
fn write_test_case(writer: &mut Writer<Vec<u8>>, class: &str, case: &TestCase) -> io::Result<()> {
    let name = escape_xml_attribute(&case.name);
    let element = writer
        .create_element("testcase")
        .with_attribute(("classname", class))
        .with_attribute(("name", name.as_str()));

    let (tag, text) = match &case.outcome {
        TestOutcome::Passed => return element.write_empty().map(drop),
        TestOutcome::PassedWithWarning(text) => ("system-out", text),
        TestOutcome::Failure(text) => ("failure", text),
        TestOutcome::Error(text) => ("error", text),
        TestOutcome::Skipped(text) => ("skipped", text),
    };

    let first_line = escape_xml_attribute(text.lines().next().unwrap_or_default());
    element
        .write_inner_content(|writer| {
            let inner = writer.create_element(tag);
            let inner = match case.outcome {
                // `system-out` has no attributes.
                TestOutcome::PassedWithWarning(_) => inner,
                _ => inner.with_attribute(("message", first_line.as_str())),
            };
            inner.write_text_content(BytesText::new(&escape_xml_content(text))).map(drop)
        })
        .map(drop)
}

/// Escapes untrusted text for use as an attribute value.
fn escape_xml_attribute(text: &str) -> String {
    replace_noncharacters(&escape(text))
}

/// Escapes untrusted text for use as element content. Line breaks are kept.
fn escape_xml_content(text: &str) -> String {
    replace_noncharacters(&escape_lines(text))
}

/// Replaces U+FFFE and U+FFFF, which XML cannot represent. Control characters must already be
/// escaped.
fn replace_noncharacters(text: &str) -> String {
    text.replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn sample_report() -> DrillReport {
        let check = |name: &str, outcome: &str, note: Option<&str>| {
            json!({
                "name": name, "outcome": outcome, "expected": "a<b>&\"'", "found": "\u{1b}[2J\u{0}",
                "note": note
            })
        };
        let run = |scenario: &str, verdict: &str, checks: serde_json::Value| {
            json!({
                "scenario": scenario, "verdict": verdict, "summary": "It is \u{ffff} so.",
                "members": 3, "checks": checks, "rto_seconds": 4.2,
                "steps": [{"step": "fetch", "seconds": 4.2}]
            })
        };
        serde_json::from_value(json!({
            "drill": "20261122T070000Z-00000007", "repository_id": "0", "cluster": "prod",
            "verdict": "backup_bad", "summary": "x", "tool_version": "0.1.0",
            "started_at": "2026-11-22T07:00:00Z", "ended_at": "2026-11-22T07:00:41Z",
            "scenarios": [
                run("latest", "backup_bad", json!([
                    check("hashkv.manifest", "failed", Some("two\nlines")),
                    check("keys", "passed", None),
                    check("leases", "warning", None),
                    check("users", "unchecked", None),
                ])),
                run("lost-key", "not_carried_out", json!([])),
            ]
        }))
        .unwrap()
    }

    #[test]
    fn bad_backup_is_failure_and_aborted_drill_is_error() {
        let text = String::from_utf8(render_junit_xml(&sample_report()).unwrap()).unwrap();
        let head = "<testsuites name=\"etcdr drill of prod\" tests=\"6\" failures=\"2\" \
                    errors=\"1\" skipped=\"1\" time=\"41.000\">";
        assert!(text.contains(head), "{text}");

        let mut reader = quick_xml::Reader::from_str(&text);
        let mut element_names = Vec::new();
        loop {
            match reader.read_event().expect("it is XML") {
                Event::Eof => break,
                Event::Start(start) => {
                    element_names.push(start.name().as_ref().to_owned());
                }
                _ => {}
            }
        }

        let count = |name: &str| element_names.iter().filter(|element| *element == name).count();
        assert_eq!((count("failure"), count("error"), count("skipped")), (2, 1, 1));
        assert!(text.contains("expected a&lt;b&gt;&amp;"), "{text}");
        let forbidden = |c: char| (c.is_control() && c != '\n') || c == '\u{ffff}';
        assert!(!text.contains(forbidden), "{text:?}");
    }
}
