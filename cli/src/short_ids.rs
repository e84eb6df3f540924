//! Abbreviates snapshot IDs in tables.
//!
//! On a terminal, an ID is shown as its last 8 characters, which every command accepts as a
//! snapshot name. In a pipe, IDs are shown in full.

use std::collections::BTreeMap;

use etcdr_schemas::SnapshotId;

use crate::table;

/// The abbreviations of the snapshot IDs in one table.
pub(crate) struct ShortSnapshotIds {
    /// The number of IDs that end with each nonce. Empty if IDs are shown in full.
    nonce_counts: BTreeMap<u32, usize>,
    /// The part of each ID before the nonce, which contains the time and revision.
    id_prefixes: Vec<String>,
}

impl ShortSnapshotIds {
    /// Collects the IDs of a table. They are abbreviated only if the table has a width limit.
    pub(crate) fn new<'a>(ids: impl Iterator<Item = &'a SnapshotId>) -> Self {
        Self::with_abbreviation(ids, table::max_width().is_some())
    }

    fn with_abbreviation<'a>(ids: impl Iterator<Item = &'a SnapshotId>, abbreviate: bool) -> Self {
        let mut short_ids = Self { nonce_counts: BTreeMap::new(), id_prefixes: Vec::new() };
        for id in ids.filter(|_| abbreviate) {
            *short_ids.nonce_counts.entry(id.nonce()).or_default() += 1;
            let text = id.to_string();
            let prefix = text.get(..SnapshotId::LEN - 8).unwrap_or_default();
            short_ids.id_prefixes.push(prefix.to_owned());
        }
        short_ids
    }

    /// Returns the abbreviation of `id`, or the full ID if the abbreviation would be ambiguous.
    pub(crate) fn abbreviate(&self, id: &SnapshotId) -> String {
        let short = format!("{:08x}", id.nonce());
        // A nonce that has only digits could also match a date or part of a revision.
        let is_numeric = short.bytes().all(|byte| byte.is_ascii_digit());
        let occurs_in_prefix =
            || is_numeric && self.id_prefixes.iter().any(|prefix| prefix.contains(&short));

        match self.nonce_counts.get(&id.nonce()) {
            Some(1) if !occurs_in_prefix() => short,
            _ => id.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_abbreviated_only_if_unambiguous() {
        let full_ids = [
            "20261122T070000Z-r00000000000000012345-1a2b3c4d",
            "20261122T080000Z-r00000000000000012345-20261122",
            "20261122T090000Z-r00000000000000012345-00000123",
            "20261122T100000Z-r00000000000000012345-77777777",
            "20261122T110000Z-r00000000000000012345-aaaaaaaa",
            "20261122T120000Z-r00000000000000012345-aaaaaaaa",
        ];
        let ids: Vec<SnapshotId> = full_ids.iter().map(|id| id.parse().unwrap()).collect();

        let short = ShortSnapshotIds::with_abbreviation(ids.iter(), true);
        let shown: Vec<_> = ids.iter().map(|id| short.abbreviate(id)).collect();
        assert_eq!(
            shown,
            ["1a2b3c4d", full_ids[1], full_ids[2], "77777777", full_ids[4], full_ids[5]]
        );
        assert_eq!(
            ShortSnapshotIds::with_abbreviation(ids.iter(), false).abbreviate(&ids[0]),
            full_ids[0]
        );
    }
}
