//! The form of a report that a person reads.

use etcdr_schemas::report::RecoverInstruction;
use serde::{Deserialize, Serialize};

/// What is wrong, whether data is at risk, and what to type where. Its text may change.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Briefing {
    /// The machine, and what is wrong with it.
    pub headline: String,
    /// The databases on this host that the report's findings do not describe.
    pub other_databases: Vec<String>,
    /// Whether data is at risk, or what has become of it, in sentences.
    pub risk: String,
    /// What to do, most urgent first.
    pub sections: Vec<BriefingSection>,
}

/// Steps that apply under the same condition.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BriefingSection {
    /// The sentences that precede the steps, if there are any.
    pub introduction: Option<String>,
    /// The steps. The `host` of each is a label that no other machine has.
    pub steps: Vec<RecoverInstruction>,
}
