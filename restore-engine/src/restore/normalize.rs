//! Computes the database changes that remove the old cluster's identity and metadata (FORMATS.md
//! 4.8).

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use etcdr_schemas::plural::counted;
use etcdr_schemas::report::{History, PlannedBump};
use etcdr_schemas::{Behavior, EtcdVersion, ReadAt, Revision, TargetVersion};

use crate::error::{Error, Result};
use crate::format::bolt::Db;
use crate::format::bolt::patch::Patch;
use crate::format::buckets;
use crate::format::facts::read_alarm_kinds;
use crate::format::membership::NewCluster;
use crate::format::mvcc::RowKey;
use crate::format::schema::{self, Downgrade, UntestedData, parse_version};
use crate::format::wal::RESTORE_TERM;
use crate::plan::{self, Plan};

/// The maximum total size of the records in a metadata bucket. etcd's own have a few hundred bytes.
const MAX_METADATA_BUCKET_BYTES: u64 = 4 << 20;

/// The records of a bucket, as a map from key to value.
type BucketRecords = BTreeMap<Vec<u8>, Vec<u8>>;

/// The changes to apply to a restored database, with a description of each.
#[derive(Debug)]
pub(super) struct DatabaseChanges {
    pub(super) patch: Patch,
    pub(super) descriptions: Vec<String>,
    pub(super) users_dropped: u64,
    pub(super) roles_dropped: u64,
}

/// Computes the changes that `plan` requires in the staged database.
pub(super) fn plan_database_changes<R: ReadAt>(db: &Db<R>, plan: &Plan) -> Result<DatabaseChanges> {
    let mut changes = DatabaseChanges {
        patch: Patch::default(),
        descriptions: Vec::new(),
        users_dropped: 0,
        roles_dropped: 0,
    };

    let target = choose_target_version(db, plan)?;
    changes.replace_membership(db, &plan.cluster)?;
    if !plan.keep_alarms {
        changes.clear_alarms(db)?;
    }
    changes.update_cluster_bucket(db, target)?;
    changes.update_meta_bucket(db, plan, target)?;
    if plan.report.rebuild.as_ref().is_some_and(|rebuild| rebuild.drop_auth) {
        changes.remove_auth(db)?;
    }
    changes.report_unknown_buckets(db)?;
    if let Some(bump) = &plan.report.bump {
        changes.bump_revision(bump);
    }
    Ok(changes)
}

/// Returns the version for which the markers are converted, or `None` to keep those of an untested
/// version. Fails if that version has written anything unknown.
fn choose_target_version<R: ReadAt>(db: &Db<R>, plan: &Plan) -> Result<Option<TargetVersion>> {
    let records = read_metadata_bucket(db, buckets::CLUSTER)?;
    if let Some(version) = records.get(buckets::cluster::VERSION) {
        plan::require_convertible("cluster version", version, plan.version_goal)?;
    }

    let untested = schema::examine(db)?;
    if let Some(description) = untested.as_ref().and_then(UntestedData::describe_unknown) {
        let backup = plan.source.expected.map(|_| plan.source.label.clone());
        return Err(Error::UnknownContents { description, backup });
    }
    Ok(untested.is_none().then_some(plan.report.target_version))
}

impl DatabaseChanges {
    fn replace_bucket(&mut self, bucket: &[u8], records: BucketRecords) {
        self.patch.replace.insert(bucket.to_vec(), records.into_iter().collect());
    }

    fn replace_membership<R: ReadAt>(&mut self, db: &Db<R>, cluster: &NewCluster) -> Result<()> {
        let old = read_metadata_bucket(db, buckets::MEMBERS)?.len();
        let removed = read_metadata_bucket(db, buckets::MEMBERS_REMOVED)?.len();
        self.replace_bucket(buckets::MEMBERS, cluster.rows().into_iter().collect());
        // Peers would reject a new member whose ID is listed as removed.
        self.replace_bucket(buckets::MEMBERS_REMOVED, BucketRecords::new());

        let new = cluster.members().len();
        self.descriptions.push(format!(
            "replaced the membership with {} (the source listed {old} current and {removed} \
             removed)",
            counted(new, "new member")
        ));
        Ok(())
    }

    fn clear_alarms<R: ReadAt>(&mut self, db: &Db<R>) -> Result<()> {
        let alarms = read_alarm_kinds(db)?;
        if !alarms.is_empty() {
            self.descriptions.push(format!("cleared alarms: {}", alarms.join(", ")));
            self.replace_bucket(buckets::ALARM, BucketRecords::new());
        }
        Ok(())
    }

    /// Removes any downgrade and, unless the data is of an untested version, the cluster version.
    /// The new members then agree on their own version, like those of a new cluster. etcd 3.6
    /// rejects a cluster version above its own, and an older one would look like a skipped upgrade.
    fn update_cluster_bucket<R: ReadAt>(
        &mut self,
        db: &Db<R>,
        target: Option<TargetVersion>,
    ) -> Result<()> {
        let mut records = read_metadata_bucket(db, buckets::CLUSTER)?;
        let original_len = records.len();
        // etcd 3.6 would resume the downgrade and rewrite the restored cluster's storage.
        if let Some(record) = records.remove(buckets::cluster::DOWNGRADE)
            && Downgrade::parse(&record).is_some_and(|downgrade| downgrade.enabled)
        {
            self.descriptions.push("canceled a downgrade that was in progress".to_owned());
        }
        if target.is_some()
            && let Some(version) = records.remove(buckets::cluster::VERSION)
        {
            self.descriptions
                .push(format!("removed the cluster version marker ({})", version.escape_ascii()));
        }

        if records.len() != original_len {
            self.replace_bucket(buckets::CLUSTER, records);
        }
        Ok(())
    }

    /// Sets the raft position, storage version and compaction markers in the `meta` bucket.
    fn update_meta_bucket<R: ReadAt>(
        &mut self,
        db: &Db<R>,
        plan: &Plan,
        target: Option<TargetVersion>,
    ) -> Result<()> {
        use buckets::meta::{
            CONF_STATE, CONSISTENT_INDEX, FINISHED_COMPACT, SCHEDULED_COMPACT, STORAGE_VERSION,
            TERM,
        };
        let mut records = read_metadata_bucket(db, buckets::META)?;

        // The new WAL ends at this index. With a higher index, etcd would skip the first writes as
        // already applied. Without an index, etcd does not start.
        let index = plan.cluster.members().len() as u64;
        records.insert(CONSISTENT_INDEX.to_vec(), index.to_be_bytes().to_vec());
        records.insert(TERM.to_vec(), RESTORE_TERM.to_be_bytes().to_vec());
        records.insert(CONF_STATE.to_vec(), plan.cluster.conf_state_json());
        self.descriptions
            .push(format!("set the raft index to {index} and the term to {RESTORE_TERM}"));

        if let Some(version) = records.get(STORAGE_VERSION).cloned()
            && let Some(target) = target
            && (!has_storage_version(target) || is_newer_than_target(&version, target))
        {
            let text = version.escape_ascii();
            if !has_storage_version(target) || parse_version(&version).is_none() {
                self.descriptions.push(format!("removed the storage version marker ({text})"));
                records.remove(STORAGE_VERSION);
            } else {
                let target_text = format!("{target}.0");
                self.descriptions
                    .push(format!("changed the storage version from {text} to {target_text}"));
                records.insert(STORAGE_VERSION.to_vec(), target_text.into_bytes());
            }
        }

        if plan.report.rebuild.as_ref().is_some_and(|rebuild| rebuild.history == History::Current) {
            // The rebuild removes all older revisions, so mark the compaction as finished.
            let revision = plan.source.facts.revision;
            records.insert(SCHEDULED_COMPACT.to_vec(), revision_key(revision));
            records.insert(FINISHED_COMPACT.to_vec(), revision_key(revision));
            self.descriptions.push(format!(
                "removed the history before revision {revision} and marked it as compacted"
            ));
        }
        if let Some(bump) = &plan.report.bump {
            // Only schedule the compaction. etcd performs it when it first starts.
            records.insert(SCHEDULED_COMPACT.to_vec(), revision_key(bump.to));
        }
        self.replace_bucket(buckets::META, records);
        Ok(())
    }

    /// Removes all users and roles, and disables authentication. The auth revision is incremented
    /// rather than reset, because signed tokens from the old cluster include that revision and must
    /// never become valid again.
    fn remove_auth<R: ReadAt>(&mut self, db: &Db<R>) -> Result<()> {
        use buckets::auth::REVISION;
        self.users_dropped = count_records(db, buckets::AUTH_USERS)?;
        self.roles_dropped = count_records(db, buckets::AUTH_ROLES)?;

        let old_revision = read_metadata_bucket(db, buckets::AUTH)?.remove(REVISION);
        let old_revision =
            old_revision.and_then(|value| value.try_into().ok()).map_or(0, u64::from_be_bytes);
        let next_revision = old_revision.saturating_add(1).to_be_bytes().to_vec();
        self.replace_bucket(
            buckets::AUTH,
            BucketRecords::from([(REVISION.to_vec(), next_revision)]),
        );
        self.replace_bucket(buckets::AUTH_USERS, BucketRecords::new());
        self.replace_bucket(buckets::AUTH_ROLES, BucketRecords::new());

        self.descriptions.push(format!(
            "disabled authentication and removed {} and {}",
            counted(self.users_dropped, "user"),
            counted(self.roles_dropped, "role")
        ));
        Ok(())
    }

    /// Reports buckets that no supported etcd version creates. These buckets are kept unchanged.
    fn report_unknown_buckets<R: ReadAt>(&mut self, db: &Db<R>) -> Result<()> {
        for bucket in db.buckets()? {
            if !buckets::ALL.contains(&bucket.name.as_slice()) {
                let name = buckets::display(&bucket.name);
                self.descriptions.push(format!("kept the unknown bucket {name} unchanged"));
            }
        }
        Ok(())
    }

    /// Appends an empty record at the bumped revision, which makes that revision current in every
    /// etcd version.
    ///
    /// The compaction marker in `meta` is not enough, because older servers reject a compaction
    /// revision above the current revision. The marker makes etcd compact all earlier revisions
    /// when it first starts. A watch from an old revision then fails instead of waiting forever
    /// (FORMATS.md 4.6).
    fn bump_revision(&mut self, bump: &PlannedBump) {
        self.patch.append.push((buckets::KEY.to_vec(), revision_key(bump.to), Vec::new()));
        self.descriptions.push(format!(
            "bumped the revision by {} to {}; etcd compacts all earlier revisions when it first \
             starts",
            bump.by, bump.to
        ));
    }
}

fn revision_key(revision: Revision) -> Vec<u8> {
    RowKey::put(revision, 0).encode()
}

fn has_storage_version(target: TargetVersion) -> bool {
    EtcdVersion::from(target).has(Behavior::StoresStorageVersion)
}

/// Returns `true` if `version` is newer than the target's minor version. An unparsable version also
/// counts as newer, because no server accepts it.
fn is_newer_than_target(version: &[u8], target: TargetVersion) -> bool {
    parse_version(version).is_none_or(|version| version.major > 3 || version.minor > target.minor())
}

fn count_records<R: ReadAt>(db: &Db<R>, name: &'static [u8]) -> Result<u64> {
    let mut count = 0;
    if let Some(bucket) = db.bucket(name)? {
        db.scan(&bucket, &mut |_, _| {
            count += 1;
            Ok(ControlFlow::Continue(()))
        })?;
    }
    Ok(count)
}

/// Reads all records of a metadata bucket. A missing bucket is treated as empty.
fn read_metadata_bucket<R: ReadAt>(db: &Db<R>, name: &'static [u8]) -> Result<BucketRecords> {
    let Some(bucket) = db.bucket(name)? else { return Ok(BucketRecords::new()) };
    let mut records = BucketRecords::new();
    let mut size = 0;
    db.scan(&bucket, &mut |key, value| {
        size += (key.len() + value.len()) as u64;
        if size > MAX_METADATA_BUCKET_BYTES {
            let what = "bytes in an etcd metadata bucket";
            return Err(Error::Limit { what, limit: MAX_METADATA_BUCKET_BYTES });
        }
        records.insert(key.to_vec(), value.to_vec());
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(records)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_and_invalid_versions_count_as_newer_than_the_target() {
        let cases = [
            ("3.6.0", TargetVersion::V3_5, true),
            ("3.5.0", TargetVersion::V3_5, false),
            ("3.4.0", TargetVersion::V3_6, false),
            ("4.0.0", TargetVersion::V3_7, true),
            ("", TargetVersion::V3_7, true),
            ("\u{0}", TargetVersion::V3_7, true),
        ];
        for (version, target, expected) in cases {
            assert_eq!(
                is_newer_than_target(version.as_bytes(), target),
                expected,
                "{version} {target}"
            );
        }
    }
}
