//! Orders transactions into stages. Each stage starts after the previous stage has been written.

use super::candidate::UndeleteCandidate;
use super::preflight::CandidateDecision;

/// The maximum length of a dependency chain to follow, because owner references may form a cycle.
const MAX_DEPENDENCY_DEPTH: usize = 32;

/// Returns the stage of each transaction, indexed by transaction number.
pub(super) fn assign_write_stages(
    candidates: &[UndeleteCandidate<'_>],
    decisions: &[CandidateDecision],
) -> Vec<usize> {
    let writes =
        || candidates.iter().zip(decisions).filter(|(_, decision)| decision.verdict.is_write());

    let mut stages = vec![0; candidates.len()];
    for (candidate, CandidateDecision { transaction_number: transaction, .. }) in writes() {
        stages[*transaction] = stages[*transaction].max(earliest_write_stage(candidate));
    }

    // Move each transaction to a later stage than the transactions that it requires.
    for _ in 0..MAX_DEPENDENCY_DEPTH {
        let mut has_changed = false;
        for (
            _,
            CandidateDecision {
                transaction_number: transaction,
                required_candidates: requires,
                ..
            },
        ) in writes()
        {
            for required in requires.iter().map(|index| decisions[*index].transaction_number) {
                if required != *transaction && stages[*transaction] <= stages[required] {
                    stages[*transaction] = stages[required] + 1;
                    has_changed = true;
                }
            }
        }
        if !has_changed {
            break;
        }
    }
    stages
}

/// Returns the earliest stage for an object. Namespaces and CRDs come first, then the objects that
/// workloads use, and finally workloads and custom resources.
fn earliest_write_stage(candidate: &UndeleteCandidate<'_>) -> usize {
    match candidate.parsed_key {
        Some((_, name)) if name.is_namespace() || name.is_definition() => 0,
        // Stages 2 and 3 are left for objects that depend on others, such as token Secrets.
        _ if candidate.is_workload_or_custom() || candidate.is_resource("pods") => 4,
        _ => 1,
    }
}
