//! Renders the stable codes of notices, warnings, findings and checks from their doc comments.

use std::fs;
use std::path::Path;

use etcdr_schemas::report::undelete::{ClusterRelation, ReasonCode};
use etcdr_schemas::report::{HealthState, ProblemKind, SalvageBase};
use etcdr_schemas::{NodePhase, NoticeKind};
use etcdr_upkeep::audit::kinds;
use schemars::JsonSchema;
use serde::Serialize;

use super::{join_paragraphs, markdown_paragraphs, settings};

/// A top-level constant or static, or an entry of a macro that defines constants.
struct Constant {
    /// The first string literal in the definition.
    code: String,
    /// The first paragraph of the doc comment, as Markdown.
    meaning: String,
    definition: String,
}

impl Constant {
    fn meaning(&self) -> &str {
        assert!(!self.meaning.is_empty(), "`{}` needs a doc comment", self.code);
        &self.meaning
    }
}

pub(super) fn render() -> String {
    let sections = [
        ("Notices", notices()),
        ("Agent warnings", agent_warnings()),
        ("Health states", variants::<HealthState>()),
        ("Cluster problems", variants::<ProblemKind>()),
        ("Drill checks", drill_checks()),
        ("Undelete reasons", variants::<ReasonCode>()),
        ("Undelete targets", variants::<ClusterRelation>()),
        ("Replay bases", variants::<SalvageBase>()),
        ("Supervisor phases", variants::<NodePhase>()),
        ("Findings of audit", audit_findings()),
    ];
    sections.map(|(title, body)| format!("## {title}\n\n{}", body.trim_end())).join("\n\n")
}

fn notices() -> String {
    let notice = |kind: &NoticeKind| row(kind.code(), &[&name(&kind.level()), kind.description()]);
    table(&["Level", "Meaning"], NoticeKind::ALL.iter().map(notice))
}

fn agent_warnings() -> String {
    let constants =
        read_constants(&["agent/src/status/conditions.rs", "agent/src/status/state/store.rs"]);
    let rows = constants.iter().filter(|it| it.definition.contains(": WarningKind =")).map(|it| {
        let markers = [" urgent_kind(", "is_urgent: true"];
        let is_urgent = markers.iter().any(|marker| it.definition.contains(marker));
        row(&it.code, &[if is_urgent { "yes" } else { "no" }, it.meaning()])
    });
    format!(
        "An urgent warning means that your backups are at risk.\n\n{}",
        table(&["Urgent", "Meaning"], rows)
    )
}

fn drill_checks() -> String {
    let constants = read_constants(&["crates/recovery/src/drill/names.rs"]);
    table(&["Meaning"], constants.iter().map(|it| row(&it.code, &[it.meaning()])))
}

fn audit_findings() -> String {
    let constants =
        read_constants(&["crates/upkeep/src/audit/kinds.rs", "crates/backup/src/verify.rs"]);
    let rows = kinds::ALL.iter().map(|kind| {
        let constant = constants.iter().find(|it| it.code == kind.code).expect(kind.code);
        row(kind.code, &[&name(&kind.severity), constant.meaning()])
    });
    table(&["Severity", "Meaning"], rows)
}

fn variants<T: JsonSchema>() -> String {
    let schema = serde_json::to_value(schemars::schema_for!(T)).unwrap();
    join_paragraphs(&[settings::description(&schema), settings::variants(&schema)].concat(), "")
}

fn name(value: &impl Serialize) -> String {
    serde_json::to_value(value).unwrap().as_str().unwrap().to_owned()
}

fn row(code: &str, cells: &[&str]) -> String {
    format!("| `{code}` | {} |\n", cells.join(" | "))
}

fn table(columns: &[&str], rows: impl Iterator<Item = String>) -> String {
    let mut rows: Vec<_> = rows.collect();
    rows.sort();
    let rule = "---|".repeat(columns.len());
    format!("| Code | {} |\n|---|{rule}\n{}", columns.join(" | "), rows.concat())
}

/// Reads the source, because the doc comment of a constant does not exist at run time.
fn read_constants(files: &[&str]) -> Vec<Constant> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let sources = files.iter().map(|file| fs::read_to_string(root.join(file)).unwrap());
    sources.flat_map(|source| parse_constants(&source)).collect()
}

fn parse_constants(source: &str) -> Vec<Constant> {
    let parse = |statement: &str| {
        // Anything before a blank line belongs to another item.
        let lines = statement.rsplit("\n\n").next()?.lines().map(str::trim);
        let (comment, definition): (Vec<_>, Vec<_>) = lines.partition(|it| it.starts_with("///"));
        let comment = comment.join("\n").replace("///", "");
        let definition = definition.join(" ");
        Some(Constant {
            code: definition.split('"').nth(1)?.to_owned(),
            meaning: markdown_paragraphs(&comment).into_iter().next().unwrap_or_default(),
            definition,
        })
    };
    let ends_statement = |line: &&str| line.ends_with(';') && !line.trim().starts_with("//");
    let lines: Vec<_> = source.lines().collect();
    lines.split_inclusive(ends_statement).filter_map(|lines| parse(&lines.join("\n"))).collect()
}

#[test]
fn constants_are_paired_with_their_own_doc_comments() {
    let source = "/// A type.\nstruct A {}\n\nconst B: &str = \"b\";\n/// One \"c\";\n/// two.\n\
                  ///\n/// Detail.\nstatic C: Kind =\n    kind(\"c.d\", \"advice\");";
    let constants = parse_constants(source);
    let pairs: Vec<_> = constants.iter().map(|it| (&*it.code, &*it.meaning)).collect();
    assert_eq!(pairs, [("b", ""), ("c.d", "One \"c\"; two.")]);
}
