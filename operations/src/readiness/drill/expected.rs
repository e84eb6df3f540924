//! What the restored cluster must hold, read without any etcd: leases, users and roles from the
//! image itself, keys from the restored files before an etcd has opened them.

use std::path::Path;
use std::sync::Arc;

use etcdr_restore_engine::bolt::Db;
use etcdr_restore_engine::check::{Records, records};
use etcdr_restore_engine::inspect::{self, Options};
use etcdr_restore_engine::local::LocalFile;
use etcdr_restore_engine::{Result, scan, semantic};
use etcdr_schemas::manifest::HashKv;
use etcdr_schemas::report::inspect::{Form, Prefixes};
use etcdr_schemas::report::{Contents, OfflineHash};
use etcdr_schemas::{Hidden, Progress, ReadAt};

/// Threads that read a database.
const WORKERS: usize = 2;
/// Prefixes that are compared.
const TOP: usize = 20;
/// Segments of a prefix: `/registry/pods/`.
const DEPTH: u32 = 2;
/// As many prefixes as are counted separately.
const ALL: usize = usize::MAX;

/// Live keys of a database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Keys {
    pub(super) total: u64,
    /// Those that begin with a prefix; the prefixes with the most revisions.
    pub(super) by_prefix: Vec<(String, u64)>,
}

/// Leases, users and roles of an image.
pub(super) fn of_image(image: impl ReadAt) -> Result<Records> {
    records(&Db::open(image)?)
}

/// The hash that the live members gave of these data, computed again.
pub(super) fn hash(db: &Path, saved: &HashKv) -> Result<OfflineHash> {
    let db = Db::open(LocalFile::open(db)?)?.with_scratch_dir(db.parent());
    scan::former_hash_kv(&db, saved.revision, saved.compact_revision, WORKERS)
}

/// Counts live keys.
pub(super) fn keys(db: &Path, total: u64, progress: &Arc<dyn Progress>) -> Result<Keys> {
    let options = Options { meta: None, prefix_depth: DEPTH, top: ALL };
    let (subject, form) = (db.display().to_string(), Form::RawDatabase);
    let file = LocalFile::open(db)?;
    let report = inspect::database(subject, form, file, |_| false, options, progress.as_ref())?;
    let estimated = report.keys.is_none_or(|keys| keys.estimated);
    let by_prefix = report.prefixes.filter(|_| !estimated).map(|all| by_prefix(&all));
    Ok(Keys { total, by_prefix: by_prefix.unwrap_or_default() })
}

/// A range over a prefix also gives the keys of the longer ones.
fn by_prefix(all: &Prefixes) -> Vec<(String, u64)> {
    if all.others.is_some() {
        return Vec::new();
    }
    // Others stand there escaped.
    let plain = all
        .by_count
        .iter()
        .filter(|one| one.prefix.ends_with('/') && !one.prefix.contains('\\') && one.live_keys > 0);
    let below = |prefix: &str| {
        let inside = all.by_count.iter().filter(|one| one.prefix.starts_with(prefix));
        inside.map(|one| one.live_keys).sum()
    };
    plain.take(TOP).map(|one| (one.prefix.clone(), below(&one.prefix))).collect()
}

/// How many values of Kubernetes' objects do not decode; `None` where there are no such objects.
pub(super) fn undecoded(db: &Path) -> Result<Option<u64>> {
    let file = LocalFile::open(db)?;
    let examined = semantic::examine_with(&file, None, WORKERS.into(), db.parent(), &Hidden)?;
    let held = examined.semantic.and_then(|semantic| semantic.contents);
    let unknown = |held: &Contents| {
        let unknown = held.encodings.iter().find(|encoding| encoding.name == "unknown");
        unknown.map_or(0, |encoding| encoding.keys)
    };
    Ok(held.filter(|held| held.kubernetes).as_ref().map(unknown))
}

#[cfg(test)]
mod tests {
    use etcdr_schemas::report::inspect::PrefixFacts;

    use super::*;

    #[test]
    fn a_prefix_counts_what_a_range_over_it_gives() {
        let facts = |prefix: &str, live_keys| PrefixFacts {
            prefix: prefix.to_owned(),
            live_keys,
            ..PrefixFacts::default()
        };
        let all = [
            facts("/registry/pods/", 5),
            facts("/registry/", 2),
            facts("", 9),
            facts("/x\\x00/", 3),
            facts("/gone/", 0),
        ];
        let prefixes = Prefixes { by_count: all.to_vec(), ..Prefixes::default() };
        let expected = [("/registry/pods/".to_owned(), 5), ("/registry/".to_owned(), 7)];
        assert_eq!(by_prefix(&prefixes), expected);
        let others = Some(facts("", 1));
        assert_eq!(by_prefix(&Prefixes { others, ..prefixes }), []);
    }
}
