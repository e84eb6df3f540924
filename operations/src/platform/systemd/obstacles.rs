//! Asks systemd why it does not get as far as running etcd.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;

use etcdr_schemas::message::quote;

use crate::platform::instructions::quote_paths;
use crate::platform::program::run_program;
use crate::platform::status::{Persistence, QUERY_TIMEOUT, Removal, StartObstacle, query};
use crate::platform::systemd::units::Unit;
use crate::support::response_timeout::response_timeout;

const PROPERTIES: &str = "--property=LoadState,ActiveState,Result,Requires,Requisite,BindsTo,\
    ExecMainStatus,ExecStartPre,ConditionResult,ConditionTimestampMonotonic";
const MAX_DEPENDENCIES: usize = 64;

/// The exit statuses of systemd.exec(5) that an etcd unit is likely to meet. The others between 200
/// and 245 also mean that systemd could not set up the process.
const SETUP_STEPS: [(u8, &str); 8] = [
    (200, "change to its working directory"),
    (203, "execute its program"),
    (205, "apply its resource limits"),
    (209, "open its standard output"),
    (216, "switch to its group"),
    (217, "switch to its user"),
    (226, "set up its mounts"),
    (238, "set up its state directory"),
];

/// The output of `systemctl show` for one unit.
struct Properties(String);

impl Properties {
    async fn read(unit: &str) -> Self {
        Self(query("systemctl", &["show", PROPERTIES, "--", unit]).await)
    }

    fn all(&self, name: &str) -> impl Iterator<Item = &str> {
        self.0.lines().filter_map(move |line| line.strip_prefix(name)?.strip_prefix('='))
    }

    fn get(&self, name: &str) -> &str {
        self.all(name).next().unwrap_or_default()
    }

    /// Returns the units without which this one does not start, and whether it starts each itself.
    fn dependencies(&self) -> Vec<(String, bool)> {
        let mut units = Vec::new();
        for kind in ["Requires", "BindsTo", "Requisite"] {
            for word in self.get(kind).split_whitespace() {
                // systemctl quotes a name with an escape sequence, as many mount units have.
                let name = word.trim_matches('"').replace(r"\\", r"\");
                let is_started = kind != "Requisite" && !name.ends_with(".device");
                units.push((name, is_started));
            }
        }
        units
    }
}

pub(crate) fn masked_unit(unit: &str) -> StartObstacle {
    let command = format!("systemctl unmask {0} && systemctl unmask --runtime {0}", quote(unit));
    StartObstacle {
        code: "unit_masked",
        summary: format!("{unit} is masked"),
        removal: Removal::Command { action: "Unmask the unit", command },
        persistence: Persistence::Remains,
    }
}

pub(crate) fn missing_user(user: &str, data_dir: &Path) -> StartObstacle {
    // The ID that owns the data usually also owns its parent and etcd's keys.
    let id = format!("\"$(stat -Lc %u {})\"", quote_paths(&[data_dir]));
    StartObstacle {
        code: "user_missing",
        summary: format!("etcd's user, {user}, does not exist"),
        removal: Removal::Manual {
            advice: "Create the user with the ID that owns the data:",
            command: format!("groupadd -rf {0} && useradd -r -g {0} -u {id} {0}", quote(user)),
        },
        persistence: Persistence::Remains,
    }
}

/// Returns what would keep systemd from running the unit's program at the next start.
pub(super) async fn find_start_obstacle(unit: &Unit) -> Option<StartObstacle> {
    let shown = Properties::read(&unit.name).await;
    // The program may be on a mount that has failed.
    if let Some(obstacle) = find_failed_dependency(&shown).await {
        return Some(obstacle);
    }
    if unit.program_file().is_none() {
        return Some(StartObstacle {
            code: "program_missing",
            summary: format!("{} is not installed", unit.program.display()),
            removal: Removal::Manual {
                advice: "Install the version of etcd that this member ran. To check it:",
                command: format!("{} --version", quote_paths(&[&unit.program])),
            },
            persistence: Persistence::Remains,
        });
    }
    find_unmet_condition(unit, &shown).await.or_else(|| failed_setup(&unit.name, &shown))
}

async fn find_failed_dependency(shown: &Properties) -> Option<StartObstacle> {
    let mut queue = VecDeque::from(shown.dependencies());
    let mut seen = BTreeSet::new();
    while let Some((name, is_started)) = queue.pop_front() {
        if seen.len() >= MAX_DEPENDENCIES || !seen.insert(name.clone()) {
            continue;
        }
        let dependency = Properties::read(&name).await;
        if let Some(problem) = dependency_problem(&dependency, is_started) {
            return Some(StartObstacle {
                code: "dependency_failed",
                summary: format!("etcd's unit requires {name}, which {problem}"),
                removal: Removal::Manual {
                    advice: "Repair and start that unit. To read its log:",
                    command: format!("journalctl -u {} -n 50 --no-pager", quote(&name)),
                },
                persistence: Persistence::Remains,
            });
        }
        if dependency.get("ActiveState") != "active" {
            queue.extend(dependency.dependencies());
        }
    }
    None
}

fn dependency_problem(shown: &Properties, is_started: bool) -> Option<&'static str> {
    match (shown.get("LoadState"), shown.get("ActiveState")) {
        (_, "active" | "reloading") => None,
        ("not-found", _) => Some("does not exist"),
        ("masked", _) => Some("is masked"),
        ("bad-setting" | "error", _) => Some("cannot be loaded"),
        (_, "failed") => Some("has failed"),
        (_, "activating") if shown.get("Result") != "success" => Some("keeps failing"),
        (_, "inactive") if !is_started => Some("is not active"),
        _ => None,
    }
}

/// Has systemd evaluate the conditions and the assertions. Those about the data or the unit's own
/// files are left out, because a recovery provides both.
async fn find_unmet_condition(unit: &Unit, shown: &Properties) -> Option<StartObstacle> {
    let mut provided = unit.files();
    provided.extend([unit.settings.data_dir(), unit.settings.wal_dir()]);
    let is_provided = |condition: &str| {
        !condition.contains("IsMountPoint=")
            && provided.iter().any(|path| condition.contains(&*path.to_string_lossy()))
    };
    let mut conditions: Vec<_> = unit.start_conditions.iter().map(String::as_str).collect();
    // One of the triggering conditions, which start with `|`, is enough.
    let is_triggered = conditions.iter().any(|it| it.contains("=|") && is_provided(it));
    conditions.retain(|it| !(is_provided(it) || is_triggered && it.contains("=|")));
    if conditions.is_empty() {
        return None;
    }

    let arguments = [&["condition"], &conditions[..]].concat();
    let evaluation = response_timeout(QUERY_TIMEOUT, run_program("systemd-analyze", &arguments));
    let failure = evaluation.await.ok()?.err()?;
    let is_current = failure.contains(" failed.");
    // Before version 243, systemd has only the result of the last start.
    let was_skipped =
        shown.get("ConditionResult") == "no" && shown.get("ConditionTimestampMonotonic") != "0";
    conditions.retain(|it| !failure.contains(&format!("{it} succeeded.")));
    (is_current || was_skipped).then(|| StartObstacle {
        code: "condition_failed",
        summary: format!("a condition of {} is not met: {}", unit.name, conditions.join(", ")),
        removal: Removal::Manual {
            advice: "Meet or remove the condition. To find it:",
            command: format!("systemctl cat --no-pager {}", quote(&unit.name)),
        },
        persistence: if is_current { Persistence::Remains } else { Persistence::UnlessDataIsLost },
    })
}

/// Interprets a last start that failed before etcd ran.
fn failed_setup(unit: &str, shown: &Properties) -> Option<StartObstacle> {
    let has_failed =
        |command: &&str| command.contains("ignore_errors=no") && !command.contains("status=0");
    let failed_command = shown.all("ExecStartPre").find(has_failed);
    let reason = match (shown.get("Result"), shown.get("ExecMainStatus").parse::<u8>()) {
        ("success" | "", _) => return None,
        ("exec-condition", _) => "its ExecCondition= is not met".to_owned(),
        ("resources", _) => "a file or another resource that it needs is unavailable".to_owned(),
        _ if failed_command.is_some() => "a command of its ExecStartPre= fails".to_owned(),
        (_, Ok(status @ 200..=245)) => {
            let step = SETUP_STEPS.iter().find(|(known, _)| *known == status);
            let step = step.map_or("set up its process", |(_, step)| step);
            format!("systemd cannot {step} (exit status {status})")
        }
        _ => return None,
    };
    Some(StartObstacle {
        code: "setup_failed",
        summary: format!("{unit} failed before etcd ran: {reason}"),
        removal: Removal::Manual {
            advice: "Correct the unit, or provide what it lacks. To read the log:",
            command: format!("journalctl -u {} -n 50 --no-pager", quote(unit)),
        },
        persistence: Persistence::UnlessDataIsLost,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(lines: &str) -> Properties {
        Properties(lines.replace(", ", "\n"))
    }

    #[test]
    fn dependency_blocks_only_if_a_start_would_not_bring_it_up() {
        let cases = [
            ("LoadState=loaded, ActiveState=active", false, None),
            ("LoadState=loaded, ActiveState=inactive", true, None),
            ("LoadState=loaded, ActiveState=inactive", false, Some("is not active")),
            ("LoadState=loaded, ActiveState=failed", true, Some("has failed")),
            ("LoadState=masked, ActiveState=inactive", true, Some("is masked")),
            ("LoadState=not-found, ActiveState=inactive", true, Some("does not exist")),
            ("ActiveState=activating, Result=success", true, None),
            ("ActiveState=activating, Result=exit-code", true, Some("keeps failing")),
            ("", false, None),
        ];
        for (lines, is_started, expected) in cases {
            assert_eq!(dependency_problem(&shown(lines), is_started), expected, "{lines}");
        }

        let unit = shown(r#"Requires="a\\x2db.mount", Requisite=c.service, BindsTo=d.device"#);
        let expected = [(r"a\x2db.mount", true), ("d.device", false), ("c.service", false)];
        assert_eq!(unit.dependencies(), expected.map(|(name, it)| (name.to_owned(), it)));
    }

    #[test]
    fn failure_before_etcd_ran_is_told_from_a_failure_of_etcd() {
        let cases = [
            ("Result=exit-code, ExecMainStatus=203", Some("execute its program")),
            ("Result=start-limit-hit, ExecMainStatus=226", Some("its mounts")),
            ("Result=exit-code, ExecMainStatus=228", Some("exit status 228")),
            ("Result=resources", Some("resource")),
            (
                "Result=exit-code, ExecStartPre={ ignore_errors=no ; status=1 }",
                Some("ExecStartPre"),
            ),
            ("Result=exit-code, ExecStartPre={ ignore_errors=yes ; status=1 }", None),
            ("Result=exit-code, ExecStartPre={ ignore_errors=no ; status=0/0 }", None),
            ("Result=exit-code, ExecMainStatus=1", None),
            ("Result=success, ExecMainStatus=203", None),
        ];
        for (lines, expected) in cases {
            let summary = failed_setup("etcd", &shown(lines)).map(|it| it.summary);
            assert_eq!(summary.is_some(), expected.is_some(), "{lines}");
            assert!(summary.unwrap_or_default().contains(expected.unwrap_or_default()), "{lines}");
        }
    }
}
