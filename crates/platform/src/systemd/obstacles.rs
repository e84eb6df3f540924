//! Asks systemd why it does not get as far as running etcd.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use etcdr_node::response_timeout;
use etcdr_schemas::message::quote;

use super::properties::Properties;
use crate::instructions::quote_paths;
use crate::program::run_program;
use crate::status::{Persistence, QUERY_TIMEOUT, Removal, StartObstacle};
use crate::systemd::units::Unit;

const PROPERTIES: &str = "LoadState,ActiveState,Result,Requires,Requisite,BindsTo,\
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

/// Returns the obstacle of a unit that systemd refuses to start because it is masked.
pub fn masked_unit(unit: &str) -> StartObstacle {
    let command = format!("systemctl unmask {0} && systemctl unmask --runtime {0}", quote(unit));
    StartObstacle {
        code: "unit_masked",
        summary: format!("{unit} is masked"),
        removal: Removal::Command { action: "Unmask the unit", command },
        persistence: Persistence::Remains,
    }
}

/// Returns the obstacle of a unit whose `User=` does not exist on this host.
pub fn missing_user(user: &str, data_dir: &Path) -> StartObstacle {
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
    let shown = Properties::read(&unit.name, PROPERTIES).await;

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

    if let Some(obstacle) = find_unmet_condition(unit, &shown).await {
        return Some(obstacle);
    }
    failed_setup(&unit.name, &shown)
}

async fn find_failed_dependency(shown: &Properties) -> Option<StartObstacle> {
    let mut queue = VecDeque::from(shown.dependencies());
    let mut seen = BTreeSet::new();
    while let Some((name, is_started)) = queue.pop_front() {
        if seen.len() >= MAX_DEPENDENCIES || !seen.insert(name.clone()) {
            continue;
        }

        let dependency = Properties::read(&name, PROPERTIES).await;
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
    let mut conditions: Vec<_> = unit.start_conditions.iter().map(String::as_str).collect();

    // One of the triggering conditions is enough.
    if conditions.iter().any(|condition| is_triggering(condition) && is_about(condition, &provided))
    {
        conditions.retain(|condition| !is_triggering(condition));
    }
    conditions.retain(|condition| !is_about(condition, &provided));
    if conditions.is_empty() {
        return None;
    }

    let arguments = [&["condition"], &conditions[..]].concat();
    let evaluation = response_timeout(QUERY_TIMEOUT, run_program("systemd-analyze", &arguments));
    let Ok(Err(failure)) = evaluation.await else { return None };

    let is_current = failure.contains(" failed.");
    // Before version 243, systemd has only the result of the last start.
    let was_skipped =
        shown.get("ConditionResult") == "no" && shown.get("ConditionTimestampMonotonic") != "0";
    if !is_current && !was_skipped {
        return None;
    }

    conditions.retain(|condition| !failure.contains(&format!("{condition} succeeded.")));
    Some(StartObstacle {
        code: "condition_failed",
        summary: format!("a condition of {} is not met: {}", unit.name, conditions.join(", ")),
        removal: Removal::Manual {
            advice: "Meet or remove the condition. To find it:",
            command: format!("systemctl cat --no-pager {}", quote(&unit.name)),
        },
        persistence: if is_current { Persistence::Remains } else { Persistence::UnlessDataIsLost },
    })
}

/// The value of a triggering condition starts with `|`.
fn is_triggering(condition: &str) -> bool {
    condition.contains("=|")
}

/// Returns `true` if `condition` names one of `paths`, other than as a mount point.
fn is_about(condition: &str, paths: &[PathBuf]) -> bool {
    !condition.contains("IsMountPoint=")
        && paths.iter().any(|path| condition.contains(&*path.to_string_lossy()))
}

/// Interprets a last start that failed before etcd ran.
fn failed_setup(unit: &str, shown: &Properties) -> Option<StartObstacle> {
    let has_failed_command = shown
        .all("ExecStartPre")
        .any(|command| command.contains("ignore_errors=no") && !command.contains("status=0"));
    let reason = match shown.get("Result") {
        "success" | "" => return None,
        "exec-condition" => "its ExecCondition= is not met".to_owned(),
        "resources" => "a file or another resource that it needs is unavailable".to_owned(),
        _ if has_failed_command => "a command of its ExecStartPre= fails".to_owned(),
        _ => describe_setup_status(shown.get("ExecMainStatus"))?,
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

/// Describes an exit status, if it means that systemd could not set up the process.
fn describe_setup_status(status: &str) -> Option<String> {
    let Ok(status @ 200..=245) = status.parse::<u8>() else { return None };
    let step = match SETUP_STEPS.iter().find(|(known, _)| *known == status) {
        Some((_, step)) => step,
        None => "set up its process",
    };
    Some(format!("systemd cannot {step} (exit status {status})"))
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
