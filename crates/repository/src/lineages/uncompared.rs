//! Finds the snapshots after which a break may have gone unnoticed, because the next save had
//! another secret and could not decrypt their checksums.

use etcdr_schemas::SnapshotId;

use super::Lineages;

/// The number of such snapshots that are kept. Hosts that take turns with different secrets would
/// otherwise keep all of them.
const MAX_UNCOMPARED: usize = 8;

impl Lineages {
    /// Returns the most recent snapshots that may end a lineage although no save has seen that.
    #[must_use]
    pub fn uncompared_snapshots(&self) -> Vec<SnapshotId> {
        let mut uncompared = Vec::new();
        for run in &self.runs {
            let mut previous = None;
            for member in run.members.iter().filter(|member| !member.is_suspect) {
                if let Some((id, secret)) = previous
                    && member.secret != Some(secret)
                {
                    uncompared.push(id);
                    previous = None;
                }
                if member.candidate.proof.is_healthy() {
                    previous = member.secret.map(|secret| (member.candidate.id, secret));
                }
            }
        }

        uncompared.sort_unstable();
        uncompared.split_off(uncompared.len().saturating_sub(MAX_UNCOMPARED))
    }
}
