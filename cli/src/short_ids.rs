//! Ids of snapshots in tables: on a terminal their last 8 characters, which every command takes as
//! a name. In a pipe they are whole.

use std::collections::BTreeMap;

use etcdr_schemas::SnapshotId;

use crate::table;

/// How the ids of one table are shown.
pub(crate) struct ShortIds {
    /// How often each random part is there; empty where ids are shown whole.
    nonces: BTreeMap<u32, usize>,
    /// All that stands before the random parts.
    times: Vec<String>,
}

impl ShortIds {
    /// For the ids of a table.
    pub(crate) fn of<'a>(ids: impl Iterator<Item = &'a SnapshotId>) -> Self {
        Self::fitting(ids, table::width().is_some())
    }

    fn fitting<'a>(ids: impl Iterator<Item = &'a SnapshotId>, short: bool) -> Self {
        let mut this = Self { nonces: BTreeMap::new(), times: Vec::new() };
        for id in ids.filter(|_| short) {
            *this.nonces.entry(id.nonce()).or_default() += 1;
            let text = id.to_string();
            this.times.push(text.get(..SnapshotId::LEN - 8).unwrap_or_default().to_owned());
        }
        this
    }

    /// The id, as short as it names one snapshot.
    pub(crate) fn shown(&self, id: &SnapshotId) -> String {
        let short = format!("{:08x}", id.nonce());
        // A random part without letters may be a date, or a part of a revision.
        let digits = short.bytes().all(|byte| byte.is_ascii_digit());
        let is_in_a_time = || digits && self.times.iter().any(|time| time.contains(&short));
        match self.nonces.get(&id.nonce()) {
            Some(1) if !is_in_a_time() => short,
            _ => id.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_as_short_as_it_names_one_snapshot() {
        let all = [
            "20261122T070000Z-r00000000000000012345-1a2b3c4d",
            "20261122T080000Z-r00000000000000012345-20261122",
            "20261122T090000Z-r00000000000000012345-00000123",
            "20261122T100000Z-r00000000000000012345-77777777",
            "20261122T110000Z-r00000000000000012345-aaaaaaaa",
            "20261122T120000Z-r00000000000000012345-aaaaaaaa",
        ];
        let ids: Vec<SnapshotId> = all.iter().map(|id| id.parse().unwrap()).collect();
        let short = ShortIds::fitting(ids.iter(), true);
        let shown: Vec<_> = ids.iter().map(|id| short.shown(id)).collect();
        assert_eq!(shown, ["1a2b3c4d", all[1], all[2], "77777777", all[4], all[5]]);
        assert_eq!(ShortIds::fitting(ids.iter(), false).shown(&ids[0]), all[0]);
    }
}
