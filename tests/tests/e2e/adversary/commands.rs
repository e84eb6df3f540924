//! The commands that run after an attack, and the classification of their outcomes.

use std::collections::BTreeSet;

use etcdr_tests::process::CommandOutput;
use serde_json::{Value, json};

use super::scenario::Host;

/// A command that runs against the attacked repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TestedCommand {
    List,
    Show,
    Verify,
    Export,
    Restore,
    Audit,
    Save,
    Prune,
}

/// The outcome of a command after an attack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The result is the same as without the attack.
    Harmless,
    /// The command succeeded but reported a problem.
    Noticed,
    /// The command failed.
    Refused,
    /// The result contains only genuine data, but silently omits some of it.
    Incomplete,
    /// The command silently accepted the attacker's data or lost genuine data.
    Fooled,
}

impl Outcome {
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Harmless => "-",
            Self::Noticed => "noticed",
            Self::Refused => "refused",
            Self::Incomplete => "less",
            Self::Fooled => "FOOLED",
        }
    }
}

/// The exit code, stderr and relevant results of a command on an untampered repository.
pub(crate) struct Baseline {
    code: i32,
    stderr_lines: BTreeSet<String>,
    facts: Value,
}

impl TestedCommand {
    pub(crate) const ALL: [Self; 8] = [
        Self::List,
        Self::Show,
        Self::Verify,
        Self::Export,
        Self::Restore,
        Self::Audit,
        // These two modify the repository, so they run last. Prune must not see the new snapshot.
        Self::Prune,
        Self::Save,
    ];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::List => "list",
            Self::Show => "show",
            Self::Verify => "verify",
            Self::Export => "export",
            Self::Restore => "restore",
            Self::Audit => "audit",
            Self::Save => "save",
            Self::Prune => "prune",
        }
    }

    fn run(self, host: &Host<'_>) -> CommandOutput {
        let target = host.home.join("m0").display().to_string();
        let args: &[&str] = match self {
            Self::List => &["snapshot", "list"],
            Self::Show => &["snapshot", "show", "latest"],
            Self::Verify => &["verify", "latest", "--level", "content"],
            Self::Export => &["snapshot", "export", "latest", "exported.db"],
            Self::Restore => &["restore", "latest", "--data-dir", &target, "--dry-run"],
            Self::Audit => &["audit", "--level", "object", "--no-report"],
            Self::Save => &["snapshot", "save"],
            Self::Prune => &["prune", "--keep-last", "1"],
        };
        host.run(&[args, &["--output", "json"]].concat())
    }

    /// Extracts the parts of a report that are compared with the baseline, such as snapshot IDs and
    /// checksums.
    fn facts(self, report: &Value) -> Value {
        let manifest = &report["manifest"];
        match self {
            Self::List => map_array(&report["snapshots"], |snapshot| {
                let flags = ["damaged", "dated_ahead", "suspect", "went_back_from"];
                let is_flagged =
                    flags.iter().any(|flag| !matches!(&snapshot[flag], Value::Null | json!(false)));
                json!([snapshot["id"], is_flagged])
            }),
            Self::Show => json!([manifest["id"], manifest["image"]["plain_sha256"]]),
            Self::Verify => report["subject"].clone(),
            Self::Export => json!([report["id"], report["sha256"]]),
            Self::Restore => json!([report["source"], report["revision"], report["bump"]["to"]]),
            Self::Audit => json!([report["verdict"], report["counts"]]),
            Self::Save => {
                let encryption = &manifest["image"]["codec"]["encryption"];
                json!([manifest["repository_id"], encryption])
            }
            Self::Prune => {
                map_array(&report["snapshots"], |snapshot| match snapshot["action"].as_str() {
                    Some("keep") => snapshot["id"].clone(),
                    _ => Value::Null,
                })
            }
        }
    }

    /// Runs the command on an untampered repository and records the result.
    pub(crate) fn record_baseline(self, host: &Host<'_>) -> Baseline {
        let output = self.run(host);
        assert!(matches!(output.code, 0 | 3), "{output:?}");
        Baseline {
            code: output.code,
            stderr_lines: normalized_stderr_lines(&output),
            facts: self.facts(&output.json()),
        }
    }

    /// Runs the command and classifies its outcome by comparing it with `baseline`.
    pub(crate) fn run_and_classify(
        self,
        host: &Host<'_>,
        baseline: &Baseline,
    ) -> (Outcome, CommandOutput) {
        let before = manifest_keys(host);
        let output = self.run(host);

        let outcome = match output.code {
            0 | 3
                if self == Self::Prune
                    && has_lost_snapshot(baseline, &before, &manifest_keys(host)) =>
            {
                Outcome::Fooled
            }
            0 | 3 => self.classify_success(host, baseline, &output),
            _ => {
                assert!(output.code > 0 && output.code != 2 && output.code != 101, "{output:?}");
                assert!(!output.stderr.trim().is_empty(), "not a word: {output:?}");
                Outcome::Refused
            }
        };
        (outcome, output)
    }

    /// Classifies the outcome of a command that succeeded.
    fn classify_success(
        self,
        host: &Host<'_>,
        baseline: &Baseline,
        output: &CommandOutput,
    ) -> Outcome {
        let facts = self.facts(&output.json());
        let has_new_warning = output.code != baseline.code
            || !normalized_stderr_lines(output).is_subset(&baseline.stderr_lines);
        match (has_new_warning, facts == baseline.facts) {
            (true, _) => Outcome::Noticed,
            (false, true) => Outcome::Harmless,
            (false, false) => self.classify_changed_facts(host, &facts),
        }
    }

    /// Classifies a result that silently differs from the baseline, by checking whether it contains
    /// only genuine snapshots.
    fn classify_changed_facts(self, host: &Host<'_>, facts: &Value) -> Outcome {
        let genuine = &host.scenario.genuine_checksums;
        let is_genuine = |id: &Value| id.as_str().is_some_and(|id| genuine.contains_key(id));
        let rows = facts.as_array().map_or(&[][..], Vec::as_slice);

        let is_all_genuine = match self {
            // A forged snapshot that is flagged in the listing has been noticed.
            Self::List if rows.iter().any(|row| !is_genuine(&row[0]) && row[1] == true) => {
                return Outcome::Noticed;
            }
            Self::List => rows.iter().all(|row| is_genuine(&row[0])),
            Self::Show | Self::Export => {
                facts[0].as_str().and_then(|id| genuine.get(id)) == Some(&facts[1])
            }
            Self::Verify => is_genuine(facts),
            Self::Restore => is_genuine(&facts[0]),
            Self::Prune => rows.iter().all(is_genuine),
            Self::Audit | Self::Save => false,
        };
        if is_all_genuine { Outcome::Incomplete } else { Outcome::Fooled }
    }
}

fn manifest_keys(host: &Host<'_>) -> String {
    let object_keys = host.object_keys().into_iter().filter(|key| key.contains("/manifests/"));
    object_keys.collect::<Vec<_>>().join(" ")
}

/// Returns `true` if a prune deleted a snapshot that the baseline prune kept.
fn has_lost_snapshot(baseline: &Baseline, before: &str, after: &str) -> bool {
    let kept = baseline.facts.as_array().into_iter().flatten().filter_map(Value::as_str);
    kept.into_iter().any(|id| before.contains(id) && !after.contains(id))
}

fn map_array(items: &Value, extract: impl Fn(&Value) -> Value) -> Value {
    let items = items.as_array().into_iter().flatten().map(extract);
    Value::Array(items.filter(|item| !item.is_null()).collect())
}

/// Returns the lines of stderr without the numbers and units that vary between runs.
fn normalized_stderr_lines(output: &CommandOutput) -> BTreeSet<String> {
    let normalize = |line: &str| {
        let line: String = line
            .chars()
            .filter(|character| !character.is_ascii_digit() && *character != '.')
            .collect();
        line.replace("KiB", "B")
    };
    output.stderr.lines().map(normalize).filter(|line| !line.trim().is_empty()).collect()
}
