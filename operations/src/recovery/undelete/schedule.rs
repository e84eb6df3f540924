//! Orders the transactions into stages. A stage starts when the previous one is written.

use super::candidate::Candidate;
use super::preflight::Decision;

/// Kinds that make controllers act on the other objects of a namespace.
const WORKLOADS: [&str; 8] = [
    "cronjobs",
    "daemonsets",
    "deployments",
    "jobs",
    "pods",
    "replicasets",
    "replicationcontrollers",
    "statefulsets",
];

/// The longest chain of requirements that is followed. Owner references may form a cycle.
const MAX_DEPTH: usize = 32;

/// Returns the stage of each transaction, by its number.
pub(super) fn stages(candidates: &[Candidate<'_>], decisions: &[Decision]) -> Vec<usize> {
    let writes = || candidates.iter().zip(decisions).filter(|(_, it)| it.verdict.is_write());

    let mut stages = vec![0; candidates.len()];
    for (candidate, Decision { transaction, .. }) in writes() {
        stages[*transaction] = stages[*transaction].max(earliest_stage(candidate));
    }

    for _ in 0..MAX_DEPTH {
        let mut has_moved = false;
        for (_, Decision { transaction, requires, .. }) in writes() {
            for required in requires.iter().map(|index| decisions[*index].transaction) {
                if required != *transaction && stages[*transaction] <= stages[required] {
                    stages[*transaction] = stages[required] + 1;
                    has_moved = true;
                }
            }
        }
        if !has_moved {
            break;
        }
    }
    stages
}

/// Namespaces and CRDs come first, then what workloads use, then workloads and custom resources.
fn earliest_stage(candidate: &Candidate<'_>) -> usize {
    match candidate.location {
        Some((_, name)) if name.is_namespace() || name.is_definition() => 0,
        // The stages in between are for objects that wait for others, such as tokens.
        Some((_, name)) if name.group.is_some() || WORKLOADS.contains(&name.resource) => 4,
        _ => 1,
    }
}
