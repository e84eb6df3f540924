//! Tests that notice codes are stable, and that string fields always match the structured values.

use std::collections::BTreeSet;

use etcdr_schemas::report::{DeleteReport, DrillCheck, ErrorReport};
use etcdr_schemas::{
    HasNotices, Message, Notice, NoticeKind, NoticeLevel, Subcommand, has_notices, message,
};
use serde_json::json;

#[test]
fn codes_are_unique_and_pinned() {
    let notices = NoticeKind::ALL.iter().map(|kind| match kind.level() {
        NoticeLevel::Warning => format!("warning {}", kind.code()),
        NoticeLevel::Note => format!("note {}", kind.code()),
    });
    let commands = Subcommand::ALL.iter().map(|command| format!("command {}", command.code()));
    let actual: BTreeSet<String> = notices.chain(commands).collect();
    let pinned = include_str!("codes.txt").lines().filter(|line| !line.starts_with('#'));
    let pinned: BTreeSet<String> = pinned.map(str::to_owned).collect();

    let changed: Vec<_> = actual.symmetric_difference(&pinned).collect();
    assert!(changed.is_empty(), "these codes differ from codes.txt: {changed:?}");
    assert_eq!(actual.len(), NoticeKind::ALL.len() + Subcommand::ALL.len(), "duplicate code");
    assert!(NoticeKind::ALL.is_sorted_by(|a, b| a.code() < b.code()), "unsorted or duplicate");
}

/// A minimal report type that implements `HasNotices`.
#[derive(Default)]
struct SampleReport {
    warnings: Vec<String>,
    notes: Vec<String>,
    notices: Vec<Notice>,
}

has_notices!(SampleReport { warnings: Warning, notes: Note });

fn codes(notices: &[Notice]) -> Vec<&str> {
    notices.iter().map(|notice| notice.code.as_str()).collect()
}

#[test]
fn string_fields_and_notices_match_after_every_change() {
    type Case = (fn(&mut SampleReport), &'static [&'static str]);
    let cases: [Case; 7] = [
        (|_| {}, &["etcd.alarm", "get.key"]),
        (
            |report| report.add_notice(NoticeKind::HoldMissing.with("a")),
            &["etcd.alarm", "get.key", "hold.missing"],
        ),
        (
            |report| report.prepend_notices([NoticeKind::HoldMissing.with("c")]),
            &["hold.missing", "etcd.alarm", "get.key"],
        ),
        (
            |report| report.set_notices(vec![NoticeKind::GetKey.with("c").into_warning()]),
            &["get.key"],
        ),
        // Code that does not use `notices` changes the string fields directly.
        (
            |report| report.warnings.push("c".to_owned()),
            &["etcd.alarm", "get.key", "warning.unclassified"],
        ),
        (|report| report.warnings.clear(), &["get.key"]),
        (|report| report.notices.clear(), &["warning.unclassified", "note.unclassified"]),
    ];

    for (change, expected) in cases {
        let initial = [NoticeKind::EtcdAlarm.with("a"), NoticeKind::GetKey.with("b")];
        let mut report = SampleReport::default().with_notices(initial);
        change(&mut report);

        let texts = |level| -> Vec<String> {
            report.notices_at(level).into_iter().map(|notice| notice.text.to_string()).collect()
        };
        assert_eq!(codes(&report.notices()), expected);
        assert_eq!(texts(NoticeLevel::Warning), report.warnings);
        assert_eq!(texts(NoticeLevel::Note), report.notes);
    }
}

#[test]
fn json_without_the_typed_fields_is_read() {
    let deleted = json!({"cluster": "a", "snapshots": [], "left": 0, "warnings": ["old"]});
    let deleted: DeleteReport = serde_json::from_value(deleted).unwrap();
    assert_eq!(deleted.notices(), [NoticeKind::WarningUnclassified.with("old")]);

    let error = json!({"error": "", "safe": "", "next": "Run `etcdr audit`.", "exit_code": 1});
    let error: ErrorReport = serde_json::from_value(error).unwrap();
    assert_eq!(error.next, "Run `etcdr audit`.".into());
}

#[test]
fn notice_round_trips_through_the_expected_json() {
    let command = Subcommand::SnapshotHold.command().value("my name").args(["--release"]);
    let notice = NoticeKind::HoldMissing.with(message!["Run ", command, Message::code("x")]);

    let expected = json!({
        "code": "hold.missing",
        "level": "warning",
        "text": "Run `etcdr snapshot hold 'my name' --release``x`",
        "text_parts": [
            {"text": "Run "},
            {"command": {
                "code": "snapshot.hold",
                "program": "etcdr",
                "subcommand": ["snapshot", "hold"],
                "args": ["'my name'", "--release"],
                "takes_global_flags": true,
            }},
            {"code": "x"},
        ],
    });
    assert_eq!(serde_json::to_value(&notice).unwrap(), expected);
    assert_eq!(serde_json::from_value::<Notice>(expected).unwrap(), notice);
}

#[test]
fn parts_that_contradict_the_text_are_ignored() {
    let (text, parts) = message!["Run ", Subcommand::Audit].to_fields();

    assert_eq!(Message::from_fields(&text, &parts).commands().count(), 1);
    assert_eq!(Message::from_fields("Wait.", &parts), "Wait.".into());
}

#[test]
fn stored_finding_is_written_as_it_was_read() {
    let audit = serde_json::to_value(Subcommand::Audit.command()).unwrap();
    for (advice, commands) in [
        ("Wait.", json!(null)),
        ("`etcdr audit`", json!([audit])),
        ("Run `etcdr audit`, then `etcdctl` and `etcdr audit`.", json!([audit, audit])),
    ] {
        let mut stored = json!({
            "code": "a", "severity": "damage", "place": "", "message": "", "advice": advice,
        });
        if !commands.is_null() {
            stored["commands"] = commands;
        }
        let finding: etcdr_schemas::report::Finding =
            serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(serde_json::to_value(&finding).unwrap(), stored);
    }
}

#[test]
fn truncation_never_splits_a_command() {
    let cases =
        [(0, ""), (2, "Rü"), (16, "Rün "), (17, "Rün `etcdr audit`"), (99, "Rün `etcdr audit`.")];

    for (max_chars, expected) in cases {
        let advice = message!["Rün ", Subcommand::Audit, "."];
        assert_eq!(advice.truncated(max_chars).to_string(), expected);
    }
}

#[test]
fn a_skipped_drill_check_is_recognized_by_its_field_or_its_stored_value() {
    let cases = [
        (Some(true), "any wording", true),
        (Some(false), "not compared", false),
        (None, "not compared", true),
        (None, "timed out", false),
    ];

    for (skipped, found, expected) in cases {
        let check = json!({
            "name": "hash", "outcome": "unchecked", "expected": "", "found": found,
            "skipped": skipped,
        });
        let check: DrillCheck = serde_json::from_value(check).unwrap();
        assert_eq!(check.is_skipped(), expected, "{check:?}");
    }
}
