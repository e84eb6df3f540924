//! Packs the atomic groups of one stage into few etcd transactions.
//!
//! Two Kubernetes objects of one kind share a revision only if they must. A revision is a resource
//! version, so a watch that is interrupted between two such objects resumes after both.

use std::collections::HashMap;

use etcdr_restore_engine::kubernetes::ObjectKey;

use super::SavedObject;

/// etcd's default `--max-txn-ops`.
pub(super) const MAX_TXN_OPERATIONS: usize = 128;
/// etcd's default `--max-request-bytes`.
pub(super) const MAX_REQUEST_BYTES: usize = 1536 << 10;
/// The size at which a batch is full. Other clients wait while etcd applies it.
const MAX_BATCH_BYTES: usize = 512 << 10;

/// Returns an upper bound on the size of the comparison and the put for an object.
pub(super) const fn operation_bytes(object: &SavedObject) -> usize {
    2 * object.key.len() + object.value.len() + 64
}

/// Returns batches of `groups`, each of which `object_of` resolves to its objects.
pub(super) fn pack<T>(groups: Vec<&[T]>, object_of: fn(&T) -> &SavedObject) -> Vec<Vec<&[T]>> {
    let mut batches: Vec<Vec<&[T]>> = Vec::new();
    // The number of operations and bytes in each batch.
    let mut sizes: Vec<(usize, usize)> = Vec::new();
    // The first batch that each kind, or a plain key, may still join.
    let mut first_open: HashMap<Option<String>, usize> = HashMap::new();

    for group in groups {
        let objects = group.iter().map(object_of);
        let bytes: usize = objects.clone().map(operation_bytes).sum();
        let kinds: Vec<_> =
            objects.map(|it| ObjectKey::parse(&it.key).map(|key| key.full_resource())).collect();

        let mut index =
            kinds.iter().filter_map(|it| first_open.get(it).copied()).max().unwrap_or(0);
        while let Some((count, size)) = sizes.get(index)
            && (count + group.len() > MAX_TXN_OPERATIONS || size + bytes > MAX_BATCH_BYTES)
        {
            index += 1;
        }
        if index == batches.len() {
            batches.push(Vec::new());
            sizes.push((0, 0));
        }

        batches[index].push(group);
        sizes[index].0 += group.len();
        sizes[index].1 += bytes;
        for kind in kinds {
            let next = if kind.is_some() { index + 1 } else { index };
            first_open.insert(kind, next);
        }
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::undelete::InclusionReason;

    fn batch_sizes(keys: &[(&str, usize, usize)]) -> Vec<usize> {
        let mut objects = Vec::new();
        for (prefix, count, bytes) in keys {
            objects.extend((0..*count).map(|number| SavedObject {
                key: format!("{prefix}{number}").into(),
                value: vec![0; *bytes].into(),
                inclusion_reason: InclusionReason::BulkSelection,
                had_lease: false,
                cause: None,
            }));
        }
        pack(objects.chunks(1).collect(), |object| object).iter().map(Vec::len).collect()
    }

    #[test]
    fn batches_are_full_but_never_have_two_objects_of_one_kind() {
        assert_eq!(batch_sizes(&[("/app/", 300, 1)]), [128, 128, 44]);
        assert_eq!(batch_sizes(&[("/app/", 3, 200 << 10), ("/big/", 1, 1 << 20)]), [2, 1, 1]);
        let objects = [("/registry/secrets/a/", 3, 1), ("/registry/roles/a/", 2, 1), ("/k", 2, 1)];
        assert_eq!(batch_sizes(&objects), [4, 2, 1]);
    }
}
