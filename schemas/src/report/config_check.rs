//! The report of `etcdr config check`, which tests the configuration and everything it refers to.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Upkeep;
use crate::config::Problem;
use crate::message::json::{Describe, OptionalNextFields, allow_null_next};
use crate::{Message, Notice};

/// The report of `etcdr config check`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ConfigCheckReport {
    /// The path of the configuration file.
    pub path: String,
    /// The errors in the file. If there are any, no checks were run.
    pub problems: Vec<Problem>,
    /// The checks, in the order they ran.
    pub checks: Vec<ConfigCheck>,
    /// Whether the file is valid and no check failed.
    pub ok: bool,
    /// The last prune, audit and drill. Null if the repository has not been read, and absent in
    /// reports from older agents.
    pub upkeep: Option<Upkeep>,
    /// Notes on the tasks that are not recorded or have stopped.
    #[serde(default)]
    pub notices: Vec<Notice>,
}

/// One configuration check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(transform = Describe("next", "The recommended action, if any."))]
#[schemars(transform = allow_null_next)]
pub struct ConfigCheck {
    /// The stable name of the check, such as `etcd.rights`.
    pub name: String,
    /// The result of the check.
    pub result: Checked,
    /// What the check observed.
    pub detail: String,
    /// The recommended action, if any.
    #[serde(flatten, with = "OptionalNextFields")]
    pub next: Message,
}

/// The result of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Checked {
    /// The check passed.
    Passed,
    /// The setting works but needs attention.
    Warning,
    /// The check failed.
    Failed,
    /// The check was skipped because an earlier check failed or the feature is not configured.
    Skipped,
}
