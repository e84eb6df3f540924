//! Finds the re-encrypted copies of each save, and the snapshots that a copy has replaced.
//!
//! A rotation in a replica and in its source, or two rotations at once, leave copies that do not
//! name each other. Their [`SaveId`] connects them without a key.

use std::collections::{BTreeMap, BTreeSet};

use etcdr_schemas::SnapshotId;
use etcdr_schemas::manifest::SaveId;

use super::Inventory;
use crate::newest::Candidate;

/// The maximum number of copies of one save that can replace another.
const MAX_COPIES: usize = 16;

impl Inventory {
    /// Returns the groups of two or more `candidates` that have the data of one save.
    #[must_use]
    pub fn copies_of_saves(&self, candidates: &[Candidate]) -> Vec<Vec<Candidate>> {
        let mut groups: BTreeMap<SaveId, Vec<Candidate>> = BTreeMap::new();
        let mut reencrypted = BTreeSet::new();
        for candidate in candidates {
            let Some(entry) = self.entries.get(&candidate.id) else { continue };
            groups.entry(entry.save).or_default().push(*candidate);
            if entry.replaces.is_some() {
                reencrypted.insert(entry.save);
            }
        }
        groups.retain(|save, group| group.len() > 1 && reencrypted.contains(save));
        groups.into_values().collect()
    }

    /// Removes from `candidates` the snapshots that a re-encrypted copy has replaced. Returns each
    /// removed snapshot with the ID of its replacement, which stays.
    pub fn take_replaced(&self, candidates: &mut Vec<Candidate>) -> Vec<(Candidate, SnapshotId)> {
        let mut replaced = Vec::new();
        for copies in self.copies_of_saves(candidates) {
            for old in &copies {
                if let Some(new) = self.last_replacement(old, &copies) {
                    replaced.push((*old, new));
                }
            }
        }

        let removed: BTreeSet<SnapshotId> = replaced.iter().map(|(old, _)| old.id).collect();
        candidates.retain(|candidate| !removed.contains(&candidate.id));
        replaced
    }

    /// Follows the replacements of `old` to the end. Returns `None` if there is none, or if they
    /// form a cycle, whose snapshots would otherwise all be deleted.
    fn last_replacement(&self, old: &Candidate, copies: &[Candidate]) -> Option<SnapshotId> {
        let mut last = old;
        for _ in 0..MAX_COPIES {
            match copies.iter().take(MAX_COPIES).find(|new| self.replaces(new, last)) {
                Some(new) => last = new,
                None if last.id == old.id => return None,
                None => return Some(last.id),
            }
        }
        None
    }

    /// Returns `true` if `new` makes `old`, a copy of the same save, unnecessary.
    ///
    /// The direction follows from the stored objects alone, and their health can only prevent a
    /// replacement. Two prunes that run at once therefore never delete each other's choice.
    fn replaces(&self, new: &Candidate, old: &Candidate) -> bool {
        let (Some(new_entry), Some(old_entry)) =
            (self.entries.get(&new.id), self.entries.get(&old.id))
        else {
            return false;
        };
        if new_entry.replaces.is_none() || !new.proof.is_healthy() || new.proof < old.proof {
            return false;
        }
        if old_entry.replaces.is_none() || new_entry.replaces == Some(old.id) {
            return true;
        }

        // Of two equivalent copies, a replica has received its source's last, and keeps that.
        let order = |id: SnapshotId| (self.objects.stored_at.get(&id), id);
        let host_files = &self.objects.host_files;
        new_entry.recipients == old_entry.recipients
            && order(new.id) > order(old.id)
            && (host_files.contains_key(&new.id) || !host_files.contains_key(&old.id))
    }
}

#[cfg(test)]
mod tests {
    use chrono::{DateTime, TimeDelta};
    use etcdr_schemas::manifest::ImageKind;
    use etcdr_schemas::{Revision, Sha256Digest};

    use super::*;
    use crate::inventory::ManifestEntry;
    use crate::newest::SnapshotTime;
    use crate::newest::VerificationStatus::{self, Audited, Damaged, ReadBack};

    /// A copy's number, which is also the order of storage, the copy that it replaces, its
    /// recipient and its health.
    type Stored = (u32, Option<u32>, &'static str, VerificationStatus);

    /// A name, the copies of a save, and each replaced copy with its replacement.
    type Case<'a> = (&'a str, &'a [Stored], &'a [(u32, u32)]);

    fn replacements(copies: &[Stored]) -> Vec<(u32, u32)> {
        let time = DateTime::UNIX_EPOCH;
        let id = |number| SnapshotId::new(time, Revision(1), number);
        let mut inventory = Inventory::default();
        let mut candidates = Vec::new();
        for &(number, replaces, recipient, proof) in copies {
            let entry = ManifestEntry {
                image: "".into(),
                stored_size: 1,
                home: None,
                suspect: false,
                cluster_id: None,
                kind: ImageKind::Full,
                taken_at: None,
                sha256: Sha256Digest::of(b""),
                previous: None,
                replaces: replaces.map(id),
                save: SaveId::default(),
                recipients: Some(Sha256Digest::of(recipient.as_bytes())),
                trusted: true,
            };
            inventory.entries.insert(id(number), entry);
            inventory
                .objects
                .stored_at
                .insert(id(number), time + TimeDelta::seconds(number.into()));
            candidates.push(Candidate {
                id: id(number),
                taken: SnapshotTime::At(time),
                cluster_id: None,
                imported: false,
                stored_size: 1,
                proof,
                lineage: None,
            });
        }

        let replaced = inventory.take_replaced(&mut candidates);
        assert_eq!(candidates.len() + replaced.len(), copies.len());
        replaced.iter().map(|(old, new)| (old.id.nonce(), new.nonce())).collect()
    }

    #[test]
    fn copy_is_replaced_only_by_one_that_serves_as_well() {
        let original = (0, None, "old", ReadBack);
        let first = (1, Some(0), "new", ReadBack);
        let cases: [Case<'_>; 10] = [
            ("two saves", &[original, (1, None, "old", ReadBack)], &[]),
            ("one rotation", &[original, first], &[(0, 1)]),
            (
                "two in a row",
                &[original, first, (2, Some(1), "newer", ReadBack)],
                &[(0, 2), (1, 2)],
            ),
            ("the middle is gone", &[original, (2, Some(1), "newer", ReadBack)], &[(0, 2)]),
            ("two at once", &[first, (2, Some(0), "new", ReadBack)], &[(1, 2)]),
            ("two keys", &[first, (2, Some(0), "other", ReadBack)], &[]),
            ("a corrupt copy", &[original, (1, Some(0), "new", Damaged)], &[]),
            ("a corrupt twin", &[first, (2, Some(0), "new", Damaged)], &[]),
            ("an audited original", &[(0, None, "old", Audited), first], &[]),
            ("a cycle", &[(1, Some(2), "a", ReadBack), (2, Some(1), "b", ReadBack)], &[]),
        ];
        for (name, copies, expected) in cases {
            assert_eq!(replacements(copies), expected, "{name}");
        }
    }
}
