//! Checks whether a member can be started on its data directory.
//!
//! Data is reported as corrupt only if a check found an error, and as lost only if it is certainly
//! gone. Data that could not be examined is neither, because the cause may be temporary or the
//! operator may fix it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use etcdr_platform::member_record::{Disk, MemberRecord};
use etcdr_restore_engine::check::data_dir::{self, DataDir};
use etcdr_restore_engine::check::v2_store::v2_keys_warning;
use etcdr_restore_engine::{Error as EngineError, findings, local};
use etcdr_schemas::report::{Finding, Severity};
use etcdr_schemas::{
    Behavior, ClusterId, EtcdVersion, MemberId, Message, Progress, Subcommand, message,
};

use super::etcd_settings::EtcdSettings;

/// The name of the marker file in the data directory that identifies its disk.
const DISK_MARKER_FILE: &str = ".etcdr-disk";

const COMPARE_MEMBERS_ADVICE: &str = "Compare the members at the same revision (--rev) with \
    `etcdctl endpoint hashkv --cluster`. If only this member differs, run `etcdr node leave \
    --yes` and then `etcdr node replace --yes` to rebuild it from the other members.";

/// etcd replays its WAL from the last raft snapshot, so a new one must follow the deletion.
const DELETE_V2_KEYS_ADVICE: &str = "Run etcd 3.5 again, with the settings `enable-v2: true` and \
    `snapshot-count: 1`. Migrate the v2 keys, delete them with `ETCDCTL_API=2 etcdctl rm -r KEY`, \
    and write two v3 keys. Then remove both settings, and upgrade.";

/// The result of examining a member's data directory.
#[derive(Debug)]
pub enum Condition {
    /// There is no data, and this host has no record of an earlier member.
    Fresh,
    /// The data is intact, and the member can be started on it.
    Sound {
        /// A finding that the operator should see, although it does not prevent the start.
        remark: Option<Finding>,
    },
    /// The data existed, but is gone. Contains a description.
    Lost(String),
    /// The data exists, but is corrupt. Contains a description.
    Damaged(String),
    /// The data is intact, but belongs to a different member.
    Foreign {
        /// The ID of the member that the data belongs to.
        member: MemberId,
        /// The ID of the cluster that the data belongs to.
        cluster: ClusterId,
        /// A description of the mismatch.
        why: String,
    },
    /// The data could not be examined, or the operator must decide how to proceed.
    Unchecked {
        /// A description of the problem.
        why: String,
        /// The advice for the operator.
        next: Message,
    },
}

/// The inputs for examining a member's data directory.
pub struct Examination<'a> {
    /// The etcd settings, which specify the data directory and the WAL directory.
    pub settings: &'a EtcdSettings,
    /// This host's record of its member, or `None` if no member has run here.
    pub record: Option<&'a MemberRecord>,
    /// The version of the etcd binary that will be started.
    pub etcd: EtcdVersion,
    /// The progress reporter for a check of every database page. With `None`, only the data that
    /// etcd reads at startup is checked.
    pub pages: Option<&'a dyn Progress>,
}

/// Builds a [`Condition::Unchecked`] from a description of the problem and advice.
fn unchecked_condition(reason: impl Into<String>, advice: impl Into<Message>) -> Condition {
    Condition::Unchecked { why: reason.into(), next: advice.into() }
}

impl Examination<'_> {
    /// Examines the data directory, and returns its condition.
    #[must_use]
    pub fn run(&self) -> Condition {
        let dir = self.settings.data_dir();
        match dir.join("member").symlink_metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return self.classify_missing_data();
            }
            Err(error) => {
                let reason = format!("cannot access {}: {error}", dir.display());
                return unchecked_condition(
                    reason,
                    "Check the owner, permissions and mount of the data directory.",
                );
            }
            Ok(_) => {}
        }

        match data_dir::is_in_use(dir) {
            Ok(false) => {}
            Ok(true) => {
                let reason = format!("another etcd process is using {}", dir.display());
                return unchecked_condition(
                    reason,
                    "Stop that process. The supervisor starts etcd itself.",
                );
            }
            Err(error) => {
                return unchecked_condition(
                    error.to_string(),
                    "Check that the data directory is mounted and readable.",
                );
            }
        }

        let wal_dir = self.settings.wal_dir();
        let result = match self.pages {
            Some(progress) => data_dir::data_dir(dir, wal_dir.as_deref(), progress),
            None => data_dir::data_dir_quickly(dir, wal_dir.as_deref()),
        };
        match result {
            Ok(checked) => self.classify_data(checked),
            Err(error) if is_missing_or_corrupt(&error) => Condition::Damaged(error.to_string()),
            Err(error) => unchecked_condition(
                error.to_string(),
                "Check that the data directory and the WAL are mounted and readable.",
            ),
        }
    }

    /// Classifies a data directory that has no `member` directory. The data is lost only if a
    /// member has run here before and its original disk is mounted.
    fn classify_missing_data(&self) -> Condition {
        let Some(record) = self.record else { return Condition::Fresh };
        let dir = self.settings.data_dir();

        let has_marker = fs::read_to_string(dir.join(DISK_MARKER_FILE))
            .is_ok_and(|id| id.trim() == record.disk.id);
        let current_file_system = file_system_id(dir);
        if has_marker || current_file_system == Some(record.disk.file_system) {
            let member = record.member_id;
            let dir = dir.display();
            return Condition::Lost(format!("the data of member {member} is missing from {dir}"));
        }

        unchecked_condition(
            format!("{} is not on the disk that previously held this member's data", dir.display()),
            message![
                "Mount the original disk. If it is permanently lost, run ",
                Subcommand::NodeReplace,
                "."
            ],
        )
    }

    /// Classifies a data directory from the findings of its check, the member record and the etcd
    /// version.
    fn classify_data(&self, checked: DataDir) -> Condition {
        let prevents_start = |finding: &&Finding| {
            finding.severity == Severity::Damage
                && !(finding.code == findings::SNAP_MISSING.code
                    && self.etcd.has(Behavior::IgnoresRaftSnapshotFiles))
        };
        if let Some(corruption) = checked.findings.iter().find(prevents_start) {
            return Condition::Damaged(format!("{}: {}", corruption.place, corruption.message));
        }

        if let Some(record) = self.record
            && (record.member_id, record.cluster_id) != (checked.member, checked.cluster)
        {
            let reason = format!(
                "the data directory belongs to member {} of cluster {}, not to member {} of \
                 cluster {}",
                checked.member, checked.cluster, record.member_id, record.cluster_id
            );
            return Condition::Foreign {
                member: checked.member,
                cluster: checked.cluster,
                why: reason,
            };
        }

        let members_mismatch =
            checked.findings.iter().find(|finding| finding.code == findings::MEMBERS_DIFFER.code);
        if let Some(members_mismatch) = members_mismatch
            && self.etcd.has(Behavior::ReadsMembersFromDatabase)
            && checked
                .cluster_version
                .is_none_or(|version| !version.has(Behavior::ReadsMembersFromDatabase))
        {
            let etcd = self.etcd;
            let details = &members_mismatch.message;
            let reason = format!("etcd {etcd} would start with the wrong member list: {details}");
            return unchecked_condition(reason, members_mismatch.advice.clone());
        }

        if let Some((data_version, rule)) = self.version_conflict(&checked) {
            return unchecked_condition(
                format!(
                    "etcd {} cannot start on data from version {data_version}: {rule}",
                    self.etcd
                ),
                format!("Install etcd 3.{} or the next minor version.", data_version.minor),
            );
        }

        if self.rejects_v2_keys(&checked) {
            let reason = format!("etcd {} cannot start on data that has v2 keys", self.etcd);
            return unchecked_condition(reason, DELETE_V2_KEYS_ADVICE);
        }
        Condition::Sound { remark: non_fatal_finding(checked) }
    }

    /// Returns `true` if this etcd would exit because of v2 keys in the raft snapshot or the WAL.
    /// Only an upgrade can meet them, so no other start reads the WAL again.
    fn rejects_v2_keys(&self, data: &DataDir) -> bool {
        let is_upgrade = self.etcd.has(Behavior::LacksV2Api)
            && data.cluster_version.is_none_or(|version| !version.has(Behavior::LacksV2Api));
        // etcd's switch covers the raft snapshot, but not the WAL.
        let is_excused = self.settings.skips_v2_check()
            && data.raft_snapshot.as_ref().is_some_and(|snapshot| snapshot.v2_keys);
        if !is_upgrade || is_excused {
            return false;
        }
        v2_keys_warning(self.settings.data_dir(), self.settings.wal_dir().as_deref()).is_some()
    }

    /// Returns the version of the data and the reason why this etcd cannot start on it, or `None`
    /// if it can.
    fn version_conflict(&self, data: &DataDir) -> Option<(EtcdVersion, &'static str)> {
        let etcd = self.etcd;
        if let Some(needed) = data.needed_version
            && (etcd.major, etcd.minor) < (needed.major, needed.minor)
        {
            return Some((needed, "etcd does not downgrade data automatically"));
        }
        if let Some(last) = data.cluster_version
            && (etcd.major != last.major || etcd.minor > last.minor + 1)
        {
            return Some((last, "upgrades cannot skip a minor version"));
        }
        None
    }
}

/// Returns the first warning about a usable data directory, or else its first invalid record.
///
/// A record that etcd cannot have written does not prevent the start. etcd serves such a record,
/// and if all members got it from one snapshot, they would all stay down after a power failure.
fn non_fatal_finding(checked: DataDir) -> Option<Finding> {
    let DataDir { findings, rows, .. } = checked;
    let warning = findings.into_iter().find(|finding| finding.severity == Severity::Warning);
    warning.or_else(|| {
        let first = rows.into_iter().find(|finding| finding.severity == Severity::Damage)?;
        let message = format!("the member has invalid data at {}: {}", first.place, first.message);
        let commands =
            vec![Subcommand::NodeLeave.args(["--yes"]), Subcommand::NodeReplace.args(["--yes"])];
        let advice = Message::with_commands(COMPARE_MEMBERS_ADVICE, commands);
        Some(Finding { message, advice, ..first })
    })
}

/// Returns `true` if the error means that a file is missing or corrupt, rather than unreadable.
fn is_missing_or_corrupt(error: &EngineError) -> bool {
    match error {
        EngineError::Wal { .. } | EngineError::Snap { .. } => true,
        EngineError::Local { source, .. } => source.kind() == ErrorKind::NotFound,
        _ => false,
    }
}

/// Writes a marker file into an existing data directory, and returns the identifiers of its disk.
/// If the directory already has a marker, the existing ID is kept instead of `id`.
///
/// # Errors
/// Returns an error if the marker file cannot be written.
pub fn mark_disk(data_dir: &Path, id: &str) -> std::io::Result<Disk> {
    let marker_path = data_dir.join(DISK_MARKER_FILE);
    let existing_id =
        fs::read_to_string(&marker_path).map(|text| text.trim().to_owned()).unwrap_or_default();
    let id = if existing_id.is_empty() { id.to_owned() } else { existing_id };
    fs::write(&marker_path, format!("{id}\n"))?;
    Ok(Disk { id, file_system: file_system_id(data_dir).unwrap_or_default() })
}

/// Returns the ID of the file system that contains `path`, or that would contain it if it existed.
fn file_system_id(path: &Path) -> Option<u64> {
    let mut ancestor: PathBuf = path.to_owned();
    while !ancestor.exists() {
        ancestor = ancestor.parent()?.to_owned();
    }
    local::file_system_id(&ancestor).ok()
}
